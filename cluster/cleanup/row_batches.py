"""Pure functions for cleanups that delete in row batches.

They decide how many row batches a claim reserves (may run), and how those are reported. Committing a claim and its
report takes about as long as one row batch, so several share one claim. But if the report is lost, all reserved row
batches count as used, towards the cleanup's limit `batches_max`. So a claim reserves only a small share of that limit.
"""

from itertools import chain, repeat

from msgspec.structs import replace

from garbagetruck.cluster.handlers.row_batches import Tally
from garbagetruck.cluster.machine.records import ReportResult, RowBatchCounts, RowBatchProgress, RowBatchReport
from garbagetruck.cluster.machine.records.operations import ReportCleanup

RESERVED_SHARE = 20
"""The divisor that sets how many row batches one claim reserves in advance for deletion.

A claim reserves the cleanup's limit `batches_max` divided by this value, but at least one row batch.
"""

_TRIED_AGAIN = (ReportResult.FAILED, ReportResult.ACCEPTED, ReportResult.NOT_ATTEMPTED)


def count_row_batches_to_reserve(
    batches_max: RowBatchCounts, progress: RowBatchProgress | None, *, has_rate: bool
) -> RowBatchCounts:
    """Return how many row batches the next claim reserves for each step of the SQL cleanup.

    If the handler has a rate limit, a claim reserves at most one per step, so the limit covers row batches too.
    """
    used_so_far = chain(progress.used if progress else (), repeat(0))
    reserved = []
    for most, used in zip(batches_max, used_so_far, strict=False):
        share = 1 if has_rate else max(1, most // RESERVED_SHARE)
        left = max(0, most - used)
        reserved.append(min(share, left))
    return tuple(reserved)


def add_row_batch_counts(report: ReportCleanup, tally: Tally) -> ReportCleanup:
    """Add the numbers of committed row batches and deleted rows to an attempt's report.

    An attempt that committed a row batch has made progress, so it is not reported as a retryable failure. If the
    problem persists, the next attempt reports it.
    """
    batches = _build_row_batch_report(tally)
    if batches.batches and report.result in _TRIED_AGAIN:
        report = ReportCleanup(report.namespace, report.resource, report.token, ReportResult.GOES_ON, report.error)
    return replace(report, batches=batches, untouched=batches.is_untouched)


def _build_row_batch_report(tally: Tally) -> RowBatchReport:
    """Build a `RowBatchReport` from the count of row batches that an attempt has deleted.

    A row batch whose commit was not confirmed is reported as used too.
    """
    used = list(tally.committed)
    if tally.unconfirmed is not None and tally.unconfirmed.step is not None:
        used[tally.unconfirmed.step] += 1
    return RowBatchReport(
        used=tuple(used),
        batches=sum(tally.committed),
        rows=tally.rows,
        is_exact=tally.unconfirmed is None,
        is_at_limit=tally.is_at_limit,
    )
