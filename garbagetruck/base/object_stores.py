"""The table of object stores, and the spelling of their URLs and targets.

An *object store* keeps objects under keys, in buckets. All such stores work alike outside their handlers:

- A program names an object as `SCHEME://BUCKET/KEY`, and a prefix in the same way, with a final slash.
- A cleanup names its bucket, and has either the parameter `key` or the parameter `prefix`.
- The cleanup's target is `SCHEME:/SERVICE/BUCKET/KEY`, in which each segment of the key is percent-encoded. `SERVICE`
  tells two servers or accounts apart.

A new store is a row in `OBJECT_STORES`, and the package of its handler, `cluster/handlers/KIND`, which offers
`create_handler(options, name)`. The client for Node.js has the same table in `client/node/object_stores.js`.
"""

import re
from dataclasses import dataclass
from typing import NamedTuple, override
from urllib.parse import quote, unquote


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectStore:
    """One kind of object store."""

    scheme: str
    """What the store's URLs and targets begin with. FORMAT: the cluster stores targets, so this must not change."""
    kind: str
    """The `kind` of the store's handler, and the name of the handler's package."""
    bucket_word: str
    """What the store calls a bucket. This is also the name of the cleanup parameter that holds the bucket."""
    foreign_urls: str = ""
    """A regular expression for the start of the URLs by which other programs name the store's objects."""
    drops_final_dots: bool = False
    """True if the store may take the key `a./b.` for `a/b`."""
    came_later: bool = True
    """False only for the store that all releases know. A plug-in may already have the kind of any other one."""

    @property
    def root_id(self) -> str:
        """The `root_id` of every place in this store.

        A client or node from before the store takes its URLs for local paths, and would call its objects gone or
        permanent. No folder has this id, so they refuse the place instead. FORMAT: tickets contain it.
        """
        return "object-store" if self.came_later else ""

    @property
    def url_start(self) -> str:
        """The start of every URL in this store, such as `s3://`."""
        return f"{self.scheme}://"

    @property
    def target_start(self) -> str:
        """The start of every target in this store, such as `s3:/`."""
        return f"{self.scheme}:/"

    @property
    def url_form(self) -> str:
        """The form of the store's URLs for a message, such as `s3://BUCKET/KEY`."""
        return f"{self.url_start}{self.bucket_word.upper()}/KEY"

    @property
    def any_bucket(self) -> str:
        """The location of a root that stands for every bucket of this store."""
        return f"{self.url_start}*"

    def spell_target(self, service: str, bucket: str, key: str = "") -> str:
        """Return the target of an object or prefix, or without a key the common prefix of a bucket's targets.

        The object `a` and the prefix `a/` get the same target, so the object overlaps everything under the prefix.
        """
        segments = [quote(each, safe="") for each in key.rstrip("/").split("/")] if key else []
        return self.target_start + "/".join((service, bucket, *segments))


S3 = ObjectStore(
    scheme="s3",
    kind="s3",
    bucket_word="bucket",
    foreign_urls=r"(s3a|s3n|gs|gcs|r2)://|https?://[^/]*(amazonaws|storage\.googleapis|cloudflarestorage)\.com",
    came_later=False,
)
AZURE = ObjectStore(
    scheme="az",
    kind="azure",
    bucket_word="container",
    foreign_urls=r"(abfss?|wasbs?|azure)://|https?://[^/]*\.(blob|dfs)\.|az://[^/]*[.@:?]",
    drops_final_dots=True,
)
OBJECT_STORES = (S3, AZURE)

URL_STARTS = tuple(each.url_start for each in OBJECT_STORES)
TARGET_STARTS = tuple(each.target_start for each in OBJECT_STORES)
URL_CHOICES = " or ".join(URL_STARTS)
"""How the URLs of all stores begin, for a message."""
URL_PATTERN = f"(?:{'|'.join(map(re.escape, URL_STARTS))})"
"""A regular expression for the start of any store's URL."""


class ObjectUrl(NamedTuple):
    """The parts of the URL of an object, a prefix or a bucket. Nothing in them is encoded, or known to be valid."""

    store: ObjectStore
    bucket: str
    key: str = ""

    @property
    def root(self) -> str:
        """The URL of the bucket, without a final slash."""
        return self.store.url_start + self.bucket

    @property
    def root_parameters(self) -> dict[str, str]:
        """The parameters by which a cleanup names the bucket."""
        return {self.store.bucket_word: self.bucket}

    def is_in_store(self, name: str, target_prefix: str) -> bool:
        """Return True if a handler's store is this bucket, and not one of the same name in another kind of store."""
        return name == self.bucket and target_prefix.startswith(self.store.target_start)

    @override
    def __str__(self) -> str:
        return f"{self.root}/{self.key}"


# -- URLs --------------------------------------------------------------------------------------------------------------


def is_object_url(text: str) -> bool:
    return text.startswith(URL_STARTS)


def find_store_of_url(text: str) -> ObjectStore | None:
    """Return the store to which this URL belongs, or None if the text is no URL of an object store."""
    for store in OBJECT_STORES:
        if text.startswith(store.url_start):
            return store
    return None


def parse_object_url(text: str) -> ObjectUrl | None:
    """Return the parts of a URL, or None if the text is no URL of an object store."""
    store = find_store_of_url(text)
    if store is None:
        return None
    bucket, _, key = text.removeprefix(store.url_start).partition("/")
    return ObjectUrl(store, bucket, key)


def find_store_of_foreign_url(text: str) -> ObjectStore | None:
    """Return the store whose object the text names in another program's spelling, such as `abfs://`, or else None."""
    known = (each for each in OBJECT_STORES if each.foreign_urls)
    return next((each for each in known if re.match(each.foreign_urls, text, re.IGNORECASE)), None)


def advise_on_url(text: str) -> str:
    """Return how to write what the text seems to mean, or "" if it is neither a foreign URL nor a collapsed one."""
    if store := find_store_of_foreign_url(text):
        return f"write {store.url_form}, without a host or credentials"
    store = find_store_of_target(text)
    if store and not is_object_url(text):
        return f"write {store.url_form} as a string, because a path drops its second slash"
    return ""


# -- Targets -----------------------------------------------------------------------------------------------------------


def is_object_target(target: str) -> bool:
    return target.startswith(TARGET_STARTS)


def find_store_of_target(target: str) -> ObjectStore | None:
    """Return the store to which this target belongs, or None if it is no target in an object store."""
    return next((each for each in OBJECT_STORES if target.startswith(each.target_start)), None)


def find_url_of_target(target: str) -> ObjectUrl | None:
    """Return the URL that a target stands for, or None if it is no target in an object store.

    The key has no final slash, because a target does not tell an object from a prefix.
    """
    store = find_store_of_target(target)
    if store is None:
        return None
    _service, _, path = target.removeprefix(store.target_start).partition("/")
    bucket, _, key = unquote(path).partition("/")
    return ObjectUrl(store, bucket, key)
