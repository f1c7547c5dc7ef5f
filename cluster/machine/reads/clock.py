"""The queries about time."""

from garbagetruck.cluster.machine import backlog, keeping
from garbagetruck.cluster.machine.records import Event
from garbagetruck.cluster.machine.state import must_record_wall_clock_time, time_of_event, to_wall_clock_ms
from garbagetruck.cluster.machine.state.reader import StateReader


class ClockQueries(StateReader):
    """The questions about cluster time, the time of day, and the next sweep."""

    @property
    def clock_ms(self) -> int:
        return self._state.clock_ms

    def time_of_day(self, at_ms: int) -> int:
        """Convert a cluster time to Unix time in ms, or return 0 if it is unknown. No lease depends on the result.

        For a cluster time in the past, later calls return either the same Unix time or 0. `cleanup/root_watch.py`
        relies on that.
        """
        return to_wall_clock_ms(self._state, at_ms)

    def time_of_event(self, event: Event) -> int:
        """Return the Unix time in ms at which the event happened, or 0 if it is unknown. Use this only for display."""
        return time_of_event(self._state, event)

    def wall_clock_time_to_log_ms(self, at_ms: int, unix_ms: int) -> int:
        """Return the wall-clock time to write into a log entry that has the cluster time `at_ms`.

        That is `unix_ms`, or 0 if the state machine can derive the wall-clock time by itself.
        """
        return unix_ms if must_record_wall_clock_time(self._state, at_ms, unix_ms) else 0

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which the next sweep should run.

        Return None if nothing is scheduled. The result may be too early, but is never too late. While due work is
        unfinished, the result is the current time.
        """
        if self._state.draining.rows or self._state.retimings.rows or keeping.has_sweep_work(self._state):
            return self._state.clock_ms
        return self._state.timers.earliest_ms()

    def has_sweep_backlog(self) -> bool:
        """Return True if the sweep has work that is due but not done yet, such as expiring leases."""
        return (
            backlog.has_backlog(self._state) or bool(self._state.retimings.rows) or keeping.has_sweep_work(self._state)
        )
