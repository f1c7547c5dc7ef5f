"""A cluster of child processes behind proxies: folders, configuration, signals and status.

Only processes that were started here are signalled, and only until their exit was seen. None is left after `close`, or
after this process is killed. Nodes reach each other only through the proxies. Everything runs on the loop that opened
the cluster.
"""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any, Self

import grpc.aio
import tomlkit

from garbagetruck.chaos.processes import proc, vault_handler
from garbagetruck.chaos.processes.access import Access, with_token
from garbagetruck.chaos.processes.cgroup import remove_cgroup
from garbagetruck.chaos.processes.database import Database, DatabaseFailed
from garbagetruck.chaos.processes.network import Network
from garbagetruck.chaos.processes.node_proxies import ConnectionKind
from garbagetruck.chaos.processes.orders import Orders, command_of, orders_of
from garbagetruck.chaos.processes.proc import tail_of
from garbagetruck.chaos.processes.settings import Settings, reconfigure
from garbagetruck.chaos.processes.vault import Vault
from garbagetruck.client.connection.endpoints import CHANNEL_OPTIONS, Stubs
from garbagetruck.cluster.local import layout
from garbagetruck.cluster.local.ports import free_base_port
from garbagetruck.cluster.local.supervisor import node_environment, start_logged
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.v1 import cluster_pb2

CLUSTER_ID = "chaos"
LEVEL_VARIABLE = "GARBAGETRUCK_NODE_FEATURE_LEVEL"
READY_TIMEOUT_S = 90.0
UPGRADING = ("can do more", "keeps are not remembered")
"""Parts of the harmless warnings of a cluster that is below the newest feature level, or was upgraded to it."""
STATUS_TIMEOUT_S = 2.0
STOP_TIMEOUT_S = 60.0
POLL_S = 0.1
LOG_LINES = 3
"""Lines of a node's log."""


class ClusterFailed(Exception):
    """The cluster did not come up, or a node did not exit. The message quotes the log."""


@contextlib.asynccontextmanager
async def in_time(otherwise: str, timeout_s: float) -> AsyncIterator[None]:
    """A timeout that raises `ClusterFailed`."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as error:
        raise ClusterFailed(f"{otherwise} within {timeout_s:g} s") from error


async def status_at(stubs: Stubs, timeout_s: float = STATUS_TIMEOUT_S) -> cluster_pb2.ClusterStatus | None:
    """The cluster as one node sees it; None when it does not answer."""
    try:
        return (await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=timeout_s)).status
    except grpc.aio.AioRpcError:
        return None


@dataclass(slots=True)
class Node:
    """One node and its present process."""

    id: str
    api: str
    data_dir: Path
    config: Path
    log: Path
    disk: Orders
    clocks: Orders
    threads: Orders
    """The orders for its disk, clocks and threads; see the modules of those names."""
    places: cluster_pb2.Member
    """The record with which an operator adds this member."""
    stubs: Stubs
    feature_level: int | None = None
    """What it is started with, when that is not the newest."""
    process: asyncio.subprocess.Process | None = None
    seen_off: asyncio.subprocess.Process | None = None
    """The last process whose exit was awaited."""
    prelude: str = ""
    """A shell command that sets the limits of each new process."""
    cgroup: Path | None = None
    """Its own cgroup, which is removed with the cluster."""

    @property
    def pid(self) -> int:
        assert self.process is not None, "never started"
        return self.process.pid

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.returncode is None

    @property
    def ended_by_itself(self) -> bool:
        """Whether its process exited unexpectedly."""
        return not self.alive and self.process is not self.seen_off

    @property
    def running(self) -> bool:
        """Alive, and not stopped."""
        return self.alive and proc.state_of(self.pid) != proc.STOPPED

    def signal(self, number: signal.Signals) -> None:
        """Signal the process, unless it has exited."""
        if self.alive:
            proc.send(self.pid, number)

    def said(self, event: str) -> str:
        """Return the latest matching line at the end of the log, or an empty string."""
        return next((line for line in reversed(tail_of(self.log, LOG_LINES)) if f'"{event}"' in line), "")

    async def wipe(self) -> None:
        """Remove its folder; it must have ended."""
        assert not self.alive, f"{self.id} runs"
        await asyncio.to_thread(shutil.rmtree, self.data_dir)

    async def ended(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait for the process, and return its exit code (negative for a signal). Raises `ClusterFailed`."""
        assert self.process is not None, "never started"
        async with in_time(f"{self.id} has not ended", timeout_s):
            code = await self.process.wait()
        self.seen_off = self.process
        return code


class Cluster:
    """`async with`: its nodes serve inside, and are gone afterwards."""

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int = 3,
        spare: int = 0,
        feature_level: int | None = None,
        postgres: bool = False,
        enforce: bool = False,
        settings: Settings = MappingProxyType({}),
    ) -> None:
        """Plan the cluster.

        `spare` nodes are wired but not yet members. `postgres` gives the cluster its own server as storage. `settings`
        are added to the nodes' configuration.
        """
        self.folder = folder = folder.resolve()  # the file handler takes no root with `..`
        self.database = Database(folder, CLUSTER_ID) if postgres else None
        self.access = Access(folder / "access") if enforce else None
        self.expected_warnings = [*UPGRADING, "expire"] if enforce else [*UPGRADING]
        """Parts of the warnings that do not make the cluster count as unhealthy."""
        self.nodes: dict[str, Node] = {}
        self.apis: dict[str, Stubs] = {}
        """The API stubs of the members."""
        self._size = nodes
        self._spare = spare
        self._feature_level = feature_level
        self._settings = settings
        self._channels: list[grpc.aio.Channel] = []
        self.network = Network(folder)

    @property
    def ids(self) -> tuple[str, ...]:
        """The members."""
        return tuple(self.apis)

    @property
    def endpoints(self) -> list[str]:
        return [self.nodes[node_id].api for node_id in self.ids]

    @property
    def spares(self) -> tuple[str, ...]:
        return tuple(node_id for node_id in self.nodes if node_id not in self.apis)

    @property
    def files(self) -> Path:
        """The root of its handler `file`."""
        return self.folder / "files"

    @property
    def vault(self) -> Path:
        """The folder of its handler `vault`."""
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
        layout.check(options)
        self.folder.mkdir(parents=True, exist_ok=True)
        planned = layout.plan(options, new_cluster_id=CLUSTER_ID)
        layout.prepare(planned, options)
        vault_handler.install(self.plug_ins)
        Vault(self.vault).make()
        await self.network.open(
            {(node.id, kind): getattr(node, kind.value) for node in planned.nodes for kind in ConnectionKind}
        )
        try:
            storage = (await self.database.__aenter__()).settings if self.database else {}
        except DatabaseFailed as error:
            raise ClusterFailed(str(error)) from error
        if self.access is not None:
            self.access.prepare()
        for node in planned.nodes:
            own = {**self._settings, "storage": storage, **(self.access.settings(node.api) if self.access else {})}
            others = [each.id for each in planned.nodes if each.id != node.id]
            reconfigure(node, self.network, others=others, founders=self._size, vault=self.vault, settings=own)
            self.nodes[node.id] = self._node(node)
        for node_id in list(self.nodes)[: self._size]:
            self.admit(node_id)
            await self.start(node_id, "--bootstrap")
        await self._until(self._is_founded, f"it was not healthy within {READY_TIMEOUT_S:g} s", READY_TIMEOUT_S)

    def _is_founded(self, status: cluster_pb2.ClusterStatus) -> bool:
        """Until its last founder has registered, a cluster is at level 1, and warns only as during an upgrade."""
        return self._all_serve(status) and status.feature_level == (self._feature_level or LEVEL_NEWEST)

    def channel(self, address: str, token: str = "") -> grpc.aio.Channel:
        """Make a channel that is closed with the cluster. Where grants count, the default token is the admin's."""
        channel = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        self._channels.append(channel)
        return channel if self.access is None else with_token(channel, token or self.access.admin_token)

    def _node(self, node: layout.LocalNode) -> Node:
        disk, clocks, threads = orders_of(self.folder, node.id)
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

    def admit(self, node_id: str) -> None:
        """Count the node as a member that clients may call."""
        self.apis[node_id] = self.nodes[node_id].stubs

    def introduce(self, node_id: str) -> None:
        """Write the current members and the node itself into its configuration, so that it can join."""
        node = self.nodes[node_id]
        content = tomlkit.parse(node.config.read_text(encoding="utf-8")).unwrap()
        known = [self.nodes[each].places for each in {**self.apis, node_id: None}]
        content["cluster"]["members"] = [
            {"id": each.id, "api": each.api, "http": each.http, "raft": each.raft, "peer": each.peer} for each in known
        ]
        node.config.write_text(tomlkit.dumps(content), encoding="utf-8")

    def dismiss(self, node_id: str) -> None:
        """Stop counting the node as a member."""
        del self.apis[node_id]

    async def close(self) -> None:
        """End every process. Stopped ones are resumed first, and those that do not exit are killed."""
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
        """Start a node that has ended, or never ran."""
        node = self.nodes[node_id]
        assert not node.alive, f"{node_id} runs already"
        level = {} if node.feature_level is None else {LEVEL_VARIABLE: str(node.feature_level)}
        shell = ("sh", "-c", f'{node.prelude} && exec "$@"', "sh") if node.prelude else ()
        command = (*shell, *command_of(self.folder, node_id, self.plug_ins, node.config), *flags)
        node.process = await start_logged(command, node.log, node_environment(os.environ) | level)

    async def kill(self, node_ids: Iterable[str]) -> None:
        """End nodes as `kill -9` does, all before any is waited for."""
        nodes = [self.nodes[node_id] for node_id in node_ids]
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            await node.ended()

    def node_of(self, pid: int) -> str:
        """Find the node that a process belongs to."""
        return next(node.id for node in self.nodes.values() if node.alive and node.pid == pid)

    # -- status --------------------------------------------------------------------------------------------------------

    async def status(self, node_id: str, timeout_s: float = STATUS_TIMEOUT_S) -> cluster_pb2.ClusterStatus | None:
        return await status_at(self.nodes[node_id].stubs, timeout_s)

    async def leader(self, *, timeout_s: float = READY_TIMEOUT_S) -> str:
        """The node that a healthy majority says leads. Raises `ClusterFailed`."""
        return (await self._until(_knows_leader, "no node knows a leader", timeout_s)).leader_id

    async def until_healthy(self, *, timeout_s: float) -> cluster_pb2.ClusterStatus:
        """Wait until all nodes serve. One may still have some hundred entries to apply. Raises `ClusterFailed`."""
        return await self._until(self._all_serve, f"it was not healthy within {timeout_s:g} s", timeout_s)

    async def until_caught_up(self, *, timeout_s: float) -> None:
        """Wait until all nodes serve, and have applied what any of them has now. Raises `ClusterFailed`."""
        index = max(each.applied_index for each in (await self.until_healthy(timeout_s=timeout_s)).nodes)

        def all_have_it(status: cluster_pb2.ClusterStatus) -> bool:
            return self._all_serve(status) and all(each.applied_index >= index for each in status.nodes)

        await self._until(all_have_it, f"not all nodes had applied entry {index} within {timeout_s:g} s", timeout_s)

    def _all_serve(self, status: cluster_pb2.ClusterStatus) -> bool:
        expected = [any(part in each for part in self.expected_warnings) for each in status.warnings]
        whole = status.healthy or (expected and all(expected))
        in_step = {each.term for each in status.nodes} == {status.term}  # else who tells this may lead no longer
        return bool(whole) and in_step and {each.id for each in status.nodes} == set(self.apis)

    async def _until(self, holds: Any, otherwise: str, timeout_s: float) -> cluster_pb2.ClusterStatus:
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
                    if all(self.nodes[each].ended_by_itself for each in self.ids):
                        raise ClusterFailed(f"every node has exited\n{self.tails()}")
                    await asyncio.sleep(POLL_S)
        except TimeoutError as error:
            said = "; ".join(last.warnings) or "nothing answers"
            raise ClusterFailed(f"{otherwise}: {said}\n{self.tails()}") from error

    def tails(self, lines: int = LOG_LINES) -> str:
        """Return the ends of the nodes' logs, for diagnosis."""
        return "\n".join(f"{node.id}: {line}" for node in self.nodes.values() for line in tail_of(node.log, lines))


def _knows_leader(status: cluster_pb2.ClusterStatus) -> bool:
    leading = [each.id for each in status.nodes if (each.role, each.reachable) == (cluster_pb2.NODE_ROLE_LEADER, True)]
    return leading == [status.leader_id]
