"""Lists the files that a root and its trash have below one folder, for the erasure of a prefix (I20).

Invariants:

- A listing that may lack a file raises `ObservationError`, unless it has more files than its limit anyway.
- No link is followed, and no mount point is entered.

This module does not deal with choosing threads, and changes nothing.
"""

import contextlib
import os
import stat
from collections.abc import Callable, Iterator
from functools import partial
from typing import override

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.erasing import Sighting, TraceListing
from garbagetruck.cluster.handlers.file import copies
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.remnants import Spot, find_spots, list_tombstones
from garbagetruck.cluster.handlers.file.trash import Trash, open_trash
from garbagetruck.cluster.handlers.file.trash_index import RunInRoot, TrashContents, TrashIndex
from garbagetruck.cluster.handlers.file.walk import (
    LABELS_PREFIX,
    closing,
    lstat_at,
    open_directory,
    read_descriptor_path,
)
from garbagetruck.cluster.handlers.interface import ObservationError
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.places.folder import LINK, FolderPlace
from garbagetruck.survey.places.interface import Skipped

_OWN_COPY = Traces(trash_copies=1)
_FOREIGN_COPY = Traces(foreign_copies=1)


async def list_traces(place: Place, namespace: str, limit: int, index: TrashIndex, run: RunInRoot) -> dict[str, Traces]:
    """Return the traces of each file below `place`: see `TraceFinder`.

    The folder is listed before and after the trash, so that a file is seen even if it moves between them meanwhile.
    """
    listing = TraceListing(limit)
    await run(partial(_extend, listing, place, partial(_list_current, place)))
    await run(partial(_extend, listing, place, partial(_list_remnants, place, namespace)))
    contents = await index.read(run)
    await run(partial(_extend, listing, place, partial(_list_trash, place, namespace, index.owner, contents)))
    await run(partial(_extend, listing, place, partial(_list_current, place)))
    return listing.traces


def _extend(listing: TraceListing, place: Place, find: Callable[[HopState], Iterator[Sighting]], hop: HopState) -> None:
    hop.reset()
    try:
        listing.extend(find(hop))
    except (OSError, SurveyError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ObservationError(f"{place.root.real}/{place.path} cannot be listed: {reason}", of_target=True) from error


def _list_current(place: Place, hop: HopState) -> Iterator[Sighting]:
    folder = hop.open_folder([*place.parents, place.name])
    if folder is not None:
        for path, is_link in _OpenFolder(folder).list_paths():
            yield path, Traces(exists=True, is_link=is_link)


def _list_remnants(place: Place, namespace: str, hop: HopState) -> Iterator[Sighting]:
    """Yield the files in remnants of the folder itself, and of the folders above it."""
    with contextlib.ExitStack() as opened:
        for spot in find_spots(opened, hop.folders.root(), [*place.parents, place.name]):
            if spot.label is not None:
                copy = _OWN_COPY if spot.label.is_of(namespace) else _FOREIGN_COPY
                yield from ((path, copy) for path in _list_below(spot))


def _list_trash(
    place: Place, namespace: str, owner: int | None, contents: TrashContents, hop: HopState
) -> Iterator[Sighting]:
    if gap := copies.explain_gaps(contents, place):
        raise ObservationError(gap, of_target=True)
    with contextlib.suppress(FileNotFoundError), open_trash(hop.folders.root(), owner=owner) as trash:
        for name in contents.find_related(place.path):
            with contextlib.suppress(FileNotFoundError):  # It has been purged or restored since the search.
                yield from _list_entry(trash, name, place, namespace)


def _list_entry(trash: Trash, name: str, place: Place, namespace: str) -> Iterator[Sighting]:
    """Yield the files below `place` that the trash entry `name` is, or contains."""
    key = name.partition(".")[0]
    with trash.shard(name) as shard, contextlib.ExitStack() as opened:
        note = shard.read_note(key)
        if note is None and copies.has_lost_note(shard, name):
            raise ObservationError(copies.explain_pathless_entry(place, name), of_target=True)
        if note is None or (entry := copies.find_entry(shard, key, note)) is None:
            return
        copy = _OWN_COPY if note.namespace == namespace else _FOREIGN_COPY
        if note.path.startswith(f"{place.path}/"):
            start = note.path.removeprefix(f"{place.path}/")
            spot = Spot(shard.descriptor, entry.encode())
            paths = (f"{start}/{each}" for each in _list_below(spot)) if _is_folder(spot) else [start]
        else:
            spots = copies.find_spots_in_entry(opened, shard, entry, note, place)
            paths = (path for each in spots for path in _list_below(each))
        yield from ((path, copy) for path in paths)


def _is_folder(spot: Spot) -> bool:
    status = lstat_at(spot.parent, spot.name)
    return status is not None and stat.S_ISDIR(status.st_mode)


def _list_below(spot: Spot) -> Iterator[str]:
    """Yield the paths of the files and links below a spot. There are none unless it is a folder."""
    if _is_folder(spot):
        with closing(open_directory(spot.parent, spot.name)) as folder:
            yield from (path for path, _ in _OpenFolder(folder).list_paths())


class _OpenFolder(FolderPlace):
    """A folder that is walked from its descriptor, and of which nothing may be skipped."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(read_descriptor_path(descriptor))
        self._descriptor = descriptor
        self._reserved: list[str] = []

    def list_paths(self) -> Iterator[tuple[str, bool]]:
        """Yield the path of everything but folders, each with whether it is a link."""
        for found in self.walk():
            if not isinstance(found, Skipped):
                yield found.path, False
            elif found.error or found.name.endswith("/"):
                problem = f"{self.real}/{found.name} cannot be listed: {found.why}"
                remedy = f"let user {os.geteuid()} read it" if found.error else "unmount it"
                raise ObservationError(f"{problem}; {remedy}, or erase narrower prefixes", of_target=True)
            else:
                yield found.name, found.why == LINK
        yield from ((path, False) for path in self._reserved)

    @override
    def open_top(self) -> int:
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=self._descriptor)

    @override
    def see_reserved(self, descriptor: int, start: str, name: str) -> None:
        """List a reserved name, which a user may have chosen. Refuse a remnant, since nothing tells its former path."""
        labels = os.fsencode(name)
        if not labels.startswith(LABELS_PREFIX):
            self._reserved.append(start + name)
        elif tombstones := list_tombstones(descriptor, labels):
            problem = f"a cleanup has not finished deleting {self.real}/{start}{tombstones[0].decode()}"
            raise ObservationError(f"{problem}; if none is running, delete it yourself, and try again", of_target=True)
