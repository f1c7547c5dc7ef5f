"""What an engaged brake means for an operator: whom it waits for, and whether somebody must act.

Nothing here changes the state, or decides what a brake holds.
"""

from typing import NamedTuple

from garbagetruck.base.plurals import counted
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.cluster.machine import brake_scopes, departures, scale_ins
from garbagetruck.cluster.machine.brake_scopes import FLEET
from garbagetruck.cluster.machine.model import BrakeReview, BrakeSettings
from garbagetruck.cluster.machine.state import State

DEPLOYMENT_MS = 2 * MINUTE_MS
"""How long a deployment may take to start its new holders before an operator hears of their absence."""


class Missing(NamedTuple):
    """The holders that an engaged brake waits for."""

    silent: int = 0
    """They may be cut off and still at work."""
    exited: int = 0

    @property
    def clause(self) -> str:
        """The words that follow the brake's reason. They are never stored."""
        if self.silent:
            others = f", and {self.exited} more exited" if self.exited else ""
            return f"; it waits for {counted(self.silent, 'silent holder')} that may be cut off{others}"
        if self.exited:
            return f"; {counted(self.exited, 'holder')} exited, and it waits for replacements"
        return ""

    @property
    def suggests_cut(self) -> bool:
        """Whether more are silent than a deployment or a scale-in explains. A kill in a native call shows no exit."""
        return self.silent > self.exited or self.silent >= BrakeSettings().holders_min


def count_missing(state: State, scope: str) -> Missing:
    exited = 0
    if state.exits.rows:
        exited = sum(departures.has_exited(state, key) for key in brake_scopes.awaited(state, scope))
    return Missing(brake_scopes.count_awaited(state, scope) - exited, exited)


def needs_operator(state: State, scope: str) -> bool:
    """Whether the brake is engaged, and holders may be unable to reach the cluster. Any other ends without harm."""
    review = scale_ins.review_of(state, scope)
    if review is None:
        return False
    if not state.features.scale_ins or _suspects_cut(state, review):
        return True
    if review.unconfirmed:
        return not _is_about_to_be_confirmed(state, review)
    return state.clock_ms >= review.renewed_ms + DEPLOYMENT_MS


def _suspects_cut(state: State, review: BrakeReview) -> bool:
    """Whether the holders that engaged the brake may be cut off. One whose stream is open is not."""
    suspects = scale_ins.suspects_of(state, review)
    if suspects is None:
        return True
    overdue = (state.sessions[each] for each in state.overdue)
    connected = {(each.namespace, each.holder) for each in overdue if departures.is_connected(state, each)}
    silent = len(set(suspects) - connected)
    return silent > 0 and Missing(silent, count_missing(state, review.scope).exited).suggests_cut


def _is_about_to_be_confirmed(state: State, review: BrakeReview) -> bool:
    """Whether the brake has only just engaged, and somebody has renewed since the loss in each of its namespaces."""
    since_ms = brake_scopes.engaged_since_ms(state, review.scope) or 0
    if state.clock_ms >= since_ms + DEPLOYMENT_MS:
        return False
    renewals_ms = (scale_ins.renewing_holders(state, name).values() for name in review.unconfirmed)
    return all(max(each, default=0) > review.began_ms for each in renewals_ms)


def count_cut_off(state: State) -> dict[str, int]:
    """Count the silent holders of each engaged brake that suspects a network cut.

    A holder without a stream is silent after a kill, too. So such holders count only if no other renews any more.
    """
    scopes = {name: {name} for name in state.brake_missing}
    if state.fleet_missing:
        scopes[FLEET] = {name for name, _ in state.fleet_missing}
    is_deserted = not state.sessions.rows and not any(state.renewers_with_leases.values())
    found = {}
    for scope, names in scopes.items():
        is_silence_telling = is_deserted or any(departures.losses(state, name).had_stream for name in names)
        review = scale_ins.review_of(state, scope)
        if is_silence_telling and review is not None and _suspects_cut(state, review):
            found[scope] = count_missing(state, scope).silent
    return found
