"""What the users of the Django site do. Nothing here ever removes a file."""

import reversion
from django.contrib.admin.models import ADDITION, DELETION, LogEntry
from django.contrib.auth.models import User
from easy_thumbnails.alias import aliases
from easy_thumbnails.files import get_thumbnailer
from reversion.models import Version

from tests.applications import django_project
from tests.applications.django_project import make_document, make_picture, make_title
from tests.applications.django_site.models import Album, Article, Contract, Photo, Poster, Receipt, Warranty


def fill():
    django_project.create_tables("django_site")
    User.objects.create(username="editor", is_superuser=True)
    albums = [Album.objects.create(title=f"Summer {2020 + number}") for number in range(10)]
    for number in range(50):
        _add_photo(albums[number % len(albums)], number)
    for number in range(20):
        _add_contract(number)
        _add_article(100 + number)
        Receipt.objects.create(file=make_document(700 + number))
    for number in range(6):
        _change_poster(Poster(), 900 + number)
    with reversion.create_revision():
        embedded = Photo.objects.earliest("id").image["large"]
        Article.objects.create(text=f'<p>Look: <img src="{embedded.url}"></p>', attachment=make_document(99))


def replace():
    for photo in Photo.objects.order_by("id")[10:14]:
        photo.image = make_picture(200 + photo.pk)
        photo.save()
        _show(photo)
    for contract in Contract.objects.order_by("id")[:3]:
        contract.scan = make_document(300 + contract.pk)
        contract.uploaded_as = contract.scan.name
        contract.save()
    for article in Article.objects.order_by("id")[:3]:
        with reversion.create_revision():
            article.attachment = make_document(400 + article.pk)
            article.save()
    for receipt in Receipt.objects.order_by("id")[:3]:
        receipt.file = make_document(800 + receipt.pk)
        receipt.save()
    for poster in Poster.objects.order_by("id")[:3]:
        _change_poster(poster, 1000 + Version.objects.count())


def delete():
    Receipt.objects.latest("id").delete()
    for photo in Photo.objects.order_by("id")[1:4]:
        LogEntry.objects.log_actions(User.objects.get().pk, [photo], DELETION)
        photo.delete()
    for row in (*Contract.objects.order_by("id")[5:7], *Article.objects.order_by("id")[5:7]):
        row.delete()


def cascade():
    Album.objects.latest("id").delete()


def delete_by_sql():
    for row in (*Photo.objects.order_by("-id")[:2], Contract.objects.latest("id"), Article.objects.order_by("id")[8]):
        django_project.delete_by_sql(row)


def roll_back():
    with django_project.rolled_back():
        _add_photo(Album.objects.earliest("id"), 500)
        _add_contract(502)
        _add_article(504)


def add_field():
    django_project.create_later_table(Warranty)
    for number, receipt in enumerate(Receipt.objects.order_by("id")[5:10]):
        Warranty.objects.create(proof=receipt.file.name)
        receipt.delete()
        Warranty.objects.create(proof=make_document(1200 + number))


def upload():
    Receipt.objects.create(file=make_document(1300))


def show():
    for row in (*Photo.objects.all(), *Poster.objects.all()):
        django_project.read_page(f'<a href="{row.image.url}"><img src="{row.image["small"].url}"></a>')
    for article in Article.objects.all():
        django_project.read_page(f'{article.text}<a href="{article.attachment.url}">')


def revert():
    """Bring back the first version of every contract, article and poster, also of the deleted ones."""
    for record in Contract.history.filter(history_type="+"):
        record.instance.save()
    for version in Version.objects.get_for_model(Article).order_by("-id"):
        version.revert()
    for version in Version.objects.get_for_model(Poster).order_by("-id"):
        version.revert()


def list_needed():
    needed = {record.instance.scan.name: "history" for record in Contract.history.all()}
    needed |= {each.field_dict["attachment"].name: "history" for each in Version.objects.get_for_model(Article)}
    posters = [each.field_dict["image"] for each in Version.objects.get_for_model(Poster)]
    needed |= {each.name: "history" for each in posters}
    needed |= {warranty.proof.name: "row" for warranty in django_project.list_later_rows(Warranty)}
    needed |= {contract.scan.name: "row" for contract in Contract.objects.all()}
    needed |= {article.attachment.name: "row" for article in Article.objects.all()}
    needed |= {receipt.file.name: "row" for receipt in Receipt.objects.all()}
    pictures = [row.image for row in (*Photo.objects.all(), *Poster.objects.all())]
    needed |= {each.name: "row" for each in pictures}
    for picture in (*pictures, *posters):
        for options in aliases.all().values():
            needed[get_thumbnailer(picture).get_thumbnail_name(options)] = "derived"
    return needed


def _add_photo(album, number):
    photo = Photo.objects.create(album=album, title=make_title(number), image=make_picture(number))
    LogEntry.objects.log_actions(User.objects.get().pk, [photo], ADDITION)
    _show(photo)


def _change_poster(poster, number):
    with reversion.create_revision():
        poster.image = make_picture(number)
        poster.save()
    _show(poster)


def _show(photo):
    for options in aliases.all().values():
        photo.image.get_thumbnail(options)


def _add_contract(number):
    scan = make_document(number)
    Contract.objects.create(uploaded_as=scan.name, scan=scan)


def _add_article(number):
    with reversion.create_revision():
        Article.objects.create(text=f"All about {make_title(number)}.", attachment=make_document(number))
