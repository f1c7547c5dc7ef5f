"""How a command ends: exit codes, wrong usage, and signals. `output/errors.py` maps errors to the codes."""

import contextlib
import signal
from collections.abc import Iterator, Sequence
from enum import IntEnum
from types import FrameType
from typing import Any


class Exit(IntEnum):
    """Relied on by scripts; docs/reference/cli.md lists them."""

    DONE = 0
    REFUSED = 1
    USAGE = 2
    UNREACHABLE = 3
    NOT_FOUND = 4
    PRECONDITION = 5
    PERMISSION = 6
    UNKNOWN = 7
    INTERRUPTED = 130


class UsageError(Exception):
    """A command was called wrongly. `app` prints this as typer prints its own errors, and exits with `Exit.USAGE`."""

    def __init__(self, problem: str, flag: str | None = None) -> None:
        super().__init__(problem)
        self.flag = flag


NUMBERS = tuple(each for each in signal.Signals if each.name in {"SIGTERM", "SIGHUP"})  # Windows has no SIGHUP


@contextlib.contextmanager
def interrupted_by_termination() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP as Ctrl-C, for commands that must stop the processes they start.

    They are raised again as SIGINT. So asyncio cancels the main task, or outside a loop Python raises
    `KeyboardInterrupt`. An exception in the middle of the loop's work could leak a child that had just been started.
    """
    on_interrupt = signal.getsignal(signal.SIGINT)
    if on_interrupt is signal.SIG_IGN:  # shells ignore SIGINT for background jobs
        on_interrupt = signal.default_int_handler
    with handling(NUMBERS, _interrupt), handling([signal.SIGINT], on_interrupt):
        yield


@contextlib.contextmanager
def handling(numbers: Sequence[int], handler: Any) -> Iterator[None]:
    """Give these signals another handler while the block lasts."""
    with contextlib.ExitStack() as stack:
        for number in numbers:
            stack.callback(signal.signal, number, signal.signal(number, handler))
        yield


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    signal.raise_signal(signal.SIGINT)
