"""Checks the lines of an import, sends them in batches, and counts what became of each.

- All lines are checked first, here and then by a node. If one is bad, nothing is sent without --skip-bad.
- A resource that has its trial lease is left alone, so an import can be repeated. Any other gets one, also an orphan
  and what others lease; otherwise it could be cleaned right after a successful import.
- The request id is derived from the lines, so a call repeated within a minute has one effect. A resource that was
  forgotten in between is acquired again.
- Each line succeeds or is refused by itself, and the report gives the reasons.
"""

import asyncio
import hashlib
import json
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from garbagetruck.base.batching import batched
from garbagetruck.base.kinds import LeaseKind, after_renewal
from garbagetruck.base.plurals import counted
from garbagetruck.base.targets import common_prefix
from garbagetruck.cli.arguments.cleanups import cleanups_in
from garbagetruck.cli.arguments.host_root import Hosting
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, together
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.importing.lines import BadLine, ImportLine
from garbagetruck.cli.output.advice import TO_ERASE
from garbagetruck.cli.output.render import Fields, Progress, note
from garbagetruck.client import Lease, LeaseRequest, LeaseState, LeaseSummary, Listing, Resource, ResourceState, Truck
from garbagetruck.client.calls import leases
from garbagetruck.client.errors import (
    FeatureNotBuilt,
    GarbageTruckError,
    InvalidArgument,
    PermissionDenied,
    Refused,
    ResourceNotFound,
    Unauthenticated,
)

DOT_FOLDER = re.compile(r"(^|/)(\./)+")
T = TypeVar("T")
Trials = dict[int, int]
"""The longest TTL among a resource's trial leases, by the fingerprint of its name and cleanups."""

DENIED = (PermissionDenied, Unauthenticated)
BATCH_LINES_MAX = 1_000
BATCHES_AT_ONCE_MAX = 2
"""The next batch is prepared while the cluster applies one."""
LINES_PER_PAGE = 100
"""One page of a list costs about as much as looking up this many resources."""
READS_AT_ONCE_MAX = 64
"""Resources that are looked up at the same time, before their batch is sent."""
REFUSALS_SHOWN_MAX = 1_000
"""The report only counts further refusals."""


@dataclass
class ImportReport:
    """The outcome of the lines."""

    lines: int = 0
    """Those that are not empty, from the first one asked for."""
    imported: int = 0
    already_there: int = 0
    refused: int = 0
    bad: int = 0
    kept: int = 0
    """Imported, but kept before. `contains_kept` and `similar` count the other remarks of an acquire."""
    contains_kept: int = 0
    similar: int = 0
    next_line: int | None = None
    """Where to resume an interrupted import."""
    refusals: list[Fields] = field(default_factory=list)
    refusals_left_out: int = 0
    remarks: dict[str, str] = field(default_factory=dict)
    """The first example of each, by the name of its count. Only for people."""
    causes: dict[str, int] = field(default_factory=dict)
    """How many lines were refused with each of the messages in `refusals`. Only for people."""
    describe: Callable[[GarbageTruckError], str] = str

    def count(self, line: ImportLine, outcome: Lease | GarbageTruckError | None) -> None:
        if isinstance(outcome, GarbageTruckError):
            self.refused += 1
            self.refuse(line.line, line.resource, outcome.reason, self.describe(outcome))
        elif outcome is None:
            self.already_there += 1
        else:
            self.imported += 1
            self._count_remarks(outcome)

    def _count_remarks(self, lease: Lease) -> None:
        if lease.kept:
            self.kept += 1
            self.remarks.setdefault("kept", f"{leases.kept_note(lease)}. {TO_ERASE}")
        if lease.contains_kept:
            self.contains_kept += 1
            self.remarks.setdefault("contains_kept", f"{leases.contains_kept_warning(lease)}. {TO_ERASE}")
        if lease.similar_resource:
            self.similar += 1
            self.remarks.setdefault("similar", leases.similar_name_warning(lease))

    def refuse(self, line: int, resource: str | None, reason: str, message: str) -> None:
        if len(self.refusals) < REFUSALS_SHOWN_MAX:
            self.refusals.append({"line": line, "resource": resource, "reason": reason, "message": message})
            self.causes.setdefault(message, 0)
        else:
            self.refusals_left_out += 1
        if message in self.causes:
            self.causes[message] += 1


@dataclass(slots=True)
class Importer:
    """One import. Call `check`, then `check_with_node` if bad lines are to stop it, and then `send`."""

    read: Callable[[], Iterator[ImportLine | BadLine]]
    """Each call begins at the first line."""
    hosting: Hosting
    from_line: int
    holder: str
    report: ImportReport
    _prefix: str | None = None
    """What all names begin with."""
    _unfinished: set[int] = field(default_factory=set)
    """The first line of each batch that was begun, and is not counted yet."""

    @property
    def next_line(self) -> int:
        """Where to go on after a failure."""
        return min(self._unfinished, default=self.from_line)

    def check(self) -> None:
        """Count the lines, and report the bad ones. Raises `UsageError`."""
        last = dotted = 0
        example = ""
        for each in self._lines():
            last = each.line
            if each.line < self.from_line:
                continue
            self.report.lines += 1
            if isinstance(each, BadLine):
                self.report.bad += 1
                self.report.refuse(each.line, None, "BAD_LINE", each.problem)
                continue
            if DOT_FOLDER.search(each.resource):
                dotted = dotted + 1
                example = example or each.resource
            if self._prefix is None or not each.resource.startswith(self._prefix):
                self._prefix = common_prefix([self._prefix or each.resource, each.resource])
        if last < self.from_line != 1:
            problem = f"is {self.from_line}, and the last non-empty line is {last}; nothing was sent"
            raise UsageError(problem, flag="--from-line")
        if dotted:
            plain = DOT_FOLDER.sub(r"\1", example)
            note(
                f"Warning: {counted(dotted, 'name')} with './', such as {example!r}. A lease on "
                f"{plain!r} does not protect that resource; use the names that your services use"
            )
        if not self.report.lines:
            note("Warning: the input names no resource")

    async def check_with_node(self, truck: Truck) -> None:
        """Report the lines that a node would refuse in any state, as for their handler, path, labels or TTL.

        A line that is not permitted is sent all the same, since its refusal is a sign of life (I12).
        """
        progress = Progress()

        async def check(batch: list[ImportLine]) -> None:
            errors = await truck.check_acquires([_request_of(each, self.holder) for each in batch])
            for line, error in zip(batch, errors, strict=True):
                if error is not None and not isinstance(error, DENIED):
                    self.report.count(line, error)
            progress.note(f"checked up to line {batch[-1].line:,}")

        try:
            with suppress(*DENIED):
                await self._in_batches(check)
        except FeatureNotBuilt:
            note("Warning: the node is older than 0.3, so it checks each line only when it imports it")

    async def send(self, truck: Truck) -> None:
        """Import the good lines."""
        holder = self.holder
        report = self.report
        progress = Progress()
        with suppress(*DENIED):
            holder = holder or await truck.default_holder()
        leased = await _list_trials(truck, holder, self._prefix or "", report.lines)
        denials: list[GarbageTruckError] = []

        async def send_batch(batch: list[ImportLine]) -> None:
            self._unfinished.add(batch[0].line)
            try:
                await import_batch(truck, batch, holder, report, leased)
            except DENIED as error:  # every batch is sent, since its refusal is a sign of life (I12)
                denials.append(error)
                return
            self._unfinished.remove(batch[0].line)
            progress.note(f"{report.imported + report.already_there + report.refused:,} of {report.lines:,} lines")

        await self._in_batches(send_batch)
        if denials:
            raise denials[0]

    async def _in_batches(self, take: Callable[[list[ImportLine]], Awaitable[None]]) -> None:
        wanted = (each for each in self._lines() if isinstance(each, ImportLine) and each.line >= self.from_line)

        async def take_in_turn() -> None:
            for batch in batched(wanted, BATCH_LINES_MAX):
                await take(batch)

        await together(take_in_turn() for _ in range(BATCHES_AT_ONCE_MAX))

    def _lines(self) -> Iterator[ImportLine | BadLine]:
        for each in self.read():
            if isinstance(each, BadLine) or not self.hosting.host:
                yield each
                continue
            try:
                yield each._replace(cleanups=tuple(self.hosting.completed(each.cleanups)))
            except UsageError as error:
                yield BadLine(each.line, str(error))


async def _list_trials(truck: Truck, holder: str, prefix: str, lines: int) -> Trials | None:
    """The holder's trial leases under a prefix. None if it is cheaper to look each line up."""
    ttls_ms: dict[int, int] = {}
    trials: Trials = {}

    def take_lease(lease: Lease) -> None:
        name = hash(lease.resource)
        ttls_ms[name] = max(ttls_ms.get(name, 0), _trial_ms(lease.record, holder))

    def take_resource(known: Resource) -> None:
        trials[_fingerprint(known)] = ttls_ms.get(hash(known.name), 0)

    own = truck.list_leases(holder=holder, page_size=PAGE_ITEMS_MAX)
    live = truck.resources.list(states=[ResourceState.LIVE], name_prefix=prefix, page_size=PAGE_ITEMS_MAX)
    pages_max = lines // LINES_PER_PAGE
    with suppress(*DENIED, InvalidArgument):  # each line is then judged by itself
        if await _read_all(own, take_lease, pages_max) and (
            not ttls_ms or await _read_all(live, take_resource, pages_max)
        ):
            return trials
    return None


async def _read_all(listing: Listing[T], take: Callable[[T], None], pages_max: int) -> bool:
    """False: the list has more pages."""
    token = ""
    for _ in range(pages_max):
        page = await listing.page(token)
        for each in page.items:
            take(each)
        if not (token := page.next_page_token):
            return True
    return False


async def _look_up_trials(truck: Truck, holder: str, batch: list[ImportLine]) -> Trials:
    gate = asyncio.Semaphore(READS_AT_ONCE_MAX)
    trials: Trials = {}

    async def look(each: ImportLine) -> None:
        async with gate:
            with suppress(ResourceNotFound, *DENIED, InvalidArgument):  # the acquire reports all but the first
                known = await truck.resources.get(each.resource)
                trials[_fingerprint(known)] = max((_trial_ms(lease, holder) for lease in known.leases), default=0)

    await together(map(look, batch))
    return trials


def _trial_ms(lease: LeaseSummary, holder: str) -> int:
    """The TTL of a lease that an import by this holder may have taken; else 0. A renewal can change its kind."""
    may_be_trial = lease.kind in {LeaseKind.TIMER, after_renewal(lease.ttl_ms)} and not lease.session_id
    return lease.ttl_ms if lease.holder == holder and may_be_trial else 0


def _fingerprint(known: Resource) -> int:
    return hash((known.name, *cleanups_in(known)))


def request_id_of(wanted: list[ImportLine], holder: str) -> str:
    """A request id for these lines: the same whenever the same is asked for."""
    asked = [
        [
            each.resource,
            [(cleanup.handler, sorted(cleanup.parameters.items())) for cleanup in each.cleanups],
            each.ttl_ms,
            each.grace_ms,
            sorted(each.labels.items()),
        ]
        for each in wanted
    ]
    return "import-" + hashlib.blake2b(json.dumps([holder, asked]).encode(), digest_size=20).hexdigest()


def _request_of(line: ImportLine, holder: str) -> LeaseRequest:
    return LeaseRequest(
        resource=line.resource,
        holder=holder,
        ttl=line.ttl_ms / 1_000,
        cleanup=line.cleanups,
        grace=None if line.grace_ms is None else line.grace_ms / 1_000,
        labels=line.labels,
    )


async def import_batch(
    truck: Truck, batch: list[ImportLine], holder: str, report: ImportReport, leased: Trials | None = None
) -> None:
    """Count each line as imported, already there or refused. If a call fails, none of the batch is counted.

    A line is already there if its resource has the same cleanups, and a lease of `holder` with at least the line's TTL.
    Otherwise the cluster decides.
    """
    if leased is None:
        leased = await _look_up_trials(truck, holder, batch)
    missing = [each for each in batch if leased.get(hash((each.resource, *each.cleanups)), 0) < max(1, each.ttl_ms)]
    requests = [_request_of(each, holder) for each in missing]
    answers = await truck.acquire_many(requests, request_id=request_id_of(missing, holder)) if missing else []
    # An ended lease is the stored answer to an earlier import, so the resource needs a new one.
    old = [
        at for at, answer in enumerate(answers) if isinstance(answer, Lease) and answer.state is not LeaseState.ACTIVE
    ]
    if old:
        for at, answer in zip(old, await truck.acquire_many([requests[at] for at in old]), strict=True):
            answers[at] = answer
    outcomes = {each.line: answer for each, answer in zip(missing, answers, strict=True)}
    for each in batch:
        if isinstance(outcomes.get(each.line), GarbageTruckError):
            continue
        for hold_id, reason in each.holds:
            try:
                await truck.resources.hold(each.resource, hold_id=hold_id, reason=reason)
            except Refused as error:
                problem = f"it is leased, but its hold is missing: {error.message}"
                outcomes[each.line] = Refused(problem, reason=error.reason)
    for each in batch:
        report.count(each, outcomes.get(each.line))
