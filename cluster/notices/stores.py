"""Warnings about stores that are nearly full, and about roots that the nodes do not share."""

from collections.abc import Iterable, Iterator
from itertools import chain

from garbagetruck.base import pods
from garbagetruck.base.printing import format_bytes
from garbagetruck.base.space import Space, merge_space_reports
from garbagetruck.cluster.notices.notice import Critical
from garbagetruck.cluster.status import NodeStatus

FREE_SHARE_MIN = 0.1
PURGED_INODES_SHARE_MIN = 0.025
"""A store whose trash is purged automatically counts as full if less than this share of its inodes is free.

The automatic purge tries to keep twice this share free.
"""


def store_space_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """Yield warnings about stores that are unsafe or nearly full, and about trash purges that fail.

    A store's *floor* is the free space below which its trash is purged early. While that purging works, the trash
    counts as free space.
    """
    reports = [(status.node_id, space) for status in statuses for space in status.spaces]
    yield from dict.fromkeys(f"{node_id}: {space.warning}" for node_id, space in reports if space.warning)
    enlarge = pods.choose_remedy("enlarge its disk", in_pod=pods.EXPAND_CLAIM)
    for title, space in merge_space_reports(reports):
        free = space.free_bytes
        floor = space.floor_bytes
        trash = space.trash_bytes
        is_purged_in_time = 0 < floor <= 2 * free and not space.purge_problem
        room = free + (trash or 0) if is_purged_in_time else free
        left = f"{title} has {format_bytes(free)} of {format_bytes(space.total_bytes)} free"
        remedy = f"free some space, or {enlarge}"
        is_full = room < space.total_bytes * FREE_SHARE_MIN
        if _lacks_inodes(space):
            inodes = f"{title} has {space.free_inodes:,} of {space.total_inodes:,} inodes free"
            yield Critical(f"{inodes}, so it can take hardly any more files; remove some files, or {enlarge}")
        if trash is not None and free + trash < floor:
            text = (
                f"{left}, "
                f"and purging its trash cannot restore its minimum free space of {format_bytes(floor)}; {remedy}"
            )
            yield Critical(text) if is_full else text
        elif is_full:
            purge = ""
            if trash and not space.purge_problem:
                purge = f"erase the {format_bytes(trash)} in its trash (`garbagetruck trash purge --help`), "
            yield Critical(f"{left}, so it is nearly full; {purge}{remedy}")
    for title, space in merge_space_reports(each for each in reports if each[1].purge_problem):
        yield (
            f"purging the trash in {title} fails: {space.purge_problem};"
            " fix the cause, and the purge is retried automatically"
        )


def _lacks_inodes(space: Space) -> bool:
    is_purged = space.floor_bytes > 0 and space.trash_entries > 0 and not space.purge_problem
    return space.free_inodes < space.total_inodes * (PURGED_INODES_SHARE_MIN if is_purged else FREE_SHARE_MIN)


def unshared_root_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """In a pod, yield a warning for each root at which the nodes see different folders.

    The nodes themselves compare their roots only once a handler is used, and no program can use such a root.
    """
    if not pods.is_in_pod():
        return
    ids_by_root: dict[str, dict[str, str]] = {}
    for status in statuses:
        for store in chain.from_iterable(stores for _, stores in status.stores):
            if store.id and store.prefix.startswith("file:"):
                ids_by_root.setdefault(store.place, {})[status.node_id] = store.id
    for root, ids in ids_by_root.items():
        if len(set(ids.values())) > 1:
            yield f"the nodes {', '.join(sorted(ids))} do not all see the same folder at {root}; {pods.SHARE_ONE_CLAIM}"
