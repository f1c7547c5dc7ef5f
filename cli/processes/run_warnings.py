"""Says where the TMPDIR of `garbagetruck run` does not serve as /tmp does, or is ignored.

The folder is private, its path is longer, and Java does not read the variable.

Each warning needs a sign that it concerns this command, and comes at most once. The command line is read beforehand.
What that does not show is said once it is seen. Nothing here changes the folder. The methods block.
"""

import os
import pwd
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from garbagetruck.cli.output.render import note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.command_lines import programs_in

SOCKET_BYTES_MAX = 107
CHROMIUM_BYTES, SSH_BYTES, PYTEST_BYTES, NAME_BYTES = 45, 58, 52, len("/server.sock")
"""What programs add to TMPDIR for a socket. pytest also adds the user's name, and a test the name of its socket."""
TAKE_A_USER = frozenset({"su", "runuser", "gosu", "su-exec"})
TAKE_A_USER_FLAG = frozenset({"setpriv", "gunicorn", "uwsgi", "celery"})
USER_FLAGS = frozenset({"-u", "--user", "--uid", "--reuid"})
NEED_NO_WARNING = frozenset({"chown", "chmod", "setfacl", "-", "-l", "--login", "--reset-env"})
"""The command opens the folder by itself, or the other user does not get the variable."""
JAVA_OPTION = "-Djava.io.tmpdir"
JAVA_VARIABLES = ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")
JAVA_REMEDY = (
    r"""sh -c 'export JAVA_TOOL_OPTIONS="$JAVA_TOOL_OPTIONS -Djava.io.tmpdir=\"$TMPDIR\""; exec "$@"' - COMMAND"""
)
"""A wrapper that gives TMPDIR to Java, wherever `java` stands in COMMAND. Only a shell within `run` knows TMPDIR."""


@dataclass
class Warnings:
    folder: Path
    of_sockets: bool = False
    of_user: bool = False

    def before_start(self, argv: Sequence[str], variables: Mapping[str, str]) -> None:
        line = " ".join(argv)
        words = re.split(r"[\s=:;]+", line)
        if any(Path(each).name == "pytest" for each in words) and "--basetemp" not in words:
            self._check_room(PYTEST_BYTES + len(_name_of(os.geteuid())) + NAME_BYTES, "pytest's tmp_path")
        if re.search(r"TMPDIR\S*%C", line):
            self._check_room(SSH_BYTES, "ssh's ControlPath")
        self._check_room(CHROMIUM_BYTES, "it")
        self._check_user(next(_users_named(words), 0))
        _check_java(argv, variables)

    def while_running(self) -> None:
        for pid in guardian.descendants():
            with suppress(OSError):  # it has just ended
                uid = int(Path(f"/proc/{pid}/status").read_bytes().partition(b"\nUid:")[2].split()[1])
                if uid and not self._has_dropped_tmpdir(pid):
                    self._check_user(uid)

    def after_failure(self, uid: int) -> None:
        """`uid`: the user as whom the command has ended."""
        self._check_user(uid)
        with suppress(OSError):
            tests = [*self.folder.glob("pytest-of-*/*/*"), *self.folder.glob("pytest-of-*/*/popen-*/*")]
            longest = max((len(bytes(each)) for each in tests if not each.is_symlink()), default=0)
            self._check_room(longest - len(bytes(self.folder)) + NAME_BYTES, "pytest's tmp_path")

    def _check_room(self, added_bytes: int, where: str) -> None:
        bytes_max = SOCKET_BYTES_MAX - added_bytes
        dir_bytes_max = bytes_max - len(f"/{self.folder.name}")
        if len(bytes(self.folder)) > bytes_max and not self.of_sockets:
            self.of_sockets = True
            note(
                f"Warning: TMPDIR has over {bytes_max} bytes, too many for sockets in {where}; use a shorter --dir, "
                f"of at most {dir_bytes_max} bytes, such as the root of `garbagetruck worker host --root DIR`"
            )

    def _check_user(self, uid: int) -> None:
        if os.geteuid() or not uid or self.of_user:  # only root's commands can become somebody else
            return
        name = _name_of(uid)
        remedies = []
        with suppress(OSError):  # the command may have removed the folder
            if (found := self.folder.stat()).st_uid != uid and not found.st_mode & 0o022:
                remedies.append(f"""use `garbagetruck run -- sh -c 'chown {name} "$TMPDIR" && exec "$@"' - COMMAND`""")
            if closed := next((each for each in reversed(self.folder.parents) if not _may_enter(uid, each)), None):
                remedies.append(f"use another --dir, because that user cannot enter {closed}")
        if remedies:
            self.of_user = True
            note(f"Warning: user {name} cannot write to TMPDIR; if it needs to, {', and '.join(remedies)}")

    def _has_dropped_tmpdir(self, pid: int) -> bool:
        """As under sudo. A server that sets its title wipes what /proc shows, and with it PATH."""
        with suppress(PermissionError):  # in a container, even root may not read it
            variables = Path(f"/proc/{pid}/environ").read_bytes()
            return b"PATH=" in variables and bytes(self.folder) not in variables
        return False


def _check_java(argv: Sequence[str], variables: Mapping[str, str]) -> None:
    options = [*argv, *(variables.get(name, "") for name in JAVA_VARIABLES)]
    has_option = any(JAVA_OPTION in each for each in options)
    if not has_option and "java" in programs_in(argv):
        remedy = f"to change that, start your command with `garbagetruck run -- {JAVA_REMEDY}`"
        note(f"Warning: Java ignores TMPDIR, so its temporary files stay in /tmp; {remedy}")


def _users_named(words: Sequence[str]) -> Iterator[int]:
    """The users that a known program in the command line is told to become."""
    seen: set[str] = set()
    for before, word in pairwise(words):
        seen.add(before.rpartition("/")[2])
        if seen & NEED_NO_WARNING:
            return
        if seen & TAKE_A_USER or (seen & TAKE_A_USER_FLAG and before in USER_FLAGS):
            with suppress(KeyError, ValueError):
                yield int(word) if word.isdecimal() and before in USER_FLAGS else pwd.getpwnam(word).pw_uid


def _name_of(uid: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


def _may_enter(uid: int, folder: Path) -> bool:
    found = folder.stat()
    groups = []
    with suppress(KeyError):
        groups = os.getgrouplist(_name_of(uid), pwd.getpwuid(uid).pw_gid)
    return found.st_uid == uid or bool(found.st_mode & (0o010 if found.st_gid in groups else 0o001))
