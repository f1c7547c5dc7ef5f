"""Leases, sessions and resources."""

from garbagetruck.cluster.machine.leasing.acquiring import acquire
from garbagetruck.cluster.machine.leasing.admissions import ticket_admits
from garbagetruck.cluster.machine.leasing.comebacks import (
    NO_ROOM,
    find_expired_lease_id,
    is_too_late_to_reacquire,
    may_open_replacement_session,
)
from garbagetruck.cluster.machine.leasing.lease_ends import end_lease, remove_lease
from garbagetruck.cluster.machine.leasing.releasing import release, release_holder
from garbagetruck.cluster.machine.leasing.renewing import renew
from garbagetruck.cluster.machine.leasing.requests import apply_once, check_operation_age, evict, find_first_outcome
from garbagetruck.cluster.machine.leasing.sessions import (
    close_session,
    end_leases_of_ended_sessions,
    end_session,
    open_session,
    renew_sessions,
)
from garbagetruck.cluster.machine.leasing.target_keeps import keep_target, was_keep_lost_in_restore
from garbagetruck.cluster.machine.leasing.views import (
    build_ended_lease_from_session,
    build_lease_not_found_refusal,
    find_lease,
    find_session,
    has_session_ended,
    lease_deadline_ms,
    view_ended_lease,
    view_lease,
    view_session,
)

__all__ = [
    "NO_ROOM",
    "acquire",
    "apply_once",
    "build_ended_lease_from_session",
    "build_lease_not_found_refusal",
    "check_operation_age",
    "close_session",
    "end_lease",
    "end_leases_of_ended_sessions",
    "end_session",
    "evict",
    "find_expired_lease_id",
    "find_first_outcome",
    "find_lease",
    "find_session",
    "has_session_ended",
    "is_too_late_to_reacquire",
    "keep_target",
    "lease_deadline_ms",
    "may_open_replacement_session",
    "open_session",
    "release",
    "release_holder",
    "remove_lease",
    "renew",
    "renew_sessions",
    "ticket_admits",
    "view_ended_lease",
    "view_lease",
    "view_session",
    "was_keep_lost_in_restore",
]
