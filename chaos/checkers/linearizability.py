"""Checks that acquires, releases and reads are linearizable.

A history of calls is linearizable if each resource's calls are linearizable (Herlihy and Wing 1990). So `search` looks
for a valid order of one resource's calls at a time. A call with an unknown outcome may take effect at any time after it
was sent, or never. If a search reaches its step limit, the test run counts as undecided and does not pass.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from garbagetruck.chaos.checkers.promises import Promises, build_lease_model
from garbagetruck.chaos.checkers.search import STEPS_MAX, Act, Call, Calls, SearchOutcome, SearchResult, search
from garbagetruck.chaos.history import NEVER_NS, Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NS_PER_MS, Promise

ENDED_REASONS = frozenset({"ended", "LEASE_ENDED", "LEASE_NOT_FOUND"})
NO_LEASE_REASONS = {Verb.ACQUIRE: "RESOURCE_BEING_CLEANED", Verb.LOOK: "RESOURCE_NOT_FOUND"}
"""For each kind of call, the refusal reason which implies that the resource has no lease."""
POSSIBLY_APPLIED = frozenset({Outcome.OK, Outcome.UNKNOWN})
"""The outcomes of calls that took effect, or may have."""
ENDING_VERBS = frozenset({Verb.RELEASE, Verb.KEEP})
"""The calls with which a holder ends its lease."""


def check_linearizable(history: History, *, steps_max: int = STEPS_MAX) -> Iterator[str]:
    """Report each resource whose calls are not linearizable.

    There must be an order of the calls that explains all responses, and in which each call takes effect between its
    request and its response.
    """
    for key, found in _search_each_resource(history, steps_max):
        if found.verdict is SearchOutcome.UNEXPLAINED:
            yield f"not linearizable: no order of the calls to {key} explains {found.stuck}"


def find_undecided_resources(history: History, *, steps_max: int = STEPS_MAX) -> Iterator[str]:
    """Report each resource whose linearizability search reached its step limit without a result."""
    for key, found in _search_each_resource(history, steps_max):
        if found.verdict is SearchOutcome.UNDECIDED:
            yield (
                f"could not decide whether the calls to {key} are linearizable:"
                f" the search ended after {found.steps} steps"
            )


def count_reads_with_several_leases(history: History) -> int:
    """Count the reads that found several leases on one resource. The more there are, the more the run has tested."""
    return sum(len(each.seen) > 1 for each in history.records_of(Attempt))


def _search_each_resource(history: History, steps_max: int) -> Iterator[tuple[str, SearchResult]]:
    """Search for a valid order of each resource's calls, and yield (resource key, result).

    A resource whose only calls are granted acquires is skipped.
    """
    for key, calls in sorted(group_calls_by_resource(history).items()):
        if any(each.act is not Act.STARTS for each in calls.answered):
            yield key, search(calls, steps_max=steps_max)


def group_calls_by_resource(history: History) -> dict[str, Calls]:
    """Convert a history into the input of the search: the calls of each resource, by the resource's key."""
    promises = build_lease_model(history)
    resources: dict[str, Calls] = defaultdict(Calls)
    _add_acquires(promises, resources)
    _add_possible_end_times(history, promises, resources)
    leases_by_session: dict[str, list[Promise]] = defaultdict(list)
    for promise in promises.by_lease.values():
        leases_by_session[promise.session_id].append(promise)
    for attempt in history.records_of(Attempt):
        for key, call in _derive_calls_from_response(attempt, promises, leases_by_session):
            resources[key].answered.append(call)
    return dict(resources)


def _add_acquires(promises: Promises, resources: dict[str, Calls]) -> None:
    """Add the granted and the unanswered acquires to `resources`.

    All attempts of a request count as one call, which lasts from the first request to the first response.
    """
    for promise in promises.by_lease.values():
        resource = resources[promise.key]
        resource.may_end_ns[promise.request_id] = promise.until_ns
        resource.answered.append(
            Call(
                act=Act.STARTS,
                sent_ns=promise.first_sent_ns,
                ended_ns=promise.acked_ns,
                leases=frozenset({promise.request_id}),
                token=promise.token,
                description=f"the lease {promise.lease_id} of {promise.client} with token {promise.token}",
            )
        )
    for attempt in promises.possible:
        resource = resources[attempt.key]
        since_ns = min(attempt.sent_ns, resource.may_start_ns.get(attempt.request_id, NEVER_NS))
        resource.may_start_ns[attempt.request_id] = since_ns
        # The lifetime of a session's lease is not known here, so such a lease may end at any time.
        lifetime_ns = 0 if attempt.session_id else attempt.ttl_ms * NS_PER_MS
        resource.may_end_ns[attempt.request_id] = since_ns + lifetime_ns


def _add_possible_end_times(history: History, promises: Promises, resources: dict[str, Calls]) -> None:
    """Record the earliest time at which a release, a keep or the closing of its session may have ended each lease."""
    closed_ns: dict[str, int] = {}
    for attempt in history.records_of(Attempt):
        if attempt.outcome not in POSSIBLY_APPLIED:
            continue
        if attempt.verb is Verb.CLOSE_SESSION:
            closed_ns[attempt.session_id] = min(attempt.sent_ns, closed_ns.get(attempt.session_id, NEVER_NS))
        promise = promises.by_lease.get(attempt.lease_id)
        if promise is not None and attempt.verb in ENDING_VERBS:
            ends_ns = resources[promise.key].may_end_ns
            ends_ns[promise.request_id] = min(ends_ns[promise.request_id], attempt.sent_ns)
    for promise in promises.by_lease.values():
        ends_ns = resources[promise.key].may_end_ns
        ends_ns[promise.request_id] = min(ends_ns[promise.request_id], closed_ns.get(promise.session_id, NEVER_NS))


def _derive_calls_from_response(
    attempt: Attempt, promises: Promises, leases_by_session: Mapping[str, Sequence[Promise]]
) -> Iterable[tuple[str, Call]]:
    """Yield (key, call) for each fact that a response reveals about a resource.

    Granted acquires are not included, because `_add_acquires` adds them.
    """
    if attempt.verb is Verb.LOOK and attempt.ok:
        yield attempt.key, _build_search_call(attempt, Act.HOLDS, frozenset(attempt.seen))
    elif attempt.outcome is Outcome.REFUSED and NO_LEASE_REASONS.get(attempt.verb) == attempt.reason:
        yield attempt.key, _build_search_call(attempt, Act.HOLDS, frozenset())
    elif attempt.verb is Verb.CLOSE_SESSION and attempt.ok:
        for each in leases_by_session.get(attempt.session_id, ()):
            yield each.key, _build_search_call(attempt, Act.ENDS, frozenset({each.request_id}))
    promise = promises.by_lease.get(attempt.lease_id)
    if promise is None:
        return
    lease = frozenset({promise.request_id})
    if attempt.verb in ENDING_VERBS and attempt.ok:
        yield promise.key, _build_search_call(attempt, Act.ENDS, lease)
    elif attempt.verb in {Verb.READ, Verb.RENEW} and attempt.ok:
        yield promise.key, _build_search_call(attempt, Act.IS_LIVE, lease)
    elif attempt.outcome is Outcome.REFUSED and attempt.reason in ENDED_REASONS:
        yield promise.key, _build_search_call(attempt, Act.IS_OVER, lease)


def _build_search_call(attempt: Attempt, act: Act, leases: frozenset[str]) -> Call:
    """Convert a recorded request into a `Call` for the linearizability search, with a description for error reports."""
    caller = f"{attempt.verb} by {attempt.client} at {attempt.node}"
    if attempt.lease_id:
        description = f"{caller} of {attempt.lease_id}: {attempt.reason or 'ok'}"
    elif attempt.reason:
        description = f"{caller}: {attempt.reason}"
    else:
        description = f"{caller}: the response listed the leases of {', '.join(sorted(leases)) or 'nobody'}"
    return Call(
        act=act,
        sent_ns=attempt.sent_ns,
        ended_ns=attempt.ended_ns,
        leases=leases,
        description=description,
    )
