"""Whether the cluster tracks or keeps a target, for `scan` and `use`. It changes nothing.

Invariant: a target that overlaps an owned or a remembered one, in any namespace, is never `UNTRACKED`. A collision of
hashes errs the same way.
"""

from collections.abc import Iterable
from enum import Enum, auto
from functools import cache, partial
from typing import NamedTuple

from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.machine import keeps
from garbagetruck.cluster.machine.indexes import containers
from garbagetruck.cluster.machine.model import CleanupSpec, Resource
from garbagetruck.cluster.machine.state import State


class Standing(Enum):
    UNTRACKED = auto()
    TRACKED = auto()
    KEPT = auto()


def standings(state: State, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
    """The standing of each target. The cost follows their depth, not the size of the state."""
    owned = state.targets
    has_keeps = bool(state.keeps.rows)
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


class Ownership(NamedTuple):
    """What a program has to know before it uses the thing at a target."""

    owner: Resource | None = None
    """The resource whose cleanup would delete it."""
    is_part: bool = False
    """That cleanup names a folder above it."""
    is_going: bool = False
    """A cleanup has touched it, or still may."""
    is_kept: bool = False
    """It is kept, or lies in a kept folder. An owner of a folder above it then waits until that is taken back.

    A folder's keep says nothing of a drawn name within it, whose own lease may have been lost.
    """
    contains_owned: bool = False


def ownership(state: State, target: str) -> Ownership:
    overlap = state.targets.overlap(target)
    owned = overlap.container if overlap and overlap.owner is not None else target
    around = (target, *containers(target))
    if (generation := state.targets.owner(owned)) is not None:
        owner = state.resources.of_generation(generation)
        if owned in keeps.kept_targets(state, owner):
            return Ownership(is_kept=True)
        is_kept = any(keeps.stays_kept(state, owner, each) for each in around if len(each) > len(owned))
        return Ownership(owner, is_part=owned != target, is_going=not owner.is_intact, is_kept=is_kept)
    drawn_to = max((each.end() for each in DRAWN_NAME.finditer(target)), default=0)
    return Ownership(
        is_going=any(state.embargoes.targets.owner(each) is not None for each in around),
        is_kept=any(keeps.is_kept(state, each) for each in around if len(each) >= drawn_to),
        contains_owned=overlap is not None,
    )
