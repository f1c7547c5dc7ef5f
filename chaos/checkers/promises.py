"""Builds the model of leases from a recorded history, including how long the cluster may keep each lease (I4)."""

from collections import defaultdict
from dataclasses import dataclass, field

from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NEVER_NS, NS_PER_MS, LeaseModel, Promise

EXTENDING = frozenset({Verb.ACQUIRE, Verb.RENEW, Verb.OPEN_SESSION, Verb.RENEW_SESSION})
"""The calls that start or extend the lifetime of a lease or session."""

End = tuple[int, int]
"""Two times for one lease: (when its last call returned, the latest time at which it can expire).

The lease can expire later than that only if the cluster has an outage after that call.
"""


@dataclass(slots=True)
class Promises(LeaseModel):
    """The acknowledged leases of a history, plus the possible effects of calls whose outcome is unknown."""

    possible: list[Attempt] = field(default_factory=list)
    """The acquires that never got a response. Each may have created a lease that no client knows about."""
    possible_ends_ns: dict[str, list[End]] = field(default_factory=lambda: defaultdict(list))
    """By resource key, the latest possible end of each lease that may or may not exist.

    Such a lease comes from an acquire request that got no response.
    """
    kept_ns: dict[str, int] = field(default_factory=dict)
    """By lease id, when the cluster acknowledged the release that made the lease's resource permanent (a keep).

    The time is `NEVER_NS` if the client never learned whether the keep succeeded.
    """
    expiries: dict[str, End] = field(default_factory=lambda: defaultdict(lambda: (0, 0)))
    """The latest possible expiry of each lease or session, by its id.

    It assumes that every call with an unknown outcome succeeded, and that calls were applied just before they returned.
    """
    ended_ns: dict[str, int] = field(default_factory=dict)
    """When the release of each lease, or the closing of each session, was first acknowledged."""

    def latest_possible_lease_end(self, promise: Promise) -> End:
        """Return when a lease's last call returned, and the latest time at which the lease can have ended.

        A release may never reach the cluster, so only an acknowledged release or the expiry ends a lease for certain.
        """
        expiry = self.expiries[promise.session_id or promise.lease_id]
        ended_ns = min(self.ended_ns.get(each, NEVER_NS) for each in (promise.lease_id, promise.session_id))
        return (ended_ns, ended_ns) if ended_ns < expiry[1] else expiry


def build_lease_model(history: History) -> Promises:
    """Build the model of all leases from a history.

    A successful renewal also proves that the lease was live at all times since it was granted.
    """
    attempts = sorted(history.records_of(Attempt), key=lambda each: each.ended_ns)
    promises = Promises()
    _record_acquires(promises, [each for each in attempts if each.verb is Verb.ACQUIRE])
    for attempt in attempts:
        if attempt.verb in EXTENDING:
            _record_lifetime_extension(promises, attempt)
        else:
            _record_release(promises, attempt)
    for attempt in promises.possible:
        own = attempt.ended_ns, attempt.ended_ns + attempt.ttl_ms * NS_PER_MS
        end = promises.expiries[attempt.session_id] if attempt.session_id else own
        promises.possible_ends_ns[attempt.key].append(end)
    return promises


def _record_acquires(promises: Promises, acquires: list[Attempt]) -> None:
    """Add the lease of each granted acquire to the model, and collect the acquires that never got a response."""
    first_sent_ns: dict[str, int] = {}
    for attempt in sorted(acquires, key=lambda each: each.sent_ns):
        if attempt.outcome is not Outcome.NOT_APPLIED:
            first_sent_ns.setdefault(attempt.request_id, attempt.sent_ns)
    for attempt in acquires:
        if attempt.ok:
            promise = Promise(
                lease_id=attempt.lease_id,
                request_id=attempt.request_id,
                client=attempt.client,
                key=attempt.key,
                token=attempt.token,
                session_id=attempt.session_id,
                first_sent_ns=first_sent_ns[attempt.request_id],
                acked_ns=attempt.ended_ns,
            )
            promises.grant(promise)
    answered = {promise.request_id for promise in promises.by_lease.values()}
    promises.possible = [
        each for each in acquires if each.outcome is Outcome.UNKNOWN and each.request_id not in answered
    ]


def _record_lifetime_extension(promises: Promises, attempt: Attempt) -> None:
    """Update the lifetime of the lease or session that an attempt opened or renewed."""
    if attempt.session_id:
        lifetime = promises.sessions[attempt.session_id]
    elif attempt.lease_id in promises.by_lease:
        lifetime = promises.by_lease[attempt.lease_id].lifetime
    else:
        return
    if attempt.ok:
        lifetime.extend(attempt.sent_ns, attempt.remaining_ms)
    if attempt.outcome in {Outcome.OK, Outcome.UNKNOWN}:
        name = attempt.session_id or attempt.lease_id
        expiry_ns = attempt.ended_ns + max(attempt.ttl_ms, attempt.remaining_ms) * NS_PER_MS
        if expiry_ns > promises.expiries[name][1]:
            promises.expiries[name] = attempt.ended_ns, expiry_ns


def _record_release(promises: Promises, attempt: Attempt) -> None:
    """Record an attempt to release or keep a lease, or to close a session. Other calls are ignored."""
    if attempt.verb is Verb.CLOSE_SESSION:
        name = attempt.session_id
        promises.sessions[name].close(attempt.sent_ns)
    elif attempt.verb in {Verb.RELEASE, Verb.KEEP} and attempt.lease_id in promises.by_lease:
        name = attempt.lease_id
        promises.by_lease[name].release(attempt.sent_ns)
    else:
        return
    if attempt.ok:
        promises.ended_ns.setdefault(name, attempt.ended_ns)
    if attempt.verb is Verb.KEEP and attempt.outcome in {Outcome.OK, Outcome.UNKNOWN}:
        acknowledged_ns = attempt.ended_ns if attempt.ok else NEVER_NS
        promises.kept_ns[name] = min(promises.kept_ns.get(name, NEVER_NS), acknowledged_ns)
