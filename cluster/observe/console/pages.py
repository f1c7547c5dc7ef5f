"""The console's read-only pages. Each page function returns the variables for the template of the same name."""

import asyncio
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from aiohttp import web

from garbagetruck.base.outlooks import describe_fate, list_causes, list_remedies
from garbagetruck.base.place_wording import merge_declarations
from garbagetruck.base.plurals import counted
from garbagetruck.base.space import Space, merge_space_reports
from garbagetruck.base.units import HOUR_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.access.expiry import Urgency, Validity
from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.machine.reads import HOLDER_SAMPLE_MAX
from garbagetruck.cluster.observe.console.allowed_actions import ACTIONS_UNDER_ERASURE, list_allowed_actions
from garbagetruck.cluster.observe.console.history import fetch_finished_cleanups
from garbagetruck.cluster.observe.console.problems import (
    Overdue,
    Problem,
    get_level,
    list_all_problems,
    list_cleanup_problems,
    list_cluster_problems,
    list_overdue_cleanups,
    severity_sort_key,
)
from garbagetruck.cluster.observe.console.rendering import (
    build_url,
    format_enum_constant,
    format_timestamp,
)
from garbagetruck.cluster.observe.console.visit import (
    ANSWER_WAIT_S,
    GLANCE_ROWS_MAX,
    ROWS_MAX,
    Context,
    ListPart,
    Visit,
    sum_usage_by_namespace,
)
from garbagetruck.v1 import event_pb2, resource_pb2

HOLDERS_COMPARED_MAX = 1_000
RECENT_HISTORY_MS = HOUR_MS
"""How far back the overview page searches the history if the visitor may read only part of the cluster.

The period is limited because the storage has to scan every row to find those that the visitor may read.
"""
WITHIN_DEFAULT = "7d"
EXPIRY_LEVELS = {Urgency.NONE: "", Urgency.SOON: "warn", Urgency.NOW: "warn", Urgency.CRITICAL: "bad"}

EVENT_TYPES = {format_enum_constant(name): number for name, number in sorted(event_pb2.EventType.items()) if number}
STATES = {
    "live": (resource_pb2.RESOURCE_STATE_LIVE, ""),
    "orphaned": (resource_pb2.RESOURCE_STATE_ORPHANED, "orphaned"),
    "due": (resource_pb2.RESOURCE_STATE_DUE, "due"),
    "claimed": (resource_pb2.RESOURCE_STATE_CLAIMED, "claimed"),
    "dead letter": (resource_pb2.RESOURCE_STATE_DEAD_LETTER, "dead_letters"),
}
"""For each resource state's display name: its protobuf value, and the `NamespaceUsage` field that counts it.

Live resources have no such field. Their number is the total minus the other states.
"""


@dataclass(frozen=True, slots=True)
class Section:
    """The definition of one list on the cleanups page: its title, and the API call that fetches its rows."""

    title: str
    state: str
    """The resource state that all rows of the list share, or "" if their states can differ."""
    counts: tuple[str, ...]
    """The `NamespaceUsage` fields whose sum is an upper bound for the number of rows in a namespace."""
    filters: dict[str, Any]
    method: str = "CleanupService.ListCleanups"


def _build_state_section(state: str, title: str = "", **filters: Any) -> Section:
    number, count = STATES[state]
    return Section(title or state.capitalize(), state, (count,), {"states": [number], **filters})


OVERVIEW = ("dead letter", "due", "claimed", "orphaned")
SECTIONS = {
    **{state: _build_state_section(state) for state in OVERVIEW},
    "failed": _build_state_section("due", "Due after a failure", outcomes=[event_pb2.CLEANUP_OUTCOME_FAILED]),
    "coming": Section("Ending soon", "", ("resources",), {"with_timers": True}, "CleanupService.Preview"),
}
PREVIEWED_NAMESPACES_MAX = 50
"""The most namespaces whose places the tab "Ending soon" asks about."""
WAITING = (resource_pb2.RESOURCE_STATE_ORPHANED, resource_pb2.RESOURCE_STATE_DUE)


async def now(visit: Visit) -> Context:
    """Fetch the overview page: current problems, charts, free space, refused calls and the latest finished cleanups."""
    status = (await visit.call("ClusterService.GetStatus")).status
    refusals = [(node.id, each) for node in status.nodes for each in node.access.refusals]
    since_ms = 0 if visit.is_allowed("read") else time.time_ns() // 1_000_000 - RECENT_HISTORY_MS
    roots = sorted(merge_space_reports(_iter_disk_usage(status)), key=lambda each: each[1].free_bytes)
    found = [*list_all_problems(status), *_describe_early_purges(roots)]
    late = list_overdue_cleanups(status.cleanup)
    ranked: list[Problem | Overdue] = [*found, *late]
    return {
        "status": status,
        "roots": roots,
        "places": merge_declarations(status.places),
        "problems": found,
        "overdue": late,
        "worst": min(ranked, key=severity_sort_key, default=None),
        "curves": visit.curves.get_series(),
        "refusals": sorted(refusals, key=lambda each: -each[1].last_wall_ms),
        "cleaned": await fetch_finished_cleanups(visit, "", GLANCE_ROWS_MAX, floor_ms=since_ms)
        if _may_read_anything(visit)
        else None,
        "is_last_hour": bool(since_ms),
    }


def _iter_disk_usage(status: Any) -> Iterator[tuple[str, Space]]:
    """Yield (node id, disk usage) for each store that a node reports in a `ClusterStatus`."""
    for node in status.nodes:
        for each in node.spaces:
            figures = each.free_bytes, each.total_bytes, each.floor_bytes, each.trash_entries
            trash_bytes = each.trash_bytes if each.HasField("trash_bytes") else None
            space = Space(each.handler, each.store, *figures, trash_bytes, purged_early=each.purged_early)
            yield node.id, replace(space, purged_early_wall_ms=each.purged_early_wall_ms)


def _describe_early_purges(roots: list[tuple[str, Space]]) -> Iterator[Problem]:
    """Yield a notice for each store whose trash was purged early because free space was low.

    The severity is only "info", because an early purge is the intended effect of the configured minimum of free space.
    """
    meaning = "The purged entries cannot be restored, even if the history still shows them as being in the trash."
    for title, each in roots:
        if each.purged_early:
            when = f" (last at {format_timestamp(each.purged_early_wall_ms)})" if each.purged_early_wall_ms else ""
            text = f"{title}: {counted(each.purged_early, 'thing')} purged early for lack of space{when}"
            yield Problem("note", "A trash was purged early", text, "/history", "Show the history", meaning)


async def cleanups(visit: Visit) -> Context:
    """Fetch the cleanups page: one list if `view` selects a tab, or else the first rows of each main list."""
    view = visit.get("view")
    namespaces = await visit.fetch_namespaces()
    if view and view not in SECTIONS:
        raise invalid("view", f"must be one of {', '.join(SECTIONS)}")
    limit = ROWS_MAX if view else GLANCE_ROWS_MAX
    after = visit.get("after") if view else ""
    period: Context = {"within_ms": visit.parse_duration_ms("within", WITHIN_DEFAULT)} if view == "coming" else {}
    listings = {}
    section_keys = (view,) if view else OVERVIEW
    for key in section_keys:
        section = SECTIONS[key]
        counts = sum_usage_by_namespace(namespaces, *section.counts)
        found = await visit.fetch_rows(section.method, counts, limit, after, **section.filters, **period)
        rows = [row for _, row in found.rows if not period or _is_cleanup_expected_within(row, period["within_ms"])]
        # Sort by the expected end, and put the cleanups without one last.
        rows.sort(key=lambda row: (not row.expected_end.at_ms, row.expected_end.at_ms))
        has_failed = any(row.last_error for row in rows)
        actions = list_allowed_actions(section.state, has_failed=has_failed)
        if rows and all(row.erasure for row in rows):
            actions = tuple(each for each in actions if each in ACTIONS_UNDER_ERASURE)
        listings[key] = found, rows, actions
    status = (await visit.call("ClusterService.GetStatus")).status
    return {
        "view": view,
        "within": visit.get("within") or WITHIN_DEFAULT,
        "namespaces": namespaces,
        "sections": SECTIONS,
        "listings": listings,
        "places": await _preview_places(visit, namespaces, period["within_ms"]) if period and not after else [],
        "totals": {key: sum(sum_usage_by_namespace(namespaces, *SECTIONS[key].counts).values()) for key in OVERVIEW},
        "problems": [
            each for each in list_cleanup_problems(status.cleanup, visit.get("ns")) if each.kind != Wait.DEAD_LETTER
        ],
    }


async def _preview_places(visit: Visit, namespaces: ListPart, within_ms: int) -> list[Any]:
    """Return which files without rows will go in each place. The lists skip a namespace that has no resource."""
    places: dict[str, Any] = {}
    for name, _ in namespaces.rows[:PREVIEWED_NAMESPACES_MAX]:
        fields = {"namespace": name, "within_ms": within_ms, "with_timers": True, "page_size": 1}
        if found := await visit.call_or_none("CleanupService.Preview", **fields):
            places |= {each.place: each for each in found.places}
    return list(places.values())


def _is_cleanup_expected_within(cleanup: Any, within_ms: int) -> bool:
    """Return True if the cleanup is expected to happen within `within_ms`.

    This filter is needed because the API's preview also lists cleanups that are held back for longer.
    """
    return bool(cleanup.expected_end.at_ms and cleanup.expected_end.in_ms <= within_ms)


async def handlers(visit: Visit) -> Context:
    """Fetch the handlers page, which shows all handlers with a few of their workers each.

    If the `name` parameter selects one handler, the page shows that handler with more of its workers.
    """
    status = (await visit.call("ClusterService.GetStatus")).status
    name = visit.get("name")
    listed = None
    why_not = "the cluster has no leader right now"
    if status.leader_id:
        listed, why_not = await _call_with_short_timeout(visit, "CleanupService.ListHandlers")
    all_handlers = listed.handlers if listed else ()
    return {
        "rows": [(each, *_describe_handler_status(each)) for each in all_handlers if name in ("", each.name)],
        "rows_max": ROWS_MAX if name else GLANCE_ROWS_MAX,
        "sees_all": visit.is_allowed("read"),
        "why_not": why_not,
        "problems": [each for each in list_all_problems(status) if not each.link.startswith("/handlers")],
    }


def _describe_handler_status(handler: Any) -> tuple[str, str]:
    """Return (text, CSS class) for a handler's status badge.

    If several problems apply, the most serious one is shown.
    """
    states = (
        (not handler.kind, "not configured", "warn"),
        (handler.disabled_because, "disabled", "warn"),
        (any(each.contested for each in handler.workers), "host id used twice", "warn"),
        (handler.breaker_open, "breaker open", "warn"),
        (any(each.blocked_because for each in handler.places), "a place is blocked", "warn"),
        (any(each.needs_approval for each in handler.places), "needs an approval", "warn"),
        (handler.kind == "worker" and not handler.worker_count, "no worker", "warn" if handler.waiting else "note"),
        (handler.waiting_for_worker, "lacks workers", "warn"),
    )
    for applies, state, level in states:
        if applies:
            return state, level
    return "ready", "good"


async def resource(visit: Visit) -> Context:
    """Fetch the page of one resource: its state, its events, the available actions, and the outcome of its cleanup."""
    story = await _fetch_explanation(visit)
    if story.is_by_target:  # The search says whose path this is. The actions of this page need a name.
        raise web.HTTPSeeOther(build_url("/resources", ns=visit.get("ns"), q=visit.get("name")))
    record = story.resource
    contains_kept = any(each.kind == Wait.CONTAINS_KEPT for each in story.obstacles)
    state = format_enum_constant(resource_pb2.ResourceState.Name(record.state)) if record.state else ""
    has_work = bool(record.target) and not (record.kept_by or contains_kept or record.only_protects)
    actions = list_allowed_actions(
        state,
        has_failed=bool(record.last_error),
        has_work=has_work,
        is_held=bool(record.holds),
        goes_on=record.cleanup_outcome == event_pb2.CLEANUP_OUTCOME_GOES_ON,
    )
    if record.erasure:
        actions = tuple(each for each in actions if each in ACTIONS_UNDER_ERASURE)
    endings = await _fetch_history_rows(visit, story) if state in ("", "cleaned") else []
    causes = list_causes(record.expected_end, story.obstacles, story.summary) if record.expected_end.kind else []
    return {
        "story": story,
        "state": state,
        "outlook": describe_fate(record, story.rows, format_timestamp) if causes else None,
        "causes": causes,
        "remedies": list_remedies(causes),
        "actions": actions,
        "endings": endings,
    }


async def _fetch_explanation(visit: Visit) -> Any:
    """Return the `Explain` response for the requested resource.

    If the cluster has no record of the resource, but the history may have one, redirect to the history page.
    """
    namespace = visit.get("ns")
    name = visit.get("name")
    try:
        return await visit.call("ResourceService.Explain", namespace=namespace, resource=name)
    except CallError as error:
        if error.answer.reason in ("RESOURCE_NOT_FOUND", "NAMESPACE_NOT_FOUND"):
            # The history keeps the rows of a deleted namespace, so search all namespaces if this one does not exist.
            chosen = namespace if error.answer.reason == "RESOURCE_NOT_FOUND" else ""
            found = await fetch_finished_cleanups(visit, chosen, GLANCE_ROWS_MAX, resource=name)
            if found.part.more or found.failure or any(each.namespace == namespace for each in found.rows):
                raise web.HTTPSeeOther(build_url("/history", ns=chosen, resource=name)) from None
        raise


async def _fetch_history_rows(visit: Visit, story: Any) -> list[Any]:
    """Return the history rows for the latest generation of a finished resource, sorted by cleanup step.

    The result is empty if the node has no backup storage, or if the history cannot be read.
    """
    # Start the search at the newest lease, because earlier generations of this name had finished by then.
    leased_ms = [each.created_wall_ms for each in story.ended_leases]
    since_ms = max(leased_ms, default=0) or min((each.at_wall_ms for each in story.history), default=0)
    fields = {"namespace": visit.get("ns"), "resource": visit.get("name"), "page_size": GLANCE_ROWS_MAX}
    found, _ = await _call_with_short_timeout(visit, "CleanupService.ListHistory", since_wall_ms=since_ms, **fields)
    rows = found.rows if found else ()
    latest = story.resource.generation or max((each.generation for each in rows), default=0)
    return sorted((each for each in rows if each.generation == latest), key=lambda each: each.step)


async def holders(visit: Visit) -> Context:
    """Fetch the holders page, with silent holders first.

    If the `holder` parameter selects one, also fetch its leases.
    """
    namespaces = await visit.fetch_namespaces()
    counts = sum_usage_by_namespace(namespaces, "holders")
    after = visit.get("after")
    name = visit.get("holder")
    found = await visit.fetch_rows("LeaseService.ListHolders", counts, HOLDERS_COMPARED_MAX, after, holder=name)
    found.rows.sort(key=lambda row: (not row[1].is_silent, -row[1].leases, row[1].name))
    leases = None
    if name:
        lease_counts = {namespace: each.leases for namespace, each in found.rows}
        leases = await visit.fetch_rows(
            "LeaseService.ListLeases", lease_counts, ROWS_MAX, visit.get("later"), holder=name
        )
    expired = None
    if _may_read_anything(visit):
        types = [event_pb2.EVENT_TYPE_LEASE_EXPIRED, event_pb2.EVENT_TYPE_HOLDER_REFUSED]
        expired = await visit.fetch_rows_across_namespaces(
            "EventService.ListEvents", visit.get("ns"), GLANCE_ROWS_MAX, types=types, actor=name
        )
    return {
        "namespaces": namespaces,
        "found": found,
        "shown": [
            (namespace, each, each.is_silent, has_sampled_lease_times(each))
            for namespace, each in found.rows[:ROWS_MAX]
        ],
        "sample_max": HOLDER_SAMPLE_MAX,
        "leases": leases,
        "expired": expired,
    }


def has_sampled_lease_times(holder: Any) -> bool:
    """Return True if the holder has so many leases that the API computed its renewal and expiry times from a sample.

    The leases outside the sample may have been renewed more recently, and may expire sooner.
    """
    return bool(holder.leases > HOLDER_SAMPLE_MAX)


def _expiry_css_class(expiry: Any) -> str:
    """Return the CSS class for a credential's expiry badge, which depends on how soon the credential expires."""
    now_ms = int(time.time() * 1_000)
    return EXPIRY_LEVELS[Validity(expiry.expires_wall_ms, expiry.lifetime_ms).urgency(now_ms)]


async def cluster(visit: Visit) -> Context:
    """Fetch the cluster page: members, warnings, stored snapshots, and the expiry times of credentials."""
    status = (await visit.call("ClusterService.GetStatus")).status
    members = (await visit.call("ClusterService.ListMembers")).members
    copies = None
    why_not = "only operators of the whole cluster may list snapshots"
    if visit.is_allowed("operate"):
        copies, why_not = await _call_with_short_timeout(
            visit, "ClusterService.ListSnapshots", page_size=GLANCE_ROWS_MAX
        )
    expiries = sorted(
        (each.expires_wall_ms, node.id, each.name, _expiry_css_class(each))
        for node in status.nodes
        for each in node.access.expiries
    )
    by_id = {each.id: each for each in members}
    held_back = [get_level(each) for each in status.cleanup.held_back if each.severity != "info"]
    return {
        "problems": list_cluster_problems(status),
        "held_back": held_back,
        "status": status,
        "members": by_id,
        "copies": copies,
        "why_not": why_not,
        "expiries": expiries,
    }


async def events(visit: Visit) -> Context:
    """Fetch the page of recent events, filtered by type, namespace, resource and actor."""
    kind = visit.get("type")
    if kind and kind not in EVENT_TYPES:
        raise invalid("type", "is not a known kind of event; choose one from the list")
    filters: Context = {"resource": visit.get("resource"), "actor": visit.get("actor")}
    filters["types"] = [EVENT_TYPES[kind]] if kind else []
    found = await visit.fetch_rows_across_namespaces(
        "EventService.ListEvents", visit.get("ns"), ROWS_MAX, visit.get("after"), **filters
    )
    return {"found": found, "types": EVENT_TYPES}


async def _call_with_short_timeout(visit: Visit, method: str, **fields: Any) -> tuple[Any, str]:
    """Make an API call with a short timeout.

    Return (response, ""), or (None, reason) if the call fails or times out.
    """
    try:
        async with asyncio.timeout(ANSWER_WAIT_S):
            return await visit.call(method, **fields), ""
    except (CallError, TimeoutError) as error:
        return None, str(error) or "the cluster did not answer in time"


def _may_read_anything(visit: Visit) -> bool:
    """Return True if the visitor may read at least some part of the cluster."""
    return not visit.who.grant.name or "read" in visit.who.grant.verbs
