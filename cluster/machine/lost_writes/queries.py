"""The queries of `lost_writes`, which `Machine` offers. Nothing here changes the state."""

from itertools import takewhile

from garbagetruck.cluster.machine.lost_writes import doubts, quarantine
from garbagetruck.cluster.machine.records import Resource, RootConflict
from garbagetruck.cluster.machine.state.reader import StateReader


class LostWriteQueries(StateReader):
    """The questions about restores, doubts, and roots that show lost writes."""

    @property
    def was_ever_restored(self) -> bool:
        """True if the cluster has been restored from a backup. A founding can have any incarnation, too."""
        return self._state.quarantine is not None

    @property
    def was_restored_recently(self) -> bool:
        return quarantine.is_restore_recent(self._state)

    @property
    def quarantine_left_ms(self) -> int | None:
        """The remaining time of the cluster-wide wait after a restore, or None if the cluster is not waiting."""
        return quarantine.wait_left_ms(self._state)

    def wait_left_ms(self, namespace: str) -> int | None:
        """Return the remaining time of a namespace's wait after a restore, or None if the namespace is not waiting."""
        return quarantine.wait_left_ms(self._state, namespace)

    def is_in_doubt(self, resource: Resource) -> bool:
        """Return True if a restore may have lost the record that this resource was made permanent.

        The cleanup of such a resource waits for an operator.
        """
        return doubts.is_in_doubt(self._state, resource)

    def count_in_doubt(self) -> dict[str, int]:
        """Return for each namespace how many resources are still in doubt."""
        return {name: len(self._state.in_doubt.get(name, ())) for name in self._state.doubts}

    @property
    def are_all_namespaces_in_doubt(self) -> bool:
        """True if the restored resources of every namespace are still in doubt."""
        state = self._state
        return sum(each.before_incarnation > 0 for each in state.doubts.values()) == len(state.namespaces)

    def root_conflict(self, root_id: str) -> RootConflict | None:
        return self._state.root_conflicts.get(root_id)

    def reused_roots(self) -> list[str]:
        """Return the roots in which an earlier cluster with the same id has run cleanups.

        Each root is given by its progress file.
        """
        return list(self._state.reused_roots)

    @property
    def founded_unix_ms(self) -> int:
        """The Unix time in ms at which this cluster was founded. A restore does not change this time.

        It is 0 if the cluster was founded by a version that did not record the time (before feature level 12).
        """
        for founding in self._state.founding_times.rows.values():
            return founding.unix_ms
        return 0

    def was_running_before(self, unix_ms: int) -> bool:
        """Return True if the cluster was already running before `unix_ms`, and has not been restored since.

        This is decided from the wall-clock times that the cluster has recorded.
        """
        since_restore = takewhile(lambda note: note.unix_ms > 0, reversed(self._state.time_notes))
        return any(note.unix_ms < unix_ms for note in since_restore)
