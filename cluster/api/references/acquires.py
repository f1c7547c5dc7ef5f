"""Commits acquires on a node that knows a place whose files rows hold, and turns those of readers into protections.

A reader asks for an `existing` resource that is named after a file in a recorded place, and names no cleanup. Its
*protection* is the same acquire with `only_protects`. That joins the resource of this name, or else creates it, in one
step of the state machine. So readers that come and go never miss each other's resource.

Invariants (I19):
- A protection never gives a resource a cleanup that runs, however its holder comes back.
- A protection is granted only if the file is still there once the lease exists. From then on no cleanup can begin.
- This node's state may lag, so it only suggests the first form. What follows "not found" rests on a linearizable read.
- A protection is never released for want of an answer from the store (I18).
- Beside another program's resource, such as an upload's, a protection is a guest. A row may already name the file.
- A reader whose protection is refused hears that the resource is not found, and so asks `FindOwner` again: see
  `reader_limits`.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from garbagetruck.cluster.api import errors, tickets
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.references import entry, row_files
from garbagetruck.cluster.api.references.reader_limits import ALARM, RefusalKey
from garbagetruck.cluster.api.references.row_files import RowFile
from garbagetruck.cluster.errors import MemoryLow, OperatingError, OutcomeUnknown, StorageLow
from garbagetruck.cluster.gateway import Presence
from garbagetruck.cluster.machine.records.operations import AcquireLease, ReleaseLeases
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Outcome, Reason, Refused
from garbagetruck.v1 import lease_pb2

AnyAcquireRequest = lease_pb2.AcquireRequest | lease_pb2.AcquireItem

ALARM_REASONS = ("STORAGE_LOW", "MEMORY_LOW")
OTHER_RESOURCE = "a resource that this program cannot lease has the file, or a folder around it"
PRESENCE_PROBLEMS = {
    Presence.FOLDER: "it is a folder, and rows hold only files; call `use` on each of its files",
    Presence.ABSENT: "the nodes do not see it",
    Presence.UNKNOWN: "the nodes cannot confirm that it is a file",
}
"""Why a path in a place gets no protection, by what its store has there."""


@dataclass(slots=True)
class _Item:
    """One acquire, on its way through at most two operations."""

    asked: AcquireLease
    file: RowFile | None
    """The file that the acquire may protect, or None if it is not a reader's."""
    is_protection: bool = False
    """True if the latest operation is the protection, instead of `asked`."""
    result: Outcome | CallError | None = None

    @property
    def operation(self) -> AcquireLease:
        return row_files.to_protection(self.asked, self.file) if self.file and self.is_protection else self.asked


async def commit(
    call: Call, requests: Sequence[AnyAcquireRequest], operations: Sequence[AcquireLease]
) -> list[Outcome | CallError]:
    """Commit the operations of these requests, and return an outcome or an error for each."""
    refusals = await entry.find_refusals(call, operations)
    items = [_plan(call, request, operation) for request, operation in zip(requests, operations, strict=True)]
    for position, refusal in refusals.items():
        items[position].result = refusal
    await _send(call, [each for each in items if each.result is None], is_first=True)
    await _catch_up_with_leader(call, [each for each in items if _was_not_found(each)])
    repeated = [each for each in items if _should_try_other_form(call, each)]
    for each in repeated:
        each.is_protection = not each.is_protection
    await _send(call, repeated, is_first=False)
    await asyncio.gather(*(_confirm_file(call, each) for each in items if each.is_protection))
    results = [_build_result(call, each) for each in items]
    _fail_if_all_are_unknown(call, results)
    return results


def generation_allowed_by_ticket(call: Call, request: AnyAcquireRequest) -> int:
    """Do what `tickets.generation_allowed_by_ticket` does, but let a ticket outlast its resource in a place."""
    is_reader = request.existing and not request.HasField("cleanup") and not request.cleanups
    file = row_files.find_by_name(call, request.resource) if is_reader and call.node.references.list_places() else None
    if (
        file is not None
        and file.place.is_recorded
        and row_files.may_lease(call, file, request.resource, request.ticket)
    ):
        record = call.node.machine.resource(call.namespace, request.resource)
        if row_files.is_left_to_rows(record) and row_files.is_ticket_for(call, request.ticket, file):
            return request.generation
    return tickets.generation_allowed_by_ticket(call, request)


def build_refusal_key(call: Call, file: RowFile) -> RefusalKey:
    return call.namespace, call.rights.grant.name, file.cleanup.target


def _plan(call: Call, request: AnyAcquireRequest, operation: AcquireLease) -> _Item:
    """Find out whether the acquire is a reader's, and whether to begin with its protection."""
    is_reader = operation.cleanup is None and (operation.existing or operation.lost_generation)
    file = row_files.find_by_name(call, operation.resource) if is_reader else None
    if file is None or not file.place.is_recorded:
        return _Item(operation, None)
    if not row_files.may_lease(call, file, operation.resource, request.ticket):
        return _Item(operation, None)
    if not row_files.can_be_protected(call, file, operation.resource):
        return _Item(operation, None)
    # A generation comes first as it was asked for, because only that form passes the limits as a comeback.
    if operation.generation or call.node.machine.find_ownership(file.cleanup.target).is_kept:
        return _Item(operation, file)
    # A lost lease may replace the resource that the backup has under this name.
    return _Item(operation, file, is_protection=bool(operation.lost_generation) or _is_left_to_rows(call, operation))


def _is_left_to_rows(call: Call, operation: AcquireLease) -> bool:
    return row_files.is_left_to_rows(call.node.machine.resource(call.namespace, operation.resource))


async def _send(call: Call, items: Sequence[_Item], *, is_first: bool) -> None:
    """Commit each item's operation, and store its result.

    Only the call's first commit may fail the whole call, because such an error says that nothing was applied.
    """
    results: Sequence[Outcome | CallError]
    try:
        results = await call.commit_items([each.operation for each in items])
    except OperatingError as error:
        is_alarm = isinstance(error, StorageLow | MemoryLow)
        if is_first and not (is_alarm and any(each.file for each in items)):
            raise
        results = [_to_call_error(each, error) for each in items]
    for item, result in zip(items, results, strict=True):
        item.result = result


def _was_not_found(item: _Item) -> bool:
    """Return True if a reader's acquire, sent as it was asked, has found neither its resource nor a cleaned one."""
    refusal = item.result
    if item.file is None or item.is_protection or not isinstance(refusal, Refused):
        return False
    return refusal.reason is Reason.RESOURCE_NOT_FOUND and ("state", "cleaned") not in refusal.metadata


async def _catch_up_with_leader(call: Call, items: Sequence[_Item]) -> None:
    """Bring this node's state up to the one that refused these items."""
    if not items:
        return
    try:
        await call.read()
    except OperatingError as error:
        for item in items:
            item.result = _to_call_error(item, error)


def _should_try_other_form(call: Call, item: _Item) -> bool:
    """Return True if a refused acquire should be sent as its protection, or a refused protection as it was asked."""
    refusal = item.result
    if item.file is None or not isinstance(refusal, Refused):
        return False
    if refusal.reason is Reason.REQUEST_ID_REUSED:  # This is a retry, and its first attempt took the other form.
        return True
    if item.is_protection:
        return bool(item.asked.lost_generation)  # Its holder must get a lease, even one that owns no target.
    return _was_not_found(item) and _is_left_to_rows(call, item.asked)


async def _confirm_file(call: Call, item: _Item) -> None:
    """Release and refuse a granted protection if its file was deleted before it, or is no file.

    A lease that a restore has lost is spared, because its file may still have to be written.
    """
    granted = item.result
    if item.file is None or not isinstance(granted, LeaseGranted) or item.asked.lost_generation:
        return
    presence = await row_files.inspect(call, item.file)
    if presence is Presence.FILE:
        return
    if presence is Presence.UNKNOWN:
        # The lease must stay, because a retry at another node may already have delivered it to the reader.
        why = f"this node cannot confirm that {item.file.location} is still there"
        item.result = _to_call_error(item, OutcomeUnknown(why))
        return
    try:
        await call.commit((ReleaseLeases(call.entered_ms, call.namespace, (granted.lease.id,)),))
    except OperatingError:
        item.result = _to_call_error(item, OutcomeUnknown("the lease protects no file, and may not have been released"))
    else:
        item.result = _refuse_reader(call, item.file, PRESENCE_PROBLEMS[presence])


def _to_call_error(item: _Item, error: OperatingError) -> CallError:
    return errors.from_operating_error(error, repeatable=bool(item.asked.request_id))


def _fail_if_all_are_unknown(call: Call, results: Sequence[Outcome | CallError]) -> None:
    """Fail a repeatable call that has settled none of its items, because only then does a client try another node."""
    unknown = [each for each in results if isinstance(each, CallError) and each.answer.reason == "OUTCOME_UNKNOWN"]
    if call.request_id and unknown and len(unknown) == len(results):
        raise unknown[0]


def _build_result(call: Call, item: _Item) -> Outcome | CallError:
    result = item.result
    assert result is not None, "every item must have been refused or sent"
    if item.file is None or not item.is_protection or item.asked.lost_generation:
        return result
    if item.asked.generation:
        # The holder's resource was forgotten, but its file is untouched. That is what it has asked to be sure of.
        return replace(result, generation=item.asked.generation) if isinstance(result, LeaseGranted) else result
    if isinstance(result, CallError) and result.answer.reason in ALARM_REASONS:
        return _refuse_reader(call, item.file, ALARM)
    if isinstance(result, Refused) and result.reason is Reason.QUOTA_EXCEEDED:
        return _refuse_reader(call, item.file, result.message)
    if isinstance(result, Refused) and result.reason in (Reason.TARGET_IN_USE, Reason.TARGET_OVERLAPS):
        return _refuse_reader(call, item.file, OTHER_RESOURCE)
    return result


def _refuse_reader(call: Call, file: RowFile, why: str) -> Refused:
    call.node.reader_limits.record_refusal(build_refusal_key(call, file), why)
    return Refused(Reason.RESOURCE_NOT_FOUND, f"no lease can protect {file.location}: {why}", "resource")
