"""The log is kept until it is archived, within bounds. The cursor never returns a placeholder."""

import random
from concurrent.futures import Future
from types import SimpleNamespace
from typing import cast

import pytest

from garbagetruck.cluster.raft.cursor import read_applied_entries
from garbagetruck.cluster.raft.journal.format import LogTuple
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.pysyncobj import Compaction
from garbagetruck.cluster.raft.settings import Identity, RaftSettings
from garbagetruck.cluster.raft.snapshots.format import COMMAND, SnapshotHeader
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.snapshots.taking import SnapshotSchedule
from garbagetruck.cluster.raft.voters import Voters

HEADER = SnapshotHeader("c", 1, "s", 50, 1, 1)


@pytest.fixture
def forgot() -> list[int]:
    return []


@pytest.fixture
def journal() -> SimpleNamespace:
    return SimpleNamespace(payload_bytes=0, size_bytes=100)


@pytest.fixture
def taking(forgot: list[int], journal: SimpleNamespace) -> SnapshotSchedule:
    return SnapshotSchedule(
        identity=Identity("c", "n1", "d"),
        settings=RaftSettings(),
        store=cast("SnapshotStore", SimpleNamespace(newest=HEADER, keep_from=40)),
        journal=cast("Journal", journal),
        compaction=cast("Compaction", SimpleNamespace(compact_before=forgot.append)),
        voters=cast("Voters", SimpleNamespace(is_certain=True, forget_configurations_before=lambda _: None)),
        random=random.Random(1),
        monotonic_ns=lambda: 7,
        begin=lambda: None,
    )


def test_log_is_compacted_at_once_without_archiver(taking: SnapshotSchedule, forgot: list[int]) -> None:
    taking.on_snapshot_taken(HEADER)
    assert forgot == [40]


def test_log_is_kept_until_archived(taking: SnapshotSchedule, forgot: list[int]) -> None:
    taking.keep_from(30, 1_000)
    taking.on_snapshot_taken(HEADER)
    taking.on_tick(60)
    assert forgot == []
    taking.keep_from(40, 1_000)
    taking.on_tick(60)
    taking.on_tick(60)
    assert forgot == [40]


def test_oversize_journal_is_compacted_unarchived(
    taking: SnapshotSchedule, forgot: list[int], journal: SimpleNamespace
) -> None:
    taking.keep_from(30, 1_000)
    taking.on_snapshot_taken(HEADER)
    journal.size_bytes = 1_001
    taking.on_tick(60)
    assert forgot == [40]


def test_request_waits_for_snapshot_begun_after_it(taking: SnapshotSchedule) -> None:
    early, late = Future[SnapshotHeader | None](), Future[SnapshotHeader | None]()
    taking.request_snapshot(early)
    taking.on_tick(60)
    taking.request_snapshot(late)
    taking.on_snapshot_taken(HEADER)
    assert (early.done(), late.done()) == (True, False)
    taking.on_tick(60)
    taking.end_attempt()
    assert late.result(0) == HEADER


def test_request_reuses_up_to_date_snapshot(taking: SnapshotSchedule) -> None:
    waiting = Future[SnapshotHeader | None]()
    taking.request_snapshot(waiting)
    taking.on_tick(HEADER.index)
    assert waiting.result(0) == HEADER


class FakeJournal:
    """Entries from an index on."""

    def __init__(self, *entries: LogTuple) -> None:
        self.entries = {index: (command, index, term) for command, index, term in entries}
        self.last_index = max(self.entries)

    def __len__(self) -> int:
        return len(self.entries)

    def entry_at(self, index: int) -> LogTuple:
        return self.entries[index]

    def term_at(self, index: int) -> int | None:
        found = self.entries.get(index)
        return None if found is None else found[2]


def read(from_index: int, *entries: LogTuple, applied_index: int = 99) -> tuple[list[tuple[int, int, bytes]], int]:
    run = read_applied_entries(FakeJournal(*entries), from_index, applied_index)
    return [(each.index, each.term, each.payload) for each in run.entries], run.available_from


def test_cursor_returns_payloads_only_for_proposals() -> None:
    log = (COMMAND, 1, 1), (b"\0a", 2, 1), (b"\2voters", 3, 1), (COMMAND, 4, 2), (b"\0b", 5, 2)
    assert read(1, *log) == ([(1, 1, b""), (2, 1, b"a"), (3, 1, b""), (4, 2, b""), (5, 2, b"b")], 1)
    assert read(2, *log, applied_index=2) == ([(2, 1, b"a")], 2)
    assert read(6, *log) == ([], 6)


def test_cursor_never_returns_placeholders() -> None:
    """After a snapshot the log begins with two placeholders, which look like the entry that opens a term."""
    log = (COMMAND, 7, 3), (COMMAND, 8, 3), (b"\0c", 9, 3)
    for asked in (1, 7, 8):
        assert read(asked, *log) == ([], 9)
    assert read(9, *log) == ([(9, 3, b"c")], 9)
    opening = (COMMAND, 7, 3), (COMMAND, 8, 4), (b"\0c", 9, 4)
    assert read(8, *opening) == ([(8, 4, b""), (9, 4, b"c")], 8), "that one does open a term"
    within = (b"\0a", 5, 3), (COMMAND, 6, 3), (b"\0c", 7, 3)
    assert read(5, *within) == ([(5, 3, b"a")], 5), "a run ends before it"
    assert read(6, *within) == ([], 7)
