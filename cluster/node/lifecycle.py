"""Runs one node as a process, from its settings to its exit code.

`serve` sets up logging, opens the folder, builds the node, runs it until a signal, drains it and stops it.

- SIGTERM or SIGINT drains the node. A second signal ends the process at once.
- A fatal error ends the process at once, with one last log line and its exit code. Nothing more is acknowledged,
  expired or cleaned.
- All threads come from here: for Raft, snapshots, the storage, handlers' blocking calls, plug-ins and name lookups.

Must not know: the node's parts (`compose`), or the order in which they start and stop (`running`).
"""

import asyncio
import contextlib
import gc
import logging
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections import UserString
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Never, TextIO, TypeVar

import structlog

from garbagetruck.cluster.cleanup.settings import HandlerSettingsError
from garbagetruck.cluster.node.archiving.opening import StorageNotInstalled
from garbagetruck.cluster.node.compose import handler_reloader
from garbagetruck.cluster.node.config.loading import LoadedSettings
from garbagetruck.cluster.node.config.settings import NodeSettings
from garbagetruck.cluster.node.fatal import CopyServed, EntryNotApplied, EntryTooNew, StateDiverged
from garbagetruck.cluster.node.handlers import problem_of
from garbagetruck.cluster.node.identity import DataFolder, IdentityError, NodeIdentity, NodeRemovedError
from garbagetruck.cluster.node.memory import fit_log_into
from garbagetruck.cluster.node.preflight import check_authorities
from garbagetruck.cluster.node.real_world import real_world
from garbagetruck.cluster.node.reloading import HandlerReloader
from garbagetruck.cluster.node.running import ServerNode
from garbagetruck.cluster.node.systemd import Notifier
from garbagetruck.cluster.node.world import NS_PER_S, SYSTEM_CLOCKS, Clocks, Threads, raise_descriptor_limit
from garbagetruck.cluster.raft.disk import REAL_DISK, Disk
from garbagetruck.cluster.raft.errors import DiskFailed, FoundedTwice, RaftError, StorageRefused
from garbagetruck.cluster.raft.network import ResolvingLoop
from garbagetruck.printing import printable

_log = structlog.get_logger(__name__)

_LIBRARIES = ("aiohttp", "asyncio", "grpc", "httpcore2", "httpx2", "pysyncobj")


EXIT_DONE = 0
EXIT_REFUSED = 1
EXIT_DAMAGED = 65
"""The data folder must not be served. This code and the next three are those of sysexits.h."""
EXIT_REMOVED = 69
"""The node was removed from its cluster, so a restart is useless."""
EXIT_BUG = 70
"""An internal error."""
EXIT_DISK = 74
"""The disk refused to write or to read."""
EXIT_KILLED = 130

NOBODY_TO_JOIN = (
    "cluster.members names nobody but this node, so it cannot join; name the members that `garbagetruck member"
    " list` shows, and this node"
)
WITHOUT_ASSERTIONS = (
    "Python runs without assertions, which end a node that has met a bug before it does harm; start it without `-O`, and"
    " without PYTHONOPTIMIZE in its environment"
)
BLOCKING_THREADS = 256
"""For handlers' file system calls, created on demand. Each root takes at most eight, and keeps them if it hangs."""
STORAGE_THREADS = 2
EXIT_FLUSH_S_MAX = 2.0
"""How long an exiting process waits to write its log. The pipe may be full, and its reader stopped."""
GC_THRESHOLDS = (50_000, 20, 50)
"""With the defaults, collections take a quarter of the time to load a state."""

_EXITS: dict[type[Exception], tuple[str, int]] = {
    DiskFailed: ("disk_failed", EXIT_DISK),
    EntryTooNew: ("too_new", EXIT_DAMAGED),
    StorageRefused: ("storage_refused", EXIT_DAMAGED),
    NodeRemovedError: ("refused", EXIT_REMOVED),
    IdentityError: ("refused", EXIT_REFUSED),
    FoundedTwice: ("refused", EXIT_REFUSED),
    CopyServed: ("refused", EXIT_REFUSED),
    StorageNotInstalled: ("refused", EXIT_REFUSED),
    StateDiverged: ("state_diverged", EXIT_BUG),
    EntryNotApplied: ("node_died", EXIT_BUG),
}
"""The last log event and the exit code of each error whose text names a remedy."""

ResultT = TypeVar("ResultT")


def serve(
    loaded: LoadedSettings,
    *,
    bootstrap: bool,
    join: bool = False,
    init_only: bool = False,
    environ: Mapping[str, str],
    disk: Disk = REAL_DISK,
    clocks: Clocks = SYSTEM_CLOCKS,
) -> int:
    """Run one node until it is stopped, and end the process. Returns an exit code only if it could not serve.

    In an empty folder, `bootstrap` founds a new cluster, and `join` joins an existing one. `disk` and `clocks` are for
    fault injection. It configures logging and signals, so it needs the main thread of its own process. `init_only`
    returns once the folder has this node's identity, and may be repeated.
    """
    settings = loaded.settings
    configure_logs(
        level=settings.log.level, log_format=settings.log.format, node_id=settings.node.id, wall_ns=clocks.wall_ns
    )
    gc.set_threshold(*GC_THRESHOLDS)
    for warning in loaded.warnings:
        _log.warning("settings", warning=warning)
    if reason := _reason_to_refuse(settings, join=join):
        _log.critical("refused", reason=reason)
        return EXIT_REFUSED
    folder = DataFolder(settings.node.data_dir)
    try:
        with folder:
            disk_id = random.SystemRandom().randbytes(16).hex()
            founds = bootstrap and not (init_only and folder.has_identity)
            identity = folder.open(
                cluster_id=settings.cluster.id,
                node_id=settings.node.id,
                bootstrap_disk_id=disk_id if founds else None,
                join_disk_id=disk_id if join else None,
                join_incarnation=settings.cluster.incarnation,
            )
            if init_only:
                _log.info("initialized", data_dir=str(folder.path))
                return EXIT_DONE
            folder.note_reach(loopback_only=all(each.is_loopback for each in settings.client_listeners.values()))
            with asyncio.Runner(loop_factory=lambda: ResolvingLoop(_make_thread)) as runner:
                runner.run(_run(loaded, identity, folder, environ, disk, clocks))
    except HandlerSettingsError as error:
        _log.critical("refused", reason=str(problem_of(error)))
    except (IdentityError, StorageNotInstalled, OSError, RaftError) as error:
        event, code = _exit_of(error) or ("cannot_start", EXIT_REFUSED)
        _log.critical(event, reason=str(error))
        return code
    return EXIT_REFUSED


def _reason_to_refuse(settings: NodeSettings, *, join: bool) -> str:
    if not __debug__:
        return WITHOUT_ASSERTIONS
    if join and not settings.peers:
        return NOBODY_TO_JOIN
    return str(next(check_authorities(settings.raft.tls_authority, settings.api_tls.client_authority), ""))


async def _run(
    loaded: LoadedSettings,
    identity: NodeIdentity,
    folder: DataFolder,
    environ: Mapping[str, str],
    disk: Disk,
    clocks: Clocks,
) -> Never:
    """Serve, drain, and end the process. Raises what keeps the node from serving."""
    settings = loaded.settings
    raise_descriptor_limit()
    with _threads() as threads:
        with _conflicts_refused():
            real = real_world(settings, identity, threads=threads, environ=environ, on_fatal=die)
            assert real.memory is not None, "a process measures its memory"
            world = replace(real, disk=disk, clocks=clocks)
            node = ServerNode(fit_log_into(real.memory.limit_bytes(), settings), identity, world)
        for difference in node.core.directory.differences():
            _log.warning("settings", warning=difference)
        try:
            removed = await _start_and_serve(node, folder, Notifier(environ), handler_reloader(node, loaded, environ))
        except BaseException:
            await node.stop()
            raise
    if removed:
        reason = f"node {identity.node_id} was removed from cluster {identity.cluster_id}"
        _log.critical("removed", reason=f"{reason}; nothing is served from {folder.path} any more")
    else:
        _log.info("stopped")
    _end(EXIT_REMOVED if removed else EXIT_DONE)


@contextlib.contextmanager
def _threads() -> Iterator[Threads]:
    """The process's thread pools. At the end only the snapshots' thread is awaited, since the others may hang."""
    loop = asyncio.get_running_loop()
    blocking = ThreadPoolExecutor(BLOCKING_THREADS, thread_name_prefix="blocking")
    snapshots = ThreadPoolExecutor(1, thread_name_prefix="snapshots")
    storage = ThreadPoolExecutor(STORAGE_THREADS, thread_name_prefix="storage")

    def run_blocking(call: Callable[[], ResultT], /) -> asyncio.Future[ResultT]:
        return loop.run_in_executor(blocking, call)

    try:
        yield Threads(make=_make_thread, run_blocking=run_blocking, snapshots=snapshots, storage=storage)
    finally:
        blocking.shutdown(wait=False, cancel_futures=True)
        snapshots.shutdown()
        storage.shutdown(wait=False, cancel_futures=True)


@contextlib.contextmanager
def _conflicts_refused() -> Iterator[None]:
    """Turn a part's `ValueError` into a refusal: the settings are valid by themselves, but conflict with the folder."""
    try:
        yield
    except HandlerSettingsError:
        raise
    except ValueError as error:
        raise IdentityError(str(error)) from error


async def _start_and_serve(node: ServerNode, folder: DataFolder, notifier: Notifier, reloader: HandlerReloader) -> bool:
    """Returns whether the node was removed."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, _on_signal, number, stop)
    with notifier.starting():  # it does not wait for a majority, or the first of three nodes would never start
        await node.start()
        folder.note_journal(node.identity)
    node.tasks.start(notifier.ping_watchdog(), "watchdog")
    node.tasks.start(reloader.run(), "handler-files")
    return await node.serve(
        stop,
        on_ready=_freeze_heap,
        on_stopping=lambda: notifier.send("STOPPING=1"),
        on_removed=lambda: folder.note_removal(node.identity),
    )


def _freeze_heap() -> None:
    """Let later collections skip all that exists now, since their pauses delay heartbeats."""
    gc.collect()
    gc.freeze()


def _on_signal(number: signal.Signals, stop: asyncio.Event) -> None:
    if stop.is_set():
        with _exit_if_stuck(EXIT_KILLED):
            _log.critical("ended_by_a_second_signal", signal=number.name)
        os._exit(EXIT_KILLED)
    _log.info("stopping", signal=number.name)
    stop.set()


def die(error: BaseException) -> Never:
    """Log a fatal error, and end the process at once."""
    known = _exit_of(error)
    event, code = known or ("node_died", EXIT_BUG)
    with _exit_if_stuck(code):
        if isinstance(error, EntryNotApplied):
            _log.error("entry_not_applied", index=error.index, exc_info=error.__cause__)
        _log.critical(event, reason=str(error) or type(error).__name__, **({} if known else {"exc_info": error}))
    _end(code)


def _exit_of(error: BaseException) -> tuple[str, int] | None:
    return next((found for kind, found in _EXITS.items() if isinstance(error, kind)), None)


def _end(code: int) -> Never:
    """Flush the output and exit, without stopping anything first."""
    try:
        with _exit_if_stuck(code):
            for stream in (sys.stdout, sys.stderr):
                if stream is not None:  # None if the process was started without it
                    stream.flush()
    finally:
        os._exit(code)


@contextlib.contextmanager
def _exit_if_stuck(code: int) -> Iterator[None]:
    """End the process with `code` if writing within this block hangs."""
    timer = threading.Timer(EXIT_FLUSH_S_MAX, os._exit, (code,))
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # thread exhaustion may be the reason for this exit
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _make_thread(target: Callable[[], None], name: str) -> threading.Thread:
    return threading.Thread(target=target, name=name, daemon=True)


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

    def add_node_and_time(_logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        # Not a context variable: the Raft thread's lines need it, too, and contexts do not cross threads.
        event["node"] = node_id
        moment = datetime.fromtimestamp(wall_ns() / NS_PER_S, tz=UTC)
        event["timestamp"] = moment.isoformat(timespec="microseconds").replace("+00:00", "Z")
        return event

    shared: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.PositionalArgumentsFormatter(),
        add_node_and_time,
    ]
    rendering: list[structlog.typing.Processor] = [structlog.stdlib.ProcessorFormatter.remove_processors_meta]
    if as_json:
        rendering += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer(default=str)]
    else:
        rendering += [_escape, structlog.dev.ConsoleRenderer(colors=target.isatty(), exception_formatter=_traceback)]
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *shared,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(target)
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=shared, processors=rendering))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for name in _LIBRARIES:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))


def _escape(_logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """For the console; JSON escapes by itself. The console shows the `repr` of a value that is not a `str`."""
    for key, value in event.items():
        if isinstance(value, str) and not value.isprintable():
            event[key] = printable(value) if key == "event" else UserString(value)
    return event


def _traceback(target: TextIO, exc_info: structlog.typing.ExcInfo) -> None:
    """Every line is indented, so that no part of an exception's message can pass for a line of the log."""
    lines = "".join(traceback.format_exception(*exc_info)).rstrip("\n").split("\n")
    target.writelines(f"\n    {printable(line)}" for line in lines)
