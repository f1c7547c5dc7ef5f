"""`garbagetruck worker`: runs a handler's cleanups here, by a command or by removing files below a root.

A root's host id is checked before each cleanup (by the client), after it, and every second. The worker ends when the id
is gone, so that its supervisor starts it on whatever folder is there now. The cleanups of the old id wait.
"""

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from typing_extensions import override

from garbagetruck.base.durations import format_duration
from garbagetruck.base.hosts import HostError
from garbagetruck.cli.arguments.flags import Invocation, Output, command, duration
from garbagetruck.cli.calling import call
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import fail, note, print_line
from garbagetruck.cli.processes.worker_command import CommandCleaner, find_program
from garbagetruck.client import Task, Truck
from garbagetruck.client.errors import InvalidArgument
from garbagetruck.client.worker import CONCURRENCY_DEFAULT, CONCURRENCY_MAX
from garbagetruck.v1 import worker_pb2

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.file.host import HostRoot

app = typer.Typer()

ROOT_CHECK_S = 1.0
FILES_AT_ONCE = CONCURRENCY_MAX
"""The default concurrency without a command. These cleanups share a few threads."""
OUTCOMES = {
    worker_pb2.TASK_OUTCOME_DONE: "deleted",
    worker_pb2.TASK_OUTCOME_ALREADY_GONE: "already_gone",
    worker_pb2.TASK_OUTCOME_GOES_ON: "goes_on",
    worker_pb2.TASK_OUTCOME_ACCEPTED: "accepted",
    worker_pb2.TASK_OUTCOME_NOT_YET: "not_yet",
    worker_pb2.TASK_OUTCOME_KEEP: "kept",
}
"""As `cleanup list` calls them. Every other answer is a failure."""
OUTCOME_WIDTH = 12
ARGUMENTS = {"handler": "NAME", "host": "--root"}
"""By the field of a Poll."""

Check = Callable[[], Awaitable[HostError | None]]


@command(
    app,
    "worker",
    examples=[
        "garbagetruck worker previews -- ./teardown",
        "garbagetruck worker releases -- sh -c 'helm uninstall --ignore-not-found --wait \"$CLEANUP_PATH\"'",
        "garbagetruck worker scratch --root /var/scratch --trash 7d",
    ],
)
def worker(  # typer reads flags from parameters
    invocation: Invocation,
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help='Name of a handler with kind = "worker".')],
    argv: Annotated[
        list[str] | None,
        typer.Argument(metavar="[COMMAND]", help="The program that deletes, and its arguments, after --."),
    ] = None,
    *,
    root: Annotated[str | None, typer.Option(metavar="DIR", help="For a per_host handler: this host's folder.")] = None,
    trash: Annotated[
        int | None, duration(help="Without COMMAND: keep what is removed in the root's trash for this long.")
    ] = None,
    concurrency: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=CONCURRENCY_MAX,
            metavar="N",
            help=f"How many cleanups run at once. Default: {CONCURRENCY_DEFAULT}, and {FILES_AT_ONCE} without COMMAND.",
        ),
    ] = None,
) -> None:
    """Run a handler's cleanups on this machine.

    COMMAND runs once for each cleanup, without a shell, and deletes $CLEANUP_PATH. Its exit code is the answer: 0
    deleted, 196 already gone, 197 accepted, 198 not yet, 199 keep. Any other code is a failure, and is retried. All its
    processes are killed at the attempt's deadline.

    With --root, COMMAND runs in that folder. Without COMMAND, the worker itself removes files and folders below that
    root.

    SIGTERM and Ctrl-C let the running cleanups end; a second signal kills them.
    """
    if not argv and (root is None or "--" in context.meta["typed"][1]):
        raise typer.BadParameter("name a COMMAND behind --; or give only --root, to remove files below that folder")
    if root == "":
        raise typer.BadParameter("is empty; name a folder", param_hint="--root")
    if trash:
        _check_trash(trash, has_command=bool(argv))
    if getattr(context.get_parameter_source("namespace"), "name", "") == "COMMANDLINE":
        remedy = "a worker serves every namespace that its grant covers; limit the grant, and leave this flag out"
        raise typer.BadParameter(remedy, param_hint="--namespace")
    argv = [find_program(argv[0]), *argv[1:]] if argv else []
    concurrency = concurrency or (CONCURRENCY_DEFAULT if argv else FILES_AT_ONCE)
    logger, notes = logging.getLogger("garbagetruck.client.worker"), _Notes()
    logger.addHandler(notes)
    try:
        opened = None if root is None else _opened(root, name)
        running = _Running(name, argv, opened, concurrency, invocation.output, trash or 0)
        raise typer.Exit(call(invocation, running.until_signal))
    except HostError as error:
        fail(f"--root: {error}")
    finally:
        logger.removeHandler(notes)


def _check_trash(trash_ms: int, *, has_command: bool) -> None:
    if has_command:
        problem = "cannot bring back what COMMAND deletes; leave COMMAND out, and the worker removes the files itself"
        raise typer.BadParameter(problem, param_hint="--trash")
    from garbagetruck.cluster.handlers.file.handler import TRASH_MS_MAX, TRASH_MS_MIN

    if not TRASH_MS_MIN <= trash_ms <= TRASH_MS_MAX:
        bounds = f"{format_duration(TRASH_MS_MIN)} to {format_duration(TRASH_MS_MAX)}"
        raise typer.BadParameter(f"is out of bounds; write a duration from {bounds}", param_hint="--trash")


def _opened(folder: str, handler: str) -> "HostRoot":
    from garbagetruck.cluster.handlers.file.host import HostRoot

    root = HostRoot(os.path.realpath(folder), handler)
    root.open()
    return root


class _Notes(logging.Handler):
    @override
    def emit(self, record: logging.LogRecord) -> None:
        note(record.getMessage())


@dataclass(frozen=True, slots=True)
class _Running:
    """A worker from its start to its end. For the main thread, where signals arrive."""

    name: str
    argv: Sequence[str]
    root: "HostRoot | None"
    concurrency: int
    output: Output
    trash_ms: int = 0

    async def until_signal(self, truck: Truck) -> Exit:
        loop, received = asyncio.get_running_loop(), list[int]()
        working = asyncio.create_task(self._work(truck))

        def leave(number: int) -> None:
            note("killing the running cleanups" if received else "leaving once the running cleanups have ended")
            received.append(number)
            working.cancel()

        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, leave, number)
        watching = asyncio.create_task(self._watch_root(working))
        await asyncio.wait([working])
        watching.cancel()
        for ended in await asyncio.gather(watching, working, return_exceptions=True):
            if isinstance(ended, InvalidArgument) and ended.violations and ended.violations[0].field in ARGUMENTS:
                field, problem = ended.violations[0].field, ended.violations[0].description
                fail(f"{ARGUMENTS[field]}: {problem.removeprefix(f'{field}: ')} [{ended.reason}]")
            if isinstance(ended, Exception):
                raise ended
        return Exit.INTERRUPTED if signal.SIGINT in received else Exit.DONE

    async def _watch_root(self, working: asyncio.Task[None]) -> None:
        try:
            while self.root is not None:
                await asyncio.sleep(ROOT_CHECK_S)
                await asyncio.to_thread(self.root.verify)
        except HostError:
            if not working.cancelling():
                working.cancel()
            raise

    async def _work(self, truck: Truck) -> None:
        root = None if self.root is None else self.root.real
        work = partial(truck.work, self.name, concurrency=self.concurrency, root=root, on_ready=self._on_ready)
        if self.root is None:
            await work(partial(self._clean, None, CommandCleaner(self.name, self.argv, None).clean))
            return
        from garbagetruck.cli.processes.worker_files import file_cleaner, root_check

        clean = partial(self._clean, root_check(self.root))
        if self.argv:
            await work(partial(clean, CommandCleaner(self.name, self.argv, root).clean))
            return
        async with file_cleaner(self.root, self.name, self.trash_ms) as files:
            await work(partial(clean, files.clean), observe=partial(self._observe, files.observe), fences=True)

    def _on_ready(self) -> None:
        if self.root is not None:
            self.root.claim()
        where = "" if self.root is None else f" in {self.root.real}, as host {self.root.host}"
        note(f"ready: the cluster has accepted this worker for {self.name}{where}")

    async def _observe(self, observe: Callable[[Task], Awaitable[str | None]], task: Task) -> str | None:
        identity = await observe(task)
        if task.answer is not None:
            self._print(task)
        return identity

    async def _clean(self, check_root: Check | None, clean: Callable[[Task], Awaitable[None]], task: Task) -> None:
        try:
            await clean(task)
            # In a folder that took the root's place meanwhile, everything is "already gone".
            if check_root is not None and (problem := await check_root()):
                task.failed(str(problem))
        except HostError as error:
            task.failed(str(error))
        except BaseException as error:
            task.failed(str(error) or "it was stopped before its end")
            raise
        finally:
            self._print(task)

    def _print(self, task: Task) -> None:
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
            fields["trash_until_at"] = shapes.moment(task.answer.trash_until_wall_ms)
            outcome, reason = "trashed", shapes.in_trash(fields)
        line = f"{outcome:<{OUTCOME_WIDTH}}  {task.path}  ({task.namespace}: {task.resource})  {reason}".rstrip()
        with suppress(typer.Exit):  # cleanups go on when nobody reads this
            print_line(self.output, fields, line, "resource")
