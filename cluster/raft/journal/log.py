"""Stores one node's log entries, term and vote in memory, and writes them to disk through a `JournalWriter`.

`Journal` implements the journal of pysyncobj 0.3.17 (`pysyncobj.journal.Journal`), and reports what is durable. Its
`setCurrentTerm` stores the vote as well as the term. Until an entry is compacted, it uses memory for its payload plus
about 150 bytes.

If one of these invariants would be violated, the process ends before anything is changed:

- Entries have no gaps, and their terms never decrease.
- A committed entry is never removed.
- A term or a vote is never taken back.

The commit index that is read back has two bounds, which guard against "hazards" (unsafe behaviours of pysyncobj, listed
in `cluster/raft/pysyncobj.py`). It is at most the last index that is synced to disk (hazard 5). It is at least the
index of the second-to-last change to the set of voters (hazard 17).

Only the Raft thread may use this module.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, overload

from garbagetruck.cluster.raft.errors import LogDiverged
from garbagetruck.cluster.raft.journal.format import ENTRY, LogTuple, Metadata, Record, RecordKind
from garbagetruck.cluster.raft.journal.recovery import build_missing_entries_error, recover
from garbagetruck.cluster.raft.journal.writer import JournalWriter, Site
from garbagetruck.cluster.raft.wire import MEMBERSHIP

_MEMBERSHIP = bytes([MEMBERSHIP])


class Journal:
    """A node's Raft log, term and vote, held in memory and written to disk in the background.

    Call `open`, then `writer.start`, and finally `close`. Only `open` reads from the disk.
    """

    writer: JournalWriter

    def __init__(
        self,
        site: Site,
        *,
        on_progress: Callable[[], None] = lambda: None,
        free_bytes_alarm: int = 0,
    ) -> None:
        self._site = site
        self._on_progress = on_progress
        self._free_bytes_alarm = free_bytes_alarm
        self._entries: list[LogTuple] = []
        self._next_index = 1
        self._previous_term = 0
        """The term of the entry that precedes `_entries`. It is needed when `_entries` is empty."""
        self._metadata = Metadata()
        self._stored_commit_index = 0
        self._metadata_number = self._term_and_vote_number = 0
        self._durable_index = 0
        self._undurable: deque[tuple[int, int]] = deque()
        """The entries that have not been synced to disk yet, as (the writer's record number, log index)."""
        self._callbacks: deque[tuple[int, Callable[[], None]]] = deque()
        self._seen_durable = 0
        self._changes: list[int] = []
        """The indexes of the entries in `_entries` that add or remove a voter."""
        self._is_open = False
        self._expected_reload: deque[LogTuple] | None = None
        """The entries that pysyncobj is about to add again while it loads a snapshot. See `expect_snapshot_reload`."""
        self.payload_bytes = 0
        """The total size of all entries that were added after the snapshot loaded at start-up. It never decreases."""

    # -- Opening and closing -------------------------------------------------------------------------------------------

    def open(self, *, snapshot_index: int = 0, keep_from: int | None = None) -> None:
        """Read the journal from disk, or create it if there is none.

        If a durable snapshot exists at `snapshot_index`, call `align_to_snapshot` next. Entries from `keep_from`
        onwards are held in memory; the default is the snapshot's second-to-last entry. Raises StorageRefused and
        DiskFailed.
        """
        if keep_from is None:
            keep_from = max(1, snapshot_index - 1)
        replay, segments = recover(self._site, keep_from=keep_from)
        tip = replay.tip
        # The log must not start after the snapshot's last entry. `align_to_snapshot` would mistake such a log for one
        # that ends before the snapshot, and discard it.
        if replay.first_index > max(1, snapshot_index):
            segments.close()
            raise build_missing_entries_error(self._site.folder, replay.first_index, snapshot_index)
        self._entries = replay.entries
        self._next_index = tip.next_index
        self.payload_bytes = sum(len(command) for command, index, _ in replay.entries if index > snapshot_index)
        self._previous_term = replay.base_term
        self._changes = [index for command, index, _ in replay.entries if command[:1] == _MEMBERSHIP]
        self._metadata = tip.metadata.with_commit_implied_by_voter_changes(self._changes)
        self._stored_commit_index = tip.metadata.commit_index
        self._durable_index = tip.next_index - 1
        self.writer = JournalWriter(segments, on_progress=self._on_progress)
        self._is_open = True

    def align_to_snapshot(self, previous: LogTuple, last: LogTuple, *, keep_from: int | None = None) -> None:
        """Make the log start with `previous` and `last`, the last two entries that a durable snapshot covers.

        - If `keep_from` is earlier than those entries, the log starts there instead.
        - Entries after `last` are kept, because they may have been acknowledged (see "hazard 2" in `pysyncobj.py`).
        - If the log does not contain `last`, the whole log is replaced by `previous` and `last`. The commands in these
          two entries do not matter, since the snapshot includes their effect.

        If this method is interrupted, the node aligns the log again at its next start.
        """
        _, index, term = last
        assert previous[1] == index - 1
        commit_index = max(self._metadata.commit_index, index)
        if self.term_at(index) == term:
            if self.term_at(index - 1) is None:
                self._entries.insert(0, previous)
            self.setRaftCommitIndex(commit_index)
            first_index = index - 1 if keep_from is None else min(keep_from, index - 1)
            self.deleteEntriesTo(first_index - self._entries[0][1])
            return
        if index <= self._metadata.commit_index and self.last_index >= index:
            raise LogDiverged(f"the snapshot's last entry, {index} of term {term}, contradicts a committed one")
        if term > self._metadata.term:
            # This node has never stored the snapshot's term, so it cannot have voted in that term.
            self._queue_metadata_write(Metadata(term, None, commit_index))
        else:
            self.setRaftCommitIndex(commit_index)
        self.writer.put(Record(int(RecordKind.RESET), index - 1, 0))
        self._entries = []
        self._next_index = index - 1
        self._previous_term = 0
        self._changes.clear()
        self._undurable.clear()
        self.add(*previous)
        self.add(*last)
        self._undurable.clear()
        self._durable_index = index  # the snapshot already holds these entries durably
        self.writer.delete_segments_below(index - 1)

    def expect_snapshot_reload(self, previous: LogTuple, last: LogTuple) -> None:
        """Prepare for pysyncobj to load a snapshot: ignore its next `clear`, and its `add` of `previous` and `last`.

        The log is already aligned to that snapshot, and its other entries must not be removed.
        """
        assert (self.term_at(previous[1]), self.term_at(last[1])) == (previous[2], last[2])
        self._expected_reload = deque((previous, last))

    def close(self) -> None:
        """Store the commit index, sync all pending writes, and close the files. Idempotent. Raises DiskFailed."""
        if not self._is_open:
            return
        self._is_open = False
        try:
            if self.writer.failure is None:
                self.onOneSecondTimer()
        finally:
            self.writer.stop()

    # -- Reading -------------------------------------------------------------------------------------------------------

    @property
    def last_index(self) -> int:
        return self._next_index - 1

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log has no such entry."""
        first_index = self._next_index - len(self._entries)
        position = index - first_index
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    def voter_changes_after(self, index: int) -> list[tuple[int, bytes]]:
        """Return the entries after `index` that add or remove a voter, as (index, command)."""
        changes = self._changes
        if not changes or changes[-1] <= index:
            return []
        return [(each, self.entry_at(each)[0]) for each in changes if each > index]

    def entry_at(self, index: int) -> LogTuple:
        """Return the entry at `index`. The caller must ensure that the log contains it."""
        return self._entries[index - (self._next_index - len(self._entries))]

    @property
    def size_bytes(self) -> int:
        """The journal's size on disk, without preallocated space."""
        return self.writer.size_bytes

    @property
    def is_space_low(self) -> bool:
        """True if free disk space is below `free_bytes_alarm`.

        The space is measured every second. Before the first measurement, this is False.
        """
        free_bytes = self.writer.free_bytes
        return free_bytes is not None and free_bytes < self._free_bytes_alarm

    # -- Durability ----------------------------------------------------------------------------------------------------

    @property
    def durable_index(self) -> int:
        """The index up to which the log has been synced to disk. It decreases when the log is truncated."""
        return self._durable_index

    @property
    def term_and_vote_durable(self) -> bool:
        return self._term_and_vote_number <= self._seen_durable

    @property
    def metadata_durable(self) -> bool:
        """True if the last stored term, vote and commit index have all been synced to disk.

        A follower responds to the leader without waiting for this to be true. The commit index is stored so often that
        a follower with a slow disk would otherwise never respond.
        """
        return self._metadata_number <= self._seen_durable

    def call_when_durable(self, callback: Callable[[], None]) -> None:
        """Call `callback` once all earlier writes are durable, or immediately if they already are.

        Deferred callbacks run in order and outside pysyncobj. They do not run if the node stops first. A callback that
        sends a message must check that the message is still valid, since the term may have changed.
        """
        if self._seen_durable >= self.writer.put_count:
            callback()
        else:
            self._callbacks.append((self.writer.put_count, callback))

    def process_completed_writes(self) -> None:
        """Update `durable_index` from the writer's progress, and run the callbacks whose writes are now durable.

        Call this between pysyncobj's ticks, soon after each `on_progress`. Raises DiskFailed.
        """
        self.writer.raise_if_write_failed()
        self._seen_durable = durable = self.writer.durable
        while self._undurable and self._undurable[0][0] <= durable:
            self._durable_index = self._undurable.popleft()[1]
        while self._callbacks and self._callbacks[0][0] <= durable:
            self._callbacks.popleft()[1]()

    def wait_durable(self) -> None:
        """Block until all pending writes are synced, which a cluster's only voter must do. Raises DiskFailed."""
        self.writer.wait_durable(self.writer.put_count)
        self.process_completed_writes()

    # -- pysyncobj's journal -------------------------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        if self._expected_reload is not None:
            expected = self._expected_reload.popleft()
            assert (idx, term) == expected[1:], "pysyncobj loads another snapshot than expected"
            if not self._expected_reload:
                self._expected_reload = None
            return
        former_term = self._entries[-1][2] if self._entries else self._previous_term
        if idx != self._next_index or not former_term <= term <= self._metadata.term:
            raise LogDiverged(
                f"entry {idx} of term {term} cannot follow entry {self.last_index} of term {former_term}, "
                f"in term {self._metadata.term}"
            )
        number = self.writer.put(Record(ENTRY, idx, term, command))
        self._entries.append((command, idx, term))
        self._next_index += 1
        self.payload_bytes += len(command)
        self._undurable.append((number, idx))
        if command[:1] == _MEMBERSHIP:
            self._changes.append(idx)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803  # pysyncobj's names
        """Truncate the log, starting at the list position `entryFrom`.

        Raises LogDiverged if that entry is committed.
        """
        if entryFrom >= len(self._entries):
            return
        index = self._entries[entryFrom][1]
        if index <= self._metadata.commit_index:
            raise LogDiverged(f"entry {index} is committed (up to {self._metadata.commit_index}) and would be removed")
        previous_term = self._entries[entryFrom - 1][2] if entryFrom else self._previous_term
        self.writer.put(Record(int(RecordKind.TRUNCATE), index, previous_term))
        del self._entries[entryFrom:]
        self._next_index = index
        while self._undurable and self._undurable[-1][1] >= index:
            self._undurable.pop()
        while self._changes and self._changes[-1] >= index:
            self._changes.pop()
        self._durable_index = min(self._durable_index, index - 1)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803  # pysyncobj's names
        """Compact the log by dropping the entries before the list position `entryTo`.

        A durable snapshot covers them.
        """
        if not 0 < entryTo <= len(self._entries):
            return
        _, index, self._previous_term = self._entries[entryTo - 1]
        if index > self._metadata.commit_index:
            raise LogDiverged(f"entry {index} is not known to be committed, and would be compacted away")
        del self._entries[:entryTo]
        while self._changes and self._changes[0] <= index:
            del self._changes[0]
        self.writer.delete_segments_below(index + 1)

    def clear(self) -> None:
        """Do nothing while pysyncobj reloads a snapshot, and raise LogDiverged at any other time.

        Only a snapshot may replace the log, and `align_to_snapshot` has already done that.
        """
        if self._expected_reload is not None:
            return
        raise LogDiverged("the log would be emptied without a snapshot in its place")

    def __len__(self) -> int:
        return len(self._entries)

    @overload
    def __getitem__(self, item: int) -> LogTuple: ...
    @overload
    def __getitem__(self, item: slice) -> list[LogTuple]: ...
    def __getitem__(self, item: Any) -> Any:
        return self._entries[item]

    def getCurrentTerm(self) -> int:  # noqa: N802  # pysyncobj's name
        return self._metadata.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802  # pysyncobj's name
        return self._metadata.vote

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803  # pysyncobj's names
        """Store the term and the vote. They are durable, and may be sent, once `term_and_vote_durable` is true."""
        former = self._metadata
        changes_vote = term == former.term and former.vote not in (None, votedForNodeId)
        if term < former.term or changes_vote:
            raise LogDiverged(
                f"a vote for {votedForNodeId} in term {term} contradicts one for {former.vote} in term {former.term}"
            )
        self._queue_metadata_write(Metadata(term, votedForNodeId, former.commit_index))

    def getRaftCommitIndex(self) -> int:  # noqa: N802  # pysyncobj's name
        """Return the commit index, capped at `durable_index`. It is at least 1, because every log has that entry."""
        return max(1, min(self._metadata.commit_index, self._durable_index))

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803  # pysyncobj's names
        """Set the commit index in memory.

        It is written to disk with the next term, or within a second. If a crash loses it, the leader sends it again.
        """
        if raftCommitIndex != self._metadata.commit_index:
            self._metadata = Metadata(self._metadata.term, self._metadata.vote, raftCommitIndex)

    def store_commit_index(self, *, even_if_same: bool = False) -> None:
        """Queue the commit index to be written now, so that a restart does not undo an applied change of voters."""
        if even_if_same or self._metadata.commit_index != self._stored_commit_index:
            self._queue_metadata_write(self._metadata)

    def onOneSecondTimer(self) -> None:  # noqa: N802  # pysyncobj's name
        self.store_commit_index()
        self.writer.measure_space()

    def flush(self) -> None:
        """Do nothing.

        Writes are synced in the background, and outgoing Raft messages are delayed until that is done.
        """

    def _destroy(self) -> None:
        self.close()

    def _queue_metadata_write(self, metadata: Metadata) -> None:
        self._metadata_number = self.writer.put(metadata.to_record())
        if (metadata.term, metadata.vote) != (self._metadata.term, self._metadata.vote):
            self._term_and_vote_number = self._metadata_number
        self._metadata = metadata
        self._stored_commit_index = metadata.commit_index
