"""Describes the *obstacles* to a cleanup: all reasons why a resource may not be cleaned now.

Previews and `explain` show them. They follow the rules by which `claims` refuses a claim. Nothing here changes the
state.

Callers pass `backlog.blocks_all_claims` in as `sweep_behind`.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.kinds import HEARTBEAT
from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import IN_USE_RISK, PASSING, EndedBy, Wait
from garbagetruck.cluster.machine import holders, keeping, leasing, lost_writes, resources, targets
from garbagetruck.cluster.machine.cleaning import stopping
from garbagetruck.cluster.machine.cleaning.stopping import IN_DOUBT_MESSAGE
from garbagetruck.cluster.machine.erasure_marks import CANCEL_COMMAND, ERASE_COMMAND
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import (
    REFUSAL_HOLDS,
    AnswerKind,
    Cause,
    Hold,
    Lease,
    Resource,
    ResourceState,
    Revival,
    sentences,
)
from garbagetruck.cluster.machine.records.outcomes import UNKEEP
from garbagetruck.cluster.machine.state import State, kinds

CLEANUP_NOW_COMMAND = "cleanup now"
"""The command that deletes a resource's target even though a program still has it locked."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """One reason why a resource is not cleaned now."""

    kind: Wait
    description: str
    until_ms: int = 0
    """The cluster time at which the obstacle ends by itself, or 0 if it does not."""
    advice: tuple[str, ...] = ()
    """The commands that the description recommends."""
    grace_ends_ms: int = 0
    """When the grace that follows the obstacle ends, or 0 if none follows."""

    @property
    def ends_ms(self) -> int:
        """When the cleanup may start as far as this obstacle goes, or 0 if that is unknown.

        The result is 0 if the cleanup waits for the handler's backend, because `until_ms` is then only the time of the
        next poll.
        """
        if self.kind.row.ended_by is EndedBy.BACKEND:
            return 0
        return self.grace_ends_ms or self.until_ms


def find_obstacles(state: State, resource: Resource, *, sweep_behind: bool) -> Iterator[Obstacle]:
    """Yield every obstacle that keeps the resource from being cleaned now, starting with those from its own state."""
    yield from _find_lifecycle_obstacles(state, resource, sweep_behind=sweep_behind)
    yield from _find_external_obstacles(state, resource)
    late_until_ms = targets.late_attempts_end_ms(state, resource)
    # Whoever placed a hold assumes that the target is safe, so warn of earlier attempts that may still delete it.
    if resource.holds and late_until_ms:
        yield Obstacle(
            Wait.STRAGGLER,
            "an attempt from before the hold has failed, but its delete request may still take effect",
            late_until_ms,
        )
    elif resource.holds and resource.claim is not None:
        why = "a batch of rows from before the hold may still commit"
        yield Obstacle(Wait.STRAGGLER, why, resource.claim.deadline_ms)


def explain_obstacles(state: State, resource: Resource, *, sweep_behind: bool) -> Iterator[Obstacle]:
    """Yield the resource's obstacles, and add to each engaged brake's description how many holders it waits for.

    Counting those holders is too slow to do for every row of a list, so lists use `find_obstacles` instead.
    """
    for each in find_obstacles(state, resource, sweep_behind=sweep_behind):
        scope = {Wait.BRAKE: resource.namespace, Wait.FLEET_BRAKE: brakes.FLEET}.get(each.kind)
        clause = "" if scope is None else brakes.count_missing(state, scope).reason_suffix
        yield replace(each, description=each.description + clause)


def first_lasting_obstacle(state: State, resource: Resource, until_ms: int) -> Obstacle | None:
    """Return the first obstacle that would still block the resource's cleanup after `until_ms`, or None."""
    found = find_obstacles(state, resource, sweep_behind=False)  # Previews ignore any backlog of expiries.
    for obstacle in found:
        ends_in_time = 0 < obstacle.ends_ms <= until_ms
        is_reader = obstacle.kind is Wait.LEASE and resource.state is not ResourceState.LIVE  # It delays an erasure.
        if is_reader or (obstacle.kind not in PASSING and not ends_in_time):
            return obstacle
    return None


def postponed_until_ms(state: State, resource: Resource, until_ms: int) -> int:
    """Return when the resource's last hold, brake or similar wait ends, counting only those that end by `until_ms`.

    Return 0 if there is none.
    """
    return max(
        (each.ends_ms for each in _find_external_obstacles(state, resource) if each.ends_ms <= until_ms), default=0
    )


def _find_external_obstacles(state: State, resource: Resource) -> Iterator[Obstacle]:
    """Yield the obstacles that are not part of the resource's life cycle, such as keeps, holds, pauses and breakers."""
    kept = state.kept.get(resource.key)
    if kept is not None:
        yield Obstacle(Wait.KEPT, f"{kept.holder} made it permanent: it is never cleaned")
    elif (state.keeps.rows or state.blocked.rows) and not resource.erasure_id:
        yield from _find_keep_obstacles(state, resource)
    for hold in resource.holds:
        yield _build_hold_obstacle(state, resource, hold)
    if resources.is_erasure_delayed(state, resource):
        why = "a program, perhaps of another namespace, has a `use` block open on it, or went silent in one"
        yield Obstacle(Wait.LEASE, f"{why}; its lease is on a resource `reading/…`, and `status` names a silent holder")
    if resource.only_protects:
        return
    if state.guests:
        yield from _find_holds_of_guests(state, resource)
    yield from _find_namespace_wide_obstacles(state, resource)
    if resource.cleanup is not None and resource.cleanup.handler in state.breakers:
        why = f"the breaker of handler {resource.cleanup.handler!r} is open, because its attempts keep failing"
        yield Obstacle(Wait.BREAKER, why)


def _find_holds_of_guests(state: State, resource: Resource) -> Iterator[Obstacle]:
    """Yield an obstacle for each guest that holds a target of the resource. It names nothing of that other tenant."""
    for cleanup in resource.cleanups_left:
        for guest in resources.list_holding(state, cleanup.target):
            if guest.key != resource.key:
                ends = [dict(guest.hold_ends).get(hold.id, 0) for hold in guest.holds]
                why = "another resource, which may be in another namespace, has a hold on its file"
                yield Obstacle(Wait.HOLD, why, max(ends) if all(ends) else 0)


def _build_hold_obstacle(state: State, resource: Resource, hold: Hold) -> Obstacle:
    """Return the obstacle that describes a hold."""
    kind = Wait.HOLDER_REFUSED if hold.id in REFUSAL_HOLDS else Wait.HOLD
    name = f"hold {hold.id!r} by {hold.actor}" if hold.actor else f"hold {hold.id!r}"
    reason = hold.reason or "no reason given"
    until_ms = dict(resource.hold_ends).get(hold.id)
    if until_ms is None:
        return Obstacle(kind, f"{name} prevents its cleanup: {reason}")
    grace_ends_ms = resources.grace_ends_ms(state, resource, until_ms)
    return Obstacle(
        kind, f"{name} prevents its cleanup for a set time: {reason}", until_ms, grace_ends_ms=grace_ends_ms
    )


def _find_keep_obstacles(state: State, resource: Resource) -> Iterator[Obstacle]:
    """Yield the reason, if any, why earlier keeps at or inside the resource's targets block its cleanup.

    Permanent targets block the cleanup only if all remaining targets are permanent. If only some are, the steps for
    those targets are skipped, and the other steps run.
    """
    is_unkeeping = resource.key in state.unkeepings.rows
    if keeping.targets_contain_keeps(state, resource) or (resource.key in state.blocked.rows and not is_unkeeping):
        why = "its target contains something that was kept"
        remedy = f"make all of it temporary with `{UNKEEP}`, or cancel the cleanup with `resource forget`"
        yield Obstacle(Wait.CONTAINS_KEPT, f"{why}; {remedy}", advice=(UNKEEP, "resource forget"))
    elif is_unkeeping:
        yield Obstacle(
            Wait.SWEEP,
            "its target contains things that were kept, and the cluster has not finished removing their keeps",
        )
    elif 0 < len(keeping.kept_targets(state, resource)) == len(resource.cleanups_left):
        why = f"its target was kept before, and only `{UNKEEP}` makes it temporary again"
        yield Obstacle(Wait.KEPT, why, advice=(UNKEEP,))


def _find_namespace_wide_obstacles(state: State, resource: Resource) -> Iterator[Obstacle]:
    """Yield an obstacle for each stop that blocks this cleanup."""

    def cap_at_brake_limit(ends_ms: int) -> int:
        return min(ends_ms, brakes.latest_brake_delay_end_ms(state, resource) or ends_ms)

    namespace = state.namespaces[resource.namespace]
    stops = stopping.find_stops(state, resource)
    own_brake = f"the brake of namespace {namespace.name!r}"
    released = "was released, and holders may still come back"
    if state.cleanups_paused:
        reason = sentences.format_pause_reason(state.cleanups_pause_reason)
        yield Obstacle(Wait.PAUSED, f"cleanups of the whole cluster are paused: {reason}")
    if namespace.paused:
        yield Obstacle(Wait.PAUSED, f"cleanups of namespace {namespace.name!r} are paused: {namespace.pause_reason}")
    if lost_writes.is_in_doubt(state, resource):
        yield Obstacle(Wait.RESTORED, f"{IN_DOUBT_MESSAGE}; `status` shows the choices", advice=("status",))
    elif Wait.RESTORED in stops:
        ends_ms = 0 if state.cleanups_paused else lost_writes.wait_end_ms(state, namespace.name)
        why = "the cluster was restored, and waits for holders whose leases the backup may lack"
        yield Obstacle(Wait.RESTORED, why, ends_ms)
    if Wait.BRAKE in stops and namespace.brake_engaged:
        reason = sentences.format_brake_reason(namespace.brake_reason)
        yield Obstacle(
            Wait.BRAKE,
            f"{own_brake} is engaged: {reason}",
            cap_at_brake_limit(brakes.timeout_at_ms(state, namespace.name)),
        )
    elif Wait.BRAKE in stops:
        yield Obstacle(Wait.BRAKE, f"{own_brake} {released}", cap_at_brake_limit(namespace.cleanups_not_before_ms))
    if Wait.FLEET_BRAKE in stops and state.fleet is not None:
        if state.fleet.engaged:
            how = "is engaged: too many holders stopped renewing"
            ends_ms = brakes.timeout_at_ms(state, brakes.FLEET)
        else:
            how = released
            ends_ms = state.fleet.cleanups_not_before_ms
        yield Obstacle(Wait.FLEET_BRAKE, f"the brake of the whole cluster {how}", cap_at_brake_limit(ends_ms))
    if resource.cleanup is not None and lost_writes.is_blocked_by_reused_root(state, resource):
        yield Obstacle(
            Wait.HANDLER_DISABLED, f"{lost_writes.REUSED_ROOT_MESSAGE}; `status` says what to do", advice=("status",)
        )
    if Wait.SWEEP in stops:
        yield Obstacle(Wait.SWEEP, stopping.describe_expiry_backlog(state, namespace))


def _find_lifecycle_obstacles(state: State, resource: Resource, *, sweep_behind: bool) -> Iterator[Obstacle]:
    """Yield the obstacles that follow from the resource's own state, such as its leases, its grace or its claim."""
    if resource.cleanup is None:
        yield Obstacle(Wait.NO_CLEANUP, "no cleanup is registered")
    elif resource.only_protects:
        yield Obstacle(Wait.NO_CLEANUP, "its leases only protect it, and rows decide when it is deleted")
    if resource.relied_until_ms >= max(1, state.clock_ms):
        yield _build_reliance_obstacle(resource)
    match resource.state:
        case ResourceState.LIVE:
            yield _build_lease_obstacle(state, [state.leases[each] for each in resource.leases])
            for silence in holders.list_silences(state, resource):
                yield Obstacle(Wait.SILENT, silence.describe(state.clock_ms), silence.until_ms, (silence.advice,))
        case ResourceState.ORPHANED if _waits_for_grace(state, resource):
            yield _build_grace_obstacle(state, resource)
        case ResourceState.DUE if resource.due_ms > state.clock_ms:
            yield _build_retry_obstacle(state, resource)
        case ResourceState.CLAIMED:
            claim = resource.claim
            assert claim is not None, "a claimed resource must have a claim"
            pending = state.pending_verdicts.get(resource.key)
            if pending is not None:
                verdict_text = f"{pending.actor} gave its cleanup the verdict {pending.verdict} ({pending.reason})"
                yield Obstacle(Wait.FINISHED, f"{verdict_text}, which takes effect when the claim ends")
            yield Obstacle(Wait.CLAIM, f"{claim.executor} is cleaning it (attempt {claim.attempt})", claim.deadline_ms)
        case ResourceState.DEAD_LETTER:
            yield _build_dead_letter_obstacle(resource)
        case _ if sweep_behind:
            yield Obstacle(Wait.SWEEP, "the cluster is still processing leases that have ended")
        case _:
            pass


def _waits_for_grace(state: State, orphan: Resource) -> bool:
    """Return True if the orphan falls due at its `due_ms`. A delayed erasure is only checked again at that time."""
    is_blocked = orphan.key in state.blocked.rows or resources.is_erasure_delayed(state, orphan)
    return state.will_be_cleaned(orphan) and not is_blocked


def _build_reliance_obstacle(resource: Resource) -> Obstacle:
    """Return the obstacle that describes a lease which has ended, although its holder may still rely on it."""
    if resource.erasure_id:
        why = "a program has lost its lease, but may still be running"
    else:
        why = "somebody else released a lease on which its holder may still rely"
    return Obstacle(Wait.RELEASED, why, resource.relied_until_ms)


def _build_dead_letter_obstacle(resource: Resource) -> Obstacle:
    """Return the obstacle that describes a dead letter."""
    awaits_handler = resource.revival is Revival.AWAITED
    next_step = "it is tried once more when its handler works" if awaits_handler else "an operator has to decide"
    why = f"its cleanup has failed, and {next_step}: {resource.last_error}"
    return Obstacle(Wait.DEAD_LETTER, why, advice=list_dead_letter_advice(resource))


def list_dead_letter_advice(resource: Resource) -> tuple[str, ...]:
    """Return the commands that a dead letter's last error names."""
    if sentences.is_target_moved_error(resource.last_error):
        return ("cleanup retry --retarget",)
    if resource.erasure_id:  # It cannot be discarded, and cannot be repeated after a rename.
        return (CANCEL_COMMAND,) if resource.was_renamed_to_keep else (ERASE_COMMAND, CANCEL_COMMAND)
    if sentences.is_recreated_error(resource.last_error):
        return ("cleanup retry", "cleanup discard")
    if sentences.is_folder_in_place_error(resource.last_error):
        return ("cleanup discard",)
    return ()


def _build_grace_obstacle(state: State, resource: Resource) -> Obstacle:
    """Return the obstacle that describes the remaining grace period of an orphan."""
    if resource.erasure_id:
        return Obstacle(Wait.GRACE, "it is erased as soon as no program can still be using it", resource.due_ms)
    if resource.grace_ended:
        return Obstacle(Wait.GRACE, "an operator ended its grace", resource.due_ms)
    if resource.held_until_ms > resource.orphaned_ms:
        last = "its last hold"
    elif resource.why is not None and resource.why.cause is Cause.DROPPED:
        last = "its undo window"
    else:
        last = "its last lease"
    why = f"it is left alone for {format_remaining(state.grace_ms(resource))} after {last}"
    return Obstacle(Wait.GRACE, why, resource.due_ms)


def _build_lease_obstacle(state: State, leases: list[Lease]) -> Obstacle:
    """Return the obstacle that describes the resource's leases.

    The obstacle states the number of leases of each kind, and lasts until the latest of their deadlines.
    """
    counts = Counter(kinds.kind_of(state, each) for each in leases)
    parts = []
    if heartbeats := counts.pop(HEARTBEAT, 0):
        parts.append(f"{counted(heartbeats, 'lease')}, until renewals stop")
    for kind, count in sorted(counts.items()):
        ending = "it ends" if count == 1 else "they end"
        parts.append(f"{counted(count, kind)}, until {ending}")
    last_ms = max(leasing.lease_deadline_ms(state, each) or 0 for each in leases)
    return Obstacle(Wait.LEASE, f"it is protected by {'; and by '.join(parts)}", last_ms)


def _build_retry_obstacle(state: State, resource: Resource) -> Obstacle:
    """Return the obstacle that explains why a due resource's next attempt is delayed."""
    answer = state.answers.get(resource.key)
    if answer is None:
        return Obstacle(
            Wait.BACKOFF, f"its last attempt failed, so it waits for a retry: {resource.last_error}", resource.due_ms
        )
    if answer.is_locked and resource.erasure_id:
        return Obstacle(Wait.NOT_YET, answer.because, resource.due_ms)
    if answer.is_locked:
        overrule = f"`{CLEANUP_NOW_COMMAND}` deletes it anyway, {IN_USE_RISK}"
        why = f"{answer.because}; it goes once that program ends; {overrule}"
        return Obstacle(Wait.NOT_YET, why, resource.due_ms, (CLEANUP_NOW_COMMAND,))
    is_accepted = answer.kind is AnswerKind.ACCEPTED
    detail = (
        "the service has accepted the cleanup, but has not finished it" if is_accepted else "the backend asked to wait"
    )
    return Obstacle(Wait(answer.kind), f"{detail}: {answer.because}", resource.due_ms)
