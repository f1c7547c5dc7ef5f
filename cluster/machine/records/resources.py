"""FORMAT: the record of a resource, with its holds and the summary of how its leases ended."""

from collections.abc import Sequence
from enum import IntEnum, StrEnum
from typing import TYPE_CHECKING, ClassVar, override

from msgspec.structs import astuple

from garbagetruck.cluster.machine.records.attempts import Claim, was_target_found
from garbagetruck.cluster.machine.records.cleanups import (
    ALREADY_GONE,
    CleanupOutcome,
    CleanupSpec,
    Interrupted,
    Outcomes,
    Revival,
    Steps,
    TrashTimes,
    Why,
)
from garbagetruck.cluster.machine.records.keys import Labels, ResourceKey
from garbagetruck.cluster.machine.records.record import Record

# The ids of a resource's leases, oldest first. They are decoded as a tuple, which `state/lease_ids.py` may replace with
# another immutable sequence.
if TYPE_CHECKING:
    LeaseIds = Sequence[str]
else:
    LeaseIds = tuple[str, ...]


class ResourceState(StrEnum):
    """The state of a resource within one generation. Only a `Tombstone` is ever `CLEANED`."""

    LIVE = "live"
    ORPHANED = "orphaned"
    DUE = "due"
    CLAIMED = "claimed"
    DEAD_LETTER = "dead_letter"
    CLEANED = "cleaned"


# These aliases speed up hot paths: a global is quicker to look up than an enum member.
LIVE = ResourceState.LIVE
ORPHANED = ResourceState.ORPHANED
DUE = ResourceState.DUE
CLAIMED = ResourceState.CLAIMED
DEAD_LETTER = ResourceState.DEAD_LETTER


class Hold(Record, frozen=True):
    id: str
    reason: str
    actor: str
    created_ms: int


class LeaseEnds(Record, frozen=True):
    """A summary of how a resource's earlier leases ended."""

    last_holder: str = ""
    expired: bool = False
    """True if any of the resource's leases expired.

    The holder of an expired lease may be cut off but still working, so brakes apply to the resource.
    """
    relied_until_ms: int = 0
    """The latest deadline of any lease that was released by somebody other than its holder, or 0 if none was."""


class Lapse(IntEnum):
    """What kind of lease has expired on a resource. The higher the value, the likelier that the resource is in use.

    Added in feature level 13.
    """

    UNRECORDED = 0
    TIMER = 1
    """A ticket, or a timer that nobody was expected to renew."""
    FIRST_RENEWAL = 2
    """A short timer whose holder has renewed such timers before, and may have been cut off before it renewed this."""
    RENEWED = 3
    """A lease that was renewed, or that its holder promised to renew."""


class Resource(Record, frozen=True):
    """The cluster's record of one generation of a resource: its leases, its holds and the progress of its cleanups."""

    FIELDS_ALWAYS: ClassVar[int] = 18

    namespace: str
    name: str
    generation: int
    """The token of the lease that created the resource. It is unique, and higher than every earlier generation."""
    state: ResourceState
    revision: int
    cleanup: CleanupSpec | None
    """The resource's cleanup, or the current one if it has several `steps`. None if no cleanup is registered."""
    grace_ms: int
    """The grace that clients requested. `State.grace_ms` returns the effective grace.

    Before feature level 7, this value already includes the namespace's minimum.
    """
    labels: Labels
    leases: LeaseIds
    holds: tuple[Hold, ...]
    fencing_token: int
    """The highest lease token that has been issued for this resource."""
    created_ms: int
    orphaned_ms: int = 0
    due_ms: int = 0
    """The earliest cluster time at which the cleanup may next be claimed.

    0 for a live resource or a new dead letter.
    """
    claims: int = 0
    """How many times the resource has been claimed for cleanup since its last lease."""
    failures: int = 0
    """How many attempts have failed or timed out. Too many failures make the cleanup a dead letter."""
    claim: Claim | None = None
    last_error: str = ""
    ends: LeaseEnds | None = None
    """How the resource's earlier leases ended.

    None until a lease ends at feature level 7 or higher.
    """
    revival: Revival = Revival.NONE
    grace_ended: bool = False
    """True if an operator ran `cleanup now`. The resource then has no grace, and its cleanups bypass any trash."""
    steps: Steps | None = None
    outcomes: Outcomes = ()
    """The outcomes of the resource's cleanups that have finished so far."""
    untouched_claims: int = 0
    """How many of the `claims` are known to have deleted nothing, and cannot delete anything later.

    Added in feature level 8.
    """
    first_identity: str = ""
    """The version of the target (`Claim.identity`) that the current cleanup first observed after the last lease.

    A handler uses it to spare a target that has been recreated since. Added in feature level 8.
    """
    trash: TrashTimes = ()
    """For each finished cleanup, the time until which its target stays in a trash: see `TrashTimes`.

    The current cleanup can have an entry too. It has one if its target is already in the trash, but the command
    `cleanup now` still has to purge the target from there.
    """
    if_gone: CleanupOutcome = ALREADY_GONE
    """The outcome to record if the current cleanup finds its target gone.

    Added in feature level 9.

    This is `ALREADY_GONE`, unless an earlier attempt may have deleted the target without reporting it.
    """
    restored: bool = False
    """True if the resource's cleanups had begun before the cluster was restored from a backup.

    Its targets may then belong to a later generation of the resource, which the backup did not contain. Added in
    feature level 9.
    """
    interrupted: Interrupted | None = None
    why: Why | None = None
    """Why the resource is being cleaned, or None if the way its leases ended (`ends`) already shows the reason.

    See `endings.cause_of_cleanup`. Added in feature level 9.
    """
    removed_bytes: int | None = None
    """How many bytes the attempts at the current cleanup have removed, or None if unknown.

    Added in feature level 9.
    """
    seen_bytes: int | None = None
    """The size of the current cleanup's target before any attempt, if a claim reported it.

    Added in feature level 9.
    """
    renewed_token: int = 0
    """The token of the latest lease without a session that its holder promised to renew.

    Set only at feature level 9.
    """
    hold_ends: tuple[tuple[str, int], ...] = ()
    """(hold id, the cluster time at which the hold is over) for each timed hold.

    Added in feature level 9.
    """
    held_until_ms: int = 0
    """When a timed hold on the resource last ended.

    Added in feature level 9.

    The grace starts at this time if the last lease ended earlier.
    """
    moved_away: bool = False
    """True if a holder has reported, since the latest acquire, that the target was renamed or removed.

    Added in feature level 10.
    """
    first_due_ms: int = 0
    """The value that `due_ms` had before a retry changed it. Read it through `State.first_due_ms`.

    Added in feature level 10.
    """
    drawn_in: int = 0
    """The cluster's incarnation number when the resource's random name was generated.

    It is 0 if the number was not recorded. Added in feature level 10. A cluster at exactly that level records the
    number only if it was recently restored.
    """
    quiet_ms: int = 0
    """How long the target must stay unmodified before it is deleted: see `holders/witnesses.py`.

    Added in feature level 11.

    The field is set when a holder dies, because the holder's child process may still be writing to the target.
    """
    doubt_token: int = 0
    """Identifies the restore that lost this resource, if a holder has re-created the resource since.

    The value is the namespace's `Doubt.token` at the time of the re-creation. It determines whether the cleanup needs
    an operator's approval: see `lost_writes/doubts.py`. Added in feature level 11.
    """
    erased_in: int = 0
    """The cluster's incarnation number when an operator ran `cleanup now` on this resource.

    After a restore, a cleanup needs an operator's approval, and that command counts as the approval: see
    `lost_writes/doubts.py`. Added in feature level 11.
    """
    is_scratch: bool = False
    """True for a temporary resource that only the program which created it has leased.

    Added in feature level 11.
    """
    kept_as: bool = False
    """True if the target has moved away (`moved_away`) because `keep_as` renamed it in order to keep it.

    Added in feature level 11.
    """
    lost_by: tuple[str, ...] | None = None
    """The holders that were expected to renew their leases on this resource, but whose leases expired.

    None if they are not recorded. Added in feature level 12.
    """
    is_unrelated: bool = False
    """True if, when the grace ended, nothing suggested that a missing holder uses the resource.

    A brake that engaged because holders were shut down on purpose then does not delay the cleanup. Read the field
    through `holders/brakes/scale_ins.py`. Added in feature level 12.
    """
    lapse: Lapse = Lapse.UNRECORDED
    """The highest `Lapse` of the leases that have expired on this resource.

    Added in feature level 13.
    """
    only_protects: bool = False
    """True if the resource owns its target only to protect it, so that its cleanup never runs.

    Added in feature level 13.

    See `resources/protections.py`.
    """
    is_guest: bool = False
    """True if the resource protects its target without owning it, because another resource had it.

    Only an erasure, or a lease that a restore has lost, changes it. Added in feature level 13.

    See `resources/protections.py`.
    """
    erasure_id: int = 0
    """The id of the erasure for which the resource is marked, or 0: see `erasing`. Added in feature level 13."""
    in_use_until_ms: int | None = None
    """Until when a program may use the resource although it has lost its lease, or None if that was not recorded.

    Read it through `relied_on_by_program_until_ms`. Added in feature level 13.
    """
    is_replaced: bool = False
    """True if a `keep_as` has put another file at one of the targets. Added in feature level 14."""
    is_copied: bool = False
    """True if `keep_as` has saved a copy of a target, or of a file in one. The cleanups then bypass any trash.

    Added in feature level 14.
    """

    @override
    def fields_to_write(self) -> Sequence[object]:
        fields = astuple(self)
        # Fast path: the last field that differs from its default is nearly always `why`, `ends` or an original field.
        if self.why:
            end = _FIELDS_THROUGH_WHY
        elif self.ends is not None:
            end = self.FIELDS_ALWAYS + 1
        else:
            end = self.FIELDS_ALWAYS
        if fields[end:] == self.__struct_defaults__[end - len(fields) :]:
            return fields[:end]
        return Record.fields_to_write(self)

    @property
    def attempts(self) -> int:
        """How many times the resource's current cleanup has been claimed."""
        return self.claims if self.steps is None else self.claims - self.steps.claims_before

    @property
    def step(self) -> int:
        """The zero-based index of the current cleanup among the resource's cleanups."""
        return 0 if self.steps is None else self.steps.done

    @property
    def cleanups(self) -> tuple[CleanupSpec, ...]:
        """All of the resource's cleanups, including the finished ones. The resource owns the targets of all of them."""
        if self.steps is not None:
            return self.steps.cleanups
        return () if self.cleanup is None else (self.cleanup,)

    @property
    def cleanups_left(self) -> tuple[CleanupSpec, ...]:
        """The cleanups that have not finished: the current one, and those after it."""
        return self.cleanups if self.steps is None else self.steps.cleanups[self.steps.done :]

    @property
    def is_intact(self) -> bool:
        """True if no cleanup attempt has deleted anything, and none can still do so.

        The resource can be leased again only while this is True.
        """
        return self.claims == self.untouched_claims and not self.step and self.interrupted is None

    def next_outcome_if_gone(self, identity: str) -> CleanupOutcome:
        """Return the new value of `if_gone`, the outcome to record if the target is later found to be missing.

        `identity` is what the handler has just observed of the target. If the target is unchanged, no earlier attempt
        has deleted it so far. But an earlier attempt's delete request may still arrive, so an outcome other than
        `ALREADY_GONE` becomes `UNREPORTED`.
        """
        is_unchanged = identity == self.first_identity and was_target_found(identity)
        if is_unchanged and self.if_gone is not ALREADY_GONE:
            return CleanupOutcome.UNREPORTED
        return self.if_gone

    @property
    def key(self) -> ResourceKey:
        return (self.namespace, self.name)

    @property
    def next_hold_end_ms(self) -> int | None:
        return min((until_ms for _, until_ms in self.hold_ends), default=None)

    @property
    def lost_a_lease(self) -> bool:
        """True if any lease on this orphan expired, or if it was not recorded how its leases ended."""
        return self.ends is None or self.ends.expired

    @property
    def lost_a_renewed_lease(self) -> bool:
        """True if a renewed lease has expired. If `lapse` was not recorded, any lease of a renewing holder counts."""
        return self.lapse is Lapse.RENEWED if self.lapse else bool(self.lost_by)

    @property
    def relied_on_by_program_until_ms(self) -> int:
        """Until when a running program may rely on a lease that it has not released itself, or 0."""
        if self.in_use_until_ms is not None:
            return self.in_use_until_ms
        return 0 if self.ends is None else self.ends.relied_until_ms

    @property
    def relied_until_ms(self) -> int:
        """Until when leases that have ended without their holders' consent delay the cleanup, or 0."""
        if self.erasure_id:
            return self.relied_on_by_program_until_ms
        return 0 if self.ends is None else self.ends.relied_until_ms

    @property
    def was_renamed_to_keep(self) -> bool:
        """True if the target lives on under another path, which `keep_as` has given it."""
        return self.moved_away and self.kept_as

    @property
    def last_holder(self) -> str:
        """The holder whose lease ended last, or "" if that is unknown."""
        return "" if self.ends is None else self.ends.last_holder


_FIELDS_THROUGH_WHY = Resource.__struct_fields__.index("why") + 1


class Marked(Record, frozen=True):
    """A table row that only records that a resource or holder belongs to a set.

    Added in feature level 8.
    """

    namespace: str
    name: str
