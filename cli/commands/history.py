"""`garbagetruck cleanup history`: searches the history of finished cleanups, which is kept in the cluster's storage.

The output states which period the history covers, so that "nothing found" is not mistaken for "not deleted".
"""

import asyncio
import sys
from collections.abc import Iterator
from typing import Annotated, Any

import typer

from garbagetruck.base import history as words
from garbagetruck.base.history import Sums
from garbagetruck.base.moments import Moment
from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import (
    EVERYWHERE,
    PAGING,
    Invocation,
    choice_option,
    command,
    filter_option,
    parse_time_range,
    time_option,
    validate_choices,
)
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, run_with_client, with_namespace_column
from garbagetruck.cli.locating import print_hints_for_no_match
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import Column, ListPrinter, format_local_time, print_note
from garbagetruck.client import History, HistoryCause, HistoryOutcome, HistoryRow, Truck
from garbagetruck.client.errors import GarbageTruckError

app = typer.Typer()

QUIET_S_MAX = 3.0
"""The number of seconds without a result after which the command prints "Still searching"."""
OUTCOMES = [each.value for each in HistoryOutcome if each is not HistoryOutcome.UNKNOWN] + [words.SPARED]
CAUSES = [each.value for each in HistoryCause]
COLUMNS = (
    Column("RESOURCE"),
    Column("AT", lambda row: format_local_time(row["at"])),
    Column(
        "OUTCOME",
        lambda row: (
            shapes.describe_trash_status(row).replace("was ", "deleted; was ")
            or words.name_outcome(row["outcome"], row["cause"])
        ),
    ),
    Column("HANDLER"),
    Column("LAST HOLDER"),
    Column("TARGET"),
    Column("GENERATION", wide=True),
    Column("ACTOR", wide=True),
    Column("LABELS", wide=True),
    Column(
        "SIZE",
        lambda row: words.format_removed_size(
            row["outcome"], row["removed_bytes"], is_trashed=bool(row["trash_until_at"])
        ),
    ),
    Column("CAUSE", lambda row: words.format_cause(row["cause"], row["actor"])),
    Column("REASON", lambda row: words.format_reason(row["cause"], row["reason"])),
    Column("PROGRAM", lambda row: row["labels"].get("program")),
)


@command(
    app,
    "history",
    EVERYWHERE,
    PAGING,
    examples=[
        "garbagetruck cleanup history uploads/42",
        "garbagetruck cleanup history -A --target /srv/files/reel.txt --since 30d",
        "garbagetruck cleanup history --outcome deleted --since 02:00 --until 03:00 -o json",
        "garbagetruck cleanup history --cause erased --since 30d",
    ],
)
def search_history(
    invocation: Invocation,
    resource: Annotated[str | None, typer.Argument(metavar="[RESOURCE]", description="Only this resource.")] = None,
    *,
    prefix: Annotated[str, filter_option(description="Only resources whose names have this prefix.")] = "",
    target: Annotated[
        str,
        filter_option(description="Only if the target contains this text, or if the text is a path inside the target."),
    ] = "",
    since: Annotated[
        Moment | None,
        time_option(
            "--since",
            description="Only cleanups that ended since this time: 30d, 02:00, 'yesterday 23:00', 2026-12-23.",
        ),
    ] = None,
    until: Annotated[
        Moment | None, time_option("--until", description="Only cleanups that ended up to this time.")
    ] = None,
    outcome: Annotated[list[str] | None, choice_option("outcome", OUTCOMES)] = None,
    cause: Annotated[list[str] | None, choice_option("cause", CAUSES)] = None,
) -> None:
    """Search the long-term history of deletions and keeps.

    It lists how and why cleanups ended, newest first, and states which period the history covers. The history exists
    only if the nodes are configured with a storage.
    """
    if resource == "":  # an omitted argument is None, and is allowed
        raise typer.BadParameter(
            "is empty; specify a resource, or omit the argument to list all resources", param_hint="RESOURCE"
        )
    printer = ListPrinter(
        invocation.output,
        "cleanups",
        with_namespace_column(COLUMNS) if invocation.all_namespaces else COLUMNS,
        "resource",
    )
    sums = Sums()
    outcomes = validate_choices(outcome, OUTCOMES, "outcome")
    found = _print_rows(
        invocation,
        printer,
        sums,
        outcomes,
        resource=resource or "",
        name_prefix=prefix,
        target=target,
        causes=[HistoryCause(each) for each in validate_choices(cause, CAUSES, "cause")],
        **parse_time_range(since, until),
    )
    printer.finish(found.next_page_token, **shapes.to_json(found), **sums.to_json())
    if not printer.printed:
        print_hints_for_no_match(invocation, names=(prefix,), target=target)
    if not invocation.output.is_structured:
        hints = _suggest_wider_searches(invocation, target, cause, has_rows=bool(printer.printed))
        print_note(*sums.format_summary(), *_describe_history_coverage(invocation, found), *hints)


def _print_rows(
    invocation: Invocation, printer: ListPrinter, sums: Sums, outcomes: list[str], **filters: Any
) -> History:
    """Print the matching rows page by page, add their sizes to `sums`, and return the last page."""
    limit = invocation.rows_max or sys.maxsize
    filters["outcomes"] = [HistoryOutcome.KEPT if each == words.SPARED else HistoryOutcome(each) for each in outcomes]

    def is_wanted(row: HistoryRow) -> bool:
        """The cluster cannot leave out the real keeps, because it stores a spared file as kept, too."""
        is_keep = words.name_outcome(row.outcome, row.cause) == HistoryOutcome.KEPT
        return not (is_keep and outcomes) or HistoryOutcome.KEPT in outcomes

    def report_slow_search() -> None:
        if not printer.printed:
            print_note("Still searching; --since shortens a search.")

    async def print_pages(truck: Truck) -> History:
        token = invocation.page_token
        asyncio.get_running_loop().call_later(QUIET_S_MAX, report_slow_search)
        while True:
            size = min(PAGE_ITEMS_MAX, limit - printer.printed)
            found = await truck.cleanups.history(
                **filters, all_namespaces=invocation.all_namespaces, limit=size, page_token=token
            )
            rows = list(filter(is_wanted, found.rows))
            printer.add(list(map(shapes.to_json, rows)))
            for row in rows:
                sums.add(
                    words.name_outcome(row.outcome, row.cause),
                    row.removed_bytes,
                    is_trashed=bool(row.trash_until_wall_ms),
                )
            token = found.next_page_token
            if not token or printer.printed >= limit:
                return found

    try:
        return run_with_client(invocation, print_pages)
    except typer.Exit as ended:
        if printer.printed and isinstance(ended.__cause__, GarbageTruckError):
            print_note(f"The list is incomplete: it was interrupted after {counted(printer.printed, 'row')}.")
        raise


def _describe_history_coverage(invocation: Invocation, found: History) -> Iterator[str]:
    """Yield lines that state which period the history covers, and where it is incomplete."""
    if not found.history_since_wall_ms:
        yield "The history has recorded nothing yet, so it cannot show what was deleted."
        yield (
            "If the history stays empty, either storage.history_retention is 0,"
            f" or {format_inline_command(invocation, 'status')} shows the cause."
        )
        return
    yield words.describe_coverage(
        found.history_since_wall_ms, found.history_until_wall_ms, shapes.format_unix_ms_as_local_time
    )
    for gap in found.gaps:
        missing = words.describe_gap(
            gap.since_wall_ms, gap.until_wall_ms, gap.reason, shapes.format_unix_ms_as_local_time
        )
        yield f"Warning: the history {missing}"
    if found.limited_by_grant:
        yield words.LIMITED_BY_GRANT


def _suggest_wider_searches(
    invocation: Invocation, target: str, causes: list[str] | None, *, has_rows: bool
) -> Iterator[str]:
    """Yield hints on what the search has left out, and how to widen it."""
    if causes and HistoryCause.UNKNOWN not in causes:
        yield "Rows without a recorded cause (from before version 0.4) were left out; --cause unknown lists them."
    if not invocation.all_namespaces:
        yield f"Only namespace {invocation.namespace} was searched; -A searches all namespaces."
    if not has_rows:
        pending = format_inline_command(invocation, "cleanup list -A" if invocation.all_namespaces else "cleanup list")
        yield f"Cleanups that have deleted only part of their data are not listed here; {pending} shows them."
    yield from words.suggest_search_tips(target)
