"""A replica that fails, or cannot start, reports that once and does not retry."""

import asyncio
import socket
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from garbagetruck.cluster.raft.errors import JournalDamaged, LogStopped
from garbagetruck.cluster.raft.log import Entry, Role
from garbagetruck.cluster.raft.pysyncobj import Consensus
from garbagetruck.cluster.raft.snapshots.taking import SnapshotSchedule
from tests.integration.raft.replicas import IDS, Bell, Recorder, Trio, trio

# A failing node may leak a connection that it had just accepted. A real process exits at that point.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


def raft_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("raft-")]


async def test_raft_thread_failure_is_fatal_without_retry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hazard 9."""
    attempts = []

    def explode(index: int, payload: bytes) -> Entry:
        if threading.current_thread().name != f"raft-{victim}":
            return Entry(index, payload)
        attempts.append(payload)
        raise ZeroDivisionError("an entry could not be taken")

    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        victim = next(node_id for node_id in IDS if node_id != leader)
        monkeypatch.setattr("garbagetruck.cluster.raft.pysyncobj.Entry", explode)
        recorder = nodes.recorders[victim]
        nodes.propose(leader, b"a", b"b")
        await nodes.bell.until(lambda: bool(recorder.fatal))
        (error,) = recorder.fatal
        assert isinstance(error, ZeroDivisionError)
        with pytest.raises(LogStopped):
            nodes.replicas[victim].propose(b"c", term=1)
        await nodes.applied(b"b", by=[leader])
        await nodes.stop(victim)
        assert f"raft-{victim}" not in raft_threads()
        assert len(attempts) == 1
        assert recorder.entries == []
        recorder.fatal.clear()


def test_plain_pysyncobj_retries_failed_entry() -> None:
    attempts = []

    class Explosive(SyncObj):
        @replicated
        def append(self, payload: bytes) -> None:
            attempts.append(payload)
            raise ZeroDivisionError

    alone = Explosive(
        Node("n1"), [], conf=SyncObjConf(autoTick=False, raftMinTimeout=0.31), transport=Transport(*[None] * 3)
    )
    while not alone._isLeader():
        alone.doTick(0.01)
    alone._applyCommand(b"\0a", None)
    for _ in range(20):
        try:
            alone.doTick()
        except ZeroDivisionError:
            continue
    assert len(attempts) >= 3


async def test_listener_failure_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        victim = next(node_id for node_id in IDS if node_id != leader)
        recorder = nodes.recorders[victim]
        heard = []

        def fail(entries: Sequence[Entry], applied_index: int) -> None:
            heard.append(applied_index)
            raise ZeroDivisionError("the machine broke")

        monkeypatch.setattr(recorder, "on_entries", fail)
        nodes.propose(leader, b"a")
        await nodes.bell.until(lambda: bool(recorder.fatal))
        nodes.propose(leader, b"b")
        await nodes.applied(b"b", by=[leader])
        await nodes.stop(victim)
        assert [str(error) for error in recorder.fatal] == ["the machine broke"]
        assert len(heard) == 1
        recorder.fatal.clear()


async def test_raft_loop_callback_failure_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop would only log the exception, and the node would continue without the callback's effect."""
    monkeypatch.setattr(SnapshotSchedule, "keep_from", lambda *_: 1 / 0)
    async with trio(tmp_path, starting=["n1"]) as nodes:
        fatal = nodes.recorders["n1"].fatal
        nodes.replicas["n1"].cursor.keep_from(1, 1)
        await nodes.bell.until(lambda: bool(fatal))
        assert isinstance(fatal.pop(), ZeroDivisionError)


async def test_a_port_in_use_is_reported_at_once(tmp_path: Path) -> None:
    nodes = Trio(tmp_path)
    with socket.create_server(("127.0.0.1", nodes.members_as_seen_by("n1")[0].port)):
        replica = nodes.make("n1")
        recorder = Recorder(Bell())
        with pytest.raises(OSError, match="Address already in use"):
            await replica.start(recorder)
    assert raft_threads() == []
    assert recorder.fatal == []
    with pytest.raises(LogStopped):
        replica.propose(b"x", term=1)


async def test_a_damaged_journal_is_reported_at_once(tmp_path: Path) -> None:
    nodes = Trio(tmp_path)
    await nodes.start("n1")
    await nodes.stop("n1")
    (segment,) = (nodes.folder("n1") / "journal").iterdir()
    content = bytearray(segment.read_bytes())
    content[20] ^= 1
    segment.write_bytes(content)
    with pytest.raises(JournalDamaged) as caught:
        await nodes.start("n1")
    assert (caught.value.path, caught.value.offset) == (segment, 0)
    assert raft_threads() == []


async def test_cancelled_start_leaves_no_thread(tmp_path: Path) -> None:
    nodes = Trio(tmp_path)
    replica = nodes.make("n1")
    start = asyncio.create_task(replica.start(Recorder(Bell())))
    await asyncio.sleep(0)
    start.cancel()
    with pytest.raises(asyncio.CancelledError):
        await start
    assert raft_threads() == []


async def test_single_node_elects_itself(tmp_path: Path) -> None:
    nodes = Trio(tmp_path)
    members = nodes.members_as_seen_by("n1")
    nodes.members_as_seen_by = lambda node_id: members[:1]
    replica = await nodes.start("n1", founders=["n1"])
    await nodes.bell.until(lambda: replica.status.role is Role.LEADER)
    nodes.propose("n1", b"a")
    await nodes.applied(b"a")
    assert (await replica.confirm()).term == replica.status.term
    assert not await replica.transfer_leadership()
    await nodes.stop("n1")


def test_the_product_has_one_replicated_method() -> None:
    """Hazard 10."""
    assert [name for name, member in vars(Consensus).items() if getattr(member, "replicated", False)] == [
        "append_v0",
        "append",
    ]
