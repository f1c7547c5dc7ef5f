"""Finds the PostgreSQL binaries, and creates, starts, stops or adopts one server in a folder.

::

    FOLDER/
      data/          the server's files, which belong to another account if this process runs as root
      password       the password of the only database user, readable only by this process's user
      port           the port on which the server listens, which is reused after a restart
      server.log     readable only by this process's user

Invariants: the server requires the password, and listens only on 127.0.0.1 unless `options` override that. Its data
folder is created atomically. The server outlives this process unless `stop` is called.

Threads: use it from any one thread. All calls block, and creating a server takes seconds.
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

from garbagetruck.base.files import PRIVATE, create_file, path_exists, path_is_file


class EmbeddedPostgresError(Exception):
    """The base class of this module's errors. The message tells the user what to do."""


class PostgresNotFound(EmbeddedPostgresError):
    """No usable PostgreSQL installation was found."""


class PostgresNotStarted(EmbeddedPostgresError):
    """The server could not be created or started."""


# -- The server's account ----------------------------------------------------------------------------------------------

ACCOUNTS_FOR_ROOT = ("postgres", "nobody")

_SWITCH_USER_SCRIPT = """
import os, sys
user, group, *command = sys.argv[1:]
os.setgroups([])
os.setgid(int(group))
os.setuid(int(user))
os.execv(command[0], command)
"""


@dataclass(frozen=True, slots=True)
class Account:
    """The OS account that the server runs as. `user` and `group` are None if it is this process's account."""

    name: str
    user: int | None = None
    group: int | None = None

    def give(self, path: Path) -> None:
        """Make this account the owner of `path`. Raises OSError."""
        if self.user is not None and self.group is not None:
            os.chown(path, self.user, self.group)

    def can_enter(self, folder: Path) -> bool:
        """Return True if the permission bits of `folder` and its parents let this account enter the folder.

        This does not test access in a child process, because a child that changes its user may crash while other
        threads are calling into gRPC.
        """
        if self.user is None:
            return True
        try:
            # Check both forms of the path, because the account must also be able to reach any symlinks in it.
            absolute = folder.absolute()
            resolved = folder.resolve()
            folders = {absolute, *absolute.parents, resolved, *resolved.parents}
            return all(self._can_traverse(each.stat()) for each in folders)
        except OSError:
            return False

    def _can_traverse(self, status: os.stat_result) -> bool:
        if status.st_uid == self.user:
            return bool(status.st_mode & stat.S_IXUSR)
        if status.st_gid == self.group:
            return bool(status.st_mode & stat.S_IXGRP)
        return bool(status.st_mode & stat.S_IXOTH)

    def require(self, folder: Path) -> None:
        """Raise PostgresNotStarted unless this account has permission to enter `folder`."""
        if not self.can_enter(folder):
            raise PostgresNotStarted(
                f"PostgreSQL does not run as root, and its account {self.name} cannot enter {folder}: "
                "use a folder whose parents all users may enter, or do not run this as root"
            )

    def command(self, *command: str | Path) -> list[str | Path]:
        """Wrap `command` so that it runs as this account, and keeps the process id that it is started with.

        The `user` argument of `subprocess` would fork, and fork handlers such as gRPC's may crash the child.
        """
        if self.user is None:
            return list(command)
        return [sys.executable, "-I", "-S", "-c", _SWITCH_USER_SCRIPT, str(self.user), str(self.group), *command]


def account_for_server() -> Account:
    """Return the account to run the server as: the current one, unless that is root, which PostgreSQL refuses.

    Raises PostgresNotStarted if the current user is root and no other account is available.
    """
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
    """A folder that contains the binaries of one PostgreSQL version."""

    folder: Path
    version: int
    """The major version of PostgreSQL."""

    @property
    def initdb(self) -> Path:
        return self.folder / "initdb"

    @property
    def postgres(self) -> Path:
        return self.folder / "postgres"


def find_binaries(named: Path | None = None, *, version: int | None = None) -> Binaries:
    """Find a folder that contains PostgreSQL's `initdb` and `postgres`. Blocks briefly.

    If `named` is given, only that folder is checked. Otherwise this searches PATH, the system's folders (newest first),
    and the current Python environment, where conda-forge installs the binaries. It prefers binaries of `version` that
    the server's account can access.

    Raises PostgresNotFound, and PostgresNotStarted if there is no account for the server.
    """
    folders = [named] if named is not None else [*_find_postgres_folder_on_path(), *system_folders(), *beside_python()]
    account = account_for_server()
    others = []
    for folder in folders:
        if (found := _find_binaries_in(folder)) is not None:
            if version in {None, found.version} and account.can_enter(folder):
                return found
            others.append(found)
    if others:
        return others[0]  # `start` will report why these binaries cannot be used
    if named is not None:
        raise PostgresNotFound(
            f"there is no PostgreSQL {VERSION_MIN} or newer in {named}: initdb and postgres are needed"
        )
    raise PostgresNotFound(
        f"no PostgreSQL {VERSION_MIN} or newer was found: install the package `postgresql` of your system, or of"
        " conda-forge"
    )


def _find_postgres_folder_on_path() -> Iterator[Path]:
    if (found := shutil.which("postgres")) is not None:
        yield Path(found).resolve().parent


def system_folders() -> Iterator[Path]:
    """Yield the folders in which system packages install PostgreSQL, newest version first for each location."""
    for pattern in _SYSTEM_FOLDERS:
        yield from sorted(Path("/").glob(pattern), key=_version_sort_key, reverse=True)


def _version_sort_key(path: Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", str(path))]


def beside_python() -> Iterator[Path]:
    """Yield the folder of the PostgreSQL binaries in the current Python environment, if there are any."""
    program = Path(sysconfig.get_path("scripts")) / "postgres"
    if path_exists(program):
        yield program.resolve().parent


def _find_binaries_in(folder: Path) -> Binaries | None:
    """Return the PostgreSQL binaries in `folder`, or None if they are missing, broken or too old."""
    if not all(path_is_file(folder / name) for name in ("initdb", "postgres")):
        return None
    try:
        output = subprocess.run(  # noqa: S603  # runs the installed `postgres` with fixed arguments
            [folder / "postgres", "--version"], capture_output=True, text=True, timeout=ANSWER_TIMEOUT_S, check=True
        ).stdout
    except OSError, subprocess.SubprocessError:
        return None
    match = _PROGRAM_VERSION.search(output)
    version = int(match.group(1)) if match is not None else 0
    return Binaries(folder, version) if version >= VERSION_MIN else None


# -- Server ------------------------------------------------------------------------------------------------------------

USER = "garbagetruck"
DATABASE = "postgres"
HOST = "127.0.0.1"
PORTS = range(16_000, 18_000)
"""The ports to choose from.

They lie below the ephemeral range, so no outgoing connection takes one during a restart.
"""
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
    """Return the major PostgreSQL version that created the server in `folder`, or None if there is no server.

    Raises OSError.
    """
    try:
        return int((folder / _DATA / _VERSION).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None


class EmbeddedPostgres:
    """A PostgreSQL server that runs as a local process, with its files in `folder`.

    With `durable=False` the data survives a crash of the server, but not of the machine. `options` are
    `postgresql.conf` settings.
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
        assert self._port, "the PostgreSQL server has not been started"
        return self._port

    @property
    def dsn(self) -> str:
        """The server's connection URI. It omits the password, which is in `password_file`."""
        return f"postgresql://{USER}@{HOST}:{self.port}/{DATABASE}?sslmode=disable"

    @property
    def password_file(self) -> Path:
        return self._folder / "password"

    @property
    def log_file(self) -> Path:
        return self._folder / "server.log"

    @property
    def pid(self) -> int | None:
        """The pid of the server in this folder, even if another process started it, or None if it is not running."""
        if self._process is not None:
            self._process.poll()  # reap the child, or it would still look alive
        pid = self._read_recorded_pid()
        return pid if pid is not None and self._is_our_server(pid) else None

    def start(self) -> None:
        """Start the server, and wait until it accepts connections. Raises PostgresNotStarted."""
        account = account_for_server()
        try:
            self._ensure_data_folder(account)
            if self.pid is not None:
                self._port = int((self._folder / "port").read_text())
                self._wait_until_ready()
                return
            self._start_on_free_port(account)
        except (OSError, subprocess.SubprocessError) as error:
            raise PostgresNotStarted(f"PostgreSQL in {self._folder}: {error}") from error

    def stop(self) -> None:
        """Stop the server and wait for it to exit. This drops connections, but loses no committed data. Idempotent."""
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGKILL):
            pid = self._running_pid
            if pid is None:
                break
            os.kill(pid, number)
            if self._wait_for_exit(pid):
                break
        if self._process is not None:
            self._process.wait(STOP_TIMEOUT_S)
            self._process = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # --- creating ---------------------------------------------------------------------------------------------------

    @property
    def _data_folder(self) -> Path:
        return self._folder / _DATA

    def _ensure_data_folder(self, account: Account) -> None:
        """Create the data folder if it is missing.

        Raise PostgresNotStarted if it is inaccessible or of another version.
        """
        self._folder.mkdir(parents=True, exist_ok=True)
        if account.user is not None:
            self._folder.chmod(0o711)  # the server's account may traverse the folder, but not list it
        account.require(self._folder)
        account.require(self._binaries.folder)
        made_by = version_of(self._folder)
        if made_by is None:
            self._create_data_folder(account)
        elif made_by != self._binaries.version:
            raise PostgresNotStarted(
                f"{self._folder} was made by PostgreSQL {made_by}, but {self._binaries.folder} has version"
                f" {self._binaries.version}: use the programs of version {made_by}, or another folder"
            )

    def _create_data_folder(self, account: Account) -> None:
        """Run `initdb` with a new random password in a temporary folder, and then rename that to the data folder."""
        staging = self._folder / "data.begun"
        initial_password = self._folder / "password.begun"
        shutil.rmtree(staging, ignore_errors=True)
        initial_password.unlink(missing_ok=True)
        staging.mkdir(mode=0o700)
        account.give(staging)
        password = secrets.token_urlsafe(24)
        create_file(initial_password, password, mode=PRIVATE)
        account.give(initial_password)
        command = account.command(
            self._binaries.initdb, "--pgdata", staging, "--username", USER, "--pwfile", initial_password
        )
        command += ["--auth", "scram-sha-256", "--encoding", "UTF8", "--locale", "C"]
        if not self._durable:
            command.append("--no-sync")
        result = subprocess.run(  # noqa: S603  # runs an installed binary with arguments that we built
            command,
            **_build_subprocess_options(),
            capture_output=True,
            text=True,
            errors="replace",
            timeout=INITDB_TIMEOUT_S,
            check=False,
        )
        initial_password.unlink()
        if result.returncode != 0:
            raise PostgresNotStarted(f"{self._binaries.initdb}: {result.stderr.strip()[-LOG_TAIL_BYTES:]}")
        self.password_file.unlink(missing_ok=True)
        create_file(self.password_file, password, mode=PRIVATE)
        staging.rename(self._data_folder)

    # --- running ----------------------------------------------------------------------------------------------------

    def _start_on_free_port(self, account: Account) -> None:
        recorded_pid = self._read_recorded_pid()
        if recorded_pid is not None and self._is_our_server(recorded_pid) is False:
            # The pid was reused, and PostgreSQL would mistake that process for a server that is still running.
            (self._data_folder / "postmaster.pid").unlink()
        port_file = self._folder / "port"
        port = int(port_file.read_text()) if path_exists(port_file) else secrets.choice(PORTS)
        for _ in range(PORT_TRIES_MAX):
            # Record the port first, so that a server that outlives this process can be found.
            port_file.write_text(str(port))
            self._port = port
            self._launch(account, port)
            if self._wait_until_ready():
                return
            if "could not bind" not in self._read_log_tail():
                break
            port = secrets.choice(PORTS)
        raise PostgresNotStarted(f"PostgreSQL in {self._folder} did not start: {self._read_log_tail()}")

    def _launch(self, account: Account, port: int) -> None:
        options = {"listen_addresses": HOST, "port": str(port)} | _OPTIONS
        if not self._durable:
            options |= _NOT_DURABLE
        command = account.command(self._binaries.postgres, "-D", self._data_folder)
        for name, value in (options | self._options).items():
            command += ["-c", f"{name}={value}"]
        self.log_file.touch()
        self.log_file.chmod(PRIVATE)  # a failed statement is logged with the names in it
        with self.log_file.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: S603  # runs an installed binary with arguments that we built
                command, **_build_subprocess_options(), stdout=log, stderr=log, start_new_session=True
            )

    def _wait_until_ready(self) -> bool:
        """Wait until the server accepts connections. Return False if it exits first.

        Raises PostgresNotStarted on timeout.
        """
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            lines = self._read_pid_file()
            ours = self._process is None or lines[:1] == [str(self._process.pid)]
            if ours and len(lines) > _STATUS_LINE and lines[_STATUS_LINE].strip() == "ready":
                return True
            if self._process is not None and self._process.poll() is not None:
                self._process = None
                return False
            time.sleep(POLL_S)
        raise PostgresNotStarted(f"PostgreSQL in {self._folder} was not ready in {START_TIMEOUT_S:.0f} s")

    @property
    def _running_pid(self) -> int | None:
        """The server's pid, even if it was just launched and has not written `postmaster.pid` yet.

        None if not running.
        """
        launched = self._process
        if pid := self.pid:
            return pid
        if launched is None or launched.poll() is not None:
            return None
        return launched.pid

    def _wait_for_exit(self, pid: int) -> bool:
        """Wait for the server with this pid to exit. Return False on timeout."""
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if self._running_pid != pid:
                return True
            time.sleep(POLL_S)
        return False

    def _read_recorded_pid(self) -> int | None:
        """Return the pid in `postmaster.pid`, or None. After a power failure it may belong to an unrelated process."""
        try:
            return int(self._read_pid_file()[0])
        except ValueError, IndexError:
            return None

    def _is_our_server(self, pid: int) -> bool | None:
        """Return whether `pid` is the server of our data folder, or None if it is gone or cannot be inspected."""
        process = Path(f"/proc/{pid}")
        try:
            if (process / "comm").read_bytes().strip() != b"postgres":
                return None if (process / "cwd").samefile(self._data_folder) else False
            try:
                return (process / "cwd").samefile(self._data_folder)
            except OSError:  # in a container, even root may be unable to follow another account's /proc links
                arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            if arguments == [""]:
                return True  # the process is exiting, so a signal is harmless, and `stop` must wait for it
            folder = Path(arguments[arguments.index("-D") + 1])
            return folder.samefile(self._data_folder) if folder.is_absolute() else None
        except OSError, ValueError, IndexError:
            return None

    def _read_pid_file(self) -> list[str]:
        try:
            return (self._data_folder / "postmaster.pid").read_text(encoding="utf-8").splitlines()
        except OSError:
            return []

    def _read_log_tail(self) -> str:
        content = self.log_file.read_bytes() if path_exists(self.log_file) else b""
        return content[-LOG_TAIL_BYTES:].decode(errors="replace").strip()


def _build_subprocess_options() -> dict[str, Any]:
    """Return common arguments for `subprocess`. `PG*` variables are dropped, as they are meant for other servers."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    return {"cwd": "/", "env": {**environment, "LC_ALL": "C"}, "stdin": subprocess.DEVNULL}
