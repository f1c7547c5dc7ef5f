"""Checks the storage: restores from it now and then with the product's code, as if every disk had been lost.

A restore must give exactly the state after the last archived entry or the latest snapshot, so only unarchived entries
are lost. The new incarnation must delete nothing by itself (I9; `restore_check`). Each archived entry must match the
committed log (I3), even if a deposed leader wrote it. Long after the last fault, everything must be archived.
"""

from collections.abc import AsyncIterator, Callable

from garbagetruck.chaos.simulator.history_check import HistoryCheck
from garbagetruck.chaos.simulator.remote_storage import at_once
from garbagetruck.chaos.simulator.restore_check import FOUNDER, RestoreCheck
from garbagetruck.cluster.backup.recovery.errors import NothingToRestore
from garbagetruck.cluster.backup.recovery.restore import first_snapshot_pieces
from garbagetruck.cluster.backup.recovery.sources import Point, StoredSource, plan, read
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import Succession
from garbagetruck.cluster.machine.queries import Queries
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.replication.machine_snapshots import framed
from garbagetruck.storage.memory import MemoryStorage
from garbagetruck.storage.records import ArchivedEntry

NOW = Point()


class ArchiveCheck:
    """Compares the storage with what the nodes applied.

    `known` returns the highest reported applied index, `payload_at` the entry at an index, and `digest_behind` the
    nodes' digest after it, or None.
    """

    def __init__(
        self,
        storage: MemoryStorage,
        *,
        known: Callable[[], int],
        payload_at: Callable[[int], bytes | None],
        digest_behind: Callable[[int], int | None],
        fail: Callable[[str], None],
    ) -> None:
        self._storage = storage
        self._known = known
        self._payload_at = payload_at
        self._digest_behind = digest_behind
        self._fail = fail
        self._compared: dict[int, int] = {}
        """By incarnation: entries up to there were compared."""
        self.history = HistoryCheck(storage.history, fail)
        self.restores = 0
        self.archived_index = 0

    def look(self) -> None:
        """Restore from what is there at this moment."""
        self._compare_entries()
        source = self._restore()
        if source is None:
            return
        self.restores += 1
        furthest = max(source.archive_last_index, source.snapshot.header.index if source.snapshot is not None else 0)
        if source.last_index != furthest:
            self._fail(f"I2: a restore gets to {source.last_index}, and the storage reaches {furthest}")
        state, succession = self._make(source)
        known, found = self._digest_behind(source.last_index), Queries(state).digest()
        if known is not None and known != found:
            self._fail(f"I3: a restore gives another state behind {source.last_index} than the nodes had")
        RestoreCheck(state, succession, self._fail).judge()

    def has_all_up_to(self, index: int) -> bool:
        """Whether all entries up to there are archived, and covered by the history."""
        self._compare_entries()
        return min(self.archived_index, self.history.recorded_index) >= index

    def judge_end(self, known: int) -> None:
        """Check the storage long after the last fault. Entries up to `known` were applied a while ago."""
        self.look()
        if self.archived_index < known:
            self._fail(f"I4: of {known} entries {self.archived_index} are archived, long after the last fault")

    def _restore(self) -> StoredSource | None:
        reserved = at_once(self._storage.incarnations.reserved())
        if not reserved:
            return None
        try:
            found = at_once(plan(self._storage, reserved, NOW))
            return at_once(read(self._storage, found, NOW, location="memory", skips={}, level=LEVEL_NEWEST))
        except NothingToRestore:
            return None

    def _make(self, source: StoredSource) -> tuple[State, Succession]:
        """Rebuild the state as a restoring node would, and check the incarnation that follows."""
        wanted = Succession(source.incarnation + 1, (FOUNDER,), "the depot", "5f0c" * 8)
        pieces = first_snapshot_pieces(self._storage, source, wanted, index=source.last_index + 1, skips={})
        state, succession = restoring.read_former(framed(at_once(_all(pieces))))
        assert succession is not None, "it is told by what it is made of"
        return state, succession

    def _compare_entries(self) -> None:
        for reservation in at_once(self._storage.incarnations.reserved()):
            number = reservation.incarnation.number
            for span in at_once(self._storage.archive.spans(number)):
                last_index = min(span.last_index, self._known())
                for index in range(max(span.first_index, self._compared.get(number, 0) + 1), last_index + 1):
                    self._compare(number, index)
                self._compared[number] = max(self._compared.get(number, 0), last_index)
                self.archived_index = max(self.archived_index, span.last_index)

    def _compare(self, incarnation: int, index: int) -> None:
        entry = at_once(_first(self._storage.archive.read(incarnation, index, index)))
        if entry.payload != (self._payload_at(index) or b""):
            self._fail(f"I3: entry {index} is archived with another payload than the nodes applied")


async def _all(pieces: AsyncIterator[bytes]) -> list[bytes]:
    return [each async for each in pieces]


async def _first(entries: AsyncIterator[ArchivedEntry]) -> ArchivedEntry:
    return await anext(entries)
