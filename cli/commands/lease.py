"""`garbagetruck lease` and `session`: acquire, renew, release and show leases; show and close sessions."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import batched
from typing import Annotated, Any

import typer

from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.forecasts import Change
from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import without_tickets
from garbagetruck.base.waits import CLOSE_IF_SILENT_RISK
from garbagetruck.cli.arguments.cleanups import read_cleanups, with_resource_context
from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    EVERYWHERE,
    MUTATION,
    PAGING,
    SELECTION,
    Invocation,
    Root,
    command,
    duration_option,
    filter_option,
    positive_duration_option,
    read_labels,
)
from garbagetruck.cli.arguments.host_root import Hosting
from garbagetruck.cli.calling import allow_unusable_token, list_across_namespaces, print_listing, run_with_client
from garbagetruck.cli.confirming import confirm_change
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.locating import describe_name_that_is_target, hints_if_empty, warn_if_name_is_target
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import format_erasing_advice, format_inline_command
from garbagetruck.cli.output.errors import describe_error, exit_code
from garbagetruck.cli.output.render import Column, fail, print_note, print_record, print_result, print_rows
from garbagetruck.client import Lease, LeaseRequest, Listing, Truck
from garbagetruck.client.calls import leases
from garbagetruck.client.errors import GarbageTruckError, Refused, ResourceNotFound, SessionEnded, invalid
from garbagetruck.client.temporary.functions import TTL_S_DEFAULT
from garbagetruck.client.world import build_program_labels
lazy from garbagetruck.cli.processes import guardian
lazy from garbagetruck.cli.processes.lease_exec import LeasedCommand
lazy from garbagetruck.cli.processes.ticket_exec import TicketCommand, is_ticket

app = typer.Typer(name="lease", description="Acquire, renew, release and show leases.", no_args_is_help=True)

CONCURRENT_READS_MAX = 32
CONCURRENT_CLOSES_MAX = 32
CLEANUP_WAITS = "the holder may still be running, so the cleanup waits for the rest of its TTL (--own skips that wait)"

CHECK_SHARE_OF_TTL = 0.1
COLUMNS = (
    Column("ID"),
    Column("RESOURCE"),
    Column("HOLDER"),
    Column("STATE", lambda row: "set aside (being erased)" if "set_aside" in row else row["state"]),
    Column("REMAINING", lambda row: format_remaining(row["remaining_ms"])),
    Column("TTL", lambda row: format_duration(row["ttl_ms"])),
    Column("TOKEN", "fencing_token", wide=True),
    Column("SESSION", wide=True),
    Column("LABELS", wide=True),
)
KIND = Column("KIND")


def _read_cleanup_env_var_as_one_value(context: typer.Context, value: list[str] | None) -> list[str] | None:
    """Treat the environment variable for --cleanup as one value.

    typer would otherwise split the variable at spaces, although a path may contain spaces.
    """
    source = context.get_parameter_source("cleanup")
    if source is not None and source.name == "ENVIRONMENT":
        return [os.environ[f"{context.auto_envvar_prefix}_CLEANUP"]]
    return value


Resource = Annotated[str, typer.Argument(metavar="RESOURCE", description="Name of the resource.")]
Ttl = Annotated[int, duration_option(description="How long the lease lives without a renewal, as in 30s.")]
CleanupText = Annotated[
    list[str] | None,
    typer.Option(
        metavar="CLEANUP",
        callback=_read_cleanup_env_var_as_one_value,
        description="How to delete the resource: HANDLER:KEY=VALUE, as in file:path=a/b. More parameters go before the"
        " colon, as in s3,bucket=media:key=a/b. JSON works, too. Repeat it for up to 8 cleanups, which run in order.",
    ),
]
Labels = Annotated[list[str] | None, typer.Option(metavar="KEY=VALUE", description="A label; may be repeated.")]
Grace = Annotated[
    int | None, duration_option(description="Time from the last lease to the cleanup. Default: the namespace's.")
]
ACQUIRE_FLAGS = ("holder", "cleanup", "label", "grace", "existing", "unkeep", "root", "unkeep_all")


@dataclass(frozen=True)
class Acquiring(Invocation):
    """An `Invocation` with the flags that `lease acquire` and `lease exec` share."""

    holder: Annotated[
        str, typer.Option(description="The holder's name. Default: user@host, or a name that your grant allows.")
    ] = ""
    cleanup: CleanupText = None
    label: Labels = None
    grace: Grace = None
    existing: Annotated[
        bool,
        typer.Option("--existing", description="Lease only a name that is already tracked or kept; else exit with 4."),
    ] = False
    unkeep: Annotated[
        bool,
        typer.Option(
            "--unkeep",
            description="Undo an earlier keep, so that the target of --cleanup is deleted, with all its content.",
        ),
    ] = False
    root: Root = ""
    unkeep_all: Annotated[
        bool,
        typer.Option("--unkeep-all", description="Like --unkeep, but also undo keeps made under other resource names."),
    ] = False

    def build_acquire_options(self, ttl_ms: int) -> Mapping[str, Any]:
        """Validate the flags, and return them as keyword arguments for `_acquire_lease_and_print_warnings`."""
        if (self.unkeep or self.unkeep_all) and not self.cleanup:
            flag = "--unkeep-all" if self.unkeep_all else "--unkeep"
            raise typer.BadParameter(
                "needs --cleanup, to specify which kept thing becomes temporary again", param_hint=flag
            )
        return {
            "holder": self.holder,
            "ttl": ttl_ms / 1_000,
            "cleanup": read_cleanups(self.cleanup) if self.cleanup else None,
            "labels": read_labels(self.label),
            "grace": None if self.grace is None else self.grace / 1_000,
            "existing": self.existing,
            "unkeep": "all" if self.unkeep_all else self.unkeep,
            "hosting": Hosting.from_root(self.root if self.cleanup else ""),
        }


@command(
    app,
    "acquire",
    ACQUIRE_FLAGS,
    MUTATION,
    examples=[
        "garbagetruck lease acquire uploads/42 --ttl 30s --cleanup file:path=uploads/42",
        "garbagetruck lease acquire uploads/42 --ttl 5m --cleanup s3,bucket=media:key=uploads/42",
        "garbagetruck lease acquire reports/7 --ttl 1h --label team=billing --grace 10m -o json",
        "garbagetruck lease acquire uploads/42 --ttl 30s --holder scanner --existing",
        "garbagetruck lease acquire invoices/1 --ttl 1s --cleanup file:path=invoices/1.pdf --unkeep",
        "garbagetruck lease acquire jobs/7 --ttl 5m --root /var/scratch --cleanup scratch:path=jobs/7",
    ],
)
def acquire(
    invocation: Acquiring,
    resource: Resource,
    ttl: Ttl,
    more: Annotated[
        list[str] | None, typer.Argument(metavar="MORE", description="With --existing: more resources.")
    ] = None,
) -> None:
    """Lease a resource, so that it is not cleaned.

    The lease ends after its TTL unless you renew it. Acquire it before you create the thing, so that a crash leaves
    nothing behind. A lease is not a lock: others can lease the same resource at the same time.
    """
    lease_options = invocation.build_acquire_options(ttl)
    if more:
        _acquire_existing_resources(invocation, [resource, *more], **lease_options)
        return

    async def acquire_lease(truck: Truck) -> shapes.Fields:
        lease = await _acquire_lease_and_print_warnings(truck, invocation, resource, truck.acquire, **lease_options)
        return shapes.lease_to_json(lease) | {"kept": lease.kept, "contains_kept": lease.contains_kept}

    fields = run_with_client(allow_unusable_token(invocation), acquire_lease)
    print_record(invocation.output, fields, (*COLUMNS, Column("KEPT")) if fields["kept"] else COLUMNS, "id")


def _acquire_existing_resources(invocation: Invocation, names: list[str], **lease_options: Any) -> None:
    """Lease several existing resources, and print the results. Each lease succeeds or fails independently."""
    if lease_options["cleanup"] or not lease_options["existing"]:
        raise typer.BadParameter(
            f"{names[1]!r} is a second resource; to lease several, add --existing and leave out --cleanup"
        )
    del lease_options["hosting"]
    requests = [LeaseRequest(resource=name, **lease_options) for name in names]
    invocation = replace(allow_unusable_token(invocation), resource="")
    answers = run_with_client(invocation, lambda truck: truck.acquire_many(requests, request_id=invocation.request_id))
    refused = {name: each for name, each in zip(names, answers, strict=True) if not isinstance(each, Lease)}
    _print_lease_results(
        invocation, [shapes.lease_to_json(each) for each in answers if isinstance(each, Lease)], refused, COLUMNS
    )


async def _acquire_lease_and_print_warnings(
    truck: Truck,
    invocation: Invocation,
    resource: str,
    acquire: Callable[..., Awaitable[Lease]],
    *,
    hosting: Hosting,
    keep_resource: bool = False,
    **lease_options: Any,
) -> Lease:
    """Acquire a lease with `acquire`, which has the arguments of `Truck.acquire`, and print any warnings about it."""
    if hosting.host:
        lease_options["cleanup"] = (await hosting.fetch_handlers(truck)).add_host_parameter(lease_options["cleanup"])
    try:
        lease = await acquire(resource, request_id=invocation.request_id, **lease_options)
    except ResourceNotFound:
        await warn_if_name_is_target(truck, resource, "lease")
        raise
    if not lease_options["cleanup"] and not lease_options["existing"]:
        # Nothing may be renewing the lease, so this may take only a small part of its TTL.
        timeout_s = min(invocation.timeout_s, lease.record.ttl_ms / 1_000 * CHECK_SHARE_OF_TTL)
        if mistake := await describe_name_that_is_target(truck, resource, "lease", timeout=timeout_s):
            await truck.release(lease)
            raise invalid("resource", mistake)
    erase = format_erasing_advice(with_resource_context(invocation, resource, lease_options["cleanup"] or ()))
    if lease.similar_resource:
        print_note(f"Warning: {leases.format_similar_name_warning(lease)} and --existing")
    if lease.kept and not keep_resource:
        print_note(
            f"Note: {leases.format_kept_notice(lease)}. The cluster does not know whether it still exists. {erase}"
        )
    if lease.contains_kept:
        print_note(f"Warning: {leases.format_contains_kept_warning(lease)}. {erase}")
    return lease


@command(
    app,
    "renew",
    MUTATION,
    examples=[
        "garbagetruck lease renew ID",
        "garbagetruck lease renew --holder resizer-7",
        "garbagetruck lease list -l team=billing -o name | xargs garbagetruck lease renew",
    ],
)
def renew(
    invocation: Invocation,
    lease_ids: Annotated[list[str] | None, typer.Argument(metavar="ID", description="Leases to renew.")] = None,
    holder: Annotated[str, filter_option(description="Renew all leases of this holder instead.")] = "",
    ttl: Annotated[
        int | None, positive_duration_option(description="A new TTL. Default: each lease keeps its own.")
    ] = None,
) -> None:
    """Renew leases for another TTL.

    Each lease succeeds or fails independently. The exit code is that of the first failure.
    """
    if bool(lease_ids) == bool(holder):
        raise typer.BadParameter("specify either lease ids or --holder, but not both")
    ids = lease_ids or []
    ttl_s = 0.0 if ttl is None else ttl / 1_000

    async def renew_leases(truck: Truck) -> list[tuple[str, float | GarbageTruckError]]:
        if holder:
            return list((await truck.renew_holder(holder, ttl=ttl_s)).items())
        return list(zip(ids, await truck.renew(ids, ttl=ttl_s), strict=True))

    done = []
    refused = {}
    results = run_with_client(allow_unusable_token(invocation), renew_leases)
    if not results:
        fail(
            f"{holder} has no lease; {format_inline_command(invocation, 'lease list')} shows all holders",
            Exit.NOT_FOUND,
        )
    for lease_id, result in results:
        if isinstance(result, GarbageTruckError):
            refused[lease_id] = result
        else:
            done.append({"id": lease_id, "remaining_ms": int(result * 1_000)})
    columns = (COLUMNS[0], COLUMNS[4])
    _print_lease_results(invocation, done, refused, columns)


@command(
    app,
    "release",
    MUTATION,
    examples=[
        "garbagetruck lease release ID",
        "garbagetruck lease release ID --keep-resource",
        'garbagetruck lease release --holder resizer-7 --reason "its machine is gone"',
    ],
)
def release(
    invocation: Invocation,
    lease_ids: Annotated[list[str] | None, typer.Argument(metavar="ID", description="Leases to release.")] = None,
    holder: Annotated[str, typer.Option(description="Release all leases of this holder instead.")] = "",
    keep_resource: Annotated[
        bool, typer.Option("--keep-resource", description="Keep the resource: it is never cleaned.")
    ] = False,
    on_behalf: Annotated[
        bool | None,
        typer.Option(
            "--on-behalf/--own",
            description="--on-behalf delays the cleanup by the rest of the TTL, because the holder may still be at"
            " work. It is the default with --holder or --reason, and for leases of a session.",
        ),
    ] = None,
    reason: Annotated[
        str,
        typer.Option(description="Why you end another holder's leases. Required with --holder if access is enforced."),
    ] = "",
) -> None:
    """Release leases, or keep their resources for good.

    A resource is cleaned after its last lease, unless a holder released it with --keep-resource.
    """
    if bool(lease_ids) == bool(holder):
        raise typer.BadParameter("specify either lease ids or --holder, but not both")
    if holder and keep_resource:
        raise typer.BadParameter("--keep-resource can only be used with lease ids, not with --holder")
    if on_behalf is None and (holder or reason):
        on_behalf = True
    if holder:
        _release_holder(invocation, holder, on_behalf=bool(on_behalf), reason=reason)
        return
    ids = lease_ids or []

    async def release_leases(truck: Truck) -> list[GarbageTruckError | None]:
        if on_behalf is None:
            on_behalf_ids = await _find_session_leases(truck, ids)
        else:
            on_behalf_ids = set(ids) if on_behalf else set()
        if on_behalf_ids and invocation.request_id:
            # --request-id allows only one request, so release every lease on its holder's behalf, which is safer.
            on_behalf_ids = set(ids)
        is_delayed = not keep_resource and await _includes_non_ticket_lease(truck, [*on_behalf_ids])
        errors: dict[str, GarbageTruckError | None] = {}
        for is_on_behalf in (True, False):
            part = [each for each in ids if (each in on_behalf_ids) is is_on_behalf]
            answers = await truck.release(part, keep_resource=keep_resource, on_behalf=is_on_behalf, reason=reason)
            errors.update(zip(part, answers, strict=True))
        if is_delayed and any(errors[each] is None for each in on_behalf_ids):
            _warn_about_release_on_behalf(invocation)
        return [errors[each] for each in ids]

    caller = allow_unusable_token(invocation) if keep_resource else invocation
    with _reporting_failed_sync():
        results = list(zip(ids, run_with_client(caller, release_leases), strict=True))
    refused = {lease_id: error for lease_id, error in results if error is not None}
    done = [{"id": lease_id, "state": "released"} for lease_id, error in results if error is None]
    _print_lease_results(invocation, done, refused, (COLUMNS[0], COLUMNS[3]))


def _release_holder(invocation: Invocation, holder: str, *, on_behalf: bool, reason: str) -> None:
    released = run_with_client(
        invocation, lambda truck: truck.release_holder(holder, on_behalf=on_behalf, reason=reason)
    )
    fields = {"holder": holder, "released": released}
    print_result(invocation.output, fields, "holder", f"released {counted(released, 'lease')} of {holder}")
    if released and on_behalf:
        _warn_about_release_on_behalf(invocation)


@contextmanager
def _reporting_failed_sync() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        fail(f"a file could not be written to the disk, so it is not kept: {error}", Exit.REFUSED)


def _warn_about_release_on_behalf(invocation: Invocation) -> None:
    print_note(CLEANUP_WAITS)
    sessions = format_inline_command(invocation, "session list")
    print_note(
        "a holder with an open session may not notice the release in time;"
        f" to be safe, close the session (see {sessions})"
    )


async def _includes_non_ticket_lease(truck: Truck, ids: Sequence[str]) -> bool:
    """Return True if any of these leases is not a ticket, or cannot be read.

    A program that is still running may rely on such a lease.
    """
    with suppress(Refused):
        for each in ids:
            if (await truck.get_lease(each)).kind != LeaseKind.TICKET:
                break
        else:
            return False
    return True


async def _find_session_leases(truck: Truck, ids: Sequence[str]) -> set[str]:
    """Return the ids of the leases that belong to a session, or that cannot be read.

    Such a lease is taken to be another program's, so by default `lease release` releases it on behalf of its holder.
    """
    found: set[str] = set()
    for part in batched(ids, CONCURRENT_READS_MAX):
        leases = await asyncio.gather(*map(truck.get_lease, part), return_exceptions=True)
        for lease_id, lease in zip(part, leases, strict=True):
            if not isinstance(lease, Lease | Refused):
                raise lease
            if isinstance(lease, Refused) or lease.session_id:  # the release call will report an invalid id
                found.add(lease_id)
    return found


@command(app, "get", examples=["garbagetruck lease get ID -o json"])
def get(
    invocation: Invocation, lease_id: Annotated[str, typer.Argument(metavar="ID", description="The lease.")]
) -> None:
    """Show one lease, also for some time after its end."""
    lease = run_with_client(invocation, lambda truck: truck.get_lease(lease_id))
    print_record(invocation.output, shapes.lease_to_json(lease), (*COLUMNS, KIND), "id")


@command(
    app,
    "list",
    SELECTION,
    EVERYWHERE,
    PAGING,
    examples=["garbagetruck lease list --holder resizer-7", "garbagetruck lease list -l team=billing --all -o json"],
)
def list_(
    invocation: Invocation,
    resource: Annotated[str, filter_option(description="Only leases on this resource.")] = "",
    holder: Annotated[str, filter_option(description="Only leases of this holder.")] = "",
    session: Annotated[str, filter_option(metavar="ID", description="Only leases of this session.")] = "",
) -> None:
    """List active leases."""

    def list_matching_leases(truck: Truck, size: int) -> Listing[Lease]:
        return truck.list_leases(
            resource=resource, holder=holder, session_id=session, labels=invocation.labels, page_size=size
        )

    invocation = allow_unusable_token(invocation)  # a script may pipe this list into `lease renew`
    listing = list_across_namespaces(invocation, list_matching_leases)
    with hints_if_empty(invocation, shapes.lease_to_json) as shape:
        print_listing(invocation, "leases", listing, shape, (*COLUMNS, KIND), "id")


def _print_lease_results(
    invocation: Invocation,
    done: Sequence[shapes.Fields],
    refused: Mapping[str, GarbageTruckError],
    columns: Sequence[Column],
) -> None:
    """Print the result for each lease. If any lease was refused, exit with the code for the first refusal."""
    if invocation.output.is_structured:
        errors = [
            {"id": lease_id, "reason": error.reason, "message": error.message} for lease_id, error in refused.items()
        ]
        print_record(invocation.output, {"leases": done, "errors": errors}, columns, "id")
    else:
        print_rows(invocation.output, done, columns, "id")
    for error in refused.values():
        print_note(*describe_error(error, invocation, ""))
    if refused:
        raise typer.Exit(exit_code(next(iter(refused.values()))))


@command(
    app,
    "exec",
    ACQUIRE_FLAGS,
    MUTATION,
    examples=[
        "garbagetruck lease exec uploads/42 --ttl 30s --cleanup file:path=uploads/42 -- ./make-thumbnail",
        "garbagetruck lease exec uploads/42 --ttl 30s --existing -- ./scan-for-viruses",
        "garbagetruck lease exec scratch/7 --ttl 30s --cleanup file:path=scratch/7 -- ./long-job",
        "garbagetruck lease exec builds/7 --ttl 10s --cleanup file:path=7.tar --keep-resource -- ./build 7.tar",
        "garbagetruck lease exec TICKET -- sh -c 'wc -l \"$GARBAGETRUCK_PATH\"'",
    ],
)
def exec_(  # noqa: PLR0917  # typer reads flags from parameters
    invocation: Acquiring,
    context: typer.Context,
    resource: Annotated[str, typer.Argument(metavar="RESOURCE", description="Name of the resource, or a ticket.")],
    argv: Annotated[
        list[str], typer.Argument(metavar="COMMAND", description="The program and its arguments, after --.")
    ],
    ttl: Annotated[
        int | None,
        duration_option(
            description="How long the lease lives without a renewal. Required, except for a ticket (default: 10s)."
        ),
    ] = None,
    keep_resource: Annotated[
        bool,
        typer.Option(
            "--keep-resource",
            description="When COMMAND succeeds, keep the resource for good. What was there before stays even if it fails.",
        ),
    ] = False,
    kill_after: Annotated[int, duration_option(description="Time between SIGTERM and SIGKILL.")] = "5s",  # type: ignore[assignment]  # typer runs the parser over defaults, too
    pass_credentials: Annotated[
        bool,
        typer.Option("--pass-credentials", description="Let COMMAND call the cluster with your token or certificate."),
    ] = False,
    resume: Annotated[  # noqa: ARG001  # it asks for what the command always does
        bool, typer.Option("--resume", description="Keep COMMAND running during an outage, as is the default.")
    ] = False,
) -> None:
    """Hold a lease while COMMAND runs, and then release it.

    COMMAND starts only once the lease is held. Its environment has GARBAGETRUCK_LEASE_ID, GARBAGETRUCK_FENCING_TOKEN,
    GARBAGETRUCK_RESOURCE, GARBAGETRUCK_ENDPOINTS and GARBAGETRUCK_NAMESPACE. COMMAND keeps running during an outage of
    the cluster. A lease is not a lock: a second COMMAND can run at the same time.

    If RESOURCE is a ticket and there is no --cleanup, the ticket's file is protected while COMMAND runs, and the ticket
    stays valid. COMMAND finds the file's path or URL in GARBAGETRUCK_PATH. If the file is gone, the exit code is 4.

    Signals are passed on. If the lease is lost, or COMMAND exits after SIGINT, SIGTERM, SIGHUP or SIGQUIT, all its
    processes get SIGTERM and later SIGKILL. They are also killed if garbagetruck itself is killed.

    The exit code is COMMAND's; 128 + N if signal N killed it; 126 or 127 if it could not be started; 5 if the lease was
    lost, or the keep failed.
    """
    if not invocation.cleanup and is_ticket(resource):
        options = {
            "kill_after_s": kill_after / 1_000,
            "pass_credentials": pass_credentials,
            "keep_resource": keep_resource,
        }
        raise typer.Exit(_exec_with_ticket(invocation, resource, argv, ttl, **options))
    if ttl is None:
        context.fail("Missing option '--ttl'." if resource.strip() else "RESOURCE is empty; give a name or a ticket.")
    lease_options = invocation.build_acquire_options(ttl)

    async def run_under_lease(truck: Truck) -> int:
        leased = LeasedCommand(truck, invocation, argv, kill_after / 1_000, pass_credentials, keep_resource)
        return await leased.run(
            _acquire_lease_and_print_warnings(
                truck, invocation, resource, leased.enter, keep_resource=keep_resource, **lease_options
            )
        )

    raise typer.Exit(run_with_client(allow_unusable_token(invocation), run_under_lease, fresh_ids=True))


def _exec_with_ticket(invocation: Acquiring, ticket: str, argv: list[str], ttl_ms: int | None, **options: Any) -> int:
    """Run the command while protecting the ticket's file, as the client's `use` does. Return the exit code.

    `options` are passed to `TicketCommand`. A ticket always implies --existing.
    """
    if invocation.request_id:
        problem = "has no effect with a ticket, because every run takes a lease of its own; leave it out"
        raise typer.BadParameter(problem, param_hint="--request-id")
    lease_options = invocation.build_acquire_options(ttl_ms or 0)
    terms = {
        "ttl": TTL_S_DEFAULT if ttl_ms is None else lease_options["ttl"],
        "grace": lease_options["grace"],
        "labels": lease_options["labels"] or build_program_labels(without_tickets(argv[0])),
    }
    invocation = replace(invocation, resource="")  # the ticket is a secret, so suggested commands must not show it

    async def run_with_ticket(truck: Truck) -> int:
        using = TicketCommand(truck, invocation, argv, **options)
        return await using.run(using.enter(ticket, invocation.holder, **terms))

    return run_with_client(allow_unusable_token(invocation), run_with_ticket, fresh_ids=True)


# The guardian is the process that supervises the command of `lease exec`. A standalone executable has no `python` with
# which to start it, so the executable offers it as a hidden subcommand.
if getattr(sys, "frozen", False):
    app.command("guardian", hidden=True)(guardian.main)


# -- session -----------------------------------------------------------------------------------------------------------

session_app = typer.Typer(name="session", description="Show and close sessions.", no_args_is_help=True)

SESSION_COLUMNS = (
    Column("ID"),
    Column("HOLDER"),
    Column("STATE"),
    Column("REMAINING", lambda row: format_remaining(row["remaining_ms"])),
    Column("TTL", lambda row: format_duration(row["ttl_ms"])),
    Column("LEASES"),
    Column("END", "end_reason", wide=True),
    Column("NAMESPACE", wide=True),
)
SessionId = Annotated[str, typer.Argument(metavar="ID", description="The session.")]


@command(
    session_app,
    "list",
    EVERYWHERE,
    PAGING,
    examples=["garbagetruck session list", "garbagetruck session list --holder resizer-7 -o json"],
)
def list_sessions(
    invocation: Invocation, holder: Annotated[str, filter_option(description="Only sessions of this holder.")] = ""
) -> None:
    """List active sessions.

    A session is a program's heartbeat, which renews all its leases at once.
    """
    listing = list_across_namespaces(invocation, lambda truck, size: truck.sessions.list(holder=holder, page_size=size))
    print_listing(invocation, "sessions", listing, shapes.to_json, SESSION_COLUMNS, "id")


@command(session_app, "get", examples=["garbagetruck session get ID -o json"])
def get_session(invocation: Invocation, session_id: SessionId) -> None:
    """Show one session, also for some time after its end."""
    record = run_with_client(invocation, lambda truck: truck.sessions.get(session_id))
    print_record(invocation.output, shapes.to_json(record), SESSION_COLUMNS, "id")


@command(
    session_app,
    "close",
    MUTATION,
    CONFIRMATION,
    examples=["garbagetruck session close --if-silent ID", "garbagetruck session close ID --yes"],
)
def close_session(
    invocation: Invocation,
    session_id: Annotated[list[str], typer.Argument(metavar="ID...", description="The sessions.")],
    on_behalf: Annotated[
        bool,
        typer.Option(
            "--on-behalf/--own", description="With --on-behalf, cleanups also wait for the rest of the session's TTL."
        ),
    ] = True,
    if_silent: Annotated[
        bool,
        typer.Option(
            "--if-silent", description="Skip sessions whose holder is still connected, and respect file locks."
        ),
    ] = False,
) -> None:
    """Close sessions, and release all their leases.

    A holder that is still running loses its leases. To stop waiting for a dead holder, add --if-silent. The command
    then skips sessions whose holder may be alive, and prints why. Skipping a session does not count as a failure.
    """
    if invocation.request_id and session_id[1:]:
        raise typer.BadParameter("--request-id covers only one request; close one session at a time, or leave it out")
    change = Change(session_ids=session_id)
    if if_silent:
        if not on_behalf:
            raise typer.BadParameter("cannot be combined with --own; leave one out", param_hint="--if-silent")
        confirm_change(
            invocation, f"This ends the wait for silent holders; {CLOSE_IF_SILENT_RISK}.", change, warns=True
        )
        run_with_client(invocation, lambda truck: _close_silent_sessions(truck, invocation, session_id))
        return
    danger = (
        f"All leases of session {', '.join(session_id)} end, and what nobody else holds will be cleaned, even if a"
        " process still uses it."
    )
    confirm_change(invocation, danger, change)

    async def close_sessions(truck: Truck) -> None:
        total = 0
        refusals = []
        for each in session_id:
            was_closed = on_behalf and await _has_session_ended(truck, each)
            try:
                released = await truck.sessions.close(each, on_behalf=on_behalf)
                total += released
            except Refused as refusal:  # the session may have expired since `status` suggested closing it
                refusals.append(refusal)
            else:
                sentence = f"closed {each}; released {counted(released, 'lease')}"
                print_result(invocation.output, {"id": each, "released": released}, "id", sentence)
                if was_closed:
                    print_note(
                        f"{each} was closed already, so nothing has changed. If that was done with --if-silent, its"
                        " program can still take its leases back."
                    )
        if total and on_behalf:
            print_note(f"unless the session was silent for its whole TTL, {CLEANUP_WAITS}")
        for other in refusals[1:]:
            print_note(*describe_error(other, invocation, ""))
        if refusals:
            raise refusals[0]

    run_with_client(invocation, close_sessions)


async def _has_session_ended(truck: Truck, session_id: str) -> bool:
    with suppress(Refused):  # only a note depends on this read
        return bool((await truck.sessions.get(session_id)).end_reason)
    return False


async def _close_silent_sessions(truck: Truck, invocation: Invocation, session_ids: Sequence[str]) -> None:
    """Close each of these sessions whose holder is silent, and print the results.

    The requests run concurrently, because each may have to wait for an unresponsive node.
    """
    failures: list[BaseException] = []
    for some in batched(session_ids, CONCURRENT_CLOSES_MAX):
        results = await asyncio.gather(
            *(_close_session_if_silent(truck, each) for each in some), return_exceptions=True
        )
        for session_id, result in zip(some, results, strict=True):
            if isinstance(result, BaseException):
                print_note(f"closing {session_id} failed")
                failures.append(result)
            else:
                fields, sentence = result
                print_result(invocation.output, fields, "id", sentence)
    if failures:
        raise failures[0]


async def _close_session_if_silent(truck: Truck, session_id: str) -> tuple[shapes.Fields, str]:
    """Close the session if its holder is silent. Return the result both as JSON fields and as a sentence."""
    fields: shapes.Fields = {"id": session_id, "released": 0, "spared": None}
    try:
        released = await truck.sessions.close(session_id, if_silent=True)
    except SessionEnded:
        return fields, f"{session_id} has expired already"
    except Refused as refusal:
        if refusal.reason != "SESSION_NOT_SILENT":
            raise
        return fields | {"spared": refusal.metadata["because"]}, f"spared {session_id}: {refusal.message}"
    return fields | {"released": released}, f"closed {session_id}; released {counted(released, 'lease')}"
