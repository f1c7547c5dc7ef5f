"""The executor's interface to metrics.

Must not know: Prometheus.
"""

import enum
from typing import Protocol


class AttemptEnd(enum.Enum):
    """The values of the metrics' label `result`: one for each `ReportResult`, under the same name, and `CANCELLED`."""

    DONE = "done"
    ALREADY_GONE = "already_gone"
    GOES_ON = "goes_on"
    ACCEPTED = "accepted"
    FAILED = "failed"
    FAILED_FOR_GOOD = "failed_for_good"
    NOT_ATTEMPTED = "not_attempted"
    KEEP = "kept"
    CANCELLED = "cancelled"
    """Leadership was lost, or the node is stopping: nothing was reported."""


class CleanupMeter(Protocol):
    """The executor's metrics, implemented by `cluster.observe`. Methods must not block or raise.

    Handler names come from the configuration, so their number is bounded. Only `handler_unknown` gets other names.
    """

    def slots_in_use(self, handler: str, slots: int) -> None:
        """A gauge: how many slots the handler's attempts occupy now."""
        del handler, slots

    def claim_refused(self, handler: str, reason: str) -> None:
        """A claim was proposed and refused, or not applied. `reason` is one of `outcomes.Reason`, or the error."""
        del handler, reason

    def attempt_ended(self, handler: str, end: AttemptEnd, duration_s: float) -> None:
        """A granted claim's attempt ended; `duration_s` counts from its handler's start."""
        del handler, end, duration_s

    def reclaimed(self, handler: str, lateness_s: float) -> None:
        """A cleanup was reported done: `lateness_s` after it, or this attempt of it, was due, in cluster time."""
        del handler, lateness_s

    def report_lost(self, handler: str) -> None:
        """An attempt's report was not confirmed before its claim ended, so the attempt will be repeated."""
        del handler

    def handler_unknown(self, handler: str) -> None:
        """Resources wait for a handler that this leader does not have. Once for each name and leadership."""
        del handler


class NullMeter(CleanupMeter):
    """Counts nothing."""
