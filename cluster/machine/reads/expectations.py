"""Predicts when a resource will be cleaned if no client renews or changes it again, and gives the reason for that time.

The prediction is computed on demand from the resource's obstacles. So all listings and pages agree, and they reflect
every change of a lease, a hold or a setting. The prediction cannot account for a brake that has not engaged yet, or for
a handler's response.
"""

from msgspec.structs import replace

from garbagetruck.base.durations import format_duration
from garbagetruck.base.kinds import HEARTBEAT, TICKET
from garbagetruck.base.waits import PASSING, EndedBy, Wait
from garbagetruck.cluster.machine import cleaning, holders, leasing, resources
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.records import LIVE, LeaseEnds, Resource
from garbagetruck.cluster.machine.state import State, kinds
from garbagetruck.cluster.machine.state.reader import StateReader


def expected_end(state: State, resource: Resource, of_node: Obstacle | None = None) -> Obstacle:
    """Return the obstacle that determines when the resource will be cleaned.

    The result is the first obstacle that has no end time. If all have one, it is the obstacle that ends last. The kinds
    of obstacle in `PASSING` are ignored. `of_node` is an additional obstacle that only this node knows about, such as a
    missing worker.

    If the cleanup is already running, its claim is returned instead. This does not apply if the resource has a hold, or
    if an operator's decision on the cleanup is waiting to be applied.
    """
    if resource.claim is not None and not resource.holds and resource.key not in state.pending_verdicts.rows:
        return Obstacle(Wait.CLAIM, "it is being cleaned", max(1, resource.due_ms))
    is_live = resource.state is LIVE
    # Assume that the remaining leases will expire rather than be released. Brakes apply after an expiry, and clearing
    # `ends` (the record of how leases have ended) makes them apply here too.
    predicted = replace(resource, ends=None) if is_live else resource
    found = list(cleaning.find_obstacles(state, predicted, sweep_behind=False))
    relevant = [each for each in (*found, of_node) if each is not None and each.kind not in PASSING]
    if is_live:
        relevant.append(expected_end_from_leases(state, resource))
    elif resources.is_erasure_delayed(state, resource):
        relevant += [each for each in found if each.kind is Wait.LEASE]
    # Ignore an unavailable handler if it may recover before another obstacle ends. A backoff is too short for that.
    others = [each for each in relevant if each.kind.row.ended_by is not EndedBy.HANDLER]
    if any(each.kind is not Wait.BACKOFF for each in others):
        relevant = others
    if open_ended := next((each for each in relevant if not each.ends_ms), None):
        return Obstacle(open_ended.kind, open_ended.description, advice=open_ended.advice)
    if not relevant and _was_locked_at_last_check(state, resource):
        return Obstacle(Wait.NOT_YET, state.answers[resource.key].because)
    due = Obstacle(Wait.DUE, "it waits for its turn", max(1, resource.due_ms))
    last = max(relevant, key=lambda each: each.ends_ms, default=due)
    if last.grace_ends_ms:
        return Obstacle(last.kind, _describe_with_grace(state, resource, "its hold ends"), last.grace_ends_ms)
    if last.kind is Wait.GRACE and resource.lost_a_lease and not resource.grace_ended:
        return Obstacle(last.kind, last.description + _describe_possible_lock(resource), last.until_ms)
    return last


def expected_end_from_leases(state: State, resource: Resource) -> Obstacle:
    """Return an obstacle that lasts until the resource's last lease expires and the following grace period ends."""
    leases = (state.leases.rows[each] for each in resource.leases)
    ends = ((leasing.lease_deadline_ms(state, each) or state.clock_ms, each) for each in leases)
    deadline_ms, last = max(ends, key=lambda each: each[0])
    lease_kind = kinds.kind_of(state, last)
    if lease_kind is TICKET:
        kind = Wait.TICKET
        event = "its ticket ends"
    elif silence := holders.find_silence(state, last.session_id):
        kind = Wait.SILENT
        event = f"the wait for the silent holder {last.holder} ends"
        deadline_ms = silence.until_ms
    elif lease_kind is HEARTBEAT:
        kind = Wait.LEASE
        event = f"{last.holder} stops renewing its lease"
    else:
        kind = Wait.TIMER
        event = f"the timer lease of {last.holder} runs out"
    description = _describe_with_grace(state, resource, event)
    if kind is Wait.SILENT:
        description += _describe_possible_lock(resource)
    return Obstacle(kind, description, resources.grace_ends_ms(state, resource, deadline_ms + 1))


def _was_locked_at_last_check(state: State, resource: Resource) -> bool:
    """Return True if the handler's last answer was a lock, which no operator has overruled since."""
    answer = state.answers.get(resource.key)
    is_overruled = resource.grace_ended and not resource.erasure_id
    return answer is not None and answer.is_locked and not is_overruled


def _describe_possible_lock(resource: Resource) -> str:
    """Return a clause, with its semicolon, for a resource whose holder may only be stopped, or "" if it has no lock.

    The handler looks for a lock only once the cleanup is due, so no earlier prediction can know of one.
    """
    is_file = resource.cleanup is not None and resource.cleanup.target.startswith("file:")
    return "; if a stopped program has locked the file, it stays until that program ends" if is_file else ""


def _describe_with_grace(state: State, resource: Resource, event: str) -> str:
    """Return the description `event`, followed by the length of the resource's grace period if it has one."""
    grace_ms = 0 if resource.grace_ended else state.grace_ms(resource)
    if not grace_ms:
        return event
    description = f"{event}, then {format_duration(grace_ms)} of grace"
    if resource.is_scratch:
        released_grace_ms = state.grace_ms(copy_as_if_released(resource))
        if released_grace_ms != grace_ms:
            return f"{description}; after a release the grace is {format_duration(released_grace_ms)}"
    return description


def copy_as_if_released(resource: Resource) -> Resource:
    """Return a copy of the resource as if all of its current leases had been released.

    Use the copy to compute the grace period, which can be shorter for a temporary file that its creator has released.
    """
    return replace(resource, leases=(), ends=resource.ends or LeaseEnds(""))


class ExpectationQueries(StateReader):
    """The questions of when a resource will be cleaned."""

    def expected_end(self, resource: Resource, of_node: Obstacle | None = None) -> Obstacle:
        """Return the obstacle that decides when the resource will be cleaned.

        The result assumes that nobody touches the resource again. `of_node` is an additional obstacle that only this
        node knows about, such as a missing worker.
        """
        return expected_end(self._state, resource, of_node)

    def expected_end_from_leases(self, resource: Resource) -> Obstacle:
        """Return an obstacle that lasts until a live resource's last lease and grace end."""
        return expected_end_from_leases(self._state, resource)
