"""Records and finds *remnants*: targets that were renamed to their tombstone (removal.py), and not fully deleted.

A remnant outlives its cleanup if that is discarded or cancelled, and its name does not tell which path it had. So a
removal that may leave one puts a *label* beside it, and an erasure (I20) finds it without listing the folder:

    FOLDER/.garbagetruck-KEY                                 the remnant
    FOLDER/.garbagetruck-left-NAME_HASH/KEY.NAMESPACE_HASH   its label, an empty file

The labels move with `FOLDER`, also into the trash or into another remnant.

All functions block, and follow no links. This module does not deal with deleting remnants (see copies.py).
"""

import contextlib
import hashlib
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass

from garbagetruck.base.nfs import is_nfs, refresh_cached_name
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.walk import LABELS_PREFIX, closing, device_of, lstat_at, open_directory

_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_LABEL_MODE = 0o644
_HASH_BYTES = 16
_LABEL = re.compile(r"([0-9a-f]{32})\.([0-9a-f]{32})")


@dataclass(frozen=True, slots=True)
class Label:
    """Says that the tombstone of the cleanup `key` had the name `name`."""

    name: bytes
    key: str
    namespace_hash: str

    @classmethod
    def build(cls, name: bytes, key: str, namespace: str) -> Label:
        return cls(name, key, _hash(namespace.encode()))

    @property
    def tombstone(self) -> bytes:
        return f"{RESERVED_PREFIX}{self.key}".encode()

    def is_of(self, namespace: str) -> bool:
        return self.namespace_hash == _hash(namespace.encode())

    def update(self, parent: int) -> None:
        """Make the label exist in the open folder `parent` exactly if its tombstone does.

        Errors are ignored, because deleting must work on a full disk. Every later attempt tries again.
        """
        labels = _name_labels_folder(self.name)
        entry = f"{self.key}.{self.namespace_hash}".encode()
        with contextlib.suppress(OSError):
            if lstat_at(parent, self.tombstone) is not None:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(labels, dir_fd=parent)
                with closing(open_directory(parent, labels)) as folder:
                    os.close(os.open(entry, _CREATE, _LABEL_MODE, dir_fd=folder))
            else:
                with closing(open_directory(parent, labels)) as folder, contextlib.suppress(FileNotFoundError):
                    os.unlink(entry, dir_fd=folder)
                os.rmdir(labels, dir_fd=parent)


@dataclass(frozen=True, slots=True)
class Spot:
    """A name in an open folder."""

    parent: int
    name: bytes
    label: Label | None = None
    """The label of the remnant that has this name, or else of the nearest remnant above it."""

    def update_label(self) -> None:
        if self.label is not None and self.label.tombstone == self.name:
            self.label.update(self.parent)


def find_spots(opened: contextlib.ExitStack, folder: int, segments: Sequence[bytes]) -> list[Spot]:
    """Return where something may be that had the path `segments` below `folder`: at that path, or in remnants.

    The folders stay open until `opened` is closed. Raises `OSError`.
    """
    spots = _list_spots(folder, segments[0], None)
    for name in segments[1:]:
        below = []
        for spot in spots:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                parent = opened.enter_context(closing(open_directory(spot.parent, spot.name)))
                below += _list_spots(parent, name, spot.label)
        spots = below
    return spots


def list_tombstones(parent: int, labels: bytes) -> list[bytes]:
    """Return the names of the remnants in the open folder `parent` whose labels are in its subfolder `labels`."""
    tombstones = (Label(b"", *each).tombstone for each in _read_label_folder(parent, labels))
    return [each for each in tombstones if lstat_at(parent, each) is not None]


def _list_spots(parent: int, name: bytes, above: Label | None) -> list[Spot]:
    remnants = [Spot(parent, label.tombstone, label) for label in _read_labels(parent, name)]
    return [Spot(parent, name, above), *remnants]


def _read_labels(parent: int, name: bytes) -> list[Label]:
    return [Label(name, *each) for each in _read_label_folder(parent, _name_labels_folder(name))]


def _read_label_folder(parent: int, labels: bytes) -> list[tuple[str, str]]:
    """Return the key and the namespace's hash of each label in a folder of labels."""
    if is_nfs(device_of(os.fstat(parent))):
        refresh_cached_name(labels, parent)
    try:
        with closing(open_directory(parent, labels, to_list=True)) as folder:
            entries = os.listdir(folder)  # noqa: PTH208 - it is a descriptor
    except FileNotFoundError, NotADirectoryError:
        return []
    return [(match[1], match[2]) for each in sorted(entries) if (match := _LABEL.fullmatch(each))]


def _name_labels_folder(name: bytes) -> bytes:
    return LABELS_PREFIX + _hash(name).encode()


def _hash(text: bytes) -> str:
    return hashlib.blake2b(text, digest_size=_HASH_BYTES).hexdigest()
