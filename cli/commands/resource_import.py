"""`garbagetruck resource import`: makes the cluster track files and objects that already exist.

Each of them gets a *trial lease*, which protects it until a program has had time to take a lease of its own.
"""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import Annotated, NoReturn

import typer

from garbagetruck.base.plurals import counted
from garbagetruck.base.reading import TextError
from garbagetruck.cli.arguments.flags import Invocation, Root, command, duration_option
from garbagetruck.cli.arguments.host_root import Hosting
from garbagetruck.cli.calling import allow_unusable_token, run_with_client
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.importing.importer import Importer, ImportReport
from garbagetruck.cli.importing.lines import Templates, read_lines
from garbagetruck.cli.listings.formats import Format
from garbagetruck.cli.listings.spool import LINES_MAX, SPLIT, spool_input
from garbagetruck.cli.output.errors import add_error_command, describe_invalid_field
from garbagetruck.cli.output.render import Column, fail, print_note, print_record
from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError

app = typer.Typer()

CAUSES_SHOWN_MAX = 10
"""The maximum number of distinct errors that are printed when the input is rejected before anything is imported."""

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
    typer.Option(metavar="TEMPLATE", description="Each row's cleanup, as in 'file:path={path}'; may be repeated."),
]
FormatFlag = Annotated[Format | None, typer.Option(description="The listing's format, if it is ambiguous.")]
ColumnFlag = Annotated[
    str | None,
    typer.Option(metavar="NAME", description="The column that holds the names; a number if there is no header."),
]
NameTemplate = Annotated[
    str | None,
    typer.Option(
        metavar="TEMPLATE", description="Each row's resource name, as in 'uploads/{name}'. Default: '{name}'."
    ),
]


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
    file: Annotated[
        str,
        typer.Argument(metavar="FILE", description="JSON lines, or any listing if you give --cleanup; `-` is stdin."),
    ],
    cleanup: CleanupTemplates = None,
    name: NameTemplate = None,
    format: FormatFlag = None,  # noqa: A002  # typer derives the flag and its variable from this name
    column: ColumnFlag = None,
    ttl: Annotated[
        int,
        duration_option(
            description="How long the lease on each imported resource lasts. Nothing is cleaned before it ends."
        ),
    ] = "1d",  # type: ignore[assignment]  # typer parses it
    holder: Annotated[
        str, typer.Option(description="The holder of the new leases. Default: as for `lease acquire`.")
    ] = "",
    grace: Annotated[int | None, duration_option(description="Time between the last lease and the cleanup.")] = None,
    from_line: Annotated[
        int, typer.Option(metavar="N", ge=1, description="Begin with this line. The first line is 1.")
    ] = 1,
    skip_bad: Annotated[bool, typer.Option("--skip-bad", description="Skip bad lines, and import the others.")] = False,
    root: Root = "",
) -> None:
    """Start tracking existing files or objects.

    Each gets a trial lease that lasts for --ttl, and is deleted afterwards unless a program has leased or kept it. The
    command is safe to run again.
    """
    report = ImportReport(describe=partial(_describe_line_error, invocation))
    templates = Templates.from_flags(cleanup, name, format, column)
    hosting = Hosting.from_root(root)
    if root:
        hosting = run_with_client(allow_unusable_token(invocation), hosting.fetch_handlers)
    with ExitStack() as stack:
        try:
            spool, is_truncated = stack.enter_context(spool_input(file, templates.to_json_lines if templates else None))
        except OSError as error:
            raise typer.BadParameter(f"{file}: {error.strerror or error}", param_hint="FILE") from error
        except TextError as error:
            _reject_whole_input(invocation, file, error)
        if is_truncated and not skip_bad:
            _reject_whole_input(invocation, file, TextError(f"has more than {LINES_MAX:,} lines", SPLIT))
        importer = Importer(partial(read_lines, spool, ttl, grace), hosting, from_line, holder, report)
        importer.validate_lines_locally()
        if not skip_bad and not report.bad:
            _run_import_phase(invocation, importer, importer.validate_lines_on_node)
        if not skip_bad and (report.bad or report.refused):
            report.next_line = from_line
            _print_report(invocation, report, was_sent=False)
            print_note("Nothing was sent: correct these lines, or add --skip-bad.")
            raise typer.Exit(Exit.REFUSED)
        _run_import_phase(invocation, importer, importer.send_lines)
    _print_report(invocation, report)
    if any(each["reason"] == "PERMISSION_DENIED" for each in report.refusals):
        raise typer.Exit(Exit.PERMISSION)
    raise typer.Exit(Exit.REFUSED if report.refused or report.bad else Exit.DONE)


def _describe_line_error(invocation: Invocation, error: GarbageTruckError) -> str:
    """Return a message that explains why the cluster rejected an input line.

    The message calls an invalid field by its key in the line's JSON, which is the flag's name without `--`.
    """
    problems = [describe_invalid_field(each, error.metadata).removeprefix("--") for each in error.violations] or [
        error.message
    ]
    return add_error_command("; ".join(problems), error, invocation)


def _reject_whole_input(invocation: Invocation, file: str, error: TextError) -> NoReturn:
    """Report that the whole input is unusable, and exit. JSON and YAML output count the input as one bad line."""
    subject = "the input" if file == "-" else file
    problem = f"{subject} {error.problem}, so nothing was sent; {error.remedy}"
    if invocation.output.is_structured:
        report = ImportReport(lines=1, bad=1, next_line=1)
        report.add_refusal(1, None, "BAD_LINE", problem)
        _print_report(invocation, report)
    fail(problem)


def _run_import_phase(invocation: Invocation, importer: Importer, work: Callable[[Truck], Awaitable[None]]) -> None:
    """Run one phase of the import. If it fails, print the report so far and the line from which to resume."""
    try:
        run_with_client(allow_unusable_token(invocation), work)
    except typer.Exit:
        importer.report.next_line = importer.next_line
        _print_report(invocation, importer.report)
        print_note(f"The import did not finish. Run it again, or continue with --from-line {importer.next_line}.")
        raise


def _print_report(invocation: Invocation, report: ImportReport, *, was_sent: bool = True) -> None:
    report.refusals.sort(key=lambda each: each["line"])
    fields = asdict(report)
    del fields["remarks"], fields["causes"], fields["describe"]
    print_record(invocation.output, fields, IMPORT_COLUMNS, "imported")
    for key, example in report.remarks.items():
        level = "Note" if key == "kept" else "Warning"
        print_note(f"{level}: {counted(fields[key], 'line')}, for example: {example}")
    if invocation.output.is_structured:
        return
    left = report.bad + report.refused
    causes = dict(report.causes)
    for each in report.refusals:
        lines = 1 if was_sent else causes.pop(each["message"], 0)
        if lines and len(report.causes) - len(causes) <= CAUSES_SHOWN_MAX:
            named = f" ({each['resource']})" if each["resource"] else ""
            alike = f" and {lines - 1:,} more" if lines > 1 else ""
            print_note(f"line {each['line']}{named}{alike}: {each['message']}")
            left -= lines
    if left:
        print_note(f"and {left:,} more")
