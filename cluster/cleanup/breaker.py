"""Counts each handler's failures, and decides when its circuit breaker should open.

This module does not deal with the effects of an open breaker. The replicated state machine decides those.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.config.executor import BreakerSettings
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup

WINDOW_ATTEMPTS_MAX = 1_000
"""The most attempts that a handler's sliding window holds. Beyond this number, the oldest is dropped."""
_SUCCESSES = (ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.GOES_ON, ReportResult.KEEP)


@dataclass(slots=True)
class _Window:
    """A sliding window of one handler's recent attempts, with a running count of their failures."""

    ends: deque[tuple[int, bool]] = field(default_factory=deque)
    """The end time of each attempt and whether it failed, oldest first."""
    failures: int = 0

    def add(self, at_ns: int, *, failed: bool) -> None:
        if len(self.ends) == WINDOW_ATTEMPTS_MAX:
            self._drop_oldest()
        self.ends.append((at_ns, failed))
        if failed:
            self.failures += 1

    def drop_older_than(self, at_ns: int) -> None:
        while self.ends and self.ends[0][0] < at_ns:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        _, failed = self.ends.popleft()
        if failed:
            self.failures -= 1


class FailureWatch:
    """Tracks the recent failure rate of each handler, for its circuit breaker. Runs on the executor's loop.

    Successes and retryable failures count, including timeouts and failures to inspect a target. Permanent failures,
    failures that concern only one target, and cancelled attempts are ignored, because they do not reflect the handler's
    health.
    Each new leader counts from zero: a lasting outage is detected again after a few attempts.
    """

    def __init__(self, settings: BreakerSettings, monotonic_ns: Callable[[], int]) -> None:
        self._settings = settings
        self._monotonic_ns = monotonic_ns
        self._windows: dict[str, _Window] = defaultdict(_Window)
        """The window of recent attempts for each handler name."""

    def record_attempt(self, handler: str, report: ReportCleanup) -> None:
        """Record the result of an attempt if it reflects the handler's health."""
        # `report.last` marks a failure that would have been retried, had the cleanup not used up its attempts.
        failed = report.result is ReportResult.FAILED or report.last
        if (failed or report.result in _SUCCESSES) and not report.of_target:
            self._windows[handler].add(self._monotonic_ns(), failed=failed)

    def get_reason_to_open(self, handler: str) -> str | None:
        """Return the reason why the handler's breaker should open, or None if it should stay closed."""
        settings = self._settings
        window = self._windows.get(handler)
        if not settings.failures_min or window is None:
            return None
        window.drop_older_than(self._monotonic_ns() - settings.window_ms * NS_PER_MS)
        failures = window.failures
        attempts = len(window.ends)
        if failures < settings.failures_min or failures <= settings.share * attempts:
            return None
        return f"{failures} of {attempts} attempts within {settings.window_ms} ms failed"

    def reset_counts(self, handler: str | None = None) -> None:
        """Reset the counts of attempts and failures of one handler, or of all handlers if `handler` is None."""
        if handler is None:
            self._windows.clear()
        else:
            self._windows.pop(handler, None)
