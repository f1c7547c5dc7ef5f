"""Remembers *keeps*: a target that was kept is permanent, and is not cleaned until its namespace *unkeeps* it (I14).

Keeps are stored as hashes (*fingerprints*) of the resource's name and targets: see `keep_table`.

Invariants:
- A keep is never refused for lack of memory, because the target would then be deleted. When the memory budget is
  exceeded, the oldest keeps of the largest namespace are forgotten. All keeps since `Keeping.since_ms` are remembered.
- A keep protects its target from the cleanups of every namespace. A hash collision can only protect too much.
- While a resource's cleanup names a target (the resource *owns* it), no other keep can be made of that target or of
  anything inside it. So if `keeps.blocks_cleanup` was false for an orphan when it became due, it stays false.
- A holder may lease a kept name only to read it, and then owns no target. While that lease lasts, the name's targets
  cannot be unkept under another name (I1). This protection covers up to `keep_table.TARGETS_READ_MAX` targets.
- A request for one resource name cannot accidentally undo a keep that was made under another: see `check_unkeep`.

Two large jobs are done a part at a time, in the expiry passes that run before each batch of operations: unkeeping the
contents of a large folder, and evicting keeps after the budget is lowered.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import (
    CleanupSpec,
    Keeping,
    Marked,
    Reading,
    RecentKeep,
    Resource,
    ResourceKey,
)
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import TimerKind, parent_paths
from garbagetruck.cluster.machine.state.tables.keep_table import FINGERPRINT_BYTES, NOTHING, Keep, unpack_keeps

KEEPS_MIB_DEFAULT = 64
UNKEPT_PER_ACQUIRE_MAX = 16
"""The maximum number of keeps that an acquire with `unkeep` removes immediately.

The limit is needed because one log entry may contain a thousand acquires. Any further keeps are removed later, in the
background.
"""
BLOCKS_EVICTED_PER_BATCH_MAX = 8
_ERASE_READERS = "erase that resource by its name instead, or try again when those leases have ended"


@dataclass(frozen=True, slots=True)
class KeepFacts:
    """Statistics about the remembered keeps: the fields of `KeepStatus` in cluster.proto, and the memory budget."""

    remembered: bool = False
    count: int = 0
    bytes: int = 0
    forgotten: int = 0
    since_ms: int = 0
    bytes_max: int = 0
    budget_is_set: bool = False
    """Whether a memory budget has been set, even a budget of 0. An upgraded cluster has none until an operator sets
    one.
    """
    complete_since_ms: int = 0
    """The time since which no keep is missing from the cluster's records.

    A keep can be missing because it was evicted to save memory, or because a restore lost it. This value covers both
    causes, whereas `since_ms` covers only eviction.
    """


def get_statistics(state: State) -> KeepFacts:
    """Return statistics about the remembered keeps and their memory budget."""
    keeping = state.keeping
    table = state.keeps
    restore = state.restores.get(state.incarnation)
    if keeping is None:
        return KeepFacts()
    return KeepFacts(
        remembered=keeping.mib_max > 0,
        count=table.counts.total(),
        bytes=table.size_bytes,
        forgotten=keeping.forgotten,
        since_ms=keeping.since_ms,
        bytes_max=keeping.mib_max << 20,
        budget_is_set=True,
        complete_since_ms=max(keeping.since_ms, restore.clock_ms + 1 if restore else 0),
    )


# -- Fingerprints ------------------------------------------------------------------------------------------------------


class Target(NamedTuple):
    """The two hashes (fingerprints) of a target: one for the target itself, and one for it as a parent folder."""

    itself: bytes
    as_folder: bytes


@lru_cache(maxsize=4)
def _keyed_hasher(cluster_id: str) -> blake2b:
    """FORMAT: return the hasher for the short hashes under which kept names and targets are stored.

    It is keyed with the cluster id, so the hashes differ from one cluster to another.
    """
    return blake2b(digest_size=2 * FINGERPRINT_BYTES, key=cluster_id.encode()[: blake2b.MAX_KEY_SIZE])


def _digest(cluster_id: str, text: str) -> bytes:
    hasher = _keyed_hasher(cluster_id).copy()
    hasher.update(text.encode())
    return hasher.digest()


def _target_fingerprints(state: State, target: str) -> Target:
    digest = _digest(state.cluster_id, target)
    return Target(digest[:FINGERPRINT_BYTES], digest[FINGERPRINT_BYTES:])


@lru_cache(maxsize=64)
def _folder_fingerprints(cluster_id: str, folder: str) -> tuple[bytes, ...]:
    """Return the hashes under which keeps store a folder and its parents.

    The result is cached, as consecutive keeps often share a folder.
    """
    return tuple(_digest(cluster_id, each)[FINGERPRINT_BYTES:] for each in parent_paths(f"{folder}/"))


def _name_fingerprint(state: State, namespace: str, name: str) -> bytes:
    """Return the hash (fingerprint) under which keeps store a resource's name.

    The hashed text contains a line break. No target contains one, so a name is never confused with a target.
    """
    return _digest(state.cluster_id, f"{namespace}\n{name}")[:FINGERPRINT_BYTES]


def _partly_unkept_fingerprint(name: bytes) -> bytes:
    """FORMAT: return the substitute hash for a resource name that is no longer fully permanent.

    This is used when some of the name's targets were made temporary again through another name. The remaining targets
    stay permanent under the substitute hash, but a lookup of the name itself no longer finds a keep.
    """
    return name[:4].ljust(FINGERPRINT_BYTES, b"\xff")


# -- Queries -----------------------------------------------------------------------------------------------------------


def _are_keeps_remembered(state: State) -> bool:
    """Return True if the cluster has a memory budget for keeps that is greater than 0."""
    return state.keeping is not None and state.keeping.mib_max > 0


def _namespaces_with_fingerprint(state: State, fingerprint: bytes) -> Iterator[str]:
    """Iterate over the namespaces that keep a name or target with this hash. A namespace may appear more than once."""
    keep_blocks = state.keeps.blocks_containing(fingerprint) if _are_keeps_remembered(state) else ()
    return (each.namespace for each in keep_blocks)


def is_kept(state: State, target: str, *, besides: str = "") -> bool:
    """Return True if a namespace other than `besides` has made the target permanent."""
    if not state.keeps.rows:
        return False
    keepers = _namespaces_with_fingerprint(state, _target_fingerprints(state, target).itself)
    return any(each != besides for each in keepers)


def namespaces_keeping(state: State, target: str) -> set[str]:
    """Return the namespaces that have made the target, or one of its parent folders, permanent."""
    fingerprints = (_target_fingerprints(state, each).itself for each in (target, *parent_paths(target)))
    return {name for each in fingerprints for name in _namespaces_with_fingerprint(state, each)}


def contains_kept(state: State, target: str, *, besides: str = "") -> bool:
    """Return True if a namespace other than `besides` has made something inside the target permanent."""
    if not state.keeps.rows:
        return False
    keepers = _namespaces_with_fingerprint(state, _target_fingerprints(state, target).as_folder)
    return any(each != besides for each in keepers)


def are_targets_certainly_not_kept(state: State, cleanups: Iterable[CleanupSpec]) -> bool:
    """Return True if none of the cleanups' targets is kept or contains anything that is kept.

    This is a fast pre-check that runs for every acquire and orphan. A result of False requires an exact check.
    """
    if not state.keeps.rows:
        return True
    find_blocks = state.keeps.blocks_containing
    for each in cleanups:
        digest = _digest(state.cluster_id, each.target)
        if find_blocks(digest[:FINGERPRINT_BYTES]) or find_blocks(digest[FINGERPRINT_BYTES:]):
            return False
    return True


def oldest_keep_of_name_ms(state: State, namespace: str, name: str) -> int | None:
    """Return the time of the oldest remembered keep of this resource name, or None if there is none."""
    if not state.keeps.rows or not _are_keeps_remembered(state):
        return None
    fingerprint = _name_fingerprint(state, namespace, name)
    found = (each for block in state.keeps.blocks_containing(fingerprint) for each in unpack_keeps(block))
    return next((each.kept_s * 1_000 for each in found if each.name == fingerprint), None)


def find_name_of_keep(state: State, namespace: str, target: str) -> str:
    """Return the resource name under which the namespace kept this target, or "" if that is no longer known.

    A keep stores only a hash of its name. So this scans the events and ended leases for those of the same second.
    """
    keep = next(state.keeps.find_within(namespace, _target_fingerprints(state, target).itself, NOTHING), None)
    if keep is None:
        return ""
    of_events = (each.resource for each in state.events if each.at_ms // 1_000 == keep.kept_s)
    of_leases = (each.resource for each in state.ended_leases.values() if each.ended_ms // 1_000 == keep.kept_s)
    names = chain(of_events, of_leases)
    return next((each for each in names if _name_fingerprint(state, namespace, each) == keep.name), "")


def is_name_kept(state: State, namespace: str, name: str) -> bool:
    """Return True if a resource with this name was made permanent.

    The result turns False as soon as an unkeep of one of the name's targets has begun. From then on, a new lease on the
    name would come too late to protect that target.
    """
    if not state.keeps.rows:
        return False
    fingerprint = _name_fingerprint(state, namespace, name)
    if not any(_namespaces_with_fingerprint(state, fingerprint)):
        return False
    being_unkept = (each for key in state.unkeepings if key[0] == namespace for each in state.resources[key].cleanups)
    kept_fingerprints = state.keeps.fingerprints_kept_under_name(fingerprint) if state.unkeepings.rows else set()
    return all(kept_fingerprints.isdisjoint(_target_fingerprints(state, each.target)) for each in being_unkept)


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


# -- Keeping -----------------------------------------------------------------------------------------------------------


def remember(state: State, resource: Resource) -> None:
    """Record the resource's name, and the targets of its remaining cleanups, as permanent.

    Nothing is recorded if the cluster has no memory budget for keeps.
    """
    state.unkeepings.discard(resource.key)
    if not _are_keeps_remembered(state):
        return
    if resource.cleanup is None:
        remember_name(state, *resource.key)
        return
    name = _name_fingerprint(state, *resource.key)
    for each in resource.cleanups_left:
        _add_keep(state, resource.namespace, name, each.target)
    _evict_over_budget(state, 1)
    is_named_by_path = resource.steps is None and (resource.name.startswith("/") or "://" in resource.name)
    if state.features.erasures and not is_named_by_path:
        state.recent_keeps.discard(resource.key)  # so that the table stays sorted by time
        state.recent_keeps.put(resource.key, RecentKeep(*resource.key, resource.cleanups_left, state.clock_ms))


def remember_name(state: State, namespace: str, name: str) -> None:
    """Record a resource name as permanent, without any target."""
    if _are_keeps_remembered(state):
        keep = Keep(_name_fingerprint(state, namespace, name), NOTHING, NOTHING, _now_s(state))
        state.keeps.add(namespace, keep, ())
        _evict_over_budget(state, 1)


def remember_target(state: State, namespace: str, name: str, target: str) -> None:
    """Record a single target as permanent under the resource name `name`.

    If the namespace already keeps the target under another name, that record is refreshed, and `name` is not added.
    Adding a second name would make it impossible to unkeep the target through its first name.
    """
    if _are_keeps_remembered(state):
        earlier = next(state.keeps.find_within(namespace, _target_fingerprints(state, target).itself, NOTHING), None)
        name_fingerprint = earlier.name if earlier else _name_fingerprint(state, namespace, name)
        _add_keep(state, namespace, name_fingerprint, target)
        _evict_over_budget(state, 1)


def _add_keep(state: State, namespace: str, name: bytes, target: str) -> None:
    folders = _folder_fingerprints(state.cluster_id, target.rpartition("/")[0])
    parent = folders[0] if folders else NOTHING
    keep = Keep(name, _target_fingerprints(state, target).itself, parent, _now_s(state))
    state.keeps.add(namespace, keep, folders)


def _now_s(state: State) -> int:
    """Return the cluster time in seconds.

    The result is capped to the 32 bits in which a keep stores its time, so that no timestamp can cause an error.
    """
    return min(state.clock_ms // 1_000, 2**32 - 1)


def add_targets_to_kept_name(state: State, resource: Resource) -> None:
    """Make a resource's targets permanent, if its name was made permanent before the cluster knew those targets.

    This can happen after a restore. A program that only reads the resource may keep it by name, before the resource's
    creator has reconnected and registered the cleanups again. That keep then covers no target, or only the targets of
    an earlier generation that was in the backup.
    """
    name = _name_fingerprint(state, *resource.key)
    if resource.cleanup is None or not any(_namespaces_with_fingerprint(state, name)):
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


def set_budget(state: State, mib_max: int) -> None:
    """Set how many MiB the remembered keeps may use. With a budget of 0, no keeps are remembered."""
    keeping = state.keeping or Keeping(0)
    if not keeping.mib_max:
        # Keeps from before this moment were not recorded. The exception is a cluster that has never issued a fencing
        # token: it cannot have had any keeps, so its record is complete.
        since_ms = state.clock_ms if state.token_counter else 0
        keeping = replace(keeping, since_ms=since_ms)
    state.keeping = replace(keeping, mib_max=mib_max)


def _is_over_budget(state: State) -> bool:
    return state.keeping is not None and state.keeps.size_bytes > state.keeping.mib_max << 20


def _evict_over_budget(state: State, blocks_max: int) -> None:
    """Forget old keeps until they fit the memory budget.

    Each step drops the oldest block of keeps of the namespace that uses the most memory. At most `blocks_max` blocks
    are dropped.
    """
    table = state.keeps
    for _ in range(blocks_max):
        if state.keeping is None or not _is_over_budget(state):
            return
        largest_namespace = max(table.weights, key=lambda name: (table.weights[name], name))
        block = table.oldest(largest_namespace)
        table.evict(block)
        evicted = unpack_keeps(block)
        since_ms = max(state.keeping.since_ms, (evicted[-1].kept_s + 1) * 1_000)
        state.keeping = replace(state.keeping, forgotten=state.keeping.forgotten + len(evicted), since_ms=since_ms)


# -- Unkeeping ---------------------------------------------------------------------------------------------------------


def record_reader(state: State, key: ResourceKey) -> None:
    """Record that the resource's holders may be reading the permanent targets that were kept under its name.

    This prevents other resources from making those targets temporary again.
    """
    if not state.keeps.rows:
        return
    kept_fingerprints = state.keeps.fingerprints_kept_under_name(_name_fingerprint(state, *key))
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
        fingerprints = _target_fingerprints(state, each.target)
        keepers = chain.from_iterable(_namespaces_with_fingerprint(state, fingerprint) for fingerprint in fingerprints)
        is_kept_only_elsewhere = next(keepers, namespace) != namespace and namespace not in keepers
        if is_kept_only_elsewhere:
            why = f"the target {each.target!r}, or something within it, was kept in another namespace; unkeep it there"
            return Refused(Reason.CLEANUP_CONFLICT, why, "unkeep")
        if any(_has_other_readers(state, fingerprint, own_reading) for fingerprint in fingerprints):
            return _build_readers_refusal(each.target, "unkeep it when those leases have ended", "unkeep")
    return None if operation.unkeep_all else _check_keeps_of_other_names(state, key, cleanups)


def _build_readers_refusal(target: str, remedy: str, field: str) -> Refused:
    why = (
        f"the target {target!r}, or something within it, was kept through another resource, and that"
        " resource still has leases"
    )
    return Refused(Reason.TARGET_IN_USE, f"{why}; {remedy}", field, metadata=(("target", target),))


def _has_other_readers(state: State, fingerprint: bytes, own_reading: Reading | None) -> bool:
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
    if not state.features.several_keepers or not _are_keeps_remembered(state):
        return None
    name = _name_fingerprint(state, *key)
    for each in cleanups:
        itself, as_folder = _target_fingerprints(state, each.target)
        is_kept_itself = key[0] in _namespaces_with_fingerprint(state, itself)
        found = state.keeps.find_within(key[0], itself, as_folder) if is_kept_itself else ()
        if any(keep.name not in (name, _partly_unkept_fingerprint(name)) for keep in found):
            why = f"the target {each.target!r}, or something within it, is kept under a name other than {key[1]!r}"
            remedy = 'leave it kept, or unkeep it under all of its names with unkeep="all" (`--unkeep-all`)'
            return Refused(Reason.KEPT_BY_OTHERS, f"{why}; {remedy}", "unkeep", metadata=(("target", each.target),))
    return None


def unkeep(state: State, resource: Resource) -> None:
    """Make the resource's targets, and everything inside them, temporary again by removing its namespace's keeps.

    If there are too many keeps to remove at once, later calls of `sweep` remove the rest.
    """
    state.keeps.discard_by_name_and_target(_name_fingerprint(state, *resource.key), NOTHING)
    if not _remove_keeps(state, resource, UNKEPT_PER_ACQUIRE_MAX):
        state.unkeepings.put(resource.key, Marked(*resource.key))


def _remove_keeps(state: State, resource: Resource, limit: int) -> bool:
    """Remove up to `limit` of the namespace's keeps at or inside the resource's targets.

    Return True if all of them were removed, and False if the limit was reached.
    """
    own_name = _name_fingerprint(state, *resource.key)
    for each in resource.cleanups:
        removed = state.keeps.discard_within(resource.namespace, *_target_fingerprints(state, each.target), limit)
        if state.features.several_keepers:
            for name in dict.fromkeys(keep.name for keep in removed):
                if name not in (own_name, _partly_unkept_fingerprint(name)):
                    state.keeps.rename(name, _partly_unkept_fingerprint(name))
        limit -= len(removed)
        if not limit:
            return False
    return True


# -- Erasing -----------------------------------------------------------------------------------------------------------


def check_erasure(
    state: State, key: ResourceKey, cleanups: Iterable[CleanupSpec], *, of_any_name: bool
) -> Refused | None:
    """Return a refusal if the erasure of the resource `key` may not end the keeps of these targets, otherwise None.

    The rules are those of `check_unkeep`, but a keep of another namespace is refused even beside one's own. With
    `of_any_name`, a target may be kept under one name that is not the resource's.
    """
    own_reading = state.readings.get(key)
    own_name = _name_fingerprint(state, *key)
    for each in cleanups:
        fingerprints = _target_fingerprints(state, each.target)
        keepers = {name for fingerprint in fingerprints for name in _namespaces_with_fingerprint(state, fingerprint)}
        if keepers - {key[0]}:
            return build_other_namespace_refusal(each.target)
        if any(_has_other_readers(state, fingerprint, own_reading) for fingerprint in fingerprints):
            return _build_readers_refusal(each.target, _ERASE_READERS, "thing")
        if of_any_name and (folder := _find_folder_with_readers(state, each.target, own_reading)):
            return _build_readers_refusal(folder, _ERASE_READERS, "thing")
        if is_kept(state, each.target) and _has_several_names(state, key[0], fingerprints, own_name, of_any_name):
            why = f"{each.target!r}, or something within it, is kept under another name, whose user may still need it"
            remedy = "if nobody does, first end all of its keeps with a lease that has `--unkeep-all`"
            return Refused(Reason.KEPT_BY_OTHERS, f"{why}; {remedy}", "thing", metadata=(("target", each.target),))
    return None


def _find_folder_with_readers(state: State, target: str, own_reading: Reading | None) -> str:
    """Return a kept folder around the target that the holders of another resource are reading, or ""."""
    for folder in parent_paths(target):
        if _has_other_readers(state, _target_fingerprints(state, folder).itself, own_reading):
            return folder
    return ""


def _has_several_names(state: State, namespace: str, target: Target, own_name: bytes, of_any_name: bool) -> bool:
    """Return True if the keeps at or within the target have more than one name. `own_name` counts as one of them."""
    names = set() if of_any_name else {_partly_unkept_fingerprint(own_name)}
    for keep in state.keeps.find_within(namespace, *target):
        names.add(_partly_unkept_fingerprint(keep.name))
        if len(names) > 1:
            return True
    return False


def build_other_namespace_refusal(target: str) -> Refused:
    why = f"{target!r} was kept in another namespace, at least in part; an erasure never ends such a keep"
    return Refused(Reason.CLEANUP_CONFLICT, why, "thing", metadata=(("target", target),))


def list_kept_fingerprints(state: State, cleanups: Iterable[CleanupSpec]) -> tuple[bytes, ...]:
    """Return the hashes under which keeps know these targets, or things within them."""
    fingerprints = chain.from_iterable(_target_fingerprints(state, each.target) for each in cleanups)
    return tuple(each for each in fingerprints if any(_namespaces_with_fingerprint(state, each)))


def is_any_kept_under_name(state: State, key: ResourceKey, fingerprints: Container[bytes]) -> bool:
    """Return True if something that was kept under this name has one of these hashes, or lies in a folder that has."""
    if not state.keeps.rows:
        return False
    return any(
        each in fingerprints for each in state.keeps.fingerprints_kept_under_name(_name_fingerprint(state, *key))
    )


def find_keep_of_target_ms(state: State, namespace: str, target: str) -> int | None:
    """Return when the namespace last kept exactly this target, or None if it has no such keep."""
    if not state.keeps.rows or not _are_keeps_remembered(state):
        return None
    found = state.keeps.find_within(namespace, _target_fingerprints(state, target).itself, NOTHING)
    return max((each.kept_s * 1_000 for each in found), default=None)


def select_targets_of_name(state: State, key: ResourceKey, guesses: Iterable[str]) -> list[str]:
    """Return the guessed targets that are kept under this name, or [] unless all of its targets are among them."""
    kept = _find_targets_of_name(state, key)
    selected = [each for each in dict.fromkeys(guesses) if _target_fingerprints(state, each).itself in kept]
    return selected if len(selected) == len(kept) else []


def has_other_targets(state: State, resource: Resource) -> bool:
    """Return True if a target that is not one of the resource's is kept under its name."""
    if not is_name_kept(state, *resource.key):
        return False
    own = {_target_fingerprints(state, each.target).itself for each in resource.cleanups}
    return not _find_targets_of_name(state, resource.key) <= own


def _find_targets_of_name(state: State, key: ResourceKey) -> set[bytes]:
    name = _name_fingerprint(state, *key)
    found = (each for block in state.keeps.blocks_containing(name) for each in unpack_keeps(block))
    return {each.target for each in found if each.name == name} - {NOTHING}


def remove_some_for_erasure(state: State, resource: Resource) -> bool:
    """Remove a limited number of the keeps of a resource that is erased. Return True if none is left."""
    if not state.keeps.rows:
        return True
    state.keeps.discard_by_name_and_target(_name_fingerprint(state, *resource.key), NOTHING)
    return _remove_keeps(state, resource, state.bounds.expirations_per_batch_max)


# -- The sweep ---------------------------------------------------------------------------------------------------------


def has_sweep_work(state: State) -> bool:
    """Return True if keeps have to be removed in the background, because they exceed the budget or are being unkept."""
    return bool(state.unkeepings.rows) or _is_over_budget(state)


def sweep(state: State) -> None:
    """Do a limited amount of background work: evict keeps that exceed the budget, and continue the oldest unkeep."""
    _evict_over_budget(state, BLOCKS_EVICTED_PER_BATCH_MAX)
    if (first := state.unkeepings.first()) is None:
        return
    resource = state.resources[first[0]]
    if _remove_keeps(state, resource, state.bounds.expirations_per_batch_max):
        state.unkeepings.pop(resource.key)
        if state.blocked.discard(resource.key):
            state.timers.schedule(resource.due_ms, TimerKind.CLEANUP_DUE, resource.key, resource.namespace)
