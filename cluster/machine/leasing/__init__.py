"""Leases, sessions and resources."""

from garbagetruck.cluster.machine.leasing.acquiring import acquire
from garbagetruck.cluster.machine.leasing.comebacks import NO_ROOM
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
    "LeaseQueries",
    "NO_ROOM",
    "acquire",
    "apply_once",
    "build_lease_not_found_refusal",
    "check_operation_age",
    "close_session",
    "end_lease",
    "end_leases_of_ended_sessions",
    "end_session",
    "evict_requests",
    "keep_target",
    "lease_deadline_ms",
    "open_session",
    "release",
    "release_holder",
    "remove_lease",
    "remove_leases_of_forgotten",
    "renew",
    "renew_sessions",
    "view_ended_lease",
    "view_lease",
    "view_session",
]
