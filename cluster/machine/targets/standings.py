"""Read-only lookups of whether the cluster tracks or keeps a target. `scan` and `use` rely on them.

Invariant: a target is never reported as `UNTRACKED` if it overlaps a target that is owned by a resource or kept, in any
namespace. A hash collision can only make an untracked target appear tracked or kept, which is the safe error.
"""

from collections.abc import Iterable
from enum import Enum, auto
from functools import cache, partial
from typing import NamedTuple

from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.machine import keeping
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import parent_paths


class Standing(Enum):
    """The status of a target: unknown to the cluster, tracked by a resource, or kept permanently."""

    UNTRACKED = auto()
    TRACKED = auto()
    KEPT = auto()


def classify_targets(state: State, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
    """Return for each cleanup whether its target is tracked, kept or untracked.

    The cost depends on the depth of the targets' paths, and not on the size of the state.
    """
    owned = state.targets
    has_keeps = bool(state.keeps.rows)
    is_kept = cache(partial(keeping.is_kept, state))  # Many targets have the same parent folders.

    def classify_target(cleanup: CleanupSpec) -> Standing:
        target = cleanup.target
        if owned.owner(target) is not None or owned.overlap(target) is not None or state.overlaps_guest(target):
            return Standing.TRACKED
        if has_keeps and any(map(is_kept, parent_paths(target))):
            return Standing.KEPT
        if not keeping.are_targets_certainly_not_kept(state, (cleanup,)) and (
            is_kept(target) or keeping.contains_kept(state, target)
        ):
            return Standing.KEPT
        return Standing.UNTRACKED

    return [classify_target(each) for each in cleanups]


class Ownership(NamedTuple):
    """The ownership and status of a target, which a program must check before it uses the thing at that target."""

    owner: Resource | None = None
    """The resource whose cleanup would delete the target, if there is one."""
    is_part: bool = False
    """True if the owner's cleanup deletes a folder that contains the target, rather than the target itself."""
    is_going: bool = False
    """True if a cleanup may already have deleted some of the target, or a delayed delete request may still reach it."""
    is_kept: bool = False
    """True if the target is kept, or is inside a kept folder.

    If a resource owns a folder above the kept target, that resource is not cleaned until the keep is undone.

    A temporary file or folder with a generated name does not count as kept merely because it is inside a kept folder.
    It may have had a lease of its own that was lost.
    """
    contains_owned: bool = False
    """True if the target has no owner, but is a folder that contains the target of some resource."""


def find_ownership(state: State, target: str) -> Ownership:
    """Return which resource owns a target, and whether the target is kept or being deleted."""
    overlap = state.targets.overlap(target)
    owned_target = overlap.container if overlap and overlap.owner is not None else target
    target_and_parents = (target, *parent_paths(target))
    generation = state.targets.owner(owned_target)
    if generation is not None:
        owner = state.resources.get_by_generation(generation)
        if owned_target in keeping.kept_targets(state, owner):
            return Ownership(is_kept=True)
        below_owned = (each for each in target_and_parents if len(each) > len(owned_target))
        is_kept = any(keeping.stays_kept(state, owner, each) for each in below_owned)
        return Ownership(owner, is_part=owned_target != target, is_going=not owner.is_intact, is_kept=is_kept)
    # If the path contains randomly generated names, ignore kept folders above the last one: see `Ownership.is_kept`.
    generated_name_end = max((each.end() for each in DRAWN_NAME.finditer(target)), default=0)
    return Ownership(
        is_going=any(state.embargoes.targets.owner(each) is not None for each in target_and_parents),
        is_kept=any(keeping.is_kept(state, each) for each in target_and_parents if len(each) >= generated_name_end),
        contains_owned=overlap is not None or target in state.guests_below,
    )
