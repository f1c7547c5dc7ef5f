"""Counts each handler's failures, and decides when its circuit breaker should open.

Must not know: what an open breaker does, which the replicated machine decides.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.config.executor import BreakerSettings
from garbagetruck.cluster.machine.model import ReportResult
from garbagetruck.cluster.machine.operations import ReportCleanup

WINDOW_ATTEMPTS_MAX = 1_000
"""A window keeps at most this many attempts, the latest ones."""
_SUCCESSES = (ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.GOES_ON, ReportResult.KEEP)


@dataclass(slots=True)
class _Window:
    """The latest attempts of one handler. The count is kept current, because it is read after every attempt."""

    ends: deque[tuple[int, bool]] = field(default_factory=deque)
    """The end time of each attempt and whether it failed, oldest first."""
    failures: int = 0

    def add(self, at_ns: int, *, failed: bool) -> None:
        if len(self.ends) == WINDOW_ATTEMPTS_MAX:
            self._drop()
        self.ends.append((at_ns, failed))
        self.failures += failed

    def forget_before(self, at_ns: int) -> None:
        while self.ends and self.ends[0][0] < at_ns:
            self._drop()

    def _drop(self) -> None:
        _, failed = self.ends.popleft()
        self.failures -= failed


class FailureWatch:
    """The recent attempts of all handlers. Runs on the executor's loop.

    Successes and retryable failures count, including timeouts and failed observations. Permanent failures and cancelled
    attempts say nothing about the handler's health. Each leadership counts from zero: a lasting outage shows again
    after a few attempts.
    """

    def __init__(self, settings: BreakerSettings, monotonic_ns: Callable[[], int]) -> None:
        self._settings = settings
        self._monotonic_ns = monotonic_ns
        self._windows: dict[str, _Window] = defaultdict(_Window)
        """By handler."""

    def count(self, handler: str, report: ReportCleanup) -> None:
        """Count an attempt by its report, unless its failure concerns only its own target."""
        failed = report.result is ReportResult.FAILED or report.last  # only the limit made the last failure final
        if (failed or report.result in _SUCCESSES) and not report.of_target:
            self._windows[handler].add(self._monotonic_ns(), failed=failed)

    def verdict(self, handler: str) -> str | None:
        """Why the handler's breaker should open, as a clause; None when it should not."""
        settings = self._settings
        window = self._windows.get(handler)
        if not settings.failures_min or window is None:
            return None
        window.forget_before(self._monotonic_ns() - settings.window_ms * NS_PER_MS)
        failures = window.failures
        attempts = len(window.ends)
        if failures < settings.failures_min or failures <= settings.share * attempts:
            return None
        return f"{failures} of {attempts} attempts within {settings.window_ms} ms failed"

    def forget(self, handler: str | None = None) -> None:
        """Reset the counts of one handler, or of all."""
        if handler is None:
            self._windows.clear()
        else:
            self._windows.pop(handler, None)
