"""The interface through which the cleanup executor records its metrics.

This module does not deal with Prometheus, which exports the metrics.
"""

import enum
from typing import Protocol


class AttemptEnd(enum.Enum):
    """How an attempt ended, as the value of the metric label `result`.

    There is one member for each `ReportResult`, under the same name, plus `CANCELLED`.
    """

    DONE = "done"
    ALREADY_GONE = "already_gone"
    GOES_ON = "goes_on"
    ACCEPTED = "accepted"
    FAILED = "failed"
    FAILED_FOR_GOOD = "failed_for_good"
    NOT_ATTEMPTED = "not_attempted"
    KEEP = "kept"
    CANCELLED = "cancelled"
    """The attempt was cancelled without a report, because the node lost the leadership or is stopping."""


class CleanupMeter(Protocol):
    """Records the executor's metrics. `cluster.observe` implements it. The methods must not block or raise.

    Handler names come from the configuration, so their number is bounded. Only `handler_unknown` receives other names.
    """

    def slots_in_use(self, handler: str, slots: int) -> None:
        """Set the gauge for the number of attempts that the handler is running."""
        del handler, slots

    def claim_refused(self, handler: str, reason: str) -> None:
        """Count a claim that was refused or not applied. `reason` is an `outcomes.Reason`, or the name of the error."""
        del handler, reason

    def attempt_ended(self, handler: str, end: AttemptEnd, duration_s: float) -> None:
        """Count the end of an attempt that had a claim. `duration_s` is the time since the claim was granted."""
        del handler, end, duration_s

    def cleanup_completed(self, handler: str, lateness_s: float) -> None:
        """Count a completed cleanup.

        `lateness_s` is the time, in cluster time, from when the last attempt became due until its result was reported.
        """
        del handler, lateness_s

    def report_lost(self, handler: str) -> None:
        """Count an attempt whose result was not confirmed as recorded before its claim expired. It will be repeated."""
        del handler

    def handler_unknown(self, handler: str) -> None:
        """Count a handler that cleanups need but this leader lacks.

        This is called once per handler each time that this node is the leader.
        """
        del handler


class NullMeter(CleanupMeter):
    """A meter that records nothing."""
