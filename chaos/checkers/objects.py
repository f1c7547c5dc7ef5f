"""Checks of the objects on disk in a recorded history.

No object in use is deleted (I1), orphans are deleted in time (I4), and an object that was announced as cleaned is gone
(I13).

The observer only knows that an object disappeared between two scans. A deletion counts as too early only if it would
be too early at the times of both scans. Lateness is measured at the second scan.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from garbagetruck.chaos.checkers.promises import Promises, build_lease_model
from garbagetruck.chaos.history import (
    NEVER_NS,
    Attempt,
    Cleaned,
    Disturbance,
    Gone,
    History,
    Left,
    Outcome,
    Standstill,
    Verb,
    Written,
)
from garbagetruck.chaos.model import NS_PER_MS

LATENESS_MS_MAX = 10_000
"""How late an orphan may be deleted when no fault is active.

I4 promises one second (p99). The rest is slack for busy machines.
"""

_Span = tuple[int, int]
"""A time span as (start, end), in nanoseconds."""


def check_nothing_in_use_is_deleted(history: History) -> Iterator[str]:
    """Report each object that was deleted while a holder could rely on a lease on it, or after it was kept (I1)."""
    promises = build_lease_model(history)
    for gone in history.records_of(Gone):
        if gone.key in history.foreign:
            yield f"I1: {gone.key}, which no lease ever named, was deleted"
        for promise in promises.find_protecting_leases(gone.key, gone.absent_ns):
            if promise.acked_ns <= gone.present_ns:
                left_ms = (min(promise.until_ns, promise.release_or_close_sent_ns) - gone.absent_ns) / NS_PER_MS
                yield (
                    f"I1: {gone.key} ({gone.object_id}) was deleted while lease {promise.lease_id} of {promise.client}"
                    f" (token {promise.token}) had at least {left_ms:.0f} ms left"
                )
        for promise in promises.by_key.get(gone.key, ()):
            if promises.kept_ns.get(promise.lease_id, NEVER_NS) <= gone.present_ns:
                yield f"I1: {gone.key} ({gone.object_id}) was deleted after {promise.client} had kept it"


def check_orphans_are_deleted_in_time(history: History) -> Iterator[str]:
    """Report each orphaned object that was deleted too late, or not at all (I4).

    After the last lease and the grace have ended, the cluster has `LATENESS_MS_MAX` plus the duration of any faults.
    """
    promises = build_lease_model(history)
    gone = {each.object_id: each for each in history.records_of(Gone)}
    left = {each.object_id: each for each in history.records_of(Left)}
    faults = _list_fault_spans(history)
    for written in history.records_of(Written):
        if written.key in history.foreign or _is_kept(promises, written.key):
            continue
        end = gone.get(written.object_id)
        if end is not None:
            at_ns = end.absent_ns
        elif written.object_id in left:
            at_ns = left[written.object_id].at_ns
        else:
            continue
        ends_ns = _list_lease_ends(promises, written.key, before_ns=NEVER_NS if end is None else end.absent_ns)
        late_ms = _min_lateness_ns(ends_ns, at_ns, faults) / NS_PER_MS - history.grace_ms
        if late_ms > LATENESS_MS_MAX:
            what = "is still there" if end is None else "was deleted"
            yield f"I4: {written.key} ({written.object_id}) {what} {late_ms:.0f} ms late, outages not counted"


def check_cleaned_objects_are_gone(history: History) -> Iterator[str]:
    """Report each object that still existed after its cleanup was announced as done (I13).

    An object is ignored if it was written under a lease that is newer than the cleanup's claim.
    """
    tokens = {
        each.lease_id: each.token for each in history.records_of(Attempt) if each.ok and each.verb is Verb.ACQUIRE
    }
    seen_ns = {each.object_id: each.present_ns for each in history.records_of(Gone)}
    seen_ns |= {each.object_id: each.at_ns for each in history.records_of(Left)}
    by_key = defaultdict(list)
    for written in history.records_of(Written):
        by_key[written.key].append(written)
    for cleaned in history.records_of(Cleaned):
        for written in by_key[cleaned.key]:
            after_ms = (seen_ns.get(written.object_id, 0) - cleaned.at_ns) / NS_PER_MS
            if after_ms > 0 and tokens.get(written.lease_id, 0) < cleaned.token:
                yield f"I13: {written.object_id} still existed {after_ms:.0f} ms after it was reported as cleaned"


def find_kept_keys(history: History) -> set[str]:
    """Return the keys of the resources that were kept, or may have been. The objects of these resources may remain."""
    possibly_applied = {Outcome.OK, Outcome.UNKNOWN}
    attempts = [*history.records_of(Attempt)]
    leases = {each.lease_id for each in attempts if each.verb is Verb.KEEP and each.outcome in possibly_applied}
    return {each.key for each in attempts if each.verb is Verb.ACQUIRE and each.lease_id in leases}


def list_deletion_delays_ms(history: History) -> list[float]:
    """Return, in ascending order, how late each object was deleted, leaving out those that a fault may have delayed.

    Lateness is measured from the latest possible end of the object's leases, plus the grace.
    """
    promises = build_lease_model(history)
    written = {each.object_id: each for each in history.records_of(Written)}
    faults = _list_fault_spans(history)
    found = []
    for gone in history.records_of(Gone):
        made = written.get(gone.object_id)
        if made is None or gone.key in history.foreign or _sum_fault_durations_ns(faults, made.at_ns, gone.absent_ns):
            continue
        ends_ns = _list_lease_ends(promises, gone.key, before_ns=gone.absent_ns)
        found.append(max(0.0, _min_lateness_ns(ends_ns, gone.absent_ns, ()) / NS_PER_MS - history.grace_ms))
    return sorted(found)


def _list_lease_ends(promises: Promises, key: str, *, before_ns: int) -> list[tuple[int, int]]:
    """Return a pair for each lease on `key`: when its last call returned, and the latest time at which it can end.

    A granted lease is included only if it was requested before `before_ns`. An acquire that got no response is always
    included, because it may have created a lease.
    """
    known = [
        promises.latest_possible_lease_end(promise)
        for promise in promises.by_key.get(key, ())
        if promise.first_sent_ns < before_ns
    ]
    return [*known, *promises.possible_ends_ns.get(key, ())]


def _min_lateness_ns(ends_ns: Sequence[tuple[int, int]], at_ns: int, faults: Sequence[_Span]) -> int:
    """Return a lower bound for the time between the end of an object's last lease and `at_ns`.

    Injected faults may delay a cleanup. So if the result would exceed `LATENESS_MS_MAX`, it is reduced: for each lease,
    the time during which faults were active after the last call for that lease is subtracted.
    """
    late_ns = at_ns - max((until_ns for _, until_ns in ends_ns), default=0)
    if late_ns <= LATENESS_MS_MAX * NS_PER_MS:
        return late_ns  # Nearly all objects are on time, so this saves the slower calculation below.
    return min(
        (at_ns - until_ns - _sum_fault_durations_ns(faults, asked_ns, at_ns) for asked_ns, until_ns in ends_ns),
        default=late_ns,
    )


def _is_kept(promises: Promises, key: str) -> bool:
    return any(each.lease_id in promises.kept_ns for each in promises.by_key.get(key, ()))


def _list_fault_spans(history: History) -> list[_Span]:
    """Return the time spans in which a fault was active or the observer was stalled."""
    disturbed = [(each.began_ns, each.recovered_ns) for each in history.records_of(Disturbance)]
    return [*disturbed, *((each.began_ns, each.ended_ns) for each in history.records_of(Standstill))]


def _sum_fault_durations_ns(faults: Sequence[_Span], from_ns: int, to_ns: int) -> int:
    """Return how long faults were active between `from_ns` and `to_ns`. Overlapping faults are each counted in full."""
    return sum(max(0, min(to_ns, ended_ns) - max(from_ns, began_ns)) for began_ns, ended_ns in faults)
