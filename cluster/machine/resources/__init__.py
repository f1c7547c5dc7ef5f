"""Decides the life of a resource until its cleanup is claimed: who may lease it, and when it falls due.

A resource is live while it has a lease. With its last lease it becomes an orphan, and after its grace it is due.

Invariants:
- Once a cleanup has been claimed, that generation cannot be leased again, because an attempt that appeared to fail may
  still take effect. The exception is a resource that is *intact*: all of its attempts are known to have deleted
  nothing.
- The name is free again once the resource is cleaned, or an operator has ended its cleanup. The next generation then
  has a higher fencing token.
- A kept resource is never cleaned. Its other leases continue, and its record is removed with its last lease or hold.

Files, from the top:
- `attaching` adds a lease, after `checks` has allowed it.
- `detaching` takes a lease away, makes orphans, and makes them due.
- `holding` places and removes holds.
- `grace` computes when an orphan is due.
- `removal` forgets a resource without cleaning it.
- `permanent_uses` has the resources of programs that read a permanent file, which only delay its erasure.
- `protections` has the resources that only protect a file, and never delete it.
- `queries` answers the node's questions.

Every change of a resource goes through `state/transitions.py`. The stored records are in `records/resources.py`.
"""

from garbagetruck.cluster.machine.resources.attaching import attach_lease
from garbagetruck.cluster.machine.resources.checks import being_cleaned_refusal, check_acquire, check_new_resource
from garbagetruck.cluster.machine.resources.detaching import (
    detach_lease,
    keep_under_lease,
    make_orphan_due,
    mark_permanent,
)
from garbagetruck.cluster.machine.resources.grace import apply_new_minimum_grace, end_grace, grace_ends_ms
from garbagetruck.cluster.machine.resources.holding import place_hold, remove_expired_holds, remove_hold
from garbagetruck.cluster.machine.resources.permanent_uses import check_use, is_erasure_delayed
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
    # A lease is acquired.
    "check_acquire",
    "check_use",
    "check_new_resource",
    "being_cleaned_refusal",
    "may_take_back",
    "attach_lease",
    # A lease ends.
    "detach_lease",
    # A grace or a hold runs out.
    "make_orphan_due",
    "end_protection",
    "remove_expired_holds",
    # An operator decides.
    "place_hold",
    "remove_hold",
    "end_grace",
    "apply_new_minimum_grace",
    # A resource is kept, or is removed without its cleanups.
    "keep_under_lease",
    "mark_permanent",
    "forget",
    "forget_kept_resource",
    # An erasure takes a target from its readers, or gives it back.
    "find_protecting_owner",
    "make_guests_of_other_owners",
    "may_still_be_read",
    "forget_if_unused",
    # A cleanup is claimed, completed or explained.
    "has_guests",
    "is_erasure_delayed",
    "list_holding",
    "grace_ends_ms",
    "finished_step_outcomes",
    # The node asks.
    "ResourceQueries",
]
