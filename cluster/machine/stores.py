"""The record of each handler's stores (I16): which handlers were used, and where they delete.

A handler gets its row with its first use. The leader then fills in the stores that all voters see, and only an operator
changes one that is recorded. The nodes compare, and decide what to record: see `store_comparison`.
"""

from garbagetruck.cluster.machine.model import ANY_HANDLER, CleanupSpec, HandlerStores
from garbagetruck.cluster.machine.operations import NoteRootConflict, RecordStores
from garbagetruck.cluster.machine.outcomes import Acknowledged, Reason, Refused
from garbagetruck.cluster.machine.state import State


def note_use(state: State, cleanups: tuple[CleanupSpec, ...]) -> None:
    for each in cleanups:
        if each.handler not in state.stores.rows:
            state.stores.put(each.handler, HandlerStores(each.handler))


def note_earlier_uses(state: State) -> None:
    """A keep does not say which handler it is about."""
    for resource in state.resources.values():
        note_use(state, resource.cleanups)
    if state.keeps.rows:
        state.stores.put(ANY_HANDLER, HandlerStores(ANY_HANDLER))


def record(state: State, operation: RecordStores) -> Acknowledged | Refused:
    for row in operation.rows:
        if row.revision != (state.stores.get(row.handler) or HandlerStores(row.handler)).revision + 1:
            message = f"the stores of the handler {row.handler!r} were recorded anew meanwhile; look at `status` again"
            return Refused(Reason.STORES_DIFFER, message, "handlers")
    if ANY_HANDLER in state.stores:
        state.stores.pop(ANY_HANDLER)
    for row in operation.rows:
        state.stores.put(row.handler, row)
    return Acknowledged()


def note_conflict(state: State, operation: NoteRootConflict) -> Acknowledged:
    state.root_conflicts.discard(operation.root_id)
    if operation.conflict is not None:
        state.root_conflicts.put(operation.conflict.id, operation.conflict)
    return Acknowledged()
