"""An example plug-in that deletes one row of an SQLite table for each cleanup.

The operator names the table and its columns, and a lease gives only the row's key. The row's writer stores its lease's
fencing token in `token_column`. The `DELETE` compares it with the claim's token, so a late one spares a newer row.
"""

import asyncio
import re
import sqlite3
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import ClassVar, override
from urllib.parse import quote

from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    Handler,
    InvalidParametersError,
    ObservationError,
)

KEY_BYTES_MAX = 512
BUSY_TIMEOUT_S = 2.0
OPTIONS = ("database", "table", "key_column", "token_column")


class SqliteRowsHandler(Handler):
    """Cleans one table. `make` has checked the names, because SQL cannot take them as parameters."""

    scheme: ClassVar[str] = "sqlite"

    def __init__(self, database: str, table: str, key_column: str, token_column: str) -> None:
        self._database = database
        self._table = table
        # A column may treat `042` as 42, or `A` as `a`, which would give one row two targets. So the key must match
        # the row's exact spelling. The first comparison lets SQLite use the index.
        same = f'"{key_column}" = ?1 AND CAST("{key_column}" AS TEXT) = ?1 COLLATE BINARY'
        self._select = f'SELECT "{token_column}" FROM "{table}" WHERE {same}'  # noqa: S608 - checked names
        self._delete = f'DELETE FROM "{table}" WHERE {same} AND "{token_column}" < ?2'  # noqa: S608 - likewise

    @override
    def check(self) -> tuple[str, ...]:
        missing = f"there is no database {self._database}; create it with its table, or mount its disk"
        return () if Path(self._database).is_file() else (missing,)

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        # The key is encoded, because the target of `a` would otherwise contain that of `a/b`.
        return f"sqlite:{self._database}/{self._table}/{quote(_key(parameters), safe='')}"

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        key = _key(parameters)
        try:
            row = await self._run(lambda connection: connection.execute(self._select, (key,)).fetchone())
        except sqlite3.Error as error:
            raise ObservationError(str(error)) from error
        return ABSENT if row is None else f"token-{row[0]}"

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        key = _key(call.parameters)

        def delete(connection: sqlite3.Connection) -> CleanupResult:
            if not call.may_proceed():  # ask in this thread, just before deleting
                return CleanupResult.failed("the attempt has timed out, or this node is no longer the leader")
            with connection:
                if connection.execute(self._delete, (key, call.fencing_token)).rowcount:
                    return CleanupResult.done()
                row = connection.execute(self._select, (key,)).fetchone()
            if row is None:
                return CleanupResult.already_gone()
            return CleanupResult.failed(f"the row's token {row[0]} is not below {call.fencing_token}")

        try:
            return await self._run(delete)
        except sqlite3.Error as error:
            return CleanupResult.failed(str(error))

    async def _run[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        return await asyncio.to_thread(self._with_connection, work)

    def _with_connection[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        # Never create the database, because every row would seem to be gone from an empty one.
        address = f"file:{quote(self._database)}?mode=rw"
        with closing(sqlite3.connect(address, uri=True, timeout=BUSY_TIMEOUT_S)) as connection:
            return work(connection)


def make(options: Mapping[str, object], name: str) -> SqliteRowsHandler:
    """The entry point. It does no I/O, and raises `ValueError` with a message for the operator."""
    if set(options) != set(OPTIONS):
        message = f"{name} needs exactly the options {', '.join(OPTIONS)}"
        raise ValueError(message)
    database, *names = (str(options[option]) for option in OPTIONS)
    plain = Path(database)
    if not plain.is_absolute() or ".." in plain.parts:
        message = "database: is not an absolute path without `..`"
        raise ValueError(message)
    for option, column in zip(OPTIONS[1:], names, strict=True):
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]{0,62}", column):
            message = f"{option}: is not a plain name"
            raise ValueError(message)
    return SqliteRowsHandler(str(plain), *names)


def _key(parameters: Mapping[str, str]) -> str:
    if set(parameters) != {"id"}:
        raise InvalidParametersError("", "must be exactly one, named `id`", "give only `id`")
    key = parameters["id"]
    if not key.isprintable() or not 1 <= len(key.encode()) <= KEY_BYTES_MAX:
        remedy = f"use 1 to {KEY_BYTES_MAX} bytes of printable text"
        raise InvalidParametersError("id", "is empty, too long or not printable", remedy)
    return key
