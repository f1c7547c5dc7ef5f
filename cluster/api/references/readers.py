"""Tells a program that is about to read a file in a place what to lease, or why nothing can protect the file (I19).

Invariants:
- No resource of a file in a place makes another caller fail, because a row may name the file. A caller that cannot
  lease that resource is treated as if the file were untracked, and its own resource becomes a guest.
- A ticket in a place protects its file, or the file is kept.
- A file that the last survey has found needed is never reported as gone.
"""

import asyncio
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.base.references import Standing
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.api import errors, places, tickets
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import row_files, rows
from garbagetruck.cluster.api.references.acquires import OTHER_RESOURCE, PRESENCE_PROBLEMS, build_refusal_key
from garbagetruck.cluster.api.references.reader_limits import ALARM, describe_full_quota
from garbagetruck.cluster.api.references.row_files import RowFile
from garbagetruck.cluster.gateway import Presence
from garbagetruck.cluster.machine.records import Resource, ResourceState, Tombstone
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.outcomes import LeaseView, Reason, Refused
from garbagetruck.cluster.machine.targets import Ownership
from garbagetruck.cluster.references import RowsUnavailable

DECISION_WAIT_S_MAX = 1.0
"""How long a reader waits for the leader to spare a needed file whose cleanup has just been claimed."""
POLL_S = 0.02


class Offer(NamedTuple):
    """Either the name of the resource that a reader should lease, or why it gets no lease."""

    resource: str = ""
    obstacle: str = ""

    def describe_doubt(self) -> str:
        """Return why the reader must not go on, or ""."""
        return self.obstacle and f"only its row holds it, and it can get no lease: {self.obstacle}"


async def find_ownership(call: Call, file: RowFile, ticket: str) -> Ownership:
    """Return the file's ownership, without an owner that the caller cannot lease.

    If the ticket is a guest's, that guest takes the place of the owner. The result is current until the next `await`.
    """
    machine = call.node.machine
    target = file.cleanup.target
    if machine.find_ownership(target).is_going and await _is_needed(call, file):
        await _wait_for_decision(call, target)
        if machine.find_ownership(target).is_going:
            return Ownership()
    return _find_ownership_now(call, file, ticket)


def _find_ownership_now(call: Call, file: RowFile, ticket: str) -> Ownership:
    found = call.node.machine.find_ownership(file.cleanup.target)
    for guest in row_files.list_guests(call, file.cleanup.target):
        if _is_ticket_of(call, ticket, guest) and not found.is_kept:
            return Ownership(guest)
    owner = found.owner
    if _is_closed(call, owner, ticket) and not (found.is_kept or found.is_going):
        return Ownership()
    if owner is None or not row_files.is_left_to_rows(owner):
        return found
    if _may_join(call, file, owner, ticket) or _is_ticket_of(call, ticket, owner):
        return found
    return found._replace(owner=None, is_part=False)


def _is_closed(call: Call, owner: Resource | None, ticket: str) -> bool:
    """Return True if a program has leased the file with a cleanup, as for an upload, and the caller may not join it."""
    if owner is None or row_files.is_left_to_rows(owner) or _is_ticket_of(call, ticket, owner):
        return False
    return owner.namespace != call.namespace or not call.rights.effective_grant.covers(*owner.key)


def _is_ticket_of(call: Call, ticket: str, resource: Resource) -> bool:
    lease = tickets.find_ticket_lease(call, ticket) if ticket else None
    return bool(lease and resource.namespace == call.namespace and tickets.is_lease_of_generation(lease, resource))


def _may_join(call: Call, file: RowFile, owner: Resource, ticket: str) -> bool:
    if owner.namespace != call.namespace or _is_closed(call, owner, ticket):
        return False
    return row_files.may_lease(call, file, owner.name, ticket)


async def _is_needed(call: Call, file: RowFile) -> bool:
    """Return True if the file stays or comes back for its rows. Raise `CallError` if that may be so, but is unknown."""
    target = file.cleanup.target
    try:
        standing = (await rows.look_up(call, [target]))[target].standing
    except RowsUnavailable:
        if call.node.machine.find_ownership(target).owner is None:  # Its cleanup is over.
            return False
        message = f"it is not known whether a row holds {file.location}: no survey can be read; try again"
        raise errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS) from None
    return standing is not None and (standing.is_held or standing is Standing.WANTED_BACK)


async def has_come_back(call: Call, location: str, ticket: LeaseView) -> bool:
    """Return True if the file of a ticket was cleaned, and is there again. Only a drawn name proves it the same."""
    record = call.node.machine.resource(call.namespace, ticket.resource)
    if not isinstance(record, Tombstone) or record.erasure_id or not DRAWN_NAME.search(location.rpartition("/")[2]):
        return False
    file = row_files.find_by_location(call, location)
    return file is not None and await row_files.inspect(call, file) is Presence.FILE


async def _wait_for_decision(call: Call, target: str) -> None:
    loop = asyncio.get_running_loop()
    until_s = loop.time() + min(DECISION_WAIT_S_MAX, call.timeout_s / 2)
    while loop.time() < until_s:
        found = call.node.machine.find_ownership(target)
        if not (found.is_going and found.owner and found.owner.state is ResourceState.CLAIMED):
            return
        await asyncio.sleep(POLL_S)


def contains_only_readers(call: Call, folder: str) -> bool:
    """Return True if the folder with this target is in or around a place, and all files in it are left to rows.

    This scans the resources.
    """
    if rows.find_place_for(call.node.references, folder) is None:
        return False
    return all(map(row_files.is_left_to_rows, call.node.machine.overlapping_resources(folder)))


async def make_offer(call: Call, file: RowFile, presence: Presence, ticket: str) -> Offer:
    """Choose the resource for a reader of a file that is left to its rows."""
    has_alarm = file.place.is_recorded and await call.node.reader_limits.has_alarm()
    offer = _choose_resource(call, file, presence, ticket)
    if offer.obstacle:
        return offer
    machine = call.node.machine
    named = machine.resource(call.namespace, offer.resource)
    joined = named if isinstance(named, Resource) else None
    obstacle = ALARM if has_alarm else describe_full_quota(machine, call.namespace, joined)
    obstacle = obstacle or call.node.reader_limits.find_refusal(build_refusal_key(call, file))
    return Offer(obstacle=obstacle) if obstacle else offer


async def protect_by_ticket(call: Call, operation: AcquireLease, file: RowFile, ticket: str) -> AcquireLease:
    """Return the acquire of a new ticket as a protection of the file. Raise `CallError` if it would protect nothing.

    `ticket` is the caller's earlier ticket for the file, if it has one. An acquire with a generation already joins a
    resource that has the file, so it is returned as it is if the caller can have no other protection.
    """
    presence = await row_files.inspect(call, file) if row_files.may_read(call, file, ticket) else Presence.UNKNOWN
    offer = _choose_resource(call, file, presence, ticket)
    if offer.resource:
        return row_files.to_protection(replace(operation, resource=offer.resource), file)
    if operation.generation:
        return operation
    message = f"a ticket for {file.location} would protect nothing: {offer.obstacle}; pass on its path or URL instead"
    if not row_files.choose_name(call, file, ticket):
        call.rights.refuse(message)
    if not file.place.is_recorded:
        raise errors.from_refusal(Refused(Reason.FEATURE_NOT_ENABLED, message))
    if presence is Presence.ABSENT:
        raise errors.from_reason("GONE", f"{file.location} is gone, or was never written")
    raise errors.from_reason("INVALID_ARGUMENT", message, field="place")


def _choose_resource(call: Call, file: RowFile, presence: Presence, ticket: str) -> Offer:
    """Choose the resource through which the caller can protect a file in a place, if no limit refuses it."""
    found = call.node.machine.find_ownership(file.cleanup.target)
    name = row_files.choose_name(call, file, ticket)
    if not file.place.is_recorded:
        return Offer(obstacle=f"the cluster has not yet recorded that rows hold the files of {file.place.location}")
    if not name:
        denied = f'grant "{call.rights.grant.name}" may not lease the files of {file.place.location}'
        return Offer(obstacle=f"{denied}, which requires that place in its `resources` or `cleanups`")
    if presence is not Presence.FILE:
        return Offer(obstacle=PRESENCE_PROBLEMS[presence])
    if rival := places.explain_root_conflict(call, (file.cleanup,)):
        return Offer(obstacle=rival)
    if found.is_going:
        return Offer(obstacle="an attempt to clean it has begun, and has not been settled yet")
    if found.owner is not None and _may_join(call, file, found.owner, ticket):
        return Offer(found.owner.name)
    return Offer(obstacle=OTHER_RESOURCE) if found.is_part else _offer_name(call, file, name)


def _offer_name(call: Call, file: RowFile, name: str) -> Offer:
    """Offer the caller's own name for the file, unless no resource of that name can protect it."""
    if not row_files.can_be_protected(call, file, name):
        return Offer(obstacle="its path cannot be the name of a resource, as when it is too long")
    named = call.node.machine.resource(call.namespace, name)
    if isinstance(named, Resource) and named.cleanup is not None and not row_files.is_guest_name(call, file, name):
        return Offer(obstacle="a resource that this program cannot use for the file has its path as a name")
    return Offer(name)
