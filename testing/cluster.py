"""`Cluster`: what a test can do with its cluster. The node skips its own time, and `Clients` that of its clients."""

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
from garbagetruck.client.records import Duration
from garbagetruck.client.records.translate import milliseconds
from garbagetruck.client.shared import SHARED
from garbagetruck.testing import messages
from garbagetruck.testing.clients import Clients
from garbagetruck.testing.functions import Calls, Function
from garbagetruck.testing.messages import Attempt, ClusterError
from garbagetruck.testing.process import HOST, NodeProcess, reserve_port

ADVANCE_MS_MAX = 100 * 365 * 86_400_000
CREDENTIAL_VARIABLES = ("TOKEN", "TOKEN_FILE", "TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY")
"""After `GARBAGETRUCK_`. They are meant for another cluster."""


class Cluster:
    """A cluster of one real node. `with` gives it empty, and points GARBAGETRUCK_ENDPOINTS at it.

    Its time stands still, and no cleanup runs, except in `advance`. With `stays` the node's process outlasts the block
    until `close`, so that entering again is quick. Methods raise `ClusterError`.
    """

    root: Path
    """The default root of `temp_dir` and `temp_file`. Each `with` block has a new one, which goes with it."""

    def __init__(self, *, stays: bool = False) -> None:
        self.base_folder: Path | None = None
        """`temp_dir` and `temp_file` accept any `dir` below it. Set it before the `with` block."""
        self._stays = stays
        self._port: socket.socket | None = None
        self._process: NodeProcess | None = None
        self._entered: ExitStack | None = None
        self._asking = threading.RLock()
        self._is_advancing = False
        self._clients = Clients()
        self._functions: dict[str, Function] = {}
        self._cleaned: list[str] = []
        self._attempts: list[Attempt] = []

    @property
    def endpoints(self) -> str:
        """For `connect`, `connect_sync` and `--endpoints`."""
        if self._port is None:
            raise ClusterError("the test cluster does not run; use it in a `with` block")
        return f"{HOST}:{self._port.getsockname()[1]}"

    @property
    def cleaned(self) -> list[str]:
        """The names of the resources that were cleaned so far, in order."""
        self._refresh()
        return list(self._cleaned)

    @property
    def cleanups(self) -> list[Attempt]:
        """Each call of a handler so far, in order, also those that failed."""
        self._refresh()
        return list(self._attempts)

    # -- Handlers ------------------------------------------------------------------------------------------------------

    def handle(self, name: str, function: Function | None = None, /, **options: object) -> None:
        """Say what the handler `name` does. Without this, its cleanups succeed and are only recorded.

        `function(task)` is written like a worker's, and runs within `advance`. A failed assertion in it fails the test.
        `options` are the keys of a `[handlers.NAME]` table: with a function, the limits and `may_keep`; without one,
        those of a real handler, such as `kind="file", roots=[tmp_path]`.
        """
        given: object = function
        if given is not None and (not callable(given) or "kind" in options):
            raise ClusterError(f"handler {name!r}: give either a function that takes a task, or a `kind` with options")
        table = json.loads(json.dumps(options, default=os.fspath))
        self._handle({name: table if function is None else {**table, "kind": messages.FUNCTION}}, None)
        if function is not None:
            self._functions[name] = function

    def load_handlers(self, file: str | os.PathLike[str]) -> None:
        """Use the real handlers of a file of `[handlers.NAME]` tables. `handle` can replace some of them afterwards."""
        self._handle({}, os.fspath(file))

    def _handle(self, tables: dict[str, Any], file: str | None) -> None:
        self._ask(messages.Handle(tables, file, dict(os.environ), str(Path.cwd())))

    # -- Time ----------------------------------------------------------------------------------------------------------

    def advance(self, duration: Duration) -> None:
        """Let time pass, such as `"1h"`, and return when all that fell due is done. Open sessions live through it.

        It blocks. Use `advance_async` if a function or a worker needs the event loop of the test.
        """
        with suppress(RuntimeError):  # no loop runs here
            loop = asyncio.get_running_loop()
            if blocked := [offer.handler for offer, its_loop in self._clients.workers.copy() if its_loop is loop]:
                raise ClusterError(
                    f"`advance` would block the loop on which the worker for {blocked[0]!r} runs; "
                    "write `await cluster.advance_async(...)`"
                )
        self._advance(duration, None)

    async def advance_async(self, duration: Duration) -> None:
        """As `advance`, while the event loop goes on. Asynchronous functions of `handle` run on it."""
        await asyncio.sleep(0)  # a worker whose task was just created has to be known by then
        await asyncio.to_thread(self._advance, duration, asyncio.get_running_loop())

    def _advance(self, duration: Duration, loop: asyncio.AbstractEventLoop | None) -> None:
        duration_ms = milliseconds(duration, "duration")
        clients = self._clients
        if not 0 <= duration_ms <= ADVANCE_MS_MAX:
            raise invalid("duration", f"is {duration!r}; time only goes forward, by at most 100 years")
        self._require_idle()
        with self._asking:
            clients.skip(duration_ms)
            if clients.outage:  # cluster time stands still
                return
            silent = frozenset(each.id for each in clients.sessions.copy() if not each.is_beating)
            workers = {offer.handler: offer.root is not None for offer, _ in clients.workers.copy()}
            calls = Calls(self._functions, loop)
            self._ask(messages.Advance(duration_ms, silent, workers), calls.answer)
        if calls.error is not None:
            raise calls.error

    # -- Faults --------------------------------------------------------------------------------------------------------

    def crash(self, holder: str | None = None) -> None:
        """Stop a holder's open sessions as `kill -9` would; without `holder`, all. They expire in the next `advance`.

        They send nothing more. Leaving their `with` blocks is no error, except for a block that would have kept its
        resource. Sessions that the holder opens later are not affected, as after a restart.
        """
        self._ask(messages.Crash(holder))
        self._clients.crash(holder)

    @contextmanager
    def unavailable(self) -> Iterator[None]:
        """An outage: the port is closed, and cluster time stands still. `advance` says how long it lasts for clients.

        Calls from this process fail at once, as they would after their timeout.
        """
        if self._clients.outage:
            raise ClusterError("the test cluster is unavailable already")
        self._clients.outage = "the test has made the cluster unavailable"
        try:
            self._ask(messages.Serve(is_open=False))
            yield
        finally:
            try:
                self._ask(messages.Serve(is_open=True))
            finally:
                self._clients.outage = ""
        self._clients.beat()

    # -- Starting and stopping -----------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if self._entered is not None:
            raise ClusterError("the test cluster is in use already")
        with ExitStack() as stack:
            if not self._stays:
                stack.callback(self.close)
            self._reset(base := self.base_folder and self.base_folder.resolve())
            stack.callback(shutil.rmtree, self.root, ignore_errors=True)
            if base is not None:
                stack.callback((base / ID_FILE).unlink, missing_ok=True)
            if base not in Path(os.environ.get("GARBAGETRUCK_DIR", "")).parents:  # else a fixture has set it
                stack.enter_context(_variable("DIR", None))
            stack.callback(self._end_blocks)
            stack.enter_context(_variable("ENDPOINTS", self.endpoints))
            for name in CREDENTIAL_VARIABLES:
                stack.enter_context(_variable(name, None))
            self._entered = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        entered = self._entered
        self._entered = None
        if entered is not None:
            entered.close()

    def _end_blocks(self) -> None:
        """End the temporary blocks that the test has left open. They would register again in the next test."""
        for holder in {each.holder for each in self._clients.sessions.copy() if each.holder.startswith("temp@")}:
            self._clients.crash(holder)
        for (endpoints, *_), truck in SHARED._trucks.copy().items():  # noqa: SLF001 - nobody else may end open blocks
            if endpoints in self._clients.addresses:
                truck.wrapped.leasing.blocks.clear()
        SHARED.close_idle()

    def start(self) -> str:
        """Start the node ahead of the first `with` block, unless it runs. Returns `endpoints`."""
        if self._process is None:
            self._reset()
        return self.endpoints

    def close(self) -> None:
        """Stop the node. Idempotent."""
        if self._port is not None and self._process is not None:
            OBSERVERS.remove(self._clients)
            self._process.stop()
            self._port.close()
        self._port = self._process = None

    def _reset(self, base: Path | None = None) -> None:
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
        self._take(self._process.ask(messages.Reset(str(base or ""))))

    # -- Requests ------------------------------------------------------------------------------------------------------

    def _refresh(self) -> None:
        if self._entered is not None and not self._is_advancing:
            self._ask(messages.AskResults())

    def _require_idle(self) -> NodeProcess:
        if self._entered is None or self._process is None or not self._process.is_running:
            raise ClusterError("the test cluster does not run; use it within its test, or its `with` block")
        if self._is_advancing:
            raise ClusterError("`advance` has not returned yet; do this before or after it")
        return self._process

    def _ask(self, request: messages.Request, answer: Callable[[messages.Call], bytes] | None = None) -> None:
        process = self._require_idle()  # before the lock: `advance` may hold it, and wait for this thread's loop
        with self._asking:
            self._is_advancing = answer is not None
            try:
                self._take(process.ask(request, answer))
            finally:
                self._is_advancing = False

    def _take(self, done: messages.Done) -> None:
        self.root = Path(done.root)
        self._cleaned += done.cleaned
        self._attempts += done.attempts
        if done.problem:
            raise ClusterError(done.problem)


@contextmanager
def _variable(name: str, value: str | None) -> Iterator[None]:
    """Set or remove one of the client's variables for a while."""

    def store(stored: str | None) -> None:
        os.environ.pop(key, None)
        if stored is not None:
            os.environ[key] = stored

    before = os.environ.get(key := f"GARBAGETRUCK_{name}")
    store(value)
    try:
        yield
    finally:
        store(before)
