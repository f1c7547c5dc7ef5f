"""Cleanups."""

from garbagetruck.cluster.machine.cleaning.absent_hosts import (
    common_handler_and_host,
    discard,
    may_discard,
    record_host_absence,
)
from garbagetruck.cluster.machine.cleaning.answers import postpone
from garbagetruck.cluster.machine.cleaning.breakers import breaker_allows, close_breaker, open_breaker
from garbagetruck.cluster.machine.cleaning.claims import (
    cancel_claim_after_restore,
    expire_claim,
    grant_claim,
    may_commit_row_batch,
)
from garbagetruck.cluster.machine.cleaning.erasure_ends import end, end_with_leases
from garbagetruck.cluster.machine.cleaning.forgetting import forget
from garbagetruck.cluster.machine.cleaning.obstacles import (
    Obstacle,
    explain_obstacles,
    find_obstacles,
    first_lasting_obstacle,
    list_dead_letter_advice,
    postponed_until_ms,
)
from garbagetruck.cluster.machine.cleaning.ready import find_claimable_queues, iter_cleanups_until_blocked
from garbagetruck.cluster.machine.cleaning.reports import GONE_OUTCOMES, apply_report
from garbagetruck.cluster.machine.cleaning.restored import mark_restored
from garbagetruck.cluster.machine.cleaning.retries import make_due_now
from garbagetruck.cluster.machine.cleaning.sparing import skip_kept_cleanup
from garbagetruck.cluster.machine.cleaning.stopping import find_stops
from garbagetruck.cluster.machine.cleaning.verdicts import apply_operator_decision

__all__ = [
    "GONE_OUTCOMES",
    "Obstacle",
    "apply_operator_decision",
    "apply_report",
    "breaker_allows",
    "cancel_claim_after_restore",
    "close_breaker",
    "common_handler_and_host",
    "discard",
    "end",
    "end_with_leases",
    "expire_claim",
    "explain_obstacles",
    "find_claimable_queues",
    "find_obstacles",
    "find_stops",
    "first_lasting_obstacle",
    "forget",
    "grant_claim",
    "iter_cleanups_until_blocked",
    "list_dead_letter_advice",
    "make_due_now",
    "mark_restored",
    "may_commit_row_batch",
    "may_discard",
    "open_breaker",
    "postpone",
    "postponed_until_ms",
    "record_host_absence",
    "skip_kept_cleanup",
]
