"""How a request to an S3 store fails, and what each of the store's error codes means.

Must not know: claims.
"""

import math
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus

from typing_extensions import override

from garbagetruck.cluster.handlers.http import is_put_off
from garbagetruck.cluster.handlers.services import retry_after_s

MESSAGE_CHARACTERS_MAX = 300
NO_VERSION_IDS = (
    'the store lists no version ids, so nothing fences: choose another fence (fence = "gcs" for Google Cloud Storage)'
)

_GONE = frozenset({"NoSuchKey", "NoSuchVersion", "NoSuchUpload"})
"""Only a store sends these codes. A bare 404 may come from a proxy, and proves nothing."""
_CHANGED = frozenset({"PreconditionFailed", "ConditionalRequestConflict", "412"})
_FOR_GOOD = frozenset({"NotImplemented", "MethodNotAllowed", "InvalidArgument", "KeyTooLongError", "501", "405"})
_PROTECTED = frozenset({"AccessDenied", "InvalidRequest", "ObjectUnderActiveHold", "RetentionPolicyNotMet"})
"""How the deletion of a locked or denied object is refused: by AWS and Ceph, by MinIO, and in two ways by Google."""
_CONFLICTS = frozenset({409, 412, 423})
_DELETIONS = frozenset({"delete_object", "delete_objects", "abort_multipart_upload"})
_DENIED = frozenset({"AccessDenied", "ExpiredToken", "InvalidToken", "TokenRefreshRequired"})
"""These may come without the status 403: an entry in the answer to a batch has no status, and a bad token has 400."""
_NAMES_LOCK = re.compile(
    "Access Denied because object protected by object lock|forbidden by object lock|Object is WORM protected",
    re.IGNORECASE,
)
"""How the messages of AWS, Ceph and MinIO begin. Their codes do not tell a lock from other refusals."""
_NAMES_PERMISSION = "is not authorized to"
"""In AWS's message for a missing permission."""


@dataclass(frozen=True, slots=True)
class Lock:
    """A retention or hold that keeps the store from deleting an object."""

    kind: str
    """Completes the sentence "the object is under ..."."""
    until_s: float = math.inf
    """When it ends, in seconds since 1970. Infinite if no end is known."""
    is_irrevocable: bool = False
    """Whether it is known that nobody can lift it early."""


UNKNOWN_LOCK = Lock("Object Lock")


@dataclass(eq=False)
class StoreError(Exception):
    """A request failed; `str()` is for the operator."""

    error: str
    retryable: bool = True
    """If not, the same would happen again."""
    of_target: bool = False
    """It concerns one object, and not the store."""
    denied: bool = False
    """The store refused the credentials, or what was asked with them."""
    put_off: bool = False
    """The store asks for fewer requests, or is unavailable for now. That is no failure."""
    may_have_acted: bool = False
    """With `put_off`: the store has asked for no delay, so it may have broken off in the middle of the request."""
    again_in_s: float | None = None
    lock: Lock | None = None
    """The lock because of which a deletion was refused."""
    may_be_lock: bool = False
    """A deletion was denied without a reason. SeaweedFS answers so for a lock, and for a missing permission."""

    @override
    def __str__(self) -> str:
        return self.error

    @property
    def is_refusal(self) -> bool:
        """Whether it is certain that the request had no effect. After a 5xx or a timeout nobody knows."""
        return self.denied or self.of_target


class ChangedError(StoreError):
    """The store found another object than the one that was named."""


class UnfencedError(StoreError):
    """The store does not offer what the chosen fence binds a deletion to."""


class GoneError(StoreError):
    """What was named is not there: a success for a deletion, and an error for a list."""


def refusal(
    operation: str, details: Mapping[str, str], status: int = 0, headers: Mapping[str, str] | None = None
) -> StoreError:
    """What an error that the store answered with means. One in the answer to a batch has only details."""
    code = details.get("Code", "")
    said = one_line(f"{operation}: {code}: {details.get('Message', '')}")
    if code in _GONE:
        return GoneError(said)
    if code in _CHANGED:
        return ChangedError(said, of_target=True)
    again_in_s = retry_after_s(headers or {}, time.time())
    asks_for_delay = code == "SlowDown" or is_put_off(status, again_in_s)
    is_unavailable = code == "ServiceUnavailable" or status == HTTPStatus.SERVICE_UNAVAILABLE
    is_protected = operation in ("delete_object", "delete_objects") and code in _PROTECTED
    return StoreError(
        said,
        retryable=code not in _FOR_GOOD,
        of_target=operation in _DELETIONS and (code in _PROTECTED or status in _CONFLICTS),
        denied=status == HTTPStatus.FORBIDDEN or code in _DENIED,
        put_off=asks_for_delay or is_unavailable,
        may_have_acted=is_unavailable and not asks_for_delay,
        again_in_s=again_in_s,
        lock=_named_lock(details) if is_protected else None,
        may_be_lock=is_protected and _NAMES_PERMISSION not in details.get("Message", ""),
    )


def _named_lock(details: Mapping[str, str]) -> Lock | None:
    """The lock that a refusal names. Only Google's has a date, at the end of its text."""
    message = details.get("Message", "")
    if details["Code"] == "ObjectUnderActiveHold":
        return Lock("a hold")
    if details["Code"] == "RetentionPolicyNotMet":
        text = details.get("Details") or message
        date = text.rpartition(" until ")[2].strip(". \n")
        return Lock("retention", parse_date_s(date) or math.inf)
    return UNKNOWN_LOCK if _NAMES_LOCK.match(message) else None


def parse_date_s(text: str) -> float | None:
    """An ISO 8601 time in seconds since 1970, or None if the text is no such time."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        return None


def one_line(text: str) -> str:
    return " ".join(text.split())[:MESSAGE_CHARACTERS_MAX]
