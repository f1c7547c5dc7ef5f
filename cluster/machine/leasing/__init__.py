"""Decides who gets a lease or session, how long it lasts, and how it ends.

This folder tells `resources` and `holders` what has happened, and they decide what follows.

Invariants (I1):
- A lease expires only in a sweep. Until then it can be renewed, even after its deadline. Afterwards a renewal is
  refused, and the refusal states when and why the lease ended, if that is still on record.
- An operation that was delayed in transit never undoes anything that was acknowledged in the meantime. This applies to
  a renewal with a shorter TTL, and (with a tolerance of `ENTRY_LAG_MS`) to the release of all of a holder's leases.
- When a session ends, all reads and writes immediately treat its leases as ended. Each batch removes only a limited
  number of them, so a session with a hundred thousand leases does not stall the cluster.

Files, from the top:
- `requests` applies a retried request only once, and refuses one that is too old.
- `acquiring`, `releasing`, `renewing` and `sessions` apply the clients' operations.
- `target_keeps` keeps a target without a lease, and `copies` records that a holder has saved a copy of one.
- `lease_ends` ends a lease, for any reason.
- `views` shows leases and sessions as clients see them, and `queries` offers that to the node.
- `comebacks` and `admissions` say who may exceed the limits: a holder that has lost a lease, and a ticket's receiver.

The stored records are in `records`, in `leases.py`, `sessions.py`, `requests.py` and `comebacks.py`.
"""

from garbagetruck.cluster.machine.leasing.acquiring import acquire
from garbagetruck.cluster.machine.leasing.comebacks import NO_ROOM
from garbagetruck.cluster.machine.leasing.copies import note_copy
from garbagetruck.cluster.machine.leasing.lease_ends import end_lease, remove_lease, remove_leases_of_forgotten
from garbagetruck.cluster.machine.leasing.queries import LeaseQueries
from garbagetruck.cluster.machine.leasing.releasing import release, release_holder
from garbagetruck.cluster.machine.leasing.renewing import renew
from garbagetruck.cluster.machine.leasing.requests import apply_once, check_operation_age, evict_requests
from garbagetruck.cluster.machine.leasing.sessions import (
    close_session,
    end_leases_of_ended_sessions,
    end_session,
    open_session,
    renew_sessions,
)
from garbagetruck.cluster.machine.leasing.target_keeps import keep_target
from garbagetruck.cluster.machine.leasing.views import (
    build_lease_not_found_refusal,
    lease_deadline_ms,
    view_ended_lease,
    view_lease,
    view_session,
)

__all__ = [
    # A client's operation arrives.
    "check_operation_age",
    "apply_once",
    # A client works with leases.
    "acquire",
    "renew",
    "release",
    "release_holder",
    "keep_target",
    "note_copy",
    # A client works with sessions.
    "open_session",
    "renew_sessions",
    "close_session",
    # The sweep runs.
    "end_lease",
    "end_session",
    "end_leases_of_ended_sessions",
    "evict_requests",
    # A resource is forgotten or erased with its leases.
    "remove_lease",
    "remove_leases_of_forgotten",
    # A lease or session is shown.
    "view_lease",
    "view_ended_lease",
    "view_session",
    "lease_deadline_ms",
    # The node asks.
    "LeaseQueries",
    "NO_ROOM",
    "build_lease_not_found_refusal",
]
