"""Records the *late attempts*: failed attempts whose delete may still take effect.

An attempt that failed may only have timed out, and can still take effect until its claim's deadline. That is harmless
for a retry. But if an operator abandons the cleanup, the unchanged target can be leased again, and fencing does not
protect it from the late attempt.

A cleaned target needs no such wait. Whatever replaces it is newer than the attempt, so fencing protects it, and
handlers that cannot fence have an embargo anyway.
"""

from garbagetruck.cluster.machine.records import Claim, LateAttempt, Resource, ResourceKey
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.targets import embargoes


def on_attempt_unconfirmed(state: State, resource: Resource, claim: Claim, *, until_ms: int = 0) -> None:
    """Record that a cleanup attempt, such as one that timed out, may still delete the resource's target.

    The risk lasts until the deadline of the attempt's claim, or until `until_ms` if that is later.
    """
    key: ResourceKey = resource.key
    until_ms = max(claim.deadline_ms + 1, until_ms)
    if state.features.late_attempts and until_ms > late_attempts_end_ms(state, resource):
        state.late_attempts.put(key, LateAttempt(*key, until_ms))


def late_attempts_end_ms(state: State, resource: Resource) -> int:
    """Return the time until which an earlier cleanup attempt may still delete the target, or 0 if none can any more."""
    late = state.late_attempts.get(resource.key)
    return late.until_ms if late is not None and late.until_ms > state.clock_ms else 0


def on_cleanup_given_up(state: State, resource: Resource) -> None:
    """Block the reuse of a resource's name and targets for as long as an earlier cleanup attempt may still take effect.

    This is for a resource that is removed without being cleaned.
    """
    if until_ms := late_attempts_end_ms(state, resource):
        embargoes.extend_embargo(state, resource, until_ms)
