"""The registry of the handlers that the operator has configured, under the names that clients use.

The registry builds built-in handlers and plug-ins from the settings, starts and stops them, and derives canonical
targets. It polls each handler's stores. It disables a handler that cannot run safely, cannot reach its stores, or has
different stores than the cluster has recorded. `replace_handlers` is the only way to replace a running handler.

Invariants:

- A change of the handlers is atomic. A handler that reaches its stores is never replaced by one that does not.
- A replaced handler is stopped after its last call has ended.
- The format of every target is validated, even if a plug-in derived it.
- No handler keeps the node from serving, but a slow `start` delays the other handlers' start by up to `BEGIN_S_MAX`.
- Disabling a handler stops only its own cleanups.

This module does not deal with claiming or scheduling cleanups, or with how stores are compared. It uses only the record
types of the state machine.
"""

import asyncio
import importlib.metadata
import re
from collections.abc import Awaitable, Callable, Collection, Container, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, cast

import structlog

from garbagetruck.base import pods
from garbagetruck.base.backoff import Backoff
from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.object_stores import OBJECT_STORES, ObjectStore
from garbagetruck.base.printing import truncate_message
from garbagetruck.base.reasons import WarningReason
from garbagetruck.base.targets import TARGET_BYTES_MAX, TARGET_SEGMENTS_MAX
from garbagetruck.cluster.cleanup.store_description import build_store_records, hash_handler_configuration
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.wrappers import MakeThread, OnOwnLoop, Retirable, retire
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.erasing import TraceFinder
from garbagetruck.cluster.handlers.examining import ExaminingHandler, Findings
from garbagetruck.cluster.handlers.file import FileHandler, Markers, make_file_handler_factory
from garbagetruck.cluster.handlers.grpc import make_grpc_handler_factory
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, Handler, InvalidParametersError, Store
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from garbagetruck.cluster.handlers.problems import HandlerProblem, HandlerProblemError
from garbagetruck.cluster.handlers.settings import EMBARGO_MS, UNFENCED, HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql.advice import SHARE_THE_NAME
from garbagetruck.cluster.machine.records import CleanupSpec, StoreRecord, worker_prefix
from garbagetruck.cluster.store_comparison import Comparison, Sights, Stores
lazy from garbagetruck.cluster.handlers.http import make_http_handler_factory

_log = structlog.get_logger(__name__)

ENTRY_POINT_GROUP = "garbagetruck.handlers"

HandlerFactory = Callable[[Mapping[str, object], str], Handler]
"""A function that builds a handler from the operator's options and the name under which it is registered.

Every node calls it, and so does `config check`, so it must perform no I/O. It raises `ValueError` for invalid options,
and the message is shown to the operator.
"""

START_WAIT_S = 5.0
"""How long a starting node waits for its handlers. Slower ones continue in the background."""
BEGIN_S_MAX = 30.0
"""The timeout for a handler's `start`, and separately for its `probe`."""
RETRY_S_MIN = 1.0
RETRY_S_MAX = 30.0
"""The longest delay between retries of a disabled handler. The delay starts at `RETRY_S_MIN` and doubles."""
LOOK_EVERY_S = 2.0
"""The interval at which each handler's stores are polled for their ids."""
LOOK_S_MAX = 10.0
"""The timeout for one poll of a handler's stores."""
CANCEL_AGAIN_S = 1.0
"""The interval at which `stop` cancels the remaining background tasks again.

One cancellation may not be enough: a store's client library may ignore it, or hang while handling it.
"""
STORE_TEXT_BYTES_MAX = 4_096
NOT_STARTED = "it has not started yet"
_STARTING = HandlerProblem(NOT_STARTED)

YIELDING_KINDS = ("worker", "kubernetes", *(each.kind for each in OBJECT_STORES if each.came_later))
"""The kinds of built-in handler that give way to an installed plug-in of the same name.

The manual promises that, because plug-ins may already use these names.
"""

_SCHEME = re.compile(r"[a-z][a-z0-9+.-]{0,31}")
_NO_SEGMENTS = frozenset({"", ".", ".."})
_NOT_COMPARED = Comparison()


class UnknownHandlerError(LookupError):
    """No handler of this name is registered on this node, so the request is refused."""

    def __init__(self, handler: str, known: Sequence[str]) -> None:
        super().__init__(f"no handler {handler!r} is registered; registered handlers: {', '.join(known) or 'none'}")
        self.handler = handler
        self.known = tuple(known)


class HandlerDisabledError(LookupError):
    """The handler is not ready on this node, so it cannot derive targets.

    The caller should retry later or on another node.
    """

    def __init__(self, handler: str, reason: str) -> None:
        super().__init__(f"handler {handler!r} is disabled on this node: {reason}")
        self.handler = handler
        self.reason = reason


class HandlerFaultError(Exception):
    """A handler has a bug that breaks its contract. The message is for the operator."""

    def __init__(self, handler: str, problem: str) -> None:
        super().__init__(f"handler {handler!r} broke its contract: {problem}")
        self.handler = handler


class WorseReplacementError(HandlerSettingsError):
    """A handler does not work with its new settings, so its running instance stays."""

    def __init__(self, handler: str, cause: HandlerProblem) -> None:
        problem = f"the handler does not work with the new settings: {cause.text}"
        super().__init__(handler, "", problem, "fix that problem; the node retries automatically")
        self.reason = cause.reason


@dataclass(frozen=True, slots=True)
class Registered:
    """A handler together with its settings."""

    settings: HandlerSettings
    handler: Handler
    built_in: bool = False
    files: tuple[str, ...] = ()
    """The files whose change triggers a reload of the handler, from its `watched_files`."""

    def has_same_options(self, other: Registered | None) -> bool:
        """Return True if `other` has the same kind and options, so that the two differ at most in their limits.

        The order of the options counts, because the order of roots matters.
        """
        if other is None or (self.settings.kind, self.built_in) != (other.settings.kind, other.built_in):
            return False
        options = self.settings.options
        other_options = other.settings.options
        return options == other_options and repr(options) == repr(other_options)

    @property
    def file_handler(self) -> FileHandler | None:
        """The handler without its wrapper, if it is the built-in `file` handler."""
        handler = self.handler.inner if isinstance(self.handler, Retirable) else self.handler
        return handler if isinstance(handler, FileHandler) else None

    def list_stores(self) -> Sequence[Store]:
        try:
            return self.handler.list_stores()
        except Exception:  # noqa: BLE001 - a plug-in may raise anything; its options then describe its store
            return ()

    def embargo_ms(self, parameters: Mapping[str, str], identity: str = "") -> int:
        """Return how long the target's name must stay unused after a claim, or 0 if no such embargo is needed.

        During that time, a delayed delete request could still remove a new target of the same name.
        """
        if self.settings.embargo_ms is not None:
            return self.settings.embargo_ms
        try:
            is_fenced = self.handler.fences(parameters) and not identity.startswith(UNFENCED)
        except Exception:  # noqa: BLE001 - a plug-in may raise anything; assume that it cannot fence
            return EMBARGO_MS
        return 0 if is_fenced else EMBARGO_MS

    def may_keep(self, parameters: Mapping[str, str]) -> bool | None:
        """Return whether the handler may raise `Keep` for these parameters.

        Return None if the handler fails to answer, for example because the SQL statement was removed from its options.
        """
        try:
            return self.handler.may_keep(parameters) is True
        except Exception:  # noqa: BLE001 - a plug-in may raise anything
            return None


@dataclass(slots=True)
class _PolledStores:
    """The latest result of polling a started handler's stores, and the event that triggers the next poll early."""

    listed: Sequence[Store] = ()
    stores: Stores = ()
    poll_now: asyncio.Event = field(default_factory=asyncio.Event)


class HandlerRegistry:
    """All handlers of a process.

    The constructor performs no I/O; `start` opens the handlers, and `stop` closes them.
    """

    def __init__(self, handlers: Sequence[Registered]) -> None:
        self._handlers = {each.settings.name: each for each in handlers}
        assert len(self._handlers) == len(handlers), "handler names must be unique"
        self._started: dict[int, Registered] = {}
        """The handlers that have started, keyed by `id(handler)`, in the order in which they started."""
        self._polled_stores: dict[int, _PolledStores] = {}
        """The result of the latest poll of each started handler's stores, keyed by `id(handler)`."""
        self._unreachable: dict[str, HandlerProblem] = {}
        """For each handler that has not started or cannot reach its stores, the reason why. The key is its name."""
        self._comparisons: Mapping[str, Comparison] = {}
        self._undecided: Container[str] = ()
        self._recorded: Container[str] = ()
        self._root_problems: Mapping[str, str] = {}
        self._disabled: dict[str, str] = {}
        self.are_roots_clear: Callable[[str], bool] | None = None
        """A callback that returns True if a handler's root folders were recently found safe to clean.

        `RootWatch` provides it, and reports its problems through `set_root_problems`.
        """
        self.may_delete_in: Callable[[str], bool] = lambda _namespace: True
        """A thread-safe callback that returns True if this node may delete a namespace's things now.

        `CleanupExecutor` provides it.
        """
        self._starting = asyncio.Lock()
        """A lock that starts handlers one at a time, because each compares its roots with those of the others."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._start_tasks: dict[str, asyncio.Task[None]] = {}
        """The task that is trying to start each handler that is not ready yet, by handler name."""
        self._poll_tasks: dict[str, asyncio.Task[None]] = {}
        """The task that polls the stores of each handler that has started successfully, by handler name."""
        self.on_enabled: Callable[[], None] = lambda: None
        """A callback that runs when a handler becomes ready, and after every change of the handlers."""
        self.on_changed: Callable[[], None] = lambda: None
        """A callback that runs before `on_enabled`, whenever the handlers, their stores or their health may differ."""
        self.on_seen: Callable[[], None] = lambda: None
        """A callback that runs when the handlers' stores may have changed. It must call `set_store_comparisons`."""
        self.digest = hash_handler_configuration((each.settings, self.get_stores(each)) for each in handlers)
        """A hash of the handlers' names and stores. It is equal on nodes of one version with the same configuration."""
        self.problem = ""
        """Why the latest change of the configuration was not applied, or "". `HandlerReloader` sets it."""
        self.problem_reason: WarningReason | None = None

    @property
    def handlers(self) -> tuple[Registered, ...]:
        return tuple(self._handlers.values())

    @property
    def names(self) -> tuple[str, ...]:
        """The handler names that clients may use, in the order of the configuration."""
        return tuple(self._handlers)

    def find(self, name: str) -> Registered | None:
        return self._handlers.get(name)

    def find_trace_finder(self, name: str) -> TraceFinder | None:
        """Return the handler of this name if it is built in, and can search its store for an erasure."""
        registered = self.find(name)
        if registered is None or not registered.built_in or not isinstance(registered.handler, Retirable):
            return None
        return cast("TraceFinder", registered.handler) if isinstance(registered.handler.inner, TraceFinder) else None

    @property
    def disabled(self) -> Mapping[str, str]:
        """The disabled handlers, each with the reason. Their cleanups wait, and use up no attempts."""
        return self._disabled

    @property
    def disabled_reasons(self) -> Mapping[str, WarningReason]:
        """The `WarningReason` for each disabled handler."""
        known = {name: each.reason for name, each in self._unreachable.items()}
        return {name: known.get(name) or WarningReason.HANDLER_DISABLED for name in self._disabled}

    def may_start_cleanup(self, name: str) -> bool:
        """Return True if a cleanup of this handler may start now.

        If the cluster has not recorded the handler's stores yet, the handler must wait until other voting nodes report
        the same stores.
        """
        if name in self._disabled or name in self._undecided:
            return False
        return self.are_roots_clear is None or self.are_roots_clear(name)

    def check(
        self,
        warn: Callable[[str, str], None] = lambda _name, _warning: None,
        note: Callable[[str, str], None] = lambda _name, _note: None,
    ) -> list[tuple[str, str]]:
        """Return (handler name, problem) for each problem in a handler's environment, for `config check`.

        `warn` is called with the handler's name for each warning. This changes nothing.
        """
        problems: list[tuple[str, str]] = []
        for name, each in self._handlers.items():
            findings = _examine_environment(each)
            problems += [(name, problem) for problem in findings.problems]
            for warning in findings.warnings:
                warn(name, warning)
            for text in findings.notes:
                note(name, text)
        return problems

    def canonical_target(self, name: str, parameters: Mapping[str, str]) -> str:
        """Return the target that this cleanup would delete, in the form that the cluster stores.

        The registry must have been started. Raises `UnknownHandlerError`, `HandlerDisabledError`,
        `InvalidParametersError` or `HandlerFaultError`.
        """
        registered = self._handlers.get(name)
        if registered is None:
            raise UnknownHandlerError(name, self.names)
        comparison = self._comparisons.get(name, _NOT_COMPARED)
        if comparison.is_refused:
            raise InvalidParametersError("", comparison.problem, _format_duplicate_handler_advice(registered.settings))
        if name in self._recorded:
            self._check_stores_are_current(registered)
        elif name in self._unreachable and not self._has_started(registered):
            raise HandlerDisabledError(name, self._unreachable[name].text)
        try:
            target = registered.handler.canonical_target(parameters)
        except InvalidParametersError:
            raise
        except Exception as error:  # a plug-in's failure must not look like a bug in the API
            raise HandlerFaultError(name, f"canonical_target raised {error!r}") from error
        if name in self._unreachable and comparison.is_in_unidentified_store(target):
            raise HandlerDisabledError(name, self._unreachable[name].text)
        target = comparison.to_stored_target(target)
        _validate_target(name, registered.handler, target)
        return target

    def _check_stores_are_current(self, registered: Registered) -> None:
        """Raise `HandlerDisabledError` if the handler's stores have changed since the last poll, or are not known yet.

        Without current stores, a target cannot be converted to the form in which the cluster records it. A built-in
        handler's stores are known even before it starts.
        """
        name = registered.settings.name
        polled = self._polled_stores.get(id(registered.handler))
        if polled is None:
            if not registered.built_in:
                raise HandlerDisabledError(name, self._unreachable[name].text)
        elif registered.list_stores() != polled.listed:
            polled.poll_now.set()
            reason = "one of its stores has just changed, and has not been checked yet"
            self._record_reachability(name, HandlerProblem(reason))
            raise HandlerDisabledError(name, reason)

    def normalize_search_target(self, text: str) -> str:
        """Convert a target or file path from a search request to the form in which the cluster stores targets."""
        if text.startswith(("/", "file:")):
            text = re.sub("//+", "/", text.replace("file://localhost/", "file:/", 1))
        scheme = "file:" if text.startswith("/") else ""
        within = f"{scheme}{text}/"  # the trailing slash lets the path of a root itself match the root's prefix
        found = (each.to_stored_target(within).removeprefix(scheme)[:-1] for each in self._comparisons.values())
        return next((each for each in found if each != text), text)

    def to_current_target(self, name: str, target: str) -> str:
        """Rewrite a target that the cluster has recorded to the current location of its store, which may have moved."""
        return self._comparisons.get(name, _NOT_COMPARED).to_handler_target(target)

    def get_current_target(self, cleanup: CleanupSpec) -> str:
        """Return the target with the current location of its store, which may have moved since it was recorded.

        If the recorded target could belong to either of two stores, the cleanup's parameters decide which store is
        meant.
        """
        comparison = self._comparisons.get(cleanup.handler, _NOT_COMPARED)
        if comparison.is_ambiguous(cleanup.target):
            # A plug-in may raise. The last line's target is then returned, which the handler checks before it deletes.
            with suppress(Exception):
                derived = self._handlers[cleanup.handler].handler.canonical_target(dict(cleanup.parameters))
                if comparison.to_stored_target(derived) == cleanup.target:
                    return derived
        return self.to_current_target(cleanup.handler, cleanup.target)

    def resolve_cleanup(self, name: str, parameters: Mapping[str, str]) -> CleanupSpec:
        """Return the cleanup with its canonical target, as the state machine stores it.

        Raises like `canonical_target`.
        """
        target = self.canonical_target(name, parameters)
        return CleanupSpec(name, tuple(sorted(parameters.items())), target)

    def may_keep(self, name: str, parameters: Mapping[str, str]) -> bool:
        """Return True if the handler may decide to keep the whole resource instead of running this cleanup.

        Return False if the handler is unknown or raises an error.
        """
        registered = self._handlers.get(name)
        return registered is not None and registered.may_keep(parameters) is True

    async def start(self) -> None:
        """Start all handlers in order. Return when each is ready or disabled, or after `START_WAIT_S`."""
        for name in self._handlers:
            self._start_handler_in_background(name)
        if self._start_tasks:
            await asyncio.wait(self._start_tasks.values(), timeout=START_WAIT_S)

    def _start_handler_in_background(self, name: str, backoff: Backoff | None = None) -> None:
        if backoff is None:
            self._record_reachability(name, _STARTING)
        self._start_tasks[name] = self._spawn_task(self._start_handler_or_retry(self._handlers[name], backoff))

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def _start_handler_or_retry(self, registered: Registered, backoff: Backoff | None) -> None:
        """Start the handler, and then poll its stores in the background. If it fails, disable it and schedule a retry.

        `backoff` is None on the first try.
        """
        name = registered.settings.name
        if backoff is not None:
            await asyncio.sleep(backoff.next_s())
        problem = await self._start_and_probe_handler(registered)
        self._record_reachability(name, problem)
        if problem:
            self._start_handler_in_background(name, backoff or Backoff(RETRY_S_MIN, RETRY_S_MAX))
        else:
            del self._start_tasks[name]
            self._poll_tasks[name] = self._spawn_task(self._poll_stores_forever(registered))

    async def _start_and_probe_handler(self, registered: Registered) -> HandlerProblem | None:
        """Start the handler if needed, probe it, and poll its stores once. Return its problem, if it has one."""

        async def start_and_probe() -> None:
            if not self._has_started(registered):
                if files := registered.file_handler:
                    files.may_purge = partial(self._may_purge, registered.settings.name)
                async with self._starting, asyncio.timeout(BEGIN_S_MAX):
                    await registered.handler.start()
                self._started[id(registered.handler)] = registered
                self._polled_stores[id(registered.handler)] = _PolledStores()
                self._cache_stores(registered, {})
                self.on_seen()
            async with asyncio.timeout(BEGIN_S_MAX):
                await registered.handler.probe()

        return await _run_and_describe_failure(
            start_and_probe(), "the handler timed out while starting or checking its store"
        ) or await self._poll_stores(registered)

    def _may_purge(self, handler: str, namespace: str) -> bool:
        """Return True if due entries of a trash may be purged. Only a node that could run their cleanups does that."""
        return handler not in self._disabled and self.may_delete_in(namespace)

    def _has_started(self, registered: Registered) -> bool:
        return id(registered.handler) in self._started

    async def stop(self) -> None:
        """Stop the started handlers in reverse order, even if one of them fails to stop."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=CANCEL_AGAIN_S)
        for registered in reversed([*self._started.values()]):
            await self._stop_handler(registered)

    async def _stop_handler(self, registered: Registered) -> None:
        try:
            if self._started.pop(id(registered.handler), None) is not None:
                del self._polled_stores[id(registered.handler)]
                await registered.handler.stop()
        except Exception:  # noqa: BLE001 - a plug-in may raise anything, and the other handlers must still stop
            _log.exception("handler_stop_failed", handler=registered.settings.name)

    # -- stores -----------------------------------------------------------------------------------------------

    @property
    def stores_by_handler(self) -> Sights:
        """Each handler's stores as of its latest poll, by handler name.

        Before the first poll, the stores have no ids.
        """
        return {name: self.get_stores(each) for name, each in self._handlers.items()}

    def get_stores(self, registered: Registered) -> Stores:
        """Return the handler's stores as of its latest poll, or from its configuration if it has not started."""
        polled = self._polled_stores.get(id(registered.handler))
        return polled.stores if polled else build_store_records(registered.settings, registered.list_stores(), {})

    def add_placeholder_stores(self, sights: Sights) -> Sights:
        """Return the stores by handler, with a placeholder store added for some handlers.

        Access grants refer to targets by prefix, but the stores of some handlers define no prefix. Each such handler
        gets a placeholder, whose field `spelling` is a prefix that all of the handler's targets share.
        """

        def placeholder_stores(name: str) -> Stores:
            handler = self._handlers[name].handler
            start = worker_prefix(name)[:-1] if isinstance(handler, WorkerHandler) else f"{handler.scheme}:"
            return (StoreRecord("", "", "", "", spelling=start),)

        return {
            name: own if any(each.prefix for each in own) else placeholder_stores(name) for name, own in sights.items()
        }

    def get_usable_stores(self, name: str) -> Stores:
        """Return the handler's stores as the cluster would record them.

        The result is empty while the handler cannot reach its stores, or one of its roots has a problem.
        """
        if name in self._unreachable or name in self._root_problems:
            return ()
        if (registered := self.find(name)) is None:
            return ()
        return self._comparisons.get(name, _NOT_COMPARED).stores or self.get_stores(registered)

    def is_recorded(self, name: str) -> bool:
        """Return True if the cluster has recorded this handler's stores."""
        return name in self._recorded

    def is_undecided(self, name: str) -> bool:
        """Return True if the handler has new stores, on which the voters have yet to agree."""
        return name in self._undecided

    def poll_now(self, name: str) -> None:
        """Trigger an immediate poll of the handler's stores."""
        if (registered := self._handlers.get(name)) and (polled := self._polled_stores.get(id(registered.handler))):
            polled.poll_now.set()

    def set_store_comparisons(
        self, comparisons: Mapping[str, Comparison], undecided: Container[str], *, recorded: Container[str]
    ) -> None:
        """Store how each handler's stores compare with the recorded ones, and disable the handlers whose stores differ.

        `undecided` names the handlers whose new stores still need the agreement of other voters. `recorded` names those
        whose stores the cluster has recorded.
        """
        self._comparisons = comparisons
        self._undecided = undecided
        self._recorded = recorded
        self._update_disabled_handlers()

    def set_root_problems(self, problems: Mapping[str, str]) -> None:
        """Store the problems of root folders, by handler name, and disable the handlers that have one."""
        if problems != self._root_problems:
            self._root_problems = problems
            self.on_seen()
            self._update_disabled_handlers()

    async def _poll_stores_forever(self, registered: Registered) -> None:
        """Poll the handler's stores until cancelled, and record each change of them or of their reachability."""
        name = registered.settings.name
        polled = self._polled_stores[id(registered.handler)]
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_EVERY_S):
                    await polled.poll_now.wait()
            polled.poll_now.clear()
            before = polled.stores
            problem = await self._poll_stores(registered)
            if polled.stores != before or problem != self._unreachable.get(name):
                self._record_reachability(name, problem)

    async def _poll_stores(self, registered: Registered) -> HandlerProblem | None:
        """Query the handler for the ids of its stores, and update the stores. Return its problem, if it has one."""

        async def identify_stores() -> None:
            ids = {each.name: each.id for each in self.get_stores(registered)}
            try:
                async with asyncio.timeout(LOOK_S_MAX):
                    ids = dict(await registered.handler.identify_stores())
            finally:
                self._cache_stores(registered, ids)

        return await _run_and_describe_failure(identify_stores(), f"its store has not answered for {LOOK_S_MAX:.0f} s")

    def _cache_stores(self, registered: Registered, ids: Mapping[str, str]) -> None:
        """Cache the handler's current stores with these ids.

        Raise `ValueError` if a store's description is too long.
        """
        listed = registered.list_stores()
        stores = build_store_records(registered.settings, listed, ids)
        for text in (text for each in stores for text in (each.name, each.place, each.prefix, each.id)):
            if len(text.encode()) > STORE_TEXT_BYTES_MAX:
                raise ValueError(f"the description of one of its stores is longer than {STORE_TEXT_BYTES_MAX} bytes")
        if polled := self._polled_stores.get(id(registered.handler)):
            polled.listed = listed
            polled.stores = stores

    def _record_reachability(self, name: str, problem: HandlerProblem | None) -> None:
        """Record the result of starting or polling a handler."""
        self._unreachable.pop(name, None)
        if problem:
            self._unreachable[name] = problem
        self.on_seen()
        self._update_disabled_handlers()

    def _update_disabled_handlers(self) -> None:
        """Recompute which handlers are disabled, and log each change."""
        differing = {name: each.problem for name, each in self._comparisons.items() if each.problem}
        unreachable = {name: each.text for name, each in self._unreachable.items()}
        before = self._disabled
        self._disabled = {**self._root_problems, **differing, **unreachable}
        for name in self._handlers:
            was = before.get(name, NOT_STARTED)
            reason = self._disabled.get(name)
            if reason not in (None, was, NOT_STARTED):
                remedy = (
                    "`garbagetruck status` says what to do; "
                    "until the problem is fixed, this node does not run the handler's cleanups"
                )
                _log.error("cleanup_handler_disabled", handler=name, reason=reason, remedy=remedy)
            elif reason is None and was != NOT_STARTED:
                _log.info("cleanup_handler_enabled", handler=name)
        self.on_changed()
        self.on_enabled()

    # -- changes while the node runs --------------------------------------------------------------------------

    async def replace_handlers(
        self, wanted: HandlerRegistry, check: Callable[[], Awaitable[None]], *, renew: Collection[str] = ()
    ) -> None:
        """Replace the running handlers with those of `wanted`, a registry that has not been started.

        Calls of this method must not overlap.

        A handler with unchanged options keeps its instance, with two exceptions: `renew` names it, or it is a `file`
        handler and another `file` handler changes. `check` is awaited after the new instances have started, right
        before they take over, and can raise to cancel the change.

        Raises the error from `check`, or `HandlerSettingsError` if a new instance would work worse than the old one.
        Nothing has changed in either case.
        """
        renewed = self._find_handlers_to_recreate(wanted, renew)
        successors = [each for name, each in renewed.items() if name in self._handlers]
        try:
            problems = {each.settings.name: await self._start_and_probe_handler(each) for each in successors}
            for each in successors:
                self._reject_worse_replacement(each, problems[each.settings.name])
            await check()
        except BaseException:
            for each in successors:
                _ = self._spawn_task(self._stop_handler(each))
            raise
        self._swap_handlers(wanted, renewed, serving={name for name, problem in problems.items() if not problem})

    def _find_handlers_to_recreate(self, wanted: HandlerRegistry, renew: Collection[str]) -> dict[str, Registered]:
        """Return the handlers of `wanted` that need a new instance, by name.

        All `file` handlers share one table of roots, so they are all recreated if any of them changes.
        """
        same = {each.settings.name for each in wanted.handlers if each.has_same_options(self.find(each.settings.name))}
        same -= {*renew}
        changed = (each.settings for each in (*self.handlers, *wanted.handlers) if each.settings.name not in same)
        has_file_change = any(each.kind == "file" for each in changed)
        return {
            each.settings.name: each
            for each in wanted.handlers
            if each.settings.name not in same or (has_file_change and each.settings.kind == "file")
        }

    def _reject_worse_replacement(self, new: Registered, problem: HandlerProblem | None) -> None:
        """Raise `HandlerSettingsError` if a handler's new instance works worse than the instance that it would replace.

        `problem` is why the new instance failed to start or to reach its stores, or None if it did not fail.
        """
        name = new.settings.name
        stops_deriving = self._has_started(self._handlers[name]) and not self._has_started(new)
        if problem and (name not in self._unreachable or stops_deriving):
            raise WorseReplacementError(name, problem)

    def _swap_handlers(
        self, wanted: HandlerRegistry, renewed: Mapping[str, Registered], serving: Container[str]
    ) -> None:
        """Switch to the handlers of `wanted`, and retire the replaced ones in the background.

        `renewed` holds the new instances, and `serving` names those of them that have already started successfully.
        """
        before = self._handlers
        self._handlers = {
            name: renewed.get(name) or replace(before[name], settings=each.settings)
            for name, each in zip(wanted.names, wanted.handlers, strict=True)
        }
        self.digest = wanted.digest
        for name, old in before.items():
            if name in renewed or name not in self._handlers:
                self._unreachable.pop(name, None)
                task = self._start_tasks.pop(name, None) or self._poll_tasks.pop(name, None)
                if task is not None:
                    task.cancel()
                _ = self._spawn_task(self._retire_handler(old, renewed.get(name), task))
        self._unreachable |= {name: _STARTING for name in renewed if name not in serving}
        for name, each in renewed.items():
            if name in serving:
                self._poll_tasks[name] = self._spawn_task(self._poll_stores_forever(each))
            else:
                self._start_handler_in_background(name)
        self.on_seen()
        self._update_disabled_handlers()
        _log.info(
            "handlers_taken",
            added=[name for name in self._handlers if name not in before],
            changed=[
                name for name in before if name in renewed or self._handlers.get(name, before[name]) != before[name]
            ],
            removed=[name for name in before if name not in self._handlers],
            digest=self.digest,
        )

    async def _retire_handler(
        self, old: Registered, successor: Registered | None, task: asyncio.Task[None] | None
    ) -> None:
        """Stop a replaced or removed handler, once its background `task` and its running calls have ended."""
        if task is not None:
            await asyncio.wait([task])
        await retire(old.handler, None if successor is None else successor.handler)
        await self._stop_handler(old)


def _format_duplicate_handler_advice(settings: HandlerSettings) -> str:
    """Return the advice for a handler that is configured for a store that another handler already uses."""
    instead = SHARE_THE_NAME if settings.kind == "sql" else "use that handler"
    accept = format_inline(PROGRAM, "handler", "accept", *argument_words(settings.name))
    risk = "a second handler for one store could delete what was kept through the first"
    return f"{risk}; {instead}, or run {accept}"


async def _run_and_describe_failure(work: Awaitable[None], timeout_message: str) -> HandlerProblem | None:
    """Await a handler's coroutine, and return its problem, or None if it succeeds.

    `timeout_message` is the message for a timeout that has no message of its own.
    """
    problem = None
    try:
        await work
    except Exception as error:  # noqa: BLE001 - a failing plug-in must not affect the other handlers
        text = str(error)
        if not text:
            text = timeout_message if isinstance(error, TimeoutError) else repr(error)
        reason = error.problem.reason if isinstance(error, HandlerProblemError) else None
        problem = HandlerProblem(truncate_message(text, ERROR_CHARACTERS_MAX), reason)
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError  # this task was cancelled, but the handler suppressed the exception
    return problem


def build_registry(
    settings: Iterable[HandlerSettings],
    *,
    run_blocking: RunBlocking,
    find_factory: Callable[[str], HandlerFactory | None] | None = None,
    make_thread: MakeThread | None = None,
    markers: Markers | None = None,
    trial_root: str | None = None,
    faults: list[HandlerSettingsError] | None = None,
) -> HandlerRegistry:
    """Build all handlers from their settings, and return their registry.

    A handler that cannot be built raises `HandlerSettingsError`, unless `faults` is given to collect such errors.
    `find_factory` looks up plug-ins, by default among the installed entry points. With `make_thread`, each plug-in runs
    on its own thread and event loop, and otherwise on the caller's loop. `markers` identifies the roots of `file`
    handlers, and `trial_root` is the one that `up` has made.
    """
    built_in: dict[str, HandlerFactory] = {
        "file": make_file_handler_factory(run_blocking, markers, trial_root),
        "grpc": make_grpc_handler_factory(run_blocking),
        "http": _make_lazy_http_factory(run_blocking),
        "kubernetes": make_kubernetes_handler_factory(run_blocking),
        **{each.kind: _make_lazy_store_factory(each) for each in OBJECT_STORES},
        "sql": make_sql_handler_factory(run_blocking),
        "worker": WorkerHandler,
    }
    look_up = find_factory or load_installed_handler_factory
    made: list[Registered] = []
    for each in settings:
        try:
            factory = _find_factory(each, built_in, look_up)
            handler = _build_handler(each, factory)
            is_built_in = factory is built_in.get(each.kind)
            if not is_built_in and make_thread is not None:
                handler = OnOwnLoop(handler, each.name, make_thread)
            with _as_settings_error(each.name):
                files = tuple(handler.watched_files())
            # A worker handler is not wrapped, because the executor recognises it by its class.
            if not isinstance(handler, WorkerHandler):
                handler = Retirable(handler)
            made.append(Registered(each, handler, is_built_in, files))
        except HandlerSettingsError as error:
            if faults is None:
                raise
            faults.append(error)
    return HandlerRegistry(made)


def _make_lazy_http_factory(run_blocking: RunBlocking) -> HandlerFactory:
    """Return a factory for `http` handlers that imports aiohttp on first use, so that other nodes start faster."""

    @cache  # The handlers share one factory, which compares their base URLs.
    def load_factory() -> HandlerFactory:
        return make_http_handler_factory(run_blocking)

    return lambda options, name: load_factory()(options, name)  # noqa: PLW0108 - the lambda defers the import


def _make_lazy_store_factory(store: ObjectStore) -> HandlerFactory:
    """Return a factory for an object store's handlers, which imports the store's package on first use."""

    def create(options: Mapping[str, object], name: str) -> Handler:
        factory: HandlerFactory = importlib.import_module(f"garbagetruck.cluster.handlers.{store.kind}").create_handler
        return factory(options, name)

    return create


def is_installed(kind: str) -> bool:
    """Return True if an installed package provides a handler plug-in of this kind. This does not import the plug-in."""
    return bool(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=kind))


def load_installed_handler_factory(kind: str) -> HandlerFactory | None:
    """Import and return the factory of the installed handler plug-in of this kind, or return None if there is none."""
    found = tuple(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=kind))
    if not found:
        return None
    if len({each.value for each in found}) > 1:
        offered = ", ".join(sorted(each.value for each in found))
        message = f"several installed distributions offer the handler kind {kind!r}: {offered}; uninstall all but one"
        raise ValueError(message)
    factory: HandlerFactory = found[0].load()
    return factory


def _find_factory(
    settings: HandlerSettings, built_in: Mapping[str, HandlerFactory], look_up: Callable[[str], HandlerFactory | None]
) -> HandlerFactory:
    kind = settings.kind
    with _as_settings_error(settings.name):
        may_be_plug_in = kind not in built_in or kind in YIELDING_KINDS
        plug_in = look_up(kind) if may_be_plug_in else None
    factory = plug_in or built_in.get(kind)
    if factory is None:
        package = "a package that provides this kind"
        install = pods.choose_remedy(f"install {package}", in_pod=pods.advise_on_missing_package(package))
        remedy = f"use one of {', '.join(built_in)}, or {install}"
        raise HandlerSettingsError(settings.name, "kind", f"{kind!r} is not known", remedy)
    return factory


@contextmanager
def _as_settings_error(name: str) -> Iterator[None]:
    """Convert any exception in the `with` block to a `HandlerSettingsError` for the handler `name`."""
    try:
        yield
    except HandlerSettingsError:
        raise
    except (
        Exception,
        SystemExit,
    ) as error:  # a plug-in may raise anything, or even exit, while it is imported or built
        remedy = "correct its options, or fix the package that provides it"
        raise HandlerSettingsError(name, "", f"the handler could not be created: {error}", remedy) from error


def _build_handler(settings: HandlerSettings, factory: HandlerFactory) -> Handler:
    with _as_settings_error(settings.name):
        handler: object = factory(settings.options_with_secrets(), settings.name)
    if not isinstance(handler, Handler) or not _SCHEME.fullmatch(getattr(handler, "scheme", "")):
        problem = f"its factory returned {type(handler).__name__}, which is not a Handler with a valid scheme"
        raise HandlerSettingsError(settings.name, "kind", problem, "fix the package that provides it")
    return handler


def _examine_environment(registered: Registered) -> Findings:
    handler = registered.handler.inner if isinstance(registered.handler, Retirable) else registered.handler
    try:
        if registered.built_in and isinstance(handler, ExaminingHandler):
            return handler.examine()
        return Findings(problems=handler.check())
    except Exception as error:  # noqa: BLE001 - a plug-in may raise anything, and the others must still be checked
        return Findings(problems=[f"the handler's check() raised {error!r}"])


def _validate_target(name: str, handler: Handler, target: str) -> None:
    """Raise an error if the target that a handler derived is malformed or too long."""
    scheme, separator, path = target.partition(":/")
    if scheme != handler.scheme or not separator:
        raise HandlerFaultError(name, f"its target {target!r} does not begin with {handler.scheme}:/")
    if not _NO_SEGMENTS.isdisjoint(path.split("/")):
        raise HandlerFaultError(name, f"its target {target!r} has an empty segment, `.` or `..`")
    if len(target.encode("utf-8", "surrogatepass")) > TARGET_BYTES_MAX or target.count("/") > TARGET_SEGMENTS_MAX:
        remedy = f"shorten the target to at most {TARGET_BYTES_MAX} bytes and {TARGET_SEGMENTS_MAX} segments"
        raise InvalidParametersError("", "the resulting target is too long", remedy)
