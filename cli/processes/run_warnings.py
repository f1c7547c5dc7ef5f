"""Warns when a command under `garbagetruck run` may fail because its TMPDIR differs from /tmp, or ignores TMPDIR.

There are three causes: other users cannot write to the folder, its path can be too long for a Unix socket, and Java
does not read the variable.

A warning is printed at most once, and only if there is evidence that it applies. The command line is checked before the
start, and the processes while they run. Nothing here changes the folder. The methods block.
"""

import os
import pwd
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from garbagetruck.base.commands import PROGRAM, format_inline, shell_quote
from garbagetruck.base.files import path_is_link
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.command_lines import find_programs

SOCKET_BYTES_MAX = 107
# How many bytes each program appends to TMPDIR for the path of a socket.
CHROMIUM_BYTES = 45
SSH_BYTES = 58
PYTEST_BYTES = 52
"""The bytes that pytest's `tmp_path` appends to TMPDIR, not counting the user's name."""
NAME_BYTES = len("/server.sock")
"""The typical length of the name that a test gives its socket."""
TAKE_A_USER = frozenset({"su", "runuser", "gosu", "su-exec"})
TAKE_A_USER_FLAG = frozenset({"setpriv", "gunicorn", "uwsgi", "celery"})
USER_FLAGS = frozenset({"-u", "--user", "--uid", "--reuid"})
NEED_NO_WARNING = frozenset({"chown", "chmod", "setfacl", "-", "-l", "--login", "--reset-env"})
"""Words in a command line that suppress the warning that another user cannot write to TMPDIR.

They show that the command changes the folder's permissions, or that the other user does not inherit TMPDIR.
"""
JAVA_OPTION = "-Djava.io.tmpdir"
JAVA_VARIABLES = ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")
JAVA_REMEDY = (
    r"""sh -c 'export JAVA_TOOL_OPTIONS="$JAVA_TOOL_OPTIONS -Djava.io.tmpdir=\"$TMPDIR\""; exec "$@"' - COMMAND"""
)
"""A wrapper command that passes TMPDIR to any `java` within COMMAND.

It needs a shell, because the value of TMPDIR is known only inside `garbagetruck run`.
"""


@dataclass
class Warnings:
    """The checks for one temporary folder, and a record of which warnings were already printed."""

    folder: Path
    has_warned_about_sockets: bool = False
    has_warned_about_user: bool = False

    def check_before_start(self, argv: Sequence[str], variables: Mapping[str, str]) -> None:
        """Print the warnings that follow from the command line and the environment."""
        line = " ".join(argv)
        words = re.split(r"[\s=:;]+", line)
        if any(Path(each).name == "pytest" for each in words) and "--basetemp" not in words:
            self._check_socket_path_length(
                PYTEST_BYTES + len(_user_name(os.geteuid())) + NAME_BYTES, "pytest's tmp_path"
            )
        if re.search(r"TMPDIR\S*%C", line):
            self._check_socket_path_length(SSH_BYTES, "ssh's ControlPath")
        self._check_socket_path_length(CHROMIUM_BYTES, "it")
        self._check_user_can_write(next(_find_users_switched_to(words), 0))
        _warn_if_java_ignores_tmpdir(argv, variables)

    def check_running_processes(self) -> None:
        """Warn if one of the command's processes runs as another user, who cannot write to the folder."""
        for pid in guardian.list_descendants():
            with suppress(OSError):  # the process has just exited
                uid = int(Path(f"/proc/{pid}/status").read_bytes().partition(b"\nUid:")[2].split()[1])
                if uid and not self._process_lacks_tmpdir(pid):
                    self._check_user_can_write(uid)

    def check_after_failure(self, uid: int) -> None:
        """Print warnings that may explain why the command failed.

        `uid` is the user as which the command was running when it exited.
        """
        self._check_user_can_write(uid)
        with suppress(OSError):
            tests = [*self.folder.glob("pytest-of-*/*/*"), *self.folder.glob("pytest-of-*/*/popen-*/*")]
            longest = max((len(bytes(each)) for each in tests if not path_is_link(each)), default=0)
            self._check_socket_path_length(longest - len(bytes(self.folder)) + NAME_BYTES, "pytest's tmp_path")

    def _check_socket_path_length(self, added_bytes: int, where: str) -> None:
        """Warn if TMPDIR plus `added_bytes` is too long for the path of a Unix socket."""
        bytes_max = SOCKET_BYTES_MAX - added_bytes
        dir_bytes_max = bytes_max - len(f"/{self.folder.name}")
        if len(bytes(self.folder)) > bytes_max and not self.has_warned_about_sockets:
            self.has_warned_about_sockets = True
            print_note(
                f"Warning: TMPDIR is over {bytes_max} bytes, too long for sockets in {where}; use a shorter --dir, "
                f"of at most {dir_bytes_max} bytes, such as the root of `garbagetruck worker host --root DIR`"
            )

    def _check_user_can_write(self, uid: int) -> None:
        if os.geteuid() or not uid or self.has_warned_about_user:  # only a command started by root can switch users
            return
        name = _user_name(uid)
        remedies = []
        with suppress(OSError):  # the command may have removed the folder
            found = self.folder.stat()
            if found.st_uid != uid and not found.st_mode & 0o022:
                script = f'chown {shell_quote(name)} "$TMPDIR" && exec "$@"'
                remedies.append(f"use {format_inline(PROGRAM, 'run', '--', 'sh', '-c', script, '-', 'COMMAND')}")
            if closed := next((each for each in reversed(self.folder.parents) if not _can_user_enter(uid, each)), None):
                remedies.append(f"use another --dir, because that user cannot enter {closed}")
        if remedies:
            self.has_warned_about_user = True
            print_note(f"Warning: user {name} cannot write to TMPDIR; if it needs to, {', and '.join(remedies)}")

    def _process_lacks_tmpdir(self, pid: int) -> bool:
        """Return True if the process did not inherit TMPDIR, as happens under sudo.

        The environment is read from /proc, where it is overwritten if a server sets its process title. So if PATH is
        missing too, the environment is assumed to be overwritten, and the result is False.
        """
        with suppress(PermissionError):  # in a container, even root may be unable to read this file
            variables = Path(f"/proc/{pid}/environ").read_bytes()
            return b"PATH=" in variables and bytes(self.folder) not in variables
        return False


def _warn_if_java_ignores_tmpdir(argv: Sequence[str], variables: Mapping[str, str]) -> None:
    options = [*argv, *(variables.get(name, "") for name in JAVA_VARIABLES)]
    has_option = any(JAVA_OPTION in each for each in options)
    if not has_option and "java" in find_programs(argv):
        remedy = f"to change that, start your command with `garbagetruck run -- {JAVA_REMEDY}`"
        print_note(f"Warning: Java ignores TMPDIR, so its temporary files stay in /tmp; {remedy}")


def _find_users_switched_to(words: Sequence[str]) -> Iterator[int]:
    """Yield the id of each user that the command line switches to, through a program such as `su`."""
    seen: set[str] = set()
    for before, word in pairwise(words):
        seen.add(before.rpartition("/")[2])
        if seen & NEED_NO_WARNING:
            return
        if seen & TAKE_A_USER or (seen & TAKE_A_USER_FLAG and before in USER_FLAGS):
            with suppress(KeyError, ValueError):
                yield int(word) if word.isdecimal() and before in USER_FLAGS else pwd.getpwnam(word).pw_uid


def _user_name(uid: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


def _can_user_enter(uid: int, folder: Path) -> bool:
    found = folder.stat()
    groups = []
    with suppress(KeyError):
        groups = os.getgrouplist(_user_name(uid), pwd.getpwuid(uid).pw_gid)
    execute_bit = 0o010 if found.st_gid in groups else 0o001
    return found.st_uid == uid or bool(found.st_mode & execute_bit)
