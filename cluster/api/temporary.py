"""TemporaryService: finds the resource that a client must lease for a path, keeps files, and creates and ends tickets.

A "thing" is a file, folder or object. Its "owner" is the resource whose cleanup would delete it. A "drawn" name is a
random name that a client generated for a temporary thing. A "doubt" says why a thing without an owner may be deleted
all the same. It makes a client refuse to use the thing.

Invariants:
- Owners are looked up by target, never by name. That follows a linearizable read, unless the state machine will check
  the result. A thing is reported as having no owner only if no cleanup, however late, can delete it.
- A response never names a resource that the caller may not lease. It reveals whether an untracked object exists only to
  a caller that may inspect the object.
- A thing is reported as gone only if the cluster's state or the store says so. If it gets no lease and may be deleted,
  the response includes a doubt (I17), and otherwise none.
- A file in a place whose files rows hold is never reported as permanent unless it is kept, and is never renamed (I19).
- A thing that is marked for erasure is refused, whoever else holds it (I20): see `marked_things`.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from garbagetruck.base.durations import format_duration
from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.api import errors, marked_things, permanent_uses, places, tickets, translate
from garbagetruck.cluster.api.call import Call, expect_outcome
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.api.places import ANY_NAME, Match
from garbagetruck.cluster.api.references import entry, readers, row_files, rows
from garbagetruck.cluster.api.references.folders import describe_folder
from garbagetruck.cluster.api.references.row_files import RowFile
from garbagetruck.cluster.gateway import Presence, StoreUnavailable
from garbagetruck.cluster.machine.records import (
    TICKET_HOLDER,
    CleanupSpec,
    EndReason,
    LeaseState,
    Resource,
    Tombstone,
)
from garbagetruck.cluster.machine.records.operations import AcquireLease, KeepTarget, ReleaseLeases
from garbagetruck.cluster.machine.records.outcomes import (
    LeaseGranted,
    LeasesReleased,
    LeaseView,
    Outcome,
    Reason,
    Refused,
    TargetKept,
)
from garbagetruck.cluster.machine.targets import Ownership
from garbagetruck.v1 import temporary_pb2

LOCATION_BYTES_MAX = 700
"""The longest folder location that is used as the prefix of a resource name, leaving room for the file's name."""
PERMANENT_PREFIX = f"{TICKET_HOLDER}/"
"""The name prefix of a resource that exists only to carry a ticket for a permanent file."""
OBSERVE_SHARE = 0.5
"""The fraction of a call's timeout that may be spent on asking a bucket whether an object exists."""
KEEP_TRIES_MAX = 3
"""The most attempts to make a file permanent.

An attempt is repeated if another resource has come to track the file between the lookup and the commit.
"""
NOT_LEASED: dict[str, Any] = {"leased": "no"}
"""The error metadata for a refused keep of a file that has no lease.

It tells a client that the file is in no immediate danger.
"""
LEASED_ELSEWHERE: dict[str, Any] = {"leased": "elsewhere"}
"""The error metadata for a call that is refused because another tenant has leased the file."""
AFTER_RESTORE = "try again when it has finished waiting for holders to come back"
MOUNT_WHOLE_ROOT = "mount the whole root at the same path as on the nodes"
NO_TEMP_DIR = "use `temp_file` there, or give the temporary folder a `dir` outside it"

PlaceOrTicketRequest = temporary_pb2.FindOwnerRequest | temporary_pb2.KeepRequest | temporary_pb2.HandOverRequest
"""The requests that identify a file, folder or object by its place or by a ticket."""


# -- New things --------------------------------------------------------------------------------------------------------


async def find_folder(call: Call, request: temporary_pb2.FindFolderRequest) -> temporary_pb2.FindFolderResponse:
    """Choose the folder for a new temporary file, and return the resource prefix and cleanup to lease it with."""
    places.validate_string_fields("place", request.place)
    await call.require_namespace()
    machine = (await call.read()).machine
    for_folders = request.for_folders
    if request.HasField("place"):
        request.place.path = request.place.path.rstrip("/")
        folder = _choose_handler(call, request.place, for_folders=for_folders)
    else:
        folder = _find_default_folder(call, for_folders=for_folders)
    new_cleanup = folder.child(ANY_NAME).resolve_cleanup(call)
    if held := call.node.references.find_place_of(new_cleanup.target):
        if for_folders:
            raise errors.from_reason("INVALID_ARGUMENT", f"{describe_folder(held)}; {NO_TEMP_DIR}", field="place")
        # The acquire would be refused, too. But the client may send that to a leader that knows no places.
        await entry.require_admission(call, new_cleanup)
    found = machine.find_ownership(new_cleanup.target)
    marked_things.refuse_if_marked(folder.to_place(), found)
    if found.is_part:
        problem = f"{folder.location} lies within a leased folder, and needs no `with` block; use `work.path / name`"
        message = places.invalid_place_error(call, problem, for_folders=for_folders).message + _lost_keep_hint(call)
        raise errors.from_refusal(Refused(Reason.TARGET_OVERLAPS, message, "place"))
    return temporary_pb2.FindFolderResponse(
        place=folder.to_place(),
        resource_prefix=_choose_resource_name_prefix(call, folder),
        cleanup=folder.child("").cleanup_spec(is_folder=for_folders),
        name_parameter=folder.path_parameter_name(is_folder=for_folders),
        cleaner_uid=folder.root.cleaner_uid,
        cleaner_gids=folder.root.cleaner_gids,
        choices=places.format_usable_folders(call, for_folders=for_folders),
        is_held_by_rows=held is not None,
    )


def _find_default_folder(call: Call, *, for_folders: bool) -> Match:
    """Return the default folder for temporary files. Raise `CallError` if the caller may use no default root."""
    folder = next((each for each in places.find_usable_folders(call) if each.root.is_default), None)
    if folder is None:
        problem = "neither `dir` nor GARBAGETRUCK_DIR is given, and no handler that you may use has a default_root"
        raise places.invalid_place_error(call, problem, for_folders=for_folders)
    return _choose_handler(call, folder.to_place(), for_folders=for_folders)


def _choose_handler(call: Call, place: temporary_pb2.Place, *, for_folders: bool) -> Match:
    """Select the handler for new files in this folder, and return its `Match`. Raise `CallError` if there is none.

    The handler must support what is to be created, and the caller must be allowed to use it. A default root is
    preferred.
    """
    found = places.find_handlers_for_place(call, place)
    able = [each for each in found if each.root.has_folders or not for_folders]
    cleanups = {each.handler: each.child(ANY_NAME).resolve_cleanup(call) for each in able}
    allowed = [each for each in able if _may_clean(call, cleanups[each.handler])]
    if not found:
        problem = "lies in no root that GarbageTruck cleans"
    elif place.host and not place.handler:
        problem = "lies in a worker's root, but no `garbagetruck worker --root` has connected for it yet"
    elif not able:
        problem = f"lies in a root that allows only files: the handler {found[0].handler!r} lacks `directories = true`"
    elif not allowed:
        problem = f'is not among the `cleanups` of grant "{call.rights.grant.name}"'
        call.rights.refuse(
            places.invalid_place_error(call, f"{found[0].location} {problem}", for_folders=for_folders).message
        )
    elif len({cleanups[each.handler].target for each in allowed}) > 1:
        problem = "is in the stores of several handlers; list only one of those handlers in your grant's `handlers`"
    else:
        return next((each for each in allowed if each.root.is_default), allowed[0])
    raise places.invalid_place_error(call, f"{places.full_path_or_url(place)} {problem}", for_folders=for_folders)


def _may_clean(call: Call, cleanup: CleanupSpec) -> bool:
    grant = call.rights.effective_grant
    return grant.may_clean(cleanup.target) and (not grant.handlers or cleanup.handler in grant.handlers)


def _choose_resource_name_prefix(call: Call, folder: Match) -> str:
    """Return the prefix for the resource names of new files in the folder.

    If the caller's grant allows names that start with the folder's location, the prefix is that location, or "" if the
    location is too long. Otherwise it is a prefix that the grant allows.
    """
    grant = call.rights.grant
    own = f"{folder.location}/"
    if grant.covers(call.namespace, own):
        return own if len(own.encode()) <= LOCATION_BYTES_MAX else ""
    prefix = next((each for each in grant.resources if each.endswith("/")), "")
    if not prefix:
        call.rights.deny('lease a new name, which requires a prefix that ends in "/" in `resources`', grant.resources)
    return prefix


# -- Owners ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Thing:
    """A file, folder or object that a request refers to, with its cleanup and its owner."""

    place: temporary_pb2.Place
    cleanup: CleanupSpec | None = None
    """The cleanup that would delete the file, or None if the file is not inside any root."""
    ownership: Ownership = Ownership()  # noqa: RUF009 - it is immutable
    row_file: RowFile | None = None
    """The file, if it is in a place whose files rows hold."""

    @property
    def is_left_to_rows(self) -> bool:
        """True if only the rows decide whether the file stays, apart from its readers and holds."""
        found = self.ownership
        return self.row_file is not None and not found.is_kept and row_files.is_left_to_rows(found.owner)


async def find_owner(call: Call, request: temporary_pb2.FindOwnerRequest) -> temporary_pb2.FindOwnerResponse:
    """Return the resource that the caller must lease to protect a file, or report that no resource tracks the file."""
    machine = call.node.machine
    thing = await _look_up_requested_file(call, request)
    if not request.ticket and _is_kept_by_other_tenants(call, thing):
        return _respond_as_untracked(call, thing)
    if thing.row_file and thing.is_left_to_rows and not _has_open_ticket_on_owner(call, request, thing):
        return await _respond_to_reader(call, request, thing, thing.row_file)
    cleanup = thing.cleanup if thing.ownership.owner is None else None
    if cleanup and places.is_in_bucket(thing.place) and not machine.is_kept(cleanup.target):
        if request.ticket or call.rights.effective_grant.may_scan(cleanup.target):
            await _require_object_exists(call, thing.place, cleanup)
            # Look again, because the object may have been leased and written while the bucket was being asked.
            thing = await _look_up_requested_file(call, request)
        elif not thing.ownership.is_kept:
            _refuse_object_that_was_temporary(call, thing.place)
    elif thing.cleanup is None and places.is_in_bucket(thing.place):
        await places.require_no_missing_bucket_handler(call, thing.place)
    found = thing.ownership
    if (owner := found.owner) is None:
        doubt = "" if found.is_kept or request.ticket else _explain_deletion_risk(call, thing)
        offer = permanent_uses.make_offer(call, thing.cleanup.target) if thing.cleanup else None
        return temporary_pb2.FindOwnerResponse(place=thing.place, doubt=doubt, is_kept=found.is_kept, reading=offer)
    may_be_referenced = thing.cleanup and rows.find_place_for(call.node.references, thing.cleanup.target)
    return temporary_pb2.FindOwnerResponse(
        place=thing.place,
        resource=owner.name,
        generation=owner.generation,
        is_part=found.is_part,
        ticket_was_used=_was_ticket_used(call, request),
        is_kept=found.is_kept or not machine.may_lose_target(owner),
        is_alone=not (found.is_kept or may_be_referenced) and machine.is_only_protection(owner, request.lease_id),
    )


def _was_ticket_used(call: Call, request: temporary_pb2.FindOwnerRequest) -> bool:
    ticket = tickets.find_ticket_lease(call, request.ticket) if request.ticket else None
    return ticket is not None and ticket.state is LeaseState.RELEASED


def _has_open_ticket_on_owner(call: Call, request: temporary_pb2.FindOwnerRequest, thing: _Thing) -> bool:
    """Return True if the request's ticket still protects the file. Its receiver then passes quotas and alarms."""
    ticket = tickets.find_ticket_lease(call, request.ticket) if request.ticket else None
    owner = thing.ownership.owner
    return bool(ticket and owner and ticket.state is LeaseState.ACTIVE and ticket.resource == owner.name)


async def _respond_to_reader(
    call: Call, request: temporary_pb2.FindOwnerRequest, thing: _Thing, file: RowFile
) -> temporary_pb2.FindOwnerResponse:
    """Name the resource that will protect a file which is left to its rows, or else say why nothing protects it.

    The response has no generation, because any resource of that name will do: see `acquires`. A client looks for
    a local file only if it gets no resource, so the node looks first.
    """
    was_going = call.node.machine.find_ownership(file.cleanup.target).is_going
    may_ask = bool(request.ticket) or row_files.may_read(call, file)
    presence = await _inspect_for_reader(call, thing, file) if may_ask else Presence.UNKNOWN
    offer = await readers.make_offer(call, file, presence, request.ticket)
    if not was_going and call.node.machine.find_ownership(file.cleanup.target).is_going:
        # Its cleanup was claimed while the store was asked. So the file is gone, unless a row holds it.
        await _look_up_requested_file(call, request)
        offer = await readers.make_offer(call, file, presence, request.ticket)
    return temporary_pb2.FindOwnerResponse(
        place=thing.place,
        resource=offer.resource,
        ticket_was_used=_was_ticket_used(call, request),
        doubt=offer.describe_doubt(),
    )


async def _inspect_for_reader(call: Call, thing: _Thing, file: RowFile) -> Presence:
    """Ask the store about the file. Raise `CallError` if it does not answer this node.

    The leader may still reach the store and delete the file, so the reader must not go on without a lease (I18).
    """
    try:
        presence = await row_files.inspect_or_fail(call, file)
    except StoreUnavailable as error:
        raise _owner_unknown_error(thing.place, f"this node cannot ask its store: {error}; try again") from None
    if places.is_in_bucket(thing.place):
        _require_object_was_found(thing.place, None if presence is Presence.UNKNOWN else presence is Presence.FILE)
    return presence


def _explain_deletion_risk(call: Call, thing: _Thing) -> str:
    """Return the reason why a file that no resource tracks might still be deleted, or "" if there is none.

    Two such reasons are a recent restore, and a root that another cluster cleans. In these two cases, raise `CallError`
    instead if the file has a generated temporary name.
    """
    machine = call.node.machine
    place = thing.place
    if thing.cleanup and (rival := places.explain_root_conflict(call, (thing.cleanup,))):
        if DRAWN_NAME.search(place.path):
            raise _owner_unknown_error(place, rival)
        return rival
    is_waiting_after_restore = None not in (machine.quarantine_left_ms, machine.wait_left_ms(call.namespace))
    if is_waiting_after_restore:  # The program that created the file may still return and lease it again.
        if DRAWN_NAME.search(place.path):
            raise _owner_unknown_error(place, f"the cluster was restored; {AFTER_RESTORE}")
        if thing.cleanup is not None:
            lost = "the cluster was restored, and may have lost the lease of the program that created it"
            return f"{lost}; {AFTER_RESTORE}"
    if thing.cleanup is None and places.is_in_bucket(place) and DRAWN_NAME.search(place.path):
        foreign = "it has a temporary name, but lies in no root of this cluster, so another cluster may clean it"
        return f"{foreign}; use a client of that cluster, or give a permanent copy another name"
    if (hidden := _describe_hidden_root(call, place)) and _mounted_path_may_be_deleted(call, place):
        return f"{hidden}; {MOUNT_WHOLE_ROOT}"
    return ""


def _mounted_path_may_be_deleted(call: Call, place: temporary_pb2.Place) -> bool:
    """Return True if a path whose root the client cannot see may have a lease, or may be in a place that rows hold.

    The cluster has no record of a file that a row holds, so any path may be one.
    """
    has_local_rows = any(not is_object_url(each.location) for each in call.node.references.list_places())
    return has_local_rows or places.mounted_path_may_be_leased(call, place)


def _describe_hidden_root(call: Call, place: temporary_pb2.Place) -> str:
    """Say so if the client may have mounted only a subfolder of a root, and so cannot see the root itself.

    Otherwise return "".
    """
    if place.root or not place.mount_point or not places.mount_may_hide_root(call, place.mount_point):
        return ""
    return (
        f"{place.mount} may be a mounted subfolder of a root, and this program cannot see the folders above that mount"
    )


def _refuse_object_that_was_temporary(call: Call, place: temporary_pb2.Place) -> None:
    """Check an untracked object for a caller that is not allowed to learn whether it exists in its bucket.

    If the object was cleaned and the caller may know that, raise `CallError`. If its name is a randomly generated
    temporary name, deny access. Any other object is permanent or absent, so no cleanup deletes it.
    """
    location = places.full_path_or_url(place)
    grant = call.rights.grant
    record = call.node.machine.resource(call.namespace, location)
    if isinstance(record, Tombstone) and grant.covers(call.namespace, location):
        raise _gone_error(place, "was cleaned")
    if DRAWN_NAME.search(place.path):
        _deny_lease_without_ticket(call, place)


def _deny_lease_without_ticket(call: Call, place: temporary_pb2.Place) -> None:
    call.rights.deny(
        f"lease the resource that owns {places.full_path_or_url(place)} without a ticket", call.rights.grant.resources
    )


async def _require_object_exists(call: Call, place: temporary_pb2.Place, cleanup: CleanupSpec) -> None:
    """Raise `CallError` unless the object exists in its bucket.

    The state cannot tell an object that was cleaned long ago from a permanent one, so the store must be asked.
    """
    _require_object_was_found(place, await _exists_in_store(call, cleanup))


def _require_object_was_found(place: temporary_pb2.Place, is_there: bool | None) -> None:
    """Raise `CallError` unless the bucket has said that the object exists. None stands for no answer."""
    if is_there is None:
        raise _owner_unknown_error(place, "this node gets no response from the bucket; try again")
    if not is_there:
        raise _gone_error(place, "is gone, or was never written")


async def _exists_in_store(call: Call, cleanup: CleanupSpec) -> bool | None:
    """Ask the store whether the cleanup's target exists. Return None if it gives no answer in time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(call.timeout_s * OBSERVE_SHARE):
            return await call.node.cleanups.target_exists(cleanup.handler, dict(cleanup.parameters))
    return None


def _owner_unknown_error(place: temporary_pb2.Place, why: str) -> CallError:
    message = f"it is not known whether {places.full_path_or_url(place)} is permanent: {why}"
    return errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS)


async def _look_up_requested_file(call: Call, request: PlaceOrTicketRequest) -> _Thing:
    """Look up the file that the request names by path or by ticket, together with the resource that tracks the file.

    The lookup usually follows a linearizable read, and its result is current until the next `await`. Raise `CallError`
    if the file is gone or is being erased, or the caller may not use it.
    """
    await _validate_and_catch_up(call, request)
    if isinstance(request, temporary_pb2.HandOverRequest) and (visited := _look_up_file_of_guest(call, request)):
        marked_things.refuse_if_marked(visited.place, _look_up_file_at_place(call, visited.place).ownership)
        return visited
    if not request.ticket:
        thing = await _look_up_file_for_caller(call, request.place)
        _refuse_if_another_tenant_leases(call, thing)
        is_new_reader = isinstance(request, temporary_pb2.FindOwnerRequest) and not request.lease_id
        marked_things.refuse_if_marked(thing.place, thing.ownership, is_new_reader=is_new_reader)
        return _require_lease_permission(call, _require_file_usable(call, request.place, thing))
    place = tickets.decode_ticket_location(call, request.ticket)
    lease = tickets.find_ticket_lease(call, request.ticket)
    is_in_block = isinstance(request, temporary_pb2.HandOverRequest) and request.generation
    if is_in_block and _is_leased_by_caller(call, thing := _look_up_file_at_place(call, place)):
        # The caller is inside a `with` block that still has a lease on the file, even if the ticket has ended.
        marked_things.refuse_if_marked(thing.place, thing.ownership)
        return _require_file_usable(call, place, thing)
    if lease is None:
        raise await _unknown_ticket_error(call, place)
    if lease.end_reason == EndReason.ERASED.value:
        raise _gone_error(place, "was erased")
    has_come_back = await readers.has_come_back(call, places.full_path_or_url(place), lease)
    thing = await _look_up_file_for_caller(call, place, request.ticket)
    marked_things.refuse_if_marked(thing.place, thing.ownership)
    thing = _require_file_usable(call, place, thing)
    return thing if has_come_back and thing.is_left_to_rows else _require_file_of_ticket(call, place, lease, thing)


def _look_up_file_of_guest(call: Call, request: temporary_pb2.HandOverRequest) -> _Thing | None:
    """If the caller's block protects its file through a guest, return the file with that guest as its owner."""
    if not (request.generation and call.node.references.list_places()):
        return None
    place = tickets.decode_ticket_location(call, request.ticket) if request.ticket else request.place
    thing = _look_up_file_at_place(call, place)
    owner = thing.ownership.owner
    if thing.cleanup is None or thing.ownership.is_kept or (owner and owner.generation == request.generation):
        return None
    guests = row_files.list_guests(call, thing.cleanup.target)
    guests.sort(key=lambda each: each.generation != request.generation)
    visited = (_Thing(thing.place, thing.cleanup, Ownership(each)) for each in guests)
    return next((each for each in visited if _is_leased_by_caller(call, each)), None)


def _require_file_of_ticket(call: Call, place: temporary_pb2.Place, lease: LeaseView, thing: _Thing) -> _Thing:
    """Return `thing`, after checking that it is still the file for which the ticket with this lease was made."""
    is_for_permanent = lease.resource.startswith(PERMANENT_PREFIX)
    owner = thing.ownership.owner
    if owner is not None and tickets.is_lease_of_generation(lease, owner):
        return thing
    if thing.ownership.is_kept:
        return _as_permanent_file(thing)
    record = call.node.machine.resource(call.namespace, lease.resource)
    may_have_row = thing.row_file is not None and not isinstance(record, Tombstone)
    if may_have_row and thing.is_left_to_rows:  # The ticket's resource was forgotten, because a row holds the file.
        return thing
    if may_have_row and DRAWN_NAME.search(place.path):  # Somebody has leased the same file anew since then.
        return _require_lease_permission(call, thing)
    if is_for_permanent and (owner is None or lease.state is LeaseState.ACTIVE):
        return _require_lease_permission(call, thing)
    if owner is None and not isinstance(record, Tombstone):
        if thing.cleanup is None or (record is not None and tickets.is_lease_of_generation(lease, record)):
            raise places.missing_handler_error(place.handler)
        if DRAWN_NAME.search(place.path):  # A random name is never reused, so the store can be asked instead.
            return thing
    if lease.state is LeaseState.ACTIVE:
        raise _gone_error(thing.place, "is no longer tracked")
    ended = "had expired" if lease.state is LeaseState.EXPIRED else "had ended"
    may_be_back = thing.row_file is not None and not DRAWN_NAME.search(place.path)
    if isinstance(record, Tombstone) and (record.erasure_id or not may_be_back):
        raise _gone_error(thing.place, f"is gone: its ticket {ended}")
    raise _gone_error(thing.place, f"may still exist, but no longer belongs to its ticket, which {ended}")


async def _unknown_ticket_error(call: Call, place: temporary_pb2.Place) -> CallError:
    """Return the error for a ticket that the cluster does not know.

    The usual reason is GONE, which makes the receiving program drop the message that carried the ticket. If a restore
    may have lost the ticket, the reason is TICKET_LOST instead, so that the message is kept. Neither error says
    that the file is gone, because an unknown ticket is no evidence of that (I17).
    """
    location = places.full_path_or_url(place)
    thing = _look_up_file_at_place(call, place)
    was_restored = call.node.machine.was_restored_recently
    if thing.cleanup is None and not was_restored:  # Another cluster with the same id may have issued the ticket.
        problem = f"is for {location}, which is in a root of another cluster, or in no root any more"
        return errors.invalid("ticket", f"{problem}; use the sender's cluster and namespace")
    if not was_restored or not await _may_have_lost_ticket(call, thing):
        message = (
            f"the ticket is lost, and {location} may still exist: the cluster does not know this ticket, because it"
            " ended long ago, or the cluster was founded again or restored; if the file is there and is still needed,"
            " have the ticket's sender `use` it and hand it over again"
        )
        return errors.from_reason("GONE", message)
    message = (
        f"the cluster was restored, and may have lost the ticket for {location}; keep the message that carried the"
        " ticket, and have its sender `use` that location and hand it over again"
    )
    return errors.from_reason("TICKET_LOST", message, field="ticket", location=location)


async def _may_have_lost_ticket(call: Call, thing: _Thing) -> bool:
    """Return True if a restore may have lost the ticket for this file, while the file itself may still exist.

    Anybody can forge an unknown ticket, so the result must not reveal whether a file exists. The result can therefore
    be False only if the caller may inspect the file, or the file has a randomly generated name.
    """
    machine = call.node.machine
    found = thing.ownership
    effective_grant = call.rights.effective_grant
    if thing.cleanup is None:
        return True
    if not (DRAWN_NAME.search(thing.place.path) or effective_grant.may_scan(thing.cleanup.target)):
        return True
    if (owner := found.owner) is None:
        is_settled = found.is_kept
    else:
        is_going = found.is_going and not owner.restored
        is_settled = found.is_kept or is_going or owner.drawn_in == machine.incarnation
        is_settled |= not machine.may_lose_target(owner)
    if is_settled:
        return False
    is_there = await _exists_in_store(call, thing.cleanup)
    was_cleaned = isinstance(machine.resource(call.namespace, places.full_path_or_url(thing.place)), Tombstone)
    return not was_cleaned if is_there is None else is_there


async def _validate_and_catch_up(call: Call, request: PlaceOrTicketRequest) -> None:
    """Check that the request has either a `place` or a `ticket`, and then catch up with the leader."""
    places.validate_string_fields("place", request.place)
    if request.HasField("place") == bool(request.ticket):
        raise errors.invalid("place", "exactly one of place and ticket must be given")
    await call.require_namespace()
    if not (isinstance(request, temporary_pb2.HandOverRequest) and _knows_generation(call, request)):
        await call.read()


def _knows_generation(call: Call, request: temporary_pb2.HandOverRequest) -> bool:
    """Return True if this node's state has the request's generation as the thing's owner, and nothing against it.

    The ticket then needs no linearizable read, because the state machine checks that generation again.
    """
    if not (request.generation and request.HasField("place")) or call.node.references.list_places():
        return False
    with suppress(CallError):
        found = _look_up_file_at_place(call, request.place).ownership
        is_usual = not (found.is_kept or found.is_going or marked_things.is_marked(found))
        return is_usual and found.owner is not None and found.owner.generation == request.generation
    return False


def _require_lease_permission(call: Call, thing: _Thing) -> _Thing:
    """Return `thing`, after checking that the caller may lease the resource that tracks this file.

    A file that was made permanent needs no such permission.
    """
    owner = thing.ownership.owner
    if owner is not None and not call.rights.grant.covers(call.namespace, owner.name):
        if thing.ownership.is_kept:
            return _as_permanent_file(thing)
        _deny_lease_without_ticket(call, thing.place)
    return thing


def _as_permanent_file(thing: _Thing) -> _Thing:
    """Return a copy of a permanent file's `_Thing` that names no resource to lease.

    A permanent file needs no lease, even if it is inside a temporary folder.
    """
    return _Thing(thing.place, thing.cleanup, Ownership(is_kept=True))


def _is_leased_by_caller(call: Call, thing: _Thing) -> bool:
    machine = call.node.machine
    owner = thing.ownership.owner
    leases = (machine.lease(each, machine.clock_ms) for each in (owner.leases if owner else ()))
    return any(each and each.namespace == call.namespace and call.rights.owns(each.holder) for each in leases)


def _refuse_if_another_tenant_leases(call: Call, thing: _Thing) -> None:
    owner = thing.ownership.owner
    if thing.cleanup is None or owner is None or thing.ownership.is_kept:
        return
    grant = call.rights.grant
    if not grant.covers_namespace(owner.namespace) and not grant.may_scan(thing.cleanup.target):
        action = f"use {places.full_path_or_url(thing.place)}, which is another tenant's"
        call.rights.deny(action, grant.cleanups, **LEASED_ELSEWHERE)


def _is_kept_by_other_tenants(call: Call, thing: _Thing) -> bool:
    """Return True if the file is permanent only because of keeps that the caller is not allowed to see."""
    if thing.cleanup is None or thing.ownership.owner is not None or not thing.ownership.is_kept:
        return False
    effective_grant = call.rights.effective_grant
    if effective_grant.may_scan(thing.cleanup.target):
        return False
    keepers = call.node.machine.namespaces_keeping(thing.cleanup.target)
    return bool(keepers) and not any(map(effective_grant.covers_namespace, keepers))


def _respond_as_untracked(call: Call, thing: _Thing) -> temporary_pb2.FindOwnerResponse:
    """Build the response for a file that another tenant has kept, as if the cluster did not track the file.

    A request for a file that really is untracked can fail. This function raises no such error, because the file is
    known to be permanent.
    """
    doubt = ""
    with suppress(CallError):
        doubt = _explain_deletion_risk(call, thing)
    return temporary_pb2.FindOwnerResponse(place=thing.place, doubt=doubt)


def _require_file_usable(call: Call, place: temporary_pb2.Place, thing: _Thing) -> _Thing:
    """Return `thing`, after checking that the file is not gone, and that a lease in this namespace can protect it.

    Raise `CallError` if either check fails.
    """
    found = thing.ownership
    location = places.full_path_or_url(thing.place)
    if found.owner is None and not found.is_kept and not places.is_in_bucket(place):
        _refuse_generated_name(call, place, place.mount if place.root else f"{place.path} {place.mount}")
    if found.owner is not None and found.owner.namespace != call.namespace:
        if found.is_kept:
            return _as_permanent_file(thing)
        why = (
            f"{location} belongs to another namespace, not to {call.namespace!r};"
            " use a client of the namespace that owns it"
        )
        raise errors.from_refusal(Refused(Reason.TARGET_IN_USE, why, "place"))
    if found.is_going:
        raise _gone_error(thing.place, "is gone, or is being cleaned")
    if found.contains_owned and not found.is_kept:
        why = f"{location} is not temporary, but contains temporary files; call `use` on each of those"
        raise errors.from_refusal(Refused(Reason.TARGET_OVERLAPS, why, "place"))
    return thing


async def _look_up_file_for_caller(call: Call, place: temporary_pb2.Place, ticket: str = "") -> _Thing:
    """Do what `_look_up_file_at_place` does, but leave out the resources that must not stand in the caller's way.

    Those exist only in a place whose files rows hold: see `readers`.
    """
    thing = _look_up_file_at_place(call, place)
    if thing.cleanup is None or not call.node.references.list_places() or marked_things.is_marked(thing.ownership):
        return thing
    file = row_files.find_by_location(call, places.full_path_or_url(thing.place))
    if file is not None and (thing.ownership.owner is None or thing.cleanup.target == file.cleanup.target):
        thing = _Thing(thing.place, file.cleanup, await readers.find_ownership(call, file, ticket), file)
    if thing.cleanup and thing.ownership.contains_owned and readers.contains_only_readers(call, thing.cleanup.target):
        return _Thing(thing.place, thing.cleanup, thing.ownership._replace(contains_owned=False), thing.row_file)
    return thing


def _look_up_file_at_place(call: Call, place: temporary_pb2.Place) -> _Thing:
    """Look up the cleanup that would delete the file at `place`, and the resource that tracks the file.

    If several handlers match the path, prefer a handler under which the file is already tracked.
    """
    things = [
        _Thing(each.to_place(), cleanup := each.resolve_cleanup(call), call.node.machine.find_ownership(cleanup.target))
        for each in places.find_handlers_for_place(call, place)
    ]
    owned = [each for each in things if each.ownership.owner is not None]
    if len({each.ownership.owner.key for each in owned if each.ownership.owner}) > 1:
        location = places.full_path_or_url(owned[0].place)
        raise places.invalid_place_error(
            call, f"{location} is leased in the stores of several handlers; pass a ticket for it"
        )
    return (owned or things or [_Thing(place)])[0]


def _refuse_generated_name(call: Call, place: temporary_pb2.Place, names: str) -> None:
    """Raise `CallError` if `names` contains one of the random names that are generated for temporary files.

    Call this function only for a path that no resource tracks.
    """
    if drawn := DRAWN_NAME.search(names):
        problem = f"{places.full_path_or_url(place)} is temporary, or is in a temporary folder ({drawn[0]})"
        remedy = (
            "if the file is temporary, mount the root folder itself, and not only a subfolder, at the same path as on"
            " the nodes; if the file is permanent, rename it or its folder so that the path no longer contains that"
            " random name"
        )
        raise places.invalid_place_error(
            call, f"{problem}, but none of its parent folders is a root as this program sees them; {remedy}"
        )


def _gone_error(place: temporary_pb2.Place, what: str) -> CallError:
    return errors.from_reason("GONE", f"{places.full_path_or_url(place)} {what}")


# -- Keeps -------------------------------------------------------------------------------------------------------------


async def keep(call: Call, request: temporary_pb2.KeepRequest) -> temporary_pb2.KeepResponse:
    """Make a file permanent, so that no cleanup deletes it. The caller needs no lease on it."""
    machine = call.node.machine
    for tries_left in reversed(range(KEEP_TRIES_MAX)):
        thing = await _look_up_file_to_keep(call, request)
        if thing.cleanup is None:
            await _require_outside_all_roots(call, request, thing.place)
            return temporary_pb2.KeepResponse(place=thing.place)
        found = thing.ownership
        location = places.full_path_or_url(thing.place)
        may_keep = found.owner is not None or bool(request.ticket) or _may_clean(call, thing.cleanup)
        if found.is_kept and not may_keep:
            return temporary_pb2.KeepResponse(place=thing.place)
        if not may_keep:
            allowed = call.rights.grant.explained or call.rights.grant.cleanups
            may_be_at_risk = request.is_destination or request.earlier_token or thing.row_file
            details = {} if may_be_at_risk or _explain_deletion_risk(call, thing) else NOT_LEASED
            call.rights.deny(f"keep {location}, which requires the right to have it deleted", allowed, **details)
        if not request.earlier_token:  # The state machine refuses a repetition, and places a hold.
            marked_things.refuse_if_marked(thing.place, machine.find_ownership(thing.cleanup.target))
        if places.is_in_bucket(thing.place) and not (found.owner or found.is_kept or request.earlier_token):
            # No lease has protected the object, so it may already have been deleted.
            await _require_object_exists(call, thing.place, thing.cleanup)
        generation = found.owner.generation if found.owner else 0
        asked = KeepTarget(call.entered_ms, call.namespace, request.holder, location, thing.cleanup, generation)
        asked = replace(asked, labels=translate.labels(request.labels))
        operation = replace(asked, is_destination=request.is_destination, is_repeat=request.earlier_token > 0)
        call.check(operation)
        (outcome,) = await call.commit((operation,))
        outcome = places.root_conflict_refusal(call, (thing.cleanup,)) or outcome
        if isinstance(outcome, TargetKept):
            return temporary_pb2.KeepResponse(place=thing.place, token=outcome.token)
        assert isinstance(outcome, Refused), outcome
        if not tries_left or request.is_destination or outcome.reason is not Reason.TARGET_IN_USE:
            expect_outcome(reword_keep_refusal(call, outcome, location), TargetKept)
    raise AssertionError("the last attempt must raise or return")


async def _look_up_file_to_keep(call: Call, request: temporary_pb2.KeepRequest) -> _Thing:
    """Look up the file that a `Keep` request names, together with the resource that tracks the file.

    In two cases, the keep must be refused if any resource tracks the file. The result then omits the resource, which
    makes the state machine refuse. The cases are:

    - The caller is about to write to the path (`is_destination`).
    - The caller repeats a keep after a restore, but may not lease the resource. The resource then gets a hold.
    """
    if request.ticket and request.is_destination:
        raise errors.invalid("is_destination", "can be used only with place, not with ticket")
    if request.ticket or not (request.is_destination or request.earlier_token):
        return await _look_up_requested_file(call, request)
    await _validate_and_catch_up(call, request)
    place = request.place
    if request.is_destination:
        # Look for a random temporary name only in the parent folders. The new file itself may take over such a name.
        _refuse_generated_name(
            call, place, place.mount if place.root else f"{place.path.rpartition('/')[0]} {place.mount}"
        )
    thing = _look_up_file_at_place(call, place)
    owner = thing.ownership.owner
    is_leasable = owner and owner.namespace == call.namespace and call.rights.grant.covers(*owner.key)
    return thing if is_leasable and not request.is_destination else _Thing(thing.place, thing.cleanup)


async def _require_outside_all_roots(
    call: Call, request: temporary_pb2.KeepRequest, place: temporary_pb2.Place
) -> None:
    """Raise `CallError` if a path that matched no root on this node might still be inside a root.

    The cluster records no keep for a path that it takes to be outside all roots. If the path were inside a root after
    all, the file could be deleted although the caller had kept it.
    """
    if places.is_in_bucket(place):
        await places.require_no_missing_bucket_handler(call, place, to_keep=True)
    elif doubt := _describe_hidden_root(call, place):
        what = "put the file there" if request.is_destination else "keep the file"
        remedy = f"{MOUNT_WHOLE_ROOT}, or {what} from a program that sees the whole root"
        details = {} if _mounted_path_may_be_deleted(call, place) else NOT_LEASED
        message = f"place: {place.path} cannot be kept: {doubt}; {remedy}"
        raise errors.from_reason("INVALID_ARGUMENT", message, field="place", **details)


def reword_keep_refusal(call: Call, refusal: Outcome, location: str) -> Outcome:
    """Reword a refused keep in terms of the file's location, and return any other outcome unchanged.

    The state machine's message would name targets and resources that the caller may not be allowed to see.
    """
    if not isinstance(refusal, Refused):
        return refusal
    if marked_things.is_about_erasure(refusal):
        return replace(refusal, message=marked_things.describe(location), field="place")
    if refusal.reason is Reason.TARGET_IN_USE:
        why = "belongs to a resource whose cleanup would delete it; keep that resource, or choose another name"
    elif refusal.reason is Reason.TARGET_OVERLAPS and "within" in dict(refusal.metadata):
        why = "contains files that are deleted when their leases end; choose another name"
    elif refusal.reason is Reason.TARGET_OVERLAPS:
        why = "lies within a leased folder, and would be deleted with it; keep that folder, or choose a name outside"
    elif refusal.reason is Reason.RESOURCE_BEING_CLEANED:
        why = "is being cleaned, or an earlier deletion may still arrive; try again later, or choose another name"
    else:
        return refusal
    return Refused(refusal.reason, f"{location} {why}{_lost_keep_hint(call)}", "place", refusal.retry_after_ms)


def _lost_keep_hint(call: Call) -> str:
    """Return a hint to append to an error if a restore may have lost keeps in this namespace, or else "".

    A file whose keep was lost looks temporary again, and its application has no other way to find that out.
    """
    hint = "; if it was kept before, a restore has lost that keep, and `garbagetruck status` shows how to keep it again"
    return hint if call.node.machine.count_in_doubt().get(call.namespace) else ""


# -- Tickets -----------------------------------------------------------------------------------------------------------


async def hand_over(call: Call, request: temporary_pb2.HandOverRequest) -> temporary_pb2.HandOverResponse:
    """Create a ticket: a lease that protects a file until another program has received it."""
    if len(request.secret) != tickets.SECRET_BYTES:
        raise errors.invalid("secret", f"has {len(request.secret)} bytes; send {tickets.SECRET_BYTES} random bytes")
    ttl_ms = request.ttl_ms
    lease_id = call.node.draw_id()
    if ttl_ms > (most_ms := call.node.machine.bounds.ttl_ms_max):
        raise errors.invalid("ttl_ms", f"is too long; a ticket lasts at most {format_duration(most_ms)}")
    asked = AcquireLease(call.entered_ms, call.namespace, "", lease_id, PERMANENT_PREFIX, TICKET_HOLDER, ttl_ms)
    call.check(replace(asked, generation=request.generation))
    try:
        thing = await _look_up_requested_file(call, request)
    except marked_things.BeingErased as error:
        ticket = tickets.encode_ticket(call, request.secret, error.place)
        if tickets.find_ticket_lease(call, ticket) is None:
            raise
        return temporary_pb2.HandOverResponse(ticket=ticket)  # This is a retry of a call from before the mark (I6).
    owner = _find_resource_for_ticket(call, request, thing)
    ticket = tickets.encode_ticket(call, request.secret, thing.place)
    check_text("ticket", ticket, OTHER_BYTES_MAX)
    lease_id = tickets.ticket_to_lease_id(ticket)
    resource = PERMANENT_PREFIX + lease_id if owner is None else owner.name
    generation = 0 if owner is None else owner.generation
    operation = replace(asked, lease_id=lease_id, resource=resource, generation=generation)
    if thing.row_file and thing.is_left_to_rows and not request.generation:
        operation = await readers.protect_by_ticket(call, operation, thing.row_file, request.ticket)
    if owner is None and not operation.only_protects and not request.ticket:
        _require_right_to_name_permanent_file(call, thing)
    (outcome,) = await call.commit((replace(operation, is_ticket=True),))
    was_created_by_earlier_attempt = isinstance(outcome, Refused) and outcome.reason is Reason.LEASE_ID_TAKEN
    if not was_created_by_earlier_attempt:
        expect_outcome(outcome, LeaseGranted)
    return temporary_pb2.HandOverResponse(ticket=ticket)


def _find_resource_for_ticket(call: Call, request: temporary_pb2.HandOverRequest, thing: _Thing) -> Resource | None:
    """Return the resource that a new ticket must lease, or None if the file is permanent.

    A ticket for a permanent file protects nothing, and only passes on the file's name.
    """
    owner = thing.ownership.owner
    location = places.full_path_or_url(thing.place)
    if thing.cleanup is None:
        raise places.invalid_place_error(
            call, f"{location} lies in no root, so it needs no ticket; pass on its path or URL instead"
        )
    is_same = owner.generation == request.generation if owner else thing.ownership.is_kept
    # A holder that came back for a forgotten resource still names the generation of that one: see `acquires`.
    is_same = is_same or (_is_in_row_place(call, thing) and _is_leased_by_caller(call, thing))
    if request.generation and not is_same:
        raise _gone_error(thing.place, "is gone")
    return owner


def _is_in_row_place(call: Call, thing: _Thing) -> bool:
    return thing.cleanup is not None and call.node.references.find_place_of(thing.cleanup.target) is not None


def _require_right_to_name_permanent_file(call: Call, thing: _Thing) -> None:
    """Deny a ticket for a file without a resource, unless the caller may have it deleted. Its receiver trusts it."""
    if thing.cleanup and not _may_clean(call, thing.cleanup):
        location = places.full_path_or_url(thing.place)
        call.rights.deny(f"make a ticket for {location}, which is permanent", call.rights.grant.cleanups)


async def end_ticket(call: Call, request: temporary_pb2.EndTicketRequest) -> temporary_pb2.EndTicketResponse:
    if (
        tickets.find_ticket_lease(call, request.ticket) is None
    ):  # The ticket may not have been replicated to this node yet.
        await call.read()
    tickets.decode_ticket_location(call, request.ticket)
    await call.submit(
        ReleaseLeases(call.entered_ms, call.namespace, (tickets.ticket_to_lease_id(request.ticket),)), LeasesReleased
    )
    return temporary_pb2.EndTicketResponse()
