"""Latency quantiles of acquires, and whether two time spans differ by more than the machine's noise.

A failed acquire counts with the time that it took. Refused and unfinished acquires are left out.
"""

from dataclasses import dataclass

from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.chaos.model import NS_PER_MS

SAMPLES_MIN = 20
"""A span with fewer samples is inconclusive."""
BUSY_MS_MAX = 300.0
"""If the p99 without a fault is higher, the machine is too busy to show a fault's effect."""
NOISE_FACTOR = 2.0
NOISE_MS = {50: 10.0, 99: 400.0}
"""By quantile. A call that waited for a slowed PostgreSQL would take at least half a second longer."""


@dataclass(frozen=True, slots=True)
class Latency:
    """The latency of the acquires in one time span."""

    samples: int
    failed: int
    p50_ms: float
    p99_ms: float

    @property
    def told(self) -> str:
        failed = f", of which {self.failed} failed" if self.failed else ""
        return f"p50 {self.p50_ms:.1f} ms, p99 {self.p99_ms:.1f} ms of {self.samples}{failed}"

    @property
    def calm(self) -> bool:
        """Whether this span can serve as a baseline."""
        return self.samples >= SAMPLES_MIN and not self.failed and self.p99_ms <= BUSY_MS_MAX

    def within_noise_of(self, *calm: "Latency") -> bool:
        """Whether all spans have enough samples, and no quantile exceeds twice the worst baseline plus `NOISE_MS`."""
        if any(each.samples < SAMPLES_MIN for each in (self, *calm)):
            return False
        p50_ms_max = NOISE_FACTOR * max(each.p50_ms for each in calm) + NOISE_MS[50]
        p99_ms_max = NOISE_FACTOR * max(each.p99_ms for each in calm) + NOISE_MS[99]
        return self.p50_ms <= p50_ms_max and self.p99_ms <= p99_ms_max


def latency_of(history: History, from_ns: int, to_ns: int) -> Latency:
    """Measure the acquires that began and ended within a span."""
    over = [
        each
        for each in history.of(Attempt)
        if each.verb is Verb.ACQUIRE and from_ns <= each.sent_ns and each.ended_ns <= to_ns
    ]
    counted = [each for each in over if each.outcome is not Outcome.REFUSED]
    took_ms = sorted((each.ended_ns - each.sent_ns) / NS_PER_MS for each in counted)
    return Latency(
        samples=len(took_ms),
        failed=sum(not each.ok for each in counted),
        p50_ms=_quantile(took_ms, 50),
        p99_ms=_quantile(took_ms, 99),
    )


def _quantile(ascending: list[float], percent: int) -> float:
    """Return 0 if there are no samples."""
    return ascending[min(len(ascending) - 1, len(ascending) * percent // 100)] if ascending else 0.0
