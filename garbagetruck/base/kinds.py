"""Defines the kinds of leases: heartbeat, timer and ticket.

The state machine records each lease's kind, and all rules use the recorded kind instead of inferring it.
"""

from enum import StrEnum

TICKET_HOLDER = "garbagetruck/ticket"
"""The reserved holder name that owns the ticket leases of all programs. No client may use it.

FORMAT: this name is stored, and must not change.
"""
HEARTBEAT_TTL_MS_MAX = 3_600_000
"""The longest TTL with which a renewed timer lease becomes a heartbeat lease.

A short lease that is renewed is assumed to belong to a running program. A longer one is assumed to have been extended
by a person, and stays a timer.
"""


class LeaseKind(StrEnum):
    """How a lease is expected to be renewed or to end.

    FORMAT: these values are stored in the replicated state and shown by the API, and must not change.
    """

    HEARTBEAT = "heartbeat"
    """A lease that a running program renews regularly, either directly or through its session."""
    TIMER = "timer"
    """A lease that is meant to expire without being renewed."""
    TICKET = "ticket"
    """A lease that protects a file or object while it is handed over to another program.

    It is never renewed, and a program that uses the file takes a separate lease.
    """


# These aliases are for speed: a global is quicker to look up than an enum member.
HEARTBEAT = LeaseKind.HEARTBEAT
TIMER = LeaseKind.TIMER
TICKET = LeaseKind.TICKET


def kind_after_renewal(ttl_ms: int) -> LeaseKind:
    """Return the kind that a timer lease has after it is renewed with this TTL."""
    return HEARTBEAT if ttl_ms <= HEARTBEAT_TTL_MS_MAX else TIMER


def infer_older_lease_kind(holder: str, ttl_ms: int, *, is_promised: bool, was_renewed: bool = False) -> LeaseKind:
    """Infer whether a lease is a heartbeat, a timer or a ticket, if it comes from a version that did not record this.

    No other code may infer a lease's kind. `is_promised` is True if the lease has a session, or if its holder declared
    that it would renew the lease.
    """
    if holder == TICKET_HOLDER:
        return TICKET
    if is_promised:
        return HEARTBEAT
    return kind_after_renewal(ttl_ms) if was_renewed else TIMER
