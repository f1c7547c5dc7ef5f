"""The queries of `holders`, which `Machine` offers. Nothing here changes the state."""

from garbagetruck.cluster.machine.holders import brakes, lockouts, overdue, streams, witnesses
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.records.operations import NoteRefusal
from garbagetruck.cluster.machine.state.reader import StateReader


class HolderQueries(StateReader):
    """The questions about silent sessions, streams, lockouts and witnesses."""

    def silent_sessions(self) -> list[overdue.Silence]:
        """Return the silent sessions that the cluster is still waiting for, the longest silent first."""
        return overdue.list_silences(self._state)

    def count_cut_off_holders(self) -> dict[str, int]:
        """Return how many holders seem to be cut off from the cluster, by namespace, and under "" for all namespaces.

        The count from an engaged brake takes precedence over the count from `count_holders_silent_together`.
        """
        return self.count_holders_silent_together() | brakes.count_disconnected_holders(self._state)

    def count_holders_silent_together(self) -> dict[str, int]:
        """Return, by namespace, how many holders went silent together, if that suggests a network failure.

        The key "" has the count for the whole cluster, which may include the same holders again. A holder that still
        has an open stream to a node is not cut off from the network, so it is not counted.
        """
        unreachable = (self._state.overdue[each.session_id] for each in self.silent_sessions() if not each.has_stream)
        return brakes.count_silent_by_scope(self._state, unreachable)

    def last_session_renewal_ms(self, session_id: str) -> int | None:
        """Return when the session's holder last renewed it, or None if the session is not open."""
        session = self._state.sessions.get(session_id)
        return None if session is None else self._state.last_heartbeat_ms(session)

    def stream_due_in_ms(self, session_id: str, clock_ms: int) -> int | None:
        """Return the time until the session should next be renewed through its open stream.

        Return None if the session is not open.
        """
        session = self._state.sessions.get(session_id)
        return None if session is None else overdue.stream_renewal_due_in_ms(self._state, session, clock_ms)

    def stream_close_changes_state(self, session_id: str, stream_id: str) -> bool:
        """Return True if recording this stream's close would change the state, by showing that its holder exited."""
        return streams.should_record_close(self._state, session_id, stream_id)

    def latest_stream_id(self, session_id: str) -> str:
        """Return the id of the stream that the session opened last, or "" if the session has never had a stream."""
        stream = self._state.streams.get(session_id)
        return "" if stream is None else stream.stream_id

    def refusal_changes_state(self, refusal: NoteRefusal) -> bool:
        """Return True if recording this refused call would change the state. Otherwise it needs no log entry."""
        return lockouts.would_refusal_change_state(self._state, refusal)

    def long_locked_orphans(self) -> list[Resource]:
        """Return the orphans whose target is still locked long after their last lease ended, the oldest first."""
        return witnesses.find_long_locked_orphans(self._state)

    def required_unchanged_ms(self, resource: Resource) -> int | None:
        """Return how long a due resource's target must have been unmodified before it may be deleted: see `witnesses`.

        0 means that only the target's lock is checked, and None that nothing is checked.
        """
        return witnesses.required_unchanged_ms(self._state, resource)

    def orphaned_for_ms(self, resource: Resource) -> int:
        """Return how long ago a temporary resource's last lease ended.

        The handler uses the result to check whether the target was written to after that. Return 0 if no such check is
        needed: see `witnesses`.
        """
        return witnesses.orphaned_for_ms(self._state, resource)
