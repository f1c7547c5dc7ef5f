"""The records of leases, sessions, resources and cleanups. No record contains a protobuf or gRPC type.

These conventions apply to all records of the package, unless a field says otherwise:

- A field whose name ends in `_ms` is a time or a duration in milliseconds of *cluster time*. That clock stops while the
  cluster is down, and is unrelated to any wall clock (see header.proto). A time of 0 means that the event has not
  happened.
- A field whose name ends in `_wall_ms` is the same time by the leader's wall clock, in milliseconds since 1970. It is
  meant for display. 0 means unknown.
- The values of enumerations are the API's names in lower case.
"""

import datetime as dt
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Literal, final, override

NOTHING: Mapping[str, str] = frozendict()
"""An immutable empty mapping, the default for `labels` arguments."""


@final
@dataclass(frozen=True, slots=True, init=False)
class Cleanup:
    """The instruction that says what to delete after a resource's last lease has ended.

    Example:
        Cleanup("file", path="uploads/42.jpg")

    Args:
        handler: The name of a handler that is configured on the cluster, such as "file".
        **parameters: The handler's parameters, which identify what to delete.
    """

    handler: str
    parameters: Mapping[str, str]

    def __init__(self, handler: str, /, **parameters: str | os.PathLike[str]) -> None:
        texts = {key: os.fspath(each) if hasattr(each, "__fspath__") else each for key, each in parameters.items()}
        object.__setattr__(self, "handler", handler)
        object.__setattr__(self, "parameters", frozendict(texts))

    @override
    def __repr__(self) -> str:
        return f"Cleanup({self.handler!r}{''.join(f', {key}={each!r}' for key, each in self.parameters.items())})"


OneCleanup = Cleanup | str | Mapping[str, Any]
"""One cleanup: a `Cleanup`, a string, or a mapping.

For example, `"file:path=uploads/42"` or `{"handler": "file", "path": "uploads/42"}`.
"""
CleanupArgument = OneCleanup | Sequence[OneCleanup] | None
"""The type of a `cleanup` argument: None, one cleanup, or up to eight cleanups that run in order."""
Duration = float | str | dt.timedelta
"""A duration: a number of seconds, a string such as `"1h30m"`, or a `timedelta`."""


@dataclass(frozen=True, slots=True)
class CleanupStep:
    """One step of a resource that has several cleanups."""

    cleanup: Cleanup
    target: str
    """What the step deletes, in the handler's canonical form."""
    done: bool
    trash_until_wall_ms: int = 0
    """The time until which the target stays in the handler's trash, or 0 if it was not moved to a trash."""


class LeaseState(StrEnum):
    """Whether a lease is active, or how it ended."""

    ACTIVE = "active"
    EXPIRED = "expired"
    RELEASED = "released"
    UNKNOWN = "unknown"
    """A state that this version of the client does not know, sent by a newer server."""


class SessionState(StrEnum):
    """Whether a session is active, or how it ended."""

    ACTIVE = "active"
    EXPIRED = "expired"
    CLOSED = "closed"
    UNKNOWN = "unknown"


class ResourceState(StrEnum):
    """A resource's stage between its first lease and its cleanup."""

    LIVE = "live"
    """The resource has at least one active lease."""
    ORPHANED = "orphaned"
    """The last lease has ended, and the grace is running."""
    DUE = "due"
    """The grace is over, and the cleanup or its next attempt is waiting to start."""
    CLAIMED = "claimed"
    """The cleanup has been started, and a handler may be working on it."""
    CLEANED = "cleaned"
    """The cleanup has finished."""
    DEAD_LETTER = "dead_letter"
    """The cleanup has failed and is no longer retried, so it needs an operator."""
    UNKNOWN = "unknown"


class CleanupOutcome(StrEnum):
    """How a cleanup ended or, if it has not ended, the result of its latest attempt."""

    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    """The target did not exist. Either it was removed earlier, or the cleanup names the wrong place."""
    SETTLED = "settled"
    """An operator declared that the target is gone."""
    GOES_ON = "goes_on"
    """A part of the target was deleted, and the next attempt will delete more."""
    ACCEPTED = "accepted"
    """An external service accepted the delete request, but has not carried it out yet."""
    NOT_YET = "not_yet"
    """The handler postponed the deletion, and deleted nothing."""
    FAILED = "failed"
    KEPT = "kept"
    """Nothing was deleted, because the target is kept. This value occurs only in `step_outcomes`."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseRequest:
    """The arguments for one lease in `Truck.acquire_many`.

    The fields have the same meaning and limits as the arguments of `Truck.acquire`.
    """

    resource: str
    holder: str = ""
    ttl: Duration = 0.0
    session_id: str = ""
    cleanup: CleanupArgument = None
    grace: Duration | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    renewed: bool = False
    existing: bool = False
    request_id: str = ""
    """An idempotency key, which makes it safe to send this request again, either alone or in another batch."""
    unkeep: bool | Literal["all"] = False
    generation: int = 0
    lost_generation: int = 0
    """The `Lease.generation` of the lease that this request replaces, if a restore has lost that lease."""
    ticket: str = field(default="", repr=False)
    """A ticket for this resource.

    It permits the acquire even if the grant's `resources` do not include the resource.
    """
    root: tuple[str, str, str] | None = field(default=None, repr=False)
    """For a new temporary file or folder: the path, id and machine of the root folder in which it will be created."""
    drawn: bool = field(default=False, repr=False)
    """True if the resource's name was just generated at random, so that a restore cannot have lost a lease on it.

    The flag is also set for a file inside a folder that the same program has leased in a `with` block that is still
    running.
    """
    keeps_on_success: bool = field(default=False, repr=False)
    """True if the holder keeps the resource once its job has succeeded. Targets that exist already are kept first."""
    reads: str = field(default="", repr=False)
    """For a `use` block on a kept or untracked file: its target, as the cluster has named it."""


@dataclass(frozen=True, slots=True)
class LeaseSummary:
    """The cluster's record of a lease at one moment. Unlike a `Lease`, it is never updated."""

    id: str
    namespace: str
    resource: str
    holder: str
    fencing_token: int
    """A number that is higher than the token of every earlier lease and claim."""
    ttl_ms: int
    """How long the lease lasts after a renewal. In a session, this is the session's TTL."""
    remaining_ms: int
    """The time that was left when the cluster answered, or 0 if the lease has ended."""
    session_id: str
    """The id of the lease's session, or "" if it has none."""
    state: LeaseState
    end_reason: str
    """Why the lease ended, or "" while it is active.

    The values are "expired", "released", "kept", "session_expired", "session_closed" and "resource_forgotten". Later
    versions may add more.
    """
    ended_ms: int
    """The cluster time at which the lease ended, or 0 while it is active."""
    labels: Mapping[str, str]
    created_ms: int = 0
    """The cluster time at which the lease was acquired, or 0 if unknown."""
    renewed_ms: int = 0
    """The cluster time at which the lease or its session was last renewed, or 0 if the lease has ended.

    The acquire, and a restore of the cluster, also count as renewals.
    """
    created_wall_ms: int = 0
    """`created_ms` in milliseconds since 1970. Only `get_lease` and `resources.explain` set this field."""
    ended_wall_ms: int = 0
    """`ended_ms` in milliseconds since 1970. Only `get_lease` and `resources.explain` set this field."""
    similar_resource: str = ""
    """The name of another resource with almost the same name, which this lease does not protect.

    Only an acquire that created its resource sets this field.
    """
    kept: bool = False
    """True if the resource or one of its targets was made permanent, and so will not be cleaned.

    Only an acquire sets this field.
    """
    contains_kept: bool = False
    """True if a target contains something that was kept, so the resource will not be cleaned.

    Only an acquire sets this field.
    """
    generation: int = 0
    """The generation of the lease's resource. Only an acquire sets this field."""
    kind: str = ""
    """The kind of lease: "heartbeat", "timer" or "ticket".

    It is "" for an ended lease whose kind was not recorded.
    """
    set_aside: bool = False
    """True if the resource is being erased, and the erasure does not wait for this ticket or long timer."""


@dataclass(frozen=True, slots=True)
class SessionRecord:
    """The cluster's record of a session at one moment. For a session that this process keeps alive, see `Session`."""

    id: str
    namespace: str
    holder: str
    ttl_ms: int
    """How long the session lasts after a renewal."""
    remaining_ms: int
    """The time that was left when the cluster answered, or 0 if the session has ended."""
    lease_count: int
    state: SessionState
    end_reason: str
    """Why the session ended: "expired", or "released" if it was closed. It is "" while the session is active."""
    ended_ms: int
    """The cluster time at which the session ended, or 0 while it is active."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A summary of the active leases of one holder."""

    name: str
    leases: int
    """The number of the holder's active leases."""
    silent_ms: int
    """The time since the holder last acquired or renewed a lease, estimated from a sample of its leases."""
    remaining_ms: int
    """The time until the first lease expires, among the sample of this holder's leases that the cluster examined."""


@dataclass(frozen=True, slots=True)
class Hold:
    """A mark that prevents a resource's cleanup even if the resource has no leases."""

    id: str
    reason: str
    actor: str
    """The name of the grant that placed the hold, or "" if access control is off."""
    created_ms: int
    """The cluster time at which the hold was placed."""
    until_ms: int = 0
    """The cluster time at which the hold ends, or 0 if it lasts until it is removed."""
    until_wall_ms: int = 0
    """`until_ms` in milliseconds since 1970, or 0 if unknown."""


@dataclass(frozen=True, slots=True)
class ExpectedEnd:
    """A forecast of when a resource's cleanup will start if nothing changes, and of what determines that time."""

    kind: str
    """What determines when the cleanup starts, such as "timer", "ticket", "hold" or "grace".

    "lease" means that a lease is being renewed, so the expected start keeps moving later. "due" means that the cleanup
    only waits for its turn. If the cleanup will not start by itself, the value names what blocks it.
    """
    description: str
    """A human-readable explanation, such as "the ticket ends, then 2s of grace"."""
    at_ms: int
    """The cluster time at which the cleanup is expected to start, or 0 if it will not start by itself."""
    at_wall_ms: int
    """`at_ms` in milliseconds since 1970, or 0 if unknown."""
    in_ms: int | None
    """The time until the cleanup starts. It is 0 if that time has come, and None if it will not start by itself."""
    asks_first: str = ""
    """Whom the cleanup asks before it deletes anything, such as "the database", or "" if it asks nobody.

    The answer may keep the resource, or postpone its cleanup.
    """


@dataclass(frozen=True, slots=True)
class Claim:
    """The cluster's record that it has started an attempt at a cleanup."""

    token: int
    """The claim's fencing token, which is higher than that of every lease that the resource ever had."""
    deadline_ms: int
    """The cluster time by which the handler must have stopped. No other attempt starts before that."""
    attempt: int
    """The number of the attempt, starting at 1."""
    executor: str
    """The id of the node that runs the handler."""


@dataclass(frozen=True, slots=True)
class Resource:
    """The cluster's record of a file, object, row or other thing that leases protect."""

    namespace: str
    name: str
    generation: int
    """A number that distinguishes this resource from earlier and later resources with the same name."""
    state: ResourceState
    cleanup: Cleanup | None
    """The resource's cleanup. If it is None, the resource is simply forgotten after its last lease."""
    target: str
    """What the cleanup deletes, in the handler's canonical form. It is "" if there is no cleanup."""
    fencing_token: int
    """The highest fencing token of any lease or claim of this resource."""
    grace_ms: int
    """The delay between the end of the last lease and the cleanup."""
    labels: Mapping[str, str]
    """The labels of the acquire that created the resource."""
    leases: tuple[LeaseSummary, ...]
    """The active leases, of which at most 1,000 are included.

    `explain` includes at most 50, and `list` includes none. See `lease_count` for the total.
    """
    lease_count: int
    holds: tuple[Hold, ...]
    created_ms: int
    """The cluster time at which the resource was created."""
    orphaned_ms: int
    """The cluster time at which the last lease ended, or 0 while the resource has leases."""
    due_ms: int
    """The cluster time from which the cleanup or its next attempt may start, or 0 while the resource has leases."""
    cleaned_ms: int
    """The cluster time at which the cleanup finished, or 0 if it has not."""
    attempts: int
    """The number of cleanup attempts that have been started."""
    last_error: str
    """The error message of the last failed attempt, or "" if none has failed."""
    revision: int
    """A number that increases with every change of the resource."""
    claim: Claim | None
    """The current cleanup attempt, or None unless the state is CLAIMED."""
    created_wall_ms: int = 0
    """`created_ms` in milliseconds since 1970, or 0 if unknown."""
    orphaned_wall_ms: int = 0
    """`orphaned_ms` in milliseconds since 1970, or 0 if unknown."""
    due_wall_ms: int = 0
    """`due_ms` in milliseconds since 1970, or 0 if unknown. A time in the future is an estimate."""
    cleaned_wall_ms: int = 0
    """`cleaned_ms` in milliseconds since 1970, or 0 if unknown."""
    kept_by: str = ""
    """The holder that made the resource permanent, or "" if nobody did."""
    outcome: CleanupOutcome | None = None
    """The cleanup's latest outcome.

    It is None before the first attempt, and if it was not recorded.
    """
    outcome_detail: str = ""
    """A human-readable description of `outcome`."""
    steps: tuple[CleanupStep, ...] = ()
    """All of the resource's cleanups in order, if it has several.

    The other cleanup fields, such as `target`, then describe the cleanup that is currently being worked on.
    """
    step_outcomes: tuple[CleanupOutcome, ...] = ()
    """The outcome of each cleanup in `steps` that has finished, or was skipped because its target is permanent."""
    trash_until_wall_ms: int = 0
    """The time until which the target stays in the handler's trash, or 0 if it was not moved to a trash.

    With several steps, this is the latest such time.
    """
    expected_end: ExpectedEnd | None = None
    """When the cleanup is expected to start.

    It is None for a cleaned resource.
    """
    in_doubt: bool = False
    """True if the resource may have been made permanent, and a restore from a backup may have lost that fact.

    The resource is then not cleaned until an operator decides.
    """
    only_protects: bool = False
    """True if the resource only protects `target`, a file that rows hold. It then has no `cleanup`."""
    erasure: str = ""
    """Who has marked the resource for erasure and why, in a phrase for people. Empty if it is not being erased."""


@dataclass(frozen=True, slots=True)
class PendingCleanup:
    """The cleanup of a resource whose last lease has ended.

    If the state is CLEANED, the cleanup has already finished. The state can also be LIVE, because a preview of cleanups
    includes resources whose timers or tickets are about to run out.
    """

    namespace: str
    resource: str
    generation: int
    state: ResourceState
    cleanup: Cleanup
    target: str
    """What the cleanup deletes, in the handler's canonical form."""
    orphaned_ms: int
    """The cluster time at which the resource's last lease ended."""
    due_ms: int
    """The cluster time from which the cleanup or its next attempt may start."""
    attempts: int
    """The number of attempts that have been started."""
    last_error: str
    """The error message of the last failed attempt, or "" if none has failed."""
    claim: Claim | None
    """The current attempt, or None unless the state is CLAIMED."""
    blocked_by: str
    """What keeps the cleanup from starting, such as "hold" or "paused". It is "" if it only waits for its turn."""
    blocked_because: str
    """A human-readable description of `blocked_by`."""
    revision: int
    """The resource's revision. `Cleanups.settle_many` refuses the cleanup if the revision has changed."""
    due_in_ms: int
    """The time until `due_ms`. It is 0 if the cleanup is due, is running, or waits for an operator.

    In a preview, it also includes the wait for temporary obstacles, such as a timed hold.
    """
    orphaned_wall_ms: int = 0
    """`orphaned_ms` in milliseconds since 1970, or 0 if unknown."""
    due_wall_ms: int = 0
    """`due_ms` in milliseconds since 1970, or 0 if unknown. A time in the future is an estimate."""
    outcome: CleanupOutcome | None = None
    """The cleanup's latest outcome.

    It is None before the first attempt, and if it was not recorded.
    """
    outcome_detail: str = ""
    """A human-readable description of `outcome`."""
    last_holder: str = ""
    """The holder of the resource's last lease, or "" if unknown."""
    fencing_token: int = 0
    """In the state CLEANED: the token of the claim that finished the cleanup, or 0 if an operator ended it."""
    cleaned_ms: int = 0
    """The cluster time at which the cleanup finished, or 0 if it has not."""
    cleaned_wall_ms: int = 0
    """`cleaned_ms` in milliseconds since 1970, or 0 if unknown."""
    new_target: str = ""
    """For a failed cleanup: the target that its parameters resolve to now, if that differs from `target`.

    This happens, for example, after a root folder was moved. See `Cleanups.retry`.
    """
    steps: tuple[CleanupStep, ...] = ()
    """All of the resource's cleanups in order, if it has several.

    The other fields, such as `target`, then describe the cleanup that is currently being worked on.
    """
    step_outcomes: tuple[CleanupOutcome, ...] = ()
    """The outcome of each cleanup in `steps` that has finished, or was skipped because its target is permanent."""
    trash_until_wall_ms: int = 0
    """The time until which the cleaned `target` stays in the handler's trash, or 0 if it was not moved to a trash."""
    blocked_advice: tuple[str, ...] = ()
    """The `garbagetruck` commands that would unblock the cleanup, such as "resource forget"."""
    expected_end: ExpectedEnd | None = None
    """When the cleanup is expected to start.

    It is None for a finished cleanup.
    """
    labels: Mapping[str, str] = field(default_factory=dict)
    in_doubt: bool = False
    """True if the resource may have been made permanent, and a restore from a backup may have lost that fact.

    The resource is then not cleaned until an operator decides.
    """
    locked: bool = False
    """True if a running program had locked the target at the handler's last check."""
    erasure: str = ""
    """Who has marked the resource for erasure and why, in a phrase for people. Empty if it is not being erased."""
    erasure_id: int = 0
    """In the state CLEANED: the id of the erasure that this cleanup has completed, or 0 after any other deletion."""


class Verdict(StrEnum):
    """An operator's decision about a cleanup. See `Cleanups.settle`."""

    RETRY = "retry"
    """Retry the cleanup, and reset its count of attempts."""
    DONE = "done"
    """Mark the cleanup as finished, because the target was removed by hand."""
    ABANDONED = "abandoned"
    """Give up the cleanup. The target is not deleted, and the cluster forgets the resource."""
    NOW = "now"
    """End the grace, so that the cleanup can start now. Holds, pauses, brakes and circuit breakers still apply."""
