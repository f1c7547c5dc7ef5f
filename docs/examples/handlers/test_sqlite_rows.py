"""Runs GarbageTruck's conformance tests for the example plug-in. Copy this file, and describe your own store."""

import sqlite3
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, override
from unittest.mock import patch

import pytest
import sqlite_rows

from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.testing.conformance import HandlerTests, Rig


class SqliteRig(Rig):
    """A database with one table."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._execute("CREATE TABLE uploads (id TEXT PRIMARY KEY, content TEXT, fencing_token INTEGER)")

    def _execute(self, statement: str, *values: object) -> Any:
        with closing(sqlite3.connect(self._database)) as connection, connection:
            return connection.execute(statement, values).fetchone()

    @override
    def create_handler(self) -> Handler:
        columns = {"key_column": "id", "token_column": "fencing_token"}
        return sqlite_rows.make({"database": str(self._database), "table": "uploads", **columns}, "uploads-index")

    @override
    def parameters(self, name: str) -> Mapping[str, str]:
        return {"id": name}

    @override
    def write(self, name: str, content: str, fencing_token: int) -> None:
        self._execute("INSERT OR REPLACE INTO uploads VALUES (?, ?, ?)", name, content, fencing_token)

    @override
    def read(self, name: str) -> str | None:
        row = self._execute("SELECT content FROM uploads WHERE id = ?", name)
        return None if row is None else row[0]

    @override
    @contextmanager
    def deny(self) -> Iterator[None]:
        # SQLite has no accounts, so a trigger refuses.
        self._execute("CREATE TRIGGER deny BEFORE DELETE ON uploads BEGIN SELECT RAISE(ABORT, 'not allowed'); END")
        yield
        self._execute("DROP TRIGGER deny")

    @override
    @contextmanager
    def outage(self) -> Iterator[None]:
        away = self._database.rename(self._database.with_suffix(".away"))
        yield
        away.rename(self._database)

    @override
    @contextmanager
    def hold_deletion(self) -> Iterator[threading.Event]:
        # The handler's thread waits inside SQLite, at the start of the transaction that deletes.
        first, held, released = threading.Lock(), threading.Event(), threading.Event()
        connect = sqlite3.connect

        def hold(statement: str) -> None:
            if statement.startswith("BEGIN") and first.acquire(blocking=False):
                held.set()
                released.wait()

        def connect_and_trace(*arguments: Any, **options: Any) -> Any:
            connection = connect(*arguments, **options)
            connection.set_trace_callback(hold)
            return connection

        try:
            with patch("sqlite3.connect", connect_and_trace):
                yield held
        finally:
            released.set()


class TestSqliteRows(HandlerTests):
    """Inherits all tests."""

    @pytest.fixture
    def rig(self, tmp_path: Path) -> Rig:
        """Give each test a database of its own."""
        return SqliteRig(tmp_path / "index.db")
