"""Builds the `World` of a real node: the system's clocks, disk and TCP, and the configured storage and handlers."""

import random
import resource

from garbagetruck.cluster.backup.storage_setup import open_storage
from garbagetruck.cluster.cleanup.adapters import build_node_registry
from garbagetruck.cluster.cleanup.references.child import run_in_child
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.fatal import OnFatal
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.members.address_book import AddressBook
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.node.memory import ProcessMemory
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS, Threads, World, max_client_connections
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK, REAL_DISK
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.replication.clock import ClusterClock


def real_world(settings: NodeSettings, identity: NodeIdentity, *, threads: Threads, on_fatal: OnFatal) -> World:
    """Build the `World` of a real node, without opening any connection.

    Tests and fault injection replace single fields with `dataclasses.replace`. Raise `StorageNotInstalled` if the
    storage's driver is missing, and `HandlerSettingsError` if a handler's settings are invalid.
    """
    descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return World(
        clocks=SYSTEM_CLOCKS,
        random=random.SystemRandom(),
        threads=threads,
        make_clock=ClusterClock,
        make_machine=Machine,
        make_replica=Replica,
        disk=REAL_DISK,
        read_only_disk=READ_ONLY_DISK,
        address_book=AddressBook(settings.node.data_dir),
        raft_network=None,
        peer_network=None,
        connections_max=max_client_connections(descriptors_max, settings.cleanup.slots_max),
        storage=open_storage(settings.storage, settings.cluster.id, threads.storage, who=settings.node.id),
        handlers=build_node_registry(
            settings, run_blocking=threads.run_blocking, make_thread=threads.make, joined=identity.joined
        ),
        memory=ProcessMemory(settings.memory.limit),
        on_fatal=on_fatal,
        has_lasting_roots=True,
        run_job=run_in_child,
    )
