"""Finds the sweep's due work.

The work is divided into queues called *lanes*. Each namespace has two lanes: one for the expiry of its leases and
sessions, and one for the timers of its resources. Without the `fair_sweep` feature, all namespaces share one queue.
"""

from typing import Any

import xxhash

from garbagetruck.cluster.machine.records import ORPHANED
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import Lane, TimerKind

# This alias speeds up hot paths: a global is quicker to look up than an enum member.
CLEANUP_DUE = TimerKind.CLEANUP_DUE


def list_lanes_with_work(state: State) -> list[Lane]:
    """Return the lanes that have due work, in a pseudo-random order seeded by the clock.

    One sweep may not get through all lanes, so the order must vary to let every lane have its turn.
    """
    lanes = {lane for lane in state.timers.due_lanes(state.clock_ms) if _has_state_changing_timer_due(state, lane)}
    lanes.update(state.timers.lane_for_timer(namespace, "") for namespace in state.draining.ids)
    return sorted(lanes, key=lambda lane: (xxhash.xxh3_64_intdigest(lane[0].encode(), state.clock_ms), lane))


def has_backlog(state: State) -> bool:
    """Return True if some expiry or timer is due, but has not been processed yet."""
    return bool(list_lanes_with_work(state))


def blocks_all_claims(state: State) -> bool:
    """Return True if no cleanup may be claimed until the backlog of due timers has been processed.

    If the `fair_sweep` feature is on, a backlog never blocks all claims, so the result is always False. In that case
    `may_engage` in `holders/brakes/delays.py` decides which claims must wait.
    """
    return not state.features.fair_sweep and has_backlog(state)


def _has_state_changing_timer_due(state: State, lane: Lane) -> bool:
    """Return True if the lane has a due timer that would change the replicated state.

    A timer that only ends a cleanup's retry delay changes no record. This function processes such timers itself, and
    does not count them.
    """
    while (due := state.timers.next_due(lane, state.clock_ms)) is not None:
        if due[0] is not CLEANUP_DUE or not end_retry_wait(state, due[1]):
            return True
    return False


def end_retry_wait(state: State, key: Any) -> bool:
    """If the resource was only waiting for a retry, add it to the ready queue and return True. Otherwise return False.

    The ready queue is only an index. A node that loaded a snapshot has already updated it while loading, and so skips
    this step. All nodes must still behave identically. The step must therefore count neither against the limit on work
    per batch, nor as a backlog.
    """
    resource = state.resources[key]
    if resource.state is ORPHANED:
        return False
    state.add_to_ready_queue(resource)
    return True
