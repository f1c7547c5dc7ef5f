"""CleanupService.ListHistory: searches the history of finished cleanups, which is kept in the storage.

Invariant: the last page reports a period for which every matching cleanup was listed, and any gaps in that period. New
rows arrive and old rows expire while the pages are read. So the end of the period is read before the first page is
searched, and its start is read after the last page.

A caller whose grant covers only part of the cluster gets a page token only if there are more rows that it may see, or
if the search ran out of time.
"""

import asyncio
import re
from collections.abc import Sequence

from garbagetruck.cluster.api import errors, owners, pages
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import values
from garbagetruck.cluster.errors import StorageAbsent, StorageAway
from garbagetruck.cluster.gateway import HistoryCursor, HistorySource
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE
from garbagetruck.v1 import history_pb2

WALL_MS_MAX = 2**53
SEARCH_SHARE = 0.5
"""The fraction of a call's timeout after which the search stops and returns a page token.

A long search thus makes progress over several calls, instead of timing out.
"""
MAYBE_UNREPORTED = frozenset({history_pb2.HISTORY_OUTCOME_DELETED, history_pb2.HISTORY_OUTCOME_ALREADY_GONE})
NO_STORAGE = (
    "the history is kept in a storage, and this node has none. To see recent deletions without a storage, run"
    " `cleanup list --state done`. To set up a storage, use `up --storage folder`, or [storage] in the"
    " configuration"
)
_TOKEN_POSITION = re.compile(r"([0-9]{1,16}) (-?[0-9]{1,19}) (-?[0-9]{1,19})")
"""Matches the position that is stored in a page token.

The position consists of the time at which the history ended when the first page was read, and the storage's cursor.
"""


async def list_history(call: Call, request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryResponse:
    size = pages.page_size(request.page_size)
    until_ms, after = _parse_page_token(request)
    wanted = _validate_and_normalize_filters(request)
    wanted.target = owners.normalize_search_text(call, wanted.target)
    named = values.list_possible_targets(call, request.target)
    if (history := call.node.history) is None:
        raise StorageAbsent(NO_STORAGE, advice="cleanup list --state done")
    await _require_namespace(call)
    try:
        async with asyncio.timeout(call.timeout_s):
            if after is None:
                until_ms = (await history.coverage(wanted)).history_until_wall_ms
            seen, next_after = await _search_page(call, history, wanted, named, after, size)
            response = await history.coverage(wanted)
    except TimeoutError:
        raise StorageAway("the storage did not answer in time; retry with a longer timeout") from None
    await call.node.budget.wait("lists")
    rows, _ = pages.build_messages_within_size_limit(seen, lambda each: each[1], lambda _: 0, 0)
    if len(rows) < len(seen):
        next_after = seen[len(rows) - 1][0]
    response.rows.extend(rows)
    response.with_causes = True
    response.history_until_wall_ms = until_ms
    # The history may have got its first row after `until_ms` was read. Never report a start later than `until_ms`.
    response.history_since_wall_ms = min(response.history_since_wall_ms, until_ms)
    response.limited_by_grant = not call.rights.may_see(wanted.namespace, wanted.resource)
    if next_after is not None:
        response.next_page_token = pages.next_page_token(
            _without_time_range(request), "{} {} {}".format(until_ms, *next_after)
        )
    return response


async def _search_page(
    call: Call,
    history: HistorySource,
    wanted: history_pb2.ListHistoryRequest,
    named: Sequence[str],
    after: HistoryCursor | None,
    size: int,
) -> tuple[list[tuple[HistoryCursor, history_pb2.HistoryRow]], HistoryCursor | None]:
    """Return the rows of one page with their cursors, and the cursor after which the next page begins.

    As in `pages.read_page`, rows that the caller may not see do not count toward the page size. `named` has the
    targets that the searched text may name as the value of a row.
    """
    sees_all = call.rights.may_see("")
    time_s = asyncio.get_running_loop().time
    until_s = time_s() + SEARCH_SHARE * call.timeout_s
    seen: list[tuple[HistoryCursor, history_pb2.HistoryRow]] = []
    rows_max = size if sees_all else size + 1
    while True:
        found, after = await history.search(wanted, after, rows_max, call.rights.effective_grant, named)
        seen += found
        if len(seen) > size:
            return seen[:size], seen[size - 1][0]
        if sees_all or after is None or time_s() >= until_s:
            return seen, after
        await call.node.budget.wait("lists")


def _validate_and_normalize_filters(request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryRequest:
    """Validate the request's filters, and return them in the form that the storage applies.

    A filter that can never match is refused, because an empty result would wrongly suggest that nothing was deleted.
    """
    if request.all_namespaces and request.namespace:
        raise errors.invalid("namespace", "is given together with all_namespaces; give one of the two")
    for field in ("since_wall_ms", "until_wall_ms"):
        errors.require_range(field, getattr(request, field), WALL_MS_MAX)
    if 0 < request.until_wall_ms < request.since_wall_ms:
        raise errors.invalid("since_wall_ms", "is later than until_wall_ms; swap them")
    for position, number in enumerate(request.outcomes):
        if not number or number not in history_pb2.HistoryOutcome.values():
            raise errors.invalid(
                f"outcomes[{position}]", f"is {number}, which is not an outcome that this version knows"
            )
    for position, cause in enumerate(request.causes):
        if cause not in history_pb2.HistoryCause.values():
            raise errors.invalid(f"causes[{position}]", f"is {cause}, which is not a cause that this version knows")
    wanted = _copy_request(request)
    if not request.all_namespaces:
        wanted.namespace = request.namespace or DEFAULT_NAMESPACE
    if MAYBE_UNREPORTED.intersection(request.outcomes):
        wanted.outcomes.append(history_pb2.HISTORY_OUTCOME_UNREPORTED)
    return wanted


async def _require_namespace(call: Call) -> None:
    """Raise `CallError` if the namespace does not exist, so that a typo does not return an empty list.

    The history of a deleted namespace remains, so the error explains how to search it.
    """
    try:
        await call.require_namespace()
    except errors.CallError:
        message = f"no namespace {call.namespace!r}; if it was deleted, search the history of all namespaces"
        raise errors.from_reason("NAMESPACE_NOT_FOUND", message, field="namespace", namespace=call.namespace) from None


def _parse_page_token(request: history_pb2.ListHistoryRequest) -> tuple[int, HistoryCursor | None]:
    """Return the history's end time and the storage's cursor from the page token, or (0, None) for the first page."""
    if not request.page_token:
        return 0, None
    if not (
        place := _TOKEN_POSITION.fullmatch(
            pages.parse_name_page_token(_without_time_range(request), request.page_token)
        )
    ):
        raise errors.invalid("page_token", pages.NOT_OURS)
    return int(place[1]), (int(place[2]), int(place[3]))


def _without_time_range(request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryRequest:
    """Return a copy of the request without its time range, for making and checking page tokens.

    A token must not depend on the time range, because a bound such as "two hours ago" changes between two commands.
    """
    filters = _copy_request(request)
    filters.since_wall_ms = filters.until_wall_ms = 0
    return filters


def _copy_request(request: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryRequest:
    return history_pb2.ListHistoryRequest.FromString(request.SerializeToString())
