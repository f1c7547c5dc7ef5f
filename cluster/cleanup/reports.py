"""Turns a handler's result into the report that enters the log.

Must not know: how an attempt runs, how a report is proposed.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from garbagetruck.cluster.cleanup.handler import (
    ERROR_CHARACTERS_MAX,
    CleanupResult,
    Verdict,
)
from garbagetruck.cluster.cleanup.meter import AttemptEnd
from garbagetruck.cluster.machine.model import ReportResult
from garbagetruck.cluster.machine.operations import (
    ReportAttempt,
    ReportCleanup,
)

AGAIN_MS_MAX = 1 << 53
"""The longest delay that fits into a report. The machine applies a much lower bound."""
_BEFORE_OUTCOMES: Mapping[ReportResult, ReportResult] = MappingProxyType(
    {
        ReportResult.ALREADY_GONE: ReportResult.DONE,
        ReportResult.GOES_ON: ReportResult.NOT_ATTEMPTED,
        ReportResult.ACCEPTED: ReportResult.NOT_ATTEMPTED,
    }
)
"""The closest results for a cluster in which some member cannot read `ReportAttempt` yet."""


@dataclass(frozen=True, slots=True)
class Ending:
    """What is reported of an attempt."""

    result: ReportResult
    error: str = ""
    again_in_ms: int = 0
    """The delay that the remote system asked for; 0 if it asked for none."""
    of_target: bool = False
    """The failure concerns only this target."""
    last: bool = False
    """The failure is final only because the handler's limit of attempts is reached."""
    untouched: bool = False
    """The failure happened before `clean` was called."""
    put_off: bool = False
    """The remote system only asked for a delay, and promised no deletion."""

    @property
    def counted(self) -> AttemptEnd:
        return AttemptEnd[self.result.name]

    def report(self, namespace: str, resource: str, token: int, *, can_report_outcomes: bool) -> ReportCleanup:
        """Build the operation that reports this ending."""
        of = (namespace, resource, token)
        if can_report_outcomes:
            return ReportAttempt(
                *of, self.result, self.error, self.again_in_ms, self.of_target, self.last, self.untouched, self.put_off
            )
        return ReportCleanup(*of, _BEFORE_OUTCOMES.get(self.result, self.result), self.error)


def ending_of(result: CleanupResult) -> Ending:
    """Translate a handler's result."""
    error, again_in_ms = storable(result.error), milliseconds(result.again_in_s)
    match result.verdict:
        case Verdict.DONE | Verdict.ALREADY_GONE:
            return Ending(ReportResult[result.verdict.name])
        case Verdict.GOES_ON:
            return Ending(ReportResult.GOES_ON, error)
        case Verdict.ACCEPTED:
            return Ending(ReportResult.ACCEPTED, error, again_in_ms, put_off=result.put_off)
        case Verdict.FAILED if result.retryable:
            return Ending(ReportResult.FAILED, error, again_in_ms, result.of_target)
        case Verdict.FAILED:
            return Ending(ReportResult.FAILED_FOR_GOOD, error, of_target=result.of_target)


def storable(text: str) -> str:
    """Cut a handler's text, and escape surrogates, as in file names that are not UTF-8: the log cannot encode them."""
    return text.encode("utf-8", "backslashreplace").decode()[:ERROR_CHARACTERS_MAX]


def milliseconds(span_s: float | None) -> int:
    """Convert a handler's delay, rounding up. Anything but a positive number gives 0."""
    if not isinstance(span_s, int | float) or math.isnan(span_s) or span_s <= 0:
        return 0
    return AGAIN_MS_MAX if span_s * 1_000 >= AGAIN_MS_MAX else math.ceil(span_s * 1_000)
