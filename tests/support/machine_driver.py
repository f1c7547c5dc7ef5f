"""A log with one machine at its end: writes batches as a leader does, and hands back what became of them.

Duty: make a test's history short to read. It must not know: how the machine works.
"""

from dataclasses import dataclass, field
from typing import Self

from msgspec.structs import replace

from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import (
    DEFAULT_NAMESPACE,
    Bounds,
    BrakeSettings,
    CleanupSettings,
    CleanupSpec,
    Event,
    EventType,
    FleetSettings,
    Labels,
    MemberRecord,
    MemberRole,
    NamespaceLimits,
    ReportResult,
    Resource,
    codec,
)
from garbagetruck.cluster.machine.records.features import required_batch_format, required_feature_level
from garbagetruck.cluster.machine.records.forms import to_short_verdict_form
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    AddMember,
    AdoptLevel,
    Batch,
    BoundStories,
    CancelErasure,
    ClaimCleanup,
    CloseSession,
    CreateCluster,
    EndPlace,
    EnterEpoch,
    EraseResource,
    ForgetResource,
    KeepChronicles,
    KeepCleanup,
    OfResource,
    OpenSession,
    Operation,
    OperatorVerdict,
    OrphanDropped,
    PauseCleanups,
    PlaceHold,
    PostponeCleanup,
    RecordPlace,
    RegisterMember,
    ReleaseHolder,
    ReleaseLeases,
    RemoveHold,
    RemoveMember,
    RenewLeases,
    RenewSessions,
    ReportCleanup,
    ResumeCleanups,
    SetBounds,
    SetFleetBrake,
    SetLimits,
    SetNamespace,
    SettleCleanup,
)
from garbagetruck.cluster.machine.records.outcomes import (
    Acknowledged,
    CleanupClaimed,
    ErasureChanged,
    LeaseGranted,
    LeasesReleased,
    LeasesRenewed,
    LeaseView,
    Outcome,
    Reason,
    Refused,
    SessionOpened,
    SessionView,
)

INCARNATION = 1
EXECUTOR = "n1"
STORIES_MS = 7 * 86_400_000
"""The leader's default bound on the age of stories."""


def member(number: int, *, version: str = "", disk_id: str = "", role: MemberRole = MemberRole.VOTER) -> MemberRecord:
    """Node number so and so, as its record looks."""
    api, http, raft, peer = (f"127.0.0.1:{7_000 + hundred + number}" for hundred in (100, 200, 300, 400))
    return MemberRecord(f"n{number}", api, http, raft, version, disk_id, 2 * bool(version), peer, role)


def founder(number: int) -> MemberRecord:
    """A node's record as the first leader writes it, with the fields of level 1 only."""
    return replace(member(number, version="1.0.0", disk_id=f"disk-{number}"), peer="")


MEMBER = replace(founder(1), feature_level=1)
AT_ONCE = CleanupSettings(grace_ms_min=0, attempts_max=3, retry_delay_ms_min=1_000, retry_delay_ms_max=8_000)
"""No grace, so that an orphan is due at once."""
NO_BRAKE = BrakeSettings(enabled=False)


def file(target: str) -> CleanupSpec:
    return CleanupSpec("file", (("path", target),), f"file:/{target}")


def refused(outcome: object, reason: Reason) -> Refused:
    """The outcome, which must be a refusal for this reason."""
    assert isinstance(outcome, Refused), f"expected {reason}, got {outcome}"
    assert outcome.reason is reason, f"expected {reason}, got {outcome}"
    assert outcome.message, "a refusal says why"
    return outcome


def accepted[T](outcome: object, kind: type[T]) -> T:
    assert isinstance(outcome, kind), f"expected {kind.__name__}, got {outcome}"
    return outcome


def unfenced(asked: ClaimCleanup, embargo_ms: int) -> ClaimCleanup:
    """The same claim, of a handler that cannot fence."""
    return replace(asked, embargo_ms=embargo_ms)


def announcements(machine: Machine, level: int) -> list[Operation]:
    """The registrations by which every member states that it reads `level`."""
    return [RegisterMember(replace(each, feature_level=level)) for each in machine.members()]


def leader_defaults(level: int, at_ms: int) -> list[Operation]:
    """The operations that a leader proposes once every member reads `level`.

    A real leader adds the fleet's brake later, when there are enough holders to engage it.
    """
    defaults: list[Operation] = [
        KeepChronicles(),
        AdoptLevel(level),
        BoundStories(at_ms, "", "", STORIES_MS, first=True),
        SetFleetBrake(at_ms, "", "", FleetSettings()),
    ]
    return [each for each in defaults if required_feature_level(each) <= level]


@dataclass
class MachineDriver:
    """`at_ms` is the cluster time of the next batch. Every entry is kept in `payloads`."""

    machine: Machine = field(default_factory=Machine)
    at_ms: int = 0
    epoch: int = 0
    namespace: str = DEFAULT_NAMESPACE
    payloads: list[bytes] = field(default_factory=list)
    drawn: int = 0
    wall_ms: int = 0
    """The leader's wall clock, if it has one."""

    def begin(
        self,
        *,
        level: int = LEVEL_NEWEST,
        cleanup: CleanupSettings = AT_ONCE,
        brake: BrakeSettings = NO_BRAKE,
        members: tuple[MemberRecord, ...] = (MEMBER,),
    ) -> Self:
        """Found a cluster in epoch 1 at time 1,000. By default its namespace has no grace and no brake."""
        self.at_ms = 1_000
        self.enter_epoch()
        founders = tuple(replace(each, feature_level=level) for each in members)
        accepted(self.one(CreateCluster("cluster-1", INCARNATION, founders)), Acknowledged)
        self.upgrade(level)
        self.settings(cleanup=cleanup, brake=brake)
        return self

    def announce(self, level: int = LEVEL_NEWEST) -> None:
        """Register that every member reads `level`. The cluster may use that level now, but does not yet."""
        for outcome in self.many(*announcements(self.machine, level)):
            accepted(outcome, Acknowledged)

    def upgrade(self, level: int = LEVEL_NEWEST) -> None:
        """Announce `level`, and begin to use it as a leader does."""
        self.announce(level)
        for outcome in self.many(*leader_defaults(level, self.at_ms)):
            accepted(outcome, Acknowledged)

    def pass_time(self, by_ms: int) -> None:
        """As `advance`, on the wall clock, too."""
        self.wall_ms += by_ms
        self.advance(by_ms)

    # -- batches ----------------------------------------------------------------------------------------------

    def write(self, *operations: Operation) -> Applied:
        told_ms = self.machine.wall_clock_time_to_log_ms(self.at_ms, self.wall_ms)
        needed = required_batch_format(operations, told_ms)
        batch = Batch(needed, self.epoch, self.at_ms, EXECUTOR, len(self.payloads) + 1, operations, told_ms)
        return self.write_bytes(codec.encode_batch(batch))

    def write_bytes(self, payload: bytes) -> Applied:
        self.payloads.append(payload)
        return self.machine.apply(payload)

    def many(self, *operations: Operation) -> tuple[Outcome, ...]:
        applied = self.write(*operations)
        assert applied.refused is None, applied.refused
        assert len(applied.outcomes) == len(operations)
        return applied.outcomes

    def one(self, operation: Operation) -> Outcome:
        return self.many(operation)[0]

    def advance(self, by_ms: int) -> None:
        """Let time pass, and be swept once."""
        self.at_ms += by_ms
        self.many()

    def outlast(self, span_ms: int) -> None:
        """Let more than `span_ms` pass, by one millisecond: what was given that long is over."""
        self.advance(span_ms + 1)

    def settle(self) -> int:
        """Sweep until nothing is behind; return how many batches that took."""
        batches = 0
        while self.machine.has_sweep_backlog():
            self.many()
            batches += 1
        return batches

    def enter_epoch(self, leader: str = EXECUTOR) -> None:
        self.epoch += 1
        self.one(EnterEpoch(leader))

    def draw(self, kind: str) -> str:
        """A fresh id, as a node would draw it."""
        self.drawn += 1
        return f"{kind}-{self.drawn}"

    # -- leases and sessions ----------------------------------------------------------------------------------

    def acquiring(
        self,
        resource: str = "r",
        holder: str = "h",
        ttl_ms: int = 10_000,
        *,
        session: str = "",
        cleanup: CleanupSpec | None = None,
        grace_ms: int = 0,
        request_id: str = "",
        lease_id: str = "",
        labels: Labels = (),
        renewed: bool = False,
        existing: bool = False,
    ) -> AcquireLease:
        """`renewed` makes the holder count for brakes, also before its first renewal. Both flags need level 7."""
        ttl_ms = 0 if session else ttl_ms
        drawn = lease_id or self.draw("lease")
        asked = AcquireLease(
            self.at_ms, self.namespace, request_id, drawn, resource, holder, ttl_ms, session, cleanup, grace_ms, labels
        )
        return replace(asked, renewed=renewed, existing=existing)

    def lease(
        self,
        resource: str = "r",
        holder: str = "h",
        ttl_ms: int = 10_000,
        *,
        session: str = "",
        cleanup: CleanupSpec | None = None,
        grace_ms: int = 0,
        labels: Labels = (),
        renewed: bool = False,
    ) -> LeaseView:
        """Acquire, and insist that it was granted."""
        operation = self.acquiring(
            resource,
            holder,
            ttl_ms,
            session=session,
            cleanup=cleanup,
            grace_ms=grace_ms,
            labels=labels,
            renewed=renewed,
        )
        return accepted(self.one(operation), LeaseGranted).lease

    def renewing(self, *lease_ids: str, ttl_ms: int = 0) -> RenewLeases:
        return RenewLeases(self.at_ms, self.namespace, lease_ids, ttl_ms)

    def renew(self, *lease_ids: str, ttl_ms: int = 0) -> LeasesRenewed:
        return accepted(self.one(self.renewing(*lease_ids, ttl_ms=ttl_ms)), LeasesRenewed)

    def releasing(self, *lease_ids: str, keep: bool = False) -> ReleaseLeases:
        return ReleaseLeases(self.at_ms, self.namespace, lease_ids, keep)

    def release(self, *lease_ids: str, keep: bool = False) -> LeasesReleased:
        return accepted(self.one(self.releasing(*lease_ids, keep=keep)), LeasesReleased)

    def revoking(self, *lease_ids: str) -> ReleaseLeases:
        """A release by somebody other than the holder."""
        return ReleaseLeases(self.at_ms, self.namespace, lease_ids, on_behalf=True, actor="operator")

    def release_holder(self, holder: str, limit: int = 1_000) -> LeasesReleased:
        return accepted(self.one(ReleaseHolder(self.at_ms, self.namespace, holder, limit)), LeasesReleased)

    def opening(self, holder: str = "h", ttl_ms: int = 10_000, *, request_id: str = "") -> OpenSession:
        return OpenSession(self.at_ms, self.namespace, request_id, self.draw("session"), holder, ttl_ms)

    def session(self, holder: str = "h", ttl_ms: int = 10_000) -> SessionView:
        return accepted(self.one(self.opening(holder, ttl_ms)), SessionOpened).session

    def heartbeat(self, *session_ids: str) -> RenewSessions:
        return RenewSessions(self.at_ms, self.namespace, session_ids)

    def streaming(self, *session_ids: str) -> RenewSessions:
        return RenewSessions(self.at_ms, self.namespace, session_ids, by_stream=True)

    def closing(self, session_id: str) -> CloseSession:
        return CloseSession(self.at_ms, self.namespace, session_id)

    # -- resources and cleanups -------------------------------------------------------------------------------

    def resource(self, name: str = "r") -> Resource:
        return accepted(self.machine.resource(self.namespace, name), Resource)

    def holding(
        self, resource: str = "r", hold_id: str = "hold", request_id: str = "", *, reason: str = "look first"
    ) -> PlaceHold:
        return PlaceHold(self.at_ms, self.namespace, request_id, "operator", resource, hold_id, reason)

    def unholding(self, resource: str = "r", hold_id: str = "hold", request_id: str = "") -> RemoveHold:
        return RemoveHold(self.at_ms, self.namespace, request_id, "operator", resource, hold_id)

    def forgetting(
        self, name: str = "r", request_id: str = "", *, generation: int = 0, force: bool = False
    ) -> ForgetResource:
        return ForgetResource(self.at_ms, self.namespace, request_id, "operator", name, generation, "moved away", force)

    def claiming(self, name: str = "r", duration_ms: int = 5_000, *, identity: str = "inode-7") -> ClaimCleanup:
        """A claim on the resource exactly as it is now."""
        seen = self.resource(name)
        return ClaimCleanup(self.namespace, name, seen.generation, seen.revision, EXECUTOR, duration_ms, identity)

    def claim(self, name: str = "r", duration_ms: int = 5_000) -> CleanupClaimed:
        return accepted(self.one(self.claiming(name, duration_ms)), CleanupClaimed)

    def reporting(
        self, token: int, result: ReportResult = ReportResult.DONE, name: str = "r", error: str = "", **details: int
    ) -> ReportCleanup:
        """A report in the form of the level in use. `details`, such as `again_in_ms`, need level 7."""
        detailed = self.machine.features.cleanup_outcomes
        return ReportCleanup(self.namespace, name, token, result, error, detailed=detailed, **details)

    def postponing(self, name: str = "r", because: str = "unpaid", *, again_in_ms: int = 0) -> PostponeCleanup:
        """Of the resource exactly as it is now."""
        seen = self.resource(name)
        return PostponeCleanup(self.namespace, name, seen.generation, seen.revision, because, again_in_ms)

    def keeping(self, name: str = "r", *, whole: bool = False, because: str = "") -> KeepCleanup:
        """Of the resource exactly as it is now."""
        seen = self.resource(name)
        return KeepCleanup(self.namespace, name, seen.generation, seen.revision, whole, because)

    def in_form_of_level(self, verdict):
        """The verdict as the releases wrote it at the level in use."""
        return verdict if self.machine.features.all_verdicts else to_short_verdict_form(verdict)

    def retrying(self, name: str = "r", request_id: str = "") -> OfResource:
        """A retry in the form of the level in use."""
        return self.in_form_of_level(replace(self.settling(OperatorVerdict.RETRY, name, request_id), reason=""))

    def discarding(self, name: str = "r", request_id: str = "") -> OfResource:
        """A discard in the form of the level in use."""
        return self.in_form_of_level(
            replace(self.settling(OperatorVerdict.DISCARD, name, request_id), reason="not ours")
        )

    def settling(
        self, verdict: OperatorVerdict, name: str = "r", request_id: str = "", *, generation: int = 0, revision: int = 0
    ) -> SettleCleanup:
        return SettleCleanup(
            self.at_ms, self.namespace, request_id, "operator", name, verdict, "seen to", generation, revision
        )

    def retargeting(self, target: str, name: str = "r") -> SettleCleanup:
        return replace(self.settling(OperatorVerdict.RETRY, name), target=target)

    def pausing(self, namespace: str = "", request_id: str = "") -> PauseCleanups:
        return PauseCleanups(self.at_ms, namespace, request_id, "operator", "look first")

    def resuming(
        self, namespace: str = "", request_id: str = "", *, release_brake: bool = False, end_wait: bool = False
    ) -> ResumeCleanups:
        return ResumeCleanups(self.at_ms, namespace, request_id, "operator", "looked", release_brake, end_wait)

    # -- erasures -------------------------------------------------------------------------------------------------

    def erasing(self, name: str = "r", *cleanups: CleanupSpec, request_id: str = "", **flags: bool) -> EraseResource:
        """Of the resource's present generation, or of a new one with `cleanups`."""
        seen = self.machine.resource(self.namespace, name)
        generation = seen.generation if isinstance(seen, Resource) else 0
        asked = (self.at_ms, self.namespace, request_id, "operator", name, "request 4711", name)
        flags.setdefault("may_be_folder", not cleanups)
        return EraseResource(*asked, generation, cleanups, **flags)

    def erase(self, name: str = "r", *cleanups: CleanupSpec, **flags: bool) -> int:
        return accepted(self.one(self.erasing(name, *cleanups, **flags)), ErasureChanged).id

    def cancelling(self, name: str = "r", request_id: str = "") -> CancelErasure:
        asked = (self.at_ms, self.namespace, request_id, "operator", name, "a mistake", name)
        return CancelErasure(*asked, self.resource(name).erasure_id)

    # -- places -----------------------------------------------------------------------------------------------

    def record_place(self, folder: str = "photos") -> None:
        accepted(self.one(RecordPlace(file(folder).target, "app", folder, f"/{folder}/")), Acknowledged)

    def ending_place(self, folder: str = "photos") -> EndPlace:
        return EndPlace(self.at_ms, "", "operator", file(folder).target)

    def dropping(self, path: str) -> OrphanDropped:
        return OrphanDropped(self.namespace, path, file(path))

    def reading(self, path: str, holder: str = "reader", *, renewed: bool = False) -> AcquireLease:
        """An acquire that only protects. The resource is named by its path."""
        return replace(self.acquiring(path, holder, cleanup=file(path), renewed=renewed), only_protects=True)

    def read(self, path: str, holder: str = "reader", *, renewed: bool = False) -> LeaseView:
        return accepted(self.one(self.reading(path, holder, renewed=renewed)), LeaseGranted).lease

    def finding_reference(self, name: str, because: str = "photos.key") -> KeepCleanup:
        """What the leader proposes instead of a claim, if a row holds the file."""
        return replace(self.keeping(name, whole=True, because=because), is_referenced=True)

    def reporting_reference(self, token: int, name: str, because: str = "photos.key") -> ReportCleanup:
        return replace(self.reporting(token, ReportResult.KEEP, name, because), is_referenced=True)

    # -- members ----------------------------------------------------------------------------------------------

    def adding(self, wanted: MemberRecord, request_id: str = "") -> AddMember:
        return AddMember(self.at_ms, request_id, "operator", wanted)

    def removing(self, member_id: str, request_id: str = "") -> RemoveMember:
        return RemoveMember(self.at_ms, request_id, "operator", member_id)

    # -- settings and events ----------------------------------------------------------------------------------

    def setting(
        self,
        namespace: str = "",
        *,
        limits: NamespaceLimits | None = None,
        cleanup: CleanupSettings = AT_ONCE,
        brake: BrakeSettings = NO_BRAKE,
        revision: int = 0,
        request_id: str = "",
        given: tuple[str, ...] | None = None,
    ) -> SetNamespace:
        return SetNamespace(
            self.at_ms,
            namespace or self.namespace,
            request_id,
            "operator",
            limits or NamespaceLimits(),
            cleanup,
            brake,
            revision,
            given,
        )

    def settings(
        self,
        namespace: str = "",
        *,
        limits: NamespaceLimits | None = None,
        cleanup: CleanupSettings = AT_ONCE,
        brake: BrakeSettings = NO_BRAKE,
    ) -> None:
        accepted(self.one(self.setting(namespace, limits=limits, cleanup=cleanup, brake=brake)), Acknowledged)

    def wait_for_silence(self, wait_ms: int, namespace: str = "") -> None:
        accepted(self.one(replace(self.setting(namespace), given=(), silence_wait_ms=wait_ms)), Acknowledged)

    def budget_keeps(self, mib_max: int) -> None:
        accepted(self.one(SetLimits(self.at_ms, "", "operator", keeps_mib_max=mib_max)), Acknowledged)

    def bounds(self, bounds: Bounds) -> None:
        accepted(self.one(SetBounds(bounds)), Acknowledged)

    def events(self, kind: EventType | None = None, after: int = 0) -> list[Event]:
        return [each for each in self.machine.events_after(after, 1_000_000) if kind is None or each.type is kind]
