"""Read-only queries on the replicated state. Nothing here has an effect on a digest or an outcome.

Most lists are in order of creation, and are paginated with `after`: the token or generation of the last item already
seen. A `clock_ms` parameter is the cluster time from which remaining times are computed. It may be ahead of the state's
own clock.
"""

import heapq
import unicodedata
from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from operator import attrgetter
from typing import Generic, NamedTuple, TypeVar

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import (
    backlog,
    cleaning,
    digests,
    erasure_marks,
    holders,
    keeping,
    leasing,
    lost_writes,
    resources,
    targets,
)
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.keeping import KeepFacts
from garbagetruck.cluster.machine.reads import expectations, lateness
from garbagetruck.cluster.machine.records import (
    LONG_MS,
    AbsentHost,
    AnswerKind,
    BatchProgress,
    Bounds,
    Breaker,
    Cleaned,
    CleanupSpec,
    DigestNote,
    EndedLease,
    EndedSession,
    Event,
    EventType,
    FleetBrake,
    HandlerAnswer,
    HandlerStores,
    HostKey,
    IdleLoss,
    Labels,
    Lease,
    MemberRecord,
    MemberRole,
    Namespace,
    RecordedPlace,
    Removed,
    Resource,
    ResourceKey,
    ResourceState,
    RootConflict,
    Session,
    Tombstone,
    features,
)
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.records.operations import NoteRefusal, Operation
from garbagetruck.cluster.machine.records.outcomes import LeaseView, Refused, SessionView
from garbagetruck.cluster.machine.state import (
    State,
    compute_digest,
    must_record_wall_clock_time,
    time_of_event,
    to_wall_clock_ms,
)
from garbagetruck.cluster.machine.state.indexes import Queue
from garbagetruck.cluster.machine.state.tables import ITEM_BYTES, estimate_table_bytes
from garbagetruck.cluster.machine.targets import Ownership, Standing

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LeaseFilter:
    """The criteria for listing a namespace's leases.

    An empty field matches every lease, and all `labels` must match.
    """

    namespace: str
    resource: str = ""
    holder: str = ""
    session_id: str = ""
    labels: Labels = ()


@dataclass(frozen=True, slots=True)
class ResourceFilter:
    namespace: str
    states: Collection[ResourceState] = ()
    prefix: str = ""
    labels: Labels = ()


@dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """One page of a paginated list."""

    items: tuple[T, ...]
    """The items on this page.

    Any page may be short or empty, because each call scans a limited number of rows.
    """
    next_after: int
    """The value of `after` with which to request the next page, or 0 if this is the last page."""


@dataclass(frozen=True, slots=True)
class NamespaceUsage:
    """The current counts of one namespace's leases, sessions, resources and holders."""

    leases: int
    sessions: int
    resources: int
    holders: int
    orphaned: int
    due: int
    claimed: int
    dead_letters: int
    brake_missing_holders: int
    refused_keeps: int = 0
    """The number of resources that have no lease, but are protected by a hold after a refused keep.

    The hold was placed because access control refused a request to make the resource permanent.
    """
    refused_leases: int = 0
    """The number of resources that have no lease, but are protected by a hold after a refused renewal.

    The hold was placed because the cluster's access control prevented the holder from renewing.
    """
    refused_holds: int = 0
    """How many resources without a lease are protected by a hold because access control refused their holder.

    A resource that is in both `refused_keeps` and `refused_leases` counts once.
    """
    keeps: int = 0
    contains_kept: int = 0
    """How many orphans are not cleaned because one of their targets contains something that is kept."""


class HolderView(NamedTuple):
    """A summary of one holder's leases. The times are computed from its `HOLDER_SAMPLE_MAX` oldest leases."""

    name: str
    leases: int
    silent_ms: int
    remaining_ms: int
    is_silent: bool
    """True if the holder has stopped renewing: two thirds of a heartbeat lease's TTL have passed without a renewal.

    Clients normally renew three times per TTL.
    """


class Holdings(NamedTuple):
    """The counts of leases, sessions and resources, summed over all namespaces."""

    leases: int = 0
    sessions: int = 0
    resources: int = 0
    orphaned: int = 0
    due: int = 0
    claimed: int = 0
    dead_letters: int = 0


@dataclass(frozen=True, slots=True)
class Summary:
    """The cluster-wide counts of leases, resources and cleanups that `status` reports."""

    leases: int
    sessions: int
    resources: int
    orphaned: int
    due: int
    claimed: int
    dead_letter: int
    paused: bool
    braked: tuple[str, ...]
    postponed: int
    """How many due cleanups are waiting because their handler responded "not yet"."""
    postponed_long: int
    """How many of the `postponed` cleanups have waited for more than `LONG_MS`, to a precision of one hour."""
    accepted: int
    """How many delete requests a backend has accepted, but not finished yet."""
    goes_on: int
    """How many cleanups have deleted part of their target, and will continue."""
    deleted: int
    """The sum of `Cleaned.deleted` over all namespaces."""
    already_gone: int
    """The sum of `Cleaned.already_gone` over all namespaces."""
    held: int = 0
    """How many resources have a hold and no lease."""
    held_refused: int = 0
    """How many of the `held` resources have their hold because access control refused their holder."""
    kept: int = 0
    """How many cleanups deleted nothing because their target had been made permanent, over all namespaces."""
    trashed: int = 0
    contains_kept: int = 0
    """How many orphans are not cleaned because one of their targets contains something that is kept."""


class EventsGone(Exception):
    """Raised when requested events have already been dropped from the ring buffer of recent events."""

    def __init__(self, oldest_index: int) -> None:
        super().__init__(f"events before index {oldest_index} are no longer available")
        self.oldest_index = oldest_index


# -- Pages -------------------------------------------------------------------------------------------------------------

HOLDER_SAMPLE_MAX = 8
"""How many of a holder's leases are read to compute its `HolderView`."""
SCANNED_ROWS_MAX = 2_000
"""The most rows that one call scans, so that a list with few matches does not block the event loop."""
PARTS_PER_ROW = 4
"""How many of a resource's leases and labels a search can read for the cost of one row of `SCANNED_ROWS_MAX`."""
LEASES_LISTED_MAX = 3
"""The most leases that are shown with each resource in a list."""

K = TypeVar("K")


def build_page(candidates: Iterable[tuple[int, K]], view: Callable[[K], T | None], after: int, limit: int) -> Page[T]:
    """Return a page of up to `limit` items, built from at most `SCANNED_ROWS_MAX` candidates.

    Each candidate is a (position, value) pair. `view` converts a value to an item, or returns None to skip it.
    """
    items: list[T] = []
    last = after
    for scanned, (number, key) in enumerate(candidates):
        if scanned == SCANNED_ROWS_MAX:
            return Page(tuple(items), last)
        item = view(key)
        if item is not None:
            if len(items) == limit:
                return Page(tuple(items), last)
            items.append(item)
        last = number
    return Page(tuple(items), 0)


def normalise_for_search(text: str) -> str:
    """Return `text` normalised for searching, so that case and Unicode form make no difference."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFKC", text).casefold()


def round_robin(lists: Iterable[Iterator[K]]) -> Iterator[K]:
    """Yield one item from each iterator in turn, until all of them are exhausted."""
    active = list(lists)
    while active:
        still_active = []
        for items in active:
            for item in items:
                yield item
                still_active.append(items)
                break
        active = still_active


# -- The order of claims -----------------------------------------------------------------------------------------------
# `obstacles` decides which cleanups may be claimed. The following functions put those cleanups in a fair order. The
# cost depends on the number of namespaces and of results, never on the size of the backlog.


def _claimable_namespaces(state: State) -> Iterator[str]:
    """Iterate over the namespaces that have a cleanup which is ready to start and needs no specific host.

    A namespace is left out if all its cleanups are stopped, for example by a pause.
    """
    if backlog.blocks_all_claims(state):
        return iter(())
    return (name for name in state.ready.namespaces() if cleaning.find_claimable_queues(state, name))


def _merge_by_due_time(state: State, name: str, queues: list[Queue], host: str = "") -> Iterator[Resource]:
    """Merge the claimable cleanups from these queues of a namespace into one iterator, the earliest due first."""
    waiting = (cleaning.iter_cleanups_until_blocked(state, name, each, host) for each in queues)
    return iter(heapq.merge(*waiting, key=lambda each: each.due_ms))


# -- Stories -----------------------------------------------------------------------------------------------------------
# A story is what `explain` shows about a resource. Building one scans the ended leases and the events once, and both
# have a bounded size.

LEASES_MAX = 50
"""The most active leases, and the most ended leases, that `explain` shows. The latest ones are chosen."""
EVENTS_MAX = 200
"""The most events that `explain` shows for a resource. The latest ones are chosen."""


@dataclass(frozen=True, slots=True)
class Story:
    """Everything that the state records about one generation of a resource. `explain` shows this."""

    record: Resource | Tombstone | None
    """The resource, or the record of its finished cleanup (a tombstone).

    It is None if neither is left. `events` may then show why.
    """
    leases: tuple[LeaseView, ...]
    ended_leases: tuple[LeaseView, ...]
    obstacles: tuple[Obstacle, ...]
    events: tuple[Event, ...]
    embargo_until_ms: int = 0
    """When the embargo on the resource's name and target ends, or 0 if there is no embargo."""
    kept_by: str = ""
    """The holder that made the resource permanent. Set only while the resource still has a lease or a hold."""
    answer: HandlerAnswer | None = None
    """The handler's latest response, if the cleanup has neither finished nor failed."""
    kept_ms: int | None = None
    """When the resource's name was kept, or None if the cluster remembers no keep of that name."""
    kept_targets: tuple[str, ...] = ()
    """The targets that the resource's cleanups will skip, because they are kept."""


def _find_resource_events(
    state: State, namespace: str, name: str, record: Resource | Tombstone | None
) -> tuple[Event, ...]:
    """Return the latest stored events of the resource's current generation, oldest first."""
    chronicle = state.chronicles.get((namespace, name))
    found = {event.index: event for event in chronicle.events} if chronicle is not None else {}
    for event in state.events:
        if event.resource == name and event.namespace == namespace:
            has_first_token = record is not None and event.token == record.generation
            if has_first_token and event.type is EventType.LEASE_ACQUIRED:
                found.clear()  # This acquire created the resource, so earlier events belong to an earlier generation.
            found[event.index] = event
    return tuple(found[index] for index in sorted(found)[-EVENTS_MAX:])


# -- Queries -----------------------------------------------------------------------------------------------------------

CLEANUP_STATES = (ResourceState.DUE, ResourceState.CLAIMED, ResourceState.DEAD_LETTER)


class Queries:
    """The read-only methods of `Machine`."""

    def __init__(self, state: State) -> None:
        self._state = state

    @property
    def clock_ms(self) -> int:
        return self._state.clock_ms

    @property
    def epoch(self) -> int:
        return self._state.epoch

    @property
    def leader(self) -> str:
        return self._state.leader

    @property
    def cluster_id(self) -> str:
        return self._state.cluster_id

    @property
    def incarnation(self) -> int:
        return self._state.incarnation

    @property
    def incarnation_id(self) -> str:
        """The random id that the cluster gets when it is founded or restored, or "" until a leader generates it."""
        return self._state.incarnation_id

    @property
    def event_index(self) -> int:
        return self._state.event_index

    @property
    def bounds(self) -> Bounds:
        return self._state.bounds

    @property
    def feature_level(self) -> int:
        """The newest version of the log's operations (feature level) that all members can read.

        It is the lowest of the members' levels, but never lower than a level that the cluster has already used.
        """
        return features.cluster_level(self._state.members.values(), self._state.level_used)

    @property
    def features(self) -> Features:
        """The features that the state machine currently uses when it applies operations.

        They may be older than the newest features that all members already support.
        """
        return self._state.features

    @property
    def readable_features(self) -> Features:
        """The features that all members are new enough to read in the log. They follow from `feature_level`."""
        return features.for_level(self.feature_level)

    @property
    def level_used(self) -> int:
        """The version of the operations' behaviour (feature level) that is in effect: see `AdoptLevel`."""
        return self._state.level_used

    def time_of_day(self, at_ms: int) -> int:
        """Convert a cluster time to Unix time in ms, or return 0 if it is unknown. No lease depends on the result.

        For a cluster time in the past, later calls return either the same Unix time or 0. `cleanup/root_watch.py`
        relies on that.
        """
        return to_wall_clock_ms(self._state, at_ms)

    def time_of_event(self, event: Event) -> int:
        """Return the Unix time in ms at which the event happened, or 0 if it is unknown. Use this only for display."""
        return time_of_event(self._state, event)

    def wall_clock_time_to_log_ms(self, at_ms: int, unix_ms: int) -> int:
        """Return the wall-clock time to write into a log entry that has the cluster time `at_ms`.

        That is `unix_ms`, or 0 if the state machine can derive the wall-clock time by itself.
        """
        return unix_ms if must_record_wall_clock_time(self._state, at_ms, unix_ms) else 0

    def voters(self) -> frozenset[str]:
        """Return the ids of all members except learners.

        When the nodes compare hashes of their state, only these members count towards a majority.
        """
        return frozenset(each.id for each in self._state.members.values() if each.role is not MemberRole.LEARNER)

    def check_feature_level(self, operations: Sequence[Operation]) -> Refused | None:
        """Return a refusal if one of these operations is too new for the cluster's feature level, and otherwise None.

        Call this before the operations enter the log, because a member that cannot read an operation would stop at that
        log entry.
        """
        if features.required_batch_format(operations) == features.LEVEL_OLDEST:
            return None
        members = tuple(self._state.members.values())
        used = self._state.level_used
        for operation in operations:
            if refusal := features.refuse_if_not_enabled(members, used, operation):
                return refusal
        return None

    def digest_notes(self) -> tuple[DigestNote, ...]:
        """Return the latest state digests that leaders have published for comparison, oldest first."""
        return tuple(self._state.digest_notes.values())

    def latest_digest_mismatch(self) -> DigestNote | None:
        """Return the latest hash of the state on which nodes disagree, or None.

        The mismatch is cleared when cleanups are resumed.
        """
        return digests.latest_digest_mismatch(self._state)

    @property
    def cleanups_paused(self) -> bool:
        return self._state.cleanups_paused

    @property
    def cleanups_pause_reason(self) -> str:
        return self._state.cleanups_pause_reason

    @property
    def history_mib_max(self) -> int:
        return self._state.history_mib_max

    @property
    def stories_ms_max(self) -> int:
        """How long the records of ended leases, sessions and cleanups are kept, or 0 if no maximum age is set."""
        return self._state.stories_ms_max

    @property
    def fleet_brake(self) -> FleetBrake | None:
        """The settings and state of the cluster-wide brake, or None until every member is new enough to support it."""
        return self._state.fleet

    @property
    def fleet_brake_ends_ms(self) -> int:
        """When the cluster-wide brake reaches its time limit, or 0 if it is not engaged or has no time limit."""
        return brakes.timeout_at_ms(self._state, brakes.FLEET)

    def brake_ends_ms(self, namespace: Namespace) -> int:
        """Return when the namespace's brake reaches its time limit, or 0 if it is not engaged or has no time limit."""
        return brakes.timeout_at_ms(self._state, namespace.name)

    @property
    def fleet_missing_holders(self) -> int:
        """How many holders the cluster-wide brake waits for, because they stopped renewing or lost a lease."""
        return len(self._state.fleet_missing)

    def count_missing_holders(self, namespace: str = brakes.FLEET) -> brakes.Missing:
        """Count the silent and the exited holders that a namespace's brake is waiting for.

        Without a namespace, count those of the cluster-wide brake. The call reads the record of every such holder.
        """
        return brakes.count_missing(self._state, namespace)

    def brake_needs_operator(self, scope: str) -> bool:
        """Return True if this brake is engaged, and its holders may be unable to reach the cluster.

        `scope` is the name of a namespace, or "" for the cluster-wide brake.
        """
        return brakes.needs_operator(self._state, scope)

    def missing_since_ms(self, scope: str) -> int:
        """Return when the holders that caused this brake to engage went missing, or 0 if the brake is not engaged."""
        review = brakes.get_scale_in_review(self._state, scope)
        return 0 if review is None else review.began_ms

    def scaled_in_namespaces(self, scope: str) -> tuple[str, ...]:
        """Return the namespaces in which the holders that this brake waits for were shut down on purpose.

        In those namespaces, the brake lets the cleanups of tickets and timers continue. See `scale_ins`.
        """
        review = self._state.brake_reviews.get(scope)
        return () if review is None else review.scaled_in

    def count_cut_off_holders(self) -> dict[str, int]:
        """Return how many holders seem to be cut off from the cluster, by namespace, and under "" for all namespaces.

        The count from an engaged brake takes precedence over the count from `count_holders_silent_together`.
        """
        return self.count_holders_silent_together() | brakes.count_disconnected_holders(self._state)

    def silent_sessions(self) -> list[holders.Silence]:
        """Return the silent sessions that the cluster is still waiting for, the longest silent first."""
        return holders.list_silences(self._state)

    def silent_idle_holders(self) -> list[IdleLoss]:
        """Return the holders without leases that went silent so recently that they are still reported."""
        return list(brakes.awaited_silent_holders(self._state))

    def awaited_until_ms(self, loss: IdleLoss) -> int:
        """Return the cluster time until which this holder is reported. It went silent while it had no leases."""
        return brakes.awaited_until_ms(self._state, loss)

    def count_holders_silent_together(self) -> dict[str, int]:
        """Return, by namespace, how many holders went silent together, if that suggests a network failure.

        The key "" has the count for the whole cluster, which may include the same holders again. A holder that still
        has an open stream to a node is not cut off from the network, so it is not counted.
        """
        unreachable = (self._state.overdue[each.session_id] for each in self.silent_sessions() if not each.has_stream)
        return brakes.count_silent_by_scope(self._state, unreachable)

    def long_locked_orphans(self) -> list[Resource]:
        """Return the orphans whose target is still locked long after their last lease ended, the oldest first."""
        return holders.find_long_locked_orphans(self._state)

    def required_unchanged_ms(self, resource: Resource) -> int | None:
        """Return how long a due resource's target must have been unmodified before it may be deleted: see `witnesses`.

        0 means that only the target's lock is checked, and None that nothing is checked.
        """
        return holders.required_unchanged_ms(self._state, resource)

    def grace_ends_ms(self, resource: Resource) -> int:
        """Return when the grace of a resource without leases ends, or has ended."""
        return resources.grace_ends_ms(self._state, resource, max(resource.orphaned_ms, resource.held_until_ms))

    def orphaned_for_ms(self, resource: Resource) -> int:
        """Return how long ago a temporary resource's last lease ended.

        The handler uses the result to check whether the target was written to after that. Return 0 if no such check is
        needed: see the module `witnesses`.
        """
        return holders.orphaned_for_ms(self._state, resource)

    @property
    def holder_count(self) -> int:
        """How many holders have leases, over all namespaces."""
        return sum(self._state.holders.counts.values())

    def stores(self) -> Mapping[str, HandlerStores]:
        """Return the recorded stores of each handler that has been used.

        The result is valid until the next log entry.
        """
        return self._state.stores.rows

    def breakers(self) -> tuple[Breaker, ...]:
        """Return the open circuit breakers, sorted by handler."""
        return tuple(sorted(self._state.breakers.values(), key=lambda breaker: breaker.handler))

    def breaker(self, handler: str) -> Breaker | None:
        """Return the handler's circuit breaker if it is open, and otherwise None."""
        return self._state.breakers.get(handler)

    @property
    def was_ever_restored(self) -> bool:
        """True if the cluster has been restored from a backup. A founding can have any incarnation, too."""
        return self._state.quarantine is not None

    @property
    def quarantine_left_ms(self) -> int | None:
        """The remaining time of the cluster-wide wait after a restore, or None if the cluster is not waiting."""
        return lost_writes.wait_left_ms(self._state)

    def wait_left_ms(self, namespace: str) -> int | None:
        """Return the remaining time of a namespace's wait after a restore, or None if the namespace is not waiting."""
        return lost_writes.wait_left_ms(self._state, namespace)

    @property
    def was_restored_recently(self) -> bool:
        return lost_writes.is_restore_recent(self._state)

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which expiries and other timers should next be processed.

        Return None if nothing is scheduled. The result may be too early, but is never too late. While due work is
        unfinished, the result is the current time.
        """
        if self._state.draining.rows or self._state.retimings.rows or keeping.has_sweep_work(self._state):
            return self._state.clock_ms
        return self._state.timers.earliest_ms()

    def has_sweep_backlog(self) -> bool:
        """Return True if the state machine has timed work that is due but not done yet, such as expiring leases."""
        return (
            backlog.has_backlog(self._state) or bool(self._state.retimings.rows) or keeping.has_sweep_work(self._state)
        )

    def digest(self) -> int:
        """Return a 64-bit hash of the whole state. It is equal on all nodes that have the same applied index (I3)."""
        return compute_digest(self._state)

    # -- leases and sessions ----------------------------------------------------------------------------------

    def lease(self, lease_id: str, clock_ms: int) -> LeaseView | None:
        """Return the active or recently ended lease with this id, or None if there is none."""
        return leasing.find_lease(self._state, lease_id, clock_ms)

    def leases(
        self, wanted: LeaseFilter, after: int, limit: int, clock_ms: int, matches: Callable[[Lease], bool] = bool
    ) -> Page[LeaseView]:
        """Return a page of the leases that satisfy both `wanted` and `matches`.

        A lease whose session has ended is still listed, as ended, until the state machine gets to removing it.
        """
        labels = frozenset(wanted.labels)

        def view_if_matching(lease: Lease) -> LeaseView | None:
            fits = (
                (not labels or labels.issubset(lease.labels))
                and lease.namespace == wanted.namespace
                and wanted.resource in ("", lease.resource)
                and wanted.holder in ("", lease.holder)
                and wanted.session_id in ("", lease.session_id)
                and matches(lease)
            )
            return leasing.view_lease(self._state, lease, clock_ms) if fits else None

        return build_page(self._lease_candidates(wanted, after), view_if_matching, after, limit)

    def _lease_candidates(self, wanted: LeaseFilter, after: int) -> Iterator[tuple[int, Lease]]:
        """Iterate over (token, lease) for the leases that may match the filter, using the narrowest suitable index.

        Only the index by namespace can seek to `after`. The indexes by session and by holder are scanned from their
        start, so they are used only if they are short.
        """
        state = self._state
        resource = state.resources.get((wanted.namespace, wanted.resource))
        holder = (wanted.namespace, wanted.holder)
        if wanted.resource:
            ids = iter(erasure_marks.list_leases(state, resource) if resource is not None else ())
        elif wanted.session_id and state.leases_by_session.count(wanted.session_id) <= SCANNED_ROWS_MAX:
            ids = state.leases_by_session.values(wanted.session_id)
        elif wanted.holder and state.leases_by_holder.count(holder) <= SCANNED_ROWS_MAX:
            ids = state.leases_by_holder.values(holder)
        else:
            return state.leases.iter_by_numbers(state.lease_tokens.after(wanted.namespace, after))
        leases = map(state.leases.rows.__getitem__, ids)
        return ((each.token, each) for each in leases if each.token > after)

    def list_holders(
        self,
        namespace: str,
        after: str,
        limit: int,
        clock_ms: int,
        holder: str = "",
        matches: Callable[[str], bool] = bool,
    ) -> tuple[tuple[HolderView, ...], str]:
        """Return a page of the namespace's holders sorted by name, and the value of `after` for the next page.

        On the last page, that value is "".
        """
        state = self._state

        def view_if_matching(name: str) -> HolderView | None:
            count = state.leases_by_holder.count((namespace, name))
            if not count or not matches(name):
                return None
            ids = islice(state.leases_by_holder.values((namespace, name)), HOLDER_SAMPLE_MAX)
            sample = [leasing.view_lease(state, state.leases[each], clock_ms) for each in ids]
            silent_ms = max(0, clock_ms - max(map(last_renewal_ms, sample)))
            misses_heartbeats = any(
                each.kind is LeaseKind.HEARTBEAT and silent_ms > 2 * each.remaining_ms for each in sample
            )
            silences = [holders.find_silence(state, each.session_id) for each in sample]
            remaining_ms = min(
                silence.until_ms - clock_ms if silence else lease.remaining_ms
                for lease, silence in zip(sample, silences, strict=True)
            )
            is_in_silence_wait = any(silences) and silent_ms > min(each.ttl_ms for each in sample)
            return HolderView(name, count, silent_ms, remaining_ms, misses_heartbeats or is_in_silence_wait)

        def last_renewal_ms(lease: LeaseView) -> int:
            if lease.session_id in state.overdue:
                return state.overdue[lease.session_id].heard_ms
            return lease.renewed_ms or max(lease.created_ms, lease.ended_ms - lease.ttl_ms)

        names = [holder] if holder else list(islice(state.holders.after(namespace, after), SCANNED_ROWS_MAX + 1))
        page_size_max = 1 + SCANNED_ROWS_MAX // HOLDER_SAMPLE_MAX  # Each holder on the page reads several leases.
        page = build_page(enumerate(names, 1), view_if_matching, 0, min(limit, page_size_max))
        next_after = names[page.next_after - 1] if page.next_after else ""
        return page.items, next_after

    def holders_by_id(self, namespace: str, ids: Iterable[str]) -> list[str | None]:
        """Return the holder of each lease id or session id, active or ended.

        An id that the namespace lacks gives None.
        """
        state = self._state
        get_lease = state.leases.rows.get
        get_session = state.sessions.rows.get

        def get_ended_record(key: str) -> EndedLease | EndedSession | None:
            return state.ended_leases.get(key) or state.draining.get(key) or state.ended_sessions.get(key)

        found = [get_lease(each) or get_session(each) or get_ended_record(each) for each in ids]
        return [each.holder if each is not None and each.namespace == namespace else None for each in found]

    def refusal_changes_state(self, refusal: NoteRefusal) -> bool:
        """Return True if recording this refused call would change the state. Otherwise it needs no log entry."""
        return holders.would_refusal_change_state(self._state, refusal)

    def session(self, session_id: str, clock_ms: int) -> SessionView | None:
        return leasing.find_session(self._state, session_id, clock_ms)

    def stream_due_in_ms(self, session_id: str, clock_ms: int) -> int | None:
        """Return the time until the session should next be renewed through its open stream.

        Return None if the session is not open.
        """
        session = self._state.sessions.get(session_id)
        return None if session is None else holders.stream_renewal_due_in_ms(self._state, session, clock_ms)

    def stream_close_changes_state(self, session_id: str, stream_id: str) -> bool:
        """Return True if recording the close of this stream would change the state, by showing that its holder
        exited.
        """
        return holders.should_record_close(self._state, session_id, stream_id)

    def latest_stream_id(self, session_id: str) -> str:
        """Return the id of the stream that the session opened last, or "" if the session has never had a stream."""
        stream = self._state.streams.get(session_id)
        return "" if stream is None else stream.stream_id

    def last_session_renewal_ms(self, session_id: str) -> int | None:
        """Return when the session's holder last renewed it, or None if the session is not open."""
        session = self._state.sessions.get(session_id)
        return None if session is None else self._state.last_heartbeat_ms(session)

    def sessions(
        self,
        namespace: str,
        holder: str,
        after: int,
        limit: int,
        clock_ms: int,
        matches: Callable[[Session], bool] = bool,
    ) -> Page[SessionView]:
        """Return a page of the namespace's open sessions that satisfy `matches`.

        An empty `holder` means all holders.
        """

        def view_if_matching(session: Session) -> SessionView | None:
            fits = holder in ("", session.holder) and matches(session)
            return leasing.view_session(self._state, session, clock_ms) if fits else None

        tokens = self._state.session_tokens.after(namespace, after)
        return build_page(self._state.sessions.iter_by_numbers(tokens), view_if_matching, after, limit)

    # -- resources and cleanups -------------------------------------------------------------------------------

    def resource(self, namespace: str, name: str) -> Resource | Tombstone | None:
        """Return the resource with this name, or the record of its finished cleanup, or None if neither exists."""
        key = (namespace, name)
        return self._state.resources.get(key) or self._state.tombstones.get(key)

    def will_be_cleaned(self, resource: Resource) -> bool:
        """Return True if the resource has a cleanup, has not been made permanent, and does not only protect."""
        return self._state.will_be_cleaned(resource)

    def only_protects(self, resource: Resource) -> bool:
        """Return True if the resource owns its target only to protect it. It is then neither cleaned nor kept."""
        return resource.only_protects

    def list_guests(self, target: str) -> list[Resource]:
        """Return the resources that protect this target without owning it."""
        return resources.list_guests(self._state, target)

    def is_held(self, target: str) -> bool:
        """Return True if a hold protects this target, whether it is on the target's owner or on a guest."""
        return bool(resources.list_holding(self._state, target))

    def has_guests(self, resource: Resource) -> bool:
        """Return True if the resource's cleanups must wait, because other resources protect one of its targets."""
        return resources.has_guests(self._state, resource)

    def may_lose_target(self, resource: Resource) -> bool:
        """Return True if the resource's cleanup, or a dropped row, may delete its target after its leases and holds."""
        return self._state.may_lose_target(resource)

    def recorded_places(self) -> tuple[RecordedPlace, ...]:
        """Return the places whose files are held by rows, in the order in which they were recorded."""
        return tuple(self._state.places.rows.values())

    def follow_recorded_places(self) -> Mapping[str, RecordedPlace]:
        """Return the recorded places by target, as a view that stays current until a snapshot replaces the state."""
        return self._state.places.rows

    def find_place_of(self, target: str) -> RecordedPlace | None:
        """Return the nearest recorded place that contains `target`. A place does not contain itself."""
        return self._state.places.find_around(target)

    def find_place_within(self, target: str) -> RecordedPlace | None:
        """Return a recorded place that is `target`, or lies within it."""
        return self._state.places.find_within(target)

    def grace_ms(self, resource: Resource) -> int:
        """Return the resource's effective grace: what clients requested, but at least the applicable minimum."""
        return self._state.grace_ms(resource)

    def kept_by(self, resource: Resource | Tombstone) -> str:
        """Return the holder that made this resource permanent, or "".

        The holder is on record only while the resource still has a lease or a hold.
        """
        kept = self._state.kept.get((resource.namespace, resource.name))
        return "" if kept is None else kept.holder

    def is_kept(self, target: str) -> bool:
        """Return True if the cluster remembers that this target was kept, and no erasure is about to end that keep."""
        state = self._state
        if state.erasures.rows and erasure_marks.find_marked_owner(state, target) is not None:
            return False
        return keeping.is_kept(state, target)

    def overlapping_resources(self, target: str) -> list[Resource]:
        """Return the resources that own this target, a folder that contains it, or targets inside it.

        If there are owners inside the target, finding them scans all resources.
        """
        return targets.find_overlapping_owners(self._state, target)

    def namespaces_keeping(self, target: str) -> set[str]:
        """Return the namespaces that have kept this target, or a folder that contains it."""
        return keeping.namespaces_keeping(self._state, target)

    def get_keep_statistics(self) -> KeepFacts:
        """Return how many records of permanent targets there are, their memory use, and how far back they go."""
        return keeping.get_statistics(self._state)

    def classify_targets(self, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
        """Return for each cleanup whether its target is tracked, kept or untracked, considering all namespaces."""
        return targets.classify_targets(self._state, cleanups)

    def find_ownership(self, target: str) -> Ownership:
        """Return which resource owns this target, and whether the target is kept or is being deleted."""
        return targets.find_ownership(self._state, target)

    def was_keep_lost_in_restore(self, token: int, lease_id: str, key: ResourceKey) -> bool:
        """Return True if a restore has lost this request to make a resource permanent.

        `token` is the fencing token of that request. If the resource was made permanent by releasing a lease, it is the
        token of that lease.
        """
        return leasing.was_keep_lost_in_restore(self._state, token, self.lease(lease_id, self.clock_ms), key)

    def is_in_doubt(self, resource: Resource) -> bool:
        """Return True if a restore may have lost the record that this resource was made permanent.

        The cleanup of such a resource waits for an operator.
        """
        return lost_writes.is_in_doubt(self._state, resource)

    def count_in_doubt(self) -> dict[str, int]:
        """Return for each namespace how many restored resources still need an operator's approval to be cleaned."""
        return {name: len(self._state.in_doubt.get(name, ())) for name in self._state.doubts}

    @property
    def are_all_namespaces_in_doubt(self) -> bool:
        """True if the restored resources of every namespace still need an operator's approval to be cleaned."""
        state = self._state
        return sum(each.before_incarnation > 0 for each in state.doubts.values()) == len(state.namespaces)

    def root_conflict(self, root_id: str) -> RootConflict | None:
        return self._state.root_conflicts.get(root_id)

    @property
    def founded_unix_ms(self) -> int:
        """The Unix time in ms at which this cluster was founded. A restore does not change this time.

        It is 0 if the cluster was founded by a version that did not record the time (before feature level 12).
        """
        for founding in self._state.founding_times.rows.values():
            return founding.unix_ms
        return 0

    def was_running_before(self, unix_ms: int) -> bool:
        """Return True if the cluster was already running before `unix_ms`, and has not been restored since.

        This is decided from the wall-clock times that the cluster has recorded.
        """
        since_restore = takewhile(lambda note: note.unix_ms > 0, reversed(self._state.time_notes))
        return any(note.unix_ms < unix_ms for note in since_restore)

    def reused_roots(self) -> list[str]:
        """Return the roots in which an earlier cluster with the same id has run cleanups.

        Each root is given by its progress file, in which a leader records how far its log has got.
        """
        return list(self._state.reused_roots)

    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        """Return the hosts that are recorded as having no connected worker."""
        return self._state.absent_hosts.rows

    def may_discard(self, key: ResourceKey, absent_ms_max: int, clock_ms: int) -> bool:
        """Return True if the resource may be given up because its host has had no worker for `absent_ms_max`."""
        resource = self._state.resources.get(key)
        return resource is not None and cleaning.may_discard(self._state, resource, absent_ms_max, clock_ms)

    def is_only_protection(self, resource: Resource, lease_id: str) -> bool:
        """Return True if this lease is all that protects the resource from its cleanup.

        The resource must have no other lease, no hold, no keep, no mark for erasure, and no earlier holder that may
        still come back for it.
        """
        if resource.erasure_id:
            return False
        is_alone = resource.leases == (lease_id,) and not resource.holds and self.will_be_cleaned(resource)
        return is_alone and not any(each.may_return for each in self._state.absences.iter_for_resource(resource.key))

    def handler_answer(self, resource: Resource) -> HandlerAnswer | None:
        """Return the handler's latest response about this resource, if its cleanup has neither finished nor failed."""
        return self._state.answers.get(resource.key)

    def batch_progress(self, resource: Resource) -> BatchProgress | None:
        """Return how many batches of database rows the resource's `sql` cleanup has committed.

        Return None if it is certain that no batch has been committed.
        """
        return self._state.batch_progress.rows.get((resource.namespace, resource.name))

    def may_commit_row_batch(self, key: ResourceKey, token: int) -> bool:
        """Return True if the `sql` cleanup whose claim has this token may commit another batch of database rows."""
        return cleaning.may_commit_row_batch(self._state, key, token)

    def build_story(self, namespace: str, name: str, clock_ms: int) -> Story | None:
        """Return what `explain` shows about the latest generation of a resource name, or None if nothing is known.

        A name that is kept or under embargo always has a result, even after all its other records have been dropped.
        """
        state = self._state
        key = (namespace, name)
        record = state.resources.get(key) or state.tombstones.get(key)
        events = _find_resource_events(state, namespace, name, record)
        embargo = state.embargoes.get(key)
        kept_ms = keeping.oldest_keep_of_name_ms(state, *key)
        if record is None and not events and embargo is None and kept_ms is None:
            return None
        ended = deque(
            (each for each in state.ended_leases.values() if each.resource == name and each.namespace == namespace),
            maxlen=LEASES_MAX,
        )
        generation = record.generation if record is not None else 0
        active_leases: tuple[LeaseView, ...] = ()
        found_obstacles: tuple[Obstacle, ...] = ()
        kept_targets: tuple[str, ...] = ()
        if isinstance(record, Resource):
            lease_ids = erasure_marks.list_leases(state, record)[-LEASES_MAX:]
            active_leases = tuple(leasing.view_lease(state, state.leases[each], clock_ms) for each in lease_ids)
            found_obstacles = tuple(
                cleaning.explain_obstacles(state, record, sweep_behind=backlog.blocks_all_claims(state))
            )
            kept_targets = keeping.kept_targets(state, record)
        return Story(
            record=record,
            leases=active_leases,
            ended_leases=tuple(leasing.view_ended_lease(state, each) for each in ended if each.token >= generation),
            obstacles=found_obstacles,
            events=events,
            embargo_until_ms=embargo.until_ms if embargo is not None else 0,
            kept_by=state.kept[key].holder if key in state.kept else "",
            answer=state.answers.get(key),
            kept_ms=kept_ms,
            kept_targets=kept_targets,
        )

    def first_lasting_obstacle(self, resource: Resource, until_ms: int) -> Obstacle | None:
        """Return the first reason, such as a hold, that would still block the resource's cleanup after `until_ms`.

        Return None if there is no such reason.
        """
        return cleaning.first_lasting_obstacle(self._state, resource, until_ms)

    def expected_end(self, resource: Resource, of_node: Obstacle | None = None) -> Obstacle:
        """Return the reason for waiting (`Obstacle`) that decides when the resource will be cleaned.

        The result assumes that nobody touches the resource again. `of_node` is an additional reason that only this node
        knows about, such as a missing worker.
        """
        return expectations.expected_end(self._state, resource, of_node)

    def expected_end_from_leases(self, resource: Resource) -> Obstacle:
        """Return a reason for waiting (`Obstacle`) that lasts until a live resource's last lease and grace end."""
        return expectations.expected_end_from_leases(self._state, resource)

    def postponed_until_ms(self, resource: Resource, until_ms: int) -> int:
        """Return the latest end time of the holds, brakes and similar waits that delay the resource's cleanup.

        Only waits that end by `until_ms` are considered. Return 0 if there is none.
        """
        return cleaning.postponed_until_ms(self._state, resource, until_ms)

    def resources(
        self, wanted: ResourceFilter, after: int, limit: int, matches: Callable[[Resource], bool] = lambda _: True
    ) -> Page[Resource]:
        """Return a page of the resources that satisfy both `wanted` and `matches`."""
        states = wanted.states or tuple(ResourceState)
        return self.cleanups(wanted.namespace, states, after, limit, matches, wanted.prefix, labels=wanted.labels)

    def search(
        self, wanted: ResourceFilter, text: str, after: int, limit: int, matches: Callable[[Resource], bool]
    ) -> tuple[Page[Resource], int]:
        """Return a page of the resources that contain `text`, and the number of resources that were compared with it.

        The text is searched for in the name, the labels and the holders of each resource that satisfies `wanted` and
        `matches`.
        """
        get_by_generation = self._state.resources.get_by_generation
        leases = self._state.leases.rows
        text = normalise_for_search(text)
        states = set(wanted.states or ResourceState)
        found: list[Resource] = []
        parts_left = SCANNED_ROWS_MAX * PARTS_PER_ROW
        compared = 0
        for generation in self._resource_candidates(wanted.namespace, states, wanted.prefix, after):
            if parts_left <= 0:
                return Page(tuple(found), after), compared
            each = get_by_generation(generation)
            parts_left -= PARTS_PER_ROW + len(each.leases) + len(each.labels)
            fits = each.state in states and each.name.startswith(wanted.prefix)
            if fits and _has_labels(each.labels, wanted.labels) and matches(each):
                parts = [each.name, *map("=".join, each.labels), *[leases[key].holder for key in each.leases]]
                if text in normalise_for_search(
                    "\n".join(parts)
                ):  # The API rejects newlines in `text`, so no match spans two parts.
                    if len(found) == limit:
                        return Page(tuple(found), after), compared
                    found.append(each)
                compared += 1
            after = generation
        return Page(tuple(found), 0), compared

    def sample_leases(self, resource: Resource, text: str, clock_ms: int) -> list[LeaseView]:
        """Return up to `LEASES_LISTED_MAX` of the resource's leases, preferring those whose holder contains `text`."""
        state = self._state
        text = normalise_for_search(text)
        lease_ids = resource.leases if text else resource.leases[:LEASES_LISTED_MAX]
        leases = [state.leases.rows[key] for key in lease_ids]
        leases.sort(key=lambda each: text not in normalise_for_search(each.holder))
        return [leasing.view_lease(state, each, clock_ms) for each in leases[:LEASES_LISTED_MAX]]

    def cleanups(
        self,
        namespace: str | None,
        states: Collection[ResourceState] | None,
        after: int,
        limit: int,
        matches: Callable[[Resource], bool] = bool,
        prefix: str = "",
        *,
        labels: Labels = (),
    ) -> Page[Resource]:
        """Return a page of the resources that are in one of `states`: by default due, claimed, or a dead letter.

        If `namespace` is None, list the resources of all namespaces.
        """
        wanted = set(states or CLEANUP_STATES)

        def resource_if_matching(each: Resource | None) -> Resource | None:
            if each is None or each.state not in wanted or not each.name.startswith(prefix):
                return None
            return each if _has_labels(each.labels, labels) and matches(each) else None

        candidates = self._resource_candidates(namespace, wanted, prefix, after)
        return build_page(
            self._state.resources.iter_by_generations(candidates, prefix, labels), resource_if_matching, after, limit
        )

    def _resource_candidates(
        self, namespace: str | None, states: Collection[ResourceState], prefix: str, after: int
    ) -> Iterable[int]:
        """Return the generations above `after` of the resources that may match, in ascending order.

        They normally come from the index by state. The index by name prefix is used instead if it has fewer results,
        and only a small number of them, because its results have to be sorted.
        """
        index = self._state.generations
        if namespace is None:
            keys = [key for key in index.counts if key[1] in states]
        else:
            keys = [(namespace, each) for each in states]
            count_in_states = sum(index.counts.get(key, 0) for key in keys)
            if prefix:
                count_max = min(SCANNED_ROWS_MAX, count_in_states)
                matching = self._state.resources.find_generations_by_prefix(namespace, prefix, count_max)
                if matching is not None:
                    return sorted(each for each in matching if each > after)
        return heapq.merge(*(index.after(key, after) for key in keys))

    def deletions(self, matches: Callable[[Tombstone], bool], after: int, limit: int) -> Page[Tombstone]:
        """Return a page of all namespaces' records of finished cleanups that satisfy `matches`, oldest first."""
        record = self._state.deletions
        return build_page(record.after(after), lambda key: record[key] if matches(record[key]) else None, after, limit)

    def cleanup_target_of_event(self, event: Event) -> str:
        """Return the target of the cleanup whose end this event reports, or "" if that cleanup is not on record."""
        cleaned = self._state.deletions.get(event.index)
        return "" if cleaned is None else cleaned.cleanup.target

    @property
    def deletions_since_ms(self) -> int:
        """When the oldest cleanup that `deletions` can still list ended, or 0 if there is none."""
        oldest = self._state.deletions.first()
        return 0 if oldest is None else oldest[1].cleaned_ms

    def ready(self, limit: int) -> list[Resource]:
        """Return up to `limit` claimable cleanups, round-robin over the namespaces, and within each over the handlers.

        Cleanups that need the worker of a specific host are left out.
        """
        state = self._state

        def claimable_in_namespace(name: str) -> Iterator[Resource]:
            queues = cleaning.find_claimable_queues(state, name)
            handlers = dict.fromkeys(each.handler for each in queues if cleaning.breaker_allows(state, each.handler))
            return round_robin(
                _merge_by_due_time(state, name, [each for each in queues if each.handler == handler])
                for handler in handlers
            )

        return list(islice(round_robin(map(claimable_in_namespace, _claimable_namespaces(state))), limit))

    def has_ready_cleanups(self) -> bool:
        """Return True if any cleanup may be claimed now, or is waiting for a host's worker.

        Circuit breakers are ignored. The cost depends on the number of namespaces, not on the number of cleanups.
        """
        return any(self._state.ready.hosts()) or next(_claimable_namespaces(self._state), None) is not None

    def due_since_ms(
        self, missing: Mapping[str, Wait], blocked_places: tuple[str, ...] = ()
    ) -> dict[tuple[str, Wait], int]:
        """Return when the oldest unfinished cleanup first fell due, by (namespace, reason for the delay).

        `missing` maps each handler that cannot run to the reason. `blocked_places` has the targets of the places in
        which the leader cleans nothing.
        """
        return lateness.oldest_due_times(self._state, missing, blocked_places)

    def stuck_since_ms(
        self, missing: Mapping[str, Wait], discarding: Container[str] | None, blocked_places: tuple[str, ...] = ()
    ) -> dict[tuple[str, Wait], int]:
        """Return since when the oldest stuck cleanup has been waiting, by (namespace, reason for the delay).

        A cleanup is stuck if its delay is not intended, and will not end by itself. See `lateness` for the parameters.
        """
        return lateness.oldest_stuck_times(self._state, missing, discarding, blocked_places)

    def oldest_claimable_age_ms(self, clock_ms: int) -> int:
        """Return how long the oldest cleanup that could be claimed now has been due, or 0 if there is none.

        Cleanups that need the worker of a specific host are ignored.
        """
        since_ms = lateness.oldest_claimable_ms(self._state)
        return 0 if since_ms is None else max(0, clock_ms - since_ms)

    def ready_counts(self) -> Mapping[str, int]:
        """Return for each handler how many cleanups are due, have no hold, and are not waiting for a retry.

        Paused cleanups are included.
        """
        return self._state.ready.counts()

    def ready_counts_by_host(self, handler: str) -> Mapping[str, int]:
        """Return the number of this handler's ready cleanups for each `CleanupSpec.host`: see `ready_counts`."""
        return self._state.ready.counts_by_host(handler)

    def ready_counts_by_namespace(self, handler: str, host: str) -> dict[str, int]:
        """Return the number of ready cleanups of this handler and host for each namespace: see `ready_counts`."""
        ready = self._state.ready
        counts = {}
        for name in ready.namespaces(host):
            queues = ready.queues(name, host)
            counts[name] = sum(len(names) for queue, names in queues.items() if queue.handler == handler)
        return counts

    def claimable_by_namespace(self, handler: str, host: str = "") -> dict[str, Iterator[Resource]]:
        """Return the claimable cleanups of this handler and `CleanupSpec.host` by namespace, the earliest due first.

        An open circuit breaker lets one cleanup through to test the handler. For that test, cleanups that were never
        attempted are preferred, because a cleanup that has failed before may fail for reasons of its own.

        The iterators are lazy, so read them before the state changes.
        """
        state = self._state
        if not cleaning.breaker_allows(state, handler) or backlog.blocks_all_claims(state):
            return {}
        found = {
            name: [each for each in cleaning.find_claimable_queues(state, name, host) if each.handler == handler]
            for name in state.ready.namespaces(host)
        }
        if handler in state.breakers:
            untried = {name: [each for each in queues if not each.tried] for name, queues in found.items()}
            found = untried if any(untried.values()) else found
        return {name: _merge_by_due_time(state, name, queues, host) for name, queues in found.items() if queues}

    # -- namespaces, members, events --------------------------------------------------------------------------

    def namespaces(self) -> tuple[Namespace, ...]:
        return tuple(sorted(self._state.namespaces.values(), key=lambda namespace: namespace.name))

    def namespace(self, name: str) -> Namespace | None:
        return self._state.namespaces.get(name)

    def usage(self, name: str) -> NamespaceUsage:
        state = self._state
        count = state.generations.counts
        return NamespaceUsage(
            leases=state.lease_tokens.counts.get(name, 0),
            sessions=state.session_tokens.counts.get(name, 0),
            resources=state.resource_totals.get(name, 0),
            holders=state.holders.counts.get(name, 0),
            orphaned=count.get((name, ResourceState.ORPHANED), 0),
            due=count.get((name, ResourceState.DUE), 0),
            claimed=count.get((name, ResourceState.CLAIMED), 0),
            dead_letters=count.get((name, ResourceState.DEAD_LETTER), 0),
            brake_missing_holders=len(state.brake_missing.get(name, ())),
            refused_holds=state.refused_holds[name],
            refused_keeps=state.refused_keeps[name],
            refused_leases=state.refused_leases[name],
            keeps=state.keeps.counts[name],
            contains_kept=state.blocked.counts[name],
        )

    def member(self, member_id: str) -> MemberRecord | None:
        return self._state.members.get(member_id)

    def members(self) -> tuple[MemberRecord, ...]:
        return tuple(sorted(self._state.members.values(), key=attrgetter("id")))

    def estimated_bytes(self) -> int:
        """Return an estimate of the memory that the large tables and their indexes use. It errs on the high side."""
        state = self._state
        sampled_tables = (state.leases, state.sessions, state.ended_sessions, state.lockouts)
        objects_bytes = sum(estimate_table_bytes(each) for each in sampled_tables)
        objects_bytes += 2 * estimate_table_bytes(state.absences)  # The factor accounts for the table's index.
        objects_bytes += sum(each.size_bytes for each in (state.resources, state.ended_leases, state.chronicles))
        # These two tables share their records, so only the larger one counts.
        objects_bytes += max(state.tombstones.size_bytes, state.deletions.size_bytes)
        small_items = len(state.requests) + len(state.delays.rows) + 2 * sum(state.holders.counts.values())
        objects_bytes += ITEM_BYTES * small_items
        # Add a quarter, because the allocator rounds sizes up and leaves gaps.
        return (objects_bytes + state.keeps.size_bytes) * 5 // 4

    def count_totals(self) -> Holdings:
        """Return the counts of leases, sessions and resources over all namespaces."""
        state = self._state
        totals = dict.fromkeys(ResourceState, 0)
        for (_, each), number in state.generations.counts.items():
            totals[each] += number
        return Holdings(
            len(state.leases),
            len(state.sessions),
            len(state.resources),
            totals[ResourceState.ORPHANED],
            totals[ResourceState.DUE],
            totals[ResourceState.CLAIMED],
            totals[ResourceState.DEAD_LETTER],
        )

    def summary(self) -> Summary:
        state = self._state
        return Summary(
            *self.count_totals(),
            paused=state.cleanups_paused,
            braked=tuple(each.name for each in self.namespaces() if each.brake_engaged),
            postponed=state.answers.count(AnswerKind.NOT_YET),
            postponed_long=state.answers.count(AnswerKind.NOT_YET, state.clock_ms - LONG_MS),
            accepted=state.answers.count(AnswerKind.ACCEPTED),
            goes_on=state.answers.count(AnswerKind.GOES_ON) + len(state.batch_progress.rows),
            deleted=sum(each.deleted for each in state.cleaned.values()),
            already_gone=sum(each.already_gone for each in state.cleaned.values()),
            held=state.held_orphans,
            held_refused=state.refused_holds.total(),
            kept=sum(each.kept for each in state.cleaned.values()),
            trashed=sum(each.trashed for each in state.cleaned.values()),
            contains_kept=len(state.blocked),
        )

    def cleanup_counts(self, namespace: str) -> Cleaned:
        """Return the counters of how the namespace's cleanups have ended."""
        return self._state.cleaned.get(namespace) or Cleaned(namespace)

    def removed_bytes_by_handler(self) -> Iterable[Removed]:
        """Return how many bytes each handler has removed in each namespace."""
        return self._state.removed.values()

    def events_before(self, before: int, limit: int, matches: Callable[[Event], bool] = bool) -> Page[Event]:
        """Return a page of the stored events with an index below `before`, newest first.

        0 starts at the newest event.
        """
        newer_count = max(0, self._state.event_index - before + 1) if before else 0
        older = ((each.index, each) for each in islice(reversed(self._state.events), newer_count, None))
        return build_page(older, lambda each: each if matches(each) else None, before, limit)

    def events_after(self, index: int, limit: int) -> tuple[Event, ...]:
        """Return up to `limit` events after `index`, oldest first. Raise `EventsGone` if some were already dropped."""
        events = self._state.events
        newest = self._state.event_index
        if index >= newest:
            return ()
        oldest = events[0].index if events else newest + 1
        if index + 1 < oldest:
            raise EventsGone(oldest)
        start = index + 1 - oldest
        return tuple(map(events.__getitem__, range(start, min(start + limit, len(events)))))


def _has_labels(labels: Labels, wanted: Labels) -> bool:
    return not wanted or all(pair in labels for pair in wanted)
