"""The model of leases and cleanups by which unit tests, the simulator and the scenarios' checkers all judge.

It holds what clients were promised. A lease lasts for the answered TTL, counted from when the call was sent, unless its
holder gives it up. Until then nothing may clean its resource (I1) or call it ended (I7). Tokens rise (I5).
A holder whose renewal was denied is alive, so its resource stays beyond that (I12). A list of cleanups runs in order.

It shares no code with `cluster` and reads no node's state, so it cannot repeat their mistakes.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

NS_PER_MS, NS_PER_S = 1_000_000, 1_000_000_000
"""Not those of `base`: what judges the product shares no code with it."""

NEVER_NS = 1 << 62


@dataclass(slots=True)
class Lifetime:
    """How long a session lasts, or a lease without one."""

    until_ns: int = 0
    closed_ns: int = NEVER_NS
    """When the session's holder first sent a close."""
    denied: bool = False
    """A renewal was denied while it lasted, and none has succeeded since."""

    def extend(self, sent_ns: int, remaining_ms: int) -> None:
        """Note an acknowledged acquire or renewal. An answer with no time left promises nothing."""
        if remaining_ms > 0:
            self.until_ns = max(self.until_ns, sent_ns + remaining_ms * NS_PER_MS)
            self.denied = False

    def deny(self, answered_ns: int) -> None:
        """Note a renewal that was denied for lack of a right. A denial after the end promises nothing."""
        self.denied |= answered_ns < self.until_ns

    def close(self, sent_ns: int) -> None:
        self.closed_ns = min(self.closed_ns, sent_ns)


@dataclass(slots=True, kw_only=True)
class Promise:
    """One acknowledged lease on the resource `key`."""

    lease_id: str
    key: str
    token: int
    first_sent_ns: int
    """When the first attempt was sent that may have made it."""
    acked_ns: int
    session_id: str = ""
    request_id: str = ""
    client: str = ""
    lifetime: Lifetime = field(default_factory=Lifetime)
    """The leases of a session share the session's."""
    released_ns: int = NEVER_NS

    @property
    def until_ns(self) -> int:
        return self.lifetime.until_ns

    @property
    def given_up_ns(self) -> int:
        """When its holder first sent a release, or the close of its session."""
        return min(self.released_ns, self.lifetime.closed_ns)

    def release(self, sent_ns: int) -> None:
        """The holder stops relying on the lease, whatever becomes of the call."""
        self.released_ns = min(self.released_ns, sent_ns)

    def relied_on(self, at_ns: int) -> bool:
        """Whether the holder knows of the lease and may rely on it at this moment."""
        return self.acked_ns <= at_ns < min(self.until_ns, self.given_up_ns)


@dataclass(slots=True)
class LeaseModel:
    """All promises of one history."""

    by_lease: dict[str, Promise] = field(default_factory=dict)
    by_key: dict[str, list[Promise]] = field(default_factory=dict)
    sessions: dict[str, Lifetime] = field(default_factory=lambda: defaultdict(Lifetime))

    def grant(self, promise: Promise) -> Promise:
        """Add a lease. If an earlier answer named it, return that promise instead."""
        if promise.lease_id not in self.by_lease:
            if promise.session_id:
                promise.lifetime = self.sessions[promise.session_id]
            self.by_lease[promise.lease_id] = promise
            self.by_key.setdefault(promise.key, []).append(promise)
        return self.by_lease[promise.lease_id]

    def protecting(self, key: str, at_ns: int) -> list[Promise]:
        """I1: return the leases that forbid a cleanup of the resource at this moment."""
        return [each for each in self.by_key.get(key, ()) if each.relied_on(at_ns)]

    def denied(self, key: str) -> list[Promise]:
        """I12: return the leases that forbid a cleanup even after their end. `release` them when their hold goes."""
        return [each for each in self.by_key.get(key, ()) if each.lifetime.denied and each.given_up_ns == NEVER_NS]


@dataclass(slots=True)
class CleanupOrder:
    """The lists of cleanups in one history, by target."""

    earlier: dict[str, Sequence[str]] = field(default_factory=dict)
    done: set[str] = field(default_factory=set)

    def register(self, targets: Sequence[str]) -> None:
        """A new resource owns these targets, in this order."""
        self.done.difference_update(targets)
        self.earlier.update({target: targets[:position] for position, target in enumerate(targets)})

    def waiting_for(self, target: str) -> list[str]:
        """Return the earlier targets that are not done. While there are any, this one's cleanup may not begin."""
        return [each for each in self.earlier.get(target, ()) if each not in self.done]


def misordered_tokens(promises: Iterable[Promise]) -> Iterator[str]:
    """I5: a lease asked for after another was acknowledged has the higher token; no two have the same."""
    leases = sorted(promises, key=lambda each: each.token)
    for one, other in pairwise(leases):
        if one.token == other.token:
            yield f"I5: token {one.token} was issued to {one.lease_id} and to {other.lease_id}"
    # In token order, no lease may have been requested after one with a higher token was acknowledged.
    earliest: Promise | None = None
    for lease in reversed(leases):
        if earliest is not None and earliest.acked_ns < lease.first_sent_ns:
            yield (
                f"I5: token {lease.token} of {lease.lease_id} is not above {earliest.token} of {earliest.lease_id},"
                " which was acknowledged before it was asked for"
            )
        if earliest is None or lease.acked_ns < earliest.acked_ns:
            earliest = lease
