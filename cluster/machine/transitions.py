"""The life of a resource: one table of its transitions, and one function for each.

Every change of a resource is made here, and checked against the table. The callers decide whether a change is allowed,
and refuse it otherwise. So a transition that the table lacks is a bug, and it stops the node.

A change raises the resource's revision, which voids a claim or a verdict that was based on the old one. The
functions that do not raise it say so.
"""

from collections.abc import Mapping
from typing import Literal

from msgspec.structs import replace

from garbagetruck.cluster.machine.model import (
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
    ResourceState,
    Revival,
    Steps,
    TrashTimes,
    Why,
)
from garbagetruck.cluster.machine.operations import AcquireLease
from garbagetruck.cluster.machine.sentences import Sentence
from garbagetruck.cluster.machine.state import State

Cause = Literal[
    "acquire",
    "end_lease",
    "end_last_lease",
    "mark_expired",
    "mark_renewed",
    "mark_moved",
    "mark_quiet",
    "change_holds",
    "end_grace",
    "retime",
    "fall_due",
    "postpone",
    "claim",
    "mark_untouched",
    "mark_touched",
    "mark_removed",
    "await_verdict",
    "retry_later",
    "give_up",
    "await_revival",
    "revive",
    "retry_now",
    "retarget",
    "mark_restored",
    "mark_doubted",
    "end_doubt",
    "ask_again",
    "next_step",
    "cleaned",
    "forget",
]

GONE = None
"""The resource is removed. If it was cleaned, a tombstone takes its place."""

TRANSITIONS: Mapping[ResourceState, Mapping[Cause, ResourceState | None]] = {
    LIVE: {
        "acquire": LIVE,
        "end_lease": LIVE,
        "end_last_lease": ORPHANED,
        "mark_expired": LIVE,
        "mark_renewed": LIVE,
        "mark_moved": LIVE,
        "mark_quiet": LIVE,
        "mark_doubted": LIVE,
        "end_doubt": LIVE,
        "change_holds": LIVE,
        "forget": GONE,
    },
    ORPHANED: {
        "acquire": LIVE,
        "change_holds": ORPHANED,
        "end_grace": ORPHANED,
        "end_doubt": ORPHANED,
        "retime": ORPHANED,
        "fall_due": DUE,
        "forget": GONE,
    },
    DUE: {
        "acquire": LIVE,  # only while it is intact
        "change_holds": DUE,
        "end_grace": DUE,
        "end_doubt": DUE,
        "retime": ORPHANED,  # only before its first claim
        "postpone": DUE,
        "claim": CLAIMED,
        "give_up": DEAD_LETTER,
        "retry_now": DUE,
        "retarget": DUE,
        "mark_restored": DUE,
        "ask_again": DUE,
        "next_step": DUE,
        "cleaned": GONE,
        "forget": GONE,
    },
    CLAIMED: {
        "change_holds": CLAIMED,  # only while it commits batches
        "end_grace": CLAIMED,
        "mark_untouched": CLAIMED,
        "mark_touched": CLAIMED,
        "mark_removed": CLAIMED,
        "await_verdict": CLAIMED,
        "retry_later": DUE,
        "give_up": DEAD_LETTER,
        "next_step": DUE,
        "cleaned": GONE,
        "forget": GONE,
    },
    DEAD_LETTER: {
        "acquire": LIVE,  # only while it is intact
        "change_holds": DEAD_LETTER,
        "end_grace": DEAD_LETTER,
        "end_doubt": DEAD_LETTER,
        "await_revival": DEAD_LETTER,
        "revive": DUE,
        "retry_now": DUE,
        "retarget": DEAD_LETTER,
        "mark_restored": DEAD_LETTER,
        "next_step": DUE,
        "cleaned": GONE,
        "forget": GONE,
    },
}
"""State -> cause -> next state. A resource begins as `LIVE`."""


def _move(state: State, cause: Cause, old: Resource, changed: Resource, *, revisions: int = 1) -> Resource:
    """Store `changed` in the state that the table names."""
    to = TRANSITIONS[old.state].get(cause)
    assert to is not None, f"a resource that is {old.state} has no transition {cause}"
    changed = replace(changed, state=to, revision=old.revision + revisions)
    state.replace_resource(changed, old)
    return changed


def _delay(state: State, cause: Cause, old: Resource, changed: Resource, *, first_due_ms: int = 0) -> Resource:
    """`_move`, for a change of `due_ms` after the resource fell due. Its age goes on counting."""
    if state.features.first_due_times:
        changed = replace(changed, first_due_ms=first_due_ms or state.first_due_ms(old))
    changed = _move(state, cause, old, changed)
    state.note_delay(changed)
    return changed


def remove(state: State, cause: Literal["cleaned", "forget"], resource: Resource) -> None:
    assert cause in TRANSITIONS[resource.state], f"a resource that is {resource.state} has no transition {cause}"
    state.drop_resource(resource)


# -- Leases and holds --------------------------------------------------------------------------------------------------


def create(state: State, lease: Lease, cleanups: tuple[CleanupSpec, ...], grace_ms: int, drawn_in: int = 0) -> Resource:
    """Begin a generation with its first lease."""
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
        steps=_steps(cleanups),
        drawn_in=drawn_in,
        is_scratch=drawn_in > 0 and state.features.scratch_graces,
    )
    state.add_resource(resource)
    return resource


def acquire(
    state: State,
    resource: Resource,
    lease: Lease,
    cleanups: tuple[CleanupSpec, ...],
    asked: AcquireLease,
    *,
    reads: bool,
) -> Resource:
    """Add a lease. `cleanups`, if any, replace the resource's own. It keeps the longer grace.

    `reads`: the holder only reads, so an operator's order to erase the resource stands.
    """
    assert resource.is_intact, "a generation is never leased once a cleanup may have touched it"
    changed = replace(
        resource,
        cleanup=cleanups[0] if cleanups else resource.cleanup,
        steps=_steps(cleanups) if cleanups else resource.steps,
        moved_away=False,
        grace_ms=max(resource.grace_ms, asked.grace_ms),
        is_scratch=resource.is_scratch and asked.is_drawn,
        leases=(*resource.leases, lease.id),
        fencing_token=lease.token,
        orphaned_ms=0,
        due_ms=0,
        first_due_ms=0,
        grace_ended=resource.grace_ended and reads,
        why=resource.why if resource.grace_ended and reads else None,
    )
    if resource.grace_ended and not reads:
        changed = replace(changed, erased_in=0)
    if resource.claims:
        changed = replace(_without_attempts(changed), claims=0, untouched_claims=0, restored=False)
    return _move(state, "acquire", resource, changed)


def _without_attempts(resource: Resource) -> Resource:
    """Drop what the attempts at the current cleanup have recorded, except for their number."""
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


def _steps(cleanups: tuple[CleanupSpec, ...]) -> Steps | None:
    return Steps(cleanups) if len(cleanups) > 1 else None


def end_lease(state: State, resource: Resource, lease_id: str, ends: LeaseEnds | None) -> None:
    left = tuple(each for each in resource.leases if each != lease_id)
    assert 0 < len(left) == len(resource.leases) - 1, "a lease is listed once on its resource, and others remain"
    _move(state, "end_lease", resource, replace(resource, leases=left, ends=ends))


def end_last_lease(
    state: State, resource: Resource, ends: LeaseEnds | None, why: Why | None, *, grace_ms: int, due_ms: int
) -> Resource:
    changed = replace(
        resource, grace_ms=grace_ms, leases=(), ends=ends, why=why, orphaned_ms=state.clock_ms, due_ms=due_ms
    )
    return _move(state, "end_last_lease", resource, changed)


def mark_expired(state: State, resource: Resource, holder: str) -> None:
    """Record that a lease expired before the state kept such facts. The revision stays."""
    ends = replace(resource.ends or LeaseEnds(holder), expired=True)
    _move(state, "mark_expired", resource, replace(resource, ends=ends), revisions=0)


def mark_renewed(state: State, resource: Resource, token: int) -> Resource:
    """Record that this lease is no timer, at a level without kinds. The revision stays."""
    return _move(state, "mark_renewed", resource, replace(resource, renewed_token=token), revisions=0)


def mark_quiet(state: State, resource: Resource, quiet_ms: int) -> None:
    """Record for how long its thing must have been left alone. The revision stays."""
    _move(state, "mark_quiet", resource, replace(resource, quiet_ms=max(resource.quiet_ms, quiet_ms)), revisions=0)


def mark_moved(state: State, resource: Resource, *, kept_as: bool) -> None:
    """Record that a holder saw its thing's name gone. The revision stays."""
    if resource.steps is not None and state.features.moved_steps:
        changed = replace(resource, moved_away=True)  # without `kept_as`, because a keep explains only one cleanup
    else:
        changed = replace(resource, moved_away=resource.steps is None, kept_as=kept_as)
    _move(state, "mark_moved", resource, changed, revisions=0)


def change_holds(
    state: State,
    resource: Resource,
    holds: tuple[Hold, ...],
    ends: Mapping[str, int] | None = None,
    *,
    ended_ms: int = 0,
) -> Resource:
    """`ends`: the new `hold_ends`, if one is set or lifted. `ended_ms`: when a hold has ended by itself."""
    ends = dict(resource.hold_ends) if ends is None else ends
    hold_ends = tuple((each.id, ends[each.id]) for each in holds if each.id in ends)
    changed = replace(resource, holds=holds, hold_ends=hold_ends, held_until_ms=ended_ms or resource.held_until_ms)
    return _move(state, "change_holds", resource, changed)


# -- Grace -------------------------------------------------------------------------------------------------------------


def end_grace(state: State, resource: Resource, due_ms: int, why: Why | None) -> Resource:
    return _move(state, "end_grace", resource, replace(resource, due_ms=due_ms, grace_ended=True, why=why))


def retime(state: State, resource: Resource, due_ms: int) -> None:
    assert not resource.claims, "a generation has no grace after its first claim"
    _move(state, "retime", resource, replace(resource, due_ms=due_ms, first_due_ms=0))


def fall_due(state: State, resource: Resource, *, is_unrelated: bool = False) -> None:
    _move(state, "fall_due", resource, replace(resource, is_unrelated=is_unrelated))


# -- Attempts ----------------------------------------------------------------------------------------------------------


def postpone(state: State, resource: Resource, due_ms: int, *, is_grace: bool = False) -> None:
    """`is_grace`: a hold has ended by itself, so the resource is late only after another grace."""
    _delay(state, "postpone", resource, replace(resource, due_ms=due_ms), first_due_ms=due_ms if is_grace else 0)


def claim(state: State, resource: Resource, made: Claim, size_bytes: int | None) -> Resource:
    """`size_bytes`: what is left of the target, if the handler saw that."""
    first = (resource.first_identity or made.identity) if state.features.first_identities else ""
    removed = 0 if state.features.sizes and made.attempt == 1 else resource.removed_bytes
    seen = resource.seen_bytes if removed is None or size_bytes is None else min(removed + size_bytes, BYTES_MAX)
    changed = replace(
        resource,
        claims=resource.claims + 1,
        claim=made,
        first_identity=first,
        removed_bytes=removed,
        seen_bytes=seen,
        if_gone=resource.if_gone_after(made.identity),
        # The executor has compared the target, and from now on its own attempts may change it.
        restored=resource.restored and (not made.identity or resource.interrupted is not None),
    )
    changed = _move(state, "claim", resource, changed)
    if made.deadline_ms - state.clock_ms > SHORT_CLAIM_MS_MAX:
        state.note_delay(changed)
    return changed


def mark_untouched(state: State, resource: Resource) -> Resource:
    """Record that the running attempt has deleted nothing, and never will. The revision stays."""
    changed = replace(resource, untouched_claims=resource.untouched_claims + 1)
    return _move(state, "mark_untouched", resource, changed, revisions=0)


def mark_touched(state: State, resource: Resource, if_gone: CleanupOutcome, trash: TrashTimes = ()) -> Resource:
    """Record what the running attempt has done, or may have. The revision stays."""
    changed = replace(resource, if_gone=if_gone, trash=trash or resource.trash)
    return _move(state, "mark_touched", resource, changed, revisions=0)


def mark_removed(state: State, resource: Resource, removed_bytes: int | None) -> Resource:
    """Add what the running attempt has removed; None if nobody knows. The revision stays."""
    if resource.removed_bytes is None or removed_bytes == 0:
        return resource
    total = None if removed_bytes is None else min(resource.removed_bytes + removed_bytes, BYTES_MAX)
    return _move(state, "mark_removed", resource, replace(resource, removed_bytes=total), revisions=0)


def await_verdict(state: State, resource: Resource) -> Resource:
    return _move(state, "await_verdict", resource, resource)


def retry_later(state: State, resource: Resource, *, due_ms: int, failures: int, error: Sentence) -> Resource:
    changed = replace(resource, due_ms=due_ms, failures=failures, claim=None, last_error=error)
    return _delay(state, "retry_later", resource, changed)


def give_up(state: State, resource: Resource, error: Sentence) -> Resource:
    changed = replace(resource, due_ms=0, failures=resource.failures + 1, claim=None, last_error=error)
    return _delay(state, "give_up", resource, changed)


def await_revival(state: State, resource: Resource) -> None:
    """The revision stays."""
    _move(state, "await_revival", resource, replace(resource, revival=Revival.AWAITED), revisions=0)


def revive(state: State, resource: Resource) -> Resource:
    return _delay(state, "revive", resource, replace(resource, due_ms=state.clock_ms, revival=Revival.SPENT))


def retry_now(state: State, resource: Resource) -> Resource:
    changed = replace(resource, due_ms=state.clock_ms, failures=0, revival=Revival.NONE)
    return _delay(state, "retry_now", resource, changed)


def retarget(state: State, resource: Resource, cleanup: CleanupSpec) -> Resource:
    """Replace the current cleanup. The revision stays."""
    if (steps := resource.steps) is not None:
        steps = replace(steps, cleanups=(*steps.cleanups[: steps.done], cleanup, *steps.later))
    changed = replace(resource, cleanup=cleanup, steps=steps, first_identity="", if_gone=ALREADY_GONE, seen_bytes=None)
    return _move(state, "retarget", resource, changed, revisions=0)


def next_step(state: State, resource: Resource, steps: Steps, outcomes: Outcomes, trash: TrashTimes) -> Resource:
    """Make the current cleanup of `steps` due, with all its attempts."""
    changed = replace(
        _without_attempts(resource),
        cleanup=steps.cleanups[steps.done],
        steps=steps,
        outcomes=outcomes,
        trash=trash,
        due_ms=state.clock_ms,
        claims=steps.claims_before,
        restored=False,
    )
    return _delay(state, "next_step", resource, changed)


# -- After a restore ---------------------------------------------------------------------------------------------------


def mark_restored(state: State, resource: Resource, *, restored: bool) -> Resource:
    """The revision stays."""
    return _move(state, "mark_restored", resource, replace(resource, restored=restored), revisions=0)


def mark_doubted(state: State, resource: Resource, doubt_token: int) -> Resource:
    """The revision stays."""
    return _move(state, "mark_doubted", resource, replace(resource, doubt_token=doubt_token, erased_in=0), revisions=0)


def end_doubt(state: State, resource: Resource) -> Resource:
    """The revision stays."""
    return _move(state, "end_doubt", resource, replace(resource, erased_in=state.incarnation), revisions=0)


def ask_again(state: State, resource: Resource) -> Resource:
    """Set the current cleanup aside, and go back to the first."""
    aside = Interrupted(resource.step, resource.outcomes, resource.trash, resource.first_identity, resource.if_gone)
    return _move(state, "ask_again", resource, replace(_at_step(resource, 0), outcomes=(), trash=(), interrupted=aside))


def resume_step(state: State, resource: Resource) -> Resource:
    """Make the cleanup due that `ask_again` has set aside."""
    aside = resource.interrupted
    assert aside is not None, "it was set aside"
    changed = replace(
        _at_step(resource, aside.step),
        outcomes=aside.outcomes,
        trash=aside.trash,
        first_identity=aside.first_identity,
        if_gone=aside.if_gone,
        due_ms=state.clock_ms,
        interrupted=None,
    )
    return _delay(state, "next_step", resource, changed)


def _at_step(resource: Resource, step: int) -> Resource:
    assert resource.steps is not None, "it has several cleanups"
    return replace(
        _without_attempts(resource), cleanup=resource.cleanups[step], steps=replace(resource.steps, done=step)
    )
