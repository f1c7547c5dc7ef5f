"""Checks that compare each response about a lease with earlier responses.

They verify that no acknowledged lease is lost (I2) or expires too soon (I7), that fencing tokens increase (I5), and
that a retried request takes effect only once (I6).
"""

from collections import Counter
from collections.abc import Iterator

from garbagetruck.chaos.checkers.promises import build_lease_model
from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NS_PER_MS, Promise, find_misordered_tokens

ENDED_REASONS = frozenset({"LEASE_ENDED", "SESSION_ENDED", "ended"})
"""The refusal reasons with which the cluster reports that a lease has ended."""
TRY_AGAIN_REASONS = frozenset({"REQUEST_TOO_OLD"})
"""The refusal reasons that only mean "retry the call". Any other refusal means that the holder has lost its lease."""
LIVENESS_VERBS = frozenset({Verb.READ, Verb.RENEW, Verb.RENEW_SESSION})
"""The calls whose responses show whether a lease is still live."""


def check_no_lease_is_lost(history: History) -> Iterator[str]:
    """Report each read or renewal that was refused, for example as unknown, although its lease was still valid (I2)."""
    for attempt, promise in _find_refusals_of_valid_leases(history):
        if attempt.reason not in ENDED_REASONS | TRY_AGAIN_REASONS:
            what = f"lease {promise.lease_id} on {promise.key} was acknowledged"
            yield f"I2: {what}, but {attempt.node} refused to read or renew it: {attempt.reason}"


def check_no_lease_ends_early(history: History) -> Iterator[str]:
    """Report each lease that the cluster declared ended while its holder could still rely on it (I7)."""
    for attempt, promise in _find_refusals_of_valid_leases(history):
        if attempt.reason in ENDED_REASONS:
            left_ms = (promise.until_ns - attempt.ended_ns) / NS_PER_MS
            what = f"lease {promise.lease_id} on {promise.key} was reported as ended by {attempt.node}"
            yield f"I7: {what} at least {left_ms:.0f} ms too early"


def check_tokens_increase(history: History) -> Iterator[str]:
    """Report fencing tokens that are duplicated or out of order (I5).

    A lease that was requested after another lease was acknowledged must have the higher token.
    """
    return find_misordered_tokens(build_lease_model(history).by_lease.values())


def check_retries_are_idempotent(history: History) -> Iterator[str]:
    """Report each acquire request whose retries created more than one lease (I6).

    All responses to a request must name the same lease and token, and no read may show two leases of one request.
    """
    answers: dict[str, Attempt] = {}
    for attempt in history.records_of(Attempt):
        for request_id, leases in Counter(attempt.seen).items():
            if leases > 1:
                yield f"I6: request {request_id} made {leases} leases on {attempt.key}, according to {attempt.node}"
        if attempt.verb is not Verb.ACQUIRE or not attempt.ok:
            continue
        first = answers.setdefault(attempt.request_id, attempt)
        if (first.lease_id, first.token) != (attempt.lease_id, attempt.token):
            yield (
                f"I6: request {attempt.request_id} returned both lease {first.lease_id} (token {first.token}) and"
                f" {attempt.lease_id} (token {attempt.token})"
            )


def _find_refusals_of_valid_leases(history: History) -> Iterator[tuple[Attempt, Promise]]:
    """Yield (call, lease) for each read or renewal that was refused while the holder could rely on the lease."""
    promises = build_lease_model(history)
    leases_by_session: dict[str, list[Promise]] = {}
    for promise in promises.by_lease.values():
        leases_by_session.setdefault(promise.session_id, []).append(promise)
    for attempt in history.records_of(Attempt):
        if attempt.verb not in LIVENESS_VERBS or attempt.outcome is not Outcome.REFUSED:
            continue
        concerned = [promises.by_lease[attempt.lease_id]] if attempt.lease_id in promises.by_lease else []
        if not attempt.lease_id and attempt.session_id:
            concerned = leases_by_session.get(attempt.session_id, [])
        for promise in concerned:
            if promise.is_relied_on_at(attempt.ended_ns):
                yield attempt, promise
