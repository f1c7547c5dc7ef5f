"""The queries of `keeping`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Iterable

from garbagetruck.cluster.machine.keeping import budget, lookups
from garbagetruck.cluster.machine.keeping.budget import KeepFacts
from garbagetruck.cluster.machine.records import CleanupSpec, RecentKeep, Resource, Tombstone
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

    def find_nearest_keep(self, namespace: str, target: str) -> str:
        """Return the target if the namespace has kept it, or else the closest folder around it that it has, or ""."""
        return lookups.find_nearest_keep(self._state, namespace, target)

    def find_recent_keep(self, namespace: str, target: str) -> RecentKeep | None:
        """Return the record of the target's last keep, if that was recent. This scans the later records."""
        return lookups.find_recent_keep(self._state, namespace, target)

    def list_recently_kept(self, namespace: str, name: str) -> tuple[CleanupSpec, ...]:
        """Return the cleanups with which this name was last kept, if that was recently. They may be out of date."""
        recent = self._state.recent_keeps.get((namespace, name))
        return () if recent is None else recent.cleanups

    def find_reader_of_keep(self, namespace: str, target: str) -> str:
        """Return the name of a resource without a cleanup whose holders are reading this kept target, or ""."""
        return lookups.find_reader_of_keep(self._state, namespace, target)

    def is_kept_under_name(self, namespace: str, name: str, target: str) -> bool:
        """Return True if exactly this target is kept, under this name."""
        return lookups.is_kept_under_name(self._state, (namespace, name), target)

    def keeps_other_targets(self, namespace: str, name: str, targets: Iterable[str]) -> bool:
        """Return True if a target that is not one of these is kept under the name."""
        return lookups.has_other_targets(self._state, (namespace, name), targets)

    def get_keep_statistics(self) -> KeepFacts:
        """Return how many records of permanent targets there are, their memory use, and how far back they go."""
        return budget.get_statistics(self._state)
