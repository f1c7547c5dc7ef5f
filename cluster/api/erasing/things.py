"""Decides whether a caller's `Thing` is a resource's name or a path, and finds what is to be erased for it.

Invariants:
- A name stands only for a resource that is tracked now. A former name never leads to a mark.
- If the name and the path stand for different things of which the caller may know, the call is refused.
- A name that the grant does not cover is never looked up.
"""

from contextlib import suppress
from urllib.parse import quote

import xxhash

from garbagetruck.base.object_stores import find_store_of_foreign_url, parse_object_url
from garbagetruck.base.targets import is_location
from garbagetruck.cluster.access.grants import OPERATE
from garbagetruck.cluster.api import errors, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, pasts, paths, plans, traces, tracked
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found, Plan
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.records import TOKEN_LIMIT, WORKER_SCHEME, CleanupSpec, Resource, Tombstone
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
        return await _find_listed(call, thing)
    name = _get_visible_name(call, thing)
    resource = plans.find_tracked(call, name)
    found: Found | None = None
    if resource is not None and resource.cleanup is not None:
        found = await _find_for_resource(call, thing, resource)
    elif resource is not None and not _is_reader_of_path(call, thing):
        await pasts.refuse_former_name(call, name)
        raise _no_cleanup_error(name)
    address = None if found else _resolve(call, thing)
    if address is not None:
        found = await paths.find(call, address, name if resource else "")
    if found is not None:
        await _refuse_second_meaning(call, thing, found)
        return found
    if resource is not None and address is None:
        raise _no_cleanup_error(name)
    if name and (erased := await _find_for_former_name(call, name, address)):
        return erased
    raise await _build_not_found_error(call, thing, address)


async def find_marked(call: Call, thing: Thing) -> Resource:
    """Return the resource that carries the thing's mark. Raise `CallError` if there is none."""
    name = _get_visible_name(call, thing)
    candidates = [plans.find_tracked(call, name)]
    if not thing.generation:
        candidates += [plans.find_owner(call, each.target) for each in _list_addresses(call, thing)]
    marked = {each.name: each for each in candidates if each is not None and each.erasure_id}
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


# -- Names -------------------------------------------------------------------------------------------------------------


def _get_visible_name(call: Call, thing: Thing) -> str:
    """Return the text if it can be the name of a resource that the caller may see, and otherwise ""."""
    can_be_name = 0 < len(thing.text.encode()) <= RESOURCE_BYTES_MAX
    return thing.text if can_be_name and call.rights.may_see(call.namespace, thing.text) else ""


async def _find_listed(call: Call, thing: Thing) -> Found:
    name = thing.text
    record = call.node.machine.resource(call.namespace, name)
    if record is None:
        await pasts.refuse_former_name(call, name)
        message = f"{name!r} is no longer tracked, and may have been kept since it was listed; {plans.NAME_ITS_PATHS}"
        raise errors.from_reason("RESOURCE_NOT_FOUND", message, field="thing")
    if record.generation != thing.generation:
        raise _changed_error(name)
    if isinstance(record, Tombstone):  # Its cleanup was faster.
        return await _confirm_nothing_left(call, record)
    if record.cleanup is None:
        raise _no_cleanup_error(name)
    return await _plan_for_resource(call, thing, record)


async def _find_for_resource(call: Call, thing: Thing, resource: Resource) -> Found | None:
    """Return the plan for a resource with a cleanup. A guest owns no target, so it stands for its file."""
    assert resource.cleanup is not None
    address = locations.find_address_of(call, resource.cleanup) if resource.is_guest else None
    return await (paths.find(call, address) if address else _plan_for_resource(call, thing, resource))


async def _plan_for_resource(call: Call, thing: Thing, resource: Resource) -> Plan:
    named = [each.target for each in _list_addresses(call, thing)] if is_location(thing.text) else []
    stored = [each.target for each in resource.cleanups if locations.is_stored(each)]
    if len(stored) == 1 and stored[0] in named:
        return await tracked.plan_by_own_location(call, resource)
    return await tracked.plan_by_name(call, resource)


def _is_reader_of_path(call: Call, thing: Thing) -> bool:
    """Return True if the text, which is the name of a resource without a cleanup, stands for a path as well."""
    machine = call.node.machine
    targets = (each.target for each in _list_addresses(call, thing))
    return is_location(thing.text) or any(
        machine.is_kept_under_name(call.namespace, thing.text, each) for each in targets
    )


async def _find_for_former_name(call: Call, name: str, address: Address | None) -> Tombstone | None:
    """Return the record of the name's erasure, or None if the name is unknown. Refuse any other former name.

    `address` is where the name leads as a path, of which there is no trace.
    """
    record = call.node.machine.resource(call.namespace, name)
    if isinstance(record, Tombstone) and record.erasure_id:
        return await _confirm_nothing_left(call, record)
    try:
        await pasts.refuse_former_name(call, name, address.target if address else "")
    except OperatingError:
        if address is None or not is_location(name):  # A history that is away does not hide a misspelt path.
            raise
    return None


async def _confirm_nothing_left(call: Call, cleaned: Tombstone) -> Tombstone:
    """Return the tombstone, unless something of its name may be left. An erasure has left nothing at its own paths."""
    cleanups = plans.list_cleanups(cleaned)
    if not cleaned.erasure_id and any(each.target.startswith(f"{WORKER_SCHEME}:") for each in cleanups):
        await pasts.refuse_former_name(call, cleaned.name)  # No node can see what a worker has left.
    await pasts.refuse_leftovers(call, cleaned.name, cleanups if cleaned.erasure_id else ())
    return cleaned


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
            remedy = f"give the absolute path or URL of the one that you mean, such as file://{quote(each.location)}"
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
    return errors.invalid("thing", f"{problem}; {plans.NAME_ITS_PATHS}")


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
