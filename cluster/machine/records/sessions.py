"""FORMAT: the records of sessions that are open, overdue or ended."""

from typing import ClassVar

from garbagetruck.cluster.machine.records.leases import EndReason
from garbagetruck.cluster.machine.records.record import Record


class Session(Record, frozen=True):
    id: str
    namespace: str
    holder: str
    token: int
    ttl_ms: int
    deadline_ms: int
    created_ms: int


class Overdue(Record, frozen=True):
    """A session that has missed its heartbeats but has not expired.

    Either its stream is still open, or the cluster is waiting an extra period for its silent holder.

    See `holders/overdue.py`. Added in feature level 10.
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    id: str
    namespace: str
    holder: str
    heard_ms: int
    """When the holder last renewed the session."""
    promised_ms: int = 0
    """The session's deadline at the upgrade to feature level 11.

    It is 0 unless the session was being kept alive despite missed heartbeats at that moment.
    """
    is_idle: bool = False
    """True if the session had no leases when its heartbeats became overdue.

    The brakes then do not count its holder as missing. Added in feature level 12.
    """


class EndedSession(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 6

    id: str
    namespace: str
    holder: str
    ttl_ms: int
    ended_ms: int
    reason: EndReason
    relied_until_ms: int = 0
    """The deadline on which the holder may still rely, if somebody else closed the session. Otherwise 0."""
    actor: str = ""
    """Who closed the session, if its holder did not.

    Added in feature level 9.
    """
    was_silent: bool = False
    """True if the session was closed by a request that applies only if the holder has stopped renewing.

    After such a close, handlers still check for locks and recent writes before they delete: see `holders/witnesses.py`.
    Added in feature level 12.
    """
