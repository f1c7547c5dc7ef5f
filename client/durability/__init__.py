"""Puts a file or folder on the disk, before a call makes it permanent or hands it over (I21).

The cluster's record of a keep or a ticket survives a power failure, so the file has to survive it, too.

- `descriptors` finds the files that this process has open.
- `buffers` flushes what Python has not yet passed to the kernel.
- `syncing` has the kernel write to the disk.
"""

from pathlib import Path

from garbagetruck.client.durability import buffers, descriptors, syncing


def make_durable(path: Path) -> None:
    """Flush and sync a file or a folder's whole tree, and the folders that lead to it. The path may be missing.

    This blocks, so never call it on the client's thread. If it raises `OSError`, the caller must keep nothing.
    """
    open_files = list(filter(None, descriptors.scan(path)))
    buffers.flush(open_files)
    syncing.sync_with_parents(path, open_files)
