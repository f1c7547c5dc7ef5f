"""Decides when cleanups pause because many holders are missing at the same time.

When most holders seem to die at once, the cause is probably the cluster or the network, and the holders may still be
using their resources. So a brake engages when a holder has lost a lease, and enough others are missing with it. By
default, that takes at least three holders, and more than half of the known ones.

The brake ends when so many of them have returned that the rest would not engage it, when an operator releases or
disables it, or at its time limit. If all of them are known to have exited, it waits only for their replacements, and
may let the cleanups of tickets and timers continue. Except after the time limit, cleanups then wait for up to another
minute, so that holders can lease their orphans again.

For example, twelve pods renew with a TTL of 30 seconds, and the network cuts off ten of them. After 30 seconds their
sessions are overdue, and `cuts` records that ten of twelve went silent together. When the silence wait is over, their
leases expire, and the brake engages in that sweep. Ten new pods that have started meanwhile do not count. Once four of
the old ones have returned, only half are missing, and the brake ends.

Each namespace has a brake. There is also a cluster-wide *fleet* brake, which detects a few losses in each of many
namespaces. It delays the cleanups that follow a loss in every namespace whose brake is enabled. It delays those of
tickets and timers only in the namespaces that it *holds*, because holders there have gone missing.

Invariants:
- A brake is evaluated in each sweep that expires a lease. The fleet brake is also evaluated in each sweep that ends a
  grace. So the brakes are always evaluated before an orphan's cleanup can start.
- A loss after a long silence does not count if `cuts` found that the silence was not part of a network failure.
- Replacements never release a brake that is waiting for a silent holder. If one turns out to have been overlooked, the
  brake engages again.
- A brake applies only to orphans on which a lease expired, or may have. A holder that released its lease no longer
  needs the resource.

Terms:
- A brake's *scope* is the name of its namespace, or `FLEET`.
- A *renewer* is a holder that has had a session, has renewed a lease, or has promised to renew one.
- A *loss* is the expiry of a lease that its holder was expected to renew. `state/kinds.py` says that a ticket or
  a plain timer is none.
- A holder is *lost* if it has had a recent loss, and *unheard* if it has stopped renewing but has had none yet. Either
  is *missing*.
- The *known* holders are those with which the missing ones are compared: the holders of the scope, without the
  newcomers that may be replacements, and without those that went silent at another time.
- A missing holder has *exited* if that is on record. Otherwise it is *silent*, and may still be running.

Files, from the top:
- `engaging` evaluates the brakes, `missing_holders` records who goes missing and who returns, and `releasing` ends a
  brake. `fleet` records which namespaces the fleet brake holds.
- `delays` says which cleanups a brake delays, and `brake_status` and `queries` describe it to operators.
- `scale_ins` finds out whether the holders were shut down on purpose.
- `cuts` finds out whether they went silent together, and `mass_losses` whether enough of them are missing.
- `idle_holders`, `replacements` and `departures` count holders without leases, new holders, and exits.
- `brake_scopes` has the thresholds, and hides the difference between the two kinds of brake.

The stored records are in `records/brakes.py`, and a namespace's brake and settings in `records/namespaces.py`.
"""

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.cluster.machine.holders.brakes import (
    cuts,
    departures,
    engaging,
    fleet,
    missing_holders,
    releasing,
    scale_ins,
)
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.holders.brakes.brake_status import (
    count_disconnected_holders,
    count_missing,
    needs_operator,
)
from garbagetruck.cluster.machine.holders.brakes.cuts import count_silent_by_scope, on_silence_wait_begun
from garbagetruck.cluster.machine.holders.brakes.delays import (
    applies_to_orphan,
    delays_cleanups,
    fleet_delays_cleanups,
    latest_brake_delay_end_ms,
    may_engage,
)
from garbagetruck.cluster.machine.holders.brakes.engaging import set_fleet_brake
from garbagetruck.cluster.machine.holders.brakes.fleet import migrate_loss_records
from garbagetruck.cluster.machine.holders.brakes.idle_holders import on_session_expired
from garbagetruck.cluster.machine.holders.brakes.missing_holders import (
    is_waiting_for_holders,
    on_holder_returned,
    on_namespace_deleted,
    on_session_overdue,
)
from garbagetruck.cluster.machine.holders.brakes.queries import BrakeQueries
from garbagetruck.cluster.machine.holders.brakes.releasing import migrate_time_limits, timeout_at_ms
from garbagetruck.cluster.machine.holders.brakes.scale_ins import (
    copy_with_expiry_recorded,
    is_unrelated_to_missing_holders,
)
from garbagetruck.cluster.machine.records import Lease, Session, sentences
from garbagetruck.cluster.machine.state import State

__all__ = [
    # A holder is heard of.
    "is_waiting_for_holders",
    "on_holder_renewed",
    "on_holder_returned",
    "on_session_closed",
    # A holder goes missing.
    "on_session_overdue",
    "on_silence_wait_begun",
    "on_session_expired",
    "on_lease_expired",
    "copy_with_expiry_recorded",
    # The brakes are evaluated.
    "after_expiries",
    "after_missed_heartbeats",
    # A cleanup falls due, or a claim is proposed.
    "applies_to_orphan",
    "is_unrelated_to_missing_holders",
    "delays_cleanups",
    "fleet_delays_cleanups",
    "may_engage",
    # An operator decides.
    "on_operator_approved",
    "on_brake_disabled",
    "on_namespace_deleted",
    "set_fleet_brake",
    # The feature level rises.
    "migrate_loss_records",
    "migrate_time_limits",
    # A wait is explained.
    "timeout_at_ms",
    "latest_brake_delay_end_ms",
    "needs_operator",
    "count_missing",
    "count_silent_by_scope",
    "count_disconnected_holders",
    # The node asks.
    "BrakeQueries",
    "FLEET",
]


def on_holder_renewed(state: State, name: str, holder: str, *, is_brake_waiting: bool) -> None:
    """Count the holder as one that renews, and as returned if `is_waiting_for_holders` was True for its namespace."""
    if state.features.renewers and holder not in state.renewers.get(name, ()):
        state.record_renewer(name, holder)
    if is_brake_waiting:
        missing_holders.on_holder_returned(state, name, holder)


def on_lease_expired(state: State, lease: Lease, kind: LeaseKind) -> None:
    """Count the holder as missing, unless the lease was meant to expire. `after_expiries` then evaluates the brakes."""
    if not missing_holders.is_timer(state, lease):
        missing_holders.record_lease_expiry(state, lease, kind)


def on_session_closed(state: State, session: Session, *, on_behalf: bool) -> None:
    """Count the holder as exited if somebody else has closed its session, and otherwise as returned."""
    if on_behalf:
        departures.record_exit_by_operator(state, session)
    elif state.features.departures and missing_holders.is_waiting_for_holders(state, session.namespace):
        missing_holders.on_holder_returned(state, session.namespace, session.holder)


def after_missed_heartbeats(state: State, name: str) -> None:
    """Evaluate the brakes outside the sweep, because a session of this namespace has just become overdue."""
    engaging.evaluate_namespace_brake(state, name)
    engaging.evaluate_fleet_brake(state, alarmed=True)


def after_expiries(state: State, names: set[str], *, has_grace_ended: bool) -> None:
    """Engage and release the brakes. Each sweep calls this once, after its timers and before any claim.

    `names` are the namespaces in which a holder may have lost a lease or gone silent during this sweep.
    """
    for name in sorted(names):
        cuts.evaluate_idle_silences(state, name)
        engaging.evaluate_namespace_brake(state, name)
    for name in list(state.brake_missing):
        releasing.release_if_timed_out_or_replaced(state, name)
        scale_ins.check_for_scale_in_if_due(state, name)
    engaging.evaluate_fleet_brake(state, alarmed=bool(names) or has_grace_ended)


def on_operator_approved(state: State, scope: str, actor: str, reason: str) -> None:
    """Release an engaged brake, because an operator says that its missing holders are gone."""
    releasing.release(state, scope, sentences.describe_brake_approved(actor, reason))
    if scope != FLEET:
        fleet.skip_fleet_release_delay(state, scope)


def on_brake_disabled(state: State, name: str, actor: str) -> None:
    """Release a namespace's engaged brake, because an operator has disabled it."""
    releasing.release(state, name, sentences.describe_brake_disabled(actor))
