"""A simulated Raft node: the real `Replica` on two simulated event loops, for the main thread and the Raft thread.

A `RaftNode` runs only the replicated log, and reports to the simulator's invariant checker (the oracle).
`chaos.simulator.nodes` extends it to a whole node.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol, override

from garbagetruck.chaos.simulator.disk import PowerLoss, SimulatedDisk
from garbagetruck.chaos.simulator.raft.electorate import VoterView
from garbagetruck.chaos.simulator.raft.machine import MEMBERS_MARK, ChecksumMachine
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.raft.tcp import NetworkInterface, SimulatedTcp, WireNetwork
from garbagetruck.chaos.simulator.raft.threads import (
    DiskExecutor,
    DiskSpeed,
    HandOffDelay,
    NodeThread,
    StartedLoop,
    WriterThread,
    cast_to_thread,
)
from garbagetruck.chaos.simulator.world import ProcessClock, RandomStream, World
from garbagetruck.cluster.raft.errors import (
    ChangeRefused,
    ChangeUnknown,
    DiskFailed,
    FoundedTwice,
    LogStopped,
    NotLeader,
    StorageRefused,
)
from garbagetruck.cluster.raft.journal.writer import JournalWriter
from garbagetruck.cluster.raft.log import Change, Entry, LogListener, LogStatus, Role
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings
from garbagetruck.cluster.raft.snapshots.format import Snapshots

DATA_DIR = Path("/data")
FOLDER = DATA_DIR / "raft"
CLUSTER_ID = "simulated"


@dataclass(slots=True)
class Surroundings:
    """The environment that all nodes of a run share.

    A restore from a backup begins a new Raft log. The restore therefore replaces `oracle`, which checks the log, and
    increments `incarnation`, which numbers the logs.
    """

    world: World
    wires: SimulatedTcp
    oracle: RaftOracle
    settings: RaftSettings
    peer_wires: SimulatedTcp
    """The connections between the nodes' main loops."""
    hand_off_ms: tuple[float, float] = (0.0, 0.0)
    """The range of the delay with which a callback from the Raft thread reaches the main loop."""
    incarnation: int = 1


class NodeHost(Protocol):
    """The part of `host.Host` that a node uses."""

    name: str
    generation: int
    disk_id: str
    founders: Sequence[str] | None
    known_members: tuple[str, ...]
    clock: ProcessClock
    disk: SimulatedDisk
    speed: DiskSpeed
    station: NetworkInterface

    def on_node_started(self) -> None: ...
    def on_start_refused(self, error: StorageRefused) -> None: ...
    def on_node_exited(self, error: BaseException) -> None: ...
    def update_members_from_log(self, names: tuple[str, ...], index: int) -> None: ...


class SimulatedReplica(Replica):
    """The real `Replica`, with its Raft thread replaced by the simulated loop `raft`.

    `tap` wraps the replica's listener, so that the simulator can observe its callbacks.
    """

    def __init__(
        self,
        raft: NodeThread,
        hand_off: HandOffDelay,
        on_proposed: Callable[[bytes, int], None],
        tap: Callable[[LogListener], LogListener],
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._raft = raft
        self._hand_off = hand_off
        self._on_proposed = on_proposed
        self._wrap_listener = tap

    @override
    async def start(self, listener: LogListener) -> None:
        await super().start(self._wrap_listener(listener))

    @override
    def _call_on_main_loop(self, callback: Callable[..., None], *arguments: Any) -> None:
        self._hand_off(partial(super()._call_on_main_loop, callback, *arguments))

    @override
    def propose(self, payload: bytes, *, term: int) -> None:
        super().propose(payload, term=term)
        self._on_proposed(payload, term)

    @override
    def _run(self) -> None:
        self._raft.loop.start(self._run_raft_loop_and_report_exit())

    async def _run_raft_loop_and_report_exit(self) -> None:
        """Run the Raft thread's work, and then report its end, and any exception, to the main loop."""
        error: BaseException | None = None
        try:
            await self._serve()
        except BaseException as raised:  # noqa: BLE001  # The real Raft thread also catches everything.
            error = raised
        self._call_on_main_loop(self._on_raft_thread_exited, error)

    @property
    def voter_view(self) -> VoterView:
        """The voter configuration as the Raft thread currently sees it."""
        if self._engine is None:
            return VoterView(0, {}, is_certain=False)
        voters = self._engine.membership.voters
        return VoterView(voters.index, voters.disks, voters.is_certain)

    def fail_with_error(self, error: BaseException) -> None:
        """Fail the replica as if the Raft thread had raised `error`.

        This is needed for exceptions in a connection's callbacks, which do not propagate to the Raft thread's task.
        """
        self._call_on_main_loop(self._fail_replica_if_running, error)

    def _fail_replica_if_running(self, error: BaseException) -> None:
        if self._running:
            self._stop_with_fatal_error(error)


class RaftNode(LogListener):
    """One simulated process of a node that runs only Raft and none of the lease logic, from its start to its exit."""

    def __init__(self, host: NodeHost, cluster: Surroundings, number: int) -> None:
        self.name = host.name
        self.number = number
        self._host = host
        self._cluster = cluster
        world = cluster.world
        self.main = NodeThread(world, host.name, host.clock)
        self.raft = NodeThread(world, f"{host.name}-raft", host.clock)
        self.checksums = ChecksumMachine()
        self.executor = DiskExecutor(self.main, host.speed)
        self.writer: WriterThread | None = None
        self.role = Role.FOLLOWER
        self.entered_term = 0
        """The last term in which an entry that this process proposed was applied."""
        self._serial = 0
        self._followed: tuple[str, ...] = ()
        self._pending: dict[bytes, int] = {}
        self.replica = self._build()
        self.main.loop.start(self._run())

    def _build(self) -> SimulatedReplica:
        """Create the node's components, and return its replica."""
        host = self._host
        return self._make_replica(
            identity=Identity(CLUSTER_ID, host.name, host.disk_id),
            members=self._list_members(),
            founders=host.founders,
            folder=FOLDER,
            settings=self._cluster.settings,
            thread_factory=self._make_thread,
            monotonic_ns=host.clock.monotonic_ns,
            random=self._make_random_stream("replica"),
            snapshots=Snapshots(self.checksums, self.executor),
            disk=host.disk,
            network=self._make_raft_network(),
        )

    def _make_replica(self, **options: Any) -> SimulatedReplica:
        hand_off = HandOffDelay(self.main, self._cluster.hand_off_ms, self._make_random_stream("hand-off"))
        return SimulatedReplica(self.raft, hand_off, self._record_proposal, self._wrap_listener, **options)

    def _make_raft_network(self) -> WireNetwork:
        return WireNetwork(
            wires=self._cluster.wires,
            station=self._host.station,
            process=self.raft,
            handshake_s=self._cluster.settings.handshake_ms_max / 1_000,
            on_bug=lambda error: self.replica.fail_with_error(error),  # noqa: PLW0108 - `replica` is not set yet
        )

    def _wrap_listener(self, listener: LogListener) -> LogListener:
        """Return the listener unchanged. A node that runs only the log is its own listener, and needs no wrapper."""
        return listener

    def _make_random_stream(self, what: str) -> RandomStream:
        """Create a separate random number generator for the purpose `what`.

        Each disk, and each start of the node, gets a different generator.
        """
        return self.main.world.random(f"{what}-{self._host.disk_id.removeprefix('disk-')}-{self.number}")

    def _list_members(self) -> list[RaftMember]:
        """Return all members that this node knows."""
        return [RaftMember(each, f"127.0.0.1:{each.removeprefix('n')}") for each in self._host.known_members]

    def _make_thread(self, target: Callable[[], None], name: str) -> threading.Thread:
        del name
        writer = getattr(target, "__self__", None)
        if isinstance(writer, JournalWriter):
            self.writer = WriterThread(self.raft, self._host.speed, writer)
            return cast_to_thread(self.writer)
        return cast_to_thread(StartedLoop(target))

    async def _run(self) -> None:
        try:
            await self._start()
        except PowerLoss:
            return
        except StorageRefused as error:
            self._host.on_start_refused(error)
        except (DiskFailed, FoundedTwice) as error:
            self._host.on_node_exited(error)
        else:
            self._host.on_node_started()
            await self._serve()

    async def _start(self) -> None:
        await self.replica.start(self)

    async def _serve(self) -> None:
        """Do nothing, because a node that runs only the log has no other work after its start."""

    # --- callbacks of the log ----------------------------------------------------------------------------------------

    @override
    def on_restored(self, state: object, index: int) -> None:
        self.checksums.restore(state)
        self._cluster.oracle.check_restored(self.name, index, self.checksums.index, self.checksums.checksum)
        self.checksums.index = index
        self._update_host_members()

    def _update_host_members(self) -> None:
        """Pass the log's latest member list to the host if it has changed. The host ignores an outdated list."""
        names = self.checksums.members
        if names and names != self._followed:
            self._followed = names
            self._host.update_members_from_log(names, self.checksums.index)

    @override
    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        machine = self.checksums
        oracle = self._cluster.oracle
        for entry in entries:
            machine.apply(entry)
            term = self._pending.pop(entry.payload, None)
            if term is not None:
                self.entered_term = max(self.entered_term, term)
                oracle.record_acknowledgement(entry.index)
        oracle.check_applied(self.name, machine.index, entries, applied_index, machine.checksum)
        machine.index = applied_index
        self._update_host_members()

    @override
    def on_status(self, status: LogStatus) -> None:
        if status.applied_index > self.checksums.index:
            RaftNode.on_entries(self, (), status.applied_index)
        if self.name in status.voters and self.replica.voter_view.is_certain:
            self._cluster.oracle.electorate.check_voters_at(self.name, status.applied_index, status.voters)
        if status.role is Role.LEADER:
            self._cluster.oracle.record_leader(status.term)
        if status.role is not self.role:
            self.role = status.role
            self._cluster.world.note(f"{self.name} is {status.role.value} of term {status.term}")

    @override
    def on_fatal(self, error: BaseException) -> None:
        if isinstance(error, PowerLoss):
            return
        if not isinstance(error, DiskFailed | FoundedTwice):
            self._cluster.world.fail(f"{self.name} died of a bug: {error!r}")
        self._host.on_node_exited(error)

    # --- calls of clients --------------------------------------------------------------------------------------------

    def propose(self, size_bytes: int, tail: bytes = b"") -> None:
        """Propose a unique payload if this node believes that it is the leader. Call this on the main loop."""
        status = self.replica.status
        if status.role is not Role.LEADER:
            return
        self._serial += 1
        unique_prefix = f"{self.name}.{self._host.generation}.{self.number}.{self._serial};".encode()
        payload = unique_prefix.ljust(size_bytes, b".") + tail
        try:
            self.replica.propose(payload, term=status.term)
        except LogStopped:
            return

    def _record_proposal(self, payload: bytes, term: int) -> None:
        self._pending[payload] = term

    def propose_members(self, names: tuple[str, ...]) -> None:
        """Propose an entry that lists the members. Call this on the main loop."""
        self.propose(0, MEMBERS_MARK + ",".join(names).encode())

    async def confirm_leadership(self) -> None:
        """Confirm this node's leadership, and check that the confirmation covers all entries acknowledged before it."""
        oracle = self._cluster.oracle
        entered_term = self.entered_term
        before = oracle.acknowledged_max
        try:
            async with asyncio.timeout(2.0):
                confirmation = await self.replica.confirm()
        except NotLeader, LogStopped, TimeoutError:
            return
        if confirmation.term == entered_term:
            oracle.check_confirmation(self.name, before, confirmation.commit_index)

    def update_replica_members(self) -> None:
        """Give the replica the members that the host currently knows. Call this on the main loop."""
        self.replica.set_members(self._list_members())

    async def request_voter_change(self, change: Change, on_done: Callable[[], None] = lambda: None) -> None:
        """Request a change of the voters, and call `on_done` once this node has applied it. Failures are ignored."""
        try:
            async with asyncio.timeout(2.0):
                await self.replica.change_voters(change, term=self.replica.status.term)
        except NotLeader, ChangeRefused, ChangeUnknown, LogStopped, TimeoutError:
            return
        on_done()

    async def hand_over(self) -> None:
        try:
            await self.replica.transfer_leadership()
        except LogStopped:
            return
