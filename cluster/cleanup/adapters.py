"""Connects the cleanup package to the rest of the node, and builds the handler registry from the node's settings.

`RegistryResolver` adapts the registry for the API. `NodeLedger` adapts the state machine and the commit queue for the
executor.

Invariants:

- Claims and reports are never forwarded to another node: a claim is valid only for the leader that proposed it (I8).
- The executor treats this node as leader only while a majority has recently confirmed it. A leader that was paused for
  an hour starts no deletion when it resumes.

This module does not deal with how a handler deletes its targets.
"""

import asyncio
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import override

import msgspec
import structlog

from garbagetruck.base.printing import printable, truncate_message
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.space import Space
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.api.errors import handler_disabled, invalid_parameters, unknown_handler
from garbagetruck.cluster.cleanup.existence import ask_handler
from garbagetruck.cluster.cleanup.ledger import CleanupOperation, Ledger, NotProposedError, ProposalUnknownError
from garbagetruck.cluster.cleanup.registry import (
    HandlerDisabledError,
    HandlerFaultError,
    HandlerRegistry,
    UnknownHandlerError,
    build_registry,
)
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.wrappers import MakeThread, Retirable
from garbagetruck.cluster.config.checks import Problem
from garbagetruck.cluster.config.executor import CALLED_WITHIN_MS
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.config.up_folder import find_root_of_up
from garbagetruck.cluster.errors import OperatingError, OutcomeUnknown
from garbagetruck.cluster.gateway import CleanupResolver, Presence, StoreUnavailable
from garbagetruck.cluster.handlers.blocking import RunBlocking, run_directly
from garbagetruck.cluster.handlers.file import Markers
from garbagetruck.cluster.handlers.file.walk import is_folder_identity
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    Handler,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
    WrongStore,
)
from garbagetruck.cluster.handlers.observations import Observation, ObserveCall, observe_one
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.handlers.sql.handler import SqlHandler
from garbagetruck.cluster.handlers.witnesses import Locked, Retained
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import Page
from garbagetruck.cluster.machine.records import (
    AbsentHost,
    CleanupOutcome,
    CleanupSpec,
    Erasure,
    HostKey,
    Resource,
    ResourceKey,
    ResourceState,
    RowBatchProgress,
    StoreRecord,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.clock import ClusterClock, NotLeadingError
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import Leadership
from garbagetruck.cluster.store_comparison import Sights

SPACES_MAX = 100
"""The most stores whose disk usage a node reports, so that its status always fits into one message."""
SPACE_CHARACTERS_MAX = 300
"""The length to which each text in a disk usage report is truncated."""
_SPACE_TEXTS = ("store", "purge_problem", "warning")

_log = structlog.get_logger(__name__)


class RegistryResolver(CleanupResolver):
    """Implements `CleanupResolver` for the API on top of the handler registry. Runs on the node's main loop."""

    def __init__(self, registry: HandlerRegistry) -> None:
        self._registry = registry

    @override
    def resolve_cleanup(self, handler: str, parameters: Mapping[str, str]) -> CleanupSpec:
        try:
            return self._registry.resolve_cleanup(handler, parameters)
        except UnknownHandlerError as error:
            raise unknown_handler(error.handler, error.known) from error
        except HandlerDisabledError as error:
            raise handler_disabled(error.handler, error.reason) from error
        except InvalidParametersError as error:
            raise invalid_parameters(error.parameter, error.problem, error.remedy) from error
        except HandlerFaultError as error:
            _log.exception("cleanup_handler_broke_its_contract", handler=error.handler)
            raise invalid_parameters("", str(error), "ask the operator; nothing was done") from error

    @override
    def normalize_search_target(self, text: str) -> str:
        return self._registry.normalize_search_target(text)

    @override
    def to_current_target(self, cleanup: CleanupSpec) -> str:
        return self._registry.get_current_target(cleanup)

    @override
    def may_keep(self, handler: str, parameters: Mapping[str, str]) -> bool:
        return self._registry.may_keep(handler, parameters)

    @override
    def who_is_asked(self, cleanup: CleanupSpec) -> str:
        registered = self._registry.find(cleanup.handler)
        if registered is None:
            return ""
        parameters = dict(cleanup.parameters)
        handler = registered.handler.inner if isinstance(registered.handler, Retirable) else registered.handler
        if isinstance(handler, SqlHandler):
            with suppress(InvalidParametersError):  # The statement may have been removed from the options.
                if handler.asks_database(parameters):
                    return "the database"
        elif registered.may_keep(parameters):
            return "a worker" if isinstance(handler, WorkerHandler) else "its handler"
        return ""

    @override
    def has_handler(self, handler: str) -> bool:
        return self._registry.find(handler) is not None

    @override
    def has_workers(self, handler: str) -> bool:
        registered = self._registry.find(handler)
        return registered is not None and isinstance(registered.handler, WorkerHandler)

    @override
    def disabled(self) -> Mapping[str, str]:
        return self._registry.disabled

    @override
    def temporary_roots(self) -> Sequence[tuple[str, TemporaryRoot]]:
        handlers = self._registry.handlers
        return [(each.settings.name, root) for each in handlers for root in each.handler.list_temporary_roots()]

    @override
    def built_in_roots(self) -> Sequence[TemporaryRoot]:
        return [
            root for each in self._registry.handlers if each.built_in for root in each.handler.list_temporary_roots()
        ]

    @override
    def per_host_handlers(self) -> Sequence[str]:
        handlers = self._registry.handlers
        return [
            each.settings.name for each in handlers if isinstance(each.handler, WorkerHandler) and each.handler.per_host
        ]

    @override
    async def target_exists(self, handler: str, parameters: Mapping[str, str]) -> bool | None:
        try:
            presence = await self.inspect_target(handler, parameters)
        except StoreUnavailable:
            return None
        return None if presence is Presence.UNKNOWN else presence is not Presence.ABSENT

    @override
    async def inspect_target(self, handler: str, parameters: Mapping[str, str]) -> Presence:
        return await _find_presence(self._get_enabled_handler(handler), parameters)

    @override
    async def is_target_there(self, cleanup: CleanupSpec) -> bool:
        handler = self._get_enabled_handler(cleanup.handler)
        return await ask_handler(handler, dict(cleanup.parameters))

    @override
    async def find_traces(self, handler: str, parameters: Mapping[str, str], namespace: str) -> Traces | None:
        finder = self._registry.find_trace_finder(handler)
        if finder is None:
            return None
        with self._searching(handler):
            return await finder.find_traces(parameters, namespace)

    @override
    async def list_traces(
        self, handler: str, parameters: Mapping[str, str], namespace: str, limit: int
    ) -> Mapping[str, Traces] | None:
        finder = self._registry.find_trace_finder(handler)
        if finder is None:
            return None
        with self._searching(handler):
            return await finder.list_traces(parameters, namespace, limit)

    @override
    def list_keepers(self) -> Mapping[str, str]:
        keepers = {}
        for each in self._registry.handlers:
            handler = each.handler.inner if isinstance(each.handler, Retirable) else each.handler
            if isinstance(handler, SqlHandler):
                if handler.has_keep_if:
                    keepers[each.settings.name] = "a query"
            elif each.may_keep({}) is not False:
                keepers[each.settings.name] = "a worker" if isinstance(handler, WorkerHandler) else "a handler"
        return keepers

    @override
    async def find_reason_to_keep(self, cleanup: CleanupSpec) -> str | None:
        parameters = dict(cleanup.parameters)
        if self.has_workers(cleanup.handler) or not self.may_keep(cleanup.handler, parameters):
            return None
        handler = self._get_enabled_handler(cleanup.handler)
        try:
            await observe_one(handler, ObserveCall(parameters=parameters, witness=None))
        except Keep as keep:
            return str(keep)
        except NotYet:
            return None
        except Exception as error:  # A plug-in may raise anything.
            raise StoreUnavailable(str(error)) from error
        return None

    @contextmanager
    def _searching(self, handler: str) -> Iterator[None]:
        """Raise `StoreUnavailable` if the handler is disabled, or if its search in the block fails."""
        self._require_enabled(handler)
        try:
            yield
        except (ObservationError, InvalidParametersError, WrongStore) as error:
            raise StoreUnavailable(str(error)) from error

    def _get_enabled_handler(self, handler: str) -> Handler:
        registered = self._registry.find(handler)
        if registered is None:
            raise StoreUnavailable(f"this node has no handler {handler!r}")
        self._require_enabled(handler)
        return registered.handler

    def _require_enabled(self, handler: str) -> None:
        if (reason := self._registry.disabled.get(handler)) is not None:
            raise StoreUnavailable(f"the handler {handler!r} is disabled on this node: {reason}")


async def _find_presence(handler: Handler, parameters: Mapping[str, str]) -> Presence:
    """Do the work of `CleanupResolver.inspect_target` with a handler that is enabled."""
    try:
        found = await observe_one(handler, ObserveCall(parameters=parameters, witness=None))
    except Retained, Locked:
        return Presence.FILE
    except InvalidParametersError, Keep:
        return Presence.UNKNOWN
    except (ObservationError, NotYet, WrongStore) as error:
        if isinstance(error, ObservationError) and error.of_target:
            return Presence.UNKNOWN
        raise StoreUnavailable(str(error)) from error
    if not isinstance(found, Observation):
        return Presence.UNKNOWN
    if found.identity == ABSENT:
        return Presence.ABSENT
    return Presence.FOLDER if is_folder_identity(found.identity) else Presence.FILE


def collect_disk_usage(registry: HandlerRegistry) -> tuple[Space, ...]:
    """Return the disk usage of each handler's stores, without duplicates. Invalid reports are skipped."""
    found: dict[tuple[str, str], Space] = {}
    for registered in registry.handlers:
        with suppress(Exception):  # an error in a plug-in must not make the status fail
            for reported in map(asdict, islice(registered.handler.list_space(), SPACES_MAX)):
                texts = {key: truncate_message(printable(reported[key]), SPACE_CHARACTERS_MAX) for key in _SPACE_TEXTS}
                space = msgspec.convert(reported | texts | {"handler": registered.settings.name}, Space)
                if space.total_bytes and all(0 <= each < 2**63 for each in reported.values() if isinstance(each, int)):
                    found[space.handler, space.store] = space
    return tuple(found.values())[:SPACES_MAX]


def build_node_registry(
    settings: NodeSettings, *, run_blocking: RunBlocking, make_thread: MakeThread, joined: bool = False
) -> HandlerRegistry:
    """Build the registry of a node's handlers from its settings, without touching their stores.

    `joined` is True if the node joined an existing cluster. Raises `HandlerSettingsError`.
    """
    return build_registry(
        settings.handlers.values(),
        run_blocking=run_blocking,
        make_thread=make_thread,
        markers=Markers(settings.node.data_dir, joined=joined, cluster_id=settings.cluster.id),
        trial_root=find_root_of_up(settings.node.data_dir),
    )


def check_handlers(
    handlers: Mapping[str, HandlerSettings],
    *,
    data_dir: Path | None = None,
    cluster_id: str = "",
    look: bool = True,
    warn: Callable[[Problem], None] = lambda _warning: None,
    note: Callable[[Problem], None] = lambda _note: None,
) -> tuple[Problem, ...]:
    """Return all problems in the handlers' options. This changes nothing.

    If `look` is True, also check the handlers' environment, and pass its lesser findings to `warn` and `note`.
    """
    faults: list[HandlerSettingsError] = []
    markers = Markers(data_dir, cluster_id=cluster_id)
    trial_root = None if data_dir is None else find_root_of_up(data_dir)
    registry = build_registry(
        handlers.values(), run_blocking=run_directly, markers=markers, trial_root=trial_root, faults=faults
    )
    remedy = "fix that problem, or correct the handler's settings"
    found: list[tuple[str, str]] = []
    if look:
        found = registry.check(
            lambda name, text: warn(Problem(f"handlers.{name}", text)),
            lambda name, text: note(Problem(f"handlers.{name}", text)),
        )
    environment_problems = [Problem(f"handlers.{name}", problem, remedy) for name, problem in found]
    return (*map(to_config_problem, faults), *environment_problems)


def list_configured_stores(handlers: Mapping[str, HandlerSettings]) -> Sights:
    """Return the stores of the correctly configured handlers, as a newly created cluster would record them.

    This does blocking I/O.
    """

    def resolve_symlinks(store: StoreRecord) -> StoreRecord:
        prefix = store.prefix
        if prefix == f"file:{store.place}":
            prefix = f"file:{os.path.realpath(store.place)}"
        return msgspec.structs.replace(store, prefix=prefix, spelling=prefix)

    registry = build_registry(handlers.values(), run_blocking=run_directly, faults=[])
    return registry.add_placeholder_stores(
        {name: tuple(map(resolve_symlinks, stores)) for name, stores in registry.stores_by_handler.items()}
    )


def to_config_problem(error: HandlerSettingsError) -> Problem:
    """Convert an error in a handler's settings to a configuration `Problem`."""
    return Problem(error.key, error.problem, error.remedy)


# -- The executor's ledger ---------------------------------------------------------------------------------------------

PROPOSAL_TIMEOUT_S = 5.0
PROVED_WITHIN_MS = 1_000
"""How recently a majority must have confirmed this node's leadership for the node to delete anything.

The value is about one election timeout, because no other node can become leader sooner.
"""


class NodeLedger(Ledger, ApplyListener):
    """Implements `Ledger` for the executor on top of the node's state machine and commit queue.

    It runs on the node's main loop, except that `is_leading` and `is_paused` may be called from any thread.
    """

    def __init__(
        self,
        *,
        machine: Machine,
        queue: CommitQueue,
        leadership: Leadership,
        clock: ClusterClock,
        proved_within_ms: int = PROVED_WITHIN_MS,
        held: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the ledger.

        `held` is a thread-safe callback. It returns True while this node must start no cleanup, regardless of the
        replicated state.
        """
        self._held = held
        self._machine = machine
        self._queue = queue
        self._leadership = leadership
        self._clock = clock
        self._proved_within_ms = proved_within_ms
        self._work = asyncio.Event()

    @override
    def cluster_id(self) -> str:
        return self._machine.cluster_id

    @override
    def waiting_counts(self) -> Mapping[str, int]:
        return self._machine.ready_counts()

    @override
    def waiting_by_host(self, handler: str) -> Mapping[str, int]:
        return self._machine.ready_counts_by_host(handler)

    @override
    def waiting_by_namespace(self, handler: str, host: str) -> Mapping[str, int]:
        return self._machine.ready_counts_by_namespace(handler, host)

    @override
    def waiting(self, handler: str, host: str = "") -> Mapping[str, Iterator[Resource]]:
        return {} if self._held() else self._machine.claimable_by_namespace(handler, host)

    @override
    def has_breaker(self, handler: str) -> bool:
        return self._machine.breaker(handler) is not None

    @override
    def quiet_ms(self, resource: Resource) -> int | None:
        return self._machine.required_unchanged_ms(resource)

    @override
    def grace_ends_ms(self, resource: Resource) -> int:
        return self._machine.grace_ends_ms(resource)

    @override
    def orphaned_for_ms(self, resource: Resource) -> int:
        return self._machine.orphaned_for_ms(resource)

    @override
    def founded_ms(self) -> int:
        return self._machine.founded_unix_ms

    @override
    def has_lost_keeps(self) -> bool:
        return bool(self._machine.reused_roots())

    @override
    def row_batch_progress(self, resource: Resource) -> RowBatchProgress | None:
        return self._machine.row_batch_progress(resource)

    @override
    def may_commit_row_batch(self, key: ResourceKey, token: int) -> bool:
        return self._machine.may_commit_row_batch(key, token)

    @override
    def erasure(self, resource: Resource) -> Erasure | None:
        return self._machine.erasure(resource)

    @override
    def has_deleted(self, namespace: str, cleanup: CleanupSpec) -> bool:
        return any(
            each.outcome is CleanupOutcome.DELETED and _is_same_thing(each.cleanup, cleanup)
            for each in self._machine.deletions_of_target(namespace, cleanup.target)
        )

    @override
    def has_guests(self, resource: Resource) -> bool:
        return self._machine.has_guests(resource)

    @override
    def is_kept(self, target: str) -> bool:
        return self._machine.is_kept(target)

    @override
    def resources(self, after: int, limit: int) -> Page[Resource]:
        return self._machine.cleanups(None, list(ResourceState), after, limit)

    @override
    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        return self._machine.absent_hosts()

    @override
    def may_discard(self, key: ResourceKey, absent_ms_max: int) -> bool:
        return self._machine.may_discard(key, absent_ms_max, self.clock_ms())

    @override
    async def propose(self, operations: Sequence[CleanupOperation]) -> Sequence[Outcome]:
        try:
            return await self._queue.submit(operations, timeout_s=PROPOSAL_TIMEOUT_S)
        except OutcomeUnknown as error:
            raise ProposalUnknownError(str(error)) from error
        except OperatingError as error:
            raise NotProposedError(str(error)) from error

    @override
    def has_recent_client_writes(self) -> bool:
        return self.clock_ms() - self._queue.called_ms < CALLED_WITHIN_MS

    @override
    def is_leading(self) -> bool:
        try:
            if self._held():
                return False  # reporting "not leading" keeps the executor from starting any deletion
            return self._leadership.leading and self._clock.time_since_last_probe_ms() <= self._proved_within_ms
        except NotLeadingError:
            return False  # another thread called this just as the leadership was lost

    @override
    def is_paused(self, namespace: str) -> bool:
        known = self._machine.namespace(namespace)
        return self._machine.cleanups_paused or (known is not None and known.paused)

    @override
    async def wait_for_work(self) -> None:
        await self._work.wait()
        self._work.clear()

    @override
    def clock_ms(self) -> int:
        return self._clock.now_ms() if self._clock.leading else self._machine.clock_ms

    @override
    def on_progress(self) -> None:
        if self._leadership.leading and self._machine.has_ready_cleanups():
            self._work.set()


def _is_same_thing(one: CleanupSpec, other: CleanupSpec) -> bool:
    """Return True if two cleanups delete the same thing. The object `a` and the prefix `a/` only share a target."""
    return one.target == other.target and ("prefix" in dict(one.parameters)) == ("prefix" in dict(other.parameters))
