"""The process that owns a run's PostgreSQL server: `python -m garbagetruck.chaos.processes.database_process RUN`.

Each input line starts the server, in a folder that the server's account can enter, and is answered with a line of JSON.
When the input ends, the keeper stops the server and removes the folder. That also happens after a `kill -9` of the
parent, so no server outlives its run. `RUN` only labels it in process lists.
"""

import json
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.small_disk import SmallDisk
from garbagetruck.storage.embedded.server import EmbeddedPostgres, EmbeddedPostgresError, find_binaries

PREFIX = "garbagetruck-chaos-postgres-"
OPTIONS = {"log_line_prefix": "%m [%p] ", "autovacuum": "off"}
"""The server's background work must not be mistaken for the effect of a fault."""


def main() -> int:
    """Return the exit code."""
    folder = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getppid()}-"))
    folder.chmod(0o711)
    server: EmbeddedPostgres | None = None
    try:
        for _ in iter(sys.stdin.readline, ""):
            try:
                server = server or EmbeddedPostgres(
                    folder / "server", find_binaries(None), durable=False, options=OPTIONS
                )
                server.start()
            except EmbeddedPostgresError as error:
                print(json.dumps({"failed": str(error)}), flush=True)
                return 1
            told = {"folder": str(folder), "dsn": server.dsn, "password_file": str(server.password_file)}
            print(json.dumps(told), flush=True)
    finally:
        SmallDisk(folder).relieve()
        if server is not None:
            resume(server.pid)
            server.stop()
        SmallDisk(folder).unmount()
        shutil.rmtree(folder, ignore_errors=True)
    return 0


def resume(pid: int | None) -> None:
    """Resume a stopped server's processes, which would otherwise outlive it."""
    for each in () if pid is None else (pid, *proc.children(pid)):
        proc.send(each, signal.SIGCONT)


if __name__ == "__main__":
    sys.exit(main())
