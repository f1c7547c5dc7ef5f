"""Deletes objects in batches (`DeleteObjects`). Attempts that delete in the same turn of the loop share one.

Invariants:

- A bucket gets no batch until a probe has shown that it heeds the fence there (I5).
- A batch names no key that a store could read as another key.
- An attempt's objects are sent only if that attempt may still proceed (I8).
- A bucket whose batch or probe has failed gets none for `PAUSE_S`, and is then probed again.

Must not know: botocore, claims. Runs on one event loop.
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
from garbagetruck.cluster.handlers.s3.store import SHARED_WAIT_S, ObjectVersion, Store, UnlistedError

OBJECTS_MAX = 125
"""In one batch. Stores take 1,000, but may delete them one after another, so several small batches are faster."""
FURTHER_BATCHES_MAX = 8
"""Under way at once, over all attempts, besides one of each. More would only queue in the store, and time out."""
PAUSE_S = 60.0

_AMBIGUOUS = re.compile(r"(?:^|/)\.{0,2}(?:/|$)|^ | $|[%+\\]")
"""What a store may normalize, trim or decode. MinIO never answers a batch in which two keys have one normal form."""


def fits_batch(found: ObjectVersion) -> bool:
    """Whether a batch names this object unmistakably. XML forbids most control characters, and changes the others."""
    is_named = bool(found.version_id or found.etag)  # an empty condition would be none
    return is_named and found.key.isprintable() and not _AMBIGUOUS.search(found.key)


@dataclass(slots=True)
class _Part:
    """What one attempt adds to a batch."""

    objects: Sequence[ObjectVersion]
    may_proceed: Callable[[], bool]
    timeout_s: float
    outcomes: dict[ObjectVersion, bool | StoreError] = field(default_factory=dict)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def fail(self, error: StoreError) -> None:
        self.outcomes = dict.fromkeys(self.objects, error)


@dataclass(slots=True)
class _Bucket:
    is_fenced: bool = False
    probe_at_s: float = 0.0
    probing: asyncio.Lock = field(default_factory=asyncio.Lock)
    gathered: list[_Part] = field(default_factory=list)
    """The parts of a batch that can still be joined."""

    def pause(self, duration_s: float) -> None:
        self.is_fenced, self.probe_at_s = False, time.monotonic() + duration_s


class Batches:
    """The batches of one store."""

    def __init__(self, store: Store, probes: Probes) -> None:
        self._store = store
        self._probes = probes
        self._buckets: defaultdict[str, _Bucket] = defaultdict(_Bucket)
        self._further_free = FURTHER_BATCHES_MAX

    @contextmanager
    def room(self, wanted: int) -> Iterator[int]:
        """Reserve room for an attempt's batches, without waiting. Give how many it may send at once: at least one."""
        further = min(max(wanted - 1, 0), self._further_free)
        self._further_free -= further
        try:
            yield 1 + further
        finally:
            self._further_free += further

    async def delete(
        self, place: Place, objects: Sequence[ObjectVersion], may_proceed: Callable[[], bool], timeout_s: float
    ) -> dict[ObjectVersion, bool | StoreError]:
        """Delete up to `OBJECTS_MAX` objects that fit a batch.

        Return for each: True if it was deleted, False if it was gone, or an error. Return nothing if they were not
        sent, as for one object alone, or where the bucket takes no batch.
        """
        bucket = self._buckets[place.bucket]
        part = _Part(objects, may_proceed, timeout_s)
        if not bucket.is_fenced and time.monotonic() < bucket.probe_at_s:
            return {}
        if bucket.gathered and _size(bucket.gathered) + len(objects) <= OBJECTS_MAX:
            bucket.gathered.append(part)
            try:
                await part.ended.wait()
            finally:
                part.ended.set()  # a cancelled attempt's objects are not sent
            return part.outcomes
        parts = bucket.gathered = [part]  # the first attempt sends the batch
        try:
            try:
                await asyncio.sleep(0)
            finally:
                if bucket.gathered is parts:
                    bucket.gathered = []
            if _size(parts) > 1:
                await self._probe(place, timeout_s)
                await self._send(place.bucket, parts)
        except StoreError as error:
            for each in parts:
                each.fail(error)
        finally:
            for each in parts:
                each.ended.set()
        return part.outcomes

    async def _probe(self, place: Place, timeout_s: float) -> None:
        """Test the bucket, if that is due. Raises `StoreError` only if the store puts it off."""
        bucket = self._buckets[place.bucket]
        try:
            async with asyncio.timeout(min(timeout_s, SHARED_WAIT_S)), bucket.probing:
                if not bucket.is_fenced and time.monotonic() >= bucket.probe_at_s:
                    bucket.is_fenced = await self._probes.fences_batches(place.bucket, place.parent)
                    bucket.probe_at_s = math.inf
        except (StoreError, TimeoutError) as error:
            if isinstance(error, StoreError) and error.put_off:
                raise replace(error, may_have_acted=False) from None  # it has named only its own key
            bucket.pause(PAUSE_S)

    async def _send(self, name: str, gathered: Sequence[_Part]) -> None:
        """Send the parts that may proceed, and give them their outcomes."""
        bucket = self._buckets[name]
        parts = [each for each in gathered if not each.ended.is_set() and each.may_proceed()]
        if not parts or not bucket.is_fenced:
            return
        timeout_s = min(*(each.timeout_s for each in parts), SHARED_WAIT_S if len(gathered) > 1 else math.inf)
        for part in parts:  # this stands after a timeout, and if the sending attempt is cancelled
            part.fail(StoreError("delete_objects: no answer came"))
        try:
            async with asyncio.timeout(timeout_s):
                outcomes = await self._store.delete_batch(name, [each for part in parts for each in part.objects])
        except TimeoutError:
            bucket.pause(PAUSE_S)
        except StoreError as error:
            for part in parts:
                part.fail(error)
            if not error.put_off:
                bucket.pause(PAUSE_S)
        else:
            for part in parts:
                part.outcomes = {each: outcomes[each] for each in part.objects}
            if any(isinstance(each, UnlistedError) for each in outcomes.values()):
                bucket.pause(PAUSE_S)


def _size(parts: Sequence[_Part]) -> int:
    return sum(len(each.objects) for each in parts)
