"""The node's process, as the test's process sees it.

A process of its own keeps the node apart from whatever a test does to its own: frozen clocks, forks, patched sockets
and logging. It ends when its pipe closes, so it never outlives the tests.
"""

import os
import socket
import subprocess
from collections.abc import Callable
from multiprocessing.connection import Connection

from garbagetruck.base.children import python
from garbagetruck.testing.messages import Call, ClusterError, Done, Request

HOST = "127.0.0.1"
EXIT_S_MAX = 10.0


def reserve_port() -> socket.socket:
    """Hold a free port without listening. The node can listen on it, and nobody else is given it in between."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((HOST, 0))
    return reservation


class NodeProcess:
    """Starts at its first request, and again after it has ended. One request at a time."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._running: tuple[subprocess.Popen[bytes], Connection] | None = None

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def ask(self, request: Request, answer: Callable[[Call], bytes] | None = None) -> Done:
        """Raises `ClusterError` if the process has died. After that, or an interruption, it is stopped."""
        _, pipe = self._running = self._running or self._start()
        try:
            pipe.send(request)
            while isinstance(message := pipe.recv(), Call):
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
        running, self._running = self._running, None
        if running is None:
            return
        process, pipe = running
        pipe.close()
        process.terminate()  # a forked child of the test may hold the pipe open
        try:
            process.wait(EXIT_S_MAX)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def _start(self) -> tuple[subprocess.Popen[bytes], Connection]:
        own, its = socket.socketpair()
        own.setblocking(True)  # whatever `socket.setdefaulttimeout` says
        its.setblocking(True)
        with its:
            process = subprocess.Popen(  # noqa: S603 - this Python, and a module of this package
                [*python(), "-m", "garbagetruck.testing.server", str(its.fileno()), str(self._port)],
                env={"GRPC_VERBOSITY": "ERROR", **os.environ},
                stdin=subprocess.DEVNULL,
                pass_fds=[its.fileno()],
                start_new_session=True,  # Ctrl-C is for the tests
            )
        return process, Connection(own.detach())
