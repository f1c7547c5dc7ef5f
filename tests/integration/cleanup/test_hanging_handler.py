"""Machine, executor and a handler that never answers: an operator's word ends it, and no sooner than is safe."""

import asyncio
from random import Random

from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import CleanupSpec, ResourceState, Tombstone
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason, ResourceChanged
from tests.integration.cleanup.machine_ledger import MachineLedger
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver, accepted, refused
from tests.unit.cleanup.fakes import ProbeHandler


async def test_i5_hanging_cleanup_finishes_after_claim_ends() -> None:
    driver = MachineDriver().begin()
    spec = CleanupSpec("svc", (("name", "r"),), "probe:/r")
    driver.release(driver.lease("r", cleanup=spec).id)
    ledger, handler = MachineLedger(driver), ProbeHandler("svc")
    tries: list[int] = []
    hangs = asyncio.Event()

    async def clean(call: CleanupCall) -> CleanupResult:
        tries.append(call.attempt)
        hangs.set()
        await asyncio.Event().wait()
        return CleanupResult.done()

    handler.on_clean = clean
    settings = HandlerSettings(name="svc", kind="probe", options={}, attempt_timeout_ms=200)
    errors: list[BaseException] = []
    executor = CleanupExecutor(
        node_id="n1",
        ledger=ledger,
        registry=HandlerRegistry([Registered(settings, handler)]),
        settings=ExecutorSettings(rest_ms=1, idle_pause_ms=1),
        monotonic_ns=loop_clock(),
        random=Random(1),
        on_fatal=errors.append,
    )
    executor.started_leading(1)
    try:
        async with asyncio.timeout(10):
            await hangs.wait()
            (outcome,) = ledger.apply(driver.settling(OperatorVerdict.DONE))
            assert accepted(outcome, ResourceChanged).state is ResourceState.CLAIMED
            while executor.running:  # noqa: ASYNC110 - until it has timed out, and its report is known
                await asyncio.sleep(0.01)
        refused(driver.one(driver.acquiring("r", "bob")), Reason.RESOURCE_BEING_CLEANED)
        claim = driver.resource("r").claim
        assert claim is not None
        ledger.advance(claim.deadline_ms + 1 - driver.at_ms)
        accepted(driver.machine.resource("default", "r"), Tombstone)
        for _ in range(20):
            ledger.advance(1_000)
            await asyncio.sleep(0)
    finally:
        await executor.stop()
    assert (tries, errors) == ([1], [])
