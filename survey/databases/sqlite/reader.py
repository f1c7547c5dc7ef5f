"""The reader of SQLite. It keeps nothing open between two transactions."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import batched
from pathlib import Path

from garbagetruck.survey.databases.batches import group_by_table
from garbagetruck.survey.databases.definitions import is_definitions, make_definitions_column, spell_definitions
from garbagetruck.survey.databases.interface import TEXT_BYTES, Database, Kind
from garbagetruck.survey.databases.sqlite import catalog
from garbagetruck.survey.databases.sqlite.address import find_file, spell_address
from garbagetruck.survey.databases.sqlite.tables import Position, read_batch
from garbagetruck.survey.databases.sqlite.transactions import run_transaction
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import Column, Text

VERSION_MIN = (3, 37)
"""The first version of the library that lists a database's tables with their kinds."""
COLUMNS_MAX = 1000
"""The most columns in one statement. The widest table would leave no room for its key."""

_MISTAKES = {"SQLITE_ERROR", "SQLITE_AUTH", "SQLITE_READONLY", "SQLITE_MISMATCH", "SQLITE_TOOBIG"}
_READING = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
_AFTER_MIGRATION = "try again after a migration; if it stays so, name a copy of the file that lacks this table"


def open_sqlite(dsn: str) -> Database:
    """Check that the address names an SQLite database that can be read. Raise `SurveyError`."""
    if sqlite3.sqlite_version_info < VERSION_MIN:
        problem = f"this Python has SQLite {sqlite3.sqlite_version}"
        raise SurveyError(Failure.BROKEN_LIBRARY, problem, "use a Python with SQLite 3.37 or newer")
    database = SqliteDatabase(find_file(dsn))
    database.check_schema()
    return database


class SqliteDatabase:
    """An SQLite file, as `Database` describes it."""

    kind: Kind = "sqlite"

    def __init__(self, path: Path) -> None:
        self._path = path
        self.title = spell_address(str(path))

    def check_schema(self) -> None:
        self._run(lambda connection: connection.execute("SELECT count(*) FROM sqlite_schema").fetchall())

    def catch_up(self) -> None:
        """Do nothing, since a file cannot tell whether it is a copy."""

    def identify(self) -> str:
        """A restore usually puts another file in its place."""
        self.check_schema()
        return str(self._path.stat().st_ino)

    def read_dropped_values(self, name: str) -> None:
        del name

    def find_schema(self, table: str) -> str:
        del table
        return "main"

    def list_columns(self) -> list[Column]:
        found = self._run(lambda connection: list(catalog.list_columns(connection)))
        return [*(Column(self.title, "", table, name) for table, name in found), make_definitions_column(self.title)]

    def read(self, columns: Sequence[Column]) -> Iterator[Text]:
        in_tables = [each for each in columns if not is_definitions(each)]
        tables = [part for each in group_by_table(in_tables) for part in batched(each, COLUMNS_MAX, strict=False)]
        done = 0
        position = None
        while done < len(tables):
            texts, done, position = self._run(partial(self._read_on, tables=tables, done=done, position=position))
            yield from texts
        if any(map(is_definitions, columns)):
            yield from spell_definitions(self.title, self._run(catalog.list_definitions))

    def run_query(self, query: str) -> Iterator[bytes]:
        # The result is fetched whole, so that the application's writers do not wait for its consumer.
        yield from self._run(partial(self._fetch_values, query=query))

    def quote(self, name: str) -> str:
        return catalog.quote(name)

    def close(self) -> None:
        """Do nothing, since nothing stays open."""

    def _read_on(
        self, connection: sqlite3.Connection, tables: Sequence[Sequence[Column]], done: int, position: Position | None
    ) -> tuple[list[Text], int, Position | None]:
        """Read one transaction's share. Small tables share one, because each connection parses the whole schema."""
        texts: list[Text] = []
        size = 0
        while done < len(tables) and size < TEXT_BYTES:
            try:
                batch = read_batch(connection, tables[done], position)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_ERROR:  # the upper bits only add detail
                    raise
                problem = f"the table {tables[done][0].table_label} of {self._path} cannot be read: {error}"
                raise SurveyError(Failure.REFUSED, problem, _AFTER_MIGRATION) from error
            texts += batch.texts
            size += batch.size
            position = batch.position
            done += position is None
        return texts, done, position

    def _fetch_values(self, connection: sqlite3.Connection, query: str) -> list[bytes]:
        remedy = "write one SELECT statement that SQLite can run without extensions"
        connection.set_authorizer(_allow_reading)
        try:
            cursor = connection.execute(query)
            values = [each for row in cursor for each in row if each is not None]
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorname", "SQLITE_ERROR") not in _MISTAKES:  # the driver's own errors have none
                raise
            raise SurveyError(Failure.SETTINGS, f"`query` fails on {self._path}: {error}", remedy) from error
        if cursor.description is None:
            raise SurveyError(Failure.SETTINGS, "`query` has no result", remedy)
        return [bytes(each) if isinstance(each, bytes | bytearray) else str(each).encode() for each in values]

    def _run[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            return run_transaction(self._path, work)
        except (sqlite3.Error, UnicodeError) as error:
            remedy = "check the file with `PRAGMA integrity_check`"
            raise SurveyError(Failure.INVALID_ANSWER, f"{self._path} cannot be read: {error}", remedy) from error


def _allow_reading(action: int, subject: str | None, *_: str | None) -> int:
    """Refuse pragmas, ATTACH and the end of the transaction. A write fails anyway, since the file is read-only."""
    # A virtual table, such as `json_each` or one of FTS, prepares these statements for itself when it is opened.
    is_for_module = action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE) or (
        action == sqlite3.SQLITE_PRAGMA and subject in ("data_version", "page_size")
    )
    return sqlite3.SQLITE_OK if action in _READING or is_for_module else sqlite3.SQLITE_DENY
