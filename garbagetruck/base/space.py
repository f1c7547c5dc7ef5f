"""Describes the disk usage of a handler's stores for the cluster's status.

Every node reports the stores that it measures. The reports for a shared store are merged, so that it is shown once.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

ALIKE_SHARE = 0.01
"""The fraction of a disk's size by which two nodes' reports may differ and still be merged.

Some tolerance is needed, because the nodes measure at different times.
"""


@dataclass(frozen=True, slots=True)
class Space:
    """The disk usage of one store, such as a root folder of the `file` handler, as last measured by one node."""

    handler: str
    store: str
    free_bytes: int
    total_bytes: int
    floor_bytes: int = 0
    """The free space below which the trash is purged ahead of schedule. 0 disables early purging."""
    trash_entries: int = 0
    trash_bytes: int | None = None
    """The total size of the trash. None until it has been measured."""
    purged_bytes: int = 0
    """The bytes that this node has freed by purging the trash since the handler started."""
    purged_early: int = 0
    """The number of items that were deleted ahead of schedule for lack of space since the handler started."""
    purges_failed: int = 0
    """The number of failures in purging the trash since the handler started."""
    purge_problem: str = ""
    """The first error in the latest purge of the trash, or a problem with the minimum free space, or ""."""
    free_inodes: int = 0
    total_inodes: int = 0
    """The file system's total number of inodes. 0 if it has no such limit, or does not report one."""
    purged_early_wall_ms: int = 0
    """The Unix time, in milliseconds, of the latest early purge. 0 if there has been none."""
    warning: str = ""
    """A warning about anything that makes this node's cleanups in the store less safe than they should be."""


def merge_space_reports(reports: Iterable[tuple[str, Space]]) -> Iterator[tuple[str, Space]]:
    """Merge the disk usage reports that describe the same store with similar figures. Each report is (node id, usage).

    For each merged group, yield a title that names the store and its nodes, and the combined figures.
    """
    remaining = sorted(reports, key=lambda each: (each[1].handler, each[1].store, each[1].free_bytes))
    while remaining:
        fullest = remaining[0][1]
        alike = {node: each for node, each in remaining if _are_reports_similar(fullest, each)}
        remaining = [(node, each) for node, each in remaining if not _are_reports_similar(fullest, each)]
        shown = max(alike.values(), key=lambda each: (each.trash_bytes or 0, each.trash_entries))
        failed = sum(each.purges_failed for each in alike.values())
        title = f"store {shown.store} of handler {shown.handler} ({', '.join(sorted(alike))})"
        free_inodes = min(each.free_inodes for each in alike.values() if each.total_inodes == shown.total_inodes)
        early = sum(each.purged_early for each in alike.values())
        early_ms = max(each.purged_early_wall_ms for each in alike.values())
        shown = replace(shown, purged_early=early, purged_early_wall_ms=early_ms, purges_failed=failed)
        # Any node's error will do. Sorting puts the empty strings first, and makes the choice deterministic.
        problems = sorted(each.purge_problem for each in alike.values())
        problem = shown.purge_problem or problems[-1]
        yield title, replace(shown, free_bytes=fullest.free_bytes, free_inodes=free_inodes, purge_problem=problem)


def _are_reports_similar(one: Space, other: Space) -> bool:
    """Return True if two reports are for the same store, and their sizes are equal within the tolerance."""
    gaps = one.free_bytes - other.free_bytes, one.total_bytes - other.total_bytes, one.floor_bytes - other.floor_bytes
    is_close = max(map(abs, gaps)) <= one.total_bytes * ALIKE_SHARE
    return is_close and (one.handler, one.store) == (other.handler, other.store)
