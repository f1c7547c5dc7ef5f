"""The memory of keeps: a kept target is not cleaned until its namespace takes the keep back (I14).

Invariants:
- A keep is never refused, since that would end in a deletion. Beyond the budget, the oldest keeps of the largest
  namespace are forgotten, and `Keeping.since_ms` says how far the memory still reaches.
- A keep protects its target from the cleanups of every namespace. Fingerprints that collide protect too much.
- While a resource would clean a target, no other keep of that target, or within it, can appear. So an orphan that
  passed `blocks` when it fell due stays clear.
- A reader of a kept name owns no target, so its keeps are not taken back under another name while it reads (I1).
- One name does not end another's keep by accident: see `may_unkeep`.

Taking back the keeps within a large folder, and lowering the budget, are spread over the sweeps that follow.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.cluster.machine.indexes import TimerKind, containers
from garbagetruck.cluster.machine.keep_table import FINGERPRINT_BYTES, NOTHING, Keep, keeps_in
from garbagetruck.cluster.machine.model import CleanupSpec, Keeping, Marked, Reading, Resource, ResourceKey
from garbagetruck.cluster.machine.operations import AcquireLease
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State

KEEPS_MIB_DEFAULT = 64
UNKEPT_AT_ONCE_MAX = 16
"""Keeps that an acquire takes back by itself. A batch may have a thousand acquires, so the sweep does the rest."""
BLOCKS_EVICTED_PER_BATCH_MAX = 8


@dataclass(frozen=True, slots=True)
class KeepFacts:
    """The fields of `KeepStatus` in cluster.proto, and the budget."""

    remembered: bool = False
    count: int = 0
    bytes: int = 0
    forgotten: int = 0
    since_ms: int = 0
    bytes_max: int = 0
    budget_is_set: bool = False
    """False in an upgraded cluster, until an operator sets one. It may be 0."""
    complete_since_ms: int = 0
    """`since_ms` tells only what the budget has cost. This also allows for the keeps that a restore may have lost."""


def facts(state: State) -> KeepFacts:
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
    """A target's fingerprints."""

    itself: bytes
    as_folder: bytes


@lru_cache(maxsize=4)
def _keyed(cluster_id: str) -> blake2b:
    """FORMAT. The cluster's id is the key, so the fingerprints of one cluster say nothing about another."""
    return blake2b(digest_size=2 * FINGERPRINT_BYTES, key=cluster_id.encode()[: blake2b.MAX_KEY_SIZE])


def _digest(cluster_id: str, text: str) -> bytes:
    hasher = _keyed(cluster_id).copy()
    hasher.update(text.encode())
    return hasher.digest()


def _of_target(state: State, target: str) -> Target:
    digest = _digest(state.cluster_id, target)
    return Target(digest[:FINGERPRINT_BYTES], digest[FINGERPRINT_BYTES:])


@lru_cache(maxsize=64)
def _folders(cluster_id: str, folder: str) -> tuple[bytes, ...]:
    """The fingerprints of a folder and of those above it. Consecutive keeps often share them."""
    return tuple(_digest(cluster_id, each)[FINGERPRINT_BYTES:] for each in containers(f"{folder}/"))


def _of_name(state: State, namespace: str, name: str) -> bytes:
    """No target has a line break."""
    return _digest(state.cluster_id, f"{namespace}\n{name}")[:FINGERPRINT_BYTES]


def _of_remainder(name: bytes) -> bytes:
    """FORMAT. Stands for a name of which another name has erased a part. The rest stays kept, but the name is not."""
    return name[:4].ljust(FINGERPRINT_BYTES, b"\xff")


# -- Questions ---------------------------------------------------------------------------------------------------------


def _remembers(state: State) -> bool:
    return state.keeping is not None and state.keeping.mib_max > 0


def _keepers(state: State, fingerprint: bytes) -> Iterator[str]:
    """The namespaces that have a keep with this fingerprint. They may repeat."""
    return (each.namespace for each in (state.keeps.holding(fingerprint) if _remembers(state) else ()))


def is_kept(state: State, target: str, *, besides: str = "") -> bool:
    """Whether the target is kept, by a namespace other than `besides`."""
    return bool(state.keeps.rows) and any(each != besides for each in _keepers(state, _of_target(state, target).itself))


def keepers_around(state: State, target: str) -> set[str]:
    """The namespaces that keep the target, or a folder above it."""
    return {name for each in (target, *containers(target)) for name in _keepers(state, _of_target(state, each).itself)}


def contains_kept(state: State, target: str, *, besides: str = "") -> bool:
    """Whether something within the target is kept, by a namespace other than `besides`."""
    keepers = _keepers(state, _of_target(state, target).as_folder) if state.keeps.rows else ()
    return any(each != besides for each in keepers)


def is_clear(state: State, cleanups: Iterable[CleanupSpec]) -> bool:
    """A quick test for every acquire and orphan. True: no keep is at or within these targets."""
    holding = state.keeps.holding
    for each in cleanups if state.keeps.rows else ():
        digest = _digest(state.cluster_id, each.target)
        if holding(digest[:FINGERPRINT_BYTES]) or holding(digest[FINGERPRINT_BYTES:]):
            return False
    return True


def name_kept_ms(state: State, namespace: str, name: str) -> int | None:
    """When a resource of this name was first kept, of the keeps that are remembered; None if there is none."""
    if not state.keeps.rows or not _remembers(state):
        return None
    fingerprint = _of_name(state, namespace, name)
    found = (each for block in state.keeps.holding(fingerprint) for each in keeps_in(block))
    return next((each.kept_s * 1_000 for each in found if each.name == fingerprint), None)


def is_name_kept(state: State, namespace: str, name: str) -> bool:
    """False as soon as one of its targets is being taken back: a new reader would come too late to protect it."""
    if not state.keeps.rows or not any(_keepers(state, fingerprint := _of_name(state, namespace, name))):
        return False
    going = (each for key in state.unkeepings if key[0] == namespace for each in state.resources[key].cleanups)
    places = state.keeps.places_of(fingerprint) if state.unkeepings.rows else set()
    return all(places.isdisjoint(_of_target(state, each.target)) for each in going)


def kept_targets(state: State, resource: Resource) -> tuple[str, ...]:
    """The targets that the resource's remaining cleanups will pass over."""
    besides = _unkeeper(state, resource)
    return tuple(each.target for each in resource.cleanups_left if is_kept(state, each.target, besides=besides))


def surrounds_keeps(state: State, resource: Resource) -> bool:
    """Whether one of its targets contains a keep, other than those that it is taking back."""
    besides = _unkeeper(state, resource)
    return any(contains_kept(state, each.target, besides=besides) for each in resource.cleanups_left)


def concerning(state: State, resource: Resource) -> tuple[bool, bool]:
    """What a holder is told: whether the resource or a target is kept, and whether a target contains a keep."""
    kept = bool(state.kept.rows) and resource.key in state.kept.rows
    if not state.keeps.rows:
        return kept, False
    if resource.cleanup is None:
        return kept or is_name_kept(state, *resource.key), False
    if is_clear(state, resource.cleanups):
        return kept, False
    return kept or bool(kept_targets(state, resource)), surrounds_keeps(state, resource)


def stays_kept(state: State, owner: Resource, target: str) -> bool:
    """Whether the target is kept, and this owner is not taking that back."""
    return is_kept(state, target, besides=_unkeeper(state, owner))


def _unkeeper(state: State, resource: Resource) -> str:
    return resource.namespace if resource.key in state.unkeepings.rows else ""


def blocks(state: State, orphan: Resource) -> bool:
    """Whether the orphan must not fall due. No cleanup of a list begins unless all can run."""
    if not state.keeps.rows or is_clear(state, orphan.cleanups):
        return False
    return orphan.key in state.unkeepings.rows or surrounds_keeps(state, orphan)


# -- Keeping -----------------------------------------------------------------------------------------------------------


def remember(state: State, resource: Resource) -> None:
    """Remember the resource's name, and the targets of its remaining cleanups."""
    state.unkeepings.discard(resource.key)
    if not _remembers(state):
        return
    if resource.cleanup is None:
        remember_name(state, *resource.key)
        return
    name = _of_name(state, *resource.key)
    for each in resource.cleanups_left:
        _add(state, resource.namespace, name, each.target)
    _evict(state, 1)


def remember_name(state: State, namespace: str, name: str) -> None:
    if _remembers(state):
        state.keeps.add(namespace, Keep(_of_name(state, namespace, name), NOTHING, NOTHING, _now_s(state)), ())
        _evict(state, 1)


def remember_target(state: State, namespace: str, name: str, target: str) -> None:
    """Remember a target by itself. An earlier keep is renewed instead: a second name would block its erasure."""
    if _remembers(state):
        earlier = next(state.keeps.within(namespace, _of_target(state, target).itself, NOTHING), None)
        _add(state, namespace, earlier.name if earlier else _of_name(state, namespace, name), target)
        _evict(state, 1)


def _add(state: State, namespace: str, name: bytes, target: str) -> None:
    folders = _folders(state.cluster_id, target.rpartition("/")[0])
    keep = Keep(name, _of_target(state, target).itself, folders[0] if folders else NOTHING, _now_s(state))
    state.keeps.add(namespace, keep, folders)


def _now_s(state: State) -> int:
    """A keep has 32 bits for its time, and `apply` has to take any stamp."""
    return min(state.clock_ms // 1_000, 2**32 - 1)


def add_targets(state: State, resource: Resource) -> None:
    """After a restore, a reader may have kept the name before its maker came back with the cleanups.

    That keep has no target, or those of an earlier generation that the restore brought back.
    """
    name = _of_name(state, *resource.key)
    if resource.cleanup is None or not any(_keepers(state, name)):
        return
    restore = state.restores.get(state.incarnation)
    times_s = (each.kept_s for block in state.keeps.holding(name) for each in keeps_in(block) if each.name == name)
    if not state.keeps.places_of(name) or (restore and max(times_s, default=-1) >= restore.clock_ms // 1_000):
        remember(state, resource)


def set_budget(state: State, mib_max: int) -> None:
    keeping = state.keeping or Keeping(0)
    if not keeping.mib_max:
        keeping = replace(keeping, since_ms=state.clock_ms if state.token_counter else 0)  # there was no lease yet
    state.keeping = replace(keeping, mib_max=mib_max)


def _is_over_budget(state: State) -> bool:
    return state.keeping is not None and state.keeps.size_bytes > state.keeping.mib_max << 20


def _evict(state: State, blocks_max: int) -> None:
    table = state.keeps
    for _ in range(blocks_max):
        if state.keeping is None or not _is_over_budget(state):
            return
        block = table.oldest(max(table.weights, key=lambda name: (table.weights[name], name)))
        table.evict(block)
        lost = keeps_in(block)
        since_ms = max(state.keeping.since_ms, (lost[-1].kept_s + 1) * 1_000)
        state.keeping = replace(state.keeping, forgotten=state.keeping.forgotten + len(lost), since_ms=since_ms)


# -- Taking back -------------------------------------------------------------------------------------------------------


def note_reader(state: State, key: ResourceKey) -> None:
    """Record that the resource's holders may use what was kept under its name."""
    if state.keeps.rows and (places := state.keeps.places_of(_of_name(state, *key))):
        state.readings.put(key, Reading(*key, tuple(sorted(places))))


def may_unkeep(state: State, operation: AcquireLease, cleanups: Sequence[CleanupSpec]) -> Refused | None:
    """Refuse if only other namespaces keep a target, or if it is being read or is kept under another name."""
    key = (operation.namespace, operation.resource)
    namespace = key[0]
    own = state.readings.get(key)
    for each in cleanups:
        fingerprints = _of_target(state, each.target)
        keepers = chain.from_iterable(_keepers(state, fingerprint) for fingerprint in fingerprints)
        if next(keepers, namespace) != namespace and namespace not in keepers:
            why = f"the target {each.target!r}, or something within it, was kept in another namespace; unkeep it there"
            return Refused(Reason.CLEANUP_CONFLICT, why, "unkeep")
        if any(state.readings.readers[one] > (own is not None and one in own.fingerprints) for one in fingerprints):
            why = f"the target {each.target!r}, or something within it, is in use under the name that it was kept with"
            remedy = "unkeep it when those leases have ended"
            return Refused(Reason.TARGET_IN_USE, f"{why}; {remedy}", "unkeep", metadata=(("target", each.target),))
    return None if operation.unkeep_all else _may_end_others(state, key, cleanups)


def _may_end_others(state: State, key: ResourceKey, cleanups: Iterable[CleanupSpec]) -> Refused | None:
    """Refuse an unkeep of a target that the namespace has kept under another name, too.

    What lies within a folder counts only if the folder itself is kept, because the caller may then mean that keep
    alone. Otherwise it can only mean the keeps within.
    """
    if not state.features.several_keepers or not _remembers(state):
        return None
    name = _of_name(state, *key)
    for each in cleanups:
        itself, as_folder = _of_target(state, each.target)
        is_kept_itself = key[0] in _keepers(state, itself)
        found = state.keeps.within(key[0], itself, as_folder) if is_kept_itself else ()
        if any(keep.name not in (name, _of_remainder(name)) for keep in found):
            why = f"the target {each.target!r}, or something within it, is kept under another name than {key[1]!r}"
            remedy = 'leave it, or end the keeps of all names with unkeep="all" (`--unkeep-all`)'
            return Refused(Reason.KEPT_BY_OTHERS, f"{why}; {remedy}", "unkeep", metadata=(("target", each.target),))
    return None


def unkeep(state: State, resource: Resource) -> None:
    """Take back its namespace's keeps of the resource's targets, and of everything within them."""
    state.keeps.discard_pair(_of_name(state, *resource.key), NOTHING)
    if not _take_back(state, resource, UNKEPT_AT_ONCE_MAX):
        state.unkeepings.put(resource.key, Marked(*resource.key))


def _take_back(state: State, resource: Resource, most: int) -> bool:
    """Return whether none is left."""
    own = _of_name(state, *resource.key)
    for each in resource.cleanups:
        ended = state.keeps.discard_within(resource.namespace, *_of_target(state, each.target), most)
        for name in dict.fromkeys(keep.name for keep in ended) if state.features.several_keepers else ():
            if name not in (own, _of_remainder(name)):
                state.keeps.rename(name, _of_remainder(name))
        most -= len(ended)
        if not most:
            return False
    return True


def has_work(state: State) -> bool:
    """Whether `sweep` has something to do."""
    return bool(state.unkeepings.rows) or _is_over_budget(state)


def sweep(state: State) -> None:
    """Do a bounded part of the evicting and the taking back."""
    _evict(state, BLOCKS_EVICTED_PER_BATCH_MAX)
    if (first := state.unkeepings.first()) is None:
        return
    resource = state.resources[first[0]]
    if _take_back(state, resource, state.bounds.expirations_per_batch_max):
        state.unkeepings.pop(resource.key)
        if state.blocked.discard(resource.key):
            state.timers.schedule(resource.due_ms, TimerKind.CLEANUP_DUE, resource.key, resource.namespace)
