"""The leader's clock for cluster time, which counts only the milliseconds in which the cluster is *available*.

    clock(now) = credited + min((now - credited_at) * (1 - drift), grant)

The leader regularly sends a *probe*, which takes the same path as a lease renewal and must be confirmed by a majority.
Each successful probe *credits* the clock: `credited` is set to the clock's current value. The clock may then advance by
at most the *grant* until the next credit. So the clock stops within one grant when renewals cannot get through, for
example without a majority, with a full queue, or while the process is paused.

The grant is normally one step (`clock.step`). Probes overlap, but their responses can still be a round trip apart. So
if every probe takes more than half a step, the grant grows to at most two steps.

Invariants (I7):
- Between any two reads, the clock advances by no more than the real time that passed, minus the assumed drift.
- The clock never goes back while this node leads.

Reads are truncated to whole milliseconds, so two reads may differ by almost a millisecond more than the real time
between them. Code that starts a period at one timestamp and ends it at another must allow the holder that millisecond.

This module does not deal with the event loop, the commit queue or the log. It starts no tasks and never waits.
"""

from collections import deque
from collections.abc import Callable

from garbagetruck.base.units import NS_PER_MS

PPM = 1_000_000
LATE_STEPS = 4
"""The number of `clock.step` intervals after which a probe is late.

Such a delay indicates a stall or an overload rather than network latency, so cluster time must not count all of it.
"""
RECENT_PROBES = 8
"""How many of the leader's recent probes are used to estimate the round-trip time."""


class NotLeadingError(AssertionError):
    """The cluster clock was used while this node is not the leader, which is a bug in the caller."""


class ClusterClock:
    """The clock that advances cluster time while this node is the leader. It runs on the node's main loop.

    `monotonic_ns` is read again on every call, because a cached value could date from before a pause of the process.
    `step_ms` is how far the clock may advance after each successful probe. `drift_ppm` is how much too fast this
    machine's hardware clock may run, in parts per million.
    """

    def __init__(self, *, monotonic_ns: Callable[[], int], step_ms: int, drift_ppm: int) -> None:
        assert step_ms > 0
        assert 0 <= drift_ppm < PPM
        self._monotonic_ns = monotonic_ns
        self._step_ns = step_ms * NS_PER_MS
        self._rate_ppm = PPM - drift_ppm
        self._leading = False
        self._credited_ns = 0
        self._credited_at_ns = 0
        self._proved_at_ns = 0
        """When the leader sent its last successful probe.

        The response's arrival time would not prove leadership, because this process may have been paused in between.
        """
        self._recent_round_trips_ns = deque([0], maxlen=RECENT_PROBES)
        """The round-trip times of the leader's latest tests that renewals get through. A late test counts as 0."""
        self._grant_ns = self._step_ns

    @property
    def leading(self) -> bool:
        return self._leading

    @property
    def round_trip_ns(self) -> int:
        """The shortest round-trip time of the recent probes, at most `clock.step`."""
        return min(*self._recent_round_trips_ns, self._step_ns)

    def start_at(self, clock_ms: int) -> None:
        """Start the clock at `clock_ms`: the state machine's time after `EnterEpoch`, this leader's first log entry."""
        assert not self._leading, "the clock of the previous epoch must have been stopped"
        self._leading = True
        self._credited_ns = clock_ms * NS_PER_MS
        self._credited_at_ns = self._proved_at_ns = self._monotonic_ns()
        self._recent_round_trips_ns.append(0)
        self._grant_ns = self._step_ns

    def stop(self) -> None:
        """Stop the clock, because this node no longer leads. This is idempotent."""
        self._leading = False

    def now_ms(self) -> int:
        """Return the current cluster time in whole milliseconds. Raise `NotLeadingError` if this node does not lead."""
        return self._now_ns(self._monotonic_ns()) // NS_PER_MS

    def is_waiting_for_probe(self) -> bool:
        """Return True if the clock is stopped until the next probe succeeds.

        Each probe lets the clock advance only so far. Raise `NotLeadingError` if this node does not lead.
        """
        now_ns = self._monotonic_ns()
        return self._now_ns(now_ns) >= self._credited_ns + self._grant_ns

    def time_since_last_probe_ms(self) -> int:
        """Return the milliseconds since the leader sent its last recorded probe.

        If there is none yet, count from `start_at`. Raise `NotLeadingError` if this node does not lead.
        """
        now_ns = self._monotonic_ns()
        self._now_ns(now_ns)  # this raises if the node does not lead
        return (now_ns - self._proved_at_ns) // NS_PER_MS

    def record_probe(self, sent_ns: int) -> bool:
        """Record a successful probe, which lets the clock advance further.

        `sent_ns` is when the probe was sent. Return False, and change nothing, if the probe is outdated. It is outdated
        if a probe that was sent later has already been recorded. A late probe (see `LATE_STEPS`) is also outdated if
        another probe was recorded while it was in flight. Raise `NotLeadingError` if this node does not lead.
        """
        now_ns = self._monotonic_ns()
        clock_ns = self._now_ns(now_ns)
        is_late = now_ns - sent_ns > LATE_STEPS * self._step_ns
        earliest_valid_ns = self._credited_at_ns if is_late else self._proved_at_ns
        if sent_ns < earliest_valid_ns:
            return False
        self._recent_round_trips_ns.append(0 if is_late else now_ns - sent_ns)
        self._grant_ns = max(self._step_ns, 2 * self.round_trip_ns)
        self._credited_ns = clock_ns
        self._credited_at_ns = now_ns
        self._proved_at_ns = sent_ns
        return True

    def _now_ns(self, now_ns: int) -> int:
        if not self._leading:
            raise NotLeadingError("the cluster clock was used while this node does not lead")
        elapsed_ns = (now_ns - self._credited_at_ns) * self._rate_ppm // PPM
        return self._credited_ns + min(elapsed_ns, self._grant_ns)
