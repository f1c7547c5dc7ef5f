"""Runs the S3 deletions of one cleanup attempt: orders them, sends them, and turns their outcomes into a result.

Invariants:

- `may_proceed` is checked before each request that deletes or aborts (I8).
- A key's latest version is deleted only after the store has confirmed that the older versions are gone.
- A batch request is only an optimization. If it fails to delete an object, that object is retried in a request of its
  own, whose response determines the outcome. There is no such retry after a throttling error, or one that reports a
  lock.
- An attempt does not fail if object locks are its only obstacle. No request bypasses a lock.

This module does not deal with botocore, or with how objects are listed.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from itertools import batched

from garbagetruck.cluster.handlers import STOPPED
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.s3.batch_requests import OBJECTS_MAX, BatchRequests, can_delete_in_batch
from garbagetruck.cluster.handlers.s3.errors import Lock, StoreError
from garbagetruck.cluster.handlers.s3.locks import LockedContents, Locks
from garbagetruck.cluster.handlers.s3.options import Place
from garbagetruck.cluster.handlers.s3.store import (
    NULL_VERSION,
    REPLACEMENT_CHARACTER,
    Deletable,
    Deletion,
    ObjectVersion,
    Store,
    Upload,
)
from garbagetruck.cluster.handlers.services import RETRY_DELAY_S_MIN
from garbagetruck.cluster.handlers.settings import UNFENCED
from garbagetruck.survey.places.bucket import identify_object

REQUESTS_IN_FLIGHT_MAX = 8
"""The maximum number of concurrent requests for one cleanup attempt."""
RESERVE_SHARE = 0.25
"""The final fraction of an attempt's time, in which no deletion starts, so that there is time to report progress."""
BATCH_SHARE = 0.6
"""The timeout of a batch deletion, as a fraction of the attempt's remaining time.

The rest of the time is kept for retries with single requests.
"""
LOCKS_SHARE = 0.5
"""The timeout for reading the locks of undeletable objects, as a fraction of the attempt's remaining time."""


@dataclass(frozen=True, slots=True)
class Contents:
    """The objects and unfinished uploads that a listing found for one cleanup."""

    place: Place
    found: tuple[ObjectVersion, ...]
    uploads: tuple[Upload, ...]
    is_complete: bool
    """False if the listing was truncated, so that more objects or uploads may exist."""
    is_unfenced: bool = False
    """True if these objects are deleted without the handler's fence."""

    @property
    def sighted(self) -> tuple[int, int] | None:
        """See `Observation.sighted`."""
        current = [each for each in self.found if each.is_latest and not each.is_marker]
        return identify_object(current[0].describe()) if current and not self.place.is_prefix else None

    @property
    def is_empty(self) -> bool:
        """True if the listing is complete, and has found nothing."""
        return self.is_complete and not self.found and not self.uploads

    @property
    def identity(self) -> str:
        """A summary and hash of the listed objects and uploads, or `ABSENT` if there are none.

        The cleanup's claim records this text, so that a later change of the target can be detected.
        """
        if not self.found and not self.uploads:
            return ABSENT
        lines = [f"o {each.key!r} {each.version_id} {each.etag} {each.size} {each.modified}" for each in self.found]
        lines += [f"u {each.key!r} {each.upload_id}" for each in self.uploads]
        digest = hashlib.blake2b("\n".join(sorted(lines)).encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()
        more = "" if self.is_complete else " and more"
        has_reusable_id = any(each.version_id == NULL_VERSION for each in self.found)
        unfenced = UNFENCED if self.is_unfenced or has_reusable_id else ""
        return f"{unfenced}{len(self.found)} objects {len(self.uploads)} uploads{more} {digest}"


def fail_if_still_listed(
    removed: Contents, objects: Sequence[ObjectVersion], uploads: Sequence[Upload]
) -> CleanupResult | None:
    """Return a failure if a new listing has one of the objects or uploads whose deletion the store has confirmed."""
    before = {*removed.uploads, *(replace(each, is_latest=True) for each in removed.found)}
    stayed = [each.key for each in objects if replace(each, is_latest=True) in before]
    stayed += [each.key for each in uploads if each in before]
    if not stayed:
        return None
    others = f" and {len(stayed) - 1} more" if len(stayed) > 1 else ""
    is_garbled = REPLACEMENT_CHARACTER in stayed[0]
    why = f", and its list has {REPLACEMENT_CHARACTER} in place of a control character" if is_garbled else ""
    problem = f"the store still lists {stayed[0]!r}{others} after reporting it as deleted or missing{why}"
    return CleanupResult.failed(f"{problem}; remove it with the store's own tools", of_target=True)


class Removal:
    """Deletes the S3 objects and aborts the uploads of one cleanup attempt. Call `run` only once."""

    def __init__(
        self, store: Store, batch_requests: BatchRequests, locks: Locks, place: Place, call: CleanupCall
    ) -> None:
        self._store = store
        self._batch_requests = batch_requests
        self._locks = locks
        self._place = place
        self._call = call
        self._reserve_s = call.remaining_s() * RESERVE_SHARE
        self._removed: set[Deletable] = set()
        self._missing = 0
        """The number of listed objects and uploads that were already gone when their deletion was requested."""
        self._stopped = False
        self._errors: list[tuple[Deletable, StoreError]] = []
        """The failed deletions and aborts, as (object or upload, error)."""
        self._locked: dict[Deletable, Lock] = {}
        """The objects and uploads whose deletion failed and that are known to be under a retention or hold."""
        self._maybe_removed: set[Deletable] = set()
        """The objects and uploads whose deletion is unconfirmed, but may have taken effect or may still do so."""
        self.has_hidden = False
        """True if a deleted object is known to stay as an old version."""

    async def run(self, listing: Contents, *, by_version: bool) -> CleanupResult:
        """Abort the listed uploads and delete the listed objects, older versions first. Return the result."""
        await self._run_concurrently(listing.uploads, self._abort_upload, REQUESTS_IN_FLIGHT_MAX)
        failed_aborts = len(self._errors)
        await self._delete_objects([each for each in listing.found if not each.is_latest])
        # Keep a key's latest version while an older version may remain, or the older one would become current again.
        unfinished = {item.key for item, _ in self._errors[failed_aborts:]}
        if by_version and not listing.is_complete and len(listing.found) > 1:
            unfinished.add(listing.found[-1].key)
        await self._delete_objects([each for each in listing.found if each.is_latest and each.key not in unfinished])
        return await self._build_result(listing)

    async def _delete_objects(self, objects: Sequence[ObjectVersion]) -> None:
        """Delete the objects in batch requests where possible, and with single requests otherwise.

        Each object ends up recorded as removed, missing or failed, unless the attempt has had to stop.
        """
        fitting = [each for each in objects if can_delete_in_batch(each)]
        settled: set[ObjectVersion] = set()

        async def delete_batch(batch: Sequence[ObjectVersion]) -> None:
            timeout_s = self._call.remaining_s() * BATCH_SHARE
            outcomes = await self._batch_requests.delete(self._place, batch, self._may_proceed, timeout_s)
            for found, outcome in outcomes.items():
                if isinstance(outcome, Deletion) or outcome.put_off or outcome.lock:
                    self._record_outcome(found, outcome)
                    settled.add(found)
                elif outcome.retryable and not outcome.is_definite_rejection:
                    # The store did not clearly reject the request, so it may have deleted the object anyway.
                    self._maybe_removed.add(found)

        batches = list(batched(fitting, OBJECTS_MAX))
        with self._batch_requests.reserve_request_slots(min(len(batches), REQUESTS_IN_FLIGHT_MAX)) as concurrency:
            await self._run_concurrently(batches, delete_batch, concurrency)
        left = [each for each in objects if each not in settled]
        await self._run_concurrently(left, self._delete_single_object, REQUESTS_IN_FLIGHT_MAX)

    async def _delete_single_object(self, found: ObjectVersion) -> None:
        await self._store.yield_to_event_loop()
        if not self._may_proceed():
            return
        try:
            deletion = await self._store.delete(self._place.bucket, found)
        except StoreError as error:
            self._record_outcome(found, error)
        else:
            went_with_batch = deletion is Deletion.MISSING and found in self._maybe_removed
            self._record_outcome(found, Deletion.REMOVED if went_with_batch else deletion)

    async def _abort_upload(self, upload: Upload) -> None:
        try:
            self._record_outcome(upload, await self._store.abort_upload(self._place.bucket, upload))
        except StoreError as error:
            self._record_outcome(upload, error)

    async def _run_concurrently[ItemT](
        self, items: Sequence[ItemT], request: Callable[[ItemT], Awaitable[None]], concurrency: int
    ) -> None:
        """Call `request` for each item, at most `concurrency` at a time.

        Stop when the attempt may no longer proceed.
        """
        waiting = iter(items)

        async def run_waiting_requests() -> None:
            for item in waiting:
                if not self._may_proceed():
                    return
                await request(item)

        async with asyncio.TaskGroup() as workers:
            for _ in range(min(concurrency, len(items))):
                workers.create_task(run_waiting_requests())

    def _may_proceed(self) -> bool:
        """Return True if another deletion may start. Once this has returned False, it always does."""
        self._stopped = self._stopped or self._call.remaining_s() < self._reserve_s or not self._call.may_proceed()
        return not self._stopped

    def _record_outcome(self, item: Deletable, outcome: Deletion | StoreError) -> None:
        """Record the outcome of one deletion or abort."""
        if isinstance(outcome, StoreError):
            self._errors.append((item, outcome))
            if outcome.lock:
                self._locked[item] = outcome.lock
            if outcome.put_off:
                self._stopped = True
            if outcome.may_have_acted:
                self._maybe_removed.add(item)
        elif outcome is Deletion.MISSING:
            self._missing += 1
        else:
            self._removed.add(item)
            self.has_hidden |= outcome is Deletion.HIDDEN

    @property
    def removed_bytes(self) -> int | None:
        """The number of bytes that this attempt has freed, or None if that is unknown.

        It is unknown if an upload was aborted (its parts are not listed), if a deletion has an unknown outcome, or if
        it is not known whether deletions free space. It is 0 if they only hide the data behind delete markers.
        """
        sizes = [each.size for each in self._removed if isinstance(each, ObjectVersion)]
        refused = all(error.is_definite_rejection or error.put_off for _, error in self._errors)
        is_answered = refused and self._maybe_removed <= self._removed
        frees = self._store.deletion_frees_space(self._place.bucket)
        has_aborted_uploads = len(sizes) < len(self._removed)
        if has_aborted_uploads or not is_answered or (sizes and frees is None):
            return None
        return sum(sizes) if frees else 0

    async def _build_result(self, listing: Contents) -> CleanupResult:
        """Build the attempt's result from the recorded outcomes of its deletions."""
        progress = f"{len(self._removed)} of {len(listing.found) + len(listing.uploads)} were removed"
        more = self._stopped or not listing.is_complete
        has_progressed = self._removed or self._missing
        if more and has_progressed and all(error.of_target for _, error in self._errors):
            return CleanupResult.goes_on(f"{progress}, and more are left")
        if self._errors:
            return await self._build_result_if_locked(listing, progress) or self._build_error_result(progress)
        self._locks.forget(self._place)
        if more:
            return CleanupResult.failed(f"{STOPPED}; {progress}", untouched=self._has_deleted_nothing)
        had_data = listing.uploads or not all(each.is_marker for each in listing.found)
        counts_as_deleted = had_data or self._call.is_final  # a delete marker still tells the key's name
        return CleanupResult.done() if self._removed and counts_as_deleted else CleanupResult.already_gone()

    async def _build_result_if_locked(self, listing: Contents, progress: str) -> CleanupResult | None:
        """If object locks explain the failed deletions, return a result that makes the cleanup wait for the locks.

        Return None if no lock is found, or if some deletion is known to have failed for another reason.
        """
        suspected = self._find_possibly_locked_objects()
        if len(suspected) + len(self._locked) < len(self._errors):
            return None
        timeout_s = self._call.remaining_s() * LOCKS_SHARE
        answers = await self._locks.read_locks(self._place.bucket, self._locked, suspected, timeout_s)
        confirmed = {found: lock for found, lock in answers.items() if lock is not None}
        self._locked |= confirmed
        if denied := answers.keys() - self._locked.keys():
            self._errors.sort(key=lambda each: each[0] not in denied)  # the failure message quotes the first error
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
        again_in_s = self._locks.cache_locks(self._place, contents)
        return CleanupResult.accepted(
            contents.describe(),
            again_in_s=again_in_s,
            put_off=not self._maybe_removed,
            untouched=self._has_deleted_nothing,
        )

    def _find_possibly_locked_objects(self) -> set[ObjectVersion]:
        """Return the objects whose deletion was denied with an error that may or may not mean an object lock."""
        if self._store.is_minio:  # MinIO always reports a lock explicitly
            return set()
        refused = {item for item, error in self._errors if error.may_be_lock and not error.lock}
        return {each for each in refused if isinstance(each, ObjectVersion)}

    def _build_error_result(self, progress: str) -> CleanupResult:
        """Build the result of an attempt in which deletions failed, based on the most serious error.

        A failure of the whole store ranks first, then throttling, and then a failure of a single object.
        """
        errors = [(item.key, error) for item, error in self._errors if item not in self._locked]
        key, worst = min(errors, key=lambda each: (each[1].of_target, each[1].put_off))
        message = f"{progress}, {len(self._errors)} could not be removed: {worst} (key {key!r})"
        again_in_s = max(error.again_in_s or 0.0 for _, error in self._errors) or None
        if worst.put_off:
            if again_in_s is None and self._removed:
                again_in_s = RETRY_DELAY_S_MIN
            return CleanupResult.accepted(
                message, again_in_s=again_in_s, put_off=not (self._removed or self._maybe_removed)
            )
        retryable = any(error.retryable for _, error in self._errors)
        return CleanupResult.failed(
            message,
            retryable=retryable,
            again_in_s=again_in_s,
            of_target=worst.of_target,
            untouched=self._has_deleted_nothing,
        )

    @property
    def _has_deleted_nothing(self) -> bool:
        """True if this attempt has certainly deleted nothing, because the store refused all its deletions."""
        refused = all(error.is_definite_rejection for _, error in self._errors)
        return refused and not (self._removed or self._missing or self._maybe_removed)
