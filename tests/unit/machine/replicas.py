"""Applies each batch to several machines, compares them, and checks what clients were promised.

- `leader` and `twin` get the same bytes (I3).
- `without_refusals` gets only the accepted operations, and must reach the same state (I11).
- The `late` machines were loaded from a snapshot along the way, and agree from then on (I3).
"""

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import override

from msgspec.structs import replace

from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import Succession, codec
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import Batch, Operation
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support import integrity
from tests.support.machine_driver import MEMBER
from tests.unit.machine.promises import Key, Promises

FOUNDER = replace(MEMBER, feature_level=2)
"""Of an incarnation that a restore began."""
LATE_ONES_MAX = 3
PROPOSER = "n1"
TWIN_READ_EVERY = 16
"""Reading a digest makes the tables catch up. A node does that only now and then, and so does the twin."""


@dataclass
class Replicas:
    leader: Machine = field(default_factory=Machine)
    twin: Machine = field(default_factory=Machine)
    without_refusals: Machine = field(default_factory=Machine)
    late: deque[Machine] = field(default_factory=lambda: deque(maxlen=LATE_ONES_MAX))
    promises: Promises = field(default_factory=Promises)
    sequence: int = 0
    unix_ms: int = 0
    """The time of day in the next batches. It must end nothing (I7)."""
    ended: Counter[int] = field(default_factory=Counter)
    """How many endings each generation has had."""
    asked_again: set[int] = field(default_factory=set)
    """The generations that a restore or an erasure sends back to their first cleanup, which may then end again."""

    def write(self, epoch: int, at_ms: int, *operations: Operation) -> Applied:
        self.sequence += 1
        batch = Batch(LEVEL_NEWEST, epoch, at_ms, PROPOSER, self.sequence, operations, self.unix_ms)
        owed, digest = self._owed(), self.leader.digest()
        applied = self._write_bytes(self._encoded(batch))
        if applied.refused is not None:
            assert self.leader.digest() == digest, "I11: a refused batch changes nothing, not even the clock"
            return applied
        assert (applied.proposer, applied.sequence, applied.epoch) == (PROPOSER, self.sequence, epoch)
        self._note_promises(batch, applied, owed)
        self._check_endings(applied, owed)
        self._apply_accepted(batch, applied)
        integrity.check(self.leader)
        return applied

    def restore(self, succession: Succession | None = None) -> None:
        """Begin the next incarnation on every machine."""
        self.promises.restored(self.leader.clock_ms)
        succession = succession or Succession(self.leader.incarnation + 1, (FOUNDER,), source="a test")
        for machine in (self.leader, self.twin, self.without_refusals, *self.late):
            begin_incarnation(integrity.state_of(machine), succession)
            assert machine.digest() == self.leader.digest(), "I3: one state, restored in two ways"
        self._note_asked_again()
        integrity.check(self.leader)

    def _note_asked_again(self) -> None:
        resources = integrity.state_of(self.leader).resources.values()
        self.asked_again.update(each.generation for each in resources if each.restored and self.ended[each.generation])

    def add_late_machine(self) -> None:
        self.late.append(integrity.restored(self.leader))
        assert self.late[-1].digest() == self.leader.digest()
        integrity.check_erasures(integrity.state_of(self.late[-1]))

    def _encoded(self, batch: Batch) -> bytes:
        return codec.encode_batch(batch)

    def _write_bytes(self, payload: bytes) -> Applied:
        applied = self.leader.apply(payload)
        for other in (self.twin, *self.late):
            assert other.apply(payload) == applied, "I3: the same entry, another outcome"
            if other is not self.twin or not self.sequence % TWIN_READ_EVERY:
                assert other.digest() == self.leader.digest(), "I3: the same history, another state"
            assert other.has_sweep_backlog() == self.leader.has_sweep_backlog()
        return applied

    def _apply_accepted(self, batch: Batch, applied: Applied) -> None:
        def has_effect(outcome):
            return not isinstance(outcome, Refused) or ("in_doubt", "yes") in outcome.metadata

        pairs = zip(batch.operations, applied.outcomes, strict=True)
        kept = [operation for operation, outcome in pairs if has_effect(outcome)]
        said = self.without_refusals.apply(self._encoded(replace(batch, operations=tuple(kept))))
        assert said.outcomes == tuple(filter(has_effect, applied.outcomes))
        assert self.without_refusals.digest() == self.leader.digest(), "I11: a refusal left a trace"

    def _note_promises(self, batch: Batch, applied: Applied, owed: dict[Key, int]) -> None:
        for asked, outcome in zip(batch.operations, applied.outcomes, strict=True):
            self.promises.note(self.leader, asked, outcome)
        self.promises.note_endings(applied.endings)
        self.promises.check_leases(self.leader)
        self.promises.check_erasures(self.leader)
        self.promises.check_steps(self.leader, integrity.state_of(self.leader).resources.values())
        self.promises.check_owed(owed, self._owed())

    def _check_endings(self, applied: Applied, owed: dict[Key, int]) -> None:
        self._note_asked_again()
        self.asked_again |= self.promises.marked
        for each in applied.endings:
            is_next = each.step == self.ended[each.generation]
            assert is_next or each.generation in self.asked_again, "each cleanup ends once, in order"
            self.ended[each.generation] += 1
        steps = {each.generation: each.step for each in integrity.state_of(self.leader).resources.values()}
        assert all(self.ended[each] == step for each, step in steps.items() if each not in self.asked_again)
        gone = {*owed.values()} - {*steps} - self.promises.marked
        assert all(self.ended[each] for each in gone), "a resource left without an ending"

    def _owed(self) -> dict[Key, int]:
        resources = integrity.state_of(self.leader).resources
        return {
            key: each.generation
            for key, each in resources.items()
            if each.cleanup is not None and not each.only_protects
        }


class NoLateMachines(Replicas):
    """Replicas without late machines: they need captures, and only one capture runs at a time."""

    @override
    def add_late_machine(self) -> None:
        return
