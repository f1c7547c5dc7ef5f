"""The queries of `erasing`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Callable, Iterator

from garbagetruck.cluster.machine import erasure_marks, keeping
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.erasing import cancelling, checks
from garbagetruck.cluster.machine.records import EndedErasure, Erasure, RecentKeep, Resource
from garbagetruck.cluster.machine.records.operations import CancelErasure, EraseResource
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.state.reader import StateReader


class ErasureQueries(StateReader):
    """The questions about erasures, and about what one would do."""

    def erasure(self, resource: Resource) -> Erasure | None:
        """Return the erasure for which the resource is marked, if there is one."""
        return self._state.erasures.get(resource.key) if resource.erasure_id else None

    def ended_erasure(self, erasure_id: int) -> EndedErasure | None:
        """Return how this erasure has ended, or None if it still stands or is not known."""
        return self._state.ended_erasures.get(erasure_id)

    def list_erasures(self, namespace: str = "") -> Iterator[Erasure]:
        """Iterate over the erasures that stand, in one namespace or in all, oldest first."""
        return (each for each in self._state.erasures.values() if namespace in ("", each.namespace))

    def find_marked_owner(self, target: str) -> Resource | None:
        """Return the resource whose erasure will delete this target, or a folder around it."""
        return erasure_marks.find_marked_owner(self._state, target) if self._state.erasures.rows else None

    def leases_on(self, resource: Resource) -> tuple[str, ...]:
        """Return the ids of the resource's leases, including those that an erasure has set aside, oldest first."""
        return erasure_marks.list_leases(self._state, resource)

    def is_set_aside(self, lease_id: str) -> bool:
        """Return True if this lease is active, but an erasure of its resource does not wait for it."""
        lease = self._state.leases.get(lease_id) if self._state.erasures.rows else None
        return lease is not None and erasure_marks.is_set_aside(self._state, lease)

    def is_keep_being_erased(self, namespace: str, name: str) -> bool:
        """Return True if an erasure, of whatever resource, will delete something that was kept under this name."""
        fingerprints = self._state.erasures.kept_fingerprints
        return bool(fingerprints) and keeping.is_any_kept_under_name(self._state, (namespace, name), fingerprints)

    def list_recent_keeps(self, namespace: str) -> Iterator[RecentKeep]:
        """Iterate over the latest kept names of a namespace, with their cleanups. Some may be kept no longer."""
        return (each for each in self._state.recent_keeps.values() if each.namespace == namespace)

    def has_unlisted_keep(self, namespace: str, is_in_history: Callable[[int], bool]) -> bool:
        """Return True if a target is kept under a name that neither the recent keeps nor the history have.

        `is_in_history` says whether the history has every keep from a cluster time on.
        """
        return keeping.has_unlisted_keep(self._state, namespace, is_in_history)

    def check_erasure(self, operation: EraseResource) -> Refused | None:
        """Return the refusal that this valid operation would get now, or None."""
        return checks.check_erasure(self._state, operation)

    def check_cancellation(self, operation: CancelErasure) -> Refused | None:
        """Return the refusal that this valid operation would get now, or None."""
        return cancelling.check_cancellation(self._state, operation)

    def foresee_erasure(self, operation: EraseResource) -> list[Obstacle]:
        """Return what an erasure that `check_erasure` accepts would wait for, as far as the state knows."""
        return checks.foresee_obstacles(self._state, operation)
