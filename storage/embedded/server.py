"""Finds PostgreSQL's programs, and creates, starts, stops or takes over one server in a folder.

::

    FOLDER/
      data/          the server's files; under root they belong to another account
      password       of the only database user; only we can read it
      port           where the server listens, also after a restart
      server.log

Invariants: the server listens only on 127.0.0.1, and requires the password. Its data folder is created atomically. It
outlives this process unless `stop` is called.

Threads: any one. All calls block, and creating a server takes seconds.
"""

import os
import pwd
import re
import secrets
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from garbagetruck.base.files import PRIVATE, create_file


class EmbeddedPostgresError(Exception):
    """The base of this module's errors. The message says what to do."""


class PostgresNotFound(EmbeddedPostgresError):
    """No server is installed that could be used."""


class PostgresNotStarted(EmbeddedPostgresError):
    """The server could not be created or started."""


# -- The server's account ----------------------------------------------------------------------------------------------

ACCOUNTS_FOR_ROOT = ("postgres", "nobody")

_BECOME = """
import os, sys
user, group, *command = sys.argv[1:]
os.setgroups([])
os.setgid(int(group))
os.setuid(int(user))
os.execv(command[0], command)
"""


@dataclass(frozen=True, slots=True)
class Account:
    """The account that the server runs as. `user` and `group` are None for the current one."""

    name: str
    user: int | None = None
    group: int | None = None

    def give(self, path: Path) -> None:
        """Make this account the owner of `path`. Raises OSError."""
        if self.user is not None and self.group is not None:
            os.chown(path, self.user, self.group)

    def can_enter(self, folder: Path) -> bool:
        """Whether the modes of `folder` and of its parents let this account enter.

        No child process is used to try it: while threads call into gRPC, a child that changes its user may crash.
        """
        if self.user is None:
            return True
        try:
            named, meant = folder.absolute(), folder.resolve()  # links on the way have to be reached, too
            return all(self._may_pass(each.stat()) for each in {named, *named.parents, meant, *meant.parents})
        except OSError:
            return False

    def _may_pass(self, status: os.stat_result) -> bool:
        if status.st_uid == self.user:
            return bool(status.st_mode & stat.S_IXUSR)
        return bool(status.st_mode & (stat.S_IXGRP if status.st_gid == self.group else stat.S_IXOTH))

    def require(self, folder: Path) -> None:
        """Raises PostgresNotStarted unless the account can get into `folder`."""
        if not self.can_enter(folder):
            raise PostgresNotStarted(
                f"PostgreSQL does not run as root, and {self.name}, as whom it would, cannot enter {folder}: "
                "use a folder below one that everybody may pass through, or do not run this as root"
            )

    def command(self, *command: str | Path) -> list[str | Path]:
        """Wrap `command` so that it runs as this account, and keeps the process id that it is started with.

        The `user` argument of `subprocess` would fork, and fork handlers such as gRPC's may crash the child.
        """
        if self.user is None:
            return list(command)
        return [sys.executable, "-I", "-S", "-c", _BECOME, str(self.user), str(self.group), *command]


def account_for_server() -> Account:
    """The current account, or another one for root, which PostgreSQL refuses. Raises PostgresNotStarted."""
    if os.geteuid() != 0:
        return Account("this user")
    for name in ACCOUNTS_FOR_ROOT:
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            continue
        return Account(name, entry.pw_uid, entry.pw_gid)
    raise PostgresNotStarted("PostgreSQL does not run as root, and this machine has no account `postgres` or `nobody`")


# -- Finding the programs ----------------------------------------------------------------------------------------------

VERSION_MIN = 13
ANSWER_TIMEOUT_S = 20

_SYSTEM_FOLDERS = (
    "usr/lib/postgresql/*/bin",
    "usr/pgsql-*/bin",
    "usr/local/pgsql/bin",
    "opt/homebrew/opt/postgresql*/bin",
)
_PROGRAM_VERSION = re.compile(r"\(PostgreSQL\) (\d+)")


@dataclass(frozen=True, slots=True)
class Binaries:
    """A folder with the programs of one version."""

    folder: Path
    version: int
    """The major version."""

    @property
    def initdb(self) -> Path:
        return self.folder / "initdb"

    @property
    def postgres(self) -> Path:
        return self.folder / "postgres"


def find_binaries(named: Path | None = None, *, version: int | None = None) -> Binaries:
    """Find `initdb` and `postgres` of one version. Blocks briefly.

    Without `named` it searches PATH, the system's folders (newest first), and this Python's environment, where
    conda-forge installs them. It prefers programs of `version` that the server's account can reach.

    Raises PostgresNotFound, and PostgresNotStarted if there is no account for the server.
    """
    folders = [named] if named is not None else [*_on_path(), *system_folders(), *beside_python()]
    account = account_for_server()
    others = []
    for folder in folders:
        if (found := _in(folder)) is not None:
            if version in {None, found.version} and account.can_enter(folder):
                return found
            others.append(found)
    if others:
        return others[0]  # `start` will report what is wrong with it
    if named is not None:
        raise PostgresNotFound(
            f"there is no PostgreSQL {VERSION_MIN} or newer in {named}: initdb and postgres are needed"
        )
    raise PostgresNotFound(
        f"no PostgreSQL {VERSION_MIN} or newer was found: install the package `postgresql` of your system, or of"
        " conda-forge"
    )


def _on_path() -> Iterator[Path]:
    if (found := shutil.which("postgres")) is not None:
        yield Path(found).resolve().parent


def system_folders() -> Iterator[Path]:
    for pattern in _SYSTEM_FOLDERS:
        yield from sorted(Path("/").glob(pattern), key=_numbers, reverse=True)


def _numbers(path: Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", str(path))]


def beside_python() -> Iterator[Path]:
    """Yield the folder of the programs in this Python's environment, if it has them."""
    program = Path(sysconfig.get_path("scripts")) / "postgres"
    if program.exists():
        yield program.resolve().parent


def _in(folder: Path) -> Binaries | None:
    if not all((folder / name).is_file() for name in ("initdb", "postgres")):
        return None
    try:
        said = subprocess.run(  # noqa: S603  # the very program that was found
            [folder / "postgres", "--version"], capture_output=True, text=True, timeout=ANSWER_TIMEOUT_S, check=True
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    match = _PROGRAM_VERSION.search(said)
    version = int(match.group(1)) if match is not None else 0
    return Binaries(folder, version) if version >= VERSION_MIN else None


# -- Server ------------------------------------------------------------------------------------------------------------

USER = "garbagetruck"
DATABASE = "postgres"
HOST = "127.0.0.1"
PORTS = range(16_000, 18_000)
"""Below the ports of outgoing connections, one of which could take the server's port during a restart."""
PORT_TRIES_MAX = 5
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 15.0
INITDB_TIMEOUT_S = 120.0
POLL_S = 0.02
"""How often `postmaster.pid` is polled."""
LOG_TAIL_BYTES = 2_000

_DATA = "data"
_VERSION = "PG_VERSION"
_STATUS_LINE = 7
_OPTIONS = {"shared_buffers": "32MB", "max_connections": "50", "jit": "off", "unix_socket_directories": ""}
_NOT_DURABLE = {"fsync": "off", "full_page_writes": "off"}


def version_of(folder: Path) -> int | None:
    """The major version of PostgreSQL that made the server in `folder`; None where none was made. Raises OSError."""
    try:
        return int((folder / _DATA / _VERSION).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None


class EmbeddedPostgres:
    """One server. With `durable=False` its data survives a crash of the server, but not of the machine.

    `options` are settings of postgresql.conf.
    """

    def __init__(
        self, folder: Path, binaries: Binaries, *, durable: bool = True, options: Mapping[str, str] | None = None
    ) -> None:
        self._folder = folder.absolute()
        self._binaries = binaries
        self._durable = durable
        self._options = dict(options or {})
        self._process: subprocess.Popen[bytes] | None = None
        self._port = 0

    @property
    def port(self) -> int:
        assert self._port, "it was not started"
        return self._port

    @property
    def dsn(self) -> str:
        """Without the password, which is in `password_file`."""
        return f"postgresql://{USER}@{HOST}:{self.port}/{DATABASE}?sslmode=disable"

    @property
    def password_file(self) -> Path:
        return self._folder / "password"

    @property
    def log_file(self) -> Path:
        return self._folder / "server.log"

    @property
    def pid(self) -> int | None:
        """The pid of the server that runs in this folder, even if another process started it; None without one."""
        if self._process is not None:
            self._process.poll()  # reap the child, or it would still look alive
        pid = self._noted_pid()
        return pid if pid is not None and self._is_ours(pid) else None

    def start(self) -> None:
        """Start the server, and wait until it accepts connections. Raises PostgresNotStarted."""
        account = account_for_server()
        try:
            self._prepare(account)
            if self.pid is not None:
                self._port = int((self._folder / "port").read_text())
                self._wait_until_ready()
                return
            self._start(account)
        except (OSError, subprocess.SubprocessError) as error:
            raise PostgresNotStarted(f"PostgreSQL in {self._folder}: {error}") from error

    def stop(self) -> None:
        """Stop the server and wait for its exit. Connections are cut; nothing committed is lost. Idempotent."""
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGKILL):
            pid = self._running
            if pid is None:
                break
            os.kill(pid, number)
            if self._has_ended(pid):
                break
        if self._process is not None:
            self._process.wait(STOP_TIMEOUT_S)
            self._process = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # --- making it --------------------------------------------------------------------------------------------------

    @property
    def _data(self) -> Path:
        return self._folder / _DATA

    def _prepare(self, account: Account) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        if account.user is not None:
            self._folder.chmod(0o711)  # the account passes through, and sees nothing
        account.require(self._folder)
        account.require(self._binaries.folder)
        made_by = version_of(self._folder)
        if made_by is None:
            self._make(account)
        elif made_by != self._binaries.version:
            raise PostgresNotStarted(
                f"{self._folder} was made by PostgreSQL {made_by}, and {self._binaries.folder} is"
                f" {self._binaries.version}: use the programs of version {made_by}, or another folder"
            )

    def _make(self, account: Account) -> None:
        begun = self._folder / "data.begun"
        initial_password = self._folder / "password.begun"
        shutil.rmtree(begun, ignore_errors=True)
        initial_password.unlink(missing_ok=True)
        begun.mkdir(mode=0o700)
        account.give(begun)
        password = secrets.token_urlsafe(24)
        create_file(initial_password, password, mode=PRIVATE)
        account.give(initial_password)
        command = account.command(
            self._binaries.initdb, "--pgdata", begun, "--username", USER, "--pwfile", initial_password
        )
        command += ["--auth", "scram-sha-256", "--encoding", "UTF8", "--locale", "C"]
        command += [] if self._durable else ["--no-sync"]
        made = subprocess.run(  # noqa: S603  # the program that was found, with our own arguments
            command,
            **_process_options(),
            capture_output=True,
            text=True,
            errors="replace",
            timeout=INITDB_TIMEOUT_S,
            check=False,
        )
        initial_password.unlink()
        if made.returncode != 0:
            raise PostgresNotStarted(f"{self._binaries.initdb}: {made.stderr.strip()[-LOG_TAIL_BYTES:]}")
        self.password_file.unlink(missing_ok=True)
        create_file(self.password_file, password, mode=PRIVATE)
        begun.rename(self._data)

    # --- running it -------------------------------------------------------------------------------------------------

    def _start(self, account: Account) -> None:
        if (noted := self._noted_pid()) is not None and self._is_ours(noted) is False:
            (self._data / "postmaster.pid").unlink()  # the server would take that process for its predecessor
        remembered = self._folder / "port"
        port = int(remembered.read_text()) if remembered.exists() else secrets.choice(PORTS)
        for _ in range(PORT_TRIES_MAX):
            # Record the port first, so that a server that outlives this process can be found.
            remembered.write_text(str(port))
            self._port = port
            self._launch(account, port)
            if self._wait_until_ready():
                return
            if "could not bind" not in self._log_tail():
                break
            port = secrets.choice(PORTS)
        raise PostgresNotStarted(f"PostgreSQL in {self._folder} did not start: {self._log_tail()}")

    def _launch(self, account: Account, port: int) -> None:
        options = {"listen_addresses": HOST, "port": str(port)} | _OPTIONS
        options |= {} if self._durable else _NOT_DURABLE
        command = account.command(self._binaries.postgres, "-D", self._data)
        for name, value in (options | self._options).items():
            command += ["-c", f"{name}={value}"]
        with self.log_file.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: S603  # the program that was found, with our own arguments
                command, **_process_options(), stdout=log, stderr=log, start_new_session=True
            )

    def _wait_until_ready(self) -> bool:
        """False when it ended instead. Raises PostgresNotStarted."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            lines = self._pid_lines()
            ours = self._process is None or lines[:1] == [str(self._process.pid)]
            if ours and len(lines) > _STATUS_LINE and lines[_STATUS_LINE].strip() == "ready":
                return True
            if self._process is not None and self._process.poll() is not None:
                self._process = None
                return False
            time.sleep(POLL_S)
        raise PostgresNotStarted(f"PostgreSQL in {self._folder} was not ready in {START_TIMEOUT_S:.0f} s")

    @property
    def _running(self) -> int | None:
        """Like `pid`, but includes a server that was just launched and has not written `postmaster.pid` yet."""
        launched = self._process
        return self.pid or (None if launched is None or launched.poll() is not None else launched.pid)

    def _has_ended(self, pid: int) -> bool:
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if self._running != pid:
                return True
            time.sleep(POLL_S)
        return False

    def _noted_pid(self) -> int | None:
        """The pid in `postmaster.pid`. After a power cut it may belong to any other process."""
        try:
            return int(self._pid_lines()[0])
        except (ValueError, IndexError):
            return None

    def _is_ours(self, pid: int) -> bool | None:
        """Whether this process is the server of our data folder; None if it is gone or cannot be inspected."""
        process = Path(f"/proc/{pid}")
        try:
            if (process / "comm").read_bytes().strip() != b"postgres":
                return None if (process / "cwd").samefile(self._data) else False
            try:
                return (process / "cwd").samefile(self._data)
            except OSError:  # root in a container may not follow another account's links
                arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            if arguments == [""]:
                return True  # it is ending: no signal harms it, and it has to be waited for
            folder = Path(arguments[arguments.index("-D") + 1])
            return folder.samefile(self._data) if folder.is_absolute() else None
        except (OSError, ValueError, IndexError):
            return None

    def _pid_lines(self) -> list[str]:
        try:
            return (self._data / "postmaster.pid").read_text(encoding="utf-8").splitlines()
        except OSError:
            return []

    def _log_tail(self) -> str:
        content = self.log_file.read_bytes() if self.log_file.exists() else b""
        return content[-LOG_TAIL_BYTES:].decode(errors="replace").strip()


def _process_options() -> dict[str, Any]:
    """Arguments for `subprocess`. `PG*` variables are dropped, because they are meant for other servers."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    return {"cwd": "/", "env": {**environment, "LC_ALL": "C"}, "stdin": subprocess.DEVNULL}
