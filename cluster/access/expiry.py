"""How urgent the expiry of a certificate or token is, and which credentials callers still use.

Tools renew a certificate after half or two thirds of its lifetime, so no warning begins before its last quarter. The
alerts in deploy/prometheus have the same thresholds. Times are milliseconds since 1970.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS

RECENT_MS = HOUR_MS
"""The longest time after its last call for which a credential counts as in use."""
IDLE_MS_MIN = 5 * MINUTE_MS
IDLE_GAPS = 3
"""An expiring certificate is out of use after this many times its longest gap between calls, or `IDLE_MS_MIN`."""
USES_MAX = 256
"""The certificates that are remembered for one proof of a grant. Beyond that the least recently used is forgotten."""
LONG_LIFETIME_MS = 120 * DAY_MS
"""A CA with a shorter lifetime is rotated by a tool, so it matters only once it would cut a certificate short."""


class Urgency(IntEnum):
    """How soon somebody must replace a credential."""

    NONE = 0
    SOON = 1
    NOW = 2
    CRITICAL = 3


THRESHOLDS = (
    (Urgency.CRITICAL, DAY_MS, 1 / 10),
    (Urgency.NOW, 7 * DAY_MS, 1 / 6),
    (Urgency.SOON, 30 * DAY_MS, 1 / 4),
)
"""(urgency, time left, share of the lifetime left). An urgency begins when less than both is left."""


class Validity(NamedTuple):
    """When a credential expires, and how long it is valid in all."""

    expires_ms: int
    lifetime_ms: int = 0
    """0 if it is unknown, as for a token. Then only the time left counts."""

    def urgency(self, now_ms: int) -> Urgency:
        left_ms = self.expires_ms - now_ms
        share_left = left_ms / self.lifetime_ms if self.lifetime_ms > 0 else 0
        for urgency, left_ms_max, share_max in THRESHOLDS:
            if left_ms < left_ms_max and share_left < share_max:
                return urgency
        return Urgency.NONE

    @property
    def is_short_lived(self) -> bool:
        return 0 < self.lifetime_ms < LONG_LIFETIME_MS


def most_urgent(validities: Sequence[Validity], now_ms: int) -> Validity:
    """The one with the highest urgency. Among equals it is the first to expire."""
    return min(validities, key=lambda each: (-each.urgency(now_ms), each.expires_ms))


def weakest_link(chain: Sequence[Validity], now_ms: int) -> Validity:
    """The one to report, of a certificate and all that it depends on."""
    first_ms = min(each.expires_ms for each in chain)
    return most_urgent([each for each in chain if each.expires_ms == first_ms or not each.is_short_lived], now_ms)


@dataclass(slots=True)
class _Use:
    """The calls that were made with one credential."""

    validity: Validity
    last_call_ms: int
    longest_gap_ms: int = 0
    has_successor: bool = False
    """Since its last call, a certificate with the same name and a later expiry has made its first."""

    @property
    def is_overdue(self) -> bool:
        """Whether it was used after it should have been renewed."""
        return self.validity.urgency(self.last_call_ms) is not Urgency.NONE

    def is_reported(self, now_ms: int) -> bool:
        idle_ms = now_ms - self.last_call_ms
        if idle_ms > RECENT_MS:
            return False
        if self.validity.urgency(now_ms) is Urgency.NONE:
            return True
        if self.has_successor or not self.is_overdue:
            return False
        is_token = not self.validity.lifetime_ms
        return is_token or idle_ms <= max(IDLE_MS_MIN, IDLE_GAPS * self.longest_gap_ms)

    def may_be_forgotten(self, now_ms: int) -> bool:
        """An overdue one stays until it expires, so that the gap of a nightly job is known at its next call."""
        may_call_again = self.is_overdue and now_ms < self.validity.expires_ms
        return now_ms - self.last_call_ms > RECENT_MS and not may_call_again


class CallerExpiries:
    """The credentials of a node's recent callers. Runs on the node's main loop.

    Many pods share a name, and each has its own certificate. So only a call proves that an old one is still needed.
    """

    def __init__(self) -> None:
        self._uses: dict[tuple[str, str], dict[Validity, _Use]] = {}

    def note_call(self, name: str, proof: str, validity: Validity, now_ms: int) -> None:
        """Record a call. `name` is for people, and `proof` is the entry of the grant that the caller matched."""
        uses = self._uses.setdefault((name, proof), {})
        use = uses.pop(validity, None)
        if use is None:
            use = _Use(validity, now_ms)
            for other in uses.values():
                other.has_successor |= other.validity.expires_ms < validity.expires_ms
        use.longest_gap_ms = max(use.longest_gap_ms, now_ms - use.last_call_ms)
        use.last_call_ms = now_ms
        use.has_successor = False
        uses[validity] = use
        if len(uses) > USES_MAX:
            del uses[next(iter(uses))]

    def in_use(self, now_ms: int) -> list[tuple[str, Validity]]:
        """The most urgent credential of each name, with the most urgent names first."""
        by_name: dict[str, list[Validity]] = {}
        for (name, _), uses in self._uses.items():
            by_name.setdefault(name, []).extend(each.validity for each in uses.values() if each.is_reported(now_ms))
        rows = [(name, most_urgent(validities, now_ms)) for name, validities in by_name.items() if validities]
        return sorted(rows, key=lambda row: (-row[1].urgency(now_ms), row[1].expires_ms, row[0]))

    def forget_unused(self, now_ms: int) -> None:
        for key, uses in list(self._uses.items()):
            self._uses[key] = {validity: use for validity, use in uses.items() if not use.may_be_forgotten(now_ms)}
            if not self._uses[key]:
                del self._uses[key]
