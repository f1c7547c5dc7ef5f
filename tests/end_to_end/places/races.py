"""An application whose writers and readers act just when the leader decides about their file.

Each race has its own files and its own random numbers. It checks what it can see itself, and `watch` checks all rows.
"""

import asyncio
import random
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress

import asyncpg

from garbagetruck.client import Gone, NotFound
from tests.end_to_end.places.site import PREFIX

GRACE_S = 1.0
UNDO_WINDOW_S = 2.0
SPREAD_S = 0.2
"""How far a race misses the moment at which it aims, at most."""
STEP_S = 0.03
OPEN_S_MAX = 4.0
"""How long a transaction stays open in the hope that the leader meets it."""
RACE_S_MAX = 60.0
ISOLATIONS = ("read_committed", "repeatable_read", "serializable")
ANCHORS = [f"{PREFIX}anchor-{number}" for number in range(20)]
"""Files that always have a row. They are more than a transaction locks one by one."""

WON, REFUSED, ASKED_AGAIN = "the writer won", "the writer got the foreign key error", "the leader asked again"
CONFIRMED, TOO_LATE = "a pending row was confirmed", "a pending row was gone"
READ, GONE = "a reader outlasted the row", "a reader came too late"
INTERRUPTED, NOT_SERIALIZABLE = "the database went away", "a transaction could not be serialized"

CONNECTION_ERRORS = (
    OSError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    asyncpg.PostgresConnectionError,
    asyncpg.OperatorInterventionError,
)
INSERT = "INSERT INTO photos (key) VALUES ($1)"
INSERT_PENDING = "INSERT INTO photos (key, state) VALUES ($1, 'pending')"
DELETE = "DELETE FROM photos WHERE key = $1"
ROWS = "SELECT 'photos', id, key, state FROM photos UNION ALL SELECT 'avatars', id, key, 'saved' FROM avatars"


class Aim:
    """Finds the moment of the leader's decision, by aiming later after each win and earlier after each loss."""

    def __init__(self, after_s):
        self._earliest_s = after_s
        self.after_s = after_s + SPREAD_S

    async def wait(self, since_s, chance):
        await asyncio.sleep(since_s + self.after_s + chance.uniform(-SPREAD_S, SPREAD_S) - time.monotonic())

    def correct(self, *, has_won):
        """An outage lets everybody win, so the aim has a limit."""
        moved_s = self.after_s + (STEP_S if has_won else -STEP_S)
        self.after_s = min(max(self._earliest_s, moved_s), self._earliest_s + 1.5)


class Pool:
    """Has as many connections as are needed. The driver's own pool loses some of its slots when the server crashes."""

    def __init__(self, dsn):
        self._dsn = dsn
        self._idle = []

    @asynccontextmanager
    async def acquire(self):
        self._idle = [each for each in self._idle if not each.is_closed()]
        connection = self._idle.pop() if self._idle else await asyncpg.connect(self._dsn, statement_cache_size=0)
        try:
            yield connection
        except CONNECTION_ERRORS:
            connection.terminate()
            raise
        finally:
            self._idle.append(connection)

    async def aclose(self):
        for each in self._idle:
            each.terminate()


class Application:
    """What all races share."""

    def __init__(self, site, truck, pool):
        self.site = site
        self.truck = truck
        self.pool = pool
        self.after_block = Aim(GRACE_S)
        self.after_drop = Aim(UNDO_WINDOW_S)
        self.endings = Counter()
        self.kinds = Counter()
        self.looks = 0

    async def fetch(self, sql, *arguments):
        """Run a statement that may be repeated, as soon as the database is there."""
        while True:
            with suppress(*CONNECTION_ERRORS):
                async with self.pool.acquire() as connection, connection.transaction():
                    return await connection.fetch(sql, *arguments)
            await asyncio.sleep(0.1)

    async def plant_anchors(self):
        for value in ANCHORS:
            self.site.path_of(value).touch()
            await self.fetch(INSERT, value)

    async def watch(self):
        while True:
            await self.check_rows()
            await asyncio.sleep(0.25)

    async def check_rows(self):
        """Fail if a row was there before and after its file was found missing. No row gets an earlier value back."""
        rows = await self.fetch(ROWS)
        files = self.site.list_files()
        if suspects := {tuple(row)[:3] for row in rows if row["key"] not in files}:
            dangling = suspects & {tuple(row)[:3] for row in await self.fetch(ROWS)}
            assert not dangling, f"rows name missing files: {dangling}"
        self.looks += 1

    async def list_leaks(self):
        """Return the files that no row holds. A pending row holds nothing."""
        return self.site.list_files() - {row["key"] for row in await self.fetch(ROWS) if row["state"] != "pending"}

    async def race(self, seed, number):
        race = Race(self, number, random.Random(f"{seed}/{number}"))
        kind = KINDS[number % len(KINDS)]
        async with asyncio.timeout(RACE_S_MAX):
            try:
                await kind(race)
            except CONNECTION_ERRORS:
                self.endings[INTERRUPTED] += 1
            except asyncpg.SerializationError:
                self.endings[NOT_SERIALIZABLE] += 1
        self.kinds[kind.__name__] += 1


class Race:
    def __init__(self, application, number, chance):
        self._application = application
        self._site = application.site
        self._truck = application.truck
        self._endings = application.endings
        self._number = number
        self._chance = chance
        self._isolation = ISOLATIONS[number // len(KINDS) % len(ISOLATIONS)]
        self._resources = {}

    # -- Rows that come when a lease has ended ----------------------------------------------------------------------

    async def insert(self):
        value = await self._upload()
        await self._write_late(self._application.after_block, value, INSERT)

    async def roll_back(self):
        value = await self._upload()
        with suppress(_RollBack, asyncpg.ForeignKeyViolationError):
            async with self._transaction() as connection:
                await self._application.after_block.wait(time.monotonic(), self._chance)
                await connection.execute(INSERT, value)
                await asyncio.sleep(self._chance.uniform(0, SPREAD_S))
                raise _RollBack

    async def use_savepoint(self):
        """Rolling back to the savepoint gives up the lock, so the second row must take it again."""

        async def insert_and_undo(connection):
            await connection.execute("SAVEPOINT attempt")
            await connection.execute(INSERT, value)
            await connection.execute("ROLLBACK TO SAVEPOINT attempt")

        value = await self._upload()
        await self._write_late(self._application.after_block, value, INSERT, first=insert_and_undo)

    async def write_in_bulk(self):
        value = await self._upload()
        listed = ",".join(ANCHORS)
        statement = f"INSERT INTO avatars (key) SELECT unnest('{{{listed}}}'::text[] || $1::text)"
        await self._write_late(self._application.after_block, value, statement, lingers=False)
        await self._application.fetch("DELETE FROM avatars WHERE key = ANY ($1)", ANCHORS)

    async def replace(self):
        old = await self._upload(INSERT)
        new = await self._upload()
        await self._write_late(self._application.after_block, new, f"UPDATE photos SET key = $1 WHERE key = '{old}'")

    async def confirm(self):
        value = await self._upload(INSERT_PENDING)
        aim = self._application.after_block
        async with self._transaction() as connection:
            await aim.wait(time.monotonic(), self._chance)
            is_confirmed = await connection.fetch("UPDATE photos SET state = 'saved' WHERE key = $1 RETURNING 1", value)
            await asyncio.sleep(self._chance.uniform(0, SPREAD_S))
        self._endings[CONFIRMED if is_confirmed else TOO_LATE] += 1
        if is_confirmed:
            self._assert_exists(value, "its row was confirmed")

    async def abandon(self):
        await self._upload(INSERT_PENDING)

    async def commit_after_block(self):
        """The row is written in the block, so the writer must win, however late it commits."""
        async with self._transaction() as connection:
            async with self._block() as value:
                await connection.execute(INSERT, value)
            await self._stay_open_until_asked(value)
        self._assert_exists(value, "its row was written in the block")

    # -- Rows that come when an undo window has ended -----------------------------------------------------------------

    async def delete_and_put_back(self):
        value = await self._upload(INSERT)
        await self._drop(value, DELETE, value)
        await self._write_late(self._application.after_drop, value, INSERT)

    async def cascade(self):
        owned = f"""WITH new AS (INSERT INTO users VALUES ({self._number}) RETURNING id)
            INSERT INTO photos (owner, key) SELECT id, $1 FROM new"""
        value = await self._upload(owned)
        await self._drop(value, "DELETE FROM users WHERE id = $1", self._number)
        if self._chance.random() < 0.5:
            await self._write_late(self._application.after_drop, value, INSERT)

    async def copy(self):
        """The writer has read a row that another one then deletes. A stricter isolation still shows it that row."""
        value = await self._upload(INSERT)
        statement = "INSERT INTO avatars (key) VALUES (coalesce((SELECT key FROM photos WHERE key = $1), $1))"
        await self._write_late(
            self._application.after_drop,
            value,
            statement,
            first=lambda _: self._drop(value, DELETE, value, waits=False),
        )

    async def share(self):
        """One of two rows goes."""
        value = await self._upload("WITH one AS (INSERT INTO avatars (key) VALUES ($1::text)) " + INSERT)
        await self._drop(value, DELETE, value)

    # -- Readers ------------------------------------------------------------------------------------------------------

    async def read_while_row_goes(self):
        value = await self._upload(INSERT)
        await asyncio.sleep(self._chance.uniform(0, 2 * GRACE_S))  # the cluster may have forgotten the file by now
        async with self._truck.use(self._site.path_of(value), grace=GRACE_S):
            await self._drop(value, DELETE, value, waits=False)
            await asyncio.sleep(self._application.after_drop.after_s + GRACE_S)
            self._assert_exists(value, "a reader uses it")
        self._endings[READ] += 1

    async def read_late(self):
        value = await self._upload(INSERT)
        await self._drop(value, DELETE, value)
        await self._application.after_drop.wait(time.monotonic(), self._chance)
        try:
            async with self._truck.use(self._site.path_of(value), grace=GRACE_S):
                await asyncio.sleep(GRACE_S)
                self._assert_exists(value, "a reader uses it")
            self._endings[READ] += 1
        except Gone:
            self._endings[GONE] += 1

    # -- The steps ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _block(self):
        async with self._truck.temp_file(self._site.place, prefix=f"{self._number}-", grace=GRACE_S) as photo:
            photo.path.write_text("a photo")
            value = PREFIX + photo.path.name
            self._resources[value] = photo.lease.resource
            yield value

    @asynccontextmanager
    async def _transaction(self):
        async with self._application.pool.acquire() as connection, connection.transaction(isolation=self._isolation):
            await connection.execute("SELECT")  # this takes the snapshot
            yield connection

    async def _upload(self, statement=None):
        """Write a file, and commit the statement in its block."""
        async with self._block() as value:
            if statement:
                async with self._application.pool.acquire() as connection, connection.transaction():
                    await connection.execute(statement, value)
        return value

    async def _drop(self, value, statement, argument, *, waits=True):
        """Delete a row, with `waits` at some time before or after the cluster forgets its file."""
        if waits:
            await asyncio.sleep(self._chance.uniform(0, 2 * GRACE_S))
        self._assert_exists(value, "its row is not deleted yet")
        await self._application.fetch(statement, argument)

    async def _write_late(self, aim, value, statement, *, first=None, lingers=True):
        """Begin a transaction now, and refer to the file just when the leader decides about it."""
        since_s = time.monotonic()
        try:
            async with self._transaction() as connection:
                if first:
                    await first(connection)
                await aim.wait(since_s, self._chance)
                await connection.execute(statement, value)
                if lingers:
                    await asyncio.sleep(self._chance.choice((0, SPREAD_S, 3 * SPREAD_S)))
        except asyncpg.ForeignKeyViolationError:
            aim.correct(has_won=False)
            self._endings[REFUSED] += 1
        else:
            self._assert_exists(value, f"a row was just committed under {self._isolation}")
            aim.correct(has_won=True)
            self._endings[WON] += 1

    async def _stay_open_until_asked(self, value):
        until_s = time.monotonic() + OPEN_S_MAX
        await asyncio.sleep(GRACE_S)
        while time.monotonic() < until_s:
            with suppress(NotFound):
                cleanup = await self._truck.cleanups.get(self._resources[value])
                if "still open" in cleanup.outcome_detail:
                    self._endings[ASKED_AGAIN] += 1
                    return
            await asyncio.sleep(SPREAD_S)

    def _assert_exists(self, value, because):
        assert self._site.path_of(value).exists(), f"{value} is missing, although {because}"


class _RollBack(Exception):
    pass


KINDS = (
    Race.insert,
    Race.roll_back,
    Race.use_savepoint,
    Race.write_in_bulk,
    Race.replace,
    Race.confirm,
    Race.abandon,
    Race.commit_after_block,
    Race.delete_and_put_back,
    Race.cascade,
    Race.copy,
    Race.share,
    Race.read_while_row_goes,
    Race.read_late,
)
