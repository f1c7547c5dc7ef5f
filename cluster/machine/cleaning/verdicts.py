"""Applies a *verdict*: an operator's decision about a cleanup, such as "retry", "done" or "abandoned".

Invariants:
- An operator cannot free a resource's name while an attempt may still take effect. On a claimed resource, the verdict
  "done" or "abandoned" stays pending until the claim's deadline, unless the executor reports that the target is gone or
  must be kept. In the meantime the resource can be neither claimed nor leased.
- If a resource has several cleanups, only the current one can be marked as done. Abandoning or discarding it ends all
  remaining cleanups.
- A resource with a hold can be neither finished nor forgotten. The hold must be removed first.
"""

from msgspec.structs import replace

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import erasure_marks, keeping, lost_writes, refusals, resources, targets
from garbagetruck.cluster.machine.cleaning import answers, completion, retries
from garbagetruck.cluster.machine.records import Cause, EventType, Resource, ResourceState, Why, sentences
from garbagetruck.cluster.machine.records.operations import OperatorVerdict, PendingVerdict, SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused, ResourceChanged
from garbagetruck.cluster.machine.state import State, transitions


def apply_operator_decision(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Apply an operator's decision about a cleanup.

    Refuse it if the resource has changed since the operator read it.
    """
    if operation.generation not in (0, resource.generation) or operation.revision not in (0, resource.revision):
        return Refused(
            Reason.RESOURCE_CHANGED,
            f"resource {resource.name!r} has changed since it was read: it is {resource.state}; "
            "check it again before you retry",
            "resource",
            metadata=(("generation", str(resource.generation)), ("revision", str(resource.revision))),
        )
    if resource.erasure_id and operation.verdict not in (OperatorVerdict.RETRY, OperatorVerdict.NOW):
        return erasure_marks.build_cancel_first_refusal(resource)
    if operation.target is not None:
        return _retry_with_new_target(state, operation, resource, operation.target)
    match operation.verdict:
        case OperatorVerdict.RETRY:
            return _retry_now(state, resource, operation.actor, operation.reason)
        case OperatorVerdict.NOW:
            return resources.end_grace(state, operation, resource)
        case OperatorVerdict.DISCARD:
            return _discard_dead_letter(state, operation, resource)
        case OperatorVerdict.DONE | OperatorVerdict.ABANDONED:
            return _mark_done_or_abandoned(state, operation, resource)


def _discard_dead_letter(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Give up a failed cleanup, and forget its resource without deleting anything."""
    if resource.state is not ResourceState.DEAD_LETTER:
        return _build_not_dead_letter_refusal(resource)
    if refusal := check_operator_may_remove(state, resource):
        return refusal
    state.emit_and_store_resource_event(
        EventType.CLEANUP_DISCARDED, resource, sentences.from_operation(operation.reason), holder=operation.actor
    )
    completion.record_abandoned_cleanups(state, resource, Why(Cause.DISCARDED, operation.actor, operation.reason))
    resources.forget(state, resource, sentences.describe_discarded(operation.actor))
    return ResourceChanged(resource.revision + 1, ResourceState.DEAD_LETTER)


def _retry_with_new_target(
    state: State, operation: SettleCleanup, resource: Resource, target: str
) -> ResourceChanged | Refused:
    """Point the cleanup at a new target and retry it.

    Refuse while an earlier attempt may still affect the old target.
    """
    old = resource.cleanup
    if old is None or old.target == target or not _can_retry(state, resource):
        return _retry_now(state, resource, operation.actor, operation.reason)
    if resource.erasure_id:  # The old target would stay, and be called erased.
        return erasure_marks.build_cancel_first_refusal(resource)
    embargo = state.embargoes.get(resource.key)
    embargo_until_ms = 0 if embargo is None else embargo.until_ms
    late_until_ms = max(targets.late_attempts_end_ms(state, resource), embargo_until_ms)
    if late_until_ms:
        why = (
            f"an earlier attempt may still delete {old.target!r}; retarget the cleanup once that is no longer possible"
        )
        return Refused(Reason.RESOURCE_BEING_CLEANED, why, "resource", max(1, late_until_ms - state.clock_ms))
    if refusal := check_operator_may_remove(state, resource) or targets.check_target_available(state, target):
        return refusal
    if keeping.contains_kept(state, target):
        why = f"the new target {target!r} contains something that was kept; discard the cleanup instead"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource")
    moved = transitions.retarget(state, resource, replace(old, target=target))
    state.answers.discard(resource.key)
    reason = answers.truncate_error(sentences.describe_retargeted(old.target, target, operation.reason))
    return _retry_now(state, moved, operation.actor, reason)


def _can_retry(state: State, resource: Resource) -> bool:
    """Return True if the cleanup is a dead letter, or is waiting after an earlier attempt or a postponement."""
    is_waiting = resource.state is ResourceState.DUE and (resource.claims > 0 or resource.due_ms > state.clock_ms)
    return is_waiting or resource.state is ResourceState.DEAD_LETTER


def _retry_now(state: State, resource: Resource, actor: str, reason: str) -> ResourceChanged | Refused:
    """Retry a cleanup at an operator's request.

    A dead letter gets its full number of attempts again. A failed or postponed cleanup skips its remaining delay.
    """
    if not _can_retry(state, resource):
        return _build_not_dead_letter_refusal(resource)
    if resource.erasure_id and resource.was_renamed_to_keep:
        return erasure_marks.build_cancel_first_refusal(resource)
    changed = retries.make_due_now(state, resource)
    state.emit_and_store_resource_event(
        EventType.CLEANUP_RETRIED, resource, sentences.from_operation(reason), holder=actor
    )
    return ResourceChanged(changed.revision, changed.state)


def _build_not_dead_letter_refusal(resource: Resource) -> Refused:
    return Refused(
        Reason.NOT_DEAD_LETTER,
        f"the cleanup of {resource.name!r} is {resource.state}; only a dead letter can be retried or discarded",
        "resource",
        metadata=(("state", resource.state.value),),
    )


def _mark_done_or_abandoned(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Mark a cleanup as DONE or ABANDONED. If an attempt is running, defer the marking until the attempt's claim ends.

    The response reports the state CLAIMED as long as any attempt may still take effect, even an attempt that was
    reported as failed. However, if the marking makes the resource's next cleanup due at once, the response reports DUE.
    """
    if refusal := _check_operator_may_finish(state, resource):
        return refusal
    pending = PendingVerdict(resource.namespace, resource.name, operation.verdict, operation.actor, operation.reason)
    if resource.claim is None:
        reported_state = ResourceState.CLEANED if pending.verdict is OperatorVerdict.DONE else resource.state
        if targets.late_attempts_end_ms(state, resource):
            reported_state = ResourceState.CLAIMED
        detail = sentences.describe_verdict_given(pending.verdict, pending.reason)
        state.emit_and_store_resource_event(EventType.CLEANUP_FINISHED, resource, detail, holder=pending.actor)
        completion.apply_done_or_abandoned(state, resource, pending)
        if resource.key in state.resources:  # the resource has a further cleanup, which is due now
            reported_state = ResourceState.DUE
        return ResourceChanged(resource.revision + 1, reported_state)
    key = resource.key
    if state.pending_verdicts.get(key) == pending:
        return ResourceChanged(resource.revision, resource.state)  # repeating a decision changes nothing
    changed = transitions.await_verdict(state, resource)
    state.pending_verdicts.put(key, pending)
    detail = sentences.describe_verdict_pending(pending.verdict, pending.reason, resource.claim)
    state.emit_and_store_resource_event(EventType.CLEANUP_FINISHED, resource, detail, holder=pending.actor)
    return ResourceChanged(changed.revision, changed.state)


def _check_operator_may_finish(state: State, resource: Resource) -> Refused | None:
    """Return a refusal if an operator may not mark this resource's cleanup as done or abandoned, otherwise None."""
    if resource.state is ResourceState.LIVE:
        return Refused(
            Reason.RESOURCE_IN_USE,
            f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}: there is no cleanup to finish",
            "resource",
            metadata=(("leases", str(len(resource.leases))),),
        )
    if resource.state is ResourceState.ORPHANED:
        return Refused(
            Reason.NOT_DEAD_LETTER,
            f"the cleanup of {resource.name!r} is not due yet, and its holders may come back; "
            "to cancel the cleanup, forget the resource",
            "resource",
            metadata=(("state", resource.state.value),),
        )
    return refuse_if_held(resource) or _refuse_if_attempted_before_restore(state, resource)


def check_operator_may_remove(state: State, resource: Resource) -> Refused | None:
    """Return a refusal if an operator may not remove this unclaimed resource yet, otherwise None."""
    if not state.features.guarded_drops:
        return None
    return refuse_if_held(resource) or _refuse_if_attempted_before_restore(state, resource)


def refuse_if_held(resource: Resource, action: str = "finishing its cleanup") -> Refused | None:
    if not resource.holds:
        return None
    return Refused(
        Reason.HOLD_CONFLICT,
        f"resource {resource.name!r} is held ({resource.holds[0].id!r}); remove the hold before {action}",
        "resource",
    )


def _refuse_if_attempted_before_restore(state: State, resource: Resource) -> Refused | None:
    """Return a refusal if a cleanup attempt from before a recent restore may still be running, otherwise None.

    A restore cancels the claims, but cannot stop the attempts that the old cluster is running. So the refusal lasts
    until the quarantine has ended.
    """
    left_ms = lost_writes.wait_left_ms(state)
    if left_ms is None or not resource.claims or resource.drawn_in == state.incarnation:
        return None
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"the cluster was restored, and an earlier attempt may still delete {resource.name!r}; finish it only after "
        "cleanups have been resumed and the wait after the restore is over",
        "resource",
        max(refusals.BEING_CLEANED_RETRY_MS_MIN, left_ms),
        metadata=(("state", resource.state.value),),
    )
