"""Tracks reused roots: root folders that an earlier cluster with the same cluster id has used (I14, I18).

The earlier cluster's records of what was made permanent are lost, and may have covered things in any store. Therefore
all cleanups wait while any root is recorded as reused. The exception is a temporary thing whose random name was
generated in the current cluster, because the earlier cluster cannot have kept that name.

The leader detects reused roots: see `cleanup/root_watch.py`.
"""

from garbagetruck.cluster.machine.records import Resource, ReusedRoot
from garbagetruck.cluster.machine.records.operations import NoteReusedRoot
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State

REUSED_ROOT_MESSAGE = (
    "an earlier cluster had the same id and its keeps are lost, so any older file may be permanent, and the handlers"
    " clean only temporary things that were newly created under a random name"
)
"""The explanation that users see when a cleanup waits because of a reused root."""


def record_reuse(state: State, operation: NoteReusedRoot) -> Acknowledged:
    """Record that an earlier cluster with the same id has used a root folder, or remove that record."""
    if operation.is_reused:
        state.reused_roots.put(operation.progress_file, ReusedRoot(operation.progress_file))
    else:
        state.reused_roots.discard(operation.progress_file)
    return Acknowledged()


def is_blocked_by_reused_root(state: State, resource: Resource) -> bool:
    """Return True if the resource's cleanup must wait because of a reused root."""
    return bool(state.reused_roots.rows) and not resource.drawn_in
