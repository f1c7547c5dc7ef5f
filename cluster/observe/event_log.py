"""Writes a log line for an event that undoes what an operator has ordered, because no caller is told of it."""

from collections.abc import Iterable

import structlog

from garbagetruck.cluster.machine.records import Event, EventType

_log = structlog.get_logger(__name__)


def log_restored_graces(events: Iterable[Event]) -> None:
    """Warn about each of these events which says that a lease has cancelled a `cleanup now`."""
    for each in events:
        if each.type is EventType.GRACE_RESTORED:
            _log.warning(
                "grace_restored",
                namespace=each.namespace,
                resource=each.resource,
                holder=each.holder,
                warning="a new lease has cancelled `cleanup now`; no lease can cancel `erase`",
            )
