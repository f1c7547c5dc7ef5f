"""Reading the storage without a cluster holds no state in memory, and notices a cluster that writes again (I9)."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from garbagetruck.cluster.backup.recovery import restore, snapshots
from garbagetruck.cluster.backup.recovery.errors import NothingToRestore, SourceDamaged
from garbagetruck.cluster.backup.recovery.sources import (
    Point,
    disable_gc,
    find_base_snapshot,
    find_longest_omitted_ttls,
    make_restore_plan,
    read_stored_source,
)
from garbagetruck.cluster.backup.storage_setup import open_storage
from garbagetruck.cluster.config.settings import StorageSection
from garbagetruck.cluster.machine.records import Session
from garbagetruck.cluster.machine.records.codec import encode_batch
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import AcquireLease, Batch
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.replication.machine_snapshots import encode_as_pieces, parse_snapshot_header
from garbagetruck.storage import directory
from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.errors import StillWriting
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.protocol import Storage, watch_for_writes
from garbagetruck.storage.records import Activity, ArchivedEntry, Incarnation, SnapshotHeader, Writer

FIRST = Incarnation(1, "first")


def empty_state() -> State:
    state = State()
    state.cluster_id, state.incarnation = "c", 1
    return state


async def store(
    storage: Storage,
    snapshot_id: str,
    index: int,
    *,
    term: int = 1,
    damaged: bool = False,
    incarnation: Incarnation = FIRST,
    state: State | None = None,
) -> None:
    """A whole snapshot, of an empty state unless one is given; one that is damaged ends too early."""
    chunks = list(encode_as_pieces(state or empty_state(), index, 1))
    header = parse_snapshot_header(chunks[0])
    told = SnapshotHeader(
        snapshot_id=snapshot_id,
        incarnation=incarnation,
        node_id="n1",
        index=index,
        term=term,
        clock_ms=0,
        format=header.format,
        digest=f"{header.digest:016x}",
        taken_at_ms=7,
    )
    sink = await storage.snapshots.begin(told)
    for chunk in chunks:
        await sink.write(chunk[:-9] if damaged else chunk)
    await sink.finish()


def states() -> int:
    """How many there are in this process, also those that nobody has any more."""
    return sum(type(each) is State for each in gc.get_objects())


@pytest.fixture
def before():
    """What earlier tests left is kept alive, so that its end cannot lower the count."""
    gc.collect()
    left = [each for each in gc.get_objects() if type(each) is State]
    yield len(left)
    left.clear()


def test_stored_verify_holds_one_state_at_a_time(tmp_path: Path, before: int) -> None:
    section, held = StorageSection(kind="directory", folder=tmp_path), list[int]()

    async def store_five(executor: ThreadPoolExecutor) -> None:
        storage = open_storage(section, "c", executor, who="a test")
        assert storage is not None
        async with storage:
            await storage.incarnations.reserve(FIRST, by="a test")
            for number in range(5):
                await store(storage, f"s{number}", number + 1)

    with ThreadPoolExecutor(1) as executor:
        asyncio.run(store_five(executor))
    gc.collect()  # what was stored
    found = snapshots.verify_stored_snapshots(
        snapshots.StorageLocation(section, "c"), [], lambda _: held.append(states() - before)
    )
    assert [(each.damage, each.leases) for each in found] == [("", 0)] * 5
    assert held == [1] * 5


def test_local_verify_holds_one_state_at_a_time(tmp_path: Path, before: int) -> None:
    identity = NodeIdentity(cluster_id="c", node_id="n1", disk_id="d", incarnation=1, has_journal=False)
    restore.write_restored_data_folder(
        tmp_path / "n1", identity, restore.Beginning(encode_as_pieces(empty_state(), 41, 7), "5nap", 41, 7)
    )
    (path,) = snapshots.find_snapshot_files(tmp_path / "n1")
    for _ in range(5):
        found = snapshots.verify(path)
        assert found is not None
        assert found.leases == 0
    assert states() - before <= 1


async def test_skipped_snapshots_do_not_stay_in_memory(before: int) -> None:
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "good", 1)
    for number in range(5):
        await store(storage, f"bad{number}", number + 2, damaged=True)
    found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point())
    with disable_gc():
        base = await find_base_snapshot(storage, found, LEVEL_NEWEST)
        assert len(base.damaged) == 5
        assert states() - before == 1, "what is beside the tables of the last"


async def test_restore_beyond_last_entry_is_refused() -> None:
    """A day that is written without its dashes is a number, and would restore whatever there is."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "5nap", 9)
    reserved = await storage.incarnations.list_reservations()
    with pytest.raises(NothingToRestore, match="no entry 20260301: the last is 9"):
        await make_restore_plan(storage, reserved, Point(index=20_260_301))
    assert (await make_restore_plan(storage, reserved, Point(index=9))).snapshots


async def test_i3_snapshot_is_not_mixed_with_other_history() -> None:
    """Disks were put back, so the same indexes were written twice. The archive has the first version."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "before", 3)
    writer = Writer(FIRST, 4)
    await storage.archive.begin_span(writer, 1)
    await storage.archive.append(writer, [ArchivedEntry(n, 1, b"", 0) for n in range(1, 9)])
    await store(storage, "after", 5, term=4)
    found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point())
    base = await find_base_snapshot(storage, found, LEVEL_NEWEST)
    assert base.snapshot is not None
    assert (base.snapshot.header.snapshot_id, base.damaged) == ("before", ("after",))
    await store(storage, "later", 9, term=4)
    found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point())
    base = await find_base_snapshot(storage, found, LEVEL_NEWEST)
    assert base.snapshot is not None
    assert base.snapshot.header.snapshot_id == "later", "nothing of the archive comes behind it"


async def test_i1_i9_restore_covers_later_incarnation_ttl() -> None:
    """The first restore was to the wrong time. Its holders need not renew for nearly an hour."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "former", 5)
    second = Incarnation(2, "second")
    await storage.incarnations.reserve(second, by="a restore")
    writer = Writer(second, 1)
    await storage.archive.begin_span(writer, 1)
    lease = AcquireLease(0, "default", "", "l" * 26, "file", "holder", 3_600_000)
    await storage.archive.append(writer, [ArchivedEntry(1, 1, encode_batch(Batch(1, 1, 0, "n1", 1, (lease,))), 99)])
    former = (await storage.incarnations.list_reservations())[:1]
    found = await make_restore_plan(storage, former, Point(wall_ms=7))
    source = await read_stored_source(storage, found, Point(wall_ms=7), location="", skips={}, level=LEVEL_NEWEST)
    assert (source.incarnation, source.last_index) == (1, 5)
    assert await find_longest_omitted_ttls(storage, found, source) == {"": 3_600_000}


async def test_i1_i9_restore_covers_ttl_in_later_snapshot() -> None:
    """The later incarnation ran for days, so its archive no longer shows the one-hour lease."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "former", 5)
    second = Incarnation(2, "second")
    await storage.incarnations.reserve(second, by="a restore")
    state = empty_state()
    state.sessions.put("s", Session("s", "default", "holder", 1, 3_600_000, 3_600_000, 0))
    await store(storage, "later", 9, incarnation=second, state=state)
    await store(storage, "latest", 10, incarnation=second, damaged=True)
    former = (await storage.incarnations.list_reservations())[:1]
    found = await make_restore_plan(storage, former, Point())
    source = await read_stored_source(storage, found, Point(), location="", skips={}, level=LEVEL_NEWEST)
    assert await find_longest_omitted_ttls(storage, found, source) == {"": 3_600_000}


async def test_i1_i9_restore_covers_ttl_after_damaged_entry() -> None:
    """It is what the refusal says is to be done: `--at` the entry before."""
    vault = Vault()
    storage = MemoryStorage(vault, "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "s", 1)
    writer = Writer(FIRST, 1)
    await storage.archive.begin_span(writer, 1)
    lease = AcquireLease(0, "default", "", "l" * 26, "file", "holder", 3_600_000)
    payloads = b"", b"", b"damaged", encode_batch(Batch(1, 1, 0, "n1", 1, (lease,)))
    await storage.archive.append(writer, [ArchivedEntry(n, 1, each, 7) for n, each in enumerate(payloads, start=1)])
    entries = vault.clusters["c"].archives[1].entries
    entries[3] = entries[3][0], b"12345678"
    found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point(index=2))
    source = await read_stored_source(storage, found, Point(index=2), location="", skips={}, level=LEVEL_NEWEST)
    assert await find_longest_omitted_ttls(storage, found, source) == {"": 3_600_000}


async def test_i1_i9_restore_covers_ttl_just_before_damaged_entry(tmp_path):
    """A folder is read in pages, and gives up the whole page of a damaged entry."""
    with ThreadPoolExecutor(1) as executor:
        storage = DirectoryStorage(tmp_path, "c", executor)
        await storage.incarnations.reserve(FIRST, by="a test")
        await store(storage, "s", 1)
        writer = Writer(FIRST, 1)
        await storage.archive.begin_span(writer, 1)
        lease = AcquireLease(0, "default", "", "l" * 26, "file", "holder", 3_600_000)
        payloads = b"", b"", encode_batch(Batch(1, 1, 0, "n1", 1, (lease,))), b"intact"
        await storage.archive.append(writer, [ArchivedEntry(n, 1, each, 7) for n, each in enumerate(payloads, start=1)])
        (segment,) = [each for each in tmp_path.rglob("*") if each.is_file() and b"intact" in each.read_bytes()]
        segment.write_bytes(segment.read_bytes().replace(b"intact", b"broken"))
        found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point(index=2))
        source = await read_stored_source(storage, found, Point(index=2), location="", skips={}, level=LEVEL_NEWEST)
        assert await find_longest_omitted_ttls(storage, found, source) == {"": 3_600_000}


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["deleted", "emptied"])
async def test_i1_i9_restore_covers_ttl_after_lost_segment(tmp_path, monkeypatch, damage):
    with ThreadPoolExecutor(1) as executor:
        storage = DirectoryStorage(tmp_path, "c", executor)
        await storage.incarnations.reserve(FIRST, by="a test")
        await store(storage, "s", 1)
        writer = Writer(FIRST, 1)
        await storage.archive.begin_span(writer, 1)

        async def append(indexes, payload=b"", *, new_segment=True):
            monkeypatch.setattr(directory, "SEGMENT_BYTES", 1 if new_segment else 10**9)
            await storage.archive.append(writer, [ArchivedEntry(index, 1, payload, 7) for index in indexes])

        lease = AcquireLease(0, "default", "", "l" * 26, "file", "holder", 3_600_000)
        await append([1, 2])
        await append(range(3, 1_000))
        await append(range(1_000, 2_000), new_segment=False)
        await append([2_000], encode_batch(Batch(1, 1, 0, "n1", 1, (lease,))))
        _, middle, _ = sorted(tmp_path.rglob("*.seg"))
        damage(middle)

        found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point())
        source = await read_stored_source(storage, found, Point(index=2), location="", skips={}, level=LEVEL_NEWEST)
        with capture_logs() as logged:
            assert await find_longest_omitted_ttls(storage, found, source) == {"": 3_600_000}
        assert [(each["event"], each["first_index"], each["last_index"]) for each in logged] == [
            ("archived_entries_unreadable", 3, 1_999)
        ]
        with pytest.raises(SourceDamaged, match=r"--at 2$"):
            await read_stored_source(storage, found, Point(), location="", skips={}, level=LEVEL_NEWEST)


async def test_damage_before_the_founding_advises_no_earlier_point(tmp_path):
    with ThreadPoolExecutor(1) as executor:
        storage = DirectoryStorage(tmp_path, "c", executor)
        await storage.incarnations.reserve(FIRST, by="a test")
        writer = Writer(FIRST, 1)
        await storage.archive.begin_span(writer, 1)
        await storage.archive.append(writer, [ArchivedEntry(1, 1, b"", 7)])
        next(tmp_path.rglob("*.seg")).unlink()

        found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point())
        with pytest.raises(SourceDamaged) as raised:
            await read_stored_source(storage, found, Point(), location="", skips={}, level=LEVEL_NEWEST)
        assert "--at" not in str(raised.value)


async def test_i9_live_cluster_is_detected_during_long_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """To read a large one takes longer than to watch."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "good", 1)
    found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point())
    read = storage.snapshots.read
    over = asyncio.Event()

    async def watch_and_tell(watched: Storage, watch_ms: int, sleep: Callable[[float], Awaitable[None]]) -> Activity:
        seen = await watch_for_writes(watched, watch_ms, sleep)
        over.set()
        return seen

    async def read_for_long(snapshot_id: str) -> AsyncIterator[bytes]:
        async for chunk in read(snapshot_id):
            await over.wait()
            await store(storage, "alive", 2)
            yield chunk

    monkeypatch.setattr(restore, "watch_for_writes", watch_and_tell)
    monkeypatch.setattr(storage.snapshots, "read", read_for_long)
    with pytest.raises(StillWriting):
        await restore.find_snapshot_and_watch_for_writes(storage, found, LEVEL_NEWEST, 0)


async def test_i9_left_out_ticket_counts_for_its_own_namespace() -> None:
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    await store(storage, "s", 1)
    await storage.archive.begin_span(writer := Writer(FIRST, 1), 1)
    ticket = AcquireLease(0, "uploads", "", "l" * 26, "file", "garbagetruck/ticket", 604_800_000)
    payloads = b"", b"", encode_batch(Batch(1, 1, 0, "n1", 1, (ticket,)))
    await storage.archive.append(writer, [ArchivedEntry(n, 1, each, 7) for n, each in enumerate(payloads, start=1)])
    found = await make_restore_plan(storage, await storage.incarnations.list_reservations(), Point(index=2))
    source = await read_stored_source(storage, found, Point(index=2), location="", skips={}, level=LEVEL_NEWEST)
    assert await find_longest_omitted_ttls(storage, found, source) == {"uploads": 604_800_000}
