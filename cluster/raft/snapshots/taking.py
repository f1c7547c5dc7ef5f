"""Schedules and writes this node's snapshots, and decides when the log entries that they cover are dropped.

Dropping entries is hazard 19 in the list of pysyncobj's unsafe behaviours in cluster/raft/README.md.

A snapshot is due when the log has grown by enough entries or bytes. Less growth is enough when the last snapshot is
old, so that an idle node restarts quickly.

Invariants:

- One snapshot is taken at a time, and none until the node knows for sure which nodes vote (`Voters.is_certain`).
- The log is kept from the second newest snapshot on. So a node can start when the newest is damaged, and a follower
  that lags a little needs no snapshot. The exception is a snapshot from the leader, which may replace the whole log.
- Entries that are not archived yet are kept, too, until the journal is too large.

`capture_and_write_snapshot` runs on the main loop, and everything else runs on the Raft thread.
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
"""The largest fraction by which the thresholds are randomly lowered, so that nodes snapshot at different times."""
INTERVAL_SPREAD = 1.0
"""The largest fraction by which the snapshot interval is randomly lengthened.

Nodes often start together, and would otherwise take their snapshots at the same time.
"""
IDLE_SHARE = 0.125
"""The fraction of the usual log growth that is enough to trigger a snapshot when the last snapshot is old.

A snapshot counts as old after `snapshot_interval_ms`.
"""
ID_BYTES = 16

_log = structlog.get_logger(__name__)


class SnapshotSchedule:
    """Decides when this node takes a snapshot, and when it compacts the log.

    When a snapshot is due, the `begin` callback requests it from the main loop. The main loop then has the Raft
    thread call `build_header`, and finally `on_snapshot_taken` or `end_attempt`.
    """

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
        self._growth_threshold = self._pick_random_growth_threshold()
        self._interval_ms = self._random_interval_ms()
        self._bytes_before = 0
        """The journal's `payload_bytes` when the last snapshot began."""
        self._taken_ns = monotonic_ns()
        """The time at which the last snapshot attempt ended, or at which the node started."""
        self._waiting: list[Future[SnapshotHeader | None]] = []
        """The futures of callers that are waiting for a snapshot that has not started yet."""
        self._asked: list[Future[SnapshotHeader | None]] = []
        """The futures of callers that are waiting for the snapshot in progress."""
        self._unarchived_from: int | None = None
        self._journal_bytes_max = 0
        self._compact_before_index: int | None = None
        """The index before which the log may be compacted, or None if no compaction is pending."""

    def request_snapshot(self, answer: Future[SnapshotHeader | None] | None = None) -> None:
        """Request a snapshot, because the newest one is damaged or a caller needs one.

        The snapshot is taken as soon as the node has applied a log entry that the newest snapshot lacks. The optional
        future `answer` then receives the newest snapshot's header. If the existing snapshot is already up to date,
        `answer` receives its header at the next tick.
        """
        self._wanted = True
        if answer is not None:
            self._waiting.append(answer)

    def keep_from(self, index: int, journal_bytes_max: int) -> None:
        """Keep the entries from `index` on from being compacted, unless the journal exceeds `journal_bytes_max`."""
        self._unarchived_from = index
        self._journal_bytes_max = journal_bytes_max

    def on_tick(self, applied_index: int) -> None:
        """Compact the log if that is allowed, and start a snapshot if one is due. Call this before every Raft tick."""
        self._compact_if_allowed()
        if self._waiting and not self._under_way and self._is_snapshot_up_to_date(applied_index):
            self._notify_waiting_callers(self._waiting)
        if self._under_way or not self._voters.is_certain or not self._is_snapshot_due(applied_index):
            return
        self._under_way = True
        self._wanted = False
        self._asked = self._waiting
        self._waiting = []
        self._begin()

    def _is_snapshot_up_to_date(self, applied_index: int) -> bool:
        """Return True if the newest snapshot covers all applied entries."""
        return self._store.newest is not None and self._store.newest.index >= applied_index

    def _notify_waiting_callers(self, waiting: list[Future[SnapshotHeader | None]]) -> None:
        for each in waiting:
            if each.set_running_or_notify_cancel():
                each.set_result(self._store.newest)
        waiting.clear()

    def _compact_if_allowed(self) -> None:
        """Drop the entries before the second-newest snapshot, once they are archived or the journal is too large."""
        index = self._compact_before_index
        if index is None:
            return
        if self._unarchived_from is not None and self._unarchived_from < index:
            if self._journal.size_bytes <= self._journal_bytes_max:
                return
            _log.warning("log_not_archived", kept_from=index, not_archived_from=self._unarchived_from)
        self._compact_before_index = None
        self._compaction.compact_before(index)

    def _is_snapshot_due(self, applied_index: int) -> bool:
        settings = self._settings
        newest = self._store.newest
        snapshot_index = 0 if newest is None else newest.index
        entries = applied_index - snapshot_index
        grown_bytes = self._journal.payload_bytes - self._bytes_before
        growth = max(entries / settings.snapshot_entries, grown_bytes / settings.snapshot_log_bytes)
        if entries <= 0:
            return False
        if self._wanted or growth >= self._growth_threshold:
            return True
        return growth >= IDLE_SHARE * self._growth_threshold and self._last_snapshot_age_ms() >= self._interval_ms

    def _last_snapshot_age_ms(self) -> int:
        return (self._monotonic_ns() - self._taken_ns) // NS_PER_MS

    def build_header(self, index: int) -> SnapshotHeader | None:
        """Build the header for a new snapshot at `index`.

        Returns None if the snapshot is obsolete, for example because a newer one from the leader was installed.
        """
        term = self._journal.term_at(index)
        previous_term = self._journal.term_at(index - 1)
        newest = self._store.newest
        if term is None or previous_term is None or (newest is not None and index <= newest.index):
            return None  # the caller then calls `end_attempt`
        self._bytes_before = self._journal.payload_bytes
        snapshot_id = self._random.randbytes(ID_BYTES).hex()
        return SnapshotHeader(
            self._identity.cluster_id,
            self._identity.incarnation,
            snapshot_id,
            index,
            term,
            previous_term,
            self._voters.configuration_for_snapshot(index),
        )

    def on_snapshot_taken(self, header: SnapshotHeader) -> None:
        """Record that a snapshot is durable, and allow the log to be compacted up to the previous snapshot."""
        self.end_attempt()
        self._growth_threshold = self._pick_random_growth_threshold()
        self._interval_ms = self._random_interval_ms()
        self._compact_before_index = self._store.keep_from
        self._compact_if_allowed()
        self._voters.forget_configurations_before(header.index)
        _log.info("snapshot_taken", index=header.index, log_kept_from=self._store.keep_from)

    def end_attempt(self) -> None:
        """End the current snapshot attempt, successful or not, and notify the callers that are waiting for it."""
        self._under_way = False
        self._notify_waiting_callers(self._asked)
        self._taken_ns = self._monotonic_ns()

    def _pick_random_growth_threshold(self) -> float:
        return 1.0 - SPREAD * self._random.random()

    def _random_interval_ms(self) -> int:
        return int(self._settings.snapshot_interval_ms * (1.0 + INTERVAL_SPREAD * self._random.random()))


async def capture_and_write_snapshot(
    snapshots: Snapshots, store: SnapshotStore, describe: Callable[[int], Awaitable[SnapshotHeader | None]]
) -> SnapshotHeader | None:
    """Capture the state machine's state on the main loop, and write it to a snapshot file. Raises DiskFailed.

    Returns the snapshot's header, or None if a snapshot at this or a later index exists. All disk I/O runs on the
    executor's thread, with at most one chunk pending. An unfinished file is deleted.
    """
    submit = snapshots.executor.submit
    with closing(snapshots.machine.capture()) as capture:
        async with aclosing(capture.chunks) as chunks:
            header = await describe(capture.index)
            if header is None:
                return None
            writer = await asyncio.wrap_future(submit(store.create_writer_if_newer, header))
            if writer is None:
                return None
            try:
                async for chunk in chunks:
                    await asyncio.wrap_future(submit(writer.write, chunk))
            except BaseException:
                submit(writer.abandon)
                raise
            is_stored = await asyncio.wrap_future(submit(writer.finish))
            return header if is_stored else None
