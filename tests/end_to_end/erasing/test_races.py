"""In races with a killed leader, nothing called erased can be read, and no open block loses its file (I20)."""

import asyncio
import itertools
import random
import signal
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, closing

import botocore.session
import pytest
from botocore.config import Config

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import PATIENCE_S, LocalCluster
from tests.cluster_fixtures.releases import NEWEST, ROOT, code_of
from tests.end_to_end.erasing.races import ERASURE_FIRST, IN_A_ROOT, IN_ANY_STORE, PROGRAM_FIRST, TOO_LATE, Race
from tests.end_to_end.erasing.racing_programs import running_program
from tests.end_to_end.erasing.racing_stores import Bucket, Root
from tests.integration.cleanup.s3_server import MinioServer
from tests.support.aws import use_test_account
from tests.support.waiting import eventually

AT_ONCE = 32
AIM_STEPS_S = {PROGRAM_FIRST: 0.03, ERASURE_FIRST: -0.03, TOO_LATE: -0.06}
WITH_KEPT_FILES = (Race.keep, Race.use_kept)
"""The clients of the last release hold no lease on a kept file, so they do not take part in these races."""
RACE_S_MAX = 2 * PATIENCE_S


@pytest.fixture
def released(tmp_path):
    (tmp_path / NEWEST).mkdir()
    return code_of(NEWEST, tmp_path / NEWEST)


@pytest.fixture
def buckets(tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    with MinioServer(tmp_path / "minio") as server:
        options = {"endpoint_url": server.url, "config": Config(max_pool_connections=AT_ONCE)}
        with closing(botocore.session.get_session().create_client("s3", **options)) as s3:
            yield [Bucket(s3, server.url, fence) for fence in ("version", "none")]


def test_i20_races_in_a_root_with_a_killed_leader(tmp_path, seed):
    run(tmp_path, {"Python": ROOT}, [Root(tmp_path / "root")], Plan(seed, count=100))


@pytest.mark.long
def test_i20_races_of_all_clients_in_all_stores(tmp_path, seed, released, buckets):
    clients = {"Python": ROOT, "Node.js": ROOT, "Python, released": released, "Node.js, released": released}
    run(tmp_path, clients, [Root(tmp_path / "root"), *buckets], Plan(seed, count=150))


class Plan:
    """The races go on until `count` have ended, the leader was killed in their midst, and each had both orders."""

    def __init__(self, seed, *, count):
        self._seed = seed
        self._count = count
        self._running = set()
        self._ended = 0
        self._orders = Counter()
        self._missing = set()
        self._aims_s = defaultdict(float)
        """Each side that comes first begins later the next time, so that the two meet."""
        self._overtaken = None
        """The number of races that were running before the kill, and ended under a later leader."""
        self.erased = set()

    async def carry_out(self, cluster, truck, programs, stores):
        line_up = [(kind, each, store) for store in stores for each in programs for kind in kinds_for(each, store)]
        random.Random(self._seed).shuffle(line_up)
        for kind, _, _ in line_up:
            if kind is not Race.after_the_mark:
                self._missing.add((kind.__name__, PROGRAM_FIRST))
            self._missing.add((kind.__name__, ERASURE_FIRST))
        turns = enumerate(itertools.cycle(line_up))

        async def race_on():
            while self._missing or self._ended < self._count or self._overtaken is None:
                number, (kind, program, store) = next(turns)
                await self._race(truck, number, kind, program, store)

        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(race_on())
            await self._kill_leader_after(cluster, self._count // 3)
        assert self._overtaken, "the kill has hit no race"

    def describe(self):
        lines = [f"{self._ended:,} races, {len(self.erased):,} contents erased"]
        lines.append(f"races that the kill of the leader overtook: {self._overtaken}")
        lines += [f"{count:7,} {kind}: {order}" for (kind, order), count in sorted(self._orders.items())]
        lines += [f"never seen: {each}" for each in sorted(self._missing)]
        return "\n".join(lines)

    async def _race(self, truck, number, kind, program, store):
        race = Race(truck, program, store, number, random.Random(f"{self._seed}/{number}"), self._aims_s[kind, store])
        self._running.add(number)
        try:
            async with asyncio.timeout(RACE_S_MAX):
                order = await kind(race)
        except Exception as error:
            error.add_note(f"in race {number}: {kind.__name__} on {program.name}, in {store.name}")
            raise
        self._running.remove(number)
        self._ended += 1
        self._aims_s[kind, store] += AIM_STEPS_S[order]
        self._orders[kind.__name__, order] += 1
        self._missing.discard((kind.__name__, order))
        self.erased |= race.erased

    async def _kill_leader_after(self, cluster, ended):
        await eventually(lambda: self._ended >= ended, 3 * RACE_S_MAX, period_s=0.05)
        leader = await cluster.leader()
        running = {*self._running}
        cluster.signal(leader, signal.SIGKILL)
        await cluster.leader(not_=leader)
        self._overtaken = len(running & self._running)
        cluster.serve(leader)
        await cluster.until_status(leader, lambda status: sum(each.reachable for each in status.nodes) == cluster.size)


def kinds_for(program, store):
    kinds = (*IN_ANY_STORE, Race.after_the_mark, *(IN_A_ROOT if isinstance(store, Root) else ()))
    is_released = program.name.endswith("released")
    return [each for each in kinds if not (is_released and each in WITH_KEPT_FILES)]


def run(folder, clients, stores, plan):
    handlers = folder / "handlers.toml"
    handlers.write_text("".join(each.handler_toml for each in stores))
    with LocalCluster(folder / "cluster", handlers=handlers) as cluster:
        try:
            asyncio.run(_race(cluster, clients, stores, plan))
        finally:
            print(plan.describe())
    for store in stores:
        left = [where for content, where in store.find_contents().items() if content in plan.erased]
        assert not left, f"these were called erased, and are in {store.name} at the end"


async def _race(cluster, clients, stores, plan):
    await cluster.until_all_serve()
    async with AsyncExitStack() as stack:
        truck = await stack.enter_async_context(garbagetruck.connect(cluster.endpoints, timeout=PATIENCE_S))
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        programs = [
            await stack.enter_async_context(running_program(name, code, cluster.endpoints))
            for name, code in clients.items()
        ]
        await plan.carry_out(cluster, truck, programs, stores)
