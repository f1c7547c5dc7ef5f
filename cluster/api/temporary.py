"""TemporaryService: finds what a client has to lease for a path, keeps things, and makes and ends tickets.

Invariants:
- Owners are found by target, never by name, in a linearizable read. A thing is called free of owners only if no
  cleanup, however late, can delete it.
- An answer names no resource that the caller may not lease, and says whether an untracked object exists only to a
  caller that may inspect it.
- A thing is called gone only by the cluster's record or the store's answer. Where neither tells that it is permanent,
  the answer has a doubt (I17).
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from garbagetruck.base.durations import format_duration
from garbagetruck.base.levels import remedy_for_low_level
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.api import errors, places, tickets, translate
from garbagetruck.cluster.api.call import Call, accepted
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.api.places import ANY_NAME, Match
from garbagetruck.cluster.machine.features import Features
from garbagetruck.cluster.machine.model import TICKET_HOLDER, CleanupSpec, LeaseState, MemberRole, Resource, Tombstone
from garbagetruck.cluster.machine.operations import AcquireLease, KeepTarget, ReleaseLeases
from garbagetruck.cluster.machine.outcomes import LeaseGranted, LeasesReleased, Outcome, Reason, Refused, TargetKept
from garbagetruck.cluster.machine.standings import Ownership
from garbagetruck.v1 import temporary_pb2

LOCATION_BYTES_MAX = 700
"""A resource is named after its place, if that leaves room for the thing's own name."""
PERMANENT = f"{TICKET_HOLDER}/"
"""Begins the name of a resource that exists only to carry a ticket for a permanent thing."""
OBSERVE_SHARE = 0.5
"""The share of its time that a call may spend on asking a bucket."""
KEEP_TRIES_MAX = 3
"""How often a keep looks for the owner, if that changes between the look and the operation."""
NOT_LEASED: dict[str, Any] = {"leased": "no"}
"""The metadata of a refused keep whose thing no lease owns. A client then only warns."""
LEASED_ELSEWHERE: dict[str, Any] = {"leased": "elsewhere"}
"""The metadata of a refusal whose thing another tenant leases."""
MAY_NOT_ASK = 'grant "{}" may not ask whether objects exist outside its `cleanups`'

Naming = temporary_pb2.FindOwnerRequest | temporary_pb2.KeepRequest | temporary_pb2.HandOverRequest
"""The requests that name a thing by its place or a ticket."""


# -- New things --------------------------------------------------------------------------------------------------------


async def find_folder(call: Call, request: temporary_pb2.FindFolderRequest) -> temporary_pb2.FindFolderResponse:
    places.check_texts("place", request.place)
    await call.require_namespace()
    machine = (await call.read()).machine
    for_folders = request.for_folders
    if request.HasField("place"):
        request.place.path = request.place.path.rstrip("/")
        folder = _choose(call, request.place, for_folders=for_folders)
    else:
        folder = _default(call, for_folders=for_folders)
    if machine.ownership(folder.child(ANY_NAME).completed(call).target).is_part:
        problem = f"{folder.location} lies within a leased folder, and needs no block; use `work.path / name`"
        message = places.refusal(call, problem, for_folders=for_folders).message + _after_restore(call)
        raise errors.of_refusal(Refused(Reason.TARGET_OVERLAPS, message, "place"))
    return temporary_pb2.FindFolderResponse(
        place=folder.place(),
        resource_prefix=_resource_prefix(call, folder),
        cleanup=folder.child("").cleanup(is_folder=for_folders),
        name_parameter=folder.parameter(is_folder=for_folders),
        cleaner_uid=folder.root.cleaner_uid,
        cleaner_gids=folder.root.cleaner_gids,
        choices=places.choices(call, for_folders=for_folders),
    )


def _default(call: Call, *, for_folders: bool) -> Match:
    folder = next((each for each in places.usable(call) if each.root.is_default), None)
    if folder is None:
        problem = "neither `dir` nor GARBAGETRUCK_DIR is given, and no handler that you may use has a default_root"
        raise places.refusal(call, problem, for_folders=for_folders)
    return _choose(call, folder.place(), for_folders=for_folders)


def _choose(call: Call, place: temporary_pb2.Place, *, for_folders: bool) -> Match:
    """Of the handlers that clean there, the first that can do the job and that the caller may name."""
    found = places.matches(call, place)
    able = [each for each in found if each.root.has_folders or not for_folders]
    cleanups = {each.handler: each.child(ANY_NAME).completed(call) for each in able}
    allowed = [each for each in able if _may_clean(call, cleanups[each.handler])]
    if not found:
        problem = "lies in no root that GarbageTruck cleans"
    elif place.host and not place.handler:
        problem = "lies in a worker's root, but no `garbagetruck worker --root` has connected for it yet"
    elif not able:
        problem = f"lies in a root that allows only files: the handler {found[0].handler!r} lacks `directories = true`"
    elif not allowed:
        problem = f'is not among the `cleanups` of grant "{call.rights.grant.name}"'
        call.rights.refuse(places.refusal(call, f"{found[0].location} {problem}", for_folders=for_folders).message)
    elif len({cleanups[each.handler].target for each in allowed}) > 1:
        problem = "is in the stores of several handlers; let your grant name one of them in `handlers`"
    else:
        return next((each for each in allowed if each.root.is_default), allowed[0])
    raise places.refusal(call, f"{places.location_of(place)} {problem}", for_folders=for_folders)


def _may_clean(call: Call, cleanup: CleanupSpec) -> bool:
    grant = call.rights.sight
    return grant.may_clean(cleanup.target) and (not grant.handlers or cleanup.handler in grant.handlers)


def _resource_prefix(call: Call, folder: Match) -> str:
    grant = call.rights.grant
    own = f"{folder.location}/"
    if grant.covers(call.namespace, own):
        return own if len(own.encode()) <= LOCATION_BYTES_MAX else ""
    prefix = next((each for each in grant.resources if each.endswith("/")), "")
    if not prefix:
        call.rights.deny('lease a new name, which takes a prefix that ends in "/" in `resources`', grant.resources)
    return prefix


# -- Owners ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Thing:
    """A thing that is intact, as far as the state tells, and that the caller may lease."""

    place: temporary_pb2.Place
    cleanup: CleanupSpec | None = None
    """None: it lies in no root."""
    ownership: Ownership = Ownership()  # noqa: RUF009 - it is immutable


async def find_owner(call: Call, request: temporary_pb2.FindOwnerRequest) -> temporary_pb2.FindOwnerResponse:
    machine = call.node.machine
    thing = await _find(call, request)
    if not request.ticket and _is_kept_by_other_tenants(call, thing):
        return _as_if_untracked(call, thing)
    cleanup = thing.cleanup if thing.ownership.owner is None else None
    doubt = ""
    if cleanup and places.is_in_bucket(thing.place) and not machine.is_kept(cleanup.target):
        if request.ticket or call.rights.sight.may_scan(cleanup.target):
            await _require_in_bucket(call, thing.place, cleanup)
            thing = await _find(call, request)  # somebody may have leased and written it meanwhile
        elif not thing.ownership.is_kept:
            doubt = _without_bucket(call, thing.place)
    elif thing.cleanup is None and places.is_in_bucket(thing.place):
        doubt = await places.require_bucket_known(call, thing.place)
    found = thing.ownership
    if (owner := found.owner) is None:
        doubt = "" if found.is_kept or request.ticket else doubt or _doubt(call, thing)
        return temporary_pb2.FindOwnerResponse(place=thing.place, doubt=doubt, is_kept=found.is_kept)
    ticket = tickets.lease_of(call, request.ticket) if request.ticket else None
    return temporary_pb2.FindOwnerResponse(
        place=thing.place,
        resource=owner.name,
        generation=owner.generation,
        is_part=found.is_part,
        ticket_was_used=ticket is not None and ticket.state is LeaseState.RELEASED,
        is_kept=found.is_kept or not machine.will_be_cleaned(owner),
        is_alone=not found.is_kept and machine.is_only_protection(owner, request.lease_id),
    )


def _doubt(call: Call, thing: _Thing) -> str:
    """Why a thing without an owner may not be permanent. Raises instead if it is named as a temporary one."""
    machine = call.node.machine
    place = thing.place
    if thing.cleanup and (rival := places.rival_in(call, (thing.cleanup,))):
        if DRAWN_NAME.search(place.path):
            raise _owner_unknown(place, rival)
        return rival
    if None not in (machine.quarantine_left_ms, machine.wait_left_ms(call.namespace)):  # its maker may still come back
        if DRAWN_NAME.search(place.path):
            raise _owner_unknown(place, "the cluster was restored; try again when its wait for heartbeats is over")
        if thing.cleanup is not None:
            return "the cluster was restored, and may have lost the lease of its maker"
    if thing.cleanup is None and places.is_in_bucket(place) and DRAWN_NAME.search(place.path):
        return "it has a temporary name, but lies in no root of this cluster, so another cluster may clean it"
    return _hidden_root(call, place)


def _hidden_root(call: Call, place: temporary_pb2.Place) -> str:
    if place.root or not place.mount_point or not places.may_hide_root(call, place.mount_point):
        return ""
    return f"this program cannot see whether a root lies above the mount of {place.mount}"


def _without_bucket(call: Call, place: temporary_pb2.Place) -> str:
    """The doubt for a caller that must not learn whether the object exists."""
    location = places.location_of(place)
    grant = call.rights.grant
    record = call.node.machine.resource(call.namespace, location)
    if isinstance(record, Tombstone) and grant.covers(call.namespace, location):
        raise _gone(place, "was cleaned")
    if DRAWN_NAME.search(place.path):
        _deny_owner(call, place)
    return MAY_NOT_ASK.format(grant.name)


def _deny_owner(call: Call, place: temporary_pb2.Place) -> None:
    call.rights.deny(f"lease the owner of {places.location_of(place)} without a ticket", call.rights.grant.resources)


async def _require_in_bucket(call: Call, place: temporary_pb2.Place, cleanup: CleanupSpec) -> None:
    """Only the store can tell a cleaned object from a permanent one."""
    if (is_there := await _is_there(call, cleanup)) is None:
        raise _owner_unknown(place, "this node gets no answer from its bucket; try again")
    if not is_there:
        raise _gone(place, "is gone, or was never written")


async def _is_there(call: Call, cleanup: CleanupSpec) -> bool | None:
    with suppress(TimeoutError):
        async with asyncio.timeout(call.timeout_s * OBSERVE_SHARE):
            return await call.node.cleanups.target_exists(cleanup.handler, dict(cleanup.parameters))
    return None


def _owner_unknown(place: temporary_pb2.Place, why: str) -> CallError:
    message = f"it is not known whether {places.location_of(place)} is permanent: {why}"
    return errors.of_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS)


async def _find(call: Call, request: Naming) -> _Thing:
    """The caller may go on from the same view, until it awaits something else."""
    await _begin(call, request)
    if not request.ticket:
        thing = _match(call, request.place)
        _refuse_if_another_tenant_leases(call, thing)
        return _leasable(call, _usable(call, request.place, thing))
    place = tickets.place_of(call, request.ticket)
    lease = tickets.lease_of(call, request.ticket)
    is_in_block = isinstance(request, temporary_pb2.HandOverRequest) and request.generation
    if is_in_block and _is_leased_by_caller(call, thing := _match(call, place)):
        return _usable(call, place, thing)  # the block may have outlived its ticket
    if lease is None:
        raise await _unknown_ticket(call, place)
    thing = _usable(call, place, _match(call, place))
    is_for_permanent = lease.resource.startswith(PERMANENT)
    owner = thing.ownership.owner
    if owner is not None and tickets.is_for(lease, owner):
        return thing
    if thing.ownership.is_kept:
        return _without_owner(thing)
    if is_for_permanent and (owner is None or lease.state is LeaseState.ACTIVE):
        return _leasable(call, thing)
    record = call.node.machine.resource(call.namespace, lease.resource)
    if owner is None and not isinstance(record, Tombstone):
        if thing.cleanup is None or (record is not None and tickets.is_for(lease, record)):
            raise places.lacking(place.handler)
        if DRAWN_NAME.search(place.path):  # no later thing has that name, so the disk or the bucket can tell
            return thing
    ended = "had expired" if lease.state is LeaseState.EXPIRED else "had ended"
    raise _gone(
        thing.place, "is no longer tracked" if lease.state is LeaseState.ACTIVE else f"went: its ticket {ended}"
    )


async def _unknown_ticket(call: Call, place: temporary_pb2.Place) -> CallError:
    """A receiver drops the message of a ticket that is called gone. So one that may be lost gets another error."""
    location = places.location_of(place)
    thing = _match(call, place)
    was_restored = call.node.machine.was_restored_recently
    if thing.cleanup is None and not was_restored:  # two clusters with one id accept each other's checksums
        problem = f"is for {location}, which is in a root of another cluster, or in no root any more"
        return errors.invalid("ticket", f"{problem}; use the sender's cluster and namespace")
    if not was_restored or not await _may_lack_ticket(call, thing):
        return errors.of_reason("GONE", "the cluster does not know this ticket: it has ended, or its thing is gone")
    message = (
        f"the cluster was restored, and may have lost the ticket for {location}; keep the message, and have its sender"
        " `use` that thing and hand it over again"
    )
    return errors.of_reason("TICKET_LOST", message, field="ticket", location=location)


async def _may_lack_ticket(call: Call, thing: _Thing) -> bool:
    """Anybody can write a ticket, so the answer tells of a plain name only those who may inspect it."""
    machine = call.node.machine
    found = thing.ownership
    sight = call.rights.sight
    if thing.cleanup is None:
        return True
    if not (DRAWN_NAME.search(thing.place.path) or sight.may_scan(thing.cleanup.target)):
        return True
    if (owner := found.owner) is None:
        is_settled = found.is_kept
    else:
        is_going = found.is_going and not owner.restored
        is_settled = found.is_kept or is_going or owner.drawn_in == machine.incarnation
        is_settled |= not machine.will_be_cleaned(owner)
    if is_settled:
        return False
    is_there = await _is_there(call, thing.cleanup)
    was_cleaned = isinstance(machine.resource(call.namespace, places.location_of(thing.place)), Tombstone)
    return not was_cleaned if is_there is None else is_there


async def _begin(call: Call, request: Naming) -> None:
    places.check_texts("place", request.place)
    if request.HasField("place") == bool(request.ticket):
        raise errors.invalid("place", "and ticket are both given, or both missing; give one of the two")
    await call.require_namespace()
    await call.read()


def _leasable(call: Call, thing: _Thing) -> _Thing:
    owner = thing.ownership.owner
    if owner is not None and not call.rights.grant.covers(call.namespace, owner.name):
        if thing.ownership.is_kept:
            return _without_owner(thing)
        _deny_owner(call, thing.place)
    return thing


def _without_owner(thing: _Thing) -> _Thing:
    """A kept thing needs no lease on the folder around it."""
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
    if not grant.enters(owner.namespace) and not grant.may_scan(thing.cleanup.target):
        action = f"use {places.location_of(thing.place)}, which is another tenant's"
        call.rights.deny(action, grant.cleanups, **LEASED_ELSEWHERE)


def _is_kept_by_other_tenants(call: Call, thing: _Thing) -> bool:
    """Whether the thing needs no lease, because of keeps that the caller has no right to see."""
    if thing.cleanup is None or thing.ownership.owner is not None or not thing.ownership.is_kept:
        return False
    sight = call.rights.sight
    if sight.may_scan(thing.cleanup.target):
        return False
    keepers = call.node.machine.namespaces_keeping(thing.cleanup.target)
    return bool(keepers) and not any(map(sight.enters, keepers))


def _as_if_untracked(call: Call, thing: _Thing) -> temporary_pb2.FindOwnerResponse:
    """Answer for a kept thing as for an untracked one. It is permanent, so it passes where that would be refused."""
    doubt = ""
    if places.is_in_bucket(thing.place):
        doubt = MAY_NOT_ASK.format(call.rights.grant.name)
    else:
        with suppress(CallError):
            doubt = _doubt(call, thing)
    return temporary_pb2.FindOwnerResponse(place=thing.place, doubt=doubt)


def _usable(call: Call, place: temporary_pb2.Place, thing: _Thing) -> _Thing:
    """The thing, if it exists as far as the state tells, and this namespace can protect it."""
    found = thing.ownership
    location = places.location_of(thing.place)
    if found.owner is None and not found.is_kept and not places.is_in_bucket(place):
        _refuse_drawn_name(call, place, place.mount if place.root else f"{place.path} {place.mount}")
    if found.owner is not None and found.owner.namespace != call.namespace:
        if found.is_kept:
            return _without_owner(thing)
        why = f"{location} belongs to another namespace than {call.namespace!r}; use it with a client of that one"
        raise errors.of_refusal(Refused(Reason.TARGET_IN_USE, why, "place"))
    if found.is_going:
        raise _gone(thing.place, "is gone, or is being cleaned")
    if found.contains_owned and not found.is_kept:
        why = f"{location} is not temporary, but contains temporary things; call `use` on each of those"
        raise errors.of_refusal(Refused(Reason.TARGET_OVERLAPS, why, "place"))
    return thing


def _match(call: Call, place: temporary_pb2.Place) -> _Thing:
    things = [
        _Thing(each.place(), cleanup := each.completed(call), call.node.machine.ownership(cleanup.target))
        for each in places.matches(call, place)
    ]
    owned = [each for each in things if each.ownership.owner is not None]
    if len({each.ownership.owner.key for each in owned if each.ownership.owner}) > 1:
        location = places.location_of(owned[0].place)
        raise places.refusal(call, f"{location} has an owner in the stores of several handlers; pass a ticket for it")
    return (owned or things or [_Thing(place)])[0]


def _refuse_drawn_name(call: Call, place: temporary_pb2.Place, names: str) -> None:
    if drawn := DRAWN_NAME.search(names):
        problem = f"{places.location_of(place)} is a temporary thing, or lies in one ({drawn[0]})"
        remedy = "mount the whole root where the nodes have it, or give a permanent thing a name without that part"
        raise places.refusal(call, f"{problem}, but this program sees no root above it; {remedy}")


def _gone(place: temporary_pb2.Place, what: str) -> CallError:
    return errors.of_reason("GONE", f"{places.location_of(place)} {what}")


# -- Keeps -------------------------------------------------------------------------------------------------------------


async def keep(call: Call, request: temporary_pb2.KeepRequest) -> temporary_pb2.KeepResponse:
    machine = call.node.machine
    for tries_left in reversed(range(KEEP_TRIES_MAX)):
        thing = await _find_to_keep(call, request)
        if thing.cleanup is None:
            await _require_no_root(call, request, thing.place)
            return temporary_pb2.KeepResponse(place=thing.place)
        found = thing.ownership
        location = places.location_of(thing.place)
        may_keep = found.owner is not None or bool(request.ticket) or _may_clean(call, thing.cleanup)
        if found.is_kept and not (may_keep and machine.features.target_keeps):
            return temporary_pb2.KeepResponse(place=thing.place)
        if not may_keep:
            allowed = call.rights.grant.explained or call.rights.grant.cleanups
            details = {} if request.is_destination or request.earlier_token or _doubt(call, thing) else NOT_LEASED
            call.rights.deny(f"keep {location}, which takes the right to have it deleted", allowed, **details)
        if not machine.features.target_keeps:
            raise _not_enabled(call, f"a keep without a lease needs feature level {Features.target_keeps.level}")
        if places.is_in_bucket(thing.place) and not (found.owner or found.is_kept or request.earlier_token):
            await _require_in_bucket(call, thing.place, thing.cleanup)  # nothing has protected it so far
        generation = found.owner.generation if found.owner else 0
        asked = KeepTarget(call.entered_ms, call.namespace, request.holder, location, thing.cleanup, generation)
        asked = replace(asked, labels=translate.labels(request.labels) if machine.features.kept_renames else ())
        call.check(
            operation := replace(asked, is_destination=request.is_destination, is_repeat=request.earlier_token > 0)
        )
        (outcome,) = await call.commit((operation,))
        outcome = places.rival_refusal(call, (thing.cleanup,)) or outcome
        if isinstance(outcome, TargetKept):
            return temporary_pb2.KeepResponse(place=thing.place, token=outcome.token)
        assert isinstance(outcome, Refused), outcome
        if not tries_left or request.is_destination or outcome.reason is not Reason.TARGET_IN_USE:
            accepted(explained(call, outcome, location), TargetKept)
    raise AssertionError("the last attempt always raises or returns")


async def _find_to_keep(call: Call, request: temporary_pb2.KeepRequest) -> _Thing:
    """An owner that this leaves out refuses the keep in the machine, where it gets a hold if that is a repetition."""
    if request.ticket and request.is_destination:
        raise errors.invalid("is_destination", "goes with place only, not with ticket")
    if request.ticket or not (request.is_destination or request.earlier_token):
        return await _find(call, request)
    await _begin(call, request)
    place = request.place
    if request.is_destination:  # its own name may be one that was drawn for another thing
        _refuse_drawn_name(call, place, place.mount if place.root else f"{place.path.rpartition('/')[0]} {place.mount}")
    owner = (thing := _match(call, place)).ownership.owner
    is_leasable = owner and owner.namespace == call.namespace and call.rights.grant.covers(*owner.key)
    return thing if is_leasable and not request.is_destination else _Thing(thing.place, thing.cleanup)


async def _require_no_root(call: Call, request: temporary_pb2.KeepRequest, place: temporary_pb2.Place) -> None:
    if places.is_in_bucket(place):
        await places.require_bucket_known(call, place, to_keep=True)
    elif doubt := _hidden_root(call, place):
        what = "put anything there" if request.is_destination else "keep it"
        remedy = f"mount the whole root where the nodes have it, or {what} from a program that sees it"
        details = {} if places.may_be_leased(call, place) else NOT_LEASED
        message = f"place: {place.path} cannot be kept: {doubt}; {remedy}"
        raise errors.of_reason("INVALID_ARGUMENT", message, field="place", **details)


def explained(call: Call, refusal: Outcome, location: str) -> Outcome:
    """The machine's words name targets, and resources that the caller may not see."""
    if not isinstance(refusal, Refused):
        return refusal
    if refusal.reason is Reason.TARGET_IN_USE:
        why = "belongs to a resource whose cleanup would delete it; keep that resource, or choose another name"
    elif refusal.reason is Reason.TARGET_OVERLAPS and "within" in dict(refusal.metadata):
        why = "contains things that are deleted when their leases end; choose another name"
    elif refusal.reason is Reason.TARGET_OVERLAPS:
        why = "lies within a leased folder, and would be deleted with it; keep that folder, or choose a name outside"
    elif refusal.reason is Reason.RESOURCE_BEING_CLEANED:
        why = "is being cleaned, or an earlier deletion may still arrive; try again later, or choose another name"
    else:
        return refusal
    return Refused(refusal.reason, f"{location} {why}{_after_restore(call)}", "place", refusal.retry_after_ms)


def _after_restore(call: Call) -> str:
    """A thing whose keep was lost looks temporary, which its application cannot know."""
    hint = "; if it was kept before, a restore has lost that, and `garbagetruck status` shows how to keep it again"
    return hint if call.node.machine.count_in_doubt().get(call.namespace) else ""


# -- Tickets -----------------------------------------------------------------------------------------------------------


async def hand_over(call: Call, request: temporary_pb2.HandOverRequest) -> temporary_pb2.HandOverResponse:
    if len(request.secret) != tickets.SECRET_BYTES:
        raise errors.invalid("secret", f"has {len(request.secret)} bytes; draw {tickets.SECRET_BYTES} random ones")
    ttl_ms = request.ttl_ms
    lease_id = call.node.draw_id()
    if ttl_ms > (most_ms := call.node.machine.bounds.ttl_ms_max):
        raise errors.invalid("ttl_ms", f"is too long; a ticket lasts at most {format_duration(most_ms)}")
    asked = AcquireLease(call.entered_ms, call.namespace, "", lease_id, PERMANENT, TICKET_HOLDER, ttl_ms)
    call.check(replace(asked, generation=request.generation))
    thing = await _find(call, request)
    if not call.node.machine.features.tickets:
        raise _not_enabled(call, f"tickets need feature level {Features.tickets.level}")
    owner = _owner_to_protect(call, request, thing)
    ticket = tickets.write(call, request.secret, thing.place)
    check_text("ticket", ticket, OTHER_BYTES_MAX)
    lease_id = tickets.lease_id_of(ticket)
    resource, generation = (PERMANENT + lease_id, 0) if owner is None else (owner.name, owner.generation)
    operation = replace(asked, lease_id=lease_id, resource=resource, generation=generation)
    (outcome,) = await call.commit((replace(operation, is_ticket=call.node.machine.features.lease_kinds),))
    if not (isinstance(outcome, Refused) and outcome.reason is Reason.LEASE_ID_TAKEN):  # by an earlier attempt
        accepted(outcome, LeaseGranted)
    return temporary_pb2.HandOverResponse(ticket=ticket)


def _owner_to_protect(call: Call, request: temporary_pb2.HandOverRequest, thing: _Thing) -> Resource | None:
    """None for a permanent thing. Its ticket only names it, but the receiver trusts that name."""
    owner = thing.ownership.owner
    location = places.location_of(thing.place)
    if thing.cleanup is None:
        raise places.refusal(call, f"{location} lies in no root, so it needs no ticket; pass on its name")
    is_same = owner.generation == request.generation if owner else thing.ownership.is_kept
    if request.generation and not is_same:
        raise _gone(thing.place, "is gone")
    if owner is None and not request.ticket and not _may_clean(call, thing.cleanup):
        call.rights.deny(f"make a ticket for {location}, which is permanent", call.rights.grant.cleanups)
    return owner


async def end_ticket(call: Call, request: temporary_pb2.EndTicketRequest) -> temporary_pb2.EndTicketResponse:
    if tickets.lease_of(call, request.ticket) is None:  # it may not have reached this node yet
        await call.read()
    tickets.place_of(call, request.ticket)
    await call.submit(
        ReleaseLeases(call.entered_ms, call.namespace, (tickets.lease_id_of(request.ticket),)), LeasesReleased
    )
    return temporary_pb2.EndTicketResponse()


def _not_enabled(call: Call, problem: str) -> CallError:
    voters = [each for each in call.node.machine.members() if each.role is not MemberRole.LEARNER]
    return errors.of_refusal(Refused(Reason.FEATURE_NOT_ENABLED, f"{problem}; {remedy_for_low_level(voters)}"))
