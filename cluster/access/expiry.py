"""Rates how urgently a certificate or token must be replaced, and tracks which credentials callers still use.

Renewal tools replace a certificate after half or two thirds of its lifetime, so warnings begin only in its last
quarter. The alerts in deploy/prometheus use the same thresholds. Times are milliseconds since 1970.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS

RECENT_MS = HOUR_MS
"""How long after its last call a credential can still count as in use."""
IDLE_MS_MIN = 5 * MINUTE_MS
IDLE_GAPS = 3
"""How many of its longest intervals between calls an expiring certificate must stay idle to count as no longer used.

With 3, a certificate that was used at least every 10 minutes counts as unused after 30 idle minutes. It must also have
been idle for at least `IDLE_MS_MIN`.
"""
USES_MAX = 256
"""The most certificates that are tracked for one credential that a grant accepts (one entry in its `proofs`).

Beyond this limit, the least recently used certificate is dropped.
"""
LONG_LIFETIME_MS = 120 * DAY_MS
"""The shortest lifetime at which a certificate counts as long-lived.

A CA certificate with a shorter lifetime is assumed to be rotated automatically. Its expiry is therefore reported only
if it is the first certificate in its chain to expire.
"""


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
"""Rows of (urgency, time left, fraction of the lifetime left).

An urgency applies when a credential is below both limits.
"""


class Validity(NamedTuple):
    """The expiry time and the total lifetime of a certificate or token."""

    expires_ms: int
    lifetime_ms: int = 0
    """The total lifetime, or 0 if it is unknown, as for a token.

    With 0, the urgency depends only on the time left.
    """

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


def most_urgent_expiry(validities: Sequence[Validity], now_ms: int) -> Validity:
    """Return the validity period with the highest urgency.

    If several are equally urgent, return the first to expire.
    """
    return min(validities, key=lambda each: (-each.urgency(now_ms), each.expires_ms))


def most_urgent_expiry_in_chain(chain: Sequence[Validity], now_ms: int) -> Validity:
    """Return the validity period of the certificate in the chain that most urgently needs to be replaced.

    A short-lived certificate is considered only if it is the first in the chain to expire.
    """
    first_ms = min(each.expires_ms for each in chain)
    return most_urgent_expiry(
        [each for each in chain if each.expires_ms == first_ms or not each.is_short_lived], now_ms
    )


@dataclass(slots=True)
class _Use:
    """The usage record of one certificate or token."""

    validity: Validity
    last_call_ms: int
    longest_gap_ms: int = 0
    has_successor: bool = False
    """True if this certificate appears to have been replaced.

    That is so if, after its last call, a new certificate with the same name and a later expiry came into use.
    """

    @property
    def is_overdue(self) -> bool:
        """True if the credential was still being used after it should have been renewed."""
        return self.validity.urgency(self.last_call_ms) is not Urgency.NONE

    def should_report_expiry(self, now_ms: int) -> bool:
        """Return True if the credential still counts as in use, so that the node's status should list its expiry."""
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
        """Return True if this record of a credential's use is no longer needed.

        If the credential was still used after it should have been renewed, the record is kept until the credential
        expires. The reason is that the record measures the interval between calls, so it must last until the next call,
        and a nightly job calls only once a day.
        """
        may_call_again = self.is_overdue and now_ms < self.validity.expires_ms
        return now_ms - self.last_call_ms > RECENT_MS and not may_call_again


class CallerExpiries:
    """Tracks the expiry of the credentials that callers have used recently. Runs on the node's main loop.

    Many pods share one name, but each pod has its own certificate. So only an actual call proves that an old
    certificate is still needed.
    """

    def __init__(self) -> None:
        self._uses: dict[tuple[str, str], dict[Validity, _Use]] = {}

    def record_call(self, name: str, proof: str, validity: Validity, now_ms: int) -> None:
        """Record a call that was made with a credential.

        `name` is the credential's display name, and `proof` is the entry in the grant's `proofs` that the caller
        matched.
        """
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

    def credentials_in_use(self, now_ms: int) -> list[tuple[str, Validity]]:
        """Return (name, validity) for the most urgent credential in use under each name, sorted by falling urgency."""
        by_name: dict[str, list[Validity]] = {}
        for (name, _), uses in self._uses.items():
            by_name.setdefault(name, []).extend(
                each.validity for each in uses.values() if each.should_report_expiry(now_ms)
            )
        rows = [(name, most_urgent_expiry(validities, now_ms)) for name, validities in by_name.items() if validities]
        return sorted(rows, key=lambda row: (-row[1].urgency(now_ms), row[1].expires_ms, row[0]))

    def forget_unused(self, now_ms: int) -> None:
        for key, uses in list(self._uses.items()):
            self._uses[key] = {validity: use for validity, use in uses.items() if not use.may_be_forgotten(now_ms)}
            if not self._uses[key]:
                del self._uses[key]
