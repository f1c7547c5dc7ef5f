"""Serves `Keep` requests with an `earlier_token`, by which a client repeats a keep that a restore may have lost.

Invariants:
- A keep that was in the backup is not applied again, because somebody may have undone it since.
- Any other repeated keep makes the resource permanent, unless the request is refused.
- If the request is refused soon after a restore, a hold is placed on the resource instead. This requires that the
  caller has or had a grant for the namespace, and that the resource is not already deleted (I12).
- This applies to a resource that is being erased, too, because the restore may also have lost a cancellation.
- A ticket that the cluster does not know grants no access.
"""

from collections.abc import Sequence
from copy import copy

from garbagetruck.cluster.access.grants import LEASE
from garbagetruck.cluster.api import access, errors, lease, temporary, tickets
from garbagetruck.cluster.api.call import Call, expect_outcome, require
from garbagetruck.cluster.machine.records import (
    TOKEN_COUNTER_BITS,
    TOKEN_LIMIT,
    CleanupOutcome,
    CleanupSpec,
    Resource,
    Tombstone,
)
from garbagetruck.cluster.machine.records.operations import KeepTarget
from garbagetruck.cluster.machine.records.outcomes import TargetKept
from garbagetruck.v1.temporary_pb2 import KeepRequest, KeepResponse


async def keep(call: Call, request: KeepRequest) -> KeepResponse:
    """Serve `TemporaryService.Keep`. A request without an `earlier_token` is passed on to `temporary.keep`."""
    errors.require_range("earlier_token", request.earlier_token, TOKEN_LIMIT)
    if not request.earlier_token:
        if request.cleanups:
            raise errors.invalid(
                "cleanups",
                "can be used only with earlier_token, to repeat a keep that a restore has lost; for a new keep, leave"
                " it out, and say what to keep with `place` or `ticket`",
            )
        return await temporary.keep(call, request)
    await call.require_namespace()
    await call.read()
    if not access.is_lost_keep(call, request):
        return KeepResponse()
    record = call.node.machine.resource(call.namespace, request.resource)
    if isinstance(record, Tombstone) and _was_deleted_after_restore(call, record, request.earlier_token):
        raise errors.from_reason(
            "GONE", "the resource was cleaned after the restore, before the client could repeat its lost keep"
        )
    try:
        return await _repeat_keep(call, copy(request))
    except errors.CallError:
        for sign in access.signs_of_life_for_lost_keep(call, request):
            await access.wait_for_sign_of_life_commit(call, call.node.signs.add(sign))
        raise


def _was_deleted_after_restore(call: Call, record: Tombstone, token: int) -> bool:
    """Return True if a restore happened after a keep, and the resource was deleted after that restore.

    The result is False if the caller may not see the resource, or if the resource had several cleanups.

    `token` is the fencing token of the keep. Tokens reveal a restore, because each restore raises the number in their
    high bits.
    """
    is_after_restore = record.claim_token >> TOKEN_COUNTER_BITS > token >> TOKEN_COUNTER_BITS
    is_visible = call.rights.may_see(call.namespace, record.name)
    return is_after_restore and is_visible and record.outcome is CleanupOutcome.DELETED and record.steps is None


async def _repeat_keep(call: Call, request: KeepRequest) -> KeepResponse:
    """Make a file permanent again after a restore from a backup has lost the original keep.

    The file is identified by its ticket if the cluster knows the ticket, or else by its path, or else by its resource's
    name.
    """
    has_known_ticket = request.ticket and tickets.find_ticket_lease(call, request.ticket)
    request.ClearField("place" if has_known_ticket else "ticket")
    if request.ticket or request.HasField("place"):
        return await temporary.keep(call, request)
    require("resource", request.resource)
    call.rights.require_access(LEASE, call.namespace, request.resource)
    resource = call.node.machine.resource(call.namespace, request.resource)
    recorded = resource.cleanups if isinstance(resource, Resource) else ()
    cleanups: Sequence[CleanupSpec] = [lease.authorize_cleanup(call, each, recorded) for each in request.cleanups]
    generation = resource.generation if isinstance(resource, Resource) else 0
    operations = [
        KeepTarget(call.entered_ms, call.namespace, request.holder, request.resource, each, generation, is_repeat=True)
        for each in cleanups or recorded or (None,)
    ]
    for each in operations:
        call.check(each)
    outcomes = [
        temporary.reword_keep_refusal(call, each, repr(request.resource)) for each in await call.commit(operations)
    ]
    return KeepResponse(token=max(expect_outcome(each, TargetKept).token for each in outcomes))
