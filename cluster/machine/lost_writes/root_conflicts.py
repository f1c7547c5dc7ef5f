"""Records the roots that show writes which the log lacks. The leader finds them: see `cleanup/root_watch.py`."""

from garbagetruck.cluster.machine.records.operations import NoteRootConflict
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State


def record_root_conflict(state: State, operation: NoteRootConflict) -> Acknowledged:
    """Record or clear a conflict in a root folder. Nothing is cleaned in a root that has a conflict.

    There is a conflict if the root's progress file shows writes that this cluster's log lacks.
    """
    state.root_conflicts.discard(operation.root_id)
    if operation.conflict is not None:
        state.root_conflicts.put(operation.conflict.id, operation.conflict)
    return Acknowledged()
