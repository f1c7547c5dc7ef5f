"""The node of a test cluster: the production node, with a simulated clock, no peers, and only the API port open."""

import asyncio
import json
import os
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, override

from google.protobuf.message import Message

from garbagetruck.base.platforms import IS_LINUX
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.access.local_users import can_tell_users
from garbagetruck.cluster.api.server import ApiServer
from garbagetruck.cluster.cleanup.references.child import run_here
from garbagetruck.cluster.cleanup.registry import Registered, build_registry
from garbagetruck.cluster.config.loading import list_settings, load_settings, read_handlers_file
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.gateway import WorkerCalls
from garbagetruck.cluster.handlers.file import Markers
from garbagetruck.cluster.machine.records import INCARNATION_MAX, FleetSettings
from garbagetruck.cluster.machine.records.operations import ForwardedOperation, SetFleetBrake
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.members.address_book import AddressBook
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.node.compose import Tuning, build_api_server
from garbagetruck.cluster.node.running import Node
from garbagetruck.cluster.node.world import CONNECTIONS_MAX, Clocks, Threads, World
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.testing import messages
from garbagetruck.testing.files import PlainFiles
from garbagetruck.testing.handlers import AnyHandlers, CallTest
from garbagetruck.testing.messages import ClusterError
from garbagetruck.testing.process import HOST
from garbagetruck.testing.rows import Rows, anchor_places
from garbagetruck.testing.skipping import Skip, SkippingClock, SkippingMachine, Time
from garbagetruck.testing.temporary import Folders
from garbagetruck.testing.throwaway import NoNetwork, UnsyncedDisk
from garbagetruck.v1 import worker_pb2

NODE_ID = "test"
SETTINGS = {
    "cluster.initial_grace_min": "2s",
    "node.id": NODE_ID,
    "raft.segment_bytes": "1048576",
    "raft.free_bytes_alarm": "0",
    # A single node needs no quick elections. These long timeouts keep it from stepping down when the machine stalls.
    "raft.election_timeout_min": "30s",
    "raft.election_timeout_max": "60s",
    "raft.leader_fallback": "60s",
    "raft.connection_timeout": "60s",
    "cleanup.slots": "1000",
}


class TestNode(Node):
    """The node for one test. Call `begin` to start it, and `stop` at the end.

    `number` counts the tests that have used this port, from 0. To a client, each test's cluster looks like the previous
    test's cluster after a restore from a backup. So a client that outlives its test, such as a global one,
    automatically registers its sessions with the new cluster.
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
            "access.insecure": "false" if can_tell_users() else "true",
            "cluster.id": identity.cluster_id,
            "cluster.members": json.dumps([member]),
            "node.data_dir": str(folder),
        }
        self.root = folder.with_name(f"root-{number}").resolve()
        self._folders = Folders(self.root, folder / "deleted")
        self._time = Time()
        self._handlers = AnyHandlers(self._folders)
        self._call_function_in_test_process = call_test
        self._tables: dict[str, Mapping[str, Any]] = {}
        self._without_trash: set[str] = set()
        self._api: ApiServer | None = None
        self._snapshots = ThreadPoolExecutor(1)
        super().__init__(self._load_settings({}, {}), identity, self._build_world(folder, on_fatal), Tuning())
        assert isinstance(self.core.machine, SkippingMachine)
        self.machine = self.core.machine
        self._rows = Rows(self)
        self._submit = self.gateway.submit
        self.gateway.submit = self._submit_and_survey  # type: ignore[method-assign]  # nothing else sees every call
        self.worker_calls = _AnyWorker(self.worker_calls, self._handlers)

    def _load_settings(self, tables: Mapping[str, Any], environ: Mapping[str, str]) -> NodeSettings:
        """Return the node's settings with these handler tables.

        Handlers may read secrets from `environ`, but the variables that would configure the node itself are ignored.
        """
        settings = {each.variable for each in list_settings()}
        secrets = {name: value for name, value in environ.items() if name not in settings}
        return load_settings(None, secrets, self._flags | {"handlers": json.dumps(tables, default=str)}).settings

    def _build_world(self, folder: Path, on_fatal: Callable[[BaseException], None]) -> World:
        threads = Threads(
            make=lambda target, name: threading.Thread(target=target, name=name, daemon=True),
            run_blocking=_run_blocking,
            snapshots=self._snapshots,
            storage=self._snapshots,
        )
        began_ns = time.time_ns()
        skipped = self._time.wrap_clock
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
            run_job=_run_job_in_thread,
        )

    async def begin(self, base_folder: str) -> None:
        """Start the node, and return once it serves."""
        for each in filter(None, (str(self.root), base_folder)):
            self._folders.add_root(Path(each))
        await self.start()
        await self.become_ready()
        await self.core.queue.submit((SetFleetBrake(0, "", "", FleetSettings()),), timeout_s=60)
        await self.set_api_port_open(is_open=True)

    @override
    def _watch_stores(self) -> None:
        """Skip the check that detects when a handler points to a different store.

        A test changes its handlers on purpose, and has no operator to approve the change.
        """

    @override
    def _watch_places(self) -> None:
        """Run nothing in the background, because files must go only during `advance`. See `Rows`."""

    async def _submit_and_survey(
        self, operations: Sequence[ForwardedOperation], *, timeout_s: float
    ) -> Sequence[Outcome]:
        seen = self.machine.event_index
        outcomes = await self._submit(operations, timeout_s=timeout_s)
        if self.machine.until_ms is None:
            await self._rows.survey_after_uploads(seen)
        return outcomes

    async def set_api_port_open(self, *, is_open: bool) -> None:
        if is_open and self._api is None:
            self._api = build_api_server(self)
            await self._api.start()
        elif not is_open and self._api is not None:
            api = self._api
            self._api = None
            await api.stop(0)

    @override
    async def stop(self) -> None:
        await self.set_api_port_open(is_open=False)
        await super().stop()
        self._snapshots.shutdown()

    async def advance(self, request: messages.Advance) -> None:
        self.machine.silent |= request.silent_sessions
        for name, per_host in request.workers.items():
            self._handlers.register_worker_handler(name, per_host=per_host)
        await Skip(self, self.machine, self._time, request.workers, self._rows).run(request.duration_ms)

    def crash(self, holder: str | None) -> None:
        """Stop keeping this holder's sessions alive, or all sessions if `holder` is None.

        Raises `ClusterError` if there is no such holder, because the test would then prove nothing.
        """
        sessions = self.machine.holders_of_sessions()
        known = sorted({*sessions.values(), *self.machine.holders_of_leases()})
        if not known or holder not in (None, *known):
            whose = "nobody has a" if holder is None else f"the holder {holder!r} has no"
            raise ClusterError(f"{whose} session or lease; the holders are: {', '.join(map(repr, known)) or 'none'}")
        self.machine.silent |= {key for key, each in sessions.items() if holder in (None, each)}

    async def handle(self, request: messages.Handle) -> None:
        """Build and register the requested handlers.

        Raises `SettingsError` or `HandlerSettingsError` for a bad configuration, and `ClusterError` if replacing a
        handler would change the targets of existing resources.
        """
        os.chdir(request.working_folder)
        os.environ.clear()  # the libraries that real handlers use also read the environment
        os.environ.update(request.environ)
        given = request.tables
        if request.file is not None:
            given = read_handlers_file(Path(request.file), has_file_handler=False)
        without_trash = _list_without_trash(given)
        tables = self._tables | anchor_places(given, self.root)
        tables |= {name: {"trash": "0s", **tables[name]} for name in without_trash}
        settings = self._load_settings(tables, os.environ).handlers.values()
        new_handlers = [
            self._handlers.build_function_registration(each, self._call_function_in_test_process)
            for each in settings
            if each.kind == messages.FUNCTION
        ]
        new_handlers += [
            Registered(each, PlainFiles(each)) for each in settings if each.kind == "file" and not IS_LINUX
        ]
        new_handlers += build_registry(
            [each for each in settings if all(each.name != other.settings.name for other in new_handlers)],
            run_blocking=_run_blocking,
            make_thread=self.world.threads.make,
            markers=Markers(self.settings.node.data_dir),
        ).handlers
        for each in new_handlers:
            name = each.settings.name
            known = self._handlers.find(each.settings.name)
            changes_targets = known is not None and known.handler.scheme != each.handler.scheme
            if changes_targets and self.machine.is_handler_in_use(name):
                raise ClusterError(
                    f"a resource already uses the handler {name!r}; set the handler before the first lease"
                )
        await self._handlers.add_or_replace(new_handlers)
        self._tables = tables
        self._without_trash = (self._without_trash - given.keys()) | without_trash
        await self._rows.adopt_places(self._without_trash)


class _AnyWorker(WorkerCalls):
    """A wrapper of the node's worker API that accepts a worker for any handler name, by registering it on demand."""

    def __init__(self, calls: WorkerCalls, handlers: AnyHandlers) -> None:
        self._calls = calls
        self._handlers = handlers

    @override
    async def call(self, request: Message, grant: Grant, *, timeout_s: float) -> Any:
        if isinstance(request, worker_pb2.PollRequest) and request.concurrency:
            self._handlers.register_worker_handler(request.handler, per_host=bool(request.host))
        return await self._calls.call(request, grant, timeout_s=timeout_s)


def _run_blocking[ResultT](call: Callable[[], ResultT], /) -> asyncio.Future[ResultT]:
    return asyncio.get_running_loop().run_in_executor(None, call)


def _run_job_in_thread[ResultT](job: Callable[[], ResultT], /) -> asyncio.Future[ResultT]:
    """The node's process is not the test's, so closing an SQLite file here drops no lock of the application."""
    return _run_blocking(partial(run_here, job))


def _list_without_trash(tables: Mapping[str, Any]) -> set[str]:
    """Return the `file` handlers that do not ask for a trash, and so get none."""
    files = (name for name, table in tables.items() if isinstance(table, dict) and table.get("kind", name) == "file")
    return {name for name in files if "trash" not in tables[name]}
