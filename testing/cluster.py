"""`Cluster`, the object through which a test controls its cluster.

When a test fast-forwards time, two clocks must move. The node runs in a child process, and advances its own clock.
`Clients` advances the clock of the clients in the test's process.
"""

import asyncio
import json
import os
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from garbagetruck.base.roots import ID_FILE
from garbagetruck.client.errors import invalid
from garbagetruck.client.observer import OBSERVERS
from garbagetruck.client.records.leases import Duration
from garbagetruck.client.records.translate import to_milliseconds
from garbagetruck.client.shared import SHARED
from garbagetruck.testing import messages
from garbagetruck.testing.clients import Clients
from garbagetruck.testing.functions import Calls, Function
from garbagetruck.testing.messages import Attempt, ClusterError
from garbagetruck.testing.process import HOST, NodeProcess, reserve_port

ADVANCE_MS_MAX = 100 * 365 * 86_400_000
CREDENTIAL_VARIABLES = ("TOKEN", "TOKEN_FILE", "TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY", "INSECURE_PLAINTEXT")
"""The GARBAGETRUCK_* variables that are unset during a test, because they hold credentials for another cluster."""


class Cluster:
    """A cluster of one real node for tests, whose clock stands still until you call `advance`.

    Each `with` block starts with an empty cluster, and sets GARBAGETRUCK_ENDPOINTS so that your code finds it. Cleanups
    run only during `advance` and `erase`, and the grace is 2 seconds. `erase` never waits for its timeout. With pytest,
    use the fixture `garbagetruck_cluster`. Except for `start` and `close`, the methods raise `ClusterError` outside the
    `with` block.

    Args:
        stays: Whether the node's process keeps running after the block, so that entering again is fast. You must then
            call `close` at the end.

    Example:
        with garbagetruck.testing.Cluster() as cluster:
            with garbagetruck.temp_file() as report:
                report.hand_over("1h")
            cluster.advance("59m")
            assert report.path.exists()
            cluster.advance("2m")
            assert not report.path.exists()
    """

    root: Path
    """The default folder of `temp_dir` and `temp_file`.

    Each `with` block gets a new folder, and deletes it at its end.
    """

    def __init__(self, *, stays: bool = False) -> None:
        self.base_folder: Path | None = None
        """An additional folder, below which `temp_dir` and `temp_file` accept any `dir` argument.

        Set it before entering the cluster's `with` block.
        """
        self._stays = stays
        self._port: socket.socket | None = None
        self._process: NodeProcess | None = None
        self._entered: ExitStack | None = None
        self._request_lock = threading.RLock()
        self._is_advancing = False
        self._erasing_lock = threading.RLock()
        self._clients = Clients(run_cleanups=self._run_cleanups_for_erase)
        self._functions: dict[str, Function] = {}
        self._cleaned: list[str] = []
        self._attempts: list[Attempt] = []

    @property
    def endpoints(self) -> str:
        """The node's address as `"host:port"`, to pass to `connect`, `connect_sync` or `--endpoints`."""
        if self._port is None:
            raise ClusterError("the test cluster is not running; use it in a `with` block")
        return f"{HOST}:{self._port.getsockname()[1]}"

    @property
    def cleaned(self) -> list[str]:
        """The names of the resources that have been cleaned so far, in the order of their cleanup."""
        self._fetch_results()
        return list(self._cleaned)

    @property
    def cleanups(self) -> list[Attempt]:
        """Every call of a cleanup handler so far, in order, including the calls that failed."""
        self._fetch_results()
        return list(self._attempts)

    # -- Handlers ------------------------------------------------------------------------------------------------------

    def handle(self, name: str, function: Function | None = None, /, **options: object) -> None:
        """Set up a cleanup handler, either with your own function or with a real handler's configuration.

        The cleanups of a handler that you have not set up succeed, and are recorded in `cleanups`. They delete nothing,
        except for temporary files and for files in `root`.

        Args:
            name: The handler's name, as cleanups refer to it.
            function: Called with a `Task` for each cleanup during `advance`, like the function of `Truck.work`. An
                exception is a failed attempt, which is retried, but a failed assertion fails the test.
            **options: The keys of a `[handlers.NAME]` table. With a function, you can pass the limits and `may_keep`.
                Without one, configure a real handler, as in `kind="file", roots=[tmp_path]`.

        Raises:
            ClusterError: The options are not valid, both `function` and `kind` were given, or a real handler is set up
                after a lease has already used its name.

        Example:
            rows = {"42": "pending"}
            cluster.handle("rows", lambda task: rows.pop(task.parameters["id"]))
            with garbagetruck.connect_sync() as truck:
                truck.acquire("uploads/42", ttl="1h", cleanup="rows:id=42")
            cluster.advance("2h")
            assert rows == {}
        """
        given: object = function
        if given is not None and (not callable(given) or "kind" in options):
            raise ClusterError(f"handler {name!r}: give either a function that takes a task, or a `kind` with options")
        table = json.loads(json.dumps(options, default=os.fspath))
        if function is not None:
            table["kind"] = messages.FUNCTION
        self._register_handlers({name: table}, None)
        if function is not None:
            self._functions[name] = function

    def load_handlers(self, file: str | os.PathLike[str]) -> None:
        """Set up real handlers from a configuration file. You can replace some of them afterwards with `handle`.

        Args:
            file: The path of a TOML file with `[handlers.NAME]` tables.

        Raises:
            ClusterError: The file is not valid, a handler cannot start, or a lease has already used a handler's name.
        """
        self._register_handlers({}, os.fspath(file))

    def _register_handlers(self, tables: dict[str, Any], file: str | None) -> None:
        self._send_request(messages.Handle(tables, file, dict(os.environ), str(Path.cwd())))

    # -- Time ----------------------------------------------------------------------------------------------------------

    def advance(self, duration: Duration) -> None:
        """Move the cluster's clock forward, and return when every cleanup that has become due is done.

        Open sessions and blocks stay alive, but a lease without a session expires after its TTL. This call blocks, so
        use `advance_async` if a handler's function or a worker needs the test's event loop.

        Args:
            duration: How much time passes, in seconds, as a `timedelta`, or as a string such as "1h".

        Raises:
            InvalidArgument: `duration` is malformed, negative, or more than 100 years.
            ClusterError: A worker runs on the event loop that this call would block, or does not connect.
            AssertionError: An assertion has failed in a function that was passed to `handle`.
        """
        with suppress(RuntimeError):  # this thread has no running event loop
            loop = asyncio.get_running_loop()
            blocked = [offer.handler for offer, worker_loop in self._clients.workers.copy() if worker_loop is loop]
            if blocked:
                raise ClusterError(
                    f"`advance` would block the loop on which the worker for {blocked[0]!r} runs; "
                    "write `await cluster.advance_async(...)`"
                )
        self._advance(duration, None)

    async def advance_async(self, duration: Duration) -> None:
        """Move the cluster's clock forward like `advance`, without blocking the event loop.

        Asynchronous functions that were passed to `handle` run on the caller's event loop.

        Args:
            duration: How much time passes, in seconds, as a `timedelta`, or as a string such as "1h".

        Raises:
            InvalidArgument: `duration` is malformed, negative, or more than 100 years.
            ClusterError: A worker of this process does not connect.
            AssertionError: An assertion has failed in a function that was passed to `handle`.
        """
        await asyncio.sleep(0)  # this lets a worker whose task was just created register itself first
        await asyncio.to_thread(self._advance, duration, asyncio.get_running_loop())

    def _run_cleanups_for_erase(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Run the cleanups that are due now. Concurrent calls of `erase` take turns."""
        with self._erasing_lock:
            if loop is None:
                self.advance(0)
            else:
                self._advance(0, loop)

    def _advance(self, duration: Duration, loop: asyncio.AbstractEventLoop | None) -> None:
        duration_ms = to_milliseconds(duration, "duration")
        clients = self._clients
        if not 0 <= duration_ms <= ADVANCE_MS_MAX:
            raise invalid("duration", f"is {duration!r}; time only goes forward, by at most 100 years")
        self._require_idle_node_process()
        with self._request_lock:
            clients.skip(duration_ms)
            if clients.outage:  # the cluster's clock stands still during an outage
                return
            silent = frozenset(each.id for each in clients.sessions.copy() if not each.is_beating)
            workers = {offer.handler: offer.root is not None for offer, _ in clients.workers.copy()}
            calls = Calls(self._functions, loop)
            self._send_request(messages.Advance(duration_ms, silent, workers), calls.answer)
        if calls.error is not None:
            raise calls.error

    # -- Faults --------------------------------------------------------------------------------------------------------

    def crash(self, holder: str | None = None) -> None:
        """Stop the heartbeats of a holder's open sessions, as `kill -9` would. They expire during a later `advance`.

        You can leave a crashed `with` block without an error, but a keep in it raises. Sessions that the holder opens
        later work normally, as after a restart.

        Args:
            holder: The holder's name, such as `lease.holder`. None crashes all holders.

        Raises:
            ClusterError: There is no such holder with a session or lease, so the test would prove nothing.

        Example:
            with garbagetruck.temp_dir() as work:
                cluster.crash()
                cluster.advance("1m")
                assert not work.path.exists()
        """
        self._send_request(messages.Crash(holder))
        self._clients.crash(holder)

    @contextmanager
    def unavailable(self) -> Iterator[None]:
        """Return a context manager that simulates an outage of the cluster while its body runs.

        The node's port is closed, and calls from this process fail without waiting for their timeout. The cluster's
        clock stands still, so no lease expires. `advance` then moves only the clients' time, which sets the length of
        the outage.

        Raises:
            ClusterError: An outage is already being simulated.

        Example:
            with garbagetruck.temp_dir() as work, cluster.unavailable():
                cluster.advance("1h")
                assert work.lease.in_doubt
        """
        if self._clients.outage:
            raise ClusterError("the test cluster is unavailable already")
        self._clients.outage = "the test has made the cluster unavailable"
        try:
            self._send_request(messages.Serve(is_open=False))
            yield
        finally:
            try:
                self._send_request(messages.Serve(is_open=True))
            finally:
                self._clients.outage = ""
        self._clients.send_heartbeats()

    # -- Starting and stopping -----------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if self._entered is not None:
            raise ClusterError("the test cluster is in use already")
        with ExitStack() as stack:
            if not self._stays:
                stack.callback(self.close)
            base = self.base_folder and self.base_folder.resolve()
            self._reset(base)
            stack.callback(shutil.rmtree, self.root, ignore_errors=True)
            if base is not None:
                stack.callback((base / ID_FILE).unlink, missing_ok=True)
            # GARBAGETRUCK_DIR is unset, unless it lies below the base folder, which means that a fixture has set it.
            if base not in Path(os.environ.get("GARBAGETRUCK_DIR", "")).parents:
                stack.enter_context(_override_variable("DIR", None))
            stack.callback(self._end_open_blocks)
            stack.enter_context(_override_variable("ENDPOINTS", self.endpoints))
            for name in CREDENTIAL_VARIABLES:
                stack.enter_context(_override_variable(name, None))
            self._entered = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        entered = self._entered
        self._entered = None
        if entered is not None:
            entered.close()

    def _end_open_blocks(self) -> None:
        """End the `with` blocks for temporary files that the test has left open.

        Otherwise the client would take their leases again during the next test.
        """
        for holder in {each.holder for each in self._clients.sessions.copy() if each.holder.startswith("temp@")}:
            self._clients.crash(holder)
        for (endpoints, *_), truck in SHARED._trucks.copy().items():  # noqa: SLF001 - nobody else may end open blocks
            if endpoints in self._clients.addresses:
                truck.wrapped.leasing.blocks.clear()
        SHARED.close_idle()

    def start(self) -> str:
        """Start the node before the first `with` block, if it is not running yet.

        Returns:
            The node's address, as in `endpoints`.
        """
        if self._process is None:
            self._reset()
        return self.endpoints

    def close(self) -> None:
        """Stop the node's process. Calling this again does nothing.

        The call is needed only if the cluster was created with `stays=True`, or started with `start`.
        """
        if self._port is not None and self._process is not None:
            OBSERVERS.remove(self._clients)
            self._process.stop()
            self._port.close()
        self._port = None
        self._process = None

    def _reset(self, base: Path | None = None) -> None:
        """Replace the cluster with an empty one, and start the node's process if needed."""
        if self._port is None or self._process is None:
            self._port = reserve_port()
            self._process = NodeProcess(self._port.getsockname()[1])
            self._clients.addresses = frozenset({self.endpoints, self.endpoints.replace(HOST, "localhost")})
            OBSERVERS.add(self._clients)
        self._functions = {}
        self._cleaned = []
        self._attempts = []
        self._clients.outage = ""
        for session in self._clients.sessions.copy():
            if not session.is_beating:
                del self._clients.sessions[session]
        self._record_response(self._process.send_request(messages.Reset(str(base or ""))))

    # -- Requests ------------------------------------------------------------------------------------------------------

    def _fetch_results(self) -> None:
        if self._entered is not None and not self._is_advancing:
            self._send_request(messages.AskResults())

    def _require_idle_node_process(self) -> NodeProcess:
        """Return the node's process. Raise `ClusterError` if the cluster is not running, or during `advance`."""
        if self._entered is None or self._process is None or not self._process.is_running:
            raise ClusterError("the test cluster is not running; use it within its test, or its `with` block")
        if self._is_advancing:
            raise ClusterError("`advance` has not returned yet; make this call before or after `advance`")
        return self._process

    def _send_request(self, request: messages.Request, answer: Callable[[messages.Call], bytes] | None = None) -> None:
        # Check before taking the lock, because `advance` may hold the lock while it waits for this thread's event loop.
        process = self._require_idle_node_process()
        with self._request_lock:
            self._is_advancing = answer is not None
            try:
                self._record_response(process.send_request(request, answer))
            finally:
                self._is_advancing = False

    def _record_response(self, done: messages.Done) -> None:
        self.root = Path(done.root)
        self._cleaned += done.cleaned
        self._attempts += done.attempts
        if done.problem:
            raise ClusterError(done.problem)


@contextmanager
def _override_variable(name: str, value: str | None) -> Iterator[None]:
    """Set the environment variable GARBAGETRUCK_<name> while the body runs, or unset it if `value` is None."""
    key = f"GARBAGETRUCK_{name}"

    def set_or_unset_variable(stored: str | None) -> None:
        os.environ.pop(key, None)
        if stored is not None:
            os.environ[key] = stored

    before = os.environ.get(key)
    set_or_unset_variable(value)
    try:
        yield
    finally:
        set_or_unset_variable(before)
