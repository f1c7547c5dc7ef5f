"""The guardian: a helper process that runs a user's command, and ensures that it does not outlive its deadline.

Its parent process is `lease exec`, `run` or `worker`, and talks to it over a socket. The guardian:

- starts the command, forwards signals to it, and reports signals that were sent to it directly;
- terminates all of the command's processes on request, or when the deadline passes;
- kills them as soon as the socket to the parent closes, unless the parent has sent `LINGER` or `SAFE_UNTIL`.

Invariant: unless the parent sends `DISMISS` or `ABORT`, or the socket closes, the guardian exits only after the
command's last process.

It must import only the standard library, because it runs as a script in a bare interpreter, which starts quickly.

On Linux the guardian is a subreaper, and kills all its descendants, because simpler ways would miss some processes.
PR_SET_PDEATHSIG would not kill the children of a shell. Killing a process group would miss processes that leave it, as
`timeout` does. Also, at a terminal the command has to share the group of its pipeline. On other systems the guardian
kills the command's process group, or at a terminal only the command.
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
"""The signals that are forwarded to the command. The process that supervises it starts with them blocked."""
FAULTS = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL})
"""The signals of hardware faults. They get no handler, because a real fault would then repeat forever."""
MESSAGE = struct.Struct("!Bq")
"""The format of a message on the socket: an `Order` or a `GuardianReport`, and an integer argument."""
IS_LINUX = sys.platform == "linux"
CLOCK_BOOTTIME = 7
"""Linux's id for this clock, as in `base/platforms.py`. Some builds of Python lack this constant."""
CLOCK = CLOCK_BOOTTIME if IS_LINUX else time.CLOCK_MONOTONIC
"""The clock for deadlines. All processes share it, and it keeps running while the machine is suspended."""
CLOCK_CHECK_S_MAX = 1.0
"""The longest wait before the clock is read again, because `select` does not count time spent suspended."""

NOT_EXECUTABLE = 126
NOT_FOUND = 127
SIGNAL_BASE = 128
"""If signal N kills a command, the exit code is this number plus N, as in a shell.

The exit codes 126 and 127 follow the shell's convention too.
"""

LAST_CHANCE_MS = 1_000
"""How long the processes of `run` may clean up after SIGTERM, once `run` has been killed.

Python's resource tracker needs this time. It ignores SIGTERM, and frees shared memory after its program has ended.
"""
LOCK_VARIABLE = "GARBAGETRUCK_GUARDIAN_LOCK"
"""Names a descriptor that the guardian holds until it exits. The command inherits neither it nor this variable."""

NAME = b"guardian"
POLL_S = 0.02
"""How often to poll for the end of processes that are not direct children."""
PIPE_BYTES_MAX = 1 << 20
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
IS_FROZEN = bool(getattr(sys, "frozen", False))
"""True in a bundled executable, which has no interpreter to start. There, `main` runs as a hidden CLI command."""


class Order(IntEnum):
    """The messages that the parent sends to the guardian. Each has one integer argument."""

    SIGNAL = auto()
    """Send the given signal to the command."""
    END = auto()
    """Send SIGTERM to all of the command's processes, and SIGKILL after a delay."""
    DISMISS = auto()
    """Exit without killing anything. The command has exited normally, and its background processes may keep running."""
    ABORT = auto()
    """Kill all of the command's processes, and exit.

    Unless `LINGER` or `SAFE_UNTIL` was sent earlier, closing the socket has the same effect.
    """
    SIGNAL_OTHERS = auto()
    """Send the given signal to the processes that the command left behind, except those that `SIGNAL` reaches.

    The parent sends this message after the command has exited.
    """
    LINGER = auto()
    """Tells the guardian to stop the command gracefully if the socket to the parent closes.

    The guardian then acts as for `END`. Without this message, it would kill the command immediately. SIGKILL is still
    sent no later than the deadline plus the kill delay.

    The argument is the descriptor of a pipe that the command writes to. The guardian drains that pipe once the parent
    is gone.
    """
    SAFE_UNTIL = auto()
    """Set the time, in milliseconds on `CLOCK`, until which the command's files stay even if the parent is killed.

    If the socket closes before that time, the processes get SIGTERM first. SIGKILL follows after `LAST_CHANCE_MS`, or
    at that time if it is earlier.
    """
    SIGNAL_SESSION = auto()
    """Send the given signal to the processes that are still in the command's OS session, which a daemon has left."""


class GuardianReport(IntEnum):
    """The messages that the guardian sends to its parent. Each has one integer argument."""

    STARTED = auto()
    """The command has started. The argument is its process id."""
    FAILED = auto()
    """The command could not be started. The argument is the errno."""
    EXITED = auto()
    """The command has exited. The argument is its return code, which is negative if a signal killed it."""
    OVERDUE = auto()
    """The deadline passed, so the command is being terminated or was never started."""
    KILLED = auto()
    """The command did not exit after SIGTERM, so the process that supervises it is sending SIGKILL."""
    SENT_TO_ALL = auto()
    """The guardian itself received the given signal.

    This shows that the signal was sent to every process, including the command, as Slurm and systemd do.
    """
    SENT_TO_JOB = auto()
    """This signal was sent to the shell job's process group, which the command belongs to."""
    LAST_USER = auto()
    """The user id that the command had when it exited. This is sent just before `EXITED`, on Linux only."""


def now_ms() -> int:
    return time.clock_gettime_ns(CLOCK) // 1_000_000


def build_guardian_argv(
    line: int, deadline_ms: int, kill_after_ms: int, argv: Sequence[str], *signals: Collection[int]
) -> list[str]:
    """Build the command line of a guardian: a process that runs and supervises `argv`.

    The guardian talks to its parent over the socket `line`. At the deadline it sends SIGTERM, and SIGKILL follows
    `kill_after_ms` later. `signals` is empty, or has two sets: the signals that are initially ignored in the command,
    and those that are initially blocked.

    If the guardian is started as the leader of a process group, the command gets its own group too. Otherwise the
    command joins the caller's group.
    """
    program = ("lease", "guardian", "--") if IS_FROZEN else ("-I", "-S", __file__)
    signal_sets = signals or ((), ())
    masks = [sum(1 << number for number in each) for each in signal_sets]
    return [sys.executable, *program, *map(str, (line, deadline_ms, kill_after_ms, *masks)), *argv]


def main(  # the arguments of `build_guardian_argv`
    line: int, deadline_ms: int, kill_after_ms: int, ignored: int, blocked: int, argv: list[str]
) -> None:
    """Run the command, and return when all of its processes have exited, or when the parent sends `DISMISS`."""
    own_group = os.getpgrp() == os.getpid()
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    os.set_inheritable(line, False)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    early = signal.sigpending() & (STOP_REQUESTS - _signals_in_mask(ignored | blocked))
    if early:  # a stop request arrived before the command exists, so the command is not started
        sys.exit(SIGNAL_BASE + min(early))
    if now_ms() >= deadline_ms:  # the parent was paused, or this process was slow to start
        _report_to_parent(line, GuardianReport.OVERDUE)
        return
    watched = PASSED_ON - FAULTS if _set_process_name() else FROM_THE_TERMINAL
    environment = original_environment()
    if lock := environment.pop(LOCK_VARIABLE, ""):
        os.set_inheritable(int(lock), False)
    try:
        command = subprocess.Popen(  # noqa: S603  # running the user's command is the purpose
            argv,
            env=environment,
            close_fds=False,
            process_group=0 if own_group else None,
            preexec_fn=lambda: _prepare_child(ignored, blocked),  # noqa: PLW1509  # this process has no threads
        )
    except OSError as error:
        _report_to_parent(line, GuardianReport.FAILED, error.errno or 1)
        return
    guardian = Guardian(line, command.pid, deadline_ms, kill_after_ms, own_group=own_group)
    if not own_group:
        guardian.detach_from_shell_job(watched)
    _report_to_parent(line, GuardianReport.STARTED, command.pid)
    guardian.serve(watched)


class Guardian:
    """Supervises a running command."""

    def __init__(self, line: int, pid: int, deadline_ms: int, kill_after_ms: int, *, own_group: bool) -> None:
        self._socket_fd = line
        self._pid = pid
        self._own_group = own_group
        self._sessions = {os.getsid(0), pid}
        """The OS session in which the command started, and the one that it gets if it calls `setsid` itself."""
        self._kill_after_ms = kill_after_ms
        self._running = True
        self._ending = False
        self._input = line
        self._pipe: int | None = None
        """The command's output pipe, if the parent has passed it in a `LINGER` message.

        Once the parent process is gone, this process reads the pipe instead of its socket to the parent.
        """
        self._kill_by_ms = deadline_ms + kill_after_ms
        self._safe_until_ms = 0
        self._alarm_ms = deadline_ms
        self._on_alarm = self._terminate_overdue_command
        self._job_watcher = 0

    def detach_from_shell_job(self, watched: frozenset[int]) -> None:
        """Move this process into a new OS session, so that killing or stopping the shell's job does not affect it.

        A forked child stays in the job's process group, and reports the signals that the job receives.
        """
        if watcher := os.fork():
            self._job_watcher = watcher
            os.setsid()
            return
        try:
            prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            while number := signal.sigwait(watched):
                if os.getpgid(self._pid) == os.getpgrp():
                    os.write(self._socket_fd, MESSAGE.pack(GuardianReport.SENT_TO_JOB, number))
        finally:
            os._exit(0)

    def serve(self, watched: frozenset[int]) -> None:
        """Run the main loop: execute the parent's orders, enforce the deadline, and report the `watched` signals."""
        signals, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        for number in watched:
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD, *watched})
        while (has_children := self._reap_exited_children()) or self._signal_command(0):
            until_alarm_s = max(0, self._alarm_ms - now_ms()) / 1_000
            poll_s = CLOCK_CHECK_S_MAX if has_children else POLL_S
            wait_s = min(until_alarm_s, poll_s)
            readable, _, _ = select.select([self._input, signals], [], [], wait_s)
            received = os.read(signals, select.PIPE_BUF) if signals in readable else b""
            for number in received:
                if number in watched and self._input == self._socket_fd:  # without a parent, a report causes SIGPIPE
                    _report_to_parent(self._socket_fd, GuardianReport.SENT_TO_ALL, number)
            if self._pipe in readable:
                os.read(self._pipe, PIPE_BYTES_MAX)
            if self._socket_fd in readable:
                if not self._execute_parent_order(*self._read_parent_order()):
                    return
            elif now_ms() >= self._alarm_ms:
                self._on_alarm()

    def _read_parent_order(self) -> tuple[Order, int]:
        """Read the next message from the parent process.

        A closed socket is returned as `ABORT`, or as `END` if the parent has asked for a graceful stop with `LINGER`.
        """
        with suppress(ConnectionError):
            if message := os.read(self._socket_fd, MESSAGE.size):
                order, number = MESSAGE.unpack(message)
                return Order(order), number
        if self._pipe is None:
            self._give_last_chance()
            return Order.ABORT, 0
        self._input = self._pipe
        return Order.END, 0

    def _give_last_chance(self) -> None:
        """Send SIGTERM to all processes and wait briefly for them, as far as `SAFE_UNTIL` allows that."""
        until_ms = min(now_ms() + LAST_CHANCE_MS, self._safe_until_ms)
        if self._ending or now_ms() >= until_ms:
            return
        self._signal_all(signal.SIGTERM)
        while self._reap_exited_children() and now_ms() < until_ms:
            time.sleep(POLL_S)

    def _execute_parent_order(self, order: Order, number: int) -> bool:
        """Act on one message from the parent process. Return False if this process should exit."""
        match order:
            case Order.SIGNAL:
                self._signal_command(number)
            case Order.SIGNAL_OTHERS:
                self._signal_others(number)
            case Order.SIGNAL_SESSION:
                self._signal_session(number)
            case Order.ABORT:
                self._abort()
                return False
            case Order.LINGER:
                self._pipe = number
            case Order.SAFE_UNTIL:
                self._safe_until_ms = number
            case _ if self._ending:
                pass
            case Order.END:
                self._terminate_all_processes()
            case Order.DISMISS:
                return False
        return True

    def _abort(self) -> None:
        while self._signal_all(signal.SIGKILL):  # repeat, because a process may have just forked
            time.sleep(POLL_S)
            self._reap_exited_children()

    def _terminate_overdue_command(self) -> None:
        _report_to_parent(self._socket_fd, GuardianReport.OVERDUE)
        self._terminate_all_processes()

    def _terminate_all_processes(self) -> None:
        self._ending = True
        self._signal_all(signal.SIGTERM)
        self._alarm_ms = now_ms() + self._kill_after_ms
        self._on_alarm = self._escalate_to_sigkill
        if self._pipe is not None:
            self._alarm_ms = min(self._alarm_ms, self._kill_by_ms)

    def _escalate_to_sigkill(self) -> None:
        _report_to_parent(self._socket_fd, GuardianReport.KILLED)
        self._kill_all_processes()

    def _kill_all_processes(self) -> None:
        """Send SIGKILL to all of the command's processes, and schedule a repeat in case one has just forked.

        A process of another user cannot be killed, so this process waits for it to exit.
        """
        pause_s = POLL_S if self._signal_all(signal.SIGKILL) else CLOCK_CHECK_S_MAX
        self._alarm_ms = now_ms() + round(pause_s * 1_000)
        self._on_alarm = self._kill_all_processes

    def _reap_exited_children(self) -> bool:
        """Reap the children that have exited, and report the command's exit. Return True if any child remains."""
        try:
            if IS_LINUX and self._running:
                last = os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if last:
                    _report_to_parent(self._socket_fd, GuardianReport.LAST_USER, last.si_uid)
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._job_watcher:
                    self._job_watcher = 0
                elif self._running and ended[0] == self._pid:
                    self._running = False
                    if self._job_watcher:
                        send_signal(self._job_watcher, signal.SIGKILL)
                    _report_to_parent(self._socket_fd, GuardianReport.EXITED, os.waitstatus_to_exitcode(ended[1]))
        except ChildProcessError:
            return False
        return True

    def _signal_command(self, number: int) -> bool:
        """Signal the command, or its process group if it has its own. Return True if the signal was delivered."""
        if self._own_group:
            return send_signal(-self._pid, number)
        return self._running and send_signal(self._pid, number)

    def _signal_others(self, number: int) -> None:
        for pid in list_descendants():
            with suppress(ProcessLookupError):
                if not (self._own_group and os.getpgid(pid) == self._pid):
                    send_signal(pid, number)

    def _signal_session(self, number: int) -> None:
        for pid in list_descendants():
            with suppress(ProcessLookupError):
                if os.getsid(pid) in self._sessions:
                    send_signal(pid, number)

    def _signal_all(self, number: int) -> bool:
        """Send a signal to each of the command's processes. Return True if at least one received it."""
        reached = [pid for pid in list_descendants() if send_signal(pid, number)]
        return bool(reached) or self._signal_command(number)


def send_signal(pid: int, number: int) -> bool:
    """Signal a process, or a process group if `pid` is negative.

    Return False if it is gone or belongs to another user.
    """
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def shell_exit_code(returncode: int) -> int:
    """Convert Python's return code to a shell's exit code."""
    return returncode if returncode >= 0 else SIGNAL_BASE - returncode


def list_descendants() -> list[int]:
    """Return the ids of all descendants of this process, or an empty list if there is no /proc.

    Parents come before their children, so that a shell is signalled before it can start its next command.
    """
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


def original_environment() -> dict[str, str]:
    """Return the environment with which this process was started.

    `os.environ` may differ, because Python changes LC_CTYPE when it starts in the C locale.
    """
    with suppress(OSError):
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
        return dict(each.split("=", 1) for each in entries if "=" in each)
    return dict(os.environ)


def _set_process_name() -> bool:
    """Change this process's name and command line to "guardian". Return True if that succeeded.

    Without the new name, `pkill -f garbagetruck` or `killall python` would also hit this process. It would then wrongly
    conclude that the signal was sent to every process, including the command that it supervises.
    """
    with suppress(OSError, ValueError), Path("/proc/self/mem").open("wb", buffering=0) as memory:
        stat_fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, stat_fields[45:47])  # arg_start and arg_end: where the command line is in memory
        Path("/proc/self/comm").write_bytes(NAME)
        memory.seek(start)
        return memory.write(NAME.ljust(end - start, b"\0")) > 0
    return False


def _signals_in_mask(mask: int) -> set[int]:
    return {number for number in signal.valid_signals() if mask >> number & 1}


def _prepare_child(ignored: int, blocked: int) -> None:
    """Set up the command's signal state. This runs in the child process, between fork and exec."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # the command must die even if the guardian is killed
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for number in _signals_in_mask(ignored):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, _signals_in_mask(blocked))


def prctl(option: int, value: int) -> None:
    if IS_LINUX:
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def _report_to_parent(line: int, report: GuardianReport, number: int = 0) -> None:
    with suppress(ConnectionError):  # the parent is gone, which the next read from the socket detects
        os.write(line, MESSAGE.pack(report, number))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:6]), sys.argv[6:])  # type: ignore[arg-type, call-arg]  # five numbers
