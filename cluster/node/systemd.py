"""Tells a service manager about the node's state, as sd_notify(3) describes. Without one, it does nothing."""

import asyncio
import os
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from garbagetruck.base.units import US_PER_S

EXTEND_EVERY_S = 5
EXTEND_BY_S = 60
PINGS_PER_TIMEOUT = 4


class Notifier:
    """Never blocks and never raises: a node does not depend on its manager."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ

    def send(self, state: str) -> None:
        if not (address := self._environ.get("NOTIFY_SOCKET")):
            return
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(state.encode(), socket.MSG_DONTWAIT, f"\0{address[1:]}" if address[0] == "@" else address)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Extend the start's timeout during the block, and report readiness after it.

        A thread does it, because loading a large state may hold the main loop.
        """
        ended = threading.Event()
        extension = f"EXTEND_TIMEOUT_USEC={EXTEND_BY_S * US_PER_S}"

        def extend() -> None:
            while not ended.wait(EXTEND_EVERY_S):
                self.send(extension)

        self.send(extension)
        thread = threading.Thread(target=extend, name="notify", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
        self.send("READY=1")

    async def ping_watchdog(self) -> None:
        """Show that the main loop runs, until cancelled. Returns at once if this process has no watchdog."""
        timeout_us = self._environ.get("WATCHDOG_USEC", "")
        own = str(os.getpid())
        while timeout_us.isdecimal() and int(timeout_us) and self._environ.get("WATCHDOG_PID", own) == own:
            self.send("WATCHDOG=1")
            await asyncio.sleep(int(timeout_us) / US_PER_S / PINGS_PER_TIMEOUT)
