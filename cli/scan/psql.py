"""A wrapper around psql that makes it fail, rather than print only the rows that row-level security allows.

With `row_security=off`, PostgreSQL rejects any query that a policy would filter. The scan sets this in `PGOPTIONS`, but
a connection pooler may reject or drop it, and `options` in a connection string overrides it. So this wrapper checks
whether the setting reached the server, and otherwise uses `SET LOCAL`. A plain `SET` would remain on a pooled
connection, and break the application's queries. If the wrapper cannot connect or cannot turn `row_security` off, it
only prints a warning.

This file runs as a script in the environment of the user's command, so it imports only the standard library.
"""

import getopt
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

FAILURE_FILE = "failed"
UNCHECKED = (
    "Warning: the scan cannot check whether row-level security hides references; "
    "if your tables have policies, connect as a role with BYPASSRLS"
)

_OPTION = "-c row_security=off "
_SET_LOCAL = "SET LOCAL row_security = off"
_QUIET = ("-c", r"\set QUIET on")  # without this, psql would print "SET" among the references
_IS_SETTLED = (
    "SELECT source = 'client' OR (setting = 'off' AND source <> 'session') "
    "FROM pg_catalog.pg_settings WHERE name = 'row_security'"
)
_SHORT_FLAGS = "aAbc:d:eEf:F:h:HL:no:p:P:qR:sStT:U:v:wWxXz01"
_LONG_FLAGS = (
    "command= csv dbname= echo-all echo-errors echo-hidden echo-queries expanded field-separator= field-separator-zero "
    "file= host= html log-file= no-align no-password no-psqlrc no-readline output= password port= pset= quiet "
    "record-separator= record-separator-zero set= single-line single-step single-transaction table-attr= tuples-only "
    "username= variable="
)
_CONNECTION_FLAGS = {"-d", "--dbname", "-h", "--host", "-p", "--port", "-U", "--username", "-w", "--no-password"}
_COMMAND_FLAGS = {"-c", "--command"}
_INPUT_FLAGS = {*_COMMAND_FLAGS, "-f", "--file"}

_Flags = list[tuple[str, str]]


class _Connection(NamedTuple):
    environment: dict[str, str]
    is_settled: bool
    """True if `row_security` is already off, or the user has turned it on in the connection's options."""
    allows_transactions: bool


def with_row_security_off(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with `row_security=off` in `PGOPTIONS`. The user's own options come last, so they win."""
    return {**environment, "PGOPTIONS": _OPTION + environment.get("PGOPTIONS", "")}


def _probe_connection(argv: list[str]) -> _Connection | None:
    """Test a connection with `row_security=off` in `PGOPTIONS`, and then without it. Return None if both fail."""
    original = dict(os.environ)
    if options := original.pop("PGOPTIONS", "").replace(_OPTION, "", 1).strip():
        original["PGOPTIONS"] = options
    probe = [argv[0], "-XAtq", "-c", _IS_SETTLED, "-c", "BEGIN", "-c", "ROLLBACK", *argv[1:]]
    for environment in (with_row_security_off(original), original):
        ran = subprocess.run(probe, env=environment, input=b"", capture_output=True, check=False)  # noqa: S603  # the user's own
        answer = ran.stdout.strip()
        if answer in {b"t", b"f"}:
            return _Connection(environment, is_settled=answer == b"t", allows_transactions=ran.returncode == 0)
    return None


def _flags_to_arguments(flags: _Flags) -> list[str]:
    arguments = []
    for flag, value in flags:
        name = flag.lstrip("-")
        arguments.append(flag)
        if f"{name}=" in _LONG_FLAGS.split() or f"{name}:" in _SHORT_FLAGS:
            arguments.append(value)
    return arguments


def _wrap_queries_in_transaction(flags: _Flags) -> _Flags:
    """Return psql flags that run the user's queries in one transaction, with row security turned off.

    If an ignored error aborts the transaction, the later queries are skipped. A final statement is appended that fails
    in that case, so that the incomplete output is noticed.
    """
    before = [("-1", ""), _QUIET, ("-c", _SET_LOCAL)]
    if any(value in {"ON_ERROR_STOP=0", "ON_ERROR_STOP=off"} for _, value in flags):
        # Set ON_ERROR_ROLLBACK only if the user lets psql continue after errors, because the savepoints that it creates
        # prevent the user from setting an isolation level.
        before.append(("-v", "ON_ERROR_ROLLBACK=on"))
    return [*before, *flags, _QUIET, ("-c", _SET_LOCAL)]


def _add_set_local_to_flags(flags: _Flags, connection: _Connection) -> _Flags:
    """Change psql's flags so that `SET LOCAL row_security = off` runs in the same transaction as the user's queries.

    Where that is impossible, print a warning.
    """
    if not any(flag in _INPUT_FLAGS for flag, _ in flags):
        flags = [*flags, ("-f", "-")]
    if connection.allows_transactions:
        return _wrap_queries_in_transaction(flags)
    guarded = [_QUIET]
    for flag, value in flags:
        if flag in _COMMAND_FLAGS and not value.startswith("\\"):
            guarded.append((flag, f"{_SET_LOCAL}; {value}"))
            continue
        if flag in _INPUT_FLAGS:
            sys.stderr.write(f"{UNCHECKED}\n")
        guarded.append((flag, value))
    return guarded


def _prepare_psql_call(program: str, arguments: list[str]) -> tuple[list[str], Mapping[str, str]]:
    """Return the arguments and the environment with which to run psql."""
    try:
        flags, operands = getopt.gnu_getopt(arguments, _SHORT_FLAGS, _LONG_FLAGS.split())
    except getopt.GetoptError:  # the flag is invalid, or is one such as --version that runs no query
        return arguments, os.environ
    stop = ["-v", "ON_ERROR_STOP=1"]
    address = [(flag, value) for flag, value in flags if flag in _CONNECTION_FLAGS]
    connection = _probe_connection([program, *_flags_to_arguments(address), *operands])
    if connection is None:
        sys.stderr.write(f"{UNCHECKED}\n")
        return [*stop, *arguments], os.environ
    if not connection.is_settled:
        arguments = [*_flags_to_arguments(_add_set_local_to_flags(flags, connection)), *operands]
    return [*stop, *arguments], connection.environment


def _main(folder: str, name: str, *given: str) -> int:
    """Run the real psql. A failure is recorded in the wrapper's `folder`, because a script may ignore the exit code."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))  # subprocess then kills psql
    os.environ["PATH"] = os.pathsep.join(each for each in os.get_exec_path() if each != folder)
    code = 1
    try:
        program = shutil.which(name) or name
        arguments, environment = _prepare_psql_call(program, list(given))
        code = subprocess.call([program, *arguments], env=environment, close_fds=False)  # noqa: S603  # the user's own
    except OSError as error:
        sys.stderr.write(f"{name} cannot be started: {error.strerror}\n")
    finally:
        if code not in {0, -signal.SIGPIPE}:  # a reader such as `grep -q` may stop early
            Path(folder, FAILURE_FILE).touch()
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
