"""Counts and purges the copies that a root and its trash have of one path (I20).

A *copy* is an entry with that path, an entry below it, or the part of a trashed folder that had that path. A remnant
(remnants.py) is a copy too, and so is the part of a remnant that had that path.

Invariants:

- Only copies of the caller's namespace are purged. The rest of a trashed folder stays restorable.
- An entry whose path is unknown is never purged, and is never taken to be something else.
- A name in a trashed folder is removed only under the shard's lock, so a folder that was restored keeps its names.
- A late attempt purges nothing that was trashed after its claim, because it asks `may_proceed` after the search.

All functions block. This module does not deal with the file at the path itself, or with the event loop.
"""

import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.base.commands import PROGRAM, format_inline
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.permissions import add_trash_permission_advice
from garbagetruck.cluster.handlers.file.remnants import Spot, find_spots
from garbagetruck.cluster.handlers.file.sizes import compute_freed_file_bytes
from garbagetruck.cluster.handlers.file.trash import (
    PURGING,
    TRASH,
    Note,
    Shard,
    Trash,
    UntrustedTrashError,
    open_trash,
    trash_entry_name,
    trash_entry_path,
)
from garbagetruck.cluster.handlers.file.trash_index import TrashContents, is_note_name
from garbagetruck.cluster.handlers.file.walk import (
    Descent,
    ForbiddenError,
    StoppedError,
    device_of,
    empty_tree,
    lstat_at,
    read_descriptor_path,
)
from garbagetruck.cluster.handlers.interface import CleanupCall

TURN_S_MAX = 0.2
"""How long the purge of a path's copies occupies a thread before it lets other work use it."""
COUNTED_MAX = 10_000
"""The most entries that are inspected to count copies."""


@dataclass(slots=True)
class CopyCount:
    """How many copies of a path there are."""

    own: int = 0
    own_within: int = 0
    """How many of the namespace's own copies lie below the path."""
    has_own_file: bool = False
    """True if one of them may be a file at exactly the path."""
    foreign: int = 0
    doubt: str = ""
    """Why there may be more, or "" if the count is complete."""


def count_copies(root: int, owner: int | None, contents: TrashContents, place: Place, namespace: str) -> CopyCount:
    """Count the copies of `place` in the open folder `root` and its trash, and change nothing."""
    count = CopyCount(doubt=explain_gaps(contents, place))
    names = contents.find_related(place.path)
    if len(names) > COUNTED_MAX:
        count.doubt = f"the trash has more than {COUNTED_MAX} entries in or around this path"
    for name in names[:COUNTED_MAX]:
        try:
            with open_trash(root, owner=owner) as trash, trash.shard(name) as shard:
                note = _read_note_of_copy(shard, name, place)
                if note is None and has_lost_note(shard, name):
                    count.doubt = explain_pathless_entry(place, name)
                if note is not None and note.namespace == namespace:
                    count.has_own_file |= _is_copy_a_file(shard, name, note, place)
        except FileNotFoundError:
            continue
        except OSError as error:
            count.doubt = _explain_failure(error, place, name)
            continue
        if note is None:
            continue
        if note.namespace != namespace:
            count.foreign += 1
        else:
            count.own += 1
            count.own_within += _is_below(note.path, place.path)
    try:
        remnants = list_remnant_owners(root, place, namespace)
    except OSError as error:
        count.doubt = _explain_unsearched_remnants(error, place)
    else:
        count.own += remnants.count(True)
        count.has_own_file |= any(remnants)
        count.foreign += remnants.count(False)
    return count


def list_remnant_owners(root: int, place: Place, namespace: str) -> list[bool]:
    """Return for each remnant with a copy of `place` whether it belongs to `namespace`. Raises `OSError`."""
    with contextlib.ExitStack() as opened:
        spots = find_spots(opened, root, [*place.parents, place.name])
        return [each.label.is_of(namespace) for each in spots if each.label is not None and _exists(each)]


class CopyPurge:
    """Purges the copies of one path, for one attempt.

    Call `begin_round` with the result of a search, and then `advance` until `has_work` is False. No copy is left once a
    round ends without `needs_another_round` and without an `obstacle`.
    """

    def __init__(self, place: Place, call: CleanupCall, owner: int | None) -> None:
        self.obstacle = ""
        """Why a copy is left or may be, with the remedy."""
        self.needs_another_round = False
        """True if an entry has changed since the search, so that it may have another name now."""
        self.is_untouched = True
        self.has_removed = False
        self.removed_bytes = 0
        self._place = place
        self._call = call
        self._owner = owner
        self._names: list[str] = []
        self._are_remnants_due = False
        self._descent = Descent()
        self._turn_ends_s = 0.0

    @property
    def has_work(self) -> bool:
        return bool(self._names) or self._are_remnants_due

    def begin_round(self, contents: TrashContents, _hop: HopState) -> None:
        self._names = contents.find_related(self._place.path)
        self._are_remnants_due = True
        self.obstacle = explain_gaps(contents, self._place)
        self.needs_another_round = False

    def advance(self, hop: HopState) -> None:
        """Purge for one turn. Raises `FenceBusyError` or `RootChangedError`, after which it may be called again."""
        self._turn_ends_s = time.monotonic() + TURN_S_MAX
        root = hop.folders.root()
        while self._names:
            name = self._names[-1]
            self._descent = Descent()
            is_finished = True
            try:
                with open_trash(root, owner=self._owner) as trash:
                    is_finished = self._purge_copy(trash, name)
            except StoppedError:
                return
            except FileNotFoundError:
                self.needs_another_round = True
            except (OSError, ForbiddenError) as error:
                self.obstacle = _explain_failure(error, self._place, name)
            if is_finished:
                self._names.pop()
            if time.monotonic() >= self._turn_ends_s:
                return
        # These come last, because `trash restore` may move a folder that has remnants out of the trash.
        try:
            self._purge_remnants(root)
        except StoppedError:
            return
        except FileNotFoundError:
            self.needs_another_round = True
        except OSError as error:
            self.obstacle = _explain_unsearched_remnants(error, self._place)
        self._are_remnants_due = False

    def _purge_remnants(self, root: int) -> None:
        self._descent = Descent()
        with contextlib.ExitStack() as opened:
            for spot in find_spots(opened, root, [*self._place.parents, self._place.name]):
                if spot.label is None:
                    continue
                if spot.label.is_of(self._call.namespace):
                    self._purge_remnant(spot)
                elif _exists(spot):
                    self.obstacle = _explain_foreign_remnant(spot)

    def _purge_remnant(self, spot: Spot) -> None:
        try:
            while not self._remove_unless_full(spot):
                self._empty(spot)
        except FileNotFoundError:
            self.needs_another_round = True
        except (OSError, ForbiddenError) as error:
            self.obstacle = f"a copy is left at {_format_spot(spot)}: {_describe_error(error)}"

    def _purge_copy(self, trash: Trash, name: str) -> bool:
        """Purge what the entry or note `name` has of the path. Return False if that needs another call."""
        key = name.partition(".")[0]
        with trash.shard(name) as shard:
            note = shard.read_note(key)
            if shard.lstat(name) is None:
                self.needs_another_round = True
            elif note is None and has_lost_note(shard, name):
                self.obstacle = explain_pathless_entry(self._place, name)
            if note is None:
                return True
            if note.namespace != self._call.namespace:
                if _read_note_of_copy(shard, name, self._place) is not None:
                    self.obstacle = _explain_foreign_copy(self._place, note)
            elif _is_below(self._place.path, note.path):
                return self._purge_part_of_folder(shard, key, note)
            elif _is_at_or_below(note.path, self._place.path):
                self._purge_whole_entry(shard, key, note)
        return True

    def _purge_whole_entry(self, shard: Shard, key: str, note: Note) -> None:
        with shard.locked():
            entry = find_entry(shard, key, note)
        self._require_claim()
        if entry is not None:
            self.is_untouched = False
            self.has_removed |= shard.purge(entry, self._may_continue, self._record_removal)
        with shard.locked():
            self._require_claim()
            if find_entry(shard, key, note) is None:
                shard.remove_unused_metadata(key, restored_too=True)
            else:  # Another process has begun to purge it, and has renamed it.
                self.needs_another_round = True

    def _purge_part_of_folder(self, shard: Shard, key: str, note: Note) -> bool:
        """Remove the path from a trashed folder. Return False if it is a folder that has only been emptied so far."""
        with contextlib.ExitStack() as opened:
            with shard.locked():
                entry = find_entry(shard, key, note)
                spots = [] if entry is None else find_spots_in_entry(opened, shard, entry, note, self._place)
                full = [each for each in spots if not self._remove_unless_full(each)]
            # This may take long, and the lock would delay the cleanups that move files into this shard.
            for each in full:
                self._empty(each)
        return not full

    def _remove_unless_full(self, spot: Spot) -> bool:
        """Remove whatever is at `spot`, and its label. Return False for a folder that is not empty."""
        if (status := lstat_at(spot.parent, spot.name)) is not None:
            self._require_claim()
            if not _remove_file_or_empty_folder(spot.parent, spot.name, status):
                return False
            self._record_removal(status)
        spot.update_label()
        return True

    def _empty(self, spot: Spot) -> None:
        if (status := lstat_at(spot.parent, spot.name)) is not None:
            device = device_of(os.fstat(spot.parent))
            root = self._place.root.real
            empty_tree(
                spot.parent,
                spot.name,
                status.st_ino,
                device,
                self._may_continue,
                on_removed=self._record_removal,
                within=root,
            )

    def _require_claim(self) -> None:
        if not self._call.may_proceed():
            raise StoppedError

    def _may_continue(self) -> bool:
        self._descent.record_step()
        has_time = time.monotonic() < self._turn_ends_s or not self._descent.is_repaid()
        return has_time and self._call.may_proceed()

    def _record_removal(self, removed: os.stat_result) -> None:
        self._descent.record_removal()
        self.is_untouched = False
        self.has_removed = True
        self.removed_bytes += compute_freed_file_bytes(removed)


def _is_below(path: str, folder: str) -> bool:
    return path.startswith(f"{folder}/")


def _is_at_or_below(path: str, folder: str) -> bool:
    return path == folder or _is_below(path, folder)


def find_entry(shard: Shard, key: str, note: Note) -> str | None:
    """Return the name that a note's entry has now, or None if it has left the trash."""
    names = (trash_entry_name(key, note), f"{key}.{PURGING}")  # A purge renames it from the first to the second.
    return next((each for each in names if shard.lstat(each) is not None), None)


def has_lost_note(shard: Shard, name: str) -> bool:
    """Return True if `name` is an entry without a readable note. The index may remember the path that it had."""
    key = name.partition(".")[0]
    return not is_note_name(name) and shard.read_note(key) is None and shard.lstat(name) is not None


def _read_note_of_copy(shard: Shard, name: str, place: Place) -> Note | None:
    """Return the note of the entry `name` if that entry is, or contains, a copy of `place`."""
    key = name.partition(".")[0]
    note = shard.read_note(key)
    if note is None or (entry := find_entry(shard, key, note)) is None:
        return None
    if _is_at_or_below(note.path, place.path):
        return note
    if not _is_below(place.path, note.path):
        return None
    with contextlib.ExitStack() as opened:
        spots = find_spots_in_entry(opened, shard, entry, note, place)
        return note if any(map(_exists, spots)) else None


def _is_copy_a_file(shard: Shard, name: str, note: Note, place: Place) -> bool:
    """Return True if the entry `name` has something at exactly `place` that is no folder."""
    entry = find_entry(shard, name.partition(".")[0], note)
    if entry is None or _is_below(note.path, place.path):
        return False
    with contextlib.ExitStack() as opened:
        spots = find_spots_in_entry(opened, shard, entry, note, place)
        found = (lstat_at(each.parent, each.name) for each in spots)
        return any(each is not None and not stat.S_ISDIR(each.st_mode) for each in found)


def find_spots_in_entry(opened: contextlib.ExitStack, shard: Shard, entry: str, note: Note, place: Place) -> list[Spot]:
    """Return where a trashed folder may have a copy of `place`."""
    depth = note.path.count("/") + 1
    inner = [*place.parents, place.name][depth:]
    return find_spots(opened, shard.descriptor, [entry.encode(), *inner])


def _exists(spot: Spot) -> bool:
    return lstat_at(spot.parent, spot.name) is not None


def _remove_file_or_empty_folder(parent: int, name: bytes, status: os.stat_result) -> bool:
    """Remove a file or an empty folder. Return False for a folder that is not empty."""
    remove = os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink
    try:
        with _made_writable(parent):
            remove(name, dir_fd=parent)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise
        return False
    return True


@contextlib.contextmanager
def _made_writable(folder: int) -> Iterator[None]:
    """Let the owner write to a read-only folder during the block. Its mode must survive, since it may be restored."""
    mode = stat.S_IMODE(os.fstat(folder).st_mode)
    itself = Path(f"/proc/self/fd/{folder}")
    with contextlib.ExitStack() as afterwards:
        if not mode & stat.S_IWUSR:
            with contextlib.suppress(PermissionError):  # Only its owner can do this.
                itself.chmod(mode | stat.S_IWUSR)
                afterwards.callback(itself.chmod, mode)
        yield


# -- Why a copy may be left --------------------------------------------------------------------------------------------


def explain_gaps(contents: TrashContents, place: Place) -> str:
    """Return why a search may have missed a copy, or "" if it has seen everything."""
    if (error := contents.error) is not None:
        remedy = "" if isinstance(error, UntrustedTrashError) else "; let the user who cleans there read all of it"
        return f"{place.root.real}/{TRASH} may have a copy, and cannot be searched: {error.strerror}{remedy}"
    for name in contents.list_pathless():
        if os.path.lexists(trash_entry_path(place.root.real, name)):
            return explain_pathless_entry(place, name)
    return ""


def explain_pathless_entry(place: Place, name: str) -> str:
    return (
        f"{trash_entry_path(place.root.real, name)} may be a copy, because the note with its path is damaged; "
        "look at it, and delete it or move it out of the trash"
    )


def _explain_foreign_copy(place: Place, note: Note) -> str:
    is_in_folder = _is_below(place.path, note.path)
    path = note.path if is_in_folder else place.path
    purge = format_inline(PROGRAM, "trash", "purge", f"{place.root.real}/{path}", "--root", place.root.real)
    what = "a folder of another namespace that contains a copy" if is_in_folder else "a copy of another namespace"
    return f"the trash has {what}, which this erasure may not purge; if its owner agrees, run {purge}"


def _explain_foreign_remnant(spot: Spot) -> str:
    return (
        f"a cleanup of another namespace has left a copy at {_format_spot(spot)}, which this erasure may not delete; "
        "if its owner agrees, delete it yourself"
    )


def _explain_unsearched_remnants(error: OSError, place: Place) -> str:
    return f"{place.target}: it is not known whether an earlier cleanup has left a copy: {_describe_error(error)}"


def _format_spot(spot: Spot) -> str:
    return f"{read_descriptor_path(spot.parent)}/{os.fsdecode(spot.name)}"


def _describe_error(error: OSError | ForbiddenError) -> str:
    return str(getattr(error, "strerror", None) or error)


def _explain_failure(error: OSError | ForbiddenError, place: Place, name: str) -> str:
    entry = trash_entry_path(place.root.real, name)
    reason = _describe_error(error)
    has_advice = isinstance(error.__cause__, PermissionError)  # `Shard.purge` adds it.
    if isinstance(error, PermissionError) and not has_advice:
        reason = add_trash_permission_advice(reason, entry)
    return f"a copy may be left in {entry}: {reason}"
