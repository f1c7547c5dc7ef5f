"""A model of leases and cleanups, against which unit tests, the simulator and the checkers verify the product.

The model records what the cluster promised to clients. A lease lasts for the TTL in the response, counted from when the
request was sent, unless the holder releases it earlier. Until then, the cluster must neither clean the resource (I1)
nor report the lease as ended (I7). Fencing tokens must increase (I5). A holder whose renewal was denied is known to be
alive, so its resource must outlast the lease (I12). The steps of a cleanup must run in order.

This module shares no code with `cluster` and reads no node's state, so it cannot repeat their bugs.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

# These units are not imported from `base`, because the model must share no code with the product that it checks.
NS_PER_MS = 1_000_000
NS_PER_S = 1_000_000_000

NEVER_NS = 1 << 62


@dataclass(slots=True)
class Lifetime:
    """The promised lifetime of a session, or of a lease that has no session."""

    until_ns: int = 0
    closed_ns: int = NEVER_NS
    """When the holder first sent a request to close the session."""
    denied: bool = False
    """True if a renewal was denied before the lifetime ended, and no renewal has succeeded since."""

    def extend(self, sent_ns: int, remaining_ms: int) -> None:
        """Record a successful acquire or renewal. A response with no remaining time extends nothing."""
        if remaining_ms > 0:
            self.until_ns = max(self.until_ns, sent_ns + remaining_ms * NS_PER_MS)
            self.denied = False

    def deny(self, answered_ns: int) -> None:
        """Record that a renewal was denied for lack of permission. A denial after the expiry is ignored."""
        if answered_ns < self.until_ns:
            self.denied = True

    def close(self, sent_ns: int) -> None:
        self.closed_ns = min(self.closed_ns, sent_ns)


@dataclass(slots=True, kw_only=True)
class Promise:
    """One acknowledged lease on the resource `key`."""

    lease_id: str
    key: str
    token: int
    first_sent_ns: int
    """When the client sent the first request that may have created the lease."""
    acked_ns: int
    session_id: str = ""
    request_id: str = ""
    client: str = ""
    lifetime: Lifetime = field(default_factory=Lifetime)
    """The lifetime of the lease. All leases of a session share the session's `Lifetime` object."""
    released_ns: int = NEVER_NS

    @property
    def until_ns(self) -> int:
        return self.lifetime.until_ns

    @property
    def release_or_close_sent_ns(self) -> int:
        """When the holder first sent a request to release the lease or to close its session."""
        return min(self.released_ns, self.lifetime.closed_ns)

    def release(self, sent_ns: int) -> None:
        """Record that the holder sent a release. The holder stops relying on the lease even if that request fails."""
        self.released_ns = min(self.released_ns, sent_ns)

    def is_relied_on_at(self, at_ns: int) -> bool:
        """Return True if, at `at_ns`, the lease has been acknowledged and has neither expired nor been released."""
        return self.acked_ns <= at_ns < min(self.until_ns, self.release_or_close_sent_ns)


@dataclass(slots=True)
class LeaseModel:
    """All leases and sessions that the cluster acknowledged during one run."""

    by_lease: dict[str, Promise] = field(default_factory=dict)
    by_key: dict[str, list[Promise]] = field(default_factory=dict)
    sessions: dict[str, Lifetime] = field(default_factory=lambda: defaultdict(Lifetime))

    def grant(self, promise: Promise) -> Promise:
        """Add an acknowledged lease and return it. If the lease id is already known, return the existing record."""
        if promise.lease_id not in self.by_lease:
            if promise.session_id:
                promise.lifetime = self.sessions[promise.session_id]
            self.by_lease[promise.lease_id] = promise
            self.by_key.setdefault(promise.key, []).append(promise)
        return self.by_lease[promise.lease_id]

    def find_protecting_leases(self, key: str, at_ns: int) -> list[Promise]:
        """Return the leases that forbid a cleanup of the resource at `at_ns` (I1)."""
        return [each for each in self.by_key.get(key, ()) if each.is_relied_on_at(at_ns)]

    def find_denied_leases(self, key: str) -> list[Promise]:
        """Return the resource's leases whose renewal was denied for lack of permission.

        Their holders are known to be alive, so the cluster must put a hold on the resource, and must not clean it even
        after the leases expire (I12). Call `release` on these leases when that hold is removed.
        """
        return [
            each
            for each in self.by_key.get(key, ())
            if each.lifetime.denied and each.release_or_close_sent_ns == NEVER_NS
        ]


@dataclass(slots=True)
class CleanupOrder:
    """Tracks the required order of the steps of multi-step cleanups. Each step is identified by its target."""

    earlier: dict[str, Sequence[str]] = field(default_factory=dict)
    done: set[str] = field(default_factory=set)

    def register(self, targets: Sequence[str]) -> None:
        """Record that a new resource has these targets, which must be cleaned in the given order."""
        self.done.difference_update(targets)
        self.earlier.update({target: targets[:position] for position, target in enumerate(targets)})

    def find_pending_earlier_steps(self, target: str) -> list[str]:
        """Return the targets that are not cleaned yet, and must be cleaned before `target`."""
        return [each for each in self.earlier.get(target, ()) if each not in self.done]


def find_misordered_tokens(promises: Iterable[Promise]) -> Iterator[str]:
    """Yield a message for each violation of the order of fencing tokens (I5).

    No two leases may share a token. A lease that was requested after another lease was acknowledged must have the
    higher token.
    """
    leases = sorted(promises, key=lambda each: each.token)
    for one, other in pairwise(leases):
        if one.token == other.token:
            yield f"I5: token {one.token} was issued to {one.lease_id} and to {other.lease_id}"
    # If lease B was requested after lease A was acknowledged, then B must have the higher token.
    earliest: Promise | None = None
    for lease in reversed(leases):
        if earliest is not None and earliest.acked_ns < lease.first_sent_ns:
            yield (
                f"I5: token {lease.token} of {lease.lease_id} is not above {earliest.token} of {earliest.lease_id},"
                f" which was acknowledged before {lease.lease_id} was requested"
            )
        if earliest is None or lease.acked_ns < earliest.acked_ns:
            earliest = lease
