"""`up`: runs a cluster on this machine, with one process for each node.

It starts the nodes and, if asked, PostgreSQL. It reports when all nodes serve and when one exits, and stops them
cleanly. It sees only processes, exit codes and `/readyz`.

Invariants:

- The supervisor signals only nodes that it started, and only until it has seen them exit.
- A node that exited stays down unless `restart` is set. It may have been killed on purpose; `serve --config` starts it
  again.
- Nodes and the embedded PostgreSQL stop when the terminal closes, and outlive only a supervisor that gets SIGKILL. The
  next `up` names the nodes that still run, and takes the server over.
- `cluster.json` exists only after every node has served, and is removed when the next `up` begins.
- A database password is written only to a file of its own, which only this user can read.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import TextIO

from garbagetruck.base.addresses import split_address
from garbagetruck.base.backoff import Backoff
from garbagetruck.base.children import python
from garbagetruck.base.printing import printable
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import leaves, load_settings
from garbagetruck.cluster.handlers.file.handler import configured_roots
from garbagetruck.cluster.handlers.file.markers import leave_root
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.local import layout
from garbagetruck.cluster.local.layout import EMBEDDED, LocalCluster, LocalNode, UpError, UpOptions, UpUsageError
from garbagetruck.storage.embedded.server import EmbeddedPostgres, EmbeddedPostgresError, find_binaries, version_of
from garbagetruck.storage.postgres.settings import PostgresSettings

# -- PostgreSQL --------------------------------------------------------------------------------------------------------

_SERVER = "postgres"
_PASSWORD = "postgres.password"  # noqa: S105  # the name of a file


@contextmanager
def database(options: UpOptions, folder: Path) -> Iterator[Mapping[str, object] | None]:
    """Yield the nodes' `[storage]` table for PostgreSQL, and run the embedded server meanwhile if it is used.

    Yields None for another kind of storage. Raises UpError.
    """
    if options.storage != "postgres":
        yield None
    elif options.postgres in {"", EMBEDDED}:
        with contextlib.ExitStack() as stack:
            try:
                server = EmbeddedPostgres(folder / _SERVER, find_binaries(version=version_of(folder / _SERVER)))
                stack.callback(server.stop)  # also when its start is interrupted
                server.start()
            except (EmbeddedPostgresError, OSError) as error:
                raise UpError(f"--postgres {EMBEDDED}: {error}") from error
            yield {"kind": "postgres", "dsn": server.dsn, "password_file": str(server.password_file)}
    else:
        yield _named(options.postgres, folder)


def _named(dsn: str, folder: Path) -> Mapping[str, object]:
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
"""How long a node may take to end after SIGTERM; then it is killed."""
RESTART_DELAY_S_MIN = 0.5
RESTART_DELAY_S_MAX = 30.0
LOG_TAIL_LINES = 5
DECIDED_BY_UP = (
    "cluster.",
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
"""The keys and key prefixes that `up` sets in the files it writes."""
EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2


def up(options: UpOptions, *, new_cluster_id: str, out: TextIO | None = None, err: TextIO | None = None) -> int:
    """Run a cluster in the foreground until SIGINT, SIGTERM or SIGHUP, and return the exit code.

    One line that starts with `ready` goes to `out` when every node serves. Everything else goes to `err`.
    """
    err = err or sys.stderr
    try:
        layout.check(options)
        with layout.exclusive(options.data_dir.absolute()):
            cluster = layout.plan(options, new_cluster_id=new_cluster_id)
            layout.check_ports(cluster)
            with database(options, cluster.folder) as storage:
                if options.fresh:  # the earlier `up` may have been killed
                    _leave_roots(cluster.nodes[0])
                greeting = layout.prepare(cluster, options, storage)
                supervisor = Supervisor(
                    cluster,
                    restart=options.restart,
                    ready_s_max=options.ready_ms_max / 1_000,
                    out=out or sys.stdout,
                    err=err,
                    greeting=greeting,
                    refresh=partial(layout.copy_handlers, cluster.folder, options),
                )
                code = asyncio.run(supervisor.run())
                _leave_roots(cluster.nodes[0])
                return code
    except UpError as error:
        print(_for_terminal(str(error)), file=err)
        return EXIT_USAGE if isinstance(error, UpUsageError) else EXIT_FAILED


def _leave_roots(node: LocalNode) -> None:
    """The next `up` may begin a new cluster there at once."""
    with contextlib.suppress(SettingsError, HandlerSettingsError):
        settings = load_settings(node.config, os.environ).settings
        for root in configured_roots(settings.handlers.values()):
            leave_root(Path(root), settings.cluster.id)


def serve_command(node: LocalNode) -> Sequence[str]:
    """How a node is started, without `--bootstrap`."""
    return (*python(), "-m", "garbagetruck.cluster.node", "--config", str(node.config))


def node_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """The environment of a node, without the variables that would override what `up` configures."""
    decided = {leaf.variable for leaf in leaves() if leaf.key.startswith(DECIDED_BY_UP)}
    return {name: value for name, value in environ.items() if name not in decided}


async def start_logged(command: Sequence[str], log: Path, env: Mapping[str, str]) -> asyncio.subprocess.Process:
    """Start a process whose output is added to `log`.

    Ctrl-C in the terminal reaches only this process, which can then stop its children one after the other.
    """
    with log.open("ab") as output:
        return await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True, env=env
        )


class _Child:
    """One node's process, as far as this supervisor started it."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.process: asyncio.subprocess.Process | None = None
        self.starting = asyncio.Lock()
        """Held during a start, so that a stop never misses a process that is being spawned."""

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.returncode is None


@dataclass(eq=False)
class Supervisor:
    """Runs one planned cluster. Call `run` once.

    `ready_s_max` bounds the wait until all nodes serve. `command` returns the command line of a node. `greeting`
    goes to `err` before the line `ready`. `refresh` is called regularly from then on, and may raise `OSError`.
    """

    cluster: LocalCluster
    _: KW_ONLY
    restart: bool
    ready_s_max: float
    out: TextIO
    err: TextIO
    command: Callable[[LocalNode], Sequence[str]] = serve_command
    greeting: str = ""
    refresh: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._children = {node.id: _Child(node) for node in self.cluster.nodes if not layout.was_removed(node)}
        self._stop = asyncio.Event()
        self._kill = asyncio.Event()
        self._announced = False

    async def run(self) -> int:
        """Start, announce, watch, stop. Returns the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_signal)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
            loop.add_signal_handler(signal.SIGHUP, self._stop.set)  # a closing terminal may send it twice
        watchers: list[asyncio.Task[None]] = []
        try:
            for child in self._children.values():
                await self._start(child, bootstrap=child.node.bootstrap)
            watchers = [loop.create_task(self._watch(child)) for child in self._children.values()]
            for watcher in watchers:
                watcher.add_done_callback(self._on_watcher_end)
            failure = await self._until_ready()
            if failure:
                self._report(failure)
                return EXIT_FAILED
            if not self._stop.is_set():
                self._announce()
            while not self._stop.is_set():
                with contextlib.suppress(OSError):  # as while an editor replaces the file
                    self.refresh()
                await self._pause(REFRESH_S)
            return EXIT_DONE
        finally:
            self._stop.set()
            await self._stop_all()
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                loop.remove_signal_handler(number)
            await asyncio.gather(*watchers)

    def _on_signal(self) -> None:
        if self._stop.is_set():
            self._kill.set()
        self._stop.set()

    def _on_watcher_end(self, watcher: asyncio.Task[None]) -> None:
        """Stop the cluster if a node can no longer be watched or restarted. `run` then raises the error."""
        if not watcher.cancelled() and watcher.exception() is not None:
            self._stop.set()

    async def _start(self, child: _Child, *, bootstrap: bool) -> None:
        node = child.node
        async with child.starting:
            if self._stop.is_set():
                return
            command = (*self.command(node), *(["--bootstrap"] if bootstrap else []))
            child.process = await start_logged(command, node.log, node_environment(os.environ))

    async def _until_ready(self) -> str:
        """Wait until every node serves or a signal arrives. Returns the reason for a failure, or else ""."""
        time_s = asyncio.get_running_loop().time
        began_s = reported_s = time_s()
        missing = dict.fromkeys(self._children, "")
        while missing and not self._stop.is_set():
            for node_id in list(missing):
                child = self._children.get(node_id)
                if child is not None and not (child.running or self.restart or layout.was_removed(child.node)):
                    return f"{_how_it_ended(child)}\n{_tail(child.node)}"
                missing[node_id] = "" if child is None else await _why_not_ready(child.node)
                if not missing[node_id]:
                    del missing[node_id]
            reasons = "; ".join(f"{node_id}: {why}" for node_id, why in missing.items())
            if missing and time_s() - began_s > self.ready_s_max:
                tails = "\n".join(_tail(self._children[node_id].node) for node_id in missing)
                return f"not ready after {self.ready_s_max:.0f} s: {reasons}\n{tails}"
            if missing and time_s() - reported_s > WAITING_REPORT_S:
                reported_s = time_s()
                self._report(f"waiting for {reasons}")
            if missing:
                await self._pause(POLL_S)
        return ""

    def _announce(self) -> None:
        layout.announce(self.cluster, self._pids())
        self._announced = True
        nodes = [child.node for child in self._children.values()]
        line = (
            f"ready {len(nodes)} nodes of cluster {self.cluster.cluster_id};"
            f" endpoints {','.join(node.api for node in nodes)}; dashboard http://{nodes[0].http}/"
        )
        if nodes[0].tls:
            tokens, certificates = (",".join(node.tls[name] for node in nodes) for name in nodes[0].tls)
            files = self.cluster.folder / layout.TLS_FOLDER
            self._report(f"TLS with tokens at {tokens}, with client certificates at {certificates}; files in {files}")
        if self.greeting:
            self._report(self.greeting)
        print(line, file=self.out, flush=True)

    async def _watch(self, child: _Child) -> None:
        """Report when a node exits. With `restart`, start it again, with a backoff while it keeps failing."""
        backoff = Backoff(RESTART_DELAY_S_MIN, RESTART_DELAY_S_MAX)
        while child.process is not None:
            began_s = asyncio.get_running_loop().time()
            await child.process.wait()
            if self._stop.is_set():
                return
            if layout.was_removed(child.node):
                del self._children[child.node.id]
                self._report(f"{child.node.id} was removed from the cluster; the others go on without it")
                return
            if not self.restart:
                if not self._announced:
                    return  # `_until_ready` reports it
                self._report(
                    f"{_how_it_ended(child)}; start it again with: garbagetruck serve --config {child.node.config}"
                )
                return
            if asyncio.get_running_loop().time() - began_s > RESTART_DELAY_S_MAX:
                backoff.reset()
            delay_s = backoff.next_s()
            self._report(f"{_how_it_ended(child)}; starting it again in {delay_s:g} s")
            await self._pause(delay_s)
            await self._start(child, bootstrap=self._needs_bootstrap(child.node))
            if self._announced:
                layout.announce(self.cluster, self._pids())

    def _needs_bootstrap(self, node: LocalNode) -> bool:
        """Whether a restart must bootstrap the node: it has no identity yet, and the cluster was never ready.

        Later, an empty folder means a lost disk. A majority of those would begin a second history under the old name.
        """
        return node.bootstrap and not self._announced and not (node.data_dir / "node.json").exists()

    async def _stop_all(self) -> None:
        """SIGTERM one node after the other, so that each leader hands over to a node that stays; kill after a bound.

        A second signal kills all that are left at once.
        """
        for child in self._children.values():
            async with child.starting:
                running = child.running
            if running and not self._kill.is_set():
                await self._end(child)
        for child in self._children.values():
            if child.running and child.process is not None:
                child.process.kill()
                await child.process.wait()

    async def _end(self, child: _Child) -> None:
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
                self._report(
                    f"{child.node.id} (pid {process.pid}) did not end within {STOP_TIMEOUT_S:.0f} s; killing it"
                )
            process.kill()
        await ended

    async def _pause(self, seconds: float) -> None:
        """Sleep, but not past a signal."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()

    def _pids(self) -> Mapping[str, int]:
        return {node_id: child.process.pid for node_id, child in self._children.items() if child.process is not None}

    def _report(self, text: str) -> None:
        with contextlib.suppress(OSError):  # the terminal may be closed, and the nodes must still be stopped
            print(_for_terminal(text), file=self.err, flush=True)


def _for_terminal(text: str) -> str:
    """The text may have several lines, such as the end of a node's log."""
    return "up: " + "\n".join(map(printable, text.split("\n")))


async def _why_not_ready(node: LocalNode) -> str:
    """Why the node's `/readyz` does not answer 200; empty if it does."""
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
        return "" if b" 200 " in head.splitlines()[0] else ", ".join(json.loads(body)["reasons"])
    except (OSError, TimeoutError, ValueError, LookupError):
        return "it does not answer yet"  # it may still be reading its disk


def _how_it_ended(child: _Child) -> str:
    process = child.process
    assert process is not None
    code = process.returncode or 0
    how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
    return f"{child.node.id} (pid {process.pid}) {how}"


def _tail(node: LocalNode) -> str:
    """The last lines of a node's log, to show why it does not serve."""
    try:
        lines = node.log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_TAIL_LINES:]
    except OSError:
        lines = []
    return "\n".join([f"  the end of {node.log}:", *(f"  | {line}" for line in lines)])
