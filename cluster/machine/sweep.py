"""The *sweep*, which runs before each batch of operations, and processes expired leases and other timers that are due.

Each sweep has a limited budget of changes, and makes them in the same order on every node. The lanes that have work
(see `backlog`) share the budget equally, so no lane waits for another lane's backlog (I4).

Only changes to records count against the budget, and the maintenance of timers does not. Timers are derived data, and
differ between a node that applied the whole log and a node that loaded a snapshot.
"""

from garbagetruck.cluster.machine import backlog, cleaning, eviction, holders, keeping, leasing, resources
from garbagetruck.cluster.machine.backlog import CLEANUP_DUE
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import EndReason, ResourceKey, endings
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import Lane, TimerKind

# These aliases speed up hot paths: a global is quicker to look up than an enum member.
_LEASE = TimerKind.LEASE
_EXPIRED = EndReason.EXPIRED


def sweep(state: State) -> bool:
    """Process the timers that are due, update the brakes, and evict old history. Return True if due work remains.

    One call processes at most `expirations_per_batch_max` expirations and other timers.
    """
    namespaces_to_check: set[str] = set()
    fell_due = False
    if state.retimings.rows:
        resources.apply_new_minimum_grace(state, next(state.retimings.values()))
    if keeping.has_sweep_work(state):
        keeping.sweep(state)
    budget = state.bounds.expirations_per_batch_max
    while (lanes := backlog.list_lanes_with_work(state)) and budget > 0:
        share = max(1, budget // len(lanes))
        for lane in lanes[:budget]:
            left, ended_grace = _sweep_lane(state, lane, share, namespaces_to_check)
            budget -= share - left
            fell_due |= ended_grace
    brakes.after_expiries(state, namespaces_to_check, has_grace_ended=fell_due)
    eviction.evict_old_records(state)
    state.timers.compact(
        len(state.leases.rows) + len(state.sessions.rows) + len(state.resources) + len(state.embargoes.rows)
    )
    return bool(lanes)


def _sweep_lane(state: State, lane: Lane, budget: int, namespaces_to_check: set[str]) -> tuple[int, bool]:
    """Process up to `budget` due items of one lane.

    Return the remaining budget, and whether any orphan's grace ended. If a holder may have stopped renewing or lost a
    lease, its namespace is added to `namespaces_to_check`.
    """
    namespace, is_lease_lane = lane
    fell_due = False
    if is_lease_lane:
        budget = leasing.end_leases_of_ended_sessions(state, namespace, budget, namespaces_to_check)
    while budget > 0 and (due := state.timers.take(lane, state.clock_ms)) is not None:
        _, kind, key = due
        if kind is CLEANUP_DUE and backlog.end_retry_wait(state, key):
            continue
        budget -= 1
        if not isinstance(key, str):
            fell_due |= _fire_resource_timer(state, kind, key)
        elif kind is _LEASE:
            lease = state.leases.rows[key]
            namespaces_to_check.add(lease.namespace)
            leasing.end_lease(state, lease, _EXPIRED, endings.EXPIRED)
        elif holders.extend_for_silence_wait(state, state.sessions[key]):
            namespaces_to_check.add(state.sessions[key].namespace)
        else:
            if brakes.on_session_expired(state, state.sessions[key]):
                namespaces_to_check.add(state.sessions[key].namespace)
            leasing.end_session(state, state.sessions[key], EndReason.EXPIRED)
            budget = leasing.end_leases_of_ended_sessions(state, namespace, budget, namespaces_to_check)
    return budget, fell_due


def _fire_resource_timer(state: State, kind: TimerKind, key: ResourceKey) -> bool:
    """End the grace, claim, hold or embargo whose timer is due. Return True if it was a grace."""
    if kind is CLEANUP_DUE:
        orphan = state.resources[key]
        if orphan.only_protects:
            resources.end_protection(state, orphan, cleaning.find_stops(state, orphan))
        else:
            resources.make_orphan_due(state, orphan)
        return True
    if kind is TimerKind.CLAIM:
        cleaning.expire_claim(state, state.resources[key])
    elif kind is TimerKind.HOLD:
        resources.remove_expired_holds(state, state.resources[key])
    else:
        state.embargoes.pop(key)
    return False
