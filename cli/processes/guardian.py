"""The process between `lease exec`, `run` or `worker` and a command, which keeps that from outliving its deadline.

Duty: start the command, pass signals on, and report those that it gets without us. End all that it has started on
order, or when the deadline passes without a new one. Kill it as soon as the socket to the parent closes, unless the
order was to `LINGER`.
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
from collections.abc import Collection, Sequence
from contextlib import suppress
from enum import IntEnum, auto
from pathlib import Path

FROM_THE_TERMINAL = frozenset({signal.SIGINT, signal.SIGQUIT})
STOP_REQUESTS = FROM_THE_TERMINAL | {signal.SIGTERM, signal.SIGHUP}
JOB_CONTROL = frozenset({signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT})
PASSED_ON = frozenset(signal.valid_signals() - JOB_CONTROL - {signal.SIGKILL, signal.SIGCHLD})
"""Blocked in this process from its start."""
FAULTS = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL})
"""They get no handler, because a real fault would then repeat for ever."""
MESSAGE = struct.Struct("!Bq")
"""An `Order` or a `GuardianReport`, and its number."""
IS_LINUX = sys.platform == "linux"
CLOCK_BOOTTIME = 7
"""Linux's number, as in `base/platforms.py`. Some builds of Python lack the name."""
CLOCK = CLOCK_BOOTTIME if IS_LINUX else time.CLOCK_MONOTONIC
"""Deadlines are on this clock, which all processes share and which counts suspend."""
CLOCK_CHECK_S_MAX = 1.0
"""The timeout of `select` does not count suspend."""

NOT_EXECUTABLE = 126
NOT_FOUND = 127
SIGNAL_BASE = 128
"""Shells say 126, 127 and 128 + N, and so do we."""

NAME = b"guardian"
POLL_S = 0.02
"""How often to poll for the end of processes that are not direct children."""
PIPE_BYTES_MAX = 1 << 20
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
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
    OVERDUE = auto()
    """The deadline has passed, and no new one came within the patience. All processes are ended, or none started."""
    KILLED = auto()
    """SIGTERM was not enough."""
    SENT_TO_ALL = auto()
    """The guardian got this signal, so it was sent to every process, as by Slurm or systemd."""
    SENT_TO_JOB = auto()
    """The process group that the command shares with a shell's job got this signal."""
    LAST_USER = auto()
    """Before `EXITED`, on Linux: the id of the user as whom the command has ended."""


def now_ms() -> int:
    return time.clock_gettime_ns(CLOCK) // 1_000_000


def command_line(
    line: int, deadline_ms: int, patience_ms: int, kill_after_ms: int, argv: Sequence[str], *signals: Collection[int]
) -> list[str]:
    """Build the command line of a guardian that listens on the socket `line`.

    If it is started as the leader of a process group, the command leads one, too. Otherwise the command joins yours.
    `signals`: those that the command starts with as ignored, and those that it starts with as blocked.
    """
    program = ("lease", "guardian", "--") if IS_FROZEN else ("-I", "-S", __file__)
    masks = [sum(1 << number for number in each) for each in signals or ((), ())]
    return [sys.executable, *program, *map(str, (line, deadline_ms, patience_ms, kill_after_ms, *masks)), *argv]


def main(  # noqa: PLR0917  # the arguments of `command_line`
    line: int, deadline_ms: int, patience_ms: int, kill_after_ms: int, ignored: int, blocked: int, argv: list[str]
) -> None:
    """Run the command, and return when nothing is left of it or on `DISMISS`."""
    own_group = os.getpgrp() == os.getpid()
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    os.set_inheritable(line, False)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    if early := signal.sigpending() & STOP_REQUESTS - _signals_in(ignored | blocked):  # the command did not get it
        sys.exit(SIGNAL_BASE + min(early))
    if not patience_ms and now_ms() >= deadline_ms:  # the parent was paused, or this process was slow to start
        _report(line, GuardianReport.OVERDUE)
        return
    watched = PASSED_ON - FAULTS if _rename() else FROM_THE_TERMINAL
    try:
        command = subprocess.Popen(  # noqa: S603  # running the user's command is the purpose
            argv,
            env=first_environment(),
            close_fds=False,
            process_group=0 if own_group else None,
            preexec_fn=lambda: _prepare(ignored, blocked),  # noqa: PLW1509  # this process has no threads
        )
    except OSError as error:
        _report(line, GuardianReport.FAILED, error.errno or 1)
        return
    guardian = Guardian(line, command.pid, deadline_ms, patience_ms, kill_after_ms, own_group=own_group)
    if not own_group:
        guardian.leave_job(watched)
    _report(line, GuardianReport.STARTED, command.pid)
    guardian.serve(watched)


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
        self._alarm_ms, self._on_alarm = deadline_ms, self._be_patient
        self._job_watcher = 0

    def leave_job(self, watched: frozenset[int]) -> None:
        """What kills or stops a shell's whole job must spare this process. A child stays, to report its signals."""
        if watcher := os.fork():
            self._job_watcher = watcher
            os.setsid()
            return
        try:
            prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            while number := signal.sigwait(watched):
                if os.getpgid(self._pid) == os.getpgrp():
                    os.write(self._line, MESSAGE.pack(GuardianReport.SENT_TO_JOB, number))
        finally:
            os._exit(0)

    def serve(self, watched: frozenset[int]) -> None:
        """Carry out orders, and report the `watched` signals."""
        signals, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        for number in watched:
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD, *watched})
        while (has_children := self._reap()) or self._signal_command(0):
            wait_s = min(max(0, self._alarm_ms - now_ms()) / 1_000, CLOCK_CHECK_S_MAX if has_children else POLL_S)
            readable, _, _ = select.select([self._input, signals], [], [], wait_s)
            for number in os.read(signals, select.PIPE_BUF) if signals in readable else ():
                if number in watched and self._input == self._line:  # without a parent, a report causes SIGPIPE
                    _report(self._line, GuardianReport.SENT_TO_ALL, number)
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
                self._alarm_ms, self._on_alarm = number, self._be_patient
            case Order.END:
                self._terminate()
            case Order.DISMISS:
                return False
        return True

    def _be_patient(self) -> None:
        """The patience starts only now, because the parent may have been suspended together with this process."""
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
            if (
                IS_LINUX
                and self._running
                and (last := os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))
            ):
                _report(self._line, GuardianReport.LAST_USER, last.si_uid)
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._job_watcher:
                    self._job_watcher = 0
                elif self._running and ended[0] == self._pid:
                    self._running = False
                    if self._job_watcher:
                        send(self._job_watcher, signal.SIGKILL)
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


def first_environment() -> dict[str, str]:
    """The variables with which this process was started. In the C locale, Python itself changes LC_CTYPE."""
    with suppress(OSError):
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
        return dict(each.split("=", 1) for each in entries if "=" in each)
    return dict(os.environ)


def _rename() -> bool:
    """Otherwise `pkill -f garbagetruck` or `killall python` would look like a signal to every process."""
    with suppress(OSError, ValueError), Path("/proc/self/mem").open("wb", buffering=0) as memory:
        start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])  # of argv
        Path("/proc/self/comm").write_bytes(NAME)
        memory.seek(start)
        return memory.write(NAME.ljust(end - start, b"\0")) > 0
    return False


def _signals_in(mask: int) -> set[int]:
    return {number for number in signal.valid_signals() if mask >> number & 1}


def _prepare(ignored: int, blocked: int) -> None:
    """In the command's process, before it is executed."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # for when the guardian is killed, too
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for number in _signals_in(ignored):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, _signals_in(blocked))


def prctl(option: int, value: int) -> None:
    if IS_LINUX:
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def _report(line: int, report: GuardianReport, number: int = 0) -> None:
    with suppress(ConnectionError):  # the next read finds that the parent is gone
        os.write(line, MESSAGE.pack(report, number))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:7]), sys.argv[7:])  # type: ignore[arg-type, call-arg]  # six numbers
