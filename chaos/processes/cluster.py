"""Runs a cluster as child processes behind proxies, and manages their folders, configuration, signals and status.

Signals are sent only to processes that this module started, and only until they have exited. No process is left after
`close`, or, on Linux, after this process is killed. The nodes reach each other through the proxies, unless their
settings remove those routes. Everything runs on the event loop that opened the cluster.
"""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import grpc.aio
import tomlkit

from garbagetruck.chaos.processes import proc, vault_handler
from garbagetruck.chaos.processes.access import Access, wrap_channel_with_token
from garbagetruck.chaos.processes.cgroup import remove_cgroup
from garbagetruck.chaos.processes.database import Database, DatabaseFailed
from garbagetruck.chaos.processes.network import Network
from garbagetruck.chaos.processes.node_proxies import ConnectionKind
from garbagetruck.chaos.processes.orders import Orders, build_node_command, fault_request_file_paths
from garbagetruck.chaos.processes.proc import read_log_tail
from garbagetruck.chaos.processes.settings import Settings, rewrite_node_config
from garbagetruck.chaos.processes.vault import Vault
from garbagetruck.client.connection.endpoints import CHANNEL_OPTIONS, Stubs
from garbagetruck.cluster.local import layout
from garbagetruck.cluster.local.ports import free_base_port
from garbagetruck.cluster.local.supervisor import build_node_environment, start_process_with_log_file
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.v1 import cluster_pb2

CLUSTER_ID = "chaos"
LEVEL_VARIABLE = "GARBAGETRUCK_NODE_FEATURE_LEVEL"
READY_TIMEOUT_S = 90.0
UPGRADING = "can do more"
"""A part of the harmless warning that a cluster shows while its members have different feature levels."""
STATUS_TIMEOUT_S = 2.0
STOP_TIMEOUT_S = 60.0
POLL_S = 0.1
LOG_LINES = 3
"""How many lines from the end of a log are searched or quoted."""


class ClusterFailed(Exception):
    """Raised when the run cannot continue, for example because the cluster did not start or a node did not exit."""


@contextlib.asynccontextmanager
async def fail_after(timeout_message: str, timeout_s: float) -> AsyncIterator[None]:
    """Limit the block to `timeout_s`. On timeout, raise `ClusterFailed` with the given message."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as error:
        raise ClusterFailed(f"{timeout_message} within {timeout_s:g} s") from error


async def fetch_status(stubs: Stubs, timeout_s: float = STATUS_TIMEOUT_S) -> cluster_pb2.ClusterStatus | None:
    """Return the cluster status as reported by one node, or None if that node does not respond."""
    try:
        return (await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=timeout_s)).status
    except grpc.aio.AioRpcError:
        return None


@dataclass(slots=True)
class Node:
    """One node of the cluster, and its current process."""

    id: str
    api: str
    data_dir: Path
    config: Path
    log: Path
    disk: Orders
    clocks: Orders
    threads: Orders
    """The files through which the test makes one of this node's threads stall.

    `disk` and `clocks` are the corresponding files for disk faults and clock faults.
    """
    places: cluster_pb2.Member
    """The node's id and addresses, in the form that `AddMember` takes."""
    stubs: Stubs
    feature_level: int | None = None
    """The feature level to start the node with, or None for the newest."""
    process: asyncio.subprocess.Process | None = None
    awaited_process: asyncio.subprocess.Process | None = None
    """The last process that was meant to exit and was waited for. Its exit is not reported as unexpected."""
    prelude: str = ""
    """A shell command to run before each start of the node, for example to set resource limits."""
    cgroup: Path | None = None
    """The node's memory cgroup, if it has one. It is removed when the cluster is closed."""

    @property
    def pid(self) -> int:
        assert self.process is not None, "the node was never started"
        return self.process.pid

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.returncode is None

    @property
    def exited_unexpectedly(self) -> bool:
        """True if the node's process has exited unexpectedly."""
        return not self.alive and self.process is not self.awaited_process

    @property
    def running(self) -> bool:
        """True if the node's process is alive and not suspended."""
        return self.alive and proc.state_of(self.pid) != proc.STOPPED

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the node's process, unless it has exited."""
        if self.alive:
            proc.send_signal(self.pid, number)

    def find_log_line(self, event: str) -> str:
        """Return the latest of the last `LOG_LINES` log lines that has this event, or an empty string if none has."""
        return next((line for line in reversed(read_log_tail(self.log, LOG_LINES)) if f'"{event}"' in line), "")

    async def delete_data_folder(self) -> None:
        """Delete the node's data folder. The node's process must have exited."""
        assert not self.alive, f"{self.id} is still running"
        await asyncio.to_thread(shutil.rmtree, self.data_dir)

    async def wait_for_exit(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait for the node's process to exit, and return its exit code, which is negative after a signal.

        Raises `ClusterFailed` on timeout.
        """
        assert self.process is not None, "the node was never started"
        async with fail_after(f"{self.id} did not exit", timeout_s):
            code = await self.process.wait()
        self.awaited_process = self.process
        return code


class Cluster:
    """A local cluster of child processes. Use it with `async with`, which starts the nodes and finally kills them."""

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int = 3,
        spare: int = 0,
        feature_level: int | None = None,
        postgres: bool = False,
        enforce: bool = False,
        settings: Settings = frozendict(),
    ) -> None:
        """Store the cluster's parameters without starting anything.

        `spare` is the number of extra nodes that get a configuration and proxies, but are not members yet. If
        `postgres` is true, the cluster gets a PostgreSQL server as its storage. `settings` are added to each node's
        configuration.
        """
        self.folder = folder = folder.resolve()  # The file handler rejects a root that contains `..`.
        self.database = Database(folder, CLUSTER_ID) if postgres else None
        self.access = Access(folder / "access") if enforce else None
        self.expected_warnings = [UPGRADING, "expire"] if enforce else [UPGRADING]
        """Substrings of the status warnings that do not make the cluster count as unhealthy."""
        self.nodes: dict[str, Node] = {}
        self.apis: dict[str, Stubs] = {}
        """The gRPC stubs of the current members, by node id."""
        self._size = nodes
        self._spare = spare
        self._feature_level = feature_level
        self._settings = settings
        self._channels: list[grpc.aio.Channel] = []
        self.network = Network(folder)

    @property
    def ids(self) -> tuple[str, ...]:
        """The node ids of the current members."""
        return tuple(self.apis)

    @property
    def endpoints(self) -> list[str]:
        return [self.nodes[node_id].api for node_id in self.ids]

    @property
    def spares(self) -> tuple[str, ...]:
        """The ids of the nodes that are configured, but are not members."""
        return tuple(node_id for node_id in self.nodes if node_id not in self.apis)

    @property
    def files(self) -> Path:
        """The root folder of the cluster's `file` handler."""
        return self.folder / "files"

    @property
    def vault(self) -> Path:
        """The folder of the vault, in which the `vault` handler deletes objects."""
        return self.folder / "vault"

    @property
    def plug_ins(self) -> Path:
        return self.folder / "plug-ins"

    async def __aenter__(self) -> Self:
        try:
            await self._open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _open(self) -> None:
        planned_nodes = self._size + self._spare
        base_port = free_base_port(planned_nodes)
        options = layout.UpOptions(data_dir=self.folder, nodes=planned_nodes, base_port=base_port)
        layout.validate_options(options)
        self.folder.mkdir(parents=True, exist_ok=True)
        planned = layout.plan_cluster(options, new_cluster_id=CLUSTER_ID)
        layout.write_node_configs(planned, options)
        vault_handler.install_vault_plug_in(self.plug_ins)
        Vault(self.vault).create_folder()
        await self.network.open(
            {(node.id, kind): getattr(node, kind.value) for node in planned.nodes for kind in ConnectionKind}
        )
        try:
            storage = (await self.database.__aenter__()).settings if self.database else {}
        except DatabaseFailed as error:
            raise ClusterFailed(str(error)) from error
        if self.access is not None:
            self.access.create_certificates_and_grants()
        for node in planned.nodes:
            access = self.access.settings(node.api) if self.access else {}
            own = {**self._settings, "storage": storage, **access}
            others = [each.id for each in planned.nodes if each.id != node.id]
            rewrite_node_config(node, self.network, others=others, founders=self._size, vault=self.vault, settings=own)
            self.nodes[node.id] = self._build_node(node)
        for node_id in list(self.nodes)[: self._size]:
            self.add_to_members(node_id)
            await self.start(node_id, "--bootstrap")
        await self._wait_for_status(
            self._is_bootstrapped, f"the cluster was not healthy within {READY_TIMEOUT_S:g} s", READY_TIMEOUT_S
        )

    def _is_bootstrapped(self, status: cluster_pb2.ClusterStatus) -> bool:
        """Return True if all nodes serve, and the cluster has reached its intended feature level."""
        return self._are_all_serving(status) and status.feature_level == (self._feature_level or LEVEL_NEWEST)

    def channel(self, address: str, token: str = "") -> grpc.aio.Channel:
        """Open a gRPC channel that is closed with the cluster.

        If the cluster enforces access control, calls carry `token`, or the admin token by default.
        """
        channel = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        self._channels.append(channel)
        return channel if self.access is None else wrap_channel_with_token(channel, token or self.access.admin_token)

    def _build_node(self, node: layout.LocalNode) -> Node:
        disk, clocks, threads = fault_request_file_paths(self.folder, node.id)
        return Node(
            id=node.id,
            api=node.api,
            data_dir=node.data_dir,
            config=node.config,
            log=node.log,
            disk=Orders(disk),
            clocks=Orders(clocks),
            threads=Orders(threads),
            places=cluster_pb2.Member(id=node.id, api=node.api, http=node.http, raft=node.raft, peer=node.peer),
            stubs=Stubs(self.channel(node.api)),
            feature_level=self._feature_level,
        )

    def add_to_members(self, node_id: str) -> None:
        """Add the node to the members that clients may call. This does not change the Raft membership."""
        self.apis[node_id] = self.nodes[node_id].stubs

    def configure_for_join(self, node_id: str) -> None:
        """Write the current members and the node itself into the node's configuration file, so that it can join."""
        node = self.nodes[node_id]
        content = tomlkit.parse(node.config.read_text(encoding="utf-8")).unwrap()
        known = [self.nodes[each].places for each in {**self.apis, node_id: None}]
        content["cluster"]["members"] = [
            {"id": each.id, "api": each.api, "http": each.http, "raft": each.raft, "peer": each.peer} for each in known
        ]
        node.config.write_text(tomlkit.dumps(content), encoding="utf-8")

    def remove_from_members(self, node_id: str) -> None:
        """Remove the node from the members that clients may call. This does not change the Raft membership."""
        del self.apis[node_id]

    async def close(self) -> None:
        """Kill all nodes, including suspended ones, and clean up the channels, proxies, database and cgroups."""
        for node in self.nodes.values():
            node.signal(signal.SIGCONT)
            node.signal(signal.SIGKILL)
        for node in self.nodes.values():
            if node.process is not None:
                await node.process.wait()
        for channel in self._channels:
            await channel.close()
        await self.network.close()
        if self.database is not None:
            await self.database.close()
        for node in self.nodes.values():
            if node.cgroup is not None:
                await remove_cgroup(node.cgroup)

    # -- processes ----------------------------------------------------------------------------------------------

    async def start(self, node_id: str, *flags: str) -> None:
        """Start a node that is not currently running."""
        node = self.nodes[node_id]
        assert not node.alive, f"{node_id} is already running"
        level = {} if node.feature_level is None else {LEVEL_VARIABLE: str(node.feature_level)}
        shell = ("sh", "-c", f'{node.prelude} && exec "$@"', "sh") if node.prelude else ()
        command = (*shell, *build_node_command(self.folder, node_id, self.plug_ins, node.config), *flags)
        node.process = await start_process_with_log_file(command, node.log, build_node_environment(os.environ) | level)

    async def kill(self, node_ids: Iterable[str]) -> None:
        """Send SIGKILL to all the given nodes, and then wait until they have exited."""
        nodes = [self.nodes[node_id] for node_id in node_ids]
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            await node.wait_for_exit()

    def find_node_by_pid(self, pid: int) -> str:
        """Return the id of the node whose process has this pid."""
        return next(node.id for node in self.nodes.values() if node.alive and node.pid == pid)

    # -- status --------------------------------------------------------------------------------------------------------

    async def status(self, node_id: str, timeout_s: float = STATUS_TIMEOUT_S) -> cluster_pb2.ClusterStatus | None:
        return await fetch_status(self.nodes[node_id].stubs, timeout_s)

    async def leader(self, *, timeout_s: float = READY_TIMEOUT_S) -> str:
        """Wait until some node reports a reachable leader, and return the leader's id. Raises `ClusterFailed`."""
        return (await self._wait_for_status(_has_reachable_leader, "no node knows a leader", timeout_s)).leader_id

    async def wait_until_healthy(self, *, timeout_s: float) -> cluster_pb2.ClusterStatus:
        """Wait until all nodes serve, and return the status. Raises `ClusterFailed` on timeout.

        A node may still have a few hundred log entries to apply.
        """
        return await self._wait_for_status(
            self._are_all_serving, f"the cluster was not healthy within {timeout_s:g} s", timeout_s
        )

    async def wait_until_caught_up(self, *, timeout_s: float) -> None:
        """Wait until all nodes serve, and have caught up with the highest applied index at that time.

        Raises `ClusterFailed` on timeout.
        """
        index = max(each.applied_index for each in (await self.wait_until_healthy(timeout_s=timeout_s)).nodes)

        def have_all_nodes_caught_up(status: cluster_pb2.ClusterStatus) -> bool:
            return self._are_all_serving(status) and all(each.applied_index >= index for each in status.nodes)

        await self._wait_for_status(
            have_all_nodes_caught_up, f"not all nodes had applied entry {index} within {timeout_s:g} s", timeout_s
        )

    def _are_all_serving(self, status: cluster_pb2.ClusterStatus) -> bool:
        """Return True if the status shows all members in the same term, and has no unexpected warning."""
        expected = [any(part in each for part in self.expected_warnings) for each in status.warnings]
        is_healthy = status.healthy or (expected and all(expected))
        # If the terms differ, this status may come from a deposed leader.
        terms_agree = {each.term for each in status.nodes} == {status.term}
        return bool(is_healthy) and terms_agree and {each.id for each in status.nodes} == set(self.apis)

    async def _wait_for_status(self, holds: Any, timeout_message: str, timeout_s: float) -> cluster_pb2.ClusterStatus:
        """Poll the running nodes until one returns a status that satisfies `holds`, and return that status.

        Raises `ClusterFailed` on timeout, or if every member has exited unexpectedly.
        """
        last = cluster_pb2.ClusterStatus()
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    for node_id, node in self.nodes.items():
                        status = await self.status(node_id) if node.running else None
                        if status is not None:
                            last = status
                            if holds(status):
                                return status
                    if all(self.nodes[each].exited_unexpectedly for each in self.ids):
                        raise ClusterFailed(f"every node has exited\n{self.format_log_tails()}")
                    await asyncio.sleep(POLL_S)
        except TimeoutError as error:
            warnings = "; ".join(last.warnings) or "nothing answers"
            raise ClusterFailed(f"{timeout_message}: {warnings}\n{self.format_log_tails()}") from error

    def format_log_tails(self, lines: int = LOG_LINES) -> str:
        """Return the last lines of every node's log, for error messages."""
        return "\n".join(
            f"{node.id}: {line}" for node in self.nodes.values() for line in read_log_tail(node.log, lines)
        )


def _has_reachable_leader(status: cluster_pb2.ClusterStatus) -> bool:
    leading = [each.id for each in status.nodes if (each.role, each.reachable) == (cluster_pb2.NODE_ROLE_LEADER, True)]
    return leading == [status.leader_id]
