"""Refuses the new resources that a place whose files rows hold does not admit (I19).

- No folder or prefix in or around a place gets a cleanup. A local folder inside one looks like a file here, so only
  `FindFolder` can refuse it. The leader never deletes it either way.
- While this node declares a place that the cluster has not recorded, no new name in it gets a cleanup, because a leader
  without the declaration would delete the file although a row refers to it.
- A lease on a resource that already has the cleanup is never refused, and neither is a holder that comes back (I12).

The errors are refusals, and never UNAVAILABLE. A client would otherwise try a node that lacks the declaration, or take
the error for an outage.
"""

import asyncio
from collections.abc import Sequence

from msgspec.structs import replace

from garbagetruck.base.references import PlaceFacts
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references.folders import describe_folder, find_place_of_folder
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused

RECORD_WAIT_S_MAX = 0.5
"""How long an acquire waits for a place's record. A block with `fallback=True` takes a second for an outage."""
POLL_S = 0.025
FOLDER_REMEDY = "lease single files there, or choose a folder outside it"


async def find_refusals(call: Call, operations: Sequence[AcquireLease]) -> dict[int, Refused]:
    """Return a refusal, by position, for each of these acquires that a place does not admit."""
    if not _list_refusals(call, operations):
        return {}
    loop = asyncio.get_running_loop()
    await call.read()  # The resource or the record may not have been replicated to this node yet.
    until_s = loop.time() + min(RECORD_WAIT_S_MAX, call.timeout_s / 2)
    while True:
        refusals = _list_refusals(call, operations)
        lacks_record = any(each.reason is Reason.FEATURE_NOT_ENABLED for each in refusals.values())
        if not lacks_record or loop.time() >= until_s:
            return refusals
        await asyncio.sleep(POLL_S)


async def require_admission(call: Call, cleanup: CleanupSpec) -> None:
    """Raise `CallError` if a new resource with this cleanup would be refused."""
    example = AcquireLease(0, call.namespace, "", "", "", "", 0, cleanup=cleanup)
    for refusal in (await find_refusals(call, (example,))).values():
        raise errors.from_refusal(replace(refusal, field="place"))


def _list_refusals(call: Call, operations: Sequence[AcquireLease]) -> dict[int, Refused]:
    checked = ((position, _check_acquire(call, each)) for position, each in enumerate(operations))
    return {position: refusal for position, refusal in checked if refusal is not None}


def _check_acquire(call: Call, operation: AcquireLease) -> Refused | None:
    references = call.node.references
    field = "cleanups" if operation.later else "cleanup"
    for cleanup in _list_new_cleanups(call, operation):
        if place := find_place_of_folder(references, cleanup):
            return Refused(Reason.INVALID_ARGUMENT, f"{field}: {describe_folder(place)}; {FOLDER_REMEDY}", field)
        place = references.find_place_of(cleanup.target)
        if place is not None and not place.is_recorded:
            return Refused(Reason.FEATURE_NOT_ENABLED, _describe_missing_record(place), field)
    return None


def _list_new_cleanups(call: Call, operation: AcquireLease) -> list[CleanupSpec]:
    """Return the acquire's cleanups whose targets its resource does not have yet. A comeback has none."""
    if operation.cleanup is None or operation.generation or operation.lost_generation:
        return []
    resource = call.node.machine.resource(operation.namespace, operation.resource)
    present = {each.target for each in resource.cleanups} if isinstance(resource, Resource) else set()
    return [each for each in (operation.cleanup, *operation.later) if each.target not in present]


def _describe_missing_record(place: PlaceFacts) -> str:
    problem = f"no new file can be leased in {place.location} until the cluster has recorded that rows hold its files"
    return f"{problem}; try again, and if this lasts, `garbagetruck status` says why"
