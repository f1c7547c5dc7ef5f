"""Finds out whether a name or target is kept, and whether keeps block a cleanup. Nothing here changes the state."""

from collections.abc import Iterable, Iterator
from itertools import chain

from garbagetruck.cluster.machine.keeping import hashing
from garbagetruck.cluster.machine.records import CleanupSpec, RecentKeep, Resource, ResourceKey
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.cluster.machine.state.tables.keep_table import FINGERPRINT_BYTES, NOTHING, unpack_keeps


def are_keeps_remembered(state: State) -> bool:
    """Return True if the cluster has a memory budget for keeps that is greater than 0."""
    return state.keeping is not None and state.keeping.mib_max > 0


def namespaces_with_fingerprint(state: State, fingerprint: bytes) -> Iterator[str]:
    """Iterate over the namespaces that keep a name or target with this hash. A namespace may appear more than once."""
    keep_blocks = state.keeps.blocks_containing(fingerprint) if are_keeps_remembered(state) else ()
    return (each.namespace for each in keep_blocks)


def is_kept(state: State, target: str, *, besides: str = "") -> bool:
    """Return True if a namespace other than `besides` has made the target permanent."""
    if not state.keeps.rows:
        return False
    keepers = namespaces_with_fingerprint(state, hashing.target_fingerprints(state, target).itself)
    return any(each != besides for each in keepers)


def namespaces_keeping(state: State, target: str) -> set[str]:
    """Return the namespaces that have made the target, or one of its parent folders, permanent."""
    fingerprints = (hashing.target_fingerprints(state, each).itself for each in (target, *parent_paths(target)))
    return {name for each in fingerprints for name in namespaces_with_fingerprint(state, each)}


def contains_kept(state: State, target: str, *, besides: str = "") -> bool:
    """Return True if a namespace other than `besides` has made something inside the target permanent."""
    if not state.keeps.rows:
        return False
    keepers = namespaces_with_fingerprint(state, hashing.target_fingerprints(state, target).as_folder)
    return any(each != besides for each in keepers)


def are_targets_certainly_not_kept(state: State, cleanups: Iterable[CleanupSpec]) -> bool:
    """Return True if none of the cleanups' targets is kept or contains anything that is kept.

    This is a fast pre-check that runs for every acquire and orphan. A result of False requires an exact check.
    """
    if not state.keeps.rows:
        return True
    find_blocks = state.keeps.blocks_containing
    for each in cleanups:
        digest = hashing.hash_text(state.cluster_id, each.target)
        if find_blocks(digest[:FINGERPRINT_BYTES]) or find_blocks(digest[FINGERPRINT_BYTES:]):
            return False
    return True


def oldest_keep_of_name_ms(state: State, namespace: str, name: str) -> int | None:
    """Return the time of the oldest remembered keep of this resource name, or None if there is none."""
    if not state.keeps.rows or not are_keeps_remembered(state):
        return None
    fingerprint = hashing.name_fingerprint(state, namespace, name)
    found = (each for block in state.keeps.blocks_containing(fingerprint) for each in unpack_keeps(block))
    return next((each.kept_s * 1_000 for each in found if each.name == fingerprint), None)


def find_name_of_keep(state: State, namespace: str, target: str) -> str:
    """Return the resource name under which the namespace kept this target, or "" if that is no longer known.

    A keep stores only a hash of its name. So this scans the events and ended leases for those of the same second.
    """
    keep = next(state.keeps.find_within(namespace, hashing.target_fingerprints(state, target).itself, NOTHING), None)
    if keep is None:
        return ""
    of_events = (each.resource for each in state.events if each.at_ms // 1_000 == keep.kept_s)
    of_leases = (each.resource for each in state.ended_leases.values() if each.ended_ms // 1_000 == keep.kept_s)
    names = chain(of_events, of_leases)
    return next((each for each in names if hashing.name_fingerprint(state, namespace, each) == keep.name), "")


def is_name_kept(state: State, namespace: str, name: str) -> bool:
    """Return True if a resource with this name was made permanent.

    The result turns False as soon as an unkeep of one of the name's targets has begun. From then on, a new lease on the
    name would come too late to protect that target.
    """
    if not state.keeps.rows:
        return False
    fingerprint = hashing.name_fingerprint(state, namespace, name)
    if not any(namespaces_with_fingerprint(state, fingerprint)):
        return False
    being_unkept = (each for key in state.unkeepings if key[0] == namespace for each in state.resources[key].cleanups)
    kept_fingerprints = state.keeps.fingerprints_kept_under_name(fingerprint) if state.unkeepings.rows else set()
    return all(kept_fingerprints.isdisjoint(hashing.target_fingerprints(state, each.target)) for each in being_unkept)


def kept_targets(state: State, resource: Resource) -> tuple[str, ...]:
    """Return the targets of the resource's remaining cleanups that will be skipped because they are permanent."""
    besides = _namespace_if_unkeep_pending(state, resource)
    return tuple(each.target for each in resource.cleanups_left if is_kept(state, each.target, besides=besides))


def targets_contain_keeps(state: State, resource: Resource) -> bool:
    """Return True if a target of the resource's remaining cleanups has something permanent inside it.

    Keeps that the resource itself is in the process of removing do not count.
    """
    besides = _namespace_if_unkeep_pending(state, resource)
    return any(contains_kept(state, each.target, besides=besides) for each in resource.cleanups_left)


def get_kept_flags(state: State, resource: Resource) -> tuple[bool, bool]:
    """Return two flags for the response to an acquire: (is kept, contains something kept).

    The first is True if the resource or one of its targets is permanent. The second is True if something inside one of
    its targets is permanent.
    """
    kept = bool(state.kept.rows) and resource.key in state.kept.rows
    if not state.keeps.rows:
        return kept, False
    if resource.cleanup is None:
        return kept or is_name_kept(state, *resource.key), False
    if are_targets_certainly_not_kept(state, resource.cleanups):
        return kept, False
    return kept or bool(kept_targets(state, resource)), targets_contain_keeps(state, resource)


def stays_kept(state: State, owner: Resource, target: str) -> bool:
    """Return True if the target is permanent, and the resource that owns it is not making it temporary again."""
    return is_kept(state, target, besides=_namespace_if_unkeep_pending(state, owner))


def _namespace_if_unkeep_pending(state: State, resource: Resource) -> str:
    """Return the resource's namespace if its targets are being erased or made temporary again, otherwise ""."""
    return resource.namespace if resource.erasure_id or resource.key in state.unkeepings.rows else ""


def blocks_cleanup(state: State, orphan: Resource) -> bool:
    """Return True if keeps prevent the orphan's cleanups from becoming due.

    This is the case while a target contains something permanent, or while a target is still being made temporary again.
    If the orphan has several cleanups, one such target blocks all of them.
    """
    if not state.keeps.rows or orphan.erasure_id or are_targets_certainly_not_kept(state, orphan.cleanups):
        return False
    return orphan.key in state.unkeepings.rows or targets_contain_keeps(state, orphan)


def find_keep_of_target_ms(state: State, namespace: str, target: str) -> int | None:
    """Return when the namespace last kept exactly this target, or None if it has no such keep."""
    if not state.keeps.rows or not are_keeps_remembered(state):
        return None
    found = state.keeps.find_within(namespace, hashing.target_fingerprints(state, target).itself, NOTHING)
    return max((each.kept_s * 1_000 for each in found), default=None)


def find_nearest_keep(state: State, namespace: str, target: str) -> str:
    """Return the target if the namespace has kept it, or else the closest folder around it that it has, or ""."""
    kept = [
        each for each in (target, *parent_paths(target)) if find_keep_of_target_ms(state, namespace, each) is not None
    ]
    return max(kept, key=len, default="")


def find_recent_keep(state: State, namespace: str, target: str) -> RecentKeep | None:
    """Return the record of the namespace's last keep of the target, or None if `recent_keeps` does not have it."""
    kept_ms = find_keep_of_target_ms(state, namespace, target)
    for each in reversed(state.recent_keeps.rows.values()):
        if kept_ms is None or each.kept_ms < kept_ms:
            break
        if each.namespace == namespace and any(cleanup.target == target for cleanup in each.cleanups):
            return each
    return None


def find_reader_of_keep(state: State, namespace: str, target: str) -> str:
    """Return the name of a resource whose holders are reading this kept target, or "". This scans all such readers."""
    fingerprint = hashing.target_fingerprints(state, target).itself
    readings = (each for each in state.readings.values() if each.namespace == namespace)
    return next((each.name for each in readings if fingerprint in each.fingerprints), "")


def is_kept_under_name(state: State, key: ResourceKey, target: str) -> bool:
    """Return True if exactly this target is kept, under this name."""
    return hashing.target_fingerprints(state, target).itself in _find_targets_of_name(state, key)


def has_other_targets(state: State, key: ResourceKey, targets: Iterable[str]) -> bool:
    """Return True if a target that is not one of these is kept under the name."""
    if not is_name_kept(state, *key):
        return False
    known = {hashing.target_fingerprints(state, each).itself for each in targets}
    return not _find_targets_of_name(state, key) <= known


def _find_targets_of_name(state: State, key: ResourceKey) -> set[bytes]:
    name = hashing.name_fingerprint(state, *key)
    found = (each for block in state.keeps.blocks_containing(name) for each in unpack_keeps(block))
    return {each.target for each in found if each.name == name} - {NOTHING}
