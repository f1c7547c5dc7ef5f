"""Finds the locations that a resource's name has had, and refuses the erasure of the name because of them.

Nothing here marks anything. What lies at such a location now may be somebody else's, so only the caller can name it.

Invariants:
- A name is not called erased while an earlier location of it has something that may be its file, or a copy of that.
- A store or a history that does not answer is no evidence.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import history_rows, locations, plans, traces
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.records import CleanupOutcome, CleanupSpec, Tombstone
from garbagetruck.v1 import history_pb2

SEARCHES_MAX = 1_000
"""How many earlier locations of one name are searched. A name with more is refused."""
MAY_BE_ANOTHERS = "what lies there now may be somebody else's"
GONE_OUTCOMES = frozenset(
    {
        history_pb2.HISTORY_OUTCOME_DELETED,
        history_pb2.HISTORY_OUTCOME_ALREADY_GONE,
        history_pb2.HISTORY_OUTCOME_UNREPORTED,
    }
)
CUT_SHORT_BYTES = 40
"""The room that a list of locations leaves in a message, for the field's name and for the number of the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Past:
    """A target that a name has had. A cleanup that is known only from the history lacks its parameters."""

    cleanup: CleanupSpec
    generation: int = 0
    was_left: bool = False
    """True if no handler has deleted it, as after a keep."""
    trash_until_ms: int = 0
    """Until when a trash was to have it, in Unix time, or 0."""


async def refuse_leftovers(call: Call, name: str, own: Sequence[CleanupSpec]) -> None:
    """Raise `CallError` if something of the name may be left at a location that the cleanups `own` do not cover."""
    rows = await history_rows.read(call, resource=name)
    known = await _list_pasts(call, name, rows)
    others = [each for each in _drop_erased(call, name, known) if not _is_covered(each.cleanup.target, own)]
    stored = _merge(each for each in others if _has_location(call, each.cleanup))
    if len(rows) >= history_rows.ROWS_MAX or len(stored) > SEARCHES_MAX:
        raise errors.invalid(
            "thing", f"{name!r} was used too often to search for all its copies; {plans.NAME_ITS_PATHS}"
        )
    if left := [location for each in stored if (location := await _find_leftover(call, name, each))]:
        problem = f"{name!r} may have left files or copies elsewhere"
        raise build_error(f"{problem}; erase those first, but {MAY_BE_ANOTHERS}", left)
    targets = [each.target for each in own] + [each.cleanup.target for each in known]
    if call.node.machine.keeps_other_targets(call.namespace, name, targets):
        problem = f"other files were kept under the name {name!r}, and their paths are not known any more"
        raise errors.invalid("thing", f"{problem}; erase them first, by their paths or URLs")


async def refuse_former_name(call: Call, name: str, tried_target: str = "") -> None:
    """Raise `CallError` if the cluster knows that a resource had this name, and list its locations.

    `tried_target` is where the name leads as a path. Nothing is there, so it is not advised.
    """
    machine = call.node.machine
    was_cleaned = isinstance(machine.resource(call.namespace, name), Tombstone)
    is_remembered = was_cleaned or machine.is_name_kept(call.namespace, name)
    try:
        rows = await history_rows.read(call, resource=name)
    except OperatingError:
        if not is_remembered:
            raise
        rows = []
    known = _merge(await _list_pasts(call, name, rows))
    others = [each.cleanup for each in known if each.cleanup.target != tried_target]
    problem = f"{name!r} was kept or cleaned, so it stands for no file now"
    if listed := [_describe(call, each) for each in others if _has_location(call, each)]:
        raise build_error(f"{problem}; erase its paths or URLs, but {MAY_BE_ANOTHERS}", listed)
    if others or (is_remembered and not known):
        remedy = f"{plans.NAME_ITS_PATHS}, or lease it again with its cleanups, and then erase it"
        raise errors.invalid("thing", f"{problem}, and no path of it is known; {remedy}")


def build_error(lead: str, listed: Sequence[str]) -> CallError:
    """Return a refusal that ends with as many of the locations as fit. None is cut, as it would name another file."""
    room = errors.TEXT_BYTES_MAX - CUT_SHORT_BYTES - len(lead.encode())
    shown = []
    for each in listed:
        room -= len(f"{each}, ".encode())
        if room >= 0:
            shown.append(each)
    if len(shown) < len(listed):
        shown.append(f"{len(listed) - len(shown)} in `cleanup history`")
    return errors.invalid("thing", f"{lead}: {', '.join(shown)}")


# -- What is known -----------------------------------------------------------------------------------------------------


async def _list_pasts(call: Call, name: str, rows: Sequence[history_pb2.HistoryRow]) -> list[Past]:
    """Return what the name's keep, its tombstones and its rows say. A target may come several times."""
    await call.node.budget.wait("lists")
    machine = call.node.machine
    pasts = [Past(cleanup=each, was_left=True) for each in machine.list_recently_kept(call.namespace, name)]
    tombstones = [each for each in machine.list_latest_deletions(call.namespace) if each.name == name]
    pasts += (_from_tombstone(each, each.cleanup) for each in tombstones)
    if isinstance(last := machine.resource(call.namespace, name), Tombstone):
        pasts += (_from_tombstone(last, each) for each in plans.list_cleanups(last))
    return pasts + [_from_row(each) for each in rows]


def _from_tombstone(cleaned: Tombstone, cleanup: CleanupSpec) -> Past:
    return Past(
        cleanup=cleanup,
        generation=cleaned.generation,
        was_left=cleaned.outcome is CleanupOutcome.SETTLED,
        trash_until_ms=max(cleaned.trash, default=0),
    )


def _from_row(row: history_pb2.HistoryRow) -> Past:
    return Past(
        cleanup=CleanupSpec(row.handler, (), row.target),
        generation=row.generation,
        was_left=row.outcome not in GONE_OUTCOMES,
        trash_until_ms=row.trash_until_wall_ms,
    )


def _merge(pasts: Iterable[Past]) -> Collection[Past]:
    """Return one for each target, with the cleanup of the first, and with all that may be left of any."""
    merged: dict[str, Past] = {}
    for each in pasts:
        first = merged.get(each.cleanup.target, each)
        merged[each.cleanup.target] = replace(
            first,
            was_left=first.was_left or each.was_left,
            trash_until_ms=max(first.trash_until_ms, each.trash_until_ms),
        )
    return merged.values()


def _drop_erased(call: Call, name: str, pasts: Sequence[Past]) -> list[Past]:
    """Leave out what has been erased since. Generations and the ids of erasures come from one rising counter."""
    if not pasts:
        return []
    machine = call.node.machine
    erased: dict[tuple[str, bool], int] = {}
    for cleaned in machine.list_latest_deletions(call.namespace):
        for each in plans.list_cleanups(cleaned) if cleaned.erasure_id else ():
            erased.setdefault((each.target, locations.is_prefix(each)), cleaned.erasure_id)
    return [
        each
        for each in pasts
        if erased.get((each.cleanup.target, locations.is_prefix(each.cleanup)), 0) <= each.generation
        or machine.is_kept_under_name(call.namespace, name, each.cleanup.target)
    ]


def _is_covered(target: str, own: Sequence[CleanupSpec]) -> bool:
    return any(f"{target}/".startswith(f"{each.target}/") for each in own)


def _has_location(call: Call, cleanup: CleanupSpec) -> bool:
    return locations.is_stored(cleanup) or cleanup.handler in call.node.cleanups.per_host_handlers()


def _describe(call: Call, cleanup: CleanupSpec) -> str:
    return locations.describe_location(call, cleanup) or cleanup.target


# -- What is left ------------------------------------------------------------------------------------------------------


async def _find_leftover(call: Call, name: str, past: Past) -> str:
    """Return the location if something there may be the name's, or else ""."""
    machine = call.node.machine
    is_kept = machine.is_kept_under_name(call.namespace, name, past.cleanup.target)
    if address := locations.find_address_of(call, past.cleanup):
        found = await traces.search(call, address.cleanup)
        if not past.cleanup.parameters:  # The history does not tell the object `a` from the prefix `a/`.
            address, found = await traces.search_prefix_instead(call, address, found)
        if found.failure:
            raise traces.build_no_answer_error(address, found)
        if found.traces is not None:
            return address.location if _may_be_its(call, past, found.traces, is_kept=is_kept) else ""
    # No node can look, as into a worker's root. So the records decide.
    is_in_trash = past.trash_until_ms > machine.time_of_day(machine.clock_ms)
    return _describe(call, past.cleanup) if is_kept or is_in_trash else ""


def _may_be_its(call: Call, past: Past, seen: Traces, *, is_kept: bool) -> bool:
    if seen.trash_copies or seen.versions:
        return True
    if is_kept or not seen.exists:
        return seen.exists
    machine = call.node.machine
    owners = [each for each in machine.overlapping_resources(past.cleanup.target) if not each.only_protects]
    is_anothers = bool(owners) or machine.is_kept(past.cleanup.target)
    may_be_restored = past.trash_until_ms > 0
    return not is_anothers and (past.was_left or may_be_restored)
