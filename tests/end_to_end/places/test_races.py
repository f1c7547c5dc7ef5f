"""Every row gets its file, and no erased file comes back, while the application races leaders that fail (I19).

tests/simulation/test_places.py is the short form.
"""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import aclosing

import pytest

import garbagetruck
from tests.cluster_fixtures.local import PATIENCE_S
from tests.end_to_end.places import faults, races
from tests.end_to_end.places.site import SLOW_S, Site
from tests.end_to_end.places.watching import Watch

RACES = 3_000
AT_ONCE = 500
LEADER_FAULTS = (faults.kill_leader, faults.freeze_leader) * 3
FAULTS = (*LEADER_FAULTS, faults.crash_database)
NODES = faults.RAFT | {"GARBAGETRUCK_CLEANUP_ATTEMPT_TIMEOUT": "5s"}
"""A killed leader's claims end sooner."""


@pytest.mark.long
def test_i19_3000_races_with_killed_and_frozen_leaders(tmp_path, database, folder, seed):
    options = {"undo_window": f"{races.UNDO_WINDOW_S}s", "rows_max": 1_000_000}
    with Site(tmp_path / "nodes", folder, database, nodes=3, environ=NODES, **options).declare().running() as site:
        site.until_surveyed()
        counts, endings = asyncio.run(play(site, seed))
    assert endings.total() == RACES
    assert len(endings) == races.ENDINGS
    assert min(endings.values()) >= RACES / 300
    assert counts["deletions"] >= RACES / 5
    assert counts["returns"] >= RACES / 20
    assert counts["terms"] > len(LEADER_FAULTS)
    assert counts["approved returns"] <= FAULTS.count(faults.freeze_leader)


async def play(site, seed):
    async with (
        aclosing(races.Rows(site.database)) as rows,
        garbagetruck.connect(site.cluster.endpoints, timeout=PATIENCE_S) as truck,
        asyncio.TaskGroup() as group,
    ):
        watch = Watch(site, truck, rows)
        watching = group.create_task(watch.run())
        all_races = [races.Race(site.media, truck, rows, watch, random.Random(f"{seed}/{n}")) for n in range(RACES)]
        endings = Counter()
        try:
            await asyncio.gather(race(all_races, endings), strike(site, watch, endings, random.Random(seed)))
            await check_end(site, watch, all_races)
        finally:
            print(*(f"{count:7,} {what}" for what, count in sorted((watch.counts + endings).items())), sep="\n")
        watching.cancel()
    return watch.counts, endings


async def race(all_races, endings):
    waiting = zip(all_races, itertools.cycle(races.KINDS))

    async def race_on(after_s):
        await asyncio.sleep(after_s)
        for each, kind in waiting:
            async with asyncio.timeout(2 * SLOW_S):
                ending = await kind(each)
            endings[ending] += 1

    async with asyncio.TaskGroup() as group:
        for number in range(AT_ONCE):
            group.create_task(race_on(number / AT_ONCE * 3 * races.UNDO_WINDOW_S))


async def strike(site, watch, endings, chance):
    """Spread the faults over the races."""
    for number, fault in enumerate(chance.sample(FAULTS, len(FAULTS)), 1):
        await watch.until(lambda number=number: endings.total() >= RACES * number / (len(FAULTS) + 2))
        await asyncio.sleep(chance.uniform(0, 2))
        await fault(site, chance)


async def check_end(site, watch, all_races):
    """Wait until exactly the files with rows are there, and check that each is the last one that was written."""
    wanted = {each.name: each.content for each in all_races if each.content}
    try:
        async with asyncio.timeout(SLOW_S):
            await watch.until_surveyed()
            await watch.until(lambda: watch.files == wanted.keys() and not watch.tracked)
    except TimeoutError:
        pytest.fail(f"missing: {wanted.keys() - watch.files}, left: {watch.files - wanted.keys()} {watch.tracked}")
    assert {name: site.media.read(name) for name in wanted} == wanted
