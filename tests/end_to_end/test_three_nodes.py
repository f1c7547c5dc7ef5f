"""Three nodes as real processes: leases through every node, and what becomes of them when processes are hurt."""

import asyncio
import signal
import time

import pytest

import garbagetruck
from garbagetruck.client.errors import OutcomeUnknown, Unavailable
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually

RECOVERY_S_MAX = 60.0
"""Far above what is wanted, since the machine that runs this may be busy; what it took is printed."""
KEPT_TTL_S = 4.0
"""Of what must not expire: longer than a busy machine keeps this process from renewing it."""
GRACE_S = 2.0
REFUSED_S_MAX = 3.0


async def test_every_node_takes_renews_and_ends_leases(shared: LocalCluster) -> None:
    for node in shared.nodes.values():
        async with garbagetruck.connect(node.api, timeout=30.0) as truck:
            lease = await truck.acquire(f"uploads/{node.id}", holder="tests", ttl=30.0)
            await truck.renew(lease.id)
            assert (await truck.get_lease(lease.id)).resource == f"uploads/{node.id}"
            await truck.release(lease.id)
    digests = await shared.digests_by_index(wanted=3)
    assert all(len(set(at_index.values())) == 1 for at_index in digests.values()), "I3: one state at one index"


@pytest.mark.long
async def test_i4_only_unrenewed_file_is_removed(shared: LocalCluster) -> None:
    kept, orphan = shared.files / "renewed", shared.files / "orphan"
    orphan.write_text("nobody's")
    async with garbagetruck.connect(shared.endpoints, timeout=30.0) as truck:
        cleanup = garbagetruck.Cleanup("file", path="renewed")
        one = await truck.acquire("renewed", holder="a", ttl=KEPT_TTL_S, cleanup=cleanup)
        await truck.acquire("orphan", holder="b", ttl=1.5, cleanup=garbagetruck.Cleanup("file", path="orphan"))
        kept.write_text("in use")
        began_s, removed_s = time.monotonic(), 0.0
        while not removed_s or time.monotonic() - began_s < KEPT_TTL_S + GRACE_S + 1:
            assert time.monotonic() - began_s < 60, "the orphan was not removed"
            await truck.renew(one.id)
            await asyncio.sleep(0.3)
            if not removed_s and not orphan.exists():
                removed_s = time.monotonic() - began_s
        print(f"removed {removed_s:.2f} s after its lease was acquired for 1.5 s")
        assert kept.read_text() == "in use"


async def test_killed_leader_rejoins_with_same_state(shared: LocalCluster) -> None:
    """I2, I3: what was acknowledged survives, and the node that comes back has the others' state."""
    leader = await shared.leader()
    async with garbagetruck.connect(shared.endpoints, timeout=30.0) as truck:
        before = [await truck.acquire(f"before/{number}", holder="tests", ttl=600.0) for number in range(20)]
        shared.signal(leader, signal.SIGKILL)
        killed_s = time.monotonic()
        await truck.acquire("after", holder="tests", ttl=60.0, timeout=RECOVERY_S_MAX)
        print(f"the next success came {time.monotonic() - killed_s:.3f} s after kill -9 of the leader")
        for lease in before:
            assert (await truck.get_lease(lease.id)).remaining > 300
    assert await shared.leader(not_=leader) != leader
    shared.serve(leader)
    await shared.until_all_serve()
    digests = await shared.digests_by_index(wanted=3)
    assert all(len(set(at_index.values())) == 1 for at_index in digests.values())


async def test_sigterm_drains_and_hands_leadership_over(shared: LocalCluster) -> None:
    leader = await shared.leader()
    others = ",".join(node.api for node in shared.nodes.values() if node.id != leader)
    async with garbagetruck.connect(others, timeout=30.0) as truck:
        await truck.acquire("before the drain", holder="tests", ttl=60.0)
        logged = len(shared.log_of(leader))
        shared.signal(leader, signal.SIGTERM)
        longest_s, number = 0.0, 0
        while shared.nodes[leader].alive:
            number += 1
            began_s = time.monotonic()
            await truck.acquire(f"during/{number}", holder="tests", ttl=60.0, timeout=RECOVERY_S_MAX)
            longest_s = max(longest_s, time.monotonic() - began_s)
            await asyncio.sleep(0.02)
    print(f"{number} leases were acquired meanwhile, the slowest in {longest_s * 1000:.0f} ms")
    assert shared.log_of(leader)[-1]["event"] == "stopped"
    assert "leadership_handed_over" in [line["event"] for line in shared.log_of(leader)[logged:]]
    assert await shared.leader(not_=leader) != leader


@pytest.mark.long
async def test_i1_i7_frozen_leader_spares_renewed_leases(
    shared: LocalCluster,
) -> None:
    leader = await shared.leader()
    others = ",".join(node.api for node in shared.nodes.values() if node.id != leader)
    async with garbagetruck.connect(others, timeout=30.0) as truck:
        leases = []
        for number in range(10):
            cleanup = garbagetruck.Cleanup("file", path=f"busy-{number}")
            leases.append(await truck.acquire(f"busy/{number}", holder=f"h{number}", ttl=KEPT_TTL_S, cleanup=cleanup))
            (shared.files / f"busy-{number}").write_text("in use")
        ids = [lease.id for lease in leases]
        logged = len(shared.log_of(leader))
        shared.signal(leader, signal.SIGSTOP)
        stopped_s = time.monotonic()
        continued = False
        while time.monotonic() - stopped_s < 2 * (KEPT_TTL_S + GRACE_S + 1):
            if not continued and time.monotonic() - stopped_s > KEPT_TTL_S + GRACE_S + 1:
                shared.signal(leader, signal.SIGCONT)
                continued = True
            await truck.renew(ids, timeout=RECOVERY_S_MAX)
            await asyncio.sleep(0.3)
        for lease in leases:
            assert (await truck.get_lease(lease.id)).remaining > 0
    assert all((shared.files / f"busy-{number}").exists() for number in range(10))
    assert "node_died" not in [line["event"] for line in shared.log_of(leader)[logged:]]


@pytest.mark.long
async def test_i2_killing_all_nodes_loses_no_acked_lease(shared: LocalCluster) -> None:
    async with garbagetruck.connect(shared.endpoints, timeout=30.0) as truck:
        leases = [await truck.acquire(f"before all/{number}", holder="tests", ttl=60.0) for number in range(50)]
    for node_id in shared.nodes:
        shared.signal(node_id, signal.SIGKILL)
    for node_id in shared.nodes:
        shared.serve(node_id)
    await shared.until_all_serve()
    async with garbagetruck.connect(shared.endpoints, timeout=30.0) as truck:
        for lease in leases:
            found = await truck.get_lease(lease.id)
            assert found.fencing_token == lease.fencing_token
            assert found.remaining > 0


@pytest.mark.long
async def test_nodes_survive_killed_supervisor(cluster: LocalCluster) -> None:
    cluster.kill_supervisor()
    async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
        await truck.acquire("still", holder="tests", ttl=60.0)
    with pytest.raises(AssertionError, match="has live processes"):
        cluster.start()
    for node_id in cluster.nodes:
        cluster.signal(node_id, signal.SIGTERM)
    await eventually(lambda: cluster.processes() == [])


async def test_i7_i8_leader_without_quorum_cleans_nothing(
    shared: LocalCluster,
) -> None:
    leader = await shared.leader()
    followers = [node_id for node_id in shared.nodes if node_id != leader]
    async with garbagetruck.connect(shared.nodes[leader].api, timeout=30.0) as truck:
        busy = garbagetruck.Cleanup("file", path="busy")
        lease = await truck.acquire("busy", holder="tests", ttl=KEPT_TTL_S, cleanup=busy)
        (shared.files / "busy").write_text("in use")
        for node_id in followers:
            shared.signal(node_id, signal.SIGSTOP)
        stopped_s = time.monotonic()
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await truck.acquire("late", holder="tests", ttl=60.0, timeout=REFUSED_S_MAX)
        print(
            f"it was refused after {time.monotonic() - stopped_s:.2f} s, of {REFUSED_S_MAX} s that the caller would have waited"
        )
        await shared.until_status(leader, lambda status: not status.healthy and status.leader_id == "")
        # Longer than the lease and the grace.
        await asyncio.sleep(max(0.0, KEPT_TTL_S + GRACE_S + 1 - (time.monotonic() - stopped_s)))
        assert (shared.files / "busy").exists()
        for node_id in followers:
            shared.signal(node_id, signal.SIGCONT)
        await truck.renew(lease.id, ttl=600.0, timeout=RECOVERY_S_MAX)
        assert (await truck.get_lease(lease.id)).remaining > KEPT_TTL_S
    await shared.until_all_serve()
    digests = await shared.digests_by_index(wanted=2)
    assert all(len(set(at_index.values())) == 1 for at_index in digests.values())
