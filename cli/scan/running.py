"""Runs the user's command that prints the references, and raises `ScanError` if its output may be incomplete.

The command runs with `row_security=off` in `PGOPTIONS`, and with the psql wrapper from `psql.py` first on its `PATH`.
"""

import os
import shlex
import shutil
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, NamedTuple

from garbagetruck.base.files import path_exists
from garbagetruck.cli.scan import psql
from garbagetruck.cli.scan.inputs import copy_to_temporary_file
from garbagetruck.cli.scan.stores import ScanError

_ROWS_HIDDEN = b"query would be affected by row-level security"
_OPTION_REFUSED = b"unsupported startup parameter"
_END_MARK = b"\0end of the scan's command\0"
_PIPE_BYTES_MAX = 1 << 20
"""The read size for stderr. It is large enough to empty the pipe, so a read never splits `_END_MARK`."""
_REMEDY = "connect as a role with BYPASSRLS (see `garbagetruck docs scan`)"


class _Run(NamedTuple):
    output: IO[bytes]
    code: int
    errors: set[bytes]
    """The known error messages that appeared on stderr."""
    has_psql_failed: bool


@contextmanager
def run_and_capture(argv: Sequence[str], note: Callable[[str], None]) -> Iterator[IO[bytes]]:
    """Run a command, and yield its output as a file if it succeeds.

    If PgBouncer rejects `row_security=off`, the command is run again without that option.
    """
    with ExitStack() as stack:
        position = _stdin_position()
        run = _run_command(argv, psql.with_row_security_off(os.environ), stack)
        if run.errors == {_OPTION_REFUSED}:
            stack.close()
            _rewind_stdin(position)
            note(f"Note: the pooler refuses row_security=off, so {argv[0]} runs again without it")
            note(psql.UNCHECKED)
            run = _run_command(argv, os.environ, stack)
        _check_output_is_complete(argv[0], run)
        yield run.output


def _check_output_is_complete(name: str, run: _Run) -> None:
    if _ROWS_HIDDEN in run.errors:
        raise ScanError(f"row-level security may hide references from {name}; {_REMEDY}")
    if run.code > 0:
        problem = f"{name} ended with exit code {run.code}"
    elif run.code < 0:
        problem = f"{name} ended with signal {-run.code}"
    elif run.has_psql_failed:
        problem = f"{name} ran a psql that failed"
    else:
        return
    message = f"{problem}, so its references may be incomplete; fix it, and scan again"
    if run.has_psql_failed:  # psql's error may have been redirected or translated, and so not recognized
        message += f". If the cause is row-level security, {_REMEDY}"
    raise ScanError(message)


def _run_command(argv: Sequence[str], environment: Mapping[str, str], stack: ExitStack) -> _Run:
    errors: set[bytes] = set()
    with ExitStack() as running:
        try:
            folder = running.enter_context(tempfile.TemporaryDirectory(prefix="garbagetruck-scan-"))
            wrapped = _wrap_psql(argv, folder)
            environment = {**environment, "PATH": os.pathsep.join([folder, *os.get_exec_path()])}
            stderr = running.enter_context(_monitor_stderr(errors))
            process = subprocess.Popen(wrapped, stdout=subprocess.PIPE, stderr=stderr, env=environment)  # noqa: S603  # the user's own
        except OSError as error:
            raise ScanError(f"{argv[0]} cannot be started: {error.strerror}") from error
        running.enter_context(process)
        running.callback(process.terminate)
        assert process.stdout is not None
        output = stack.enter_context(copy_to_temporary_file(process.stdout))
        code = process.wait()
        has_psql_failed = path_exists(Path(folder, psql.FAILURE_FILE))
    return _Run(output, code, errors, has_psql_failed)


def _wrap_psql(argv: Sequence[str], folder: str) -> Sequence[str]:
    """Return the command line to run. If the command looks up psql on the `PATH`, it will run this package's wrapper.

    To that end, a script named `psql` is written into `folder`, which the caller puts on the `PATH`. No script is
    written if the command is psql itself. Nothing is wrapped on Windows.
    """
    if os.name != "posix":
        return argv
    wrapper = [sys.executable, "-I", psql.__file__, folder]
    if Path(argv[0]).name == "psql":
        return [*wrapper, *argv]
    if shutil.which("psql"):
        script = Path(folder, "psql")
        script.write_bytes(os.fsencode(f'#!/bin/sh\nexec {shlex.join(wrapper)} psql "$@"\n'))
        script.chmod(0o700)
    return argv


@contextmanager
def _monitor_stderr(errors: set[bytes]) -> Iterator[int]:
    """Yield a pipe that is forwarded to stderr. The known error messages that pass through are added to `errors`."""
    reading, writing = os.pipe()
    copied = threading.Event()
    threading.Thread(target=_copy_stderr, args=(reading, errors, copied), daemon=True).start()
    try:
        yield writing
        # EOF may never come, because a background process such as a tunnel can keep the pipe open.
        os.write(writing, _END_MARK)
        copied.wait()
    finally:
        os.close(writing)


def _copy_stderr(pipe: int, errors: set[bytes], copied: threading.Event) -> None:
    recent = b""
    while piece := os.read(pipe, _PIPE_BYTES_MAX):
        recent = recent[-len(_ROWS_HIDDEN) :] + piece
        errors.update(each for each in (_ROWS_HIDDEN, _OPTION_REFUSED) if each in recent)
        if sys.stderr is not None:
            with suppress(OSError):
                os.write(2, piece.replace(_END_MARK, b""))
        if _END_MARK in recent:
            copied.set()
    os.close(pipe)


def _stdin_position() -> int | tuple[bytes, int] | None:
    """Return a value that changes when stdin is read: a file's offset, or a pipe's unread size and last write time."""
    with suppress(OSError):
        status = os.fstat(0)
        if stat.S_ISREG(status.st_mode):
            return os.lseek(0, 0, os.SEEK_CUR)
        if os.name == "posix" and not os.isatty(0):
            import fcntl
            import termios

            return fcntl.ioctl(0, termios.FIONREAD, bytes(4)), status.st_mtime_ns
    return None


def _rewind_stdin(position: int | tuple[bytes, int] | None) -> None:
    if isinstance(position, int):
        os.lseek(0, position, os.SEEK_SET)
    elif position != _stdin_position():
        raise ScanError(
            "the connection pooler refuses the option row_security=off, which scan sets in PGOPTIONS. The command"
            " cannot be repeated without that option, because it has already consumed input from a pipe; give it a"
            " file as input, or begin it with `env -u PGOPTIONS`"
        )
