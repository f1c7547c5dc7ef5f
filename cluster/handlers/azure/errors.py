"""Defines the error of a request to Azure, and classifies Azure's answers. This module performs no I/O.

Invariant: only an error code of Azure proves anything. A bare 404 may come from a proxy.
"""

import enum
from dataclasses import dataclass
from http import HTTPStatus

from garbagetruck.cluster.handlers.bucket_errors import BucketError

BLOB_NOT_FOUND = "BlobNotFound"
CONDITION_NOT_MET = "ConditionNotMet"
SNAPSHOTS_PRESENT = "SnapshotsPresent"
HIERARCHICAL = (
    "the account has a hierarchical namespace (Data Lake Storage), whose directories this handler can neither delete "
    "nor erase; use an account without one, or a worker"
)

_CONTRIBUTOR = "the role Storage Blob Data Contributor"
_OWNER = "the role Storage Blob Data Owner"
_MISSING_RIGHT = frozenset({"AuthorizationPermissionMismatch", "AuthorizationResourceTypeMismatch"})
_REMEDIES = {
    "AccountIsDisabled": "enable the account",
    "AuthenticationFailed": "check that the key is current, or that the signature has not expired, and check the clock",
    "ContainerNotFound": "create the container, or correct its name in `containers`",
    "InvalidAuthenticationInfo": "check that the identity belongs to the account's tenant",
    "KeyBasedAuthenticationNotPermitted": "use account_url with ambient_credentials, because the account forbids keys",
}


class Action(enum.Enum):
    """A kind of request, with its name in messages, and the letter and the role that permit it."""

    READ = ("reading a blob's properties", "r", _CONTRIBUTOR)
    LIST = ("listing", "l", _CONTRIBUTOR)
    DOWNLOAD = ("reading a blob", "r", _CONTRIBUTOR)
    WRITE = ("writing", "w", _CONTRIBUTOR)
    DELETE = ("deleting", "d", _CONTRIBUTOR)
    DELETE_VERSION = ("deleting a version", "x", _OWNER)
    PURGE = ("deleting permanently", "y", _OWNER)

    def __init__(self, description: str, letter: str, role: str) -> None:
        self.description = description
        self.right = f"{role}, or the permission `{letter}` in a shared access signature"


@dataclass(eq=False)
class AzureError(BucketError):
    """A request to Azure failed."""

    code: str = ""
    """Azure's error code, or "" if the answer had none, or there was no answer."""
    had_no_effect: bool = False
    """True if the request was refused, or was never sent."""
    is_unreadable: bool = False
    """True if aiohttp could not read the answer, for example because it has too many headers."""

    @property
    def is_refusal(self) -> bool:
        """True if Azure itself has turned the request down, and not just for now."""
        return bool(self.code) and self.had_no_effect and not self.put_off


class HierarchicalError(AzureError):
    """The account has a hierarchical namespace, which the handler does not serve."""


def classify_answer(action: Action, status: int, code: str, again_in_s: float | None = None) -> AzureError:
    """Return the error for an answer that is no success. `again_in_s` is the answer's `Retry-After`."""
    is_denied = status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
    is_throttled = status == HTTPStatus.TOO_MANY_REQUESTS or code == "ServerBusy"
    is_overloaded = status == HTTPStatus.SERVICE_UNAVAILABLE or code == "OperationTimedOut"
    is_conflict = status in (HTTPStatus.CONFLICT, HTTPStatus.PRECONDITION_FAILED)
    is_client_error = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    is_refused = is_throttled or (is_client_error and status != HTTPStatus.REQUEST_TIMEOUT)
    # Ordinary cleanups do not need the rights of an erasure, so their breaker must stay closed.
    concerns_erasures = is_denied and action in (Action.DELETE_VERSION, Action.PURGE)
    answer = f"{status} {code}" if code else f"{status} without an error code of Azure"
    remedy = _find_remedy(action, code, is_denied=is_denied)
    return AzureError(
        f"{action.description} was answered with {answer}{f'; {remedy}' if remedy else ''}",
        of_target=(is_conflict and not code.startswith("Container")) or concerns_erasures,
        denied=is_denied,
        put_off=is_throttled or is_overloaded,
        again_in_s=again_in_s,
        code=code,
        had_no_effect=is_refused,
    )


def _find_remedy(action: Action, code: str, *, is_denied: bool) -> str:
    if code in _REMEDIES or not is_denied:
        return _REMEDIES.get(code, "")
    if code in _MISSING_RIGHT:
        return f"the handler needs {action.right}"
    return f"check the credentials and the account's firewall, and that the handler has {action.right}"
