"""Tracks whether this node is the leader, and runs the leader's tasks: advancing cluster time and confirming reads.

A node that wins an election does not serve immediately. It first proposes an `EnterEpoch` entry, and waits until that
is applied, together with everything that earlier leaders committed. From then on the term is called an *epoch*. Cluster
time then continues from the state machine's clock, and the queue for writes (the commit queue) opens. While the
cluster's feature level is too low (`level_gate.py`), the node is only *elected*, and does no more than raise it.

Invariants:
- At any sign of lost leadership (another role, another term, or an entry of a later epoch), all of the leader's tasks
  are stopped synchronously, before anything else runs on the event loop.
- Except for its first step in an epoch, cluster time advances only after a successful *probe*. A probe is a test that
  passes through the commit queue like a renewal, and has a majority confirm this node's term.

This module does not deal with what operations mean, or with how followers reach the leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, override

import structlog

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.config.settings import ClockSection
from garbagetruck.cluster.errors import NotLeader, OperatingError, TransferFailed
from garbagetruck.cluster.fatal import OnFatal, Tasks, make_exceptions_fatal
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import FleetSettings
from garbagetruck.cluster.machine.records.operations import (
    AdoptLevel,
    BoundStories,
    EnterEpoch,
    Operation,
    SetFleetBrake,
)
from garbagetruck.cluster.raft.errors import RaftError
from garbagetruck.cluster.raft.log import LogStatus, ReplicatedLog, Role
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.cluster.replication.commit_queue import CommitQueue, Proposer

# -- Leadership --------------------------------------------------------------------------------------------------------

SILENT_PROBES_MAX = 3
"""How long the leader accepts calls without a response from a majority, in intervals between its periodic probes.

Two round trips are added to that time. A write that was proposed any later would most likely have an unknown outcome.
"""
STUCK_S_MAX = 10.0
"""The timeout for the leader's periodic test that renewals get through (a clock probe).

After this time, the leader assumes that the Raft log has dropped a batch of operations. It gives up on all batches in
flight, and restarts its leadership by proposing a new `EnterEpoch` entry.
"""


@dataclass(frozen=True, slots=True)
class Confirmed:
    """The leader's confirmation of a linearizable read.

    The reader must apply the log up to `commit_index` before it reads. Remaining times, such as a lease's, are computed
    from the cluster time `clock_ms`.
    """

    commit_index: int
    clock_ms: int
    term: int


class LeadershipObserver(Protocol):
    """The callbacks of a component that runs only while this node is the leader.

    They are called on the main loop, and must not block, await or raise.
    """

    def started_leading(self, epoch: int) -> None:
        """Called when this node has become the leader, and the commit queue accepts operations."""

    def stopped_leading(self, epoch: int) -> None:
        """Called when this node has lost leadership, after the commit queue has closed.

        The observer must stop its work immediately, because another node may already be the leader.
        """


class Leadership(ApplyListener):
    """Starts and stops the leader's work as this node wins and loses leadership. It runs on the node's main loop.

    `on_fatal` ends the node if a background task fails because of a bug.

    Cluster time stops while `clients_can_connect` returns False, so that no lease expires because its holder was unable
    to connect (I12). The function returns False in two cases: while the API's certificate is invalid, and between the
    removal of a client CA and the log entry that records that removal. Time also stops while the gate is closed.
    """

    def __init__(  # noqa: PLR0913 - each is a collaborator, and has no default
        self,
        *,
        node_id: str,
        log: ReplicatedLog,
        machine: Machine,
        proposer: Proposer,
        clock: ClusterClock,
        queue: CommitQueue,
        settings: ClockSection,
        monotonic_ns: Callable[[], int],
        on_fatal: Callable[[BaseException], None],
        clients_can_connect: Callable[[], bool],
        is_gate_open: Callable[[], bool],
    ) -> None:
        self._is_gate_open = is_gate_open
        self._clients_can_connect = clients_can_connect
        self._node_id = node_id
        self._log = log
        self._machine = machine
        self._proposer = proposer
        self._clock = clock
        self._queue = queue
        self._ticker = Ticker(machine=machine, clock=clock, queue=queue, tick_ms=settings.tick_ms, on_fatal=on_fatal)
        self._probe_interval_s = settings.probe_interval_ms / 1_000
        self._silence_ns_max = SILENT_PROBES_MAX * settings.probe_interval_ms * NS_PER_MS
        self._monotonic_ns = monotonic_ns
        self._observers: tuple[LeadershipObserver, ...] = ()
        self._election_observers: tuple[LeadershipObserver, ...] = ()
        self._openings: list[Callable[[], Sequence[Operation]]] = []
        self._entering: tuple[int, int] | None = None
        """The (term, sequence number) of the latest `EnterEpoch` batch that this node proposed."""
        self._epoch = 0
        self._is_serving = False
        self._majority_contact_ns = 0
        """When a majority last acknowledged this leader, by confirming a probe or by committing one of its batches."""
        self._hand_over_task: asyncio.Task[bool] | None = None
        """The task of the leadership transfer in progress. It is set until the log accepts proposals again."""
        self._stopped = False
        self._probes = Tasks(on_fatal)
        self._transfers = Tasks(on_fatal)
        self._changed: asyncio.Future[None] | None = None
        self._seen: tuple[int, str | None, int] = (0, None, 0)

    def add_observers(self, *observers: LeadershipObserver) -> None:
        """Add observers that are notified when this node starts or stops leading. Call this before the log starts."""
        self._observers += observers

    def add_election_observers(self, *observers: LeadershipObserver) -> None:
        """Add observers that follow `is_elected` instead of `leading`, and so also run while the gate is closed."""
        self._election_observers += observers

    def add_first_batch_source(self, opening: Callable[[], Sequence[Operation]]) -> None:
        """Register a callback that supplies operations for a new leader's first batch, where they follow `EnterEpoch`.

        Call this before the log starts.
        """
        self._openings.append(opening)

    @property
    def leading(self) -> bool:
        """True if this node is the serving leader, which may advance cluster time, expire leases and start cleanups."""
        return self._is_serving

    @property
    def is_elected(self) -> bool:
        """True if this node is the leader and commits operations, even if the gate still keeps it from `leading`."""
        return self._epoch != 0

    @property
    def epoch(self) -> int:
        """The epoch in which this node is the leader, or 0 if it is not elected."""
        return self._epoch

    @property
    def has_recent_majority_contact(self) -> bool:
        """True if this node leads and a majority has responded recently.

        This is only a hint for deciding whether to accept calls. It does not prove leadership.
        """
        silence_ns = self._monotonic_ns() - self._majority_contact_ns
        return self._epoch != 0 and silence_ns <= self._silence_ns_max + 2 * self._clock.round_trip_ns

    @property
    def leader_id(self) -> str | None:
        """The id of the leader according to Raft, or None. It may be this node's id before `leading` is True."""
        return self._log.status.leader

    def clock_ms(self) -> int:
        """Return the cluster time: from the running clock on the leader, and from the state machine on other nodes."""
        return self._clock.now_ms() if self._epoch else self._machine.clock_ms

    async def wait_changed(self) -> None:
        """Wait until `is_elected`, `leader_id` or the term changes, or `has_recent_majority_contact` turns True."""
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._changed)

    async def confirm(self, *, for_follower: bool = False) -> Confirmed:
        """Confirm with a majority that this node still leads, and return the commit index for a linearizable read.

        A majority must respond, in this leader's term, to a message that was sent after the read arrived. Every write
        that was acknowledged before the read is then at or below the commit index. So reads rely on no clock, and need
        no log entry. `for_follower` says that the read is on a follower, which has to learn that commit index, too.

        Raise `NotLeader` if leadership cannot be confirmed. The caller must apply a timeout.
        """
        epoch = self._epoch
        if not epoch:
            raise NotLeader("this node does not lead")
        try:
            confirmation = await self._log.confirm(announce_commit=for_follower)
        except RaftError as error:
            raise NotLeader(f"leadership could not be confirmed: {error}") from error
        if not confirmation.term == epoch == self._epoch:
            raise NotLeader("leadership was lost while it was being confirmed")
        return Confirmed(confirmation.commit_index, self._clock.now_ms(), epoch)

    async def hand_over(self, to: str | None = None) -> bool:
        """Stop leading, and transfer leadership to `to`, or by default to the most up-to-date peer.

        Return True if another node has become the leader. Otherwise this node resumes leading, if Raft still has it as
        the leader. The call takes a bounded time.

        Cancelling the caller does not cancel the transfer, because this node could not resume leading any sooner. To
        resume, it must propose an `EnterEpoch` entry, and the Raft log drops all proposals until the transfer ends.
        """
        if self._hand_over_task is None:
            self._hand_over_task = self._transfers.create(self._run_leadership_transfer(to), "hand-over")
            self._stop_leading()
        return await asyncio.shield(self._hand_over_task)

    async def _run_leadership_transfer(self, to: str | None) -> bool:
        try:
            return await self._log.transfer_leadership(to)
        except RaftError:
            return False  # the Raft log is shutting down, so no transfer can happen
        finally:
            self._hand_over_task = None
            self._restart_epoch()

    async def transfer(self, to: str) -> str:
        """Transfer leadership to `to`, or to the most up-to-date peer if `to` is empty. Return the new leader's id.

        Raise `NotLeader` if this node does not lead, and `TransferFailed` if no other node took over.
        """
        if not self._epoch:
            raise NotLeader("this node does not lead, so it cannot transfer leadership")
        if to == self._node_id:
            return to
        refused = self._find_transfer_problem(to)
        if refused:
            raise TransferFailed(refused)
        if not await self.hand_over(to or None):
            raise TransferFailed(f"{to or 'another node'} did not take over in time; {self._node_id} still leads")
        return self.leader_id or to

    def _find_transfer_problem(self, to: str) -> str:
        """Return the reason why a transfer to `to` cannot succeed, or an empty string if it may.

        This is checked first, so that writes are not interrupted for a transfer that is bound to fail.
        """
        status = self._log.status
        others = status.voters - {self._node_id}
        if not others:
            return "no other node is a voter, so none can become the leader"
        if to and to not in others:
            return f"{to} has no vote, so it cannot become the leader"
        if to and to not in status.connected:
            return f"{to} is not connected to the leader, {self._node_id}"
        if not to and not status.connected & others:
            return f"no other voter is connected to the leader, {self._node_id}"
        return ""

    async def stop(self) -> None:
        """Stop leading permanently, and wait until the leader's background tasks have ended. This is idempotent."""
        self._stopped = True
        self._stop_leading()
        await self._transfers.stop()
        await self._probes.wait()

    # -- ApplyListener -------------------------------------------------------------------------------------------------

    @override
    def on_status(self, status: LogStatus) -> None:
        leads_term = status.term if status.role is Role.LEADER else 0
        if self._epoch and leads_term != self._epoch:
            self._stop_leading()
        entered_term = self._entering[0] if self._entering is not None else 0
        if leads_term and leads_term != entered_term and not (self._stopped or self._hand_over_task):
            self._propose_enter_epoch(leads_term)
        self._wake_waiters_if_leadership_changed()

    @override
    def on_applied(self, applied: Applied) -> None:
        epoch = self._machine.epoch
        if self._epoch and epoch != self._epoch:
            self._stop_leading()
        if self._epoch and applied.proposer == self._proposer.id and applied.epoch == self._epoch:
            self._record_majority_contact(self._monotonic_ns())
        self._queue.on_applied(applied, epoch)
        if applied.proposer == self._proposer.id and self._entering == (applied.epoch, applied.sequence):
            self._start_leading(applied)
        if self._epoch and not self._is_serving and self._is_gate_open():
            self._start_serving()

    @override
    def on_restored(self) -> None:
        self._stop_leading()  # only a follower installs a snapshot
        self._queue.fail_pending_after_snapshot()

    @override
    def on_progress(self) -> None:
        self._ticker.schedule_next_tick()

    # -- transitions ------------------------------------------------------------------------------------------

    def _collect_first_operations(self) -> list[Operation]:
        return [operation for opening in self._openings for operation in opening()]

    def _propose_enter_epoch(self, term: int) -> None:
        """Propose the `EnterEpoch` batch for `term`. This node starts serving as the leader once it is applied."""
        operations = (EnterEpoch(self._node_id), *self._collect_first_operations())
        try:
            sequence = self._proposer.propose(epoch=term, at_ms=self._machine.clock_ms, operations=operations)
        except RaftError:
            return  # the log is stopping, so this node will not lead
        self._entering = (term, sequence)

    def _start_leading(self, applied: Applied) -> None:
        """Start the leader's work once the first entry of its term (`EnterEpoch`) has been applied.

        Do not start it if leadership was lost meanwhile.
        """
        self._entering = (applied.epoch, 0)
        status = self._log.status
        is_still_leader = status.role is Role.LEADER and status.term == applied.epoch
        if applied.refused is not None or not is_still_leader:
            return
        if self._epoch or self._stopped or self._hand_over_task:
            return
        self._epoch = applied.epoch
        self._majority_contact_ns = self._monotonic_ns()
        self._clock.start_at(self._machine.clock_ms)
        self._queue.open(self._epoch)
        self._ticker.start()
        self._probes.start(self._send_probes(self._epoch), f"clock-probes-{self._epoch}")
        for observer in self._election_observers:
            observer.started_leading(self._epoch)
        self._wake_waiters_if_leadership_changed()

    def _start_serving(self) -> None:
        self._is_serving = True
        for observer in self._observers:
            observer.started_leading(self._epoch)

    def _stop_leading(self) -> None:
        if not self._epoch:
            return
        epoch = self._epoch
        observers = self._election_observers + (self._observers if self._is_serving else ())
        self._epoch = 0
        self._is_serving = False
        self._queue.close()
        self._ticker.stop()
        self._clock.stop()
        self._probes.cancel()
        for observer in observers:
            observer.stopped_leading(epoch)
        self._wake_waiters_if_leadership_changed()

    def _restart_epoch(self) -> None:
        """Give up on the batches in flight, and restart this node's leadership if it is still Raft's leader.

        To restart, the node proposes a new `EnterEpoch` entry.
        """
        self._stop_leading()
        self._entering = None
        self.on_status(self._log.status)

    def _wake_waiters_if_leadership_changed(self) -> None:
        status = self._log.status
        seen = (self._epoch, status.leader, status.term)
        if seen != self._seen:
            self._seen = seen
            self._wake_waiters()

    def _record_majority_contact(self, at_ns: int) -> None:
        was_in_touch = self.has_recent_majority_contact
        self._majority_contact_ns = max(self._majority_contact_ns, at_ns)
        if not was_in_touch:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None

    # -- clock probes -----------------------------------------------------------------------------------------

    async def _send_probes(self, epoch: int) -> None:
        """Test at regular intervals whether renewals would get through, until cancelled. Each test is called a probe.

        Cluster time advances only after a successful probe. Probes run concurrently, because cluster time would fall
        behind by their duration if each waited for the previous one.
        """
        while True:
            self._probes.start(self._run_probe(epoch), f"clock-probe-{epoch}")
            await asyncio.sleep(self._probe_interval_s)

    async def _run_probe(self, epoch: int) -> None:
        """Check that a renewal would be committed now, and if so let the cluster clock advance (I7)."""
        sent_ns = self._monotonic_ns()
        try:
            async with asyncio.timeout(STUCK_S_MAX):
                # The round wakes the followers anyway, so it takes the heartbeats along.
                confirming = self._log.confirm(announce_commit=True)
                _, confirmation = await asyncio.gather(self._queue.probe(), confirming)
        except OperatingError, RaftError:
            pass  # a client's renewal would have failed like this probe, so cluster time must not advance
        except TimeoutError:
            self._restart_epoch()
        else:
            if self._epoch == confirmation.term == epoch:
                self._record_majority_contact(sent_ns)
                if self._is_serving and self._clients_can_connect() and self._clock.record_probe(sent_ns):
                    self._ticker.schedule_next_tick()


# -- Ticks -------------------------------------------------------------------------------------------------------------

DEADLINE_TICK_MS_MIN = 100
"""The minimum interval between two log entries that the leader writes only because a deadline has come.

Deadlines that are closer together share one entry. This limits both how fast the log grows and how late a lease can
expire. A backlog of expiries is worked off without this pause.
"""


class Ticker:
    """Triggers a log entry (a *tick*) whenever the state machine's clock must advance.

    It ticks every `tick_ms` when the cluster is idle, at the state machine's next deadline, and continuously while
    there is a backlog of expiries. Any operations that are waiting in the commit queue go into the same entry. If an
    entry in flight will already advance the clock far enough, there is no tick, so a slow log is never flooded. The
    ticker runs on the leader's main loop.
    """

    def __init__(
        self, *, machine: Machine, clock: ClusterClock, queue: CommitQueue, tick_ms: int, on_fatal: OnFatal
    ) -> None:
        self._machine = machine
        self._clock = clock
        self._queue = queue
        self._tick_ms = tick_ms
        self._running = False
        self._schedule_or_die = make_exceptions_fatal(self.schedule_next_tick, on_fatal)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._running = True
        self.schedule_next_tick()

    def stop(self) -> None:
        """Stop ticking. This is idempotent."""
        self._running = False
        self._cancel_timer()

    def schedule_next_tick(self) -> None:
        """Trigger a log entry (a tick) if the state machine's clock must advance now, or else schedule one.

        Call this after entries were applied, and after each successful test that renewals get through (a clock probe).
        """
        if not self._running:
            return
        self._cancel_timer()
        due_ms = self._next_tick_ms()
        stamped_ms = self._queue.newest_in_flight_batch_time_ms()
        if stamped_ms is not None and stamped_ms >= due_ms:
            return  # the batch in flight advances the clock far enough, and this runs again when it is applied
        now_ms = self._clock.now_ms()
        if now_ms >= due_ms:
            self._queue.tick()
        elif not self._clock.is_waiting_for_probe():
            delay_s = (due_ms - now_ms) / 1_000
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._schedule_or_die)

    def _next_tick_ms(self) -> int:
        """Return the cluster time at which the next batch must be proposed to advance the state machine's clock."""
        machine = self._machine
        clock_ms = machine.clock_ms
        deadline_ms = machine.next_deadline_ms()
        if deadline_ms is None:
            return clock_ms + self._tick_ms
        if deadline_ms <= clock_ms and machine.has_sweep_backlog():
            return clock_ms
        deadline_tick_ms = max(deadline_ms, clock_ms + DEADLINE_TICK_MS_MIN)
        return min(clock_ms + self._tick_ms, deadline_tick_ms)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


# -- Background --------------------------------------------------------------------------------------------------------
# This section handles the operations that a node proposes on its own initiative. It runs on the node's main loop.
#
# Each component proposes one entry at a time, and a pause follows each proposal, whatever its result. The component
# sees the result in the state, and proposes again if needed.
#
# The leader enables new features this way, once every member supports them. The entry is marked with the new feature
# level, so a node with an older version fails with a clear error instead of diverging (I3).

PROPOSAL_TIMEOUT_S = 5.0
PAUSE_MS = 1_000
"""The minimum time between the end of one background proposal and the start of the next."""
GATE_POLL_S = 0.2
STORIES_MS = 7 * 86_400_000
"""How long the history of a resource, as `resource explain` shows it, is kept unless an operator changes that."""
FLEET = FleetSettings()

_log = structlog.get_logger(__name__)


class BackgroundProposal:
    """Submits operations in a background task, one proposal at a time. `on_fatal` is called if the task hits a bug."""

    def __init__(self, *, monotonic_ns: Callable[[], int], on_fatal: OnFatal) -> None:
        self._monotonic_ns = monotonic_ns
        self._tasks = Tasks(on_fatal)
        self._quiet_until_ns = 0
        self._stopped = False

    @property
    def can_send(self) -> bool:
        """True if `send` may be called now: no proposal is in flight, and the pause after the last one is over."""
        return not self._stopped and not self._tasks and self._monotonic_ns() >= self._quiet_until_ns

    def send(self, submit: Callable[..., Awaitable[object]], operations: Sequence[Operation]) -> None:
        """Submit the operations in the background. `submit` is the method of the commit queue or of the gateway."""
        assert self.can_send, "only one background proposal may be in flight"

        async def propose() -> None:
            try:
                await submit(operations, timeout_s=PROPOSAL_TIMEOUT_S)
            except OperatingError as error:
                _log.info("background_proposal_failed", reason=str(error))
            finally:
                self._quiet_until_ns = self._monotonic_ns() + PAUSE_MS * NS_PER_MS

        self._tasks.start(propose(), "background-proposal")

    async def stop(self) -> None:
        """Cancel the proposal in flight, and allow no further ones. This is idempotent."""
        self._stopped = True
        await self._tasks.stop()


class LeaderDefaults(ApplyListener):
    """Proposes the default settings that a new or upgraded cluster does not have yet.

    The defaults are:

    - the highest feature level that all members support;
    - the recording and retention of each resource's events;
    - the cluster-wide brake, once there are enough holders to trigger it.

    Settings that an operator has made are never overwritten.
    """

    def __init__(
        self,
        *,
        machine: Machine,
        leading: Leadership,
        queue: CommitQueue,
        clock: ClusterClock,
        proposal: BackgroundProposal,
    ) -> None:
        self._machine = machine
        self._leadership = leading
        self._queue = queue
        self._clock = clock
        self._proposal = proposal
        self.stop = proposal.stop

    @override
    def on_progress(self) -> None:
        if self._leadership.is_elected and self._proposal.can_send and (operations := self._find_missing_defaults()):
            self._proposal.send(self._queue.submit, operations)

    async def retry_until(self, is_gate_open: Callable[[], bool]) -> None:
        """Look for missing defaults until the gate opens. Before that, time stands still, and so no tick prompts it."""
        while not is_gate_open():
            self.on_progress()
            await asyncio.sleep(GATE_POLL_S)

    def _find_missing_defaults(self) -> Sequence[Operation]:
        """Return the operations that set the missing defaults, as far as the cluster's feature level allows."""
        machine = self._machine
        operations: list[Operation] = []
        if (level := machine.level_to_adopt) is not None:
            operations.append(AdoptLevel(level))
        if not machine.stories_ms_max:
            operations.append(BoundStories(self._clock.now_ms(), "", "", STORIES_MS, first=True))
        if machine.fleet_brake is None and machine.holder_count >= FLEET.holders_min:
            operations.append(SetFleetBrake(self._clock.now_ms(), "", "", FLEET))
        return [each for each in operations if machine.check_feature_level((each,)) is None]
