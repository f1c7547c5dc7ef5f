"""Whether the cluster tracks or keeps a target, for `scan`. It changes nothing.

Invariant: a target that overlaps an owned or a remembered one, in any namespace, is never `UNTRACKED`. A collision of
hashes errs the same way.
"""

from collections.abc import Iterable
from enum import Enum, auto
from functools import cache, partial

from garbagetruck.cluster.machine import keeps
from garbagetruck.cluster.machine.indexes import containers
from garbagetruck.cluster.machine.model import CleanupSpec
from garbagetruck.cluster.machine.state import State


class Standing(Enum):
    UNTRACKED = auto()
    TRACKED = auto()
    KEPT = auto()


def standings(state: State, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
    """The standing of each target. The cost follows their depth, not the size of the state."""
    owned, has_keeps = state.targets, bool(state.keeps.rows)
    is_kept = cache(partial(keeps.is_kept, state))  # neighbours share their folders

    def standing(cleanup: CleanupSpec) -> Standing:
        target = cleanup.target
        if owned.owner(target) is not None or owned.overlap(target) is not None:
            return Standing.TRACKED
        if has_keeps and any(map(is_kept, containers(target))):
            return Standing.KEPT
        if not keeps.is_clear(state, (cleanup,)) and (is_kept(target) or keeps.contains_kept(state, target)):
            return Standing.KEPT
        return Standing.UNTRACKED

    return [standing(each) for each in cleanups]
