"""Lists the objects under a bucket's prefix for `scan`, in any object store.

The store's own part is a `Lister` (see `cluster/handlers/listing.py`). The functions here block, and exit the command
if the store fails.

Invariant: a listing is complete, unless an error or a warning is printed. An invalid response is never mistaken for an
empty listing.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import NoReturn
from urllib.parse import unquote

from garbagetruck.base.object_stores import OBJECT_STORES, find_store_of_url, parse_object_url
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.listings.rows import BUCKET, Row
from garbagetruck.cli.output.render import fail, print_note
from garbagetruck.cli.scan.inventory import is_internal_file
from garbagetruck.cluster.handlers import listing
from garbagetruck.cluster.handlers.listing import Failure, ListedObject, Lister, ListingError, import_listing_module

PAGE_KEYS_MAX = 1_000
CONNECT_TIMEOUT_S = listing.CONNECT_TIMEOUT_S
MESSAGE_CHARACTERS_MAX = 300
MARKER_ENDINGS = ("/", "_$folder$")
"""The key suffixes of folder markers, which are empty objects that consoles and Hadoop show as folders."""

_SURROGATE = re.compile(r"[\ud800-\udfff]")
_EXITS = {
    Failure.MISSING_LIBRARY: Exit.USAGE,
    Failure.BROKEN_LIBRARY: Exit.REFUSED,
    Failure.SETTINGS: Exit.USAGE,
    Failure.PERMISSION: Exit.PERMISSION,
    Failure.NOT_FOUND: Exit.NOT_FOUND,
    Failure.UNREACHABLE: Exit.UNREACHABLE,
    Failure.REFUSED: Exit.REFUSED,
    Failure.INVALID_ANSWER: Exit.REFUSED,
}


class Bucket:
    """A read-only view of the current objects under one prefix, without old versions and unfinished uploads."""

    def __init__(self, client: Lister, name: str, prefix: str) -> None:
        self._client = client
        self.name = name
        self.prefix = prefix
        """The key prefix to scan. It is empty or ends with a slash."""
        self.store = client.store
        self.endpoint = client.endpoint
        self.service = client.service
        """The server or account as targets name it, or "" if the scan cannot tell."""
        self.fields: Mapping[str, str] = frozendict({BUCKET: name, self.store.bucket_word: name})
        """The columns that every row has, for templates."""

    def rows(self) -> Iterator[Row]:
        """Yield a row for each object, named by its full key.

        Folders, their markers and GarbageTruck's own objects are skipped.
        """
        for line, each in enumerate(self._list_objects(self.prefix, PAGE_KEYS_MAX), 1):
            is_marker = each.size == 0 and each.key.endswith(MARKER_ENDINGS)
            if not (each.is_folder or is_marker or is_internal_file(each.key)):
                yield Row(line, each.key, each.size, each.modified_s, self.fields)

    def find_object(self, key: str) -> Row | None:
        """Fetch the object with this key, or else the first object under `key/`. Return None if there is neither.

        This usually takes one or two requests.
        """
        first = self._first_object(key)
        folder = f"{key.removesuffix('/')}/"
        if first is None or first.name == key or first.name.startswith(folder):
            return first
        return self._first_object(folder)

    def is_target_of(self, key: str, target: str) -> bool:
        """Return True if a cleanup's canonical target names the object with this key.

        If `service` is unknown, buckets with the same name on two servers are treated as the same bucket.
        """
        if not target.startswith(self.store.target_start):
            return False
        service, *segments = map(unquote, target.removeprefix(self.store.target_start).split("/"))
        return self.service in ("", service) and segments == [self.name, *key.split("/")]

    def _first_object(self, prefix: str) -> Row | None:
        found = (Row(1, each.key, each.size, each.modified_s) for each in self._list_objects(prefix, 1))
        return next(found, None)

    def _list_objects(self, prefix: str, page_keys: int) -> Iterator[ListedObject]:
        token = ""
        used_tokens = {token}
        while True:
            try:
                page = self._client.list_page(prefix, token, page_keys)
            except ListingError as error:
                self._fail(error)
            if not all(each.key and each.key.startswith(prefix) for each in page.objects):
                self._fail_on_bad_response(f"it listed keys that do not begin with {prefix!r}")
            if page.warning:
                print_note(f"Warning: {page.warning}")
            yield from page.objects
            if page.next_token is None:
                return
            if page.next_token in used_tokens:
                self._fail_on_bad_response("its listing breaks off before the end")
            token = page.next_token
            used_tokens.add(token)

    def _fail_on_bad_response(self, problem: str) -> NoReturn:
        self._fail(ListingError(Failure.INVALID_ANSWER, problem, self._client.endpoint_remedy))

    def _fail(self, error: ListingError) -> NoReturn:
        if error.failure is Failure.INVALID_ANSWER:
            _fail_to_list(f"at {self.endpoint}", error)
        _fail_to_list(f"{self.store.url_start}{self.name}/{self.prefix} at {self.endpoint}", error)


@contextmanager
def open_bucket(address: str, *, endpoint_url: str = "") -> Iterator[Bucket]:
    """Connect to `SCHEME://BUCKET/PREFIX`. The prefix is treated as a folder, so `job-4` excludes `job-42/`."""
    url = parse_object_url(address)
    if url is None or _SURROGATE.search(url.key):
        raise _build_address_error(address)
    module = import_listing_module(url.store)
    if not module.BUCKET_NAME.fullmatch(url.bucket):
        raise _build_address_error(address)
    try:
        lister = module.open_lister(url.bucket, endpoint_url)
    except ListingError as error:
        if error.failure in (Failure.MISSING_LIBRARY, Failure.BROKEN_LIBRARY):
            fail(f"--bucket: {error}", _EXITS[error.failure])
        _fail_to_list(address, error)
    with closing(lister):
        yield Bucket(lister, url.bucket, f"{url.key.removesuffix('/')}/" if url.key else "")


def _build_address_error(address: str) -> UsageError:
    store = find_store_of_url(address)
    examples = " or ".join(f"{each.url_start}media/uploads/" for each in ([store] if store else OBJECT_STORES))
    shown = address.partition("?")[0]  # the query of a URL may be a signature
    return UsageError(f"{shown!a} is not a bucket address; write it as in {examples}", flag="--bucket")


def _fail_to_list(place: str, error: ListingError) -> NoReturn:
    problem = " ".join(error.problem.split())[:MESSAGE_CHARACTERS_MAX].rstrip(".")
    fail(f"--bucket: cannot list {place}: {problem}; {error.remedy}", _EXITS[error.failure])
