"""The holds and pauses that protect a place while the cluster is too old to record it (I19).

Nodes make them with operations that every version knows. This module says how they are recognised, and ends the pauses.

Invariants:
- A pause ends by itself only if the namespace has exactly the revision that the pause's reason names. Then nothing has
  changed the namespace since a node saw it running, so the pause neither hides nor is an operator's.

FORMAT: nodes of different versions must write the same ids and reasons.
"""

import hashlib

from msgspec.structs import replace

from garbagetruck.base.waits import DO_NOT_RESUME
from garbagetruck.cluster.machine.records import EventType, Hold, Namespace, sentences
from garbagetruck.cluster.machine.state import State

ACTOR = "garbagetruck"
SAFE_GRACE_MS = 2_000
"""The least grace in which a node that follows the leader can be expected to place its hold."""
HOLD_REASON = (
    "rows of a database may refer to this file, and the cluster can ask for them only when every member is upgraded;"
    " a node that declares the place then ends this hold, and if none does any more, `status` says what to do"
)
_PAUSE_REASON = f"{DO_NOT_RESUME}; the pause ends when the place is recorded, if the namespace still has revision "
_RESUME_REASON = "the place is recorded"


def name_hold(target: str) -> str:
    """Return the id of the holds for the place with this target. It outlasts a change of the declaration's name."""
    return "references-" + hashlib.sha256(target.encode()).hexdigest()[:8]


def is_hold_for_place(hold: Hold) -> bool:
    return hold.actor == ACTOR and hold.reason == HOLD_REASON


def has_short_grace(namespace: Namespace) -> bool:
    """Return True if a cleanup in the namespace may begin before a node can place its hold."""
    graces_ms = (namespace.cleanup.grace_ms_min, namespace.scratch_grace_ms)
    return any(each is not None and each < SAFE_GRACE_MS for each in graces_ms)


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
