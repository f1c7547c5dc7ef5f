"""Places, extends and removes holds. A resource is not cleaned while it has one."""

from garbagetruck.cluster.machine import refusals
from garbagetruck.cluster.machine.records import (
    CLAIMED,
    DUE,
    ORPHANED,
    REFUSAL_HOLDS,
    EventType,
    Hold,
    Resource,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import PlaceHold, RemoveHold
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused, ResourceChanged, build_quota_refusal
from garbagetruck.cluster.machine.refusals import BEING_CLEANED_RETRY_MS_MIN
from garbagetruck.cluster.machine.resources import grace, protections, removal
from garbagetruck.cluster.machine.state import State, transitions

HOLD_SHARES = 4
"""The number of equal shares into which a resource's limit on holds is divided.

Each client may use one share, and one share is reserved for operators.
"""


def place_hold(state: State, operation: PlaceHold, resource: Resource) -> ResourceChanged | Refused:
    """Place a hold on a resource, or extend the existing hold that has the same id and reason."""
    others = resource.holds
    if state.features.lockouts:
        others = tuple(each for each in others if each.id not in REFUSAL_HOLDS)
        if operation.hold_id in REFUSAL_HOLDS:
            return Refused(
                Reason.INVALID_ARGUMENT, f"hold_id: {operation.hold_id!r} is reserved; choose another id", "hold_id"
            )
    placed = next((hold for hold in resource.holds if hold.id == operation.hold_id), None)
    if placed is not None:
        # A client must not rely on another actor's hold, because that actor could remove it.
        if placed.actor != operation.actor and operation.caller is not None:
            return Refused(
                Reason.HOLD_CONFLICT, f"hold {placed.id!r} was placed by somebody else; choose another id", "hold_id"
            )
        if placed.reason == operation.reason:
            return _extend_hold(state, operation, resource)
        return Refused(
            Reason.HOLD_CONFLICT,
            f"hold {placed.id!r} was already placed for another reason: {placed.reason}",
            "hold_id",
        )
    if resource.state is CLAIMED and not _can_hold_stop_cleanup(state, resource):
        assert resource.claim is not None, "a claimed resource must have a claim"
        return Refused(
            Reason.HOLD_CONFLICT,
            f"resource {resource.name!r} is being cleaned already; a hold cannot stop a cleanup that has started",
            "resource",
            max(BEING_CLEANED_RETRY_MS_MIN, resource.claim.deadline_ms - state.clock_ms),
        )
    if refusal := _check_hold_quota(state, operation, others):
        return refusal
    hold = Hold(operation.hold_id, operation.reason, operation.actor, state.clock_ms)
    return _set_hold(state, operation, resource, (*resource.holds, hold))


def _can_hold_stop_cleanup(state: State, resource: Resource) -> bool:
    """Return True if a hold would stop the resource's running SQL cleanup before its next row batch.

    Return False if an operator has already decided to end the cleanup, because that decision takes effect despite a
    hold.
    """
    return state.is_deleting_row_batches(resource) and resource.key not in state.pending_verdicts


def _extend_hold(state: State, operation: PlaceHold, resource: Resource) -> ResourceChanged:
    """Extend an existing hold if the request would make it last longer. A hold is never shortened."""
    until_ms = dict(resource.hold_ends).get(operation.hold_id)
    is_long_enough = until_ms is None or (
        operation.duration_ms and state.deadline_after_ms(operation.duration_ms) <= until_ms
    )
    if is_long_enough:
        return ResourceChanged(resource.revision, resource.state)
    return _set_hold(state, operation, resource, resource.holds)


def _set_hold(state: State, operation: PlaceHold, resource: Resource, holds: tuple[Hold, ...]) -> ResourceChanged:
    """Store `holds` on the resource, set the end time of the requested hold, and emit the `HOLD_PLACED` event."""
    ends = {hold_id: until_ms for hold_id, until_ms in resource.hold_ends if hold_id != operation.hold_id}
    if operation.duration_ms:
        ends[operation.hold_id] = state.deadline_after_ms(operation.duration_ms)
    changed = transitions.change_holds(state, resource, holds, ends)
    detail = sentences.describe_hold_placed(operation.hold_id, operation.reason)
    state.emit_and_store_resource_event(EventType.HOLD_PLACED, resource, detail, holder=operation.actor)
    return ResourceChanged(changed.revision, changed.state)


def _check_hold_quota(state: State, operation: PlaceHold, holds: tuple[Hold, ...]) -> Refused | None:
    """Return a refusal if another hold would exceed the resource's limit or the client's share of it, or else None."""
    most = state.bounds.holds_per_resource_max
    who = f"resource {operation.resource!r}"
    if len(holds) >= most:
        return build_quota_refusal(who, "holds_per_resource_max", most, refusals.advice_to_raise_limit(state))
    share = max(1, most // HOLD_SHARES)
    own = sum(each.actor == operation.actor for each in holds)
    fits_client_share = own < share and len(holds) < most - share
    if operation.caller is None or fits_client_share:
        return None
    advice = refusals.advice_to_raise_limit(state)
    rule = f"a client may place {share} holds, and {share} are reserved for operators; remove a hold, or {advice}"
    return build_quota_refusal(f"for grant {operation.actor!r}, {who}", "holds_per_resource_max", most, rule)


def remove_hold(state: State, operation: RemoveHold, resource: Resource) -> ResourceChanged | Refused:
    """Remove a hold from a resource. A client that is not an operator may remove only the holds that it placed."""
    left = tuple(hold for hold in resource.holds if hold.id != operation.hold_id)
    if len(left) == len(resource.holds):
        return Refused(
            Reason.HOLD_NOT_FOUND, f"resource {resource.name!r} has no hold {operation.hold_id!r}", "hold_id"
        )
    placed = next(hold for hold in resource.holds if hold.id == operation.hold_id)
    caller = operation.caller
    needs_operator = placed.actor != operation.actor or placed.id in REFUSAL_HOLDS
    if caller and needs_operator:
        why = f'grant "{caller.grant}" may not remove hold "{placed.id}", which it did not place; ask an operator'
        return Refused(Reason.PERMISSION_DENIED, why, "hold_id", metadata=(("grant", caller.grant),))
    changed = transitions.change_holds(state, resource, left)
    state.emit_and_store_resource_event(
        EventType.HOLD_REMOVED, resource, sentences.from_operation(operation.hold_id), holder=operation.actor
    )
    _forget_orphan_without_holds(state, changed)
    return ResourceChanged(changed.revision, changed.state)


def remove_expired_holds(state: State, resource: Resource) -> None:
    """Remove the resource's expired holds. An orphan's grace then starts again, even after a failed cleanup attempt."""
    over = {hold_id: until_ms for hold_id, until_ms in resource.hold_ends if until_ms <= state.clock_ms}
    left = tuple(each for each in resource.holds if each.id not in over)
    changed = transitions.change_holds(state, resource, left, ended_ms=max(over.values()))
    for hold_id in over:
        state.emit_and_store_resource_event(EventType.HOLD_REMOVED, resource, sentences.describe_hold_ended(hold_id))
    if changed.state not in (ORPHANED, DUE) or not state.will_be_cleaned(changed):
        _forget_orphan_without_holds(state, changed)
        return
    due_ms = grace.grace_ends_ms(state, changed, changed.held_until_ms)
    if due_ms > max(changed.due_ms, state.clock_ms):
        if changed.claims:
            transitions.postpone(state, changed, due_ms, is_grace=True)
        else:
            grace.recompute_due_time(state, changed)


def _forget_orphan_without_holds(state: State, resource: Resource) -> None:
    """Remove an orphan that will never be cleaned, once its last hold is gone.

    The holds were the only reason for the cluster to remember the resource.
    """
    if resource.only_protects:
        protections.forget_if_unused(state, resource)
    elif not resource.holds and resource.state is ORPHANED and not state.will_be_cleaned(resource):
        kept = state.kept.get(resource.key)
        kept_by = None if kept is None else kept.holder
        removal.forget_kept_resource(state, resource, sentences.describe_last_hold_gone(kept_by), endings.KEPT)
