"""The history of a chaos run: the only data that passes from the code that drives a cluster to the checkers.

Records are only appended. A record describes what was observed, and leaves the interpretation to the checkers. All
times are in nanoseconds, on one clock that all observers share and that no fault affects.
"""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path

from garbagetruck.base.units import NS_PER_MS

NEVER_NS = 1 << 62
"""A time that is later than every real timestamp."""


class Verb(StrEnum):
    """The kind of request that a client sent to the cluster."""

    ACQUIRE = "acquire"
    RENEW = "renew"
    RELEASE = "release"
    KEEP = "keep"
    """A release that also makes the resource permanent."""
    READ = "read"
    """A linearizable read of a lease."""
    LOOK = "look"
    """A linearizable read of a resource and all its leases."""
    OPEN_SESSION = "open_session"
    RENEW_SESSION = "renew_session"
    CLOSE_SESSION = "close_session"


class Outcome(StrEnum):
    """The result of a request, as far as the client can know it."""

    OK = "ok"
    REFUSED = "refused"
    """The cluster rejected the request, or a read found that its lease had ended. `Attempt.reason` says why."""
    NOT_APPLIED = "not_applied"
    """The call was not applied, and never will be."""
    UNKNOWN = "unknown"
    """The request may have been applied already, may be applied later, or may never be applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One request to one node, and its result.

    A call that is retried is recorded as several attempts with the same `request_id`.
    """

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
    """The remaining lifetime of the lease or session, according to the response."""
    term: int = 0
    """The Raft term of the node that responded."""
    seen: tuple[str, ...] = ()
    """For a `Verb.LOOK` read, the ids of the requests that created the resource's leases."""

    @property
    def ok(self) -> bool:
        return self.outcome is Outcome.OK


@dataclass(frozen=True, slots=True, kw_only=True)
class Written:
    """A record that a client created an object while it held a lease on that object."""

    client: str
    key: str
    object_id: str
    lease_id: str
    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Gone:
    """A record that an object disappeared between two scans of its folder.

    Clients never remove objects, so a cleanup must have deleted this one.
    """

    key: str
    object_id: str
    present_ns: int
    """The last time at which the object was known to exist."""
    absent_ns: int
    """The first time at which the object was known to be deleted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Left:
    """A record that an object still existed at the end of the run."""

    key: str
    object_id: str
    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Cleaned:
    """A record that the cluster announced a finished cleanup. Only the worker scenarios record this."""

    key: str
    token: int
    """The fencing token of the cleanup's claim."""
    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusSample:
    """A node's report of its own status."""

    node: str
    asked_ns: int
    at_ns: int
    """The time at which the node's response arrived."""
    term: int
    role: str
    applied_index: int
    digest: str
    clock_ms: int
    """The node's cluster time, read at some moment between `asked_ns` and `at_ns`."""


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
    """A record of one fault, from just before its injection until it was healed and any wait for recovery had ended."""

    fault: str
    began_ns: int
    healed_ns: int
    recovered_ns: int
    proof: str
    """A description of the fault's observed effect, or an empty string if no effect was observed."""
    cut_off: tuple[str, ...] = ()
    """The nodes that kept running, but could not reach a majority between `began_ns` and `healed_ns`."""


STANDSTILL_MS_MIN = 300
"""The shortest freeze of the test process that is recorded: three Raft heartbeats. Shorter freezes are harmless."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Standstill:
    """A period in which the process that drives the run was stalled, perhaps along with the whole machine.

    No observer or client ran during this period.
    """

    began_ns: int
    ended_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of a check that was made during the run.

    The checkers make their own checks afterwards, on the run's history.
    """

    what: str
    holds: bool
    at_ns: int
    stalled_ms: int = 0
    """For a check of timing, the longest time for which the test machine froze during it. For other checks, 0.

    If such a check fails after a freeze, the freeze could be the cause. The run is then undecided instead of failed.
    """


Record = Attempt | Written | Gone | Left | Cleaned | StatusSample | UsageSample | Disturbance | Standstill | Finding
KINDS: dict[type, str] = {StatusSample: "sight", UsageSample: "burden"}
"""The `kind` that history.jsonl shows for these record classes. Other records use their class name in lower case."""


@dataclass(slots=True)
class History:
    """The records of one run, in the order in which they were made."""

    records: list[Record] = field(default_factory=list)
    foreign: set[str] = field(default_factory=set)
    """The keys of objects that were never leased, and so must never be deleted."""
    grace_ms: int = 0
    """How long the cluster waits before it deletes an orphan."""
    grows: bool = False
    """True if the scenario fills the nodes on purpose, so that their memory and disk usage may grow."""
    figures: dict[str, int] = field(default_factory=dict)
    """The measurements that the scenario adds to the report, by name."""
    stall_check_due_ns: int | None = None
    """When the task that detects freezes of the test process should next wake up, or None if it has not started."""

    def longest_process_stall_ms(self, since_ns: int, now_ns: int) -> int:
        """Return the length of the longest freeze of the test process that ended after `since_ns`, or 0 if none.

        This includes a freeze that has only just ended, and is not recorded yet.
        """
        spans_ns = [each.ended_ns - each.began_ns for each in self.records_of(Standstill) if each.ended_ns > since_ns]
        unrecorded_ns = 0 if self.stall_check_due_ns is None else now_ns - self.stall_check_due_ns
        longest_ms = max([*spans_ns, unrecorded_ns]) // NS_PER_MS
        return longest_ms if longest_ms >= STANDSTILL_MS_MIN else 0

    def add(self, record: Record) -> None:
        self.records.append(record)

    def records_of[RecordT: Record](self, kind: type[RecordT]) -> Iterator[RecordT]:
        """Return the records of one kind."""
        return (record for record in self.records if isinstance(record, kind))

    def write(self, path: Path) -> None:
        """Write the records to a file as JSON Lines. Each line has a `kind` field with the type of its record."""
        with path.open("w", encoding="utf-8") as stream:
            for record in self.records:
                line = {"kind": KINDS.get(type(record), type(record).__name__.lower()), **asdict(record)}
                stream.write(json.dumps(line, ensure_ascii=False) + "\n")
