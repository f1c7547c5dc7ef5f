"""May this resource be cleaned now? Every obstacle, for claims, the leader's choice, previews and `explain`.

A claim is refused for the first of these:
1. The resource is not due: it is leased, kept, in its grace, waiting for a retry, claimed, or a dead letter.
2. It has a hold.
3. A pause, a brake, a quarantine, a doubt or a reused root stops it, or a brake may be about to: see `_stops_in`.
4. The sweep is behind, at a feature level without a fair sweep.
5. The circuit breaker of its handler is open.

`State.ready` indexes the resources that pass 1 and 2, so the leader's choice never scans the others. Nothing here
changes the state. Callers pass in `sweep.blocks_all`, because the sweep depends on this module.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import takewhile

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.kinds import HEARTBEAT
from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import IN_USE_RISK, PASSING, EndedBy, Wait
from garbagetruck.cluster.machine import (
    brake_scopes,
    brake_status,
    brakes,
    breakers,
    doubts,
    keeps,
    kinds,
    overdue,
    quarantine,
    resources,
    reused_roots,
    scale_ins,
    sentences,
)
from garbagetruck.cluster.machine.indexes import Queue
from garbagetruck.cluster.machine.leases import lease_deadline_ms
from garbagetruck.cluster.machine.model import (
    DUE,
    EMBARGO_MS_MAX,
    LONG_CLAIM_MS_MAX,
    AnswerKind,
    Hold,
    Lease,
    Namespace,
    Resource,
    ResourceKey,
    ResourceState,
    Revival,
)
from garbagetruck.cluster.machine.operations import ClaimCleanup
from garbagetruck.cluster.machine.outcomes import UNKEEP, Reason, Refused
from garbagetruck.cluster.machine.state import State

OVERRULE = "cleanup now"
_IN_DOUBT = "it is in doubt, because a restore may have lost its keep"
_RETIMING = "the namespace's new minimum grace is still being applied"
_UNSWEPT = "many leases are still being expired, which may engage a brake"


def _stops_in(
    state: State,
    namespace: Namespace,
    *,
    with_brakes: bool = True,
    with_scale_ins: bool = True,
    with_wait: bool = True,
    with_reuse: bool = True,
) -> list[Wait]:
    """What stops a whole namespace. The stops that can be left out hold only some orphans: see `stops_of`."""
    stops = []
    if state.cleanups_paused or namespace.paused:
        stops.append(Wait.PAUSED)
    if with_wait and state.quarantine and _waits_after_restore(state, namespace.name):
        stops.append(Wait.RESTORED)
    if with_brakes and brakes.holds(state, namespace, with_scale_ins=with_scale_ins):
        stops.append(Wait.BRAKE)
    if with_brakes and brakes.fleet_holds(state, namespace, with_scale_ins=with_scale_ins):
        stops.append(Wait.FLEET_BRAKE)
    may_brake = with_brakes and not stops and state.features.fair_sweep
    if namespace.name in state.retimings.rows or (may_brake and brakes.may_engage(state, namespace)):
        stops.append(Wait.SWEEP)
    if state.reused_roots.rows and with_reuse:
        stops.append(Wait.HANDLER_DISABLED)
    return stops


def _waits_after_restore(state: State, name: str) -> bool:
    return bool(state.in_doubt.get(name)) or quarantine.left_ms(state, name) is not None


def stops_of(state: State, resource: Resource) -> list[Wait]:
    """The stops of its namespace that hold this resource."""
    if not _stops_in(state, namespace := state.namespaces.rows[resource.namespace]):
        return []
    with_wait = quarantine.holds(state, resource) or doubts.covers(state, resource)
    return _stops_in(
        state,
        namespace,
        with_brakes=brakes.concerns(state, resource),
        with_scale_ins=not scale_ins.is_unrelated(state, resource),
        with_wait=with_wait,
        with_reuse=reused_roots.holds(state, resource),
    )


# -- Claims ------------------------------------------------------------------------------------------------------------


def claim_refusal(state: State, operation: ClaimCleanup, resource: Resource, *, sweep_behind: bool) -> Refused | None:
    """Why this claim is refused, or None."""
    if resource.state is not DUE or resource.due_ms > state.clock_ms:
        return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} is {resource.state}, not due")
    assert not resource.leases, "what is due has no lease"
    assert resource.cleanup is not None, "what is due has a cleanup"
    if resource.holds:
        return Refused(Reason.HOLD_CONFLICT, f"resource {resource.name!r} is held: {resource.holds[0].reason}")
    target = resource.cleanup.target
    if state.keeps.rows and (keeps.is_kept(state, target) or keeps.contains_kept(state, target)):
        return Refused(Reason.CLEANUP_NOT_DUE, f"the target of {resource.name!r} is kept, or contains something kept")
    if stops := stops_of(state, resource):
        return _refusal(state, resource, stops)
    if sweep_behind:
        # The brake has not seen all expiries yet, so nobody knows whether this orphan is one of very many.
        return Refused(Reason.SWEEP_BEHIND, "expiries are still being swept", retry_after_ms=0)
    claim_ms_max = LONG_CLAIM_MS_MAX if state.features.long_claims else state.bounds.claim_ms_max
    if not 0 < operation.duration_ms <= claim_ms_max:
        return Refused(Reason.INVALID_ARGUMENT, f"duration_ms: must be from 1 to {claim_ms_max}")
    if operation.embargo_ms is not None and not 0 < operation.embargo_ms <= EMBARGO_MS_MAX:
        return Refused(Reason.INVALID_ARGUMENT, f"embargo_ms: must be from 1 to {EMBARGO_MS_MAX}")
    return breakers.breaker_refusal(state, resource.cleanup.handler) if state.breakers.rows else None


def _refusal(state: State, resource: Resource, stops: list[Wait]) -> Refused:
    """It has a retry delay only if no stop waits for a person."""
    namespace = state.namespaces[resource.namespace]
    if Wait.PAUSED in stops or Wait.FLEET_BRAKE in stops or (Wait.BRAKE in stops and namespace.brake_engaged):
        return Refused(Reason.CLEANUPS_PAUSED, f"cleanups of namespace {namespace.name!r} are paused or braked")
    if doubts.covers(state, resource):
        return Refused(Reason.CLEANUPS_PAUSED, _IN_DOUBT)
    if reused_roots.holds(state, resource):
        return Refused(Reason.CLEANUPS_PAUSED, reused_roots.WHY)
    if Wait.RESTORED in stops and (left_ms := quarantine.left_ms(state, namespace.name)) is not None:
        why = (
            f"the cluster was restored, and waits {format_remaining(left_ms)} more for holders that it may not know of"
        )
        return Refused(Reason.CLEANUPS_PAUSED, why, retry_after_ms=left_ms)
    if Wait.BRAKE in stops:
        why = f"namespace {namespace.name!r} waits for holders that may still come back"
        return Refused(Reason.CLEANUPS_PAUSED, why, retry_after_ms=namespace.cleanups_not_before_ms - state.clock_ms)
    return Refused(Reason.SWEEP_BEHIND, _RETIMING if namespace.name in state.retimings else _UNSWEPT, retry_after_ms=0)


def may_continue(state: State, key: ResourceKey, token: int) -> bool:
    """Whether the claim `token` may commit a further batch of rows."""
    resource = state.resources.get(key)
    if resource is None or resource.claim is None or resource.claim.token != token:
        return False
    return not (resource.holds or key in state.pending_verdicts or stops_of(state, resource))


# -- The leader's choice -----------------------------------------------------------------------------------------------


def open_queues(state: State, name: str, host: str = "") -> list[Queue]:
    """The ready queues of a namespace whose first cleanup no stop holds. The caller checks sweep and breakers."""
    queues = state.ready.queues(name, host)
    namespace = state.namespaces[name]
    if not _stops_in(state, namespace):
        return list(queues)
    if _stops_in(state, namespace, with_brakes=False, with_wait=False, with_reuse=False):
        return []  # no resource has to be decoded
    return [each for each in queues if next(unstopped(state, name, each, host), None) is not None]


def unstopped(state: State, name: str, queue: Queue, host: str = "") -> Iterator[Resource]:
    """A ready queue up to the first cleanup that a stop holds. The cleanups after it fell due later still."""
    waiting = (state.resources[name, each] for each in state.ready.queues(name, host)[queue])
    if not _stops_in(state, state.namespaces[name]):
        return waiting
    return takewhile(lambda each: not stops_of(state, each), waiting)


# -- Previews and `explain` --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Obstacle:
    """One reason why a resource is not cleaned now."""

    kind: Wait
    description: str
    until_ms: int = 0
    """When it ends by itself, in cluster time; 0: it does not."""
    advice: tuple[str, ...] = ()

    @property
    def ends_ms(self) -> int:
        """`until_ms`, unless the backend is only asked again then."""
        return 0 if self.kind.ended_by is EndedBy.BACKEND else self.until_ms


def of(state: State, resource: Resource, *, sweep_behind: bool) -> Iterator[Obstacle]:
    """Everything that keeps a resource from being cleaned at this moment, its own reasons first."""
    yield from _own_obstacles(state, resource, sweep_behind=sweep_behind)
    yield from _imposed(state, resource)
    late_until_ms = resources.late_attempts_end_ms(state, resource)
    if resource.holds and late_until_ms:  # the operator who placed the hold believes the target to be safe
        yield Obstacle(Wait.STRAGGLER, "an attempt from before the hold has failed, and may still land", late_until_ms)
    elif resource.holds and resource.claim is not None:
        why = "a batch of rows from before the hold may still commit"
        yield Obstacle(Wait.STRAGGLER, why, resource.claim.deadline_ms)


def explained(state: State, resource: Resource, *, sweep_behind: bool) -> Iterator[Obstacle]:
    """As `of`, and an engaged brake says whom it waits for. That takes too long for each row of a list."""
    for each in of(state, resource, sweep_behind=sweep_behind):
        scope = {Wait.BRAKE: resource.namespace, Wait.FLEET_BRAKE: brake_scopes.FLEET}.get(each.kind)
        clause = "" if scope is None else brake_status.count_missing(state, scope).clause
        yield replace(each, description=each.description + clause)


def held_back(state: State, resource: Resource, until_ms: int) -> Obstacle | None:
    """The first obstacle that lasts beyond `until_ms`, or None."""
    found = of(state, resource, sweep_behind=False)  # a preview ignores the sweep
    return next((each for each in found if each.kind not in PASSING and not 0 < each.ends_ms <= until_ms), None)


def postponed_ms(state: State, resource: Resource, until_ms: int) -> int:
    """The latest end among the imposed obstacles that end by `until_ms`; 0 if there is none."""
    return max((each.until_ms for each in _imposed(state, resource) if each.until_ms <= until_ms), default=0)


def _imposed(state: State, resource: Resource) -> Iterator[Obstacle]:
    """The obstacles that do not follow from the resource's state: a keep, holds, stops, and a breaker."""
    kept = state.kept.get(resource.key)
    if kept is not None:
        yield Obstacle(Wait.KEPT, f"{kept.holder} made it permanent: it is never cleaned")
    elif state.keeps.rows or state.blocked.rows:
        yield from _remembered(state, resource)
    for hold in resource.holds:
        yield _held(state, resource, hold)
    yield from _stopped(state, resource)
    if resource.cleanup is not None and resource.cleanup.handler in state.breakers:
        yield Obstacle(Wait.BREAKER, f"the breaker of handler {resource.cleanup.handler!r} is open: its attempts fail")


def _held(state: State, resource: Resource, hold: Hold) -> Obstacle:
    """A hold that ends by itself is an obstacle until the grace after it is over."""
    name = f"hold {hold.id!r}{hold.actor and ' by '}{hold.actor}"
    reason = hold.reason or "no reason given"
    if (until_ms := dict(resource.hold_ends).get(hold.id)) is None:
        return Obstacle(Wait.HOLD, f"{name} forbids it: {reason}")
    return Obstacle(
        Wait.HOLD, f"{name} forbids it for a time: {reason}", resources.grace_ends_ms(state, resource, until_ms)
    )


def _remembered(state: State, resource: Resource) -> Iterator[Obstacle]:
    """The obstacles that follow from the memory of keeps. Some kept targets among others are none."""
    unkeeps = resource.key in state.unkeepings.rows
    if keeps.surrounds_keeps(state, resource) or (resource.key in state.blocked.rows and not unkeeps):
        why = "its target contains something that was kept"
        remedy = f"erase all of it with `{UNKEEP}`, or give it up with `resource forget`"
        yield Obstacle(Wait.CONTAINS_KEPT, f"{why}; {remedy}", advice=(UNKEEP, "resource forget"))
    elif unkeeps:
        yield Obstacle(Wait.SWEEP, "the keeps within its target are still being taken back")
    elif 0 < len(keeps.kept_targets(state, resource)) == len(resource.cleanups_left):
        yield Obstacle(Wait.KEPT, f"its target was kept before, and only `{UNKEEP}` takes that back", advice=(UNKEEP,))


def _stopped(state: State, resource: Resource) -> Iterator[Obstacle]:
    def until(ends_ms: int) -> int:
        return min(ends_ms, brakes.limit_ms(state, resource) or ends_ms)

    namespace = state.namespaces[resource.namespace]
    stops = stops_of(state, resource)
    own = f"the brake of namespace {namespace.name!r}"
    released = "was released, and holders may still come back"
    if state.cleanups_paused:
        reason = sentences.read_pause_reason(state.cleanups_pause_reason)
        yield Obstacle(Wait.PAUSED, f"cleanups of the whole cluster are paused: {reason}")
    if namespace.paused:
        yield Obstacle(Wait.PAUSED, f"cleanups of namespace {namespace.name!r} are paused: {namespace.pause_reason}")
    if doubts.covers(state, resource):
        yield Obstacle(Wait.RESTORED, f"{_IN_DOUBT}; `status` shows the choices", advice=("status",))
    elif Wait.RESTORED in stops:
        ends_ms = 0 if state.cleanups_paused else quarantine.until_ms(state, namespace.name)
        why = "the cluster was restored, and waits for holders that the backup does not know"
        yield Obstacle(Wait.RESTORED, why, ends_ms)
    if Wait.BRAKE in stops and namespace.brake_engaged:
        reason = sentences.read_brake_reason(namespace.brake_reason)
        yield Obstacle(Wait.BRAKE, f"{own} is engaged: {reason}", until(brakes.ends_ms(state, namespace.name)))
    elif Wait.BRAKE in stops:
        yield Obstacle(Wait.BRAKE, f"{own} {released}", until(namespace.cleanups_not_before_ms))
    if Wait.FLEET_BRAKE in stops and state.fleet is not None:
        how = "is engaged: too many holders stopped renewing" if state.fleet.engaged else released
        ends_ms = (
            brakes.ends_ms(state, brake_scopes.FLEET) if state.fleet.engaged else state.fleet.cleanups_not_before_ms
        )
        yield Obstacle(Wait.FLEET_BRAKE, f"the brake of the whole fleet {how}", until(ends_ms))
    if resource.cleanup is not None and reused_roots.holds(state, resource):
        yield Obstacle(Wait.HANDLER_DISABLED, f"{reused_roots.WHY}; `status` says how to go on", advice=("status",))
    if Wait.SWEEP in stops:
        yield Obstacle(Wait.SWEEP, _RETIMING if namespace.name in state.retimings else _UNSWEPT)


def _own_obstacles(state: State, resource: Resource, *, sweep_behind: bool) -> Iterator[Obstacle]:
    if resource.cleanup is None:
        yield Obstacle(Wait.NO_CLEANUP, "no cleanup is registered")
    if resource.ends is not None and resource.ends.relied_until_ms >= max(1, state.clock_ms):
        why = "somebody else released a lease on which its holder may still rely"
        yield Obstacle(Wait.RELEASED, why, resource.ends.relied_until_ms)
    match resource.state:
        case ResourceState.LIVE:
            yield _leased(state, [state.leases[each] for each in resource.leases])
            for silence in overdue.silences(state, resource):
                yield Obstacle(Wait.SILENT, silence.told(state.clock_ms), silence.until_ms, (silence.advice,))
        case ResourceState.ORPHANED if state.will_be_cleaned(resource) and resource.key not in state.blocked.rows:
            last = "hold" if resource.held_until_ms > resource.orphaned_ms else "lease"
            why = f"it is left alone for {format_remaining(state.grace_ms(resource))} after its last {last}"
            yield Obstacle(Wait.GRACE, "an operator ended its grace" if resource.grace_ended else why, resource.due_ms)
        case ResourceState.DUE if resource.due_ms > state.clock_ms:
            yield _waiting(state, resource)
        case ResourceState.CLAIMED:
            made = resource.claim
            assert made is not None, "a claimed resource has its claim"
            finding = state.pending_verdicts.get(resource.key)
            if finding is not None:
                said = f"{finding.actor} said that it is {finding.verdict} ({finding.reason})"
                yield Obstacle(Wait.FINISHED, f"{said}, which takes effect when the claim ends")
            yield Obstacle(Wait.CLAIM, f"{made.executor} is cleaning it (attempt {made.attempt})", made.deadline_ms)
        case ResourceState.DEAD_LETTER:
            awaits = resource.revival is Revival.AWAITED
            then = "it is tried once more when its handler works" if awaits else "an operator has to decide"
            yield Obstacle(Wait.DEAD_LETTER, f"its attempts are used up, {then}: {resource.last_error}")
        case _ if sweep_behind:
            yield Obstacle(Wait.SWEEP, "leases that are over are still being swept")
        case _:
            pass


def _leased(state: State, leases: list[Lease]) -> Obstacle:
    counts = Counter(kinds.of(state, each) for each in leases)
    parts = []
    if beating := counts.pop(HEARTBEAT, 0):
        parts.append(f"{counted(beating, 'lease')}, until renewals stop")
    for kind, count in sorted(counts.items()):
        parts.append(f"{counted(count, kind)}, until {'it ends' if count == 1 else 'they end'}")
    last_ms = max(lease_deadline_ms(state, each) or 0 for each in leases)
    return Obstacle(Wait.LEASE, f"it is protected by {'; and by '.join(parts)}", last_ms)


def _waiting(state: State, resource: Resource) -> Obstacle:
    """Why the next attempt has to wait."""
    answer = state.answers.get(resource.key)
    if answer is None:
        return Obstacle(
            Wait.BACKOFF, f"its last attempt failed, the next one waits: {resource.last_error}", resource.due_ms
        )
    if answer.is_locked:
        why = f"{answer.because}; `{OVERRULE}` deletes it anyway, {IN_USE_RISK}"
        return Obstacle(Wait.NOT_YET, why, resource.due_ms, (OVERRULE,))
    detail = "accepted, and not done yet" if answer.kind is AnswerKind.ACCEPTED else "the backend asked to wait"
    return Obstacle(Wait(answer.kind), f"{detail}: {answer.because}", resource.due_ms)
