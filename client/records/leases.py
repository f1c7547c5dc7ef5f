"""The records of leases, sessions, resources and cleanups. No record contains a type of protobuf or gRPC.

- `…_ms` is a moment or duration in milliseconds of *cluster time* (see header.proto), which is unrelated to any wall
  clock. 0 means that it has not happened.
- `…_wall_ms` is the same moment by the leader's wall clock, in milliseconds since 1970, for display. 0 means unknown.
- Enumerations use the API's names in lower case.
"""

import datetime as dt
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Literal, final

from typing_extensions import override

NOTHING: Mapping[str, str] = MappingProxyType({})


@final
@dataclass(frozen=True, slots=True, init=False)
class Cleanup:
    """How to clean a resource once it has no lease: a configured handler, and its parameters."""

    handler: str
    parameters: Mapping[str, str]

    def __init__(self, handler: str, /, **parameters: str | os.PathLike[str]) -> None:
        texts = {key: os.fspath(each) if hasattr(each, "__fspath__") else each for key, each in parameters.items()}
        object.__setattr__(self, "handler", handler)
        object.__setattr__(self, "parameters", MappingProxyType(texts))

    @override
    def __hash__(self) -> int:
        return hash((self.handler, frozenset(self.parameters.items())))

    @override
    def __repr__(self) -> str:
        return f"Cleanup({self.handler!r}{''.join(f', {key}={each!r}' for key, each in self.parameters.items())})"


OneCleanup = Cleanup | str | Mapping[str, Any]
"""Also as on the command line: `"file:path=uploads/42"`, or `{"handler": "file", "path": "uploads/42"}`."""
CleanupArgument = OneCleanup | Sequence[OneCleanup] | None
"""One cleanup, or up to eight that run in this order."""
Duration = float | str | dt.timedelta
"""Seconds, a text such as `"1h30m"`, or a `timedelta`."""


@dataclass(frozen=True, slots=True)
class CleanupStep:
    """One of several cleanups of a resource."""

    cleanup: Cleanup
    target: str
    done: bool
    trash_until_wall_ms: int = 0
    """As in `Resource`."""


class LeaseState(StrEnum):
    """Whether a lease is active, or how it ended."""

    ACTIVE = "active"
    EXPIRED = "expired"
    RELEASED = "released"
    UNKNOWN = "unknown"
    """A value that this version of the client does not know. The other enumerations have it, too."""


class SessionState(StrEnum):
    """Whether a session is active, or how it ended."""

    ACTIVE = "active"
    EXPIRED = "expired"
    CLOSED = "closed"
    UNKNOWN = "unknown"


class ResourceState(StrEnum):
    """A resource's stage between its first lease and its cleanup."""

    LIVE = "live"
    ORPHANED = "orphaned"
    DUE = "due"
    CLAIMED = "claimed"
    CLEANED = "cleaned"
    DEAD_LETTER = "dead_letter"
    UNKNOWN = "unknown"


class CleanupOutcome(StrEnum):
    """How a cleanup ended, or what its handler said last while it is not over."""

    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    """Nothing was there: it was removed before, or the cleanup names the wrong place."""
    SETTLED = "settled"
    """An operator said that it is gone."""
    GOES_ON = "goes_on"
    """A part was deleted, and the next attempt deletes more."""
    ACCEPTED = "accepted"
    """A service accepted the request, and has not carried it out yet."""
    NOT_YET = "not_yet"
    FAILED = "failed"
    KEPT = "kept"
    """Its target is kept, so nothing was deleted. Only in `step_outcomes`."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseRequest:
    """One lease of `acquire_many`. Durations in seconds; meaning and bounds as in `Truck.acquire`."""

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
    """Lets this item be repeated by itself, or in another batch. Needs feature level 7."""
    unkeep: bool | Literal["all"] = False
    generation: int = 0
    lost_generation: int = 0
    """After a restore: the `Lease.generation` of the lease that the cluster has lost."""
    ticket: str = field(default="", repr=False)
    """A ticket for this resource, which stands in for the grant's `resources`."""
    root: tuple[str, str, str] | None = field(default=None, repr=False)
    """For the first acquire of a temporary thing: the path, id and machine of the root in which it will be made."""
    drawn: bool = field(default=False, repr=False)
    """For the same acquire: its name was drawn just now, so a restore cannot have lost a lease on it."""


@dataclass(frozen=True, slots=True)
class LeaseSummary:
    """A lease as a listing of its resource shows it."""

    id: str
    namespace: str
    resource: str
    holder: str
    fencing_token: int
    ttl_ms: int
    remaining_ms: int
    session_id: str
    state: LeaseState
    end_reason: str
    ended_ms: int
    labels: Mapping[str, str]
    created_ms: int = 0
    """When it was acquired; 0: not remembered."""
    renewed_ms: int = 0
    """When it, or its session, was last renewed; 0 when ended."""
    created_wall_ms: int = 0
    """Only `resources.explain` fills in this and `ended_wall_ms`."""
    ended_wall_ms: int = 0
    similar_resource: str = ""
    """Only from an acquire that created its resource: another resource with nearly the same name, which this lease
    does not protect."""
    kept: bool = False
    """Only from an acquire, like the next two: the resource or one of its targets was kept, and will not be cleaned."""
    contains_kept: bool = False
    """A target contains something that was kept, so the resource will not be cleaned."""
    generation: int = 0
    """The generation of its resource; 0 from a cluster that does not report it."""
    kind: str = ""
    """Either "heartbeat", "timer" or "ticket". Empty for some leases that ended before version 0.5."""


@dataclass(frozen=True, slots=True)
class SessionRecord:
    """A session as the cluster sees it; `Session` is the one that this process keeps alive."""

    id: str
    namespace: str
    holder: str
    ttl_ms: int
    remaining_ms: int
    lease_count: int
    state: SessionState
    end_reason: str
    ended_ms: int


@dataclass(frozen=True, slots=True)
class Holder:
    """A holder that has active leases."""

    name: str
    leases: int
    silent_ms: int
    """The time since it last acquired or renewed, judged by a sample of its leases."""
    remaining_ms: int
    """The time until the first of those leases expires."""


@dataclass(frozen=True, slots=True)
class Hold:
    """An operator's "do not clean this"."""

    id: str
    reason: str
    actor: str
    created_ms: int
    until_ms: int = 0
    """When it ends by itself; 0: it stays until it is removed."""
    until_wall_ms: int = 0


@dataclass(frozen=True, slots=True)
class ExpectedEnd:
    """When a resource's cleanup starts if nobody touches the resource again, and why."""

    kind: str
    """What ends last: "timer", "ticket", "hold", "grace" and so on. With "lease" it is being renewed, so the time will
    move. With "due" it waits only for its turn. Without a time, it is the obstacle that does not end by itself."""
    description: str
    at_ms: int
    """In cluster time. 0: not by itself."""
    at_wall_ms: int
    in_ms: int | None
    """How long until then; 0 once it is reached. None: not by itself."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A cleanup that may be running."""

    token: int
    deadline_ms: int
    attempt: int
    executor: str


@dataclass(frozen=True, slots=True)
class Resource:
    """An external thing that the cluster tracks."""

    namespace: str
    name: str
    generation: int
    state: ResourceState
    cleanup: Cleanup | None
    target: str
    fencing_token: int
    grace_ms: int
    labels: Mapping[str, str]
    leases: tuple[LeaseSummary, ...]
    """Empty in listings, which have only `lease_count`."""
    lease_count: int
    holds: tuple[Hold, ...]
    created_ms: int
    orphaned_ms: int
    due_ms: int
    cleaned_ms: int
    attempts: int
    last_error: str
    revision: int
    claim: Claim | None
    created_wall_ms: int = 0
    orphaned_wall_ms: int = 0
    due_wall_ms: int = 0
    cleaned_wall_ms: int = 0
    kept_by: str = ""
    """The holder that made it permanent while others held it, so that it is never cleaned. Empty: none."""
    outcome: CleanupOutcome | None = None
    """None: its cleanup was not tried yet, or ended before the cluster recorded outcomes."""
    outcome_detail: str = ""
    """The same in a sentence."""
    steps: tuple[CleanupStep, ...] = ()
    """All cleanups in order, if there are several. The other fields describe the one whose turn it is."""
    step_outcomes: tuple[CleanupOutcome, ...] = ()
    """How the `steps` that are done or kept ended, in their order."""
    trash_until_wall_ms: int = 0
    """Until when its target is in the handler's trash; of several, the latest. 0: nothing went into a trash."""
    expected_end: ExpectedEnd | None = None
    """None once it is cleaned, and from a node before version 0.4."""
    in_doubt: bool = False
    """A restore may have lost its keep, so it is not cleaned until an operator says so."""


@dataclass(frozen=True, slots=True)
class PendingCleanup:
    """What is, or is waiting, to be done with an orphan; in the state CLEANED, what was done."""

    namespace: str
    resource: str
    generation: int
    state: ResourceState
    cleanup: Cleanup
    target: str
    orphaned_ms: int
    due_ms: int
    attempts: int
    last_error: str
    claim: Claim | None
    blocked_by: str
    """As `Obstacle.kind`. Empty: nothing but its turn."""
    blocked_because: str
    """The same in a sentence."""
    revision: int
    due_in_ms: int
    orphaned_wall_ms: int = 0
    due_wall_ms: int = 0
    outcome: CleanupOutcome | None = None
    """As in `Resource`, and so is `outcome_detail`."""
    outcome_detail: str = ""
    last_holder: str = ""
    fencing_token: int = 0
    """Of what is cleaned: the token of the claim that ended it; 0 when an operator did."""
    cleaned_ms: int = 0
    cleaned_wall_ms: int = 0
    new_target: str = ""
    """Of a cleanup that failed: where its parameters lead now, if that is not `target`. See `Cleanups.retry`."""
    steps: tuple[CleanupStep, ...] = ()
    """All cleanups in order, if there are several. The other fields describe the one whose turn it is."""
    step_outcomes: tuple[CleanupOutcome, ...] = ()
    """As in `Resource`."""
    trash_until_wall_ms: int = 0
    """Of what is cleaned: until when `target` is in the handler's trash. 0: it went into none."""
    blocked_advice: tuple[str, ...] = ()
    expected_end: ExpectedEnd | None = None
    """As in `Resource`."""
    labels: Mapping[str, str] = field(default_factory=dict)
    in_doubt: bool = False
    """As in `Resource`."""
    locked: bool = False
    """A running program had locked it when its handler last looked. Always False from a node before version 0.7."""


class Verdict(StrEnum):
    """An operator's decision on a cleanup."""

    RETRY = "retry"
    """Try again, with the attempts reset."""
    DONE = "done"
    """The target was removed by hand."""
    ABANDONED = "abandoned"
    """The target stays, and will never be cleaned."""
    NOW = "now"
    """End the grace of an orphan. Holds, pauses, brakes and circuit breakers still count."""
