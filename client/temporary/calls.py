"""The calls that a program has made on one block. All that the block has to remember follows from this list."""

import asyncio
import threading
from dataclasses import dataclass
from enum import Flag, auto
from pathlib import Path
from typing import Self

POLL_S = 0.005


class Stage(Flag):
    CALLED = auto()
    """It has not been awaited yet."""
    RUNNING = auto()
    DONE = auto()
    FAILED = auto()
    REPEATED = auto()
    """It has failed, and the program has made the same call again."""
    OPEN = CALLED | RUNNING


@dataclass(slots=True)
class Call:
    """An exception within `with` is its failure."""

    method: str
    destination: str
    stage: Stage = Stage.CALLED
    failed_in: object = None
    """The task or thread that has seen the failure."""
    renamed_to: Path | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            self.stage, self.failed_in = Stage.FAILED, _caller()


class Calls(list[Call]):
    """Any thread may add to it."""

    def add(self, method: str, destination: str = "") -> Call:
        for each in self:
            if each.stage is Stage.FAILED and (each.method, each.destination) == (method, destination):
                each.stage = Stage.REPEATED
        self.append(call := Call(method, destination))
        return call

    def find(self, stages: Stage, *methods: str) -> str:
        """The method of a call in one of these stages; empty if there is none. Without `methods`, any counts."""
        for each in self:
            if each.stage in stages and (each.method in methods or not methods):
                return each.method
        return ""

    async def wait_for(self, method: str) -> None:
        """Let the calls of other tasks and threads end. One that does not begin now lacks its `await`."""
        if self.find(Stage.CALLED, method):
            await asyncio.sleep(0)
        while self.find(Stage.RUNNING, method):  # noqa: ASYNC110 - it may run on any thread
            await asyncio.sleep(POLL_S)

    @property
    def renamed_to(self) -> Path | None:
        return next((each.renamed_to for each in self if each.renamed_to), None)

    def unsettled(self) -> str:
        """A method that the ticket has to outlast: it is under way, or has failed where this caller may not see it."""
        for each in self:
            is_unseen = each.stage is Stage.FAILED and each.failed_in is not _caller()
            if each.method != "end_ticket" and (is_unseen or each.stage is Stage.RUNNING):
                return each.method
        return ""


def has_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _caller() -> object:
    return asyncio.current_task() if has_loop() else threading.current_thread()
