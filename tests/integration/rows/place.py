"""A migrated database with a running `sql` handler, and short ways to play the application and the leader."""

import asyncio
from contextlib import asynccontextmanager

from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from tests.support.references import HANDLER, PHOTOS, TABLES, application_database
from tests.support.waiting import eventually

LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


def name_values(count, stem="n"):
    return [f"photos/{stem}{number}" for number in range(count)]


class Place:
    """`rows` is the `RowDatabase`, and `run` sends a statement as the application."""

    def __init__(self, database, handler, tables):
        self.database = database
        self.handler = handler
        self.rows = handler.row_databases["photos"]
        self.tables = tables
        self.run = database.application.execute

    async def insert(self, *values, state="saved"):
        await self.run("INSERT INTO photos (key, state) SELECT unnest($1::text[]), $2", values, state)

    async def drop(self, *values):
        """Let rows take these values, and delete the rows again."""
        await self.insert(*values)
        await self.run("DELETE FROM photos WHERE key = ANY ($1)", values)

    async def decide(self, *values):
        return await self.rows.decide([[value] for value in values], self.tables, lambda: True)

    async def erase(self, *values):
        """Return the answers of the decision for files that are marked for erasure."""
        decisions = await self.rows.decide([[value] for value in values], self.tables, lambda: True, erased=values)
        return [decision.answer.value for decision in decisions]

    async def answers(self, *values):
        return [decision.answer.value for decision in await self.decide(*values)]

    async def take(self, count=1_000):
        return await self.rows.take_due(count, self.tables)

    async def take_values(self, count=1_000):
        return sorted(drop.value for drop in await self.take(count))

    async def column(self, sql, *arguments):
        """The sorted first column of a query, as the owner sees it."""
        return sorted(row[0] for row in await self.database.owner.fetch(sql, *arguments))

    async def tombstones(self):
        return await self.column("SELECT value FROM garbagetruck.tombstones")

    async def entries(self):
        return await self.column("SELECT value FROM garbagetruck.dropped WHERE stage <> 'handed over'")

    async def is_blocked(self, pid):
        return await self.database.owner.fetchval("SELECT pg_blocking_pids($1) <> '{}'", pid)

    async def wait_until_blocked(self, connection):
        await eventually(lambda: self.is_blocked(connection.get_server_pid()))


@asynccontextmanager
async def start_handler(database, port=None):
    handler = make_sql_handler_factory(asyncio.to_thread)(database.handler_options(port), HANDLER)
    await handler.start()
    try:
        await handler.identify_stores()
        yield Place(database, handler, await handler.row_databases["photos"].identify_tables())
    finally:
        await handler.stop()


@asynccontextmanager
async def open_place(server, tables=TABLES, **options):
    async with (
        application_database(server, {"photos": PHOTOS | options}, tables=tables) as database,
        start_handler(database) as place,
    ):
        yield place


def after_step(monkeypatch, owner, method, action):
    """Await `action` each time that an asynchronous method has returned."""
    original = getattr(owner, method)

    async def followed(*arguments, **keywords):
        result = await original(*arguments, **keywords)
        await action()
        return result

    monkeypatch.setattr(owner, method, followed)
