"""Decides which resource owns a target, and whether a target or name is free.

A *target* is what a cleanup would delete, and its *owner* is the resource that has that cleanup.

Invariants:
- A target has at most one owner, and no owned target lies within another.
- Neither the name nor a target of a resource is free while a delete request for it may still arrive (I1, I5).

Files, from the top:
- `owners` finds the owners of a target, and refuses a target that is taken.
- `standings` says whether a target is tracked, kept or unknown. That is its *standing*.
- `late_attempts` remembers the failed attempts that may still delete.
- `embargoes` blocks names and targets until no delete request can arrive.
- `stores` records in which buckets, databases and folders each handler deletes (I16).
- `queries` answers the node's questions.

The stored records are in `records/attempts.py` and `records/stores.py`.
"""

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
    # A resource is created, or gets cleanups.
    "check_name_embargo",
    "check_target_available",
    "check_targets_available",
    "check_target_unowned",
    "on_cleanups_registered",
    "on_handler_used",
    # A cleanup is claimed, and its attempt ends.
    "on_claim_granted",
    "on_attempt_succeeded",
    "on_attempt_unconfirmed",
    "lift_embargo",
    "on_cleanup_given_up",
    # The leader records the handlers' stores.
    "record_stores",
    # The feature level rises.
    "migrate_handler_uses",
    # Any rule asks about a target.
    "find_ownership",
    "find_overlapping_owners",
    "late_attempts_end_ms",
    "Ownership",
    # The node asks.
    "TargetQueries",
    "Standing",
]
