"""Measures a trash in short turns, and finds its oldest entries. It changes nothing.

A folder is measured only in the first round that finds it. All of this blocks.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from garbagetruck.cluster.handlers.file.entries import Entry, entries_of
from garbagetruck.cluster.handlers.file.sizes import Size, sizes_within
from garbagetruck.cluster.handlers.file.trash import Shard, Trash
from garbagetruck.cluster.handlers.file.walk import path_of


@dataclass(slots=True)
class Survey:
    """One round through all shards."""

    shards: list[str]
    """Those that are still to be listed."""
    known: dict[str, Size]
    """The `folders` of the round before."""
    oldest_max: int
    entries: int = 0
    size: Size = field(default_factory=Size)
    """Of all that is measured so far, with the inodes of the notes."""
    file_bytes: int = 0
    """The same for reports, in which a trashed file counts although it has another name."""
    folders: dict[str, Size] = field(default_factory=dict)
    """What is in each, by name."""
    oldest: list[Entry] = field(default_factory=list)
    """Once all shards are listed, the oldest comes first. An entry without a note is left to an operator."""
    listing_s: float = 0.0
    _unmeasured: list[tuple[str, Iterator[Size]]] = field(default_factory=list)

    def has_ended(self) -> bool:
        return not self.shards and not self._unmeasured

    def go_on(self, trash: Trash, has_turn: Callable[[], bool]) -> None:
        """What cannot be read is left out: its purge reports it."""
        started_s = time.thread_time()
        while self.shards and has_turn():
            with contextlib.suppress(OSError), trash.shard(self.shards.pop()) as shard:
                self._list(shard)
            if not self.shards or len(self.oldest) > 2 * self.oldest_max:
                self.oldest.sort(key=Entry.age_order)
                del self.oldest[self.oldest_max :]
        self.listing_s += time.thread_time() - started_s
        while self._unmeasured and has_turn():
            name, sizes = self._unmeasured[-1]
            try:
                found = next(sizes)
            except (StopIteration, OSError):
                self._unmeasured.pop()
            else:
                self.folders[name] = self.folders[name].plus(found)
                self._add(found, found.file_bytes)

    def _add(self, size: Size, file_bytes: int) -> None:
        self.size = self.size.plus(size)
        self.file_bytes += file_bytes

    def _list(self, shard: Shard) -> None:
        for entry in entries_of(shard):
            self.entries += 1
            if entry.note is not None:
                self.oldest.append(entry)
            self._add(entry.gain.plus(Size(inodes=1)), entry.size or 0)
            if entry.size is not None:
                continue
            within = self.folders[entry.name] = self.known.get(entry.name, Size())
            self._add(within, within.file_bytes)
            if entry.name not in self.known:
                self._unmeasured.append((entry.name, sizes_within(f"{path_of(shard.descriptor)}/{entry.name}")))
