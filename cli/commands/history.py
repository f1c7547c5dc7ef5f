"""`garbagetruck cleanup history`: search the storage's record of how cleanups ended.

Invariant: every answer says which time it covers, so that "nothing found" is never taken for "not deleted".
"""

import asyncio
import datetime as dt
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import typer

from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes
from garbagetruck.cli.arguments.flags import EVERYWHERE, PAGING, Invocation, chooser, command, moment, read_choices
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, call, with_namespace
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import advised
from garbagetruck.cli.output.render import Column, Fields, ListPrinter, local_time, note
from garbagetruck.client import History, HistoryCause, HistoryOutcome, HistoryRow, Truck
from garbagetruck.client.errors import GarbageTruckError

app = typer.Typer()

QUIET_S_MAX = 3.0
"""A search that has printed nothing for this long says that it goes on."""
OUTCOMES = [each.value for each in HistoryOutcome if each is not HistoryOutcome.UNKNOWN]
CAUSES = [each.value for each in HistoryCause]
MAY_HAVE_REMOVED = (HistoryOutcome.DELETED, HistoryOutcome.UNREPORTED)
COLUMNS = (
    Column("RESOURCE"),
    Column("AT", lambda row: local_time(row["at"])),
    Column("OUTCOME", lambda row: _outcome(row)),  # noqa: PLW0108  # it is defined below
    Column("HANDLER"),
    Column("LAST HOLDER"),
    Column("TARGET"),
    Column("GENERATION", wide=True),
    Column("ACTOR", wide=True),
    Column("LABELS", wide=True),
    Column("SIZE", lambda row: _size(row)),  # noqa: PLW0108  # likewise
    Column("CAUSE", lambda row: f"{row['cause']} by {row['actor']}" if row["actor"] else row["cause"]),
    Column("REASON"),
)


@dataclass
class Sums:
    """The sizes of the listed rows."""

    deleted_bytes: int = 0
    trashed_bytes: int = 0
    unknown_sizes: int = 0

    def add(self, row: HistoryRow) -> None:
        if row.removed_bytes is None:
            self.unknown_sizes += row.outcome in MAY_HAVE_REMOVED
        elif row.trash_until_wall_ms:
            self.trashed_bytes += row.removed_bytes
        else:
            self.deleted_bytes += row.removed_bytes

    def lines(self) -> Iterator[str]:
        parts = {
            f"{format_bytes(self.deleted_bytes)} freed": self.deleted_bytes,
            f"{format_bytes(self.trashed_bytes)} moved to a trash, which only a purge frees": self.trashed_bytes,
            f"{counted(self.unknown_sizes, 'cleanup')} of unknown size": self.unknown_sizes,
        }
        if any(parts.values()):
            yield f"In these rows: {'; '.join(text for text, count in parts.items() if count)}."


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
        int | None,
        moment("--since", help="Only cleanups that ended since then: 30d, 02:00, 'yesterday 23:00', 2026-12-23."),
    ] = None,
    until: Annotated[int | None, moment("--until", help="Only cleanups that ended until then.")] = None,
    outcome: Annotated[
        list[str] | None,
        typer.Option(
            "--outcome", metavar="OUTCOME", help=f"Only with this outcome; may be repeated: {', '.join(OUTCOMES)}."
        ),
    ] = None,
    cause: Annotated[
        list[str] | None,
        typer.Option("--cause", metavar="CAUSE", help=f"Only with this cause; may be repeated: {', '.join(CAUSES)}."),
    ] = None,
) -> None:
    """Search the lasting record of deletions and keeps.

    It lists how and why cleanups ended, the latest first, and says which time the history covers. It needs a storage.
    """
    if resource == "":  # None is allowed
        raise typer.BadParameter("is empty; name a resource, or leave it out to list all", param_hint="RESOURCE")
    if since and until and since > until:
        raise typer.BadParameter("is later than --until; swap them, or add the dates", param_hint="--since")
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
        since=_datetime(since) if since else None,
        until=_datetime(until) if until else None,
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
                sums.add(row)
            if not (token := found.next_page_token) or printer.printed >= limit:
                return found

    try:
        return call(invocation, work)
    except typer.Exit as ended:
        if printer.printed and isinstance(ended.__cause__, GarbageTruckError):
            note(f"The list is incomplete: it broke off after {counted(printer.printed, 'row')}.")
        raise


def _outcome(row: Fields) -> str:
    if not (until := row["trash_until_at"]):
        return str(row["outcome"])
    is_over = dt.datetime.fromisoformat(until).timestamp() <= time.time()
    return ("deleted; was " if is_over else "") + shapes.in_trash(row)


def _size(row: Fields) -> str:
    if row["removed_bytes"] is None:
        return "unknown" if row["outcome"] in MAY_HAVE_REMOVED else ""
    return format_bytes(row["removed_bytes"]) + (" to the trash" if row["trash_until_at"] else "")


def _coverage_lines(invocation: Invocation, found: History) -> Iterator[str]:
    """Times are rounded so that the history claims no more than it covers."""
    if not found.history_since_wall_ms:
        yield "The history has recorded nothing yet, so it does not tell what was deleted."
        yield f"If that lasts, storage.history_retention is 0, or {advised(invocation, 'status')} names the cause."
        return
    since, until = _rounded_up(found.history_since_wall_ms + 1), _rounded_down(found.history_until_wall_ms - 1)
    yield f"The history reaches from {since} to {until}. It says nothing of other times."
    for gap in found.gaps:
        since, until = _rounded_down(gap.since_wall_ms), _rounded_up(gap.until_wall_ms)
        yield f"Warning: it may lack cleanups from {since} to {until}: {gap.reason}"
    if found.limited_by_grant:
        yield "Resources that your grant does not cover were left out."


def _hints(invocation: Invocation, target: str, causes: list[str] | None, *, has_rows: bool) -> Iterator[str]:
    if causes and HistoryCause.UNKNOWN not in causes:
        yield "Rows without a recorded cause, as before version 0.4, were left out; --cause unknown lists them."
    if not invocation.all_namespaces:
        yield f"Only namespace {invocation.namespace} was searched; -A searches all."
    if not has_rows:
        pending = advised(invocation, "cleanup list -A" if invocation.all_namespaces else "cleanup list")
        yield f"A cleanup that has deleted only a part has not ended; {pending} shows those."
    if target and not target.startswith("/") and ":" not in target:
        yield "If a folder above it was deleted, --target finds that only by the whole path."


def _datetime(wall_ms: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(wall_ms / 1_000, dt.UTC)


def _rounded_down(wall_ms: int) -> str:
    return local_time(_datetime(wall_ms).isoformat())


def _rounded_up(wall_ms: int) -> str:
    return _rounded_down(wall_ms + 999)
