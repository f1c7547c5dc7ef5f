"""Races of an application's transactions against the leader's decisions and handovers.

A file is a name here, and is deleted once a decision says FREE. At the end of a race, a row must not name a deleted
file, and a file without a row must be deleted.

In a *forced* race, the writer's statement and its commit each run at a chosen moment of the decision. The decision
goes on once that step has ended, or waits for a lock. In *free* races, several writers run beside the leader.

On a track that *erases*, each file is marked for erasure before its race, and no undo window passes for it.
"""

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import combinations_with_replacement, count, product
from typing import NamedTuple

import asyncpg
import pytest

from garbagetruck.cluster.handlers.sql.references.value_queries import ValueQueries
from tests.integration.rows.place import LEVELS, after_step
from tests.support.references import APPLICATION
from tests.support.waiting import eventually

OPTIONS = {"undo_window": "1s", "rows_max": 1_000_000}
WRITERS = 4

INSERT = "INSERT INTO avatars (key) VALUES ('{value}')"
PHOTO = "INSERT INTO photos (key) VALUES ('{value}')"
DELETE_PHOTO = "DELETE FROM photos WHERE key = '{value}'"


class Kind(NamedTuple):
    write: str
    before: str = ""
    """What is committed before the writer takes its snapshot."""
    meanwhile: str = ""
    """What another transaction commits after that."""
    end: str = "COMMIT"


KINDS = {
    "insert": Kind(INSERT),
    "rollback": Kind(INSERT, end="ROLLBACK"),
    "copy": Kind(INSERT, before=PHOTO, meanwhile=DELETE_PHOTO),
    "replace": Kind(
        "UPDATE avatars SET key = '{value}' WHERE key = '{value}-old'",
        before="INSERT INTO avatars (key) VALUES ('{value}-old')",
    ),
    "confirm": Kind(
        "UPDATE photos SET state = 'saved' WHERE key = '{value}'",
        before="INSERT INTO photos (key, state) VALUES ('{value}', 'pending')",
    ),
    "undo": Kind(PHOTO, before=f"{PHOTO}; {DELETE_PHOTO}"),
    "savepoint": Kind(f"SAVEPOINT first; {INSERT}; ROLLBACK TO first; {INSERT}"),
    "bulk": Kind(f"INSERT INTO avatars (key) SELECT '{{value}}-' || n FROM generate_series(1, 16) n; {INSERT}"),
    "two deletes": Kind(
        "DELETE FROM avatars WHERE key = '{value}'", before=f"{PHOTO}; {INSERT}", meanwhile=DELETE_PHOTO
    ),
}

MOMENTS = START, BEFORE_LOCKS, AFTER_LOCKS, AFTER_LOOK, BEFORE_COMMIT, END = range(6)
STEP_BEFORE = {
    BEFORE_LOCKS: "bind",
    AFTER_LOCKS: "try_locks",
    AFTER_LOOK: "look",
    BEFORE_COMMIT: "finish_taken_entries",
}
TELLING_SCHEDULES = ((START, END), (BEFORE_LOCKS, BEFORE_LOCKS), (AFTER_LOOK, AFTER_LOOK))


class Race(NamedTuple):
    kind: str
    level: str
    write_at: int
    end_at: int


def list_every_race():
    schedules = combinations_with_replacement(MOMENTS, 2)
    return [Race(kind, level, *schedule) for schedule, kind, level in product(schedules, KINDS, LEVELS)]


def list_short_races(seed):
    """Every kind at every level in the schedules that each safeguard is for, and some races that the seed picks."""
    chance = random.Random(seed)
    every = list_every_race()
    races = [race for race in every if (race.write_at, race.end_at) in TELLING_SCHEDULES] + chance.sample(every, 12)
    chance.shuffle(races)
    return races


class Writer:
    """One transaction of the application. Its steps run in order, each as soon as the one before has ended."""

    def __init__(self, connection, kind, value):
        self._connection = connection
        self._kind = KINDS[kind]
        self.value = value
        self.files = [value, f"{value}-old"] if kind == "replace" else [value]
        self.outcome = self._kind.end
        self.pid = None
        self.task = None

    async def begin(self, place, level):
        await self._commit(place, self._kind.before)
        await self._connection.execute(f"BEGIN ISOLATION LEVEL {level}")
        self.pid = await self._connection.fetchval("SELECT pg_backend_pid()")  # this takes the snapshot
        await self._commit(place, self._kind.meanwhile)

    def write(self, pause_s=0):
        self.task = asyncio.create_task(self._run_after(self.task, self._kind.write, pause_s))

    def end(self, pause_s=0):
        self.task = asyncio.create_task(self._run_after(self.task, self._kind.end, pause_s))

    async def _commit(self, place, statement):
        if statement:
            await place.run(statement.format(value=self.value))

    async def _run_after(self, earlier, statement, pause_s):
        if earlier is not None:
            await earlier
        await asyncio.sleep(pause_s)
        try:
            await self._connection.execute(statement.format(value=self.value))
        except (asyncpg.ForeignKeyViolationError, asyncpg.SerializationError) as error:
            self.outcome = type(error).__name__


class Track:
    """Runs races in one place, and plays the cluster: it tracks files, and cleans each one that it tracks at once."""

    def __init__(self, place, connections, erases):
        self._erases = erases
        self._place = place
        self._connections = connections
        self._numbers = count()
        self._tracked = set()
        self._deleted = set()
        self.outcomes = Counter()

    async def run_forced(self, race):
        """Return the faults."""
        writer = await self._begin(self._connections[0], race.kind, race.level)
        steps = [(race.write_at, writer.write), (race.end_at, writer.end)]

        async def has_settled():
            return writer.task.done() or await self._place.is_blocked(writer.pid)

        async def reach(moment):
            while steps and steps[0][0] <= moment:
                steps.pop(0)[1]()
                await eventually(has_settled, period_s=0.001)

        await self._hand_over()
        await reach(START)
        with pytest.MonkeyPatch.context() as patch:
            for moment, method in STEP_BEFORE.items():
                after_step(patch, ValueQueries, method, lambda moment=moment: reach(moment))
            await self._clean()
        await reach(END)
        return [f"{fault} in {race}" for fault in await self._finish([writer])]

    async def run_free(self, chance):
        """Run one race for each connection, all at once, and return the faults."""
        writers = [
            await self._begin(each, chance.choice(list(KINDS)), chance.choice(LEVELS)) for each in self._connections
        ]
        for writer in writers:
            writer.write(chance.uniform(0, 0.03))
            writer.end(chance.uniform(0, 0.006))
        while not all(writer.task.done() for writer in writers):
            await self._hand_over()
            await self._clean()
        return await self._finish(writers)

    async def _begin(self, connection, kind, level):
        writer = Writer(connection, kind, f"photos/{next(self._numbers)}")
        await writer.begin(self._place, level)
        if self._erases:
            self._tracked.update(writer.files)
        elif not KINDS[kind].meanwhile:  # otherwise only an entry leads the cluster to the file
            self._tracked.add(writer.value)
        return writer

    async def _hand_over(self):
        """Let the undo window pass, and return whether there was an entry."""
        if self._erases:
            await asyncio.sleep(0)  # the writers must run, even if no file is left to ask about
            return False
        status = await self._place.database.owner.execute(
            "UPDATE garbagetruck.dropped SET dropped_at = dropped_at - interval '2 days' WHERE stage = 'holding'"
        )
        if status == "UPDATE 0":
            return False
        drops = await self._place.take()
        self._tracked.update(drop.value for drop in drops)
        await self._place.rows.remove(drops)
        return True

    async def _clean(self):
        values = sorted(self._tracked)
        decide = self._place.erase if self._erases else self._place.answers
        for value, answer in zip(values, await decide(*values), strict=True):
            self.outcomes[answer] += 1
            if answer != "busy":
                self._tracked.remove(value)
            if answer == "free":
                self._deleted.add(value)

    async def _finish(self, writers):
        for writer in writers:
            await writer.task
            self.outcomes[writer.outcome] += 1
        files = {file for writer in writers for file in writer.files}
        if self._erases:  # a marked file that a row has held is asked about again
            self._tracked |= files - self._deleted
        while await self._hand_over() or self._tracked:
            await self._clean()
        held = await self._place.column(
            "SELECT key FROM photos WHERE key = ANY ($1) UNION SELECT key FROM avatars WHERE key = ANY ($1)", files
        )
        dangling = [f"a row of {file} dangles" for file in self._deleted.intersection(held)]
        leaked = [f"{file} leaks" for file in files.difference(held, self._deleted)]
        left = self._deleted.intersection(await self._place.entries()) if self._erases else ()
        return dangling + leaked + [f"an entry of {file} is left" for file in left]


@asynccontextmanager
async def open_track(place, port=None, *, erases=False):
    """`port` is that of a pooler for the writers."""
    async with AsyncExitStack() as stack:
        connections = []
        for _ in range(WRITERS):
            connections.append(await asyncpg.connect(place.database.dsn(APPLICATION, port), statement_cache_size=0))
            stack.push_async_callback(connections[-1].close)
        yield Track(place, connections, erases)
