"""Feeds outcomes to the shared model of leases, adds what operators were promised, and fails when a promise breaks."""

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from garbagetruck.base.units import HOUR_MS, NS_PER_MS
from garbagetruck.chaos.model import LeaseModel, Lifetime, Promise
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import KEPT, LeaseState, ReportResult, ResourceState
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    CancelErasure,
    ClaimCleanup,
    CloseSession,
    EraseResource,
    ForgetResource,
    KeepCleanup,
    KeepTarget,
    OnResource,
    Operation,
    OperatorVerdict,
    OrphanDropped,
    PauseCleanups,
    PlaceHold,
    ReleaseHolder,
    ReleaseLeases,
    RemoveHold,
    RenewLeases,
    RenewSessions,
    ReportCleanup,
    ResumeCleanups,
    SettleCleanup,
    WithdrawOrphan,
)
from garbagetruck.cluster.machine.records.outcomes import (
    Acknowledged,
    CleanupClaimed,
    CleanupReported,
    DroppedOrphaned,
    ErasureChanged,
    LeaseGranted,
    LeasesReleased,
    LeasesRenewed,
    Outcome,
    PlaceEnded,
    ResourceChanged,
    SessionClosed,
    SessionsRenewed,
    TargetKept,
)
from garbagetruck.cluster.machine.resources.removal import finished_step_outcomes
from tests.support.integrity import state_of

Key = tuple[str, str]


@dataclass
class Quarantine:
    """What a restore promises (I9)."""

    waits_ms: dict[str, int]
    """By namespace."""
    resumed_ms: int | None = None


@dataclass
class Promises:
    model: LeaseModel = field(default_factory=LeaseModel)
    revoked: set[str] = field(default_factory=set)
    """Leases that somebody else ended. Their holders do not know, so they still protect their generation."""
    told: dict[str, Lifetime] = field(default_factory=lambda: defaultdict(Lifetime))
    """What each session's holder was told. A revocation takes back whatever a stream's renewals have added to it."""
    tickets: set[str] = field(default_factory=set)
    """Nobody relies on one that was revoked."""
    holds: dict[tuple[Key, str], float] = field(default_factory=dict)
    """Until when."""
    paused: set[str] = field(default_factory=set)
    embargoed_until_ms: dict[Key, dict[int, int]] = field(default_factory=dict)
    """By claim's token, unless its report said that nothing was touched."""
    drawn: set[int] = field(default_factory=set)
    """The tokens of the leases since the last restore whose names were drawn. No lost lease can have such a name."""
    unreported: set[Key] = field(default_factory=set)
    last_token: int = 0
    quarantine: Quarantine | None = None
    claims_after_a_restore: int = 0
    claimed_until_ms: dict[Key, int] = field(default_factory=dict)
    finishing: set[Key] = field(default_factory=set)
    """What an operator finished while it was claimed: out of reach until the claim is over."""
    settled: set[Key] = field(default_factory=set)
    """Resources that were rightly removed in this batch."""
    kept: dict[str, int] = field(default_factory=dict)
    """The highest token that kept each resource. Generations up to it are never cleaned, unless `reopened`."""
    reopened: set[int] = field(default_factory=set)
    """Generations that an acquire has named cleanups for since their keep. Only the memory of targets protects them."""
    generations: dict[str, int] = field(default_factory=dict)
    """By lease id."""
    touching: dict[int, int] = field(default_factory=dict)
    """Claim's token -> generation, unless its report said that nothing was touched."""
    has_ended_place: bool = False
    """The end of a place keeps resources that no operation names."""
    erasures: dict[Key, int] = field(default_factory=dict)
    """The id of each erasure that stands."""
    erasure_ids: set[int] = field(default_factory=set)
    """Those of all erasures so far."""
    marked: set[int] = field(default_factory=set)
    """The generations that have been marked for erasure. Their cleanups may run twice, or be taken away again."""
    long_timers: set[str] = field(default_factory=set)
    erased: int = 0

    def restored(self, clock_ms: int) -> None:
        """From now on: nothing is claimed before it was resumed, and what was promised has run once more after that."""
        self.finishing.clear()
        rising = sorted(self._relied_on(clock_ms), key=lambda each: each.until_ns)
        self.quarantine = Quarantine({each.key.split("/")[0]: each.until_ns // NS_PER_MS - clock_ms for each in rising})
        self.unreported.clear()
        self.drawn.clear()

    def note(self, machine: Machine, asked: Operation, outcome: Outcome) -> None:
        clock_ms, model = machine.clock_ms, self.model
        match asked, outcome:
            case AcquireLease(), LeaseGranted():
                self._note_grant(clock_ms, asked, outcome)
            case RenewLeases(), LeasesRenewed():
                self._note_renewal(clock_ms, asked, outcome)
            case RenewSessions(), SessionsRenewed():
                self._note_session_renewal(machine, asked, outcome)
            case CloseSession(), SessionClosed():
                self._end(
                    clock_ms, asked, [each for each in model.by_lease.values() if each.session_id == asked.session_id]
                )
            case ReleaseLeases(), LeasesReleased():
                self._note_release(clock_ms, asked, outcome)
            case ReleaseHolder(), LeasesReleased():  # the outcome does not say which leases ended
                views = (machine.lease(each, clock_ms) for each in model.by_lease)
                ended = [
                    each for each in views if each and (each.holder, each.end_reason) == (asked.holder, "released")
                ]
                self._end(clock_ms, asked, [model.by_lease[each.id] for each in ended if each.ended_ms == clock_ms])
            case ClaimCleanup(), CleanupClaimed():
                self._note_claim(clock_ms, asked, outcome)
            case ReportCleanup(), CleanupReported():
                self._note_report(asked, outcome)
                self._note_early_success(machine, asked)
            case (KeepCleanup(), CleanupReported(state=ResourceState.CLEANED)) | (WithdrawOrphan(), Acknowledged()):
                self.settled.add((asked.namespace, asked.resource))
            case KeepTarget(), TargetKept():
                self._note_target_keep(machine, asked, outcome)
            case _:
                self._note_other(clock_ms, asked, outcome)

    def _note_other(self, clock_ms: int, asked: Operation, outcome: Outcome) -> None:
        match outcome:
            case DroppedOrphaned():
                self._note_dropped(clock_ms, asked, outcome)
            case ErasureChanged():
                self._note_erasure(asked, outcome)
            case PlaceEnded():
                self.has_ended_place |= outcome.kept > 0
            case Acknowledged() | ResourceChanged():
                self._note_operator(clock_ms, asked, outcome)

    def _note_erasure(self, asked: EraseResource | CancelErasure, outcome: ErasureChanged) -> None:
        key = (asked.namespace, outcome.resource)
        if isinstance(asked, EraseResource) and outcome.id not in self.erasure_ids:
            self._rises(outcome.id)
            self.erasure_ids.add(outcome.id)
            self.erasures[key] = outcome.id
            self.marked.add(asked.generation or outcome.id - 1)
        elif isinstance(asked, CancelErasure) and self.erasures.get(key) == outcome.id:
            del self.erasures[key]
            self.settled.add(key)

    def check_erasures(self, machine: Machine) -> None:
        standing = {each.key: each.id for each in machine.list_erasures()}
        assert standing == self.erasures, "I20: an erasure has ended without a cleanup or a cancellation"

    def _note_dropped(self, clock_ms: int, asked: OrphanDropped, outcome: DroppedOrphaned) -> None:
        key = (asked.namespace, asked.resource)
        self._rises(outcome.generation)
        self._no_attempt_in_flight(clock_ms, key)
        relied_on = self.model.find_protecting_leases("/".join(key), clock_ms * NS_PER_MS)
        assert all(each.lease_id in self.revoked for each in relied_on), "I19: a dropped row took a leased file"

    def note_endings(self, endings: Iterable[Ending]) -> None:
        if self.has_ended_place:
            self.settled.update((each.namespace, each.resource) for each in endings if each.outcome is End.KEPT)

    def _note_grant(self, clock_ms: int, asked: AcquireLease, granted: LeaseGranted) -> None:
        lease = granted.lease
        key, now_ns = (lease.namespace, lease.resource), clock_ms * NS_PER_MS
        if lease.session_id:  # also by the answer to a repeated request
            self.told[lease.session_id].extend(now_ns, lease.remaining_ms)
        if lease.id != asked.lease_id:
            assert self.model.by_lease[lease.id].request_id == asked.request_id != "", "I6: another request's lease"
            return
        self._rises(lease.fencing_token)
        self.drawn.update([lease.fencing_token] if asked.is_drawn else ())
        self.tickets.update([lease.id] if lease.kind == "ticket" else ())
        self.long_timers.update([lease.id] if lease.kind == "timer" and lease.ttl_ms > HOUR_MS else ())
        assert key not in self.erasures or asked.generation, "I20: leased although it is being erased"
        self._no_attempt_in_flight(clock_ms, key)
        self.generations[lease.id] = granted.generation
        if asked.cleanup is not None and granted.generation and not asked.only_protects:
            self.reopened.add(granted.generation)
        if 0 < granted.generation < lease.fencing_token:
            assert granted.generation not in self.touching.values(), "I1: adopted after an attempt that may delete"
            self.embargoed_until_ms.pop(key, None)
        assert all(clock_ms > each for each in self.embargoed_until_ms.get(key, {}).values()), (
            "I5: leased under an embargo"
        )
        promise = Promise(
            lease_id=lease.id,
            key="/".join(key),
            token=lease.fencing_token,
            first_sent_ns=now_ns,
            acked_ns=now_ns,
            session_id=lease.session_id,
            request_id=asked.request_id,
            client=lease.holder,
        )
        self.model.grant(promise).lifetime.extend(now_ns, lease.remaining_ms)

    def _note_renewal(self, clock_ms: int, asked: RenewLeases, outcome: LeasesRenewed) -> None:
        for lease_id, left_ms in zip(asked.lease_ids, outcome.remaining_ms, strict=True):
            if left_ms > 0:  # not `extend`: the new TTL may be shorter
                self.long_timers.difference_update([lease_id] if left_ms <= HOUR_MS else ())
                self.model.by_lease[lease_id].lifetime.until_ns = (clock_ms + left_ms) * NS_PER_MS
                if session_id := self.model.by_lease[lease_id].session_id:
                    self.told[session_id].extend(clock_ms * NS_PER_MS, left_ms)

    def _note_session_renewal(self, machine: Machine, asked: RenewSessions, outcome: SessionsRenewed) -> None:
        """No holder sees the answer to a stream's renewal. It includes the silence wait, which an operator may cut."""
        sessions = state_of(machine).sessions
        for session_id, left_ms in zip(asked.session_ids, outcome.remaining_ms, strict=True):
            is_capped = asked.by_stream and session_id in sessions
            promised_ms = min(left_ms, sessions[session_id].ttl_ms) if is_capped else left_ms
            self.model.sessions[session_id].extend(machine.clock_ms * NS_PER_MS, promised_ms)
            if not asked.by_stream:
                self.told[session_id].extend(machine.clock_ms * NS_PER_MS, left_ms)

    def _note_release(self, clock_ms: int, asked: ReleaseLeases, outcome: LeasesReleased) -> None:
        refused = dict(outcome.refusals)
        ended = [self.model.by_lease[each] for place, each in enumerate(asked.lease_ids) if place not in refused]
        if asked.keep_resource:
            for each in ended:
                is_repeated = each.lease_id not in self.generations
                assert is_repeated or tuple(each.key.split("/", 1)) not in self.erasures, "I20: kept while being erased"
                self.kept[each.key] = max(each.token, self.kept.get(each.key, 0))
                self.reopened.discard(self.generations.pop(each.lease_id, 0))  # a repeated keep changes nothing
        self._end(clock_ms, asked, ended)

    def _note_target_keep(self, machine: Machine, asked: KeepTarget, outcome: TargetKept) -> None:
        """Its owner is kept with it, unless the target was kept before. The walker gives the owner's name."""
        self._rises(outcome.token)
        owner = machine.resource(asked.namespace, asked.name)
        is_there = getattr(owner, "generation", 0) == asked.generation and hasattr(owner, "leases")
        if asked.generation and not is_there:
            self.settled.add((asked.namespace, asked.name))
        elif asked.generation and machine.kept_by(owner):
            self.kept[f"{asked.namespace}/{asked.name}"] = outcome.token
            self.reopened.discard(asked.generation)

    def _note_report(self, asked: ReportCleanup, outcome: CleanupReported) -> None:
        key = (asked.namespace, asked.resource)
        self.unreported.discard(key)
        is_unbatched = asked.batches is None  # batches may have committed, whatever the result
        was_not_attempted = asked.result is ReportResult.NOT_ATTEMPTED or asked.is_referenced
        if asked.untouched or (is_unbatched and was_not_attempted):
            self.touching.pop(asked.token, None)
        if asked.token not in self.touching or (is_unbatched and asked.result is ReportResult.KEEP):
            self.embargoed_until_ms.get(key, {}).pop(asked.token, None)
        if asked.result in (ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.KEEP):
            if outcome.state is ResourceState.CLEANED or key in self.finishing:
                self.settled.add(key)
            self.finishing.discard(key)
        if outcome.state is ResourceState.CLEANED:
            self._end_holds(key)  # they came after the claim, and so too late
        if outcome.state is ResourceState.CLEANED and key in self.erasures:
            assert asked.result in (ReportResult.DONE, ReportResult.ALREADY_GONE), "I20: ended without a deletion"
            assert asked.token > self.erasures.pop(key), "I20: ended by an attempt from before the mark"
            self.erased += 1

    def _note_early_success(self, machine: Machine, asked: ReportCleanup) -> None:
        """The embargo of a long claim counts from its success."""
        key = (asked.namespace, asked.resource)
        embargoes, spare_ms = self.embargoed_until_ms.get(key, {}), self.claimed_until_ms[key] - machine.clock_ms
        is_success = asked.result in (ReportResult.DONE, ReportResult.ALREADY_GONE)
        if is_success and asked.token in embargoes and spare_ms > machine.bounds.claim_ms_max:
            embargoes[asked.token] -= spare_ms

    def _note_claim(self, clock_ms: int, asked: ClaimCleanup, claim: CleanupClaimed) -> None:
        key = (asked.namespace, asked.resource)
        self._rises(claim.token)
        for each in self.model.find_protecting_leases("/".join(key), clock_ms * NS_PER_MS):
            if self._is_set_aside(each, asked.generation):
                continue
            assert each.lease_id in self.revoked, "I1: claimed while an acknowledged lease is unexpired"
            assert each.token < asked.generation, "I1: claimed while a revoked lease is unexpired"
        was_kept = self.kept.get("/".join(key), 0) >= asked.generation
        assert not was_kept or asked.generation in self.reopened | self.marked, "I14: claimed though it was kept"
        held = [until_ms for each, until_ms in self.holds.items() if each[0] == key]
        assert clock_ms > max(held, default=-1), "I1: claimed though it is held"
        assert self.paused.isdisjoint(("", asked.namespace)), "I1: claimed during a pause"
        assert key not in self.unreported or clock_ms > self.claimed_until_ms[key], "I5: two claims at once"
        if asked.generation not in self.drawn:
            self._out_of_quarantine(clock_ms, asked.namespace)
        self.unreported.add(key)
        self.touching[claim.token] = asked.generation
        self.claimed_until_ms[key] = claim.deadline_ms
        if asked.embargo_ms is not None:
            self.embargoed_until_ms.setdefault(key, {})[claim.token] = claim.deadline_ms + asked.embargo_ms

    def _is_set_aside(self, lease: Promise, generation: int) -> bool:
        return generation in self.marked and lease.lease_id in self.tickets | self.long_timers

    def _note_operator(self, clock_ms: int, asked: Operation, outcome: Outcome) -> None:
        """An answer to a request id may be a repetition, so it promises nothing about the present."""
        key = (asked.namespace, asked.resource) if isinstance(asked, OnResource) else None
        match asked:
            case PlaceHold(request_id=""):
                until_ms = clock_ms + asked.duration_ms if asked.duration_ms else math.inf
                self.holds[key, asked.hold_id] = max(until_ms, self.holds.get((key, asked.hold_id), 0))
            case RemoveHold():
                self.holds.pop((key, asked.hold_id), None)
            case PauseCleanups(request_id=""):
                self.paused.add(asked.namespace)
            case ResumeCleanups():
                self.paused.discard(asked.namespace)
                if not asked.namespace and self.quarantine and self.quarantine.resumed_ms is None:
                    self.quarantine.resumed_ms = clock_ms
            case SettleCleanup(verdict=OperatorVerdict.DONE | OperatorVerdict.ABANDONED):
                (self.finishing if outcome.state is ResourceState.CLAIMED else self.settled).add(key)
            case SettleCleanup(verdict=OperatorVerdict.DISCARD) | ForgetResource():
                self.settled.add(key)
                self._end_holds(key)
                self._end(clock_ms, asked, self.model.by_key.get("/".join(key), ()))

    def _end_holds(self, key: tuple[str, str]) -> None:
        self.holds = {each: until_ms for each, until_ms in self.holds.items() if each[0] != key}

    def _end(self, clock_ms: int, asked: Operation, leases: Iterable[Promise]) -> None:
        for each in leases:
            is_revoked = getattr(asked, "on_behalf", False) and each.lease_id not in self.tickets
            if is_revoked and not getattr(asked, "keep_resource", False):
                self.revoked.add(each.lease_id)
            else:
                each.release(clock_ms * NS_PER_MS)
            told = self.told.get(each.session_id, each.lifetime)
            each.lifetime = Lifetime(min(each.until_ns, told.until_ns))  # its session's renewals no longer extend it

    def _relied_on(self, clock_ms: int) -> list[Promise]:
        return [each for each in self.model.by_lease.values() if each.is_relied_on_at(clock_ms * NS_PER_MS)]

    def check_leases(self, machine: Machine) -> None:
        for each in self._relied_on(machine.clock_ms):
            if (
                each.lease_id in self.revoked
                or machine.lease(each.lease_id, machine.clock_ms).state is LeaseState.ACTIVE
            ):
                continue
            assert self._is_set_aside(each, self.generations[each.lease_id]), "I7: ended too early"
            each.release(machine.clock_ms * NS_PER_MS)

    def check_steps(self, machine: Machine, resources) -> None:
        """The cleanups before the current one are recorded as done, each once and in order, unless they are kept."""
        for each in resources:
            if each.steps is not None and each.interrupted is None and each.generation not in self.marked:
                recorded = machine.deletions(bool, 0, 1_000).items
                done = [row.cleanup for row in recorded if row.generation == each.generation]
                ended = zip(each.cleanups, finished_step_outcomes(each), strict=False)
                expected = [step for step, outcome in ended if outcome is not KEPT]
                forgotten = len(expected) - len(done) if 0 < machine.stories_ms_max < machine.clock_ms else 0
                assert done == expected[forgotten:], "a step was skipped or repeated"

    def _rises(self, token: int) -> None:
        assert token > self.last_token, "I5: tokens rise strictly"
        self.last_token = token

    def _no_attempt_in_flight(self, clock_ms: int, key: Key) -> None:
        assert key not in self.unreported or clock_ms > self.claimed_until_ms[key], "I5: leased during an attempt"
        if key in self.finishing:
            self.finishing.remove(key)
            self.settled.add(key)  # perhaps by the sweep of this very batch

    def _out_of_quarantine(self, clock_ms: int, namespace: str) -> None:
        if self.quarantine is None:
            return
        assert self.quarantine.resumed_ms is not None, "I9: claimed before an operator resumed"
        passed_ms = clock_ms - self.quarantine.resumed_ms
        wait_ms = self.quarantine.waits_ms.get(namespace, 0)
        assert passed_ms > wait_ms or not wait_ms, "I9: claimed within the longest TTL"
        self.claims_after_a_restore += 1

    def check_owed(self, before: dict[Key, int], after: dict[Key, int]) -> None:
        """I4: a generation with a cleanup is removed only when it is cleaned, kept or discarded."""
        for key, generation in before.items():
            rightly = key in self.settled | self.finishing or self.kept.get("/".join(key), 0) >= generation
            assert after.get(key) == generation or rightly, f"I4: {key} vanished"
        self.settled.clear()
