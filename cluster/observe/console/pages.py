"""The pages. Each function fetches what the template of its name shows, and changes nothing."""

import asyncio
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from aiohttp import web

from garbagetruck.base.plurals import counted
from garbagetruck.base.space import Space, merge_space_reports
from garbagetruck.base.units import HOUR_MS
from garbagetruck.base.waits import EndedBy, Wait, ended_by
from garbagetruck.cluster.access.expiry import Urgency, Validity
from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.machine.queries import HOLDER_SAMPLE_MAX
from garbagetruck.cluster.observe.console.history import ended
from garbagetruck.cluster.observe.console.rendering import link, moment, word
from garbagetruck.cluster.observe.console.visit import ANSWER_WAIT_S, GLANCE_ROWS_MAX, ROWS_MAX, Context, Visit, sizes
from garbagetruck.v1 import event_pb2, resource_pb2

HOLDERS_COMPARED_MAX = 1_000
OVERDUE_MS_MIN = 60_000
"""What has been due for less is normal work."""
LATELY_MS = HOUR_MS
"""How far back the first page looks for a grant that sees a part. The storage reads all rows to find that part."""
WITHIN_DEFAULT = "7d"
EXPIRY_LEVELS = {Urgency.NONE: "", Urgency.SOON: "warn", Urgency.NOW: "warn", Urgency.CRITICAL: "bad"}

BRAKED = "The silent holders' things are safe for now. Repair their network, or release the brake if they are gone."
NOTICES = {
    Wait.FLEET_BRAKE: ("The fleet's brake holds cleanups back", BRAKED),
    Wait.BRAKE: ("A brake holds cleanups back", BRAKED),
    Wait.SILENT: (
        "Holders have gone silent",
        "What they use is safe for now. They may be stopped or cut off. End the wait only if they are dead.",
    ),
    Wait.RESTORED: ("The cluster was restored", "Cleanups wait, so that your programs can lease their things again."),
    Wait.PAUSED: (
        "Cleanups are paused",
        "No cleanup begins there until somebody resumes. A trash can still be purged.",
    ),
    Wait.BREAKER: (
        "A handler keeps failing",
        "Its targets stay. Fix the cause, and the cleanups go on by themselves.",
    ),
    Wait.NO_WORKER: ("Cleanups wait for a worker", "Their targets stay in place. Start a worker for this handler."),
    Wait.HOLDER_REFUSED: (
        "Holders were not allowed to renew",
        "Their resources are held, so nothing is lost. Correct their grants or certificates.",
    ),
    Wait.DEAD_LETTER: (
        "Some cleanups have failed for good",
        "A dead letter is not tried again by itself, so its target may still exist.",
    ),
    Wait.CONTAINS_KEPT: (
        "Some orphans stay, because they contain a keep",
        "Nothing in them is deleted. Erase each as a whole, or forget it.",
    ),
    Wait.NOT_YET: ("Some cleanups are put off", ""),
    "finds_nothing": (
        "Cleanups find nothing to delete",
        "The real data may be piling up elsewhere. Check their targets.",
    ),
}
"""By `CleanupNotice.kind`: its title; and what it means for the data, and what to do."""
OF_BRAKES = ended_by(EndedBy.BRAKE)
OF_HANDLERS = ended_by(EndedBy.HANDLER)
ALSO_WARNINGS = (Wait.UNKNOWN_HANDLER, Wait.HANDLER_DISABLED)
ACTIONS = {Wait.PAUSED: ("resume", "Resume"), Wait.BREAKER: ("close-breaker", "Close the breaker")}
ACTIONS |= dict.fromkeys(OF_BRAKES, ("release-brake", "Release the brake"))
LEVELS = {"critical": "bad", "warning": "warn", "info": "note"}
"""The class in the style sheet for each severity, the worst first."""
VIEWS: dict[str, str] = {Wait.DEAD_LETTER: "dead letter", Wait.CLAIM: "claimed", Wait.BACKOFF: "failed"}
VIEWS |= {Wait.CONTAINS_KEPT: "orphaned", Wait.SWEEP: "orphaned", Wait.HOLD: "", Wait.HOLDER_REFUSED: ""}
"""Which list has the cleanups that wait for a reason, if they are not simply due. What is held may be in any state."""
EVENT_TYPES = {word(name): number for name, number in sorted(event_pb2.EventType.items()) if number}
STATES = {
    "live": (resource_pb2.RESOURCE_STATE_LIVE, ""),
    "orphaned": (resource_pb2.RESOURCE_STATE_ORPHANED, "orphaned"),
    "due": (resource_pb2.RESOURCE_STATE_DUE, "due"),
    "claimed": (resource_pb2.RESOURCE_STATE_CLAIMED, "claimed"),
    "dead letter": (resource_pb2.RESOURCE_STATE_DEAD_LETTER, "dead_letters"),
}
"""Each with the field of `NamespaceUsage` that counts it. The live ones are the rest."""


class Problem(NamedTuple):
    """Something that is not as it should be."""

    level: str
    title: str
    description: str
    link: str
    label: str
    meaning: str = ""
    kind: str = ""


class Overdue(NamedTuple):
    """A row of `CleanupStatus.overdue`."""

    level: str
    namespace: str
    reason: str
    age_ms: int
    link: str


@dataclass(frozen=True, slots=True)
class Section:
    """One list of the page of cleanups."""

    title: str
    state: str
    """That of all its rows; empty if they differ."""
    counts: tuple[str, ...]
    """The fields of `NamespaceUsage` that include its rows."""
    filters: dict[str, Any]
    method: str = "CleanupService.ListCleanups"


def allowed_actions(
    state: str, *, has_failed: bool = False, has_work: bool = True, is_held: bool = False, goes_on: bool = False
) -> tuple[str, ...]:
    """The keys of `actions.ACTIONS` that a page offers for a resource, whose state is given in words.

    `has_work`: it has a cleanup, and no keep spares it. `goes_on`: it is deleted in parts, so a hold may stop it.
    The machine judges each action again.
    """
    if state in ("", "cleaned"):
        return ()
    protections = () if state == "claimed" and not goes_on else ("keep-for", "hold")
    forget = () if is_held or state == "claimed" else ("forget",)
    if state == "live" or not has_work:
        return (*protections, *forget)
    if state == "orphaned":
        return (*protections, "now", *forget)
    retry = ("retry",) if has_failed and state != "claimed" else ()
    return (*retry, *protections, "now", "finish", "give-up")  # giving up also forgets


def _section(state: str, title: str = "", **filters: Any) -> Section:
    number, count = STATES[state]
    return Section(title or state.capitalize(), state, (count,), {"states": [number], **filters})


OVERVIEW = ("dead letter", "due", "claimed", "orphaned")
SECTIONS = {
    **{state: _section(state) for state in OVERVIEW},
    "failed": _section("due", "Due after a failure", outcomes=[event_pb2.CLEANUP_OUTCOME_FAILED]),
    "coming": Section("Ending soon", "", ("resources",), {"with_timers": True}, "CleanupService.Preview"),
}
FORMER_VIEWS = {"running": "claimed", "stuck": "dead letter", "failing": "failed", "grace": "orphaned"}
"""Bookmarks may still have these."""
WAITING = (resource_pb2.RESOURCE_STATE_ORPHANED, resource_pb2.RESOURCE_STATE_DUE)


def problems(status: Any) -> list[Problem]:
    """What is wrong according to a `ClusterStatus`, the worst first."""
    told = [each for each in cleanup_problems(status.cleanup) if each.kind not in ALSO_WARNINGS]
    return sorted(cluster_problems(status) + told, key=_rank)


def cluster_problems(status: Any) -> list[Problem]:
    title = "The cluster needs attention" if status.leader_id else "The cluster has no leader"
    levels = {each: "bad" if each in status.critical_warnings else "warn" for each in status.warnings}
    return sorted(
        (Problem(level, title, text, "/cluster", "Show the cluster") for text, level in levels.items()), key=_rank
    )


def cleanup_problems(status: Any, namespace: str = "") -> list[Problem]:
    """With a namespace, leave out the problems of other namespaces."""
    found = []
    for each in (*status.held_back, *status.finds_nothing):
        if namespace and each.namespace not in ("", namespace):
            continue
        title, meaning = NOTICES.get(each.kind, ("Cleanups are held back", ""))
        action, label = ACTIONS.get(each.kind, ("", ""))
        if action and each.go_on:
            way = link(f"/do/{action}", ns=each.namespace, handler=each.handler), f"{label}…"
        elif each.kind == Wait.SILENT and each.go_on:
            session_ids = each.go_on.partition(f" -n {each.namespace} ")[2]
            way = link("/do/close-silent", ns=each.namespace, sessions=session_ids), "End the wait…"
            meaning += f" The command for that is `{each.go_on}`."
        elif each.kind in OF_HANDLERS:
            way = link("/handlers", name=each.handler), "Show the handler"
        elif each.kind == "finds_nothing":
            way = link("/history", ns=each.namespace), "Show the targets"
        else:
            way = _waiting(each.namespace, each.kind), "Show the cleanups"
        meaning = meaning if each.go_on or not action else ""
        if each.kind == Wait.RESTORED and each.go_on:
            meaning = f"Once nobody needs what waits, `{each.go_on}` ends the wait."
        if each.keep_all:
            meaning = f"To keep them all, run `{each.keep_all}`. {meaning}"
        found.append(Problem(_level(each), title, each.description, *way, meaning, each.kind))
    return sorted(found, key=_rank)


def overdue(status: Any, namespace: str = "") -> list[Overdue]:
    """How long the oldest things of a `CleanupStatus` have been due and not deleted, the worst first."""
    return [
        Overdue(_level(each), each.namespace, each.reason, each.age_ms, _waiting(each.namespace, each.reason))
        for each in status.overdue
        if each.age_ms >= OVERDUE_MS_MIN and namespace in ("", each.namespace)
    ]


def _waiting(namespace: str, reason: str) -> str:
    """The address of the list that has the cleanups that wait for this reason."""
    return link("/cleanups", ns=namespace, view=VIEWS.get(reason, "due"))


def _level(ranked: Any) -> str:
    """The API ranks what the console shows, so that it agrees with `status` and the alerts."""
    return LEVELS.get(ranked.severity, "warn")


def _rank(each: Problem | Overdue) -> int:
    return list(LEVELS.values()).index(each.level)


async def now(visit: Visit) -> Context:
    status = (await visit.call("ClusterService.GetStatus")).status
    refusals = [(node.id, each) for node in status.nodes for each in node.access.refusals]
    since_ms = 0 if visit.may("read") else time.time_ns() // 1_000_000 - LATELY_MS
    roots = sorted(merge_space_reports(_spaces(status)), key=lambda each: each[1].free_bytes)
    found = [*problems(status), *_early_purges(roots)]
    late = overdue(status.cleanup)
    ranked: list[Problem | Overdue] = [*found, *late]
    return {
        "status": status,
        "roots": roots,
        "problems": found,
        "overdue": late,
        "worst": min(ranked, key=_rank, default=None),
        "curves": visit.curves.values(),
        "refusals": sorted(refusals, key=lambda each: -each[1].last_wall_ms),
        "cleaned": await ended(visit, "", GLANCE_ROWS_MAX, floor_ms=since_ms) if _may_read(visit) else None,
        "is_last_hour": bool(since_ms),
    }


def _spaces(status: Any) -> Iterator[tuple[str, Space]]:
    for node in status.nodes:
        for each in node.spaces:
            figures = each.free_bytes, each.total_bytes, each.floor_bytes, each.trash_entries
            trash_bytes = each.trash_bytes if each.HasField("trash_bytes") else None
            space = Space(each.handler, each.store, *figures, trash_bytes, purged_early=each.purged_early)
            yield node.id, replace(space, purged_early_wall_ms=each.purged_early_wall_ms)


def _early_purges(roots: list[tuple[str, Space]]) -> Iterator[Problem]:
    """A floor is meant to do this, so it is no warning."""
    meaning = "They cannot be restored, whatever time their rows give."
    for title, each in roots:
        if each.purged_early:
            when = f" (last at {moment(each.purged_early_wall_ms)})" if each.purged_early_wall_ms else ""
            text = f"{title}: {counted(each.purged_early, 'thing')} purged early for lack of space{when}"
            yield Problem("note", "A trash was purged early", text, "/history", "Show the history", meaning)


async def cleanups(visit: Visit) -> Context:
    view = FORMER_VIEWS.get(visit.get("view"), visit.get("view"))
    namespaces = await visit.namespaces()
    if view and view not in SECTIONS:
        raise invalid("view", f"must be one of {', '.join(SECTIONS)}")
    limit, after = (ROWS_MAX, visit.get("after")) if view else (GLANCE_ROWS_MAX, "")
    period: Context = {"within_ms": visit.duration_ms("within", WITHIN_DEFAULT)} if view == "coming" else {}
    listings = {}
    for key in [view] if view else OVERVIEW:
        each = SECTIONS[key]
        found = await visit.gather(each.method, sizes(namespaces, *each.counts), limit, after, **each.filters, **period)
        rows = [row for _, row in found.rows if not period or _ends_within(row, period["within_ms"])]
        rows.sort(key=lambda row: (not row.expected_end.at_ms, row.expected_end.at_ms))
        listings[key] = found, rows, allowed_actions(each.state, has_failed=any(row.last_error for row in rows))
    status = (await visit.call("ClusterService.GetStatus")).status
    return {
        "view": view,
        "within": visit.get("within") or WITHIN_DEFAULT,
        "namespaces": namespaces,
        "sections": SECTIONS,
        "listings": listings,
        "totals": {key: sum(sizes(namespaces, *SECTIONS[key].counts).values()) for key in OVERVIEW},
        "problems": [
            each for each in cleanup_problems(status.cleanup, visit.get("ns")) if each.kind != Wait.DEAD_LETTER
        ],
    }


def _ends_within(cleanup: Any, within_ms: int) -> bool:
    """A preview also lists what is held back for longer."""
    return bool(cleanup.expected_end.at_ms and cleanup.expected_end.in_ms <= within_ms)


async def handlers(visit: Visit) -> Context:
    """All handlers with a few of their workers, or the one that `name` chooses with more."""
    status = (await visit.call("ClusterService.GetStatus")).status
    name = visit.get("name")
    listed = None
    why_not = "there is none now"
    if status.leader_id:
        listed, why_not = await _ask(visit, "CleanupService.ListHandlers")
    return {
        "rows": [(each, *_state_of(each)) for each in (listed.handlers if listed else ()) if name in ("", each.name)],
        "rows_max": ROWS_MAX if name else GLANCE_ROWS_MAX,
        "sees_all": visit.may("read"),
        "why_not": why_not,
        "problems": [each for each in problems(status) if not each.link.startswith("/handlers")],
    }


def _state_of(handler: Any) -> tuple[str, str]:
    """The worst that is true of a handler, with its level."""
    states = (
        (not handler.kind, "not configured", "warn"),
        (handler.disabled_because, "disabled", "warn"),
        (any(each.contested for each in handler.workers), "host id used twice", "warn"),
        (handler.breaker_open, "breaker open", "warn"),
        (handler.kind == "worker" and not handler.worker_count, "no worker", "warn" if handler.waiting else "note"),
        (handler.waiting_for_worker, "lacks workers", "warn"),
    )
    return next(((state, level) for is_true, state, level in states if is_true), ("ready", "good"))


async def resource(visit: Visit) -> Context:
    story = await _story(visit)
    it = story.resource
    contains_kept = any(each.kind == Wait.CONTAINS_KEPT for each in story.obstacles)
    state = word(resource_pb2.ResourceState.Name(it.state)) if it.state else ""
    has_work = bool(it.target) and not (it.kept_by or contains_kept)
    actions = allowed_actions(
        state,
        has_failed=bool(it.last_error),
        has_work=has_work,
        is_held=bool(it.holds),
        goes_on=it.cleanup_outcome == event_pb2.CLEANUP_OUTCOME_GOES_ON,
    )
    endings = await _endings(visit, story) if state in ("", "cleaned") else []
    return {"story": story, "state": state, "contains_kept": contains_kept, "actions": actions, "endings": endings}


async def _story(visit: Visit) -> Any:
    """What the cluster knows of a name. A name that it has forgotten leads to the history, if that may have it."""
    namespace = visit.get("ns")
    name = visit.get("name")
    try:
        return await visit.call("ResourceService.Explain", namespace=namespace, resource=name)
    except CallError as error:
        if error.answer.reason in ("RESOURCE_NOT_FOUND", "NAMESPACE_NOT_FOUND"):
            chosen = namespace if error.answer.reason == "RESOURCE_NOT_FOUND" else ""  # the history outlives namespaces
            found = await ended(visit, chosen, GLANCE_ROWS_MAX, resource=name)
            if found.part.more or found.failure or any(each.namespace == namespace for each in found.rows):
                raise web.HTTPSeeOther(link("/history", ns=chosen, resource=name)) from None
        raise


async def _endings(visit: Visit, story: Any) -> list[Any]:
    """The history's rows of a resource that has ended, by step. Without a storage there are none."""
    leased_ms = [each.created_wall_ms for each in story.ended_leases]  # an earlier use of the name ended before that
    since_ms = max(leased_ms, default=0) or min((each.at_wall_ms for each in story.history), default=0)
    fields = {"namespace": visit.get("ns"), "resource": visit.get("name"), "page_size": GLANCE_ROWS_MAX}
    found, _ = await _ask(visit, "CleanupService.ListHistory", since_wall_ms=since_ms, **fields)
    rows = found.rows if found else ()
    latest = story.resource.generation or max((each.generation for each in rows), default=0)
    return sorted((each for each in rows if each.generation == latest), key=lambda each: each.step)


async def holders(visit: Visit) -> Context:
    namespaces = await visit.namespaces()
    counts = sizes(namespaces, "holders")
    after = visit.get("after")
    name = visit.get("holder")
    found = await visit.gather("LeaseService.ListHolders", counts, HOLDERS_COMPARED_MAX, after, holder=name)
    found.rows.sort(key=lambda row: (not row[1].is_silent, -row[1].leases, row[1].name))
    leases = None
    if name:
        where = {namespace: each.leases for namespace, each in found.rows}
        leases = await visit.gather("LeaseService.ListLeases", where, ROWS_MAX, visit.get("later"), holder=name)
    expired = None
    if _may_read(visit):
        types = [event_pb2.EVENT_TYPE_LEASE_EXPIRED, event_pb2.EVENT_TYPE_HOLDER_REFUSED]
        expired = await visit.across(
            "EventService.ListEvents", visit.get("ns"), GLANCE_ROWS_MAX, types=types, actor=name
        )
    return {
        "namespaces": namespaces,
        "found": found,
        "shown": [(namespace, each, each.is_silent, is_sample(each)) for namespace, each in found.rows[:ROWS_MAX]],
        "sample_max": HOLDER_SAMPLE_MAX,
        "leases": leases,
        "expired": expired,
    }


def is_sample(holder: Any) -> bool:
    """Whether its times come from only some of its leases. The others can be newer, and can expire sooner."""
    return bool(holder.leases > HOLDER_SAMPLE_MAX)


def _expiry_level(expiry: Any) -> str:
    """The colour of a credential's badge."""
    now_ms = int(time.time() * 1_000)
    return EXPIRY_LEVELS[Validity(expiry.expires_wall_ms, expiry.lifetime_ms).urgency(now_ms)]


async def cluster(visit: Visit) -> Context:
    status = (await visit.call("ClusterService.GetStatus")).status
    members = (await visit.call("ClusterService.ListMembers")).members
    copies = None
    why_not = "only operators of the whole cluster may list them"
    if visit.may("operate"):
        copies, why_not = await _ask(visit, "ClusterService.ListSnapshots", page_size=GLANCE_ROWS_MAX)
    expiries = sorted(
        (each.expires_wall_ms, node.id, each.name, _expiry_level(each))
        for node in status.nodes
        for each in node.access.expiries
    )
    by_id = {each.id: each for each in members}
    held_back = [_level(each) for each in status.cleanup.held_back if each.severity != "info"]
    return {
        "problems": cluster_problems(status),
        "held_back": held_back,
        "status": status,
        "members": by_id,
        "copies": copies,
        "why_not": why_not,
        "expiries": expiries,
    }


async def events(visit: Visit) -> Context:
    kind = visit.get("type")
    if kind and kind not in EVENT_TYPES:
        raise invalid("type", "is no kind of event; choose one from the list")
    filters: Context = {"resource": visit.get("resource"), "actor": visit.get("actor")}
    filters["types"] = [EVENT_TYPES[kind]] if kind else []
    found = await visit.across("EventService.ListEvents", visit.get("ns"), ROWS_MAX, visit.get("after"), **filters)
    return {"found": found, "types": EVENT_TYPES}


async def _ask(visit: Visit, method: str, **fields: Any) -> tuple[Any, str]:
    """An answer that a page can do without, or else None and the reason."""
    try:
        async with asyncio.timeout(ANSWER_WAIT_S):
            return await visit.call(method, **fields), ""
    except (CallError, TimeoutError) as error:
        return None, str(error) or "it did not answer in time"


def _may_read(visit: Visit) -> bool:
    """Whether the visitor may read anything at all."""
    return not visit.who.grant.name or "read" in visit.who.grant.verbs
