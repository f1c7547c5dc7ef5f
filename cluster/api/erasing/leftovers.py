"""Finds what a prefix of names may mean beside the resources that are tracked now.

Invariants:
- Nothing that is found here is erased, because the path of an old name may belong to somebody else by now.
- What cannot be found out is reported like a thing that stays (I17).
"""

import asyncio
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import batched

from garbagetruck.cluster.api import places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import folders, locations, plans, traces
from garbagetruck.cluster.api.erasing.folders import Entry
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.v1 import history_pb2

HISTORY_PAGE_ROWS_MAX = 1_000
HISTORY_SHARE = 0.25
"""The fraction of the caller's remaining time that the history may take to answer."""
SEARCHES_MAX = 1_000
"""The most paths of earlier names that are looked for in their stores."""
CONCURRENT_SEARCHES_MAX = 16
USE_A_PATH = "give the path or URL of their folder as the prefix, or name the resources"


def is_below(name: str, prefix: str) -> bool:
    """Return True if the name is below the prefix, or is the prefix without its slash."""
    return f"{name}/".startswith(prefix)


@dataclass(slots=True)
class Past:
    """What the cluster remembers of the names below a prefix, which ends in a slash."""

    prefix: str
    owners: dict[str, tuple[str, CleanupSpec]] = field(default_factory=dict)
    """The latest name and cleanup of each target."""
    erased: set[str] = field(default_factory=set)
    """The targets whose latest deletion was an erasure. What is there now has come later."""
    kept: set[str] = field(default_factory=set)
    """The targets that were kept under one of the names."""
    history_since_wall_ms: int = 0
    """Since when the history has no gap. It is 0 without a history."""
    failure: str = ""
    """Why the history could not be read whole."""

    def add(self, name: str, cleanup: CleanupSpec, *, was_kept: bool = False) -> None:
        if is_below(name, self.prefix):
            self.owners.setdefault(cleanup.target, (name, cleanup))
            if was_kept:
                self.kept.add(cleanup.target)


async def read_past(call: Call, prefix: str) -> Past:
    """Read the record of deletions, the recent keeps and the history."""
    past = Past(prefix)
    await call.node.budget.wait("lists")
    for cleaned in call.node.machine.list_latest_deletions(call.namespace):
        if is_below(cleaned.name, prefix) and plans.is_visible(call, cleaned):
            for cleanup in plans.list_cleanups(cleaned):
                if cleaned.erasure_id and cleanup.target not in past.owners:
                    past.erased.add(cleanup.target)
                past.add(cleaned.name, cleanup)
    for keep in call.node.machine.list_recent_keeps(call.namespace):
        if call.rights.may_see(call.namespace, keep.name):
            for cleanup in keep.cleanups:
                past.add(keep.name, cleanup, was_kept=True)
    try:
        async with asyncio.timeout(call.patience_s * HISTORY_SHARE):
            await _add_history(call, past)
    except TimeoutError:
        past.failure = "the history did not answer in time"
    except OperatingError as error:
        past.failure = f"the history cannot be read ({error})"
    call.restart_timeout()
    return past


async def _add_history(call: Call, past: Past) -> None:
    history = call.node.history
    if history is None:
        return
    below = history_pb2.ListHistoryRequest(namespace=call.namespace, name_prefix=past.prefix)
    exact = history_pb2.ListHistoryRequest(namespace=call.namespace, resource=past.prefix.removesuffix("/"))
    for wanted in below, exact:
        after = None
        while True:
            page, after = await history.search(wanted, after, HISTORY_PAGE_ROWS_MAX, call.rights.effective_grant)
            for _, row in page:
                was_kept = row.outcome == history_pb2.HISTORY_OUTCOME_KEPT
                past.add(row.resource, CleanupSpec(row.handler, (), row.target), was_kept=was_kept)
            if after is None:
                break
    covered = await history.coverage(below)
    past.history_since_wall_ms = max([covered.history_since_wall_ms, *(each.until_wall_ms for each in covered.gaps)])


# -- Earlier names -----------------------------------------------------------------------------------------------------


async def find_earlier_things(call: Call, past: Past, covered: Collection[str]) -> list[Entry]:
    """Return the locations of earlier names that still have a trace, except for the `covered` targets."""
    entries = []
    sought = []
    for target, (name, cleanup) in past.owners.items():
        if target in covered:
            continue
        label = locations.describe_location(call, cleanup) or target
        if target in past.kept and call.node.machine.find_keep_of_target_ms(call.namespace, target) is not None:
            entries.append(_build_leftover(label, target, f"{label} was kept as {name!r}"))
        elif target not in past.erased and locations.is_file_or_object(cleanup):
            sought.append((name, cleanup))
    for group in batched(sought[:SEARCHES_MAX], CONCURRENT_SEARCHES_MAX, strict=False):
        entries += filter(None, await asyncio.gather(*(_look_for(call, *each) for each in group)))
    if len(sought) > SEARCHES_MAX:
        entries.append(_build_doubt(past.prefix, f"more than {SEARCHES_MAX:,} of them are no longer tracked"))
    if past.failure:
        entries.append(_build_doubt(past.prefix, past.failure))
    return entries


async def _look_for(call: Call, name: str, cleanup: CleanupSpec) -> Entry | None:
    label = locations.describe_location(call, cleanup) or cleanup.target
    subject = f"{label} was the path of {name!r}"
    if not call.rights.effective_grant.may_scan(cleanup.target):
        return _build_leftover(label, cleanup.target, f"{subject}, and your grant may not look for its copies")
    try:
        address = locations.find_address_of(call, cleanup)
    except CallError:
        address = None
    if address is None:
        return _build_leftover(label, cleanup.target, f"{subject}, and its handler cannot look for its copies")
    address, found = await traces.search_prefix_instead(call, address, await traces.search(call, address.cleanup))
    if found.traces is None:
        why = found.failure or "its handler cannot look for them"
        return _build_leftover(label, cleanup.target, f"{subject}, and may have copies: {why}")
    if not found.has_found:
        return None
    what = "something is there now" if found.traces.exists else "it has copies in the trash, or older versions"
    return _build_leftover(address.location, cleanup.target, f"{subject}, and {what}")


def _build_leftover(label: str, target: str, problem: str) -> Entry:
    return Entry(label, stays_because=f"{problem}; to erase it, name that path or URL", targets=(target,))


def _build_doubt(prefix: str, why: str) -> Entry:
    problem = f"it is not known whether other things had names below {prefix}, because {why}"
    return Entry(prefix, stays_because=f"{problem}; {USE_A_PATH}")


def find_doubt_about_keeps(call: Call, past: Past) -> Entry | None:
    """Return a doubt if the namespace has kept something under a name that can no longer be listed."""
    machine = call.node.machine

    def is_in_history(at_ms: int) -> bool:
        return 0 < past.history_since_wall_ms <= machine.time_of_day(at_ms)

    if past.failure or not machine.has_unlisted_keep(call.namespace, is_in_history):
        return None
    return _build_doubt(past.prefix, "the namespace has kept things whose names no history has")


# -- The same text as a path -------------------------------------------------------------------------------------------


async def find_folders_of_same_name(call: Call, prefix: str, covered: Collection[str]) -> list[Entry]:
    """Return the folders with this path in a root or a place, if they have anything but the `covered` targets."""
    entries = []
    for folder in {each.target: each for each in _list_folders(call, prefix)}.values():
        remedy = f"if you mean them, give {folder.location.removesuffix('/')}/ as the prefix"
        try:
            contents = await folders.list_contents(call, folder, takes_itself=True)
        except CallError as error:
            why = f"there may be files below {folder.location} ({error.message})"
        else:
            if all(each.targets and set(each.targets).issubset(covered) for each in contents.entries):
                continue
            why = f"there are files or copies below {folder.location}, which a prefix of names does not cover"
        entries.append(Entry(folder.location, stays_because=f"{why}; {remedy}"))
    return entries


def _list_folders(call: Call, prefix: str) -> Iterator[Address]:
    starts = [each.location for each in call.node.references.list_places()]
    for _, root in call.node.cleanups.temporary_roots():
        starts += [f"{root.location}/", f"{root.location}/{root.prefix}"]
    for start in dict.fromkeys(starts):
        for match in places.find_handlers_for_location(call, start + prefix):
            try:
                folder = locations.to_address(call, match)
            except CallError as error:
                if error.retry_after_ms > 0:
                    raise
                continue  # No file can have this path.
            if folders.may_list(call, folder):
                yield folder
