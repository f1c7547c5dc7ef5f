"""Adapts a local folder to the `Store` interface of `scan`, and checks that the cleanups' targets lie in it."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import override

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.hosts import host_id
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.scan.stores import ScanError, Store
from garbagetruck.cluster.handlers.file.markers import (
    MARKER_PREFIX,
    find_host_files_above,
    find_markers_above,
    hash_root_path,
)
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.places.folder import LINK, FolderPlace, is_fault
from garbagetruck.survey.places.interface import Skipped
from garbagetruck.survey.places.links import describe_unreadable


class Folder(Store):
    """A local folder to scan. Names are relative to the folder. Raises `ScanError` and `HostError`."""

    def __init__(self, path: str, prefix: str) -> None:
        self.place = FolderPlace(path, prefix)
        self.real = self.place.real
        self.prefix = prefix
        self._start = self.real.rstrip("/") + "/"
        self.host = next((host_id(each.parent) for each in find_host_files_above(self.real)), "")
        self.outer_links: list[str] = []
        """The symbolic links outside the scanned prefix.

        The scan does not ask the cluster about these links, so it assumes that all of them are in use.
        """
        self._unreadable = ""
        """Describes the first unreadable path. Such a path matters because it may hide a symlink to a scanned file."""

    @override
    def rows(self) -> Iterator[Row | Skipped]:
        try:
            for found in self.place.walk():
                if not isinstance(found, Skipped):
                    yield Row(0, found.path, found.size, found.changed_s)
                    continue
                if found.error and is_fault(found.error):
                    self._unreadable = self._unreadable or describe_unreadable(found.name, found.error)
                if self.place.covers(found.name):
                    yield found
                elif found.why == LINK:
                    self.outer_links.append(found.name)
        except SurveyError as error:
            raise ScanError(f"--folder: {error}") from error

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
