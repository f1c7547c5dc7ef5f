"""No row dangles and no file leaks, while writers race the leader, and leaders and the database fail (I19)."""

import asyncio
import itertools
import random
import time
from collections import Counter
from contextlib import AsyncExitStack, aclosing

import pytest

import garbagetruck
from tests import programs
from tests.cluster_fixtures.local import PATIENCE_S
from tests.end_to_end.places import faults, races
from tests.end_to_end.places.site import plan_site, running
from tests.integration.cleanup.pooler import pooler_of
from tests.support.references import APPLICATION, CLEANER, PASSWORD, postgres_server
from tests.support.waiting import eventually

RACES = 200
AT_ONCE = 80
SERVER_OPTIONS = {"max_connections": str(2 * AT_ONCE + 50)}
POOLING = f"max_client_conn = {4 * AT_ONCE}\nserver_login_retry = 1\n"
CALM_S = 4.0
"""The least time between two faults."""
CALM_RACES = 50
"""The least number of races that end between two faults."""
ENDINGS = (races.WON, races.REFUSED, races.ASKED_AGAIN, races.READ)


def test_i19_races_with_a_killed_leader(tmp_path):
    with postgres_server(options=SERVER_OPTIONS) as server:
        run(tmp_path, server, Plan(1, [faults.Faults.kill_leader]))


@pytest.mark.long
def test_i19_races_on_the_oldest_postgres_through_pgbouncer(tmp_path, seed):
    with postgres_server(programs.oldest_postgres(), options=SERVER_OPTIONS) as server:
        run(
            tmp_path,
            server,
            Plan(seed, [faults.Faults.freeze_leader_in_decision, faults.Faults.crash_database]),
            is_pooled=True,
        )


class Plan:
    """The races go on until `RACES` were not interrupted, every fault has bitten, and every ending was seen."""

    def __init__(self, seed, kinds_of_faults):
        self.seed = seed
        self._faults = list(kinds_of_faults)
        self._bitten = Counter()
        self._is_over = False

    async def carry_out(self, application):
        numbers = itertools.count()

        async def race_on():
            await asyncio.sleep(random.uniform(0, races.UNDO_WINDOW_S))
            while not self._is_over:
                await application.race(self.seed, next(numbers))

        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(race_on())
            await self._strike(application)
            await eventually(lambda: self._has_enough(application), period_s=0.1)
            await eventually(lambda: all(application.endings[each] for each in ENDINGS), period_s=0.1)
            self._is_over = True

    def describe(self, application):
        counts = {"races": application.kinds.total(), "looks at all rows": application.looks}
        counts |= dict(sorted(application.endings.items())) | self._bitten
        return "\n".join(f"{count:7,} {what}" for what, count in counts.items())

    def _has_enough(self, application):
        return application.kinds.total() - application.endings[races.INTERRUPTED] >= RACES

    async def _strike(self, application):
        chance = random.Random(self.seed)
        hurting = faults.Faults(application.site, chance)
        chance.shuffle(self._faults)
        for fault in self._faults:
            await _until_calm(application)
            await fault(hurting)
            self._bitten[fault.__name__] += 1


async def _until_calm(application):
    count, at_s = application.kinds.total() + CALM_RACES, time.monotonic() + CALM_S
    await eventually(lambda: application.kinds.total() >= count and time.monotonic() >= at_s, period_s=0.1)


def run(folder, server, plan, *, is_pooled=False):
    site = plan_site(folder, server, undo_window=f"{races.UNDO_WINDOW_S:g}s", rows_max=1_000_000)
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        port = runner.run(stack.enter_async_context(_pgbouncer(site.database))) if is_pooled else None
        try:
            site.declare(port)
            with running(site):
                site.until_recorded()
                runner.run(_race_and_judge(site, port, plan))
        finally:
            runner.run(stack.aclose())


def _pgbouncer(database):
    folder = database.server.password_file.parents[1]
    users = dict.fromkeys((APPLICATION, CLEANER), PASSWORD)
    return pooler_of(
        database.server, CLEANER, folder, "transaction", size=AT_ONCE, database=database.name, users=users, more=POOLING
    )


async def _race_and_judge(site, port, plan):
    async with (
        aclosing(races.Pool(site.database.dsn(APPLICATION, port))) as pool,
        garbagetruck.connect(site.cluster.endpoints, timeout=PATIENCE_S) as truck,
        asyncio.TaskGroup() as group,
    ):
        application = races.Application(site, truck, pool)
        await application.plant_anchors()
        watching = group.create_task(application.watch())
        try:
            await plan.carry_out(application)
            await _until_nothing_is_left(application)
        finally:
            print(plan.describe(application))
        watching.cancel()
        await application.check_rows()


async def _until_nothing_is_left(application):
    """Wait until the cluster tracks nothing, no value waits in its undo window, and every file has a row."""
    until_s = time.monotonic() + PATIENCE_S
    while left := await application.list_leaks() or await _list_unfinished(application):
        assert time.monotonic() < until_s, f"these are left: {left}"
        await asyncio.sleep(0.25)


async def _list_unfinished(application):
    entries = [place for handler in await application.truck.handlers() for place in handler.places if place.entries]
    return entries or [each.resource async for each in application.truck.cleanups.list()]
