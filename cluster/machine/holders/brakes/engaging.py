"""Evaluates the brakes, and engages one when `mass_losses` finds too many holders missing."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.holders.brakes import (
    brake_scopes,
    fleet,
    mass_losses,
    missing_holders,
    releasing,
    scale_ins,
)
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.holders.brakes.mass_losses import MassLoss
from garbagetruck.cluster.machine.records import EventType, FleetBrake, Marked, Namespace, sentences
from garbagetruck.cluster.machine.records.operations import SetFleetBrake
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State


def evaluate_namespace_brake(state: State, namespace_name: str) -> None:
    """Engage the namespace's brake if too many of its holders are missing.

    Each call counts all recent expiries, so call it once after expiring a group of leases, and not once per lease.
    """
    namespace = state.namespaces[namespace_name]
    missing_holders.forget_old_expiries(state, namespace)
    if not namespace.brake.enabled:
        return
    if loss := _find_new_mass_loss(state, namespace_name):
        _engage_namespace_brake(state, namespace, loss)


def evaluate_fleet_brake(state: State, *, alarmed: bool) -> None:
    """Engage or release the cluster-wide brake as needed. Call this once in each sweep, after its expiries.

    `alarmed` is True if a holder may have gone missing, or a grace period has ended. Only then can the brake engage.
    """
    if state.fleet is None or not state.fleet.settings.enabled:
        return
    may_have_mass_loss = alarmed and state.expired_holders
    if may_have_mass_loss and (loss := _find_new_mass_loss(state, FLEET)):
        _engage_fleet_brake(state, loss)
    if state.fleet.engaged:
        releasing.release_if_timed_out_or_replaced(state, FLEET)
        releasing.release_fleet_brake_if_holders_returned(state, state.fleet)
        scale_ins.check_for_scale_in_if_due(state, FLEET)


def _find_new_mass_loss(state: State, scope: str) -> MassLoss | None:
    """Return the group of missing holders that should engage the brake or restart its time limit, or None."""
    if not _should_check_for_mass_loss(state, scope):
        return None
    for namespace in brake_scopes.counted_namespaces(state, scope):
        missing_holders.forget_old_expiries(state, namespace)
    return mass_losses.find_mass_loss(state, scope)


def _should_check_for_mass_loss(state: State, scope: str) -> bool:
    """Return True if the brake should count its missing holders now.

    An engaged brake counts again only after its `window_ms` has passed, so that it reacts only to holders that have
    newly gone missing.
    """
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return True
    return state.features.brake_time_limits and state.clock_ms >= since_ms + brake_scopes.window_ms(state, scope)


def _engage_namespace_brake(state: State, namespace: Namespace, loss: MassLoss) -> None:
    name = namespace.name
    lost = len(loss.lost)
    if loss.unheard:
        reason = sentences.describe_brake_engaged_by_silence(
            lost, loss.known, namespace.brake.window_ms, len(loss.unheard)
        )
    else:
        reason = sentences.describe_brake_engaged(lost, loss.known, namespace.brake.window_ms)
    # If the brake is already engaged, `missing_holders.record_missing_holder` has recorded the missing holders.
    if name not in state.brake_missing:
        state.brake_missing[name] = dict.fromkeys(holder for _, holder in loss.holders)
    _start_checking_for_scale_in(state, name, loss)
    brake_scopes.mark_engaged(state, name, reason, loss.known)
    state.emit(EventType.BRAKE_ENGAGED, name, detail=reason)


def _engage_fleet_brake(state: State, loss: MassLoss) -> None:
    lost = len(loss.lost)
    reason = sentences.describe_fleet_brake_engaged(lost, loss.known, loss.missing - lost)
    # If the brake is already engaged, `missing_holders.record_missing_holder` has recorded the missing holders.
    if brake_scopes.engaged_since_ms(state, FLEET) is None:
        state.fleet_missing = dict.fromkeys(loss.holders)
        fleet.choose_namespaces_to_pause(state)
    _start_checking_for_scale_in(state, FLEET, loss)
    brake_scopes.mark_engaged(state, FLEET, reason, loss.known)
    state.emit(EventType.FLEET_BRAKE_ENGAGED, detail=reason)


def _start_checking_for_scale_in(state: State, scope: str, loss: MassLoss) -> None:
    """Start the reviews of whether these missing holders are a scale-in: see `scale_ins`.

    A brake that was already engaged may not be waiting for all of these holders yet, so they are first added to the
    holders that it waits for.
    """
    if not state.features.scale_ins:
        return
    for name, holder in loss.unheard:
        if not brake_scopes.is_waiting_for(state, scope, (name, holder)):
            missing_holders.record_missing_holder(state, name, holder)
    for key in loss.idle_exits:
        state.exits.put(key, Marked(*key))
    scale_ins.begin_scale_in_review(state, scope, loss.holders)


def set_fleet_brake(state: State, operation: SetFleetBrake) -> Acknowledged:
    """Change the settings of the cluster-wide brake.

    The first call creates the brake, with defaults for the settings that are not given.
    """
    current = state.fleet
    fleet = FleetBrake() if current is None else current
    given = {name: getattr(operation.settings, name) for name in operation.given}
    if current is not None and not given:
        return Acknowledged(current.revision)
    revision = 1 if current is None else current.revision + 1
    state.fleet = replace(fleet, settings=replace(fleet.settings, **given), revision=revision)
    state.emit(EventType.FLEET_BRAKE_SET, holder=operation.actor, detail=sentences.describe_revision(revision))
    if state.fleet.engaged and not state.fleet.settings.enabled:
        releasing.release(state, FLEET, sentences.describe_brake_disabled(operation.actor))
    return Acknowledged(revision)
