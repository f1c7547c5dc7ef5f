"""Runs a worker as a child process, with a separate proxy to each node. The `worker` module runs inside it."""

import asyncio
import json
import os
from pathlib import Path
from signal import SIGKILL, Signals

from garbagetruck.base.addresses import split_address
from garbagetruck.base.children import python
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import LOG_LINES, POLL_S, READY_TIMEOUT_S, Cluster, ClusterFailed
from garbagetruck.chaos.processes.node_proxies import HOST
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.chaos.processes.proxy import Wire
from garbagetruck.chaos.processes.waiting import poll_until
from garbagetruck.chaos.processes.worker import PROXIES, READY
from garbagetruck.cluster.local.supervisor import start_process_with_log_file

_BEGINNING = "import sys; from garbagetruck.chaos.processes import worker; "
FUNCTION = _BEGINNING + "worker.run_custom_function_worker(*sys.argv[1:])"
"""The Python program for a worker that deletes with a custom function."""
ON_HOST = _BEGINNING + "from garbagetruck.cli.main import main; worker.run_builtin_file_worker(main, *sys.argv[1:])"
"""The Python program for the built-in file worker, `garbagetruck worker --root`."""


class WorkerProcess:
    """A worker in a child process. Call `start` once. Always call `close`, even if `start` fails.

    The worker logs to `<place>.log`, and reads from `<place>.orders` at which cleanup step it must suspend itself.
    """

    process: asyncio.subprocess.Process | None = None

    def __init__(self, cluster: Cluster, place: Path) -> None:
        self.name = place.name
        self._orders_path = place.with_suffix(".orders")
        self._log = place.with_suffix(".log")
        self.orders = Orders(self._orders_path)
        self._endpoints = cluster.endpoints
        self.wires = [Wire(split_address(address)) for address in self._endpoints]

    @property
    def exit_code(self) -> int | None:
        return None if self.process is None else self.process.returncode

    @property
    def is_stopped(self) -> bool:
        return self.process is not None and proc.state_of(self.process.pid) == proc.STOPPED

    async def start(self, program: str, handler: str, root: Path) -> None:
        """Start the worker, and wait until a leader has accepted it. Raises `ClusterFailed`."""
        for wire in self.wires:
            await wire.open(HOST, 0)
        proxies = {address: wire.address for address, wire in zip(self._endpoints, self.wires, strict=True)}
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GARBAGETRUCK_")}
        environment |= {"GARBAGETRUCK_ENDPOINTS": ",".join(proxies), PROXIES: json.dumps(proxies)}
        command = (*python(), "-c", program, str(self._orders_path), handler, str(root))
        self.process = await start_process_with_log_file(command, self._log, environment)
        await poll_until(
            READY_TIMEOUT_S, lambda: READY in self.orders.read_effects() or self.exit_code is not None, poll_s=POLL_S
        )
        if READY not in self.orders.read_effects():
            raise ClusterFailed(f"the worker {self.name} was not accepted: {self.log_tail}")

    @property
    def log_tail(self) -> str:
        """The last lines of the worker's log, for error messages."""
        return " / ".join(proc.read_log_tail(self._log, LOG_LINES))

    def signal(self, number: Signals) -> None:
        """Send a signal to the worker's process, unless it has exited."""
        if self.process is not None and self.exit_code is None:
            proc.send_signal(self.process.pid, number)

    async def kill(self) -> None:
        self.signal(SIGKILL)
        if self.process is not None:
            await self.process.wait()

    async def close(self) -> None:
        await self.kill()
        for wire in self.wires:
            await wire.close()
