"""Snapshots outside the nodes, asked for through the command line of a real cluster, and left behind by a node that
leaves.
"""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import garbagetruck
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster, steady_cluster

PATIENCE_S = 60.0


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three nodes with a storage in a folder."""
    folder = tmp_path_factory.mktemp("stored") / "cluster"
    with steady_cluster(folder, storage=folder / "storage") as local:
        yield local


@pytest.fixture
def run(stored):
    """Returns what `garbagetruck snapshot ... -o json` prints."""

    def run(*arguments, exits=0):
        out, error = Line(stored)("snapshot", *arguments, "-o", "json", exits=exits)
        return json.loads(out) if out else error

    return run


@pytest.mark.long
async def test_snapshot_verifies_online_and_offline(stored, run) -> None:
    async with garbagetruck.connect(stored.endpoints, timeout=PATIENCE_S) as truck:
        for number in range(20):
            await truck.acquire(f"r/{number}", holder="tests", ttl=600.0)
    await stored.until_status("n3", lambda status: status.leases == 20)

    def ask() -> None:
        at = ["--endpoints", stored.nodes["n1"].api, "--timeout", "30s"]
        taken = run("create", "--node", "n3", "--request-id", "mine", *at)
        assert taken["node_id"] == "n3"
        assert run("create", "--node", "n3", "--request-id", "mine", *at) == taken, "I6: it is one snapshot"
        assert run("create", "--node", "n9", *at, exits=4).count("no member 'n9'") == 1
        (listed,) = [each for each in run("list", *at)["snapshots"] if each["snapshot_id"] == taken["snapshot_id"]]
        assert listed == taken
        (checked,) = run("verify", taken["snapshot_id"], *at)["snapshots"]
        assert (checked["damage"], checked["bytes_verified"], checked["leases"]) == ("", taken["size_bytes"], None)
        (read,) = run("verify", taken["snapshot_id"], "--from", str(stored.folder / "storage"))["snapshots"]
        assert (read["damage"], read["leases"], read["resources"]) == ("", 20, 20)
        damage(stored.folder / "storage", taken["snapshot_id"])
        for place in (at, ["--from", str(stored.folder / "storage")]):
            (broken,) = run("verify", taken["snapshot_id"], *place, exits=1)["snapshots"]
            assert "is damaged" in broken["damage"]
        assert "SNAPSHOT_NOT_FOUND" in run("verify", "nonsense", *at, exits=4)

    await asyncio.to_thread(ask)


def damage(storage: Path, snapshot_id: str) -> None:
    (path,) = storage.glob(f"cluster-*/snapshots/{snapshot_id}.snap")
    content = bytearray(path.read_bytes())
    content[-100] ^= 1
    path.write_bytes(content)


async def test_i10_leader_hands_over_before_last_snapshot(stored, run) -> None:
    leaving = stored.nodes[await stored.leader()]
    await asyncio.to_thread(run, "create", "--endpoints", leaving.api, "--timeout", "30s")
    async with garbagetruck.connect(stored.endpoints, timeout=PATIENCE_S) as truck:
        await truck.acquire("the last", holder="tests", ttl=600.0)
    leases = (await stored.status(leaving.id)).leases
    await stored.drain(leaving.id)
    events = [line["event"] for line in stored.log_of(leaving.id)]
    drained = events[events.index("draining") :]
    assert "not_archived_at_the_end" not in drained

    # Every node also copies a snapshot at a random moment of its first minute.
    assert "snapshot_copied" in drained[drained.index("leadership_handed_over") :]
    storage = "--from", str(stored.folder / "storage")
    listed = (await asyncio.to_thread(run, "list", *storage))["snapshots"]
    newest = next(each for each in listed if each["node_id"] == leaving.id)
    assert newest["taken_at"]
    (read,) = (await asyncio.to_thread(run, "verify", newest["snapshot_id"], *storage))["snapshots"]
    assert read["leases"] == leases
