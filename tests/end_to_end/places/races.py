"""An application whose rows, rewrites, leases and erasures come just when the leader deletes their file.

Each race has its own file and its own random numbers. It checks what it can see itself, and `Watch` checks all rows.
"""

import asyncio
from contextlib import suppress

import asyncpg

from garbagetruck.client import Gone, NotFound, OutcomeUnknown, Unavailable
from tests.end_to_end.places.site import DELETE, GRACE_S, INSERT, SLOW_S
from tests.support.references import APPLICATION

UNDO_WINDOW_S = 4
LATEST_ROW_S = 45
CONNECTION_ERRORS = (
    OSError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    asyncpg.PostgresConnectionError,
    asyncpg.OperatorInterventionError,
)


class Rows:
    """The application's one connection. Each statement is repeated until the database answers."""

    def __init__(self, database):
        self._dsn = database.dsn(APPLICATION)
        self._connection = None
        self._turn = asyncio.Lock()

    async def insert(self, name):
        await self._fetch(INSERT, [name])

    async def drop(self, name):
        await self._fetch(DELETE, [name])

    async def list_keys(self):
        return {key for (key,) in await self._fetch("SELECT key FROM photos")}

    async def aclose(self):
        if self._connection is not None:
            self._connection.terminate()
        self._connection = None

    async def _fetch(self, sql, *arguments):
        async with self._turn:
            while True:
                with suppress(*CONNECTION_ERRORS):
                    self._connection = self._connection or await asyncpg.connect(self._dsn)
                    return await self._connection.fetch(sql, *arguments)
                await self.aclose()
                await asyncio.sleep(0.1)


class Race:
    """Each kind returns how it has ended. `content` is what the file must have in the end, or None if it must go."""

    def __init__(self, media, truck, rows, watch, chance):
        self._media = media
        self._truck = truck
        self._rows = rows
        self._watch = watch
        self._chance = chance
        self.name = f"{chance.getrandbits(128):032x}.jpg"
        self.content = None
        self._path = media.folder / self.name

    async def delete_row(self):
        await self._save_and_drop()
        self.content = None
        return "a row has gone"

    async def put_row_back(self):
        await self._save_and_drop()
        await self._aim_at_deletion()
        await self._rows.insert(self.name)
        return "a row came before the deletion" if self._path.exists() else "a row came after the deletion"

    async def rewrite(self):
        """The file is uploaded again under its name, and its row comes some surveys later."""
        await self._save_and_drop()
        await self._aim_at_deletion()
        was_there = self._path.exists()
        self._write(b"the second photo")
        await self._watch.until_surveyed()
        assert self._path.exists(), f"{self.name} was deleted, although it was written after its row had gone"
        await self._rows.insert(self.name)
        return "a file was replaced before its deletion" if was_there else "a file was written after its deletion"

    async def upload_under_lease(self):
        """The row comes long after the lease has ended."""
        lease = await self._truck.acquire(self.name, ttl="1h", cleanup=self._media.format_cleanup(self.name))
        self._write(b"a photo")
        await _insist(lambda: self._truck.release(lease))
        await asyncio.sleep(self._chance.uniform(0, 4 * UNDO_WINDOW_S))
        if self._chance.random() < 0.2:  # on a slow machine, the deletion takes longer than any such pause
            with suppress(TimeoutError):  # the newest uploads stay, because no later one has a row
                await asyncio.wait_for(self._watch.until(lambda: not self._path.exists()), LATEST_ROW_S)
        await self._rows.insert(self.name)
        return "an upload's row came in time" if self._path.exists() else "an upload's row came too late"

    async def read_late(self):
        await self._save_and_drop()
        await self._aim_at_deletion()
        try:
            async with self._truck.use(self._path, ttl="10m", grace=GRACE_S):
                await self._watch.until_surveyed()
                assert self._path.exists(), f"{self.name} was deleted, although a reader uses it"
        except Gone:
            ending = "a reader came too late"
        else:
            ending = "a reader came in time"
        await self._rows.insert(self.name)
        return ending

    async def erase(self):
        """A row may just be bringing the file back. After the erasure one names it again, as from a dump."""
        await self._save_and_drop()
        await self._aim_at_deletion()
        if self._chance.random() < 0.5:
            await self._rows.insert(self.name)
            await asyncio.sleep(self._chance.uniform(0, UNDO_WINDOW_S / 2))
            await self._rows.drop(self.name)
        self._watch.erasing.add(self.name)
        with suppress(NotFound):  # an attempt with an unknown outcome has erased it
            await _insist(lambda: self._truck.erase(self._path, reason="a request", timeout=SLOW_S))
        self._watch.erased.add(self.name)
        self.content = None
        await self._rows.insert(self.name)
        await self._watch.until_surveyed()
        await self._rows.drop(self.name)
        return "a file was erased"

    def _write(self, content):
        draft = self._media.folder.with_name(self.name)
        draft.write_bytes(content)
        draft.replace(self._path)
        self.content = content

    async def _save_and_drop(self):
        self._write(b"a photo")
        await self._rows.insert(self.name)
        await self._watch.until_surveyed()
        await self._rows.drop(self.name)

    async def _aim_at_deletion(self):
        """Wait until the file is an orphan, and then for about its grace."""
        watch = self._watch
        await watch.until(lambda: self.name in watch.tracked or self.name not in watch.files)
        await asyncio.sleep(self._chance.uniform(0, 1.5 * GRACE_S))


async def _insist(call):
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            return await call()
        await asyncio.sleep(0.5)


KINDS = (
    Race.put_row_back,
    Race.rewrite,
    Race.upload_under_lease,
    Race.read_late,
    Race.put_row_back,
    Race.rewrite,
    Race.delete_row,
    Race.erase,
)
ENDINGS = 10
"""How many different endings the kinds have."""
