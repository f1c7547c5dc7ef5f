"""A capture is of one moment, whatever is applied between its parts, and costs what was asked for at a time (I3)."""

import random

import pytest

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import BrakeSettings, CleanupSettings, CleanupSpec, Tombstone
from garbagetruck.cluster.machine.records.operations import SetLimits
from garbagetruck.cluster.machine.records.validation import HOLDER_BYTES_MAX, PARAMETER_VALUE_BYTES_MAX, PARAMETERS_MAX
from garbagetruck.cluster.machine.snapshots import loading
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file
from tests.support.sizes import sized
from tests.unit.machine.replicas import NoLateMachines
from tests.unit.machine.walker import Walker


@sized("captures", 12, 100)
def test_i3_capture_ignores_later_writes(captures, seed: int) -> None:
    """Any step may begin a capture. Some are abandoned, and most are read a few rows at a time."""
    rng = random.Random(seed)
    changed = taken = 0
    for _ in range(1 + captures // 25):
        replicas = NoLateMachines()
        walker = Walker(replicas, random.Random(rng.getrandbits(32)))
        walker.begin()
        for _ in range(60):
            walker.step()
        for _ in range(min(captures, 25)):
            machine = replicas.leader
            digest, bytes_then = machine.digest(), list(machine.capture(9))
            capture = machine.capture(9)
            chunks: list[bytes] = []
            pace, rows_max = rng.choice((0, 1, 3)), rng.choice((1, 2, 7))
            for chunk in integrity.chunks(capture, rows_max):
                chunks.append(chunk)
                for _ in range(pace):
                    if rng.random() < 0.3:
                        walker.step()
                if rng.random() < 0.005:
                    break
            else:
                header, state = loading.read(chunks)
                restored = Machine(state)
                assert restored.digest() == header.digest == digest
                assert list(restored.capture(9)) == bytes_then, "the same rows in the same order"
                integrity.check(restored)
                taken += 1
                changed += machine.digest() != digest
            capture.end()
            integrity.check(machine)
            walker.step()
    assert changed > taken // 4, f"seed {seed}: nothing was applied meanwhile, so it proves nothing"


@pytest.mark.parametrize("rows_max", [1, 2, 5, 1_000])
def test_parts_respect_row_limit(rows_max: int) -> None:
    log = MachineDriver().begin()
    for number in range(20):
        log.lease(f"r{number}", cleanup=file(f"f{number}"))
    capture = log.machine.capture(1)
    for lease in list(state_of(log.machine).leases)[:15]:
        log.release(lease)  # what is gone counts like what is there
    parts = []
    while (part := capture.part(rows_max)) is not None:
        assert 0 < len(part.rows) <= rows_max
        parts.append(part)
    _, state = loading.read(part.encoded() for part in parts)
    assert len(state.leases) == 20


def test_view_copies_only_unread_changed_rows() -> None:
    log = MachineDriver().begin()
    first = log.lease("first")
    view = state_of(log.machine).leases.view()
    log.renew(first.id, ttl_ms=20_000)
    log.at_ms += 1
    log.renew(first.id, ttl_ms=30_000)
    assert len(view._saved_rows) == 1
    assert [row.ttl_ms for row in view.read(10)] == [first.ttl_ms]
    log.renew(first.id, ttl_ms=40_000)
    log.release(log.lease("second").id)
    log.release(first.id)
    assert (view._saved_rows, view._gone) == ({}, [])
    assert view.read(10) == []


def test_only_one_capture_is_open_at_a_time() -> None:
    log = MachineDriver().begin()
    capture = log.machine.capture(1)
    with pytest.raises(AssertionError, match="one view"):
        log.machine.capture(1)
    capture.end()
    assert capture.part() is None
    assert list(log.machine.capture(2))
    assert list(log.machine.capture(3)), "one that was read to its end is out of the way"


def test_reused_name_is_captured_in_old_generation() -> None:
    log = MachineDriver().begin(cleanup=CleanupSettings(grace_ms_min=0), brake=BrakeSettings(enabled=False))
    log.release(log.lease("buried", cleanup=file("b")).id)
    log.one(log.reporting(log.claim("buried").token, name="buried"))
    lease = log.lease("again")
    digest = log.machine.digest()
    capture = log.machine.capture(1)
    log.release(lease.id)
    log.lease("again", cleanup=file("a"))
    log.lease("buried")
    header, state = loading.read(integrity.chunks(capture, 1))
    assert header.digest == digest
    assert state.resources["default", "again"].cleanup is None
    assert ("default", "buried") in state.tombstones


@pytest.mark.long
def test_snapshot_of_largest_resources_is_readable() -> None:
    """One client's largest possible resources must not make every node's snapshot unreadable."""
    log = MachineDriver().begin()
    log.one(SetLimits(log.at_ms, "", "ann", history_mib_max=4_096))  # or the sweep would drop tombstones
    parameters = tuple((f"{number:064}", "x" * PARAMETER_VALUE_BYTES_MAX) for number in range(PARAMETERS_MAX))
    for number in range(520):
        cleanup = CleanupSpec("file", parameters, f"file:/{number}")
        log.lease(f"r{number}", cleanup=cleanup)
        tombstone = Tombstone("default", f"t{number}", number, cleanup, (), 1, 2, 1, 0)
        state_of(log.machine).tombstones.put((tombstone.namespace, tombstone.name), tombstone)
    _, state = loading.read(log.machine.capture(1))
    assert [each.name for each in state.resources.values()] == [f"r{number}" for number in range(520)]
    assert len(state.tombstones) == 520


@pytest.mark.long
def test_snapshot_of_many_missing_holders_is_readable() -> None:
    """However many they are, no row of a snapshot names more than some of them."""
    log = MachineDriver().begin()
    state = state_of(log.machine)
    holders = [f"{number:0{HOLDER_BYTES_MAX}}" for number in range(270_000)]
    state.expired_holders["default"] = dict.fromkeys(holders, state.clock_ms)
    state.brake_missing |= {"default": dict.fromkeys(holders), "other": {}}
    _, read = loading.read(log.machine.capture(1))
    assert list(read.expired_holders["default"]) == holders
    assert list(read.brake_missing["default"]) == holders
    assert read.brake_missing["other"] == {}
