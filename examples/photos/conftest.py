"""Gives each test a real GarbageTruck node and a database.

TEST_DATABASE_URL must name a PostgreSQL server, and a role that may create databases there.

The bucket and the queue are mocks.
"""

import os
import tomllib
from importlib import import_module
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest

pytest_plugins = ["garbagetruck.testing"]

HANDLERS = Path(__file__).with_name("handlers.toml")
SCHEMA = Path(__file__).with_name("schema.sql")


@pytest.fixture
def database(monkeypatch):
    server_url = os.environ["TEST_DATABASE_URL"]
    name = f"test_{uuid4().hex}"
    url = urlsplit(server_url)._replace(path=name).geturl()
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setenv("CLEANER_DSN", url)
    with psycopg.connect(server_url, autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
        with psycopg.connect(url) as connection:
            connection.execute(SCHEMA.read_text())
        yield
        server.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def app(database, garbagetruck_cluster, monkeypatch):
    """The application. The node has its real declaration, and only records which objects it would delete."""
    garbagetruck_cluster.handle("app", **tomllib.loads(HANDLERS.read_text())["handlers"]["app"])
    monkeypatch.setenv("REDIS_URL", "redis://unused.invalid")
    with patch("boto3.client"):
        module = import_module("examples.photos.app")
    with patch.object(module, "s3"), patch.object(module, "queue"):
        yield module
