"""Puts the mark of an erasure on a resource."""

from msgspec.structs import replace

from garbagetruck.cluster.machine import cleaning, holders, keeping, lost_writes, resources, targets
from garbagetruck.cluster.machine.erasing import checks
from garbagetruck.cluster.machine.records import (
    DEAD_LETTER,
    DUE,
    ORPHANED,
    AnswerKind,
    Erasure,
    EventType,
    Resource,
    ResourceKey,
    Tombstone,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import EraseResource
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged, Refused
from garbagetruck.cluster.machine.state import State, transitions


def erase(state: State, operation: EraseResource) -> ErasureChanged | Refused:
    """Mark a resource for erasure. If it is marked already, ask again at once for whatever the erasure waits for."""
    if refusal := checks.check_erasure(state, operation):
        return refusal
    key = checks.get_key(operation)
    if key not in state.erasures:
        _mark(state, operation)
    resource = lost_writes.on_deletion_ordered(state, state.resources[key])
    if resource.state is DEAD_LETTER or (resource.state is DUE and resource.due_ms > state.clock_ms):
        cleaning.make_due_now(state, resource)
    elif resource.state is ORPHANED and resource.due_ms <= state.clock_ms:
        resources.make_orphan_due(state, resource)
    return ErasureChanged(resource.erasure_id, resource.name)


def _mark(state: State, operation: EraseResource) -> None:
    key = checks.get_key(operation)
    earlier = state.resources.get(key) or state.tombstones.get(key)
    resource = earlier if isinstance(earlier, Resource) else transitions.create_for_erasure(state, key)
    given = () if resource.cleanups else operation.cleanups
    resources.make_guests_of_other_owners(state, key, resource.cleanups or given)
    if resource.is_guest:
        resource = transitions.set_guest(state, resource, is_guest=False)
    first = checks.list_leases_that_finish_first(state, resource)
    finishing = frozenset(first)
    erasure = Erasure(
        id=state.issue_fencing_token(),
        namespace=resource.namespace,
        name=resource.name,
        actor=operation.actor,
        reason=operation.reason,
        requested_ms=state.clock_ms,
        may_be_folder=operation.may_be_folder or not (given or state.features.facts_for_erasures),
        must_find=operation.must_find and not isinstance(earlier, Resource),
        kept_fingerprints=keeping.list_kept_fingerprints(state, resource.cleanups or given),
        set_aside=tuple(each for each in resource.leases if each not in finishing),
        has_given_cleanups=bool(given),
        kept=state.kept.discard(key),
        only_protected=resource.only_protects,
        erased_in=resource.erased_in,
        earlier_deletion=earlier.number if isinstance(earlier, Tombstone) else 0,
    )
    state.erasures.put(key, erasure)
    state.blocked.discard(key)
    _drop_wait_for_handler(state, key)
    due_ms = resources.grace_ends_ms(state, replace(resource, erasure_id=erasure.id), state.clock_ms)
    marked = transitions.mark_for_erasure(state, resource, erasure.id, given, first, due_ms)
    detail = sentences.from_operation(operation.reason)
    state.emit_and_store_resource_event(EventType.ERASURE_REQUESTED, marked, detail, holder=operation.actor)
    targets.on_cleanups_registered(state, given)
    holders.on_resource_registered(state, key)


def _drop_wait_for_handler(state: State, key: ResourceKey) -> None:
    """Drop a handler's "not yet", which was the answer to another question than the one that is asked next."""
    answer = state.answers.get(key)
    if answer is not None and answer.kind is AnswerKind.NOT_YET and not answer.begun:
        state.answers.pop(key)
