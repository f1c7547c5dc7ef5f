"""What a mark for erasure means for the leases, keeps and operators' calls that come after it: see `erasing`.

A lease *finishes first* if a running program may rely on it. The others, tickets and long timers, are *set aside*: they
stay active, but leave `Resource.leases`, and so protect nothing unless the erasure is cancelled.

Invariants:
- Under a mark, no lease changes between those two sorts. The only new leases replace one that a program has lost.
- How a lease that was set aside ends never delays the erasure.
"""

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, TIMER, LeaseKind, kind_after_renewal
from garbagetruck.cluster.machine import holders, keeping, lost_writes
from garbagetruck.cluster.machine.records import Lease, LeaseEnds, Renewal, Resource, Why
from garbagetruck.cluster.machine.records.operations import AcquireLease, RenewLeases
from garbagetruck.cluster.machine.records.outcomes import NO_RETRY, Reason, Refused
from garbagetruck.cluster.machine.state import State, kinds

ERASE_COMMAND = "erase"
CANCEL_COMMAND = "erase --cancel"
RETRY_MS = 1_000
"""The retry delay for a caller that wants a name whose erasure has not ended."""
COMEBACK_MS_MAX = 60_000
"""How much of its grace an erasure leaves to a holder whose session has expired.

Such a holder comes back by itself if it was only cut off. A proxy that restarts looks like the exit of a program.
"""
BRAKE_MS_MAX = 2_000
"""The same for a heartbeat without a session. This is time enough for a brake to engage, if many holders are lost."""
ASK_AGAIN_MS_MAX = 30_000
"""The longest time after which a handler that delays an erasure is asked again, unless thousands are waiting."""
ASK_AGAIN_MS_PER_ERASURE = 4
"""Each question writes to the log, so the more erasures stand, the less often each one asks."""


# -- The two sorts of leases -------------------------------------------------------------------------------------------


def finishes_first(state: State, lease: Lease) -> bool:
    """Return True if an erasure waits for the end of this lease."""
    return _is_relied_on(kinds.kind_of(state, lease), lease.ttl_ms)


def _is_relied_on(kind: LeaseKind, ttl_ms: int) -> bool:
    """Return True for a heartbeat, and for a timer that is short enough to become one when it is renewed."""
    return kind is HEARTBEAT or (kind is TIMER and kind_after_renewal(ttl_ms) is HEARTBEAT)


def note_end_of_lease(state: State, resource: Resource, lease: Lease, end: LeaseEnds) -> Resource:
    """Return the resource with the time until which a program may still use it, although it has lost this lease.

    This is recorded whether or not the resource is marked, because the mark may come a moment later.
    """
    until_ms = 0
    if end.relied_until_ms and finishes_first(state, lease):
        until_ms = end.relied_until_ms
    elif end.expired and kinds.kind_of(state, lease) is HEARTBEAT:
        grace_ms = state.grace_ms(replace(resource, erasure_id=0) if resource.erasure_id else resource)
        wait_ms = min(grace_ms, COMEBACK_MS_MAX if lease.session_id else BRAKE_MS_MAX)
        until_ms = state.clock_ms + wait_ms if wait_ms else 0
    if not (until_ms or end.relied_until_ms):
        return resource
    return replace(resource, in_use_until_ms=max(resource.relied_on_by_program_until_ms, until_ms))


def list_leases(state: State, resource: Resource) -> tuple[str, ...]:
    """Return the ids of the resource's leases, including those that are set aside, oldest first."""
    if not resource.erasure_id:
        return tuple(resource.leases)
    both = (*resource.leases, *state.erasures[resource.key].set_aside)
    return tuple(sorted(both, key=lambda each: state.leases[each].token))


def is_set_aside(state: State, lease: Lease) -> bool:
    erasure = state.erasures.rows.get((lease.namespace, lease.resource))
    return erasure is not None and lease.id in erasure.set_aside


def note_end_of_set_aside(state: State, lease: Lease, ends: LeaseEnds | None, why: Why) -> None:
    """Remove an ended lease from those that are set aside. `ends` sums up the ends of all such leases."""
    erasure = state.erasures[lease.namespace, lease.resource]
    left = tuple(each for each in erasure.set_aside if each != lease.id)
    changed = replace(erasure, set_aside=left, aside_ends=ends, aside_why=why, aside_ended_ms=state.clock_ms)
    state.erasures.put(erasure.key, changed)


def note_returning_holder(state: State, operation: AcquireLease) -> None:
    """Record that a resource's cleanups are its own, if the holder that comes back after a restore has named them."""
    if operation.cleanup is not None:
        erasure = state.erasures[operation.namespace, operation.resource]
        only_protected = operation.only_protects if erasure.has_given_cleanups else erasure.only_protected
        changed = replace(erasure, has_given_cleanups=False, only_protected=only_protected, may_be_folder=True)
        state.erasures.put(erasure.key, replace(changed, must_find=False))


def ask_again_in_ms(state: State, waited_ms: int) -> int:
    """Return when to ask a handler again that has delayed an erasure for `waited_ms`, and has named no time."""
    return max(min(waited_ms // 10, ASK_AGAIN_MS_MAX), len(state.erasures) * ASK_AGAIN_MS_PER_ERASURE)


# -- Refusals ----------------------------------------------------------------------------------------------------------


def refuse_acquire(state: State, operation: AcquireLease, *, replaces_lost_lease: bool) -> Refused | None:
    """Return a refusal if the acquire would protect something that is being erased, or else None.

    A running program may still replace a lease that has expired, or that a restore has lost (I1).
    """
    key = (operation.namespace, operation.resource)
    resource = state.resources.get(key)
    if replaces_lost_lease and _is_for_running_program(state, operation):
        return None
    if resource is not None and resource.erasure_id:
        is_other_generation = operation.generation not in (0, resource.generation)
        return None if is_other_generation else hold_if_in_doubt(state, resource, build_refusal(state, resource))
    requested = () if operation.cleanup is None else (operation.cleanup, *operation.later)
    for each in (*requested, *(resource.cleanups if resource is not None else ())):
        if (owner := find_marked_owner(state, each.target)) is not None:
            return hold_if_in_doubt(state, owner, build_target_refusal(owner, each.target))
    if state.erasures.kept_fingerprints and keeping.is_any_kept_under_name(
        state, key, state.erasures.kept_fingerprints
    ):
        why = f"what was kept under the name {operation.resource!r} is being erased, so it cannot be leased"
        return Refused(Reason.RESOURCE_BEING_CLEANED, why, "resource", RETRY_MS, (("erasure", "yes"),))
    return None


def hold_if_in_doubt(state: State, resource: Resource, refusal: Refused) -> Refused:
    """Place a hold if a lease or keep is refused for a mark that a restore has brought back. Return the refusal.

    The erasure may have ended after the backup was made. The file may then be one that somebody wants to keep (I12).
    """
    if not lost_writes.is_in_doubt(state, resource):
        return refusal
    holders.on_holder_displaced(state, resource)
    why = (
        f"{refusal.message}; a restore has brought this erasure back, and it now waits behind a hold, because it may"
        f" have ended since the backup; if so, run `{CANCEL_COMMAND}`"
    )
    metadata = (*refusal.metadata, ("in_doubt", "yes"), ("advice", CANCEL_COMMAND))
    return replace(refusal, message=why, retry_after_ms=NO_RETRY, metadata=metadata)


def _is_for_running_program(state: State, operation: AcquireLease) -> bool:
    """Return True if the acquire asks only for a lease that finishes first."""
    kind, _ = kinds.kind_for_new_lease(state, operation)
    return _is_relied_on(kind, operation.ttl_ms) and not operation.unkeep


def find_marked_owner(state: State, target: str) -> Resource | None:
    """Return the resource that owns this target, or a folder around it, if that resource is marked."""
    overlap = state.targets.overlap(target)
    generation = state.targets.owner(target) or (overlap and overlap.owner)
    owner = state.resources.get_by_generation(generation) if generation else None
    return owner if owner is not None and owner.erasure_id else None


def check_renewals(state: State, operation: RenewLeases) -> dict[str, Refused]:
    """Return a refusal, by lease id, for each renewal that would promise a time for which an erasure does not wait."""
    refusals = {}
    for lease in filter(None, map(state.leases.get, operation.lease_ids)):
        if lease.namespace != operation.namespace or lease.renewal is Renewal.PROMISED:
            continue
        is_honoured = finishes_first(state, lease) and kind_after_renewal(operation.ttl_ms) is HEARTBEAT
        if not (lease.session_id or is_honoured) and (refusal := check_lease(state, lease)):
            refusals[lease.id] = refusal
    return refusals


def check_lease(state: State, lease: Lease) -> Refused | None:
    """Return a refusal if what this lease protects is being erased, or else None."""
    resource = state.resources[lease.namespace, lease.resource]
    if resource.erasure_id:
        return build_refusal(state, resource)
    if resource.is_guest and (owner := find_marked_owner(state, resource.cleanups[0].target)) is not None:
        return build_target_refusal(owner, resource.cleanups[0].target)
    return None


def build_refusal(state: State, resource: Resource) -> Refused:
    """Return the refusal of a new lease, ticket or keep on a marked resource."""
    reason = state.erasures[resource.key].reason
    why = f"resource {resource.name!r} is being erased ({reason}), so it takes no new lease, ticket or keep"
    return Refused(Reason.RESOURCE_BEING_CLEANED, why, "resource", RETRY_MS, _describe(resource))


def build_target_refusal(owner: Resource, target: str) -> Refused:
    """Return the same for a call that came by another name. Its caller may not be allowed to learn of the owner."""
    why = f"{target!r} is being erased, so it takes no new lease, ticket or keep"
    return Refused(Reason.RESOURCE_BEING_CLEANED, why, "cleanup", RETRY_MS, _describe(owner))


def build_cancel_first_refusal(resource: Resource) -> Refused:
    """Return the refusal of an operator's call that would end a marked resource without erasing it."""
    why = f"resource {resource.name!r} is being erased, and only `{CANCEL_COMMAND}` ends that"
    metadata = (*_describe(resource), ("advice", CANCEL_COMMAND))
    return Refused(Reason.RESOURCE_BEING_CLEANED, why, "resource", metadata=metadata)


def _describe(resource: Resource) -> tuple[tuple[str, str], ...]:
    return (("erasure", "yes"), ("state", resource.state.value))
