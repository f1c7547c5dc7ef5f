"""`garbagetruck cleanup`: show, pause and resume cleanups, and decide on those that are stuck."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Annotated, Any, NoReturn

import typer

from garbagetruck.base.batching import batched
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.moments import Moment
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.waits import END_WAIT_RISK, IN_USE_RISK, ROUTINE, Wait
from garbagetruck.cli.arguments.cleanups import about, cleanups_in, kept_cleanups, read_cleanups
from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    EVERYWHERE,
    MUTATION,
    PAGING,
    SELECTION,
    Invocation,
    choices,
    chooser,
    command,
    duration,
    moment,
    period,
    read_choices,
)
from garbagetruck.cli.calling import (
    PAGE_ITEMS_MAX,
    across_namespaces,
    call,
    client_of,
    fetch,
    print_listing,
    together,
    with_namespace,
)
from garbagetruck.cli.commands import history
from garbagetruck.cli.commands.host_names import HOSTS_SHOWN_MAX, find_host, hosts_of, nearest_first
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import ERASING, TO_ERASE, advised, completed, quoted
from garbagetruck.cli.output.events import time_or_cluster_time
from garbagetruck.cli.output.render import Column, Fields, Progress, fail, note, print_done, print_list, print_one
from garbagetruck.client import CleanupOutcome, Listing, PendingCleanup, Resource, ResourceState, Truck, Verdict
from garbagetruck.client.errors import GarbageTruckError, Refused, ResourceNotFound
from garbagetruck.client.records.overview import Notice
from garbagetruck.client.world import user_at_host

NAMES_SHOWN_MAX = 20
WAITS_OF_RESTORE = (Wait.RESTORED, Wait.PAUSED)
"""The pause of a restore comes before its wait."""
FILTERS = ("handler", "prefix", "error_contains", "older_than")


@dataclass(frozen=True)
class Filtered(Invocation):
    """Adds the flags that filter cleanups. Without any, every cleanup matches."""

    handler: Annotated[str, chooser(help="Only cleanups by this handler.")] = ""
    prefix: Annotated[str, chooser(help="Only resources whose names have this prefix.")] = ""
    error_contains: Annotated[
        str, chooser(metavar="TEXT", help="Only if the last error contains this text, in any case.")
    ] = ""
    older_than: Annotated[
        int, duration("--older-than", help="Only if the last lease ended at least this long ago.")
    ] = "0s"  # type: ignore[assignment]  # typer parses defaults, too

    def listing(
        self, truck: Truck, states: Collection[ResourceState], page_size: int, **filters: Any
    ) -> Listing[PendingCleanup]:
        """`filters`: further arguments of `Cleanups.list`."""
        return truck.cleanups.list(
            states=states,
            handler=self.handler,
            name_prefix=self.prefix,
            error_contains=self.error_contains,
            orphaned_for=self.older_than / 1_000,
            page_size=page_size,
            **filters,
        )


def _goes_in_ms(row: Fields) -> int:
    """Without an expected end, it is when the row would go if its obstacle were lifted."""
    left_ms: int = (row["expected_end"] or {}).get("in_ms") or row["due_in_ms"]
    return left_ms


def _goes_after(row: Fields) -> str | None:
    end = row["expected_end"]
    return end["kind"].replace("_", " ") if end and end["in_ms"] else None


# -- Commands ----------------------------------------------------------------------------------------------------------

app = typer.Typer(name="cleanup", help="Show, pause, retry and discard cleanups.", no_args_is_help=True)
app.add_typer(history.app)

WITHIN_DEFAULT = "1h"
DONE = "done"
STATES = ["orphaned", "due", "claimed", "dead_letter", DONE]
ENDINGS = frozenset({CleanupOutcome.DELETED, CleanupOutcome.ALREADY_GONE, CleanupOutcome.SETTLED})
OUTCOMES = [each.value for each in CleanupOutcome if each not in {CleanupOutcome.UNKNOWN, CleanupOutcome.KEPT}]
HANDLER = Column("HANDLER", lambda row: shapes.of_each_step(row, "handler") or row["handler"])
TARGET = Column("TARGET", lambda row: shapes.of_each_step(row, "target") or row["target"], wide=True)
OUTCOME = Column("OUTCOME", lambda row: row["outcome_detail"] or row["last_error"])
BECAUSE = Column("BECAUSE", lambda row: None if row["blocked_by"] == row["outcome"] else row["blocked_because"])
COLUMNS = (
    Column("RESOURCE"),
    Column("STATE"),
    HANDLER,
    Column("ATTEMPTS"),
    Column("BLOCKED BY"),
    OUTCOME,
    Column("ENDS", shapes.ends),
    Column("DUE AT", lambda row: time_or_cluster_time(row["due_at"], row["due_ms"]), wide=True),
    TARGET,
    Column("EXECUTOR", lambda row: row["claim"] and row["claim"]["executor"], wide=True),
)
PREVIEW_COLUMNS = (
    Column("RESOURCE"),
    Column("STATE"),
    HANDLER,
    Column("IN", lambda row: None if row["state"] == "dead_letter" else format_remaining(_goes_in_ms(row))),
    Column("HELD BACK BY", "blocked_by"),
    BECAUSE,
    Column("OUTCOME", lambda row: row["outcome"] if row["state"] == "dead_letter" else row["outcome_detail"]),
    Column("AFTER", _goes_after),
    TARGET,
    Column("LABELS", wide=True),
)
RECORD_COLUMNS = (
    Column("RESOURCE"),
    Column("AT", lambda row: time_or_cluster_time(row["cleaned_at"], row["cleaned_ms"])),
    Column("OUTCOME", lambda row: shapes.in_trash(row) or row["outcome"]),
    Column("HANDLER"),
    Column("TOKEN", "fencing_token"),
    Column("LAST HOLDER"),
    Column("TARGET"),
    Column("ATTEMPTS", wide=True),
)
Name = Annotated[str, typer.Argument(metavar="RESOURCE", help="Name of the resource.")]
Reason = Annotated[str, typer.Option(help="The reason, which is recorded.")]
EveryNamespace = Annotated[bool, typer.Option("--all-namespaces", "-A", help="In the whole cluster.")]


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
        list[str] | None, choices("state", STATES, "in this", " Default: all but orphaned and done.")
    ] = None,
    *,
    outcome: Annotated[list[str] | None, choices("outcome", OUTCOMES)] = None,
    resource: Annotated[str, chooser(help="Only cleanups of this resource.")] = "",
    target: Annotated[str, chooser(help="Only if the target contains this text, or is a folder above it.")] = "",
    since: Annotated[
        Moment | None,
        moment("--since", help="Only cleanups done since then: 2h, 02:00, 'yesterday 23:00', 2026-12-23T01:00Z."),
    ] = None,
    until: Annotated[Moment | None, moment("--until", help="Only cleanups done until then.")] = None,
) -> None:
    """List pending cleanups, or the finished ones.

    --state done lists the record of deletions, the oldest first. --since and --until imply it.
    """
    outcomes = [CleanupOutcome(each) for each in read_choices(outcome, OUTCOMES, "outcome")]
    states = _states(state or [], of_record=bool(since or until or ENDINGS.intersection(outcomes)))
    filters = {"resource": resource, "target": target, "outcomes": outcomes, **period(since, until)}

    def listing(truck: Truck, size: int) -> Listing[PendingCleanup]:
        return invocation.listing(truck, states, size, all_namespaces=invocation.all_namespaces, **filters)

    if ResourceState.CLEANED in states:
        _print_record(invocation, listing)
    else:
        print_listing(invocation, "cleanups", listing, shapes.to_json, _columns(invocation), "resource")


def _columns(invocation: Invocation, columns: Sequence[Column] = COLUMNS) -> list[Column]:
    """An error or an obstacle may advise a command, which is meant for the row's resource."""

    def advising(column: Column, row: Fields) -> str:
        advice = (row.get("blocked_advice") or ()) if column is BECAUSE and column.value(row) is not None else ()
        if "`" not in (text := str(column.value(row) or "")) and not advice:
            return text
        cleanups = read_cleanups(row.get("steps") or {key: row[key] for key in ("handler", "parameters")})
        there = replace(invocation, namespace=row["namespace"])
        return completed(about(there, row["resource"], cleanups), text, *advice)

    return [each._replace(source=partial(advising, each)) if each in (OUTCOME, BECAUSE) else each for each in columns]


def _states(texts: list[str], *, of_record: bool) -> list[ResourceState]:
    """`of_record`: other flags ask for what is done, so that the state may be left out."""
    texts = [DONE if each == ResourceState.CLEANED else each for each in texts]  # the state's name everywhere else
    pending = [ResourceState(each) for each in read_choices(texts, STATES, "state") if each != DONE]
    if DONE not in texts and not of_record:
        return pending
    if pending:
        wrong = f"{pending[0]} does not go with done, --since, --until or an outcome of what is done; ask for one list"
        raise typer.BadParameter(wrong, param_hint="--state")
    return [ResourceState.CLEANED]


def _print_record(invocation: Invocation, listing: Callable[[Truck, int], Listing[PendingCleanup]]) -> None:
    """Print the record of deletions and how far back it reaches, since earlier deletions are not listed."""
    done = partial(shapes.to_json, shape=shapes.DONE)
    reach = print_listing(invocation, "cleanups", listing, done, RECORD_COLUMNS, "resource", closing=shapes.to_json)
    if invocation.output.is_structured:
        return
    since = time_or_cluster_time(reach["record_since_at"], reach["record_since_ms"])
    extent = f"reaches back to {since}" if reach["record_since_ms"] else "is empty"
    further = advised(invocation, "cleanup history -A" if invocation.all_namespaces else "cleanup history")
    note(f"The record {extent}.", f"For earlier deletions, use {further}, or the nodes' logs if there is no storage.")
    if not invocation.all_namespaces:
        note(f"Only namespace {invocation.namespace} was searched; -A searches all.")


@command(app, "get", examples=["garbagetruck cleanup get uploads/42 -o json"])
def get(invocation: Invocation, resource: Name) -> None:
    """Show the pending cleanup of one resource."""
    record = call(invocation, lambda truck: truck.cleanups.get(resource))
    print_one(invocation.output, shapes.to_json(record), _columns(invocation), "resource")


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
    within: Annotated[int, duration("--within", help="How far to look ahead.")] = WITHIN_DEFAULT,  # type: ignore[assignment]
) -> None:
    """Show the coming cleanups, and what holds them back.

    It includes resources whose timer or ticket will expire by then, and assumes that nothing changes meanwhile.
    """
    listing = across_namespaces(
        invocation,
        lambda truck, size: truck.cleanups.preview(within=within / 1_000, labels=invocation.labels, page_size=size),
    )
    rows, more = fetch(invocation, listing, shapes.to_json)
    rows.sort(key=lambda each: (each["expected_end"] or {}).get("at_ms") or each["due_ms"] or 0)
    columns = _columns(invocation, with_namespace(PREVIEW_COLUMNS) if invocation.all_namespaces else PREVIEW_COLUMNS)
    print_list(invocation.output, "cleanups", rows, columns, "resource", more)
    held = Counter(each["blocked_by"] for each in rows if each["blocked_by"])
    causes = ", ".join(f"{count} by {why}" for why, count in sorted(held.items()))
    coming = f"{len(rows) - held.total()} cleaned within {format_duration(within)}, {held.total()} held back"
    note(f"{'Of these: ' if more else ''}{coming}{f' ({causes})' if causes else ''}")


@command(
    app,
    "pause",
    MUTATION,
    examples=[
        'garbagetruck cleanup pause --reason "moving the bucket"',
        "garbagetruck cleanup pause --all-namespaces --reason incident-12",
    ],
)
def pause(invocation: Invocation, all_namespaces: EveryNamespace = False, reason: Reason = "") -> None:
    """Start no more cleanups until `cleanup resume`.

    It applies to the namespace, or with -A to the whole cluster. Running cleanups continue.
    """
    call(invocation, lambda truck: truck.cleanups.pause(all_namespaces=all_namespaces, reason=reason))
    where, fields = _where(invocation, all_namespaces, paused=True)
    print_done(invocation.output, fields, "namespace", f"cleanups are paused {where}")


@command(
    app,
    "resume",
    MUTATION,
    CONFIRMATION,
    examples=[
        "garbagetruck cleanup resume",
        "garbagetruck cleanup resume --all-namespaces --yes",
        'garbagetruck cleanup resume -n tenant-7 --end-wait --reason "its queue is empty" --yes',
        'garbagetruck cleanup resume --all-namespaces --end-wait --reason "all that is needed is kept"',
        'garbagetruck cleanup resume -n tenant-7 --release-brake --reason "they are really gone" --yes',
        'garbagetruck cleanup resume --all-namespaces --release-brake --reason "the fleet was replaced" --yes',
    ],
)
def resume(
    invocation: Invocation,
    all_namespaces: EveryNamespace = False,
    release_brake: Annotated[
        bool,
        typer.Option("--release-brake", help="Also release the namespace's brake, or with -A the cluster-wide one."),
    ] = False,
    end_wait: Annotated[
        bool,
        typer.Option("--end-wait", help="Allow the cleanup of what a restore has held back. A pause stays."),
    ] = False,
    reason: Reason = "",
) -> None:
    """End a pause, or release a brake.

    With -A it lifts every pause of the whole cluster, also one that a restore or a fault began, so read `status` first.
    With --end-wait it lifts no pause. It asks for confirmation with -A, --release-brake or --end-wait.
    """
    if end_wait and release_brake:
        raise typer.BadParameter("cannot be combined with --release-brake", param_hint="--end-wait")
    if end_wait:
        _confirm_end_of_wait(invocation, everywhere=all_namespaces)
    elif release_brake:
        whose = "the whole fleet" if all_namespaces else invocation.namespace
        invocation.confirm_or_warn(
            f"Everything that the brake of {whose} holds back will be deleted, {IN_USE_RISK}. A pause there ends, too."
        )
    elif all_namespaces:
        invocation.confirm("Everything that is due in any namespace will be deleted.")

    async def work(truck: Truck) -> list[Notice]:
        await truck.cleanups.resume(
            all_namespaces=all_namespaces, release_brake=release_brake, end_wait=end_wait, reason=reason
        )
        with suppress(GarbageTruckError):
            await truck.members()  # a linearizable read, so that this node's status has the resume
            notices = (await truck.status()).cleanup.held_back
            return [each for each in notices if all_namespaces or each.namespace in ("", invocation.namespace)]
        return []

    left = call(invocation, work)
    where, fields = _where(invocation, all_namespaces, paused=False)
    told = f"cleanups go on {where}{', except:' if left else ''}"
    if end_wait and any(each.kind == Wait.PAUSED for each in left):
        told = f"the wait is ended {where}, but:"
    print_done(invocation.output, fields, "namespace", told)
    for each in left:
        note(f"- {printable(each.description)}")


def _confirm_end_of_wait(invocation: Invocation, *, everywhere: bool) -> None:
    """Show what is in doubt, which waits are cut short and what would go at once, and then ask."""

    async def show(truck: Truck) -> None:
        namespaces = [invocation.namespace]
        if everywhere:
            namespaces = [each.name async for each in truck.namespaces.list()]
        for notice in (await truck.status()).cleanup.held_back:
            is_cluster_wait = not notice.namespace and not notice.keep_all
            if notice.kind == Wait.RESTORED and (notice.namespace in namespaces or is_cluster_wait):
                note(f"Warning: {printable(notice.description)}")
        for namespace in namespaces:
            coming = truck.in_namespace(namespace).cleanups.preview(within=0)
            names = [each.resource async for each in coming if each.blocked_by in WAITS_OF_RESTORE]
            for name in names[:NAMES_SHOWN_MAX]:
                note(printable(name))
            if names or not everywhere:
                due = counted(len(names), "thing")
                note(f"{due} due now; `cleanup preview -n {namespace} --all` shows all to come")

    call(invocation, show)
    where = "any namespace" if everywhere else invocation.namespace
    invocation.confirm_or_warn(f"This concerns everything in {where} that is due or in doubt: {END_WAIT_RISK}.")


@command(
    app,
    "close-breaker",
    MUTATION,
    CONFIRMATION,
    examples=['garbagetruck cleanup close-breaker http --reason "the service is up again" --yes'],
)
def close_breaker(
    invocation: Invocation,
    handler: Annotated[str, typer.Argument(metavar="HANDLER", help="Name of the handler.")],
    reason: Reason = "",
) -> None:
    """Let a handler's cleanups run again after failures.

    It closes the handler's circuit breaker in the whole cluster, without waiting for a successful trial.
    """
    invocation.confirm(f"All cleanups of {handler} will be tried again, and each failure uses up an attempt.")
    call(invocation, lambda truck: truck.cleanups.close_breaker(handler, reason=reason))
    print_done(invocation.output, {"handler": handler}, "handler", f"cleanups of {handler} go on")


@command(
    app,
    "fleet-brake",
    MUTATION,
    CONFIRMATION,
    examples=["garbagetruck cleanup fleet-brake --holders-min 10 --share 0.4"],
)
def fleet_brake(
    invocation: Invocation,
    enabled: Annotated[
        bool | None, typer.Option("--enabled/--disabled", help="Stop all cleanups when holders everywhere go silent.")
    ] = None,
    holders_min: Annotated[
        int | None, typer.Option(metavar="N", help="At least this many holders must be silent.")
    ] = None,
    share: Annotated[
        float | None,
        typer.Option("--share", metavar="SHARE", help="More than this share of all holders must be silent, as in 0.5."),
    ] = None,
) -> None:
    """Change the settings of the cluster-wide brake.

    `status -o json` shows them.
    """
    if enabled is None and holders_min is None and share is None:
        raise typer.BadParameter("nothing is given; set at least one of --enabled, --disabled, --holders-min, --share")
    if enabled is False:
        invocation.confirm("Without the brake of the fleet, a cut network may delete what is in use.")
    revision = call(
        invocation, lambda truck: truck.cleanups.set_fleet_brake(enabled=enabled, holders_min=holders_min, share=share)
    )
    print_done(invocation.output, {"revision": revision}, "revision", f"the fleet's brake is at revision {revision}")


def _where(invocation: Invocation, everywhere: bool, *, paused: bool) -> tuple[str, shapes.Fields]:
    where = "in the whole cluster" if everywhere else f"in {invocation.namespace}"
    return where, {"namespace": None if everywhere else invocation.namespace, "paused": paused}


# -- now, retry, discard, finish ---------------------------------------------------------------------------------------
# A command names one resource, or selects cleanups by flags. Those are listed first, then settled in batches. One
# that has changed since it was listed is left alone, so an interrupted command can be repeated.

BATCH_ITEMS_MAX = 250
"""Small enough not to delay other calls for long."""
CHOSEN_MAX = 100_000
"""The most that one command settles; repeat it for more."""
CHOSEN_DEFAULT = 10_000
REFUSALS_SHOWN_MAX = 100
"""The report only counts further refusals."""
CHANGED = frozenset({"RESOURCE_CHANGED", "RESOURCE_NOT_FOUND"})
"""These refusals mean a concurrent change, and are not failures."""
EFFECTS = {
    Verdict.NOW: "cleaned without the rest of the grace, and without a trash",
    Verdict.RETRY: "due again, with all attempts",
    Verdict.ABANDONED: "forgotten, and never cleaned",
}
TO_PURGE = "`garbagetruck trash purge PATH --root DIR` erases it there."
ERASABLE = (ResourceState.ORPHANED, ResourceState.DUE, ResourceState.CLAIMED, ResourceState.DEAD_LETTER)
SOON_S = 5
OLD_STAYS = "Whatever lies at the old target stays, and nobody will clean it."

MaybeName = Annotated[str, typer.Argument(metavar="[RESOURCE]", help="One resource; or choose several by flags.")]
Actor = Annotated[str, typer.Option(help="The name to record with the reason. Default: user@host.")]
Retarget = Annotated[
    bool,
    typer.Option("--retarget", help="Clean at the new place of a moved root. Default: every resource that moved."),
]
BULK = (*FILTERS, "all", "limit", "dry_run")


@dataclass(frozen=True)
class Bulk(Filtered):
    """Adds the flags of commands that act on many cleanups."""

    all: Annotated[
        bool, typer.Option("--all", help="All that match the filters, or without filters the whole namespace.")
    ] = False
    limit: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=CHOSEN_MAX,
            help=f"Act on at most N. Default: {CHOSEN_DEFAULT}, with --all {CHOSEN_MAX}.",
        ),
    ] = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the matches, and change nothing.")] = False


REPORT_COLUMNS = (Column("CHOSEN"), Column("SETTLED"), Column("CHANGED SINCE", "changed"), Column("REFUSED"))
MOVES = (Column("RESOURCE"), Column("OLD TARGET", "target"), Column("NEW TARGET"))


@dataclass
class SettleReport:
    """What became of those that were chosen."""

    verdict: str
    chosen: int
    more: bool
    """There are others, past `--limit`."""
    settled: int = 0
    changed: int = 0
    """Left alone, because they changed after they were listed."""
    refused: int = 0
    refusals: list[Fields] = field(default_factory=list)
    retargeted: list[Fields] | None = None
    """Only with `--retarget`: every one, since somebody has to look after the old targets."""

    def count(self, each: PendingCleanup, error: GarbageTruckError | None) -> None:
        if error is None:
            self.settled += 1
            if self.retargeted is not None:
                self.retargeted.append(_move(each))
        else:
            self.count_refusal(each.resource, error.reason, str(error))

    def count_refusal(self, resource: str, reason: str, message: str) -> None:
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
def now(invocation: Bulk, resource: MaybeName = "", reason: Reason = "", actor: Actor = "") -> None:
    """Clean an unleased resource without waiting for its grace.

    It bypasses a handler's trash, so it cannot be undone. `trash purge` erases what is in a trash already. A cleanup
    that waits, runs or has failed bypasses the trash from now on, too. A dead letter still needs `cleanup retry`.

    Holds, pauses, brakes, circuit breakers and the rest of a released TTL still apply, and a kept resource stays.
    A new lease delays the cleanup. If it was taken with --cleanup and without --existing, the grace applies again.

    A file without a lease is deleted even if a program still has its block open, or writes to it. The command
    and its dry run name the locks that the cluster knows of. It looks for a lock only once the grace is over.
    """
    who = actor or user_at_host()
    is_bulk = _is_bulk(invocation, resource)
    if not reason.strip() and not invocation.dry_run:
        raise typer.BadParameter("is required to end a grace; say why", param_hint="--reason")
    if is_bulk:
        call(invocation, lambda truck: _warn_of_others(truck, invocation))
        note(f"Things that were kept are not included, and stay. {TO_ERASE}")
        _settle(invocation, Verdict.NOW, reason, who)
        return
    seen = call(invocation, lambda truck: _read_to_erase(truck, invocation))
    advising = about(invocation, resource, cleanups_in(seen))
    targets = ", ".join(each.target for each in seen.steps) or seen.target or resource
    confirm = invocation.confirm if seen.lease_count else invocation.confirm_or_warn  # a leased one is refused
    confirm(printable(f"{targets} will be {EFFECTS[Verdict.NOW]}, {IN_USE_RISK}."))

    async def work(truck: Truck) -> None:
        await truck.cleanups.now(resource, reason=reason, actor=who, generation=seen.generation)
        with suppress(GarbageTruckError):  # the grace has ended even if this read fails
            for each in (await truck.resources.explain(resource)).obstacles:
                if each.kind not in ROUTINE:
                    note(f"Warning: it is not cleaned yet: {completed(advising, each.description, *each.advice)}")

    call(advising, work)
    if seen.state is ResourceState.DEAD_LETTER:
        note(f"{advised(invocation, 'cleanup retry', resource)} erases it.")
    fields = {"resource": resource, "verdict": Verdict.NOW.value}
    print_done(invocation.output, fields, "resource", f"ended the grace of {resource}")


async def _read_to_erase(truck: Truck, invocation: Invocation) -> Resource:
    """Whoever erases a kept name must learn that it stays, though the cluster may no longer track it."""
    resource = invocation.resource
    with suppress(Refused):  # the read below reports it
        story = await truck.resources.explain(resource)
        if story.resource and story.resource.trash_until_wall_ms:
            note(f"Warning: {resource}: {shapes.in_trash(shapes.to_json(story.resource))}. {TO_PURGE}")
        if story.kept:
            erase = completed(about(invocation, resource, kept_cleanups(story)), ERASING)
            note(f"Warning: something named {resource} was kept, so it stays. {erase}")
        if story.resource and story.resource.in_doubt:
            note(f"Warning: {resource} is in doubt: a program may have kept it before the restore.")
        _warn_of_locks([await truck.cleanups.get(resource)])
    return await truck.resources.get(resource)


def _warn_of_locks(chosen: Iterable[PendingCleanup]) -> None:
    """Name each lock that an erasure overrules."""
    for each in chosen:
        if each.locked:
            note(f"Warning: a running program has locked {printable(each.resource)}; this command overrules that lock")


async def _warn_of_obstacles(truck: Truck, invocation: Invocation, names: Collection[str]) -> None:
    with suppress(GarbageTruckError):  # the grace has ended even if this read fails
        coming = truck.cleanups.preview(within=SOON_S, with_timers=False, page_size=PAGE_ITEMS_MAX)
        held = Counter([each.blocked_because async for each in coming if each.blocked_by and each.resource in names])
        for because, number in held.most_common(REFUSALS_SHOWN_MAX):
            note(f"Warning: {number:,} of them cannot be cleaned yet: {because}")
        if held:
            note(f"{advised(invocation, 'cleanup preview')} shows which.")


def _what_is_left(invocation: Filtered) -> str:
    return advised(
        invocation, f"resource list --prefix={quoted(invocation.prefix)}" if invocation.prefix else "resource list"
    )


async def _warn_of_others(truck: Truck, invocation: Filtered) -> None:
    """Whoever erases many things must learn that some stay."""
    with suppress(GarbageTruckError):
        if (await truck.status()).cleanup.trashed:
            note(f"Warning: what was cleaned earlier may still be in a trash. {TO_PURGE}")
    if not invocation.prefix:
        return
    async for each in truck.resources.list(states=[ResourceState.LIVE], name_prefix=invocation.prefix, page_size=1):
        note(f"Warning: {each.name} is still leased, and stays; {_what_is_left(invocation)} shows all that is left")
        with suppress(GarbageTruckError):
            for obstacle in (await truck.resources.explain(each.name)).obstacles:
                if obstacle.kind == Wait.SILENT:
                    note(completed(invocation, obstacle.description, *obstacle.advice))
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
    if _is_bulk(invocation, resource, retarget=retarget):
        _settle(invocation, Verdict.RETRY, reason, who, retarget=retarget)
    elif retarget:
        _retarget_one(invocation, resource, reason, who)
    else:
        call(invocation, lambda truck: truck.cleanups.retry(resource, actor=who))
        print_done(invocation.output, {"resource": resource, "state": "due"}, "resource", f"{resource} is due again")


def _retarget_one(invocation: Invocation, resource: str, reason: str, actor: str) -> None:
    seen = call(invocation, lambda truck: truck.cleanups.get(resource))
    if not seen.new_target:
        remedy = "if it has failed, retry without --retarget, or discard it"
        fail(
            f"--retarget: the node finds no other target for {resource} than {seen.target}; {remedy}", Exit.PRECONDITION
        )
    message = f"{_describe_move(_move(seen))}. {OLD_STAYS}"
    invocation.confirm(message)

    async def work(truck: Truck) -> None:
        (error,) = await truck.cleanups.settle_many([seen], Verdict.RETRY, reason=reason, actor=actor, retarget=True)
        if error is not None:
            raise error

    call(invocation, work)
    print_done(invocation.output, {**_move(seen), "state": "due"}, "resource", message)


def _move(seen: PendingCleanup) -> Fields:
    return {"resource": seen.resource, "old_target": seen.target, "new_target": seen.new_target}


def _describe_move(move: Fields) -> str:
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
        str, chooser(metavar="ID", help="Give up all resources on this host, which is gone for good.")
    ] = "",
) -> None:
    """Give up failed cleanups, or those of a host that is gone.

    The resource is forgotten, and its target is never cleaned. One that has a hold is refused.

    --host forgets that host's resources in any state, and ends their timers and tickets. Without -n it does so in all
    namespaces. It skips resources that are held, are still renewed, or also have a cleanup on another host or store.
    It is refused while the host's worker is connected. In place of the id, you can give the name of the machine or
    Kubernetes node, if exactly one host has that name.
    """
    who = actor or user_at_host()
    if host:
        if resource or any(getattr(invocation, flag) for flag in (*FILTERS, "limit", "request_id")):
            raise typer.BadParameter("cannot be combined with any filter but -n", param_hint="--host")
        if not reason.strip() and not invocation.dry_run:
            raise typer.BadParameter("is required to give up a host; say why", param_hint="--reason")
        is_named = getattr(context.get_parameter_source("namespace"), "name", "") == "COMMANDLINE"
        _discard_host(replace(invocation, all_namespaces=not is_named), host, reason, who)
    if _is_bulk(invocation, resource):
        if not reason and not invocation.dry_run:
            raise typer.BadParameter("is required to discard several dead letters", param_hint="--reason")
        _settle(invocation, Verdict.ABANDONED, reason, who)
        return
    invocation.confirm(f"The cluster forgets {resource}, and nobody will ever clean it.")
    call(invocation, lambda truck: truck.cleanups.discard(resource, reason=reason, actor=who))
    print_done(invocation.output, {"resource": resource}, "resource", f"discarded the cleanup of {resource}")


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
def finish(  # noqa: PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    resource: Name,
    reason: Reason,
    done: Annotated[bool, typer.Option("--done", help="The target was removed by hand.")] = False,
    abandoned: Annotated[bool, typer.Option("--abandoned", help="The target stays, and is never cleaned.")] = False,
    generation: Annotated[int, typer.Option(min=0, help="Only if the resource has this generation. 0: any.")] = 0,
    actor: Actor = "",
) -> None:
    """Declare a stuck cleanup done or abandoned.

    No handler runs, now or later. The name cannot be leased while a running attempt could still delete it.
    """
    if done == abandoned:
        raise typer.BadParameter("say what became of it: --done when it is gone, or --abandoned when it stays")
    verdict = Verdict.DONE if done else Verdict.ABANDONED
    meant = "you say that it is gone" if done else "it stays as it is"
    invocation.confirm(f"Nobody will ever clean what {resource} names: {meant}.")
    waits = call(
        invocation,
        lambda truck: truck.cleanups.settle(
            resource, verdict, reason=reason, actor=actor or user_at_host(), generation=generation
        ),
    )
    message = f"{resource} is {verdict}"
    if waits:
        message += ", once the running attempt can have no effect; until then its name is blocked"
        message += f" ({advised(invocation, 'resource explain', resource)} shows how long)"
    print_done(invocation.output, {"resource": resource, "verdict": verdict.value, "waits": waits}, "resource", message)


def _is_bulk(invocation: Bulk, resource: str, *, retarget: bool = False) -> bool:
    """Whether flags select the cleanups rather than a name. Both, or neither, is a usage error."""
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
        raise typer.BadParameter("needs a RESOURCE; a bulk command is safe to repeat", param_hint="--request-id")
    return True


def _settle(invocation: Bulk, verdict: Verdict, reason: str, actor: str, *, retarget: bool = False) -> None:
    limit = invocation.limit or (CHOSEN_MAX if invocation.all else CHOSEN_DEFAULT)
    is_now = verdict is Verdict.NOW
    states = ERASABLE if is_now else (ResourceState.DEAD_LETTER,)
    found, more = call(invocation, lambda truck: _find(truck, invocation, states, limit, moved=retarget))
    chosen = counted(len(found), "orphan" if is_now else "dead letter") + (", of more," if more else "")
    will = EFFECTS[verdict]
    if retarget and found:
        will = f"retargeted; for example, {_describe_move(_move(found[0]))}. {OLD_STAYS.removesuffix('.')}"
    elif retarget:
        note(f"No such dead letter of namespace {invocation.namespace} has a new target; -n names another namespace.")
    elif not found:
        _tell_why_none(invocation, verdict)
    _warn_of_locks(found if is_now else ())
    if invocation.dry_run:
        rows = [shapes.to_json(each) for each in found]
        print_list(invocation.output, "cleanups", rows, MOVES if retarget else COLUMNS, "resource")
        note(f"{chosen} would be {will}. Nothing was changed.")
        return
    if found:
        invocation.confirm(f"{chosen} will be {will}.")
    report = SettleReport(verdict.value, len(found), more, retargeted=[] if retarget else None)

    async def work(truck: Truck) -> None:
        progress = Progress()
        sent = 0
        for batch in batched(found, BATCH_ITEMS_MAX):
            errors = await truck.cleanups.settle_many(batch, verdict, reason=reason, actor=actor, retarget=retarget)
            for each, error in zip(batch, errors, strict=True):
                report.count(each, error)
            sent += len(batch)
            progress.note(f"{sent:,} of {len(found):,}")

    try:
        if found:
            call(invocation, work)
    except typer.Exit:
        _print_report(invocation, report)
        note("The command did not finish. Run it again, and it skips what is already done.")
        raise
    _print_report(invocation, report)
    if is_now:
        _tell_of_erasures(invocation, found, report)
    left = report.refused or (report.more and invocation.all and not invocation.limit)
    raise typer.Exit(Exit.REFUSED if left else Exit.DONE)


def _tell_why_none(invocation: Bulk, verdict: Verdict) -> None:
    which = "resources without a lease" if verdict is Verdict.NOW else "dead letters"
    note(f"Nothing matches. This command looks only at {which} in namespace {invocation.namespace}.")
    note(f"{advised(invocation, 'cleanup list -A')} shows the other cleanups, and their last errors.")
    if verdict is Verdict.ABANDONED and HOST_FORM.fullmatch(invocation.error_contains):
        note(f"To give up everything on that host, write --host {invocation.error_contains} instead.")


def _tell_of_erasures(invocation: Bulk, found: Sequence[PendingCleanup], report: SettleReport) -> None:
    if report.changed:
        note(f"Warning: {report.changed:,} of them changed meanwhile, and may go to a trash. Repeat the command.")
    if not report.settled:
        return
    call(invocation, lambda truck: _warn_of_obstacles(truck, invocation, {each.resource for each in found}))
    if dead := next((each.resource for each in found if each.state is ResourceState.DEAD_LETTER), None):
        note(f"A dead letter is erased once it is retried, as with {advised(invocation, 'cleanup retry', dead)}.")
    done = advised(invocation, "cleanup list --state done")
    note(f"{done} shows what is deleted, and {_what_is_left(invocation)} what is left.")


async def _find(
    truck: Truck, filters: Filtered, states: Sequence[ResourceState], limit: int, *, moved: bool
) -> tuple[list[PendingCleanup], bool]:
    """The cleanups that are meant, and whether there are more of them than `limit`.

    Those in the first state come first, so that a repeated `now` reaches further orphans before those that it has made
    due. `moved`: only those that have a new target.
    """
    found: dict[str, PendingCleanup] = {}
    in_doubt = 0
    for some in filter(None, (states[:1], states[1:])):
        async for each in filters.listing(truck, some, min(PAGE_ITEMS_MAX, limit + 1)):
            if each.in_doubt and states == ERASABLE:
                in_doubt += 1
            elif each.new_target or not moved:
                if len(found) == limit:
                    return [*found.values()], True
                found[each.resource] = each
    if in_doubt:
        note(f"Warning: this leaves out {counted(in_doubt, 'thing')} in doubt after a restore; name each to erase it")
    return [*found.values()], False


def _print_report(invocation: Invocation, report: SettleReport) -> None:
    fields = {key: value for key, value in asdict(report).items() if value is not None}
    print_one(invocation.output, fields, REPORT_COLUMNS, "settled")
    if invocation.output.is_structured:
        return
    if report.retargeted:
        note(*map(_describe_move, report.retargeted), OLD_STAYS)
    for each in report.refusals:
        note(f"{each['resource']}: {each['message']}")
    if report.refused > len(report.refusals):
        note(f"and {report.refused - len(report.refusals):,} more")
    if report.more:
        note("There are more: repeat the command, or raise --limit.")


# -- discard --host ----------------------------------------------------------------------------------------------------

HOST_CALLS_MAX = 50
HOST_COLUMNS = (Column("NAMESPACE"), Column("RESOURCE"), Column("STATE"), Column("TARGET"))


def _discard_host(invocation: Bulk, host: str, reason: str, actor: str) -> NoReturn:
    if not HOST_FORM.fullmatch(host):
        name = host
        host = call(invocation, lambda truck: find_host(truck, invocation, name))
        note(f"{name} is host {host}")
    found = call(invocation, lambda truck: _find_on_host(truck, invocation, host))
    report = SettleReport(Verdict.ABANDONED.value, len(found), more=False)
    going = list[Resource]()
    for each in found:
        if refusal := _why_it_stays(replace(invocation, namespace=each.namespace), each, host):
            report.count_refusal(each.name, *refusal)
        else:
            going.append(each)
    groups = Counter(f"{each.state} in {each.namespace}" for each in going)
    parts = [*(f"{count:,} {group}" for group, count in groups.items()), f"{report.refused:,} more will stay"]
    chosen = f"{counted(len(going), 'resource')} of host {host} ({', '.join(parts)})"
    if invocation.dry_run:
        print_list(invocation.output, "resources", [*map(shapes.to_json, going)], HOST_COLUMNS, "resource")
        note(*(f"{each['resource']}: {each['message']}" for each in report.refusals))
        note(f"{chosen} would be {EFFECTS[Verdict.ABANDONED]}. Nothing was changed.")
        raise typer.Exit(Exit.DONE)
    if going:
        invocation.confirm(f"{chosen} will be {EFFECTS[Verdict.ABANDONED]}.")

    async def give_up(truck: Truck, each: Resource) -> None:
        name = each.name
        generation = each.generation
        try:
            if each.state in (ResourceState.LIVE, ResourceState.ORPHANED):
                await truck.resources.forget(name, reason=reason, generation=generation, force=bool(each.leases))
            else:  # unlike `forget`, this can wait for a running attempt
                await truck.cleanups.settle(name, Verdict.ABANDONED, reason=reason, actor=actor, generation=generation)
            report.settled += 1
        except Refused as error:
            report.count_refusal(name, error.reason, str(error))

    async def work(some: Iterable[Resource], truck: Truck) -> None:
        for batch in batched(some, HOST_CALLS_MAX):
            await together(give_up(truck, each) for each in batch)

    try:
        for namespace, some in groupby(going, lambda each: each.namespace):
            call(replace(invocation, namespace=namespace), partial(work, some))
    finally:
        _print_report(invocation, report)
    raise typer.Exit(Exit.REFUSED if report.refused else Exit.DONE)


async def _find_on_host(truck: Truck, invocation: Bulk, host: str) -> list[Resource]:
    """The host's resources with their leases, namespace by namespace. If there are none, it says why."""
    if any(worker.host == host for each in await truck.handlers() for worker in each.workers):
        fail(f"host {host} is not gone: its worker is connected, and cleans it; stop that first", Exit.PRECONDITION)
    found = list[Resource]()
    known = set[str]()
    names = [each.name async for each in truck.namespaces.list()] if invocation.all_namespaces else []
    for name in names or [invocation.namespace]:
        async with client_of(replace(invocation, namespace=name)) as there:
            async for each in there.resources.list(page_size=PAGE_ITEMS_MAX):
                known.update(hosts := hosts_of(each))
                if host in hosts:
                    with suppress(ResourceNotFound):
                        found.append(await there.resources.get(each.name) if each.lease_count else each)
    if not found:
        others = nearest_first(known - {""}, host)[:HOSTS_SHOWN_MAX]
        hint = f"these hosts have resources: {', '.join(others)}" if others else "no host has any resources"
        where = "any namespace that you may see" if names else f"namespace {invocation.namespace}"
        note(f"Nothing matches: host {host} has no resource in {where}; {hint}.")
    return found


def _why_it_stays(invocation: Invocation, resource: Resource, host: str) -> tuple[str, str] | None:
    """The reason and the message of a refusal, if the operator has to decide on this resource by itself."""
    forget = advised(invocation, "resource forget --force --reason 'given up'", resource.name)
    if resource.holds:
        unhold = advised(invocation, "resource unhold", resource.name, resource.holds[0].id)
        return "HOLD_CONFLICT", f"it stays, because it is held; run {unhold}, and repeat the command"
    if hosts_of(resource) != {host}:
        return "CLEANUP_CONFLICT", f"it stays, because it has a cleanup elsewhere, too; {forget} gives up all of them"
    end = resource.expected_end  # only this shows an older node's heartbeat before its first renewal
    is_renewed = (end and end.kind == Wait.LEASE) or any(each.kind == LeaseKind.HEARTBEAT for each in resource.leases)
    remedy = f"repeat the command when that lease has ended, or run {forget}"
    return ("RESOURCE_IN_USE", f"it stays, because a program may still renew it; {remedy}") if is_renewed else None
