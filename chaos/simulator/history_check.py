"""Checks the history: each ending that the nodes applied is there once, or within a stated gap, and nothing else is."""

from collections import Counter
from collections.abc import Callable, Sequence

from garbagetruck.chaos.simulator.remote_storage import at_once
from garbagetruck.cluster.backup.archiving.recorder import PUT_BACK
from garbagetruck.cluster.machine.endings import Ending
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.storage.history import Extent, HistoryRow, Search
from garbagetruck.storage.protocol import HistoryStorage


class HistoryCheck:
    """Hears of each entry once, and compares the storage with that."""

    def __init__(self, history: HistoryStorage, fail: Callable[[str], None]) -> None:
        self._history = history
        self._fail = fail
        self._endings: list[tuple[tuple[int, int], int, Ending]] = []
        """Each with its entry's incarnation and index, and its time of day."""
        self._incarnation = 1
        self._now_ms = 0
        self._clock_went_back = False

    @property
    def recorded_index(self) -> int:
        extent = at_once(self._history.extent())
        return extent.position.index if extent and extent.position.incarnation == self._incarnation else 0

    def applied(self, index: int, endings: Sequence[Ending], machine: Machine) -> None:
        now_ms = machine.time_of_day(machine.clock_ms)
        self._clock_went_back |= now_ms < self._now_ms
        self._now_ms = now_ms
        self._endings += [((self._incarnation, index), now_ms, each) for each in endings]

    def began_again(self, incarnation: int) -> None:
        """The cluster was restored. The history keeps its rows, and must state a gap for those that it lacks."""
        self._incarnation = incarnation

    def judge_end(self, known: int) -> None:
        """Check the history long after the last fault. Entries up to `known` were applied a while ago."""
        extent = at_once(self._history.extent())
        if extent is None or self.recorded_index < known:
            self._fail(f"I4: the history covers {self.recorded_index} of {known} entries, long after the last fault")
            return
        if any(gap.reason == PUT_BACK for gap in extent.gaps):
            self._fail("I13: the history says that disks were put back, and none were")
        rows = Counter(map(_identity, self._rows()))
        for (incarnation, index), at_ms, ending in self._endings:
            if (incarnation, index) > (extent.position.incarnation, extent.position.index):
                break
            if rows[_identity(ending)]:
                rows[_identity(ending)] -= 1
            elif not self._is_excused(extent, at_ms):
                self._fail(f"I13: the history lacks {_identity(ending)} of entry {index}, and states no gap there")
        if surplus := sorted(rows.elements()):
            self._fail(f"I13: the history has these rows once more than they happened: {surplus}")

    def _is_excused(self, extent: Extent, at_ms: int) -> bool:
        """Once a clock went back, a gap's times no longer say which entries it covers."""
        if self._clock_went_back and extent.gaps:
            return True
        return at_ms <= extent.begins_at_ms or bool(extent.gaps_within(at_ms, at_ms))

    def _rows(self) -> list[HistoryRow]:
        page = at_once(self._history.search(Search()))
        rows = page.rows
        while page.next_after is not None:
            page = at_once(self._history.search(Search(), page.next_after))
            rows += page.rows
        return rows


def _identity(row: HistoryRow | Ending) -> tuple[str, str, int, int, str, str]:
    return row.namespace, row.resource, row.generation, row.step, row.target, str(row.outcome)
