"""Gives the backup archive access to committed log entries and to snapshots.

A `LogCursor` reads *runs* (sequences of consecutive entries), delays compaction until the entries have been copied, and
takes snapshots on demand.

Invariants:
- Every returned entry has been applied on this node, so it is committed.
- A snapshot holds placeholders (`snapshots.format.COMMAND`) instead of real entries. They are reported as compacted.
- The log never waits for a reader. The size of a run is limited, and so is the amount of log that stays on disk for the
  reader.

The coroutines run on the main loop, and do their work on the Raft thread. After that thread has ended they never
return, so a caller needs a timeout or has to be cancelled.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader, is_placeholder
from garbagetruck.cluster.raft.wire import REGULAR

RUN_ENTRIES_MAX = 2_000
RUN_BYTES_MAX = 2 * 1024 * 1024
"""The size limit for one run of entries. The entry that exceeds the limit is the last one in the run."""


@dataclass(frozen=True, slots=True)
class CommittedEntry:
    """A committed log entry. Raft's internal entries (no-ops and voter changes) have an empty payload."""

    index: int
    term: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Run:
    """A sequence of consecutive committed entries, as returned by `LogCursor.read`."""

    entries: Sequence[CommittedEntry]
    available_from: int
    """The first index that can be read. It is greater than the requested index if that entry has been compacted."""
    applied_index: int
    """The last index that this node has applied. Later entries cannot be read yet."""


class LogCursor(Protocol):
    """The interface through which the backup archive copies log entries and snapshots."""

    async def read(self, from_index: int) -> Run:
        """Return a run of entries starting at `from_index`. It is empty if that entry is unapplied or compacted."""

    async def take_snapshot(self) -> SnapshotHeader | None:
        """Take a snapshot that includes at least the current state. Return the newest snapshot's header, if any."""

    def keep_from(self, index: int, journal_bytes_max: int) -> None:
        """Prevent the log entries from `index` onwards from being compacted.

        This protection does not apply if the log on disk exceeds `journal_bytes_max`.
        """

    @property
    def newest_snapshot(self) -> SnapshotHeader | None:
        """The newest snapshot that is durable on this node."""


def read_applied_entries(journal: Journal, from_index: int, applied_index: int) -> Run:
    """Read a run of applied entries, starting at `from_index`.

    This implements `LogCursor.read` on the Raft thread.
    """
    applied_index = min(applied_index, journal.last_index)
    available_from = max(from_index, journal.last_index - len(journal) + 1)

    def is_compacted(index: int) -> bool:
        return is_placeholder(journal.entry_at(index), journal.term_at(index - 1))

    while available_from <= applied_index and is_compacted(available_from):
        available_from += 1
    if available_from > from_index:
        return Run((), available_from, applied_index)
    entries: list[CommittedEntry] = []
    size_bytes = 0
    for index in range(from_index, min(applied_index + 1, from_index + RUN_ENTRIES_MAX)):
        if size_bytes > RUN_BYTES_MAX or is_compacted(index):
            break
        command, _, term = journal.entry_at(index)
        entries.append(CommittedEntry(index, term, command[1:] if command[0] == REGULAR else b""))
        size_bytes += len(command)
    return Run(entries, from_index, applied_index)
