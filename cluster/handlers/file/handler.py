"""The `file` handler: parses its options, tracks changes to its roots, and runs attempts in threads.

Invariants:

- An attempt touches only the target that the cluster has recorded, and only while the root's configured path still
  leads to that target.
- Once `identify_stores` has returned a root's id, an attempt acts in that root only if it still has that id. This
  does not apply to workers, which never call `identify_stores`.
- The roots of all handlers in a process are either equal or disjoint. A nested root would give a file two locks.
- Waiting for a root's lock that another process holds happens on the event loop, not in a thread.
- A root whose file system hangs occupies only a few threads. It delays neither other roots nor the node's shutdown.

This module does not deal with how a file is removed (see removal.py) or erased (see erasure.py).
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import ClassVar, override

import msgspec
import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.base.printing import printable
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.blocking import (
    CALLS_PER_HOP_MAX,
    GatheredCalls,
    Inbox,
    OneAtATime,
    RunBlocking,
)
from garbagetruck.cluster.handlers.file.erasure import find_traces, finish_erasure
from garbagetruck.cluster.handlers.file.fence import Fence, FenceBusyError, LockHeldError, require_unlocked
from garbagetruck.cluster.handlers.file.floor import is_too_full_for_trash
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.links import OwnChanges
from garbagetruck.cluster.handlers.file.listing import list_traces
from garbagetruck.cluster.handlers.file.paths import SCHEME, Place, Root, locate
from garbagetruck.cluster.handlers.file.permissions import add_permission_advice
from garbagetruck.cluster.handlers.file.purging import CLOCK_EVERY_S, PAUSE_S_MIN, MayPurge, Purger
from garbagetruck.cluster.handlers.file.rehearsal import spelling_problem
from garbagetruck.cluster.handlers.file.removal import Removal, is_target_specific, observe
from garbagetruck.cluster.handlers.file.retention import Retention, read_retention
from garbagetruck.cluster.handlers.file.roots import Markers, RootState, check_root, examine_root, find_root_problem
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.cluster.handlers.file.trash_index import RunInRoot, TrashIndex
from garbagetruck.cluster.handlers.file.undo import bring_back
from garbagetruck.cluster.handlers.file.uses import (
    LongWalkError,
    may_be_reused_from_nfs_cache,
    require_no_write_after_release,
    require_unused,
)
from garbagetruck.cluster.handlers.file.walk import (
    Folders,
    RootChangedError,
    RootIdentity,
    UnusableRootError,
    is_file_identity,
)
from garbagetruck.cluster.handlers.groups import GroupHandler, OnAnswer, open_call_task_group
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    NotYet,
    ObservationError,
    Space,
    Store,
    Verdict,
    WrongStore,
)
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.problems import HandlerProblem, HandlerProblemError
from garbagetruck.cluster.handlers.references import NotBroughtBackError
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError, read_options
from garbagetruck.cluster.handlers.witnesses import Witness
lazy from garbagetruck.cluster.handlers.file import place_store
lazy from garbagetruck.survey.places.interface import PlaceStore

ROOTS_MAX = 64
LOCK_RETRY_S_MIN = 0.01
LOCK_RETRY_S_MAX = 0.25
LOCK_WAIT_S_MAX = 5.0
"""How long an attempt waits for a root's lock, which is normally held for only milliseconds.

If half of the attempt's time is shorter, that is the limit instead. When the limit is exceeded, a node disables the
handler until the lock is free. A worker does not disable its handler.
"""
WALK_WAIT_S_MAX = 3.0
"""How long the check of a folder for recent writes may wait for a free thread.

After that time the cleanup is postponed. Waiting longer would let `observe` time out, which counts as a failure.
"""
WALKS_BUSY = "the cleanup is waiting while other large folders are checked for recent writes"
STOP_S_MAX = 2.0
FIRST_PURGE_S = 1.0
PURGE_FAILED = "trash_not_purged"
NO_ROOM = "trash_has_no_room"
NO_ROOM_ADVICE = (
    "the disk has less free space than `free_space_min`, even without the trash, so deleted files may be purged at"
    " once; free some space, or lower `free_space_min`"
)
REFRESH_EVERY_S = 0.1
"""How often each node resolves the symbolic links in the paths of its roots again.

A background task does this, because `canonical_target` needs the resolved paths but must not perform I/O.
"""
REFRESHES_PER_S_MAX = 40
"""The maximum number of root checks per second, summed over all roots of a handler.

If a handler has many roots, each root is therefore checked less often.
"""
_TRANSIENT_ERRORS = (FenceBusyError, RootChangedError)
"""The transient errors after which a removal is retried within the same attempt."""

_NOT_STARTED = HandlerProblem("the handler has not started")
_log = structlog.get_logger(__name__)


class RootStartError(HandlerProblemError, OSError):
    """Raised when the handler cannot start, because one of its roots has a problem."""


class FileOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of a `file` handler."""

    roots: list[str] | dict[str, str]
    """The absolute paths of the folders in which the handler may delete, as a list or by name.

    In a list, each root is named after its last segment. A relative path without a root's name starts at the first
    root.
    """
    directories: bool = False
    """Whether a target may be a directory, which is then removed with all its contents."""
    remove_empty_folders: bool = False
    """Whether to also remove the parent folders that a cleanup leaves empty, up to the root."""
    trash: str = ""
    """How long removed files stay in their root's trash. With `0s` they are deleted for good. See retention.py."""
    default_root: bool = False
    """Whether `temp_dir`, `temp_file` and `garbagetruck run` use the first root when no folder is specified."""
    free_space_min: str = ""
    """The minimum free space on a root's disk, such as `20GiB` or `5%`. Below it, the oldest trash is purged early."""


class RootTable:
    """A registry of the roots of all `file` handlers in this process.

    It rejects a root that is inside another root, and two roots that are the same folder mounted at different paths.
    Several handlers may share a root if they use the same path for it.
    """

    def __init__(self) -> None:
        self._paths: dict[str, tuple[str, ...]] = {}
        self._identities: dict[str, Mapping[str, RootIdentity]] = {}

    def register_paths(self, handler: str, paths: Sequence[str]) -> None:
        """Set the paths of a handler's roots. Raises `HandlerSettingsError` if one root is inside another."""
        present = [(owner, path) for owner, owned in self._paths.items() if owner != handler for path in owned]
        present += [(handler, path) for path in paths]
        for owner, path in present:
            for other_owner, other in present:
                if path.startswith(f"{other}/"):
                    raise HandlerSettingsError(
                        handler,
                        "roots",
                        f"{path} (handlers.{owner}) lies within {other} (handlers.{other_owner})",
                        "list only the outer root, because a file must not be below two roots",
                    )
        self._paths[handler] = tuple(paths)

    def register_identities(self, handler: str, identities: Mapping[str, RootIdentity]) -> None:
        """Set the device and inode of each of a handler's roots.

        Raises `HandlerSettingsError` if two roots are the same folder, mounted twice.
        """
        entered = {**self._identities, handler: identities}
        paths: dict[RootIdentity, str] = {}
        for owned in entered.values():
            for path, identity in owned.items():
                if paths.setdefault(identity, path) != path:
                    problem = f"{path} and {paths[identity]} are the same folder, mounted twice"
                    raise HandlerSettingsError(handler, "roots", problem, "use only one of them in all handlers")
        self._identities = entered


class FileHandler(GroupHandler, InspectingHandler):
    """A handler that deletes files, and directories if allowed, below the configured roots."""

    scheme: ClassVar[str] = SCHEME

    def __init__(
        self,
        name: str,
        roots: Sequence[Root],
        table: RootTable,
        *,
        options: FileOptions,
        retentions: Mapping[str, Retention],
        markers: Markers,
        run_blocking: RunBlocking,
    ) -> None:
        self.may_purge: MayPurge = lambda _namespace: True
        """Whether a namespace's trash entries may be purged when they are due. A node or worker sets this."""
        self._name = name
        self._table = table
        self._options = options
        self._retentions = retentions
        self._purgers = {root.name: Purger(retentions[root.name].period_ms) for root in roots}
        self._trash_indexes = {root.name: TrashIndex(None) for root in roots}
        self._own_changes = {root.name: OwnChanges() for root in roots}
        self._markers = markers
        self._run_blocking = run_blocking
        self._roots = tuple(roots)
        self._stores = _describe_stores(roots)
        self._ids: Mapping[str, str] | None = None
        """The id of each root, by root name, as `identify_stores` last returned it. None until that method has run."""
        self._states = {root.name: RootState(root, problem=_NOT_STARTED) for root in roots}
        self._refreshing = {root.name: asyncio.Lock() for root in roots}
        self._run_start = OneAtATime(run_blocking)
        self._run_root_check = {root.name: OneAtATime(run_blocking) for root in roots}
        self._watchers: list[asyncio.Task[None]] = []
        self._fences: dict[tuple[str, str, int], Fence] = {}
        """The `Fence` (lock and token table) for each root name, cluster id and cluster founding time."""
        self._held_locks: dict[str, str] = {}
        """The path of a lock file that an attempt gave up waiting for, by root name."""
        self._observations: dict[str, GatheredCalls[HopState]] = {}
        self._removals: dict[str, GatheredCalls[HopState]] = {}
        self._emptyings: dict[str, GatheredCalls[HopState]] = {}
        self._erasures: dict[str, GatheredCalls[HopState]] = {}
        self._walks: dict[str, GatheredCalls[HopState]] = {}
        """For each root name, the queue of calls that scan a folder for recent writes.

        A scan can take long, so each one gets a thread to itself, like a call that empties a directory. Quick calls,
        which inspect or remove a target, use other queues and share a thread.
        """

    def get_retention(self, root_name: str) -> Retention:
        return self._retentions[root_name]

    def has_trash(self, root_name: str) -> bool:
        return self._retentions[root_name].has_trash

    @override
    def check(self) -> Sequence[str]:
        problems = [
            check_root(root.configured, self._markers, with_trash=self.has_trash(root.name)) for root in self._roots
        ]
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
        spaces = []
        for name, state in self._states.items():
            space = self._purgers[name].space
            if state.identity and space.total_bytes:
                spaces.append(replace(space, store=name, warning=state.warning))
        return spaces

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        for name in self._states:
            await self._refresh_root(name, closely=True)
            if name in self._held_locks:
                await self._run_root_check[name](partial(require_unlocked, self._held_locks[name]))
                self._held_locks.pop(name, None)
        self._ids = {name: found for name in self._states if (found := self._require_usable_root(name).id)}
        return self._ids

    @override
    async def start(self) -> None:
        # Set the resolved paths first, so that `canonical_target` uses them even if the checks below fail.
        self._set_roots(await self._run_start(self._resolve_root_paths))
        for state in await self._run_start(self._examine_all_roots):
            self._set_root_state(state)
        for name in self._states:
            self._watchers.append(asyncio.create_task(self._watch_root(name)))
            self._watchers.append(asyncio.create_task(self._run_purge_loop(name)))

    @override
    async def probe(self) -> None:
        for name in self._states:
            await self._refresh_root(name)
            self._require_usable_root(name)

    @override
    async def stop(self) -> None:
        watchers = self._watchers
        self._watchers = []
        for watcher in watchers:
            watcher.cancel()
        await asyncio.gather(*watchers, return_exceptions=True)
        await self._close_fences([*self._fences.values()])

    @override
    async def inspect_target(self, call: ObserveCall) -> Observation:
        return await self._run_with_root_refresh(call.parameters, partial(self._observe, call))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        try:
            return await self._run_with_root_refresh(call.parameters, partial(self._clean, call))
        except (
            InvalidParametersError
        ) as error:  # The cleanup's absolute path is in the folder that used to be the root.
            problem = f"the root is another folder now, and {call.target} cannot be cleaned: {error}"
            return CleanupResult.failed(problem, retryable=False, of_target=True)
        except RootChangedError as error:
            return CleanupResult.failed(str(error), retryable=error.retryable, of_target=error.of_target)

    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        name = root["root"]
        state = self._states[name]
        try:
            self._get_root_identity(name)
        except RootChangedError as error:
            state = RootState(state.root, problem=HandlerProblem(str(error)))
        return partial(place_store.FolderStore, state, folder, self._retentions[name])

    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool:
        place = locate(parameters, self._roots)
        owner = self._states[place.root.name].owner
        try:
            self._get_root_identity(place.root.name)
            queue = self._get_or_create_queue(self._erasures, place.root, 1)
            return await queue(partial(bring_back, place, handle, owner, may_proceed))
        except RootChangedError as error:
            raise NotBroughtBackError(str(error)) from error

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Return what the root and its trash have of the target. See `TraceFinder`."""
        return await self._search(parameters, lambda place, index, run: find_traces(place, namespace, index, run))

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:
        """Return what the root and its trash have below a folder. See `TraceFinder`."""
        return await self._search(
            parameters, lambda place, index, run: list_traces(place, namespace, limit, index, run)
        )

    async def _search[ResultT](
        self, parameters: Mapping[str, str], search: Callable[[Place, TrashIndex, RunInRoot], Awaitable[ResultT]]
    ) -> ResultT:
        def search_place(place: Place) -> Awaitable[ResultT]:
            queue = self._get_or_create_queue(self._erasures, place.root, 1)
            return search(place, self._trash_indexes[place.root.name], queue)

        try:
            return await self._run_with_root_refresh(parameters, search_place)
        except WrongStore as error:
            raise ObservationError(str(error)) from error

    @override
    async def observe_all(self, calls: Sequence[ObserveCall], answer: OnAnswer) -> None:
        """Inspect a group of targets before their claims, with several targets sharing each thread.

        A target that needs more than a quick check is passed to the method `inspect_target` instead.
        """
        async with open_call_task_group(answer) as start:
            with Inbox() as inbox:
                for position, call in enumerate(calls):
                    try:
                        place = locate(call.parameters, self._roots)
                        self._choose_observation_queue(place.root, call.witness).add(
                            self._make_observation_call(call.witness, place), inbox, position
                        )
                    except InvalidParametersError, RootChangedError:
                        start(position, partial(self.inspect_target, call))
                while inbox.expected:
                    for position, observation, error in await inbox.take():
                        if isinstance(error, (RootChangedError, LongWalkError)):
                            start(position, partial(self.inspect_target, calls[position]))
                        else:
                            answer(position, observation, error)

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        """Remove a group of targets in shared threads.

        A removal that is slow, or that must be retried, continues in a separate task.
        """
        states = self._states.copy()
        removals = dict[int, Removal]()
        async with open_call_task_group(answer) as start:
            with Inbox() as inbox:
                for position, call in enumerate(calls):
                    if (removal := self._create_quick_removal(call)) is None:
                        start(position, partial(self.clean, call))
                    else:
                        removals[position] = removal
                        self._choose_removal_queue(removal).add(removal.remove, inbox, position)
                while inbox.expected:
                    for position, result, error in await inbox.take():
                        if error is None:
                            is_unfinished = result.verdict is Verdict.GOES_ON
                        else:
                            is_unfinished = isinstance(error, _TRANSIENT_ERRORS)
                        if is_unfinished:
                            removal = removals[position]
                            start(position, partial(self._continue_removal, removal, states[removal.place.root.name]))
                        else:
                            answer(position, result, error)

    def _create_quick_removal(self, call: CleanupCall) -> Removal | None:
        """Return a `Removal` for the call if deleting the target is expected to be quick.

        Otherwise return None, which means that the call has to go through the method `clean`.
        """
        if call.is_final:
            return None
        try:
            removal = self._create_removal(call, locate(call.parameters, self._roots))
        except InvalidParametersError, RootChangedError:
            return None
        return removal if removal.expects_quick_removal() else None

    async def _continue_removal(self, removal: Removal, state: RootState) -> CleanupResult:
        try:
            return await self._remove_with_retries(removal, state)
        except RootChangedError:
            return await self.clean(removal.call)

    async def _run_with_root_refresh[ResultT](
        self, parameters: Mapping[str, str], act: Callable[[Place], Awaitable[ResultT]]
    ) -> ResultT:
        """Call `act` with the location of the file that the cleanup refers to.

        If the root folder has changed, check the root again and retry once. A `RootChangedError` that affects the whole
        root is converted to `WrongStore`, but only once `identify_stores` has reported the roots' ids.
        """
        place = locate(parameters, self._roots)
        try:
            return await act(place)
        except RootChangedError:
            await self._refresh_root(place.root.name, closely=self._ids is not None)
        try:
            return await act(locate(parameters, self._roots))
        except RootChangedError as error:
            if self._ids is None or error.of_target:
                raise
            raise WrongStore(str(error)) from error

    async def _observe(self, call: ObserveCall, place: Place) -> Observation:
        try:
            queue = self._choose_observation_queue(place.root, call.witness)
            return await queue(self._make_observation_call(call.witness, place))
        except LongWalkError:
            slow_queue = self._get_or_create_queue(self._walks, place.root, 1)
            return await slow_queue(self._make_observation_call(call.witness, place, is_brief=False))

    def _make_observation_call(
        self, witness: Witness | None, place: Place, *, is_brief: bool = True
    ) -> Callable[[HopState], Observation]:
        """Return a blocking function that inspects the target.

        The inspection may have to check whether a folder was written to after its last lease ended. If `is_brief` is
        set and the folder is large or remote, the function raises `LongWalkError` instead of scanning the folder.
        """
        device, _ = self._get_root_identity(place.root.name)
        queued_s = 0.0 if is_brief else time.monotonic()

        def observe_in_thread(hop: HopState) -> Observation:
            waited_s = 0.0 if is_brief else time.monotonic() - queued_s
            if waited_s > WALK_WAIT_S_MAX:
                raise NotYet(WALKS_BUSY, again_in_s=WALK_WAIT_S_MAX)
            try:
                found = observe(place, hop.folders, device, directories=self._options.directories)
                if witness is not None:
                    require_unused(hop, place, device, self._markers.ID_NAME, witness.quiet_ms)
                    if witness.orphaned_for_ms and found.identity != ABSENT and not is_file_identity(found.identity):
                        orphaned_for_s = witness.orphaned_for_ms / 1_000 + waited_s
                        require_no_write_after_release(hop, place, device, orphaned_for_s, is_brief=is_brief)
            except OSError as error:
                problem = f"{place.target}: {error}"
                if isinstance(error, PermissionError):
                    problem = add_permission_advice(problem, place.root.real, place.path)
                raise ObservationError(problem, of_target=is_target_specific(error, place)) from error
            # A file's size is reported only if the file has no other hard links.
            has_other_links = found.size_bytes is None and is_file_identity(found.identity)
            inode_survives = found.identity != ABSENT and (self.has_trash(place.root.name) or has_other_links)
            if inode_survives and may_be_reused_from_nfs_cache(hop, place, device):
                return msgspec.structs.replace(found, is_cached=True)
            return found

        return observe_in_thread

    def _clean(self, call: CleanupCall, place: Place) -> Awaitable[CleanupResult]:
        if call.is_final:
            return self._erase(call, place)
        return self._remove_with_retries(self._create_removal(call, place), self._states[place.root.name])

    async def _erase(self, call: CleanupCall, place: Place) -> CleanupResult:
        name = place.root.name
        removal = self._create_removal(call, place)
        # These are taken first, so that the trash is that of the same folder, even if the root changes meanwhile.
        index = self._trash_indexes[name]
        queue = self._get_or_create_queue(self._erasures, place.root, 1)
        result = await self._remove_with_retries(removal, self._states[name])
        return await finish_erasure(place, call, result, index, queue)

    def _create_removal(self, call: CleanupCall, place: Place) -> Removal:
        device, _ = self._get_root_identity(place.root.name)
        _require_committed_target(place, call.target)
        return Removal(
            place,
            device,
            self._get_fence(place.root, call),
            call,
            self._purgers[place.root.name],
            directories=self._options.directories,
            remove_empty_folders=self._options.remove_empty_folders,
            own_changes=self._own_changes[place.root.name],
        )

    async def _remove_with_retries(self, removal: Removal, state: RootState) -> CleanupResult:
        """Call `removal.remove` repeatedly until it finishes or runs out of time, backing off while the lock is busy.

        `state` is the root's state when the removal began. Raises `RootChangedError` only if nothing was changed.
        """
        call = removal.call
        # Reserve half of the time for the last call of `remove`. That call may have to wait while many other
        # directories are emptied, and must still finish before the attempt's deadline.
        reserve_s = call.remaining_s() / 2
        backoff = Backoff(LOCK_RETRY_S_MIN, LOCK_RETRY_S_MAX)
        while True:
            try:
                self._check_root_unchanged(state)
                queue = self._choose_removal_queue(removal)
                result = await queue(removal.remove)
            except RootChangedError as error:
                if removal.untouched:
                    raise
                return removal.build_interrupted_result(str(error))
            except FenceBusyError as error:
                initial_s = 2 * reserve_s
                has_waited_too_long = call.remaining_s() < max(reserve_s, initial_s - LOCK_WAIT_S_MAX)
                may_disable_handler = removal.untouched and self._ids is not None
                if isinstance(error, LockHeldError) and has_waited_too_long and may_disable_handler:
                    self._held_locks[state.root.name] = error.path
                    raise WrongStore(str(error)) from error
                wait_s = backoff.next_s()
                if call.remaining_s() <= wait_s or not call.may_proceed():
                    return removal.build_interrupted_result(str(error))
                await asyncio.sleep(wait_s)
            else:
                if result.verdict is not Verdict.GOES_ON or call.remaining_s() <= reserve_s or not call.may_proceed():
                    return result

    def _check_root_unchanged(self, state: RootState) -> None:
        if self._states[state.root.name] is not state:
            raise RootChangedError(f"the root {state.root.configured} changed during the attempt")

    def _choose_observation_queue(self, root: Root, witness: Witness | None) -> GatheredCalls[HopState]:
        if witness is not None and witness.quiet_ms:  # This may scan a large folder, which is slow.
            return self._get_or_create_queue(self._walks, root, 1)
        return self._get_or_create_queue(self._observations, root, CALLS_PER_HOP_MAX)

    def _choose_removal_queue(self, removal: Removal) -> GatheredCalls[HopState]:
        if removal.expects_quick_removal():
            return self._get_or_create_queue(self._removals, removal.place.root, CALLS_PER_HOP_MAX)
        return self._get_or_create_queue(self._emptyings, removal.place.root, 1)

    def _get_or_create_queue(
        self, queues: dict[str, GatheredCalls[HopState]], root: Root, calls_per_hop: int
    ) -> GatheredCalls[HopState]:
        """Return the root's queue in `queues`, creating it if necessary."""
        if root.name not in queues:
            identity = self._get_root_identity(root.name)
            state = self._states[root.name]

            def begin_hop() -> HopState:
                confirm = None if self._ids is None else state.require_unchanged
                return HopState(Folders(root, identity, confirm))

            queues[root.name] = GatheredCalls(self._run_blocking, begin_hop, calls_per_hop, HopState.free_disk_blocks)
        return queues[root.name]

    def _get_fence(self, root: Root, call: CleanupCall) -> Fence:
        key = (root.name, call.cluster_id, call.founded_ms)
        if key not in self._fences:
            self._fences[key] = Fence(root.real, call.cluster_id, self._markers.owners, call.founded_ms)
        return self._fences[key]

    async def _run_purge_loop(self, name: str) -> None:
        """Measure a root's disk and purge its trash periodically, until cancelled.

        This runs even with `trash = "0s"`, because entries may remain from an earlier setting.
        """
        pause_s = FIRST_PURGE_S
        logged = ""
        had_room = True
        while True:
            await asyncio.sleep(pause_s)
            state = self._states[name]
            purger = self._purgers[name]
            pause_s = PAUSE_S_MIN
            self._trash_indexes[name].forget_if_idle()
            if state.identity is None:
                continue
            folders = Folders(state.root, state.identity)
            fences = [fence for (root, _, _), fence in self._fences.items() if root == name]
            try:
                pause_s = await self._run_blocking(partial(_run_purge_slice, purger, folders, fences, self.may_purge))
            except RootChangedError:
                continue  # Skip this round. `_watch_root` reports that the root has changed.
            except Exception as error:  # noqa: BLE001 - the loop must continue, since the next purge may work
                purger.record_failure(TRASH, error)
                pause_s = CLOCK_EVERY_S
            for event, path in purger.take_early_deletions():
                _log.warning(event, handler=self._name, root=name, path=printable(path))
            has_room = not (self.has_trash(name) and is_too_full_for_trash(purger.space))
            if had_room and not has_room:
                _log.warning(NO_ROOM, handler=self._name, root=name, problem=NO_ROOM_ADVICE)
            had_room = has_room
            problem = purger.space.purge_problem
            if problem and problem != logged:
                logged = problem
                _log.warning(PURGE_FAILED, handler=self._name, root=name, problem=problem)

    # -- tracking the roots -----------------------------------------------------------------------------------

    def _require_usable_root(self, name: str) -> RootState:
        """Return a root's state, or raise `RootChangedError` with the root's problem if it is unusable."""
        state = self._states[name]
        if state.identity is None:
            assert state.problem is not None, "an unusable root must have a problem"
            raise UnusableRootError(state.problem)
        return state

    def _get_root_identity(self, name: str) -> RootIdentity:
        """Return a root's device and inode. Raises `RootChangedError` if the root is unusable or its id has changed."""
        state = self._require_usable_root(name)
        if self._ids is not None and state.id != self._ids.get(name, ""):
            raise RootChangedError(
                f"the root {state.root.configured} has a different id now; was another disk mounted?"
            )
        assert state.identity is not None, "a usable root must have an identity"
        return state.identity

    def _resolve_root_paths(self) -> list[Root]:
        return [replace(root, real=self._markers.resolve(root.configured)) for root in self._roots]

    def _set_roots(self, roots: Sequence[Root]) -> None:
        if tuple(roots) != self._roots:
            self._roots = tuple(roots)
            self._stores = _describe_stores(roots)

    def _examine(self, before: RootState, *, closely: bool = False) -> RootState:
        return examine_root(before, self._markers, closely=closely, with_trash=self.has_trash(before.root.name))

    def _examine_all_roots(self) -> list[RootState]:
        """Check all roots, and return their states. Blocks.

        Raises `OSError` if canonical targets cannot be computed safely for a root. `probe` reports other problems.
        """
        for root in self._roots:
            if problem := find_root_problem(root.configured):
                raise RootStartError(problem)
            if misspelt := spelling_problem(root.real):
                raise OSError(misspelt)
        return [self._examine(RootState(root)) for root in self._roots]

    async def _watch_root(self, name: str) -> None:
        """Poll a root for changes until cancelled, and create its lock file early, before the disk can fill up.

        Errors with the lock file are ignored here, because the next cleanup reports them.
        """
        prepared: RootState | None = None
        while True:
            await sleep_in_step(max(REFRESH_EVERY_S, len(self._roots) / REFRESHES_PER_S_MAX))
            try:
                await self._refresh_root(name)
                state = self._states[name]
                if state is not prepared and state.identity and self._markers.cluster_id:
                    fence = Fence(state.root.real, self._markers.cluster_id, self._markers.owners)
                    with contextlib.suppress(OSError, FenceBusyError):
                        await self._run_blocking(fence.prepare)
                        prepared = state
            except Exception:  # noqa: BLE001 - for example, no thread is available; the next try may work
                _log.exception("file_root_not_examined", handler=self._name, root=name)

    async def _refresh_root(self, name: str, *, closely: bool = False) -> None:
        """Check a root again. If its state has changed, switch to the new state, and close the old lock files."""
        async with self._refreshing[name]:
            before = self._states[name]
            found = await self._run_root_check[name](partial(self._examine, before, closely=closely))
            if found == before:
                return
            # The error can be ignored, because `_set_root_state` also records it in the root's state.
            with contextlib.suppress(HandlerSettingsError):
                self._set_root_state(found)
            now = self._states[name]
            if now != before:
                folders = {"was": before.root.real, "now": now.root.real}
                problem = now.problem.text if now.problem else None
                _log.warning("file_root_changed", handler=self._name, root=name, **folders, problem=problem)
                stale_keys = [key for key in self._fences if key[0] == name]
                await self._close_fences([self._fences.pop(key) for key in stale_keys])

    def _set_root_state(self, state: RootState) -> None:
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
        self._erasures.pop(name, None)
        self._trash_indexes[name] = TrashIndex(state.owner)
        retention = self._retentions[name]
        self._purgers[name] = Purger(retention.period_ms, state.owner, retention.floor, self._purgers[name].space)
        try:
            self._register_usable_roots()
        except HandlerSettingsError as error:
            self._states[name] = RootState(state.root, problem=HandlerProblem(str(error)))
            self._register_usable_roots()
            raise

    def _register_usable_roots(self) -> None:
        usable = {each.root.real: each.identity for each in self._states.values() if each.identity is not None}
        self._table.register_paths(self._name, sorted(usable))
        self._table.register_identities(self._name, usable)

    async def _close_fences(self, fences: Sequence[Fence]) -> None:
        with contextlib.suppress(TimeoutError):  # A call that hangs is abandoned, and ends with the process.
            async with asyncio.timeout(STOP_S_MAX):
                for fence in fences:
                    await self._run_blocking(fence.close)


def _describe_stores(roots: Sequence[Root]) -> tuple[Store, ...]:
    """Return a `Store` for each root, preceded by an unnamed `Store` that records where relative paths start."""
    each_root = (Store(root.name, place=root.configured, prefix=f"{SCHEME}:{root.real}") for root in roots)
    return (Store("", place=roots[0].configured), *each_root)


def _run_purge_slice(purger: Purger, folders: Folders, fences: Sequence[Fence], may_purge: MayPurge) -> float:
    """Close idle lock files, purge the trash for one time slice, and return the seconds until the next call."""
    for fence in fences:
        fence.close_if_idle()
    with folders:
        return purger.run_time_slice(folders.root(), may_purge)


def _require_committed_target(place: Place, committed: str) -> None:
    """Raise `RootChangedError` if the path no longer resolves to `committed`, the target that the cluster recorded."""
    if place.target != committed:
        former = committed.removeprefix(f"{SCHEME}:").removesuffix(f"/{place.path}")
        message = (
            f"the root is another folder now: it was {former} when this was leased, and is {place.root.real}; "
            "to clean the same path in the new folder, run `cleanup retry --retarget`"
        )
        raise RootChangedError(message, retryable=False, of_target=True)


def make_file_handler_factory(
    run_blocking: RunBlocking, markers: Markers | None = None, trial_root: str | None = None
) -> Callable[[Mapping[str, object], str], FileHandler]:
    """Return the factory for all `file` handlers of a process. The factory raises `HandlerSettingsError`.

    `trial_root` is the path of the root that `up` has made, which has no trash by default.
    """
    configured = RootTable()
    real = RootTable()
    shared = markers or Markers()

    def create_handler(options: Mapping[str, object], name: str) -> FileHandler:
        parsed = read_options(name, options, FileOptions)
        roots = _read_roots(name, parsed.roots)
        retentions = {
            root.name: read_retention(name, parsed.trash, parsed.free_space_min, is_trial=root.configured == trial_root)
            for root in roots
        }
        configured.register_paths(name, [root.configured for root in roots])
        return FileHandler(
            name, roots, real, options=parsed, retentions=retentions, markers=shared, run_blocking=run_blocking
        )

    return create_handler


def list_configured_root_paths(handlers: Iterable[HandlerSettings]) -> list[str]:
    """Return the root paths of all `file` handlers in `handlers`, without disk access.

    Raises `HandlerSettingsError`.
    """
    table = RootTable()
    paths = list[str]()
    for handler in handlers:
        if handler.kind != SCHEME:
            continue
        options = read_options(handler.name, handler.options, FileOptions)
        handler_paths = [root.configured for root in _read_roots(handler.name, options.roots)]
        table.register_paths(handler.name, handler_paths)
        paths += handler_paths
    return list(dict.fromkeys(paths))


def _read_roots(handler: str, given: list[str] | dict[str, str]) -> tuple[Root, ...]:
    pairs = list(given.items()) if isinstance(given, dict) else [(Path(path).name, path) for path in given]
    if not 1 <= len(pairs) <= ROOTS_MAX:
        raise HandlerSettingsError(handler, "roots", f"has {len(pairs)} entries", f"list 1 to {ROOTS_MAX} folders")
    roots: list[Root] = []
    for name, path in pairs:
        normal = os.path.normpath(path)
        is_below_slash = normal.startswith("/") and normal.strip("/") != ""
        if not is_below_slash or "\0" in path or ".." in path.split("/"):
            raise HandlerSettingsError(
                handler,
                "roots",
                f"{path!r} is not the absolute path of a folder below /",
                "write its path in full, without `..`",
            )
        if any(root.name == name for root in roots):
            remedy = 'give each root its own name: roots = { one = "/srv/one", two = "/mnt/one" }'
            raise HandlerSettingsError(handler, "roots", f"two roots are called {name!r}", remedy)
        normal = "/" + normal.lstrip("/")
        roots.append(Root(name, normal, normal))
    return tuple(roots)
