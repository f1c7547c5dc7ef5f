"""The undo of deletions in a place: a blob comes back from its last version, or from soft delete (I19).

Invariants:

- Nothing comes back over a blob. A copy is made only if the key is free, and Azure undeletes no overwritten blob.
- Only a key's newest data comes back, and never a version that has been deleted itself, as an erasure does.

Its code runs on the connection's event loop.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from itertools import groupby

from garbagetruck.cluster.handlers.azure.answers import Deleted
from garbagetruck.cluster.handlers.azure.contents import Entry, Kind
from garbagetruck.cluster.handlers.azure.errors import BLOB_NOT_FOUND, CONDITION_NOT_MET, AzureError
from garbagetruck.cluster.handlers.azure.looks import EVERYTHING, Looks
from garbagetruck.cluster.handlers.buckets import Location
lazy from garbagetruck.cluster.handlers.azure.connection import Connection

PAGE_ENTRIES_MAX = 1_000

_LOST_RACE = frozenset({BLOB_NOT_FOUND, CONDITION_NOT_MET, "BlobAlreadyExists", "TargetConditionNotMet"})


class Undo:
    """Tests and performs the undo in the containers of one account. Its methods raise `AzureError`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._looks = Looks(connection)
        self._testing = asyncio.Lock()
        self._tests_begun = 0
        self._tested: dict[Location, tuple[int, str]] = {}
        """The number and the result of the last test with each probe."""

    async def find_problem(self, probe: Location) -> str:
        """Return why a deletion would now be final, or "" if it would not. Callers that wait together share a test.

        No role for data may read the account's settings. So this writes an empty blob at a reserved key, and sees how
        Azure deletes it.
        """
        begun_before = self._tests_begun
        async with self._testing:
            number, problem = self._tested.get(probe, (0, ""))
            if number <= begun_before:
                self._tests_begun += 1
                problem = await self._test(probe)
                self._tested[probe] = (self._tests_begun, problem)
        return problem

    async def _test(self, probe: Location) -> str:
        blob = await self._connection.write(probe.bucket, probe.key, b"")
        deleted = await self._connection.delete(probe.bucket, blob)
        if blob.is_versioned:
            await self.delete_old_versions(probe)
        elif deleted is Deleted.FOR_GOOD:
            return "the account has neither soft delete nor versioning for blobs; turn one of them on"
        return ""

    async def delete_old_versions(self, own: Location) -> None:
        """Delete the old versions of one of GarbageTruck's own blobs, unless they are immutable."""
        for each in (await self._looks.list(own, ("versions",))).deletable:
            if each.kind is Kind.VERSION:
                await self._connection.delete(own.bucket, each)

    async def list_deleted(self, container: str, prefix: str) -> AsyncGenerator[list[Entry]]:
        """Yield, page by page, the copy from which each deleted blob would come back."""
        listing = self._connection.list_pages(container, prefix, ("versions", "deleted", "metadata"), PAGE_ENTRIES_MAX)
        unfinished: list[Entry] = []
        async with aclosing(listing) as pages:
            async for page, has_more in pages:
                by_key = [list(same) for _, same in groupby([*unfinished, *page], lambda each: each.key)]
                unfinished = by_key.pop() if has_more and by_key else []
                yield list(filter(None, map(_choose_copy, by_key)))

    async def bring_back(self, location: Location, handle: str, may_proceed: Callable[[], bool]) -> bool:
        """Bring back the copy whose `to_handle` is given. Return False if it is no longer the one to come back."""
        before = await self._looks.list(location, EVERYTHING)
        if not before.is_complete:
            raise AzureError(f"{location.key!r} has too many versions and snapshots; restore it with Azure's own tools")
        copy = _choose_copy(before.entries)
        if copy is None or to_handle(copy) != handle or not may_proceed():
            return False
        try:
            if copy.kind is Kind.BLOB:
                return await self._undelete(location, copy, before.entries)
            await self._connection.copy_version(location.bucket, copy)
        except AzureError as error:
            if error.code not in _LOST_RACE:
                raise
            return False
        return True

    async def _undelete(self, location: Location, copy: Entry, before: Sequence[Entry]) -> bool:
        """Undelete a blob. Return False if a new blob has just turned it into a snapshot.

        Azure also undeletes the key's snapshots, which would hold up its next cleanup. So they are deleted again.
        """
        await self._connection.undelete(location.bucket, location.key)
        were_deleted = {each.id for each in before if each.kind is Kind.SNAPSHOT and each.is_soft_deleted}
        known = {each.id for each in before}
        after = (await self._looks.list(location, ("snapshots",))).entries
        is_back = any(each.kind is Kind.BLOB and each.etag == _read_etag(copy) for each in after)
        overwritten = {each.id for each in after if each.id not in known and _read_etag(each) == _read_etag(copy)}
        unwanted = were_deleted if is_back else were_deleted | overwritten
        for each in after:
            if each.kind is Kind.SNAPSHOT and each.id in unwanted:
                await self._connection.delete(location.bucket, each)
        return is_back or not overwritten


def to_handle(copy: Entry) -> str:
    return f"{copy.id} {_read_etag(copy)}"


def _read_etag(entry: Entry) -> str:
    return entry.described.etag.strip('"') if entry.described else ""


def _choose_copy(entries: Sequence[Entry]) -> Entry | None:
    """Return the entry of one key that can come back. There is none while the key has a blob."""
    blobs = [each for each in entries if each.kind is Kind.BLOB]
    if blobs:
        return blobs[-1] if all(each.is_soft_deleted for each in blobs) else None
    versions = [each for each in entries if each.kind is Kind.VERSION]
    newest = max(versions, key=lambda each: each.id, default=None)  # an id is a time
    return None if newest is None or newest.is_soft_deleted else newest
