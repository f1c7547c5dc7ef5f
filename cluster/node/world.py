"""What a node takes from outside: clocks, randomness, threads, disk, network, storage, handlers, memory and exit.

`compose` hands the fields of one `World` to the parts. `real_world` builds it for a process. The simulator and
`garbagetruck.testing` build their own. No field has a default, so a new one must be supplied by all three.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from garbagetruck.base.platforms import CLOCK_BOOTTIME, resource
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.ids import ID_LENGTH, encode_id
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.members.address_book import AddressBook
from garbagetruck.cluster.raft.disk import Disk
from garbagetruck.cluster.raft.network import Network
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.storage.protocol import Storage

DESCRIPTORS_RESERVED = 256
"""64 each for the HTTP port, for strangers at the Raft and peer ports, for members, and for files and the storage."""
DESCRIPTORS_PER_CLEANUP = 4
CONNECTIONS_MAX = 1_000_000


@dataclass(frozen=True, slots=True)
class Clocks:
    """Where a process reads the time, in nanoseconds. May be called from any thread."""

    monotonic_ns: Callable[[], int]
    boottime_ns: Callable[[], int]
    """Monotonic, and counts suspend: for deadlines of effects outside the cluster."""
    wall_ns: Callable[[], int]
    """Since 1970. For people, and for retention by age: nothing in the cluster is decided by it."""

    def wall_ms(self) -> int:
        return self.wall_ns() // NS_PER_MS


SYSTEM_CLOCKS = Clocks(
    monotonic_ns=time.monotonic_ns,
    boottime_ns=lambda: time.clock_gettime_ns(CLOCK_BOOTTIME),
    wall_ns=time.time_ns,
)


class Memory(Protocol):
    """The memory of a process."""

    def resident_bytes(self) -> int: ...

    def limit_bytes(self) -> int: ...

    def trim(self) -> None:
        """Return free pages to the system."""

    def collect(self) -> None:
        """Free all garbage. It takes about a second for a million leases."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Threads:
    """Where a node runs work beside its main loop. Whoever made the executors shuts them down."""

    make: Callable[[Callable[[], None], str], threading.Thread]
    """Returns an unstarted thread for a function and a name."""
    run_blocking: RunBlocking
    snapshots: Executor
    """Has one thread, which writes, reads and decodes snapshots."""
    storage: Executor
    """Reads and writes the storage. It may hang for long, so nothing else uses it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class World:
    """Everything outside one node that the node uses. Nothing in it is started or connected yet."""

    clocks: Clocks
    random: random.Random
    """In a process, a `random.SystemRandom`: lease ids are drawn from it."""
    threads: Threads
    make_clock: Callable[..., ClusterClock]
    make_machine: Callable[..., Machine]
    """These two take the arguments of their classes. Only `garbagetruck.testing` passes subclasses, which skip time."""
    make_replica: Callable[..., Replica]
    """Takes the arguments of `Replica`. The simulator's subclass runs the Raft thread on a simulated loop."""
    disk: Disk
    """Holds the journal and snapshots. No setting replaces it."""
    read_only_disk: Disk
    """The same files, for copying snapshots to the storage."""
    address_book: AddressBook
    raft_network: Network | None
    """None stands for TCP, with TLS if the settings name it."""
    peer_network: Network | None
    """The same, for the connections between the nodes' main loops."""
    connections_max: int
    """How many clients may be connected at once: see `descriptors_for_clients`."""
    storage: Storage | None
    """None for a node that keeps no copies outside the nodes."""
    handlers: HandlerRegistry
    memory: Memory | None
    """None for a node that shares its process, and so has no memory alarm."""
    on_fatal: Callable[[BaseException], None]
    """Ends the node, promptly and with a failure."""
    has_lasting_roots: bool
    """Whether the roots of its `file` handlers outlive its state, and so have to remember how far that had come."""


# -- Ids of leases, sessions and holds ---------------------------------------------------------------------------------

IDS_AT_ONCE = 256


def id_source(random: random.Random) -> Callable[[], str]:
    """Draw unguessable ids of 130 bits, many at once, because each draw of a `SystemRandom` is a system call."""

    def ids() -> Iterator[str]:
        while True:
            text = encode_id(random.randbytes(ID_LENGTH * IDS_AT_ONCE))
            for start in range(0, len(text), ID_LENGTH):
                yield text[start : start + ID_LENGTH]

    return ids().__next__


# -- File descriptors --------------------------------------------------------------------------------------------------


def raise_descriptor_limit() -> None:
    """Raise the limit on open files as far as allowed. Services get only 1,024 by default."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # the system may have its own bound below the hard limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def descriptors_for_clients(limit: int, cleanups: int) -> int:
    """How many clients may connect at once, over all ports of the API, beside so many running cleanups.

    A node without descriptors cannot open a journal file, and ends. Its clients would then end the next node too.
    """
    if limit == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    return min(max(limit - DESCRIPTORS_RESERVED - cleanups * DESCRIPTORS_PER_CLEANUP, limit // 4), CONNECTIONS_MAX)
