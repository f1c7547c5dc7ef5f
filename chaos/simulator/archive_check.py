"""Checks the backup storage by periodically restoring from it with the product's code, as if every disk had been lost.

- A restore must yield exactly the state after the last archived entry or the latest snapshot, so that only unarchived
  entries are lost.
- The restored cluster must delete nothing until an operator allows it (I9; see `restore_check`).
- Each archived entry must match the committed log (I3), even if the node that wrote it was no longer the leader.
- Once the last fault is long past, every entry must be in the archive.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import KW_ONLY, dataclass

from garbagetruck.chaos.simulator.history_check import HistoryCheck
from garbagetruck.chaos.simulator.remote_storage import run_without_loop
from garbagetruck.chaos.simulator.restore_check import FOUNDER, RestoreCheck
from garbagetruck.cluster.backup.recovery.errors import NothingToRestore
from garbagetruck.cluster.backup.recovery.restore import stream_restored_snapshot
from garbagetruck.cluster.backup.recovery.sources import Point, StoredSource, make_restore_plan, read_stored_source
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import INCARNATION_MAX, Succession
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.replication.machine_snapshots import reassemble_chunks
from garbagetruck.storage.memory import MemoryStorage
from garbagetruck.storage.records import ArchivedEntry

NOW = Point()
"""The restore point that selects the latest state in the storage."""


@dataclass(eq=False)
class ArchiveCheck:
    """Compares the backup storage with the entries that the nodes have applied.

    `known` returns the highest index that any node has applied. `payload_at` returns the payload of the entry at an
    index. `digest_after` returns the digest of the nodes' state after that entry, or None if it is unknown.
    """

    storage: MemoryStorage
    _: KW_ONLY
    known: Callable[[], int]
    payload_at: Callable[[int], bytes | None]
    digest_after: Callable[[int], int | None]
    fail: Callable[[str], None]

    def __post_init__(self) -> None:
        self._incarnation = 1
        self._compared = 0
        """The index of the last archived entry that has been compared with the committed log.

        After a restore, this is an index in the restored cluster's log.
        """
        self.history = HistoryCheck(self.storage.history, self.fail)
        self.restores = 0
        self.archived_index = 0

    def check_restore(self) -> None:
        """Restore from the storage's current content, and check the resulting state."""
        self._compare_entries()
        source = find_restore_source(self.storage)
        if source is None or source.incarnation != self._incarnation:
            return
        self.restores += 1
        snapshot_index = source.snapshot.header.index if source.snapshot is not None else 0
        furthest = max(source.archive_last_index, snapshot_index)
        if source.last_index != furthest:
            self.fail(f"I2: a restore ends at entry {source.last_index}, but the storage has entries up to {furthest}")
        state, succession = self._rebuild_state(source)
        known = self.digest_after(source.last_index)
        found = Queries(state).digest()
        if known is not None and known != found:
            self.fail(f"I3: the restored state differs from the nodes' state after entry {source.last_index}")
        RestoreCheck(state, succession, self.fail).run()

    def on_cluster_restored(self, incarnation: int, index: int) -> None:
        """Record that the cluster was restored from a backup.

        `incarnation` is the number that the restore gave the cluster. The new log continues after `index`.
        """
        self._incarnation = incarnation
        self._compared = index
        self.archived_index = 0
        self.history.on_cluster_restored(incarnation)

    def is_backup_complete_up_to(self, index: int) -> bool:
        """Return True if both the log archive and the stored history of cleanups are complete up to `index`."""
        self._compare_entries()
        return min(self.archived_index, self.history.recorded_index) >= index

    def check_at_end(self, known: int) -> None:
        """Check at the end of a run that a restore works, and that all entries up to the index `known` are archived."""
        self.check_restore()
        if self.archived_index < known:
            self.fail(f"I4: {self.archived_index} of {known} entries are archived, long after the last fault")

    def _rebuild_state(self, source: StoredSource) -> tuple[State, Succession]:
        """Rebuild the state from the backup, as a restore would.

        Return the state, and the record that describes the restored cluster.
        """
        wanted = Succession(source.incarnation + 1, (FOUNDER,), "the depot", "5f0c" * 8)
        state, succession = restoring.read_without_finishing_restore(
            reassemble_chunks(build_restored_snapshot(self.storage, source, wanted))
        )
        assert succession is not None, "a restored snapshot must contain a Succession record"
        return state, succession

    def _compare_entries(self) -> None:
        """Compare the newly archived entries with those that the nodes applied, and update `archived_index`."""
        for span in run_without_loop(self.storage.archive.spans(self._incarnation)):
            last_index = min(span.last_index, self.known())
            for index in range(max(span.first_index, self._compared + 1), last_index + 1):
                entry = run_without_loop(_first_entry(self.storage.archive.read(self._incarnation, index, index)))
                if entry.payload != (self.payload_at(index) or b""):
                    self.fail(f"I3: entry {index} in the archive differs from the entry that the nodes applied")
            self._compared = max(self._compared, last_index)
            self.archived_index = max(self.archived_index, span.last_index)


def find_restore_source(storage: MemoryStorage, before: int = INCARNATION_MAX) -> StoredSource | None:
    """Return the backup that a restore would choose, or None if there is none.

    Each restore gives the cluster a higher incarnation number. Only backups with a number below `before` are
    considered.
    """
    reserved = [
        each for each in run_without_loop(storage.incarnations.list_reservations()) if each.incarnation.number < before
    ]
    if not reserved:
        return None
    try:
        found = run_without_loop(make_restore_plan(storage, reserved, NOW))
        return run_without_loop(
            read_stored_source(storage, found, NOW, location="memory", skips={}, level=LEVEL_NEWEST)
        )
    except NothingToRestore:
        return None


def build_restored_snapshot(storage: MemoryStorage, source: StoredSource, succession: Succession) -> list[bytes]:
    """Build the snapshot with which a restored cluster starts, and return its chunks."""
    return run_without_loop(
        _collect_snapshot_chunks(
            stream_restored_snapshot(storage, source, succession, index=source.last_index + 1, skips={})
        )
    )


async def _collect_snapshot_chunks(pieces: AsyncIterator[bytes]) -> list[bytes]:
    return [each async for each in pieces]


async def _first_entry(entries: AsyncIterator[ArchivedEntry]) -> ArchivedEntry:
    return await anext(entries)
