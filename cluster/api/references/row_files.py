"""Recognizes the files in a place whose files rows hold, and decides who may protect them, under which name (I19).

A *reader's resource* is one that only protects. Its name is the file's path or URL, after one of the grant's prefixes
if the grant needs that. So a node can tell the file from the name alone, which is all that a client's acquire carries.

Invariants:
- Protecting a file needs no right to delete it. But outside the namespace of the place's declaration it needs the right
  to inspect the file, because a reader learns whether the file exists, and can keep it.
- A reader's resource never owns a folder, because nobody could then lease a new file in that folder.
"""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from garbagetruck.base.object_stores import URL_PATTERN
from garbagetruck.base.references import PlaceFacts
from garbagetruck.cluster.api import places, tickets
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.places import Match
from garbagetruck.cluster.gateway import Presence, StoreUnavailable
from garbagetruck.cluster.machine.records import Cause, CleanupSpec, Resource, Tombstone
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.validation import check_operation

INSPECT_SHARE = 0.5
"""The fraction of a call's remaining time that a store may take to say what it has at a target."""
LOCATION_IN_NAME = re.compile(rf"(?:.*/)?({URL_PATTERN}.*)|(?:.*/)?(/.*)", re.DOTALL)
"""Matches a path or URL that may follow a prefix. Neither a path nor a key contains two slashes in a row."""


@dataclass(frozen=True, slots=True)
class RowFile:
    """A path or key in a place. Nothing is known of what the store has there."""

    place: PlaceFacts
    location: str
    cleanup: CleanupSpec


# -- Files -------------------------------------------------------------------------------------------------------------


def find_by_location(call: Call, location: str) -> RowFile | None:
    """Return the file at this path or URL, or None if that is not in a place, or is a prefix."""
    with suppress(CallError):
        return _choose_file(call, places.find_handlers_for_location(call, location))
    return None


def find_by_name(call: Call, name: str) -> RowFile | None:
    """Return the file that a reader's resource of this name would protect."""
    found = LOCATION_IN_NAME.fullmatch(name)
    return find_by_location(call, found[1] or found[2]) if found else None


def _choose_file(call: Call, matches: Sequence[Match]) -> RowFile | None:
    for each in matches:
        cleanup = each.resolve_cleanup(call)
        place = call.node.references.find_place_of(cleanup.target)
        if place is not None and not each.path.endswith("/"):
            return RowFile(place, each.location, cleanup)
    return None


async def inspect(call: Call, file: RowFile) -> Presence:
    """Ask the store what it has at the file's path. If it does not answer this node, that is unknown."""
    with suppress(StoreUnavailable):
        return await inspect_or_fail(call, file)
    return Presence.UNKNOWN


async def inspect_or_fail(call: Call, file: RowFile) -> Presence:
    """Ask the store what it has at the file's path. Raise `StoreUnavailable` if it does not answer this node."""
    try:
        async with asyncio.timeout(call.timeout_s * INSPECT_SHARE):
            return await call.node.cleanups.inspect_target(file.cleanup.handler, dict(file.cleanup.parameters))
    except TimeoutError:
        raise StoreUnavailable("it has not answered in time") from None


def is_left_to_rows(record: Resource | Tombstone | None) -> bool:
    """Return True unless the record is a resource that a program has leased with a cleanup of its own, or without one.

    Only the rows then decide about the file: it has no resource, a reader's, or one that a survey has made.
    """
    if not isinstance(record, Resource):
        return True
    return record.only_protects or (record.why is not None and record.why.cause is Cause.DROPPED)


def list_guests(call: Call, target: str) -> list[Resource]:
    """Return the resources of the call's namespace that protect this target without owning it."""
    return [each for each in call.node.machine.list_guests(target) if each.namespace == call.namespace]


def is_guest_name(call: Call, file: RowFile, name: str) -> bool:
    return any(each.name == name for each in list_guests(call, file.cleanup.target))


# -- Rights and names --------------------------------------------------------------------------------------------------


def may_read(call: Call, file: RowFile, ticket: str = "") -> bool:
    """Return True if the caller may protect the file, provided that it may also use the resource's name."""
    grant = call.rights.effective_grant
    is_in_own_namespace = call.namespace == file.place.namespace and grant.covers(call.namespace, file.location)
    return is_in_own_namespace or grant.may_scan(file.cleanup.target) or is_ticket_for(call, ticket, file)


def may_lease(call: Call, file: RowFile, name: str, ticket: str = "") -> bool:
    """Return True if the caller may protect the file through the resource of this name."""
    if call.rights.effective_grant.covers(call.namespace, name):
        return may_read(call, file, ticket)
    return name == file.location and is_ticket_for(call, ticket, file)


def is_ticket_for(call: Call, ticket: str, file: RowFile) -> bool:
    """Return True if the cluster remembers this ticket, and it was made for this file. It may have ended."""
    if not ticket or tickets.find_ticket_lease(call, ticket) is None:
        return False
    named = find_by_location(call, places.full_path_or_url(tickets.decode_ticket_location(call, ticket)))
    return named is not None and named.cleanup.target == file.cleanup.target


def choose_name(call: Call, file: RowFile, ticket: str = "") -> str:
    """Return the name for a reader's new resource, or "" if the caller may lease none."""
    prefixes = [each for each in call.rights.effective_grant.resources if each.endswith("/")]
    names = (prefix + file.location for prefix in ("", *prefixes))
    return next((each for each in names if may_lease(call, file, each, ticket)), "")


def can_be_protected(call: Call, file: RowFile, name: str) -> bool:
    """Return True unless the name or the file's path is too long for a resource, or has a forbidden character."""
    bounds = call.node.machine.bounds
    example = AcquireLease(0, call.namespace, "", "lease", name, "holder", bounds.ttl_ms_max)
    return check_operation(to_protection(example, file), bounds) is None


def to_protection(operation: AcquireLease, file: RowFile) -> AcquireLease:
    """Return the acquire that joins the resource of that name, whichever it is, or else creates a reader's."""
    return replace(operation, cleanup=file.cleanup, only_protects=True, existing=False, generation=0, is_drawn=False)
