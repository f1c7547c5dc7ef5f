"""Forgets a resource: removes it from the state without running its remaining cleanups."""

from garbagetruck.cluster.machine import targets
from garbagetruck.cluster.machine.records import (
    KEPT,
    CleanupOutcome,
    EventType,
    Outcomes,
    Resource,
    TrashTimes,
    Why,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.resources import permanent_uses
from garbagetruck.cluster.machine.state import State, transitions


def forget(
    state: State,
    resource: Resource,
    why: sentences.Sentence,
    *,
    actor: str = "",
    outcomes: Outcomes = (),
    trash: TrashTimes = (),
) -> None:
    """Remove a resource from the state without running its remaining cleanups.

    Pass `outcomes`, with one outcome for each cleanup, if some cleanups were skipped because their targets are kept.
    `trash` gives, for each cleanup, the time until which its target stays in the trash. It defaults to
    `resource.trash`.
    """
    targets.on_cleanup_given_up(state, resource)
    use = state.permanent_uses.get(resource.key)
    transitions.remove(state, "forget", resource)
    if use is not None:
        permanent_uses.on_use_ended(state, use.target)
    if resource.steps is not None:
        kept = [each for each, outcome in zip(resource.cleanups, outcomes, strict=False) if outcome is KEPT]
        why = sentences.append_uncleaned_targets(why, (each.target for each in kept or resource.cleanups_left))
    if resource.cleanup is None or resource.only_protects:
        # This removal is routine, so it is left out of the resource's event history.
        state.emit(EventType.RESOURCE_FORGOTTEN, *resource.key, holder=actor, detail=why)
    else:
        until_ms = max(trash or resource.trash, default=0)
        state.emit_and_store_resource_event(
            EventType.RESOURCE_FORGOTTEN, resource, why, holder=actor, outcomes=outcomes, trash_until_ms=until_ms
        )


def forget_kept_resource(
    state: State, resource: Resource, detail: sentences.Sentence, why: Why, holder: str = ""
) -> None:
    """Remove a resource whose remaining cleanups must not run because their targets are kept.

    `holder` is the holder whose lease ends together with the resource, if there is one.
    """
    state.endings += endings.build_endings_for_remaining_cleanups(
        resource, state.clock_ms, End.KEPT, why, holder=holder
    )
    outcomes = finished_step_outcomes(resource) + (KEPT,) * len(resource.cleanups_left)
    forget(state, resource, detail, outcomes=outcomes if state.features.step_outcomes else ())


def finished_step_outcomes(resource: Resource) -> Outcomes:
    """Return the outcome of each finished step of the resource's cleanup.

    The outcome is `UNREPORTED` if the step finished before the cluster's version supported recording outcomes.
    """
    done = len(resource.cleanups) - len(resource.cleanups_left)
    return (CleanupOutcome.UNREPORTED,) * (done - len(resource.outcomes)) + resource.outcomes
