"""The leader's commit queue, which groups operations into batches and proposes each batch as one log entry.

ARCHITECTURE.md shows the path of a write, on which this queue is station 3.

`CommitQueue.submit` puts operations into the `WaitingRoom`, where they wait for a batch. The queue then *seals* a
batch: it takes waiting operations, stamps them with the cluster time, and has the `Proposer` encode them for the log
(`raft/replica.py`). When the batch has been applied, `on_applied` returns the outcomes to the callers.

Under load, the queue waits a few milliseconds for more calls before it seals the next batch. This is called
*gathering*.

Invariants:
- At most `batches_in_flight_max` batches are in flight. A single caller is not delayed to wait for more calls, except
  for a few batches after others were calling.
- Once a batch has `SLICE_ITEMS` of other work, only heartbeats are added, so that it does not delay renewals for long.
- The timestamp is read after the batch is closed, so no operation in a batch arrived later than its timestamp.
- An operation that fails before it is sealed was not applied (`NotSealed`, `NotLeader`, `Overloaded`).
- A sealed operation fails with `OutcomeUnknown` at its deadline. It fails with `NotLeader` if an entry of a later Raft
  term is applied first, because `apply` would then refuse it.

This module does not deal with what operations mean, which node the callers are on, or how this node became the leader.
"""

import asyncio
import itertools
import math
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import get_args

from msgspec.structs import replace

from garbagetruck.cluster.config.settings import QueueSection
from garbagetruck.cluster.errors import (
    FeatureNotEnabled,
    MemoryLow,
    NotLeader,
    NotSealed,
    OperatingError,
    OutcomeUnknown,
    Overloaded,
    StorageLow,
)
from garbagetruck.cluster.fatal import OnFatal, make_exceptions_fatal
from garbagetruck.cluster.machine.leasing import NO_ROOM
from garbagetruck.cluster.machine.machine import Applied
from garbagetruck.cluster.machine.records.codec import encode_batch, encode_operations, encoded_size_bytes_max
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    Batch,
    NamespaceOperation,
    NoteRefusal,
    NoteStreamClosed,
    OpenSession,
    Operation,
    ReleaseHolder,
    ReleaseLeases,
    RenewLeases,
    RenewSessions,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome, Reason, Refused
from garbagetruck.cluster.raft.errors import RaftError
from garbagetruck.cluster.raft.log import ReplicatedLog

HEARTBEATS = (NoteRefusal, RenewLeases, RenewSessions)
"""The heartbeat operations. They wait in a separate FIFO queue, so that they do not queue behind other operations."""
RENEWALS = (*HEARTBEATS, ReleaseLeases)
"""The operations that may use the queue's reserved capacity, because they keep leases alive or free up space."""

CALLS = frozenset(get_args(NamespaceOperation)) - {*HEARTBEATS, NoteStreamClosed}
"""The operations that an application is waiting for. Cleanups slow down while such operations arrive."""

BEGINNINGS = (AcquireLease, OpenSession)
"""The operations that create a lease or a session, and therefore make the state and every snapshot larger."""


ENVELOPE_BYTES_MAX = 256
"""The space reserved in each batch for the proposer's id (with a node id of up to 64 bytes) and a few numbers.

The log rejects the whole entry if it is even one byte too large.
"""
WAITING_BATCHES_MAX = 64
"""The limit on the total size of the waiting operations, as a number of full batches. Further calls are refused."""
SLICE_ITEMS = 256
"""The amount of work (see `_count_work_items`) at which a batch is full, so that only heartbeats can still join it.

Applying this much work blocks the event loop of every node for about 15 ms.
"""
GATHER_STEP_S = 0.004
"""The interval at which the queue checks for new calls, while it keeps a batch open for them."""
GATHER_STEPS_MAX = 6
"""The most steps of `GATHER_STEP_S` for which a batch is kept open to gather more calls.

A log entry costs as much as several calls. So under load, the next batch stays open as long as new calls keep arriving.
"""
LATE_S = 0.0005
"""The delay beyond which the timer that keeps a batch open for more calls counts as having fired late."""
LATE_STEP_REFUND = 0.5
"""The fraction of a timer step that is not counted against `GATHER_STEPS_MAX` if the timer fired late.

The queue keeps a batch open for more calls for up to `GATHER_STEPS_MAX` timer steps. A late timer means that the event
loop is busy, so the callers would have had to wait anyway.
"""
GATHERED_MIN = 8
"""A batch with fewer calls than this counts as small, which means that waiting for more calls did not pay off."""
SMALL_BATCHES_MAX = 4
"""After this many small batches in a row, the queue stops keeping batches open for more calls.

With only a few callers, keeping a batch open would just make them wait for each other.
"""
GATHER_TRIAL_BATCHES = 16
"""How often the queue tries again to keep a batch open for more calls, after that had stopped paying off.

It tries after this many batches that contained concurrent calls.
"""
OWN_ENTRY_OPERATIONS_MIN = 16
"""A call with at least this many operations is large enough to be worth a log entry by itself.

Neither its batch nor the next batch is kept open to gather more calls.
"""


class Submission:
    """One call to `CommitQueue.submit`: its progress through the queue, and the outcomes received so far."""

    __slots__ = ("expected", "future", "outcomes", "parts", "sealed")

    def __init__(self, expected: int, future: asyncio.Future[tuple[Outcome, ...]]) -> None:
        self.expected = expected
        self.future = future
        self.outcomes: list[Outcome] = []
        self.parts: list[Part] = []
        """The parts of this submission that are still waiting to be put into a batch."""
        self.sealed = 0
        """The number of parts that were put into a batch, and so may have been applied or may still be."""


Lane = tuple[str, bool] | None
"""The key of one FIFO queue in the `WaitingRoom`: (namespace, whether the calls are large), or None for heartbeats."""


@dataclass(slots=True, eq=False)
class Part:
    """A group of one caller's operations that goes into one batch. A large submission is split into several parts."""

    submission: Submission
    operations: tuple[Operation, ...]
    size_bytes: int
    items: int
    lane: Lane
    serial: int


Probe = asyncio.Future[None]
"""A marker that waits in the queue like a renewal, to test whether renewals get through.

It uses no queue capacity, and is not written to the log.
"""


@dataclass(slots=True)
class _Batch:
    """A batch that has been proposed to the log, but not applied yet."""

    epoch: int
    parts: list[Part]
    probes: list[Probe]
    record_latency: Callable[[], None]
    """The callback that records the commit latency. It is called once the batch has been applied."""


class CommitQueue:
    """Batches the leader's operations, proposes them to the log, and returns their outcomes to the callers.

    The queue runs on the node's main loop. Before `open` and after `close`, it refuses every call with `NotLeader`.

    - `on_fatal` is called with any unexpected exception while a batch is being closed and proposed.
    - `low_on_space` and `low_on_memory` return the ids of the nodes whose disk or memory is almost full.
    - `not_enabled` returns a refusal for operations that need a newer data format (feature level) than is in use.
    - `meter` is called when a batch is proposed. It returns a callback, which is called when that batch is applied.
    - `call_after_pause` (see `TurnBudget`) pauses bulk work so that the event loop can accept new calls.
    """

    def __init__(
        self,
        *,
        proposer: Proposer,
        now_ms: Callable[[], int],
        bounds: QueueSection,
        on_fatal: OnFatal,
        meter: Callable[[], Callable[[], None]],
        low_on_space: Callable[[], frozenset[str]],
        low_on_memory: Callable[[], frozenset[str]],
        not_enabled: Callable[[Sequence[Operation]], Refused | None],
        call_after_pause: Callable[[Callable[[], None]], None],
    ) -> None:
        self.called_ms = -math.inf
        """The cluster time of the latest batch that contained an application's call (one of `CALLS`)."""
        self._call_after_pause = call_after_pause
        self._is_proposing_paused = False
        self._not_enabled = not_enabled
        self._meter = meter
        self._alarms = ((low_on_space, "disk", StorageLow), (low_on_memory, "memory", MemoryLow))
        self._proposer = proposer
        self._now_ms = now_ms
        self._batches_in_flight_max = bounds.batches_in_flight_max
        self._room = WaitingRoom(bounds)
        self._epoch = 0
        self._in_flight: dict[int, _Batch] = {}
        self._outcome_unknown: dict[int, _Batch] = {}
        """The batches that were still in flight when this node stopped leading, by sequence number.

        Each of them may still be applied, may be refused, or may never appear in the log.
        """
        self._tick_wanted = False
        self._stamped_ms = 0
        self._full_sequence = 0
        """The sequence number of the latest batch that is expensive to apply.

        No other batch is proposed until that batch has been applied.
        """
        self._sweep_behind = False
        self._concurrent_batches = 0
        """Counts the batches that contained concurrent calls, for comparison with `GATHER_TRIAL_BATCHES`.

        The count restarts when a batch is kept open for more calls, or contains a large call.
        """
        self._small_batches = SMALL_BATCHES_MAX
        self._gathering: asyncio.TimerHandle | None = None
        self._batch_scheduled = False
        self._propose_or_die = make_exceptions_fatal(self._propose_waiting_batches, on_fatal)

    @property
    def waiting_operations(self) -> int:
        return self._room.operations

    @property
    def batches_in_flight(self) -> int:
        """The number of batches in the current Raft term that have been proposed but not applied yet."""
        return len(self._in_flight)

    def newest_in_flight_batch_time_ms(self) -> int | None:
        """Return the cluster time of the newest batch in flight, or None if no batch is in flight.

        The state machine's clock will advance to this time when that batch is applied.
        """
        return self._stamped_ms if self._in_flight else None

    def open(self, epoch: int) -> None:
        """Start accepting operations as the leader of the Raft term `epoch`.

        Before this call, the term's first log entry must have been applied, and the cluster clock must be running.
        """
        assert self._epoch == 0 < epoch, "the queue must be closed, and the new epoch positive"
        self._epoch = epoch

    def close(self) -> None:
        """Stop accepting operations, and fail the waiting ones with `NotLeader`. This is idempotent.

        Operations that have already been proposed keep waiting for their outcome.
        """
        self._epoch = 0
        self._tick_wanted = False
        self._stop_gathering()
        parts, probes = self._room.clear()
        for part in parts:
            self._fail_submission(part.submission, _build_leadership_lost_error)
        for batch in self._in_flight.values():
            probes.extend(batch.probes)
            batch.probes.clear()
        _fail_probes(probes, _build_leadership_lost_error)
        self._outcome_unknown.update(self._in_flight)
        self._in_flight.clear()

    async def submit(self, operations: Sequence[Operation], *, timeout_s: float) -> tuple[Outcome, ...]:
        """Commit the operations in order, and return one outcome for each. A small call is committed in a single batch.

        Raise `NotLeader`, `Overloaded`, `StorageLow`, `MemoryLow`, `FeatureNotEnabled` or `NotSealed` if nothing was
        applied, and `OutcomeUnknown` if the operations may have been applied. If the caller is cancelled, its
        operations that are not in a batch yet are removed from the queue.
        """
        self._require_leadership()
        if not operations:
            return ()
        try:
            self._refuse_new_leases_if_low_on_space(operations)
            submission = self._enqueue(operations)
        except (StorageLow, MemoryLow, Overloaded) as no_room:
            # A holder that returns after an expiry must not be refused (I12). Only the state machine can identify
            # such holders, so the operations are marked with `only_comeback`, and the machine refuses all others.
            marked = [
                replace(each, only_comeback=True) if isinstance(each, BEGINNINGS) else each for each in operations
            ]
            if not any(map(may_be_comeback, operations)):
                raise
            outcomes = await self._wait_for_outcomes(self._enqueue(marked), timeout_s)
            if all(each == NO_ROOM for each in outcomes):
                raise no_room from None
            return outcomes
        return await self._wait_for_outcomes(submission, timeout_s)

    def _enqueue(self, operations: Sequence[Operation]) -> Submission:
        """Add the operations to the waiting room. Raise `FeatureNotEnabled` or `Overloaded` if they are refused."""
        refusal = self._not_enabled(operations)
        if refusal is not None:
            raise FeatureNotEnabled(f"{refusal.message}; nothing was applied")
        return self._room.admit(tuple(operations), asyncio.get_running_loop().create_future())

    async def _wait_for_outcomes(self, submission: Submission, timeout_s: float) -> tuple[Outcome, ...]:
        if submission.expected >= OWN_ENTRY_OPERATIONS_MIN:
            self._stop_gathering()
        self._schedule_next_batch()
        timer = asyncio.get_running_loop().call_later(timeout_s, self._time_out_submission, submission, timeout_s)
        try:
            return await submission.future
        except asyncio.CancelledError:
            self._room.withdraw(submission)
            raise
        finally:
            timer.cancel()

    def tick(self) -> None:
        """Request a batch soon, even an empty one, to advance cluster time. The queue must be open."""
        assert self._epoch, "only a leader ticks"
        self._tick_wanted = True
        self._schedule_next_batch()

    async def probe(self) -> None:
        """Test whether renewals get through: queue like a renewal, and return when it would have been applied.

        Nothing is written to the log. The call returns together with the batch that the renewal would have joined, or
        with the last batch in flight. Raise `Overloaded` if a renewal would be refused, and `NotLeader` if leadership
        is lost meanwhile.
        """
        self._require_leadership()
        probe: Probe = asyncio.get_running_loop().create_future()
        self._room.admit_probe(probe)
        self._schedule_next_batch()
        await probe

    def on_applied(self, applied: Applied, epoch: int) -> None:
        """Return the outcomes to the waiting callers, if the applied batch was proposed by this process.

        `epoch` is the leader's Raft term, as the state machine has it after the batch. Pending batches of earlier terms
        fail with `NotLeader`.
        """
        self._sweep_behind = applied.sweep_behind
        if applied.proposer == self._proposer.id:
            batch = self._in_flight.pop(applied.sequence, None) or self._outcome_unknown.pop(applied.sequence, None)
            if batch is not None:
                self._deliver_outcomes(batch, applied)
                is_full = applied.sequence == self._full_sequence
                if is_full and (applied.sweep_behind or any(part.lane is None for part in batch.parts)):
                    # More heartbeats may be waiting inside gRPC, where they have no priority. Pause to let them in.
                    self._is_proposing_paused = True
                    self._call_after_pause(self._resume_proposing)
        if self._outcome_unknown:
            superseded = [number for number, batch in self._outcome_unknown.items() if batch.epoch < epoch]
            for sequence in superseded:
                self._fail_batch(self._outcome_unknown.pop(sequence), _build_leadership_lost_error)
        self._schedule_next_batch()

    def fail_pending_after_snapshot(self) -> None:
        """Fail all proposed operations with `OutcomeUnknown`, because a newly installed snapshot may include them."""
        assert not self._in_flight, "a snapshot must not be installed while batches are in flight"
        unknown = self._outcome_unknown
        self._outcome_unknown = {}
        for batch in unknown.values():
            for part in batch.parts:
                self._room.withdraw(part.submission)
                if not part.submission.future.done():
                    message = (
                        "this node installed a snapshot before it learned the operation's outcome;"
                        " it may or may not be applied"
                    )
                    part.submission.future.set_exception(OutcomeUnknown(message))
            _fail_probes(batch.probes, _build_leadership_lost_error)

    # -- sealing ----------------------------------------------------------------------------------------------

    def _require_leadership(self) -> None:
        if not self._epoch:
            raise NotLeader("this node does not lead; nothing was applied")

    def _refuse_new_leases_if_low_on_space(self, operations: Sequence[Operation]) -> None:
        """Raise an error for new leases and sessions while any node's disk or memory is almost full.

        Other operations, such as renewals and releases, are still accepted.
        """
        for nodes, what, error in self._alarms:
            if (low := nodes()) and any(isinstance(operation, BEGINNINGS) for operation in operations):
                raise error(
                    f"the {what} of {', '.join(sorted(low))} is almost full, so new leases and sessions are refused"
                    " until there is space again; renewals and releases still work; nothing was applied"
                )

    def _schedule_next_batch(self) -> None:
        """Schedule the next batch to run after the event loop's ready callbacks.

        Calls that those callbacks make can then still join the batch.
        """
        if not self._batch_scheduled and self._can_propose_batch():
            self._batch_scheduled = True
            asyncio.get_running_loop().call_soon(self._propose_or_die)

    def _can_propose_batch(self) -> bool:
        """Return True if there is something to propose, and another batch may be proposed now."""
        if not self._epoch or len(self._in_flight) >= self._batches_in_flight_max:
            return False
        if self._is_proposing_paused or self._full_sequence in self._in_flight:
            return False  # applying full batches back to back would leave the event loop no time to accept calls
        if self._tick_wanted:
            return True
        if self._gathering:
            return self._room.operations >= SLICE_ITEMS
        return bool(self._room)

    def _resume_proposing(self) -> None:
        self._is_proposing_paused = False
        self._schedule_next_batch()

    def _gather_more_calls(
        self, steps: float = GATHER_STEPS_MAX, waiting_before: int = -1, due_s: float = math.inf
    ) -> None:
        """Keep the next batch open for another timer step, if new calls have arrived or a batch is being committed.

        `steps` is the number of steps left. `waiting_before` is the number of operations that were waiting at the
        previous step, and `due_s` is when this step was scheduled to run.
        """
        waiting = self._room.operations
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if now_s - due_s > LATE_S:
            steps += LATE_STEP_REFUND
        if steps >= 1 and (waiting > waiting_before or self._in_flight):
            self._gathering = loop.call_later(
                GATHER_STEP_S, self._gather_more_calls, steps - 1, waiting, now_s + GATHER_STEP_S
            )
        else:
            self._stop_gathering()

    def _stop_gathering(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
            self._schedule_next_batch()

    def _propose_waiting_batches(self) -> None:
        """Build and propose batches from the waiting operations for as long as that is allowed.

        No batch is proposed if only probes are waiting. They join the newest batch in flight, or complete immediately.
        """
        self._batch_scheduled = False
        while self._can_propose_batch():
            parts, probes = self._room.take_batch()
            if parts or self._tick_wanted:
                self._build_and_propose_batch(parts, probes)
            elif self._in_flight:
                newest_batch = next(reversed(self._in_flight.values()))
                newest_batch.probes.extend(probes)
            else:
                _complete_probes(probes)

    def _build_and_propose_batch(self, parts: list[Part], probes: list[Probe]) -> None:
        """Make a batch of `parts`, stamp it with the current cluster time, and propose it to the log."""
        self._tick_wanted = False
        batch = _Batch(self._epoch, parts, probes, self._meter())
        at_ms = self._now_ms()
        operations = [operation for part in parts for operation in part.operations]
        try:
            sequence = self._proposer.propose(epoch=self._epoch, at_ms=at_ms, operations=operations)
        except RaftError as error:
            message = f"the Raft log did not accept the write: {error}; nothing was applied"
            self._fail_batch(batch, lambda: NotSealed(message))
            return
        self._stamped_ms = at_ms
        if not CALLS.isdisjoint(map(type, operations)):
            self.called_ms = at_ms
        self._in_flight[sequence] = batch
        if self._sweep_behind or sum(part.items for part in parts) > SLICE_ITEMS // 2:
            self._full_sequence = sequence
        self._stop_gathering()
        self._keep_next_batch_open_if_busy(parts)

    def _keep_next_batch_open_if_busy(self, parts: list[Part]) -> None:
        """Keep the next batch open for more calls, if the last batch suggests that many small calls are coming."""
        if any(len(part.operations) >= OWN_ENTRY_OPERATIONS_MIN for part in parts):
            self._concurrent_batches = 0
            return
        if len(parts) > 1 or len(self._in_flight) > 1:
            self._concurrent_batches += 1
        self._small_batches = 0 if len(parts) >= GATHERED_MIN else self._small_batches + 1
        if self._small_batches < SMALL_BATCHES_MAX or self._concurrent_batches >= GATHER_TRIAL_BATCHES:
            self._concurrent_batches = 0
            self._gather_more_calls()

    # -- outcomes ---------------------------------------------------------------------------------------------

    def _deliver_outcomes(self, batch: _Batch, applied: Applied) -> None:
        """Give each caller in an applied batch its outcomes, or fail them all if it came from an outdated leader."""
        if applied.refused is not None:
            assert applied.refused.reason is Reason.STALE_EPOCH, f"this node's batch was refused: {applied.refused}"
            self._fail_batch(batch, _build_leadership_lost_error)
            return
        start = 0
        for part in batch.parts:
            end = start + len(part.operations)
            submission = part.submission
            submission.outcomes.extend(applied.outcomes[start:end])
            if len(submission.outcomes) == submission.expected and not submission.future.done():
                submission.future.set_result(tuple(submission.outcomes))
            start = end
        batch.record_latency()
        assert start == len(applied.outcomes), "there must be one outcome for each operation"
        _complete_probes(batch.probes)

    def _fail_batch(self, batch: _Batch, error: Callable[[], OperatingError]) -> None:
        """Fail the callers of a batch that was not applied and never will be."""
        for part in batch.parts:
            part.submission.sealed -= 1
            self._fail_submission(part.submission, error)
        _fail_probes(batch.probes, error)

    def _fail_submission(self, submission: Submission, error: Callable[[], OperatingError]) -> None:
        """Fail a call to `submit` with `error`, because some of its operations will not be applied.

        If others of its operations have already been proposed, fail the call with `OutcomeUnknown` instead.
        """
        self._room.withdraw(submission)
        if submission.future.done():
            return
        if submission.sealed:
            message = "leadership was lost while part of the request was in flight; it may or may not be applied"
            submission.future.set_exception(OutcomeUnknown(message))
        else:
            submission.future.set_exception(error())

    def _time_out_submission(self, submission: Submission, timeout_s: float) -> None:
        """Fail a submission that has timed out: with `OutcomeUnknown` if any part was proposed, else `NotSealed`."""
        if submission.future.done():
            return
        self._room.withdraw(submission)
        if submission.sealed:
            error: OperatingError = OutcomeUnknown(
                f"the operation was proposed, but had no outcome within {timeout_s:.3f} s; it may or may not be applied"
            )
        else:
            error = NotSealed(
                f"the operation timed out in the leader's queue after {timeout_s:.3f} s; nothing was applied"
            )
        submission.future.set_exception(error)


def may_be_comeback(operation: Operation) -> bool:
    """Return True if the operation may come from a holder that is returning after its lease or session expired.

    Operations that use a ticket count too. Only the state machine can tell for certain.
    """
    if isinstance(operation, AcquireLease):
        return bool(operation.generation or operation.lost_generation or operation.ticket_id)
    return isinstance(operation, OpenSession) and (operation.resumes or bool(operation.ticket_id))


def _build_leadership_lost_error() -> NotLeader:
    return NotLeader("this node lost leadership before the operation was applied; nothing was applied")


def _fail_probes(probes: Iterable[Probe], error: Callable[[], OperatingError]) -> None:
    for probe in probes:
        if not probe.done():
            probe.set_exception(error())


def _complete_probes(probes: Iterable[Probe]) -> None:
    for probe in probes:
        if not probe.done():
            probe.set_result(None)


# -- Admission ---------------------------------------------------------------------------------------------------------


class WaitingRoom:
    """Holds the operations that wait for a batch, in FIFO queues (*lanes*) that are served round-robin.

    Heartbeats have their own lane. Each namespace has one lane for large calls and one for small calls, so that a small
    call does not queue behind large ones. Within a lane, and within a batch, operations stay in their order of arrival.

    The capacity is `operations_max` operations, and the size of `WAITING_BATCHES_MAX` full batches. The fraction
    `renewals_reserved` of both limits is reserved for renewals, releases of leases, and holders that return after an
    expiry, so that overload cannot cause a deletion. A small call whose lane is empty may use half of that reserve.

    This class is used only on the node's main loop.
    """

    def __init__(self, bounds: QueueSection) -> None:
        self.operations = 0
        """The number of operations that are waiting."""
        self._bounds = bounds
        self._batch_bytes_max = bounds.batch_bytes_max - ENVELOPE_BYTES_MAX
        """The maximum encoded size of the operations in one batch."""
        self._lanes: OrderedDict[Lane, OrderedDict[Part, None]] = OrderedDict()
        self._probes: deque[tuple[int, Probe]] = deque()
        self._serials = itertools.count()
        self._size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._lanes or self._probes)

    def admit(self, operations: tuple[Operation, ...], future: asyncio.Future[tuple[Outcome, ...]]) -> Submission:
        """Queue the operations, split into several parts if they do not fit into one batch.

        Raise `Overloaded` if there is not enough capacity for them.
        """
        size_bytes = encoded_size_bytes_max(operations)
        items = _count_work_items(operations)
        large = items > SLICE_ITEMS
        lane: Lane = (getattr(operations[0], "namespace", ""), large)
        reserved = self._bounds.renewals_reserved
        if not large and lane not in self._lanes:
            reserved /= 2
        if all(isinstance(each, RENEWALS) or getattr(each, "only_comeback", False) for each in operations):
            reserved = 0
            if all(isinstance(each, HEARTBEATS) for each in operations):
                lane = None
        self._check_capacity(len(operations), size_bytes, 1 - reserved)
        pieces = [(operations, size_bytes)]
        piece_operations_max = min(self._bounds.batch_operations_max, SLICE_ITEMS)
        if len(operations) > piece_operations_max or size_bytes > self._batch_bytes_max:
            pieces = split_operations(operations, piece_operations_max, self._batch_bytes_max)
        submission = Submission(len(operations), future)
        for piece, piece_bytes in pieces:
            piece_items = items if piece is operations else _count_work_items(piece)
            part = Part(submission, piece, piece_bytes, piece_items, lane, next(self._serials))
            self._lanes.setdefault(lane, OrderedDict())[part] = None
            submission.parts.append(part)
            self._update_waiting_totals(part, 1)
        return submission

    def admit_probe(self, probe: Probe) -> None:
        """Queue a probe where a new renewal would wait.

        Raise `Overloaded` if a renewal would be refused.
        """
        self._check_capacity(1, 0, 1)
        self._probes.append((next(self._serials), probe))

    def withdraw(self, submission: Submission) -> None:
        """Remove the submission's operations from the queue, except for those that are already in a batch."""
        while submission.parts:
            self._remove(submission.parts[0])

    def take_batch(self) -> tuple[list[Part], list[Probe]]:
        """Remove and return the waiting operations that fit into one batch, as a list of `Part`s.

        Also remove and return the probes that have no heartbeat left ahead of them.
        """
        parts: list[Part] = []
        operations = size_bytes = items = 0
        lanes_to_serve = deque(self._lanes)
        while lanes_to_serve:
            lane = lanes_to_serve.popleft()
            part = next(iter(self._lanes[lane]))
            more_items = 0 if lane is None else part.items
            if parts and (
                operations + len(part.operations) > self._bounds.batch_operations_max
                or size_bytes + part.size_bytes > self._batch_bytes_max
                or (more_items and items >= SLICE_ITEMS)
            ):
                continue  # this FIFO queue keeps its turn, so the next batch serves it before the others
            operations += len(part.operations)
            size_bytes += part.size_bytes
            items += more_items
            parts.append(part)
            part.submission.sealed += 1
            self._remove(part)
            if lane in self._lanes:
                self._lanes.move_to_end(lane)
                lanes_to_serve.append(lane)
        heartbeat = next(iter(self._lanes.get(None, ())), None)
        probes: list[Probe] = []
        while self._probes and (heartbeat is None or self._probes[0][0] < heartbeat.serial):
            probes.append(self._probes.popleft()[1])
        return sorted(parts, key=attrgetter("serial")), probes

    def clear(self) -> tuple[list[Part], list[Probe]]:
        """Remove and return all waiting parts and probes."""
        parts = list(itertools.chain(*self._lanes.values()))
        probes = [probe for _, probe in self._probes]
        for part in parts:
            self._remove(part)
        self._probes.clear()
        return parts, probes

    def _check_capacity(self, operations: int, size_bytes: int, share: float) -> None:
        """Raise `Overloaded` if adding these operations would fill more than the fraction `share` of the capacity."""
        operations_max = int(self._bounds.operations_max * share)
        bytes_max = int(self._bounds.batch_bytes_max * WAITING_BATCHES_MAX * share)
        if self.operations + operations > operations_max or self._size_bytes + size_bytes > bytes_max:
            raise Overloaded(
                f"the leader's queue is full: {self.operations} operations ({self._size_bytes} bytes) are waiting,"
                f" and the limit for this kind of call is {operations_max} ({bytes_max} bytes); nothing was applied"
            )

    def _remove(self, part: Part) -> None:
        del self._lanes[part.lane][part]
        if not self._lanes[part.lane]:
            del self._lanes[part.lane]
        part.submission.parts.remove(part)
        self._update_waiting_totals(part, -1)

    def _update_waiting_totals(self, part: Part, change: int) -> None:
        """Add a part to the totals of waiting operations and bytes (`change` is 1), or subtract it (`change` is -1)."""
        self.operations += change * len(part.operations)
        self._size_bytes += change * part.size_bytes


def _count_work_items(operations: Iterable[Operation]) -> int:
    """Estimate the work of applying the operations, in units of one acquire.

    Releasing a lease costs about as much as acquiring one. Releasing all leases of a holder counts as a full batch.
    """
    items = 0
    for each in operations:
        if isinstance(each, ReleaseLeases):
            items += len(each.lease_ids)
        else:
            items += SLICE_ITEMS if isinstance(each, ReleaseHolder) else 1
    return items


def split_operations[OperationT: Operation](
    operations: tuple[OperationT, ...], operations_max: int, bytes_max: int
) -> list[tuple[tuple[OperationT, ...], int]]:
    """Split operations into non-empty pieces that respect both limits. Return each piece with its encoded size.

    An operation that is larger than `bytes_max` becomes a piece by itself.
    """
    pieces: list[tuple[tuple[OperationT, ...], int]] = []
    taken: list[OperationT] = []
    taken_bytes = 0
    for operation in operations:
        size_bytes = len(encode_operations((operation,)))
        if taken and (len(taken) == operations_max or taken_bytes + size_bytes > bytes_max):
            pieces.append((tuple(taken), taken_bytes))
            taken = []
            taken_bytes = 0
        taken.append(operation)
        taken_bytes += size_bytes
    pieces.append((tuple(taken), taken_bytes))
    return pieces


# -- Encoding and proposing --------------------------------------------------------------------------------------------

PROPOSER_BITS = 64
"""The number of random bits in a proposer's id."""


class Proposer:
    """Numbers, encodes and proposes this process's batches. It runs on the node's main loop.

    Each batch gets a `(proposer, sequence)` pair that is unique in the cluster's history. The queue uses this pair to
    recognise its own batches when they are applied, so it needs no pysyncobj callback. The proposer's id is chosen
    randomly at every start (in production with a `random.SystemRandom`). So when the log is replayed, a batch of an
    earlier process is never mistaken for one of this process.

    `wall_clock_time_to_log` takes a batch's cluster time, and returns the time to record with it, or 0 for none.
    """

    def __init__(
        self,
        *,
        node_id: str,
        log: ReplicatedLog,
        random: random.Random,
        wall_clock_time_to_log: Callable[[int], int],
    ) -> None:
        self.id = f"{node_id}-{random.getrandbits(PROPOSER_BITS):016x}"
        self._log = log
        self._wall_clock_time_to_log = wall_clock_time_to_log
        self._sequence = 0

    def propose(self, *, epoch: int, at_ms: int, operations: Sequence[Operation]) -> int:
        """Propose one batch in the term `epoch`, with the cluster time `at_ms`, and return its sequence number.

        Raise `RaftError` if the log did not accept the batch. In that case it will never be applied.
        """
        sequence = self._sequence + 1
        unix_ms = self._wall_clock_time_to_log(at_ms)
        batch = Batch(0, epoch, at_ms, self.id, sequence, tuple(operations), unix_ms)
        self._log.propose(encode_batch(batch, lowest_format=True), term=epoch)
        self._sequence = sequence
        return sequence
