"""Finds what is to be erased for the name of a resource that was kept or cleaned, and so has no cleanups any more.

Invariants:
- A kept name stands only for targets whose fingerprints are recorded under it, and only if all of them are found.
- A cleaned name never stands for what is at its path now, because that is another thing.
"""

import asyncio
from collections.abc import Sequence

from garbagetruck.cluster.api import errors, owners, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, plans, traces
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found, Plan
from garbagetruck.cluster.api.erasing.traces import Search
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.cluster.machine.model import WORKER_SCHEME, CleanupOutcome, CleanupSpec, Tombstone
from garbagetruck.cluster.machine.outcomes import Reason
from garbagetruck.v1 import history_pb2

HISTORY_ROWS_MAX = 200
"""How many of a name's latest rows are read from the history."""
HISTORY_SHARE = 0.5
"""The fraction of a call's remaining time that the history may take to answer."""
HISTORY_LAG_MS_MAX = 15_000
"""How long after a keep the history is still expected to get its rows."""
NAME_ITS_PATHS = "name the paths or URLs of its files instead"


def is_remembered(call: Call, name: str) -> bool:
    """Return True if the state remembers that a resource of this name was kept or cleaned."""
    machine = call.node.machine
    return machine.is_name_kept(call.namespace, name) or isinstance(machine.resource(call.namespace, name), Tombstone)


async def find(call: Call, name: str, hint: Address | None = None) -> Found | None:
    """Return what is to be erased for the name, or None if it is unknown. `hint` may be one of its kept targets."""
    record = call.node.machine.resource(call.namespace, name)
    if call.node.machine.is_name_kept(call.namespace, name):
        return await _plan_for_kept_name(call, name, hint)
    if isinstance(record, Tombstone):
        return await find_for_tombstone(call, record)
    rows = await _read_history(call, name) if record is None else []
    last = sorted((each for each in rows if each.generation == rows[0].generation), key=lambda each: each.step)
    return await _plan_for_cleaned_name(call, name, _list_cleanups(last), None) if last else None


# -- Kept names --------------------------------------------------------------------------------------------------------


async def _plan_for_kept_name(call: Call, name: str, hint: Address | None) -> Plan:
    kept = await _find_kept_addresses(call, name, hint)
    for each in kept:
        plans.require_right_to_delete(call, each.cleanup, repr(name))
    if marked := _find_standing_erasure(call, kept):
        return marked
    cleanups = []
    awaits_rename = False
    for each in kept:
        if call.node.machine.overlapping_resources(each.target):
            why = f"{name!r} was kept, but another resource now tracks {each.location}, or a part of it"
            raise plans.refuse(Reason.TARGET_IN_USE, f"{why}; {NAME_ITS_PATHS}")
        address, found = await traces.search_recorded_target(call, each)
        if found.failure and address.match.is_in_bucket:  # It is then unknown whether an object or a prefix was kept.
            raise traces.build_no_answer_error(address, found)
        plans.refuse_folder_of_place(call, address.cleanup, is_folder=bool(found.traces and found.traces.is_folder))
        awaits_rename |= plans.awaits_rename(call, address, found)
        cleanups.append(address.cleanup)
    reader = plans.find_tracked(call, name)
    return Plan(
        resource=name,
        generation=reader.generation if reader and reader.cleanup is None else 0,
        cleanups=tuple(cleanups),
        may_be_folder=True,
        awaits_rename=awaits_rename,
    )


async def _find_kept_addresses(call: Call, name: str, hint: Address | None) -> list[Address]:
    """Return all that is kept under the name. A keep has only fingerprints, against which guesses are checked."""
    recent = call.node.machine.guess_cleanups_of_kept_name(call.namespace, name)
    guesses = [*([hint] if hint else []), *_list_addresses(call, recent)]
    for target in owners.resolve_targets(call, name):
        matches = places.find_handlers_for_location(
            call, locations.describe_location(call, CleanupSpec("", (), target))
        )
        guesses += _list_addresses(call, [CleanupSpec(each.handler, (), target) for each in matches])
    if kept := _select_kept(call, name, guesses):
        return kept
    rows = sorted(await _read_history(call, name), key=lambda each: each.step)
    if kept := _select_kept(call, name, [*_list_addresses(call, _list_cleanups(rows)), *guesses]):
        return kept
    raise _unknown_targets_error(call, name, [each.target for each in (*recent, *rows)])


def _select_kept(call: Call, name: str, guesses: Sequence[Address]) -> list[Address]:
    """Return those of the guesses that are kept under the name, or nothing if that leaves out one of its targets."""
    by_target = {each.target: each for each in guesses}
    return [by_target[each] for each in call.node.machine.select_targets_of_kept_name(call.namespace, name, by_target)]


def _unknown_targets_error(call: Call, name: str, known_targets: Sequence[str]) -> CallError:
    machine = call.node.machine
    if machine.select_targets_of_kept_name(call.namespace, name, known_targets):
        return errors.invalid("thing", f"{name!r} was kept, and not only with files or objects; {NAME_ITS_PATHS}")
    kept_ms = machine.find_keep_of_name_ms(call.namespace, name) or 0
    if call.node.history is not None and machine.clock_ms < kept_ms + HISTORY_LAG_MS_MAX:
        message = f"{name!r} was kept a moment ago, and the history does not have its paths yet; try again"
        return errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS)
    return errors.invalid(
        "thing", f"{name!r} was kept so long ago that no history has all of its paths; {NAME_ITS_PATHS}"
    )


# -- Cleaned names -----------------------------------------------------------------------------------------------------


async def find_for_tombstone(call: Call, cleaned: Tombstone) -> Found:
    return await _plan_for_cleaned_name(call, cleaned.name, plans.list_cleanups(cleaned), cleaned)


async def _plan_for_cleaned_name(
    call: Call, name: str, cleanups: Sequence[CleanupSpec], cleaned: Tombstone | None
) -> Found:
    """Plan to erase the copies that a resource's cleanups have left in a trash, or as versions in a bucket."""
    erased = cleaned if cleaned is not None and cleaned.erasure_id else None
    addresses = _list_stored_addresses(call, name, cleanups, is_erased=erased is not None)
    if marked := _find_standing_erasure(call, addresses):
        return marked
    if not addresses:
        return _require_all_deleted(name, cleaned)
    searches = []
    for each in addresses:
        if erased is None:
            plans.require_right_to_delete(call, each.cleanup, repr(name))
        if cleaned is None:
            address, found = await traces.search_recorded_target(call, each)
        else:
            address, found = each, await traces.search(call, each.cleanup)
        _require_vacant(call, name, address, found)
        searches.append((address, found))
    if erased is not None and all(found.is_empty for _, found in searches):
        return erased
    for address, _ in searches:
        plans.require_right_to_delete(call, address.cleanup, repr(name))
    final = tuple(address.cleanup for address, _ in searches)
    return Plan(resource=name, generation=0, cleanups=final, may_be_folder=any(map(locations.is_prefix, final)))


def _list_stored_addresses(call: Call, name: str, cleanups: Sequence[CleanupSpec], *, is_erased: bool) -> list[Address]:
    """Return the addresses of the cleanups that can leave copies. Refuse if one of them cannot be searched."""
    stored = [each for each in cleanups if locations.is_file_or_object(each)]
    addresses = _list_addresses(call, stored)
    for each in stored:
        if not call.node.cleanups.has_handler(each.handler):
            raise places.missing_handler_error(each.handler)
    has_worker = any(each.target.startswith(f"{WORKER_SCHEME}:") for each in cleanups)
    if len(addresses) < len(stored) or (has_worker and not is_erased):
        problem = f"{name!r} was cleaned, and no node can see whether something else has taken its place"
        raise errors.invalid("thing", f"{problem}; {NAME_ITS_PATHS}")
    return addresses


def _require_vacant(call: Call, name: str, address: Address, found: Search) -> None:
    """Refuse unless it is certain that nothing has taken the place of a cleaned resource's target."""
    machine = call.node.machine
    if found.failure:
        raise traces.build_no_answer_error(address, found)
    is_taken = machine.overlapping_resources(address.target) or machine.is_kept(address.target)
    if is_taken or found.traces is None or found.traces.exists:
        why = f"{name!r} is no longer tracked, and what is at {address.location} now may be something else"
        raise plans.refuse(Reason.RESOURCE_CHANGED, f"{why}; to erase that, name its path or URL")
    plans.refuse_folder_of_place(call, address.cleanup)


def _require_all_deleted(name: str, cleaned: Tombstone | None) -> Tombstone:
    """Return the tombstone of a resource that had neither files nor objects, if its cleanups have left nothing."""
    if cleaned is None or CleanupOutcome.KEPT in (cleaned.outcome, *cleaned.outcomes):
        problem = f"{name!r} is no longer tracked, and had no file or object of which a copy could be erased"
        raise errors.invalid("thing", f"{problem}; `garbagetruck cleanup history` shows how it ended")
    return cleaned


# -- Both --------------------------------------------------------------------------------------------------------------


def _find_standing_erasure(call: Call, addresses: Sequence[Address]) -> Plan | None:
    """Return the plan to repeat an erasure that has all of these addresses under another name, such as their path."""
    owner = plans.find_owner(call, addresses[0].target) if addresses else None
    if owner is None or not owner.erasure_id:
        return None
    has_all = {each.target for each in addresses} <= {each.target for each in owner.cleanups}
    return plans.plan_for_resource(call, owner) if has_all else None


def _list_addresses(call: Call, cleanups: Sequence[CleanupSpec]) -> list[Address]:
    return [address for each in cleanups if (address := locations.find_address_of(call, each))]


def _list_cleanups(rows: Sequence[history_pb2.HistoryRow]) -> list[CleanupSpec]:
    """Return the rows' cleanups without duplicates. They lack their parameters, which the history does not have."""
    return list(dict.fromkeys(CleanupSpec(each.handler, (), each.target) for each in rows))


async def _read_history(call: Call, name: str) -> list[history_pb2.HistoryRow]:
    """Return the latest rows of the resources of this name, the newest first."""
    history = call.node.history
    wanted = history_pb2.ListHistoryRequest(namespace=call.namespace, resource=name)
    rows: list[history_pb2.HistoryRow] = []
    after = None
    try:
        async with asyncio.timeout(call.timeout_s * HISTORY_SHARE):
            while history is not None and len(rows) < HISTORY_ROWS_MAX:
                page, after = await history.search(wanted, after, HISTORY_ROWS_MAX, call.rights.effective_grant)
                rows += (row for _, row in page)
                if after is None:
                    break
    except TimeoutError:
        raise StorageAway(f"the history did not answer in time; try again, or {NAME_ITS_PATHS}") from None
    return rows
