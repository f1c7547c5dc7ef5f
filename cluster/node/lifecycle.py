"""Runs one node as a process, from its settings to its exit code.

`serve` sets up logging, opens the data folder, builds the node, runs it until a signal arrives, and shuts it down.

- SIGTERM or SIGINT starts a graceful shutdown. A second signal ends the process immediately.
- A fatal error ends the process immediately, with one last log line and the error's exit code. After that, no write is
  acknowledged, no lease expires and no cleanup runs on this node.
- This module supplies the threads for Raft, snapshots, the storage, handlers' blocking calls, plug-ins and DNS lookups.

This module does not deal with connecting the node's components (`compose`), or with the order of their start and stop
(`running`).
"""

import asyncio
import contextlib
import gc
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Never

import structlog

from garbagetruck.cluster.backup.storage_setup import StorageNotInstalled
from garbagetruck.cluster.cleanup.adapters import to_config_problem
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.private_roots import find_private_root_warnings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.fatal import CopyServed, EntryNotApplied, EntryTooNew, StateDiverged
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.members.identity import DataFolder, IdentityError, NodeIdentity, NodeRemovedError
from garbagetruck.cluster.node.compose import build_handler_reloader
from garbagetruck.cluster.node.founding_check import warn_of_reused_roots
from garbagetruck.cluster.node.incarnations import find_incarnation_to_start_with
from garbagetruck.cluster.node.ineffective.watch import IneffectiveSettingsWatch
from garbagetruck.cluster.node.logs import configure_logs
from garbagetruck.cluster.node.memory import cap_raft_log_size_settings
from garbagetruck.cluster.node.preflight import check_authorities_are_separate
from garbagetruck.cluster.node.real_world import real_world
from garbagetruck.cluster.node.restart_check import RestartCheck
from garbagetruck.cluster.node.running import ServerNode
from garbagetruck.cluster.node.systemd import Notifier
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS, Clocks, Threads, raise_descriptor_limit
from garbagetruck.cluster.raft.disk import REAL_DISK, Disk
from garbagetruck.cluster.raft.errors import DiskFailed, FoundedTwice, RaftError, StorageRefused
from garbagetruck.cluster.raft.network import ResolvingLoop

_log = structlog.get_logger(__name__)


EXIT_DONE = 0
EXIT_REFUSED = 1
EXIT_DAMAGED = 65
"""The exit code for a data folder that is damaged or otherwise unusable. The exit codes here follow sysexits.h."""
EXIT_REMOVED = 69
"""The exit code for a node that has been removed from its cluster, and so should not be restarted."""
EXIT_BUG = 70
"""The exit code for an internal error."""
EXIT_DISK = 74
"""The exit code for a failed disk read or write."""
EXIT_KILLED = 130

NOBODY_TO_JOIN = (
    "cluster.members names nobody but this node, so it cannot join; name the members that `garbagetruck member"
    " list` shows, and this node"
)
WITHOUT_ASSERTIONS = (
    "Python's assertions are disabled, but a node needs them to stop before a bug does harm; start it without `-O`, and"
    " without PYTHONOPTIMIZE in its environment"
)
BLOCKING_THREADS = 256
"""The maximum size of the thread pool for handlers' file system calls. Threads are created on demand.

Each file root uses a limited number of threads, and keeps them blocked if its file system hangs.
"""
STORAGE_THREADS = 2
EXIT_FLUSH_S_MAX = 2.0
"""How long an exiting process waits to write its log. Writing blocks if the pipe is full and its reader has stopped."""
GC_THRESHOLDS = (50_000, 20, 50)
"""The thresholds for Python's garbage collector.

With Python's default thresholds, garbage collection takes a quarter of the time that is spent loading the state.
"""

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
"""The final log event and the exit code for each expected fatal error. These errors' messages say how to recover."""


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
    """Run one node until it is stopped, and then exit the process.

    Return an exit code only if the node could not serve, or with `init_only`.

    If the data folder is empty, `bootstrap` creates a new cluster, and `join` joins an existing one. With `init_only`,
    return as soon as the folder has this node's identity; such a call may be repeated. `disk` and `clocks` can be
    replaced to inject faults.

    This function configures logging and signal handlers, so it must run on the main thread of a dedicated process.
    """
    settings = loaded.settings
    configure_logs(
        level=settings.log.level, log_format=settings.log.format, node_id=settings.node.id, wall_ns=clocks.wall_ns
    )
    gc.set_threshold(*GC_THRESHOLDS)
    for warning in loaded.warnings:
        _log.warning("settings", warning=warning)
    if reason := _find_reason_not_to_start(settings, join=join):
        _log.critical("refused", reason=reason)
        return EXIT_REFUSED
    folder = DataFolder(settings.node.data_dir)
    try:
        with folder:
            disk_id = random.SystemRandom().randbytes(16).hex()
            creates_cluster = bootstrap and not (init_only and folder.has_identity)
            identity = folder.open(
                cluster_id=settings.cluster.id,
                node_id=settings.node.id,
                bootstrap_disk_id=disk_id if creates_cluster else None,
                join_disk_id=disk_id if join else None,
                join_incarnation=find_incarnation_to_start_with(loaded),
            )
            if init_only:
                if creates_cluster:
                    warn_of_reused_roots(settings)
                _log.info("initialized", data_dir=str(folder.path))
                return EXIT_DONE
            folder.record_api_exposure(loopback_only=settings.is_loopback_only)
            with asyncio.Runner(loop_factory=lambda: ResolvingLoop(_make_thread)) as runner:
                runner.run(_run_node(loaded, identity, folder, environ, disk, clocks))
    except HandlerSettingsError as error:
        _log.critical("refused", reason=str(to_config_problem(error)))
    except (IdentityError, StorageNotInstalled, OSError, RaftError) as error:
        event, code = _find_exit_event_and_code(error) or ("cannot_start", EXIT_REFUSED)
        _log.critical(event, reason=str(error))
        return code
    return EXIT_REFUSED


def _find_reason_not_to_start(settings: NodeSettings, *, join: bool) -> str:
    """Return the reason why the node must not start, or an empty string if it may."""
    if not __debug__:
        return WITHOUT_ASSERTIONS
    if join and not settings.peers:
        return NOBODY_TO_JOIN
    return str(next(check_authorities_are_separate(settings.raft.tls_authority, settings.api_tls.client_authority), ""))


async def _run_node(
    loaded: LoadedSettings,
    identity: NodeIdentity,
    folder: DataFolder,
    environ: Mapping[str, str],
    disk: Disk,
    clocks: Clocks,
) -> Never:
    """Build and run the node, and exit the process once it has stopped. Errors that prevent serving are raised."""
    settings = loaded.settings
    raise_descriptor_limit()
    with _create_thread_pools() as threads:
        with _translate_settings_conflicts():
            real = real_world(settings, identity, threads=threads, on_fatal=die)
            assert real.memory is not None, "a real process must be able to measure its memory"
            world = replace(real, disk=disk, clocks=clocks)
            node = ServerNode(cap_raft_log_size_settings(real.memory.limit_bytes(), settings), identity, world)
        access = node.core.access
        access.others_served_until_ms = folder.record_served_users(
            own_user_only=access.own_user_only, has_run=identity.has_journal, now_ms=clocks.wall_ms()
        )
        for difference in node.core.directory.find_configuration_mismatches():
            _log.warning("settings", warning=difference)
        try:
            removed = await _start_and_serve(node, folder, Notifier(environ), loaded)
        except BaseException:
            await node.stop()
            raise
    if removed:
        reason = f"node {identity.node_id} was removed from cluster {identity.cluster_id}"
        _log.critical("removed", reason=f"{reason}, so {folder.path} cannot be used any more")
    else:
        _log.info("stopped")
    _flush_and_exit(EXIT_REMOVED if removed else EXIT_DONE)


@contextlib.contextmanager
def _create_thread_pools() -> Iterator[Threads]:
    """Create the process's thread pools, and shut them down on exit.

    Only the snapshot thread is waited for, because the other threads may be stuck in calls that hang.
    """
    loop = asyncio.get_running_loop()
    blocking = ThreadPoolExecutor(BLOCKING_THREADS, thread_name_prefix="blocking")
    snapshots = ThreadPoolExecutor(1, thread_name_prefix="snapshots")
    storage = ThreadPoolExecutor(STORAGE_THREADS, thread_name_prefix="storage")

    def run_blocking[ResultT](call: Callable[[], ResultT], /) -> asyncio.Future[ResultT]:
        return loop.run_in_executor(blocking, call)

    try:
        yield Threads(make=_make_thread, run_blocking=run_blocking, snapshots=snapshots, storage=storage)
    finally:
        blocking.shutdown(wait=False, cancel_futures=True)
        snapshots.shutdown()
        storage.shutdown(wait=False, cancel_futures=True)


@contextlib.contextmanager
def _translate_settings_conflicts() -> Iterator[None]:
    """Convert a `ValueError` from building the node into an `IdentityError`, so that the node refuses to start.

    Such an error means that the settings are valid in themselves, but conflict with the data folder. A
    `HandlerSettingsError` is passed on unchanged.
    """
    try:
        yield
    except HandlerSettingsError:
        raise
    except ValueError as error:
        raise IdentityError(str(error)) from error


async def _start_and_serve(node: ServerNode, folder: DataFolder, notifier: Notifier, loaded: LoadedSettings) -> bool:
    """Start the node, and serve until it stops. Return True if it stopped because it was removed from the cluster."""
    reloader = build_handler_reloader(node, loaded)
    settings_watch = IneffectiveSettingsWatch(node, reloader.get_latest, [*find_private_root_warnings(node.settings)])
    settings_watch.refresh()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, _on_signal, number, stop)
    # systemd is told that the node is ready without waiting for a majority. Otherwise the first of three nodes would
    # never finish starting.
    with notifier.report_startup():
        await reloader.record_file_versions()
        await node.start()
        folder.record_journal_created(node.identity)
    node.tasks.start(notifier.ping_watchdog(), "watchdog")
    node.tasks.start(reloader.run(), "handler-files")
    node.tasks.start(settings_watch.run(), "ineffective-settings")
    restart_check = RestartCheck(loaded, node)
    node.tasks.start(restart_check.run(), "restart-check")
    node.board.check_restart = restart_check.request_check
    return await node.serve(
        stop,
        on_ready=_freeze_heap,
        on_stopping=lambda: notifier.send("STOPPING=1"),
        on_removed=lambda: folder.record_removal(node.identity),
    )


def _freeze_heap() -> None:
    """Exclude all existing objects from future garbage collections, because long collections delay heartbeats."""
    gc.collect()
    gc.freeze()


def _on_signal(number: signal.Signals, stop: asyncio.Event) -> None:
    """Start a graceful shutdown on the first signal, and exit immediately on the second."""
    if stop.is_set():
        with _exit_if_stuck(EXIT_KILLED):
            _log.critical("ended_by_a_second_signal", signal=number.name)
        os._exit(EXIT_KILLED)
    _log.info("stopping", signal=number.name)
    stop.set()


def die(error: BaseException) -> Never:
    """Log a fatal error, and exit the process immediately."""
    known = _find_exit_event_and_code(error)
    event, code = known or ("node_died", EXIT_BUG)
    with _exit_if_stuck(code):
        if isinstance(error, EntryNotApplied):
            _log.error("entry_not_applied", index=error.index, exc_info=error.__cause__)
        traceback_field = {} if known else {"exc_info": error}
        _log.critical(event, reason=str(error) or type(error).__name__, **traceback_field)
    _flush_and_exit(code)


def _find_exit_event_and_code(error: BaseException) -> tuple[str, int] | None:
    """Return the log event and the exit code for an expected fatal error, or None for any other error."""
    return next((found for kind, found in _EXITS.items() if isinstance(error, kind)), None)


def _flush_and_exit(code: int) -> Never:
    """Flush standard output and standard error, and exit the process without any further shutdown."""
    try:
        with _exit_if_stuck(code):
            for stream in (sys.stdout, sys.stderr):
                if stream is not None:  # a stream is None if the process was started with it closed
                    stream.flush()
    finally:
        os._exit(code)


@contextlib.contextmanager
def _exit_if_stuck(code: int) -> Iterator[None]:
    """Exit the process with `code` if the block takes longer than `EXIT_FLUSH_S_MAX`, as when a log write hangs."""
    timer = threading.Timer(EXIT_FLUSH_S_MAX, os._exit, (code,))
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # the process may be exiting because it cannot start threads
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _make_thread(target: Callable[[], None], name: str) -> threading.Thread:
    return threading.Thread(target=target, name=name, daemon=True)
