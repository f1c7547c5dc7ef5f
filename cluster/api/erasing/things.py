"""Decides whether a caller's `Thing` is a resource's name or a path, and finds what is to be erased for it.

Invariants:
- If the name and the path stand for different things of which the caller may know, the call is refused.
- A name that the grant does not cover is never looked up.
"""

from contextlib import suppress

import xxhash

from garbagetruck.base.object_stores import find_store_of_foreign_url, parse_object_url
from garbagetruck.base.targets import is_location
from garbagetruck.cluster.access.grants import OPERATE
from garbagetruck.cluster.api import errors, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, names, paths, plans, traces
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found, Plan
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.records import TOKEN_LIMIT, CleanupSpec, Resource, Tombstone
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.cluster.machine.records.validation import RESOURCE_BYTES_MAX
from garbagetruck.v1.erasure_pb2 import Thing


def check(call: Call, thing: Thing) -> None:
    """Raise `CallError` if the thing is malformed, or can only be a name that the grant does not cover."""
    check_text("thing.text", thing.text, OTHER_BYTES_MAX)
    places.validate_string_fields("thing.place", thing.place)
    errors.require_range("thing.generation", thing.generation, TOKEN_LIMIT)
    if not describe(thing):
        raise errors.invalid("thing", "is empty; give a path, a URL or a resource's name")
    if thing.generation and not thing.text:
        raise errors.invalid("thing.text", "is empty; a generation needs a resource's name")
    if thing.generation or not (thing.HasField("place") or is_location(thing.text)):
        check_text("thing.text", thing.text, RESOURCE_BYTES_MAX)
        call.rights.require_access(OPERATE, call.namespace, thing.text)


def describe(thing: Thing) -> str:
    return thing.text or places.full_path_or_url(thing.place)


def fingerprint(thing: Thing) -> str:
    """Return a short text that differs between things, by which the state machine recognises a retry."""
    return xxhash.xxh3_128_hexdigest(thing.SerializeToString(deterministic=True))


async def find(call: Call, thing: Thing) -> Found:
    """Return what is to be erased. Raise `CallError` if there is no trace of the thing, or it may not be erased."""
    if thing.generation:
        return await _find_listed(call, thing.text, thing.generation)
    name = _get_visible_name(call, thing)
    tracked = plans.find_tracked(call, name)
    found: Found | None = None
    if tracked is not None and tracked.cleanup is not None:
        found = await _find_for_resource(call, tracked)
    elif name and not is_location(name) and names.is_remembered(call, name):
        found = await _find_for_remembered_name(call, thing)
    elif tracked is not None and not is_location(name):
        raise _no_cleanup_error(name)
    address = None if found else _resolve(call, thing)
    if address is not None:
        found = await paths.find(call, address, name if tracked else "")
    if found is not None:
        await _refuse_second_meaning(call, thing, found)
        return found
    if name and (found := await _find_by_name_at_last(call, name, is_path=address is not None)):
        return found
    if tracked is not None and address is None:
        raise _no_cleanup_error(name)
    raise await _build_not_found_error(call, thing, address)


async def find_marked(call: Call, thing: Thing) -> Resource:
    """Return the resource that carries the thing's mark. Raise `CallError` if there is none."""
    name = _get_visible_name(call, thing)
    candidates = [plans.find_tracked(call, name)]
    if not thing.generation:
        candidates += [plans.find_owner(call, each.target) for each in _list_addresses(call, thing)]
    marked = {each.name: each for each in candidates if each is not None and each.erasure_id}
    if not (marked or thing.generation) and (joined := await _find_joined_erasure(call, thing)):
        return joined
    if len(marked) > 1:
        problem = f"{describe(thing)!r} stands for the erasures of both {' and '.join(map(repr, marked))}"
        raise errors.invalid("thing", f"{problem}; name the resource from another folder, or give the absolute path")
    for each in marked.values():
        call.rights.require_access(OPERATE, call.namespace, each.name)
        if thing.generation not in (0, each.generation):
            raise _changed_error(name)
        return each
    record = call.node.machine.resource(call.namespace, name)
    is_erased = isinstance(record, Tombstone) and record.erasure_id
    state = "is erased already" if is_erased else f"is not marked for erasure in namespace {call.namespace!r}"
    raise errors.from_reason("RESOURCE_NOT_FOUND", f"{describe(thing)!r} {state}; nothing was cancelled", field="thing")


async def _find_joined_erasure(call: Call, thing: Thing) -> Resource | None:
    """Return the marked resource whose erasure `Erase` would repeat for this thing, although it has another name."""
    try:
        found = await find(call, thing)
    except CallError:
        return None
    resource = plans.find_tracked(call, found.resource) if isinstance(found, Plan) else None
    return resource if resource is not None and resource.erasure_id else None


# -- Names -------------------------------------------------------------------------------------------------------------


def _get_visible_name(call: Call, thing: Thing) -> str:
    """Return the text if it can be the name of a resource that the caller may see, and otherwise ""."""
    can_be_name = 0 < len(thing.text.encode()) <= RESOURCE_BYTES_MAX
    return thing.text if can_be_name and call.rights.may_see(call.namespace, thing.text) else ""


async def _find_listed(call: Call, name: str, generation: int) -> Found:
    record = call.node.machine.resource(call.namespace, name)
    if record is None:
        message = f"{name!r} is no longer tracked, and may have been kept since it was listed; name it to erase it"
        raise errors.from_reason("RESOURCE_NOT_FOUND", message, field="thing")
    if record.generation != generation:
        raise _changed_error(name)
    if isinstance(record, Tombstone):  # Its cleanup was faster, and may have left a copy in the trash.
        return await names.find_for_tombstone(call, record)
    if record.cleanup is None:
        raise _no_cleanup_error(name)
    return plans.plan_for_resource(call, record)


async def _find_for_resource(call: Call, resource: Resource) -> Found | None:
    """Return the plan for a resource with a cleanup. A guest owns no target, so it stands for its file."""
    assert resource.cleanup is not None
    if not is_location(resource.name) and call.node.machine.keeps_other_targets(resource):
        problem = f"{resource.name!r} is tracked, but other files were kept under this name earlier"
        raise errors.invalid("thing", f"{problem}; name their paths or URLs, and then erase the name again")
    address = locations.find_address_of(call, resource.cleanup) if resource.is_guest else None
    return await paths.find(call, address) if address else plans.plan_for_resource(call, resource)


async def _find_for_remembered_name(call: Call, thing: Thing) -> Found | None:
    """Return what a kept or cleaned name stands for, or None if that is just the path which the caller has given."""
    hint = next(iter(_list_addresses(call, thing)), None)
    record = call.node.machine.resource(call.namespace, thing.text)
    was_at_path = isinstance(record, Tombstone) and hint and _list_targets(record) == [hint.target]
    return None if was_at_path else await names.find(call, thing.text, hint)


async def _find_by_name_at_last(call: Call, name: str, *, is_path: bool) -> Found | None:
    """Look for a name after its path has shown no trace. A history that is away does not hide a misspelt path."""
    try:
        return await names.find(call, name)
    except OperatingError:
        if is_path and is_location(name):
            return None
        raise


# -- Paths -------------------------------------------------------------------------------------------------------------


def _resolve(call: Call, thing: Thing) -> Address | None:
    if thing.place.root:
        return locations.resolve_place(call, thing.place)
    return locations.resolve_text(call, thing.text if is_location(thing.text) else thing.place.path)


def _list_addresses(call: Call, thing: Thing) -> list[Address]:
    """Return the addresses that the place and the text may be. One that is invalid is left out."""
    found = []
    with suppress(CallError):
        found.append(_resolve(call, thing))
    with suppress(CallError):
        found.append(locations.resolve_text(call, thing.text))
    return [each for each in found if each is not None]


def _list_targets(found: Found) -> list[str]:
    return [each.target for each in plans.list_cleanups(found)]


# -- Refusals ----------------------------------------------------------------------------------------------------------


async def _refuse_second_meaning(call: Call, thing: Thing, found: Found) -> None:
    # If the text is a path with a link in it, the client has followed the link, and sent the result as the place.
    counts_links = not is_location(thing.text)
    cleanups = {each.target: each for each in plans.list_cleanups(found)}
    for each in _list_addresses(call, thing):
        if each.target in cleanups:
            await _refuse_other_kind(call, each, cleanups[each.target])
        elif await paths.has_trace(call, each, counts_links=counts_links):
            name = found.name if isinstance(found, Tombstone) else found.resource
            problem = f"{describe(thing)!r} may mean the resource {name!r}, or {each.location}, which is something else"
            remedy = f"give the absolute path or URL of the one that you mean, such as file://{each.location}"
            raise errors.invalid("thing", f"{problem}; {remedy if each.location.startswith('/') else 'name only one'}")


async def _refuse_other_kind(call: Call, address: Address, cleanup: CleanupSpec) -> None:
    """Refuse the URL of an object that is there, if it is also the name of a prefix's resource, and the reverse."""
    is_other_kind = address.is_prefix != locations.is_prefix(cleanup)
    if is_other_kind and (await traces.search(call, address.cleanup)).has_found:
        raise plans.build_other_kind_error(address)


def _changed_error(name: str) -> CallError:
    return plans.refuse(Reason.RESOURCE_CHANGED, f"{name!r} has been leased anew since it was listed; list it again")


def _no_cleanup_error(name: str) -> CallError:
    problem = f"resource {name!r} has no cleanup, so the cluster does not know what it stands for"
    return errors.invalid("thing", f"{problem}; {names.NAME_ITS_PATHS}")


async def _build_not_found_error(call: Call, thing: Thing, address: Address | None) -> CallError:
    shown = describe(thing)
    if address is not None:
        why = f"the cluster, the store and the trash have no trace of {address.location}"
    elif store := find_store_of_foreign_url(shown):
        shown = shown.partition("?")[0]  # A query may be a signature.
        why = f"no resource has this name; to erase an object, write {store.url_form}"
    elif is_location(shown):
        if url := parse_object_url(shown):
            await places.require_no_missing_bucket_handler(call, places.to_bucket_place(url))
        why = "no resource has this name, and it lies in no root that GarbageTruck cleans"
    else:
        why = "no resource is known by this name; to erase a file, give its absolute path"
    message = f"{shown!r} was not found in namespace {call.namespace!r}: {why}"
    return errors.from_reason("RESOURCE_NOT_FOUND", message, field="thing")
