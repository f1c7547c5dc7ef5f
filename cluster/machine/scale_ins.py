"""Tells a scale-in from an outage while a brake is engaged, so that a scale-in holds back only its own things.

Killed pods look just like pods behind a proxy that has stopped: the streams of both are closed. But if that was the
only proxy, nobody could renew any more, nor use a ticket or a timer. So a namespace is *scaled in* while all of this
holds:

- The holders that engaged the brake have exited, or are back. Any other is a *suspect*.
- The namespace is *confirmed*: a holder from before the loss has renewed after it, or the missing ones were replaced.
  It stays confirmed when a deployment replaces that holder.
- Some holder of it still renews.
- Those that went silent later are too few for a brake.

Invariants:
- Nothing here engages or releases a brake, or changes how long it lasts.
- Each time that a brake engages, it holds everything until a review has found a scale-in.
- A resource on which a missing holder lost a lease is held in any case.
"""

from collections.abc import Iterable, Iterator
from heapq import nsmallest
from itertools import islice

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT
from garbagetruck.cluster.machine import brake_scopes, cuts, departures, kinds
from garbagetruck.cluster.machine.brake_scopes import FLEET
from garbagetruck.cluster.machine.model import LIVE, ORPHANED, BrakeReview, HolderKey, Lease, Resource, Session
from garbagetruck.cluster.machine.state import State

REVIEW_MS = 2_000
"""How often an engaged brake is reviewed, in cluster time."""
SUSPECTS_MAX = 100
"""With more, every missing holder that has not exited is a suspect."""
SAMPLED_MAX = 256
"""How many of a namespace's oldest sessions a review reads, and how many of its holders with leases."""
LEASES_SAMPLED_MAX = 4
"""How many leases it reads of each of those holders."""
LOST_BY_MAX = 4
"""A resource that more holders have lost does not record them, and is held by every brake."""

# -- What a scale-in holds ---------------------------------------------------------------------------------------------


def is_scaled_in(state: State, scope: str, name: str) -> bool:
    """Whether the engaged brake of this scope holds only the things of the namespace's missing holders."""
    review = state.brake_reviews.get(scope)
    return review is not None and name in review.scaled_in


def with_loss(state: State, resource: Resource, lease: Lease) -> Resource:
    """Add the holder of an expiring lease to `lost_by`. The caller stores the result."""
    has_lost_before = resource.ends is not None and resource.ends.expired
    lost_by = resource.lost_by if has_lost_before else ()
    if lost_by is None or not state.features.scale_ins:
        return resource
    can_go_missing = lease.holder in state.renewers.get(lease.namespace, ()) or not kinds.is_unrenewed(state, lease)
    if can_go_missing and lease.holder not in lost_by:
        lost_by = (*lost_by, lease.holder)
    return replace(resource, lost_by=lost_by if len(lost_by) <= LOST_BY_MAX else None)


def is_unrelated(state: State, resource: Resource) -> bool:
    """Whether no missing holder has a lease on the resource, or has lost one by expiry.

    The answer is recorded when it falls due, because the cleanups of one ready queue must be held alike.
    """
    if resource.state is LIVE:
        holders = [state.leases[each].holder for each in resource.leases]
        return _are_all_present(state, resource.namespace, [*holders, *(resource.lost_by or ())])
    if resource.state is not ORPHANED:
        return resource.is_unrelated
    if resource.lost_by is None:
        return False
    is_loss_uncounted = resource.orphaned_ms == state.clock_ms  # without a grace, it falls due before the brakes count
    if resource.lost_by and is_loss_uncounted:
        return False
    return _are_all_present(state, resource.namespace, resource.lost_by)


def _are_all_present(state: State, name: str, holders: Iterable[str]) -> bool:
    return not any(departures.is_missing(state, (name, each)) for each in holders)


# -- Reviews -----------------------------------------------------------------------------------------------------------


def note_engaging(state: State, scope: str, missing: list[HolderKey]) -> None:
    """Begin the review of a brake that is about to engage, or to engage again, for these awaited holders."""
    names = {name for name, _ in missing}
    began_ms = max(departures.losses(state, name).gone_ms for name in names)
    suspects = _list_suspects(state, scope, missing)
    if earlier := review_of(state, scope):
        names.update(earlier.unconfirmed)
        suspects = _merge_suspects(earlier.suspects, suspects)
        if earlier.unconfirmed:  # a holder that came after the earlier loss shows nothing about that one
            began_ms = earlier.began_ms
    state.brake_reviews.put(scope, BrakeReview(scope, began_ms, suspects, tuple(sorted(names))))


def review_of(state: State, scope: str) -> BrakeReview | None:
    """The latest review of a brake, or None if it is not engaged.

    A brake that engaged at an older feature level, or for a straggler, begins with the most cautious assumptions.
    """
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return None
    if scope in state.brake_reviews:
        return state.brake_reviews[scope]
    began_ms = since_ms - brake_scopes.window_ms(state, scope)
    return BrakeReview(scope, began_ms, None, tuple(sorted(_namespaces_with_losses(state, scope))))


def review_if_due(state: State, scope: str) -> None:
    """Find out which namespaces of an engaged brake are scaled in."""
    review = review_of(state, scope) if state.features.scale_ins else None
    if review is None or state.clock_ms < review.checked_ms + REVIEW_MS:
        return
    review = replace(review, checked_ms=state.clock_ms, suspects=suspects_of(state, review), scaled_in=())
    knows_all_missing = brake_scopes.count_awaited(state, scope) < brake_scopes.AWAITED_MAX
    if review.suspects is not None and knows_all_missing:
        review = _look_at_holders(state, review)
    state.brake_reviews.put(scope, review)


def _look_at_holders(state: State, review: BrakeReview) -> BrakeReview:
    scope = review.scope
    renewing = {name: renewing_holders(state, name) for name in _held_namespaces(state, scope)}
    review = _confirm(state, review, renewing)
    if any(renewing.values()):
        review = replace(review, renewed_ms=state.clock_ms)
    if silent := _later_mass_silence(state, scope, renewing):
        return replace(review, suspects=_merge_suspects(review.suspects, _list_suspects(state, scope, silent)))
    if review.suspects or cuts.is_pending(state, scope):
        return review
    return replace(review, scaled_in=tuple(name for name in review.confirmed if renewing[name]))


def _confirm(state: State, review: BrakeReview, renewing: dict[str, dict[str, int]]) -> BrakeReview:
    """Confirm the namespaces that have a survivor, or all if the missing holders were replaced."""
    scope = review.scope
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    assert since_ms is not None, "only an engaged brake is reviewed"

    def is_survivor(key: HolderKey, renewed_ms: int) -> bool:
        return departures.arrival_ms(state, key) <= review.began_ms and renewed_ms > since_ms

    confirmed = set(review.confirmed)
    for name, holders in renewing.items():
        if any(is_survivor((name, holder), renewed_ms) for holder, renewed_ms in holders.items()):
            confirmed.add(name)
    unconfirmed = set(review.unconfirmed)
    if state.clock_ms < since_ms + brake_scopes.window_ms(state, scope):  # the mass loss may still be spreading
        unconfirmed |= _namespaces_with_losses(state, scope)
    unconfirmed -= confirmed
    may_be_replaced = any(renewing.get(name) for name in unconfirmed)
    if may_be_replaced and departures.are_replaced(state, scope, since_ms):
        confirmed |= unconfirmed
        unconfirmed.clear()
    return replace(
        review,
        confirmed=tuple(sorted(confirmed & renewing.keys())),
        unconfirmed=tuple(sorted(unconfirmed & renewing.keys())),
    )


def _held_namespaces(state: State, scope: str) -> list[str]:
    if scope == FLEET:
        return [each.scope for each in state.losses.values() if each.is_held]
    return [scope]


def _namespaces_with_losses(state: State, scope: str) -> set[str]:
    if scope == FLEET:
        return {name for name, _ in state.fleet_missing}
    return {scope}


# -- Suspects ----------------------------------------------------------------------------------------------------------

Suspects = tuple[HolderKey, ...] | None
"""None: there are more than `SUSPECTS_MAX`."""


def suspects_of(state: State, review: BrakeReview) -> Suspects:
    """The review's suspects that have neither exited nor returned by now."""
    if review.suspects is None:
        return _list_suspects(state, review.scope, brake_scopes.awaited(state, review.scope))
    return _list_suspects(state, review.scope, review.suspects)


def _list_suspects(state: State, scope: str, holders: Iterable[HolderKey]) -> Suspects:
    awaited = (key for key in holders if brake_scopes.awaits(state, scope, key))
    silent = (key for key in awaited if not departures.has_exited(state, key))
    return _bounded(islice(silent, SUSPECTS_MAX + 1))


def _merge_suspects(some: Suspects, others: Suspects) -> Suspects:
    if some is None or others is None:
        return None
    return _bounded({*some, *others})


def _bounded(holders: Iterable[HolderKey]) -> Suspects:
    suspects = tuple(sorted(holders))
    return suspects if len(suspects) <= SUSPECTS_MAX else None


def _later_mass_silence(state: State, scope: str, renewing: dict[str, dict[str, int]]) -> set[HolderKey]:
    """The holders that have just gone silent, if they are enough for a brake.

    The brake itself does not notice that within its first window, nor before the first of them loses a lease.
    """
    silent = {(name, holder) for name in renewing for holder in _newly_silent(state, name)}
    others = {(name, holder) for name, holders in renewing.items() for holder in holders} - silent
    if brake_scopes.too_many(brake_scopes.settings(state, scope), len(silent), len(silent) + len(others)):
        return silent
    return set()


def _newly_silent(state: State, name: str) -> Iterator[str]:
    """A sample of the holders that lost a lease without an exit within the window, or began to miss heartbeats."""
    earliest_ms = state.clock_ms - state.namespaces[name].brake.window_ms
    for holder, lost_ms in islice(reversed(state.expired_holders.get(name, {}).items()), SAMPLED_MAX):
        if lost_ms > earliest_ms and not departures.has_exited(state, (name, holder)):
            yield holder
    for session in _open_sessions(state, name):
        overdue_since_ms = state.heard_ms(session) + session.ttl_ms // 2
        if earliest_ms < overdue_since_ms < state.clock_ms:
            yield session.holder


# -- Holders that renew ------------------------------------------------------------------------------------------------


def renewing_holders(state: State, name: str) -> dict[str, int]:
    """A sample of the namespace's holders that still renew, each with the time of its latest renewal.

    A renewal by a stream counts, because it shows that the way to the cluster is open. One from before the
    namespace's latest loss does not: a lease with a long TTL outlasts the proxy that it came through.
    """
    latest_ms: dict[str, int] = {}
    renewed: list[Session | Lease] = [
        each for each in _open_sessions(state, name) if departures.is_connected(state, each)
    ]
    renewed += _leases_without_session(state, name)
    for each in renewed:
        latest_ms[each.holder] = max(latest_ms.get(each.holder, 0), each.deadline_ms - each.ttl_ms)
    gone_ms = departures.losses(state, name).gone_ms
    return {holder: renewed_ms for holder, renewed_ms in latest_ms.items() if renewed_ms > gone_ms}


def _open_sessions(state: State, name: str) -> Iterator[Session]:
    return (each for each in islice(state.sessions_in(name), SAMPLED_MAX) if not departures.is_closed(state, each))


def _leases_without_session(state: State, name: str) -> Iterator[Lease]:
    """A sample of the heartbeat leases that are renewed one by one, as those of `lease exec` are."""
    for holder in nsmallest(SAMPLED_MAX, state.renewed_leases[name]):  # that index has no replicated order
        for lease_id in islice(state.leases_by_holder.values((name, holder)), LEASES_SAMPLED_MAX):
            lease = state.leases[lease_id]
            if not lease.session_id and kinds.of(state, lease) is HEARTBEAT:
                yield lease
