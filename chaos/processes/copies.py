"""Verifies the log archive and the snapshots in the backup storage, and reads the archive lag that nodes report.

The storage is read directly, because the nodes' reports about it could be wrong.
"""

import asyncio
from dataclasses import dataclass

import aiohttp

from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.storage.protocol import Storage, verify_snapshot

LAG = "garbagetruck_snapshot_archive_lag_seconds"
WARNING = "nothing was archived for"
TIMEOUT_S = 2.0
POLL_S = 0.25
FIRST_INCARNATION = 1
"""The incarnation number of a cluster that has never been restored.

This number tells a cluster from its restored successors: each restore from a backup gives the cluster a higher one.
"""


@dataclass(frozen=True, slots=True)
class Copies:
    """A summary of the log archive and the snapshots in the backup storage."""

    spans: tuple[tuple[int, int], ...]
    """The first and last log index of each contiguous range in the archive."""
    snapshot_index: int
    """The log index of the newest snapshot, or 0 if there is no snapshot."""
    oldest_index: int
    """The log index of the oldest snapshot, or 0 if there is no snapshot."""

    @property
    def last_index(self) -> int:
        """The highest archived log index, or 0 if the archive is empty."""
        return max((last for _, last in self.spans), default=0)

    @property
    def is_contiguous(self) -> bool:
        """True if the archive is a single range that continues from the oldest snapshot, or begins before it."""
        return len(self.spans) == 1 and self.spans[0][0] <= self.oldest_index + 1


@dataclass(slots=True)
class Lag:
    """The highest archive lag that the leader reported, and its latest warning about that lag."""

    lag_s: float = 0.0
    warning: str = ""


async def list_backup_contents(storage: Storage) -> Copies:
    """List the archived ranges and the snapshots without reading their contents. Raises `StorageError`."""
    spans = tuple((each.first_index, each.last_index) for each in await storage.archive.spans(FIRST_INCARNATION))
    whole = await storage.snapshots.list_complete()
    if not whole:
        return Copies(spans, snapshot_index=0, oldest_index=0)
    return Copies(spans, snapshot_index=whole[0].header.index, oldest_index=whole[-1].header.index)


async def verify_backup_contents(storage: Storage) -> int:
    """Verify the whole archive and the latest snapshot, and return the number of entries. Raises StorageError."""
    entries = 0
    for span in await storage.archive.spans(FIRST_INCARNATION):
        async for _ in storage.archive.read(FIRST_INCARNATION, span.first_index):
            entries += 1
    for stored in (await storage.snapshots.list_complete())[:1]:
        await verify_snapshot(storage, stored.header.snapshot_id)
    return entries


async def measure_worst_lag(cluster: Cluster, seconds: float) -> Lag:
    """Poll the leader for `seconds`, and return the highest archive lag that it reported."""
    worst = Lag()
    loop = asyncio.get_running_loop()
    until_s = loop.time() + seconds
    while loop.time() < until_s:
        leader = await cluster.leader()
        worst.lag_s = max(worst.lag_s, await fetch_gauge(cluster, leader, LAG) or 0.0)
        status = await cluster.status(leader)
        warnings = [each for each in status.warnings if WARNING in each] if status is not None else []
        if warnings:
            worst.warning = warnings[-1]
        await asyncio.sleep(POLL_S)
    return worst


async def fetch_gauge(cluster: Cluster, node_id: str, name: str) -> float | None:
    """Return the value of a metric without labels, or None if the node does not report it."""
    for line in (await fetch_http_body(cluster, node_id, "/metrics")).splitlines():
        found, _, value = line.partition(" ")
        if found == name:
            return float(value)
    return None


async def fetch_http_body(cluster: Cluster, node_id: str, path: str) -> str:
    """Return the body that a node serves at an HTTP path, or an empty string if the node does not respond."""
    url = f"http://{cluster.nodes[node_id].places.http}{path}"
    headers = {"Authorization": f"Bearer {cluster.access.admin_token}"} if cluster.access else {}
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_S)) as session,
            session.get(url, headers=headers) as answer,
        ):
            return await answer.text()
    except aiohttp.ClientError, TimeoutError:
        return ""
