"""When this node leads, and what runs only then: the clock's probe, the ticker, and read confirmations.

Winning an election is not enough to serve. The node first applies its own `EnterEpoch`, and with it everything that
earlier leaders committed. Then cluster time continues from the machine's clock, and the commit queue opens.

Invariants:
- At any sign of lost leadership (another role, another term, a later epoch's entry), everything stops within the same
  call, before anything else runs on the loop.
- Time is credited only for a probe that passed the queue like a renewal, and that a majority confirmed in this term.

Must not know: what operations mean, or how followers reach the leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import structlog
from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.config.settings import ClockSection
from garbagetruck.cluster.errors import NotLeader, OperatingError, TransferFailed
from garbagetruck.cluster.fatal import OnFatal, Tasks, make_exceptions_fatal
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.model import FleetSettings
from garbagetruck.cluster.machine.operations import (
    AdoptLevel,
    BoundStories,
    EnterEpoch,
    KeepChronicles,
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
"""After this many probe intervals and two round trips without a majority's answer, the leader accepts nothing.

A batch sealed then would most likely have an unknown outcome.
"""
STUCK_S_MAX = 10.0
"""A leader's log that commits nothing for this long may have dropped a batch. The epoch is then entered again."""


@dataclass(frozen=True, slots=True)
class Confirmed:
    """Apply up to `commit_index`, then read; count remaining times from `clock_ms` of cluster time."""

    commit_index: int
    clock_ms: int
    term: int


class LeadershipObserver(Protocol):
    """What else runs only while this node leads. Called on the main loop; must not block, await or raise."""

    def started_leading(self, epoch: int) -> None:
        """The queue takes operations from now on."""

    def stopped_leading(self, epoch: int) -> None:
        """The queue is closed already. Stop at once; the next epoch may be another node's by now."""


class Leadership(ApplyListener):
    """Runs on the node's main loop. `on_fatal` ends the node when the probe dies of a bug.

    The clock gets no credit unless `clients_can_connect` (I12). That is false while the API's certificate is invalid,
    and from the removal of a client authority until the log has it.
    """

    def __init__(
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
    ) -> None:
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
        self._openings: list[Callable[[], Sequence[Operation]]] = []
        self._entering: tuple[int, int] | None = None
        """(term, sequence) of the latest `EnterEpoch` that was proposed."""
        self._epoch = 0
        self._heard_ns = 0
        """When a majority last showed, by an echo or by storing a batch, that it follows this leader."""
        self._handing_over: asyncio.Task[bool] | None = None
        """Exists until the log takes proposals again."""
        self._stopped = False
        self._probes = Tasks(on_fatal)
        self._transfers = Tasks(on_fatal)
        self._changed: asyncio.Future[None] | None = None
        self._seen: tuple[int, str | None, int] = (0, None, 0)

    def observe(self, *observers: LeadershipObserver) -> None:
        """Add observers, before the log starts."""
        self._observers += observers

    def open_with(self, opening: Callable[[], Sequence[Operation]]) -> None:
        """Add a source of the operations that follow `EnterEpoch` in its batch. Call it before the log starts."""
        self._openings.append(opening)

    @property
    def leading(self) -> bool:
        """Whether this node leads: it may stamp, expire and claim."""
        return self._epoch != 0

    @property
    def epoch(self) -> int:
        """The epoch that this node leads, 0 when it does not lead."""
        return self._epoch

    @property
    def in_touch(self) -> bool:
        """Whether this node leads and a majority answered recently. A hint for admission, never a proof."""
        silence_ns = self._monotonic_ns() - self._heard_ns
        return self._epoch != 0 and silence_ns <= self._silence_ns_max + 2 * self._clock.round_trip_ns

    @property
    def leader_id(self) -> str | None:
        """The leader according to Raft. It may be this node before `leading` is true."""
        return self._log.status.leader

    def clock_ms(self) -> int:
        """Cluster time: the running clock on the leader, the machine's elsewhere."""
        return self._clock.now_ms() if self._epoch else self._machine.clock_ms

    async def wait_changed(self) -> None:
        """Return when `leading`, `leader_id` or the term have changed since the call, or `in_touch` is true again."""
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._changed)

    async def confirm(self) -> Confirmed:
        """The leader's half of a linearizable read. The caller sets the deadline. Raises `NotLeader`.

        A majority must answer a message that was sent after the read arrived, in the epoch that this node leads. Every
        write acknowledged before is then at or below the commit index. No read relies on a clock or needs a log entry.
        """
        epoch = self._epoch
        if not epoch:
            raise NotLeader("this node does not lead")
        try:
            confirmation = await self._log.confirm()
        except RaftError as error:
            raise NotLeader(f"leadership could not be confirmed: {error}") from error
        if not confirmation.term == epoch == self._epoch:
            raise NotLeader("leadership was lost while it was being confirmed")
        return Confirmed(confirmation.commit_index, self._clock.now_ms(), epoch)

    async def hand_over(self, to: str | None = None) -> bool:
        """Stop leading, and make `to`, or the most advanced peer, the leader. If that fails, lead again.

        Returns whether another node leads, within a bounded time. Cancelling the caller does not cancel the transfer:
        the log drops proposals until it ends, and would drop this node's next `EnterEpoch`.
        """
        if self._handing_over is None:
            self._handing_over = self._transfers.create(self._hand_over(to), "hand-over")
            self._stop_leading()
        return await asyncio.shield(self._handing_over)

    async def _hand_over(self, to: str | None) -> bool:
        try:
            return await self._log.transfer_leadership(to)
        except RaftError:
            return False  # the log is being stopped
        finally:
            self._handing_over = None
            self._enter_again()

    async def transfer(self, to: str) -> str:
        """Hand leadership to `to`, or to the most advanced peer if `to` is empty. Returns the new leader.

        Raises `NotLeader`, and `TransferFailed` when nobody else leads afterwards.
        """
        if not self._epoch:
            raise NotLeader("this node does not lead; nothing was handed over")
        if to == self._node_id:
            return to
        refused = self._cannot_lead(to)
        if refused:
            raise TransferFailed(refused)
        if not await self.hand_over(to or None):
            raise TransferFailed(f"{to or 'another node'} did not take over in time; {self._node_id} still leads")
        return self.leader_id or to

    def _cannot_lead(self, to: str) -> str:
        """Why a transfer must fail, found before writes are stopped for it. Empty if it may succeed."""
        status = self._log.status
        others = status.voters - {self._node_id}
        if not others:
            return "no other node has a vote"
        if to and to not in others:
            return f"{to} has no vote"
        if not status.connected & ({to} if to else others):
            return f"{f'{to} is not' if to else 'no other voter is'} connected to the leader, {self._node_id}"
        return ""

    async def stop(self) -> None:
        """Stop leading for good, and wait until everything that ran for it has ended. Idempotent."""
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
        if leads_term and leads_term != entered_term and not (self._stopped or self._handing_over):
            self._enter(leads_term)
        self._wake_if_changed()

    @override
    def on_applied(self, applied: Applied) -> None:
        epoch = self._machine.epoch
        if self._epoch and epoch != self._epoch:
            self._stop_leading()
        if self._epoch and applied.proposer == self._proposer.id and applied.epoch == self._epoch:
            self._hear_majority(self._monotonic_ns())
        self._queue.on_applied(applied, epoch)
        if applied.proposer == self._proposer.id and self._entering == (applied.epoch, applied.sequence):
            self._start_leading(applied)

    @override
    def on_restored(self) -> None:
        self._stop_leading()  # a node that needs a snapshot is not the leader
        self._queue.lose_track()

    @override
    def on_progress(self) -> None:
        self._ticker.plan()

    # -- transitions ------------------------------------------------------------------------------------------

    def _opening(self) -> list[Operation]:
        return [operation for opening in self._openings for operation in opening()]

    def _enter(self, term: int) -> None:
        operations = (EnterEpoch(self._node_id), *self._opening())
        try:
            sequence = self._proposer.propose(epoch=term, at_ms=self._machine.clock_ms, operations=operations)
        except RaftError:
            return  # the log is stopping, so this node will not lead
        self._entering = (term, sequence)

    def _start_leading(self, applied: Applied) -> None:
        self._entering = (applied.epoch, 0)
        status = self._log.status
        still = status.role is Role.LEADER and status.term == applied.epoch
        if applied.refused is not None or not still or self._epoch or self._stopped or self._handing_over:
            return
        self._epoch = applied.epoch
        self._heard_ns = self._monotonic_ns()
        self._clock.lead(self._machine.clock_ms)
        self._queue.open(self._epoch)
        self._ticker.start()
        self._probes.start(self._send_probes(self._epoch), f"clock-probes-{self._epoch}")
        for observer in self._observers:
            observer.started_leading(self._epoch)
        self._wake_if_changed()

    def _stop_leading(self) -> None:
        if not self._epoch:
            return
        epoch = self._epoch
        self._epoch = 0
        self._queue.close()
        self._ticker.stop()
        self._clock.stop()
        self._probes.cancel()
        for observer in self._observers:
            observer.stopped_leading(epoch)
        self._wake_if_changed()

    def _enter_again(self) -> None:
        """Give up what is in flight, and lead again once a new entry of this epoch has been applied."""
        self._stop_leading()
        self._entering = None
        self.on_status(self._log.status)

    def _wake_if_changed(self) -> None:
        status = self._log.status
        seen = (self._epoch, status.leader, status.term)
        if seen != self._seen:
            self._seen = seen
            self._wake_waiting()

    def _hear_majority(self, at_ns: int) -> None:
        was_in_touch = self.in_touch
        self._heard_ns = max(self._heard_ns, at_ns)
        if not was_in_touch:
            self._wake_waiting()

    def _wake_waiting(self) -> None:
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None

    # -- the clock's credit -----------------------------------------------------------------------------------

    async def _send_probes(self, epoch: int) -> None:
        """No probe waits for the one before it, or the time that they take would be missing from the clock."""
        while True:
            self._probes.start(self._probe(epoch), f"clock-probe-{epoch}")
            await asyncio.sleep(self._probe_interval_s)

    async def _probe(self, epoch: int) -> None:
        """Prove that a renewal would get through, and credit the clock for it (I7)."""
        sent_ns = self._monotonic_ns()
        try:
            async with asyncio.timeout(STUCK_S_MAX):
                _, confirmation = await asyncio.gather(self._queue.probe(), self._log.confirm())
        except (OperatingError, RaftError):
            pass  # a renewal would have failed too, so the clock gets no credit
        except TimeoutError:
            self._enter_again()
        else:
            if self._epoch == confirmation.term == epoch:
                self._hear_majority(sent_ns)
                if self._clients_can_connect() and self._clock.credit(sent_ns):
                    self._ticker.plan()


# -- Ticks -------------------------------------------------------------------------------------------------------------

DEADLINE_TICK_MS_MIN = 20
"""Closer deadlines share one entry. This bounds both the log's growth and an expiry's lateness."""


class Ticker:
    """Asks the commit queue for a batch when cluster time must advance. Runs on the leader's main loop.

    It ticks every `tick_ms` when idle, at the machine's next deadline, and continuously while a sweep is behind.
    Waiting operations share the batch. It does not tick while a late enough stamp is in flight, so a slow log is never
    flooded.
    """

    def __init__(
        self, *, machine: Machine, clock: ClusterClock, queue: CommitQueue, tick_ms: int, on_fatal: OnFatal
    ) -> None:
        self._machine = machine
        self._clock = clock
        self._queue = queue
        self._tick_ms = tick_ms
        self._running = False
        self._plan_or_die = make_exceptions_fatal(self.plan, on_fatal)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._running = True
        self.plan()

    def stop(self) -> None:
        """Idempotent."""
        self._running = False
        self._disarm()

    def plan(self) -> None:
        """Schedule the next tick, after entries were applied or the clock was credited."""
        if not self._running:
            return
        self._disarm()
        due_ms = self._due_ms()
        stamped_ms = self._queue.stamped_ms()
        if stamped_ms is not None and stamped_ms >= due_ms:
            return  # that batch does the work, and `plan` runs again when it is applied
        now_ms = self._clock.now_ms()
        if now_ms >= due_ms:
            self._queue.tick()
        elif not self._clock.out_of_credit():
            delay_s = (due_ms - now_ms) / 1_000
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._plan_or_die)

    def _due_ms(self) -> int:
        machine = self._machine
        clock_ms = machine.clock_ms
        deadline_ms = machine.next_deadline_ms()
        if deadline_ms is None:
            return clock_ms + self._tick_ms
        if deadline_ms <= clock_ms and machine.has_sweep_backlog():
            return clock_ms
        return min(clock_ms + self._tick_ms, max(deadline_ms, clock_ms + DEADLINE_TICK_MS_MIN))

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


# -- Background --------------------------------------------------------------------------------------------------------
# Operations that a node proposes by itself, one entry at a time. Runs on the node's main loop.
#
# A pause follows each proposal, whatever its result. The owner sees the result in the state, and proposes again if
# needed.
#
# A leader turns features on this way once every member can read them. The entry has the new feature level, so an older
# node refuses it explicitly instead of diverging (I3).

PROPOSAL_TIMEOUT_S = 5.0
PAUSE_MS = 1_000
"""The pause after each proposal."""
STORIES_MS = 7 * 86_400_000
"""For how long stories are kept, until an operator says otherwise."""
FLEET = FleetSettings()

_log = structlog.get_logger(__name__)


class BackgroundProposal:
    """Keeps at most one proposal in flight. A bug goes to `on_fatal`."""

    def __init__(self, *, monotonic_ns: Callable[[], int], on_fatal: OnFatal) -> None:
        self._monotonic_ns = monotonic_ns
        self._tasks = Tasks(on_fatal)
        self._quiet_until_ns = 0
        self._stopped = False

    @property
    def free(self) -> bool:
        """Whether something may be sent now."""
        return not self._stopped and not self._tasks and self._monotonic_ns() >= self._quiet_until_ns

    def send(self, submit: Callable[..., Awaitable[object]], operations: Sequence[Operation]) -> None:
        """Start the proposal, through the `submit` of the commit queue or the gateway."""
        assert self.free, "one at a time"

        async def propose() -> None:
            try:
                await submit(operations, timeout_s=PROPOSAL_TIMEOUT_S)
            except OperatingError as error:
                _log.info("background_proposal_failed", reason=str(error))
            finally:
                self._quiet_until_ns = self._monotonic_ns() + PAUSE_MS * NS_PER_MS

        self._tasks.start(propose(), "background-proposal")

    async def stop(self) -> None:
        """Send nothing more. Idempotent."""
        self._stopped = True
        await self._tasks.stop()


class LeaderDefaults(ApplyListener):
    """Proposes the defaults of a new or upgraded cluster: chronicles, their retention, and the fleet brake.

    The brake is proposed only once there are enough holders to engage it, so that a cluster with no use for it logs no
    newer operation. An operator's settings are never overwritten.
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
        self._leading = leading
        self._queue = queue
        self._clock = clock
        self._proposal = proposal
        self.stop = proposal.stop

    @override
    def on_progress(self) -> None:
        if self._leading.leading and self._proposal.free and (wanted := self._wanted()):
            self._proposal.send(self._queue.submit, wanted)

    def _wanted(self) -> Sequence[Operation]:
        machine = self._machine
        wanted: list[Operation] = []
        if not machine.features.chronicles:
            wanted.append(KeepChronicles())
        if (level := machine.level_to_adopt) is not None:
            wanted.append(AdoptLevel(level))
        if not machine.stories_ms_max:
            wanted.append(BoundStories(self._clock.now_ms(), "", "", STORIES_MS, first=True))
        if machine.fleet_brake is None and machine.holder_count >= FLEET.holders_min:
            wanted.append(SetFleetBrake(self._clock.now_ms(), "", "", FLEET))
        return [each for each in wanted if machine.check_feature_level((each,)) is None]
