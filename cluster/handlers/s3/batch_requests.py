"""Deletes S3 objects in batch requests, with `DeleteObjects`.

Cleanup attempts that delete in the same iteration of the event loop share a *batch request*.

Invariants:

- No batch request is sent to a bucket until a probe has shown that the bucket enforces the fence in batch requests
  (I5). The fence is the condition, such as a version id or an ETag, that keeps a deletion from removing a newer object.
  With `fence = "none"` there is nothing to probe.
- A batch request contains no key that a store could mistake for another key.
- An attempt's objects are sent only if that attempt may still proceed (I8).
- After a batch request or a probe has failed, the bucket gets no batch request for `PAUSE_S`, and is then probed again.
  This does not apply if the store was only throttling or unavailable.

This module does not deal with botocore, or with the cluster's claims on cleanups. Its code runs on one event loop.
"""

import asyncio
import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.options import Place
from garbagetruck.cluster.handlers.s3.probes import Probes
from garbagetruck.cluster.handlers.s3.store import SHARED_WAIT_S, Deletion, ObjectVersion, Store, UnlistedError

OBJECTS_MAX = 125
"""The maximum number of objects in one `DeleteObjects` request.

Stores accept 1,000, but may delete them sequentially, so several small batch requests are faster.
"""
EXTRA_BATCHES_MAX = 8
"""The maximum number of additional concurrent `DeleteObjects` requests, shared by all attempts.

Each attempt may always have one request in flight, which does not count towards this limit. A higher limit would only
make requests queue up in the store and time out.
"""
PAUSE_S = 60.0
"""How long to avoid batch requests in a bucket after one of them, or the test of its support for them, has failed."""

_AMBIGUOUS = re.compile(r"(?:^|/)\.{0,2}(?:/|$)|^ | $|[%+\\]")
"""Matches keys that a store might normalize, trim or URL-decode, and must therefore stay out of batch requests.

MinIO never responds to a batch request in which two keys normalize to the same key.
"""


def can_delete_in_batch(found: ObjectVersion) -> bool:
    """Return True if a `DeleteObjects` request can identify this object unambiguously.

    The key must be printable, because XML forbids most control characters and alters the others.
    """
    has_condition = bool(found.version_id or found.etag)  # the deletion needs one of these as its condition
    return has_condition and found.key.isprintable() and not _AMBIGUOUS.search(found.key)


@dataclass(slots=True)
class _Part:
    """The objects that one cleanup attempt adds to a shared batch request, and their outcomes."""

    objects: Sequence[ObjectVersion]
    may_proceed: Callable[[], bool]
    timeout_s: float
    outcomes: dict[ObjectVersion, Deletion | StoreError] = field(default_factory=dict)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def fail(self, error: StoreError) -> None:
        """Record `error` as the outcome of every object in this part."""
        self.outcomes = dict.fromkeys(self.objects, error)


@dataclass(slots=True)
class _Bucket:
    """The batching state of one bucket."""

    is_fenced: bool = False
    """True if a test has shown that the bucket enforces the deletion condition (such as an ETag) in batch requests.

    Also True if no condition is configured.
    """
    probe_at_s: float = 0.0
    probing: asyncio.Lock = field(default_factory=asyncio.Lock)
    gathered: list[_Part] = field(default_factory=list)
    """Each attempt's objects for the next batch request. Other attempts can add theirs until it is sent."""

    def pause(self, duration_s: float) -> None:
        """Stop sending batch deletions to this bucket, and test its support for them again after `duration_s`."""
        self.is_fenced = False
        self.probe_at_s = time.monotonic() + duration_s


class BatchRequests:
    """Combines the deletions of concurrent cleanup attempts into `DeleteObjects` requests to one store."""

    def __init__(self, store: Store, probes: Probes) -> None:
        self._store = store
        self._probes = probes
        self._buckets: defaultdict[str, _Bucket] = defaultdict(_Bucket)
        self._free_extra_slots = EXTRA_BATCHES_MAX

    @contextmanager
    def reserve_request_slots(self, wanted: int) -> Iterator[int]:
        """Reserve capacity for up to `wanted` concurrent batch requests of one attempt, and yield how many it may send.

        This never waits. The attempt may always send at least one request.
        """
        extra = min(max(wanted - 1, 0), self._free_extra_slots)
        self._free_extra_slots -= extra
        try:
            yield 1 + extra
        finally:
            self._free_extra_slots += extra

    async def delete(
        self, place: Place, objects: Sequence[ObjectVersion], may_proceed: Callable[[], bool], timeout_s: float
    ) -> dict[ObjectVersion, Deletion | StoreError]:
        """Delete up to `OBJECTS_MAX` objects in one batch request. Each object must pass `can_delete_in_batch`.

        Return the outcome for each object, which may be an error. Return an empty dict if the objects were not sent,
        for example because the batch request has only one object or batching is disabled for the bucket.
        """
        bucket = self._buckets[place.bucket]
        part = _Part(objects, may_proceed, timeout_s)
        if not bucket.is_fenced and time.monotonic() < bucket.probe_at_s:
            return {}
        if bucket.gathered and _count_objects(bucket.gathered) + len(objects) <= OBJECTS_MAX:
            bucket.gathered.append(part)
            try:
                await part.ended.wait()
            finally:
                part.ended.set()  # if this attempt was cancelled, this keeps its objects out of the batch request
            return part.outcomes
        parts = bucket.gathered = [part]  # this attempt starts a new batch request, and is responsible for sending it
        try:
            try:
                await asyncio.sleep(0)
            finally:
                if bucket.gathered is parts:
                    bucket.gathered = []
            if _count_objects(parts) > 1:
                await self._probe_if_due(place, timeout_s)
                await self._send_batch(place.bucket, parts)
        except StoreError as error:
            for each in parts:
                each.fail(error)
        finally:
            for each in parts:
                each.ended.set()
        return part.outcomes

    async def _probe_if_due(self, place: Place, timeout_s: float) -> None:
        """Test whether the bucket enforces deletion conditions in batch requests, unless it was tested or is paused.

        Raise `StoreError` only if the store is throttling or unavailable. Any other failure pauses batching.
        """
        bucket = self._buckets[place.bucket]
        try:
            async with asyncio.timeout(min(timeout_s, SHARED_WAIT_S)), bucket.probing:
                if not bucket.is_fenced and time.monotonic() >= bucket.probe_at_s:
                    bucket.is_fenced = await self._probes.enforces_fence_in_batches(place.bucket, place.parent)
                    bucket.probe_at_s = math.inf
        except (StoreError, TimeoutError) as error:
            if isinstance(error, StoreError) and error.put_off:
                # The failed request named only the probe's key, so it cannot have deleted the attempt's objects.
                raise replace(error, may_have_acted=False) from None
            bucket.pause(PAUSE_S)

    async def _send_batch(self, name: str, gathered: Sequence[_Part]) -> None:
        """Send one batch request with the objects of all attempts that may still proceed, and record each outcome."""
        bucket = self._buckets[name]
        parts = [each for each in gathered if not each.ended.is_set() and each.may_proceed()]
        if not parts or not bucket.is_fenced:
            return
        timeout_s = min(each.timeout_s for each in parts)
        if len(gathered) > 1:
            timeout_s = min(timeout_s, SHARED_WAIT_S)
        # Record a failure in advance. It remains the outcome if the request times out or this task is cancelled.
        for part in parts:
            part.fail(StoreError("delete_objects: the store did not respond"))
        try:
            async with asyncio.timeout(timeout_s):
                outcomes = await self._store.delete_batch(name, [each for part in parts for each in part.objects])
        except TimeoutError:
            bucket.pause(PAUSE_S)
        except StoreError as error:
            for part in parts:
                part.fail(replace(error, lock=None))  # the response does not say which of the objects is locked
            if not error.put_off:
                bucket.pause(PAUSE_S)
        else:
            for part in parts:
                part.outcomes = {each: outcomes[each] for each in part.objects}
            if any(isinstance(each, UnlistedError) for each in outcomes.values()):
                bucket.pause(PAUSE_S)


def _count_objects(parts: Sequence[_Part]) -> int:
    return sum(len(each.objects) for each in parts)
