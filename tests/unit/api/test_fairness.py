"""Batches, watches and idle connections do not take what renewals and other clients need."""

import asyncio
from unittest.mock import Mock

import pytest

from garbagetruck.cluster.api import call, translate
from garbagetruck.cluster.api.call import ApiLimits
from tests.support.waiting import eventually
from tests.unit.api.callers import Caller
from tests.unit.api.stand import refusal, stand


def items(count, **more):
    return [{"resource": f"r{n}", "holder": "h", "ttl_ms": 60_000, **more} for n in range(count)]


async def test_renewals_bypass_call_and_stream_limits():
    async with stand(ApiLimits(calls_max=1, streams_max=1)) as api:
        caller = Caller(api.channel, "h")
        lease, watch = await caller.acquire("a"), caller.start("Watch")
        await watch.read()
        api.gateway.blocked = blocked = asyncio.Event()
        waiting = asyncio.create_task(caller.acquire("b"))
        await api.gateway.asked(2)
        api.gateway.blocked = None
        assert await caller.reason("GetStatus") == await caller.reason("Watch") == "OVERLOADED"
        assert (await caller("Renew", lease_id=lease.id)).remaining_ms
        assert (await caller("KeepAlive", lease_ids=[lease.id])).remaining_ms == [60_000]
        blocked.set()
        await waiting


async def test_overloaded_batch_is_refused_before_any_work(monkeypatch):
    monkeypatch.setattr(call, "BATCHED_ITEMS_MAX", 100)
    async with stand(ApiLimits(timeout_ms=50)) as api:
        caller, api.backend.draw_id = Caller(api.channel), Mock(wraps=api.backend.draw_id)
        api.gateway.blocked = asyncio.Event()
        first = caller.start("BatchAcquire", items=items(100))
        await api.gateway.asked(1)
        assert (await refusal(caller("BatchAcquire", items=items(100)))).reason == "OVERLOADED"
        assert api.backend.draw_id.call_count == 100
        api.gateway.blocked.set()
        await first
        await caller("BatchAcquire", items=items(100))


async def test_batch_response_omits_labels_to_fit(api):
    labels = {f"{n:064}": "v" * 256 for n in range(32)}
    answer = await Caller(api.channel)("BatchAcquire", items=items(398, labels=labels))
    assert len({each.lease.id for each in answer.results}) == 398
    assert not answer.results[0].lease.labels


async def test_event_is_encoded_once_for_matching_watchers(monkeypatch):
    monkeypatch.setattr(translate, "event_message", Mock(wraps=translate.event_message))
    async with stand(ApiLimits(watch_idle_ms_max=600_000)) as api:
        caller, api.backend.feed.wait = Caller(api.channel, "h"), Mock(wraps=api.backend.feed.wait)
        watches = [caller.start("Watch", resource="quiet", all_namespaces=n % 2 == 0) for n in range(10)]
        await asyncio.gather(*(each.read() for each in watches))
        await eventually(lambda: api.backend.feed.wait.call_count == 10)
        for n in range(5):
            await caller.acquire(f"r{n}")
        assert api.backend.feed.wait.call_count == 10
        await caller.acquire("quiet")
        assert [len((await each.read()).events) for each in watches] == [1] * 10
        assert translate.event_message.call_count == 1


async def test_silent_connection_is_closed():
    async with stand(ApiLimits(handshake_ms_max=100)) as api:
        reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
        await asyncio.wait_for(reader.read(), 25)
        assert reader.at_eof()
        writer.close()


@pytest.mark.long
async def test_an_idle_client_may_ping(api):
    def frame(kind, flags=0, payload=b""):
        return len(payload).to_bytes(3) + bytes([kind, flags, 0, 0, 0, 0]) + payload

    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4))
    await reader.readuntil(frame(4, 1))
    writer.write(frame(4, 1))
    for number in range(5):
        await asyncio.sleep(5 if number else 0)
        writer.write(frame(6, 0, number.to_bytes(8)))
        assert b"too_many_pings" not in await reader.readuntil(frame(6, 1, number.to_bytes(8)))
    writer.close()
