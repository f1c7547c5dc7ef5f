"""The kinds of leases. The machine records a lease's kind, and every rule reads that record."""

from enum import StrEnum

TICKET_HOLDER = "garbagetruck/ticket"
"""FORMAT. It has the tickets of all programs, and no client may use its name."""
HEARTBEAT_TTL_MS_MAX = 3_600_000
"""A program renews a short lease. A longer one stays a timer after a renewal: a person has extended it."""


class LeaseKind(StrEnum):
    """FORMAT: the state stores these words, and the API shows them."""

    HEARTBEAT = "heartbeat"
    """A running program renews it, or its session."""
    TIMER = "timer"
    """It is meant to run out."""
    TICKET = "ticket"
    """It passes a thing to another program. Nobody renews it, and nobody relies on it without a lease of their own."""


# Python 3.11 takes as long to look up an enum's member as to call a function.
HEARTBEAT = LeaseKind.HEARTBEAT
TIMER = LeaseKind.TIMER
TICKET = LeaseKind.TICKET


def after_renewal(ttl_ms: int) -> LeaseKind:
    """What a renewal makes of a lease that began as a timer."""
    return HEARTBEAT if ttl_ms <= HEARTBEAT_TTL_MS_MAX else TIMER


def of_older_lease(holder: str, ttl_ms: int, *, is_promised: bool, was_renewed: bool = False) -> LeaseKind:
    """Migrate a lease that has no recorded kind, because it comes from an older feature level or node.

    Nothing else may infer a kind. `is_promised`: it has a session, or its holder said that it would renew it.
    """
    if holder == TICKET_HOLDER:
        return TICKET
    if is_promised:
        return HEARTBEAT
    return after_renewal(ttl_ms) if was_renewed else TIMER
