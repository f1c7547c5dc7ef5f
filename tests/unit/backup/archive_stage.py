"""An archiver over a storage in memory that fails when it is told to, with a log and a queue that a test moves."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import cast, override

from garbagetruck.cluster.backup.archiving.archiver import (
    ArchiveProgress,
    Archiver,
    IncarnationKeeper,
    SnapshotCopier,
    StorageConfirmation,
)
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.pauses import pause_cleanups
from garbagetruck.cluster.machine.records.operations import Operation, PauseCleanups
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.machine.records.validation import check_operation
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.raft.cursor import CommittedEntry, LogCursor, Run
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader
from garbagetruck.storage.errors import StorageUnreachable
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.records import Incarnation, Span, StoredSnapshot
from garbagetruck.storage.records import SnapshotHeader as StoredHeader
from tests.support.waiting import eventually

FIRST = Incarnation(1, "first")


@dataclass
class Log(LogCursor):
    """What is committed, of which the beginning may be gone."""

    applied: int = 0
    first: int = 1
    term: int = 1
    """Of the entries behind `former`; those up to there have the one before."""
    former: int = 0
    history: bytes = b""
    """In every entry."""
    kept_from: list[int] = field(default_factory=list)

    @override
    async def read(self, from_index: int) -> Run:
        if from_index < self.first:
            return Run((), self.first, self.applied)
        last = min(self.applied, from_index + 4)
        entries = [
            CommittedEntry(n, self.term - (n <= self.former), b"%d" % n + self.history)
            for n in range(from_index, last + 1)
        ]
        return Run(entries, from_index, self.applied)

    @override
    async def take_snapshot(self) -> SnapshotHeader | None:
        return None

    @override
    def keep_from(self, index: int, journal_bytes_max: int) -> None:
        self.kept_from.append(index)

    @property
    @override
    def newest_snapshot(self) -> SnapshotHeader | None:
        return None


class Copier:
    """Stores a snapshot of what is applied."""

    def __init__(self, storage: MemoryStorage, log: Log) -> None:
        self._storage, self._log = storage, log

    async def copy(self, incarnation: Incarnation, *, fresh: bool) -> StoredSnapshot:
        header = StoredHeader(
            snapshot_id=f"s{self._log.applied}",
            incarnation=incarnation,
            node_id="n1",
            index=self._log.applied,
            term=1,
            clock_ms=0,
            format=1,
            digest="0",
            taken_at_ms=0,
        )
        sink = await self._storage.snapshots.begin(header)
        await sink.write(b"x")
        return await sink.finish()


class Queue:
    """Commits what an archiver proposes while its incarnation has an id: pauses."""

    def __init__(self, state: State) -> None:
        self._state = state

    async def submit(self, operations: Sequence[Operation], *, timeout_s: float) -> Sequence[Outcome]:
        (pausing,) = operations
        assert isinstance(pausing, PauseCleanups)
        assert check_operation(pausing, self._state.bounds) is None
        return (pause_cleanups(self._state, pausing),)


class Flaky(MemoryStorage):
    """Refuses connections while it is `away`; with `archive_away`, before the archive can be reached."""

    away = False
    archive_away = False

    def __getattribute__(self, name):
        if (name in {"archive", "incarnations"} and self.away) or (name == "archive" and self.archive_away):
            raise StorageUnreachable("away, as the test wants it")
        return super().__getattribute__(name)


@dataclass
class Stage:
    storage: Flaky
    log: Log
    keeper: IncarnationKeeper
    archiver: Archiver
    progress: ArchiveProgress
    state: State

    async def spans(self) -> list[Span]:
        return list(await self.storage.archive.spans(1))

    async def until_archived(self) -> None:
        await eventually(lambda: self.progress.archived_index >= self.log.applied)


def stage(vault: Vault, confirmation: StorageConfirmation | None = None) -> Stage:
    storage, log, state = Flaky(vault, "c"), Log(), State()
    machine = Machine(state)
    state.incarnation, state.incarnation_id = FIRST.number, FIRST.id
    keeper = IncarnationKeeper(
        node_id="n1",
        machine=machine,
        queue=Queue(state),
        storage=storage,
        random=random.Random(1),
        now_ms=lambda: 0,
        confirmation=confirmation or StorageConfirmation(0, lambda: 0),
    )
    archiver = Archiver(
        storage=storage,
        keeper=keeper,
        cursor=log,
        copier=cast("SnapshotCopier", Copier(storage, log)),
        interval_s=0.005,
        backlog_bytes_max=1,
        monotonic_ns=lambda: 0,
        wall_ms=lambda: 7,
    )
    return Stage(storage, log, keeper, archiver, archiver.progress, state)


def holds_cleanups(stage: Stage) -> bool:
    return stage.keeper.holds_cleanups


@asynccontextmanager
async def running(stage: Stage) -> AsyncIterator[None]:
    task = asyncio.create_task(stage.archiver.run())
    try:
        yield
        assert not task.done(), "it ends with its node, and not before"
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
