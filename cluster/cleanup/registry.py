"""The handlers that the operator registered, by the name that clients use.

The registry makes built-in handlers and plug-ins from settings, starts and stops them, and derives canonical targets.
It disables a handler that cannot run safely, and reloads one when its token, key or certificate file changes.

Invariants:

- The set of names is fixed while the process runs.
- The form of every target is checked, also that of a plug-in.
- No handler keeps the node from serving, or another handler from starting.

Must not know: claims, slots, the machine beyond its records.
"""

import asyncio
import importlib.metadata
import re
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import structlog

from garbagetruck.backoff import Backoff
from garbagetruck.cluster.cleanup.handler import (
    ERROR_CHARACTERS_MAX,
    Handler,
    InvalidParametersError,
)
from garbagetruck.cluster.cleanup.handlers.file import Markers, file_handlers
from garbagetruck.cluster.cleanup.handlers.grpc import grpc_handlers
from garbagetruck.cluster.cleanup.handlers.http import http_handlers
from garbagetruck.cluster.cleanup.handlers.s3 import s3_handler
from garbagetruck.cluster.cleanup.handlers.sql import sql_handlers
from garbagetruck.cluster.cleanup.running import RunBlocking
from garbagetruck.cluster.cleanup.settings import EMBARGO_MS, HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.wrappers import MakeThread, on_own_loop, reloading
from garbagetruck.cluster.machine.model import CleanupSpec
from garbagetruck.cluster.machine.validation import TARGET_BYTES_MAX, TARGET_SEGMENTS_MAX

_log = structlog.get_logger(__name__)

ENTRY_POINT_GROUP = "garbagetruck.handlers"

HandlerFactory = Callable[[Mapping[str, object], str], Handler]
"""Makes a handler from the operator's options and the name it is registered under.

Called in every node's process, and by `config check`, so it performs no I/O. Raises `ValueError` for bad options; its
text is shown to the operator.
"""

START_WAIT_S = 5.0
"""How long a starting node waits for its handlers. Slower ones continue in the background."""
BEGIN_S_MAX = 30.0
"""How long a handler's start, and its probe, may take before they count as failed."""
RETRY_S_MIN = 1.0
RETRY_S_MAX = 30.0
"""The delay before a disabled handler is tried again doubles from the first of these to the second."""

_SCHEME = re.compile(r"[a-z][a-z0-9+.-]{0,31}")


class UnknownHandlerError(LookupError):
    """No handler of this name is registered on this node. A refusal."""

    def __init__(self, handler: str, known: Sequence[str]) -> None:
        super().__init__(f"no handler {handler!r} is registered; registered are {', '.join(known) or 'none'}")
        self.handler = handler
        self.known = tuple(known)


class HandlerDisabledError(LookupError):
    """The handler has not started on this node, so it derives no targets. Try another node, or try later."""

    def __init__(self, handler: str, reason: str) -> None:
        super().__init__(f"handler {handler!r} is disabled on this node: {reason}")
        self.handler = handler
        self.reason = reason


class HandlerFaultError(Exception):
    """A handler has a bug that breaks its contract. The message is for the operator."""

    def __init__(self, handler: str, problem: str) -> None:
        super().__init__(f"handler {handler!r} broke its contract: {problem}")
        self.handler = handler


@dataclass(frozen=True, slots=True)
class Registered:
    """A handler and what the operator set for it."""

    settings: HandlerSettings
    handler: Handler

    def embargo_ms(self, parameters: Mapping[str, str]) -> int:
        """How long after its claim an attempt may still delete a re-created target; 0 if it never can."""
        if self.settings.embargo_ms is not None:
            return self.settings.embargo_ms
        try:
            return 0 if self.handler.fences(parameters) else EMBARGO_MS
        except Exception:  # noqa: BLE001 - plug-in code; assume that it cannot fence
            return EMBARGO_MS

    def may_keep(self, parameters: Mapping[str, str]) -> bool | None:
        """Whether the handler may raise `Keep`; None if it cannot answer, as for a statement that was removed."""
        try:
            return self.handler.may_keep(parameters) is True
        except Exception:  # noqa: BLE001 - plug-in code; an older one may use the name for something else
            return None


class HandlerRegistry:
    """All handlers of a process. Made without touching anything; `start` opens them, `stop` closes them."""

    def __init__(self, handlers: Sequence[Registered]) -> None:
        self._handlers = {each.settings.name: each for each in handlers}
        assert len(self._handlers) == len(handlers), "settings come from tables, whose keys are unique"
        self._started: list[Registered] = []
        self._disabled: dict[str, str] = {}
        self._starting = asyncio.Lock()
        """Handlers start one at a time, because each compares its roots with the others'."""
        self._start_tasks: set[asyncio.Task[None]] = set()
        """One for each handler that does not serve yet."""
        self.on_enabled: Callable[[], None] = lambda: None
        """Called when a handler begins to serve."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names that clients may use, in the order of the configuration."""
        return tuple(self._handlers)

    def find(self, name: str) -> Registered | None:
        return self._handlers.get(name)

    @property
    def disabled(self) -> Mapping[str, str]:
        """The handlers that clean nothing now, each with the reason. Their cleanups wait, and use up no attempt."""
        return self._disabled

    def check(self) -> list[tuple[str, str]]:
        """The problems of each handler's environment, with its name, for `config check`. Changes nothing."""
        return [(name, problem) for name, each in self._handlers.items() for problem in _check(each.handler)]

    def canonical_target(self, name: str, parameters: Mapping[str, str]) -> str:
        """What this cleanup would touch. The registry has been started.

        Raises `UnknownHandlerError`, `HandlerDisabledError`, `InvalidParametersError`, `HandlerFaultError`.
        """
        registered = self._handlers.get(name)
        if registered is None:
            raise UnknownHandlerError(name, self.names)
        if name in self._disabled and registered not in self._started:
            raise HandlerDisabledError(name, self._disabled[name])
        try:
            target = registered.handler.canonical_target(parameters)
        except InvalidParametersError:
            raise
        except Exception as error:  # plug-in code: its failure must not look like a bug of the API
            raise HandlerFaultError(name, f"canonical_target raised {error!r}") from error
        _check_form(name, registered.handler, target)
        return target

    def complete(self, name: str, parameters: Mapping[str, str]) -> CleanupSpec:
        """The cleanup as the machine keeps it. Raises as `canonical_target` does."""
        target = self.canonical_target(name, parameters)
        return CleanupSpec(name, tuple(sorted(parameters.items())), target)

    def may_keep(self, name: str, parameters: Mapping[str, str]) -> bool:
        """Whether this cleanup may keep its whole resource. False if the handler is unknown, or cannot answer."""
        registered = self._handlers.get(name)
        return registered is not None and registered.may_keep(parameters) is True

    async def start(self) -> None:
        """Start all handlers in order. Return when each serves or is disabled, or after `START_WAIT_S`."""
        self._disabled.update(dict.fromkeys(self._handlers, "it has not started yet"))
        for registered in self._handlers.values():
            self._spawn(self._serve(registered))
        if self._start_tasks:
            await asyncio.wait(self._start_tasks, timeout=START_WAIT_S)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._start_tasks.add(task)
        task.add_done_callback(self._start_tasks.discard)

    async def _serve(self, registered: Registered, backoff: Backoff | None = None) -> None:
        """Start the handler if needed, and probe it. If either fails, disable it and try again later.

        The first try has no `backoff`.
        """
        name, handler = registered.settings.name, registered.handler
        try:
            if registered not in self._started:
                async with self._starting, asyncio.timeout(BEGIN_S_MAX):
                    await handler.start()
                self._started.append(registered)
            async with asyncio.timeout(BEGIN_S_MAX):
                await handler.probe()
        except Exception as error:  # noqa: BLE001 - plug-in code, and the others are to serve
            text = str(error) or ("it took too long" if isinstance(error, TimeoutError) else repr(error))
            reason = text[:ERROR_CHARACTERS_MAX]
            if self._disabled[name] != reason:
                self._disabled[name] = reason
                remedy = "fix the cause; its cleanups wait meanwhile, and it is retried automatically"
                _log.error("cleanup_handler_disabled", handler=name, reason=reason, remedy=remedy)
            self._spawn(self._serve_later(registered, backoff or Backoff(RETRY_S_MIN, RETRY_S_MAX)))
        else:
            del self._disabled[name]
            self.on_enabled()
            if backoff is not None:
                _log.info("cleanup_handler_enabled", handler=name)

    async def _serve_later(self, registered: Registered, backoff: Backoff) -> None:
        await asyncio.sleep(backoff.next_s())
        await self._serve(registered, backoff)

    async def stop(self) -> None:
        """Stop the started handlers in reverse order, even if one of them fails to stop."""
        while self._start_tasks:
            for task in self._start_tasks:
                task.cancel()
            await asyncio.wait(self._start_tasks)
        while self._started:
            registered = self._started.pop()
            try:
                await registered.handler.stop()
            except Exception:  # noqa: BLE001 - plug-in code, and the others must be stopped, too
                _log.exception("handler_stop_failed", handler=registered.settings.name)


def build_registry(
    settings: Iterable[HandlerSettings],
    *,
    run_blocking: RunBlocking,
    environ: Mapping[str, str],
    find_factory: Callable[[str], HandlerFactory | None] | None = None,
    make_thread: MakeThread | None = None,
    markers: Markers | None = None,
    faults: list[HandlerSettingsError] | None = None,
) -> HandlerRegistry:
    """Make all handlers. One that cannot be made raises `HandlerSettingsError`, or adds that to `faults` if given.

    `find_factory` looks up plug-ins, by default among the installed entry points. With `make_thread` each plug-in runs
    on a thread and loop of its own, otherwise on the caller's loop. `markers` identifies the roots of `file` handlers.
    """
    built_in: dict[str, HandlerFactory] = {
        "file": file_handlers(run_blocking, markers),
        "grpc": grpc_handlers(run_blocking, environ),
        "http": http_handlers(run_blocking, environ),
        "s3": s3_handler,
        "sql": sql_handlers(run_blocking),
        "worker": WorkerHandler,
    }
    look_up = find_factory or installed_factory

    def make(each: HandlerSettings) -> Handler:
        handler = _make(each, built_in, look_up)
        if make_thread is None or each.kind in built_in:
            return handler
        return on_own_loop(handler, each.name, make_thread)

    made: list[Registered] = []
    for each in settings:
        try:
            made.append(Registered(each, reloading(each, make, run_blocking)))
        except HandlerSettingsError as error:
            if faults is None:
                raise
            faults.append(error)
    return HandlerRegistry(made)


def installed_factory(kind: str) -> HandlerFactory | None:
    """The factory that an installed distribution offers under this name, if one does. Imports it."""
    found = tuple(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=kind))
    if not found:
        return None
    if len({each.value for each in found}) > 1:
        offered = ", ".join(sorted(each.value for each in found))
        message = f"several installed distributions offer the handler kind {kind!r}: {offered}; uninstall all but one"
        raise ValueError(message)
    factory: HandlerFactory = found[0].load()
    return factory


def _make(
    settings: HandlerSettings, built_in: Mapping[str, HandlerFactory], look_up: Callable[[str], HandlerFactory | None]
) -> Handler:
    handler: object = None
    try:
        factory = built_in.get(settings.kind) or look_up(settings.kind)
        if factory is not None:
            handler = factory(settings.revealed(), settings.name)
    except HandlerSettingsError:
        raise
    except Exception as error:  # plug-in code, and its import
        remedy = "correct its options, or the distribution it comes from"
        raise HandlerSettingsError(settings.name, "", f"it could not be made: {error}", remedy) from error
    if factory is None:
        remedy = f"use one of {', '.join(built_in)}, or install a distribution that offers it"
        raise HandlerSettingsError(settings.name, "kind", f"{settings.kind!r} is not known", remedy)
    if not isinstance(handler, Handler) or not _SCHEME.fullmatch(getattr(handler, "scheme", "")):
        problem = f"its factory made {type(handler).__name__}, which is no Handler with a valid scheme"
        raise HandlerSettingsError(settings.name, "kind", problem, "correct the distribution it comes from")
    return handler


def _check(handler: Handler) -> Sequence[str]:
    try:
        return handler.check()
    except Exception as error:  # noqa: BLE001 - plug-in code, and the others are to be checked, too
        return [f"its own check raised {error!r}"]


def _check_form(name: str, handler: Handler, target: str) -> None:
    scheme, separator, path = target.partition(":/")
    if scheme != handler.scheme or not separator:
        raise HandlerFaultError(name, f"its target {target!r} does not begin with {handler.scheme}:/")
    if any(segment in ("", ".", "..") for segment in path.split("/")):
        raise HandlerFaultError(name, f"its target {target!r} has an empty segment, `.` or `..`")
    if len(target.encode("utf-8", "surrogatepass")) > TARGET_BYTES_MAX or target.count("/") > TARGET_SEGMENTS_MAX:
        remedy = f"name something shorter: {TARGET_BYTES_MAX} bytes and {TARGET_SEGMENTS_MAX} segments at most"
        raise InvalidParametersError("", "name a target that is too long", remedy)
