"""When will a resource be cleaned if nobody touches it again, and why then?

The answer is derived from the obstacles whenever it is asked for. So every list and page gives the same one, and it
follows each change of a lease, a hold or a setting. It cannot foresee a brake that has not engaged, or a handler's
answer.
"""

from msgspec.structs import replace

from garbagetruck.base.durations import format_duration
from garbagetruck.base.kinds import HEARTBEAT, TICKET
from garbagetruck.base.waits import PASSING, EndedBy, Wait
from garbagetruck.cluster.machine import kinds, obstacles, overdue, resources
from garbagetruck.cluster.machine.leases import lease_deadline_ms
from garbagetruck.cluster.machine.model import LIVE, LeaseEnds, Resource
from garbagetruck.cluster.machine.obstacles import Obstacle
from garbagetruck.cluster.machine.state import State


def expected_end(state: State, resource: Resource, of_node: Obstacle | None = None) -> Obstacle:
    """The first obstacle that does not end by itself, or else the one that ends last.

    `of_node`: one that the state does not know, such as a missing worker.
    """
    if resource.claim is not None and not resource.holds and resource.key not in state.pending_verdicts.rows:
        return Obstacle(Wait.CLAIM, "it is being cleaned", max(1, resource.due_ms))
    is_live = resource.state is LIVE
    # A lease that nobody touches expires, so the brakes will apply.
    found = obstacles.of(state, replace(resource, ends=None) if is_live else resource, sweep_behind=False)
    ahead = [each for each in (*found, of_node) if each is not None and each.kind not in PASSING]
    if is_live:
        ahead.append(end_by_leases(state, resource))
    ahead = [each for each in ahead if each.kind.ended_by is not EndedBy.HANDLER] or ahead  # it may recover first
    if lasting := next((each for each in ahead if not each.ends_ms), None):
        return Obstacle(lasting.kind, lasting.description, advice=lasting.advice)
    due = Obstacle(Wait.DUE, "it waits for its turn", max(1, resource.due_ms))
    last = max(ahead, key=lambda each: each.until_ms, default=due)
    if last.kind is Wait.HOLD:
        return Obstacle(Wait.HOLD, _then_grace(state, resource, "its hold ends"), last.until_ms)
    return last


def end_by_leases(state: State, resource: Resource) -> Obstacle:
    """The end of the last lease of a live resource, and of the grace after it."""
    leases = (state.leases.rows[each] for each in resource.leases)
    ends = ((lease_deadline_ms(state, each) or state.clock_ms, each) for each in leases)
    deadline_ms, last = max(ends, key=lambda each: each[0])
    if (of_lease := kinds.of(state, last)) is TICKET:
        kind = Wait.TICKET
        event = Wait.TICKET.words
    elif silence := overdue.silence_of(state, last.session_id):
        kind = Wait.SILENT
        event = f"the wait for the silent holder {last.holder} ends"
        deadline_ms = silence.until_ms
    elif of_lease is HEARTBEAT:
        kind = Wait.LEASE
        event = f"{last.holder} stops renewing its lease"
    else:
        kind = Wait.TIMER
        event = f"the timer of {last.holder} ends"
    return Obstacle(
        kind, _then_grace(state, resource, event), resources.grace_ends_ms(state, resource, deadline_ms + 1)
    )


def _then_grace(state: State, resource: Resource, event: str) -> str:
    grace_ms = 0 if resource.grace_ended else state.grace_ms(resource)
    if grace_ms and resource.is_scratch and (short_ms := state.grace_ms(if_released(resource))) != grace_ms:
        return f"{event}, then {format_duration(grace_ms)} of grace; after a release it is {format_duration(short_ms)}"
    return f"{event}, then {format_duration(grace_ms)} of grace" if grace_ms else event


def if_released(resource: Resource) -> Resource:
    """For asking what its grace would be then: finished scratch has its own."""
    return replace(resource, leases=(), ends=resource.ends or LeaseEnds(""))
