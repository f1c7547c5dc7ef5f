"""`garbagetruck status` and `watch`: the cluster's health, and its events."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import aclosing
from dataclasses import replace
from operator import itemgetter
from typing import Annotated, Any

import typer

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes, printable
from garbagetruck.base.quorum import quorum_of
from garbagetruck.base.space import Space, merged
from garbagetruck.base.units import MIB, MINUTE_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cli.arguments.flags import Invocation, Output, chooser, command
from garbagetruck.cli.calling import call
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import events, shapes
from garbagetruck.cli.output.advice import command_text, completed, completed_pipe
from garbagetruck.cli.output.render import Column, local_time, note, print_line, print_one, print_rows, say
from garbagetruck.client import ClusterStatus, Event, Truck

NOTICES_SHOWN_MAX = 20
"""Further notices appear only in the JSON."""
CRITICAL = "[critical] "
UNFINISHED = (("goes_on", "partly deleted"), ("accepted", "accepted"), ("not_yet", "not yet"))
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


def _grants(node: Mapping[str, Any]) -> str:
    access = node["access"] or {}
    return f"{access.get('grants_digest') or '-'}{' (bad file)' if access.get('grants_problem') else ''}"


ACCESS_COLUMNS = (Column("ACCESS", lambda node: node["access"] and node["access"]["mode"]), Column("GRANTS", _grants))

app = typer.Typer()


@command(
    app, "status", examples=[f"garbagetruck status{each}" for each in ("", " --strict", " --safe-to-stop", " -o json")]
)
def status(
    invocation: Invocation,
    strict: Annotated[
        bool, typer.Option("--strict", help="Exit with 1 also if held-back cleanups need an operator.")
    ] = False,
    safe_to_stop: Annotated[
        bool, typer.Option("--safe-to-stop", help="Exit with 0 if any one node may be stopped now, healthy or not.")
    ] = False,
) -> None:
    """Show the cluster at a glance, and what is held back. Exit code 0: healthy, 1: degraded, 3: unreachable."""
    found = call(invocation, _with_quorum if safe_to_stop else Truck.status)
    shown = shapes.to_json(found)
    for notice in (*shown["cleanup"]["held_back"], *shown["cleanup"]["finds_nothing"]):
        _complete_commands(notice, invocation)
    if invocation.output.is_structured:
        print_one(invocation.output, shown, COLUMNS, "cluster_id")
    else:
        has_access = any(node["access"] for node in shown["nodes"])
        if invocation.output is not Output.NAME:
            access = _access(shown["nodes"], wide=invocation.output is Output.WIDE) if has_access else ()
            say("\n".join(map(printable, (_headline(shown, found), *_summary(shown), *_room(found), *access))))
        print_rows(invocation.output, shown["nodes"], (*COLUMNS, *(ACCESS_COLUMNS if has_access else ())), "id")
    for warning in shown["warnings"]:
        mark = CRITICAL if warning in found.critical_warnings else ""
        note(f"Warning: {mark}{completed(invocation, warning, found.warning_advice.get(warning, ''))}")
    fails = not shown["healthy"] or (strict and _causes(shown["cleanup"]))
    if safe_to_stop:
        fails = not shown["quorum"]["safe_to_stop"]
    raise typer.Exit(Exit.REFUSED if fails else Exit.DONE)


async def _with_quorum(truck: Truck) -> ClusterStatus:
    """The status, with a quorum even from a node before version 0.4. Only its warnings tell who lacks a leader."""
    found = await truck.status()
    if found.quorum:
        return found
    serving = {
        each.id: each
        for each in found.nodes
        if each.role == ("leader" if each.id == found.leader_id else "follower")
        and f"{each.id} knows no leader" not in found.warnings
    }
    roles = {each.id: each.role for each in await truck.members(stale=True)}
    return replace(found, quorum=quorum_of(roles, serving, found.leader_id))


def _complete_commands(notice: shapes.Fields, invocation: Invocation) -> None:
    """Make a notice's commands work where `status` ran."""
    there = replace(invocation, namespace=notice["namespace"] or invocation.namespace)
    notice["description"] = completed(there, notice["description"] or "")
    for key in ("look", "go_on"):
        if notice[key]:
            notice[key] = command_text(there, notice[key].removeprefix("garbagetruck "))
    if "keep_all" in notice:
        notice["keep_all"] = completed_pipe(there, notice["keep_all"])


def _causes(cleanup: shapes.Fields) -> list[str]:
    """What holds cleanups back until somebody acts, each kind once. An older node sends no notices."""
    without_notices = {
        Wait.PAUSED: cleanup["paused"] or cleanup["paused_namespaces"],
        Wait.FLEET_BRAKE: cleanup["fleet_brake"]["engaged"],
        Wait.BRAKE: cleanup["braked"],
        Wait.BREAKER: cleanup["breakers"],
        Wait.UNKNOWN_HANDLER: cleanup["unknown_handlers"],
        Wait.DEAD_LETTER: cleanup["dead_letter"],
    }
    if cleanup["held_back"]:
        kinds = [each["kind"] for each in cleanup["held_back"] if each["severity"] != "info"]
    else:
        kinds = [kind for kind, holds in without_notices.items() if holds]
    return [kind.replace("_", " ") for kind in dict.fromkeys(kinds)]


def _headline(shown: shapes.Fields, found: ClusterStatus) -> str:
    health = "healthy" if shown["healthy"] else "degraded"
    if causes := _causes(shown["cleanup"]):
        held = f"cleanups are held back ({', '.join(causes)})"
        up = "its only node is up" if len(shown["nodes"]) == 1 else "all nodes are up"
        health = f"{held}, {up}" if shown["healthy"] else f"degraded, {held}"
    elif any(each["severity"] != "info" for each in shown["cleanup"]["overdue"]):
        health += ", cleanups are late"
    line = f"cluster {shown['cluster_id']}: {health}, leader {shown['leader'] or 'none'}, term {shown['term']}"
    is_critical = found.critical_warnings or any(
        each["severity"] == "critical" for each in shown["cleanup"]["held_back"]
    )
    return f"{line}; something is critical" if is_critical else line


def _summary(shown: shapes.Fields) -> Iterator[str]:
    cleanup = shown["cleanup"]
    yield from _notices("held back", cleanup["held_back"]) if cleanup["held_back"] else _of_older_node(cleanup)
    yield from _notices("finds nothing", cleanup["finds_nothing"])
    yield from _overdue([each for each in cleanup["overdue"] if each["age_ms"] >= MINUTE_MS])
    yield ", ".join(counted(shown[f"{noun}s"], noun) for noun in ("lease", "session", "resource"))
    dead = counted(cleanup["dead_letter"], "dead letter")
    among = ", ".join(f"{cleanup[key]} {words}" for key, words in UNFINISHED if cleanup[key])
    yield f"cleanups: {cleanup['due']} due, {cleanup['claimed']} claimed, {dead}{among and f'; of these {among}'}"
    if cleanup["deleted"] or cleanup["already_gone"] or cleanup["kept"]:
        kept = f", {counted(cleanup['kept'], 'kept target')} passed over" if cleanup["kept"] else ""
        trashed = f" ({cleanup['trashed']} into a trash)" if cleanup["trashed"] else ""
        yield f"so far: {cleanup['deleted']} deleted{trashed}, {cleanup['already_gone']} already gone{kept}"
    if removed := cleanup["removed"]:
        deleted, moved, unknown = (sum(each[key] for each in removed) for key in REMOVED)
        sizes = f"{format_bytes(deleted)} freed" + (f", {format_bytes(moved)} moved into a trash" if moved else "")
        yield f"removed: {sizes}" + (f", {counted(unknown, 'cleanup')} of unknown size" if unknown else "")
    yield f"keeps: {_memory(shown['keeps'])}"


def _room(found: ClusterStatus) -> Iterator[str]:
    """How much space is left in each store, and how many voters may fail."""
    for title, space in merged((node.id, each) for node in found.nodes if node.reachable for each in node.spaces):
        size = "not measured yet" if space.trash_bytes is None else format_bytes(space.trash_bytes)
        parts = (
            f"{format_bytes(space.free_bytes)} of {format_bytes(space.total_bytes)} free",
            f"floor {format_bytes(space.floor_bytes)}" if space.floor_bytes else "",
            f"{counted(space.trash_entries, 'thing')} in the trash ({size})" if space.trash_entries else "",
            _purged_early(space) if space.purged_early else "",
            counted(space.purges_failed, "failed purge") if space.purges_failed else "",
        )
        yield f"{title}: {', '.join(filter(None, parts))}"
    if quorum := found.quorum:
        tolerated = counted(quorum.failures_tolerated, "failure")
        verdict = "safe to stop one" if quorum.safe_to_stop else f"not safe to stop one: {quorum.unsafe_because}"
        yield f"voters: {quorum.voters_ready} of {quorum.voters} ready, {tolerated} tolerated; {verdict}"


def _purged_early(space: Space) -> str:
    when = f" (last at {shapes.local(space.purged_early_wall_ms)})" if space.purged_early_wall_ms else ""
    return f"{counted(space.purged_early, 'thing')} purged early for lack of space{when}"


def _memory(keeps: shapes.Fields) -> str:
    if not keeps["remembered"]:
        return "not remembered, so a later lease with the same cleanup makes a kept thing temporary again"
    used = f"{keeps['count']:,} remembered in {keeps['bytes'] / MIB:.1f} of {keeps['bytes_max'] // MIB} MiB"
    since = events.time_or_cluster_time(keeps["since_at"], keeps["since_ms"])
    reach = f"all since {since if keeps['since_ms'] else 'the cluster was founded'}"
    return f"{used}, {reach}" + (f"; {keeps['forgotten']:,} older ones were forgotten" if keeps["forgotten"] else "")


def _notices(title: str, notices: list[shapes.Fields]) -> Iterator[str]:
    for each in notices[:NOTICES_SHOWN_MAX]:
        yield f"{title}: {CRITICAL if each['severity'] == 'critical' else ''}{each['description']}"
        if each["severity"] == "info":
            yield "  Nobody needs to act."
        yield f"  look:  {each['look']}"
        if "keep_all" in each:
            yield f"  keep all: {each['keep_all']}"
        if each["go_on"]:
            yield f"  go on: {each['go_on']}"
    if len(notices) > NOTICES_SHOWN_MAX:
        yield f"{title}: -o json shows {len(notices) - NOTICES_SHOWN_MAX} more"


def _overdue(rows: list[shapes.Fields]) -> Iterator[str]:
    for each in rows[:NOTICES_SHOWN_MAX]:
        age = format_remaining(each["age_ms"])
        yield f"overdue: in namespace {each['namespace']}, the oldest thing has been due for {age} ({each['reason']})"
    if len(rows) > NOTICES_SHOWN_MAX:
        yield f"overdue: -o json shows {len(rows) - NOTICES_SHOWN_MAX} more"


def _of_older_node(cleanup: shapes.Fields) -> Iterator[str]:
    """A node that is not upgraded yet sends no notices."""
    if cleanup["paused"]:
        yield f"cleanups are paused in the whole cluster: {cleanup['pause_reason'] or 'no reason given'}"
    if cleanup["paused_namespaces"]:
        yield f"cleanups are paused in: {', '.join(cleanup['paused_namespaces'])}"
    if cleanup["braked"]:
        yield f"the brake is on in: {', '.join(cleanup['braked'])}"
    if cleanup["fleet_brake"]["engaged"]:
        yield f"the brake of the whole fleet is on: {cleanup['fleet_brake']['reason']}"
    for breaker in cleanup["breakers"]:
        yield f"the breaker of handler {breaker['handler']} is open: {breaker['reason']}"


def _access(nodes: list[shapes.Fields], *, wide: bool) -> Iterator[str]:
    """Add up what the nodes say about access. Their problems are among the cluster's warnings."""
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
        yield f"{what}, {counted(counts[what], 'time')}, last {local_time(latest[what])}"
    if len(counts) > NOTICES_SHOWN_MAX:
        yield f"refused: -o json shows {len(counts) - NOTICES_SHOWN_MAX} more"
    if not counts and all(node["access"] and node["access"]["mode"] == "observe" for node in nodes):
        yield "would be refused: nobody since the nodes started"
    for (at, name), where in sorted(expiries.items())[: None if wide else 1]:
        yield f"{'expires' if wide else 'expires first'}: {name} ({', '.join(where)}), {local_time(at)}"


# -- watch -------------------------------------------------------------------------------------------------------------

INDEX_MAX = 2**64 - 1
"""What the API can carry."""
TYPE_WIDTH = 21
"""The length of the longest type, so that the columns align."""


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
            min=0,
            max=INDEX_MAX,
            metavar="INDEX",
            help="The first event wanted. 0: from now on.",
        ),
    ] = 0,
    resource: Annotated[str, chooser(help="Only events of this resource.")] = "",
    type: Annotated[  # noqa: A002  # it names the flag and its variable
        list[str] | None, typer.Option("--type", metavar="TYPE", help="Only events of this type; may be repeated.")
    ] = None,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="Events of every namespace and of the cluster itself.")
    ] = False,
    limit: Annotated[int | None, typer.Option(min=1, metavar="N", help="Stop after N events. Default: never.")] = None,
) -> None:
    """Print events as they happen, one a line.

    It runs until Ctrl-C (exit code 130).

    Each line begins with the event's index. To continue an earlier watch, set --from to its last index plus one.
    Events that are too old are gone; then the exit code is 1, and the message names the oldest one available.
    Nodes may fail meanwhile: no event is missed and none comes twice.
    """

    async def work(truck: Truck) -> None:
        # Fail within --timeout if no node answers. After that, wait through failovers.
        await truck.status()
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

    call(invocation, work)


def _print_event(output: Output, event: Event) -> None:
    subject = event.resource or event.session_id or event.namespace or "-"
    fields = shapes.to_json(event)
    parts = [f"{event.index:<8}", events.time_of(event), f"{event.type:<{TYPE_WIDTH}}", subject]
    parts += [each for each in (shapes.outcomes(event), event.target) if each]
    if output is Output.WIDE:
        details = {"lease": event.lease_id, "holder": event.holder, "token": event.fencing_token}
        parts += [f"{name}={value}" for name, value in details.items() if value]
    if detail := events.detail_of(event):
        parts.append(f"({detail})")
    print_line(output, fields, "  ".join(parts), "index")
