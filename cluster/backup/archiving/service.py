"""Runs a node's backup tasks, and serves snapshot requests from the API and from peers.

`StorageService` opens the storage, runs the archiver and the history recorder, copies snapshots on a schedule, and
writes a final backup at shutdown. The API and the peers call `NodeSnapshots`.

Invariant: the storage never keeps a node from starting, serving or stopping. Every wait at shutdown has a timeout.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Protocol, override

import structlog

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster import errors
from garbagetruck.cluster.backup.archiving.archiver import RETRY_S_MAX, TAKE_TIMEOUT_S, Archiver, NothingToCopy
from garbagetruck.cluster.backup.archiving.recorder import Recorder
from garbagetruck.cluster.errors import OutcomeUnknown, Overloaded
from garbagetruck.cluster.gateway import SnapshotRecord, SnapshotSource, UnknownSnapshot, Verified
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.machine.records import MemberRecord
from garbagetruck.cluster.raft.cursor import LogCursor
from garbagetruck.cluster.raft.errors import RaftError
from garbagetruck.cluster.raft.snapshots.store import snapshot_file_name
from garbagetruck.cluster.status import ArchiveFacts
from garbagetruck.storage.errors import (
    SnapshotDamaged,
    SnapshotUnknown,
    StorageDamaged,
    StorageError,
    StorageFull,
    StorageMisconfigured,
    StorageRefused,
    StorageUnreachable,
)
from garbagetruck.storage.protocol import HistoryStorage, Storage
from garbagetruck.storage.records import StoredSnapshot

# -- Snapshots on demand -----------------------------------------------------------------------------------------------

UNDER_WAY_MAX = 16
REMEMBERED_MAX = 64


class SnapshotsOnDemand:
    """Takes snapshots on request, at most once for each request id. Runs on the main loop.

    A snapshot continues in the background if its caller times out. At most UNDER_WAY_MAX run concurrently, and the last
    REMEMBERED_MAX results are cached. Failures are not cached, so a repeated request tries again.
    """

    def __init__(self, create: Callable[[], Awaitable[StoredSnapshot]]) -> None:
        self._create = create
        self._under_way: dict[str, asyncio.Task[StoredSnapshot]] = {}
        self._done: OrderedDict[str, StoredSnapshot] = OrderedDict()
        self._anonymous_ids = count(1)

    async def snapshot(self, request_id: str, timeout_s: float) -> StoredSnapshot:
        """Return the snapshot for `request_id`, taking it if necessary. An empty id always takes a new snapshot.

        Raises Overloaded if too many are in progress, OutcomeUnknown after `timeout_s`, and any error of `create`.
        """
        name = f"id {request_id}" if request_id else f"number {next(self._anonymous_ids)}"
        if name in self._done:
            return self._done[name]
        task = self._under_way.get(name)
        if task is None:
            if len(self._under_way) >= UNDER_WAY_MAX:
                raise Overloaded(f"{UNDER_WAY_MAX} snapshot requests are already in progress; try again later")
            task = asyncio.get_running_loop().create_task(
                self._take_snapshot_and_cache_result(name), name="snapshot-on-demand"
            )
            self._under_way[name] = task
            task.add_done_callback(lambda ended: self._on_task_done(name, ended))
        await asyncio.wait({task}, timeout=timeout_s)
        if not task.done():
            raise OutcomeUnknown(
                "the snapshot is still being taken; repeat the request with the same request_id to get the result"
            )
        return task.result()

    @property
    def running_tasks(self) -> tuple[asyncio.Task[StoredSnapshot], ...]:
        """The tasks of the snapshots in progress, which the service cancels when it stops."""
        return tuple(self._under_way.values())

    async def _take_snapshot_and_cache_result(self, name: str) -> StoredSnapshot:
        stored = await self._create()
        if name.startswith("id "):
            self._done[name] = stored
            while len(self._done) > REMEMBERED_MAX:
                self._done.popitem(last=False)
        return stored

    def _on_task_done(self, name: str, task: asyncio.Task[StoredSnapshot]) -> None:
        self._under_way.pop(name, None)
        if not task.cancelled():
            task.exception()  # no caller may be waiting, so keep asyncio from logging an unretrieved exception


# -- Service -----------------------------------------------------------------------------------------------------------

LAG_WARNING_S = 5.0
"""The archive lag at which `status` starts to show a warning."""
SPREAD = 0.25
"""The largest fraction by which a snapshot interval is randomly shortened, so that nodes do not copy in lockstep."""
FIRST_S_MAX = 60.0
"""The longest delay before a node first copies a snapshot to the storage, and before it retries a failed copy.

The limit does not apply to a retry after a copy that failed because of a bug.
"""
STOP_S_MAX = 5.0
FLUSH_S_MAX = 2.0
"""The timeout for writing the remaining history rows at shutdown."""

_log = structlog.get_logger(__name__)


class StorageService:
    """Runs a node's background tasks that write to the storage, on the node's main loop.

    Call `start` once the Raft log has started. Always call `stop`, even if `start` was never called.
    """

    def __init__(
        self,
        archiver: Archiver,
        location: str,
        *,
        recorder: Recorder | None,
        snapshot_interval_s: float,
        random: Random,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._archiver = archiver
        self.recorder = recorder
        """The writer of the cleanup history, or None if the history is disabled."""
        self.location = location
        """The storage's address or folder, for display."""
        self._snapshot_interval_s = snapshot_interval_s
        self._random = random
        self._monotonic_ns = monotonic_ns
        self._tasks: list[asyncio.Task[None]] = []
        self._open = False
        self.on_demand = SnapshotsOnDemand(self.create_snapshot)

    async def start(self) -> None:
        """Start the background task without waiting for the storage."""
        self._tasks = [asyncio.get_running_loop().create_task(self._run_storage_tasks(), name="storage")]

    async def stop(self) -> None:
        """Cancel all tasks. A task that hangs is abandoned, since the process is about to exit. Idempotent."""
        tasks: list[asyncio.Task[Any]] = [*self._tasks, *self.on_demand.running_tasks]
        self._tasks = []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=STOP_S_MAX)

    async def drain(self, timeout_s: float) -> None:
        """Copy a fresh snapshot to the storage and wait until the log is archived, for up to `timeout_s`.

        Then write the remaining records of past cleanups to the storage.
        """
        if not self._open:
            return
        await self._run_with_timeout(timeout_s, self._copy_snapshot_and_wait_for_archive(), "not_archived_at_the_end")
        # Flush the history after taking the snapshot. A restart recomputes only the cleanup results that are newer
        # than the snapshot, so the older ones must be stored now.
        if self.recorder is not None:
            await self._run_with_timeout(min(timeout_s, FLUSH_S_MAX), self.recorder.flush(), "not_recorded_at_the_end")

    async def _run_with_timeout(self, timeout_s: float, work: Coroutine[Any, Any, None], event_if_late: str) -> None:
        """Run `work` for up to `timeout_s`. On timeout, cancel it and log the warning `event_if_late`."""
        task = asyncio.get_running_loop().create_task(work, name="storage-drain")
        self._tasks.append(task)
        await asyncio.wait({task}, timeout=timeout_s)
        if not task.done():
            task.cancel()  # do not await the task, because a hanging storage may also delay its cancellation
            _log.warning(event_if_late, reason=f"the request timed out after {timeout_s:g} s")

    async def _copy_snapshot_and_wait_for_archive(self) -> None:
        try:
            await self.create_snapshot()
            await self._archiver.catch_up()
        except (StorageError, NothingToCopy, RaftError) as error:
            _log.warning("not_archived_at_the_end", reason=str(error))

    async def create_snapshot(self) -> StoredSnapshot:
        """Take a new snapshot and copy it to the storage. Raises NothingToCopy, StorageError and RaftError."""
        incarnation = self._archiver.keeper.current_incarnation
        if not self._open or incarnation is None:
            raise StorageUnreachable("this node has not connected to the storage yet")
        return await self._archiver.copier.copy(incarnation, fresh=True)

    async def list_snapshots(self) -> Sequence[StoredSnapshot]:
        """List the stored snapshots of all nodes, newest first. Raises StorageError."""
        return await self._require_open_storage().snapshots.list_complete()

    async def read_snapshot(self, snapshot_id: str) -> AsyncGenerator[bytes]:
        """Yield a stored snapshot's chunks. Raises the same errors as `SnapshotStorage.read`."""
        storage = self._require_open_storage()
        async with aclosing(storage.snapshots.read(snapshot_id)) as chunks:  # type: ignore[type-var]  # a generator
            async for chunk in chunks:
                yield chunk

    def get_open_history(self) -> HistoryStorage:
        """Return the cleanup history for searching. Raises StorageUnreachable if the storage is not open."""
        return self._require_open_storage().history

    def _require_open_storage(self) -> Storage:
        if not self._open:
            raise StorageUnreachable("this node has not connected to the storage yet")
        return self._archiver.storage

    @property
    def holds_cleanups(self) -> bool:
        """True if no cleanup may start, because a copy of this cluster may have been restored elsewhere.

        Thread-safe.
        """
        return self._archiver.keeper.holds_cleanups

    def facts(self) -> ArchiveFacts:
        """Return the archive's progress and health, for metrics and the console."""
        return ArchiveFacts(archived_index=self.archived_index, lag_s=self.lag_s, failing=bool(self.failure))

    def format_lag_warning(self) -> str:
        """Return a warning for operators about the archive's lag, or an empty string if the lag is small."""
        leading_s = (self._monotonic_ns() - self._archiver.leading_since_ns) / NS_PER_S
        # A follower polls the storage only every few seconds, so a new leader overestimates the lag at first.
        is_estimate = leading_s < LAG_WARNING_S and not self.failure
        if self.lag_s < LAG_WARNING_S or is_estimate:
            return ""
        why = f": {self.failure}" if self.failure else ""
        return f"nothing was archived for {self.lag_s:.0f} s, so losing all disks would lose those writes{why}"

    @property
    def lag_s(self) -> float:
        """How many seconds the oldest unarchived entry has been waiting, or 0 if everything is archived."""
        return self._archiver.progress.lag_s(self._monotonic_ns())

    @property
    def archived_index(self) -> int:
        """The last log index that this node knows to be archived."""
        return self._archiver.progress.archived_index

    @property
    def failure(self) -> str:
        """The reason why archiving is currently failing, or an empty string if it works."""
        return self._archiver.progress.failure

    async def _run_storage_tasks(self) -> None:
        while True:
            try:
                async with self._archiver.storage:
                    self._open = True
                    async with asyncio.TaskGroup() as group:
                        group.create_task(self._archiver.run(), name="archiver")
                        if self.recorder is not None:
                            group.create_task(self.recorder.run(), name="recorder")
                        group.create_task(self._copy_on_schedule(), name="snapshot-copier")
            except (StorageError, OSError, ValueError) as error:
                self._archiver.progress.failure = f"the storage cannot be opened: {error}"
                _log.error("storage_not_opened", reason=str(error))  # an operator must correct the settings
                await self._archiver.sample_applied_index()  # lets `status` and the alert see the archive's lag
            finally:
                self._open = False
            await asyncio.sleep(RETRY_S_MAX)

    async def _copy_on_schedule(self) -> None:
        await asyncio.sleep(self._random.random() * min(FIRST_S_MAX, self._snapshot_interval_s))
        while True:
            delay_s = self._snapshot_interval_s * (1.0 - SPREAD * self._random.random())
            try:
                await self.create_snapshot()
            except (StorageError, NothingToCopy, RaftError) as error:
                _log.warning("snapshot_not_copied", reason=str(error))
                delay_s = min(delay_s, FIRST_S_MAX)
            except Exception:  # noqa: BLE001  # a bug here must not crash the node
                _log.exception("snapshot_copier_bug")
            await asyncio.sleep(delay_s)


# -- Snapshots for the API and for peers -------------------------------------------------------------------------------

VERIFIED_AT_ONCE_MAX = 2
SAVED_AT_ONCE_MAX = 2
SAVED_CHUNK_BYTES = 1024 * 1024
PERMANENT_ERRORS = (StorageRefused, StorageMisconfigured, StorageFull, StorageDamaged)
"""The storage errors that are permanent, so that retrying does not help."""


class SnapshotPeers(Protocol):
    """The interface for requesting a snapshot from another node."""

    async def create_snapshot(self, node_id: str, request_id: str, *, timeout_s: float) -> SnapshotRecord:
        """Ask node `node_id` to take a snapshot and copy it to the storage.

        Raises an `OperatingError`, which is `MemberUnreachable` if the request was never sent.
        """


@dataclass
class SnapshotFiles:
    """Streams this node's local snapshot files for `snapshot save`. Runs on the node's main loop."""

    cursor: LogCursor
    folder: Path
    run_blocking: RunBlocking
    _reading: int = field(default=0, init=False)

    async def take_and_stream_snapshot(self) -> AsyncGenerator[bytes]:
        """Take a new snapshot, and yield its file in chunks.

        Once the file has been opened, streaming continues even if the file is deleted.
        """
        if self._reading >= SAVED_AT_ONCE_MAX:
            raise Overloaded(
                f"this node is already sending {SAVED_AT_ONCE_MAX} snapshots; try another node, or try later"
            )
        self._reading += 1
        try:
            async with asyncio.timeout(TAKE_TIMEOUT_S):
                header = await self.cursor.take_snapshot()
            if header is None:
                raise errors.SnapshotNotTaken("this node has no snapshot yet; try again later")
            with await self.run_blocking(lambda: (self.folder / snapshot_file_name(header)).open("rb")) as file:
                while chunk := await self.run_blocking(lambda: file.read(SAVED_CHUNK_BYTES)):
                    yield chunk
        except (OSError, RaftError) as error:
            reason = str(error) or "taking the snapshot timed out"
            raise errors.SnapshotNotTaken(f"this node cannot send a snapshot: {reason}; try another node") from error
        finally:
            self._reading -= 1


class NodeSnapshots(SnapshotSource):
    """Creates, lists and verifies stored snapshots, and raises the API's errors. Runs on the node's main loop.

    `service` is None if the node has no storage.
    """

    def __init__(
        self, *, node_id: str, service: StorageService | None, peers: SnapshotPeers, files: SnapshotFiles
    ) -> None:
        self._files = files
        self._node_id = node_id
        self._service = service
        self._peers = peers
        self._verifying = 0

    @override
    async def create(self, member: MemberRecord | None, request_id: str, *, timeout_s: float) -> SnapshotRecord:
        if member is None:
            return await self.create_local_snapshot(request_id, timeout_s)
        return await self._peers.create_snapshot(member.id, request_id, timeout_s=timeout_s)

    async def create_local_snapshot(self, request_id: str, timeout_s: float) -> SnapshotRecord:
        """Take and copy a snapshot of this node, for the API or for a peer. Raises the same errors as `create`."""
        service = self._require_service()
        with _translate_storage_errors():
            return self._to_api_record(await service.on_demand.snapshot(request_id, timeout_s))

    @override
    def save(self) -> AsyncGenerator[bytes]:
        return self._files.take_and_stream_snapshot()

    @override
    async def list(self) -> Sequence[SnapshotRecord]:
        service = self._require_service()
        with _translate_storage_errors():
            return [self._to_api_record(each) for each in await service.list_snapshots()]

    @override
    async def verify(self, snapshot_id: str) -> AsyncGenerator[Verified]:
        service = self._require_service()
        if self._verifying >= VERIFIED_AT_ONCE_MAX:
            raise Overloaded(
                f"this node is already verifying {VERIFIED_AT_ONCE_MAX} snapshots; try another node, or try later"
            )
        self._verifying += 1
        try:
            with _translate_storage_errors():
                found = next((each for each in await self.list() if each.id == snapshot_id), None)
                if found is None:
                    raise UnknownSnapshot(f"the storage has no snapshot {snapshot_id!r}")
                async with aclosing(_verify_with_progress(service, found)) as steps:
                    async for step in steps:
                        yield step
        except SnapshotUnknown as error:
            raise UnknownSnapshot(str(error)) from error
        finally:
            self._verifying -= 1

    def _require_service(self) -> StorageService:
        if self._service is None:
            raise errors.StorageAbsent(
                f"{self._node_id} keeps no backups, because its configuration names no storage; use"
                " `snapshot save FILE` instead, or set up a storage with `up --storage folder` or [storage]",
                advice="snapshot save FILE",
            )
        return self._service

    def _to_api_record(self, stored: StoredSnapshot) -> SnapshotRecord:
        assert self._service is not None, "a stored snapshot requires a configured storage"
        header = stored.header
        return SnapshotRecord(
            id=header.snapshot_id,
            node_id=header.node_id,
            applied_index=header.index,
            term=header.term,
            clock_ms=header.clock_ms,
            incarnation=header.incarnation.number,
            size_bytes=stored.size_bytes,
            chunks=stored.chunks,
            digest=header.digest,
            format=header.format,
            taken_at_ms=header.taken_at_ms,
            location=self._service.location,
        )


async def _verify_with_progress(service: StorageService, snapshot: SnapshotRecord) -> AsyncGenerator[Verified]:
    """Read a stored snapshot to verify it, and yield the progress after each chunk and the result at the end."""
    so_far = Verified(snapshot, 0, 0)
    yield so_far
    try:
        async with aclosing(service.read_snapshot(snapshot.id)) as chunks:
            async for chunk in chunks:
                so_far = replace(so_far, chunks=so_far.chunks + 1, size_bytes=so_far.size_bytes + len(chunk))
                yield so_far
    except SnapshotDamaged as error:
        yield replace(so_far, is_done=True, damage=str(error))
    else:
        yield replace(so_far, is_done=True)


@contextmanager
def _translate_storage_errors() -> Iterator[None]:
    """Translate errors of the storage into those of the API."""
    try:
        yield
    except SnapshotUnknown:
        raise
    except PERMANENT_ERRORS as error:
        raise errors.StorageRefused(str(error)) from error
    except StorageError as error:
        raise errors.StorageAway(str(error)) from error
    except (NothingToCopy, RaftError) as error:
        raise errors.SnapshotNotTaken(str(error)) from error
