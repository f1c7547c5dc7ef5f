"""ResourceService: reads, explains and forgets resources, and places and removes holds."""

import dataclasses
from collections.abc import Sequence
from functools import partial

import xxhash
from msgspec.structs import replace

from garbagetruck.base.targets import is_from_current_folder, is_location
from garbagetruck.base.waits import ERASING
from garbagetruck.cluster.access.grants import OPERATE, READ
from garbagetruck.cluster.api import errors, owners, pages, translate
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.api.missing_handlers import MissingHandlers, find_missing_handlers
from garbagetruck.cluster.api.questions import find_question
from garbagetruck.cluster.api.references import holds, rows, values
from garbagetruck.cluster.api.translate import build_explain_response
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.reads import Page, ResourceFilter, Story
from garbagetruck.cluster.machine.records import REFUSAL_HOLDS, TOKEN_LIMIT, Resource, ResourceState, Tombstone
from garbagetruck.cluster.machine.records.operations import BoundStories, Caller, ForgetResource, PlaceHold, RemoveHold
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.v1 import lease_pb2, resource_pb2

LISTED_STATES = frozenset(ResourceState) - {ResourceState.CLEANED}
"""The states that ListResources can filter by. Cleaned resources can only be looked up by name."""
WAITING_STATES = frozenset({ResourceState.ORPHANED, ResourceState.DUE})
"""The states of a resource in which a missing handler or worker is reported as a reason why it is not cleaned."""
KEEP_BEING_ERASED = (
    "something that was kept under this name is being erased by its path; explain that path, or list the resources"
    f" with `resource list --state {ERASING}`"
)


async def get_resource(call: Call, request: resource_pb2.GetResourceRequest) -> resource_pb2.GetResourceResponse:
    require("resource", request.resource)
    await call.require_namespace()
    known = call.node.machine.resource(call.namespace, request.resource)
    is_due = isinstance(known, Resource) and known.state is ResourceState.DUE
    missing = await find_missing_handlers(call) if is_due else MissingHandlers(call.node.cleanups, ())
    view = await call.read(request.consistency)
    resource = view.machine.resource(call.namespace, request.resource)
    if resource is None:
        raise errors.from_refusal(owners.build_not_found_refusal(call, view.machine, request.resource))
    leases = _lease_messages(resource, view) if isinstance(resource, Resource) else []
    question = find_question(call.node.cleanups, call.node.references, resource)
    message = translate.resource_message(resource, view, leases, _missing_handler_obstacle(resource, missing), question)
    return resource_pb2.GetResourceResponse(resource=message)


async def list_resources(call: Call, request: resource_pb2.ListResourcesRequest) -> resource_pb2.ListResourcesResponse:
    size = pages.page_size(request.page_size)
    after = pages.parse_numeric_page_token(request, request.page_token)
    states = translate.parse_resource_states(request.states, LISTED_STATES)
    await call.require_namespace()
    missing = await find_missing_handlers(call)
    view = await call.read_for_expensive_query(request.consistency)
    labels = translate.labels(request.labels)
    wanted = ResourceFilter(call.namespace, prefix=request.name_prefix, labels=labels, states=tuple(states))
    text = owners.prepare_search(call, request.search) if request.search else None
    compared: list[int] = []

    def is_visible(resource: Resource) -> bool:
        if seen := call.rights.may_see(resource.namespace, resource.name):
            compared.append(resource.generation)
        return seen

    def find_page(after: int, limit: int) -> Page[Resource]:
        if text is not None:
            return view.machine.search(wanted, text, after, limit, is_visible)[0]
        return view.machine.resources(wanted, after, limit, is_visible)

    def build_message(resource: Resource) -> resource_pb2.Resource:
        leases = view.machine.sample_leases(resource, request.search, view.clock_ms) if request.with_leases else ()
        return translate.resource_message(
            resource,
            view,
            [translate.listed_lease_message(each, view.machine) for each in leases],
            _missing_handler_obstacle(resource, missing),
            find_question(call.node.cleanups, call.node.references, resource),
        )

    resources, after = await pages.read_page(
        call, call.namespace, find_page, build_message, lambda each: each.generation, after=after, size=size
    )
    searched = sum(not after or each <= after for each in compared) if request.search else 0
    return resource_pb2.ListResourcesResponse(
        resources=resources, next_page_token=pages.next_page_token(request, after), searched=searched
    )


async def hold(call: Call, request: resource_pb2.HoldRequest) -> resource_pb2.HoldResponse:
    hold_id = request.hold_id or _generate_hold_id(call, request)
    operation = PlaceHold(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(),
        request.resource,
        hold_id,
        request.reason,
    )
    operation = replace(operation, duration_ms=request.duration_ms)
    if not call.rights.effective_grant.can(OPERATE):
        # A resource can have only so many holds. Recording the caller stops one caller from using all of them.
        operation = replace(operation, caller=Caller(call.resolve_actor_name()))
    outcome = await holds.place_hold(call, operation)
    return resource_pb2.HoldResponse(hold_id=hold_id, revision=outcome.revision, timed=bool(request.duration_ms))


async def unhold(call: Call, request: resource_pb2.UnholdRequest) -> resource_pb2.UnholdResponse:
    operation = RemoveHold(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(),
        request.resource,
        request.hold_id,
    )
    operation = await holds.address_removal(call, operation)
    if not call.rights.grant.can(OPERATE):
        known = (await call.read()).machine.resource(call.namespace, operation.resource)
        for each in known.holds if isinstance(known, Resource) else ():
            if each.id == request.hold_id and (each.actor != call.resolve_actor_name() or each.id in REFUSAL_HOLDS):
                call.rights.deny(f'remove the hold "{each.id}"', ("its own holds",))
        if call.rights.enforced:  # The hold may be replaced meanwhile, so the state machine checks its owner again.
            operation = replace(operation, caller=Caller(call.resolve_actor_name()))
    outcome = await owners.submit_for_resource(call, operation)
    return resource_pb2.UnholdResponse(revision=outcome.revision)


async def forget(call: Call, request: resource_pb2.ForgetRequest) -> resource_pb2.ForgetResponse:
    operation = ForgetResource(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(request.actor),
        request.resource,
        request.generation,
        request.reason,
        request.force,
    )
    await owners.submit_for_resource(call, operation)
    return resource_pb2.ForgetResponse()


async def explain(call: Call, request: resource_pb2.ExplainRequest) -> resource_pb2.ExplainResponse:
    require("resource", request.resource)
    errors.require_range("generation", request.generation, TOKEN_LIMIT)
    await call.require_namespace()
    missing_handlers = await find_missing_handlers(call)
    view = await call.read_for_expensive_query(request.consistency)
    name = request.resource
    may_see_name = call.rights.may_see(call.namespace, name)
    story = view.machine.build_story(call.namespace, name, view.clock_ms) if may_see_name else None
    found = owners.find_owner_or_keep(call, view.machine, name)
    is_owned = found is not None and found.owner is not None
    if story is None and not is_owned:
        found = owners.find_deletion(call, view.machine, name) or found
    # A relative path is only a guess, and a request is never answered for another namespace.
    meant = found if found is not None and found.namespace == call.namespace and is_location(name) else None
    subjects = _find_subjects_of_rows(call, view, name, story, meant)
    if story is None and meant is not None:
        response = _explain_target(call, request, view, missing_handlers, meant)
    elif story is None and found is None and subjects:
        response = resource_pb2.ExplainResponse(summary=_describe_unseen_tracking(subjects[0]), is_by_target=True)
    else:
        call.rights.require_access(READ, call.namespace, name)
        if story is None:
            return await _explain_unknown_name(call, view, name, found)
        response = _explain_story(call, request, view, missing_handlers, story)
        if not isinstance(story.record, Resource) and view.machine.is_keep_being_erased(call.namespace, name):
            response.summary = KEEP_BEING_ERASED
            response.ClearField("kept")  # A client would advise taking the keep back, which is refused.
            response.ClearField("kept_wall_ms")
        if found is not None and is_location(name):
            _add_meaning_as_path(response, call, name, found)
        if story.record is None and not subjects and (files := await values.find_files(call, name)):
            await _add_meaning_as_value(response, call, view, files)
    if subjects:
        _add_rows(response, [await rows.explain_subject(call, each, view.clock_ms) for each in subjects])
    return response


def _find_subjects_of_rows(
    call: Call, view: ReadView, name: str, story: Story | None, meant: owners.Finding | None
) -> list[rows.Subject]:
    """Return the targets in or around places that the explanation is about, and of which the caller may know."""
    record = story.record if story else None
    if isinstance(record, Resource) and record.cleanups:
        targets = [each.target for each in record.cleanups_left]
    elif isinstance(record, Tombstone):
        targets = [each.target for each in (record.steps.cleanups if record.steps else [record.cleanup])]
    elif meant is not None:
        targets = [meant.target]
    else:
        return owners.find_subjects_of_rows(call, view.machine, name)
    subjects = rows.find_subjects(call.node.references, view.machine, targets)
    if isinstance(known := record or (meant and meant.owner), Tombstone):
        return [dataclasses.replace(each, was_cleaned=True, was_erased=known.erasure_id > 0) for each in subjects]
    return subjects


def _describe_unseen_tracking(subject: rows.Subject) -> str:
    """Say what the cluster knows of a file in a place, of which the caller sees no resource and no keep, or ""."""
    if subject.tracking is rows.Tracking.KEPT:
        return "it was kept"
    if subject.tracking is rows.Tracking.UNTRACKED:
        return ""
    return "a resource that you may not see tracks it"


def _add_rows(response: resource_pb2.ExplainResponse, found: Sequence[resource_pb2.FileRows]) -> None:
    """Add what the last survey has found, also to the summary."""
    response.rows.extend(found)
    response.summary = response.summary.removesuffix(translate.NOBODY_CLEANS)
    is_one_of_several = len(found) > 1 or bool(response.resource.steps)
    for each in found:
        if each.description not in response.summary:  # A prediction already says that a folder stays.
            response.summary += f"; {each.target}: {each.description}" if is_one_of_several else f"; {each.description}"
    response.summary = response.summary.removeprefix("; ")


def _add_meaning_as_path(response: resource_pb2.ExplainResponse, call: Call, name: str, found: owners.Finding) -> None:
    """Add to the explanation of a name what it stands for as a path or URL, if that is something else."""
    taken = "; but taken as a path or URL"
    if found.owner is None:
        if not response.kept:
            response.summary += f"{taken}, it was kept, and is permanent"
    elif found.namespace != call.namespace:
        response.summary += f"{taken}, {found.describe_owner()} in namespace {found.namespace!r}"
    elif found.owner.name != name:
        response.owner = found.owner.name
        response.summary += f"{taken}, {found.describe_owner()}"


async def _explain_unknown_name(
    call: Call, view: ReadView, name: str, found: owners.Finding | None
) -> resource_pb2.ExplainResponse:
    """Explain the files that a row with this value names, or raise. `found` is what it stands for as a path or URL."""
    if found is not None:
        raise errors.from_refusal(owners.refuse_with_finding(call, name, found))
    files = await values.find_files(call, name)
    if files is None or not files.targets:
        raise _nothing_known_error(call, name, files.describe_limits() if files else "")
    response = resource_pb2.ExplainResponse(is_by_target=True)
    await _add_meaning_as_value(response, call, view, files)
    return response


async def _add_meaning_as_value(
    response: resource_pb2.ExplainResponse, call: Call, view: ReadView, files: values.Found
) -> None:
    """Add to an explanation the files that its name stands for as the value of a row."""
    if not files.targets:
        return
    clauses = [response.summary.removesuffix(translate.NOBODY_CLEANS)]
    for subject in rows.find_subjects(call.node.references, view.machine, files.targets):
        said = await rows.explain_subject(call, subject, view.clock_ms)
        response.rows.append(said)
        clauses.append(f"taken as a row's value, it means {values.to_location(subject)}: {said.description}")
        found = owners.find_owner_or_keep(call, view.machine, subject.target)
        if found is not None and found.owner is not None:
            clauses.append(f"{found.describe_owner()} in namespace {found.namespace!r}")
        else:
            clauses.append(_describe_unseen_tracking(subject))
    clauses.append(files.describe_limits())
    response.summary = "; ".join(filter(None, clauses))


def _nothing_known_error(call: Call, name: str, unsearched: str) -> errors.CallError:
    """Return the error of `Explain` for an unknown name. `unsearched` says why a place may have such a file anyway."""
    what = f"nothing is known of a resource {name!r} in namespace {call.namespace!r}"
    advice = "" if call.node.history is None else "cleanup history"
    if is_location(name):
        why = "no resource that you may see there has it as its name or its target, or it is long gone"
    elif is_from_current_folder(name):
        why = "no resource there has this name, and a node does not know your current folder"
    else:
        why = "no resource has had this name lately; `resource list --search` also looks in the names of their files"
    if advice:
        why += f"; `{advice}` reaches further back"
    if unsearched:
        message = f"{what}: {why}; {unsearched}"
        return errors.from_reason("RESOURCE_NOT_FOUND", message, field="resource", advice=advice, unsearched=unsearched)
    return errors.from_reason("RESOURCE_NOT_FOUND", f"{what}: {why}", field="resource", advice=advice)


def _explain_target(
    call: Call, request: resource_pb2.ExplainRequest, view: ReadView, missing: MissingHandlers, found: owners.Finding
) -> resource_pb2.ExplainResponse:
    """Explain the thing at the path or URL that the request gave in place of a resource's name."""
    machine = view.machine
    owner = found.owner
    name = machine.find_name_of_keep(found.namespace, found.target) if owner is None else owner.name
    name = name if name and call.rights.may_see(found.namespace, name) else ""
    story = machine.build_story(found.namespace, name, view.clock_ms) if name else None
    # The name may belong to a later resource by now, whose story says nothing about this target.
    generation = story.record.generation if story and story.record else 0
    owner_generation = owner.generation if owner else 0
    if story is not None and generation == owner_generation:
        response = _explain_story(call, request, view, missing, story)
    elif isinstance(owner, Tombstone):
        response = resource_pb2.ExplainResponse(summary=translate.summarize_finished_cleanup(owner, view))
    else:
        response = resource_pb2.ExplainResponse(summary="nothing cleans it, and a hold does not apply", kept=True)
    if owner is not None:
        lead = found.describe_owner()
    elif name:
        lead = f"it is permanent, because it was kept as resource {name!r}"
    else:
        lead = "it is permanent, because it or a folder above it was kept"
    response.summary = f"{lead}; {response.summary}"
    response.owner = name
    response.is_by_target = True
    return response


def _explain_story(
    call: Call, request: resource_pb2.ExplainRequest, view: ReadView, missing_handlers: MissingHandlers, story: Story
) -> resource_pb2.ExplainResponse:
    if story.record is not None and request.generation not in (0, story.record.generation):
        current = story.record.generation
        raise errors.from_reason(
            "RESOURCE_NOT_FOUND",
            f"resource {request.resource!r} is in generation {current}; earlier ones are not remembered",
            field="generation",
        )
    if (missing := _missing_handler_obstacle(story.record, missing_handlers)) is not None:
        story = dataclasses.replace(story, obstacles=(*story.obstacles, missing))
    return build_explain_response(
        story, view, missing, find_question(call.node.cleanups, call.node.references, story.record)
    )


async def bound_stories(call: Call, request: resource_pb2.BoundStoriesRequest) -> resource_pb2.BoundStoriesResponse:
    """Set how long the cluster keeps the events that `Explain` shows for each resource."""
    operation = BoundStories(call.entered_ms, request.request_id, call.resolve_actor_name(), request.age_ms)
    await call.submit(operation, Acknowledged)
    return resource_pb2.BoundStoriesResponse()


def _missing_handler_obstacle(record: Resource | Tombstone | None, missing: MissingHandlers) -> Obstacle | None:
    """If the resource's cleanup is waiting and its handler or worker is missing, return that as a reason for the wait.

    Otherwise return None.
    """
    return missing.obstacle(record) if isinstance(record, Resource) and record.state in WAITING_STATES else None


def _generate_hold_id(call: Call, request: resource_pb2.HoldRequest) -> str:
    """Generate an id for a hold whose request gives none. A retry gets the same id, so it stays one operation (I6)."""
    if not request.request_id:
        return call.node.draw_id()
    return f"hold-{xxhash.xxh3_128_hexdigest(request.request_id.encode())}"


def _lease_messages(resource: Resource, view: ReadView) -> list[lease_pb2.Lease]:
    """Return as many of the resource's leases as fit into a response, in the order in which they were acquired."""
    views = (view.machine.lease(lease_id, view.clock_ms) for lease_id in view.machine.leases_on(resource))
    known = (lease for lease in views if lease is not None)
    messages, _ = pages.build_messages_within_size_limit(
        known, partial(translate.listed_lease_message, machine=view.machine), lambda lease: lease.fencing_token, 0
    )
    return messages
