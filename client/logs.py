"""The client's loggers. Their messages are printable, whatever the names and errors in them hold.

The program's log handlers never run on the client's thread, where one that blocks or raises would stop all heartbeats.
"""

import _thread
import logging
import threading
from collections import deque
from contextlib import suppress
from contextvars import Context, copy_context

from garbagetruck.base.printing import printable
from garbagetruck.client.world import monotonic_s

CLIENT_THREAD = "garbagetruck-client"
RECORDS_WAITING_MAX = 10_000
"""Behind a handler that blocks, the oldest records are dropped."""
HANDLERS_S_MAX = 0.1
"""The client's thread waits this long in each second, so that a warning usually appears before the call's result."""


class _Writer:
    """Passes the records of the client's thread to the handlers, on a thread that lives while there are any."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[Context, logging.LogRecord]] = deque(maxlen=RECORDS_WAITING_MAX)
        self._writing = threading.Lock()
        self._second = 0
        self._patience_s = 0.0

    def add(self, record: logging.LogRecord) -> None:
        self._waiting.append((copy_context(), record))
        if not self._writing.acquire(blocking=False):
            return
        try:
            _thread.start_new_thread(self._write, ())  # `Thread.start` would wait for any finalizer on the new thread
        except RuntimeError:  # Python is ending, or has no room for a thread
            self._write()
        if int(began_s := monotonic_s()) != self._second:
            self._second = int(began_s)
            self._patience_s = HANDLERS_S_MAX
        if self._writing.acquire(timeout=max(0.0, self._patience_s)):
            self._writing.release()
        self._patience_s -= monotonic_s() - began_s

    def _write(self) -> None:
        """Call it with the lock, which it releases."""
        while True:
            while self._waiting:
                context, record = self._waiting.popleft()
                with suppress(Exception):
                    context.run(logging.getLogger(record.name).handle, record)
            self._writing.release()
            if not (self._waiting and self._writing.acquire(blocking=False)):
                return


_WRITER = _Writer()


def logger_of(name: str) -> logging.Logger:
    """Applications configure loggers by name, so a name stays when its module moves."""
    logger = logging.getLogger(f"garbagetruck.client.{name}")
    logger.addFilter(_filter)  # a parent's filter would not see its children's records
    return logger


def _filter(record: logging.LogRecord) -> bool:
    if not (message := record.getMessage()).isprintable():
        record.msg = printable(message)
        record.args = ()
    if threading.current_thread().name != CLIENT_THREAD:
        return True
    _WRITER.add(record)
    return False
