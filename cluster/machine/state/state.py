"""The class `State`, which declares every table, counter and index, and keeps the indexes and timers up to date."""

from bisect import bisect_left, insort
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter

from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.records import (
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
    Admission,
    Arrival,
    AwaitedHold,
    Bounds,
    BrakeReview,
    Breaker,
    Chronicle,
    Cleaned,
    CleanupOutcome,
    DigestNote,
    Doubt,
    EndedErasure,
    EndedLease,
    EndedSession,
    Event,
    EventType,
    FleetBrake,
    FoundingTime,
    HandlerStores,
    HolderKey,
    IdleLoss,
    Keeping,
    Kept,
    LateAttempt,
    Lease,
    LeaseKeep,
    Lockout,
    Losses,
    Marked,
    MemberRecord,
    Namespace,
    NamespaceWait,
    Outcomes,
    Quarantine,
    RecentKeep,
    Removed,
    Resource,
    ResourceKey,
    ResourceState,
    Restore,
    Retiming,
    ReusedRoot,
    Revival,
    RootConflict,
    RowBatchProgress,
    Session,
    SessionStream,
    SurveyedPlace,
    SurveyKey,
    TimeNote,
    Tombstone,
    features,
)
from garbagetruck.cluster.machine.records.endings import Ending, were_all_leases_released
from garbagetruck.cluster.machine.records.levels import LEVEL_OLDEST
from garbagetruck.cluster.machine.records.operations import PendingVerdict
from garbagetruck.cluster.machine.records.sentences import NOTHING, Sentence
from garbagetruck.cluster.machine.state.indexes import (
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
    parent_paths,
    queue_of,
)
from garbagetruck.cluster.machine.state.tables import (
    AbsenceTable,
    AnswerTable,
    BaseTable,
    DeadlineTable,
    DeletionTable,
    DigestSum,
    DrainingTable,
    EmbargoTable,
    ErasureTable,
    HistoryTable,
    KeepTable,
    LargeHistoryTable,
    MarkTable,
    OverdueTable,
    PlaceTable,
    ReadingTable,
    RequestTable,
    ResourceTable,
    ReturningTable,
    Table,
    TallyTable,
    UseTable,
)

EVENTS_PER_CHRONICLE_MAX = 24
"""The maximum number of events in a resource's chronicle. The oldest events are dropped first."""

# These aliases speed up hot paths: a global is quicker to look up than an enum member.
_LEASE = TimerKind.LEASE
_CLEANUP_DUE = TimerKind.CLEANUP_DUE
_CLAIM = TimerKind.CLAIM
_EMBARGO = TimerKind.EMBARGO
_AWAITED = Revival.AWAITED
_WAITS = {ORPHANED: Wait.CONTAINS_KEPT, CLAIMED: Wait.CLAIM, DEAD_LETTER: Wait.DEAD_LETTER}

_id: Callable[[object], str] = attrgetter("id")
_namespace: Callable[[object], str] = attrgetter("namespace")
_resource_key: Callable[[object], ResourceKey] = attrgetter("namespace", "name")


IDLE_RENEWERS_MAX = 10_000
"""The base limit on how many idle holders a namespace remembers in `State.renewers`, its renewing holders.

A holder is idle if it currently renews no lease. Each remembered holder that is not idle raises the limit by one. At
the limit, the older idle holders are forgotten until they renew again.
"""
ARRIVALS_MAX = 10_000
"""The maximum number of holders for which the cluster remembers when it first saw them.

The brakes use these times to recognise new holders. At the limit, the oldest time is dropped, and its holder no longer
counts as new.
"""


class State:
    """The whole replicated state: everything that a snapshot contains, and the indexes that are derived from it."""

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
    """A random id for the cluster's life since its founding or latest restore. Empty until the id is first needed."""
    quarantine: Quarantine | None = None
    """The wait that cleanups must observe after a restore. None if the cluster has never been restored."""
    fleet: FleetBrake | None = None
    """The cluster-wide brake, which covers all namespaces. None until every member supports it."""
    stories_ms_max: int = 0
    """The maximum age of history records, such as ended leases. The module `eviction` enforces it.

    0 means that only size limits apply.
    """
    history_mib_max: int = HISTORY_MIB_DEFAULT
    """The memory budget of the tables that record the past, in MiB.

    It is kept apart from the other limits in `Bounds`, because the fields of `Bounds` must be the same at every feature
    level.
    """
    skipped: tuple[tuple[int, int], ...] = ()
    """The (index, checksum) pairs of the latest log entries that were skipped on an operator's order."""
    time_notes: tuple[TimeNote, ...] = ()
    """The recorded pairs of cluster time and wall-clock time, sorted by cluster time."""
    keeping: Keeping | None = None
    """The memory budget and statistics of the table that remembers kept targets. None until a budget is set."""

    def __init__(self) -> None:
        self.bounds = Bounds()
        self.features = features.for_level(LEVEL_OLDEST)
        """The features that are enabled by the highest feature level applied so far.

        A node must support that level to read this state.
        """
        self.digest = DigestSum()
        self._declare_tables(self.digest)
        self._declare_later_tables(self.digest)
        self.expired_holders: dict[str, dict[str, int]] = {}
        """The time of each holder's latest lease expiry, by namespace and holder, oldest first.

        The brakes read this.
        """
        self.brake_missing: dict[str, dict[str, None]] = {}
        """For each namespace with an engaged brake, the holders that have stopped renewing and that it waits for."""
        self.fleet_missing: dict[HolderKey, None] = {}
        """While the cluster-wide brake is engaged, the holders that have stopped renewing and that it waits for."""
        self.renewers: dict[str, dict[str, None]] = {}
        """For each namespace, the holders that have had a session, renewed a lease, or promised to renew one."""
        self.events: deque[Event] = deque()
        self.endings: list[Ending] = []
        """The records of the cleanups that ended in the current log entry.

        They are returned with the entry's result, and are not part of the replicated state.
        """
        self.resume_count = 0
        """How many ends of a pause of the whole cluster this node has applied. It is not replicated either."""
        self._create_empty_indexes()

    def _declare_tables(self, digest: DigestSum) -> None:
        """FORMAT: declare each table with its number, row type and key. The digest and snapshots follow from these.

        Snapshots contain the tables in this order, and `snapshots.loading.Loader` relies on that.
        """
        self.members = Table(digest, 1, MemberRecord, _id)
        self.namespaces = Table(digest, 2, Namespace, lambda each: each.name)
        self.breakers = Table(digest, 20, Breaker, lambda each: each.handler)
        """The circuit breakers that are currently open, by handler."""
        self.cleaned = TallyTable(digest, 81, Cleaned, _namespace)
        self.pending_verdicts = Table(digest, 22, PendingVerdict, _resource_key)
        """Operators' decisions on claimed cleanups, which take effect when the claim ends."""
        self.late_attempts = Table(digest, 23, LateAttempt, _resource_key)
        self.kept = Table(digest, 24, Kept, _resource_key)
        """The resources that were made permanent, but still have leases or holds."""
        self.sessions = DeadlineTable(digest, 4, Session, _id)
        self.leases = DeadlineTable(digest, 3, Lease, _id)
        self.resources = ResourceTable(digest, 5)
        self.ended_leases = HistoryTable(digest, 6, EndedLease, _id)
        self.ended_sessions = Table(digest, 7, EndedSession, _id)
        self.tombstones = LargeHistoryTable(digest, 8, Tombstone, _resource_key)
        self.deletions = DeletionTable(digest, 82, Tombstone, lambda each: each.number)
        """The records of cleaned resources, keyed by a sequence number.

        Unlike in the `tombstones` table, a record stays when the resource's name is used again.
        """
        self.requests = RequestTable(digest, 9)
        self.draining = DrainingTable(digest, 10)
        self.digest_notes = Table(digest, 14, DigestNote, lambda each: each.index, salt=11)
        """The last few hashes of the state, sorted by log index. Nodes compare them to detect divergence."""
        self.chronicles = LargeHistoryTable(digest, 15, Chronicle, _resource_key, salt=12)
        """The notable events of each resource, which `explain` shows.

        The rows are in order of creation, or in order of their latest event once the age limit `stories_ms_max` is set.
        """
        self.embargoes = EmbargoTable(digest, 30)
        self.answers = AnswerTable(digest, 80)
        self.lockouts = Table(digest, 83, Lockout, lambda each: each.key)
        self.retimings = Table(digest, 84, Retiming, _namespace)
        self.keeps = KeepTable(digest, 85)
        self.unkeepings = MarkTable(digest, 86)
        """The resources that are still being made temporary again.

        Each has more keep records than can be removed in one batch of operations.
        """
        self.blocked = MarkTable(digest, 87)
        """The orphans whose grace is over, but whose cleanups would delete something kept.

        See `keeping.blocks_cleanup`.
        """
        self.readings = ReadingTable(digest, 88)
        self.stores = Table(digest, 89, HandlerStores, lambda each: each.handler)
        self.absences = AbsenceTable(digest, 90)
        self.returning = ReturningTable(digest, 91)
        self.removed = TallyTable(digest, 92, Removed, lambda each: (each.namespace, each.handler))

    def _declare_later_tables(self, digest: DigestSum) -> None:
        """FORMAT: declare the tables that were added in feature level 10 or later.

        The rules of `_declare_tables` apply here too. Add new tables at the end.
        """
        self.overdue = OverdueTable(digest, 93)
        self.admissions = Table(digest, 94, Admission, _id)
        self.timer_renewers = Table(digest, 101, Marked, _resource_key)
        """The holders that have turned a timer lease into a heartbeat lease by renewing it.

        These holders are also in the table `renewers`.
        """
        self.namespace_waits = Table(digest, 102, NamespaceWait, lambda each: each.namespace)
        self.awaited_holds = Table(digest, 103, AwaitedHold, _resource_key)
        self.restores = Table(digest, 100, Restore, lambda each: each.incarnation)
        self.streams = Table(digest, 105, SessionStream, _id)
        self.exits = Table(digest, 106, Marked, _resource_key)
        """The holders that have stopped renewing, and are known to have exited. See `holders/brakes/departures.py`."""
        self.losses = Table(digest, 107, Losses, lambda each: each.scope)
        self.arrivals = Table(digest, 112, Arrival, lambda each: (each.namespace, each.holder))
        """The time at which each of the newest holders in `renewers` was first seen, oldest first."""
        self.doubts = Table(digest, 113, Doubt, lambda each: each.namespace)
        self.root_conflicts = Table(digest, 114, RootConflict, _id)
        self.founding_times = Table(digest, 120, FoundingTime, lambda each: each.incarnation)
        """The wall-clock time at which the cluster was founded, as a single row.

        The table is empty if the cluster was founded at a feature level below 12.
        """
        self.reused_roots = Table(digest, 121, ReusedRoot, lambda each: each.progress_file)
        self.row_batch_progress = Table(digest, 122, RowBatchProgress, _resource_key)
        self.idle_losses = Table(digest, 123, IdleLoss, lambda each: (each.namespace, each.holder))
        """The holders whose session expired while it had no leases, oldest expiry first."""
        self.brake_reviews = Table(digest, 124, BrakeReview, lambda each: each.scope)
        self.absent_hosts = Table(digest, 135, AbsentHost, lambda each: (each.handler, each.host))
        self.places = PlaceTable(digest, 136)
        self.erasures = ErasureTable(digest, 137)
        self.ended_erasures = HistoryTable(digest, 138, EndedErasure, lambda each: each.id)
        self.recent_keeps = HistoryTable(digest, 139, RecentKeep, _resource_key)
        self.survey_keys = Table(digest, 140, SurveyKey, lambda each: each.id)
        self.surveys = Table(digest, 141, SurveyedPlace, lambda each: each.target)
        self.lease_keeps = Table(digest, 150, LeaseKeep, _id)
        """The latest keeps by leases that did not end with them, oldest first."""
        self.permanent_uses = UseTable(digest, 151)

    def tables(self) -> dict[str, BaseTable]:
        """Return all tables by attribute name, in the order in which they were declared."""
        return {name: each for name, each in vars(self).items() if isinstance(each, BaseTable)}

    @property
    def level_used(self) -> int:
        return self.features.level

    def raise_feature_level(self, level: int) -> None:
        """Raise the state's feature level to `level`. A lower level is ignored."""
        before = self.features
        self.features = features.for_level(max(level, self.level_used))
        if self.features.fair_sweep and not before.fair_sweep:
            self._split_timers_by_namespace()

    def _create_empty_indexes(self) -> None:
        self.timers = Timers(self.deadline_of)
        self.targets = TargetIndex()
        self.guests: dict[str, set[ResourceKey]] = {}
        """The resources that protect a target without owning it, by that target. No set is empty."""
        self.guests_below: Counter[str] = Counter()
        """The number of guests under each parent path of their targets. No count is 0."""
        self.leases_by_holder: Multimap[HolderKey, str] = Multimap()
        self.leases_by_session: Multimap[str, str] = Multimap()
        self.holders: SortedSets[str, str] = SortedSets()
        """For each namespace, the holders that have leases."""
        self.renewed_leases: dict[str, dict[str, int]] = defaultdict(dict)
        """The number of leases that each holder renews or may renew, by namespace and holder. Counts of 0 are removed.

        A lease is counted unless its field `renewal` is `UNRENEWED`.
        """
        self.renewers_with_leases: dict[str, int] = defaultdict(int)
        """For each namespace, how many of the holders that are known to renew (`renewers`) have a lease to renew now.

        Such holders are also in `renewed_leases`.
        """
        self.lost_with_leases: dict[str, tuple[int, int]] = {}
        """A cache for the brakes: for each namespace, how many holders have lost a lease but still have other leases.

        Each value is (that number, the index of the cluster's latest event when the number was computed).
        """
        self.lease_tokens: SortedSets[str, int] = SortedSets()
        """The fencing tokens of each namespace's leases, sorted."""
        self.session_tokens: SortedSets[str, int] = SortedSets()
        """The tokens of each namespace's sessions, sorted."""
        self.generations: SortedSets[tuple[str, ResourceState], int] = SortedSets()
        """The generations of the resources, sorted, for each pair of namespace and resource state."""
        self.held_orphans = 0
        self.refused_keeps: Counter[str] = Counter()
        """For each namespace, the number of orphans on hold because access control refused a request to keep them."""
        self.refused_leases: Counter[str] = Counter()
        """For each namespace, the number of orphans that are on hold because access control refused their holder."""
        self.refused_holds: Counter[str] = Counter()
        """For each namespace, the number of orphans that are on hold because of any refusal by access control."""
        self.resource_totals: dict[str, int] = defaultdict(int)
        self.ready = ReadyIndex()
        """The cleanups that are ready to be claimed: they are due, have no hold, and are not waiting for a retry."""
        self.delays = DelayIndex()
        self.in_doubt: dict[str, set[int]] = {}
        """For each namespace, the generations of the resources for which a restore may have lost a keep.

        See `is_in_doubt` in `lost_writes/doubts.py`.
        """
        self.awaiting_revival: dict[str, list[int]] = {}
        """For each handler, the sorted generations of the dead letters that are retried when it works again."""

    # -- counters ---------------------------------------------------------------------------------------------

    def issue_fencing_token(self) -> int:
        """Issue and return the next fencing token."""
        self.token_counter += 1
        token = (self.incarnation << TOKEN_COUNTER_BITS) + self.token_counter
        assert token < TOKEN_LIMIT, "the fencing token must stay below TOKEN_LIMIT"
        return token

    def deadline_after_ms(self, span_ms: int) -> int:
        """Return the earliest cluster time at which `span_ms` have certainly elapsed from now (I1, I7).

        Timestamps are rounded down to whole milliseconds, so the true time may be almost 1 ms later than the clock
        shows. A span that begins at timestamp `s` has therefore certainly elapsed at `s + span_ms + 1`, but not
        necessarily at `s + span_ms`. A span of 0 has elapsed immediately.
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
        """Append an event to the recent events, and return it. The oldest beyond `events_max` are dropped."""
        index = self.event_index = self.event_index + 1
        events = self.events
        event = Event(
            index,
            self.clock_ms,
            kind,
            namespace,
            resource,
            lease_id,
            session_id,
            holder,
            token,
            detail,
            outcome,
            outcomes,
        )
        events.append(event)
        while len(events) > self.bounds.events_max:
            events.popleft()
        return event

    def emit_and_store_resource_event(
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
        """Emit an event, and also store it in the resource's chronicle, which `explain` shows.

        Until the cluster supports chronicles, the event is emitted but not stored there.
        """
        namespace = resource.namespace
        name = resource.name
        key = (namespace, name)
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
            # With an age limit, the row is removed first, so that the table stays sorted by each row's latest event.
            known = self.chronicles.discard(key) if self.stories_ms_max else self.chronicles.rows.get(key)
            events = (*known.events, event)[-EVENTS_PER_CHRONICLE_MAX:] if known is not None else (event,)
            self.chronicles.put_and_evict(key, Chronicle(namespace, name, events), self.bounds.tombstones_max)
        return event

    # -- leases -----------------------------------------------------------------------------------------------

    def add_lease(self, lease: Lease) -> None:
        """Store and index a new lease. Schedule its expiry, unless it belongs to a session."""
        self.leases.put(lease.id, lease)
        namespace = lease.namespace
        if self.leases_by_holder.add((namespace, lease.holder), lease.id):
            self.holders.add(namespace, lease.holder)
        if lease.renewal is not UNRENEWED:
            self.update_renewed_count(namespace, lease.holder, 1)
        self.lease_tokens.add(namespace, lease.token)
        if lease.session_id:
            self.leases_by_session.add(lease.session_id, lease.id)
        else:
            self.timers.schedule(lease.deadline_ms + 1, _LEASE, lease.id, namespace)

    def replace_lease(self, lease: Lease) -> None:
        """Replace a stored lease with a version that differs only in `kind` and `renewal`."""
        was_renewed = self.leases.rows[lease.id].renewal is not UNRENEWED
        is_renewed = lease.renewal is not UNRENEWED
        self.leases.put(lease.id, lease)
        if is_renewed != was_renewed:
            change = 1 if is_renewed else -1
            self.update_renewed_count(lease.namespace, lease.holder, change)
            # The brakes cache how many holders have lost a lease but still have others. That number may just have
            # risen, and this change emits no event that would invalidate the cache, so drop the cached number.
            self.lost_with_leases.pop(lease.namespace, None)

    def update_renewed_count(self, namespace: str, holder: str, change: int) -> None:
        """Add `change` to the number of leases that the holder renews (`renewed_leases`).

        Also update `renewers_with_leases`, which is derived from those numbers.
        """
        counts = self.renewed_leases[namespace]
        before = counts.get(holder, 0)
        if after := before + change:
            counts[holder] = after
        else:
            del counts[holder]
        if not (before and after) and holder in self.renewers.get(namespace, ()):
            self.renewers_with_leases[namespace] += 1 if after else -1

    def record_renewer(self, namespace: str, holder: str) -> None:
        """Record that a holder renews its leases, or has promised to."""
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
            self.arrivals.put_and_evict((namespace, holder), Arrival(namespace, holder, self.clock_ms), ARRIVALS_MAX)
        if holder in self.renewed_leases[namespace]:
            self.renewers_with_leases[namespace] += 1

    def drop_lease(self, lease: Lease) -> None:
        self.leases.pop(lease.id)
        namespace = lease.namespace
        if self.leases_by_holder.discard((namespace, lease.holder), lease.id):
            self.holders.remove(namespace, lease.holder)
        if lease.renewal is not UNRENEWED:
            self.update_renewed_count(namespace, lease.holder, -1)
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
        """Add a stored session to the index of sessions by fencing token, and schedule its expiry."""
        self.session_tokens.add(session.namespace, session.token)
        self.timers.schedule(session.deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)

    def sessions_in(self, namespace: str) -> Iterator[Session]:
        """Iterate over the open sessions of a namespace, oldest first."""
        return (session for _, session in self.sessions.iter_by_numbers(self.session_tokens.after(namespace, 0)))

    def last_heartbeat_ms(self, session: Session) -> int:
        """Return when the holder itself last renewed the session.

        Renewals that a node made because the session's stream was still open do not count.
        """
        overdue = self.overdue.get(session.id)
        return session.deadline_ms - session.ttl_ms if overdue is None else overdue.heard_ms

    def drop_session(self, session: Session) -> None:
        self.sessions.pop(session.id)
        self.returning.discard(session.id)
        self.overdue.discard(session.id)
        self.session_tokens.remove(session.namespace, session.token)

    # -- resources --------------------------------------------------------------------------------------------

    def add_resource(self, resource: Resource) -> None:
        """Store and index a new resource.

        If the name was used before, drop the record of that generation's cleanup, and its stored events.
        """
        key = (resource.namespace, resource.name)
        self.resources.put(key, resource)
        for history_table in (self.tombstones, self.chronicles):
            if key in history_table.rows:
                history_table.pop(key)
        self.index_resource(resource)
        if resource.is_guest:
            self.index_guest(resource)
            return
        for each in resource.cleanups:
            self.targets.take(each.target, resource.generation)

    def index_guest(self, guest: Resource) -> None:
        target = guest.cleanups[0].target
        self.guests.setdefault(target, set()).add(guest.key)
        self.guests_below.update(parent_paths(target))

    def _unindex_guest(self, guest: Resource) -> None:
        target = guest.cleanups[0].target
        self.guests[target].remove(guest.key)
        if not self.guests[target]:
            del self.guests[target]
        for folder in parent_paths(target):
            self.guests_below[folder] -= 1
            if not self.guests_below[folder]:
                del self.guests_below[folder]

    def overlaps_guest(self, target: str) -> bool:
        """Return True if a guest protects this target, a target inside it, or one that contains it."""
        if not self.guests:
            return False
        return target in self.guests_below or any(each in self.guests for each in (target, *parent_paths(target)))

    def index_resource(self, resource: Resource) -> None:
        """Add a stored resource to its namespace's resource count, the index by generation, and its timer or queue."""
        namespace = resource.namespace
        state = resource.state
        self.resource_totals[namespace] += 1
        self.generations.add((namespace, state), resource.generation)
        if state is not LIVE:
            self._schedule_resource(resource)

    def index_resources(self, live: Mapping[str, list[int]], others: Sequence[Resource]) -> None:
        """Index many resources, like `index_resource`.

        `live` has the generations of the live resources by namespace, and `others` has the resources that are not live.
        """
        for namespace, generations in live.items():
            self.resource_totals[namespace] += len(generations)
            self.generations.extend((namespace, LIVE), generations)
        for each in others:
            self.index_resource(each)

    def replace_resource(self, resource: Resource, old: Resource) -> None:
        """Replace the stored resource `old` with `resource`, and update the indexes.

        Only `transitions` may call this.
        """
        self.resources.put((resource.namespace, resource.name), resource)
        if resource.state is not old.state:
            self.generations.remove((old.namespace, old.state), old.generation)
            self.generations.add((resource.namespace, resource.state), resource.generation)
        if resource.is_guest and not old.is_guest:
            self.targets.free(old.cleanups[0].target)
            self.index_guest(resource)
        elif old.is_guest and not resource.is_guest:
            self._unindex_guest(old)
            self.targets.take(resource.cleanups[0].target, resource.generation)
        elif resource.cleanup is not old.cleanup:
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
            or resource.erasure_id != old.erasure_id
        ):
            if not old.leases:
                self._unschedule_resource(old)
            self._schedule_resource(resource)
        if resource.hold_ends != old.hold_ends:
            self.schedule_hold_expiry(resource)
        if resource.holds or resource.generation in self.delays.rows:
            self.update_delay_index(resource)

    def schedule_hold_expiry(self, resource: Resource) -> None:
        """Schedule a timer for the earliest expiry among the resource's holds, if any of them expires."""
        if (until_ms := resource.next_hold_end_ms) is not None:
            self.timers.schedule(until_ms, TimerKind.HOLD, resource.key, resource.namespace)

    def drop_resource(self, resource: Resource) -> None:
        """Remove a resource, its rows in the related tables, and its index entries. Its embargo, if any, remains."""
        key = (resource.namespace, resource.name)
        self.resources.pop(key)
        if self.embargoes.rows:
            self.embargoes.mark_resource_removed(*key)
        for related_table in (
            self.late_attempts,
            self.kept,
            self.answers,
            self.unkeepings,
            self.blocked,
            self.readings,
            self.row_batch_progress,
            self.permanent_uses,
        ):
            if related_table.rows and key in related_table.rows:
                related_table.pop(key)
        if self.absences.rows:
            self.absences.remove_all_for_resource(key)
        if self.in_doubt and resource.namespace in self.in_doubt:
            self.in_doubt[resource.namespace].discard(resource.generation)
        self.resource_totals[resource.namespace] -= 1
        self.generations.remove((resource.namespace, resource.state), resource.generation)
        self._unschedule_resource(resource)
        if resource.generation in self.delays.rows:
            self.delays.discard(resource.generation)
        if resource.is_guest:
            self._unindex_guest(resource)
            return
        for each in resource.cleanups:
            self.targets.free(each.target)

    def grace_ms(self, resource: Resource) -> int:
        """Return the resource's effective grace: what clients requested, but at least the namespace's minimum.

        A lower minimum can apply to a temporary file or object that only its creator has leased, once the creator has
        released it. A resource that is marked for erasure has no grace.
        """
        if resource.erasure_id:
            return 0
        if not self.features.retiming:
            return resource.grace_ms
        namespace = self.namespaces.rows[resource.namespace]
        if namespace.scratch_grace_ms is not None and self._is_released_private_temporary(resource):
            return max(resource.grace_ms, min(namespace.scratch_grace_ms, namespace.cleanup.grace_ms_min))
        return max(resource.grace_ms, namespace.cleanup.grace_ms_min)

    def _is_released_private_temporary(self, resource: Resource) -> bool:
        """Return True for a temporary file or object that only its creator has leased, once that lease is released.

        Return False for a resource from before the latest restore, because the restore may have lost another holder's
        lease on it. Also return False in a place, where the grace is the time in which a row can still be committed.
        """
        is_unshared = resource.is_scratch and resource.drawn_in == self.incarnation
        if self.places.rows and any(self.places.find_around(each.target) for each in resource.cleanups):
            return False
        return is_unshared and not resource.leases and were_all_leases_released(resource.ends)

    def will_be_cleaned(self, resource: Resource) -> bool:
        """Return True if the resource has a cleanup, has not been made permanent, and does not only protect."""
        if resource.cleanup is None or resource.only_protects:
            return False
        return not self.kept.rows or resource.key not in self.kept.rows

    def is_deleting_row_batches(self, resource: Resource) -> bool:
        """Return True if the resource's running cleanup deletes row batches. It checks for a hold before each one."""
        progress = self.row_batch_progress.get(resource.key)
        return progress is not None and bool(progress.reserved)

    def may_lose_target(self, resource: Resource) -> bool:
        """Return True if the resource's target may be deleted once its leases and holds have ended.

        That is also so if the resource only protects, because a dropped row may then delete the target.
        """
        return resource.only_protects or self.will_be_cleaned(resource)

    def add_to_ready_queue(self, resource: Resource) -> None:
        """Add a due resource to the queue of cleanups that can be claimed, unless it has a hold."""
        if not resource.holds:
            self.ready.add(resource)

    def _update_held_orphan_counts(self, resource: Resource, change: int) -> None:
        """Add `change` to each count of orphans on hold that applies to this resource, which is on hold.

        Do nothing if the resource has leases, because it is then not an orphan.
        """
        if not resource.leases:
            self.held_orphans += change
            ids = {each.id for each in resource.holds}
            self.refused_holds[resource.namespace] += 0 if ids.isdisjoint(REFUSAL_HOLDS) else change
            self.refused_keeps[resource.namespace] += change if KEEP_REFUSED_HOLD in ids else 0
            self.refused_leases[resource.namespace] += change if REFUSED_HOLD in ids else 0

    def _unschedule_resource(self, resource: Resource) -> None:
        """Remove a resource from the structures that track waiting cleanups.

        These are the counts of orphans that have a hold, the queue of cleanups that are ready to be claimed, and the
        index of dead letters that await a retry.
        """
        if resource.holds:
            self._update_held_orphan_counts(resource, -1)
        if resource.state is DUE:
            self.ready.discard(resource)
        elif resource.revival is _AWAITED and resource.cleanup is not None:
            awaiting = self.awaiting_revival[resource.cleanup.handler]
            del awaiting[bisect_left(awaiting, resource.generation)]

    def _schedule_resource(self, resource: Resource) -> None:
        """Add a resource to the timer or queue that its state requires. If it is an orphan with a hold, count it."""
        if resource.holds:
            self._update_held_orphan_counts(resource, 1)
        key = (resource.namespace, resource.name)
        if resource.state is CLAIMED:
            assert resource.claim is not None, "a claimed resource must have a claim"
            self.timers.schedule(resource.claim.deadline_ms + 1, _CLAIM, key, resource.namespace)
        elif resource.state in (ORPHANED, DUE) and self.will_be_cleaned(resource):
            if resource.state is DUE and resource.due_ms <= self.clock_ms:
                self.add_to_ready_queue(resource)
            else:
                self.timers.schedule(resource.due_ms, _CLEANUP_DUE, key, resource.namespace)
        elif resource.revival is _AWAITED and resource.cleanup is not None:
            insort(self.awaiting_revival.setdefault(resource.cleanup.handler, []), resource.generation)
        elif resource.only_protects and resource.due_ms:
            self.timers.schedule(resource.due_ms, _CLEANUP_DUE, key, resource.namespace)

    # -- delays -----------------------------------------------------------------------------------------------

    def first_due_ms(self, resource: Resource) -> int:
        """Return when a due resource first became due, before any retry or postponement changed `due_ms`.

        Older versions of the cluster did not record that time. If it is missing, it is recomputed from the resource's
        grace.
        """
        if resource.first_due_ms:
            return resource.first_due_ms
        answer = self.answers.rows.get(resource.key)
        due_ms = resource.due_ms
        running_claims = 0 if resource.claim is None else 1
        was_attempted = resource.claims > running_claims
        was_postponed = answer is not None and answer.since_ms < due_ms
        if resource.state in (DUE, CLAIMED) and not was_attempted and not was_postponed:
            return due_ms
        grace_ms = 0 if resource.grace_ended else self.grace_ms(resource)
        began_ms = max(resource.orphaned_ms, resource.held_until_ms, resource.relied_until_ms)
        ends_ms = began_ms + grace_ms + 1 if grace_ms else began_ms
        return min(ends_ms, due_ms or self.clock_ms)

    def update_delay_index(self, resource: Resource) -> None:
        """Update the resource's entry in the index of delayed cleanups. Remove it if its grace is not over yet."""
        if resource.state is LIVE or (resource.state is ORPHANED and resource.key not in self.blocked.rows):
            self.delays.discard(resource.generation)
        else:
            answer = self.answers.rows.get(resource.key)
            is_timed = answer is not None and answer.is_timed
            group = delay_group(resource.namespace, self._get_wait_reason(resource), queue_of(resource), is_timed)
            self.delays.put(Delay(self.first_due_ms(resource), resource.generation, group))

    def _get_wait_reason(self, resource: Resource) -> Wait:
        """Return why a due resource is waiting, considering only the resource itself and not brakes or pauses."""
        if resource.holds:
            return Wait.HOLDER_REFUSED if all(each.id in REFUSAL_HOLDS for each in resource.holds) else Wait.HOLD
        if resource.state is not DUE:
            return _WAITS[resource.state]
        if (answer := self.answers.rows.get(resource.key)) is not None:
            return Wait(answer.kind)
        if resource.last_error:
            return Wait.BACKOFF
        return Wait.GOES_ON if resource.key in self.row_batch_progress.rows else Wait.DUE

    def rebuild_delay_index(self) -> None:
        """Rebuild the index of delayed cleanups after a snapshot has been loaded."""
        due = [self.generations.after(key, 0) for key in self.generations.counts if key[1] not in (LIVE, ORPHANED)]
        due_resources = map(self.resources.get_by_generation, chain(*due))
        blocked_orphans = map(self.resources.__getitem__, self.blocked)
        for each in chain(due_resources, blocked_orphans):
            if each.claim is not None:
                is_delayed = each.claim.deadline_ms - self.first_due_ms(each) > SHORT_CLAIM_MS_MAX or each.claims > 1
            else:
                is_delayed = each.claims > 0 or self._get_wait_reason(each) is not Wait.DUE
            if is_delayed or each.first_due_ms:
                self.update_delay_index(each)

    # -- timers -----------------------------------------------------------------------------------------------

    def _split_timers_by_namespace(self) -> None:
        """Move all timers from one shared queue into a queue for each namespace.

        The feature `fair_sweep`, which processes the namespaces' due timers in turn, needs these separate queues.
        """
        entries = self.timers.entries()
        self.timers = Timers(self.deadline_of, fair=True)
        for scheduled_ms, kind, key in entries:
            if not isinstance(key, str):
                self.timers.schedule(scheduled_ms, kind, key, key[0])
                continue
            owner = self.leases.get(key) if kind is _LEASE else self.sessions.get(key)
            if owner:
                self.timers.schedule(scheduled_ms, kind, key, owner.namespace)

    def deadline_of(self, kind: TimerKind, key: TimerKey) -> int | None:
        """Return the cluster time at which a timer should fire, or None if the timer is obsolete.

        A lease, session or claim ends only when the clock has *passed* its deadline, so its timer fires 1 ms later. See
        `State.deadline_after_ms`.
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
        if resource.only_protects and resource.due_ms:
            return resource.due_ms
        return None
