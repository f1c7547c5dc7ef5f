"""Plans the erasure of a resource that is tracked now, and has cleanups.

Invariants:
- A name is refused if the cluster has recorded that one of its locations has since got another file, or lost its own.
- If all of the resource's local targets are files when it is marked, its erasure never takes a folder.
"""

from dataclasses import replace

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, pasts, plans, traces
from garbagetruck.cluster.api.erasing.plans import Plan
from garbagetruck.cluster.machine.records import CleanupOutcome, CleanupSpec, Resource


async def plan_by_path(call: Call, resource: Resource, target: str) -> Plan:
    """Return the plan for the resource that owns the target which the caller has named."""
    plan = plans.plan_for_resource(call, resource, is_by_path=True)
    if resource.erasure_id:
        return plan
    if any(each.target != target and locations.is_stored(each) for each in resource.cleanups):
        named = next(each for each in resource.cleanups if each.target == target)
        problem = f"{locations.describe_location(call, named) or target} belongs to a resource with other files, too"
        remedy = f"to erase all of them, name the resource {resource.name!r}"
        raise errors.invalid("thing", f"{problem}; {_advise_ending(resource) if resource.is_replaced else remedy}")
    return await _rule_out_folders(call, resource, plan)


async def plan_by_name(call: Call, resource: Resource) -> Plan:
    """Return the plan for a resource whose name the caller has given, and which is not the location of its file."""
    plan = plans.plan_for_resource(call, resource)
    await pasts.refuse_leftovers(call, resource.name, resource.cleanups)
    if resource.erasure_id:
        return plan
    await _refuse_successors(call, resource)
    return await _rule_out_folders(call, resource, plan)


async def plan_by_own_location(call: Call, resource: Resource) -> Plan:
    """Return the plan for a resource that is named after its file, so that the caller has named the file, too."""
    plan = plans.plan_for_resource(call, resource)
    return plan if resource.erasure_id else await _rule_out_folders(call, resource, plan)


async def _rule_out_folders(call: Call, resource: Resource, plan: Plan) -> Plan:
    """A lease does not say whether its path is a file or a folder, so only a file that is there now tells."""
    local = [each for each in resource.cleanups if each.target.startswith(locations.FILE_TARGETS)]
    if not local or any(each.host for each in resource.cleanups):  # No node sees into a worker's root.
        return plan
    for each in local:
        seen = (await traces.search(call, each)).traces
        if resource.only_protects:  # Only the files of a place get such a resource.
            if seen is not None and seen.is_folder:
                raise plans.build_folder_error(locations.describe_location(call, each))
        elif seen is None or seen.is_folder or not seen.exists:
            return plan
    return replace(plan, may_be_folder=False)


async def _refuse_successors(call: Call, resource: Resource) -> None:
    """Refuse the name if another file than the resource's own may be at one of its locations."""
    stored = [each for each in resource.cleanups if locations.is_stored(each)]
    if resource.is_replaced:
        problem = f"`keep_as` has replaced a file of {resource.name!r}"
        doubtful = stored
    else:
        problem = f"a file of {resource.name!r} was deleted or moved away, and its path is in use again"
        doubtful = [each for each in _list_vacated(resource) if await _exists(call, each)]
    if doubtful:
        remedy = "erase it by its path or URL" if len(stored) == 1 else _advise_ending(resource)
        listed = [locations.describe_location(call, each) or each.target for each in doubtful]
        raise pasts.build_error(f"{problem}; {remedy}, but {pasts.MAY_BE_ANOTHERS}", listed)


def _list_vacated(resource: Resource) -> list[CleanupSpec]:
    """Return the cleanups whose targets are known to have gone. The machine itself refuses what `keep_as` has moved."""
    if resource.moved_away and not resource.kept_as:
        return list(resource.cleanups)
    finished = zip(resource.cleanups[: resource.step], resource.outcomes, strict=False)
    return [each for each, outcome in finished if outcome is not CleanupOutcome.KEPT]


async def _exists(call: Call, cleanup: CleanupSpec) -> bool:
    address = locations.find_address_of(call, cleanup)
    if address is None:
        return False
    found = await traces.search(call, address.cleanup)
    if found.failure:
        raise traces.build_no_answer_error(address, found)
    return found.traces is not None and found.traces.exists


def _advise_ending(resource: Resource) -> str:
    ending = "end its leases" if resource.leases else "end the resource with `resource forget`"
    return f"{ending}, and then erase each of its files by its path or URL"
