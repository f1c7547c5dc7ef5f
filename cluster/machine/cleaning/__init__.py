"""Decides whether a cleanup may run, and what follows from each attempt.

A *claim* gives the leader's executor the right to make one attempt at a cleanup, until a deadline. A *report* states
the attempt's result. A *dead letter* is a cleanup that waits for an operator, usually because its attempts are used up.
An attempt is *untouched* if it deleted nothing, and never will.

Invariants (I1, I4, I5):
- A claim is granted only if the resource has not changed since the leader read it, and nothing that `claims` lists
  stands against it.
- A report must carry the claim's token. Without a report, no other claim is granted until the deadline has passed.
- If a resource has several cleanups, only the current one can be claimed.
- A kept target is never claimed (I14), unless its resource is marked for erasure. Such a resource waits where another
  would be kept (I20).

Files, in the order of a cleanup's life:
- `ready` offers the leader the cleanups that may be claimed.
- `claims` grants a claim or refuses it. `stopping` finds the reasons that arise for a whole namespace, and `breakers`
  those of a handler. `obstacles` describes the reasons to users, so a new reason needs its description there.
- `reports` applies the result of an attempt, with the help of these. The handler's answer before a claim goes
  directly to `answers` or `sparing`.
  - `completion`, if the target is gone. `counters` counts that.
  - `answers`, if the handler must be asked again, and `row_batches`, if it deletes rows in several transactions.
  - `retries`, if the attempt failed.
  - `sparing`, if the target is to stay.
  - `erasure_ends`, if the resource is marked for erasure.
- `restored` checks a cleanup again that had begun before a restore.
- `verdicts` and `forgetting` apply an operator's decisions, and `absent_hosts` gives up the cleanups of a lost host.
- `queries` answers the node's questions.

The stored records are in `records`, in `cleanups.py`, `attempts.py`, `cleaned.py`, and under the names of the rules.
"""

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
    # A claim is proposed, or runs out.
    "grant_claim",
    "expire_claim",
    # A handler has answered.
    "postpone",
    "skip_kept_cleanup",
    "apply_report",
    "GONE_OUTCOMES",
    # The leader finds that a handler keeps failing, or that a host is gone.
    "open_breaker",
    "record_host_absence",
    "discard_absent",
    "common_handler_and_host",
    # An operator decides.
    "apply_operator_decision",
    "forget",
    "close_breaker",
    # An erasure is ordered or cancelled.
    "make_due_now",
    "end_erasure",
    "end_erasure_with_leases",
    # The cluster is restored.
    "cancel_claim_after_restore",
    "mark_restored",
    # A wait is explained.
    "find_stops",
    "find_obstacles",
    "explain_obstacles",
    "list_dead_letter_advice",
    "Obstacle",
    # The node asks.
    "CleanupQueries",
    "ReadyQueries",
    "round_robin",
]
