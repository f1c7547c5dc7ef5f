"""The page of the history, and the lists of ended cleanups on other pages. They change nothing.

Invariant: a list says what it covers, so that "nothing found" is never taken for "not deleted". If the history cannot
be read, the list says why, and shows the cluster's own record of recent deletions instead.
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
from garbagetruck.cluster.observe.console.rendering import link, moment, named
from garbagetruck.cluster.observe.console.visit import ANSWER_WAIT_S, ROWS_MAX, Context, ListPart, Visit
from garbagetruck.v1 import cleanup_pb2, event_pb2, history_pb2, resource_pb2

SEARCH_S_MAX = 5.0
GLANCE_S_MAX = 0.5
"""How long other pages search the history."""
LABELS = {
    "target": "Path contains",
    "name_prefix": "Name begins with",
    "resource": "Whole name",
    "namespace": "Namespace",
    "since": "Since",
    "until": "Until",
    "page_token": "The link to this page",
}
"""What the form calls the fields that an error can name."""
STORAGE_FAILURES = ("STORAGE_ABSENT", "STORAGE_AWAY", "STORAGE_REFUSED")
NOT_RECORDING = "The history has recorded nothing yet; if that lasts, check storage.history_retention and the notices"
CLEANED = (resource_pb2.RESOURCE_STATE_CLEANED,)
OUTCOMES = {
    event_pb2.CLEANUP_OUTCOME_DELETED: history_pb2.HISTORY_OUTCOME_DELETED,
    event_pb2.CLEANUP_OUTCOME_ALREADY_GONE: history_pb2.HISTORY_OUTCOME_ALREADY_GONE,
    event_pb2.CLEANUP_OUTCOME_SETTLED: history_pb2.HISTORY_OUTCOME_SETTLED,
    event_pb2.CLEANUP_OUTCOME_KEPT: history_pb2.HISTORY_OUTCOME_KEPT,
}


@dataclass(frozen=True, slots=True)
class Ended:
    """Cleanups that have ended."""

    part: ListPart
    rows: list[history_pb2.HistoryRow]
    is_lasting: bool = True
    """Whether they come from the history. The recent record knows no causes, sizes or keeps."""
    failure: str = ""
    """Why a history that exists was not read."""
    is_latest_first: bool = True

    @property
    def next_page(self) -> dict[str, str]:
        """The field of an address that goes on after these rows."""
        return {"after" if self.is_lasting else "later": self.part.more.partition(":")[2]}

    def gaps(self) -> list[str]:
        gaps = self.part.answer.gaps if self.is_lasting else ()
        return [words.describe_gap(each.since_wall_ms, each.until_wall_ms, each.reason, moment) for each in gaps]

    def coverage(self) -> Iterator[str]:
        answer = self.part.answer
        if self.is_lasting:
            yield words.describe_coverage(answer.history_since_wall_ms, answer.history_until_wall_ms, moment)
            if answer.limited_by_grant:
                yield words.LIMITED_BY_GRANT
        elif self.is_latest_first:
            yield "These are only the latest deletions. A search, or a period, finds earlier ones."
        elif answer.record_since_wall_ms:
            yield f"The record reaches back to {moment(answer.record_since_wall_ms + 999)}, and no further."
        else:
            yield "The record reaches back to an unknown time." if answer.record_since_ms else "The record is empty."

    def sums(self) -> Iterator[str]:
        sums = words.Sums()
        for each in self.rows if self.is_lasting else ():
            size = each.removed_bytes if each.HasField("removed_bytes") else None
            sums.add(named(each, "outcome"), size, is_trashed=bool(each.trash_until_wall_ms))
        return sums.format_summary()


async def history(visit: Visit) -> Context:
    texts = {each: visit.get(each).strip() for each in ("ns", "target", "prefix")} | {"resource": visit.get("resource")}
    try:
        since_ms, until_ms = _period(visit)
        filters: Context = {"target": texts["target"], "name_prefix": texts["prefix"], "resource": texts["resource"]}
        filters |= {"since_wall_ms": since_ms, "until_wall_ms": until_ms}
        found = await _search(visit, texts["ns"], filters)
    except CallError as error:
        if error.field not in LABELS:
            raise
        return {"problem": f"{LABELS[error.field]}: {error.message.removeprefix(f'{error.field}: ')}"}
    period = {name: moment(at_ms) for name, at_ms in (("since", since_ms), ("until", until_ms)) if at_ms}
    return {
        "found": found,
        "period": period,
        "hints": words.suggest_search_tips(texts["target"]),
        "this_search": link("/history", **texts, **period),
        "next_page": link("/history", **texts, **period, **found.next_page),
    }


def _period(visit: Visit) -> tuple[int, int]:
    """Its ends include whole seconds, as pages show them. A day without a time ends it with that day. 0: no bound."""
    now = dt.datetime.now(dt.UTC)
    read = {}
    for name in "since", "until":
        typed = visit.get(name).strip()
        try:
            read[name] = parse_moment(typed, now) if typed else None
        except MomentError as error:
            raise invalid(name, str(error)) from None
    since_ms = max(1_000, read["since"].first_ms // 1_000 * 1_000) if read["since"] else 0
    until_ms = read["until"].last_ms // 1_000 * 1_000 + 999 if read["until"] else 0
    if 0 < until_ms < since_ms:
        since = moment(since_ms)
        until = moment(until_ms)
        raise invalid("since", f"{since} is later than Until, {until}; swap them, or add the dates")
    return since_ms, until_ms


async def _search(visit: Visit, namespace: str, filters: Context) -> Ended:
    """A further page comes from the same source as the first."""
    if token := visit.get("later"):
        return await _recent(visit, namespace, ROWS_MAX, token, SEARCH_S_MAX, filters)
    if token := visit.get("after"):
        return await _lasting(visit, namespace, ROWS_MAX, token, SEARCH_S_MAX, filters)
    return await ended(visit, namespace, ROWS_MAX, SEARCH_S_MAX, **filters)


async def ended(
    visit: Visit, namespace: str, limit: int, for_s: float = 0, *, floor_ms: int = 0, **filters: Any
) -> Ended:
    """The first rows of a namespace, or of all. Without `for_s`, it does not wait long for the storage.

    `floor_ms` spares the storage a search before that time.
    """
    try:
        async with asyncio.timeout(None if for_s else ANSWER_WAIT_S):
            found = await _lasting(
                visit, namespace, limit, "", for_s or GLANCE_S_MAX, {"since_wall_ms": floor_ms} | filters
            )
        if found.rows or found.part.answer.history_since_wall_ms:
            return found
        failure = NOT_RECORDING
    except TimeoutError:
        failure = "The history took too long to load here; try the page History, which waits longer"
    except CallError as error:
        if error.answer.reason not in STORAGE_FAILURES:
            raise
        is_absent = error.answer.reason == "STORAGE_ABSENT"
        failure = "" if is_absent else error.message
    latest = None if any(filters.values()) else await _latest(visit, namespace, limit)
    return replace(latest or await _recent(visit, namespace, limit, "", for_s, filters), failure=failure)


async def _lasting(visit: Visit, namespace: str, limit: int, token: str, for_s: float, filters: Context) -> Ended:
    filters = filters | {"is_slow": True}
    part = await visit.across("CleanupService.ListHistory", namespace, limit, f"{namespace}:{token}", for_s, **filters)
    return Ended(part, [row for _, row in part.rows])


async def _recent(visit: Visit, namespace: str, limit: int, token: str, for_s: float, filters: Context) -> Ended:
    filters = filters | {"states": CLEANED}
    part = await visit.across("CleanupService.ListCleanups", namespace, limit, f"{namespace}:{token}", for_s, **filters)
    return Ended(part, [_as_row(each) for _, each in part.rows], is_lasting=False, is_latest_first=False)


async def _latest(visit: Visit, namespace: str, limit: int) -> Ended | None:
    """The end of the record, which the API lists from its start. Its rows are numbered as their events are."""
    types = [event_pb2.EVENT_TYPE_CLEANUP_DONE, event_pb2.EVENT_TYPE_CLEANUP_STEP_DONE]
    events = await visit.across("EventService.ListEvents", namespace, limit, types=types)
    if not events.rows:
        return None
    request = cleanup_pb2.ListCleanupsRequest(namespace=namespace, all_namespaces=not namespace, states=CLEANED)
    found = await _recent(visit, namespace, limit, next_page_token(request, events.rows[-1][1].index - 1), 0, {})
    return Ended(replace(found.part, more="", is_stopped=False), found.rows[::-1], is_lasting=False)


def _as_row(cleaned: Any) -> history_pb2.HistoryRow:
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
