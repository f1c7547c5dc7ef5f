"""Lists a local folder for `scan`.

Like the `file` handler, it follows no symbolic links and crosses no mount points.
"""

import errno
import os
import stat
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import override

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.hosts import host_id
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.scan.inventory import RESERVED_PREFIX
from garbagetruck.cli.scan.links import describe_unreadable
from garbagetruck.cli.scan.stores import LINK, ScanError, Skipped, Store
from garbagetruck.cluster.handlers.file.markers import (
    MARKER_PREFIX,
    find_host_files_above,
    find_markers_above,
    hash_root_path,
)

_LEADS_NOWHERE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
STAMPS_APART_S_MAX = 0.5
"""The largest gap between a folder's mtime and ctime that still counts as one change of the folder's content."""


class Folder(Store):
    """A local folder to scan. Names are relative to the folder. Raises `ScanError` and `HostError`."""

    def __init__(self, path: str, prefix: str) -> None:
        if sys.getfilesystemencoding() != "utf-8":
            raise ScanError("this locale does not read the names of files as UTF-8; set PYTHONUTF8=1")
        self.real = os.path.realpath(path)
        self.prefix = prefix
        self._start = self.real.rstrip("/") + "/"
        self.host = next((host_id(each.parent) for each in find_host_files_above(self.real)), "")
        self._moved_s: dict[str, float] = {}
        """For each folder, when it or one of its parents was last moved or copied.

        Moving a folder does not change the timestamps of its files, so they would otherwise look old.
        """
        self.outer_links: list[str] = []
        """The symbolic links outside the scanned prefix.

        The scan does not ask the cluster about these links, so it assumes that all of them are in use.
        """
        self._unreadable = ""
        """Describes the first unreadable path. Such a path matters because it may hide a symlink to a scanned file."""

    @override
    def rows(self) -> Iterator[Row | Skipped]:
        folders = [""]
        while folders:
            folder = folders.pop()
            try:
                device = os.stat(self._start + folder).st_dev  # noqa: PTH116  # pathlib is too slow here
                with os.scandir(self._start + folder) as entries:
                    for entry in entries:
                        if found := self._visit_entry(entry, folder + entry.name, device, folders):
                            yield found
            except OSError as error:
                if not folder:
                    raise ScanError(
                        f"--folder {self.real}: {error.strerror}; name a folder that you may read"
                    ) from error
                if self._is_within_scan(folder) and not isinstance(error, FileNotFoundError):
                    yield Skipped(folder, error.strerror or "unreadable")
                # A permission error is normal: most roots have a folder such as lost+found.
                if not isinstance(error, PermissionError):
                    self._record_unreadable(folder, error)

    def _record_unreadable(self, name: str, error: OSError) -> None:
        if error.errno not in _LEADS_NOWHERE:
            self._unreadable = self._unreadable or describe_unreadable(name, error)

    def _is_within_scan(self, name: str) -> bool:
        """Return True if the name is within the scanned prefix, or is a folder on the way to it."""
        return name.startswith(self.prefix) or self.prefix.startswith(name.removesuffix("/") + "/")

    def _visit_entry_outside_prefix(self, entry: os.DirEntry[str], name: str, device: int, folders: list[str]) -> None:
        """Look for symbolic links in an entry outside the scanned prefix, because they may point into the prefix."""
        try:
            if entry.is_symlink():
                self.outer_links.append(name)
            elif entry.is_dir() and entry.stat().st_dev == device:
                folders.append(f"{name}/")
        except PermissionError:
            return  # an inaccessible folder, such as lost+found, is normal
        except OSError as error:
            self._record_unreadable(name, error)

    def _visit_entry(self, entry: os.DirEntry[str], name: str, device: int, folders: list[str]) -> Row | Skipped | None:
        """Return a `Row` for a file, or `Skipped` for an entry that cannot be cleaned.

        Append a subfolder to `folders`.
        """
        if entry.name.startswith(RESERVED_PREFIX):
            return None
        if not self._is_within_scan(name):
            self._visit_entry_outside_prefix(entry, name, device, folders)
            return None
        try:
            status = entry.stat(follow_symlinks=False)
        except FileNotFoundError:
            return None
        except OSError as error:
            return Skipped(name, error.strerror or "unreadable")
        if stat.S_ISREG(status.st_mode):
            changed_s = max(status.st_mtime, status.st_ctime, self._parent_move_time_s(name))
            return Row(0, name, status.st_size, changed_s) if name.startswith(self.prefix) else None
        if stat.S_ISLNK(status.st_mode):
            return Skipped(name, LINK)
        if not stat.S_ISDIR(status.st_mode):
            return Skipped(name, "a special file")
        if status.st_dev != device:
            return Skipped(f"{name}/", "a mount point")
        was_moved = status.st_ctime > status.st_mtime + STAMPS_APART_S_MAX
        own_move_s = status.st_ctime if was_moved else 0
        if moved_s := max(own_move_s, self._parent_move_time_s(name)):
            self._moved_s[name] = moved_s
        folders.append(f"{name}/")
        return None

    def _parent_move_time_s(self, name: str) -> float:
        return self._moved_s.get(name.rpartition("/")[0], 0)

    # -- checking that the cleanups' targets are the scanned files -------------------------------------------------

    @override
    def can_verify_target(self, target: str) -> bool:
        return target.startswith("file:") or (bool(self.host) and target.startswith("worker:"))

    @override
    def describe_mismatch(self, base: str) -> str:
        is_worker = base.startswith("worker:")
        if is_worker:
            is_this_folder = self._matches_worker_root(base)
        else:
            is_this_folder = base == f"file:{self._start}" or self._matches_node_marker(base)
        if is_this_folder:
            return ""
        marks = find_host_files_above(self.real) if is_worker else find_markers_above(self.real)
        mark = next(marks, None)
        if mark is None:
            return (
                "set --folder to the handler's root; neither this folder nor any folder above it has the marker file"
                " that a node leaves in each root"
            )
        if mark.parent == Path(self.real):
            other = "its handler" if is_worker else "its handler and root, as in HANDLER,root=NAME:path={path}"
            return f"change --cleanup so that it names {other}, with nothing around the placeholder"
        part = f"{Path(self.real).relative_to(mark.parent)}/"
        return (
            f"if the references are relative to the root, write --folder {shell_quote(str(mark.parent))} --prefix "
            f"{shell_quote(part + self.prefix)}; if they are relative to this folder,"
            f" write path={part}{{path}} in --cleanup"
        )

    @override
    def describe_uncertainty(self, base: str) -> str:
        if not base:
            return (
                f"--cleanup names a handler that is not known to delete files in {self.real} (as a `file` handler or a"
                " worker), so it may delete something else"
            )
        if base.startswith("file:") and not self._matches_node_marker(base):
            return f"no node has left its marker in {self.real} or above it, so the nodes may see another disk there"
        return self._unreadable

    def _matches_worker_root(self, base: str) -> bool:
        """Return True if the target prefix `base` names this folder within a worker's root."""
        root = next(find_host_files_above(self.real)).parent
        return base.split("/")[2:] == [self.host, *Path(self.real).relative_to(root).parts, ""]

    def _matches_node_marker(self, base: str) -> bool:
        """Return True if a node's marker file shows that the target prefix `base` names this folder.

        A node writes such a file into its root, with a hash of the root's path on the node in the file's name. The
        paths cannot be compared directly, because this machine may mount the root at another path.
        """
        here = Path(self.real)
        there = Path(base.removeprefix("file:"))
        while not os.path.lexists(here / f"{MARKER_PREFIX}{hash_root_path(str(there))}"):
            if not here.name or here.name != there.name:
                return False
            here = here.parent
            there = there.parent
        return True

    # -- the steps after the references have been read ---------------------------------------------------------------

    @override
    def fetch_change_times(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        for name in names:
            try:
                status = os.lstat(self._start + name)
                yield name, max(status.st_mtime, status.st_ctime)
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError:  # the file may still exist, but its time is unknown
                yield name, None
