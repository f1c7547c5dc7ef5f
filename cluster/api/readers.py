"""Tells a program that is about to read a file in a place what to lease, or why nothing can protect the file (I19).

Invariants:
- A reader's resource, or that of a dropped row, never makes another caller fail. A caller that cannot lease it is
  treated as if the file were untracked, and is warned.
- A file that a row holds is never reported as gone.
"""

import asyncio
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.cluster.api import errors, places, row_files, rows, tickets
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.place_acquires import OTHER_RESOURCE, PRESENCE_PROBLEMS, build_refusal_key
from garbagetruck.cluster.api.reader_limits import ALARM, describe_full_quota
from garbagetruck.cluster.api.row_files import RowFile
from garbagetruck.cluster.gateway import Presence
from garbagetruck.cluster.machine.model import Resource, ResourceState
from garbagetruck.cluster.machine.operations import AcquireLease
from garbagetruck.cluster.machine.standings import Ownership
from garbagetruck.cluster.references import RowsUnavailable

DECISION_WAIT_S_MAX = 1.0
"""How long a reader waits for the leader to notice the row of a file whose cleanup has just been claimed."""
POLL_S = 0.02


class Offer(NamedTuple):
    """Either the name of the resource that a reader should lease, or why it gets no lease."""

    resource: str = ""
    obstacle: str = ""

    def describe_doubt(self) -> str:
        """Return the reader's warning, or "". It names no file, because a client warns once of each text."""
        return self.obstacle and f"it may be deleted once no row refers to it, and it has no lease: {self.obstacle}"


async def find_ownership(call: Call, file: RowFile, ticket: str) -> Ownership:
    """Return the file's ownership, without an owner that is left to the rows and that the caller cannot lease.

    The result is current until the next `await`.
    """
    machine = call.node.machine
    target = file.cleanup.target
    if machine.find_ownership(target).is_going and await _is_held_by_rows(call, file):
        await _wait_for_decision(call, target)
        if machine.find_ownership(target).is_going:
            return Ownership()
    found = machine.find_ownership(target)
    owner = found.owner
    if owner is None or not row_files.is_left_to_rows(owner) or _may_join(call, file, owner, ticket):
        return found
    lease = tickets.find_ticket_lease(call, ticket) if ticket else None
    if lease and owner.namespace == call.namespace and tickets.is_lease_of_generation(lease, owner):
        return found
    return found._replace(owner=None, is_part=False)


def _may_join(call: Call, file: RowFile, owner: Resource, ticket: str) -> bool:
    return owner.namespace == call.namespace and row_files.may_lease(call, file, owner.name, ticket)


async def _is_held_by_rows(call: Call, file: RowFile) -> bool:
    """Return True if the database will stop the file's cleanup. Raise `CallError` if that may be so, but is unknown."""
    target = file.cleanup.target
    try:
        holding = (await rows.look_up(call, [target]))[target]
    except RowsUnavailable:
        if call.node.machine.find_ownership(target).owner is None:  # Its cleanup is over.
            return False
        message = f"it is not known whether {file.location} is being deleted: its database does not answer; try again"
        raise errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS) from None
    is_held = holding.columns or holding.undo_left_ms or holding.awaits_approval or holding.is_excepted
    return bool(is_held) and not holding.has_tombstone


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
    if not file.place.is_recorded:
        return Offer(obstacle=f"the cluster has not yet recorded that rows hold the files of {file.place.location}")
    has_alarm = await call.node.reader_limits.has_alarm()
    offer = _choose_resource(call, file, presence, ticket)
    if offer.obstacle:
        return offer
    machine = call.node.machine
    owner = machine.find_ownership(file.cleanup.target).owner
    obstacle = ALARM if has_alarm else describe_full_quota(machine, call.namespace, owner)
    obstacle = obstacle or call.node.reader_limits.find_refusal(build_refusal_key(call, file))
    return Offer(obstacle=obstacle) if obstacle else offer


async def protect_by_ticket(call: Call, operation: AcquireLease, file: RowFile, ticket: str) -> AcquireLease:
    """Return the acquire of a new ticket as a protection of the file, or as it is if the caller can have none.

    `ticket` is the caller's earlier ticket for the file, if it has one.
    """
    if not (file.place.is_recorded and row_files.may_read(call, file, ticket)):
        return operation
    offer = _choose_resource(call, file, await row_files.inspect(call, file), ticket)
    return row_files.to_protection(replace(operation, resource=offer.resource), file) if offer.resource else operation


def _choose_resource(call: Call, file: RowFile, presence: Presence, ticket: str) -> Offer:
    """Choose the resource through which the caller can protect a file in a recorded place, if no limit refuses it."""
    found = call.node.machine.find_ownership(file.cleanup.target)
    name = row_files.choose_name(call, file, ticket)
    if not name:
        return Offer(obstacle=f'grant "{call.rights.grant.name}" may not lease the files of {file.place.location}')
    if presence is not Presence.FILE:
        return Offer(obstacle=PRESENCE_PROBLEMS[presence])
    if rival := places.explain_root_conflict(call, (file.cleanup,)):
        return Offer(obstacle=rival)
    if found.is_going:
        return Offer(obstacle="an attempt to clean it has begun, and has not been settled yet")
    if found.owner is not None:
        return Offer(found.owner.name) if _may_join(call, file, found.owner, ticket) else Offer(obstacle=OTHER_RESOURCE)
    if not row_files.can_be_protected(call, file, name):
        return Offer(obstacle="its path cannot be the name of a resource, as when it is too long")
    named = call.node.machine.resource(call.namespace, name)
    if isinstance(named, Resource) and named.cleanup is not None:
        return Offer(obstacle="a resource with another target has its path as a name")
    return Offer(name)
