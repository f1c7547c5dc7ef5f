"""`garbagetruck trash`: list, restore and purge the trash of a root. It works on the folder, and calls no cluster.

One entry that fails does not stop the others. The exit code is 0 only if everything that was asked for was done.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Annotated

import typer

from garbagetruck.base.batching import batched
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.cli.arguments.flags import CONFIRMATION, LOCAL, Invocation, Output, chooser, command, moment
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import Column, Fields, ListPrinter, Progress, fail, local_time, note
from garbagetruck.cluster.handlers.file.entries import Entry, RootTrash, TrashError, root_above, root_trash

app = typer.Typer(name="trash", help="List, restore and purge the files in a root's trash.", no_args_is_help=True)

ROWS_PER_PRINT = 1_000
COLUMNS = (
    Column("PATH"),
    Column("TYPE", lambda row: f"{row['type']}, partly purged" if row["partly_purged"] else row["type"]),
    Column("BYTES"),
    Column("TRASHED", lambda row: local_time(row["trashed_at"])),
    Column("IN THE TRASH UNTIL", lambda row: local_time(row["trash_until_at"])),
    Column("NAMESPACE", wide=True),
    Column("RESOURCE", wide=True),
    Column("LOCATION", wide=True),
)
DONE_COLUMNS = (*COLUMNS[:4], *COLUMNS[5:7])

Paths = Annotated[
    list[str] | None,
    typer.Argument(metavar="[PATH]...", help="Only these, and what was below them. Relative to the root, or absolute."),
]
RootFolder = Annotated[str, typer.Option("--root", metavar="DIR", help="The root of a file handler or of a worker.")]
Prefix = Annotated[str, chooser("--prefix", help="Only paths that begin with this text.")]
Since = Annotated[int | None, moment("--since", help="Only what was trashed at or after this time: 2h, 02:00, a date.")]
Until = Annotated[int | None, moment("--until", help="Only what was trashed at or before this time.")]
Everything = Annotated[bool, typer.Option("--all", help="Everything in the trash.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="List what would be done, and change nothing.")]


@dataclass(frozen=True, slots=True)
class Selection:
    """An entry must pass every filter that is given."""

    paths: Sequence[str]
    prefix: str
    since_ms: int | None
    until_ms: int | None

    def __post_init__(self) -> None:
        if self.since_ms is not None and self.until_ms is not None and self.since_ms > self.until_ms + 999:
            raise typer.BadParameter("is later than --until; swap them", param_hint="--since")

    def in_period(self, entry: Entry) -> bool:
        if self.until_ms is not None:
            # Lists show whole seconds, and a time that was copied from there must choose its entry.
            last_ms = self.until_ms + 999 if self.until_ms % 1_000 == 0 else self.until_ms
            if entry.trashed_ms > last_ms:
                return False
        return self.since_ms is None or entry.trashed_ms >= self.since_ms

    def require_filter(self, *, everything: bool) -> None:
        if not (everything or self.paths or self.prefix or self.since_ms or self.until_ms):
            raise typer.BadParameter("nothing is chosen; give a PATH, --prefix, --since, --until or --all")


@dataclass(slots=True)
class Found:
    """What a selection finds."""

    entries: list[Entry] = field(default_factory=list)
    """Oldest first."""
    missing: list[str] = field(default_factory=list)
    """Paths that were named, and that choose nothing."""
    enclosed: list[tuple[str, Entry]] = field(default_factory=list)
    """Chosen paths that lie within a trashed folder which is not chosen itself, each with that folder."""


@command(
    app,
    "list",
    common=LOCAL,
    examples=["garbagetruck trash list --root /srv/uploads", "garbagetruck trash list --root /srv/uploads --since 2h"],
)
def list_(
    invocation: Invocation,
    root: RootFolder,
    paths: Paths = None,
    *,
    prefix: Prefix = "",
    since: Since = None,
    until: Until = None,
) -> None:
    """List what is in the trash, oldest first."""
    with _opened(root) as trash:
        found = _find(trash, Selection(paths or (), prefix, since, until))
        _print(invocation.output, trash, [*found.entries, *dict.fromkeys(each for _, each in found.enclosed)], COLUMNS)
        _note_all(_enclosed(trash, *each) for each in found.enclosed)


@command(
    app,
    "restore",
    common=LOCAL,
    examples=[
        "garbagetruck trash restore 2026/42.jpg --root /srv/uploads",
        "garbagetruck trash restore --root /srv/uploads --since 02:00 --until 02:30",
    ],
)
def restore(
    invocation: Invocation,
    root: RootFolder,
    paths: Paths = None,
    *,
    prefix: Prefix = "",
    since: Since = None,
    until: Until = None,
    all: Everything = False,  # noqa: A002  # it names the variable of --all
    dry_run: DryRun = False,
) -> None:
    """Move things from the trash back to their paths.

    Nothing is overwritten. Of several versions of a path, the newest chosen one comes back. The cluster does not track
    a restored thing until it is leased again.
    """
    selection = Selection(paths or (), prefix, since, until)
    selection.require_filter(everything=all)
    with _opened(root) as trash:
        found = _find(trash, selection)
        newest = _newest(found)
        done, failed = _restore(trash, newest.entries, dry_run=dry_run)
        versions = Counter(each.path for each in found.entries if each.path)
        _note_all(_version(each, versions[each.path]) for each in done if versions[each.path] > 1)
        code = _report(invocation.output, trash, newest, done, failed, "Would restore" if dry_run else "Restored")
        raise typer.Exit(code or (Exit.DONE if done else Exit.NOT_FOUND))


@command(
    app,
    "purge",
    CONFIRMATION,
    common=LOCAL,
    examples=[
        "garbagetruck trash purge users/42 --root /srv/uploads",
        "garbagetruck trash purge --root /srv/uploads --until 2d --dry-run",
    ],
)
def purge(
    invocation: Invocation,
    root: RootFolder,
    paths: Paths = None,
    *,
    prefix: Prefix = "",
    since: Since = None,
    until: Until = None,
    all: Everything = False,  # noqa: A002  # it names the variable of --all
    dry_run: DryRun = False,
) -> None:
    """Delete things in the trash for good, before their time.

    Every chosen version of a path is deleted.
    """
    selection = Selection(paths or (), prefix, since, until)
    selection.require_filter(everything=all)
    with _opened(root) as trash:
        if not trash.exists and not trash.is_marked():  # an erasure must not pass on a wrong path or a missing disk
            fail(f"{root} is not a root: no node or worker has marked it; check the path, and mount its disk")
        found = _find(trash, selection)
        if found.entries and not dry_run:
            invocation.confirm(f"This deletes {_amount(found.entries)} from the trash of {trash.root.real} for good.")
        # Files first: on a full disk they free the space that renaming a folder may need.
        chosen = sorted(found.entries, key=lambda each: each.size is None)
        done, failed = (chosen, []) if dry_run else _each(trash, chosen, trash.purge, "purged")
        raise typer.Exit(_report(invocation.output, trash, found, done, failed, "Would purge" if dry_run else "Purged"))


@contextmanager
def _opened(root: str) -> Iterator[RootTrash]:
    if not root:
        raise typer.BadParameter("is empty; name a folder", param_hint="--root")
    try:
        with root_trash(root) as trash:
            if not trash.exists:
                if above := root_above(trash.root.real):
                    fail(f"{root} is no root, but lies within one; give --root {above}", Exit.USAGE)
                note(f"{root} has no trash: nothing was moved there, or it is not a root.")
            yield trash
    except TrashError as error:
        fail(error)


def _find(trash: RootTrash, selection: Selection) -> Found:
    try:
        paths = dict.fromkeys(trash.relative(_without_scheme(each)) for each in selection.paths)
        prefix = _relative_prefix(trash, _without_scheme(selection.prefix))
    except TrashError as error:
        raise typer.BadParameter(str(error)) from error
    below: dict[str, list[str]] = {}
    for path in paths:
        for folder in _upwards(path)[1:] if path.startswith(prefix) else ():
            below.setdefault(folder, []).append(path)
    found, matched = Found(), set[str]()
    for entry in filter(selection.in_period, trash.entries()):
        named = [each for each in _upwards(entry.path) if each in paths] if paths else []
        is_folder = entry.size is None
        if (named or not paths) and (f"{entry.path}/" if is_folder else entry.path).startswith(prefix):
            found.entries.append(entry)
            matched.update(named)
        elif entry.note is None:
            note(f"An entry has lost its path, so only a time or --all chooses it: {trash.location(entry)}")
        elif is_folder:
            within = [each for each in below.get(entry.path, ()) if _holds(trash, entry, each)]
            if (named or not paths) and prefix.startswith(f"{entry.path}/") and _holds_prefix(trash, entry, prefix):
                within.append(prefix)
            found.enclosed += [(each, entry) for each in within]
            matched.update(within)
    found.entries.sort(key=lambda each: (each.trashed_ms, each.note.token if each.note else 0))
    found.missing = [each for each in paths if each not in matched]
    return found


def _newest(found: Found) -> Found:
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
    return Found([newest[path] for path in paths], found.missing, enclosed)


def _restore(trash: RootTrash, entries: Sequence[Entry], *, dry_run: bool) -> tuple[list[Entry], list[Fields]]:
    """Restore entries in order. A folder among them may bring its own version of a later one."""
    folders = {each.path: each for each in entries if each.size is None and not each.is_purging}
    wanted, rivals, back = list[Entry](), dict[str, list[Entry]](), set[str]()
    for entry in entries:
        above = [folders[each] for each in _upwards(entry.path)[1:] if each in folders]
        rivals[entry.name] = [each for each in above if _holds(trash, each, entry.path)]
        if newer := next((each for each in rivals[entry.name] if each.trashed_ms > entry.trashed_ms), None):
            note(f"{entry.path}: the folder {newer.path} has a newer version, so this one stays in the trash")
        else:
            wanted.append(entry)

    def restore_one(entry: Entry) -> None:
        if older := next((each for each in rivals[entry.name] if each.name in back), None):
            raise TrashError(f"the folder {older.path} brings an older version of it; move that away, and repeat this")
        (trash.check_restorable if dry_run else trash.restore)(entry)
        back.add(entry.name)

    return _each(trash, wanted, restore_one, "restorable" if dry_run else "restored")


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


def _inner(trash: RootTrash, folder: Entry, path: str) -> str:
    return f"{trash.location(folder)}{path.removeprefix(folder.path)}"


def _holds(trash: RootTrash, folder: Entry, path: str) -> bool:
    """Whether a trashed folder may hold a path. If it cannot be read, it may."""
    try:
        os.lstat(_inner(trash, folder, path))
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return True


def _holds_prefix(trash: RootTrash, folder: Entry, prefix: str) -> bool:
    above, _, start = _inner(trash, folder, prefix).rpartition("/")
    try:
        with os.scandir(above) as entries:
            return any(each.name.startswith(start) for each in entries)
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)


def _each(
    trash: RootTrash, entries: Sequence[Entry], act: Callable[[Entry], None], verb: str
) -> tuple[list[Entry], list[Fields]]:
    """Return the entries that were done, and the rows of those that failed."""
    done, failed, progress = list[Entry](), list[Fields](), Progress()
    for entry in entries:
        try:
            act(entry)
            done.append(entry)
        except TrashError as error:
            failed.append({**_shape(trash, entry), "error": str(error)})
            note(f"Not {verb}: {entry.path or entry.key}: {error} (in the trash as {trash.location(entry)})")
        progress.note(f"{len(done):,} of {len(entries):,} {verb}")
    return done, failed


def _report(
    output: Output, trash: RootTrash, found: Found, done: Sequence[Entry], failed: Sequence[Fields], verb: str
) -> Exit:
    enclosed = [{**_shape(trash, each), "error": _enclosed(trash, path, each)} for path, each in found.enclosed]
    if done or output.is_structured:
        _print(output, trash, done, DONE_COLUMNS, failed=[*failed, *enclosed], missing=found.missing)
    _note_all(f"{row['error']}; choose the whole folder, or work on it there" for row in enclosed)
    _note_all(f"Not in the trash, or not chosen by the other flags: {path}" for path in found.missing)
    left = f"; {len(failed) + len(enclosed):,} failed" if failed or enclosed else ""
    note(f"{verb} {_amount(done)}{left}.")
    return Exit.REFUSED if left else Exit.NOT_FOUND if found.missing else Exit.DONE


def _print(
    output: Output, trash: RootTrash, entries: Sequence[Entry], columns: Sequence[Column], **fields: object
) -> None:
    printer = ListPrinter(output, "entries", columns, "path")
    for batch in batched(entries, ROWS_PER_PRINT):
        printer.add([_shape(trash, each) for each in batch])
    printer.finish("", **fields)


def _shape(trash: RootTrash, entry: Entry) -> Fields:
    known = entry.note
    return {
        "path": entry.path,
        "type": "folder" if entry.size is None else "file",
        "bytes": entry.size,
        "trashed_at": shapes.moment(entry.trashed_ms),
        "trash_until_at": known and shapes.moment(known.until_ms),
        "partly_purged": entry.is_purging,
        "namespace": known and known.namespace,
        "resource": known and known.resource,
        "location": printable(trash.location(entry)),
    }


def _amount(entries: Sequence[Entry]) -> str:
    sizes = [each.size for each in entries if each.size is not None]
    files = [f"{counted(len(sizes), 'file')} ({counted(sum(sizes), 'byte')})"] if sizes else []
    folders = [counted(len(entries) - len(sizes), "folder")] if len(entries) > len(sizes) else []
    return " and ".join(files + folders) or "nothing"


def _version(entry: Entry, count: int) -> str:
    trashed = local_time(shapes.moment(entry.trashed_ms))
    return f"{entry.path}: this is the newest of {count} versions, trashed at {trashed}; --until chooses an older one"


def _enclosed(trash: RootTrash, path: str, folder: Entry) -> str:
    return f"{path} lies within the trashed folder {folder.path}, at {printable(_inner(trash, folder, path))}"


def _note_all(lines: Iterable[str]) -> None:
    for line in lines:
        note(line)
