"""What a search for a thing can end with, and the checks that the searches by path and by name share."""

from dataclasses import dataclass

import xxhash

from garbagetruck.base.commands import PROGRAM, encode_words, format_inline
from garbagetruck.cluster.access.grants import OPERATE
from garbagetruck.cluster.api import errors, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, traces
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.traces import Search
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.references.folders import describe_folder, find_place_of_folder
from garbagetruck.cluster.machine.records import CleanupSpec, Resource, Tombstone
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.records.validation import RESOURCE_BYTES_MAX

NAME_ITS_PATHS = "name the paths or URLs of its files instead"
RENAME_MS_MAX = 5_000
"""How long after the keep of its destination a `keep_as` is expected to rename its file."""
KEEP_TIME_ROUNDING_MS = 1_000
"""Keeps record their time in whole seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The mark that would erase a thing. `EraseResource` explains the fields that it shares with this."""

    resource: str
    generation: int
    cleanups: tuple[CleanupSpec, ...]
    """Everything that the erasure deletes, in order."""
    gives_cleanups: bool = True
    """False if `cleanups` are those that the resource has."""
    is_by_path: bool = False
    may_be_folder: bool = False
    must_find: bool = False
    awaits_rename: bool = False
    """True if the file is absent, but was kept a moment ago. A `keep_as` may be about to put it there."""


Found = Plan | Tombstone
"""A tombstone stands for a thing of which an earlier deletion has left nothing, so that it needs no mark."""


def list_cleanups(found: Found) -> tuple[CleanupSpec, ...]:
    if isinstance(found, Plan):
        return found.cleanups
    return found.steps.cleanups if found.steps else (found.cleanup,)


def plan_for_resource(call: Call, resource: Resource, *, is_by_path: bool = False) -> Plan:
    """Return the plan for a resource that has cleanups. Raise `CallError` if the caller may not erase it."""
    call.rights.require_access(OPERATE, resource.namespace, resource.name)
    for each in resource.cleanups:
        if resource.only_protects:  # A reader made this resource, and has never shown a right to delete the file.
            require_right_to_delete(call, each)
            if call.node.machine.find_keep_of_target_ms(call.namespace, each.target) is None:
                refuse_place_of_other_namespace(call, each.target, locations.describe_location(call, each))
        refuse_folder_of_place(call, each)
    return Plan(
        resource=resource.name,
        generation=resource.generation,
        cleanups=resource.cleanups,
        gives_cleanups=False,
        is_by_path=is_by_path,
        may_be_folder=True,
    )


def find_tracked(call: Call, name: str) -> Resource | None:
    record = call.node.machine.resource(call.namespace, name)
    return record if isinstance(record, Resource) else None


def find_owner(call: Call, target: str) -> Resource | None:
    """Return the resource that owns exactly this target, if it is in the namespace, and the caller may see it."""
    for each in call.node.machine.overlapping_resources(target):
        if is_visible(call, each) and any(cleanup.target == target for cleanup in each.cleanups):
            return each
    return None


def is_visible(call: Call, record: Resource | Tombstone) -> bool:
    return record.namespace == call.namespace and call.rights.may_see(record.namespace, record.name)


def choose_name(call: Call, address: Address, leased_as: str) -> tuple[str, int]:
    """Return the name and the generation of the resource that carries the mark of a path without an owner.

    The name is the path or URL, unless that is too long, is not covered by the grant, or stands for another thing.
    """
    grant = call.rights.effective_grant
    prefixes = ("", *(each for each in grant.resources if each.endswith("/")))
    short = f"erasure/{xxhash.xxh3_128_hexdigest(address.target.encode())}"
    made_up = (prefix + ending for ending in (address.location, short) for prefix in prefixes)
    for name in filter(None, (leased_as, *made_up)):
        existing = find_tracked(call, name)
        is_free = existing is None or existing.cleanup is None
        if is_free and len(name.encode()) <= RESOURCE_BYTES_MAX and grant.covers(call.namespace, name):
            return name, existing.generation if existing else 0
    call.rights.deny('erase a path without a resource, which needs a prefix with "/" in `resources`', grant.resources)
    raise refuse(Reason.CLEANUP_CONFLICT, f"the names {address.location!r} and {short!r} belong to other things")


def awaits_rename(call: Call, address: Address, found: Search) -> bool:
    machine = call.node.machine
    kept_ms = machine.find_keep_of_target_ms(call.namespace, address.target)
    if kept_ms is None or address.match.is_in_bucket or (found.traces is not None and found.traces.exists):
        return False
    return machine.clock_ms < kept_ms + KEEP_TIME_ROUNDING_MS + RENAME_MS_MAX


# -- Refusals ----------------------------------------------------------------------------------------------------------


def refuse(reason: Reason, message: str) -> CallError:
    return errors.from_refusal(Refused(reason, message, "thing"))


def require_right_to_delete(call: Call, cleanup: CleanupSpec, shown: str = "") -> None:
    """Deny the call unless the grant covers the cleanup. `shown` is what the caller has called the thing."""
    grant = call.rights.grant
    shown = shown or locations.describe_location(call, cleanup) or cleanup.target
    if not grant.may_clean(cleanup.target):
        call.rights.deny(f"erase {shown}, which is not among its `cleanups`", grant.explained or grant.cleanups)
    elif not locations.may_delete(call, cleanup):
        call.rights.deny(f"erase {shown}, whose handler is not among its `handlers`", grant.handlers)


def refuse_certain_failure(address: Address, found: Search) -> None:
    """Refuse a thing without a resource whose erasure could only end as a dead letter."""
    if problem := traces.foresee_failure(address, found):
        raise errors.invalid("thing", problem)


def build_other_kind_error(address: Address) -> CallError:
    """Return the error for the object `a` where the prefix `a/` was leased or kept, or the reverse."""
    named, known = ("a prefix", "an object") if address.is_prefix else ("an object", "a prefix")
    other = address.location.removesuffix("/") if address.is_prefix else f"{address.location}/"
    problem = f"{address.location} is {named}, but what was leased or kept there is {known}, which has to go first"
    return errors.invalid("thing", f"{problem}; to erase that, name {other}")


def build_folder_error(location: str) -> CallError:
    """Return the error for a folder or prefix that no resource tracks as such. Anybody's files may be in it."""
    words = (PROGRAM, "erase", "--prefix", f"{location.removesuffix('/')}/")
    problem = "it is a folder or prefix that no resource tracks, so what is in it may be somebody else's"
    message = f"thing: {problem}; to erase all of that, run {format_inline(*words)}"
    return errors.from_reason("INVALID_ARGUMENT", message, field="thing", advice=encode_words(words))


def refuse_folder_of_place(call: Call, cleanup: CleanupSpec, *, is_folder: bool = False) -> None:
    references = call.node.references
    place = find_place_of_folder(references, cleanup)
    if is_folder and place is None:
        place = references.find_place_of(cleanup.target)
    if place is not None:
        raise errors.invalid("thing", f"{describe_folder(place)}; name the files that are to be erased")


def refuse_place_of_other_namespace(call: Call, target: str, location: str) -> None:
    """Refuse a file that only rows hold, unless the call is made in the namespace of its place."""
    place = call.node.references.find_place_of(target)
    if place is not None and not place.is_declared:  # Only the declaration has the place's namespace.
        raise places.missing_handler_error(place.handler)
    if place is not None and place.namespace != call.namespace:
        raise refuse_other_namespace(call, location)


def refuse_other_namespace(call: Call, location: str) -> CallError:
    why = f"{location} belongs to another namespace, not to {call.namespace!r}; erase it in that namespace"
    return refuse(Reason.TARGET_IN_USE, why)
