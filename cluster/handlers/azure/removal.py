"""Runs the deletions of one attempt, and turns their outcomes into its result.

Invariants:

- An entry counts as deleted only if Azure confirms that, and as missing only after `BlobNotFound` (I13).
- A lease, a hold or a retention is no failure, and no request breaks or lifts one.
- Only an erasure deletes snapshots. Azure cannot keep them without their blob, so any other cleanup waits (I21).
- A key that could be read as another key is never sent.

Its code runs on the connection's event loop.
"""

import asyncio
import re
from dataclasses import replace

from garbagetruck.cluster.handlers.azure.answers import Deleted
from garbagetruck.cluster.handlers.azure.contents import (
    HAS_SNAPSHOTS,
    LEASED,
    LEGAL_HOLD,
    Contents,
    Entry,
    Kind,
    Wait,
    find_longest_wait,
    wait_for_retention,
    wait_for_soft_delete,
)
from garbagetruck.cluster.handlers.azure.deletions import Deletions, StoppedError
from garbagetruck.cluster.handlers.azure.errors import BLOB_NOT_FOUND, CONDITION_NOT_MET, SNAPSHOTS_PRESENT, AzureError
from garbagetruck.cluster.handlers.buckets import Location
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult
lazy from garbagetruck.cluster.handlers.azure.looks import Looks

RESERVE_SHARE = 0.25
"""The last fraction of an attempt's time, in which no deletion starts, so that there is time to report progress."""

_WAITS = {
    SNAPSHOTS_PRESENT: HAS_SNAPSHOTS,
    "LeaseIdMissing": LEASED,
    "BlobImmutableDueToLegalHold": LEGAL_HOLD,
    "BlobImmutableDueToPolicy": wait_for_retention(None),
}
_AMBIGUOUS = re.compile(r"\\|\.(?:/|$)")
"""Matches what a client, a proxy or Azure may rewrite in a path: a backslash, and a dot that ends a segment."""


class Removal:
    """The deletions of one attempt. Call `run` only once."""

    def __init__(self, looks: Looks, deletions: Deletions, contents: Contents, call: CleanupCall) -> None:
        self._looks = looks
        self._deletions = deletions
        self._contents = contents
        self._container = contents.location.bucket
        self._call = call
        self._reserve_s = call.remaining_s() * RESERVE_SHARE
        self._is_throttled = False
        self.deleted: dict[Entry, Deleted] = {}
        self.missing: list[Entry] = []
        self.has_deleted_snapshots = False
        self._waits: list[tuple[Wait, str]] = []
        self._errors: list[tuple[AzureError, str]] = []

    async def run(self) -> CleanupResult | None:
        """Delete the entries. Return None if all are gone, and otherwise the attempt's result."""
        await asyncio.gather(*map(self._delete_and_record, self._contents.deletable))
        progress = f"{len(self.deleted)} of {len(self._contents.entries)} were deleted"
        has_progressed = self.deleted or self.missing
        if not (self._errors or self._waits):
            return None
        if has_progressed and all(error.of_target or isinstance(error, StoppedError) for error, _ in self._errors):
            return CleanupResult.goes_on(f"{progress}, and more are left", removed_bytes=self.freed_bytes)
        if self._errors:
            return replace(self._report_errors(progress), removed_bytes=self.freed_bytes)
        wait, key = find_longest_wait([*self._waits, *self._contents.waits])
        return CleanupResult.accepted(wait.describe(key), again_in_s=wait.again_in_s, put_off=True, untouched=True)

    @property
    def freed_bytes(self) -> int | None:
        """How many bytes the deletions have freed, or None if that is unknown. Data that Azure keeps is not freed."""
        is_answered = all(error.had_no_effect for error, _ in self._errors)
        has_unknown_size = any(each.kind in (Kind.SNAPSHOT, Kind.BLOCKS) for each in self.deleted)
        if self.has_deleted_snapshots or has_unknown_size or not is_answered:
            return None
        return sum(each.size for each, how in self.deleted.items() if how is Deleted.FOR_GOOD and not each.is_versioned)

    def _may_proceed(self) -> bool:
        return not self._is_throttled and self._call.remaining_s() >= self._reserve_s and self._call.may_proceed()

    async def _delete_and_record(self, entry: Entry) -> None:
        try:
            self.deleted[entry] = await self._delete(entry)
        except AzureError as error:
            self._is_throttled |= error.put_off
            if wait := _find_wait(entry, error):
                self._waits.append((wait, entry.key))
            elif error.code == BLOB_NOT_FOUND or (error.code == CONDITION_NOT_MET and await self._is_missing(entry)):
                self.missing.append(entry)
            elif error.code == CONDITION_NOT_MET:
                self._errors.append((replace(error, error="the blob has changed since it was observed"), entry.key))
            else:
                self._errors.append((error, entry.key))

    async def _delete(self, entry: Entry) -> Deleted:
        if _AMBIGUOUS.search(entry.key):
            problem = "a request for this name could reach another blob; delete it with Azure's own tools"
            raise AzureError(problem, of_target=True, had_no_effect=True)
        try:
            return await self._deletions.delete(self._container, entry, self._may_proceed)
        except AzureError as error:
            if error.code != SNAPSHOTS_PRESENT or not self._call.is_final:
                raise
        # Snapshots are included only after this refusal, because nothing else tells that there were any.
        deleted = await self._deletions.delete(self._container, entry, self._may_proceed, with_snapshots=True)
        self.has_deleted_snapshots = True
        return deleted

    async def _is_missing(self, entry: Entry) -> bool:
        """Return True if the blob is known to be gone. A condition may also fail for a blob that does not exist."""
        try:
            found = await self._looks.find_blobs(Location(self._container, entry.key), limit=1)
        except AzureError:
            return False
        return found.is_empty

    def _report_errors(self, progress: str) -> CleanupResult:
        """Report the gravest error: that of the whole store, then throttling, and then that of a single blob."""
        sent = [each for each in self._errors if not isinstance(each[0], StoppedError)]
        worst, key = min(sent or self._errors, key=lambda each: (each[0].of_target, each[0].put_off))
        message = f"{worst} (key {key!r})"
        if len(self._contents.entries) > 1:
            message = f"{progress}; {message}"
        untouched = not self.deleted and all(error.had_no_effect for error, _ in self._errors)
        has_only_queued = not sent and self._call.may_proceed()  # the deletions of other attempts took its time
        if worst.put_off or has_only_queued:
            return CleanupResult.accepted(message, again_in_s=worst.again_in_s, put_off=untouched, untouched=untouched)
        return CleanupResult.failed(message, of_target=worst.of_target, untouched=untouched)


def _find_wait(entry: Entry, error: AzureError) -> Wait | None:
    """Return the wait that explains why a deletion was refused, or None if the refusal is a failure."""
    if entry.is_soft_deleted and error.is_refusal:
        why = f"{error}; to delete it earlier, the account must allow permanent delete"
        return wait_for_soft_delete(entry.kind, entry.kept_until_s, why)
    return _WAITS.get(error.code)
