"""EventService: streams new events, and lists past events."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial

from garbagetruck.cluster.api import errors, pages, translate
from garbagetruck.cluster.api.call import STALE, Call
from garbagetruck.cluster.api.cleanup import selected_namespace_filter
from garbagetruck.cluster.machine.reads import EventsGone
from garbagetruck.cluster.machine.records import Event
from garbagetruck.v1 import event_pb2


class EncodedResponse:
    """A substitute for `WatchResponse` whose events are already serialized.

    The parts can simply be concatenated, because protobuf parses concatenated messages as one merged message.
    """

    def __init__(self, events: bytes, next_index: int) -> None:
        self._events = events
        self._rest = event_pb2.WatchResponse(next_index=next_index)
        self.header = self._rest.header

    def SerializeToString(self) -> bytes:  # noqa: N802 - protobuf's name
        return self._rest.SerializeToString() + self._events


async def watch(call: Call, request: event_pb2.WatchRequest) -> AsyncIterator[EncodedResponse]:
    """Stream the events that match the request's filters.

    Events are not buffered for each watch, which only remembers its position. If the client falls so far behind that
    its next event has left the node's ring buffer, the call fails.
    """
    wanted = _build_event_filter(call, request)
    namespace = selected_namespace_filter(request)
    rights = call.rights
    feed = call.node.feed
    if namespace:
        await call.require_namespace()
    elif not call.node.machine.cluster_id:
        # An empty node must catch up first. Otherwise a watch for new events would start at the very first event.
        await call.read()
    if not request.from_index:
        await call.catch_up()  # The events that a starting node replays are not new.
    index = request.from_index - 1 if request.from_index else call.node.machine.event_index
    filter_key = (namespace, request.resource, frozenset(request.types))
    loop = asyncio.get_running_loop()
    next_heartbeat_s = loop.time()  # The first response is sent immediately, even if it is empty.
    with feed.cursor(namespace, request.resource, index) as cursor:
        while True:
            await call.read_for_expensive_query(STALE, "watches")
            if rights.checked:
                # Do not record this check as a use of the client's certificate. A watch stays on its old connection
                # after the client has renewed the certificate, so it does not show that the old one is still needed.
                rights.identify(is_use=False)
                rights.check_method_access(request)
            try:
                events = feed.read(cursor, wanted, (filter_key, rights.effective_grant))
            except EventsGone as gone:
                raise errors.from_reason(
                    "EVENT_INDEX_TOO_OLD",
                    f"events before index {gone.oldest_index} are no longer available;"
                    " read the current state, then watch from there",
                    field="from_index",
                    oldest_index=str(gone.oldest_index),
                ) from gone
            if events or loop.time() >= next_heartbeat_s:
                yield EncodedResponse(events, cursor.after + 1)
                next_heartbeat_s = loop.time() + call.node.limits.watch_idle_ms_max / 1_000
            await feed.wait(cursor, next_heartbeat_s)


async def list_events(call: Call, request: event_pb2.ListEventsRequest) -> event_pb2.ListEventsResponse:
    size = pages.page_size(request.page_size)
    before = pages.parse_numeric_page_token(request, request.page_token)
    wanted = _build_event_filter(call, request)
    actor = request.actor
    await call.require_namespace()
    machine = (await call.read_for_expensive_query(request.consistency)).machine
    events, before = await pages.read_page(
        call,
        "",
        partial(machine.events_before, matches=lambda each: wanted(each) and actor in ("", each.holder)),
        lambda each: translate.event_message(each, machine),
        lambda each: each.index,
        after=before,
        size=size,
    )
    return event_pb2.ListEventsResponse(events=events, next_page_token=pages.next_page_token(request, before))


def _build_event_filter(
    call: Call, request: event_pb2.WatchRequest | event_pb2.ListEventsRequest
) -> Callable[[Event], bool]:
    """Return a predicate for the events that match the request's filters, and that the caller may see."""
    types = translate.parse_event_types(request.types)
    namespace = selected_namespace_filter(request)
    resource = request.resource
    return lambda each: (
        namespace in ("", each.namespace)
        and resource in ("", each.resource)
        and (not types or each.type in types)
        and call.rights.may_see_event(each)
    )
