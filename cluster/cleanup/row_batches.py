"""How many batches of rows a claim reserves, and how it reports them. Everything here is pure.

A claim and its report take about as long as a batch, so several batches share them. But if the report is lost, all
reserved batches count towards `batches_max`. So a claim reserves only a small share of that.
"""

from itertools import chain, repeat

from msgspec.structs import replace

from garbagetruck.cluster.handlers.row_batches import Tally
from garbagetruck.cluster.machine.model import BatchCounts, BatchProgress, BatchReport, ReportResult
from garbagetruck.cluster.machine.operations import ReportCleanup

RESERVED_SHARE = 20
"""A claim reserves one in this many of a step's `batches_max`, and at least one."""
BEFORE_BATCHES = "a step with batches_max needs version 0.7 on every member; finish the upgrade"

_TRIED_AGAIN = (ReportResult.FAILED, ReportResult.ACCEPTED, ReportResult.NOT_ATTEMPTED)


def to_reserve(batches_max: BatchCounts, progress: BatchProgress | None, *, has_rate: bool) -> BatchCounts:
    """The batches for the next claim. Under a handler's `rate` that is one, so that the rate paces the batches."""
    used_so_far = chain(progress.used if progress else (), repeat(0))
    reserved = []
    for most, used in zip(batches_max, used_so_far, strict=False):
        share = 1 if has_rate else max(1, most // RESERVED_SHARE)
        left = max(0, most - used)
        reserved.append(min(share, left))
    return tuple(reserved)


def with_batches(report: ReportCleanup, tally: Tally) -> ReportCleanup:
    """Add an attempt's batches to its report.

    An attempt that has made progress does not count as failed. If its obstacle lasts, the next attempt reports it.
    """
    batches = _report_of(tally)
    if batches.batches and report.result in _TRIED_AGAIN:
        report = ReportCleanup(report.namespace, report.resource, report.token, ReportResult.GOES_ON, report.error)
    return replace(report, batches=batches, untouched=batches.is_untouched)


def _report_of(tally: Tally) -> BatchReport:
    used = list(tally.committed)
    if tally.unconfirmed is not None and tally.unconfirmed.step is not None:
        used[tally.unconfirmed.step] += 1
    return BatchReport(
        used=tuple(used),
        batches=sum(tally.committed),
        rows=tally.rows,
        is_exact=tally.unconfirmed is None,
        is_at_limit=tally.is_at_limit,
    )
