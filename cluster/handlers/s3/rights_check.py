"""Finds out for `config check` which permissions an account lacks, by sending a harmless request for each.

Invariants:

- The bucket stays as it is. A deletion names only the reserved key of the probes, and is sent only in a form that makes
  no delete marker. A write has a wrong checksum, and goes only to a store that is known to refuse that.
- A permission is called missing only if the store has denied a request for it. If the answer proves nothing, a note
  says so (I17).
- Nothing here is a problem that fails the check, because the account may be meant to do only a part of the work.
"""

import asyncio
import enum
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus

from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.buckets import to_key_prefix
from garbagetruck.cluster.handlers.s3.connection import StoreConnection
from garbagetruck.cluster.handlers.s3.errors import ChangedError, GoneError, StoreError, UnfencedError
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.s3.probes import NO_ETAG, Probes, make_probe_key
from garbagetruck.cluster.handlers.s3.rights import Right
from garbagetruck.cluster.handlers.s3.store import NULL_VERSION, ObjectVersion, Store
from garbagetruck.cluster.handlers.s3.undo import Undo
from garbagetruck.survey.places.interface import MARK, RECORD

TRIALS_S_MAX = 5.0
"""How long all tests of one handler may take. `config check` fails if its handlers together take too long."""

_NO_UPLOAD = {"uploadId": "garbagetruck-probe"}
_WRONG_CHECKSUM = {"Content-MD5": "AAAAAAAAAAAAAAAAAAAAAA=="}
_DELETING = (Right.DELETE, Right.DELETE_VERSION)
_NOTHING_GOES = "nothing is deleted there"
_UNFINISHED = "cannot tell whether the account has every right"
_CLEANUPS_FAIL = "cleanups and `erase` will fail"
_ERASE_FAILS = "`erase` will fail"
_GOOGLE_SCOPES = ", and check that the machine's access scopes allow writing to Cloud Storage"


class _Reply(enum.Enum):
    """What the store's answer shows about the permission for a request."""

    ALLOWED = enum.auto()
    DENIED = enum.auto()
    UNSUPPORTED = enum.auto()
    """The store has no such request, so no permission is needed for it."""
    UNCLEAR = enum.auto()


@dataclass(frozen=True, slots=True)
class _Trial:
    """The outcome of testing one permission."""

    right: Right
    reply: _Reply
    consequence: str
    """What happens without the permission."""
    is_needed: bool = True
    """False if all cleanups and erasures succeed without it."""


def _pick_worst(replies: list[_Reply]) -> _Reply:
    return next((each for each in replies if each is not _Reply.ALLOWED), _Reply.ALLOWED)


class RightsCheck:
    """Tests the permissions of one handler's account, and collects the sentences for `config check`."""

    def __init__(self, connection: StoreConnection, store: Store, probes: Probes, options: S3Options) -> None:
        self._connection = connection
        self._store = store
        self._probes = probes
        self._options = options
        self.warnings: list[str] = []
        self.notes: list[str] = []

    async def may_test_fence(self, bucket: str, allowed: str) -> bool:
        """Return False, and warn, if the test of the fence would leave a delete marker. Call this after a listing.

        Only AWS answers that test with a marker, and is known to obey `If-Match`.
        """
        if self._options.fence != "etag" or not self._store.is_amazon:
            return True
        _, has_versions = await self._ask_versioning(bucket)
        key = make_probe_key(to_key_prefix(allowed))
        if has_versions is False or await self._ask_to_delete_version(bucket, key) is _Reply.ALLOWED:
            return True
        self.warnings.append(
            f"{bucket}/{allowed}: cannot tell whether the fence works, because its test may leave a delete marker;"
            f" allow {self._spell(Right.DELETE_VERSION)}"
        )
        return False

    async def examine(self, problems: Mapping[tuple[str, str], StoreError | None]) -> None:
        """Test the permissions in each (bucket, configured prefix), for which the check may report a problem, too."""
        try:
            async with asyncio.timeout(TRIALS_S_MAX):
                for (bucket, allowed), problem in problems.items():
                    await self._examine_prefix(bucket, allowed, problem)
        except TimeoutError:
            self.warnings.append(f"{_UNFINISHED}, because the tests took over {TRIALS_S_MAX:g} s")
        except LookupError, ValueError:
            self.warnings.append(f"{_UNFINISHED}, because one of the store's answers is malformed")

    async def examine_place(self, bucket: str, prefix: str, folders: Sequence[str], *, needs_undo: bool) -> None:
        """Test the permissions that a place needs. A policy may give its prefix, or each of its folders, fewer."""
        key = make_probe_key(prefix)
        listing, _ = await self._ask_to_list(bucket, prefix)
        status, has_versions = await self._ask_versioning(bucket)
        may_have_markers = has_versions is not False and not self._is_google
        deletion = await self._ask_to_delete_without_marker(bucket, key, has_versions=may_have_markers)
        trials = [
            _Trial(Right.LIST, listing, _NOTHING_GOES),
            _Trial(Right.READ_VERSIONING, status, _NOTHING_GOES),
            _Trial(Right.DELETE, deletion, _NOTHING_GOES),
            *await self._try_own_files(bucket, prefix),
        ]
        if may_have_markers:
            no_undo = f"no deleted file could come back, and {_NOTHING_GOES}" if needs_undo else _NOTHING_GOES
            versions = await self._ask(self._store.list_versions(bucket, key, 1))
            trials.append(_Trial(Right.LIST_VERSIONS, versions, no_undo))
            if not (self._store.is_minio and deletion is _Reply.DENIED):
                trials.append(_Trial(Right.DELETE_VERSION, await self._ask_to_delete_version(bucket, key), no_undo))
        self._report_trials(f"{bucket}/{prefix}", trials)
        if not any(each.reply is _Reply.DENIED and each.right in _DELETING for each in trials):
            unclear = {each.right for each in trials if each.reply is _Reply.UNCLEAR}
            tries = (self._try_folder(bucket, each, has_versions=may_have_markers) for each in folders)
            for folder, tried in zip(folders, await asyncio.gather(*tries), strict=True):
                news = [each for each in tried if each.reply is _Reply.DENIED or each.right not in unclear]
                self._report_trials(f"{bucket}/{folder}", news)
        undo = Undo(self._connection, self._options)
        if needs_undo and status is not _Reply.DENIED and (problem := await undo.find_problem(bucket, prefix)):
            self.warnings.append(f"{problem}, or declare `irreversible = true`")

    async def _try_folder(self, bucket: str, folder: str, *, has_versions: bool) -> list[_Trial]:
        key = make_probe_key(folder)
        deletion = await self._ask_to_delete_without_marker(bucket, key, has_versions=has_versions)
        trials = [_Trial(Right.DELETE, deletion, _NOTHING_GOES)]
        if has_versions and deletion is not _Reply.DENIED:
            of_version = await self._ask_to_delete_version(bucket, key)
            trials.append(_Trial(Right.DELETE_VERSION, of_version, "no deleted file could come back there"))
        return trials

    async def _try_own_files(self, bucket: str, prefix: str) -> list[_Trial]:
        """Test the rights to the place's mark and record. Call this after a listing, which shows the store's kind."""
        keys = [prefix + MARK, prefix + RECORD]
        reading = _pick_worst([await self._ask_to_read(bucket, key) for key in keys])
        # Other stores call themselves Amazon, too. If one of them ignores the checksum, it must not replace the record.
        written = keys if self._store.is_minio else [make_probe_key(prefix)]
        writing = _pick_worst([await self._ask_to_write(bucket, key) for key in written])
        own_files = f"{prefix}{RESERVED_PREFIX}*"
        return [
            _Trial(Right.READ, reading, f"surveys cannot read {own_files}, and {_NOTHING_GOES}"),
            _Trial(Right.WRITE, writing, f"surveys cannot write {own_files}, and {_NOTHING_GOES}"),
        ]

    async def _ask_to_read(self, bucket: str, key: str) -> _Reply:
        """Only MinIO answers for a missing key by the right to read. The others do so by the right to list."""
        status = (await self._connection.request("head_object", bucket, key)).status
        if status == HTTPStatus.NOT_FOUND:
            return self._interpret_absence()
        if status == HTTPStatus.FORBIDDEN and self._store.is_minio:
            return _Reply.DENIED
        return _Reply.ALLOWED if status == HTTPStatus.OK else _Reply.UNCLEAR

    async def _ask_to_write(self, bucket: str, key: str) -> _Reply:
        if not (self._store.is_minio or self._store.is_amazon):  # it may ignore the checksum
            return _Reply.UNCLEAR
        try:
            await self._connection.request("put_object", bucket, key, _WRONG_CHECKSUM, body=b"?")
        except StoreError as error:
            return _Reply.ALLOWED if "BadDigest" in error.error else self._interpret(error)
        return _Reply.ALLOWED

    async def _examine_prefix(self, bucket: str, allowed: str, problem: StoreError | None) -> None:
        place = f"{bucket}/{allowed}"
        if problem is not None and not (problem.needed_right or isinstance(problem, UnfencedError)):
            self.notes.append(f"{place}: cannot tell which rights the account has, until the error there is mended")
            return
        trials = await self._run_trials(bucket, to_key_prefix(allowed))
        self._report_trials(place, trials, reported=problem.needed_right if problem else "")
        if self._store.is_minio:
            self._note_rights_that_minio_ignores(trials)

    def _report_trials(self, place: str, trials: list[_Trial], reported: str = "") -> None:
        """`reported` is a permission that an error has already named."""
        for each in trials:
            if each.reply is _Reply.DENIED and self._spell(each.right) != reported:
                self._report_missing(place, each)
        if unclear := [self._spell(each.right) for each in trials if each.reply is _Reply.UNCLEAR]:
            reason = "no request that changes nothing has shown it"
            self.notes.append(f"{place}: cannot tell whether the account has {' and '.join(unclear)}: {reason}")

    def _report_missing(self, place: str, trial: _Trial) -> None:
        remedy = "allow it"
        if self._options.ambient_credentials == "google" and trial.right is Right.DELETE:
            remedy += _GOOGLE_SCOPES
        sentences = self.warnings if trial.is_needed else self.notes
        sentences.append(f"{place}: the account lacks {self._spell(trial.right)}, so {trial.consequence}; {remedy}")

    def _note_rights_that_minio_ignores(self, trials: list[_Trial]) -> None:
        """MinIO lets the rights to objects stand for those to versions, unless a policy denies these explicitly."""
        denied = {each.right for each in trials if each.reply is _Reply.DENIED}
        names = [self._spell(each) for each in (Right.LIST_VERSIONS, Right.DELETE_VERSION) if each not in denied]
        note = f"cannot tell whether the account has {' and '.join(names)}, which MinIO does not ask for"
        if names and note not in self.notes:
            self.notes.append(note)

    async def _run_trials(self, bucket: str, prefix: str) -> list[_Trial]:
        listing, listed = await self._ask_to_list(bucket, prefix)
        if self._options.fence == "version":
            trials = [_Trial(Right.LIST, listing, "`scan --bucket` will fail with this account", is_needed=False)]
        else:
            trials = [_Trial(Right.LIST, listing, _CLEANUPS_FAIL)]
        trials += await self._try_uploads(bucket, prefix)
        if self._is_google:
            deletion = await self._ask_to_delete(bucket, make_probe_key(prefix), {})
            trials.append(_Trial(Right.DELETE, deletion, _CLEANUPS_FAIL))
        else:
            trials += await self._try_versions_and_deletions(bucket, prefix)
        trials.append(await self._try_reading(bucket, listed[0].key if listed else make_probe_key(prefix)))
        return trials

    async def _try_uploads(self, bucket: str, prefix: str) -> list[_Trial]:
        failure = _CLEANUPS_FAIL if self._options.uploads else _ERASE_FAILS
        listing = await self._ask(self._store.list_uploads(bucket, prefix, 1))
        if listing is _Reply.UNSUPPORTED:
            return []
        key = make_probe_key(prefix)
        abort = await self._ask(self._connection.request("abort_multipart_upload", bucket, key, _NO_UPLOAD))
        parts = await self._ask(self._connection.request("list_parts", bucket, key, _NO_UPLOAD))
        return [
            _Trial(Right.LIST_UPLOADS, listing, failure),
            _Trial(Right.ABORT_UPLOAD, abort, f"{failure} where an upload is unfinished"),
            _Trial(Right.LIST_PARTS, parts, "cleanups with `upload_id` will fail"),
        ]

    async def _try_versions_and_deletions(self, bucket: str, prefix: str) -> list[_Trial]:
        key = make_probe_key(prefix)
        by_version = self._options.fence == "version"
        failure = _CLEANUPS_FAIL if by_version else _ERASE_FAILS
        status, has_versions = await self._ask_versioning(bucket)
        consequence = failure if by_version else "`erase` needs the rights to versions, even if the bucket has none"
        trials = [_Trial(Right.READ_VERSIONING, status, consequence, is_needed=by_version)]
        if has_versions is not False:
            listing = await self._ask(self._store.list_versions(bucket, prefix, 1))
            has_versions = listing is not _Reply.UNSUPPORTED
            trials.append(_Trial(Right.LIST_VERSIONS, listing, failure))
        deletion = _Reply.UNSUPPORTED
        if not by_version or self._store.is_minio:
            deletion = await self._ask_to_delete_without_marker(bucket, key, has_versions=has_versions)
            trials.append(_Trial(Right.DELETE, deletion, _CLEANUPS_FAIL))
        is_denial_certain = self._store.is_minio and deletion is _Reply.DENIED
        if has_versions and not is_denial_certain:
            trials.append(_Trial(Right.DELETE_VERSION, await self._ask_to_delete_version(bucket, key), failure))
        return trials

    async def _try_reading(self, bucket: str, key: str) -> _Trial:
        """Ask for an object's metadata. If the object is missing, most stores answer by the right to list."""
        try:
            status = (await self._connection.request("head_object", bucket, key)).status
        except StoreError:
            status = HTTPStatus.INTERNAL_SERVER_ERROR
        is_answer_telling = self._store.is_minio or not key.endswith(make_probe_key(""))
        reply = _Reply.UNCLEAR
        if is_answer_telling and status == HTTPStatus.FORBIDDEN:
            reply = _Reply.DENIED
        elif is_answer_telling and status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
            reply = _Reply.ALLOWED
        if self._options.fence == "etag" and self._store.is_amazon:
            return _Trial(Right.READ, reply, _CLEANUPS_FAIL)
        if self._store.is_minio:
            return _Trial(Right.READ, reply, "`erase` may be unable to show that a key is gone")
        return _Trial(Right.READ, reply, "cleanups send more list requests", is_needed=False)

    async def _ask_to_list(self, bucket: str, prefix: str) -> tuple[_Reply, list[ObjectVersion]]:
        try:
            listed, _ = await self._store.list_objects(bucket, prefix, 1)
        except StoreError as error:
            return self._interpret(error), []
        return _Reply.ALLOWED, listed

    async def _ask_versioning(self, bucket: str) -> tuple[_Reply, bool | None]:
        """Also return whether the bucket has ever had versioning, or None if the store does not say."""
        try:
            return _Reply.ALLOWED, bool(await self._store.get_versioning_status(bucket))
        except StoreError as error:
            return self._interpret(error), None

    async def _ask_to_delete_without_marker(self, bucket: str, key: str, *, has_versions: bool) -> _Reply:
        if not has_versions or self._store.is_minio:  # MinIO makes no marker for a missing key
            return await self._ask_to_delete(bucket, key, {})
        if not self._store.is_amazon:  # it may ignore a condition
            return _Reply.UNCLEAR
        try:
            await self._probes.delete_reserved_key(bucket, key, {"If-Match": NO_ETAG})
        except StoreError as error:
            # A condition needs the right to read, too. AWS's message says which right is missing.
            is_other_denial = error.denied and self._spell(Right.DELETE) not in error.error
            return _Reply.UNCLEAR if is_other_denial else self._interpret(error)
        return _Reply.UNCLEAR

    async def _ask_to_delete_version(self, bucket: str, key: str) -> _Reply:
        return await self._ask_to_delete(bucket, key, {"versionId": NULL_VERSION})

    async def _ask_to_delete(self, bucket: str, key: str, condition: dict[str, str]) -> _Reply:
        try:
            is_confirmed = await self._probes.delete_reserved_key(bucket, key, condition)
        except StoreError as error:
            return self._interpret(error)
        return _Reply.ALLOWED if is_confirmed else self._interpret_absence()

    async def _ask(self, request: Awaitable[object]) -> _Reply:
        try:
            await request
        except StoreError as error:
            return self._interpret(error)
        return _Reply.ALLOWED

    def _interpret(self, error: StoreError) -> _Reply:
        if isinstance(error, GoneError | ChangedError):
            return self._interpret_absence()
        if error.needed_right:
            return _Reply.DENIED
        if isinstance(error, UnfencedError) or not error.retryable:
            return _Reply.UNSUPPORTED
        return _Reply.UNCLEAR

    def _interpret_absence(self) -> _Reply:
        """Only MinIO is known to check the permission before it looks for the object or upload."""
        return _Reply.ALLOWED if self._store.is_minio else _Reply.UNCLEAR

    def _spell(self, right: Right) -> str:
        return right.spell(is_google=self._is_google)

    @property
    def _is_google(self) -> bool:
        return self._options.is_for_google or self._store.is_google
