"""Finds what is to be erased at a path or URL: its resource, else its keep, else what its store and the trash have.

Invariants:
- The store is asked only about what the grant's `cleanups` cover, or about an erasure that the caller may see.
- The files in a folder or prefix are erased with it only if a resource tracks it, or a worker has kept it.
- A refusal names only resources that the caller may see.
"""

from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, plans, traces, tracked
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found, Plan
from garbagetruck.cluster.api.erasing.traces import Search
from garbagetruck.cluster.machine.records import Resource, Tombstone
from garbagetruck.cluster.machine.records.outcomes import Reason


async def find(call: Call, address: Address, leased_as: str = "", *, takes_folder: bool = False) -> Found | None:
    """Return what is to be erased at the address, or None if there is no trace of anything.

    `leased_as` is a spelling of the path that is the name of a resource without a cleanup. Its leases are waited for.
    With `takes_folder`, the address may be a folder that no resource tracks. It is removed only if it has no file.
    """
    if owner := plans.find_owner(call, address.target):
        return await _plan_for_owner(call, address, owner)
    _refuse_part_of_leased_folder(call, address)
    if not locations.may_delete(call, address.cleanup) and (erased := await _confirm_erasure(call, address)):
        return erased
    plans.require_right_to_delete(call, address.cleanup, address.location)
    plans.refuse_folder_of_place(call, address.cleanup)
    _refuse_other_resources(call, address)
    is_kept = call.node.machine.find_keep_of_target_ms(call.namespace, address.target) is not None
    if not is_kept:
        _refuse_other_namespaces(call, address)
    if takes_folder:
        return await _find_folder(call, address, is_kept=is_kept)
    if is_kept:
        return await _plan_for_keep(call, address, leased_as)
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


async def _plan_for_owner(call: Call, address: Address, owner: Resource) -> Plan:
    cleanup = next(each for each in owner.cleanups if each.target == address.target)
    if address.is_prefix != locations.is_prefix(cleanup):
        raise plans.build_other_kind_error(address)
    return await tracked.plan_by_path(call, owner, address.target)


async def _confirm_erasure(call: Call, address: Address) -> Tombstone | None:
    """Return the record of an erasure that has left nothing at the address, so that whoever made it may repeat it."""
    cleaned = await _find_last_deletion(call, address)
    if cleaned is not None and cleaned.erasure_id and (await traces.search(call, address.cleanup)).is_empty:
        return cleaned
    return None


async def _find_folder(call: Call, address: Address, *, is_kept: bool) -> Plan | None:
    found = await traces.search(call, address.cleanup)
    if found.failure:
        raise traces.build_no_answer_error(address, found)
    if found.is_empty and not is_kept:
        return None
    plans.refuse_folder_of_place(call, address.cleanup, is_folder=True)
    plans.refuse_certain_failure(address, found)
    name, generation = plans.choose_name(call, address, "")
    return Plan(
        resource=name,
        generation=generation,
        cleanups=(address.cleanup,),
        is_by_path=True,
        may_be_folder=bool(address.cleanup.host),  # No node can empty a worker's folder, so that is erased whole.
        must_find=not (is_kept or found.has_found),
    )


async def _plan_for_keep(call: Call, address: Address, leased_as: str) -> Plan:
    """A keep does not say whether it was of a file or a folder. It is taken for that of a file."""
    address, found = await traces.search_prefix_instead(call, address, await traces.search(call, address.cleanup))
    _refuse_folder(call, address, found)
    plans.refuse_certain_failure(address, found)
    reader = call.node.machine.find_reader_of_keep(call.namespace, address.target)  # Its leases are waited for.
    name, generation = plans.choose_name(call, address, reader or leased_as)
    # The keep may be that of a prefix. It must not end as erased because there is no object of that name.
    may_mean_prefix = bool(found.failure) and address.match.is_in_bucket
    if may_mean_prefix and generation:
        raise traces.build_no_answer_error(address, found)
    return Plan(
        resource=name,
        generation=generation,
        cleanups=(address.cleanup,),
        is_by_path=True,
        must_find=may_mean_prefix,
        awaits_rename=plans.awaits_rename(call, address, found),
    )


async def _find_untracked(call: Call, address: Address, leased_as: str) -> Found | None:
    found = await traces.search(call, address.cleanup)
    cleaned = None if found.has_found else await _find_last_deletion(call, address)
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
    return Plan(
        resource=name,
        generation=generation,
        cleanups=(address.cleanup,),
        is_by_path=True,
        must_find=not (is_known or found.has_found),
    )


async def _find_last_deletion(call: Call, address: Address) -> Tombstone | None:
    """Return the latest finished cleanup of exactly this target that the caller may see."""
    await call.node.budget.wait("lists")
    deletions = call.node.machine.deletions_of_target(call.namespace, address.target)
    exact = (each for each in deletions if each.cleanup.target == address.target)
    return next((each for each in exact if plans.is_visible(call, each)), None)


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
    if seen is not None and seen.foreign_copies and not seen.are_found:
        raise plans.refuse_other_namespace(call, f"the trash's copy of {address.location}")
    _refuse_folder(call, address, found)
    plans.refuse_certain_failure(address, found)


def _refuse_folder(call: Call, address: Address, found: Search) -> None:
    """Refuse a prefix, a folder, and a former folder of which the trash has only parts, which would be purged."""
    seen = found.traces
    is_folder = seen is not None and (seen.is_folder or seen.is_only_within)
    if address.is_prefix or is_folder:
        plans.refuse_folder_of_place(call, address.cleanup, is_folder=True)
        raise plans.build_folder_error(address.location)
