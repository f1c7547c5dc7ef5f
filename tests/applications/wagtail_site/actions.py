"""What the editors of the Wagtail site do. Wagtail itself removes the files of images and documents that it deletes."""

from django.contrib.auth.models import User
from django.test import RequestFactory
from wagtail.documents.models import Document
from wagtail.images.models import Image, Rendition
from wagtail.log_actions import log
from wagtail.models import Revision, Site

from tests.applications import django_project
from tests.applications.django_project import make_document, make_picture, make_title
from tests.applications.wagtail_site.models import EventPage, Form


def fill():
    django_project.create_tables("wagtail_site")
    User.objects.create(username="editor", is_superuser=True)
    home = Site.objects.get().root_page
    for number in range(24):
        _add_image(number)
        _add_document(number)
    for number, poster in enumerate(Image.objects.order_by("id")[:12]):
        page = _add_page(home, number, poster)
        if number % 4 == 0:
            _add_page(page, 100 + number, poster)
    for page in _list_pages()[-3:]:
        page.brochure = make_document(200 + page.pk)
        page.save_revision(_get_editor(), log_action=True)  # it is not published, so the page's row keeps the old file


def replace():
    for page in _list_pages()[3:6]:
        page.brochure = make_document(300 + page.revisions.count() * 30 + page.pk)
        page.save_revision(_get_editor(), log_action=True).publish(_get_editor())
    for document in Document.objects.order_by("id")[:3]:
        document.file = make_document(400 + document.pk)
        document.save()
        log(document, "wagtail.edit", user=_get_editor())


def delete():
    for row in (*Image.objects.order_by("id")[:2], *Document.objects.order_by("id")[:2]):
        log(row, "wagtail.delete", user=_get_editor())
        row.delete()
    for page in [each for each in _list_pages() if each.is_leaf()][1:3]:
        page.delete(user=_get_editor())


def cascade():
    next(each for each in _list_pages() if not each.is_leaf()).delete(user=_get_editor())


def delete_by_sql():
    for row in (*Document.objects.order_by("-id")[:3], *Rendition.objects.order_by("-id")[:3]):
        django_project.delete_by_sql(row)


def roll_back():
    with django_project.rolled_back():
        _add_image(500)
        _add_document(502)


def add_field():
    django_project.create_later_table(Form)
    for number, document in enumerate(Document.objects.order_by("id")[3:6]):
        Form.objects.create(file=document.file.name)
        django_project.delete_by_sql(document)
        Form.objects.create(file=make_document(900 + number))


def upload():
    _add_document(800)


def show():
    for page in _list_pages():
        django_project.read_page(page.serve(RequestFactory().get("/")).render().text)


def revert():
    """Publish the first revision again, of every page whose file has been replaced since."""
    for page in _list_pages():
        first = page.revisions.earliest("id")
        if first.as_object().brochure.name != page.brochure.name:
            first.as_object().save_revision(_get_editor(), previous_revision=first).publish(_get_editor())


def list_needed():
    needed = {each.as_object().brochure.name: "history" for each in Revision.page_revisions.all()}
    needed |= {page.get_latest_revision_as_object().brochure.name: "draft" for page in _list_pages()}
    needed |= {page.brochure.name: "row" for page in _list_pages()}
    needed |= {form.file.name: "row" for form in django_project.list_later_rows(Form)}
    return needed | {row.file.name: "row" for model in (Image, Rendition, Document) for row in model.objects.all()}


def _add_image(number):
    image = Image.objects.create(title=make_title(number), file=make_picture(number), uploaded_by_user=_get_editor())
    image.get_renditions("max-165x165", "fill-40x40|format-webp")
    log(image, "wagtail.create", user=_get_editor())


def _add_document(number):
    file = make_document(number)
    log(Document.objects.create(title=file.name, file=file), "wagtail.create", user=_get_editor())


def _add_page(parent, number, poster):
    body = f'<p>Welcome!</p><embed embedtype="image" id="{poster.pk}" format="left" alt="The harbour"/>'
    page = EventPage(title=f"Event {number}", body=body, poster=poster, brochure=make_document(600 + number))
    parent.add_child(instance=page)
    page.save_revision(_get_editor(), log_action=True).publish(_get_editor())
    return page


def _list_pages():
    return list(EventPage.objects.order_by("id"))


def _get_editor():
    return User.objects.get()
