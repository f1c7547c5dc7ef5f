"""The console's read-only pages for browsing and searching resources and namespaces.

As in `pages`, each page function returns the variables for the template of the same name.

Invariant: a search is a series of bounded API calls, so the node can serve other requests in between. A search stops
after a fixed time, and returns a cursor from which it can be continued.
"""

from dataclasses import dataclass
from typing import Any

from aiohttp import web

from garbagetruck.base.namespace_settings import SETTINGS, Unit
from garbagetruck.base.searches import NOT_SEARCHED_FOR_GRANT, to_mere_value
from garbagetruck.base.targets import is_location
from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.observe.console.history import fetch_finished_cleanups
from garbagetruck.cluster.observe.console.pages import STATES
from garbagetruck.cluster.observe.console.problems import list_cleanup_problems, list_overdue_cleanups
from garbagetruck.cluster.observe.console.rendering import build_resource_url
from garbagetruck.cluster.observe.console.visit import (
    GLANCE_ROWS_MAX,
    ROWS_MAX,
    Context,
    ListPart,
    Visit,
    sum_usage_by_namespace,
)

SEARCH_S_MAX = 5.0
GLANCE_S_MAX = 0.25
"""The time budget for listing resources without a search, or for finding more matches after an exact match."""
EXACT_LOOKUP_NAMESPACES_MAX = 50
"""The maximum number of namespaces in which a search looks up the exact name.

Unlike the text search, this lookup also finds kept and cleaned resources.
"""


@dataclass(frozen=True, slots=True)
class Files:
    """What the text of a search means apart from the resources that contain it."""

    stories: list[tuple[str, Any]]
    """Each `Explain` response with its namespace, which is "" if only rows know the file."""
    unsearched: str = ""
    """A clause that says why a place may have such a file although none was found."""
    is_named: bool = False
    """True if the text is the name of a resource or a keep, or a path within a root."""


async def resources(visit: Visit) -> Context:
    """Fetch the page that lists or searches the tracked resources, filtered by namespace and state.

    If the only match of a search is a resource with exactly that name, redirect to the resource's page.
    """
    text = visit.get("q")
    state = visit.get("state")
    namespaces = await visit.fetch_namespaces()
    if state and state not in STATES:
        raise invalid("state", f"must be one of {', '.join(STATES)}")
    is_new_search = bool(text) and not (state or visit.get("after"))
    exact, kept = await _look_up_exact_name(visit, namespaces, text) if is_new_search else ([], [])
    exact_matches = exact + kept
    query = text.strip() or text
    files = await _look_up_files(visit, namespaces, query) if text and not visit.get("after") else Files([])
    owners = files.stories
    counts = {each: _count_resources_by_namespace(namespaces, each) for each in ("", *STATES)}
    found = await visit.fetch_rows(
        "ResourceService.ListResources",
        counts[state],
        ROWS_MAX,
        visit.get("after"),
        for_s=SEARCH_S_MAX if text and not exact_matches else GLANCE_S_MAX,
        states=[STATES[state][0]] if state else [],
        search=query,
        with_leases=True,
    )
    rows = {(name, each.name): (name, each) for name, each in (*exact, *found.rows)}
    found.rows[:] = rows.values()
    deleted = None
    if is_new_search:
        deleted = await fetch_finished_cleanups(visit, visit.get("ns"), GLANCE_ROWS_MAX, target=query)
    is_search_complete = not found.more and len(namespaces.rows) <= EXACT_LOOKUP_NAMESPACES_MAX
    if deleted and len(exact_matches) == 1 and is_search_complete and not owners:
        exact_namespace, _ = exact_matches[0]
        all_matches = {(each.namespace, each.resource) for each in deleted.rows} | rows.keys()
        if all_matches <= {(exact_namespace, text)}:
            raise web.HTTPSeeOther(build_resource_url(exact_namespace, text))
    # If a resource has exactly this name, the list of keeps can be omitted, because its own page shows its keep.
    shows_keeps = is_new_search and (kept or not (exact or owners))
    return {
        "deleted": deleted,
        "namespaces": namespaces,
        "totals": {each: sum(numbers.values()) for each, numbers in counts.items()},
        "found": found,
        "kept": kept if shows_keeps else None,
        "owners": owners,
        "is_location": is_location(query),
        "unsearched": files.unsearched,
        "asked_max": EXACT_LOOKUP_NAMESPACES_MAX,
    }


def _count_resources_by_namespace(namespaces: ListPart, state: str) -> dict[str, int]:
    """Return the number of resources in this state for each namespace. If `state` is empty, count all resources."""
    tracked = sum_usage_by_namespace(namespaces, "resources")
    if state == "live":
        orphans = sum_usage_by_namespace(namespaces, *(field for _, field in STATES.values() if field))
        return {name: number - orphans[name] for name, number in tracked.items()}
    return sum_usage_by_namespace(namespaces, STATES[state][1]) if state else tracked


async def _look_up_exact_name(
    visit: Visit, namespaces: ListPart, text: str
) -> tuple[list[tuple[str, Any]], list[tuple[str, Any]]]:
    """Look up a resource name in each namespace, and return (resources, keeps) as lists of (namespace, message).

    The resources include cleaned ones. A keep is represented by the `Explain` response for the name. Only the first
    `EXACT_LOOKUP_NAMESPACES_MAX` namespaces are searched.
    """
    exact = []
    kept = []
    for name, each in namespaces.rows[:EXACT_LOOKUP_NAMESPACES_MAX]:
        if not visit.is_allowed("read", name, text):
            continue
        if known := await visit.call_or_none("ResourceService.GetResource", namespace=name, resource=text):
            exact.append((name, known.resource))
        elif each.usage.keeps:
            story = await visit.call_or_none("ResourceService.Explain", namespace=name, resource=text)
            if story and story.kept and not story.is_by_target:
                kept.append((name, story))
    return exact, kept


async def _look_up_files(visit: Visit, namespaces: ListPart, text: str) -> Files:
    """Ask what the text means. If it is the name of something, also search the places for it."""
    files = await _ask_for_files(visit, namespaces, text)
    if is_location(text) or not files.is_named:
        return files
    try:
        more = await _ask_for_files(visit, namespaces, to_mere_value(text))
    except CallError as error:
        if error.answer.reason != "INVALID_ARGUMENT":  # The name has the greatest length.
            raise
        return files
    return Files([*files.stories, *more.stories], more.unsearched)


async def _ask_for_files(visit: Visit, namespaces: ListPart, text: str) -> Files:
    """Ask what the text means as a path, as a URL, or as the value of a row.

    Only the first `EXACT_LOOKUP_NAMESPACES_MAX` namespaces are asked. If only rows know a file, every namespace gives
    the same answer. So that is returned once, and a text that is no path or URL is explained in only one namespace.
    """
    allowed = [name for name, _ in namespaces.rows if visit.is_allowed("read", name, text)]
    if not allowed:
        return Files([], NOT_SEARCHED_FOR_GRANT)
    found = []
    from_rows = []
    unsearched = ""
    is_named = False
    for name in allowed[: EXACT_LOOKUP_NAMESPACES_MAX if is_location(text) else 1]:
        try:
            story = await visit.call("ResourceService.Explain", namespace=name, resource=text)
        except CallError as error:
            if error.answer.reason not in ("RESOURCE_NOT_FOUND", "NAMESPACE_NOT_FOUND"):
                raise
            metadata = dict(error.metadata)
            if "target" in metadata and not is_location(text):  # It is a path within a root.
                within = await _ask_for_files(visit, namespaces, metadata["target"])
                return Files(within.stories, within.unsearched, is_named=True)
            unsearched = metadata.get("unsearched", "")
            continue
        is_named = bool(story.resource.state or story.kept or not story.rows)
        if story.rows and story.is_by_target and not (story.owner or story.kept):
            from_rows = [("", story)]
        elif story.is_by_target or story.owner or (story.rows and not story.resource.state):
            found.append((name, story))
    return Files(found or from_rows, unsearched, is_named)


async def namespaces(visit: Visit) -> Context:
    """Fetch the page that lists the namespaces."""
    found = await visit.call("NamespaceService.List", page_size=ROWS_MAX, page_token=visit.get("after"))
    return {"found": ListPart([(each.name, each) for each in found.namespaces], found.next_page_token)}


async def namespace(visit: Visit) -> Context:
    """Fetch the page that shows one namespace's usage, policy and problems."""
    ((name, found),) = (await visit.fetch_namespaces()).rows
    status = (await visit.call("ClusterService.GetStatus")).status.cleanup
    return {
        "it": found,
        "settings": SETTINGS,
        "Unit": Unit,
        "problems": list_cleanup_problems(status, name),
        "overdue": list_overdue_cleanups(status, name),
    }
