"""The node's process, as the test's process sees it.

A process of its own keeps the node apart from whatever a test does to its own: frozen clocks, forks, patched sockets
and logging. It ends when its pipe closes, so it never outlives the tests.
"""

import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import suppress

from garbagetruck.base.children import python
from garbagetruck.base.platforms import IS_LINUX
from garbagetruck.testing.messages import GREETING, Call, ClusterError, Done, Pipe, Request

HOST = "127.0.0.1"
EXIT_S_MAX = 10.0


def reserve_port() -> socket.socket:
    """Hold a free port without listening. The node can listen on it, and nobody else is given it in between."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((HOST if IS_LINUX else "", 0))  # elsewhere two sockets cannot have the very same address
    return reservation


class NodeProcess:
    """Starts at its first request, and again after it has ended. One request at a time."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._running: tuple[subprocess.Popen[bytes], Pipe] | None = None

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def ask(self, request: Request, answer: Callable[[Call], bytes] | None = None) -> Done:
        """Raises `ClusterError` if the process has died. After that, or an interruption, it is stopped."""
        is_new = self._running is None
        _, pipe = self._running = self._running or self._start()
        try:
            if is_new and not any(line.endswith(GREETING) for line in pipe.incoming):
                raise EOFError  # noqa: TRY301 - as from `receive`
            pipe.send(request)
            while isinstance(message := pipe.receive(), Call):
                assert answer is not None, "only `advance` runs cleanups"
                pipe.send(answer(message))
        except BaseException as error:
            self.stop()
            if isinstance(error, EOFError | ConnectionError):
                raise ClusterError("the test cluster's node has ended; its standard error says why") from None
            raise
        assert isinstance(message, Done), message
        return message

    def stop(self) -> None:
        """Idempotent."""
        running = self._running
        self._running = None
        if running is None:
            return
        process, pipe = running
        with suppress(OSError):  # it has died, with a request unread
            pipe.outgoing.close()
        if hasattr(os, "fork"):  # a forked child of the test may hold the pipe open
            process.terminate()
        try:
            process.wait(EXIT_S_MAX)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        pipe.incoming.close()

    def _start(self) -> tuple[subprocess.Popen[bytes], Pipe]:
        process = subprocess.Popen(  # noqa: S603 - this Python, and a module of this package
            [*python(), "-m", "garbagetruck.testing.server", str(self._port)],
            env={"GRPC_VERBOSITY": "ERROR", **os.environ},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for the tests
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),  # the same on Windows
        )
        assert process.stdout and process.stdin
        return process, Pipe(process.stdout, process.stdin)
