"""The calls of ClusterService that create, list and verify snapshots in the storage.

A retry of `create` names the same node, so it joins the snapshot in progress and does not start another.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass

from garbagetruck.client.connection.caller import Listing, Service
from garbagetruck.client.errors import OutcomeUnknown
from garbagetruck.client.records.translate import record_of, records_of
from garbagetruck.v1 import cluster_pb2

PATIENCE_S_DEFAULT = 600.0
"""A snapshot of millions of leases is slow."""
REPEAT_S = 0.05
SILENCE_S_MAX = 60.0
"""While a snapshot is read back there is a response for every few chunks; a storage may be slow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A snapshot that is whole in the storage."""

    id: str
    node_id: str
    """The node that took it."""
    applied_index: int
    """The log up to this index is in it."""
    term: int
    clock_ms: int
    """Cluster time in it."""
    incarnation: int
    size_bytes: int
    chunks: int
    digest: bytes
    """Of its state."""
    format_version: int
    created_wall_ms: int
    """Milliseconds since 1970, by that node's clock; for people."""
    location: str
    """A folder or a database; for people."""


@dataclass(frozen=True, slots=True)
class SnapshotCheck:
    """How far a snapshot was read back."""

    snapshot: Snapshot
    chunks_verified: int
    bytes_verified: int
    done: bool
    """Whether this is the final result."""
    damage: str
    """The damage found so far; empty if there is none."""


class Snapshots(Service):
    """The snapshots of the cluster."""

    async def create(
        self,
        member_id: str = "",
        *,
        patience: float = PATIENCE_S_DEFAULT,
        request_id: str = "",
        timeout: float | None = None,
    ) -> Snapshot:
        """Have a node take a snapshot and copy it to the storage. The default is the node that answers first.

        After `patience` seconds it raises `OutcomeUnknown`, and the node continues. `timeout` is for each call. Raises
        `StorageAbsent`, `StorageRefused`, `MemberNotFound`, `FeatureNotEnabled`, `Unavailable`.
        """
        if not member_id:
            status = await self._caller.read(
                lambda stubs: stubs.cluster.GetStatus, timeout, cluster_pb2.GetStatusRequest
            )
            member_id = status.message.header.node_id
        request_id = request_id or self._caller.world.new_request_id()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + patience
        while True:
            try:
                answer = await self._caller.mutate(
                    lambda stubs: stubs.cluster.CreateSnapshot,
                    timeout,
                    cluster_pb2.CreateSnapshotRequest,
                    request_id=request_id,
                    member_id=member_id,
                )
            except OutcomeUnknown:
                if loop.time() + REPEAT_S >= deadline:
                    raise
                await asyncio.sleep(REPEAT_S)
            else:
                return record_of(Snapshot, answer.message.snapshot)

    def list(self, *, page_size: int = 0, timeout: float | None = None) -> Listing[Snapshot]:
        """List the snapshots of all nodes, the most advanced first. `timeout` is for each page.

        Raises `StorageAbsent`, `StorageRefused`, `Unavailable`.
        """
        return self._caller.listing(
            lambda stubs: stubs.cluster.ListSnapshots,
            timeout,
            cluster_pb2.ListSnapshotsRequest,
            lambda answer: records_of(Snapshot, answer.message.snapshots),
            page_size,
        )

    async def verify(self, snapshot_id: str) -> AsyncGenerator[SnapshotCheck, None]:
        """Have a node read a snapshot back and compare every chunk with what was written. Yields the progress.

        The snapshot is intact if the last check has no `damage`. A broken stream is not retried. Raises
        `SnapshotNotFound`, `StorageAbsent`, `StorageRefused`, `Unavailable`.
        """
        request = self._caller.request(cluster_pb2.VerifySnapshotRequest, snapshot_id=snapshot_id)
        responses = self._caller.connection.stream(
            lambda stubs: stubs.cluster.VerifySnapshot,
            request,
            first_s_max=SILENCE_S_MAX,
            silence_s_max=SILENCE_S_MAX,
        )
        async with aclosing(responses):
            async for each in responses:
                yield record_of(SnapshotCheck, each)
                if each.done:
                    return

    async def save(self, *, timeout: float | None = None) -> AsyncGenerator[bytes, None]:
        """Yield the parts of a file that `snapshot restore` reads. It needs no storage.

        The file is complete only if no exception follows. `timeout` is for finding a node. Raises `Unavailable`.
        """
        await self._caller.read(lambda stubs: stubs.cluster.GetStatus, timeout, cluster_pb2.GetStatusRequest)
        responses = self._caller.connection.stream(
            lambda stubs: stubs.cluster.SaveSnapshot,
            cluster_pb2.SaveSnapshotRequest(),
            first_s_max=PATIENCE_S_DEFAULT,
            silence_s_max=SILENCE_S_MAX,
            finite=True,
        )
        async with aclosing(responses):
            async for each in responses:
                yield each.chunk
