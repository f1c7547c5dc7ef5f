"""The client's loggers, which escape unprintable characters in every message.

For messages from the client's background thread, the program's log handlers run on a helper thread. Otherwise a handler
that blocks or raises would stop all heartbeats.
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
"""The most log records to queue while a log handler blocks. Beyond this, the oldest records are dropped."""
HANDLERS_S_MAX = 0.1
"""How long in each second the client's thread may wait for log handlers.

The wait lets a warning usually appear before the result of the call that caused it.
"""


class _Writer:
    """Passes log records from the client's thread to the log handlers, on a thread that exits when it is idle."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[Context, logging.LogRecord]] = deque(maxlen=RECORDS_WAITING_MAX)
        self._writing = threading.Lock()
        self._second = 0
        self._wait_budget_s = 0.0

    def add(self, record: logging.LogRecord) -> None:
        """Queue a record. If no writer thread is running, start one, and wait briefly for it to finish."""
        self._waiting.append((copy_context(), record))
        if not self._writing.acquire(blocking=False):
            return
        try:
            # Avoid `Thread.start`: it waits for the new thread, where garbage collection may run a blocking finalizer.
            _thread.start_new_thread(self._drain_queue, ())
        except RuntimeError:  # the interpreter is shutting down, or cannot start another thread
            self._drain_queue()
        began_s = monotonic_s()
        if int(began_s) != self._second:
            self._second = int(began_s)
            self._wait_budget_s = HANDLERS_S_MAX
        if self._writing.acquire(timeout=max(0.0, self._wait_budget_s)):
            self._writing.release()
        self._wait_budget_s -= monotonic_s() - began_s

    def _drain_queue(self) -> None:
        """Pass all queued records to their handlers. The caller must hold `_writing`, which this method releases."""
        while True:
            while self._waiting:
                context, record = self._waiting.popleft()
                with suppress(Exception):
                    context.run(logging.getLogger(record.name).handle, record)
            self._writing.release()
            if not (self._waiting and self._writing.acquire(blocking=False)):
                return


_WRITER = _Writer()


def get_client_logger(name: str) -> logging.Logger:
    """Return the logger `garbagetruck.client.<name>`, with the client's filter attached.

    Applications configure loggers by name, so do not change a logger's name when its module moves.
    """
    logger = logging.getLogger(f"garbagetruck.client.{name}")
    logger.addFilter(_escape_and_defer_log_record)  # a filter on a parent logger does not apply to its children
    return logger


def _escape_and_defer_log_record(record: logging.LogRecord) -> bool:
    """Escape the record's message. On the client's thread, queue the record and return False to defer its handling."""
    message = record.getMessage()
    if not message.isprintable():
        record.msg = printable(message)
        record.args = ()
    if threading.current_thread().name != CLIENT_THREAD:
        return True
    _WRITER.add(record)
    return False
