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
from garbagetruck.base.roots import BUCKET_SCHEME, DRAWN_NAME
from garbagetruck.client.connection.outage import fallback_logger
from garbagetruck.client.errors import InvalidArgument, TargetOverlaps, invalid
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.v1.temporary_pb2 import Place

RUN_VARIABLE = "GARBAGETRUCK_RUN_SCRATCH"
"""How `run --fallback` tells its command's clients of its folder: a JSON object that says by path if it is leased."""
MARKER_PREFIX = ".garbagetruck-scratch-"
"""Begins the name of a file beside scratch that has fallen back into a root or a temporary folder, as under `run`.

Other processes then refuse to `use` that scratch, since no lease would protect it. Elsewhere the nodes refuse that.
"""

_OPEN: dict[str, "Scratch"] = {}
"""By real path. Any thread may change it."""


class Scratch:
    """Counts the blocks that use one scratch. Any thread may use it."""

    def __init__(self, path: str, *, is_leased: bool) -> None:
        self.path = path
        self.is_leased = is_leased
        self._block: Block | None = None
        self._client: object = None
        """The client that holds its lease. None if it has fallen back, or if `run` holds the lease."""
        self.end: Callable[[], None] = lambda: None
        """Deletes or releases it. The last block calls this, unless that block holds the lease itself."""
        self._pid = os.getpid()
        self._blocks = 1
        self._lock = threading.RLock()

    @classmethod
    def leased(cls, path: Path, client: object, block: Block, lock: Lock | None) -> Self:
        """Register a thing that a block has made in a root."""

        def release() -> None:
            if lock:
                lock.release(is_exit=False)
            block.leave_to_heartbeat()

        made = cls(os.path.realpath(path), is_leased=True)
        made._block = block
        made._client = client
        made.end = release
        _OPEN[made.path] = made
        return made

    @classmethod
    def local(cls, name: str, mode: int | None, *, is_folder: bool) -> Self:
        """Make a thing in the system's temporary folder. It is deleted at the latest when the program exits."""
        path = Path(tempfile.gettempdir()).resolve() / name
        path.parent.stat()  # a missing one may have been cleaned, so nobody would delete it if it were made again
        needs_marker = DRAWN_NAME.search(str(path.parent)) or places.place_of(str(path.parent)).root
        places.create(path, mode, is_folder=is_folder)
        made = cls(str(path), is_leased=False)
        at_exit = weakref.finalize(made, _delete, path, made._pid)

        def delete() -> None:
            _delete(path, made._pid)
            at_exit.detach()

        if needs_marker:
            _marker_of(path).touch()
        made.end = delete
        _OPEN[made.path] = made
        return made

    @property
    def is_shared(self) -> bool:
        """Whether more than one block uses it."""
        return self._blocks > 1

    def require_lease(self) -> None:
        """Raise `LeaseLost` if the cluster may have deleted it. A test that has crashed its holder expects that."""
        block = self._block
        if block is not None and block.lease.lost.is_set() and not block.has_crashed:
            raise block.lease.loss()

    def join(self, client: object) -> bool:
        """Count one more block of this client, if the scratch can promise to outlast it. Returns whether it can.

        It cannot if it has ended, or if its lease is another client's, which the program may close at any time.
        """
        if os.getpid() != self._pid or self._client not in (None, client):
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

    A root within a scratch, as that of a test cluster under `run --fallback`, has its own rules. Raises
    `InvalidArgument` for the scratch of another process that has fallen back.
    """
    of_run = _read_run_variable()
    if places.is_in_bucket(place):
        return None
    for each in map(str, (location, *Path(location).parents)):
        if each == place.root:
            break
        if found := _OPEN.get(each):
            return found
        if each in of_run:  # `run` outlasts this process, so it counts as a block that never ends
            return Scratch(each, is_leased=of_run[each])
        if DRAWN_NAME.search(Path(each).name) and os.path.lexists(_marker_of(Path(each))):
            problem = f"{each} is private scratch of another process, which deletes it whoever uses it"
            raise invalid("path", f"{problem}; leave `fallback` out there")
    return None


def _marker_of(thing: Path) -> Path:
    return thing.with_name(MARKER_PREFIX + "".join(DRAWN_NAME.findall(thing.name)))


async def end_all(unused: list[Scratch], *, on_thread: bool) -> None:
    """End the scratches that their last block has left. A cancellation does not stop that."""

    def end() -> None:
        for each in unused:
            each.end()

    can_await = isinstance(sys.exception(), Exception | None)
    if not (unused and on_thread and can_await):
        end()
        return
    try:
        ending = ThreadPoolExecutor(1).submit(end)  # the loop's pool may be full
    except RuntimeError:  # the main thread has ended, or there is no room for another
        end()
    else:
        await asyncio.shield(asyncio.wrap_future(ending))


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
        _marker_of(path).unlink(missing_ok=True)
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
