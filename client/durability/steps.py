"""Takes the steps that make a path durable, in their order."""

from pathlib import Path

from garbagetruck.client.durability import buffers, descriptors, syncing


def make_durable(path: Path) -> None:
    """Flush and sync a file or a folder's whole tree, and the folders that lead to it. The path may be missing.

    This blocks, so never call it on the client's thread. If it raises `OSError`, the caller must keep nothing.
    """
    open_files = list(filter(None, descriptors.scan(path)))
    buffers.flush(open_files)
    syncing.sync_with_parents(path, open_files)
