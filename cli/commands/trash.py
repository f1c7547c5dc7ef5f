"""`garbagetruck trash`: list, restore and purge the trash of a root. It reads the folder directly, without a cluster.

If one entry fails, the others are still processed. The exit code is 0 only if all selected entries succeeded.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import batched
from typing import Annotated

import typer

from garbagetruck.base import pods
from garbagetruck.base.commands import shell_quote
from garbagetruck.base.moments import Moment
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    LOCAL,
    Invocation,
    Output,
    command,
    filter_option,
    parse_time_range,
    time_option,
)
from garbagetruck.cli.arguments.lists import format_list_error, is_list_of_folders
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import Column, Fields, ListPrinter, Progress, fail, format_local_time, print_note
from garbagetruck.cluster.handlers.file.entries import (
    Entry,
    RootTrash,
    TrashError,
    find_ancestor_with_trash,
    open_root_trash,
)
from garbagetruck.cluster.handlers.file.selection import (
    Selected,
    Selection,
    SelectionError,
    plan_restore,
    select_entries,
)

app = typer.Typer(
    name="trash", description="List, restore and purge the files in a root's trash.", no_args_is_help=True
)

ROWS_PER_PRINT = 1_000
COLUMNS = (
    Column("PATH"),
    Column("TYPE", lambda row: f"{row['type']}, partly purged" if row["partly_purged"] else row["type"]),
    Column("BYTES"),
    Column("TRASHED", lambda row: format_local_time(row["trashed_at"])),
    Column("IN THE TRASH UNTIL", lambda row: format_local_time(row["trash_until_at"])),
    Column("NAMESPACE", wide=True),
    Column("RESOURCE", wide=True),
    Column("LOCATION", wide=True),
)
DONE_COLUMNS = (*COLUMNS[:4], *COLUMNS[5:7])

Paths = Annotated[
    list[str] | None,
    typer.Argument(metavar="[PATH]...", description="Only these files or folders, relative to the root or absolute."),
]
RootFolder = Annotated[
    str, typer.Option("--root", metavar="DIR", description="The root of a file handler or of a worker.")
]
FILTERS = ("prefix", "since", "until")
CHANGES = (*FILTERS, "all", "dry_run")


@dataclass(frozen=True)
class Chosen(Invocation):
    """An `Invocation` with the flags that select entries of the trash."""

    prefix: Annotated[str, filter_option("--prefix", description="Only paths that begin with this text.")] = ""
    since: Annotated[
        Moment | None,
        time_option("--since", description="Only what was trashed at or after this time: 2h, 02:00, a date."),
    ] = None
    until: Annotated[
        Moment | None, time_option("--until", description="Only what was trashed at or before this time.")
    ] = None
    all: Annotated[bool, typer.Option("--all", description="Select everything in the trash.")] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", description="List what would be done, and change nothing.")] = (
        False
    )

    def build_selection(self, paths: list[str] | None, *, everything: bool = False) -> Selection:
        """Build a `Selection` from the flags and paths.

        At least one of them is required, unless `everything` is true.
        """
        parse_time_range(self.since, self.until)
        if not (everything or self.all or paths or self.prefix or self.since or self.until):
            raise typer.BadParameter("nothing is selected; give a PATH, --prefix, --since, --until or --all")
        since_ms = self.since.first_ms if self.since else None
        until_ms = self.until.last_ms if self.until else None
        return Selection(paths or (), self.prefix, since_ms, until_ms)


@command(
    app,
    "list",
    FILTERS,
    common=LOCAL,
    examples=["garbagetruck trash list --root /srv/uploads", "garbagetruck trash list --root /srv/uploads --since 2h"],
)
def list_(invocation: Chosen, root: RootFolder, paths: Paths = None) -> None:
    """List what is in the trash, oldest first."""
    with _open_trash(root) as trash:
        found = _find_selected_entries(trash, invocation.build_selection(paths, everything=True))
        _print_entries(
            invocation.output, trash, [*found.entries, *dict.fromkeys(each for _, each in found.enclosed)], COLUMNS
        )
        for path, folder in found.enclosed:
            print_note(_describe_path_in_trashed_folder(trash, path, folder))


@command(
    app,
    "restore",
    CHANGES,
    common=LOCAL,
    examples=[
        "garbagetruck trash restore 2026/42.jpg --root /srv/uploads",
        "garbagetruck trash restore --root /srv/uploads --since 02:00 --until 02:30",
    ],
)
def restore(invocation: Chosen, root: RootFolder, paths: Paths = None) -> None:
    """Move things from the trash back to their paths.

    Nothing is overwritten. If the filters match several versions of a path, the newest comes back. The cluster does
    not track a restored thing until it is leased again.

    A file that rows held is deleted again after a new undo window, unless a row refers to it by then.
    """
    selection = invocation.build_selection(paths)
    dry_run = invocation.dry_run
    with _open_trash(root) as trash:
        found = _find_selected_entries(trash, selection)
        plan = plan_restore(trash, found, dry_run=dry_run)
        for entry, folder in plan.outdated:
            print_note(
                f"{entry.path}: the folder {folder.path} has a newer version, so this version stays in the trash"
            )
        done, failed = _apply_to_entries(trash, plan.entries, plan.restore, "restorable" if dry_run else "restored")
        versions = Counter(each.path for each in found.entries if each.path)
        for entry in done:
            if versions[entry.path] > 1:
                trashed_at = shapes.format_unix_ms_as_local_time(entry.trashed_ms)
                which = f"the newest of {versions[entry.path]} versions, trashed at {trashed_at}"
                print_note(f"{entry.path}: this is {which}; --until chooses an older one")
        if held := sum(each.is_undo for each in done):
            print_note(
                f"Rows held {counted(held, 'file')}. Such a file is deleted again after a new undo window,"
                " unless a row refers to it by then."
            )
        code = _print_result(
            invocation.output, trash, plan.newest, done, failed, "Would restore" if dry_run else "Restored"
        )
        if found.missing:
            print_note("Purged files cannot be restored. The log names those that were purged early to free space.")
            print_note(
                "Files that were deleted while the trash was full are lost, too; see `garbagetruck cleanup history`."
            )
        raise typer.Exit(code or (Exit.DONE if done else Exit.NOT_FOUND))


@command(
    app,
    "purge",
    CHANGES,
    CONFIRMATION,
    common=LOCAL,
    examples=[
        "garbagetruck trash purge users/42 --root /srv/uploads",
        "garbagetruck trash purge --root /srv/uploads --until 2d --dry-run",
    ],
)
def purge(invocation: Chosen, root: RootFolder, paths: Paths = None) -> None:
    """Permanently delete things from the trash, before they expire.

    Every selected version of a path is deleted. If --until names a whole day or week, anything that was trashed during
    that day or week is kept.
    """
    selection = invocation.build_selection(paths)
    dry_run = invocation.dry_run
    until = invocation.until
    # If --until names a whole day or week, use the start of that period, so that fewer entries are deleted.
    if until and until.last_ms > until.first_ms + 999:
        selection = replace(selection, until_ms=until.first_ms)
        print_note(
            "--until has no time of day, so what was trashed on that day (or in that week) is not purged."
            " To purge that too, give the last day with the time 23:59:59."
        )
    with _open_trash(root) as trash:
        # A purge must not appear to succeed when the path is wrong or the disk is not mounted.
        if not trash.exists and not trash.is_marked():
            remedy = pods.choose_remedy("mount its disk", in_pod="the container's `volumeMounts`")
            fail(f"{root} is not a root: no node or worker has marked it; check the path, and {remedy}")
        found = _find_selected_entries(trash, selection)
        if held := sum(each.is_undo for each in found.entries):
            print_note(
                f"Rows held {counted(held, 'file')}. Once it is purged, such a file can no longer come back with its row."
            )
        if found.entries and not dry_run:
            invocation.confirm(
                f"This deletes {_summarize_entries(found.entries)} from the trash of {trash.root.real} for good."
            )
        chosen = found.sorted_for_purge()
        done, failed = (chosen, []) if dry_run else _apply_to_entries(trash, chosen, trash.purge, "purged")
        raise typer.Exit(
            _print_result(invocation.output, trash, found, done, failed, "Would purge" if dry_run else "Purged")
        )


@contextmanager
def _open_trash(root: str) -> Iterator[RootTrash]:
    """Open the trash of the folder given by --root. Print a message and exit if that or the block fails."""
    if not root:
        raise typer.BadParameter("is empty; name a folder", param_hint="--root")
    if is_list_of_folders(root):
        fail(f"--root: {format_list_error(root, 'run the command once for each root')}")
    try:
        with open_root_trash(root) as trash:
            if not trash.exists:
                if above := find_ancestor_with_trash(trash.root.real):
                    fail(f"{root} is not a root, but is inside one; give --root {shell_quote(str(above))}", Exit.USAGE)
                print_note(f"{root} has no trash: nothing was moved there, or it is not a root.")
            yield trash
    except SelectionError as error:
        raise typer.BadParameter(str(error)) from error
    except TrashError as error:
        fail(error)


def _find_selected_entries(trash: RootTrash, selection: Selection) -> Selected:
    """Find the selected entries, and print a note about each entry whose original path is unknown."""
    found = select_entries(trash, selection)
    for entry in trash.entries() if found.missing else ():
        if entry.note is not None and entry.note.resource in found.missing and entry.note.resource != entry.path:
            print_note(
                f"{printable(entry.note.resource)} was taken as a path, but is the name of a resource."
                f" Its path in the root is {printable(entry.path)}"
            )
    for entry in found.pathless:
        print_note(
            f"The path of an entry is unknown, so choose it by a time or with --all: {trash.path_in_trash(entry)}"
        )
    return found


def _apply_to_entries(
    trash: RootTrash, entries: Sequence[Entry], act: Callable[[Entry], None], verb: str
) -> tuple[list[Entry], list[Fields]]:
    """Apply `act` to each entry. Return the entries that succeeded, and output rows for those that failed."""
    done = list[Entry]()
    failed = list[Fields]()
    progress = Progress()
    for entry in entries:
        try:
            act(entry)
            done.append(entry)
        except TrashError as error:
            failed.append({**_entry_to_json(trash, entry), "error": str(error)})
            print_note(f"Not {verb}: {entry.path or entry.key}: {error} (in the trash as {trash.path_in_trash(entry)})")
        progress.print_note(f"{len(done):,} of {len(entries):,} {verb}")
    return done, failed


def _print_result(
    output: Output, trash: RootTrash, found: Selected, done: Sequence[Entry], failed: Sequence[Fields], verb: str
) -> Exit:
    """Print the result of a restore or purge, and return the exit code."""
    enclosed = [
        {**_entry_to_json(trash, each), "error": _describe_path_in_trashed_folder(trash, path, each)}
        for path, each in found.enclosed
    ]
    if done or output.is_structured:
        _print_entries(output, trash, done, DONE_COLUMNS, failed=[*failed, *enclosed], missing=found.missing)
    for row in enclosed:
        print_note(f"{row['error']}; select the whole folder, or copy or delete the file there by hand")
    for path in found.missing:
        print_note(f"Not in the trash, or excluded by the other flags: {path}")
    failures = f"; {len(failed) + len(enclosed):,} failed" if failed or enclosed else ""
    print_note(f"{verb} {_summarize_entries(done)}{failures}.")
    if failures:
        return Exit.REFUSED
    return Exit.NOT_FOUND if found.missing else Exit.DONE


def _print_entries(
    output: Output, trash: RootTrash, entries: Sequence[Entry], columns: Sequence[Column], **fields: object
) -> None:
    printer = ListPrinter(output, "entries", columns, "path")
    for batch in batched(entries, ROWS_PER_PRINT):
        printer.add([_entry_to_json(trash, each) for each in batch])
    printer.finish("", **fields)


def _entry_to_json(trash: RootTrash, entry: Entry) -> Fields:
    known = entry.note
    return {
        "path": entry.path,
        "type": "folder" if entry.size is None else "file",
        "bytes": entry.size,
        "trashed_at": shapes.format_utc_or_none(entry.trashed_ms),
        "trash_until_at": known and shapes.format_utc_or_none(known.until_ms),
        "partly_purged": entry.is_purging,
        "namespace": known and known.namespace,
        "resource": known and known.resource,
        "location": printable(trash.path_in_trash(entry)),
    }


def _summarize_entries(entries: Sequence[Entry]) -> str:
    """Summarize entries, as in `2 files (300 bytes) and 1 folder`."""
    sizes = [each.size for each in entries if each.size is not None]
    files = [f"{counted(len(sizes), 'file')} ({counted(sum(sizes), 'byte')})"] if sizes else []
    folders = [counted(len(entries) - len(sizes), "folder")] if len(entries) > len(sizes) else []
    return " and ".join(files + folders) or "nothing"


def _describe_path_in_trashed_folder(trash: RootTrash, path: str, folder: Entry) -> str:
    """Explain that a path has no trash entry of its own, because it is inside a folder that was trashed as a whole."""
    return f"{path} lies within the trashed folder {folder.path}, at {printable(trash.get_path_inside_trashed_folder(folder, path))}"
