"""FORMAT: the machine's vocabulary: what the log carries, what the state stores, and how both are written.

This folder applies no operation, and imports nothing else of the machine. Import a stored record from this page, and
anything else from its module.

Invariants:
- Records are immutable: a change replaces the whole record. So a reader on the same event loop, or a snapshot that
  holds a reference to a record, never sees a partial change.
- Nodes of two versions share one log. So a released field keeps its position and its default, a tag is never reused,
  and a sentence is never reworded. CONTRIBUTING.md says how to add each, and `tests/released` checks it.
- Times are milliseconds of cluster time (docs/decisions/0004), unless a field is described as Unix time.

Terms:
- "Added in feature level N" means that a record or field is written only once the cluster uses that level.
- A *form* is one way to write an operation in the log, under its own tag.
- A *sentence* is text that the machine stores in its state.
- A *step* is one of the several cleanups that a resource can have.

What the state stores, by subject. `record` has the base classes, and `keys` what all subjects share.
- Leasing: `leases`, `sessions`, `resources`, `requests`.
- Holders that stop renewing: `brakes`, `lockouts`, `comebacks`.
- Cleaning: `cleanups`, `attempts`, `row_batches`, `absent_hosts`, `breakers`, `stores`, and what remains in `cleaned`.
- What prevents or forces a cleanup: `keeps`, `places`, `erasures`.
- Lost writes: `restores`, `roots`.
- The cluster: `namespaces`, `bounds`, `members`, `events`.
- The text in any of them: `sentences`.

What the log carries, and what applying it returns:
- `operations` has one type for each operation, and `outcomes` has their results.
- `validation` checks an operation's arguments. It finds overlapping targets with `target_index`, which is built on
  `hashed_numbers`. The state uses the same index for the owners of all targets.
- `forms` says how each operation is written, and `codec` encodes and decodes whole batches.
- `features` says which feature level brought which behaviour.
- `endings` builds the history's records of how cleanups ended, which are not part of the state.
"""

from garbagetruck.base.kinds import TICKET_HOLDER
from garbagetruck.cluster.machine.records.absent_hosts import AbsentHost, HostKey
from garbagetruck.cluster.machine.records.attempts import (
    AGAIN_MS_MAX,
    EMBARGO_MS_MAX,
    LONG_CLAIM_MS_MAX,
    LONG_MS,
    NOT_OBSERVED,
    SHORT_CLAIM_MS_MAX,
    AnswerKind,
    Claim,
    Embargo,
    HandlerAnswer,
    LateAttempt,
    ReportResult,
    was_target_found,
)
from garbagetruck.cluster.machine.records.bounds import HISTORY_MIB_DEFAULT, Bounds
from garbagetruck.cluster.machine.records.brakes import (
    Arrival,
    BrakeReview,
    CutVerdict,
    FleetBrake,
    FleetSettings,
    IdleLoss,
    Losses,
    SessionStream,
    Span,
)
from garbagetruck.cluster.machine.records.breakers import Breaker
from garbagetruck.cluster.machine.records.cleaned import RECENT_MAX, RECENT_MIN, Cleaned, Removed, Tombstone
from garbagetruck.cluster.machine.records.cleanups import (
    ALREADY_GONE,
    BYTES_MAX,
    KEPT,
    TRASH_UNTIL_MS_MAX,
    WORKER_SCHEME,
    Cause,
    CleanupOutcome,
    CleanupSpec,
    Interrupted,
    Outcomes,
    Revival,
    Steps,
    TrashTimes,
    Why,
    overall_outcome,
    worker_prefix,
)
from garbagetruck.cluster.machine.records.comebacks import Absence, Admission, Returning
from garbagetruck.cluster.machine.records.erasures import PLACE_ENDED_HOLD, EndedErasure, Erasure, ErasureEnd
from garbagetruck.cluster.machine.records.events import Chronicle, Event, EventType, TimeNote
from garbagetruck.cluster.machine.records.keeps import (
    KeepBlock,
    Keeping,
    Kept,
    LeaseKeep,
    PermanentUse,
    Reading,
    RecentKeep,
)
from garbagetruck.cluster.machine.records.keys import (
    INCARNATION_MAX,
    TOKEN_COUNTER_BITS,
    TOKEN_LIMIT,
    HolderKey,
    Labels,
    ResourceKey,
)
from garbagetruck.cluster.machine.records.leases import (
    EXPIRY,
    UNRENEWED,
    EndedLease,
    EndReason,
    Lease,
    LeaseState,
    Renewal,
)
from garbagetruck.cluster.machine.records.lockouts import (
    KEEP_REFUSED_HOLD,
    REFUSAL_HOLDS,
    REFUSED_HOLD,
    AwaitedHold,
    Lockout,
    LockoutCause,
)
from garbagetruck.cluster.machine.records.members import DigestNote, MemberRecord, MemberRole
from garbagetruck.cluster.machine.records.namespaces import (
    DEFAULT_NAMESPACE,
    BrakeSettings,
    CleanupSettings,
    Namespace,
    NamespaceLimits,
    Retiming,
)
from garbagetruck.cluster.machine.records.places import RecordedPlace, SurveyedPlace, SurveyKey
from garbagetruck.cluster.machine.records.record import Entry, Record, Wire
from garbagetruck.cluster.machine.records.requests import RequestKey, RequestRecord
from garbagetruck.cluster.machine.records.resources import (
    CLAIMED,
    DEAD_LETTER,
    DUE,
    LIVE,
    ORPHANED,
    Hold,
    Lapse,
    LeaseEnds,
    LeaseIds,
    Marked,
    Resource,
    ResourceState,
)
from garbagetruck.cluster.machine.records.restores import (
    Doubt,
    LaterEntry,
    NamespaceWait,
    Quarantine,
    Restore,
    Succession,
)
from garbagetruck.cluster.machine.records.roots import Conflict, FoundingTime, ReusedRoot, RootConflict
from garbagetruck.cluster.machine.records.row_batches import RowBatchCounts, RowBatchProgress, RowBatchReport
from garbagetruck.cluster.machine.records.sessions import EndedSession, Overdue, Session
from garbagetruck.cluster.machine.records.stores import ANY_HANDLER, HandlerStores, StoreRecord

__all__ = [
    "AGAIN_MS_MAX",
    "ALREADY_GONE",
    "ANY_HANDLER",
    "BYTES_MAX",
    "CLAIMED",
    "DEAD_LETTER",
    "DEFAULT_NAMESPACE",
    "DUE",
    "EMBARGO_MS_MAX",
    "EXPIRY",
    "HISTORY_MIB_DEFAULT",
    "INCARNATION_MAX",
    "KEEP_REFUSED_HOLD",
    "KEPT",
    "LIVE",
    "LONG_CLAIM_MS_MAX",
    "LONG_MS",
    "NOT_OBSERVED",
    "ORPHANED",
    "PLACE_ENDED_HOLD",
    "RECENT_MAX",
    "RECENT_MIN",
    "REFUSAL_HOLDS",
    "REFUSED_HOLD",
    "SHORT_CLAIM_MS_MAX",
    "TICKET_HOLDER",
    "TOKEN_COUNTER_BITS",
    "TOKEN_LIMIT",
    "TRASH_UNTIL_MS_MAX",
    "UNRENEWED",
    "WORKER_SCHEME",
    "Absence",
    "AbsentHost",
    "Admission",
    "AnswerKind",
    "Arrival",
    "AwaitedHold",
    "RowBatchCounts",
    "RowBatchProgress",
    "RowBatchReport",
    "Bounds",
    "BrakeReview",
    "BrakeSettings",
    "Breaker",
    "Cause",
    "Chronicle",
    "Claim",
    "Cleaned",
    "CleanupOutcome",
    "CleanupSettings",
    "CleanupSpec",
    "Conflict",
    "CutVerdict",
    "DigestNote",
    "Doubt",
    "Embargo",
    "EndReason",
    "EndedErasure",
    "EndedLease",
    "EndedSession",
    "Entry",
    "Erasure",
    "ErasureEnd",
    "Event",
    "EventType",
    "FleetBrake",
    "FleetSettings",
    "FoundingTime",
    "HandlerAnswer",
    "HandlerStores",
    "Hold",
    "HolderKey",
    "HostKey",
    "IdleLoss",
    "Interrupted",
    "KeepBlock",
    "Keeping",
    "Kept",
    "LeaseKeep",
    "Labels",
    "Lapse",
    "LateAttempt",
    "LaterEntry",
    "Lease",
    "LeaseEnds",
    "LeaseIds",
    "LeaseState",
    "Lockout",
    "LockoutCause",
    "Losses",
    "Marked",
    "MemberRecord",
    "MemberRole",
    "Namespace",
    "NamespaceLimits",
    "NamespaceWait",
    "Outcomes",
    "Overdue",
    "Quarantine",
    "PermanentUse",
    "Reading",
    "RecentKeep",
    "Record",
    "RecordedPlace",
    "SurveyedPlace",
    "SurveyKey",
    "Removed",
    "Renewal",
    "ReportResult",
    "RequestKey",
    "RequestRecord",
    "Resource",
    "ResourceKey",
    "ResourceState",
    "Restore",
    "Retiming",
    "Returning",
    "ReusedRoot",
    "Revival",
    "RootConflict",
    "Session",
    "SessionStream",
    "Span",
    "Steps",
    "StoreRecord",
    "Succession",
    "TimeNote",
    "Tombstone",
    "TrashTimes",
    "Why",
    "Wire",
    "overall_outcome",
    "was_target_found",
    "worker_prefix",
]
