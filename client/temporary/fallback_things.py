"""Manages *fallback things*: the files and folders of `temp_file` and `temp_dir` blocks with `fallback=True`.

Such a thing lies in one of three places:

- Usually it is in a leased scratch folder, and this process deletes it.
- Where no folder can be leased, it is leased itself, and the cluster deletes it.
- Without a response from the cluster it *falls back* to the system's temporary folder, and this process deletes it.

In all cases the thing lasts until its own block and every `use` of it in this process have ended (I15). So such a `use`
works without the cluster.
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
from garbagetruck.base.files import path_is_folder, path_is_link
from garbagetruck.base.in_use import Lock
from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.client.connection.outage import fallback_logger
from garbagetruck.client.errors import Gone, InvalidArgument, TargetOverlaps, invalid
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.scratch_folders import ScratchFolder
from garbagetruck.v1.temporary_pb2 import Place

RUN_VARIABLE = "GARBAGETRUCK_RUN_SCRATCH"
"""The environment variable in which `garbagetruck run --fallback` lists its folders for its command.

The value is a JSON object that maps each folder's path to whether the folder is leased.
"""
MARKER_PREFIX = ".garbagetruck-scratch-"
"""The name prefix of a marker file, which makes other processes refuse to `use` a thing that this process deletes.

The marker lies beside the thing. In a scratch folder it stays until the folder goes. A thing that has fallen back gets
one only if the system's temporary folder is inside a root or a leased folder, as under `garbagetruck run`. Elsewhere no
marker is needed, because the nodes themselves refuse the `use`.
"""

NESTING_BYTES_MAX = 400
"""When a folder is deleted, a subfolder whose path within it is longer than this is first moved to its top.

The paths of a deep tree would otherwise be too long for the system, and too deep for Python's stack.
"""

_OPEN: dict[str, FallbackThing] = {}
"""The files and folders with `fallback=True` that are in use in this process, by real path.

Any thread may change this.
"""


class FallbackThing:
    """A temporary file or folder with `fallback=True`, and a count of the `with` blocks that use it.

    It is thread-safe.
    """

    def __init__(self, path: str, *, is_leased: bool) -> None:
        self.path = path
        self.is_leased = is_leased
        self.scratch_folder: ScratchFolder | None = None
        self._block: Block | None = None
        self._client: object = None
        """The client that holds the thing's lease. None if there is no lease, or `garbagetruck run` holds it."""
        self.end: Callable[[], None] = lambda: None
        """A callback that deletes the file or folder, or releases its lease.

        It is called when the last `with` block that uses the file ends. It is skipped if that block holds the lease,
        because the block then releases the lease anyway.
        """
        self._pid = os.getpid()
        self._blocks = 1
        self._lock = threading.RLock()

    @classmethod
    def register_leased(cls, path: Path, client: object, block: Block, lock: Lock | None) -> Self:
        """Register and return a `FallbackThing` for a file or folder that `block` has leased and created in a root."""

        def release() -> None:
            if lock:
                lock.release(is_exit=False)
            block.release_with_next_heartbeat()

        made = cls(os.path.realpath(path), is_leased=True)
        made._block = block
        made._client = client
        made.end = release
        _OPEN[made.path] = made
        return made

    @classmethod
    def create_in(cls, folder: ScratchFolder, client: object, name: str, mode: int | None, *, is_folder: bool) -> Self:
        """Create a file or folder in a scratch folder that has counted it, and register and return it."""
        path = Path(folder.real_path, name)
        made = cls(str(path), is_leased=True)
        made.scratch_folder = folder
        made._block = folder.lease_block
        made._client = client
        for marker in {_marker_name(folder.name), _marker_name(name)} - folder.markers:
            path.with_name(marker).touch()
            folder.markers.add(marker)
        places.create_file_or_folder(path, mode, is_folder=is_folder, with_parents=False)

        def delete() -> None:
            try:
                # A test that simulates a crash expects the thing to stay.
                if not (folder.is_left_to_child or folder.lease_block.has_crashed):
                    _delete(path, made._pid)
            finally:
                del _OPEN[made.path]
                folder.leave()

        made.end = delete
        _OPEN[made.path] = made
        return made

    @classmethod
    def create_local(cls, name: str, mode: int | None, *, is_folder: bool) -> Self:
        """Create an unleased file or folder in the system's temporary folder, and register and return it.

        The file or folder is deleted when the process exits, at the latest. It stays if the process is killed.
        """
        path = Path(tempfile.gettempdir()).resolve() / name
        # Raise if the system's temporary folder is missing, instead of creating it again. The cluster may have deleted
        # that folder, and would not delete it a second time.
        path.parent.stat()
        needs_marker = DRAWN_NAME.search(str(path.parent)) or places.split_into_root_and_path(str(path.parent)).root
        places.create_file_or_folder(path, mode, is_folder=is_folder)
        made = cls(str(path), is_leased=False)
        at_exit = weakref.finalize(made, _delete, path, made._pid, with_marker=True)

        def delete() -> None:
            _delete(path, made._pid, with_marker=True)
            at_exit.detach()

        if needs_marker:
            _marker_path(path).touch()
        made.end = delete
        _OPEN[made.path] = made
        return made

    @property
    def is_shared(self) -> bool:
        """True if more than one `with` block uses the file or folder."""
        return self._blocks > 1

    def protects_blocks_of(self, client: object) -> bool:
        """Return False if the lease belongs to another client, which the program may close at any time."""
        return self._client in (None, client)

    def require_lease(self, client: object) -> None:
        """Raise `LeaseLost` if a lease of this client is lost, unless a test has simulated the holder's crash."""
        block = self._block
        if block is not None and self._client is client and block.lease.lost.is_set() and not block.has_crashed:
            raise block.lease.loss()

    def join(self) -> bool:
        """Count a `with` block as another user of the file or folder, and return True.

        Return False if all earlier users have left, or if this is a forked child.
        """
        if os.getpid() != self._pid:
            return False
        with self._lock:
            if self._blocks == 0:
                return False
            self._blocks += 1
            return True

    def leave(self) -> bool:
        """Count one `with` block fewer as using the file or folder, and return True if that block was the last."""
        if os.getpid() != self._pid:
            return False
        with self._lock:
            self._blocks -= 1
            if self._blocks > 0:
                return False
        if self.scratch_folder is None:  # Otherwise a `use` must go on finding the thing until it is deleted.
            del _OPEN[self.path]
        return True


def find_containing_thing(location: str, place: Place) -> FallbackThing | None:
    """Return the open `fallback=True` file or folder that is at the real path `location` or contains it, or else None.

    Raises `InvalidArgument` if another process will delete that file or folder itself.

    The search through the parent folders stops at the root that contains `location`. A root may itself lie inside a
    `fallback=True` folder, as with a test cluster under `run --fallback`, but its files have their own leases.
    """
    run_folders = _read_run_folders_from_environment()
    if places.is_in_bucket(place):
        return None
    for each in map(str, (location, *Path(location).parents)):
        if each == place.root:
            break
        if found := _OPEN.get(each):
            return found
        if each in run_folders:  # `garbagetruck run` uses this folder for longer than this process lives
            return FallbackThing(each, is_leased=run_folders[each])
        if _has_marker(Path(each)) and os.path.lexists(each) and not _is_in_own_scratch_folder(Path(each)):
            problem = f"{each} is private to another process, which will delete it even if it is in use"
            raise invalid("path", f"{problem}; leave `fallback` out in that process")
    return None


def check_use_outside_things(location: str) -> None:
    """Refuse a `use` of a scratch folder itself, or of a thing that its process has deleted.

    A lease on the folder would succeed in both cases, and would protect no thing.
    """
    path = Path(location)
    if DRAWN_NAME.search(path.name) and os.path.lexists(path / _marker_name(path.name)):
        problem = f"{path} is a scratch folder, whose files are private to their blocks"
        raise invalid("path", f"{problem}; leave `fallback` out, or make a `temp_dir`")
    for each in (path, *path.parents):
        if _has_marker(each) and not os.path.lexists(each):
            raise Gone(f"{location} is gone; a file or folder made with `fallback` is deleted when its block ends")


def _has_marker(path: Path) -> bool:
    return DRAWN_NAME.search(path.name) is not None and os.path.lexists(_marker_path(path))


def _is_in_own_scratch_folder(path: Path) -> bool:
    """Return True for what this process has put beside one of its things, such as a file with another suffix."""
    folders = (each.scratch_folder for each in _OPEN.copy().values())
    return any(each and each.real_path == str(path.parent) for each in folders)


def _marker_path(thing: Path) -> Path:
    return thing.with_name(_marker_name(thing.name))


def _marker_name(name: str) -> str:
    return MARKER_PREFIX + "".join(DRAWN_NAME.findall(name))


async def delete_or_release_all(unused: list[FallbackThing], *, on_thread: bool) -> None:
    """Delete these `fallback=True` files and folders, or release their leases, because no block uses them any more.

    Cancelling the caller does not stop the deletions and releases.
    """

    def delete_or_release_each() -> None:
        for each in unused:
            each.end()

    can_await = isinstance(sys.exception(), Exception | None)
    if not (unused and on_thread and can_await):
        delete_or_release_each()
        return
    try:
        # The event loop's default thread pool may be full.
        ending = ThreadPoolExecutor(1).submit(delete_or_release_each)
    except RuntimeError:  # the interpreter is shutting down, or cannot start another thread
        delete_or_release_each()
    else:
        await asyncio.shield(asyncio.wrap_future(ending))


def build_fallback_environment(folder: Path, *, is_leased: bool) -> dict[str, str]:
    """Return the environment variables that tell the command of `garbagetruck run --fallback` about its folder."""
    folders = _read_run_folders_from_environment() | {os.path.realpath(folder): is_leased}
    return {RUN_VARIABLE: json.dumps(folders)}


def _read_run_folders_from_environment() -> dict[str, bool]:
    with suppress(KeyError, ValueError, TypeError):
        return dict(json.loads(os.environ[RUN_VARIABLE]))
    return {}


# -- Refusals ----------------------------------------------------------------------------------------------------------


def reject_bucket_location(location: str) -> None:
    """Raise `InvalidArgument` if `location` is in a bucket, which `fallback=True` does not allow."""
    if is_object_url(location):
        raise build_fallback_forbids_error("dir", f"it cannot be in the bucket {location}", "give a folder")


def build_rows_error() -> InvalidArgument:
    """Return the error for `fallback=True` in a place, where a row could name a file that this process deletes."""
    return build_fallback_forbids_error("dir", "it cannot be in a place whose files rows hold", "give another folder")


def check_keep_as(source: Path, destination: Place) -> None:
    """Raise `InvalidArgument` unless `source` is a file and `destination` is in a root.

    With `fallback=True` the source may be in the system's temporary folder. From there, `keep_as` can move only a file,
    and only into a root.
    """
    if path_is_folder(source):
        raise build_fallback_forbids_error(
            "keep_as", "it cannot be kept as a whole folder", "keep its files, with `use(work / name)` and keep_as"
        )
    if not destination.root:
        raise build_fallback_forbids_error(
            "path", f"it cannot be kept as {destination.path}, outside the roots", "give a path in a root"
        )


def check_destination(destination: Place) -> None:
    """Raise `TargetOverlaps` if a destination of `keep_as` is inside a `fallback=True` folder that has no lease.

    Such a folder will be deleted, but the cluster does not know of it and so cannot refuse the destination.
    """
    location = places.format_path_or_url(destination)
    around = find_containing_thing(location, destination)
    if around is not None and not around.is_leased:
        raise TargetOverlaps(f"{location} would be deleted with the temporary {around.path}; give a path outside it")


def build_fallback_forbids_error(field: str, problem: str, remedy: str) -> InvalidArgument:
    """Return the error for an operation that needs a leased file, and is therefore forbidden with `fallback=True`."""
    return invalid(
        field,
        f"a file or folder made with `fallback` is private to its block, so {problem};"
        f" {remedy}, or leave `fallback` out",
    )


# -- Deleting ----------------------------------------------------------------------------------------------------------


def _delete(path: Path, owner_pid: int, *, with_marker: bool = False) -> None:
    """Delete a `fallback=True` file or folder that has no lease of its own.

    In a forked child, do nothing. A failure is only logged, because the program has finished its work with the file.
    """
    if os.getpid() != owner_pid:
        return
    try:
        if path_is_link(path) or not path_is_folder(path):
            path.unlink(missing_ok=True)
        else:
            _delete_folder(path)
        if with_marker:
            _marker_path(path).unlink(missing_ok=True)
    except (OSError, RecursionError) as error:
        fallback_logger.warning("%s could not be deleted, so delete it yourself: %s", path, error)


def _delete_folder(folder: Path) -> None:
    for mount in mounts.read_mounts():
        if f"{mount.point}/".startswith(f"{folder}/"):  # the mounted files are not ours to delete
            raise OSError(f"something is mounted at {mount.point}")
    with suppress(RecursionError):
        shutil.rmtree(folder, ignore_errors=True)
    if os.path.lexists(folder):
        _make_deletable(folder)
        shutil.rmtree(folder)


def _make_deletable(top: Path) -> None:
    """Give the owner full access to a folder and its subfolders, without following links.

    Some tools, such as Go, leave read-only folders behind, which could not be emptied otherwise. Deeply nested
    folders are also moved to the top.
    """
    paths = [top]
    while paths:
        path = paths.pop()
        with suppress(OSError):
            if stat.S_ISDIR(path.lstat().st_mode):
                path.chmod(stat.S_IRWXU)
                if len(bytes(path)) - len(bytes(top)) > NESTING_BYTES_MAX:
                    path = path.rename(top / os.urandom(16).hex())
                paths += path.iterdir()
