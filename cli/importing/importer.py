"""Validates the lines of an import, sends them to the cluster in batches, and counts the outcomes.

A *trial lease* is the timer lease that an import takes on each resource. Nothing is cleaned before it expires.

- All lines are validated first, locally and then by a node. If one is bad, nothing is sent. With --skip-bad, only the
  local check runs first, and the valid lines are sent.
- A resource that already has its trial lease is skipped, so an import can be repeated. Every other resource gets one,
  even an orphan or a resource that others hold. Otherwise it could be cleaned right after a successful import.
- The request id is derived from the lines, so a call that is repeated within a minute takes effect only once. A
  resource that was forgotten in between is acquired again.
- Each line succeeds or is refused independently, and the report gives the reasons.
"""

import asyncio
import hashlib
import json
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched

from garbagetruck.base.kinds import LeaseKind, kind_after_renewal
from garbagetruck.base.plurals import counted
from garbagetruck.base.targets import common_prefix
from garbagetruck.cli.arguments.cleanups import get_record_cleanups
from garbagetruck.cli.arguments.host_root import Hosting
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, run_concurrently
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.importing.lines import BadLine, ImportLine
from garbagetruck.cli.output.advice import TO_ERASE
from garbagetruck.cli.output.render import Fields, Progress, print_note
from garbagetruck.client import Lease, LeaseRequest, LeaseState, LeaseSummary, Listing, Resource, ResourceState, Truck
from garbagetruck.client.calls import leases
from garbagetruck.client.errors import (
    GarbageTruckError,
    InvalidArgument,
    PermissionDenied,
    Refused,
    ResourceNotFound,
    Unauthenticated,
)

DOT_FOLDER = re.compile(r"(^|/)(\./)+")
Trials = dict[int, int]
"""The leases that earlier imports took, so that their lines can be skipped.

The key is the hash of a resource's name and cleanups. The value is the longest TTL of its leases, in milliseconds.
"""

DENIED = (PermissionDenied, Unauthenticated)
BATCH_LINES_MAX = 1_000
CONCURRENT_BATCHES_MAX = 2
"""The most concurrent batches. With two, the next batch is prepared while the cluster applies the current one."""
LINES_PER_PAGE = 100
"""The number of single resource lookups that cost about as much as fetching one page of a list."""
CONCURRENT_READS_MAX = 64
"""The most concurrent resource lookups for one batch."""
REFUSALS_SHOWN_MAX = 1_000
"""The most refusals that the report lists. Further refusals are only counted."""


@dataclass
class ImportReport:
    """The counts and errors of an import, which the command prints at the end."""

    lines: int = 0
    """The number of non-empty lines, starting at --from-line."""
    imported: int = 0
    already_there: int = 0
    refused: int = 0
    bad: int = 0
    kept: int = 0
    """The number of imported resources that had been kept before."""
    contains_kept: int = 0
    """The number of imported folders that contain something that was kept."""
    similar: int = 0
    """The number of imported resources whose name is similar to that of another resource."""
    next_line: int | None = None
    """Where to resume an interrupted import."""
    refusals: list[Fields] = field(default_factory=list)
    refusals_left_out: int = 0
    remarks: dict[str, str] = field(default_factory=dict)
    """One example message for each of the counters `kept`, `contains_kept` and `similar`.

    The messages are not part of the JSON output.
    """
    causes: dict[str, int] = field(default_factory=dict)
    """The number of refused lines for each error message in `refusals`. It is not part of the JSON output."""
    describe: Callable[[GarbageTruckError], str] = str

    def count_outcome(self, line: ImportLine, outcome: Lease | GarbageTruckError | None) -> None:
        """Count a line's outcome: a new lease, an error, or None if the resource was already imported."""
        if isinstance(outcome, GarbageTruckError):
            self.refused += 1
            self.add_refusal(line.line, line.resource, outcome.reason, self.describe(outcome))
        elif outcome is None:
            self.already_there += 1
        else:
            self.imported += 1
            self._count_lease_warnings(outcome)

    def _count_lease_warnings(self, lease: Lease) -> None:
        if lease.kept:
            self.kept += 1
            self.remarks.setdefault("kept", f"{leases.format_kept_notice(lease)}. {TO_ERASE}")
        if lease.contains_kept:
            self.contains_kept += 1
            self.remarks.setdefault("contains_kept", f"{leases.format_contains_kept_warning(lease)}. {TO_ERASE}")
        if lease.similar_resource:
            self.similar += 1
            self.remarks.setdefault("similar", leases.format_similar_name_warning(lease))

    def add_refusal(self, line: int, resource: str | None, reason: str, message: str) -> None:
        """Record why a line was not imported."""
        if len(self.refusals) < REFUSALS_SHOWN_MAX:
            self.refusals.append({"line": line, "resource": resource, "reason": reason, "message": message})
            self.causes.setdefault(message, 0)
        else:
            self.refusals_left_out += 1
        if message in self.causes:
            self.causes[message] += 1


@dataclass(slots=True)
class Importer:
    """Runs one import.

    Call `validate_lines_locally` first. Unless bad lines are to be skipped, call `validate_lines_on_node` next. Then
    call `send_lines`.
    """

    read: Callable[[], Iterator[ImportLine | BadLine]]
    """A function that returns a new iterator over the input, starting at the first line."""
    hosting: Hosting
    from_line: int
    holder: str
    report: ImportReport
    _prefix: str | None = None
    """The common prefix of all resource names, which `validate_lines_locally` computes."""
    _unfinished: set[int] = field(default_factory=set)
    """The first line number of each batch that has been started but is not yet counted in the report."""

    @property
    def next_line(self) -> int:
        """The line at which to resume the import after a failure."""
        return min(self._unfinished, default=self.from_line)

    def validate_lines_locally(self) -> None:
        """Validate and count the lines locally, and add the bad ones to the report.

        Raise `UsageError` if --from-line is beyond the last line.
        """
        last = 0
        dotted = 0
        example = ""
        for each in self._read_lines():
            last = each.line
            if each.line < self.from_line:
                continue
            self.report.lines += 1
            if isinstance(each, BadLine):
                self.report.bad += 1
                self.report.add_refusal(each.line, None, "BAD_LINE", each.problem)
                continue
            if DOT_FOLDER.search(each.resource):
                dotted += 1
                example = example or each.resource
            if self._prefix is None or not each.resource.startswith(self._prefix):
                self._prefix = common_prefix([self._prefix or each.resource, each.resource])
        if self.from_line != 1 and last < self.from_line:
            problem = f"is {self.from_line}, and the last non-empty line is {last}; nothing was sent"
            raise UsageError(problem, flag="--from-line")
        if dotted:
            plain = DOT_FOLDER.sub(r"\1", example)
            print_note(
                f"Warning: {counted(dotted, 'name')} with './', such as {example!r}. A lease on "
                f"{plain!r} does not protect that resource; use the names that your services use"
            )
        if not self.report.lines:
            print_note("Warning: the input names no resource")

    async def validate_lines_on_node(self, truck: Truck) -> None:
        """Have a node validate the lines, and report those with an invalid handler, path, labels or TTL.

        Permission errors are not reported here. Such a line is still sent later, because a denied acquire shows the
        cluster that the holder is alive (I12).
        """
        progress = Progress()

        async def check_batch(batch: Sequence[ImportLine]) -> None:
            errors = await truck.check_acquires([_build_lease_request(each, self.holder) for each in batch])
            for line, error in zip(batch, errors, strict=True):
                if error is not None and not isinstance(error, DENIED):
                    self.report.count_outcome(line, error)
            progress.print_note(f"checked up to line {batch[-1].line:,}")

        with suppress(*DENIED):
            await self._process_in_batches(check_batch)

    async def send_lines(self, truck: Truck) -> None:
        """Send the valid lines to the cluster, and count their outcomes in the report."""
        holder = self.holder
        report = self.report
        progress = Progress()
        with suppress(*DENIED):
            holder = holder or await truck.default_holder()
        leased = await _list_earlier_import_leases(truck, holder, self._prefix or "", report.lines)
        denials: list[GarbageTruckError] = []

        async def send_batch(batch: Sequence[ImportLine]) -> None:
            self._unfinished.add(batch[0].line)
            try:
                await import_batch(truck, batch, holder, report, leased)
            except DENIED as error:
                # The other batches are still sent, because a denied acquire shows that the holder is alive (I12).
                denials.append(error)
                return
            self._unfinished.remove(batch[0].line)
            progress.print_note(
                f"{report.imported + report.already_there + report.refused:,} of {report.lines:,} lines"
            )

        await self._process_in_batches(send_batch)
        if denials:
            raise denials[0]

    async def _process_in_batches(self, process: Callable[[Sequence[ImportLine]], Awaitable[None]]) -> None:
        """Call `process` for each batch of valid lines from --from-line onwards. Batches run concurrently."""
        wanted = (each for each in self._read_lines() if isinstance(each, ImportLine) and each.line >= self.from_line)

        async def process_remaining_batches() -> None:
            for batch in batched(wanted, BATCH_LINES_MAX):
                await process(batch)

        await run_concurrently(process_remaining_batches() for _ in range(CONCURRENT_BATCHES_MAX))

    def _read_lines(self) -> Iterator[ImportLine | BadLine]:
        """Yield the input's lines. With --root, the root's host id is added to their cleanups."""
        for each in self.read():
            if isinstance(each, BadLine) or not self.hosting.host:
                yield each
                continue
            try:
                yield each._replace(cleanups=tuple(self.hosting.add_host_parameter(each.cleanups)))
            except UsageError as error:
                yield BadLine(each.line, str(error))


async def _list_earlier_import_leases(truck: Truck, holder: str, prefix: str, lines: int) -> Trials | None:
    """List the leases that earlier imports by `holder` took on the resources whose names begin with `prefix`.

    Return None if the listing is refused, or if it is cheaper to look up each resource separately. `lines` is the
    number of resources to import.
    """
    ttls_ms: dict[int, int] = {}
    trials: Trials = {}

    def record_lease(lease: Lease) -> None:
        name = hash(lease.resource)
        ttls_ms[name] = max(ttls_ms.get(name, 0), _ttl_ms_if_import_lease(lease.record, holder))

    def record_resource(known: Resource) -> None:
        trials[_hash_name_and_cleanups(known)] = ttls_ms.get(hash(known.name), 0)

    own = truck.list_leases(holder=holder, page_size=PAGE_ITEMS_MAX)
    live = truck.resources.list(states=[ResourceState.LIVE], name_prefix=prefix, page_size=PAGE_ITEMS_MAX)
    pages_max = lines // LINES_PER_PAGE
    with suppress(*DENIED, InvalidArgument):  # the caller then looks up each line separately
        if not await _process_pages(own, record_lease, pages_max):
            return None
        if not ttls_ms or await _process_pages(live, record_resource, pages_max):
            return trials
    return None


async def _process_pages[T](listing: Listing[T], process: Callable[[T], None], pages_max: int) -> bool:
    """Call `process` for each item in up to `pages_max` pages. Return True if the end of the list was reached."""
    token = ""
    for _ in range(pages_max):
        page = await listing.page(token)
        for each in page.items:
            process(each)
        if not (token := page.next_page_token):
            return True
    return False


async def _look_up_earlier_import_leases(truck: Truck, holder: str, batch: Sequence[ImportLine]) -> Trials:
    """Find the leases that earlier imports by `holder` took on a batch's resources, with one request per resource."""
    semaphore = asyncio.Semaphore(CONCURRENT_READS_MAX)
    trials: Trials = {}

    async def look_up_resource_of_line(each: ImportLine) -> None:
        async with semaphore:
            # A missing resource is normal, and the acquire that follows reports the other errors.
            with suppress(ResourceNotFound, *DENIED, InvalidArgument):
                known = await truck.resources.get(each.resource)
                trials[_hash_name_and_cleanups(known)] = max(
                    (_ttl_ms_if_import_lease(lease, holder) for lease in known.leases), default=0
                )

    await run_concurrently(map(look_up_resource_of_line, batch))
    return trials


def _ttl_ms_if_import_lease(lease: LeaseSummary, holder: str) -> int:
    """Return the lease's TTL if an import by this holder may have taken the lease, and otherwise 0.

    An import takes a timer lease, but a renewal may have turned it into a heartbeat lease.
    """
    may_be_trial = lease.kind in {LeaseKind.TIMER, kind_after_renewal(lease.ttl_ms)} and not lease.session_id
    return lease.ttl_ms if lease.holder == holder and may_be_trial else 0


def _hash_name_and_cleanups(known: Resource) -> int:
    return hash((known.name, *get_record_cleanups(known)))


def derive_request_id(wanted: list[ImportLine], holder: str) -> str:
    """Return a deterministic request id for these lines and this holder, so that a repeated request is idempotent."""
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


def _build_lease_request(line: ImportLine, holder: str) -> LeaseRequest:
    return LeaseRequest(
        resource=line.resource,
        holder=holder,
        ttl=line.ttl_ms / 1_000,
        cleanup=line.cleanups,
        grace=None if line.grace_ms is None else line.grace_ms / 1_000,
        labels=line.labels,
    )


async def import_batch(
    truck: Truck, batch: Sequence[ImportLine], holder: str, report: ImportReport, leased: Trials | None = None
) -> None:
    """Import a batch of lines: acquire their leases, place their holds, and count the outcomes in `report`.

    Each line counts as imported, already there or refused. A line is already there if its resource has the same
    cleanups, and a lease of `holder` with at least the line's TTL. All other lines are sent to the cluster. If a call
    fails, no line of the batch is counted.
    """
    if leased is None:
        leased = await _look_up_earlier_import_leases(truck, holder, batch)
    missing = [each for each in batch if leased.get(hash((each.resource, *each.cleanups)), 0) < max(1, each.ttl_ms)]
    requests = [_build_lease_request(each, holder) for each in missing]
    answers = await truck.acquire_many(requests, request_id=derive_request_id(missing, holder)) if missing else []
    # If a returned lease has already ended, the cluster has replayed its response to an earlier request with the same
    # request id. Such leases are acquired again.
    ended_indexes = [
        at for at, answer in enumerate(answers) if isinstance(answer, Lease) and answer.state is not LeaseState.ACTIVE
    ]
    if ended_indexes:
        for at, answer in zip(
            ended_indexes, await truck.acquire_many([requests[at] for at in ended_indexes]), strict=True
        ):
            answers[at] = answer
    outcomes = {each.line: answer for each, answer in zip(missing, answers, strict=True)}
    for each in batch:
        if isinstance(outcomes.get(each.line), GarbageTruckError):
            continue
        for hold_id, reason in each.holds:
            try:
                await truck.resources.hold(each.resource, hold_id=hold_id, reason=reason)
            except Refused as error:
                problem = f"the resource was imported, but its hold could not be placed: {error.message}"
                outcomes[each.line] = Refused(problem, reason=error.reason)
    for each in batch:
        report.count_outcome(each, outcomes.get(each.line))
