"""Runs docs/manual/rows.md: its `scan` writes the handlers, its options are added, and a cluster skips the weeks."""

import re
import sqlite3
import subprocess
import sys
import tomllib
import urllib.request
from contextlib import closing

import boto3
import pytest

from garbagetruck.testing import Cluster
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures import pages
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, MinioServer

PAGE = ROOT / "docs/manual/rows.md"
RECIPES = PAGE.read_text() + (ROOT / "docs/reference/references.md").read_text()
SCAN, _ = pages.blocks(PAGE)[0].commands
TABLES = """
CREATE TABLE photos (path text);
CREATE TABLE audit_log (line text);
CREATE TABLE pages (body text);
CREATE TABLE videos (id integer);
CREATE TABLE blobs (id integer, path text);
CREATE TABLE attachments (blob_id integer);
"""
CAT, DOG, OWL = (f"photos/{each}.jpg" for each in ("cat", "dog", "owl"))


def shown(heading, language="toml"):
    """The first block in that language below a heading."""
    return re.search(rf"(?s)# {heading}\n.*?```{language}\n(.*?)```", RECIPES)[1]


class Application:
    """A folder `media` and an SQLite database, which know nothing of the cluster."""

    def __init__(self, folder, cluster):
        self.folder, self.cluster = folder, cluster
        self.media, self.handlers = folder / "media", folder / "handlers.toml"
        self.sql(TABLES)

    def sql(self, script):
        with closing(sqlite3.connect(self.folder / "app.db")) as database:
            database.executescript(script)

    def write(self, *paths):
        for path in paths:
            (self.media / path).parent.mkdir(parents=True, exist_ok=True)
            (self.media / path).write_text("a picture")

    def upload(self, *paths):
        self.write(*paths)
        self.sql("".join(f"INSERT INTO photos VALUES ('{each}');" for each in paths))

    def scan(self, command=SCAN, **variables):
        pages.Reader(self.folder, "", DATABASE_URL="sqlite:app.db", **variables).run(command)

    def declare(self, options="", *, has_columns=True):
        """Start the cluster with the scan's file, these options, and the trash that a real node would have."""
        written = self.handlers.read_text().replace('kind = "file"', 'kind = "file"\ntrash = "7d"')
        self.handlers.write_text((written if has_columns else re.sub("(?m)^columns = .*", "", written)) + options)
        self.cluster.load_handlers(self.handlers)
        self.cluster.advance(0)

    def files_after(self, duration):
        self.cluster.advance(duration)
        paths = (each.relative_to(self.media).as_posix() for each in self.media.rglob("*") if each.is_file())
        return {each for each in paths if not each.startswith(".garbagetruck-")}


@pytest.fixture(scope="module")
def node():
    with closing(Cluster(stays=True)) as cluster:
        yield cluster


@pytest.fixture
def app(node, tmp_path):
    with node as cluster:
        yield Application(tmp_path.resolve(), cluster)


@pytest.fixture
def scanned(app):
    app.upload(CAT, DOG, OWL)
    app.scan()
    return app


def test_scan_writes_the_declaration_that_the_page_shows(scanned):
    written = tomllib.loads(scanned.handlers.read_text().replace(str(scanned.folder), "/srv"))
    declaration = tomllib.loads(shown("The two commands"))["handlers"]["app"]["references"]
    assert written["handlers"]["app"]["references"] == declaration


def test_i19_file_goes_after_the_undo_window_of_its_last_row(scanned):
    scanned.sql(f"INSERT INTO photos VALUES ('{DOG}')")
    scanned.declare()
    with scanned.cluster.unavailable():
        scanned.sql("DELETE FROM photos WHERE rowid IN (1, 2)")
    assert scanned.files_after("6d23h") == {CAT, DOG, OWL}
    assert scanned.files_after("2d1h") == {DOG, OWL}


def test_i19_late_row_has_its_file_again_until_the_trash_is_emptied(scanned):
    early, late = (f"photos/{each}-with-a-name-that-does-not-recur.jpg" for each in ("one", "another"))
    scanned.upload(early, late)
    scanned.declare()
    scanned.sql("DELETE FROM photos WHERE path LIKE '%recur%'")
    assert scanned.files_after("9d") == {CAT, DOG, OWL}
    scanned.sql(f"INSERT INTO photos VALUES ('{early}')")
    assert scanned.files_after("1h") == {CAT, DOG, OWL, early}
    pages.Reader(scanned.folder, "").run(f"garbagetruck trash purge {late} --root media --yes")
    scanned.sql(f"INSERT INTO photos VALUES ('{late}')")
    assert scanned.files_after("1h") == {CAT, DOG, OWL, early}


def test_i19_nothing_goes_while_a_column_is_gone(scanned):
    scanned.declare()
    scanned.sql(f"DELETE FROM photos WHERE path = '{CAT}'")
    scanned.cluster.advance("1d")
    scanned.sql("ALTER TABLE photos RENAME path TO file")
    assert scanned.files_after("30d") == {CAT, DOG, OWL}
    scanned.sql("ALTER TABLE photos RENAME file TO path")
    assert scanned.files_after("9d") == {DOG, OWL}


def test_i19_mention_spares_a_file_unless_its_table_is_ignored(scanned):
    scanned.declare(shown("A file that is mentioned"))
    scanned.sql(f"""
        INSERT INTO audit_log VALUES ('deleted {CAT}');
        INSERT INTO pages VALUES ('<img src="/media/{DOG}">');
        DELETE FROM photos WHERE path <> '{OWL}';
    """)
    assert scanned.files_after("30d") == {DOG, OWL}


def test_i19_file_that_was_never_named_goes_only_in_a_folder_of_unnamed(scanned):
    staying = {CAT, DOG, OWL, "exports/old.csv", "photos/logo.png"}
    (exception,) = re.findall("`(except = .*?)`", PAGE.read_text())
    scanned.write("photos/lost.jpg", "exports/old.csv", "photos/logo.png")
    scanned.declare(shown("A file that was never named") + exception)
    assert scanned.files_after("30d") == staying | {"photos/lost.jpg"}, "no later upload has a row yet"
    scanned.upload("photos/later.jpg")
    assert scanned.files_after("9d") == staying | {"photos/later.jpg"}


def test_thumbnails_go_with_their_photo(scanned):
    scanned.write(f"{CAT}.80x80.jpg", f"{DOG}.80x80.jpg")
    scanned.sql("INSERT INTO photos VALUES (''), (NULL)")
    scanned.declare(shown("Thumbnails"))
    scanned.sql(f"DELETE FROM photos WHERE path = '{CAT}'")
    assert scanned.files_after("9d") == {DOG, f"{DOG}.80x80.jpg", OWL}


def test_files_of_a_folder_go_with_its_row(scanned):
    staying = {"videos/1/index.m3u8", "videos/170/index.m3u8"}
    scanned.write(*staying, "videos/17/index.m3u8", "videos/17/720p/1.ts")
    scanned.sql("INSERT INTO videos VALUES (1), (17), (170)")
    scanned.declare(shown("A folder for each row"), has_columns=False)
    scanned.sql("DELETE FROM videos WHERE id = 17")
    assert scanned.files_after("9d") == staying | {CAT, DOG, OWL}


def test_file_goes_with_its_last_link(app):
    app.write(CAT, DOG, OWL)
    app.sql(f"""
        INSERT INTO blobs VALUES (1, '{CAT}'), (2, '{DOG}'), (3, '{OWL}');
        INSERT INTO attachments VALUES (1), (2), (3), (2);
    """)
    app.scan()
    app.declare(shown("Link tables"), has_columns=False)
    app.sql("DELETE FROM attachments WHERE rowid IN (1, 2)")
    assert app.files_after("9d") == {DOG, OWL}


@pytest.mark.long
def test_presigned_upload_goes_unless_its_row_arrives(app, monkeypatch):
    def put(key):
        url = s3.generate_presigned_url("put_object", {"Bucket": "media", "Key": key})
        urllib.request.urlopen(urllib.request.Request(url, b"", method="PUT")).close()

    def objects_after(duration):
        app.cluster.advance(duration)
        return {each["Key"] for each in s3.list_objects_v2(Bucket="media", Prefix="incoming/")["Contents"]}

    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY)
    with (
        MinioServer(app.folder / "minio") as server,
        closing(
            boto3.client("s3", endpoint_url=server.url, config=boto3.session.Config(signature_version="s3v4"))
        ) as s3,
    ):
        s3.create_bucket(Bucket="media")
        s3.put_bucket_versioning(Bucket="media", VersioningConfiguration={"Status": "Enabled"})
        put("incoming/first.jpg")
        app.sql("INSERT INTO photos VALUES ('incoming/first.jpg')")
        app.scan(SCAN.replace("--folder media", f"--bucket s3://media/ --endpoint-url {server.url}"))
        app.declare(shown("Presigned uploads"))
        put("incoming/abandoned.jpg")
        app.cluster.advance("2h")
        put("incoming/slow.jpg")
        assert len(objects_after("6d")) == 3
        app.sql("INSERT INTO photos VALUES ('incoming/slow.jpg')")
        assert objects_after("3d") == {"incoming/first.jpg", "incoming/slow.jpg"}


DJANGO = """
import django, sys
from django.conf import settings
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}},
    INSTALLED_APPS=["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes"],
    MEDIA_ROOT="media",
)
django.setup()
from django.contrib.admin.models import DELETION, LogEntry
from django.contrib.auth.models import User
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import connection, models, transaction

class Photo(models.Model):
    FIELD
    class Meta:
        app_label = "shop"
    def __str__(self):
        return self.image.name

def add(name):
    return Photo.objects.create(image=ContentFile(b"a picture", name))

if sys.argv[1] == "begin":
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Photo)
    Photo.objects.create()
    for name in "deleted.jpg", "replaced.jpg", "stays (ü).jpg":
        add(name)
    with transaction.atomic():
        add("rolled-back.jpg")
        transaction.set_rollback(True)
else:
    LogEntry.objects.log_actions(User.objects.create().pk, Photo.objects.filter(pk=2), DELETION)
    Photo.objects.filter(pk__in=[1, 2]).delete()
    Photo.objects.get(pk=3).image.save("new.jpg", ContentFile(b"a picture"))
"""


@pytest.mark.long
def test_i19_django_needs_no_change(app):
    program = [sys.executable, "-c", DJANGO.replace("FIELD", shown("Django", "python"))]
    app.write("defaults/none.png")
    subprocess.run([*program, "begin"], cwd=app.folder, check=True)
    app.scan()
    app.declare(shown("Django"))
    subprocess.run([*program, "change"], cwd=app.folder, check=True)
    assert len(app.files_after("6d")) == 6
    assert {each.rpartition("/")[2] for each in app.files_after("3d")} == {"none.png", "stays_ü.jpg", "new.jpg"}


def test_page_shows_the_examples_code():
    """The example's own tests run the recipe for drafts."""
    assert shown("Drafts", "python") in (ROOT / "examples/photos/app.py").read_text()
    assert shown("Drafts") in (ROOT / "examples/photos/handlers.toml").read_text()
