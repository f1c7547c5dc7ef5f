"""Releases leases, for their holder or on its behalf.

A release with `keep_resource` makes the resource permanent. Without `Features.keep_while_in_use`, this is allowed only
for the resource's last lease, and only if the resource has no hold.

With `lease_stays`, the lease does not end, so that an erasure still waits for its holder (I20). Such a lease keeps only
once: a later request to keep succeeds without keeping, even if the lease has expired, or the keep was taken back (I6).
"""

from garbagetruck.base.kinds import TICKET
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import erasure_marks, holders, resources
from garbagetruck.cluster.machine.leasing import comebacks, lease_ends, renewing, views
from garbagetruck.cluster.machine.records import Cause, EndedLease, EndReason, Lease, LeaseKeep, Why, endings, sentences
from garbagetruck.cluster.machine.records.operations import ReleaseHolder, ReleaseLeases
from garbagetruck.cluster.machine.records.outcomes import LeasesReleased, Reason, Refused
from garbagetruck.cluster.machine.records.sentences import NOTHING
from garbagetruck.cluster.machine.state import State, kinds, transitions

ENTRY_LAG_MS = 1_500
"""The clock tolerance with which `ReleaseHolder` decides whether a lease is older than the release request.

A lease that was acquired up to this long after the request was received is still released, because the receiving node's
clock may lag. A renewal that would shorten a lease gets a similar age check, but without a tolerance, because failing
to shorten a lease is harmless.
"""
RELEASES = (EndReason.RELEASED, EndReason.KEPT)


def release(state: State, operation: ReleaseLeases) -> LeasesReleased:
    """Release the given leases. Return how many were released, and a refusal for each of the others."""
    released = 0
    refusals: list[tuple[int, Refused]] = []
    for position, lease_id in enumerate(operation.lease_ids):
        refusal = _release_by_id(state, lease_id, operation)
        if refusal is None:
            released += 1
        else:
            refusals.append((position, refusal))
    return LeasesReleased(released, tuple(refusals))


def _release_by_id(state: State, lease_id: str, operation: ReleaseLeases) -> Refused | None:
    """Release one lease. Return None on success, or the refusal."""
    lease = state.leases.rows.get(lease_id)
    if (
        lease is None
        or lease.namespace != operation.namespace
        or (lease.session_id and views.has_session_ended(state, lease))
    ):
        return _check_release_of_ended_lease(state, lease_id, operation)
    if operation.keep_resource:
        return _keep(state, lease, operation)
    if operation.moved_away:
        _note_move(state, lease, operation)
    _end_as_released(state, lease, operation, EndReason.RELEASED)
    return None


def _keep(state: State, lease: Lease, operation: ReleaseLeases) -> Refused | None:
    """Make an active lease's resource permanent, and end the lease unless it stays. Return a refusal, or None."""
    if _has_kept(state, lease.namespace, lease.id):
        if not operation.lease_stays:
            _end_as_released(state, lease, operation, EndReason.KEPT)
        return None
    if state.erasures.rows and (refusal := erasure_marks.check_lease(state, lease)):
        return refusal
    if operation.lease_stays:
        _keep_without_ending(state, lease)
        return None
    if not state.features.keep_while_in_use:
        if refusal := _check_keep_at_old_feature_level(state, lease):
            return refusal
        for each in _other_leases_of_ended_sessions(state, lease):
            lease_ends.end_lease_of_ended_session(state, each)
    if operation.moved_away:
        _note_move(state, lease, operation)
    reason = EndReason.KEPT if state.features.lease_history else EndReason.RELEASED
    _end_as_released(state, lease, operation, reason, keep=True)
    return None


def _note_move(state: State, lease: Lease, operation: ReleaseLeases) -> None:
    if not erasure_marks.is_set_aside(state, lease):
        transitions.mark_moved(state, state.resources[lease.namespace, lease.resource], kept_as=operation.kept_as)


def _has_kept(state: State, namespace: str, lease_id: str) -> bool:
    """Return True if this lease has made its resource permanent without ending."""
    keep = state.lease_keeps.get(lease_id)
    return keep is not None and keep.namespace == namespace


def _keep_without_ending(state: State, lease: Lease) -> None:
    resources.keep_under_lease(state, lease)
    keep = LeaseKeep(lease.id, lease.namespace, state.clock_ms)
    state.lease_keeps.put_and_evict(lease.id, keep, state.bounds.ended_leases_max)


def _check_release_of_ended_lease(state: State, lease_id: str, operation: ReleaseLeases) -> Refused | None:
    """Return a refusal, unless the request repeats a release. It may not add `keep_resource` to that."""
    if operation.keep_resource and _has_kept(state, operation.namespace, lease_id):
        return None
    ended = state.ended_leases.get(lease_id)
    if ended is not None and ended.namespace == operation.namespace and ended.reason in RELEASES:
        return _check_repeated_release(state, ended, keep=operation.keep_resource)
    return views.build_ended_lease_refusal(state, lease_id, operation.namespace)


def release_holder(state: State, operation: ReleaseHolder) -> LeasesReleased:
    """Release a limited number of a holder's leases, oldest first, and report how many remain.

    A request may be applied long after a node received it. Leases that were acquired more than `ENTRY_LAG_MS` after its
    receipt are not released, because the caller cannot have meant them.
    """
    key = (operation.namespace, operation.holder)
    limit = min(operation.limit, state.bounds.expirations_per_batch_max)
    chosen: list[str] = []
    includes_all = True
    for lease_id in state.leases_by_holder.values(key):
        if renewing.was_received_before_change(state, operation, state.leases.rows[lease_id].created_ms, ENTRY_LAG_MS):
            break  # this lease and all following ones are newer than the request
        if len(chosen) == limit:
            includes_all = False
            break
        chosen.append(lease_id)
    released = 0
    for lease_id in chosen:
        lease = state.leases.rows[lease_id]
        if views.has_session_ended(state, lease):
            lease_ends.end_lease_of_ended_session(
                state, lease
            )  # the lease's session has ended, so this is not a release
        else:
            _end_as_released(state, lease, operation, EndReason.RELEASED)
            released += 1
    # If only leases newer than the request are left, report 0. Otherwise a caller that repeats the request until
    # none remain would release those, too.
    remaining = 0 if includes_all else state.leases_by_holder.count(key)
    return LeasesReleased(released, (), remaining)


def _end_as_released(
    state: State, lease: Lease, operation: ReleaseLeases | ReleaseHolder, reason: EndReason, *, keep: bool = False
) -> None:
    """End a lease that is released, either by its holder or by somebody else.

    If somebody else releases it, the holder may still rely on the lease until its deadline, so that deadline is
    recorded. It is not recorded for a ticket, because no program relies on a ticket's deadline.
    """
    relied_until_ms = 0
    detail = NOTHING
    why = endings.RELEASED
    is_unanswered = isinstance(operation, ReleaseLeases) and operation.unanswered
    if operation.on_behalf:
        is_ticket = state.features.lease_kinds and kinds.kind_of(state, lease) is TICKET
        relied_until_ms = state.clock_ms if is_ticket else _promised_deadline_ms(state, lease)
        detail = sentences.describe_released_on_behalf(reason, operation.actor, operation.reason)
        if not is_unanswered:
            why = Why(Cause.REVOKED, operation.actor, operation.reason)
    lease_ends.end_lease(state, lease, reason, why, keep_resource=keep, relied_until_ms=relied_until_ms, detail=detail)
    if is_unanswered:
        comebacks.record_lost_lease(state, lease, reason, state.clock_ms, may_return=True)


def _promised_deadline_ms(state: State, lease: Lease) -> int:
    """Return the time until which the holder of an active lease was promised that the lease would last."""
    return (
        holders.promised_deadline_ms(state, state.sessions[lease.session_id]) if lease.session_id else lease.deadline_ms
    )


UNSWEPT_OTHERS_MAX = 32
"""Limits how many of a resource's other leases are examined when one lease is released with `keep_resource`.

They are examined in order to end those whose session has ended. If the resource has more other leases than this, none
is examined, and the sweep ends them later. The limit is needed because one batch may keep a thousand resources, and its
work delays every other request.
"""


def _other_leases_of_ended_sessions(state: State, lease: Lease) -> list[Lease]:
    """Return the other leases on this lease's resource whose sessions have ended.

    Return an empty list if the resource has more than `UNSWEPT_OTHERS_MAX` other leases.
    """
    leases = state.resources[(lease.namespace, lease.resource)].leases
    if not state.features.keep_before_sweep or len(leases) - 1 > UNSWEPT_OTHERS_MAX:
        return []
    others = [state.leases.rows[each] for each in leases if each != lease.id]
    return [each for each in others if views.has_session_ended(state, each)]


def _check_keep_at_old_feature_level(state: State, lease: Lease) -> Refused | None:
    """Return a refusal if other leases or a hold prevent making the resource permanent, otherwise None.

    This restriction applies only while the cluster has not yet enabled `Features.keep_while_in_use`.
    """
    resource = state.resources[(lease.namespace, lease.resource)]
    others = len(resource.leases) - 1 - len(_other_leases_of_ended_sessions(state, lease))
    if others:
        return Refused(
            Reason.RESOURCE_HAS_OTHER_HOLDERS,
            f"resource {resource.name!r} has {counted(others, 'other lease')}; "
            "only the release of its last lease may keep it",
            "keep_resource",
        )
    if resource.holds:
        return Refused(
            Reason.HOLD_CONFLICT,
            f"resource {resource.name!r} is held ({resource.holds[0].id!r}); remove the hold before keeping it",
            "keep_resource",
        )
    return None


def _check_repeated_release(state: State, ended: EndedLease, *, keep: bool) -> Refused | None:
    """Return a refusal if a repeated release asks for `keep_resource` although the first did not, otherwise None."""
    if not keep or ended.reason is EndReason.KEPT:
        return None
    key = (ended.namespace, ended.resource)
    record = state.resources.get(key) or state.tombstones.get(key)
    # Older versions did not record whether the release made the resource permanent. Assume that it did if neither the
    # resource nor a tombstone remains for that generation.
    if not ended.created_ms and (record is None or record.generation > ended.token):
        return None
    return Refused(
        Reason.LEASE_ENDED,
        f"lease {ended.id!r} was released before, without keep_resource; if {ended.resource!r} is not cleaned yet, "
        "acquire it with `existing` (`lease acquire --existing`), and release that lease with keep_resource",
        "lease_id",
        metadata=(("ended_ms", str(ended.ended_ms)), ("end_reason", ended.reason.value), ("resource", ended.resource)),
    )
