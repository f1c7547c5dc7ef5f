"""Runs `garbagetruck worker` until it receives a signal, or its root folder disappears.

The root folder contains a *host id*, a random id that tells this host's files from those of other hosts. The id is
verified before each cleanup (by the client), after each cleanup, and every second. If the id is gone, the worker exits,
so that its supervisor restarts it on whatever folder is now at that path. Cleanups for the old id stay pending.
"""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from garbagetruck.base.files import path_exists
from garbagetruck.base.hosts import HostError
from garbagetruck.base.in_use import lacks_file_lock_support
from garbagetruck.base.platforms import IS_LINUX, NEEDS_LINUX
from garbagetruck.base.privileged import real_path
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import fail, print_note
from garbagetruck.cli.processes.worker_command import CommandCleaner
from garbagetruck.cli.processes.worker_pauses import Pauses
from garbagetruck.client import Task, Truck
from garbagetruck.client.errors import InvalidArgument
lazy from garbagetruck.cli.processes.worker_files import LeftoverTrash, make_root_checker, start_file_cleaner
lazy from garbagetruck.cluster.handlers.file.roots import NO_LOCKS
lazy from garbagetruck.cluster.handlers.file.worker_root import HostRoot
lazy from garbagetruck.cluster.node.systemd import Notifier

ROOT_CHECK_S = 1.0
ARGUMENTS = {"handler": "NAME", "host": "--root"}
"""Maps a field of the worker's Poll request to the command-line argument to name in an error."""

Check = Callable[[], Awaitable[HostError | None]]


def open_root(folder: str, handler: str) -> HostRoot:
    if not IS_LINUX:
        fail(NEEDS_LINUX)
    try:  # a missing folder is reported by `root.open` below, with a better message
        path = real_path(folder) if path_exists(Path(folder)) else str(Path(folder).absolute())
        root = HostRoot(path, handler)
    except OSError as error:
        raise HostError(f"{error.strerror}; name the folder by its real path") from error
    root.open()
    if lacks_file_lock_support(root.real):
        print_note(f"Warning: {NO_LOCKS}")
    return root


def _connected_cluster_id(truck: Truck) -> str:
    return truck._caller.connection.worker_cluster_id  # noqa: SLF001  # the client has no public accessor


@dataclass(frozen=True, slots=True)
class RunningWorker:
    """A worker's settings and main loop. It must run in the main thread, because it installs signal handlers."""

    name: str
    argv: Sequence[str]
    root: "HostRoot | None"  # without the quotes, `dataclass` would import it
    concurrency: int
    on_answer: Callable[[Task], None]
    trash_ms: int
    kill_after_ms: int | None = None
    free_space_min: str = ""

    async def run_until_signal(self, truck: Truck) -> Exit:
        """Run the worker until SIGTERM or SIGINT, and return the exit code.

        The first signal lets the running cleanups finish. Further signals stop them.
        """
        loop = asyncio.get_running_loop()
        received = list[int]()
        command = CommandCleaner(self.name, self.argv, self.root.real if self.root else None, self.kill_after_ms)
        working = asyncio.create_task(self._process_tasks(truck, command))

        def on_stop_signal(number: int) -> None:
            received.append(number)
            is_leaving = working.cancelling()
            if is_leaving and self.argv and not command.stopping.is_set():
                print_note("stopping the running commands")
                command.stopping.set()
            else:
                print_note(
                    "killing the running cleanups" if is_leaving else "exiting once the running cleanups have ended"
                )
                working.cancel()

        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, on_stop_signal, number)
        watching = asyncio.create_task(self._verify_root_periodically(truck, working))
        await asyncio.wait([working])
        watching.cancel()
        if self.root is not None and self.root.cluster_id:
            await asyncio.to_thread(self.root.release_reservation)
        for ended in await asyncio.gather(watching, working, return_exceptions=True):
            if isinstance(ended, InvalidArgument) and ended.violations and ended.violations[0].field in ARGUMENTS:
                field = ended.violations[0].field
                problem = ended.violations[0].description
                fail(f"{ARGUMENTS[field]}: {problem.removeprefix(f'{field}: ')} [{ended.reason}]")
            if isinstance(ended, Exception):
                raise ended
        return Exit.INTERRUPTED if signal.SIGINT in received else Exit.DONE

    async def _verify_root_periodically(self, truck: Truck, working: asyncio.Task[None]) -> None:
        try:
            while self.root is not None:
                await asyncio.sleep(ROOT_CHECK_S)
                await asyncio.to_thread(self.root.verify)
                if self.root.cluster_id:
                    await asyncio.to_thread(self.root.renew_reservation, _connected_cluster_id(truck))
        except HostError:
            if not working.cancelling():
                working.cancel()
            raise

    async def _process_tasks(self, truck: Truck, command: CommandCleaner) -> None:
        on_ready = partial(self._on_ready, truck)
        work = partial(truck.work, self.name, concurrency=self.concurrency, root=command.root, on_ready=on_ready)
        if self.root is None:
            await work(partial(self._clean_and_report, None, command.clean))
            return
        clean = partial(self._clean_and_report, make_root_checker(self.root))
        if self.argv:
            leftovers = LeftoverTrash(self.root, command.clean)
            observe = partial(self._inspect_target_and_report, leftovers.observe)
            await work(partial(clean, leftovers.clean), observe=observe)
            return
        pauses = Pauses(truck, asyncio.get_running_loop())
        async with start_file_cleaner(
            self.root, self.name, self.trash_ms, self.free_space_min, pauses.may_purge
        ) as files:
            await work(
                partial(clean, files.clean),
                observe=partial(self._inspect_target_and_report, files.observe),
                fences=True,
            )

    def _on_ready(self, truck: Truck) -> None:
        if self.root is not None:
            self.root.bind_to_handler()
            self.root.reserve_for_cluster(_connected_cluster_id(truck))  # no task may begin before this has returned
        where = "" if self.root is None else f" in {self.root.real}, as host {self.root.host}"
        print_note(f"ready: the cluster has accepted this worker for {self.name}{where}")
        if self.root is not None:
            Notifier(os.environ).send("READY=1")

    async def _inspect_target_and_report(
        self, observe: Callable[[Task], Awaitable[str | None]], task: Task
    ) -> str | None:
        identity = await observe(task)
        if task.answer is not None:
            self.on_answer(task)
        return identity

    async def _clean_and_report(
        self, check_root: Check | None, clean: Callable[[Task], Awaitable[None]], task: Task
    ) -> None:
        try:
            await clean(task)
            # If the root was replaced during the cleanup, the file would wrongly be reported as already gone.
            if check_root is not None and (problem := await check_root()):
                task.failed(str(problem))
        except HostError as error:
            task.failed(str(error))
        except BaseException as error:
            task.failed(str(error) or "it was stopped before its end")
            raise
        finally:
            self.on_answer(task)
