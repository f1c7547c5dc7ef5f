"""Checks the invariants from outside: from acknowledgements, removals from the store, and the stamps of batches.

Times are the world's nanoseconds. The oracle shares no code with `cluster` and reads no node's state, so that it cannot
repeat their mistakes.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass, field

from garbagetruck.chaos.model import NEVER_NS, NS_PER_MS, CleanupOrder, LeaseModel, Promise, misordered_tokens


@dataclass(slots=True)
class Span:
    """A time in which no cleanup may begin that removes a key."""

    why: str
    since_ns: int
    until_ns: int


@dataclass(frozen=True, slots=True)
class Removal:
    key: str
    token: int
    at_ns: int


@dataclass(slots=True)
class Oracle:
    """Checks each event as it happens. `fail` receives violations; `now_ns` is the world's time."""

    now_ns: Callable[[], int]
    fail: Callable[[str], None]
    foreign: set[str] = field(default_factory=set)
    """Keys that no lease ever named."""
    model: LeaseModel = field(default_factory=LeaseModel)
    order: CleanupOrder = field(default_factory=CleanupOrder)
    ended: set[str] = field(default_factory=set)
    """The leases that the cluster has called ended."""
    removals: list[Removal] = field(default_factory=list)
    spared: dict[str, list[Span]] = field(default_factory=dict)
    """By key."""
    timers: set[str] = field(default_factory=set)
    """The leases that nobody has renewed, or has promised to renew."""
    attached: set[str] = field(default_factory=set)
    """The sessions that have had a stream."""
    repeated_ns: dict[str, int] = field(default_factory=lambda: defaultdict(lambda: NEVER_NS))
    """When a node last accepted the repeat of each name's keep."""
    _silent: set[str] = field(default_factory=set)
    """The holders of which any other lease has expired."""
    _answers: dict[str, tuple[str, int]] = field(default_factory=dict)
    _first_sent_ns: dict[str, int] = field(default_factory=dict)
    _attempts: Counter[str] = field(default_factory=Counter)
    """How many attempts at each request may have an effect."""
    _created: dict[str, str] = field(default_factory=dict)
    _given_up: set[str] = field(default_factory=set)
    _digests: dict[int, tuple[int, str]] = field(default_factory=dict)
    _least_lead_ns: int | None = None
    _stamps: list[tuple[int, int]] = field(default_factory=list)

    # -- clients ----------------------------------------------------------------------------------------------

    def attempted(self, request_id: str) -> None:
        """A client sends an attempt at an acquire."""
        self._first_sent_ns.setdefault(request_id, self.now_ns())
        self._attempts[request_id] += 1

    def not_applied(self, request_id: str, error: str) -> None:
        """An attempt failed with an error that promises that nothing was applied, nor will be."""
        self._attempts[request_id] -= 1
        if request_id in self._created and not self._attempts[request_id]:
            self.fail(f"I11: lease {self._created[request_id]} was made, and its request answered with {error}")

    def acquired(
        self,
        *,
        request_id: str,
        lease_id: str,
        key: str,
        token: int,
        sent_ns: int,
        remaining_ms: int,
        session_id: str = "",
    ) -> None:
        """An acquire was acknowledged, just now. `remaining_ms` 0: the answer is that the lease is over already."""
        first_sent_ns = self._first_sent_ns.get(request_id, sent_ns)
        first = self._answers.setdefault(request_id, (lease_id, token))
        if first != (lease_id, token):
            self.fail(f"I6: request {request_id} was answered with {first} and then with {(lease_id, token)}")
        lease = self.model.grant(
            Promise(
                lease_id=lease_id,
                key=key,
                token=token,
                first_sent_ns=first_sent_ns,
                acked_ns=self.now_ns(),
                session_id=session_id,
                request_id=request_id,
            )
        )
        lease.lifetime.extend(sent_ns, remaining_ms)
        for violation in misordered_tokens(self.model.by_lease.values()):
            self.fail(violation)
        if not remaining_ms or {request_id, lease_id} & self._given_up:
            lease.release(first_sent_ns)  # nobody relies on it
            return
        # A removal may overtake the acknowledgement. Its token shows whether the lease existed by then.
        for removal in self.removals:
            if removal.key == key and first_sent_ns <= removal.at_ns < lease.until_ns and removal.token > token:
                self._removed_in_use(removal, lease)

    def renewed(self, lease_id: str, sent_ns: int, remaining_ms: int) -> None:
        if lease := self.model.by_lease.get(lease_id):
            lease.lifetime.extend(sent_ns, remaining_ms)

    def session_renewed(self, session_id: str, sent_ns: int, remaining_ms: int) -> None:
        self.model.sessions[session_id].extend(sent_ns, remaining_ms)

    def denied(self, lease_id: str) -> None:
        """A renewal was denied for lack of a right, just now."""
        if lease := self.model.by_lease.get(lease_id):
            lease.lifetime.deny(self.now_ns())

    def session_denied(self, session_id: str) -> None:
        self.model.sessions[session_id].deny(self.now_ns())

    def releasing(self, named: str) -> None:
        """A client stops relying on a lease, whatever becomes of the call. It names the lease, or its request."""
        self._given_up.add(named)
        for lease in (each for each in self.model.by_lease.values() if named in (each.lease_id, each.request_id)):
            lease.release(self.now_ns())

    def releasing_all(self, key: str) -> None:
        for lease in self.model.by_key.get(key, ()):
            lease.release(self.now_ns())

    def closing(self, session_id: str) -> None:
        self.model.sessions[session_id].close(self.now_ns())

    def told_ended(self, lease_id: str, what: str) -> None:
        """The cluster said that a lease is over: by a refusal, an event, or in a linearizable read."""
        self.ended.add(lease_id)
        if self.protected(lease_id):
            lease = self.model.by_lease[lease_id]
            left_ms = (lease.until_ns - self.now_ns()) / NS_PER_MS
            self.fail(f"I7: lease {lease_id} on {lease.key} was ended {left_ms:.3f} ms too early, or more ({what})")

    def session_told_ended(self, session_id: str, what: str) -> None:
        session = self.model.sessions[session_id]
        if (left_ns := min(session.until_ns, session.closed_ns) - self.now_ns()) > 0:
            self.fail(f"I7: session {session_id} was ended {left_ns / NS_PER_MS:.3f} ms too early, or more ({what})")

    def protected(self, lease_id: str) -> bool:
        """Whether its client may rely on the lease now."""
        return lease_id in self.model.by_lease and self.model.by_lease[lease_id].relied_on(self.now_ns())

    def spare(self, key: str, why: str, until_ns: int = NEVER_NS) -> Span:
        """No cleanup of the key may begin from now on. An earlier attempt may still take effect."""
        self.spared.setdefault(key, []).append(span := Span(why, self.now_ns(), until_ns))
        return span

    # -- the store --------------------------------------------------------------------------------------------

    def removed(self, key: str, bearing: int, token: int, asked_ns: int | None = None) -> None:
        """A cleanup removed an object, just now. `asked_ns`: when its handler asked the store for it, if not now."""
        begun_ns = self.now_ns() if asked_ns is None else asked_ns
        for span in self.spared.get(key, ()):
            if span.since_ns <= begun_ns < span.until_ns:
                self.fail(f"I1: {key} was removed under token {token}, by a cleanup that began while {span.why}")
        removal = Removal(key, token, self.now_ns())
        self.removals.append(removal)
        if key in self.foreign:
            self.fail(f"I1: {key}, which no resource names, was removed under token {token}")
        for lease in self.model.denied(key):
            self.fail(f"I12: {key} was removed, though the holder of {lease.lease_id} was denied a renewal")
        if earlier := self.order.waiting_for(key):
            self.fail(f"I1: {key} was removed out of order, before {', '.join(earlier)}")
        self.order.done.add(key)
        if bearing >= token:
            self.fail(f"I5: {key}, which bears {bearing}, was removed under {token}")
        for lease in self.model.protecting(key, removal.at_ns):
            self._removed_in_use(removal, lease)

    def _removed_in_use(self, removal: Removal, lease: Promise) -> None:
        left_ms = (lease.until_ns - removal.at_ns) / NS_PER_MS
        self.fail(
            f"I1: {removal.key} was removed under token {removal.token} while lease {lease.lease_id} "
            f"(token {lease.token}) was acknowledged and had {left_ms:.3f} ms left"
        )

    def late_ms(self) -> list[float]:
        """Return the delay from last expiry to removal, for the objects whose leases all expired."""
        late: list[float] = []
        for removal in self.removals:
            leases = [each for each in self.model.by_key.get(removal.key, ()) if each.token < removal.token]
            if leases and all(each.given_up_ns == NEVER_NS for each in leases):
                late.append((removal.at_ns - max(each.until_ns for each in leases)) / NS_PER_MS)
        return late

    # -- the cluster, from outside ----------------------------------------------------------------------------

    def created(self, request_id: str, lease_id: str, *, is_timer: bool = False) -> None:
        """An applied entry created a lease. That of a ticket has no request id."""
        if is_timer:
            self.timers.add(lease_id)
        if request_id and not self._attempts[request_id]:
            self.fail(f"I11: lease {lease_id} was made, after its request had failed")
        if request_id and (first := self._created.setdefault(request_id, lease_id)) != lease_id:
            self.fail(f"I6: request {request_id} made two leases, {first} and {lease_id}")

    def expired(self, lease_id: str, holder: str) -> None:
        """An applied entry let a lease expire."""
        self.told_ended(lease_id, "by its event")
        if lease_id not in self.timers:
            self._silent.add(holder)

    def counted_as_cut_off(self, holder: str) -> None:
        """The brakes count this holder among those that may be cut off."""
        if holder not in self._silent:
            self.fail(f"I4: {holder} counts towards the brake, although only its timers have expired")

    def began_again(self, lost_tokens: Container[int]) -> None:
        """The cluster was restored. It lacks these leases, and may lack any recent request, session, denial or hold."""
        for lease in self.model.by_lease.values():
            lease.lifetime.denied = False
            if lease.token in lost_tokens:
                lease.release(self.now_ns())
        for session in self.model.sessions.values():
            session.until_ns = 0
        for each in (self.spared, self._answers, self._created, self._digests, self._stamps, self.attached):
            each.clear()
        self._least_lead_ns = None

    def applied(self, node: str, index: int, digest: int) -> None:
        """A node's state after an entry."""
        first, who = self._digests.setdefault(index, (digest, node))
        if first != digest:
            self.fail(f"I3: at index {index}, {node} and {who} have different digests")

    def digest_at(self, index: int) -> int | None:
        """Return the nodes' digest after that entry, or None if no node has reported it."""
        found = self._digests.get(index)
        return None if found is None else found[0]

    def restored(self, node: str, index: int, digest: int) -> None:
        """A node restored a snapshot of the state at this index."""
        known = max((each for each in self._digests if each <= index), default=0)
        if known and self._digests[known][0] != digest:
            self.fail(f"I3: {node} was restored as behind {index}, with another digest than others behind {known}")

    def stamped(self, clock_ms: int, stamped_at_ns: int) -> None:
        """A batch was committed; when it was stamped, and with what. In the order of the log."""
        lead_ns = clock_ms * NS_PER_MS - stamped_at_ns
        if self._least_lead_ns is not None and lead_ns >= self._least_lead_ns + NS_PER_MS:
            gained_ms = (lead_ns - self._least_lead_ns) / NS_PER_MS
            self.fail(f"I7: cluster time gained {gained_ms:.3f} ms on real time, up to the stamp {clock_ms}")
        self._least_lead_ns = lead_ns if self._least_lead_ns is None else min(lead_ns, self._least_lead_ns)
        self._stamps.append((stamped_at_ns, clock_ms))

    def no_majority(self, from_ns: int, to_ns: int, allowance_ms: int) -> None:
        """Between these moments no node could reach a majority. Called when all that was stamped in it is known."""
        before = [stamp for stamp in self._stamps if stamp[0] <= from_ns]
        after = [stamp for stamp in self._stamps if stamp[0] >= to_ns]
        if not before or not after:
            return
        (early_ns, early_ms), (late_ns, late_ms) = before[-1], after[0]
        available_ms = ((late_ns - early_ns) - (to_ns - from_ns)) / NS_PER_MS
        if late_ms - early_ms > available_ms + allowance_ms:
            self.fail(
                f"I7: cluster time advanced by {late_ms - early_ms} ms around {(to_ns - from_ns) / NS_PER_MS:.0f} ms "
                f"without a majority, with one for {available_ms:.0f} ms only"
            )
