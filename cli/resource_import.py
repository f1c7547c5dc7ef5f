"""`garbagetruck resource import`: register existing things, each under a trial lease.

- All lines are checked first, so the input is copied to a temporary file. If a line is bad, nothing is sent without
  --skip-bad. JSON lines cost one number of memory each; any other layout is read whole, and its entries count as lines.
- A resource that has its trial lease is left alone, so an import can be repeated. Any other gets one, also an orphan
  and what others lease; otherwise it could be cleaned right after a successful import.
- The request id is derived from the lines, so a call repeated within a minute has one effect. A resource that was
  forgotten in between is acquired again.
- Each line succeeds or is refused by itself, and the report gives the reasons.
"""

import asyncio
import codecs
import hashlib
import io
import json
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field
from itertools import islice
from operator import index
from os.path import commonprefix
from pathlib import Path
from typing import IO, Annotated, NamedTuple, TypeVar

import typer
from typing_extensions import Buffer, override

from garbagetruck.cli.advice import TO_ERASE
from garbagetruck.cli.calling import (
    PAGE_ITEMS_MAX,
    STRICT_JSON,
    as_sign_of_life,
    call,
    read_cleanups,
    together,
    with_commands,
)
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.flags import (
    Invocation,
    command,
    duration,
)
from garbagetruck.cli.hosting import Hosting, Root
from garbagetruck.cli.render import (
    Column,
    Fields,
    Progress,
    fail,
    note,
    print_one,
)
from garbagetruck.client import (
    Cleanup,
    Lease,
    LeaseRequest,
    LeaseState,
    LeaseSummary,
    Listing,
    Resource,
    ResourceState,
    Truck,
    leases,
)
from garbagetruck.client.errors import (
    GarbageTruckError,
    InvalidArgument,
    PermissionDenied,
    Refused,
    ResourceNotFound,
    Unauthenticated,
)
from garbagetruck.durations import DURATION_MS_MAX, DurationError, parse_duration_ms
from garbagetruck.plurals import counted

app = typer.Typer()

LINES_MAX = 1_000_000
"""A larger import has to be split."""
LINE_BYTES_MAX = 1 << 20
DOCUMENT_BYTES_MAX = 256 << 20
DOCUMENT = re.compile(rb'\s*(\[|\{\s*"(resources|next_page_token)"|\{[^}\n]*\n\s*"|\{.*\r\{)')
"""Matches the start of JSON that is not one object a line."""
NOT_BLANK = re.compile(r"\S")
SURROGATE = re.compile(r"[\ud800-\udfff]")
RESOURCE_BYTES_MAX = 1_024
DOT_FOLDER = re.compile(r"(^|/)(\./)+")
RENAMED_HOLDS = {"holder-refused": "imported-holder-refused", "keep-refused": "imported-keep-refused"}
"""Only the cluster may place a hold under these ids."""
FIELDS = ("resource", "cleanup", "ttl", "grace", "labels")
EXAMPLE = '{"resource": "uploads/42", "cleanup": "file:path=uploads/42"}'


class ImportLine(NamedTuple):
    """What one line asks for."""

    line: int
    """From 1."""
    resource: str
    cleanups: tuple[Cleanup, ...]
    ttl_ms: int
    grace_ms: int | None
    labels: Mapping[str, str]
    holds: tuple[tuple[str, str], ...] = ()
    """Id and reason of each."""
    namespace: str = ""
    """Where it was listed."""


@dataclass(frozen=True, slots=True)
class BadLine:
    """An invalid line."""

    line: int
    problem: str


class InvalidLine(Exception):
    """The message gives the problem and the remedy."""


@contextmanager
def opened(path: str) -> Iterator[IO[bytes]]:
    """The file, or standard input for `-`, as JSON lines that can be read again. Raises OSError and ValueError."""
    with _spool() as spool:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            start = file.read(LINE_BYTES_MAX).removeprefix(codecs.BOM_UTF8)
            encoding = json.detect_encoding(start)  # PowerShell redirects output as UTF-16
            if encoding == "utf-8" and not DOCUMENT.match(start):
                spool.write(start)
                shutil.copyfileobj(file, spool)
            else:
                whole = start + file.read(DOCUMENT_BYTES_MAX - len(start))
                if file.read(1):
                    raise ValueError(f"is larger than {DOCUMENT_BYTES_MAX >> 20} MiB")
                spool.writelines(f"{json.dumps(each)}\n".encode() for each in _entries(whole.decode(encoding)))
        yield spool


def _spool() -> IO[bytes]:
    """A temporary file, or memory where no temporary folder is writable, as in a container with a read-only root."""
    try:
        return tempfile.TemporaryFile()
    except OSError:
        return _MemorySpool()


class _MemorySpool(io.BytesIO):
    @override
    def write(self, content: Buffer, /) -> int:
        if self.tell() > DOCUMENT_BYTES_MAX:
            raise OSError(f"is larger than {DOCUMENT_BYTES_MAX >> 20} MiB; set TMPDIR to a writable folder")
        return super().write(content)


def _entries(text: str) -> Iterator[object]:
    """Read JSON values in any layout: arrays, the output of `resource list -o json`, and single objects."""
    end = 0
    while following := NOT_BLANK.search(text, end):
        value, end = STRICT_JSON.raw_decode(text, following.start())
        if isinstance(value, dict) and "resources" in value:
            if value.get("next_page_token"):
                note("Warning: this is only a part of a list; `resource list --all` prints all of it")
            value = value["resources"]
        yield from value if isinstance(value, list) else [value]


def read_lines(file: IO[bytes], ttl_ms: int, grace_ms: int | None) -> Iterator[ImportLine | BadLine]:
    """Every line that is not empty, from the beginning of the file, in its order."""
    file.seek(0)
    seen: dict[int, int] = {}
    namespace = ""
    for number, raw in enumerate(_raw_lines(file), 1):
        if number > LINES_MAX:
            yield BadLine(number, f"is one too many; split the import into parts of at most {LINES_MAX:,} lines")
            return
        if not raw.strip() and len(raw) <= LINE_BYTES_MAX:
            continue
        try:
            wanted = _parse_line(number, raw, ttl_ms, grace_ms)
        except InvalidLine as error:
            yield BadLine(number, str(error))
            continue
        namespace = namespace or wanted.namespace
        if wanted.namespace and wanted.namespace != namespace:
            yield BadLine(number, f"is of namespace {wanted.namespace!r}, not {namespace!r}; import one at a time")
            continue
        earlier = seen.setdefault(hash(wanted.resource), number)
        if earlier == number:
            yield wanted
        else:
            yield BadLine(number, f"names {wanted.resource!r}, as line {earlier} does; name each resource once")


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


def _raw_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield each line. An overlong line is cut to one byte beyond the limit."""
    while raw := file.readline(LINE_BYTES_MAX + 1):
        rest = raw
        while len(rest) > LINE_BYTES_MAX and not rest.endswith(b"\n"):
            rest = file.readline(LINE_BYTES_MAX + 1)
        yield raw


def _parse_line(number: int, raw: bytes, ttl_ms: int, grace_ms: int | None) -> ImportLine:
    if len(raw) > LINE_BYTES_MAX:
        raise InvalidLine(f"is longer than {LINE_BYTES_MAX} bytes; write one object a line")
    if raw.startswith((b"RESOURCE ", b"resources:")):
        raise InvalidLine("begins a table or YAML; use `resource list -o json`")
    try:
        fields = STRICT_JSON.decode(raw.removeprefix(codecs.BOM_UTF8).decode())
    except (ValueError, RecursionError) as error:
        why = f"{error.msg} at {error.doc[error.pos :][:20]!r}" if isinstance(error, json.JSONDecodeError) else error
        raise InvalidLine(f"is not JSON ({why}); write one object a line, as in {EXAMPLE}") from error
    if not isinstance(fields, dict):
        raise InvalidLine(f"is not an object; write one a line, as in {EXAMPLE}")
    is_listed = fields.keys() >= {"state", "generation"}
    if not is_listed and (unknown := [key for key in fields if key not in FIELDS]):
        raise InvalidLine(f"has {unknown[0]!r}, which is unknown; there are {', '.join(FIELDS)}")
    labels = fields.get("labels") or {}
    if not isinstance(labels, dict) or not all(isinstance(each, str) for each in labels.values()):
        raise InvalidLine(f"labels are {json.dumps(labels)}; write an object of strings")
    line = ImportLine(
        number,
        _parse_resource(fields.get("resource")),
        () if is_listed else _parse_cleanups(fields.get("cleanup")),
        _parse_duration("ttl", fields.get("ttl"), ttl_ms) or 0,
        _parse_duration("grace", fields.get("grace"), grace_ms),
        labels,
    )
    if b"\\u" in raw and SURROGATE.search(json.dumps(fields, ensure_ascii=False)):
        raise InvalidLine("is not valid Unicode; remove the lone surrogates")
    return _as_listed(line, fields) if is_listed else line


def _as_listed(line: ImportLine, fields: Fields) -> ImportLine:
    """Complete a line from what `resource list` and `get` print. The resource keeps its grace and its holds."""
    if fields["state"] == ResourceState.CLEANED:
        raise InvalidLine("was cleaned, so its target may be somebody else's by now; leave it out")
    try:
        cleanup = fields.get("cleanup")
        if fields.get("steps"):  # the target of a step that is done may be somebody else's, too
            cleanup = [each for each in fields["steps"] if not each["done"]]
        if (grace_ms := index(fields.get("grace_ms", 0))) > DURATION_MS_MAX:
            raise InvalidLine(f"grace_ms is {grace_ms}; write at most {DURATION_MS_MAX}")
        return line._replace(
            cleanups=() if cleanup is None or fields.get("kept_by") else _parse_cleanups(cleanup),
            grace_ms=max(grace_ms, line.grace_ms or 0),
            holds=tuple(
                (RENAMED_HOLDS.get(each["id"], each["id"]), each["reason"]) for each in fields.get("holds", ())
            ),
            namespace=fields.get("namespace", ""),
        )
    except (KeyError, TypeError) as error:
        raise InvalidLine("steps, holds or grace_ms are malformed; copy them from `resource get -o json`") from error


def _parse_resource(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise InvalidLine(f"resource is {json.dumps(value)}; write the resource's name")
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise InvalidLine("resource is not valid Unicode; remove the lone surrogates") from error
    if size > RESOURCE_BYTES_MAX:
        raise InvalidLine(f"resource is {size} bytes long; at most {RESOURCE_BYTES_MAX} bytes are allowed")
    return value


def _parse_cleanups(value: object) -> tuple[Cleanup, ...]:
    if value is None:
        raise InvalidLine("has no cleanup, so nothing would ever be done; name one, as in file:path=uploads/42")
    try:
        return tuple(read_cleanups(value))
    except typer.BadParameter as error:
        raise InvalidLine(error.message.removeprefix("--")) from error


def _parse_duration(name: str, value: object, default_ms: int | None) -> int | None:
    if value is None:
        return default_ms
    if not isinstance(value, str):
        raise InvalidLine(f"{name} is {json.dumps(value)}; write a number and a unit, as in 30m")
    try:
        return parse_duration_ms(value)
    except DurationError as error:
        raise InvalidLine(f"{name}: {error}") from error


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

IMPORT_COLUMNS = (
    Column("LINES"),
    Column("IMPORTED"),
    Column("ALREADY THERE"),
    Column("REFUSED"),
    Column("BAD"),
    Column("KEPT"),
    Column("NEXT LINE"),
)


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
        else:
            self.refusals_left_out += 1


@command(
    app,
    "import",
    examples=[
        "garbagetruck resource import uploads.jsonl",
        "garbagetruck resource import uploads.jsonl --ttl 7d --holder migration --skip-bad -o json",
        "list-uploads | garbagetruck resource import -",
    ],
)
def import_(  # noqa: PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="JSON lines, a JSON array, or `resource list -o json`; `-` is stdin.")
    ],
    ttl: Annotated[int, duration(help="How long each trial lease lives: till then nothing is cleaned.")] = "1d",  # type: ignore[assignment]  # typer parses it
    holder: Annotated[str, typer.Option(help="Who holds the trial leases. Default: as for `lease acquire`.")] = "",
    grace: Annotated[int | None, duration(help="Time between the last lease and the cleanup.")] = None,
    from_line: Annotated[int, typer.Option(metavar="N", min=1, help="Begin with this line, the first is 1.")] = 1,
    skip_bad: Annotated[bool, typer.Option("--skip-bad", help="Import the good lines though others are bad.")] = False,
    root: Root = "",
) -> None:
    """Register what exists already, each with a trial lease. May be repeated."""
    report = ImportReport(describe=lambda error: with_commands(str(error), error, invocation))
    hosting = Hosting.of(root)
    if root:
        hosting = call(as_sign_of_life(invocation), hosting.asked)
    with ExitStack() as stack:
        try:
            lines = stack.enter_context(opened(file))
        except OSError as error:
            raise typer.BadParameter(f"{file}: {error.strerror or error}", param_hint="FILE") from error
        except (ValueError, RecursionError) as error:
            fail(f"{file}: {error}; nothing was sent. Write JSON in UTF-8, best one object a line: {EXAMPLE}")
        prefix = _check(_hosted(read_lines(lines, ttl, grace), hosting), from_line, report)
        if not report.lines:
            note("Warning: the input names no resource")
        if report.bad and not skip_bad:
            report.next_line = from_line
            _print_report(invocation, report)
            note("Nothing was sent: correct these lines, or add --skip-bad.")
            raise typer.Exit(Exit.REFUSED)
        _import(invocation, _hosted(read_lines(lines, ttl, grace), hosting), from_line, prefix, holder, report)
    _print_report(invocation, report)
    if any(each["reason"] == "PERMISSION_DENIED" for each in report.refusals):
        raise typer.Exit(Exit.PERMISSION)
    raise typer.Exit(Exit.REFUSED if report.refused or report.bad else Exit.DONE)


def _hosted(lines: Iterator[ImportLine | BadLine], hosting: Hosting) -> Iterator[ImportLine | BadLine]:
    for each in lines:
        if isinstance(each, BadLine) or not hosting.host:
            yield each
            continue
        try:
            yield each._replace(cleanups=tuple(hosting.completed(each.cleanups)))
        except typer.BadParameter as error:
            yield BadLine(each.line, error.message)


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


def _import(
    invocation: Invocation,
    lines: Iterator[ImportLine | BadLine],
    from_line: int,
    prefix: str,
    holder: str,
    report: ImportReport,
) -> None:
    wanted = (each for each in lines if isinstance(each, ImportLine) and each.line >= from_line)

    unfinished: set[int] = set()
    denials: list[GarbageTruckError] = []
    progress = Progress()

    async def send(truck: Truck, name: str, leased: Trials | None) -> None:
        while batch := list(islice(wanted, BATCH_LINES_MAX)):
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

    try:
        call(as_sign_of_life(invocation), work)
    except typer.Exit:
        report.next_line = min(unfinished, default=from_line)
        _print_report(invocation, report)
        note(f"Not all was done: run it again, or go on with --from-line {report.next_line}.")
        raise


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
    requests = [
        LeaseRequest(
            resource=each.resource,
            holder=holder,
            ttl=each.ttl_ms / 1_000,
            cleanup=each.cleanups,
            grace=None if each.grace_ms is None else each.grace_ms / 1_000,
            labels=each.labels,
        )
        for each in missing
    ]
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


def _print_report(invocation: Invocation, report: ImportReport) -> None:
    report.refusals.sort(key=lambda each: each["line"])
    fields = asdict(report)
    del fields["remarks"], fields["describe"]
    print_one(invocation.output, fields, IMPORT_COLUMNS, "imported")
    for key, example in report.remarks.items():
        note(f"{'Note' if key == 'kept' else 'Warning'}: {counted(fields[key], 'line')}, for example: {example}")
    if invocation.output.is_structured:
        return
    for each in report.refusals:
        named = f" ({each['resource']})" if each["resource"] else ""
        note(f"line {each['line']}{named}: {each['message']}")
    if fields["refusals_left_out"]:
        note(f"and {fields['refusals_left_out']:,} more")
