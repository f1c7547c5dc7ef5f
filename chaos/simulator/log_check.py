"""Passes each log entry to the invariant checkers (oracles) when it is first applied, and checks the backup storage."""

from collections.abc import Sequence

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.archive_check import ArchiveCheck
from garbagetruck.chaos.simulator.nodes import SimulatedNode, node_of
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.programs.erasure_oracle import ErasureOracle
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle
from garbagetruck.chaos.simulator.programs.stores import key_of_target
from garbagetruck.chaos.simulator.programs.worker_oracle import WorkerOracle
from garbagetruck.chaos.simulator.raft.host import Cluster
from garbagetruck.cluster.backup.archiving.archiver import PUT_BACK
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS, Event, EventType, Resource, ResourceState
from garbagetruck.cluster.machine.records.codec import decode_batch
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import AcquireLease, EnterEpoch, Operation
from garbagetruck.cluster.machine.state import State
from garbagetruck.storage.memory import MemoryStorage

CHECK_INTERVAL_MS = (3_000, 8_000)
"""The range of the random interval between two checks of the backup storage."""
EVENTS_MAX = 1_000_000


class LogCheck:
    """Feeds applied log entries to the oracles, which check the simulation's invariants.

    `archive` is the checker for the backup storage, or None in a run that has no storage.
    """

    def __init__(
        self,
        cluster: Cluster,
        storage: MemoryStorage | None,
        leases: Oracle,
        application: ApplicationOracle,
        erasures: ErasureOracle,
        workers: WorkerOracle | None,
    ) -> None:
        self.cluster = cluster
        self.storage = storage
        self._world = cluster.world
        self._leases = leases
        self._application = application
        self._erasures = erasures
        self._workers = workers
        self._chance = self._world.random("looks")
        self._stamped_at: dict[bytes, int] = {}
        self._applied_at: dict[int, int] = {}
        self._last_index = 0
        self._last_event_index = 0
        self.archive = None if storage is None else self._make_archive_check(storage)

    def _make_archive_check(self, storage: MemoryStorage) -> ArchiveCheck:
        cluster = self.cluster
        return ArchiveCheck(
            storage,
            known=lambda: cluster.oracle.applied_max,
            payload_at=lambda index: cluster.oracle.payload_at(index),  # noqa: PLW0108 - a restore replaces the oracle
            digest_after=self._state_digest_after_entry,
            fail=self._world.fail,
        )

    def start(self) -> None:
        """Schedule the next check of the backup storage."""
        self._world.after(self._chance.randint(*CHECK_INTERVAL_MS) * NS_PER_MS, self._check_storage)

    def on_proposed(self, payload: bytes) -> None:
        """Record when a batch was proposed, for the check of its timestamp."""
        self._stamped_at[payload] = self._world.now_ns

    def on_snapshot_restored(self, node: SimulatedNode) -> None:
        """Check the state of a node that has just loaded a snapshot."""
        self._leases.check_restored_digest(node.name, node.applier.applied_index, node.machine.digest())

    def on_cluster_restored(self, state: State, index: int) -> None:
        """Tell all invariant checkers that the cluster was restored from a backup.

        `state` is the restored state, as it was after the log entry `index`.
        """
        cluster = self.cluster
        now_ns = self._world.now_ns
        lost_tokens = range(state.issue_fencing_token(), cluster.incarnation << TOKEN_COUNTER_BITS)
        lost_from_ns = min((at_ns for each, at_ns in self._applied_at.items() if each > index), default=now_ns)
        self._application.on_cluster_restored(lost_from_ns, lost_tokens)
        self._leases.on_cluster_restored(lost_tokens)
        self._erasures.on_cluster_restored(state.event_index)
        if self._workers is not None:
            self._workers.on_cluster_restored()
        assert self.archive is not None, "a simulation with a restore must have a storage"
        self.archive.on_cluster_restored(cluster.incarnation, index + 1)
        cluster.oracle = cluster.oracle.make_oracle_for_restored_log(index + 1)
        self._last_index = index + 1
        self._last_event_index = state.event_index

    def on_applied(self, node: SimulatedNode, applied: Applied) -> None:
        """Check a node's state hash after it has applied a log entry.

        If no node has applied the entry before, also pass the entry to the invariant checkers.
        """
        machine = node.machine
        index = node.applier.applied_index
        digest = machine.digest()
        self._leases.check_digest(node.name, index, digest)
        if index <= self._last_index:
            return
        self._last_index = index
        self._applied_at[index] = self._world.now_ns
        if self.archive is not None:
            self.archive.history.record_endings(index, applied.endings, machine)
        payload = self.cluster.oracle.payload_at(index)
        assert payload is not None
        batch = decode_batch(payload)
        kinds = ",".join(type(each).__name__ for each in batch.operations)
        if applied.refused:
            kinds += " refused"
        self._world.note(f"apply {index} epoch={batch.epoch} at={batch.at_ms} [{kinds}] digest={digest:016x}")
        if applied.refused is None and not any(isinstance(each, EnterEpoch) for each in batch.operations):
            self._leases.check_batch_time(batch.at_ms, self._stamped_at[payload])
        self._dispatch_events(machine, batch.operations)
        for ending in applied.endings:
            self._world.note(f"the cleanup of {ending.target} ends: {ending.outcome}")
            if ending.outcome in (End.DELETED, End.ALREADY_GONE):
                self._application.check_reported_cleaned(key_of_target(ending.target))
            if ending.outcome is End.DELETED:
                self._application.reported_deleted.add((key_of_target(ending.target), ending.generation))
            if ending.outcome is End.ALREADY_GONE:
                self._application.check_reported_already_gone(key_of_target(ending.target), ending.generation)

    def _dispatch_events(self, machine: Machine, operations: Sequence[Operation]) -> None:
        """Pass the state machine's new events to the oracles."""
        acquires = {each.lease_id: each for each in operations if isinstance(each, AcquireLease)}
        for event in machine.events_after(self._last_event_index, EVENTS_MAX):
            self._last_event_index = event.index
            if event.type is EventType.LEASE_ACQUIRED:
                acquire = acquires[event.lease_id]
                self._leases.check_lease_created(
                    acquire.request_id, event.lease_id, is_timer=not (acquire.session_id or acquire.renewed)
                )
            elif event.type is EventType.LEASE_EXPIRED:
                self._world.note(f"the lease of {event.holder} on {event.resource} expires")
                self._leases.check_lease_expired(event.lease_id, event.holder)
            elif "brake" in event.type:
                self._world.note(f"{event.type} {event.namespace}: {event.detail}")
            self._dispatch_to_erasure_oracle(event, machine)
            if self._workers is not None:
                self._workers.on_event(event, machine)
        for holders in machine._state.expired_holders.values():  # noqa: SLF001 - visible here even if no brake is on
            for holder in holders:
                self._leases.check_holder_may_count_for_brake(holder)

    def _dispatch_to_erasure_oracle(self, event: Event, machine: Machine) -> None:
        """Pass an event on, with what `resource get` would say about its resource."""
        if event.type not in (EventType.ERASURE_REQUESTED, EventType.ERASURE_CANCELLED):
            self._erasures.on_event(event)
            return
        self._world.note(f"{event.type} {event.resource}")
        resource = machine.resource(event.namespace, event.resource)
        if event.type is EventType.ERASURE_REQUESTED:
            cleanups = resource.cleanups if isinstance(resource, Resource) else ()
            self._erasures.on_marked(event, [key_of_target(each.target) for each in cleanups])
        else:
            is_dead_letter = isinstance(resource, Resource) and resource.state is ResourceState.DEAD_LETTER
            self._erasures.on_cancelled(event, had_begun=is_dead_letter)

    def _state_digest_after_entry(self, index: int) -> int | None:
        """Return the digest of the nodes' state after the entry at `index`, or None if it is unknown."""
        log = self.cluster.oracle
        if index > log.applied_max:
            return None
        while index and log.payload_at(index) is None:
            index -= 1
        return self._leases.state_digest_at_index(index)

    def _check_storage(self) -> None:
        """Check the backup storage and the nodes' archiving errors, and schedule the next check."""
        if self.archive is None:
            return
        self.archive.check_restore()
        for node in filter(None, map(node_of, self.cluster.hosts.values())):
            # The simulator never rolls back a disk, so a node that reports a rollback has a bug.
            storage = node.parts.storage
            if storage is not None and storage.failure.endswith(("see the log", PUT_BACK)):
                self._world.fail(f"I10: {node.name} cannot archive because of a bug: {storage.failure}")
            if storage is not None and storage.recorder and storage.recorder.progress.failure.endswith("see the log"):
                self._world.fail(f"I10: {node.name} cannot record the history because of a bug")
        self.start()
