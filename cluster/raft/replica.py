"""One node's replica of the Raft log, which spans the node's main loop and a dedicated Raft thread.

`Replica` implements `ReplicatedLog` and `LogCursor` on the loop that called `start`. `Engine` runs on the Raft thread,
and builds the log's components. It runs one *turn* (a tick of the Raft library pysyncobj, and the work around it) after
every event, and on a timer when no event comes (`Engine._choose_sleep_ms`).

Invariants:

- The listener is not called before the log is open, after `stop`, or after `on_fatal`.
- An exception from the Raft thread or from the listener is reported once, and stops the replica.
- After the process was suspended, pending messages are read before any timeout is evaluated.
- If this node is the cluster's only voter, the Raft thread blocks while the log is synced to disk.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, cast

import structlog

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.raft.connections import Peering
from garbagetruck.cluster.raft.cursor import LogCursor, Run, read_applied_entries
from garbagetruck.cluster.raft.disk import REAL_DISK, Disk
from garbagetruck.cluster.raft.election import Election
from garbagetruck.cluster.raft.errors import LogStopped, NotLeader, ProposalTooLarge
from garbagetruck.cluster.raft.exchange import (
    Confirm,
    Confirmed,
    Exchange,
    HandOff,
    Propose,
    Reply,
    Request,
    SnapshotDue,
    Transfer,
    Transferred,
)
from garbagetruck.cluster.raft.heartbeats import Heartbeats
from garbagetruck.cluster.raft.journal.writer import ThreadFactory
from garbagetruck.cluster.raft.log import Change, Confirmation, LogListener, LogStatus, Role
from garbagetruck.cluster.raft.membership import Changed, ChangeVoters, Membership, VoterChanger
from garbagetruck.cluster.raft.network import Network, Refusals, ResolvingLoop
from garbagetruck.cluster.raft.pysyncobj import Consensus
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings, check_members
from garbagetruck.cluster.raft.snapshots.format import Restored, SnapshotHeader, Snapshots, build_placeholder_entries
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.snapshots.taking import SnapshotSchedule, capture_and_write_snapshot
from garbagetruck.cluster.raft.snapshots.transfer import SnapshotTransfer
from garbagetruck.cluster.raft.storage import Storage, open_log
from garbagetruck.cluster.raft.transport import GuardedTransport

_log = structlog.get_logger(__name__)

READ_AFTER_PAUSE_MS = 2
"""The delay before the next tick after the process was suspended, which lets pending messages be read first."""
STARVED_S = 10
"""The period within which two long stalls of the Raft thread count as CPU starvation. See `Vitals.is_starved`."""


@dataclass(slots=True)
class Vitals:
    """The results of the Raft thread's health checks, which the main loop reads.

    The checks are numbered in increasing order. `synced` is the number of the last check whose disk write completed.
    `answered` has, for each peer, the number of the last check that the peer responded to.
    """

    synced: int = 0
    answered: Mapping[str, int] = field(default_factory=dict)
    is_space_low: bool = False
    is_full: bool = False
    is_starved: bool = False
    """True if the Raft thread seems starved of CPU: twice within `STARVED_S`, it stalled for an election timeout.

    This holds even if health checks passed between the two stalls.
    """


class Replica:
    """A `ReplicatedLog` that keeps its files in `folder`, which no other process may use.

    Without `snapshots` the log is never compacted. `members` are the nodes to connect to, including this one, until
    `set_members` replaces them. `founders` are the voters of a new log, or None for a node that joins. They are used
    and stored only at the folder's first start. `disk` and `network` are for simulators.

    The constructor raises ValueError if `check_members` rejects `members`.
    """

    def __init__(  # noqa: PLR0913  # all dependencies of the log are passed in here
        self,
        *,
        identity: Identity,
        members: Sequence[RaftMember],
        founders: Sequence[str] | None,
        folder: Path,
        settings: RaftSettings,
        thread_factory: ThreadFactory,
        monotonic_ns: Callable[[], int],
        random: Random,
        snapshots: Snapshots | None = None,
        disk: Disk = REAL_DISK,
        network: Network | None = None,
    ) -> None:
        check_members(identity, members, settings)
        self._identity = identity
        self._settings = settings
        self._thread_factory = thread_factory
        self._members = members
        self._network = network
        self._make_engine = partial(
            Engine,
            identity=identity,
            founders=founders,
            storage=Storage(folder, disk, snapshots),
            settings=settings,
            monotonic_ns=monotonic_ns,
            random=random,
            hand_over=partial(self._call_on_main_loop, self._on_hand_off),
        )
        self._raft_loop: RaftLoop | None = None
        self._engine: Engine | None = None
        self._status = LogStatus(Role.FOLLOWER, 0, None, 0, 0, 0, frozenset())
        self._listener: LogListener | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._opened: asyncio.Future[None] | None = None
        self._ended: asyncio.Future[BaseException | None] | None = None
        self._running = False
        self._stop_requested = False
        self._asking: list[asyncio.Future[Confirmation]] = []
        """The futures of the `confirm` calls for which the leader is asking a majority to confirm its leadership."""
        self._waiting: list[asyncio.Future[Confirmation]] = []
        """The futures of the `confirm` calls that arrived during a leadership check. They share the next check."""
        self._next_round_announces = False
        """True if one of the calls in `_waiting` has asked for `announce_commit`."""
        self._sequence = 0
        self._transfer: asyncio.Future[bool] | None = None
        self._changes: dict[int, asyncio.Future[None]] = {}
        """The futures of the pending `change_voters` calls, by the sequence number of the request."""
        self._snapshots = snapshots
        self._capturing: asyncio.Task[None] | None = None

    # -- ReplicatedLog -------------------------------------------------------------------------------------------------

    @property
    def status(self) -> LogStatus:
        return self._status

    async def start(self, listener: LogListener) -> None:
        """Open the log, and connect to the peers.

        Raises StorageRefused if the data folder is unsafe to use, DiskFailed if it cannot be read, and OSError if the
        port cannot be used. Raises FoundedTwice if a peer has reported that this node was bootstrapped a second time.
        """
        assert self._thread is None, "a replica must be started only once"
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._opened = self._loop.create_future()
        self._ended = self._loop.create_future()
        self._thread = self._thread_factory(self._run, f"raft-{self._identity.node_id}")
        self._thread.start()
        try:
            await self._opened
        except BaseException:
            await self._stop_raft_thread()
            raise

    async def stop(self) -> None:
        """Stop the replica and its threads. Any error from closing the network or the journal is propagated."""
        if self._thread is None:
            return
        error = await self._stop_raft_thread()
        if error is not None:
            raise error

    def propose(self, payload: bytes, *, term: int) -> None:
        self._require_running()
        if len(payload) > self._settings.proposal_bytes_max:
            raise ProposalTooLarge(len(payload), self._settings.proposal_bytes_max)
        self._running_engine.submit(Propose(payload, term))

    async def confirm(self, *, announce_commit: bool = False) -> Confirmation:
        loop = self._require_running()
        if self._status.role is not Role.LEADER:
            raise NotLeader(self._status.leader)
        future: asyncio.Future[Confirmation] = loop.create_future()
        self._waiting.append(future)
        self._next_round_announces |= announce_commit
        if not self._asking:
            self._start_confirmation_round()
        return await future

    async def transfer_leadership(self, to: str | None = None) -> bool:
        loop = self._require_running()
        if self._transfer is None:
            self._transfer = loop.create_future()
            self._running_engine.submit(Transfer(to))
        return await asyncio.shield(self._transfer)

    def set_members(self, members: Sequence[RaftMember]) -> None:
        self._members = [*members]
        self._call_on_raft_thread(lambda engine: engine.membership.set_members(engine.peering, self._members))

    async def change_voters(self, change: Change, *, term: int) -> None:
        loop = self._require_running()
        self._sequence += 1
        sequence = self._sequence
        future = loop.create_future()
        self._changes[sequence] = future
        self._running_engine.submit(ChangeVoters(sequence, change, term))
        await future

    # -- Metrics and the cursor ----------------------------------------------------------------------------------------

    @property
    def dropped_proposals(self) -> int:
        """The number of proposals that were dropped because of a term change, a leadership transfer or a full queue."""
        return 0 if self._engine is None else self._engine.exchange.dropped_proposals

    @property
    def refusals(self) -> Mapping[str, int]:
        """The number of refused connections and messages, by cause."""
        return {} if self._engine is None else dict(self._engine.transport.refusals.counts)

    @property
    def journal_bytes(self) -> int:
        """The size of the log on disk.

        The log takes about as much memory, until a snapshot allows it to be compacted.
        """
        return 0 if self._engine is None else self._engine.journal.size_bytes

    @property
    def free_bytes(self) -> int:
        """The free space on the journal's disk, which is measured every second.

        It is 0 before the first measurement.
        """
        if self._engine is None:
            return 0
        return self._engine.journal.writer.free_bytes or 0

    def poll_health_check(self, number: int) -> Vitals:
        """Start the health check `number` unless it has started already, and return the results so far.

        A check syncs a new record to disk, and asks each connected peer for a response. If this node opened the
        connection to a peer, the check also sends that peer a large message. Call this repeatedly to poll for the
        results.
        """
        self._call_on_raft_thread(lambda engine: engine.poll_health_check(number))
        return self._running_engine.vitals

    @property
    def cursor(self) -> LogCursor:
        return self

    async def read(self, from_index: int) -> Run:
        return await self._query_raft_thread(
            lambda engine: read_applied_entries(engine.journal, from_index, engine.consensus.applied_index)
        )

    async def take_snapshot(self) -> SnapshotHeader | None:
        answer: Future[SnapshotHeader | None] = Future()
        self._call_on_raft_thread(lambda engine: engine.schedule.request_snapshot(answer))
        self._call_on_raft_thread(Engine.schedule_turn)
        return await asyncio.wrap_future(answer)

    def keep_from(self, index: int, journal_bytes_max: int) -> None:
        self._call_on_raft_thread(lambda engine: engine.schedule.keep_from(index, journal_bytes_max))

    @property
    def newest_snapshot(self) -> SnapshotHeader | None:
        return None if self._engine is None else self._engine.store.newest

    # -- The Raft thread -----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        error: BaseException | None = None
        try:
            with asyncio.Runner(loop_factory=lambda: ResolvingLoop(self._thread_factory)) as runner:
                runner.run(self._serve())
        except BaseException as raised:  # noqa: BLE001  # it is passed to the main loop, which exits
            error = raised
        self._call_on_main_loop(self._on_raft_thread_exited, error)

    async def _serve(self) -> None:
        # `_raft_loop` is set before anything else, so that no concurrent `stop` or `set_members` is missed.
        loop = self._raft_loop = RaftLoop()
        try:
            if not self._stop_requested:
                self._engine = self._make_engine(members=self._members, loop=loop)
                await self._engine.run(
                    self._thread_factory, self._network, partial(self._call_on_main_loop, self._on_log_opened)
                )
        finally:
            loop.end()
            await asyncio.sleep(0)  # closed connections release their sockets in the loop's next iteration

    def _call_on_main_loop(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Schedule `callback` on the main loop, from the Raft thread."""
        assert self._loop is not None
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            if not self._loop.is_closed():
                raise
            self._call_on_raft_thread(Engine.stop)  # the main loop has been closed, so the Raft thread must stop too

    # -- The main loop -------------------------------------------------------------------------------------------------

    @property
    def _running_engine(self) -> Engine:
        assert self._engine is not None
        return self._engine

    def _call_on_raft_thread(self, callback: Callable[[Engine], None]) -> None:
        """Schedule `callback` on the Raft thread, to run once the log is open.

        Do nothing if that thread is not running.
        """
        if self._raft_loop is not None:
            self._raft_loop.call_soon_threadsafe(lambda: callback(self._running_engine))

    async def _query_raft_thread[ResultT](self, query: Callable[[Engine], ResultT]) -> ResultT:
        """Run `query` on the Raft thread, and return its result."""
        answer: Future[ResultT] = Future()

        def run_query(engine: Engine) -> None:
            if answer.set_running_or_notify_cancel():
                answer.set_result(query(engine))

        self._call_on_raft_thread(run_query)
        return await asyncio.wrap_future(answer)

    def _require_running(self) -> asyncio.AbstractEventLoop:
        if not self._running or self._loop is None:
            raise LogStopped
        return self._loop

    def _on_log_opened(self) -> None:
        assert self._opened is not None
        if not self._opened.done():
            self._running = True
            self._opened.set_result(None)

    def _on_raft_thread_exited(self, error: BaseException | None) -> None:
        assert self._opened is not None
        assert self._ended is not None
        if not self._opened.done():
            self._opened.set_exception(error or LogStopped())
            error = None
        elif error is not None and self._running:
            self._stop_with_fatal_error(error)
            error = None
        self._ended.set_result(error)

    def _on_hand_off(self, hand_off: HandOff) -> None:
        if not self._running:
            return
        assert self._listener is not None
        if hand_off.ping is not None:
            hand_off.ping.answered = True
        try:
            if hand_off.restored is not None:
                self._listener.on_restored(hand_off.restored.state, hand_off.restored.header.index)
            if hand_off.entries:
                self._listener.on_entries(hand_off.entries, hand_off.applied_index)
            if hand_off.status is not None:
                self._status = hand_off.status
                self._listener.on_status(hand_off.status)
        except Exception as error:  # noqa: BLE001  # a node that fails to apply an entry must stop
            self._stop_with_fatal_error(error)
            return
        for reply in hand_off.replies:
            self._on_reply(reply)

    def _on_reply(self, reply: Reply) -> None:
        match reply:
            case Confirmed(confirmation):
                asking = self._asking
                self._asking = []
                for future in asking:
                    if future.done():
                        continue
                    if confirmation is None:
                        future.set_exception(NotLeader(self._status.leader))
                    else:
                        future.set_result(confirmation)
                if self._waiting:
                    self._start_confirmation_round()
            case Transferred(done):
                assert self._transfer is not None
                self._transfer.set_result(done)
                self._transfer = None
            case Changed(sequence, failure):
                changed = self._changes.pop(sequence)
                if changed.done():
                    return  # the caller was cancelled
                if failure is None:
                    changed.set_result(None)
                else:
                    changed.set_exception(failure)
            case SnapshotDue():
                assert self._capturing is None or self._capturing.done(), "the previous snapshot must be finished"
                self._capturing = asyncio.get_running_loop().create_task(self._write_snapshot(), name="snapshot")

    async def _write_snapshot(self) -> None:
        store = self._running_engine.store
        schedule = self._running_engine.schedule
        assert self._snapshots is not None
        try:
            header = await capture_and_write_snapshot(
                self._snapshots, store, lambda at: self._query_raft_thread(lambda _: schedule.build_header(at))
            )
            self._call_on_raft_thread(
                lambda _: schedule.end_attempt() if header is None else schedule.on_snapshot_taken(header)
            )
        except Exception as error:  # noqa: BLE001  # the disk failed, or the machine has a bug
            if self._running:
                self._stop_with_fatal_error(error)

    def _start_confirmation_round(self) -> None:
        self._asking = self._waiting
        self._waiting = []
        self._sequence += 1
        self._running_engine.submit(Confirm(self._sequence, announce_commit=self._next_round_announces))
        self._next_round_announces = False

    def _stop_with_fatal_error(self, error: BaseException) -> None:
        assert self._listener is not None
        self._request_stop()
        self._listener.on_fatal(error)

    def _request_stop(self) -> None:
        self._running = False
        self._stop_requested = True
        self._call_on_raft_thread(Engine.stop)
        waiting: list[asyncio.Future[Any]] = [*self._asking, *self._waiting, *self._changes.values()]
        for future in waiting:
            if not future.done():
                future.set_exception(LogStopped())
        self._asking = []
        self._waiting = []
        self._changes = {}
        if self._transfer is not None and not self._transfer.done():
            self._transfer.set_result(False)

    async def _stop_raft_thread(self) -> BaseException | None:
        """Stop the Raft thread and wait for it. Return its exception, unless that has already been reported."""
        assert self._thread is not None
        assert self._ended is not None
        self._request_stop()
        if self._capturing is not None:
            self._capturing.cancel()
            await asyncio.wait({self._capturing})
        error = await asyncio.shield(self._ended)
        self._thread.join()
        if self._snapshots is not None:
            # Queued snapshot jobs still use the folder. This empty job finishes after all of them.
            await asyncio.wrap_future(self._snapshots.executor.submit(lambda: None))
        return error


class RaftLoop:
    """A wrapper around the Raft thread's event loop, which makes an exception in any callback fatal.

    The exception is stored in the future `ended`. Once that future is done, no further callbacks run.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(self._log_error)
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self._timer: asyncio.TimerHandle | None = None

    def call_soon_threadsafe(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the Raft thread. This may be called from any thread."""
        try:
            self._loop.call_soon_threadsafe(self._run, callback)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(self._run, callback)

    def set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedule `callback` after `delay_s`, in place of the callback of the previous call."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, self._run, callback)

    def end(self, error: BaseException | None = None) -> None:
        if self.ended.done():
            return
        if error is None:
            self.ended.set_result(None)
        else:
            self.ended.set_exception(error)

    def _run(self, callback: Callable[[], None]) -> None:
        if not self.ended.done():
            try:
                callback()
            except BaseException as error:  # noqa: BLE001  # asyncio would only log the exception and continue
                self.end(error)

    def _log_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        """Log an error that asyncio passes to the loop's exception handler when connections open or close."""
        _log.warning("raft_connection_trouble", reason=str(context.get("exception") or context.get("message")))


class Engine:
    """The Raft thread's half of a replica, which opens the log, connects its components and drives pysyncobj's ticks.

    The constructor raises StorageRefused, FoundedTwice, DiskFailed and OSError.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        members: Sequence[RaftMember],
        founders: Sequence[str] | None,
        storage: Storage,
        settings: RaftSettings,
        monotonic_ns: Callable[[], int],
        random: Random,
        hand_over: Callable[[HandOff], None],
        loop: RaftLoop,
    ) -> None:
        self._identity = identity
        self._snapshots = storage.snapshots
        self._settings = settings
        self._monotonic_ns = monotonic_ns
        self._loop = loop
        self._timer_ns = monotonic_ns()
        """The time for which the timer of the next turn is set."""
        self._turned_ns = self._timer_ns
        self._turn_due = self._advance_due = False
        self.vitals = Vitals()
        self._checked = 0
        self._pauses_ns: list[int] = []
        self.membership = Membership(identity, members, founders, storage)
        node_id = identity.node_id
        voters = self.membership.voters
        self.exchange = Exchange(
            node_id=node_id,
            voters=voters,
            changer=VoterChanger(node_id, self.membership),
            settings=settings,
            monotonic_ns=monotonic_ns,
            hand_over=hand_over,
        )
        self._election = Election(
            node_id=node_id,
            voters=voters,
            settings=settings,
            # A seeded generator is used, because the system's generator would cost a system call for every message.
            random=Random(random.getrandbits(64)),
            monotonic_ns=monotonic_ns,
            serves=lambda: not self.exchange.watchdog.is_main_loop_hung,
        )
        self.store = SnapshotStore(storage.disk, storage.snapshots_folder, cluster_id=identity.cluster_id)
        self.journal = storage.create_journal(identity, settings, random, self._on_journal_progress)
        restored = open_log(self.store, self.journal, self._decode_snapshot)
        if restored is not None:
            voters.restore(restored.header.index, restored.header.voters)
        self.membership.origin.prepare_to_hash_first_entry(at_first=restored is None)
        self._build_consensus(members, random)
        self._build_snapshots(restored, random)

    def _build_consensus(self, members: Sequence[RaftMember], random: Random) -> None:
        settings = self._settings
        membership = self.membership
        refusals = Refusals(self._identity.node_id, self._monotonic_ns)
        make_transport = partial(
            GuardedTransport,
            settings=settings,
            election=self._election,
            heartbeats=Heartbeats(settings, self._monotonic_ns),
            durability=self.journal,
            refusals=refusals,
            on_work=self.schedule_turn,
        )
        self.consensus = Consensus(
            node_id=self._identity.node_id,
            voters=membership.voters,
            settings=settings,
            journal=self.journal,
            make_transport=make_transport,
            between=self._run_between_apply_and_send,
        )
        self.consensus.on_change = membership.on_change
        self.consensus.on_snapshot = self._on_snapshot
        self.transport = cast("GuardedTransport", self.consensus.transport)
        self.peering = Peering(
            identity=self._identity,
            members=members,
            make_admission=partial(membership.create_admission, settings=settings),
            settings=settings,
            refusals=refusals,
            monotonic_ns=self._monotonic_ns,
            random=random,
            listener=self.transport,
            on_bug=self._loop.end,
        )
        self.transport.connections = self.peering.connections
        self.transport.on_echo = self.exchange.on_echo
        membership.recheck_admission = self.transport.connections.recheck_admission

    def _build_snapshots(self, restored: Restored | None, random: Random) -> None:
        if restored is not None:
            self.exchange.restore(restored)
            self.consensus.compaction.set_snapshot_to_load(*build_placeholder_entries(restored.header))
        self.schedule = SnapshotSchedule(
            identity=self._identity,
            settings=self._settings,
            store=self.store,
            journal=self.journal,
            compaction=self.consensus.compaction,
            voters=self.consensus.voters,
            random=random,
            monotonic_ns=self._monotonic_ns,
            begin=self.exchange.request_snapshot,
        )
        self.transport.snapshots = SnapshotTransfer(
            consensus=self.consensus,
            transport=self.transport,
            store=self.store,
            background=self._run_in_background,
            decode=self._decode_snapshot,
            offer_interval_ns=self._settings.heartbeat_ms * NS_PER_MS,
            monotonic_ns=self._monotonic_ns,
            on_restored=self.exchange.restore,
            on_unfit=self.schedule.request_snapshot,
        )

    async def run(self, thread_factory: ThreadFactory, network: Network | None, on_open: Callable[[], None]) -> None:
        """Start listening, call `on_open`, run Raft until `stop` or a fatal error, and then close everything."""
        try:
            self.journal.writer.start(thread_factory, f"journal-{self._identity.node_id}")
            await self.peering.start(network)
            on_open()  # this must precede the first tick, which may already deliver entries to the main loop
            self._timer_ns = self._turned_ns = self._monotonic_ns()
            self.run_turn()
            await self._loop.ended
        finally:
            self._loop.end()
            await self.peering.stop_connecting()
            self.peering.close()
            self.consensus.destroy()

    def stop(self) -> None:
        self._loop.end()

    def submit(self, request: Request) -> None:
        """Queue a request from the main loop, and wake the Raft thread unless a tick is already scheduled."""
        if self.exchange.put(request) and not self._turn_due:
            self._turn_due = True
            self._loop.call_soon_threadsafe(self.run_turn)

    def poll_health_check(self, number: int) -> None:
        """Start the health check `number` if it is new, and update `vitals` with the results so far."""
        if self._checked < number:
            self._checked = number
            self.journal.writer.measure_space()
            self.journal.store_commit_index(even_if_same=True)
            self.journal.call_when_durable(partial(setattr, self.vitals, "synced", number))
        self.vitals.answered = self.peering.send_health_checks(number)
        self.vitals.is_space_low = self.journal.is_space_low
        self.vitals.is_full = self.journal.writer.free_bytes == 0
        recent_pauses = [each for each in self._pauses_ns if self._monotonic_ns() - each < STARVED_S * NS_PER_S]
        self.vitals.is_starved = len(recent_pauses) > 1

    def schedule_turn(self) -> None:
        """Schedule `run_turn` after the events that are already queued, unless it is scheduled already."""
        if not self._turn_due:
            self._turn_due = True
            self._loop.call_soon(self.run_turn)

    def run_turn(self) -> None:
        """Run one tick of pysyncobj, along with the snapshot schedule. After a stall, postpone the tick briefly."""
        # The flag is cleared before the requests are read, so that a later `submit` wakes this thread again.
        self._turn_due = False
        now_ns = self._monotonic_ns()
        late_ns = now_ns - self._timer_ns
        silent_ns = now_ns - self._turned_ns  # A stall may have begun at any time during the sleep.
        self._turned_ns = now_ns
        if late_ns > self._settings.heartbeat_ms * NS_PER_MS:
            # The process was paused. Read the pending messages before evaluating any timeout.
            if silent_ns > self._settings.election_timeout_ms_min * NS_PER_MS:
                self._pauses_ns = [*self._pauses_ns[-1:], now_ns]
            self._election.on_process_paused()
            self.transport.connections.extend_timeouts()
            self._set_timer(now_ns, READ_AFTER_PAUSE_MS)
            return
        if self.consensus.voters.is_sole_voter:
            # With only one voter, pysyncobj commits the whole log in its next tick, so the log must be synced first.
            self.journal.wait_durable()
        if self._snapshots is not None:
            self.schedule.on_tick(self.consensus.applied_index)
        self.transport.tick()
        self._set_timer(now_ns, self._choose_sleep_ms(now_ns))

    def _choose_sleep_ms(self, now_ns: int) -> int:
        """Return the time until the next turn, for the case that no event comes first.

        In a healthy cluster an event does come first: the leader's next round of confirmation.
        """
        settings = self._settings
        if self.exchange.is_waiting or self.transport.has_slow_peers:
            return settings.tick_ms
        if self.consensus.role is Role.LEADER:
            until_heartbeat_ms = (self.transport.heartbeats.due_ns - now_ns) // NS_PER_MS
            return min(max(0, until_heartbeat_ms) + settings.tick_ms // 2, settings.idle_tick_ms)
        until_election_ms = (self._election.deadline_ns - now_ns) // NS_PER_MS
        return settings.idle_tick_ms if until_election_ms > settings.idle_tick_ms else settings.tick_ms

    def _set_timer(self, now_ns: int, delay_ms: int) -> None:
        self._timer_ns = now_ns + delay_ms * NS_PER_MS
        self._loop.set_timer(delay_ms / 1_000, self.run_turn)

    def _run_between_apply_and_send(self) -> None:
        self.membership.origin.on_applied(self.consensus.applied)
        self.exchange.process_requests(self.consensus, self.transport)

    def _on_journal_progress(self) -> None:
        """Tell the Raft thread that records became durable, or that a write failed. Runs on the writing thread."""
        if not self._advance_due:
            self._advance_due = True
            self._loop.call_soon_threadsafe(self._process_completed_writes)

    def _process_completed_writes(self) -> None:
        # The flag is cleared before the writer's progress is read, so that later progress schedules another call.
        self._advance_due = False
        self.journal.process_completed_writes()
        if self.consensus.role is Role.LEADER and self.consensus.voters.is_sole_voter:
            self.schedule_turn()  # without followers, no acknowledgement would trigger the tick that commits

    def _on_snapshot(self, index: int, disks: Mapping[str, str] | None) -> None:
        leader = self.transport.connections.get(self.consensus.leader or "")
        leaders_origin = ""
        if leader is not None and leader.hello is not None:
            leaders_origin = leader.hello.origin
        self.membership.on_snapshot(index, disks, leaders_origin)

    def _run_in_background[ResultT](self, job: Callable[[], ResultT], done: Callable[[ResultT], None], /) -> None:
        assert self._snapshots is not None, "a replica that has no state machine cannot work on snapshots"
        future = self._snapshots.executor.submit(job)

        def finish() -> None:
            done(future.result())
            self.schedule_turn()

        future.add_done_callback(lambda _: self._loop.call_soon_threadsafe(finish))

    def _decode_snapshot(self, chunks: Iterator[bytes]) -> object:
        assert self._snapshots is not None, "there is a snapshot, and no machine to restore"
        return self._snapshots.machine.decode(chunks)
