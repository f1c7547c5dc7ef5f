"""The node of one test: the composition root's node in a `World` whose time is skipped, with only the API's port."""

import asyncio
import json
import os
import random
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from google.protobuf.message import Message
from typing_extensions import override

from garbagetruck.base.platforms import IS_LINUX
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.api.server import ApiServer
from garbagetruck.cluster.cleanup.registry import Registered, build_registry
from garbagetruck.cluster.config.loading import leaves, load_settings, read_handlers_file
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.gateway import WorkerCalls
from garbagetruck.cluster.handlers.file import Markers
from garbagetruck.cluster.machine.model import INCARNATION_MAX, FleetSettings
from garbagetruck.cluster.machine.operations import SetFleetBrake
from garbagetruck.cluster.members.address_book import AddressBook
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.node.compose import Tuning, api_server
from garbagetruck.cluster.node.running import Node
from garbagetruck.cluster.node.world import CONNECTIONS_MAX, Clocks, Threads, World
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.testing import messages
from garbagetruck.testing.files import PlainFiles
from garbagetruck.testing.handlers import AnyHandlers, CallTest, function_handler
from garbagetruck.testing.messages import ClusterError
from garbagetruck.testing.process import HOST
from garbagetruck.testing.skipping import Skip, SkippingClock, SkippingMachine, Time
from garbagetruck.testing.temporary import Folders
from garbagetruck.testing.throwaway import NoNetwork, UnsyncedDisk
from garbagetruck.v1 import worker_pb2

ResultT = TypeVar("ResultT")

NODE_ID = "test"
SETTINGS = {
    "node.id": NODE_ID,
    "raft.segment_bytes": "1048576",
    "raft.free_bytes_alarm": "0",
    # A lone node needs no election. With these it does not step down on a machine that stalls.
    "raft.election_timeout_min": "30s",
    "raft.election_timeout_max": "60s",
    "raft.leader_fallback": "60s",
    "raft.connection_timeout": "60s",
    "cleanup.slots": "1000",
}
START_POLL_S = 0.001


class TestNode(Node):
    """`number` counts the tests of one port from 0. Call `begin`, and at last `stop`.

    Each test's cluster is the next incarnation of the one before. So a client that outlives its test, such as an
    application's global one, registers its session again by itself.
    """

    def __init__(
        self, folder: Path, port: int, number: int, call_test: CallTest, on_fatal: Callable[[BaseException], None]
    ) -> None:
        series, incarnation = divmod(number, INCARNATION_MAX)
        identity = NodeIdentity(
            cluster_id=f"test-{series}", node_id=NODE_ID, disk_id="test", incarnation=incarnation + 1, has_journal=False
        )
        member = {"id": NODE_ID, "api": f"{HOST}:{port}", "http": f"{HOST}:1", "raft": f"{HOST}:2", "peer": f"{HOST}:3"}
        self._flags = SETTINGS | {
            "cluster.id": identity.cluster_id,
            "cluster.members": json.dumps([member]),
            "node.data_dir": str(folder),
        }
        self.root = folder.with_name(f"root-{number}").resolve()
        self._folders = Folders(self.root)
        self._time, self._handlers, self._call_test = Time(), AnyHandlers(self._folders), call_test
        self._tables: dict[str, Mapping[str, Any]] = {}
        self._api: ApiServer | None = None
        self._snapshots = ThreadPoolExecutor(1)
        super().__init__(self._settings({}, {}), identity, self._world(folder, on_fatal), Tuning())
        assert isinstance(self.core.machine, SkippingMachine)
        self.machine = self.core.machine
        self.worker_calls = _AnyWorker(self.worker_calls, self._handlers)

    def _settings(self, tables: Mapping[str, Any], environ: Mapping[str, str]) -> NodeSettings:
        """The test's variables may hold a handler's secrets, and do not configure the node."""
        settings = {each.variable for each in leaves()}
        secrets = {name: value for name, value in environ.items() if name not in settings}
        return load_settings(None, secrets, self._flags | {"handlers": json.dumps(tables, default=str)}).settings

    def _world(self, folder: Path, on_fatal: Callable[[BaseException], None]) -> World:
        threads = Threads(
            make=lambda target, name: threading.Thread(target=target, name=name, daemon=True),
            run_blocking=_run_blocking,
            snapshots=self._snapshots,
            storage=self._snapshots,
        )
        began_ns = time.time_ns()
        skipped = self._time.added_to
        disk = UnsyncedDisk()
        return World(
            clocks=Clocks(time.monotonic_ns, skipped(time.monotonic_ns), skipped(lambda: began_ns)),
            random=random.SystemRandom(),
            threads=threads,
            make_clock=partial(SkippingClock, self._time),
            make_machine=partial(SkippingMachine, self._time),
            make_replica=Replica,
            disk=disk,
            read_only_disk=disk,
            address_book=AddressBook(folder),
            raft_network=NoNetwork(),
            peer_network=NoNetwork(),
            connections_max=CONNECTIONS_MAX,
            storage=None,
            handlers=self._handlers,
            memory=None,
            on_fatal=on_fatal,
            has_lasting_roots=False,
        )

    async def begin(self, base_folder: str) -> None:
        """Return when it serves as a cluster does that has run for a while."""
        for each in filter(None, (str(self.root), base_folder)):
            self._folders.add_root(Path(each))
        await self.start()
        await self.become_ready()
        await self.core.queue.submit((SetFleetBrake(0, "", "", FleetSettings()),), timeout_s=60)
        while self.machine.level_used < self.machine.level:  # noqa: ASYNC110 - the leader proposes it by itself
            await asyncio.sleep(START_POLL_S)
        await self.serve_clients(is_open=True)

    @override
    def _watch_stores(self) -> None:
        """A test changes its handlers on purpose, and has no operator to accept that."""

    async def serve_clients(self, *, is_open: bool) -> None:
        if is_open and self._api is None:
            self._api = api_server(self)
            await self._api.start()
        elif not is_open and self._api is not None:
            api = self._api
            self._api = None
            await api.stop(0)

    @override
    async def stop(self) -> None:
        await self.serve_clients(is_open=False)
        await super().stop()
        self._snapshots.shutdown()

    async def advance(self, request: messages.Advance) -> None:
        self.machine.silent |= request.silent_sessions
        for name, per_host in request.workers.items():
            self._handlers.expect_worker(name, per_host=per_host)
        await Skip(self, self.machine, self._time, request.workers).run(request.duration_ms)

    def crash(self, holder: str | None) -> None:
        """Raises `ClusterError` if there is nobody to crash: that test would prove nothing."""
        sessions = self.machine.holders_of_sessions()
        known = sorted({*sessions.values(), *self.machine.holders_of_leases()})
        if not known or holder not in (None, *known):
            whose = "nobody has a" if holder is None else f"the holder {holder!r} has no"
            raise ClusterError(f"{whose} session or lease; the holders are: {', '.join(map(repr, known)) or 'none'}")
        self.machine.silent |= {key for key, each in sessions.items() if holder in (None, each)}

    async def handle(self, request: messages.Handle) -> None:
        """Raises `SettingsError`, `HandlerSettingsError` and `ClusterError`."""
        os.chdir(request.working_folder)
        os.environ.clear()  # the libraries of real handlers read it, too
        os.environ.update(request.environ)
        given = request.tables
        if request.file is not None:
            given = read_handlers_file(Path(request.file), has_file_handler=False)
        tables = self._tables | dict(given)
        settings = self._settings(tables, os.environ).handlers.values()
        made = [function_handler(each, self._call_test) for each in settings if each.kind == messages.FUNCTION]
        made += [Registered(each, PlainFiles(each)) for each in settings if each.kind == "file" and not IS_LINUX]
        made += build_registry(
            [each for each in settings if all(each.name != other.settings.name for other in made)],
            run_blocking=_run_blocking,
            make_thread=self.world.threads.make,
            markers=Markers(self.settings.node.data_dir),
        ).handlers
        for each in made:
            name = each.settings.name
            known = self._handlers.find(each.settings.name)
            moves = known is not None and known.handler.scheme != each.handler.scheme
            if moves and self.machine.names_handler(name):
                raise ClusterError(f"a resource names the handler {name!r} already; set it before the first lease")
        await self._handlers.take(made)
        self._tables = tables


class _AnyWorker(WorkerCalls):
    """Accepts a worker for any name, as the registry accepts a cleanup."""

    def __init__(self, calls: WorkerCalls, handlers: AnyHandlers) -> None:
        self._calls = calls
        self._handlers = handlers

    @override
    async def call(self, request: Message, grant: Grant, *, timeout_s: float) -> Any:
        if isinstance(request, worker_pb2.PollRequest) and request.concurrency:
            self._handlers.expect_worker(request.handler, per_host=bool(request.host))
        return await self._calls.call(request, grant, timeout_s=timeout_s)


def _run_blocking(call: Callable[[], ResultT], /) -> "asyncio.Future[ResultT]":
    return asyncio.get_running_loop().run_in_executor(None, call)
