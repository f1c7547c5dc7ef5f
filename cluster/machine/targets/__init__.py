"""Targets."""

from garbagetruck.cluster.machine.targets.embargoes import (
    check_name_embargo,
    lift_embargo,
    on_attempt_succeeded,
    on_claim_granted,
)
from garbagetruck.cluster.machine.targets.late_attempts import (
    late_attempts_end_ms,
    on_attempt_unconfirmed,
    on_cleanup_given_up,
)
from garbagetruck.cluster.machine.targets.owners import (
    check_target_available,
    check_target_unowned,
    check_targets_available,
    find_overlapping_owners,
)
from garbagetruck.cluster.machine.targets.queries import TargetQueries
from garbagetruck.cluster.machine.targets.standings import Ownership, Standing, find_ownership
from garbagetruck.cluster.machine.targets.stores import (
    migrate_handler_uses,
    on_cleanups_registered,
    on_handler_used,
    record_stores,
)

__all__ = [
    "Ownership",
    "Standing",
    "TargetQueries",
    "check_name_embargo",
    "check_target_available",
    "check_target_unowned",
    "check_targets_available",
    "find_overlapping_owners",
    "find_ownership",
    "late_attempts_end_ms",
    "lift_embargo",
    "migrate_handler_uses",
    "on_attempt_succeeded",
    "on_attempt_unconfirmed",
    "on_claim_granted",
    "on_cleanup_given_up",
    "on_cleanups_registered",
    "on_handler_used",
    "record_stores",
]
