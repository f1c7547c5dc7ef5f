"""The rules for resources until their cleanup is claimed: leasing, orphaning, grace, holds and embargoes.

Each target (the thing that a cleanup would delete) is owned by at most one resource.

Once a resource's cleanup has been claimed, that generation cannot be leased again, because an attempt that appeared to
fail may still take effect. The exception is a resource whose attempts are all known to have deleted nothing. The name
is free again once the resource is cleaned, or an operator has ended its cleanup. The next generation then has a higher
fencing token.
"""

import heapq
from itertools import islice

from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import erasure_marks
from garbagetruck.cluster.machine.cleaning import row_batches
from garbagetruck.cluster.machine.holders import lockouts, overdue, witnesses
from garbagetruck.cluster.machine.holders.brakes import scale_ins
from garbagetruck.cluster.machine.keeping import keeps
from garbagetruck.cluster.machine.lost_writes import doubts
from garbagetruck.cluster.machine.records import (
    CLAIMED,
    DUE,
    KEPT,
    LIVE,
    ORPHANED,
    REFUSAL_HOLDS,
    Cause,
    Claim,
    CleanupOutcome,
    CleanupSpec,
    Embargo,
    EventType,
    Hold,
    Kept,
    LateAttempt,
    Lease,
    LeaseEnds,
    Marked,
    Outcomes,
    Resource,
    ResourceKey,
    ResourceState,
    Retiming,
    TrashTimes,
    Why,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import AcquireLease, PlaceHold, RemoveHold, SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import UNKEEP, Reason, Refused, ResourceChanged, build_quota_refusal
from garbagetruck.cluster.machine.resources import protections
from garbagetruck.cluster.machine.state import State, transitions
from garbagetruck.cluster.machine.state.indexes import Overlap, TimerKind

BEING_CLEANED_RETRY_MS_MIN = 100
"""The minimum retry delay for a caller that waits for a cleanup to end, even if the cleanup is past its deadline."""
HOLD_SHARES = 4
"""The number of equal shares into which a resource's limit on holds is divided.

Each client may use one share, and one share is reserved for operators.
"""


def advice_to_raise_limit(state: State) -> str:
    """Return the advice on how to raise a cluster-wide limit, or "" if the cluster's version cannot change limits."""
    return "raise it with `namespace limits`" if state.features.settable_limits else ""


def check_acquire(state: State, operation: AcquireLease, *, is_back: bool) -> Refused | None:
    """Return a refusal if the resource cannot be leased now, or else None.

    `is_back` is True if quotas do not apply. That is so if the holder leases the resource again after its lease expired
    (a comeback), or if it presents a valid ticket.
    """
    key = (operation.namespace, operation.resource)
    resource = state.resources.get(key)
    if operation.generation and (resource is None or resource.generation != operation.generation):
        return _build_missing_resource_refusal(state, operation)
    if operation.unkeep and (refusal := keeps.check_unkeep(state, operation, _requested_cleanups(operation))):
        return refusal
    if resource is None:
        if operation.existing and not keeps.is_name_kept(state, *key):
            return _build_missing_resource_refusal(state, operation)
        is_guest = operation.only_protects and protections.needs_guest(state, operation)
        return check_new_resource(
            state, key, () if is_guest else _contested_cleanups(state, operation), is_back=is_back
        )
    if not resource.is_intact:
        return being_cleaned_refusal(state, resource)
    if len(resource.leases) >= state.bounds.leases_per_resource_max and not is_back:
        return build_quota_refusal(
            f"resource {resource.name!r}",
            "leases_per_resource_max",
            state.bounds.leases_per_resource_max,
            advice_to_raise_limit(state),
        )
    return None if operation.cleanup is None else _check_requested_cleanups(state, operation, resource)


def _check_requested_cleanups(state: State, operation: AcquireLease, resource: Resource) -> Refused | None:
    """Check the cleanups in a request to lease an existing resource. Return a refusal, or None if they are acceptable.

    The cleanups must conflict neither with the resource's current cleanups, nor with the targets of another resource.
    """
    requested = _requested_cleanups(operation)
    contested = _contested_cleanups(state, operation)
    present = resource.cleanups
    becomes_owner = resource.only_protects and any(
        each.target == present[0].target for each in requested if each not in contested
    )
    if resource.is_guest and not (operation.only_protects or becomes_owner):
        why = f"resource {resource.name!r} only protects a file that is being read; try again after its last lease"
        return Refused(Reason.CLEANUP_CONFLICT, why, "cleanup")
    if protections.covers_same_target(operation, resource, requested):
        return _check_targets_not_owned(state, resource, contested)
    if (kept := state.kept.get(resource.key)) is not None:
        if operation.unkeep or any(keeps.is_kept(state, each.target) for each in requested):
            return _check_targets_not_owned(state, resource, contested)
        return Refused(
            Reason.CLEANUP_CONFLICT,
            f"resource {resource.name!r} became permanent: {kept.holder!r} kept it, so nobody will clean it; "
            "lease it without a cleanup. It can have a cleanup again after its last lease and hold have ended",
            "cleanup",
            metadata=(("kept_by", kept.holder),),
        )
    if requested == present:
        return None
    if state.features.file_spellings and list(map(_normalize_cleanup, requested)) == list(
        map(_normalize_cleanup, present)
    ):
        return None
    if not present:
        return _check_targets_available(state, contested)
    # The same parameters lead to different targets if their root has moved. The resource then keeps its old targets.
    only_targets_differ = [replace(each, target="") for each in requested] == [
        replace(each, target="") for each in present
    ]
    if only_targets_differ and state.features.moved_targets:
        return _check_targets_available(state, tuple(each for each in requested if each not in present))
    description = ", then ".join(f"{each.handler!r} on {each.target!r}" for each in present)
    if [each.target for each in requested] == [each.target for each in present]:
        description += f", with the parameters {', then '.join(str(dict(each.parameters)) for each in present)}"
    noun = "cleanup" if resource.steps is None else "list of cleanups"
    why = f"resource {resource.name!r} already has the cleanup {description}; specify the same {noun}, or none"
    return Refused(Reason.CLEANUP_CONFLICT, why, "cleanup")


def _check_targets_not_owned(state: State, resource: Resource, requested: tuple[CleanupSpec, ...]) -> Refused | None:
    """Return a refusal if a requested target that the resource does not own yet is unavailable, or else None."""
    owned = {each.target for each in resource.cleanups}
    return _check_targets_available(state, tuple(each for each in requested if each.target not in owned))


def _normalize_cleanup(cleanup: CleanupSpec) -> CleanupSpec:
    """Drop a file cleanup's `path` and `root` parameters, so that relative and absolute paths compare equal.

    A cleanup of another handler, or with other parameters, is returned unchanged.
    """
    has_only_path = cleanup.target.startswith("file:/") and dict(cleanup.parameters).keys() <= {"path", "root"}
    return replace(cleanup, parameters=()) if has_only_path else cleanup


def _requested_cleanups(operation: AcquireLease) -> tuple[CleanupSpec, ...]:
    return () if operation.cleanup is None else (operation.cleanup, *operation.later)


def _contested_cleanups(state: State, operation: AcquireLease) -> tuple[CleanupSpec, ...]:
    """Return the requested cleanups whose targets must be available: all but those that a lost lease takes back."""
    requested = _requested_cleanups(operation)
    if not operation.lost_generation:
        return requested
    return tuple(each for each in requested if not protections.may_take_back(state, operation, each.target))


def check_new_resource(
    state: State, key: ResourceKey, cleanups: tuple[CleanupSpec, ...], *, is_back: bool
) -> Refused | None:
    """Return a refusal if an embargo, the quota or another resource's target forbids this new resource. Else None."""
    namespace, name = key
    resource_count = state.resource_totals.get(namespace, 0)
    if state.embargoes.rows:
        if embargo := _check_name_embargo(state, namespace, name):
            return embargo
        resource_count += state.embargoes.count_without_resource(namespace)
    limit = state.namespaces.rows[namespace].limits.resources_max
    if resource_count >= limit and not is_back:
        return build_quota_refusal(f"namespace {namespace!r}", "resources_max", limit, "raise it with `namespace set`")
    return _check_targets_available(state, cleanups)


def _build_missing_resource_refusal(state: State, operation: AcquireLease) -> Refused:
    """Return the refusal for an acquire that requires a resource or generation that does not exist."""
    key = (operation.namespace, operation.resource)
    refusal = not_found_refusal(*key)
    if not state.features.generations:
        return refusal
    cleaned = key in state.tombstones.rows
    which = f" of generation {operation.generation}" if operation.generation else ""
    message = f"{refusal.message}{which}"
    if cleaned:
        return replace(refusal, message=f"{message}: it was cleaned", metadata=(("state", "cleaned"),))
    return replace(refusal, message=message, metadata=(("state", "unknown"),))


def _check_targets_available(state: State, cleanups: tuple[CleanupSpec, ...]) -> Refused | None:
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
    return _check_target_embargo(state, target) if state.embargoes.rows else None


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


def being_cleaned_refusal(state: State, resource: Resource) -> Refused:
    """Return the refusal for a request on a resource whose cleanup has begun or is a dead letter."""
    if resource.erasure_id:
        return erasure_marks.build_refusal(state, resource)
    if resource.state is ResourceState.DEAD_LETTER:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"the cleanup of resource {resource.name!r} used up its attempts ({resource.last_error}); an operator must "
            "retry or discard it before the name can be used again",
            "resource",
            metadata=(("state", resource.state.value),),
        )
    until_ms = resource.claim.deadline_ms if resource.claim is not None else resource.due_ms
    retry_after_ms = max(BEING_CLEANED_RETRY_MS_MIN, until_ms - state.clock_ms)
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"resource {resource.name!r} is being cleaned (attempt {resource.attempts or 1}); acquire it again afterwards",
        "resource",
        retry_after_ms,
        metadata=(("state", resource.state.value),),
    )


def attach_lease(state: State, operation: AcquireLease, lease: Lease) -> Resource:
    """Add a new lease to its resource, and return the resource. The resource is created if it does not exist."""
    if operation.lost_generation:
        protections.clear_way_for_writer(state, operation, _requested_cleanups(operation))
    resource = state.resources.get((lease.namespace, lease.resource))
    if resource is None:
        grace_ms = operation.grace_ms
        if not state.features.retiming:
            grace_ms = max(grace_ms, state.namespaces.rows[lease.namespace].cleanup.grace_ms_min)
        drawn_in = state.incarnation if operation.is_drawn and not operation.lost_generation else 0
        is_guest = operation.only_protects and protections.needs_guest(state, operation)
        cleanups = _requested_cleanups(operation)
        attached = transitions.create(state, lease, cleanups, grace_ms, drawn_in, is_guest=is_guest)
        if operation.only_protects:
            attached = transitions.set_only_protects(state, attached, only_protects=True)
    else:
        attached = _attach_to_existing(state, operation, witnesses.carry_over_wait_for_writes(state, resource), lease)
    if operation.lost_generation:
        attached = doubts.mark_in_doubt_if_recreated(state, attached, operation.lost_generation)
    if state.doubts.rows:
        doubts.update_index(state, attached)
    if operation.unkeep:
        attached = doubts.approve_cleanup_if_in_doubt(state, attached)
        keeps.unkeep(state, attached)
    elif operation.cleanup is None:
        keeps.record_reader(state, attached.key)
    if state.awaited_holds.rows:
        lockouts.place_awaited_hold(state, attached.key)
        return state.resources[attached.key]
    return attached


def _attach_to_existing(state: State, operation: AcquireLease, resource: Resource, lease: Lease) -> Resource:
    """Add a lease to an existing resource. If the resource is an orphan, this cancels its pending cleanup.

    The request's cleanups are used only if the resource has none yet, if it only protected its target so far, or if it
    was kept and becomes temporary again.
    """
    key = resource.key
    requested = _requested_cleanups(operation)
    if resource.erasure_id:
        erasure_marks.note_returning_holder(state, operation)
        requested = ()
    elif operation.only_protects or resource.only_protects:
        requested = protections.choose_new_cleanups(state, operation, resource, requested)
    elif key in state.kept.rows and (
        operation.unkeep or not all(keeps.is_kept(state, each.target) for each in requested)
    ):
        state.kept.pop(key)  # Targets that stay permanent are still protected by their own keep records.
        keeps.record_reader(state, key)
    elif resource.cleanup is not None:
        requested = ()
    reads = state.features.lasting_erasures and (operation.existing or operation.cleanup is None)
    joined = transitions.acquire(state, resource, lease, requested, operation, reads=reads or operation.only_protects)
    if requested and (operation.only_protects or resource.only_protects):
        joined = transitions.set_only_protects(state, joined, only_protects=operation.only_protects)
    if resource.grace_ended and not joined.grace_ended and state.features.erasures:
        state.emit_and_store_resource_event(
            EventType.GRACE_RESTORED, resource, lease_id=lease.id, holder=lease.holder, token=lease.token
        )
    if resource.state is not LIVE:
        for table in state.answers, state.blocked:
            table.discard(key)
        if resource.claims and not resource.erasure_id:
            state.embargoes.discard(key)  # No embargo is needed: nothing was deleted, and no delete is in flight.
        state.emit_and_store_resource_event(
            EventType.RESOURCE_ADOPTED, resource, lease_id=lease.id, holder=lease.holder, token=lease.token
        )
    return joined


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
    if keep and resource.only_protects:
        resource = transitions.set_only_protects(state, resource, only_protects=False)
    if keep and resource.holds and state.features.lockouts:
        resource = lockouts.remove_keep_refused_hold(state, resource, lease.holder)
    if end.expired:
        resource = scale_ins.copy_with_expiry_recorded(state, resource, lease)
    is_last = resource.leases == (lease.id,)
    ends = _merge_lease_end(state, resource.ends, end)
    if keep:
        keeps.remember(state, resource)
    if keep and (resource.holds or not is_last):
        mark_permanent(state, resource, lease.holder, lease.id)
    if not is_last:
        transitions.end_lease(state, resource, lease, ends)
    elif (keep or key in state.kept.rows) and not resource.holds:
        detail = sentences.describe_kept(state.kept[key].holder if key in state.kept.rows else lease.holder)
        forget_kept_resource(
            state, resource, detail, replace(why, cause=Cause.KEPT) if keep else endings.KEPT, lease.holder
        )
    elif resource.cleanup is None and not resource.holds:
        forget(state, resource, sentences.describe_no_cleanup())
    elif resource.only_protects:
        due_ms = _compute_due_ms(state.clock_ms, state.grace_ms(resource), ends.relied_until_ms if ends else 0)
        protections.end_last_lease(state, resource, ends, due_ms)
    else:
        _make_orphan(state, resource, ends, why)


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
    doubts.update_index(state, resource)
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
        due_ms = grace_ends_ms(state, replace(resource, ends=ends), state.clock_ms)
    else:
        due_ms = _compute_due_ms(
            state.clock_ms, 0 if resource.grace_ended else grace_ms, ends.relied_until_ms if ends else 0
        )
    orphan = transitions.end_last_lease(
        state,
        resource,
        ends,
        why if is_recorded else resource.why,
        grace_ms=resource.grace_ms if state.features.retiming else grace_ms,
        due_ms=0 if state.kept.rows and resource.key in state.kept.rows else due_ms,
    )
    state.emit(
        EventType.RESOURCE_ORPHANED, orphan.namespace, orphan.name, detail=sentences.describe_orphaned(orphan.due_ms)
    )
    if orphan.due_ms <= state.clock_ms and state.will_be_cleaned(orphan):
        # Make the orphan due now. If that were left to the regular pass over expired deadlines, the pass would report
        # a backlog after every release.
        make_orphan_due(state, orphan)


def make_orphan_due(state: State, orphan: Resource) -> None:
    """Make an orphan due when its grace ends.

    If its cleanups would delete something kept, mark it as blocked instead.
    """
    if keeps.blocks_cleanup(state, orphan):
        state.blocked.put(orphan.key, Marked(*orphan.key))
        state.update_delay_index(orphan)
        return
    is_unrelated = orphan.lost_by is not None and scale_ins.is_unrelated_to_missing_holders(state, orphan)
    transitions.mark_due(state, orphan, is_unrelated=is_unrelated)
    state.emit(EventType.CLEANUP_DUE, orphan.namespace, orphan.name)
    if orphan.erasure_id and orphan.was_renamed_to_keep:  # Its cleanup would find nothing, and call that erased.
        error = sentences.describe_renamed_before_erasure()
        transitions.make_dead_letter(state, state.resources[orphan.key], error)
        state.emit_and_store_resource_event(EventType.CLEANUP_DEAD_LETTER, orphan, error)


def forget(
    state: State,
    resource: Resource,
    why: sentences.Sentence,
    *,
    actor: str = "",
    outcomes: Outcomes = (),
    trash: TrashTimes = (),
) -> None:
    """Remove a resource from the state without running its remaining cleanups.

    Pass `outcomes`, with one outcome for each cleanup, if some cleanups were skipped because their targets are kept.
    `trash` gives, for each cleanup, the time until which its target stays in the trash. It defaults to
    `resource.trash`.
    """
    extend_embargo_for_late_attempts(state, resource)
    transitions.remove(state, "forget", resource)
    if resource.steps is not None:
        kept = [each for each, outcome in zip(resource.cleanups, outcomes, strict=False) if outcome is KEPT]
        why = sentences.append_uncleaned_targets(why, (each.target for each in kept or resource.cleanups_left))
    if resource.cleanup is None or resource.only_protects:
        # This removal is routine, so it is left out of the resource's event history.
        state.emit(EventType.RESOURCE_FORGOTTEN, *resource.key, holder=actor, detail=why)
    else:
        until_ms = max(trash or resource.trash, default=0)
        state.emit_and_store_resource_event(
            EventType.RESOURCE_FORGOTTEN, resource, why, holder=actor, outcomes=outcomes, trash_until_ms=until_ms
        )


def forget_kept_resource(
    state: State, resource: Resource, detail: sentences.Sentence, why: Why, holder: str = ""
) -> None:
    """Remove a resource whose remaining cleanups must not run because their targets are kept.

    `holder` is the holder whose lease ends together with the resource, if there is one.
    """
    state.endings += endings.build_endings_for_remaining_cleanups(
        resource, state.clock_ms, End.KEPT, why, holder=holder
    )
    outcomes = finished_step_outcomes(resource) + (KEPT,) * len(resource.cleanups_left)
    forget(state, resource, detail, outcomes=outcomes if state.features.step_outcomes else ())


def record_abandoned_cleanups(state: State, resource: Resource, why: Why, *, holder: str = "") -> None:
    """Record in the history that an operator has abandoned the resource's remaining cleanups.

    If the resource is permanent, the cleanups are recorded as kept instead. One that only protects has none to record.
    """
    if resource.only_protects:
        return
    outcome = End.KEPT if resource.key in state.kept.rows else End.ABANDONED
    for ending in endings.build_endings_for_remaining_cleanups(resource, state.clock_ms, outcome, why, holder=holder):
        state.endings.append(row_batches.append_deleted_row_count(state, resource, ending))


def finished_step_outcomes(resource: Resource) -> Outcomes:
    """Return the outcome of each finished step of the resource's cleanup.

    The outcome is `UNREPORTED` if the step finished before the cluster's version supported recording outcomes.
    """
    done = len(resource.cleanups) - len(resource.cleanups_left)
    return (CleanupOutcome.UNREPORTED,) * (done - len(resource.outcomes)) + resource.outcomes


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
    """Return True if a hold would stop the resource's running SQL cleanup before it deletes its next batch of rows.

    Return False if an operator has already decided to end the cleanup, because that decision takes effect despite a
    hold.
    """
    return row_batches.is_deleting_in_batches(state, resource) and resource.key not in state.pending_verdicts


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
        return build_quota_refusal(who, "holds_per_resource_max", most, advice_to_raise_limit(state))
    share = max(1, most // HOLD_SHARES)
    own = sum(each.actor == operation.actor for each in holds)
    fits_client_share = own < share and len(holds) < most - share
    if operation.caller is None or fits_client_share:
        return None
    advice = advice_to_raise_limit(state)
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
    due_ms = grace_ends_ms(state, changed, changed.held_until_ms)
    if due_ms > max(changed.due_ms, state.clock_ms):
        if changed.claims:
            transitions.postpone(state, changed, due_ms, is_grace=True)
        else:
            _recompute_due_time(state, changed)


def _forget_orphan_without_holds(state: State, resource: Resource) -> None:
    """Remove an orphan that will never be cleaned, once its last hold is gone.

    The holds were the only reason for the cluster to remember the resource.
    """
    if resource.only_protects:
        protections.forget_if_unused(state, resource)
    elif not resource.holds and resource.state is ORPHANED and not state.will_be_cleaned(resource):
        kept = state.kept.get(resource.key)
        kept_by = None if kept is None else kept.holder
        forget_kept_resource(state, resource, sentences.describe_last_hold_gone(kept_by), endings.KEPT)


def not_found_refusal(namespace: str, resource: str) -> Refused:
    """Return the refusal for a resource that does not exist."""
    return Refused(Reason.RESOURCE_NOT_FOUND, f"no resource {resource!r} in namespace {namespace!r}", "resource")


# -- Grace -------------------------------------------------------------------------------------------------------------
# Shortening a grace only changes the orphan's due time. The next sweep then makes the orphan due, and checks the
# brakes before the cleanup can be claimed.


def _compute_due_ms(since_ms: int, grace_ms: int, relied_until_ms: int) -> int:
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
    return _compute_due_ms(since_ms, grace_ms, resource.relied_until_ms)


def end_grace(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Apply an operator's `cleanup now`, which ends the resource's grace or its wait for a retry.

    The command does not restart a dead letter. It leaves an erasure as it is, which has no grace anyway.
    """
    if resource.erasure_id and not resource.leases:
        return ResourceChanged(resource.revision, resource.state)
    if resource.leases:
        why = f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}, so it is still in use"
        values = {"leases": str(len(resource.leases))}
        for silence in overdue.list_silences(state, resource)[:1]:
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
    elif keeps.targets_contain_keeps(state, resource) or len(keeps.kept_targets(state, resource)) == len(left):
        why = f"is kept, or contains something kept; make it temporary with `{UNKEEP}`"
        advice = UNKEEP
    if why:
        metadata = (("state", resource.state.value), ("advice", advice))
        return Refused(Reason.NOT_IN_GRACE, f"resource {resource.name!r} {why}", "resource", metadata=metadata)
    due_ms = _compute_due_ms(state.clock_ms, 0, resource.relied_until_ms)
    erased = Why(Cause.ERASED, operation.actor, operation.reason) if state.features.causes else None
    resource = doubts.approve_cleanup_if_in_doubt(state, resource)
    if resource.state is not ORPHANED:
        due_ms = min(due_ms, resource.due_ms)
    changed = transitions.end_grace(state, resource, due_ms, erased)
    state.emit_and_store_resource_event(
        EventType.GRACE_ENDED, resource, sentences.from_operation(operation.reason), holder=operation.actor
    )
    return ResourceChanged(changed.revision, changed.state)


def apply_new_minimum_grace(state: State, progress: Retiming) -> None:
    """Recompute the due times of the next batch of orphans after their namespace's minimum grace has changed.

    The namespace's cleanups wait until all of its orphans have been updated.
    """
    namespace = progress.namespace
    most = state.bounds.expirations_per_batch_max
    states = (ORPHANED, DUE)
    waiting = heapq.merge(*(state.generations.after((namespace, each), progress.after) for each in states))
    chosen = list(islice(waiting, most))
    for orphan in map(state.resources.get_by_generation, chosen):
        if not orphan.claims and not orphan.grace_ended and state.will_be_cleaned(orphan):
            _recompute_due_time(state, orphan)
    state.retimings.discard(namespace)  # Reinserting the row moves it to the end, so namespaces take turns.
    if len(chosen) == most:
        state.retimings.put(namespace, Retiming(namespace, chosen[-1]))


def _recompute_due_time(state: State, orphan: Resource) -> None:
    """Update an orphan's due time from its current grace. If it was due but that grace is not over, it waits again."""
    due_ms = max(state.clock_ms, grace_ends_ms(state, orphan, max(orphan.orphaned_ms, orphan.held_until_ms)))
    if orphan.state is ORPHANED:
        if due_ms != orphan.due_ms:
            transitions.set_grace_end(state, orphan, due_ms)
    elif due_ms > state.clock_ms:
        state.answers.discard(orphan.key)
        transitions.set_grace_end(state, orphan, due_ms)


# -- Embargoes (I1, I5) ------------------------------------------------------------------------------------------------
# A delete request can arrive late, because its leader was suspended or the network delayed it. If the handler cannot
# fence, the request then removes whatever is at the target by that time. An embargo therefore blocks the resource's
# name and targets until no late request can arrive.
#
# - Each unfenced claim puts the name and targets under embargo until the claim's deadline plus `embargo_ms`, in cluster
#   time. With several claims the latest end applies, because any of their attempts may arrive late.
# - A claim does not count if its attempt has deleted nothing, and never will.
# - An embargo remains after its resource is cleaned, discarded or forgotten.
# - A resource that an operator removes is also under embargo for as long as a failed attempt may take effect.
# - During an embargo, no resource can be created with that name, or take a target that overlaps an embargoed target.
# - A name under embargo counts towards its namespace's `resources_max`, which limits the size of the embargo table.

CONTAINS_EMBARGO_RETRY_MS = 10_000
"""The retry delay for a caller that wants to lease a folder in which some target is under embargo.

The delay is fixed because the folder may contain many such targets, and the latest end of their embargoes is not known.
"""


def extend_embargo(state: State, resource: Resource, until_ms: int, token: int = 0) -> None:
    """Block the resource's name and targets from reuse until at least `until_ms`.

    `token` identifies the claim that caused this extension, so that `lift_embargo` can undo it.
    """
    targets = tuple(each.target for each in resource.cleanups)
    present = state.embargoes.get(resource.key)
    if present is None:
        _put_embargo(state, resource.key, targets, until_ms, token, 0)
        return
    # Only an erasure takes a name that is under embargo, and it may have other targets.
    targets = tuple(dict.fromkeys((*present.targets, *targets)))
    if present.until_ms < until_ms:
        _put_embargo(state, resource.key, targets, until_ms, token, present.until_ms if token else 0)
    elif targets != present.targets:
        _put_embargo(state, resource.key, targets, present.until_ms, 0, 0)


def _put_embargo(
    state: State, key: ResourceKey, targets: tuple[str, ...], until_ms: int, token: int, before_ms: int
) -> None:
    state.embargoes.put(key, Embargo(*key, targets[0], until_ms, targets[1:], token, before_ms))
    state.timers.schedule(until_ms, TimerKind.EMBARGO, key, key[0])


def lift_embargo(state: State, resource: Resource, token: int) -> None:
    """Undo the `extend_embargo` call for the claim with this fencing token, if it was the latest extension."""
    embargo = state.embargoes.get(resource.key)
    if embargo is not None and embargo.token == token:
        state.embargoes.pop(resource.key)
        if embargo.before_ms > state.clock_ms:
            _put_embargo(state, resource.key, embargo.targets, embargo.before_ms, 0, 0)


def _check_name_embargo(state: State, namespace: str, name: str) -> Refused | None:
    """Return a refusal if the resource name is under embargo, or else None."""
    embargo = state.embargoes.get((namespace, name))
    if embargo is None:
        return None
    why = f"a delayed attempt to clean an earlier resource {name!r} may still arrive, and could delete the new one"
    return _build_embargo_refusal(state, why, "resource", embargo.until_ms)


def _check_target_embargo(state: State, target: str) -> Refused | None:
    """Return a refusal if the target is under embargo or overlaps a target that is, or else None."""
    targets = state.embargoes.targets
    until_ms = targets.owner(target)
    if until_ms is None:
        overlap = targets.overlap(target)
        if overlap is None:
            return None
        until_ms = state.clock_ms + CONTAINS_EMBARGO_RETRY_MS if overlap.owner is None else overlap.owner
    why = f"a delayed attempt to clean what was at {target!r} may still arrive, and could delete new data there"
    return _build_embargo_refusal(state, why, "cleanup", until_ms)


def _build_embargo_refusal(state: State, why: str, field: str, until_ms: int) -> Refused:
    left_ms = max(1, until_ms - state.clock_ms)
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"{why}: try again in {format_remaining(left_ms)}, or use another name",
        field,
        left_ms,
        metadata=(("until_ms", str(until_ms)),),
    )


# -- Late attempts -----------------------------------------------------------------------------------------------------
# An attempt that failed may only have timed out, and can still take effect until its claim's deadline. That is harmless
# for a retry. But if an operator abandons the cleanup, the unchanged target can be leased again, and fencing does not
# protect it from the late attempt.
#
# A cleaned target needs no such wait. Whatever replaces it is newer than the attempt, so fencing protects it, and
# handlers that cannot fence have an embargo anyway.


def record_late_attempt(state: State, resource: Resource, claim: Claim, *, until_ms: int = 0) -> None:
    """Record that a cleanup attempt, such as one that timed out, may still delete the resource's target.

    The risk lasts until the deadline of the attempt's claim, or until `until_ms` if that is later.
    """
    key: ResourceKey = resource.key
    until_ms = max(claim.deadline_ms + 1, until_ms)
    if state.features.late_attempts and until_ms > late_attempts_end_ms(state, resource):
        state.late_attempts.put(key, LateAttempt(*key, until_ms))


def late_attempts_end_ms(state: State, resource: Resource) -> int:
    """Return the time until which an earlier cleanup attempt may still delete the target, or 0 if none can any more."""
    late = state.late_attempts.get(resource.key)
    return late.until_ms if late is not None and late.until_ms > state.clock_ms else 0


def extend_embargo_for_late_attempts(state: State, resource: Resource) -> None:
    """Block the reuse of a resource's name and targets for as long as an earlier cleanup attempt may still take effect.

    This is for a resource that is removed without being cleaned.
    """
    if until_ms := late_attempts_end_ms(state, resource):
        extend_embargo(state, resource, until_ms)
