"""`garbagetruck erase`, which deletes things for good."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    ENV_PREFIX,
    MUTATION,
    Invocation,
    can_prompt,
    command,
    filter_option,
    positive_duration_option,
)
from garbagetruck.cli.erasing import report
from garbagetruck.cli.erasing.items import Item, choose_exit_code
from garbagetruck.cli.erasing.job import FOR_GOOD, Job
from garbagetruck.cli.output.render import print_note
from garbagetruck.client.erasing.calls import TIMEOUT_S_DEFAULT

DRY_RUN_REASON = "dry run"

app = typer.Typer()


@dataclass(frozen=True)
class Patient(Invocation):
    """An `Invocation` whose timeout leaves time for an erasure."""

    timeout: Annotated[
        int,
        positive_duration_option(
            envvar=f"{ENV_PREFIX}_TIMEOUT",
            description="How long to wait for the next erasure to end, and for each call.",
        ),
    ] = f"{TIMEOUT_S_DEFAULT:g}s"  # type: ignore[assignment]  # typer parses defaults, too


@command(
    app,
    "erase",
    MUTATION,
    CONFIRMATION,
    examples=[
        'garbagetruck erase /srv/files/avatars/7.jpg --reason "request 4711"',
        'garbagetruck erase s3://media/exports/7.zip uploads/42 --reason "request 4711" --yes',
        "garbagetruck erase --prefix /srv/files/users/17/ --dry-run",
        "garbagetruck erase uploads/42 --cancel",
    ],
)
def erase(
    invocation: Patient,
    things: Annotated[
        list[str] | None, typer.Argument(metavar="[THING]...", description="A path, a URL, or a tracked resource.")
    ] = None,
    *,
    reason: Annotated[
        str, typer.Option(description="Why, for the history. Required, except to cancel or for a dry run.")
    ] = "",
    prefix: Annotated[str, filter_option(description="Also everything below this path, URL or start of names.")] = "",
    cancel: Annotated[bool, typer.Option("--cancel", description="Take back erasures that are still waiting.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", description="Say what would happen, and change nothing.")
    ] = False,
) -> None:
    """Delete files, objects or resources for good.

    A thing may be leased, kept, untracked or in the trash. It is deleted without a grace, together with its copies in
    the trash and its versions in a bucket. From now on, new leases, tickets and keeps of it are refused.

    Open blocks, locks, heartbeats and timers of up to an hour finish first. Tickets and longer timers do not, even if
    they are renewed. Holds, pauses, brakes and rows that hold the thing delay it.

    A --prefix ends at a slash. Given a path or a URL, it takes all that the store and its trash have below it. Given
    the start of names, it takes the tracked resources. In both cases, the command fails if anything stays.

    After --timeout, the command says what each thing waits for, and the erasure goes on without it. Follow it with
    `resource explain`, because a new `erase` erases whatever has the name then.

    Exit code 0: all things are erased, 4: there is no trace of one, 5: one is refused, stays, or is not erased yet.
    """
    names = list(dict.fromkeys(things or ()))
    _check_selection(invocation, names, prefix)
    if not (cancel or dry_run):
        _check_intent(invocation, reason)
    if dry_run and not (cancel or reason.strip()):
        reason = DRY_RUN_REASON
    job = Job(invocation, prefix, reason)
    named = [Item(each) for each in names]
    if cancel:
        job.cancel(named, dry_run=dry_run)
    elif dry_run:
        job.plan(named)
    else:
        _erase(job, named)
    report.print_report(invocation, job.items, dry_run=dry_run, cancels=cancel)
    if dry_run:
        print_note("Nothing was changed.")
    else:
        report.print_how_to_go_on(invocation, job.items, prefix)
    raise typer.Exit(choose_exit_code(job.items))


def _erase(job: Job, named: list[Item]) -> None:
    try:
        job.erase(named)
    except typer.Exit, typer.Abort:
        if job.has_begun:
            report.print_interruption(job.invocation)
            report.print_how_to_go_on(job.invocation, job.items, job.prefix_text)
        raise


def _check_selection(invocation: Invocation, names: Sequence[str], prefix: str) -> None:
    if not (names or prefix):
        raise typer.BadParameter("name a THING, or choose things with --prefix")
    if "" in names:
        raise typer.BadParameter("is empty; give a path, a URL, or the name of a resource", param_hint="THING")
    if invocation.request_id and (prefix or len(names) > 1):
        raise typer.BadParameter("needs exactly one THING; leave this flag out for several", param_hint="--request-id")


def _check_intent(invocation: Invocation, reason: str) -> None:
    if not reason.strip():
        raise typer.BadParameter("is required to erase; say why", param_hint="--reason")
    if not can_prompt():
        invocation.confirm(f"This deletes {FOR_GOOD}.")
