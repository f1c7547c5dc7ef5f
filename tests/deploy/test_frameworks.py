"""Runs the manual's recipes for Django and gunicorn, and for Celery and Redis."""

import os
import re
import shutil
import signal
import socket
import sys
from contextlib import contextmanager
from importlib import import_module
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest

import garbagetruck
from garbagetruck.testing import Cluster
from tests.cluster_fixtures.ports import free_base_port
from tests.integration.cleanup.manual import ROOT, blocks
from tests.programs import program
from tests.support.applications import running
from tests.support.waiting import TIMEOUT_S, until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = ROOT / "docs/guides/patterns.md"
LARGE_BYTES = 3_000_000
"""Django writes an upload of this size to a file."""
BESIDES_THE_PAGE = {
    "settings.py": """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["127.0.0.1"], "urls"
""",
    "urls.py": """
from django.http import HttpResponse
from django.urls import path
import tasks, worker
def start_import(request):
    return HttpResponse(tasks.queue_import(request.FILES["file"]).id)
urlpatterns = [path("import", start_import)]
""",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
import garbagetruck, urls
with garbagetruck.temp_file():  # with --preload, before the forks
    pass
""",
    "worker.py": """
import os
from celery import Celery
import garbagetruck, tasks
app = Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.set_default()
@app.task
def check(ticket):
    with garbagetruck.use(ticket) as file:
        onward = file.hand_over("7d")
        file.end_ticket()
        return onward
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


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    documented = {found[1]: each for each in blocks(PAGE, "python") if (found := re.match(r"# (\S+)", each))}
    for name, content in (documented | BESIDES_THE_PAGE).items():
        (folder / name).write_text(content)
    (folder / "files").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setenv("FILES", str(folder / "files"))
        patch.setenv("DJANGO_SETTINGS_MODULE", "settings")
        yield folder


@pytest.fixture
def cluster(project, monkeypatch):
    with Cluster() as made:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", made.endpoints)
        monkeypatch.setenv("GARBAGETRUCK_DIR", str(project / "files"))
        made.handle("file", kind="file", roots=[str(project / "files")], directories=True)
        yield made
    for each in (*project.glob("files/[!.]*"), *project.glob("run-*")):
        (shutil.rmtree if each.is_dir() else os.unlink)(each)


def files(project):
    return {each.name for each in project.glob("files/[!.]*")}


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
        run = min(until(lambda: set(project.glob("run-*")) - seen))
        seen.add(run)
        return run

    def worker(*flags):
        command = ["celery", "--app=worker", "worker", "--concurrency=2", "--without-mingle", "--without-gossip"]
        return running(sys.executable, "-m", *command, *flags, cwd=project)

    return SimpleNamespace(tasks=import_module("tasks"), next_run=next_run, worker=worker)


def test_file_survives_retry_and_killed_worker(queue, cluster, project):
    result = queue.tasks.queue_import(BytesIO(b"a,b"))
    cluster.crash()  # the web process
    cluster.advance("2d")
    with queue.worker() as worker:
        queue.next_run().write_text("fail")
        retry = queue.next_run()
        worker.send_signal(signal.SIGSTOP)  # so that for a while only the ticket protects the file
        os.kill(int(retry.name.rpartition("-")[2]), signal.SIGKILL)
        cluster.crash()
        cluster.advance("2d")
        worker.send_signal(signal.SIGCONT)
        queue.next_run().write_text("succeed")
        result.get(TIMEOUT_S)
    cluster.advance("1m")
    assert files(project) == set()


def test_duplicate_task_holds_file_unless_late(queue, cluster, project):
    with garbagetruck.temp_file() as file:
        file.path.write_bytes(b"a,b")
        deliver = queue.tasks.run_import.s(file.hand_over("7d")).delay
    with queue.worker():
        first, first_run = deliver(), queue.next_run()
        second, second_run = deliver(), queue.next_run()
        first_run.write_text("succeed")
        first.get(TIMEOUT_S)
        cluster.advance("8d")
        second_run.write_text("succeed")
        second.get(TIMEOUT_S)
        cluster.advance("1m")
        assert files(project) == set()
        with pytest.raises(garbagetruck.Gone):
            deliver().get(TIMEOUT_S)
    assert len(list(project.glob("run-*"))) == 2


def test_chain_passes_a_new_ticket_on(queue, cluster, project):
    with garbagetruck.temp_file() as file:
        file.path.write_bytes(b"a,b")
        ticket = file.hand_over("7d")
    with queue.worker("--max-tasks-per-child=1"):
        ticket = import_module("worker").check.delay(ticket).get(TIMEOUT_S)
        cluster.advance("2d")
        result = queue.tasks.run_import.delay(ticket)
        queue.next_run().write_text("succeed")
        result.get(TIMEOUT_S)
    cluster.advance("1m")
    assert files(project) == set()


def test_file_of_lost_message_expires_with_ticket(queue, cluster, project):
    queue.tasks.queue_import(BytesIO(b"a,b")).forget()
    assert queue.tasks.run_import.app.control.purge() == 1
    cluster.advance("6d23h")
    assert files(project)
    cluster.advance("2h")
    assert files(project) == set()


# -- gunicorn ----------------------------------------------------------------------------------------------------------


@contextmanager
def gunicorn(project, *flags):
    """Runs the page's command, and gives its port."""
    port = free_base_port(1) + 1
    (command,) = (each.removeprefix("$ ").split() for each in blocks(ROOT / "docs/manual/outages.md", "console"))
    flags = [*flags, "--workers=2", "--max-requests=1", f"--bind=127.0.0.1:{port}", "--no-control-socket"]
    variables = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with running("env", *command, *flags, port=port, cwd=project, env=variables):
        yield port


def post(port, view, content):
    url = f"http://127.0.0.1:{port}/{view}"
    return httpx2.post(url, files={"file": content}, trust_env=False, timeout=TIMEOUT_S).raise_for_status()


@pytest.mark.parametrize("flags", [(), ("--preload",)], ids=["plain", "preload"])
def test_views_work_in_forked_workers(queue, cluster, project, flags):
    with gunicorn(project, *flags) as port:
        results = [queue.tasks.run_import.AsyncResult(post(port, "import", b"a,b").text) for _ in range(2)]
    cluster.crash()
    cluster.advance("2d")
    with queue.worker():
        for _ in results:
            queue.next_run().write_text("succeed")
        for result in results:
            result.get(TIMEOUT_S)
    cluster.advance("1m")
    assert files(project) == set()


def test_half_an_upload_goes_with_killed_server(broker, cluster, project):
    head = (
        f"POST /import HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {2 * LARGE_BYTES}\r\n"
        "Content-Type: multipart/form-data; boundary=b\r\n\r\n"
        '--b\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n'
    )
    with socket.socket() as customer, gunicorn(project) as port:
        customer.connect(("127.0.0.1", port))
        customer.sendall(head.encode() + bytes(LARGE_BYTES))
        (half,) = until(lambda: list(project.glob("files/*/*.upload")))
        cluster.advance("2d")
        assert half.exists()
    cluster.crash()
    cluster.advance("2h")
    assert files(project) == set()
