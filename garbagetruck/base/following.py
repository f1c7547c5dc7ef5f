"""Detects changes to files, for the components that reload their files while they run.

A file counts as changed if it was written, touched, replaced or removed, or if a symlink on its path has a new target,
as in a Kubernetes ConfigMap. The content is compared too, because two writes may get the same timestamp.

The caller decides how often to poll, and what to do about a change.
"""

import hashlib
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

COMPARED_BYTES_MAX = 1 << 20
"""The size limit for hashing a file's content. For a larger file, only the metadata is compared."""

FilesVersion = tuple[object, ...]


def fingerprint_files(files: Iterable[Path]) -> FilesVersion:
    """Return a fingerprint of the files, which differs after any of them has changed. This blocks.

    Call it before reading the files, so that a change during the read is not missed.
    """
    return tuple(map(_fingerprint_file, files))


def _fingerprint_file(file: Path) -> object:
    status = None
    digest = None
    with suppress(OSError):
        found = file.stat()
        status = found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
        if stat.S_ISREG(found.st_mode) and found.st_size <= COMPARED_BYTES_MAX:  # reading a pipe would empty it
            digest = hashlib.sha256(file.read_bytes()).digest()
    return status, digest
