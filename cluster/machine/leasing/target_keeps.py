"""The `KeepTarget` operation, which makes a target permanent without needing a lease on it.

A target without an owner is kept in a single step, without first becoming temporary.

Invariants:
- If a resource owns the target, the whole resource is kept, as by a release with `keep_resource`. This happens only if
  the node that received the request saw the same owner.
- No keep is added inside a target that its owner would clean: see `keeping`.
- When a client repeats a keep that a recent restore has lost, the target is protected from deletion: any other resource
  that owns the target or a folder above it gets a hold. So do the restored resources inside the target (I12).
- Each keep gets a fencing token, with which the caller can later check whether a restore has lost the keep.
"""

from garbagetruck.cluster.machine import erasure_marks, holders, keeping, lost_writes, resources, targets
from garbagetruck.cluster.machine.leasing import views
from garbagetruck.cluster.machine.records import (
    TOKEN_COUNTER_BITS,
    Cause,
    EndReason,
    Lease,
    LeaseEnds,
    Resource,
    ResourceKey,
    endings,
)
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import AcquireLease, KeepTarget
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused, TargetKept
from garbagetruck.cluster.machine.state import State, transitions


def keep_target(state: State, operation: KeepTarget) -> TargetKept | Refused:
    """Make a target permanent.

    Refuse if the target is being deleted. Also refuse if another resource, which the caller did not ask to keep, has a
    cleanup that would delete the target.
    """
    if operation.cleanup is None:
        return _keep_resource_name(state, operation)
    target = operation.cleanup.target
    found = targets.find_ownership(state, target)
    owner = found.owner
    is_erased = owner is not None and owner.erasure_id > 0
    can_keep_owner = not (found.is_part or found.is_going or is_erased)
    if owner is not None and owner.generation == operation.generation and can_keep_owner:
        return TargetKept(_keep_owning_resource(state, operation, owner))
    if operation.is_repeat and lost_writes.is_restore_recent(state):
        for each in targets.find_overlapping_owners(state, target):
            is_from_before_restore = each.generation >> TOKEN_COUNTER_BITS < state.incarnation
            if not found.contains_owned or is_from_before_restore:
                holders.on_holder_displaced(state, each)
    if owner is not None and is_erased:
        return erasure_marks.hold_if_in_doubt(state, owner, erasure_marks.build_target_refusal(owner, target))
    if owner is not None and found.is_going:
        return resources.being_cleaned_refusal(state, owner)
    is_safe = found.is_kept or (owner is not None and not state.will_be_cleaned(owner))
    is_contested = found.contains_owned and operation.is_destination
    owner_would_delete = owner is not None and not is_safe
    if found.is_going or is_contested or owner_would_delete:
        refusal = targets.check_target_available(state, target)
        assert refusal is not None, (
            "the target must overlap one that belongs to a resource, or one that cannot be leased yet after its"
            " deletion"
        )
        return refusal
    if operation.is_destination and state.features.facts_for_erasures:
        _note_replacement(state, target)
    keeping.remember_target(state, operation.namespace, operation.name, target)
    targets.on_cleanups_registered(state, (operation.cleanup,))
    token = state.issue_fencing_token()
    if operation.is_destination or not found.is_kept:
        of_target = (operation.cleanup.handler, target, End.KEPT, operation.holder, operation.labels)
        state.endings.append(
            Ending(state.clock_ms, operation.namespace, operation.name, token, 0, *of_target, cause=Cause.KEPT)
        )
    return TargetKept(token)


def _note_replacement(state: State, target: str) -> None:
    """Mark the resource that has exactly this target, even if it is kept, which `find_ownership` would not tell."""
    if (generation := state.targets.owner(target)) is not None:
        transitions.mark_replaced(state, state.resources.get_by_generation(generation))


def _keep_resource_name(state: State, operation: KeepTarget) -> TargetKept | Refused:
    """Record a keep for a resource name alone, without a target.

    This is for a resource that a restore has lost, when the caller does not know its cleanup. If the resource's creator
    later registers the cleanups again, their targets are kept too. See `on_lost_lease_replaced` in `keeping/keeps.py`.
    """
    resource = state.resources.get((operation.namespace, operation.name))
    if resource is not None and resource.cleanup is not None:
        return Refused(
            Reason.TARGET_IN_USE, f"resource {resource.name!r} has been given a cleanup in the meantime", "resource"
        )
    keeping.remember_name(state, operation.namespace, operation.name)
    return TargetKept(state.issue_fencing_token())


def _keep_owning_resource(state: State, operation: KeepTarget, owner: Resource) -> int:
    """Make the resource that owns the target permanent, and return the fencing token of that keep.

    This acquires a lease and releases it immediately, so that the rules of a release with `keep_resource` apply.
    """
    token = state.issue_fencing_token()
    holder = operation.holder
    lease = Lease("", *owner.key, holder, token, 0, 0, "", state.clock_ms, ())
    resources.attach_lease(
        state, AcquireLease(operation.entered_ms, owner.namespace, "", "", owner.name, holder, 0), lease
    )
    resources.detach_lease(state, lease, LeaseEnds(holder), endings.RELEASED, keep=True)
    return token


def was_keep_lost_in_restore(state: State, token: int, lease_id: str, key: ResourceKey) -> bool:
    """Return True if a keep was lost because the cluster was restored from a backup that did not contain it.

    `token` is the fencing token of the keep. If the keep was part of releasing a lease, it is that lease's token, and
    `lease_id` is its id.
    """
    later_restores = (each for each in state.restores.values() if each.incarnation > token >> TOKEN_COUNTER_BITS)
    restore = next(later_restores, None)
    if restore is None:
        return False
    if (keep := state.lease_keeps.get(lease_id)) is not None:
        return keep.kept_ms >= restore.clock_ms
    lease = views.find_lease(state, lease_id, state.clock_ms)
    if lease is None:
        # The lease's record may have been evicted. If its resource still awaits a cleanup, the keep was not applied.
        resource = state.resources.get(key)
        is_unkept = resource is not None and resource.generation <= token and state.may_lose_target(resource)
        return token > restore.last_token or is_unkept
    return lease.end_reason != EndReason.KEPT.value or lease.ended_ms >= restore.clock_ms
