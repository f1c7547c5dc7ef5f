"""Starts and stops the demo's services and its cluster (`garbagetruck up`). Their output goes to `logs/`.

Invariant: leaving the `async with` ends every process that was started in it, nodes included.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from examples.upload_workflow.index_service import SECRET
from examples.upload_workflow.pictures import FILES
from examples.upload_workflow.services import address_of

HANDLERS = """\
# The file for `garbagetruck up --handlers`. In production, these tables go into each node's configuration.

[handlers.pictures]                # files below one folder, and nothing else
kind = "file"
roots = ["{store}"]
attempt_timeout = "3s"             # a new leader waits this long for its predecessor's attempts

[handlers.index]                   # one request for each row
kind = "http"
base_url = "{index}/cleanups"
allow_addresses = ["127.0.0.1"]    # without this, the handler calls only public addresses
attempt_timeout = "3s"
headers = {{ Authorization = {{ file = "{secret}" }} }}
"""

START_ATTEMPTS_MAX = 3
NODES = 3
BASE_PORTS = range(18_000, 31_500, 20)
"""These are below the ephemeral ports, so no outgoing connection takes one before `up` binds it."""
STOP_S_MAX = 6.0
"""How long `up` gets to exit after each signal."""
END_POLL_S = 0.001
LOG_TAIL_LINES = 8


class DemoError(Exception):
    """The demo cannot go on. The message says why."""


@dataclass(frozen=True, slots=True)
class Node:
    """A node's entry in `cluster.json`."""

    id: str
    pid: int
    config: str


@dataclass(frozen=True, slots=True)
class Cluster:
    """The contents of `cluster.json`."""

    endpoints: str
    nodes: dict[str, Node]


class Processes:
    """The demo's processes, by name. Leaving the `async with` ends them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: dict[str, Process] = {}
        self._starts: set[asyncio.Task[Process]] = set()

    async def __aenter__(self) -> Self:
        (self._folder / "logs").mkdir()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.end_all()

    async def start_service(self, name: str, module: str, *arguments: str) -> None:
        """Run one of the services beside this module."""
        command = (sys.executable, "-m", f"examples.upload_workflow.{module}", name, str(self._folder), *arguments)
        await self._start(name, command, stdout=False)

    async def start_cluster(self) -> Cluster:
        """Run `garbagetruck up` until every node serves. Start the index first: a handler needs its address."""
        handlers = HANDLERS.format(
            store=self._folder / FILES, index=address_of(self._folder, "index"), secret=self._folder / SECRET
        )
        handlers_file = self._folder / "handlers.toml"
        handlers_file.write_text(handlers, encoding="utf-8")
        data_dir = self._folder / "cluster"
        program = str(Path(sys.executable).with_name("garbagetruck"))
        for _ in range(START_ATTEMPTS_MAX):  # another process may take a port that was free a moment ago
            options = {"--data-dir": data_dir, "--base-port": free_base_port(), "--handlers": handlers_file}
            arguments = [str(part) for option in options.items() for part in option]
            up = await self._start("cluster", (program, "up", *arguments), stdout=True)
            assert up.stdout is not None
            if (await up.stdout.readline()).startswith(b"ready"):
                return _read_cluster(data_dir)
            await up.wait()
            if "in use already" not in self._tail("cluster"):
                break
        raise DemoError(f"the cluster did not start:\n{self._tail('cluster')}")

    async def kill(self, name: str) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        process = self._running.pop(name)
        process.kill()
        await process.wait()

    def check(self) -> None:
        """Raise `DemoError` if a process has exited unexpectedly."""
        for name, process in self._running.items():
            if process.returncode is not None:
                raise DemoError(f"{name} ended with exit code {process.returncode}:\n{self._tail(name)}")

    async def end_all(self) -> None:
        """End all processes. Services get SIGKILL, because a clean exit would release leases and start cleanups."""
        await asyncio.gather(*self._starts, return_exceptions=True)
        up = self._running.pop("cluster", None)
        for name in list(self._running):
            with contextlib.suppress(ProcessLookupError):
                await self.kill(name)
        if up is not None:
            await _end_up(up)
        await _kill_nodes(self._folder / "cluster")

    async def _start(self, name: str, command: tuple[str, ...], *, stdout: bool) -> Process:
        """Start a process. If this is cancelled meanwhile, `end_all` still finds the process."""
        start = asyncio.create_task(self._spawn(name, command, stdout=stdout))
        self._starts.add(start)
        try:
            return await asyncio.shield(start)
        finally:
            if start.done():
                self._starts.discard(start)

    async def _spawn(self, name: str, command: tuple[str, ...], *, stdout: bool) -> Process:
        # Settings of the caller's own cluster must not reach this one.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("GARBAGETRUCK_")}
        with self._log(name).open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=DEVNULL,
                stdout=PIPE if stdout else log,
                stderr=log,
                env=environment,
                start_new_session=True,  # only the demo gets Ctrl-C, and ends its processes in order
            )
        self._running[name] = process
        return process

    def _log(self, name: str) -> Path:
        return self._folder / "logs" / f"{name}.log"

    def _tail(self, name: str) -> str:
        lines = self._log(name).read_text(encoding="utf-8", errors="replace").splitlines()
        return "\n".join(f"    | {line}" for line in lines[-LOG_TAIL_LINES:])


def is_running(pid: int) -> bool:
    """Whether the process exists and has not ended."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state not in "ZX"


async def until_ended(*pids: int) -> None:
    """Wait until these processes have exited. They need not be children of this one."""
    while any(map(is_running, pids)):  # noqa: ASYNC110 - only a parent is notified of an exit
        await asyncio.sleep(END_POLL_S)


def command_of(pid: int) -> list[str]:
    """A process's program and arguments; empty when there is no such process."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8", errors="replace").split("\0")[:-1]
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return []


def free_base_port() -> int:
    """A base for `up` whose ports are all free now. Raises `DemoError`."""
    bases = list(BASE_PORTS)
    random.SystemRandom().shuffle(bases)
    for base in bases:
        kinds = (0, 100, 200, 400)
        if all(_is_free(base + kind + node) for kind, node in itertools.product(kinds, range(1, NODES + 1))):
            return base
    raise DemoError("no free ports on this machine")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _read_cluster(data_dir: Path) -> Cluster:
    content = json.loads((data_dir / "cluster.json").read_text(encoding="utf-8"))
    nodes = {node["id"]: Node(node["id"], node["pid"], node["config"]) for node in content["nodes"]}
    return Cluster(",".join(node["api"] for node in content["nodes"]), nodes)


async def _end_up(up: Process) -> None:
    """The first SIGTERM makes `up` stop its nodes, and the second makes it kill them. SIGKILL is the last resort."""
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            up.send_signal(number)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S_MAX):
                await up.wait()
                return


async def _kill_nodes(data_dir: Path) -> None:
    """Kill nodes that outlived their `up`, as they do when it is killed."""
    left = _nodes_of(data_dir)
    for pid in left:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    await until_ended(*left)


def _nodes_of(data_dir: Path) -> list[int]:
    """Find this cluster's nodes by the configuration file in their command lines."""
    configurations = {str(path) for path in data_dir.glob("n*.toml")}
    pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
    return [pid for pid in pids if configurations.intersection(command_of(pid)[-2:])]
