"""CleanupService.ListHistory: search the storage's record of how cleanups ended.

Invariant: the last page tells a period in which every matching cleanup was listed, and the gaps in it. The history
grows at one end and expires at the other, so its end is read before the first search, and its start after the last.
A grant for a part of the cluster gets a page token only if it has further rows, or the search runs out of time.
"""

import asyncio
import re

from garbagetruck.cluster.api import errors, pages
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.errors import StorageAbsent, StorageAway
from garbagetruck.cluster.gateway import HistoryCursor, HistorySource
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE
from garbagetruck.v1 import history_pb2

WALL_MS_MAX = 2**53
SEARCH_SHARE = 0.5
"""The share of a call's time after which its search ends with a page token, so that a long one makes progress."""
MAYBE_UNREPORTED = frozenset({history_pb2.HISTORY_OUTCOME_DELETED, history_pb2.HISTORY_OUTCOME_ALREADY_GONE})
NO_STORAGE = (
    "the history is kept in a storage, and this node has none; `garbagetruck cleanup list --state done` shows recent"
    " deletions without one, and `up --storage folder` or [storage] in the configuration sets one up"
)
_PLACE = re.compile(r"([0-9]{1,16}) (-?[0-9]{1,19}) (-?[0-9]{1,19})")
"""What a page token holds: the history's end at the first page, and the storage's cursor."""


async def list_history(call: Call, request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryResponse:
    size = pages.page_size(request.page_size)
    until_ms, after = _place(request)
    wanted = _checked(request)
    wanted.target = call.node.cleanups.normalize_search_target(wanted.target)
    if (history := call.node.history) is None:
        raise StorageAbsent(NO_STORAGE, advice="cleanup list --state done")
    await _require_namespace(call)
    try:
        async with asyncio.timeout(call.timeout_s):
            if after is None:
                until_ms = (await history.coverage(wanted)).history_until_wall_ms
            seen, next_after = await _search(call, history, wanted, after, size)
            response = await history.coverage(wanted)
    except TimeoutError:
        raise StorageAway("the storage did not answer in time; ask again, with a longer timeout") from None
    await call.node.budget.wait("lists")
    rows, _ = pages.fit(seen, lambda each: each[1], lambda _: 0, 0)
    if len(rows) < len(seen):
        next_after = seen[len(rows) - 1][0]
    response.rows.extend(rows)
    response.with_causes = True
    response.history_until_wall_ms = until_ms
    response.history_since_wall_ms = min(response.history_since_wall_ms, until_ms)  # it may have begun meanwhile
    response.limited_by_grant = not call.rights.sees(wanted.namespace, wanted.resource)
    if next_after is not None:
        response.next_page_token = pages.next_page_token(_timeless(request), "{} {} {}".format(until_ms, *next_after))
    return response


async def _search(
    call: Call, history: HistorySource, wanted: history_pb2.ListHistoryRequest, after: HistoryCursor | None, size: int
) -> tuple[list[tuple[HistoryCursor, history_pb2.HistoryRow]], HistoryCursor | None]:
    """The rows of one page, and where the next begins. As in `pages.read`, others' rows end no page."""
    sees_all = call.rights.sees("")
    time_s = asyncio.get_running_loop().time
    until_s = time_s() + SEARCH_SHARE * call.timeout_s
    seen: list[tuple[HistoryCursor, history_pb2.HistoryRow]] = []
    while True:
        found, after = await history.search(wanted, after, size if sees_all else size + 1, call.rights.sight)
        seen += found
        if len(seen) > size:
            return seen[:size], seen[size - 1][0]
        if sees_all or after is None or time_s() >= until_s:
            return seen, after
        await call.node.budget.wait("lists")


def _checked(request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryRequest:
    """The filters as the storage applies them. One that cannot match is refused: it would read as "not deleted"."""
    if request.all_namespaces and request.namespace:
        raise errors.invalid("namespace", "is given together with all_namespaces; give one of the two")
    for field in ("since_wall_ms", "until_wall_ms"):
        errors.require_range(field, getattr(request, field), WALL_MS_MAX)
    if 0 < request.until_wall_ms < request.since_wall_ms:
        raise errors.invalid("since_wall_ms", "is later than until_wall_ms; swap them")
    for position, number in enumerate(request.outcomes):
        if not number or number not in history_pb2.HistoryOutcome.values():
            raise errors.invalid(f"outcomes[{position}]", f"is {number}, which is no outcome that this version knows")
    for position, cause in enumerate(request.causes):
        if cause not in history_pb2.HistoryCause.values():
            raise errors.invalid(f"causes[{position}]", f"is {cause}, which is no cause that this version knows")
    wanted = _copy(request)
    if not request.all_namespaces:
        wanted.namespace = request.namespace or DEFAULT_NAMESPACE
    if MAYBE_UNREPORTED.intersection(request.outcomes):
        wanted.outcomes.append(history_pb2.HISTORY_OUTCOME_UNREPORTED)
    return wanted


async def _require_namespace(call: Call) -> None:
    """A mistyped namespace must not give an empty list. The history outlives a namespace, though."""
    try:
        await call.require_namespace()
    except errors.CallError:
        message = f"no namespace {call.namespace!r}; if it was deleted, search the history of all namespaces"
        raise errors.of_reason("NAMESPACE_NOT_FOUND", message, field="namespace", namespace=call.namespace) from None


def _place(request: history_pb2.ListHistoryRequest) -> tuple[int, HistoryCursor | None]:
    if not request.page_token:
        return 0, None
    if not (place := _PLACE.fullmatch(pages.page_after_name(_timeless(request), request.page_token))):
        raise errors.invalid("page_token", pages.NOT_OURS)
    return int(place[1]), (int(place[2]), int(place[3]))


def _timeless(request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryRequest:
    """A token is not bound to the period, since a bound such as "two hours ago" moves between two commands."""
    filters = _copy(request)
    filters.since_wall_ms = filters.until_wall_ms = 0
    return filters


def _copy(request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryRequest:
    return history_pb2.ListHistoryRequest.FromString(request.SerializeToString())
