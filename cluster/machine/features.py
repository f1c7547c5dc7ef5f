"""Feature levels: what every member must be able to read before the cluster uses it.

This module and `forms` are the only ones that know which level brought what. All others ask `Features` by name.

Invariants:
- Each member announces its level in its record, and the cluster has the lowest of them. It never falls below a level
  that was used: a member that cannot read it cannot follow anyway, and a new member has not announced its level yet.
- The format of a batch or snapshot is the level of its content. A node refuses a higher format instead of guessing.
- Refusals follow from the replicated members alone, so they are the same on every node (I3).
- A journal replays from its first entry at level 1, so the behaviour of every level has to stay.

Software versions play no part here.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Self, overload

from garbagetruck.cluster.machine import forms
from garbagetruck.cluster.machine.model import MemberRecord, MemberRole, ReportResult
from garbagetruck.cluster.machine.operations import (
    AdoptLevel,
    Operation,
    OperatorVerdict,
    RegisterMember,
    RemoveMember,
    ReportCleanup,
    SettleCleanup,
)
from garbagetruck.cluster.machine.outcomes import Reason, Refused

NAMES: Mapping[int, str] = MappingProxyType(
    {
        1: "leases, sessions and cleanups",
        2: "membership changes, digest checkpoints and restores",
        3: "snapshots and an archive outside the nodes",
        4: "stories of resources, brakes of the fleet and of handlers, and snapshots that one node asks another for",
        5: "cleanups that an operator finishes, embargoes on names, and a bound on the age of stories",
        6: "restores that leave it to the node that begins to make the state",
        7: "access checks, lists and outcomes of cleanups, `cleanup now`, limits and the removal of namespaces",
        8: "the memory of keeps, handlers that keep, and resources that are taken back",
        9: "tickets, holds for a time, the stores of handlers, holders that come back, and the sizes of cleanups",
        10: "streams that keep a session alive, the kinds of leases, keeps without a lease, and waits by namespace",
        11: "waits for silent holders, and for things that are locked, still written, or in doubt after a restore",
        12: "rows in batches, scale-ins, closes of silent sessions, absent hosts, and clusters founded on old roots",
    }
)
"""What a level added, for people."""

LEVEL_OLDEST = min(NAMES)
LEVEL_NEWEST = max(NAMES)
"""What this version can read."""


class Since:
    """One feature, and the level at which it begins."""

    def __init__(self, level: int) -> None:
        self.level = level

    @overload
    def __get__(self, features: None, owner: type) -> Self: ...
    @overload
    def __get__(self, features: "Features", owner: type) -> bool: ...
    def __get__(self, features: "Features | None", owner: type) -> Self | bool:
        return self if features is None else features.level >= self.level


class Features:
    """What one level can do: `at(5).late_attempts` is true, and `Features.late_attempts.level` is 5."""

    def __init__(self, level: int) -> None:
        self.level = level
        for name, each in vars(Features).items():
            if isinstance(each, Since):
                setattr(self, name, getattr(self, name))  # rules ask on every operation, so store the answers

    full_member_records = Since(2)
    """A member's record has a peer address and a role, and no two members share an address."""
    leadership_transfer = Since(2)
    """A follower can ask the leader to hand over."""
    digest_notes = Since(2)
    skipped_entries = Since(2)
    restores = Since(2)

    incarnation_ids = Since(3)

    chronicles = Since(4)
    peer_snapshots = Since(4)
    """A node can ask another node for a snapshot."""

    embargoes = Since(5)
    """A handler that cannot fence may clean."""
    late_attempts = Since(5)
    """The state records until when a failed attempt may take effect."""
    guarded_drops = Since(5)
    """Discarding and forgetting respect holds, and wait for attempts from before a restore."""
    delay_checks = Since(5)
    """A delayed operation cannot undo a later one."""
    lease_history = Since(5)
    """An ended lease records when it began, and whether it kept its resource."""
    keep_before_sweep = Since(5)
    """Keeping a resource does not wait until the leases of ended sessions are swept."""
    grace_at_last_lease = Since(5)
    """A resource gets the minimum grace that its namespace has when the last lease ends."""
    earlier_pause_reasons = Since(5)
    """A pause keeps the reason of an earlier pause."""
    fleet_renewals = Since(5)
    """The fleet's brake counts renewals as returns."""
    missing_holders_bound = Since(5)
    """A brake records a bounded number of missing holders."""
    even_samples = Since(5)
    """The fleet's brake samples sessions of all ages, not only the oldest."""

    successions = Since(6)
    """A snapshot may consist of an earlier snapshot, later entries and a `Succession`: see `restoring`."""

    adoption = Since(7)
    """The leader begins each level with `AdoptLevel`."""
    time_of_day = Since(7)
    """A batch may carry the time of day."""
    acquire_options = Since(7)
    """An acquire may have `renewed`, `existing` and several cleanups."""
    callers = Since(7)
    """An operation may carry its `Caller`."""
    lockouts = Since(7)
    """A refused holder's resources get a hold: see `lockouts`."""
    releases_on_behalf = Since(7)
    lease_ends = Since(7)
    """A resource records how its leases ended."""
    keep_while_in_use = Since(7)
    """A resource can be kept while it has other leases or a hold."""
    moved_targets = Since(7)
    """A resource can still be leased when its cleanup's parameters lead to another target."""
    retiming = Since(7)
    """A resource does not store its namespace's minimum grace, so a new minimum reaches existing orphans."""
    cleanup_outcomes = Since(7)
    """Reports are detailed, and the state records how each cleanup ended."""
    deletion_record = Since(7)
    """Tombstones are also listed by number, and stay there when their name is used again."""
    all_verdicts = Since(7)
    """`SettleCleanup` may discard or end a grace, and a plain retry or discard needs no short form."""
    revivals = Since(7)
    """A dead letter is tried once more when its handler works again."""
    long_retries = Since(7)
    """New namespaces retry a cleanup for hours instead of minutes."""
    steady_trials = Since(7)
    """A breaker's pause does not grow when the trial was a cleanup that had failed before."""
    renewers = Since(7)
    """Brakes count only holders that are known to renew."""
    brake_time_limits = Since(7)
    """A brake ends by itself, and the wait after its release is bounded."""
    settable_limits = Since(7)
    history_by_weight = Since(7)
    """The records of what has ended are bounded in bytes."""

    remembered_keeps = Since(8)
    """A keep outlasts its resource, once a budget is set: see `keeps`. A handler may keep a resource."""
    generations = Since(8)
    """An acquire may name a generation, and its answer has one."""
    step_outcomes = Since(8)
    """The state records how each of a resource's cleanups ended, and judges the resource by all of them."""
    untouched_claims = Since(8)
    """A resource can be leased after a claim, if no attempt has deleted anything or still can."""
    first_identities = Since(8)
    """A resource remembers what its cleanup first saw, so that a handler can spare what was re-created since."""
    lasting_erasures = Since(8)
    """A grace that an operator ended stays ended when a reader comes and goes."""
    wide_lockouts = Since(8)
    """A sign of life may be about resources, a grant's holders or all holders, and may come long after an expiry."""
    trash_reports = Since(8)
    """A report may say until when the target is in a trash. The state only repeats that time."""
    relayed_workers = Since(8)
    """A leader reads the calls of workers that a follower relays. Nothing of them is in the state."""

    comebacks = Since(9)
    """A holder whose lease expired takes its resource back past alarms, quotas and rates, once for each such lease.

    After a restore, a holder's acquire also ends the earlier lives of its resource.
    """
    several_keepers = Since(9)
    """One name cannot end the keep of another by accident."""
    waiting_erasures = Since(9)
    """`cleanup now` also marks a cleanup that is due, or has been tried."""
    lost_reports = Since(9)
    """A target that is gone after a lost answer counts as deleted if its claim saw it, and otherwise as unreported."""
    lifted_embargoes = Since(9)
    """An attempt that is known to have deleted nothing leaves no embargo."""
    restored_steps = Since(9)
    """After a restore, a cleanup that may keep its resource is asked again before later ones run."""
    long_claims = Since(9)
    """A claim may last up to `LONG_CLAIM_MS_MAX`, and a later leader may report on it."""
    stores = Since(9)
    """The state records the stores of each handler that was used: see `stores`."""
    tickets = Since(9)
    """A lease may be a ticket. No brake counts those, and they are not bounded as the leases of one holder."""
    holders_by_host = Since(9)
    """Towards a brake's `holders_min`, the holders of one host's temporary things count as one."""
    causes = Since(9)
    """A resource records why it is cleaned, and which of its leases was said to be renewed."""
    sizes = Since(9)
    """Claims and reports may carry bytes, and the state adds them up."""
    holder_maps = Since(9)
    """The digest encodes the brakes' holders as maps. To copy 100,000 of them into lists takes a tenth of a second."""
    fair_sweep = Since(9)
    """Namespaces take turns in the sweep, and a claim waits for it only if a brake may come to hold the orphan."""

    session_streams = Since(10)
    """A node renews a session whose heartbeats are overdue while its stream is open: see `overdue`."""
    departures = Since(10)
    """The brakes tell exited holders from silent ones, and know newcomers: see `departures`.

    The fleet's brake holds only namespaces that lost holders.
    """
    lease_kinds = Since(10)
    """A lease records its kind: see `kinds`. A ticket that is released on somebody's behalf ends at once."""
    ticket_admissions = Since(10)
    """An open ticket admits one lease at a time past alarms, quotas and rates: see `comebacks`."""
    target_keeps = Since(10)
    """A target can be kept without a lease, and a restore records where its backup ended: see `target_keeps`."""
    namespace_waits = Since(10)
    """After a restore each namespace has its own wait, which spares new names: see `quarantine`."""
    trash_bypasses = Since(10)
    """The report of a deletion can say why the thing passed by its trash. The story and the history repeat that."""
    moved_things = Since(10)
    """A release can say that the thing's name is gone. A cleanup that then finds nothing raises no alarm."""
    first_due_times = Since(10)
    """A resource that is tried again records when it first fell due: see `lateness`."""

    silence_waits = Since(11)
    """A session that has had a stream outlives its TTL, unless that stream was closed: see `overdue`.

    A close can be recorded again, and a brake leaves out the holders that went silent at another time.
    """
    witnesses = Since(11)
    """The state records which cleanups wait for a lock, and which must not meet a writer: see `witnesses`."""
    doubts = Since(11)
    """What a restore has brought back is cleaned only at an operator's word: see `doubts`."""
    root_conflicts = Since(11)
    """The state records the roots that know another history than the log."""
    scratch_graces = Since(11)
    """A resource records whether only its maker has leased it. A namespace can give those a grace of their own."""
    file_spellings = Since(11)
    """Two cleanups of one handler that name the same file in different ways do not conflict."""
    kept_renames = Since(11)
    """A release can say that `keep_as` has renamed the thing. No record of deletions then lists its former name.

    The keep of its new name brings labels for the history.
    """

    reused_roots = Since(12)
    """The state records when the cluster was founded, and which roots an earlier one had: see `reused_roots`."""
    silent_closes = Since(12)
    """A session can be closed on condition that its holder is silent: see `overdue.refuse_unless_silent`."""
    absent_hosts = Since(12)
    """The state records since when a host has no worker, and the leader may give it up: see `absent_hosts`."""
    row_batches = Since(12)
    """A claim may commit rows in batches, and a hold can stop it: see `row_batches`."""
    timed_waits = Since(12)
    """A handler's "not yet" can say that it ends by itself, and then raises no alert.

    The wait for a writer outlasts a new lease.
    """
    scale_ins = Since(12)
    """A brake whose holders have exited, while others renew, holds only their things: see `scale_ins`."""
    idle_holders = Since(12)
    """Holders without leases count for the brakes, and their streams count as those of others: see `idle_holders`."""
    declared_exits = Since(12)
    """A missing holder has exited once an operator has closed its session."""
    doubt_replaces_brakes = Since(12)
    """The brakes do not count holders that never came back after a restore, while their things are in doubt."""
    moved_steps = Since(12)
    """A resource with several cleanups raises no alarm for finding nothing, if a holder saw its thing's name gone."""


@lru_cache(maxsize=16)
def at(level: int) -> Features:
    return Features(level)


# -- The level of an operation -----------------------------------------------------------------------------------------

LEVEL_BY_VALUE = frozenset({AdoptLevel, RegisterMember, ReportCleanup, SettleCleanup})
"""The operations that may need more than their form does."""


def level_of(operation: Operation) -> int:
    """The level that every member must have before this is applied."""
    level = forms.of(operation).level
    return max(level, level_of_values(operation)) if type(operation) in LEVEL_BY_VALUE else level


def level_of_values(operation: Operation) -> int:
    """The level that an operation's values need, whatever its form."""
    match operation:
        case ReportCleanup():
            return Features.remembered_keeps.level if operation.result is ReportResult.KEEP else LEVEL_OLDEST
        case AdoptLevel():
            return operation.level
        case RegisterMember(member) if len(member.written()) > MemberRecord.FIELDS_ALWAYS:
            return Features.full_member_records.level
        case SettleCleanup(verdict=OperatorVerdict.DISCARD | OperatorVerdict.NOW, short=False):
            return Features.all_verdicts.level
        case _:
            return LEVEL_OLDEST


def format_of(operations: Iterable[Operation], unix_ms: int = 0) -> int:
    """The format of a batch: the highest level that its operations and its time of day need."""
    return max([Features.time_of_day.level if unix_ms else LEVEL_OLDEST, *map(level_of, operations)])


# -- The level of the cluster ------------------------------------------------------------------------------------------


def own_level(member: MemberRecord) -> int:
    """A member's level; the oldest until it has announced its own."""
    return max(member.feature_level, LEVEL_OLDEST)


def _voting(members: Iterable[MemberRecord]) -> Iterable[MemberRecord]:
    """The members whose level counts. A learner does not: it votes only once it has read the whole log."""
    return (each for each in members if each.role is not MemberRole.LEARNER)


def cluster_level(members: Iterable[MemberRecord], used: int = LEVEL_OLDEST) -> int:
    """What all members can read: the lowest of their levels, and no less than what was ever used.

    The oldest while there is no cluster.
    """
    return max(min((own_level(each) for each in _voting(members)), default=LEVEL_OLDEST), used)


def holding_back(members: Iterable[MemberRecord], level: int) -> tuple[str, ...]:
    """Ids of the members below `level`, in the members' order."""
    return tuple(each.id for each in _voting(members) if own_level(each) < level)


def held_at(behind: Iterable[str], level: int) -> str:
    """A clause that names the members that hold the cluster at a level."""
    names = tuple(behind)
    return f"{', '.join(names)} {'holds' if len(names) == 1 else 'hold'} the cluster at feature level {level}"


def _readers(members: tuple[MemberRecord, ...], operation: Operation) -> tuple[MemberRecord, ...]:
    """The members that must be able to read `operation`: all but the one that it removes.

    That member may be dead or may never have started, and would block its own removal. If it does read the entry, it
    stops a moment earlier than it would have anyway.
    """
    if not isinstance(operation, RemoveMember):
        return members
    return tuple(each for each in members if each.id != operation.member_id) or members


def not_enabled(members: Iterable[MemberRecord], used: int, operation: Operation) -> Refused | None:
    """Why the cluster does not accept this operation yet, or None. `used`: the highest level that was ever used."""
    needed = level_of(operation)
    if needed == LEVEL_OLDEST:
        return None
    known = _readers(tuple(members), operation)
    level = cluster_level(known, used)
    if needed <= level:
        return None
    behind = holding_back(known, needed)
    why = held_at(behind, level) if behind else "there is no cluster yet"
    return Refused(
        Reason.FEATURE_NOT_ENABLED,
        f"{NAMES[needed]} need feature level {needed} on every member, and {why}",
        metadata=(("level", str(level)), ("needed", str(needed)), ("members", ",".join(behind))),
    )
