"""Runs actions of the Wagtail site."""

from tests.applications.django_project import run

PARTS = ("admin", "documents", "images", "search", "snippets", "users")

urlpatterns = []

run(
    "tests.applications.wagtail_site",
    [*(f"wagtail.{each}" for each in PARTS), "wagtail", "taggit", "django.contrib.postgres"],
    ROOT_URLCONF=__name__,
    WAGTAIL_SITE_NAME="Harbour",
    WAGTAILADMIN_BASE_URL="http://localhost",
)
