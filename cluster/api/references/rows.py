"""Says what the last survey of a place has found for a file, and what follows from that for the file (I19).

Invariants:
- Nothing here is a basis for a deletion, and nothing here asks a database.
- A place without a complete survey is never taken for one whose files have no rows.
- A caller learns of a file's rows only if it may see the file's resource, or may scan the file.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from urllib.parse import unquote

from garbagetruck.base.commands import argument_words, format_inline
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.object_stores import is_object_target
from garbagetruck.base.printing import format_moment
from garbagetruck.base.references import Holding, PlaceFacts, Standing
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import row_files
from garbagetruck.cluster.api.references.folders import describe_folder, find_place_of_folder
from garbagetruck.cluster.gateway import Presence
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.references.place_relations import is_within
from garbagetruck.cluster.references import References, RowsUnavailable
from garbagetruck.v1 import resource_pb2

TIMEOUT_SHARE = 0.5
"""The share of a call's remaining time for reading a survey, so that the caller learns why it has no answer."""
NO_SURVEY = "no survey is complete yet"

_FATES = frozendict(
    {
        Standing.NAMED: "a row refers to it in {column}, so it stays for as long as a row does",
        Standing.HELD: "no row surely names it, but the value of one may mean it, so it stays for as long as that is so",
        Standing.MENTIONED: "no row names it, but it is mentioned in {column}, so it stays for as long as that is so",
        Standing.LEASED: "no row names it, but a lease, a ticket or a hold protected it at the last survey",
        Standing.EXCEPTED: "the option `except` of its place covers it, so it is never deleted",
        Standing.LINKED: "a symbolic link leads to it, or it is a file of the database, so it stays",
        Standing.KEPT: "no row names it, but it was kept, or no cleanup can name it, so it stays",
        Standing.NEVER_NAMED: "no survey has seen a row name it since it was last written, so it stays",
        Standing.UNCONFIRMED: "no survey has seen a row name it, so it stays until a row names a newer file",
        Standing.WAITING: "no row names it, so it is due for deletion {when}, unless a row needs it by then",
        Standing.EXCESS: "no row names it, but more files have lost their rows than `rows_max` allows, so it waits for {approve}",
        Standing.DUE: "no row names it, and its undo window is over, so it is to be deleted",
        Standing.GONE: "it was deleted, and comes back if a row names it while the store has a copy",
        Standing.WANTED_BACK: "it was deleted, and a row in {column} names it again, perhaps by chance; {approve} brings it back",
    }
)
_RETURNING = "it was deleted, and a row in {column} names it again, so it is to come back"
_DELETED = (Standing.GONE, Standing.WANTED_BACK)


class Tracking(Enum):
    """What the cluster itself knows of a file."""

    UNTRACKED = auto()
    TO_BE_CLEANED = auto()
    PROTECTED = auto()
    """A resource has the file, but will not clean it."""
    KEPT = auto()
    TO_BE_ERASED = auto()


@dataclass(frozen=True, slots=True)
class Subject:
    """A file or folder about which rows have a say."""

    target: str
    place: PlaceFacts
    tracking: Tracking
    is_folder: bool
    was_cleaned: bool = False
    """True if the explanation already says how the file's cleanup has ended."""
    was_erased: bool = False


# -- Finding and asking ------------------------------------------------------------------------------------------------


def find_place_for(references: References, target: str) -> PlaceFacts | None:
    """Return the place that contains the target, or else one that the target contains."""
    return references.find_place_of(target) or references.find_place_within(target)


def find_subjects(references: References, machine: Machine, targets: Iterable[str]) -> list[Subject]:
    """Return those of the targets that are in or around a place."""
    places = {target: find_place_for(references, target) for target in targets}
    subjects = [_build_subject(references, machine, target, place) for target, place in places.items() if place]
    return [each for each in subjects if each.is_folder or references.find_place_of(each.target)]


def _build_subject(references: References, machine: Machine, target: str, place: PlaceFacts) -> Subject:
    ownership = machine.find_ownership(target)
    owner = ownership.owner
    if owner is not None and owner.erasure_id and not ownership.is_part:
        tracking = Tracking.TO_BE_ERASED
    elif ownership.is_kept:
        tracking = Tracking.KEPT
    elif owner is None:
        tracking = Tracking.PROTECTED if machine.list_guests(target) else Tracking.UNTRACKED
    elif machine.will_be_cleaned(owner) and not ownership.is_part:
        tracking = Tracking.TO_BE_CLEANED
    else:
        tracking = Tracking.PROTECTED
    own_cleanups = [each for each in owner.cleanups if each.target == target] if owner else []
    if own_cleanups:
        return Subject(target, place, tracking, is_folder=bool(find_place_of_folder(references, own_cleanups[0])))
    return Subject(target, place, tracking, is_folder=bool(references.find_place_within(target)))


async def look_up(call: Call, targets: Sequence[str]) -> Mapping[str, Holding]:
    """Return what the last survey has found for each of these targets in places. Raises `RowsUnavailable`."""
    timeout_s = call.timeout_s * TIMEOUT_SHARE
    references = call.node.references
    for place in references.list_places():
        if place.summary is None and place.target and any(is_within(each, place.target) for each in targets):
            raise RowsUnavailable(place.handler, place.problem or NO_SURVEY)
    try:
        async with asyncio.timeout(timeout_s):
            holdings = await references.look_up(targets)
    except TimeoutError:
        slow = references.find_place_of(targets[0])
        problem = f"its store has not answered within {timeout_s:.1f}s"
        raise RowsUnavailable(slow.handler if slow else "", problem) from None
    if not all(each in holdings for each in targets):
        raise RowsUnavailable("", "the place has changed during the call; ask again")
    return holdings


async def inspect_file(call: Call, subject: Subject) -> Presence:
    """Ask the store what it has at the target of an untracked subject. The story of any other one says enough."""
    if subject.tracking is not Tracking.UNTRACKED or subject.is_folder:
        return Presence.UNKNOWN
    path = subject.target.removeprefix(f"{subject.place.target}/")
    location = subject.place.location + (unquote(path) if is_object_target(subject.target) else path)
    file = row_files.find_by_location(call, location)
    is_same = file is not None and file.cleanup.target == subject.target
    return await row_files.inspect(call, file) if file and is_same else Presence.UNKNOWN


async def explain_subject(call: Call, subject: Subject, clock_ms: int) -> resource_pb2.FileRows:
    place = subject.place
    presence = await inspect_file(call, subject)
    message = resource_pb2.FileRows(target=subject.target, place=place.location, handler=place.handler, name=place.name)
    if subject.is_folder or presence is Presence.FOLDER:
        message.is_folder = True
        message.description = describe_folder(place)
        return message
    try:
        holding = (await look_up(call, [subject.target]))[subject.target]
    except RowsUnavailable as error:
        message.problem = str(error)
        message.description = f"rows decide whether it stays, but what they say is not known: {error}"
        return message
    machine = call.node.machine
    if place.summary is not None:
        message.surveyed_wall_ms = machine.time_of_day(place.summary.ended_ms)
    if holding.standing is not None:
        message.standing = holding.standing.name.lower()
        message.is_held = holding.standing.is_held
    if holding.standing is Standing.MENTIONED:
        message.mentioned_in = holding.column
    elif holding.column:
        message.columns.append(holding.column)
    message.is_excepted = holding.standing is Standing.EXCEPTED
    if subject.tracking not in (Tracking.KEPT, Tracking.TO_BE_ERASED):
        is_surprise = holding.standing in (Standing.EXCESS, Standing.WANTED_BACK)
        message.awaits_approval = is_surprise and not _is_returning(place, holding.standing)
        _add_time_of_going(message, holding, clock_ms, machine)
    namespace = machine.namespace(place.namespace)
    has_own_grace = subject.tracking is Tracking.TO_BE_CLEANED  # That one does not wait for the undo window.
    grace_ms = namespace.cleanup.grace_ms_min if namespace and not has_own_grace else 0
    message.description = describe_file(subject, holding, presence, _describe_time_of_going(message, grace_ms))
    is_paused = machine.cleanups_paused or (namespace is not None and namespace.paused)
    is_going = holding.standing is not None and holding.standing.is_going and presence is not Presence.ABSENT
    if is_paused and is_going and subject.tracking is Tracking.UNTRACKED:  # A resource has the pause as an obstacle.
        message.description += "; but cleanups are paused"
    return message


def _add_time_of_going(message: resource_pb2.FileRows, holding: Holding, clock_ms: int, machine: Machine) -> None:
    if holding.goes_ms is None:
        return
    message.undo_left_ms = 0 if holding.standing is Standing.DUE else max(0, holding.goes_ms - clock_ms)
    if message.undo_left_ms:
        message.undo_until_wall_ms = machine.time_of_day(holding.goes_ms)


# -- Words -------------------------------------------------------------------------------------------------------------


def describe_file(subject: Subject, holding: Holding, presence: Presence, when: str) -> str:
    """Return a clause that says what holds the file, and what becomes of it. `presence` is newer than the survey."""
    standing = holding.standing
    if subject.tracking in (Tracking.KEPT, Tracking.TO_BE_ERASED):
        return _describe_file_beyond_surveys(subject, holding)
    if presence is Presence.ABSENT and standing is Standing.DUE and subject.was_cleaned:
        standing = Standing.GONE
    if presence is Presence.ABSENT and (standing not in _DELETED or subject.was_erased):
        if subject.was_cleaned:
            return "the file does not exist any more"
        named = f"a row refers to it in {holding.column or 'a column'}, but " if standing is Standing.NAMED else ""
        return f"{named}there is no such file"
    if standing is None:
        return "the last survey has seen no such file, and a new one stays at least until one has" + describe_wait(
            subject.place
        )
    if presence is Presence.FILE and standing in _DELETED:
        return "the file exists again, and the next survey will judge it" + describe_wait(subject.place)
    approve = format_inline("handler", "approve", *argument_words(subject.place.handler))
    words = _RETURNING if _is_returning(subject.place, standing) else _FATES[standing]
    fate = words.format(column=holding.column or "a column", when=when, approve=approve)
    if presence is Presence.FILE and subject.was_cleaned:
        fate = f"the file exists again: {fate}"
    if standing.is_going and subject.tracking is Tracking.PROTECTED:
        fate += "; but it stays while it is leased or held"
    return fate + describe_wait(subject.place) if standing.is_going or standing in _DELETED else fate


def _is_returning(place: PlaceFacts, standing: Standing | None) -> bool:
    return standing is Standing.WANTED_BACK and not place.awaits_approval


def _describe_file_beyond_surveys(subject: Subject, holding: Holding) -> str:
    """Describe a file that is kept or being erased, and so has no undo window."""
    is_named = holding.standing is Standing.NAMED
    rows = f"a row refers to it in {holding.column or 'a column'}" if is_named else "no row names it"
    if subject.tracking is Tracking.KEPT:
        return f"{rows}, but a kept file outlives its row"
    return f"{rows}, as of the last survey; its erasure asks the rows again, and waits for no undo window"


def _describe_time_of_going(message: resource_pb2.FileRows, grace_ms: int) -> str:
    """Say when the undo window and the grace after it have both passed."""
    if not message.undo_left_ms:
        return "after the next search for mentions"
    moment = f", at {format_moment(message.undo_until_wall_ms + grace_ms)}" if message.undo_until_wall_ms else ""
    return f"in about {format_remaining(message.undo_left_ms + grace_ms)}{moment}"


def describe_wait(place: PlaceFacts) -> str:
    """Return a clause, with its semicolon, that says why this node would clean nothing in the place, or ""."""
    problem = place.problem
    if not problem and place.awaits_approval and place.summary and place.summary.has_more_missing:
        approve = format_inline("handler", "approve", *argument_words(place.handler))
        problem = f"many more values than before name no file, which waits for {approve}"
    return problem and f"; but nothing in {place.location} is cleaned for now: {problem}"
