"""One PostgreSQL server for the tests of nodes that write to it."""

import asyncio
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from garbagetruck.cluster.backup.archiving import archiver
from garbagetruck.cluster.backup.archiving.service import StorageService
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs


@pytest.fixture(scope="session")
def shared_server() -> Iterator[EmbeddedPostgres]:
    # Not in pytest's own folder, which is closed to the account that the server has when tests run as root.
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-postgres-"))
    folder.chmod(0o711)
    server = EmbeddedPostgres(folder / "server", programs.postgres(), durable=False)
    server.start()
    yield server
    server.stop()
    shutil.rmtree(folder)


@pytest.fixture
def server(shared_server: EmbeddedPostgres) -> EmbeddedPostgres:
    """Up, whatever the test before did to it."""
    if shared_server.pid is None:
        shared_server.start()
    return shared_server


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(archiver, "RETRY_S_MIN", 0.05)
    monkeypatch.setattr(archiver, "RETRY_S_MAX", 0.2)


@pytest.fixture(autouse=True)
def no_scheduled_snapshots(monkeypatch):
    """A node copies one at a random moment of its first minute, and a restore would begin with that one."""
    monkeypatch.setattr(StorageService, "_copy_on_schedule", lambda _: asyncio.sleep(0))
