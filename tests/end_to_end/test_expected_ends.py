"""Three real nodes delete each file when they said they would, and each client gets the rows that it expects."""

import asyncio
import random
import signal
import time
from pathlib import Path

import grpc
import pytest

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings, InvalidArgument, LeaseRequest, ResourceState
from garbagetruck.v1 import cleanup_pb2, cleanup_pb2_grpc
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.pages import Reader
from tests.support.waiting import eventually

KINDS = ("timer", "ticket", "trial", "grace", "revoked")


async def plant(truck, cluster, rng, kind, name, seconds):
    """Make a file that nobody will touch again, and return its resource's name and its path."""
    path, grace = cluster.files / name, rng.choice((0, 0.5, 1.5))
    if kind == "ticket":
        async with truck.temp_file(grace=grace) as made:
            path = Path(made)
            path.touch()
            await made.hand_over(seconds)
        return next(each for each in [each.name async for each in truck.resources.list()] if path.name in each), path
    path.touch()
    if kind == "trial":
        (cluster.folder / "old.csv").write_text(f"path\n{name}\n")
        flags = f"-n ends --ttl {seconds}s --cleanup 'file:path={{path}}' --name '{{path}}'"
        reader = Reader(cluster.folder, cluster.endpoints)
        await asyncio.to_thread(reader.run, f"garbagetruck resource import old.csv {flags}")
        return name, path
    ttl, grace = (60, seconds) if kind == "grace" else (seconds, grace)
    lease = await truck.acquire(name, ttl=ttl, grace=grace, cleanup=f"file:path={name}")
    if kind != "timer":
        await truck.release(lease.id, on_behalf=kind == "revoked")
    return name, path


async def test_i1_i4_generated_mix_goes_at_its_announced_end(shared, seed):
    """Nothing goes early. How late it goes depends on the machine; the test of the state machine has the exact time."""

    async def follow(kind, name, is_held, seconds):
        name, path = await plant(truck, shared, rng, kind, name, seconds)
        if is_held:
            await truck.resources.hold(name, reason="later", duration=seconds + 4)
        asked_s = time.monotonic()
        end = (await truck.resources.get(name)).expected_end
        assert end.kind == ("hold" if is_held else {"trial": "timer", "revoked": "grace"}.get(kind, kind))
        assert {each.resource: each.expected_end.at_ms async for each in truck.cleanups.preview(within=60)}[
            name
        ] == end.at_ms
        return name, path, asked_s + end.in_ms / 1_000, end.at_ms

    async def is_cleaned():
        return not [each async for each in truck.resources.list()]

    async def watch(name, path, announced_s, at_ms):
        await eventually(lambda: not path.exists(), 60, period_s=0.02)
        return time.monotonic() - announced_s

    rng = random.Random(seed)
    async with garbagetruck.connect(shared.endpoints, namespace="ends", timeout=30) as truck:
        await truck.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=200))
        planted, watches = [], []
        for kind in KINDS:
            planted.append(await follow(kind, f"end-{kind}", rng.random() < 0.3, rng.randint(6, 9)))
            watches.append(asyncio.create_task(watch(*planted[-1])))
        late_s = await asyncio.gather(*watches)
        await eventually(is_cleaned, 30)
        late_ms = [(await truck.resources.get(name)).cleaned_ms - at_ms for name, _, _, at_ms in planted]
    print(f"late by {min(late_s):.3f} to {max(late_s):.3f} s; in cluster time by {min(late_ms)} to {max(late_ms)} ms")
    assert min(late_s) >= 0
    assert min(late_ms) >= 0


async def test_preview_has_timers_only_for_a_client_that_asks(shared):
    async with garbagetruck.connect(shared.endpoints, namespace="previews", timeout=30) as truck:
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=3_600_000))
        for name, ttl in ("soon", "3d"), ("later", "9d"), ("released", "1d"):
            lease = await truck.acquire(name, ttl=ttl, cleanup=f"file:path=preview-{name}", labels={"owner": name})
        await truck.release(lease.id)
        await truck.acquire("bare", ttl="1d")
        async with truck.session(ttl=30) as session, session.lease("in-use", cleanup="file:path=preview-in-use"):
            rows = {each.resource: each async for each in truck.cleanups.preview(within="8d")}
            mine = [each.resource async for each in truck.cleanups.preview(within="8d", labels={"owner": "soon"})]
            async with grpc.aio.insecure_channel(shared.nodes["n1"].api) as channel:
                request = cleanup_pb2.PreviewRequest(namespace="previews", within_ms=8 * 86_400_000)
                old = await cleanup_pb2_grpc.CleanupServiceStub(channel).Preview(request, timeout=30)
        assert (list(rows), mine, [each.resource for each in old.cleanups]) == (
            ["soon", "released"],
            ["soon"],
            ["released"],
        )
        assert (rows["soon"].state, rows["soon"].due_in_ms // 3_600_000) == (ResourceState.LIVE, 72)
        assert (await truck.resources.get("bare")).expected_end.in_ms is None
        for duration in 0, -1, "0s", "4000d":
            with pytest.raises(InvalidArgument):
                await truck.resources.hold("soon", reason="later", duration=duration)
        assert not (await truck.resources.get("soon")).holds


@pytest.fixture
def recording(tmp_path):
    with LocalCluster(tmp_path / "cluster", storage=tmp_path / "storage") as cluster:
        yield cluster


@pytest.mark.long
async def test_i13_bytes_count_once_through_an_election(recording, seed):
    rng = random.Random(seed)
    sizes = {f"sized-{number}": rng.randrange(2_000) for number in range(4_000)}
    for name, size in sizes.items():
        (recording.files / name).write_bytes(bytes(size))
    async with garbagetruck.connect(recording.endpoints, namespace="sized", timeout=60) as truck:
        await truck.namespaces.set(brake=Brake(enabled=False))
        await truck.cleanups.pause()
        requests = [LeaseRequest(resource=name, holder="job", ttl=0.1, cleanup=f"file:path={name}") for name in sizes]
        for first in range(0, len(requests), 1_000):
            await truck.acquire_many(requests[first : first + 1_000])
        leader = await recording.leader()
        await truck.cleanups.resume()
        await eventually(lambda: not (recording.files / "sized-500").exists(), 120, period_s=0.001)
        recording.signal(leader, signal.SIGKILL)
        assert list(recording.files.glob("sized-*")), "the fault came too late"

        async def rows():
            found = (await truck.cleanups.history()).rows
            return len(found) >= len(sizes) and found

        found = await eventually(rows, 300, period_s=1)
        retried = [each async for each in truck.cleanups.list(states=[ResourceState.CLEANED]) if each.attempts > 1]
        (removed,) = [each for each in (await truck.status()).cleanup.removed if each.namespace == "sized"]
    assert retried, "no report was lost"
    assert sorted((each.resource, each.removed_bytes) for each in found) == sorted(sizes.items())
    assert (removed.deleted_bytes + removed.trashed_bytes, removed.unknown_sizes) == (sum(sizes.values()), 0)
