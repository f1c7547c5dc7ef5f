"""The actions. Each first makes a `Plan` that says what will happen; only a confirmed plan is carried out.

Invariant: the plan is made again when it is confirmed, and is carried out only if `Plan.seen` is what the operator saw.
Verdicts on cleanups carry their revisions instead. Pausing and holding only protect, so they always go through.
"""

import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.base.waits import CLOSE_IF_SILENT_RISK, IN_USE_RISK, Wait
from garbagetruck.cluster.api.errors import CallError, invalid, of_refusal
from garbagetruck.cluster.machine import features
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.notices import SESSIONS_NAMED_MAX
from garbagetruck.cluster.observe.console.pages import WAITING, is_sample
from garbagetruck.cluster.observe.console.rendering import moment, resource_link
from garbagetruck.cluster.observe.console.visit import GLANCE_ROWS_MAX, ROWS_MAX, Visit, sizes
from garbagetruck.v1 import cleanup_pb2

PREVIEW_ROWS_MAX = 1_000
RELEASE_CALLS_MAX = 100
"""One confirmation makes at most this many calls, of 250 leases each by default."""

ITEM = re.compile(r"([a-z0-9-]+) ([1-9][0-9]{0,16}) ([1-9][0-9]{0,16}) (.+)")
"""A cleanup as it was seen: namespace, generation, revision, resource."""
KEEP_MS_MAX = 3_650 * DAY_MS


class Offer(NamedTuple):
    """How an action on resources reads, both where it is offered and where it is confirmed."""

    label: str
    effect: str
    is_dangerous: bool = True


OFFERS = {
    "retry": Offer("Retry", "Tries the deletion again, with a full set of attempts.", is_dangerous=False),
    "keep-for": Offer("Keep for", "Postpones the deletion by this time plus the grace.", is_dangerous=False),
    "hold": Offer("Hold", "Forbids the deletion until somebody removes the hold.", is_dangerous=False),
    "now": Offer("Clean up now", "Skips the grace and the trash, so the deletion cannot be undone."),
    "finish": Offer("Finish by hand", "Records that you have deleted the target yourself; nobody checks that."),
    "give-up": Offer("Give up", "Stops trying and tracking; whatever is not deleted yet stays for good."),
    "forget": Offer("Forget", "Stops tracking the resource, and deletes nothing."),
}


@dataclass(frozen=True, slots=True)
class Result:
    """What an action did, and why it left out the rest."""

    summary: str
    failures: Sequence[str] = ()


Run: TypeAlias = Callable[[], Awaitable[Result]]


@dataclass(frozen=True, slots=True)
class Plan:
    """What an action would do now."""

    title: str
    effects: Sequence[str]
    run: Run
    back: str
    seen: str = ""
    """The state that the decision rests on, in words."""
    cleanups: Sequence[Any] = ()
    leases: Sequence[Any] = ()
    subject: str = ""
    """The resource or holder concerned."""
    is_dangerous: bool = False
    needs_reason: bool = True


def _one_call(visit: Visit, summary: str, method: str, **fields: Any) -> Run:
    async def run() -> Result:
        await visit.call(method, request_id=visit.get("request_id"), **fields)
        return Result(summary)

    return run


def _scope(visit: Visit) -> tuple[str, dict[str, Any]]:
    name = visit.get("ns")
    fields = {"namespace": name, "all_namespaces": not name, "reason": visit.get("reason")}
    return f"namespace {name}" if name else "the whole cluster", fields


async def pause(visit: Visit) -> Plan:
    (where, fields), namespaces = _scope(visit), await visit.namespaces()
    waiting, claimed = (sum(sizes(namespaces, *each).values()) for each in (("orphaned", "due"), ("claimed",)))
    effects = (
        f"No cleanup begins in {where} until somebody resumes. This holds back {counted(waiting, 'cleanup')} now.",
        f"Cleanups that have begun ({claimed:,}) still finish. Leases are taken, renewed and expire as usual.",
    )
    run = _one_call(visit, f"Cleanups are paused in {where}", "CleanupService.Pause", **fields)
    return Plan(
        "Pause this namespace" if visit.get("ns") else "Pause everything", effects, run, "/", needs_reason=False
    )


async def resume(visit: Visit, *, release_brake: bool = False) -> Plan:
    (where, fields), namespaces = _scope(visit), await visit.namespaces()
    status = (await visit.call("ClusterService.GetStatus")).status
    brake = status.cleanup.fleet_brake
    why = status.cleanup.pause_reason
    paused = visit.get("ns") in status.cleanup.paused_namespaces if visit.get("ns") else status.cleanup.paused
    if visit.get("ns"):
        ((_, namespace),) = namespaces.rows
        brake = namespace.brake_state
        why = namespace.pause.reason
    if not (brake.engaged if release_brake else paused):
        raise of_refusal(
            Refused(Reason.NOT_PAUSED, f"{where} is not {'braked' if release_brake else 'paused'} any more")
        )
    orphans = sizes(namespaces, "orphaned", "due")
    found = await visit.gather("CleanupService.Preview", orphans, PREVIEW_ROWS_MAX, within_ms=HOUR_MS)
    # A preview names only the first obstacle, so what has a second one is counted too.
    doomed = [each for _, each in found.rows if each.state in WAITING and not _is_spared(each)]
    effects = [f"Up to {counted(len(doomed), 'resource')} of {where} will be deleted within the hour."]
    if found.more or namespaces.more:
        scope = f"-n {visit.get('ns')}" if visit.get("ns") else "-A"
        effects[0] = (
            f"This preview covers only a part of {where}: in it, up to {counted(len(doomed), 'resource')} will be "
            f"deleted within the hour. {sum(orphans.values()):,} have no lease; "
            f"`garbagetruck cleanup preview {scope} --within 1h` lists all that will go."
        )
    effects.append("A resource whose last lease or timer ends meanwhile is deleted as well, and is not counted here.")
    seen = f"paused ({why or 'no reason given'})" if paused else "not paused"
    if release_brake:
        seen += f", {counted(brake.missing_holders, 'holder')} missing"
        effects.append("If the missing holders are only cut off, this deletes what they still use.")
        effects += ["This ends the pause as well."] if paused else []
    effects += (f"Warning: {each}." for each in status.warnings)
    title, done = (
        ("Release the brake", "The brake is released") if release_brake else ("Resume", "Cleanups are resumed")
    )
    run = _one_call(visit, f"{done} in {where}", "CleanupService.Resume", release_brake=release_brake, **fields)
    return Plan(title, effects, run, "/", seen, doomed, is_dangerous=True)


def _is_spared(cleanup: Any) -> bool:
    """Whether it deletes nothing after a resume. A kept target spares only its own step."""
    return cleanup.blocked_by in (Wait.HOLD, Wait.CONTAINS_KEPT) or (
        cleanup.blocked_by == Wait.KEPT and not cleanup.steps
    )


async def close_breaker(visit: Visit) -> Plan:
    handler = visit.get("handler")
    status = (await visit.call("ClusterService.GetStatus")).status.cleanup
    breaker = next((each for each in status.breakers if each.handler == handler), None)
    if breaker is None:
        raise of_refusal(Refused(Reason.NOT_PAUSED, f"the breaker of handler {handler!r} is not open"))
    effects = (
        f"The due cleanups of handler {handler} run again at once. The cluster has {status.due:,} due in all.",
        "If the handler still fails, they use up attempts until the breaker opens again.",
    )
    fields = {"handler": handler, "reason": visit.get("reason")}
    run = _one_call(visit, "The breaker is closed", "CleanupService.CloseBreaker", **fields)
    return Plan("Close the breaker", effects, run, "/cleanups", f"open ({breaker.reason})")


async def settle(verdict: int, detail: str, visit: Visit) -> Plan:
    title, effect, is_dangerous = OFFERS[visit.get("action")]
    matches = [ITEM.fullmatch(each) for each in dict.fromkeys(visit.every("item"))]
    if not 0 < len(matches) <= ROWS_MAX or not all(matches):
        raise invalid("selection", f"must have 1 to {ROWS_MAX} cleanups; go back and tick some")
    items: dict[str, list[dict[str, Any]]] = {}
    unchanged = []
    for namespace, generation, revision, name in (each.groups() for each in matches if each):
        seen = {"resource": name, "generation": int(generation), "revision": int(revision)}
        items.setdefault(namespace, []).append(seen)
        found = await visit.find("CleanupService.GetCleanup", namespace=namespace, resource=name)
        if found and all(getattr(found.cleanup, key) == value for key, value in seen.items()):
            unchanged.append(found.cleanup)

    async def run() -> Result:
        fields = {"verdict": verdict, "reason": visit.get("reason"), "actor": visit.who.grant.name or "console"}
        settled = 0
        failures = []
        for namespace, batch in items.items():
            fields |= {"namespace": namespace, "request_id": f"{visit.get('request_id')}-{namespace}"}
            try:
                answer = await visit.call("CleanupService.BatchSettle", items=batch, **fields)
            except CallError as error:
                failures.append(f"namespace {namespace}: {error.message}")
            else:
                settled += answer.settled
                failures += (each.status.message for each in answer.errors)
        return Result(f"{title}: recorded for {settled} of {counted(len(matches), 'cleanup')}", failures)

    effects = [effect, f"This concerns {counted(len(unchanged), 'resource')}. {detail}"]
    if verdict == cleanup_pb2.VERDICT_NOW:
        locked = (each.resource for each in unchanged if each.locked)
        effects += (f"A running program has locked {name}. This overrules that lock." for name in locked)
    if changed := len(matches) - len(unchanged):
        effects.append(f"{changed} of those that you chose changed in the meantime, and will be left out.")
    return Plan(title, effects, run, "/cleanups", cleanups=unchanged, is_dangerous=is_dangerous)


async def _resource(visit: Visit) -> tuple[Any, dict[str, str], str, str]:
    """The chosen resource, the fields that name it, its page, and its revision in words."""
    fields = {"namespace": visit.get("ns"), "resource": visit.get("name")}
    found = (await visit.call("ResourceService.GetResource", **fields)).resource
    seen = f"generation {found.generation}, revision {found.revision}"
    return found, fields, resource_link(found.namespace, found.name), seen


def _targets(resource: Any) -> str:
    return ", ".join(each.target for each in resource.steps if not each.done) or resource.target or "nothing"


async def hold(visit: Visit) -> Plan:
    found, fields, back, _ = await _resource(visit)
    effects = OFFERS["hold"].effect, "The hold never expires, whatever happens to the leases."
    run = _one_call(visit, "The hold is placed", "ResourceService.Hold", reason=visit.get("reason"), **fields)
    return Plan("Hold", effects, run, back, subject=found.name)


async def keep_for(visit: Visit) -> Plan:
    (found, fields, back, _), duration_ms = await _resource(visit), visit.duration_ms("duration")
    if not 0 < duration_ms <= KEEP_MS_MAX:
        raise invalid("duration", "must be more than zero, and at most ten years; a hold has no end")
    until = f"until {moment(time.time_ns() // 1_000_000 + duration_ms)} UTC"

    async def run() -> Result:
        how = {"duration_ms": duration_ms, "reason": visit.get("reason"), "request_id": visit.get("request_id")}
        if (await visit.call("ResourceService.Hold", **fields, **how)).timed:
            return Result(f"It is held {until}")
        return Result("It is held without an end", ["The leader is too old for holds that end. Remove it by hand."])

    effects = (
        f"Puts the deletion off {until}; the grace of {format_remaining(found.grace_ms)} follows.",
        "This places a hold that ends by itself. A lease or another hold that lasts longer still protects it.",
    )
    return Plan(f"Keep for {visit.get('duration').strip()}", effects, run, back, subject=found.name)


async def unhold(visit: Visit) -> Plan:
    found, fields, back, seen = await _resource(visit)
    others = sum(each.id != visit.get("hold") for each in found.holds)
    effects = [f"Afterwards {counted(found.lease_count, 'lease')} and {counted(others, 'hold')} protect it."]
    if not (others or found.lease_count or found.kept_by):
        effects.append(f"As soon as its grace is over, which may be now, its cleanup deletes {_targets(found)}.")
        effects.append("What was kept is spared.")
    run = _one_call(visit, "The hold is removed", "ResourceService.Unhold", hold_id=visit.get("hold"), **fields)
    return Plan("Remove the hold", effects, run, back, seen, subject=found.name, is_dangerous=True)


async def forget(visit: Visit) -> Plan:
    found, fields, back, seen = await _resource(visit)
    effects = [OFFERS["forget"].effect, f"This leaves {_targets(found)} behind, and nobody will clean it."]
    if found.lease_count:
        effects.append(f"It is in use: this ends {counted(found.lease_count, 'lease')}.")
    how = {"generation": found.generation, "force": found.lease_count > 0, "reason": visit.get("reason")}
    run = _one_call(visit, "The resource is forgotten", "ResourceService.Forget", **fields, **how)
    return Plan("Forget", effects, run, back, seen, subject=found.name, is_dangerous=True)


async def end_leases(visit: Visit) -> Plan:
    fields = {"namespace": visit.get("ns"), "holder": visit.get("holder")}
    found = await visit.call("LeaseService.ListHolders", **fields)
    if not fields["holder"] or not found.holders:
        raise of_refusal(Refused(Reason.LEASE_NOT_FOUND, f"holder {fields['holder']!r} has no lease in this namespace"))
    (holder,) = found.holders

    async def run() -> Result:
        released = 0
        left = ""
        for _ in range(RELEASE_CALLS_MAX):
            try:
                answer = await visit.call(
                    "LeaseService.BatchRelease", on_behalf=True, reason=visit.get("reason"), **fields
                )
            except CallError as error:
                left = error.message
                break
            released += answer.released
            left = f"it still has {counted(answer.remaining, 'lease')}; repeat this action" if answer.remaining else ""
            if not left or released >= holder.leases:
                break
        return Result(f"{counted(released, 'lease')} ended", [left] if left else [])

    wait = (
        "what was left of its lease, and " if features.for_level(found.header.feature_level).releases_on_behalf else ""
    )
    heard = f"{'at most ' if is_sample(holder) else ''}{format_remaining(holder.silent_ms)} ago"
    effects = (
        f"This ends {counted(holder.leases, 'lease')}. It was last heard {heard}.",
        f"Each resource without another lease, a hold or a keep is deleted after {wait}its grace. No brake stops that.",
        f"A locked file is deleted, too, {IN_USE_RISK}.",
    )
    seen = f"{counted(holder.leases, 'lease')}, {'silent' if holder.is_silent else 'not silent'}"
    leases = (await visit.call("LeaseService.ListLeases", page_size=GLANCE_ROWS_MAX, **fields)).leases
    return Plan("End the leases", effects, run, "/holders", seen, leases=leases, subject=holder.name, is_dangerous=True)


async def close_silent(visit: Visit) -> Plan:
    session_ids = visit.get("sessions").split()
    if not 0 < len(session_ids) <= SESSIONS_NAMED_MAX:
        raise invalid("sessions", f"must name 1 to {SESSIONS_NAMED_MAX} sessions; go back to the overview")

    async def run() -> Result:
        fields = {"namespace": visit.get("ns"), "actor": visit.who.grant.name or "console"}
        left_out = []
        for each in session_ids:
            try:
                await visit.call("SessionService.CloseSilentSession", session_id=each, **fields)
            except CallError as error:
                left_out.append(f"session {each}: {error.message}")
        closed = len(session_ids) - len(left_out)
        return Result(f"Closed {closed} of {counted(len(session_ids), 'session')}", left_out)

    effect = f"This closes up to {counted(len(session_ids), 'silent session')}; {CLOSE_IF_SILENT_RISK}."
    return Plan("End the wait", (effect,), run, "/", is_dangerous=True, needs_reason=False)


async def transfer(visit: Visit) -> Plan:
    member = visit.get("member")
    header = visit.who.header
    effect = f"{header.leader_id} hands over to {member or 'another node'}. Calls wait for a moment; no lease is lost."
    run = _one_call(visit, "Leadership is handed over", "ClusterService.TransferLeadership", member_id=member)
    return Plan("Hand leadership over", (effect,), run, "/cluster", f"{header.leader_id} leads in term {header.term}")


async def snapshot(visit: Visit) -> Plan:
    header = visit.who.header
    effect = f"{header.node_id} copies its state, now at entry {header.applied_index:,}, to the storage. Calls go on."
    run = _one_call(visit, "The snapshot is stored", "ClusterService.CreateSnapshot")
    return Plan("Take a snapshot", (effect,), run, "/cluster")


ACTIONS: Mapping[str, Callable[[Visit], Awaitable[Plan]]] = {
    "pause": pause,
    "resume": resume,
    "release-brake": partial(resume, release_brake=True),
    "close-breaker": close_breaker,
    "retry": partial(settle, cleanup_pb2.VERDICT_RETRY, "Fix the cause of the error first, or it will fail again."),
    "finish": partial(settle, cleanup_pb2.VERDICT_DONE, "Where there are further steps, the next one runs."),
    "give-up": partial(settle, cleanup_pb2.VERDICT_ABANDONED, "Earlier attempts may have deleted a part."),
    "now": partial(
        settle,
        cleanup_pb2.VERDICT_NOW,
        "Keeps, holds, pauses, brakes and breakers still apply, and a dead letter still needs a retry.",
    ),
    "keep-for": keep_for,
    "hold": hold,
    "unhold": unhold,
    "forget": forget,
    "end-leases": end_leases,
    "close-silent": close_silent,
    "transfer": transfer,
    "snapshot": snapshot,
}
