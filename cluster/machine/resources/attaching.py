"""Adds a new lease to its resource, which this creates, joins or adopts."""

from garbagetruck.cluster.machine import erasure_marks, holders, keeping, lost_writes
from garbagetruck.cluster.machine.records import LIVE, EventType, Lease, Resource
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.resources import checks, permanent_uses, protections
from garbagetruck.cluster.machine.state import State, transitions


def attach_lease(state: State, operation: AcquireLease, lease: Lease) -> Resource:
    """Add a new lease to its resource, and return the resource. The resource is created if it does not exist."""
    if operation.lost_generation:
        protections.clear_way_for_writer(state, operation, checks.requested_cleanups(operation))
    resource = state.resources.get((lease.namespace, lease.resource))
    if resource is None:
        grace_ms = operation.grace_ms
        if not state.features.retiming:
            grace_ms = max(grace_ms, state.namespaces.rows[lease.namespace].cleanup.grace_ms_min)
        drawn_in = state.incarnation if operation.is_drawn and not operation.lost_generation else 0
        is_guest = operation.only_protects and protections.needs_guest(state, operation)
        cleanups = checks.requested_cleanups(operation)
        attached = transitions.create(state, lease, cleanups, grace_ms, drawn_in, is_guest=is_guest)
        if operation.only_protects:
            attached = transitions.set_only_protects(state, attached, only_protects=True)
    else:
        attached = _attach_to_existing(state, operation, holders.on_resource_leased_again(state, resource), lease)
    attached = lost_writes.on_lease_attached(state, attached, operation)
    if operation.unkeep:
        keeping.unkeep(state, attached)
    elif operation.cleanup is None:
        keeping.record_reader(state, attached.key)
        if operation.reads:
            permanent_uses.record_use(state, attached.key, operation.reads)
    if state.awaited_holds.rows:
        holders.on_resource_registered(state, attached.key)
        return state.resources[attached.key]
    return attached


def _attach_to_existing(state: State, operation: AcquireLease, resource: Resource, lease: Lease) -> Resource:
    """Add a lease to an existing resource. If the resource is an orphan, this cancels its pending cleanup.

    The request's cleanups are used only if the resource has none yet, if it only protected its target so far, or if it
    was kept and becomes temporary again.
    """
    key = resource.key
    requested = checks.requested_cleanups(operation)
    if resource.erasure_id:
        erasure_marks.note_returning_holder(state, operation)
        requested = ()
    elif operation.only_protects or resource.only_protects:
        requested = protections.choose_new_cleanups(state, operation, resource, requested)
    elif key in state.kept.rows and (
        operation.unkeep or not all(keeping.is_kept(state, each.target) for each in requested)
    ):
        state.kept.pop(key)  # Targets that stay permanent are still protected by their own keep records.
        keeping.record_reader(state, key)
    elif resource.cleanup is not None:
        requested = ()
    reads = state.features.lasting_erasures and (operation.existing or operation.cleanup is None)
    joined = transitions.acquire(state, resource, lease, requested, operation, reads=reads or operation.only_protects)
    if requested and (operation.only_protects or resource.only_protects):
        joined = transitions.set_only_protects(state, joined, only_protects=operation.only_protects)
    if resource.grace_ended and not joined.grace_ended and state.features.erasures:
        state.emit_and_store_resource_event(
            EventType.GRACE_RESTORED, resource, lease_id=lease.id, holder=lease.holder, token=lease.token
        )
    if resource.state is not LIVE:
        for table in state.answers, state.blocked:
            table.discard(key)
        if resource.claims and not resource.erasure_id:
            state.embargoes.discard(key)  # No embargo is needed: nothing was deleted, and no delete is in flight.
        state.emit_and_store_resource_event(
            EventType.RESOURCE_ADOPTED, resource, lease_id=lease.id, holder=lease.holder, token=lease.token
        )
    return joined
