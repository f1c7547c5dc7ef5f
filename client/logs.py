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

CLIENT_THREAD = "garbagetruck-client"
RECORDS_WAITING_MAX = 10_000
"""Behind a handler that blocks, the oldest records are dropped."""
HANDLER_S_MAX = 0.1
"""The client's thread waits this long, so that a warning usually appears before the call's result."""

_waiting: deque[tuple[Context, logging.LogRecord]] = deque(maxlen=RECORDS_WAITING_MAX)
_writing = threading.Lock()


def logger_of(name: str) -> logging.Logger:
    """Applications configure loggers by name, so a name stays when its module moves."""
    logger = logging.getLogger(f"garbagetruck.client.{name}")
    logger.addFilter(_filter)  # a parent's filter would not see its children's records
    return logger


def _filter(record: logging.LogRecord) -> bool:
    if not (message := record.getMessage()).isprintable():
        record.msg, record.args = printable(message), ()
    if threading.current_thread().name != CLIENT_THREAD:
        return True
    _waiting.append((copy_context(), record))
    if _writing.acquire(blocking=False):
        try:
            _thread.start_new_thread(_write, ())  # `Thread.start` would wait for any finalizer on the new thread
        except RuntimeError:  # Python is ending, or has no room for a thread
            _write()
        if _writing.acquire(timeout=HANDLER_S_MAX):
            _writing.release()
    return False


def _write() -> None:
    """Call it with the lock, which it releases."""
    while True:
        while _waiting:
            context, record = _waiting.popleft()
            with suppress(Exception):
                context.run(logging.getLogger(record.name).handle, record)
        _writing.release()
        if not (_waiting and _writing.acquire(blocking=False)):
            return
