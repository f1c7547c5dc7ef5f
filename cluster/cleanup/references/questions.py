"""Asks the databases about the files of a group of resources, and turns their answers into rulings (I19).

Invariants:

- The question covers every remaining cleanup of a resource that is in a place, whatever its handler. So a row that
  holds one file ends all cleanups of the resource.
- An entry does so only until one of those cleanups has begun, which may have deleted the row itself. From then on the
  others wait for its undo window.
- A resource gets the ruling CLEAN from `decide` only if the database has written the tombstone of the file that is
  deleted next.
- A file whose row may have gone with a partition waits until one undo window after its grace, unless it has had an undo
  window already, or an operator has ended its grace.
- A resource that is marked for erasure never gets the ruling FORGET (I20). It waits while a row or `except` holds one
  of its files, and waits for no entry and no partition.
- No folder or prefix in or around a place gets that ruling from `decide`.
- Nothing is changed in a database for a file that may still stay: one that is kept, or that comes after a step whose
  handler may keep the resource.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from garbagetruck.base.references import Holding
from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.cleanup.references.places import Place
from garbagetruck.cluster.cleanup.references.rulings import CLEAN, Claimed, Course, Ruling
from garbagetruck.cluster.cleanup.references.watch import QUESTION_S_MAX, Watch, Watches, call_database
from garbagetruck.cluster.handlers.references import Answer, Decision, RowsUnknownError
from garbagetruck.cluster.machine.records import Cause, CleanupSpec, Resource
from garbagetruck.cluster.machine.records.sentences import FOLDER_IN_PLACE
from garbagetruck.cluster.machine.references.place_relations import is_within

BUSY = "a transaction that is still open may refer to the file"
ENTRY_HOLDS = "a row that was deleted or changed holds the file until its undo window ends"
MAY_HAVE_LOST_ROW = (
    "no row refers to the file, but its row may have gone with a partition, so it stays until one `undo_window` after"
    " its grace; `cleanup now` ends this wait"
)
TAKING_S = 5.0
"""How long after its undo window an entry usually still holds its file, because the handover has not taken it yet."""
ROW_BLOCKS_ERASURE = "the erasure goes on once you delete that row, or give it another value"
EXCEPT_BLOCKS_ERASURE = "take the file out of `except`, or cancel the erasure"
_WAITS = "rows decide about"


def find_places(resource: Resource, places: Sequence[Place]) -> list[Place]:
    """Return the places in or around which the resource has a cleanup left."""
    targets = [each.target for each in resource.cleanups_left]
    return [place for place in places if any(map(place.touches, targets))]


def wait_for(place: Place, reason: str, *, has_changed_rows: bool = False) -> Ruling:
    return Ruling(Course.WAIT, f"{_WAITS} {place.location}, but {reason}", has_changed_rows=has_changed_rows)


def is_wait_for_place(because: str) -> bool:
    """Return True if this reason for a postponement was made by `wait_for`, or for an erasure that rows delay."""
    return because.startswith(_WAITS) or because.endswith((ROW_BLOCKS_ERASURE, EXCEPT_BLOCKS_ERASURE))


async def ask(resources: Sequence[Resource], watches: Watches, ledger: Ledger) -> list[Ruling]:
    """Return a ruling for each resource before its claim, and change nothing."""
    rulings = [CLEAN] * len(resources)
    for place in watches.places.list_all():
        positions = _select(resources, rulings, place)
        if positions:
            found = await _ask_place(place, [resources[at] for at in positions], watches, ledger)
            for at, ruling in zip(positions, found, strict=True):
                rulings[at] = _wait_if_forgetting_leaks(resources[at], place, ruling)
    return rulings


async def decide(
    claimed: Sequence[Claimed], watches: Watches, ledger: Ledger, remaining_s: Callable[[], float]
) -> list[Ruling]:
    """Return the final ruling for each claimed resource. `remaining_s` returns the time left of their claims."""
    places = watches.places.list_all()
    resources = [each.resource for each in claimed]
    rulings = [_check_places(each, places) for each in claimed]
    deleted = [_list_deleted_cleanups(each, ledger) for each in claimed]
    # Only files that go are decided about, and in one place at a time. The others are asked about before that.
    unasked = [
        at
        for at, resource in enumerate(resources)
        if rulings[at] is CLEAN
        and (len(deleted[at]) < len(resource.cleanups_left) or len(find_places(resource, places)) > 1)
    ]
    for at, ruling in zip(unasked, await ask([resources[at] for at in unasked], watches, ledger), strict=True):
        # A report cannot say that a wait is intended, so that is left to the next question before a claim.
        rulings[at] = Ruling(Course.WAIT, ruling.reason) if ruling.is_undo_window else ruling
    for place in places:
        files = {at: _list_values(place, deleted[at]) for at in _select(resources, rulings, place)}
        files = {at: values for at, values in files.items() if values}
        if files:
            recent = {
                value
                for at, values in files.items()
                if at not in unasked and _count_wait_for_lost_row_ms(resources[at], place, ledger)
                for value in values
            }
            erased = {value for at, values in files.items() if resources[at].erasure_id for value in values}
            found = await _decide_in_place(watches.get(place), [*files.values()], recent, erased, remaining_s)
            for at, answer in zip(files, found, strict=True):
                ruling = _wait_if_forgetting_leaks(resources[at], place, answer)
                rulings[at] = replace(ruling, has_changed_rows=True) if rulings[at].has_changed_rows else ruling
    return rulings


def _wait_if_forgetting_leaks(resource: Resource, place: Place, ruling: Ruling) -> Ruling:
    """Return the ruling, but a wait if nothing would bring back what the resource has yet to delete."""
    if ruling.is_inexact and _was_handed_over(resource):  # its entry has ended, and no row will drop its value again
        return wait_for(place, ruling.reason)
    return _wait_if_begun(resource, place, ruling)


def _wait_if_begun(resource: Resource, place: Place, ruling: Ruling) -> Ruling:
    """Return the ruling, but a wait if an entry would end the cleanups of a resource that may be partly deleted."""
    earlier_claims = resource.claims - (resource.claim is not None)
    has_begun = len(resource.cleanups) > 1 and (resource.step > 0 or earlier_claims > 0)
    if ruling.undo_left_ms is None or not has_begun:
        return ruling
    if not ruling.undo_left_ms:
        return wait_for(place, "the file of a deleted row has not been handed over yet")
    return Ruling(Course.WAIT, ENTRY_HOLDS, again_in_s=ruling.undo_left_ms / 1_000 + TAKING_S)


def _select(resources: Sequence[Resource], rulings: Sequence[Ruling], place: Place) -> list[int]:
    """Return the positions of the resources that touch the place, and that no ruling has stopped so far."""
    return [
        at for at, each in enumerate(resources) if rulings[at].course is Course.CLEAN and find_places(each, [place])
    ]


def _was_handed_over(resource: Resource) -> bool:
    """Return True for the orphan of a dropped value. `cleanup now` replaces its cause, but it had no lease."""
    is_dropped = resource.why is not None and resource.why.cause is Cause.DROPPED
    return is_dropped or (resource.grace_ended and resource.ends is None)


def _count_wait_for_lost_row_ms(resource: Resource, place: Place, ledger: Ledger) -> int:
    """Return how much longer the resource waits if its row may have gone with a partition."""
    if place.declaration is None or resource.erasure_id or resource.grace_ended or _was_handed_over(resource):
        return 0
    return max(0, ledger.grace_ends_ms(resource) + place.declaration.undo_window_ms - ledger.clock_ms())


def _list_values(place: Place, cleanups: Sequence[CleanupSpec]) -> list[str]:
    """Return the values with which rows would refer to the files that these cleanups delete in the place."""
    if place.declaration is None or not place.target:
        return []
    files = (each for each in cleanups if is_within(each.target, place.target) and not naming.names_prefix(each))
    return [*{place.declaration.to_value(naming.to_path(each.target, place.target)): None for each in files}]


def _list_deleted_cleanups(claimed: Claimed, ledger: Ledger) -> list[CleanupSpec]:
    """Return the resource's remaining cleanups that will delete their file if no row holds it."""
    left = claimed.resource.cleanups_left
    certain = left[:1] if claimed.may_keep else left
    return [each for each in certain if not (naming.is_upload(each.target) or ledger.is_kept(each.target))]


def _check_places(claimed: Claimed, places: Sequence[Place]) -> Ruling:
    """Return the ruling that follows without any database: from a place's problem, or because a folder would go."""
    cleanup = claimed.resource.cleanup
    assert cleanup is not None, "a claimed resource must have a cleanup"
    for place in find_places(claimed.resource, places):
        if place.problem:
            return wait_for(place, place.problem)
        is_around = not is_within(cleanup.target, place.target)
        if place.touches(cleanup.target) and naming.deletes_folder(cleanup, claimed.identity, is_around=is_around):
            remedy = "lease single files there, and end this cleanup with `cleanup discard`"
            if claimed.resource.erasure_id:
                remedy = "cancel this erasure with `erase --cancel`, and erase single files there"
            reason = (
                f"{FOLDER_IN_PLACE} {place.location} is deleted, because rows may refer to files in it"
                f" ({place.label}); {remedy}"
            )
            return Ruling(Course.REFUSE, reason)
    return CLEAN


async def _ask_place(place: Place, resources: Sequence[Resource], watches: Watches, ledger: Ledger) -> list[Ruling]:
    files = [_list_values(place, each.cleanups_left) for each in resources]
    if place.problem:
        return [wait_for(place, place.problem)] * len(files)
    watch = watches.get(place)
    named = [each for each in files if each]
    if not named:
        return [CLEAN] * len(files)
    erased = {value for each, values in zip(resources, files, strict=True) if each.erasure_id for value in values}
    try:
        tables = await watch.get_tables()
        decisions = await call_database(watch.database.ask(named, tables, erased))
    except RowsUnknownError as error:
        watch.set_failure(str(error))
        return [wait_for(place, str(error))] * len(files)
    reason = watch.find_reason_not_to_delete()
    if_free = wait_for(place, reason) if reason else CLEAN
    rulings = [CLEAN] * len(files)
    positions = [at for at, each in enumerate(files) if each]
    for at, decision in zip(positions, decisions, strict=True):
        wait_ms = _count_wait_for_lost_row_ms(resources[at], place, ledger)
        if decision.may_have_lost_row and wait_ms:
            rulings[at] = Ruling(Course.WAIT, MAY_HAVE_LOST_ROW, again_in_s=wait_ms / 1_000, is_undo_window=True)
        else:
            rulings[at] = _to_ruling(place, decision, if_free, is_erased=bool(resources[at].erasure_id))
    return rulings


async def _decide_in_place(
    watch: Watch,
    files: Sequence[Sequence[str]],
    recent: Collection[str],
    erased: Collection[str],
    remaining_s: Callable[[], float],
) -> list[Ruling]:
    def may_commit() -> bool:
        return remaining_s() > 0 and watch.is_usable() and not watch.find_reason_not_to_delete()

    place = watch.place
    try:
        tables = await call_database(_prepare_decision(watch), _limit_s(remaining_s))
    except RowsUnknownError as error:
        return [wait_for(place, str(error))] * len(files)
    if not may_commit():
        reason = watch.find_reason_not_to_delete() or "the claim has run out, or the leader or its handlers changed"
        return [wait_for(place, reason)] * len(files)
    try:
        deciding = watch.database.decide(files, tables, may_commit, recent, erased)
        decisions = await call_database(deciding, _limit_s(remaining_s))
    except RowsUnknownError as error:
        return [wait_for(place, str(error), has_changed_rows=error.may_have_committed)] * len(files)
    if_free = Ruling(Course.CLEAN, has_changed_rows=True)
    pairs = zip(files, decisions, strict=True)
    return [_to_ruling(place, each, if_free, is_erased=values[0] in erased) for values, each in pairs]


async def _prepare_decision(watch: Watch) -> str:
    tables = await watch.get_tables()
    await watch.take_sample()
    return tables


def _limit_s(remaining_s: Callable[[], float]) -> float:
    """Return the timeout of a call under a claim, which leaves time to delete and to report."""
    return min(QUESTION_S_MAX, remaining_s() / 2)


def _to_ruling(place: Place, decision: Decision, if_free: Ruling, *, is_erased: bool) -> Ruling:
    if decision.answer is Answer.HELD and is_erased:
        remedy = ROW_BLOCKS_ERASURE if decision.holding.columns else EXCEPT_BLOCKS_ERASURE
        return Ruling(Course.WAIT, f"{_describe_holding(decision.holding)}; {remedy}")
    if decision.answer is Answer.HELD:
        holding = decision.holding
        undo_left_ms = None if holding.columns or holding.is_excepted else holding.undo_left_ms
        reason = _describe_holding(holding)
        return Ruling(
            Course.FORGET, reason, held_in=place.key, undo_left_ms=undo_left_ms, is_inexact=holding.is_inexact
        )
    if decision.answer is Answer.FREE:
        return if_free
    if decision.may_have_lost_row:
        return Ruling(Course.WAIT, MAY_HAVE_LOST_ROW)
    return wait_for(place, decision.problem or BUSY)


def _describe_holding(holding: Holding) -> str:
    if holding.is_inexact:
        return holding.describe_other_spelling()
    if holding.columns:
        return f"a row refers to the file in {', '.join(holding.columns)}"
    if holding.is_excepted:
        return "the option `except` of its place covers the file"
    return ENTRY_HOLDS
