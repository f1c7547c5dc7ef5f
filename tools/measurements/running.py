"""Runs one command within a time limit. Neither that limit nor Ctrl-C leaves a process or a temporary file behind."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil

from garbagetruck.cli.exits import TERMINATION_SIGNALS, override_signal_handler
from garbagetruck.cluster.local.ports import free_base_port
from tools.measurements import ROOT, machine
from tools.measurements.commands import FREE_BASE_PORT, Command, Ended, Row, Unusable

SLOWNESS_MAX = 5
"""A command may take so many times its usual time, and `SPARE_S`."""
SPARE_S = 120.0
ENDING_S_MAX = 30.0
"""How long an interrupted command may take to end what it has started."""
NODES = 3


def run(command: Command, log: Path) -> list[Row]:
    """Return the command's rows, and keep all that it printed in `log`. Raises `Unusable`."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryFile() as output, log.open("w+b", buffering=0) as notes:
        try:
            code = _wait_for(command, output.fileno(), notes.fileno())
        finally:
            output.seek(0)
            notes.seek(0)
            printed, noted = output.read(), notes.read()
            notes.write(printed)
    try:
        return command.read(Ended(code, printed.decode(errors="replace"), noted.decode(errors="replace")))
    except (ValueError, LookupError) as error:
        raise Unusable(f"its output is not understood: {error!r}") from error


def _wait_for(command: Command, output: int, notes: int) -> int:
    arguments = [str(free_base_port(NODES)) if each == FREE_BASE_PORT else each for each in command.arguments]
    limit_s = SLOWNESS_MAX * command.usual_s + SPARE_S
    # Measurements are comparable only with default settings.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("GARBAGETRUCK_")}
    with contextlib.ExitStack() as stack:
        with _interruption_deferred():
            folder = Path(tempfile.mkdtemp(prefix="measure-"))
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
            folder.chmod(0o711)  # PostgreSQL may run under another account
            process = subprocess.Popen(
                [command.python, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=notes,
                cwd=ROOT,
                env={**inherited, "PATH": machine.search_path(), "TMPDIR": str(folder), **command.variables},
                start_new_session=True,  # Ctrl-C must not reach it before its children are known
            )
            stack.callback(_end, process)
        try:
            return process.wait(limit_s)
        except subprocess.TimeoutExpired as error:
            raise Unusable(f"it was not done after {limit_s:.0f} s") from error


@contextlib.contextmanager
def _interruption_deferred() -> Iterator[None]:
    """Ctrl-C acts after the block. Within `Popen`, it would lose a process that has just started."""
    arrived: list[int] = []
    with override_signal_handler([signal.SIGINT], lambda number, _: arrived.append(number)):
        yield
    if arrived:
        raise KeyboardInterrupt


def _end(process: subprocess.Popen[bytes]) -> None:
    """Interrupt the process, so that it stops its servers in order. Then kill all that is left of it."""
    if process.poll() is not None:
        return
    # A second Ctrl-C must not leave the processes running.
    with override_signal_handler([signal.SIGINT, *TERMINATION_SIGNALS], signal.SIG_IGN):
        first = psutil.Process(process.pid)
        family = first.children(recursive=True)
        process.send_signal(signal.SIGINT)
        try:
            process.wait(ENDING_S_MAX)
        except subprocess.TimeoutExpired:
            family += [first, *first.children(recursive=True)]
        for each in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()
