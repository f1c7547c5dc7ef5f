"""Runs actions of the Wagtail site."""

from tests.applications.django_project import run

PARTS = ("admin", "documents", "images", "search", "snippets", "users")
PAGE = '{% load wagtailimages_tags %}{% image page.poster max-165x165 %}<a href="{{ page.brochure.url }}">'
LOADER = ("django.template.loaders.locmem.Loader", {"wagtail_site/event_page.html": PAGE})

urlpatterns = []

run(
    "tests.applications.wagtail_site",
    [*(f"wagtail.{each}" for each in PARTS), "wagtail", "taggit", "django.contrib.postgres"],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": {"loaders": [LOADER]}}],
    ROOT_URLCONF=__name__,
    WAGTAIL_SITE_NAME="Harbour",
    WAGTAILADMIN_BASE_URL="http://localhost",
)
