"""The undo window of a file that has lost its row, and the two searches that it needs. This module is pure.

Every search covers all such files, so one time says for all of them when they were last searched for.
"""

from dataclasses import dataclass

from garbagetruck.survey.rounds.orders import Policy
from garbagetruck.survey.rounds.record import Entry

SEARCHES_NEEDED = 2


@dataclass(frozen=True, slots=True)
class Windows:
    policy: Policy
    searched_ms: int | None
    """When the latest search began."""

    @property
    def may_search_ms(self) -> int:
        return 0 if self.searched_ms is None else self.searched_ms + self.policy.search_every_ms

    def is_over(self, entry: Entry) -> bool:
        """Return True if the file was not found by two searches, of which the last began after its window."""
        has_searches = entry.searches >= SEARCHES_NEEDED and self.searched_ms is not None
        return has_searches and (self.searched_ms or 0) >= self._find_end_ms(entry)

    def find_next_search_ms(self, entry: Entry) -> int:
        """Return when the file needs a search. One whose window is over needs them for as long as it exists."""
        return max(self.may_search_ms, self._find_end_ms(entry) if entry.searches else 0)

    def estimate_going_ms(self, entry: Entry) -> int:
        if self.is_over(entry):
            return self.searched_ms or 0
        search_ms = self.find_next_search_ms(entry)
        if entry.searches:
            return search_ms
        return max(max(search_ms, entry.missed_ms) + self.policy.search_every_ms, self._find_end_ms(entry))

    def _find_end_ms(self, entry: Entry) -> int:
        return entry.missed_ms + self.policy.undo_window_ms
