"""The log as pysyncobj and the transport see it: what it holds, what it refuses, what it says is durable."""

import random
from collections.abc import Iterator

import pytest

from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.cluster.raft.errors import LogDiverged
from garbagetruck.cluster.raft.journal.log import Journal
from tests.unit.raft.journal.histories import FOLDER, site_on


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(0))


def opened(disk: SimulatedDisk, *, snapshot_index: int = 0, segment_bytes: int = 6_000) -> Journal:
    journal = Journal(site_on(disk, segment_bytes=segment_bytes))
    journal.open(snapshot_index=snapshot_index)
    return journal


@pytest.fixture
def journal(disk: SimulatedDisk) -> Iterator[Journal]:
    """Entries 1 to 3, in term 2, with a vote for n2; committed up to 2; durable."""
    journal = opened(disk)
    journal.setCurrentTerm(2, "n2")
    for index, term in ((1, 0), (2, 1), (3, 2)):
        journal.add(b"\0%d" % index, index, term)
    journal.wait_durable()
    journal.setRaftCommitIndex(2)
    yield journal
    journal.close()


def write(journal: Journal) -> None:
    journal.writer.write_pending()
    journal.process_completed_writes()


def test_entries_and_metadata_survive_reopen(journal: Journal, disk: SimulatedDisk) -> None:
    journal.close()
    journal = opened(disk)
    assert journal[:] == [(b"\0001", 1, 0), (b"\0002", 2, 1), (b"\0003", 3, 2)]
    assert (len(journal), journal[-1], journal[1:2]) == (3, (b"\0003", 3, 2), [(b"\0002", 2, 1)])
    assert (journal.last_index, journal.term_at(3), journal.term_at(4), journal.term_at(0)) == (3, 2, None, None)
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId(), journal.getRaftCommitIndex()) == (2, "n2", 2)
    assert journal.durable_index == 3


def test_commit_index_is_capped_at_durable_index(journal: Journal, disk: SimulatedDisk) -> None:
    """Hazard 5: a new leader acknowledged a write that no follower had."""
    journal.add(b"\0", 4, 2)
    journal.setRaftCommitIndex(4)
    journal.onOneSecondTimer()
    assert journal.getRaftCommitIndex() == 3
    write(journal)
    assert journal.getRaftCommitIndex() == 4
    journal.deleteEntriesTo(1)
    with pytest.raises(LogDiverged, match="entry 4 is committed"):
        journal.deleteEntriesFrom(2)


def test_an_entry_that_cannot_follow_is_not_written(journal: Journal) -> None:
    for index, term in ((3, 2), (5, 2), (4, 1), (4, 3)):
        with pytest.raises(LogDiverged, match="cannot follow"):
            journal.add(b"\0", index, term)
    assert journal.last_index == 3


def test_a_committed_entry_is_not_removed(journal: Journal) -> None:
    with pytest.raises(LogDiverged, match="entry 2 is committed"):
        journal.deleteEntriesFrom(1)
    with pytest.raises(LogDiverged, match="entry 3 is not known to be committed"):
        journal.deleteEntriesTo(3)
    with pytest.raises(LogDiverged, match="without a snapshot"):
        journal.clear()
    journal.deleteEntriesFrom(2)
    assert journal.last_index == 2


@pytest.mark.parametrize(("term", "vote"), [(1, "n2"), (2, "n3"), (2, None)])
def test_a_term_and_a_vote_are_not_taken_back(journal: Journal, term: int, vote: str | None) -> None:
    with pytest.raises(LogDiverged, match="contradicts one for n2 in term 2"):
        journal.setCurrentTerm(term, vote)


def test_entry_is_durable_only_after_sync(journal: Journal) -> None:
    journal.add(b"\0", 4, 2)
    journal.process_completed_writes()
    assert journal.durable_index == 3
    journal.writer.write_pending()
    assert journal.durable_index == 3, "nothing changes but between ticks"
    journal.process_completed_writes()
    assert journal.durable_index == 4


def test_truncation_lowers_durable_index(journal: Journal) -> None:
    journal.add(b"\0", 4, 2)
    write(journal)
    journal.deleteEntriesFrom(2)
    assert journal.durable_index == 2
    journal.setCurrentTerm(3, None)
    journal.add(b"\0new", 3, 3)
    journal.process_completed_writes()
    assert (journal.last_index, journal.durable_index) == (3, 2)
    write(journal)
    assert journal.durable_index == 3


def test_truncated_entry_never_counts_as_durable(journal: Journal) -> None:
    journal.add(b"\0a", 4, 2)
    journal.add(b"\0b", 5, 2)
    journal.deleteEntriesFrom(3)
    journal.add(b"\0c", 4, 2)
    write(journal)
    assert (journal.last_index, journal.durable_index) == (4, 4)


def test_vote_is_durable_only_after_sync(journal: Journal) -> None:
    seen = [journal.term_and_vote_durable]
    journal.setCurrentTerm(3, "n1")
    seen.append(journal.term_and_vote_durable)
    write(journal)
    seen.append(journal.term_and_vote_durable)
    assert seen == [True, False, True]


def test_pending_commit_index_keeps_vote_durable(journal: Journal) -> None:
    """It is stored every second. If answers waited for it, a slower disk would silence the node."""
    journal.setCurrentTerm(3, "n1")
    write(journal)
    journal.setRaftCommitIndex(3)
    journal.onOneSecondTimer()
    assert (journal.term_and_vote_durable, journal.metadata_durable) == (True, False)
    journal.setCurrentTerm(4, None)
    assert (journal.term_and_vote_durable, journal.metadata_durable) == (False, False)
    write(journal)
    assert (journal.term_and_vote_durable, journal.metadata_durable) == (True, True)


def test_durability_callbacks_run_in_order(journal: Journal) -> None:
    called: list[str] = []
    journal.call_when_durable(lambda: called.append("at once"))
    assert called == ["at once"]
    journal.setCurrentTerm(3, "n1")
    journal.call_when_durable(lambda: called.append("vote"))
    journal.add(b"\0", 4, 3)
    journal.call_when_durable(lambda: called.append("entry"))
    journal.process_completed_writes()
    assert called == ["at once"]
    write(journal)
    assert called == ["at once", "vote", "entry"]


def test_compaction_deletes_segments_but_keeps_vote(journal: Journal, disk: SimulatedDisk) -> None:
    for index in range(4, 40):
        journal.add(b"\0" * 300, index, 2)
        write(journal)
    journal.setRaftCommitIndex(39)
    journal.onOneSecondTimer()
    write(journal)
    before = disk.list_names(FOLDER)
    journal.deleteEntriesTo(30)
    assert (journal[0][1], len(journal)) == (31, 9)
    write(journal)
    after = disk.list_names(FOLDER)
    assert 0 < len(after) < len(before)
    assert before[-len(after) :] == after
    disk.lose_power()
    again = opened(disk, snapshot_index=32)
    assert (again[0][1], again.last_index) == (31, 39)
    assert (again.getCurrentTerm(), again.getVotedForNodeId(), again.getRaftCommitIndex()) == (2, "n2", 39)
    assert again.size_bytes < 6 * 6_000


def test_truncation_across_segments_survives_reopen(journal: Journal, disk: SimulatedDisk) -> None:
    for index in range(4, 40):
        journal.add(b"\0" * 300, index, 2)
        write(journal)
    journal.deleteEntriesFrom(5)
    for index in range(6, 30):
        journal.add(b"\1" * 300, index, 2)
        write(journal)
    firsts = [int(name[11:31]) for name in disk.list_names(FOLDER)]
    assert firsts != sorted(firsts)
    journal.close()
    again = opened(disk)
    assert (again.last_index, again[5][0][:1], again[4][0][:1]) == (29, b"\1", b"\0")


def test_large_group_is_split_into_several_writes(journal: Journal, disk: SimulatedDisk) -> None:
    for index in range(4, 14):
        journal.add(b"\0" * 1_000_000, index, 2)
    assert journal.writer.write_pending()
    journal.process_completed_writes()
    assert 4 <= journal.durable_index < 13
    journal.wait_durable()
    assert journal.durable_index == 13
    journal.close()
    assert opened(disk).last_index == 13


def test_pending_write_bytes_are_bounded(journal: Journal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("garbagetruck.cluster.raft.journal.writer.WAITING_BYTES_MAX", 1_000)
    for index in range(4, 40):
        journal.add(b"\0" * 300, index, 2)
    journal.process_completed_writes()
    assert journal.durable_index > 30


def test_low_space_is_flagged_before_disk_is_full(disk: SimulatedDisk) -> None:
    disk = SimulatedDisk(random.Random(0), capacity_bytes=100_000)
    journal = Journal(site_on(disk), free_bytes_alarm=50_000)
    journal.open()
    write(journal)
    seen = [journal.is_space_low]
    journal.setCurrentTerm(1, None)
    for index in range(1, 21):
        journal.add(b"\0" * 1_500, index, 1)
        write(journal)
    journal.onOneSecondTimer()
    write(journal)
    seen.append(journal.is_space_low)
    journal.setRaftCommitIndex(20)
    journal.deleteEntriesTo(19)
    write(journal)
    journal.onOneSecondTimer()
    write(journal)
    seen.append(journal.is_space_low)
    assert seen == [False, True, False]


class TestAligningToASnapshot:
    """Hazard 2: pysyncobj would clear the whole journal, acknowledged entries included."""

    def test_i2_entries_after_snapshot_are_kept(self, journal: Journal, disk: SimulatedDisk) -> None:
        for index in range(4, 8):
            journal.add(b"\0%d" % index, index, 2)
        journal.close()
        again = opened(disk, snapshot_index=5)
        again.align_to_snapshot((b"\0004", 4, 2), (b"\0005", 5, 2))
        assert [index for _, index, _ in again[:]] == [4, 5, 6, 7]
        assert (again.durable_index, again.getRaftCommitIndex()) == (7, 5)

    def test_log_shorter_than_snapshot_is_reset(self, journal: Journal) -> None:
        journal.align_to_snapshot((b"\1", 8, 2), (b"\1", 9, 2))
        assert journal[:] == [(b"\1", 8, 2), (b"\1", 9, 2)]
        assert (journal.durable_index, journal.getRaftCommitIndex()) == (9, 9)
        journal.add(b"\0", 10, 2)
        write(journal)
        assert journal.durable_index == 10

    def test_conflicting_log_is_replaced_by_snapshot(self, journal: Journal, disk: SimulatedDisk) -> None:
        journal.align_to_snapshot((b"\1", 2, 1), (b"\1", 3, 3))
        assert (journal[:], journal.getCurrentTerm()) == ([(b"\1", 2, 1), (b"\1", 3, 3)], 3)
        journal.close()
        again = opened(disk, snapshot_index=3)
        assert again[:] == [(b"\1", 2, 1), (b"\1", 3, 3)]
        assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (3, None)

    def test_snapshot_conflicting_with_commit_is_refused(self, journal: Journal) -> None:
        with pytest.raises(LogDiverged, match="contradicts a committed one"):
            journal.align_to_snapshot((b"\1", 1, 0), (b"\1", 2, 2))

    def test_snapshot_of_whole_log_keeps_last_two_entries(self, journal: Journal) -> None:
        journal.align_to_snapshot((b"\0002", 2, 1), (b"\0003", 3, 2))
        assert [index for _, index, _ in journal[:]] == [2, 3]
