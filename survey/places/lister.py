"""The interface through which a survey lists the buckets of any object store. All of it blocks.

Each store's lister lies beside its handler, in `cluster/handlers/KIND/listing.py`.

Invariants:

- A lister only reads.
- An answer that is no listing raises `SurveyError`. It is never mistaken for an empty page, or for the last one.
- No error contains a credential.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from garbagetruck.base.object_stores import ObjectStore


class ListedObject(NamedTuple):
    key: str
    size: int | None
    modified_s: float | None
    """The time of the last change as a Unix timestamp, or None if the store's answer leaves it in doubt."""
    etag: str
    """It is "" if the store gave none."""
    is_folder: bool = False
    """True if the store marks this entry as a folder by other means than its key."""


class Page(NamedTuple):
    """One answer of the store. It may be empty although more pages follow."""

    objects: Sequence[ListedObject]
    next_token: str | None
    """What asks for the next page. It is None on the last page, and "" if the store promises more but gave no token."""
    warning: str = ""
    """Why the listing may be incomplete although the store reports no error. A lister gives each warning once."""


class Lister(Protocol):
    """A client for one bucket."""

    store: ObjectStore
    endpoint: str
    """The store's address, for messages."""
    service: str
    """The `SERVICE` in the targets of this bucket's objects, or "" if only the handler's configuration knows it."""
    endpoint_remedy: str
    """What to tell a user who may have reached the wrong server."""

    def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        """Fetch the current objects whose keys begin with `prefix`, without old versions and unfinished uploads.

        `token` is "" for the first page. A key comes before all longer keys that begin with it. Raise `SurveyError`.
        """

    def close(self) -> None: ...
