"""The process between `lease exec`, `run` or `worker` and a command, which keeps that from outliving its deadline.

Duty: start the command and pass signals on. End all that it has started on order, or when the deadline passes
without a new one. Kill it as soon as the socket to the parent closes, unless the order was to `LINGER`.
Invariant: unless it is dismissed or that socket closes, this process exits only after the last process of the command.
It must not know anything but the standard library: it runs as a script in a bare interpreter, which starts quickly.

PR_SET_PDEATHSIG alone would spare the children of a shell. A process group alone would spare what leaves it, as
`timeout` does, and at a terminal the command has to share the group of its pipeline. So on Linux this process adopts
the command's orphans and kills its descendants. Elsewhere it kills the command's group, or at a terminal the command.
"""

import ctypes
import os
import select
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum, auto
from pathlib import Path

PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
"""Blocked in this process from its start."""
MESSAGE = struct.Struct("!Bq")
"""An `Order` or a `GuardianReport`, and its number."""
CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Deadlines are on this clock, which all processes share and which counts suspend."""
CLOCK_CHECK_S_MAX = 1.0
"""The timeout of `select` does not count suspend."""

NOT_EXECUTABLE = 126
NOT_FOUND = 127
SIGNAL_BASE = 128
"""Shells say 126, 127 and 128 + N, and so do we."""

POLL_S = 0.02
"""How often to poll for the end of processes that are not direct children."""
PIPE_BYTES_MAX = 1 << 20
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
IS_LINUX = sys.platform == "linux"
IS_FROZEN = bool(getattr(sys, "frozen", False))
"""A frozen program has no interpreter to start. It offers `main` as a hidden command."""


class Order(IntEnum):
    """What the parent sends."""

    SIGNAL = auto()
    """Pass this signal on."""
    DEADLINE = auto()
    """The command may run until then."""
    END = auto()
    """Send every process SIGTERM, and later SIGKILL."""
    DISMISS = auto()
    """The command has exited normally, and what it left in the background may stay."""
    ABORT = auto()
    """Kill every process, and exit. The end of the socket means the same."""
    SIGNAL_OTHERS = auto()
    """Send this signal to the processes that `SIGNAL` does not reach, once the command has exited."""
    LINGER = auto()
    """The end of the socket means `END`, and SIGKILL is never late for the first deadline.

    The number is the descriptor of a pipe from the command. It is emptied then, in the parent's place.
    """


class GuardianReport(IntEnum):
    """What the guardian sends."""

    STARTED = auto()
    """With the process id."""
    FAILED = auto()
    """With the errno."""
    EXITED = auto()
    """With Python's return code, which is negative for a signal."""
    DUE = auto()
    """The deadline has passed. A new one counts if it comes within the guardian's patience."""
    OVERDUE = auto()
    """None came, so all processes are ended, or none was started."""
    KILLED = auto()
    """SIGTERM was not enough."""


def now_ms() -> int:
    return time.clock_gettime_ns(CLOCK) // 1_000_000


def command_line(line: int, deadline_ms: int, patience_ms: int, kill_after_ms: int, argv: Sequence[str]) -> list[str]:
    """Build the command line of a guardian that listens on the socket `line`.

    If it is started as the leader of a process group, the command leads one, too. Otherwise the command joins yours.
    """
    program = ("lease", "guardian", "--") if IS_FROZEN else ("-I", "-S", __file__)
    return [sys.executable, *program, *map(str, (line, deadline_ms, patience_ms, kill_after_ms)), *argv]


def main(line: int, deadline_ms: int, patience_ms: int, kill_after_ms: int, argv: list[str]) -> None:
    """Run the command, and return when nothing is left of it or on `DISMISS`."""
    own_group = os.getpgrp() == os.getpid()
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    os.set_inheritable(line, False)
    child_ended, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    if early := signal.sigpending().intersection(PASSED_ON):  # Ctrl-C, before there was a command to get it
        sys.exit(SIGNAL_BASE + min(early))
    if not patience_ms and now_ms() >= deadline_ms:  # the parent was paused, or this process was slow to start
        _report(line, GuardianReport.OVERDUE)
        return
    try:
        command = subprocess.Popen(  # noqa: S603  # running the user's command is the purpose
            argv,
            close_fds=False,
            process_group=0 if own_group else None,
            preexec_fn=_prepare,  # noqa: PLW1509  # this process has no threads
        )
    except OSError as error:
        _report(line, GuardianReport.FAILED, error.errno or 1)
        return
    if not own_group:
        os.setsid()  # what kills or stops the terminal's whole job must spare this process
    _report(line, GuardianReport.STARTED, command.pid)
    Guardian(line, command.pid, deadline_ms, patience_ms, kill_after_ms, own_group=own_group).serve(child_ended)


class Guardian:
    """Supervises a running command."""

    def __init__(
        self, line: int, pid: int, deadline_ms: int, patience_ms: int, kill_after_ms: int, *, own_group: bool
    ) -> None:
        self._line = line
        self._pid = pid
        self._own_group = own_group
        self._patience_ms = patience_ms
        self._kill_after_ms = kill_after_ms
        self._running = True
        self._ending = False
        self._input = line
        self._pipe: int | None = None
        """That of `LINGER`. It is the input once the parent is gone."""
        self._kill_by_ms = deadline_ms + kill_after_ms
        self._alarm_ms, self._on_alarm = deadline_ms, self._ask

    def serve(self, child_ended: int) -> None:
        """Carry out orders. The descriptor `child_ended` becomes readable with each SIGCHLD."""
        while (has_children := self._reap()) or self._signal_command(0):
            wait_s = min(max(0, self._alarm_ms - now_ms()) / 1_000, CLOCK_CHECK_S_MAX if has_children else POLL_S)
            readable, _, _ = select.select([self._input, child_ended], [], [], wait_s)
            if child_ended in readable:
                os.read(child_ended, select.PIPE_BUF)
            if self._pipe in readable:
                os.read(self._pipe, PIPE_BYTES_MAX)
            if self._line in readable:
                if not self._obey(*self._next_order()):
                    return
            elif now_ms() >= self._alarm_ms:
                self._on_alarm()

    def _next_order(self) -> tuple[Order, int]:
        with suppress(ConnectionError):
            if message := os.read(self._line, MESSAGE.size):
                order, number = MESSAGE.unpack(message)
                return Order(order), number
        if self._pipe is None:
            return Order.ABORT, 0
        self._input = self._pipe
        return Order.END, 0

    def _obey(self, order: Order, number: int) -> bool:
        """Returns whether to go on."""
        match order:
            case Order.SIGNAL:
                self._signal_command(number)
            case Order.SIGNAL_OTHERS:
                for pid in descendants():
                    with suppress(ProcessLookupError):
                        if not (self._own_group and os.getpgid(pid) == self._pid):
                            send(pid, number)
            case Order.ABORT:
                while self._signal_all(signal.SIGKILL):  # again: one may have forked meanwhile
                    time.sleep(POLL_S)
                    self._reap()
                return False
            case Order.LINGER:
                self._pipe = number
            case _ if self._ending:
                pass
            case Order.DEADLINE:
                self._alarm_ms, self._on_alarm = number, self._ask
            case Order.END:
                self._terminate()
            case Order.DISMISS:
                return False
        return True

    def _ask(self) -> None:
        _report(self._line, GuardianReport.DUE)
        self._alarm_ms, self._on_alarm = now_ms() + self._patience_ms, self._enforce

    def _enforce(self) -> None:
        _report(self._line, GuardianReport.OVERDUE)
        self._terminate()

    def _terminate(self) -> None:
        self._ending = True
        self._signal_all(signal.SIGTERM)
        self._alarm_ms, self._on_alarm = now_ms() + self._kill_after_ms, self._begin_killing
        if self._pipe is not None:
            self._alarm_ms = min(self._alarm_ms, self._kill_by_ms)

    def _begin_killing(self) -> None:
        _report(self._line, GuardianReport.KILLED)
        self._kill()

    def _kill(self) -> None:
        """Repeated, since a process may have forked meanwhile. Another user's process is waited for."""
        pause_s = POLL_S if self._signal_all(signal.SIGKILL) else CLOCK_CHECK_S_MAX
        self._alarm_ms, self._on_alarm = now_ms() + round(pause_s * 1_000), self._kill

    def _reap(self) -> bool:
        """Collect the children that have ended; returns whether any is left."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if self._running and ended[0] == self._pid:
                    self._running = False
                    _report(self._line, GuardianReport.EXITED, os.waitstatus_to_exitcode(ended[1]))
        except ChildProcessError:
            return False
        return True

    def _signal_command(self, number: int) -> bool:
        if self._own_group:
            return send(-self._pid, number)
        return self._running and send(self._pid, number)

    def _signal_all(self, number: int) -> bool:
        """Signal every process of the command once; returns whether there was any."""
        reached = [pid for pid in descendants() if send(pid, number)]
        return bool(reached) or self._signal_command(number)


def send(pid: int, number: int) -> bool:
    """Signal a process, or with a negative id a group. False: it is gone, or another user's."""
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def shell_code(returncode: int) -> int:
    """Convert Python's return code to a shell's exit code."""
    return returncode if returncode >= 0 else SIGNAL_BASE - returncode


def descendants() -> list[int]:
    """Parents come first, so that no shell goes on to its next command. Empty where there is no /proc."""
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            parent = (folder / "stat").read_bytes().rpartition(b")")[2].split()[1]
            children.setdefault(int(parent), []).append(int(folder.name))
    found: list[int] = []
    generation = [os.getpid()]
    while generation := [child for pid in generation for child in children.pop(pid, ())]:
        found += generation
    return found


def _prepare() -> None:
    """In the command's process, before it is executed."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # for when the guardian is killed, too
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED_ON)


def prctl(option: int, value: int) -> None:
    if IS_LINUX:
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def _report(line: int, report: GuardianReport, number: int = 0) -> None:
    with suppress(ConnectionError):  # the next read finds that the parent is gone
        os.write(line, MESSAGE.pack(report, number))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), sys.argv[5:])
