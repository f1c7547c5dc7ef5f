"""Cleanups from claim to end: reports, retries, dead letters, and operators' verdicts.

Invariants (I1, I4, I5):
- A claim is granted only if the resource is exactly as the leader saw it, and `obstacles` finds nothing against it.
- Only the claim's token can report on it. Without a report, no other claim is granted before its deadline has passed.
- An operator cannot free a name while an attempt may still take effect. A verdict on a claimed resource stays pending
  until the claim's deadline, unless the executor reports the target gone. Meanwhile it is neither claimed nor leased.
- Of several cleanups, only the current one is claimed or settled as done. Giving up ends all that are left.
- A held resource is neither settled nor forgotten: the hold must be removed first.
- A kept target is never claimed (I14). A resource with a kept step is forgotten in the end, never called cleaned.
- A target that is found gone ends by what is known of the earlier attempts (I13): see `_note_unknown_effect`.
- A cleanup's bytes are the sum of its attempts' reports. If one is missing, they are what a claim saw, or unknown.
"""

from itertools import chain

import xxhash
from msgspec.structs import replace

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import (
    breakers,
    endings,
    keeps,
    leases,
    obstacles,
    quarantine,
    resources,
    row_batches,
    sentences,
    transitions,
)
from garbagetruck.cluster.machine.endings import End, Ending
from garbagetruck.cluster.machine.model import (
    AGAIN_MS_MAX,
    ALREADY_GONE,
    BYTES_MAX,
    KEPT,
    RECENT_MAX,
    TRASH_UNTIL_MS_MAX,
    AnswerKind,
    BatchReport,
    Cause,
    Claim,
    Cleaned,
    CleanupOutcome,
    EndReason,
    Event,
    EventType,
    HandlerAnswer,
    Outcomes,
    Removed,
    ReportResult,
    Resource,
    ResourceState,
    Revival,
    Steps,
    Tombstone,
    TrashTimes,
    Why,
    is_seen,
    overall,
)
from garbagetruck.cluster.machine.operations import (
    ClaimCleanup,
    ForgetResource,
    KeepCleanup,
    OperatorVerdict,
    PendingVerdict,
    PostponeCleanup,
    ReportCleanup,
    SettleCleanup,
)
from garbagetruck.cluster.machine.outcomes import CleanupClaimed, CleanupReported, Reason, Refused, ResourceChanged
from garbagetruck.cluster.machine.sentences import Sentence
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.validation import ERROR_BYTES_MAX
from garbagetruck.cluster.machine.witnesses import PAUSE_MS_PER_LOCK

# -- Claims and reports ------------------------------------------------------------------------------------------------

REVIVED_AT_ONCE_MAX = 8
"""Dead letters that one successful cleanup makes due again."""
OUTCOMES = {ReportResult.DONE: CleanupOutcome.DELETED, ReportResult.ALREADY_GONE: CleanupOutcome.ALREADY_GONE}
_DELETED_NOTHING = frozenset({CleanupOutcome.ALREADY_GONE, KEPT})
_OVER = CleanupReported(ResourceState.CLEANED, 0)
"""Tells the executor that the resource has no cleanup left."""
_BETWEEN_BATCHES = (ReportResult.GOES_ON, ReportResult.NOT_ATTEMPTED)
_PROGRESS = {
    ReportResult.GOES_ON: (AnswerKind.GOES_ON, EventType.CLEANUP_GOES_ON),
    ReportResult.ACCEPTED: (AnswerKind.ACCEPTED, EventType.CLEANUP_ACCEPTED),
}


def claim(state: State, operation: ClaimCleanup, *, sweep_behind: bool) -> CleanupClaimed | Refused:
    key = (operation.namespace, operation.resource)
    resource = state.resources.get(key)
    if refusal := _may_claim(state, operation, resource, sweep_behind=sweep_behind):
        return refusal
    assert resource is not None, "checked above"
    assert resource.cleanup is not None, "checked above"
    made = Claim(
        state.next_token(),
        resource.attempts + 1,
        state.epoch,
        operation.executor,
        state.clock_ms + operation.duration_ms,
        operation.identity,
    )
    claimed = transitions.claim(state, resource, made, operation.size_bytes)
    answer = state.answers.rows.get(key)
    has_begun = answer and answer.begun and state.features.lost_reports
    has_deleted_rows = key in state.batch_progress.rows and row_batches.have_deleted(state, resource)
    if has_begun or has_deleted_rows:  # these count as a deletion although the identity is unchanged
        transitions.mark_touched(state, claimed, CleanupOutcome.DELETED)
    if answer and answer.kind is AnswerKind.NOT_YET:
        state.answers.pop(key)
    if operation.batches:
        row_batches.reserve(state, resource, operation.batches)
    if operation.embargo_ms is not None:
        token = made.token if state.features.lifted_embargoes else 0
        resources.extend_embargo(state, resource, made.deadline_ms + 1 + operation.embargo_ms, token)
    if state.breakers.rows:
        breakers.begin_trial(state, resource.cleanup.handler, made.token)
    state.emit(
        EventType.CLEANUP_CLAIMED,
        operation.namespace,
        operation.resource,
        token=made.token,
        detail=sentences.attempt(made),
    )
    return CleanupClaimed(made.token, made.attempt, made.deadline_ms)


def _may_claim(
    state: State, operation: ClaimCleanup, resource: Resource | None, *, sweep_behind: bool
) -> Refused | None:
    if resource is None:
        return resources.not_found(operation.namespace, operation.resource)
    if resource.generation != operation.generation or resource.revision != operation.revision:
        return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} changed since the claim was proposed")
    return obstacles.claim_refusal(state, operation, resource, sweep_behind=sweep_behind)


def report(state: State, operation: ReportCleanup) -> CleanupReported | Refused:
    resource = state.resources.get((operation.namespace, operation.resource))
    if resource is None or resource.claim is None or resource.claim.token != operation.token:
        return Refused(
            Reason.CLAIM_NOT_CURRENT,
            f"claim {operation.token} on {operation.resource!r} is over; its report changes nothing",
        )
    assert resource.cleanup is not None, "what is claimed has a cleanup"
    made = resource.claim
    result = operation.result
    breakers.end_trial(state, resource, result, of_target=operation.of_target)
    if operation.lifts_embargo:
        resources.lift_embargo(state, resource, made.token)
    if state.batch_progress.rows and (reported := _report_batches(state, operation, resource, made)):
        return reported
    if result in OUTCOMES:
        _shorten_embargo(state, resource, made)
        return _report_gone(state, operation, resource, made)
    return _report_not_gone(state, operation, resource, made)


def _report_not_gone(state: State, operation: ReportCleanup, resource: Resource, made: Claim) -> CleanupReported:
    result = operation.result
    error = sentences.given(_cut(operation.error))
    again_in_ms = _bounded(operation.again_in_ms)
    untouched = state.features.untouched_claims and _left_untouched(operation)
    if untouched or (result is ReportResult.KEEP and operation.batches is None):
        resources.lift_embargo(state, resource, made.token)
    elif result in _PROGRESS:
        resource = transitions.mark_removed(state, resource, operation.removed_bytes)
    else:
        resource = _note_unknown_effect(state, resource, made, operation.removed_bytes, unanswered=operation.unanswered)
    if result is ReportResult.KEEP:
        state.pending_verdicts.discard(resource.key)  # the attempt has ended, and its handler knows better
        return _keep_whole(state, resource, error)
    if untouched and resource.key not in state.pending_verdicts:
        resource = transitions.mark_untouched(state, resource)
    if result in _PROGRESS:
        if not untouched:
            resources.note_late_attempt(state, resource, made, until_ms=state.passed_ms(again_in_ms))
        return _go_on(state, resource, result, error, again_in_ms, begun=not operation.put_off)
    if resource.key in state.pending_verdicts:
        return _report_under_verdict(state, resource, made, EventType.CLEANUP_FAILED, error)
    if result is ReportResult.NOT_ATTEMPTED:
        changed = _wait_again(state, resource, made, error, failed=False)
        return CleanupReported(changed.state, changed.due_ms)
    return _report_failure(state, operation, resource, made, error)


def _report_batches(state: State, operation: ReportCleanup, resource: Resource, made: Claim) -> CleanupReported | None:
    """Count the attempt's batches of rows, if it has any. Return None if the usual rules decide what follows."""
    batches = operation.batches
    if batches is None or not row_batches.are_running(state, resource):
        row_batches.end_claim(state, resource, BatchReport() if _left_untouched(operation) else None)
        return None
    is_first = not row_batches.have_deleted(state, resource)
    row_batches.end_claim(state, resource, batches)
    # A held resource must not be forgotten, so its handler is asked again when the hold has ended.
    is_keep_deferred = operation.result is ReportResult.KEEP and bool(resource.holds)
    goes_on = operation.result in _BETWEEN_BATCHES or is_keep_deferred
    if not goes_on or resource.key in state.pending_verdicts:
        return None
    if batches.batches:
        rows = sentences.rows_in_batches(state.batch_progress[resource.key])
        _tell_progress(state, resource, made, EventType.CLEANUP_GOES_ON, rows, is_first=is_first)
    return _await_next_batch(state, resource, made, batches)


def _await_next_batch(state: State, resource: Resource, made: Claim, batches: BatchReport) -> CleanupReported:
    """End a claim between two batches. The cleanup is due again at once, and progress resets its failures."""
    if batches.is_untouched:
        resources.lift_embargo(state, resource, made.token)
        resource = transitions.mark_untouched(state, resource)
    else:
        resource = transitions.mark_removed(state, resource, None)
        resource = transitions.mark_touched(state, resource, CleanupOutcome.DELETED)
    if not batches.is_exact:
        resources.note_late_attempt(state, resource, made)
    state.answers.discard(resource.key)
    failures = 0 if batches.batches else resource.failures
    changed = transitions.retry_later(
        state, resource, due_ms=state.clock_ms, failures=failures, error=sentences.NOTHING
    )
    return CleanupReported(changed.state, changed.due_ms)


def _shorten_embargo(state: State, resource: Resource, made: Claim) -> None:
    """A long attempt that has succeeded early is over, so its embargo counts from now."""
    embargo = state.embargoes.rows.get(resource.key)
    spare_ms = made.deadline_ms - state.clock_ms
    if embargo and embargo.token == made.token and state.features.long_claims and spare_ms > state.bounds.claim_ms_max:
        resources.lift_embargo(state, resource, made.token)
        resources.extend_embargo(state, resource, embargo.until_ms - spare_ms, made.token)


def _report_failure(
    state: State, operation: ReportCleanup, resource: Resource, made: Claim, error: Sentence
) -> CleanupReported:
    result = operation.result
    again_in_ms = _bounded(operation.again_in_ms)
    are_commits_known = operation.batches is not None and operation.batches.is_exact
    if not (operation.untouched or are_commits_known):
        resources.note_late_attempt(state, resource, made)
    if result is ReportResult.FAILED_FOR_GOOD:
        changed = _park(state, resource, error)
    else:
        changed = _fail(state, resource, made, error, not_before_ms=state.clock_ms + again_in_ms)
    if not operation.of_target and (result is ReportResult.FAILED or operation.last):
        _await_revival(state, changed)
    return CleanupReported(changed.state, changed.due_ms)


def _report_gone(state: State, operation: ReportCleanup, resource: Resource, made: Claim) -> CleanupReported:
    outcome = OUTCOMES[operation.result] if operation.detailed else CleanupOutcome.UNREPORTED
    is_trashed = operation.trash_until_ms > 0 and operation.result is ReportResult.DONE
    until_ms = min(operation.trash_until_ms, TRASH_UNTIL_MS_MAX) if is_trashed else 0
    earlier_ms = resource.trash[-1] if len(resource.trash) > resource.step else 0
    erases = resource.grace_ended and state.features.waiting_erasures and resource.key not in state.pending_verdicts
    if erases and until_ms and not earlier_ms:
        return _erase_from_trash(state, resource, until_ms)
    if outcome is ALREADY_GONE:
        reported = _done(state, resource, made, outcome, earlier_ms, None if earlier_ms else 0)
    else:
        because = _cut(operation.error) if state.features.trash_bypasses else ""
        reported = _done(state, resource, made, outcome, until_ms, operation.removed_bytes, because=because)
    if state.awaiting_revival and resource.cleanup is not None:
        _revive(state, resource.cleanup.handler)
    return reported


def _erase_from_trash(state: State, resource: Resource, until_ms: int) -> CleanupReported:
    """Ask the handler once more: the erasure may have been ordered while its attempt ran."""
    resource = transitions.mark_touched(state, resource, CleanupOutcome.DELETED, _trash_times(resource, until_ms))
    return _go_on(state, resource, ReportResult.GOES_ON, sentences.trashed_before_erasure(), 0, begun=True)


def _trash_times(resource: Resource, until_ms: int) -> TrashTimes:
    """Those of the earlier cleanups, and `until_ms` for the current one."""
    times = (*(resource.trash[: resource.step] or (0,) * resource.step), until_ms)
    return times if any(times) else ()


def _note_unknown_effect(
    state: State, resource: Resource, made: Claim, removed_bytes: int | None = None, *, unanswered: bool
) -> Resource:
    """Record that an attempt may have deleted the target, in case a later one finds it gone.

    It then counts as deleted if the claim saw it and no answer came. If the handler does not look, or answered with a
    failure, nobody knows. An attempt whose claim found nothing had nothing to delete.
    """
    if not state.features.lost_reports:
        return resource
    if made.identity or removed_bytes or resource.if_gone is not ALREADY_GONE:  # a part may be left out of sight
        resource = transitions.mark_removed(state, resource, removed_bytes)
    if unanswered and is_seen(made.identity):
        return transitions.mark_touched(state, resource, CleanupOutcome.DELETED)
    if made.identity and resource.if_gone is ALREADY_GONE:
        return transitions.mark_touched(state, resource, CleanupOutcome.UNREPORTED)
    return resource


def _left_untouched(report: ReportCleanup) -> bool:
    if report.batches is not None:
        return report.batches.is_untouched
    if report.result is ReportResult.NOT_ATTEMPTED:
        return report.detailed  # otherwise it also stands for an attempt that has made progress
    promises_nothing = report.result is ReportResult.ACCEPTED and report.put_off
    return report.untouched and (promises_nothing or report.result not in _PROGRESS)


def _await_revival(state: State, resource: Resource) -> None:
    """Mark a new dead letter for one more attempt once its handler works: an outage may have caused the failures."""
    first = resource.state is ResourceState.DEAD_LETTER and resource.revival is Revival.NONE
    if first and state.features.revivals:
        transitions.await_revival(state, resource)


def _revive(state: State, handler: str) -> None:
    """Make some dead letters of a working handler due again. Each one that is cleaned revives more."""
    for generation in state.awaiting_revival.get(handler, [])[:REVIVED_AT_ONCE_MAX]:
        dead = state.resources.of_generation(generation)
        _ask_again(state, transitions.revive(state, dead))
        state.chronicle(EventType.CLEANUP_RETRIED, dead, sentences.revived())


def _go_on(
    state: State, resource: Resource, result: ReportResult, because: str, again_in_ms: int, *, begun: bool
) -> CleanupReported:
    """Schedule the next attempt: nothing failed, but the target is not known to be gone.

    Partial progress resets the failures. An accepted delete may take effect for at least the delay that the backend
    asked for, whatever an operator decides meanwhile.
    """
    made, kind, event = resource.claim, *_PROGRESS[result]
    assert made is not None, "only a claim is reported on"
    if resource.key in state.pending_verdicts:
        return _report_under_verdict(state, resource, made, event, because)
    begins, due_ms = _store_answer(state, resource, kind, because, again_in_ms, begun=begun)
    if begun and state.features.lost_reports:
        resource = transitions.mark_touched(state, resource, CleanupOutcome.DELETED)
    failures = 0 if kind is AnswerKind.GOES_ON else resource.failures
    changed = transitions.retry_later(state, resource, due_ms=due_ms, failures=failures, error=sentences.NOTHING)
    _tell_progress(state, resource, made, event, because, is_first=begins)
    return CleanupReported(changed.state, changed.due_ms)


def _tell_progress(
    state: State, resource: Resource, made: Claim, event: EventType, text: str, *, is_first: bool
) -> None:
    """Only the first of a run of such events enters the resource's story."""
    detail = sentences.reported(made, text)
    if is_first:
        state.chronicle(event, resource, detail, token=made.token)
    else:
        state.emit(event, *resource.key, token=made.token, detail=detail)


def postpone(state: State, operation: PostponeCleanup, resource: Resource) -> CleanupReported | Refused:
    """Postpone a cleanup whose handler answered "not yet". Nothing was touched, so the resource can still be leased."""
    if refusal := _changed_since(state, operation, resource):
        return refusal
    because = _cut(operation.because)
    if resource.key in state.answers.locked and not operation.is_locked:
        state.answers.pop(resource.key)  # the wait for a writer begins when the lock ends
    begins, due_ms = _store_answer(state, resource, AnswerKind.NOT_YET, because, _bounded(operation.again_in_ms))
    if operation.is_timed:
        state.answers.put(resource.key, replace(state.answers[resource.key], is_timed=True))
    if operation.is_locked:
        state.answers.put(resource.key, replace(state.answers[resource.key], is_locked=True))
        due_ms = max(due_ms, state.clock_ms + len(state.answers.locked) * PAUSE_MS_PER_LOCK)
    transitions.postpone(state, resource, due_ms)
    if begins:  # the same answer may repeat for years
        state.chronicle(EventType.CLEANUP_POSTPONED, resource, sentences.given(because))
    return CleanupReported(ResourceState.DUE, due_ms)


def _changed_since(state: State, operation: PostponeCleanup | KeepCleanup, resource: Resource) -> Refused | None:
    seen = (resource.generation, resource.revision) == (operation.generation, operation.revision)
    if seen and resource.state is ResourceState.DUE and resource.due_ms <= state.clock_ms:
        return None
    return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} changed since it was looked at")


def _store_answer(
    state: State, resource: Resource, kind: AnswerKind, because: str, again_in_ms: int, *, begun: bool = False
) -> tuple[bool, int]:
    """Store an answer. Return whether it begins a run of its kind, and when the cleanup is due again.

    Partial progress is due at once. If the backend names no delay, the total wait doubles, within the retry delay's
    bounds.
    """
    key = resource.key
    known = state.answers.get(key)
    begins = known is None or known.kind is not kind
    since_ms = state.clock_ms if known is None or begins else known.since_ms
    state.answers.put(key, HandlerAnswer(*key, kind, because, since_ms, begun or (known is not None and known.begun)))
    if kind is AnswerKind.GOES_ON:
        return begins, state.clock_ms
    settings = state.namespaces[resource.namespace].cleanup
    wait_ms = again_in_ms or min(state.clock_ms - since_ms, settings.retry_delay_ms_max)
    return begins, state.clock_ms + max(wait_ms, settings.retry_delay_ms_min)


def _cut(text: str) -> str:
    return text.encode()[:ERROR_BYTES_MAX].decode("utf-8", "ignore")


def _bounded(again_in_ms: int) -> int:
    return min(max(0, again_in_ms), AGAIN_MS_MAX)


def lapse(state: State, resource: Resource) -> None:
    """End a claim whose deadline passed without a report. Its executor must have stopped by now."""
    made = resource.claim
    assert made is not None, "only a claim lapses"
    # It counts even under a new leader: a handler that crashes its node each time must end as a dead letter, too.
    error = sentences.lapsed(made, still_leads=made.epoch == state.epoch)
    breakers.end_trial(state, resource, ReportResult.FAILED)
    row_batches.end_claim(state, resource, None)
    if pending := state.pending_verdicts.discard(resource.key):
        _carry_out(state, resource, pending)
    else:
        resource = _note_unknown_effect(state, resource, made, unanswered=True)
        _await_revival(state, _fail(state, resource, made, error))


def void(state: State, resource: Resource) -> None:
    """End a claim at a restore. Its executor belongs to an earlier incarnation, and may run until the deadline.

    It counts as lapsed, and no new claim is granted before the deadline. A pending verdict must be given again. Until
    then the resource is a dead letter, so that an abandoned target is not cleaned after all.
    """
    made = resource.claim
    assert made is not None, "only a claim is voided"
    breakers.end_trial(state, resource, ReportResult.NOT_ATTEMPTED)
    row_batches.end_claim(state, resource, None)
    resource = _note_unknown_effect(state, resource, made, unanswered=True)
    pending = state.pending_verdicts.discard(resource.key)
    if pending is None:
        _fail(state, resource, made, sentences.voided(made), not_before_ms=made.deadline_ms + 1)
    else:
        _park(state, resource, sentences.voided_with_verdict(made, pending.actor, pending.verdict))


def _done(
    state: State,
    resource: Resource,
    made: Claim,
    outcome: CleanupOutcome,
    trash_until_ms: int,
    last_bytes: int | None,
    *,
    because: str = "",
) -> CleanupReported:
    """A missing target counts as deleted if an earlier attempt removed a part of it, or had its delete accepted."""
    key = resource.key
    detail = sentences.reported(made, because) if because else sentences.attempt(made)
    if key in state.batch_progress.rows:
        detail = sentences.reported(made, sentences.rows_in_batches(state.batch_progress[key]))
    pending = state.pending_verdicts.discard(key) if state.pending_verdicts.rows else None
    if outcome is ALREADY_GONE:
        answer = state.answers.rows.get(key)
        outcome = CleanupOutcome.DELETED if answer is not None and answer.begun else resource.if_gone
    if outcome and resource.interrupted is None:
        _count(state, resource, outcome)
        detail = sentences.found_nothing(made) if outcome is ALREADY_GONE else detail
    if trash_until_ms:
        known = state.cleaned.rows.get(resource.namespace) or Cleaned(resource.namespace)
        state.cleaned.put(resource.namespace, replace(known, trashed=known.trashed + 1))
    size_bytes = _total_bytes(resource, last_bytes) if outcome is CleanupOutcome.DELETED else None
    ending = endings.of_current(
        resource, state.clock_ms, End.of(outcome), endings.why_of(resource), trash_until_ms, size_bytes
    )
    if because and not ending.reason:
        ending = replace(ending, reason=because)
    if outcome is not ALREADY_GONE and state.features.sizes:
        _count_bytes(state, ending)
    rest = _complete(state, resource, outcome, ending, detail, token=made.token)
    if rest is None:
        return _OVER
    if pending is not None and pending.verdict is OperatorVerdict.ABANDONED:
        _carry_out(state, rest, pending)
    return CleanupReported(rest.state, rest.due_ms)


def _total_bytes(resource: Resource, last_bytes: int | None) -> int | None:
    if resource.removed_bytes is None or last_bytes is None:
        return resource.seen_bytes
    return min(resource.removed_bytes + last_bytes, BYTES_MAX)


def _count_bytes(state: State, ending: Ending) -> None:
    key = (ending.namespace, ending.handler)
    known = state.removed.rows.get(key) or Removed(*key)
    if ending.removed_bytes is None:
        tally = replace(known, unknown_sizes=known.unknown_sizes + 1)
    elif ending.trash_until_ms:
        tally = replace(known, trashed_bytes=min(known.trashed_bytes + ending.removed_bytes, BYTES_MAX))
    else:
        tally = replace(known, deleted_bytes=min(known.deleted_bytes + ending.removed_bytes, BYTES_MAX))
    state.removed.put(key, tally)


def _count(state: State, resource: Resource, outcome: CleanupOutcome) -> None:
    """Count the end of the current cleanup. A resource counts at its first deletion, or else at its end."""
    if state.features.step_outcomes and resource.steps is not None and outcome is not KEPT:
        before = resources.outcomes_so_far(resource)
        found_nothing = not resource.steps.later and overall((*before, outcome)) is CleanupOutcome.ALREADY_GONE
        if CleanupOutcome.DELETED in before or not (outcome is CleanupOutcome.DELETED or found_nothing):
            return
    known = state.cleaned.rows.get(resource.namespace) or Cleaned(resource.namespace)
    nothing = outcome is ALREADY_GONE
    if outcome is KEPT:
        tally = replace(known, kept=known.kept + 1)
    elif nothing and resource.moved_away:
        tally = replace(known, already_gone=known.already_gone + 1, moved_away=known.moved_away + 1)
    else:
        tally = replace(
            known,
            deleted=known.deleted + (not nothing),
            already_gone=known.already_gone + nothing,
            recent=((known.recent << 1) | nothing) & ((1 << RECENT_MAX) - 1),
            example=resource.name if nothing else known.example,
        )
    state.cleaned.put(resource.namespace, tally)


def _complete(
    state: State, resource: Resource, outcome: CleanupOutcome, ending: Ending, detail: Sentence, *, token: int = 0
) -> Resource | None:
    """Record the current cleanup as done. Return the resource with its next one due, or None after its last."""
    actor = ending.actor if ending.cause is Cause.FINISHED else ""
    trash_until_ms = ending.trash_until_ms
    is_listed = not (resource.kept_as and resource.moved_away and outcome is ALREADY_GONE)  # its keep has the row
    if state.batch_progress.rows and resource.interrupted is None:
        ending = row_batches.with_rows(state, resource, ending)
        state.batch_progress.discard(resource.key)
    if (resource.interrupted is None and is_listed) or outcome is CleanupOutcome.DELETED:
        state.endings.append(ending)
    if resource.interrupted is not None:
        state.answers.discard(resource.key)
        return transitions.resume_step(state, resource)
    trash = _trash_times(resource, trash_until_ms) if resource.trash or trash_until_ms else ()
    steps = resource.steps
    later = () if steps is None else steps.later
    outcomes: Outcomes = ()
    if state.features.step_outcomes and (steps is not None or outcome is KEPT):
        outcomes = (*resources.outcomes_so_far(resource), outcome)
    if steps is not None:
        claims = max(1, resource.claims)  # a part is gone, if only by hand, so it is never leased again
        steps = replace(steps, done=steps.done + 1, claims_before=claims if later else 0)
        detail = sentences.with_step(detail, steps.done, len(steps.cleanups))
    is_cleaned = not later and KEPT not in outcomes
    if outcome is not KEPT:
        kind = EventType.CLEANUP_DONE if is_cleaned else EventType.CLEANUP_STEP_DONE
        of_all = outcomes if is_cleaned else ()
        told = overall(of_all) if of_all else outcome
        until_ms = max(trash) if is_cleaned and trash else trash_until_ms
        done = state.chronicle(
            kind, resource, detail, token=token, holder=actor, outcome=told, outcomes=of_all, trash_until_ms=until_ms
        )
        tombstone = _tombstone(state, resource, done, outcome, steps=steps, outcomes=outcomes, trash=trash)
        most = state.bounds.tombstones_max
        if tombstone.number and is_listed:
            state.deletions.keep(tombstone.number, tombstone, most)
        if is_cleaned:
            transitions.remove(state, "cleaned", resource)
            state.tombstones.keep(resource.key, tombstone, most)
            return None
    if steps is None or not later:
        resources.forget(state, resource, sentences.target_kept(), outcomes=outcomes, trash=trash)
        return None
    state.answers.discard(resource.key)
    return transitions.next_step(state, resource, steps, outcomes, trash)


def _tombstone(
    state: State,
    resource: Resource,
    done: Event,
    outcome: CleanupOutcome,
    *,
    steps: Steps | None,
    outcomes: Outcomes,
    trash: TrashTimes,
) -> Tombstone:
    assert resource.cleanup is not None, "what was cleaned has a cleanup"
    return Tombstone(
        namespace=resource.namespace,
        name=resource.name,
        generation=resource.generation,
        cleanup=resource.cleanup,
        labels=resource.labels,
        fencing_token=resource.fencing_token,
        claim_token=done.token,
        attempts=resource.attempts,
        cleaned_ms=state.clock_ms,
        outcome=outcome,
        last_holder=resource.last_holder,
        number=done.index if state.features.deletion_record else 0,
        steps=steps,
        outcomes=outcomes,
        trash=trash,
    )


def _report_under_verdict(
    state: State, resource: Resource, made: Claim, kind: EventType, error: str
) -> CleanupReported:
    """Record a report under a pending verdict. The claim stays, since the attempt may still take effect."""
    state.chronicle(kind, resource, sentences.reported_under_verdict(made, error), token=made.token)
    return CleanupReported(resource.state, made.deadline_ms + 1)


def _fail(state: State, resource: Resource, made: Claim, error: Sentence, *, not_before_ms: int = 0) -> Resource:
    state.answers.discard(resource.key)
    if resource.failures + 1 >= state.namespaces[resource.namespace].cleanup.attempts_max:
        return _park(state, resource, error)
    return _wait_again(state, resource, made, error, failed=True, not_before_ms=not_before_ms)


def _wait_again(
    state: State, resource: Resource, made: Claim, error: Sentence, *, failed: bool, not_before_ms: int = 0
) -> Resource:
    failures = resource.failures + (1 if failed else 0)
    delay_ms = retry_delay_ms(state, resource.namespace, max(1, failures), made.token)
    delay_ms = max(delay_ms, not_before_ms - state.clock_ms)
    changed = transitions.retry_later(state, resource, due_ms=state.clock_ms + delay_ms, failures=failures, error=error)
    detail = sentences.reported_with_retry(made, error, delay_ms)
    state.chronicle(EventType.CLEANUP_FAILED, resource, detail, token=made.token)
    return changed


def retry_delay_ms(state: State, namespace: str, failures: int, token: int) -> int:
    """Exponential, capped, with a jitter of half its length drawn from the token: the same on every node."""
    settings = state.namespaces[namespace].cleanup
    delay_ms = min(settings.retry_delay_ms_max, settings.retry_delay_ms_min << min(failures - 1, 40))
    spread = xxhash.xxh3_64_intdigest(token.to_bytes(8, "big")) % 1_024
    return delay_ms // 2 + (delay_ms - delay_ms // 2) * spread // 1_023


def _park(state: State, resource: Resource, error: Sentence) -> Resource:
    state.answers.discard(resource.key)
    changed = transitions.give_up(state, resource, error)
    state.chronicle(EventType.CLEANUP_DEAD_LETTER, resource, error)
    return changed


# -- Keeps (I14) -------------------------------------------------------------------------------------------------------


def keep(state: State, operation: KeepCleanup, resource: Resource) -> CleanupReported | Refused:
    """End a due cleanup without a claim, because its target is kept, its handler says so, or it was done before."""
    if refusal := _changed_since(state, operation, resource) or _held(resource):
        return refusal
    assert resource.cleanup is not None, "what is due has a cleanup"
    if operation.whole:
        return _keep_whole(state, resource, _cut(operation.because))
    if resource.interrupted is None:
        if not keeps.is_kept(state, resource.cleanup.target):
            return Refused(Reason.CLEANUP_NOT_DUE, f"the target of {resource.name!r} is not kept")
        _count(state, resource, KEPT)
    ending = endings.of_current(resource, state.clock_ms, End.KEPT, endings.KEPT)
    rest = _complete(state, resource, KEPT, ending, sentences.NOTHING)
    return _OVER if rest is None else CleanupReported(rest.state, rest.due_ms)


def _keep_whole(state: State, resource: Resource, because: str) -> CleanupReported:
    """Keep the resource, unless a part of it is deleted. Then an operator has to decide about the rest."""
    assert resource.cleanup is not None, "a handler has answered"
    answer = state.answers.get(resource.key)
    has_begun = (answer is not None and answer.begun) or resource.key in state.batch_progress
    if has_begun or not set(resources.outcomes_so_far(resource)) <= _DELETED_NOTHING:
        return CleanupReported(_park(state, resource, sentences.kept_too_late(because)).state, 0)
    keeps.remember(state, resource)
    for _ in resource.cleanups_left:
        _count(state, resource, KEPT)
    detail = sentences.kept_by_handler(resource.cleanup.handler, because)
    resources.forget_kept(state, resource, detail, Why(Cause.KEPT, reason=because))
    return _OVER


# -- After a restore (I9) ----------------------------------------------------------------------------------------------
# The old cluster may have finished a resource after the backup, and its name may have been used again. Once a cleanup
# has begun, the holders of that later generation cannot lease the restored one, so it needs other protection:
#
# - The first cleanup is asked again before a later one runs, because it may keep or postpone the whole resource.
# - If the executor finds something else than the cleanups had left, it makes a dead letter. To retry that is consent.


def mark_restored(state: State) -> None:
    """Mark the resources whose cleanups have begun. It does nothing outside the quarantine after a restore."""
    if not state.features.restored_steps or quarantine.left_ms(state) is None:
        return
    states = (ResourceState.DUE, ResourceState.DEAD_LETTER)
    waiting = (state.generations.after((name, each), 0) for name in state.namespaces for each in states)
    for resource in map(state.resources.of_generation, sorted(chain.from_iterable(waiting))):
        if resource.claims:
            row_batches.end_claim(state, resource, None)  # the reports since the backup are lost
            _ask_again(state, transitions.mark_restored(state, resource, restored=True))


def _ask_again(state: State, resource: Resource) -> Resource:
    """A dead letter stays at its failed cleanup until it is due again."""
    if not (resource.restored and resource.step and resource.state is ResourceState.DUE):
        return resource
    state.answers.discard(resource.key)
    return transitions.ask_again(state, resource)


# -- Operators' verdicts -----------------------------------------------------------------------------------------------


def settle(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Apply an operator's verdict, unless the resource has changed since the operator saw it."""
    if operation.generation not in (0, resource.generation) or operation.revision not in (0, resource.revision):
        return Refused(
            Reason.RESOURCE_CHANGED,
            f"resource {resource.name!r} has changed since it was read: it is {resource.state}; look again",
            "resource",
            metadata=(("generation", str(resource.generation)), ("revision", str(resource.revision))),
        )
    if operation.target is not None:
        return _retarget(state, operation, resource, operation.target)
    match operation.verdict:
        case OperatorVerdict.RETRY:
            return _try_again(state, resource, operation.actor, operation.reason)
        case OperatorVerdict.NOW:
            return resources.end_grace(state, operation, resource)
        case OperatorVerdict.DISCARD:
            return _discard(state, operation, resource)
        case OperatorVerdict.DONE | OperatorVerdict.ABANDONED:
            return _finish(state, operation, resource)


def _discard(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    if resource.state is not ResourceState.DEAD_LETTER:
        return _not_dead_letter(resource)
    if refusal := _may_drop(state, resource):
        return refusal
    state.chronicle(EventType.CLEANUP_DISCARDED, resource, sentences.given(operation.reason), holder=operation.actor)
    resources.note_abandoned(state, resource, Why(Cause.DISCARDED, operation.actor, operation.reason))
    resources.forget(state, resource, sentences.discarded(operation.actor))
    return ResourceChanged(resource.revision + 1, ResourceState.DEAD_LETTER)


def _retarget(state: State, operation: SettleCleanup, resource: Resource, target: str) -> ResourceChanged | Refused:
    """Move the cleanup to a new target and retry it, once no attempt can reach the old target."""
    old = resource.cleanup
    if old is None or old.target == target or not _may_try_again(state, resource):
        return _try_again(state, resource, operation.actor, operation.reason)
    embargo = state.embargoes.get(resource.key)
    late_until_ms = max(resources.late_attempts_end_ms(state, resource), 0 if embargo is None else embargo.until_ms)
    if late_until_ms:
        why = f"an earlier attempt may still reach {old.target!r}; give it another target when that is over"
        return Refused(Reason.RESOURCE_BEING_CLEANED, why, "resource", max(1, late_until_ms - state.clock_ms))
    if refusal := _may_drop(state, resource) or resources.may_own(state, target):
        return refusal
    if keeps.contains_kept(state, target):
        why = f"the new target {target!r} contains something that was kept; discard the cleanup instead"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource")
    moved = transitions.retarget(state, resource, replace(old, target=target))
    state.answers.discard(resource.key)
    return _try_again(state, moved, operation.actor, _cut(sentences.retargeted(old.target, target, operation.reason)))


def _may_try_again(state: State, resource: Resource) -> bool:
    waits = resource.state is ResourceState.DUE and (resource.claims > 0 or resource.due_ms > state.clock_ms)
    return waits or resource.state is ResourceState.DEAD_LETTER


def _try_again(state: State, resource: Resource, actor: str, reason: str) -> ResourceChanged | Refused:
    """Give a dead letter all its attempts again, or end the wait of a failed or postponed cleanup."""
    if not _may_try_again(state, resource):
        return _not_dead_letter(resource)
    if resource.restored and sentences.read_made_again(resource.last_error):
        resource = transitions.mark_restored(state, resource, restored=False)
    changed = _ask_again(state, transitions.retry_now(state, resource))
    state.chronicle(EventType.CLEANUP_RETRIED, resource, sentences.given(reason), holder=actor)
    return ResourceChanged(changed.revision, changed.state)


def _not_dead_letter(resource: Resource) -> Refused:
    return Refused(
        Reason.NOT_DEAD_LETTER,
        f"the cleanup of {resource.name!r} is {resource.state}; only a dead letter can be retried or discarded",
        "resource",
        metadata=(("state", resource.state.value),),
    )


def _finish(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Settle a cleanup as DONE or ABANDONED, now or when its claim ends.

    The outcome's state is CLAIMED while an attempt may still take effect, even one that was reported as failed.
    """
    if refusal := _may_finish(state, resource):
        return refusal
    pending = PendingVerdict(resource.namespace, resource.name, operation.verdict, operation.actor, operation.reason)
    if resource.claim is None:
        settled = ResourceState.CLEANED if pending.verdict is OperatorVerdict.DONE else resource.state
        if resources.late_attempts_end_ms(state, resource):
            settled = ResourceState.CLAIMED
        detail = sentences.verdict_given(pending.verdict, pending.reason)
        state.chronicle(EventType.CLEANUP_FINISHED, resource, detail, holder=pending.actor)
        _carry_out(state, resource, pending)
        return ResourceChanged(resource.revision + 1, ResourceState.DUE if resource.key in state.resources else settled)
    key = resource.key
    if state.pending_verdicts.get(key) == pending:
        return ResourceChanged(resource.revision, resource.state)  # a repeated verdict changes nothing
    changed = transitions.await_verdict(state, resource)
    state.pending_verdicts.put(key, pending)
    detail = sentences.verdict_pending(pending.verdict, pending.reason, resource.claim)
    state.chronicle(EventType.CLEANUP_FINISHED, resource, detail, holder=pending.actor)
    return ResourceChanged(changed.revision, changed.state)


def _may_finish(state: State, resource: Resource) -> Refused | None:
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
            f"the cleanup of {resource.name!r} is not due yet, and its holders may come back; to give it up, forget it",
            "resource",
            metadata=(("state", resource.state.value),),
        )
    return _held(resource) or _attempted_before(state, resource)


def _may_drop(state: State, resource: Resource) -> Refused | None:
    """Why an operator may not remove this unclaimed resource yet, or None."""
    return _held(resource) or _attempted_before(state, resource) if state.features.guarded_drops else None


def _held(resource: Resource, action: str = "finishing its cleanup") -> Refused | None:
    if not resource.holds:
        return None
    return Refused(
        Reason.HOLD_CONFLICT,
        f"resource {resource.name!r} is held ({resource.holds[0].id!r}); remove the hold before {action}",
        "resource",
    )


def _attempted_before(state: State, resource: Resource) -> Refused | None:
    """Refuse during a quarantine: the restore voided the claims, but could not stop their executors."""
    left_ms = quarantine.left_ms(state)
    if left_ms is None or not resource.claims or resource.drawn_in == state.incarnation:
        return None
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"the cluster was restored, and an earlier attempt may still delete {resource.name!r}; finish it when "
        "cleanups were resumed and the wait after that is over",
        "resource",
        max(resources.BEING_CLEANED_RETRY_MS_MIN, left_ms),
        metadata=(("state", resource.state.value),),
    )


def _carry_out(state: State, resource: Resource, pending: PendingVerdict) -> None:
    detail = sentences.verdict_carried_out(pending.verdict, pending.reason, pending.actor)
    why = Why(Cause.FINISHED, pending.actor, pending.reason)
    if pending.verdict is OperatorVerdict.ABANDONED:
        resources.note_abandoned(state, resource, why)
        resources.forget(state, resource, detail, actor=pending.actor)
        return
    outcome = CleanupOutcome.SETTLED if state.features.cleanup_outcomes else CleanupOutcome.UNREPORTED
    resources.cover_late_attempts(state, resource)
    _complete(state, resource, outcome, endings.of_current(resource, state.clock_ms, End.of(outcome), why), detail)


# -- Forgetting --------------------------------------------------------------------------------------------------------
# An operator removes a resource without cleaning it. Ending its leases takes `force`, because their holders find out
# only at the next renewal. A claim must end first, even one that a restore voided: its attempt could delete the next
# resource of this name.


def forget(state: State, operation: ForgetResource, resource: Resource) -> ResourceChanged | Refused:
    if refusal := _may_forget(state, operation, resource):
        return refusal
    holder = state.leases[resource.leases[-1]].holder if resource.leases else ""
    resources.note_abandoned(state, resource, Why(Cause.FORGOTTEN, operation.actor, operation.reason), holder=holder)
    for lease in [state.leases[lease_id] for lease_id in resource.leases]:
        if leases.is_over(state, lease):
            over = leases.end_of(state, lease)
            leases.close(state, lease, over.reason, ended_ms=over.ended_ms)
        else:
            leases.close(state, lease, EndReason.RESOURCE_FORGOTTEN)
    resources.forget(state, resource, sentences.forgotten(operation.actor, operation.reason), actor=operation.actor)
    return ResourceChanged(resource.revision + 1, resource.state)


def _may_forget(state: State, operation: ForgetResource, resource: Resource) -> Refused | None:
    if operation.generation not in (0, resource.generation):
        return Refused(
            Reason.RESOURCE_NOT_FOUND,
            f"resource {resource.name!r} is in generation {resource.generation}, not {operation.generation}",
            "generation",
            metadata=(("generation", str(resource.generation)),),
        )
    if resource.claim is not None:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"resource {resource.name!r} is being cleaned by {resource.claim.executor} (attempt {resource.claim.attempt}); "
            "forget it when that has ended",
            "resource",
            max(resources.BEING_CLEANED_RETRY_MS_MIN, resource.claim.deadline_ms - state.clock_ms),
            metadata=(("state", ResourceState.CLAIMED.value),),
        )
    if refusal := _held(resource, "forgetting it"):
        return refusal
    if resource.leases and not operation.force:
        return Refused(
            Reason.RESOURCE_IN_USE,
            f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}; force ends its leases, too",
            "force",
            metadata=(("leases", str(len(resource.leases))),),
        )
    return _may_drop(state, resource)
