"""The leader's archiver: what it adds to the storage, where it goes on, and what it waits for."""

import asyncio

import pytest

from garbagetruck.cluster.backup.archiving.archiver import StorageConfirmation
from garbagetruck.cluster.raft.cursor import Run
from garbagetruck.storage.memory import Vault
from garbagetruck.storage.records import Incarnation, Span
from tests.support.waiting import eventually
from tests.unit.backup.archive_stage import FIRST, Copier, holds_cleanups, running, stage
from tests.unit.replication.rig import turns


@pytest.fixture
def vault() -> Vault:
    return Vault()


async def test_leader_archives_log_in_bounded_runs(vault: Vault) -> None:
    one = stage(vault)
    one.log.applied = 23
    async with running(one):
        await turns(20)
        assert one.progress.archived_index == 0, "who does not lead writes nothing"
        one.archiver.started_leading(1)
        await one.until_archived()
        one.log.applied = 40
        await one.until_archived()
    assert await one.spans() == [Span(1, 40, 1)]
    assert (one.log.kept_from[0], one.log.kept_from[-1]) == (0, 40)
    assert [each.payload async for each in one.storage.archive.read(1, 39)] == [b"39", b"40"]


async def test_node_elected_during_read_archives_at_once(vault, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.backup.archiving.archiver.FOLLOW_S", 3_600)
    one = stage(vault)
    one.log.applied, read = 3, one.log.read

    async def read_and_be_elected(index):
        one.log.read = read
        one.archiver.started_leading(1)
        return await read(index)

    one.log.read = read_and_be_elected
    async with running(one):
        await one.until_archived()
    assert await one.spans() == [Span(1, 3, 1)]


async def test_i10_catches_up_after_storage_outage(vault: Vault) -> None:
    one = stage(vault)
    one.log.applied = 3
    async with running(one):
        one.archiver.started_leading(1)
        await one.until_archived()
        one.storage.away = True
        one.log.applied = 9
        await eventually(lambda: one.progress.failure != "")
        assert "away" in one.progress.failure
        one.storage.away = False
        await one.until_archived()
        await turns(20)
        assert one.progress.failure == ""
    assert await one.spans() == [Span(1, 9, 1)]


async def test_i1_i10_long_storage_outage_can_pause_cleanups(
    vault: Vault,
) -> None:
    """The cluster may have been restored elsewhere: it would hear of that there alone."""
    clock = [0]
    one = stage(vault, StorageConfirmation(5_000, lambda: clock[0] * 1_000_000))
    one.log.applied = 3
    async with running(one):
        assert holds_cleanups(one), "who leads next has heard nothing yet"
        one.archiver.started_leading(1)
        await one.until_archived()
        assert not holds_cleanups(one)
        one.storage.away = True
        clock[0] = 5_000
        one.log.applied = 9
        await eventually(lambda: one.progress.failure != "")
        assert not holds_cleanups(one)
        clock[0] = 5_001
        assert holds_cleanups(one)
        await eventually(lambda: "cleanups wait for the storage" in one.progress.failure)
        one.storage.away = False
        await one.until_archived()
        assert not holds_cleanups(one)


async def test_i1_i10_old_reservation_is_no_confirmation(
    vault: Vault,
) -> None:
    """Repeating a reservation succeeds even when a later incarnation exists."""
    one = stage(vault, StorageConfirmation(5_000, lambda: 0))
    await one.storage.incarnations.reserve(FIRST, by="n1")
    await one.storage.incarnations.reserve(Incarnation(2, "second"), by="a restore")
    one.storage.archive_away = True
    async with running(one):
        one.archiver.started_leading(1)
        await eventually(lambda: one.progress.failure != "")
        assert holds_cleanups(one)


async def test_i10_cleanups_ignore_storage_outage_by_default(vault: Vault) -> None:
    one = stage(vault)
    one.storage.away = True
    one.log.applied = 3
    async with running(one):
        one.archiver.started_leading(1)
        await eventually(lambda: one.progress.failure != "")
        assert not holds_cleanups(one)


async def test_new_leader_resumes_archive_and_fences_old(vault: Vault) -> None:
    old, new = stage(vault), stage(vault)
    old.log.applied = 5
    async with running(old), running(new):
        old.archiver.started_leading(1)
        await old.until_archived()
        new.log.applied, new.log.term, new.log.former = 12, 2, 5
        new.archiver.started_leading(2)
        await new.until_archived()
        old.log.applied = 30  # what it says is nothing that a majority has
        await eventually(lambda: old.progress.failure != "")
        assert "term 2 has taken over" in old.progress.failure
    assert [each.term async for each in new.storage.archive.read(1, 1)] == [1] * 5 + [2] * 7


async def test_snapshot_covers_gap_from_compacted_log(vault: Vault) -> None:
    one = stage(vault)
    one.log.applied = 5
    async with running(one):
        one.archiver.started_leading(1)
        await one.until_archived()
        one.archiver.stopped_leading(1)
        one.log.applied, one.log.first = 30, 21
        one.archiver.started_leading(1)
        await one.until_archived()
    assert await one.spans() == [Span(1, 5, 1), Span(21, 30, 1)]
    (stored,) = await one.storage.snapshots.list_complete()
    assert stored.header.index == 30


async def test_later_term_entries_are_left_to_its_leader() -> None:
    """The log may be in a later term before its node learns that it no longer leads."""
    archiving = stage(Vault())
    async with running(archiving):
        archiving.log.applied = 3
        archiving.archiver.started_leading(1)
        await archiving.until_archived()
        archiving.log.term, archiving.log.applied, archiving.log.former = 2, 6, 3
        await eventually(lambda: archiving.progress.lag_s(1_000_000_000) > 0)
        assert (archiving.progress.archived_index, archiving.progress.failure) == (3, "")
        archiving.archiver.stopped_leading(1)
        archiving.archiver.started_leading(2)
        await archiving.until_archived()
    assert await archiving.spans() == [Span(1, 6, 2)]


async def test_i4_busy_log_does_not_block_trimming(vault: Vault, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each read finds new entries. An endless pass would never trim, and never clear a past failure."""
    one = stage(vault)
    one.log.applied = 5
    await one.storage.incarnations.reserve(FIRST, by="n1")
    await Copier(one.storage, one.log).copy(FIRST, fresh=True)
    read = one.log.read

    async def read_more(from_index: int) -> Run:
        await asyncio.sleep(0)
        one.log.applied += 1
        return await read(from_index)

    monkeypatch.setattr(one.log, "read", read_more)
    one.progress.failure = "it was away"
    async with running(one):
        one.archiver.started_leading(1)
        await eventually(lambda: one.progress.failure == "")
        await eventually(lambda: [each.first_index for each in vault.clusters["c"].archives[1].spans] == [6])
