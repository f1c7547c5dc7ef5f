"""`garbagetruck worker`: runs a handler's cleanups on this machine, by calling a program or deleting files itself."""

import logging
import re
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Annotated

import typer

from garbagetruck.base.durations import format_duration
from garbagetruck.base.hosts import HostError
from garbagetruck.cli.arguments.flags import Invocation, Output, command, duration_option
from garbagetruck.cli.arguments.lists import format_list_error, is_list_of_folders
from garbagetruck.cli.calling import Notes, run_with_client
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import fail, print_note, print_stream_record
from garbagetruck.cli.processes.worker_command import find_program
from garbagetruck.cli.processes.worker_running import RunningWorker, open_root
from garbagetruck.client import Task
from garbagetruck.client.worker.protocol import CONCURRENCY_DEFAULT, CONCURRENCY_MAX
from garbagetruck.v1 import worker_pb2
lazy from garbagetruck.cluster.handlers.file.floor import parse_free_space_minimum
lazy from garbagetruck.cluster.handlers.file.retention import TRASH_MS_MAX, TRASH_MS_MIN

app = typer.Typer()

FILE_CONCURRENCY_DEFAULT = CONCURRENCY_MAX
"""The default number of concurrent cleanups for a worker that deletes files itself, instead of running a command.

Its concurrent cleanups share a few threads.
"""
OUTCOMES = {
    worker_pb2.TASK_OUTCOME_DONE: "deleted",
    worker_pb2.TASK_OUTCOME_ALREADY_GONE: "already_gone",
    worker_pb2.TASK_OUTCOME_GOES_ON: "goes_on",
    worker_pb2.TASK_OUTCOME_ACCEPTED: "accepted",
    worker_pb2.TASK_OUTCOME_NOT_YET: "not_yet",
    worker_pb2.TASK_OUTCOME_KEEP: "kept",
}
"""The name of each task outcome, as `cleanup list` shows it. Any other outcome is printed as "failed"."""
OUTCOME_WIDTH = 12
Concurrency = Annotated[
    int | None,
    typer.Option(
        ge=1,
        le=CONCURRENCY_MAX,
        metavar="N",
        description=f"How many cleanups run at once. Default: {CONCURRENCY_DEFAULT},"
        f" and {FILE_CONCURRENCY_DEFAULT} without COMMAND.",
    ),
]


@command(
    app,
    "worker",
    examples=[
        "garbagetruck worker previews -- ./teardown",
        "garbagetruck worker stacks --kill-after 5m -- ./destroy",
        "garbagetruck worker releases -- sh -c 'helm uninstall --ignore-not-found --wait \"$CLEANUP_PATH\"'",
        "garbagetruck worker scratch --root /var/scratch --trash 7d",
    ],
)
def worker(  # typer reads flags from parameters
    invocation: Invocation,
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", description='Name of a handler with kind = "worker".')],
    argv: Annotated[
        list[str] | None,
        typer.Argument(metavar="[COMMAND]", description="The program that deletes, and its arguments, after --."),
    ] = None,
    *,
    root: Annotated[
        str | None, typer.Option(metavar="DIR", description="For a per_host handler: the local folder to clean.")
    ] = None,
    trash: Annotated[
        int | None,
        duration_option(description="Without COMMAND: keep what is removed in the root's trash for this long."),
    ] = None,
    free_space_min: Annotated[
        str, typer.Option(metavar="SIZE", description="Purge the oldest trash early below this free space: 20GiB, 5%.")
    ] = "",
    kill_after: Annotated[
        int | None,
        duration_option(description="Time between SIGTERM and SIGKILL for COMMAND. It counts toward attempt_timeout."),
    ] = None,
    concurrency: Concurrency = None,
) -> None:
    """Run a handler's cleanups on this machine.

    COMMAND runs once for each cleanup, without a shell, and deletes $CLEANUP_PATH. Its exit code is the answer: 0
    deleted, 196 already gone, 197 accepted, 198 not yet, 199 keep. Any other code is a failure, and is retried. All its
    processes are killed at the attempt's deadline, which the handler's attempt_timeout sets. They get SIGTERM a second
    earlier. --kill-after changes that time, and also sends them SIGTERM if the worker is stopped or dies.

    With --root, COMMAND runs in that folder. Without COMMAND, the worker itself removes files and folders below that
    root.

    SIGTERM and Ctrl-C let the running cleanups end; a second signal stops them.
    """
    if not argv and (root is None or "--" in context.meta["typed"][1]):
        raise typer.BadParameter("write a COMMAND after --, or give only --root to remove files below that folder")
    if root is not None:
        _check_root(root)
    if kill_after is not None and not argv:
        raise typer.BadParameter("only applies to a COMMAND; leave it out", param_hint="--kill-after")
    if trash:
        _check_trash_duration(trash, has_command=bool(argv))
    if free_space_min:
        _check_free_space_min(free_space_min, has_trash=bool(trash))
    if getattr(context.get_parameter_source("namespace"), "name", "") == "COMMANDLINE":
        remedy = "a worker serves every namespace that its grant covers; limit the grant, and leave this flag out"
        raise typer.BadParameter(remedy, param_hint="--namespace")
    _check_command_arguments(argv or [])
    argv = [find_program(argv[0]), *argv[1:]] if argv else []
    concurrency = concurrency or (CONCURRENCY_DEFAULT if argv else FILE_CONCURRENCY_DEFAULT)
    logger = logging.getLogger("garbagetruck.client.worker")
    notes = Notes()
    logger.addHandler(notes)
    try:
        opened = None if root is None else open_root(root, name)
        on_answer = partial(_print_task_result, invocation.output)
        running = RunningWorker(name, argv, opened, concurrency, on_answer, trash or 0, kill_after, free_space_min)
        raise typer.Exit(run_with_client(invocation, running.run_until_signal))
    except HostError as error:
        fail(f"--root: {error}")
    finally:
        logger.removeHandler(notes)


def _check_root(root: str) -> None:
    if not root:
        raise typer.BadParameter("is empty; name a folder", param_hint="--root")
    if is_list_of_folders(root):
        fail(f"--root: {format_list_error(root, 'start one worker for each folder')}")


def _check_command_arguments(argv: list[str]) -> None:
    """Reject a command that passes `$CLEANUP_PATH` without a shell to expand it, and warn about an empty last argument.

    Such a command would delete nothing, but its success would be recorded as a deletion.
    """
    remedy = "pass the path through a shell, as in: -- sh -c 'rm -- \"$CLEANUP_PATH\"'"
    if argv and argv[-1] == "":
        print_note(
            f"The command's last argument is empty. If your own shell has replaced $CLEANUP_PATH there, {remedy}"
        )
    for before, each in pairwise(argv):
        if re.fullmatch(r"\S*\$\{?CLEANUP_PATH\}?\S*", each) and not re.fullmatch(r"-[a-z]*c|--command", before):
            raise typer.BadParameter(
                f"runs without a shell, so {each} would not be expanded; {remedy}", param_hint="COMMAND"
            )


def _check_trash_duration(trash_ms: int, *, has_command: bool) -> None:
    if has_command:
        problem = (
            "cannot bring back what COMMAND deletes;"
            " to use a trash, leave COMMAND out, so that the worker removes the files itself"
        )
        raise typer.BadParameter(problem, param_hint="--trash")
    if not TRASH_MS_MIN <= trash_ms <= TRASH_MS_MAX:
        bounds = f"{format_duration(TRASH_MS_MIN)} to {format_duration(TRASH_MS_MAX)}"
        raise typer.BadParameter(f"is out of bounds; write a duration from {bounds}", param_hint="--trash")


def _check_free_space_min(written: str, *, has_trash: bool) -> None:
    if not has_trash:
        raise typer.BadParameter(
            "only applies to a trash; add --trash, or leave this flag out", param_hint="--free-space-min"
        )
    try:
        parse_free_space_minimum(written)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--free-space-min") from None


def _print_task_result(output: Output, task: Task) -> None:
    outcome = "deleted" if task.answer is None else OUTCOMES.get(task.answer.outcome, "failed")
    reason = "" if task.answer is None else task.answer.reason
    fields: dict[str, object] = {
        "outcome": outcome,
        "path": task.path,
        "namespace": task.namespace,
        "resource": task.resource,
        "attempt": task.attempt or None,
        "reason": reason or None,
    }
    if task.answer is not None and task.answer.trash_until_wall_ms:
        fields["trash_until_at"] = shapes.format_utc_or_none(task.answer.trash_until_wall_ms)
        outcome = "trashed"
        reason = shapes.describe_trash_status(fields)
    line = f"{outcome:<{OUTCOME_WIDTH}}  {task.path}  ({task.namespace}: {task.resource})  {reason}".rstrip()
    with suppress(typer.Exit):  # the worker keeps running even if stdout cannot be written
        print_stream_record(output, fields, line, "resource")
