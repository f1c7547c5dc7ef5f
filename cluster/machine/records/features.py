"""Defines the feature levels, which ensure that the cluster uses a feature only once every member supports it.

Only this module and `forms` know which level introduced which feature. The rules check a named attribute of `Features`.

Invariants:
- Each member announces its level in its record, and the cluster's level is the lowest among the members that vote. It
  never falls below a level that the cluster has already used: a member that cannot read that level cannot follow the
  log anyway, and a new member has not announced its level yet.
- The format number of a batch or snapshot is the level of its content. A node refuses a format that is too new.
- Whether an operation is refused depends only on the replicated member records, so all nodes agree (I3).
- A journal is replayed from its first entry at level 1, so the behaviour of every old level must be preserved.

Feature levels are independent of software version numbers.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Self, overload

from garbagetruck.cluster.machine.records import forms
from garbagetruck.cluster.machine.records.attempts import ReportResult
from garbagetruck.cluster.machine.records.levels import LEVEL_OLDEST, NAMES
from garbagetruck.cluster.machine.records.members import MemberRecord, MemberRole
from garbagetruck.cluster.machine.records.operations import (
    AdoptLevel,
    Operation,
    OperatorVerdict,
    RegisterMember,
    RemoveMember,
    ReportCleanup,
    SettleCleanup,
)
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused


class Since:
    """A descriptor for a feature flag that is True from the given feature level onwards."""

    def __init__(self, level: int) -> None:
        self.level = level

    @overload
    def __get__(self, features: None, owner: type) -> Self: ...
    @overload
    def __get__(self, features: Features, owner: type) -> bool: ...
    def __get__(self, features: Features | None, owner: type) -> Self | bool:
        return self if features is None else features.level >= self.level


class Features:
    """The feature flags of one feature level.

    On an instance, each flag is a bool: `Features(5).late_attempts` is True. On the class, each flag gives the level
    that introduced it: `Features.late_attempts.level` is 5.
    """

    def __init__(self, level: int) -> None:
        self.level = level
        for name, each in vars(Features).items():
            if isinstance(each, Since):
                # Cache each flag as a plain attribute, because flags are read for every operation.
                setattr(self, name, getattr(self, name))

    full_member_records = Since(2)
    """Member records include a peer address and a role, and no two members may share an address."""
    digest_notes = Since(2)
    skipped_entries = Since(2)
    restores = Since(2)

    incarnation_ids = Since(3)

    chronicles = Since(4)

    embargoes = Since(5)
    """Handlers that do not support fencing tokens may run cleanups.

    After such a handler has deleted something, the resource's name cannot be leased again for a while.
    """
    late_attempts = Since(5)
    """The state records until when a failed cleanup attempt might still delete its target."""
    guarded_drops = Since(5)
    """A resource cannot be discarded or forgotten while it has a hold.

    The same applies while a cleanup attempt that began before a restore may still be running.
    """
    delay_checks = Since(5)
    """An operation that was delayed in transit cannot undo the effect of a more recent operation."""
    lease_history = Since(5)
    """The record of an ended lease includes its creation time, and whether its release made the resource permanent."""
    keep_before_sweep = Since(5)
    """A holder can make a resource permanent even while leases of ended sessions have yet to be removed from it."""
    grace_at_last_lease = Since(5)
    """A resource's minimum grace period is taken from its namespace's settings at the time when its last lease ends."""
    earlier_pause_reasons = Since(5)
    """Pausing cleanups that are already paused preserves the reason given for the earlier pause."""
    fleet_renewals = Since(5)
    """The cluster-wide brake stops counting a holder as missing when that holder renews a lease."""
    missing_holders_bound = Since(5)
    """The number of missing holders that a brake records is limited."""
    even_samples = Since(5)
    """The cluster-wide brake estimates missing holders from a sample of all sessions, and not only of the oldest."""

    successions = Since(6)
    """A restored snapshot may consist of an earlier snapshot, later log entries, and the parameters of the restore.

    See `Succession` and `restoring`.
    """

    adoption = Since(7)
    """The leader activates each new feature level by committing an `AdoptLevel` operation."""
    time_of_day = Since(7)
    """A batch may include the wall-clock time."""
    acquire_options = Since(7)
    """`AcquireLease` may set the fields `renewed` and `existing`, and may specify several cleanups."""
    callers = Since(7)
    """An operation may include the authenticated `Caller` that requested it."""
    lockouts = Since(7)
    """If access control rejects a holder, its resources get a hold so that they are not deleted.

    See `holders/lockouts.py`.
    """
    lease_ends = Since(7)
    """A resource records how its leases ended."""
    keep_while_in_use = Since(7)
    """A resource can be made permanent even while it has other leases or a hold."""
    moved_targets = Since(7)
    """A resource can still be leased if its cleanup's parameters have come to resolve to a different target."""
    retiming = Since(7)
    """A change of a namespace's minimum grace period also applies to existing orphans.

    To allow this, resources do not store a copy of that minimum.
    """
    cleanup_outcomes = Since(7)
    """Cleanup reports distinguish more results, such as "already gone", and the state records each outcome."""
    deletion_record = Since(7)
    """Records of cleaned resources are also kept in a numbered list, where they remain even if the name is reused."""
    all_verdicts = Since(7)
    """The operation `SettleCleanup` can also discard a cleanup or end a grace period.

    Without this feature, a plain retry or discard must be written to the log in the original, shorter format.
    """
    revivals = Since(7)
    """A cleanup that ran out of attempts is retried once more when its handler starts working again."""
    long_retries = Since(7)
    """By default, new namespaces retry a failing cleanup for hours instead of minutes."""
    steady_trials = Since(7)
    """A circuit breaker does not lengthen its pause if its test of the handler uses a cleanup that had already failed.

    If that cleanup fails again, the handler may be healthy, and only the cleanup broken.
    """
    renewers = Since(7)
    """Brakes count only holders that are known to renew their leases."""
    brake_time_limits = Since(7)
    """An engaged brake times out. There is also a limit on how long cleanups are delayed after a brake is released."""
    settable_limits = Since(7)
    history_by_weight = Since(7)
    """The state's records of past activity, such as ended leases, are limited by their total size in bytes."""

    remembered_keeps = Since(8)
    """The cluster remembers kept targets after their resources are removed: see `keeping`.

    It does so only once a memory budget is set for them. This feature also lets handlers make a resource permanent.
    """
    generations = Since(8)
    """An acquire may require a specific generation of the resource, and its response includes the generation."""
    step_outcomes = Since(8)
    """The state records the outcome of each of a resource's cleanups, and derives the overall outcome."""
    untouched_claims = Since(8)
    """A resource can be leased again after cleanup attempts, if none has deleted anything and none can still do so."""
    first_identities = Since(8)
    """A resource records which version of its target the first cleanup attempt saw.

    Retries can then skip a target that has been re-created since.
    """
    lasting_erasures = Since(8)
    """Once an operator has ended a resource's grace period, a brief lease by a reader does not bring the grace back."""
    wide_lockouts = Since(8)
    """When access control rejects a holder's call, more resources can be protected with a hold.

    The hold can cover the resources that the call names, the resources of all holders with one grant, or the resources
    of all holders. Also, a rejected call counts as evidence that the holder is alive even if it arrives long after the
    lease expired.

    See `holders/lockouts.py`.
    """
    trash_reports = Since(8)
    """A cleanup report may state until when the target stays in a trash.

    The cluster stores that time only for display.
    """

    comebacks = Since(9)
    """A holder may reacquire a resource once for each expired lease, regardless of alarms, quotas and rate limits.

    If a restore from a backup has brought back older generations of the resource, such an acquire also removes them.
    """
    several_keepers = Since(9)
    """A target that was kept under several resource names cannot be unkept accidentally through only one of them."""
    waiting_erasures = Since(9)
    """`cleanup now` also applies to a cleanup that is already due or has already been attempted."""
    lost_reports = Since(9)
    """Defines the outcome of a cleanup if an attempt's response is lost, and the target is later found to be gone.

    The outcome is "deleted" if the target existed when that attempt was claimed, "already gone" if it was missing then,
    and "unreported" if the handler did not check.
    """
    lifted_embargoes = Since(9)
    """A cleanup attempt that is known to have deleted nothing does not block new leases on the resource's name."""
    restored_steps = Since(9)
    """After a restore, a resource's first cleanup is checked again before its later cleanups run.

    The reason is that the first cleanup's handler may decide to keep the resource.
    """
    long_claims = Since(9)
    """A cleanup attempt may last up to `LONG_CLAIM_MS_MAX`, and a later leader may report its result."""
    stores = Since(9)
    """The state records the stores (such as buckets or databases) in which each handler deletes.

    See `targets/stores.py`.
    """
    tickets = Since(9)
    """A lease may be a ticket, which protects a file on its way to another program.

    Brakes ignore tickets, and the limit on the number of leases per holder does not apply to them.
    """
    holders_by_host = Since(9)
    """For a brake's `holders_min` threshold, all holders of one host's temporary files count as a single holder."""
    causes = Since(9)
    """A resource records why it is being cleaned, and which of its leases a holder promised to renew."""
    sizes = Since(9)
    """Cleanup claims and reports may include sizes in bytes, and the state keeps totals of them."""
    holder_maps = Since(9)
    """When the state is hashed, the brakes' sets of holders are encoded as maps instead of lists.

    This saves time, because copying 100,000 holders into a list takes 0.1 s.
    """
    fair_sweep = Since(9)
    """Expiries are processed for each namespace in turn, so that one namespace's backlog does not delay the others.

    A cleanup waits for unprocessed expiries only if they could engage a brake that applies to that cleanup.
    """

    session_streams = Since(10)
    """A node keeps renewing a session whose heartbeats are late, as long as the session's stream is open.

    See `holders/overdue.py`.
    """
    departures = Since(10)
    """Brakes distinguish holders that exited from holders that went silent, and detect when new holders replace them.

    With this feature, the cluster-wide brake also applies only to namespaces that lost holders. See
    `holders/streams.py`, and `departures.py` and `replacements.py` in `holders/brakes`.
    """
    lease_kinds = Since(10)
    """Each lease records whether it is a heartbeat, a timer or a ticket: see `state/kinds.py`.

    The feature also makes a ticket end immediately when somebody other than its holder releases it.
    """
    ticket_admissions = Since(10)
    """The receiver of a ticket may take one lease at a time despite alarms, quotas and rate limits.

    See `leasing/admissions.py`.
    """
    target_keeps = Since(10)
    """A target can be made permanent without a lease: see `leasing/target_keeps.py`.

    With this feature, a restore also records where its backup ended.
    """
    namespace_waits = Since(10)
    """After a restore, each namespace has its own waiting period before cleanups resume.

    Resources whose names were generated after the restore do not have to wait.

    See `lost_writes/quarantine.py`.
    """
    trash_bypasses = Since(10)
    """A cleanup report can state why the target was deleted without using the trash, for `explain` and the history."""
    first_due_times = Since(10)
    """A resource whose cleanup is retried records when the cleanup first became due: see `reads/lateness.py`."""

    silence_waits = Since(11)
    """A session that has had a stream survives beyond its TTL, unless the client closed the stream.

    The feature makes two further changes. The close of a stream can be recorded more than once, and a brake does not
    count holders that went silent at a different time than the others.

    See `holders/overdue.py`.
    """
    witnesses = Since(11)
    """The state records which cleanups wait for a file lock, and which must check their target for recent writes.

    See `holders/witnesses.py`.
    """
    doubts = Since(11)
    """Resources that were restored from a backup are cleaned only after an operator approves.

    See `lost_writes/doubts.py`.
    """
    root_conflicts = Since(11)
    """The state records the roots whose progress file contradicts the cluster's log.

    This happens, for example, when the log has lost writes.
    """
    scratch_graces = Since(11)
    """A resource records whether only its creator has leased it.

    A namespace can give such resources a shorter grace.
    """
    file_spellings = Since(11)
    """Two cleanups with the same handler do not conflict if they refer to the same file in different ways."""

    reused_roots = Since(12)
    """The state records when the cluster was created, and which roots an earlier cluster used.

    See `lost_writes/reused_roots.py`.
    """
    silent_closes = Since(12)
    """Closing a session can require that its holder has stopped renewing.

    See `refuse_unless_silent` in `holders/overdue.py`.
    """
    absent_hosts = Since(12)
    """The state records since when a host has had no worker, so its resources can be discarded.

    See `cleaning/absent_hosts.py`.
    """
    row_batches = Since(12)
    """A cleanup attempt may delete database rows in several transactions, and a hold can stop it.

    See `cleaning/row_batches.py`.
    """
    timed_waits = Since(12)
    """A handler that postpones a cleanup can state that the delay will end by itself, so that no alert is raised.

    The feature has a second effect. If a cleanup was postponed because its file was still being written, a new lease
    does not end that wait.
    """
    scale_ins = Since(12)
    """If holders were shut down on purpose, a brake delays only the cleanups of their resources.

    See `holders/brakes/scale_ins.py`.
    """
    idle_holders = Since(12)
    """Brakes also count holders that have a session but no leases, and track their streams.

    See `holders/brakes/idle_holders.py`.
    """
    declared_exits = Since(12)
    """A missing holder counts as exited once an operator has closed its session."""
    doubt_replaces_brakes = Since(12)
    """Brakes ignore a holder that has not renewed since a restore from a backup.

    This applies as long as the cleanups of that holder's resources need an operator's approval.
    """
    moved_steps = Since(12)
    """The alarm about cleanups that find nothing to delete ignores a target that a holder reported as moved.

    This feature applies that rule to resources with several cleanups.
    """

    cleanup_notes = Since(13)
    """A handler's note on a finished cleanup is also told if the target was gone, or an operator gave a reason."""
    silent_comebacks = Since(13)
    """A holder whose session was closed because it was silent may come back, as after an expiry.

    See `leasing/comebacks.py`.
    """
    lasting_losses = Since(13)
    """A resource records whether a renewed lease on it has expired, and an engaged brake then delays its cleanup.

    That is so even after a scale-in, and in every namespace that the cluster-wide brake covers: see
    `holders/brakes/scale_ins.py`.
    """
    references = Since(13)
    """The rows of a database can hold files.

    See `references/places.py`, `references/dropped_rows.py` and `resources/protections.py`.
    """
    erasures = Since(13)
    """A resource can be marked for a final erasure: see `erasing`. A cancelled `cleanup now` leaves an event."""

    inherited_grace = Since(14)
    """A new namespace begins with the minimum grace of the namespace `default`."""
    shared_places = Since(14)
    """Several declarations can be recorded for one place."""
    undo_in_places = Since(14)
    """`cleanup now` leaves the file of a place in the trash."""
    facts_for_erasures = Since(14)
    """The state records that `keep_as` has replaced a file, a handler has kept one, or an erasure means one."""


@lru_cache(maxsize=16)
def for_level(level: int) -> Features:
    """Return the feature flags of a feature level. The result is cached."""
    return Features(level)


# -- The level of an operation -----------------------------------------------------------------------------------------

LEVEL_BY_VALUE = frozenset({AdoptLevel, RegisterMember, ReportCleanup, SettleCleanup})
"""The operation types whose required feature level depends on their field values, and not only on their wire format."""


def required_feature_level(operation: Operation) -> int:
    """Return the feature level that every member must support before this operation can be applied."""
    level = forms.form_for_operation(operation).level
    return max(level, level_required_by_values(operation)) if type(operation) in LEVEL_BY_VALUE else level


def level_required_by_values(operation: Operation) -> int:
    """Return the feature level that an operation's field values require, regardless of its wire format."""
    match operation:
        case ReportCleanup():
            return Features.remembered_keeps.level if operation.result is ReportResult.KEEP else LEVEL_OLDEST
        case AdoptLevel():
            return operation.level
        case RegisterMember(member) if len(member.fields_to_write()) > MemberRecord.FIELDS_ALWAYS:
            return Features.full_member_records.level
        case SettleCleanup(verdict=OperatorVerdict.DISCARD | OperatorVerdict.NOW, short=False):
            return Features.all_verdicts.level
        case _:
            return LEVEL_OLDEST


def required_batch_format(operations: Iterable[Operation], unix_ms: int = 0) -> int:
    """Return the format number for a batch: the highest feature level that its operations and `unix_ms` require."""
    time_of_day_level = Features.time_of_day.level if unix_ms else LEVEL_OLDEST
    return max([time_of_day_level, *map(required_feature_level, operations)])


# -- The level of the cluster ------------------------------------------------------------------------------------------


def member_level(member: MemberRecord) -> int:
    """Return the feature level that a member has announced, or the oldest level if it has not announced one yet."""
    return max(member.feature_level, LEVEL_OLDEST)


def _voting_members(members: Iterable[MemberRecord]) -> Iterable[MemberRecord]:
    """Return the members that determine the cluster's feature level: all except new members that cannot vote yet.

    A new member can be ignored, because it becomes a voter only after it has read the whole log.
    """
    return (each for each in members if each.role is not MemberRole.LEARNER)


def cluster_level(members: Iterable[MemberRecord], used: int = LEVEL_OLDEST) -> int:
    """Return the cluster's feature level: the lowest level that a voting member supports, but at least `used`.

    `used` is the highest level that the cluster has ever used. Before the cluster is created, the result is the oldest
    level.
    """
    lowest = min((member_level(each) for each in _voting_members(members)), default=LEVEL_OLDEST)
    return max(lowest, used)


def members_below_level(members: Iterable[MemberRecord], level: int) -> tuple[str, ...]:
    """Return the ids of the voting members whose feature level is below `level`, in the order of `members`."""
    return tuple(each.id for each in _voting_members(members) if member_level(each) < level)


def format_members_behind(behind: Iterable[str], level: int) -> str:
    """Return a phrase for messages, such as "n1, n2 hold the cluster at feature level 3"."""
    names = tuple(behind)
    verb = "holds" if len(names) == 1 else "hold"
    return f"{', '.join(names)} {verb} the cluster at feature level {level}"


def _members_that_must_read(members: tuple[MemberRecord, ...], operation: Operation) -> tuple[MemberRecord, ...]:
    """Return the members that must be able to read `operation`: all members, except one that the operation removes.

    The member that is being removed may be dead or may never have started, so its low feature level must not block its
    removal. If that member is running and receives an entry that it cannot read, it stops, as it soon would anyway.
    """
    if not isinstance(operation, RemoveMember):
        return members
    return tuple(each for each in members if each.id != operation.member_id) or members


def refuse_if_not_enabled(members: Iterable[MemberRecord], used: int, operation: Operation) -> Refused | None:
    """Return a refusal if the operation needs a higher feature level than the cluster has, otherwise None.

    `used` is the highest level that the cluster has ever used.
    """
    needed = required_feature_level(operation)
    if needed == LEVEL_OLDEST:
        return None
    readers = _members_that_must_read(tuple(members), operation)
    level = cluster_level(readers, used)
    if needed <= level:
        return None
    behind = members_below_level(readers, needed)
    why = format_members_behind(behind, level) if behind else "there is no cluster yet"
    return Refused(
        Reason.FEATURE_NOT_ENABLED,
        f"{NAMES[needed]} need feature level {needed} on every member, and {why}",
        metadata=(("level", str(level)), ("needed", str(needed)), ("members", ",".join(behind))),
    )
