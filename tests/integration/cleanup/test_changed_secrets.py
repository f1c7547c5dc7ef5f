"""Secrets that change in their files while a node runs: from the configuration to what the service is sent."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from garbagetruck.cluster.cleanup.adapters import registry_of
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import CleanupResult, Handler, Verdict
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.certificates import HOST, serving, write_certificates
from tests.integration.cleanup.grpc_service import GrpcService
from tests.integration.cleanup.http_service import Service
from tests.support.configuration import MINIMAL

ROW = {"path": "rows/42"}


@pytest.fixture(autouse=True)
def look_each_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("garbagetruck.cluster.cleanup.wrappers.CHECK_EVERY_S", 0)


@asynccontextmanager
async def configured(folder: Path, table: str) -> AsyncIterator[Handler]:
    """The handler `index` as a node has it."""
    (folder / "node.toml").write_text(f'{MINIMAL}[handlers.index]\nallow_addresses = ["127.0.0.1"]\n{table}')
    settings = load_settings(folder / "node.toml", {}).settings
    registry = registry_of(settings, run_blocking=run_directly, make_thread=threading.Thread)
    await registry.start()
    try:
        found = registry.find("index")
        assert found is not None
        yield found.handler
    finally:
        await registry.stop()


async def test_changed_token_is_sent_on_next_attempt(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("Bearer one\n")
    arrived, release = asyncio.Event(), asyncio.Event()

    async def wait(_request: web.Request) -> web.StreamResponse:
        arrived.set()
        await release.wait()
        return web.Response(status=204)

    async with Service().served() as service:
        table = f'kind = "http"\nbase_url = "{service.url}"\nheaders = {{ Authorization = {{ file = "{token}" }} }}'
        async with configured(tmp_path, table) as handler:
            plain, service.answer = service.answer, wait
            under_way = asyncio.create_task(handler.clean(call_of(handler, ROW)))
            await arrived.wait()
            service.answer = plain
            for text in ("Bearer two\n", "", "Bearer three\n"):  # in between it is being written
                token.write_text(text)
                assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
            release.set()
            assert await under_way == CleanupResult.done(), "it ends as it began"
    sent = [each.headers["Authorization"] for each in service.requests]
    assert sent == ["Bearer one", "Bearer two", "Bearer two", "Bearer three"]


async def test_a_grpc_service_is_sent_the_changed_token_too(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("one")
    async with GrpcService().served() as service:
        table = f'kind = "grpc"\naddress = "{service.address}"\ninsecure_plaintext = true\nmetadata = {{ key = {{ file = "{token}" }} }}'
        async with configured(tmp_path, table) as handler:
            for text in ("one", "two"):
                token.write_text(text)
                assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
    assert [each["key"] for each in service.metadata] == ["one", "two"]


async def test_certificates_are_read_again_when_they_change(tmp_path: Path) -> None:
    made = write_certificates(tmp_path / "certificates")
    authority = tmp_path / "authority.pem"
    authority.write_bytes((made / "stranger.pem").read_bytes())
    async with Service(serving(made, "index")).served() as service:
        tls = f'tls = {{ authority = "{authority}", server_name = "{HOST}" }}'
        async with configured(tmp_path, f'kind = "http"\nbase_url = "{service.url}"\n{tls}') as handler:
            assert (await handler.clean(call_of(handler, ROW))).verdict is Verdict.FAILED
            authority.write_bytes((made / "ca.pem").read_bytes())
            assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
