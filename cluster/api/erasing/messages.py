"""Builds the `Erasure` message from a mark, from the record of its end, or from a plan."""

from collections.abc import Iterable, Mapping

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.api import translate
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import keepers, locations, plans, traces
from garbagetruck.cluster.api.erasing.plans import Plan
from garbagetruck.cluster.api.missing_handlers import MissingHandlers
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.records import (
    CleanupSpec,
    EndedErasure,
    ErasureEnd,
    Resource,
    ResourceState,
    Tombstone,
)
from garbagetruck.cluster.machine.records.operations import EraseResource
from garbagetruck.v1 import erasure_pb2, resource_pb2

STATES: Mapping[ErasureEnd, erasure_pb2.ErasureState.ValueType] = frozendict(
    {
        ErasureEnd.ERASED: erasure_pb2.ERASURE_STATE_ERASED,
        ErasureEnd.CANCELLED: erasure_pb2.ERASURE_STATE_CANCELLED,
        ErasureEnd.NOT_FOUND: erasure_pb2.ERASURE_STATE_NOT_FOUND,
    }
)


def find_erasure(call: Call, name: str, erasure_id: int, missing: MissingHandlers) -> erasure_pb2.Erasure | None:
    """Return the erasure with this id as it stands, or None if the call's namespace has no record of it."""
    resource = plans.find_tracked(call, name)
    if resource is not None and resource.erasure_id == erasure_id:
        return describe_mark(call, resource, missing)
    ended = call.node.machine.ended_erasure(erasure_id)
    return _describe_end(call, ended) if ended and (ended.namespace, ended.name) == (call.namespace, name) else None


def describe_mark(call: Call, resource: Resource, missing: MissingHandlers) -> erasure_pb2.Erasure:
    machine = call.node.machine
    mark = machine.erasure(resource)
    assert mark is not None, "the resource must be marked"
    of_node = missing.obstacle(resource) if resource.state in (ResourceState.ORPHANED, ResourceState.DUE) else None
    return erasure_pb2.Erasure(
        id=mark.id,
        namespace=mark.namespace,
        resource=mark.name,
        state=erasure_pb2.ERASURE_STATE_WAITING,
        targets=[_describe_target(call, each) for each in resource.cleanups],
        actor=mark.actor,
        reason=mark.reason,
        obstacles=_describe_obstacles(filter(None, (*machine.explain_obstacles(resource), of_node))),
        has_begun=not resource.is_intact,
    )


def _describe_end(call: Call, ended: EndedErasure) -> erasure_pb2.Erasure:
    record = call.node.machine.resource(ended.namespace, ended.name)
    cleanups = (
        () if record is None else record.cleanups if isinstance(record, Resource) else plans.list_cleanups(record)
    )
    known = {each.target: each for each in cleanups}  # Only a cleanup's parameters show that its target is a prefix.
    return erasure_pb2.Erasure(
        id=ended.id,
        namespace=ended.namespace,
        resource=ended.name,
        state=STATES[ended.end],
        targets=[_describe_target(call, known.get(each) or CleanupSpec("", (), each)) for each in ended.targets],
        actor=ended.actor,
        reason=ended.reason,
        has_begun=ended.had_begun,
    )


def describe_tombstone(call: Call, cleaned: Tombstone) -> erasure_pb2.Erasure:
    """Describe a thing of which nothing is left. The id is 0 if an ordinary cleanup has seen to that."""
    ended = call.node.machine.ended_erasure(cleaned.erasure_id)
    return erasure_pb2.Erasure(
        id=cleaned.erasure_id,
        namespace=cleaned.namespace,
        resource=cleaned.name,
        state=erasure_pb2.ERASURE_STATE_ERASED,
        targets=[_describe_target(call, each) for each in plans.list_cleanups(cleaned)],
        actor=ended.actor if ended else "",
        reason=ended.reason if ended else "",
        has_begun=True,
    )


async def describe_plan(call: Call, plan: Plan, operation: EraseResource) -> erasure_pb2.Erasure:
    """Describe what a real run would erase and wait for. The stores are asked what they have."""
    machine = call.node.machine
    message = erasure_pb2.Erasure(
        namespace=call.namespace,
        resource=plan.resource,
        state=erasure_pb2.ERASURE_STATE_PLANNED,
        targets=[_describe_target(call, each) for each in plan.cleanups],
        actor=operation.actor,
        reason=operation.reason,
        obstacles=_describe_obstacles(machine.foresee_erasure(operation)),
    )
    resource = plans.find_tracked(call, plan.resource)
    message.has_begun = resource is not None and not resource.is_intact
    failures = []
    for target, cleanup in zip(message.targets, plan.cleanups, strict=True):
        target.is_kept = machine.has_keeps_at(cleanup.target) or bool(resource and machine.kept_by(resource))
        target.kept_by = await keepers.describe_keeper(call, cleanup.target)
        target.is_folder = locations.is_prefix(cleanup)
        search = await traces.search(call, cleanup)
        if found := search.traces:
            target.is_folder = found.is_folder
            target.exists = found.exists
            target.trash_copies = found.trash_copies
            target.versions = found.versions
            target.is_partial = found.is_partial
            address = locations.find_address_of(call, cleanup)
            if address is not None and (failure := traces.foresee_failure(address, search)):
                failures.append(failure)
    for each in failures:
        message.obstacles.add(kind=Wait.DEAD_LETTER, description=f"it would fail, because {each}")
    return message


def _describe_target(call: Call, cleanup: CleanupSpec) -> erasure_pb2.ErasureTarget:
    return erasure_pb2.ErasureTarget(target=cleanup.target, location=locations.describe_location(call, cleanup))


def _describe_obstacles(obstacles: Iterable[Obstacle]) -> list[resource_pb2.Obstacle]:
    return [
        translate.build_message(resource_pb2.Obstacle, each, description=translate.describe_obstacle(each))
        for each in obstacles
    ]
