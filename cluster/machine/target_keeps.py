"""`KeepTarget`: keeps a target without a lease, whether or not a resource owns it. It is never temporary on the way.

Invariants:
- An owner is kept whole, as by a release with `keep_resource`, and only if the receiving node has seen that owner.
- No keep appears within a target that its owner would clean: see `keeps`.
- A keep that a restore has lost never ends in a deletion. Any other owner at or above its target gets a hold, as
  do the restored ones within it (I12).
- Each keep draws a token, by which its caller can later ask whether a restore has lost it.
"""

from garbagetruck.cluster.machine import endings, keeps, lockouts, quarantine, resources, stores
from garbagetruck.cluster.machine.endings import End, Ending
from garbagetruck.cluster.machine.model import (
    TOKEN_COUNTER_BITS,
    Cause,
    EndReason,
    Lease,
    LeaseEnds,
    Resource,
    ResourceKey,
)
from garbagetruck.cluster.machine.operations import AcquireLease, KeepTarget
from garbagetruck.cluster.machine.outcomes import LeaseView, Reason, Refused, TargetKept
from garbagetruck.cluster.machine.standings import ownership
from garbagetruck.cluster.machine.state import State


def keep(state: State, operation: KeepTarget) -> TargetKept | Refused:
    if operation.cleanup is None:
        return _keep_name(state, operation)
    target = operation.cleanup.target
    found = ownership(state, target)
    owner = found.owner
    if owner is not None and owner.generation == operation.generation and not (found.is_part or found.is_going):
        return TargetKept(_keep_owner(state, operation, owner))
    if operation.is_repeat and quarantine.is_recent(state):
        for each in resources.overlapping(state, target):
            if not found.contains_owned or each.generation >> TOKEN_COUNTER_BITS < state.incarnation:
                lockouts.hold_for_displaced(state, each)
    if owner is not None and found.is_going:
        return resources.being_cleaned(state, owner)
    is_safe = found.is_kept or (owner is not None and not state.will_be_cleaned(owner))
    is_contested = found.contains_owned and operation.is_destination
    if found.is_going or is_contested or (owner is not None and not is_safe):
        refusal = resources.may_own(state, target)
        assert refusal is not None, "an owner or an embargo is at, above or within the target"
        return refusal
    keeps.remember_target(state, operation.namespace, operation.name, target)
    stores.note_use(state, (operation.cleanup,))
    token = state.next_token()
    if operation.is_destination or not found.is_kept:
        of_target = (operation.cleanup.handler, target, End.KEPT, operation.holder, operation.labels)
        state.endings.append(
            Ending(state.clock_ms, operation.namespace, operation.name, token, 0, *of_target, cause=Cause.KEPT)
        )
    return TargetKept(token)


def _keep_name(state: State, operation: KeepTarget) -> TargetKept | Refused:
    """Its maker may come back with the cleanups: see `keeps.add_targets`."""
    resource = state.resources.get((operation.namespace, operation.name))
    if resource is not None and resource.cleanup is not None:
        return Refused(Reason.TARGET_IN_USE, f"resource {resource.name!r} has a cleanup by now", "resource")
    keeps.remember_name(state, operation.namespace, operation.name)
    return TargetKept(state.next_token())


def _keep_owner(state: State, operation: KeepTarget, owner: Resource) -> int:
    """A lease begins and ends within this operation, so the rules of a release with `keep_resource` apply."""
    token = state.next_token()
    holder = operation.holder
    lease = Lease("", *owner.key, holder, token, 0, 0, "", state.clock_ms, ())
    resources.attach(state, AcquireLease(operation.entered_ms, owner.namespace, "", "", owner.name, holder, 0), lease)
    resources.detach(state, lease, LeaseEnds(holder), endings.RELEASED, keep=True)
    return token


def backup_lacked(state: State, token: int, lease: LeaseView | None, key: ResourceKey) -> bool:
    """Whether a restore has lost a keep. `token`: its own, or that of its `lease`, which the state may not know."""
    later = (each for each in state.restores.values() if each.incarnation > token >> TOKEN_COUNTER_BITS)
    if (restore := next(later, None)) is None:
        return False
    if lease is None:
        resource = state.resources.get(key)  # it shows that an ended lease, which is forgotten, did not keep it
        is_unkept = resource is not None and resource.generation <= token and state.will_be_cleaned(resource)
        return token > restore.last_token or is_unkept
    return lease.end_reason != EndReason.KEPT.value or lease.ended_ms >= restore.clock_ms
