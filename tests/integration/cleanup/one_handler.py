"""A machine, an executor and one handler in this process, with a clock that the test moves."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, build_registry
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import ResourceState, Tombstone
from tests.integration.cleanup.machine_ledger import MachineLedger
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver


class Cluster:
    """One node that leads, with one handler, `store`."""

    def __init__(self, registry: HandlerRegistry) -> None:
        self.ledger = MachineLedger(MachineDriver().begin())
        self.registry = registry

    def lease(self, resource: str, **parameters: str) -> tuple[str, int]:
        """Its id and its token."""
        spec = self.registry.resolve_cleanup("store", parameters)
        lease = self.ledger.driver.lease(resource, cleanup=spec)
        return lease.id, lease.fencing_token

    def release(self, lease_id: str) -> None:
        self.ledger.apply(self.ledger.driver.releasing(lease_id))
        self.ledger.advance(1)

    def state_of(self, resource: str) -> ResourceState:
        found = self.ledger.driver.machine.resource("default", resource)
        if isinstance(found, Tombstone):
            return ResourceState.CLEANED
        assert found is not None
        return found.state

    def error_of(self, resource: str) -> str:
        return self.ledger.driver.resource(resource).last_error


@asynccontextmanager
async def cluster_with(kind: str, limits: dict[str, object] | None = None, **options: object) -> AsyncIterator[Cluster]:
    settings = HandlerSettings(name="store", kind=kind, options=options, **(limits or {}))
    registry = build_registry([settings], run_blocking=run_directly)
    await registry.start()
    cluster = Cluster(registry)
    errors: list[BaseException] = []
    executor = CleanupExecutor(
        node_id="n1",
        ledger=cluster.ledger,
        registry=registry,
        settings=ExecutorSettings(slots_max=4, attempt_timeout_ms=20_000),
        monotonic_ns=loop_clock(),
        random=Random(1),
        on_fatal=errors.append,
    )
    executor.started_leading(1)
    try:
        yield cluster
    finally:
        await executor.stop()
        await registry.stop()
    assert errors == []
