"""The quarantine: the wait after a restore, in which holders can re-register leases that the backup lacks (I9).

- The wait starts when an operator first resumes cleanups. Before that, holders may not know that the cluster is back.
- Every namespace waits for the cluster's longest heartbeat TTL, and for every open claim. If a namespace has a timer or
  ticket that lasts longer, it waits that long instead. An operator can shorten either wait: see `end_wait_early`.
- The wait does not apply only to the orphans in the backup. A lease that the backup lacks may be on a resource that has
  other holders, or on the target of a resource that is created later.
- A resource is exempt only if its random name was generated after the restore, so that it cannot have had such a lease.
- A second restore does not shorten an unfinished wait.
"""

from collections.abc import Iterable
from itertools import chain

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.lost_writes import doubts, lost_ttls
from garbagetruck.cluster.machine.lost_writes.lost_ttls import CLUSTER, Ttl
from garbagetruck.cluster.machine.records import Claim, NamespaceWait, Quarantine, Resource
from garbagetruck.cluster.machine.state import State

RETURN_MS = 60_000
"""An operator cannot shorten the wait after a restore below this, because running programs need time to reconnect."""
RECENT_MS = 30 * DAY_MS
"""How long a restore counts as recent. A ticket that the restore has lost could stay valid for this long."""


def set_waits_after_restore(state: State, claims: Iterable[Claim], left_out: Iterable[Ttl]) -> None:
    """Set how long cleanups wait after a restore: for the cluster, and for each namespace that has to wait longer.

    `claims` are the claims that were open in the backup. `left_out` has the TTLs from the log entries that were not
    restored.
    """
    claimed = ((CLUSTER, each.deadline_ms - state.clock_ms) for each in claims)
    earlier_waits = [(name, _find_restore_wait(state, name)) for name in (CLUSTER, *state.namespace_waits)]
    unfinished = (
        (name, wait.wait_ms) for name, wait in earlier_waits if wait and _remaining_ms(state, wait) is not None
    )
    waits = lost_ttls.longest_ttl_by_namespace(chain(lost_ttls.ttls_in_state(state), left_out, claimed, unfinished))
    cluster_wait_ms = waits.get(CLUSTER, 0) if state.features.namespace_waits else lost_ttls.longest_wait_ms(waits)
    state.quarantine = Quarantine(cluster_wait_ms)
    for name in list(state.namespace_waits):
        state.namespace_waits.pop(name)
    for name, wait_ms in sorted(waits.items()):
        if wait_ms > state.quarantine.wait_ms:
            state.namespace_waits.put(name, NamespaceWait(name, wait_ms))


def on_cleanups_resumed(state: State) -> None:
    """Start the countdown of the waits that follow a restore, if an operator resumes cleanups for the first time."""
    if state.quarantine is not None and state.quarantine.until_ms is None:
        state.quarantine = replace(state.quarantine, until_ms=state.deadline_after_ms(state.quarantine.wait_ms))
        for each in list(state.namespace_waits.values()):
            state.namespace_waits.put(each.namespace, replace(each, until_ms=state.deadline_after_ms(each.wait_ms)))


def end_wait_early(state: State, namespace: str) -> None:
    """Shorten a namespace's wait after a restore, at an operator's request.

    The wait then ends together with the cluster-wide wait, or `RETURN_MS` after cleanups were resumed, whichever is
    earlier.

    The request also counts as the operator's approval to clean the namespace's restored resources, whose keeps the
    restore may have lost: see `doubts`.
    """
    doubts.approve_cleanups_in_namespace(state, namespace)
    cluster = state.quarantine
    assert cluster is not None, "a namespace's wait after a restore can be ended only in a cluster that was restored"
    wait_ms = min(cluster.wait_ms, RETURN_MS)
    until_ms = None
    if cluster.until_ms is not None:
        resumed_ms = cluster.until_ms - cluster.wait_ms
        until_ms = resumed_ms + wait_ms
    state.namespace_waits.put(namespace, NamespaceWait(namespace, wait_ms, until_ms))


# -- Queries -----------------------------------------------------------------------------------------------------------


def wait_left_ms(state: State, namespace: str = CLUSTER) -> int | None:
    """Return the remaining time of the namespace's wait after a restore, or None if it is not waiting.

    Until an operator resumes cleanups, the whole wait remains.
    """
    return None if state.quarantine is None else _remaining_ms(state, _find_restore_wait(state, namespace))


def is_in_quarantine(state: State, resource: Resource) -> bool:
    """Return True if this resource's cleanup has to wait because its namespace is still waiting after a restore."""
    return resource.drawn_in != state.incarnation and wait_left_ms(state, resource.namespace) is not None


def can_end_wait_early(state: State, namespace: str) -> bool:
    """Return True if `end_wait_early` would shorten this namespace's wait after a restore, or approve any cleanups."""
    if namespace in state.doubts:
        return True
    wait = _find_restore_wait(state, namespace)
    cluster = state.quarantine
    if wait is None or cluster is None or _remaining_ms(state, wait) is None:
        return False
    return wait.wait_ms > min(cluster.wait_ms, RETURN_MS)


def wait_end_ms(state: State, namespace: str) -> int:
    """Return the cluster time at which the namespace's wait after a restore ends, or has ended.

    Return 0 if the cluster was never restored, or if no operator has resumed cleanups since the restore.
    """
    wait = _find_restore_wait(state, namespace)
    if wait is None or wait.until_ms is None:
        return 0
    return wait.until_ms


def is_restore_recent(state: State) -> bool:
    """Return True if the latest restore is so recent that clients may still refer to leases or keeps that it lost."""
    restore = state.restores.rows.get(state.incarnation)
    return restore is not None and state.clock_ms <= restore.clock_ms + RECENT_MS


def _find_restore_wait(state: State, namespace: str) -> Quarantine | NamespaceWait | None:
    """Return the namespace's own wait after a restore if it has one, and otherwise the cluster-wide wait."""
    return state.namespace_waits.rows.get(namespace) or state.quarantine


def _remaining_ms(state: State, wait: Quarantine | NamespaceWait | None) -> int | None:
    """Return the remaining time of `wait`, or None if there is no wait or it is over."""
    if wait is None:
        return None
    if wait.until_ms is None:
        return wait.wait_ms
    return wait.until_ms - state.clock_ms if wait.until_ms > state.clock_ms else None
