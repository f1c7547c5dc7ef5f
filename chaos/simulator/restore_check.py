"""Checks that a restored cluster deletes nothing without an operator's decision (I9).

The check starts a cluster's state machine from a restored state, using the product's code, and runs it for the longest
TTL. Every lease without a session must have its full TTL again. Nothing may be cleaned, even after an operator has
resumed cleanups and the longest TTL has passed once more. Every keep must still be remembered (I14).
"""

from collections.abc import Callable, Iterator

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import LeaseFilter
from garbagetruck.cluster.machine.records import LeaseState, MemberRecord, Succession, codec
from garbagetruck.cluster.machine.records.features import required_batch_format
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import Batch, EnterEpoch, Operation, ResumeCleanups
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.state import State

FOUNDER = MemberRecord(
    "n9", "127.0.0.1:1009", "127.0.0.1:2009", "127.0.0.1:9", "", "disk-n9", LEVEL_NEWEST, "127.0.0.1:3009"
)
STEP_MS = 1_000
STEPS_MAX = 20
PAGE = 1_000


class RestoreCheck:
    """Checks a cluster state that was restored from a backup, and calls `fail` for each violation.

    Running the check modifies the state.
    """

    def __init__(self, state: State, succession: Succession, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._keeps = Machine(state, level=LEVEL_NEWEST).get_keep_statistics().count
        begin_incarnation(state, succession)
        self._machine = Machine(state, level=LEVEL_NEWEST)
        self._at_ms = state.clock_ms
        self._epoch = state.epoch
        self._sequence = 0

    def run(self) -> None:
        """Run the restored state machine, and check its keeps, its TTLs, and that no cleanup becomes ready."""
        self._epoch += 1
        self._apply_batch(EnterEpoch(FOUNDER.id))
        if (keeps := self._machine.get_keep_statistics().count) != self._keeps:
            self._fail(f"I14: {keeps} of {self._keeps} keeps are remembered after a restore")
        leases = [each for each in self._list_leases() if each.state is LeaseState.ACTIVE]
        short = [each.id for each in leases if each.remaining_ms != each.ttl_ms and not each.session_id]
        if short:
            self._fail(f"I9: the leases {short} did not get their full TTL back after a restore")
        longest_ms = max((each.ttl_ms for each in leases), default=0)
        self._advance_time(longest_ms + STEP_MS, "before anybody has resumed cleanups")
        self._apply_batch(ResumeCleanups(self._at_ms, "", "", "operator", "looked"))
        waits = {each.name: self._machine.wait_left_ms(each.name) or 0 for each in self._machine.namespaces()}
        for each in leases:
            left_ms = min(waits.values()) if each.session_id else waits[each.namespace]
            if left_ms < each.ttl_ms:
                return self._fail(
                    f"I9: cleanups wait only {left_ms} ms after a restore, but a lease has a TTL of {each.ttl_ms} ms"
                )
        return self._advance_time(max(waits.values()) + STEP_MS, "before an operator has ended the wait")

    def _list_leases(self) -> Iterator[LeaseView]:
        for namespace in self._machine.namespaces():
            page = self._machine.leases(LeaseFilter(namespace.name), 0, PAGE, self._at_ms)
            yield from page.items

    def _advance_time(self, span_ms: int, when: str) -> None:
        """Advance cluster time by `span_ms`, and fail if a cleanup becomes ready. `when` describes the phase."""
        end_ms = self._at_ms + span_ms
        while self._at_ms < end_ms:
            self._at_ms = min(self._at_ms + max(STEP_MS, span_ms // STEPS_MAX), end_ms)
            self._apply_batch()
            ready = self._machine.ready(1)
            if ready:
                self._fail(f"I9: {ready[0].name} may be cleaned after a restore, {when}")
                return

    def _apply_batch(self, *operations: Operation) -> None:
        """Apply one batch with these operations to the state machine, at the current cluster time."""
        self._sequence += 1
        batch = Batch(
            required_batch_format(operations), self._epoch, self._at_ms, FOUNDER.id, self._sequence, operations
        )
        applied = self._machine.apply(codec.encode_batch(batch))
        assert applied.refused is None, applied.refused
