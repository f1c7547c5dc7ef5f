"""Tells whether files have changed, for the parts that take new files while they run.

A file has changed when it was written, touched, replaced or removed, or when a link on its path leads elsewhere, as in
a Kubernetes ConfigMap. Its content counts too, because two writes may get the same timestamp.

Must not know: how often to look, and what to do about a change.
"""

import hashlib
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

COMPARED_BYTES_MAX = 1 << 20
"""The content of a larger file is not compared."""

FilesVersion = tuple[object, ...]


def version_of(files: Iterable[Path]) -> FilesVersion:
    """A value that differs after any change. Take it before reading the files, so that none is missed. Blocks."""
    return tuple(map(_version, files))


def _version(file: Path) -> object:
    status = None
    digest = None
    with suppress(OSError):
        found = file.stat()
        status = found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
        if stat.S_ISREG(found.st_mode) and found.st_size <= COMPARED_BYTES_MAX:  # reading a pipe would empty it
            digest = hashlib.sha256(file.read_bytes()).digest()
    return status, digest
