"""Finds the TTLs that a lease may have had which a restore has lost. They decide how long the quarantine lasts."""

from collections.abc import Iterable, Iterator
from itertools import chain

from garbagetruck.base.kinds import HEARTBEAT, LeaseKind
from garbagetruck.cluster.machine.records import EndedLease, Lease
from garbagetruck.cluster.machine.records.operations import AcquireLease, OpenSession, Operation, RenewLeases
from garbagetruck.cluster.machine.state import State, kinds

CLUSTER = ""
"""The value that is used in place of a namespace's name to mean "all namespaces"."""
Ttl = tuple[str, int]
"""A (namespace, TTL in ms) pair. After a restore, the namespace's cleanups wait for at least that TTL."""


def ttls_in_state(state: State) -> Iterator[Ttl]:
    """Yield the TTL of every lease and session in the state.

    An ended lease or session is included for one more TTL, because its holder may not have noticed the end yet.
    """
    ended = chain(state.ended_sessions.values(), state.draining.values())
    yield from ((CLUSTER, each.ttl_ms) for each in state.sessions.values())
    yield from ((CLUSTER, each.ttl_ms) for each in ended if each.ended_ms + each.ttl_ms >= state.clock_ms)
    recent = (each for each in state.ended_leases.values() if each.ended_ms + each.ttl_ms >= state.clock_ms)
    leases: Iterable[Lease | EndedLease] = chain(state.leases.values(), recent)
    for each in leases:
        kind = each.kind or kinds.infer_kind_if_renewed(each.holder, each.ttl_ms, is_promised=bool(each.session_id))
        yield _namespace_and_ttl_to_wait_for(each, kind)


def ttls_in_operations(operations: Iterable[Operation]) -> Iterator[Ttl]:
    """Yield the TTL that each acquire, lease renewal or new session among these operations requests."""
    for each in operations:
        if isinstance(each, AcquireLease):
            yield _namespace_and_ttl_to_wait_for(
                each, kinds.infer_kind_if_renewed(each.holder, each.ttl_ms, is_promised=each.renewed)
            )
        elif isinstance(each, RenewLeases):
            yield _namespace_and_ttl_to_wait_for(each, kinds.infer_kind_if_renewed("", each.ttl_ms, is_promised=False))
        elif isinstance(each, OpenSession):
            yield CLUSTER, each.ttl_ms


def longest_ttl_by_namespace(ttls: Iterable[Ttl]) -> dict[str, int]:
    """Return the longest TTL for each namespace."""
    found: dict[str, int] = {}
    for name, ttl_ms in ttls:
        if ttl_ms > found.get(name, 0):
            found[name] = ttl_ms
    return found


def longest_wait_ms(waits: dict[str, int]) -> int:
    """Return the longest of the namespaces' waits after a restore, or 0 if there are none."""
    return max(waits.values(), default=0)


def _namespace_and_ttl_to_wait_for(lease: Lease | EndedLease | AcquireLease | RenewLeases, kind: LeaseKind) -> Ttl:
    """Return (namespace, TTL) for a lease, where the namespace is the one that must wait that long after a restore.

    For a heartbeat lease the namespace is `CLUSTER`, because all namespaces must wait for it.
    """
    namespace = CLUSTER if kind is HEARTBEAT else lease.namespace
    return namespace, lease.ttl_ms
