"""Tells how cleanups ended, for the history that is kept outside the state.

Endings are a result of applying an entry, and no part of the state: no digest or snapshot has them, and they wait for
no feature level. Each cleanup of a generation ends exactly once, and every node finds the same endings in an entry.
A target that is kept without a resource has an ending, too. It stands for that of the file which `keep_as` renames.
"""

from enum import StrEnum

import msgspec

from garbagetruck.cluster.machine.model import Cause, CleanupOutcome, Labels, LeaseEnds, Resource, Why


class End(StrEnum):
    """How a cleanup ended. The history stores these words."""

    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    SETTLED = "settled"
    """An operator said that the target is gone."""
    KEPT = "kept"
    ABANDONED = "abandoned"
    """An operator or `when_absent` discarded, abandoned or forgot it. The target may still exist."""
    UNREPORTED = "unreported"
    """Deleted or already gone: an earlier attempt may have deleted it, or a member was too old to record which."""

    @classmethod
    def of(cls, outcome: CleanupOutcome) -> "End":
        return _OF_OUTCOME[outcome]


_OF_OUTCOME = {each: End(each.value or End.UNREPORTED) for each in CleanupOutcome}


class Ending(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of one cleanup of one resource."""

    at_ms: int
    """Cluster time."""
    namespace: str
    resource: str
    generation: int
    step: int
    """Which of the resource's cleanups, from 0."""
    handler: str
    target: str
    outcome: End
    last_holder: str
    labels: Labels
    actor: str = ""
    """The operator behind its cause."""
    trash_until_ms: int = 0
    """When the handler purges it from its trash, in milliseconds since 1970. 0: it is in no trash."""
    cause: Cause = Cause.UNKNOWN
    reason: str = ""
    """The operator's, or that of a handler that kept it or passed by its trash."""
    removed_bytes: int | None = None
    """What was deleted, or moved into the trash. None: not known."""


RELEASED = Why(Cause.RELEASED)
EXPIRED = Why(Cause.EXPIRED)
KEPT = Why(Cause.KEPT)


def why_of(resource: Resource) -> Why:
    """Why an orphan is cleaned. The state omits the most common cause where the ends of its leases prove it."""
    if resource.why is not None:
        return resource.why
    if resource.grace_ended:
        return Why(Cause.ERASED)
    return RELEASED if all_released(resource.ends) else Why(Cause.UNKNOWN)


def all_released(ends: LeaseEnds | None) -> bool:
    return ends is not None and not ends.expired and not ends.relied_until_ms


def of_current(
    resource: Resource, at_ms: int, outcome: End, why: Why, trash_until_ms: int = 0, removed_bytes: int | None = None
) -> Ending:
    """The ending of the resource's current cleanup."""
    assert resource.cleanup is not None, "only a cleanup ends"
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


def of_rest(resource: Resource, at_ms: int, outcome: End, why: Why, *, holder: str = "") -> list[Ending]:
    """The endings of the current cleanup and of those after it. `holder`: one whose lease is ending with them."""
    if resource.cleanup is None:
        return []
    first = of_current(resource, at_ms, outcome, why)
    last_holder = holder or first.last_holder
    return [
        msgspec.structs.replace(first, step=step, handler=each.handler, target=each.target, last_holder=last_holder)
        for step, each in enumerate(resource.cleanups_left, resource.step)
    ]
