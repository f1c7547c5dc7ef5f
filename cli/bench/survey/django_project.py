"""Writes the smallest Django project in which django-unused-media sees the table of uploads and their folder."""

from pathlib import Path

from garbagetruck.storage.embedded.server import HOST, USER

MANAGE = """\
import os

from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
"""
MODELS = """\
from django.db import models


class Upload(models.Model):
    id = models.BigAutoField(primary_key=True)
    file = models.FileField()
    title = models.TextField()
    size = models.IntegerField()
    created_at = models.DateTimeField()

    class Meta:
        db_table = "uploads"
"""


def write_project(folder: Path, media: Path, port: int, database: str) -> Path:
    """Write the project into a new folder, and return its `manage.py`. It takes the password from `PGPASSWORD`."""
    address = {"HOST": HOST, "PORT": port, "USER": USER, "NAME": database, "OPTIONS": {"sslmode": "disable"}}
    settings = {
        "INSTALLED_APPS": ["django_unused_media", "library"],
        "DATABASES": {"default": {"ENGINE": "django.db.backends.postgresql", **address}},
        "MEDIA_ROOT": str(media),
    }
    (folder / "library").mkdir(parents=True)
    for name, text in {
        "manage.py": MANAGE,
        "settings.py": "".join(f"{name} = {value!r}\n" for name, value in settings.items()),
        "library/__init__.py": "",
        "library/models.py": MODELS,
    }.items():
        (folder / name).write_text(text, encoding="utf-8")
    return folder / "manage.py"
