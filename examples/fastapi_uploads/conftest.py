"""Gives each test a real GarbageTruck node, a folder and a database.

The database is SQLite, unless TEST_DATABASE_URL names a PostgreSQL server on which the tests may create databases.
"""

import os
import tomllib
from pathlib import Path
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import NullPool, create_engine, make_url, text

import app

pytest_plugins = ["garbagetruck.testing"]

HANDLERS = Path(__file__).with_name("handlers.toml")
SCHEMA = Path(__file__).with_name("schema.sql")


@pytest.fixture
def postgresql(garbagetruck_cluster, monkeypatch):
    """The node runs handlers.toml itself, as in production."""
    server = create_engine(os.environ["TEST_DATABASE_URL"], isolation_level="AUTOCOMMIT", poolclass=NullPool)
    url = make_url(os.environ["TEST_DATABASE_URL"]).set(database=f"test_{uuid4().hex}")
    with server.connect() as connection:
        connection.execute(text(f"CREATE DATABASE {url.database}"))
        monkeypatch.setenv("DATABASE_URL", url.render_as_string(hide_password=False))
        database = with_schema(url)
        garbagetruck_cluster.load_handlers(HANDLERS)
        yield database
        connection.execute(text(f"DROP DATABASE {url.database} WITH (FORCE)"))


@pytest.fixture
def sqlite(garbagetruck_cluster, monkeypatch, tmp_path):
    """The `sql` handler needs PostgreSQL, so a function runs the statements of handlers.toml in its place."""
    monkeypatch.setenv("DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/uploads.db")
    database = with_schema(f"sqlite:///{tmp_path}/uploads.db")
    statements = tomllib.loads(HANDLERS.read_text())["handlers"]["app"]["statements"]

    def clean(task):
        statement, values = statements[task.parameters["statement"]], dict(task.parameters)
        with database.begin() as connection:
            if why := connection.scalar(text(statement["keep_if"]), values):
                return task.keep(why)
            return sum(connection.execute(text(step["sql"]), values).rowcount for step in statement["steps"]) > 0

    garbagetruck_cluster.handle("app", clean, may_keep=True)
    return database


def with_schema(url):
    database = create_engine(url, poolclass=NullPool)
    with database.begin() as connection:
        for statement in SCHEMA.read_text().split(";")[:-1]:
            connection.execute(text(statement))
    return database


@pytest.fixture
def stored(request, garbagetruck_cluster, monkeypatch):
    """Prepares the service. `stored()` returns its rows and its files, each by id."""
    database = request.getfixturevalue("postgresql" if os.environ.get("TEST_DATABASE_URL") else "sqlite")
    monkeypatch.setenv("UPLOAD_FOLDER", str(garbagetruck_cluster.root))
    monkeypatch.setattr(app, "JOBS_EVERY_S", 0.02)

    def read():
        with database.connect() as connection:
            rows = {str(row.id): row for row in connection.execute(text("SELECT * FROM uploads"))}
        return rows, {file.name: file.read_bytes() for file in garbagetruck_cluster.root.glob("[!.]*")}

    return read


@pytest.fixture
def client(stored):
    with TestClient(app.app) as running:
        yield running
