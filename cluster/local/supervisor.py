"""Implements `up`, which runs a cluster on this machine with one process for each node.

The supervisor starts the nodes and, if requested, PostgreSQL. It reports when all nodes are ready and when one exits,
and stops them cleanly. It observes the nodes through their processes, `/readyz`, logs and `node.json`.

Invariants:

- The supervisor signals only nodes that it started, and only until it has seen them exit.
- A node that exited stays down unless `restart` is set, because it may have been killed on purpose. `serve --config`
  starts it again.
- Nodes and the embedded PostgreSQL stop when the terminal closes, except under `nohup`. They outlive the supervisor
  only if it is killed. The next `up` then lists the nodes that are still running, and adopts the PostgreSQL server.
- `cluster.json` exists only after every node has become ready, and is removed when the next `up` starts.
- A database password is written only to a separate file, which only this user can read.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import TextIO

from garbagetruck.base.addresses import split_address
from garbagetruck.base.backoff import Backoff
from garbagetruck.base.children import python
from garbagetruck.base.commands import shell_quote
from garbagetruck.base.files import PRIVATE, path_exists
from garbagetruck.base.printing import printable
from garbagetruck.cluster.cleanup.references.checks import check_places
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import list_settings, load_settings
from garbagetruck.cluster.handlers.file.handler import list_configured_root_paths
from garbagetruck.cluster.handlers.file.markers import release_root_reservation
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.local import layout
from garbagetruck.cluster.local.layout import EMBEDDED, LocalCluster, LocalNode, UpError, UpOptions, UpUsageError
from garbagetruck.storage.embedded.server import (
    EmbeddedPostgres,
    EmbeddedPostgresError,
    find_binaries,
    version_of,
)
from garbagetruck.storage.postgres.settings import PostgresSettings

# -- PostgreSQL --------------------------------------------------------------------------------------------------------

_SERVER = "postgres"
_PASSWORD = "postgres.password"  # noqa: S105  # this is a file name, not a password


@contextmanager
def set_up_postgres(options: UpOptions, folder: Path) -> Iterator[Mapping[str, object] | None]:
    """Yield the nodes' `[storage]` table for PostgreSQL. If the server is embedded, run it during the block.

    Yields None if the storage is not PostgreSQL. Raises UpError.
    """
    if options.storage != "postgres":
        yield None
    elif options.postgres in {"", EMBEDDED}:
        with contextlib.ExitStack() as stack:
            try:
                server = EmbeddedPostgres(folder / _SERVER, find_binaries(version=version_of(folder / _SERVER)))
                stack.callback(server.stop)  # registered first, so that an interrupted start also stops the server
                server.start()
            except (EmbeddedPostgresError, OSError) as error:
                raise UpError(f"--postgres {EMBEDDED}: {error}") from error
            yield {"kind": "postgres", "dsn": server.dsn, "password_file": str(server.password_file)}
    else:
        yield _configure_external_postgres(options.postgres, folder)


def _configure_external_postgres(dsn: str, folder: Path) -> Mapping[str, object]:
    """Return the `[storage]` table for an external PostgreSQL, and move any password in `dsn` to a private file."""
    try:
        settings = PostgresSettings(dsn=dsn)
    except ValueError as error:
        raise UpUsageError(f"--postgres: {error}") from None
    table: dict[str, object] = {"kind": "postgres", "dsn": settings.described}
    if settings.password is not None:
        path = folder / _PASSWORD
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                file.write(settings.password)
        except OSError as error:
            raise UpError(f"{path} cannot be written: {error.strerror}; name another --data-dir") from error
        table["password_file"] = str(path)
    return table


# -- Supervisor --------------------------------------------------------------------------------------------------------

WAITING_REPORT_S = 10.0
"""How often `up` reports why nodes are not ready yet."""
REFRESH_S = 0.25
POLL_S = 0.1
PROBE_TIMEOUT_S = 2.0
STOP_TIMEOUT_S = 30.0
"""How long a node may take to exit after SIGTERM before it is killed."""
RESTART_DELAY_S_MIN = 0.5
RESTART_DELAY_S_MAX = 30.0
LOG_TAIL_LINES = 5
DECIDED_BY_UP = (
    "cluster.id",
    "cluster.incarnation",
    "cluster.members",
    "node.id",
    "node.data_dir",
    "node.api",
    "node.http",
    "node.raft",
    "node.peer",
    "storage.",
    "cleanup.handlers_file",
    "handlers",
)
"""The settings, as keys or key prefixes, that `up` controls. Environment variables must not override them."""
EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2

Reporter = Callable[[str, Callable[[str], None]], Coroutine[None, None, None]]
"""Runs once the nodes are ready, until `up` ends. It gets their endpoints, and a function that prints a message."""


def up(
    options: UpOptions,
    *,
    new_cluster_id: str,
    out: TextIO | None = None,
    err: TextIO | None = None,
    reporter: Reporter | None = None,
) -> int:
    """Run a cluster in the foreground until SIGINT, SIGTERM or SIGHUP, and return the exit code.

    When all nodes are ready, one line that starts with `ready` is printed to `out`. Everything else is printed to
    `err`.
    """
    err = err or sys.stderr
    try:
        layout.validate_options(options)
        if ignored := sorted(os.environ.keys() - build_node_environment(os.environ).keys()):
            print(_format_for_terminal(f"ignoring {', '.join(ignored)}, because `up` chooses that itself"), file=err)
        with layout.lock_cluster_folder(options.data_dir.absolute()):
            cluster = layout.plan_cluster(options, new_cluster_id=new_cluster_id)
            layout.check_ports(cluster)
            with set_up_postgres(options, cluster.folder) as storage:
                if options.fresh:  # the earlier `up` may have been killed before it could release its roots
                    _release_file_roots(cluster.nodes[0])
                greeting = layout.write_node_configs(cluster, options, storage)
                _require_valid_places(cluster.nodes[0])
                supervisor = Supervisor(
                    cluster,
                    restart=options.restart,
                    ready_s_max=options.ready_ms_max / 1_000,
                    out=out or sys.stdout,
                    err=err,
                    greeting=greeting,
                    refresh=partial(layout.update_handlers_file_copy, cluster.folder, options),
                    reporter=reporter,
                )
                code = asyncio.run(supervisor.run())
                _release_file_roots(cluster.nodes[0])
                return code
    except UpError as error:
        print(_format_for_terminal(str(error)), file=err)
        return EXIT_USAGE if isinstance(error, UpUsageError) else EXIT_FAILED


def _require_valid_places(node: LocalNode) -> None:
    """Raise `UpError` if a place whose files rows hold is declared wrongly. A node would start, and clean nothing."""
    with contextlib.suppress(SettingsError):  # the nodes report that
        settings = load_settings(node.config, build_node_environment(os.environ)).settings
        if problems := check_places(settings.handlers):
            raise UpError("\n".join(map(str, problems)))


def _release_file_roots(node: LocalNode) -> None:
    """Mark the `file` handler's roots as released, so that the next `up` can use them for a new cluster immediately."""
    with contextlib.suppress(SettingsError, HandlerSettingsError):
        settings = load_settings(node.config, os.environ).settings
        for root in list_configured_root_paths(settings.handlers.values()):
            release_root_reservation(Path(root), settings.cluster.id)


def build_serve_command(node: LocalNode) -> Sequence[str]:
    """Return the command line that starts a node, without `--bootstrap`."""
    return (*python(), "-m", "garbagetruck.cluster.node", "--config", str(node.config))


def build_node_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a node process, without the variables that would override `up`'s settings."""
    decided = {leaf.variable for leaf in list_settings() if leaf.key.startswith(DECIDED_BY_UP)}
    return {name: value for name, value in environ.items() if name not in decided}


async def start_process_with_log_file(
    command: Sequence[str], log: Path, env: Mapping[str, str]
) -> asyncio.subprocess.Process:
    """Start a process in a new session, and append its output to the file `log`.

    Because of the new session, Ctrl-C reaches only the current process, which can then stop its children one by one.
    """
    _create_private_file(log)
    with log.open("ab") as output:
        return await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True, env=env
        )


def _create_private_file(path: Path) -> None:
    """Create the file if it is missing, and close it to other users."""
    path.touch(PRIVATE)
    path.chmod(PRIVATE)


class _Child:
    """A node, and the latest process that this supervisor has started for it."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.process: asyncio.subprocess.Process | None = None
        self.starting = asyncio.Lock()
        """A lock that is held while the process is being spawned, so that a concurrent stop cannot miss the process."""

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.returncode is None


@dataclass(eq=False)
class Supervisor:
    """Starts, monitors and stops the node processes of a local cluster. Call `run` only once.

    `ready_s_max` is the timeout for all nodes to become ready. `command` returns a node's command line. `greeting` is
    printed to `err` before the `ready` line. After that, `refresh` is called periodically, and may raise `OSError`.
    """

    cluster: LocalCluster
    _: KW_ONLY
    restart: bool
    ready_s_max: float
    out: TextIO
    err: TextIO
    command: Callable[[LocalNode], Sequence[str]] = build_serve_command
    greeting: str = ""
    refresh: Callable[[], None] = lambda: None
    reporter: Reporter | None = None

    def __post_init__(self) -> None:
        self._children = {node.id: _Child(node) for node in self.cluster.nodes if not layout.was_removed(node)}
        self._stop = asyncio.Event()
        self._kill = asyncio.Event()
        self._announced = False

    async def run(self) -> int:
        """Start the nodes, report when they are up, watch them until a signal, and stop them. Return the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_signal)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores SIGHUP, which must be respected
            # A closing terminal may send SIGHUP twice, so a second one must not kill the nodes.
            loop.add_signal_handler(signal.SIGHUP, self._stop.set)
        watchers: list[asyncio.Task[None]] = []
        reporting: asyncio.Task[None] | None = None
        try:
            for child in self._children.values():
                await self._start_node(child, bootstrap=child.node.bootstrap)
            watchers = [loop.create_task(self._watch_node(child)) for child in self._children.values()]
            for watcher in watchers:
                watcher.add_done_callback(self._on_watcher_end)
            failure = await self._wait_until_ready()
            if failure:
                self._print_message(failure)
                return EXIT_FAILED
            if not self._stop.is_set():
                self._announce_ready()
                if self.reporter:
                    reporting = loop.create_task(self.reporter(self._format_endpoints(), self._print_message))
            while not self._stop.is_set():
                with contextlib.suppress(OSError):  # an editor may be replacing the handlers file
                    self.refresh()
                await self._sleep_unless_stopped(REFRESH_S)
            return EXIT_DONE
        finally:
            self._stop.set()
            if reporting:
                reporting.cancel()
            await self._stop_all()
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                loop.remove_signal_handler(number)
            await asyncio.gather(*watchers)
            if reporting:
                with contextlib.suppress(asyncio.CancelledError):
                    await reporting

    def _on_signal(self) -> None:
        """Begin a graceful stop on the first SIGINT or SIGTERM, and kill the nodes on the second."""
        if self._stop.is_set():
            self._kill.set()
        self._stop.set()

    def _on_watcher_end(self, watcher: asyncio.Task[None]) -> None:
        """Stop the cluster if a node can no longer be watched or restarted. `run` then raises the error."""
        if not watcher.cancelled() and watcher.exception() is not None:
            self._stop.set()

    async def _start_node(self, child: _Child, *, bootstrap: bool) -> None:
        node = child.node
        async with child.starting:
            if self._stop.is_set():
                return
            command = tuple(self.command(node))
            if bootstrap:
                command += ("--bootstrap",)
            child.process = await start_process_with_log_file(command, node.log, build_node_environment(os.environ))

    async def _wait_until_ready(self) -> str:
        """Wait until every node is ready or a signal arrives. Return an error message on failure, and otherwise ""."""
        time_s = asyncio.get_running_loop().time
        began_s = reported_s = time_s()
        missing = dict.fromkeys(self._children, "")
        while missing and not self._stop.is_set():
            for node_id in list(missing):
                child = self._children.get(node_id)
                if child is not None and not (child.running or self.restart or layout.was_removed(child.node)):
                    return f"{_describe_exit(child)}\n{_format_log_tail(child.node)}"
                missing[node_id] = "" if child is None else await _fetch_not_ready_reasons(child.node)
                if not missing[node_id]:
                    del missing[node_id]
            reasons = "; ".join(f"{node_id}: {why}" for node_id, why in missing.items())
            if missing and time_s() - began_s > self.ready_s_max:
                tails = "\n".join(_format_log_tail(self._children[node_id].node) for node_id in missing)
                return f"not ready after {self.ready_s_max:.0f} s: {reasons}\n{tails}"
            if missing and time_s() - reported_s > WAITING_REPORT_S:
                reported_s = time_s()
                self._print_message(f"waiting for {reasons}")
            if missing:
                await self._sleep_unless_stopped(POLL_S)
        return ""

    def _announce_ready(self) -> None:
        """Write `cluster.json`, and print the `ready` line with the cluster's endpoints."""
        layout.write_cluster_json(self.cluster, self._get_node_pids())
        self._announced = True
        nodes = [child.node for child in self._children.values()]
        line = (
            f"ready {len(nodes)} nodes of cluster {self.cluster.cluster_id};"
            f" endpoints {self._format_endpoints()}; dashboard http://{nodes[0].http}/"
        )
        if nodes[0].tls:
            tokens, certificates = (",".join(node.tls[name] for node in nodes) for name in nodes[0].tls)
            files = self.cluster.folder / layout.TLS_FOLDER
            self._print_message(
                f"TLS endpoints for tokens: {tokens}; for client certificates: {certificates}; TLS files in {files}"
            )
        if self.greeting:
            self._print_message(self.greeting)
        print(line, file=self.out, flush=True)

    def _format_endpoints(self) -> str:
        return ",".join(child.node.api for child in self._children.values())

    async def _watch_node(self, child: _Child) -> None:
        """Report when a node exits. With `restart`, start it again, with a backoff while it keeps failing."""
        backoff = Backoff(RESTART_DELAY_S_MIN, RESTART_DELAY_S_MAX)
        while child.process is not None:
            began_s = asyncio.get_running_loop().time()
            await child.process.wait()
            if self._stop.is_set():
                return
            if layout.was_removed(child.node):
                del self._children[child.node.id]
                self._print_message(f"{child.node.id} was removed from the cluster; the others go on without it")
                return
            if not self.restart:
                if not self._announced:
                    return  # `_wait_until_ready` reports an exit during startup
                self._print_message(
                    f"{_describe_exit(child)}; start it again with: garbagetruck serve --config {shell_quote(str(child.node.config))}"
                )
                return
            if asyncio.get_running_loop().time() - began_s > RESTART_DELAY_S_MAX:
                backoff.reset()
            delay_s = backoff.next_s()
            self._print_message(f"{_describe_exit(child)}; starting it again in {delay_s:g} s")
            await self._sleep_unless_stopped(delay_s)
            await self._start_node(child, bootstrap=self._needs_bootstrap(child.node))
            if self._announced:
                layout.write_cluster_json(self.cluster, self._get_node_pids())

    def _needs_bootstrap(self, node: LocalNode) -> bool:
        """Return True if a restart must bootstrap this node, as it has no identity and the cluster was never ready.

        Once the cluster has been ready, an empty data folder means a lost disk. If a majority of the nodes lost their
        disks and were bootstrapped, they would found a second, empty cluster under the same id.
        """
        return node.bootstrap and not self._announced and not path_exists(node.data_dir / "node.json")

    async def _stop_all(self) -> None:
        """Stop the nodes one by one with SIGTERM, so that a leader can hand over to a node that is still running.

        A node that does not exit in time is killed. A second signal kills all remaining nodes immediately.
        """
        for child in self._children.values():
            async with child.starting:
                running = child.running
            if running and not self._kill.is_set():
                await self._stop_node(child)
        for child in self._children.values():
            if child.running and child.process is not None:
                child.process.kill()
                await child.process.wait()

    async def _stop_node(self, child: _Child) -> None:
        """Send SIGTERM to a node and wait for it to exit. Kill it after `STOP_TIMEOUT_S`, or on a second signal."""
        process = child.process
        assert process is not None
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        ended = asyncio.ensure_future(process.wait())
        kill = asyncio.ensure_future(self._kill.wait())
        await asyncio.wait({ended, kill}, timeout=STOP_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        kill.cancel()
        if not ended.done():
            if not self._kill.is_set():
                self._print_message(
                    f"{child.node.id} (pid {process.pid}) did not end within {STOP_TIMEOUT_S:.0f} s; killing it"
                )
            process.kill()
        await ended

    async def _sleep_unless_stopped(self, seconds: float) -> None:
        """Sleep for `seconds`, but wake early if the supervisor is told to stop."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()

    def _get_node_pids(self) -> Mapping[str, int]:
        return {node_id: child.process.pid for node_id, child in self._children.items() if child.process is not None}

    def _print_message(self, text: str) -> None:
        with contextlib.suppress(OSError):  # the terminal may be closed, and the nodes must still be stopped
            print(_format_for_terminal(text), file=self.err, flush=True)


def _format_for_terminal(text: str) -> str:
    """Prefix `text` with "up: ", and escape unprintable characters while keeping its line breaks."""
    return "up: " + "\n".join(map(printable, text.split("\n")))


async def _fetch_not_ready_reasons(node: LocalNode) -> str:
    """Query the node's `/readyz`, and return the reasons why it is not ready, or an empty string if it is ready."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*split_address(node.http))
            try:
                writer.write(f"GET /readyz HTTP/1.1\r\nHost: {node.http}\r\nConnection: close\r\n\r\n".encode())
                answer = await reader.read()
            finally:
                writer.close()
                with contextlib.suppress(OSError):
                    await writer.wait_closed()
        head, _, body = answer.partition(b"\r\n\r\n")
        status_line = head.splitlines()[0]
        if b" 200 " in status_line:
            return ""
        return ", ".join(json.loads(body)["reasons"])
    except OSError, TimeoutError, ValueError, LookupError:
        return "it does not answer yet"  # the node may still be loading its state from disk


def _describe_exit(child: _Child) -> str:
    process = child.process
    assert process is not None
    code = process.returncode or 0
    how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
    return f"{child.node.id} (pid {process.pid}) {how}"


def _format_log_tail(node: LocalNode) -> str:
    """Format the last lines of a node's log, to show why the node is not ready."""
    try:
        lines = node.log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_TAIL_LINES:]
    except OSError:
        lines = []
    return "\n".join([f"  the end of {node.log}:", *(f"  | {line}" for line in lines)])
