"""The console's read-only history page, and the lists of finished cleanups that other pages show.

The rows come from one of two sources. The history is the long-term log in the backup storage. The record of recent
deletions is part of the cluster's state, and is the fallback if the history cannot be read.

Invariant: each list states which period it covers, so that an empty result is never mistaken for "not deleted". A list
that falls back to the record of recent deletions also states why.
"""

import asyncio
import datetime as dt
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from garbagetruck.base import history as words
from garbagetruck.base.moments import MomentError, parse_moment
from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.api.pages import next_page_token
from garbagetruck.cluster.observe.console.rendering import build_url, format_enum_field, format_timestamp
from garbagetruck.cluster.observe.console.visit import ANSWER_WAIT_S, ROWS_MAX, Context, ListPart, Visit
from garbagetruck.v1 import cleanup_pb2, event_pb2, history_pb2, resource_pb2

SEARCH_S_MAX = 5.0
GLANCE_S_MAX = 0.5
"""The time budget for a history search on pages other than the history page."""
LABELS = {
    "target": "Path contains",
    "name_prefix": "Name begins with",
    "resource": "Whole name",
    "namespace": "Namespace",
    "outcome": "Outcome",
    "since": "Since",
    "until": "Until",
    "page_token": "The link to this page",
}
"""The search form's label for each request field that a validation error can refer to."""
STORAGE_FAILURES = ("STORAGE_ABSENT", "STORAGE_AWAY", "STORAGE_REFUSED")
NOT_RECORDING = (
    "The history has recorded nothing yet; if this persists, check the setting storage.history_retention and the "
    "cluster's warnings"
)
CLEANED = (resource_pb2.RESOURCE_STATE_CLEANED,)
OUTCOMES = {
    event_pb2.CLEANUP_OUTCOME_DELETED: history_pb2.HISTORY_OUTCOME_DELETED,
    event_pb2.CLEANUP_OUTCOME_ALREADY_GONE: history_pb2.HISTORY_OUTCOME_ALREADY_GONE,
    event_pb2.CLEANUP_OUTCOME_SETTLED: history_pb2.HISTORY_OUTCOME_SETTLED,
    event_pb2.CLEANUP_OUTCOME_KEPT: history_pb2.HISTORY_OUTCOME_KEPT,
}
REFERENCED = history_pb2.HISTORY_CAUSE_REFERENCED
OUTCOME_FILTERS: dict[str, Context] = {
    "deleted": {"outcomes": [history_pb2.HISTORY_OUTCOME_DELETED]},
    "already_gone": {"outcomes": [history_pb2.HISTORY_OUTCOME_ALREADY_GONE]},
    "unreported": {"outcomes": [history_pb2.HISTORY_OUTCOME_UNREPORTED]},
    "settled": {"outcomes": [history_pb2.HISTORY_OUTCOME_SETTLED]},
    "abandoned": {"outcomes": [history_pb2.HISTORY_OUTCOME_ABANDONED]},
    "kept": {
        "outcomes": [history_pb2.HISTORY_OUTCOME_KEPT],
        "causes": [each for each in history_pb2.HistoryCause.values() if each != REFERENCED],
    },
    words.SPARED: {"outcomes": [history_pb2.HISTORY_OUTCOME_KEPT], "causes": [REFERENCED]},
}
"""The fields of `ListHistoryRequest` for each choice of the form's outcome."""
RECENT_OUTCOMES = {
    history_pb2.HISTORY_OUTCOME_DELETED: [event_pb2.CLEANUP_OUTCOME_DELETED, event_pb2.CLEANUP_OUTCOME_UNSPECIFIED],
    history_pb2.HISTORY_OUTCOME_ALREADY_GONE: [
        event_pb2.CLEANUP_OUTCOME_ALREADY_GONE,
        event_pb2.CLEANUP_OUTCOME_UNSPECIFIED,
    ],
    history_pb2.HISTORY_OUTCOME_UNREPORTED: [event_pb2.CLEANUP_OUTCOME_UNSPECIFIED],
    history_pb2.HISTORY_OUTCOME_SETTLED: [event_pb2.CLEANUP_OUTCOME_SETTLED],
}
"""The filter of the recent deletions for each outcome that they have. An unreported one may be either of the first."""


@dataclass(frozen=True, slots=True)
class FinishedCleanups:
    """A page of finished cleanups, from the history or from the cluster's record of recent deletions."""

    part: ListPart
    rows: list[history_pb2.HistoryRow]
    is_from_history: bool = True
    """True if the rows come from the history in the backup storage.

    False if they come from the cluster's own list of recent deletions, which has no causes, sizes or keeps.
    """
    failure: str = ""
    """The reason why the history could not be read. Empty if it was read, or if the node has no backup storage."""
    is_latest_first: bool = True

    @property
    def next_page_query(self) -> dict[str, str]:
        """The query parameter for the URL of the next page. Its name identifies the source of the rows."""
        parameter = "after" if self.is_from_history else "later"
        _, _, page_token = self.part.more.partition(":")
        return {parameter: page_token}

    def describe_gaps(self) -> list[str]:
        """Describe each period in which the history may be incomplete."""
        gaps = self.part.answer.gaps if self.is_from_history else ()
        return [
            words.describe_gap(each.since_wall_ms, each.until_wall_ms, each.reason, format_timestamp) for each in gaps
        ]

    def describe_coverage(self) -> Iterator[str]:
        """Yield sentences that state which period the list covers, and whether the visitor's grant hides any rows."""
        answer = self.part.answer
        if self.is_from_history:
            yield words.describe_coverage(answer.history_since_wall_ms, answer.history_until_wall_ms, format_timestamp)
            if answer.limited_by_grant:
                yield words.LIMITED_BY_GRANT
        elif self.is_latest_first:
            yield "These are only the latest deletions. To find earlier ones, enter a search text or a period."
        elif answer.record_since_wall_ms:
            yield f"Deletions before {format_timestamp(answer.record_since_wall_ms + 999)} are not on record."
        elif answer.record_since_ms:
            yield "Older deletions are not on record, and the start of the record is unknown."
        else:
            yield "No deletions are on record."

    def describe_totals(self) -> Iterator[str]:
        """Return sentences that sum up the rows' outcomes and sizes. Only rows from the history are counted."""
        sums = words.Sums()
        for each in self.rows if self.is_from_history else ():
            size = each.removed_bytes if each.HasField("removed_bytes") else None
            outcome = words.name_outcome(format_enum_field(each, "outcome"), format_enum_field(each, "cause"))
            sums.add(outcome, size, is_trashed=bool(each.trash_until_wall_ms))
        return sums.format_summary()


async def history(visit: Visit) -> Context:
    """Fetch the history page: the finished cleanups that match the search form, or the form's validation error."""
    texts = {each: visit.get(each).strip() for each in ("ns", "target", "prefix", "outcome")}
    texts["resource"] = visit.get("resource")
    try:
        since_ms, until_ms = _parse_period(visit)
        filters: Context = {"target": texts["target"], "name_prefix": texts["prefix"], "resource": texts["resource"]}
        filters |= {"since_wall_ms": since_ms, "until_wall_ms": until_ms}
        filters |= _parse_outcome(texts["outcome"])
        found = await _search_finished_cleanups(visit, texts["ns"], filters)
    except CallError as error:
        if error.field not in LABELS:
            raise
        problem = error.message.removeprefix(f"{error.field}: ")
        return {"outcomes": OUTCOME_FILTERS, "problem": f"{LABELS[error.field]}: {problem}"}
    period = {name: format_timestamp(at_ms) for name, at_ms in (("since", since_ms), ("until", until_ms)) if at_ms}
    return {
        "found": found,
        "outcomes": OUTCOME_FILTERS,
        "period": period,
        "hints": words.suggest_search_tips(texts["target"]),
        "this_search": build_url("/history", **texts, **period),
        "next_page": build_url("/history", **texts, **period, **found.next_page_query),
    }


def _parse_outcome(chosen: str) -> Context:
    if chosen and chosen not in OUTCOME_FILTERS:
        raise invalid("outcome", f"must be one of {', '.join(OUTCOME_FILTERS)}")
    return OUTCOME_FILTERS.get(chosen, {})


def _parse_period(visit: Visit) -> tuple[int, int]:
    """Parse the `since` and `until` parameters into Unix times in milliseconds. 0 means that there is no bound.

    The period is widened to whole seconds, because pages show times in seconds. If `until` is a date without a time,
    the period includes that whole day.
    """
    now = dt.datetime.now(dt.UTC)
    parsed = {}
    for name in "since", "until":
        typed = visit.get(name).strip()
        try:
            parsed[name] = parse_moment(typed, now) if typed else None
        except MomentError as error:
            raise invalid(name, str(error)) from None
    since_ms = 0
    if parsed["since"]:
        since_s = max(1, parsed["since"].first_ms // 1_000)  # The minimum is 1, because 0 would mean "no bound".
        since_ms = since_s * 1_000
    until_ms = 0
    if parsed["until"]:
        until_s = parsed["until"].last_ms // 1_000
        until_ms = until_s * 1_000 + 999
    if 0 < until_ms < since_ms:
        since = format_timestamp(since_ms)
        until = format_timestamp(until_ms)
        raise invalid("since", f"{since} is later than Until, {until}; swap them, or add the dates")
    return since_ms, until_ms


async def _search_finished_cleanups(visit: Visit, namespace: str, filters: Context) -> FinishedCleanups:
    """Return one page of search results. Later pages are read from the same source as the first page."""
    if token := visit.get("later"):
        return await _fetch_recent_deletions(visit, namespace, ROWS_MAX, token, SEARCH_S_MAX, filters)
    if token := visit.get("after"):
        return await _fetch_from_history(visit, namespace, ROWS_MAX, token, SEARCH_S_MAX, filters)
    return await fetch_finished_cleanups(visit, namespace, ROWS_MAX, SEARCH_S_MAX, **filters)


async def fetch_finished_cleanups(
    visit: Visit, namespace: str, limit: int, for_s: float = 0, *, floor_ms: int = 0, **filters: Any
) -> FinishedCleanups:
    """Return the first page of finished cleanups in a namespace, or in all namespaces if `namespace` is empty.

    Fall back to the cluster's record of recent deletions if the history is unavailable. `for_s` is the time budget for
    the search. If it is 0, a short budget and a timeout apply. `floor_ms` is the default start of the period that is
    searched in the history, which saves the storage from scanning older rows.
    """
    timeout_s = None if for_s else ANSWER_WAIT_S
    history_filters = {"since_wall_ms": floor_ms} | filters
    try:
        async with asyncio.timeout(timeout_s):
            found = await _fetch_from_history(visit, namespace, limit, "", for_s or GLANCE_S_MAX, history_filters)
        if found.rows or found.part.answer.history_since_wall_ms:
            return found
        failure = NOT_RECORDING
    except TimeoutError:
        failure = "The history took too long to load here; try the History page, which waits longer"
    except CallError as error:
        if error.answer.reason not in STORAGE_FAILURES:
            raise
        is_absent = error.answer.reason == "STORAGE_ABSENT"
        failure = "" if is_absent else error.message
    latest = None if any(filters.values()) else await _fetch_newest_deletions(visit, namespace, limit)
    fallback = latest or await _fetch_recent_deletions(visit, namespace, limit, "", for_s, filters)
    return replace(fallback, failure=failure)


async def _fetch_from_history(
    visit: Visit, namespace: str, limit: int, token: str, for_s: float, filters: Context
) -> FinishedCleanups:
    """Fetch one page of finished cleanups from the history in the backup storage."""
    filters = filters | {"is_slow": True}
    part = await visit.fetch_rows_across_namespaces(
        "CleanupService.ListHistory", namespace, limit, f"{namespace}:{token}", for_s, **filters
    )
    return FinishedCleanups(part, [row for _, row in part.rows])


async def _fetch_recent_deletions(
    visit: Visit, namespace: str, limit: int, token: str, for_s: float, filters: Context
) -> FinishedCleanups:
    """Fetch one page of the cluster's record of recent deletions, the oldest first."""
    filters = filters | {"states": CLEANED}
    for outcome in filters.pop("outcomes", ()):
        if outcome not in RECENT_OUTCOMES:
            raise invalid("outcome", "only the history has this one, and that needs a storage which answers")
        filters["outcomes"] = RECENT_OUTCOMES[outcome]
    part = await visit.fetch_rows_across_namespaces(
        "CleanupService.ListCleanups", namespace, limit, f"{namespace}:{token}", for_s, **filters
    )
    return FinishedCleanups(
        part, [_to_history_row(each) for _, each in part.rows], is_from_history=False, is_latest_first=False
    )


async def _fetch_newest_deletions(visit: Visit, namespace: str, limit: int) -> FinishedCleanups | None:
    """Fetch the cluster's most recent deletions, the newest first. Return None if no recent event reports a deletion.

    The API lists deletions oldest first. To skip to the end of that list, this function builds a page token from the
    index of a recent event. That works because each deletion has the same index as its event.
    """
    types = [event_pb2.EVENT_TYPE_CLEANUP_DONE, event_pb2.EVENT_TYPE_CLEANUP_STEP_DONE]
    events = await visit.fetch_rows_across_namespaces("EventService.ListEvents", namespace, limit, types=types)
    if not events.rows:
        return None
    request = cleanup_pb2.ListCleanupsRequest(namespace=namespace, all_namespaces=not namespace, states=CLEANED)
    _, oldest_event = events.rows[-1]
    token = next_page_token(request, oldest_event.index - 1)
    found = await _fetch_recent_deletions(visit, namespace, limit, token, 0, {})
    return FinishedCleanups(replace(found.part, more="", is_stopped=False), found.rows[::-1], is_from_history=False)


def _to_history_row(cleaned: Any) -> history_pb2.HistoryRow:
    return history_pb2.HistoryRow(
        at_wall_ms=cleaned.cleaned_wall_ms,
        namespace=cleaned.namespace,
        resource=cleaned.resource,
        last_holder=cleaned.last_holder,
        labels=cleaned.labels,
        handler=cleaned.spec.handler,
        target=cleaned.target,
        outcome=OUTCOMES.get(cleaned.outcome, history_pb2.HISTORY_OUTCOME_UNREPORTED),
        trash_until_wall_ms=cleaned.trash_until_wall_ms,
    )
