"""Finds what is to be erased at a path or URL: its resource, else its keep, else what its store and the trash have.

Invariants:
- The store is asked only about what the grant's `cleanups` cover, or about an erasure that the caller may see.
- A folder or prefix that is there now is erased only if it has a resource, or was kept.
- A path marks its resource only if that has no other file or object.
- A refusal names only resources that the caller may see.
"""

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, plans, traces
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found, Plan
from garbagetruck.cluster.api.erasing.traces import Search
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.machine.records import Resource, Tombstone
from garbagetruck.cluster.machine.records.outcomes import Reason


async def find(call: Call, address: Address, leased_as: str = "") -> Found | None:
    """Return what is to be erased at the address, or None if there is no trace of anything.

    `leased_as` is a spelling of the path that is the name of a resource without a cleanup. Its leases are waited for.
    """
    if owner := plans.find_owner(call, address.target):
        return _plan_for_owner(call, address, owner)
    _refuse_part_of_leased_folder(call, address)
    if not locations.may_delete(call, address.cleanup) and (erased := await _confirm_erasure(call, address)):
        return erased
    plans.require_right_to_delete(call, address.cleanup, address.location)
    plans.refuse_folder_of_place(call, address.cleanup)
    _refuse_other_resources(call, address)
    if call.node.machine.find_keep_of_target_ms(call.namespace, address.target) is not None:
        return await _plan_for_keep(call, address, leased_as)
    _refuse_other_namespaces(call, address)
    return await _find_untracked(call, address, leased_as)


async def has_trace(call: Call, address: Address, *, counts_links: bool) -> bool:
    """Return True if the caller may know of something at the address, or of a copy of it."""
    if plans.find_owner(call, address.target):
        return True
    if not call.rights.effective_grant.may_scan(address.target):
        return False
    if call.node.machine.is_kept(address.target):
        return True
    seen = (await traces.search(call, address.cleanup)).traces
    return seen is not None and seen.are_found and (counts_links or not seen.is_link)


def _plan_for_owner(call: Call, address: Address, owner: Resource) -> Plan:
    cleanup = next(each for each in owner.cleanups if each.target == address.target)
    if address.is_prefix != locations.is_prefix(cleanup):
        raise plans.build_other_kind_error(address)
    plan = plans.plan_for_resource(call, owner, is_by_path=True)
    has_others = any(each.target != address.target and locations.is_stored(each) for each in owner.cleanups)
    if has_others and not owner.erasure_id:
        problem = f"{address.location} belongs to a resource that has other files or objects, too"
        raise errors.invalid("thing", f"{problem}; to erase all of them, name the resource {owner.name!r}")
    return plan


async def _confirm_erasure(call: Call, address: Address) -> Tombstone | None:
    """Return the record of an erasure that has left nothing at the address, so that whoever made it may repeat it."""
    cleaned = await _find_last_deletion(call, address)
    if cleaned is not None and cleaned.erasure_id and (await traces.search(call, address.cleanup)).is_empty:
        return cleaned
    return None


async def _plan_for_keep(call: Call, address: Address, leased_as: str) -> Plan:
    address, found = await traces.search_recorded_target(call, address)
    key = locations.switch_key_and_prefix(call, address) if address.is_prefix else None
    if key is not None and (await traces.search(call, key.cleanup)).has_found:
        raise plans.build_other_kind_error(address)
    is_folder = found.traces is not None and found.traces.is_folder
    plans.refuse_folder_of_place(call, address.cleanup, is_folder=is_folder)
    plans.refuse_certain_failure(address, found)
    name, generation = plans.choose_name(call, address, leased_as)
    # The keep may be that of a prefix. It must not end as erased because there is no object of that name.
    may_mean_prefix = bool(found.failure) and address.match.is_in_bucket and not address.is_prefix
    if may_mean_prefix and generation:
        raise traces.build_no_answer_error(address, found)
    return Plan(
        resource=name,
        generation=generation,
        cleanups=(address.cleanup,),
        is_by_path=True,
        may_be_folder=True,
        must_find=may_mean_prefix,
        awaits_rename=plans.awaits_rename(call, address, found),
    )


async def _find_untracked(call: Call, address: Address, leased_as: str) -> Found | None:
    found = await traces.search(call, address.cleanup)
    needs_record = _is_folder(address, found) or not found.has_found
    cleaned = await _find_last_deletion(call, address) if needs_record else None
    if cleaned is None or locations.is_prefix(cleaned.cleanup):
        address, found = await traces.search_prefix_instead(call, address, found)
    if cleaned is not None and address.is_prefix and not locations.is_prefix(cleaned.cleanup):
        cleaned = None  # That was the object of the same name.
    name, generation = plans.choose_name(call, address, leased_as)
    if cleaned is not None and cleaned.erasure_id and found.is_empty and not generation:
        return cleaned
    is_known = cleaned is not None or generation > 0
    if found.failure and (address.is_prefix or not is_known):
        raise traces.build_no_answer_error(address, found)
    if found.is_empty and not is_known:
        return None
    _refuse_what_store_has(call, address, found)
    if _is_folder(address, found) and cleaned is None:
        raise _untracked_folder_error(address)
    return Plan(
        resource=name,
        generation=generation,
        cleanups=(address.cleanup,),
        is_by_path=True,
        may_be_folder=address.is_prefix,
        must_find=not (is_known or found.has_found),
    )


async def _find_last_deletion(call: Call, address: Address) -> Tombstone | None:
    """Return the latest finished cleanup of exactly this target that the caller may see."""
    await call.node.budget.wait("lists")
    deletions = call.node.machine.deletions_of_target(call.namespace, address.target)
    exact = (each for each in deletions if each.cleanup.target == address.target)
    return next((each for each in exact if plans.is_visible(call, each)), None)


def _is_folder(address: Address, found: Search) -> bool:
    """Return True for a prefix, and for a folder of which the trash has only parts."""
    return address.is_prefix or (found.traces is not None and found.traces.is_only_within)


# -- Refusals ----------------------------------------------------------------------------------------------------------


def _refuse_part_of_leased_folder(call: Call, address: Address) -> None:
    found = call.node.machine.find_ownership(address.target)
    if found.is_part and found.owner is not None and plans.is_visible(call, found.owner):
        why = f"{address.location} lies within the folder of resource {found.owner.name!r}"
        raise plans.refuse(Reason.TARGET_OVERLAPS, f"{why}, which is erased only as a whole; name that resource")


def _refuse_other_resources(call: Call, address: Address) -> None:
    """Refuse an address that overlaps a resource's target, although the caller sees no resource that owns it."""
    owners = call.node.machine.overlapping_resources(address.target)
    overlapping = [each for each in owners if not _only_protects(each, address)]  # A reader only delays an erasure.
    if any(each.namespace != call.namespace for each in overlapping):
        raise plans.refuse_other_namespace(call, address.location)
    if not all(plans.is_visible(call, each) for each in overlapping):
        call.rights.deny(f"erase {address.location}, which another resource tracks", call.rights.grant.resources)
    if overlapping:
        why = f"{address.location} overlaps the target of resource {overlapping[0].name!r}"
        raise plans.refuse(Reason.TARGET_OVERLAPS, f"{why}; erase that resource first")


def _only_protects(resource: Resource, address: Address) -> bool:
    return resource.only_protects and resource.cleanups[0].target == address.target


def _refuse_other_namespaces(call: Call, address: Address) -> None:
    """Refuse an address that the call's namespace has not kept, if it is in another one's keep or place."""
    keepers = call.node.machine.namespaces_keeping(address.target)
    if keepers - {call.namespace}:
        why = f"{address.location} was kept in another namespace, not in {call.namespace!r}; erase it there"
        raise plans.refuse(Reason.CLEANUP_CONFLICT, why)
    plans.refuse_place_of_other_namespace(call, address.target, address.location)


def _refuse_what_store_has(call: Call, address: Address, found: Search) -> None:
    seen = found.traces
    if seen is None:
        return
    if seen.exists and seen.is_folder:
        raise _untracked_folder_error(address)
    if seen.foreign_copies and not seen.are_found:
        raise plans.refuse_other_namespace(call, f"the trash's copy of {address.location}")
    plans.refuse_certain_failure(address, found)


def _untracked_folder_error(address: Address) -> CallError:
    what, parts = ("a prefix", "objects") if address.is_prefix else ("a folder", "files")
    problem = f"{address.location} is {what} that has no resource and was not kept"
    return errors.invalid("thing", f"{problem}; name the {parts} in it that are to be erased")
