"""Cluster time as the leader keeps it: milliseconds of *available* time.

    clock(now) = credited + min((now - credited_at) * (1 - drift), grant)

A credit moves `credited` up to the clock of that moment. It is earned by a probe that went the way of a renewal, and
came back with a majority's echo. So while renewals do not get through (no majority, a full queue, a stopped process)
the clock stops within one grant. A grant is one step. Probes overlap, but their answers can be a round trip apart, so
where every probe takes more than half a step, a grant is up to two.

Invariants (I7): between any two reads the clock advances by no more than the time that passed, less the drift
assumed; it never goes back while it leads. Reads are cut to whole milliseconds, so that two reads may differ by less
than one millisecond more than the time between them: code that grants a span from one stamp and ends it by another
leaves that millisecond to the holder.

Must not know: the loop, the queue, the log. It starts nothing and waits for nothing.
"""

from collections import deque
from collections.abc import Callable

from garbagetruck.base.units import NS_PER_MS

PPM = 1_000_000
LATE_STEPS = 4
"""A probe that takes longer shows a stall or an overload, not a distance. Cluster time must not keep up with that."""
RECENT_PROBES = 8


class NotLeadingError(AssertionError):
    """The clock was used while this node does not lead: a bug of the caller."""


class ClusterClock:
    """One node's cluster clock. Runs on the node's main loop.

    `monotonic_ns` is read afresh at every call: a cached time would be early after a pause (a stamp from before it).
    `step_ms` is what one credit grants; `drift_ppm` is how fast this machine's oscillator may be.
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
        """When the last successful probe was sent. Its arrival proves less: this process may have been paused."""
        self._recent_ns = deque([0], maxlen=RECENT_PROBES)
        """How long the latest probes took; 0 for a late one."""
        self._grant_ns = self._step_ns

    @property
    def leading(self) -> bool:
        return self._leading

    @property
    def round_trip_ns(self) -> int:
        """How long even the quickest of the latest probes took, up to one step."""
        return min(*self._recent_ns, self._step_ns)

    def lead(self, clock_ms: int) -> None:
        """Begin at `clock_ms`, the replicated clock when this leader's own epoch entry was applied."""
        assert not self._leading, "a clock leads one epoch at a time"
        self._leading = True
        self._credited_ns = clock_ms * NS_PER_MS
        self._credited_at_ns = self._proved_at_ns = self._monotonic_ns()
        self._recent_ns.append(0)
        self._grant_ns = self._step_ns

    def stop(self) -> None:
        """Stop leading. Idempotent."""
        self._leading = False

    def now_ms(self) -> int:
        """Cluster time now, in whole milliseconds. Raises `NotLeadingError`."""
        return self._now_ns(self._monotonic_ns()) // NS_PER_MS

    def out_of_credit(self) -> bool:
        """Whether the clock has used up its credit and waits for the next. Raises `NotLeadingError`."""
        now_ns = self._monotonic_ns()
        return self._now_ns(now_ns) >= self._credited_ns + self._grant_ns

    def uncredited_ms(self) -> int:
        """How long ago a majority last proved that this node leads, in milliseconds. Raises `NotLeadingError`."""
        now_ns = self._monotonic_ns()
        self._now_ns(now_ns)
        return (now_ns - self._proved_at_ns) // NS_PER_MS

    def credit(self, sent_ns: int) -> bool:
        """Credit a successful probe. `sent_ns` is the `monotonic_ns` at which it was sent.

        False, and nothing changes, when it was sent before the last credited probe, or is late and was sent before the
        last credit. Raises `NotLeadingError`.
        """
        now_ns = self._monotonic_ns()
        clock_ns = self._now_ns(now_ns)
        is_late = now_ns - sent_ns > LATE_STEPS * self._step_ns
        if sent_ns < (self._credited_at_ns if is_late else self._proved_at_ns):
            return False
        self._recent_ns.append(0 if is_late else now_ns - sent_ns)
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
