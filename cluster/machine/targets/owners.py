"""Finds the resource that owns a target, and refuses a target that overlaps one which is taken."""

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import Overlap
from garbagetruck.cluster.machine.targets import embargoes


def check_targets_available(state: State, cleanups: tuple[CleanupSpec, ...]) -> Refused | None:
    """Return a refusal for the first of these cleanups whose target is unavailable, or None if all are available."""
    for each in cleanups:
        if refusal := check_target_available(state, each.target):
            return refusal
    return None


def check_target_available(state: State, target: str) -> Refused | None:
    """Return a refusal if the target overlaps another resource's target or is under embargo, or else None."""
    generation = state.targets.owner(target)
    if generation is not None:
        owner = state.resources.get_by_generation(generation)
        return Refused(
            Reason.TARGET_IN_USE,
            f"the cleanup's target {target!r} belongs to resource {owner.name!r} (namespace {owner.namespace!r}); "
            "two resources cannot have the same target, so lease that resource instead",
            "cleanup",
            metadata=(("target", target), ("owner", owner.name), ("owner_namespace", owner.namespace)),
        )
    if target in state.guests:
        why = f"the cleanup's target {target!r} is being read, or has a hold; try again afterwards"
        return Refused(Reason.TARGET_IN_USE, why, "cleanup", metadata=(("target", target),))
    overlap = state.targets.overlap(target)
    if overlap is not None:
        return _build_overlap_refusal(state, target, overlap)
    if state.guests and state.overlaps_guest(target):
        why = f"the cleanup's target {target!r} overlaps a file that is being read, or has a hold; try again afterwards"
        return Refused(Reason.TARGET_OVERLAPS, why, "cleanup", metadata=(("target", target),))
    return embargoes.check_target_embargo(state, target) if state.embargoes.rows else None


def check_target_unowned(state: State, target: str) -> Refused | None:
    """Return a refusal if the target overlaps the target of a resource. Guests and embargoes do not count."""
    if state.targets.owner(target) is not None:
        return check_target_available(state, target)
    overlap = state.targets.overlap(target)
    return None if overlap is None else _build_overlap_refusal(state, target, overlap)


def find_overlapping_owners(state: State, target: str) -> list[Resource]:
    """Return the resource that owns this target or a folder above it, or else the resources that own targets inside it.

    Finding the resources inside a target scans the whole resource table.
    """
    overlap = state.targets.overlap(target)
    owner = state.targets.owner(target) or (overlap and overlap.owner)
    if owner:
        return [state.resources.get_by_generation(owner)]
    folder = f"{target}/"
    found = state.resources.find_containing_text(folder) if overlap else ()
    return [each for each in found if any(cleanup.target.startswith(folder) for cleanup in each.cleanups)]


def _build_overlap_refusal(state: State, target: str, overlap: Overlap) -> Refused:
    metadata = [("target", target)]
    if overlap.owner is None:
        what = f"it contains {counted(overlap.within, 'target')} of other resources"
        metadata.append(("within", str(overlap.within)))
    else:
        owner = state.resources.get_by_generation(overlap.owner)
        what = f"it lies within {overlap.container!r} of resource {owner.name!r} (namespace {owner.namespace!r})"
        metadata += [("container", overlap.container), ("owner", owner.name), ("owner_namespace", owner.namespace)]
    return Refused(
        Reason.TARGET_OVERLAPS,
        f"the cleanup's target {target!r} overlaps another resource's: {what}",
        "cleanup",
        metadata=tuple(metadata),
    )
