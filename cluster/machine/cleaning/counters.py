"""Counts how the cleanups of each namespace have ended, and how many bytes they have removed."""

from msgspec.structs import replace

from garbagetruck.cluster.machine import resources
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    BYTES_MAX,
    KEPT,
    RECENT_MAX,
    Cleaned,
    CleanupOutcome,
    Removed,
    Resource,
    overall_outcome,
)
from garbagetruck.cluster.machine.records.endings import Ending
from garbagetruck.cluster.machine.state import State


def update_outcome_counters(state: State, resource: Resource, outcome: CleanupOutcome) -> None:
    """Add the outcome of the current cleanup to the namespace's counters.

    A resource with several cleanups is counted only once. That happens when the first of them deletes something, or
    after the last one if none found anything to delete. However, each cleanup that is skipped because of a keep is
    counted separately.
    """
    if state.features.step_outcomes and resource.steps is not None and outcome is not KEPT:
        before = resources.finished_step_outcomes(resource)
        found_nothing = (
            not resource.steps.later_cleanups and overall_outcome((*before, outcome)) is CleanupOutcome.ALREADY_GONE
        )
        was_counted = CleanupOutcome.DELETED in before
        if was_counted or not (outcome is CleanupOutcome.DELETED or found_nothing):
            return
    previous = state.cleaned.rows.get(resource.namespace) or Cleaned(resource.namespace)
    was_gone = outcome is ALREADY_GONE
    if outcome is KEPT:
        updated = replace(previous, kept=previous.kept + 1)
    elif was_gone and resource.moved_away:
        updated = replace(previous, already_gone=previous.already_gone + 1, moved_away=previous.moved_away + 1)
    else:
        # `recent` has one bit for each of the latest cleanups. A set bit means that the target was already gone.
        recent = (previous.recent << 1) & ((1 << RECENT_MAX) - 1)
        if was_gone:
            updated = replace(
                previous, already_gone=previous.already_gone + 1, recent=recent | 1, example=resource.name
            )
        else:
            updated = replace(previous, deleted=previous.deleted + 1, recent=recent)
    state.cleaned.put(resource.namespace, updated)


def update_byte_counters(state: State, ending: Ending) -> None:
    """Add a finished cleanup's size to the deleted or trashed bytes of its namespace and handler."""
    key = (ending.namespace, ending.handler)
    previous = state.removed.rows.get(key) or Removed(*key)
    if ending.removed_bytes is None:
        updated = replace(previous, unknown_sizes=previous.unknown_sizes + 1)
    elif ending.trash_until_ms:
        updated = replace(previous, trashed_bytes=min(previous.trashed_bytes + ending.removed_bytes, BYTES_MAX))
    else:
        updated = replace(previous, deleted_bytes=min(previous.deleted_bytes + ending.removed_bytes, BYTES_MAX))
    state.removed.put(key, updated)
