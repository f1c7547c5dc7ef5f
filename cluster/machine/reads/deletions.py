"""The lists of finished cleanups."""

from collections.abc import Callable, Iterator

from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.reads.pages import Page
from garbagetruck.cluster.machine.records import Event, Tombstone
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.cluster.machine.state.reader import StateReader


class DeletionQueries(StateReader):
    """Reads the record of deletions, which has the latest finished cleanups."""

    def deletions(self, matches: Callable[[Tombstone], bool], after: int, limit: int) -> Page[Tombstone]:
        """Return a page of all namespaces' records of finished cleanups that satisfy `matches`, oldest first."""
        record = self._state.deletions
        return pages.build_page(
            record.after(after), lambda key: record[key] if matches(record[key]) else None, after, limit
        )

    def list_latest_deletions(self, namespace: str) -> Iterator[Tombstone]:
        """Iterate over the namespace's finished cleanups in the record of deletions, the latest first."""
        return (each for each in reversed(self._state.deletions.rows.values()) if each.namespace == namespace)

    def deletions_of_target(self, namespace: str, target: str) -> list[Tombstone]:
        """Return the namespace's finished cleanups of this target or of a folder above it, the latest first.

        This scans the whole record of deletions.
        """
        targets = {target, *parent_paths(target)}
        record = self._state.deletions.values()
        found = [each for each in record if each.namespace == namespace and each.cleanup.target in targets]
        return sorted(found, key=lambda each: each.number, reverse=True)

    def cleanup_target_of_event(self, event: Event) -> str:
        """Return the target of the cleanup whose end this event reports, or "" if that cleanup is not on record."""
        cleaned = self._state.deletions.get(event.index)
        return "" if cleaned is None else cleaned.cleanup.target

    @property
    def deletions_since_ms(self) -> int:
        """When the oldest cleanup that `deletions` can still list ended, or 0 if there is none."""
        oldest = self._state.deletions.first()
        return 0 if oldest is None else oldest[1].cleaned_ms
