"""Starts and stops the services and the cluster (`garbagetruck up`). Their output goes to `logs/`."""

import contextlib
import json
import os
import random
import secrets
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

from examples.upload_workflow.harness.observations import DATABASE, STORE
from garbagetruck.base.children import python

GARBAGETRUCK = (*python(), "-c", "from garbagetruck.cli.main import main; main()")
HANDLERS = """\
# The file for `garbagetruck up --handlers`. In production, these tables go into each node's configuration.

[handlers.pictures]                # files below one folder, and nothing else
kind = "file"
roots = ["{store}"]
trash = "0s"                       # the demo watches files being deleted; in production, leave this line out
attempt_timeout = "3s"             # a new leader waits this long for its predecessor's attempts

[handlers.index]                   # one request for each row
kind = "http"
base_url = "{index}/cleanups"
allow_addresses = ["127.0.0.1"]    # without this, the handler calls only public addresses
attempt_timeout = "3s"
headers = {{ Authorization = {{ file = "{secret}" }} }}
"""

BASE_PORTS = range(18_000, 31_500, 20)
"""These are below the ephemeral ports, so no outgoing connection takes one before it is bound."""
NODE_PORT_OFFSETS = [kind + node for kind in (0, 100, 200, 400) for node in (1, 2, 3)]
SERVICE_PORT_OFFSETS = {"index": 11, "upload": 12, "processing": 13}
STOP_S_MAX = 6.0
"""How long `up` gets to exit after each signal."""
LOG_TAIL_LINES = 8


class DemoError(Exception):
    """The demo cannot go on. The message says why."""


class Processes:
    """The demo's processes, by name. `close` ends all of them, the nodes included."""

    def __init__(self, folder: Path, base_port: int) -> None:
        self._folder = folder
        self._base_port = base_port
        self._secret = folder / "index.secret"
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.ports = {service: base_port + offset for service, offset in SERVICE_PORT_OFFSETS.items()}
        self.urls = {service: f"http://127.0.0.1:{port}" for service, port in self.ports.items()}

    def start_cluster(self) -> None:
        """Prepare the folder, and start `garbagetruck up` with a handler for the files and one for the rows."""
        for name in ("logs", f"{STORE}/images", f"{STORE}/thumbnails"):
            (self._folder / name).mkdir(parents=True)
        self._secret.touch(mode=0o600)
        self._secret.write_text(f"Bearer {secrets.token_urlsafe(24)}\n", encoding="utf-8")
        handlers = self._folder / "handlers.toml"
        tables = HANDLERS.format(store=self._folder / STORE, index=self.urls["index"], secret=self._secret)
        handlers.write_text(tables, encoding="utf-8")
        options = [f"--data-dir={self._folder / 'cluster'}", f"--base-port={self._base_port}", f"--handlers={handlers}"]
        self._start("cluster", [*GARBAGETRUCK, "up", *options], {})

    def is_cluster_ready(self) -> bool:
        return any(line.startswith("ready") for line in self._log_lines("cluster"))

    def nodes(self) -> list[dict[str, Any]]:
        return list(json.loads((self._folder / "cluster/cluster.json").read_text(encoding="utf-8"))["nodes"])

    def start_service(self, service: str, name: str, endpoints: str = "") -> None:
        settings = {
            "GARBAGETRUCK_ENDPOINTS": endpoints,
            "GARBAGETRUCK_FAIL_FAST": "1",
            "NAME": name,
            "PORT": str(self.ports[service]),
            "STORE": str(self._folder / STORE),
            "DATABASE": str(self._folder / DATABASE),
            "SECRET_FILE": str(self._secret),
            "INDEX_URL": self.urls["index"],
            "PROCESSING_URL": self.urls["processing"],
        }
        self._start(name, [*python(), "-m", f"examples.upload_workflow.{service}_service"], settings)

    def kill(self, name: str) -> None:
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def kill_nodes(self, node_id: str = "n*") -> int:
        """Kill one node or all, wait until they have exited, and return how many there were."""
        flags = [f"\0--config\0{path}\0" for path in (self._folder / "cluster").glob(f"{node_id}.toml")]
        everyone = [int(entry.name) for entry in Path("/proc").glob("[0-9]*")]
        pids = [pid for pid in everyone if any(flag in _command_line(pid) for flag in flags)]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        while any(map(_command_line, pids)):
            time.sleep(0.001)
        return len(pids)

    def check(self) -> None:
        """Raise `DemoError` if a process has exited unexpectedly."""
        for name, process in self._running.items():
            if process.poll() is not None:
                tail = "".join(f"\n    | {line}" for line in self._log_lines(name)[-LOG_TAIL_LINES:])
                raise DemoError(f"{name} ended with exit code {process.returncode}:{tail}")

    def close(self) -> None:
        """Services get SIGKILL, because a clean exit would release their leases and start cleanups."""
        for name in self._running.keys() - {"cluster"}:
            self.kill(name)
        if up := self._running.pop("cluster", None):
            for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):  # after the second, `up` kills its nodes
                up.send_signal(number)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    up.wait(STOP_S_MAX)
        self.kill_nodes()  # they outlive an `up` that was killed

    def _start(self, name: str, command: list[str], settings: dict[str, str]) -> None:
        # Settings of the caller's own cluster must not reach this one.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("GARBAGETRUCK_")}
        with (self._folder / "logs" / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(  # noqa: S603 - the demo's own programs
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment | settings,
                start_new_session=True,  # only the harness gets Ctrl-C, and ends its processes in order
            )

    def _log_lines(self, name: str) -> list[str]:
        return (self._folder / "logs" / f"{name}.log").read_text(encoding="utf-8", errors="replace").splitlines()


def free_base_port() -> int:
    """Find a base at which the ports of all nodes and services are free now. Raises `DemoError`."""
    for base in random.SystemRandom().sample(BASE_PORTS, len(BASE_PORTS)):
        with contextlib.suppress(OSError):
            for offset in (*NODE_PORT_OFFSETS, *SERVICE_PORT_OFFSETS.values()):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", base + offset))
            return base
    raise DemoError("no free ports on this machine")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _command_line(pid: int) -> str:
    """A process's arguments, each followed by a zero byte. Empty once it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
