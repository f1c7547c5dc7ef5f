"""What the log takes snapshots of: a moment of the machine, and the same machine made from it."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from operator import call
from typing import override

import pytest

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.snapshots.capturing import Capture as MachineCapture
from garbagetruck.cluster.machine.snapshots.capturing import Part
from garbagetruck.cluster.raft.errors import SnapshotUnfit, StateTooNew
from garbagetruck.cluster.replication import machine_snapshots
from garbagetruck.cluster.replication.machine_snapshots import MachineSnapshots
from tests.unit.replication.rig import Rig, acquire, turns


class AtOnce(Executor):
    """Has done what it is given when it takes it."""

    @override
    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        done: Future[T] = Future()
        done.set_result(fn(*args, **kwargs))
        return done


@pytest.fixture
def executor() -> Iterator[Executor]:
    with ThreadPoolExecutor(1) as executor:
        yield executor


@pytest.fixture
async def snapshots(rig: Rig, executor: Executor, monkeypatch: pytest.MonkeyPatch) -> MachineSnapshots:
    monkeypatch.setattr(machine_snapshots, "PIECE_BYTES", 50)  # so that no piece is a chunk
    await rig.lead()
    await rig.queue.submit([acquire(number) for number in range(100)], timeout_s=20)
    return MachineSnapshots(rig.machine, rig.applier, executor, call)


async def test_i3_snapshot_holds_state_at_capture_time(rig: Rig, snapshots: MachineSnapshots) -> None:
    index, digest = rig.applier.applied_index, rig.machine.digest()
    capture = snapshots.capture()
    assert capture.index == index
    pieces = [await anext(capture.chunks)]
    await rig.queue.submit([acquire(number) for number in range(100, 150)], timeout_s=20)
    pieces += [piece async for piece in capture.chunks]
    assert max(map(len, pieces)) == 50
    restored = Machine()
    restored.restore(snapshots.decode(iter(pieces)))
    assert restored.digest() == digest != rig.machine.digest()


async def test_new_capture_works_after_abandoned_one(snapshots: MachineSnapshots) -> None:
    capture = snapshots.capture()
    await anext(capture.chunks)
    await capture.chunks.aclose()
    capture.close()
    snapshots.capture().close()
    assert [piece async for piece in snapshots.capture().chunks]


async def test_capture_yields_to_loop_between_parts(
    rig: Rig, snapshots: MachineSnapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    turn, looked = 0, list[int]()
    look = MachineCapture.part

    def looking(capture: MachineCapture, rows_max: int) -> Part | None:
        looked.append(turn)
        return look(capture, rows_max)

    async def count() -> None:
        nonlocal turn
        while True:
            turn += 1
            await asyncio.sleep(0)

    monkeypatch.setattr(machine_snapshots, "PART_ROWS", 10)
    monkeypatch.setattr(MachineCapture, "part", looking)
    counting = asyncio.create_task(count())
    at_once = MachineSnapshots(rig.machine, rig.applier, AtOnce(), call)
    assert [piece async for piece in at_once.capture().chunks]
    counting.cancel()
    assert len(looked) > 20
    assert len(set(looked)) == len(looked)


async def test_long_snapshot_pauses_between_work_slices(rig, snapshots, monkeypatch):
    async def take(adapter):
        return [piece async for piece in adapter.capture().chunks]

    resting, whole = [], await take(snapshots)
    monkeypatch.setattr(machine_snapshots, "WORK_S_MAX", 0)
    taking = asyncio.create_task(take(MachineSnapshots(rig.machine, rig.applier, AtOnce(), resting.append)))
    await turns(100)
    assert len(resting) == 1

    while resting:
        resting.pop()()
        await turns()
    assert await taking == whole


@pytest.mark.parametrize("kept", [0, 1, 7, 60, -1])
async def test_truncated_snapshot_is_rejected(snapshots: MachineSnapshots, kept: int) -> None:
    content = b"".join([piece async for piece in snapshots.capture().chunks])
    with pytest.raises(SnapshotUnfit):
        snapshots.decode(iter([content[:kept]]))


async def test_corrupt_snapshot_is_rejected(snapshots: MachineSnapshots) -> None:
    content = bytearray(b"".join([piece async for piece in snapshots.capture().chunks]))
    for offset in range(0, len(content), 37):
        spoilt = bytearray(content)
        spoilt[offset] ^= 4
        with pytest.raises(SnapshotUnfit):
            snapshots.decode(iter([bytes(spoilt)]))


async def test_applier_advances_to_restored_index(rig: Rig, snapshots: MachineSnapshots) -> None:
    pieces = [piece async for piece in snapshots.capture().chunks]
    index, digest = rig.applier.applied_index, rig.machine.digest()
    other = Rig()
    waiting = other.applier.wait_applied(index)
    other.applier.on_restored(snapshots.decode(iter(pieces)), index)
    await waiting
    assert (other.applier.applied_index, other.machine.digest()) == (index, digest)
    with pytest.raises(AssertionError, match="must not be older"):
        other.applier.on_restored(snapshots.decode(iter(pieces)), index - 1)


async def test_newer_format_raises_state_too_new(rig: Rig, snapshots: MachineSnapshots, executor: Executor) -> None:
    rig.machine.skip(5, 7)
    pieces = [piece async for piece in snapshots.capture().chunks]
    lower = MachineSnapshots(Machine(level=1), rig.applier, executor, call)
    with pytest.raises(StateTooNew, match="snapshot has format 2, but this node reads formats up to 1; set node"):
        lower.decode(iter(pieces))
