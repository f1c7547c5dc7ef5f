"""Tracks the progress of SQL cleanups that delete rows in separately committed row batches.

A claim reserves a number of row batches, and the attempt's report states how many of them it used. If no report
arrives, all reserved row batches count as used. A step therefore never commits more than its `batches_max`, however
many leaders crash.

Invariants (I13):
- A resource has a `RowBatchProgress` if and only if a row batch of its current cleanup may have committed. The resource
  then counts as partly deleted, and can be neither leased nor kept. This also holds while that cleanup is suspended
  after a restore.
- The number of deleted rows is a lower bound. It is marked as exact only if the outcome of every commit was reported.
"""

from itertools import zip_longest

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    Resource,
    RowBatchCounts,
    RowBatchProgress,
    RowBatchReport,
    sentences,
)
from garbagetruck.cluster.machine.records.endings import Ending
from garbagetruck.cluster.machine.state import State


def reserve_batches(state: State, resource: Resource, batches: RowBatchCounts) -> None:
    """Record how many row batches a new cleanup claim is allowed to commit."""
    progress = state.row_batch_progress.get(resource.key)
    if progress is None:
        had_no_effect = resource.if_gone is ALREADY_GONE
        progress = RowBatchProgress(resource.namespace, resource.name, is_exact=had_no_effect)
    state.row_batch_progress.put(resource.key, replace(progress, reserved=batches))


def record_batches_used_by_claim(state: State, resource: Resource, report: RowBatchReport | None) -> None:
    """Count the row batches that a claim has used, when the claim ends.

    The count comes from the attempt's report. If there is no report, all row batches that the claim reserved count as
    used.
    """
    progress = state.row_batch_progress.get(resource.key)
    if progress is None:
        return
    if report is None:
        report = RowBatchReport(used=progress.reserved, is_exact=False)
    # A cleanup that reaches `batches_max` becomes a dead letter. Reset the count, so a retry gets the full limit again.
    used = () if report.is_at_limit else _add_counts(progress.used, report.used)
    progress = replace(
        progress,
        reserved=(),
        used=used,
        batches=progress.batches + report.batches,
        rows=progress.rows + report.rows,
        is_exact=progress.is_exact and report.is_exact,
    )
    if progress.batches or not progress.is_exact:
        state.row_batch_progress.put(resource.key, progress)
    else:
        state.row_batch_progress.pop(resource.key)


def _add_counts(one: RowBatchCounts, other: RowBatchCounts) -> RowBatchCounts:
    """Add two tuples of row batch counts element by element. The shorter tuple is padded with zeros."""
    return tuple(map(sum, zip_longest(one, other, fillvalue=0)))


def has_committed_row_batch(state: State, resource: Resource) -> bool:
    """Return True if the resource's current cleanup is known to have committed at least one row batch."""
    progress = state.row_batch_progress.get(resource.key)
    return progress is not None and progress.batches > 0 and resource.interrupted is None


def append_deleted_row_count(state: State, resource: Resource, ending: Ending) -> Ending:
    """Return the history record `ending` with the number of deleted rows appended to its reason.

    This applies only to the record of a cleanup step that deleted row batches. Any other record is returned unchanged.
    """
    progress = state.row_batch_progress.get(resource.key)
    step = resource.step if resource.interrupted is None else resource.interrupted.step
    if progress is None or ending.step != step:
        return ending
    rows = sentences.describe_deleted_rows(progress)
    return replace(ending, reason=f"{ending.reason}; {rows}" if ending.reason else rows)
