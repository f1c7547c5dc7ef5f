"""Tracks hosts that have no connected worker, and discards their resources under `when_absent = "discard"`.

The state records when each host became absent, so that neither an election nor a restart resets the wait. The leader
maintains these records and proposes each discard: see `cleanup/workers/absences.py`.

A discard deletes nothing, and the cleanup ends as *abandoned* (I13). Like `cleanup discard --host`, a discard ends
timer and ticket leases. It skips resources that have a hold, are being erased, are still being renewed, or also have a
cleanup elsewhere.

No operator has checked the host before such an automatic discard. So anything that stops a namespace's cleanups also
delays the discard: for example a pause, a brake, or the need for an operator's approval after a restore.
"""

from garbagetruck.base.kinds import HEARTBEAT
from garbagetruck.cluster.machine.cleaning import forgetting, stopping
from garbagetruck.cluster.machine.records import AbsentHost, HostKey, Resource
from garbagetruck.cluster.machine.records.endings import were_all_leases_released
from garbagetruck.cluster.machine.records.operations import DiscardAbsent, ForgetResource, NoteAbsentHost
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, Refused, ResourceChanged
from garbagetruck.cluster.machine.state import State, kinds

ACTOR = "when_absent"
"""FORMAT: the name that is recorded as the actor when a resource is discarded automatically.

Events and the history show this name where they would otherwise show an operator's name.
"""


def record_host_absence(state: State, operation: NoteAbsentHost) -> Acknowledged:
    """Record that a host has no connected worker, or remove that record.

    If the host is already recorded as absent, the time since which it has been absent is not changed.
    """
    key = (operation.handler, operation.host)
    if not operation.is_absent:
        state.absent_hosts.discard(key)
    elif key not in state.absent_hosts:
        state.absent_hosts.put(key, AbsentHost(operation.handler, operation.host, state.clock_ms))
    return Acknowledged()


def discard_absent(state: State, operation: DiscardAbsent, resource: Resource) -> ResourceChanged | Refused:
    """Forget a resource of an absent host without cleaning it.

    The conditions are checked again, because they may have changed since the leader proposed the discard.
    """
    if not may_discard(state, resource, operation.absent_ms_max, state.clock_ms):
        return Refused(
            Reason.CLEANUP_NOT_DUE,
            f"resource {resource.name!r} does not meet the conditions for discarding the resources of an absent host",
        )
    forget_operation = ForgetResource(
        entered_ms=state.clock_ms,
        namespace=resource.namespace,
        request_id="",
        actor=ACTOR,
        resource=resource.name,
        generation=operation.generation,
        reason=operation.reason,
        force=True,
    )
    return forgetting.forget(state, forget_operation, resource)


def may_discard(state: State, resource: Resource, absent_ms_max: int, clock_ms: int) -> bool:
    """Return True if the resource may be discarded because its host has no worker.

    The host must have been absent, and the resource unused, for more than `absent_ms_max`. A hold, a running cleanup, a
    lease that is being renewed, or a stop (see `stopping.find_stops`) prevents the discard.
    """
    host = common_handler_and_host(resource)
    if host is None or host not in state.absent_hosts:
        return False
    if resource.holds or resource.erasure_id or resource.claim is not None or not state.will_be_cleaned(resource):
        return False
    if any(kinds.kind_of(state, state.leases[each]) is HEARTBEAT for each in resource.leases):
        return False
    unused_since_ms = max(state.absent_hosts[host].since_ms, _last_used_ms(state, resource))
    has_waited = clock_ms - unused_since_ms > absent_ms_max
    return has_waited and not stopping.find_stops(state, resource)


def common_handler_and_host(resource: Resource) -> HostKey | None:
    """Return the (handler, host) pair if all of the resource's remaining cleanups have the same one, otherwise None."""
    host_keys = {(each.handler, each.host) for each in resource.cleanups_left}
    if len(host_keys) != 1:
        return None
    handler, host = host_keys.pop()
    return (handler, host) if host else None


def _last_used_ms(state: State, resource: Resource) -> int:
    """Return when a program last created, leased or released the resource, which must have no heartbeat lease.

    This time matters when the resources of a host without a worker are discarded. Programs may still run on that host,
    and a ticket that one of them has just created must not be discarded immediately.
    """
    times_ms = [resource.created_ms]
    for lease_id in resource.leases:
        lease = state.leases[lease_id]
        times_ms.append(lease.deadline_ms - lease.ttl_ms)
    if not resource.leases and were_all_leases_released(resource.ends):
        times_ms.append(resource.orphaned_ms)
    return max(times_ms)
