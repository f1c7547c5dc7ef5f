"""FORMAT: the fingerprints under which kept names and targets are stored.

A hash collision can only protect too much.
"""

from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.cluster.machine.state.tables.keep_table import FINGERPRINT_BYTES


class Target(NamedTuple):
    """The two fingerprints of a target: one for the target itself, and one for it as a parent folder."""

    itself: bytes
    as_folder: bytes


@lru_cache(maxsize=4)
def _keyed_hasher(cluster_id: str) -> blake2b:
    """FORMAT: return the hasher for fingerprints.

    It is keyed with the cluster id, so the hashes differ from one cluster to another.
    """
    return blake2b(digest_size=2 * FINGERPRINT_BYTES, key=cluster_id.encode()[: blake2b.MAX_KEY_SIZE])


def hash_text(cluster_id: str, text: str) -> bytes:
    hasher = _keyed_hasher(cluster_id).copy()
    hasher.update(text.encode())
    return hasher.digest()


def target_fingerprints(state: State, target: str) -> Target:
    digest = hash_text(state.cluster_id, target)
    return Target(digest[:FINGERPRINT_BYTES], digest[FINGERPRINT_BYTES:])


@lru_cache(maxsize=64)
def folder_fingerprints(cluster_id: str, folder: str) -> tuple[bytes, ...]:
    """Return the hashes under which keeps store a folder and its parents.

    The result is cached, as consecutive keeps often share a folder.
    """
    return tuple(hash_text(cluster_id, each)[FINGERPRINT_BYTES:] for each in parent_paths(f"{folder}/"))


def name_fingerprint(state: State, namespace: str, name: str) -> bytes:
    """Return the fingerprint under which keeps store a resource's name.

    The hashed text contains a line break. No target contains one, so a name is never confused with a target.
    """
    return hash_text(state.cluster_id, f"{namespace}\n{name}")[:FINGERPRINT_BYTES]


def partly_unkept_fingerprint(name: bytes) -> bytes:
    """FORMAT: return the substitute hash for a resource name that is no longer fully permanent.

    This is used when some of the name's targets were made temporary again through another name. The remaining targets
    stay permanent under the substitute hash, but a lookup of the name itself no longer finds a keep.
    """
    return name[:4].ljust(FINGERPRINT_BYTES, b"\xff")
