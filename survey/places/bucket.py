"""Lists the objects under a prefix, in any object store. The store's own part is a `Lister`.

Invariant: a listing is complete, unless it raises or warns. An invalid response is never mistaken for an empty listing.
"""

import hashlib
import math
from collections.abc import Callable, Iterator

from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.interface import MARK, Skipped, is_internal_file
from garbagetruck.survey.places.lister import ListedObject, Lister, Page
from garbagetruck.survey.rules.files import File

PAGE_KEYS_MAX = 1_000
MESSAGE_CHARACTERS_MAX = 300
MARKER_ENDINGS = ("/", "_$folder$")
"""The key suffixes of folder markers, which are empty objects that consoles and Hadoop show as folders."""


class BucketPlace:
    """The current objects under a prefix, without old versions and unfinished uploads. It is a `Place`.

    The prefix is treated as a folder, so `job-4` excludes `job-42/`. `warn` is told why a listing may be incomplete
    although the store reports no error. The caller closes the lister.
    """

    def __init__(self, lister: Lister, bucket: str, prefix: str, warn: Callable[[str], None]) -> None:
        self.lister = lister
        self.bucket = bucket
        self.prefix = f"{prefix.removesuffix('/')}/" if prefix else ""
        """An object's key is this, followed by its path."""
        self.url = f"{lister.store.url_start}{bucket}/{self.prefix}"
        self.skipped: list[Skipped] = []
        self.marked: list[str] = []
        """The prefixes below the place's own in which the latest listing has passed a `MARK`."""
        self._warn = warn

    def list_files(self) -> Iterator[File]:
        self.skipped = []
        for each in self.list_objects():
            if each.key.endswith("/"):
                name = each.key.removeprefix(self.prefix) or each.key
                self.skipped.append(Skipped(name, "an object that is named like a folder"))
            else:
                yield self.describe_file(each)

    def describe_file(self, listed: ListedObject) -> File:
        size, version = identify_object(listed)
        modified_s = math.inf if listed.modified_s is None else listed.modified_s
        return File(listed.key.removeprefix(self.prefix), size, modified_s, modified_s, version)

    def list_linked(self) -> set[str]:
        return set()

    def list_objects(self) -> Iterator[ListedObject]:
        """Yield the objects as the store describes them, but no folder, folder marker or object of GarbageTruck's."""
        self.marked = []
        for each in self._list_keys(self.prefix, PAGE_KEYS_MAX):
            if _is_users_object(each):
                yield each
            elif each.key.endswith(f"/{MARK}") and each.key != self.prefix + MARK:
                self.marked.append(each.key.removesuffix(MARK))

    def find_object(self, key: str) -> ListedObject | None:
        """Fetch the object with this key, or else the first object under `key/`. Return None if there is neither.

        This usually takes one or two requests.
        """
        first = next(self._list_keys(key, 1), None)
        folder = f"{key.removesuffix('/')}/"
        if first is None or first.key == key or first.key.startswith(folder):
            return first
        return next(self._list_keys(folder, 1), None)

    def _list_keys(self, prefix: str, page_keys: int) -> Iterator[ListedObject]:
        token: str | None = ""
        used_tokens: set[str] = set()
        while token is not None:
            if token in used_tokens:
                raise self._explain_bad_answer("its listing breaks off before the end")
            used_tokens.add(token)
            page = self._fetch_page(prefix, token, page_keys)
            yield from page.objects
            token = page.next_token

    def _fetch_page(self, prefix: str, token: str, page_keys: int) -> Page:
        try:
            page = self.lister.list_page(prefix, token, page_keys)
        except SurveyError as error:
            raise explain_failed_listing(f"{self.url} at {self.lister.endpoint}", error) from error
        if not all(each.key and each.key.startswith(prefix) for each in page.objects):
            raise self._explain_bad_answer(f"it listed keys that do not begin with {prefix!r}")
        if page.warning:
            self._warn(page.warning)
        return page

    def _explain_bad_answer(self, problem: str) -> SurveyError:
        error = SurveyError(Failure.INVALID_ANSWER, problem, self.lister.endpoint_remedy)
        return explain_failed_listing(f"{self.url} at {self.lister.endpoint}", error)


def explain_failed_listing(place: str, error: SurveyError) -> SurveyError:
    """Add the place to a lister's error, and shorten what the store has said to one line."""
    problem = " ".join(error.problem.split())[:MESSAGE_CHARACTERS_MAX].rstrip(".")
    return SurveyError(error.failure, f"cannot list {place}: {problem}", error.remedy)


def identify_object(listed: ListedObject) -> tuple[int, int]:
    """Return an object's size and version, which are the same whichever request has described it.

    The time counts too, because an object that is uploaded again with the same bytes may keep its ETag. Some answers
    quote the ETag, and some have only whole seconds.
    """
    second = None if listed.modified_s is None else math.floor(listed.modified_s)
    digest = hashlib.blake2b(f"{listed.etag.strip('"')} {second}".encode(), digest_size=8).digest()
    return listed.size or 0, int.from_bytes(digest, signed=True)


def is_file(listed: ListedObject) -> bool:
    """Return True if a listing of files includes such an object."""
    return _is_users_object(listed) and not listed.key.endswith("/")


def _is_users_object(listed: ListedObject) -> bool:
    is_marker = listed.size == 0 and listed.key.endswith(MARKER_ENDINGS)
    return not (listed.is_folder or is_marker or is_internal_file(listed.key))
