"""Searches for a secret in the nodes' files, output, arguments and environment.

A finding names the location, never the content.
"""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.copies import page

PAGES = ("/metrics", "/", "/readyz", "/livez")
BLOCK_BYTES = 1 << 20


async def places_of(cluster: Cluster, secret: str) -> list[str]:
    """Return the locations that contain the secret."""
    sought = secret.encode()
    assert sought, "nothing would be everywhere"
    found = await asyncio.to_thread(lambda: list(files_holding(cluster.folder, sought)))
    for node in cluster.nodes.values():
        status = await cluster.status(node.id) if node.running else None
        told = {"its status": str(status), **{path: await page(cluster, node.id, path) for path in PAGES}}
        if node.alive:
            told |= {f"its {name}": str(value) for name, value in proc.read(node.pid, "cmdline", "environ").items()}
        found += [f"{node.id}: {place}" for place, text in told.items() if secret in text]
    return found


def files_holding(folder: Path, sought: bytes) -> Iterator[str]:
    """Return the relative names of the files below a folder that contain the secret."""
    for parent, _, names in os.walk(folder):
        for name in names:
            path = Path(parent) / name
            try:
                if path.is_file() and _holds(path, sought):
                    yield str(path.relative_to(folder))
            except FileNotFoundError:
                continue  # nodes make and remove files all the time


def _holds(path: Path, sought: bytes) -> bool:
    """Search a file, also across block boundaries."""
    before = b""
    with path.open("rb") as stream:
        while block := stream.read(BLOCK_BYTES):
            if sought in before + block:
                return True
            before = block[-len(sought) :]
    return False
