"""Pure functions that convert a handler's results into operations for the replicated log.

A `CleanupResult` becomes a `ReportCleanup`, a `NotYet` becomes a `PostponeCleanup`, and a `Keep` before the claim
becomes a `KeepCleanup`. The log lines, the metrics and the circuit breaker read the report, so they agree with the
replicated state.

This module does not deal with running attempts, or with proposing the operations to the log.
"""

import math
from functools import partial
from typing import TypeGuard

from msgspec.structs import replace

from garbagetruck.base.printing import truncate_message
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, CleanupResult, Keep, NotYet, Verdict
from garbagetruck.cluster.machine.records import BYTES_MAX, ReportResult, Resource, ResourceKey
from garbagetruck.cluster.machine.records.operations import KeepCleanup, PostponeCleanup, ReportCleanup

AGAIN_MS_MAX = 1 << 53
"""The longest retry delay that a report can carry. The state machine applies a much lower limit."""


class Unanswered(Exception):
    """A worker began a cleanup, but did not return a result in time. The message becomes the attempt's error."""


def is_valid_result(answer: object) -> TypeGuard[CleanupResult]:
    """Return True if a handler returned a well-formed `CleanupResult`. A plug-in could return a value of any type."""
    return isinstance(answer, CleanupResult) and type(answer.verdict) is Verdict and isinstance(answer.error, str)


def build_report(key: ResourceKey, token: int, result: CleanupResult, *, untouched: bool = False) -> ReportCleanup:
    """Convert a handler's result into the report for the claim `token`.

    Pass `untouched` for a failure that happened before `clean` was called, so that nothing was deleted.
    """
    if result.verdict is Verdict.DONE:
        until_ms = _to_milliseconds(result.trash_until_s)
        return ReportCleanup(*key, token, ReportResult.DONE, _sanitize_text(result.error), trash_until_ms=until_ms)
    report = partial(ReportCleanup, *key, token)
    error = _sanitize_text(result.error)
    again_in_ms = _to_milliseconds(result.again_in_s)
    # A plug-in may set these flags to any value, but nodes can decode a report only if they are real booleans.
    of_target = bool(result.of_target)
    put_off = bool(result.put_off)
    untouched = untouched or result.untouched is True
    match result.verdict:
        case Verdict.ALREADY_GONE:
            return report(ReportResult.ALREADY_GONE, error)
        case Verdict.GOES_ON:
            return report(ReportResult.GOES_ON, error)
        case Verdict.ACCEPTED:
            return report(
                ReportResult.ACCEPTED, error, again_in_ms=again_in_ms, put_off=put_off, untouched=untouched and put_off
            )
        case Verdict.FAILED if result.retryable:
            return report(ReportResult.FAILED, error, again_in_ms=again_in_ms, of_target=of_target, untouched=untouched)
        case Verdict.FAILED:
            return report(ReportResult.FAILED_FOR_GOOD, error, of_target=of_target, untouched=untouched)


def valid_size_or_none(size_bytes: object) -> int | None:
    """Return the size that a handler reported if it is an integer in the valid range, and otherwise None."""
    return size_bytes if type(size_bytes) is int and 0 <= size_bytes <= BYTES_MAX else None


def build_not_attempted_report(key: ResourceKey, token: int, why: str) -> ReportCleanup:
    """Build the report that the handler was never started under the claim `token`."""
    return ReportCleanup(*key, token, ReportResult.NOT_ATTEMPTED, _sanitize_text(why))


def make_failure_permanent(report: ReportCleanup, attempts_max: int) -> ReportCleanup:
    """Turn the report of a retryable failure into a permanent one, because the handler's `attempts_max` is reached."""
    note = f" (the last of {attempts_max} attempts that this handler is given)"
    error = truncate_message(report.error, ERROR_CHARACTERS_MAX - len(note)) + note
    return replace(report, result=ReportResult.FAILED_FOR_GOOD, error=error, last=True)


def exempt_from_breaker(report: ReportCleanup) -> ReportCleanup:
    """Mark a retryable failure as specific to its target, so that the handler's circuit breaker ignores it."""
    return replace(report, of_target=True) if report.result is ReportResult.FAILED else report


def build_postponement(resource: Resource, answer: NotYet) -> PostponeCleanup:
    """Build the operation that postpones the resource's cleanup.

    The operation carries the resource's revision from the time when the handler observed the target.
    """
    because = _sanitize_text(str(answer))
    again_in_ms = _to_milliseconds(answer.again_in_s)
    return PostponeCleanup(
        resource.namespace, resource.name, resource.generation, resource.revision, because, again_in_ms
    )


def build_keep_operation(resource: Resource, answer: Keep | None = None) -> KeepCleanup:
    """Build the operation that ends a cleanup without deleting.

    `answer` is the `Keep` exception that the handler raised, if any. With it, the whole resource is made permanent.
    Without it, only the current cleanup step is skipped.
    """
    because = "" if answer is None else _sanitize_text(str(answer))
    return KeepCleanup(
        resource.namespace, resource.name, resource.generation, resource.revision, answer is not None, because
    )


def build_keep_report(key: ResourceKey, token: int, answer: Keep) -> ReportCleanup:
    """Build the report that the handler raised `Keep` under the claim `token`."""
    return ReportCleanup(*key, token, ReportResult.KEEP, _sanitize_text(str(answer)))


def _sanitize_text(text: str) -> str:
    """Truncate a handler's message, and escape its surrogates, which the log cannot encode.

    Surrogates come from file names that are not UTF-8.
    """
    return truncate_message(text.encode("utf-8", "backslashreplace").decode(), ERROR_CHARACTERS_MAX)


def _to_milliseconds(span_s: float | None) -> int:
    """Convert seconds from a handler to milliseconds, rounding up. Return 0 for anything but a positive number."""
    if not isinstance(span_s, int | float) or math.isnan(span_s) or span_s <= 0:
        return 0
    return AGAIN_MS_MAX if span_s * 1_000 >= AGAIN_MS_MAX else math.ceil(span_s * 1_000)
