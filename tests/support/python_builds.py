"""Runs Python as if it had been built against an old C library, or ran on an old kernel. Children inherit that."""

OPTIONAL_NAMES = {
    "os": [
        "O_PATH|O_TMPFILE|SEEK_DATA|SEEK_HOLE",
        "RWF_.*|preadv|pwritev|copy_file_range|splice",
        "MFD_.*|memfd_create|EFD_.*|eventfd.*|TFD_.*|timerfd_.*",
        "P_PIDFD|pidfd_open|CLONE_.*|setns|unshare",
        "GRND_.*|getrandom",
        "SCHED_.*|sched_.etscheduler|sched_.*param",
    ],
    "fcntl": ["F_OFD_.*|F_.*SEAL.*|F_.ETPIPE_SZ|FICLONE.*"],
    "socket": ["TCP_(FASTOPEN|NOTSENT_LOWAT|USER_TIMEOUT)|IP_BIND_ADDRESS_NO_PORT|IPPROTO_MPTCP|SO_INCOMING_CPU"],
    "signal": ["pidfd_send_signal"],
    "select": ["EPOLLEXCLUSIVE"],
    "resource": ["RLIMIT_RTTIME|prlimit"],
    "time": ["CLOCK_BOOTTIME|CLOCK_TAI"],
}
"""Patterns of the names that a Python on Linux has only if the C library of its build had them."""

OPTIONAL_MODULES = ["_bz2", "_curses", "_dbm", "_lzma", "_sqlite3", "_tkinter", "_uuid", "readline"]
"""A build leaves these out if their libraries are not installed, as often happens with pyenv."""

WITHOUT_NAMES = f"""
import re
for name, patterns in {OPTIONAL_NAMES}.items():
    module = __import__(name)
    for each in filter(re.compile("|".join(patterns)).fullmatch, dir(module)):
        delattr(module, each)
"""

WITHOUT_MODULES = f"""
import sys
sys.modules.update(dict.fromkeys({OPTIONAL_MODULES}))
"""

WITHOUT_OFD_LOCKS = """
import errno, fcntl

def old_fcntl(descriptor, command, *arguments, real=fcntl.fcntl):
    if command in (36, 37, 38):
        raise OSError(errno.EINVAL, "Invalid argument")
    return real(descriptor, command, *arguments)

fcntl.fcntl = old_fcntl
"""

_LEAVE_PROOF = """
import os
open(f"{os.path.dirname(__file__)}/{os.getpid()}.customized", "w").close()
"""


def customize(monkeypatch, folder, *sources):
    """Have every new Python process run these sources first."""
    (folder / "sitecustomize.py").write_text("".join([*sources, _LEAVE_PROOF]))
    monkeypatch.setenv("PYTHONPATH", str(folder))


def is_customized(folder, pid):
    return (folder / f"{pid}.customized").exists()
