"""The calls of ClusterService that create, list, verify and download snapshots.

A retry of `create` names the same node and request id, so it waits for the snapshot in progress instead of starting
another.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass

from garbagetruck.client.connection.caller import Listing, Service
from garbagetruck.client.errors import OutcomeUnknown
from garbagetruck.client.records.translate import record_from_message, records_from_messages
from garbagetruck.v1 import cluster_pb2

PATIENCE_S_DEFAULT = 600.0
"""How long to wait for a snapshot by default. A snapshot of millions of leases takes minutes."""
RETRY_DELAY_S = 0.05
SILENCE_S_MAX = 60.0
"""The timeout between two responses of a snapshot stream.

A verification sends a response only for every few chunks, and the storage may be slow.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A complete snapshot of the cluster's state in the backup storage."""

    id: str
    node_id: str
    """The id of the node that took the snapshot."""
    applied_index: int
    """The index of the last log entry that the snapshot includes."""
    term: int
    """The Raft term of the last log entry that the snapshot includes."""
    clock_ms: int
    """The cluster time of the snapshot, in milliseconds."""
    incarnation: int
    """The cluster's incarnation number when the snapshot was taken: 1 at first, and higher after each restore."""
    size_bytes: int
    chunks: int
    """The number of chunks in which the snapshot is stored."""
    digest: bytes
    """The hash of the state in the snapshot."""
    format_version: int
    created_wall_ms: int
    """The time at which the snapshot was taken, in milliseconds since 1970 by the node's clock.

    For display only.
    """
    location: str
    """The folder or database in which the snapshot is stored. For display only."""


@dataclass(frozen=True, slots=True)
class SnapshotCheck:
    """A progress report from `Snapshots.verify`."""

    snapshot: Snapshot
    chunks_verified: int
    bytes_verified: int
    done: bool
    """True in the final report, when the whole snapshot has been read or damage was found."""
    damage: str
    """A description of the damage, or "" if none was found."""


class Snapshots(Service):
    """The calls that manage the cluster's snapshots, available as `truck.snapshots`."""

    async def create(
        self,
        member_id: str = "",
        *,
        patience: float = PATIENCE_S_DEFAULT,
        request_id: str = "",
        timeout: float | None = None,
    ) -> Snapshot:
        """Have a node take a snapshot and copy it to the backup storage.

        Args:
            member_id: The id of the node that takes the snapshot. By default it is the first node that answers.
            patience: How many seconds to wait for the snapshot in total.
            request_id: An idempotency key. Repeating the call with the same key and node returns the same snapshot.
            timeout: The timeout for each request, in seconds. None uses the client's default.

        Returns:
            The stored snapshot.

        Raises:
            OutcomeUnknown: The snapshot was not finished within `patience`. The node continues with it.
            StorageAbsent: The node has no storage configured.
            StorageRefused: The storage refused the request.
            MemberNotFound: There is no node with this id.
            Unavailable: The node or the storage is unreachable, or the snapshot could not be taken.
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
                if loop.time() + RETRY_DELAY_S >= deadline:
                    raise
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                return record_from_message(Snapshot, answer.message.snapshot)

    def list(self, *, page_size: int = 0, timeout: float | None = None) -> Listing[Snapshot]:
        """List the stored snapshots of all nodes, the most up-to-date first.

        Args:
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            timeout: The timeout for each page, in seconds. None uses the client's default.

        Raises:
            StorageAbsent: The node has no storage configured.
            StorageRefused: The storage refused the request.
            Unavailable: The cluster or the storage is unreachable.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.cluster.ListSnapshots,
            timeout,
            cluster_pb2.ListSnapshotsRequest,
            lambda answer: records_from_messages(Snapshot, answer.message.snapshots),
            page_size,
        )

    async def verify(self, snapshot_id: str) -> AsyncGenerator[SnapshotCheck]:
        """Have a node read a stored snapshot, and check every chunk against what was written.

        Args:
            snapshot_id: The id of the snapshot.

        Yields:
            Progress reports. The snapshot is intact if the last report has no `damage`.

        Raises:
            SnapshotNotFound: The storage has no such snapshot.
            StorageAbsent: The node has no storage configured.
            StorageRefused: The storage refused the request.
            Unavailable: The node or the storage is unreachable, or the stream broke. A broken stream is not retried.
        """
        request = self._caller.build_request(cluster_pb2.VerifySnapshotRequest, snapshot_id=snapshot_id)
        responses = self._caller.connection.stream(
            lambda stubs: stubs.cluster.VerifySnapshot,
            request,
            first_s_max=SILENCE_S_MAX,
            silence_s_max=SILENCE_S_MAX,
        )
        async with aclosing(responses):
            async for each in responses:
                yield record_from_message(SnapshotCheck, each)
                if each.done:
                    return

    async def save(self, *, timeout: float | None = None) -> AsyncGenerator[bytes]:
        """Download a snapshot of the cluster's state, as a file that `garbagetruck snapshot restore` can read.

        This works without a backup storage.

        Args:
            timeout: The timeout for finding a node that answers, in seconds. None uses the client's default.

        Yields:
            The file's content in chunks. The file is complete only if the iteration ends without an exception.

        Raises:
            Unavailable: No node could send a snapshot, or the stream broke.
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
