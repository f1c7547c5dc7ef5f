"""Decides what it means when a holder stops renewing: a missed heartbeat does not prove that it is dead (I12, I18).

Invariant: these rules only put a deletion off. They prolong a session, place a hold, stop cleanups, or make a handler
look at the file first.

Files, from the top:
- `overdue`: the holder may only be suspended or cut off, so its session outlives its TTL.
- `lockouts`: the cluster itself may have refused the renewal, so the resource gets a hold.
- `witnesses`: the file may be in use without a lease, so the handler checks for a lock and for recent writes.
- `brakes`: many holders are missing at once, so cleanups pause. That folder has a first page of its own.
- `streams`: a session's stream was closed in time, so its holder has exited, and nobody waits for it.
- `queries` answers the node's questions.

A holder that returns after its lease has expired is the subject of `leasing/comebacks.py`. The stored records are in
`records/sessions.py` and `records/lockouts.py`.
"""

from garbagetruck.cluster.machine.holders import brakes, lockouts, overdue, streams, witnesses
from garbagetruck.cluster.machine.holders.lockouts import (
    AUTHORITY_MISSING,
    note_refusal,
    on_call_accepted,
    on_holder_displaced,
    on_lease_removed,
    on_resource_kept,
    on_resource_registered,
)
from garbagetruck.cluster.machine.holders.overdue import (
    Silence,
    Spared,
    build_silent_close_refusal,
    cap_deadlines_at_ttl,
    extend_for_silence_wait,
    find_silence,
    group_by_host,
    list_silences,
    promised_deadline_ms,
    promised_remaining_ms,
    refuse_unless_silent,
    renew_by_stream,
)
from garbagetruck.cluster.machine.holders.queries import HolderQueries
from garbagetruck.cluster.machine.holders.streams import ON_TIME_MS_MAX, on_stream_opened, record_stream_closed
from garbagetruck.cluster.machine.holders.witnesses import PAUSE_MS_PER_LOCK, on_resource_leased_again
from garbagetruck.cluster.machine.records import Lease, Session
from garbagetruck.cluster.machine.records.operations import Caller
from garbagetruck.cluster.machine.state import State

__all__ = [
    # A lease is acquired, is renewed, or ends.
    "on_lease_acquired",
    "on_call_accepted",
    "before_lease_expires",
    "on_lease_removed",
    # A session is opened, is renewed, or ends.
    "on_session_opened",
    "before_session_is_renewed",
    "on_session_ended",
    "on_session_archived",
    # A session's stream opens, stands in for a heartbeat, or closes.
    "on_stream_opened",
    "renew_by_stream",
    "record_stream_closed",
    "ON_TIME_MS_MAX",
    # A session's deadline passes, or the silence wait is shortened.
    "extend_for_silence_wait",
    "cap_deadlines_at_ttl",
    # An operator closes a silent session.
    "refuse_unless_silent",
    "build_silent_close_refusal",
    "Spared",
    # Access control refuses a call, or a holder finds its target taken.
    "note_refusal",
    "on_holder_displaced",
    "AUTHORITY_MISSING",
    # A resource is registered, leased again, kept, or found locked.
    "on_resource_registered",
    "on_resource_leased_again",
    "on_resource_kept",
    "PAUSE_MS_PER_LOCK",
    # Any rule asks about a silent session.
    "promised_deadline_ms",
    "promised_remaining_ms",
    "find_silence",
    "list_silences",
    # The node asks.
    "HolderQueries",
    "Silence",
    "group_by_host",
]


def on_lease_acquired(state: State, lease: Lease, caller: Caller | None) -> None:
    """Record that the holder of a new lease is alive, and when its certificate expires."""
    if caller is not None and not lease.session_id:
        lockouts.on_call_accepted(state, lease.id, caller)
    brakes.on_holder_returned(state, lease.namespace, lease.holder)


def before_lease_expires(state: State, lease: Lease, *, is_heartbeat: bool) -> None:
    """Protect the lease's resource in case its holder was locked out, or has left a child process that still writes."""
    if state.lockouts.rows:
        lockouts.hold_if_locked_out(state, lease)
    if is_heartbeat:
        witnesses.record_holder_death(state, lease)


def on_session_opened(state: State, session: Session, caller: Caller | None) -> None:
    """Record that the holder of a new session is alive and will renew, and when its certificate expires."""
    lockouts.on_call_accepted(state, lockouts.session_key(session.id), caller)
    if state.features.renewers:
        state.record_renewer(session.namespace, session.holder)
    brakes.on_holder_returned(state, session.namespace, session.holder)


def before_session_is_renewed(state: State, session: Session, caller: Caller | None, deadline_ms: int) -> None:
    """Record a heartbeat that lasts until `deadline_ms`: the holder is neither locked out, nor missing, nor overdue."""
    if state.lockouts.rows or (caller is not None and caller.expires_unix_ms):
        lockouts.on_call_accepted(state, lockouts.session_key(session.id), caller)
    is_brake_waiting = brakes.is_waiting_for_holders(state, session.namespace)
    brakes.on_holder_renewed(state, session.namespace, session.holder, is_brake_waiting=is_brake_waiting)
    if session.id in state.streams.rows:
        streams.record_if_heartbeat_late(state, session)
    if session.id in state.overdue.rows:
        overdue.record_heartbeat(state, session, deadline_ms)


def on_session_ended(state: State, session: Session, heard_ms: int) -> None:
    """Store what will be needed when the leases of this session end. `heard_ms` is the time of its last heartbeat."""
    lockouts.record_refusal_at_session_end(state, session, heard_ms)
    streams.record_session_end(state, session, heard_ms)


def on_session_archived(state: State, session_id: str) -> None:
    """Remove the records about an ended session that has no lease left."""
    state.streams.discard(session_id)
    state.lockouts.discard(lockouts.session_key(session_id))
