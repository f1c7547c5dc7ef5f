"""Starts a node's components in order, serves, shuts down gracefully, and stops the components in reverse order.

`Node` is a complete node without any ports for clients, which is what the simulator runs. `ServerNode` adds the gRPC
and HTTP servers.

This module must not depend on whether the node has its own process. Signals, logging and exit codes are handled by
`lifecycle`.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import override

import structlog

from garbagetruck.cluster.access.guard import REFRESH_INTERVAL_S
from garbagetruck.cluster.config.checks import raft_settings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.fatal import Tasks
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.node.compose import NodeParts, Tuning, build_api_server, build_http_server
from garbagetruck.cluster.node.world import World

READY_POLL_S = 0.05
CONNECT_MARGIN_S = 0.5
STORAGE_DRAIN_S = 5.0
"""The most time that a stopping node spends finishing its copies to the storage. Other nodes can copy what is left."""
REMOVAL_WAIT_S_MAX = 20.0
"""How long a removed node waits for its member record to be deleted, before it exits anyway.

The node may never see the deletion, because the leader may be restarting or may already have disconnected it.
"""

_log = structlog.get_logger(__name__)


class Node(NodeParts):
    """A node that can be started and stopped, without any ports for clients.

    Call `start` and then `serve`. Instead of `serve`, you can call `become_ready`, `drain` and `stop`, of which only
    `stop` is required.

    The log is replayed before any port for clients opens. Clients can connect from then on, and the health check shows
    when the node is ready.
    """

    def __init__(self, settings: NodeSettings, identity: NodeIdentity, world: World, tuning: Tuning) -> None:
        super().__init__(settings, identity, world, tuning)
        self.tasks = Tasks(world.on_fatal)
        self._started: list[Callable[[], Awaitable[None]]] = []
        """The stop functions of the components that have been started, in the order in which they were started."""

    async def start(self) -> None:
        """Start all components, without waiting for other nodes.

        If opening the data folder or a port fails, stop the components again, and raise that error.
        """
        try:
            await self._start_components()
        except BaseException:
            await self.stop()
            raise

    async def _start_components(self) -> None:
        core = self.core
        core.access.load()
        run_blocking = self.world.threads.run_blocking
        self.tasks.start(
            core.access.reload_periodically(run_blocking, lambda: core.enrolment.registered), "access-files"
        )
        self._watch_stores()
        await self.world.handlers.start()
        self._started.append(self.world.handlers.stop)
        if core.access.grants.by_name:
            with contextlib.suppress(TimeoutError):  # a hanging disk must not prevent the node from starting
                async with asyncio.timeout(REFRESH_INTERVAL_S):
                    await run_blocking(core.access.resolve_grant_paths)
        try:
            await core.log.start(core.applier)
        except OSError as error:
            where = f"raft at {self.settings.raft_listen}, journal in {self.settings.node.data_dir}"
            raise OSError(f"{where}: {error}") from error
        self._started += [core.log.stop, core.digests.stop, core.defaults.stop, core.leadership.stop]
        if self.storage is not None:
            await self.storage.start()
            self._started.append(self.storage.stop)
        self._started += [self.executor.stop, self.membership.stop]
        self.tasks.start(self.core.directory.run(), "address-book")
        try:
            await self.mesh.start()
        except OSError as error:
            raise OSError(f"peers at {self.settings.peer_listen}: {error}") from error
        self._started += [self.mesh.stop, self.forwarder.stop]
        await self._open_ports()
        self.tasks.start(self.majority_watch.run(), "majority-watch")
        self.tasks.start(core.gate.warn_while_closed(), "level-gate")
        self.tasks.start(core.defaults.retry_until(core.gate.is_open), "level-adoption")
        self.tasks.start(self.finder.run(), "member-finder")
        self._watch_places()

    def _watch_places(self) -> None:
        self.tasks.start(self.references.run(), "references")

    def _watch_stores(self) -> None:
        self.world.handlers.on_seen = self.store_watch.compare
        self.core.applier.add_listeners(self.store_watch)
        self.tasks.start(self.store_watch.run(), "store-watch")
        if self.world.has_lasting_roots:
            self.world.handlers.are_roots_clear = self.root_watch.are_roots_safe
            self.core.leadership.add_observers(self.root_watch)
            self.tasks.start(self.root_watch.run(), "root-watch")

    async def serve(
        self,
        stop: asyncio.Event,
        *,
        on_ready: Callable[[], None],
        on_stopping: Callable[[], None],
        on_removed: Callable[[], None],
    ) -> bool:
        """Serve until `stop` is set or the cluster removes this node, and shut down. The process must exit afterwards.

        Return True if the node was removed. In that case, `on_removed` is called once the node's vote is no longer
        needed. Raise `IdentityError` if the node cannot register with the cluster.
        """
        removed = await self._serve_until_stopped_or_removed(stop, on_ready)
        on_stopping()
        await self.drain()
        if removed:
            await wait_until_vote_unneeded(stop, self.core.enrolment.gone)
            on_removed()
        await self._finish_client_calls()
        await self.stop()
        return removed

    async def _serve_until_stopped_or_removed(self, stop: asyncio.Event, on_ready: Callable[[], None]) -> bool:
        """Wait until `stop` is set or this node is removed, even if it is not ready yet.

        Return True if it was removed.
        """
        removed = self.core.enrolment.removed

        async def serve_until_stopped() -> None:
            await self.become_ready()
            on_ready()
            await stop.wait()

        serving = asyncio.create_task(serve_until_stopped())
        await _wait_for_first_completed(serving, stop.wait(), removed.wait())
        if not (serving.cancelled() or removed.is_set()):
            serving.result()
        return removed.is_set()

    async def become_ready(self) -> None:
        """Register this node with the cluster, and wait until it is ready to serve clients.

        Raise `IdentityError` if the node cannot register.
        """
        await self.core.enrolment.register(self.gateway)
        self.core.directory.mark_caught_up()
        self.tasks.start(self.core.enrolment.keep_record_current(self.gateway), "member-record")
        while not self.health.ready:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READY_POLL_S):
                    await self.core.leadership.wait_changed()
        status = self.core.log.status
        _log.info("ready", leader=status.leader, term=status.term, applied_index=self.core.applier.applied_index)

    async def drain(self) -> None:
        """Prepare for shutdown: refuse new work, finish running cleanups, and hand over leadership.

        Each step has a timeout.
        """
        timeout_s = self.settings.node.drain_timeout_ms / 1_000
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        _log.info("draining", leading=self.core.leadership.leading)
        self.health.draining = True
        self.gateway.drain()
        await self._drain_ports()
        if not await self.executor.drain(timeout_s):
            _log.warning("cleanups_cut_off", running=self.executor.running)
        if self.core.leadership.is_elected and len(self.core.log.status.voters) > 1:
            handed_over = await self.core.leadership.hand_over()
            _log.info("leadership_handed_over" if handed_over else "leadership_not_handed_over")
        # Leadership is handed over first, so that clients' writes need not wait for the last copy to the storage.
        if self.storage is not None:
            await self.storage.drain(min(timeout_s, STORAGE_DRAIN_S))
        self.forward_handler.drain()
        with contextlib.suppress(TimeoutError):  # if the saved member addresses stay outdated, peers supply them
            async with asyncio.timeout_at(deadline_s):
                await self.core.directory.stored.wait()

    async def stop(self) -> None:
        """Stop all started components in reverse order, even if some of them raise. This is idempotent."""
        await self.tasks.stop()
        errors: list[Exception] = []
        while self._started:
            stop = self._started.pop()
            try:
                await stop()
            except Exception as error:  # noqa: BLE001 - all errors are raised together below
                errors.append(error)
        if errors:
            raise ExceptionGroup("the node did not stop cleanly", errors)

    # -- Ports for clients, which only `ServerNode` has ----------------------------------------------------------------

    async def _open_ports(self) -> None:
        """Start accepting client connections. Only `ServerNode` implements this."""

    async def _drain_ports(self) -> None:
        """Refuse new client calls, and close open streams. Only `ServerNode` implements this."""

    async def _finish_client_calls(self) -> None:
        """Wait for running client calls, and keep refusing new ones until exit. Only `ServerNode` implements this."""


class ServerNode(Node):
    """A node that also serves the gRPC API, and an HTTP port for metrics, health checks and the console."""

    def __init__(self, settings: NodeSettings, identity: NodeIdentity, world: World) -> None:
        super().__init__(settings, identity, world, Tuning())
        self.api = build_api_server(self)
        self.http = build_http_server(self, self.api)

    @override
    async def _open_ports(self) -> None:
        self.health.connecting = True
        self.tasks.start(self._wait_for_peers(), "first-connections")
        await self.http.start()
        self._started.append(self.http.stop)
        await self.api.start()
        self._started.append(self._stop_api)
        settings = self.settings
        _log.info(
            "listening",
            api=str(settings.api_listen),
            http=str(settings.http_listen),
            raft=str(settings.raft_listen),
            peer=str(settings.peer_listen),
            access=settings.access.mode,
            **{key: str(address) for key, address in settings.client_listeners.items() if key != "node.api"},
        )
        if settings.is_loopback_only:
            _log.info(
                "loopback_only",
                note="the API accepts only local connections; for remote ones, set [api_tls] and [access]",
            )
        self.tasks.start(self.api.run_health_updates(), "follow-readiness")
        self.tasks.start(self.api.report_lockouts(), "report-lockouts")
        self.tasks.start(self.board.run_periodic_checks(self.health), "routine-checks")

    async def _wait_for_peers(self) -> None:
        """Delay reporting this node as ready until every running member has had time to reconnect.

        Otherwise a status report from this node would show those members as down.
        """
        retry_s = raft_settings(self.settings).connection_retry_ms_max / 1_000
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(retry_s + CONNECT_MARGIN_S):
                while self._unconnected_peers():  # noqa: ASYNC110 - Raft's connections change on another thread
                    await asyncio.sleep(READY_POLL_S)
        self.health.connecting = False

    def _unconnected_peers(self) -> set[str]:
        peers = {each.id for each in self.core.directory.places} - {self.identity.node_id}
        return peers - (self.core.log.status.connected & self.mesh.connected)

    @override
    async def _drain_ports(self) -> None:
        await self.api.drain()

    @override
    async def _finish_client_calls(self) -> None:
        await self.api.leave(self.settings.node.drain_timeout_ms / 1_000)
        self._started.remove(self._stop_api)

    async def _stop_api(self) -> None:
        await self.api.stop(self.settings.node.drain_timeout_ms / 1_000)


async def wait_until_vote_unneeded(stop: asyncio.Event, gone: asyncio.Event) -> None:
    """Keep a removed node running until its member record is `gone`, `stop` is set, or `REMOVAL_WAIT_S_MAX` has passed.

    Until the new set of voters is final, a restarted node may still need this node's vote. The leader deletes the
    member record only after that.
    """
    _log.info("taking_leave", at_most_s=REMOVAL_WAIT_S_MAX)
    await _wait_for_first_completed(stop.wait(), gone.wait(), asyncio.sleep(REMOVAL_WAIT_S_MAX))


async def _wait_for_first_completed(*waits: Awaitable[object]) -> None:
    """Wait until one of the awaitables finishes, and then cancel the others."""
    tasks = [asyncio.ensure_future(each) for each in waits]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
