"""Schedules and writes this node's snapshots, and decides when the log before it is dropped (hazard 19).

A snapshot is due when the log has grown by enough entries or bytes. Less growth is enough when the last snapshot is
old, so that an idle node restarts quickly.

Invariants:

- One snapshot is taken at a time, and none before the voters are certain (`Voters.is_certain`).
- The log is kept from the second newest snapshot on. So a node can start when the newest is damaged, and a follower
  that lags a little needs no snapshot.
- Entries that are not archived yet are kept, too, until the journal is too large.

Threads: the Raft thread, except for `write_capture`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import aclosing, closing
from random import Random

import structlog

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.pysyncobj import Compaction
from garbagetruck.cluster.raft.settings import Identity, RaftSettings
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader, Snapshots
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.voters import Voters

SPREAD = 0.25
"""The bounds are lowered at random by up to this share for each snapshot, so that nodes do not take theirs at once."""
INTERVAL_SPREAD = 1.0
"""The interval is raised at random by up to this share, because nodes often start together."""
IDLE_SHARE = 0.125
"""Growth, as a share of the bounds, that is worth a snapshot once `snapshot_interval` has passed since the last."""
ID_BYTES = 16

_log = structlog.get_logger(__name__)


class SnapshotSchedule:
    """`begin` asks the main loop for a snapshot. That leads to `describe`, and then to `taken` or `dropped`."""

    def __init__(
        self,
        *,
        identity: Identity,
        settings: RaftSettings,
        store: SnapshotStore,
        journal: Journal,
        compaction: Compaction,
        voters: Voters,
        random: Random,
        monotonic_ns: Callable[[], int],
        begin: Callable[[], None],
    ) -> None:
        self._identity = identity
        self._settings = settings
        self._store = store
        self._journal = journal
        self._compaction = compaction
        self._voters = voters
        self._random = random
        self._monotonic_ns = monotonic_ns
        self._begin = begin
        self._under_way = False
        self._wanted = False
        self._share = self._draw()
        self._interval_ms = self._draw_interval_ms()
        self._bytes_before = 0
        """The journal's `payload_bytes` when the last snapshot began."""
        self._taken_ns = monotonic_ns()
        """When the last snapshot ended, or the node started."""
        self._waiting: list[Future[SnapshotHeader | None]] = []
        """The callers that wait for the next snapshot."""
        self._asked: list[Future[SnapshotHeader | None]] = []
        """The callers that wait for the snapshot under way."""
        self._uncopied_from: int | None = None
        self._journal_bytes_max = 0
        self._may_forget: int | None = None
        """Both snapshots cover the log before this index, which has not been dropped yet."""

    def want(self, answer: "Future[SnapshotHeader | None] | None" = None) -> None:
        """Take a snapshot soon, regardless of growth: the newest is damaged, or a caller needs one."""
        self._wanted = True
        if answer is not None:
            self._waiting.append(answer)

    def keep_from(self, index: int, journal_bytes_max: int) -> None:
        """Keep the log from `index` on, until the journal exceeds `journal_bytes_max` on disk."""
        self._uncopied_from = index
        self._journal_bytes_max = journal_bytes_max

    def turn(self, applied_index: int) -> None:
        """To be called in every turn."""
        self._compact_if_allowed()
        if self._waiting and not self._under_way and self._is_newest(applied_index):
            self._answer(self._waiting)
        if self._under_way or not self._voters.is_certain or not self._is_due(applied_index):
            return
        self._under_way = True
        self._wanted = False
        self._asked = self._waiting
        self._waiting = []
        self._begin()

    def _is_newest(self, applied_index: int) -> bool:
        """Whether the newest snapshot covers all applied entries."""
        return self._store.newest is not None and self._store.newest.index >= applied_index

    def _answer(self, waiting: "list[Future[SnapshotHeader | None]]") -> None:
        for each in waiting:
            if each.set_running_or_notify_cancel():
                each.set_result(self._store.newest)
        waiting.clear()

    def _compact_if_allowed(self) -> None:
        """Drop the log before the older snapshot, once it is archived or the journal is too large."""
        index = self._may_forget
        if index is None:
            return
        if self._uncopied_from is not None and self._uncopied_from < index:
            if self._journal.size_bytes <= self._journal_bytes_max:
                return
            _log.warning("log_not_archived", kept_from=index, not_archived_from=self._uncopied_from)
        self._may_forget = None
        self._compaction.forget_before(index)

    def _is_due(self, applied_index: int) -> bool:
        settings = self._settings
        newest = self._store.newest
        entries = applied_index - (newest.index if newest is not None else 0)
        grown_bytes = self._journal.payload_bytes - self._bytes_before
        growth = max(entries / settings.snapshot_entries, grown_bytes / settings.snapshot_log_bytes)
        return entries > 0 and (
            self._wanted
            or growth >= self._share
            or (growth >= IDLE_SHARE * self._share and self._age_ms() >= self._interval_ms)
        )

    def _age_ms(self) -> int:
        return (self._monotonic_ns() - self._taken_ns) // NS_PER_MS

    def describe(self, index: int) -> SnapshotHeader | None:
        """The header for a snapshot at `index`; None if there can be none, as after installing a newer one."""
        term = self._journal.term_at(index)
        previous_term = self._journal.term_at(index - 1)
        newest = self._store.newest
        if term is None or previous_term is None or (newest is not None and index <= newest.index):
            return None  # the caller goes on to call `dropped`
        self._bytes_before = self._journal.payload_bytes
        snapshot_id = self._random.randbytes(ID_BYTES).hex()
        return SnapshotHeader(
            self._identity.cluster_id,
            self._identity.incarnation,
            snapshot_id,
            index,
            term,
            previous_term,
            self._voters.to_store(index),
        )

    def taken(self, header: SnapshotHeader) -> None:
        """Record a durable snapshot. The log before the previous one may now be dropped."""
        self.dropped()
        self._share, self._interval_ms = self._draw(), self._draw_interval_ms()
        self._may_forget = self._store.keep_from
        self._compact_if_allowed()
        self._voters.forget_before(header.index)
        _log.info("snapshot_taken", index=header.index, log_kept_from=self._store.keep_from)

    def dropped(self) -> None:
        """End the current attempt, so that the next may begin."""
        self._under_way = False
        self._answer(self._asked)
        self._taken_ns = self._monotonic_ns()

    def _draw(self) -> float:
        return 1.0 - SPREAD * self._random.random()

    def _draw_interval_ms(self) -> int:
        return int(self._settings.snapshot_interval_ms * (1.0 + INTERVAL_SPREAD * self._random.random()))


async def write_capture(
    snapshots: Snapshots, store: SnapshotStore, describe: Callable[[int], Awaitable[SnapshotHeader | None]]
) -> SnapshotHeader | None:
    """Capture the machine's state on the main loop, and write it. None if a newer snapshot exists. Raises DiskFailed.

    The executor's thread does all disk access, with at most one chunk pending. An unfinished file is deleted.
    """
    submit = snapshots.executor.submit
    with closing(snapshots.machine.capture()) as capture:
        async with aclosing(capture.chunks) as chunks:
            header = await describe(capture.index)
            writer = None if header is None else await asyncio.wrap_future(submit(store.begin_unless_newer, header))
            if writer is None:
                return None
            try:
                async for chunk in chunks:
                    await asyncio.wrap_future(submit(writer.write, chunk))
            except BaseException:
                submit(writer.abandon)
                raise
            return header if await asyncio.wrap_future(submit(writer.finish)) else None
