"""Targets."""

from garbagetruck.cluster.machine.targets.embargoes import (
    check_name_embargo,
    extend_embargo,
    lift_embargo,
    shorten_embargo,
)
from garbagetruck.cluster.machine.targets.late_attempts import (
    extend_embargo_for_late_attempts,
    late_attempts_end_ms,
    record_late_attempt,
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
    record_earlier_handler_uses,
    record_handler_use,
    record_stores,
    record_use_of,
)

__all__ = [
    "Ownership",
    "Standing",
    "TargetQueries",
    "check_name_embargo",
    "check_target_available",
    "check_target_unowned",
    "check_targets_available",
    "extend_embargo",
    "extend_embargo_for_late_attempts",
    "find_overlapping_owners",
    "find_ownership",
    "late_attempts_end_ms",
    "lift_embargo",
    "record_earlier_handler_uses",
    "record_handler_use",
    "record_late_attempt",
    "record_stores",
    "record_use_of",
    "shorten_embargo",
]
