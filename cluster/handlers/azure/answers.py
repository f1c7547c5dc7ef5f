"""Reads Azure's answers to deletions, alone and in a batch request, and checks its listings. It performs no I/O.

Azure may answer the parts of a batch request in any order. Its library matches them by position, so they are read here.
"""

import enum
import re
import time
from collections.abc import Mapping
from http import HTTPStatus

from garbagetruck.cluster.handlers.azure.errors import Action, AzureError, classify_answer
from garbagetruck.cluster.handlers.services import retry_after_s

_BOUNDARY = re.compile(r'boundary="?([^";]+)')
_STATUS = re.compile(r"^HTTP/1\.[01] ([0-9]{3})", re.MULTILINE)
_HEADER = re.compile(r"^([A-Za-z-]+): *([^\r\n]*)", re.MULTILINE)
_BLOB_LISTING = re.compile(rb"<EnumerationResults\b.*?<Blobs\b", re.DOTALL)


def is_blob_listing(body: bytes) -> bool:
    """Return True if a successful answer lists blobs. The library takes any other XML, or a web page, for no blobs."""
    return _BLOB_LISTING.search(body) is not None


class Deleted(enum.Enum):
    """How Azure has deleted something."""

    FOR_GOOD = enum.auto()
    SOFTLY = enum.auto()
    """Azure can restore it until the account's retention for soft delete has passed."""


def read_deleted(headers: Mapping[str, str]) -> Deleted:
    """Return what the headers of a successful deletion say about it."""
    return Deleted.SOFTLY if headers.get("x-ms-delete-type-permanent", "").lower() == "false" else Deleted.FOR_GOOD


def read_batch_answer(content_type: str, body: bytes, count: int) -> list[Deleted | AzureError]:
    """Return the outcome of each of a batch request's `count` deletions. One that has no part of its own is unknown.

    Raise `AzureError` if Azure has refused the batch request as a whole, which it says in a single part without an id.
    """
    boundary = _BOUNDARY.search(content_type)
    parts = body.decode("latin-1").split(f"--{boundary[1]}")[1:-1] if boundary else []
    outcomes: dict[str, Deleted | AzureError] = {}
    for part in parts:
        status = _STATUS.search(part)
        headers = {name.lower(): value for name, value in _HEADER.findall(part)}
        if status is not None:
            outcomes[headers.get("content-id", "")] = _read_part(int(status[1]), headers)
    if len(parts) == 1 and isinstance(refusal := outcomes.get(""), AzureError):
        raise refusal
    unknown = AzureError("the answer to a batch does not say whether this blob was deleted")
    return [outcomes.get(str(position), unknown) for position in range(count)]


def _read_part(status: int, headers: Mapping[str, str]) -> Deleted | AzureError:
    if status == HTTPStatus.ACCEPTED:
        return read_deleted(headers)
    again_in_s = retry_after_s({"Retry-After": headers.get("retry-after", "")}, time.time())
    return classify_answer(Action.DELETE, status, headers.get("x-ms-error-code", ""), again_in_s)
