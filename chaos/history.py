"""The history of a run: the one format between the code that drives a cluster and the code that judges it.

Records are only appended. They say what was observed, never what it means. Times are nanoseconds of one clock that all
observers share and no fault touches.
"""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import TypeVar

from garbagetruck.base.units import NS_PER_MS

NEVER_NS = 1 << 62


class Verb(StrEnum):
    """What was asked of the cluster."""

    ACQUIRE = "acquire"
    RENEW = "renew"
    RELEASE = "release"
    KEEP = "keep"
    """A release that keeps the resource."""
    READ = "read"
    """A linearizable read of a lease."""
    LOOK = "look"
    """A linearizable read of a resource and all its leases."""
    OPEN_SESSION = "open_session"
    RENEW_SESSION = "renew_session"
    CLOSE_SESSION = "close_session"


class Outcome(StrEnum):
    """What a caller knows afterwards."""

    OK = "ok"
    REFUSED = "refused"
    """The cluster decided against it: nothing was changed, and `reason` says why."""
    NOT_APPLIED = "not_applied"
    """The call was not applied, and never will be."""
    UNKNOWN = "unknown"
    """It may have been applied, or may still be."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One message to one node, and what came back. A call that is repeated is several, under one `request_id`."""

    client: str
    verb: Verb
    node: str
    sent_ns: int
    ended_ns: int
    outcome: Outcome
    reason: str = ""
    """The API's reason for a failure, or "ended" for a read of a lease that has ended."""
    request_id: str = ""
    key: str = ""
    lease_id: str = ""
    session_id: str = ""
    token: int = 0
    ttl_ms: int = 0
    remaining_ms: int = 0
    """Of the lease or session, as answered."""
    term: int = 0
    """The term of the answering node."""
    seen: tuple[str, ...] = ()
    """For `LOOK`: the requests that created the resource's leases."""

    @property
    def ok(self) -> bool:
        return self.outcome is Outcome.OK


@dataclass(frozen=True, slots=True, kw_only=True)
class Written:
    """A client made an object, under a lease that it relied on."""

    client: str
    key: str
    object_id: str
    lease_id: str
    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Gone:
    """An object disappeared between two scans. Clients never remove objects."""

    key: str
    object_id: str
    present_ns: int
    """A moment at which it was certainly there."""
    absent_ns: int
    """A moment at which it certainly was not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Left:
    """An object that was there at the very end."""

    key: str
    object_id: str
    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Cleaned:
    """The cluster announced that a cleanup is done. Only the scenarios of workers record this."""

    key: str
    token: int
    """That of its claim."""
    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusSample:
    """A node's report of its own status."""

    node: str
    asked_ns: int
    at_ns: int
    """When it had answered."""
    term: int
    role: str
    applied_index: int
    digest: str
    clock_ms: int
    """The node's cluster time, at some moment between question and answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UsageSample:
    """The resource usage of a node's process."""

    node: str
    pid: int
    at_ns: int
    resident_bytes: int
    descriptors: int
    threads: int
    journal_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Disturbance:
    """A fault, from just before it was injected until the cluster had recovered from it."""

    fault: str
    began_ns: int
    healed_ns: int
    recovered_ns: int
    proof: str
    """The observed effect; empty if there was none."""
    cut_off: tuple[str, ...] = ()
    """Nodes that could reach no majority between `began_ns` and `healed_ns`, and ran on."""


STANDSTILL_MS_MIN = 300
"""Three heartbeats. Shorter stalls are harmless."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Standstill:
    """The driving process was stalled, perhaps with the whole machine. Its observers and clients did nothing."""

    began_ns: int
    ended_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of a scenario's own check."""

    what: str
    holds: bool
    at_ns: int
    stalled_ms: int = 0
    """The longest standstill in the checked time, if a stall breaks this check too. A failure is then undecided."""


Record = Attempt | Written | Gone | Left | Cleaned | StatusSample | UsageSample | Disturbance | Standstill | Finding
KINDS: dict[type, str] = {StatusSample: "sight", UsageSample: "burden"}
"""The kinds in history.jsonl that are not named after their class."""
RecordT = TypeVar("RecordT", bound=Record)


@dataclass(slots=True)
class History:
    """The records of one run, in the order in which they were made."""

    records: list[Record] = field(default_factory=list)
    foreign: set[str] = field(default_factory=set)
    """Keys of objects that no lease ever named."""
    grace_ms: int = 0
    """How long the cluster leaves an orphan alone."""
    grows: bool = False
    """The scenario fills the nodes on purpose."""
    figures: dict[str, int] = field(default_factory=dict)
    """The scenario's own measurements."""
    turn_due_ns: int | None = None
    """When the observer of standstills should wake next."""

    def longest_standstill_ms(self, since_ns: int, now_ns: int) -> int:
        """Of those that ended after `since_ns`, or 0. It includes one that its observer has yet to record."""
        spans_ns = [each.ended_ns - each.began_ns for each in self.of(Standstill) if each.ended_ns > since_ns]
        longest_ms = max([*spans_ns, 0 if self.turn_due_ns is None else now_ns - self.turn_due_ns]) // NS_PER_MS
        return longest_ms if longest_ms >= STANDSTILL_MS_MIN else 0

    def add(self, record: Record) -> None:
        self.records.append(record)

    def of(self, kind: type[RecordT]) -> Iterator[RecordT]:
        """Return the records of one kind."""
        return (record for record in self.records if isinstance(record, kind))

    def write(self, path: Path) -> None:
        """One JSON object a line, each with its kind."""
        with path.open("w", encoding="utf-8") as stream:
            for record in self.records:
                line = {"kind": KINDS.get(type(record), type(record).__name__.lower()), **asdict(record)}
                stream.write(json.dumps(line, ensure_ascii=False) + "\n")
