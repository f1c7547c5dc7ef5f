"""A copy of examples/fastapi_uploads: its own tests, its README, and real signals."""

import hashlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx2
import psycopg
import pytest

from garbagetruck.testing import Cluster
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import STEADY, STOP_TIMEOUT_S, processes_of
from tests.cluster_fixtures.pages import Reader, blocks
from tests.cluster_fixtures.ports import free_base_port
from tests.programs import program
from tests.support.applications import postgres_url, running
from tests.support.waiting import until

EXAMPLE = "examples/fastapi_uploads"
LONG = pytest.mark.long


@pytest.fixture
def copy(tmp_path):
    return shutil.copytree(ROOT / EXAMPLE, tmp_path / "copy")


@pytest.fixture
def database_url():
    with postgres_url() as url:
        yield url


@pytest.mark.long
@pytest.mark.parametrize("database", ["postgresql", "sqlite"])
def test_example_tests_pass(request, copy, database):
    url = request.getfixturevalue("database_url") if database == "postgresql" else ""
    variables = os.environ | {"TEST_DATABASE_URL": url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    ran = subprocess.run(command, cwd=copy, env=variables, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert not {"skipped", "warning"} & set(ran.stdout.splitlines()[-1].replace("warnings", "warning").split())


@LONG
def test_readme_steps_keep_only_confirmed_upload(copy, database_url):
    _, (schema, up), (serve,), calls = (block.commands for block in blocks(f"{EXAMPLE}/README.md"))
    base, port = free_base_port(3), free_base_port(1) + 1
    endpoints = ",".join(f"127.0.0.1:{base + node}" for node in (1, 2, 3))
    replace = {"psql ": f"{program('psql')} ", "curl ": f"{program('curl')} --noproxy '*' ", ":8000": f":{port}"}
    reader = Reader(copy, endpoints, replace, DATABASE_URL=database_url)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = {"cwd": copy, "env": os.environ | reader.variables | {"PATH": path} | STEADY}

    reader.run(schema)
    with running("bash", "-c", f"{up} --base-port {base}", stdout=subprocess.PIPE, **shell) as cluster:
        try:
            assert cluster.stdout.readline().startswith(b"ready")
            with running("bash", "-c", serve.replace("8000", str(port)), port=port, **shell):
                assert reader.run(*calls).endswith("a picture")
                with psycopg.connect(database_url, autocommit=True) as database:
                    expected = [("confirmed", hashlib.sha256(b"a picture").hexdigest())]
                    until(lambda: database.execute("SELECT state, sha256 FROM uploads").fetchall() == expected)
            assert [each.read_text() for each in copy.glob("garbagetruck-data/files/[!.]*")] == ["a picture"]
            cluster.send_signal(signal.SIGINT)
            assert cluster.wait(STOP_TIMEOUT_S) == 0
        finally:
            for process in processes_of(copy):
                process.kill()


@LONG
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_signal_neither_loses_nor_leaks_uploads(copy, database_url, monkeypatch, how):
    port, files = free_base_port(1) + 1, copy / "files"
    files.mkdir()
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("UPLOAD_FOLDER", str(files))

    @contextmanager
    def service():
        flags = [f"--port={port}", "--timeout-graceful-shutdown=1"]
        variables = os.environ | {"GARBAGETRUCK_ENDPOINTS": cluster.endpoints}
        with running(sys.executable, "-m", "uvicorn", "app:app", *flags, port=port, cwd=copy, env=variables) as process:
            yield process

    with (
        Cluster() as cluster,
        psycopg.connect(database_url, autocommit=True) as database,
        httpx2.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=30) as client,
    ):
        database.execute((copy / "schema.sql").read_text())
        cluster.load_handlers(copy / "handlers.toml")
        cluster.handle("file", kind="file", roots=[str(files)])
        with service() as process, socket.create_connection(("127.0.0.1", port)) as slow, database.transaction():
            kept = client.post("/uploads", content=b"a picture").json()["id"]
            slow.sendall(b"POST /uploads HTTP/1.1\r\nHost: shop\r\nContent-Length: 99\r\n\r\nhalf")
            until(lambda: len(list(files.glob("[!.]*"))) == 2)
            client.post(f"/uploads/{kept}/confirm").raise_for_status()
            database.execute("SELECT FROM uploads FOR UPDATE")  # the job waits to store its result
            until(lambda: database.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
            process.send_signal(how)
            process.wait(STOP_TIMEOUT_S)
        if how is signal.SIGKILL:
            cluster.crash()  # the test's cluster renews all other sessions while it skips time
        cluster.advance("2h")
        assert database.execute("SELECT id::text, sha256 FROM uploads").fetchall() == [(kept, None)]
        assert [each.name for each in files.glob("[!.]*")] == [kept]
        with service():
            until(lambda: database.execute("SELECT sha256 FROM uploads").fetchone()[0])
            assert client.get(f"/uploads/{kept}").content == b"a picture"
