"""Runs the code blocks of docs/frameworks.md with Django, gunicorn and PostgreSQL, and with Celery and Redis."""

import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib import import_module
from types import SimpleNamespace

import httpx2
import psycopg
import pytest

import garbagetruck
from garbagetruck.testing import Cluster
from tests.cluster_fixtures.ports import free_base_port
from tests.integration.cleanup.manual import ROOT, blocks
from tests.programs import program
from tests.support.applications import postgres_url, running
from tests.support.waiting import TIMEOUT_S, until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = ROOT / "docs/frameworks.md"
BESIDES_THE_PAGE = {
    "shop/__init__.py": "",
    "settings.py": """
import os
from urllib.parse import urlsplit
url = urlsplit(os.environ["DATABASE_URL"])
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, "NAME": url.path[1:],
    "USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port,
}}
SECRET_KEY, ALLOWED_HOSTS, INSTALLED_APPS, ROOT_URLCONF = "test", ["127.0.0.1"], ["shop"], "urls"
MEDIA_ROOT = os.environ["FILES"]
""",
    "urls.py": """
from django.urls import path
from shop.views import attach
urlpatterns = [path("attach", attach)]
""",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
import urls
""",
    "worker.py": """
import os
from celery import Celery
import tasks
app = Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.set_default()
""",
    "imports.py": '''
import os, time
from pathlib import Path
FOLDER = Path(os.environ["FILES"])
def load(path):
    """Announces each run in a file named for its process, and waits until the test writes its end there."""
    run = FOLDER.parent / f"run-{time.monotonic_ns()}-{os.getpid()}"
    run.touch()
    while not (end := run.read_text()):
        time.sleep(0.02)
    assert (path.read_bytes(), end) == (b"a,b", "succeed")
''',
}


class Rollback(Exception):
    pass


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    documented = {re.match(r"# (\S+)", each)[1]: each for each in blocks(PAGE, "python")}
    for name, content in (documented | BESIDES_THE_PAGE | {"handlers.toml": blocks(PAGE, "toml")[0]}).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(content)
    (folder / "files").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setenv("FILES", str(folder / "files"))
        yield folder


@pytest.fixture
def cluster(project, monkeypatch):
    with Cluster() as made:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", made.endpoints)
        made.handle("file", kind="file", roots=[str(project / "files")])
        yield made
        truck = import_module("leases").truck
        truck().close()
        truck.cache_clear()
    for each in (*project.glob("files/[!.]*"), *project.glob("run-*")):
        each.unlink()


def files(project):
    return {each.name for each in project.glob("files/[!.]*")}


# -- Django ------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def django(project):
    with postgres_url() as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE_URL", url)
        patch.setenv("DJANGO_SETTINGS_MODULE", "settings")
        import_module("django").setup()
        import_module("django.core.management").call_command("migrate", run_syncdb=True)
        yield import_module("django.db")
        import_module("django.db").connections.close_all()


@pytest.fixture
def shop(django, cluster, project):
    uploads, content = import_module("shop.uploads"), import_module("django.core.files.base").ContentFile
    cluster.load_handlers(project / "handlers.toml")

    def left():
        """The uploads that remain two hours later. Each must have both its row and its file."""
        cluster.advance("2h")
        ids = set(uploads.Upload.objects.values_list("id", flat=True))
        assert set(map(str, ids)) == files(project)
        return ids

    @contextmanager
    def rolled_back():
        with pytest.raises(Rollback), django.transaction.atomic():  # noqa: PT012
            yield
            raise Rollback

    yield SimpleNamespace(
        store=lambda: uploads.store(content(b"a picture")),
        confirm=uploads.confirm,
        erase=uploads.erase,
        Upload=uploads.Upload,
        atomic=django.transaction.atomic,
        rolled_back=rolled_back,
        left=left,
    )
    uploads.Upload.objects.all().delete()


def test_only_a_committed_confirmation_keeps(shop):
    committed, rolled_back, in_savepoint, abandoned = (shop.store() for _ in range(4))
    with shop.rolled_back():
        shop.confirm(rolled_back)
    with shop.atomic():
        shop.confirm(committed)
        with shop.rolled_back():
            shop.confirm(in_savepoint)
    assert shop.left() == {committed}
    with pytest.raises(shop.Upload.DoesNotExist, match="expired"):
        shop.confirm(abandoned)


def test_commit_keeps_upload_during_outage(shop, cluster):
    upload = shop.store()
    with cluster.unavailable(), shop.atomic():
        shop.confirm(upload)
    assert shop.left() == {upload}


def test_only_a_committed_erasure_deletes(shop):
    uploads = committed, rolled_back, in_savepoint = [shop.store() for _ in range(3)]
    for each in uploads:
        shop.confirm(each)
    assert shop.left() == set(uploads)
    with shop.rolled_back():
        shop.erase(rolled_back)
    with shop.atomic():
        shop.erase(committed)
        with shop.rolled_back():
            shop.erase(in_savepoint)
    assert shop.left() == {rolled_back, in_savepoint}


def test_store_refuses_to_run_in_a_transaction(shop):
    with pytest.raises(RuntimeError, match="durable"), shop.atomic():
        shop.store()
    assert shop.left() == set()


@pytest.mark.parametrize("commits", [True, False])
def test_cleanup_waits_for_confirming_transaction(shop, cluster, commits):
    upload = shop.store()
    with ThreadPoolExecutor() as pool, psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as onlooker:
        with shop.atomic() if commits else shop.rolled_back():
            shop.confirm(upload)
            advancing = pool.submit(cluster.advance, "61m")
            until(lambda: onlooker.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
        advancing.result()
    assert shop.left() == ({upload} if commits else set())


def test_view_works_in_forked_gunicorn_workers(shop, project):
    port = free_base_port(1) + 1
    flags = ["--preload", "--workers=2", "--max-requests=1", f"--bind=127.0.0.1:{port}", "--no-control-socket"]
    with running(sys.executable, "-m", "gunicorn", *flags, "wsgi", port=port, cwd=project):
        options = {"files": {"file": b"a picture"}, "trust_env": False, "timeout": TIMEOUT_S}
        ids = {httpx2.post(f"http://127.0.0.1:{port}/attach", **options).json()["id"] for _ in range(4)}
    assert set(map(str, shop.left())) == ids


# -- Celery ------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def broker(project):
    port = free_base_port(1) + 1
    flags = ["--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with running(program("redis-server"), *flags, port=port, cwd=project), pytest.MonkeyPatch.context() as patch:
        patch.setenv("BROKER", f"redis://127.0.0.1:{port}")
        with import_module("worker").app:
            yield


@pytest.fixture
def queue(broker, cluster, project):
    seen = set()

    def next_run():
        (run,) = until(lambda: set(project.glob("run-*")) - seen)
        seen.add(run)
        return run

    def worker():
        command = ["celery", "--app=worker", "worker", "--concurrency=2", "--without-mingle", "--without-gossip"]
        return running(sys.executable, "-m", *command, cwd=project)

    return SimpleNamespace(tasks=import_module("tasks"), next_run=next_run, worker=worker)


def test_file_survives_retry_and_killed_worker(queue, cluster, project):
    result = queue.tasks.queue_import(b"a,b")
    cluster.crash()  # the web process
    cluster.advance("2d")
    with queue.worker():
        queue.next_run().write_text("fail")
        retry = queue.next_run()
        cluster.advance("2d")
        os.kill(int(retry.name.rpartition("-")[2]), signal.SIGKILL)
        redelivered = queue.next_run()
        cluster.advance("2d")
        redelivered.write_text("succeed")
        result.get(TIMEOUT_S)
    cluster.crash()  # the killed run
    cluster.advance("1m")
    assert files(project) == set()


def test_duplicate_task_holds_file_unless_late(queue, cluster, project):
    first = queue.tasks.queue_import(b"a,b")
    (name,), (ticket,) = files(project), queue.tasks.truck().list_leases()
    with queue.worker():
        first_run = queue.next_run()
        second = queue.tasks.run_import.delay(name, ticket.id)
        second_run = queue.next_run()
        first_run.write_text("succeed")
        first.get(TIMEOUT_S)
        cluster.advance("8d")
        second_run.write_text("succeed")
        second.get(TIMEOUT_S)
        cluster.advance("1m")
        assert files(project) == set()
        with pytest.raises(garbagetruck.ResourceNotFound):
            queue.tasks.run_import.delay(name, ticket.id).get(TIMEOUT_S)
    assert len(list(project.glob("run-*"))) == 2


def test_file_of_lost_message_expires_with_lease(queue, cluster, project):
    queue.tasks.queue_import(b"a,b").forget()
    assert queue.tasks.run_import.app.control.purge() == 1
    cluster.advance("6d23h")
    assert files(project)
    cluster.advance("2h")
    assert files(project) == set()
