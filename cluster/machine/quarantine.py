"""The wait after a restore, for holders whose leases the backup may lack (I9).

- It counts from the first resume: before that, holders may not know that the cluster is back.
- Every namespace waits for the cluster's longest heartbeat TTL, and for every open claim. A namespace with a longer
  timer or ticket waits for that, unless an operator ends its wait.
- It covers more than the restored orphans. A lease that the state lacks may be on a resource that has other holders,
  or on a target that a later resource names. Only a name that was drawn after the restore cannot have had one.
- A second restore does not shorten an unfinished wait.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, LeaseKind
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine import doubts, kinds
from garbagetruck.cluster.machine.model import Claim, EndedLease, Lease, NamespaceWait, Quarantine, Resource
from garbagetruck.cluster.machine.operations import AcquireLease, OpenSession, Operation, RenewLeases
from garbagetruck.cluster.machine.state import State

RETURN_MS = 60_000
"""An operator cannot cut a wait below this, because running programs need a moment to come back."""
RECENT_MS = 30 * DAY_MS
"""So long after a restore, a ticket that it has lost could still be valid."""
CLUSTER = ""
"""In place of a namespace: what concerns all of them."""

Ttl = tuple[str, int]
"""A TTL, with the namespace that has to wait for it."""


def begin(state: State, claims: Iterable[Claim], left_out: Iterable[Ttl]) -> None:
    """`left_out`: the TTLs among the entries that were not restored."""
    claimed = ((CLUSTER, each.deadline_ms - state.clock_ms) for each in claims)
    pending = [(name, _wait(state, name)) for name in (CLUSTER, *state.namespace_waits)]
    unfinished = ((name, wait.wait_ms) for name, wait in pending if wait and _left_ms(state, wait) is not None)
    waits = longest(chain(ttls_in(state), left_out, claimed, unfinished))
    state.quarantine = Quarantine(waits.get(CLUSTER, 0) if state.features.namespace_waits else longest_ms(waits))
    for name in list(state.namespace_waits):
        state.namespace_waits.pop(name)
    for name, wait_ms in sorted(waits.items()):
        if wait_ms > state.quarantine.wait_ms:
            state.namespace_waits.put(name, NamespaceWait(name, wait_ms))


def note_resume(state: State) -> None:
    if state.quarantine is not None and state.quarantine.until_ms is None:
        state.quarantine = replace(state.quarantine, until_ms=state.passed_ms(state.quarantine.wait_ms))
        for each in list(state.namespace_waits.values()):
            state.namespace_waits.put(each.namespace, replace(each, until_ms=state.passed_ms(each.wait_ms)))


def end_early(state: State, namespace: str) -> None:
    """Cut a namespace's wait down to that of the cluster, and to `RETURN_MS` after the resume. End its doubt."""
    doubts.end(state, namespace)
    cluster = state.quarantine
    assert cluster is not None, "a namespace waits only after a restore"
    wait_ms = min(cluster.wait_ms, RETURN_MS)
    until_ms = None if cluster.until_ms is None else cluster.until_ms - cluster.wait_ms + wait_ms
    state.namespace_waits.put(namespace, NamespaceWait(namespace, wait_ms, until_ms))


# -- Questions ---------------------------------------------------------------------------------------------------------


def left_ms(state: State, namespace: str = CLUSTER) -> int | None:
    """The remaining wait, or None if there is none. Before an operator has resumed, the whole wait."""
    return None if state.quarantine is None else _left_ms(state, _wait(state, namespace))


def holds(state: State, resource: Resource) -> bool:
    return resource.drawn_in != state.incarnation and left_ms(state, resource.namespace) is not None


def may_end_early(state: State, namespace: str) -> bool:
    """Whether `end_early` would change anything."""
    if namespace in state.doubts:
        return True
    wait = _wait(state, namespace)
    cluster = state.quarantine
    if wait is None or cluster is None or _left_ms(state, wait) is None:
        return False
    return wait.wait_ms > min(cluster.wait_ms, RETURN_MS)


def until_ms(state: State, namespace: str) -> int:
    """When the wait ends, or has ended; 0 before an operator has resumed, and without a restore."""
    wait = _wait(state, namespace)
    return (wait and wait.until_ms) or 0


def is_recent(state: State) -> bool:
    """Whether the latest restore is so recent that what it has lost may still be asked for."""
    restore = state.restores.rows.get(state.incarnation)
    return restore is not None and state.clock_ms <= restore.clock_ms + RECENT_MS


def _wait(state: State, namespace: str) -> Quarantine | NamespaceWait | None:
    return state.namespace_waits.rows.get(namespace) or state.quarantine


def _left_ms(state: State, wait: Quarantine | NamespaceWait | None) -> int | None:
    if wait is None or wait.until_ms is None:
        return None if wait is None else wait.wait_ms
    return wait.until_ms - state.clock_ms if wait.until_ms > state.clock_ms else None


# -- The TTLs that a lost lease may have had ---------------------------------------------------------------------------


def ttls_in(state: State) -> Iterator[Ttl]:
    """Those of leases and sessions. Ended ones count for one more TTL: their holders may not know yet."""
    ended = chain(state.ended_sessions.values(), state.draining.values())
    yield from ((CLUSTER, each.ttl_ms) for each in state.sessions.values())
    yield from ((CLUSTER, each.ttl_ms) for each in ended if each.ended_ms + each.ttl_ms >= state.clock_ms)
    recent = (each for each in state.ended_leases.values() if each.ended_ms + each.ttl_ms >= state.clock_ms)
    leases: Iterable[Lease | EndedLease] = chain(state.leases.values(), recent)
    for each in leases:
        yield _ttl(each, each.kind or kinds.if_renewed(each.holder, each.ttl_ms, is_promised=bool(each.session_id)))


def ttls_asked(operations: Iterable[Operation]) -> Iterator[Ttl]:
    for each in operations:
        if isinstance(each, AcquireLease):
            yield _ttl(each, kinds.if_renewed(each.holder, each.ttl_ms, is_promised=each.renewed))
        elif isinstance(each, RenewLeases):
            yield _ttl(each, kinds.if_renewed("", each.ttl_ms, is_promised=False))
        elif isinstance(each, OpenSession):
            yield CLUSTER, each.ttl_ms


def longest(ttls: Iterable[Ttl]) -> dict[str, int]:
    found: dict[str, int] = {}
    for name, ttl_ms in ttls:
        if ttl_ms > found.get(name, 0):
            found[name] = ttl_ms
    return found


def longest_ms(waits: dict[str, int]) -> int:
    return max(waits.values(), default=0)


def _ttl(lease: Lease | EndedLease | AcquireLease | RenewLeases, kind: LeaseKind) -> Ttl:
    return CLUSTER if kind is HEARTBEAT else lease.namespace, lease.ttl_ms
