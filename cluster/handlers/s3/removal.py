"""The deletions of one attempt: their order, which of them travel in batches, and what they come to.

Invariants:

- `may_proceed` is checked before each request (I8).
- A key's latest version is deleted only after the store has confirmed that the older ones are gone.
- A batch is only a shortcut. An object that it does not remove gets a request of its own, whose answer counts. Only a
  request to slow down, or a refusal that names a lock, is final.
- An attempt does not fail if locks are its only obstacle. No request bypasses a lock.

Must not know: botocore, how a place is listed.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from garbagetruck.base.batching import batched
from garbagetruck.cluster.handlers import STOPPED
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.s3.batches import OBJECTS_MAX, Batches, fits_batch
from garbagetruck.cluster.handlers.s3.errors import Lock, StoreError
from garbagetruck.cluster.handlers.s3.locks import LockedContents, Locks
from garbagetruck.cluster.handlers.s3.options import Place
from garbagetruck.cluster.handlers.s3.store import NULL_VERSION, ObjectVersion, Store, Upload
from garbagetruck.cluster.handlers.services import AGAIN_S_MIN
from garbagetruck.cluster.handlers.settings import UNFENCED

REQUESTS_IN_FLIGHT_MAX = 8
"""Of one attempt."""
RESERVE_SHARE = 0.25
"""No deletion starts in this last part of an attempt's time, so that the attempt can still report its progress."""
BATCH_SHARE = 0.6
"""A batch may take this part of the time that is left, so that single deletions can follow."""
LOCKS_SHARE = 0.5
"""Reading the locks of refused objects may take this part of the time that is left."""

ThingT = TypeVar("ThingT")


@dataclass(frozen=True, slots=True)
class Contents:
    """What was found at a place."""

    place: Place
    found: tuple[ObjectVersion, ...]
    uploads: tuple[Upload, ...]
    is_complete: bool
    """Whether the listing is complete."""

    @property
    def identity(self) -> str:
        """The text that a claim commits."""
        if not self.found and not self.uploads:
            return ABSENT
        lines = [f"o {each.key!r} {each.version_id} {each.etag} {each.size} {each.modified}" for each in self.found]
        lines += [f"u {each.key!r} {each.upload_id}" for each in self.uploads]
        digest = hashlib.blake2b("\n".join(sorted(lines)).encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()
        more = "" if self.is_complete else " and more"
        unfenced = UNFENCED if any(each.version_id == NULL_VERSION for each in self.found) else ""
        return f"{unfenced}{len(self.found)} objects {len(self.uploads)} uploads{more} {digest}"


class Removal:
    """One attempt's deletions; `run` is called once."""

    def __init__(self, store: Store, batches: Batches, locks: Locks, place: Place, call: CleanupCall) -> None:
        self._store = store
        self._batches = batches
        self._locks = locks
        self._place = place
        self._call = call
        self._reserve_s = call.remaining_s() * RESERVE_SHARE
        self._removed: set[ObjectVersion | Upload] = set()
        self._missing = 0
        """Listed, and gone before their deletion."""
        self._stopped = False
        self._errors: list[tuple[ObjectVersion | Upload, StoreError]] = []
        """The deletions and aborts that failed."""
        self._locked: dict[ObjectVersion, Lock] = {}
        """The objects among them that are known to be locked."""
        self._in_doubt: set[ObjectVersion | Upload] = set()
        """Named in a request that may have deleted them, or may still do so."""

    async def run(self, listing: Contents, *, by_version: bool) -> CleanupResult:
        """Remove what is listed."""
        await self._for_each(listing.uploads, self._abort, REQUESTS_IN_FLIGHT_MAX)
        failed_aborts = len(self._errors)
        await self._delete([each for each in listing.found if not each.is_latest])
        # The latest version stays while an older one may be left, which would become the object's content again.
        unfinished = {thing.key for thing, _ in self._errors[failed_aborts:]}
        if by_version and not listing.is_complete and len(listing.found) > 1:
            unfinished.add(listing.found[-1].key)
        await self._delete([each for each in listing.found if each.is_latest and each.key not in unfinished])
        return await self._result(listing)

    async def _delete(self, objects: Sequence[ObjectVersion]) -> None:
        """Afterwards each is removed, missing or among the errors, unless the attempt has stopped."""
        fitting = [each for each in objects if fits_batch(each)]
        settled: set[ObjectVersion] = set()

        async def delete_batch(batch: Sequence[ObjectVersion]) -> None:
            timeout_s = self._call.remaining_s() * BATCH_SHARE
            outcomes = await self._batches.delete(self._place, batch, self._may_proceed, timeout_s)
            for found, outcome in outcomes.items():
                if isinstance(outcome, bool) or outcome.put_off or outcome.lock:
                    self._count(found, outcome)
                    settled.add(found)
                elif outcome.retryable and not outcome.is_refusal:  # the others were refused, or not understood
                    self._in_doubt.add(found)

        batches = list(batched(fitting, OBJECTS_MAX))
        with self._batches.room(min(len(batches), REQUESTS_IN_FLIGHT_MAX)) as at_once:
            await self._for_each(batches, delete_batch, at_once)
        left = [each for each in objects if each not in settled]
        await self._for_each(left, self._delete_alone, REQUESTS_IN_FLIGHT_MAX)

    async def _delete_alone(self, found: ObjectVersion) -> None:
        await self._store.wait_for_turn()
        if not self._may_proceed():
            return
        try:
            removed = await self._store.delete(self._place.bucket, found)
        except StoreError as error:
            self._count(found, error)
        else:
            self._count(found, removed or found in self._in_doubt)

    async def _abort(self, upload: Upload) -> None:
        try:
            self._count(upload, await self._store.abort(self._place.bucket, upload))
        except StoreError as error:
            self._count(upload, error)

    async def _for_each(
        self, things: Sequence[ThingT], request: Callable[[ThingT], Awaitable[None]], at_once: int
    ) -> None:
        """Make a request for each thing, but only while the attempt may still proceed."""
        waiting = iter(things)

        async def work() -> None:
            for thing in waiting:
                if not self._may_proceed():
                    return
                await request(thing)

        async with asyncio.TaskGroup() as workers:
            for _ in range(min(at_once, len(things))):
                workers.create_task(work())

    def _may_proceed(self) -> bool:
        self._stopped = self._stopped or self._call.remaining_s() < self._reserve_s or not self._call.may_proceed()
        return not self._stopped

    def _count(self, thing: ObjectVersion | Upload, outcome: bool | StoreError) -> None:
        if isinstance(outcome, StoreError):
            self._errors.append((thing, outcome))
            if outcome.lock and isinstance(thing, ObjectVersion):
                self._locked[thing] = outcome.lock
            self._stopped |= outcome.put_off
            if outcome.may_have_acted:
                self._in_doubt.add(thing)
        elif outcome:
            self._removed.add(thing)
        else:
            self._missing += 1

    @property
    def removed_bytes(self) -> int | None:
        """What this attempt has freed. None after an abort, since parts are not listed, or an unanswered deletion."""
        sizes = [each.size for each in self._removed if isinstance(each, ObjectVersion)]
        refused = all(error.is_refusal or error.put_off for _, error in self._errors)
        is_answered = refused and self._in_doubt <= self._removed
        frees = self._store.frees(self._place.bucket)
        if len(sizes) < len(self._removed) or not is_answered or (sizes and frees is None):
            return None
        return sum(sizes) if frees else 0

    async def _result(self, listing: Contents) -> CleanupResult:
        """Sum up the deletions as the attempt's result."""
        progress = f"{len(self._removed)} of {len(listing.found) + len(listing.uploads)} were removed"
        more = self._stopped or not listing.is_complete
        if more and (self._removed or self._missing) and all(error.of_target for _, error in self._errors):
            return CleanupResult.goes_on(f"{progress}, and more are left")
        if self._errors:
            return await self._wait_for_locks(listing, progress) or self._refused(progress)
        self._locks.forget(self._place)
        if more:
            return CleanupResult.failed(f"{STOPPED}; {progress}", untouched=self._untouched)
        had_data = listing.uploads or not all(each.is_marker for each in listing.found)
        return CleanupResult.done() if self._removed and had_data else CleanupResult.already_gone()

    async def _wait_for_locks(self, listing: Contents, progress: str) -> CleanupResult | None:
        """The result if locks explain the errors. None if anything else is known to be wrong."""
        suspected = self._suspected_of_locks()
        if len(suspected) + len(self._locked) < len(self._errors):
            return None
        timeout_s = self._call.remaining_s() * LOCKS_SHARE
        answers = await self._locks.read(self._place.bucket, self._locked, suspected, timeout_s)
        confirmed = {found: lock for found, lock in answers.items() if lock is not None}
        self._locked |= confirmed
        if denied := answers.keys() - self._locked.keys():
            self._errors.sort(key=lambda each: each[0] not in denied)  # the failure names the first
            return None
        if not self._locked:
            return None
        contents = LockedContents(
            identity=listing.identity,
            locks=self._locked,
            is_complete=listing.is_complete,
            is_readable=len(confirmed) == len(self._errors) and not self._stopped,
        )
        if self._removed:
            return CleanupResult.goes_on(f"{progress}; {contents.describe()}")
        again_in_s = self._locks.remember(self._place, contents)
        return CleanupResult.accepted(
            contents.describe(), again_in_s=again_in_s, put_off=not self._in_doubt, untouched=self._untouched
        )

    def _suspected_of_locks(self) -> set[ObjectVersion]:
        """The objects whose refusal leaves open whether they are locked."""
        if self._store.is_minio:  # it names every lock
            return set()
        refused = {thing for thing, error in self._errors if error.may_be_lock and not error.lock}
        return {each for each in refused if isinstance(each, ObjectVersion)}

    def _refused(self, progress: str) -> CleanupResult:
        # A failure of the store decides before a request to slow down, and that before a failure of one object.
        errors = [(thing.key, error) for thing, error in self._errors if thing not in self._locked]
        key, worst = min(errors, key=lambda each: (each[1].of_target, each[1].put_off))
        message = f"{progress}, {len(self._errors)} could not be: {worst} (key {key!r})"
        again_in_s = max(error.again_in_s or 0.0 for _, error in self._errors) or None
        if worst.put_off:
            again_in_s = again_in_s or (AGAIN_S_MIN if self._removed else None)
            return CleanupResult.accepted(message, again_in_s=again_in_s, put_off=not (self._removed or self._in_doubt))
        retryable = any(error.retryable for _, error in self._errors)
        return CleanupResult.failed(
            message, retryable=retryable, again_in_s=again_in_s, of_target=worst.of_target, untouched=self._untouched
        )

    @property
    def _untouched(self) -> bool:
        """Whether the store has refused every deletion that was sent."""
        refused = all(error.is_refusal for _, error in self._errors)
        return refused and not (self._removed or self._missing or self._in_doubt)
