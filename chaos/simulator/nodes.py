"""A whole simulated node: the product's `Node` in a simulated `World`, with hooks that report to the checkers.

This module does not deal with which components a node has, how they are connected, or which tasks they run. That is
left to `cluster.node.compose` and `cluster.node.running`.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import override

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
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.operations import Operation, SetBounds
from garbagetruck.cluster.members.identity import IdentityError, NodeIdentity
from garbagetruck.cluster.node.running import Node
from garbagetruck.cluster.node.world import Clocks, Memory, Threads, World
from garbagetruck.cluster.raft.log import Entry, LogListener, LogStatus
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.cluster.replication.peers.wire import PEER
from garbagetruck.storage.memory import MemoryStorage

BEGAN_MS = 1_800_000_000_000
"""The wall-clock time at which every run begins, in milliseconds since the Unix epoch."""
MEMORY_BYTES = 1 << 30


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEnvironment:
    """The network, storage and settings that all nodes of a run share, and the callbacks of the run's checkers."""

    network: Network
    storage: MemoryStorage | None
    """The backup storage, or None in a run without one."""
    calm_from_ms: int
    """The time after which no more faults are injected into calls to the backup storage."""
    settings: DrawnSettings
    bounds: Bounds
    on_proposed: Callable[[bytes], None]
    on_applied: Callable[[SimulatedNode, Applied], None]
    on_restored: Callable[[SimulatedNode], None]
    make_handlers: Callable[[SimulatedNode], HandlerRegistry]


@dataclass(frozen=True, slots=True)
class HostMemory(Memory):
    """A node's simulated memory usage, which is zero unless a fault sets it to the limit."""

    host: Host

    @override
    def resident_bytes(self) -> int:
        return MEMORY_BYTES if self.host.is_low_on_memory else 0

    @override
    def limit_bytes(self) -> int:
        return MEMORY_BYTES

    @override
    def trim(self) -> None:
        """Do nothing, because a simulated node has no memory to return to the operating system."""

    @override
    def collect(self) -> None:
        """Do nothing, because garbage collection does not affect the simulated memory usage."""


class RemovedError(Exception):
    """The node was removed from the cluster, so its process exits."""


class SimulatedNode(RaftNode):
    """One simulated server process, from its start to its exit. `parts` is the real `Node` object that it runs."""

    _host: Host

    def __init__(self, context: NodeEnvironment, host: Host, cluster: Cluster, number: int) -> None:
        self._context = context
        self.is_listening = False
        """True once the node has finished starting, when a real node's ports would be open."""
        super().__init__(host, cluster, number)

    @property
    def process(self) -> Process:
        """The simulated process that runs the node's main loop."""
        return self.main

    # --- building ----------------------------------------------------------------------------------------------------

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
        self.parts = Node(
            self._context.settings.for_node(host.name, host.known_members), identity, self._make_world(), TUNING
        )
        core = self.parts.core
        self.gateway = self.parts.gateway
        self.machine = core.machine
        self.applier = core.applier
        self.leadership = core.leadership
        self.applier.add_listeners(_ApplyTap(self))
        self.leadership.add_first_batch_source(self._build_initial_operations)
        assert isinstance(core.log, SimulatedReplica)
        return core.log

    def _make_world(self) -> World:
        """Build the `World` that gives the product's node its simulated clocks, threads, disk and networks."""
        host = self._host
        cluster = self._cluster
        context = self._context
        storage = None
        if context.storage is not None:
            chance = self._make_random_stream("archive")
            storage = RemoteStorage(context.storage, context.network, self.main, chance, context.calm_from_ms)
        return World(
            clocks=Clocks(host.clock.monotonic_ns, host.clock.monotonic_ns, self._wall_ns),
            random=self._make_random_stream("node"),
            threads=Threads(
                make=self._make_thread, run_blocking=run_directly, snapshots=self.executor, storage=self.executor
            ),
            make_clock=ClusterClock,
            make_machine=Machine,
            make_replica=self._make_replica,
            disk=host.disk,
            read_only_disk=host.disk,
            address_book=HostBook(host),
            raft_network=self._make_raft_network(),
            peer_network=WireNetwork(
                wires=cluster.peer_wires,
                station=host.peer_station,
                process=self.main,
                handshake_s=cluster.settings.handshake_ms_max / 1_000,
                on_bug=self.on_fatal,
                wire_format=PEER,
            ),
            connections_max=0,  # The node opens no port, because `programs.channels` calls its API directly.
            storage=storage,
            handlers=context.make_handlers(self),
            memory=HostMemory(host),
            on_fatal=self.on_fatal,
            has_lasting_roots=False,
            run_job=run_directly,
        )

    def _wall_ns(self) -> int:
        return self._cluster.world.now_ns + (BEGAN_MS + self._host.wall_ahead_ms) * NS_PER_MS

    def _build_initial_operations(self) -> Sequence[Operation]:
        """If the next log entry is a new cluster's first, return the operation that configures this run's limits.

        Otherwise return no operations.
        """
        if self.machine.cluster_id or self.parts.identity.joined:
            return ()
        return (SetBounds(self._context.bounds),)

    # --- running -----------------------------------------------------------------------------------------------------

    @override
    async def _start(self) -> None:
        await self.parts.start()
        self.is_listening = True

    @override
    async def _serve(self) -> None:
        """Serve until the cluster removes this node. A simulated node is never asked to shut down gracefully."""
        note = self._cluster.world.note
        try:
            await self.parts.serve(
                asyncio.Event(),
                on_ready=lambda: note(f"{self.name} is ready"),
                on_stopping=lambda: note(f"{self.name} drains"),
                on_removed=lambda: note(f"{self.name} is no longer needed"),
            )
        except IdentityError:  # This error is expected if the node was started after its removal.
            if not self.parts.core.enrolment.gone.is_set():
                raise
        self._host.on_node_exited(RemovedError())

    @override
    async def hand_over(self) -> None:
        if self.leadership.leading:
            await self.leadership.hand_over()

    # --- reports to the oracles --------------------------------------------------------------------------------------

    @override
    def _wrap_listener(self, listener: LogListener) -> LogListener:
        return _LogTap(self, listener)

    @override
    def _record_proposal(self, payload: bytes, term: int) -> None:
        super()._record_proposal(payload, term)
        self._context.on_proposed(payload)

    @override
    def on_restored(self, state: object, index: int) -> None:
        """Report that the node has loaded a snapshot.

        The report needs the log's checksum. Real snapshots have none, so it is taken from the Raft checker (the
        oracle).
        """
        super().on_restored((index, self._cluster.oracle.checksum_at(index), ()), index)

    def on_applied(self, applied: Applied) -> None:
        self._context.on_applied(self, applied)

    def on_machine_restored(self) -> None:
        self._context.on_restored(self)

    def on_progress(self) -> None:
        """Fail the run if the node has paused cleanups because it wrongly believes that the nodes' states differ."""
        if self.parts.core.digests.holds_cleanups:
            self.main.world.fail(f"I3: {self.name} reports a divergence, although all states are equal")


@dataclass(frozen=True, slots=True)
class _LogTap(LogListener):
    """A log listener that reports each callback to the simulated node, and forwards it to the product's listener."""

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
        self.listener.on_fatal(error)  # The simulated node gets the error through `World.on_fatal`.


@dataclass(frozen=True, slots=True)
class _ApplyTap(ApplyListener):
    """A listener that forwards the applier's callbacks to the simulated node. It runs after the product's listeners."""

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
    """Return the node that currently runs on the host, or None."""
    node = host.node
    assert node is None or isinstance(node, SimulatedNode)
    return node


def is_running_leader(host: Host) -> bool:
    """Return True if the host runs a node that has started, is not paused, and considers itself the leader."""
    node = node_of(host)
    return node is not None and host.is_up and node.is_listening and node.leadership.leading
