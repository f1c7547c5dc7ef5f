"""Says which rows of a database refer to a file in a place, and what follows from that for the file (I19).

Invariants:
- Nothing here is a basis for a deletion. The leader asks the database again before it deletes.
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
from garbagetruck.base.references import Holding, PlaceFacts
from garbagetruck.cluster.api import row_files
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.place_folders import describe_folder, find_place_of_folder
from garbagetruck.cluster.gateway import Presence, ReadView
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.references import References, RowsUnavailable
from garbagetruck.v1 import resource_pb2

TIMEOUT_SHARE = 0.5
"""The share of a call's remaining time that the database may take, so that the caller learns why it has no answer."""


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
    """Return what holds each of these targets in places. Raises `RowsUnavailable`, also if the database is too slow."""
    timeout_s = call.timeout_s * TIMEOUT_SHARE
    references = call.node.references
    try:
        async with asyncio.timeout(timeout_s):
            holdings = await references.look_up(targets)
    except TimeoutError:
        place = references.find_place_of(targets[0])
        problem = f"it has not answered within {timeout_s:.1f}s"
        raise RowsUnavailable(place.handler if place else "", problem) from None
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


async def explain_subjects(call: Call, view: ReadView, subjects: Sequence[Subject]) -> list[resource_pb2.FileRows]:
    """Ask the database about each subject. `view` is not valid afterwards."""
    now_wall_ms = view.machine.time_of_day(view.clock_ms)
    return [await _explain_subject(call, each, now_wall_ms) for each in subjects]


async def _explain_subject(call: Call, subject: Subject, now_wall_ms: int) -> resource_pb2.FileRows:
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
        message.description = f"rows decide whether it stays, but the database cannot be asked: {error}"
        return message
    if subject.tracking is Tracking.TO_BE_ERASED:
        holding = holding.without_entries()
    message.is_held = holding.is_held
    message.columns.extend(holding.columns)
    message.pending_columns.extend(holding.pending_columns)
    message.awaits_approval = holding.awaits_approval
    message.is_excepted = holding.is_excepted
    message.has_tombstone = holding.has_tombstone
    if holding.undo_left_ms is not None:
        message.undo_left_ms = holding.undo_left_ms
    if holding.undo_left_ms and now_wall_ms:
        message.undo_until_wall_ms = now_wall_ms + holding.undo_left_ms
    message.description = describe_file(subject, holding, presence, message.undo_until_wall_ms)
    return message


# -- Words -------------------------------------------------------------------------------------------------------------


def describe_file(subject: Subject, holding: Holding, presence: Presence, undo_until_wall_ms: int) -> str:
    """Return a clause that says what holds the file, and what becomes of it."""
    if presence is Presence.ABSENT and holding.is_held:
        return f"{describe_file(subject, holding, Presence.UNKNOWN, undo_until_wall_ms)}; but the file does not exist"
    if presence is Presence.FILE and holding.is_held and subject.was_cleaned:
        return f"the file exists again, and {describe_file(subject, holding, Presence.UNKNOWN, undo_until_wall_ms)}"
    columns = " and ".join(holding.columns)
    if subject.tracking is Tracking.KEPT:
        rows = f"a row refers to it in {columns}" if columns else "no row holds it"
        rows = holding.describe_other_spelling() if holding.is_inexact else rows
        return f"{rows}, but a kept file outlives its row"
    if subject.tracking is Tracking.TO_BE_ERASED and not holding.is_held and not holding.has_tombstone:
        return "no row holds it, and its erasure waits for no undo window" + describe_wait(subject.place)
    if holding.is_inexact:
        return f"{holding.describe_other_spelling()}, so it is not deleted for as long as that is so"
    if holding.is_excepted:
        return f"the option `except` of the references {subject.place.name!r} covers it, so it is never deleted"
    if columns:
        return f"a row refers to it in {columns}, so it stays for as long as a row does"
    if holding.undo_left_ms is not None:
        return _describe_entry(subject, holding, undo_until_wall_ms) + describe_wait(subject.place)
    if holding.has_tombstone:
        return _describe_tombstone(subject, presence)
    return _describe_file_without_holder(subject, holding, presence)


def _describe_tombstone(subject: Subject, presence: Presence) -> str:
    tombstone = "a tombstone keeps rows from referring to it for up to a day"
    if presence is Presence.FILE:
        lifting = "`garbagetruck docs undo` says how to lift that"
        return f"the file exists, and nobody will delete it, but {tombstone}; {lifting}"
    if subject.was_cleaned:
        return tombstone
    is_decided = subject.tracking in (Tracking.TO_BE_CLEANED, Tracking.TO_BE_ERASED)
    fate = "its deletion was decided" if is_decided else "it was deleted"
    return f"{fate}, and {tombstone}"


def _describe_entry(subject: Subject, holding: Holding, undo_until_wall_ms: int) -> str:
    """Describe a file that only a deleted or changed row holds."""
    until = f", until {format_moment(undo_until_wall_ms)}" if undo_until_wall_ms else ""
    window = "its undo window is over"
    if holding.undo_left_ms:
        window = f"its undo window lasts for {format_remaining(holding.undo_left_ms)} more{until}"
    if holding.awaits_approval:
        approve = format_inline("handler", "approve", *argument_words(subject.place.handler))
        why = "more rows went than `rows_max` allows"
        return f"a deleted or changed row holds it until {approve}, because {why}; {window}"
    cleaned = "it is cleaned" if subject.tracking is Tracking.UNTRACKED else "it is cleaned once it is not in use"
    if holding.undo_left_ms:
        return f"a deleted or changed row holds it: {window}, and then {cleaned}"
    return f"its row was deleted or changed, and {window}, so the leader hands it over when it can, and then {cleaned}"


def _describe_file_without_holder(subject: Subject, holding: Holding, presence: Presence) -> str:
    pending = " and ".join(holding.pending_columns)
    rows = f"only a pending row names it in {pending}, which does not hold it" if pending else "no row refers to it"
    if subject.tracking is Tracking.TO_BE_CLEANED:
        outcome = ", and is deleted with it" if pending else " now"
        return rows + outcome + describe_wait(subject.place)
    if presence is Presence.FILE:
        return f"{rows}, so nobody will delete it; `scan` finds such files"
    if subject.was_cleaned:
        return rows
    if presence is Presence.ABSENT:
        return f"{rows}, and there is no such file"
    if subject.tracking is Tracking.UNTRACKED:
        return f"{rows}, so if it exists, nobody will delete it"
    return f"{rows}, so it stays"


def describe_wait(place: PlaceFacts) -> str:
    """Return a clause, with its semicolon, that says why this node would clean nothing in the place, or ""."""
    return place.problem and f"; but nothing in {place.location} is cleaned for now: {place.problem}"
