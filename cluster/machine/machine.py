"""The replicated lease state machine, which applies batches of operations and returns their outcomes.

Invariants:
- `apply` is deterministic: it reads only the batch and the state. It returns a result even for malformed bytes.
- The clock advances only to a batch's timestamp, and never moves backwards.
- An exception from `apply` means a bug, or an entry in a newer format. The node must then stop.

The machine does not depend on Raft, networks, disks or wall clocks.
"""

from collections.abc import Callable, Sequence
from typing import Any, get_args, override

import msgspec

from garbagetruck.cluster.machine import (
    cleaning,
    digests,
    erasing,
    eviction,
    holders,
    leasing,
    lost_writes,
    membership,
    migrations,
    namespaces,
    pauses,
    references,
    refusals,
    resources,
    sweep,
    targets,
)
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import (
    DEFAULT_NAMESPACE,
    EventType,
    Namespace,
    Resource,
    codec,
    features,
    operations,
    sentences,
    validation,
)
from garbagetruck.cluster.machine.records.endings import Ending
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import (
    Batch,
    ClientOperation,
    EnterEpoch,
    NamespaceOperation,
    Operation,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Outcome, Reason, Refused
from garbagetruck.cluster.machine.snapshots import Capture
from garbagetruck.cluster.machine.state import State, record_wall_clock_time


class Applied(msgspec.Struct, frozen=True):
    """The result of one log entry. If `refused` is set, the batch was refused or skipped, and was not applied."""

    proposer: str
    sequence: int
    epoch: int
    outcomes: tuple[Outcome, ...]
    refused: Refused | None = None
    endings: tuple[Ending, ...] = ()
    sweep_behind: bool = False
    """True if more timers, such as those of leases, have expired than one batch may process.

    The next batch continues to process them, so it will be slow too.
    """


SKIPPED_MAX = 64
"""How many skipped log entries `State.skipped` lists. The oldest are dropped first."""


class Machine(Queries):
    """The state machine of one replica. It is not thread-safe: apply entries and run queries on the same event loop.

    `level` is the highest feature level that this node can read: see `records/features.py`.
    """

    def __init__(self, state: State | None = None, *, level: int = LEVEL_NEWEST) -> None:
        super().__init__(state if state is not None else State())
        self.level = level
        self.restore(self._state)

    def restore(self, state: State) -> None:
        """Replace the state. The machine takes ownership of `state`."""
        self._state = state
        if DEFAULT_NAMESPACE not in state.namespaces:
            state.namespaces.put(DEFAULT_NAMESPACE, Namespace(DEFAULT_NAMESPACE))
        state.ready.sort(lambda key: state.resources[key].due_ms)

    def capture(self, applied_index: int) -> Capture:
        """Begin a snapshot of the current state, which is read in parts while further entries are applied.

        Only one capture may be in progress at a time.
        """
        return Capture(self._state, applied_index, self._state.epoch)

    @property
    def level_to_adopt(self) -> int | None:
        """The feature level that the leader should switch to, or None if there is no newer one.

        It is the highest level that all members can read. The leader switches with the operation `AdoptLevel`. Levels
        that predate that operation (see `Features.adoption`) are never returned.
        """
        if self.level_used >= self.level:
            return None
        level = min(self.feature_level, self.level)
        return level if level > self.level_used and features.for_level(level).adoption else None

    def apply(self, payload: bytes) -> Applied:
        """Apply one log entry, and return its result.

        Raise `codec.FormatTooNew` if the entry's format is newer than this node can read. Any other exception is a bug.
        """
        try:
            batch = codec.decode_batch(payload, self.level)
        except codec.Unreadable as error:
            return Applied("", 0, 0, (), Refused(Reason.INVALID_ARGUMENT, str(error)))
        state = self._state
        if not self._has_valid_epoch(batch):
            stale = Refused(
                Reason.STALE_EPOCH, f"the batch is from epoch {batch.epoch}, but the log is in epoch {state.epoch}"
            )
            return Applied(batch.proposer, batch.sequence, batch.epoch, (), stale)
        # Set the epoch before processing expiries. That step uses it to record whether an expired claim belongs to an
        # earlier leader.
        state.epoch = batch.epoch
        moved = batch.at_ms > state.clock_ms
        state.clock_ms = max(state.clock_ms, batch.at_ms)
        # The time of day is recorded before any other change, because it dates all events of this batch.
        record_wall_clock_time(state, batch.unix_ms, moved=moved)
        leasing.evict_requests(state)
        is_sweep_behind = sweep.sweep(state)
        # If the cluster already uses the batch's feature level, every member can read it, so skip that check.
        apply_one = _apply if batch.format <= state.features.level else _apply_if_feature_enabled
        outcomes = tuple([apply_one(state, operation) for operation in batch.operations])
        state.digest.flush_if_needed()
        endings = tuple(state.endings)
        state.endings = []
        return Applied(
            batch.proposer, batch.sequence, batch.epoch, outcomes, endings=endings, sweep_behind=is_sweep_behind
        )

    @override
    def check_feature_level(self, operations: Sequence[Operation]) -> Refused | None:
        """Return a refusal if the cluster or this node cannot read one of these operations yet, or else None."""
        if self._state.level_used == LEVEL_NEWEST:
            return None
        needed = features.required_batch_format(operations)
        refusal = None if needed <= self._state.level_used else super().check_feature_level(operations)
        if refusal is not None or needed <= self.level:
            return refusal
        # The operations passed the cluster-wide check only because that check ignores a member that is being removed.
        # This node is that member, and it must not write an entry that it cannot read itself.
        return Refused(
            Reason.FEATURE_NOT_ENABLED,
            f"the leader supports only feature level {self.level}; transfer leadership to another node first",
            metadata=(("level", str(self.level)), ("needed", str(needed)), ("members", "")),
        )

    def skip(self, index: int, checksum: int) -> Applied:
        """Skip the log entry at `index`, whose CRC32 is `checksum`, because an operator has ordered it.

        No part of the entry is applied, not even its timestamp. The state records the skip. See
        docs/operations/node-failures.md.
        """
        state = self._state
        state.raise_feature_level(features.Features.skipped_entries.level)
        state.skipped = (*state.skipped, (index, checksum))[-SKIPPED_MAX:]
        detail = sentences.describe_entry_skipped(index, checksum)
        state.emit(EventType.ENTRY_SKIPPED, detail=detail)
        return Applied("", 0, 0, (), Refused(Reason.INVALID_ARGUMENT, detail))

    def _has_valid_epoch(self, batch: Batch) -> bool:
        """Return True if the batch belongs to the current epoch, or starts a later one with `EnterEpoch`."""
        if batch.epoch == self._state.epoch:
            return True
        starts_epoch = bool(batch.operations) and isinstance(batch.operations[0], EnterEpoch)
        return batch.epoch > self._state.epoch and starts_epoch


# -- One operation -----------------------------------------------------------------------------------------------------


def _apply_if_feature_enabled(state: State, operation: Operation) -> Outcome:
    """Apply an operation if all members can read it.

    Each operation requires a certain feature level. If the operation succeeds, the level that the cluster uses is
    raised to that level.
    """
    outcome = features.refuse_if_not_enabled(state.members.values(), state.level_used, operation) or _apply(
        state, operation
    )
    if not isinstance(outcome, Refused):
        migrations.migrate(state, features.required_feature_level(operation))
    return outcome


def _apply(state: State, operation: Any) -> Outcome:
    """Apply one operation. A client's operation is first validated, and is deduplicated by its request id."""
    kind = type(operation)
    effect = EFFECTS[kind]
    if kind not in _CLIENT_OPERATION_TYPES:
        return effect(state, operation)
    if refusal := validation.check_operation(operation, state.bounds) or leasing.check_operation_age(state, operation):
        return refusal
    if operation.namespace not in state.namespaces.rows and isinstance(operation, NamespaceOperation):
        return refusals.namespace_not_found(operation.namespace)
    if getattr(operation, "request_id", ""):
        return leasing.apply_once(state, operation, effect)
    return effect(state, operation)


def _wrap_with_resource_lookup(effect: Callable[[State, Any, Resource], Outcome]) -> Callable[[State, Any], Outcome]:
    """Wrap `effect` so that it also receives the operation's resource. The wrapper refuses an unknown resource."""

    def apply(state: State, operation: Any) -> Outcome:
        key = (operation.namespace, operation.resource)
        resource = state.resources.get(key)
        return refusals.resource_not_found(*key) if resource is None else effect(state, operation, resource)

    return apply


EFFECTS: dict[type, Callable[[State, Any], Outcome]] = {
    operations.AcquireLease: leasing.acquire,
    operations.RenewLeases: leasing.renew,
    operations.ReleaseLeases: leasing.release,
    operations.KeepTarget: leasing.keep_target,
    operations.NoteCopy: leasing.note_copy,
    operations.ReleaseHolder: leasing.release_holder,
    operations.OpenSession: leasing.open_session,
    operations.RenewSessions: leasing.renew_sessions,
    operations.NoteStreamClosed: holders.record_stream_closed,
    operations.CloseSession: leasing.close_session,
    operations.NoteRefusal: holders.note_refusal,
    operations.PlaceHold: _wrap_with_resource_lookup(resources.place_hold),
    operations.RemoveHold: _wrap_with_resource_lookup(resources.remove_hold),
    operations.ForgetResource: _wrap_with_resource_lookup(cleaning.forget),
    operations.ClaimCleanup: cleaning.grant_claim,
    operations.ReportCleanup: cleaning.apply_report,
    operations.PostponeCleanup: _wrap_with_resource_lookup(cleaning.postpone),
    operations.KeepCleanup: _wrap_with_resource_lookup(cleaning.skip_kept_cleanup),
    operations.SettleCleanup: _wrap_with_resource_lookup(cleaning.apply_operator_decision),
    operations.EraseResource: erasing.erase,
    operations.CancelErasure: erasing.cancel,
    operations.NoteAbsentHost: cleaning.record_host_absence,
    operations.DiscardAbsent: _wrap_with_resource_lookup(cleaning.discard_absent),
    operations.RecordPlace: references.record_place,
    operations.NoteTables: references.note_tables,
    operations.TrustTables: references.trust_tables,
    operations.RenamePlace: references.rename_place,
    operations.EndPlace: references.end_place,
    operations.OrphanDropped: references.orphan_dropped,
    operations.SetSurveyKey: references.set_survey_key,
    operations.NoteSurvey: references.note_survey,
    operations.NoteRival: references.note_rival,
    operations.OverruleRival: references.overrule_rival,
    operations.ApproveSurvey: references.approve_survey,
    operations.WithdrawOrphan: _wrap_with_resource_lookup(references.withdraw_orphan),
    operations.EndPostponement: _wrap_with_resource_lookup(references.end_postponement),
    operations.NoteReturn: references.note_return,
    operations.PauseCleanups: pauses.pause_cleanups,
    operations.ResumeCleanups: pauses.resume_cleanups,
    operations.SetNamespace: namespaces.set_namespace,
    operations.DeleteNamespace: namespaces.delete_namespace,
    operations.SetLimits: namespaces.set_limits,
    operations.OpenBreaker: cleaning.open_breaker,
    operations.CloseBreaker: cleaning.close_breaker,
    operations.RecordStores: targets.record_stores,
    operations.NoteRootConflict: lost_writes.record_root_conflict,
    operations.NoteReusedRoot: lost_writes.record_reuse,
    operations.SetFleetBrake: brakes.set_fleet_brake,
    operations.BoundStories: eviction.set_history_age_limit,
    operations.EnterEpoch: membership.enter_epoch,
    operations.CreateCluster: membership.create_cluster,
    operations.NameIncarnation: membership.set_incarnation_id,
    operations.RegisterMember: membership.register_member,
    operations.AddMember: membership.add_member,
    operations.RemoveMember: membership.remove_member,
    operations.SettleMember: membership.complete_member_change,
    operations.SetBounds: membership.set_bounds,
    operations.NoteDigest: digests.note_digest,
    operations.ReportDigest: digests.report_digest,
    operations.KeepChronicles: lambda *_: Acknowledged(),
    operations.AdoptLevel: lambda *_: Acknowledged(),
}
"""The function that applies each type of operation.

`KeepChronicles` and `AdoptLevel` do nothing themselves. Their only purpose is to raise the feature level in use.
"""
_CLIENT_OPERATION_TYPES = frozenset(get_args(ClientOperation))
assert frozenset(EFFECTS) == frozenset(get_args(Operation)), "every operation type must have an entry in EFFECTS"
