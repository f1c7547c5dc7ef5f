"""Builds the records of how cleanups ended (*endings*), for the history that is stored outside the replicated state.

Applying a log entry returns its endings. They are not part of the state, so they appear in no digest or snapshot, and
require no feature level. Every node computes the same endings for an entry. Each cleanup of a resource's generation
normally has one ending. After a restore, a cleanup that runs a second time can have two, and a generation that a newer
one replaced has none.

Making a target permanent also produces an ending if the target has no resource. When `keep_as` renames a file, the
ending for the kept file replaces the ending for the file's old name.
"""

from enum import StrEnum

import msgspec

from garbagetruck.cluster.machine.records.cleanups import Cause, CleanupOutcome, Why
from garbagetruck.cluster.machine.records.keys import Labels
from garbagetruck.cluster.machine.records.resources import LeaseEnds, Resource


class End(StrEnum):
    """The way in which a cleanup ended. These values are stored in the history."""

    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    SETTLED = "settled"
    """An operator declared that the target is gone."""
    KEPT = "kept"
    ABANDONED = "abandoned"
    """The cleanup was given up, by an operator or by the `when_absent` setting. The target may still exist."""
    UNREPORTED = "unreported"
    """The target is gone, but it is unknown whether the cleanup deleted it.

    Either an earlier attempt may have deleted it without reporting that, or a node ran a software version too old to
    record whether anything was deleted.
    """

    @classmethod
    def from_outcome(cls, outcome: CleanupOutcome) -> End:
        """Convert the state machine's `CleanupOutcome` to the value that the history stores."""
        return _OF_OUTCOME[outcome]


_OF_OUTCOME = {each: End(each.value or End.UNREPORTED) for each in CleanupOutcome}


class Ending(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The history's record of how and why one cleanup of a resource ended."""

    at_ms: int
    """When the cleanup ended, in cluster time."""
    namespace: str
    resource: str
    generation: int
    step: int
    """The position of this cleanup among the resource's cleanups, starting at 0."""
    handler: str
    target: str
    outcome: End
    last_holder: str
    labels: Labels
    actor: str = ""
    """The operator who caused the cleanup or ended it, if any."""
    trash_until_ms: int = 0
    """When the handler will purge the target from its trash, in Unix milliseconds.

    0 if the target is not in a trash.
    """
    cause: Cause = Cause.UNKNOWN
    reason: str = ""
    """The reason that the operator gave, and the handler's note, such as why it kept the target or what remains."""
    removed_bytes: int | None = None
    """The number of bytes that were deleted or moved to the trash, or None if unknown."""


RELEASED = Why(Cause.RELEASED)
EXPIRED = Why(Cause.EXPIRED)
KEPT = Why(Cause.KEPT)
DROPPED = Why(Cause.DROPPED)


def cause_of_cleanup(resource: Resource) -> Why:
    """Return the reason why an orphan is being cleaned.

    The most common reason is that its holders released it. That reason is usually not stored, but derived from
    `resource.ends`.
    """
    if resource.why is not None:
        return resource.why
    if resource.grace_ended:
        return Why(Cause.ERASED)
    return RELEASED if were_all_leases_released(resource.ends) else Why(Cause.UNKNOWN)


def were_all_leases_released(ends: LeaseEnds | None) -> bool:
    """Return True if all of a resource's ended leases were released by their own holders, and none expired."""
    return ends is not None and not ends.expired and not ends.relied_until_ms


def build_ending_for_current_cleanup(
    resource: Resource, at_ms: int, outcome: End, why: Why, trash_until_ms: int = 0, removed_bytes: int | None = None
) -> Ending:
    """Build the history record for the end of the resource's current cleanup."""
    assert resource.cleanup is not None, "a resource must have a cleanup for its outcome to be recorded"
    return Ending(
        at_ms,
        resource.namespace,
        resource.name,
        resource.generation,
        resource.step,
        resource.cleanup.handler,
        resource.cleanup.target,
        outcome,
        resource.last_holder,
        resource.labels,
        why.actor,
        trash_until_ms,
        why.cause,
        why.reason,
        removed_bytes,
    )


def build_endings_for_remaining_cleanups(
    resource: Resource, at_ms: int, outcome: End, why: Why, *, holder: str = ""
) -> list[Ending]:
    """Build history records for the resource's current cleanup and all later ones, which end together.

    If a lease ends together with the cleanups, pass its `holder`, which is then recorded as the last holder.
    """
    if resource.cleanup is None:
        return []
    first = build_ending_for_current_cleanup(resource, at_ms, outcome, why)
    last_holder = holder or first.last_holder
    return [
        msgspec.structs.replace(first, step=step, handler=each.handler, target=each.target, last_holder=last_holder)
        for step, each in enumerate(resource.cleanups_left, resource.step)
    ]
