"""Checks the lease invariants from outside the cluster, using responses, deletions and the timestamps of batches.

Times are in nanoseconds of simulated time. The oracle shares no code with `cluster` and reads no node's state, so that
it cannot repeat their mistakes.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass, field

from garbagetruck.chaos.model import NEVER_NS, NS_PER_MS, CleanupOrder, LeaseModel, Promise, find_misordered_tokens

SHORT_TIMER_NS_MAX = 3_600_000 * NS_PER_MS
"""An erasure waits for a timer of up to this length."""


@dataclass(slots=True)
class Span:
    """A period in which no cleanup of a certain key may begin.

    `why` is the reason, which the error message quotes if a cleanup begins anyway.
    """

    why: str
    since_ns: int
    until_ns: int
    delays_erasure: bool = True


@dataclass(frozen=True, slots=True)
class Removal:
    """The deletion of an object from the store, with the fencing token of the cleanup that deleted it."""

    key: str
    token: int
    at_ns: int


@dataclass(slots=True)
class Oracle:
    """Checks each event of a run against the lease invariants as it happens.

    `fail` is called with each violation, and `now_ns` returns the simulated time.
    """

    now_ns: Callable[[], int]
    fail: Callable[[str], None]
    foreign: set[str] = field(default_factory=set)
    """The keys of objects that were never leased, and so must never be deleted."""
    model: LeaseModel = field(default_factory=LeaseModel)
    order: CleanupOrder = field(default_factory=CleanupOrder)
    ended: set[str] = field(default_factory=set)
    """The ids of the leases that the cluster has reported as ended."""
    removals: list[Removal] = field(default_factory=list)
    spared: dict[str, list[Span]] = field(default_factory=dict)
    """The periods in which no cleanup may begin, by object key."""
    timers: set[str] = field(default_factory=set)
    """The ids of the timer leases: those that no client has renewed or has promised to renew."""
    marked: set[str] = field(default_factory=set)
    """The keys that are being erased."""
    denied_keeps: set[str] = field(default_factory=set)
    """The keys whose keep was denied. The client then renews the lease until its session ends (I12)."""
    attached: set[str] = field(default_factory=set)
    """The ids of the sessions that have had an open stream to a node."""
    repeated_ns: dict[str, int] = field(default_factory=lambda: defaultdict(lambda: NEVER_NS))
    """For each resource name, the time at which a node last accepted a repeated keep.

    A client repeats a keep if a restore may have lost it.
    """
    _silent: set[str] = field(default_factory=set)
    """The holders that have let a heartbeat lease expire.

    Timer leases do not count, because they are meant to expire.
    """
    _answers: dict[str, tuple[str, int]] = field(default_factory=dict)
    _first_sent_ns: dict[str, int] = field(default_factory=dict)
    _attempts: Counter[str] = field(default_factory=Counter)
    """For each acquire request, the number of attempts that may have been applied, or may still be."""
    _created: dict[str, str] = field(default_factory=dict)
    _given_up: set[str] = field(default_factory=set)
    _digests: dict[int, tuple[int, str]] = field(default_factory=dict)
    _least_lead_ns: int | None = None
    _stamps: list[tuple[int, int]] = field(default_factory=list)

    # -- clients ------------------------------------------------------------------------------------------------------

    def record_attempt(self, request_id: str) -> None:
        """Record that a client is sending an attempt of an acquire request."""
        self._first_sent_ns.setdefault(request_id, self.now_ns())
        self._attempts[request_id] += 1

    def record_acquire_not_applied(self, request_id: str, error: str) -> None:
        """Record that an acquire attempt failed with an error which guarantees that it is never applied (I11)."""
        self._attempts[request_id] -= 1
        if request_id in self._created and not self._attempts[request_id]:
            self.fail(f"I11: lease {self._created[request_id]} was created, although its request failed with {error}")

    def record_acquire(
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
        """Record and check an acquire that was just acknowledged.

        `remaining_ms` is 0 if the response reports that the lease has already ended.
        """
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
        for violation in find_misordered_tokens(self.model.by_lease.values()):
            self.fail(violation)
        if not remaining_ms or {request_id, lease_id} & self._given_up:
            lease.release(first_sent_ns)  # The lease has ended or was given up, so no client relies on it.
            return
        # The object may have been deleted before this acquire was acknowledged. If that cleanup had a higher fencing
        # token than the lease, then the lease already existed, and the deletion was wrong.
        for removal in self.removals:
            if removal.key == key and first_sent_ns <= removal.at_ns < lease.until_ns and removal.token > token:
                self._report_deletion_of_leased_object(removal, lease)

    def record_renewal(self, lease_id: str, sent_ns: int, remaining_ms: int) -> None:
        if lease := self.model.by_lease.get(lease_id):
            lease.lifetime.extend(sent_ns, remaining_ms)

    def record_session_renewal(self, session_id: str, sent_ns: int, remaining_ms: int) -> None:
        self.model.sessions[session_id].extend(sent_ns, remaining_ms)

    def record_denial(self, lease_id: str) -> None:
        """Record that a lease's renewal was just denied because of missing permissions or credentials."""
        if lease := self.model.by_lease.get(lease_id):
            lease.lifetime.deny(self.now_ns())

    def record_denied_keep(self, lease_id: str) -> None:
        if lease := self.model.by_lease.get(lease_id):
            self.denied_keeps.add(lease.key)

    def record_session_denial(self, session_id: str) -> None:
        self.model.sessions[session_id].deny(self.now_ns())

    def record_release(self, named: str) -> None:
        """Record that a client stops relying on a lease, whether or not its release succeeds.

        `named` is the id of the lease, or of the request that acquired it.
        """
        self._given_up.add(named)
        for lease in (each for each in self.model.by_lease.values() if named in (each.lease_id, each.request_id)):
            lease.release(self.now_ns())

    def record_all_leases_released(self, key: str) -> None:
        """Record that no holder may rely on its lease on `key` any longer."""
        for lease in self.model.by_key.get(key, ()):
            lease.release(self.now_ns())

    def release_long_timers(self, key: str) -> None:
        """Record that an erasure has ended the long timers on `key`. It must wait for all other leases."""
        for lease in self.model.by_key.get(key, ()):
            if lease.lease_id in self.timers and lease.until_ns - lease.acked_ns > SHORT_TIMER_NS_MAX:
                lease.release(self.now_ns())

    def record_session_close(self, session_id: str) -> None:
        self.model.sessions[session_id].close(self.now_ns())

    def check_reported_lease_end(self, lease_id: str, what: str) -> None:
        """Record that the cluster reported a lease as ended, and fail if its holder may still rely on it (I7).

        `what` describes the report, which is a refusal, an event or a linearizable read.
        """
        self.ended.add(lease_id)
        if self.is_protected(lease_id):
            lease = self.model.by_lease[lease_id]
            left_ms = (lease.until_ns - self.now_ns()) / NS_PER_MS
            self.fail(f"I7: lease {lease_id} on {lease.key} was ended at least {left_ms:.3f} ms too early ({what})")

    def check_reported_session_end(self, session_id: str, what: str) -> None:
        """Fail if the cluster reported a session as ended while its holder may still rely on it (I7)."""
        session = self.model.sessions[session_id]
        left_ns = min(session.until_ns, session.closed_ns) - self.now_ns()
        if left_ns > 0:
            self.fail(f"I7: session {session_id} was ended at least {left_ns / NS_PER_MS:.3f} ms too early ({what})")

    def is_protected(self, lease_id: str) -> bool:
        """Return True if the lease's holder may rely on the lease now."""
        return lease_id in self.model.by_lease and self.model.by_lease[lease_id].is_relied_on_at(self.now_ns())

    def forbid_cleanup(self, key: str, why: str, until_ns: int = NEVER_NS, *, delays_erasure: bool = True) -> Span:
        """Forbid cleanups of `key` to begin from now until `until_ns`. An earlier attempt may still take effect."""
        span = Span(why, self.now_ns(), until_ns, delays_erasure)
        self.spared.setdefault(key, []).append(span)
        return span

    # -- the store ----------------------------------------------------------------------------------------------------

    def check_removal(self, key: str, object_token: int, token: int, asked_ns: int | None = None) -> None:
        """Check the deletion of an object that a cleanup has just removed from the store.

        `object_token` is the fencing token with which the object was written, and `token` is the cleanup's. `asked_ns`
        is when the handler sent the delete request, and defaults to now.
        """
        begun_ns = self.now_ns() if asked_ns is None else asked_ns
        is_erasure = key in self.marked
        if is_erasure:
            self.release_long_timers(key)
        for span in self.spared.get(key, ()):
            if span.since_ns <= begun_ns < span.until_ns and (span.delays_erasure or not is_erasure):
                self.fail(f"I1: {key} was removed under token {token}, by a cleanup that began while {span.why}")
        removal = Removal(key, token, self.now_ns())
        self.removals.append(removal)
        if key in self.foreign:
            self.fail(f"I1: {key}, which no resource names, was removed under token {token}")
        for lease in self.model.find_denied_leases(key):
            self.fail(f"I12: {key} was removed, though the holder of {lease.lease_id} was denied a renewal")
        earlier = self.order.find_pending_earlier_steps(key)
        if is_erasure:  # A thing whose resource a restore has lost is erased on its own.
            earlier = [each for each in earlier if each in self.marked]
        if earlier:
            self.fail(f"I1: {key} was removed out of order, before {', '.join(earlier)}")
        self.order.done.add(key)
        if object_token >= token:
            self.fail(f"I5: {key}, which was written with token {object_token}, was removed under token {token}")
        for lease in self.model.find_protecting_leases(key, removal.at_ns):
            self._report_deletion_of_leased_object(removal, lease)

    def _report_deletion_of_leased_object(self, removal: Removal, lease: Promise) -> None:
        left_ms = (lease.until_ns - removal.at_ns) / NS_PER_MS
        self.fail(
            f"I1: {removal.key} was removed under token {removal.token} while lease {lease.lease_id} "
            f"(token {lease.token}) was acknowledged and had {left_ms:.3f} ms left"
        )

    def late_ms(self) -> list[float]:
        """Return the delay from the last lease's expiry to the deletion, for each object whose leases all expired."""
        late: list[float] = []
        for removal in self.removals:
            leases = [each for each in self.model.by_key.get(removal.key, ()) if each.token < removal.token]
            if leases and all(each.release_or_close_sent_ns == NEVER_NS for each in leases):
                late.append((removal.at_ns - max(each.until_ns for each in leases)) / NS_PER_MS)
        return late

    # -- the cluster, from outside ------------------------------------------------------------------------------------

    def check_lease_created(self, request_id: str, lease_id: str, *, is_timer: bool = False) -> None:
        """Check a lease that an applied entry has created (I6, I11). A ticket's lease has an empty `request_id`."""
        if is_timer:
            self.timers.add(lease_id)
        if request_id and not self._attempts[request_id]:
            self.fail(f"I11: lease {lease_id} was made, after its request had failed")
        if not request_id:
            return
        first = self._created.setdefault(request_id, lease_id)
        if first != lease_id:
            self.fail(f"I6: request {request_id} made two leases, {first} and {lease_id}")

    def check_lease_expired(self, lease_id: str, holder: str) -> None:
        """Check that a lease did not expire early. Unless it was a timer, note that its holder has stopped renewing."""
        self.check_reported_lease_end(lease_id, "by its event")
        if lease_id not in self.timers:
            self._silent.add(holder)

    def check_holder_may_count_for_brake(self, holder: str) -> None:
        """Fail if a brake counts this holder as possibly cut off, although the only leases it let expire were timers.

        Timers are meant to expire, so they are no sign of a network failure.
        """
        if holder not in self._silent:
            self.fail(
                f"I4: {holder} counts towards the brake, although the only leases that it let expire were timers,"
                " which are meant to expire"
            )

    def on_cluster_restored(self, lost_tokens: Container[int]) -> None:
        """Reset the expectations that a restore from a backup invalidates.

        The restored cluster lacks the leases with `lost_tokens`, and may lack any recent request, session, denial or
        hold.
        """
        for lease in self.model.by_lease.values():
            lease.lifetime.denied = False
            if lease.token in lost_tokens:
                lease.release(self.now_ns())
        for session in self.model.sessions.values():
            session.until_ns = 0
        for each in (self.spared, self._answers, self._created, self._digests, self._stamps, self.attached):
            each.clear()
        self._least_lead_ns = None

    def check_digest(self, node: str, index: int, digest: int) -> None:
        """Check that a node's state digest after the entry at `index` equals that of the other nodes (I3)."""
        first, who = self._digests.setdefault(index, (digest, node))
        if first != digest:
            self.fail(f"I3: at index {index}, {node} and {who} have different digests")

    def state_digest_at_index(self, index: int) -> int | None:
        """Return the nodes' state digest after the entry at `index`, or None if no node has reported it."""
        found = self._digests.get(index)
        return None if found is None else found[0]

    def check_restored_digest(self, node: str, index: int, digest: int) -> None:
        """Check that a node which loaded a snapshot at `index` has the same digest as other nodes there (I3)."""
        known = max((each for each in self._digests if each <= index), default=0)
        if known and self._digests[known][0] != digest:
            self.fail(
                f"I3: {node} loaded a snapshot at index {index},"
                f" and its digest differs from the nodes' digest at index {known}"
            )

    def check_batch_time(self, clock_ms: int, stamped_at_ns: int) -> None:
        """Check that cluster time has not run faster than real time, using the timestamp of a committed batch (I7).

        `clock_ms` is the cluster time that the batch was given at the real time `stamped_at_ns`. Call this in log
        order.
        """
        lead_ns = clock_ms * NS_PER_MS - stamped_at_ns
        if self._least_lead_ns is not None and lead_ns >= self._least_lead_ns + NS_PER_MS:
            gained_ms = (lead_ns - self._least_lead_ns) / NS_PER_MS
            self.fail(
                f"I7: cluster time ran faster than real time: it was {gained_ms:.3f} ms ahead at the batch with the"
                f" timestamp {clock_ms}"
            )
        self._least_lead_ns = lead_ns if self._least_lead_ns is None else min(lead_ns, self._least_lead_ns)
        self._stamps.append((stamped_at_ns, clock_ms))

    def check_time_without_majority(self, from_ns: int, to_ns: int, allowance_ms: int) -> None:
        """Check that cluster time stood still during a period in which no node could reach a majority (I7).

        Call this only after the timestamps of all log entries from around that period have been recorded.
        """
        before = [stamp for stamp in self._stamps if stamp[0] <= from_ns]
        after = [stamp for stamp in self._stamps if stamp[0] >= to_ns]
        if not before or not after:
            return
        early_ns, early_ms = before[-1]
        late_ns, late_ms = after[0]
        available_ms = ((late_ns - early_ns) - (to_ns - from_ns)) / NS_PER_MS
        if late_ms - early_ms > available_ms + allowance_ms:
            self.fail(
                f"I7: cluster time advanced by {late_ms - early_ms} ms between two batches, but a majority was"
                f" available for only {available_ms:.0f} ms of that period; the rest was an outage of"
                f" {(to_ns - from_ns) / NS_PER_MS:.0f} ms without a majority"
            )
