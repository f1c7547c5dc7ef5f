"""The replicated state: tables, counters, the indexes derived from them, and the digest.

Leases, sessions and resources are added and removed through methods here, so that indexes and timers follow. The
methods decide nothing: `leases`, `resources`, `cleanups` and their neighbours do.
"""

from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter

import msgspec
import xxhash
from msgspec.structs import replace
from typing_extensions import override

from garbagetruck.base.units import HOUR_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import features
from garbagetruck.cluster.machine.comeback_tables import AbsenceTable, Admission, ReturningTable
from garbagetruck.cluster.machine.endings import Ending, all_released
from garbagetruck.cluster.machine.indexes import (
    Delay,
    DelayIndex,
    Multimap,
    ReadyIndex,
    SortedSets,
    TargetIndex,
    TimerKey,
    TimerKind,
    Timers,
    delay_group,
    queue_of,
)
from garbagetruck.cluster.machine.keep_table import KeepTable, ReadingTable
from garbagetruck.cluster.machine.model import (
    CLAIMED,
    DEAD_LETTER,
    DUE,
    HISTORY_MIB_DEFAULT,
    KEEP_REFUSED_HOLD,
    LIVE,
    ORPHANED,
    REFUSAL_HOLDS,
    REFUSED_HOLD,
    SHORT_CLAIM_MS_MAX,
    TOKEN_COUNTER_BITS,
    TOKEN_LIMIT,
    UNRENEWED,
    AbsentHost,
    AnswerKind,
    Arrival,
    AwaitedHold,
    BatchProgress,
    Bounds,
    BrakeReview,
    Breaker,
    Chronicle,
    Cleaned,
    CleanupOutcome,
    DigestNote,
    Doubt,
    Embargo,
    EndedLease,
    EndedSession,
    Event,
    EventType,
    FleetBrake,
    FoundingTime,
    HandlerAnswer,
    HandlerStores,
    HolderKey,
    IdleLoss,
    Keeping,
    Kept,
    LateAttempt,
    Lease,
    Lockout,
    Losses,
    Marked,
    MemberRecord,
    Namespace,
    NamespaceWait,
    Outcomes,
    Overdue,
    Quarantine,
    Removed,
    Resource,
    ResourceKey,
    ResourceState,
    Restore,
    Retiming,
    ReusedRoot,
    Revival,
    RootConflict,
    Session,
    SessionStream,
    TimeNote,
    Tombstone,
)
from garbagetruck.cluster.machine.operations import PendingVerdict
from garbagetruck.cluster.machine.sentences import NOTHING, Sentence
from garbagetruck.cluster.machine.tables import (
    BaseTable,
    DeadlineTable,
    DeletionTable,
    DigestSum,
    HistoryTable,
    LargeHistoryTable,
    RequestTable,
    ResourceTable,
    Table,
    TallyTable,
)

EVENTS_PER_CHRONICLE_MAX = 24
"""The oldest events go first."""

# Python 3.11 takes as long to look up an enum's member as to call a function.
_LEASE = TimerKind.LEASE
_CLEANUP_DUE = TimerKind.CLEANUP_DUE
_CLAIM = TimerKind.CLAIM
_EMBARGO = TimerKind.EMBARGO
_AWAITED = Revival.AWAITED
_WAITS = {ORPHANED: Wait.CONTAINS_KEPT, CLAIMED: Wait.CLAIM, DEAD_LETTER: Wait.DEAD_LETTER}

_at_ms: Callable[[object], int] = attrgetter("at_ms")
_id: Callable[[object], str] = attrgetter("id")
_namespace: Callable[[object], str] = attrgetter("namespace")
_resource_key: Callable[[object], ResourceKey] = attrgetter("namespace", "name")


class EmbargoTable(Table[ResourceKey, Embargo]):
    """The embargoes, with indexes of their targets and of the names whose resource is gone."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Embargo, _resource_key)
        self.targets = TargetIndex()
        """Holds `until_ms` in place of an owner."""
        self._outliving: dict[str, set[str]] = {}
        """Namespace -> names whose resource is gone."""

    @override
    def put(self, key: ResourceKey, record: Embargo) -> None:
        for target in record.targets:
            if key in self:
                self.targets.free(target)
            self.targets.take(target, record.until_ms)
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> Embargo:
        record = super().pop(key)
        for target in record.targets:
            self.targets.free(target)
        self._outliving.get(record.namespace, set()).discard(record.name)
        return record

    def outlive(self, namespace: str, name: str) -> None:
        """Record that a resource was removed. Its embargo, if any, stays."""
        if (namespace, name) in self.rows:
            self._outliving.setdefault(namespace, set()).add(name)

    def outliving(self, namespace: str) -> int:
        """How many names of a namespace have an embargo but no resource."""
        return len(self._outliving.get(namespace, ()))


class AnswerTable(Table[ResourceKey, HandlerAnswer]):
    """The answers, counted by kind and by the hour in which they began: there may be a million."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, HandlerAnswer, _resource_key)
        self._since: dict[tuple[AnswerKind, int], int] = {}
        self.locked: set[ResourceKey] = set()

    def count(self, kind: AnswerKind, before_ms: int | None = None) -> int:
        """How many there are of a kind; with `before_ms` only those that began before that hour."""
        hours = ((hour, number) for (each, hour), number in self._since.items() if each is kind)
        return sum(number for hour, number in hours if before_ms is None or hour < before_ms // HOUR_MS)

    @override
    def put(self, key: ResourceKey, record: HandlerAnswer) -> None:
        old = self.get(key)
        if old is not None:
            self._tally(old, -1)
        self._tally(record, 1)
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> HandlerAnswer:
        record = super().pop(key)
        self._tally(record, -1)
        return record

    def _tally(self, record: HandlerAnswer, change: int) -> None:
        if record.is_locked:
            self.locked ^= {_resource_key(record)}
        of = (record.kind, record.since_ms // HOUR_MS)
        number = self._since.get(of, 0) + change
        if number:
            self._since[of] = number
        else:
            del self._since[of]


class MarkTable(Table[ResourceKey, Marked]):
    """Some of the resources, counted by namespace."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Marked, _resource_key)
        self.counts: Counter[str] = Counter()

    @override
    def put(self, key: ResourceKey, record: Marked) -> None:
        self.counts[record.namespace] += key not in self.rows
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> Marked:
        self.counts[key[0]] -= 1
        return super().pop(key)


class DrainingTable(Table[str, EndedSession]):
    """Sessions that are over, whose leases are still to be ended, a bounded number a batch."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, EndedSession, _id)
        self.ids: Multimap[str, str] = Multimap()
        """By namespace, the oldest first."""

    @override
    def put(self, key: str, record: EndedSession) -> None:
        self.ids.add(record.namespace, key)
        super().put(key, record)

    @override
    def pop(self, key: str) -> EndedSession:
        self.ids.discard(self.rows[key].namespace, key)
        return super().pop(key)

    def oldest(self, namespace: str) -> EndedSession | None:
        """The first of a namespace; of all if it is empty."""
        ids = self.ids.values(namespace) if namespace else iter(self.rows)
        return self.rows.get(next(ids, ""))


class OverdueTable(Table[str, Overdue]):
    """The overdue sessions, with their holders."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Overdue, _id)
        self.holders: dict[str, Counter[str]] = {}
        """Namespace -> holder -> how many of its sessions are overdue, and not idle; never 0."""

    @override
    def put(self, key: str, record: Overdue) -> None:
        if key not in self.rows and not record.is_idle:
            self.holders.setdefault(record.namespace, Counter())[record.holder] += 1
        super().put(key, record)

    @override
    def pop(self, key: str) -> Overdue:
        record = super().pop(key)
        if record.is_idle:
            return record
        counts = self.holders[record.namespace]
        counts[record.holder] -= 1
        if not counts[record.holder]:
            del counts[record.holder]
        if not counts:
            del self.holders[record.namespace]
        return record


IDLE_RENEWERS_MAX = 10_000
"""Holders without a renewed lease that a namespace remembers as renewing, plus one for each other. At the limit, the
older ones are forgotten until they renew again."""
ARRIVALS_MAX = 10_000
"""At the limit, the oldest is forgotten, and is no newcomer for the brakes any more."""


class State:
    """Everything that a snapshot carries, plus what follows from it."""

    cluster_id: str = ""
    incarnation: int = 0
    epoch: int = 0
    clock_ms: int = 0
    token_counter: int = 0
    event_index: int = 0
    cleanups_paused: bool = False
    cleanups_pause_reason: str = ""
    leader: str = ""
    incarnation_id: str = ""
    """Random for each incarnation; empty until it is needed."""
    quarantine: Quarantine | None = None
    """Set by a restore; None in a cluster that never had one."""
    fleet: FleetBrake | None = None
    """The fleet's brake; None as long as not every member can read it."""
    stories_ms_max: int = 0
    """How long ended things are remembered; 0: as long as there is room. See `sweep`."""
    history_mib_max: int = HISTORY_MIB_DEFAULT
    """How much room they have. It is not in `Bounds`, whose fields all feature levels share."""
    skipped: tuple[tuple[int, int], ...] = ()
    """(index, checksum) of the last entries that were not applied by order of an operator."""
    time_notes: tuple[TimeNote, ...] = ()
    """By rising cluster time."""
    keeping: Keeping | None = None
    """None until a budget for the memory of keeps is set."""

    def __init__(self) -> None:
        self.bounds = Bounds()
        self.features = features.at(features.LEVEL_OLDEST)
        """What the highest feature level that was ever applied can do. A reader of this state needs that level."""
        self.digest = DigestSum()
        self._declare_tables(self.digest)
        self._declare_later_tables(self.digest)
        self.expired_holders: dict[str, dict[str, int]] = {}
        """Namespace -> holder -> when it last lost a lease by expiry, oldest first: the brake's memory."""
        self.brake_missing: dict[str, dict[str, None]] = {}
        """Namespace -> holders that an engaged brake waits for."""
        self.fleet_missing: dict[HolderKey, None] = {}
        """Holders that the fleet's brake waits for while it is engaged."""
        self.renewers: dict[str, dict[str, None]] = {}
        """Namespace -> holders that have had a session, renewed a lease, or said that they will."""
        self.events: deque[Event] = deque()
        self.endings: list[Ending] = []
        """Of the entry that is being applied. They leave with its result, and are never stored."""
        self._make_indexes()

    def _declare_tables(self, digest: DigestSum) -> None:
        """FORMAT: each table with its number, its rows and their key. The digest and snapshots follow from this.

        Snapshots hold the tables in this order, and `snapshot.Loader` relies on it.
        """
        self.members = Table(digest, 1, MemberRecord, _id)
        self.namespaces = Table(digest, 2, Namespace, lambda each: each.name)
        self.breakers = Table(digest, 20, Breaker, lambda each: each.handler)
        """The open ones."""
        self.cleaned = TallyTable(digest, 81, Cleaned, _namespace)
        self.pending_verdicts = Table(digest, 22, PendingVerdict, _resource_key)
        """Verdicts on cleanups that are still claimed."""
        self.late_attempts = Table(digest, 23, LateAttempt, _resource_key)
        self.kept = Table(digest, 24, Kept, _resource_key)
        """Resources that became permanent, and are still leased or held."""
        self.sessions = DeadlineTable(digest, 4, Session, _id)
        self.leases = DeadlineTable(digest, 3, Lease, _id)
        self.resources = ResourceTable(digest, 5)
        self.ended_leases = HistoryTable(digest, 6, EndedLease, _id)
        self.ended_sessions = Table(digest, 7, EndedSession, _id)
        self.tombstones = LargeHistoryTable(digest, 8, Tombstone, _resource_key)
        self.deletions = DeletionTable(digest, 82, Tombstone, lambda each: each.number)
        """The tombstones by number, also those whose name has been used again."""
        self.requests = RequestTable(digest, 9)
        self.draining = DrainingTable(digest, 10)
        self.digest_notes = Table(digest, 14, DigestNote, lambda each: each.index, salt=11)
        """The last few, by rising index."""
        self.chronicles = LargeHistoryTable(digest, 15, Chronicle, _resource_key, salt=12)
        """In order of creation; once stories are bounded by age, in order of their last events."""
        self.embargoes = EmbargoTable(digest, 30)
        self.answers = AnswerTable(digest, 80)
        self.lockouts = Table(digest, 83, Lockout, lambda each: each.key)
        self.retimings = Table(digest, 84, Retiming, _namespace)
        self.keeps = KeepTable(digest, 85)
        self.unkeepings = MarkTable(digest, 86)
        """Resources whose acquire took back more keeps than one batch removes."""
        self.blocked = MarkTable(digest, 87)
        """Orphans whose grace is over, and that do not fall due: see `keeps.blocks`."""
        self.readings = ReadingTable(digest, 88)
        self.stores = Table(digest, 89, HandlerStores, lambda each: each.handler)
        self.absences = AbsenceTable(digest, 90)
        self.returning = ReturningTable(digest, 91)
        self.removed = TallyTable(digest, 92, Removed, lambda each: (each.namespace, each.handler))

    def _declare_later_tables(self, digest: DigestSum) -> None:
        """FORMAT: the tables from feature level 10 on, as in `_declare_tables`. Add new ones at the end."""
        self.overdue = OverdueTable(digest, 93)
        self.admissions = Table(digest, 94, Admission, _id)
        self.timer_renewers = Table(digest, 101, Marked, _resource_key)
        """Those of `renewers` that have made a heartbeat of a timer."""
        self.namespace_waits = Table(digest, 102, NamespaceWait, lambda each: each.namespace)
        self.awaited_holds = Table(digest, 103, AwaitedHold, _resource_key)
        self.restores = Table(digest, 100, Restore, lambda each: each.incarnation)
        self.streams = Table(digest, 105, SessionStream, _id)
        self.exits = Table(digest, 106, Marked, _resource_key)
        """The missing holders that have exited: see `departures`."""
        self.losses = Table(digest, 107, Losses, lambda each: each.scope)
        self.arrivals = Table(digest, 112, Arrival, lambda each: (each.namespace, each.holder))
        """The latest of `renewers`, in order of time."""
        self.doubts = Table(digest, 113, Doubt, lambda each: each.namespace)
        self.root_conflicts = Table(digest, 114, RootConflict, _id)
        self.founding_times = Table(digest, 120, FoundingTime, lambda each: each.incarnation)
        """At most one row. A cluster that was founded before feature level 12 has none."""
        self.reused_roots = Table(digest, 121, ReusedRoot, lambda each: each.progress_file)
        self.batch_progress = Table(digest, 122, BatchProgress, _resource_key)
        self.idle_losses = Table(digest, 123, IdleLoss, lambda each: (each.namespace, each.holder))
        """In order of time."""
        self.brake_reviews = Table(digest, 124, BrakeReview, lambda each: each.scope)
        self.absent_hosts = Table(digest, 135, AbsentHost, lambda each: (each.handler, each.host))

    def tables(self) -> dict[str, BaseTable]:
        """All tables by name, in the order of their declaration."""
        return {name: each for name, each in vars(self).items() if isinstance(each, BaseTable)}

    @property
    def level_used(self) -> int:
        return self.features.level

    def use_level(self, level: int) -> None:
        """Raise the level that is used. It never falls."""
        before = self.features
        self.features = features.at(max(level, self.level_used))
        if self.features.fair_sweep and not before.fair_sweep:
            self._split_timers()

    def _make_indexes(self) -> None:
        self.timers = Timers(self.deadline_of)
        self.targets = TargetIndex()
        self.leases_by_holder: Multimap[HolderKey, str] = Multimap()
        self.leases_by_session: Multimap[str, str] = Multimap()
        self.holders: SortedSets[str, str] = SortedSets()
        """Namespace -> the holders that have leases."""
        self.renewed_leases: dict[str, dict[str, int]] = defaultdict(dict)
        """Namespace -> holder -> how many of its leases are not recorded as unrenewed; never 0."""
        self.renewers_with_leases: dict[str, int] = defaultdict(int)
        """Namespace -> how many of those holders are known to renew."""
        self.lost_with_leases: dict[str, tuple[int, int]] = {}
        """Namespace -> a count of the brakes, and the event index at that time. It only spares them counting again."""
        self.lease_tokens: SortedSets[str, int] = SortedSets()
        """By namespace, as is `session_tokens`."""
        self.session_tokens: SortedSets[str, int] = SortedSets()
        self.generations: SortedSets[tuple[str, ResourceState], int] = SortedSets()
        """By namespace and state."""
        self.held_orphans = 0
        self.refused_keeps: Counter[str] = Counter()
        self.refused_leases: Counter[str] = Counter()
        """The parts of the next that have `KEEP_REFUSED_HOLD` and `REFUSED_HOLD`. A resource can be in both."""
        self.refused_holds: Counter[str] = Counter()
        """Namespace -> how many resources without a lease have one of the `REFUSAL_HOLDS`."""
        self.resource_totals: dict[str, int] = defaultdict(int)
        self.ready = ReadyIndex()
        """Cleanups that are due, unheld and not waiting for a retry: what may be claimed."""
        self.delays = DelayIndex()
        self.in_doubt: dict[str, set[int]] = {}
        """Namespace -> the generations that `doubts.covers`."""
        self.awaiting_revival: dict[str, list[int]] = {}
        """Handler -> rising generations of the dead letters that are tried again once it works."""

    # -- counters ---------------------------------------------------------------------------------------------

    def next_token(self) -> int:
        self.token_counter += 1
        token = (self.incarnation << TOKEN_COUNTER_BITS) + self.token_counter
        assert token < TOKEN_LIMIT, "fencing tokens are used up"
        return token

    def passed_ms(self, span_ms: int) -> int:
        """The first stamp that proves that `span_ms` have passed since the present moment (I1, I7).

        A stamp is cut to the whole millisecond: its moment may be almost one later than it says. So a span that begins
        under the stamp s has surely passed under s + span + 1, and may not have under s + span. An empty span has
        passed at once.
        """
        return self.clock_ms + span_ms + 1 if span_ms else self.clock_ms

    def emit(
        self,
        kind: EventType,
        namespace: str = "",
        resource: str = "",
        *,
        lease_id: str = "",
        session_id: str = "",
        holder: str = "",
        token: int = 0,
        detail: Sentence = NOTHING,
        outcome: CleanupOutcome = CleanupOutcome.UNREPORTED,
        outcomes: Outcomes = (),
    ) -> Event:
        index = self.event_index = self.event_index + 1
        events = self.events
        at_ms = self.clock_ms
        event = Event(
            index, at_ms, kind, namespace, resource, lease_id, session_id, holder, token, detail, outcome, outcomes
        )
        events.append(event)
        while len(events) > self.bounds.events_max:
            events.popleft()
        return event

    def chronicle(
        self,
        kind: EventType,
        resource: Resource,
        detail: Sentence = NOTHING,
        *,
        lease_id: str = "",
        holder: str = "",
        token: int = 0,
        outcome: CleanupOutcome = CleanupOutcome.UNREPORTED,
        outcomes: Outcomes = (),
        trash_until_ms: int = 0,
    ) -> Event:
        """Emit an event, and add it to the resource's chronicle once every member can read those."""
        key = namespace, name = resource.namespace, resource.name
        event = self.emit(
            kind,
            namespace,
            name,
            lease_id=lease_id,
            holder=holder,
            token=token,
            detail=detail,
            outcome=outcome,
            outcomes=outcomes,
        )
        if trash_until_ms:
            event = self.events[-1] = replace(event, trash_until_ms=trash_until_ms)
        if self.features.chronicles:
            known = self.chronicles.discard(key) if self.stories_ms_max else self.chronicles.rows.get(key)
            events = (*known.events, event)[-EVENTS_PER_CHRONICLE_MAX:] if known is not None else (event,)
            self.chronicles.keep(key, Chronicle(namespace, name, events), self.bounds.tombstones_max)
        return event

    # -- leases -----------------------------------------------------------------------------------------------

    def add_lease(self, lease: Lease) -> None:
        self.leases.put(lease.id, lease)
        namespace = lease.namespace
        if self.leases_by_holder.add((namespace, lease.holder), lease.id):
            self.holders.add(namespace, lease.holder)
        if lease.renewal is not UNRENEWED:
            self.count_renewed(namespace, lease.holder, 1)
        self.lease_tokens.add(namespace, lease.token)
        if lease.session_id:
            self.leases_by_session.add(lease.session_id, lease.id)
        else:
            self.timers.schedule(lease.deadline_ms + 1, _LEASE, lease.id, namespace)

    def replace_lease(self, lease: Lease) -> None:
        """Replace a lease by one that differs only in `kind` and `renewal`."""
        change = (lease.renewal is not UNRENEWED) - (self.leases.rows[lease.id].renewal is not UNRENEWED)
        self.leases.put(lease.id, lease)
        if change:
            self.count_renewed(lease.namespace, lease.holder, change)
            self.lost_with_leases.pop(lease.namespace, None)  # that count may rise here without an event

    def count_renewed(self, namespace: str, holder: str, change: int) -> None:
        counts = self.renewed_leases[namespace]
        before = counts.get(holder, 0)
        if after := before + change:
            counts[holder] = after
        else:
            del counts[holder]
        if not (before and after) and holder in self.renewers.get(namespace, ()):
            self.renewers_with_leases[namespace] += 1 if after else -1

    def note_renewer(self, namespace: str, holder: str) -> None:
        """Record that a holder renews, or said that it will."""
        known = self.renewers.setdefault(namespace, {})
        if holder in known:
            return
        if len(known) >= IDLE_RENEWERS_MAX + 2 * self.renewers_with_leases.get(namespace, 0):
            idle = [each for each in known if each not in self.renewed_leases[namespace]]
            for each in idle[: -IDLE_RENEWERS_MAX // 2]:
                del known[each]
                self.timer_renewers.discard((namespace, each))
        known[holder] = None
        if self.features.departures:
            self.arrivals.discard((namespace, holder))
            self.arrivals.keep((namespace, holder), Arrival(namespace, holder, self.clock_ms), ARRIVALS_MAX)
        if holder in self.renewed_leases[namespace]:
            self.renewers_with_leases[namespace] += 1

    def drop_lease(self, lease: Lease) -> None:
        self.leases.pop(lease.id)
        namespace = lease.namespace
        if self.leases_by_holder.discard((namespace, lease.holder), lease.id):
            self.holders.remove(namespace, lease.holder)
        if lease.renewal is not UNRENEWED:
            self.count_renewed(namespace, lease.holder, -1)
        if self.admissions.rows:
            self.admissions.discard(lease.id)
        self.lease_tokens.remove(namespace, lease.token)
        if lease.session_id:
            self.leases_by_session.discard(lease.session_id, lease.id)

    # -- sessions ---------------------------------------------------------------------------------------------

    def add_session(self, session: Session) -> None:
        self.sessions.put(session.id, session)
        self.index_session(session)

    def index_session(self, session: Session) -> None:
        self.session_tokens.add(session.namespace, session.token)
        self.timers.schedule(session.deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)

    def sessions_in(self, namespace: str) -> Iterator[Session]:
        """The open sessions of a namespace, the oldest first."""
        return (session for _, session in self.sessions.at_each(self.session_tokens.after(namespace, 0)))

    def heard_ms(self, session: Session) -> int:
        """When its holder last renewed it. A renewal by its stream does not count."""
        overdue = self.overdue.get(session.id)
        return session.deadline_ms - session.ttl_ms if overdue is None else overdue.heard_ms

    def drop_session(self, session: Session) -> None:
        self.sessions.pop(session.id)
        self.returning.discard(session.id)
        self.overdue.discard(session.id)
        self.session_tokens.remove(session.namespace, session.token)

    # -- resources --------------------------------------------------------------------------------------------

    def add_resource(self, resource: Resource) -> None:
        key = (resource.namespace, resource.name)
        self.resources.put(key, resource)
        for of_last_generation in (self.tombstones, self.chronicles):
            if key in of_last_generation.rows:
                of_last_generation.pop(key)
        self.index_resource(resource)
        for each in resource.cleanups:
            self.targets.take(each.target, resource.generation)

    def index_resource(self, resource: Resource) -> None:
        """Update every index but that of targets."""
        namespace = resource.namespace
        state = resource.state
        self.resource_totals[namespace] += 1
        self.generations.add((namespace, state), resource.generation)
        if state is not LIVE:
            self._schedule(resource)

    def index_resources(self, live: Mapping[str, list[int]], others: Sequence[Resource]) -> None:
        """Bulk `index_resource`. For live resources, the generations by namespace are enough."""
        for namespace, generations in live.items():
            self.resource_totals[namespace] += len(generations)
            self.generations.extend((namespace, LIVE), generations)
        for each in others:
            self.index_resource(each)

    def replace_resource(self, resource: Resource, old: Resource) -> None:
        """Only `transitions` adds, replaces and drops resources."""
        key = (resource.namespace, resource.name)
        self.resources.put(key, resource)
        if resource.state is not old.state:
            self.generations.remove((old.namespace, old.state), old.generation)
            self.generations.add((resource.namespace, resource.state), resource.generation)
        if resource.cleanup is not old.cleanup:
            for each in old.cleanups:
                self.targets.free(each.target)
            for each in resource.cleanups:
                self.targets.take(each.target, resource.generation)
        if (
            resource.state is not old.state
            or resource.due_ms != old.due_ms
            or resource.holds != old.holds
            or resource.revival is not old.revival
            or resource.steps is not old.steps
            or resource.erased_in != old.erased_in
        ):
            if not old.leases:
                self._unready(old)
            self._schedule(resource)
        if resource.hold_ends != old.hold_ends:
            self.schedule_hold(resource)
        if resource.holds or resource.generation in self.delays.rows:
            self.note_delay(resource)

    def schedule_hold(self, resource: Resource) -> None:
        if (until_ms := resource.next_hold_end_ms) is not None:
            self.timers.schedule(until_ms, TimerKind.HOLD, resource.key, resource.namespace)

    def drop_resource(self, resource: Resource) -> None:
        key = (resource.namespace, resource.name)
        self.resources.pop(key)
        if self.embargoes.rows:
            self.embargoes.outlive(*key)
        for beside in (
            self.late_attempts,
            self.kept,
            self.answers,
            self.unkeepings,
            self.blocked,
            self.readings,
            self.batch_progress,
        ):
            if beside.rows and key in beside.rows:
                beside.pop(key)
        if self.absences.rows:
            self.absences.drop_all_of(key)
        if self.in_doubt and resource.namespace in self.in_doubt:
            self.in_doubt[resource.namespace].discard(resource.generation)
        self.resource_totals[resource.namespace] -= 1
        self.generations.remove((resource.namespace, resource.state), resource.generation)
        self._unready(resource)
        if resource.generation in self.delays.rows:
            self.delays.discard(resource.generation)
        for each in resource.cleanups:
            self.targets.free(each.target)

    def grace_ms(self, resource: Resource) -> int:
        """The grace that counts: what clients asked for, and at least the namespace's present minimum."""
        if not self.features.retiming:
            return resource.grace_ms
        namespace = self.namespaces.rows[resource.namespace]
        if namespace.scratch_grace_ms is not None and self._is_finished_scratch(resource):
            return max(resource.grace_ms, min(namespace.scratch_grace_ms, namespace.cleanup.grace_ms_min))
        return max(resource.grace_ms, namespace.cleanup.grace_ms_min)

    def _is_finished_scratch(self, resource: Resource) -> bool:
        """Whether nobody can come back for it. A restore may have lost the lease of somebody else."""
        is_unshared = resource.is_scratch and resource.drawn_in == self.incarnation
        return is_unshared and not resource.leases and all_released(resource.ends)

    def will_be_cleaned(self, resource: Resource) -> bool:
        """Whether the resource has a cleanup and is not kept."""
        return resource.cleanup is not None and (resource.namespace, resource.name) not in self.kept.rows

    def make_ready(self, resource: Resource) -> None:
        if not resource.holds:
            self.ready.add(resource)

    def _count_held(self, resource: Resource, change: int) -> None:
        if not resource.leases:
            self.held_orphans += change
            ids = {each.id for each in resource.holds}
            self.refused_holds[resource.namespace] += change * (not ids.isdisjoint(REFUSAL_HOLDS))
            self.refused_keeps[resource.namespace] += change * (KEEP_REFUSED_HOLD in ids)
            self.refused_leases[resource.namespace] += change * (REFUSED_HOLD in ids)

    def _unready(self, resource: Resource) -> None:
        if resource.holds:
            self._count_held(resource, -1)
        if resource.state is DUE:
            self.ready.discard(resource)
        elif resource.revival is _AWAITED and resource.cleanup is not None:
            awaiting = self.awaiting_revival[resource.cleanup.handler]
            del awaiting[bisect_left(awaiting, resource.generation)]

    def _schedule(self, resource: Resource) -> None:
        if resource.holds:
            self._count_held(resource, 1)
        key = (resource.namespace, resource.name)
        if resource.state is CLAIMED:
            assert resource.claim is not None, "a claimed resource has its claim"
            self.timers.schedule(resource.claim.deadline_ms + 1, _CLAIM, key, resource.namespace)
        elif resource.state in (ORPHANED, DUE) and self.will_be_cleaned(resource):
            if resource.state is DUE and resource.due_ms <= self.clock_ms:
                self.make_ready(resource)
            else:
                self.timers.schedule(resource.due_ms, _CLEANUP_DUE, key, resource.namespace)
        elif resource.revival is _AWAITED and resource.cleanup is not None:
            insort(self.awaiting_revival.setdefault(resource.cleanup.handler, []), resource.generation)

    # -- delays -----------------------------------------------------------------------------------------------

    def first_due_ms(self, resource: Resource) -> int:
        """When a due resource first fell due. If an older feature level has moved `due_ms`, the grace tells it."""
        if resource.first_due_ms:
            return resource.first_due_ms
        answer = self.answers.rows.get(resource.key)
        due_ms = resource.due_ms
        is_moved = resource.claims > (resource.claim is not None) or (answer is not None and answer.since_ms < due_ms)
        if resource.state in (DUE, CLAIMED) and not is_moved:
            return due_ms
        relied_ms = resource.ends.relied_until_ms if resource.ends is not None else 0
        grace_ms = 0 if resource.grace_ended else self.grace_ms(resource)
        ends_ms = max(resource.orphaned_ms, resource.held_until_ms, relied_ms) + (grace_ms and grace_ms + 1)
        return min(ends_ms, due_ms or self.clock_ms)

    def note_delay(self, resource: Resource) -> None:
        """Put a resource into `delays` as it is now, or take it out if it is not due."""
        if resource.state is LIVE or (resource.state is ORPHANED and resource.key not in self.blocked.rows):
            self.delays.discard(resource.generation)
        else:
            answer = self.answers.rows.get(resource.key)
            is_timed = answer is not None and answer.is_timed
            group = delay_group(resource.namespace, self._own_wait(resource), queue_of(resource), is_timed)
            self.delays.put(Delay(self.first_due_ms(resource), resource.generation, group))

    def _own_wait(self, resource: Resource) -> Wait:
        if resource.holds:
            return Wait.HOLDER_REFUSED if all(each.id in REFUSAL_HOLDS for each in resource.holds) else Wait.HOLD
        if resource.state is not DUE:
            return _WAITS[resource.state]
        if (answer := self.answers.rows.get(resource.key)) is not None:
            return Wait(answer.kind)
        if resource.last_error:
            return Wait.BACKOFF
        return Wait.GOES_ON if resource.key in self.batch_progress.rows else Wait.DUE

    def index_delays(self) -> None:
        """Fill `delays` after a snapshot was loaded."""
        due = [self.generations.after(key, 0) for key in self.generations.counts if key[1] not in (LIVE, ORPHANED)]
        for each in chain(
            map(self.resources.of_generation, chain(*due)), map(self.resources.__getitem__, self.blocked)
        ):
            if each.claim is not None:
                is_delayed = each.claim.deadline_ms - self.first_due_ms(each) > SHORT_CLAIM_MS_MAX or each.claims > 1
            else:
                is_delayed = each.claims > 0 or self._own_wait(each) is not Wait.DUE
            if is_delayed or each.first_due_ms:
                self.note_delay(each)

    # -- timers -----------------------------------------------------------------------------------------------

    def _split_timers(self) -> None:
        """Move each timer into a lane of its namespace."""
        entries = self.timers.entries()
        self.timers = Timers(self.deadline_of, fair=True)
        for scheduled_ms, kind, key in entries:
            if not isinstance(key, str):
                self.timers.schedule(scheduled_ms, kind, key, key[0])
            elif owner := (self.leases if kind is _LEASE else self.sessions).get(key):
                self.timers.schedule(scheduled_ms, kind, key, owner.namespace)

    def deadline_of(self, kind: TimerKind, key: TimerKey) -> int | None:
        """The first stamp at which a timer's thing is due, None when nothing waits for it any more.

        A lease, session or claim is over once the clock has *passed* its deadline, see `State.passed_ms`.
        """
        if isinstance(key, str):
            if kind is _LEASE:
                lease = self.leases.rows.get(key)
                return lease.deadline_ms + 1 if lease is not None and not lease.session_id else None
            session = self.sessions.get(key)
            return session.deadline_ms + 1 if session is not None else None
        if kind is _EMBARGO:
            embargo = self.embargoes.get(key)
            return embargo.until_ms if embargo is not None else None
        resource = self.resources.get(key)
        if resource is None:
            return None
        if kind is _CLAIM:
            return resource.claim.deadline_ms + 1 if resource.claim is not None else None
        if kind is TimerKind.HOLD:
            return resource.next_hold_end_ms
        if resource.state is ORPHANED and self.will_be_cleaned(resource):
            return None if key in self.blocked.rows else resource.due_ms
        if resource.state is DUE and resource.due_ms > 0:
            return None if resource.holds or resource in self.ready else resource.due_ms
        return None


def digest_of(state: State) -> int:
    """64 bits over the whole state, which nodes compare (I3). The tables cost nothing: they keep a running sum.

    Fields of higher feature levels are omitted while unset, so nodes of lower levels compute the same digest.
    """
    as_maps = state.features.holder_maps
    rest = (
        state.digest.value,
        state.cluster_id,
        state.incarnation,
        state.epoch,
        state.leader,
        state.clock_ms,
        state.token_counter,
        state.event_index,
        state.cleanups_paused,
        state.cleanups_pause_reason,
        state.bounds,
        [(name, some if as_maps else list(some.items())) for name, some in state.expired_holders.items() if some],
        [(name, missing if as_maps else list(missing)) for name, missing in state.brake_missing.items()],
        *((state.level_used, state.skipped) if state.level_used > features.LEVEL_OLDEST else ()),
        *(() if state.quarantine is None else (state.quarantine,)),
        *((state.incarnation_id,) if state.incarnation_id else ()),
        *((state.stories_ms_max,) if state.stories_ms_max else ()),
        *((state.history_mib_max,) if state.history_mib_max != HISTORY_MIB_DEFAULT else ()),
        *((state.time_notes,) if state.time_notes else ()),
        *([(name, known if as_maps else list(known)) for name, known in state.renewers.items() if known]),
        *(() if state.fleet is None else (state.fleet, state.fleet_missing if as_maps else list(state.fleet_missing))),
        *(() if state.keeping is None else (state.keeping,)),
    )
    return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(rest))


# -- The time of day ---------------------------------------------------------------------------------------------------
# People ask what was deleted last night, but cluster time stops while there is no leader, and runs a little slow. So a
# batch carries the time of day whenever extrapolating from the last note would be wrong. An idle cluster writes none.
#
# The time of day can only add a hold (`lockouts`), never end anything (I7).
# A moment before the oldest note maps to 0, never to a guess.

OFF_MS_MAX = 1_000
"""How far the extrapolated time may differ from the leader's wall clock."""
TIME_NOTES_MAX = 1_000
"""The latest notes that are kept. If cluster time lags by 500 ppm, they cover three weeks."""


def needs_time_of_day(state: State, at_ms: int, unix_ms: int) -> bool:
    """Whether a batch with this stamp must carry the time of day, `unix_ms`."""
    if not state.features.time_of_day or unix_ms <= 0:
        return False
    known_ms = _extrapolate(state.time_notes[-1], at_ms) if state.time_notes else 0
    return abs(unix_ms - known_ms) > OFF_MS_MAX


def note_time_of_day(state: State, unix_ms: int, *, moved: bool) -> None:
    """Record the time of day of the batch that is being applied. `moved`: its stamp advanced the clock."""
    if needs_time_of_day(state, state.clock_ms, unix_ms):
        is_new_cluster = not state.time_notes and not state.restores.rows
        if is_new_cluster and state.features.reused_roots:
            state.founding_times.put(state.incarnation, FoundingTime(state.incarnation, unix_ms))
        _add_time_note(state, TimeNote(state.clock_ms + (not moved), unix_ms + (not moved), state.event_index))


def lose_time_of_day(state: State) -> None:
    """Mark the time of day as unknown from here on."""
    if state.time_notes:
        _add_time_note(state, TimeNote(state.clock_ms + 1, 0, state.event_index))


def _add_time_note(state: State, made: TimeNote) -> None:
    state.time_notes = (*state.time_notes, made)[-TIME_NOTES_MAX:]


def time_of_event(state: State, event: Event) -> int:
    """When it happened, in milliseconds since 1970; 0: not known."""
    place = bisect_left(state.time_notes, event.index, key=lambda each: each.event_index)
    return _extrapolate(state.time_notes[place - 1], event.at_ms) if place else 0


def time_of_moment(state: State, at_ms: int) -> int:
    """A moment of cluster time, past or to come, in milliseconds since 1970; 0: not known."""
    place = bisect_right(state.time_notes, at_ms, key=_at_ms)
    return _extrapolate(state.time_notes[place - 1], at_ms) if place else 0


def _extrapolate(last: TimeNote, at_ms: int) -> int:
    return last.unix_ms + at_ms - last.at_ms if last.unix_ms else 0
