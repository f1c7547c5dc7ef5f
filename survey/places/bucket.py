"""Lists the objects under a prefix, in any object store. The store's own part is a `Lister`.

Invariant: a listing is complete, unless it raises or warns. An invalid response is never mistaken for an empty listing.
"""

import hashlib
import math
from collections.abc import Callable, Iterator

from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.interface import Skipped, is_internal_file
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
        self._warn = warn

    def list_files(self) -> Iterator[File]:
        self.skipped = []
        for each in self.list_objects():
            path = each.key.removeprefix(self.prefix)
            if each.key.endswith("/"):
                self.skipped.append(Skipped(path or each.key, "an object that is named like a folder"))
                continue
            modified_s = math.inf if each.modified_s is None else each.modified_s
            yield File(path, each.size or 0, modified_s, modified_s, _compute_version(each))

    def list_linked(self) -> set[str]:
        return set()

    def list_objects(self) -> Iterator[ListedObject]:
        """Yield the objects as the store describes them, but no folder, folder marker or object of GarbageTruck's."""
        for each in self._list_keys(self.prefix, PAGE_KEYS_MAX):
            is_marker = each.size == 0 and each.key.endswith(MARKER_ENDINGS)
            if not (each.is_folder or is_marker or is_internal_file(each.key)):
                yield each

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


def _compute_version(listed: ListedObject) -> int:
    """The time counts too, because an object that is uploaded again with the same bytes may keep its ETag."""
    digest = hashlib.blake2b(f"{listed.etag} {listed.modified_s}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, signed=True)
