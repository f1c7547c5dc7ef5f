"""Both distributions work with what pip installs today, outside the checkout, on the newest Python.

.github/workflows/newest-versions.yml runs this file every week.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import tomlkit

from tests.architecture.checkout import ROOT, project_table
from tests.cluster_fixtures.first_run import up_with_tls
from tests.deploy.control_plane import ControlPlane
from tests.deploy.environments import SUITES, TEST_TOOLS, build_wheel, conda_python, repository, run_suite, versions
from tests.deploy.files import run
from tests.integration.cleanup.databases import FENCED, Database
from tests.integration.cleanup.grpc_service import GrpcService
from tests.integration.cleanup.http_service import LOOPBACK, Service
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import CREDENTIALS, bucket_of
from tests.released.records import database
from tests.support.aws import use_test_account
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(1800)]

PROJECT = project_table()["project"]
EXTRAS = f"[{','.join(PROJECT['optional-dependencies'])}]"
APPLICATION = """
import sys, threading, garbagetruck
from garbagetruck import Cleanup

with (
    garbagetruck.temp_file() as file,
    garbagetruck.temp_dir() as folder,
    garbagetruck.temp_file("s3://media/tmp/") as upload,
    garbagetruck.temp_file("s3://media/tmp/") as kept,
    garbagetruck.connect_sync() as truck,
    truck.session(ttl="10s") as session,
):
    kept.keep()
    session.acquire("row", cleanup=Cleanup("rows", id="42"))
    session.acquire("map", cleanup=Cleanup("kube", kind="ConfigMap", name="map"))
    for handler in ("index", "thumbnails", "worker"):
        session.acquire(handler, cleanup=Cleanup(handler, path="42"))
    print(file.path, folder.path, upload.key, kept.key, sep="\\n", flush=True)
    threading.Event().wait()
"""
WORKER = """
import garbagetruck
with garbagetruck.connect_sync() as truck:
    truck.work("worker", lambda task: print(task.path, flush=True))
"""


@dataclass
class Installation:
    """The environments of the two distributions."""

    full: Path
    light: Path

    @property
    def command(self):
        """It prints Python's deprecation warnings, and runs outside the checkout."""
        warning = "PYTHONWARNINGS=default::DeprecationWarning"
        return ["env", "--unset=PYTHONPATH", f"--chdir={self.full}", warning, self.full / "bin/garbagetruck"]


def install(python, folder, *requirements):
    run(python, "-m", "venv", folder)
    run(folder / "bin/python", "-I", "-m", "pip", "install", "--no-compile", *requirements)
    run(folder / "bin/python", "-I", "-m", "pip", "check")
    print(run(python, "--version"), versions(folder / "bin/python"))  # shown if a test fails
    return folder


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("python")
    yield conda_python("3", folder / "python")
    shutil.rmtree(folder)


@pytest.fixture(scope="module", params=["wheel", "git"])
def installed(request, python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("installed")
    if request.param == "git":
        full = f"garbagetruck-cluster{EXTRAS} @ git+{repository()}"
        light = f"garbagetruck-client @ git+{repository()}#subdirectory=client"
    else:
        full = f"{build_wheel(folder)}{EXTRAS}"
        run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder / "dist", cwd=ROOT / "client")
        (light,) = folder.glob("dist/garbagetruck_client-*.whl")
    yield Installation(install(python, folder / "full", full), install(python, folder / "light", light))
    shutil.rmtree(folder)


@pytest.fixture
def kube(tmp_path):
    with ControlPlane(tmp_path / "kubernetes", controllers=("serviceaccount", "garbagecollector")) as plane:
        yield plane


@pytest.fixture
async def stores(tmp_path, monkeypatch, kube):
    """A server for each kind of handler. `handlers.toml` names them."""
    use_test_account(monkeypatch, tmp_path)
    async with AsyncExitStack() as stack:
        minio, postgres = stack.enter_context(MinioServer(tmp_path / "minio")), stack.enter_context(database())
        server = SimpleNamespace(dsn=postgres["dsn"], password_file=Path(postgres["password_file"]))
        made = SimpleNamespace(
            bucket=await stack.enter_async_context(bucket_of(minio, versioned=True, name="media")),
            rows=await stack.enter_async_context(Database(server, "shop").made()),
            index=await stack.enter_async_context(Service().served()),
            thumbnails=await stack.enter_async_context(GrpcService().served()),
        )
        (tmp_path / "dsn").write_text(server.dsn)
        row = {"parameters": {"id": "integer"}, "steps": [{"sql": FENCED.format(schema="shop")}]}
        handlers = {
            "blobs": {"kind": "s3", "endpoint_url": minio.url, "fence": "version", "buckets": {"media": ["tmp/"]}}
            | {"credentials": {name: {"env": f"AWS_{name.upper()}"} for name in CREDENTIALS}},
            "rows": {"kind": "sql", "dsn": {"file": str(tmp_path / "dsn")}, "statements": {"row": row}}
            | {"password_file": postgres["password_file"]},
            "kube": {"kind": "kubernetes", "kubeconfig": str(kube.kubeconfig), "context": "tests", "label": "a=b"}
            | {"cluster": "tests", "verify_cluster": False, "kinds": ["configmaps"], "namespaces": ["default"]},
            "index": {"kind": "http", "base_url": made.index.url, "allow_addresses": LOOPBACK},
            "thumbnails": {"kind": "grpc", "address": made.thumbnails.address, "allow_addresses": LOOPBACK}
            | {"insecure_plaintext": True},
        }
        (tmp_path / "handlers.toml").write_text(tomlkit.dumps({"handlers": handlers}))
        yield made


@contextmanager
def program(installed, text, folder, cluster):
    """A program on the light client. It is killed at the end."""
    variables = os.environ | {
        "GARBAGETRUCK_ENDPOINTS": ",".join(node["api_tls"] for node in cluster["nodes"]),
        "GARBAGETRUCK_TLS_AUTHORITY": str(folder / "tls/api-ca.pem"),
        "GARBAGETRUCK_DIR": str(folder / "files"),
    }
    command = [installed.light / "bin/python", "-I", "-W", "error::DeprecationWarning", "-c", text]
    with subprocess.Popen(command, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


async def line_of(process):
    line = await asyncio.to_thread(process.stdout.readline)
    assert line, "the program has ended"
    return line.strip()


async def test_each_handler_cleans_after_a_kill(installed, stores, kube, tmp_path):
    folder = tmp_path / "cluster"
    with (
        up_with_tls(installed.command, folder, f"--handlers={tmp_path}/handlers.toml", nodes=3) as cluster,
        program(installed, WORKER, folder, cluster) as worker,
        program(installed, APPLICATION, folder, cluster) as application,
    ):
        file, work, upload, kept = [await line_of(application) for _ in range(4)]
        await stores.bucket.write(upload)
        await stores.bucket.write(kept)
        await stores.rows.write(42, token=1)
        metadata = {"name": "map", "labels": {"a": "b"}}
        kube.kubectl("create", "-f-", input=json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}))

        async def left():
            there = {
                "file": os.access(file, os.F_OK),
                "folder": os.access(work, os.F_OK),
                "s3": upload in dict(await stores.bucket.versions()),
                "sql": await stores.rows.rows(),
                "kubernetes": kube.kubectl("get", "configmap", "map", "--ignore-not-found"),
                "http": not stores.index.requests,
                "grpc": not stores.thumbnails.requests,
            }
            return [kind for kind, is_there in there.items() if is_there]

        async def is_cleaned():
            print("left:", kinds := await left())
            return not kinds

        assert len(await left()) == 7
        application.send_signal(signal.SIGKILL)
        await eventually(is_cleaned, 120, period_s=1.0)
        assert await line_of(worker) == "42"
        assert await stores.bucket.keys() == {kept}


def test_main_job_survives_its_kills(installed, tmp_path):
    shutil.copytree(run(*installed.command, "docs", "examples", "--path").strip(), tmp_path / "examples")
    demo = ["env", "--unset=PYTHONPATH", installed.full / "bin/python", "-m", "examples.upload_workflow", "--images=24"]
    said = json.loads(run(*demo, cwd=tmp_path))
    assert said["orphans"] == said["reclaimed"] > 0
    assert (said["in_use_deleted"], said["leader_killed"]) == (0, True)


@pytest.fixture(scope="module")
def with_test_tools(python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tools")
    yield install(python, folder / "new", "--editable", f"{ROOT}{EXTRAS}", *TEST_TOOLS) / "bin/python"
    shutil.rmtree(folder)


@pytest.mark.parametrize("suite", SUITES)
def test_suite_passes(with_test_tools, suite, tmp_path):
    run_suite(with_test_tools, suite, tmp_path)
