"""The `Database` of a PostgreSQL server. It checks what is to be read, and then reads one table after the other."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import batched

import asyncpg

from garbagetruck.storage.postgres.address import Address
from garbagetruck.survey.databases.definitions import is_definitions, make_definitions_column
from garbagetruck.survey.databases.interface import Kind
from garbagetruck.survey.databases.postgres import catalog
from garbagetruck.survey.databases.postgres.background import Background, Outlet
from garbagetruck.survey.databases.postgres.catalog import Table
from garbagetruck.survey.databases.postgres.definitions import read_definitions
from garbagetruck.survey.databases.postgres.identity import read_identity
from garbagetruck.survey.databases.postgres.large_objects import LargeObjects
from garbagetruck.survey.databases.postgres.query import QUERY_REMEDY, run_query
from garbagetruck.survey.databases.postgres.replica import check_subscriptions, wait_for_replay
from garbagetruck.survey.databases.postgres.rights import check_rights
from garbagetruck.survey.databases.postgres.server import Server, retry_conflicts
from garbagetruck.survey.databases.postgres.tables import SMALL_TABLES_MAX, TableChangedError, TableReader, glance
from garbagetruck.survey.databases.postgres.triggers import read_dropped_values
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import Column, Text

READINGS_MAX = 3
"""How often a table is begun if it is rewritten meanwhile."""

_CHANGES = (TableChangedError, asyncpg.SyntaxOrAccessError, asyncpg.InvalidSchemaNameError)
"""What a statement raises if the table is no longer as the catalog described it."""
_AFTER_MIGRATION = "try again when the migration has ended"
_REPAIR = "make sure that the role can SELECT from it; a foreign table needs a USER MAPPING for the role"


class PostgresDatabase:
    """Implements `interface.Database`, once `connect` has returned."""

    kind: Kind = "postgresql"

    def __init__(self, address: Address) -> None:
        self._background = Background()
        self._server = Server(address)
        self._large_objects = LargeObjects(self._server)
        self.title = self._server.title

    def connect(self) -> None:
        self._background.start()
        self._background.run(self._server.open)

    def close(self) -> None:
        self._background.stop(self._server.close)

    def catch_up(self) -> None:
        self._background.run(self._server.identify)
        with self._server.explain_errors("the state of replication", "name the primary in the address"):
            self._background.run(partial(wait_for_replay, self._server))
            self._background.run(partial(check_subscriptions, self._server))

    def identify(self) -> str:
        with self._server.explain_errors("the control file"):
            return self._background.run(partial(read_identity, self._server))

    def read_dropped_values(self, name: str) -> list[bytes] | None:
        with self._server.explain_errors("garbagetruck.dropped"):
            return self._background.run(partial(retry_conflicts, partial(read_dropped_values, self._server, name)))

    def find_schema(self, table: str) -> str | None:
        with self._server.explain_errors("the catalog"):
            return self._background.run(partial(catalog.find_schema, self._server, table))

    def list_columns(self) -> list[Column]:
        with self._server.explain_errors("the catalog"):
            tables = self._background.run(partial(catalog.list_tables, self._server))
            columns = [field.column for table in tables for field in table.fields]
            if self._background.run(self._large_objects.exist):
                columns.append(self._large_objects.column)
        return [*columns, make_definitions_column(self.title)]

    def read(self, columns: Sequence[Column]) -> Iterator[Text]:
        return self._background.stream(partial(self._read, columns))

    def run_query(self, query: str) -> Iterator[bytes]:
        return self._background.stream(partial(self._run_query, query))

    def quote(self, name: str) -> str:
        return catalog.quote(name)

    async def _run_query(self, query: str, outlet: Outlet[bytes]) -> None:
        with self._server.explain_errors("the result of `query`", QUERY_REMEDY):
            await retry_conflicts(partial(run_query, self._server, query, outlet))

    async def _read(self, columns: Sequence[Column], outlet: Outlet[Text]) -> None:
        await self._read_rows([each for each in columns if not is_definitions(each)], outlet)
        if any(map(is_definitions, columns)):
            with self._server.explain_errors("the definitions", _AFTER_MIGRATION):
                await retry_conflicts(partial(read_definitions, self._server, outlet))

    async def _read_rows(self, columns: Sequence[Column], outlet: Outlet[Text]) -> None:
        with self._server.explain_errors("the catalog"):
            tables = await self._check_columns(columns)
        for labels in batched(dict.fromkeys(column.table_label for column in columns), SMALL_TABLES_MAX, strict=False):
            with self._server.explain_errors(labels[0]):
                glances = await glance(self._server, [tables[each] for each in labels if each in tables], outlet)
            for label in labels:
                with self._server.explain_errors(label, _REPAIR):
                    if table := tables.get(label):
                        await self._read_table(table, outlet, glances.get(table.oid))
                    else:
                        await self._large_objects.read(outlet)

    async def _check_columns(self, columns: Sequence[Column]) -> dict[str, Table]:
        """Return the tables of these columns by their labels, with only these fields. Raise `SurveyError`."""
        wanted = set(columns)
        tables = {
            table.label: replace(table, fields=fields)
            for table in await catalog.list_tables(self._server)
            if (fields := [field for field in table.fields if field.column in wanted])
        }
        found = {field.column for table in tables.values() for field in table.fields} | {self._large_objects.column}
        if gone := next((column for column in columns if column not in found), None):
            problem = f"{gone.label} in {self.title} has been dropped, renamed or changed during the survey"
            raise SurveyError(Failure.NOT_FOUND, problem, _AFTER_MIGRATION)
        lacks_large_objects = self._large_objects.column in wanted and not await self._large_objects.may_be_read()
        check_rights(self._server, list(tables.values()), lacks_large_objects=lacks_large_objects)
        return tables

    async def _read_table(self, table: Table, outlet: Outlet[Text], glanced: object) -> None:
        """Read a table, and begin again if it is rewritten. If its rows may have gone to another table, give up."""
        if glanced and TableReader(self._server, table, outlet).take_glance(glanced):
            return
        for _ in range(READINGS_MAX):
            before = table
            try:
                await TableReader(self._server, table, outlet).read()
            except _CHANGES as error:
                table = (await self._check_columns([field.column for field in table.fields]))[table.label]
                if table == before and not isinstance(error, TableChangedError):
                    raise
            else:
                return
            if not set(before.members) <= set(table.members):
                problem = f"{table.label} in {self.title} has been replaced, or lost a partition, during the survey"
                raise SurveyError(Failure.REFUSED, problem, _AFTER_MIGRATION)
        problem = f"{table.label} in {self.title} has been rewritten {READINGS_MAX} times while it was read"
        raise SurveyError(Failure.REFUSED, problem, _AFTER_MIGRATION)
