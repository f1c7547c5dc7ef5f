"""Records the calls of `keep`, `keep_as`, `hand_over` and `end_ticket` that a program makes on one `Temporary`.

The block derives some of its state from this list, such as whether the file is kept, and whether its ticket may end.
"""

import asyncio
import threading
from collections.abc import Coroutine
from dataclasses import dataclass
from enum import Flag, auto
from pathlib import Path
from typing import Any, Self, cast

POLL_S = 0.005


class Stage(Flag):
    """The progress of one call. Combine stages with `|` to search for any of them."""

    CALLED = auto()
    """The method was called, but its coroutine has not been awaited yet."""
    RUNNING = auto()
    DONE = auto()
    FAILED = auto()
    REPEATED = auto()
    """The call has failed, and the program has since made the same call again."""
    OPEN = CALLED | RUNNING


@dataclass(slots=True)
class Call:
    """One call of a method of `Temporary`. As a context manager, it marks the call as failed if the body raises."""

    method: str
    destination: str
    stage: Stage = Stage.CALLED
    failed_in: object = None
    """The task or thread in which the call raised its exception."""
    renamed_to: Path | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            failed_in = _current_task_or_thread()
            self.stage = Stage.FAILED
            self.failed_in = failed_in


class Calls(list[Call]):
    """The calls that were made on one `Temporary`, oldest first. Any thread may add a call."""

    def add(self, method: str, destination: str = "") -> Call:
        """Record and return a new call. Earlier failures of the same call are marked as repeated."""
        for each in self:
            if each.stage is Stage.FAILED and (each.method, each.destination) == (method, destination):
                each.stage = Stage.REPEATED
        call = Call(method, destination)
        self.append(call)
        return call

    def find(self, stages: Stage, *methods: str) -> str:
        """Return the method name of the first call that is in one of `stages`, or "". `methods` limits the search."""
        for each in self:
            if each.stage in stages and (each.method in methods or not methods):
                return each.method
        return ""

    async def wait_for(self, method: str) -> None:
        """Wait until the calls of `method` in other tasks and threads have finished.

        If a call has not started after one iteration of the event loop, assume that the program forgot to await it, and
        do not wait for it.
        """
        if self.find(Stage.CALLED, method):
            await asyncio.sleep(0)
        while self.find(Stage.RUNNING, method):  # noqa: ASYNC110 - the call may run on another thread
            await asyncio.sleep(POLL_S)

    @property
    def renamed_to(self) -> Path | None:
        """The path to which `keep_as` has renamed the file or folder, or None."""
        return next((each.renamed_to for each in self if each.renamed_to), None)

    @property
    def saved_as(self) -> str:
        """The path under which `keep_as` has saved the file or folder, by renaming or copying it, or ""."""
        for each in self:
            if each.method == "keep_as" and (each.renamed_to or each.stage is Stage.DONE):
                return each.destination
        return ""

    def find_call_blocking_ticket_end(self) -> str:
        """Return the name of a call, such as `keep_as`, that must finish before the block's ticket may end, or "".

        Such a call is either still running, or has failed in another task or thread. In the second case, the code that
        ends the ticket may not know of the failure.
        """
        for each in self:
            is_unseen = each.stage is Stage.FAILED and each.failed_in is not _current_task_or_thread()
            if each.method != "end_ticket" and (is_unseen or each.stage is Stage.RUNNING):
                return each.method
        return ""


def has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def run_without_loop[T](steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, without an event loop, and return its result."""
    try:
        steps.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise AssertionError("a coroutine of a synchronous block must not suspend")


def _current_task_or_thread() -> object:
    return asyncio.current_task() if has_running_loop() else threading.current_thread()
