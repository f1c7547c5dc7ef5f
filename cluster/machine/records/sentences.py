"""FORMAT: all text that the state machine stores in its state. Do not reword any of it.

The text of events, errors and reasons is part of the snapshots and of the state hash that nodes compare. It also counts
towards the size of the history. A node with different wording would diverge from the other nodes, which pauses all
cleanups. That node could also no longer replay its own log. The logs saved in `tests/released` contain every sentence.

Avoid adding sentences: new state should store codes and values, which the API turns into text. Refusals and obstacles
are not stored, so their text is written where they arise, and may change.
"""

from collections.abc import Iterable, Mapping
from typing import NewType

from garbagetruck.base import wording
from garbagetruck.cluster.machine.records.attempts import Claim
from garbagetruck.cluster.machine.records.events import Event, EventType
from garbagetruck.cluster.machine.records.leases import EndReason
from garbagetruck.cluster.machine.records.lockouts import KEEP_REFUSED_HOLD
from garbagetruck.cluster.machine.records.members import DigestNote
from garbagetruck.cluster.machine.records.row_batches import RowBatchProgress

Sentence = NewType("Sentence", str)
"""Text that may be stored in the replicated state.

Only this module creates a `Sentence`, so the type checker reports any attempt to store text that was written elsewhere.
"""

NOTHING = Sentence("")
NAMED_TARGET_MAX = 200
"""The number of characters to which each target is truncated in a sentence that lists several targets."""
PAUSE_REASON_MAX = 1_024
"""The number of characters to which a pause reason is truncated when earlier reasons are appended to it."""


def from_operation(text: str) -> Sentence:
    """Wrap text that an operation supplied, such as an operator's reason or a handler's error, as a `Sentence`."""
    return Sentence(text)


def _actor_or_default(actor: str) -> str:
    return actor or "an operator"


# -- Leases, resources and holds ---------------------------------------------------------------------------------------

END_REASONS = {each: Sentence(each.value) for each in EndReason}


def describe_released_on_behalf(end: EndReason, actor: str, reason: str) -> Sentence:
    """Describe a lease that was released on its holder's behalf, with the actor and the reason if they are given."""
    by_actor = f" by {actor}" if actor else ""
    because = f": {reason}" if reason else ""
    return Sentence(f"{end}{by_actor}{because}")


def describe_orphaned(due_ms: int) -> Sentence:
    return Sentence(f"due_ms={due_ms}")


def describe_kept(holder: str) -> Sentence:
    return Sentence(f"kept by {holder}")


def describe_target_kept() -> Sentence:
    return Sentence("its target is kept")


def describe_kept_by_handler(handler: str, because: str) -> Sentence:
    return Sentence(f"kept by handler {handler}: {because}")


def describe_keep_after_partial_deletion(because: str) -> Sentence:
    return Sentence(f"the handler says to keep it, but a part is deleted already: {because}")


def describe_referenced(because: str) -> Sentence:
    return Sentence(f"{wording.ROWS_DECIDE}{because}")


def describe_reference_after_partial_deletion(because: str) -> Sentence:
    return Sentence(f"rows hold it, but a part is deleted already: {because}")


def describe_only_protected() -> Sentence:
    return Sentence("its leases only protected it")


def is_left_to_rows(detail: str) -> bool:
    """Return True if an event's detail says that a resource was forgotten because rows decide about its file."""
    return wording.is_left_to_rows(detail) or detail == describe_only_protected()


def describe_place_ended(actor: str) -> Sentence:
    return Sentence(f"{describe_kept(actor)}, because its place is no longer declared")


def describe_no_cleanup() -> Sentence:
    return Sentence("no cleanup is registered")


def describe_last_hold_gone(kept_by: str | None) -> Sentence:
    why = describe_no_cleanup() if kept_by is None else f"it was {describe_kept(kept_by)}"
    return Sentence(f"the last hold is gone and {why}")


def describe_forgotten(actor: str, reason: str) -> Sentence:
    because = f": {reason}" if reason else ""
    return Sentence(f"by {_actor_or_default(actor)}{because}")


def describe_replaced_generation(generation: int) -> Sentence:
    """Describe why a restored resource is forgotten: after the backup, its name was leased as a new generation."""
    return Sentence(f"it had ended before generation {generation}, which the restore lost")


def append_uncleaned_targets(why: Sentence, targets: Iterable[str]) -> Sentence:
    """Append the list of targets that were not cleaned to the sentence `why`."""
    return Sentence(f"{why}; not cleaned: {', '.join(each[:NAMED_TARGET_MAX] for each in targets)}")


def describe_hold_placed(hold_id: str, reason: str) -> Sentence:
    return Sentence(f"{hold_id}: {reason}")


def describe_hold_ended(hold_id: str) -> Sentence:
    return Sentence(f"{hold_id}: its time is over")


def describe_holder_refused(grant: str) -> Sentence:
    credentials = f"grant {grant}" if grant else "no valid credentials"
    return Sentence(f"its holder was refused: {credentials}")


def describe_holder_displaced() -> Sentence:
    """Describe a hold that protects a resource's target because another holder still needs it.

    That holder's lease on the target was lost in a restore.
    """
    return Sentence("its cleanup would delete the thing of a holder whose lease the restore lost")


def describe_lost_in_restore() -> Sentence:
    return Sentence("a restore lost a lease or keep of it, and its holder's call to repeat that was refused")


def describe_certificate_expired() -> Sentence:
    return Sentence("its holder's certificate expired before the lease did")


def describe_api_certificate_invalid() -> Sentence:
    return Sentence("its holder may have been unable to connect: the API's certificate was out of date")


def describe_client_ca_removed() -> Sentence:
    return Sentence("its holder may be unable to connect: an authority of client certificates was removed")


def describe_kept_after_refusal() -> Sentence:
    """Describe the removal of the hold that was placed when a request to keep the resource was refused.

    The hold is removed because the resource has been kept after all.
    """
    return Sentence(f"{KEEP_REFUSED_HOLD}: it is kept now")


# -- Attempts ----------------------------------------------------------------------------------------------------------


def describe_attempt(claim: Claim) -> Sentence:
    return Sentence(f"attempt {claim.attempt} by {claim.executor}")


def describe_target_already_gone(claim: Claim, note: str = "") -> Sentence:
    attempt = describe_report(claim, note) if note else describe_attempt(claim)
    return Sentence(f"nothing was there: {attempt}")


def append_step_number(detail: Sentence, done: int, steps: int) -> Sentence:
    return Sentence(f"{detail} (step {done} of {steps})")


def describe_report(claim: Claim, text: str) -> Sentence:
    return Sentence(f"attempt {claim.attempt}: {text}")


def describe_deleted_rows(progress: RowBatchProgress) -> Sentence:
    if not progress.batches:
        return Sentence("an unknown number of rows")
    rows = "1 row" if progress.rows == 1 else f"{progress.rows:,} rows"
    batches = "1 batch" if progress.batches == 1 else f"{progress.batches:,} batches"
    return Sentence(f"{rows} in {batches}" if progress.is_exact else f"at least {rows} in {batches}")


def describe_report_with_retry(claim: Claim, text: str, delay_ms: int) -> Sentence:
    return Sentence(f"{describe_report(claim, text)}; again in {delay_ms} ms")


def describe_report_without_retry(claim: Claim, text: str) -> Sentence:
    """Describe an attempt's report when no retry follows, because an operator has decided to end the cleanup."""
    return Sentence(f"{describe_report(claim, text)}; no other follows")


def describe_expired_claim(claim: Claim, *, still_leads: bool) -> Sentence:
    """Describe a claim that reached its deadline without a report."""
    leadership = "" if still_leads else ", and no longer leads"
    return Sentence(f"{describe_attempt(claim)} did not report before its deadline{leadership}")


def describe_claim_cancelled_by_restore(claim: Claim) -> Sentence:
    """Describe a claim that a restore has cancelled."""
    return Sentence(f"{describe_attempt(claim)} was under way when the cluster was restored")


def describe_cancelled_claim_with_verdict(claim: Claim, actor: str, verdict: str) -> Sentence:
    """Describe a claim that a restore has cancelled while an operator's decision on the cleanup was pending."""
    cancelled = describe_claim_cancelled_by_restore(claim)
    return Sentence(f"{cancelled}; {actor} had said that it is {verdict}, which has to be said again")


def describe_trashed_before_erasure() -> Sentence:
    return Sentence("it went to the trash, and is erased there next")


def describe_trashed_not_erased() -> Sentence:
    return Sentence("its handler has moved it to a trash instead of erasing it; purge it there, and erase it again")


def describe_keeps_left() -> Sentence:
    return Sentence("it is gone, and the keeps of what it contained are still being removed")


def describe_nothing_to_erase() -> Sentence:
    return Sentence("the erasure has found no trace of it")


def describe_renamed_before_erasure() -> Sentence:
    return Sentence("its program has given it another path with keep_as; erase that path, and cancel this erasure")


def describe_erasure_cancelled_late() -> Sentence:
    return Sentence("its erasure was cancelled after the deletion had begun, so all or a part of it may be gone")


def describe_place_ended_under_erasure() -> Sentence:
    return Sentence("its place is no longer declared, so nobody asks whether a row still refers to it")


def describe_automatic_retry() -> Sentence:
    """Describe the automatic retry of a dead letter whose handler works again."""
    return Sentence("its handler works")


# -- Verdicts ----------------------------------------------------------------------------------------------------------


def describe_discarded(actor: str) -> Sentence:
    return Sentence(f"discarded by {_actor_or_default(actor)}")


def describe_retargeted(old: str, new: str, reason: str) -> Sentence:
    return Sentence(f"at {new} in place of {old}: {reason}".removesuffix(": "))


def describe_verdict_given(verdict: str, reason: str) -> Sentence:
    return Sentence(f"{verdict}: {reason}")


def describe_verdict_pending(verdict: str, reason: str, claim: Claim) -> Sentence:
    return Sentence(f"{verdict}, when attempt {claim.attempt} can land no more: {reason}")


def describe_verdict_carried_out(verdict: str, reason: str, actor: str) -> Sentence:
    return Sentence(f"{verdict}, says {actor}: {reason}")


# -- Brakes and breakers -----------------------------------------------------------------------------------------------


def describe_brake_engaged(lost: int, known: int, window_ms: int) -> Sentence:
    return Sentence(f"{lost} of {known} holders lost leases by expiry within {window_ms} ms")


def describe_brake_engaged_by_silence(lost: int, known: int, window_ms: int, silent: int) -> Sentence:
    return Sentence(f"{describe_brake_engaged(lost, known, window_ms)}, and {silent} more are not heard")


def describe_fleet_brake_engaged(lost: int, known: int, silent: int) -> Sentence:
    return Sentence(
        f"of {known} holders in all namespaces {lost} lost leases by expiry, and {silent} more are not heard"
    )


def describe_holders_returned(missing: int, known: int) -> Sentence:
    return Sentence(f"holders came back; {missing} of {known} still missing")


def describe_fleet_holders_returned(missing: int, known: int, silent: int) -> Sentence:
    return Sentence(f"{describe_holders_returned(missing, known)}, {silent} not heard")


def describe_holders_replaced(missing: int) -> Sentence:
    return Sentence(f"{missing} holders have exited, and others renew in their place")


def describe_brake_engaged_again() -> Sentence:
    return Sentence("a holder was silent while others exited and were replaced")


def describe_brake_timed_out(missing: int) -> Sentence:
    return Sentence(f"{missing} holders did not come back within its limit")


def describe_brake_disabled(actor: str) -> Sentence:
    return Sentence(f"switched off by {_actor_or_default(actor)}")


def describe_brake_approved(actor: str, reason: str) -> Sentence:
    return Sentence(f"approved by {_actor_or_default(actor)}: {reason}")


def describe_breaker_opened(handler: str, reason: str, pause_ms: int) -> Sentence:
    return Sentence(f"handler {handler}: {reason}; a trial in {pause_ms} ms")


def describe_trial_failed(handler: str, failed_trials: int, pause_ms: int) -> Sentence:
    return Sentence(f"handler {handler}: trial {failed_trials} failed; another in {pause_ms} ms")


def describe_trial_succeeded(handler: str) -> Sentence:
    return Sentence(f"handler {handler}: the trial was done")


def describe_breaker_closed(handler: str, actor: str, reason: str) -> Sentence:
    return Sentence(f"handler {handler}: by {_actor_or_default(actor)}: {reason}")


# -- Settings, members and restores ------------------------------------------------------------------------------------


def describe_revision(number: int) -> Sentence:
    return Sentence(f"revision {number}")


def describe_settings(values: Mapping[str, int]) -> Sentence:
    return Sentence(", ".join(f"{name}={value}" for name, value in values.items()))


def describe_history_age_limit(age_ms: int) -> Sentence:
    return Sentence(f"age_ms={age_ms}")


def combine_pause_reasons(reason: str, before: str) -> Sentence:
    """Return the new pause reason followed by the earlier reasons, if any, truncated to `PAUSE_REASON_MAX`."""
    if not before:
        return Sentence(reason)
    return Sentence(f"{reason}; paused before: {before}"[:PAUSE_REASON_MAX])


def describe_leader_changed(leader: str, epoch: int) -> Sentence:
    return Sentence(f"{leader} in epoch {epoch}")


def describe_member_registered(member_id: str, api: str, version: str) -> Sentence:
    return Sentence(f"{member_id} at {api}, version {version}")


def describe_member_added(member_id: str, raft: str) -> Sentence:
    return Sentence(f"{member_id} added, at {raft}")


def describe_member_removal_cancelled(member_id: str, raft: str) -> Sentence:
    return Sentence(f"{member_id} taken back, at {raft}")


def describe_member_became_voter(member_id: str) -> Sentence:
    return Sentence(f"{member_id} votes")


def describe_member_removed(member_id: str) -> Sentence:
    return Sentence(f"{member_id} removed")


def describe_member_gone(member_id: str) -> Sentence:
    return Sentence(f"{member_id} is gone")


def describe_digests_differ(noted: DigestNote, node_id: str, digest: int) -> Sentence:
    return Sentence(
        f"digests differ at entry {noted.index}: {noted.noted_by}, which led, has {noted.digest:016x}, "
        f"{node_id} has {digest:016x}"
    )


def describe_entry_skipped(index: int, checksum: int) -> Sentence:
    return Sentence(f"entry {index}, checksum {checksum:08x}, was skipped by order of an operator")


def describe_restored(incarnation: int, source: str) -> Sentence:
    return Sentence(f"incarnation {incarnation}, from {source}")


def describe_restore_wait_ended(reason: str) -> Sentence:
    return Sentence(f"its wait after the restore was ended: {reason}")


def describe_paused_by_restore(incarnation: int, source: str, wait_ms: int, before: str) -> Sentence:
    earlier_pause = f" (they were paused before: {before})" if before else ""
    return Sentence(
        f"restored from {source} as incarnation {incarnation}; resume for all namespaces when holders and handlers are "
        f"back: cleanups begin {wait_ms} ms after that{earlier_pause}"
    )


# -- Reading -----------------------------------------------------------------------------------------------------------
# Some facts are stored only as text. Only the functions below and `base/wording.py` may parse a stored sentence.

TARGET_MOVED = "the root is another folder now"
"""The prefix of an attempt's error when the cleanup's parameters no longer resolve to the recorded target."""
MADE_AGAIN = "it may have been made again since the backup that was restored"
"""The prefix of an attempt's error when a restored resource's target may have been recreated since the backup."""
FOLDER_IN_PLACE = "no folder or prefix in or around"
"""The prefix of an attempt's error when rows may refer to files in the cleanup's target."""
_WITH_DURATION = frozenset({EventType.CLEANUP_FAILED, EventType.BREAKER_OPENED})


def get_report_text(detail: str) -> str:
    """Return the text that `describe_report` has put into the detail of a finished cleanup, or "" if it has none."""
    attempt, _, text = detail.removeprefix("nothing was there: ").partition(": ")
    return text if attempt.removeprefix("attempt ").isdigit() else ""


def is_target_moved_error(error: str) -> bool:
    """Return True if an attempt failed because the cleanup's parameters resolve to a different target."""
    return error.startswith(TARGET_MOVED)


def is_recreated_error(error: str) -> bool:
    """Return True if an attempt failed because the target may have been recreated since the restored backup."""
    return error.startswith(MADE_AGAIN)


def is_folder_in_place_error(error: str) -> bool:
    """Return True if an attempt failed because its target is a folder in or around a place. No retry can succeed."""
    return error.startswith(FOLDER_IN_PLACE)


def format_event_detail(event: Event) -> str:
    """Return an event's detail for display, with durations such as `1227966 ms` formatted as `20m27s`."""
    if event.type is EventType.CLEANUPS_PAUSED:
        return format_pause_reason(event.detail)
    if event.type is EventType.BRAKE_ENGAGED:
        return format_brake_reason(event.detail)
    return wording.reword_duration(event.detail) if event.type in _WITH_DURATION else event.detail


def format_pause_reason(reason: str) -> str:
    """Return the reason for a pause of cleanups, for display.

    If a restore caused the pause, the milliseconds in the reason are shown as a readable duration. Other reasons are
    returned unchanged.
    """
    before, mark, after = reason.partition(" ms after that")
    is_from_restore = mark and reason.startswith("restored from ")
    if is_from_restore:
        wait = wording.reword_duration(f"{before} ms")
        return f"{wait} after that{after}"
    return reason


def format_brake_reason(reason: str) -> str:
    """Return the reason of a namespace's brake for display, with its duration formatted like `20m27s`."""
    losses, comma, silences = reason.partition(", and ")
    return f"{wording.reword_duration(losses)}{comma}{silences}"
