"""What the two Django applications share: their settings, their uploads and their command line."""

import html
import io
import json
import os
import re
import sys
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from urllib.parse import unquote

import dj_database_url
import django
import pymysql
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import connection, transaction
from PIL import Image

MIGRATIONS = "site_migrations"
STEMS = ("IMG_{:04}", "image", "Café Müller {}", "scan ({})", "minutes of the board's meeting {}", "写真{}")
"""Names as people choose them. Some recur, so that Django adds a suffix."""


def run(package, apps, **further_settings):
    """Set Django up, run the actions of the command line, and print the files that are needed afterwards."""
    pymysql.install_as_MySQLdb()
    settings.configure(
        DATABASES={"default": dj_database_url.config()},
        MEDIA_ROOT=os.environ["MEDIA_ROOT"],
        MEDIA_URL="/media/",
        STATIC_URL="/static/",
        SECRET_KEY="only for tests",
        INSTALLED_APPS=[package, *apps, "django.contrib.auth", "django.contrib.contenttypes"],
        MIGRATION_MODULES={package.rpartition(".")[2]: MIGRATIONS},
        **further_settings,
    )
    django.setup()
    actions = import_module(f"{package}.actions")
    for name in sys.argv[1:]:
        getattr(actions, name)()
    print(json.dumps(actions.list_needed()))


def create_tables(label):
    """Write the site's migrations into the working folder, and apply them with those of its libraries."""
    Path(MIGRATIONS).mkdir()
    Path(MIGRATIONS, "__init__.py").touch()
    call_command("makemigrations", label, verbosity=0)
    call_command("migrate", verbosity=0)


def create_later_table(model):
    with connection.schema_editor() as editor:
        editor.create_model(model)


def list_later_rows(model):
    return model.objects.all() if model._meta.db_table in connection.introspection.table_names() else []


def read_page(page):
    """Check that each file of the site to which a page links can be read."""
    links = re.findall(r'"/media/([^"]+)"', page)
    assert links, page
    for link in links:
        assert Path(settings.MEDIA_ROOT, unquote(html.unescape(link))).read_bytes()


def make_picture(number):
    picture = io.BytesIO()
    Image.new("RGB", (120, 90), (number % 256, 90, 160)).save(picture, "JPEG")
    return ContentFile(picture.getvalue(), name=f"{make_title(number)}.jpg")


def make_document(number):
    return ContentFile(b"%%PDF-1.7 number %d" % number, name=f"{make_title(number)}.pdf")


def make_title(number):
    return STEMS[number % len(STEMS)].format(number)


@contextmanager
def rolled_back():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def delete_by_sql(row):
    """Delete a row behind the back of Django, which therefore sends no signal."""
    with connection.cursor() as cursor:
        cursor.execute(f"DELETE FROM {row._meta.db_table} WHERE id = %s", [row.pk])
