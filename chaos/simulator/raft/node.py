"""One node from a start to its exit: the real `Replica` on two simulated loops, the main one and the Raft thread's.

A `RaftNode` is the log alone, and reports to the oracle. `chaos.simulator.nodes` runs a whole node on the same threads.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from typing_extensions import override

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
    as_thread,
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
    """What all nodes share. A restore begins another log, and so replaces `oracle` and raises `incarnation`."""

    world: World
    wires: SimulatedTcp
    oracle: RaftOracle
    settings: RaftSettings
    peer_wires: SimulatedTcp
    """The connections between the nodes' main loops."""
    hand_off_ms: tuple[float, float] = (0.0, 0.0)
    """What handing something over from the Raft thread to the main loop takes."""
    incarnation: int = 1


class NodeHost(Protocol):
    """What a node uses of its machine: see `host.Host`."""

    name: str
    generation: int
    disk_id: str
    founders: Sequence[str] | None
    told: tuple[str, ...]
    clock: ProcessClock
    disk: SimulatedDisk
    speed: DiskSpeed
    station: NetworkInterface

    def opened(self) -> None: ...
    def refused(self, error: StorageRefused) -> None: ...
    def exited(self, error: BaseException) -> None: ...
    def note_members(self, names: tuple[str, ...], index: int) -> None: ...


class SimulatedReplica(Replica):
    """The real replica, with its Raft thread replaced by the simulated loop `raft`. `tap` wraps its listener."""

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
        self._tap = tap

    @override
    async def start(self, listener: LogListener) -> None:
        await super().start(self._tap(listener))

    @override
    def _post(self, callback: Callable[..., None], *arguments: Any) -> None:
        self._hand_off(partial(super()._post, callback, *arguments))

    @override
    def propose(self, payload: bytes, *, term: int) -> None:
        super().propose(payload, term=term)
        self._on_proposed(payload, term)

    @override
    def _run(self) -> None:
        self._raft.loop.start(self._live_and_tell())

    async def _live_and_tell(self) -> None:
        error: BaseException | None = None
        try:
            await self._serve()
        except BaseException as raised:  # noqa: BLE001  # as in production
            error = raised
        self._post(self._on_ended, error)

    @property
    def seen(self) -> VoterView:
        """Who votes, on the Raft thread."""
        if self._engine is None:
            return VoterView(0, {}, is_certain=False)
        voters = self._engine.membership.voters
        return VoterView(voters.index, voters.disks, voters.is_certain)

    def break_by(self, error: BaseException) -> None:
        """Fail as if the Raft thread had raised `error`. The loop does not see errors of a connection's owner."""
        self._post(self._die_once, error)

    def _die_once(self, error: BaseException) -> None:
        if self._running:
            self._die(error)


class RaftNode(LogListener):
    """One node, from a start to its exit."""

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
        """Build the node, and return its log."""
        host = self._host
        return self._make_replica(
            identity=Identity(CLUSTER_ID, host.name, host.disk_id),
            members=self._members(),
            founders=host.founders,
            folder=FOLDER,
            settings=self._cluster.settings,
            thread_factory=self._make_thread,
            monotonic_ns=host.clock.monotonic_ns,
            random=self._stream("replica"),
            snapshots=Snapshots(self.checksums, self.executor),
            disk=host.disk,
            network=self._raft_network(),
        )

    def _make_replica(self, **options: Any) -> SimulatedReplica:
        hand_off = HandOffDelay(self.main, self._cluster.hand_off_ms, self._stream("hand-off"))
        return SimulatedReplica(self.raft, hand_off, self._proposed, self._tap, **options)

    def _raft_network(self) -> WireNetwork:
        return WireNetwork(
            wires=self._cluster.wires,
            station=self._host.station,
            process=self.raft,
            handshake_s=self._cluster.settings.handshake_ms_max / 1_000,
            on_bug=lambda error: self.replica.break_by(error),  # noqa: PLW0108 - it is made later
        )

    def _tap(self, listener: LogListener) -> LogListener:
        """The log alone needs no tap: this node is its listener."""
        return listener

    def _stream(self, what: str) -> RandomStream:
        return self.main.world.random(f"{what}-{self._host.disk_id.removeprefix('disk-')}-{self.number}")

    def _members(self) -> list[RaftMember]:
        """Return all members that this node knows."""
        return [RaftMember(each, f"127.0.0.1:{each.removeprefix('n')}") for each in self._host.told]

    def _make_thread(self, target: Callable[[], None], name: str) -> threading.Thread:
        del name
        writer = getattr(target, "__self__", None)
        if isinstance(writer, JournalWriter):
            self.writer = WriterThread(self.raft, self._host.speed, writer)
            return as_thread(self.writer)
        return as_thread(StartedLoop(target))

    async def _run(self) -> None:
        try:
            await self._start()
        except PowerLoss:
            return
        except StorageRefused as error:
            self._host.refused(error)
        except (DiskFailed, FoundedTwice) as error:
            self._host.exited(error)
        else:
            self._host.opened()
            await self._serve()

    async def _start(self) -> None:
        await self.replica.start(self)

    async def _serve(self) -> None:
        """The log alone has no work of its own."""

    # --- callbacks of the log -----------------------------------------------------------------------------------------

    @override
    def on_restored(self, state: object, index: int) -> None:
        self.checksums.restore(state)
        self._cluster.oracle.restored(self.name, index, self.checksums.index, self.checksums.checksum)
        self.checksums.index = index
        self._follow_members()

    def _follow_members(self) -> None:
        """What the log says of the members counts, if it is newer than what this node knew when it began."""
        names = self.checksums.members
        if names and names != self._followed:
            self._followed = names
            self._host.note_members(names, self.checksums.index)

    @override
    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        machine = self.checksums
        oracle = self._cluster.oracle
        for entry in entries:
            machine.apply(entry)
            term = self._pending.pop(entry.payload, None)
            if term is not None:
                self.entered_term = max(self.entered_term, term)
                oracle.acknowledged(entry.index)
        oracle.applied(self.name, machine.index, entries, applied_index, machine.checksum)
        machine.index = applied_index
        self._follow_members()

    @override
    def on_status(self, status: LogStatus) -> None:
        if status.applied_index > self.checksums.index:
            RaftNode.on_entries(self, (), status.applied_index)
        if self.name in status.voters and self.replica.seen.is_certain:
            self._cluster.oracle.electorate.applied_up_to(self.name, status.applied_index, status.voters)
        if status.role is not self.role:
            self.role = status.role
            self._cluster.world.note(f"{self.name} is {status.role.value} of term {status.term}")

    @override
    def on_fatal(self, error: BaseException) -> None:
        if isinstance(error, PowerLoss):
            return
        if not isinstance(error, DiskFailed | FoundedTwice):
            self._cluster.world.fail(f"{self.name} died of a bug: {error!r}")
        self._host.exited(error)

    # --- calls of clients ---------------------------------------------------------------------------------------------

    def propose(self, size_bytes: int, tail: bytes = b"") -> None:
        """On the main loop: propose something new, if this node believes to lead."""
        status = self.replica.status
        if status.role is not Role.LEADER:
            return
        self._serial += 1
        payload = (
            f"{self.name}.{self._host.generation}.{self.number}.{self._serial};".encode().ljust(size_bytes, b".") + tail
        )
        try:
            self.replica.propose(payload, term=status.term)
        except LogStopped:
            return

    def _proposed(self, payload: bytes, term: int) -> None:
        self._pending[payload] = term

    def propose_members(self, names: tuple[str, ...]) -> None:
        """On the main loop: have the log say who the members are."""
        self.propose(0, MEMBERS_MARK + ",".join(names).encode())

    async def confirm(self) -> None:
        """Have leadership confirmed, and check what that promises."""
        oracle = self._cluster.oracle
        entered_term = self.entered_term
        before = oracle.acknowledged_max
        try:
            async with asyncio.timeout(2.0):
                confirmation = await self.replica.confirm()
        except (NotLeader, LogStopped, TimeoutError):
            return
        if confirmation.term == entered_term:
            oracle.confirmed(self.name, before, confirmation.commit_index)

    def tell(self) -> None:
        """On the main loop: adopt the members of the host's address book."""
        self.replica.set_members(self._members())

    async def change(self, change: Change, on_done: Callable[[], None] = lambda: None) -> None:
        """`on_done` is called once it is applied here."""
        try:
            async with asyncio.timeout(2.0):
                await self.replica.change_voters(change, term=self.replica.status.term)
        except (NotLeader, ChangeRefused, ChangeUnknown, LogStopped, TimeoutError):
            return
        on_done()

    async def hand_over(self) -> None:
        try:
            await self.replica.transfer_leadership()
        except LogStopped:
            return
