"""Retries a failed cleanup with a backoff, and makes it a dead letter when its attempts are used up.

A dead letter is retried once by itself, when its handler has recovered. That is its *revival*.
"""

import xxhash

from garbagetruck.cluster.machine.cleaning import restored
from garbagetruck.cluster.machine.records import Claim, EventType, Resource, ResourceState, Revival, sentences
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import State, transitions

REVIVED_PER_SUCCESS_MAX = 8
"""The maximum number of a handler's dead letters that are retried automatically after one successful cleanup."""


def retry_or_dead_letter(
    state: State, resource: Resource, current_claim: Claim, error: Sentence, *, not_before_ms: int = 0
) -> Resource:
    """Count a failed attempt. Schedule a retry, or make the cleanup a dead letter if it has no attempts left."""
    state.answers.discard(resource.key)
    if resource.failures + 1 >= state.namespaces[resource.namespace].cleanup.attempts_max:
        return make_dead_letter(state, resource, error)
    return schedule_retry(state, resource, current_claim, error, failed=True, not_before_ms=not_before_ms)


def schedule_retry(
    state: State, resource: Resource, current_claim: Claim, error: Sentence, *, failed: bool, not_before_ms: int = 0
) -> Resource:
    """End the claim, and make the cleanup due again after a backoff delay.

    If `failed` is set, the attempt counts as a failure.
    """
    failures = resource.failures + (1 if failed else 0)
    delay_ms = retry_delay_ms(state, resource.namespace, max(1, failures), current_claim.token)
    delay_ms = max(delay_ms, not_before_ms - state.clock_ms)
    changed = transitions.retry_later(state, resource, due_ms=state.clock_ms + delay_ms, failures=failures, error=error)
    detail = sentences.describe_report_with_retry(current_claim, error, delay_ms)
    state.emit_and_store_resource_event(EventType.CLEANUP_FAILED, resource, detail, token=current_claim.token)
    return changed


def retry_delay_ms(state: State, namespace: str, failures: int, token: int) -> int:
    """Return the delay before the next attempt: capped exponential backoff, reduced by a jitter of up to 50%.

    The jitter is derived from the claim's token, so that every node computes the same delay.
    """
    settings = state.namespaces[namespace].cleanup
    doublings = min(failures - 1, 40)
    delay_ms = min(settings.retry_delay_ms_max, settings.retry_delay_ms_min << doublings)
    fixed_ms = delay_ms // 2
    jitter_ms_max = delay_ms - fixed_ms
    jitter = xxhash.xxh3_64_intdigest(token.to_bytes(8, "big")) % 1_024
    return fixed_ms + jitter_ms_max * jitter // 1_023


def make_dead_letter(state: State, resource: Resource, error: Sentence) -> Resource:
    """Stop retrying the resource's cleanup, and record `error` as the reason."""
    state.answers.discard(resource.key)
    changed = transitions.make_dead_letter(state, resource, error)
    state.emit_and_store_resource_event(EventType.CLEANUP_DEAD_LETTER, resource, error)
    return changed


def mark_for_auto_retry(state: State, resource: Resource) -> None:
    """Mark a new dead letter for one automatic retry, which happens when its handler works again.

    The cleanup may have failed only because of an outage.
    """
    is_new_dead_letter = resource.state is ResourceState.DEAD_LETTER and resource.revival is Revival.NONE
    if is_new_dead_letter and state.features.revivals:
        transitions.mark_for_automatic_retry(state, resource)


def auto_retry_dead_letters(state: State, handler: str) -> None:
    """Retry a few dead letters of a handler that has just succeeded. Each retry that succeeds triggers more retries."""
    for generation in state.awaiting_revival.get(handler, [])[:REVIVED_PER_SUCCESS_MAX]:
        dead = state.resources.get_by_generation(generation)
        restored.recheck_first_step_if_restored(state, transitions.retry_dead_letter(state, dead))
        state.emit_and_store_resource_event(EventType.CLEANUP_RETRIED, dead, sentences.describe_automatic_retry())


def make_due_now(state: State, resource: Resource) -> Resource:
    """Make a dead letter or a waiting cleanup due at once, because an operator wants it to run."""
    if resource.restored and sentences.is_recreated_error(resource.last_error):
        resource = transitions.mark_restored(state, resource, restored=False)
    return restored.recheck_first_step_if_restored(state, transitions.retry_now(state, resource))
