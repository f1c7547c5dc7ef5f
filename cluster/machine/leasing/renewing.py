"""Renews leases. A lease in a session is renewed by renewing its session."""

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, HEARTBEAT_TTL_MS_MAX
from garbagetruck.cluster.machine import erasure_marks, holders
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.leasing import sessions, views
from garbagetruck.cluster.machine.records import Lease
from garbagetruck.cluster.machine.records.operations import Caller, ReleaseHolder, RenewLeases
from garbagetruck.cluster.machine.records.outcomes import LeasesRenewed, Refused
from garbagetruck.cluster.machine.state import State, kinds
from garbagetruck.cluster.machine.state.indexes import TimerKind


def renew(state: State, operation: RenewLeases) -> LeasesRenewed:
    """Renew leases. This is the hottest path, so the loop avoids function calls for each lease without a session."""
    remaining: list[int] = []
    refusals: list[tuple[int, Refused]] = []
    prolonged: dict[str, Lease] = {}
    leases = state.leases.rows
    namespace = operation.namespace
    clock_ms = state.clock_ms
    is_brake_waiting = brakes.is_waiting_for_holders(state, namespace)
    caller = operation.caller
    lockout_records = state.lockouts.rows
    erased = erasure_marks.check_renewals(state, operation) if state.erasures.rows else {}
    has_kinds = state.features.lease_kinds
    certificate_expiry_ms = caller.expires_unix_ms if caller is not None and caller.expires_unix_ms else None
    latest_ttl_ms = 0
    deadline_ms = 0
    holder = ""
    for position, lease_id in enumerate(operation.lease_ids):
        lease = leases.get(lease_id)
        if lease is None or lease.namespace != namespace or lease.session_id or lease_id in erased:
            answer = erased.get(lease_id) or _renew_through_session(state, lease_id, namespace, caller)
            if isinstance(answer, Refused):
                refusals.append((position, answer))
                answer = -1
            remaining.append(answer)
            continue
        ttl_ms = operation.ttl_ms or lease.ttl_ms
        if ttl_ms != latest_ttl_ms:  # leases with the same TTL reuse one `int` object as their deadline
            latest_ttl_ms = ttl_ms
            deadline_ms = clock_ms + ttl_ms
        if deadline_ms < lease.deadline_ms:
            if was_received_before_change(state, operation, lease.deadline_ms - lease.ttl_ms, 0):
                remaining.append(lease.deadline_ms - clock_ms)
                continue
            # The deadline moves earlier, so the existing timer would fire too late.
            state.timers.schedule(deadline_ms + 1, TimerKind.LEASE, lease_id, namespace)
        remaining.append(ttl_ms)
        if (lease.kind is not HEARTBEAT or ttl_ms > HEARTBEAT_TTL_MS_MAX) and has_kinds:
            lease = kinds.update_kind_on_renewal(state, lease, ttl_ms)
        prolonged[lease_id] = replace(lease, ttl_ms=ttl_ms, deadline_ms=deadline_ms)
        # Update the lease's record of when the caller's certificate expires, if that record is out of date. If the
        # caller has no certificate, the lease must have no record at all. A record can also note a refused call. Its
        # expiry is then 0, so it always counts as out of date, and this renewal clears the refusal.
        lockout = lockout_records.get(lease_id)
        recorded_expiry_ms = None if lockout is None else lockout.expires_unix_ms
        if recorded_expiry_ms != certificate_expiry_ms:
            holders.on_call_accepted(state, lease.id, caller)
        if lease.holder != holder:
            holder = lease.holder
            brakes.on_holder_renewed(state, namespace, holder, is_brake_waiting=is_brake_waiting)
    state.leases.prolong(prolonged)
    return LeasesRenewed(tuple(remaining), tuple(refusals))


def was_received_before_change(
    state: State, operation: RenewLeases | ReleaseHolder, applied_ms: int, tolerance_ms: int
) -> bool:
    """Return True if the operation is older than a change that was applied at `applied_ms`.

    The operation counts as older if a node received it more than `tolerance_ms` before that time.
    """
    return state.features.delay_checks and operation.entered_ms + tolerance_ms < applied_ms


def _renew_through_session(state: State, lease_id: str, namespace: str, caller: Caller | None) -> int | Refused:
    """Renew a lease by renewing its session, and return the session's TTL. Return a refusal if the lease has ended."""
    lease = state.leases.get(lease_id)
    session = state.sessions.get(lease.session_id) if lease is not None else None
    if lease is None or lease.namespace != namespace or session is None:
        return views.build_ended_lease_refusal(state, lease_id, namespace)
    return sessions.renew_session(state, session, caller).ttl_ms
