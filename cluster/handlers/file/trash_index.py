"""Finds the entries of a trash by their original paths, for erasures.

The trash is ordered by idempotency keys, so only its notes know the paths. The index remembers what the notes said.

Invariants:

- `read` returns the result of a search that began after the call. Callers that wait together share one search.
- A search reads only the notes that are new, and lists only the shards that may have changed.
- Whatever cannot be read is part of the result, and is tried again by the next search.

This module does not deal with namespaces, and changes no entry.
"""

import asyncio
import hashlib
import math
import os
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from garbagetruck.base.nfs import get_remote_fs_type
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.trash import (
    NAME,
    PURGING,
    RESTORED,
    Shard,
    Trash,
    open_trash,
    trash_entry_name,
)
from garbagetruck.cluster.handlers.file.walk import lstat_at

TURN_S_MAX = 0.1
"""How long a search occupies a thread before it lets other work use it."""
SETTLE_S = 2.5
"""How long a shard's timestamps must have been the same before they prove that it does not change.

Two changes in quick succession may get the same timestamp. The coarsest file systems count in steps of two seconds.
"""
FINE_SETTLE_S = 0.03
"""The same for timestamps with fractions of a second, which advance with the kernel's tick of at most 10 ms.

Each purge changes a shard. With the longer time, each of many erasures would list most of the trash again.
"""
IDLE_S_MAX = 120.0
"""How long an unused index stays in memory. It needs about 300 bytes for each entry."""

_Stamp = tuple[int, int, int]
"""The inode, mtime and ctime of a shard."""


class RunInRoot(Protocol):
    """Runs a blocking call in a thread, and passes it the open root."""

    def __call__[ResultT](self, call: Callable[[HopState], ResultT], /) -> Awaitable[ResultT]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class _Listing:
    """What one shard contained."""

    stamp: _Stamp
    stamp_seen_s: float
    """When a search first saw this stamp, on the monotonic clock."""
    is_settled: bool
    """True if the listing is valid for as long as the shard has this stamp."""
    names_digest: bytes
    """Tells whether a later listing has the same names, which then need not be looked at one by one."""
    by_path: Sequence[tuple[str, str]]
    """The original path and the name of each entry, and of each note whose entry has left. It is sorted."""
    pathless: Sequence[str]
    paths: frozenset[str]
    """The paths in `by_path`, and with a final slash the folders above them. By these, most searches skip a shard."""

    def find_between(self, first: str, end: str) -> Iterator[str]:
        """Yield the names whose paths are at least `first`, and less than `end`."""
        start = bisect_left(self.by_path, (first,))
        stop = bisect_left(self.by_path, (end,), start)
        return (name for _, name in self.by_path[start:stop])


@dataclass(frozen=True, slots=True)
class TrashContents:
    """The result of one search. It is immutable, so any thread may use it."""

    listings: Sequence[_Listing] = ()
    error: OSError | None = None
    """Why the trash, or a part of it, could not be read."""

    def find_related(self, path: str) -> list[str]:
        """Return the names of the entries and notes of `path`, then of the folders above it, then of paths below it."""
        segments = path.split("/")
        exact = ["/".join(segments[:count]) for count in range(len(segments), 0, -1)]
        ranges = [(each, f"{each}\0") for each in exact]
        ranges.append((f"{path}/", f"{path}0"))  # The character after the slash is the zero.
        wanted = {first for first, _ in ranges}
        listings = [each for each in self.listings if not each.paths.isdisjoint(wanted)]
        return [name for first, end in ranges for each in listings for name in each.find_between(first, end)]

    def list_pathless(self) -> list[str]:
        """Return the names of the entries whose original path is unknown."""
        return [name for each in self.listings for name in each.pathless]


class TrashIndex:
    """The index of one root's trash. Use it on one event loop."""

    def __init__(self, owner: int | None) -> None:
        self.owner = owner
        """The user id to which the trash must belong."""
        self._listings: dict[str, _Listing] = {}
        self._searching = asyncio.Lock()
        self._searches_begun = 0
        self._contents = TrashContents()
        self._contents_number = 0
        """Which search found `_contents`, counted from 1."""
        self._used_s = -math.inf

    async def read(self, run: RunInRoot) -> TrashContents:
        """Search the trash in turns. Raises `RootChangedError`. What a cancelled search has read is not read again."""
        begun_before = self._searches_begun
        async with self._searching:
            if self._contents_number <= begun_before:
                self._searches_begun += 1
                search = _Search(self._listings, self.owner)
                while not search.has_ended:
                    self._used_s = time.monotonic()
                    await run(search.advance)
                self._contents = TrashContents(search.found, search.error)
                self._contents_number = self._searches_begun
            return self._contents

    def forget_if_idle(self) -> None:
        if self._listings and not self._searching.locked() and time.monotonic() - self._used_s > IDLE_S_MAX:
            self._listings = {}
            self._contents = TrashContents()
            self._contents_number = 0


class _Search:
    """One pass through all shards. `advance` blocks."""

    def __init__(self, known: dict[str, _Listing], owner: int | None) -> None:
        self.found: list[_Listing] = []
        self.error: OSError | None = None
        self.has_ended = False
        self._known = known
        self._owner = owner
        self._shards_left: list[str] | None = None

    def advance(self, hop: HopState) -> None:
        root = hop.folders.root()
        try:
            with open_trash(root, owner=self._owner) as trash:
                self._read_shards(trash)
        except FileNotFoundError:
            self.has_ended = True
        except OSError as error:
            self.error = error
            self.has_ended = True

    def _read_shards(self, trash: Trash) -> None:
        ends_s = time.monotonic() + TURN_S_MAX
        # Some network file systems cache the times of a folder, or do not keep them at all.
        has_true_times = not get_remote_fs_type(os.fstat(trash.descriptor).st_dev)
        if self._shards_left is None:
            self._shards_left = trash.shards()
        while self._shards_left:
            try:
                self._read_shard(trash, self._shards_left.pop(), has_true_times=has_true_times)
            except FileNotFoundError:
                pass  # Another node has removed the empty shard.
            except OSError as error:
                self.error = error
            if time.monotonic() >= ends_s:
                break
        self.has_ended = not self._shards_left

    def _read_shard(self, trash: Trash, name: str, *, has_true_times: bool) -> None:
        status = lstat_at(trash.descriptor, name.encode())
        if status is None:
            return
        stamp = (status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
        now_s = time.monotonic()
        stamp_seen_s = now_s
        known = self._known.get(name)
        if known is not None and known.stamp == stamp:
            if known.is_settled:
                self.found.append(known)
                return
            stamp_seen_s = known.stamp_seen_s
        with trash.shard(name) as shard:
            names = shard.list_names()
            digest = hashlib.blake2b(os.fsencode("/".join(names))).digest()
            if known is not None and known.names_digest == digest and not known.pathless:
                by_path = known.by_path
                pathless = known.pathless
                paths = known.paths
            else:
                by_path, pathless = _read_paths(shard, names, known)
                paths = _add_folders({path for path, _ in by_path})
        listing = _Listing(
            stamp=stamp,
            stamp_seen_s=stamp_seen_s,
            is_settled=has_true_times and not pathless and now_s - stamp_seen_s >= _choose_settle_s(status),
            names_digest=digest,
            by_path=by_path,
            pathless=pathless,
            paths=paths,
        )
        self._known[name] = listing
        self.found.append(listing)


def _choose_settle_s(status: os.stat_result) -> float:
    has_fractions = status.st_mtime_ns % NS_PER_S and status.st_ctime_ns % NS_PER_S
    return FINE_SETTLE_S if has_fractions else SETTLE_S


def _read_paths(shard: Shard, names: list[str], known: _Listing | None) -> tuple[list[tuple[str, str]], list[str]]:
    """Return the fields `by_path` and `pathless` of a listing with these names. Only new notes are read."""
    known_paths = {} if known is None else {each: path for path, each in known.by_path}
    paths = {each: known_paths.get(each) or _read_path(shard, each) for each in _select_items(names)}
    return sorted((path, each) for each, path in paths.items() if path), _list_pathless_entries(paths)


def _add_folders(paths: set[str]) -> frozenset[str]:
    folders = paths.copy()
    while folders := {each.rpartition("/")[0] for each in folders} - {""}:
        paths.update(f"{each}/" for each in folders)
    return frozenset(paths)


def is_note_name(name: str) -> bool:
    """Return True if a name in a shard is that of a note, and False if it is that of a trashed file or folder."""
    return name.partition(".")[2] in ("", RESTORED)


def _select_items(listed: list[str]) -> list[str]:
    """Return the names of a shard's entries, and of the notes that have no entry."""
    names = list(filter(NAME.fullmatch, listed))
    entries = [each for each in names if not is_note_name(each)]
    keys_with_entries = {each.partition(".")[0] for each in entries}
    return entries + [each for each in names if each.partition(".")[0] not in keys_with_entries]


def _read_path(shard: Shard, name: str) -> str:
    """Return the original path of an entry or a note, or "" if no note tells it."""
    key, _, part = name.partition(".")
    try:
        note = shard.read_note(key)
    except OSError:
        return ""
    if note is None:
        return ""
    describes_it = is_note_name(name) or part == PURGING or name == trash_entry_name(key, note)
    return note.path if describes_it else ""


def _list_pathless_entries(paths: Mapping[str, str]) -> list[str]:
    return [name for name, path in paths.items() if not path and not is_note_name(name)]
