"""The reader of MySQL and MariaDB. It reads the one database that the address names."""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing

from garbagetruck.survey.databases.batches import UNKNOWN_COLUMNS, group_by_table
from garbagetruck.survey.databases.definitions import is_definitions, make_definitions_column, spell_definitions
from garbagetruck.survey.databases.interface import Database, Kind
from garbagetruck.survey.databases.mysql.address import Address, parse_address
from garbagetruck.survey.databases.mysql.catalog import Table, describe_tables
from garbagetruck.survey.databases.mysql.connection import (
    NO_SUCH_COLUMN,
    NO_SUCH_TABLE,
    UNKNOWN_WARNINGS,
    Connection,
    ServerError,
    quote,
)
from garbagetruck.survey.databases.mysql.definitions import fetch_definitions
from garbagetruck.survey.databases.mysql.identity import read_identity
from garbagetruck.survey.databases.mysql.replicas import wait_for_replica
from garbagetruck.survey.databases.mysql.rights import require_whole_database
from garbagetruck.survey.databases.mysql.tables import JOINED_BYTES_MAX, TableReader
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import Column, Text

_ONE_SELECT = "write one SELECT statement that the server can run"
_DUPLICATE_COLUMN = 1060
_CUT_SHORT = (1260, 1301, 1931, 4186, UNKNOWN_WARNINGS)
"""The warnings of a result that is cut short: by GROUP_CONCAT, by a packet's size, by rows examined, by recursion."""


def open_mysql(dsn: str, password: str) -> Database:
    """Connect, and check that the user may read the whole database. Raise `SurveyError`."""
    database = MysqlDatabase(parse_address(dsn, {"MYSQL_PWD": password} if password else os.environ))
    try:
        database.open()
    except BaseException:
        database.close()
        raise
    return database


class MysqlDatabase:
    """A database of MySQL or MariaDB, as `Database` describes it."""

    kind: Kind = "mysql"

    def __init__(self, address: Address) -> None:
        self.title = address.title
        self._name = address.database
        self._connection = Connection(address)

    def open(self) -> None:
        self._connection.open()
        require_whole_database(self._connection, self._name)

    def catch_up(self) -> None:
        wait_for_replica(self._connection)

    def identify(self) -> str:
        return read_identity(self._connection)

    def read_dropped_values(self, name: str) -> None:
        del name

    def find_schema(self, table: str) -> str:
        del table
        return self._name

    def list_columns(self) -> list[Column]:
        columns = []
        for _, table in sorted(self._describe_tables().items()):
            names = [each.name for each in table.fields.values() if each.can_hold_text]
            if not table.fields:
                names = [UNKNOWN_COLUMNS]
            columns += [Column(self.title, "", table.name, each) for each in names]
        return [*columns, make_definitions_column(self.title)]

    def read(self, columns: Sequence[Column]) -> Iterator[Text]:
        tables = self._describe_tables()
        definitions = fetch_definitions(self._connection) if any(map(is_definitions, columns)) else []
        columns = [each for each in columns if not is_definitions(each)]
        for column in columns:
            if column.table not in tables or column.name not in tables[column.table].fields:
                problem = f"the server cannot open {column.label} of {self.title}"
                remedy = "try again after a migration, or repair or drop it; for a view, granting SHOW VIEW may do"
                raise SurveyError(Failure.NOT_FOUND, problem, remedy)
        # Keys must read back as they were written: also a zero date, and the hour that a change of clocks repeats.
        self._connection.fetch(f"SET sql_mode = '', time_zone = '+00:00', group_concat_max_len = {JOINED_BYTES_MAX}")
        in_ranges = []
        for wanted in group_by_table(columns):
            reader = TableReader(self._connection, tables[wanted[0].table], wanted)
            try:
                with closing(reader.read()) as texts:
                    yield from (each for each in texts if each.values)
            except ServerError as error:
                subject = f"the table {wanted[0].table_label} of {self.title}"
                raise ServerError(subject, error.code, error.message) from error
            if reader.has_used_key:
                in_ranges.append(wanted[0])
        self._require_same_keys(in_ranges, tables)
        yield from spell_definitions(self.title, definitions)

    def run_query(self, query: str) -> Iterator[bytes]:
        query = query.strip().rstrip(";")
        # The query means what it means in the server's own client.
        self._connection.fetch(f"SET sql_mode = DEFAULT, time_zone = DEFAULT, group_concat_max_len = {2**32 - 1}")
        try:
            self._require_select(query)
            for row in self._connection.stream(query):
                yield from (each for each in row if each is not None)
        except ServerError as error:
            is_mistake = error.failure is Failure.REFUSED or error.code in (NO_SUCH_TABLE, NO_SUCH_COLUMN)
            failure, remedy = (Failure.SETTINGS, _ONE_SELECT) if is_mistake else (error.failure, error.remedy)
            raise SurveyError(failure, f"`query` fails on {self.title}: {error.message}", remedy) from error
        for code, message in self._connection.list_warnings().items():
            if code in _CUT_SHORT:
                problem = f"the result of `query` may not be complete: {message}"
                remedy = "change it so that it runs without warnings"
                raise SurveyError(Failure.SETTINGS, problem, remedy)

    def quote(self, name: str) -> str:
        return quote(name)

    def close(self) -> None:
        self._connection.close()

    def _describe_tables(self) -> dict[str, Table]:
        require_whole_database(self._connection, self._name)
        return describe_tables(self._connection)

    def _require_same_keys(self, columns: Sequence[Column], before: dict[str, Table]) -> None:
        """Raise `SurveyError` if a migration has changed a key's order, since rows may then have changed ranges."""
        now = self._describe_tables() if columns else {}
        for column in columns:
            if column.table not in now or now[column.table].key != before[column.table].key:
                problem = f"the primary key of {column.table_label} in {self.title} changed while it was read"
                raise SurveyError(Failure.UNREACHABLE, problem, "try again when the migration has ended")

    def _require_select(self, query: str) -> None:
        """Let the server parse the query as a subquery. A read-only session would allow SET, KILL and INTO OUTFILE."""
        try:
            self._connection.fetch(f"SELECT 1 FROM (\n{query}\n) AS paths LIMIT 0")  # noqa: S608  # the user's own SQL
        except ServerError as error:
            if error.code != _DUPLICATE_COLUMN:
                raise
