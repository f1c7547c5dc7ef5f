"""`garbagetruck member` and `leader`: list, add and remove members, and transfer leadership."""

import asyncio
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import Annotated

import typer

from garbagetruck.cli.arguments.flags import MUTATION, Invocation, command, duration_option
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import Column, fail, print_list, print_note, print_record, print_result
from garbagetruck.client import DeadlineExceeded, Member, MemberRole, Truck, Unavailable, connect

app = typer.Typer(name="member", description="List, add and remove the cluster's members.", no_args_is_help=True)

POLL_S = 0.3
"""The interval, in seconds, at which --wait polls the list of members."""
COLUMNS = (
    Column("ID"),
    Column("ROLE"),
    Column("API"),
    Column("HTTP"),
    Column("RAFT"),
    Column("PEER"),
    Column("VERSION"),
    Column("LEVEL", "feature_level"),
    Column("DISK", "disk_id", wide=True),
)
Id = Annotated[str, typer.Argument(metavar="ID", description="The node's id.")]
Wait = Annotated[
    bool, typer.Option("--wait/--no-wait", description="Wait until the change is done, and show the progress.")
]
WaitTimeout = Annotated[
    int,
    duration_option(
        "--wait-timeout", description="Stop waiting after this time, and exit with 7. The change continues."
    ),
]


@command(app, "list", examples=["garbagetruck member list", "garbagetruck member list -o json"])
def list_(invocation: Invocation) -> None:
    """List the members of the cluster. `status` shows their health."""
    members = run_with_client(invocation, lambda truck: truck.members())
    print_list(invocation.output, "members", list(map(shapes.to_json, members)), COLUMNS, "id")


def _declare_address_option(text: str) -> object:
    return typer.Option(metavar="HOST:PORT", description=text)


@command(
    app,
    "add",
    MUTATION,
    examples=[
        "garbagetruck member add n4 --api 10.0.0.4:7101 --http 10.0.0.4:7201 --raft 10.0.0.4:7301 --peer 10.0.0.4:7501"
    ],
)
def add(  # noqa: PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    member_id: Id,
    api: Annotated[str, _declare_address_option("The address of the node's gRPC API.")],
    http: Annotated[str, _declare_address_option("The address of the node's console, metrics and health checks.")],
    raft: Annotated[str, _declare_address_option("The node's Raft address.")],
    peer: Annotated[str, _declare_address_option("The node's address for calls that other nodes forward.")],
    disk_id: Annotated[
        str,
        typer.Option(metavar="ID", description="Admit only the data folder with this id. Cancels a pending removal."),
    ] = "",
    wait: Wait = True,
    wait_timeout: WaitTimeout = "10m",  # type: ignore[assignment]  # typer parses defaults, too
) -> None:
    """Add a node to the cluster.

    Start the node with `serve --join`. It gets a vote when it has caught up. Give the four addresses as the other nodes
    and the clients reach them.
    """

    async def add_member_and_wait(truck: Truck) -> Member:
        added = await truck.add_member(member_id, api=api, http=http, raft=raft, peer=peer, disk_id=disk_id)
        is_former_member = bool(added.version)  # a new node has not reported its version yet
        if is_former_member:
            print_note(f"{member_id} is readmitted")
        else:
            print_note(f"{member_id} is admitted; if it is not running yet, start it with `garbagetruck serve --join`")
        if wait:
            await _wait_for_membership_change(invocation, truck, member_id, wait_timeout, joins=True)
            # Refresh the member's record. If the member has been removed in the meantime, use the earlier record.
            added = next((each for each in await truck.members() if each.id == member_id), added)
        return added

    record = run_with_client(invocation, add_member_and_wait)
    print_result(invocation.output, shapes.to_json(record), "id", f"{member_id} is a {record.role}")


@command(app, "remove", MUTATION, examples=["garbagetruck member remove n3", "garbagetruck member remove n3 --no-wait"])
def remove(
    invocation: Invocation,
    member_id: Id,
    wait: Wait = True,
    wait_timeout: WaitTimeout = "10m",  # type: ignore[assignment]  # typer parses defaults, too
) -> None:
    """Remove a node from the cluster, dead or alive.

    The node then stops. This is refused if the other reachable voters would not be a majority.
    """

    async def remove_member_and_wait(truck: Truck) -> Member:
        others = [each.api for each in await truck.members() if each.id != member_id] if wait else []
        removed = await truck.remove_member(member_id)
        if wait:
            async with _connect_to_other_members(invocation, others) or nullcontext(truck) as rest:
                await _wait_for_membership_change(invocation, rest, member_id, wait_timeout, joins=False)
        return removed

    record = run_with_client(invocation, remove_member_and_wait)
    done = f"{member_id} has been removed" if wait else f"{member_id} is being removed"
    now = {**shapes.to_json(record), "role": "gone" if wait else "leaving"}
    print_result(invocation.output, now, "id", done)


def _connect_to_other_members(invocation: Invocation, others: Iterable[str]) -> Truck | None:
    """Return a client that also connects to the other members, because the given endpoint may be the removed node.

    Return None if the addresses are unusable, or if credentials or TLS are in use. Credentials may only be sent to
    members that the original client has discovered and verified.
    """
    if not (invocation.has_credentials or invocation.tls_authority):
        with suppress(ValueError):  # `connect` rejects invalid addresses, and too many of them
            return connect(",".join([invocation.endpoints, *others]), timeout=invocation.timeout_s, token="", tls=False)
    return None


async def _wait_for_membership_change(
    invocation: Invocation, truck: Truck, member_id: str, timeout_ms: int, *, joins: bool
) -> None:
    """Wait until the member has become a voter, or has left if `joins` is false.

    Print each new reason for the delay, and exit on timeout.
    """
    doing, undone = ("joins", "has no vote yet") if joins else ("leaves", "is still a member")
    printed = ""
    is_reachable = False
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            while True:
                try:
                    members = await truck.members()
                    status = await truck.status()
                except (Unavailable, DeadlineExceeded) as error:
                    delay = str(error)  # an election may be under way, and the new leader will continue the change
                    is_reachable = False
                else:
                    is_reachable = True
                    member = next((each for each in members if each.id == member_id), None)
                    if joins and member is None:
                        print_note("The node was removed from the cluster while it was joining.")
                        raise typer.Exit(Exit.REFUSED)
                    if member is None or (joins and member.role is MemberRole.VOTER):
                        return
                    warning_prefix = f"{member_id} {doing}: "
                    delay = next((each for each in status.warnings if each.startswith(warning_prefix)), printed)
                if delay != printed:
                    printed = delay
                    print_note(delay)
                await asyncio.sleep(POLL_S)
    except TimeoutError as error:
        ends = (
            f"{member_id} {undone}"
            if is_reachable
            else f"No node answers, so it is unknown whether {member_id} {undone}"
        )
        list_members = format_inline_command(invocation, "member list")
        show_status = format_inline_command(invocation, "status")
        print_note(f"{ends}. The change continues; {list_members} and {show_status} show the progress.")
        raise typer.Exit(Exit.UNKNOWN) from error


# -- leader ------------------------------------------------------------------------------------------------------------

leader_app = typer.Typer(name="leader", description="Show the leader, or transfer leadership.", no_args_is_help=True)


@command(leader_app, "get", examples=["garbagetruck leader", "garbagetruck leader get -o name"])
def get_leader(invocation: Invocation) -> None:
    """Show which node leads. `leader` alone does the same."""
    status = run_with_client(invocation, lambda truck: truck.status())
    if not status.leader_id:
        fail(
            f"there is no leader; {format_inline_command(invocation, 'status')} shows which nodes are up",
            Exit.UNREACHABLE,
        )
    api = next((each.api for each in status.nodes if each.id == status.leader_id), None)
    fields = {"leader": status.leader_id, "api": api, "term": status.term}
    print_record(invocation.output, fields, (Column("LEADER"), Column("API"), Column("TERM")), "leader")


@command(
    leader_app, "transfer", MUTATION, examples=["garbagetruck leader transfer", "garbagetruck leader transfer --to n2"]
)
def transfer_leadership(
    invocation: Invocation,
    to: Annotated[
        str, typer.Option("--to", metavar="NODE", description="The new leader. Default: the most up-to-date node.")
    ] = "",
) -> None:
    """Hand leadership to another node.

    It prints the new leader. No acknowledged write is lost.
    """
    leader_id = run_with_client(invocation, lambda truck: truck.transfer_leadership(to))
    print_result(invocation.output, {"leader": leader_id}, "leader", f"{leader_id} is the leader")
