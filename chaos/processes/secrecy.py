"""Searches for a leaked secret in the nodes' files, logs, status, HTTP pages, arguments and environment.

The results name only where the secret was found, and never quote the content.
"""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.copies import fetch_http_body

PAGES = ("/metrics", "/", "/readyz", "/livez")
BLOCK_BYTES = 1 << 20


async def find_secret(cluster: Cluster, secret: str) -> list[str]:
    """Return the locations that contain the secret."""
    sought = secret.encode()
    assert sought, "the secret must not be empty"
    found = await asyncio.to_thread(lambda: list(find_files_containing(cluster.folder, sought)))
    for node in cluster.nodes.values():
        status = await cluster.status(node.id) if node.running else None
        texts = {"its status": str(status), **{path: await fetch_http_body(cluster, node.id, path) for path in PAGES}}
        if node.alive:
            texts |= {
                f"its {name}": str(value)
                for name, value in proc.read_attributes(node.pid, "cmdline", "environ").items()
            }
        found += [f"{node.id}: {place}" for place, text in texts.items() if secret in text]
    return found


def find_files_containing(folder: Path, sought: bytes) -> Iterator[str]:
    """Yield the relative paths of the files below `folder` that contain the bytes `sought`."""
    for parent, _, names in os.walk(folder):
        for name in names:
            path = Path(parent) / name
            try:
                if path.is_file() and _file_contains(path, sought):
                    yield str(path.relative_to(folder))
            except FileNotFoundError:
                continue  # The nodes create and remove files all the time.


def _file_contains(path: Path, sought: bytes) -> bool:
    """Return True if the file contains `sought`, even where it spans two of the blocks that are read."""
    before = b""
    with path.open("rb") as stream:
        while block := stream.read(BLOCK_BYTES):
            if sought in before + block:
                return True
            before = block[-len(sought) :]
    return False
