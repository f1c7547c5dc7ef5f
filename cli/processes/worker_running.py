"""Runs `garbagetruck worker` until a signal comes, or its root is gone.

A root's host id is checked before each cleanup (by the client), after it, and every second. The worker ends when the id
is gone, so that its supervisor starts it on whatever folder is there now. The cleanups of the old id wait.
"""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from garbagetruck.base.hosts import HostError
from garbagetruck.base.in_use import lacks_locks
from garbagetruck.base.platforms import IS_LINUX, NEEDS_LINUX
from garbagetruck.base.privileged import real_path
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import fail, note
from garbagetruck.cli.processes.worker_command import CommandCleaner
from garbagetruck.client import Task, Truck
from garbagetruck.client.errors import InvalidArgument

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.file.worker_root import HostRoot

ROOT_CHECK_S = 1.0
ARGUMENTS = {"handler": "NAME", "host": "--root"}
"""By the field of a Poll."""

Check = Callable[[], Awaitable[HostError | None]]


def open_root(folder: str, handler: str) -> "HostRoot":
    from garbagetruck.cluster.handlers.file.roots import NO_LOCKS
    from garbagetruck.cluster.handlers.file.worker_root import HostRoot

    if not IS_LINUX:
        fail(NEEDS_LINUX)
    try:  # `open` explains a missing folder
        root = HostRoot(real_path(folder) if Path(folder).exists() else str(Path(folder).absolute()), handler)
    except OSError as error:
        raise HostError(f"{error.strerror}; name the folder by its real path") from error
    root.open()
    if lacks_locks(root.real):
        note(f"Warning: {NO_LOCKS}")
    return root


def _cluster_of(truck: Truck) -> str:
    return truck._caller.connection.works_for  # noqa: SLF001  # it is no public name


@dataclass(frozen=True, slots=True)
class RunningWorker:
    """A worker from its start to its end. For the main thread, where signals arrive."""

    name: str
    argv: Sequence[str]
    root: "HostRoot | None"
    concurrency: int
    on_answer: Callable[[Task], None]
    trash_ms: int
    kill_after_ms: int | None = None
    free_space_min: str = ""

    async def until_signal(self, truck: Truck) -> Exit:
        loop = asyncio.get_running_loop()
        received = list[int]()
        command = CommandCleaner(self.name, self.argv, self.root.real if self.root else None, self.kill_after_ms)
        working = asyncio.create_task(self._work(truck, command))

        def leave(number: int) -> None:
            received.append(number)
            is_leaving = working.cancelling()
            if is_leaving and self.argv and not command.stopping.is_set():
                note("stopping the running commands")
                command.stopping.set()
            else:
                note("killing the running cleanups" if is_leaving else "leaving once the running cleanups have ended")
                working.cancel()

        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, leave, number)
        watching = asyncio.create_task(self._watch_root(truck, working))
        await asyncio.wait([working])
        watching.cancel()
        if self.root is not None and self.root.cluster_id:
            await asyncio.to_thread(self.root.leave)
        for ended in await asyncio.gather(watching, working, return_exceptions=True):
            if isinstance(ended, InvalidArgument) and ended.violations and ended.violations[0].field in ARGUMENTS:
                field = ended.violations[0].field
                problem = ended.violations[0].description
                fail(f"{ARGUMENTS[field]}: {problem.removeprefix(f'{field}: ')} [{ended.reason}]")
            if isinstance(ended, Exception):
                raise ended
        return Exit.INTERRUPTED if signal.SIGINT in received else Exit.DONE

    async def _watch_root(self, truck: Truck, working: asyncio.Task[None]) -> None:
        try:
            while self.root is not None:
                await asyncio.sleep(ROOT_CHECK_S)
                await asyncio.to_thread(self.root.verify)
                if self.root.cluster_id:
                    await asyncio.to_thread(self.root.stay, _cluster_of(truck))
        except HostError:
            if not working.cancelling():
                working.cancel()
            raise

    async def _work(self, truck: Truck, command: CommandCleaner) -> None:
        on_ready = partial(self._on_ready, truck)
        work = partial(truck.work, self.name, concurrency=self.concurrency, root=command.root, on_ready=on_ready)
        if self.root is None:
            await work(partial(self._clean, None, command.clean))
            return
        from garbagetruck.cli.processes.worker_files import file_cleaner, observe_uses, root_check

        clean = partial(self._clean, root_check(self.root))
        if self.argv:
            uses = partial(observe_uses, self.root)
            observe = partial(self._observe, lambda task: asyncio.to_thread(uses, task))
            await work(partial(clean, command.clean), observe=observe)
            return
        async with file_cleaner(self.root, self.name, self.trash_ms, self.free_space_min) as files:
            await work(partial(clean, files.clean), observe=partial(self._observe, files.observe), fences=True)

    def _on_ready(self, truck: Truck) -> None:
        if self.root is not None:
            self.root.claim()
            self.root.enter(_cluster_of(truck))  # no task may begin before this has returned
        where = "" if self.root is None else f" in {self.root.real}, as host {self.root.host}"
        note(f"ready: the cluster has accepted this worker for {self.name}{where}")
        if self.root is not None:
            from garbagetruck.cluster.node.systemd import Notifier

            Notifier(os.environ).send("READY=1")

    async def _observe(self, observe: Callable[[Task], Awaitable[str | None]], task: Task) -> str | None:
        identity = await observe(task)
        if task.answer is not None:
            self.on_answer(task)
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
            self.on_answer(task)
