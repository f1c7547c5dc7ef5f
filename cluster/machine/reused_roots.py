"""Reused roots: those that an earlier cluster with the same id has cleaned before this one was founded (I14, I18).

That cluster's keeps are lost, and they may have been in any store. So while a root is recorded as reused, every cleanup
waits, except those of names that were drawn in this cluster. The earlier cluster cannot have kept such a name.

The leader decides which roots are reused: see `cleanup/root_watch.py`.
"""

from garbagetruck.cluster.machine.model import Resource, ReusedRoot
from garbagetruck.cluster.machine.operations import NoteReusedRoot
from garbagetruck.cluster.machine.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State

WHY = "an earlier cluster had the same id and its keeps are lost, so the handlers clean only new temporary things"


def note(state: State, operation: NoteReusedRoot) -> Acknowledged:
    if operation.is_reused:
        state.reused_roots.put(operation.progress_file, ReusedRoot(operation.progress_file))
    else:
        state.reused_roots.discard(operation.progress_file)
    return Acknowledged()


def holds(state: State, resource: Resource) -> bool:
    """Whether this resource's cleanup has to wait because of a reused root."""
    return bool(state.reused_roots.rows) and not resource.drawn_in
