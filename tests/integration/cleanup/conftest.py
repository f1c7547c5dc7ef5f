"""One PostgreSQL server and two S3 servers for the tests of the handlers that clean up there."""

import functools
import os
import secrets
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import botocore.hooks
import botocore.session
import pytest

from garbagetruck.cluster.cleanup import wrappers
from garbagetruck.cluster.handlers import blocking, grpc, services
from garbagetruck.cluster.handlers.s3 import aws
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.integration.cleanup.databases import Database
from tests.integration.cleanup.mounting import Mounts
from tests.integration.cleanup.s3_server import MinioServer, SeaweedServer
from tests.integration.cleanup.stores import Bucket, bucket_of


@pytest.fixture(scope="session")
def database_server() -> Iterator[EmbeddedPostgres]:
    # Not in pytest's own folder, which is closed to the account that the server has when tests run as root.
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-postgres-"))
    folder.chmod(0o711)
    server = EmbeddedPostgres(folder / "server", programs.postgres(), durable=False)
    try:
        server.start()
        yield server
    finally:
        server.stop()
        shutil.rmtree(folder)


@pytest.fixture
async def database(database_server: EmbeddedPostgres, tmp_path: Path) -> AsyncIterator[Database]:
    """A schema of the test's own, and a table of uploads in it."""
    async with Database(database_server, f"t{secrets.token_hex(6)}").made() as made:
        yield made


@pytest.fixture(scope="package")
def s3_server() -> Iterator[SeaweedServer]:
    # A short path: there are sockets in it.
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-s3-"))
    try:
        with SeaweedServer(folder / "s3") as server:
            yield server
    finally:
        shutil.rmtree(folder)


@pytest.fixture(scope="package")
def minio_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MinioServer]:
    with MinioServer(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
async def versioned(s3_server: SeaweedServer) -> AsyncIterator[Bucket]:
    """A bucket of the test's own that keeps versions."""
    async with bucket_of(s3_server, versioned=True) as bucket:
        yield bucket


@pytest.fixture
async def plain(s3_server: SeaweedServer) -> AsyncIterator[Bucket]:
    """A bucket of the test's own that keeps none."""
    async with bucket_of(s3_server, versioned=False) as bucket:
        yield bucket


@pytest.fixture(scope="package", autouse=True)
def shared_botocore_models():
    """Each botocore session would parse megabytes of JSON again, and inspect and rename 200 hooks."""
    alias, aliases = botocore.hooks.EventAliaser._alias_event_name, {}

    def alias_once(self, name):
        return aliases.get(name) or aliases.setdefault(name, alias(self, name))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(botocore.session, "create_loader", functools.cache(botocore.session.create_loader))
        patch.setattr(botocore.hooks.EventAliaser, "_alias_event_name", alias_once)
        patch.setattr(botocore.hooks, "accepts_kwargs", lambda _hook: True)
        yield


@pytest.fixture(scope="package", autouse=True)
def one_public_authority(tmp_path_factory):
    """Each account would parse botocore's whole bundle, though none of its authorities has signed a store here."""
    end = "-----END CERTIFICATE-----\n"
    bundle = tmp_path_factory.mktemp("authorities") / "first.pem"
    bundle.write_text(Path(aws.get_cert_path(verify=True)).read_text().partition(end)[0] + end)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(aws, "get_cert_path", lambda **_: str(bundle))
        yield


@pytest.fixture(autouse=True)
def patient_limits(monkeypatch):
    """These short limits count real time, or wait for another thread. A test of one of them sets it again."""
    monkeypatch.setattr(blocking, "CHECK_EVERY_S", 30.0)
    monkeypatch.setattr(wrappers, "STOP_S_MAX", 30.0)
    monkeypatch.setattr(services, "CHECK_TIMEOUT_S", 30.0)
    monkeypatch.setattr(grpc, "HEALTH_TIMEOUT_S", 30.0)


@pytest.fixture
def mounts(tmp_path: Path) -> Iterator[Mounts]:
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("only root may mount, and only where there is `mount`")
    mounts = Mounts(tmp_path.resolve())
    try:
        yield mounts
    finally:
        mounts.take_down()
