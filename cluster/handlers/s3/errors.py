"""Defines the errors of S3 requests, and classifies the error codes that stores return.

This module does not deal with the cluster's claims on cleanups.
"""

import math
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import override

from garbagetruck.cluster.handlers.bucket_errors import BucketError
from garbagetruck.cluster.handlers.http import is_retry_later_response
from garbagetruck.cluster.handlers.s3.options import FENCE_ADVICE
from garbagetruck.cluster.handlers.services import retry_after_s

MESSAGE_CHARACTERS_MAX = 300
CHOOSE_FENCE = f"choose another fence: {FENCE_ADVICE}"
NO_VERSION_IDS = f"the store lists no version ids, so a late delete could remove a newer object; {CHOOSE_FENCE}"

_GONE = frozenset({"NoSuchKey", "NoSuchVersion", "NoSuchUpload"})
"""The error codes which prove that an object, version or upload does not exist.

Only a store sends these codes. A bare 404 may come from a proxy, and proves nothing.
"""
_CHANGED = frozenset({"PreconditionFailed", "ConditionalRequestConflict", "412"})
_NOT_RETRYABLE = frozenset({"NotImplemented", "MethodNotAllowed", "InvalidArgument", "KeyTooLongError", "501", "405"})
"""The error codes for which a retry would fail in the same way."""
_LOCK_KINDS = {
    "FileImmutable": "retention",  # Alibaba Cloud
    "ObjectLockedByBucketPolicy": "a bucket lock",  # Cloudflare R2
    "ObjectUnderActiveHold": "a hold",  # Google
    "RetentionPolicyNotMet": "retention",  # Google
    "RetentionRuleViolation": "retention",  # Oracle Cloud
}
"""The error codes that always mean a lock, each with the `Lock.kind`."""
_PROTECTED = frozenset({"AccessDenied", "InvalidRequest", *_LOCK_KINDS})
"""The error codes with which stores refuse to delete a locked or forbidden object.

AWS and Ceph send `AccessDenied`, and MinIO sends `InvalidRequest`.
"""
_CONFLICTS = frozenset({409, 412, 423})
_DELETIONS = frozenset({"delete_object", "delete_objects", "abort_multipart_upload"})
_DENIED = frozenset({"AccessDenied", "ExpiredToken", "InvalidToken", "TokenRefreshRequired"})
"""The error codes that mean "access denied" even without HTTP status 403.

An entry in a batch response has no status, and an invalid token gets status 400.
"""
_LOCK_MESSAGE = re.compile(
    "Access Denied because object protected by object lock|forbidden by object lock|Object is WORM protected",
    re.IGNORECASE,
)
"""Matches the start of the messages with which AWS, Ceph and MinIO report an Object Lock.

Their error codes do not distinguish a lock from other denials.
"""
_MISSING_PERMISSION_MESSAGE = "is not authorized to"
"""The phrase that AWS's error message contains when the account lacks a permission."""


@dataclass(frozen=True, slots=True)
class Lock:
    """A retention period or hold that prevents the store from deleting an object."""

    kind: str
    """The name of the lock for messages, such as "a legal hold". It completes "the object is under ..."."""
    until_s: float = math.inf
    """When the lock expires, as a Unix time in seconds. Infinite if no expiry is known."""
    is_irrevocable: bool = False
    """True if the lock is known to be impossible to remove before it expires."""


UNKNOWN_LOCK = Lock("Object Lock")


@dataclass(eq=False)
class StoreError(BucketError):
    """A request to the S3 store failed."""

    may_have_acted: bool = False
    """True if the request may have been partly executed, because the store was unavailable rather than throttling.

    This flag is only ever set together with `put_off`.
    """
    lock: Lock | None = None
    """The retention or hold that made the store refuse a deletion, if the response identified one."""
    may_be_lock: bool = False
    """True if the store may have denied a deletion because the object is under a retention period or a hold.

    A lock is considered possible whenever the denial does not name a missing permission, because SeaweedFS sends the
    same response for a lock and for a missing permission.
    """
    needed_right: str = ""
    """The permission that the request needs, if the store has denied it without reporting a lock."""

    @override
    def __str__(self) -> str:
        """Return the message, with the permission that may be missing."""
        return f"{self.error}; check that the account has {self.needed_right}" if self.needed_right else self.error

    @property
    def is_definite_rejection(self) -> bool:
        """True if the request certainly had no effect. After a 5xx status or a timeout, the effect is unknown."""
        return self.denied or self.of_target


class ChangedError(StoreError):
    """A conditional request failed, because the object has been replaced or changed."""


class UnfencedError(StoreError):
    """The store lacks the version ids, generations or conditional deletes that the configured `fence` option needs."""


class GoneError(StoreError):
    """The object, version or upload does not exist. This is a success for a deletion, and an error for a listing."""


def parse_error_response(
    operation: str, details: Mapping[str, str], status: int = 0, headers: Mapping[str, str] | None = None
) -> StoreError:
    """Convert an S3 error response into the matching `StoreError`.

    `details` holds the fields of the error document. An error inside a batch response has no status and no headers.
    """
    code = details.get("Code", "")
    # Google's message is the same for every denial. Its details tell a missing permission from a narrow access scope.
    reason = details.get("Details", "") if code == "AccessDenied" else ""
    message = to_single_line(f"{operation}: {code}: {details.get('Message', '')} {reason}")
    if code in _GONE:
        return GoneError(message)
    if code in _CHANGED:
        return ChangedError(message, of_target=True)
    again_in_s = retry_after_s(headers or {}, time.time())
    asks_for_delay = code == "SlowDown" or is_retry_later_response(status, again_in_s)
    is_unavailable = code == "ServiceUnavailable" or status == HTTPStatus.SERVICE_UNAVAILABLE
    is_protected = operation in _DELETIONS and code in _PROTECTED
    return StoreError(
        message,
        retryable=code not in _NOT_RETRYABLE,
        of_target=is_protected or (operation in _DELETIONS and status in _CONFLICTS),
        denied=status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) or code in _DENIED,
        put_off=asks_for_delay or is_unavailable,
        may_have_acted=is_unavailable and not asks_for_delay,
        again_in_s=again_in_s,
        lock=_parse_reported_lock(details) if is_protected else None,
        may_be_lock=is_protected and _MISSING_PERMISSION_MESSAGE not in details.get("Message", ""),
    )


def _parse_reported_lock(details: Mapping[str, str]) -> Lock | None:
    """Return the retention or hold that an error response reports, or None if it reports none.

    Only Google's response includes the expiry date, at the end of its text.
    """
    message = details.get("Message", "")
    if kind := _LOCK_KINDS.get(details["Code"]):
        text = details.get("Details") or message
        date = text.rpartition(" until ")[2].strip(". \n")
        return Lock(kind, parse_date_s(date) or math.inf)
    return UNKNOWN_LOCK if _LOCK_MESSAGE.match(message) else None


def parse_date_s(text: str) -> float | None:
    """Parse an ISO 8601 time into a Unix time in seconds. Return None if the text is invalid."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        return None


def to_single_line(text: str) -> str:
    """Collapse all whitespace into single spaces, and truncate the text to `MESSAGE_CHARACTERS_MAX`."""
    return " ".join(text.split())[:MESSAGE_CHARACTERS_MAX]
