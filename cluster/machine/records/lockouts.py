"""FORMAT: the records of holders that access control has refused, and the holds that protect their resources."""

from enum import StrEnum
from typing import ClassVar

from garbagetruck.cluster.machine.records.record import Record

REFUSED_HOLD = "holder-refused"
"""The id of the hold that protects a resource whose holder was prevented from renewing its lease."""
KEEP_REFUSED_HOLD = "keep-refused"
"""The id of the hold that protects a resource after its holder's request to keep it was refused."""
REFUSAL_HOLDS = (REFUSED_HOLD, KEEP_REFUSED_HOLD)


class LockoutCause(StrEnum):
    """Why holders could not connect to a node."""

    API_CERTIFICATE = "api_certificate"
    AUTHORITY_REMOVED = "authority_removed"


class Lockout(Record, frozen=True):
    """Evidence that access control prevents a holder from renewing, or will prevent it: see `holders/lockouts.py`.

    Added in feature level 7.
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    key: str
    expires_unix_ms: int = 0
    """When the client certificate of the last accepted call expires, in Unix ms. 0 if the call had no certificate."""
    refused_ms: int | None = None
    """When a call was refused, or None if none has been refused since the last accepted renewal."""
    grant: str = ""
    cause: LockoutCause | None = None
    """Why holders could not connect at `refused_ms`. None if this record is not about a failure to connect."""


class AwaitedHold(Record, frozen=True):
    """A hold that will be placed as soon as the resource with this name has a cleanup: see `holders/lockouts.py`.

    Added in feature level 10.
    """

    namespace: str
    name: str
    hold_id: str
