"""The pages that browse and search resources and namespaces. They change nothing, as those of `pages`.

Invariant: a search is a series of bounded API calls, between which the node serves others. It stops after a fixed time,
and then knows where to go on.
"""

from typing import Any

from aiohttp import web

from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.observe.console.history import ended
from garbagetruck.cluster.observe.console.pages import STATES, cleanup_problems, overdue
from garbagetruck.cluster.observe.console.rendering import link, resource_link
from garbagetruck.cluster.observe.console.visit import GLANCE_ROWS_MAX, ROWS_MAX, Context, ListPart, Visit, sizes

SEARCH_S_MAX = 5.0
GLANCE_S_MAX = 0.25
"""For a list without a search, and for further matches beside an exact one."""
NAMESPACES_ASKED_MAX = 50
"""In so many namespaces a search asks for the exact name, which also finds kept and cleaned resources."""


async def resources(visit: Visit) -> Context:
    """Tracked resources by namespace and state. A search that finds only its exact name leads to that page."""
    text = visit.get("q")
    state = visit.get("state")
    namespaces = await visit.namespaces()
    if state and state not in STATES:
        raise invalid("state", f"must be one of {', '.join(STATES)}")
    if visit.get("later"):  # earlier versions linked to further deletions in this way
        raise web.HTTPSeeOther(link("/history", ns=visit.get("ns"), target=text))
    is_first = bool(text) and not (state or visit.get("after"))
    exact, kept = await _named(visit, namespaces, text) if is_first else ([], [])
    counts = {each: _counts(namespaces, each) for each in ("", *STATES)}
    found = await visit.gather(
        "ResourceService.ListResources",
        counts[state],
        ROWS_MAX,
        visit.get("after"),
        for_s=SEARCH_S_MAX if text and not (exact or kept) else GLANCE_S_MAX,
        states=[STATES[state][0]] if state else [],
        search=text.strip() or text,
        with_leases=True,
    )
    rows = {(name, each.name): (name, each) for name, each in (*exact, *found.rows)}
    found.rows[:] = rows.values()
    deleted = await ended(visit, visit.get("ns"), GLANCE_ROWS_MAX, target=text.strip() or text) if is_first else None
    if deleted and len(exact + kept) == 1 and not found.more and len(namespaces.rows) <= NAMESPACES_ASKED_MAX:
        only = (exact + kept)[0][0], text
        if {(each.namespace, each.resource) for each in deleted.rows} | rows.keys() <= {only}:
            raise web.HTTPSeeOther(resource_link(*only))
    return {
        "deleted": deleted,
        "namespaces": namespaces,
        "totals": {each: sum(numbers.values()) for each, numbers in counts.items()},
        "found": found,
        "kept": kept if is_first and (kept or not exact) else None,  # a tracked name's own page tells of its keep
        "asked_max": NAMESPACES_ASKED_MAX,
    }


def _counts(namespaces: ListPart, state: str) -> dict[str, int]:
    """For each namespace, how many resources are in this state; the empty state means any."""
    tracked = sizes(namespaces, "resources")
    if state == "live":
        orphans = sizes(namespaces, *(field for _, field in STATES.values() if field))
        return {name: number - orphans[name] for name, number in tracked.items()}
    return sizes(namespaces, STATES[state][1]) if state else tracked


async def _named(visit: Visit, namespaces: ListPart, text: str) -> tuple[list[tuple[str, Any]], list[tuple[str, Any]]]:
    """The resources with exactly this name, cleaned ones included, and the stories of such keeps."""
    exact = []
    kept = []
    for name, each in namespaces.rows[:NAMESPACES_ASKED_MAX]:
        if not visit.may("read", name, text):
            continue
        if known := await visit.find("ResourceService.GetResource", namespace=name, resource=text):
            exact.append((name, known.resource))
        elif each.usage.keeps:
            story = await visit.find("ResourceService.Explain", namespace=name, resource=text)
            kept += [(name, story)] if story and story.kept else []
    return exact, kept


async def namespaces(visit: Visit) -> Context:
    found = await visit.call("NamespaceService.List", page_size=ROWS_MAX, page_token=visit.get("after"))
    return {"found": ListPart([(each.name, each) for each in found.namespaces], found.next_page_token)}


async def namespace(visit: Visit) -> Context:
    ((name, found),) = (await visit.namespaces()).rows
    status = (await visit.call("ClusterService.GetStatus")).status.cleanup
    return {"it": found, "problems": cleanup_problems(status, name), "overdue": overdue(status, name)}
