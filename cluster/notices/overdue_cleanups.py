"""The table of how long due cleanups have waited, by namespace and reason."""

from collections.abc import Callable
from typing import NamedTuple

from garbagetruck.base.waits import Severity, Wait
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.notices.erasures import group_erasures
from garbagetruck.cluster.notices.notice import BACKLOG_MS_MAX, OVERDUE_MS_MAX
from garbagetruck.cluster.status import NodeStatus

OVERDUE_ROWS_MAX = 250


class Overdue(NamedTuple):
    """How long a namespace's oldest due cleanup has waited for a given reason, such as a pause or a brake.

    It mirrors `OverdueCleanup` in cluster.proto.
    """

    namespace: str
    reason: Wait
    age_ms: int
    stuck_ms: int
    """How long the oldest due cleanup has waited, ignoring waits that are intended or that end by themselves.

    This value, and not `age_ms`, decides the severity of the warning.
    """

    @property
    def severity(self) -> Severity:
        limit_ms = BACKLOG_MS_MAX if self.reason in (Wait.DUE, Wait.SWEEP) else OVERDUE_MS_MAX
        return Severity.WARNING if self.stuck_ms > limit_ms else Severity.INFO


def list_overdue_cleanups(
    machine: Machine, clock_ms: int, leader: NodeStatus | None, sees: Callable[[str], bool] = bool
) -> list[Overdue]:
    """Return how long the oldest due cleanup has waited, for each namespace and each reason for waiting.

    The oldest erasure has a row of its own. Somebody relies on it, so it is late even if a lease or a hold delays it.

    Rows that deserve a warning come first, and then those with the longest wait. Rows beyond `OVERDUE_ROWS_MAX` are
    merged into one row for each reason, with an empty namespace.

    `leader` is the leader's status, which is the only source of information about missing handlers and workers, and
    about blocked places. `sees` selects the namespaces that the reader may see.
    """
    missing: dict[str, Wait] = {}
    blocked_places: tuple[str, ...] = ()
    if leader is not None:
        if leader.places:
            blocked_places = tuple(each.target for each in leader.places if each.target and each.is_blocked)
        missing |= {handler: Wait.NO_WORKER for handler, _ in leader.absent_workers}
        missing |= {handler: Wait.HANDLER_DISABLED for handler, _ in leader.disabled_handlers}
        missing |= {handler: Wait.UNKNOWN_HANDLER for handler, _ in leader.unknown_handlers}
    discarding = None if leader is None else leader.discarding_handlers
    stuck_since_ms = machine.stuck_since_ms(missing, discarding, blocked_places)
    rows = []
    for (name, reason), since_ms in machine.due_since_ms(missing, blocked_places).items():
        if sees(name):
            stuck_ms = clock_ms - stuck_since_ms.get((name, reason), clock_ms)
            rows.append(Overdue(name, reason, max(0, clock_ms - since_ms), max(0, stuck_ms)))
    for name, (oldest, *_) in group_erasures(machine, clock_ms).items():
        if sees(name):
            age_ms = clock_ms - oldest.requested_ms
            rows.append(Overdue(name, Wait.ERASURE, age_ms, age_ms))
    rows.sort(key=_sort_key_worst_first)
    rest = {each.reason: each._replace(namespace="") for each in reversed(rows[OVERDUE_ROWS_MAX:])}
    return [*rows[:OVERDUE_ROWS_MAX], *sorted(rest.values(), key=_sort_key_worst_first)]


def _sort_key_worst_first(row: Overdue) -> tuple[bool, int, Overdue]:
    return row.severity is Severity.INFO, -row.age_ms, row
