"""Records which handlers have been used, and in which stores (buckets, databases, folders) they delete (I16).

A handler gets a row in the table when it is first used. The leader then fills in the stores on which all voters agree.
After that, a change that could redirect a cleanup needs an operator's approval. `store_comparison` compares the nodes'
stores, and decides what to record.
"""

from garbagetruck.cluster.machine.records import ANY_HANDLER, CleanupSpec, HandlerStores
from garbagetruck.cluster.machine.records.operations import RecordStores
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, Refused
from garbagetruck.cluster.machine.state import State


def on_cleanups_registered(state: State, cleanups: tuple[CleanupSpec, ...]) -> None:
    """Record that the handlers of these cleanups are in use.

    A new handler gets a row whose stores are filled in later.
    """
    for each in cleanups:
        if each.handler not in state.stores.rows:
            on_handler_used(state, each.handler)


def on_handler_used(state: State, handler: str) -> None:
    """Record that a handler is in use, unless that is known."""
    if handler not in state.stores.rows:
        state.stores.put(handler, HandlerStores(handler))


def migrate_handler_uses(state: State) -> None:
    """Record which handlers were already in use before the cluster began to record each handler's stores.

    For a target that was made permanent, the cluster does not know the handler. So if there is any such target, add the
    row `ANY_HANDLER`, which means that any handler may have been used.
    """
    for resource in state.resources.values():
        on_cleanups_registered(state, resource.cleanups)
    if state.keeps.rows:
        state.stores.put(ANY_HANDLER, HandlerStores(ANY_HANDLER))


def record_stores(state: State, operation: RecordStores) -> Acknowledged | Refused:
    """Record the handlers' stores. Refuse the whole operation if any of its rows was changed concurrently."""
    for row in operation.rows:
        current = state.stores.get(row.handler) or HandlerStores(row.handler)
        if row.revision != current.revision + 1:
            message = (
                f"another request has just changed which stores are recorded for the handler {row.handler!r}; check"
                " `status` again"
            )
            return Refused(Reason.STORES_DIFFER, message, "handlers")
    if ANY_HANDLER in state.stores:
        state.stores.pop(ANY_HANDLER)
    for row in operation.rows:
        state.stores.put(row.handler, row)
    return Acknowledged()
