"""Finds what is to be erased for the name of a resource that was kept or cleaned, and so has no cleanups any more.

Invariants:
- A kept name stands only for targets whose fingerprints are recorded under it, and only if all of them are found.
- A cleaned name never stands for what is at its path now, because that is another thing, nor for the copies of
  a resource that was cleaned there later.
"""

import asyncio
from collections.abc import Sequence

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.api import access, errors, owners, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations, plans, traces
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found, Plan
from garbagetruck.cluster.api.erasing.traces import Search
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.cluster.machine.records import WORKER_SCHEME, CleanupOutcome, CleanupSpec, Tombstone
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.v1 import cleanup_spec_pb2, history_pb2

HISTORY_ROWS_MAX = 200
"""How many of the latest rows of a name or a target are read from the history."""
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
    rows = await _read_history_of_name(call, name) if record is None else []
    last = sorted((each for each in rows if each.generation == rows[0].generation), key=lambda each: each.step)
    return await _plan_for_cleaned_name(call, name, _list_cleanups(last), None) if last else None


# -- Kept names --------------------------------------------------------------------------------------------------------


async def _plan_for_kept_name(call: Call, name: str, hint: Address | None) -> Plan:
    kept = await _find_kept_cleanups(call, name, hint)
    for each in kept:
        plans.require_right_to_delete(call, each, repr(name))
    if marked := _find_standing_erasure(call, kept):
        return marked
    cleanups = []
    awaits_rename = False
    for each in kept:
        address = locations.find_address_of(call, each)
        if call.node.machine.overlapping_resources(each.target):
            shown = address.location if address else each.target
            why = f"{name!r} was kept, but another resource now tracks {shown}, or a part of it"
            raise plans.refuse(Reason.TARGET_IN_USE, f"{why}; {NAME_ITS_PATHS}")
        if address is not None:
            address, found = await _search_kept_address(call, address)
            awaits_rename |= plans.awaits_rename(call, address, found)
        cleanups.append(address.cleanup if address else each)
    reader = plans.find_tracked(call, name)
    return Plan(
        resource=name,
        generation=reader.generation if reader and reader.cleanup is None else 0,
        cleanups=tuple(cleanups),
        may_be_folder=True,
        awaits_rename=awaits_rename,
    )


async def _search_kept_address(call: Call, kept: Address) -> tuple[Address, Search]:
    """Return the address that the keep means, and what its store has. Raise `CallError` if it cannot be erased."""
    address, found = await traces.search_recorded_target(call, kept)
    if found.failure and address.match.is_in_bucket:  # It is then unknown whether an object or a prefix was kept.
        raise traces.build_no_answer_error(address, found)
    plans.refuse_folder_of_place(call, address.cleanup, is_folder=bool(found.traces and found.traces.is_folder))
    plans.refuse_certain_failure(address, found)
    return address, found


async def _find_kept_cleanups(call: Call, name: str, hint: Address | None) -> list[CleanupSpec]:
    """Return all that is kept under the name. A keep has only fingerprints, against which guesses are checked."""
    recent = call.node.machine.guess_cleanups_of_kept_name(call.namespace, name)
    guesses = [each for each in recent if _is_still_valid(call, each)]
    guesses += [hint.cleanup] if hint else []
    for target in owners.resolve_targets(call, name):
        location = locations.describe_location(call, CleanupSpec("", (), target))
        matches = locations.prefer_folders(places.find_handlers_for_location(call, location))
        guesses += _complete(call, [CleanupSpec(each.handler, (), target) for each in matches])
    if kept := _select_kept(call, name, guesses):
        return kept
    rows = sorted(await _read_history_of_name(call, name), key=lambda each: each.step)
    if kept := _select_kept(call, name, [*guesses, *_complete(call, _list_cleanups(rows))]):
        return kept
    raise _unknown_targets_error(call, name, [each.target for each in recent] + [each.target for each in rows])


def _is_still_valid(call: Call, cleanup: CleanupSpec) -> bool:
    """Return True if the handler still accepts a recorded cleanup, and would delete the same target."""
    spec = cleanup_spec_pb2.CleanupSpec(handler=cleanup.handler, parameters=dict(cleanup.parameters))
    try:
        return access.resolve_cleanup(call, spec).target == cleanup.target
    except CallError as error:
        if error.retry_after_ms > 0:
            raise
        return False


def _complete(call: Call, cleanups: Sequence[CleanupSpec]) -> list[CleanupSpec]:
    """Return those of the cleanups whose parameters follow from their target, with these parameters."""
    return [each.cleanup for each in _list_addresses(call, cleanups)]


def _select_kept(call: Call, name: str, guesses: Sequence[CleanupSpec]) -> list[CleanupSpec]:
    """Return the first guess for each target that is kept under the name, or nothing if one of them has none."""
    by_target: dict[str, CleanupSpec] = {}
    for each in guesses:
        by_target.setdefault(each.target, each)
    return [by_target[each] for each in call.node.machine.select_targets_of_kept_name(call.namespace, name, by_target)]


def _unknown_targets_error(call: Call, name: str, known_targets: Sequence[str]) -> CallError:
    machine = call.node.machine
    if machine.select_targets_of_kept_name(call.namespace, name, known_targets):
        return errors.invalid(
            "thing", f"{name!r} was kept some time ago, and not only with files or objects; {NAME_ITS_PATHS}"
        )
    kept_ms = machine.find_keep_of_name_ms(call.namespace, name) or 0
    if call.node.history is not None and machine.clock_ms < kept_ms + HISTORY_LAG_MS_MAX:
        message = f"{name!r} was kept a moment ago, and the history does not have its paths yet; try again"
        return errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS)
    return errors.invalid(
        "thing", f"{name!r} was kept so long ago that no history has all of its paths; {NAME_ITS_PATHS}"
    )


# -- Cleaned names -----------------------------------------------------------------------------------------------------


async def find_for_tombstone(call: Call, cleaned: Tombstone) -> Found:
    if cleaned.erasure_id:  # It has left no copy, so whatever is at its paths now belongs to something else.
        return cleaned
    return await _plan_for_cleaned_name(call, cleaned.name, plans.list_cleanups(cleaned), cleaned)


async def _plan_for_cleaned_name(
    call: Call, name: str, cleanups: Sequence[CleanupSpec], cleaned: Tombstone | None
) -> Found:
    """Plan to erase the copies that a resource's cleanups have left in a trash, or as versions in a bucket."""
    addresses = _list_stored_addresses(call, name, cleanups)
    if marked := _find_standing_erasure(call, [each.cleanup for each in addresses]):
        return marked
    if not addresses:
        return _require_all_deleted(name, cleaned)
    final = []
    for each in addresses:
        plans.require_right_to_delete(call, each.cleanup, repr(name))
        if cleaned is None:
            address, found = await traces.search_recorded_target(call, each)
        else:
            address, found = each, await traces.search(call, each.cleanup)
        _require_vacant(call, name, address, found)
        if found.has_found and await _may_have_successor(call, name, address.target):
            why = f"another resource was cleaned at {address.location} after {name!r}, and may have copies there"
            raise plans.refuse(Reason.RESOURCE_CHANGED, f"{why}; to erase the copies of both, name that path or URL")
        plans.refuse_certain_failure(address, found)
        final.append(address.cleanup)
    return Plan(resource=name, generation=0, cleanups=tuple(final), may_be_folder=any(map(locations.is_prefix, final)))


async def _may_have_successor(call: Call, name: str, target: str) -> bool:
    """Return True if, since this name's cleanup, another has perhaps left copies at, within or around the target."""
    await call.node.budget.wait("lists")
    for each in call.node.machine.list_latest_deletions(call.namespace):
        if each.name == name:
            return False
        if not each.erasure_id and any(_overlaps(cleanup.target, target) for cleanup in plans.list_cleanups(each)):
            return True
    wanted = history_pb2.ListHistoryRequest(namespace=call.namespace, target=target)
    whole_namespace = Grant("", "monitor", (call.namespace,))  # Resources that the caller may not see count, too.
    rows = await _read_history(call, wanted, whole_namespace)
    for row in rows:
        if row.resource == name:
            return False
        if row.cause != history_pb2.HISTORY_CAUSE_ERASED and _overlaps(row.target, target):
            return True
    return len(rows) >= HISTORY_ROWS_MAX


def _overlaps(one: str, other: str) -> bool:
    return f"{one}/".startswith(f"{other}/") or other.startswith(f"{one}/")


def _list_stored_addresses(call: Call, name: str, cleanups: Sequence[CleanupSpec]) -> list[Address]:
    """Return the addresses of the cleanups that can leave copies. Refuse if one of them cannot be searched."""
    stored = [each for each in cleanups if locations.is_file_or_object(each)]
    addresses = _list_addresses(call, stored)
    for each in stored:
        if not call.node.cleanups.has_handler(each.handler):
            raise places.missing_handler_error(each.handler)
    has_worker = any(each.target.startswith(f"{WORKER_SCHEME}:") for each in cleanups)
    if len(addresses) < len(stored) or has_worker:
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


def _find_standing_erasure(call: Call, cleanups: Sequence[CleanupSpec]) -> Plan | None:
    """Return the plan to repeat an erasure that has all of these targets under another name, such as their path."""
    owner = plans.find_owner(call, cleanups[0].target) if cleanups else None
    if owner is None or not owner.erasure_id:
        return None
    has_all = {each.target for each in cleanups} <= {each.target for each in owner.cleanups}
    return plans.plan_for_resource(call, owner) if has_all else None


def _list_addresses(call: Call, cleanups: Sequence[CleanupSpec]) -> list[Address]:
    return [address for each in cleanups if (address := locations.find_address_of(call, each))]


def _list_cleanups(rows: Sequence[history_pb2.HistoryRow]) -> list[CleanupSpec]:
    """Return the rows' cleanups without duplicates. They lack their parameters, which the history does not have."""
    return list(dict.fromkeys(CleanupSpec(each.handler, (), each.target) for each in rows))


async def _read_history_of_name(call: Call, name: str) -> list[history_pb2.HistoryRow]:
    wanted = history_pb2.ListHistoryRequest(namespace=call.namespace, resource=name)
    return await _read_history(call, wanted, call.rights.effective_grant)


async def _read_history(
    call: Call, wanted: history_pb2.ListHistoryRequest, grant: Grant
) -> list[history_pb2.HistoryRow]:
    """Return the latest rows that match, the newest first."""
    history = call.node.history
    rows: list[history_pb2.HistoryRow] = []
    after = None
    try:
        async with asyncio.timeout(call.timeout_s * HISTORY_SHARE):
            while history is not None and len(rows) < HISTORY_ROWS_MAX:
                page, after = await history.search(wanted, after, HISTORY_ROWS_MAX, grant)
                rows += (row for _, row in page)
                if after is None:
                    break
    except TimeoutError:
        raise StorageAway(f"the history did not answer in time; try again, or {NAME_ITS_PATHS}") from None
    return rows
