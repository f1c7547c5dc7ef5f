"""The protocol of docs/guides/confirm.md on a real node, PostgreSQL and MinIO, with killed and repeated jobs."""

import asyncio
import json
import signal
import sys
import tempfile
import tomllib
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random
from types import SimpleNamespace

import asyncpg
import pytest
import tomlkit

import garbagetruck
from garbagetruck.client import Brake
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.cluster_fixtures.local import LocalCluster
from tests.end_to_end.upload_service import GRACE_S, PAGE, STEPS, TTL_S, Plan, documented
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import CREDENTIALS, Bucket, bucket_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

PER_PROCESS = 25
UPLOADS = len(STEPS) * PER_PROCESS
"""One pair of processes for each step during which one of them is killed."""
PAIRS_AT_ONCE = 3
LIFE_S = TTL_S + GRACE_S
IN_FLIGHT_S = 1.0
"""How long a call of a killed process may take to arrive."""


@dataclass
class World:
    cluster: LocalCluster
    truck: garbagetruck.Truck
    dsn: str
    database: asyncpg.Connection
    bucket: Bucket

    async def plan(self, number, **plan):
        place = {"Bucket": self.bucket.name, "Key": f"incoming/{number}"}
        return Plan(number, await self.bucket.client.generate_presigned_url("put_object", Params=place), **plan)

    async def deliver(self, plans):
        """Run one process of the application, and return its events."""
        given = {"endpoints": self.cluster.endpoints, "dsn": self.dsn, "plans": [asdict(each) for each in plans]}
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.end_to_end.upload_service", stdin=pipe, stdout=pipe, cwd=ROOT
        )
        try:
            lines, _ = await process.communicate(json.dumps(given).encode())
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        assert process.returncode == -signal.SIGKILL
        return [json.loads(line) for line in lines.splitlines()]

    async def settled(self):
        """Wait until the cluster tracks nothing. Returns the rows' states by id, and the ids that have an object."""

        async def is_idle():
            return not [each async for each in self.truck.resources.list()]

        await eventually(is_idle, 120, period_s=0.5)
        versions = self.bucket.client.blocking.get_paginator("list_object_versions").paginate(Bucket=self.bucket.name)
        objects = {int(each["Key"].split("/")[1]) for page in versions for each in page.get("Versions", ())}
        return dict(await self.database.fetch("SELECT id, state FROM uploads")), objects


@pytest.fixture
def postgres():
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as folder:
        Path(folder).chmod(0o711)
        with EmbeddedPostgres(Path(folder) / "server", programs.postgres(), durable=False) as server:
            yield server.dsn.replace("@", f":{server.password_file.read_text()}@", 1)


@pytest.fixture
async def database(postgres):
    connection = await asyncpg.connect(postgres)
    yield connection
    await connection.close()


@pytest.fixture
async def world(tmp_path, postgres, database):
    await database.execute(*blocks(PAGE, "sql"))
    with MinioServer(tmp_path / "minio") as server:
        async with bucket_of(server, versioned=True, name="uploads") as bucket:
            app = tomllib.loads(blocks(PAGE, "toml")[-1])["handlers"]["app"]
            blobs = {
                "kind": "s3",
                "endpoint_url": server.url,
                "fence": "version",
                "buckets": {"uploads": ["incoming/"]},
            }
            blobs["credentials"] = {name: {"env": name.upper()} for name in CREDENTIALS}
            (handlers := tmp_path / "handlers.toml").write_text(
                tomlkit.dumps({"handlers": {"app": app, "blobs": blobs}})
            )
            environ = {"APP_DSN": postgres} | {name.upper(): value for name, value in CREDENTIALS.items()}
            with LocalCluster(tmp_path / "cluster", nodes=1, environ=environ, handlers=handlers) as cluster:
                await cluster.until_all_serve()
                async with garbagetruck.connect(cluster.endpoints, timeout=60.0) as truck:
                    await truck.namespaces.set(brake=Brake(enabled=False))
                    yield World(cluster, truck, postgres, database, bucket)


def draw(random, plan):
    """What happens to one delivery. Most of them confirm about when their cleanup is due."""
    stall = random.choices(["", "confirm", "insert", "write"], [3, 12, 1, 1])[0]
    past_due_s = random.uniform(-0.3, 0.3) if random.random() < 0.7 else random.uniform(-GRACE_S, 2.0)
    dies_after = random.choice([*STEPS, "undo"]) if random.random() < 0.45 else ""
    return replace(plan, stalls_before=stall, stalls_past_due_s=past_due_s, dies_after=dies_after)


async def deliver_twice(world, random, number):
    """Two processes get the same jobs: at once, about when the first one's cleanup is due, or later."""
    plans = [await world.plan(number * PER_PROCESS + each) for each in range(PER_PROCESS)]
    first = [draw(random, each) for each in plans]
    delays_s = [0, LIFE_S - 0.2, LIFE_S + 0.5, LIFE_S + 1.0]
    second = [replace(draw(random, each), begins_s=random.choice(delays_s)) for each in plans]
    # This kill also hits the other deliveries, wherever they are.
    second[0] = replace(plans[0], begins_s=LIFE_S * 2 - 0.2, dies_during=STEPS[number])
    first[0] = replace(plans[0], dies_after="acquire")
    first[1] = replace(plans[1], dies_after=STEPS[number])
    first[2] = replace(plans[2], stalls_before="insert", stalls_past_due_s=1.0)
    second[1:3] = [replace(each, begins_s=LIFE_S + 2.0) for each in second[1:3]]
    # Whatever was drawn, one cleanup wins its race, and one confirmation wins after its lease has expired.
    first[3] = replace(plans[3], stalls_before="confirm", stalls_past_due_s=LIFE_S)
    first[4] = replace(plans[4], stalls_before="confirm", stalls_past_due_s=-GRACE_S / 2)
    second[3:5] = [replace(each, dies_after="acquire") for each in plans[3:5]]
    one, other = await asyncio.gather(world.deliver(first), world.deliver(second))
    return [each | {"delivery": at} for at, events in enumerate((one, other)) for each in events]


def written_late(events, step):
    """The uploads of which this step may have taken effect after the grace."""
    late = {}
    for each in events:
        if each["event"] in (f"begins {step}", f"did {step}"):
            ended_s = each["at_s"] + (IN_FLIGHT_S if each["event"].startswith("begins") else 0)
            late[each["id"], each["delivery"]] = ended_s > each["due_s"]
    return {number for (number, _), is_late in late.items() if is_late}


async def test_i14_exactly_confirmed_uploads_remain(world, seed):
    slots = asyncio.Semaphore(PAIRS_AT_ONCE)

    async def pair(number):
        async with slots:
            return await deliver_twice(world, Random(f"{seed}/{number}"), number)

    events = [each for found in await asyncio.gather(*map(pair, range(UPLOADS // PER_PROCESS))) for each in found]
    rows, objects = await world.settled()
    confirmed = {number for number, state in rows.items() if state == "kept"}
    ids = defaultdict(set)
    for each in events:
        ids[each["event"]].add(each["id"])
    counts = Counter(each["event"] for each in events)
    keeps = [
        line for node in world.cluster.nodes for line in world.cluster.log_of(node) if line["event"] == "cleanup_kept"
    ]
    left_objects, left_rows = objects - confirmed, rows.keys() - confirmed
    late_objects, late_rows = written_late(events, "write") - confirmed, written_late(events, "insert") - confirmed
    print(dict(sorted(counts.items())), f"kept by keep_if: {sum(each['whole'] for each in keeps)}")
    print(f"confirmed: {len(confirmed)}, lost: {len(confirmed - objects)}, abandoned: {UPLOADS - len(confirmed)}")
    print(f"abandoned objects that were written in time: {len(ids['did write'] - confirmed - late_objects)}")
    print(f"objects left: {len(left_objects)} of {len(late_objects)} that were written after their grace")
    print(f"rows left: {len(left_rows)} of {len(late_rows)} that were written after their grace")

    assert ids["did confirm"] <= confirmed <= objects
    for number in confirmed:
        assert await world.bucket.read(f"incoming/{number}") == str(number).encode()
    assert left_objects <= late_objects
    assert left_rows <= late_rows
    assert len(ids["did write"] - confirmed - late_objects) > UPLOADS // 20, "objects that had to be deleted"
    for step in STEPS:
        assert counts[f"killed after {step}"] > 0
        assert counts[f"killed during {step}"] > 0
    assert counts["begins acquire"] == 2 * UPLOADS
    assert counts["refused release"] > UPLOADS // 50, "confirmations that won after their lease had expired"
    assert len(ids["lost the race"] - confirmed) > UPLOADS // 50, "cleanups that won"
    assert counts["refused renew"] > 0


async def test_i14_stalled_job_cannot_confirm_newer_row(world):
    stalled = await world.plan(1, stalls_before="confirm", stalls_past_due_s=10.0)
    first = asyncio.create_task(world.deliver([stalled]))
    await eventually(world.bucket.keys)
    assert await world.settled() == ({}, set())
    cleanups = [garbagetruck.Cleanup("app", id="1"), garbagetruck.Cleanup("blobs", key="incoming/1")]
    later = await world.truck.acquire("uploads/1", ttl="5m", cleanup=cleanups)
    await world.database.execute("INSERT INTO uploads VALUES (1, $1)", later.fencing_token)
    assert not first.done()
    assert "lost the race" in [each["event"] for each in await first]


async def test_i20_id_of_an_erased_upload_is_temporary_again(world):
    await world.deliver([await world.plan(1), await world.plan(2)])
    assert await world.settled() == (dict.fromkeys((1, 2), "kept"), {1, 2})
    for number in 1, 2:
        await documented("erase")(world.truck, world.database, number, "test")
    assert await world.settled() == ({}, set())
    await world.deliver([await world.plan(each, dies_after="write") for each in (1, 2)])
    assert await world.settled() == ({}, set())


async def test_i20_interrupted_erasure_can_be_repeated(world):
    await world.deliver([await world.plan(1), await world.plan(2, dies_after="confirm"), await world.plan(3)])
    assert await world.settled() == (dict.fromkeys((1, 2, 3), "kept"), {1, 2, 3})

    async def die_before_erasing(*_, **__):
        raise InterruptedError

    async def die_after_erasing(*arguments, **options):
        await world.truck.erase(*arguments, **options)
        raise InterruptedError

    for number, erase in ((1, die_before_erasing), (2, die_after_erasing)):
        with pytest.raises(InterruptedError):
            await documented("erase")(
                SimpleNamespace(erase=erase, acquire=world.truck.acquire), world.database, number, "test"
            )
        await documented("erase")(world.truck, world.database, number, "test")
    assert await world.settled() == ({3: "kept"}, {3})


async def test_i20_erasure_of_an_upload_waits_for_its_job_and_no_grace(world):
    async def write(_):
        await world.bucket.client.put_object(Bucket=world.bucket.name, Key="incoming/1", Body=b"1")

    async def erase_and_release(lease, **options):
        erasing = asyncio.create_task(documented("erase")(world.truck, world.database, 1, "test"))
        await eventually(is_marked)
        assert await world.bucket.read("incoming/1") == b"1"
        await world.truck.release(lease, **options)
        await erasing

    async def is_marked():
        return bool((await world.truck.resources.get("uploads/1")).erasure)

    truck = SimpleNamespace(acquire=world.truck.acquire, renew=world.truck.renew, release=erase_and_release)
    await documented("upload")(truck, world.database, write, 1, grace="1h")
    assert await world.settled() == ({}, set())


async def test_a_confirmed_upload_is_never_said_to_go(world):
    truck, url = world.truck, "s3://uploads/incoming/ü 1"
    cleanups = [garbagetruck.Cleanup("app", id="1"), garbagetruck.Cleanup("blobs", key="incoming/ü 1")]
    lease = await truck.acquire("uploads/1", ttl="1m", grace="8m", cleanup=cleanups)
    await world.database.execute("INSERT INTO uploads VALUES (1, $1, 'kept')", lease.fencing_token)
    await truck.release(lease)
    story = await truck.resources.explain(url)
    assert (story.owner, story.resource.expected_end.asks_first) == ("uploads/1", "the database")
    assert [each.resource async for each in truck.cleanups.list(states=[story.resource.state], target=url)] == [
        "uploads/1"
    ]
    await truck.cleanups.now("uploads/1", reason="test")
    assert (await world.settled())[0] == {1: "kept"}
    assert (await truck.resources.explain(url)).kept
    for each in "uploads/1", url:
        with pytest.raises(garbagetruck.ResourceNotFound, match="is permanent"):
            await truck.resources.hold(each, reason="test")
