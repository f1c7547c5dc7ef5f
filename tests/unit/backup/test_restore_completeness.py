"""A restore copies all that it found in the storage, or fails (I2, I9)."""

import asyncio
import signal
import threading
from collections.abc import AsyncIterator, Iterator

import pytest

from garbagetruck.cluster.backup.recovery.restore import stream_restored_snapshot, to_blocking_iterator
from garbagetruck.cluster.backup.recovery.sources import StoredSource
from garbagetruck.cluster.machine.records import MemberRecord, Succession
from garbagetruck.storage.errors import EntriesMissing
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.records import ArchivedEntry, Incarnation, Writer

WAIT_S = 30.0
NEXT = Succession(2, (MemberRecord("n1", "a:1", "a:2", "a:3", "", "disk", 6, "a:4"),), "the storage", "5f0c" * 8)


async def test_i2_restore_fails_if_archived_entries_vanish() -> None:
    """As when the database's replica takes over, and is a moment behind."""
    storage, life = MemoryStorage(Vault(), "c"), Incarnation(1, "first")
    await storage.incarnations.reserve(life, by="a test")
    await storage.archive.begin_span(Writer(life, 1), 1)
    await storage.archive.append(Writer(life, 1), [ArchivedEntry(index, 1, b"entry", 7) for index in (1, 2)])
    source = StoredSource("a test", 1, None, None, 3, 1, 7, 3, later_entries=3)
    with pytest.raises(EntriesMissing, match="entry 3"):
        _ = [each async for each in stream_restored_snapshot(storage, source, NEXT, index=4, skips={})]


def test_i9_interrupted_restore_is_not_finalized() -> None:
    """By Ctrl-C: the loop closes what gives the pieces, while the thread that writes them is still at one."""
    taken, closed = list[bytes](), threading.Event()

    async def pieces() -> AsyncIterator[bytes]:
        try:
            yield b"first"
            yield b"last"
        finally:
            closed.set()

    def write(given: Iterator[bytes], interrupt: threading.Event) -> None:
        for piece in given:
            taken.append(piece)
            interrupt.set()
            assert closed.wait(WAIT_S)
        taken.append(b"the end")

    async def restore() -> None:
        interrupt = threading.Event()
        writing = asyncio.ensure_future(asyncio.to_thread(write, to_blocking_iterator(pieces()), interrupt))
        await asyncio.to_thread(interrupt.wait, WAIT_S)
        signal.raise_signal(signal.SIGINT)
        await writing

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(restore())
    assert taken == [b"first"]
