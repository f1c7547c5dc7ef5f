"""Makes orphans of the files whose rows were deleted or changed, once the undo window is over (I19).

Invariants:
- Such an orphan is an ordinary one. It has the namespace's grace, it can be leased, held or kept, and it needs a fresh
  survey before its file is deleted.
- It has had no lease, so it has no last holder, and no brake counts or delays it.
- A file that is tracked in any way is refused, and a kept file stays. After a refusal the leader tries again later.
"""

from garbagetruck.cluster.machine import holders, keeping, lost_writes, refusals, resources, targets
from garbagetruck.cluster.machine.records import (
    DUE,
    ORPHANED,
    AnswerKind,
    Cause,
    EventType,
    Resource,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import EndPostponement, NoteReturn, OrphanDropped, WithdrawOrphan
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, DroppedKept, DroppedOrphaned, Reason, Refused
from garbagetruck.cluster.machine.records.validation import check_place_operation
from garbagetruck.cluster.machine.references.places import forget_referenced
from garbagetruck.cluster.machine.state import State, transitions


def orphan_dropped(state: State, operation: OrphanDropped) -> DroppedOrphaned | DroppedKept | Refused:
    """Make an orphan of a file that a row has dropped, unless the file is kept or has to wait."""
    if refusal := check_place_operation(operation) or _check_untracked_in_place(state, operation):
        return refusal
    key = (operation.namespace, operation.resource)
    if keeping.namespaces_keeping(state, operation.cleanup.target) or keeping.is_name_kept(state, *key):
        _record_kept(state, operation, Cause.DROPPED, "it is kept, so it outlives its row")
        return DroppedKept()
    if refusal := resources.check_new_resource(state, key, (operation.cleanup,), is_back=False):
        return refusal
    grace_ms = state.namespaces[operation.namespace].cleanup.grace_ms_min
    orphan = transitions.create_orphan(
        state, key, operation.cleanup, endings.DROPPED, state.deadline_after_ms(grace_ms)
    )
    targets.on_cleanups_registered(state, orphan.cleanups)
    state.emit(EventType.RESOURCE_ORPHANED, *key, detail=sentences.describe_orphaned(orphan.due_ms))
    lost_writes.on_row_dropped(state, orphan)
    holders.on_resource_registered(state, key)
    if not grace_ms:
        resources.make_orphan_due(state, state.resources[key])
    return DroppedOrphaned(orphan.generation)


def _check_untracked_in_place(state: State, operation: OrphanDropped) -> Refused | None:
    """Return a refusal unless the file is in a recorded place, and no resource has its name or overlaps its target."""
    target = operation.cleanup.target
    if operation.namespace not in state.namespaces:
        return refusals.namespace_not_found(operation.namespace)
    if state.places.find_around(target) is None:
        return Refused(Reason.STORES_DIFFER, f"{target!r} is in no recorded place", "cleanup")
    if (operation.namespace, operation.resource) in state.resources:
        return Refused(Reason.RESOURCE_IN_USE, f"resource {operation.resource!r} is still tracked", "resource")
    return targets.check_target_available(state, target)


def withdraw_orphan(state: State, operation: WithdrawOrphan, resource: Resource) -> Acknowledged | Refused:
    is_dropped = resource.why == endings.DROPPED and not (resource.holds or resource.erasure_id)
    if resource.generation != operation.generation or resource.state is not ORPHANED or not is_dropped:
        return _build_changed_refusal(resource)
    forget_referenced(state, resource, operation.because)
    return Acknowledged()


def end_postponement(state: State, operation: EndPostponement, resource: Resource) -> Acknowledged | Refused:
    answer = state.answers.get(resource.key)
    is_postponed = resource.state is DUE and answer is not None and answer.kind is AnswerKind.NOT_YET
    if resource.generation != operation.generation or not is_postponed or resource.due_ms <= state.clock_ms:
        return _build_changed_refusal(resource)
    transitions.postpone(state, resource, state.clock_ms, is_grace=answer is not None and answer.is_undo_window)
    return Acknowledged()


def _build_changed_refusal(resource: Resource) -> Refused:
    return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} has changed since the leader read it")


def note_return(state: State, operation: NoteReturn) -> Acknowledged:
    _record_kept(state, operation, Cause.REFERENCED, operation.because)
    detail = sentences.from_operation(operation.because)
    state.emit(EventType.FILE_BROUGHT_BACK, operation.namespace, operation.resource, detail=detail)
    return Acknowledged()


def _record_kept(state: State, operation: OrphanDropped | NoteReturn, cause: Cause, reason: str) -> None:
    """Tell the history that a file without a resource stays."""
    ending = Ending(
        at_ms=state.clock_ms,
        namespace=operation.namespace,
        resource=operation.resource,
        generation=state.issue_fencing_token(),
        step=0,
        handler=operation.cleanup.handler,
        target=operation.cleanup.target,
        outcome=End.KEPT,
        last_holder="",
        labels=(),
        cause=cause,
        reason=reason,
    )
    state.endings.append(ending)
