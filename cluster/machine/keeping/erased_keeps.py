"""Decides which keeps an erasure may end, and ends them (I20)."""

from collections.abc import Container, Iterable
from itertools import chain

from garbagetruck.cluster.machine.keeping import hashing, lookups, unkeeping
from garbagetruck.cluster.machine.keeping.hashing import Target
from garbagetruck.cluster.machine.records import CleanupSpec, Reading, Resource, ResourceKey
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.cluster.machine.state.tables.keep_table import NOTHING

_ERASE_READERS = "try again when those leases have ended"


def check_erasure(
    state: State, key: ResourceKey, cleanups: Iterable[CleanupSpec], *, of_any_name: bool
) -> Refused | None:
    """Return a refusal if the erasure of the resource `key` may not end the keeps of these targets, otherwise None.

    The rules are those of `unkeeping.check_unkeep`, but a keep of another namespace is refused even beside one's own.
    With `of_any_name`, a target may be kept under one name that is not the resource's.
    """
    own_reading = state.readings.get(key)
    own_name = hashing.name_fingerprint(state, *key)
    for each in cleanups:
        fingerprints = hashing.target_fingerprints(state, each.target)
        keepers = {
            name for fingerprint in fingerprints for name in lookups.namespaces_with_fingerprint(state, fingerprint)
        }
        if keepers - {key[0]}:
            return build_other_namespace_refusal(each.target)
        if any(unkeeping.has_other_readers(state, fingerprint, own_reading) for fingerprint in fingerprints):
            return unkeeping.build_readers_refusal(each.target, _ERASE_READERS, "thing")
        if of_any_name and (folder := _find_folder_with_readers(state, each.target, own_reading)):
            return unkeeping.build_readers_refusal(folder, _ERASE_READERS, "thing")
        if lookups.is_kept(state, each.target) and _has_several_names(
            state, key[0], fingerprints, own_name, of_any_name
        ):
            why = f"{each.target!r}, or something within it, is kept under another name, whose user may still need it"
            remedy = "if nobody does, first end all of its keeps with a lease that has `--unkeep-all`"
            return Refused(Reason.KEPT_BY_OTHERS, f"{why}; {remedy}", "thing", metadata=(("target", each.target),))
    return None


def _find_folder_with_readers(state: State, target: str, own_reading: Reading | None) -> str:
    """Return a kept folder around the target that the holders of another resource are reading, or ""."""
    for folder in parent_paths(target):
        if unkeeping.has_other_readers(state, hashing.target_fingerprints(state, folder).itself, own_reading):
            return folder
    return ""


def _has_several_names(state: State, namespace: str, target: Target, own_name: bytes, of_any_name: bool) -> bool:
    """Return True if the keeps at or within the target have more than one name. `own_name` counts as one of them."""
    names = set() if of_any_name else {hashing.partly_unkept_fingerprint(own_name)}
    for keep in state.keeps.find_within(namespace, *target):
        names.add(hashing.partly_unkept_fingerprint(keep.name))
        if len(names) > 1:
            return True
    return False


def build_other_namespace_refusal(target: str) -> Refused:
    why = f"{target!r} was kept in another namespace, at least in part; an erasure never ends such a keep"
    return Refused(Reason.CLEANUP_CONFLICT, why, "thing", metadata=(("target", target),))


def list_kept_fingerprints(state: State, cleanups: Iterable[CleanupSpec]) -> tuple[bytes, ...]:
    """Return the hashes under which keeps know these targets, or things within them."""
    fingerprints = chain.from_iterable(hashing.target_fingerprints(state, each.target) for each in cleanups)
    return tuple(each for each in fingerprints if any(lookups.namespaces_with_fingerprint(state, each)))


def is_any_kept_under_name(state: State, key: ResourceKey, fingerprints: Container[bytes]) -> bool:
    """Return True if something that was kept under this name has one of these hashes, or lies in a folder that has."""
    if not state.keeps.rows:
        return False
    return any(
        each in fingerprints for each in state.keeps.fingerprints_kept_under_name(hashing.name_fingerprint(state, *key))
    )


def remove_some_for_erasure(state: State, resource: Resource) -> bool:
    """Remove a limited number of the keeps of a resource that is erased. Return True if none is left."""
    if not state.keeps.rows:
        return True
    state.keeps.discard_by_name_and_target(hashing.name_fingerprint(state, *resource.key), NOTHING)
    return unkeeping.remove_keeps(state, resource, state.bounds.expirations_per_batch_max)
