"""Snapshots: whole or not there, read back as they were written, kept as long as they should be."""

from dataclasses import replace

import pytest

from garbagetruck.storage.errors import SnapshotDamaged, SnapshotTaken, SnapshotUnknown
from garbagetruck.storage.protocol import Storage, verify_snapshot
from garbagetruck.storage.records import CHUNK_BYTES_MAX, Retention
from tests.contract.storage.rigs import Rig
from tests.contract.storage.samples import FIRST, SECOND, chunks_of, collect, content, header, store


async def test_snapshot_is_read_back(rig: Rig, storage: Storage) -> None:
    of = header(12)
    stored = await store(storage, of)
    assert (stored.header, stored.chunks, stored.size_bytes) == (of, 5, 500)
    async with rig.open() as other:
        assert await other.snapshots.list_complete() == [stored]
        assert await content(other, of.snapshot_id) == chunks_of(of.snapshot_id)


async def test_many_and_large_chunks_are_read_back(storage: Storage) -> None:
    of = header(12)
    chunks = [bytes([number]) * CHUNK_BYTES_MAX for number in range(3)] + [b"%d" % number for number in range(1_200)]
    stored = await store(storage, of, chunks)
    assert (stored.chunks, stored.size_bytes) == (1_203, sum(map(len, chunks)))
    assert await content(storage, of.snapshot_id) == chunks


async def test_a_snapshot_may_be_empty(storage: Storage) -> None:
    stored = await store(storage, header(12), [])
    assert stored.chunks == 0
    assert await content(storage, stored.header.snapshot_id) == []


async def test_listing_orders_by_incarnation_then_index(storage: Storage) -> None:
    for index in (5, 30, 20):
        await store(storage, header(index))
    await storage.incarnations.reserve(SECOND, by="a restore")
    await store(storage, header(7, incarnation=SECOND))
    whole = await storage.snapshots.list_complete()
    found = [(each.header.incarnation.number, each.header.index) for each in whole]
    assert found == [(2, 7), (1, 30), (1, 20), (1, 5)]


async def test_unfinished_snapshot_is_invisible(rig: Rig, storage: Storage) -> None:
    of = header(12)
    sink = await storage.snapshots.begin(of)
    for chunk in chunks_of(of.snapshot_id, 3, CHUNK_BYTES_MAX):
        await sink.write(chunk)
    async with rig.open() as other:
        assert await other.snapshots.list_complete() == []
        with pytest.raises(SnapshotUnknown):
            await content(other, of.snapshot_id)
    await sink.finish()
    assert len(await storage.snapshots.list_complete()) == 1


async def test_abandoned_snapshot_leaves_nothing(storage: Storage) -> None:
    of = header(12)
    sink = await storage.snapshots.begin(of)
    await sink.write(b"x" * CHUNK_BYTES_MAX)
    await sink.abandon()
    await sink.abandon()
    assert not await storage.snapshots.delete(of.snapshot_id)


async def test_abandon_after_finish_does_nothing(storage: Storage) -> None:
    sink = await storage.snapshots.begin(header(12))
    await sink.finish()
    await sink.abandon()
    assert len(await storage.snapshots.list_complete()) == 1


async def test_begin_clears_own_unfinished_snapshot(storage: Storage) -> None:
    left, of_another = header(12), header(12, node_id="n2")
    sink = await storage.snapshots.begin(left)
    others = await storage.snapshots.begin(of_another)
    again = await storage.snapshots.begin(header(13))
    await others.write(b"goes on")
    await others.finish()
    with pytest.raises(SnapshotUnknown):
        await sink.finish()
    assert not await storage.snapshots.delete(left.snapshot_id)
    await again.finish()
    await sink.abandon()


async def test_an_id_is_used_once(storage: Storage) -> None:
    of = header(12)
    await store(storage, of)
    with pytest.raises(SnapshotTaken):
        await storage.snapshots.begin(replace(of, index=13))
    begun = header(14, node_id="n2")
    sink = await storage.snapshots.begin(begun)
    with pytest.raises(SnapshotTaken):
        await storage.snapshots.begin(begun)
    await sink.abandon()


async def test_deleted_snapshot_is_gone(storage: Storage) -> None:
    stored = await store(storage, header(12))
    assert await storage.snapshots.delete(stored.header.snapshot_id)
    assert not await storage.snapshots.delete(stored.header.snapshot_id)
    assert await storage.snapshots.list_complete() == []
    with pytest.raises(SnapshotUnknown):
        await content(storage, stored.header.snapshot_id)


async def test_snapshot_deleted_mid_write_cannot_finish(storage: Storage) -> None:
    of = header(12)
    sink = await storage.snapshots.begin(of)
    assert await storage.snapshots.delete(of.snapshot_id)
    with pytest.raises(SnapshotUnknown):
        await sink.finish()
    assert await storage.snapshots.list_complete() == []
    await sink.abandon()


@pytest.mark.parametrize("number", [0, 2, 4])
async def test_a_damaged_chunk_is_found(rig: Rig, storage: Storage, number: int) -> None:
    stored = await store(storage, header(12))
    await rig.damage_chunk(stored.header.snapshot_id, number)
    read: list[bytes] = []
    with pytest.raises(SnapshotDamaged) as caught:
        await collect(storage.snapshots.read(stored.header.snapshot_id), read)
    assert caught.value.chunk == number
    assert read == chunks_of(stored.header.snapshot_id)[:number]


async def test_verify_returns_size_or_raises(rig: Rig, storage: Storage) -> None:
    sound, damaged = await store(storage, header(12)), await store(storage, header(13))
    await rig.damage_chunk(damaged.header.snapshot_id, 3)
    assert await verify_snapshot(storage, sound.header.snapshot_id) == sound.size_bytes
    with pytest.raises(SnapshotDamaged):
        await verify_snapshot(storage, damaged.header.snapshot_id)
    with pytest.raises(SnapshotUnknown):
        await verify_snapshot(storage, "no-such-snapshot")


@pytest.mark.parametrize("number", [0, 2, 4])
async def test_a_lost_chunk_is_found(rig: Rig, storage: Storage, number: int) -> None:
    stored = await store(storage, header(12))
    await rig.lose_chunk(stored.header.snapshot_id, number)
    with pytest.raises(SnapshotDamaged):
        await content(storage, stored.header.snapshot_id)


async def test_pruning_follows_count_and_age_limits(storage: Storage) -> None:
    for index in range(1, 9):
        await store(storage, header(index, taken_at_ms=1_000 * index))
    keep = Retention(count_min=2, count_max=5, age_ms_max=3_000)
    pruned = await storage.snapshots.prune(FIRST, keep, now_ms=9_000)
    assert [each.header.index for each in await storage.snapshots.list_complete()] == [8, 7, 6]
    assert len(pruned) == 5
    assert await storage.snapshots.prune(FIRST, keep, now_ms=9_000) == []
    await storage.snapshots.prune(FIRST, keep, now_ms=10**9)
    assert [each.header.index for each in await storage.snapshots.list_complete()] == [8, 7]


async def test_clock_set_back_prunes_nothing_by_age(storage: Storage) -> None:
    for index in range(1, 4):
        await store(storage, header(index, taken_at_ms=10**9))
    assert not await storage.snapshots.prune(FIRST, Retention(count_min=1, count_max=3, age_ms_max=0), now_ms=5)


async def test_pruning_clears_stale_unfinished_snapshot(storage: Storage) -> None:
    left, under_way = header(5), header(9, node_id="n2")
    keep = Retention(count_min=2, count_max=5, age_ms_max=10**12)
    dead = await storage.snapshots.begin(left)
    alive = await storage.snapshots.begin(under_way)
    await store(storage, header(7, node_id="n3"))
    assert await storage.snapshots.prune(FIRST, keep, now_ms=0) == [], "its writer may be at it still"
    await store(storage, header(8, node_id="n3"))
    assert await storage.snapshots.prune(FIRST, keep, now_ms=0) == [left.snapshot_id]
    await alive.write(b"goes on")
    await alive.finish()
    with pytest.raises(SnapshotUnknown):
        await dead.write(b"x" * CHUNK_BYTES_MAX)
    await dead.abandon()
