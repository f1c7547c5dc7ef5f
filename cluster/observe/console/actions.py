"""The actions that an operator can run from the console.

Each action first builds a `Plan`, which describes what will happen. The plan runs only after the operator confirms it.

Invariant: on confirmation the plan is built again, and runs only if the state that it describes (`Plan.seen`) still
matches what the operator saw, and if it deletes no more than was shown. What it deletes is the API's forecast, which
the commands show, too. These actions have no `Plan.seen`:

- Decisions on selected cleanups, such as a retry, are checked against the cleanups' revisions instead.
- Pauses and holds need no check, because they only protect data.
- Snapshots have no check.
- For closing a silent session, the API itself checks that the session is still silent.
"""

import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import xxhash

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.forecasts import PERIOD_MS
from garbagetruck.base.plurals import counted
from garbagetruck.base.units import DAY_MS
from garbagetruck.base.waits import CLOSE_IF_SILENT_RISK, IN_USE_RISK
from garbagetruck.cluster.api.errors import CallError, from_refusal, invalid
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.notices import SESSIONS_NAMED_MAX
from garbagetruck.cluster.observe.console.pages import has_sampled_lease_times
from garbagetruck.cluster.observe.console.rendering import build_resource_url, format_timestamp
from garbagetruck.cluster.observe.console.visit import GLANCE_ROWS_MAX, ROWS_MAX, Visit, sum_usage_by_namespace
from garbagetruck.v1 import cleanup_pb2

RELEASE_CALLS_MAX = 100
"""The maximum number of `BatchRelease` calls for one confirmed action.

By default, each call releases up to 250 leases.
"""

ITEM = re.compile(r"([a-z0-9-]+) ([1-9][0-9]{0,16}) ([1-9][0-9]{0,16}) (.+)")
"""Matches the form value for a selected cleanup: its namespace, generation, revision and resource name."""
KEEP_MS_MAX = 3_650 * DAY_MS


class Offer(NamedTuple):
    """The button label and the description of an action on resources. Both also appear on the confirmation page."""

    label: str
    effect: str
    is_dangerous: bool = True


OFFERS = {
    "retry": Offer("Retry", "Tries the deletion again, with a full set of attempts.", is_dangerous=False),
    "keep-for": Offer("Keep for", "Forbids the deletion for this time.", is_dangerous=False),
    "hold": Offer("Hold", "Forbids the deletion until somebody removes the hold.", is_dangerous=False),
    "now": Offer("Clean up now", "Skips the grace and, outside a place, the trash, so that there is no undo."),
    "finish": Offer("Finish by hand", "Records that you have deleted the target yourself. This is not verified."),
    "give-up": Offer("Give up", "Cancels the cleanup and forgets the resource. Anything not yet deleted stays."),
    "forget": Offer("Forget", "Stops tracking the resource, and deletes nothing."),
}


@dataclass(frozen=True, slots=True)
class Result:
    """The result of an action: a summary, and an error message for each part that failed or was skipped."""

    summary: str
    failures: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Forecast:
    """What an action will delete, according to the API's forecast."""

    deletions: int = 0
    sentences: Sequence[str] = ()
    cleanups: Sequence[Any] = ()
    """The first resources among the deletions."""
    files: Sequence[str] = ()
    """A few of the files without rows among them."""
    unleased: int = 0
    """If there were too many resources to look at: how many have no lease."""

    def summarize(self) -> str:
        """Return the numbers and the hashes of the names, which a form carries to the confirmation."""
        return " ".join((str(self.deletions), str(self.unleased), *sorted(self._hash_names())))

    def exceeds(self, summary: str) -> bool:
        """Return True if this has a higher number than the forecast with that summary, or another name."""
        try:
            deletions, unleased, *hashes = summary.split()
            has_grown = self.deletions > int(deletions) or self.unleased > int(unleased)
        except ValueError:
            return self.deletions > 0
        return has_grown or not self._hash_names() <= set(hashes)

    def _hash_names(self) -> set[str]:
        names = (*(f"{each.namespace} {each.resource}" for each in self.cleanups), *self.files)
        return {xxhash.xxh32_hexdigest(each.encode()) for each in names}


type Run = Callable[[], Awaitable[Result]]


@dataclass(frozen=True, slots=True)
class Plan:
    """An action that awaits confirmation: a description of its effects, and the callback that runs it."""

    title: str
    effects: Sequence[str]
    run: Run
    back: str
    """The URL to return to after the action has run or was cancelled."""
    seen: str = ""
    """Describes the state that the plan is based on. If it changes before the confirmation, nothing runs."""
    forecast: Forecast = Forecast()
    """If anything more would be deleted by the time of the confirmation, nothing runs."""
    cleanups: Sequence[Any] = ()
    leases: Sequence[Any] = ()
    subject: str = ""
    """The name of the resource or holder that the action applies to."""
    is_dangerous: bool = False
    needs_reason: bool = True


def _make_api_call_runner(visit: Visit, summary: str, method: str, **fields: Any) -> Run:
    """Return a callback that makes one API call, and then reports `summary` as the action's result."""

    async def run_action() -> Result:
        await visit.call(method, request_id=visit.get("request_id"), **fields)
        return Result(summary)

    return run_action


async def _fetch_forecast(visit: Visit, namespace: str, **change: Any) -> Forecast:
    """Ask what this change deletes in a namespace, or in the whole cluster if `namespace` is empty."""
    answer = await visit.call(
        "CleanupService.Preview", namespace=namespace, all_namespaces=not namespace, within_ms=PERIOD_MS, change=change
    )
    found = answer.forecast
    return Forecast(found.deletions, found.sentences, answer.cleanups, found.files, found.unleased)


def _get_selected_scope(visit: Visit) -> tuple[str, dict[str, Any]]:
    """Describe the selected namespace or the whole cluster, and return the request fields that select it."""
    name = visit.get("ns")
    fields = {"namespace": name, "all_namespaces": not name, "reason": visit.get("reason")}
    where = f"namespace {name}" if name else "the whole cluster"
    return where, fields


async def plan_pause(visit: Visit) -> Plan:
    """Build the plan for pausing cleanups in one namespace, or in the whole cluster."""
    where, fields = _get_selected_scope(visit)
    namespaces = await visit.fetch_namespaces()
    claimed = sum(sum_usage_by_namespace(namespaces, "claimed").values())
    effects = (
        f"No cleanup begins in {where} until the pause is ended.",
        f"Cleanups that have begun ({claimed:,}) still finish. Leases are taken, renewed and expire as usual.",
    )
    run = _make_api_call_runner(visit, f"Cleanups are paused in {where}", "CleanupService.Pause", **fields)
    title = "Pause this namespace" if visit.get("ns") else "Pause everything"
    return Plan(title, effects, run, "/", needs_reason=False)


async def plan_resume(visit: Visit, *, release_brake: bool = False) -> Plan:
    """Plan the end of a pause or the release of a brake, with a preview of what will be deleted within the hour."""
    where, fields = _get_selected_scope(visit)
    status = (await visit.call("ClusterService.GetStatus")).status
    if visit.get("ns"):
        ((_, namespace),) = (await visit.fetch_namespaces()).rows
        brake = namespace.brake_state
        why = namespace.pause.reason
        paused = visit.get("ns") in status.cleanup.paused_namespaces
    else:
        brake = status.cleanup.fleet_brake
        why = status.cleanup.pause_reason
        paused = status.cleanup.paused
    is_stopped = brake.engaged if release_brake else paused
    if not is_stopped:
        expected_state = "braked" if release_brake else "paused"
        raise from_refusal(Refused(Reason.NOT_PAUSED, f"{where} is not {expected_state} any more"))
    forecast = await _fetch_forecast(visit, visit.get("ns"), ends_pause=True, releases_brake=release_brake)
    effects = list(forecast.sentences)
    seen = f"paused ({why or 'no reason given'})" if paused else "not paused"
    if release_brake:
        seen += f", {counted(brake.missing_holders, 'holder')} missing"
        effects.append("If the missing holders are only cut off, this deletes what they still use.")
        if paused:
            effects.append("This ends the pause as well.")
    effects += (f"Warning: {each}." for each in status.warnings)
    title = "Release the brake" if release_brake else "Resume"
    done = "The brake is released" if release_brake else "Cleanups are resumed"
    run = _make_api_call_runner(
        visit, f"{done} in {where}", "CleanupService.Resume", release_brake=release_brake, **fields
    )
    return Plan(title, effects, run, "/", seen, forecast, forecast.cleanups, is_dangerous=True)


async def plan_close_breaker(visit: Visit) -> Plan:
    """Build the plan for closing a handler's circuit breaker, so that its cleanups run again."""
    handler = visit.get("handler")
    status = (await visit.call("ClusterService.GetStatus")).status.cleanup
    breaker = next((each for each in status.breakers if each.handler == handler), None)
    if breaker is None:
        raise from_refusal(Refused(Reason.NOT_PAUSED, f"the breaker of handler {handler!r} is not open"))
    forecast = await _fetch_forecast(visit, "", handler=handler)
    effects = (
        f"The due cleanups of handler {handler} run again at once.",
        *forecast.sentences,
        "If the handler still fails, they use up attempts until the breaker opens again.",
    )
    fields = {"handler": handler, "reason": visit.get("reason")}
    run = _make_api_call_runner(visit, "The breaker is closed", "CleanupService.CloseBreaker", **fields)
    return Plan("Close the breaker", effects, run, "/cleanups", f"open ({breaker.reason})", forecast, forecast.cleanups)


async def plan_decision_on_cleanups(verdict: int, detail: str, visit: Visit) -> Plan:
    """Build the plan for applying an operator's decision (`verdict`), such as a retry, to the selected cleanups.

    Cleanups that have changed since the operator selected them are skipped. `detail` is added to the plan's
    description.
    """
    title, effect, is_dangerous = OFFERS[visit.get("action")]
    matches = [ITEM.fullmatch(each) for each in dict.fromkeys(visit.get_all("item"))]
    if not 0 < len(matches) <= ROWS_MAX or not all(matches):
        raise invalid("selection", f"must have 1 to {ROWS_MAX} cleanups; go back and select some")
    items: dict[str, list[dict[str, Any]]] = {}
    unchanged = []
    for namespace, generation, revision, name in (each.groups() for each in matches if each):
        seen = {"resource": name, "generation": int(generation), "revision": int(revision)}
        items.setdefault(namespace, []).append(seen)
        found = await visit.call_or_none("CleanupService.GetCleanup", namespace=namespace, resource=name)
        if found and all(getattr(found.cleanup, key) == value for key, value in seen.items()):
            unchanged.append(found.cleanup)

    async def run_action() -> Result:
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
    forecast = await _fetch_forecast_of_verdict(visit, verdict, unchanged)
    effects += forecast.sentences
    if verdict == cleanup_pb2.VERDICT_NOW:
        locked = (each.resource for each in unchanged if each.locked and not each.erasure)
        effects += (f"A running program has locked {name}. This overrules that lock." for name in locked)
    if verdict != cleanup_pb2.VERDICT_RETRY:
        effects += (
            f"This does not apply to {each.resource}: it is {each.erasure}." for each in unchanged if each.erasure
        )
    if changed := len(matches) - len(unchanged):
        effects.append(f"{changed} of the selected cleanups changed in the meantime, and will be skipped.")
    concerned = {(each.namespace, each.resource): each for each in (*forecast.cleanups, *unchanged)}
    shown = list(concerned.values())  # A deletion that succeeds retries other dead letters of its handler.
    return Plan(title, effects, run_action, "/cleanups", forecast=forecast, cleanups=shown, is_dangerous=is_dangerous)


async def _fetch_forecast_of_verdict(visit: Visit, verdict: int, cleanups: Sequence[Any]) -> Forecast:
    """Ask each namespace what the verdict deletes of these cleanups."""
    namespaces = sorted({each.namespace for each in cleanups})
    deletions = 0
    sentences: list[str] = []
    going: list[Any] = []
    for namespace in namespaces:
        names = [each.resource for each in cleanups if each.namespace == namespace]
        part = await _fetch_forecast(visit, namespace, verdict=verdict, resources=names)
        deletions += part.deletions
        going += part.cleanups
        sentences += [f"In namespace {namespace}: {' '.join(part.sentences)}"] if namespaces[1:] else part.sentences
    return Forecast(deletions, sentences, going)


async def _fetch_selected_resource(visit: Visit) -> tuple[Any, dict[str, str], str, str]:
    """Fetch the selected resource.

    Return the resource, the request fields that identify it, the URL of its page, and its revision as text for
    `Plan.seen`.
    """
    fields = {"namespace": visit.get("ns"), "resource": visit.get("name")}
    found = (await visit.call("ResourceService.GetResource", **fields)).resource
    seen = f"generation {found.generation}, revision {found.revision}"
    return found, fields, build_resource_url(found.namespace, found.name), seen


def _format_remaining_targets(resource: Any) -> str:
    """Return the targets that the resource's cleanup has yet to delete, separated by commas, or "nothing"."""
    return ", ".join(each.target for each in resource.steps if not each.done) or resource.target or "nothing"


async def plan_hold(visit: Visit) -> Plan:
    """Build the plan for placing a hold that never expires on a resource."""
    found, fields, back, _ = await _fetch_selected_resource(visit)
    effects = OFFERS["hold"].effect, "The hold never expires, whatever happens to the leases."
    run = _make_api_call_runner(
        visit, "The hold is placed", "ResourceService.Hold", reason=visit.get("reason"), **fields
    )
    return Plan("Hold", effects, run, back, subject=found.name)


async def plan_timed_hold(visit: Visit) -> Plan:
    """Build the plan for postponing a resource's deletion with a hold that expires after the requested duration."""
    found, fields, back, _ = await _fetch_selected_resource(visit)
    duration_ms = visit.parse_duration_ms("duration")
    if not 0 < duration_ms <= KEEP_MS_MAX:
        raise invalid(
            "duration", "must be more than zero, and at most ten years; for no time limit, place a hold instead"
        )
    until = f"until {format_timestamp(time.time_ns() // 1_000_000 + duration_ms)} UTC"

    async def run_action() -> Result:
        options = {"duration_ms": duration_ms, "reason": visit.get("reason"), "request_id": visit.get("request_id")}
        await visit.call("ResourceService.Hold", **fields, **options)
        return Result(f"The resource is held {until}")

    then = "the erasure then goes on" if found.erasure else f"the grace of {format_remaining(found.grace_ms)} follows"
    effects = (
        f"Postpones the deletion {until}; {then}.",
        "This places a hold that expires. A lease or another hold that lasts longer still protects the resource.",
    )
    return Plan(f"Keep for {visit.get('duration').strip()}", effects, run_action, back, subject=found.name)


async def plan_remove_hold(visit: Visit) -> Plan:
    """Build the plan for removing one hold from a resource."""
    found, fields, back, seen = await _fetch_selected_resource(visit)
    others = sum(each.id != visit.get("hold") for each in found.holds)
    effects = [f"Afterwards {counted(found.lease_count, 'lease')} and {counted(others, 'hold')} protect the resource."]
    forecast = await _fetch_forecast(visit, found.namespace, hold_id=visit.get("hold"), resources=[found.name])
    effects += forecast.sentences
    if forecast.deletions:
        effects.append(f"Its cleanup deletes {_format_remaining_targets(found)}.")
        if found.erasure:
            effects.append(f"It is {found.erasure}, so there is no grace, and what was kept is deleted too.")
        else:
            effects.append("Targets that were kept are not deleted.")
    run = _make_api_call_runner(
        visit, "The hold is removed", "ResourceService.Unhold", hold_id=visit.get("hold"), **fields
    )
    return Plan("Remove the hold", effects, run, back, seen, forecast, subject=found.name, is_dangerous=True)


async def plan_forget(visit: Visit) -> Plan:
    """Build the plan for removing a resource from the cluster's records without deleting its targets."""
    found, fields, back, seen = await _fetch_selected_resource(visit)
    effects = [
        OFFERS["forget"].effect,
        f"This leaves {_format_remaining_targets(found)} behind, and nobody will clean it.",
    ]
    story = await visit.call_or_none("ResourceService.Explain", **fields)
    if story and not found.kept_by and any(not (each.is_folder or each.is_excepted) for each in story.rows):
        effects[1] = f"Rows decide about {_format_remaining_targets(found)}: it is deleted after its last row has gone."
    if found.lease_count:
        effects.append(f"The resource is in use: this ends {counted(found.lease_count, 'lease')}.")
    options = {"generation": found.generation, "force": found.lease_count > 0, "reason": visit.get("reason")}
    run = _make_api_call_runner(visit, "The resource is forgotten", "ResourceService.Forget", **fields, **options)
    return Plan("Forget", effects, run, back, seen, subject=found.name, is_dangerous=True)


async def plan_end_leases(visit: Visit) -> Plan:
    """Build the plan for releasing all leases of one holder on its behalf."""
    fields = {"namespace": visit.get("ns"), "holder": visit.get("holder")}
    found = await visit.call("LeaseService.ListHolders", **fields)
    if not fields["holder"] or not found.holders:
        raise from_refusal(
            Refused(Reason.LEASE_NOT_FOUND, f"holder {fields['holder']!r} has no lease in this namespace")
        )
    (holder,) = found.holders

    async def run_action() -> Result:
        released = 0
        failure = ""
        for _ in range(RELEASE_CALLS_MAX):
            try:
                answer = await visit.call(
                    "LeaseService.BatchRelease", on_behalf=True, reason=visit.get("reason"), **fields
                )
            except CallError as error:
                failure = error.message
                break
            released += answer.released
            failure = (
                f"the holder still has {counted(answer.remaining, 'lease')}; repeat this action"
                if answer.remaining
                else ""
            )
            if not failure or released >= holder.leases:
                break
        return Result(f"{counted(released, 'lease')} ended", [failure] if failure else [])

    qualifier = "at most " if has_sampled_lease_times(holder) else ""
    heard = f"{qualifier}{format_remaining(holder.silent_ms)} ago"
    forecast = await _fetch_forecast(visit, visit.get("ns") or DEFAULT_NAMESPACE, holder=holder.name)
    effects = (
        f"This ends {counted(holder.leases, 'lease')}. The holder was last heard {heard}.",
        *forecast.sentences,
        (
            "Each resource without another lease, a hold or a keep is deleted after what was left of its lease, and"
            " its grace. No brake stops that."
        ),
        f"A locked file is deleted, too, {IN_USE_RISK}.",
    )
    silence = "silent" if holder.is_silent else "not silent"
    seen = f"{counted(holder.leases, 'lease')}, {silence}"
    leases = (await visit.call("LeaseService.ListLeases", page_size=GLANCE_ROWS_MAX, **fields)).leases
    return Plan(
        "End the leases",
        effects,
        run_action,
        "/holders",
        seen,
        forecast,
        cleanups=forecast.cleanups,
        leases=leases,
        subject=holder.name,
        is_dangerous=True,
    )


async def plan_close_silent_sessions(visit: Visit) -> Plan:
    """Build the plan for closing the selected silent sessions, so that the cluster stops waiting for their holders."""
    session_ids = visit.get("sessions").split()
    if not 0 < len(session_ids) <= SESSIONS_NAMED_MAX:
        raise invalid("sessions", f"must name 1 to {SESSIONS_NAMED_MAX} sessions; go back to the overview")

    async def run_action() -> Result:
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
    forecast = await _fetch_forecast(visit, visit.get("ns") or DEFAULT_NAMESPACE, session_ids=session_ids)
    effects = (effect, *forecast.sentences)
    return Plan(
        "End the wait",
        effects,
        run_action,
        "/",
        forecast=forecast,
        cleanups=forecast.cleanups,
        is_dangerous=True,
        needs_reason=False,
    )


async def plan_leadership_transfer(visit: Visit) -> Plan:
    """Build the plan for transferring the leadership to another node."""
    member = visit.get("member")
    header = visit.who.header
    effect = f"{header.leader_id} hands over to {member or 'another node'}. Calls pause briefly; no lease is lost."
    run = _make_api_call_runner(
        visit, "Leadership is handed over", "ClusterService.TransferLeadership", member_id=member
    )
    return Plan("Hand leadership over", (effect,), run, "/cluster", f"{header.leader_id} leads in term {header.term}")


async def plan_snapshot(visit: Visit) -> Plan:
    """Build the plan for writing a snapshot of this node's state to the backup storage."""
    header = visit.who.header
    effect = (
        f"{header.node_id} copies its state, now at entry {header.applied_index:,}, to the storage. "
        "It keeps serving calls meanwhile."
    )
    run = _make_api_call_runner(visit, "The snapshot is stored", "ClusterService.CreateSnapshot")
    return Plan("Take a snapshot", (effect,), run, "/cluster")


ACTIONS: Mapping[str, Callable[[Visit], Awaitable[Plan]]] = {
    "pause": plan_pause,
    "resume": plan_resume,
    "release-brake": partial(plan_resume, release_brake=True),
    "close-breaker": plan_close_breaker,
    "retry": partial(
        plan_decision_on_cleanups, cleanup_pb2.VERDICT_RETRY, "Fix the cause first, or the cleanup will fail again."
    ),
    "finish": partial(
        plan_decision_on_cleanups, cleanup_pb2.VERDICT_DONE, "If a cleanup has further steps, its next step runs."
    ),
    "give-up": partial(
        plan_decision_on_cleanups, cleanup_pb2.VERDICT_ABANDONED, "Earlier attempts may have deleted part of a target."
    ),
    "now": partial(
        plan_decision_on_cleanups,
        cleanup_pb2.VERDICT_NOW,
        "Keeps, holds, pauses, brakes and breakers still apply, and a dead letter still needs a retry.",
    ),
    "keep-for": plan_timed_hold,
    "hold": plan_hold,
    "unhold": plan_remove_hold,
    "forget": plan_forget,
    "end-leases": plan_end_leases,
    "close-silent": plan_close_silent_sessions,
    "transfer": plan_leadership_transfer,
    "snapshot": plan_snapshot,
}
"""The function that builds each action's plan, by the action's name in the URL `/do/<name>`."""
