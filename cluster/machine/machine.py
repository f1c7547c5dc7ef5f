"""The lease state machine: batches in, outcomes out.

Invariants:
- `apply` is total and deterministic: any bytes give an answer, and it reads only the batch and the state.
- The clock moves only by a batch's stamp, and never back.
- An exception from `apply` is a bug or an entry of a newer format. The node must stop.

It knows nothing of Raft, networks, disks or wall clocks.
"""

from collections.abc import Callable, Sequence
from typing import Any, get_args

import msgspec
from typing_extensions import override

from garbagetruck.cluster.machine import (
    absent_hosts,
    brakes,
    breakers,
    cleanups,
    codec,
    comebacks,
    departures,
    features,
    forms,
    leases,
    lockouts,
    membership,
    migrations,
    namespaces,
    operations,
    requests,
    resources,
    reused_roots,
    sentences,
    stores,
    sweep,
    target_keeps,
    validation,
)
from garbagetruck.cluster.machine.endings import Ending
from garbagetruck.cluster.machine.model import (
    DEFAULT_NAMESPACE,
    EventType,
    Namespace,
    Resource,
)
from garbagetruck.cluster.machine.operations import (
    Batch,
    ClientOperation,
    EnterEpoch,
    NamespaceOperation,
    Operation,
)
from garbagetruck.cluster.machine.outcomes import Acknowledged, Outcome, Reason, Refused
from garbagetruck.cluster.machine.queries import Queries
from garbagetruck.cluster.machine.snapshot import Capture
from garbagetruck.cluster.machine.state import State, note_time_of_day


class Applied(msgspec.Struct, frozen=True):
    """The result of one log entry. If `refused` is set, the whole batch was refused and nothing changed."""

    proposer: str
    sequence: int
    epoch: int
    outcomes: tuple[Outcome, ...]
    refused: Refused | None = None
    endings: tuple[Ending, ...] = ()
    sweep_behind: bool = False
    """The sweep used up its budget, so the next batch will take long to apply, however small it is."""


SKIPPED_MAX = 64
"""Skipped entries that the state lists. Older ones show only in the digest."""


class Machine(Queries):
    """One replica's state. Not thread-safe: apply and read on the same loop.

    `level` is the highest feature level that this node reads, see `features`.
    """

    def __init__(self, state: State | None = None, *, level: int = features.LEVEL_NEWEST) -> None:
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
        """A snapshot of this moment, to be taken in parts between further entries. One at a time."""
        return Capture(self._state, applied_index, self._state.epoch)

    @property
    def level_to_adopt(self) -> int | None:
        """The level that a leader begins with `AdoptLevel` now: the highest that all read, unless it is in use."""
        if self.level_used >= self.level:
            return None
        level = min(self.feature_level, self.level)
        return level if level > self.level_used and features.at(level).adoption else None

    def loggable(self, verdict: operations.SettleCleanup) -> operations.SettleCleanup:
        """A plain retry or discard in the form that every member reads."""
        return verdict if self.features.all_verdicts else forms.shortened(verdict)

    def lookalike(self, namespace: str, name: str, token: int = 0) -> str:
        """Another resource's name that is easily confused with `name`, or "".

        If `name` exists, only the `token` that created it gets an answer.
        """
        other = self._state.resources.lookalike(namespace, name)
        own = self._state.resources.get((namespace, name)) if other else None
        return other if own is None or own.generation == token else ""

    def takes_back(self, namespace: str, name: str, generation: int, holder: str, session_id: str) -> bool:
        """Whether an acquire names a generation, and is either a comeback or too late for one."""
        state = self._state
        key = (namespace, name)
        holder = state.sessions[session_id].holder if session_id in state.sessions else holder
        is_back = bool(comebacks.expired_lease(state, key, generation, holder))
        return is_back or comebacks.is_too_late(state, key, generation)

    def ticket_admits(self, namespace: str, ticket_id: str, resource: str | None, session_id: str = "") -> bool:
        """Whether a ticket lets a lease on this resource past the limits now. None asks for a session instead."""
        return comebacks.admits(self._state, namespace, ticket_id, resource, session_id)

    def awaits_session(self, namespace: str, holder: str) -> bool:
        return comebacks.awaits_session(self._state, namespace, holder)

    def apply(self, payload: bytes) -> Applied:
        """Apply one entry. Raises `codec.FormatTooNew` for one of a higher level; anything else raised is a bug."""
        try:
            batch = codec.decode_batch(payload, self.level)
        except codec.Unreadable as error:
            return Applied("", 0, 0, (), Refused(Reason.INVALID_ARGUMENT, str(error)))
        state = self._state
        if not self._may_enter(batch):
            stale = Refused(Reason.STALE_EPOCH, f"batch of epoch {batch.epoch}, the log is in epoch {state.epoch}")
            return Applied(batch.proposer, batch.sequence, batch.epoch, (), stale)
        state.epoch = batch.epoch  # before the sweep, which notes whether a lapsed claim's leader is gone
        moved = batch.at_ms > state.clock_ms
        state.clock_ms = max(state.clock_ms, batch.at_ms)
        note_time_of_day(state, batch.unix_ms, moved=moved)  # first, because it dates everything in this batch
        requests.evict(state)
        behind = sweep.sweep(state)
        # A batch of a format that was used before has nothing in it that a member could not read.
        apply_one = _apply if batch.format <= state.features.level else _apply_if_enabled
        outcomes = tuple([apply_one(state, operation) for operation in batch.operations])
        state.digest.keep_up()
        endings = tuple(state.endings)
        state.endings = []
        return Applied(batch.proposer, batch.sequence, batch.epoch, outcomes, endings=endings, sweep_behind=behind)

    @override
    def not_enabled(self, operations: Sequence[Operation]) -> Refused | None:
        if self._state.level_used == features.LEVEL_NEWEST:
            return None
        needed = features.format_of(operations)
        refusal = None if needed <= self._state.level_used else super().not_enabled(operations)
        if refusal is not None or needed <= self.level:
            return refusal
        return Refused(  # it removes this node, which would write an entry that it cannot read
            Reason.FEATURE_NOT_ENABLED,
            f"the leader reads only feature level {self.level}: let another one lead first",
            metadata=(("level", str(self.level)), ("needed", str(needed)), ("members", "")),
        )

    def skip(self, index: int, checksum: int) -> Applied:
        """Skip the entry at `index` with this CRC32, by order of an operator (see docs/operations/node-failures.md).

        Nothing of it is applied, not even its stamp. The state records the skip.
        """
        state = self._state
        state.use_level(features.Features.skipped_entries.level)
        state.skipped = (*state.skipped, (index, checksum))[-SKIPPED_MAX:]
        detail = sentences.entry_skipped(index, checksum)
        state.emit(EventType.ENTRY_SKIPPED, detail=detail)
        return Applied("", 0, 0, (), Refused(Reason.INVALID_ARGUMENT, detail))

    def _may_enter(self, batch: Batch) -> bool:
        """A batch counts in its own epoch only; a later epoch begins with its leader's entry."""
        if batch.epoch == self._state.epoch:
            return True
        opens = bool(batch.operations) and isinstance(batch.operations[0], EnterEpoch)
        return batch.epoch > self._state.epoch and opens


# -- One operation -----------------------------------------------------------------------------------------------------


def _apply_if_enabled(state: State, operation: Operation) -> Outcome:
    outcome = features.not_enabled(state.members.values(), state.level_used, operation) or _apply(state, operation)
    if not isinstance(outcome, Refused):
        migrations.migrate(state, features.level_of(operation))
    return outcome


def _apply(state: State, operation: Any) -> Outcome:
    kind = type(operation)
    effect = EFFECTS[kind]
    if kind not in _OF_CLIENTS:
        return effect(state, operation)
    if refusal := validation.check_operation(operation, state.bounds) or requests.too_old(state, operation):
        return refusal
    if operation.namespace not in state.namespaces.rows and isinstance(operation, NamespaceOperation):
        return namespaces.unknown(operation.namespace)
    if getattr(operation, "request_id", ""):
        return requests.once(state, operation, effect)
    return effect(state, operation)


def _claim(state: State, operation: operations.ClaimCleanup) -> Outcome:
    if operation.namespace not in state.namespaces.rows:
        return namespaces.unknown(operation.namespace)
    return cleanups.claim(state, operation, sweep_behind=sweep.blocks_all(state))


def _with_resource(effect: Callable[[State, Any, Resource], Outcome]) -> Callable[[State, Any], Outcome]:
    def apply(state: State, operation: Any) -> Outcome:
        key = (operation.namespace, operation.resource)
        resource = state.resources.get(key)
        return resources.not_found(*key) if resource is None else effect(state, operation, resource)

    return apply


EFFECTS: dict[type, Callable[[State, Any], Outcome]] = {
    operations.AcquireLease: leases.acquire,
    operations.RenewLeases: leases.renew,
    operations.ReleaseLeases: leases.release,
    operations.KeepTarget: target_keeps.keep,
    operations.ReleaseHolder: leases.release_holder,
    operations.OpenSession: leases.open_session,
    operations.RenewSessions: leases.renew_sessions,
    operations.NoteStreamClosed: departures.note_closed,
    operations.CloseSession: leases.close_session,
    operations.NoteRefusal: lockouts.note_refusal,
    operations.PlaceHold: _with_resource(resources.place_hold),
    operations.RemoveHold: _with_resource(resources.remove_hold),
    operations.ForgetResource: _with_resource(cleanups.forget),
    operations.ClaimCleanup: _claim,
    operations.ReportCleanup: cleanups.report,
    operations.PostponeCleanup: _with_resource(cleanups.postpone),
    operations.KeepCleanup: _with_resource(cleanups.keep),
    operations.SettleCleanup: _with_resource(cleanups.settle),
    operations.NoteAbsentHost: absent_hosts.note,
    operations.DiscardAbsent: _with_resource(absent_hosts.discard),
    operations.PauseCleanups: namespaces.pause,
    operations.ResumeCleanups: namespaces.resume,
    operations.SetNamespace: namespaces.set_namespace,
    operations.DeleteNamespace: namespaces.delete_namespace,
    operations.SetLimits: namespaces.set_limits,
    operations.OpenBreaker: breakers.open_breaker,
    operations.CloseBreaker: breakers.close_breaker,
    operations.RecordStores: stores.record,
    operations.NoteRootConflict: stores.note_conflict,
    operations.NoteReusedRoot: reused_roots.note,
    operations.SetFleetBrake: brakes.set_fleet_brake,
    operations.BoundStories: sweep.bound_stories,
    operations.EnterEpoch: membership.enter_epoch,
    operations.CreateCluster: membership.create,
    operations.NameIncarnation: membership.name_incarnation,
    operations.RegisterMember: membership.register,
    operations.AddMember: membership.add,
    operations.RemoveMember: membership.remove,
    operations.SettleMember: membership.settle,
    operations.SetBounds: membership.set_bounds,
    operations.NoteDigest: membership.note_digest,
    operations.ReportDigest: membership.report_digest,
    operations.KeepChronicles: lambda *_: Acknowledged(),
    operations.AdoptLevel: lambda *_: Acknowledged(),
}
"""What each operation does. The last two only raise the level that is used."""
_OF_CLIENTS = frozenset(get_args(ClientOperation))
assert frozenset(EFFECTS) == frozenset(get_args(Operation)), "every operation has an effect"
