"""Determines whether a lease is a heartbeat, a timer or a ticket, and how a renewal changes that kind.

A *heartbeat* is renewed regularly, a *timer* is meant to expire, and a *ticket* passes a file to another program.

- A lease that has a session, or that its holder promised to renew, is always a heartbeat. A ticket stays a ticket.
- Any other lease starts as a timer. It is a heartbeat as long as its latest renewal had a TTL of at most one hour.
- The brakes count every lease that was renewed, or that its holder promised to renew, whatever its TTL. They never
  count a ticket. They also count a short timer if its holder has renewed timers before, because the holder may be
  disconnected before the first renewal.

A lease that an older version created has no stored kind. `_infer_kind_and_renewal` computes one whenever the lease is
read, and the next renewal or a restore stores the result. These leases are not converted all at once, because rewriting
millions of leases in one log entry would block the cluster for seconds.
"""

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, TICKET, TIMER, LeaseKind, infer_older_lease_kind, kind_after_renewal
from garbagetruck.cluster.machine.records import UNRENEWED, EndedLease, Lease, Marked, Renewal
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.state.state import State

_PROMISED = Renewal.PROMISED


def kind_for_new_lease(state: State, operation: AcquireLease) -> tuple[LeaseKind, Renewal]:
    """Return the kind and the renewal status of the lease that this acquire creates."""
    if operation.session_id or operation.renewed:
        return HEARTBEAT, _PROMISED
    # A node that is still at an older feature level does not set `is_ticket`. Its tickets are recognised by the holder
    # name that is reserved for tickets.
    kind = TICKET if operation.is_ticket else _infer_legacy_kind(state, operation, is_promised=False)
    holder_renews_timers = (operation.namespace, operation.holder) in state.timer_renewers.rows
    if holder_renews_timers and kind_after_renewal(operation.ttl_ms) is HEARTBEAT:
        return kind, Renewal.SEEN
    return kind, UNRENEWED


def kind_of(state: State, lease: Lease) -> LeaseKind:
    """Return the lease's kind. If the lease was created before kinds were stored, infer the kind."""
    return lease.kind or _infer_kind_and_renewal(state, lease)[0]


def kind_of_ended_lease(state: State, ended: EndedLease) -> LeaseKind | None:
    """Return the kind of an ended lease, or None if an older version did not record whether the lease was renewed."""
    kind = ended.kind or _infer_legacy_kind(state, ended, is_promised=bool(ended.session_id))
    return None if kind is TIMER and ended.kind is None else kind


def infer_kind_if_renewed(holder: str, ttl_ms: int, *, is_promised: bool) -> LeaseKind:
    """Infer the kind of a lease that has no stored kind, assuming that the lease was renewed."""
    return infer_older_lease_kind(holder, ttl_ms, is_promised=is_promised, was_renewed=True)


def is_unrenewed(state: State, lease: Lease) -> bool:
    """Return True if the lease is a ticket, or was never renewed and its holder is not expected to renew it.

    Older versions recorded renewals per holder and not per lease. For a lease from such a version, the holder's record
    is used.
    """
    if lease.renewal:
        return lease.renewal is UNRENEWED
    if lease.session_id or not state.features.renewers:
        return False
    is_ticket = _infer_legacy_kind(state, lease, is_promised=False) is TICKET
    return is_ticket or lease.holder not in state.renewers.get(lease.namespace, ())


def update_kind_on_renewal(state: State, lease: Lease, ttl_ms: int) -> Lease:
    """Update the kind of a lease without a session that is being renewed with `ttl_ms`, and return the lease.

    The caller must update the deadline.
    """
    kind, renewal = (lease.kind, lease.renewal) if lease.kind else _infer_kind_and_renewal(state, lease)
    if kind is not TICKET and renewal is not _PROMISED:
        kind = kind_after_renewal(ttl_ms)
        renewal = Renewal.SEEN
        key = (lease.namespace, lease.holder)
        if kind is HEARTBEAT and key not in state.timer_renewers.rows:
            state.timer_renewers.put(key, Marked(*key))
    return _store_kind(state, lease, kind, renewal)


def store_kinds_of_legacy_leases(state: State) -> None:
    """Infer and store the kind of every lease that has no session, and was created before kinds were stored.

    Call this before a restore extends the deadlines, because afterwards every such lease would appear to be renewed.
    """
    for lease_id in [each.id for each in state.leases.values() if not each.kind and not each.session_id]:
        _store_kind(state, state.leases[lease_id], *_infer_kind_and_renewal(state, state.leases[lease_id]))


def _store_kind(state: State, lease: Lease, kind: LeaseKind, renewal: Renewal) -> Lease:
    """Store the lease's kind and renewal status if they have changed, and return the lease."""
    if kind is not lease.kind or renewal is not lease.renewal:
        lease = replace(lease, kind=kind, renewal=renewal)
        state.replace_lease(lease)
    return lease


def _infer_kind_and_renewal(state: State, lease: Lease) -> tuple[LeaseKind, Renewal]:
    """Infer the kind and the renewal status of a lease that was created before the cluster stored these values."""
    if is_unrenewed(state, lease):
        return _infer_legacy_kind(state, lease, is_promised=False), UNRENEWED
    if lease.session_id or lease.token == state.resources[lease.namespace, lease.resource].renewed_token:
        return HEARTBEAT, _PROMISED
    was_renewed = lease.deadline_ms > lease.created_ms + lease.ttl_ms
    return _infer_legacy_kind(state, lease, is_promised=False, was_renewed=was_renewed), Renewal.SEEN


def _infer_legacy_kind(
    state: State, lease: Lease | EndedLease | AcquireLease, *, is_promised: bool, was_renewed: bool = False
) -> LeaseKind:
    # Tickets are recognised by a reserved holder name. Until the cluster supports tickets, any client may use that
    # name, so it is ignored.
    holder = lease.holder if state.features.tickets else ""
    return infer_older_lease_kind(holder, lease.ttl_ms, is_promised=is_promised, was_renewed=was_renewed)
