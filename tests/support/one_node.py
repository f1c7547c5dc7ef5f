"""Runs a cluster of one real node in the test's process."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from garbagetruck.client.truck import Truck
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.members.identity import DataFolder, NodeIdentity
from garbagetruck.cluster.node.real_world import real_world
from garbagetruck.cluster.node.running import ServerNode
from garbagetruck.cluster.node.world import Clocks, Memory, Threads
from tests.cluster_fixtures.ports import free_base_port
from tests.integration.clock import loop_clock

RUN_S_MAX = 90.0


@dataclass
class Place:
    """The node's folder and addresses, across restarts."""

    folder: Path
    base_port: int
    died: list[BaseException] = field(default_factory=list)
    memory: Memory | None = None

    @property
    def api(self) -> str:
        return f"127.0.0.1:{self.base_port + 1}"

    @property
    def files(self) -> Path:
        return self.folder / "files"


def prepared(folder: Path, *, handlers: Path | None = None, storage: str = "none") -> Place:
    folder.mkdir(exist_ok=True)
    place = Place(folder, free_base_port(1))
    options = UpOptions(data_dir=folder, nodes=1, base_port=place.base_port, handlers=handlers, storage=storage)
    write_node_configs(plan_cluster(options, new_cluster_id="tests"), options)
    return place


@asynccontextmanager
async def running(
    place: Place, *, bootstrap: bool, disk_id: str = "disk-1", node: Mapping[str, str] | None = None, **raft: int
) -> AsyncIterator[ServerNode]:
    """`raft` and `node` are settings of those sections.

    It times out before the test does, because a test's timeout would leak the node's thread and ports.
    """
    environ = {f"GARBAGETRUCK_RAFT_{key.upper()}": str(value) for key, value in raft.items()}
    environ |= {f"GARBAGETRUCK_NODE_{key.upper()}": value for key, value in (node or {}).items()}
    settings = load_settings(place.folder / "n1.toml", environ).settings
    folder = DataFolder(settings.node.data_dir)
    with folder:
        identity = folder.open(cluster_id="tests", node_id="n1", bootstrap_disk_id=disk_id if bootstrap else None)
        composed = node_at(place, settings, identity)
        await composed.start()
        try:
            async with asyncio.timeout(RUN_S_MAX):
                yield composed
        finally:
            await composed.stop()


def node_at(place: Place, settings: NodeSettings, identity: NodeIdentity) -> ServerNode:
    """Build a node that follows the event loop's clock, and records its fatal errors in `place`."""

    def run_blocking[ResultT](call: Callable[[], ResultT], /) -> asyncio.Future[ResultT]:
        return asyncio.get_running_loop().run_in_executor(None, call)

    threads = Threads(
        make=lambda target, name: threading.Thread(target=target, name=name, daemon=True),
        run_blocking=run_blocking,
        snapshots=ThreadPoolExecutor(1),
        storage=ThreadPoolExecutor(1),
    )
    real = real_world(settings, identity, threads=threads, on_fatal=place.died.append)
    clocks = Clocks(loop_clock(), loop_clock(), time.time_ns)
    return ServerNode(settings, identity, replace(real, clocks=clocks, memory=place.memory))


def http_handler(base_url: str) -> str:
    """The configuration of one named `index`, whose service is on this machine."""
    return f'[handlers.index]\nkind = "http"\nbase_url = "{base_url}"\nallow_addresses = ["127.0.0.1"]\n'


async def until_cleaned(truck: Truck, resource: str) -> None:
    async with aclosing(truck.watch(from_index=1, types=["cleanup_done"])) as events:
        async with asyncio.timeout(20):
            async for event in events:
                if event.resource == resource:
                    return
