"""Things in doubt: a restore may have lost their keep, so they are cleaned only at an operator's word (I14, I18).

- Whatever the backup knew is in doubt, and so is whatever a holder from before the restore registers anew.
- The end of a lease settles nothing, because another holder may have kept the thing.
- A keep or an erasure ends the doubt about one thing, and an operator ends it for a namespace. If a new lease cancels
  the erasure, the doubt is back.

A namespace has one row for all its things, so ending the doubt takes the same time for any number of them.
"""

from collections.abc import Iterable
from itertools import takewhile

from msgspec.structs import replace

from garbagetruck.cluster.machine import transitions
from garbagetruck.cluster.machine.model import TOKEN_COUNTER_BITS, Doubt, Resource, ResourceState
from garbagetruck.cluster.machine.state import State


def covers(state: State, resource: Resource) -> bool:
    """Whether the resource is in doubt."""
    doubt = state.doubts.rows.get(resource.namespace)
    if doubt is None or not state.will_be_cleaned(resource) or resource.erased_in == state.incarnation:
        return False
    return resource.generation >> TOKEN_COUNTER_BITS < doubt.before_incarnation or resource.doubt_token == doubt.token


def begin(state: State, namespaces: Iterable[str]) -> None:
    """Put all that the backup knew of these namespaces in doubt."""
    token = state.incarnation << TOKEN_COUNTER_BITS
    for name in namespaces:
        state.doubts.put(name, Doubt(name, token, token, state.incarnation))
    index(state)


def note_registered(state: State, resource: Resource, lost_generation: int) -> Resource:
    """A holder has replaced a lost lease. An operator who has ended the doubt meanwhile did not see this thing."""
    is_anew = lost_generation < state.incarnation << TOKEN_COUNTER_BITS < resource.generation
    if not (is_anew and state.features.doubts and state.quarantine):
        return resource
    token = resource.fencing_token
    doubt = state.doubts.get(resource.namespace) or Doubt(resource.namespace, token, token)
    state.doubts.put(doubt.namespace, replace(doubt, generation_max=token))
    return transitions.mark_doubted(state, resource, doubt.token)


def note_erasure(state: State, resource: Resource) -> Resource:
    return update_index(state, transitions.end_doubt(state, resource)) if covers(state, resource) else resource


def end(state: State, namespace: str) -> None:
    state.doubts.discard(namespace)
    state.in_doubt.pop(namespace, None)


def update_index(state: State, resource: Resource) -> Resource:
    """Call it after each change that `covers` depends on."""
    if covers(state, resource):
        state.in_doubt.setdefault(resource.namespace, set()).add(resource.generation)
    elif resource.namespace in state.in_doubt:
        state.in_doubt[resource.namespace].discard(resource.generation)
    return resource


def index(state: State) -> None:
    """Fill `State.in_doubt`."""
    for doubt in state.doubts.values():
        for each in ResourceState:
            generations = state.generations.after((doubt.namespace, each), 0)
            for generation in takewhile(doubt.generation_max.__ge__, generations):
                update_index(state, state.resources.of_generation(generation))
