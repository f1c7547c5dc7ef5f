"""The queries of `keeping`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Iterable

from garbagetruck.cluster.machine.keeping import budget, lookups
from garbagetruck.cluster.machine.keeping.budget import KeepFacts
from garbagetruck.cluster.machine.records import CleanupSpec, Resource, Tombstone
from garbagetruck.cluster.machine.state.reader import StateReader


class KeepQueries(StateReader):
    """The questions about keeps."""

    def kept_by(self, resource: Resource | Tombstone) -> str:
        """Return the holder that made this resource permanent, or "".

        The holder is on record only while the resource still has a lease or a hold.
        """
        kept = self._state.kept.get((resource.namespace, resource.name))
        return "" if kept is None else kept.holder

    def is_name_kept(self, namespace: str, name: str) -> bool:
        """Return True if the cluster remembers that a resource of this name was kept."""
        return lookups.is_name_kept(self._state, namespace, name)

    def has_keeps_at(self, target: str) -> bool:
        """Return True if the target, or something within it, is kept, even if an erasure is about to end that."""
        return lookups.is_kept(self._state, target) or lookups.contains_kept(self._state, target)

    def namespaces_keeping(self, target: str) -> set[str]:
        """Return the namespaces that have kept this target, or a folder that contains it."""
        return lookups.namespaces_keeping(self._state, target)

    def find_name_of_keep(self, namespace: str, target: str) -> str:
        """Return the name under which this target was kept, or "" if it is unknown. This scans the recent events."""
        return lookups.find_name_of_keep(self._state, namespace, target)

    def find_keep_of_target_ms(self, namespace: str, target: str) -> int | None:
        """Return when the namespace last kept exactly this target, in whole seconds, or None."""
        return lookups.find_keep_of_target_ms(self._state, namespace, target)

    def find_keep_of_name_ms(self, namespace: str, name: str) -> int | None:
        """Return when a resource of this name was first kept, in whole seconds, or None."""
        return lookups.oldest_keep_of_name_ms(self._state, namespace, name)

    def select_targets_of_kept_name(self, namespace: str, name: str, guesses: Iterable[str]) -> list[str]:
        """Return the guessed targets that are kept under this name, or [] unless all of its targets are among them."""
        return lookups.select_targets_of_name(self._state, (namespace, name), guesses)

    def guess_cleanups_of_kept_name(self, namespace: str, name: str) -> tuple[CleanupSpec, ...]:
        """Return the cleanups with which this name was last kept, if that was recently. They may be out of date."""
        recent = self._state.recent_keeps.get((namespace, name))
        return () if recent is None else recent.cleanups

    def keeps_other_targets(self, resource: Resource) -> bool:
        """Return True if a target that is not one of the resource's is kept under its name."""
        return lookups.has_other_targets(self._state, resource)

    def get_keep_statistics(self) -> KeepFacts:
        """Return how many records of permanent targets there are, their memory use, and how far back they go."""
        return budget.get_statistics(self._state)
