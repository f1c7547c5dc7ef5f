"""Lists a local folder. Like the `file` handler, it follows no symbolic links and crosses no mount points.

Every entry is reached from its folder's descriptor. That spares the kernel the rest of the path, works at any depth,
and cannot be led astray by a folder that is swapped for a link meanwhile. A subfolder is entered as soon as it is seen,
so memory does not grow with the number of files or folders.
"""

import errno
import os
import sys
from collections.abc import Iterator
from stat import S_ISDIR, S_ISLNK, S_ISREG
from typing import NamedTuple

from garbagetruck.base.mounts import read_mounts
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.interface import MARK, RESERVED_PREFIX, Skipped
from garbagetruck.survey.rules.files import File
lazy from garbagetruck.survey.places.links import LinkTracer, describe_unreadable

LINK = "a symbolic link"
"""The reason that is given for skipping a symbolic link."""
STAMPS_APART_S_MAX = 0.5
"""The largest gap between a folder's mtime and ctime that still counts as one change of the folder's content."""
OPEN_FOLDERS_MAX = 32
"""The most folders that are open at once. One that lies deeper is put off until these are closed."""

_GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
"""How it shows that an entry was deleted or replaced after its folder had listed it."""
_HAS_NO_LINKS = "lost+found/"
"""Most disks have this folder, which only root may read, and which no application uses."""
_CHECK_THE_DISK = "check the disk or the mount, and try again"


class _Folder(NamedTuple):
    path: str
    """It ends with a slash, or is empty for the place itself."""
    device: int
    moved_s: float
    """When this folder or one above it was last moved or copied, which does not show in the times of its files."""


class FolderPlace:
    """The files in a folder whose paths begin with `prefix`. It is a `Place`, and paths are relative to the folder."""

    def __init__(self, path: str, prefix: str = "") -> None:
        self.real = os.path.realpath(path)
        self.prefix = prefix
        self.skipped: list[Skipped] = []
        self.unreadable = ""
        """Describes the first path that may hide a link from `list_linked`."""
        self.marked: list[str] = []
        """The folders below the place in which the latest listing has seen a `MARK`."""
        self._links: list[str] = []
        self._closed = ""
        self._put_off: list[_Folder] = []
        self._mount_points: set[str] = set()
        """They come from the mount table, because a bind mount from the same disk has its parent's device."""

    def list_files(self) -> Iterator[File]:
        self.skipped = []
        self.marked = []
        self._links = []
        self._closed = ""
        for found in self.walk():
            if isinstance(found, File):
                yield found
                continue
            self._raise_if_fault(found.name, found.error)
            if found.why == LINK:
                self._links.append(found.name)
            if found.error and not found.name.endswith(_HAS_NO_LINKS):
                self._closed = self._closed or describe_unreadable(found.name, found.error)
            if self.covers(found.name):
                self.skipped.append(found)

    def list_linked(self) -> set[str]:
        tracer = LinkTracer(self.real)
        linked = {path for link in self._links for path in tracer.follow(link)}
        for path, error in tracer.errors.items():
            self._raise_if_fault(path, error)
        self.unreadable = tracer.unreadable or self._closed
        return linked

    def covers(self, name: str) -> bool:
        """Return True if the name is within the prefix, or is a folder on the way to it."""
        return name.startswith(self.prefix) or self.prefix.startswith(name.removesuffix("/") + "/")

    def walk(self) -> Iterator[File | Skipped]:
        """Yield the files and what is skipped, and go on after any error but one in the place's own folder.

        Links and errors are also yielded outside the prefix, because a link there may lead to a file within it.
        """
        if os.name == "nt":
            raise SurveyError(
                Failure.SETTINGS, "a folder cannot be scanned on Windows", "run this in a container or in WSL"
            )
        if sys.getfilesystemencoding() != "utf-8":
            problem = "this locale does not read the names of files as UTF-8"
            raise SurveyError(Failure.SETTINGS, problem, "set PYTHONUTF8=1")
        self._put_off = []
        self._mount_points = {each.point.removeprefix(f"{self.real.rstrip('/')}/") for each in read_mounts()}
        try:
            top = self.open_top()
            try:
                yield from self._walk_entries(top, _Folder("", os.fstat(top).st_dev, 0), depth=1)
                while self._put_off:
                    folder = self._put_off.pop()
                    yield from self._walk_folder(top, folder.path.removesuffix("/"), folder, depth=1)
            finally:
                os.close(top)
        except OSError as error:
            raise self._explain_unlistable(error) from error

    def open_top(self) -> int:
        """Return a new descriptor of the place's own folder."""
        return _open_folder(self.real)

    def see_reserved(self, descriptor: int, start: str, name: str) -> None:
        """Take note of one of our own names, which the walk leaves out. It is in the open folder at `start`."""
        del descriptor
        if start and name == MARK:
            self.marked.append(start)

    def _walk_folder(self, parent: int, way: str, folder: _Folder, depth: int) -> Iterator[File | Skipped]:
        try:
            descriptor = _open_below(parent, way)
            try:
                yield from self._walk_entries(descriptor, folder, depth + 1)
            finally:
                os.close(descriptor)
        except OSError as error:
            yield from _skip_unless_gone(folder.path, error)

    def _walk_entries(self, descriptor: int, folder: _Folder, depth: int) -> Iterator[File | Skipped]:
        """This loop is the largest cost of a survey, so it calls no function of ours for a file."""
        start, device, moved_s = folder
        is_covered = start.startswith(self.prefix)
        with os.scandir(descriptor) as entries:
            for entry in entries:
                name = entry.name
                if name.startswith(RESERVED_PREFIX):
                    self.see_reserved(descriptor, start, name)
                    continue
                path = start + name
                try:
                    if not (is_covered or path.startswith(self.prefix)) and entry.is_file(follow_symlinks=False):
                        continue
                    status = entry.stat(follow_symlinks=False)
                except OSError as error:
                    yield from _skip_unless_gone(path, error)
                    continue
                mode = status.st_mode
                modified_s = status.st_mtime
                if S_ISREG(mode):
                    version = hash(status.st_mtime_ns)  # the time itself outgrows 64 bits in the year 2262
                    yield File(path, status.st_size, modified_s, max(modified_s, status.st_ctime, moved_s), version)
                elif not S_ISDIR(mode):
                    yield Skipped(path, LINK if S_ISLNK(mode) else "a special file")
                elif status.st_dev != device or path in self._mount_points:
                    yield Skipped(f"{path}/", "a mount point")
                else:
                    was_moved = status.st_ctime > modified_s + STAMPS_APART_S_MAX
                    below = _Folder(f"{path}/", device, max(moved_s, status.st_ctime) if was_moved else moved_s)
                    if depth < OPEN_FOLDERS_MAX:
                        yield from self._walk_folder(descriptor, name, below, depth)
                    else:
                        self._put_off.append(below)

    def _explain_unlistable(self, error: OSError) -> SurveyError:
        problem = f"cannot list {self.real}: {error.strerror}"
        if error.errno in _GONE:
            return SurveyError(Failure.NOT_FOUND, problem, "name a folder that exists")
        if is_fault(error):
            return SurveyError(Failure.UNREACHABLE, problem, _CHECK_THE_DISK)
        return SurveyError(Failure.PERMISSION, problem, "name a folder that you may read")

    def _raise_if_fault(self, path: str, error: OSError | None) -> None:
        if error and is_fault(error):
            problem = f"cannot read {path!r} in {self.real}: {error.strerror}"
            raise SurveyError(Failure.UNREACHABLE, problem, _CHECK_THE_DISK) from error


def describe_file(path: str, status: os.stat_result) -> File:
    """Return a file with the size and the version that a listing gives it."""
    return File(path, status.st_size, status.st_mtime, max(status.st_mtime, status.st_ctime), hash(status.st_mtime_ns))


def is_fault(error: OSError) -> bool:
    """Return False for a lack of permission, which is normal: most roots have a folder such as lost+found."""
    return not isinstance(error, PermissionError)


def _skip_unless_gone(path: str, error: OSError) -> Iterator[Skipped]:
    if error.errno not in _GONE:
        yield Skipped(path, error.strerror or "unreadable", error.with_traceback(None))


def _open_below(parent: int, way: str) -> int:
    """Open a folder one name at a time, so that no link is followed and no path is too long."""
    first, *names = way.split("/")
    descriptor = _open_folder(first, parent)
    for name in names:
        above = descriptor
        try:
            descriptor = _open_folder(name, above)
        finally:
            os.close(above)
    return descriptor


def _open_folder(name: str, parent: int | None = None) -> int:
    return os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
