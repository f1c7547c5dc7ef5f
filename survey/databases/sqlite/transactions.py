"""Runs short transactions on an SQLite file, without creating or changing any file.

Even a read-only connection creates the `-wal` and `-shm` files of a database in WAL mode, and leaves them behind. If
they belong to another user, the application can no longer write. So each transaction first takes SQLite's shared lock
itself, under which nobody removes those files, and then opens the database in the way that suits the files it finds:

- With a rollback journal, or with both files, SQLite's own locks protect the reading.
- Otherwise no application has the database open, and it is read without further locks. An application that arrives
  meanwhile creates the missing file and cannot remove it. So if that file has appeared, the transaction runs again.

No lock is held between transactions. Closing a file ends all of a process's locks on it, so this must not run in the
application's own process. See https://sqlite.org/walformat.html and https://sqlite.org/lockingv3.html.
"""

import fcntl
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO

from garbagetruck.base.files import path_exists
from garbagetruck.survey.errors import Failure, SurveyError

LOCK_WAIT_S = 5.0
BLOCKING_MAX_S = 10.0
"""The longest transaction outside WAL mode, where writers wait for it. A batch takes milliseconds."""
RETRY_DELAY_S = 0.005

_MAGIC = b"SQLite format 3\0"
_READ_VERSION = slice(19, 20)
_WAL_MODE = b"\2"
_PENDING_BYTE = 0x4000_0000
_SHARED_FIRST = _PENDING_BYTE + 2
_SHARED_BYTES = 510
_PASSING = {"SQLITE_PROTOCOL", "SQLITE_READONLY_RECOVERY", "SQLITE_READONLY_CANTINIT"}
"""The errors that a reader gets while a writer is setting up the `-shm` file."""


class _DisturbedError(Exception):
    """Raised if a writer is in the way, and the transaction should run again."""


def run_transaction[T](path: Path, work: Callable[[sqlite3.Connection], T]) -> T:
    """Return what `work` reads in one transaction. It may be called again, and gets text as `bytearray`.

    Raise `SurveyError` if the file cannot be read, and `sqlite3.Error` if a statement fails.
    """
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            return _try_transaction(path.resolve(), work)  # the other files lie beside a link's target
        except _DisturbedError as error:
            if time.monotonic() > deadline:
                remedy = "try again when the application has ended its transaction"
                raise SurveyError(Failure.UNREACHABLE, f"{path} is locked by a writer", remedy) from error
        except PermissionError as error:
            remedy = "run as a user who may read the database, and its -wal and -shm files"
            raise SurveyError(Failure.PERMISSION, f"this user may not read {error.filename}", remedy) from error
        except OSError as error:
            problem = f"{path} cannot be read: {error.strerror}"
            raise SurveyError(Failure.UNREACHABLE, problem, "check the file and its disk") from error
        time.sleep(RETRY_DELAY_S)


def _try_transaction[T](path: Path, work: Callable[[sqlite3.Connection], T]) -> T:
    with path.open("rb", buffering=0) as file:
        _take_shared_lock(file)
        header = file.read(_READ_VERSION.stop)
        parameters, absent = _choose_access(path, header)
        uri = f"{path.as_uri()}?mode=ro&{parameters}"
        with closing(sqlite3.connect(uri, uri=True, timeout=0, autocommit=True)) as connection:
            try:
                _begin(connection, is_alone=absent is not None)
                with nullcontext() if header[_READ_VERSION] == _WAL_MODE else _interrupting_in_time(connection):
                    result = work(connection)
            except sqlite3.Error as error:
                _raise_if_about_file(path, error)
                raise
            finally:
                if absent and path_exists(absent):
                    raise _DisturbedError  # a result or an error may come from pages of different times
            return result


@contextmanager
def _interrupting_in_time(connection: sqlite3.Connection) -> Iterator[None]:
    has_ended = threading.Event()

    def interrupt() -> None:
        while not has_ended.wait(BLOCKING_MAX_S):  # an interrupt between two statements has no effect
            connection.interrupt()

    timer = threading.Thread(target=interrupt, name="sqlite-timer")
    timer.start()
    try:
        yield
    finally:
        has_ended.set()
        timer.join()


def _raise_if_about_file(path: Path, error: sqlite3.Error) -> None:
    name = getattr(error, "sqlite_errorname", "")
    if name.startswith("SQLITE_BUSY") or name in _PASSING:
        raise _DisturbedError from error
    if name == "SQLITE_READONLY_ROLLBACK":
        problem = f"{path} has a transaction that a crash has left unfinished"
        raise SurveyError(Failure.UNREACHABLE, problem, "start the application, which rolls it back") from error
    if name == "SQLITE_INTERRUPT":
        problem = f"a statement on {path} was ended after {BLOCKING_MAX_S:.0f} s, since it blocks the application"
        remedy = "make `query` faster, or let the application use `PRAGMA journal_mode = WAL`"
        raise SurveyError(Failure.REFUSED, problem, remedy) from error


def _take_shared_lock(file: BinaryIO) -> None:
    """Lock the file as SQLite's readers do, who let a waiting writer go first."""
    try:
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, _PENDING_BYTE)
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, _SHARED_BYTES, _SHARED_FIRST)
    except (BlockingIOError, PermissionError) as error:
        raise _DisturbedError from error
    fcntl.lockf(file, fcntl.LOCK_UN, 1, _PENDING_BYTE)


def _choose_access(path: Path, header: bytes) -> tuple[str, Path | None]:
    """Return the parameters with which to open the database, and the file whose absence they rely on."""
    if not header.startswith(_MAGIC):
        problem = f"{path} is {'not an SQLite database, or it is encrypted' if header else 'empty'}"
        raise SurveyError(Failure.INVALID_ANSWER, problem, "name the application's database")
    log = Path(f"{path}-wal")
    index = Path(f"{path}-shm")
    if not path_exists(log):
        return ("immutable=1", log) if header[_READ_VERSION] == _WAL_MODE else ("readonly_shm=1", None)
    log.open("rb").close()  # SQLite's error would not say which file is forbidden
    if not path_exists(index):
        return "vfs=unix-none", index
    index.open("rb").close()
    return "readonly_shm=1", None


def _begin(connection: sqlite3.Connection, *, is_alone: bool) -> None:
    connection.text_factory = bytearray  # text need not be valid UTF-8, and must be told from a blob
    connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, True)
    connection.setconfig(sqlite3.SQLITE_DBCONFIG_DEFENSIVE, True)
    connection.setconfig(sqlite3.SQLITE_DBCONFIG_DQS_DML, False)  # else a dropped column's name would become a string
    connection.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0)
    if is_alone:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # keeps the log's index in memory, and takes no lock here
    connection.execute("PRAGMA temp_store = MEMORY")
    connection.execute("PRAGMA query_only = ON")
    connection.execute("BEGIN")
