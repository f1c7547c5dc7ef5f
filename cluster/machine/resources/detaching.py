"""Takes an ended lease from its resource, which may then become an orphan, and makes an orphan due."""

from msgspec.structs import replace

from garbagetruck.cluster.machine import erasure_marks, holders, keeping, lost_writes
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import (
    Cause,
    EventType,
    Kept,
    Lease,
    LeaseEnds,
    Marked,
    Resource,
    Why,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.resources import grace, permanent_uses, protections, removal
from garbagetruck.cluster.machine.state import State, transitions


def detach_lease(state: State, lease: Lease, end: LeaseEnds, why: Why, *, keep: bool) -> None:
    """Remove an ended lease from its resource. If it was the last lease, the resource is orphaned or removed.

    If `keep` is True, the resource becomes permanent.
    """
    key = (lease.namespace, lease.resource)
    resource = state.resources[key]
    if resource.erasure_id and erasure_marks.is_set_aside(state, lease):
        aside_ends = _merge_lease_end(state, state.erasures[key].aside_ends, end)
        erasure_marks.note_end_of_set_aside(state, lease, aside_ends, why)
        return
    if (end.expired or end.relied_until_ms) and state.features.erasures:
        resource = erasure_marks.note_end_of_lease(state, resource, lease, end)
    if keep:
        resource = _prepare_for_keep(state, resource, lease)
    if end.expired:
        resource = brakes.copy_with_expiry_recorded(state, resource, lease)
    is_last = resource.leases == (lease.id,)
    ends = _merge_lease_end(state, resource.ends, end)
    if keep:
        keeping.remember(state, resource)
    if keep and (resource.holds or not is_last):
        mark_permanent(state, resource, lease.holder, lease.id)
    if not is_last:
        transitions.end_lease(state, resource, lease, ends)
    elif (keep or key in state.kept.rows) and not resource.holds:
        detail = sentences.describe_kept(state.kept[key].holder if key in state.kept.rows else lease.holder)
        removal.forget_kept_resource(
            state, resource, detail, replace(why, cause=Cause.KEPT) if keep else endings.KEPT, lease.holder
        )
    elif resource.cleanup is None and not resource.holds:
        removal.forget(state, resource, sentences.describe_no_cleanup())
    elif resource.only_protects:
        due_ms = grace.compute_due_ms(state.clock_ms, state.grace_ms(resource), ends.relied_until_ms if ends else 0)
        protections.end_last_lease(state, resource, ends, due_ms)
    else:
        _make_orphan(state, resource, ends, why)


def keep_under_lease(state: State, lease: Lease) -> None:
    """Make the resource of a lease permanent. The lease goes on, like the resource's other leases."""
    resource = _prepare_for_keep(state, state.resources[lease.namespace, lease.resource], lease)
    keeping.remember(state, resource)
    mark_permanent(state, resource, lease.holder, lease.id)


def _prepare_for_keep(state: State, resource: Resource, lease: Lease) -> Resource:
    """Return the resource as an ordinary one, and without the hold of an earlier keep that was refused."""
    if resource.only_protects:
        resource = transitions.set_only_protects(state, resource, only_protects=False)
    if resource.holds and state.features.lockouts:
        resource = holders.on_resource_kept(state, resource, lease.holder)
    return resource


def _merge_lease_end(state: State, before: LeaseEnds | None, end: LeaseEnds) -> LeaseEnds | None:
    """Return the summary of a resource's ended leases, updated with one more ended lease."""
    if before is None:
        # If someone other than the holder ended the lease, record the end even while the feature `lease_ends` is off.
        # This very operation may be the one that turns the feature on.
        return end if state.features.lease_ends or end.relied_until_ms else None
    return LeaseEnds(end.last_holder, before.expired or end.expired, max(before.relied_until_ms, end.relied_until_ms))


def mark_permanent(state: State, resource: Resource, holder: str, lease_id: str = "") -> None:
    """Mark the resource as permanent. Its leases remain active."""
    key = resource.key
    if key in state.kept.rows:
        return
    state.kept.put(key, Kept(*key, holder, state.clock_ms))
    lost_writes.update_index(state, resource)
    state.emit_and_store_resource_event(EventType.RESOURCE_KEPT, resource, lease_id=lease_id, holder=holder)


def _make_orphan(state: State, resource: Resource, ends: LeaseEnds | None, why: Why) -> None:
    """Turn a resource whose last lease has ended into an orphan, and start its grace."""
    is_recorded = state.features.causes and not resource.grace_ended and not endings.were_all_leases_released(ends)
    grace_ms = resource.grace_ms
    if resource.is_scratch:
        grace_ms = state.grace_ms(replace(resource, leases=(), ends=ends))
    elif state.features.grace_at_last_lease:
        grace_ms = max(grace_ms, state.namespaces.rows[resource.namespace].cleanup.grace_ms_min)
    if resource.erasure_id:
        due_ms = grace.grace_ends_ms(state, replace(resource, ends=ends), state.clock_ms)
    else:
        grace_left_ms = 0 if resource.grace_ended else grace_ms
        relied_until_ms = ends.relied_until_ms if ends else 0
        due_ms = grace.compute_due_ms(state.clock_ms, grace_left_ms, relied_until_ms)
    is_kept = state.kept.rows and resource.key in state.kept.rows
    orphan = transitions.end_last_lease(
        state,
        resource,
        ends,
        why if is_recorded else resource.why,
        grace_ms=resource.grace_ms if state.features.retiming else grace_ms,
        due_ms=0 if is_kept else due_ms,
    )
    state.emit(
        EventType.RESOURCE_ORPHANED, orphan.namespace, orphan.name, detail=sentences.describe_orphaned(orphan.due_ms)
    )
    if orphan.due_ms <= state.clock_ms and state.will_be_cleaned(orphan):
        # Make the orphan due now. If that were left to the sweep, it would report a backlog after every release.
        make_orphan_due(state, orphan)


def make_orphan_due(state: State, orphan: Resource) -> None:
    """Make an orphan due when its grace ends.

    If its cleanups would delete something kept, mark it as blocked instead. An erasure also waits for the programs
    that use its file as a permanent one.
    """
    if keeping.blocks_cleanup(state, orphan):
        state.blocked.put(orphan.key, Marked(*orphan.key))
        state.update_delay_index(orphan)
        return
    if state.permanent_uses.rows and permanent_uses.is_erasure_delayed(state, orphan):
        permanent_uses.delay_erasure(state, orphan)
        return
    is_unrelated = orphan.lost_by is not None and brakes.is_unrelated_to_missing_holders(state, orphan)
    transitions.mark_due(state, orphan, is_unrelated=is_unrelated)
    state.emit(EventType.CLEANUP_DUE, orphan.namespace, orphan.name)
    if orphan.erasure_id and orphan.was_renamed_to_keep:  # Its cleanup would find nothing, and call that erased.
        error = sentences.describe_renamed_before_erasure()
        transitions.make_dead_letter(state, state.resources[orphan.key], error)
        state.emit_and_store_resource_event(EventType.CLEANUP_DEAD_LETTER, orphan, error)
