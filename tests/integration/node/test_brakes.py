"""A whole node whose handlers fail or are missing: what its status, its metrics and its page say."""

import asyncio
import socket

import aiohttp
import pytest

import garbagetruck
from garbagetruck.client.records.overview import CleanupSettings, CleanupStatus
from garbagetruck.cluster.machine.records import CleanupSpec, EventType
from garbagetruck.cluster.machine.records.operations import AcquireLease, ReleaseLeases
from garbagetruck.cluster.node.running import ServerNode
from tests.support.one_node import Place, http_handler, prepared, running


async def status_until(truck: garbagetruck.Truck, field: str) -> CleanupStatus:
    """The status, once the given part of it is not empty."""
    async with asyncio.timeout(30):
        while True:
            shown = (await truck.status()).cleanup
            if getattr(shown, field):
                return shown
            await asyncio.sleep(0.05)


async def page(place: Place, path: str) -> str:
    async with (
        aiohttp.ClientSession() as http,
        http.get(f"http://127.0.0.1:{place.base_port + 101}{path}") as answer,
    ):
        return await answer.text()


async def orphan(node: ServerNode, name: str, handler: str) -> None:
    """As if a node with other handlers had accepted it."""
    entered_ms = node.core.clock.now_ms()
    spec = CleanupSpec(handler, (("path", name),), f"{handler}:/{name}")
    acquire = AcquireLease(entered_ms, "default", "", f"lease-{name}", name, "h", 60_000, cleanup=spec)
    release = ReleaseLeases(entered_ms, "default", (f"lease-{name}",))
    await node.core.queue.submit((acquire, release), timeout_s=5)


@pytest.mark.long
async def test_unknown_handler_is_reported_without_attempts(
    place: Place,
) -> None:
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        for number in range(3):
            await orphan(node, f"r{number}", "elsewhere")
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            shown = await status_until(truck, "unknown_handlers")
            status = await truck.status()
        assert list(shown.unknown_handlers) == ["elsewhere"]
        assert not status.healthy
        assert any("'elsewhere'" in warning for warning in status.warnings)
        assert "garbagetruck_cleanups_of_unknown_handlers" in await page(place, "/metrics")
        assert "elsewhere" in await page(place, "/")
        resource = node.core.machine.resource("default", "r0")
        assert getattr(resource, "claims", None) == 0
    assert place.died == []


@pytest.mark.long
async def test_breaker_opens_on_outage_and_closes_on_request(tmp_path, request):
    down = socket.socket()
    request.addfinalizer(down.close)
    down.bind(("127.0.0.1", 0))
    more = tmp_path / "more.toml"
    more.write_text(http_handler(f"http://127.0.0.1:{down.getsockname()[1]}"))
    place = prepared(tmp_path / "cluster", handlers=more)
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            await truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
            for number in range(30):
                lease = await truck.acquire(
                    f"row/{number}",
                    holder="h",
                    ttl=60.0,
                    cleanup=garbagetruck.Cleanup("index", path=f"rows/{number}"),
                )
                await truck.release(lease.id)
            shown = await status_until(truck, "breakers")
            (breaker,) = shown.breakers
            assert breaker.handler == "index"
            assert "attempts within 60000 ms failed" in breaker.reason
            assert "garbagetruck_breakers_open 1.0" in await page(place, "/metrics")
            assert "the breaker of handler index is open" in await page(place, "/")
            await truck.cleanups.close_breaker("index", reason="it was meant to be down")
        machine = node.core.machine
        kinds = [each.type for each in machine.events_after(0, 100_000)]
        assert kinds.index(EventType.BREAKER_OPENED) < kinds.index(EventType.BREAKER_CLOSED)
        assert machine.summary().dead_letter == 0
    assert place.died == []
