"""The progress of cleanups that delete rows in committed batches.

A claim reserves some batches, and its report says how many it used. If no report comes, all of them count as used. So
a step never commits more than its `batches_max`, however many leaders die.

Invariants (I13):
- A resource has a `BatchProgress` exactly while a batch of its current cleanup may have committed. It then counts as
  partly deleted, and can be neither leased nor kept. That lasts while a restore has set this cleanup aside.
- The number of rows is a lower bound, and is called exact only if the outcome of every commit was reported.
"""

from itertools import zip_longest

from msgspec.structs import replace

from garbagetruck.cluster.machine import sentences
from garbagetruck.cluster.machine.endings import Ending
from garbagetruck.cluster.machine.model import ALREADY_GONE, BatchCounts, BatchProgress, BatchReport, Resource
from garbagetruck.cluster.machine.state import State


def reserve(state: State, resource: Resource, batches: BatchCounts) -> None:
    """Record the batches that a new claim may commit."""
    progress = state.batch_progress.get(resource.key)
    if progress is None:
        had_no_effect = resource.if_gone is ALREADY_GONE
        progress = BatchProgress(resource.namespace, resource.name, is_exact=had_no_effect)
    state.batch_progress.put(resource.key, replace(progress, reserved=batches))


def end_claim(state: State, resource: Resource, report: BatchReport | None) -> None:
    """Replace the claim's reservation with what it has committed. Without a report, that may be all of it."""
    progress = state.batch_progress.get(resource.key)
    if progress is None:
        return
    if report is None:
        report = BatchReport(used=progress.reserved, is_exact=False)
    # At the limit it becomes a dead letter. An operator who retries that allows as many batches again.
    used = () if report.is_at_limit else _added(progress.used, report.used)
    progress = replace(
        progress,
        reserved=(),
        used=used,
        batches=progress.batches + report.batches,
        rows=progress.rows + report.rows,
        is_exact=progress.is_exact and report.is_exact,
    )
    if progress.batches or not progress.is_exact:
        state.batch_progress.put(resource.key, progress)
    else:
        state.batch_progress.pop(resource.key)


def _added(one: BatchCounts, other: BatchCounts) -> BatchCounts:
    return tuple(map(sum, zip_longest(one, other, fillvalue=0)))


def are_running(state: State, resource: Resource) -> bool:
    """Whether the resource's claim commits batches. Its executor then looks for a hold before each commit."""
    progress = state.batch_progress.get(resource.key)
    return progress is not None and bool(progress.reserved)


def have_deleted(state: State, resource: Resource) -> bool:
    """Whether a batch of the running cleanup is known to have committed."""
    progress = state.batch_progress.get(resource.key)
    return progress is not None and progress.batches > 0 and resource.interrupted is None


def with_rows(state: State, resource: Resource, ending: Ending) -> Ending:
    """Add the number of rows to the ending's reason, if its cleanup is the one that has deleted them."""
    progress = state.batch_progress.get(resource.key)
    step = resource.step if resource.interrupted is None else resource.interrupted.step
    if progress is None or ending.step != step:
        return ending
    rows = sentences.rows_in_batches(progress)
    return replace(ending, reason=f"{ending.reason}; {rows}" if ending.reason else rows)
