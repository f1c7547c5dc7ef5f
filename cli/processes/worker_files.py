"""Runs the same `file` handler that nodes use inside a worker, on the worker's root and with all its safety checks."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

import structlog
from structlog.typing import EventDict

from garbagetruck.base.durations import format_duration
from garbagetruck.base.hosts import HostError
from garbagetruck.base.traces import Traces
from garbagetruck.cli.output.render import print_note
from garbagetruck.client import Task
from garbagetruck.cluster.handlers.blocking import GatheredCalls
from garbagetruck.cluster.handlers.file import FileHandler, make_file_handler_factory
from garbagetruck.cluster.handlers.file.copies import list_remnant_owners
from garbagetruck.cluster.handlers.file.erasure import SEARCH_AGAIN_S, STILL_SEARCHING, find_traces, finish_erasure
from garbagetruck.cluster.handlers.file.handler import PURGE_FAILED
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.paths import Place, Root, locate
from garbagetruck.cluster.handlers.file.purging import BYPASSED, PURGED_EARLY, MayPurge
from garbagetruck.cluster.handlers.file.trash_index import TrashIndex
from garbagetruck.cluster.handlers.file.uses import require_no_write_after_release, require_unused
from garbagetruck.cluster.handlers.file.walk import (
    Folders,
    ForbiddenError,
    RootChangedError,
    identity,
    is_folder_identity,
    read_root_device_and_inode,
)
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from garbagetruck.cluster.handlers.interface import (
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
    Verdict,
)
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.witnesses import Locked, Witness
from garbagetruck.v1.worker_pb2 import TASK_OUTCOME_ALREADY_GONE, TASK_OUTCOME_DONE, TaskAnswer

ONCE_A_FOLDER = ":formerly:directory"
"""Appended to the identity of a path that the trash knows only as a folder, because it has files from below it.

The leader then treats the path as a folder, which it refuses to erase unless that was leased or kept.
"""
STILL_THERE = "the command has succeeded, but something is still at the path; let the command remove it"
SEARCH_SHARE = 0.5
"""The share of an observation's remaining time that the search of the trash may take."""


class FileCleaner:
    """Adapts the `file` handler to a worker's two callbacks, `observe` and `clean`."""

    def __init__(self, handler: FileHandler) -> None:
        self._handler = handler

    async def observe(self, task: Task) -> str | None:
        """Inspect the task's path without changing it, and return its identity.

        If the cleanup must wait or cannot succeed, record that in the task and return None.
        """
        parameters = {"path": task.path}
        witness = None if task.quiet_ms is None else Witness(task.quiet_ms, task.orphaned_for_ms)
        try:
            is_final_folder = task.is_final and await _was_only_a_folder(
                task, self._handler.find_traces(parameters, task.namespace)
            )
            call = ObserveCall(parameters=parameters, witness=witness, is_final=task.is_final)
            found = await self._handler.inspect_target(call)
            return found.identity + ONCE_A_FOLDER if is_final_folder else found.to_text()
        except NotYet as answer:
            _postpone_task(task, answer)
        except InvalidParametersError as error:
            task.failed(str(error), retry=False, of_target=True)
        except ObservationError as error:
            task.failed(str(error), retry=error.retryable, of_target=error.of_target)
        return None

    async def clean(self, task: Task) -> None:
        """Delete the task's path with the `file` handler, and record the outcome in the task."""
        target = self._handler.canonical_target({"path": task.path})
        within_kept = task.within_kept and self._handler.canonical_target({"path": task.within_kept})
        with _open_call(task, target, within_kept) as call:
            try:
                _set_task_outcome(task, await self._handler.clean(call))
            except Keep as keep:
                task.keep(str(keep))


async def _was_only_a_folder(task: Task, search: Awaitable[Traces]) -> bool:
    """Return True if all copies of the task's path lie below it. Raises `NotYet` or `ObservationError`."""
    try:
        async with asyncio.timeout(task.remaining * SEARCH_SHARE):
            return (await search).is_only_within
    except TimeoutError:
        raise NotYet(STILL_SEARCHING, again_in_s=SEARCH_AGAIN_S) from None


@contextmanager
def _open_call(task: Task, target: str, within_kept: str = "") -> Iterator[CleanupCall]:
    """Yield the task as a call of the `file` handler, which may proceed until the block ends."""
    ended = asyncio.Event()
    try:
        yield CleanupCall(
            cluster_id=task.cluster_id,
            founded_ms=task.founded_ms,
            namespace=task.namespace,
            resource=task.resource,
            generation=task.generation,
            parameters={"path": task.path},
            target=target,
            fencing_token=task.fencing_token,
            idempotency_key=task.idempotency_key,
            identity=(task.identity or "").removesuffix(ONCE_A_FOLDER),
            attempt=task.attempt,
            remaining_s=lambda: task.remaining,
            still_leading=lambda: not ended.is_set(),
            erase=task.erase,
            is_final=task.is_final,
            within_kept=within_kept,
        )
    finally:
        ended.set()  # this stops the handler's thread, which cancelling the coroutine does not do


def postpone_if_in_use(root: HostRoot, task: Task) -> str:
    """Postpone the cleanup task if its path seems to be in use. A task without `quiet_ms` is not checked.

    A worker that deletes by running a command calls this to inspect the path first. Other errors are ignored, because
    the command may be able to delete what the `file` handler would refuse.

    The result is `NOT_OBSERVED`, unless an erasure finds a folder. The leader must know that, as it may refuse folders.
    """
    try:
        if task.quiet_ms is not None:
            with suppress(OSError, InvalidParametersError, ForbiddenError, RootChangedError):
                place = locate({"path": task.path}, [Root("", root.real, root.real)])
                status = Path(root.real).stat()
                with HopState(Folders(place.root, (status.st_dev, status.st_ino))) as hop:
                    require_unused(hop, place, status.st_dev, root.ID_NAME, task.quiet_ms)
                    if task.orphaned_for_ms:
                        require_no_write_after_release(hop, place, status.st_dev, task.orphaned_for_ms / 1_000)
    except NotYet as answer:
        _postpone_task(task, answer)
    if task.is_final:
        with suppress(OSError):
            if is_folder_identity(found := identity(Path(root.real, task.path).lstat())):
                return found
    return NOT_OBSERVED


class LeftoverTrash:
    """Completes the erasures of a worker that runs a command, in a root that may have copies from before."""

    def __init__(self, root: HostRoot, clean: Callable[[Task], Awaitable[None]]) -> None:
        self._host_root = root
        self._root = Root("", root.real, root.real)
        self._clean = clean
        self._index = TrashIndex(None)
        self._run = GatheredCalls(asyncio.to_thread, self._open_root, calls_per_hop=1)

    async def observe(self, task: Task) -> str | None:
        """Inspect the task's path as `postpone_if_in_use` does, and for an erasure also the trash."""
        found = await asyncio.to_thread(postpone_if_in_use, self._host_root, task)
        if not task.is_final or task.answer is not None:
            return found
        try:
            if (place := await self._locate_if_copies_possible(task)) is None:
                return found
            search = find_traces(place, task.namespace, self._index, self._run)
            return found + ONCE_A_FOLDER if await _was_only_a_folder(task, search) else found
        except NotYet as answer:
            _postpone_task(task, answer)
        except ObservationError as error:
            task.failed(str(error), retry=error.retryable, of_target=error.of_target)
        return None

    async def clean(self, task: Task) -> None:
        """Run the command. If it has succeeded for an erasure, purge the path's copies."""
        self._index.forget_if_idle()
        path = Path(self._root.real, task.path)
        was_absent = task.is_final and await asyncio.to_thread(_is_absent, path)
        await self._clean(task)
        outcome = TASK_OUTCOME_DONE if task.answer is None else task.answer.outcome
        if not task.is_final or outcome not in (TASK_OUTCOME_DONE, TASK_OUTCOME_ALREADY_GONE):
            return
        # A command such as `rm -f` succeeds for a misspelt path too.
        has_removed = outcome == TASK_OUTCOME_DONE and not was_absent
        if (place := await self._locate_if_copies_possible(task)) is not None:
            removal = CleanupResult.done() if has_removed else CleanupResult.already_gone()
            task.answer = None
            with _open_call(task, place.target) as call:
                _set_task_outcome(task, await finish_erasure(place, call, removal, self._index, self._run))
        elif await asyncio.to_thread(os.path.lexists, path):
            task.failed(STILL_THERE, of_target=True)
        elif not has_removed:
            task.already_gone()

    async def _locate_if_copies_possible(self, task: Task) -> Place | None:
        """Return the task's place, or None if the root has neither a trash nor a remnant of it."""
        try:
            place = locate({"path": task.path}, [self._root])
        except InvalidParametersError:
            return None  # No file can have had this path.

        def may_have_copies(hop: HopState) -> bool:
            # The command may reach what this process cannot. No earlier cleanup has left anything there either.
            with suppress(OSError):
                return hop.has_trash() or bool(list_remnant_owners(hop.folders.root(), place, task.namespace))
            return False

        return place if await self._run(may_have_copies) else None

    def _open_root(self) -> HopState:
        return HopState(Folders(self._root, read_root_device_and_inode(self._root.real)))


def _is_absent(path: Path) -> bool:
    """Return True if it is certain that nothing is at `path`."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def _postpone_task(task: Task, answer: NotYet) -> None:
    task.not_yet(str(answer), answer.again_in_s or 0)
    assert task.answer is not None, "task.not_yet() must have recorded an answer"
    task.answer.is_locked = isinstance(answer, Locked)


def _set_task_outcome(task: Task, result: CleanupResult) -> None:
    if result.removed_bytes is not None:
        task.removed(result.removed_bytes)
    if result.verdict is Verdict.ALREADY_GONE:
        task.already_gone()
    elif result.verdict is Verdict.GOES_ON:
        task.goes_on()
    elif result.trash_until_s is not None:
        task.trashed(result.trash_until_s)
    elif result.verdict is Verdict.DONE and result.error:
        task.answer = TaskAnswer(outcome=TASK_OUTCOME_DONE, reason=result.error)
    elif result.verdict is Verdict.ACCEPTED and result.untouched:  # The trash is still being searched.
        task.not_yet(result.error, result.again_in_s or 0)
    elif result.verdict is not Verdict.DONE:
        task.failed(result.error, retry=result.retryable, of_target=result.of_target, untouched=result.untouched)


def make_root_checker(root: HostRoot) -> Callable[[], Awaitable[HostError | None]]:
    """Return an async function that verifies the root's host id, and returns the error if there is one.

    Concurrent calls share one read of the id.
    """

    def verify_root() -> HostError | None:
        try:
            root.verify()
        except HostError as error:
            return error
        return None

    checks = GatheredCalls(asyncio.to_thread, lambda: nullcontext(verify_root()))
    return partial(checks, lambda found: found)


def _print_trash_events(_logger: object, _level: str, event: EventDict) -> str:
    """Print the `file` handler's log events about the trash. This is a structlog processor.

    All other events are dropped, because the worker reports a changed root itself.
    """
    if event["event"] == PURGE_FAILED:
        print_note(f"the trash cannot be purged: {event['problem']}")
    elif event["event"] == PURGED_EARLY:
        print_note(f"purged from the trash before its time, for free space: {event['path']}")
    elif event["event"] == BYPASSED:
        print_note(f"deleted for good, because the trash had no room: {event['path']}")
    return ""


@asynccontextmanager
async def start_file_cleaner(
    root: HostRoot, name: str, trash_ms: int = 0, floor: str = "", may_purge: MayPurge | None = None
) -> AsyncIterator[FileCleaner]:
    """Start a `file` handler on the root, and yield a `FileCleaner` for it.

    Raise `HostError` if files cannot be deleted safely in this root.
    """
    structlog.configure(processors=[_print_trash_events], logger_factory=structlog.ReturnLoggerFactory())
    options = {"roots": [root.real], "directories": True, "trash": format_duration(trash_ms), "free_space_min": floor}
    handler = make_file_handler_factory(asyncio.to_thread, root)(options, name)
    handler.may_purge = may_purge or handler.may_purge
    try:
        try:
            await handler.start()
            await handler.probe()
            if trash_ms:
                await asyncio.to_thread(root.make_trash)
        except (OSError, ObservationError) as error:
            raise HostError(str(error)) from error
        yield FileCleaner(handler)
    finally:
        await handler.stop()
