"""Places holds on files that only rows hold, so that a legal hold wins over a deleted row (I19).

Such a file has no resource, or only one that ends with its readers. So the node takes a lease that only protects, puts
the hold on that resource, and releases the lease. If the node dies in between, the lease expires, and deletes nothing.
If a resource of another tenant owns the file, the hold's resource is a guest. An upload that is still tracked counts as
such a file, because a row may name it.
"""

from contextlib import suppress

from msgspec.structs import replace

from garbagetruck.base.targets import is_location
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.cluster.api import errors, owners
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import row_files
from garbagetruck.cluster.api.references.row_files import RowFile
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Presence
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.records.operations import AcquireLease, PlaceHold, ReleaseLeases, RemoveHold
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, ResourceChanged

HOLDER = "garbagetruck/hold"
LEASE_TTL_MS = MINUTE_MS


async def place_hold(call: Call, operation: PlaceHold) -> ResourceChanged:
    """Place a hold on the resource of that name, or on the file at that path or URL if only rows hold it."""
    file = await _find_file_to_hold(call, operation.resource)
    if file is None:
        return await owners.submit_for_resource(call, operation)
    call.check(operation)
    joined = _choose_resource(call, file)
    operation = replace(operation, resource=joined.name if joined else file.location)
    if joined is not None and (joined.holds or not joined.only_protects):  # It does not end with its readers.
        return await owners.submit_for_resource(call, operation)
    asked = AcquireLease(
        call.entered_ms, call.namespace, "", call.node.draw_id(), operation.resource, HOLDER, LEASE_TTL_MS
    )
    await call.submit(row_files.to_protection(asked, file), LeaseGranted)
    try:
        await _require_file(call, file)
        return await owners.submit_for_resource(call, operation)
    finally:
        with suppress(OperatingError):  # The lease then expires, and the caller must still learn of its hold.
            await call.commit((ReleaseLeases(call.entered_ms, call.namespace, (asked.lease_id,)),))


async def address_removal(call: Call, operation: RemoveHold) -> RemoveHold:
    """Return the removal of a hold with the name of the resource on which `place_hold` has put it."""
    file = await _find_file(call, operation.resource)
    candidates = _list_resources(call, file) if file else []
    holding = [each for each in candidates if any(hold.id == operation.hold_id for hold in each.holds)]
    chosen = next(iter(holding + candidates), None)
    return replace(operation, resource=chosen.name) if chosen else operation


def _list_resources(call: Call, file: RowFile) -> list[Resource]:
    """Return the file's resources that the caller may hold. One with its name comes first, then its owner."""
    owner = call.node.machine.find_ownership(file.cleanup.target).owner
    found = row_files.list_guests(call, file.cleanup.target)
    if owner is not None and owner.namespace == call.namespace:
        found.insert(0, owner)
    found.sort(key=lambda each: each.name != file.location)
    return [each for each in found if row_files.may_lease(call, file, each.name)]


def _choose_resource(call: Call, file: RowFile) -> Resource | None:
    """Return the resource for a new hold, if there is one. A retry must find the one that has its hold."""
    return min(_list_resources(call, file), key=lambda each: not each.holds, default=None)


async def _find_file_to_hold(call: Call, text: str) -> RowFile | None:
    """Do what `_find_file` does, but leave out an upload that has the name `text`."""
    file = await _find_file(call, text)
    if file is None:
        return None
    owner = call.node.machine.find_ownership(file.cleanup.target).owner
    is_upload = owner is not None and not row_files.is_left_to_rows(owner) and owner.key == (call.namespace, text)
    return None if is_upload else file


async def _find_file(call: Call, text: str) -> RowFile | None:
    """Return the file at the path or URL `text`, if it is in a recorded place, and the caller may hold it.

    The result is current until the next `await`.
    """
    if not (call.node.references.list_places() and is_location(text)):
        return None
    await call.require_namespace()
    machine = (await call.read()).machine
    file = row_files.find_by_location(call, owners.to_plain_location(text))
    if file is None or not file.place.is_recorded:
        return None
    named = machine.resource(call.namespace, text)
    found = machine.find_ownership(file.cleanup.target)
    owner = found.owner
    is_own = named is owner or row_files.is_guest_name(call, file, text)
    if (isinstance(named, Resource) and not is_own) or found.is_kept or found.is_part:
        return None
    may_create = not found.is_going and row_files.may_lease(call, file, file.location)
    return file if may_create or _list_resources(call, file) else None


async def _require_file(call: Call, file: RowFile) -> None:
    """Raise `CallError` unless the store has the file, so that no hold is confirmed for a file that is gone."""
    presence = await row_files.inspect(call, file)
    if presence is Presence.ABSENT:
        message = f"{file.location} is gone, or was never written, so there is nothing to hold"
        raise errors.from_reason("RESOURCE_NOT_FOUND", message, field="resource")
    if presence is Presence.FOLDER:
        raise errors.invalid("resource", f"{file.location} is a folder, and rows hold only files; hold each of them")
    if presence is Presence.UNKNOWN:
        message = f"this node cannot confirm that {file.location} is a file; check the path, and try again"
        raise errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS)
