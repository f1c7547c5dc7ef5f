"""Tracks the resources that are *in doubt* after a restore, and so are cleaned only with an operator's approval.

A restore loses the latest writes, which may have included a *keep* that made a resource permanent (I14, I18).

- Every resource in the backup is in doubt. So is every resource that a holder from before the restore creates again,
  and every orphan of a dropped row.
- The end of a lease does not resolve the doubt, because another holder may have kept the resource.
- A keep, or an erasure (`cleanup now`), resolves the doubt for one resource. If a new lease cancels the erasure, the
  resource is in doubt again. An operator can resolve the doubt for a whole namespace.

One record covers all resources of a namespace, so resolving the doubt takes the same time for any number of them.
"""

from collections.abc import Iterable
from itertools import takewhile

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS, Doubt, Resource, ResourceState
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.state import State, transitions


def is_in_doubt(state: State, resource: Resource) -> bool:
    """Return True if the resource is in doubt: a restore may have lost the request that made it permanent."""
    doubt = state.doubts.rows.get(resource.namespace)
    if doubt is None or not state.will_be_cleaned(resource) or resource.erased_in == state.incarnation:
        return False
    is_from_backup = resource.generation >> TOKEN_COUNTER_BITS < doubt.before_incarnation
    return is_from_backup or resource.doubt_token == doubt.token


def put_namespaces_in_doubt(state: State, namespaces: Iterable[str]) -> None:
    """Require an operator's approval before any restored resource of these namespaces is cleaned."""
    token = state.incarnation << TOKEN_COUNTER_BITS
    for name in namespaces:
        state.doubts.put(name, Doubt(name, token, token, state.incarnation))
    build_index(state)


def on_lease_attached(state: State, resource: Resource, operation: AcquireLease) -> Resource:
    """Put a resource in doubt if its new lease replaces a lost one, or end the doubt for an `unkeep`. Return it."""
    if operation.lost_generation:
        resource = _mark_in_doubt_if_recreated(state, resource, operation.lost_generation)
    if state.doubts.rows:
        update_index(state, resource)
    return on_deletion_ordered(state, resource) if operation.unkeep else resource


def _mark_in_doubt_if_recreated(state: State, resource: Resource, lost_generation: int) -> Resource:
    """If a holder has re-created a resource that a restore lost, require an operator's approval for its cleanup.

    The approval is required even if an operator has already approved the namespace's cleanups, because that decision
    did not cover this resource. Return the resource.
    """
    restore_token = state.incarnation << TOKEN_COUNTER_BITS
    is_recreated = lost_generation < restore_token < resource.generation
    if not (is_recreated and state.features.doubts and state.quarantine):
        return resource
    token = resource.fencing_token
    doubt = state.doubts.get(resource.namespace) or Doubt(resource.namespace, token, token)
    state.doubts.put(doubt.namespace, replace(doubt, generation_max=token))
    return transitions.mark_in_doubt(state, resource, doubt.token)


def on_row_dropped(state: State, orphan: Resource) -> None:
    """Put a new orphan in doubt if its namespace's restored resources are: its file may be older than the restore.

    The backup has no resource for a file that only rows held, but a keep of that file may be lost like any other.
    """
    doubt = state.doubts.get(orphan.namespace)
    if doubt is not None and doubt.before_incarnation:
        state.doubts.put(doubt.namespace, replace(doubt, generation_max=orphan.generation))
        update_index(state, transitions.mark_in_doubt(state, orphan, doubt.token))


def on_deletion_ordered(state: State, resource: Resource) -> Resource:
    """Approve the cleanup of a restored resource because an operator has run `cleanup now` on it.

    Return the resource.
    """
    if not is_in_doubt(state, resource):
        return resource
    return update_index(state, transitions.end_doubt(state, resource))


def approve_cleanups_in_namespace(state: State, namespace: str) -> None:
    """Record an operator's approval to clean all resources of a namespace that needed one after a restore."""
    state.doubts.discard(namespace)
    state.in_doubt.pop(namespace, None)


def update_index(state: State, resource: Resource) -> Resource:
    """Add the resource to the index `State.in_doubt`, or remove it, and return the resource.

    Call this after every change that can affect the result of `doubts.is_in_doubt`.
    """
    if is_in_doubt(state, resource):
        state.in_doubt.setdefault(resource.namespace, set()).add(resource.generation)
    elif resource.namespace in state.in_doubt:
        state.in_doubt[resource.namespace].discard(resource.generation)
    return resource


def build_index(state: State) -> None:
    """Build the index `State.in_doubt`."""
    for doubt in state.doubts.values():
        for resource_state in ResourceState:
            generations = state.generations.after((doubt.namespace, resource_state), 0)
            for generation in takewhile(doubt.generation_max.__ge__, generations):
                update_index(state, state.resources.get_by_generation(generation))
