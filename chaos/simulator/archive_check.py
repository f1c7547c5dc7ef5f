"""Checks the storage: restores from it now and then with the product's code, as if every disk had been lost.

A restore must give exactly the state after the last archived entry or the latest snapshot, so only unarchived entries
are lost. The new incarnation must delete nothing by itself (I9; `restore_check`). Each archived entry must match the
committed log (I3), even if a deposed leader wrote it. Long after the last fault, everything must be archived.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import KW_ONLY, dataclass

from garbagetruck.chaos.simulator.history_check import HistoryCheck
from garbagetruck.chaos.simulator.remote_storage import at_once
from garbagetruck.chaos.simulator.restore_check import FOUNDER, RestoreCheck
from garbagetruck.cluster.backup.recovery.errors import NothingToRestore
from garbagetruck.cluster.backup.recovery.restore import first_snapshot_pieces
from garbagetruck.cluster.backup.recovery.sources import Point, StoredSource, plan, read
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import INCARNATION_MAX, Succession
from garbagetruck.cluster.machine.queries import Queries
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.replication.machine_snapshots import framed
from garbagetruck.storage.memory import MemoryStorage
from garbagetruck.storage.records import ArchivedEntry

NOW = Point()


@dataclass(eq=False)
class ArchiveCheck:
    """Compares the storage with what the nodes applied.

    `known` returns the highest reported applied index, `payload_at` the entry at an index, and `digest_behind` the
    nodes' digest after it, or None.
    """

    storage: MemoryStorage
    _: KW_ONLY
    known: Callable[[], int]
    payload_at: Callable[[int], bytes | None]
    digest_behind: Callable[[int], int | None]
    fail: Callable[[str], None]

    def __post_init__(self) -> None:
        self._incarnation, self._compared = 1, 0
        """The entries of this incarnation were compared up to there."""
        self.history = HistoryCheck(self.storage.history, self.fail)
        self.restores = 0
        self.archived_index = 0

    def look(self) -> None:
        """Restore from what is there at this moment."""
        self._compare_entries()
        source = source_of(self.storage)
        if source is None or source.incarnation != self._incarnation:
            return
        self.restores += 1
        furthest = max(source.archive_last_index, source.snapshot.header.index if source.snapshot is not None else 0)
        if source.last_index != furthest:
            self.fail(f"I2: a restore gets to {source.last_index}, and the storage reaches {furthest}")
        state, succession = self._make(source)
        known = self.digest_behind(source.last_index)
        found = Queries(state).digest()
        if known is not None and known != found:
            self.fail(f"I3: a restore gives another state behind {source.last_index} than the nodes had")
        RestoreCheck(state, succession, self.fail).judge()

    def began_again(self, incarnation: int, index: int) -> None:
        """The cluster was restored, and its log goes on after `index`."""
        self._incarnation = incarnation
        self._compared = index
        self.archived_index = 0
        self.history.began_again(incarnation)

    def has_all_up_to(self, index: int) -> bool:
        """Whether all entries up to there are archived, and covered by the history."""
        self._compare_entries()
        return min(self.archived_index, self.history.recorded_index) >= index

    def judge_end(self, known: int) -> None:
        """Check the storage long after the last fault. Entries up to `known` were applied a while ago."""
        self.look()
        if self.archived_index < known:
            self.fail(f"I4: of {known} entries {self.archived_index} are archived, long after the last fault")

    def _make(self, source: StoredSource) -> tuple[State, Succession]:
        """Rebuild the state as a restoring node would, and check the incarnation that follows."""
        wanted = Succession(source.incarnation + 1, (FOUNDER,), "the depot", "5f0c" * 8)
        state, succession = restoring.read_without_succession(framed(pieces_of(self.storage, source, wanted)))
        assert succession is not None, "it is told by what it is made of"
        return state, succession

    def _compare_entries(self) -> None:
        for span in at_once(self.storage.archive.spans(self._incarnation)):
            last_index = min(span.last_index, self.known())
            for index in range(max(span.first_index, self._compared + 1), last_index + 1):
                entry = at_once(_first(self.storage.archive.read(self._incarnation, index, index)))
                if entry.payload != (self.payload_at(index) or b""):
                    self.fail(f"I3: entry {index} is archived with another payload than the nodes applied")
            self._compared = max(self._compared, last_index)
            self.archived_index = max(self.archived_index, span.last_index)


def source_of(storage: MemoryStorage, before: int = INCARNATION_MAX) -> StoredSource | None:
    """What a restore finds of the incarnations before that one."""
    reserved = [each for each in at_once(storage.incarnations.reserved()) if each.incarnation.number < before]
    if not reserved:
        return None
    try:
        found = at_once(plan(storage, reserved, NOW))
        return at_once(read(storage, found, NOW, location="memory", skips={}, level=LEVEL_NEWEST))
    except NothingToRestore:
        return None


def pieces_of(storage: MemoryStorage, source: StoredSource, succession: Succession) -> list[bytes]:
    """The first snapshot of the next incarnation."""
    return at_once(_all(first_snapshot_pieces(storage, source, succession, index=source.last_index + 1, skips={})))


async def _all(pieces: AsyncIterator[bytes]) -> list[bytes]:
    return [each async for each in pieces]


async def _first(entries: AsyncIterator[ArchivedEntry]) -> ArchivedEntry:
    return await anext(entries)
