"""`TemporaryService.NoteCopy`, by which `keep_as` says that the source of its copy needs no trash (I20)."""

from garbagetruck.cluster.api import access, errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.machine.records.operations import NoteCopy
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.v1 import temporary_pb2


async def note_copy(call: Call, request: temporary_pb2.NoteCopyRequest) -> temporary_pb2.NoteCopyResponse:
    """Record the copy, if the caller may release the lease."""
    operation = NoteCopy(call.entered_ms, call.namespace, request.lease_id)
    call.check(operation)
    ids = (request.lease_id,)
    foreign = await access.find_positions_of_other_holders(call, ids)
    refusals = access.refuse_releases_of_other_holders(call, ids, foreign) | access.refuse_unknown_leases(call, ids)
    if refusals:
        raise errors.from_refusal(refusals[0])
    await call.submit(operation, Acknowledged)
    return temporary_pb2.NoteCopyResponse()
