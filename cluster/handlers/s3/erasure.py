"""Erases a key or a prefix for good: every version, delete marker and unfinished upload, whatever the fence (I20).

An erasure deletes by version id, or at Google by generation. Only in a bucket that has never had versions does it
delete as an ordinary cleanup does, and it then needs no right to versions.

Invariants:

- Success is reported only after a complete listing, made after the last deletion, has shown nothing.
- At Google, that includes the listing of soft-deleted copies, for which the erasure waits.
- A bucket counts as having no versions only if the store says so. A denied request proves nothing.
- Everything whose deletion is requested is part of the identity that the claim committed. That identity is marked as
  unfenced unless each deletion names an id that no later write can get (I1, I5).
- A target that is absent because its data is under another name is not called erased, and that data is not deleted.
- An erasure uses no listing that other cleanups share, because those may lack versions.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Self

import msgspec

from garbagetruck.base.object_stores import S3
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import build_identity_changed_error
from garbagetruck.cluster.handlers.buckets import OBJECTS_ARE_BELOW, sight_key
from garbagetruck.cluster.handlers.erasing import TraceListing
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    ObservationError,
    Verdict,
)
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.cluster.handlers.s3.batch_requests import BatchRequests
from garbagetruck.cluster.handlers.s3.connection import StoreConnection
from garbagetruck.cluster.handlers.s3.errors import StoreError, UnfencedError
from garbagetruck.cluster.handlers.s3.generations import GenerationStore
from garbagetruck.cluster.handlers.s3.locks import Locks
from garbagetruck.cluster.handlers.s3.looks import Looks
from garbagetruck.cluster.handlers.s3.options import Fence, Place, S3Options
from garbagetruck.cluster.handlers.s3.probes import Probes
from garbagetruck.cluster.handlers.s3.removal import Contents, Removal, fail_if_still_listed
from garbagetruck.cluster.handlers.s3.soft_delete import SoftDeleted, SoftDeletes, build_wait
from garbagetruck.cluster.handlers.s3.store import Store
from garbagetruck.cluster.handlers.settings import UNFENCED

SOFT_DELETED_MAX = 1_000
"""How many soft-deleted copies of one target are read, to count them and to find the end of the wait."""
VERSIONS_LISTED_MAX = 200_000
"""How many versions the listing of a prefix may have beyond one for each key."""

UPLOAD_MAY_BE_COMPLETE = (
    "the upload is gone, but its key has an object, which it may have become and which was not deleted; cancel this "
    "erasure. To erase that object, let this resource be cleaned, then erase:"
)


@dataclass(frozen=True, slots=True)
class Deleter:
    """The parts that list and delete objects with one kind of condition, such as a version id."""

    fence: Fence
    store: Store
    probes: Probes
    batch_requests: BatchRequests
    locks: Locks
    looks: Looks

    @classmethod
    def build(cls, connection: StoreConnection, store: Store, options: S3Options) -> Self:
        options = msgspec.structs.replace(options, fence=store.fence)
        probes = Probes(connection, store, options)
        return cls(store.fence, store, probes, BatchRequests(store, probes), Locks(store), Looks(store, options))


class Eraser:
    """Observes and erases the targets of one `s3` handler.

    Its methods raise `StoreError` only while they have deleted nothing.

    Args:
        connection: The handler's connection.
        options: The handler's options.
        ordinary: What the handler's ordinary cleanups use.
        find_fence_problem: Returns a message if the configured fence does not work at a place.
    """

    def __init__(
        self,
        connection: StoreConnection,
        options: S3Options,
        ordinary: Deleter,
        find_fence_problem: Callable[[Place], Awaitable[str | None]],
    ) -> None:
        self._options = options
        self._ordinary = ordinary
        self._by_version = Deleter.build(connection, Store(connection, "version"), options)
        self._by_generation = Deleter.build(connection, GenerationStore(connection), options)
        self._soft_deletes = SoftDeletes(connection, options)
        self._find_fence_problem = find_fence_problem

    async def observe(self, place: Place, has_existed: Callable[[], bool]) -> Observation:
        """Observe all that is left of a target. Raise `NotYet` while locks or soft delete keep it.

        Raise `ObservationError` for a key that was only ever used as a prefix.
        """
        deleter, listing = await self._list(place)
        if listing.is_empty and (copies := await self._find_soft_deleted(deleter, place)):
            raise build_wait(copies)
        if listing.is_empty and not (place.is_prefix or place.upload_id):
            below = Place(place.bucket, f"{place.key}/")
            if await self._has_data(below) and not has_existed():
                raise ObservationError(f"{OBJECTS_ARE_BELOW} {_format_url(below)}", retryable=False, of_target=True)
        await deleter.locks.raise_if_locked(place, listing.identity)
        identity = _identify(listing)
        is_size_known = listing.found and listing.is_complete and not listing.uploads
        size_bytes = None
        if is_size_known and deleter.store.deletion_frees_space(place.bucket):
            size_bytes = sum(each.size for each in listing.found)
        return Observation(identity, size_bytes, is_fenced=not identity.startswith(UNFENCED))

    async def clean(self, place: Place, call: CleanupCall) -> CleanupResult:
        """Delete what was observed before the claim, and check that nothing is left."""
        result = await self._delete(place, call)
        if place.upload_id and result.verdict is Verdict.ALREADY_GONE:
            whole = Place(place.bucket, place.key)
            if await self._has_data(whole):
                problem = f"{UPLOAD_MAY_BE_COMPLETE} {_format_url(whole)}"
                return CleanupResult.failed(problem, retryable=False, of_target=True, untouched=True)
        return result

    async def _delete(self, place: Place, call: CleanupCall) -> CleanupResult:
        deleter, listing = await self._list(place)
        if (identity := _identify(listing)) != call.identity:
            return build_identity_changed_error(call.identity, identity).result(untouched=True)
        if listing.is_empty:
            if copies := await self._find_soft_deleted(deleter, place):
                wait = build_wait(copies)
                return CleanupResult.accepted(str(wait), again_in_s=wait.again_in_s, put_off=True, untouched=True)
            return CleanupResult(Verdict.ALREADY_GONE, removed_bytes=0)
        needs_fence = listing.found and deleter is self._ordinary
        if needs_fence and (problem := await self._find_fence_problem(place)) is not None:
            return CleanupResult.failed(problem, untouched=True)
        removal = Removal(deleter.store, deleter.batch_requests, deleter.locks, place, call)
        result = await removal.run(listing, by_version=deleter.fence == "version")
        if result.verdict in (Verdict.DONE, Verdict.ALREADY_GONE):
            result = await self._verify(listing) or result
            if result.verdict is Verdict.FAILED:
                return result  # no freed size is reported, because objects that the store "deleted" are still listed
        return replace(result, removed_bytes=removal.removed_bytes)

    async def find_traces(self, place: Place) -> Traces:
        """Return what the bucket has of a target. Objects below a key are no trace of that key."""
        deleter, listing = await self._list(place)
        current = [each for each in listing.found if each.is_latest and not each.is_marker]
        # What is there can be deleted even if soft-deleted copies are hidden. Only "no trace" would be a guess.
        skips_hidden = deleter is self._by_generation and self._soft_deletes.are_hidden and not listing.is_empty
        copies = [] if skips_hidden else await self._find_soft_deleted(deleter, place)
        return Traces(
            exists=bool(current),
            is_folder=place.is_prefix,
            versions=len(listing.found) - len(current) + len(listing.uploads) + len(copies),
            is_partial=not listing.is_complete or skips_hidden or len(copies) >= SOFT_DELETED_MAX,
        )

    async def list_traces(self, prefix: Place, limit: int) -> dict[str, Traces]:
        """Return what the bucket has of each key below a prefix: see `TraceFinder`.

        A key may have many versions, so a second, longer listing follows if the first has ended too early.
        """
        for entries_max in (limit + 1, limit + VERSIONS_LISTED_MAX):
            deleter, contents = await self._list(prefix, entries_max)
            copies = await self._find_soft_deleted(deleter, prefix, entries_max)
            listing = TraceListing(limit)
            for each in contents.found:
                is_current = each.is_latest and not each.is_marker
                listing.extend(sight_key(prefix.key, each.key, is_current=is_current, is_empty=not each.size))
            for key in [each.key for each in contents.uploads] + [each.key for each in copies]:
                listing.extend(sight_key(prefix.key, key, is_current=False))
            if listing.is_full or (contents.is_complete and len(copies) < entries_max):
                return listing.traces
        problem = f"{_format_url(prefix)} has more old versions than the {VERSIONS_LISTED_MAX} that can be listed"
        raise ObservationError(f"{problem}; erase narrower prefixes", retryable=False, of_target=True)

    async def _has_data(self, place: Place) -> bool:
        """Return True if a key or prefix may have an object, an old version or a soft-deleted copy."""
        deleter, listing = await self._list(place)
        if any(not each.is_marker for each in listing.found) or not listing.is_complete:
            return True
        return bool(await self._find_soft_deleted(deleter, place))

    async def _verify(self, removed: Contents) -> CleanupResult | None:
        """List a target again after its deletions. Return None if nothing is left, and otherwise the result."""
        try:
            deleter, left = await self._list(removed.place)
            if left.is_empty and await self._find_soft_deleted(deleter, removed.place):
                return CleanupResult.goes_on("what was listed has been deleted, but Google keeps soft-deleted copies")
        except StoreError as error:
            return CleanupResult.goes_on(f"what was listed has been deleted, but listing it again failed: {error}")
        if left.is_empty:
            return None
        failure = fail_if_still_listed(removed, left.found, left.uploads)
        return failure or CleanupResult.goes_on("what was listed has been deleted, but the store now lists more")

    async def _find_soft_deleted(
        self, deleter: Deleter, place: Place, limit: int = SOFT_DELETED_MAX
    ) -> list[SoftDeleted]:
        return await self._soft_deletes.find(place, limit) if deleter is self._by_generation else []

    async def _list(self, place: Place, limit: int | None = None) -> tuple[Deleter, Contents]:
        """List what is left of a target, up to `limit` or `objects_max`, and return it with the means to delete it."""
        try:
            deleter = await self._choose_deleter(place)
            listing = await self._list_with(deleter, place, limit)
            if deleter.store.is_minio and place.is_prefix:
                uploads = await deleter.store.confirm_minio_uploads(place.bucket, listing.uploads)
                listing = replace(listing, uploads=tuple(uploads))
            if deleter is self._by_version and not listing.found and not place.upload_id:
                await deleter.store.require_listing_hides_nothing(place)
        except StoreError as error:
            # Ordinary cleanups may need neither this right nor version ids, so their breaker must stay closed.
            concerns_erasures = bool(error.needed_right) or isinstance(error, UnfencedError)
            raise replace(error, of_target=error.of_target or concerns_erasures) from error
        return deleter, listing

    async def _list_with(self, deleter: Deleter, place: Place, limit: int | None) -> Contents:
        """List a target with its uploads. With `uploads = false`, a store that cannot list uploads is excused."""
        try:
            return await deleter.looks.list_alone(place, limit, with_uploads=True)
        except StoreError as error:
            if error.retryable or self._options.uploads:
                raise
        return await deleter.looks.list_alone(place, limit, with_uploads=False)

    async def _choose_deleter(self, place: Place) -> Deleter:
        if place.upload_id:
            return self._ordinary
        if self._options.is_for_google or self._ordinary.store.is_google:
            return self._by_generation
        if self._options.fence == "version" or await self._may_have_versions(place):
            return self._by_version
        return self._ordinary

    async def _may_have_versions(self, place: Place) -> bool:
        """Return False if the store says that the bucket has never had versioning, or that it cannot list versions."""
        store = self._by_version.store
        try:
            return bool(await store.get_versioning_status(place.bucket))
        except StoreError as error:
            if error.retryable and not error.denied:
                raise
            knows_versioning = error.denied
        try:
            await store.list_versions(place.bucket, place.key, 1)
        except UnfencedError:  # the store has listed objects in place of versions
            return knows_versioning
        except StoreError as error:
            if error.retryable:
                raise
            return False
        return True


def _format_url(place: Place) -> str:
    return f"{S3.url_start}{place.bucket}/{place.key}"


def _identify(listing: Contents) -> str:
    """Return a listing's identity, marked as unfenced if one of its objects has no unique id."""
    if listing.identity == ABSENT or all(each.version_id for each in listing.found):
        return listing.identity  # which is marked already if it has the version id `null`
    return UNFENCED + listing.identity
