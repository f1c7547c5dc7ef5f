"""The `file` handler's part in an erasure (I20): finding a path's traces, and leaving none after its removal.

The steps of a final call are in this order: remove the target (removal.py), purge its copies (copies.py), and look at
the path once more. So a copy that `trash restore` moves meanwhile is found either in the trash or at the path.

This module does not deal with choosing threads, or with changes of the root.
"""

import asyncio
import os
import stat
from functools import partial
from pathlib import Path

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import STOPPED
from garbagetruck.cluster.handlers.file.copies import CopyPurge, count_copies
from garbagetruck.cluster.handlers.file.fence import FenceBusyError
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.permissions import add_permission_advice
from garbagetruck.cluster.handlers.file.trash_index import RunInRoot, TrashContents, TrashIndex
from garbagetruck.cluster.handlers.file.walk import ForbiddenError, StoppedError, lstat_at
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, ObservationError, Verdict

LOCK_RETRY_S_MIN = 0.01
LOCK_RETRY_S_MAX = 0.25
RESERVED_SHARE = 0.25
"""The share of an attempt's remaining time in which no turn begins, so that the last one ends before the deadline."""
SEARCH_AGAIN_S = 0.1
IS_BACK = "something is at the path again, as after `trash restore`; the next attempt deletes it"
STILL_SEARCHING = "the trash is still being searched for copies"


async def find_traces(place: Place, namespace: str, index: TrashIndex, run: RunInRoot) -> Traces:
    """Return what the root and its trash have of `place`. Raises `ObservationError`."""
    contents = await index.read(run)
    return await run(partial(_collect_traces, place, namespace, index.owner, contents))


def _collect_traces(place: Place, namespace: str, owner: int | None, contents: TrashContents, hop: HopState) -> Traces:
    copies = count_copies(hop.folders.root(), owner, contents, place, namespace)
    try:
        status = _look_at_path(place, hop)
    except ForbiddenError:
        parent = Path(place.root.real, place.path).parent
        if os.path.realpath(parent) == str(parent):
            raise
        return Traces(exists=True, is_link=True)
    traces = Traces(
        exists=status is not None,
        is_folder=status is not None and stat.S_ISDIR(status.st_mode),
        is_link=status is not None and stat.S_ISLNK(status.st_mode),
        trash_copies=copies.own,
        is_only_within=0 < copies.own == copies.own_within,
        has_trashed_file=copies.has_own_file,
        foreign_copies=copies.foreign,
        is_partial=bool(copies.doubt),
    )
    if copies.doubt and not traces.are_found:  # "No trace" would be a guess.
        raise ObservationError(copies.doubt, of_target=True)
    return traces


def _look_at_path(place: Place, hop: HopState) -> os.stat_result | None:
    """Return the status of whatever is at the path now. Blocks, and raises `ObservationError`."""
    hop.reset()
    try:
        parent = hop.open_folder(place.parents)
        return None if parent is None else lstat_at(parent, place.name)
    except OSError as error:
        problem = f"{place.target}: {error.strerror or error}"
        if isinstance(error, PermissionError):
            problem = add_permission_advice(problem, place.root.real, place.path)
        raise ObservationError(problem, of_target=True) from error


async def finish_erasure(
    place: Place, call: CleanupCall, removal: CleanupResult, index: TrashIndex, run: RunInRoot
) -> CleanupResult:
    """Purge the copies of `place` if its `removal` has succeeded, and return the result of the whole attempt.

    A failure concerns only this target, because ordinary cleanups need no search of the trash, and must go on.
    """
    if removal.verdict not in (Verdict.DONE, Verdict.ALREADY_GONE):
        return removal
    purge = CopyPurge(place, call, index.owner)
    is_finished = False
    problem = ""
    try:
        is_finished = await _purge_copies(purge, call, index, run)
        problem = purge.obstacle
        if is_finished and not problem and await run(partial(_look_at_path, place)) is not None:
            problem = IS_BACK
    except StoppedError:
        problem = STOPPED
    except (FenceBusyError, ObservationError) as error:
        problem = str(error)

    has_removed = removal.verdict is Verdict.DONE or purge.has_removed
    is_untouched = not has_removed and purge.is_untouched and removal.removed_bytes is None
    removed_bytes = None if is_untouched else (removal.removed_bytes or 0) + purge.removed_bytes
    if problem:
        return CleanupResult.failed(problem, of_target=True, untouched=is_untouched, removed_bytes=removed_bytes)
    if is_finished:
        return CleanupResult.done(removed_bytes=removed_bytes) if has_removed else removal
    if has_removed:
        return CleanupResult.goes_on("the trash is still being purged of copies", removed_bytes=removed_bytes)
    return CleanupResult.accepted(STILL_SEARCHING, again_in_s=SEARCH_AGAIN_S, put_off=True, untouched=is_untouched)


async def _purge_copies(purge: CopyPurge, call: CleanupCall, index: TrashIndex, run: RunInRoot) -> bool:
    """Search and purge until nothing more can be purged, and return True. Return False if the time runs out first."""
    reserve_s = call.remaining_s() * RESERVED_SHARE
    backoff = Backoff(LOCK_RETRY_S_MIN, LOCK_RETRY_S_MAX)
    while True:
        try:
            async with asyncio.timeout(call.remaining_s() - reserve_s):
                contents = await index.read(run)
        except TimeoutError:
            return False
        await run(partial(purge.begin_round, contents))
        while purge.has_work:
            if not call.may_proceed():
                raise StoppedError
            if call.remaining_s() <= reserve_s:
                return False
            try:
                await run(purge.advance)
            except FenceBusyError:
                wait_s = backoff.next_s()
                if call.remaining_s() - wait_s <= reserve_s:
                    raise
                await asyncio.sleep(wait_s)
        if not purge.needs_another_round:
            return True
