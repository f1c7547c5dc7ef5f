"""Checks the stored history of cleanups against the log entries that the nodes applied.

Each finished cleanup (an `Ending`) must appear exactly once, unless it falls into a gap that the history declares. The
history must contain nothing else.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from garbagetruck.chaos.simulator.remote_storage import run_without_loop
from garbagetruck.cluster.backup.archiving.recorder import PUT_BACK
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.endings import Ending
from garbagetruck.storage.history import Extent, HistoryRow, Search
from garbagetruck.storage.protocol import HistoryStorage


class HistoryCheck:
    """Collects the finished cleanups from each applied entry, and compares the stored history with them."""

    def __init__(self, history: HistoryStorage, fail: Callable[[str], None]) -> None:
        self._history = history
        self._fail = fail
        self._endings: list[tuple[tuple[int, int], int, Ending]] = []
        """The finished cleanups, each as (log position, wall-clock time in ms, details of the cleanup).

        A log position is (incarnation, log index). The incarnation number rises whenever the cluster is restored.
        """
        self._incarnation = 1
        self._now_ms = 0
        self._clock_went_back = False

    @property
    def recorded_index(self) -> int:
        """The log index up to which the history of cleanups has been written since the cluster's last restore, or 0."""
        extent = run_without_loop(self._history.extent())
        return extent.position.index if extent and extent.position.incarnation == self._incarnation else 0

    def record_endings(self, index: int, endings: Sequence[Ending], machine: Machine) -> None:
        """Record the cleanups that the entry at `index` finished. Call this once for each entry."""
        now_ms = machine.time_of_day(machine.clock_ms)
        self._clock_went_back |= now_ms < self._now_ms
        self._now_ms = now_ms
        self._endings += [((self._incarnation, index), now_ms, each) for each in endings]

    def on_cluster_restored(self, incarnation: int) -> None:
        """Record that the cluster was restored. The history must keep its rows, and declare a gap for missing ones."""
        self._incarnation = incarnation

    def check_at_end(self, known: int) -> None:
        """Check at the end of a run that the history is correct, and covers all entries up to the index `known`."""
        extent = run_without_loop(self._history.extent())
        if extent is None or self.recorded_index < known:
            self._fail(f"I4: the history covers {self.recorded_index} of {known} entries, long after the last fault")
            return
        if any(gap.reason == PUT_BACK for gap in extent.gaps):
            self._fail("I13: the history has a gap that it attributes to a rollback of the disks, but none happened")
        rows = Counter(map(_comparison_key, self._read_all_rows()))
        for (incarnation, index), at_ms, ending in self._endings:
            if (incarnation, index) > (extent.position.incarnation, extent.position.index):
                break
            if rows[_comparison_key(ending)]:
                rows[_comparison_key(ending)] -= 1
            elif not self._may_history_lack_row(extent, at_ms):
                self._fail(
                    f"I13: the history lacks {_comparison_key(ending)} of entry {index}, and states no gap there"
                )
        if surplus := sorted(rows.elements()):
            self._fail(f"I13: the history has surplus rows, which match no finished cleanup: {surplus}")

    def _may_history_lack_row(self, extent: Extent, at_ms: int) -> bool:
        """Return True if the stored history may lack a cleanup that finished at `at_ms`.

        That is allowed before the history begins, and within a period that the history declares as a gap. If the clock
        has ever gone backwards, the times are unreliable, so any declared gap is accepted.
        """
        if self._clock_went_back and extent.gaps:
            return True
        return at_ms <= extent.begins_at_ms or bool(extent.gaps_within(at_ms, at_ms))

    def _read_all_rows(self) -> list[HistoryRow]:
        """Return all rows of the stored history, fetching one page after another."""
        page = run_without_loop(self._history.search(Search()))
        rows = page.rows
        while page.next_after is not None:
            page = run_without_loop(self._history.search(Search(), page.next_after))
            rows += page.rows
        return rows


def _comparison_key(row: HistoryRow | Ending) -> tuple[str, str, int, int, str, str]:
    """Return the fields by which a history row is matched with a finished cleanup."""
    return row.namespace, row.resource, row.generation, row.step, row.target, str(row.outcome)
