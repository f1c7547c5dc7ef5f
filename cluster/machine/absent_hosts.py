"""Hosts whose worker stays away, and the resources that `when_absent = "discard"` gives up for them.

The state records since when each such host is absent, so that neither an election nor a restart begins its wait again.
The leader keeps these records, and proposes each discard: see `cleanup/workers/absences.py`.

A discard deletes nothing, and ends as *abandoned* (I13). Like `cleanup discard --host`, it ends timers and tickets, and
spares what is held, is still renewed, or has a cleanup elsewhere. No operator has looked at the host, so it also waits
for whatever would stop a cleanup: a pause, a brake, or the doubt after a restore.
"""

from garbagetruck.base.kinds import HEARTBEAT
from garbagetruck.cluster.machine import cleanups, kinds, obstacles
from garbagetruck.cluster.machine.endings import all_released
from garbagetruck.cluster.machine.model import AbsentHost, HostKey, Resource
from garbagetruck.cluster.machine.operations import DiscardAbsent, ForgetResource, NoteAbsentHost
from garbagetruck.cluster.machine.outcomes import Acknowledged, Reason, Refused, ResourceChanged
from garbagetruck.cluster.machine.state import State

ACTOR = "when_absent"
"""FORMAT: stands in place of an operator's name, in events and in the history."""


def note(state: State, operation: NoteAbsentHost) -> Acknowledged:
    """Begin or end a host's absence. One that has already begun keeps its time."""
    key = (operation.handler, operation.host)
    if not operation.is_absent:
        state.absent_hosts.discard(key)
    elif key not in state.absent_hosts:
        state.absent_hosts.put(key, AbsentHost(operation.handler, operation.host, state.clock_ms))
    return Acknowledged()


def discard(state: State, operation: DiscardAbsent, resource: Resource) -> ResourceChanged | Refused:
    """Forget a resource without cleaning it, unless something has come in the way since the leader looked."""
    if not may_discard(state, resource, operation.absent_ms_max, state.clock_ms):
        return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} cannot be given up for its host's absence")
    forgetting = ForgetResource(
        entered_ms=state.clock_ms,
        namespace=resource.namespace,
        request_id="",
        actor=ACTOR,
        resource=resource.name,
        generation=operation.generation,
        reason=operation.reason,
        force=True,
    )
    return cleanups.forget(state, forgetting, resource)


def may_discard(state: State, resource: Resource, absent_ms_max: int, clock_ms: int) -> bool:
    """Whether the resource's host has been absent for `absent_ms_max`, and nothing speaks against giving it up."""
    host = only_host(resource)
    if host is None or host not in state.absent_hosts:
        return False
    if resource.holds or resource.claim is not None or not state.will_be_cleaned(resource):
        return False
    if any(kinds.of(state, state.leases[each]) is HEARTBEAT for each in resource.leases):
        return False
    quiet_since_ms = max(state.absent_hosts[host].since_ms, _last_used_ms(state, resource))
    has_waited = clock_ms - quiet_since_ms > absent_ms_max
    return has_waited and not obstacles.stops_of(state, resource)


def only_host(resource: Resource) -> HostKey | None:
    """The handler and the host of the resource's remaining cleanups. None unless all of them have the same."""
    places = {(each.handler, each.host) for each in resource.cleanups_left}
    if len(places) != 1:
        return None
    handler, host = places.pop()
    return (handler, host) if host else None


def _last_used_ms(state: State, resource: Resource) -> int:
    """When a program last created, leased or released a resource that has no heartbeat.

    Programs may run on a host whose worker is down. A ticket that one of them has just made must not end at once.
    """
    times_ms = [resource.created_ms]
    for lease_id in resource.leases:
        lease = state.leases[lease_id]
        times_ms.append(lease.deadline_ms - lease.ttl_ms)
    if not resource.leases and all_released(resource.ends):
        times_ms.append(resource.orphaned_ms)
    return max(times_ms)
