"""Checks that compare each answer about a lease with earlier answers.

No acknowledged lease is lost (I2) or ends early (I7), tokens rise (I5), and a retry is one operation (I6).
"""

from collections import Counter
from collections.abc import Iterator

from garbagetruck.chaos.checkers.promises import promises_of
from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NS_PER_MS, Promise, misordered_tokens

OVER_REASONS = frozenset({"LEASE_ENDED", "SESSION_ENDED", "ended"})
TRY_AGAIN_REASONS = frozenset({"REQUEST_TOO_OLD"})
"""Refusals that say nothing about the lease. Any other refusal means that the holder has lost it."""
LOOKS = frozenset({Verb.READ, Verb.RENEW, Verb.RENEW_SESSION})


def acknowledged_is_never_lost(history: History) -> Iterator[str]:
    """I2: the cluster never refused a lease that its holder could rely on, for example as unknown."""
    for attempt, promise in _refused_while_relied_on(history):
        if attempt.reason not in OVER_REASONS | TRY_AGAIN_REASONS:
            what = f"lease {promise.lease_id} on {promise.key} was acknowledged"
            yield f"I2: {what}, and {attempt.node} refuses it: {attempt.reason}"


def nothing_ends_early(history: History) -> Iterator[str]:
    """I7: the cluster never reported a lease as ended while its holder could rely on it."""
    for attempt, promise in _refused_while_relied_on(history):
        if attempt.reason in OVER_REASONS:
            left_ms = (promise.until_ns - attempt.ended_ns) / NS_PER_MS
            what = f"lease {promise.lease_id} on {promise.key} was over for {attempt.node}"
            yield f"I7: {what} {left_ms:.0f} ms too early, or more"


def tokens_are_monotonic(history: History) -> Iterator[str]:
    """I5: a lease asked for after another was acknowledged has the higher token; no two have the same."""
    return misordered_tokens(promises_of(history).by_lease.values())


def a_retry_is_one_operation(history: History) -> Iterator[str]:
    """I6: all answers to a request name the same lease and token, and no read shows two leases of one request."""
    answers: dict[str, Attempt] = {}
    for attempt in history.of(Attempt):
        for request_id, leases in Counter(attempt.seen).items():
            if leases > 1:
                yield f"I6: request {request_id} made {leases} leases on {attempt.key}, as {attempt.node} told"
        if attempt.verb is not Verb.ACQUIRE or not attempt.ok:
            continue
        first = answers.setdefault(attempt.request_id, attempt)
        if (first.lease_id, first.token) != (attempt.lease_id, attempt.token):
            yield (
                f"I6: request {attempt.request_id} was answered with {first.lease_id} (token {first.token}) and with"
                f" {attempt.lease_id} (token {attempt.token})"
            )


def _refused_while_relied_on(history: History) -> Iterator[tuple[Attempt, Promise]]:
    promises = promises_of(history)
    of_session: dict[str, list[Promise]] = {}
    for promise in promises.by_lease.values():
        of_session.setdefault(promise.session_id, []).append(promise)
    for attempt in history.of(Attempt):
        if attempt.verb not in LOOKS or attempt.outcome is not Outcome.REFUSED:
            continue
        concerned = [promises.by_lease[attempt.lease_id]] if attempt.lease_id in promises.by_lease else []
        if not attempt.lease_id and attempt.session_id:
            concerned = of_session.get(attempt.session_id, [])
        for promise in concerned:
            if promise.relied_on(attempt.ended_ns):
                yield attempt, promise
