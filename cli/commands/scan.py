"""`garbagetruck scan`: finds files or objects that nothing refers to, and can list them for `resource import`.

This module handles the flags and the output. The scan itself is in `cli/scan`.
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Annotated

import typer
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TimeElapsedColumn

from garbagetruck.base.files import open_replacement_file, path_is_file, path_is_link
from garbagetruck.base.hosts import HostError
from garbagetruck.base.object_stores import OBJECT_STORES, find_store_of_url
from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import Invocation, Output, command, duration_option, filter_option
from garbagetruck.cli.calling import build_client_or_raise, run_with_client
from garbagetruck.cli.exits import Exit, treat_termination_as_interrupt
from garbagetruck.cli.listings.formats import Format
from garbagetruck.cli.listings.rows import BUCKET
from garbagetruck.cli.listings.spool import LINES_MAX
from garbagetruck.cli.listings.template import NAME_WORDS, Pattern, Template
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import fail, format_local_time, print_note
from garbagetruck.cli.output.shapes import format_utc_or_none
from garbagetruck.cli.scan import guards, inputs, report
from garbagetruck.cli.scan.bucket import open_bucket
from garbagetruck.cli.scan.comparison import Advance, Comparison
from garbagetruck.cli.scan.folder import Folder
from garbagetruck.cli.scan.guards import Doubt
from garbagetruck.cli.scan.inputs import Input, Opened, Reading, References
from garbagetruck.cli.scan.inventory import SAMPLES_MAX, Inventory, ThingClass
from garbagetruck.cli.scan.objects import Objects
from garbagetruck.cli.scan.only_places import OnlyPlaces, OutsidePlacesError
from garbagetruck.cli.scan.running import run_and_capture
from garbagetruck.cli.scan.stores import ListedStore, ScanError, Store
from garbagetruck.cli.scan.trials import Trial, keep_commands
from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError

app = typer.Typer()

GIVE_REFERENCES = "give --references FILE, or, after --, a command that prints the names in use"

CleanupTemplate = Annotated[
    list[str], typer.Option(metavar="TEMPLATE", description="Each file's cleanup, as in 'file:path={path}'.")
]
ReferencesCommand = Annotated[
    list[str] | None, typer.Argument(metavar="[COMMAND]", description="A program that prints the references, after --.")
]
BUCKET_ADDRESSES = " or ".join(f"{each.url_start}{each.bucket_word.upper()}/PREFIX" for each in OBJECT_STORES)
BucketAddress = Annotated[
    str, filter_option(metavar="URL", description=f"Scan {BUCKET_ADDRESSES}. Names are full object keys.")
]
ReferenceFiles = Annotated[
    list[str] | None, typer.Option(metavar="FILE", description="The names in use; `-` is stdin. May be repeated.")
]
ScannedFolder = Annotated[str, filter_option(metavar="DIR", description="Scan this folder. Names are relative to it.")]
NamePrefix = Annotated[str, filter_option(description="With --folder or --listing: scan only names with this prefix.")]
ReferenceColumns = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME",
        description="The column that holds the names in a list of references. Give it once for all lists, or once"
        " for each list.",
    ),
]
ListingFormat = Annotated[Format | None, typer.Option(description="The listing's format, if it is ambiguous.")]
ListingColumn = Annotated[str | None, typer.Option(metavar="NAME", description="The listing's column of names.")]


@command(
    app,
    "scan",
    examples=[
        "garbagetruck scan --folder /srv/uploads --cleanup 'file:path={path}' --references used.txt",
        "garbagetruck scan --bucket s3://media/tmp/ --cleanup 's3:key={key}' -- psql -Atc 'SELECT key FROM uploads'",
    ],
)
def scan(  # noqa: PLR0913, PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    context: typer.Context,
    cleanup: CleanupTemplate,
    argv: ReferencesCommand = None,
    folder: ScannedFolder = "",
    bucket: BucketAddress = "",
    listing: Annotated[str, filter_option(metavar="FILE", description="Scan what this file lists; `-` is stdin.")] = "",
    prefix: NamePrefix = "",
    references: ReferenceFiles = None,
    older_than: Annotated[
        int, duration_option(description="Report only files that have not changed for this long.")
    ] = "3d",  # type: ignore[assignment]  # typer parses it
    import_file: Annotated[
        str, typer.Option(metavar="FILE", description="Write the findings here, for `resource import`.")
    ] = "",
    name: Annotated[
        str, typer.Option(metavar="TEMPLATE", description="A resource's name in the import file.")
    ] = "{name}",
    allow: Annotated[
        list[Doubt] | None, typer.Option(description="Write the import file despite this problem; may be repeated.")
    ] = None,
    format: Annotated[Format | None, typer.Option(description="The references' format, if it is ambiguous.")] = None,  # noqa: A002
    column: ReferenceColumns = None,
    listing_format: ListingFormat = None,
    listing_column: ListingColumn = None,
    endpoint_url: Annotated[
        str, typer.Option(metavar="URL", description="With --bucket: the S3 server, or the Azure account.")
    ] = "",
) -> None:
    """Find files or objects that nothing refers to. It deletes nothing.

    A thing is reported as unexplained if it is old enough, the cluster neither tracks nor keeps it, and your references
    do not mention it. References that match nothing are reported as missing. Where rows hold the files, the cluster
    asks their database, so you need no references. See `garbagetruck docs scan`.
    """
    started_s = time.time()
    references = references or []
    _check_flags(invocation, [folder, bucket, listing], references, cleanup)
    _check_columns(column or [], references, has_command=bool(argv))
    template = Template.parse(cleanup[0])
    pattern = Pattern.parse_name(name)
    if not listing:
        _check_placeholders({*template.placeholders, *pattern.placeholders}, bucket)
    if argv and "--" not in context.meta["typed"][1]:
        raise typer.BadParameter(f"{argv[0]!r} is not the value of any flag; if it is a command, write it after --")
    only_places = OnlyPlaces() if import_file and not (references or argv) else None
    if import_file and not only_places:
        _check_import_file(import_file, [*references, listing])
    with treat_termination_as_interrupt(), _exit_on_scan_error(), ExitStack() as stack:
        used = list(inputs.open_references(references, argv or (), format, column or [], stack))
        started_s = min([started_s, *(x.file.modified_s for x in used if x.file and x.file.modified_s is not None)])
        listed = Reading(bucket or inputs.display_name(listing), listing_format, listing_column, "--listing-")
        with _demand_references_outside(only_places) if only_places else nullcontext():
            store = _open_store(folder, bucket, listing, listed, prefix=prefix, endpoint_url=endpoint_url, stack=stack)
            comparison = Comparison(store, template, pattern, Inventory(started_s - older_than / 1_000))
            with listed.convert_to_scan_errors():
                _read_store(invocation, comparison, only_places)
        if only_places:
            _check_import_file(import_file, [listing])
        trials = _compare_with_references(invocation, comparison, used, stack)
        _report_and_write_import_file(invocation, comparison, used, trials, import_file, allow or ())


def _check_flags(invocation: Invocation, stores: list[str], references: list[str], cleanups: list[str]) -> None:
    if sum(map(bool, stores)) != 1:
        raise typer.BadParameter("specify exactly one store, with --folder, --bucket or --listing")
    if [*references, stores[-1]].count("-") > 1:
        raise typer.BadParameter("only one list can come from stdin; save the others in files")
    if cleanups[1:]:
        raise typer.BadParameter("is given twice; give only the cleanup for the scanned files", param_hint="--cleanup")
    if invocation.output is Output.NAME:
        raise typer.BadParameter(
            "`name` is not supported for a scan's report; use --import-file, or -o json", param_hint="--output"
        )


def _check_columns(columns: list[str], references: list[str], *, has_command: bool) -> None:
    """Raise a usage error unless --column is given at most once, or once for each list of references."""
    list_count = len(references) + (1 if has_command else 0)
    if len(columns) > 1 and len(columns) != list_count:
        raise typer.BadParameter("must be given once, or once for each list of references", param_hint="--column")


def _check_placeholders(placeholders: set[str], bucket: str) -> None:
    """Raise a usage error if a template for a folder or bucket uses a placeholder that only a listing provides."""
    unknown = placeholders - NAME_WORDS
    if bucket:
        unknown -= {BUCKET}
    if store := find_store_of_url(bucket):
        unknown -= {store.bucket_word}
    if unknown:
        raise typer.BadParameter(
            f"only a listing has columns such as {{{min(unknown)}}}; for a folder or bucket, use {{name}}"
        )


def _check_import_file(file: str, read: list[str]) -> None:
    path = Path(file)
    if file == "-" or (os.path.lexists(path) and (path_is_link(path) or not path_is_file(path))):
        problem = f"{file} is not a regular file; specify another path"
    elif os.path.realpath(file) in [os.path.realpath(each) for each in read if each]:
        problem = f"{file} is an input of this scan; specify another file"
    elif not os.access(path.parent, os.W_OK):
        problem = f"cannot be written in {path.parent}; specify a path in a writable folder"
    else:
        return
    raise typer.BadParameter(problem, param_hint="--import-file")


def _open_store(
    folder: str, bucket: str, listing: str, listed: Reading, *, prefix: str, endpoint_url: str, stack: ExitStack
) -> Store:
    if bucket:
        return _open_bucket(bucket, prefix, endpoint_url, stack)
    if folder:
        return Folder(folder, prefix)
    return ListedStore(listed.start_parsing(Input(listing, stack).file).rows, prefix)


def _open_bucket(address: str, prefix: str, endpoint_url: str, stack: ExitStack) -> Store:
    if prefix:
        store = find_store_of_url(address) or OBJECT_STORES[0]
        remedy = f"write a bucket's prefix into --bucket, as in {store.url_start}media/tmp/"
        raise typer.BadParameter(remedy, param_hint="--prefix")
    return Objects(stack.enter_context(open_bucket(address, endpoint_url=endpoint_url)))


def _read_store(invocation: Invocation, comparison: Comparison, only_places: OnlyPlaces | None) -> None:
    async def read(truck: Truck, advance: Advance) -> None:
        with only_places.require_place_before(GarbageTruckError) if only_places else nullcontext():
            await comparison.read_store(truck, advance, only_places)

    if only_places:
        with only_places.require_place_before(ValueError):
            _ = build_client_or_raise(invocation)  # it only checks the flags, and opens no connection
    with _progress_bar("things") as advance:
        run_with_client(invocation, partial(read, advance=advance))


@contextmanager
def _demand_references_outside(places: OnlyPlaces) -> Iterator[None]:
    """Raise a usage error unless the body finds that the whole store lies in places whose files rows hold."""
    try:
        with places.require_place_before(ScanError, HostError, typer.BadParameter):
            yield
    except OutsidePlacesError:
        problem = "needs references, because things that the cluster does not track may still be in use"
        otherwise = ", or scan only a place whose files rows hold" if places.has_seen_place else ""
        raise typer.BadParameter(f"{problem}; {GIVE_REFERENCES}{otherwise}", param_hint="--import-file") from None


def _has_only_places(inventory: Inventory) -> bool:
    """Return True if the database has been asked about everything that the scan has found."""
    return bool(inventory.things) and all(each.is_in_place for each in inventory.things.values())


def _compare_with_references(
    invocation: Invocation, comparison: Comparison, used: list[References], stack: ExitStack
) -> list[Trial]:
    """Compare the scanned files with the user's references. The store must have been read already.

    Return the resources that the cluster is going to delete although the references name them.
    """
    lists = [_read_references(invocation, comparison, each, stack) for each in used]
    with _progress_bar("second look"):
        comparison.finish_matching(each.file.folder for each in used if each.file)
    if not used:
        return []
    with _progress_bar("mentions"):
        comparison.search_for_mentions((each.summary.title, each.text) for each in lists)
    for each in used:
        if each.file:
            each.file.check_unchanged()
    return run_with_client(invocation, partial(comparison.find_referenced_pending_deletions, invocation=invocation))


def _read_references(invocation: Invocation, comparison: Comparison, used: References, stack: ExitStack) -> Opened:
    opened = used.opened or used.reading.start_parsing(stack.enter_context(run_and_capture(used.argv, print_note)))
    comparison.inventory.begin_reference_list(opened.summary)
    with used.reading.convert_to_scan_errors(), _progress_bar("references") as advance:
        run_with_client(invocation, partial(comparison.read_references, opened.rows, advance=advance))
    return opened


@contextmanager
def _exit_on_scan_error() -> Iterator[None]:
    try:
        yield
    except (ScanError, HostError) as error:
        fail(error)


@contextmanager
def _progress_bar(title: str) -> Iterator[Advance]:
    """Show a progress bar if stderr is a terminal.

    The total is unknown, so the bar shows a count and the elapsed time.
    """
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _: None
        return
    columns = ("{task.description}", BarColumn(), "{task.completed:,.0f}", TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        yield partial(bar.advance, bar.add_task(title, total=None))


def _report_and_write_import_file(
    invocation: Invocation,
    comparison: Comparison,
    used: list[References],
    trials: list[Trial],
    file: str,
    allowed: Sequence[Doubt],
) -> None:
    """Print the report and its warnings, and write the import file if one was requested.

    Exit without writing the file if the result is unreliable for a reason that --allow does not cover.
    """
    has_references = bool(used) or _has_only_places(comparison.inventory)
    doubts = guards.find_reasons_to_distrust_scan(comparison.inventory) if has_references else {}
    if any(each.file and each.file.modified_s is None for each in used):
        doubts[Doubt.PIPE] = "references from a pipe may be incomplete if its writer failed; write the command after --"
    if problems := [each for each in (comparison.describe_uncertainty(), _describe_lost_keeps(comparison)) if each]:
        doubts[Doubt.UNVERIFIED] = ". And ".join(problems)
    fields = report.build_report_fields(comparison.inventory) | {
        "doubts": {each.value: text for each, text in doubts.items()}
    }
    keeps = list(keep_commands(invocation, trials))
    on_trial = [{key: getattr(each, key) for key in ("namespace", "resource", "command")} for each in trials]
    report.print_report(invocation.output, fields | {"on_trial": on_trial, "keep_commands": keeps})
    for line in chain(
        _generate_scan_result_notes(comparison, used),
        _generate_lost_keep_warnings(invocation, trials, keeps),
        _generate_import_expiry_warnings(trials),
    ):
        print_note(line)
    for each in doubts.values():
        print_note(f"Warning: {each}")
    if not file:
        return
    if missing_flags := " ".join(f"--allow {each}" for each in doubts if each not in allowed):
        stale = " (the existing file is from an earlier run)" if os.path.lexists(file) else ""
        problem = f"{file} was not written{stale}, because it could list things that are in use"
        fail(f"{problem}; remove the cause of each warning, or add {missing_flags}", Exit.PRECONDITION)
    _write_import_file(invocation, comparison, file)


def _describe_lost_keeps(comparison: Comparison) -> str:
    """Return why an unexplained thing may be permanent, or "" if none can be. In a place, the rows decide."""
    keeps = comparison.keeps
    if all(each.is_in_place for _, each in comparison.inventory.unexplained_things()):
        return ""
    danger = "so an unexplained thing may be permanent; check that your references list all that was kept"
    if not keeps.keeps_remembered:
        return f"the cluster remembers no keeps, {danger}"
    if not keeps.keeps_since_ms:
        return ""
    since = format_local_time(format_utc_or_none(keeps.keeps_since_wall_ms))
    when = f"before {since}" if since else "long ago"
    return f"the cluster may not remember what was kept {when}, {danger}"


def _generate_scan_result_notes(comparison: Comparison, used: list[References]) -> Iterator[str]:
    """Yield notes and warnings that help the user to interpret the scan's result."""
    inventory = comparison.inventory
    if comparison.example is None:
        yield "Note: the scan found nothing; check the store's name and the prefix"
    elif origin := comparison.store.origin:
        name, target = comparison.example
        yield f"Note: check that {name!r} of {origin} is the same thing as {target}"
    kinds = {each.kind for each in inventory.things.values()}
    if isinstance(comparison.store, Folder) and ThingClass.YOUNG in kinds and ThingClass.UNEXPLAINED not in kinds:
        yield "Note: a file also counts as young if it was recently copied, moved, linked, or given a new owner or mode"
    if in_places := sum(each.is_in_place for each in inventory.things.values()):
        held = sum(each.is_held_by_rows for each in inventory.things.values())
        yield f"Note: the database was asked about {counted(in_places, 'thing')} in places, and rows hold {held:,}"
    if not (used or _has_only_places(inventory)):
        yield f"Note: without references, the things reported as unexplained may still be in use; {GIVE_REFERENCES}"
    if inventory.refused:
        reference, refusal = next(iter(inventory.refused.items()))
        example = f"{reference!r}: {refusal}"
        yield f"Warning: the handler refuses {counted(len(inventory.refused), 'reference')}, such as {example}"
    if comparison.linked and (absent := comparison.linked.tracer.absent):
        yield (
            f"Warning: the reference {absent!r} leads to nothing on this machine. If such paths are symbolic links on"
            " another machine, the scan cannot see which files they use; scan there, or list their targets"
        )


def _generate_lost_keep_warnings(invocation: Invocation, trials: list[Trial], keeps: list[str]) -> Iterator[str]:
    """Yield a warning about resources that the application still uses, but that a restore has put at risk.

    These resources may have been made permanent after the backup was taken, so the restored cluster may not know that.
    Also yield the commands that make them permanent again.
    """
    if number := sum(each.in_doubt for each in trials):
        yield (
            f"Warning: your application still refers to {counted(number, 'thing')} that --end-wait would delete,"
            " because a restore may have lost keeps (state in_doubt)"
        )
    if not invocation.output.is_structured:
        yield from (f"To keep the referenced things, run `{each}`" for each in keeps)


def _generate_import_expiry_warnings(trials: list[Trial]) -> Iterator[str]:
    """Yield warnings about imported resources that the application still uses, but that are going to be deleted.

    They will be deleted when the lease that `resource import` took on them expires.
    """
    trials = [each for each in trials if not each.in_doubt]
    for each in trials[:SAMPLES_MAX]:
        yield (
            f"Warning: {each.resource!r} is referenced, but on trial: it will be deleted unless a program leases it. "
            f"To end the trial without a deletion, run `{each.command}`"
        )
    if trials[SAMPLES_MAX:]:
        yield (
            f"Warning: {len(trials) - SAMPLES_MAX:,} more resources are referenced, but will be deleted unless a"
            " program leases them; with -o json, `on_trial` lists the commands that prevent this"
        )


def _write_import_file(invocation: Invocation, comparison: Comparison, file: str) -> None:
    try:
        with open_replacement_file(Path(file), shared_folder=True) as written:
            written.writelines(islice(comparison.generate_import_lines(), LINES_MAX))
    except OSError as error:
        fail(f"{file} was not written: {error.strerror}; specify another path for --import-file")
    count = sum(1 for _ in comparison.inventory.unexplained_things())
    importing = format_inline_command(invocation, "resource import", file)
    print_note(
        f"Wrote {counted(min(count, LINES_MAX), 'thing')} to {file}."
        f" If you run {importing}, they will be deleted in a day."
    )
    if count > LINES_MAX:
        print_note(
            f"That is the limit for one import. Import these, and scan again for the other {count - LINES_MAX:,}."
        )
