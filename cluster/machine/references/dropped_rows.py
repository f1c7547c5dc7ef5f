"""Makes orphans of the files whose rows were deleted or changed, once the undo window is over (I19).

Invariants:
- Such an orphan is an ordinary one. It has the namespace's grace, it can be leased, held or kept, and the leader asks
  the database again before it deletes the file.
- It has had no lease, so it has no last holder, and no brake counts or delays it.
- A file that is tracked in any way is refused, and a kept file stays. After a refusal the leader tries again later.
"""

from garbagetruck.cluster.machine import holders, keeping, lost_writes, refusals, resources, targets
from garbagetruck.cluster.machine.records import Cause, EventType, endings, sentences
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import OrphanDropped
from garbagetruck.cluster.machine.records.outcomes import DroppedKept, DroppedOrphaned, Reason, Refused
from garbagetruck.cluster.machine.records.validation import check_place_operation
from garbagetruck.cluster.machine.state import State, transitions


def orphan_dropped(state: State, operation: OrphanDropped) -> DroppedOrphaned | DroppedKept | Refused:
    """Make an orphan of a file that a row has dropped, unless the file is kept or has to wait."""
    if refusal := check_place_operation(operation) or _check_untracked_in_place(state, operation):
        return refusal
    key = (operation.namespace, operation.resource)
    if keeping.namespaces_keeping(state, operation.cleanup.target) or keeping.is_name_kept(state, *key):
        _record_kept(state, operation)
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


def _record_kept(state: State, operation: OrphanDropped) -> None:
    """Tell the history that a file has outlived its row because it is kept."""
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
        cause=Cause.DROPPED,
        reason="it is kept, so it outlives its row",
    )
    state.endings.append(ending)
