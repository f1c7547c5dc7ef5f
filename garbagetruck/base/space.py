"""How full a store is, as a status tells it. Nodes that share a store each report it, and readers see it once."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

ALIKE_SHARE = 0.01
"""Nodes measure at different moments. So sizes count as equal if they differ by at most this share of the disk."""


@dataclass(frozen=True, slots=True)
class Space:
    """One store of a handler, such as a root of `file`, as one node last measured it."""

    handler: str
    store: str
    free_bytes: int
    total_bytes: int
    floor_bytes: int = 0
    """With less free space, the trash is purged early. 0: never."""
    trash_entries: int = 0
    trash_bytes: int | None = None
    """None until the trash has been measured."""
    purged_bytes: int = 0
    """What this node has freed by purging. Like the two below, it counts from the handler's start."""
    purged_early: int = 0
    purges_failed: int = 0
    purge_problem: str = ""
    """The first failure of the latest purge; empty if there was none."""
    free_inodes: int = 0
    total_inodes: int = 0
    """0: the file system has no such limit, or does not report one."""
    purged_early_wall_ms: int = 0
    """When `purged_early` last rose. 0: never."""
    warning: str = ""
    """What makes this node's cleanups there less safe than they should be."""


def merged(reports: Iterable[tuple[str, Space]]) -> Iterator[tuple[str, Space]]:
    """Join the reports that agree, by node id. Yield a title that names the store and the nodes, and the figures."""
    left = sorted(reports, key=lambda each: (each[1].handler, each[1].store, each[1].free_bytes))
    while left:
        fullest = left[0][1]
        alike = {node: each for node, each in left if _is_alike(fullest, each)}
        left = [(node, each) for node, each in left if not _is_alike(fullest, each)]
        shown = max(alike.values(), key=lambda each: (each.trash_bytes or 0, each.trash_entries))
        failed = sum(each.purges_failed for each in alike.values())
        title = f"store {shown.store} of handler {shown.handler} ({', '.join(sorted(alike))})"
        free_inodes = min(each.free_inodes for each in alike.values() if each.total_inodes == shown.total_inodes)
        early = sum(each.purged_early for each in alike.values())
        early_ms = max(each.purged_early_wall_ms for each in alike.values())
        shown = replace(shown, purged_early=early, purged_early_wall_ms=early_ms, purges_failed=failed)
        problem = shown.purge_problem or max(each.purge_problem for each in alike.values())
        yield title, replace(shown, free_bytes=fullest.free_bytes, free_inodes=free_inodes, purge_problem=problem)


def _is_alike(one: Space, other: Space) -> bool:
    gaps = one.free_bytes - other.free_bytes, one.total_bytes - other.total_bytes, one.floor_bytes - other.floor_bytes
    is_close = max(map(abs, gaps)) <= one.total_bytes * ALIKE_SHARE
    return is_close and (one.handler, one.store) == (other.handler, other.store)
