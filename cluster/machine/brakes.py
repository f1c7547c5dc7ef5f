"""Brakes, which hold back cleanups while many holders are missing.

When most holders seem to die at once, the cause is probably the cluster or the network. `mass_losses` counts them. A
brake then waits for the holders to return, for an operator, or until its time limit. If they have all exited (see
`departures`), it waits only for their replacements, and may hold only their own things (see `scale_ins`).

Each namespace has a brake. The fleet has one more, which detects a few losses in each of many namespaces, and holders
that have lost nothing yet because their TTLs are long. It holds back the namespaces that lost holders.

Invariants:
- A brake is evaluated at each expiry, the fleet's also at the end of each grace, and so before that orphan's claim.
- A late loss that `cuts` found to be no part of a cut does not count.
- Replacements never end a brake that waits for a silent holder.
- A brake holds only orphans that lost a lease by expiry. A released lease has no holder that could be cut off.
"""

from collections.abc import Container
from itertools import takewhile
from typing import TypeVar

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, HEARTBEAT_TTL_MS_MAX, LeaseKind
from garbagetruck.cluster.machine import (
    brake_scopes,
    departures,
    idle_holders,
    kinds,
    mass_losses,
    scale_ins,
    sentences,
)
from garbagetruck.cluster.machine.brake_scopes import FLEET, too_many
from garbagetruck.cluster.machine.mass_losses import MassLoss
from garbagetruck.cluster.machine.model import (
    TOKEN_COUNTER_BITS,
    EndReason,
    EventType,
    FleetBrake,
    Lease,
    Marked,
    Namespace,
    Resource,
    Session,
)
from garbagetruck.cluster.machine.operations import SetFleetBrake
from garbagetruck.cluster.machine.outcomes import Acknowledged
from garbagetruck.cluster.machine.sentences import Sentence
from garbagetruck.cluster.machine.state import State

K = TypeVar("K")

RETURN_MS_MAX = 60_000
"""After a release, orphans wait again, but at most this long: a grace may be a month."""
REPLACED_CHECK_MS = 5_000
"""How often an engaged brake looks for replacements, in cluster time. It may have to read every session."""
FLEET_CHECK_MS = 1_000
"""How often the fleet's engaged brake looks whether its holders are back, in cluster time."""


# -- What a brake holds ------------------------------------------------------------------------------------------------


def concerns(state: State, orphan: Resource) -> bool:
    """Whether a brake that is engaged, or was just released, holds this orphan."""
    if not orphan.lost_a_lease:
        return False
    is_past_limit = 0 < limit_ms(state, orphan) <= state.clock_ms
    return not is_past_limit


def limit_ms(state: State, resource: Resource) -> int:
    """When brakes stop holding this orphan, however often they engage again; 0: there is no such time yet."""
    if resource.ends is None or resource.leases:
        return 0
    return resource.orphaned_ms + state.grace_ms(resource) + state.namespaces[resource.namespace].brake_wait_ms_max


def holds(state: State, namespace: Namespace, *, with_scale_ins: bool) -> bool:
    """Whether the namespace's own brake holds those of its orphans for which `concerns` is true.

    `with_scale_ins` is false for orphans that no missing holder has leased.
    """
    if namespace.cleanups_not_before_ms > state.clock_ms:
        return True
    if not namespace.brake_engaged:
        return False
    return with_scale_ins or not scale_ins.is_scaled_in(state, namespace.name, namespace.name)


def fleet_holds(state: State, namespace: Namespace, *, with_scale_ins: bool) -> bool:
    """Whether the fleet's brake holds them."""
    if not _fleet_is_on(state) or not namespace.brake.enabled:
        return False
    if state.features.departures and not departures.losses(state, namespace.name).is_held:
        return False
    assert state.fleet is not None, "a brake that is on exists"
    if state.fleet.cleanups_not_before_ms > state.clock_ms:
        return True
    return with_scale_ins or not scale_ins.is_scaled_in(state, FLEET, namespace.name)


def _fleet_is_on(state: State) -> bool:
    """Whether the fleet's brake is engaged, or was released and still waits for late holders."""
    fleet = state.fleet
    return fleet is not None and (fleet.engaged or fleet.cleanups_not_before_ms > state.clock_ms)


def may_engage(state: State, namespace: Namespace) -> bool:
    """Whether expiries that are due, but not swept yet, could engage a brake that holds the namespace's orphans.

    The fleet's brake also counts silent holders, so one more loss in any namespace that it counts may be enough.
    """
    if not namespace.brake.enabled:
        return False
    name = namespace.name
    if state.fleet is not None and state.fleet.settings.enabled:
        busy = {each for each, _ in state.timers.lanes(state.clock_ms)}.union(state.draining.ids)
        return any(_may_lose_holder(state, each) for each in busy)
    losses_max = len(state.expired_holders.get(name, ())) + state.renewers_with_leases.get(name, 0)
    losses_max += len(state.idle_losses)
    return losses_max >= namespace.brake.holders_min and _may_lose_holder(state, name)


def _may_lose_holder(state: State, name: str) -> bool:
    if not state.renewers_with_leases.get(name) or not brake_scopes.is_armed(state.namespaces[name]):
        return False
    ended = state.draining.oldest(name)  # a session expires only once all that ended before it are swept
    has_expired = ended is not None and ended.reason is EndReason.EXPIRED
    return has_expired or state.timers.next_due((name, True), state.clock_ms) is not None


# -- Holders that go missing, and return -------------------------------------------------------------------------------


def is_timer(state: State, lease: Lease) -> bool:
    """Whether the lease's expiry is intended, and so is no missed heartbeat."""
    return kinds.is_unrenewed(state, lease)


def renewers(state: State, namespace_name: str) -> Container[str] | None:
    """The namespace's holders that are known to renew; None at feature levels that do not record them."""
    return state.renewers.get(namespace_name, ()) if state.features.renewers else None


def note_expiry(state: State, lease: Lease, kind: LeaseKind) -> None:
    """Record that a holder just lost a lease by expiry. `judge` follows at the end of the sweep."""
    if state.doubts.rows and _is_covered_by_doubt(state, lease):
        return
    silent_since_ms = departures.note_loss(state, lease) if state.features.departures else None
    if silent_since_ms is not None:
        if kind is HEARTBEAT and _is_straggler(state, lease, silent_since_ms):
            _engage_for_straggler(state, lease.namespace)
        if departures.went_silent_alone(state, lease):
            return
    recent = state.expired_holders.setdefault(lease.namespace, {})
    recent.pop(lease.holder, None)  # the latest loss comes last
    recent[lease.holder] = state.clock_ms
    _note_missing(state, lease.namespace, lease.holder)


def _is_covered_by_doubt(state: State, lease: Lease) -> bool:
    """Whether the lease is from a backup, its holder never came back, and its thing waits for an operator anyway."""
    doubt = state.doubts.get(lease.namespace)
    if doubt is None or not state.features.doubt_replaces_brakes:
        return False
    is_from_backup = lease.token >> TOKEN_COUNTER_BITS < doubt.before_incarnation
    return is_from_backup and departures.is_before_restore(state, departures.last_heard_ms(state, lease))


def note_silence(state: State, session: Session) -> None:
    """Record that a holder's session just became overdue. `judge` and `judge_fleet` follow."""
    departures.note_silence(state, (session.namespace, session.holder), state.heard_ms(session), has_stream=True)
    _note_missing(state, session.namespace, session.holder)


def _note_missing(state: State, name: str, holder: str) -> None:
    """Have the engaged brakes wait for this holder, too."""
    if name in state.brake_missing:
        _await(state, state.brake_missing[name], holder)
    if not _fleet_is_on(state):
        return
    is_fleet_engaged = brake_scopes.engaged_since_ms(state, FLEET) is not None
    if is_fleet_engaged and state.namespaces[name].brake.enabled:
        _await(state, state.fleet_missing, (name, holder))
    if state.features.departures:
        _set_held(state, name, is_held=True)


def _await(state: State, missing: dict[K, None], holder: K) -> None:
    if len(missing) < brake_scopes.AWAITED_MAX or not state.features.missing_holders_bound:
        missing[holder] = None


def listens(state: State, namespace_name: str) -> bool:
    """Whether a brake waits for holders, so that renewals must call `note_return`. Usually they can skip it."""
    return namespace_name in state.brake_missing or (bool(state.fleet_missing) and state.features.fleet_renewals)


def note_return(state: State, name: str, holder: str) -> None:
    """Record that a holder acquired, renewed or opened a session."""
    if recent := state.expired_holders.get(name):
        recent.pop(holder, None)
    if state.fleet_missing:
        state.fleet_missing.pop((name, holder), None)
    if state.exits.rows:
        state.exits.discard((name, holder))
    if state.idle_losses.rows:
        state.idle_losses.discard((name, holder))
    if holder in state.brake_missing.get(name, ()):
        del state.brake_missing[name][holder]
        _release_if_returned(state, name)


def _forget_old(state: State, namespace: Namespace) -> None:
    """Forget expiries that are older than the namespace's window."""
    recent = state.expired_holders.get(namespace.name, {})
    oldest_ms = state.clock_ms - namespace.brake.window_ms
    for holder in list(takewhile(lambda each: recent[each] <= oldest_ms, recent)):
        del recent[holder]
        departures.forget(state, (namespace.name, holder))


def forget_namespace(state: State, name: str) -> None:
    """Drop what the brakes know about a namespace that is removed."""
    for holder in state.renewers.get(name, ()):
        state.timer_renewers.discard((name, holder))
    for known in (state.expired_holders, state.brake_missing, state.renewers, state.renewers_with_leases):
        known.pop(name, None)
    state.lost_with_leases.pop(name, None)
    state.renewed_leases.pop(name, None)
    state.fleet_missing = {key: None for key in state.fleet_missing if key[0] != name}
    state.brake_reviews.discard(name)
    departures.forget_namespace(state, name)
    idle_holders.forget_namespace(state, name)


# -- How a brake engages -----------------------------------------------------------------------------------------------


def judge(state: State, namespace_name: str) -> None:
    """Evaluate a namespace's brake. It counts all recent losses, so call it once a sweep."""
    namespace = state.namespaces[namespace_name]
    _forget_old(state, namespace)
    if not namespace.brake.enabled:
        return
    if loss := _new_mass_loss(state, namespace_name):
        _engage(state, namespace, loss)


def judge_fleet(state: State, *, alarmed: bool) -> None:
    """Engage or release the fleet's brake, once a sweep. `alarmed`: the sweep expired a lease or ended a grace."""
    if state.fleet is None or not state.fleet.settings.enabled:
        return
    may_have_mass_loss = alarmed and state.expired_holders
    if may_have_mass_loss and (loss := _new_mass_loss(state, FLEET)):
        _engage_fleet(state, loss)
    if state.fleet.engaged:
        end_if_over(state, FLEET)
        _release_fleet_if_returned(state, state.fleet)
        scale_ins.review_if_due(state, FLEET)


def _new_mass_loss(state: State, scope: str) -> MassLoss | None:
    """The mass loss that engages the brake, or that restarts its time limit."""
    if not _counts_losses(state, scope):
        return None
    for namespace in brake_scopes.counted_namespaces(state, scope):
        _forget_old(state, namespace)
    return mass_losses.find(state, scope)


def _counts_losses(state: State, scope: str) -> bool:
    """Whether the brake looks for a mass loss. An engaged one does so only after its window, for new losses."""
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return True
    return state.features.brake_time_limits and state.clock_ms >= since_ms + brake_scopes.window_ms(state, scope)


def _engage(state: State, namespace: Namespace, loss: MassLoss) -> None:
    name = namespace.name
    lost = len(loss.lost)
    if loss.unheard:
        reason = sentences.brake_engaged_by_silence(lost, loss.known, namespace.brake.window_ms, len(loss.unheard))
    else:
        reason = sentences.brake_engaged(lost, loss.known, namespace.brake.window_ms)
    if name not in state.brake_missing:  # otherwise `_note_missing` has recorded them
        state.brake_missing[name] = dict.fromkeys(holder for _, holder in loss.holders)
    _begin_review(state, name, loss)
    brake_scopes.store_engaged(state, name, reason, loss.known)
    state.emit(EventType.BRAKE_ENGAGED, name, detail=reason)


def _engage_fleet(state: State, loss: MassLoss) -> None:
    lost = len(loss.lost)
    reason = sentences.fleet_brake_engaged(lost, loss.known, loss.missing - lost)
    if brake_scopes.engaged_since_ms(state, FLEET) is None:  # otherwise `_note_missing` has recorded them
        state.fleet_missing = dict.fromkeys(loss.holders)
        _choose_held(state)
    _begin_review(state, FLEET, loss)
    brake_scopes.store_engaged(state, FLEET, reason, loss.known)
    state.emit(EventType.FLEET_BRAKE_ENGAGED, detail=reason)


def _begin_review(state: State, scope: str, loss: MassLoss) -> None:
    """Have `scale_ins` judge the brake by these holders. It may not wait for all yet, if it was engaged before."""
    if not state.features.scale_ins:
        return
    for name, holder in loss.unheard:
        if not brake_scopes.awaits(state, scope, (name, holder)):
            _note_missing(state, name, holder)
    for key in loss.idle_exits:
        state.exits.put(key, Marked(*key))
    scale_ins.note_engaging(state, scope, loss.holders)


def _is_straggler(state: State, lease: Lease, heard_ms: int) -> bool:
    """Whether the lease's holder was already silent when replacements ended a brake, and its long TTL hid that."""
    replaced_ms = max(departures.losses(state, scope).replaced_ms for scope in (lease.namespace, FLEET))
    if not replaced_ms or heard_ms > replaced_ms:
        return False
    was_known_to_be_silent = state.features.silence_waits and heard_ms + lease.ttl_ms < replaced_ms
    return not was_known_to_be_silent


def _engage_for_straggler(state: State, name: str) -> None:
    """Engage a namespace's brake again. It has no known holders, and so waits for every missing one."""
    if not brake_scopes.is_armed(state.namespaces[name]):
        return
    reason = sentences.brake_engaged_again()
    state.brake_missing[name] = {}
    brake_scopes.store_engaged(state, name, reason, known=0)
    state.emit(EventType.BRAKE_ENGAGED, name, detail=reason)


# -- How a brake ends --------------------------------------------------------------------------------------------------


def ends_ms(state: State, scope: str) -> int:
    """When an engaged brake gives up: at the longest limit of the namespaces that it holds. 0: never."""
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None or not state.features.brake_time_limits:
        return 0
    held = state.namespaces.values() if scope == FLEET else [state.namespaces[scope]]
    return since_ms + max((each.brake_wait_ms_max for each in held if each.brake.enabled), default=0)


def end_if_over(state: State, scope: str) -> None:
    """Release a brake if it has reached its time limit, or if its holders have exited and are replaced."""
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return
    if 0 < ends_ms(state, scope) <= state.clock_ms:
        release(state, scope, sentences.brake_timed_out(brake_scopes.count_awaited(state, scope)), waits=False)
    else:
        _release_if_replaced(state, scope, since_ms)


def _release_if_replaced(state: State, scope: str, since_ms: int) -> None:
    missing = brake_scopes.count_awaited(state, scope)
    all_may_have_exited = 0 < missing <= len(state.exits) and missing < brake_scopes.AWAITED_MAX
    if not all_may_have_exited:
        return
    losses = departures.losses(state, scope)
    if state.clock_ms < losses.checked_ms + REPLACED_CHECK_MS:
        return
    all_have_exited = all(departures.has_exited(state, key) for key in brake_scopes.awaited(state, scope))
    if all_have_exited and departures.are_replaced(state, scope, since_ms):
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms, replaced_ms=state.clock_ms))
        release(state, scope, sentences.holders_replaced(missing), returning=True)
    else:
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms))


def _release_if_returned(state: State, name: str) -> None:
    """Release a namespace's brake if the holders that are still missing would be too few to engage it."""
    namespace = state.namespaces[name]
    missing = len(state.brake_missing[name])
    known = namespace.brake_known_holders
    is_needed = too_many(namespace.brake, missing, known) if known else missing > 0
    if not is_needed:
        release(state, name, sentences.holders_returned(missing, known), returning=True)


def _release_fleet_if_returned(state: State, fleet: FleetBrake) -> None:
    """Do the same for the fleet's brake. That needs a sample, so it is done at intervals."""
    if not fleet.engaged or state.clock_ms < fleet.checked_ms + FLEET_CHECK_MS:
        return
    missing = len(state.fleet_missing)
    silent = mass_losses.estimate_silent(state)
    if too_many(fleet.settings, missing + silent, fleet.known_holders):
        state.fleet = replace(fleet, checked_ms=state.clock_ms)
    else:
        release(state, FLEET, sentences.fleet_returned(missing, fleet.known_holders, silent), returning=True)


def release(state: State, scope: str, reason: Sentence, *, waits: bool = True, returning: bool = False) -> None:
    """Release a brake. With `waits`, holders first get time to adopt their orphans.

    `returning`: the first holders are back. The others get the brake's window, however short the grace is.
    """
    _forget_missing(state, scope)
    state.brake_reviews.discard(scope)
    wait_ms = _wait_after_release_ms(state, scope, waits=waits, returning=returning)
    brake_scopes.store_released(state, scope, state.passed_ms(wait_ms))
    state.emit(EventType.FLEET_BRAKE_RELEASED if scope == FLEET else EventType.BRAKE_RELEASED, scope, detail=reason)


def _forget_missing(state: State, scope: str) -> None:
    """Forget the losses that engaged the brake, so that they do not engage it again."""
    for namespace in brake_scopes.counted_namespaces(state, scope):
        state.expired_holders.pop(namespace.name, None)
    if scope == FLEET:
        state.fleet_missing.clear()
    else:
        state.brake_missing.pop(scope, None)
    for name, holder in list(state.exits):
        if scope in (FLEET, name):
            departures.forget(state, (name, holder))


def _wait_after_release_ms(state: State, scope: str, *, waits: bool, returning: bool) -> int:
    namespaces = brake_scopes.counted_namespaces(state, scope)
    wait_ms = 0
    if waits:
        wait_ms = max((each.cleanup.grace_ms_min for each in namespaces), default=0)
    if not state.features.brake_time_limits:
        return wait_ms
    if returning:
        window_ms = max((each.brake.window_ms for each in namespaces), default=RETURN_MS_MAX)
        wait_ms = max(wait_ms, window_ms)
    return min(wait_ms, RETURN_MS_MAX)


# -- The fleet's settings, and the namespaces that it holds ------------------------------------------------------------


def set_fleet_brake(state: State, operation: SetFleetBrake) -> Acknowledged:
    """Change the fleet's brake. The first call creates it, with defaults for the settings that are not given."""
    present = state.fleet
    fleet = FleetBrake() if present is None else present
    given = {name: getattr(operation.settings, name) for name in operation.given}
    if present is not None and not given:
        return Acknowledged(present.revision)
    revision = 1 if present is None else present.revision + 1
    state.fleet = replace(fleet, settings=replace(fleet.settings, **given), revision=revision)
    state.emit(EventType.FLEET_BRAKE_SET, holder=operation.actor, detail=sentences.revision(revision))
    if state.fleet.engaged and not state.fleet.settings.enabled:
        release(state, FLEET, sentences.brake_disabled(operation.actor))
    return Acknowledged(revision)


def _choose_held(state: State) -> None:
    """Decide which namespaces the fleet's brake holds, as it engages."""
    if not state.features.departures:
        return
    with_missing_holders = {name for name, _ in state.fleet_missing}
    # With TTLs of different sizes, the first losses of a cut are long past.
    earliest_loss_ms = max(0, state.clock_ms - HEARTBEAT_TTL_MS_MAX)
    for each in state.namespaces.values():
        losses = departures.losses(state, each.name)
        has_losses = each.name in with_missing_holders or losses.silent_ms > earliest_loss_ms
        is_still_held = losses.is_held and _fleet_is_on(state)
        _set_held(state, each.name, is_held=has_losses or is_still_held or each.brake_engaged)


def _set_held(state: State, name: str, *, is_held: bool) -> None:
    if (losses := departures.losses(state, name)).is_held != is_held:
        state.losses.put(name, replace(losses, is_held=is_held))


def end_fleet_wait(state: State, name: str) -> None:
    """End a namespace's wait after a release of the fleet's brake, because an operator has released its own."""
    if brake_scopes.engaged_since_ms(state, FLEET) is None:
        _set_held(state, name, is_held=False)


def assume_losses(state: State) -> None:
    """Mark the namespaces that may have lost holders. Older feature levels did not record which did."""
    for name in state.namespaces:
        if _fleet_is_on(state) or state.expired_holders.get(name):
            state.losses.put(name, replace(departures.losses(state, name), silent_ms=state.clock_ms, is_held=True))
