"""Cleanups."""

from garbagetruck.cluster.machine.cleaning.absent_hosts import (
    common_handler_and_host,
    discard_absent,
    record_host_absence,
)
from garbagetruck.cluster.machine.cleaning.answers import postpone
from garbagetruck.cluster.machine.cleaning.breakers import close_breaker, open_breaker
from garbagetruck.cluster.machine.cleaning.claims import cancel_claim_after_restore, expire_claim, grant_claim
from garbagetruck.cluster.machine.cleaning.erasure_ends import end_erasure, end_erasure_with_leases
from garbagetruck.cluster.machine.cleaning.forgetting import forget
from garbagetruck.cluster.machine.cleaning.obstacles import (
    Obstacle,
    explain_obstacles,
    find_obstacles,
    list_dead_letter_advice,
)
from garbagetruck.cluster.machine.cleaning.queries import CleanupQueries
from garbagetruck.cluster.machine.cleaning.ready import ReadyQueries, round_robin
from garbagetruck.cluster.machine.cleaning.reports import GONE_OUTCOMES, apply_report
from garbagetruck.cluster.machine.cleaning.restored import mark_restored
from garbagetruck.cluster.machine.cleaning.retries import make_due_now
from garbagetruck.cluster.machine.cleaning.sparing import skip_kept_cleanup
from garbagetruck.cluster.machine.cleaning.stopping import find_stops
from garbagetruck.cluster.machine.cleaning.verdicts import apply_operator_decision

__all__ = [
    "CleanupQueries",
    "GONE_OUTCOMES",
    "Obstacle",
    "ReadyQueries",
    "apply_operator_decision",
    "apply_report",
    "cancel_claim_after_restore",
    "close_breaker",
    "common_handler_and_host",
    "discard_absent",
    "end_erasure",
    "end_erasure_with_leases",
    "expire_claim",
    "explain_obstacles",
    "find_obstacles",
    "find_stops",
    "forget",
    "grant_claim",
    "list_dead_letter_advice",
    "make_due_now",
    "mark_restored",
    "open_breaker",
    "postpone",
    "record_host_absence",
    "round_robin",
    "skip_kept_cleanup",
]
