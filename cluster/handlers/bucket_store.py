"""A declared place in a bucket, as a survey reaches it (I19). What differs between the stores is a `BucketClient`.

Invariants:

- The requests use the handler's own connection settings and credentials (I16).
- Nothing is written or deleted but GarbageTruck's own objects.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from garbagetruck.base.object_stores import ObjectStore
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.bucket_errors import BucketError
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.cluster.handlers.loop_thread import LoopThread
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.bucket import BucketPlace, is_file
from garbagetruck.survey.places.interface import MARK, RECORD, Copy
from garbagetruck.survey.places.lister import ListedObject, Page

RETRIES_MAX = 3
"""How often a survey repeats a request that has failed for a passing reason."""
EXAMINE_S_MAX = 5.0
EXAMINED_KEYS_MAX = 1_000
EXAMINED_FOLDERS_MAX = 10

_REMEDY = "the next survey tries again"


class BucketClient(Protocol):
    """The requests of a survey to one bucket. They run on one event loop, and raise `BucketError`."""

    store: ObjectStore
    endpoint: str
    bucket: str

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        """See `Lister`."""

    def list_deleted(self, prefix: str) -> AsyncGenerator[Sequence[tuple[ListedObject, str]]]:
        """Yield pages of the deleted objects that can come back, each with its handle. A key has at most one."""

    async def find_undo_problem(self, prefix: str) -> str:
        """Return why a deletion below the prefix could not be undone, with the remedy. Return "" if it could."""

    async def examine_rights(self, prefix: str, folders: Sequence[str], *, needs_undo: bool) -> Findings:
        """Test the rights that a place needs, with requests that change nothing. Notes say what stays unknown.

        `folders` are longer prefixes that have objects.
        """

    async def read(self, key: str) -> bytes | None: ...

    async def write(self, key: str, content: bytes) -> None: ...

    async def delete(self, key: str) -> None: ...

    async def delete_old_versions(self, key: str) -> None: ...


class BucketStore(BucketPlace):
    """Implements `PlaceStore`. It connects when it is created. A mark's folder is given as its URL."""

    folder = ""

    def __init__(self, client: BucketClient, prefix: str) -> None:
        self._client = client
        self._blocking = _BlockingClient(client)
        super().__init__(self._blocking, client.bucket, prefix, warn=_refuse_doubtful_listing)
        self._root = self.url.removesuffix(self.prefix)
        try:
            with _asking(f"connect to {self.url}"):
                self._blocking.wait(client.open)
        except BaseException:
            self.close()
            raise

    def examine(self, is_excepted: Callable[[str], bool], *, needs_undo: bool) -> Findings:
        """Return what `config check` says of the place. This changes nothing."""
        try:
            found = self._blocking.wait(self._examine_in_time, is_excepted, needs_undo)
        except TimeoutError:
            return Findings(notes=[f"cannot tell the rights in {self.url}: the tests took over {EXAMINE_S_MAX:g} s"])
        except (AttemptError, LookupError, ValueError) as error:
            return Findings(warnings=[f"cannot test the rights in {self.url}: {error}"])
        try:
            return replace(found, marks=[*self.read_marks().values()])
        except SurveyError as error:
            unknown = f"cannot tell whether another cluster has marked {self.url}: {error.problem}"
            return replace(found, notes=[*found.notes, unknown])

    async def _examine_in_time(self, is_excepted: Callable[[str], bool], needs_undo: bool) -> Findings:
        async with asyncio.timeout(EXAMINE_S_MAX):
            folders, is_all = await self._sample_folders(is_excepted)
            found = await self._client.examine_rights(self.prefix, folders, needs_undo=needs_undo)
        if is_all:
            return found
        untested = (
            f"cannot tell whether the account may delete below every prefix in {self.url}: the test covers its top and"
            f" at most {EXAMINED_FOLDERS_MAX} prefixes of its first {EXAMINED_KEYS_MAX:,} objects"
        )
        return replace(found, notes=[*found.notes, untested])

    async def _sample_folders(self, is_excepted: Callable[[str], bool]) -> tuple[list[str], bool]:
        """Return some longer prefixes that have objects, and whether these are all. Take note of the marks there."""
        try:
            page = await self._client.list_page(self.prefix, "", EXAMINED_KEYS_MAX)
        except BucketError:  # The test of the rights says why.
            return [], False
        keys = [each.key for each in page.objects if each.key.endswith(f"/{MARK}")]
        self.marked = [each.removesuffix(MARK) for each in keys if each != self.prefix + MARK][:EXAMINED_FOLDERS_MAX]
        paths = [each.key.removeprefix(self.prefix) for each in page.objects if is_file(each)]
        parents = {each.rpartition("/")[0] for each in paths if not is_excepted(each)}
        folders = sorted(f"{self.prefix}{each}/" for each in parents if {"", ".", ".."}.isdisjoint(each.split("/")))
        step = max(1, math.ceil(len(folders) / EXAMINED_FOLDERS_MAX))
        return folders[::step], step == 1 and page.next_token is None

    def find_undo_problem(self) -> str:
        try:
            problem = self._blocking.wait(self._client.find_undo_problem, self.prefix)
        except BucketError as error:
            if not error.denied:
                raise _to_survey_error(f"cannot test the undo in {self.url}: {error}", error) from None
            problem = f"a deleted file could not be brought back: {error}"
        return problem and f"{problem}, or declare `irreversible = true`"

    def list_copies(self) -> Iterator[Copy]:
        pages = self._client.list_deleted(self.prefix)
        with _asking(f"list the deleted objects of {self.url}"):
            while (page := self._blocking.wait(anext, pages, None)) is not None:
                yield from (Copy(self.describe_file(each), handle) for each, handle in page if is_file(each))

    def read_marks(self, below: Iterable[str] = ()) -> dict[str, bytes]:
        found = {"": self._read(self.prefix + MARK)}
        for folder in (*self.marked, *(self.prefix + each for each in below)):
            found[self._root + folder] = self._read(folder + MARK)
        for folder in _list_folders_above(self.prefix):
            found[self._root + folder] = self._read_if_permitted(folder + MARK)
        return {folder: mark for folder, mark in found.items() if mark is not None}

    def write_mark(self, mark: bytes) -> None:
        with _asking(f"write {self.url}{MARK}"):
            self._blocking.wait(self._client.write, self.prefix + MARK, mark)

    def delete_mark(self, folder: str) -> None:
        url = (folder or self.url) + MARK
        with _asking(f"delete {url}"):
            self._blocking.wait(self._client.delete, url.removeprefix(self._root))

    def read_record(self) -> bytes | None:
        return self._read(self.prefix + RECORD)

    def write_record(self, record: bytes) -> None:
        """A failure after the write would start all undo windows again, so the next write reports it instead."""
        key = self.prefix + RECORD
        with _asking(f"delete the old versions of {self.url}{RECORD}"):
            self._blocking.wait(self._client.delete_old_versions, key)
        with _asking(f"write {self.url}{RECORD}"):
            self._blocking.wait(self._client.write, key, record)
        with suppress(BucketError):
            self._blocking.wait(self._client.delete_old_versions, key)

    def close(self) -> None:
        self._blocking.close()

    def _read(self, key: str) -> bytes | None:
        with _asking(f"read {self._root}{key}"):
            try:
                return self._blocking.wait(self._client.read, key)
            except BucketError as error:
                # AWS hides that a key is missing from an account that may list only some prefixes.
                if error.denied and self.find_object(key) is None:
                    return None
                raise

    def _read_if_permitted(self, key: str) -> bytes | None:
        with _asking(f"read {self._root}{key}"):
            try:
                return self._blocking.wait(self._client.read, key)
            except BucketError as error:
                if error.denied:
                    return None
                raise


class _BlockingClient:
    """Runs a client on a thread of its own, because its caller may have an event loop. It is a `Lister`."""

    service = ""
    endpoint_remedy = "check the address of the bucket's handler"

    def __init__(self, client: BucketClient) -> None:
        self.store = client.store
        self.endpoint = client.endpoint
        self._client = client
        self._thread = LoopThread("bucket")

    def wait[ResultT](self, request: Callable[..., Awaitable[ResultT]], *arguments: object) -> ResultT:
        return self._thread.submit(partial(request, *arguments)).result()

    def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        try:
            return self.wait(self._client.list_page, prefix, token, objects_max)
        except BucketError as error:
            raise _to_survey_error(str(error), error) from None

    def close(self) -> None:
        try:
            self.wait(self._client.close)
        finally:
            self._thread.end().result()


@contextmanager
def _asking(to_do: str) -> Iterator[None]:
    try:
        yield
    except BucketError as error:
        raise _to_survey_error(f"cannot {to_do}: {error}", error) from None
    except AttemptError as error:
        raise SurveyError(Failure.BROKEN_LIBRARY, f"cannot {to_do}: {error}", _REMEDY) from None


def _to_survey_error(problem: str, error: BucketError) -> SurveyError:
    """The handler's errors have their own remedy, such as the right that is missing."""
    return SurveyError(Failure.PERMISSION if error.denied else Failure.REFUSED, problem, _REMEDY)


def _refuse_doubtful_listing(warning: str) -> None:
    raise SurveyError(Failure.INVALID_ANSWER, warning, _REMEDY)


def _list_folders_above(prefix: str) -> list[str]:
    segments = prefix.split("/")[:-1]
    return ["".join(f"{each}/" for each in segments[:depth]) for depth in range(len(segments))]
