"""The HTTP port: metrics, probes, TLS, and the bounds of its connections."""

import asyncio
import json
import re
import shutil
import ssl
from contextlib import ExitStack, suppress
from itertools import islice
from types import SimpleNamespace

import pytest
import uvloop
from aiohttp import web

from garbagetruck.cluster.access.issuing import ensure_loopback_certificates
from garbagetruck.cluster.observe import listener
from tests.unit.observe.site import Site, served

UNFINISHED_BODY = b"POST /login HTTP/1.1\r\nHost: localhost\r\nSec-Fetch-Site: none\r\nContent-Length: 9\r\n\r\n"
UNFINISHED = (b"", b"GET /li", b"\x16\x03", UNFINISHED_BODY)


@pytest.fixture
def tls(tmp_path):
    ensure_loopback_certificates(tmp_path, clients=[])
    return tmp_path / "api-localhost.pem", tmp_path / "api-localhost.key"


async def test_metrics_are_prometheus_text_or_openmetrics(site):
    page = await site.get("/metrics")
    assert page.headers["Content-Type"].startswith("text/plain; version=")
    assert "\nprocess_resident_memory_bytes " in page.body
    page = await site.get("/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"})
    assert page.headers["Content-Type"].startswith("application/openmetrics-text")
    assert page.body.endswith("# EOF\n")


async def test_go_status_code_spelling_is_opt_in(site):
    spellings = {"OK": "OK", "NOT_FOUND": "NotFound", "CANCELLED": "Canceled"}
    for code in spellings:
        site.metrics.calls.create_method_observer("S", "M", "unary").record_call_finished(code, 0)
    for path, codes in ("/metrics?grpc_code=go", spellings.values()), ("/metrics", spellings):
        assert re.findall(r'grpc_code="(\w+)"', (await site.get(path)).body) == list(codes)


async def test_a_node_without_a_leader_is_alive_and_not_ready(site):
    assert (await site.get("/readyz")).status == 200
    site.facts = {"leader_id": "", "not_ready": ("no leader is known",)}
    assert (await site.get("/livez")).status == 200
    page = await site.get("/readyz")
    assert page.status == 503
    assert json.loads(page.body) == {
        "ready": False,
        "reasons": ["no leader is known"],
        "commit_index": 42,
        "applied_index": 40,
    }


async def test_busy_port_or_missing_certificate_fails_start(site, tmp_path):
    with pytest.raises(OSError, match="address already in use"):
        await Site(site.api, address=("127.0.0.1", site.port)).server.start()
    with pytest.raises(OSError, match=r"TLS certificate .*missing"):
        await Site(site.api, tls=(tmp_path / "missing", tmp_path / "key")).server.start()


async def test_tls_redirects_pages_and_reloads_certificate(tls, tmp_path):
    async with served(tls=tls, console_needs_tls=True) as site:
        assert (await site.get("/readyz", allow_redirects=False)).status == 200
        moved = await site.get("/events?ns=a", allow_redirects=False)
        assert moved.headers["Location"] == f"https://127.0.0.1:{site.port}/events?ns=a"
        ensure_loopback_certificates(tmp_path / "new", clients=[])
        for replaced, authority in zip(tls, ("api-ca.pem", "new/api-ca.pem"), strict=True):  # half a pair is ignored
            shutil.copy(tmp_path / "new" / replaced.name, replaced)
            assert "All well" in (await site.get("/", ssl=ssl.create_default_context(cafile=tmp_path / authority))).text


async def connect(site, stack, sent):
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    stack.callback(writer.close)
    writer.write(sent)
    return reader


async def is_cut(reader):
    with suppress(ConnectionResetError):
        return await reader.read() == b""
    return True


@pytest.mark.parametrize("sent", UNFINISHED)
def test_unfinished_requests_do_not_block_probe(tls, monkeypatch, sent):
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 4)
    monkeypatch.setattr(listener, "CONNECTION_S_MAX", 3_600)
    monkeypatch.setattr(listener, "ROOM_WAIT_S", 3_600)

    async def flood():
        async with served(tls=tls if sent.startswith(b"\x16") else None) as site:
            with ExitStack() as stack:
                cut = [asyncio.create_task(is_cut(await connect(site, stack, sent))) for _ in range(20)]
                assert (await site.get("/livez")).status == 200
                for each in islice(asyncio.as_completed(cut), 17):
                    assert await each

    uvloop.run(flood())  # the loop that nodes run


async def test_oldest_busy_connection_gives_way(monkeypatch):
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(listener, "ROOM_WAIT_S", 0.01)
    asked, app = asyncio.Semaphore(0), web.Application()

    async def hang(_request):
        asked.release()
        await asyncio.Event().wait()

    app.router.add_get("/", hang)
    port = listener.Listener(app, None)
    site = SimpleNamespace(port=await port.start("127.0.0.1", 0))
    with ExitStack() as stack:
        connections = []
        for _ in range(3):
            connections.append(await connect(site, stack, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"))
            await asked.acquire()
        assert await is_cut(connections[0])
    await port.stop()


async def test_connection_is_closed_after_time_limit(site, monkeypatch):
    monkeypatch.setattr(listener, "CONNECTION_S_MAX", 0.05)
    with ExitStack() as stack:
        for sent in UNFINISHED:
            assert await is_cut(await connect(site, stack, sent))
