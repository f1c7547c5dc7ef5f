"""`garbagetruck handler`: show the leader's handlers, accept stores that have moved, and approve deletions."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base.commands import flag_words
from garbagetruck.base.forecasts import Change
from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import CONFIRMATION, MUTATION, Invocation, Output, command, format_examples
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.commands import handler_places
from garbagetruck.cli.confirming import fetch_forecast, print_forecast
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import Column, Fields, print_data, print_list, print_note, print_rows
from garbagetruck.cli.output.shapes import to_json
from garbagetruck.client import GarbageTruckError, Handler, Truck
from garbagetruck.cluster.access.grants import ALL, READ
lazy from garbagetruck.cli.commands.handler_sql import print_script

app = typer.Typer(
    name="handler",
    description="Show handlers, and confirm that their data has moved.",
    no_args_is_help=True,
)


def _describe_handler_problem(row: Fields) -> str | None:
    """Return the text for a handler's PROBLEM column, or None if the handler has no problem."""
    if not row["kind"]:
        return "unknown to the leader"
    if row["disabled_because"]:
        return f"disabled: {row['disabled_because']}"
    if row["breaker_open"]:
        return "breaker open"
    if any(each["blocked_because"] for each in row["places"]):
        return "a place is blocked"
    if any(each["needs_approval"] for each in row["places"]):
        return "needs an approval"
    if row["absent_host_count"]:
        return f"no worker on {counted(row['absent_host_count'], 'host')}"
    return "no worker" if row["waiting_for_worker"] else None


COLUMNS = (
    Column("HANDLER", "name"),
    Column("KIND", lambda row: f"{row['kind']}, per host" if row["per_host"] else row["kind"]),
    Column("WORKERS", lambda row: row["worker_count"] if row["kind"] == "worker" else None),
    Column("RUNNING"),
    Column("WAITING"),
    Column("PROBLEM", _describe_handler_problem),
)
WORKER_COLUMNS = (
    Column("WORKER", "name"),
    Column("HANDLER"),
    Column("HOST"),
    Column("RUNNING", lambda row: f"{row['running']}/{row['concurrency']}"),
    Column("FENCES"),
    Column("GRANT", wide=True),
    Column("PROBLEM", lambda row: "another machine has this host id" if row["contested"] else None),
)
PUBLIC = frozenset({"name", "kind", "per_host"})
"""The fields of a handler that every caller may see, whatever their grant."""
ABSENT_COLUMNS = (Column("ABSENT HOST", "host"), Column("HANDLER"), Column("WAITING"))
ACCEPTED_COLUMNS = (
    Column("HANDLER", "name"),
    Column("PLACE", lambda row: ", ".join(row["places"])),
    Column("RECORD", lambda row: "changed" if row["changed"] else "unchanged"),
    Column("KEEPS", lambda row: "some are lost" if row["keeps_lost"] else "preserved"),
)


@command(app, "list", examples=["garbagetruck handler list", "garbagetruck handler list -o json"])
def list_(invocation: Invocation) -> None:
    """List handlers, their workers, their waiting cleanups and their places."""
    handlers, sees_all = run_with_client(invocation, read_handlers)
    rows: list[Fields] = [
        {key: value if sees_all or key in PUBLIC else None for key, value in to_json(each).items()} for each in handlers
    ]
    print_list(invocation.output, "handlers", rows, COLUMNS if sees_all else COLUMNS[:2], "name")
    if not sees_all:
        print_note("Workers and waiting cleanups are shown only to a grant that may read the whole cluster.")
    elif invocation.output in {Output.TABLE, Output.WIDE}:
        _print_detail_table(invocation.output, rows, "workers", "worker_count", WORKER_COLUMNS)
        _print_detail_table(invocation.output, rows, "absent_hosts", "absent_host_count", ABSENT_COLUMNS)
        handler_places.print_places(invocation, handlers)
        for row in rows:
            if row["waiting_for_worker"]:
                list_command = format_inline_command(
                    invocation, "cleanup list -A", flags=flag_words("--handler", row["name"])
                )
                waiting = counted(row["waiting_for_worker"], "cleanup")
                print_note(
                    f"{row['name']} has no worker for {waiting}; start one. {list_command} shows the waiting cleanups"
                )


@command(app, "accept", MUTATION, CONFIRMATION, examples=["garbagetruck handler accept file --yes"])
def accept_moved_stores(
    invocation: Invocation,
    handlers: Annotated[list[str], typer.Argument(metavar="HANDLER...", description="Names of the handlers.")],
) -> None:
    """Confirm that a handler's folders, buckets or database have moved, or that its statements have changed.

    The cluster records the locations and statements that the nodes have now. Existing resources are cleaned with them,
    and kept things stay protected at a new location. All voters that are up must see the same.

    If a declaration of references was removed, the command names it and ends it. With the last declaration of a place,
    it keeps what is tracked there. If nothing has changed, but another cluster owns a place, it takes that place over.
    """
    listed = [each for each in run_with_client(invocation, _list_if_possible) if each.name in handlers]
    ending, takeovers = _print_changes(listed)
    for name in () if invocation.yes else handlers:
        print_forecast(fetch_forecast(invocation, Change(all_namespaces=True, handler=name)))
    if takeovers:
        invocation.confirm("This cluster will delete files that another cluster has owned.")
    else:
        names = ", ".join(handlers)
        invocation.confirm(
            f"The cleanups of {names} will delete as they are configured now, even for existing resources."
        )
    accepted = run_with_client(
        invocation, lambda truck: truck.cleanups.accept_stores(*handlers, end_places=ending, take_over=takeovers)
    )
    print_list(invocation.output, "handlers", [*map(to_json, accepted)], ACCEPTED_COLUMNS, "name")
    for line in (line for each in accepted for line in handler_places.describe_accepted_places(each)):
        print_note(line)
    if takeovers and not any(each.taken_over for each in accepted):
        print_note("No place was taken over, because another change was accepted first. Run this command again.")
    for place in (place for each in accepted for place in each.keeps_lost):
        print_note(
            f"Warning: the cluster no longer knows what was kept in {place}. If you moved kept things from there to"
            " the new location, they are no longer protected; lease and keep them again."
        )


async def _list_if_possible(truck: Truck) -> Sequence[Handler]:
    try:
        return await truck.handlers()
    except GarbageTruckError:
        return ()  # The cluster neither ends nor takes over a place that was not shown.


def _print_changes(handlers: Sequence[Handler]) -> tuple[list[str], dict[str, str]]:
    """Print what is about to be accepted. Return the targets whose declarations end, and the rivals to overrule."""
    disabled = [each for each in handlers if each.disabled_because]
    places = [each for handler in handlers for each in handler.places]
    removed = [each for each in places if each.removed]
    contested = {each.target: each for each in places if each.rival and not each.removed}
    for handler in disabled:
        print_note(f"{handler.name}: {handler.disabled_because}")
    for place in removed:
        print_note(handler_places.describe_ending(place))
    if disabled or removed:  # Whoever means to accept a change must not take a place over by the way.
        for place in contested.values():
            print_note(f"{place.location} belongs to {place.rival}, and is not taken over now.")
        return [each.target for each in removed], {}
    for place in contested.values():
        print_note(handler_places.describe_takeover(place))
    return [], {target: place.rival for target, place in contested.items()}


@command(app, "approve", MUTATION, CONFIRMATION, examples=["garbagetruck handler approve app"])
def approve(
    invocation: Invocation,
    handler: Annotated[str, typer.Argument(metavar="HANDLER", description="Name of an sql handler.")],
) -> None:
    """Show what has surprised the surveys of a handler's places, and approve it.

    That may be more files without rows than rows_max allows, many more rows without files, or deleted files whose short
    names rows have again. The command approves only what it has shown. Each file still stays for its undo window.
    """
    handler_places.approve_places(invocation, handler)


async def read_handlers(truck: Truck) -> tuple[Sequence[Handler], bool]:
    """Return the handlers, and whether the caller may see their workers and counts.

    The cluster reports zeros to a caller without that permission, which could be mistaken for "no workers".
    """
    handlers = await truck.handlers()
    identity = await truck.access.who()
    if identity.mode != "enforce" or (grant := identity.grant) is None:
        return handlers, True
    return handlers, READ in grant.verbs and ALL in grant.namespaces and not grant.resources


@app.command(
    "sql",
    epilog=format_examples(
        "garbagetruck handler sql app --config n1.toml > grant.sql",
        "garbagetruck handler sql app --config handlers.toml --remove",
    ),
)
def print_sql(
    handler: Annotated[
        str, typer.Argument(metavar="HANDLER", description="Name of an sql handler that has references.")
    ],
    config: Annotated[
        Path, typer.Option("--config", metavar="FILE", description="A node's configuration, or a file of handlers.")
    ],
    remove: Annotated[
        bool, typer.Option("--remove", description="Print the SQL that removes the triggers of version 0.8.")
    ] = False,
) -> None:
    """Print the grant that lets the nodes read a database.

    It is for the user in the handler's `dsn`, and covers tables that come later. This command connects neither to the
    cluster nor to the database.
    """
    print_script(handler, config, remove=remove)


def _print_detail_table(
    output: Output, handlers: Sequence[Fields], key: str, count: str, columns: Sequence[Column]
) -> None:
    """Print one table with details of all handlers, such as their workers.

    In each handler's JSON, `key` names the list to print, and `count` names that list's full length. The length is used
    to report how many entries the cluster left out.
    """
    if rows := [{"handler": handler["name"], **each} for handler in handlers for each in handler[key]]:
        print_data("")
        print_rows(output, rows, columns, "")
    if more := sum(handler[count] for handler in handlers) - len(rows):
        print_note(f"and {more:,} more")
