"""Turns the argument of `erase` into the API's `Thing`.

- A string may be a resource's name or a path, so both readings are sent, and the node decides.
- A path object is only a path.
- A link at the end of a path is not followed.

The functions read the disk, so they run on the program's thread (see `temporary/places.py`).
"""

import os
from collections.abc import Iterable
from pathlib import Path

from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.targets import is_location
from garbagetruck.base.tickets import has_ticket
from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.errors import InvalidArgument, invalid
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.blocks import Temporary
from garbagetruck.client.temporary.calls import Calls
from garbagetruck.v1.erasure_pb2 import Thing
from garbagetruck.v1.temporary_pb2 import Place

Erasable = str | os.PathLike[str] | Temporary
"""The name of a tracked resource, a path, a URL, or the `Temporary` of a block."""


def parse_thing(thing: object) -> Thing:
    """Return what the caller may mean by `thing`. Raises `InvalidArgument`."""
    if isinstance(thing, Temporary):
        calls: Calls = thing._state.calls  # noqa: SLF001 - this must not become a public member of `Temporary`
        if destination := calls.saved_as:
            raise invalid("thing", f"keep_as has saved {thing} as {destination}; erase that path")
        return _parse_path_or_url(str(thing))
    if isinstance(thing, os.PathLike):
        return _parse_path_or_url(thing)
    if not isinstance(thing, str) or not thing or "\0" in thing:
        raise invalid("thing", f"is {thing!r}; give a path, a URL, or the name of a resource")
    if has_ticket(thing):
        raise invalid("thing", "is a ticket; give the path or URL of its file")
    parsed = _build_thing(text=thing)
    if place := _find_place_of_text(thing):
        parsed.place.CopyFrom(place)
    return parsed


def _parse_path_or_url(given: object) -> Thing:
    location = places.parse_location(given, "thing")
    if isinstance(given, os.PathLike) and not Path(given).parts:  # `Path("")` stands for the current folder.
        raise invalid("thing", f"is {given!r}; give the path of a file or folder")
    place = None if is_object_url(location) else _find_place(location)
    return _build_thing(place=place) if place else _build_thing(text=location)


def _find_place_of_text(text: str) -> Place | None:
    """Return where the text leads if it is read as a local path, or None if that is in no root."""
    is_local = text.startswith(("/", "file:///")) or not is_location(text)
    if not is_local:
        return None
    try:
        location = places.parse_location(text, "thing")
    except InvalidArgument, FileNotFoundError:  # The text is only a name, or the current folder is gone.
        return None
    return _find_place(location)


def _find_place(location: str) -> Place | None:
    try:
        place = places.place_of_destination(Path(location))
    except OSError as error:
        raise invalid("thing", f"the path {location} cannot be followed: {error}; give its real path") from error
    return place if place.root else None


def _build_thing(*, text: str = "", place: Place | None = None) -> Thing:
    return build_message("thing", Thing, text=text, place=place)


def require_nodes_root(place: Place, locations: Iterable[str]) -> bool:
    """Raise `InvalidArgument` if `place` is in a copy of a root, such as a backup. Return False if that stays open.

    A copy has the same marker files, so the nodes would erase the original instead. Among `locations`, which they have
    sent, is their own path of the thing.
    """
    ending = f"/{place.path}"
    for each in locations:
        if each.startswith("/") and each.endswith(ending):
            nodes_root = each.removesuffix(ending)
            if not _is_same_folder(nodes_root, place.root):
                problem = f"{place.root} may be only a copy of the nodes' root {nodes_root}"
                raise invalid("thing", f"{problem}; if you mean the nodes' {each}, give that path")
            return True
    return False


def _is_same_folder(one: str, other: str) -> bool:
    try:
        return Path(one).samefile(other)
    except OSError:
        return False
