"""The node's process: `python -m garbagetruck.testing.server PORT`. It serves the test's requests in turn."""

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
    """Keeps one `TestNode` running in `folder`, which it removes when the process ends."""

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
        signal.signal(signal.SIGTERM, lambda *_: self.end())
        threading.Thread(target=self._receive, args=(loop,), daemon=True).start()
        while True:
            request = await self._received.get()
            problem = ""
            try:
                await self._serve(request)
            except (ClusterError, SettingsError, HandlerSettingsError) as error:
                problem = str(error)
            async with self._calling:  # a function may still run whose attempt has timed out
                assert self._node is not None
                machine = self._node.machine
                self._pipe.send(messages.Done(problem, machine.cleaned_names, machine.attempts, str(self._node.root)))
                machine.cleaned_names = []
                machine.attempts = []

    def end(self, error: BaseException | None = None) -> NoReturn:
        """Nothing here is worth an orderly stop."""
        if error is not None:
            traceback.print_exception(error)
        shutil.rmtree(self._folder, ignore_errors=True)
        os._exit(0 if error is None else 1)

    def _receive(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            while True:
                loop.call_soon_threadsafe(self._received.put_nowait, self._pipe.receive())
        except (EOFError, OSError, UnpicklingError):
            self.end()

    async def _serve(self, request: messages.Request) -> None:
        node = self._node
        if isinstance(request, messages.Reset):
            await self._reset(request.base_folder)
            return
        assert node is not None, "the first request is a reset"
        match request:
            case messages.Handle():
                await node.handle(request)
            case messages.Advance():
                await node.advance(request)
            case messages.Crash(holder):
                node.crash(holder)
            case messages.Serve(is_open):
                await node.serve_clients(is_open=is_open)
            case messages.AskResults():
                pass
            case _:
                assert_never(request)

    async def _reset(self, base_folder: str) -> None:
        if self._node is not None:
            await self._node.stop()
            shutil.rmtree(self._node.settings.node.data_dir, ignore_errors=True)
        folder = self._folder / str(number := next(self._numbers))
        folder.mkdir()
        self._node = TestNode(folder, self._port, number, self._call_test, self.end)
        await self._node.begin(base_folder)

    async def _call_test(self, call: messages.Call) -> bytes:
        async def exchange() -> bytes:
            async with self._calling:
                self._pipe.send(call)
                answer: bytes = await self._received.get()
                return answer

        return await asyncio.shield(exchange())


def _without_operators(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Their calls are logged at any level, but here the test is the only operator."""
    if event["event"] == "operator_call":
        raise structlog.DropEvent
    return event


def main() -> None:
    pipe = Pipe(os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb"))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # a handler may print
    os.write(pipe.outgoing.fileno(), GREETING)
    configure_logs(level="warning", log_format="console", node_id=NODE_ID)
    structlog.configure(processors=[_without_operators, *structlog.get_config()["processors"]])
    server = Server(pipe, int(sys.argv[1]), Path(tempfile.mkdtemp(prefix="garbagetruck-test-")))

    async def run() -> None:
        try:
            await server.run()
        except Exception as error:  # noqa: BLE001 - it is printed, and the test is told by the end of the process
            server.end(error)

    gc.freeze()  # a full collection of all that was imported would take longer than a test
    asyncio.Runner(loop_factory=Loop).run(run())


if __name__ == "__main__":
    main()
