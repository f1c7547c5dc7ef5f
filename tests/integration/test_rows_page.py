"""Runs docs/guides/rows.md: its recipe with Django and PostgreSQL, in a folder and on MinIO, without a superuser."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from datetime import datetime
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest

import garbagetruck
from garbagetruck.testing import Cluster
from tests.cluster_fixtures import pages
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, MinioServer
from tests.support.references import postgres_server

PAGE = ROOT / "docs/guides/rows.md"
LONG = pytest.mark.long
ODD_NAMES = ("100% #1 (ü).jpg", "a%20b.jpg", "what?.jpg")
(FIELD,) = (each.strip() for each in blocks(PAGE, "python") if each.startswith("image = "))
BESIDES_THE_PAGE = {
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop_settings.py": """
import os
from pathlib import Path
from urllib.parse import urlsplit
url = urlsplit(os.environ["DATABASE_URL"])
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, "NAME": url.path[1:],
    "USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port,
}}
SECRET_KEY, ALLOWED_HOSTS, INSTALLED_APPS, ROOT_URLCONF = "test", ["testserver"], ["shop"], "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MEDIA_ROOT = Path(__file__).with_name("media")
STORAGES = {"default": {"BACKEND": "shop.storage.RowStorage"}}
SILENCED_SYSTEM_CHECKS = ["fields.E210"]  # only forms need Pillow
TIME_ZONE = "UTC"
""",
    "shop/models.py": f"""
from django.db import models
class Album(models.Model):
    pass
class Photo(models.Model):
    album = models.ForeignKey(Album, models.CASCADE, null=True)
    {FIELD}
""",
    "shop/urls.py": """
from django.http import HttpResponse
from django.urls import path
from shop.models import Photo
def add(request):
    photo = Photo.objects.create(image=request.FILES["image"])
    request.META["before_commit"]()
    return HttpResponse(photo.image.name)
urlpatterns = [path("add", add)]
""",
}


class Rollback(Exception):
    pass


def test_page_shows_the_examples_code():
    shown = [each for each in blocks(PAGE, "python") if each.startswith("def ")]
    assert len(shown) == 3
    assert [each for each in shown if each not in (ROOT / "examples/photos/app.py").read_text()] == []
    assert blocks(PAGE, "toml")[0] in (ROOT / "examples/photos/handlers.toml").read_text()


# -- The project -------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def administrator():
    """The superuser's connection, which only creates the roles."""
    with (
        postgres_server() as server,
        psycopg.connect(server.dsn, password=server.password_file.read_text(), autocommit=True) as connection,
    ):
        connection.execute("CREATE ROLE shop LOGIN CREATEDB PASSWORD 'shop'")
        connection.execute("CREATE ROLE cleaner LOGIN PASSWORD 'cleaner'")
        connection.execute("CREATE DATABASE shop OWNER shop")
        with pytest.MonkeyPatch.context() as patch:
            for variable, role in (("DATABASE_URL", "shop"), ("CLEANER_DSN", "cleaner")):
                patch.setenv(variable, f"postgresql://{role}:{role}@127.0.0.1:{server.port}/shop")
            yield connection


@pytest.fixture(scope="module")
def project(tmp_path_factory, administrator):
    folder = tmp_path_factory.mktemp("shop")
    documented = {found[1]: each for each in blocks(PAGE, "python") if (found := re.match(r"# (\S+)", each))}
    handlers = {"handlers.toml": blocks(PAGE, "toml")[1].replace("/srv/media", str(folder / "media"))}
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setenv("DJANGO_SETTINGS_MODULE", "shop_settings")
        patch.setenv("TZ", "UTC")  # Django would set it for good
        write(folder, BESIDES_THE_PAGE | handlers | {"shop/storage.py": documented["shop/storage.py"]})
        manage(folder, "makemigrations", "shop")
        write(folder, documented)
        (commands,) = (each.commands for each in pages.blocks(PAGE) if each.heading == "Django")
        pages.Reader(folder, "").run(*commands)
        import_module("django").setup()
        yield folder


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


def manage(folder, *arguments):
    command = [sys.executable, "-m", "django", *arguments]
    ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


@pytest.fixture(scope="module")
def node():
    cluster = Cluster(stays=True)
    yield cluster
    cluster.close()


@pytest.fixture
def cluster(node):
    with node as entered:
        yield entered


@pytest.fixture
def site(project, administrator, cluster):
    """A new database with all migrations, an empty MEDIA_ROOT, and a cluster that has no handlers yet."""
    db = import_module("django.db")
    administrator.execute("DROP DATABASE shop WITH (FORCE)")
    administrator.execute("CREATE DATABASE shop OWNER shop")
    media = project / "media"
    shutil.rmtree(media, ignore_errors=True)
    media.mkdir()
    call_command = import_module("django.core.management").call_command
    call_command("migrate", verbosity=0)
    models = import_module("shop.models")
    content = import_module("django.core.files.base").ContentFile
    yield SimpleNamespace(
        cluster=cluster,
        db=db,
        media=media,
        migrate=lambda name: call_command("migrate", "shop", name, verbosity=0),
        Album=models.Album,
        Photo=models.Photo,
        content=content,
        storage=import_module("django.core.files.storage").default_storage,
        add=lambda name="cat.jpg", **fields: models.Photo.objects.create(image=content(b"a picture", name), **fields),
    )
    db.connections.close_all()


@pytest.fixture
def shop(site, project):
    site.cluster.handle("file", kind="file", roots=[site.media])
    site.cluster.load_handlers(project / "handlers.toml")

    def files_after(duration):
        site.cluster.advance(duration)
        return {str(each.relative_to(site.media)) for each in site.media.rglob("[!.]*") if each.is_file()}

    site.files_after = files_after
    return site


def post(before_commit=lambda: None):
    """Upload a picture through the view, and return its name."""
    file = import_module("django.core.files.uploadedfile").SimpleUploadedFile("cat.jpg", b"a picture")
    return import_module("django.test").Client().post("/add", {"image": file}, before_commit=before_commit).text


def apply(shop, operation):
    """Run one operation of a later migration, and return the model that results."""
    state = import_module("django.db.migrations.loader").MigrationLoader(shop.db.connection).project_state()
    migration = import_module("django.db.migrations").Migration("0003_later", "shop")
    migration.operations = [operation]
    with shop.db.connection.schema_editor() as editor:
        return migration.apply(state, editor).apps.get_model("shop", "Photo")


# -- Saving ------------------------------------------------------------------------------------------------------------


@LONG
def test_i19_saved_file_stays_and_is_forgotten(shop):
    name = post()
    assert re.fullmatch(rf"photos/{datetime.now().astimezone():%Y/%m}/gt0\w{{13}}_cat\.jpg", name)
    assert shop.files_after("365d") == {name}
    assert (shop.media / name).read_bytes() == b"a picture"
    with garbagetruck.connect_sync() as truck:
        assert list(truck.resources.list()) == []


@LONG
@pytest.mark.parametrize("commits", [True, False])
def test_i19_atomic_request_decides_however_late(shop, commits):
    def before_commit():
        assert len(shop.files_after("30h")) == 1
        if not commits:
            raise Rollback

    if commits:
        assert {post(before_commit=before_commit)} == shop.files_after("30d")
    else:
        with pytest.raises(Rollback):
            post(before_commit=before_commit)
        assert shop.files_after("2d") == set()


@LONG
def test_i19_row_may_come_within_the_grace_and_fails_after_it(shop):
    slow, late = shop.Photo(), shop.Photo()
    for photo in (slow, late):
        photo.image.save("cat.jpg", shop.content(b"a picture"), save=False)
    shop.cluster.advance("23h")
    slow.save()
    assert shop.files_after("2h") == {slow.image.name}
    with pytest.raises(shop.db.IntegrityError):
        late.save()


@LONG
def test_odd_names_are_held_and_deleted(shop):
    names = {shop.add(name).image.name for name in ODD_NAMES}
    uncleaned = shop.storage.save(f"photos/{ODD_NAMES[0]}", shop.content(b"a picture"))
    shop.Photo.objects.create(image=uncleaned)
    assert shop.files_after("30d") == names | {uncleaned}
    shop.Photo.objects.all().delete()
    assert shop.files_after("8d") == set()


# -- Deleting ----------------------------------------------------------------------------------------------------------


def execute(shop, statement):
    with shop.db.connection.cursor() as cursor:
        cursor.execute(statement)


WAYS_TO_DROP = {
    "cascade": lambda shop, photo: photo.album.delete(),
    "field-file": lambda shop, photo: photo.image.delete(),
}


@LONG
@pytest.mark.parametrize("way", WAYS_TO_DROP)
def test_i19_file_goes_after_the_undo_window(shop, way):
    photo, other = shop.add(album=shop.Album.objects.create()), shop.add()
    both = shop.files_after("2d")
    with shop.cluster.unavailable():
        WAYS_TO_DROP[way](shop, photo)
    assert len(both) == 2
    assert shop.files_after("6d23h") == both
    assert shop.files_after("2h") == {other.image.name}


@LONG
def test_i19_shared_file_goes_with_its_last_row(shop):
    first = shop.add()
    name = first.image.name
    second = shop.Photo.objects.create(image=name)
    for spelling in (name, f"./{name}", first.image.path):
        shop.storage.delete(spelling)
    first.image.delete()
    assert shop.files_after("30d") == {name}
    second.delete()
    assert shop.files_after("8d") == set()


@LONG
def test_i19_default_image_outlives_its_rows(shop):
    default = shop.storage.save("defaults/none.png", shop.content(b"a picture"))
    assert shop.Photo.objects.create().image.name == default
    shop.Photo.objects.create().image.delete()
    shop.Photo.objects.create(image="")
    shop.Photo.objects.all().delete()
    assert shop.files_after("30d") == {default}


# -- Migrations --------------------------------------------------------------------------------------------------------


@LONG
def test_files_from_before_the_migration_follow_their_rows(site, project):
    site.migrate("0001")
    stock = import_module("django.core.files.storage").FileSystemStorage()
    old, older = (
        site.Photo.objects.create(image=stock.save(f"photos/{name}", site.content(b"a picture")))
        for name in ("cat.jpg", ODD_NAMES[0])
    )
    site.migrate("0002")
    site.cluster.handle("file", kind="file", roots=[site.media])
    site.cluster.load_handlers(project / "handlers.toml")
    older.delete()
    site.cluster.advance("8d")
    assert list((site.media / "photos").iterdir()) == [site.media / old.image.name]


@LONG
def test_i19_reversed_migration_deletes_nothing(shop):
    name = shop.add().image.name
    shop.migrate("0001")
    shop.Photo.objects.create(image="any/other/name.jpg")
    assert shop.files_after("30h") == {name}


@LONG
def test_i19_cleanups_wait_after_a_rename(shop):
    before = shop.add().image.name
    shop.cluster.advance("2d")
    model = apply(shop, import_module("django.db.migrations").RenameField("photo", "image", "picture"))
    model.objects.all().delete()
    assert shop.files_after("8d") == {before}
    after = model.objects.create(picture=shop.content(b"a picture", "dog.jpg")).picture.name
    assert shop.files_after("25h") == {before, after}


@LONG
def test_kept_file_outlives_its_row_until_it_is_unkept(shop):
    photo = shop.add()
    name, path = photo.image.name, photo.image.path
    with garbagetruck.use(path) as file:
        file.keep()
    photo.delete()
    assert shop.files_after("30d") == {name}

    again = shop.Photo.objects.create(image=name)
    (unkeep, *_) = blocks(ROOT / "docs/guides/retention.md", "sh")
    pages.Reader(shop.media, shop.cluster.endpoints, FILE=path).run(unkeep.strip())
    assert shop.files_after("30d") == {name}
    again.delete()
    assert shop.files_after("8d") == set()


# -- The README --------------------------------------------------------------------------------------------------------


@LONG
def test_i19_readmes_object_goes_a_week_after_its_row(site, tmp_path):
    site.migrate("0001")
    handlers = blocks(PAGE, "toml")[0].partition("pending =")[0]
    (tmp_path / "handlers.toml").write_text(handlers)
    pages.Reader(tmp_path, "").run(*next(each.commands for each in pages.blocks(PAGE) if "Declare" in each.heading))
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        db.execute("CREATE TABLE photos (key text UNIQUE)")
        db.execute((tmp_path / "hold_files.sql").read_text())
        site.cluster.load_handlers(tmp_path / "handlers.toml")
        names = {"garbagetruck": garbagetruck, "s3": Mock(), "db": db, "picture": b"a picture"}
        exec(blocks(ROOT / "README.md", "python")[1], names)
    site.cluster.advance("6d23h")
    assert site.cluster.cleanups == []
    site.cluster.advance("2h")
    assert [each.parameters["key"] for each in site.cluster.cleanups] == [names["photo"].key]


# -- S3 ----------------------------------------------------------------------------------------------------------------


@contextmanager
def bucket(site, project, folder, location):
    """Make the page's second class the default storage, and yield a function that lists the bucket."""
    with MinioServer(folder) as server:
        keys = {"access_key": ACCESS_KEY_ID, "secret_key": SECRET_ACCESS_KEY}
        options = {"bucket_name": "media", "endpoint_url": server.url, "location": location, **keys}
        storages = {"default": {"BACKEND": "shop.s3_storage.RowStorage", "OPTIONS": options}}
        with import_module("django.test").override_settings(STORAGES=storages):
            site.storage.bucket.create()
            site.storage.bucket.Versioning().enable()
            place = f"{location}/photos/"
            handlers = (project / "handlers.toml").read_text().replace(f"{site.media}/photos/", f"s3://media/{place}")
            (folder / "handlers.toml").write_text(handlers)
            credentials = {"access_key_id": {"env": "BUCKET_KEY"}, "secret_access_key": {"env": "BUCKET_SECRET"}}
            s3 = {"kind": "s3", "fence": "version", "endpoint_url": server.url, "credentials": credentials}
            site.cluster.handle("media", buckets={"media": [place]}, **s3)
            site.cluster.load_handlers(folder / "handlers.toml")
            pages.Reader(folder, "").run("garbagetruck handler sql shop --config handlers.toml > hold_files.sql")
            execute(site, (folder / "hold_files.sql").read_text())
            yield lambda: {each.key.removeprefix(f"{location}/") for each in site.storage.bucket.objects.all()}


@LONG
def test_i19_objects_follow_their_rows(site, project, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("BUCKET_KEY", ACCESS_KEY_ID)
    monkeypatch.setenv("BUCKET_SECRET", SECRET_ACCESS_KEY)
    with bucket(site, project, tmp_path / "minio", "site") as objects:
        staying, going = site.add("x" * 200 + ".jpg"), site.add(ODD_NAMES[0])
        names = {staying.image.name, site.storage.save("defaults/none.png", site.content(b"a picture"))}
        dropped = going.image.name
        site.storage.save("photos/no-row.jpg", site.content(b"a picture"))
        for name in (*names, site.storage.save("invoices/1.pdf", site.content(b"text"))):
            site.storage.delete(name)
        going.image.delete()
        site.cluster.advance("6d")
        assert objects() == names | {dropped}
        site.cluster.advance("2d")
        assert objects() == names
        assert staying.image.storage.size(staying.image.name) == len(b"a picture")
