"""A ledger over a real machine: one replica, no log, no network, and a clock that the test moves."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from typing import override

from garbagetruck.cluster.cleanup.ledger import CleanupOperation, Ledger
from garbagetruck.cluster.machine.reads.pages import Page
from garbagetruck.cluster.machine.records import (
    AbsentHost,
    HostKey,
    Resource,
    ResourceKey,
    ResourceState,
    RowBatchProgress,
)
from garbagetruck.cluster.machine.records.operations import Operation
from garbagetruck.cluster.machine.records.outcomes import Outcome
from tests.support.machine_driver import MachineDriver


class MachineLedger(Ledger):
    """What is applied is kept in `driver`; whoever applies on the side calls `changed`."""

    def __init__(self, driver: MachineDriver) -> None:
        self.driver = driver
        self._changed = asyncio.Event()

    def changed(self) -> None:
        self._changed.set()

    def apply(self, *operations: Operation) -> tuple[Outcome, ...]:
        outcomes = self.driver.many(*operations)
        self.changed()
        return outcomes

    def advance(self, by_ms: int) -> None:
        self.driver.advance(by_ms)
        self.driver.settle()
        self.changed()

    @override
    def cluster_id(self) -> str:
        return self.driver.machine.cluster_id

    @override
    def waiting_counts(self) -> Mapping[str, int]:
        return self.driver.machine.ready_counts()

    @override
    def waiting_by_host(self, handler: str) -> Mapping[str, int]:
        return self.driver.machine.ready_counts_by_host(handler)

    @override
    def waiting_by_namespace(self, handler: str, host: str) -> Mapping[str, int]:
        return self.driver.machine.ready_counts_by_namespace(handler, host)

    @override
    def waiting(self, handler: str, host: str = "") -> Mapping[str, Iterator[Resource]]:
        return self.driver.machine.claimable_by_namespace(handler, host)

    @override
    def has_breaker(self, handler: str) -> bool:
        return self.driver.machine.breaker(handler) is not None

    @override
    def quiet_ms(self, resource: Resource) -> int | None:
        return self.driver.machine.required_unchanged_ms(resource)

    @override
    def grace_ends_ms(self, resource: Resource) -> int:
        return self.driver.machine.grace_ends_ms(resource)

    @override
    def orphaned_for_ms(self, resource: Resource) -> int:
        return self.driver.machine.orphaned_for_ms(resource)

    @override
    def founded_ms(self) -> int:
        return 0

    @override
    def has_lost_keeps(self) -> bool:
        return False

    @override
    def row_batch_progress(self, resource: Resource) -> RowBatchProgress | None:
        return self.driver.machine.row_batch_progress(resource)

    @override
    def may_commit_row_batch(self, key: ResourceKey, token: int) -> bool:
        return self.driver.machine.may_commit_row_batch(key, token)

    @override
    def erasure(self, resource: Resource):
        return self.driver.machine.erasure(resource)

    def has_deleted(self, namespace, cleanup) -> bool:
        return False

    def has_guests(self, resource: Resource) -> bool:
        return self.driver.machine.has_guests(resource)

    @override
    def is_kept(self, target: str) -> bool:
        return self.driver.machine.is_kept(target)

    @override
    def resources(self, after: int, limit: int) -> Page[Resource]:
        return self.driver.machine.cleanups(None, list(ResourceState), after, limit)

    @override
    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        return self.driver.machine.absent_hosts()

    @override
    def may_discard(self, key: ResourceKey, absent_ms_max: int) -> bool:
        return self.driver.machine.may_discard(key, absent_ms_max, self.clock_ms())

    @override
    async def propose(self, operations: Sequence[CleanupOperation]) -> Sequence[Outcome]:
        await asyncio.sleep(0)
        return self.apply(*operations)

    @override
    def is_leading(self) -> bool:
        return True

    @override
    async def wait_for_work(self) -> None:
        await self._changed.wait()
        self._changed.clear()

    @override
    def clock_ms(self) -> int:
        return self.driver.machine.clock_ms
