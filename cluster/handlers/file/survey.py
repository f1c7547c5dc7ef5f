"""Measures a trash in short time slices, and finds its oldest entries, without changing anything.

A trashed folder is measured only once, by the first survey that finds it. All functions block.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from garbagetruck.cluster.handlers.file.entries import Entry, read_shard_entries
from garbagetruck.cluster.handlers.file.sizes import Size, walk_sizes
from garbagetruck.cluster.handlers.file.trash import Shard, Trash
from garbagetruck.cluster.handlers.file.walk import read_descriptor_path


@dataclass(slots=True)
class Survey:
    """One incremental scan through a trash, which measures its size and finds its oldest entries."""

    shards: list[str]
    """The names of the trash's subfolders (shards) that remain to be listed."""
    known: dict[str, Size]
    """The sizes of the trashed folders that the previous scan has measured, so that they need not be measured again."""
    oldest_max: int
    entries: int = 0
    size: Size = field(default_factory=Size)
    """What an early purge could free of the entries measured so far, including one inode for each note."""
    file_bytes: int = 0
    """The total length of the trashed files, for reports. Unlike `size`, it includes files with other hard links."""
    folders: dict[str, Size] = field(default_factory=dict)
    """The size of each trashed folder's contents, by entry name."""
    oldest: list[Entry] = field(default_factory=list)
    """The oldest trash entries found so far. The list is sorted, oldest first, once the whole trash has been listed.

    Entries whose metadata is lost are excluded, because only an operator may purge those. So are those of places.
    """
    listing_s: float = 0.0
    _unmeasured: list[tuple[str, Iterator[Size]]] = field(default_factory=list)

    def has_ended(self) -> bool:
        return not self.shards and not self._unmeasured

    def advance(self, trash: Trash, has_time_left: Callable[[], bool]) -> None:
        """Continue measuring the trash while `has_time_left` returns True.

        Anything unreadable is skipped here, because the error is reported later, when that entry is purged.
        """
        started_s = time.thread_time()
        while self.shards and has_time_left():
            with contextlib.suppress(OSError), trash.shard(self.shards.pop()) as shard:
                self._list_shard(shard)
            if not self.shards or len(self.oldest) > 2 * self.oldest_max:
                self.oldest.sort(key=Entry.age_sort_key)
                del self.oldest[self.oldest_max :]
        self.listing_s += time.thread_time() - started_s
        while self._unmeasured and has_time_left():
            name, sizes = self._unmeasured[-1]
            try:
                found = next(sizes)
            except StopIteration, OSError:
                self._unmeasured.pop()
            else:
                self.folders[name] = self.folders[name].plus(found)
                self._add_to_totals(found, found.file_bytes)

    def _add_to_totals(self, size: Size, file_bytes: int) -> None:
        self.size = self.size.plus(size)
        self.file_bytes += file_bytes

    def _list_shard(self, shard: Shard) -> None:
        for entry in read_shard_entries(shard):
            self.entries += 1
            if entry.is_undo:
                self.file_bytes += entry.size or 0
                continue
            if entry.note is not None:
                self.oldest.append(entry)
            self._add_to_totals(entry.gain.plus(Size(inodes=1)), entry.size or 0)
            if entry.size is not None:
                continue
            within = self.folders[entry.name] = self.known.get(entry.name, Size())
            self._add_to_totals(within, within.file_bytes)
            if entry.name not in self.known:
                self._unmeasured.append(
                    (entry.name, walk_sizes(f"{read_descriptor_path(shard.descriptor)}/{entry.name}"))
                )
