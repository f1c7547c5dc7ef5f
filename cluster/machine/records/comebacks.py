"""FORMAT: the records of which holders may reacquire a resource after losing a lease.

The rules are in `leasing/comebacks.py`. The records were added in feature level 9.
"""

from garbagetruck.cluster.machine.records.leases import EndReason
from garbagetruck.cluster.machine.records.record import Record


class Absence(Record, frozen=True):
    """The record of a lease that ended although its holder did not release it, for example because it expired."""

    id: str
    namespace: str
    resource: str
    holder: str
    session_id: str
    ended_ms: int
    reason: EndReason
    may_return: bool
    """Whether the holder may bypass limits to lease the resource again.

    False if somebody else ended the lease on purpose. The record then only serves to explain the end to the holder.
    """


class Returning(Record, frozen=True):
    """A session that a holder opened in order to reacquire its expired leases, and that has no such lease yet."""

    id: str
    namespace: str
    holder: str


class Admission(Record, frozen=True):
    """The lease, sessions and resources that a ticket's receiver was allowed to create despite quotas and other limits.

    This record was added in feature level 10.

    Some of the listed leases and sessions may have ended since they were recorded.
    """

    id: str
    """The id of the ticket's lease."""
    lease_id: str = ""
    session_ids: tuple[str, ...] = ()
    copies: tuple[str, ...] = ()
    """The names of the resources that the ticket's receiver created as copies of the ticket's file."""
