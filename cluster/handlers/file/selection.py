"""Selects the trash entries that match an operator's filters, and plans which versions to restore in which order."""

import errno
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from garbagetruck.base.privileged import pin_folder
from garbagetruck.cluster.handlers.file.entries import Entry, RootTrash, TrashError

_NOT_FOUND_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


class SelectionError(TrashError):
    """Raised when a path or prefix in a `Selection` is not a valid path below the root."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Filters that select trash entries. An entry must match all filters that are set.

    The paths and the prefix may be absolute, or relative to the root.
    """

    paths: Sequence[str] = ()
    prefix: str = ""
    since_ms: int | None = None
    until_ms: int | None = None

    def matches_time_range(self, entry: Entry) -> bool:
        if entry.trashed_ms < (self.since_ms or 0):
            return False
        return self.until_ms is None or entry.trashed_ms <= self.until_ms


@dataclass(slots=True)
class Selected:
    """The result of applying a `Selection` to a trash."""

    entries: list[Entry] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    """The requested paths that match no entry."""
    enclosed: list[tuple[str, Entry]] = field(default_factory=list)
    """The requested paths that exist only inside a trashed folder that was not selected, as (path, folder's entry)."""
    pathless: list[Entry] = field(default_factory=list)
    """The trash entries that were not selected because their original path is lost.

    They might be the ones that the operator is looking for.
    """

    def sorted_for_purge(self) -> list[Entry]:
        """Return the entries with files before folders.

        On a full disk, purging the files first frees the space that renaming a folder may need.
        """
        return sorted(self.entries, key=lambda each: each.size is None)


@dataclass(slots=True)
class RestorePlan:
    """The trash entries to restore. Call `restore` for each of `entries`, in order."""

    trash: RootTrash
    newest: Selected
    dry_run: bool
    entries: list[Entry] = field(default_factory=list)
    outdated: list[tuple[Entry, Entry]] = field(default_factory=list)
    """The trash entries that are not restored, because a selected folder contains a newer version of them.

    Each item is (the skipped entry, the folder's entry).
    """
    rivals: dict[str, list[Entry]] = field(default_factory=dict)
    """For each entry name, the selected folders that contain another version of that entry's path."""
    restored: set[str] = field(default_factory=set)

    def restore(self, entry: Entry) -> None:
        """Restore one trash entry. In a dry run, only check that it can be restored.

        Raises `TrashError` if the entry cannot be restored, even in a dry run.
        """
        older = next((each for each in self.rivals[entry.name] if each.name in self.restored), None)
        if older:
            raise TrashError(
                f"restoring the folder {older.path} brings an older version of this entry; move that version away, "
                "and run the restore again"
            )
        if self.dry_run:
            self.trash.check_restorable(entry)
        else:
            self.trash.restore(entry)
        self.restored.add(entry.name)


def select_entries(trash: RootTrash, selection: Selection) -> Selected:
    """Return the trash entries that match a selection, oldest first.

    Raises `SelectionError`, or `TrashError` if the trash cannot be read.
    """
    try:
        paths = dict.fromkeys(trash.to_relative_path(_strip_scheme(each)) for each in selection.paths)
        prefix = _to_relative_prefix(trash, _strip_scheme(selection.prefix))
    except TrashError as error:
        raise SelectionError(str(error)) from error
    paths_by_ancestor: dict[str, list[str]] = {}
    for path in paths:
        if path.startswith(prefix):
            for folder in _path_and_ancestors(path)[1:]:
                paths_by_ancestor.setdefault(folder, []).append(path)
    found = Selected()
    matched = set[str]()
    for entry in filter(selection.matches_time_range, trash.entries()):
        named = [each for each in _path_and_ancestors(entry.path) if each in paths] if paths else []
        is_folder = entry.size is None
        matches_paths = bool(named) or not paths
        full_path = f"{entry.path}/" if is_folder else entry.path
        if matches_paths and full_path.startswith(prefix):
            found.entries.append(entry)
            matched.update(named)
        elif entry.note is None:
            found.pathless.append(entry)
        elif is_folder:
            within = [each for each in paths_by_ancestor.get(entry.path, ()) if _may_contain_path(trash, entry, each)]
            if matches_paths and prefix.startswith(f"{entry.path}/") and _may_contain_prefix(trash, entry, prefix):
                within.append(prefix)
            found.enclosed += [(each, entry) for each in within]
            matched.update(within)
    found.entries.sort(key=Entry.age_sort_key)
    found.missing = [each for each in paths if each not in matched]
    return found


def plan_restore(trash: RootTrash, found: Selected, *, dry_run: bool = False) -> RestorePlan:
    """Plan to restore the newest version of each selected path.

    An entry is skipped if a selected folder contains a newer version of the same path.
    """
    plan = RestorePlan(trash, _keep_newest_versions(found), dry_run)
    folders = {each.path: each for each in plan.newest.entries if each.size is None and not each.is_purging}
    for entry in plan.newest.entries:
        above = [folders[each] for each in _path_and_ancestors(entry.path)[1:] if each in folders]
        plan.rivals[entry.name] = [each for each in above if _may_contain_path(trash, each, entry.path)]
        newer = next((each for each in plan.rivals[entry.name] if each.trashed_ms > entry.trashed_ms), None)
        if newer:
            plan.outdated.append((entry, newer))
        else:
            plan.entries.append(entry)
    return plan


def _keep_newest_versions(found: Selected) -> Selected:
    """Reduce a selection to the newest version of each path, which may be the version inside a trashed folder."""
    whole_last = sorted(found.entries, key=lambda each: not each.is_purging)
    newest = {each.path or each.name: each for each in whole_last}
    enclosed = [
        (path, folder)
        for path, folder in found.enclosed
        if path not in newest or newest[path].trashed_ms < folder.trashed_ms
    ]
    # Sorting puts a folder before its contents. Restoring the contents first would create a new folder at its path.
    paths = sorted(newest.keys() - {path for path, _ in enclosed})
    return Selected([newest[path] for path in paths], found.missing, enclosed)


def _strip_scheme(text: str) -> str:
    """Strip the `file:` prefix, so that a target copied from a report works as a path. Rejects a worker's target."""
    if text.startswith("worker:/"):
        path = text.split("/", 3)[-1]
        raise TrashError(f"{text!r} is a worker's target; on its host, give the path below the root, as in {path!r}")
    return text.removeprefix("file:") if text.startswith("file:/") else text


def _to_relative_prefix(trash: RootTrash, prefix: str) -> str:
    """Convert a path prefix, which may be absolute, to a prefix relative to the root.

    Only the part before the last slash is normalized as a path.
    """
    folder, slash, rest = prefix.rpartition("/")
    if not slash or folder in (".", trash.root.configured, trash.root.real):
        return rest
    return f"{trash.to_relative_path(folder or '/')}/{rest}"


def _path_and_ancestors(path: str) -> list[str]:
    """Return a relative path and its ancestors, such as `a/b/c`, `a/b` and `a`."""
    segments = path.split("/")
    return ["/".join(segments[:count]) for count in range(len(segments), 0, -1)]


def _may_contain_path(trash: RootTrash, folder: Entry, path: str) -> bool:
    """Return True if a trashed folder contains the original path `path`, or cannot be read to find out."""
    above, _, name = trash.get_path_inside_trashed_folder(folder, path).rpartition("/")
    try:
        with pin_folder(above) as held:
            (held / name).lstat()
    except OSError as error:
        return error.errno not in _NOT_FOUND_ERRNOS
    return True


def _may_contain_prefix(trash: RootTrash, folder: Entry, prefix: str) -> bool:
    """Return True if a trashed folder contains a path that starts with `prefix`, or cannot be read to find out."""
    above, _, start = trash.get_path_inside_trashed_folder(folder, prefix).rpartition("/")
    try:
        with pin_folder(above) as held, os.scandir(held) as entries:
            return any(each.name.startswith(start) for each in entries)
    except OSError as error:
        return error.errno not in _NOT_FOUND_ERRNOS
