"""Reports the node's state to systemd with the sd_notify(3) protocol. Without a service manager, it does nothing."""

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
    """Sends notifications to systemd. Sending never blocks or raises, so that the node does not depend on systemd."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ

    def send(self, state: str) -> None:
        """Send a notification such as `READY=1` to `NOTIFY_SOCKET`, if that variable is set."""
        address = self._environ.get("NOTIFY_SOCKET")
        if not address:
            return
        if address.startswith("@"):  # "@" marks a socket in Linux's abstract namespace
            address = f"\0{address[1:]}"
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(state.encode(), socket.MSG_DONTWAIT, address)

    @contextmanager
    def report_startup(self) -> Iterator[None]:
        """Keep extending systemd's start timeout while the block runs, and report `READY=1` when it has succeeded.

        A thread sends the extensions, because loading a large state may block the main loop.
        """
        ended = threading.Event()
        extension = f"EXTEND_TIMEOUT_USEC={EXTEND_BY_S * US_PER_S}"

        def keep_extending_timeout() -> None:
            while not ended.wait(EXTEND_EVERY_S):
                self.send(extension)

        self.send(extension)
        thread = threading.Thread(target=keep_extending_timeout, name="notify", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
        self.send("READY=1")

    async def ping_watchdog(self) -> None:
        """Ping systemd's watchdog until cancelled, to show that the main loop is responsive.

        Return immediately if no watchdog is configured for this process.
        """
        timeout_us = self._environ.get("WATCHDOG_USEC", "")
        own_pid = str(os.getpid())
        while timeout_us.isdecimal() and int(timeout_us) and self._environ.get("WATCHDOG_PID", own_pid) == own_pid:
            self.send("WATCHDOG=1")
            await asyncio.sleep(int(timeout_us) / US_PER_S / PINGS_PER_TIMEOUT)
