"""Defines `World`, which holds a node's external dependencies, so that tests and the simulator can replace them.

They are its clocks, randomness, threads, disk, network, storage, handlers and memory, and the way it exits. `compose`
passes the fields of one `World` to the node's components. `real_world` builds the `World` of a real process. The
simulator and `garbagetruck.testing` build their own. No field has a default, so all three must supply any new field.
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
from garbagetruck.cluster.cleanup.references.child import RunJob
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
"""The number of file descriptors that are not available to API clients.

There are 64 each for the HTTP port, for unidentified connections at the Raft and peer ports, for connections to
members, and for files and the storage.
"""
DESCRIPTORS_PER_CLEANUP = 4
CONNECTIONS_MAX = 1_000_000


@dataclass(frozen=True, slots=True)
class Clocks:
    """The clocks that a process reads, all in nanoseconds. They may be called from any thread."""

    monotonic_ns: Callable[[], int]
    boottime_ns: Callable[[], int]
    """A monotonic clock that keeps counting during system suspend. It is used for deadlines of external effects."""
    wall_ns: Callable[[], int]
    """The wall clock, as Unix time.

    It is used for display, for retention by age and for the validity of certificates. It never ends a lease or a grace.
    """

    def wall_ms(self) -> int:
        return self.wall_ns() // NS_PER_MS


SYSTEM_CLOCKS = Clocks(
    monotonic_ns=time.monotonic_ns,
    boottime_ns=lambda: time.clock_gettime_ns(CLOCK_BOOTTIME),
    wall_ns=time.time_ns,
)


class Memory(Protocol):
    """The interface for measuring and freeing the memory of a process."""

    def resident_bytes(self) -> int: ...

    def limit_bytes(self) -> int: ...

    def trim(self) -> None:
        """Return free heap pages to the operating system."""

    def collect(self) -> None:
        """Run a full garbage collection. This takes about a second for a million leases."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Threads:
    """The threads and executors on which a node runs work outside its main loop. Their creator must shut them down."""

    make: Callable[[Callable[[], None], str], threading.Thread]
    """A factory that takes a function and a name, and returns a thread that has not been started."""
    run_blocking: RunBlocking
    snapshots: Executor
    """The single-threaded executor that writes, reads and decodes snapshots."""
    storage: Executor
    """The executor for calls to the storage. These may hang for a long time, so no other work shares it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class World:
    """All external dependencies of one node. None of them has been started or connected yet."""

    clocks: Clocks
    random: random.Random
    """The source of randomness. A real process uses a `random.SystemRandom`, because lease ids must be unguessable."""
    threads: Threads
    make_clock: Callable[..., ClusterClock]
    """The factory for the `ClusterClock`. `garbagetruck.testing` passes a subclass that can skip time."""
    make_machine: Callable[..., Machine]
    """The factory for the `Machine`. `garbagetruck.testing` passes a subclass that can skip time."""
    make_replica: Callable[..., Replica]
    """The factory for the `Replica`. The simulator passes a subclass that runs the Raft thread on a simulated loop."""
    disk: Disk
    """The file system for the journal and the snapshots. It can be replaced only in code, not by a setting."""
    read_only_disk: Disk
    """A read-only view of the files on `disk`, which is used to copy snapshots to the storage."""
    address_book: AddressBook
    raft_network: Network | None
    """The network for Raft's connections. None means TCP, with TLS if that is configured."""
    peer_network: Network | None
    """The network for forwarded requests and status requests. None means TCP, with TLS if that is configured."""
    connections_max: int
    """The maximum number of concurrent client connections. See `max_client_connections`."""
    storage: Storage | None
    """The storage for backups and the cleanup history, or None if none is configured."""
    handlers: HandlerRegistry
    memory: Memory | None
    """The memory of the node's process. It is None if the node shares its process, which disables the memory alarm."""
    on_fatal: Callable[[BaseException], None]
    """The callback for fatal errors. It must end the node promptly, with a failure status."""
    has_lasting_roots: bool
    """True if the folders that the `file` handlers clean can outlive the cluster's state.

    The leader then records its position in the log in a file in each of these folders. If that file is ever ahead of
    the cluster's state, the cluster has lost writes (`cleanup/root_watch.py`).
    """
    run_job: RunJob
    """Runs the jobs of surveys. `garbagetruck.testing` runs them in a thread."""


# -- Ids of leases, sessions and holds ---------------------------------------------------------------------------------

IDS_PER_BATCH = 256


def make_id_generator(random: random.Random) -> Callable[[], str]:
    """Return a function that generates unguessable 130-bit ids.

    The random bytes are fetched for many ids at a time, because each call to a `SystemRandom` is a system call.
    """

    def generate_ids() -> Iterator[str]:
        while True:
            text = encode_id(random.randbytes(ID_LENGTH * IDS_PER_BATCH))
            for start in range(0, len(text), ID_LENGTH):
                yield text[start : start + ID_LENGTH]

    return generate_ids().__next__


# -- File descriptors --------------------------------------------------------------------------------------------------


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files to the hard limit. By default, services get a soft limit of only 1,024."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # the kernel's own maximum may be below the hard limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def max_client_connections(limit: int, cleanups: int) -> int:
    """Return the most client connections that the API may accept, over all its ports.

    `limit` is the process's limit on file descriptors, and `cleanups` is the most cleanups that can run concurrently.
    The cap is needed because a node that runs out of descriptors cannot open a journal file, and exits. Its clients
    would then move to the next node, and bring that down too.
    """
    if limit == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    unreserved = limit - DESCRIPTORS_RESERVED - cleanups * DESCRIPTORS_PER_CLEANUP
    return min(max(unreserved, limit // 4), CONNECTIONS_MAX)
