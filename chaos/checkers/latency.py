"""Measures the latency of acquires, and compares it between two periods while allowing for the machine's noise.

An acquire that failed is included, with the time that it took to fail. Refused and unfinished acquires are left out.
"""

from dataclasses import dataclass

from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NS_PER_MS

SAMPLES_MIN = 20
"""The fewest acquires that a time span needs for a meaningful comparison."""
BUSY_MS_MAX = 300.0
"""The highest acceptable p99 latency without a fault. Above it, the machine is too busy to show a fault's effect."""
NOISE_FACTOR = 2.0
"""The factor by which latency under a fault may exceed the latency without it. `NOISE_MS` is tolerated on top."""
NOISE_MS = {50: 10.0, 99: 400.0}
"""The extra latency that is tolerated as noise, by percentile.

A call that waited for a slowed PostgreSQL would take at least half a second longer, and so would still be noticed.
"""


@dataclass(frozen=True, slots=True)
class Latency:
    """The latency of the acquires in one time span."""

    samples: int
    failed: int
    p50_ms: float
    p99_ms: float

    @property
    def summary(self) -> str:
        """The quantiles and the number of samples, formatted for a report."""
        failed = f", of which {self.failed} failed" if self.failed else ""
        return f"p50 {self.p50_ms:.1f} ms, p99 {self.p99_ms:.1f} ms of {self.samples}{failed}"

    @property
    def is_usable_baseline(self) -> bool:
        """True if the span has enough samples, no failures and a low p99, so that it can serve as a baseline."""
        return self.samples >= SAMPLES_MIN and not self.failed and self.p99_ms <= BUSY_MS_MAX

    def is_within_noise_of(self, *baselines: Latency) -> bool:
        """Return True if p50 and p99 are at most twice those of the slowest baseline, plus `NOISE_MS`.

        Return False if this span or a baseline has too few samples.
        """
        if any(each.samples < SAMPLES_MIN for each in (self, *baselines)):
            return False
        p50_ms_max = NOISE_FACTOR * max(each.p50_ms for each in baselines) + NOISE_MS[50]
        p99_ms_max = NOISE_FACTOR * max(each.p99_ms for each in baselines) + NOISE_MS[99]
        return self.p50_ms <= p50_ms_max and self.p99_ms <= p99_ms_max


def measure_latency(history: History, from_ns: int, to_ns: int) -> Latency:
    """Measure the latency of the acquires that began and ended between `from_ns` and `to_ns`."""
    finished = [
        each
        for each in history.records_of(Attempt)
        if each.verb is Verb.ACQUIRE and from_ns <= each.sent_ns and each.ended_ns <= to_ns
    ]
    counted = [each for each in finished if each.outcome is not Outcome.REFUSED]
    took_ms = sorted((each.ended_ns - each.sent_ns) / NS_PER_MS for each in counted)
    return Latency(
        samples=len(took_ms),
        failed=sum(not each.ok for each in counted),
        p50_ms=_compute_percentile(took_ms, 50),
        p99_ms=_compute_percentile(took_ms, 99),
    )


def _compute_percentile(ascending: list[float], percent: int) -> float:
    """Return a percentile of the sorted samples, or 0 if there are no samples."""
    if not ascending:
        return 0.0
    position = len(ascending) * percent // 100
    return ascending[min(len(ascending) - 1, position)]
