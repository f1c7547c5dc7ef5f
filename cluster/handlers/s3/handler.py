"""The `s3` handler. An attempt requests the deletion only of objects that were observed before its claim.

The operator's `fence` option chooses how a late deletion is kept from removing a newer object (I1, I5):

- `version`: objects are deleted by version id. A later write gets a different id, whatever its content. Only the id
  `null` is reused, so an identity that includes such a version is marked as unfenced.
- `gcs`: an object is deleted only if it still has the observed Google generation. Each write gets a new generation.
- `etag`: an object is deleted only if it still has the observed ETag. Rewriting the same bytes gives the same ETag.
- `none`: an object that is re-created between the comparison and the deletion is lost.

Unfinished uploads are always fenced, because they are aborted by id, and ids are never reused. An erasure deletes all
versions by id, whatever the fence: see `erasure`. In a place whose files rows hold, nothing else deletes a version, so
`version` works like `etag` there (I19).

Invariants:

- Everything whose deletion is requested is part of the identity that the claim committed, except for a probe's key.
- An empty listing does not prove that nothing exists (I13). A key is also requested directly, and a prefix is listed
  again after its deletions. An object that is still listed then counts as not deleted, whatever the store responded.
- One attempt removes at most `objects_max` objects and `objects_max` uploads. With versions, the limit is at least two.

This module does not use botocore directly.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar, override

import structlog

from garbagetruck.base.object_stores import S3
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import build_identity_changed_error, interface
from garbagetruck.cluster.handlers.buckets import list_roots, to_key_prefix, wait_for_undo
from garbagetruck.cluster.handlers.examining import ExaminingHandler, Findings
from garbagetruck.cluster.handlers.groups import (
    NOT_USED,
    GroupHandler,
    NotStarted,
    OnAnswer,
    clean_if_permitted,
    open_call_task_group,
    run_in_two_phases,
)
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    NotYet,
    ObservationError,
    Verdict,
)
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.references import NotBroughtBackError, PlaceCall
from garbagetruck.cluster.handlers.s3.connection import StoreConnection
from garbagetruck.cluster.handlers.s3.environment import Bundle, find_ignored_variables
from garbagetruck.cluster.handlers.s3.erasure import Deleter, Eraser
from garbagetruck.cluster.handlers.s3.errors import CHOOSE_FENCE, StoreError, UnfencedError
from garbagetruck.cluster.handlers.s3.looks import Prefetched
from garbagetruck.cluster.handlers.s3.options import (
    SCHEME,
    Place,
    S3Options,
    describe_stores,
    parse_location,
)
from garbagetruck.cluster.handlers.s3.place_client import open_place
from garbagetruck.cluster.handlers.s3.remains import Remains
from garbagetruck.cluster.handlers.s3.removal import RESERVE_SHARE, Contents, Removal, fail_if_still_listed
from garbagetruck.cluster.handlers.s3.rights_check import RightsCheck
from garbagetruck.cluster.handlers.s3.store import SHARED_WAIT_S, ObjectVersion, Store, Upload
from garbagetruck.cluster.handlers.s3.undo import Undo
lazy from garbagetruck.survey.places.interface import PlaceStore

_log = structlog.get_logger(__name__)

CHECK_TIMEOUT_S = 20.0
REACH_EVERY_S = 10.0
"""How long a successful reachability check of the endpoint is cached. Stores charge for each request."""
PARTIAL_ATTEMPTS_REMEMBERED_MAX = 1_024
DELETION_WAIT_S = 0.1
"""How long a deletion waits for the other cleanups of its group, so that they can share a request.

The wait is short, because an unconditional deletion must follow soon after the check that the object is unchanged.
"""

_IGNORES_CONDITIONS = f"the store ignores If-Match, so a late delete could remove a newer object; {CHOOSE_FENCE}"
_MAY_IGNORE_CONDITIONS = (
    f"a test with a missing key suggests that {_IGNORES_CONDITIONS}. That test can be wrong; to repeat it with an"
    " empty object, set probe_object = true"
)


class S3Handler(GroupHandler, InspectingHandler, ExaminingHandler):
    """A cleanup handler that deletes objects and unfinished uploads from the configured buckets of one S3 store."""

    scheme: ClassVar[str] = SCHEME

    def __init__(self, name: str, options: S3Options, bundle: Bundle | None = None) -> None:
        self._name = name
        self._options = options
        self._bundle = bundle
        self._store_name = options.store or name
        self._stores = describe_stores(name, options)
        self._next_reachability_check_s = 0.0
        self._connection = StoreConnection(options, bundle)
        self._store = Store(self._connection, options.fence)
        ordinary = Deleter.build(self._connection, self._store, options)
        self._probes = ordinary.probes
        self._ordinary = ordinary
        self._hiding = Deleter.build(self._connection, Store(self._connection, "etag"), options)
        """What deletes in a place if the fence is `version`."""
        self._undo = Undo(self._connection, options)
        self._looks = ordinary.looks
        self._eraser = Eraser(self._connection, options, ordinary, self._find_fence_problem)
        self._remains = Remains(self._store, options.fence)
        self._buckets_enforcing_if_match: set[str] = set()
        """The buckets that are known to reject a deletion whose `If-Match` condition fails."""
        self._partial_attempts: deque[tuple[str, str]] = deque(maxlen=PARTIAL_ATTEMPTS_REMEMBERED_MAX)
        """The idempotency key and target identity of recent attempts that deleted only a part of their target.

        If the same pair comes up again, the cleanup is making no progress.
        """

    @override
    def examine(self) -> Findings:
        """Connect to the store, and test each configured bucket and prefix, and the account's permissions there.

        This blocks, and must not be called from an event loop.
        """
        return asyncio.run(self._examine())

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return parse_location(parameters, self._options.buckets).target(self._store_name)

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        """Return True if a delayed deletion cannot remove an object that was re-created in the meantime.

        An ETag does not guarantee this, because an object that is rewritten with the same bytes has the same ETag.
        An erasure may be fenced all the same, which its `Observation` tells.
        """
        deletes_by_id = self._options.fence in ("version", "gcs")
        return deletes_by_id or bool(parameters.get("upload_id"))

    @override
    def watched_files(self) -> Sequence[str]:
        authorities = self._bundle.path if self._bundle else self._options.tls_authority
        return (authorities,) if authorities else ()

    @override
    def list_stores(self) -> Sequence[interface.Store]:
        return self._stores

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return list_roots(S3, self._options.buckets)

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        """Check that the endpoint is reachable. Return no store ids, because buckets have none."""
        if time.monotonic() >= self._next_reachability_check_s:
            # Even an error status proves that the endpoint is reachable.
            await self._connection.request("head_bucket", self._stores[0].name)
            self._next_reachability_check_s = time.monotonic() + REACH_EVERY_S
        return {}

    @override
    async def start(self) -> None:
        await self._connection.open()
        for warning in self._list_environment_warnings():
            _log.warning("s3_setting_ignored", handler=self._name, warning=warning)

    @override
    async def probe(self) -> None:
        """Raise `ValueError` if a bucket does not support the configured `fence` option, or if no bucket is usable.

        One missing or forbidden bucket does not disable the others. It is safe to leave that bucket untested, because
        `clean` checks that a bucket supports the option before it deletes there.
        """
        buckets = self._options.buckets
        errors = await asyncio.gather(
            *(self._find_prefix_problem(name, prefixes[0]) for name, prefixes in buckets.items())
        )
        for bucket, error in zip(buckets, errors, strict=True):
            if isinstance(error, UnfencedError) or all(errors):
                raise ValueError(f"bucket {bucket}: {error}")

    @override
    async def stop(self) -> None:
        await self._connection.close()

    @override
    async def inspect_target(self, call: ObserveCall) -> Observation:
        if call.is_final:
            return await self._observe_erasure(call)
        if self._spares_versions(call):
            listing = self._hiding.looks.list_before_claim(call.parameters, Prefetched())
            return await self._observe(call.parameters, _mark_unfenced(listing))
        return await self._observe(call.parameters, self._looks.list_before_claim(call.parameters, Prefetched()))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        if call.is_final:
            return await self._erase(call)
        if self._spares_versions(call):
            listing = self._hiding.looks.list_before_deletion(call.parameters, Prefetched(), call.identity)
            return await self._clean(call, _mark_unfenced(listing))
        return await self._clean(call, self._looks.list_before_deletion(call.parameters, Prefetched(), call.identity))

    @override
    async def observe_all(self, calls: Sequence[ObserveCall], answer: OnAnswer) -> None:
        ordinary = []
        async with open_call_task_group(answer) as start:
            for position, call in enumerate(calls):
                if call.is_final or self._spares_versions(call):
                    start(position, partial(self.inspect_target, call))
                else:
                    ordinary.append(position)
            if ordinary:
                await self._observe_together([calls[at].parameters for at in ordinary], _renumber(answer, ordinary))

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        ordinary = []
        async with open_call_task_group(answer) as start:
            for position, call in enumerate(calls):
                if call.is_final or self._spares_versions(call):
                    start(position, partial(clean_if_permitted, self, call))
                else:
                    ordinary.append(position)
            if ordinary:
                await self._clean_together([calls[at] for at in ordinary], _renumber(answer, ordinary))

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Return what an erasure of this target would find: see `TraceFinder`."""
        del namespace  # a bucket has no trash, and its objects do not tell their namespace
        try:
            return await self._eraser.find_traces(parse_location(parameters, self._options.buckets))
        except StoreError as error:
            raise ObservationError(str(error), retryable=error.retryable, of_target=error.of_target) from error

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:
        """Return what the bucket has below a prefix: see `TraceFinder`."""
        del namespace
        try:
            return await self._eraser.list_traces(parse_location(parameters, self._options.buckets), limit)
        except StoreError as error:
            raise ObservationError(str(error), retryable=error.retryable, of_target=error.of_target) from error

    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        """See `HoldsPlaces`."""
        return partial(open_place, self._options, self._bundle, root["bucket"], folder)

    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool:
        """See `HoldsPlaces`. The handle is a version id."""
        try:
            return await self._undo.bring_back(parse_location(parameters, self._options.buckets), handle, may_proceed)
        except StoreError as error:
            raise NotBroughtBackError(str(error)) from error

    def _spares_versions(self, call: ObserveCall | CleanupCall) -> bool:
        """Return True if the fence would destroy versions in a place."""
        is_in_place = isinstance(call, (ObserveCall, PlaceCall)) and call.is_in_place
        return is_in_place and self._options.fence == "version"

    def _choose_deleter(self, listing: Contents) -> Deleter:
        return self._hiding if listing.is_unfenced else self._ordinary

    async def _observe_erasure(self, call: ObserveCall) -> Observation:
        try:
            return await self._eraser.observe(parse_location(call.parameters, self._options.buckets), call.has_existed)
        except StoreError as error:
            raise await self._explain_failed_observation(call.parameters, error) from error

    async def _erase(self, call: CleanupCall) -> CleanupResult:
        place = parse_location(call.parameters, self._options.buckets)
        try:
            result = await self._eraser.clean(place, call)
        except StoreError as error:
            return error.to_untouched_result()
        if result.verdict is Verdict.ALREADY_GONE and not result.error:
            return replace(result, error=await self._remains.describe(place, call, was_absent=True, has_hidden=False))
        return self._fail_without_progress(call, result) or result

    async def _observe_together(self, parameters: Sequence[Mapping[str, str]], answer: OnAnswer) -> None:
        """Observe a group of targets with shared listings, and pass each result to `answer`.

        The results are delivered together, so that the cleanups stay in one group for their deletions.
        """
        shared = await self._looks.prefetch_group(parameters, SHARED_WAIT_S, is_first=True)
        listings = (self._looks.list_before_claim(each, shared) for each in parameters)
        await run_in_two_phases(listings, lambda at, seen: self._observe(parameters[at], seen), SHARED_WAIT_S, answer)

    async def _clean_together(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        wait_s = min(SHARED_WAIT_S, calls[0].remaining_s() * RESERVE_SHARE)
        shared = await self._looks.prefetch_group((each.parameters for each in calls), wait_s, is_first=False)

        async def list_before_deleting(call: CleanupCall) -> Contents:
            if not call.may_proceed():
                raise NotStarted(NOT_USED)
            return await self._looks.list_before_deletion(call.parameters, shared, call.identity)

        await run_in_two_phases(
            map(list_before_deleting, calls), lambda at, seen: self._clean(calls[at], seen), DELETION_WAIT_S, answer
        )

    async def _observe(self, parameters: Mapping[str, str], pending_listing: Awaitable[Contents]) -> Observation:
        """Wait for the listing of a target, and return the target's identity, with its size if that is known.

        Raise `NotYet` if the store is throttling or the objects are locked, and `ObservationError` if the listing
        fails.
        """
        try:
            listing = await pending_listing
        except StoreError as error:
            raise await self._explain_failed_observation(parameters, error) from error
        deleter = self._choose_deleter(listing)
        await deleter.locks.raise_if_locked(listing.place, listing.identity)
        is_size_known = listing.found and listing.is_complete and not listing.uploads
        if is_size_known and deleter.store.deletion_frees_space(listing.place.bucket):
            return Observation(listing.identity, sum(each.size for each in listing.found), sighted=listing.sighted)
        # A cleanup deletes only what this listing has, so after an empty one no request can arrive late.
        return Observation(listing.identity, is_fenced=listing.identity == ABSENT, sighted=listing.sighted)

    async def _explain_failed_observation(
        self, parameters: Mapping[str, str], error: StoreError
    ) -> NotYet | ObservationError:
        if error.denied and not (error.of_target or error.put_off):
            # If the bucket is usable in general, the denial concerns only this target.
            bucket = parse_location(parameters, self._options.buckets).bucket
            is_usable = await self._find_prefix_problem(bucket, self._options.buckets[bucket][0]) is None
            error = replace(error, of_target=is_usable)
        return error.to_observation_failure()

    async def _clean(self, call: CleanupCall, pending_listing: Awaitable[Contents]) -> CleanupResult:
        """Wait for a fresh listing of the target, and delete its contents if they are unchanged since the claim."""
        try:
            listing = await pending_listing
            if listing.identity != call.identity:
                return build_identity_changed_error(call.identity, listing.identity).result(untouched=True)
            if listing.found and (refusal := await self._refuse_unsafe_deletion(call, listing)) is not None:
                return refusal
        except StoreError as error:
            return error.to_untouched_result()
        deleter = self._choose_deleter(listing)
        removal = Removal(deleter.store, deleter.batch_requests, deleter.locks, listing.place, call)
        result = await removal.run(listing, by_version=deleter.fence == "version")
        if listing.place.is_prefix and result.verdict in (Verdict.DONE, Verdict.ALREADY_GONE):
            result = await self._verify_prefix_deleted(listing) or result
            if result.verdict is Verdict.FAILED:
                return result  # no freed size is reported, because objects that the store "deleted" are still listed
        if (failure := self._fail_without_progress(call, result)) is not None:
            return failure
        if result.verdict in (Verdict.DONE, Verdict.ALREADY_GONE):
            was_absent = result.verdict is Verdict.ALREADY_GONE
            note = await self._remains.describe(
                listing.place, call, was_absent=was_absent, has_hidden=removal.has_hidden
            )
            result = replace(result, error=note)
        return replace(result, removed_bytes=removal.removed_bytes)

    async def _refuse_unsafe_deletion(self, call: CleanupCall, listing: Contents) -> CleanupResult | None:
        """Return a result if the deletion would lack its undo or its fence. Raise `StoreError`."""
        place = listing.place
        needs_undo = isinstance(call, PlaceCall) and call.needs_undo
        if needs_undo and (no_undo := await self._undo.find_problem(place.bucket, place.key)):
            return wait_for_undo(no_undo)
        no_fence = None if listing.is_unfenced else await self._find_fence_problem(place)
        return None if no_fence is None else CleanupResult.failed(no_fence, untouched=True)

    def _fail_without_progress(self, call: CleanupCall, result: CleanupResult) -> CleanupResult | None:
        """Return a failure if a cleanup goes on although its previous attempt saw the same objects.

        The cleanup would otherwise repeat forever, at once.
        """
        if result.verdict is not Verdict.GOES_ON:
            return None
        progress_key = (call.idempotency_key, call.identity)
        if progress_key in self._partial_attempts:
            problem = "the store confirmed the previous attempt's deletions, but still lists the same objects"
            return CleanupResult.failed(problem, of_target=True)
        self._partial_attempts.append(progress_key)
        return None

    async def _verify_prefix_deleted(self, removed: Contents) -> CleanupResult | None:
        """List a prefix again after deleting its objects. Return None if the cleanup is complete, or else a new result.

        The attempt fails if a deleted object or upload is still listed. Another attempt is requested if the listing
        fails, or reveals objects that the store had hidden behind a deleted object. Any other objects were written
        after the claim, and are left alone.
        """
        store = self._store
        bucket = removed.place.bucket
        prefix = removed.place.key
        limit = self._options.objects_max
        left: list[ObjectVersion] = []
        uploads: list[Upload] = []
        try:
            if removed.found:
                left, _ = await store.find_under_prefix(bucket, prefix, limit, confirm=False)
            if removed.uploads:
                uploads, _ = await store.find_uploads_under_prefix(bucket, prefix, limit)
        except StoreError as error:
            return CleanupResult.goes_on(
                f"the listed objects were deleted, but listing the prefix again failed: {error}"
            )
        if (failure := fail_if_still_listed(removed, left, uploads)) is not None:
            return failure
        folders = tuple(f"{each.key}/" for each in removed.found)
        if any(each.key.startswith(folders) for each in left):
            return CleanupResult.goes_on("the deletions revealed more objects, which the store had not listed before")
        return None

    async def _find_fence_problem(self, place: Place) -> str | None:
        """Return a message if the bucket does not support the configured `fence` option, and None if it does.

        Raise `StoreError` if a request fails.
        """
        store = self._store
        bucket = place.bucket
        match self._options.fence:
            case "version" if not await store.is_versioning_enabled(bucket):
                problem = f"{bucket} does not keep versions, so a late delete could remove a newer object"
                return f"{problem}; enable versioning, or {CHOOSE_FENCE}"
            case "etag" if bucket not in self._buckets_enforcing_if_match:
                if not await self._probes.enforces_if_match(bucket, place.parent):
                    return _IGNORES_CONDITIONS if self._options.probe_object else _MAY_IGNORE_CONDITIONS
                self._buckets_enforcing_if_match.add(bucket)
        return None

    def _list_environment_warnings(self) -> list[str]:
        """Return the warnings about settings of AWS's tools that have no effect here. The connection must be open."""
        return [*filter(None, [self._connection.bundle_problem]), *find_ignored_variables(self._options)]

    async def _examine(self) -> Findings:
        rights = RightsCheck(self._connection, self._store, self._probes, self._options)
        problems: list[str] = []
        warnings: list[str] = []
        errors: dict[tuple[str, str], StoreError | None] = {}
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await self._connection.open()
                warnings = self._list_environment_warnings()
                for bucket, prefixes in self._options.buckets.items():
                    for prefix in prefixes:
                        error = await self._find_listing_error(bucket, prefix)
                        if error is None and await rights.may_test_fence(bucket, prefix):
                            error = await self._find_fence_error(bucket, prefix)
                        if error is not None:
                            problems.append(f"{bucket}/{prefix}: {error}")
                        errors[bucket, prefix] = error
            await rights.examine(errors)
        except StoreError as error:
            problems.append(str(error))
        except TimeoutError:
            problems.append(f"the store did not answer in {CHECK_TIMEOUT_S:g} s; check that it is reachable")
        finally:
            await self.stop()
        return Findings(problems=problems, warnings=[*warnings, *rights.warnings], notes=rights.notes)

    async def _find_prefix_problem(self, bucket: str, allowed: str) -> StoreError | None:
        """Return the error that prevents cleanups under one of the configured prefixes, or None if there is none."""
        return await self._find_listing_error(bucket, allowed) or await self._find_fence_error(bucket, allowed)

    async def _find_listing_error(self, bucket: str, allowed: str) -> StoreError | None:
        store = self._store
        prefix = to_key_prefix(allowed)
        list_keys = store.list_versions if self._options.fence == "version" else store.list_objects
        try:
            await list_keys(bucket, prefix, 1)
            if self._options.uploads:
                await store.list_uploads(bucket, prefix, 1)
        except StoreError as error:
            return error
        return None

    async def _find_fence_error(self, bucket: str, allowed: str) -> StoreError | None:
        try:
            unfenced = await self._find_fence_problem(Place(bucket, f"{to_key_prefix(allowed)}x"))
        except StoreError as error:
            return error
        return None if unfenced is None else UnfencedError(unfenced)


async def _mark_unfenced(pending_listing: Awaitable[Contents]) -> Contents:
    return replace(await pending_listing, is_unfenced=True)


def _renumber(answer: OnAnswer, positions: Sequence[int]) -> OnAnswer:
    """Return the callback for a part of a group, whose items have these positions in the whole group."""
    return lambda at, result, error: answer(positions[at], result, error)
