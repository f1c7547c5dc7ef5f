"""Reads a recorded history into the model of leases, and adds how long the cluster may keep each lease (I4)."""

from collections import defaultdict
from dataclasses import dataclass, field

from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NEVER_NS, NS_PER_MS, LeaseModel, Promise

EXTENDING = frozenset({Verb.ACQUIRE, Verb.RENEW, Verb.OPEN_SESSION, Verb.RENEW_SESSION})

End = tuple[int, int]
"""When a lease's last call ended, and its latest possible expiry. Only outages after the call can extend it."""


@dataclass(slots=True)
class Promises(LeaseModel):
    """The model, and what calls with an unknown outcome may have done."""

    possible: list[Attempt] = field(default_factory=list)
    """Acquires that were never answered. Each may have created a lease that no client knows."""
    possible_ends_ns: dict[str, list[End]] = field(default_factory=lambda: defaultdict(list))
    """The ends of those leases, by key."""
    kept_ns: dict[str, int] = field(default_factory=dict)
    """By lease: when a release with `keep_resource` was acknowledged; `NEVER_NS` if its outcome is unknown."""
    expiries: dict[str, End] = field(default_factory=lambda: defaultdict(lambda: (0, 0)))
    """By lease or session: the end if every call succeeded, and was applied just before it returned."""
    ended_ns: dict[str, int] = field(default_factory=dict)
    """By lease or session: when its release or close was first acknowledged."""

    def latest_end(self, promise: Promise) -> End:
        """A release may never arrive, so only its acknowledgement or expiry ends a lease for certain."""
        expiry = self.expiries[promise.session_id or promise.lease_id]
        ended_ns = min(self.ended_ns.get(each, NEVER_NS) for each in (promise.lease_id, promise.session_id))
        return (ended_ns, ended_ns) if ended_ns < expiry[1] else expiry


def promises_of(history: History) -> Promises:
    """Read a whole history. A granted renewal also proves that the lease was live at all times before it."""
    attempts = sorted(history.of(Attempt), key=lambda each: each.ended_ns)
    promises = Promises()
    _grant(promises, [each for each in attempts if each.verb is Verb.ACQUIRE])
    for attempt in attempts:
        if attempt.verb in EXTENDING:
            _extend(promises, attempt)
        else:
            _give_up(promises, attempt)
    for attempt in promises.possible:
        own = attempt.ended_ns, attempt.ended_ns + attempt.ttl_ms * NS_PER_MS
        end = promises.expiries[attempt.session_id] if attempt.session_id else own
        promises.possible_ends_ns[attempt.key].append(end)
    return promises


def _grant(promises: Promises, acquires: list[Attempt]) -> None:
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


def _extend(promises: Promises, attempt: Attempt) -> None:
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


def _give_up(promises: Promises, attempt: Attempt) -> None:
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
        promises.kept_ns[name] = min(promises.kept_ns.get(name, NEVER_NS), attempt.ended_ns if attempt.ok else NEVER_NS)
