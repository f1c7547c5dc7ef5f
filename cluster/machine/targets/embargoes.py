"""Blocks the name and targets of a resource for as long as a delete request may still arrive (I1, I5).

A delete request can arrive late, because its leader was suspended or the network delayed it. If the handler cannot
fence, the request then removes whatever is at the target by that time. An *embargo* prevents that.

- Each unfenced claim puts the name and targets under embargo until the claim's deadline plus `embargo_ms`, in cluster
  time. With several claims the latest end applies, because any of their attempts may arrive late.
- A claim does not count if its attempt has deleted nothing, and never will.
- An embargo remains after its resource is cleaned, discarded or forgotten.
- A resource that an operator removes is also under embargo for as long as a failed attempt may take effect.
- During an embargo, no resource can be created with that name, or take a target that overlaps an embargoed target.
- A name under embargo counts towards its namespace's `resources_max`, which limits the size of the embargo table.
"""

from garbagetruck.base.durations import format_remaining
from garbagetruck.cluster.machine.records import Claim, Embargo, Resource, ResourceKey
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import TimerKind

CONTAINS_EMBARGO_RETRY_MS = 10_000
"""The retry delay for a caller that wants to lease a folder in which some target is under embargo.

The delay is fixed because the folder may contain many such targets, and the latest end of their embargoes is not known.
"""


def on_claim_granted(state: State, resource: Resource, claim: Claim, embargo_ms: int) -> None:
    """Put the resource under embargo until `embargo_ms` after the deadline of a claim whose handler cannot fence."""
    token = claim.token if state.features.lifted_embargoes else 0
    extend_embargo(state, resource, claim.deadline_ms + 1 + embargo_ms, token)


def extend_embargo(state: State, resource: Resource, until_ms: int, token: int = 0) -> None:
    """Block the resource's name and targets from reuse until at least `until_ms`.

    `token` identifies the claim that caused this extension, so that `lift_embargo` can undo it.
    """
    targets = tuple(each.target for each in resource.cleanups)
    present = state.embargoes.get(resource.key)
    if present is None:
        _put_embargo(state, resource.key, targets, until_ms, token, 0)
        return
    # Only an erasure takes a name that is under embargo, and it may have other targets.
    targets = tuple(dict.fromkeys((*present.targets, *targets)))
    if present.until_ms < until_ms:
        _put_embargo(state, resource.key, targets, until_ms, token, present.until_ms if token else 0)
    elif targets != present.targets:
        _put_embargo(state, resource.key, targets, present.until_ms, 0, 0)


def _put_embargo(
    state: State, key: ResourceKey, targets: tuple[str, ...], until_ms: int, token: int, before_ms: int
) -> None:
    state.embargoes.put(key, Embargo(*key, targets[0], until_ms, targets[1:], token, before_ms))
    state.timers.schedule(until_ms, TimerKind.EMBARGO, key, key[0])


def lift_embargo(state: State, resource: Resource, token: int) -> None:
    """Undo the `extend_embargo` call for the claim with this fencing token, if it was the latest extension."""
    embargo = state.embargoes.get(resource.key)
    if embargo is not None and embargo.token == token:
        state.embargoes.pop(resource.key)
        if embargo.before_ms > state.clock_ms:
            _put_embargo(state, resource.key, embargo.targets, embargo.before_ms, 0, 0)


def on_attempt_succeeded(state: State, resource: Resource, current_claim: Claim) -> None:
    """Move the end of the resource's embargo earlier, if a long attempt succeeded well before its deadline.

    The embargo was counted from the claim's deadline. Since the attempt is over, it is counted from now instead.
    """
    embargo = state.embargoes.rows.get(resource.key)
    unused_claim_ms = current_claim.deadline_ms - state.clock_ms
    if not embargo or embargo.token != current_claim.token:
        return
    if state.features.long_claims and unused_claim_ms > state.bounds.claim_ms_max:
        lift_embargo(state, resource, current_claim.token)
        extend_embargo(state, resource, embargo.until_ms - unused_claim_ms, current_claim.token)


def check_name_embargo(state: State, namespace: str, name: str) -> Refused | None:
    """Return a refusal if the resource name is under embargo, or else None."""
    embargo = state.embargoes.get((namespace, name))
    if embargo is None:
        return None
    why = f"a delayed attempt to clean an earlier resource {name!r} may still arrive, and could delete the new one"
    return _build_embargo_refusal(state, why, "resource", embargo.until_ms)


def check_target_embargo(state: State, target: str) -> Refused | None:
    """Return a refusal if the target is under embargo or overlaps a target that is, or else None."""
    targets = state.embargoes.targets
    until_ms = targets.owner(target)
    if until_ms is None:
        overlap = targets.overlap(target)
        if overlap is None:
            return None
        until_ms = state.clock_ms + CONTAINS_EMBARGO_RETRY_MS if overlap.owner is None else overlap.owner
    why = f"a delayed attempt to clean what was at {target!r} may still arrive, and could delete new data there"
    return _build_embargo_refusal(state, why, "cleanup", until_ms)


def _build_embargo_refusal(state: State, why: str, field: str, until_ms: int) -> Refused:
    left_ms = max(1, until_ms - state.clock_ms)
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"{why}: try again in {format_remaining(left_ms)}, or use another name",
        field,
        left_ms,
        metadata=(("until_ms", str(until_ms)),),
    )
