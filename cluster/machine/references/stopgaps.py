"""The pauses that a stored state may have, which protected a place while the cluster was too old to record it (I19).

This module says how they are recognised, and ends them.

Invariants:
- A pause ends by itself only if the namespace has exactly the revision that the pause's reason names. Then nothing has
  changed the namespace since a node saw it running, so the pause neither hides nor is an operator's.

FORMAT: the reasons are stored.
"""

from msgspec.structs import replace

from garbagetruck.base.waits import DO_NOT_RESUME
from garbagetruck.cluster.machine.records import EventType, Namespace, sentences
from garbagetruck.cluster.machine.state import State

ACTOR = "garbagetruck"
_PAUSE_REASON = f"{DO_NOT_RESUME}; the pause ends when the place is recorded, if the namespace still has revision "
_RESUME_REASON = "the place is recorded"


def describe_pause(revision: int) -> str:
    """Return the reason of a pause that is meant to give its namespace this revision."""
    return f"{_PAUSE_REASON}{revision}"


def is_pause_for_place(reason: str) -> bool:
    return reason.startswith(_PAUSE_REASON)


def has_own_pause(namespace: Namespace) -> bool:
    """Return True if the namespace is paused for a place, and provably for nothing else."""
    return namespace.paused and namespace.pause_reason == describe_pause(namespace.revision)


def end_own_pauses(state: State) -> None:
    """Resume the namespaces that are paused only for a place. Call this when a place is recorded."""
    for name in sorted(each.name for each in state.namespaces.values() if has_own_pause(each)):
        namespace = state.namespaces[name]
        state.namespaces.put(name, replace(namespace, revision=namespace.revision + 1, paused=False, pause_reason=""))
        state.emit(EventType.CLEANUPS_RESUMED, name, holder=ACTOR, detail=sentences.from_operation(_RESUME_REASON))
