"""Turns a handler's answers into the operations that enter the log. Everything here is pure.

A `CleanupResult` becomes a `ReportCleanup`, a `NotYet` a `PostponeCleanup`, and a `Keep` before the claim a
`KeepCleanup`. The log lines, the metrics and the circuit breaker read the report, so they agree with the replicated
state.

Must not know: how an attempt runs, how an operation is proposed.
"""

import math
from collections.abc import Mapping
from functools import partial
from types import MappingProxyType
from typing import TypeGuard

from msgspec.structs import replace

from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, CleanupResult, Keep, NotYet, Verdict
from garbagetruck.cluster.machine.model import BYTES_MAX, ReportResult, Resource, ResourceKey
from garbagetruck.cluster.machine.operations import KeepCleanup, PostponeCleanup, ReportCleanup

AGAIN_MS_MAX = 1 << 53
"""The longest delay that fits into a report. The machine applies a much lower bound."""
_BEFORE_OUTCOMES: Mapping[ReportResult, ReportResult] = MappingProxyType(
    {
        ReportResult.ALREADY_GONE: ReportResult.DONE,
        ReportResult.GOES_ON: ReportResult.NOT_ATTEMPTED,
        ReportResult.ACCEPTED: ReportResult.NOT_ATTEMPTED,
    }
)


class Unanswered(Exception):
    """Raised in place of a result: the work began, and no answer came in time. `str()` is the attempt's error."""


def is_reportable(answer: object) -> TypeGuard[CleanupResult]:
    """Whether a handler's answer is a valid result. Nothing has checked a plug-in's types before."""
    return isinstance(answer, CleanupResult) and type(answer.verdict) is Verdict and isinstance(answer.error, str)


def report_of(key: ResourceKey, token: int, result: CleanupResult, *, untouched: bool = False) -> ReportCleanup:
    """Report a result under the claim `token`. `untouched`: it is a failure from before `clean` was called."""
    if result.verdict is Verdict.DONE:
        until_ms = _milliseconds(result.trash_until_s)
        return ReportCleanup(*key, token, ReportResult.DONE, _storable(result.error), trash_until_ms=until_ms)
    report = partial(ReportCleanup, *key, token)
    error = _storable(result.error)
    again_in_ms = _milliseconds(result.again_in_s)
    # A plug-in may give any value as a flag. No node could decode a report that carried anything but a bool.
    of_target = bool(result.of_target)
    put_off = bool(result.put_off)
    untouched = untouched or result.untouched is True
    match result.verdict:
        case Verdict.ALREADY_GONE:
            return report(ReportResult.ALREADY_GONE)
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


def size_of(size_bytes: object) -> int | None:
    """Check a handler's number of bytes. Anything else counts as unknown."""
    return size_bytes if type(size_bytes) is int and 0 <= size_bytes <= BYTES_MAX else None


def not_attempted(key: ResourceKey, token: int, why: str) -> ReportCleanup:
    """Report that the handler was not started under the claim `token`."""
    return ReportCleanup(*key, token, ReportResult.NOT_ATTEMPTED, _storable(why))


def as_last(report: ReportCleanup, attempts_max: int) -> ReportCleanup:
    """Make a failure final, because its handler's limit of attempts is reached."""
    note = f" (the last of {attempts_max} attempts that this handler is given)"
    error = report.error[: ERROR_CHARACTERS_MAX - len(note)] + note
    return replace(report, result=ReportResult.FAILED_FOR_GOOD, error=error, last=True)


def without_breaker(report: ReportCleanup) -> ReportCleanup:
    """Keep a failure from counting for its handler's breaker."""
    return replace(report, of_target=True) if report.result is ReportResult.FAILED else report


def before_outcomes(report: ReportCleanup) -> ReportCleanup:
    """The closest report for a cluster in which some member cannot read a detailed one yet."""
    result = _BEFORE_OUTCOMES.get(report.result, report.result)
    return ReportCleanup(report.namespace, report.resource, report.token, result, report.error, detailed=False)


def before_trash(report: ReportCleanup) -> ReportCleanup:
    """Likewise, while some member cannot read of a trash. Only the leader's log line tells of it then."""
    return replace(report, trash_until_ms=0)


def postponement_of(resource: Resource, answer: NotYet) -> PostponeCleanup:
    """Postpone the cleanup of the resource, at the revision that the handler observed."""
    because = _storable(str(answer))
    again_in_ms = _milliseconds(answer.again_in_s)
    return PostponeCleanup(
        resource.namespace, resource.name, resource.generation, resource.revision, because, again_in_ms
    )


def keep_of(resource: Resource, answer: Keep | None = None) -> KeepCleanup:
    """Keep the whole resource as its handler answered, or without an answer pass over its current cleanup."""
    because = "" if answer is None else _storable(str(answer))
    return KeepCleanup(
        resource.namespace, resource.name, resource.generation, resource.revision, answer is not None, because
    )


def keep_report_of(key: ResourceKey, token: int, answer: Keep) -> ReportCleanup:
    """Report a `Keep` under the claim `token`."""
    return ReportCleanup(*key, token, ReportResult.KEEP, _storable(str(answer)))


def before_keeps(answer: Keep) -> str:
    """Why a cleanup waits while some member cannot read a keep yet."""
    return f"its handler says to keep it, which needs feature level 8 on every member: {answer}"


def _storable(text: str) -> str:
    """Cut a handler's text, and escape surrogates, as in file names that are not UTF-8: the log cannot encode them."""
    return text.encode("utf-8", "backslashreplace").decode()[:ERROR_CHARACTERS_MAX]


def _milliseconds(span_s: float | None) -> int:
    """Convert a handler's delay or time, rounding up. Anything but a positive number gives 0."""
    if not isinstance(span_s, int | float) or math.isnan(span_s) or span_s <= 0:
        return 0
    return AGAIN_MS_MAX if span_s * 1_000 >= AGAIN_MS_MAX else math.ceil(span_s * 1_000)
