"""Distinguishes a *scale-in* (holders shut down on purpose) from an outage while a brake is engaged.

After a scale-in, the brake lets the cleanups of tickets and timers continue. It never blocks those of released things.

Killed pods look the same as pods behind a proxy that has stopped, because the streams of both are closed. But if the
only proxy had stopped, no holder could renew any more, or use a ticket or a timer. A periodic *review* of the brake
therefore treats a namespace as *scaled in* while all of these conditions hold:

- All holders whose loss engaged the brake have exited or returned. A holder that has done neither is a *suspect*.
- The namespace is *confirmed*: a holder from before the loss has renewed after the loss, or the missing holders were
  replaced. The namespace stays confirmed if a deployment later replaces that holder.
- At least one holder in the namespace still renews.
- The holders that went silent after the loss are too few to engage a brake.

Invariants:
- This module never engages or releases a brake, and never changes how long a brake lasts.
- Whenever a brake engages, it also delays the cleanups of tickets and timers, until a review has found a scale-in.
- A resource on which a renewed lease has expired is blocked even after a scale-in. It does not matter when the lease
  expired, or whether its holder counts as missing now: behind a stopped proxy, the holder with the shortest TTL loses
  its lease long before the others engage the brake.
"""

from collections.abc import Iterable, Iterator
from heapq import nsmallest
from itertools import islice

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, TIMER, kind_after_renewal
from garbagetruck.cluster.machine.holders import streams
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, cuts, departures, replacements
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import LIVE, ORPHANED, BrakeReview, HolderKey, Lapse, Lease, Resource, Session
from garbagetruck.cluster.machine.state import State, kinds

REVIEW_MS = 2_000
"""How often, in cluster time, an engaged brake is reviewed."""
SUSPECTS_MAX = 100
"""The most suspects that a brake stores.

If there are more, no list is stored, and every missing holder that has not exited is assumed to be still working.
"""
SAMPLED_MAX = 256
"""The most sessions, and the most holders, that a review samples in each namespace."""
LEASES_SAMPLED_MAX = 4
"""The most leases that a review reads per sampled holder."""
LOST_BY_MAX = 4
"""The maximum length of `Resource.lost_by`, the list of holders whose leases on the resource have expired.

If there are more such holders, none is recorded. An engaged brake then always blocks the resource's cleanup, even after
a scale-in.
"""

# -- Which cleanups a scale-in blocks ----------------------------------------------------------------------------------


def is_scaled_in(state: State, scope: str, name: str) -> bool:
    """Return True if the engaged brake has found a scale-in in `name`.

    `scope` identifies the brake, and `name` is a namespace. In that namespace, the brake then lets those cleanups
    continue for which `is_unrelated_to_missing_holders` is True.
    """
    review = state.brake_reviews.get(scope)
    return review is not None and name in review.scaled_in


def copy_with_expiry_recorded(state: State, resource: Resource, lease: Lease) -> Resource:
    """Return a copy of the resource that records this expired lease in `lapse` and `lost_by`. The caller stores it.

    The holder is listed in `lost_by` only if it may have meant to renew the lease.
    """
    if state.features.lasting_losses:
        lapse_before = Lapse.RENEWED if resource.lost_a_renewed_lease else resource.lapse
        resource = replace(resource, lapse=max(lapse_before, _lapse_of(state, lease)))
    has_lost_before = resource.ends is not None and resource.ends.expired
    lost_by = resource.lost_by if has_lost_before else ()
    if lost_by is None or not state.features.scale_ins:
        return resource
    if _may_mean_to_renew(state, lease) and lease.holder not in lost_by:
        lost_by = (*lost_by, lease.holder)
    return replace(resource, lost_by=lost_by if len(lost_by) <= LOST_BY_MAX else None)


def _may_mean_to_renew(state: State, lease: Lease) -> bool:
    """Return True if the lease's holder may mean to renew it. Older levels assume that of every holder that renews."""
    if not kinds.is_unrenewed(state, lease):
        return True
    return not state.features.lasting_losses and lease.holder in state.renewers.get(lease.namespace, ())


def _lapse_of(state: State, lease: Lease) -> Lapse:
    """Return what the expiry of this lease says about its resource."""
    if kinds.is_unrenewed(state, lease):
        return Lapse.TIMER
    awaits_first_renewal = kinds.kind_of(state, lease) is TIMER and kind_after_renewal(lease.ttl_ms) is HEARTBEAT
    return Lapse.FIRST_RENEWAL if awaits_first_renewal else Lapse.RENEWED


def is_unrelated_to_missing_holders(state: State, resource: Resource) -> bool:
    """Return True if the resource has lost no renewed lease, and no missing holder may mean to renew one on it.

    For a resource that is already due, use the answer that was recorded when it became due. The answer must not change
    afterwards, because it determines which queue the cleanup waits in, and a brake blocks or allows a whole queue.
    """
    if state.features.lasting_losses and resource.lost_a_renewed_lease:
        return False
    if resource.state is LIVE:
        return _is_live_resource_unrelated(state, resource)
    if resource.state is ORPHANED:
        return _is_orphan_unrelated(state, resource)
    return resource.is_unrelated


def _is_live_resource_unrelated(state: State, resource: Resource) -> bool:
    """Predict the answer for a resource that has leases. A heartbeat of a present holder is not expected to expire."""
    leases = [state.leases[each] for each in resource.leases]
    timers = (each for each in leases if kinds.kind_of(state, each) is TIMER)
    if state.features.lasting_losses and any(_lapse_of(state, each) is Lapse.RENEWED for each in timers):
        return False
    holders = [each.holder for each in leases if _may_mean_to_renew(state, each)]
    return _are_all_holders_present(state, resource.namespace, [*holders, *(resource.lost_by or ())])


def _is_orphan_unrelated(state: State, orphan: Resource) -> bool:
    if orphan.lost_by is None:
        return False
    # An orphan without a grace becomes due before the brakes have counted its holder as missing.
    is_loss_uncounted = orphan.orphaned_ms == state.clock_ms
    if orphan.lost_by and is_loss_uncounted:
        return False
    # The brakes forget a missing holder after one window. So a holder that may have meant to renew must show that it
    # is present, by having other leases to renew.
    renewing = state.renewed_leases[orphan.namespace]
    if orphan.lapse is Lapse.FIRST_RENEWAL and not all(each in renewing for each in orphan.lost_by):
        return False
    return _are_all_holders_present(state, orphan.namespace, orphan.lost_by)


def _are_all_holders_present(state: State, name: str, holders: Iterable[str]) -> bool:
    """Return True if none of these holders is missing from the namespace `name`."""
    return not any(departures.is_missing(state, (name, each)) for each in holders)


# -- Reviews -----------------------------------------------------------------------------------------------------------


def begin_scale_in_review(state: State, scope: str, missing: list[HolderKey]) -> None:
    """Start the reviews of the `missing` holders, by storing a new `BrakeReview`.

    Call this when those holders are about to engage the scope's brake, or to engage it again.
    """
    names = {name for name, _ in missing}
    began_ms = max(departures.get_loss_record(state, name).gone_ms for name in names)
    suspects = _list_possibly_running_holders(state, scope, missing)
    if earlier := get_scale_in_review(state, scope):
        names.update(earlier.unconfirmed)
        suspects = _merge_holder_lists(earlier.suspects, suspects)
        # Keep the time at which holders first went missing. Only a holder that existed before then can prove, by
        # renewing, that there was no outage.
        if earlier.unconfirmed:
            began_ms = earlier.began_ms
    state.brake_reviews.put(scope, BrakeReview(scope, began_ms, suspects, tuple(sorted(names))))


def get_scale_in_review(state: State, scope: str) -> BrakeReview | None:
    """Return what the reviews of the scope's brake have found.

    Return None if the brake is not engaged. If an engaged brake has no stored `BrakeReview` yet, return one with the
    most cautious assumptions. That happens if the brake engaged under an older version of the cluster, or because of a
    single holder whose silence was noticed late.
    """
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return None
    if scope in state.brake_reviews:
        return state.brake_reviews[scope]
    began_ms = since_ms - brake_scopes.window_ms(state, scope)
    return BrakeReview(scope, began_ms, None, tuple(sorted(_namespaces_with_missing_holders(state, scope))))


def check_for_scale_in_if_due(state: State, scope: str) -> None:
    """Check again which namespaces of an engaged brake are scaled in.

    The check runs at most once every `REVIEW_MS`.
    """
    review = get_scale_in_review(state, scope) if state.features.scale_ins else None
    if review is None or state.clock_ms < review.checked_ms + REVIEW_MS:
        return
    review = replace(
        review, checked_ms=state.clock_ms, suspects=holders_possibly_still_working(state, review), scaled_in=()
    )
    knows_all_missing = brake_scopes.count_awaited_holders(state, scope) < brake_scopes.AWAITED_MAX
    if review.suspects is not None and knows_all_missing:
        review = _detect_scale_ins(state, review)
    state.brake_reviews.put(scope, review)


def _detect_scale_ins(state: State, review: BrakeReview) -> BrakeReview:
    """Sample the current holders to find the namespaces that are scaled in.

    Return a copy of `review` with those namespaces in `scaled_in`. But if many more holders have gone silent, return a
    copy that instead adds those holders to `suspects`.
    """
    scope = review.scope
    renewing = {name: sample_renewing_holders(state, name) for name in _namespaces_blocked_by_brake(state, scope)}
    review = _confirm_reachable_namespaces(state, review, renewing)
    if any(renewing.values()):
        review = replace(review, renewed_ms=state.clock_ms)
    if silent := _find_new_mass_silence(state, scope, renewing):
        return replace(
            review, suspects=_merge_holder_lists(review.suspects, _list_possibly_running_holders(state, scope, silent))
        )
    if review.suspects or cuts.has_ongoing_network_failure(state, scope):
        return review
    return replace(review, scaled_in=tuple(name for name in review.confirmed if renewing[name]))


def _confirm_reachable_namespaces(
    state: State, review: BrakeReview, renewing: dict[str, dict[str, int]]
) -> BrakeReview:
    """Return a copy of `review` with more namespaces listed: those whose holders can provably reach the cluster.

    The proof is a renewal since the brake engaged. It must come from a holder that already existed before the other
    holders went missing. If new holders have replaced the missing ones, the replacement counts as proof for all
    affected namespaces.
    """
    scope = review.scope
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    assert since_ms is not None, "only an engaged brake can be checked for holders that were shut down on purpose"

    def is_old_holder_still_renewing(key: HolderKey, renewed_ms: int) -> bool:
        return departures.holder_first_seen_ms(state, key) <= review.began_ms and renewed_ms > since_ms

    confirmed = set(review.confirmed)
    for name, holders in renewing.items():
        if any(is_old_holder_still_renewing((name, holder), renewed_ms) for holder, renewed_ms in holders.items()):
            confirmed.add(name)
    unconfirmed = set(review.unconfirmed)
    if state.clock_ms < since_ms + brake_scopes.window_ms(state, scope):  # More namespaces may still lose holders.
        unconfirmed |= _namespaces_with_missing_holders(state, scope)
    unconfirmed -= confirmed
    may_be_replaced = any(renewing.get(name) for name in unconfirmed)
    if may_be_replaced and replacements.are_missing_holders_replaced(state, scope, since_ms):
        confirmed |= unconfirmed
        unconfirmed.clear()
    return replace(
        review,
        confirmed=tuple(sorted(confirmed & renewing.keys())),
        unconfirmed=tuple(sorted(unconfirmed & renewing.keys())),
    )


def _namespaces_blocked_by_brake(state: State, scope: str) -> list[str]:
    """Return the namespaces whose cleanups the scope's brake blocks."""
    if scope == FLEET:
        return [each.scope for each in state.losses.values() if each.is_held]
    return [scope]


def _namespaces_with_missing_holders(state: State, scope: str) -> set[str]:
    """Return the namespaces in which the scope's brake is waiting for missing holders."""
    if scope == FLEET:
        return {name for name, _ in state.fleet_missing}
    return {scope}


# -- Suspects ----------------------------------------------------------------------------------------------------------

Suspects = tuple[HolderKey, ...] | None
"""The missing holders that have not exited, and so may still be working. None if there are over `SUSPECTS_MAX`."""


def holders_possibly_still_working(state: State, review: BrakeReview) -> Suspects:
    """Return the holders in `review.suspects` that may still be working: they have neither exited nor returned."""
    if review.suspects is None:
        return _list_possibly_running_holders(state, review.scope, brake_scopes.awaited_holders(state, review.scope))
    return _list_possibly_running_holders(state, review.scope, review.suspects)


def _list_possibly_running_holders(state: State, scope: str, holders: Iterable[HolderKey]) -> Suspects:
    """Return those of `holders` that the brake waits for and that have not exited.

    Return None if there are too many such holders.
    """
    awaited = (key for key in holders if brake_scopes.is_waiting_for(state, scope, key))
    silent = (key for key in awaited if not departures.has_exited(state, key))
    return _sort_holders_unless_too_many(islice(silent, SUSPECTS_MAX + 1))


def _merge_holder_lists(some: Suspects, others: Suspects) -> Suspects:
    if some is None or others is None:
        return None
    return _sort_holders_unless_too_many({*some, *others})


def _sort_holders_unless_too_many(holders: Iterable[HolderKey]) -> Suspects:
    suspects = tuple(sorted(holders))
    return suspects if len(suspects) <= SUSPECTS_MAX else None


def _find_new_mass_silence(state: State, scope: str, renewing: dict[str, dict[str, int]]) -> set[HolderKey]:
    """Return the holders that recently went silent if they are enough to engage a brake, or else an empty set.

    This detects a second outage while the brake is already engaged. The brake's own check would be too late: it notices
    nothing during the first `window_ms` after the brake engaged, and nothing before a lease of one of those holders
    expires.
    """
    silent: set[HolderKey] = set()
    others: set[HolderKey] = set()
    for name, holders in renewing.items():
        silent.update((name, holder) for holder in _sample_newly_silent_holders(state, name))
        others.update((name, holder) for holder in holders)
    others -= silent
    if brake_scopes.are_too_many_holders_missing(
        brake_scopes.get_brake_settings(state, scope), len(silent), len(silent) + len(others)
    ):
        return silent
    return set()


def _sample_newly_silent_holders(state: State, name: str) -> Iterator[str]:
    """Yield a sample of the namespace's holders that went silent within the last `window_ms` of its brake.

    Such a holder has either let a lease expire without exiting, or begun to miss its session's heartbeats.
    """
    earliest_ms = state.clock_ms - state.namespaces[name].brake.window_ms
    for holder, lost_ms in islice(reversed(state.expired_holders.get(name, {}).items()), SAMPLED_MAX):
        if lost_ms > earliest_ms and not departures.has_exited(state, (name, holder)):
            yield holder
    for session in _sample_open_sessions(state, name):
        overdue_since_ms = state.last_heartbeat_ms(session) + session.ttl_ms // 2
        if earliest_ms < overdue_since_ms < state.clock_ms:
            yield session.holder


# -- Holders that renew ------------------------------------------------------------------------------------------------


def sample_renewing_holders(state: State, name: str) -> dict[str, int]:
    """Return a sample of the namespace's holders that still renew, mapped to the time of each one's latest renewal.

    A renewal counts even if a node made it on behalf of a holder with an open stream, because the stream proves that
    the holder can reach the cluster.

    Only renewals since the last time that holders went missing count. An earlier renewal may have come through a proxy
    that has stopped since, and a lease with a long TTL would not have expired yet to reveal the failure.
    """
    latest_ms: dict[str, int] = {}
    renewed: list[Session | Lease] = [
        each for each in _sample_open_sessions(state, name) if streams.is_connected(state, each)
    ]
    renewed += _sample_leases_without_session(state, name)
    for each in renewed:
        latest_ms[each.holder] = max(latest_ms.get(each.holder, 0), each.deadline_ms - each.ttl_ms)
    gone_ms = departures.get_loss_record(state, name).gone_ms
    return {holder: renewed_ms for holder, renewed_ms in latest_ms.items() if renewed_ms > gone_ms}


def _sample_open_sessions(state: State, name: str) -> Iterator[Session]:
    """Yield those of the namespace's oldest `SAMPLED_MAX` sessions whose stream has not been closed."""
    return (each for each in islice(state.sessions_in(name), SAMPLED_MAX) if not streams.is_stream_closed(state, each))


def _sample_leases_without_session(state: State, name: str) -> Iterator[Lease]:
    """Yield a sample of the namespace's heartbeat leases that have no session, such as those of `lease exec`."""
    # The order of `renewed_leases` can differ between nodes, so sort it to get a deterministic sample.
    for holder in nsmallest(SAMPLED_MAX, state.renewed_leases[name]):
        for lease_id in islice(state.leases_by_holder.values((name, holder)), LEASES_SAMPLED_MAX):
            lease = state.leases[lease_id]
            if not lease.session_id and kinds.kind_of(state, lease) is HEARTBEAT:
                yield lease
