"""What changes in an existing state when the cluster begins to use a feature. Each step runs once.

An upgrade frees nothing that a brake holds: where a fact was not recorded, the safer one is assumed.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import (
    brakes,
    cleanups,
    doubts,
    keeps,
    namespaces,
    quarantine,
    resources,
    stores,
    transitions,
)
from garbagetruck.cluster.machine.features import Features
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, EXPIRY, Namespace, Retiming
from garbagetruck.cluster.machine.state import State


def migrate(state: State, level: int) -> None:
    """Use `level` from here on, unless a higher one is in use."""
    before = state.level_used
    state.use_level(level)
    for feature, step in _STEPS:
        if before < feature.level <= level:
            step(state)


def _note_renewers(state: State) -> None:
    for session in state.sessions.values():
        state.note_renewer(session.namespace, session.holder)
    for lease in state.leases.values():
        state.note_renewer(lease.namespace, lease.holder)


def _mark_expired(state: State) -> None:
    """Mark the resources that lost a lease by expiry and still have others. Orphans count as marked anyway."""
    for ended in state.ended_leases.values():
        resource = state.resources.get((ended.namespace, ended.resource)) if ended.reason in EXPIRY else None
        if resource is not None and resource.leases and resource.generation <= ended.token:
            transitions.mark_expired(state, resource, ended.holder)


def _restart_brakes(state: State) -> None:
    """Start the time limit of engaged brakes now, and cap the wait after a release."""
    latest_ms = state.passed_ms(brakes.RETURN_MS_MAX)
    for each in list(state.namespaces.values()):
        since_ms = state.clock_ms if each.brake_engaged else 0
        wait_ms = min(each.cleanups_not_before_ms, latest_ms)
        state.namespaces.put(each.name, replace(each, brake_since_ms=since_ms, cleanups_not_before_ms=wait_ms))
    if (fleet := state.fleet) is not None:
        since_ms = state.clock_ms if fleet.engaged else 0
        wait_ms = min(fleet.cleanups_not_before_ms, latest_ms)
        state.fleet = replace(fleet, since_ms=since_ms, cleanups_not_before_ms=wait_ms)


def _retime_orphans(state: State) -> None:
    """Until now, a raised minimum grace did not reach existing orphans."""
    for name in state.namespaces:
        resources.retime(state, Retiming(name))


def _is_new(state: State) -> bool:
    """Only a new cluster gets new defaults. One that has run before has a bound on stories by now."""
    return not state.stories_ms_max


def _lengthen_retries(state: State) -> None:
    if _is_new(state) and state.namespaces[DEFAULT_NAMESPACE] == Namespace(DEFAULT_NAMESPACE):
        state.namespaces.put(DEFAULT_NAMESPACE, Namespace(DEFAULT_NAMESPACE, cleanup=namespaces.DEFAULT_CLEANUP))


def _remember_keeps(state: State) -> None:
    """In a cluster that has run before, a program may erase a kept thing by leasing it again."""
    if _is_new(state):
        keeps.set_budget(state, keeps.KEEPS_MIB_DEFAULT)


def _doubt_unfinished_restore(state: State) -> None:
    """A cluster that was restored at an earlier level has cleaned nothing of the backup while it still waits."""
    doubts.begin(state, [name for name in state.namespaces if quarantine.left_ms(state, name) is not None])


def _keep_promises(state: State) -> None:
    """Until now, the answer to a repeated acquire included the time that a stream had added to the session (I1)."""
    for each in list(state.overdue.values()):
        state.overdue.put(each.id, replace(each, promised_ms=state.sessions[each.id].deadline_ms))


_STEPS = (
    (Features.renewers, _note_renewers),
    (Features.lease_ends, _mark_expired),
    (Features.brake_time_limits, _restart_brakes),
    (Features.retiming, _retime_orphans),
    (Features.long_retries, _lengthen_retries),
    (Features.remembered_keeps, _remember_keeps),
    (Features.stores, stores.note_earlier_uses),
    (Features.restored_steps, cleanups.mark_restored),
    (Features.departures, brakes.assume_losses),
    (Features.doubts, _doubt_unfinished_restore),
    (Features.silence_waits, _keep_promises),
)
