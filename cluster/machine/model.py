"""The records of the replicated state, and the bounds it lives within.

A record is immutable: a change replaces it. So a reader on the same loop, or a snapshot that captured a
reference, never sees half of a change. All times are milliseconds of cluster time (`clock_ms`, see
docs/decisions/0004): never a wall clock. Nothing here performs I/O, reads a clock or draws a random number.
"""

from collections.abc import Sequence
from enum import IntEnum, StrEnum
from typing import ClassVar

import msgspec
from msgspec.structs import astuple
from typing_extensions import override

from garbagetruck.base.kinds import TICKET_HOLDER as TICKET_HOLDER  # noqa: PLC0414 - it is part of the format
from garbagetruck.base.kinds import LeaseKind

ResourceKey = tuple[str, str]
"""(namespace, resource name)."""

HolderKey = tuple[str, str]
"""(namespace, holder)."""

RequestKey = tuple[str, str, str]
"""(namespace, caller, request_id). The caller is a holder, a session id or an operator."""


Labels = tuple[tuple[str, str], ...]
"""Sorted (key, value) pairs; keys are unique."""

DEFAULT_NAMESPACE = "default"
TOKEN_COUNTER_BITS = 40
TOKEN_LIMIT = 1 << 53
INCARNATION_MAX = (TOKEN_LIMIT >> TOKEN_COUNTER_BITS) - 1


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base of every record: immutable, compact on the wire, invisible to the garbage collector (no cycles)."""

    FIELDS_ALWAYS: ClassVar[int] = 0
    """For a record that gained fields: how many it had at first."""
    FIELDS_WEIGHED: ClassVar[int] = 0
    """For a record of the history: how many fields it had when weights began to decide what is evicted."""

    def written(self) -> Sequence[object]:
        """The fields for the log, the digest and snapshots.

        Trailing added fields are omitted while they have their defaults. A node that does not know them can then read
        the record, and computes the same digest.
        """
        fields = astuple(self)
        always = self.FIELDS_ALWAYS
        if not always:
            return fields
        defaults = self.__struct_defaults__
        end = len(fields)
        last = -1
        while end > always and fields[last] == defaults[last]:
            end = end - 1
            last = last - 1
        return fields[:end]


class LeaseState(StrEnum):
    ACTIVE = "active"
    EXPIRED = "expired"
    RELEASED = "released"


class ResourceState(StrEnum):
    """The states of a generation. `CLEANED` is only seen on tombstones."""

    LIVE = "live"
    ORPHANED = "orphaned"
    DUE = "due"
    CLAIMED = "claimed"
    DEAD_LETTER = "dead_letter"
    CLEANED = "cleaned"


# For hot paths: Python 3.11 takes as long to look up an enum's member as to call a function.
LIVE = ResourceState.LIVE
ORPHANED = ResourceState.ORPHANED
DUE = ResourceState.DUE
CLAIMED = ResourceState.CLAIMED
DEAD_LETTER = ResourceState.DEAD_LETTER


class EndReason(StrEnum):
    """Why a lease or a session ended."""

    EXPIRED = "expired"
    RELEASED = "released"
    KEPT = "kept"
    """Released with `keep_resource`. Before feature level 5 this is recorded as RELEASED."""
    SESSION_EXPIRED = "session_expired"
    SESSION_CLOSED = "session_closed"
    RESOURCE_FORGOTTEN = "resource_forgotten"


EXPIRY = (EndReason.EXPIRED, EndReason.SESSION_EXPIRED)


class Cause(StrEnum):
    """Why a cleanup came about, or was given up. The history stores these words."""

    UNKNOWN = ""
    RELEASED = "released"
    """The last holder released its lease, or closed its session."""
    EXPIRED = "expired"
    """The last lease ran out: its holder stopped renewing, or it was a timer."""
    REVOKED = "revoked"
    """Somebody other than its holder ended the last lease."""
    ERASED = "erased"
    """An operator ran `cleanup now`."""
    KEPT = "kept"
    FINISHED = "finished"
    """An operator declared the cleanup done or abandoned."""
    DISCARDED = "discarded"
    FORGOTTEN = "forgotten"


class ReportResult(IntEnum):
    """What an executor reports about its claim."""

    DONE = 1
    FAILED = 2
    FAILED_FOR_GOOD = 3
    NOT_ATTEMPTED = 4
    """No effect was started (unknown handler, leadership lost first): uses up no attempt."""
    ALREADY_GONE = 5
    """Nothing was there. Only a detailed report carries this result and the following ones."""
    GOES_ON = 6
    """A part is gone. The cleanup is due again at once, and its failures are reset."""
    ACCEPTED = 7
    """The backend accepted the delete, and has not carried it out yet: uses up no attempt."""
    KEEP = 8
    """The handler deleted nothing, and says that the resource is permanent. Feature level 8."""


class CleanupOutcome(StrEnum):
    """How a cleanup ended."""

    UNREPORTED = ""
    """Deleted or already gone: see `Resource.if_gone`. Reports before feature level 7 never say which."""
    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    """Nothing was there when the handler looked."""
    SETTLED = "settled"
    """An operator said that it is gone."""
    KEPT = "kept"
    """Its target is kept. Only the outcomes of steps have this value."""


KEPT = CleanupOutcome.KEPT
ALREADY_GONE = CleanupOutcome.ALREADY_GONE

Outcomes = tuple[CleanupOutcome, ...]
"""How a resource's cleanups ended, in their order. Feature level 8."""

TrashTimes = tuple[int, ...]
"""For each cleanup that is done: until when its target is in the handler's trash, in milliseconds since 1970, or 0.

Empty if none is in a trash. Feature level 8.
"""
BYTES_MAX = (1 << 63) - 1
"""Sums of sizes stop here, so that they fit the API."""
TRASH_UNTIL_MS_MAX = 253_402_214_400_000
"""The last day of the year 9999."""


def overall(outcomes: Outcomes) -> CleanupOutcome:
    """A resource's outcome. It was already gone only if all its cleanups found nothing."""
    return min(outcomes, key=_PRECEDENCE.index)


_PRECEDENCE = (
    CleanupOutcome.DELETED,
    CleanupOutcome.SETTLED,
    CleanupOutcome.UNREPORTED,
    CleanupOutcome.KEPT,
    CleanupOutcome.ALREADY_GONE,
)


class Revival(IntEnum):
    """The one further attempt of a dead letter whose handler was failing. Feature level 7."""

    NONE = 0
    AWAITED = 1
    """It is a dead letter until its handler cleans something else."""
    SPENT = 2


class CleanupSpec(Record, frozen=True):
    """What to run when a resource is orphaned. The client names it, and the receiving node adds the target."""

    handler: str
    parameters: Labels
    target: str
    """Canonical target, `scheme:/segment/segment`, as the handler derived it."""

    @property
    def host(self) -> str:
        """The one host whose worker can run it; empty for all other cleanups."""
        if not self.target.startswith(WORKER_SCHEME):
            return ""
        host = dict(self.parameters).get("host", "")
        return host if self.target.startswith(worker_prefix(self.handler, host)) else ""


WORKER_SCHEME = "worker"


def worker_prefix(handler: str, host: str = "") -> str:
    """How the targets of a worker handler begin, or those of one of its hosts."""
    return f"{WORKER_SCHEME}:/{handler}/{host}/" if host else f"{WORKER_SCHEME}:/{handler}/"


class Steps(Record, frozen=True):
    """Two or more cleanups of one resource, which run in this order. Feature level 7."""

    cleanups: tuple[CleanupSpec, ...]
    done: int = 0
    claims_before: int = 0
    """`Resource.claims` when the current step began."""

    @property
    def later(self) -> tuple[CleanupSpec, ...]:
        """The cleanups after the current one."""
        return self.cleanups[self.done + 1 :]


class Renewal(IntEnum):
    """What is known of a lease's renewals. Feature level 10."""

    UNRECORDED = 0
    NONE = 1
    SEEN = 2
    """It was renewed, or its holder renews such leases without saying so."""
    PROMISED = 3
    """It has a session, or its holder said that it would renew it."""


UNRENEWED = Renewal.NONE


class Lease(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 10

    id: str
    namespace: str
    resource: str
    holder: str
    token: int
    ttl_ms: int
    deadline_ms: int
    """Only a stamp later than this may expire the lease. 0: its session's deadline applies."""
    session_id: str
    """Empty for a lease without a session."""
    created_ms: int
    labels: Labels
    kind: LeaseKind | None = None
    """It is set together with `renewal`, from feature level 10 on. Read both through `kinds`."""
    renewal: Renewal = Renewal.UNRECORDED


class EndedLease(Record, frozen=True):
    """The record of an ended lease, from which a late renewal learns when and why it ended."""

    FIELDS_ALWAYS: ClassVar[int] = 10
    FIELDS_WEIGHED: ClassVar[int] = 11

    id: str
    namespace: str
    resource: str
    holder: str
    token: int
    ttl_ms: int
    session_id: str
    ended_ms: int
    reason: EndReason
    labels: Labels
    created_ms: int = 0
    """0 in records of feature level 4 and older."""
    kind: LeaseKind | None = None
    """Feature level 10."""


class Session(Record, frozen=True):
    id: str
    namespace: str
    holder: str
    token: int
    ttl_ms: int
    deadline_ms: int
    created_ms: int


class Overdue(Record, frozen=True):
    """A session that only its stream or the silence wait keeps alive. Feature level 10."""

    FIELDS_ALWAYS: ClassVar[int] = 4

    id: str
    namespace: str
    holder: str
    heard_ms: int
    """When its holder last renewed it."""
    promised_ms: int = 0
    """Its deadline when feature level 11 began, if it was overdue then."""
    is_idle: bool = False
    """It has no leases, so its holder is not missing because of it. Feature level 12."""


class CutVerdict(Record, frozen=True):
    """Whether a silence was part of a cut, as `cuts` found when its wait began. Feature level 11."""

    in_namespace: int | None = None
    """How many holders were known, if so many went silent that the brake is needed; 0: too few; None: not judged."""
    in_fleet: int | None = None

    def known(self, scope: str) -> int | None:
        return self.in_namespace if scope else self.in_fleet


class SessionStream(Record, frozen=True):
    """The latest stream of a session. Feature level 10."""

    FIELDS_ALWAYS: ClassVar[int] = 4

    id: str
    """The session's."""
    stream_id: str
    heard_ms: int = 0
    """When the holder had last renewed the session, as the stream closed or the session ended."""
    is_closed: bool = False
    on_time_ms: int = 0
    """A heartbeat is late after this long; 0: never. Feature level 11."""
    steady_ms: int = 0
    """After a late heartbeat, only one from this time on shows that the holder is back. Feature level 11."""
    verdict: CutVerdict | None = None
    """On its latest silence."""
    closed_ms: int = 0
    """When its close was recorded. Feature level 12."""


class Arrival(Record, frozen=True):
    """When a holder first renewed, or said that it will. Feature level 10."""

    namespace: str
    holder: str
    at_ms: int


class Span(Record, frozen=True):
    """Between which two times a holder went silent, and when it lost a lease. Feature level 11."""

    from_ms: int
    to_ms: int
    lost_ms: int
    verdict: CutVerdict | None


class Losses(Record, frozen=True):
    """What the brakes remember of a namespace's missing holders, or without a name of the fleet's. Feature level 10."""

    FIELDS_ALWAYS: ClassVar[int] = 7

    scope: str
    silent_ms: int = 0
    """When a holder last went missing without having exited; 0: never."""
    newcomers_after_ms: int = 0
    """Holders that arrived after this may be replacements of the silent ones."""
    is_held: bool = False
    """The fleet's brake holds this namespace while it is engaged, and just after."""
    checked_ms: int = 0
    """When the engaged brake last looked for replacements."""
    replaced_ms: int = 0
    """When it last ended because of them; 0: never."""
    had_stream: bool = False
    """A silent holder lost a lease although a close of its stream would have shown an exit. Only alerts read it."""
    spans: tuple[Span, ...] = ()
    """Of its recent losses."""
    gone_ms: int = 0
    """When the latest of its missing holders exited, or was last heard. Feature level 12."""


class IdleLoss(Record, frozen=True):
    """A holder whose session expired while it had no lease: see `idle_holders`. Feature level 12."""

    namespace: str
    holder: str
    heard_ms: int
    lost_ms: int
    is_silent: bool
    """Its stream could have shown an exit, and did not."""
    has_exited: bool
    verdict: CutVerdict = CutVerdict()


class BrakeReview(Record, frozen=True):
    """What `scale_ins` has found out about an engaged brake. Feature level 12."""

    scope: str
    began_ms: int
    """When the holders that engaged it went missing."""
    suspects: tuple[HolderKey, ...] | None
    """Those of them that have not exited. None: every missing holder may be one."""
    unconfirmed: tuple[str, ...]
    """The namespaces of those holders whose only proxy may have stopped."""
    confirmed: tuple[str, ...] = ()
    scaled_in: tuple[str, ...] = ()
    """The namespaces in which the brake holds only what the missing holders leased."""
    checked_ms: int = 0
    renewed_ms: int = 0
    """When a review last found a holder that renews."""


class EndedSession(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 6

    id: str
    namespace: str
    holder: str
    ttl_ms: int
    ended_ms: int
    reason: EndReason
    relied_until_ms: int = 0
    """Its deadline, when somebody other than its holder closed it."""
    actor: str = ""
    """Who did. Feature level 9."""
    was_silent: bool = False
    """It was closed only because it was silent, which overrules no witness. Feature level 12."""


class Hold(Record, frozen=True):
    id: str
    reason: str
    actor: str
    created_ms: int


REFUSED_HOLD = "holder-refused"
"""The id of the hold that protects what a holder lost because it could not renew."""
KEEP_REFUSED_HOLD = "keep-refused"
"""The id of the hold that protects what a holder was not allowed to make permanent."""
REFUSAL_HOLDS = (REFUSED_HOLD, KEEP_REFUSED_HOLD)


class LockoutCause(StrEnum):
    """Why holders could not connect to a node."""

    API_CERTIFICATE = "api_certificate"
    AUTHORITY_REMOVED = "authority_removed"


class Lockout(Record, frozen=True):
    """Evidence that a holder is, or will be, kept from renewing: see `lockouts`. Feature level 7."""

    FIELDS_ALWAYS: ClassVar[int] = 4

    key: str
    expires_unix_ms: int = 0
    """When the certificate of the latest accepted call expires; 0: it had none."""
    refused_ms: int | None = None
    """When a renewal was refused, if none was accepted since."""
    grant: str = ""
    cause: LockoutCause | None = None
    """No call was refused: at `refused_ms`, holders could not connect."""


class Retiming(Record, frozen=True):
    """How far the sweep has applied a namespace's new minimum grace to its orphans. Feature level 7."""

    namespace: str
    after: int = 0
    """The last generation that is done."""


class Claim(Record, frozen=True):
    """The replicated decision to clean. Only its token can report the end."""

    token: int
    attempt: int
    epoch: int
    executor: str
    deadline_ms: int
    identity: str
    """The target as the leader observed it before claiming, in the handler's own form; empty when absent."""


NOT_OBSERVED = "not-observed"
"""The identity in the claims of a handler that does not look at its targets."""


def is_seen(identity: str) -> bool:
    """Whether a handler looked, and found something."""
    return identity not in ("", NOT_OBSERVED)


class Interrupted(Record, frozen=True):
    """How far a restored resource's cleanups had come, while the first one is asked again. Feature level 9."""

    step: int
    outcomes: Outcomes
    trash: TrashTimes
    first_identity: str
    if_gone: CleanupOutcome


class LeaseEnds(Record, frozen=True):
    """What a resource remembers of its leases that ended."""

    last_holder: str = ""
    expired: bool = False
    """One of them ran out. Its holder may be cut off and still at work, so a brake holds the resource."""
    relied_until_ms: int = 0
    """The latest deadline of those that somebody other than their holder released; 0: there was none."""


class Why(Record, frozen=True):
    """A cause, with the operator and the reason where there are any. Feature level 9."""

    cause: Cause
    actor: str = ""
    reason: str = ""


class Resource(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 18

    namespace: str
    name: str
    generation: int
    """The token of the lease that created it: unique, and higher than any earlier generation."""
    state: ResourceState
    revision: int
    cleanup: CleanupSpec | None
    """With `steps`, the current one."""
    grace_ms: int
    """What clients asked for: see `State.grace_ms`. Before feature level 7 it includes the namespace's minimum."""
    labels: Labels
    leases: tuple[str, ...]
    holds: tuple[Hold, ...]
    fencing_token: int
    """Highest lease token issued on this resource."""
    created_ms: int
    orphaned_ms: int = 0
    due_ms: int = 0
    """The first stamp at which the cleanup may (next) be claimed; 0 while live."""
    claims: int = 0
    """Claims committed since its last lease."""
    failures: int = 0
    """Attempts that count towards the dead letter: those that failed or did not report in time."""
    claim: Claim | None = None
    last_error: str = ""
    ends: LeaseEnds | None = None
    """None until a lease ends under feature level 7."""
    revival: Revival = Revival.NONE
    grace_ended: bool = False
    """An operator ran `cleanup now`: it has no grace, and its cleanups bypass a trash."""
    steps: Steps | None = None
    outcomes: Outcomes = ()
    """Of the steps that are done."""
    untouched_claims: int = 0
    """Those of `claims` that have deleted nothing, and never will. Feature level 8."""
    first_identity: str = ""
    """The first identity that a claim of the current cleanup has committed since the last lease. Feature level 8."""
    trash: TrashTimes = ()
    """It includes the current cleanup while an erasure takes that one's target out of the trash again."""
    if_gone: CleanupOutcome = ALREADY_GONE
    """How the current cleanup ends if its target is found gone, given its earlier attempts. Feature level 9."""
    restored: bool = False
    """Its cleanups had begun before a restore, and its targets may belong to a later generation. Feature level 9."""
    interrupted: Interrupted | None = None
    why: Why | None = None
    """Why it is cleaned, unless `ends` shows that: see `endings.why_of`. Feature level 9, like all that follow."""
    removed_bytes: int | None = None
    """What the attempts at the current cleanup have removed. None: not known."""
    seen_bytes: int | None = None
    """The size of the current cleanup's target before those attempts, if a claim has shown it."""
    renewed_token: int = 0
    """The latest lease without a session that its holder said it would renew. Feature level 9 only."""
    hold_ends: tuple[tuple[str, int], ...] = ()
    """(id, the first stamp at which it is over) for each hold that ends by itself."""
    held_until_ms: int = 0
    """When such a hold ended last. The grace counts from then, if the last lease ended earlier."""
    moved_away: bool = False
    """Since the latest acquire, a holder has seen that the thing's name is gone. Feature level 10."""
    first_due_ms: int = 0
    """What `due_ms` was before a retry moved it. Feature level 10. Read it through `State.first_due_ms`."""
    drawn_in: int = 0
    """The incarnation in which its name was drawn. Feature level 10, which records it only after a recent restore."""
    quiet_ms: int = 0
    """Its holder has died, so it goes only once it has not changed for this long. Feature level 11."""
    doubt_token: int = 0
    """The `Doubt.token` under which a holder has registered it anew. Feature level 11, like the next."""
    erased_in: int = 0
    """The incarnation in which an order to erase it has ended the doubt about it."""
    is_scratch: bool = False
    """It is a temporary thing, and only the program that made it has leased it. Feature level 11."""
    kept_as: bool = False
    """With `moved_away`: `keep_as` has renamed it. Feature level 11."""
    lost_by: tuple[str, ...] | None = None
    """The renewing holders whose leases on it expired. None: not recorded. Feature level 12, like the next."""
    is_unrelated: bool = False
    """None of them was missing when it fell due, so a scale-in does not hold it."""

    @override
    def written(self) -> Sequence[object]:
        fields = astuple(self)
        end = _AFTER_WHY if self.why else self.FIELDS_ALWAYS + (self.ends is not None)  # nearly always
        return fields[:end] if fields[end:] == self.__struct_defaults__[end - len(fields) :] else Record.written(self)

    @property
    def attempts(self) -> int:
        """The claims of its current cleanup."""
        return self.claims if self.steps is None else self.claims - self.steps.claims_before

    @property
    def step(self) -> int:
        """Which of its cleanups is the current one, from 0."""
        return 0 if self.steps is None else self.steps.done

    @property
    def cleanups(self) -> tuple[CleanupSpec, ...]:
        """All its cleanups, also those that are done. It owns all their targets."""
        if self.steps is not None:
            return self.steps.cleanups
        return () if self.cleanup is None else (self.cleanup,)

    @property
    def cleanups_left(self) -> tuple[CleanupSpec, ...]:
        """The current cleanup, and those after it."""
        return self.cleanups if self.steps is None else self.steps.cleanups[self.steps.done :]

    @property
    def is_intact(self) -> bool:
        """Whether it is certain that no cleanup has touched it, or still can. Only then can it be leased."""
        return self.claims == self.untouched_claims and not self.step and self.interrupted is None

    def if_gone_after(self, identity: str) -> CleanupOutcome:
        """`if_gone` after an observation. If the target is still as it was, an earlier request may yet arrive."""
        is_unchanged = identity == self.first_identity and is_seen(identity)
        return CleanupOutcome.UNREPORTED if is_unchanged and self.if_gone is not ALREADY_GONE else self.if_gone

    @property
    def key(self) -> ResourceKey:
        return (self.namespace, self.name)

    @property
    def next_hold_end_ms(self) -> int | None:
        return min((until_ms for _, until_ms in self.hold_ends), default=None)

    @property
    def lost_a_lease(self) -> bool:
        """Whether a lease of this orphan expired; assumed where that was not recorded."""
        return self.ends is None or self.ends.expired

    @property
    def last_holder(self) -> str:
        """The holder whose lease ended last; empty when that is not known."""
        return "" if self.ends is None else self.ends.last_holder


_AFTER_WHY = Resource.__struct_fields__.index("why") + 1


class Kept(Record, frozen=True):
    """Marks a permanent resource that is still leased or held. It is never cleaned.

    The resource is removed with its last lease or hold. Until then it keeps its cleanup, so that it still owns its
    target.
    """

    namespace: str
    name: str
    holder: str
    """The holder that released a lease with `keep_resource`."""
    kept_ms: int


class Keeping(Record, frozen=True):
    """The budget of the memory of keeps, and what it has cost. Feature level 8."""

    mib_max: int
    since_ms: int = 0
    """Every keep from this cluster time on is remembered."""
    forgotten: int = 0


class KeepBlock(Record, frozen=True):
    """Some keeps of one namespace, packed: see `keep_table`. Feature level 8."""

    number: int
    namespace: str
    keeps: bytes
    folders: bytes


class Reading(Record, frozen=True):
    """A resource under a kept name, whose holders use what was kept although it owns no target. Feature level 8."""

    namespace: str
    name: str
    fingerprints: tuple[bytes, ...]
    """Of the kept targets and of the folders above them, sorted."""


class Marked(Record, frozen=True):
    """A resource or holder in a table that only lists them. Feature level 8."""

    namespace: str
    name: str


EMBARGO_MS_MAX = 30 * 86_400_000


class Embargo(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 4

    namespace: str
    name: str
    target: str
    until_ms: int
    """The first stamp at which name and targets are free."""
    more_targets: tuple[str, ...] = ()
    token: int = 0
    """The claim that set `until_ms`, if one did. Feature level 9."""
    before_ms: int = 0
    """`until_ms` without that claim."""

    @property
    def targets(self) -> tuple[str, ...]:
        return (self.target, *self.more_targets)


class LateAttempt(Record, frozen=True):
    """The attempt on a resource that may take effect last."""

    namespace: str
    name: str
    until_ms: int
    """The first stamp at which no attempt can take effect."""


AGAIN_MS_MAX = 86_400_000
"""A backend is asked again at least once a day, whatever delay it asks for."""
LONG_MS = 7 * 86_400_000
"""Cleanups that are postponed for longer are counted separately: they may have been forgotten."""


class AnswerKind(StrEnum):
    NOT_YET = "not_yet"
    """The backend says that the target must not be cleaned now."""
    GOES_ON = "goes_on"
    """A part is gone."""
    ACCEPTED = "accepted"
    """The backend accepted the delete, and has not carried it out yet."""


class HandlerAnswer(Record, frozen=True):
    """A handler's latest answer about a target that is neither gone nor failed. A failure or a lease removes it.

    *Not yet* comes before a claim, and does not prevent a lease. The other kinds come from an attempt that may still
    take effect, so the resource cannot be leased.
    """

    FIELDS_ALWAYS: ClassVar[int] = 6

    namespace: str
    name: str
    kind: AnswerKind
    because: str
    since_ms: int
    """When the current run of answers of this kind began."""
    begun: bool = False
    """Whether this answer, or one before it, said that something was removed or will be."""
    is_locked: bool = False
    """The reason is the lock of an open block. Feature level 11."""
    is_timed: bool = False
    """The reason ends by itself, as a retention with a date does. Feature level 12."""


BatchCounts = tuple[int, ...]
"""A number of batches for each batched step of a cleanup, in their order."""


class BatchReport(Record, frozen=True):
    """The batches of rows that one attempt has committed. Feature level 12."""

    used: BatchCounts = ()
    """Those that have committed, or may have."""
    batches: int = 0
    """How many have certainly committed."""
    rows: int = 0
    """The rows of those."""
    is_exact: bool = True
    """The outcome of every commit is known."""
    is_at_limit: bool = False
    """A step has found more rows after its `batches_max`."""

    @property
    def is_untouched(self) -> bool:
        return self.is_exact and not self.batches


class BatchProgress(Record, frozen=True):
    """The sum of the `BatchReport`s of a resource's current cleanup: see `row_batches`. Feature level 12."""

    namespace: str
    name: str
    used: BatchCounts = ()
    """The batches that count towards `batches_max`."""
    batches: int = 0
    rows: int = 0
    is_exact: bool = True
    reserved: BatchCounts = ()
    """The batches that the running claim may commit. Empty without such a claim."""


RECENT_MAX = 50
"""How many recent outcomes are kept for each namespace."""
RECENT_MIN = 3
"""Fewer outcomes allow no conclusion."""


class Cleaned(Record, frozen=True):
    """How cleanups of one namespace ended since feature level 7, so that a wrong path shows.

    With `Features.step_outcomes`, a resource counts once, however many cleanups it has.
    """

    FIELDS_ALWAYS: ClassVar[int] = 5

    namespace: str
    deleted: int = 0
    already_gone: int = 0
    recent: int = 0
    """One bit for each of the latest `RECENT_MAX` cleanups, the newest lowest. Set: nothing was there."""
    example: str = ""
    """The last resource whose target was already gone."""
    kept: int = 0
    """Cleanups that deleted nothing because of a keep. Each step counts."""
    trashed: int = 0
    """Cleanups that moved their target into a trash. Each step counts."""
    moved_away: int = 0
    """Those of `already_gone` that a program had renamed or removed. `recent` omits them."""

    @property
    def looked_at(self) -> int:
        """How many cleanups `recent` covers."""
        return min(self.deleted + self.already_gone - self.moved_away, RECENT_MAX)

    @property
    def mostly_finds_nothing(self) -> bool:
        return self.looked_at >= RECENT_MIN and 2 * self.recent.bit_count() > self.looked_at


class Removed(Record, frozen=True):
    """The bytes that one handler has removed in one namespace. Feature level 9."""

    namespace: str
    handler: str
    deleted_bytes: int = 0
    trashed_bytes: int = 0
    unknown_sizes: int = 0
    """Cleanups that removed something of unknown size."""


class Tombstone(Record, frozen=True):
    """What is remembered of a cleaned resource."""

    FIELDS_ALWAYS: ClassVar[int] = 9
    FIELDS_WEIGHED: ClassVar[int] = 13

    namespace: str
    name: str
    generation: int
    cleanup: CleanupSpec
    labels: Labels
    fencing_token: int
    claim_token: int
    attempts: int
    cleaned_ms: int
    outcome: CleanupOutcome = CleanupOutcome.UNREPORTED
    last_holder: str = ""
    number: int = 0
    """Its key in the record of deletions: the index of its event. 0 before feature level 7."""
    steps: Steps | None = None
    """With several cleanups, `cleanup` and `outcome` are those of the last one that is done."""
    outcomes: Outcomes = ()
    """With several cleanups, those of all that are done."""
    trash: TrashTimes = ()


class BrakeSettings(Record, frozen=True):
    enabled: bool = True
    holders_min: int = 3
    share: float = 0.5
    window_ms: int = 60_000


class NamespaceLimits(Record, frozen=True):
    leases_max: int = 2_000_000
    leases_per_holder_max: int = 1_000_000
    sessions_max: int = 200_000
    resources_max: int = 2_000_000


class CleanupSettings(Record, frozen=True):
    grace_ms_min: int = 2_000
    attempts_max: int = 8
    retry_delay_ms_min: int = 1_000
    retry_delay_ms_max: int = 300_000


class Namespace(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 12

    name: str
    revision: int = 1
    limits: NamespaceLimits = NamespaceLimits()
    cleanup: CleanupSettings = CleanupSettings()
    brake: BrakeSettings = BrakeSettings()
    paused: bool = False
    pause_reason: str = ""
    brake_engaged: bool = False
    brake_since_ms: int = 0
    brake_reason: str = ""
    brake_known_holders: int = 0
    """How many holders there were when the brake engaged."""
    cleanups_not_before_ms: int = 0
    """After a brake is released, holders have until then to adopt their orphans."""
    brake_wait_ms_max: int = 86_400_000
    """How long a brake waits for missing holders. Feature level 7."""
    silence_wait_ms: int = 3_600_000
    """How long a silent session outlives its TTL. It has no effect before feature level 11."""
    scratch_grace_ms: int | None = None
    """It shortens `grace_ms_min` for finished scratch: see `State.grace_ms`. Feature level 11."""


class MemberRole(StrEnum):
    """A member's wanted role. The leader changes Raft's configuration to match it."""

    VOTER = "voter"
    LEARNER = "learner"
    """Added: it gets the log, and votes once it has caught up."""
    LEAVING = "leaving"
    """Removed: it votes until Raft's configuration drops it. Then its record is deleted."""


class MemberRecord(Record, frozen=True):
    """A node on record, with its addresses and its wanted role."""

    FIELDS_ALWAYS: ClassVar[int] = 7

    id: str
    api: str
    http: str
    raft: str
    version: str
    """Empty until the node has registered."""
    disk_id: str
    """Empty until a data folder is known for this member. After that, no other folder is accepted."""
    feature_level: int
    """What it can read, see `features`; 0 until it has registered."""
    peer: str = ""
    """The address to which other nodes forward operations. Empty in records of feature level 1."""
    role: MemberRole = MemberRole.VOTER


HISTORY_MIB_DEFAULT = 64
"""Also the lowest setting: late refusals and a restore's quarantine read ended leases."""


class Bounds(Record, frozen=True):
    """Replicated bounds: every node applies by these, and only an operation changes them."""

    ttl_ms_min: int = 100
    ttl_ms_max: int = 30 * 24 * 3_600_000
    expirations_per_batch_max: int = 250
    """Leases that one sweep or one `ReleaseHolder` ends. Both delay every other call."""
    request_age_ms_max: int = 60_000
    requests_max: int = 1_000_000
    events_max: int = 10_000
    ended_leases_max: int = 100_000
    ended_sessions_max: int = 20_000
    tombstones_max: int = 100_000
    leases_per_resource_max: int = 1_000
    holds_per_resource_max: int = 16
    namespaces_max: int = 1_000
    members_max: int = 15
    claim_ms_max: int = 15 * 60_000
    """From feature level 9 on, `LONG_CLAIM_MS_MAX` applies instead."""


LONG_CLAIM_MS_MAX = 25 * 3_600_000
SHORT_CLAIM_MS_MAX = 300_000
"""A longer claim counts as a delay: see `lateness`."""


class RequestRecord(Record, frozen=True):
    """The remembered answer to a `request_id`."""

    payload_hash: int
    recorded_ms: int
    subject: str
    """The result: `lease:ID`, `session:ID`, or `outcome:` and an operator's encoded outcome."""


class EventType(StrEnum):
    LEASE_ACQUIRED = "lease_acquired"
    LEASE_RELEASED = "lease_released"
    LEASE_EXPIRED = "lease_expired"
    SESSION_OPENED = "session_opened"
    SESSION_CLOSED = "session_closed"
    SESSION_EXPIRED = "session_expired"
    RESOURCE_ORPHANED = "resource_orphaned"
    RESOURCE_ADOPTED = "resource_adopted"
    RESOURCE_KEPT = "resource_kept"
    RESOURCE_FORGOTTEN = "resource_forgotten"
    HOLD_PLACED = "hold_placed"
    HOLD_REMOVED = "hold_removed"
    CLEANUP_DUE = "cleanup_due"
    CLEANUP_CLAIMED = "cleanup_claimed"
    CLEANUP_DONE = "cleanup_done"
    CLEANUP_FAILED = "cleanup_failed"
    CLEANUP_GOES_ON = "cleanup_goes_on"
    CLEANUP_ACCEPTED = "cleanup_accepted"
    CLEANUP_POSTPONED = "cleanup_postponed"
    CLEANUP_DEAD_LETTER = "cleanup_dead_letter"
    CLEANUP_RETRIED = "cleanup_retried"
    CLEANUP_DISCARDED = "cleanup_discarded"
    CLEANUP_FINISHED = "cleanup_finished"
    CLEANUPS_PAUSED = "cleanups_paused"
    CLEANUPS_RESUMED = "cleanups_resumed"
    BRAKE_ENGAGED = "brake_engaged"
    BRAKE_RELEASED = "brake_released"
    FLEET_BRAKE_SET = "fleet_brake_set"
    FLEET_BRAKE_ENGAGED = "fleet_brake_engaged"
    FLEET_BRAKE_RELEASED = "fleet_brake_released"
    BREAKER_OPENED = "breaker_opened"
    BREAKER_CLOSED = "breaker_closed"
    NAMESPACE_CHANGED = "namespace_changed"
    LEADER_CHANGED = "leader_changed"
    MEMBER_CHANGED = "member_changed"
    STORIES_BOUNDED = "stories_bounded"
    DIGESTS_DIFFER = "digests_differ"
    ENTRY_SKIPPED = "entry_skipped"
    CLUSTER_RESTORED = "cluster_restored"
    GRACE_ENDED = "grace_ended"
    CLEANUP_STEP_DONE = "cleanup_step_done"
    NAMESPACE_DELETED = "namespace_deleted"
    LIMITS_SET = "limits_set"
    HOLDER_REFUSED = "holder_refused"


class Event(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 10
    FIELDS_WEIGHED: ClassVar[int] = 11

    index: int
    at_ms: int
    type: EventType
    namespace: str = ""
    resource: str = ""
    lease_id: str = ""
    session_id: str = ""
    holder: str = ""
    token: int = 0
    detail: str = ""
    outcome: CleanupOutcome = CleanupOutcome.UNREPORTED
    """Set for `CLEANUP_DONE` and `CLEANUP_STEP_DONE`."""
    outcomes: Outcomes = ()
    """At the end of a resource that was kept, or had several cleanups."""
    trash_until_ms: int = 0
    """Of a step, or the latest of a resource that ends: see `TrashTimes`."""


class Chronicle(Record, frozen=True):
    """Failures and interventions in a name's latest generation, which `explain` shows after the event ring moves on.

    A resource that is only leased and released has none. A new generation begins without one.
    """

    namespace: str
    name: str
    events: tuple[Event, ...]
    """By rising index."""

    @override
    def written(self) -> Sequence[object]:
        return [self.namespace, self.name, [each.written() for each in self.events]]


class TimeNote(Record, frozen=True):
    """One moment in both cluster time and time of day."""

    at_ms: int
    """The cluster time from which the note applies."""
    unix_ms: int
    """The same moment in milliseconds since 1970; 0: not known."""
    event_index: int
    """The last event before the note. An epoch begins at the stamp at which the last one ended, perhaps hours ago, so
    only the index separates their events.
    """


class Wire(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all messages between nodes.

    Tags and field order are the wire format: append fields with defaults, never reorder, never reuse a tag. The tags of
    operations are in `forms`.
    """


class Entry(Wire, frozen=True, forbid_unknown_fields=True):
    """Base of batches and operations. An unknown field is an error: a node that dropped it would diverge."""


class FleetSettings(Record, frozen=True):
    """When the fleet's brake engages."""

    enabled: bool = True
    holders_min: int = 5
    """At least this many holders must be missing."""
    share: float = 0.5
    """More than this share of all holders must be missing, too."""


class FleetBrake(Record, frozen=True):
    """The settings and state of the fleet's brake. Feature level 4."""

    settings: FleetSettings = FleetSettings()
    revision: int = 1
    engaged: bool = False
    since_ms: int = 0
    reason: str = ""
    known_holders: int = 0
    """How many holders there were when it engaged."""
    checked_ms: int = 0
    """When it was last evaluated while engaged."""
    cleanups_not_before_ms: int = 0
    """After it is released, holders have until then to adopt their orphans."""


class StoreRecord(Record, frozen=True):
    """One place in which a handler deletes: see `Store` in the handlers' interface. Feature level 9."""

    name: str
    place: str
    prefix: str
    """How the handler begins the targets in it."""
    options: str
    """A digest of the handler's kind, and of what else decides what it deletes there."""
    id: str = ""
    spelling: str = ""
    """How the cluster begins those targets: the prefix that the store had when it was first recorded."""


ANY_HANDLER = ""
"""Its row says that any handler may have been used before there was a record. The first record ends it."""


class HandlerStores(Record, frozen=True):
    """A handler that was used, with its stores once they are known. Feature level 9."""

    handler: str
    stores: tuple[StoreRecord, ...] = ()
    revision: int = 0


class Breaker(Record, frozen=True):
    """The open circuit breaker of a handler. Feature level 4."""

    handler: str
    reason: str
    since_ms: int
    trial_ms: int
    """The first stamp at which a trial may be claimed."""
    pause_ms: int
    """How long it waits before that trial; the next pause is twice as long."""
    pause_ms_max: int
    trial_token: int = 0
    """The claim that is the trial; 0: none is under way."""
    failed_trials: int = 0


class DigestNote(Record, frozen=True):
    """The state's digest right after an entry, as a leader noted it and as other nodes reported it."""

    index: int
    digest: int
    noted_by: str
    reports: tuple[tuple[str, int], ...] = ()
    """(node, its own digest), by rising node; empty as long as nobody differs."""

    @property
    def differs(self) -> bool:
        return any(digest != self.digest for _, digest in self.reports)


class Quarantine(Record, frozen=True):
    """The wait for holders whose leases the restore may have lost."""

    wait_ms: int
    """How long, from when an operator resumes."""
    until_ms: int | None = None
    """The first stamp at which a cleanup may be claimed again; None before an operator has resumed."""


class NamespaceWait(Record, frozen=True):
    """A namespace's own `Quarantine`, in place of the cluster's. Feature level 10."""

    namespace: str
    wait_ms: int
    until_ms: int | None = None


class Doubt(Record, frozen=True):
    """Which things of a namespace are in doubt after a restore: see `doubts`. Feature level 11."""

    namespace: str
    token: int
    """Tells this doubt from those that an operator has ended."""
    generation_max: int
    """It covers no later resource."""
    before_incarnation: int = 0
    """It covers all resources of earlier incarnations. 0: it covers only what was registered anew."""


class Conflict(StrEnum):
    """What a root's memory of the log has shown."""

    AHEAD = "ahead"
    """It knows entries of this incarnation that the log lacks."""
    SUPERSEDED = "superseded"
    """A later incarnation has taken it over."""
    CONTESTED = "contested"
    """Another incarnation had it first, and ran on after the restore."""


class RootConflict(Record, frozen=True):
    """Why nothing is cleaned in a root: see `cleanup/root_watch.py`. Feature level 11."""

    id: str
    """The root's id, or its path if it has none."""
    kind: Conflict
    incarnation: int
    """The one that the root names."""


class ReusedRoot(Record, frozen=True):
    """A root that an earlier cluster with the same id has cleaned: see `reused_roots`. Feature level 12."""

    progress_file: str
    """The path of the file that an operator removes to let all cleanups go on."""


HostKey = tuple[str, str]
"""A `per_host` handler, and the id of one of its hosts."""


class AbsentHost(Record, frozen=True):
    """A host that has resources and no worker: see `absent_hosts`. Feature level 12."""

    handler: str
    host: str
    since_ms: int


class FoundingTime(Record, frozen=True):
    """The first time of day in a cluster's log. No temporary name was drawn before it. Feature level 12."""

    incarnation: int
    unix_ms: int


class AwaitedHold(Record, frozen=True):
    """The hold that a name gets when it is given a cleanup: see `lockouts`. Feature level 10."""

    namespace: str
    name: str
    hold_id: str


class Restore(Record, frozen=True):
    """The beginning of an incarnation."""

    incarnation: int
    clock_ms: int
    last_token: int
    """The highest token that the backup had drawn."""


class Succession(Record, frozen=True):
    """The next incarnation, as `restoring.begin_incarnation` begins it."""

    FIELDS_ALWAYS: ClassVar[int] = 5

    incarnation: int
    members: tuple[MemberRecord, ...]
    """The founding members."""
    source: str
    """For people: what it is restored from."""
    incarnation_id: str = ""
    """Random. Empty if a reader may lack `Features.incarnation_ids`; then the first leader with a storage draws one."""
    left_out_ttl_ms: int = 0
    """The longest known TTL among the entries that are not restored, apart from the next."""
    left_out_ttls: tuple[tuple[str, int], ...] = ()
    """(namespace, its longest timer or ticket) among those entries. Feature level 10."""


class LaterEntry(Record, frozen=True):
    """A log entry that follows a snapshot."""

    index: int
    payload: bytes
    """Empty when it is skipped."""
    skipped: int | None = None
    """Its checksum, when an operator wants it skipped (`Machine.skip`)."""
