"""`garbagetruck resource import`: register existing things, each under a trial lease.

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
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from os.path import commonprefix
from typing import Annotated, NoReturn, TypeVar

import typer

from garbagetruck.base.batching import batched
from garbagetruck.base.plurals import counted
from garbagetruck.base.reading import TextError
from garbagetruck.cli.arguments.flags import Invocation, Root, command, duration
from garbagetruck.cli.arguments.hosting import Hosting
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, as_sign_of_life, call, together
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.importing.lines import BadLine, ImportLine, Templates, read_lines
from garbagetruck.cli.listings import Format
from garbagetruck.cli.listings.spool import LINES_MAX, SPLIT, opened
from garbagetruck.cli.output.advice import TO_ERASE
from garbagetruck.cli.output.errors import describe_field, with_commands
from garbagetruck.cli.output.render import Column, Fields, Progress, fail, note, print_one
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

app = typer.Typer()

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
CAUSES_SHOWN_MAX = 10
"""Different problems that people are shown if nothing was sent."""

IMPORT_COLUMNS = (
    Column("LINES"),
    Column("IMPORTED"),
    Column("ALREADY THERE"),
    Column("REFUSED"),
    Column("BAD"),
    Column("KEPT"),
    Column("NEXT LINE"),
)

CleanupTemplates = Annotated[
    list[str] | None,
    typer.Option(metavar="TEMPLATE", help="Each row's cleanup, as in 'file:path={path}'; may be repeated."),
]
FormatFlag = Annotated[Format | None, typer.Option(help="The listing's format, if it is ambiguous.")]
ColumnFlag = Annotated[
    str | None, typer.Option(metavar="NAME", help="The column with the names; its number if there is no header.")
]
NameTemplate = Annotated[
    str | None, typer.Option(metavar="TEMPLATE", help="Each row's resource, as in 'uploads/{name}'. Default: its name.")
]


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


@command(
    app,
    "import",
    examples=[
        "garbagetruck resource import uploads.jsonl",
        "garbagetruck resource import uploads.jsonl --ttl 7d --holder migration --skip-bad -o json",
        "list-uploads | garbagetruck resource import -",
        "garbagetruck resource import uploads.csv --cleanup 'file:path={path}' --name 'uploads/{id}'",
    ],
)
def import_(  # noqa: PLR0913, PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    file: Annotated[str, typer.Argument(metavar="FILE", help="JSON, or with --cleanup any listing; `-` is stdin.")],
    cleanup: CleanupTemplates = None,
    name: NameTemplate = None,
    format: FormatFlag = None,  # noqa: A002  # it names the flag's variable
    column: ColumnFlag = None,
    ttl: Annotated[int, duration(help="How long each trial lease lives: till then nothing is cleaned.")] = "1d",  # type: ignore[assignment]  # typer parses it
    holder: Annotated[str, typer.Option(help="Who holds the trial leases. Default: as for `lease acquire`.")] = "",
    grace: Annotated[int | None, duration(help="Time between the last lease and the cleanup.")] = None,
    from_line: Annotated[int, typer.Option(metavar="N", min=1, help="Begin with this line, the first is 1.")] = 1,
    skip_bad: Annotated[bool, typer.Option("--skip-bad", help="Import the good lines though others are bad.")] = False,
    root: Root = "",
) -> None:
    """Register what exists already, each with a trial lease. May be repeated."""
    report = ImportReport(describe=partial(_describe, invocation))
    templates = Templates.of(cleanup, name, format, column)
    hosting = Hosting.of(root)
    if root:
        hosting = call(as_sign_of_life(invocation), hosting.asked)
    with ExitStack() as stack:
        try:
            spool, is_cut = stack.enter_context(opened(file, templates.as_lines if templates else None))
        except OSError as error:
            raise typer.BadParameter(f"{file}: {error.strerror or error}", param_hint="FILE") from error
        except TextError as error:
            _refuse_input(invocation, file, error)
        if is_cut and not skip_bad:
            _refuse_input(invocation, file, TextError(f"has more than {LINES_MAX:,} lines", SPLIT))

        def lines() -> Iterator[ImportLine | BadLine]:
            return _hosted(read_lines(spool, ttl, grace), hosting)

        prefix = _check(lines(), from_line, report)
        if not report.lines:
            note("Warning: the input names no resource")
        if not skip_bad and not report.bad:
            _run(
                invocation,
                report,
                lambda: from_line,
                partial(_check_with_node, _wanted(lines(), from_line), holder, report),
            )
        if not skip_bad and (report.bad or report.refused):
            report.next_line = from_line
            _print_report(invocation, report, was_sent=False)
            note("Nothing was sent: correct these lines, or add --skip-bad.")
            raise typer.Exit(Exit.REFUSED)
        _import(invocation, lines(), from_line, prefix, holder, report)
    _print_report(invocation, report)
    if any(each["reason"] == "PERMISSION_DENIED" for each in report.refusals):
        raise typer.Exit(Exit.PERMISSION)
    raise typer.Exit(Exit.REFUSED if report.refused or report.bad else Exit.DONE)


def _describe(invocation: Invocation, error: GarbageTruckError) -> str:
    """A line's keys are named like the flags."""
    problems = [describe_field(each).removeprefix("--") for each in error.violations] or [error.message]
    return with_commands("; ".join(problems), error, invocation)


def _refuse_input(invocation: Invocation, file: str, error: TextError) -> NoReturn:
    """Scripts get a report, in which the whole input counts as one bad line."""
    problem = f"{'the input' if file == '-' else file} {error.problem}, so nothing was sent; {error.remedy}"
    if invocation.output.is_structured:
        report = ImportReport(lines=1, bad=1, next_line=1)
        report.refuse(1, None, "BAD_LINE", problem)
        _print_report(invocation, report)
    fail(problem)


def _wanted(lines: Iterator[ImportLine | BadLine], from_line: int) -> Iterator[ImportLine]:
    return (each for each in lines if isinstance(each, ImportLine) and each.line >= from_line)


def _hosted(lines: Iterator[ImportLine | BadLine], hosting: Hosting) -> Iterator[ImportLine | BadLine]:
    for each in lines:
        if isinstance(each, BadLine) or not hosting.host:
            yield each
            continue
        try:
            yield each._replace(cleanups=tuple(hosting.completed(each.cleanups)))
        except UsageError as error:
            yield BadLine(each.line, str(error))


def _check(lines: Iterator[ImportLine | BadLine], from_line: int, report: ImportReport) -> str:
    """Count the lines, and report the bad ones. Returns the prefix that all names share."""
    last = dotted = 0
    example = ""
    prefix: str | None = None
    for each in lines:
        last = each.line
        if each.line < from_line:
            continue
        report.lines += 1
        if isinstance(each, BadLine):
            report.bad += 1
            report.refuse(each.line, None, "BAD_LINE", each.problem)
            continue
        if DOT_FOLDER.search(each.resource):
            dotted, example = dotted + 1, example or each.resource
        if prefix is None or not each.resource.startswith(prefix):
            prefix = commonprefix([prefix or each.resource, each.resource])  # noqa: RUF071  # these are not paths
    if last < from_line != 1:
        raise typer.BadParameter(
            f"is {from_line}, and the last non-empty line is {last}; nothing was sent", param_hint="--from-line"
        )
    if dotted:
        plain = DOT_FOLDER.sub(r"\1", example)
        note(
            f"Warning: {counted(dotted, 'name')} with './', such as {example!r}. A lease on "
            f"{plain!r} does not protect that resource; use the names that your services use"
        )
    return prefix or ""


async def _check_with_node(wanted: Iterator[ImportLine], holder: str, report: ImportReport, truck: Truck) -> None:
    """Report the lines that a node would refuse in any state, as for their handler, path, labels or TTL.

    A line that is not permitted is sent all the same, since its refusal is a sign of life (I12).
    """
    progress = Progress()

    async def check() -> None:
        for batch in batched(wanted, BATCH_LINES_MAX):
            errors = await truck.check_acquires([_request_of(each, holder) for each in batch])
            for line, error in zip(batch, errors, strict=True):
                if error is not None and not isinstance(error, DENIED):
                    report.count(line, error)
            progress.note(f"checked up to line {batch[-1].line:,}")

    try:
        await together(check() for _ in range(BATCHES_AT_ONCE_MAX))
    except FeatureNotBuilt:
        note("Warning: the node is older than 0.3, so it checks each line only when it imports it")
    except DENIED:
        return


def _run(
    invocation: Invocation, report: ImportReport, next_line: Callable[[], int], work: Callable[[Truck], Awaitable[None]]
) -> None:
    """If the work fails, print the report and where to go on."""
    try:
        call(as_sign_of_life(invocation), work)
    except typer.Exit:
        report.next_line = next_line()
        _print_report(invocation, report)
        note(f"Not all was done: run it again, or go on with --from-line {report.next_line}.")
        raise


def _import(
    invocation: Invocation,
    lines: Iterator[ImportLine | BadLine],
    from_line: int,
    prefix: str,
    holder: str,
    report: ImportReport,
) -> None:
    wanted = _wanted(lines, from_line)
    unfinished: set[int] = set()
    denials: list[GarbageTruckError] = []
    progress = Progress()

    async def send(truck: Truck, name: str, leased: Trials | None) -> None:
        for batch in batched(wanted, BATCH_LINES_MAX):
            unfinished.add(batch[0].line)
            try:
                await import_batch(truck, batch, name, report, leased)
            except DENIED as error:  # every batch is sent, since its refusal is a sign of life (I12)
                denials.append(error)
                continue
            unfinished.remove(batch[0].line)
            progress.note(f"{report.imported + report.already_there + report.refused:,} of {report.lines:,} lines")

    async def work(truck: Truck) -> None:
        name = holder
        with suppress(*DENIED):
            name = holder or await truck.default_holder()
        leased = await _list_trials(truck, name, prefix, report.lines)
        await together(send(truck, name, leased) for _ in range(BATCHES_AT_ONCE_MAX))
        if denials:
            raise denials[0]

    _run(invocation, report, lambda: min(unfinished, default=from_line), work)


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
    """The TTL of a lease that an import by this holder may have taken; else 0."""
    return lease.ttl_ms if lease.holder == holder and not lease.session_id else 0


def _fingerprint(known: Resource) -> int:
    cleanups = [each.cleanup for each in known.steps] or filter(None, [known.cleanup])
    return hash((known.name, *cleanups))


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


def _print_report(invocation: Invocation, report: ImportReport, *, was_sent: bool = True) -> None:
    report.refusals.sort(key=lambda each: each["line"])
    fields = asdict(report)
    del fields["remarks"], fields["causes"], fields["describe"]
    print_one(invocation.output, fields, IMPORT_COLUMNS, "imported")
    for key, example in report.remarks.items():
        note(f"{'Note' if key == 'kept' else 'Warning'}: {counted(fields[key], 'line')}, for example: {example}")
    if invocation.output.is_structured:
        return
    left, causes = report.bad + report.refused, dict(report.causes)
    for each in report.refusals:
        lines = 1 if was_sent else causes.pop(each["message"], 0)
        if lines and len(report.causes) - len(causes) <= CAUSES_SHOWN_MAX:
            named = f" ({each['resource']})" if each["resource"] else ""
            alike = f" and {lines - 1:,} more" if lines > 1 else ""
            note(f"line {each['line']}{named}{alike}: {each['message']}")
            left -= lines
    if left:
        note(f"and {left:,} more")
