"""The `file` handler: reads its options, follows its roots when they change, and runs attempts in threads.

Invariants:

- An attempt touches only the committed target, and only while the configured path of its root leads there.
- Once `identify_stores` has returned, an attempt acts only in a root with the id that it named. Workers never call it.
- The roots of all handlers of a process are equal or disjoint. A nested root would give a file two locks.
- A busy lock is awaited on the event loop, never in a thread.
- A root whose file system hangs occupies a few threads. It delays neither other roots nor the node's shutdown.

Must not know: how a thing is removed (removal.py).
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import ClassVar

import msgspec
import structlog
from typing_extensions import override

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.printing import printable
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.handlers.batches import BatchHandler, OnAnswer, separate_calls
from garbagetruck.cluster.handlers.blocking import (
    CALLS_PER_HOP_MAX,
    GatheredCalls,
    Inbox,
    OneAtATime,
    ResultT,
    RunBlocking,
)
from garbagetruck.cluster.handlers.file.batch import Batch
from garbagetruck.cluster.handlers.file.fence import Fence, FenceBusyError, LockHeldError, require_free
from garbagetruck.cluster.handlers.file.floor import Floor, parse_floor
from garbagetruck.cluster.handlers.file.links import OwnChanges
from garbagetruck.cluster.handlers.file.paths import SCHEME, Place, Root, locate
from garbagetruck.cluster.handlers.file.permissions import with_advice
from garbagetruck.cluster.handlers.file.purging import CLOCK_EVERY_S, PAUSE_S_MIN, Purger
from garbagetruck.cluster.handlers.file.rehearsal import spelling_problem
from garbagetruck.cluster.handlers.file.removal import Removal, is_of_target, observe
from garbagetruck.cluster.handlers.file.roots import Markers, RootState, check_root, examine, problem_with
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.cluster.handlers.file.uses import (
    LongWalkError,
    may_be_reused_from_cache,
    require_no_late_writer,
    require_unused,
)
from garbagetruck.cluster.handlers.file.walk import Folders, RootChangedError, RootIdentity, is_of_file
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    NotYet,
    ObservationError,
    SizedIdentity,
    Space,
    Store,
    Verdict,
    WrongStore,
)
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError, read_duration_ms, read_options
from garbagetruck.cluster.handlers.witnesses import CachedIdentity, Doubted

ROOTS_MAX = 64
TRASH_MS_MIN = 1_000
TRASH_MS_MAX = 3_650 * 86_400_000
LOCK_RETRY_S_MIN = 0.01
LOCK_RETRY_S_MAX = 0.25
LOCK_WAIT_S_MAX = 5.0
"""A lock that stays taken for so long disables the handler until it is free. Its holder needs milliseconds."""
WALK_WAIT_S_MAX = 3.0
"""A search for writers that has queued for longer is postponed, because a timeout would count as a failure."""
WALKS_BUSY = "other large folders are being checked for writers first"
STOP_S_MAX = 2.0
FIRST_PURGE_S = 1.0
PURGE_FAILED = "trash_not_purged"
REFRESH_EVERY_S = 0.1
"""How often every node resolves its roots again. That happens in the background: deriving a target may do no I/O."""
REFRESHES_PER_S_MAX = 40
"""For all roots of a handler together. With many roots, each is looked up less often."""
_PASSING = (FenceBusyError, RootChangedError)
"""After these, a removal tries again within its attempt."""

_log = structlog.get_logger(__name__)


class FileOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of a `file` handler."""

    roots: list[str] | dict[str, str]
    """Absolute folders, by name or as a list.

    In a list, the last segment is the name. A relative path without a root's name starts at the first root.
    """
    directories: bool = False
    """Whether a target may be a directory, which is removed with all that is in it."""
    remove_empty_folders: bool = False
    """Whether the folders that a cleanup leaves empty are removed, too, up to the root."""
    trash: str = ""
    """How long removed things stay in their root's trash, as in `7d`. Empty or zero: they are deleted at once."""
    default_root: bool = False
    """Whether `temp_dir`, `temp_file` and `garbagetruck run` work in the first root if they are given no folder."""
    free_space_min: str = ""
    """With less free space on a root's disk, as in `20GiB` or `5%`, its trash gives way, oldest entry first."""


class RootTable:
    """The roots of all handlers of this process. Refuses nested and duplicate ones."""

    def __init__(self) -> None:
        self._paths: dict[str, tuple[str, ...]] = {}
        self._identities: dict[str, Mapping[str, RootIdentity]] = {}

    def enter(self, handler: str, paths: Sequence[str]) -> None:
        """Replace the paths of a handler's roots. Raises `HandlerSettingsError`."""
        present = [(owner, path) for owner, owned in self._paths.items() if owner != handler for path in owned]
        present += [(handler, path) for path in paths]
        for owner, path in present:
            for other_owner, other in present:
                if path.startswith(f"{other}/"):
                    raise HandlerSettingsError(
                        handler,
                        "roots",
                        f"{path} (handlers.{owner}) lies within {other} (handlers.{other_owner})",
                        "name the outer one only: a file must not be below two roots",
                    )
        self._paths[handler] = tuple(paths)

    def identify(self, handler: str, identities: Mapping[str, RootIdentity]) -> None:
        """Record the roots' identities, to detect a folder that is mounted twice. Raises `HandlerSettingsError`."""
        entered = {**self._identities, handler: identities}
        paths: dict[RootIdentity, str] = {}
        for path, identity in (pair for owned in entered.values() for pair in owned.items()):
            if paths.setdefault(identity, path) != path:
                problem = f"{path} and {paths[identity]} are the same folder, mounted twice"
                raise HandlerSettingsError(handler, "roots", problem, "name one of the two everywhere")
        self._identities = entered


class FileHandler(BatchHandler):
    """Removes files, and directories where allowed, below the operator's roots."""

    scheme: ClassVar[str] = SCHEME

    def __init__(
        self,
        name: str,
        roots: Sequence[Root],
        table: RootTable,
        *,
        options: FileOptions,
        trash_ms: int,
        markers: Markers,
        run_blocking: RunBlocking,
        floor: Floor | None = None,
    ) -> None:
        self._name = name
        self._table = table
        self._options = options
        self._trash_ms = trash_ms
        self._floor = floor
        self._purgers = {root.name: Purger(trash_ms) for root in roots}
        self._own_changes = {root.name: OwnChanges() for root in roots}
        self._markers = markers
        self._examine = partial(examine, markers=markers, with_trash=trash_ms > 0)
        self._run_blocking = run_blocking
        self._roots = tuple(roots)
        self._stores = _stores_of(roots)
        self._ids: Mapping[str, str] | None = None
        """What `identify_stores` returned last."""
        self._states = {root.name: RootState(root, problem="the handler has not started") for root in roots}
        self._refreshing = {root.name: asyncio.Lock() for root in roots}
        self._run_start = OneAtATime(run_blocking)
        self._run_look = {root.name: OneAtATime(run_blocking) for root in roots}
        self._watchers: list[asyncio.Task[None]] = []
        self._fences: dict[tuple[str, str, int], Fence] = {}
        """By the root's name, the cluster's id, and the time of its founding."""
        self._held_locks: dict[str, str] = {}
        """By the root's name: a lock for which an attempt has waited in vain."""
        self._observations: dict[str, GatheredCalls[Batch]] = {}
        self._removals: dict[str, GatheredCalls[Batch]] = {}
        self._emptyings: dict[str, GatheredCalls[Batch]] = {}
        self._walks: dict[str, GatheredCalls[Batch]] = {}
        """Queues to threads, by root. Emptying a directory takes a whole turn, so it shares its hop with nothing."""

    @override
    def check(self) -> Sequence[str]:
        problems = [check_root(root.configured, self._markers, with_trash=self._trash_ms > 0) for root in self._roots]
        return [problem for problem in problems if problem]

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return locate(parameters, self._roots).target

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return [
            TemporaryRoot(
                location=state.root.configured,
                parameters={"root": name},
                name=name,
                real=state.root.real,
                id=state.id,
                has_folders=self._options.directories,
                is_default=self._options.default_root and name == self._roots[0].name,
                cleaner_uid=os.geteuid() if state.owner is None else state.owner,
                cleaner_gids=(os.getegid(), *os.getgroups()),
                rival=self._markers.rivals.get(state.root.real) or "",
            )
            for name, state in self._states.items()
        ]

    @override
    def list_space(self) -> Sequence[Space]:
        usable = ((name, state, self._purgers[name].space) for name, state in self._states.items() if state.identity)
        return [replace(space, store=name, warning=state.warning) for name, state, space in usable if space.total_bytes]

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        for name in self._states:
            await self._refresh(name, closely=True)
            if name in self._held_locks:
                await self._run_look[name](partial(require_free, self._held_locks[name]))
                self._held_locks.pop(name, None)
        self._ids = {name: found for name in self._states if (found := self._usable(name).id)}
        return self._ids

    @override
    async def start(self) -> None:
        self._set_roots(await self._run_start(self._resolve_all))  # targets are derived even if the rest fails
        for state in await self._run_start(self._examine_all):
            self._adopt(state)
        self._watchers += [
            asyncio.create_task(run(name)) for name in self._states for run in (self._watch, self._purge)
        ]

    @override
    async def probe(self) -> None:
        for name in self._states:
            await self._refresh(name)
            self._usable(name)

    @override
    async def stop(self) -> None:
        watchers = self._watchers
        self._watchers = []
        for watcher in watchers:
            watcher.cancel()
        await asyncio.gather(*watchers, return_exceptions=True)
        await self._close([*self._fences.values()])

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        return await self._at_current_place(parameters, partial(self._observe, parameters))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        try:
            return await self._at_current_place(call.parameters, partial(self._clean, call))
        except InvalidParametersError as error:  # an absolute path into the former folder
            problem = f"the root is another folder now, and {call.target} cannot be cleaned: {error}"
            return CleanupResult.failed(problem, retryable=False, of_target=True)
        except RootChangedError as error:
            return CleanupResult.failed(str(error), retryable=error.retryable, of_target=error.of_target)

    @override
    async def observe_all(self, parameters: Sequence[Mapping[str, str]], answer: OnAnswer) -> None:
        """Whatever does not end with one look is left to `observe`."""
        async with separate_calls(answer) as start:
            with Inbox() as inbox:
                for position, each in enumerate(parameters):
                    try:
                        place = locate(each, self._roots)
                        self._observations_of(place.root, each).add(self._looking_at(each, place), inbox, position)
                    except (InvalidParametersError, RootChangedError):
                        start(position, partial(self.observe, each))
                while inbox.expected:
                    for position, identity, error in await inbox.take():
                        if isinstance(error, (RootChangedError, LongWalkError)):
                            start(position, partial(self.observe, parameters[position]))
                        else:
                            answer(position, identity, error)

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        """Whatever does not end with one short turn goes on in a task of its own."""
        states = self._states.copy()
        removals = dict[int, Removal]()
        async with separate_calls(answer) as start:
            with Inbox() as inbox:
                for position, call in enumerate(calls):
                    if (removal := self._short_removal(call)) is None:
                        start(position, partial(self.clean, call))
                    else:
                        removals[position] = removal
                        self._removals_of(removal).add(removal.remove, inbox, position)
                while inbox.expected:
                    for position, result, error in await inbox.take():
                        if result.verdict is Verdict.GOES_ON if error is None else isinstance(error, _PASSING):
                            removal = removals[position]
                            go_on = partial(self._go_on, removal, states[removal.place.root.name])
                            start(position, go_on)
                        else:
                            answer(position, result, error)

    def _short_removal(self, call: CleanupCall) -> Removal | None:
        try:
            removal = self._removal(call, locate(call.parameters, self._roots))
        except (InvalidParametersError, RootChangedError):
            return None
        return removal if removal.is_short() else None

    async def _go_on(self, removal: Removal, state: RootState) -> CleanupResult:
        try:
            return await self._take_turns(removal, state)
        except RootChangedError:
            return await self.clean(removal.call)

    async def _at_current_place(
        self, parameters: Mapping[str, str], act: Callable[[Place], Awaitable[ResultT]]
    ) -> ResultT:
        """Act at the place that the parameters name. If its root has changed, look that up and act once more.

        Raises `WrongStore` in place of a `RootChangedError` that concerns the whole root, if the stores are identified.
        """
        place = locate(parameters, self._roots)
        try:
            return await act(place)
        except RootChangedError:
            await self._refresh(place.root.name, closely=self._ids is not None)
        try:
            return await act(locate(parameters, self._roots))
        except RootChangedError as error:
            if self._ids is None or error.of_target:
                raise
            raise WrongStore(str(error)) from error

    async def _observe(self, parameters: Mapping[str, str], place: Place) -> str:
        try:
            return await self._observations_of(place.root, parameters)(self._looking_at(parameters, place))
        except LongWalkError:
            return await self._queue(self._walks, place.root, 1)(self._looking_at(parameters, place, is_brief=False))

    def _looking_at(
        self, parameters: Mapping[str, str], place: Place, *, is_brief: bool = True
    ) -> Callable[[Batch], str]:
        """Return the blocking part of `observe`. With `is_brief`, that may raise `LongWalkError`."""
        device, _ = self._identity(place.root.name)
        queued_s = 0.0 if is_brief else time.monotonic()

        def look(batch: Batch) -> str:
            waited_s = 0.0 if is_brief else time.monotonic() - queued_s
            if waited_s > WALK_WAIT_S_MAX:
                raise NotYet(WALKS_BUSY, again_in_s=WALK_WAIT_S_MAX)
            try:
                found = observe(place, batch.folders, device, directories=self._options.directories)
                if isinstance(parameters, Doubted):
                    require_unused(batch, place, device, self._markers.ID_NAME, parameters.quiet_ms)
                    if parameters.orphaned_for_ms and found != ABSENT and not is_of_file(found):
                        orphaned_for_s = parameters.orphaned_for_ms / 1_000 + waited_s
                        require_no_late_writer(batch, place, device, orphaned_for_s, is_brief=is_brief)
            except OSError as error:
                problem = f"{place.target}: {error}"
                if isinstance(error, PermissionError):
                    problem = with_advice(problem, place.root.real, place.path)
                raise ObservationError(problem, of_target=is_of_target(error, place)) from error
            size_bytes = found.size_bytes if type(found) is SizedIdentity else None
            has_other_links = size_bytes is None and is_of_file(found)  # only a file's last name has a size
            inode_survives = found != ABSENT and (self._trash_ms > 0 or has_other_links)
            if inode_survives and may_be_reused_from_cache(batch, place, device):
                return CachedIdentity(found, size_bytes)
            return found

        return look

    def _clean(self, call: CleanupCall, place: Place) -> Awaitable[CleanupResult]:
        return self._take_turns(self._removal(call, place), self._states[place.root.name])

    def _removal(self, call: CleanupCall, place: Place) -> Removal:
        device, _ = self._identity(place.root.name)
        _check_target(place, call.target)
        return Removal(
            place,
            device,
            self._fence(place.root, call),
            call,
            self._purgers[place.root.name],
            directories=self._options.directories,
            remove_empty_folders=self._options.remove_empty_folders,
            own_changes=self._own_changes[place.root.name],
        )

    async def _take_turns(self, removal: Removal, state: RootState) -> CleanupResult:
        """`state` is that of its root when it began. Raises `RootChangedError` only if nothing was touched."""
        call = removal.call
        # The last turn may wait behind those of many other directories, and its answer must still come in time.
        reserve_s = call.remaining_s() / 2
        backoff = Backoff(LOCK_RETRY_S_MIN, LOCK_RETRY_S_MAX)
        while True:
            try:
                self._check_unchanged(state)
                result = await self._removals_of(removal)(removal.remove)
            except RootChangedError as error:
                if removal.untouched:
                    raise
                return removal.interrupted(str(error))
            except FenceBusyError as error:
                is_overdue = call.remaining_s() < max(reserve_s, 2 * reserve_s - LOCK_WAIT_S_MAX)
                if isinstance(error, LockHeldError) and is_overdue and removal.untouched and self._ids is not None:
                    self._held_locks[state.root.name] = error.path
                    raise WrongStore(str(error)) from error
                wait_s = backoff.next_s()
                if call.remaining_s() <= wait_s or not call.may_proceed():
                    return removal.interrupted(str(error))
                await asyncio.sleep(wait_s)
            else:
                if result.verdict is not Verdict.GOES_ON or call.remaining_s() <= reserve_s or not call.may_proceed():
                    return result

    def _check_unchanged(self, state: RootState) -> None:
        if self._states[state.root.name] is not state:
            raise RootChangedError(f"the root {state.root.configured} changed during the attempt")

    def _observations_of(self, root: Root, parameters: Mapping[str, str]) -> GatheredCalls[Batch]:
        if isinstance(parameters, Doubted) and parameters.quiet_ms:  # others must not wait for a large folder
            return self._queue(self._walks, root, 1)
        return self._queue(self._observations, root, CALLS_PER_HOP_MAX)

    def _removals_of(self, removal: Removal) -> GatheredCalls[Batch]:
        if removal.is_short():
            return self._queue(self._removals, removal.place.root, CALLS_PER_HOP_MAX)
        return self._queue(self._emptyings, removal.place.root, 1)

    def _queue(self, queues: dict[str, GatheredCalls[Batch]], root: Root, calls_per_hop: int) -> GatheredCalls[Batch]:
        if root.name not in queues:
            identity = self._identity(root.name)
            state = self._states[root.name]

            def begin_batch() -> Batch:
                return Batch(Folders(root, identity, None if self._ids is None else state.confirm))

            queues[root.name] = GatheredCalls(self._run_blocking, begin_batch, calls_per_hop, Batch.free)
        return queues[root.name]

    def _fence(self, root: Root, call: CleanupCall) -> Fence:
        key = (root.name, call.cluster_id, call.founded_ms)
        if key not in self._fences:
            self._fences[key] = Fence(root.real, call.cluster_id, self._markers.owners, call.founded_ms)
        return self._fences[key]

    async def _purge(self, name: str) -> None:
        """Measure a root and purge its trash, also when the option is off: the trash may be older than that setting."""
        pause_s = FIRST_PURGE_S
        logged = ""
        while True:
            await asyncio.sleep(pause_s)
            state = self._states[name]
            purger = self._purgers[name]
            pause_s = PAUSE_S_MIN
            if state.identity is None:
                continue
            folders = Folders(state.root, state.identity)
            fences = [fence for (root, _, _), fence in self._fences.items() if root == name]
            try:
                pause_s = await self._run_blocking(partial(_take_turn, purger, folders, fences))
            except RootChangedError:
                continue  # `_watch` reports it
            except Exception as error:  # noqa: BLE001 - the next turn may work
                purger.note_failure(TRASH, error)
                pause_s = CLOCK_EVERY_S
            for event, path in purger.take_lost():
                _log.warning(event, handler=self._name, root=name, path=printable(path))
            if (problem := purger.space.purge_problem) and problem != logged:
                logged = problem
                _log.warning(PURGE_FAILED, handler=self._name, root=name, problem=problem)

    # -- following the roots ----------------------------------------------------------------------------------

    def _usable(self, name: str) -> RootState:
        """Raises `RootChangedError` with the root's problem."""
        state = self._states[name]
        if state.identity is None:
            raise RootChangedError(state.problem)
        return state

    def _identity(self, name: str) -> RootIdentity:
        """Which folder a root is. Raises `RootChangedError` while nothing may be cleaned there."""
        state = self._usable(name)
        if self._ids is not None and state.id != self._ids.get(name, ""):
            raise RootChangedError(f"the root {state.root.configured} has another id now; was another disk mounted?")
        assert state.identity is not None, "it is usable"
        return state.identity

    def _resolve_all(self) -> list[Root]:
        return [replace(root, real=self._markers.resolve(root.configured)) for root in self._roots]

    def _set_roots(self, roots: Sequence[Root]) -> None:
        if tuple(roots) != self._roots:
            self._roots, self._stores = tuple(roots), _stores_of(roots)

    def _examine_all(self) -> list[RootState]:
        """Blocks. Raises `OSError` for a root whose targets cannot be derived; `probe` reports other problems."""
        for root in self._roots:
            problem = problem_with(root.configured) or spelling_problem(root.real)
            if problem is not None:
                raise OSError(problem)
        return [self._examine(RootState(root)) for root in self._roots]

    async def _watch(self, name: str) -> None:
        """Follow a root, and make its lock before the disk can fill. A cleanup reports what is wrong with the lock."""
        prepared: RootState | None = None
        while True:
            await asyncio.sleep(max(REFRESH_EVERY_S, len(self._roots) / REFRESHES_PER_S_MAX))
            try:
                await self._refresh(name)
                if (state := self._states[name]) is not prepared and state.identity and self._markers.cluster_id:
                    fence = Fence(state.root.real, self._markers.cluster_id, self._markers.owners)
                    with contextlib.suppress(OSError, FenceBusyError):
                        await self._run_blocking(fence.prepare)
                        prepared = state
            except Exception:  # noqa: BLE001 - for example, no thread is available; the next try may work
                _log.exception("file_root_not_examined", handler=self._name, root=name)

    async def _refresh(self, name: str, *, closely: bool = False) -> None:
        """Resolve a root again. If it is another folder, derive targets there, and close the old one's fences."""
        async with self._refreshing[name]:
            before = self._states[name]
            found = await self._run_look[name](partial(self._examine, before, closely=closely))
            if found == before:
                return
            with contextlib.suppress(HandlerSettingsError):  # recorded in the root's state
                self._adopt(found)
            now = self._states[name]
            if now != before:
                folders = {"was": before.root.real, "now": now.root.real}
                _log.warning("file_root_changed", handler=self._name, root=name, **folders, problem=now.problem or None)
                await self._close([self._fences.pop(key) for key in [*self._fences] if key[0] == name])

    def _adopt(self, state: RootState) -> None:
        """Set a root's state. If it overlaps another root, mark it unusable and raise `HandlerSettingsError`."""
        name = state.root.name
        if state.warning and state.warning != self._states[name].warning:
            _log.warning("file_root_unsafe", handler=self._name, root=name, warning=state.warning)
        self._states[name] = state
        self._set_roots([state.root if each.name == name else each for each in self._roots])
        self._observations.pop(name, None)
        self._removals.pop(name, None)
        self._emptyings.pop(name, None)
        self._walks.pop(name, None)
        self._purgers[name] = Purger(self._trash_ms, state.owner, self._floor, self._purgers[name].space)
        try:
            self._enter_usable_roots()
        except HandlerSettingsError as error:
            self._states[name] = RootState(state.root, problem=str(error))
            self._enter_usable_roots()
            raise

    def _enter_usable_roots(self) -> None:
        usable = {each.root.real: each.identity for each in self._states.values() if each.identity is not None}
        self._table.enter(self._name, sorted(usable))
        self._table.identify(self._name, usable)

    async def _close(self, fences: Sequence[Fence]) -> None:
        with contextlib.suppress(TimeoutError):  # a hanging call ends with the process
            async with asyncio.timeout(STOP_S_MAX):
                for fence in fences:
                    await self._run_blocking(fence.close)


def _stores_of(roots: Sequence[Root]) -> tuple[Store, ...]:
    """The first stands for the root from which a relative path starts."""
    each_root = (Store(root.name, place=root.configured, prefix=f"{SCHEME}:{root.real}") for root in roots)
    return (Store("", place=roots[0].configured), *each_root)


def _take_turn(purger: Purger, folders: Folders, fences: Sequence[Fence]) -> float:
    for fence in fences:
        fence.close_if_idle()
    with folders:
        return purger.turn(folders.root())


def _check_target(place: Place, committed: str) -> None:
    if place.target != committed:
        former = committed.removeprefix(f"{SCHEME}:").removesuffix(f"/{place.path}")
        message = (
            f"the root is another folder now: it was {former} when this was leased, and is {place.root.real}; "
            "to clean the same path in the new folder, run `garbagetruck cleanup retry --retarget`"
        )
        raise RootChangedError(message, retryable=False, of_target=True)


def file_handlers(
    run_blocking: RunBlocking, markers: Markers | None = None
) -> Callable[[Mapping[str, object], str], FileHandler]:
    """The factory of all `file` handlers of a process. It raises `HandlerSettingsError`."""
    configured = RootTable()
    real = RootTable()
    shared = markers or Markers()

    def make(options: Mapping[str, object], name: str) -> FileHandler:
        read = read_options(name, options, FileOptions)
        roots = _read_roots(name, read.roots)
        trash_ms = _read_trash_ms(name, read.trash)
        try:
            floor = parse_floor(read.free_space_min)
        except ValueError as error:
            raise HandlerSettingsError(name, "free_space_min", "is neither a size nor a share", str(error)) from None
        configured.enter(name, [root.configured for root in roots])
        return FileHandler(
            name, roots, real, options=read, trash_ms=trash_ms, markers=shared, run_blocking=run_blocking, floor=floor
        )

    return make


def configured_roots(handlers: Iterable[HandlerSettings]) -> list[str]:
    """The roots of the `file` handlers among these, without a look at a disk. Raises `HandlerSettingsError`."""
    table = RootTable()
    paths = list[str]()
    for name, options in ((each.name, each.options) for each in handlers if each.kind == SCHEME):
        own = [root.configured for root in _read_roots(name, read_options(name, options, FileOptions).roots)]
        table.enter(name, own)
        paths += own
    return list(dict.fromkeys(paths))


def _read_trash_ms(handler: str, written: str) -> int:
    with contextlib.suppress(DurationError):
        if not written or parse_duration_ms(written) == 0:
            return 0
    return read_duration_ms(handler, "trash", written, TRASH_MS_MIN, TRASH_MS_MAX)


def _read_roots(handler: str, given: list[str] | dict[str, str]) -> tuple[Root, ...]:
    pairs = list(given.items()) if isinstance(given, dict) else [(Path(path).name, path) for path in given]
    if not 1 <= len(pairs) <= ROOTS_MAX:
        raise HandlerSettingsError(handler, "roots", f"has {len(pairs)} entries", f"name 1 to {ROOTS_MAX} folders")
    roots: list[Root] = []
    for name, path in pairs:
        normal = os.path.normpath(path)
        if not normal.startswith("/") or "\0" in path or ".." in path.split("/") or normal.strip("/") == "":
            raise HandlerSettingsError(
                handler, "roots", f"{path!r} is not an absolute folder below /", "write its path in full, without `..`"
            )
        if any(root.name == name for root in roots):
            remedy = 'name them: roots = { one = "/srv/one", two = "/mnt/one" }'
            raise HandlerSettingsError(handler, "roots", f"two roots are called {name!r}", remedy)
        normal = "/" + normal.lstrip("/")
        roots.append(Root(name, normal, normal))
    return tuple(roots)
