"""Each test runs on the newest PostgreSQL, and in `make long` also on the oldest one that is supported."""

import shutil
import tempfile
from pathlib import Path

import pytest

from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.survey.databases.postgres import background, server, tables
from tests import programs
from tests.integration.survey.postgres.rig import Rig


@pytest.fixture(scope="session")
def servers_folder():
    """Not in pytest's own, which is closed to the account that the server has when tests run as root."""
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-survey-"))
    folder.chmod(0o711)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="session", params=["newest", pytest.param("oldest", marks=pytest.mark.long)])
def binaries(request):
    return programs.postgres(programs.oldest_postgres() if request.param == "oldest" else None)


@pytest.fixture(scope="session")
def primary(binaries, servers_folder):
    folder = servers_folder / f"primary-{binaries.version}"
    options = {"autovacuum": "off", "wal_level": "logical", "max_wal_senders": "4"}
    with EmbeddedPostgres(folder, binaries, durable=False, options=options) as started:
        yield started


@pytest.fixture
def rig(primary):
    with Rig(primary) as made:
        yield made


@pytest.fixture
def small_steps(monkeypatch):
    """A transaction reads two pages, and the reader does not run ahead of its caller by more than one of them."""
    monkeypatch.setattr(tables, "RANGE_PAGES", 2)
    monkeypatch.setattr(tables, "MEMBER_PAGES_MIN", 1)
    monkeypatch.setattr(tables, "LAST_PASS_RANGE_PAGES", 8)
    monkeypatch.setattr(tables, "CHANGES_MAX", 50)
    monkeypatch.setattr(background, "HELD_BYTES_MAX", 1)


@pytest.fixture
def little_patience(monkeypatch):
    monkeypatch.setattr(server, "RETRIES_MAX", 1)
    monkeypatch.setattr(server, "RETRY_DELAY_S", 0)
