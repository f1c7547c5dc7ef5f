"""Resources."""

from garbagetruck.cluster.machine.resources.attaching import attach_lease
from garbagetruck.cluster.machine.resources.checks import being_cleaned_refusal, check_acquire, check_new_resource
from garbagetruck.cluster.machine.resources.detaching import detach_lease, make_orphan_due, mark_permanent
from garbagetruck.cluster.machine.resources.grace import apply_new_minimum_grace, end_grace, grace_ends_ms
from garbagetruck.cluster.machine.resources.holding import (
    is_deleting_in_batches,
    place_hold,
    remove_expired_holds,
    remove_hold,
)
from garbagetruck.cluster.machine.resources.protections import (
    end_protection,
    find_protecting_owner,
    forget_if_unused,
    has_guests,
    list_holding,
    make_guests_of_other_owners,
    may_still_be_read,
    may_take_back,
)
from garbagetruck.cluster.machine.resources.queries import ResourceQueries
from garbagetruck.cluster.machine.resources.removal import finished_step_outcomes, forget, forget_kept_resource

__all__ = [
    "ResourceQueries",
    "apply_new_minimum_grace",
    "attach_lease",
    "being_cleaned_refusal",
    "check_acquire",
    "check_new_resource",
    "detach_lease",
    "end_grace",
    "end_protection",
    "find_protecting_owner",
    "finished_step_outcomes",
    "forget",
    "forget_if_unused",
    "forget_kept_resource",
    "grace_ends_ms",
    "has_guests",
    "is_deleting_in_batches",
    "list_holding",
    "make_guests_of_other_owners",
    "make_orphan_due",
    "mark_permanent",
    "may_still_be_read",
    "may_take_back",
    "place_hold",
    "remove_expired_holds",
    "remove_hold",
]
