"""`garbagetruck erase`, which deletes things for good."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated

import typer

from garbagetruck.base.plurals import counted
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
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.erasing import report
from garbagetruck.cli.erasing.deletions import Deletions, read_deletions
from garbagetruck.cli.erasing.items import Item, choose_exit_code
from garbagetruck.cli.erasing.steps import Steps
from garbagetruck.cli.output.render import print_note
from garbagetruck.client import errors
from garbagetruck.client.erasing.calls import TIMEOUT_S_DEFAULT

LISTINGS_MAX = 10
"""How often --prefix looks for resources. If new ones still appear, the command fails."""
FOR_GOOD = "for good, with all copies in a trash and all versions in a bucket"
DRY_RUN_REASON = "dry run"

app = typer.Typer()


@dataclass(frozen=True)
class Patient(Invocation):
    """An `Invocation` whose timeout leaves time for an erasure."""

    timeout: Annotated[
        int,
        positive_duration_option(
            envvar=f"{ENV_PREFIX}_TIMEOUT", description="How long to wait for the erasures, and for each call."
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
        "garbagetruck erase --prefix users/17/ --dry-run",
        "garbagetruck erase uploads/42 --cancel",
    ],
)
def erase(
    invocation: Patient,
    things: Annotated[
        list[str] | None, typer.Argument(metavar="[THING]...", description="A path, a URL, or the name of a resource.")
    ] = None,
    *,
    reason: Annotated[
        str, typer.Option(description="Why, for the history. Required, except to cancel or for a dry run.")
    ] = "",
    prefix: Annotated[str, filter_option(description="Also every tracked resource whose name starts with this.")] = "",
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

    After --timeout, the command says what each thing waits for, and the erasure goes on without it. Follow it with
    `resource explain`, because a new `erase` erases whatever has the name then.

    Exit code 0: all things are erased, 4: there is no trace of one, 5: one is refused, or is not erased yet.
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
        job.erase(named)
    report.print_report(invocation, job.items, dry_run=dry_run, cancels=cancel)
    if prefix and not cancel:
        report.print_earlier_deletions(job.deletions.list_left_by(job.items), has_tracked=job.has_tracked)
        report.print_limits_of_prefix(invocation, prefix)
    if dry_run:
        print_note("Nothing was changed.")
    else:
        report.print_how_to_go_on(invocation, job.items, prefix)
    raise typer.Exit(choose_exit_code(job.items))


def _check_selection(invocation: Invocation, names: Sequence[str], prefix: str) -> None:
    if not (names or prefix):
        raise typer.BadParameter("name a THING, or choose resources with --prefix")
    if "" in names:
        raise typer.BadParameter("is empty; give a path, a URL, or the name of a resource", param_hint="THING")
    if invocation.request_id and (prefix or len(names) > 1):
        raise typer.BadParameter("needs exactly one THING; leave this flag out for several", param_hint="--request-id")


def _check_intent(invocation: Invocation, reason: str) -> None:
    if not reason.strip():
        raise typer.BadParameter("is required to erase; say why", param_hint="--reason")
    if not can_prompt():
        invocation.confirm(f"This deletes {FOR_GOOD}.")


@dataclass(slots=True)
class Job:
    """One run of the command. It connects anew for each step, so that no prompt interrupts a call."""

    invocation: Invocation
    prefix: str
    reason: str
    items: list[Item] = field(default_factory=list)
    has_tracked: bool = False
    """True if the prefix had a tracked resource at the start."""
    deletions: Deletions = field(default_factory=Deletions)

    def plan(self, named: list[Item]) -> None:
        self.items = [*named, *self._list_first_resources()]
        self._run(lambda steps: steps.plan(self.items))
        self._judge_prefix_without_resources()

    def cancel(self, named: list[Item], *, dry_run: bool) -> None:
        listed = self._list_new_resources()
        self._run(lambda steps: steps.cancel([*named, *listed], dry_run=dry_run))
        marked = [each for each in listed if not isinstance(each.error, errors.ResourceNotFound)]
        if self.prefix and not marked:
            marked = [self._build_unmatched_prefix("no resource that is being erased")]
        self.items = [*named, *marked]

    def erase(self, named: list[Item]) -> None:
        """Mark all things, and then wait for them."""
        try:
            self._mark_until_none_is_left([*named, *self._list_first_resources()])
            self._run(lambda steps: steps.wait(self.items))
        except typer.Exit, typer.Abort:
            if self.items:
                report.print_interruption(self.invocation)
                report.print_how_to_go_on(self.invocation, self.items, self.prefix)
            raise
        self._judge_prefix_without_resources()

    def _mark_until_none_is_left(self, unmarked: list[Item]) -> None:
        for _ in range(LISTINGS_MAX):
            self._confirm_and_mark(unmarked)
            unmarked = self._list_new_resources()
            if not unmarked:
                return
        problem = "new resources keep appearing under this prefix; stop what creates them, and run the command again"
        self.items.append(Item(self.prefix, error=errors.PreconditionFailed(problem)))

    def _confirm_and_mark(self, items: list[Item]) -> None:
        if not self.invocation.yes:
            self._run(lambda steps: steps.plan(items))
            self._confirm(items)
        self.items += items
        self._run(lambda steps: steps.mark(items))

    def _confirm(self, items: Sequence[Item]) -> None:
        planned = [each for each in items if each.error is None]
        if not planned:
            return
        for each in items:
            describe = report.describe_plan if each.error is None else report.describe_problem
            print_note(*describe(self.invocation, each))
        further = "further " if self.items else ""
        self.invocation.confirm(f"{counted(len(planned), f'{further}thing')} will be deleted {FOR_GOOD}.")

    def _list_first_resources(self) -> list[Item]:
        """Return the resources under the prefix, and note what was deleted there earlier."""
        listed = self._list_new_resources()
        self.has_tracked = bool(listed)
        if self.prefix:
            self.deletions = self._run(lambda steps: read_deletions(steps.truck, self.prefix))
        return listed

    def _judge_prefix_without_resources(self) -> None:
        """Report a prefix without a tracked resource as "not found", unless all on record under it was erased."""
        if self.has_tracked or not self.prefix:
            return
        if not self.deletions.has_any:
            self.items.append(self._build_unmatched_prefix("no resource"))
        elif self.deletions.list_left_by(self.items):
            self.items.append(self._build_unmatched_prefix("no tracked resource"))
        else:
            print_note(f"No tracked resource is left whose name starts with {self.prefix}.")

    def _list_new_resources(self) -> list[Item]:
        """Return the resources under the prefix that this run has not dealt with yet."""
        if not self.prefix:
            return []
        seen = {(each.given, each.thing.generation) for each in self.items if each.thing}
        marked = {each.erasure.resource for each in self.items if each.erasure and not each.is_listed}
        listed = self._run(lambda steps: steps.list_resources(self.prefix))
        unseen = [each for each in listed if each.thing and (each.given, each.thing.generation) not in seen]
        return [each for each in unseen if each.given not in marked]

    def _build_unmatched_prefix(self, what: str) -> Item:
        problem = f"{what} in namespace {self.invocation.namespace} has a name that starts with {self.prefix}"
        return Item(self.prefix, error=errors.ResourceNotFound(f"{problem}; --prefix compares names, and not paths"))

    def _run[T](self, step: Callable[[Steps], Awaitable[T]]) -> T:
        invocation = self.invocation
        return run_with_client(
            invocation,
            lambda truck: step(Steps(truck, self.reason, invocation.timeout_s, invocation.request_id)),
            fresh_ids=True,
            locates=False,
        )
