"""EventService: watch and list."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial

from garbagetruck.cluster.api import errors, pages, translate
from garbagetruck.cluster.api.call import STALE, Call
from garbagetruck.cluster.api.cleanup import namespace_or_all
from garbagetruck.cluster.machine.model import Event
from garbagetruck.cluster.machine.queries import EventsGone
from garbagetruck.v1 import event_pb2


class EncodedResponse:
    """A `WatchResponse` whose events are encoded already. Protobuf reads concatenated messages as one."""

    def __init__(self, events: bytes, next_index: int) -> None:
        self._events = events
        self._rest = event_pb2.WatchResponse(next_index=next_index)
        self.header = self._rest.header

    def SerializeToString(self) -> bytes:  # noqa: N802 - protobuf's name
        return self._rest.SerializeToString() + self._events


async def watch(call: Call, request: event_pb2.WatchRequest) -> AsyncIterator[EncodedResponse]:
    """A watch keeps only an index between responses. A reader that falls behind the ring of events gets an error."""
    wanted = _filter(call, request)
    namespace = namespace_or_all(request)
    rights = call.rights
    feed = call.node.feed
    if namespace:
        await call.require_namespace()
    elif not call.node.machine.cluster_id:  # for an empty node, "from now on" would mean from the first event
        await call.read()
    index = request.from_index - 1 if request.from_index else call.node.machine.event_index
    asked = (namespace, request.resource, frozenset(request.types))
    loop = asyncio.get_running_loop()
    silent_until = loop.time()  # the first response is sent at once, even if it is empty
    with feed.cursor(namespace, request.resource, index) as cursor:
        while True:
            await call.read_in_turn(STALE, "watches")
            if rights.checked:
                rights.identify(is_use=False)  # a watch keeps its connection when its client gets a new certificate
                rights.need_method(request)
            try:
                events = feed.read(cursor, wanted, (asked, rights.sight))
            except EventsGone as gone:
                raise errors.of_reason(
                    "EVENT_INDEX_TOO_OLD",
                    f"events before index {gone.oldest_index} are gone; read the state anew, then watch from there",
                    field="from_index",
                    oldest_index=str(gone.oldest_index),
                ) from gone
            if events or loop.time() >= silent_until:
                yield EncodedResponse(events, cursor.after + 1)
                silent_until = loop.time() + call.node.limits.watch_idle_ms_max / 1_000
            await feed.wait(cursor, silent_until)


async def list_events(call: Call, request: event_pb2.ListEventsRequest) -> event_pb2.ListEventsResponse:
    size = pages.page_size(request.page_size)
    before = pages.page_after(request, request.page_token)
    wanted = _filter(call, request)
    actor = request.actor
    await call.require_namespace()
    machine = (await call.read_in_turn(request.consistency)).machine
    events, before = await pages.read(
        call,
        "",
        partial(machine.events_before, matches=lambda each: wanted(each) and actor in ("", each.holder)),
        lambda each: translate.event_message(each, machine),
        lambda each: each.index,
        after=before,
        size=size,
    )
    return event_pb2.ListEventsResponse(events=events, next_page_token=pages.next_page_token(request, before))


def _filter(call: Call, request: event_pb2.WatchRequest | event_pb2.ListEventsRequest) -> Callable[[Event], bool]:
    types = translate.event_types(request.types)
    namespace = namespace_or_all(request)
    resource = request.resource
    return lambda each: (
        namespace in ("", each.namespace)
        and resource in ("", each.resource)
        and (not types or each.type in types)
        and call.rights.sees_event(each)
    )
