"""Decides whether an erasure is accepted, and foresees what it would wait for. Nothing here changes the state."""

from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import cleaning, erasure_marks, keeping, lost_writes, resources, targets
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.records import DUE, LIVE, CleanupSpec, LeaseEnds, Resource, ResourceKey
from garbagetruck.cluster.machine.records.operations import CancelErasure, EraseResource
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State, transitions

_ENDED_BY_MARK = frozenset({Wait.KEPT, Wait.CONTAINS_KEPT, Wait.NO_CLEANUP, Wait.SWEEP})
"""The reasons to wait that a dry run leaves out, because they pass, or do not apply to a marked resource."""


def get_key(operation: EraseResource | CancelErasure) -> ResourceKey:
    return (operation.namespace, operation.resource)


def check_erasure(state: State, operation: EraseResource) -> Refused | None:
    """Return the refusal of this erasure, or None if it would be accepted. This changes nothing."""
    resource = state.resources.get(get_key(operation))
    generation = 0 if resource is None else resource.generation
    if operation.generation != generation:
        return Refused(Reason.RESOURCE_CHANGED, f"resource {operation.resource!r} has changed; look again", "resource")
    if resource is not None and (refusal := _check_resource(state, resource)):
        return refusal
    if resource is not None and resource.erasure_id:
        return None
    own = () if resource is None else resource.cleanups
    if not (own or operation.cleanups):
        why = f"resource {operation.resource!r} has no cleanup, so the cluster cannot erase it; name its path or URL"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource")
    if operation.is_listed and (resource is None or not _is_plainly_temporary(state, resource)):
        why = f"resource {operation.resource!r} is permanent, or may be, at least in part; to erase it, name it"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource", metadata=(("kept", "yes"),))
    lacks_targets = resource is None or not own or resource.is_guest
    if lacks_targets and (refusal := _check_new_targets(state, operation, own or operation.cleanups)):
        return refusal
    of_any_name = operation.is_by_path and (resource is None or not own or resource.only_protects)
    return keeping.check_erasure(state, get_key(operation), own or operation.cleanups, of_any_name=of_any_name)


def _check_resource(state: State, resource: Resource) -> Refused | None:
    if resource.was_renamed_to_keep:
        why = f"`keep_as` has given resource {resource.name!r} another path, so erase that path"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource", metadata=(("kept", "yes"),))
    if resource.key in state.pending_verdicts:
        assert resource.claim is not None, "a verdict is pending only during a claim"
        why = f"an operator has finished the cleanup of {resource.name!r}; erase it once its last attempt is over"
        return Refused(
            Reason.RESOURCE_BEING_CLEANED, why, "resource", max(1, resource.claim.deadline_ms - state.clock_ms)
        )
    return None


def _is_plainly_temporary(state: State, resource: Resource) -> bool:
    """Return True if the resource's cleanups would delete all of its targets anyway, once its leases and holds end."""
    if not state.will_be_cleaned(resource) or lost_writes.is_in_doubt(state, resource):
        return False
    return not keeping.list_kept_fingerprints(state, resource.cleanups)


def _check_new_targets(state: State, operation: EraseResource, wanted: tuple[CleanupSpec, ...]) -> Refused | None:
    """Return a refusal unless the resource may come to own these targets. An embargo does not stand in its way."""
    for each in wanted:
        has_only_reader = resources.find_protecting_owner(state, each.target) is not None
        if not has_only_reader and (refusal := targets.check_target_unowned(state, each.target)):
            return refusal
        if keeping.namespaces_keeping(state, each.target) - {operation.namespace}:
            return keeping.build_other_namespace_refusal(each.target)
    return None


def foresee_obstacles(state: State, operation: EraseResource) -> list[Obstacle]:
    """Return what the erasure would wait for, as far as the state knows. `check_erasure` must have accepted it."""
    resource = state.resources.get(get_key(operation))
    if resource is not None and resource.erasure_id:
        return list(cleaning.explain_obstacles(state, resource, sweep_behind=False))
    if resource is None:
        resource = transitions.build_orphan(state, get_key(operation), operation.cleanups, generation=0)
    first = list_leases_that_finish_first(state, resource)
    marked = replace(
        resource,
        state=LIVE if first else DUE,
        leases=first,
        due_ms=0,
        ends=resource.ends or LeaseEnds(),
        only_protects=False,
        erased_in=state.incarnation,
        erasure_id=1,
    )
    found = cleaning.explain_obstacles(state, marked, sweep_behind=False)
    return [each for each in found if each.kind not in _ENDED_BY_MARK]


def list_leases_that_finish_first(state: State, resource: Resource) -> tuple[str, ...]:
    return tuple(each for each in resource.leases if erasure_marks.finishes_first(state, state.leases[each]))
