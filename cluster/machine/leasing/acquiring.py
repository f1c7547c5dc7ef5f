"""Grants a new lease, or refuses it."""

from collections.abc import Callable
from functools import lru_cache

from msgspec.structs import replace

from garbagetruck.base.kinds import TICKET
from garbagetruck.cluster.machine import erasure_marks, holders, keeping, resources, targets
from garbagetruck.cluster.machine.leasing import admissions, comebacks, lease_ends, sessions, views
from garbagetruck.cluster.machine.leasing.sessions import RAISE_IT
from garbagetruck.cluster.machine.leasing.views import ACTIVE
from garbagetruck.cluster.machine.records import EndedLease, EndReason, EventType, Lease, Renewal, Resource, sentences
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, LeaseView, Reason, Refused, build_quota_refusal
from garbagetruck.cluster.machine.state import State, kinds, transitions

RELEASE_OR_RAISE = f"release leases, {RAISE_IT}"
# This alias speeds up hot paths: a global is quicker to look up than an enum member.
_ACQUIRED = EventType.LEASE_ACQUIRED
_NO_KIND = (None, Renewal.UNRECORDED)
_intern_int: Callable[[int], int] = lru_cache(maxsize=16)(int)
"""A cache that returns one shared object for equal integers, which saves 32 bytes for each integer a lease stores."""


def acquire(state: State, operation: AcquireLease) -> LeaseGranted | Refused:
    """Grant a new lease on a resource, creating the resource if necessary, or return a refusal."""
    if refusal := _check_lease_id_and_session(state, operation):
        return refusal
    was_lost = operation.lost_generation and comebacks.replaces_lease_lost_in_restore(state, operation)
    if was_lost:
        _forget_superseded_resources(state, operation)
    is_back = comebacks.is_comeback(state, operation)
    is_admitted = not is_back and operation.ticket_id != "" and admissions.is_admitted_by_ticket(state, operation)
    bypasses_limits = is_back or is_admitted
    if refusal := _check_acquire(state, operation, is_replacing=is_back or bool(was_lost), is_exempt=bypasses_limits):
        return refusal
    session = state.sessions.get(operation.session_id) if operation.session_id else None
    if session is not None:
        session = sessions.renew_session(state, session, operation.caller)
    namespace = state.namespaces.rows[operation.namespace].name  # reuse the stored string, to save memory
    holder = session.holder if session is not None else state.holders.intern(namespace, operation.holder)
    kind, renewal = kinds.kind_for_new_lease(state, operation) if state.features.lease_kinds else _NO_KIND
    lease = Lease(
        id=operation.lease_id,
        namespace=namespace,
        resource=operation.resource,
        holder=holder,
        token=state.issue_fencing_token(),
        ttl_ms=session.ttl_ms if session is not None else _intern_int(operation.ttl_ms),
        deadline_ms=0 if session is not None else _intern_int(state.clock_ms + operation.ttl_ms),
        session_id=session.id if session is not None else "",
        created_ms=state.clock_ms,
        labels=operation.labels,
        kind=kind,
        renewal=renewal,
    )
    resource = resources.attach_lease(state, operation, lease)
    state.add_lease(lease)
    if was_lost:
        keeping.on_lost_lease_replaced(state, resource)
    if operation.cleanup is not None and state.features.stores:
        targets.on_cleanups_registered(state, (operation.cleanup, *operation.later))
    lease_ends.emit_lease_event(state, _ACQUIRED, lease)
    if is_back:
        _mark_expired_lease_as_replaced(state, lease, resource)
    elif is_admitted:
        admissions.record_ticket_admission(state, operation.ticket_id, lease)
    if operation.renewed:
        state.record_renewer(lease.namespace, lease.holder)
        if state.features.causes and not kind:
            resource = transitions.mark_renewed(state, state.resources[resource.key], lease.token)
    holders.on_lease_acquired(state, lease, operation.caller)
    return _build_acquire_response(state, views.view_lease(state, lease, state.clock_ms), resource)


def _check_acquire(state: State, operation: AcquireLease, *, is_replacing: bool, is_exempt: bool) -> Refused | None:
    """Return a refusal if an erasure, a quota or the resource forbids the lease, or else None.

    `is_replacing` means that the lease replaces a lost one, and `is_exempt` that no quota applies to it.
    """
    if state.erasures.rows:
        if operation.reads and (refusal := resources.check_use(state, operation.reads)):
            return refusal
        if refusal := erasure_marks.refuse_acquire(state, operation, replaces_lost_lease=is_replacing):
            return refusal
    if not is_exempt and (refusal := _check_lease_quotas(state, operation)):
        return refusal
    return resources.check_acquire(state, operation, is_back=is_exempt)


def _mark_expired_lease_as_replaced(state: State, lease: Lease, resource: Resource) -> None:
    """Record that the new `lease` has replaced its holder's expired lease.

    An acquire that replaces an expired lease is exempt from quotas. The record ensures that each expired lease gives
    this exemption only once.
    """
    expired_id = comebacks.find_expired_lease_id(state, resource.key, resource.generation, lease.holder)
    if expired_id in state.leases:
        lease_ends.end_lease_of_ended_session(state, state.leases[expired_id])
    comebacks.record_lease_reacquired(state, lease, expired_id)


def _build_acquire_response(state: State, lease: LeaseView, resource: Resource | None) -> LeaseGranted:
    """Build the response to an acquire, including whether the resource is permanent or contains something permanent."""
    if resource is None or not state.features.generations:
        return LeaseGranted(lease)
    kept, contains_kept = keeping.get_kept_flags(state, resource)
    return LeaseGranted(lease, resource.generation, kept, contains_kept)


def _check_lease_id_and_session(state: State, operation: AcquireLease) -> Refused | None:
    """Return a refusal if the lease id is taken, or the session has ended or belongs to another holder. Else None."""
    if operation.lease_id in state.leases.rows or operation.lease_id in state.ended_leases.rows:
        return Refused(
            Reason.LEASE_ID_TAKEN, "the randomly generated lease id is already in use; try again", "lease_id", 0
        )
    if operation.session_id:
        session = state.sessions.get(operation.session_id)
        if session is None or session.namespace != operation.namespace:
            return views.build_ended_session_refusal(state, operation.session_id, operation.namespace)
        if operation.holder and session.holder != operation.holder:
            return Refused(
                Reason.HOLDER_MISMATCH,
                f"session {session.id!r} belongs to {session.holder!r}, not to {operation.holder!r}",
                "holder",
            )
    return None


def _check_lease_quotas(state: State, operation: AcquireLease) -> Refused | None:
    """Return a refusal if the cluster is overloaded, or the new lease would exceed a quota. Otherwise return None.

    The check is skipped if the requested generation of the resource can no longer be leased. The holder then learns
    that the generation is gone, and stops retrying.
    """
    if comebacks.is_too_late_to_reacquire(state, (operation.namespace, operation.resource), operation.generation):
        return None
    if operation.only_comeback:
        return comebacks.NO_ROOM
    namespace = state.namespaces.rows[operation.namespace]
    holder = state.sessions[operation.session_id].holder if operation.session_id else operation.holder
    if state.lease_tokens.counts.get(operation.namespace, 0) >= namespace.limits.leases_max:
        return build_quota_refusal(
            f"namespace {namespace.name!r}", "leases_max", namespace.limits.leases_max, RELEASE_OR_RAISE
        )
    lease_count = state.leases_by_holder.count((operation.namespace, holder))
    if (
        lease_count >= namespace.limits.leases_per_holder_max
        and kinds.kind_for_new_lease(state, operation)[0] is not TICKET
    ):
        return build_quota_refusal(
            f"holder {holder!r}", "leases_per_holder_max", namespace.limits.leases_per_holder_max, RELEASE_OR_RAISE
        )
    return None


def _forget_superseded_resources(state: State, operation: AcquireLease) -> None:
    """Forget outdated resources that a restore brought back, and whose cleanups would delete this holder's data (I9).

    Before the restore, the holder had a lease on a newer generation (`lost_generation`), which the backup lacks. That
    generation owned the requested name and targets. So any resource that owns them in the backup is outdated: it had
    already been removed. Such resources are forgotten even if the acquire is then refused (I12). They can be forgotten
    only while cleanups are still suspended after the restore.

    A resource is not forgotten if it has been leased or marked for erasure more recently, has a hold, or is in another
    namespace. If a resource that stays has a different name than the requested one, the holder's lease cannot protect
    its target. That resource therefore gets a hold.

    A lease that only protects may have been a guest's, so it proves nothing about the owner of its target. And an
    owner that only protects deletes nothing, so it stays, and becomes a guest.
    """
    generation = operation.lost_generation
    key = (operation.namespace, operation.resource)
    cleanups = (operation.cleanup, *operation.later) if operation.cleanup and not operation.only_protects else ()
    needed = [each.target for each in cleanups if not resources.may_take_back(state, operation, each.target)]
    owners = [owner.key for target in needed for owner in targets.find_overlapping_owners(state, target)]
    for each_key in dict.fromkeys((key, *owners)):
        if (other := state.resources.get(each_key)) is not None:
            is_newer = max(other.fencing_token, other.erasure_id) >= generation
            is_erased_since = other.erasure_id and other.erased_in == state.incarnation
            if other.namespace != operation.namespace or is_newer or is_erased_since or other.holds:
                if each_key != key:
                    holders.on_holder_displaced(state, other)
                continue
            for lease_id in erasure_marks.list_leases(state, other):
                lease_ends.remove_lease(state, state.leases[lease_id], EndReason.RESOURCE_FORGOTTEN)
            if other.erasure_id:  # It had ended before the newer generation began, but the backup does not say how.
                state.erasures.pop(each_key)
            resources.forget(state, other, sentences.describe_replaced_generation(generation))
        state.embargoes.discard(each_key)


def respond_to_retried_acquire(state: State, operation: AcquireLease, lease_id: str, first_ms: int) -> LeaseGranted:
    """Respond to a retried acquire with the lease that the first request created.

    The response shows the lease's current state, because the client measures the remaining time from its latest
    request.
    """
    view = views.find_lease(state, lease_id, state.clock_ms)
    if view is None:  # the lease has ended, and its record has been evicted
        ended = EndedLease(
            id=lease_id,
            namespace=operation.namespace,
            resource=operation.resource,
            holder=operation.holder,
            token=0,
            ttl_ms=operation.ttl_ms,
            session_id=operation.session_id,
            ended_ms=first_ms,
            reason=EndReason.RELEASED,
            labels=operation.labels,
        )
        view = views.view_ended_lease(state, ended)
    is_active = view.state is ACTIVE
    if is_active and view.session_id in state.overdue.rows:
        view = replace(view, remaining_ms=holders.promised_remaining_ms(state, view.session_id))
    resource = state.resources[operation.namespace, operation.resource] if is_active else None
    return _build_acquire_response(state, comebacks.view_lease_for_holder(state, view), resource)
