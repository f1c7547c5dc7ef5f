"""The log of a node's process: its own lines and those of libraries, in one format.

A line is written at once, and a line that cannot be written never ends the node. The node's own lines do not pass
through the module `logging`, which would triple their cost: the leader writes one for each cleanup.
"""

import contextlib
import json
import logging
import sys
import threading
import time
import traceback
from collections import UserString
from collections.abc import Callable
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, TextIO

import structlog
from structlog.typing import EventDict, Processor

from garbagetruck.base.printing import printable
from garbagetruck.base.units import NS_PER_S

_LIBRARIES = ("aiohttp", "asyncio", "grpc", "httpcore2", "httpx2", "pysyncobj")


def configure_logs(
    *,
    level: str,
    log_format: str,
    node_id: str,
    stream: TextIO | None = None,
    wall_ns: Callable[[], int] = time.time_ns,
) -> None:
    """Set up structlog and standard logging in one format, with the node's id in every line.

    `log_format` is auto, json or console. `stream` defaults to standard error. `wall_ns` gives the timestamps, since
    1970. Libraries log from `warning` up. A `Secret` renders as asterisks.
    """
    target = sys.stderr if stream is None else stream
    as_json = log_format == "json" or (log_format == "auto" and not target.isatty())
    render = _as_json if as_json else _for_console(colors=target.isatty())

    def add_node_and_time(_logger: Any, _method: str, event: EventDict) -> EventDict:
        # Not a context variable: the Raft thread's lines need it, too, and contexts do not cross threads.
        event["node"] = node_id
        second, rest_ns = divmod(wall_ns(), NS_PER_S)
        event["timestamp"] = f"{_date_and_time(second)}.{rest_ns // 1_000:06}Z"
        return event

    shared: list[Processor] = [structlog.stdlib.add_log_level, structlog.stdlib.add_logger_name, add_node_and_time]
    handler = logging.StreamHandler(target)
    processors: list[Processor] = [structlog.stdlib.ProcessorFormatter.remove_processors_meta, render]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=shared, processors=processors))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for name in _LIBRARIES:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    structlog.configure(
        processors=[*shared, lambda _logger, _method, event: ((event,), {})],
        logger_factory=lambda name="root", *_: _Logger(name, handler, render),
        wrapper_class=structlog.make_filtering_bound_logger(root.level),
        cache_logger_on_first_use=True,
    )


class _Logger:
    """Writes structlog's events to a handler's stream, under that handler's lock. Used from any thread."""

    def __init__(self, name: str, handler: "logging.StreamHandler[TextIO]", render: Processor) -> None:
        self.name = name
        self._stream = handler.stream
        self._lock = handler.lock or threading.RLock()
        self._render = render

    def msg(self, event: EventDict) -> None:
        with contextlib.suppress(Exception):  # a full disk, a closed pipe, or a value that cannot be shown
            line = f"{self._render(self, '', event)!s}\n"
            with self._lock:
                self._stream.write(line)
                self._stream.flush()

    debug = info = warning = error = exception = critical = msg


@lru_cache(maxsize=1)
def _date_and_time(second: int) -> str:
    return f"{datetime.fromtimestamp(second, tz=UTC):%Y-%m-%dT%H:%M:%S}"


_encode = json.JSONEncoder(default=str).encode


def _as_json(logger: Any, method: str, event: EventDict) -> str:
    return _encode(structlog.processors.format_exc_info(logger, method, event))


def _for_console(*, colors: bool) -> Processor:
    render = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=_traceback)
    return lambda logger, method, event: render(logger, method, _escape(event))


def _escape(event: EventDict) -> EventDict:
    """For the console; JSON escapes by itself. The console shows the `repr` of a value that is not a `str`."""
    for key, value in event.items():
        if isinstance(value, str) and not value.isprintable():
            event[key] = printable(value) if key == "event" else UserString(value)
    return event


def _traceback(target: TextIO, exc_info: structlog.typing.ExcInfo) -> None:
    """Every line is indented, so that no part of an exception's message can pass for a line of the log."""
    lines = "".join(traceback.format_exception(*exc_info)).rstrip("\n").split("\n")
    target.writelines(f"\n    {printable(line)}" for line in lines)
