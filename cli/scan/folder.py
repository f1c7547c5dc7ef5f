"""A folder as a store. The walk follows no symbolic link and enters no other device, as the `file` handler does not."""

import errno
import functools
import os
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path

from typing_extensions import override

from garbagetruck.base.hosts import host_id
from garbagetruck.cli.listings import Row
from garbagetruck.cli.output.advice import quoted
from garbagetruck.cli.scan.inventory import EVERYTHING, OUTSIDE, RESERVED_PREFIX, folders_above
from garbagetruck.cli.scan.stores import LINK, ScanError, Skipped, Store
from garbagetruck.cluster.handlers.file.markers import MARKER_PREFIX, digest_of, hosts_above, markers_above

FOLDERS_CACHED_MAX = 10_000
_LEADS_NOWHERE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
STAMPS_APART_S_MAX = 0.5
"""One change of a folder's content may stamp its two times a little apart."""


class Folder(Store):
    """Names are relative to it. Raises `ScanError` and `HostError`."""

    def __init__(self, path: str, prefix: str) -> None:
        if sys.getfilesystemencoding() != "utf-8":
            raise ScanError("this locale does not read the names of files as UTF-8; set PYTHONUTF8=1")
        self.real = os.path.realpath(path)
        self.prefix = prefix
        self._start = self.real.rstrip("/") + "/"
        self.host = next((host_id(each.parent) for each in hosts_above(self.real)), "")
        self._moved_s: dict[str, float] = {}
        """When a folder, or one above it, was moved or copied. Moving it changes no time of its files."""
        self._links: list[str] = []
        self._outer_links: list[str] = []
        """Those outside the prefix. The cluster is not asked about them, so each may be in use."""
        self._unread = ""
        """The first place that could not be read, and may have a link that keeps a scanned file in use."""
        self._real_folder = functools.lru_cache(FOLDERS_CACHED_MAX)(os.path.realpath)

    @override
    def rows(self) -> Iterator[Row | Skipped]:
        folders = [""]
        while folders:
            folder = folders.pop()
            try:
                device = os.stat(self._start + folder).st_dev  # noqa: PTH116  # paths are too slow for millions
                with os.scandir(self._start + folder) as entries:
                    for entry in entries:
                        if found := self._examine(entry, folder + entry.name, device, folders):
                            yield found
            except OSError as error:
                if not folder:
                    raise ScanError(
                        f"--folder {self.real}: {error.strerror}; name a folder that you may read"
                    ) from error
                if self._is_scanned(folder) and not isinstance(error, FileNotFoundError):
                    yield Skipped(folder, error.strerror or "unreadable")
                if not isinstance(error, PermissionError):  # most roots have a closed folder, such as lost+found
                    self._note_unread(folder, error)

    def _note_unread(self, name: str, error: OSError) -> None:
        if error.errno not in _LEADS_NOWHERE:
            self._unread = self._unread or f"{name!r} cannot be read ({error.strerror})"

    def _is_scanned(self, name: str) -> bool:
        return name.startswith(self.prefix) or self.prefix.startswith(name.removesuffix("/") + "/")

    def _pass_by(self, entry: os.DirEntry[str], name: str, device: int, folders: list[str]) -> None:
        """Outside the prefix only links matter, which may lead into it."""
        try:
            if entry.is_symlink():
                self._outer_links.append(name)
            elif entry.is_dir() and entry.stat().st_dev == device:
                folders.append(f"{name}/")
        except PermissionError:
            return  # as in `rows`
        except OSError as error:
            self._note_unread(name, error)

    def _examine(self, entry: os.DirEntry[str], name: str, device: int, folders: list[str]) -> Row | Skipped | None:
        if entry.name.startswith(RESERVED_PREFIX):
            return None
        if not self._is_scanned(name):
            self._pass_by(entry, name, device, folders)
            return None
        try:
            status = entry.stat(follow_symlinks=False)
        except FileNotFoundError:
            return None
        except OSError as error:
            return Skipped(name, error.strerror or "unreadable")
        if stat.S_ISREG(status.st_mode):
            changed_s = max(status.st_mtime, status.st_ctime, self._moved_above_s(name))
            return Row(0, name, status.st_size, changed_s) if name.startswith(self.prefix) else None
        if stat.S_ISLNK(status.st_mode):
            self._links.append(name)
            return Skipped(name, LINK)
        if not stat.S_ISDIR(status.st_mode):
            return Skipped(name, "a special file")
        if status.st_dev != device:
            return Skipped(f"{name}/", "a mount point")
        was_moved = status.st_ctime > status.st_mtime + STAMPS_APART_S_MAX
        if moved_s := max(status.st_ctime if was_moved else 0, self._moved_above_s(name)):
            self._moved_s[name] = moved_s
        folders.append(f"{name}/")
        return None

    def _moved_above_s(self, name: str) -> float:
        return self._moved_s.get(name.rpartition("/")[0], 0)

    # -- whether targets are these files ---------------------------------------------------------------------------

    @override
    def can_judge(self, target: str) -> bool:
        return target.startswith("file:") or (bool(self.host) and target.startswith("worker:"))

    @override
    def mismatch(self, base: str) -> str:
        is_worker = base.startswith("worker:")
        if self._is_hosted_at(base) if is_worker else (base == f"file:{self._start}" or self._is_marked_as(base)):
            return ""
        mark = next(hosts_above(self.real) if is_worker else markers_above(self.real), None)
        if mark is None:
            return "name the handler's root as --folder; no node has marked a root at or above this one"
        if mark.parent == Path(self.real):
            other = "its handler" if is_worker else "its handler and root, as in HANDLER,root=NAME:path={path}"
            return f"let --cleanup name {other}, with nothing around the placeholder"
        part = f"{Path(self.real).relative_to(mark.parent)}/"
        return (
            f"if the references are relative to the root, write --folder {quoted(str(mark.parent))} --prefix "
            f"{quoted(part + self.prefix)}; if they are relative to this folder, write path={part}{{path}} in --cleanup"
        )

    @override
    def doubt(self, base: str) -> str:
        if not base:
            return f"the handler is no `file` handler or worker of {self.real}, so its targets may be other things"
        if base.startswith("file:") and not self._is_marked_as(base):
            return f"no node has left its marker in {self.real} or above it, so the nodes may see another disk there"
        return self._unread and f"{self._unread}, so it may hide a link to a file that seems unexplained"

    def _is_hosted_at(self, base: str) -> bool:
        root = next(hosts_above(self.real)).parent
        return base.split("/")[2:] == [self.host, *Path(self.real).relative_to(root).parts, ""]

    def _is_marked_as(self, base: str) -> bool:
        """A marker tells under which path the nodes have a root, which may be mounted elsewhere here."""
        here = Path(self.real)
        there = Path(base.removeprefix("file:"))
        while not os.path.lexists(here / f"{MARKER_PREFIX}{digest_of(str(there))}"):
            if not here.name or here.name != there.name:
                return False
            here = here.parent
            there = there.parent
        return True

    # -- after the references ----------------------------------------------------------------------------------------

    @override
    def behind_links(self, names: Collection[str], links: Collection[str]) -> set[str]:
        inside = (name for name in chain(names, links, self._outer_links) if not name.startswith(OUTSIDE))
        found = {each for name in inside for each in self._way_of(name)}
        left = set(self._links)
        while used := {link for link in left if any(each in names or each in found for each in folders_above(link))}:
            found |= {each for link in used for each in self._way_of(link)}
            left -= used
        return found

    def _way_of(self, name: str) -> Iterator[str]:
        """Where links lead a name, and the links on the way: the folder of each is needed, too."""
        if (real := self._resolved(name)) == name:
            return
        if real is not None:
            yield real
        paths = [Path(self._start + name)]
        links = set[Path]()
        while paths:
            for step in ((path := paths.pop()), *path.parents):
                if (link := Path(self._real_folder(str(step.parent)), step.name)) not in links:
                    with suppress(OSError):  # it is no link
                        paths.append(link.parent / link.readlink())
                        links.add(link)
        inside = {str(each).removeprefix(self._start) for each in links if each.is_relative_to(self._start)}
        yield from inside - {name}

    def _resolved(self, name: str) -> str | None:
        """None if it leads out of the folder."""
        try:
            os.stat(self._start + name)  # noqa: PTH116  # `islink` and `realpath` hide every error
        except OSError as error:
            self._note_unread(name, error)
        folder, _, last = (self._start + name).rpartition("/")
        real = f"{self._real_folder(folder or '/').rstrip('/')}/{last}"
        if os.path.islink(real):  # noqa: PTH114  # as above
            real = os.path.realpath(real)
        if self._start.startswith(real.rstrip("/") + "/"):
            return EVERYTHING
        return real.removeprefix(self._start) if real.startswith(self._start) else None

    @override
    def look_again(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        for name in names:
            try:
                status = os.lstat(self._start + name)
                yield name, max(status.st_mtime, status.st_ctime)
            except (FileNotFoundError, NotADirectoryError):
                continue
            except OSError:  # it may exist
                yield name, None
