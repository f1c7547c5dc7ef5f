"""A lease's kind: how it is recorded, and how a renewal changes it.

- A lease with a session, or whose holder promised to renew it, is a heartbeat for good. A ticket stays a ticket.
- Any other lease begins as a timer. It is a heartbeat while its latest renewal had a TTL of up to an hour.
- The brakes count every lease that was renewed or promised, whatever its TTL, and never a ticket. They also count a
  short timer of a holder that has renewed its timers before, because it may be cut off before the first renewal.

A lease of an older feature level has no kind. `_migration` gives it one when it is read, and its next renewal or a
restore stores that. To rewrite millions of leases in one entry would stop the cluster for seconds.
"""

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, TICKET, TIMER, LeaseKind, after_renewal, of_older_lease
from garbagetruck.cluster.machine.model import UNRENEWED, EndedLease, Lease, Marked, Renewal
from garbagetruck.cluster.machine.operations import AcquireLease
from garbagetruck.cluster.machine.state import State

_PROMISED = Renewal.PROMISED


def asked_for(state: State, operation: AcquireLease) -> tuple[LeaseKind, Renewal]:
    if operation.session_id or operation.renewed:
        return HEARTBEAT, _PROMISED
    # A node that has not applied the upgrade yet sends a ticket in the older form.
    kind = TICKET if operation.is_ticket else _of_older(state, operation, is_promised=False)
    is_expected = (operation.namespace, operation.holder) in state.timer_renewers.rows
    return kind, Renewal.SEEN if is_expected and after_renewal(operation.ttl_ms) is HEARTBEAT else UNRENEWED


def of(state: State, lease: Lease) -> LeaseKind:
    return lease.kind or _migration(state, lease)[0]


def of_ended(state: State, ended: EndedLease) -> LeaseKind | None:
    """None if an older level recorded it, and so nobody knows whether it was renewed."""
    kind = ended.kind or _of_older(state, ended, is_promised=bool(ended.session_id))
    return None if kind is TIMER and ended.kind is None else kind


def if_renewed(holder: str, ttl_ms: int, *, is_promised: bool) -> LeaseKind:
    """The kind of a lease that has none on record, supposing that it was renewed."""
    return of_older_lease(holder, ttl_ms, is_promised=is_promised, was_renewed=True)


def is_unrenewed(state: State, lease: Lease) -> bool:
    """Whether it was neither renewed nor promised. Older levels recorded that only for its holder."""
    if lease.renewal:
        return lease.renewal is UNRENEWED
    if lease.session_id or not state.features.renewers:
        return False
    is_ticket = _of_older(state, lease, is_promised=False) is TICKET
    return is_ticket or lease.holder not in state.renewers.get(lease.namespace, ())


def note_renewal(state: State, lease: Lease, ttl_ms: int) -> Lease:
    """Record what a renewal with this TTL makes of a lease without a session. Its deadline is left to the caller."""
    kind, renewal = (lease.kind, lease.renewal) if lease.kind else _migration(state, lease)
    if kind is not TICKET and renewal is not _PROMISED:
        kind = after_renewal(ttl_ms)
        renewal = Renewal.SEEN
        if kind is HEARTBEAT and (key := (lease.namespace, lease.holder)) not in state.timer_renewers.rows:
            state.timer_renewers.put(key, Marked(*key))
    return _record(state, lease, kind, renewal)


def migrate_all(state: State) -> None:
    """Call it before a restore moves the deadlines, after which every older lease would seem renewed."""
    for lease_id in [each.id for each in state.leases.values() if not each.kind and not each.session_id]:
        _record(state, state.leases[lease_id], *_migration(state, state.leases[lease_id]))


def _record(state: State, lease: Lease, kind: LeaseKind, renewal: Renewal) -> Lease:
    if kind is not lease.kind or renewal is not lease.renewal:
        lease = replace(lease, kind=kind, renewal=renewal)
        state.replace_lease(lease)
    return lease


def _migration(state: State, lease: Lease) -> tuple[LeaseKind, Renewal]:
    """What to record of a lease that has no kind."""
    if is_unrenewed(state, lease):
        return _of_older(state, lease, is_promised=False), UNRENEWED
    if lease.session_id or lease.token == state.resources[lease.namespace, lease.resource].renewed_token:
        return HEARTBEAT, _PROMISED
    was_renewed = lease.deadline_ms > lease.created_ms + lease.ttl_ms
    return _of_older(state, lease, is_promised=False, was_renewed=was_renewed), Renewal.SEEN


def _of_older(
    state: State, lease: Lease | EndedLease | AcquireLease, *, is_promised: bool, was_renewed: bool = False
) -> LeaseKind:
    holder = lease.holder if state.features.tickets else ""  # before that, no name was reserved
    return of_older_lease(holder, lease.ttl_ms, is_promised=is_promised, was_renewed=was_renewed)
