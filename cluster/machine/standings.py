"""Whether the cluster tracks or keeps a target, for `scan`. It changes nothing.

Invariant: a target that overlaps an owned or a remembered one, in any namespace, is never `UNTRACKED`. A collision of
hashes errs the same way.
"""

from collections.abc import Iterable
from enum import Enum, auto
from functools import cache

from garbagetruck.cluster.machine import keeps
from garbagetruck.cluster.machine.model import CleanupSpec
from garbagetruck.cluster.machine.state import State


class Standing(Enum):
    UNTRACKED = auto()
    TRACKED = auto()
    KEPT = auto()


def standings(state: State, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
    """The standing of each target. The cost follows their depth, not the size of the state."""
    owned, has_keeps = state.targets, bool(state.keeps.rows)

    @cache
    def is_in_kept(folder: str) -> bool:
        return bool(folder) and (keeps.is_kept(state, folder) or is_in_kept(folder.rpartition("/")[0]))

    def standing(cleanup: CleanupSpec) -> Standing:
        target = cleanup.target
        if owned.owner(target) is not None or owned.overlap(target) is not None:
            return Standing.TRACKED
        if not has_keeps:
            return Standing.UNTRACKED
        if not keeps.is_clear(state, (cleanup,)) and (
            keeps.is_kept(state, target) or keeps.contains_kept(state, target)
        ):
            return Standing.KEPT
        return Standing.KEPT if is_in_kept(target.rpartition("/")[0]) else Standing.UNTRACKED

    return [standing(each) for each in cleanups]
