"""`garbagetruck status`, which shows the cluster's health, and `garbagetruck watch`, which streams its events."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import aclosing
from dataclasses import replace
from operator import itemgetter
from typing import Annotated, Any

import typer

from garbagetruck.base.commands import decode_words, format_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.outlooks import mark_severity
from garbagetruck.base.place_wording import merge_declarations
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes, printable
from garbagetruck.base.space import Space, merge_space_reports
from garbagetruck.base.units import MIB, MINUTE_MS
from garbagetruck.base.waits import Severity, Wait, advise, format_keep_all_pipeline, get_row
from garbagetruck.cli.arguments.flags import Invocation, Output, command, filter_option
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.locating import print_owner_of_path
from garbagetruck.cli.output import events, shapes
from garbagetruck.cli.output.advice import add_full_commands, complete_words, iter_connection_flags
from garbagetruck.cli.output.places import format_place
from garbagetruck.cli.output.render import (
    Column,
    format_local_time,
    print_data,
    print_note,
    print_record,
    print_rows,
    print_stream_record,
)
from garbagetruck.client import ClusterStatus, Event, Truck

NOTICES_SHOWN_MAX = 20
"""The most messages of one kind on why cleanups wait that `status` prints as text. The JSON output includes all."""
CRITICAL = "[critical] "
UNFINISHED = (("goes_on", "partly deleted"), ("accepted", "accepted"), ("not_yet", "postponed"))
REMOVED = ("deleted_bytes", "trashed_bytes", "unknown_sizes")
COLUMNS = (
    Column("NODE", "id"),
    Column("ROLE"),
    Column("API"),
    Column("APPLIED", "applied_index"),
    Column("COMMITTED", "commit_index"),
    Column("VERSION"),
    Column("TERM", wide=True),
    Column("DIGEST", wide=True),
)


def _format_grants_digest(node: Mapping[str, Any]) -> str:
    access = node["access"] or {}
    digest = access.get("grants_digest") or "-"
    suffix = " (bad file)" if access.get("grants_problem") else ""
    return f"{digest}{suffix}"


ACCESS_COLUMNS = (
    Column("ACCESS", lambda node: node["access"] and node["access"]["mode"]),
    Column("GRANTS", _format_grants_digest),
)

app = typer.Typer()


@command(
    app, "status", examples=[f"garbagetruck status{each}" for each in ("", " --strict", " --safe-to-stop", " -o json")]
)
def status(
    invocation: Invocation,
    strict: Annotated[
        bool, typer.Option("--strict", description="Also exit with 1 if cleanups or places need an operator.")
    ] = False,
    safe_to_stop: Annotated[
        bool, typer.Option("--safe-to-stop", description="Exit with 0 if it is safe to stop any one node, else with 1.")
    ] = False,
) -> None:
    """Show the cluster's health, and any held-back cleanups. Exit code 0: healthy, 1: degraded, 3: unreachable."""
    found = run_with_client(invocation, Truck.status)
    shown = shapes.to_json(found)
    for notice in (*shown["cleanup"]["held_back"], *shown["cleanup"]["finds_nothing"]):
        _complete_notice_commands(notice, invocation)
    if invocation.output.is_structured:
        print_record(invocation.output, shown, COLUMNS, "cluster_id")
    else:
        has_access = any(node["access"] for node in shown["nodes"])
        if invocation.output is not Output.NAME:
            access = _format_access_summary(shown["nodes"], wide=invocation.output is Output.WIDE) if has_access else ()
            lines = (
                _format_headline(shown, found),
                *_format_summary_lines(shown),
                *_format_places(found),
                *_format_free_space_and_quorum(found),
                *access,
            )
            print_data("\n".join(map(printable, lines)))
        columns = (*COLUMNS, *ACCESS_COLUMNS) if has_access else COLUMNS
        print_rows(invocation.output, shown["nodes"], columns, "id")
    for warning in shown["warnings"]:
        mark = CRITICAL if warning in found.critical_warnings else ""
        print_note(f"Warning: {mark}{add_full_commands(invocation, warning, [found.warning_advice.get(warning, '')])}")
    needs_operator = _list_blocked_cleanup_reasons(shown["cleanup"]) or any(
        each.needs_approval for each in found.places
    )
    fails = not shown["healthy"] or (strict and needs_operator)
    if safe_to_stop:
        fails = not shown["quorum"]["safe_to_stop"]
    raise typer.Exit(Exit.REFUSED if fails else Exit.DONE)


def _complete_notice_commands(notice: shapes.Fields, invocation: Invocation) -> None:
    """Add the current endpoints, credentials and namespace to the commands of a notice, in place."""
    there = replace(invocation, namespace=notice["namespace"] or invocation.namespace)
    notice["description"] = notice["description"] or ""
    for key in ("look", "go_on"):
        if notice[key]:
            notice[key] = format_words(complete_words(there, decode_words(notice[key])))
    # The pipeline is built again, because it cannot be edited safely. One from another version is shown as it is.
    namespace = notice["namespace"] or ""
    if notice.get("keep_all") == format_keep_all_pipeline(namespace):
        notice["keep_all"] = format_keep_all_pipeline(namespace, tuple(iter_connection_flags(invocation)))


def _list_blocked_cleanup_reasons(cleanup: shapes.Fields) -> list[str]:
    """Return the distinct reasons, such as a pause or a brake, why cleanups are blocked until an operator acts."""
    kinds = [each["kind"] for each in cleanup["held_back"] if each["severity"] != Severity.INFO]
    return [get_row(kind).title for kind in dict.fromkeys(kinds)]


def _format_headline(shown: shapes.Fields, found: ClusterStatus) -> str:
    """Return the first line of `status`, with the cluster's id, health, leader and term."""
    health = "healthy" if shown["healthy"] else "degraded"
    if causes := _list_blocked_cleanup_reasons(shown["cleanup"]):
        held = f"cleanups are held back ({', '.join(causes)})"
        up = "its only node is up" if len(shown["nodes"]) == 1 else "all nodes are up"
        health = f"{held}, {up}" if shown["healthy"] else f"degraded, {held}"
    elif any(each["severity"] != Severity.INFO for each in shown["cleanup"]["overdue"]):
        health += ", cleanups are late"
    line = f"cluster {shown['cluster_id']}: {health}, leader {shown['leader'] or 'none'}, term {shown['term']}"
    is_critical = found.critical_warnings or any(
        each["severity"] == Severity.CRITICAL for each in shown["cleanup"]["held_back"]
    )
    return f"{line}; there is a critical problem" if is_critical else line


def _format_summary_lines(shown: shapes.Fields) -> Iterator[str]:
    """Yield the lines of `status` that show why cleanups are blocked, the totals, and statistics on kept resources."""
    cleanup = shown["cleanup"]
    yield from _format_notice_lines("held back", cleanup["held_back"])
    yield from _format_notice_lines("finds nothing", cleanup["finds_nothing"])
    yield from _format_overdue_cleanups([each for each in cleanup["overdue"] if each["age_ms"] >= MINUTE_MS])
    yield ", ".join(counted(shown[f"{noun}s"], noun) for noun in ("lease", "session", "resource"))
    dead = counted(cleanup["dead_letter"], "dead letter")
    unfinished = ", ".join(f"{cleanup[key]} {words}" for key, words in UNFINISHED if cleanup[key])
    details = f"; of these {unfinished}" if unfinished else ""
    yield f"cleanups: {cleanup['due']} due, {cleanup['claimed']} claimed, {dead}{details}"
    if cleanup["deleted"] or cleanup["already_gone"] or cleanup["kept"]:
        kept = f", {counted(cleanup['kept'], 'target')} skipped as kept" if cleanup["kept"] else ""
        trashed = f" ({cleanup['trashed']} into a trash)" if cleanup["trashed"] else ""
        yield f"so far: {cleanup['deleted']} deleted{trashed}, {cleanup['already_gone']} already gone{kept}"
    if removed := cleanup["removed"]:
        deleted, moved, unknown = (sum(each[key] for each in removed) for key in REMOVED)
        sizes = f"{format_bytes(deleted)} freed"
        if moved:
            sizes += f", {format_bytes(moved)} moved into a trash"
        if unknown:
            sizes += f", {counted(unknown, 'cleanup')} of unknown size"
        yield f"removed: {sizes}"
    yield f"keeps: {_describe_keep_statistics(shown['keeps'])}"


def _format_places(found: ClusterStatus) -> Iterator[str]:
    places = merge_declarations(found.places)
    for each in places[:NOTICES_SHOWN_MAX]:
        yield from format_place(each)
    if len(places) > NOTICES_SHOWN_MAX:
        yield f"places: -o json shows {len(places) - NOTICES_SHOWN_MAX} more"


def _format_free_space_and_quorum(found: ClusterStatus) -> Iterator[str]:
    """Yield a line on the free space in each store, and a line on how many voter failures the cluster can tolerate."""
    for title, space in merge_space_reports(
        (node.id, each) for node in found.nodes if node.reachable for each in node.spaces
    ):
        size = "not measured yet" if space.trash_bytes is None else format_bytes(space.trash_bytes)
        parts = (
            f"{format_bytes(space.free_bytes)} of {format_bytes(space.total_bytes)} free",
            f"minimum free {format_bytes(space.floor_bytes)}" if space.floor_bytes else "",
            f"{counted(space.trash_entries, 'thing')} in the trash ({size})" if space.trash_entries else "",
            _describe_early_trash_purges(space) if space.purged_early else "",
            counted(space.purges_failed, "failed purge") if space.purges_failed else "",
        )
        yield f"{title}: {', '.join(filter(None, parts))}"
    if quorum := found.quorum:
        tolerated = counted(quorum.failures_tolerated, "failure")
        verdict = "safe to stop one" if quorum.safe_to_stop else f"not safe to stop one: {quorum.unsafe_because}"
        yield f"voters: {quorum.voters_ready} of {quorum.voters} ready, {tolerated} tolerated; {verdict}"


def _describe_early_trash_purges(space: Space) -> str:
    when = (
        f" (last at {shapes.format_unix_ms_as_local_time(space.purged_early_wall_ms)})"
        if space.purged_early_wall_ms
        else ""
    )
    return f"{counted(space.purged_early, 'thing')} purged early for lack of space{when}"


def _describe_keep_statistics(keeps: shapes.Fields) -> str:
    """Describe the cluster's records of kept resources: their number, their memory use, and how far back they go."""
    if not keeps["remembered"]:
        return "not remembered, so a later lease with the same cleanup makes a kept thing temporary again"
    used = (
        f"{keeps['count']:,} remembered, using {keeps['bytes'] / MIB:.1f} of {keeps['bytes_max'] // MIB} MiB of memory"
    )
    since = events.format_local_or_cluster_time(keeps["since_at"], keeps["since_ms"])
    if not keeps["since_ms"]:
        since = "the cluster was founded"
    forgotten = f"; {keeps['forgotten']:,} older keeps were forgotten" if keeps["forgotten"] else ""
    return f"{used}; the record is complete since {since}{forgotten}"


def _format_notice_lines(title: str, notices: list[shapes.Fields]) -> Iterator[str]:
    for each in notices[:NOTICES_SHOWN_MAX]:
        mark = CRITICAL if each["severity"] == Severity.CRITICAL else ""
        yield f"{title}: {mark}{each['description']}"
        yield f"  look:  {each['look']}"
        if "keep_all" in each:
            yield f"  keep all: {each['keep_all']}"
        if each["go_on"]:
            yield f"  go on: {each['go_on']}"
        if advice := advise(each["kind"], each["severity"]):
            yield f"  {get_row(each['kind']).title}{mark_severity(each['severity'])}: {advice}"
    if len(notices) > NOTICES_SHOWN_MAX:
        yield f"{title}: -o json shows {len(notices) - NOTICES_SHOWN_MAX} more"


def _format_overdue_cleanups(rows: list[shapes.Fields]) -> Iterator[str]:
    for each in rows[:NOTICES_SHOWN_MAX]:
        age = format_remaining(each["age_ms"])
        if each["reason"] == Wait.ERASURE:
            what = f"the oldest erasure has waited for {age}"
        else:
            what = f"the oldest cleanup has been due for {age} ({get_row(each['reason']).title})"
        yield f"overdue: in namespace {each['namespace']}, {what}"
    if len(rows) > NOTICES_SHOWN_MAX:
        yield f"overdue: -o json shows {len(rows) - NOTICES_SHOWN_MAX} more"


def _format_access_summary(nodes: list[shapes.Fields], *, wide: bool) -> Iterator[str]:
    """Yield lines that summarize the denied requests and the expiring credentials of all nodes.

    Problems with a node's access settings are not included, because they appear among the cluster's warnings.
    """
    counts: Counter[str] = Counter()
    latest: dict[str, str] = {}
    expiries: dict[tuple[str, str], list[str]] = {}
    for node in filter(itemgetter("access"), nodes):
        verdict = "refused" if node["access"]["mode"] == "enforce" else "would be refused"
        for each in node["access"]["refusals"]:
            who = f"grant {each['grant']}" if each["grant"] else "callers without a grant"
            what = f"{verdict}: {who}, {each['method']}"
            counts[what] += each["count"]
            latest[what] = max(latest.get(what, ""), each["last_at"] or "")
        for each in node["access"]["expiries"]:
            expiries.setdefault((each["expires_at"], each["name"]), []).append(node["id"])
    for what in sorted(latest, key=latest.__getitem__, reverse=True)[:NOTICES_SHOWN_MAX]:
        yield f"{what}, {counted(counts[what], 'time')}, last {format_local_time(latest[what])}"
    if len(counts) > NOTICES_SHOWN_MAX:
        yield (f"more refusals are not listed here; -o json shows {len(counts) - NOTICES_SHOWN_MAX} more")
    if not counts and all(node["access"] and node["access"]["mode"] == "observe" for node in nodes):
        yield ("no call since the nodes started would have been refused if grants were enforced")
    label = "expires" if wide else "expires first"
    shown_max = None if wide else 1
    for (at, name), node_ids in sorted(expiries.items())[:shown_max]:
        yield f"{label}: {name} ({', '.join(node_ids)}), {format_local_time(at)}"


# -- watch -------------------------------------------------------------------------------------------------------------

INDEX_MAX = 2**64 - 1
"""The largest event index that the API accepts, as it is an unsigned 64-bit integer."""
TYPE_WIDTH = 21
"""The width of the event type column in the output of `watch`. It fits the longest type."""


watch_app = typer.Typer()


@command(
    watch_app,
    "watch",
    examples=[
        "garbagetruck watch",
        "garbagetruck watch --from 4711 -o json",
        "garbagetruck watch --type cleanup_done --type cleanup_dead_letter --all-namespaces",
    ],
)
def watch(
    invocation: Invocation,
    from_: Annotated[
        int,
        typer.Option(
            "--from",
            envvar="GARBAGETRUCK_WATCH_FROM",
            ge=0,
            le=INDEX_MAX,
            metavar="INDEX",
            description="Start at the event with this index. 0: only new events.",
        ),
    ] = 0,
    resource: Annotated[str, filter_option(description="Only events of this resource.")] = "",
    type: Annotated[  # noqa: A002  # typer derives the environment variable from this name
        list[str] | None,
        typer.Option("--type", metavar="TYPE", description="Only events of this type; may be repeated."),
    ] = None,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", description="Events of every namespace and of the cluster itself.")
    ] = False,
    limit: Annotated[
        int | None, typer.Option(ge=1, metavar="N", description="Stop after N events. Default: never.")
    ] = None,
) -> None:
    """Print events as they happen, one per line.

    It runs until Ctrl-C (exit code 130). If a node fails meanwhile, no event is missed or repeated.

    Each line begins with the event's index. To continue an earlier watch, set --from to its last index plus one. If
    that event is too old to be available, the exit code is 1, and the message names the oldest available index.
    """

    async def print_events(truck: Truck) -> None:
        # Fail within --timeout if no node answers. After that, wait through failovers.
        await truck.status()
        await print_owner_of_path(invocation, truck)
        stream = truck.watch(
            from_index=from_, all_namespaces=all_namespaces, resource=resource, types=tuple(type or ())
        )
        printed = 0
        async with aclosing(stream):
            async for event in stream:
                _print_event(invocation.output, event)
                printed += 1
                if printed == limit:
                    return

    run_with_client(invocation, print_events)


def _print_event(output: Output, event: Event) -> None:
    subject = event.resource or event.session_id or event.namespace or "-"
    fields = shapes.to_json(event)
    parts = [f"{event.index:<8}", events.format_event_time(event), f"{event.type:<{TYPE_WIDTH}}", subject]
    parts += [each for each in (shapes.format_outcomes(event), event.target) if each]
    if output is Output.WIDE:
        details = {"lease": event.lease_id, "holder": event.holder, "token": event.fencing_token}
        parts += [f"{name}={value}" for name, value in details.items() if value]
    if detail := events.format_event_detail(event):
        parts.append(f"({detail})")
    print_stream_record(output, fields, "  ".join(parts), "index")
