"""Which watches fall out of the ring of events while they wait for their turn."""

import asyncio

from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.operations import SetBounds
from garbagetruck.v1 import event_pb2
from tests.unit.api.stand import refusal
from tests.unit.api.watching import acquire, events_until


async def delayed_watch(api, names):
    """A watch of "quiet" that gets its first turn after these resources were leased. The ring holds five events."""
    api.gateway.apply(SetBounds(Bounds(events_max=5)))
    in_line, turn = asyncio.Event(), asyncio.Event()

    async def wait(_line):
        in_line.set()
        await turn.wait()

    api.backend.budget.wait = wait
    watch = api.events.Watch(event_pb2.WatchRequest(resource="quiet"))
    await in_line.wait()
    for name in names:
        await acquire(api, name)
    turn.set()
    return watch


async def test_unrelated_events_do_not_end_watch(api):
    watch = await delayed_watch(api, "abcdefgh")
    assert not (await watch.read()).events
    await acquire(api, "quiet")
    assert len(await events_until(watch, "quiet")) == 1
    watch.cancel()


async def test_watch_gets_event_after_many_unrelated(api):
    watch = await delayed_watch(api, [*"abcdefgh", "quiet", "z"])
    assert len(await events_until(watch, "quiet")) == 1
    watch.cancel()


async def test_watch_that_missed_event_fails_as_too_old(api):
    watch = await delayed_watch(api, ["quiet", *"abcdefgh", "quiet"])
    assert (await refusal(watch)).reason == "EVENT_INDEX_TOO_OLD"
