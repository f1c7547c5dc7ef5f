"""A real machine, an executor and handlers, without log or network. The test moves cluster time."""

from contextlib import asynccontextmanager
from random import Random

from msgspec.structs import replace

from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted
from tests.integration.cleanup.machine_ledger import MachineLedger
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver, accepted
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import CountingMeter


class Leader:
    """Cleanups are given as pairs of a handler's name and its parameters."""

    def __init__(self, registry, driver):
        self.registry = registry
        self.driver = driver
        self.machine = driver.machine
        self.ledger = MachineLedger(driver)
        self.meter = CountingMeter()

    def acquiring(self, *cleanups, resource="r", grace_ms=0):
        first, *later = (self.registry.resolve_cleanup(*each) for each in cleanups)
        return replace(self.driver.acquiring(resource, cleanup=first, grace_ms=grace_ms), later=tuple(later))

    def use(self, *cleanups, resource="r", grace_ms=0, keep=False):
        """Acquire and release."""
        granted = self.driver.one(self.acquiring(*cleanups, resource=resource, grace_ms=grace_ms))
        self.driver.release(accepted(granted, LeaseGranted).lease.id, keep=keep)
        self.ledger.advance(1)

    def find(self, resource="r"):
        return self.machine.resource("default", resource)

    async def until_over(self, resource="r"):
        await eventually(lambda: not isinstance(self.find(resource), Resource))


@asynccontextmanager
async def leader_with(driver=None, **handlers):
    """Starts and stops the handlers, too."""
    named = [Registered(HandlerSettings(name=name, kind=name, options={}), each) for name, each in handlers.items()]
    leader, errors = Leader(HandlerRegistry(named), driver or MachineDriver().begin()), []
    await leader.registry.start()
    executor = CleanupExecutor(
        node_id="n1",
        ledger=leader.ledger,
        registry=leader.registry,
        settings=ExecutorSettings(attempt_timeout_ms=20_000),
        monotonic_ns=loop_clock(),
        random=Random(1),
        on_fatal=errors.append,
        meter=leader.meter,
    )
    executor.started_leading(1)
    try:
        yield leader
    finally:
        await executor.stop()
        await leader.registry.stop()
    assert errors == []
