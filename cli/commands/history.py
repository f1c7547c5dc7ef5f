"""`garbagetruck cleanup history`: search the storage's record of how cleanups ended.

Invariant: every answer says which time it covers, so that "nothing found" is never taken for "not deleted".
"""

import asyncio
import sys
from collections.abc import Iterator
from dataclasses import asdict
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
    choices,
    chooser,
    command,
    moment,
    period,
    read_choices,
)
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, call, with_namespace
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import advised
from garbagetruck.cli.output.render import Column, ListPrinter, local_time, note
from garbagetruck.client import History, HistoryCause, HistoryOutcome, Truck
from garbagetruck.client.errors import GarbageTruckError

app = typer.Typer()

QUIET_S_MAX = 3.0
"""A search that has printed nothing for this long says that it goes on."""
OUTCOMES = [each.value for each in HistoryOutcome if each is not HistoryOutcome.UNKNOWN]
CAUSES = [each.value for each in HistoryCause]
COLUMNS = (
    Column("RESOURCE"),
    Column("AT", lambda row: local_time(row["at"])),
    Column("OUTCOME", lambda row: shapes.in_trash(row).replace("was ", "deleted; was ") or row["outcome"]),
    Column("HANDLER"),
    Column("LAST HOLDER"),
    Column("TARGET"),
    Column("GENERATION", wide=True),
    Column("ACTOR", wide=True),
    Column("LABELS", wide=True),
    Column(
        "SIZE",
        lambda row: words.size_words(row["outcome"], row["removed_bytes"], is_trashed=bool(row["trash_until_at"])),
    ),
    Column("CAUSE", lambda row: words.cause_words(row["cause"], row["actor"])),
    Column("REASON"),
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
def history(
    invocation: Invocation,
    resource: Annotated[str | None, typer.Argument(metavar="[RESOURCE]", help="Only this resource.")] = None,
    *,
    prefix: Annotated[str, chooser(help="Only resources whose names have this prefix.")] = "",
    target: Annotated[str, chooser(help="Only if the target contains this text, or is a folder above it.")] = "",
    since: Annotated[
        Moment | None,
        moment("--since", help="Only cleanups that ended since then: 30d, 02:00, 'yesterday 23:00', 2026-12-23."),
    ] = None,
    until: Annotated[Moment | None, moment("--until", help="Only cleanups that ended until then.")] = None,
    outcome: Annotated[list[str] | None, choices("outcome", OUTCOMES)] = None,
    cause: Annotated[list[str] | None, choices("cause", CAUSES)] = None,
) -> None:
    """Search the lasting record of deletions and keeps.

    It lists how and why cleanups ended, the latest first, and which period it covers. The nodes need a storage for it.
    """
    if resource == "":  # None is allowed
        raise typer.BadParameter("is empty; name a resource, or leave it out to list all", param_hint="RESOURCE")
    printer = ListPrinter(
        invocation.output, "cleanups", with_namespace(COLUMNS) if invocation.all_namespaces else COLUMNS, "resource"
    )
    sums = Sums()
    found = _print_rows(
        invocation,
        printer,
        sums,
        resource=resource or "",
        name_prefix=prefix,
        target=target,
        outcomes=[HistoryOutcome(each) for each in read_choices(outcome, OUTCOMES, "outcome")],
        causes=[HistoryCause(each) for each in read_choices(cause, CAUSES, "cause")],
        **period(since, until),
    )
    printer.finish(found.next_page_token, **shapes.to_json(found), **asdict(sums))
    if not invocation.output.is_structured:
        hints = _hints(invocation, target, cause, has_rows=bool(printer.printed))
        note(*sums.lines(), *_coverage_lines(invocation, found), *hints)


def _print_rows(invocation: Invocation, printer: ListPrinter, sums: Sums, **filters: Any) -> History:
    """Print the rows while they arrive, and return the last answer."""
    limit = invocation.rows_max or sys.maxsize

    def tell_if_quiet() -> None:
        if not printer.printed:
            note("Still searching; --since shortens a search.")

    async def work(truck: Truck) -> History:
        token = invocation.page_token
        asyncio.get_running_loop().call_later(QUIET_S_MAX, tell_if_quiet)
        while True:
            size = min(PAGE_ITEMS_MAX, limit - printer.printed)
            found = await truck.cleanups.history(
                **filters, all_namespaces=invocation.all_namespaces, limit=size, page_token=token
            )
            printer.add(list(map(shapes.to_json, found.rows)))
            for row in found.rows:
                sums.add(row.outcome, row.removed_bytes, is_trashed=bool(row.trash_until_wall_ms))
            if not (token := found.next_page_token) or printer.printed >= limit:
                return found

    try:
        return call(invocation, work)
    except typer.Exit as ended:
        if printer.printed and isinstance(ended.__cause__, GarbageTruckError):
            note(f"The list is incomplete: it broke off after {counted(printer.printed, 'row')}.")
        raise


def _coverage_lines(invocation: Invocation, found: History) -> Iterator[str]:
    if not found.history_since_wall_ms:
        yield "The history has recorded nothing yet, so it does not tell what was deleted."
        yield f"If that lasts, storage.history_retention is 0, or {advised(invocation, 'status')} names the cause."
        return
    yield words.reach_words(found.history_since_wall_ms, found.history_until_wall_ms, shapes.local)
    for gap in found.gaps:
        yield f"Warning: it {words.gap_words(gap.since_wall_ms, gap.until_wall_ms, gap.reason, shapes.local)}"
    if found.limited_by_grant:
        yield words.LIMITED_BY_GRANT


def _hints(invocation: Invocation, target: str, causes: list[str] | None, *, has_rows: bool) -> Iterator[str]:
    if causes and HistoryCause.UNKNOWN not in causes:
        yield "Rows without a recorded cause, as before version 0.4, were left out; --cause unknown lists them."
    if not invocation.all_namespaces:
        yield f"Only namespace {invocation.namespace} was searched; -A searches all."
    if not has_rows:
        pending = advised(invocation, "cleanup list -A" if invocation.all_namespaces else "cleanup list")
        yield f"Cleanups that have deleted only a part are not listed here; {pending} shows them."
    yield from words.target_hints(target)
