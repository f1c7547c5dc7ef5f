"""Records a name or a target as kept."""

from garbagetruck.cluster.machine.keeping import budget, hashing, lookups
from garbagetruck.cluster.machine.records import RecentKeep, Resource
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.tables.keep_table import NOTHING, Keep, unpack_keeps


def remember(state: State, resource: Resource, *, is_by_handler: bool = False) -> None:
    """Record the resource's name, and the targets of its remaining cleanups, as permanent.

    Nothing is recorded if the cluster has no memory budget for keeps.
    """
    state.unkeepings.discard(resource.key)
    if not lookups.are_keeps_remembered(state):
        return
    if resource.cleanup is None:
        remember_name(state, *resource.key)
        return
    name = hashing.name_fingerprint(state, *resource.key)
    for each in resource.cleanups_left:
        _add_keep(state, resource.namespace, name, each.target)
    budget.evict_over_budget(state, 1)
    is_named_by_path = resource.steps is None and (resource.name.startswith("/") or "://" in resource.name)
    if state.features.erasures and not is_named_by_path:
        state.recent_keeps.discard(resource.key)  # so that the table stays sorted by time
        is_by_handler = is_by_handler and state.features.facts_for_erasures
        recent = RecentKeep(*resource.key, resource.cleanups_left, state.clock_ms, is_by_handler)
        state.recent_keeps.put(resource.key, recent)


def remember_name(state: State, namespace: str, name: str) -> None:
    """Record a resource name as permanent, without any target."""
    if lookups.are_keeps_remembered(state):
        keep = Keep(hashing.name_fingerprint(state, namespace, name), NOTHING, NOTHING, _now_s(state))
        state.keeps.add(namespace, keep, ())
        budget.evict_over_budget(state, 1)


def remember_target(state: State, namespace: str, name: str, target: str) -> None:
    """Record a single target as permanent under the resource name `name`.

    If the namespace already keeps the target under another name, that record is refreshed, and `name` is not added.
    Adding a second name would make it impossible to unkeep the target through its first name.
    """
    if lookups.are_keeps_remembered(state):
        earlier = next(
            state.keeps.find_within(namespace, hashing.target_fingerprints(state, target).itself, NOTHING), None
        )
        name_fingerprint = earlier.name if earlier else hashing.name_fingerprint(state, namespace, name)
        _add_keep(state, namespace, name_fingerprint, target)
        budget.evict_over_budget(state, 1)


def _add_keep(state: State, namespace: str, name: bytes, target: str) -> None:
    folders = hashing.folder_fingerprints(state.cluster_id, target.rpartition("/")[0])
    parent = folders[0] if folders else NOTHING
    keep = Keep(name, hashing.target_fingerprints(state, target).itself, parent, _now_s(state))
    state.keeps.add(namespace, keep, folders)


def _now_s(state: State) -> int:
    """Return the cluster time in seconds.

    The result is capped to the 32 bits in which a keep stores its time, so that no timestamp can cause an error.
    """
    return min(state.clock_ms // 1_000, 2**32 - 1)


def on_lost_lease_replaced(state: State, resource: Resource) -> None:
    """Make a resource's targets permanent, if its name was made permanent before the cluster knew those targets.

    This can happen after a restore. A program that only reads the resource may keep it by name, before the resource's
    creator has reconnected and registered the cleanups again. That keep then covers no target, or only the targets of
    an earlier generation that was in the backup.
    """
    name = hashing.name_fingerprint(state, *resource.key)
    if resource.cleanup is None or not any(lookups.namespaces_with_fingerprint(state, name)):
        return
    restore = state.restores.get(state.incarnation)
    kept_times_s = (
        each.kept_s
        for block in state.keeps.blocks_containing(name)
        for each in unpack_keeps(block)
        if each.name == name
    )
    has_no_targets = not state.keeps.fingerprints_kept_under_name(name)
    if has_no_targets or (restore and max(kept_times_s, default=-1) >= restore.clock_ms // 1_000):
        remember(state, resource)
