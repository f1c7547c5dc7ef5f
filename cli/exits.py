"""Exit codes, usage errors and signal handling for commands. `output/errors.py` maps API errors to exit codes."""

import contextlib
import signal
from collections.abc import Iterator, Sequence
from enum import IntEnum
from types import FrameType
from typing import Any


class Exit(IntEnum):
    """The command line's exit codes. Scripts rely on them, and docs/reference/cli.md lists them."""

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
    """Invalid flags or arguments. `app` prints the error in typer's style, and exits with `Exit.USAGE`."""

    def __init__(self, problem: str, flag: str | None = None) -> None:
        super().__init__(problem)
        self.flag = flag


# Windows has no SIGHUP.
TERMINATION_SIGNALS = tuple(each for each in signal.Signals if each.name in {"SIGTERM", "SIGHUP"})


@contextlib.contextmanager
def treat_termination_as_interrupt() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, for commands that must stop their child processes before they exit.

    Both signals are re-raised as SIGINT. asyncio then cancels the main task, or Python raises `KeyboardInterrupt` if no
    loop is running. Raising an exception directly in the signal handler could interrupt the loop just after it has
    started a child, and leak that child.
    """
    on_interrupt = signal.getsignal(signal.SIGINT)
    if on_interrupt is signal.SIG_IGN:  # shells ignore SIGINT for background jobs
        on_interrupt = signal.default_int_handler
    with (
        override_signal_handler(TERMINATION_SIGNALS, _raise_sigint),
        override_signal_handler([signal.SIGINT], on_interrupt),
    ):
        yield


@contextlib.contextmanager
def override_signal_handler(numbers: Sequence[int], handler: Any) -> Iterator[None]:
    """Install a handler for these signals, and restore the previous handlers when the `with` block ends."""
    with contextlib.ExitStack() as stack:
        for number in numbers:
            previous_handler = signal.signal(number, handler)
            stack.callback(signal.signal, number, previous_handler)
        yield


def _raise_sigint(_number: int, _frame: FrameType | None) -> None:
    signal.raise_signal(signal.SIGINT)
