"""CleanupService: list and preview cleanups, and apply operators' decisions."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import batched

from msgspec.structs import replace

from garbagetruck.base.targets import matches_search, normalize_for_search
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.access.grants import OPERATE
from garbagetruck.cluster.api import errors, owners, pages, translate
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, Call, require
from garbagetruck.cluster.api.forecasting.counting import Counting, check_change
from garbagetruck.cluster.api.forecasting.fates import Prospect
from garbagetruck.cluster.api.forecasting.wording import build_forecast
from garbagetruck.cluster.api.lease import derive_item_request_id
from garbagetruck.cluster.api.missing_handlers import MissingHandlers, find_missing_handlers
from garbagetruck.cluster.api.questions import find_question
from garbagetruck.cluster.api.references.preview import preview_places
from garbagetruck.cluster.api.translate import OUTCOMES
from garbagetruck.cluster.errors import OutcomeUnknown
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.reads import Page, Queries, ResourceFilter
from garbagetruck.cluster.machine.records import (
    DEFAULT_NAMESPACE,
    CleanupSpec,
    FleetSettings,
    Resource,
    ResourceState,
    Tombstone,
)
from garbagetruck.cluster.machine.records.operations import (
    CloseBreaker,
    OperatorVerdict,
    PauseCleanups,
    ResumeCleanups,
    SetFleetBrake,
    SettleCleanup,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Outcome, Reason, Refused
from garbagetruck.v1 import cleanup_pb2, event_pb2

LISTED_STATES = frozenset({ResourceState.ORPHANED, ResourceState.DUE, ResourceState.CLAIMED, ResourceState.DEAD_LETTER})
VERDICTS: Mapping[int, OperatorVerdict] = frozendict(
    {
        cleanup_pb2.VERDICT_RETRY: OperatorVerdict.RETRY,
        cleanup_pb2.VERDICT_DONE: OperatorVerdict.DONE,
        cleanup_pb2.VERDICT_ABANDONED: OperatorVerdict.ABANDONED,
        cleanup_pb2.VERDICT_NOW: OperatorVerdict.NOW,
    }
)

ITEM_FIELDS = frozenset(cleanup_pb2.SettleItem.DESCRIPTOR.fields_by_name)
YEAR_MS = 365 * 24 * 3_600_000
WALL_MS_MAX = 2**53


async def list_cleanups(call: Call, request: cleanup_pb2.ListCleanupsRequest) -> cleanup_pb2.ListCleanupsResponse:
    """List one page of the pending cleanups, or of the finished cleanups if the state CLEANED is requested."""
    size = pages.page_size(request.page_size)
    after = pages.parse_numeric_page_token(request, request.page_token)
    states = translate.parse_resource_states(request.states, LISTED_STATES | {ResourceState.CLEANED})
    _check_filters(request, states)
    selected_namespace_filter(request)
    await call.require_namespace()
    missing = await find_missing_handlers(call)
    view = await call.read_for_expensive_query(request.consistency)
    since_ms = 0
    if ResourceState.CLEANED in states:
        since_ms = view.machine.deletions_since_ms
        cleanups, after = await _list_finished_cleanups_page(call, request, view.machine, after, size)
    else:
        cleanups, after = await pages.read_page(
            call,
            selected_namespace_filter(request),
            partial(_list_pending_cleanups_page, call, request, view, states),
            lambda each: _pending_cleanup_message(call, view, missing, each),
            lambda each: each.generation,
            after=after,
            size=size,
        )
    return cleanup_pb2.ListCleanupsResponse(
        cleanups=cleanups,
        next_page_token=pages.next_page_token(request, after),
        record_since_ms=since_ms,
        record_since_wall_ms=since_ms and view.machine.time_of_day(since_ms),
    )


async def get_cleanup(call: Call, request: cleanup_pb2.GetCleanupRequest) -> cleanup_pb2.GetCleanupResponse:
    require("resource", request.resource)
    await call.require_namespace()
    missing = await find_missing_handlers(call)
    view = await call.read(request.consistency)
    resource = view.machine.resource(call.namespace, request.resource)
    if resource is None:
        raise errors.from_refusal(owners.build_not_found_refusal(call, view.machine, request.resource))
    if not isinstance(resource, Resource):
        gone = f": its cleanup is over ({translate.describe_cleanup_outcome(resource)})"
        raise errors.from_reason(
            "RESOURCE_NOT_FOUND",
            f"no resource {request.resource!r} in namespace {call.namespace!r}{gone}",
            field="resource",
        )
    kept_by = view.machine.kept_by(resource)
    if resource.cleanup is None or kept_by or resource.only_protects or resource.state not in LISTED_STATES:
        if kept_by:
            why = f"became permanent: {kept_by!r} kept it"
        elif resource.cleanup is None:
            why = "has no cleanup"
        elif resource.only_protects:
            why = "has no cleanup: it only protects a file that rows hold"
        else:
            why = f"is {resource.state}"
        raise errors.from_reason("CLEANUP_NOT_FOUND", f"resource {resource.name!r} {why}", field="resource")
    return cleanup_pb2.GetCleanupResponse(cleanup=_pending_cleanup_message(call, view, missing, resource))


async def retry(call: Call, request: cleanup_pb2.RetryRequest) -> cleanup_pb2.RetryResponse:
    verdict = SettleCleanup(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(request.actor),
        request.resource,
        OperatorVerdict.RETRY,
        "",
    )
    outcome = await owners.submit_for_resource(call, verdict)
    return cleanup_pb2.RetryResponse(revision=outcome.revision)


async def discard(call: Call, request: cleanup_pb2.DiscardRequest) -> cleanup_pb2.DiscardResponse:
    common = (
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(request.actor),
        request.resource,
    )
    verdict = SettleCleanup(*common, OperatorVerdict.DISCARD, request.reason)
    await owners.submit_for_resource(call, verdict)
    return cleanup_pb2.DiscardResponse()


async def settle(call: Call, request: cleanup_pb2.SettleRequest) -> cleanup_pb2.SettleResponse:
    """Apply an operator's verdict to one cleanup: retry it, run it now, or mark it as done or abandoned."""
    operation = SettleCleanup(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(request.actor),
        request.resource,
        _parse_verdict(request.verdict),
        request.reason,
        request.generation,
        request.revision,
    )
    outcome = await owners.submit_for_resource(call, operation)
    return cleanup_pb2.SettleResponse(revision=outcome.revision, waits=outcome.state is ResourceState.CLAIMED)


async def batch_settle(call: Call, request: cleanup_pb2.BatchSettleRequest) -> cleanup_pb2.BatchSettleResponse:
    """Apply one operator's verdict to many cleanups, and report the items that were refused."""
    call.check_item_count("items", len(request.items))
    namespace = call.namespace
    verdict = _parse_verdict(request.verdict)
    entered_ms = call.entered_ms
    operations = [
        SettleCleanup(
            entered_ms,
            namespace,
            derive_item_request_id(request.request_id, position),
            call.resolve_actor_name(request.actor),
            item.resource,
            verdict,
            request.reason,
            item.generation,
            item.revision,
        )
        for position, item in enumerate(request.items)
    ]
    for position, operation in enumerate(operations):
        if position % ITEMS_PER_SLICE == 0:
            await call.node.budget.wait()
        try:
            operations[position] = _with_new_target(operation, request.items[position].new_target)
            call.check(operations[position])
        except errors.CallError as error:
            if error.field in ITEM_FIELDS:
                error.field = f"items[{position}].{error.field}"
            elif error.field.endswith("target"):
                error.field = f"items[{position}].new_target"
            raise
    await call.require_namespace()
    refusals = await _refuse_wrong_targets(call, operations)
    if verdict is OperatorVerdict.NOW:
        refusals.update(_refuse_possibly_kept_resources(call, operations))
    for position, operation in enumerate(operations):
        try:
            call.rights.require_access(OPERATE, namespace, operation.resource)
        except errors.CallError as error:
            refusals[position] = Refused(Reason.PERMISSION_DENIED, error.message)
    sent = {position: each for position, each in enumerate(operations) if position not in refusals}
    if sent:
        refusals |= await _commit_verdicts(call, sent)
    return cleanup_pb2.BatchSettleResponse(
        settled=len(operations) - len(refusals), errors=await call.build_item_errors(sorted(refusals.items()))
    )


async def _commit_verdicts(call: Call, verdicts: Mapping[int, SettleCleanup]) -> dict[int, Refused]:
    """Commit the verdicts, which are given by their position in the request, and return the refusals by position."""
    outcomes = await call.commit_items(list(verdicts.values()))
    refusals: dict[int, Refused] = {}
    for position, outcome in zip(verdicts, outcomes, strict=True):
        if isinstance(outcome, Refused):
            refusals[position] = owners.reword_not_found(call, call.node.machine, verdicts[position].resource, outcome)
            if len(refusals) % ITEMS_PER_SLICE == 0:
                await call.node.budget.wait()
    return refusals


async def pause(call: Call, request: cleanup_pb2.PauseRequest) -> cleanup_pb2.PauseResponse:
    operation = PauseCleanups(
        call.entered_ms,
        selected_namespace_filter(request),
        request.request_id,
        call.resolve_actor_name(),
        request.reason,
    )
    await call.submit(operation, Acknowledged)
    return cleanup_pb2.PauseResponse()


async def resume(call: Call, request: cleanup_pb2.ResumeRequest) -> cleanup_pb2.ResumeResponse:
    if request.release_brake:
        call.rights.require_reason(request.reason, "release the brake")
    if request.end_wait:
        if request.release_brake:
            raise errors.invalid("end_wait", "cannot be combined with release_brake; send it alone")
        call.rights.require_reason(request.reason, "end the wait")
    operation = ResumeCleanups(
        call.entered_ms,
        selected_namespace_filter(request),
        request.request_id,
        call.resolve_actor_name(),
        request.reason,
        request.release_brake,
        request.end_wait,
    )
    if request.end_wait and request.all_namespaces:
        await _end_all_restore_waits(call, operation)
    else:
        await call.submit(operation, Acknowledged)
    return cleanup_pb2.ResumeResponse()


async def _end_all_restore_waits(call: Call, operation: ResumeCleanups) -> None:
    """Let cleanups start again in every namespace that is still waiting after a restore from a backup.

    One operation is sent for each namespace. A single operation without a namespace would do something else: it would
    lift the cluster-wide pause.
    """
    call.check(replace(operation, namespace=DEFAULT_NAMESPACE))
    names = [each.name for each in (await call.read()).machine.namespaces()]
    outcomes: list[Outcome] = []
    for some in batched(names, call.node.limits.items_per_request_max):
        outcomes += await call.commit([replace(operation, namespace=name) for name in some])
    refusals = [each for each in outcomes if isinstance(each, Refused)]
    failures = [each for each in refusals if each.reason not in (Reason.NOT_PAUSED, Reason.NAMESPACE_NOT_FOUND)]
    has_ended_one = len(refusals) < len(outcomes)
    if failures and has_ended_one:
        raise OutcomeUnknown(f"the wait ended in only some namespaces, so repeat the call: {failures[0].message}")
    if failures:
        raise errors.from_refusal(failures[0])
    if not has_ended_one:
        raise errors.from_refusal(
            Refused(Reason.NOT_PAUSED, "there is no wait to end: no namespace is waiting after a restore")
        )


async def close_breaker(call: Call, request: cleanup_pb2.CloseBreakerRequest) -> cleanup_pb2.CloseBreakerResponse:
    operation = CloseBreaker(
        call.entered_ms, request.request_id, call.resolve_actor_name(), request.handler, request.reason
    )
    await call.submit(operation, Acknowledged)
    return cleanup_pb2.CloseBreakerResponse()


async def set_fleet_brake(call: Call, request: cleanup_pb2.SetFleetBrakeRequest) -> cleanup_pb2.SetFleetBrakeResponse:
    settings = {field.name: value for field, value in request.ListFields() if field.name != "request_id"}
    if not settings:
        raise errors.invalid("holders_min", "no setting is given; set at least one of enabled, holders_min, share")
    operation = SetFleetBrake(
        call.entered_ms, request.request_id, call.resolve_actor_name(), FleetSettings(**settings), tuple(settings)
    )
    outcome = await call.submit(operation, Acknowledged)
    return cleanup_pb2.SetFleetBrakeResponse(revision=outcome.revision)


async def preview(call: Call, request: cleanup_pb2.PreviewRequest) -> cleanup_pb2.PreviewResponse:
    """List one page of the cleanups that are expected to be due within `within_ms`."""
    size = pages.page_size(request.page_size)
    after = pages.parse_numeric_page_token(request, request.page_token)
    errors.require_range("within_ms", request.within_ms, YEAR_MS, ", a year")
    if request.HasField("change"):
        return await _forecast(call, request)
    if request.all_namespaces:
        raise errors.invalid("all_namespaces", "needs a change; without one, preview each namespace by itself")
    await call.require_namespace()
    missing = await find_missing_handlers(call)
    view = await call.read_for_expensive_query(request.consistency)
    machine = view.machine
    until_ms = view.clock_ms + request.within_ms

    def is_due_in_period(resource: Resource) -> bool:
        if not (call.rights.may_see(resource.namespace, resource.name) and machine.will_be_cleaned(resource)):
            return False
        if resource.state is not ResourceState.LIVE:
            return resource.due_ms <= until_ms
        end = machine.expected_end_from_leases(resource)
        return end.kind is not Wait.LEASE and end.until_ms <= until_ms

    states = ResourceState if request.with_timers else LISTED_STATES
    wanted = ResourceFilter(call.namespace, states=tuple(states), labels=translate.labels(request.labels))
    cleanups, after = await pages.read_page(
        call,
        call.namespace,
        partial(machine.resources, wanted, matches=is_due_in_period),
        lambda resource: _build_preview_row(call, view, missing, resource, until_ms),
        lambda resource: resource.generation,
        after=after,
        size=size,
    )
    response = cleanup_pb2.PreviewResponse(
        cleanups=cleanups, next_page_token=pages.next_page_token(request, after), with_timers=request.with_timers
    )
    if request.with_timers and not (request.page_token or request.labels):
        response.places.extend(preview_places(call, until_ms))
    return response


async def _forecast(call: Call, request: cleanup_pb2.PreviewRequest) -> cleanup_pb2.PreviewResponse:
    """Say what will be deleted within `within_ms`, if an operator makes the request's change."""
    namespace = selected_namespace_filter(request)
    check_change(request.change, all_namespaces=request.all_namespaces, grace_ms_max=WALL_MS_MAX)
    await call.require_namespace()
    missing = await find_missing_handlers(call)
    view = await call.read_for_expensive_query(request.consistency)
    until_ms = view.clock_ms + request.within_ms
    prospect = Prospect(view=view, missing=missing, change=request.change, namespace=namespace, until_ms=until_ms)
    tally = await Counting(call, prospect, lambda each: _build_preview_row(call, view, missing, each, until_ms)).count()
    return cleanup_pb2.PreviewResponse(
        cleanups=tally.rows, places=tally.places, forecast=build_forecast(tally, request)
    )


def _list_pending_cleanups_page(
    call: Call,
    request: cleanup_pb2.ListCleanupsRequest,
    view: ReadView,
    states: frozenset[ResourceState],
    after: int,
    size: int,
) -> Page[Resource]:
    """Return one page of the resources with unfinished cleanups that match the request's filters."""
    machine = view.machine
    since_ms = view.clock_ms - request.orphaned_for_ms
    matches_filters = _build_common_filter(call, request, machine)
    error = request.error_contains.casefold()

    def is_listed(resource: Resource) -> bool:
        fits = (
            matches_filters(resource) and error in resource.last_error.casefold() and resource.orphaned_ms <= since_ms
        )
        return fits and machine.will_be_cleaned(resource)

    return machine.cleanups(
        selected_namespace_filter(request) or None,
        states,
        after,
        size,
        is_listed,
        request.resource or request.name_prefix,
    )


def _pending_cleanup_message(
    call: Call, view: ReadView, missing: MissingHandlers, resource: Resource
) -> cleanup_pb2.Cleanup:
    """Build the API message for an unfinished cleanup.

    If the cleanup has failed and its target has moved, include the new target.
    """
    obstacle = _find_obstacle_if_overdue(view, missing, resource)
    question = find_question(call.node.cleanups, call.node.references, resource)
    message = translate.cleanup_message(resource, view, obstacle, missing.obstacle(resource), question)
    if resource.cleanup is not None and resource.last_error:
        target = _resolve_current_target(call, resource.cleanup)
        message.new_target = "" if target == resource.cleanup.target else target
    return message


def _refuse_possibly_kept_resources(call: Call, erasures: Sequence[SettleCleanup]) -> Iterator[tuple[int, Refused]]:
    """Yield (position, refusal) for each resource that may have been made permanent by a keep that a restore lost.

    An operator who deletes many resources at once expects permanent files to be skipped, so these must not be deleted.
    """
    machine = call.node.machine
    for position, each in enumerate(erasures):
        known = machine.resource(each.namespace, each.resource)
        if isinstance(known, Resource) and machine.is_in_doubt(known):
            why = (
                f"a restore may have lost the keep of {each.resource!r}; to delete it anyway, name it in `cleanup now`"
            )
            yield position, Refused(Reason.NOT_IN_GRACE, why, "resource")


async def _refuse_wrong_targets(call: Call, operations: Sequence[SettleCleanup]) -> dict[int, Refused]:
    """Return a refusal, by position, for each operation that tries to redirect a cleanup to the wrong target.

    The new target must equal the target that this node computes from the cleanup's parameters. So a caller can confirm
    that a target has moved, but can never choose what is deleted.
    """
    moves = {position: each for position, each in enumerate(operations) if each.target is not None}
    if not moves:
        return {}
    machine = (await call.read()).machine
    refusals = {}
    for position, each in moves.items():
        # If this request is a retry, the resource may already be cleaned, and this lookup returns its `Tombstone`.
        known = machine.resource(each.namespace, each.resource)
        cleanup = known.cleanup if known is not None and known.generation == each.generation else None
        if cleanup is None or _resolve_current_target(call, cleanup) != each.target:
            why = f"the cleanup of {each.resource!r} does not resolve to {each.target!r} now; check its current target"
            refusals[position] = Refused(Reason.RESOURCE_CHANGED, why, "resource")
    return refusals


def _build_preview_row(
    call: Call, view: ReadView, missing: MissingHandlers, resource: Resource, until_ms: int
) -> cleanup_pb2.Cleanup:
    """Build the message for one row of the preview of upcoming cleanups.

    If something blocks the cleanup for a limited time, such as the wait after a restore, the due time is postponed.
    """
    obstacle = _find_obstacle(view, missing, resource, until_ms)
    question = find_question(call.node.cleanups, call.node.references, resource)
    message = translate.cleanup_message(resource, view, obstacle, missing.obstacle(resource), question)
    if resource.state is ResourceState.LIVE:
        message.due_ms = view.machine.expected_end_from_leases(resource).until_ms
        message.due_wall_ms = view.machine.time_of_day(message.due_ms)
        message.due_in_ms = max(0, message.due_ms - view.clock_ms)
    postponed_ms = view.machine.postponed_until_ms(resource, until_ms)
    message.due_in_ms = max(message.due_in_ms, postponed_ms - view.clock_ms)
    return message


def _find_obstacle_if_overdue(view: ReadView, missing: MissingHandlers, resource: Resource) -> Obstacle | None:
    """Return what blocks a cleanup whose due time has passed. Return None if it is not blocked, or not due yet."""
    is_blocked = resource.state is ResourceState.ORPHANED and 0 < resource.due_ms <= view.machine.clock_ms
    if resource.state is not ResourceState.DUE and not is_blocked:
        return None
    return _find_obstacle(view, missing, resource, max(view.clock_ms, resource.due_ms))


def _find_obstacle(view: ReadView, missing: MissingHandlers, resource: Resource, until_ms: int) -> Obstacle | None:
    """Return what would block the cleanup at `until_ms`, including a missing handler or worker, or else None."""
    return view.machine.first_lasting_obstacle(resource, until_ms) or missing.obstacle(resource)


def selected_namespace_filter(
    request: cleanup_pb2.PauseRequest
    | cleanup_pb2.ResumeRequest
    | cleanup_pb2.ListCleanupsRequest
    | cleanup_pb2.PreviewRequest
    | event_pb2.WatchRequest
    | event_pb2.ListEventsRequest,
) -> str:
    """Return the namespace that the request selects, or "" if it selects all namespaces."""
    if not request.all_namespaces:
        return request.namespace or DEFAULT_NAMESPACE
    if request.namespace:
        raise errors.invalid("namespace", "is given together with all_namespaces; give one of the two")
    return ""


def _check_filters(request: cleanup_pb2.ListCleanupsRequest, states: frozenset[ResourceState]) -> None:
    """Raise `CallError` if a filter is invalid, or does not apply to the requested states.

    Returning an empty list instead would wrongly suggest that nothing was deleted.
    """
    done = ResourceState.CLEANED in states
    if done and len(states) > 1:
        raise errors.invalid("states", "combines CLEANED with other states; request CLEANED in a separate call")
    for field, most in (("orphaned_for_ms", YEAR_MS), ("since_wall_ms", WALL_MS_MAX), ("until_wall_ms", WALL_MS_MAX)):
        errors.require_range(field, getattr(request, field), most)
    which = "cleanups that are done" if done else "cleanups that are not done"
    inapplicable_fields = ("error_contains", "orphaned_for_ms") if done else ("since_wall_ms", "until_wall_ms")
    for field in inapplicable_fields:
        if getattr(request, field):
            raise errors.invalid(field, f"does not apply to {which}; leave it out, or ask for another state")
    for position, number in enumerate(request.outcomes):
        if number not in event_pb2.CleanupOutcome.values():
            raise errors.invalid(f"outcomes[{position}]", f"is {number}, which this version does not know")
        if number and (number in OUTCOMES.values()) != done:
            raise errors.invalid(
                f"outcomes[{position}]",
                f"is not a possible outcome of {which}; leave this outcome out, or list the cleanups in another state",
            )


async def _list_finished_cleanups_page(
    call: Call, request: cleanup_pb2.ListCleanupsRequest, machine: Queries, after: int, size: int
) -> tuple[list[cleanup_pb2.Cleanup], int]:
    """Return one page of finished cleanups, and the position after which the next page begins."""
    matches_filters = _build_common_filter(call, request, machine)
    since_ms = request.since_wall_ms
    until_ms = request.until_wall_ms or WALL_MS_MAX

    def is_listed(cleaned: Tombstone) -> bool:
        if not matches_filters(cleaned):
            return False
        wall_ms = machine.time_of_day(cleaned.cleaned_ms)
        return not wall_ms or since_ms <= wall_ms <= until_ms

    find = partial(machine.deletions, is_listed)
    build_message = partial(translate.finished_cleanup_message, machine=machine)
    return await pages.read_page(call, "", find, build_message, lambda each: each.number, after=after, size=size)


def _build_common_filter(
    call: Call, request: cleanup_pb2.ListCleanupsRequest, machine: Queries
) -> Callable[[Resource | Tombstone], bool]:
    """Return a predicate for the request's filters that apply to both pending and finished cleanups."""
    namespace = selected_namespace_filter(request)
    name = request.resource
    prefix = request.name_prefix
    handler = request.handler
    target = normalize_for_search(owners.normalize_search_text(call, request.target))
    outcomes = frozenset(request.outcomes)

    def matches_filters(each: Resource | Tombstone) -> bool:
        return (
            each.cleanup is not None
            and namespace in ("", each.namespace)
            and name in ("", each.name)
            and each.name.startswith(prefix)
            and call.rights.may_see(each.namespace, each.name)
            and handler in ("", each.cleanup.handler)
            and (
                not target
                or any(matches_search(normalize_for_search(step.target), target) for step in _cleanups_to_search(each))
            )
            and (not outcomes or not outcomes.isdisjoint(translate.matching_outcome_filters(each, machine)))
        )

    return matches_filters


def _cleanups_to_search(record: Resource | Tombstone) -> Sequence[CleanupSpec]:
    """Return the cleanups of this record whose targets are compared with the search text.

    For a finished cleanup (a `Tombstone`) this is a single cleanup, because each finished cleanup of a resource is
    listed in its own row.
    """
    return record.cleanups if isinstance(record, Resource) else (record.cleanup,)


def _with_new_target(operation: SettleCleanup, target: str) -> SettleCleanup:
    """Return the operation with its new target set, if `target` is given.

    A new target is accepted only for a retry that names the resource's generation. Otherwise raise `CallError`.
    """
    if not target:
        return operation
    if operation.verdict is not OperatorVerdict.RETRY or not operation.generation:
        raise errors.invalid("new_target", "requires VERDICT_RETRY and the resource's generation; give both")
    return replace(operation, target=target)


def _parse_verdict(number: int) -> OperatorVerdict:
    verdict = VERDICTS.get(number)
    if verdict is None:
        names = ", ".join(each.name for each in VERDICTS.values())
        raise errors.invalid("verdict", f"is {number}; it must be one of {names}")
    return verdict


def _resolve_current_target(call: Call, cleanup: CleanupSpec) -> str:
    """Return the target that the cleanup's handler and parameters resolve to now, or "" if they cannot be resolved."""
    try:
        return call.node.cleanups.resolve_cleanup(cleanup.handler, dict(cleanup.parameters)).target
    except errors.CallError:
        return ""
