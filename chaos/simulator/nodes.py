"""A whole simulated node: the product's `Node` in a simulated `World`, with taps for the oracles.

Must not know: which parts a node has, how they are connected, or which tasks they run (`cluster.node.compose` and
`cluster.node.running`).
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.addresses import HostBook
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, RaftNode, SimulatedReplica
from garbagetruck.chaos.simulator.raft.tcp import WireNetwork
from garbagetruck.chaos.simulator.remote_storage import RemoteStorage
from garbagetruck.chaos.simulator.settings import TUNING, DrawnSettings
from garbagetruck.chaos.simulator.world import Process
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.model import Bounds
from garbagetruck.cluster.machine.operations import Operation, SetBounds
from garbagetruck.cluster.members.identity import IdentityError, NodeIdentity
from garbagetruck.cluster.node.running import Node
from garbagetruck.cluster.node.world import Clocks, Memory, Threads, World
from garbagetruck.cluster.raft.log import Entry, LogListener, LogStatus
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.cluster.replication.peers.wire import PEER
from garbagetruck.storage.memory import MemoryStorage

BEGAN_MS = 1_800_000_000_000
"""The date at which every run begins."""
MEMORY_BYTES = 1 << 30


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEnvironment:
    """What all nodes of a run share, and the oracle's hooks."""

    network: Network
    storage: MemoryStorage | None
    """The storage outside the nodes, in runs that have one."""
    calm_from_ms: int
    """The time from which the storage has no faults."""
    settings: DrawnSettings
    bounds: Bounds
    on_proposed: Callable[[bytes], None]
    on_applied: Callable[["SimulatedNode", Applied], None]
    on_restored: Callable[["SimulatedNode"], None]
    make_handlers: Callable[["SimulatedNode"], HandlerRegistry]


@dataclass(frozen=True, slots=True)
class HostMemory(Memory):
    """A node's memory, which is either almost empty or full."""

    host: Host

    @override
    def resident_bytes(self) -> int:
        return MEMORY_BYTES if self.host.is_low_on_memory else 0

    @override
    def limit_bytes(self) -> int:
        return MEMORY_BYTES

    @override
    def trim(self) -> None:
        """There is nothing to return."""

    @override
    def collect(self) -> None:
        """There is no garbage."""


class RemovedError(Exception):
    """The node was removed from the cluster, so its process exits."""


class SimulatedNode(RaftNode):
    """One node, from a start to its exit. `parts` is the product's node."""

    _host: Host

    def __init__(self, context: NodeEnvironment, host: Host, cluster: Cluster, number: int) -> None:
        self._context = context
        self.is_listening = False
        """Whether the start is complete, so that a real node's ports would be open."""
        super().__init__(host, cluster, number)

    @property
    def process(self) -> Process:
        """What the node's main loop runs in."""
        return self.main

    # --- building -----------------------------------------------------------------------------------------------------

    @override
    def _build(self) -> SimulatedReplica:
        host = self._host
        identity = NodeIdentity(
            cluster_id=CLUSTER_ID,
            node_id=host.name,
            disk_id=host.disk_id,
            incarnation=self._cluster.incarnation,
            has_journal=True,
            joined=host.founders is None,
        )
        self.parts = Node(self._context.settings.of(host.name, host.told), identity, self._world(), TUNING)
        core = self.parts.core
        self.gateway = self.parts.gateway
        self.machine, self.applier, self.leadership = core.machine, core.applier, core.leadership
        self.applier.listen(_ApplyTap(self))
        self.leadership.open_with(self._first_bounds)
        assert isinstance(core.log, SimulatedReplica)
        return core.log

    def _world(self) -> World:
        host = self._host
        cluster = self._cluster
        context = self._context
        storage = None
        if context.storage is not None:
            chance = self._stream("archive")
            storage = RemoteStorage(context.storage, context.network, self.main, chance, context.calm_from_ms)
        return World(
            clocks=Clocks(host.clock.monotonic_ns, host.clock.monotonic_ns, self._wall_ns),
            random=self._stream("node"),
            threads=Threads(
                make=self._make_thread, run_blocking=run_directly, snapshots=self.executor, storage=self.executor
            ),
            make_clock=ClusterClock,
            make_machine=Machine,
            make_replica=self._make_replica,
            disk=host.disk,
            read_only_disk=host.disk,
            address_book=HostBook(host),
            raft_network=self._raft_network(),
            peer_network=WireNetwork(
                wires=cluster.peer_wires,
                station=host.peer_station,
                process=self.main,
                handshake_s=cluster.settings.handshake_ms_max / 1_000,
                on_bug=self.on_fatal,
                wire_format=PEER,
            ),
            connections_max=0,  # it opens no port: `programs.channels` calls its API
            storage=storage,
            handlers=context.make_handlers(self),
            memory=HostMemory(host),
            on_fatal=self.on_fatal,
            has_lasting_roots=False,
        )

    def _wall_ns(self) -> int:
        return self._cluster.world.now_ns + (BEGAN_MS + self._host.wall_ahead_ms) * NS_PER_MS

    def _first_bounds(self) -> Sequence[Operation]:
        """The batch that creates the cluster also sets this run's bounds."""
        return () if self.machine.cluster_id or self.parts.identity.joined else (SetBounds(self._context.bounds),)

    # --- running ------------------------------------------------------------------------------------------------------

    @override
    async def _start(self) -> None:
        await self.parts.start()
        self.is_listening = True

    @override
    async def _serve(self) -> None:
        """Nobody asks a simulated node to stop, so it serves until the cluster removes it."""
        note = self._cluster.world.note
        try:
            await self.parts.serve(
                asyncio.Event(),
                on_ready=lambda: note(f"{self.name} is ready"),
                on_stopping=lambda: note(f"{self.name} drains"),
                on_removed=lambda: note(f"{self.name} is no longer needed"),
            )
        except IdentityError:  # rightly so, if the node has started after its removal
            if not self.parts.core.enrolment.gone.is_set():
                raise
        self._host.exited(RemovedError())

    @override
    async def hand_over(self) -> None:
        if self.leadership.leading:
            await self.leadership.hand_over()

    # --- reports to the oracles ---------------------------------------------------------------------------------------

    @override
    def _tap(self, listener: LogListener) -> LogListener:
        return _LogTap(self, listener)

    @override
    def _proposed(self, payload: bytes, term: int) -> None:
        super()._proposed(payload, term)
        self._context.on_proposed(payload)

    @override
    def on_restored(self, state: object, index: int) -> None:
        """The machine's snapshot has no checksum of the log, so the oracle supplies it."""
        super().on_restored((index, self._cluster.oracle.checksum_at(index), ()), index)

    def on_applied(self, applied: Applied) -> None:
        self._context.on_applied(self, applied)

    def on_machine_restored(self) -> None:
        self._context.on_restored(self)

    def on_progress(self) -> None:
        if self.parts.core.digests.holds_cleanups:
            self.main.world.fail(f"I3: {self.name} reports a divergence, although all states are equal")


@dataclass(frozen=True, slots=True)
class _LogTap(LogListener):
    """Shows the log's callbacks to the simulated node, and then passes them to the product's listener."""

    node: SimulatedNode
    listener: LogListener

    @override
    def on_restored(self, state: object, index: int) -> None:
        self.node.on_restored(state, index)
        self.listener.on_restored(state, index)

    @override
    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        self.node.on_entries(entries, applied_index)
        self.listener.on_entries(entries, applied_index)

    @override
    def on_status(self, status: LogStatus) -> None:
        self.node.on_status(status)
        self.listener.on_status(status)

    @override
    def on_fatal(self, error: BaseException) -> None:
        self.listener.on_fatal(error)  # it reaches the node through `World.on_fatal`


@dataclass(frozen=True, slots=True)
class _ApplyTap(ApplyListener):
    """Shows the applier's callbacks to the simulated node, after all of the product's listeners."""

    node: SimulatedNode

    @override
    def on_applied(self, applied: Applied) -> None:
        self.node.on_applied(applied)

    @override
    def on_restored(self) -> None:
        self.node.on_machine_restored()

    @override
    def on_progress(self) -> None:
        self.node.on_progress()


def node_of(host: Host) -> SimulatedNode | None:
    """Return the node that currently runs on the host."""
    node = host.node
    assert node is None or isinstance(node, SimulatedNode)
    return node


def leads(host: Host) -> bool:
    node = node_of(host)
    return node is not None and host.is_up and node.is_listening and node.leadership.leading
