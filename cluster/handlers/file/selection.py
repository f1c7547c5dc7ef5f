"""Decides which entries of a trash an operator means, which version of a path comes back, and in which order."""

import errno
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from garbagetruck.base.privileged import pinned
from garbagetruck.cluster.handlers.file.entries import Entry, RootTrash, TrashError

_NOT_HELD = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


class SelectionError(TrashError):
    """A path or prefix names nothing that could lie below the root."""


@dataclass(frozen=True, slots=True)
class Selection:
    """An entry must pass every filter that is given. Paths and the prefix are relative to the root, or absolute."""

    paths: Sequence[str] = ()
    prefix: str = ""
    since_ms: int | None = None
    until_ms: int | None = None

    def in_period(self, entry: Entry) -> bool:
        return (self.since_ms or 0) <= entry.trashed_ms and (self.until_ms is None or entry.trashed_ms <= self.until_ms)


@dataclass(slots=True)
class Selected:
    """What a selection finds."""

    entries: list[Entry] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    """Paths that were named, and that choose nothing."""
    enclosed: list[tuple[str, Entry]] = field(default_factory=list)
    """Chosen paths that lie within a trashed folder which is not chosen itself, each with that folder."""
    pathless: list[Entry] = field(default_factory=list)
    """Entries that are not chosen, but may be meant: they have lost their note."""

    def in_purge_order(self) -> list[Entry]:
        """Files come first: on a full disk they free the space that renaming a folder may need."""
        return sorted(self.entries, key=lambda each: each.size is None)


@dataclass(slots=True)
class RestorePlan:
    """Call `restore` for each of `entries`, in their order."""

    trash: RootTrash
    newest: Selected
    dry_run: bool
    entries: list[Entry] = field(default_factory=list)
    outdated: list[tuple[Entry, Entry]] = field(default_factory=list)
    """Entries that stay in the trash, each with the folder that has a newer version."""
    rivals: dict[str, list[Entry]] = field(default_factory=dict)
    """By an entry's name: the chosen folders that hold their own version of it."""
    restored: set[str] = field(default_factory=set)

    def restore(self, entry: Entry) -> None:
        """Raises `TrashError`, also in a dry run."""
        if older := next((each for each in self.rivals[entry.name] if each.name in self.restored), None):
            raise TrashError(f"the folder {older.path} brings an older version of it; move that away, and repeat this")
        (self.trash.check_restorable if self.dry_run else self.trash.restore)(entry)
        self.restored.add(entry.name)


def find(trash: RootTrash, selection: Selection) -> Selected:
    """The entries come oldest first. Raises `SelectionError`, or `TrashError` if the trash cannot be read."""
    try:
        paths = dict.fromkeys(trash.relative(_without_scheme(each)) for each in selection.paths)
        prefix = _relative_prefix(trash, _without_scheme(selection.prefix))
    except TrashError as error:
        raise SelectionError(str(error)) from error
    below: dict[str, list[str]] = {}
    for path in paths:
        for folder in _upwards(path)[1:] if path.startswith(prefix) else ():
            below.setdefault(folder, []).append(path)
    found = Selected()
    matched = set[str]()
    for entry in filter(selection.in_period, trash.entries()):
        named = [each for each in _upwards(entry.path) if each in paths] if paths else []
        is_folder = entry.size is None
        if (named or not paths) and (f"{entry.path}/" if is_folder else entry.path).startswith(prefix):
            found.entries.append(entry)
            matched.update(named)
        elif entry.note is None:
            found.pathless.append(entry)
        elif is_folder:
            within = [each for each in below.get(entry.path, ()) if _holds(trash, entry, each)]
            if (named or not paths) and prefix.startswith(f"{entry.path}/") and _holds_prefix(trash, entry, prefix):
                within.append(prefix)
            found.enclosed += [(each, entry) for each in within]
            matched.update(within)
    found.entries.sort(key=Entry.age_order)
    found.missing = [each for each in paths if each not in matched]
    return found


def plan_restore(trash: RootTrash, found: Selected, *, dry_run: bool = False) -> RestorePlan:
    """Choose the newest version of each path. A chosen folder may bring its own version of another entry."""
    plan = RestorePlan(trash, _newest(found), dry_run)
    folders = {each.path: each for each in plan.newest.entries if each.size is None and not each.is_purging}
    for entry in plan.newest.entries:
        above = [folders[each] for each in _upwards(entry.path)[1:] if each in folders]
        plan.rivals[entry.name] = [each for each in above if _holds(trash, each, entry.path)]
        if newer := next((each for each in plan.rivals[entry.name] if each.trashed_ms > entry.trashed_ms), None):
            plan.outdated.append((entry, newer))
        else:
            plan.entries.append(entry)
    return plan


def _newest(found: Selected) -> Selected:
    """Leave one version of each path. It may be the one within a trashed folder."""
    whole_last = sorted(found.entries, key=lambda each: not each.is_purging)
    newest = {each.path or each.name: each for each in whole_last}
    enclosed = [
        (path, folder)
        for path, folder in found.enclosed
        if path not in newest or newest[path].trashed_ms < folder.trashed_ms
    ]
    # A folder sorts before its content, and must come back first: its content would create it.
    paths = sorted(newest.keys() - {path for path, _ in enclosed})
    return Selected([newest[path] for path in paths], found.missing, enclosed)


def _without_scheme(text: str) -> str:
    """Accept a target that was copied from a report."""
    if text.startswith("worker:/"):
        path = text.split("/", 3)[-1]
        raise TrashError(f"{text!r} is a target; on its host, give the path below the root, as in {path!r}")
    return text.removeprefix("file:") if text.startswith("file:/") else text


def _relative_prefix(trash: RootTrash, prefix: str) -> str:
    """The part before the last slash is read as a path, so that it may be absolute."""
    folder, slash, rest = prefix.rpartition("/")
    if not slash or folder in (".", trash.root.configured, trash.root.real):
        return rest
    return f"{trash.relative(folder or '/')}/{rest}"


def _upwards(path: str) -> list[str]:
    """`a/b/c`, `a/b` and `a`."""
    segments = path.split("/")
    return ["/".join(segments[:count]) for count in range(len(segments), 0, -1)]


def _holds(trash: RootTrash, folder: Entry, path: str) -> bool:
    """Whether a trashed folder may hold a path. If it cannot be read, it may."""
    above, _, name = trash.location_within(folder, path).rpartition("/")
    try:
        with pinned(above) as held:
            (held / name).lstat()
    except OSError as error:
        return error.errno not in _NOT_HELD
    return True


def _holds_prefix(trash: RootTrash, folder: Entry, prefix: str) -> bool:
    above, _, start = trash.location_within(folder, prefix).rpartition("/")
    try:
        with pinned(above) as held, os.scandir(held) as entries:
            return any(each.name.startswith(start) for each in entries)
    except OSError as error:
        return error.errno not in _NOT_HELD
