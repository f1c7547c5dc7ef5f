"""Sets up logging for a node's process, so that its own lines and those of libraries have the same format.

Each line is written immediately, and a failure to write a line never ends the node. The node's own lines bypass the
standard `logging` module, which would triple their cost. That matters because the leader logs a line for each cleanup.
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

_LIBRARIES = ("aiohttp", "asyncio", "azure", "grpc", "httpcore2", "httpx2", "pysyncobj")


def configure_logs(
    *,
    level: str,
    log_format: str,
    node_id: str,
    stream: TextIO | None = None,
    wall_ns: Callable[[], int] = time.time_ns,
) -> None:
    """Configure structlog and standard logging to use one format, with the node's id in every line.

    `log_format` is "auto", "json" or "console". `stream` defaults to standard error. `wall_ns` returns the Unix time in
    nanoseconds for the timestamps. The libraries in `_LIBRARIES` log only warnings and above. A `Secret` is rendered as
    asterisks.
    """
    target = sys.stderr if stream is None else stream
    as_json = log_format == "json" or (log_format == "auto" and not target.isatty())
    render = _render_json if as_json else _make_console_renderer(colors=target.isatty())

    def add_node_and_time(_logger: Any, _method: str, event: EventDict) -> EventDict:
        # A context variable would not work for the node id, because the Raft thread would not inherit it.
        event["node"] = node_id
        second, rest_ns = divmod(wall_ns(), NS_PER_S)
        event["timestamp"] = f"{_format_timestamp(second)}.{rest_ns // 1_000:06}Z"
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
    """A structlog logger that writes directly to a `logging` handler's stream, under its lock. It is thread-safe."""

    def __init__(self, name: str, handler: logging.StreamHandler[TextIO], render: Processor) -> None:
        self.name = name
        self._stream = handler.stream
        self._lock = handler.lock or threading.RLock()
        self._render = render

    def msg(self, event: EventDict) -> None:
        """Render the event and write it as one line. Errors are ignored."""
        with contextlib.suppress(Exception):  # the disk may be full, the pipe closed, or a value unprintable
            line = f"{self._render(self, '', event)!s}\n"
            with self._lock:
                self._stream.write(line)
                self._stream.flush()

    debug = info = warning = error = exception = critical = msg


@lru_cache(maxsize=1)
def _format_timestamp(second: int) -> str:
    return f"{datetime.fromtimestamp(second, tz=UTC):%Y-%m-%dT%H:%M:%S}"


_encode = json.JSONEncoder(default=str).encode


def _render_json(logger: Any, method: str, event: EventDict) -> str:
    return _encode(structlog.processors.format_exc_info(logger, method, event))


def _make_console_renderer(*, colors: bool) -> Processor:
    render = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=_write_traceback)
    return lambda logger, method, event: render(logger, method, _escape_unprintable(event))


def _escape_unprintable(event: EventDict) -> EventDict:
    """Make the console renderer escape unprintable characters in the event's strings. JSON output does not need this.

    Field values are wrapped in `UserString`, because the renderer shows the `repr` of any value that is not a `str`.
    """
    for key, value in event.items():
        if isinstance(value, str) and not value.isprintable():
            event[key] = printable(value) if key == "event" else UserString(value)
    return event


def _write_traceback(target: TextIO, exc_info: structlog.typing.ExcInfo) -> None:
    """Write a traceback with every line indented, so that an exception's message cannot be mistaken for a log line."""
    lines = "".join(traceback.format_exception(*exc_info)).rstrip("\n").split("\n")
    target.writelines(f"\n    {printable(line)}" for line in lines)
