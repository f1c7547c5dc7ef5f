"""The queries of `targets`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Iterable, Mapping

from garbagetruck.cluster.machine.records import CleanupSpec, HandlerStores, Resource
from garbagetruck.cluster.machine.state.reader import StateReader
from garbagetruck.cluster.machine.targets import owners, standings
from garbagetruck.cluster.machine.targets.standings import Ownership, Standing


class TargetQueries(StateReader):
    """The questions about the owners of targets, and about stores."""

    def find_ownership(self, target: str) -> Ownership:
        """Return which resource owns this target, and whether the target is kept or is being deleted."""
        return standings.find_ownership(self._state, target)

    def overlapping_resources(self, target: str) -> list[Resource]:
        """Return the resources that own this target, a folder that contains it, or targets inside it.

        If there are owners inside the target, finding them scans all resources.
        """
        return owners.find_overlapping_owners(self._state, target)

    def classify_targets(self, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
        """Return for each cleanup whether its target is tracked, kept or untracked, considering all namespaces."""
        return standings.classify_targets(self._state, cleanups)

    def stores(self) -> Mapping[str, HandlerStores]:
        """Return the recorded stores of each handler that has been used.

        The result is valid until the next log entry.
        """
        return self._state.stores.rows
