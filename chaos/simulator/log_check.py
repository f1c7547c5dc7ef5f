"""Hears each entry once, from the first node that applies it, and tells all oracles. Also looks into the storage."""

from collections.abc import Sequence

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.archive_check import ArchiveCheck
from garbagetruck.chaos.simulator.nodes import SimulatedNode, node_of
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle
from garbagetruck.chaos.simulator.programs.stores import thing_at
from garbagetruck.chaos.simulator.programs.worker_oracle import WorkerOracle
from garbagetruck.chaos.simulator.raft.host import Cluster
from garbagetruck.cluster.backup.archiving.archiver import PUT_BACK
from garbagetruck.cluster.machine.codec import decode_batch
from garbagetruck.cluster.machine.endings import End
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.model import TOKEN_COUNTER_BITS, EventType
from garbagetruck.cluster.machine.operations import AcquireLease, EnterEpoch, Operation
from garbagetruck.cluster.machine.state import State
from garbagetruck.storage.memory import MemoryStorage

LOOK_MS = (3_000, 8_000)
"""How often the storage is checked."""
EVENTS_MAX = 1_000_000


class LogCheck:
    """`archive` checks the storage, in runs that have one."""

    def __init__(
        self,
        cluster: Cluster,
        storage: MemoryStorage | None,
        leases: Oracle,
        application: ApplicationOracle,
        workers: WorkerOracle | None,
    ) -> None:
        self.cluster = cluster
        self.storage = storage
        self._world = cluster.world
        self._leases = leases
        self._application = application
        self._workers = workers
        self._chance = self._world.random("looks")
        self._stamped_at: dict[bytes, int] = {}
        self._applied_at: dict[int, int] = {}
        self._heard_index = self._heard_event = 0
        self.archive = None if storage is None else self._archive_check(storage)

    def _archive_check(self, storage: MemoryStorage) -> ArchiveCheck:
        cluster = self.cluster
        return ArchiveCheck(
            storage,
            known=lambda: cluster.oracle.applied_max,
            payload_at=lambda index: cluster.oracle.payload_at(index),  # noqa: PLW0108 - a restore replaces the oracle
            digest_behind=self._digest_behind,
            fail=self._world.fail,
        )

    def start(self) -> None:
        self._world.after(self._chance.randint(*LOOK_MS) * NS_PER_MS, self._look_outside)

    def proposed(self, payload: bytes) -> None:
        self._stamped_at[payload] = self._world.now_ns

    def restored(self, node: SimulatedNode) -> None:
        self._leases.restored(node.name, node.applier.applied_index, node.machine.digest())

    def began_again(self, state: State, index: int) -> None:
        """The cluster is restored to this state, which is that after the entry `index`."""
        cluster = self.cluster
        now_ns = self._world.now_ns
        lost_tokens = range(state.next_token(), cluster.incarnation << TOKEN_COUNTER_BITS)
        lost_from_ns = min((at_ns for each, at_ns in self._applied_at.items() if each > index), default=now_ns)
        self._application.restored(lost_from_ns, lost_tokens)
        self._leases.began_again(lost_tokens)
        if self._workers is not None:
            self._workers.began_again()
        assert self.archive is not None, "it is restored from the storage"
        self.archive.began_again(cluster.incarnation, index + 1)
        cluster.oracle = cluster.oracle.after_restore(index + 1)
        self._heard_index, self._heard_event = index + 1, state.event_index

    def applied(self, node: SimulatedNode, applied: Applied) -> None:
        machine = node.machine
        index = node.applier.applied_index
        self._leases.applied(node.name, index, digest := machine.digest())
        if index <= self._heard_index:
            return
        self._heard_index, self._applied_at[index] = index, self._world.now_ns
        if self.archive is not None:
            self.archive.history.applied(index, applied.endings, machine)
        payload = self.cluster.oracle.payload_at(index)
        assert payload is not None
        batch = decode_batch(payload)
        kinds = ",".join(type(each).__name__ for each in batch.operations) + (" refused" if applied.refused else "")
        self._world.note(f"apply {index} epoch={batch.epoch} at={batch.at_ms} [{kinds}] digest={digest:016x}")
        if applied.refused is None and not any(isinstance(each, EnterEpoch) for each in batch.operations):
            self._leases.stamped(batch.at_ms, self._stamped_at[payload])
        self._hear_events(machine, batch.operations)
        for ending in applied.endings:
            self._world.note(f"the cleanup of {ending.target} ends: {ending.outcome}")
            if ending.outcome in (End.DELETED, End.ALREADY_GONE):
                self._application.called_cleaned(thing_at(ending.target))
            if ending.outcome is End.ALREADY_GONE:
                self._application.called_already_gone(thing_at(ending.target), ending.generation)

    def _hear_events(self, machine: Machine, operations: Sequence[Operation]) -> None:
        acquires = {each.lease_id: each for each in operations if isinstance(each, AcquireLease)}
        for event in machine.events_after(self._heard_event, EVENTS_MAX):
            self._heard_event = event.index
            if event.type is EventType.LEASE_ACQUIRED:
                asked = acquires[event.lease_id]
                self._leases.created(asked.request_id, event.lease_id, is_timer=not (asked.session_id or asked.renewed))
            elif event.type is EventType.LEASE_EXPIRED:
                self._world.note(f"the lease of {event.holder} on {event.resource} expires")
                self._leases.expired(event.lease_id, event.holder)
            elif "brake" in event.type:
                self._world.note(f"{event.type} {event.namespace}: {event.detail}")
            if self._workers is not None:
                self._workers.happened(event, machine)
        for holders in machine._state.expired_holders.values():  # noqa: SLF001 - this shows it also without a brake
            for holder in holders:
                self._leases.counted_as_cut_off(holder)

    def _digest_behind(self, index: int) -> int | None:
        log = self.cluster.oracle
        if index > log.applied_max:
            return None
        while index and log.payload_at(index) is None:
            index -= 1
        return self._leases.digest_at(index)

    def _look_outside(self) -> None:
        if self.archive is None:
            return
        self.archive.look()
        for node in filter(None, map(node_of, self.cluster.hosts.values())):
            # No disk is rolled back here, so a node that reports it has mistaken its own history for another.
            storage = node.parts.storage
            if storage is not None and storage.failure.endswith(("see the log", PUT_BACK)):
                self._world.fail(f"I10: {node.name} cannot archive because of a bug: {storage.failure}")
            if storage is not None and storage.recorder and storage.recorder.progress.failure.endswith("see the log"):
                self._world.fail(f"I10: {node.name} cannot record because of a bug")
        self.start()
