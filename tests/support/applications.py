"""Runs the servers of an example application: its web server, its workers and its PostgreSQL."""

import os
import signal
import socket
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.support.waiting import until


@contextmanager
def postgres_url():
    # Not in pytest's own folder, which is closed to the server's account when tests run as root.
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as folder:
        Path(folder).chmod(0o711)
        with EmbeddedPostgres(Path(folder) / "server", programs.postgres(), durable=False) as server:
            yield server.dsn.replace("@", f":{server.password_file.read_text()}@", 1)


@contextmanager
def running(*command, port=None, stdin=subprocess.DEVNULL, **options):
    """A process that listens on `port`, if that is given. Afterwards it is killed, with its children."""
    with subprocess.Popen(command, stdin=stdin, start_new_session=True, **options) as process:
        try:
            until(lambda: port is None or process.poll() is not None or _listens(port))
            assert process.poll() is None
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
