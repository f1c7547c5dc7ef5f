"""A TCP relay that stands for the network of one host."""

import select
import socket
import struct
import threading
import time
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

POLL_S = 0.2


class Relay(ThreadingTCPServer):
    """`with` runs it. Its `state` is "open", "reset" (connections are reset), or "dropped" (they pass nothing on)."""

    def __init__(self, target):
        host, _, port = target.partition(":")
        super().__init__((host, 0), _Connection)  # the target's certificate names this address
        self.target, self.address = (host, int(port)), f"{host}:{self.server_address[1]}"
        self.state = "open"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[POLL_S]).start()
        return self

    def __exit__(self, *_):
        self.state = "reset"
        self.shutdown()
        self.server_close()

    def service_actions(self):
        """New connections wait in the kernel, or a long cut would cost a thread and two sockets for each attempt."""
        while self.state == "dropped":
            time.sleep(POLL_S)

    def shutdown_request(self, request):
        """The base class would say goodbye before the reset."""
        request.close()


class _Connection(BaseRequestHandler):
    def handle(self):
        relay, near = self.server, self.request
        with suppress(OSError), socket.socket() as far:
            for each in (near, far):
                each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if relay.state == "open":
                far.connect(relay.target)
            while relay.state == "open":
                for source in select.select([near, far], [], [], POLL_S)[0]:
                    if relay.state != "open":
                        break
                    if not (received := source.recv(65_536)):
                        return
                    (far if source is near else near).sendall(received)
            while relay.state == "dropped":  # neither end learns anything, not even that the other has closed
                time.sleep(POLL_S)
