"""The `s3` handler: an attempt removes what was observed before its claim, and nothing that was written since.

The operator chooses how the store fences (I1, I5):

- `version`: objects are deleted by version id. A later write has another id, whatever its bytes are. Only the id
  `null` comes again, so an identity says when it has one.
- `gcs`: an object is deleted if it still has the observed generation. Each write has another generation.
- `etag`: an object is deleted if it still has the observed ETag. The same bytes, written again, have the same ETag.
- `none`: an object that is re-created between comparison and deletion is lost.

Unfinished uploads are always fenced: they are aborted by id, and ids are never reused.

Invariants:

- Everything that is deleted is part of the committed identity.
- An empty list does not prove absence (I13). A key is looked up, and a prefix is listed again after its deletions.
  What is still listed then is not deleted, whatever the store has answered.
- One attempt removes at most `objects_max` objects, and as many uploads. With versions that bound is at least two.

Must not know: botocore.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import replace
from typing import ClassVar

from typing_extensions import override

from garbagetruck.base.roots import BUCKET_SCHEME, TemporaryRoot
from garbagetruck.cluster.handlers import changed, interface
from garbagetruck.cluster.handlers.batches import NOT_USED, BatchHandler, NotStarted, OnAnswer, in_step
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, NotYet, ObservationError, Verdict
from garbagetruck.cluster.handlers.s3.batches import Batches
from garbagetruck.cluster.handlers.s3.connection import StoreConnection
from garbagetruck.cluster.handlers.s3.errors import StoreError, UnfencedError
from garbagetruck.cluster.handlers.s3.locks import Locks
from garbagetruck.cluster.handlers.s3.looks import Looks, Shared
from garbagetruck.cluster.handlers.s3.options import EVERY_KEY, SCHEME, Place, S3Options, locate, stores_of
from garbagetruck.cluster.handlers.s3.probes import Probes
from garbagetruck.cluster.handlers.s3.removal import RESERVE_SHARE, Contents, Removal
from garbagetruck.cluster.handlers.s3.store import SHARED_WAIT_S, UNSPELLED, Store

CHECK_TIMEOUT_S = 20.0
REACH_EVERY_S = 10.0
"""How long an answer of the endpoint shows that it can be reached. Stores charge for each request."""
PORTIONS_REMEMBERED_MAX = 1_024
DELETION_WAIT_S = 0.1
"""How long a deletion waits for the others of its batch. Without a fence it must stay close to its comparison."""

_IGNORES_CONDITIONS = (
    'the store does not heed If-Match, so nothing fences: choose another fence (fence = "gcs" for Google Cloud Storage)'
)
_MAY_IGNORE_CONDITIONS = (
    f"as far as a missing key shows, {_IGNORES_CONDITIONS}, or set probe_object = true to try it with an empty object"
)


class S3Handler(BatchHandler):
    """Removes things from the named buckets of one store."""

    scheme: ClassVar[str] = SCHEME

    def __init__(self, name: str, options: S3Options) -> None:
        self._options = options
        self._store_name = options.store or name
        self._stores = stores_of(name, options)
        self._reach_at_s = 0.0
        self._connection = StoreConnection(options)
        self._store = Store(self._connection, options.fence)
        self._probes = Probes(self._connection, self._store, options)
        self._batches = Batches(self._store, self._probes)
        self._locks = Locks(self._store)
        self._looks = Looks(self._store, options)
        self._heeds_conditions: set[str] = set()
        """Buckets that were seen to refuse a deletion whose condition does not hold."""
        self._portions: deque[tuple[str, str]] = deque(maxlen=PORTIONS_REMEMBERED_MAX)
        """Idempotency key and identity of the latest attempts that went on."""

    @override
    def check(self) -> Sequence[str]:
        """Connects, lists, and asks what each bucket can do. Blocks, and must not be called on a loop."""
        return asyncio.run(self._check())

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return locate(parameters, self._options.buckets).target(self._store_name)

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        """An ETag does not fence: the same bytes, written again, have the same one."""
        return self._options.fence in ("version", "gcs") or bool(parameters.get("upload_id"))

    @override
    def watched_files(self) -> Sequence[str]:
        return (self._options.tls_authority,) if self._options.tls_authority else ()

    @override
    def list_stores(self) -> Sequence[interface.Store]:
        return self._stores

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return [
            TemporaryRoot(
                location=BUCKET_SCHEME + bucket, parameters={"bucket": bucket}, prefix="" if each == EVERY_KEY else each
            )
            for bucket, prefixes in self._options.buckets.items()
            for each in prefixes
        ]

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        """A bucket has no id, so this only shows that the endpoint answers."""
        if time.monotonic() >= self._reach_at_s:
            await self._connection.request("head_bucket", self._stores[0].name)  # a refusal is an answer, too
            self._reach_at_s = time.monotonic() + REACH_EVERY_S
        return {}

    @override
    async def start(self) -> None:
        await self._connection.open()

    @override
    async def probe(self) -> None:
        """Raise when the fence does not hold in some bucket, or when no bucket can be used.

        A bucket that is merely missing or denied stops no other: `clean` looks at its fence before it deletes there.
        """
        buckets = self._options.buckets
        errors = await asyncio.gather(*(self._problem_with(name, prefixes[0]) for name, prefixes in buckets.items()))
        for bucket, error in zip(buckets, errors, strict=True):
            if isinstance(error, UnfencedError) or all(errors):
                raise ValueError(f"bucket {bucket}: {error}")

    @override
    async def stop(self) -> None:
        await self._connection.close()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        return await self._observe(parameters, self._looks.first(parameters, Shared()))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        return await self._clean(call, self._looks.second(call.parameters, Shared(), call.identity))

    @override
    async def observe_all(self, parameters: Sequence[Mapping[str, str]], answer: OnAnswer) -> None:
        """The answers come together, so that the batch is still one when it is cleaned."""
        shared = await self._looks.share(parameters, SHARED_WAIT_S, is_first=True)
        looks = (self._looks.first(each, shared) for each in parameters)
        await in_step(looks, lambda at, seen: self._observe(parameters[at], seen), SHARED_WAIT_S, answer)

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        wait_s = min(SHARED_WAIT_S, calls[0].remaining_s() * RESERVE_SHARE)
        shared = await self._looks.share((each.parameters for each in calls), wait_s, is_first=False)

        async def look(call: CleanupCall) -> Contents:
            if not call.may_proceed():
                raise NotStarted(NOT_USED)
            return await self._looks.second(call.parameters, shared, call.identity)

        await in_step(map(look, calls), lambda at, seen: self._clean(calls[at], seen), DELETION_WAIT_S, answer)

    async def _observe(self, parameters: Mapping[str, str], look: Awaitable[Contents]) -> str:
        try:
            listing = await look
        except StoreError as error:
            if error.put_off:
                raise NotYet(str(error), again_in_s=error.again_in_s) from error
            bucket = locate(parameters, self._options.buckets).bucket
            first_prefix = self._options.buckets[bucket][0]
            of_target = error.of_target or (error.denied and await self._problem_with(bucket, first_prefix) is None)
            raise ObservationError(str(error), retryable=error.retryable, of_target=of_target) from error
        await self._locks.raise_if_locked(listing.place, listing.identity)
        if listing.found and listing.is_complete and not listing.uploads and self._store.frees(listing.place.bucket):
            return interface.SizedIdentity(listing.identity, sum(each.size for each in listing.found))
        return listing.identity

    async def _clean(self, call: CleanupCall, look: Awaitable[Contents]) -> CleanupResult:
        try:
            listing = await look
            if listing.identity != call.identity:
                return changed(call.identity, listing.identity).result(untouched=True)
            if listing.found and (unfenced := await self._unfenced(listing.place)) is not None:
                return CleanupResult.failed(unfenced, untouched=True)
        except StoreError as error:
            if error.put_off:
                return CleanupResult.accepted(str(error), again_in_s=error.again_in_s, put_off=True, untouched=True)
            return CleanupResult.failed(
                str(error),
                retryable=error.retryable,
                again_in_s=error.again_in_s,
                of_target=error.of_target,
                untouched=True,
            )
        removal = Removal(self._store, self._batches, self._locks, listing.place, call)
        result = await removal.run(listing, by_version=self._options.fence == "version")
        if listing.place.is_prefix and result.verdict in (Verdict.DONE, Verdict.ALREADY_GONE):
            result = await self._look_again(listing) or result
            if result.verdict is Verdict.FAILED:
                return result  # without a size: the store's answers did not tell what went
        if result.verdict is Verdict.GOES_ON:
            portion = (call.idempotency_key, call.identity)
            if portion in self._portions:  # or attempts would follow each other for ever, without a pause
                return CleanupResult.failed("the store still lists all that it agreed to delete", of_target=True)
            self._portions.append(portion)
        return replace(result, removed_bytes=removal.removed_bytes)

    async def _look_again(self, removed: Contents) -> CleanupResult | None:
        """Fail if a removed thing is still listed, and go on if one has hidden others. The rest was written since."""
        store = self._store
        bucket = removed.place.bucket
        prefix = removed.place.key
        limit = self._options.objects_max
        try:
            left = (await store.below(bucket, prefix, limit, confirm=False))[0] if removed.found else []
            uploads = (await store.uploads_below(bucket, prefix, limit))[0] if removed.uploads else []
        except StoreError as error:
            return CleanupResult.goes_on(f"all that was listed is removed, but a second look failed: {error}")
        before = {*removed.uploads, *(replace(each, is_latest=True) for each in removed.found)}
        stayed = [each.key for each in left if replace(each, is_latest=True) in before]
        if stayed := stayed + [each.key for each in uploads if each in before]:
            others = f" and {len(stayed) - 1} more" if stayed[1:] else ""
            why = f", and its list has {UNSPELLED} in place of a control character" if UNSPELLED in stayed[0] else ""
            problem = f"the store still lists {stayed[0]!r}{others} after it called that deleted or gone{why}"
            return CleanupResult.failed(f"{problem}; remove it with the store's own tools", of_target=True)
        folders = tuple(f"{each.key}/" for each in removed.found)
        if any(each.key.startswith(folders) for each in left):
            return CleanupResult.goes_on("the objects that were removed have hidden others")
        return None

    async def _unfenced(self, place: Place) -> str | None:
        """Return why the chosen fence does not hold in this bucket, or None. Raises `StoreError`."""
        store = self._store
        bucket = place.bucket
        match self._options.fence:
            case "version" if not await store.has_versions(bucket):
                return f"{bucket} does not keep versions, so nothing fences: enable versioning, or choose another fence"
            case "etag" if bucket not in self._heeds_conditions:
                if not await self._probes.heeds_conditions(bucket, place.parent):
                    return _IGNORES_CONDITIONS if self._options.probe_object else _MAY_IGNORE_CONDITIONS
                self._heeds_conditions.add(bucket)
        return None

    async def _check(self) -> list[str]:
        problems: list[str] = []
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await self.start()
                for bucket, prefixes in self._options.buckets.items():
                    for prefix in prefixes:
                        problem = await self._problem_with(bucket, prefix)
                        problems += [f"{bucket}/{prefix}: {problem}"] if problem is not None else []
        except StoreError as error:
            problems.append(str(error))
        except TimeoutError:
            problems.append(f"the store did not answer in {CHECK_TIMEOUT_S:g} s; see that it can be reached")
        finally:
            await self.stop()
        return problems

    async def _problem_with(self, bucket: str, allowed: str) -> StoreError | None:
        """What keeps the handler from cleaning below one of the operator's prefixes."""
        store = self._store
        prefix = "" if allowed == EVERY_KEY else allowed
        try:
            list_keys = store.versions if self._options.fence == "version" else store.objects
            await list_keys(bucket, prefix, 1)
            if self._options.uploads:
                await store.uploads(bucket, prefix, 1)
            unfenced = await self._unfenced(Place(bucket, f"{prefix}x"))
        except StoreError as error:
            return error
        return None if unfenced is None else UnfencedError(unfenced)
