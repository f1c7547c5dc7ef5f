"""The handlers that the operator registered, by the name that clients use.

The registry makes built-in handlers and plug-ins from settings, starts and stops them, and derives canonical targets.
It keeps looking at each handler's stores, and disables a handler that cannot run safely, cannot reach them, or sees
other ones than the cluster has recorded. `change_to` is the one way to replace a running handler.

Invariants:

- Handlers change all at once or not at all, and none that reaches its stores is replaced by one that does not.
- A replaced handler is stopped after its last call.
- The form of every target is checked, also that of a plug-in.
- No handler keeps the node from serving, or another handler from starting. A disabled one stops only its cleanups.

Must not know: claims, slots, how stores are compared, the machine beyond its records.
"""

import asyncio
import importlib.metadata
import re
from collections.abc import Awaitable, Callable, Collection, Container, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.printing import shortened
from garbagetruck.base.reasons import WarningReason, reason_of, with_reason
from garbagetruck.base.targets import TARGET_BYTES_MAX, TARGET_SEGMENTS_MAX
from garbagetruck.cluster.cleanup.store_description import describe, digest_of
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.wrappers import MakeThread, OnOwnLoop, Retirable, retire
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.file import Markers, file_handlers
from garbagetruck.cluster.handlers.grpc import grpc_handlers
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, Handler, InvalidParametersError, Store
from garbagetruck.cluster.handlers.kubernetes import kubernetes_handlers
from garbagetruck.cluster.handlers.s3 import s3_handler
from garbagetruck.cluster.handlers.settings import EMBARGO_MS, UNFENCED, HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.handlers.sql import sql_handlers
from garbagetruck.cluster.handlers.sql.advice import SHARE_THE_NAME
from garbagetruck.cluster.machine.model import CleanupSpec, StoreRecord, worker_prefix
from garbagetruck.cluster.store_comparison import Comparison, Sights, Stores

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
LOOK_EVERY_S = 2.0
LOOK_S_MAX = 10.0
"""How often a handler identifies its stores, and how long that may take."""
CANCEL_AGAIN_S = 1.0
"""A driver may swallow a cancellation, or hang while it tidies up after one."""
STORE_TEXT_BYTES_MAX = 4_096
NOT_STARTED = "it has not started yet"

YIELDING_KINDS = ("worker", "kubernetes")
"""An installed plug-in of such a name is used in place of the built-in kind: released versions had no such kind."""

_SCHEME = re.compile(r"[a-z][a-z0-9+.-]{0,31}")
_NO_SEGMENTS = frozenset({"", ".", ".."})
_NOT_COMPARED = Comparison()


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
    built_in: bool = False
    files: tuple[str, ...] = ()
    """Its `watched_files`."""

    def is_like(self, other: "Registered | None") -> bool:
        """Whether the two differ at most in their limits. The order of options counts, as that of roots does."""
        if other is None or (self.settings.kind, self.built_in) != (other.settings.kind, other.built_in):
            return False
        return self.settings.options == other.settings.options and repr(self.settings.options) == repr(
            other.settings.options
        )

    def list_stores(self) -> Sequence[Store]:
        try:
            return self.handler.list_stores()
        except Exception:  # noqa: BLE001 - plug-in code; its options count instead
            return ()

    def embargo_ms(self, parameters: Mapping[str, str], identity: str = "") -> int:
        """How long after its claim an attempt may still delete a re-created target; 0 if it never can."""
        if self.settings.embargo_ms is not None:
            return self.settings.embargo_ms
        try:
            return 0 if self.handler.fences(parameters) and not identity.startswith(UNFENCED) else EMBARGO_MS
        except Exception:  # noqa: BLE001 - plug-in code; assume that it cannot fence
            return EMBARGO_MS

    def may_keep(self, parameters: Mapping[str, str]) -> bool | None:
        """Whether the handler may raise `Keep`; None if it cannot answer, as for a statement that was removed."""
        try:
            return self.handler.may_keep(parameters) is True
        except Exception:  # noqa: BLE001 - plug-in code; an older one may use the name for something else
            return None


@dataclass(slots=True)
class _Sight:
    """What a started handler saw at its last successful look."""

    listed: Sequence[Store] = ()
    stores: Stores = ()
    look_again: asyncio.Event = field(default_factory=asyncio.Event)


class HandlerRegistry:
    """All handlers of a process. Made without touching anything; `start` opens them, `stop` closes them."""

    def __init__(self, handlers: Sequence[Registered]) -> None:
        self._handlers = {each.settings.name: each for each in handlers}
        assert len(self._handlers) == len(handlers), "settings come from tables, whose keys are unique"
        self._started: dict[int, Registered] = {}
        """By the id of the handler, in the order of starting."""
        self._sights: dict[int, _Sight] = {}
        """By the id of a handler that has started."""
        self._unreachable: dict[str, str] = {}
        """Why a handler has not started, or cannot reach its stores."""
        self._comparisons: Mapping[str, Comparison] = {}
        self._undecided: Container[str] = ()
        self._recorded: Container[str] = ()
        self._root_problems: Mapping[str, str] = {}
        self._disabled: dict[str, str] = {}
        self.are_roots_clear: Callable[[str], bool] | None = None
        """Set by whoever compares the roots with the log. It reports through `take_root_problems`."""
        self._starting = asyncio.Lock()
        """Handlers start one at a time, because each compares its roots with the others'."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._start_tasks: dict[str, asyncio.Task[None]] = {}
        """One for each handler that does not serve yet."""
        self._looks: dict[str, asyncio.Task[None]] = {}
        """One for each of the others."""
        self.on_enabled: Callable[[], None] = lambda: None
        """Called when a handler begins to serve, and after every change of the handlers."""
        self.on_seen: Callable[[], None] = lambda: None
        """Called when `sights` may have changed. Whoever compares them answers with `take_comparisons`."""
        self.digest = digest_of((each.settings, self.stores_of(each)) for each in handlers)
        """Equal on nodes of one version whose handlers have the same names and places."""
        self.problem = ""
        """Why the latest change of the configuration was not taken. Set by whoever follows it."""
        self.problem_reason: WarningReason | None = None

    @property
    def handlers(self) -> tuple[Registered, ...]:
        return tuple(self._handlers.values())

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

    @property
    def disabled_reasons(self) -> Mapping[str, WarningReason]:
        """The typed reason for each of `disabled`."""
        return {name: reason_of(text) or WarningReason.HANDLER_DISABLED for name, text in self._disabled.items()}

    def serves(self, name: str) -> bool:
        """Whether a cleanup of this handler may begin. One with new stores waits until other voters see them, too."""
        if name in self._disabled or name in self._undecided:
            return False
        return self.are_roots_clear is None or self.are_roots_clear(name)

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
        comparison = self._comparisons.get(name, _NOT_COMPARED)
        if comparison.is_refused:
            raise InvalidParametersError("", comparison.problem, _second_name_remedy(registered.settings))
        if name in self._recorded:
            self._check_sight(registered)
        elif name in self._unreachable and not self._has_started(registered):
            raise HandlerDisabledError(name, self._unreachable[name])
        try:
            target = registered.handler.canonical_target(parameters)
        except InvalidParametersError:
            raise
        except Exception as error:  # plug-in code: its failure must not look like a bug of the API
            raise HandlerFaultError(name, f"canonical_target raised {error!r}") from error
        if name in self._unreachable and comparison.needs_id(target):
            raise HandlerDisabledError(name, self._unreachable[name])
        _check_form(name, registered.handler, target := comparison.spelled(target))
        return target

    def _check_sight(self, registered: Registered) -> None:
        """Raise unless the record tells how to spell a target. A built-in handler need not start for that."""
        name = registered.settings.name
        sight = self._sights.get(id(registered.handler))
        if sight is None:
            if not registered.built_in:
                raise HandlerDisabledError(name, self._unreachable[name])
        elif registered.list_stores() != sight.listed:
            sight.look_again.set()
            self._note(name, reason := "a store has changed just now")
            raise HandlerDisabledError(name, reason)

    def search_spelling(self, text: str) -> str:
        """A target or a file's path that somebody searches for, as the cluster spells it."""
        if text.startswith(("/", "file:")):
            text = re.sub("//+", "/", text.replace("file://localhost/", "file:/", 1))
        scheme = "file:" if text.startswith("/") else ""
        within = f"{scheme}{text}/"  # with the slash, a root's own path is respelled too
        found = (each.spelled(within).removeprefix(scheme)[:-1] for each in self._comparisons.values())
        return next((each for each in found if each != text), text)

    def own_spelling(self, name: str, target: str) -> str:
        """A committed target as the handler derives it. The two differ after a store has moved."""
        return self._comparisons.get(name, _NOT_COMPARED).own(target)

    def own_target(self, cleanup: CleanupSpec) -> str:
        """As `own_spelling`. Where two stores share a spelling, the parameters tell which one is meant."""
        comparison = self._comparisons.get(cleanup.handler, _NOT_COMPARED)
        if comparison.is_ambiguous(cleanup.target):
            with suppress(Exception):  # plug-in code; the handler compares the target that it is given
                derived = self._handlers[cleanup.handler].handler.canonical_target(dict(cleanup.parameters))
                if comparison.spelled(derived) == cleanup.target:
                    return derived
        return self.own_spelling(cleanup.handler, cleanup.target)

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
        for name in self._handlers:
            self._start_in_background(name)
        if self._start_tasks:
            await asyncio.wait(self._start_tasks.values(), timeout=START_WAIT_S)

    def _start_in_background(self, name: str, backoff: Backoff | None = None) -> None:
        if backoff is None:
            self._note(name, NOT_STARTED)
        self._start_tasks[name] = self._spawn(self._serve(self._handlers[name], backoff))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def _serve(self, registered: Registered, backoff: Backoff | None) -> None:
        """Begin with the handler. If that fails, disable it and try again later. The first try has no `backoff`."""
        name = registered.settings.name
        if backoff is not None:
            await asyncio.sleep(backoff.next_s())
        self._note(name, reason := await self._begin(registered))
        if reason:
            self._start_in_background(name, backoff or Backoff(RETRY_S_MIN, RETRY_S_MAX))
        else:
            del self._start_tasks[name]
            self._looks[name] = self._spawn(self._keep_looking(registered))

    async def _begin(self, registered: Registered) -> str:
        """Start the handler if needed, probe it, and look at its stores. Returns why it cannot serve, or else ""."""

        async def start_and_probe() -> None:
            if not self._has_started(registered):
                async with self._starting, asyncio.timeout(BEGIN_S_MAX):
                    await registered.handler.start()
                self._started[id(registered.handler)] = registered
                self._sights[id(registered.handler)] = _Sight()
                self._see(registered, {})
                self.on_seen()
            async with asyncio.timeout(BEGIN_S_MAX):
                await registered.handler.probe()

        return await _failure_of(start_and_probe(), "it took too long") or await self._look(registered)

    def _has_started(self, registered: Registered) -> bool:
        return id(registered.handler) in self._started

    async def stop(self) -> None:
        """Stop the started handlers in reverse order, even if one of them fails to stop."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=CANCEL_AGAIN_S)
        for registered in reversed([*self._started.values()]):
            await self._stop(registered)

    async def _stop(self, registered: Registered) -> None:
        try:
            if self._started.pop(id(registered.handler), None) is not None:
                del self._sights[id(registered.handler)]
                await registered.handler.stop()
        except Exception:  # noqa: BLE001 - plug-in code, and the others must be stopped, too
            _log.exception("handler_stop_failed", handler=registered.settings.name)

    # -- stores -----------------------------------------------------------------------------------------------

    @property
    def sights(self) -> Sights:
        """Each handler's stores as it saw them last. Until its first look they have no ids."""
        return {name: self.stores_of(each) for name, each in self._handlers.items()}

    def stores_of(self, registered: Registered) -> Stores:
        sight = self._sights.get(id(registered.handler))
        return sight.stores if sight else describe(registered.settings, registered.list_stores(), {})

    def with_unlisted(self, sights: Sights) -> Sights:
        """For grants: a handler whose stores have no prefix gets one whose `spelling` tells how its targets begin."""

        def stand_in(name: str) -> Stores:
            handler = self._handlers[name].handler
            start = worker_prefix(name)[:-1] if isinstance(handler, WorkerHandler) else f"{handler.scheme}:"
            return (StoreRecord("", "", "", "", spelling=start),)

        return {name: own if any(each.prefix for each in own) else stand_in(name) for name, own in sights.items()}

    def stores_seen(self, name: str) -> Stores:
        """The handler's stores as the cluster would record them; none while it cannot reach them, or use a root."""
        if name in self._unreachable or name in self._root_problems or (registered := self.find(name)) is None:
            return ()
        return self._comparisons.get(name, _NOT_COMPARED).stores or self.stores_of(registered)

    def is_recorded(self, name: str) -> bool:
        return name in self._recorded

    def look_again(self, name: str) -> None:
        """Have the handler identify its stores now."""
        if (registered := self._handlers.get(name)) and (sight := self._sights.get(id(registered.handler))):
            sight.look_again.set()

    def take_comparisons(
        self, comparisons: Mapping[str, Comparison], undecided: Container[str], *, recorded: Container[str]
    ) -> None:
        self._comparisons = comparisons
        self._undecided = undecided
        self._recorded = recorded
        self._update_disabled()

    def take_root_problems(self, problems: Mapping[str, str]) -> None:
        if problems != self._root_problems:
            self._root_problems = problems
            self.on_seen()
            self._update_disabled()

    async def _keep_looking(self, registered: Registered) -> None:
        name = registered.settings.name
        sight = self._sights[id(registered.handler)]
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_EVERY_S):
                    await sight.look_again.wait()
            sight.look_again.clear()
            before = sight.stores
            reason = await self._look(registered)
            if sight.stores != before or reason != self._unreachable.get(name, ""):
                self._note(name, reason)

    async def _look(self, registered: Registered) -> str:
        async def look() -> None:
            ids = {each.name: each.id for each in self.stores_of(registered)}
            try:
                async with asyncio.timeout(LOOK_S_MAX):
                    ids = dict(await registered.handler.identify_stores())
            finally:
                self._see(registered, ids)

        return await _failure_of(look(), f"its store has not answered for {LOOK_S_MAX:.0f} s")

    def _see(self, registered: Registered, ids: Mapping[str, str]) -> None:
        listed = registered.list_stores()
        stores = describe(registered.settings, listed, ids)
        for text in (text for each in stores for text in (each.name, each.place, each.prefix, each.id)):
            if len(text.encode()) > STORE_TEXT_BYTES_MAX:
                raise ValueError(f"it describes a store with more than {STORE_TEXT_BYTES_MAX} bytes")
        if sight := self._sights.get(id(registered.handler)):
            sight.listed = listed
            sight.stores = stores

    def _note(self, name: str, unreachable: str) -> None:
        """A handler's start or look has ended. `unreachable` says why it failed."""
        self._unreachable.pop(name, None)
        if unreachable:
            self._unreachable[name] = unreachable
        self.on_seen()
        self._update_disabled()

    def _update_disabled(self) -> None:
        differing = {name: each.problem for name, each in self._comparisons.items() if each.problem}
        before = self._disabled
        self._disabled = {**self._root_problems, **differing, **self._unreachable}
        for name in self._handlers:
            was = before.get(name, NOT_STARTED)
            reason = self._disabled.get(name)
            if reason not in (None, was, NOT_STARTED):
                remedy = "`garbagetruck status` says what to do; until then this node leaves its cleanups waiting"
                _log.error("cleanup_handler_disabled", handler=name, reason=reason, remedy=remedy)
            elif reason is None and was != NOT_STARTED:
                _log.info("cleanup_handler_enabled", handler=name)
        self.on_enabled()

    # -- changes while the node runs --------------------------------------------------------------------------

    async def change_to(
        self, wanted: "HandlerRegistry", check: Callable[[], Awaitable[None]], *, renew: Collection[str] = ()
    ) -> None:
        """Take the handlers of `wanted`, which has not been started. One change runs at a time.

        A handler whose options are the same keeps its instance, unless it is to `renew`. `check` is awaited when the
        successors have started, right before the exchange, and raises if the change must not be made. Raises that, or
        `HandlerSettingsError` if a handler would work worse than before; nothing has changed then.
        """
        renewed = self._to_renew(wanted, renew)
        successors = [each for name, each in renewed.items() if name in self._handlers]
        try:
            reasons = {each.settings.name: await self._begin(each) for each in successors}
            for each in successors:
                self._check_successor(each, reasons[each.settings.name])
            await check()
        except BaseException:
            for each in successors:
                _ = self._spawn(self._stop(each))
            raise
        self._exchange(wanted, renewed, serving={name for name, reason in reasons.items() if not reason})

    def _to_renew(self, wanted: "HandlerRegistry", renew: Collection[str]) -> dict[str, Registered]:
        """The handlers that need a new instance. `file` handlers share a table of roots: all of them, or none."""
        same = {each.settings.name for each in wanted.handlers if each.is_like(self.find(each.settings.name))}
        same -= {*renew}
        changed = (each.settings for each in (*self.handlers, *wanted.handlers) if each.settings.name not in same)
        together = {"file"} & {each.kind for each in changed}
        return {
            each.settings.name: each
            for each in wanted.handlers
            if each.settings.name not in same or each.settings.kind in together
        }

    def _check_successor(self, new: Registered, reason: str) -> None:
        name = new.settings.name
        stops_deriving = self._has_started(self._handlers[name]) and not self._has_started(new)
        if reason and (name not in self._unreachable or stops_deriving):
            problem = with_reason(f"it cannot serve: {reason}", reason_of(reason))
            raise HandlerSettingsError(name, "", problem, "correct that; it is tried again")

    def _exchange(self, wanted: "HandlerRegistry", renewed: Mapping[str, Registered], serving: Container[str]) -> None:
        before = self._handlers
        self._handlers = {
            name: renewed.get(name) or replace(before[name], settings=each.settings)
            for name, each in zip(wanted.names, wanted.handlers, strict=True)
        }
        self.digest = wanted.digest
        for name, old in before.items():
            if name in renewed or name not in self._handlers:
                self._unreachable.pop(name, None)
                if (task := self._start_tasks.pop(name, None) or self._looks.pop(name, None)) is not None:
                    task.cancel()
                _ = self._spawn(self._retire(old, renewed.get(name), task))
        self._unreachable |= {name: NOT_STARTED for name in renewed if name not in serving}
        for name, each in renewed.items():
            if name in serving:
                self._looks[name] = self._spawn(self._keep_looking(each))
            else:
                self._start_in_background(name)
        self.on_seen()
        self._update_disabled()
        _log.info(
            "handlers_taken",
            added=[name for name in self._handlers if name not in before],
            changed=[
                name for name in before if name in renewed or self._handlers.get(name, before[name]) != before[name]
            ],
            removed=[name for name in before if name not in self._handlers],
            digest=self.digest,
        )

    async def _retire(self, old: Registered, successor: Registered | None, task: asyncio.Task[None] | None) -> None:
        if task is not None:
            await asyncio.wait([task])
        await retire(old.handler, None if successor is None else successor.handler)
        await self._stop(old)


def _second_name_remedy(settings: HandlerSettings) -> str:
    instead = SHARE_THE_NAME if settings.kind == "sql" else "use the first"
    return f"a second name would hide its keeps; {instead}, or run `garbagetruck handler accept {settings.name}`"


async def _failure_of(work: Awaitable[None], too_long: str) -> str:
    """Why a handler's coroutine failed, or else ""."""
    reason = ""
    try:
        await work
    except Exception as error:  # noqa: BLE001 - plug-in code, and the others are to serve
        text = str(error) or (too_long if isinstance(error, TimeoutError) else repr(error))
        reason = with_reason(shortened(text, ERROR_CHARACTERS_MAX), reason_of(error))
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError  # the handler has swallowed it
    return reason


def build_registry(
    settings: Iterable[HandlerSettings],
    *,
    run_blocking: RunBlocking,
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
        "grpc": grpc_handlers(run_blocking),
        "http": _http_handlers(run_blocking),
        "kubernetes": kubernetes_handlers(run_blocking),
        "s3": s3_handler,
        "sql": sql_handlers(run_blocking),
        "worker": WorkerHandler,
    }
    look_up = find_factory or installed_factory
    made: list[Registered] = []
    for each in settings:
        try:
            factory = _factory_of(each, built_in, look_up)
            handler, is_built_in = _make(each, factory), factory is built_in.get(each.kind)
            if not is_built_in and make_thread is not None:
                handler = OnOwnLoop(handler, each.name, make_thread)
            with _as_settings_error(each.name):
                files = tuple(handler.watched_files())
            is_worker = isinstance(handler, WorkerHandler)  # the executor knows it by its class
            made.append(Registered(each, handler if is_worker else Retirable(handler), is_built_in, files))
        except HandlerSettingsError as error:
            if faults is None:
                raise
            faults.append(error)
    return HandlerRegistry(made)


def _http_handlers(run_blocking: RunBlocking) -> HandlerFactory:
    """Imports aiohttp only for a node that has such a handler: a test cluster starts that much sooner."""

    @cache
    def factory() -> HandlerFactory:
        from garbagetruck.cluster.handlers.http import http_handlers

        return http_handlers(run_blocking)

    return lambda options, name: factory()(options, name)  # noqa: PLW0108 - not called before it is needed


def is_installed(kind: str) -> bool:
    """Whether a distribution offers a plug-in under this name. Does not import it."""
    return bool(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=kind))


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


def _factory_of(
    settings: HandlerSettings, built_in: Mapping[str, HandlerFactory], look_up: Callable[[str], HandlerFactory | None]
) -> HandlerFactory:
    kind = settings.kind
    with _as_settings_error(settings.name):
        plug_in = look_up(kind) if kind not in built_in or kind in YIELDING_KINDS else None
    factory = plug_in or built_in.get(kind)
    if factory is None:
        remedy = f"use one of {', '.join(built_in)}, or install a distribution that offers it"
        raise HandlerSettingsError(settings.name, "kind", f"{kind!r} is not known", remedy)
    return factory


@contextmanager
def _as_settings_error(name: str) -> Iterator[None]:
    try:
        yield
    except HandlerSettingsError:
        raise
    except (Exception, SystemExit) as error:  # plug-in code, and its import
        remedy = "correct its options, or the distribution it comes from"
        raise HandlerSettingsError(name, "", f"it could not be made: {error}", remedy) from error


def _make(settings: HandlerSettings, factory: HandlerFactory) -> Handler:
    with _as_settings_error(settings.name):
        handler: object = factory(settings.revealed(), settings.name)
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
    if not _NO_SEGMENTS.isdisjoint(path.split("/")):
        raise HandlerFaultError(name, f"its target {target!r} has an empty segment, `.` or `..`")
    if len(target.encode("utf-8", "surrogatepass")) > TARGET_BYTES_MAX or target.count("/") > TARGET_SEGMENTS_MAX:
        remedy = f"name something shorter: {TARGET_BYTES_MAX} bytes and {TARGET_SEGMENTS_MAX} segments at most"
        raise InvalidParametersError("", "name a target that is too long", remedy)
