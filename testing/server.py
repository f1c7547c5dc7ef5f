"""The main program of the test node's process, which handles the test's requests one at a time.

It is started as `python -m garbagetruck.testing.server PORT`.
"""

import asyncio
import gc
import itertools
import os
import shutil
import signal
import sys
import tempfile
import threading
import traceback
from pathlib import Path
from pickle import UnpicklingError
from typing import Any, NoReturn, assert_never

import structlog
from structlog.typing import EventDict

from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.node.logs import configure_logs
from garbagetruck.cluster.raft.network import Loop
from garbagetruck.testing import messages
from garbagetruck.testing.messages import GREETING, ClusterError, Pipe
from garbagetruck.testing.node import NODE_ID, TestNode


class Server:
    """Handles the test's requests with one `TestNode` at a time.

    All data lives in `folder`, which is deleted at exit.
    """

    def __init__(self, pipe: Pipe, port: int, folder: Path) -> None:
        self._pipe = pipe
        self._port = port
        self._folder = folder
        self._numbers = itertools.count()
        self._received: asyncio.Queue[Any] = asyncio.Queue()
        self._calling = asyncio.Lock()
        self._node: TestNode | None = None

    async def run(self) -> NoReturn:
        loop = asyncio.get_running_loop()
        signal.signal(signal.SIGTERM, lambda *_: self.exit_process())
        threading.Thread(target=self._read_requests, args=(loop,), daemon=True).start()
        while True:
            request = await self._received.get()
            problem = ""
            try:
                await self._serve(request)
            except (ClusterError, SettingsError, HandlerSettingsError) as error:
                problem = str(error)
            async with self._calling:  # the test's function may still be running, if its attempt timed out
                assert self._node is not None
                machine = self._node.machine
                self._pipe.send(messages.Done(problem, machine.cleaned_names, machine.attempts, str(self._node.root)))
                machine.cleaned_names = []
                machine.attempts = []

    def exit_process(self, error: BaseException | None = None) -> NoReturn:
        """Delete the data folder and exit immediately.

        The node's state is disposable, so it is not shut down cleanly.
        """
        if error is not None:
            traceback.print_exception(error)
        shutil.rmtree(self._folder, ignore_errors=True)
        os._exit(0 if error is None else 1)

    def _read_requests(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            while True:
                loop.call_soon_threadsafe(self._received.put_nowait, self._pipe.receive())
        except EOFError, OSError, UnpicklingError:
            self.exit_process()

    async def _serve(self, request: messages.Request) -> None:
        node = self._node
        if isinstance(request, messages.Reset):
            await self._reset(request.base_folder)
            return
        assert node is not None, "the first request must be a reset"
        match request:
            case messages.Handle():
                await node.handle(request)
            case messages.Advance():
                await node.advance(request)
            case messages.Crash(holder):
                node.crash(holder)
            case messages.Serve(is_open):
                await node.set_api_port_open(is_open=is_open)
            case messages.AskResults():
                pass
            case _:
                assert_never(request)

    async def _reset(self, base_folder: str) -> None:
        if self._node is not None:
            await self._node.stop()
            shutil.rmtree(self._node.settings.node.data_dir, ignore_errors=True)
        number = next(self._numbers)
        folder = self._folder / str(number)
        folder.mkdir()
        self._node = TestNode(folder, self._port, number, self._call_function_in_test_process, self.exit_process)
        await self._node.begin(base_folder)

    async def _call_function_in_test_process(self, call: messages.Call) -> bytes:
        """Ask the test's process to run a handler function, and return its response.

        The exchange is shielded from cancellation, so that a late response is not mistaken for the next request.
        """

        async def send_call_and_await_response() -> bytes:
            async with self._calling:
                self._pipe.send(call)
                answer: bytes = await self._received.get()
                return answer

        return await asyncio.shield(send_call_and_await_response())


def _drop_operator_call_logs(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Drop the log events about operator calls. They bypass the log level, and are only noise in a test."""
    if event["event"] == "operator_call":
        raise structlog.DropEvent
    return event


def main() -> None:
    pipe = Pipe(os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb"))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # a handler's output goes to standard error, so that it cannot corrupt the pipe
    os.write(pipe.outgoing.fileno(), GREETING)
    configure_logs(level="warning", log_format="console", node_id=NODE_ID)
    structlog.configure(processors=[_drop_operator_call_logs, *structlog.get_config()["processors"]])
    server = Server(pipe, int(sys.argv[1]), Path(tempfile.mkdtemp(prefix="garbagetruck-test-")))

    async def run() -> None:
        try:
            await server.run()
        except Exception as error:  # noqa: BLE001 - the error is printed, and the test notices the exit
            server.exit_process(error)

    gc.freeze()  # a full garbage collection of all imported objects would take longer than a test
    asyncio.Runner(loop_factory=Loop).run(run())


if __name__ == "__main__":
    main()
