"""Follows symbolic links on this machine, to find the files of a place that a reference uses without naming them.

A path uses the file at which it ends, and every link on the way. If it ends at a folder, it also uses whatever the
links within that folder use. The path and its links may lie anywhere, as when a workspace links into a cache.

A reference is only text, and may have several *readings* as a path: as written, as a URL, from another folder, and so
on. The scan cannot know which one the application means, so each reading protects what it leads to.

Invariant: whatever cannot be read is recorded in `LinkTracer.errors`, because it may hide a link (I17).

All methods block.
"""
# ruff: noqa: PTH111, PTH115, PTH117, PTH118, PTH120  # pathlib is too slow for millions of references

import errno
import functools
import os
import re
import stat
import unicodedata
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote

EVERYTHING = ""
"""The name of the top folder, which stands for all that it contains."""
FOLDERS_CACHED_MAX = 10_000
LINKS_MAX = 255
"""The most links that are followed in one path. A longer chain counts as a loop; Linux itself gives up after 40."""
NAME_BYTES_MAX = 255

_FILE_URL = re.compile(r"file:(?://[^/]*)?(?P<path>.*)", re.IGNORECASE | re.DOTALL)
_QUERY_OR_FRAGMENT = re.compile(r"[?#].*", re.DOTALL)
_FIRST_NAME = re.compile(r"(?:\./+)*(?P<name>[^/]+)")
"""Matches the beginning of a relative path."""


class _Trace(NamedTuple):
    """Where a path leads."""

    end: str
    """The last path that was reached. No folder in it is a link."""
    mode: int
    """The `st_mode` of `end`, or 0 if the path leads nowhere, or cannot be followed."""
    links: tuple[str, ...] = ()
    """The links that were passed."""
    error: OSError | None = None
    """The reason why `end` cannot be read."""


class LinkTracer:
    """Finds what paths use within one folder, `top`. The names in its results are relative to that folder.

    `top_on_nodes` is the path under which the nodes see that folder. A link that was made there contains that path.
    """

    def __init__(self, top: str, top_on_nodes: str = "") -> None:
        self._top = os.path.join(os.path.realpath(top), "")
        self._top_on_nodes = os.path.join(top_on_nodes or self._top, "")
        self._searched = {self._top.removesuffix("/")}
        self._starts: list[str] = []
        self._trace_folder = functools.lru_cache(FOLDERS_CACHED_MAX)(self._trace_from_root)
        self.errors: dict[str, OSError] = {}
        """The paths that could not be read."""
        self.absent = ""
        """The first absolute reference that ends outside `top`, at nothing. It may be a link on another machine."""

    @property
    def unreadable(self) -> str:
        """Describes the first path that could not be read, if there is one."""
        return next((describe_unreadable(*each) for each in self.errors.items()), "")

    def add_starts(self, folders: Iterable[str]) -> None:
        """Also read relative references from these folders, besides `top`."""
        for folder in folders:
            with suppress(FileNotFoundError):  # the current folder has been deleted
                if (start := os.path.realpath(folder)) not in self._starts:
                    self._starts.append(start)

    def follow_reference(self, written: str) -> set[str]:
        """Return the names that a reference uses, in any of its readings."""
        names: set[str] = set()
        is_found = False
        for path in self._list_readings(written):
            names |= self.follow(path, may_cover_top=not is_found)
            trace = self._trace(path)
            is_found |= bool(trace.mode or trace.error)
        absolute = filter(os.path.isabs, _list_spellings(written))
        if not is_found and any(not self._trace(each).end.startswith(self._top) for each in absolute):
            self.absent = self.absent or written
        return names

    def follow_possible_path(self, text: str) -> set[str]:
        """Return the names that a text uses through links, in case it is meant as a path."""
        names: set[str] = set()
        for path in self._list_readings(text):
            if not (path.startswith("/") or _begins_in(self._top, path)):  # this quickly rules out most texts
                continue
            trace = self._trace(path)
            if trace.links or stat.S_ISDIR(trace.mode):
                names |= self.follow(path, may_cover_top=False)
        return names

    def _list_readings(self, written: str) -> Iterator[str]:
        """Yield the paths that a reference may mean, beginning with itself. Each is absolute, or relative to `top`."""
        for path in _list_spellings(written):
            yield path
            for start in self._starts:
                if _begins_in(start, path):
                    yield os.path.join(start, path)

    def follow(self, path: str, *, may_cover_top: bool = True) -> set[str]:
        """Return the names that a path uses. It is absolute, or relative to `top`.

        A folder above `top` uses everything. If `may_cover_top` is False, it uses only what its links use.

        The path's own name is left out, since using others does not make it used. Each folder is searched for links
        only once, so the result may lack names that an earlier call has returned.
        """
        used: set[str] = set()
        paths = [os.path.join(self._top, path)]
        while paths:
            path = paths.pop()
            trace = self._trace(path)
            if trace.error:
                self._record_unreadable(trace.end, trace.error)
            used.update(link for link in trace.links if link != self._to_local_path(path))
            if trace.links and trace.mode:
                used.add(trace.end)
            if not stat.S_ISDIR(trace.mode):
                continue
            if not trace.links and self._is_blank(trace.end):
                continue
            contains_top = self._top.startswith(os.path.join(trace.end, ""))
            if contains_top and (trace.links or may_cover_top):
                used.add(self._top + EVERYTHING)
            else:
                paths += self._find_links_within(trace.end)
        return {each.removeprefix(self._top) for each in used if each.startswith(self._top)}

    def _is_blank(self, folder: str) -> bool:
        """Return True for the paths into which a query turns an empty value. They do not refer to every file."""
        return folder in {"/", self._top.removesuffix("/")}

    def _find_links_within(self, top: str) -> Iterator[str]:
        folders = [top]
        while folders:
            folder = folders.pop()
            if folder in self._searched:
                continue
            self._searched.add(folder)
            try:
                with os.scandir(folder) as entries:
                    for entry in entries:
                        if entry.is_symlink():
                            yield entry.path
                        elif entry.is_dir(follow_symlinks=False):
                            folders.append(entry.path)
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError as error:
                self._record_unreadable(folder, error)

    def _record_unreadable(self, path: str, error: OSError) -> None:
        self.errors.setdefault(path.removeprefix(self._top), error.with_traceback(None))

    def _trace(self, path: str) -> _Trace:
        folder, name = os.path.split(self._to_local_path(os.path.join(self._top, path)))
        return self._trace_from(self._trace_folder(folder), name)

    def _to_local_path(self, path: str) -> str:
        if f"{path}/".startswith(self._top_on_nodes) and not path.startswith(self._top):
            return self._top + path[len(self._top_on_nodes) :]
        return path

    def _trace_from_root(self, path: str) -> _Trace:
        return self._trace_from(_Trace("/", stat.S_IFDIR), path)

    def _trace_from(self, trace: _Trace, path: str) -> _Trace:
        """Follow a path one name at a time, as the kernel does. `realpath` would hide the links and the errors."""
        names = path.split("/")[::-1]
        while names and trace.mode:
            name = names.pop()
            if name == "..":
                trace = _Trace(os.path.dirname(trace.end), stat.S_IFDIR, trace.links)
            elif name not in {"", "."}:
                trace, target = _step(trace, name)
                names += reversed(self._to_local_path(target).split("/"))
        return trace


def _list_spellings(written: str) -> list[str]:
    """Return the reference itself, and what it means as a `file:` URL, in a shell, or in another Unicode form."""
    paths = [written]
    if url := _FILE_URL.match(written):
        encoded = [url["path"], _QUERY_OR_FRAGMENT.sub("", url["path"])]
        paths += [*encoded, *(unquote(each, errors="surrogateescape") for each in encoded)]
    if written.startswith("~") or "$" in written:
        with suppress(ValueError):  # no user's name has a NUL, for example
            paths.append(os.path.expandvars(os.path.expanduser(written)))
    if not all(map(str.isascii, paths)):
        paths += [unicodedata.normalize(form, each) for each in paths for form in ("NFC", "NFD")]
    return list(dict.fromkeys(paths))


def _begins_in(folder: str, path: str) -> bool:
    """Return True if the path is relative, and its first name exists in the folder.

    So a current folder that cannot be entered raises no doubt, but such a folder further along the path does.
    """
    first = _FIRST_NAME.match(path)
    return first is not None and os.path.lexists(f"{folder}/{first['name']}")


def _step(trace: _Trace, name: str) -> tuple[_Trace, str]:
    """Go on to an entry of the folder at which `trace` ends. If it is a link, also return the path to follow next."""
    path = os.path.join(trace.end, name)
    nowhere = _Trace(path, 0, trace.links)
    try:
        mode = os.lstat(path).st_mode
        if not stat.S_ISLNK(mode):
            return _Trace(path, mode, trace.links), ""
        target = os.readlink(path)
    except FileNotFoundError, NotADirectoryError, ValueError:  # no file's name has a NUL, for example
        return nowhere, ""
    except OSError as error:
        is_no_name = error.errno == errno.ENAMETOOLONG and len(os.fsencode(name)) > NAME_BYTES_MAX
        return nowhere._replace(error=None if is_no_name else error), ""
    if len(trace.links) == LINKS_MAX:
        return nowhere, ""
    start = "/" if os.path.isabs(target) else trace.end
    return _Trace(start, stat.S_IFDIR, (*trace.links, path)), target


def describe_unreadable(name: str, error: OSError) -> str:
    return (
        f"{name!r} cannot be read ({error.strerror}), so the scan cannot see symbolic links in it, and a file that"
        " seems unused may still be in use through such a link"
    )
