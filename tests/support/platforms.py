"""Runs Python as if on macOS or Windows, by removing the names that those lack. Children inherit that.

`sys.platform` stays as it is: compiled libraries, and the standard library, would look for parts that are not here.
Only `base/platforms.py` sees another one.
"""

import os
from pathlib import Path

from tests.architecture.checkout import ROOT

PLATFORMS = ("macos", "windows")
NOT_ON_MACOS = {
    "os": "O_PATH O_TMPFILE O_NOATIME O_DIRECT fdatasync posix_fallocate posix_fadvise RWF_DSYNC memfd_create eventfd"
    " getxattr setxattr listxattr removexattr pidfd_open sched_getaffinity sched_setaffinity pipe2 splice",
    "select": "epoll",
    "selectors": "EpollSelector",
    "signal": "pidfd_send_signal sigtimedwait",
    "socket": "SO_PEERCRED TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
NOT_ON_WINDOWS = {
    "os": "O_DIRECTORY O_NOFOLLOW O_CLOEXEC O_NONBLOCK O_SYNC fork register_at_fork getuid geteuid getgid getegid"
    " getgroups chown fchown fchmod pread pwrite pwritev statvfs sysconf killpg setsid getpgrp getpgid uname mkfifo"
    " getloadavg nice wait4 set_blocking",
    "select": "poll",
    "selectors": "PollSelector",
    "signal": "SIGKILL SIGHUP SIGQUIT SIGCHLD SIGUSR1 SIGUSR2 SIGPIPE SIGALRM SIGSTOP SIGCONT SIGWINCH alarm setitimer"
    " pthread_sigmask pthread_kill",
    "socket": "AF_UNIX SO_REUSEPORT MSG_DONTWAIT",
    "time": "clock_gettime clock_gettime_ns CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW CLOCK_REALTIME",
}
MODULES_NOT_ON_WINDOWS = "fcntl grp pty pwd resource termios tty uvloop"

SITE = """
import asyncio, importlib, os, selectors, shutil, socket, subprocess, sys
import psutil  # it has other code for each system

selectors.DefaultSelector = selectors.SelectSelector
for table in {tables!r}:
    for module, names in table.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)
if hasattr(os, "process_cpu_count"):  # it was defined for a system with `sched_getaffinity`
    os.process_cpu_count = os.cpu_count

real_platform = sys.platform
sys.platform = "win32" if {is_windows} else "darwin"
import garbagetruck.base.platforms
sys.platform = real_platform

def audit(event, arguments):
    if event in ("open", "os.scandir", "os.listdir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])
    if {is_windows} and event == "open" and str(arguments[0]).startswith("/dev/fd"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])

sys.addaudithook(audit)

if {is_windows}:
    sys.modules.update(dict.fromkeys({modules!r}.split()))
    garbagetruck.base.platforms.fcntl = garbagetruck.base.platforms.resource = None
    del asyncio.SelectorEventLoop.add_signal_handler
    os.supports_dir_fd.clear()
    importlib.reload(shutil)  # it chooses its `rmtree` by that

    def only_for_pytest(name):  # it goes by `sys.platform`
        if name == "getuid" and sys._getframe(1).f_globals["__name__"].startswith("_pytest"):
            return sys.modules["posix"].getuid
        raise AttributeError(f"module 'os' has no attribute {{name!r}}")

    os.__getattr__ = only_for_pytest
    start = subprocess.Popen.__init__

    def start_without_descriptors(self, *arguments, pass_fds=(), preexec_fn=None, **options):
        assert not pass_fds and not preexec_fn, "not supported on Windows"
        start(self, *arguments, **options)

    subprocess.Popen.__init__ = start_without_descriptors
    # The standard library's own code for POSIX still runs here, and needs these.
    shutil.disk_usage = lambda path: shutil._ntuple_diskusage(2**40, 0, 2**40)
    subprocess.Popen.kill = lambda self: self.send_signal(9)
    socket.socketpair = lambda: tuple(socket.socket(fileno=each.detach()) for each in socket._socket.socketpair())
"""


def as_on(platform: str, folder: Path) -> dict[str, str]:
    """The environment for a child process. `folder` gets a `sitecustomize.py`."""
    is_windows = platform == "windows"
    tables = [NOT_ON_MACOS, NOT_ON_WINDOWS] if is_windows else [NOT_ON_MACOS]
    site = folder / f"site-{platform}"
    site.mkdir(exist_ok=True)
    text = SITE.format(tables=tables, is_windows=is_windows, modules=MODULES_NOT_ON_WINDOWS)
    (site / "sitecustomize.py").write_text(text)
    variables = {name: value for name, value in os.environ.items() if name != "TEST_DATABASE_URL"}
    return variables | {"USERNAME": "developer", "PYTHONPATH": os.pathsep.join([str(site), str(ROOT)])}
