"""`garbagetruck cleanup`: show, pause and resume cleanups, and retry, discard or finish stuck ones.

To *settle* a cleanup means to apply an operator's decision to it, which is called a *verdict*.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import batched, groupby
from typing import Annotated, Any, NoReturn

import typer

from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.forecasts import RESOURCES_MAX, Change
from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.moments import Moment
from garbagetruck.base.object_stores import is_object_target
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.waits import IN_USE_RISK, ROUTINE, Wait
from garbagetruck.cli.arguments.cleanups import (
    cleanups_blocked_by_keep,
    get_record_cleanups,
    read_cleanups,
    with_resource_context,
)
from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    EVERYWHERE,
    MUTATION,
    PAGING,
    SELECTION,
    Invocation,
    choice_option,
    command,
    duration_option,
    filter_option,
    parse_time_range,
    time_option,
    validate_choices,
)
from garbagetruck.cli.calling import (
    PAGE_ITEMS_MAX,
    build_client,
    fetch_rows,
    list_across_namespaces,
    print_listing,
    run_concurrently,
    run_with_client,
    with_namespace_column,
)
from garbagetruck.cli.commands import cleanup_pauses, history
from garbagetruck.cli.commands.host_names import (
    HOSTS_SHOWN_MAX,
    find_host,
    get_cleanup_host_ids,
    sort_prefix_matches_first,
)
from garbagetruck.cli.confirming import NAMES_SHOWN_MAX, confirm_change, fetch_forecast, print_forecast
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.locating import hints_if_empty, print_hints_for_no_match, warn_that_rows_still_decide
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import TO_ERASE, add_full_commands, format_erasing_advice, format_inline_command
from garbagetruck.cli.output.events import format_local_or_cluster_time
from garbagetruck.cli.output.render import (
    Column,
    Fields,
    ListPrinter,
    Progress,
    fail,
    print_list,
    print_note,
    print_record,
    print_result,
)
from garbagetruck.client import (
    CleanupOutcome,
    Listing,
    Page,
    PendingCleanup,
    PlacePreview,
    Resource,
    ResourceState,
    Story,
    Truck,
    Verdict,
)
from garbagetruck.client.errors import GarbageTruckError, Refused, ResourceChanged, ResourceNotFound
from garbagetruck.client.world import user_at_host

FILTERS = ("handler", "prefix", "error_contains", "older_than")


@dataclass(frozen=True)
class Filtered(Invocation):
    """An `Invocation` with the flags that filter cleanups. If none of them is given, every cleanup matches."""

    handler: Annotated[str, filter_option(description="Only cleanups by this handler.")] = ""
    prefix: Annotated[str, filter_option(description="Only resources whose names have this prefix.")] = ""
    error_contains: Annotated[
        str, filter_option(metavar="TEXT", description="Only if the last error contains this text, ignoring case.")
    ] = ""
    older_than: Annotated[
        int, duration_option("--older-than", description="Only if the last lease ended at least this long ago.")
    ] = "0s"  # type: ignore[assignment]  # typer parses defaults, too

    def list_cleanups(
        self, truck: Truck, states: Collection[ResourceState], page_size: int, **filters: Any
    ) -> Listing[PendingCleanup]:
        """List the cleanups that match the filter flags. `filters` are extra keyword arguments for `Cleanups.list`."""
        return truck.cleanups.list(
            states=states,
            handler=self.handler,
            name_prefix=self.prefix,
            error_contains=self.error_contains,
            orphaned_for=self.older_than / 1_000,
            page_size=page_size,
            **filters,
        )


def _time_until_cleanup_ms(row: Fields) -> int:
    """Return the milliseconds until the row's resource is expected to be cleaned.

    If no time is expected, return the time until the cleanup is due, as if nothing were blocking it.
    """
    left_ms: int = (row["expected_end"] or {}).get("in_ms") or row["due_in_ms"]
    return left_ms


def _get_cleanup_wait_reason(row: Fields) -> str | None:
    """Return what the row's cleanup is waiting for, such as "timer", or None if no wait with a known end remains."""
    end = row["expected_end"]
    return end["kind"].replace("_", " ") if end and end["in_ms"] else None


def _get_who_is_asked(row: Fields) -> str:
    """Return whom the row's cleanup asks before it deletes, such as "the database", or "" if it asks nobody."""
    whom: str = (row["expected_end"] or {}).get("asks_first", "")
    return whom


# -- Commands ----------------------------------------------------------------------------------------------------------

app = typer.Typer(name="cleanup", description="Show, pause, retry and discard cleanups.", no_args_is_help=True)
app.add_typer(cleanup_pauses.app)
app.add_typer(history.app)

WITHIN_DEFAULT = "1h"
DONE = "done"
STATES = ["orphaned", "due", "claimed", "dead_letter", DONE]
FINAL_OUTCOMES = frozenset({CleanupOutcome.DELETED, CleanupOutcome.ALREADY_GONE, CleanupOutcome.SETTLED})
OUTCOMES = [each.value for each in CleanupOutcome if each not in {CleanupOutcome.UNKNOWN, CleanupOutcome.KEPT}]
HANDLER = Column("HANDLER", lambda row: shapes.format_steps(row, "handler") or row["handler"])
TARGET = Column("TARGET", lambda row: shapes.format_steps(row, "target") or row["target"], wide=True)
OUTCOME = Column("OUTCOME", lambda row: row["outcome_detail"] or row["last_error"])
BECAUSE = Column("BECAUSE", lambda row: None if row["blocked_by"] == row["outcome"] else row["blocked_because"])
COLUMNS = (
    Column("RESOURCE"),
    Column("STATE"),
    HANDLER,
    Column("ATTEMPTS"),
    Column("BLOCKED BY"),
    OUTCOME,
    Column("ENDS", shapes.describe_expected_end),
    Column("DUE AT", lambda row: format_local_or_cluster_time(row["due_at"], row["due_ms"]), wide=True),
    TARGET,
    Column("EXECUTOR", lambda row: row["claim"] and row["claim"]["executor"], wide=True),
)
PREVIEW_COLUMNS = (
    Column("RESOURCE"),
    Column("STATE"),
    HANDLER,
    Column("IN", lambda row: None if row["state"] == "dead_letter" else format_remaining(_time_until_cleanup_ms(row))),
    Column("HELD BACK BY", "blocked_by"),
    BECAUSE,
    Column("OUTCOME", lambda row: row["outcome"] if row["state"] == "dead_letter" else row["outcome_detail"]),
    Column("AFTER", _get_cleanup_wait_reason),
    TARGET,
    Column("LABELS", wide=True),
)
ASKS_FIRST = Column("ASKS FIRST", _get_who_is_asked)
ERASURE = Column("ERASURE", lambda row: row.get("erasure"))
RECORD_COLUMNS = (
    Column("RESOURCE"),
    Column("AT", lambda row: format_local_or_cluster_time(row["cleaned_at"], row["cleaned_ms"])),
    Column("OUTCOME", lambda row: shapes.describe_trash_status(row) or row["outcome"]),
    Column("HANDLER"),
    Column("TOKEN", "fencing_token"),
    Column("LAST HOLDER"),
    Column("TARGET"),
    Column("ATTEMPTS", wide=True),
)
Name = Annotated[str, typer.Argument(metavar="RESOURCE", description="Name of the resource.")]
Reason = Annotated[str, typer.Option(description="The reason, which is recorded.")]


@command(
    app,
    "list",
    FILTERS,
    EVERYWHERE,
    PAGING,
    examples=[
        "garbagetruck cleanup list",
        "garbagetruck cleanup list --state dead_letter --all -o name",
        "garbagetruck cleanup list --state done -A --target reel.txt --since 12h",
    ],
)
def list_(
    invocation: Filtered,
    state: Annotated[
        list[str] | None, choice_option("state", STATES, "in this", " Default: all but orphaned and done.")
    ] = None,
    *,
    outcome: Annotated[list[str] | None, choice_option("outcome", OUTCOMES)] = None,
    resource: Annotated[str, filter_option(description="Only cleanups of this resource.")] = "",
    target: Annotated[
        str,
        filter_option(description="Only if the target contains this text, or if the text is a path inside the target."),
    ] = "",
    since: Annotated[
        Moment | None,
        time_option(
            "--since",
            description="Only cleanups done since this time: 2h, 02:00, 'yesterday 23:00', 2026-12-23T01:00Z.",
        ),
    ] = None,
    until: Annotated[Moment | None, time_option("--until", description="Only cleanups done up to this time.")] = None,
) -> None:
    """List pending cleanups, or the finished ones.

    --state done lists the finished cleanups, oldest first. --since and --until imply --state done.
    """
    outcomes = [CleanupOutcome(each) for each in validate_choices(outcome, OUTCOMES, "outcome")]
    states = _parse_states(state or [], implies_done=bool(since or until or FINAL_OUTCOMES.intersection(outcomes)))
    filters = {"resource": resource, "target": target, "outcomes": outcomes, **parse_time_range(since, until)}

    def list_matching_cleanups(truck: Truck, size: int) -> Listing[PendingCleanup]:
        return invocation.list_cleanups(truck, states, size, all_namespaces=invocation.all_namespaces, **filters)

    if ResourceState.CLEANED in states:
        _print_finished_cleanups(invocation, list_matching_cleanups, target)
        return
    with hints_if_empty(invocation, shapes.to_json, names=(invocation.prefix,), target=target) as shape:
        print_listing(
            invocation,
            "cleanups",
            list_matching_cleanups,
            shape,
            _with_full_commands(invocation, COLUMNS),
            "resource",
        )


def _with_full_commands(invocation: Invocation, columns: Sequence[Column]) -> list[Column]:
    """Return the table's columns, changed so that the commands which a cell names can be copied and run.

    The full command lines follow the text that says what blocks the cleanup. For a dead letter, that is its error.
    """

    def format_cell_with_commands(column: Column, row: Fields) -> str:
        text = str(column.value(row) or "")
        shows_obstacle = column is BECAUSE or row["state"] == ResourceState.DEAD_LETTER
        if not (text and shows_obstacle and row["blocked_advice"]):
            return text
        cleanups = read_cleanups(row.get("steps") or {key: row[key] for key in ("handler", "parameters")})
        there = with_resource_context(replace(invocation, namespace=row["namespace"]), row["resource"], cleanups)
        return add_full_commands(there, text, row["blocked_advice"])

    return [
        each._replace(source=partial(format_cell_with_commands, each)) if each in (OUTCOME, BECAUSE) else each
        for each in columns
    ]


def _parse_states(texts: list[str], *, implies_done: bool) -> list[ResourceState]:
    """Parse the values of --state. Raise a usage error if they mix pending and finished cleanups.

    `implies_done` is True if other flags, such as --since, imply `--state done`.
    """
    pending = [ResourceState(each) for each in validate_choices(texts, STATES, "state") if each != DONE]
    if DONE not in texts and not implies_done:
        return pending
    if pending:
        wrong = (
            f"{pending[0]} cannot be combined with done, --since, --until or a final --outcome; list them separately"
        )
        raise typer.BadParameter(wrong, param_hint="--state")
    return [ResourceState.CLEANED]


def _print_finished_cleanups(
    invocation: Filtered, listing: Callable[[Truck, int], Listing[PendingCleanup]], target: str
) -> None:
    """Print the finished cleanups, and how far back the cluster's record of them reaches."""
    done = partial(shapes.to_json, shape=shapes.DONE)
    with hints_if_empty(invocation, done, names=(invocation.prefix,), target=target) as shape:
        reach = print_listing(
            invocation, "cleanups", listing, shape, RECORD_COLUMNS, "resource", closing=shapes.to_json
        )
    if invocation.output.is_structured:
        return
    since = format_local_or_cluster_time(reach["record_since_at"], reach["record_since_ms"])
    extent = f"reaches back to {since}" if reach["record_since_ms"] else "is empty"
    further = format_inline_command(
        invocation, "cleanup history -A" if invocation.all_namespaces else "cleanup history"
    )
    print_note(
        f"The record of deletions {extent}.",
        f"For earlier deletions, use {further}, or the nodes' logs if there is no storage.",
    )
    if not invocation.all_namespaces:
        print_note(f"Only namespace {invocation.namespace} was searched; -A searches all namespaces.")


@command(app, "get", examples=["garbagetruck cleanup get uploads/42 -o json"])
def get(invocation: Invocation, resource: Name) -> None:
    """Show the pending cleanup of one resource."""
    record = run_with_client(invocation, lambda truck: truck.cleanups.get(resource))
    print_record(invocation.output, shapes.to_json(record), _with_full_commands(invocation, COLUMNS), "resource")


@command(
    app,
    "preview",
    SELECTION,
    EVERYWHERE,
    PAGING,
    examples=["garbagetruck cleanup preview", "garbagetruck cleanup preview --within 8d -l team=web --all -o json"],
)
def preview(
    invocation: Invocation,
    within: Annotated[int, duration_option("--within", description="How far to look ahead.")] = WITHIN_DEFAULT,  # type: ignore[assignment]
) -> None:
    """Show the coming cleanups, and what holds them back.

    It includes resources whose timer or ticket will expire by then, and assumes that nothing changes meanwhile.
    Files whose rows were deleted have no resource yet, so they are counted below the table.
    """
    places: dict[str, PlacePreview] = {}

    def list_coming_cleanups(truck: Truck, size: int) -> Listing[PendingCleanup]:
        coming = truck.cleanups.preview(within=within / 1_000, labels=invocation.labels, page_size=size)

        async def read_page(_size: int, token: str) -> Page[PendingCleanup]:
            page = await coming.page(token)
            places.update((each.place, each) for each in page.places)
            return page

        return Listing(read_page, size)

    rows, more = fetch_rows(invocation, list_across_namespaces(invocation, list_coming_cleanups), shapes.to_json)
    rows.sort(key=lambda each: (each["expected_end"] or {}).get("at_ms") or each["due_ms"] or 0)
    columns = _with_full_commands(
        invocation, with_namespace_column(PREVIEW_COLUMNS) if invocation.all_namespaces else PREVIEW_COLUMNS
    )
    if any(map(_get_who_is_asked, rows)):
        columns.append(ASKS_FIRST)
    if any(map(ERASURE.value, rows)):
        columns.append(ERASURE)
    printer = ListPrinter(invocation.output, "cleanups", columns, "resource")
    has_files = any(each.files or each.may_be_more for each in places.values())
    if rows or not has_files or invocation.output.is_structured:  # "No cleanups" would contradict the places
        printer.add(rows)
        printer.finish(more, **({"places": [shapes.to_json(each) for each in places.values()]} if places else {}))
    if rows or not has_files:
        print_note(_summarize_preview(rows, within, is_partial=bool(more)))
    for each in places.values():
        print_note(f"In {printable(each.place)}, {printable(each.description)}.")
        for example in () if invocation.output.is_structured else each.examples[:NAMES_SHOWN_MAX]:
            print_note(f"  {printable(example)}")


def _summarize_preview(rows: Sequence[Fields], within_ms: int, *, is_partial: bool) -> str:
    """Return a line that adds up the table's rows."""
    held = Counter(each["blocked_by"] for each in rows if each["blocked_by"])
    causes = ", ".join(f"{count} by {why}" for why, count in sorted(held.items()))
    starting = [each for each in rows if not each["blocked_by"]]
    cleaned = sum(not _get_who_is_asked(each) for each in starting)
    asked = Counter(filter(None, map(_get_who_is_asked, starting)))
    questions = [f"{count:,} may stay, because {whom} is asked first" for whom, count in sorted(asked.items())]
    coming = f"{cleaned} cleaned within {format_duration(within_ms)}, {held.total()} held back"
    prefix = "Of the rows shown: " if is_partial else ""
    suffix = f" ({causes})" if causes else ""
    return "; ".join([f"{prefix}{coming}{suffix}", *questions])


# -- now, retry, discard, finish ---------------------------------------------------------------------------------------
# These commands act on one named resource, or (except for `finish`) on all cleanups that match the filter flags. The
# matching cleanups are listed first, and then settled in batches. A cleanup that has changed since it was listed is
# skipped, so an interrupted command can safely be repeated.

BATCH_ITEMS_MAX = 250
"""The maximum number of cleanups in one request. It is small, so that other calls are not delayed for long."""
CHOSEN_MAX = 100_000
"""The maximum number of cleanups that one bulk command acts on. To act on more, users repeat the command.

The limit does not apply with --host.
"""
CHOSEN_DEFAULT = 10_000
REFUSALS_SHOWN_MAX = 100
"""The maximum number of refusals that a bulk command lists individually. Any further refusals are only counted."""
CHANGED = frozenset({"RESOURCE_CHANGED", "RESOURCE_NOT_FOUND"})
"""The error reasons which mean that a resource changed concurrently. They do not count as failures."""
EFFECTS = {
    Verdict.NOW: "cleaned without waiting for the grace, and without using a trash",
    Verdict.RETRY: "retried, with the count of attempts reset",
    Verdict.ABANDONED: "forgotten, and never cleaned",
}
TO_PURGE = "`garbagetruck trash purge PATH --root DIR` erases it from the trash."
ERASABLE = (ResourceState.ORPHANED, ResourceState.DUE, ResourceState.CLAIMED, ResourceState.DEAD_LETTER)
SOON_S = 5
OUTCOME_WAIT_S = 2.0
"""How long `cleanup now` waits for the cleanup of an object, to say whether old versions remain."""
OUTCOME_POLL_S = 0.1
OLD_STAYS = "Any data at the old target stays, and will never be cleaned."

MaybeName = Annotated[
    str, typer.Argument(metavar="[RESOURCE]", description="A resource. Omit it to select several by flags.")
]
Actor = Annotated[str, typer.Option(description="The name to record with the reason. Default: user@host.")]
Retarget = Annotated[
    bool,
    typer.Option(
        "--retarget",
        description="If a root has moved, delete at its new location. Without RESOURCE or filters, this selects all"
        " dead letters whose root has moved.",
    ),
]
BULK = (*FILTERS, "all", "limit", "dry_run")


@dataclass(frozen=True)
class Bulk(Filtered):
    """An `Invocation` with the flags of commands that act on many cleanups."""

    all: Annotated[
        bool, typer.Option("--all", description="Act on every match; without filters, on the whole namespace.")
    ] = False
    limit: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            ge=1,
            le=CHOSEN_MAX,
            description=f"Act on at most N matches. Default: {CHOSEN_DEFAULT}, or {CHOSEN_MAX} with --all.",
        ),
    ] = None
    dry_run: Annotated[bool, typer.Option("--dry-run", description="List the matches, and change nothing.")] = False


REPORT_COLUMNS = (Column("CHOSEN"), Column("SETTLED"), Column("CHANGED SINCE", "changed"), Column("REFUSED"))
MOVES = (Column("RESOURCE"), Column("OLD TARGET", "target"), Column("NEW TARGET"))


@dataclass
class SettleReport:
    """The result of a command that acts on many cleanups: how many were processed, skipped or refused."""

    verdict: str
    chosen: int
    more: bool
    """True if more cleanups matched than `--limit` allowed."""
    settled: int = 0
    changed: int = 0
    """The number of cleanups that were skipped because they changed after they were listed."""
    refused: int = 0
    refusals: list[Fields] = field(default_factory=list)
    retargeted: list[Fields] | None = None
    """The old and new target of each cleanup that `--retarget` moved to a new location, or None without that flag.

    The list is never truncated, because the operator has to clean up the old targets by hand.
    """

    def record_result(self, each: PendingCleanup, error: GarbageTruckError | None) -> None:
        if error is None:
            self.settled += 1
            if self.retargeted is not None:
                self.retargeted.append(_target_change_to_json(each))
        else:
            self.record_refusal(each.resource, error.reason, str(error))

    def record_refusal(self, resource: str, reason: str, message: str) -> None:
        if reason in CHANGED:
            self.changed += 1
        else:
            self.refused += 1
            if len(self.refusals) < REFUSALS_SHOWN_MAX:
                self.refusals.append({"resource": resource, "reason": reason, "message": message})


@command(
    app,
    "now",
    BULK,
    MUTATION,
    CONFIRMATION,
    examples=[
        'garbagetruck cleanup now uploads/42 --reason "the disk is full"',
        'garbagetruck cleanup now --prefix users/17/ --reason "erasure request 4711" --yes',
        "garbagetruck cleanup now -n datasets --older-than 7d --dry-run",
    ],
)
def clean_now(invocation: Bulk, resource: MaybeName = "", reason: Reason = "", actor: Actor = "") -> None:
    """Clean an unleased resource without waiting for its grace.

    It bypasses a handler's trash, so it cannot be undone. This also applies to a cleanup that is already waiting,
    running or failed. A dead letter still needs `cleanup retry`. Use `trash purge` for files that are already in a
    trash.

    Holds, pauses, brakes and circuit breakers still apply, as does the remaining TTL of a lease that was released on
    its holder's behalf. A kept resource is not deleted, and `keep_if` may still keep one. In a place whose files rows
    hold, a file still waits for its undo window, and goes to the trash. A new lease delays the cleanup. If that lease
    was taken with --cleanup and without --existing, the grace applies again.

    A file without a lease is deleted even if a program is still writing to it, or still has it locked in a `with`
    block. The command and its dry run warn about the locks that the cluster knows of, but the cluster checks for locks
    only after the grace.
    """
    who = actor or user_at_host()
    is_bulk = _selects_cleanups_by_filter(invocation, resource)
    if not reason.strip() and not invocation.dry_run:
        raise typer.BadParameter("is required to end a grace; say why", param_hint="--reason")
    if is_bulk:
        run_with_client(invocation, lambda truck: _warn_about_remaining_data(truck, invocation))
        print_note(f"Things that were kept are not included, and stay. {TO_ERASE}")
        _apply_verdict_to_matching_cleanups(invocation, Verdict.NOW, reason, who)
        return
    seen, before = run_with_client(invocation, lambda truck: _print_warnings_and_fetch_resource(truck, invocation))
    fields = {"resource": resource, "verdict": Verdict.NOW.value}
    if seen.erasure:
        explain = format_inline_command(invocation, "resource explain", resource)
        text = f"{resource} is {seen.erasure}, so this command changes nothing; {explain} shows what it waits for"
        print_result(invocation.output, fields, "resource", text)
        return
    with_resource = with_resource_context(invocation, resource, get_record_cleanups(seen))
    why_it_stays = _describe_what_rows_protect(before)
    danger = printable(_describe_effect_of_now(seen, before))
    # The cluster refuses to clean a leased resource, so no warning is needed in that case.
    if seen.lease_count:
        invocation.confirm(danger)
    else:
        confirm_change(invocation, danger, Change(verdict=Verdict.NOW, resources=[seen.name]), warns=True)

    async def end_grace(truck: Truck) -> None:
        if not invocation.yes:
            await _require_no_lease_since(truck, seen)
        await truck.cleanups.now(resource, reason=reason, actor=who, generation=seen.generation)
        with suppress(GarbageTruckError):  # only notes depend on this read; the grace is already ended
            story = await truck.resources.explain(resource)
            obstacles = [each for each in story.obstacles if each.kind not in ROUTINE]
            for each in obstacles:
                print_note(
                    "Warning: the resource is not cleaned yet:"
                    f" {add_full_commands(with_resource, each.description, each.advice)}"
                )
            if _has_target_in_bucket(seen) and not (obstacles or why_it_stays):
                await _print_outcome_in_bucket(truck, invocation, resource)

    run_with_client(with_resource, end_grace)
    if seen.state is ResourceState.DEAD_LETTER and not why_it_stays:
        effect = "deletes it, once a survey lets it go" if before and before.rows else "erases it"
        print_note(f"{format_inline_command(invocation, 'cleanup retry', resource)} {effect}.")
    outcome = ", but it is not deleted" if why_it_stays else ""
    print_result(invocation.output, fields, "resource", f"ended the grace of {resource}{outcome}")


async def _require_no_lease_since(truck: Truck, shown: Resource) -> None:
    """Refuse a resource that a program may have written to while the prompt was open."""
    if (await truck.resources.get(shown.name)).orphaned_ms != shown.orphaned_ms:
        raise ResourceChanged(f"{shown.name} has been leased since it was shown; run the command again")


def _describe_what_rows_protect(story: Story | None) -> str:
    """Return a clause that says why rows prevent the explained resource's cleanup now, or "" if they do not."""
    return next((each.description for each in (story.rows if story else ()) if each.is_held or each.is_folder), "")


def _describe_effect_of_now(seen: Resource, story: Story | None) -> str:
    targets = ", ".join(each.target for each in seen.steps) or seen.target or seen.name
    if seen.only_protects:
        return f"{targets} will not be deleted, because its resource only protects it."
    effect = f"{EFFECTS[Verdict.NOW]}, {IN_USE_RISK}"
    if story and story.rows:
        effect = "cleaned without waiting for the grace, once a survey lets it go"
    if why_it_stays := _describe_what_rows_protect(story):
        return (
            f"No command overrules a row, and {why_it_stays}. Only if that changes first, {targets} will be {effect}."
        )
    return f"{targets} will be {effect}."


def _has_target_in_bucket(record: Resource | PendingCleanup) -> bool:
    targets = [each.target for each in record.steps] or [record.target]
    return any(map(is_object_target, targets))


async def _print_outcome_in_bucket(truck: Truck, invocation: Invocation, resource: str) -> None:
    """Print how the cleanup has ended if it ends soon. Only its handler can tell whether old versions remain."""
    try:
        async with asyncio.timeout(OUTCOME_WAIT_S):
            while True:
                story = await truck.resources.explain(resource)
                if story.resource is None or story.resource.state is ResourceState.CLEANED:
                    print_note(f"{resource}: {story.summary}")
                    return
                await asyncio.sleep(OUTCOME_POLL_S)
    except TimeoutError:
        _point_to_old_versions(invocation)


def _point_to_old_versions(invocation: Invocation) -> None:
    print_note(f"If old versions remain in a bucket, {format_inline_command(invocation, 'cleanup history')} says so.")


async def _print_warnings_and_fetch_resource(truck: Truck, invocation: Invocation) -> tuple[Resource, Story | None]:
    """Print warnings about the resource that `cleanup now` was given, and return it with its story, if there is one.

    There is a warning if its target is in a trash, was kept, may have been kept before a restore, or is locked. The
    warnings come first, because the fetch fails for a kept resource that the cluster has stopped tracking.
    """
    resource = invocation.resource
    story = None
    with suppress(Refused):  # the `get` call below reports a missing resource or permission
        story = await truck.resources.explain(resource)
        if story.resource and story.resource.trash_until_wall_ms:
            print_note(
                f"Warning: {resource}: {shapes.describe_trash_status(shapes.to_json(story.resource))}. {TO_PURGE}"
            )
        if story.kept and not story.is_by_target:
            erase = format_erasing_advice(with_resource_context(invocation, resource, cleanups_blocked_by_keep(story)))
            print_note(f"Warning: something named {resource} was kept, so it stays. {erase}")
        if story.resource and story.resource.in_doubt:
            print_note(f"Warning: {resource} is in doubt: a program may have kept it before the restore.")
        _warn_about_locks([await truck.cleanups.get(resource)])
    return await truck.resources.get(resource), story


def _warn_about_locks(chosen: Iterable[PendingCleanup]) -> None:
    """Warn about each resource that a running program has locked, because `cleanup now` overrides such locks."""
    for each in chosen:
        if each.locked and not each.erasure:  # an erasure waits for the lock
            print_note(
                f"Warning: a running program has locked {printable(each.resource)}; this command overrules that lock"
            )


async def _warn_about_blocked_cleanups(truck: Truck, invocation: Invocation, names: Collection[str]) -> None:
    """Warn about the reasons why some of the named resources cannot be cleaned yet."""
    with suppress(GarbageTruckError):  # only warnings depend on this read; the grace is already ended
        coming = truck.cleanups.preview(within=SOON_S, with_timers=False, page_size=PAGE_ITEMS_MAX)
        held = Counter([each.blocked_because async for each in coming if each.blocked_by and each.resource in names])
        for because, number in held.most_common(REFUSALS_SHOWN_MAX):
            print_note(f"Warning: {number:,} of the selected resources cannot be cleaned yet: {because}")
        if held:
            print_note(f"{format_inline_command(invocation, 'cleanup preview')} shows which resources are waiting.")


def _format_resource_list_command(invocation: Filtered) -> str:
    flags = [f"--prefix={invocation.prefix}"] if invocation.prefix else []
    return format_inline_command(invocation, "resource list", flags=flags)


async def _warn_about_remaining_data(truck: Truck, invocation: Filtered) -> None:
    """Warn about data that a bulk `cleanup now` will not erase: trashed files and, with --prefix, leased resources."""
    with suppress(GarbageTruckError):
        if (await truck.status()).cleanup.trashed:
            print_note(f"Warning: what was cleaned earlier may still be in a trash. {TO_PURGE}")
    if not invocation.prefix:
        return
    async for each in truck.resources.list(states=[ResourceState.LIVE], name_prefix=invocation.prefix, page_size=1):
        print_note(
            f"Warning: {each.name} is still leased, and stays;"
            f" {_format_resource_list_command(invocation)} shows all that is left"
        )
        with suppress(GarbageTruckError):
            for obstacle in (await truck.resources.explain(each.name)).obstacles:
                if obstacle.kind == Wait.SILENT:
                    print_note(add_full_commands(invocation, obstacle.description, obstacle.advice))
        break


@command(
    app,
    "retry",
    BULK,
    MUTATION,
    CONFIRMATION,
    examples=[
        "garbagetruck cleanup retry uploads/42",
        "garbagetruck cleanup retry --retarget --dry-run",
        "garbagetruck cleanup retry --handler http --error-contains refused --dry-run",
        'garbagetruck cleanup retry --prefix uploads/ --older-than 7d --reason "up again" --yes',
    ],
)
def retry(
    invocation: Bulk, resource: MaybeName = "", reason: Reason = "", actor: Actor = "", retarget: Retarget = False
) -> None:
    """Retry cleanups that have failed.

    A dead letter is a cleanup that used up its attempts. It becomes due again, and gets all its attempts back.
    """
    who = actor or user_at_host()
    if _selects_cleanups_by_filter(invocation, resource, retarget=retarget):
        _apply_verdict_to_matching_cleanups(invocation, Verdict.RETRY, reason, who, retarget=retarget)
    elif retarget:
        _retry_one_at_new_target(invocation, resource, reason, who)
    else:
        run_with_client(invocation, lambda truck: _retry_one(truck, resource, who))
        print_result(invocation.output, {"resource": resource, "state": "due"}, "resource", f"{resource} is due again")


async def _retry_one(truck: Truck, resource: str, actor: str) -> None:
    story = None
    with suppress(Refused):  # the retry reports a missing resource or permission
        story = await truck.resources.explain(resource)
    await truck.cleanups.retry(resource, actor=actor)
    if why_it_stays := _describe_what_rows_protect(story):
        print_note(f"Warning: the retry will not delete it: {printable(why_it_stays)}.")


def _retry_one_at_new_target(invocation: Invocation, resource: str, reason: str, actor: str) -> None:
    seen = run_with_client(invocation, lambda truck: truck.cleanups.get(resource))
    if not seen.new_target:
        problem = f"as far as its attempts have found, the target of {resource} has not moved from {seen.target}"
        remedy = (
            "if the cleanup waits, `status` says for what; if it has failed, retry without --retarget, or discard it"
        )
        fail(f"--retarget: {problem}; {remedy}", Exit.PRECONDITION)
    message = f"{_describe_target_change(_target_change_to_json(seen))}. {OLD_STAYS}"
    confirm_change(invocation, message, Change(verdict=Verdict.RETRY, resources=[seen.resource]))

    async def retry_at_new_target(truck: Truck) -> None:
        (error,) = await truck.cleanups.settle_many([seen], Verdict.RETRY, reason=reason, actor=actor, retarget=True)
        if error is not None:
            raise error

    run_with_client(invocation, retry_at_new_target)
    print_result(invocation.output, {**_target_change_to_json(seen), "state": "due"}, "resource", message)


def _target_change_to_json(seen: PendingCleanup) -> Fields:
    return {"resource": seen.resource, "old_target": seen.target, "new_target": seen.new_target}


def _describe_target_change(move: Fields) -> str:
    return printable(f"{move['resource']} will be cleaned at {move['new_target']} instead of {move['old_target']}")


@command(
    app,
    "discard",
    BULK,
    MUTATION,
    CONFIRMATION,
    examples=[
        'garbagetruck cleanup discard uploads/42 --reason "removed by hand" --yes',
        "garbagetruck cleanup discard --handler http --error-contains refused --dry-run",
        'garbagetruck cleanup discard --prefix uploads/ --older-than 7d --reason "bucket is gone" --yes',
        'garbagetruck cleanup discard --host web-3-5f0c1a9e7b2d4c68 --reason "its disk is gone"',
    ],
)
def discard(
    invocation: Bulk,
    context: typer.Context,
    resource: MaybeName = "",
    *,
    reason: Reason = "",
    actor: Actor = "",
    host: Annotated[
        str, filter_option(metavar="ID", description="Forget all resources on this permanently lost host.")
    ] = "",
) -> None:
    """Give up failed cleanups, or those of a host that is gone.

    The resource is forgotten, and its target is never cleaned. A resource that has a hold is refused.

    --host forgets that host's resources in any state, and ends their timers and tickets. Without -n it does so in all
    namespaces. It skips resources that have a hold, are still being renewed, or also have a cleanup on another host or
    store. It is refused while the host's worker is connected. Instead of the host id, you can give the name of the
    machine or Kubernetes node, if exactly one host has that name.
    """
    who = actor or user_at_host()
    if host:
        if resource or any(getattr(invocation, flag) for flag in (*FILTERS, "limit", "request_id")):
            raise typer.BadParameter("cannot be combined with any filter but -n", param_hint="--host")
        if not reason.strip() and not invocation.dry_run:
            raise typer.BadParameter("is required to discard a host's resources; say why", param_hint="--reason")
        has_explicit_namespace = getattr(context.get_parameter_source("namespace"), "name", "") == "COMMANDLINE"
        _discard_host(replace(invocation, all_namespaces=not has_explicit_namespace), host, reason, who)
    if _selects_cleanups_by_filter(invocation, resource):
        if not reason and not invocation.dry_run:
            raise typer.BadParameter("is required to discard several dead letters", param_hint="--reason")
        _apply_verdict_to_matching_cleanups(invocation, Verdict.ABANDONED, reason, who)
        return
    invocation.confirm(f"The cluster will forget {resource}, and will never clean it.")

    async def discard_one(truck: Truck) -> None:
        await warn_that_rows_still_decide(truck, resource)
        await truck.cleanups.discard(resource, reason=reason, actor=who)

    run_with_client(invocation, discard_one)
    print_result(invocation.output, {"resource": resource}, "resource", f"discarded the cleanup of {resource}")


@command(
    app,
    "finish",
    MUTATION,
    CONFIRMATION,
    examples=[
        'garbagetruck cleanup finish uploads/42 --done --reason "removed by hand" --yes',
        'garbagetruck cleanup finish uploads/42 --abandoned --reason "its handler is no more" --yes',
    ],
)
def finish_by_hand(  # noqa: PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    resource: Name,
    reason: Reason,
    done: Annotated[bool, typer.Option("--done", description="The target was removed by hand.")] = False,
    abandoned: Annotated[
        bool, typer.Option("--abandoned", description="The target stays, and is never cleaned.")
    ] = False,
    generation: Annotated[int, typer.Option(ge=0, description="Only if the resource has this generation. 0: any.")] = 0,
    actor: Actor = "",
) -> None:
    """Declare a stuck cleanup done or abandoned.

    The cluster makes no further attempt at the cleanup. The resource's name cannot be leased again while an attempt
    that is already running could still delete the target.
    """
    if done == abandoned:
        raise typer.BadParameter("give either --done if the target was removed by hand, or --abandoned if it stays")
    verdict = Verdict.DONE if done else Verdict.ABANDONED
    meant = "you confirm that it is already gone" if done else "it stays as it is"
    danger = f"The cluster will never clean the target of {resource}: {meant}."
    if done:  # Its further cleanups then run.
        confirm_change(invocation, danger, Change(verdict=verdict, resources=[resource]))
    else:
        invocation.confirm(danger)

    async def apply_verdict(truck: Truck) -> bool:
        if abandoned:
            await warn_that_rows_still_decide(truck, resource)
        who = actor or user_at_host()
        return await truck.cleanups.settle(resource, verdict, reason=reason, actor=who, generation=generation)

    waits = run_with_client(invocation, apply_verdict)
    message = f"{resource} is {verdict}"
    if waits:
        message += " as soon as the running attempt can no longer delete anything; until then its name cannot be leased"
        message += f" ({format_inline_command(invocation, 'resource explain', resource)} shows how long)"
    print_result(
        invocation.output, {"resource": resource, "verdict": verdict.value, "waits": waits}, "resource", message
    )


def _selects_cleanups_by_filter(invocation: Bulk, resource: str, *, retarget: bool = False) -> bool:
    """Return True if flags select the cleanups, and False if a resource is named.

    Raise a usage error if the user gave both or neither.
    """
    selects = invocation.all or any(getattr(invocation, flag) for flag in FILTERS)
    if resource:
        if selects or invocation.dry_run:
            raise typer.BadParameter("give either a RESOURCE or flags that choose several, not both")
        return False
    if not (selects or retarget):
        raise typer.BadParameter(
            "name a RESOURCE, or choose several with --handler, --prefix, --error-contains, --older-than or --all"
        )
    if invocation.request_id:
        raise typer.BadParameter(
            "needs a RESOURCE; leave this flag out for a bulk command, which is safe to repeat without it",
            param_hint="--request-id",
        )
    return True


def _apply_verdict_to_matching_cleanups(
    invocation: Bulk, verdict: Verdict, reason: str, actor: str, *, retarget: bool = False
) -> None:
    """Apply the operator's decision (`verdict`), such as retry or discard, to all cleanups that match the flags.

    Then print a report. With --dry-run, only list the matching cleanups.
    """
    limit = invocation.limit or (CHOSEN_MAX if invocation.all else CHOSEN_DEFAULT)
    is_now = verdict is Verdict.NOW
    states = ERASABLE if is_now else (ResourceState.DEAD_LETTER,)
    found, more = run_with_client(
        invocation, lambda truck: _find_matching_cleanups(truck, invocation, states, limit, moved=retarget)
    )
    suffix = " (more remain)" if more else ""
    chosen = counted(len(found), "orphan" if is_now else "dead letter") + suffix
    effect = EFFECTS[verdict]
    if retarget and found:
        effect = f"retargeted; for example, {_describe_target_change(_target_change_to_json(found[0]))}. {OLD_STAYS.removesuffix('.')}"
    elif retarget:
        print_note(
            f"No matching dead letter in namespace {invocation.namespace} has a new target;"
            " use -n to search another namespace."
        )
    elif not found:
        _explain_no_matches(invocation, verdict)
    _warn_about_locks(found if is_now else ())
    if invocation.dry_run:
        rows = [shapes.to_json(each) for each in found]
        print_list(invocation.output, "cleanups", rows, MOVES if retarget else COLUMNS, "resource")
        _print_forecast_of_verdict(invocation, verdict, found)
        print_note(f"{chosen} would be {effect}. Nothing was changed.")
        return
    _print_forecast_of_verdict(invocation, verdict, found)
    if found:
        invocation.confirm(f"{chosen} will be {effect}.")
    report = SettleReport(verdict.value, len(found), more, retargeted=[] if retarget else None)

    async def apply_verdict_in_batches(truck: Truck) -> None:
        progress = Progress()
        sent = 0
        for batch in batched(found, BATCH_ITEMS_MAX):
            errors = await truck.cleanups.settle_many(batch, verdict, reason=reason, actor=actor, retarget=retarget)
            for each, error in zip(batch, errors, strict=True):
                report.record_result(each, error)
            sent += len(batch)
            progress.print_note(f"{sent:,} of {len(found):,}")

    try:
        if found:
            run_with_client(invocation, apply_verdict_in_batches)
    except typer.Exit:
        _print_report(invocation, report)
        print_note("The command did not finish. Run it again, and it skips what is already done.")
        raise
    _print_report(invocation, report)
    if is_now:
        _print_advice_after_erasing(invocation, found, report)
    is_incomplete = report.refused or (report.more and invocation.all and not invocation.limit)
    raise typer.Exit(Exit.REFUSED if is_incomplete else Exit.DONE)


def _print_forecast_of_verdict(invocation: Bulk, verdict: Verdict, found: Sequence[PendingCleanup]) -> None:
    is_shown = invocation.dry_run or not invocation.yes
    if not (found and is_shown) or verdict is Verdict.ABANDONED:
        return
    if len(found) > RESOURCES_MAX:
        print_note(f"All {len(found):,} may be deleted. This is the forecast for the first {RESOURCES_MAX:,}:")
    names = [each.resource for each in found[:RESOURCES_MAX]]
    print_forecast(fetch_forecast(invocation, Change(verdict=verdict, resources=names)))


def _explain_no_matches(invocation: Bulk, verdict: Verdict) -> None:
    which = "resources without a lease" if verdict is Verdict.NOW else "dead letters"
    print_note(f"Nothing matches. This command looks only at {which} in namespace {invocation.namespace}.")
    print_hints_for_no_match(invocation, names=(invocation.prefix,))
    print_note(
        f"{format_inline_command(invocation, 'cleanup list -A')} shows the other cleanups, and their last errors."
    )
    if verdict is Verdict.ABANDONED and HOST_FORM.fullmatch(invocation.error_contains):
        print_note(f"To forget all resources on that host, use --host {invocation.error_contains} instead.")


def _print_advice_after_erasing(invocation: Bulk, found: Sequence[PendingCleanup], report: SettleReport) -> None:
    """After a bulk `cleanup now`, print what may still prevent the deletions, and how to check the result."""
    if report.changed:
        print_note(
            f"Warning: {report.changed:,} resources changed while the command ran,"
            " and may go to a trash instead of being erased. Repeat the command."
        )
    if not report.settled:
        return
    run_with_client(
        invocation, lambda truck: _warn_about_blocked_cleanups(truck, invocation, {each.resource for each in found})
    )
    if dead := next((each.resource for each in found if each.state is ResourceState.DEAD_LETTER), None):
        print_note(
            "Some of these cleanups are dead letters. Their targets are erased only after you retry them, for example"
            f" with {format_inline_command(invocation, 'cleanup retry', dead)}."
        )
    if any(map(_has_target_in_bucket, found)):
        _point_to_old_versions(invocation)
    done = format_inline_command(invocation, "cleanup list --state done")
    print_note(f"{done} shows what is deleted, and {_format_resource_list_command(invocation)} shows what is left.")


async def _find_matching_cleanups(
    truck: Truck, filters: Filtered, states: Sequence[ResourceState], limit: int, *, moved: bool
) -> tuple[list[PendingCleanup], bool]:
    """Return up to `limit` cleanups that match the filters, and whether more of them match.

    Cleanups in `states[0]` are listed first. So when `cleanup now` is repeated, it finds the orphans that it has not
    handled yet before the ones that it has already made due.

    If `moved` is true, only cleanups whose target has moved are returned. For `cleanup now`, a resource is left out if
    a restore may have lost a request to keep it.
    """
    found: dict[str, PendingCleanup] = {}
    in_doubt = 0
    for state_group in filter(None, (states[:1], states[1:])):
        async for each in filters.list_cleanups(truck, state_group, min(PAGE_ITEMS_MAX, limit + 1)):
            if each.in_doubt and states == ERASABLE:
                in_doubt += 1
            elif each.new_target or not moved:
                if len(found) == limit:
                    return [*found.values()], True
                found[each.resource] = each
    if in_doubt:
        print_note(
            f"Warning: this command skips {counted(in_doubt, 'thing')} that a program may have kept, because a restore"
            " may have lost the keep (state in_doubt); to erase such a resource, run the command with its name"
        )
    return [*found.values()], False


def _print_report(invocation: Invocation, report: SettleReport) -> None:
    fields = {key: value for key, value in asdict(report).items() if value is not None}
    print_record(invocation.output, fields, REPORT_COLUMNS, "settled")
    if invocation.output.is_structured:
        return
    if report.retargeted:
        print_note(*map(_describe_target_change, report.retargeted), OLD_STAYS)
    for each in report.refusals:
        print_note(f"{each['resource']}: {each['message']}")
    if report.refused > len(report.refusals):
        print_note(f"and {report.refused - len(report.refusals):,} more")
    if report.more:
        print_note("There are more matches: repeat the command, or raise --limit.")


# -- discard --host ----------------------------------------------------------------------------------------------------

HOST_CALLS_MAX = 50
HOST_COLUMNS = (Column("NAMESPACE"), Column("RESOURCE"), Column("STATE"), Column("TARGET"))


def _discard_host(invocation: Bulk, host: str, reason: str, actor: str) -> NoReturn:
    """Forget the resources of a host that is permanently gone, print a report, and exit."""
    if not HOST_FORM.fullmatch(host):
        name = host
        host = run_with_client(invocation, lambda truck: find_host(truck, invocation, name))
        print_note(f"{name} is host {host}")
    found = run_with_client(invocation, lambda truck: _find_resources_on_host(truck, invocation, host))
    report = SettleReport(Verdict.ABANDONED.value, len(found), more=False)
    to_discard = list[Resource]()
    for each in found:
        if refusal := _reason_not_to_discard(replace(invocation, namespace=each.namespace), each, host):
            report.record_refusal(each.name, *refusal)
        else:
            to_discard.append(each)
    groups = Counter(f"{each.state} in {each.namespace}" for each in to_discard)
    parts = [*(f"{count:,} {group}" for group, count in groups.items()), f"{report.refused:,} more will stay"]
    chosen = f"{counted(len(to_discard), 'resource')} of host {host} ({', '.join(parts)})"
    if invocation.dry_run:
        print_list(invocation.output, "resources", [*map(shapes.to_json, to_discard)], HOST_COLUMNS, "resource")
        print_note(*(f"{each['resource']}: {each['message']}" for each in report.refusals))
        print_note(f"{chosen} would be {EFFECTS[Verdict.ABANDONED]}. Nothing was changed.")
        raise typer.Exit(Exit.DONE)
    if to_discard:
        invocation.confirm(f"{chosen} will be {EFFECTS[Verdict.ABANDONED]}.")

    async def discard_resource(truck: Truck, each: Resource) -> None:
        name = each.name
        generation = each.generation
        try:
            if each.state in (ResourceState.LIVE, ResourceState.ORPHANED):
                await truck.resources.forget(name, reason=reason, generation=generation, force=bool(each.leases))
            else:  # unlike `forget`, `settle` also works while a cleanup attempt is running
                await truck.cleanups.settle(name, Verdict.ABANDONED, reason=reason, actor=actor, generation=generation)
            report.settled += 1
        except Refused as error:
            report.record_refusal(name, error.reason, str(error))

    async def discard_in_batches(some: Iterable[Resource], truck: Truck) -> None:
        for batch in batched(some, HOST_CALLS_MAX):
            await run_concurrently(discard_resource(truck, each) for each in batch)

    try:
        for namespace, some in groupby(to_discard, lambda each: each.namespace):
            run_with_client(replace(invocation, namespace=namespace), partial(discard_in_batches, some))
    finally:
        _print_report(invocation, report)
    raise typer.Exit(Exit.REFUSED if report.refused else Exit.DONE)


async def _find_resources_on_host(truck: Truck, invocation: Bulk, host: str) -> list[Resource]:
    """Return the resources that have a cleanup on this host, with their leases, grouped by namespace.

    If there are none, print which hosts do have resources. Exit if the host's worker is still connected.
    """
    if any(worker.host == host for each in await truck.handlers() for worker in each.workers):
        fail(f"host {host} is not gone: its worker is still connected; stop that worker first", Exit.PRECONDITION)
    found = list[Resource]()
    known = set[str]()
    names = [each.name async for each in truck.namespaces.list()] if invocation.all_namespaces else []
    for name in names or [invocation.namespace]:
        async with build_client(replace(invocation, namespace=name)) as there:
            async for each in there.resources.list(page_size=PAGE_ITEMS_MAX):
                hosts = get_cleanup_host_ids(each)
                known.update(hosts)
                if host in hosts:
                    with suppress(ResourceNotFound):
                        found.append(await there.resources.get(each.name) if each.lease_count else each)
    if not found:
        others = sort_prefix_matches_first(known - {""}, host)[:HOSTS_SHOWN_MAX]
        hint = f"these hosts have resources: {', '.join(others)}" if others else "no host has any resources"
        where = "any namespace that you may see" if names else f"namespace {invocation.namespace}"
        print_note(f"Nothing matches: host {host} has no resource in {where}; {hint}.")
    return found


def _reason_not_to_discard(invocation: Invocation, resource: Resource, host: str) -> tuple[str, str] | None:
    """Return the error reason and message if `discard --host` must skip this resource, and otherwise None."""
    forget = format_inline_command(invocation, "resource forget --force", resource.name, flags=("--reason", "given up"))
    if resource.erasure:
        cancel = format_inline_command(invocation, "erase --cancel", resource.name)
        return "RESOURCE_BEING_CLEANED", f"not discarded, because it is {resource.erasure}; run {cancel} first"
    if resource.holds:
        unhold = format_inline_command(invocation, "resource unhold", resource.name, resource.holds[0].id)
        return "HOLD_CONFLICT", f"not discarded, because it is held; run {unhold}, and repeat the command"
    if get_cleanup_host_ids(resource) != {host}:
        return (
            "CLEANUP_CONFLICT",
            f"not discarded, because it also has a cleanup outside this host; {forget} discards all its cleanups",
        )
    # The response may not have room for all leases, so check `expected_end` too.
    end = resource.expected_end
    is_renewed = (end and end.kind == Wait.LEASE) or any(each.kind == LeaseKind.HEARTBEAT for each in resource.leases)
    if not is_renewed:
        return None
    remedy = f"repeat the command when that lease has ended, or run {forget}"
    return "RESOURCE_IN_USE", f"not discarded, because a program may still renew its lease; {remedy}"
