"""The process that owns a run's PostgreSQL server: `python -m garbagetruck.chaos.processes.database_process RUN`.

For each line on stdin, this process starts the server and replies with a line of JSON. The server's files are in a
folder that the server's account can access. When stdin is closed, this process stops the server and removes the folder.
That also happens after a `kill -9` of the parent, so no server outlives its run. The argument `RUN` only serves to
identify the process in process lists.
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
"""The server's settings. Autovacuum is off, so that its work is not mistaken for the effect of a fault."""


def main() -> int:
    """Start the database server whenever that is requested, until stdin is closed.

    Then remove the server, and return the exit code.
    """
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
            server_info = {"folder": str(folder), "dsn": server.dsn, "password_file": str(server.password_file)}
            print(json.dumps(server_info), flush=True)
    finally:
        SmallDisk(folder).delete_ballast_file()
        if server is not None:
            resume_server_processes(server.pid)
            server.stop()
        SmallDisk(folder).unmount()
        shutil.rmtree(folder, ignore_errors=True)
    return 0


def resume_server_processes(pid: int | None) -> None:
    """Send SIGCONT to the server's main process and its children. Suspended processes would otherwise never exit."""
    if pid is None:
        return
    for each in (pid, *proc.children(pid)):
        proc.send_signal(each, signal.SIGCONT)


if __name__ == "__main__":
    sys.exit(main())
