"""Computes when an orphan's grace ends, and changes that time for an operator.

Shortening a grace only changes the orphan's due time. The next sweep then makes the orphan due, and checks the brakes
before the cleanup can be claimed.
"""

import heapq
from itertools import islice

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import holders, keeping, lost_writes
from garbagetruck.cluster.machine.records import DUE, ORPHANED, Cause, EventType, Resource, Retiming, Why, sentences
from garbagetruck.cluster.machine.records.operations import SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import UNKEEP, Reason, Refused, ResourceChanged
from garbagetruck.cluster.machine.state import State, transitions


def compute_due_ms(since_ms: int, grace_ms: int, relied_until_ms: int) -> int:
    """Return the time at which a grace of `grace_ms` ends if it begins at `since_ms`.

    The result can be later if someone other than its holder ended a lease, because such a lease still protects the
    resource until its original deadline.
    """
    # `State.deadline_after_ms` explains the extra millisecond.
    due_ms = since_ms + grace_ms + 1 if grace_ms else since_ms
    # If someone other than its holder ended a lease, the holder may still rely on it. So the lease protects the
    # resource until its original deadline.
    if relied_until_ms:
        return max(due_ms, relied_until_ms + 1 + grace_ms)
    return due_ms


def grace_ends_ms(state: State, resource: Resource, since_ms: int) -> int:
    """Return the time at which the resource's grace ends if it begins at `since_ms`."""
    grace_ms = 0 if resource.grace_ended else state.grace_ms(resource)
    return compute_due_ms(since_ms, grace_ms, resource.relied_until_ms)


def end_grace(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Apply an operator's `cleanup now`, which ends the resource's grace or its wait for a retry.

    The command does not restart a dead letter. It leaves an erasure as it is, which has no grace anyway.
    """
    if resource.erasure_id and not resource.leases:
        return ResourceChanged(resource.revision, resource.state)
    if resource.leases:
        why = f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}, so it is still in use"
        values = {"leases": str(len(resource.leases))}
        for silence in holders.list_silences(state, resource)[:1]:
            why = f"{why}; {silence.describe(state.clock_ms)}"
            values["advice"] = silence.advice
        return Refused(Reason.RESOURCE_IN_USE, why, "resource", metadata=tuple(values.items()))
    why = ""
    advice = ""
    left = resource.cleanups_left
    if resource.only_protects:
        why = "only protects its file, which is deleted only after the last row that refers to it"
    elif not state.will_be_cleaned(resource):
        why = "has no cleanup, or was kept"
    elif resource.state is not ORPHANED and not state.features.waiting_erasures:
        advice = "cleanup retry"
        why = f"is {resource.state}, so its grace is over; if its cleanup has failed, use `{advice}`"
    elif keeping.targets_contain_keeps(state, resource) or len(keeping.kept_targets(state, resource)) == len(left):
        why = f"is kept, or contains something kept; make it temporary with `{UNKEEP}`"
        advice = UNKEEP
    if why:
        metadata = (("state", resource.state.value), ("advice", advice))
        return Refused(Reason.NOT_IN_GRACE, f"resource {resource.name!r} {why}", "resource", metadata=metadata)
    due_ms = compute_due_ms(state.clock_ms, 0, resource.relied_until_ms)
    erased = Why(Cause.ERASED, operation.actor, operation.reason) if state.features.causes else None
    resource = lost_writes.on_deletion_ordered(state, resource)
    if resource.state is not ORPHANED:
        due_ms = min(due_ms, resource.due_ms)
    changed = transitions.end_grace(state, resource, due_ms, erased)
    state.emit_and_store_resource_event(
        EventType.GRACE_ENDED, resource, sentences.from_operation(operation.reason), holder=operation.actor
    )
    return ResourceChanged(changed.revision, changed.state)


def apply_new_minimum_grace(state: State, progress: Retiming) -> None:
    """Recompute the due times of the next slice of orphans after their namespace's minimum grace has changed.

    The namespace's cleanups wait until all of its orphans have been updated.
    """
    namespace = progress.namespace
    most = state.bounds.expirations_per_batch_max
    states = (ORPHANED, DUE)
    waiting = heapq.merge(*(state.generations.after((namespace, each), progress.after) for each in states))
    chosen = list(islice(waiting, most))
    for orphan in map(state.resources.get_by_generation, chosen):
        if not orphan.claims and not orphan.grace_ended and state.will_be_cleaned(orphan):
            recompute_due_time(state, orphan)
    state.retimings.discard(namespace)  # Reinserting the row moves it to the end, so namespaces take turns.
    if len(chosen) == most:
        state.retimings.put(namespace, Retiming(namespace, chosen[-1]))


def recompute_due_time(state: State, orphan: Resource) -> None:
    """Update an orphan's due time from its current grace. If it was due but that grace is not over, it waits again."""
    due_ms = max(state.clock_ms, grace_ends_ms(state, orphan, max(orphan.orphaned_ms, orphan.held_until_ms)))
    if orphan.state is ORPHANED:
        if due_ms != orphan.due_ms:
            transitions.set_grace_end(state, orphan, due_ms)
    elif due_ms > state.clock_ms:
        state.answers.discard(orphan.key)
        transitions.set_grace_end(state, orphan, due_ms)
