"""The whole story of a call that comes too late: machine, two leaders' executors, and a service that compares tokens.

The first leader's call is on its way when it is deposed. The next leader cleans, the row is leased and written anew,
and then the first call arrives.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from aiohttp import web

from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, build_registry
from garbagetruck.cluster.config.executor import MARGIN_MS, ExecutorSettings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import EMBARGO_MS, HandlerSettings
from garbagetruck.cluster.machine.records import ResourceState, Tombstone
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from tests.integration.cleanup.examples_of_services import example, rows, write
from tests.integration.cleanup.http_service import LOOPBACK, SECRET
from tests.integration.cleanup.machine_ledger import MachineLedger
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver, accepted, refused

Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]
Over = Callable[[Path, "Gate"], AbstractAsyncContextManager[HandlerSettings]]

NAME = "rows/42"
TIMEOUT_MS = 30_000


class Gate:
    """Holds up the first call, in the service, until it is opened; says when it came and when it was through."""

    def __init__(self) -> None:
        self.came, self.opened, self.through = threading.Event(), threading.Event(), threading.Event()

    def hold(self) -> bool:
        """Whether this call was the first, and was held."""
        if self.came.is_set():
            return False
        self.came.set()
        self.opened.wait(90)
        return True


@asynccontextmanager
async def over_http(database: Path, gate: Gate) -> AsyncIterator[HandlerSettings]:
    @web.middleware
    async def hold(request: web.Request, handler: Answer) -> web.StreamResponse:
        await request.read()  # it has arrived whole: nobody can take it back
        held = await asyncio.to_thread(gate.hold)
        response = await handler(request)
        if held:
            gate.through.set()
        return response

    with example("http_service") as module:
        application = module.application(str(database), SECRET.encode())
        application.middlewares.append(hold)
        runner = web.AppRunner(application, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            base = f"http://127.0.0.1:{runner.addresses[0][1]}/cleanups"
            options: dict[str, object] = {"base_url": base, "signing_secret": SECRET, "allow_addresses": LOOPBACK}
            options["compares_tokens"] = True
            yield HandlerSettings(name="rows", kind="http", options=options)
        finally:
            await runner.cleanup()


@asynccontextmanager
async def over_grpc(database: Path, gate: Gate) -> AsyncIterator[HandlerSettings]:
    with example("grpc_service") as module:
        delete = module.RowCleanups._delete

        def held(self: object, path: str, token: int) -> object:
            first = gate.hold()
            answer = delete(self, path, token)
            if first:
                gate.through.set()
            return answer

        module.RowCleanups._delete = held
        server, port = await module.start(str(database), "127.0.0.1:0")
        try:
            options = {"address": f"127.0.0.1:{port}", "insecure_plaintext": True, "allow_addresses": LOOPBACK}
            options["compares_tokens"] = True
            yield HandlerSettings(name="rows", kind="grpc", options=options)
        finally:
            await server.stop(None)


@asynccontextmanager
async def leader(node_id: str, ledger: MachineLedger, settings: HandlerSettings) -> AsyncIterator[CleanupExecutor]:
    """One node's handlers and executor, which does not lead yet."""
    errors: list[BaseException] = []
    registry = build_registry([settings], run_blocking=run_directly)
    await registry.start()
    executor = CleanupExecutor(
        node_id=node_id,
        ledger=ledger,
        registry=registry,
        settings=ExecutorSettings(slots_max=4, attempt_timeout_ms=TIMEOUT_MS),
        monotonic_ns=loop_clock(),
        random=Random(1),
        on_fatal=errors.append,
    )
    try:
        yield executor
    finally:
        await executor.stop()
        await registry.stop()
    assert errors == []


def lease(ledger: MachineLedger, settings: HandlerSettings) -> LeaseGranted:
    registry: HandlerRegistry = build_registry([settings], run_blocking=run_directly)
    spec = registry.resolve_cleanup("rows", {"path": NAME})
    (outcome,) = ledger.apply(ledger.driver.acquiring(NAME, "h", 10_000, cleanup=spec))
    return accepted(outcome, LeaseGranted)


async def overtake(
    ledger: MachineLedger, settings: HandlerSettings, database: Path, gate: Gate, stack: AsyncExitStack
) -> None:
    """A leader's call is held up on its way, and the next leader cleans."""
    stack.callback(gate.opened.set)
    deposed = await stack.enter_async_context(leader("n1", ledger, settings))
    following = await stack.enter_async_context(leader("n2", ledger, settings))
    first = lease(ledger, settings).lease
    write(database, NAME, first.fencing_token)
    deposed.started_leading(1)
    ledger.apply(ledger.driver.releasing(first.id))
    ledger.advance(1)
    assert await asyncio.to_thread(gate.came.wait, 30), "the first leader's call has arrived"
    deposed.stopped_leading(1)

    ledger.advance(TIMEOUT_MS + MARGIN_MS + 1)
    following.started_leading(2)
    async with asyncio.timeout(20):
        while not isinstance(seen := ledger.driver.machine.resource("default", NAME), Tombstone):
            if seen is not None and seen.state is ResourceState.DUE:  # a claim is given its time
                ledger.advance(1_000)
            await asyncio.sleep(0.02)
    assert rows(database) == {}, "the second leader's call has deleted it"


@pytest.mark.parametrize("over", [over_http, over_grpc], ids=["http", "grpc"])
async def test_i5_late_call_spares_newly_leased_row(over: Over, tmp_path: Path) -> None:
    database, gate = tmp_path / "rows.db", Gate()
    ledger = MachineLedger(MachineDriver().begin())
    async with AsyncExitStack() as stack:
        settings = await stack.enter_async_context(over(database, gate))
        await overtake(ledger, settings, database, gate, stack)
        again = lease(ledger, settings).lease
        write(database, NAME, again.fencing_token)
        gate.opened.set()
        assert await asyncio.to_thread(gate.through.wait, 30), "the first call has been answered"
        assert rows(database) == {NAME: again.fencing_token}
        assert ledger.driver.resource(NAME).state is ResourceState.LIVE


@pytest.mark.parametrize("over", [over_http, over_grpc], ids=["http", "grpc"])
async def test_i5_embargo_blocks_lease_without_fencing(over: Over, tmp_path: Path) -> None:
    database, gate = tmp_path / "rows.db", Gate()
    ledger = MachineLedger(MachineDriver().begin())
    async with AsyncExitStack() as stack:
        settings = await stack.enter_async_context(over(database, gate))
        settings = replace(settings, options={**settings.options, "compares_tokens": False})
        await overtake(ledger, settings, database, gate, stack)
        why = refused(ledger.apply(ledger.driver.acquiring(NAME))[0], Reason.RESOURCE_BEING_CLEANED)
        assert EMBARGO_MS < why.retry_after_ms <= EMBARGO_MS + TIMEOUT_MS + MARGIN_MS + 1
        gate.opened.set()
        assert await asyncio.to_thread(gate.through.wait, 30), "the first call has been answered"
        ledger.advance(why.retry_after_ms)
        lease(ledger, settings)
