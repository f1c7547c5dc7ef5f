"""Reading the state. Pure: nothing here changes anything that a digest or an outcome can see.

Lists are in order of creation and resume after a number (`after`: the token or generation of the last item seen).
`clock_ms` is the cluster time to count remaining times from; it may be ahead of the state's own.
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
    absent_hosts,
    brake_scopes,
    brake_status,
    brakes,
    breakers,
    cuts,
    departures,
    doubts,
    expectations,
    features,
    idle_holders,
    keeps,
    lateness,
    lockouts,
    membership,
    obstacles,
    overdue,
    quarantine,
    scale_ins,
    sweep,
    target_keeps,
    witnesses,
)
from garbagetruck.cluster.machine.features import Features
from garbagetruck.cluster.machine.indexes import Queue
from garbagetruck.cluster.machine.keeps import KeepFacts
from garbagetruck.cluster.machine.leases import find_lease, find_session, view_ended_lease, view_lease, view_session
from garbagetruck.cluster.machine.model import (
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
    Removed,
    Resource,
    ResourceKey,
    ResourceState,
    RootConflict,
    Session,
    Tombstone,
)
from garbagetruck.cluster.machine.obstacles import Obstacle
from garbagetruck.cluster.machine.operations import NoteRefusal, Operation
from garbagetruck.cluster.machine.outcomes import LeaseView, Refused, SessionView
from garbagetruck.cluster.machine.resources import overlapping
from garbagetruck.cluster.machine.standings import Ownership, Standing, ownership, standings
from garbagetruck.cluster.machine.state import State, digest_of, needs_time_of_day, time_of_event, time_of_moment
from garbagetruck.cluster.machine.tables import ITEM_BYTES, sampled_bytes

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LeaseFilter:
    """Empty fields match everything. Labels must all be there."""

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
    items: tuple[T, ...]
    """May be fewer than asked for, even none, before the end: one call looks at a bounded number of rows."""
    next_after: int
    """0 at the end of the list."""


@dataclass(frozen=True, slots=True)
class NamespaceUsage:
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
    refused_leases: int = 0
    """The parts of the next that have `KEEP_REFUSED_HOLD` and `REFUSED_HOLD`. A resource can be in both."""
    refused_holds: int = 0
    """Resources without a lease that are held because their holder was refused."""
    keeps: int = 0
    contains_kept: int = 0
    """Orphans that are not cleaned because a target contains something kept."""


class HolderView(NamedTuple):
    """What one holder has. The times come from its `HOLDER_SAMPLE_MAX` oldest leases."""

    name: str
    leases: int
    silent_ms: int
    remaining_ms: int
    is_silent: bool
    """Two thirds of a heartbeat's TTL have passed. Clients renew three times in one."""


class Holdings(NamedTuple):
    """Counts over all namespaces."""

    leases: int = 0
    sessions: int = 0
    resources: int = 0
    orphaned: int = 0
    due: int = 0
    claimed: int = 0
    dead_letters: int = 0


@dataclass(frozen=True, slots=True)
class Summary:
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
    """Due cleanups whose handler answered "not yet"."""
    postponed_long: int
    """Those among them that have waited for more than `LONG_MS`, to the hour."""
    accepted: int
    """Deletes that a backend accepted and has not finished."""
    goes_on: int
    """How many are partly done."""
    deleted: int
    """The sum of `Cleaned` over all namespaces, as is `already_gone`."""
    already_gone: int
    held: int = 0
    """Resources that have a hold and no lease."""
    held_refused: int = 0
    """Those among them that are held because their holder was refused."""
    kept: int = 0
    """The sum of `Cleaned.kept`."""
    trashed: int = 0
    contains_kept: int = 0
    """As in `NamespaceUsage`."""


class EventsGone(Exception):
    """The ring no longer holds what was asked for."""

    def __init__(self, oldest_index: int) -> None:
        super().__init__(f"events before index {oldest_index} are gone")
        self.oldest_index = oldest_index


# -- Pages -------------------------------------------------------------------------------------------------------------

HOLDER_SAMPLE_MAX = 8
SCANNED_ROWS_MAX = 2_000
"""Rows that one call scans, so that a list with few matches does not block the loop."""
PARTS_PER_ROW = 4
"""A search counts this many leases and labels as one more row."""
LEASES_LISTED_MAX = 3

K = TypeVar("K")


def page_of(candidates: Iterable[tuple[int, K]], view: Callable[[K], T | None], after: int, limit: int) -> Page[T]:
    """The next `limit` candidates that `view` accepts, from at most `SCANNED_ROWS_MAX`."""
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


def fold(text: str) -> str:
    """The form in which a search compares text: without differences of case and of Unicode form."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFKC", text).casefold()


def in_turn(lists: Iterable[Iterator[K]]) -> Iterator[K]:
    """Interleave the lists round-robin until all are exhausted."""
    waiting = list(lists)
    while waiting:
        still = []
        for items in waiting:
            for item in items:
                yield item
                still.append(items)
                break
        waiting = still


# -- The order of claims -----------------------------------------------------------------------------------------------
# `obstacles` decides what may be claimed; these functions put it in a fair order. Their cost depends on the number of
# namespaces and of results, never on the backlog.


def _claimable_namespaces(state: State) -> Iterator[str]:
    """The namespaces that have something ready that no pause and no brake holds."""
    if sweep.blocks_all(state):
        return iter(())
    return (name for name in state.ready.namespaces() if obstacles.open_queues(state, name))


def _longest_due_first(state: State, name: str, queues: list[Queue], host: str = "") -> Iterator[Resource]:
    waiting = (obstacles.unstopped(state, name, each, host) for each in queues)
    return iter(heapq.merge(*waiting, key=lambda each: each.due_ms))


# -- Stories -----------------------------------------------------------------------------------------------------------
# What `explain` shows. A story scans the remembered ended leases and events once; both are bounded.

LEASES_MAX = 50
"""A story shows this many of the latest active leases, and as many ended ones."""
EVENTS_MAX = 200
"""A story shows this many of the latest events."""


@dataclass(frozen=True, slots=True)
class Story:
    """What is known of one generation of a name."""

    record: Resource | Tombstone | None
    """None: no record is left, and `events` say why."""
    leases: tuple[LeaseView, ...]
    ended_leases: tuple[LeaseView, ...]
    obstacles: tuple[Obstacle, ...]
    events: tuple[Event, ...]
    embargo_until_ms: int = 0
    """Until when name and target are under embargo; 0: they are not."""
    kept_by: str = ""
    """The holder that made it permanent, while it is still leased or held."""
    answer: HandlerAnswer | None = None
    """The latest answer about a target that is neither gone nor failed."""
    kept_ms: int | None = None
    """When the name was kept, if the cluster remembers that."""
    kept_targets: tuple[str, ...] = ()
    """The targets that its cleanups will pass over."""


def _events_of(state: State, namespace: str, name: str, record: Resource | Tombstone | None) -> tuple[Event, ...]:
    """The remembered events of this generation, by rising index."""
    chronicle = state.chronicles.get((namespace, name))
    found = {event.index: event for event in chronicle.events} if chronicle is not None else {}
    for event in state.events:
        if event.resource == name and event.namespace == namespace:
            if record is not None and event.token == record.generation and event.type is EventType.LEASE_ACQUIRED:
                found.clear()  # earlier events belong to an earlier generation
            found[event.index] = event
    return tuple(found[index] for index in sorted(found)[-EVENTS_MAX:])


# -- Queries -----------------------------------------------------------------------------------------------------------

CLEANUP_STATES = (ResourceState.DUE, ResourceState.CLAIMED, ResourceState.DEAD_LETTER)


class Queries:
    """The reading half of a machine."""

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
        """The incarnation's random id; empty until it is needed."""
        return self._state.incarnation_id

    @property
    def event_index(self) -> int:
        return self._state.event_index

    @property
    def bounds(self) -> Bounds:
        return self._state.bounds

    @property
    def feature_level(self) -> int:
        """What the cluster uses: the lowest level of its members, and no less than what was ever used."""
        return features.cluster_level(self._state.members.values(), self._state.level_used)

    @property
    def features(self) -> Features:
        """What operations do by now. The members may be able to read more."""
        return self._state.features

    @property
    def readable(self) -> Features:
        """What all members can read: the features of `feature_level`."""
        return features.at(self.feature_level)

    @property
    def level_used(self) -> int:
        """The feature level whose effects operations have by now: see `AdoptLevel`."""
        return self._state.level_used

    def time_of_day(self, at_ms: int) -> int:
        """A moment of cluster time in milliseconds since 1970; 0: not known. No lease depends on it.

        For a past moment every later state gives the same answer, or 0. `cleanup/root_watch.py` relies on that.
        """
        return time_of_moment(self._state, at_ms)

    def time_of_event(self, event: Event) -> int:
        """When it happened, in milliseconds since 1970; 0: not known. For people only."""
        return time_of_event(self._state, event)

    def time_of_day_to_log(self, at_ms: int, unix_ms: int) -> int:
        """The `unix_ms` that a batch with this stamp must carry; 0 if the state can derive it."""
        return unix_ms if needs_time_of_day(self._state, at_ms, unix_ms) else 0

    def voters(self) -> frozenset[str]:
        """The members whose digests count towards a majority. Leaving members do, and learners do not."""
        return frozenset(each.id for each in self._state.members.values() if each.role is not MemberRole.LEARNER)

    def not_enabled(self, operations: Sequence[Operation]) -> Refused | None:
        """Why the cluster does not accept one of these operations yet, or None.

        Ask before they enter the log: a member below their level stops at the entry.
        """
        if features.format_of(operations) == features.LEVEL_OLDEST:
            return None
        members = tuple(self._state.members.values())
        used = self._state.level_used
        return next((why for each in operations if (why := features.not_enabled(members, used, each))), None)

    def digest_notes(self) -> tuple[DigestNote, ...]:
        """The digests that leaders noted last, by rising index."""
        return tuple(self._state.digest_notes.values())

    def open_difference(self) -> DigestNote | None:
        """The latest digest that some node contradicts, until an operator resumes cleanups."""
        return membership.open_difference(self._state)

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
        """How long ended things are remembered; 0: no bound by age is set."""
        return self._state.stories_ms_max

    @property
    def fleet_brake(self) -> FleetBrake | None:
        """None until every member can read it."""
        return self._state.fleet

    @property
    def fleet_brake_ends_ms(self) -> int:
        """When the fleet's engaged brake ends by itself; 0: never."""
        return brakes.ends_ms(self._state, brake_scopes.FLEET)

    def brake_ends_ms(self, namespace: Namespace) -> int:
        """When a namespace's engaged brake ends by itself; 0: never."""
        return brakes.ends_ms(self._state, namespace.name)

    @property
    def fleet_missing_holders(self) -> int:
        """How many holders the engaged brake of the fleet waits for."""
        return len(self._state.fleet_missing)

    def missing_holders(self, namespace: str = brake_scopes.FLEET) -> brake_status.Missing:
        """Whom a namespace's engaged brake waits for, or without a name the fleet's. It reads each of them."""
        return brake_status.count_missing(self._state, namespace)

    def brake_needs_operator(self, scope: str) -> bool:
        """See `brake_status.needs_operator`. The fleet's scope is empty."""
        return brake_status.needs_operator(self._state, scope)

    def missing_since_ms(self, scope: str) -> int:
        """When the holders went missing for which this brake is engaged. 0: it is not engaged."""
        review = scale_ins.review_of(self._state, scope)
        return 0 if review is None else review.began_ms

    def scaled_in(self, scope: str) -> tuple[str, ...]:
        """The namespaces in which this brake holds only the things of its missing holders."""
        review = self._state.brake_reviews.get(scope)
        return () if review is None else review.scaled_in

    def cut_off_holders(self) -> dict[str, int]:
        """See `brake_status.count_cut_off`, which comes first, and `silent_together`."""
        return self.silent_together() | brake_status.count_cut_off(self._state)

    def silences(self) -> list[overdue.Silence]:
        """The silent sessions that are waited for, the earliest first."""
        return overdue.silences(self._state)

    def silent_idle_holders(self) -> list[IdleLoss]:
        """See `idle_holders.awaited`."""
        return list(idle_holders.awaited(self._state))

    def awaited_until_ms(self, loss: IdleLoss) -> int:
        """Until when a silent idle holder is reported."""
        return idle_holders.awaited_until_ms(self._state, loss)

    def silent_together(self) -> dict[str, int]:
        """See `cuts.count`. An open stream is no cut. The fleet's scope is empty, and may count holders again."""
        unreachable = (self._state.overdue[each.session_id] for each in self.silences() if not each.has_stream)
        return cuts.count(self._state, unreachable)

    def locked(self) -> list[Resource]:
        """See `witnesses.locked`."""
        return witnesses.locked(self._state)

    def quiet_ms(self, resource: Resource) -> int | None:
        """See `witnesses.quiet_ms`."""
        return witnesses.quiet_ms(self._state, resource)

    def orphaned_for_ms(self, resource: Resource) -> int:
        """See `witnesses.orphaned_for_ms`."""
        return witnesses.orphaned_for_ms(self._state, resource)

    @property
    def holders(self) -> int:
        """How many holders have leases, over all namespaces."""
        return sum(self._state.holders.counts.values())

    def stores(self) -> Mapping[str, HandlerStores]:
        """The handlers that were used, with their recorded stores. Valid until the next entry."""
        return self._state.stores.rows

    def breakers(self) -> tuple[Breaker, ...]:
        """The open breakers, sorted by handler."""
        return tuple(sorted(self._state.breakers.values(), key=lambda breaker: breaker.handler))

    def breaker(self, handler: str) -> Breaker | None:
        """The handler's breaker, if it is open."""
        return self._state.breakers.get(handler)

    @property
    def quarantine_left_ms(self) -> int | None:
        """What is left of the wait that all namespaces have after a restore: see `quarantine.left_ms`."""
        return quarantine.left_ms(self._state)

    def wait_left_ms(self, namespace: str) -> int | None:
        """Likewise, of one namespace's wait."""
        return quarantine.left_ms(self._state, namespace)

    @property
    def was_restored_recently(self) -> bool:
        return quarantine.is_recent(self._state)

    def next_deadline_ms(self) -> int | None:
        """A stamp no later than the first one whose sweep has work; the present clock while one is behind."""
        if self._state.draining.rows or self._state.retimings.rows or keeps.has_work(self._state):
            return self._state.clock_ms
        return self._state.timers.earliest_ms()

    def sweep_backlog(self) -> bool:
        return sweep.behind(self._state) or bool(self._state.retimings.rows) or keeps.has_work(self._state)

    def digest(self) -> int:
        """64 bits over the whole state; equal on all nodes at equal applied index (I3)."""
        return digest_of(self._state)

    # -- leases and sessions ----------------------------------------------------------------------------------

    def lease(self, lease_id: str, clock_ms: int) -> LeaseView | None:
        """A lease, also one that ended recently."""
        return find_lease(self._state, lease_id, clock_ms)

    def leases(
        self, wanted: LeaseFilter, after: int, limit: int, clock_ms: int, matches: Callable[[Lease], bool] = bool
    ) -> Page[LeaseView]:
        labels = frozenset(wanted.labels)

        def view(lease: Lease) -> LeaseView | None:
            fits = (
                (not labels or labels.issubset(lease.labels))
                and lease.namespace == wanted.namespace
                and wanted.resource in ("", lease.resource)
                and wanted.holder in ("", lease.holder)
                and wanted.session_id in ("", lease.session_id)
                and matches(lease)
            )
            return view_lease(self._state, lease, clock_ms) if fits else None

        return page_of(self._lease_candidates(wanted, after), view, after, limit)

    def _lease_candidates(self, wanted: LeaseFilter, after: int) -> Iterator[tuple[int, Lease]]:
        """Use the narrowest index that covers the filter, if it is short: only the namespace's can seek to `after`."""
        state = self._state
        resource = state.resources.get((wanted.namespace, wanted.resource))
        holder = (wanted.namespace, wanted.holder)
        if wanted.resource:
            ids = iter(resource.leases if resource is not None else ())
        elif wanted.session_id and state.leases_by_session.count(wanted.session_id) <= SCANNED_ROWS_MAX:
            ids = state.leases_by_session.values(wanted.session_id)
        elif wanted.holder and state.leases_by_holder.count(holder) <= SCANNED_ROWS_MAX:
            ids = state.leases_by_holder.values(holder)
        else:
            return state.leases.at_each(state.lease_tokens.after(wanted.namespace, after))
        return ((each.token, each) for each in map(state.leases.rows.__getitem__, ids) if each.token > after)

    def holders_of(
        self,
        namespace: str,
        after: str,
        limit: int,
        clock_ms: int,
        holder: str = "",
        matches: Callable[[str], bool] = bool,
    ) -> tuple[tuple[HolderView, ...], str]:
        """A page of holders by name, and the name after which the next page begins; empty at the end."""
        state = self._state

        def view(name: str) -> HolderView | None:
            count = state.leases_by_holder.count((namespace, name))
            if not count or not matches(name):
                return None
            ids = islice(state.leases_by_holder.values((namespace, name)), HOLDER_SAMPLE_MAX)
            sample = [view_lease(state, state.leases[each], clock_ms) for each in ids]
            silent_ms = max(0, clock_ms - max(map(heard_ms, sample)))
            is_silent = any(each.kind is LeaseKind.HEARTBEAT and silent_ms > 2 * each.remaining_ms for each in sample)
            waited = [overdue.silence_of(state, each.session_id) for each in sample]
            left = (
                wait.until_ms - clock_ms if wait else each.remaining_ms
                for each, wait in zip(sample, waited, strict=True)
            )
            is_silent |= any(waited) and silent_ms > min(each.ttl_ms for each in sample)
            return HolderView(name, count, silent_ms, min(left), is_silent)

        def heard_ms(lease: LeaseView) -> int:
            if lease.session_id in state.overdue:
                return state.overdue[lease.session_id].heard_ms
            return lease.renewed_ms or max(lease.created_ms, lease.ended_ms - lease.ttl_ms)

        names = [holder] if holder else list(islice(state.holders.after(namespace, after), SCANNED_ROWS_MAX + 1))
        page = page_of(enumerate(names, 1), view, 0, min(limit, 1 + SCANNED_ROWS_MAX // HOLDER_SAMPLE_MAX))
        return page.items, names[page.next_after - 1] if page.next_after else ""

    def owners(self, namespace: str, ids: Iterable[str]) -> list[str | None]:
        """The holder of each lease or session, ended ones included; None if the namespace has no such id."""
        state = self._state
        lease = state.leases.rows.get
        session = state.sessions.rows.get

        def ended(key: str) -> EndedLease | EndedSession | None:
            return state.ended_leases.get(key) or state.draining.get(key) or state.ended_sessions.get(key)

        found = [lease(each) or session(each) or ended(each) for each in ids]
        return [each.holder if each is not None and each.namespace == namespace else None for each in found]

    def refusal_is_news(self, refusal: NoteRefusal) -> bool:
        """Whether it would change anything. Other refusals need not enter the log."""
        return lockouts.is_news(self._state, refusal)

    def session(self, session_id: str, clock_ms: int) -> SessionView | None:
        return find_session(self._state, session_id, clock_ms)

    def stream_due_in_ms(self, session_id: str, clock_ms: int) -> int | None:
        """See `overdue.due_in_ms`. None if there is no such session, or not any more."""
        session = self._state.sessions.get(session_id)
        return None if session is None else overdue.due_in_ms(self._state, session, clock_ms)

    def stream_close_is_news(self, session_id: str, stream_id: str) -> bool:
        return departures.close_is_news(self._state, session_id, stream_id)

    def latest_stream_id(self, session_id: str) -> str:
        """The id of the stream that the session opened last; empty if it has had none."""
        stream = self._state.streams.get(session_id)
        return "" if stream is None else stream.stream_id

    def session_heard_ms(self, session_id: str) -> int | None:
        """When its holder last renewed it. None if there is no such session."""
        session = self._state.sessions.get(session_id)
        return None if session is None else self._state.heard_ms(session)

    def sessions(
        self,
        namespace: str,
        holder: str,
        after: int,
        limit: int,
        clock_ms: int,
        matches: Callable[[Session], bool] = bool,
    ) -> Page[SessionView]:
        def view(session: Session) -> SessionView | None:
            fits = holder in ("", session.holder) and matches(session)
            return view_session(self._state, session, clock_ms) if fits else None

        tokens = self._state.session_tokens.after(namespace, after)
        return page_of(self._state.sessions.at_each(tokens), view, after, limit)

    # -- resources and cleanups -------------------------------------------------------------------------------

    def resource(self, namespace: str, name: str) -> Resource | Tombstone | None:
        key = (namespace, name)
        return self._state.resources.get(key) or self._state.tombstones.get(key)

    def will_be_cleaned(self, resource: Resource) -> bool:
        """Whether the resource has a cleanup and is not kept."""
        return self._state.will_be_cleaned(resource)

    def grace_ms(self, resource: Resource) -> int:
        """What clients asked for, and at least the namespace's minimum."""
        return self._state.grace_ms(resource)

    def kept_by(self, resource: Resource | Tombstone) -> str:
        """The holder that made this leased or held resource permanent, or ""."""
        kept = self._state.kept.get((resource.namespace, resource.name))
        return "" if kept is None else kept.holder

    def is_kept(self, target: str) -> bool:
        """Whether the cluster remembers a keep of this target."""
        return keeps.is_kept(self._state, target)

    def owners_within(self, target: str) -> list[Resource]:
        """If there is any, this searches all rows."""
        return overlapping(self._state, target)

    def keepers_around(self, target: str) -> set[str]:
        return keeps.keepers_around(self._state, target)

    def keeps(self) -> KeepFacts:
        """The size and reach of the memory of keeps."""
        return keeps.facts(self._state)

    def standings(self, cleanups: Iterable[CleanupSpec]) -> list[Standing]:
        """Whether each target is tracked or kept, in any namespace."""
        return standings(self._state, cleanups)

    def ownership(self, target: str) -> Ownership:
        return ownership(self._state, target)

    def backup_lacked(self, token: int, lease_id: str, key: ResourceKey) -> bool:
        """See `target_keeps.backup_lacked`."""
        return target_keeps.backup_lacked(self._state, token, self.lease(lease_id, self.clock_ms), key)

    def is_in_doubt(self, resource: Resource) -> bool:
        return doubts.covers(self._state, resource)

    def in_doubt(self) -> dict[str, int]:
        """How many things are in doubt, for each namespace whose doubt no operator has ended."""
        return {name: len(self._state.in_doubt.get(name, ())) for name in self._state.doubts}

    @property
    def doubts_everything(self) -> bool:
        """Whether each namespace still has the doubt with which the restore began."""
        state = self._state
        return sum(each.before_incarnation > 0 for each in state.doubts.values()) == len(state.namespaces)

    def root_conflict(self, root_id: str) -> RootConflict | None:
        return self._state.root_conflicts.get(root_id)

    @property
    def founded_unix_ms(self) -> int:
        """When this cluster was founded; 0 if that was before feature level 12. A restore does not change it."""
        for founding in self._state.founding_times.rows.values():
            return founding.unix_ms
        return 0

    def has_run_before(self, unix_ms: int) -> bool:
        """Whether this incarnation has recorded an earlier time of day than this one."""
        since_restore = takewhile(lambda note: note.unix_ms > 0, reversed(self._state.time_notes))
        return any(note.unix_ms < unix_ms for note in since_restore)

    def reused_roots(self) -> list[str]:
        """The progress files of the roots that an earlier cluster with the same id has cleaned."""
        return list(self._state.reused_roots)

    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        """The hosts that are recorded as having no worker."""
        return self._state.absent_hosts.rows

    def may_discard(self, key: ResourceKey, absent_ms_max: int, clock_ms: int) -> bool:
        """Whether the resource may be given up because its host is absent."""
        resource = self._state.resources.get(key)
        return resource is not None and absent_hosts.may_discard(self._state, resource, absent_ms_max, clock_ms)

    def is_only_claim(self, resource: Resource, lease_id: str) -> bool:
        """Whether the resource has no other lease, no hold, no keep, and no holder that may still take it back."""
        is_alone = resource.leases == (lease_id,) and not resource.holds and self.will_be_cleaned(resource)
        return is_alone and not any(each.may_return for each in self._state.absences.of_resource(resource.key))

    def answer(self, resource: Resource) -> HandlerAnswer | None:
        """What its handler said last, if that was neither an end nor a failure."""
        return self._state.answers.get(resource.key)

    def batch_progress(self, resource: Resource) -> BatchProgress | None:
        """How far its cleanup has come, if a batch of rows may have committed."""
        return self._state.batch_progress.rows.get((resource.namespace, resource.name))

    def may_continue(self, key: ResourceKey, token: int) -> bool:
        """Whether the claim `token` may commit a further batch of rows."""
        return obstacles.may_continue(self._state, key, token)

    def story(self, namespace: str, name: str, clock_ms: int) -> Story | None:
        """The story of a name's latest generation; None when nothing is known.

        A name that is kept or under embargo always has a story, even if that outlasts every other record.
        """
        state = self._state
        key = (namespace, name)
        record = state.resources.get(key) or state.tombstones.get(key)
        events = _events_of(state, namespace, name, record)
        embargo = state.embargoes.get(key)
        kept_ms = keeps.name_kept_ms(state, *key)
        if record is None and not events and embargo is None and kept_ms is None:
            return None
        ended = deque(
            (each for each in state.ended_leases.values() if each.resource == name and each.namespace == namespace),
            maxlen=LEASES_MAX,
        )
        since = record.generation if record is not None else 0
        held = record.leases[-LEASES_MAX:] if isinstance(record, Resource) else ()
        return Story(
            record,
            tuple(view_lease(state, state.leases[lease_id], clock_ms) for lease_id in held),
            tuple(view_ended_lease(state, each) for each in ended if each.token >= since),
            tuple(obstacles.explained(state, record, sweep_behind=sweep.blocks_all(state)))
            if isinstance(record, Resource)
            else (),
            events,
            embargo.until_ms if embargo is not None else 0,
            state.kept[key].holder if key in state.kept else "",
            state.answers.get(key),
            kept_ms,
            keeps.kept_targets(state, record) if isinstance(record, Resource) else (),
        )

    def held_back(self, resource: Resource, until_ms: int) -> Obstacle | None:
        return obstacles.held_back(self._state, resource, until_ms)

    def expected_end(self, resource: Resource, of_node: Obstacle | None = None) -> Obstacle:
        return expectations.expected_end(self._state, resource, of_node)

    def end_by_leases(self, resource: Resource) -> Obstacle:
        return expectations.end_by_leases(self._state, resource)

    def postponed_ms(self, resource: Resource, until_ms: int) -> int:
        return obstacles.postponed_ms(self._state, resource, until_ms)

    def resources(
        self, wanted: ResourceFilter, after: int, limit: int, matches: Callable[[Resource], bool] = lambda _: True
    ) -> Page[Resource]:
        states = wanted.states or tuple(ResourceState)
        return self.cleanups(wanted.namespace, states, after, limit, matches, wanted.prefix, labels=wanted.labels)

    def search(
        self, wanted: ResourceFilter, text: str, after: int, limit: int, matches: Callable[[Resource], bool]
    ) -> tuple[Page[Resource], int]:
        """Those of `resources` with the text in their name, a label or a holder, and how many were compared."""
        of_generation = self._state.resources.of_generation
        leases = self._state.leases.rows
        text = fold(text)
        states = set(wanted.states or ResourceState)
        found: list[Resource] = []
        parts_left = SCANNED_ROWS_MAX * PARTS_PER_ROW
        compared = 0
        for generation in self._resource_candidates(wanted.namespace, states, wanted.prefix, after):
            if parts_left <= 0:
                return Page(tuple(found), after), compared
            each = of_generation(generation)
            parts_left -= PARTS_PER_ROW + len(each.leases) + len(each.labels)
            fits = each.state in states and each.name.startswith(wanted.prefix)
            if fits and _has_labels(each.labels, wanted.labels) and matches(each):
                parts = [each.name, *map("=".join, each.labels), *[leases[key].holder for key in each.leases]]
                if text in fold("\n".join(parts)):  # the API admits no line end in the text
                    if len(found) == limit:
                        return Page(tuple(found), after), compared
                    found.append(each)
                compared += 1
            after = generation
        return Page(tuple(found), 0), compared

    def some_leases(self, resource: Resource, text: str, clock_ms: int) -> list[LeaseView]:
        """A few of its leases, those whose holder contains the text first."""
        state = self._state
        text = fold(text)
        leases = [state.leases.rows[key] for key in resource.leases[: None if text else LEASES_LISTED_MAX]]
        leases.sort(key=lambda each: text not in fold(each.holder))
        return [view_lease(state, each, clock_ms) for each in leases[:LEASES_LISTED_MAX]]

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
        """Resources in `states`, by default due, claimed or a dead letter; `namespace` None means all."""
        wanted = set(states or CLEANUP_STATES)

        def view(each: Resource | None) -> Resource | None:
            if each is None or each.state not in wanted or not each.name.startswith(prefix):
                return None
            return each if _has_labels(each.labels, labels) and matches(each) else None

        candidates = self._resource_candidates(namespace, wanted, prefix, after)
        return page_of(self._state.resources.of_generations(candidates, prefix, labels), view, after, limit)

    def _resource_candidates(
        self, namespace: str | None, states: Collection[ResourceState], prefix: str, after: int
    ) -> Iterable[int]:
        """Rising generations from the narrower index. That of names needs sorting, so it serves short lists only."""
        index = self._state.generations
        if namespace is None:
            keys = [key for key in index.counts if key[1] in states]
        else:
            keys = [(namespace, each) for each in states]
            most = min(SCANNED_ROWS_MAX, sum(index.counts.get(key, 0) for key in keys))
            if prefix and (named := self._state.resources.with_prefix(namespace, prefix, most)) is not None:
                return sorted(each for each in named if each > after)
        return heapq.merge(*(index.after(key, after) for key in keys))

    def deletions(self, matches: Callable[[Tombstone], bool], after: int, limit: int) -> Page[Tombstone]:
        """The record of deletions of all namespaces, the oldest first."""
        record = self._state.deletions
        return page_of(record.after(after), lambda key: record[key] if matches(record[key]) else None, after, limit)

    def target_of(self, event: Event) -> str:
        """The target of the cleanup that this event ended; empty when the record has no such row."""
        cleaned = self._state.deletions.get(event.index)
        return "" if cleaned is None else cleaned.cleanup.target

    @property
    def deletions_since_ms(self) -> int:
        """When the oldest cleanup in that record ended; 0: it is empty."""
        oldest = self._state.deletions.first()
        return 0 if oldest is None else oldest[1].cleaned_ms

    def ready(self, limit: int) -> list[Resource]:
        """Up to `limit` cleanups, round-robin over the namespaces, and within each over the handlers."""
        state = self._state

        def of_namespace(name: str) -> Iterator[Resource]:
            queues = obstacles.open_queues(state, name)
            handlers = dict.fromkeys(each.handler for each in queues if breakers.breaker_allows(state, each.handler))
            return in_turn(
                _longest_due_first(state, name, [each for each in queues if each.handler == handler])
                for handler in handlers
            )

        return list(islice(in_turn(map(of_namespace, _claimable_namespaces(state))), limit))

    def has_ready(self) -> bool:
        """Whether anything may be claimed now, or waits for a host. Looks at no more than the namespaces."""
        return any(self._state.ready.hosts()) or next(_claimable_namespaces(self._state), None) is not None

    def due_since_ms(self, missing: Mapping[str, Wait]) -> dict[tuple[str, Wait], int]:
        """See `lateness.oldest`."""
        return lateness.oldest(self._state, missing)

    def stuck_since_ms(
        self, missing: Mapping[str, Wait], discarding: Container[str] | None
    ) -> dict[tuple[str, Wait], int]:
        """See `lateness.oldest_stuck`."""
        return lateness.oldest_stuck(self._state, missing, discarding)

    def oldest_claimable_age_ms(self, clock_ms: int) -> int:
        """See `lateness.oldest_claimable_ms`; 0 if there is none."""
        since_ms = lateness.oldest_claimable_ms(self._state)
        return 0 if since_ms is None else max(0, clock_ms - since_ms)

    def ready_counts(self) -> Mapping[str, int]:
        """How many cleanups are due, not held and not waiting for a retry, by handler. Paused ones count."""
        return self._state.ready.counts()

    def ready_by_host(self, handler: str) -> Mapping[str, int]:
        """One of `ready_counts` by `CleanupSpec.host`."""
        return self._state.ready.counts_by_host(handler)

    def ready_by_namespace(self, handler: str, host: str) -> dict[str, int]:
        """One of `ready_by_host` by namespace."""
        ready = self._state.ready
        return {
            name: sum(len(names) for queue, names in ready.queues(name, host).items() if queue.handler == handler)
            for name in ready.namespaces(host)
        }

    def waiting(self, handler: str, host: str = "") -> dict[str, Iterator[Resource]]:
        """The claimable cleanups of a handler and a `CleanupSpec.host` by namespace, the longest due first.

        An open breaker's trial prefers untried cleanups: one that has failed may be at fault itself. The iterators are
        lazy, so read them before the state changes.
        """
        state = self._state
        if not breakers.breaker_allows(state, handler) or sweep.blocks_all(state):
            return {}
        found = {
            name: [each for each in obstacles.open_queues(state, name, host) if each.handler == handler]
            for name in state.ready.namespaces(host)
        }
        if handler in state.breakers:
            untried = {name: [each for each in queues if not each.tried] for name, queues in found.items()}
            found = untried if any(untried.values()) else found
        return {name: _longest_due_first(state, name, queues, host) for name, queues in found.items() if queues}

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
        """The memory of the large tables and their indexes, rather too much than too little."""
        state = self._state
        objects_bytes = (
            sum(sampled_bytes(each) for each in (state.leases, state.sessions, state.ended_sessions, state.lockouts))
            + 2 * sampled_bytes(state.absences)  # with their index
            + sum(each.size_bytes for each in (state.resources, state.ended_leases, state.chronicles))
            + max(state.tombstones.size_bytes, state.deletions.size_bytes)  # they share their records
            + ITEM_BYTES * (len(state.requests) + len(state.delays.rows) + 2 * sum(state.holders.counts.values()))
        )
        return (objects_bytes + state.keeps.size_bytes) * 5 // 4  # the allocator rounds up, and leaves gaps

    def holdings(self) -> Holdings:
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
            *self.holdings(),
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

    def cleaned(self, namespace: str) -> Cleaned:
        """How the namespace's latest cleanups ended."""
        return self._state.cleaned.get(namespace) or Cleaned(namespace)

    def removed(self) -> Iterable[Removed]:
        return self._state.removed.values()

    def events_before(self, before: int, limit: int, matches: Callable[[Event], bool] = bool) -> Page[Event]:
        """The remembered events below index `before`, newest first; 0 begins with the newest."""
        newer = max(0, self._state.event_index - before + 1) if before else 0
        older = ((each.index, each) for each in islice(reversed(self._state.events), newer, None))
        return page_of(older, lambda each: each if matches(each) else None, before, limit)

    def events_after(self, index: int, limit: int) -> tuple[Event, ...]:
        """Events past `index`, oldest first. Raises `EventsGone` when some of them left the ring."""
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
