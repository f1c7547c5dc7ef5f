"""The state transitions of a resource: a table of the valid transitions, and one function for each.

Every change to a resource is stored by this module, and checked against the table. The callers decide whether a change
is allowed, and refuse the operation if it is not. A transition that is missing from the table is therefore a bug, and
stops the node.

A change increments the resource's revision, unless the function's docstring states otherwise. That invalidates any
proposed claim or operator's decision that was based on the old revision.
"""

from collections.abc import Mapping
from typing import Literal

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    BYTES_MAX,
    CLAIMED,
    DEAD_LETTER,
    DUE,
    LIVE,
    ORPHANED,
    SHORT_CLAIM_MS_MAX,
    Claim,
    CleanupOutcome,
    CleanupSpec,
    Hold,
    Interrupted,
    Lease,
    LeaseEnds,
    Outcomes,
    Resource,
    ResourceKey,
    ResourceState,
    Revival,
    Steps,
    TrashTimes,
    Why,
)
from garbagetruck.cluster.machine.records.endings import DROPPED
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import lease_ids
from garbagetruck.cluster.machine.state.state import State

Cause = Literal[
    "acquire",
    "end_lease",
    "end_last_lease",
    "mark_expired",
    "mark_renewed",
    "mark_moved",
    "mark_copied",
    "set_only_protects",
    "set_guest",
    "mark_replaced",
    "require_unchanged_period",
    "change_holds",
    "end_grace",
    "set_grace_end",
    "prolong_protection",
    "mark_due",
    "postpone",
    "claim",
    "mark_nothing_deleted",
    "mark_possibly_deleted",
    "add_removed_bytes",
    "await_verdict",
    "retry_later",
    "make_dead_letter",
    "mark_for_automatic_retry",
    "retry_dead_letter",
    "retry_now",
    "retarget",
    "mark_restored",
    "mark_in_doubt",
    "end_doubt",
    "restart_at_first_step",
    "advance_to_next_step",
    "cancel_cleanups",
    "mark_for_erasure",
    "set_last_leases_aside",
    "give_leases_back",
    "cancel_erasure",
    "cancel_begun_erasure",
    "repeat_cleanups",
    "cleaned",
    "forget",
]
"""The name of a transition in `TRANSITIONS`."""

GONE = None
"""The "next state" of a transition that removes the resource.

If the resource was cleaned, a tombstone replaces it.
"""

TRANSITIONS: Mapping[ResourceState, Mapping[Cause, ResourceState | None]] = {
    LIVE: {
        "acquire": LIVE,
        "end_lease": LIVE,
        "end_last_lease": ORPHANED,
        "mark_expired": LIVE,
        "mark_renewed": LIVE,
        "mark_moved": LIVE,
        "mark_copied": LIVE,
        "require_unchanged_period": LIVE,
        "mark_in_doubt": LIVE,
        "set_only_protects": LIVE,
        "set_guest": LIVE,
        "end_doubt": LIVE,
        "change_holds": LIVE,
        "mark_replaced": LIVE,
        "mark_for_erasure": LIVE,
        "set_last_leases_aside": ORPHANED,
        "give_leases_back": LIVE,
        "forget": GONE,
    },
    ORPHANED: {
        "acquire": LIVE,
        "change_holds": ORPHANED,
        "mark_replaced": ORPHANED,
        "end_grace": ORPHANED,
        "mark_in_doubt": ORPHANED,
        "end_doubt": ORPHANED,
        "set_grace_end": ORPHANED,
        "prolong_protection": ORPHANED,
        "set_guest": ORPHANED,
        "mark_due": DUE,
        "cancel_cleanups": ORPHANED,
        "mark_for_erasure": ORPHANED,
        "give_leases_back": LIVE,
        "cancel_erasure": ORPHANED,
        "cancel_begun_erasure": DEAD_LETTER,
        "forget": GONE,
    },
    DUE: {
        "acquire": LIVE,  # Allowed only if no cleanup attempt can have deleted anything.
        "change_holds": DUE,
        "mark_replaced": DUE,
        "end_grace": DUE,
        "end_doubt": DUE,
        "set_grace_end": ORPHANED,  # Allowed only before the resource's first claim.
        "postpone": DUE,
        "claim": CLAIMED,
        "make_dead_letter": DEAD_LETTER,
        "retry_now": DUE,
        "retarget": DUE,
        "mark_restored": DUE,
        "restart_at_first_step": DUE,
        "cancel_cleanups": ORPHANED,
        "mark_for_erasure": DUE,
        "give_leases_back": LIVE,
        "cancel_erasure": ORPHANED,
        "cancel_begun_erasure": DEAD_LETTER,
        "advance_to_next_step": DUE,
        "cleaned": GONE,
        "forget": GONE,
    },
    CLAIMED: {
        "change_holds": CLAIMED,  # An operator's new hold is allowed only while the cleanup deletes row batches.
        "mark_replaced": CLAIMED,
        "mark_for_erasure": CLAIMED,
        "repeat_cleanups": DUE,
        "end_grace": CLAIMED,
        "mark_nothing_deleted": CLAIMED,
        "mark_possibly_deleted": CLAIMED,
        "add_removed_bytes": CLAIMED,
        "await_verdict": CLAIMED,
        "retry_later": DUE,
        "make_dead_letter": DEAD_LETTER,
        "advance_to_next_step": DUE,
        "cleaned": GONE,
        "forget": GONE,
    },
    DEAD_LETTER: {
        "acquire": LIVE,  # Allowed only if no cleanup attempt can have deleted anything.
        "change_holds": DEAD_LETTER,
        "mark_replaced": DEAD_LETTER,
        "end_grace": DEAD_LETTER,
        "end_doubt": DEAD_LETTER,
        "mark_for_automatic_retry": DEAD_LETTER,
        "retry_dead_letter": DUE,
        "retry_now": DUE,
        "retarget": DEAD_LETTER,
        "mark_restored": DEAD_LETTER,
        "mark_for_erasure": DEAD_LETTER,
        "give_leases_back": LIVE,
        "cancel_erasure": ORPHANED,
        "cancel_begun_erasure": DEAD_LETTER,
        "cancel_cleanups": ORPHANED,
        "advance_to_next_step": DUE,
        "cleaned": GONE,
        "forget": GONE,
    },
}
"""The valid transitions, as current state -> transition name -> next state.

A new resource begins as `LIVE`, or as `ORPHANED` if a row has dropped its file, or an erasure needs it.
"""


def _apply_transition(state: State, cause: Cause, old: Resource, changed: Resource, *, revisions: int = 1) -> Resource:
    """Replace the resource `old` with `changed`, in the next state that `TRANSITIONS` specifies, and return the result.

    The revision is increased by `revisions`.
    """
    next_state = TRANSITIONS[old.state].get(cause)
    assert next_state is not None, f"a resource that is {old.state} has no transition {cause}"
    changed = replace(changed, state=next_state, revision=old.revision + revisions)
    state.replace_resource(changed, old)
    return changed


def _apply_reschedule(
    state: State, cause: Cause, old: Resource, changed: Resource, *, first_due_ms: int = 0
) -> Resource:
    """Apply a transition that moves the due time of a resource that has already been due once.

    The original due time is preserved, because the cleanup's lateness is measured from it. Pass a nonzero
    `first_due_ms` to replace the original due time too.
    """
    if state.features.first_due_times:
        changed = replace(changed, first_due_ms=first_due_ms or state.first_due_ms(old))
    changed = _apply_transition(state, cause, old, changed)
    state.update_delay_index(changed)
    return changed


def remove(state: State, cause: Literal["cleaned", "forget"], resource: Resource) -> None:
    """Remove a cleaned or forgotten resource from the state."""
    assert cause in TRANSITIONS[resource.state], f"a resource that is {resource.state} has no transition {cause}"
    assert not resource.erasure_id or resource.key not in state.erasures, "an erasure must end before its resource"
    state.drop_resource(resource)


# -- Leases and holds --------------------------------------------------------------------------------------------------


def create(
    state: State, lease: Lease, cleanups: tuple[CleanupSpec, ...], grace_ms: int, drawn_in: int, *, is_guest: bool
) -> Resource:
    """Create a new generation of a resource, with `lease` as its first lease."""
    resource = Resource(
        namespace=lease.namespace,
        name=lease.resource,
        generation=lease.token,
        state=LIVE,
        revision=1,
        cleanup=cleanups[0] if cleanups else None,
        grace_ms=grace_ms,
        labels=lease.labels,
        leases=(lease.id,),
        holds=(),
        fencing_token=lease.token,
        created_ms=state.clock_ms,
        steps=_make_steps(cleanups),
        drawn_in=drawn_in,
        is_scratch=drawn_in > 0 and state.features.scratch_graces,
        is_guest=is_guest,
    )
    state.add_resource(resource)
    return resource


def create_orphan(state: State, key: ResourceKey, cleanup: CleanupSpec, why: Why, due_ms: int) -> Resource:
    """Create a new generation of a resource that has never had a lease, and whose grace ends at `due_ms`."""
    orphan = replace(build_orphan(state, key, (cleanup,), state.issue_fencing_token()), due_ms=due_ms, why=why)
    state.add_resource(orphan)
    return orphan


def build_orphan(state: State, key: ResourceKey, cleanups: tuple[CleanupSpec, ...], generation: int) -> Resource:
    """Return the record of a resource that has never had a lease, without storing it."""
    namespace, name = key
    return Resource(
        namespace=namespace,
        name=name,
        generation=generation,
        state=ORPHANED,
        revision=1,
        cleanup=cleanups[0] if cleanups else None,
        grace_ms=0,
        labels=(),
        leases=(),
        holds=(),
        fencing_token=generation,
        created_ms=state.clock_ms,
        orphaned_ms=state.clock_ms,
        ends=LeaseEnds(),  # None would mean that a lease may have expired.
        steps=_make_steps(cleanups),
    )


def acquire(
    state: State,
    resource: Resource,
    lease: Lease,
    cleanups: tuple[CleanupSpec, ...],
    operation: AcquireLease,
    *,
    reads: bool,
) -> Resource:
    """Add a lease to an existing resource, which becomes live. Non-empty `cleanups` replace the resource's cleanups.

    The resource gets the longer of its own grace and the requested grace. `reads` is True if the holder only reads the
    resource. Such a lease does not cancel an operator's order to delete the resource (`cleanup now`).
    """
    assert resource.is_intact, "a generation must not be leased once a cleanup may have deleted part of it"
    erasure_stays = resource.grace_ended and reads
    changed = replace(
        resource,
        cleanup=cleanups[0] if cleanups else resource.cleanup,
        steps=_make_steps(cleanups) if cleanups else resource.steps,
        moved_away=False,
        grace_ms=max(resource.grace_ms, operation.grace_ms),
        is_scratch=resource.is_scratch and operation.is_drawn,
        leases=lease_ids.with_lease(resource.leases, lease.id),
        fencing_token=lease.token,
        orphaned_ms=0,
        due_ms=0,
        first_due_ms=0,
        grace_ended=erasure_stays,
        why=resource.why if erasure_stays else None,
    )
    if resource.grace_ended and not reads:
        changed = replace(changed, erased_in=0)
    if reads and resource.why == DROPPED:
        changed = replace(changed, why=DROPPED)
    if resource.claims:
        changed = replace(_clear_attempt_results(changed), claims=0, untouched_claims=0, restored=False)
    return _apply_transition(state, "acquire", resource, changed)


def _clear_attempt_results(resource: Resource) -> Resource:
    """Return the resource with the results of its current cleanup's attempts cleared. The count of claims is kept."""
    return replace(
        resource,
        failures=0,
        claim=None,
        last_error="",
        revival=Revival.NONE,
        first_identity="",
        if_gone=ALREADY_GONE,
        removed_bytes=None,
        seen_bytes=None,
    )


def _make_steps(cleanups: tuple[CleanupSpec, ...]) -> Steps | None:
    """Return the `Steps` record for two or more cleanups, or None for fewer."""
    return Steps(cleanups) if len(cleanups) > 1 else None


def end_lease(state: State, resource: Resource, lease: Lease, ends: LeaseEnds | None) -> None:
    """Remove a lease, which `State.leases` no longer has, from a resource that still has other leases."""
    others = state.leases.rows
    left = lease_ids.without_lease(resource.leases, lease.id, lambda each: others.get(each, lease).token)
    assert left, "the lease must not be the last one of its resource"
    _apply_transition(state, "end_lease", resource, replace(resource, leases=left, ends=ends))


def end_last_lease(
    state: State, resource: Resource, ends: LeaseEnds | None, why: Why | None, *, grace_ms: int, due_ms: int
) -> Resource:
    """Remove the resource's last lease, which makes the resource an orphan."""
    changed = replace(
        resource, grace_ms=grace_ms, leases=(), ends=ends, why=why, orphaned_ms=state.clock_ms, due_ms=due_ms
    )
    return _apply_transition(state, "end_last_lease", resource, changed)


def mark_expired(state: State, resource: Resource, holder: str) -> None:
    """Record after the fact that one of the resource's leases has expired.

    This is for an expiry that happened while the cluster's version did not track expiries yet. The resource's revision
    is unchanged.
    """
    ends = replace(resource.ends or LeaseEnds(holder), expired=True)
    _apply_transition(state, "mark_expired", resource, replace(resource, ends=ends), revisions=0)


def mark_renewed(state: State, resource: Resource, token: int) -> Resource:
    """Record that the holder will renew the lease with this token, so that the lease is not mistaken for a timer.

    This is only needed while the cluster uses an older format, in which leases do not record their kind. The resource's
    revision is unchanged.
    """
    return _apply_transition(state, "mark_renewed", resource, replace(resource, renewed_token=token), revisions=0)


def require_unchanged_period(state: State, resource: Resource, quiet_ms: int) -> None:
    """Allow the resource's target to be deleted only after it has been unmodified for `quiet_ms`.

    The resource's revision is unchanged.
    """
    _apply_transition(
        state,
        "require_unchanged_period",
        resource,
        replace(resource, quiet_ms=max(resource.quiet_ms, quiet_ms)),
        revisions=0,
    )


def mark_moved(state: State, resource: Resource, *, kept_as: bool) -> None:
    """Record that a holder found the resource's target already renamed or removed. The revision is unchanged.

    `kept_as` is True if the holder itself renamed the target with `keep_as`.
    """
    if resource.steps is not None and state.features.moved_steps:
        # `kept_as` is not set, because a rename by `keep_as` accounts for only one of the resource's several cleanups.
        changed = replace(resource, moved_away=True)
    else:
        changed = replace(resource, moved_away=resource.steps is None, kept_as=kept_as)
    _apply_transition(state, "mark_moved", resource, changed, revisions=0)


def mark_copied(state: State, resource: Resource) -> None:
    """Record that a holder has saved a permanent copy of a live resource's target. The revision is unchanged."""
    _apply_transition(state, "mark_copied", resource, replace(resource, is_copied=True), revisions=0)


def set_only_protects(state: State, resource: Resource, *, only_protects: bool) -> Resource:
    """Set whether a live resource only protects its target. The resource's revision is unchanged."""
    changed = replace(resource, only_protects=only_protects)
    return _apply_transition(state, "set_only_protects", resource, changed, revisions=0)


def set_guest(state: State, resource: Resource, *, is_guest: bool) -> Resource:
    """Let a resource that only protects give up its target, or own it. The resource's revision is unchanged."""
    assert resource.only_protects, "a resource whose cleanup may run must own its target"
    return _apply_transition(state, "set_guest", resource, replace(resource, is_guest=is_guest), revisions=0)


def mark_replaced(state: State, resource: Resource) -> Resource:
    """Record that a `keep_as` puts another file at the resource's target. The revision is unchanged."""
    return _apply_transition(state, "mark_replaced", resource, replace(resource, is_replaced=True), revisions=0)


def change_holds(
    state: State,
    resource: Resource,
    holds: tuple[Hold, ...],
    ends: Mapping[str, int] | None = None,
    *,
    ended_ms: int = 0,
) -> Resource:
    """Replace the resource's holds.

    `ends` maps the id of each timed hold to its end time, and defaults to the current end times. If the change is due
    to a hold's expiry, `ended_ms` is the time of that expiry.
    """
    ends = dict(resource.hold_ends) if ends is None else ends
    hold_ends = tuple((each.id, ends[each.id]) for each in holds if each.id in ends)
    changed = replace(resource, holds=holds, hold_ends=hold_ends, held_until_ms=ended_ms or resource.held_until_ms)
    return _apply_transition(state, "change_holds", resource, changed)


# -- Grace -------------------------------------------------------------------------------------------------------------


def end_grace(state: State, resource: Resource, due_ms: int, why: Why | None) -> Resource:
    """Record that an operator has ended the resource's grace (`cleanup now`), and set the new due time."""
    return _apply_transition(state, "end_grace", resource, replace(resource, due_ms=due_ms, grace_ended=True, why=why))


def set_grace_end(state: State, resource: Resource, due_ms: int) -> None:
    """Set a new end for the resource's grace. A resource that was already due becomes an orphan again."""
    assert not resource.claims, "a generation must not get a new grace after its first claim"
    _apply_transition(state, "set_grace_end", resource, replace(resource, due_ms=due_ms, first_due_ms=0))


def prolong_protection(state: State, resource: Resource, until_ms: int) -> None:
    """Let an orphan that only protects stay beyond its grace. `first_due_ms` records when that grace ended."""
    changed = replace(resource, due_ms=until_ms, first_due_ms=resource.first_due_ms or resource.due_ms)
    _apply_transition(state, "prolong_protection", resource, changed)


def mark_due(state: State, resource: Resource, *, is_unrelated: bool = False) -> None:
    """Mark an orphan as due for cleanup.

    `is_unrelated` is True if no missing holder can be using the orphan: see `holders/brakes/scale_ins.py`.
    """
    _apply_transition(state, "mark_due", resource, replace(resource, is_unrelated=is_unrelated))


# -- Attempts ----------------------------------------------------------------------------------------------------------


def postpone(state: State, resource: Resource, due_ms: int, *, is_grace: bool = False) -> None:
    """Postpone a due cleanup until `due_ms`.

    `is_grace` is True if the delay is a new grace after a hold, or an undo window. Lateness is then measured
    from `due_ms`.
    """
    first_due_ms = due_ms if is_grace else 0
    _apply_reschedule(state, "postpone", resource, replace(resource, due_ms=due_ms), first_due_ms=first_due_ms)


def claim(state: State, resource: Resource, new_claim: Claim, size_bytes: int | None) -> Resource:
    """Record a new claim on a due resource. `size_bytes` is the target's remaining size, if the handler measured it."""
    first = (resource.first_identity or new_claim.identity) if state.features.first_identities else ""
    removed = 0 if state.features.sizes and new_claim.attempt == 1 else resource.removed_bytes
    seen = resource.seen_bytes if removed is None or size_bytes is None else min(removed + size_bytes, BYTES_MAX)
    changed = replace(
        resource,
        claims=resource.claims + 1,
        claim=new_claim,
        first_identity=first,
        removed_bytes=removed,
        seen_bytes=seen,
        if_gone=resource.next_outcome_if_gone(new_claim.identity),
        # After a restore, `cleaning/restored.py` makes the leader check that the target is still the one that was
        # recorded. Once done, that check is not repeated, because this cleanup's own attempts may change the target.
        restored=resource.restored and (not new_claim.identity or resource.interrupted is not None),
    )
    changed = _apply_transition(state, "claim", resource, changed)
    if new_claim.deadline_ms - state.clock_ms > SHORT_CLAIM_MS_MAX:
        state.update_delay_index(changed)
    return changed


def mark_nothing_deleted(state: State, resource: Resource) -> Resource:
    """Record that the running attempt has deleted nothing, and never will. The revision is unchanged."""
    changed = replace(resource, untouched_claims=resource.untouched_claims + 1)
    return _apply_transition(state, "mark_nothing_deleted", resource, changed, revisions=0)


def mark_possibly_deleted(
    state: State, resource: Resource, if_gone: CleanupOutcome, trash: TrashTimes = ()
) -> Resource:
    """Record that the running attempt has deleted something, or may have. The revision is unchanged.

    `if_gone` is the outcome to report if a later attempt finds that the target no longer exists.
    """
    changed = replace(resource, if_gone=if_gone, trash=trash or resource.trash)
    return _apply_transition(state, "mark_possibly_deleted", resource, changed, revisions=0)


def add_removed_bytes(state: State, resource: Resource, removed_bytes: int | None) -> Resource:
    """Add the bytes that the running attempt deleted to the cleanup's total. The revision is unchanged.

    If `removed_bytes` is None, the total becomes unknown.
    """
    if resource.removed_bytes is None or removed_bytes == 0:
        return resource
    total = None if removed_bytes is None else min(resource.removed_bytes + removed_bytes, BYTES_MAX)
    return _apply_transition(state, "add_removed_bytes", resource, replace(resource, removed_bytes=total), revisions=0)


def await_verdict(state: State, resource: Resource) -> Resource:
    """Increment a claimed resource's revision, because an operator has made a decision about its cleanup.

    The decision itself takes effect only when the claim ends.
    """
    return _apply_transition(state, "await_verdict", resource, resource)


def retry_later(state: State, resource: Resource, *, due_ms: int, failures: int, error: Sentence) -> Resource:
    """End the current claim, and schedule the cleanup's next attempt for `due_ms`."""
    changed = replace(resource, due_ms=due_ms, failures=failures, claim=None, last_error=error)
    return _apply_reschedule(state, "retry_later", resource, changed)


def make_dead_letter(state: State, resource: Resource, error: Sentence) -> Resource:
    """Stop retrying the cleanup, which makes the resource a dead letter."""
    changed = replace(resource, due_ms=0, failures=resource.failures + 1, claim=None, last_error=error)
    return _apply_reschedule(state, "make_dead_letter", resource, changed)


def mark_for_automatic_retry(state: State, resource: Resource) -> None:
    """Mark a dead letter to be retried once when its handler works again. The revision is unchanged."""
    _apply_transition(
        state, "mark_for_automatic_retry", resource, replace(resource, revival=Revival.AWAITED), revisions=0
    )


def retry_dead_letter(state: State, resource: Resource) -> Resource:
    """Make a dead letter due for its single automatic retry, because its handler works again."""
    return _apply_reschedule(
        state, "retry_dead_letter", resource, replace(resource, due_ms=state.clock_ms, revival=Revival.SPENT)
    )


def retry_now(state: State, resource: Resource) -> Resource:
    """Make the cleanup due immediately, and reset its count of failures."""
    changed = replace(resource, due_ms=state.clock_ms, failures=0, revival=Revival.NONE)
    return _apply_reschedule(state, "retry_now", resource, changed)


def retarget(state: State, resource: Resource, cleanup: CleanupSpec) -> Resource:
    """Replace the resource's current cleanup with one that has a different target. The revision is unchanged."""
    if (steps := resource.steps) is not None:
        steps = replace(steps, cleanups=(*steps.cleanups[: steps.done], cleanup, *steps.later_cleanups))
    changed = replace(resource, cleanup=cleanup, steps=steps, first_identity="", if_gone=ALREADY_GONE, seen_bytes=None)
    return _apply_transition(state, "retarget", resource, changed, revisions=0)


def advance_to_next_step(
    state: State, resource: Resource, steps: Steps, outcomes: Outcomes, trash: TrashTimes
) -> Resource:
    """Move a cleanup with several steps on to its next step, which `steps` already marks as the current one.

    The new step is due immediately, and starts with no failures counted.
    """
    changed = replace(
        _clear_attempt_results(resource),
        cleanup=steps.cleanups[steps.done],
        steps=steps,
        outcomes=outcomes,
        trash=trash,
        due_ms=state.clock_ms,
        claims=steps.claims_before,
        restored=False,
    )
    return _apply_reschedule(state, "advance_to_next_step", resource, changed)


def cancel_cleanups(state: State, resource: Resource) -> None:
    """Turn a resource that has just been kept into an orphan that never becomes due, and stays only for its holds."""
    changed = replace(resource, due_ms=0, first_due_ms=0, revival=Revival.NONE)
    _apply_transition(state, "cancel_cleanups", resource, changed)


# -- Erasures ----------------------------------------------------------------------------------------------------------


def create_for_erasure(state: State, key: ResourceKey) -> Resource:
    """Create a resource without leases or cleanups, which must be marked next. Its name may be under embargo."""
    orphan = build_orphan(state, key, (), state.issue_fencing_token())
    state.add_resource(orphan)
    state.embargoes.mark_resource_added(*key)
    return orphan


def mark_for_erasure(
    state: State,
    resource: Resource,
    erasure_id: int,
    cleanups: tuple[CleanupSpec, ...],
    leases: tuple[str, ...],
    due_ms: int,
) -> Resource:
    """Mark the resource, and leave it only `leases`. Non-empty `cleanups` replace the resource's cleanups.

    `due_ms` is the end of the wait if the resource is an orphan, or becomes one.
    """
    changed = replace(resource, erasure_id=erasure_id, only_protects=False, leases=leases)
    if cleanups:
        changed = replace(changed, cleanup=cleanups[0], steps=_make_steps(cleanups))
    if resource.state is LIVE and not leases:
        changed = replace(changed, ends=resource.ends or LeaseEnds(), orphaned_ms=state.clock_ms, due_ms=due_ms)
        return _apply_transition(state, "set_last_leases_aside", resource, changed)
    if resource.state is ORPHANED:
        changed = replace(changed, due_ms=due_ms, first_due_ms=0)
    return _apply_transition(state, "mark_for_erasure", resource, changed)


def cancel_erasure(state: State, resource: Resource, unmarked: Resource) -> Resource:
    """Replace an intact, marked resource with `unmarked`. Its attempts have deleted nothing, so they are forgotten."""
    assert resource.is_intact, "a resource must be intact to become what it was"
    changed = replace(_clear_attempt_results(unmarked), claims=0, untouched_claims=0, restored=False, first_due_ms=0)
    return _apply_transition(state, "give_leases_back" if changed.leases else "cancel_erasure", resource, changed)


def cancel_begun_erasure(state: State, resource: Resource, error: Sentence) -> Resource:
    """Unmark a resource that may be partly deleted, and make it a dead letter that only an operator retries."""
    changed = replace(resource, erasure_id=0, due_ms=0, last_error=error, revival=Revival.SPENT)
    return _apply_reschedule(state, "cancel_begun_erasure", resource, changed)


def repeat_cleanups(state: State, resource: Resource) -> Resource:
    """End the claim on a marked resource's last cleanup, and make its first one due again."""
    steps = None if resource.steps is None else Steps(resource.cleanups, claims_before=resource.claims)
    changed = replace(
        _clear_attempt_results(resource),
        cleanup=resource.cleanups[0],
        steps=steps,
        outcomes=(),
        trash=(),
        due_ms=state.clock_ms,
    )
    return _apply_reschedule(state, "repeat_cleanups", resource, changed)


# -- After a restore ---------------------------------------------------------------------------------------------------


def mark_restored(state: State, resource: Resource, *, restored: bool) -> Resource:
    """Set or clear the flag which records that the resource's cleanup had begun before a restore from a backup.

    The resource's revision is unchanged.
    """
    return _apply_transition(state, "mark_restored", resource, replace(resource, restored=restored), revisions=0)


def mark_in_doubt(state: State, resource: Resource, doubt_token: int) -> Resource:
    """Mark the resource as in doubt: a restore may have lost a request to keep it. The revision is unchanged."""
    return _apply_transition(
        state, "mark_in_doubt", resource, replace(resource, doubt_token=doubt_token, erased_in=0), revisions=0
    )


def end_doubt(state: State, resource: Resource) -> Resource:
    """Record that the resource may be deleted even if a restore lost a request to keep it.

    The revision is unchanged.
    """
    return _apply_transition(state, "end_doubt", resource, replace(resource, erased_in=state.incarnation), revisions=0)


def restart_at_first_step(state: State, resource: Resource) -> Resource:
    """After a restore, suspend the current step of the resource's cleanup, and go back to the first step.

    The first step runs again because its handler may decide to keep the whole resource, or to postpone its cleanup.
    """
    suspended = Interrupted(resource.step, resource.outcomes, resource.trash, resource.first_identity, resource.if_gone)
    return _apply_transition(
        state,
        "restart_at_first_step",
        resource,
        replace(_with_current_step(resource, 0), outcomes=(), trash=(), interrupted=suspended),
    )


def resume_step(state: State, resource: Resource) -> Resource:
    """Return to the cleanup step that `restart_at_first_step` suspended, and make it due immediately."""
    suspended = resource.interrupted
    assert suspended is not None, "a step must be suspended before it is resumed"
    changed = replace(
        _with_current_step(resource, suspended.step),
        outcomes=suspended.outcomes,
        trash=suspended.trash,
        first_identity=suspended.first_identity,
        if_gone=suspended.if_gone,
        due_ms=state.clock_ms,
        interrupted=None,
    )
    return _apply_reschedule(state, "advance_to_next_step", resource, changed)


def _with_current_step(resource: Resource, step: int) -> Resource:
    """Return the resource with `step` as its current cleanup, and the results of earlier attempts cleared."""
    assert resource.steps is not None, "a resource must have several cleanups to change its current step"
    return replace(
        _clear_attempt_results(resource), cleanup=resource.cleanups[step], steps=replace(resource.steps, done=step)
    )
