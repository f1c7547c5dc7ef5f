"""Private scratch: the file or folder of a block with `fallback`.

It is leased in a root if the cluster answers. Otherwise it lies in the system's temporary folder, and this process
deletes it. Either way it lasts until its own block and every `use` of it in this process have ended (I15), so that such
a `use` can do without the cluster.
"""

import asyncio
import json
import os
import shutil
import stat
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Self

from garbagetruck.base import mounts
from garbagetruck.base.in_use import Lock
from garbagetruck.base.roots import BUCKET_SCHEME
from garbagetruck.client.connection.outage import fallback_logger
from garbagetruck.client.errors import InvalidArgument, TargetOverlaps, invalid
from garbagetruck.client.lease import Lease
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.v1.temporary_pb2 import Place

RUN_VARIABLE = "GARBAGETRUCK_RUN_SCRATCH"
"""How `run --fallback` tells its command's clients of its folder: a JSON object that says by path if it is leased."""

_OPEN: dict[str, "Scratch"] = {}
"""By real path. Any thread may change it."""


class Scratch:
    """Counts the blocks that use one scratch. Any thread may use it."""

    def __init__(self, path: str, *, is_leased: bool, lease: Lease | None = None) -> None:
        self.path = path
        self.is_leased = is_leased
        self._lease = lease
        """None if it has fallen back, or if `run` holds the lease."""
        self.end: Callable[[], None] = lambda: None
        """Deletes or releases it. The last block calls this, unless that block holds the lease itself."""
        self._pid = os.getpid()
        self._blocks = 1
        self._lock = threading.RLock()

    @classmethod
    def leased(cls, path: Path, block: Block, lock: Lock | None) -> Self:
        """Register a thing that a block has made in a root."""

        def release() -> None:
            if lock:
                lock.release(is_exit=False)
            block.leave_to_heartbeat()

        made = cls(os.path.realpath(path), is_leased=True, lease=block.lease)
        made.end = release
        _OPEN[made.path] = made
        return made

    @classmethod
    def local(cls, name: str, mode: int | None, *, is_folder: bool) -> Self:
        """Make a thing in the system's temporary folder. It is deleted at the latest when the program exits."""
        path = Path(tempfile.gettempdir()).resolve() / name
        path.parent.stat()  # a missing one may have been cleaned, so nobody would delete it if it were made again
        places.create(path, mode, is_folder=is_folder)
        made = cls(str(path), is_leased=False)
        at_exit = weakref.finalize(made, _delete, path, made._pid)

        def delete() -> None:
            _delete(path, made._pid)
            at_exit.detach()

        made.end = delete
        _OPEN[made.path] = made
        return made

    @property
    def is_shared(self) -> bool:
        """Whether more than one block uses it."""
        return self._blocks > 1

    def require_lease(self) -> None:
        """Raise `LeaseLost` if the cluster may have deleted it."""
        if self._lease is not None and self._lease.lost.is_set():
            raise self._lease.loss()

    def join(self) -> bool:
        """Count one more block. Returns False if the scratch has ended, or is that of a forked process's parent."""
        if os.getpid() != self._pid:
            return False
        with self._lock:
            if self._blocks == 0:
                return False
            self._blocks += 1
            return True

    def leave(self) -> bool:
        """Count one block less, and return whether it was the last."""
        if os.getpid() != self._pid:
            return False
        with self._lock:
            self._blocks -= 1
            if self._blocks > 0:
                return False
        del _OPEN[self.path]
        return True


def find(location: str, place: Place) -> Scratch | None:
    """Return the open scratch that is or contains this real path.

    A root within a scratch, as that of a test cluster under `run --fallback`, has its own rules.
    """
    of_run = _read_run_variable()
    if not (_OPEN or of_run) or places.is_in_bucket(place):
        return None
    for each in map(str, (location, *Path(location).parents)):
        if each == place.root:
            break
        if found := _OPEN.get(each):
            return found
        if each in of_run:  # `run` outlasts this process, so it counts as a block that never ends
            return Scratch(each, is_leased=of_run[each])
    return None


async def end_all(unused: list[Scratch], *, on_thread: bool) -> None:
    """End the scratches that their last block has left. A cancellation does not stop that."""

    def end() -> None:
        for each in unused:
            each.end()

    can_await = isinstance(sys.exception(), Exception | None)
    if unused and on_thread and can_await:
        pool = ThreadPoolExecutor(1)  # the loop's may be full
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(pool, end))
    else:
        end()


def run_variables(folder: Path, *, is_leased: bool) -> dict[str, str]:
    """Return the variables for the command of `run --fallback`."""
    folders = _read_run_variable() | {os.path.realpath(folder): is_leased}
    return {RUN_VARIABLE: json.dumps(folders)}


def _read_run_variable() -> dict[str, bool]:
    with suppress(KeyError, ValueError, TypeError):
        return dict(json.loads(os.environ[RUN_VARIABLE]))
    return {}


# -- Refusals ----------------------------------------------------------------------------------------------------------


def check_folder(location: str) -> None:
    """Raise `InvalidArgument` if scratch cannot be made there."""
    if location.startswith(BUCKET_SCHEME):
        raise refusal("dir", f"it cannot be in the bucket {location}", "give a folder")


def check_keep_as(source: Path, destination: Place) -> None:
    """Raise `InvalidArgument` unless the scratch could be copied to the destination from any mount."""
    if source.is_dir():
        raise refusal("keep_as", "a folder of it cannot be kept", "keep its files, with `use(work / name)` and keep_as")
    if not destination.root:
        raise refusal("path", f"it cannot be kept as {destination.path}, outside the roots", "give a path in a root")


def check_destination(destination: Place) -> None:
    """Raise `TargetOverlaps` for a `keep_as` into scratch that has fallen back, of which the cluster knows nothing."""
    location = places.location_of(destination)
    around = find(location, destination)
    if around is not None and not around.is_leased:
        raise TargetOverlaps(f"{location} would be deleted with the scratch {around.path}; give a path outside it")


def refusal(field: str, problem: str, remedy: str) -> InvalidArgument:
    """Build the error for something that would not work after a fallback, and is therefore always refused."""
    return invalid(
        field, f"a block with `fallback` is private scratch, so {problem}; {remedy}, or leave `fallback` out"
    )


# -- Deleting ----------------------------------------------------------------------------------------------------------


def _delete(path: Path, owner_pid: int) -> None:
    """Delete a thing that has fallen back. A failure is only logged, because the block's work is done."""
    if os.getpid() != owner_pid:
        return
    try:
        if path.is_symlink() or not path.is_dir():
            path.unlink(missing_ok=True)
        else:
            _delete_folder(path)
    except (OSError, RecursionError) as error:
        fallback_logger.warning("%s could not be deleted, so delete it yourself: %s", path, error)


def _delete_folder(folder: Path) -> None:
    for mount in mounts.table():
        if f"{mount.point}/".startswith(f"{folder}/"):  # what is mounted there is not scratch
            raise OSError(f"something is mounted at {mount.point}")
    shutil.rmtree(folder, ignore_errors=True)
    if os.path.lexists(folder):
        _make_writable(folder)
        shutil.rmtree(folder)


def _make_writable(folder: Path) -> None:
    """Open a folder and those below it to their owner. Tools such as Go leave read-only ones. No link is followed."""
    with suppress(OSError):
        if stat.S_ISDIR(folder.lstat().st_mode):
            folder.chmod(stat.S_IRWXU)
            for each in folder.iterdir():
                _make_writable(each)
