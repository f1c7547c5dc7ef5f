"""Makes kept targets temporary again, when an acquire asks for that with `unkeep`.

Invariants:
- A holder may lease a kept name only to read it, and then owns no target. While that lease lasts, the name's targets
  cannot be unkept under another name (I1). This protection covers up to `TARGETS_READ_MAX` targets
  (`state/tables/keep_table.py`).
- A request for one resource name cannot accidentally undo a keep that was made under another: see `check_unkeep`.

The sweep does two large jobs a part at a time: it unkeeps the contents of a large folder, and it evicts keeps after the
budget is lowered.
"""

from collections.abc import Iterable, Sequence
from itertools import chain

from garbagetruck.cluster.machine.keeping import budget, hashing, lookups
from garbagetruck.cluster.machine.records import CleanupSpec, Marked, Reading, Resource, ResourceKey
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import TimerKind
from garbagetruck.cluster.machine.state.tables.keep_table import NOTHING

UNKEPT_PER_ACQUIRE_MAX = 16
"""The maximum number of keeps that an acquire with `unkeep` removes immediately.

The limit is needed because one log entry may contain a thousand acquires. Any further keeps are removed later, in the
background.
"""


def record_reader(state: State, key: ResourceKey) -> None:
    """Record that the resource's holders may be reading the permanent targets that were kept under its name.

    This prevents other resources from making those targets temporary again.
    """
    if not state.keeps.rows:
        return
    kept_fingerprints = state.keeps.fingerprints_kept_under_name(hashing.name_fingerprint(state, *key))
    if kept_fingerprints:
        state.readings.put(key, Reading(*key, tuple(sorted(kept_fingerprints))))


def check_unkeep(state: State, operation: AcquireLease, cleanups: Sequence[CleanupSpec]) -> Refused | None:
    """Return a refusal if the acquire may not make these targets temporary again, otherwise None.

    It is refused if only other namespaces keep a target, if another resource's holders are reading it, or if it is also
    kept under another name and `unkeep_all` is not set.
    """
    key = (operation.namespace, operation.resource)
    namespace = key[0]
    own_reading = state.readings.get(key)
    for each in cleanups:
        fingerprints = hashing.target_fingerprints(state, each.target)
        keepers = chain.from_iterable(
            lookups.namespaces_with_fingerprint(state, fingerprint) for fingerprint in fingerprints
        )
        # This reads the keepers only until it finds the namespace, because a large folder has many.
        is_kept_only_elsewhere = next(keepers, namespace) != namespace and namespace not in keepers
        if is_kept_only_elsewhere:
            why = f"the target {each.target!r}, or something within it, was kept in another namespace; unkeep it there"
            return Refused(Reason.CLEANUP_CONFLICT, why, "unkeep")
        if any(has_other_readers(state, fingerprint, own_reading) for fingerprint in fingerprints):
            return build_readers_refusal(each.target, "unkeep it when those leases have ended", "unkeep")
    return None if operation.unkeep_all else _check_keeps_of_other_names(state, key, cleanups)


def build_readers_refusal(target: str, remedy: str, field: str) -> Refused:
    why = (
        f"the target {target!r}, or something within it, was kept through another resource, and that"
        " resource still has leases"
    )
    return Refused(Reason.TARGET_IN_USE, f"{why}; {remedy}", field, metadata=(("target", target),))


def has_other_readers(state: State, fingerprint: bytes, own_reading: Reading | None) -> bool:
    """Return True if the holders of another resource are reading the permanent target or folder with this hash.

    `own_reading` is the record of the caller's resource, which is not counted.
    """
    own_count = 1 if own_reading is not None and fingerprint in own_reading.fingerprints else 0
    return state.readings.readers[fingerprint] > own_count


def _check_keeps_of_other_names(state: State, key: ResourceKey, cleanups: Iterable[CleanupSpec]) -> Refused | None:
    """Return a refusal if unkeeping these targets would remove a keep made under another resource name, otherwise None.

    For a folder that contains keeps made under other names, the result depends on whether the folder itself is kept:

    - If it is kept, the request is refused, because the caller may mean to remove only the folder's own keep.
    - If it is not kept, those keeps cause no refusal, because they are all that the caller can mean to remove.
    """
    if not state.features.several_keepers or not lookups.are_keeps_remembered(state):
        return None
    name = hashing.name_fingerprint(state, *key)
    for each in cleanups:
        itself, as_folder = hashing.target_fingerprints(state, each.target)
        is_kept_itself = key[0] in lookups.namespaces_with_fingerprint(state, itself)
        found = state.keeps.find_within(key[0], itself, as_folder) if is_kept_itself else ()
        if any(keep.name not in (name, hashing.partly_unkept_fingerprint(name)) for keep in found):
            why = f"the target {each.target!r}, or something within it, is kept under a name other than {key[1]!r}"
            remedy = 'leave it kept, or unkeep it under all of its names with unkeep="all" (`--unkeep-all`)'
            return Refused(Reason.KEPT_BY_OTHERS, f"{why}; {remedy}", "unkeep", metadata=(("target", each.target),))
    return None


def unkeep(state: State, resource: Resource) -> None:
    """Make the resource's targets, and everything inside them, temporary again by removing its namespace's keeps.

    If there are too many keeps to remove at once, later calls of `sweep` remove the rest.
    """
    state.keeps.discard_by_name_and_target(hashing.name_fingerprint(state, *resource.key), NOTHING)
    if not remove_keeps(state, resource, UNKEPT_PER_ACQUIRE_MAX):
        state.unkeepings.put(resource.key, Marked(*resource.key))


def remove_keeps(state: State, resource: Resource, limit: int) -> bool:
    """Remove up to `limit` of the namespace's keeps at or inside the resource's targets.

    Return True if all of them were removed, and False if the limit was reached.
    """
    own_name = hashing.name_fingerprint(state, *resource.key)
    for each in resource.cleanups:
        removed = state.keeps.discard_within(
            resource.namespace, *hashing.target_fingerprints(state, each.target), limit
        )
        if state.features.several_keepers:
            for name in dict.fromkeys(keep.name for keep in removed):
                if name not in (own_name, hashing.partly_unkept_fingerprint(name)):
                    state.keeps.rename(name, hashing.partly_unkept_fingerprint(name))
        limit -= len(removed)
        if not limit:
            return False
    return True


def has_sweep_work(state: State) -> bool:
    """Return True if keeps have to be removed in the background, because they exceed the budget or are being unkept."""
    return bool(state.unkeepings.rows) or budget.is_over_budget(state)


def sweep(state: State) -> None:
    """Do a limited amount of background work: evict keeps that exceed the budget, and continue the oldest unkeep."""
    budget.evict_over_budget(state, budget.BLOCKS_EVICTED_PER_BATCH_MAX)
    if (first := state.unkeepings.first()) is None:
        return
    resource = state.resources[first[0]]
    if remove_keeps(state, resource, state.bounds.expirations_per_batch_max):
        state.unkeepings.pop(resource.key)
        if state.blocked.discard(resource.key):
            state.timers.schedule(resource.due_ms, TimerKind.CLEANUP_DUE, resource.key, resource.namespace)
