"""`Keep` with `earlier_token`: a client repeats a keep after a restore, in case the backup lacked it.

Invariants:
- A keep that the backup had is not repeated, because somebody may have taken it back since.
- Any other ends in a keep or in a hold (I12). A ticket that the cluster does not know gives no right.
"""

from collections.abc import Sequence
from copy import copy

from garbagetruck.cluster.access.grants import LEASE
from garbagetruck.cluster.api import access, errors, lease, temporary, tickets
from garbagetruck.cluster.api.call import Call, accepted, require
from garbagetruck.cluster.machine.model import (
    TOKEN_COUNTER_BITS,
    TOKEN_LIMIT,
    CleanupOutcome,
    CleanupSpec,
    Resource,
    Tombstone,
)
from garbagetruck.cluster.machine.operations import KeepTarget
from garbagetruck.cluster.machine.outcomes import TargetKept
from garbagetruck.v1.temporary_pb2 import KeepRequest, KeepResponse


async def keep(call: Call, request: KeepRequest) -> KeepResponse:
    """Serves all of `Keep`."""
    errors.require_range("earlier_token", request.earlier_token, TOKEN_LIMIT)
    if not request.earlier_token:
        if request.cleanups:
            raise errors.invalid("cleanups", "goes with earlier_token only; name the thing by its place or ticket")
        return await temporary.keep(call, request)
    await call.require_namespace()
    await call.read()
    if not access.is_lost_keep(call, request):
        return KeepResponse()
    record = call.node.machine.resource(call.namespace, request.resource)
    if isinstance(record, Tombstone) and _was_deleted_since(call, record, request.earlier_token):
        raise errors.of_reason("GONE", "it was cleaned after the restore, before this repetition came")
    try:
        return await _repeat(call, copy(request))
    except errors.CallError:
        for sign in access.signs_of_lost_keep(call, request):
            await access.recorded(call, call.node.signs.add(sign))
        raise


def _was_deleted_since(call: Call, record: Tombstone, token: int) -> bool:
    is_since = record.claim_token >> TOKEN_COUNTER_BITS > token >> TOKEN_COUNTER_BITS
    is_seen = call.rights.sees(call.namespace, record.name)
    return is_since and is_seen and record.outcome is CleanupOutcome.DELETED and record.steps is None


async def _repeat(call: Call, request: KeepRequest) -> KeepResponse:
    request.ClearField("place" if request.ticket and tickets.lease_of(call, request.ticket) else "ticket")
    if request.ticket or request.HasField("place"):
        return await temporary.keep(call, request)
    require("resource", request.resource)
    call.rights.need(LEASE, call.namespace, request.resource)
    resource = call.node.machine.resource(call.namespace, request.resource)
    recorded = resource.cleanups if isinstance(resource, Resource) else ()
    cleanups: Sequence[CleanupSpec] = [lease.allowed_cleanup(call, each, recorded) for each in request.cleanups]
    generation = resource.generation if isinstance(resource, Resource) else 0
    operations = [
        KeepTarget(call.entered_ms, call.namespace, request.holder, request.resource, each, generation, is_repeat=True)
        for each in cleanups or recorded or (None,)
    ]
    for each in operations:
        call.check(each)
    outcomes = [temporary.explained(call, each, repr(request.resource)) for each in await call.commit(operations)]
    return KeepResponse(token=max(accepted(each, TargetKept).token for each in outcomes))
