"""The entries, the term and the vote of one node: in memory and, through the writer, on disk.

`Journal` implements the journal of pysyncobj 0.3.17 (`pysyncobj.journal.Journal`), and reports what is durable.
`setCurrentTerm` stores a vote. Until it is compacted, an entry takes its payload and about 150 bytes of memory.

A violation of these invariants ends the process before anything is changed: entries have no gaps, and their terms never
fall; a committed entry is never removed; a term or a vote is never taken back.

The commit index that is read back is at most the durable index (hazard 5), and at least that of the last but one voter
change (hazard 17).

Threads: the Raft thread only.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, overload

from garbagetruck.cluster.raft.errors import LogDiverged
from garbagetruck.cluster.raft.journal.format import ENTRY, LogTuple, Metadata, Record, RecordKind
from garbagetruck.cluster.raft.journal.recovery import missing_entries, recover
from garbagetruck.cluster.raft.journal.writer import JournalWriter, Site
from garbagetruck.cluster.raft.wire import MEMBERSHIP

_MEMBERSHIP = bytes([MEMBERSHIP])


class Journal:
    """Call `open`, then `writer.start`, and at the end `close`. Only `open` reads the disk."""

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
        """Term of the entry before the first; needed when there is none."""
        self._metadata = Metadata()
        self._stored_commit_index = 0
        self._metadata_number = self._term_and_vote_number = 0
        self._durable_index = 0
        self._undurable: deque[tuple[int, int]] = deque()
        """(number of the record, index) of entries that are not durable yet."""
        self._callbacks: deque[tuple[int, Callable[[], None]]] = deque()
        self._seen_durable = 0
        self._changes: list[int] = []
        """Indexes of the entries that change the voters, as far as the log goes back."""
        self._is_open = False
        self._putting_back: deque[LogTuple] | None = None
        """The entries that pysyncobj will add again while it loads a snapshot (`expect_reload`)."""
        self.payload_bytes = 0
        """The total size of all entries added after the start-up snapshot. It never falls."""

    # -- Opening and closing -------------------------------------------------------------------------------------------

    def open(self, *, snapshot_index: int = 0, keep_from: int | None = None) -> None:
        """Read the journal, or create it. With a durable snapshot at `snapshot_index`, call `align` next.

        Entries from `keep_from` on are held in memory, by default from the one before the snapshot's last. Raises
        StorageRefused and DiskFailed.
        """
        replay, segments = recover(self._site, keep_from=max(1, snapshot_index - 1) if keep_from is None else keep_from)
        tip = replay.tip
        # Without the snapshot's last entry, `align` would take it for a log that ends before the snapshot.
        if replay.first_index > max(1, snapshot_index):
            segments.close()
            raise missing_entries(self._site.folder, replay.first_index, snapshot_index)
        self._entries, self._next_index = replay.entries, tip.next_index
        self.payload_bytes = sum(len(command) for command, index, _ in replay.entries if index > snapshot_index)
        self._previous_term = replay.base_term
        self._changes = [index for command, index, _ in replay.entries if command[:1] == _MEMBERSHIP]
        self._metadata = tip.metadata.with_proven_commit(self._changes)
        self._stored_commit_index = tip.metadata.commit_index
        self._durable_index = tip.next_index - 1
        self.writer = JournalWriter(segments, on_progress=self._on_progress)
        self._is_open = True

    def align(self, previous: LogTuple, last: LogTuple, *, keep_from: int | None = None) -> None:
        """Make the log begin with the last two entries of a durable snapshot (hazard 2), or earlier at `keep_from`.

        Entries after `last` stay, because they may have been acknowledged. A log without `last` is replaced by
        `previous` and `last`. Their commands do not matter, since the snapshot has their effect. After an interruption,
        the next start aligns the log again.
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
            # This term was never durable here, so no vote was sent in it.
            self._put_metadata(Metadata(term, None, commit_index))
        else:
            self.setRaftCommitIndex(commit_index)
        self.writer.put(Record(int(RecordKind.RESET), index - 1, 0))
        self._entries, self._next_index, self._previous_term = [], index - 1, 0
        self._changes.clear()
        self._undurable.clear()
        self.add(*previous)
        self.add(*last)
        self._undurable.clear()
        self._durable_index = index  # in the snapshot
        self.writer.delete_below(index - 1)

    def expect_reload(self, previous: LogTuple, last: LogTuple) -> None:
        """Ignore the `clear` and the two calls of `add` with which pysyncobj is about to load a snapshot.

        The log is already aligned to that snapshot, and the entries around these two must stay.
        """
        assert (self.term_at(previous[1]), self.term_at(last[1])) == (previous[2], last[2])
        self._putting_back = deque((previous, last))

    def close(self) -> None:
        """Store the commit index, sync everything, and close the files. Raises DiskFailed. Idempotent."""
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
        """Term of the entry at `index`; None when there is none."""
        at = index - (self._next_index - len(self._entries))
        return self._entries[at][2] if 0 <= at < len(self._entries) else None

    def changes_after(self, index: int) -> list[tuple[int, bytes]]:
        """(index, command) of the entries after `index` that change the voters."""
        changes = self._changes
        if not changes or changes[-1] <= index:
            return []
        return [(each, self.entry_at(each)[0]) for each in changes if each > index]

    def entry_at(self, index: int) -> LogTuple:
        """The entry at `index`, which the log holds."""
        return self._entries[index - (self._next_index - len(self._entries))]

    @property
    def size_bytes(self) -> int:
        """The journal's size on disk, without preallocated space."""
        return self.writer.size_bytes

    @property
    def is_space_low(self) -> bool:
        """Whether free space is below the alarm. It is measured every second; False before the first measurement."""
        free_bytes = self.writer.free_bytes
        return free_bytes is not None and free_bytes < self._free_bytes_alarm

    # -- Durability ----------------------------------------------------------------------------------------------------

    @property
    def durable_index(self) -> int:
        """The index up to which the current log survives a power loss. It falls when the log is truncated."""
        return self._durable_index

    @property
    def term_and_vote_durable(self) -> bool:
        return self._term_and_vote_number <= self._seen_durable

    @property
    def metadata_durable(self) -> bool:
        """Whether the last stored commit index is durable, too.

        Answers to a leader do not wait for this. The index is stored often, so a slow disk would silence a follower.
        """
        return self._metadata_number <= self._seen_durable

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Call `callback` once all earlier writes are durable; at once if they already are.

        Deferred callbacks run in order, outside pysyncobj, and not at all if the node ends first. They must check that
        their message is still valid, since the term may have changed.
        """
        if self._seen_durable >= self.writer.put_count:
            callback()
        else:
            self._callbacks.append((self.writer.put_count, callback))

    def advance(self) -> None:
        """Record the writer's progress, and run the callbacks that waited for it. Raises DiskFailed.

        Call it between pysyncobj's ticks, soon after each `on_progress`.
        """
        self.writer.raise_failure()
        self._seen_durable = durable = self.writer.durable
        while self._undurable and self._undurable[0][0] <= durable:
            self._durable_index = self._undurable.popleft()[1]
        while self._callbacks and self._callbacks[0][0] <= durable:
            self._callbacks.popleft()[1]()

    def wait_durable(self) -> None:
        """Block until everything is durable, as a lone voter must. Raises DiskFailed."""
        self.writer.wait_durable(self.writer.put_count)
        self.advance()

    # -- pysyncobj's journal -------------------------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        if self._putting_back is not None:
            expected = self._putting_back.popleft()
            assert (idx, term) == expected[1:], "pysyncobj loads another snapshot than expected"
            self._putting_back = self._putting_back or None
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
        """Remove the entries from position `entryFrom` on."""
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
        """Forget the entries before position `entryTo`, which a durable snapshot holds."""
        if not 0 < entryTo <= len(self._entries):
            return
        _, index, self._previous_term = self._entries[entryTo - 1]
        if index > self._metadata.commit_index:
            raise LogDiverged(f"entry {index} is not known to be committed, and would be compacted away")
        del self._entries[:entryTo]
        while self._changes and self._changes[0] <= index:
            del self._changes[0]
        self.writer.delete_below(index + 1)

    def clear(self) -> None:
        """Only a snapshot may take the place of the log, and comes with its last entries: see `align`."""
        if self._putting_back is not None:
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
        if term < former.term or (term == former.term and former.vote not in (None, votedForNodeId)):
            raise LogDiverged(
                f"a vote for {votedForNodeId} in term {term} contradicts one for {former.vote} in term {former.term}"
            )
        self._put_metadata(Metadata(term, votedForNodeId, former.commit_index))

    def getRaftCommitIndex(self) -> int:  # noqa: N802  # pysyncobj's name
        """Never past what is durable, and at least 1, which is in every log."""
        return max(1, min(self._metadata.commit_index, self._durable_index))

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803  # pysyncobj's names
        """Set it in memory. It is stored with the next term or within a second: the leader repeats it if it is lost."""
        if raftCommitIndex != self._metadata.commit_index:
            self._metadata = Metadata(self._metadata.term, self._metadata.vote, raftCommitIndex)

    def store_commit_index(self, *, even_if_same: bool = False) -> None:
        """Store the commit index now, so that a restart does not undo an applied voter change."""
        if even_if_same or self._metadata.commit_index != self._stored_commit_index:
            self._put_metadata(self._metadata)

    def onOneSecondTimer(self) -> None:  # noqa: N802  # pysyncobj's name
        self.store_commit_index()
        self.writer.measure_space()

    def flush(self) -> None:
        """Do nothing: the writer syncs by itself, and messages wait for it."""

    def _destroy(self) -> None:
        self.close()

    def _put_metadata(self, metadata: Metadata) -> None:
        self._metadata_number = self.writer.put(metadata.to_record())
        if (metadata.term, metadata.vote) != (self._metadata.term, self._metadata.vote):
            self._term_and_vote_number = self._metadata_number
        self._metadata = metadata
        self._stored_commit_index = metadata.commit_index
