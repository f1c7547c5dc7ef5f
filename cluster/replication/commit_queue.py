"""Station 3 of a write: the leader admits operations, batches them, stamps the batch, and proposes it.

`CommitQueue.submit` puts operations into the `WaitingRoom`. `_seal` makes a batch of those that wait, and `Proposer`
encodes it for the log (`raft/replica.py`). `on_applied` gives each caller its outcomes.

Invariants:
- At most `batches_in_flight_max` batches are in flight. A lone caller never waits for company.
- A renewal waits for no more than one slice of other work in each batch that is ahead of it.
- The stamp is read after the batch is closed, so no operation entered after its stamp.
- An operation that fails before it is sealed was not applied (`NotSealed`, `NotLeader`, `Overloaded`).
- A sealed operation is `OutcomeUnknown` at its deadline. It is `NotLeader` once an entry of a later epoch was applied
  before it, because `apply` would then refuse it.

Must not know: what operations mean, where callers are, or why the epoch began.
"""

import asyncio
import itertools
import math
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import TypeVar, get_args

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
from garbagetruck.cluster.machine.codec import encode_batch, encode_operations, size_bytes_max
from garbagetruck.cluster.machine.comebacks import NO_ROOM
from garbagetruck.cluster.machine.machine import Applied
from garbagetruck.cluster.machine.operations import (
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
from garbagetruck.cluster.machine.outcomes import Outcome, Reason, Refused
from garbagetruck.cluster.raft.errors import RaftError
from garbagetruck.cluster.raft.log import ReplicatedLog

HEARTBEATS = (NoteRefusal, RenewLeases, RenewSessions)
"""The operations that pass all others."""
RENEWALS = (*HEARTBEATS, ReleaseLeases)
"""The operations that may use the reserved room. They keep leases alive, or free space."""

CALLS = frozenset(get_args(NamespaceOperation)) - {*HEARTBEATS, NoteStreamClosed}
"""The operations for which an application waits. Cleanups yield to them."""

BEGINNINGS = (AcquireLease, OpenSession)
"""The operations that make the state, and so every snapshot, larger."""

OperationT = TypeVar("OperationT", bound=Operation)

ENVELOPE_BYTES_MAX = 256
"""Room in a batch for the proposer's name (a node id of up to 64 bytes) and a few numbers.

The log refuses a whole entry that is one byte too large.
"""
WAITING_BATCHES_MAX = 64
"""The bytes that may wait, in full batches. At it, more is refused, as at the bound on operations."""
SLICE_ITEMS = 256
"""The items other than heartbeats in one batch. Applying them holds the loop of every node for some 15 ms."""
GATHER_STEP_S = 0.004
GATHER_STEPS_MAX = 6
"""An entry costs as much as several calls. So under load the next batch stays open, while each step brings a caller."""
LATE_S, LATE_STEP_REFUND = 0.0005, 0.5
"""A step that ends late counts half: the loop is busy then, so the callers would wait anyway."""
GATHERED_MIN = 8
SMALL_BATCHES_MAX = 4
GATHER_TRIAL_BATCHES = 16
"""A few callers would only wait for each other. So gathering ends after a few smaller batches in a row, and is then
tried once in so many batches whose calls overlap.
"""
WORTH_AN_ENTRY = 16
"""A call with so many operations waits for no company, and nobody waits for company after it."""


class Submission:
    """One caller's operations, and their outcomes so far."""

    __slots__ = ("expected", "future", "outcomes", "parts", "sealed")

    def __init__(self, expected: int, future: "asyncio.Future[tuple[Outcome, ...]]") -> None:
        self.expected = expected
        self.future = future
        self.outcomes: list[Outcome] = []
        self.parts: list[Part] = []
        """Those that wait."""
        self.sealed = 0
        """How many of its parts were sealed into a batch and may have been, or may yet be, applied."""


Lane = tuple[str, bool] | None
"""A namespace, and whether the call is a large one; None for heartbeats."""


@dataclass(slots=True, eq=False)
class Part:
    """What goes into one batch together: a whole submission, or as much of a large one as fits."""

    submission: Submission
    operations: tuple[Operation, ...]
    size_bytes: int
    items: int
    lane: Lane
    serial: int


Probe = asyncio.Future[None]
"""Waits in line like a renewal, takes no room and leaves no trace in the log."""


@dataclass(slots=True)
class _Batch:
    """A batch that was proposed and is not applied yet."""

    epoch: int
    parts: list[Part]
    probes: list[Probe]
    metered: Callable[[], None]
    """To call once it has been applied."""


class CommitQueue:
    """Runs on the node's main loop. Until `open`, and after `close`, it refuses everything with `NotLeader`.

    A bug while sealing goes to `on_fatal`. `low_on_space` and `low_on_memory` name the nodes that are almost full.
    `not_enabled` refuses operations above the cluster's feature level. `meter` is called when a batch is sealed, and
    its result when that batch is applied. `call_after_pause` is that of `TurnBudget`.
    """

    def __init__(
        self,
        *,
        proposer: "Proposer",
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
        """The stamp of the latest batch with one of the `CALLS`."""
        self._after_rest = call_after_pause
        self._is_resting = False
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
        """Batches of epochs that are over here, by sequence: they may be applied, be refused, or never come."""
        self._tick_wanted = False
        self._stamped_ms = 0
        self._full_sequence = 0
        self._sweep_behind = False
        self._overlaps = 0
        self._small_batches = SMALL_BATCHES_MAX
        self._gathering: asyncio.TimerHandle | None = None
        self._pump_scheduled = False
        self._pump_or_die = make_exceptions_fatal(self._pump, on_fatal)

    @property
    def waiting_operations(self) -> int:
        return self._room.operations

    @property
    def batches_in_flight(self) -> int:
        """Batches of the present epoch that were proposed and not yet applied."""
        return len(self._in_flight)

    def stamped_ms(self) -> int | None:
        """The latest stamp in flight, which the machine's clock will soon show; None when nothing is in flight."""
        return self._stamped_ms if self._in_flight else None

    def open(self, epoch: int) -> None:
        """Accept operations for `epoch`. Its first entry is applied, and the clock runs."""
        assert self._epoch == 0 < epoch, "a queue serves one epoch at a time"
        self._epoch = epoch

    def close(self) -> None:
        """Stop accepting. Waiting operations fail with `NotLeader`; sealed ones await their outcome. Idempotent."""
        self._epoch = 0
        self._tick_wanted = False
        self._stop_gathering()
        parts, probes = self._room.clear()
        for part in parts:
            self._fail(part.submission, _lost)
        for batch in self._in_flight.values():
            probes.extend(batch.probes)
            batch.probes.clear()
        _fail_all(probes, _lost)
        self._outcome_unknown.update(self._in_flight)
        self._in_flight.clear()

    async def submit(self, operations: Sequence[Operation], *, timeout_s: float) -> tuple[Outcome, ...]:
        """Commit the operations in order, in one batch if they are few. Returns one outcome for each.

        Raises `NotLeader`, `Overloaded`, `StorageLow`, `FeatureNotEnabled`, `NotSealed` (nothing was applied) or
        `OutcomeUnknown`. A caller that is cancelled withdraws what is not sealed.
        """
        self._check_open()
        if not operations:
            return ()
        try:
            self._check_space(operations)
            submission = self._admit(operations)
        except (StorageLow, MemoryLow, Overloaded) as no_room:
            # Only the machine knows who comes back, so it is told to refuse everybody else (I12).
            marked = [
                replace(each, only_comeback=True) if isinstance(each, BEGINNINGS) else each for each in operations
            ]
            if not any(map(may_be_comeback, operations)) or self._not_enabled(marked):
                raise
            outcomes = await self._outcomes(self._admit(marked), timeout_s)
            if all(each == NO_ROOM for each in outcomes):
                raise no_room from None
            return outcomes
        return await self._outcomes(submission, timeout_s)

    def _admit(self, operations: Sequence[Operation]) -> Submission:
        refusal = self._not_enabled(operations)
        if refusal is not None:
            raise FeatureNotEnabled(f"{refusal.message}; nothing was applied")
        return self._room.admit(tuple(operations), asyncio.get_running_loop().create_future())

    async def _outcomes(self, submission: Submission, timeout_s: float) -> tuple[Outcome, ...]:
        if submission.expected >= WORTH_AN_ENTRY:
            self._stop_gathering()
        self._schedule_pump()
        timer = asyncio.get_running_loop().call_later(timeout_s, self._expire, submission, timeout_s)
        try:
            return await submission.future
        except asyncio.CancelledError:
            self._room.withdraw(submission)
            raise
        finally:
            timer.cancel()

    def tick(self) -> None:
        """Propose a batch soon, even an empty one, to advance cluster time. Call it only while open."""
        assert self._epoch, "only a leader ticks"
        self._tick_wanted = True
        self._schedule_pump()

    async def probe(self) -> None:
        """Wait in line like a renewal, and return when that renewal would have been applied.

        Nothing is logged for it: it rides in the batch that the renewal would be in, or on the last one in flight.
        Raises `Overloaded` where a renewal would be refused, `NotLeader` when leadership is lost on the way.
        """
        self._check_open()
        probe: Probe = asyncio.get_running_loop().create_future()
        self._room.admit_probe(probe)
        self._schedule_pump()
        await probe

    def on_applied(self, applied: Applied, epoch: int) -> None:
        """Answer the callers if the applied batch is this process's. `epoch` is the machine's after the batch."""
        self._sweep_behind = applied.sweep_behind
        if applied.proposer == self._proposer.id:
            batch = self._in_flight.pop(applied.sequence, None) or self._outcome_unknown.pop(applied.sequence, None)
            if batch is not None:
                self._answer(batch, applied)
                is_full = applied.sequence == self._full_sequence
                if is_full and (applied.sweep_behind or any(part.lane is None for part in batch.parts)):
                    self._is_resting = True  # more heartbeats may be waiting in gRPC, where no lane helps them
                    self._after_rest(self._end_rest)
        if self._outcome_unknown:
            for sequence in [number for number, batch in self._outcome_unknown.items() if batch.epoch < epoch]:
                self._refuse(self._outcome_unknown.pop(sequence), _lost)
        self._schedule_pump()

    def lose_track(self) -> None:
        """Fail sealed operations as `OutcomeUnknown`: a snapshot was installed, which may or may not cover them."""
        assert not self._in_flight, "a leader's log is never replaced"
        unknown = self._outcome_unknown
        self._outcome_unknown = {}
        for batch in unknown.values():
            for part in batch.parts:
                self._room.withdraw(part.submission)
                if not part.submission.future.done():
                    message = (
                        "this node lost track of it when it caught up from a snapshot; it may or may not be applied"
                    )
                    part.submission.future.set_exception(OutcomeUnknown(message))
            _fail_all(batch.probes, _lost)

    # -- sealing ----------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if not self._epoch:
            raise NotLeader("this node does not lead; nothing was applied")

    def _check_space(self, operations: Sequence[Operation]) -> None:
        """Refuse new leases and sessions while a node is almost full. Renewals and releases pass."""
        for nodes, what, error in self._alarms:
            if (low := nodes()) and any(isinstance(operation, BEGINNINGS) for operation in operations):
                raise error(
                    f"the {what} of {', '.join(sorted(low))} is almost full: no lease or session is begun until there"
                    " is space again; renewals and releases go on; nothing was applied"
                )

    def _schedule_pump(self) -> None:
        """Seal after everything that is ready on the loop has entered, and not before."""
        if not self._pump_scheduled and self._may_seal():
            self._pump_scheduled = True
            asyncio.get_running_loop().call_soon(self._pump_or_die)

    def _may_seal(self) -> bool:
        if not self._epoch or len(self._in_flight) >= self._batches_in_flight_max:
            return False
        if self._is_resting or self._full_sequence in self._in_flight:
            return False  # applying full batches back to back would leave the loop no turns to accept calls
        return self._tick_wanted or (self._room.operations >= SLICE_ITEMS if self._gathering else bool(self._room))

    def _end_rest(self) -> None:
        self._is_resting = False
        self._schedule_pump()

    def _gather(self, steps: float = GATHER_STEPS_MAX, waiting_before: int = -1, due_s: float = math.inf) -> None:
        waiting = self._room.operations
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        steps += LATE_STEP_REFUND * (now_s - due_s > LATE_S)
        if steps >= 1 and (waiting > waiting_before or self._in_flight):
            self._gathering = loop.call_later(GATHER_STEP_S, self._gather, steps - 1, waiting, now_s + GATHER_STEP_S)
        else:
            self._stop_gathering()

    def _stop_gathering(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
            self._schedule_pump()

    def _pump(self) -> None:
        self._pump_scheduled = False
        while self._may_seal():
            parts, probes = self._room.take()
            if parts or self._tick_wanted:
                self._seal(parts, probes)
            elif self._in_flight:
                next(reversed(self._in_flight.values())).probes.extend(probes)
            else:
                _resolve(probes)

    def _seal(self, parts: list[Part], probes: list[Probe]) -> None:
        self._tick_wanted = False
        batch = _Batch(self._epoch, parts, probes, self._meter())
        at_ms = self._now_ms()
        operations = [operation for part in parts for operation in part.operations]
        try:
            sequence = self._proposer.propose(epoch=self._epoch, at_ms=at_ms, operations=operations)
        except RaftError as error:
            message = f"the log did not take the batch: {error}; nothing was applied"
            self._refuse(batch, lambda: NotSealed(message))
            return
        self._stamped_ms = at_ms
        if not CALLS.isdisjoint(map(type, operations)):
            self.called_ms = at_ms
        self._in_flight[sequence] = batch
        if self._sweep_behind or sum(part.items for part in parts) > SLICE_ITEMS // 2:
            self._full_sequence = sequence
        self._stop_gathering()
        self._gather_after(parts)

    def _gather_after(self, parts: list[Part]) -> None:
        """Keep the next batch open if the one just sealed suggests that many single calls will come."""
        if any(len(part.operations) >= WORTH_AN_ENTRY for part in parts):
            self._overlaps = 0
            return
        self._overlaps += len(parts) > 1 or len(self._in_flight) > 1
        self._small_batches = 0 if len(parts) >= GATHERED_MIN else self._small_batches + 1
        if self._small_batches < SMALL_BATCHES_MAX or self._overlaps >= GATHER_TRIAL_BATCHES:
            self._overlaps = 0
            self._gather()

    # -- outcomes ---------------------------------------------------------------------------------------------

    def _answer(self, batch: _Batch, applied: Applied) -> None:
        if applied.refused is not None:
            assert applied.refused.reason is Reason.STALE_EPOCH, f"an own batch was refused: {applied.refused}"
            self._refuse(batch, _lost)
            return
        start = 0
        for part in batch.parts:
            end = start + len(part.operations)
            submission = part.submission
            submission.outcomes.extend(applied.outcomes[start:end])
            if len(submission.outcomes) == submission.expected and not submission.future.done():
                submission.future.set_result(tuple(submission.outcomes))
            start = end
        batch.metered()
        assert start == len(applied.outcomes), "there is one outcome for each operation"
        _resolve(batch.probes)

    def _refuse(self, batch: _Batch, error: Callable[[], OperatingError]) -> None:
        """Nothing of this batch was applied, nor will be."""
        for part in batch.parts:
            part.submission.sealed -= 1
            self._fail(part.submission, error)
        _fail_all(batch.probes, error)

    def _fail(self, submission: Submission, error: Callable[[], OperatingError]) -> None:
        """Fail a submission with an unapplied part. If another part is sealed, the outcome is unknown."""
        self._room.withdraw(submission)
        if submission.future.done():
            return
        if submission.sealed:
            message = "leadership was lost while a part of it was in flight; it may or may not be applied"
            submission.future.set_exception(OutcomeUnknown(message))
        else:
            submission.future.set_exception(error())

    def _expire(self, submission: Submission, timeout_s: float) -> None:
        if submission.future.done():
            return
        self._room.withdraw(submission)
        if submission.sealed:
            error: OperatingError = OutcomeUnknown(
                f"sealed into a batch, but no outcome within {timeout_s:.3f} s; it may or may not be applied"
            )
        else:
            error = NotSealed(f"not sealed into a batch within {timeout_s:.3f} s; nothing was applied")
        submission.future.set_exception(error)


def may_be_comeback(operation: Operation) -> bool:
    if isinstance(operation, AcquireLease):
        return bool(operation.generation or operation.lost_generation or operation.ticket_id)
    return isinstance(operation, OpenSession) and (operation.resumes or bool(operation.ticket_id))


def _lost() -> NotLeader:
    return NotLeader("this node lost leadership before the operation was applied; nothing was applied")


def _fail_all(probes: Iterable[Probe], error: Callable[[], OperatingError]) -> None:
    for probe in probes:
        if not probe.done():
            probe.set_exception(error())


def _resolve(probes: Iterable[Probe]) -> None:
    for probe in probes:
        if not probe.done():
            probe.set_result(None)


# -- Admission ---------------------------------------------------------------------------------------------------------


class WaitingRoom:
    """Holds operations until the next batch, in lanes that take turns. Runs on the node's main loop.

    Heartbeats have a lane of their own. Each namespace has two, for large calls and for small ones, so that nobody
    waits behind another's bulk work. Within a lane, and within a batch, operations keep the order of their arrival.

    At most `operations_max` operations and `WAITING_BATCHES_MAX` batches of bytes wait. The share `renewals_reserved`
    of both is for renewals and comebacks, so that load deletes nothing. A small call whose lane is empty may use half.
    """

    def __init__(self, bounds: QueueSection) -> None:
        self.operations = 0
        """How many operations wait."""
        self._bounds = bounds
        self._batch_bytes_max = bounds.batch_bytes_max - ENVELOPE_BYTES_MAX
        """What the operations of one batch may take."""
        self._lanes: OrderedDict[Lane, OrderedDict[Part, None]] = OrderedDict()
        self._probes: deque[tuple[int, Probe]] = deque()
        self._serials = itertools.count()
        self._size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._lanes or self._probes)

    def admit(self, operations: tuple[Operation, ...], future: "asyncio.Future[tuple[Outcome, ...]]") -> Submission:
        """Let the operations wait, in one part if they are few. Raises `Overloaded`."""
        size_bytes = size_bytes_max(operations)
        items = _items(operations)
        large = items > SLICE_ITEMS
        lane: Lane = (getattr(operations[0], "namespace", ""), large)
        reserved = self._bounds.renewals_reserved / (1 if large or lane in self._lanes else 2)
        if all(isinstance(each, RENEWALS) or getattr(each, "only_comeback", False) for each in operations):
            reserved = 0
            lane = None if all(isinstance(each, HEARTBEATS) for each in operations) else lane
        self._check_room(len(operations), size_bytes, 1 - reserved)
        pieces = [(operations, size_bytes)]
        most = min(self._bounds.batch_operations_max, SLICE_ITEMS)
        if len(operations) > most or size_bytes > self._batch_bytes_max:
            pieces = cut(operations, most, self._batch_bytes_max)
        submission = Submission(len(operations), future)
        for some, some_bytes in pieces:
            part = Part(
                submission, some, some_bytes, items if some is operations else _items(some), lane, next(self._serials)
            )
            self._lanes.setdefault(lane, OrderedDict())[part] = None
            submission.parts.append(part)
            self._count(part, 1)
        return submission

    def admit_probe(self, probe: Probe) -> None:
        """Let a probe wait where a renewal that came now would. Raises `Overloaded` where that would be refused."""
        self._check_room(1, 0, 1)
        self._probes.append((next(self._serials), probe))

    def withdraw(self, submission: Submission) -> None:
        """Remove the submission's waiting parts."""
        while submission.parts:
            self._remove(submission.parts[0])

    def take(self) -> tuple[list[Part], list[Probe]]:
        """Close a batch: remove what fits into one, and the probes that no heartbeat is ahead of any more."""
        parts: list[Part] = []
        operations = size_bytes = items = 0
        turns = deque(self._lanes)
        while turns:
            part = next(iter(self._lanes[lane := turns.popleft()]))
            more_items = 0 if lane is None else part.items
            if parts and (
                operations + len(part.operations) > self._bounds.batch_operations_max
                or size_bytes + part.size_bytes > self._batch_bytes_max
                or (more_items and items >= SLICE_ITEMS)
            ):
                continue  # a lane that was not served stays ahead of those that were
            operations += len(part.operations)
            size_bytes += part.size_bytes
            items += more_items
            parts.append(part)
            part.submission.sealed += 1
            self._remove(part)
            if lane in self._lanes:
                self._lanes.move_to_end(lane)
                turns.append(lane)
        heartbeat = next(iter(self._lanes.get(None, ())), None)
        probes: list[Probe] = []
        while self._probes and (heartbeat is None or self._probes[0][0] < heartbeat.serial):
            probes.append(self._probes.popleft()[1])
        return sorted(parts, key=attrgetter("serial")), probes

    def clear(self) -> tuple[list[Part], list[Probe]]:
        """Remove and return everything that waits."""
        parts = list(itertools.chain(*self._lanes.values()))
        probes = [probe for _, probe in self._probes]
        for part in parts:
            self._remove(part)
        self._probes.clear()
        return parts, probes

    def _check_room(self, operations: int, size_bytes: int, share: float) -> None:
        operations_max = int(self._bounds.operations_max * share)
        bytes_max = int(self._bounds.batch_bytes_max * WAITING_BATCHES_MAX * share)
        if self.operations + operations > operations_max or self._size_bytes + size_bytes > bytes_max:
            raise Overloaded(
                f"{self.operations} operations ({self._size_bytes} bytes) wait at the leader, which lets "
                f"{operations_max} ({bytes_max} bytes) of this kind wait; nothing was applied"
            )

    def _remove(self, part: Part) -> None:
        del self._lanes[part.lane][part]
        if not self._lanes[part.lane]:
            del self._lanes[part.lane]
        part.submission.parts.remove(part)
        self._count(part, -1)

    def _count(self, part: Part, change: int) -> None:
        self.operations += change * len(part.operations)
        self._size_bytes += change * part.size_bytes


def _items(operations: Iterable[Operation]) -> int:
    """The work of applying them. Releasing a lease costs about as much as acquiring one."""
    items = 0
    for each in operations:
        if isinstance(each, ReleaseLeases):
            items += len(each.lease_ids)
        else:
            items += SLICE_ITEMS if isinstance(each, ReleaseHolder) else 1
    return items


def cut(
    operations: tuple[OperationT, ...], operations_max: int, bytes_max: int
) -> list[tuple[tuple[OperationT, ...], int]]:
    """Split operations into non-empty pieces within both bounds, each with its encoded size."""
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


class Proposer:
    """Numbers, encodes and proposes this process's batches. Runs on the node's main loop.

    Each batch gets a `(proposer, sequence)` that is unique in the cluster's history. The queue recognises its batches
    by it when they are applied, and needs no pysyncobj callback. The name is drawn at every start (in production from a
    `random.SystemRandom`), so that a replay never passes an earlier process's batch off as this one's.

    `time_of_day_to_log` returns the wall-clock time to record with a stamp, or 0 for none.
    """

    def __init__(
        self,
        *,
        node_id: str,
        log: ReplicatedLog,
        random: random.Random,
        time_of_day_to_log: Callable[[int], int],
    ) -> None:
        self.id = f"{node_id}-{random.getrandbits(PROPOSER_BITS):016x}"
        self._log = log
        self._time_of_day_to_log = time_of_day_to_log
        self._sequence = 0

    def propose(self, *, epoch: int, at_ms: int, operations: Sequence[Operation]) -> int:
        """Propose one batch in term `epoch`, stamped `at_ms` of cluster time. Returns its sequence.

        Raises `RaftError` when the log did not take it: then it never enters the history.
        """
        sequence = self._sequence + 1
        unix_ms = self._time_of_day_to_log(at_ms)
        batch = Batch(0, epoch, at_ms, self.id, sequence, tuple(operations), unix_ms)
        self._log.propose(encode_batch(batch, lowest_format=True), term=epoch)
        self._sequence = sequence
        return sequence
