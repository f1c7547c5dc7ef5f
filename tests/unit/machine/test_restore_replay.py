"""I9: a starting node builds an incarnation's first state from a snapshot and the entries after it."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import override
from unittest.mock import patch
from zlib import crc32

import msgspec
import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.lost_writes.lost_ttls import longest_ttl_by_namespace, ttls_in_state
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.reads.queries import Queries
from garbagetruck.cluster.machine.records import LaterEntry, Succession
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.snapshots import capturing, chunk_format
from garbagetruck.cluster.machine.snapshots.inspecting import Inspection
from garbagetruck.cluster.machine.state import State
from tests.support import integrity
from tests.support.integrity import check, state_of
from tests.support.machine_driver import MachineDriver, file
from tests.support.sizes import sized
from tests.unit.machine.replicas import FOUNDER, NoLateMachines
from tests.unit.machine.walker import Walker

NEXT = Succession(2, (FOUNDER,), "the storage", "5f0c" * 8, left_out_ttl_ms=7)


@dataclass
class Recorded(NoLateMachines):
    """Keeps what is written."""

    payloads: list[bytes] = field(default_factory=list)

    @override
    def _write_bytes(self, payload: bytes) -> Applied:
        self.payloads.append(payload)
        return super()._write_bytes(payload)

    @override
    def restore(self) -> None:
        """Not here: what it does is in no entry."""


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


def told(chunks: Sequence[bytes], later: Sequence[LaterEntry], succession: Succession = NEXT) -> list[bytes]:
    """What a restore writes."""
    opening = restoring.encode_header(chunk_format.decode_header(chunks[0]), 99, 3, succession)
    behind = [restoring.encode_later_entries([each]) for each in later]
    return [opening, *chunks, *behind, restoring.encode_end_marker(len(behind))]


def test_succession_has_only_the_fields_that_older_versions_read(log):
    chunks = list(capturing.write(state_of(log.machine), 1, 1))
    with patch.object(chunk_format, "encode_chunk") as frame:
        told(chunks, [])
    (header,) = msgspec.to_builtins(frame.call_args_list[0].args[1])
    assert len(header["succession"]) == 5


def later(payloads: Sequence[bytes], first_index: int = 1) -> list[LaterEntry]:
    return [LaterEntry(index, payload) for index, payload in enumerate(payloads, start=first_index)]


@sized("histories", 2, 16)
def test_i3_i9_rebuilt_state_matches_direct_restore(histories, seed: int) -> None:
    """Random histories, cut at random: what comes before is in the snapshot, what comes after is applied."""
    rng = random.Random(seed)
    for _ in range(histories):
        replicas = Recorded()
        walker = Walker(replicas, random.Random(rng.getrandbits(32)))
        walker.begin()
        for _ in range(rng.randrange(80)):
            walker.step()
        chunks = list(capturing.write(state_of(replicas.leader), 7, 1))
        done = len(replicas.payloads)
        for _ in range(rng.randrange(80)):
            walker.step()
        wanted = replace(NEXT, incarnation=replicas.leader.incarnation + 1)
        written = told(chunks, later(replicas.payloads[done:]), wanted)
        former, succession = restoring.read_without_finishing_restore(written)
        assert succession == wanted
        assert Machine(former).digest() == replicas.leader.digest()
        begun = Machine(restoring.read(written))
        check(begun)
        begin_incarnation(state_of(replicas.leader), wanted)
        assert begun.digest() == replicas.leader.digest()


def test_replays_from_first_entry_without_snapshot(log: MachineDriver) -> None:
    log.lease("r")
    state = restoring.read(told(list(capturing.write(State(), 0, 0)), later(log.payloads)))
    assert (len(state.leases), state.incarnation, state.cleanups_paused) == (1, 2, True)


def test_i9_unserved_restore_can_be_restored_again(log: MachineDriver) -> None:
    log.lease("r")
    first = told(list(capturing.write(state_of(log.machine), 7, 1)), [])
    state = restoring.read(told(first, [], replace(NEXT, incarnation=3)))
    assert (len(state.leases), state.incarnation) == (1, 3)


def test_entry_marked_to_skip_is_skipped(log: MachineDriver) -> None:
    chunks = list(capturing.write(state_of(log.machine), 7, 1))
    done = len(log.payloads)
    log.lease("r")
    payload = log.payloads[done]
    state = restoring.read(told(chunks, [LaterEntry(8, b"", crc32(payload))]))
    assert (len(state.leases), state.skipped) == (0, ((8, crc32(payload)),))


def test_older_node_raises_format_too_new(log: MachineDriver) -> None:
    with pytest.raises(
        FormatTooNew, match=f"snapshot has format {Features.successions.level}, but this node reads formats up to 5"
    ):
        restoring.read(told(list(capturing.write(state_of(log.machine), 7, 1)), []), Features.successions.level - 1)


def test_an_entry_that_cannot_be_applied_is_named(log: MachineDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    chunks = list(capturing.write(state_of(log.machine), 7, 1))
    done = len(log.payloads)
    log.lease("r")
    written = told(chunks, later(log.payloads[done:], 8))
    monkeypatch.setattr(State, "add_lease", lambda _self, _lease: 1 // 0)
    with pytest.raises(Unreadable, match=rf"entry 8:{crc32(log.payloads[done]):08x} .*node\.skip_entries"):
        restoring.read(written)


def test_i2_memory_error_is_not_blamed_on_entry(log: MachineDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    """Skipping the entry would lose its leases."""
    chunks = list(capturing.write(state_of(log.machine), 7, 1))
    done = len(log.payloads)
    log.lease("r")
    written = told(chunks, later(log.payloads[done:], 8))

    def add_lease(*_: object) -> None:
        raise MemoryError

    monkeypatch.setattr(State, "add_lease", add_lease)
    with pytest.raises(MemoryError):
        restoring.read(written)


def test_damage_is_noticed(log: MachineDriver) -> None:
    inner = list(capturing.write(state_of(log.machine), 7, 1))
    done = len(log.payloads)
    log.lease("r")
    chunks = told(inner, later(log.payloads[done:], 8))
    count = len(inner)
    for spoilt in (
        chunks[:1],
        chunks[:-1],
        [*chunks, chunks[-1]],
        [*chunks[: count + 1], *chunks[count + 2 :]],
        [*chunks[:count], *chunks[count + 1 :]],
        [chunks[0], *chunks],
        chunks[1:],
        told(inner, [], replace(NEXT, incarnation=1)),
        told(list(capturing.write(State(), 0, 0)), []),
    ):
        with pytest.raises(Unreadable):
            restoring.read(spoilt)


@sized("histories", 3, 16)
def test_inspection_matches_loaded_state(histories, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(histories):
        walker = Walker(NoLateMachines(), random.Random(rng.getrandbits(32)))
        walker.begin()
        for _ in range(rng.randrange(120)):
            walker.step()
        state = state_of(walker.replicas.leader)
        found = Inspection()
        for part in capture_in_parts(state, rng.choice((1, 3, 1_000))):
            found.add(part)
        found.finish()
        assert (found.holds, found.longest_ttls) == (
            Queries(state).count_totals(),
            longest_ttl_by_namespace(ttls_in_state(state)),
        )


def test_inspection_detects_damage(log: MachineDriver) -> None:
    for number in range(5):
        log.lease(f"r{number}", cleanup=file(f"f{number}"))
    chunks = list(capture_in_parts(state_of(log.machine), 2))
    for spoilt in ([], chunks[:-1], [*chunks, chunks[-1]], chunks[1:], [*chunks[:-2], chunks[-1]]):
        found = Inspection()
        with pytest.raises(Unreadable):  # noqa: PT012  # whichever notices
            for chunk in spoilt:
                found.add(chunk)
            found.finish()
    found = Inspection()
    lease = MachineDriver().begin()
    lease.lease("another")
    others = list(capture_in_parts(state_of(lease.machine), 2))
    for chunk in [chunks[0], *others[1:]]:
        found.add(chunk)
    with pytest.raises(Unreadable, match="digest"):
        found.finish()


def capture_in_parts(state: State, rows_max: int) -> list[bytes]:
    return list(integrity.chunks(capturing.Capture(state, 7, 1), rows_max))
