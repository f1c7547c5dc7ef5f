"""Runs actions of the Django site."""

from tests.applications.django_project import run

run(
    "tests.applications.django_site",
    ["easy_thumbnails", "reversion", "simple_history", "django.contrib.admin"],
    THUMBNAIL_ALIASES={"": {"small": {"size": (20, 20), "crop": True}, "large": {"size": (80, 80)}}},
)
