"""Describes engaged brakes for operators: which holders a brake is waiting for, and whether an operator must act.

This module only reads the state, and has no effect on which cleanups a brake delays.
"""

from typing import NamedTuple

from garbagetruck.base.plurals import counted
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.cluster.machine.holders import streams
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures, scale_ins
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import BrakeReview, BrakeSettings
from garbagetruck.cluster.machine.state import State

DEPLOYMENT_MS = 2 * MINUTE_MS
"""How long a deployment may take to start replacement holders before an operator is alerted."""


class Missing(NamedTuple):
    """The number of missing holders that an engaged brake is waiting for, split into silent and exited holders."""

    silent: int = 0
    """The number of silent holders."""
    exited: int = 0

    @property
    def reason_suffix(self) -> str:
        """The text that is appended to the brake's reason for display. It is never stored in the replicated state."""
        if self.silent:
            others = f", and {self.exited} more exited" if self.exited else ""
            return f"; the brake waits for {counted(self.silent, 'silent holder')} that may be cut off{others}"
        if self.exited:
            return f"; {counted(self.exited, 'holder')} exited, and the brake waits for replacements"
        return ""

    @property
    def suggests_network_cut(self) -> bool:
        """True if so many holders stopped renewing without exiting that the network has probably failed.

        A few such holders are normal during a deployment or scale-in, because a process that is killed during a native
        call gives no sign of its exit.
        """
        return self.silent > self.exited or self.silent >= BrakeSettings().holders_min


def count_missing(state: State, scope: str) -> Missing:
    """Count the silent and the exited holders that the brake of `scope` is waiting for."""
    exited = 0
    if state.exits.rows:
        exited = sum(departures.has_exited(state, key) for key in brake_scopes.awaited_holders(state, scope))
    return Missing(brake_scopes.count_awaited_holders(state, scope) - exited, exited)


def needs_operator(state: State, scope: str) -> bool:
    """Return True if the brake is engaged and its holders may be unable to reach the cluster.

    A brake that engaged for any other reason, such as a deployment, ends by itself without harm.
    """
    review = scale_ins.get_scale_in_review(state, scope)
    if review is None:
        return False
    if not state.features.scale_ins or _suspects_network_cut(state, review):
        return True
    if review.unconfirmed:
        return not _is_outage_about_to_be_ruled_out(state, review)
    return state.clock_ms >= review.renewed_ms + DEPLOYMENT_MS


def _suspects_network_cut(state: State, review: BrakeReview) -> bool:
    """Return True if the holders that caused the brake to engage may have lost their network connection.

    A holder whose session stream is still open counts as connected.
    """
    suspects = scale_ins.holders_possibly_still_working(state, review)
    if suspects is None:
        return True
    overdue = (state.sessions[each] for each in state.overdue)
    connected = {(each.namespace, each.holder) for each in overdue if streams.is_connected(state, each)}
    silent = len(set(suspects) - connected)
    return silent > 0 and Missing(silent, count_missing(state, review.scope).exited).suggests_network_cut


def _is_outage_about_to_be_ruled_out(state: State, review: BrakeReview) -> bool:
    """Return True if the brake engaged recently, and an outage will probably be ruled out at the brake's next check.

    This looks at each namespace where an outage is still possible. In every one of them, some holder must have renewed
    since the missing holders disappeared. The brake's check itself is in `scale_ins`.
    """
    since_ms = brake_scopes.engaged_since_ms(state, review.scope) or 0
    if state.clock_ms >= since_ms + DEPLOYMENT_MS:
        return False
    renewals_ms = (scale_ins.sample_renewing_holders(state, name).values() for name in review.unconfirmed)
    return all(max(each, default=0) > review.began_ms for each in renewals_ms)


def count_disconnected_holders(state: State) -> dict[str, int]:
    """Return the number of silent holders for each engaged brake that suspects a network failure.

    The keys are the brakes' scopes.

    A holder without a session stream looks silent even if it was simply killed. Such holders therefore count only if no
    holder in the cluster is renewing any more.
    """
    scopes = {name: {name} for name in state.brake_missing}
    if state.fleet_missing:
        scopes[FLEET] = {name for name, _ in state.fleet_missing}
    nobody_renews = not state.sessions.rows and not any(state.renewers_with_leases.values())
    silent_counts = {}
    for scope, names in scopes.items():
        is_silence_meaningful = nobody_renews or any(
            departures.get_loss_record(state, name).had_stream for name in names
        )
        review = scale_ins.get_scale_in_review(state, scope)
        if is_silence_meaningful and review is not None and _suspects_network_cut(state, review):
            silent_counts[scope] = count_missing(state, scope).silent
    return silent_counts
