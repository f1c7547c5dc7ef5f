"""Starts and stops the test node's child process, and sends requests to it.

A separate process isolates the node from whatever a test does to its own process, such as freezing the clock, forking,
or patching sockets and logging. The child exits when its pipe closes, so it never outlives the tests.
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
    """Bind a socket to a free port without listening, so that the port stays reserved until the node listens on it."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    # Only Linux lets two sockets bind exactly the same address, so other systems reserve the wildcard address.
    reservation.bind((HOST if IS_LINUX else "", 0))
    return reservation


class NodeProcess:
    """The child process of the test node. It starts on demand, and handles one request at a time."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._running: tuple[subprocess.Popen[bytes], Pipe] | None = None

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def send_request(self, request: Request, answer: Callable[[Call], bytes] | None = None) -> Done:
        """Send a request and return the node's response. `answer` handles each `Call` that the node sends meanwhile.

        Raises `ClusterError` if the process has died. After any exception, including an interruption, the process is
        stopped.
        """
        is_new = self._running is None
        if self._running is None:
            self._running = self._start()
        _, pipe = self._running
        try:
            if is_new and not any(line.endswith(GREETING) for line in pipe.incoming):
                raise EOFError  # noqa: TRY301 - handled below, like an `EOFError` from `receive`
            pipe.send(request)
            while isinstance(message := pipe.receive(), Call):
                assert answer is not None, "the node must call cleanup functions only during `advance`"
                pipe.send(answer(message))
        except BaseException as error:
            self.stop()
            if isinstance(error, EOFError | ConnectionError):
                raise ClusterError("the test cluster's node has ended; its standard error says why") from None
            raise
        assert isinstance(message, Done), message
        return message

    def stop(self) -> None:
        """Stop the process if it is running, and wait for it to exit."""
        running = self._running
        self._running = None
        if running is None:
            return
        process, pipe = running
        with suppress(OSError):  # closing fails if the process died before reading a request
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
            start_new_session=True,  # Ctrl-C must reach only the tests, not the node
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),  # Windows needs this for Ctrl-C
        )
        assert process.stdout and process.stdin
        return process, Pipe(process.stdout, process.stdin)
