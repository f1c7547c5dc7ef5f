"""The rules for *permanent uses*: resources through which programs read a kept or untracked thing (I20).

Such a resource has no cleanup and owns no target, so it is forgotten with its last lease. It only notes the target that
its holders use.

Invariants:
- It delays nothing but erasures: a marked orphan does not fall due while one of its targets overlaps that target. This
  holds whatever their namespaces are.
- It takes no new lease while such an erasure stands, so new readers cannot put that off for ever.
"""

from garbagetruck.cluster.machine import erasure_marks, targets
from garbagetruck.cluster.machine.records import ORPHANED, PermanentUse, Resource, ResourceKey
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.resources import grace
from garbagetruck.cluster.machine.state import State, transitions


def check_use(state: State, target: str) -> Refused | None:
    """Return a refusal if an erasure will delete this target, or a part of it. Otherwise return None."""
    marked = _list_marked_owners(state, target)
    return erasure_marks.build_target_refusal(marked[0], target) if marked else None


def record_use(state: State, key: ResourceKey, target: str) -> None:
    state.permanent_uses.put(key, PermanentUse(*key, target))


def is_erasure_delayed(state: State, resource: Resource) -> bool:
    """Return True if the resource is marked, and a program uses something that its erasure would delete."""
    return bool(resource.erasure_id) and any(state.permanent_uses.overlaps(each.target) for each in resource.cleanups)


def delay_erasure(state: State, orphan: Resource) -> None:
    """Leave a marked resource an orphan. It is looked at again when a use ends, and from time to time."""
    transitions.set_grace_end(state, orphan, state.clock_ms + erasure_marks.ASK_AGAIN_MS_MAX)


def on_use_ended(state: State, target: str) -> None:
    """Have the sweep look at the erasures that have waited for a use of this target."""
    for each in _list_marked_owners(state, target):
        if each.state is ORPHANED:
            transitions.set_grace_end(state, each, grace.grace_ends_ms(state, each, state.clock_ms))


def _list_marked_owners(state: State, target: str) -> list[Resource]:
    owners = targets.find_overlapping_owners(state, target) if state.erasures.rows else []
    return [each for each in owners if each.erasure_id]
