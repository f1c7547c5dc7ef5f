"""Resources: live, orphaned, due; their holds, targets and embargoes. A target has one owner.

After a claim a generation is not adopted, because an attempt that seemed to fail may still take effect. The exception
is a resource that every attempt has certainly left intact. The name is free again once the resource is cleaned or
settled. The next generation has a higher token.
"""

import heapq
from itertools import islice

from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import (
    doubts,
    endings,
    keeps,
    lockouts,
    overdue,
    row_batches,
    scale_ins,
    sentences,
    transitions,
    witnesses,
)
from garbagetruck.cluster.machine.endings import End
from garbagetruck.cluster.machine.indexes import Overlap, TimerKind
from garbagetruck.cluster.machine.model import (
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
)
from garbagetruck.cluster.machine.operations import AcquireLease, PlaceHold, RemoveHold, SettleCleanup
from garbagetruck.cluster.machine.outcomes import UNKEEP, Reason, Refused, ResourceChanged, over_quota
from garbagetruck.cluster.machine.state import State

BEING_CLEANED_RETRY_MS_MIN = 100
"""The shortest retry delay for a caller that waits for a cleanup to end, even an overdue one."""
HOLD_SHARES = 4
"""A client may use one such share of a resource's holds. One share is kept for operators."""


def raise_limit(state: State) -> str:
    """The remedy for one of the cluster's limits, once they can be set."""
    return "raise it with `namespace limits`" if state.features.settable_limits else ""


def may_acquire(state: State, operation: AcquireLease, *, is_back: bool) -> Refused | None:
    """Why this resource cannot be leased now, or None. `is_back`: it is a comeback, which no quota refuses."""
    key = (operation.namespace, operation.resource)
    resource = state.resources.get(key)
    if operation.generation and (resource is None or resource.generation != operation.generation):
        return _not_there(state, operation)
    if operation.unkeep and (refusal := keeps.may_unkeep(state, operation, _asked_cleanups(operation))):
        return refusal
    if resource is None:
        return _may_create(state, operation, is_back=is_back)
    if not resource.is_intact:
        return being_cleaned(state, resource)
    if len(resource.leases) >= state.bounds.leases_per_resource_max and not is_back:
        return over_quota(
            f"resource {resource.name!r}",
            "leases_per_resource_max",
            state.bounds.leases_per_resource_max,
            raise_limit(state),
        )
    return None if operation.cleanup is None else _may_name_cleanups(state, operation, resource)


def _may_name_cleanups(state: State, operation: AcquireLease, resource: Resource) -> Refused | None:
    asked = _asked_cleanups(operation)
    present = resource.cleanups
    if (kept := state.kept.get(resource.key)) is not None:
        if operation.unkeep or any(keeps.is_kept(state, each.target) for each in asked):
            owned = {each.target for each in present}
            return _may_take_targets(state, tuple(each for each in asked if each.target not in owned))
        return Refused(
            Reason.CLEANUP_CONFLICT,
            f"resource {resource.name!r} became permanent: {kept.holder!r} kept it, so nobody will clean it; lease it without a "
            "cleanup. It can have one again after its last lease and hold have ended",
            "cleanup",
            metadata=(("kept_by", kept.holder),),
        )
    if asked == present or (state.features.file_spellings and [*map(_plain, asked)] == [*map(_plain, present)]):
        return None
    if not present:
        return _may_take_targets(state, asked)
    # The parameters may be the same, while their root resolves elsewhere by now. The resource keeps its targets.
    moved = [replace(each, target="") for each in asked] == [replace(each, target="") for each in present]
    if moved and state.features.moved_targets:
        return _may_take_targets(state, tuple(each for each in asked if each not in present))
    has = ", then ".join(f"{each.handler!r} on {each.target!r}" for each in present)
    if [each.target for each in asked] == [each.target for each in present]:
        has += f", with the parameters {', then '.join(str(dict(each.parameters)) for each in present)}"
    same = "one" if resource.steps is None else "list"
    why = f"resource {resource.name!r} already has the cleanup {has}; name the same {same}, or none"
    return Refused(Reason.CLEANUP_CONFLICT, why, "cleanup")


def _plain(cleanup: CleanupSpec) -> CleanupSpec:
    """A file's `path` and `root` only spell its target, so a relative and an absolute path are one cleanup."""
    is_spelling = cleanup.target.startswith("file:/") and dict(cleanup.parameters).keys() <= {"path", "root"}
    return replace(cleanup, parameters=()) if is_spelling else cleanup


def _asked_cleanups(operation: AcquireLease) -> tuple[CleanupSpec, ...]:
    return () if operation.cleanup is None else (operation.cleanup, *operation.later)


def _may_create(state: State, operation: AcquireLease, *, is_back: bool) -> Refused | None:
    if operation.existing and not keeps.is_name_kept(state, operation.namespace, operation.resource):
        return _not_there(state, operation)
    there = state.resource_totals.get(operation.namespace, 0)
    if state.embargoes.rows:
        if embargo := _embargo_on_name(state, operation.namespace, operation.resource):
            return embargo
        there += state.embargoes.outliving(operation.namespace)
    limit = state.namespaces.rows[operation.namespace].limits.resources_max
    if there >= limit and not is_back:
        return over_quota(f"namespace {operation.namespace!r}", "resources_max", limit, "raise it with `namespace set`")
    return _may_take_targets(state, _asked_cleanups(operation))


def _not_there(state: State, operation: AcquireLease) -> Refused:
    key = (operation.namespace, operation.resource)
    refusal = not_found(*key)
    if not state.features.generations:
        return refusal
    cleaned = key in state.tombstones.rows
    which = f" of generation {operation.generation}" if operation.generation else ""
    message = f"{refusal.message}{which}{': it was cleaned' if cleaned else ''}"
    return replace(refusal, message=message, metadata=(("state", "cleaned" if cleaned else "unknown"),))


def _may_take_targets(state: State, cleanups: tuple[CleanupSpec, ...]) -> Refused | None:
    for each in cleanups:
        if refusal := may_own(state, each.target):
            return refusal
    return None


def may_own(state: State, target: str) -> Refused | None:
    """Why no resource may take this target now, or None."""
    generation = state.targets.owner(target)
    if generation is not None:
        owner = state.resources.of_generation(generation)
        return Refused(
            Reason.TARGET_IN_USE,
            f"the cleanup's target {target!r} belongs to resource {owner.name!r} (namespace {owner.namespace!r}); "
            "one target has one resource: lease that one",
            "cleanup",
            metadata=(("target", target), ("owner", owner.name), ("owner_namespace", owner.namespace)),
        )
    overlap = state.targets.overlap(target)
    if overlap is not None:
        return _overlap_refusal(state, target, overlap)
    return _embargo_on_target(state, target) if state.embargoes.rows else None


def overlapping(state: State, target: str) -> list[Resource]:
    """The owners of this target, of one around it, or of those within it. Only the last takes a search of all rows."""
    overlap = state.targets.overlap(target)
    if owner := state.targets.owner(target) or (overlap and overlap.owner):
        return [state.resources.of_generation(owner)]
    folder = f"{target}/"
    found = state.resources.mentioning(folder) if overlap else ()
    return [each for each in found if any(cleanup.target.startswith(folder) for cleanup in each.cleanups)]


def _overlap_refusal(state: State, target: str, overlap: Overlap) -> Refused:
    metadata = [("target", target)]
    if overlap.owner is None:
        what = f"it contains {counted(overlap.within, 'target')} of other resources"
        metadata.append(("within", str(overlap.within)))
    else:
        owner = state.resources.of_generation(overlap.owner)
        what = f"it lies within {overlap.container!r} of resource {owner.name!r} (namespace {owner.namespace!r})"
        metadata += [("container", overlap.container), ("owner", owner.name), ("owner_namespace", owner.namespace)]
    return Refused(
        Reason.TARGET_OVERLAPS,
        f"the cleanup's target {target!r} overlaps another resource's: {what}",
        "cleanup",
        metadata=tuple(metadata),
    )


def being_cleaned(state: State, resource: Resource) -> Refused:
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


def attach(state: State, operation: AcquireLease, lease: Lease) -> Resource:
    """Put a new lease on its resource: begin a generation, adopt an orphan, or join the other holders."""
    resource = state.resources.get((lease.namespace, lease.resource))
    if resource is None:
        grace_ms = operation.grace_ms
        if not state.features.retiming:
            grace_ms = max(grace_ms, state.namespaces.rows[lease.namespace].cleanup.grace_ms_min)
        drawn_in = state.incarnation if operation.is_drawn and not operation.lost_generation else 0
        attached = transitions.create(state, lease, _asked_cleanups(operation), grace_ms, drawn_in)
    else:
        attached = _join(state, operation, witnesses.with_writer(state, resource), lease)
    if operation.lost_generation:
        attached = doubts.note_registered(state, attached, operation.lost_generation)
    if state.doubts.rows:
        doubts.update_index(state, attached)
    if operation.unkeep:
        attached = doubts.note_erasure(state, attached)
        keeps.unkeep(state, attached)
    elif operation.cleanup is None:
        keeps.note_reader(state, attached.key)
    if state.awaited_holds.rows:
        lockouts.place_awaited(state, attached.key)
        return state.resources[attached.key]
    return attached


def _join(state: State, operation: AcquireLease, resource: Resource, lease: Lease) -> Resource:
    """The first cleanups that a resource is given stay, unless it has been kept since."""
    key = resource.key
    asked = _asked_cleanups(operation)
    if key in state.kept.rows and (operation.unkeep or not all(keeps.is_kept(state, each.target) for each in asked)):
        state.kept.pop(key)  # the memory protects the targets that stay kept
        keeps.note_reader(state, key)
    elif resource.cleanup is not None:
        asked = ()
    reads = state.features.lasting_erasures and (operation.existing or operation.cleanup is None)
    joined = transitions.acquire(state, resource, lease, asked, operation, reads=reads)
    if resource.state is not LIVE:
        for table in state.answers, state.blocked:
            table.discard(key)
        if resource.claims:
            state.embargoes.discard(key)  # none of its attempts can arrive late
        state.chronicle(EventType.RESOURCE_ADOPTED, resource, lease_id=lease.id, holder=lease.holder, token=lease.token)
    return joined


def detach(state: State, lease: Lease, end: LeaseEnds, why: Why, *, keep: bool) -> None:
    """Take an ended lease off its resource. With the last lease, the resource is orphaned or removed."""
    key = (lease.namespace, lease.resource)
    resource = state.resources[key]
    if keep and resource.holds and state.features.lockouts:
        resource = lockouts.note_kept(state, resource, lease.holder)
    if end.expired:
        resource = scale_ins.with_loss(state, resource, lease)
    is_last = resource.leases == (lease.id,)
    ends = _with_end(state, resource, end)
    if keep:
        keeps.remember(state, resource)
    if keep and (resource.holds or not is_last):
        _keep(state, resource, lease)
    if not is_last:
        transitions.end_lease(state, resource, lease.id, ends)
    elif (keep or key in state.kept.rows) and not resource.holds:
        detail = sentences.kept(state.kept[key].holder if key in state.kept.rows else lease.holder)
        forget_kept(state, resource, detail, replace(why, cause=Cause.KEPT) if keep else endings.KEPT, lease.holder)
    elif resource.cleanup is None and not resource.holds:
        forget(state, resource, sentences.no_cleanup())
    else:
        _orphan(state, resource, ends, why)


def _with_end(state: State, resource: Resource, end: LeaseEnds) -> LeaseEnds | None:
    """Merge the end of one more lease into `resource.ends`."""
    before = resource.ends
    if before is None:  # a release on somebody's behalf may be the first operation of its level
        return end if state.features.lease_ends or end.relied_until_ms else None
    return LeaseEnds(end.last_holder, before.expired or end.expired, max(before.relied_until_ms, end.relied_until_ms))


def _keep(state: State, resource: Resource, lease: Lease) -> None:
    """Make the resource permanent. Its other leases continue."""
    key = resource.key
    if key in state.kept.rows:
        return
    state.kept.put(key, Kept(*key, lease.holder, state.clock_ms))
    doubts.update_index(state, resource)
    state.chronicle(EventType.RESOURCE_KEPT, resource, lease_id=lease.id, holder=lease.holder)


def _orphan(state: State, resource: Resource, ends: LeaseEnds | None, why: Why) -> None:
    is_recorded = state.features.causes and not resource.grace_ended and not endings.all_released(ends)
    grace_ms = resource.grace_ms
    if resource.is_scratch:
        grace_ms = state.grace_ms(replace(resource, leases=(), ends=ends))
    elif state.features.grace_at_last_lease:
        grace_ms = max(grace_ms, state.namespaces.rows[resource.namespace].cleanup.grace_ms_min)
    due_ms = _grace_ends_ms(state.clock_ms, 0 if resource.grace_ended else grace_ms, ends)
    orphan = transitions.end_last_lease(
        state,
        resource,
        ends,
        why if is_recorded else resource.why,
        grace_ms=resource.grace_ms if state.features.retiming else grace_ms,
        due_ms=0 if resource.key in state.kept.rows else due_ms,
    )
    state.emit(EventType.RESOURCE_ORPHANED, orphan.namespace, orphan.name, detail=sentences.orphaned(orphan.due_ms))
    if orphan.due_ms <= state.clock_ms and state.will_be_cleaned(orphan):
        fall_due(state, orphan)  # otherwise the sweep would seem behind after every release


def fall_due(state: State, orphan: Resource) -> None:
    """Make an orphan due at the end of its grace, unless its cleanups would delete something kept."""
    if keeps.blocks(state, orphan):
        state.blocked.put(orphan.key, Marked(*orphan.key))
        state.note_delay(orphan)
        return
    is_unrelated = orphan.lost_by is not None and scale_ins.is_unrelated(state, orphan)
    transitions.fall_due(state, orphan, is_unrelated=is_unrelated)
    state.emit(EventType.CLEANUP_DUE, orphan.namespace, orphan.name)


def forget(
    state: State,
    resource: Resource,
    why: sentences.Sentence,
    *,
    actor: str = "",
    outcomes: Outcomes = (),
    trash: TrashTimes = (),
) -> None:
    """Remove a resource without cleaning it, or all of it.

    `outcomes`: those of all its cleanups, if some are kept. `trash`: likewise, if it is more than the resource has.
    """
    cover_late_attempts(state, resource)
    transitions.remove(state, "forget", resource)
    if resource.steps is not None:
        kept = [each for each, outcome in zip(resource.cleanups, outcomes, strict=False) if outcome is KEPT]
        why = sentences.with_uncleaned(why, (each.target for each in kept or resource.cleanups_left))
    if resource.cleanup is None:  # such resources are removed routinely
        state.emit(EventType.RESOURCE_FORGOTTEN, *resource.key, holder=actor, detail=why)
    else:
        until_ms = max(trash or resource.trash, default=0)
        state.chronicle(
            EventType.RESOURCE_FORGOTTEN, resource, why, holder=actor, outcomes=outcomes, trash_until_ms=until_ms
        )


def forget_kept(state: State, resource: Resource, detail: sentences.Sentence, why: Why, holder: str = "") -> None:
    """Remove a resource whose remaining cleanups are all kept. `holder`: one whose lease is ending with it."""
    state.endings += endings.of_rest(resource, state.clock_ms, End.KEPT, why, holder=holder)
    outcomes = outcomes_so_far(resource) + (KEPT,) * len(resource.cleanups_left)
    forget(state, resource, detail, outcomes=outcomes if state.features.step_outcomes else ())


def note_abandoned(state: State, resource: Resource, why: Why, *, holder: str = "") -> None:
    """Record that an operator gives up the resource's remaining cleanups. Those of a kept resource end as kept."""
    outcome = End.KEPT if resource.key in state.kept.rows else End.ABANDONED
    for ending in endings.of_rest(resource, state.clock_ms, outcome, why, holder=holder):
        state.endings.append(row_batches.with_rows(state, resource, ending))


def outcomes_so_far(resource: Resource) -> Outcomes:
    """One outcome for each step that is done, also if it ended before the state recorded them."""
    done = len(resource.cleanups) - len(resource.cleanups_left)
    return (CleanupOutcome.UNREPORTED,) * (done - len(resource.outcomes)) + resource.outcomes


def place_hold(state: State, operation: PlaceHold, resource: Resource) -> ResourceChanged | Refused:
    others = resource.holds
    if state.features.lockouts:
        others = tuple(each for each in others if each.id not in REFUSAL_HOLDS)
        if operation.hold_id in REFUSAL_HOLDS:
            return Refused(
                Reason.INVALID_ARGUMENT, f"hold_id: {operation.hold_id!r} is reserved; choose another", "hold_id"
            )
    placed = next((hold for hold in resource.holds if hold.id == operation.hold_id), None)
    if placed is not None:
        if placed.actor != operation.actor and operation.caller is not None:  # its owner could remove it
            return Refused(Reason.HOLD_CONFLICT, f"hold {placed.id!r} is somebody else's; choose another id", "hold_id")
        if placed.reason == operation.reason:
            return _extend_hold(state, operation, resource)
        return Refused(
            Reason.HOLD_CONFLICT, f"hold {placed.id!r} is there for another reason: {placed.reason}", "hold_id"
        )
    if resource.state is CLAIMED and not _can_be_stopped(state, resource):
        assert resource.claim is not None, "a claimed resource has its claim"
        return Refused(
            Reason.HOLD_CONFLICT,
            f"resource {resource.name!r} is being cleaned already; a hold cannot call that back",
            "resource",
            max(BEING_CLEANED_RETRY_MS_MIN, resource.claim.deadline_ms - state.clock_ms),
        )
    if refusal := _no_room_for_hold(state, operation, others):
        return refusal
    hold = Hold(operation.hold_id, operation.reason, operation.actor, state.clock_ms)
    return _set_hold(state, operation, resource, (*resource.holds, hold))


def _can_be_stopped(state: State, resource: Resource) -> bool:
    """Whether a hold would stop this claimed resource before its next batch. A pending verdict would still end it."""
    return row_batches.are_running(state, resource) and resource.key not in state.pending_verdicts


def _extend_hold(state: State, operation: PlaceHold, resource: Resource) -> ResourceChanged:
    """Placing a hold again can only make it last longer."""
    until_ms = dict(resource.hold_ends).get(operation.hold_id)
    if until_ms is None or (operation.duration_ms and state.passed_ms(operation.duration_ms) <= until_ms):
        return ResourceChanged(resource.revision, resource.state)
    return _set_hold(state, operation, resource, resource.holds)


def _set_hold(state: State, operation: PlaceHold, resource: Resource, holds: tuple[Hold, ...]) -> ResourceChanged:
    ends = {hold_id: until_ms for hold_id, until_ms in resource.hold_ends if hold_id != operation.hold_id}
    if operation.duration_ms:
        ends[operation.hold_id] = state.passed_ms(operation.duration_ms)
    changed = transitions.change_holds(state, resource, holds, ends)
    detail = sentences.hold_placed(operation.hold_id, operation.reason)
    state.chronicle(EventType.HOLD_PLACED, resource, detail, holder=operation.actor)
    return ResourceChanged(changed.revision, changed.state)


def _no_room_for_hold(state: State, operation: PlaceHold, holds: tuple[Hold, ...]) -> Refused | None:
    most = state.bounds.holds_per_resource_max
    who = f"resource {operation.resource!r}"
    if len(holds) >= most:
        return over_quota(who, "holds_per_resource_max", most, raise_limit(state))
    share = max(1, most // HOLD_SHARES)
    own = sum(each.actor == operation.actor for each in holds)
    if operation.caller is None or (own < share and len(holds) < most - share):
        return None
    rule = f"a client may place {share}, and {share} are kept for operators; remove a hold, or {raise_limit(state)}"
    return over_quota(f"for grant {operation.actor!r}, {who}", "holds_per_resource_max", most, rule)


def remove_hold(state: State, operation: RemoveHold, resource: Resource) -> ResourceChanged | Refused:
    left = tuple(hold for hold in resource.holds if hold.id != operation.hold_id)
    if len(left) == len(resource.holds):
        return Refused(
            Reason.HOLD_NOT_FOUND, f"resource {resource.name!r} has no hold {operation.hold_id!r}", "hold_id"
        )
    placed = next(hold for hold in resource.holds if hold.id == operation.hold_id)
    if (caller := operation.caller) and (placed.actor != operation.actor or placed.id in REFUSAL_HOLDS):
        why = f'grant "{caller.grant}" may not remove hold "{placed.id}", which it did not place; ask an operator'
        return Refused(Reason.PERMISSION_DENIED, why, "hold_id", metadata=(("grant", caller.grant),))
    changed = transitions.change_holds(state, resource, left)
    state.chronicle(EventType.HOLD_REMOVED, resource, sentences.given(operation.hold_id), holder=operation.actor)
    _forget_if_unheld(state, changed)
    return ResourceChanged(changed.revision, changed.state)


def end_holds(state: State, resource: Resource) -> None:
    """Remove the holds whose time is over. An orphan then gets its grace again, even after a failed attempt."""
    over = {hold_id: until_ms for hold_id, until_ms in resource.hold_ends if until_ms <= state.clock_ms}
    left = tuple(each for each in resource.holds if each.id not in over)
    changed = transitions.change_holds(state, resource, left, ended_ms=max(over.values()))
    for hold_id in over:
        state.chronicle(EventType.HOLD_REMOVED, resource, sentences.hold_ended(hold_id))
    if changed.state not in (ORPHANED, DUE) or not state.will_be_cleaned(changed):
        _forget_if_unheld(state, changed)
    elif (due_ms := grace_ends_ms(state, changed, changed.held_until_ms)) > max(changed.due_ms, state.clock_ms):
        if changed.claims:
            transitions.postpone(state, changed, due_ms, is_grace=True)
        else:
            _retime_one(state, changed)


def _forget_if_unheld(state: State, resource: Resource) -> None:
    """An orphan that will not be cleaned is tracked only for its holds."""
    if not resource.holds and resource.state is ORPHANED and not state.will_be_cleaned(resource):
        kept = state.kept.get(resource.key)
        forget_kept(state, resource, sentences.last_hold_gone(None if kept is None else kept.holder), endings.KEPT)


def not_found(namespace: str, resource: str) -> Refused:
    return Refused(Reason.RESOURCE_NOT_FOUND, f"no resource {resource!r} in namespace {namespace!r}", "resource")


# -- Grace -------------------------------------------------------------------------------------------------------------
# A shortened grace only moves the due time. The next sweep makes the orphan due, and judges the brakes first.


def _grace_ends_ms(since_ms: int, grace_ms: int, ends: LeaseEnds | None) -> int:
    due_ms = since_ms + grace_ms + 1 if grace_ms else since_ms  # as in `State.passed_ms`
    if ends is not None and ends.relied_until_ms:  # a revoked lease protects until the clock has passed its deadline
        return max(due_ms, ends.relied_until_ms + 1 + grace_ms)
    return due_ms


def grace_ends_ms(state: State, resource: Resource, since_ms: int) -> int:
    """When the resource's grace ends, if it begins at `since_ms`."""
    return _grace_ends_ms(since_ms, 0 if resource.grace_ended else state.grace_ms(resource), resource.ends)


def end_grace(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Order an erasure. It also ends the wait for a retry, but a dead letter stays one."""
    if resource.leases:
        why = f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}, so it is still in use"
        values = {"leases": str(len(resource.leases))}
        for silence in overdue.silences(state, resource)[:1]:
            why, values["advice"] = f"{why}; {silence.told(state.clock_ms)}", silence.advice
        return Refused(Reason.RESOURCE_IN_USE, why, "resource", metadata=tuple(values.items()))
    why = ""
    advice = ""
    left = resource.cleanups_left
    if not state.will_be_cleaned(resource):
        why = "has no cleanup, or was kept"
    elif resource.state is not ORPHANED and not state.features.waiting_erasures:
        advice = "cleanup retry"
        why = f"is {resource.state}, so its grace is over; if its cleanup has failed, use `{advice}`"
    elif keeps.surrounds_keeps(state, resource) or len(keeps.kept_targets(state, resource)) == len(left):
        why = f"is kept, or contains something kept; erase it with `{UNKEEP}`"
        advice = UNKEEP
    if why:
        metadata = (("state", resource.state.value), ("advice", advice))
        return Refused(Reason.NOT_IN_GRACE, f"resource {resource.name!r} {why}", "resource", metadata=metadata)
    due_ms = _grace_ends_ms(state.clock_ms, 0, resource.ends)
    erased = Why(Cause.ERASED, operation.actor, operation.reason) if state.features.causes else None
    resource = doubts.note_erasure(state, resource)
    changed = transitions.end_grace(
        state, resource, due_ms if resource.state is ORPHANED else min(due_ms, resource.due_ms), erased
    )
    state.chronicle(EventType.GRACE_ENDED, resource, sentences.given(operation.reason), holder=operation.actor)
    return ResourceChanged(changed.revision, changed.state)


def retime(state: State, progress: Retiming) -> None:
    """Apply a namespace's new minimum grace to a bounded number of orphans. Its cleanups wait until all have it."""
    namespace = progress.namespace
    most = state.bounds.expirations_per_batch_max
    states = (ORPHANED, DUE)
    waiting = heapq.merge(*(state.generations.after((namespace, each), progress.after) for each in states))
    chosen = list(islice(waiting, most))
    for orphan in map(state.resources.of_generation, chosen):
        if not orphan.claims and not orphan.grace_ended and state.will_be_cleaned(orphan):
            _retime_one(state, orphan)
    state.retimings.discard(namespace)  # namespaces take turns
    if len(chosen) == most:
        state.retimings.put(namespace, Retiming(namespace, chosen[-1]))


def _retime_one(state: State, orphan: Resource) -> None:
    due_ms = max(state.clock_ms, grace_ends_ms(state, orphan, max(orphan.orphaned_ms, orphan.held_until_ms)))
    if orphan.state is ORPHANED:
        if due_ms != orphan.due_ms:
            transitions.retime(state, orphan, due_ms)
    elif due_ms > state.clock_ms:
        state.answers.discard(orphan.key)
        transitions.retime(state, orphan, due_ms)


# -- Embargoes (I1, I5) ------------------------------------------------------------------------------------------------
# If a handler cannot fence, a delete that a stopped leader sent or the network delayed removes whatever is at the
# target by then. So an embargo blocks the name and the target until late deletes can no longer arrive.
#
# - Each unfenced claim puts name and target under embargo until its deadline plus `embargo_ms`, in cluster time. Of
#   several claims the latest end counts: any of their attempts may be the late one.
# - A claim whose attempt has deleted nothing, and never will, does not count.
# - An embargo outlives its resource, whether that is cleaned, discarded or forgotten.
# - A resource that an operator removes is under embargo, too, while a late attempt may take effect.
# - Under an embargo no generation begins with the name, and no resource takes the target or one that overlaps it.
# - A name under embargo counts towards its namespace's `resources_max`, which bounds the table.

WITHIN_RETRY_MS = 10_000
"""The retry delay for a target that contains an embargoed one. It may contain many, so the true end is not known."""


def extend_embargo(state: State, resource: Resource, until_ms: int, token: int = 0) -> None:
    """Block the name and all targets until at least `until_ms`. `token`: the claim that may take this back."""
    first, *more = (each.target for each in resource.cleanups)
    key = resource.key
    present = state.embargoes.get(key)
    if present is None or present.until_ms < until_ms:
        before_ms = present.until_ms if present is not None and token else 0
        state.embargoes.put(key, Embargo(*key, first, until_ms, tuple(more), token, before_ms))
        state.timers.schedule(until_ms, TimerKind.EMBARGO, key, resource.namespace)


def lift_embargo(state: State, resource: Resource, token: int) -> None:
    """Take back what this claim has added to the embargo."""
    embargo = state.embargoes.get(resource.key)
    if embargo is not None and embargo.token == token:
        state.embargoes.pop(resource.key)
        if embargo.before_ms > state.clock_ms:
            extend_embargo(state, resource, embargo.before_ms)


def _embargo_on_name(state: State, namespace: str, name: str) -> Refused | None:
    """Why no generation may begin with this name now, or None."""
    embargo = state.embargoes.get((namespace, name))
    if embargo is None:
        return None
    why = f"an attempt to clean an earlier resource {name!r} may still arrive"
    return _embargoed(state, why, "resource", embargo.until_ms)


def _embargo_on_target(state: State, target: str) -> Refused | None:
    """Why nobody may take this target now, or None."""
    targets = state.embargoes.targets
    until_ms = targets.owner(target)
    if until_ms is None:
        overlap = targets.overlap(target)
        if overlap is None:
            return None
        until_ms = state.clock_ms + WITHIN_RETRY_MS if overlap.owner is None else overlap.owner
    why = f"an attempt to clean what was at {target!r} may still arrive"
    return _embargoed(state, why, "cleanup", until_ms)


def _embargoed(state: State, why: str, field: str, until_ms: int) -> Refused:
    left_ms = max(1, until_ms - state.clock_ms)
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"{why}: try again in {format_remaining(left_ms)}, or use another name",
        field,
        left_ms,
        metadata=(("until_ms", str(until_ms)),),
    )


# -- Late attempts -----------------------------------------------------------------------------------------------------
# A failed attempt may merely have timed out, and can take effect until its claim's deadline. That does not harm a
# retry. But a target that an operator gives up may be leased again unchanged, and then no fence protects it.
#
# A cleaned target needs no such wait: its successor is newer, and handlers that cannot fence have their own embargo.


def note_late_attempt(state: State, resource: Resource, made: Claim, *, until_ms: int = 0) -> None:
    """Record that an attempt may remove the target until its claim's deadline, or `until_ms` if that is later."""
    key: ResourceKey = resource.key
    until_ms = max(made.deadline_ms + 1, until_ms)
    if state.features.late_attempts and until_ms > late_attempts_end_ms(state, resource):
        state.late_attempts.put(key, LateAttempt(*key, until_ms))


def late_attempts_end_ms(state: State, resource: Resource) -> int:
    """The first stamp at which no failed attempt can take effect; 0 once that is reached."""
    late = state.late_attempts.get(resource.key)
    return late.until_ms if late is not None and late.until_ms > state.clock_ms else 0


def cover_late_attempts(state: State, resource: Resource) -> None:
    """Put an embargo on a resource that is removed uncleaned, if an attempt may still take effect."""
    if until_ms := late_attempts_end_ms(state, resource):
        extend_embargo(state, resource, until_ms)
