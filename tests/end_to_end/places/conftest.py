"""One PostgreSQL for the tests of a file. Each test has its own database, store and cluster."""

import asyncio

import pytest

from tests.end_to_end.places.media import Folder, open_bucket
from tests.support.aws import use_test_account
from tests.support.references import create_database, postgres_server


@pytest.fixture(scope="module")
def server():
    with postgres_server() as running:
        yield running


@pytest.fixture
def database(server):
    return asyncio.run(create_database(server))


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path / "root")


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    with open_bucket(tmp_path / "minio") as opened:
        yield opened
