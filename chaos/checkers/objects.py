"""Checks of the objects on disk: what was in use stayed (I1), and orphans went in time (I4) and as announced (I13).

An object disappears between two scans. That is a violation only if it would be one at both ends of that span.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from garbagetruck.chaos.checkers.promises import Promises, promises_of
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
"""How late an orphan may be deleted without a fault. I4 promises one second (p99); the rest is for busy machines."""

_Span = tuple[int, int]
"""From and to, in ns."""


def in_use_is_never_deleted(history: History) -> Iterator[str]:
    """I1: no object disappeared while a holder could rely on a lease on it, or after it was kept."""
    promises = promises_of(history)
    for gone in history.of(Gone):
        if gone.key in history.foreign:
            yield f"I1: {gone.key}, which no lease ever named, was deleted"
        for promise in promises.protecting(gone.key, gone.absent_ns):
            if promise.acked_ns <= gone.present_ns:
                left_ms = (min(promise.until_ns, promise.given_up_ns) - gone.absent_ns) / NS_PER_MS
                yield (
                    f"I1: {gone.key} ({gone.object_id}) was deleted while lease {promise.lease_id} of {promise.client}"
                    f" (token {promise.token}) had at least {left_ms:.0f} ms left"
                )
        for promise in promises.by_key.get(gone.key, ()):
            if promises.kept_ns.get(promise.lease_id, NEVER_NS) <= gone.present_ns:
                yield f"I1: {gone.key} ({gone.object_id}) was deleted after {promise.client} had taken it off the books"


def every_orphan_is_reclaimed(history: History) -> Iterator[str]:
    """I4: every object whose last lease ended was deleted, within `LATENESS_MS_MAX` and the time that faults took."""
    promises = promises_of(history)
    gone = {each.object_id: each for each in history.of(Gone)}
    left = {each.object_id: each for each in history.of(Left)}
    faults = _faults_of(history)
    for written in history.of(Written):
        if written.key in history.foreign or _is_kept(promises, written.key):
            continue
        end = gone.get(written.object_id)
        at_ns = (
            end.absent_ns if end is not None else left[written.object_id].at_ns if written.object_id in left else None
        )
        if at_ns is None:
            continue
        ends_ns = _ends_ns(promises, written.key, before_ns=NEVER_NS if end is None else end.absent_ns)
        late_ms = _late_ns(ends_ns, at_ns, faults) / NS_PER_MS - history.grace_ms
        if late_ms > LATENESS_MS_MAX:
            what = "is still there" if end is None else "was deleted"
            yield f"I4: {written.key} ({written.object_id}) {what} {late_ms:.0f} ms late, outages not counted"


def what_is_called_cleaned_is_gone(history: History) -> Iterator[str]:
    """I13: after a cleanup was announced as done, no object was seen that a lease before its claim had written."""
    tokens = {each.lease_id: each.token for each in history.of(Attempt) if each.ok and each.verb is Verb.ACQUIRE}
    seen_ns = {each.object_id: each.present_ns for each in history.of(Gone)}
    seen_ns |= {each.object_id: each.at_ns for each in history.of(Left)}
    by_key = defaultdict(list)
    for written in history.of(Written):
        by_key[written.key].append(written)
    for cleaned in history.of(Cleaned):
        for written in by_key[cleaned.key]:
            after_ms = (seen_ns.get(written.object_id, 0) - cleaned.at_ns) / NS_PER_MS
            if after_ms > 0 and tokens.get(written.lease_id, 0) < cleaned.token:
                yield f"I13: {written.object_id} was there {after_ms:.0f} ms after it was called cleaned"


def kept_keys(history: History) -> set[str]:
    """Return the keys of resources that were kept, or may have been. Their objects stay."""
    told = {Outcome.OK, Outcome.UNKNOWN}
    attempts = [*history.of(Attempt)]
    leases = {each.lease_id for each in attempts if each.verb is Verb.KEEP and each.outcome in told}
    return {each.key for each in attempts if each.verb is Verb.ACQUIRE and each.lease_id in leases}


def lateness_ms(history: History) -> list[float]:
    """How late each object was deleted that no fault delayed, by the most that clients can know. Sorted."""
    promises = promises_of(history)
    written = {each.object_id: each for each in history.of(Written)}
    faults = _faults_of(history)
    found = []
    for gone in history.of(Gone):
        made = written.get(gone.object_id)
        if made is None or gone.key in history.foreign or _disturbed_ns(faults, made.at_ns, gone.absent_ns):
            continue
        ends_ns = _ends_ns(promises, gone.key, before_ns=gone.absent_ns)
        found.append(max(0.0, _late_ns(ends_ns, gone.absent_ns, ()) / NS_PER_MS - history.grace_ms))
    return sorted(found)


def _ends_ns(promises: Promises, key: str, *, before_ns: int) -> list[tuple[int, int]]:
    """Return the latest end of each lease on a key that was taken before `before_ns`."""
    known = [
        promises.latest_end(promise) for promise in promises.by_key.get(key, ()) if promise.first_sent_ns < before_ns
    ]
    return [*known, *promises.possible_ends_ns.get(key, ())]


def _late_ns(ends_ns: Sequence[tuple[int, int]], at_ns: int, faults: Sequence[_Span]) -> int:
    """Return the least time since the last lease ended. A fault extends only the leases that began before it."""
    late_ns = at_ns - max((until_ns for _, until_ns in ends_ns), default=0)
    if late_ns <= LATENESS_MS_MAX * NS_PER_MS:
        return late_ns  # of very many objects nearly all
    return min(
        (at_ns - until_ns - _disturbed_ns(faults, asked_ns, at_ns) for asked_ns, until_ns in ends_ns), default=late_ns
    )


def _is_kept(promises: Promises, key: str) -> bool:
    return any(each.lease_id in promises.kept_ns for each in promises.by_key.get(key, ()))


def _faults_of(history: History) -> list[_Span]:
    """Return the spans of faults, and those in which the observer was stalled."""
    disturbed = [(each.began_ns, each.recovered_ns) for each in history.of(Disturbance)]
    return [*disturbed, *((each.began_ns, each.ended_ns) for each in history.of(Standstill))]


def _disturbed_ns(faults: Sequence[_Span], from_ns: int, to_ns: int) -> int:
    """For how much of a span something was broken, at most."""
    return sum(max(0, min(to_ns, ended_ns) - max(from_ns, began_ns)) for began_ns, ended_ns in faults)
