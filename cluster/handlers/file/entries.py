"""A root's trash as an operator uses it: list its entries, restore them, and purge them. It needs no cluster.

A restore replaces nothing, follows no link, and stays below the root. All of this blocks.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.base.nfs import refresh_path
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.privileged import is_root
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.fence import LOCK_NAME, FenceBusyError
from garbagetruck.cluster.handlers.file.paths import Root, locate
from garbagetruck.cluster.handlers.file.rehearsal import owner_of_new_files
from garbagetruck.cluster.handlers.file.sizes import Size, size_of
from garbagetruck.cluster.handlers.file.trash import (
    NAME,
    PURGING,
    RESTORED,
    TRASH,
    Note,
    Shard,
    Trash,
    move,
    opened_trash,
    thing_name,
    thing_path,
)
from garbagetruck.cluster.handlers.file.walk import (
    NO_ROOM,
    ForbiddenError,
    closing,
    device_of,
    look,
    open_directory,
    rename_no_replace,
    step,
)
from garbagetruck.cluster.handlers.interface import InvalidParametersError

LOCK_WAIT_S = 10.0


class TrashError(Exception):
    """The trash, or one of its entries, cannot be used as asked. `str()` says why."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A thing in the trash."""

    name: str
    """In its shard."""
    note: Note | None
    """None if it is lost or damaged."""
    trashed_ms: int
    size: int | None
    """In bytes; None for a folder."""
    is_spoiled: bool = False
    gain: Size = field(default_factory=Size)
    """What its purge frees, without its note and without what is in a folder."""

    @property
    def key(self) -> str:
        return self.name.partition(".")[0]

    @property
    def path(self) -> str:
        """Relative to the root; empty without a note."""
        return "" if self.note is None else self.note.path

    @property
    def is_purging(self) -> bool:
        """Whether it is a folder of which a part may be deleted."""
        return self.is_spoiled or self.name.endswith(PURGING)

    def age_order(self) -> tuple[int, int]:
        """Sorts the oldest first."""
        return self.trashed_ms, self.note.token if self.note else 0


class RootTrash:
    """The trash of one root, which may have none yet. Methods raise `TrashError`."""

    def __init__(self, root: Root, descriptor: int, trash: Trash | None) -> None:
        self.root = root
        self.exists = trash is not None
        self._descriptor = descriptor
        self._trash = trash

    def relative(self, path: str) -> str:
        """A path as notes spell it. It is relative to the root, or absolute."""
        try:
            return locate({"path": path}, [self.root]).path
        except InvalidParametersError as error:
            problem = error.problem.replace("the handler's roots", f"the root {self.root.configured}")
            raise TrashError(f"{path!r} {problem}; {error.remedy}") from error

    def is_marked(self) -> bool:
        """Whether a node or worker has ever used the folder as a root."""
        with _explained(f"{self.root.configured}: "), os.scandir(self.root.real) as entries:
            return any(each.name.startswith(RESERVED_PREFIX) for each in entries)

    def location(self, entry: Entry) -> str:
        """Where the thing is now."""
        return thing_path(self.root.real, entry.name)

    def location_within(self, folder: Entry, path: str) -> str:
        """Where a path below a trashed folder is now."""
        return f"{self.location(folder)}{path.removeprefix(folder.path)}"

    def entries(self) -> Iterator[Entry]:
        """All entries, in no order."""
        if self._trash is None:
            return
        with _explained(f"the trash of {self.root.real} cannot be read: "):
            for name in self._trash.shards():
                with contextlib.suppress(FileNotFoundError), self._trash.shard(name) as shard:
                    yield from entries_of(shard)

    def check_restorable(self, entry: Entry) -> None:
        """Raise what `restore` would raise for a damaged entry or an occupied path. Changes nothing."""
        known, parents, name = self._place(entry)
        with _explained(), self._folder(parents, known, None) as parent:
            if parent is not None and look(parent, name) is not None:
                raise FileExistsError

    def restore(self, entry: Entry) -> None:
        """Move a thing back to its path, and create the folders above it that are missing."""
        assert self._trash is not None, "an entry comes from a trash"
        known, parents, name = self._place(entry)
        with _explained(), self._trash.shard(entry.key) as shard, shard.locked():
            if shard.look(entry.name) is None:
                raise TrashError("it has just been purged or restored")
            if shard.is_spoiled(entry.key):
                raise TrashError("it is partly purged")
            with self._folder(parents, known, f"{RESERVED_PREFIX}new-{entry.key}".encode()) as parent:
                assert parent is not None, "missing folders were created"
                if look(parent, name) is not None:
                    raise FileExistsError
                # The mark comes first: a retry of the cleanup must never find the thing at its path without it.
                with contextlib.suppress(FileNotFoundError):
                    rename_no_replace(shard.descriptor, entry.key.encode(), f"{entry.key}.{RESTORED}".encode())
                move(shard.descriptor, entry.name.encode(), parent, name, by_link=True)

    def purge(self, entry: Entry) -> None:
        """Delete a thing for good."""
        assert self._trash is not None, "an entry comes from a trash"
        with _explained(), contextlib.suppress(FileNotFoundError), self._trash.shard(entry.key) as shard:
            was_purged = shard.purge(entry.name) or shard.purge(f"{entry.key}.{PURGING}")
            if not was_purged and shard.look(f"{entry.key}.{RESTORED}") is not None:
                raise TrashError("it has just been restored")

    def _place(self, entry: Entry) -> tuple[Note, list[bytes], bytes]:
        if entry.note is None:
            raise TrashError("its note is damaged, so its path is unknown")
        if entry.is_purging:
            raise TrashError("it is partly purged")
        *parents, name = (each.encode() for each in self.relative(entry.path).split("/"))
        if len(parents) != len(entry.note.parents):
            raise TrashError("its note is damaged")
        refresh_path(Path(self.root.real, entry.path))
        return entry.note, parents, name

    @contextlib.contextmanager
    def _folder(self, names: list[bytes], note: Note, unfinished: bytes | None) -> Iterator[int | None]:
        """Open a folder. A missing one is created under the name `unfinished`; without that name it gives None."""
        device = device_of(os.fstat(self._descriptor))
        with contextlib.ExitStack() as opened:
            folder = self._descriptor
            for name, access in zip(names, note.parents, strict=True):
                if look(folder, name) is None:
                    if unfinished is None:
                        yield None
                        return
                    _create_folder(folder, name, unfinished, *access)
                if (below := step(folder, name, device)) is None:
                    raise TrashError(f"{name.decode()!r} on the way is not a folder; move it away, and repeat this")
                folder = opened.enter_context(closing(below))
            yield folder


@contextlib.contextmanager
def root_trash(folder: str) -> Iterator[RootTrash]:
    """Open the trash of a root. Raises `TrashError`."""
    root = Root("", os.path.abspath(folder), os.path.realpath(folder))  # noqa: PTH100 - it must keep its links
    refresh_path(Path(root.real, TRASH))
    with contextlib.ExitStack() as opened:
        with _explained(f"{folder}: "):
            descriptor = opened.enter_context(closing(os.open(root.real, O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)))
            trash = None
            if (found := look(descriptor, TRASH.encode())) is not None:
                owner = _owner(root.real, descriptor, found)
                trash = opened.enter_context(opened_trash(descriptor, owner=owner, lock_wait_s=LOCK_WAIT_S))
        yield RootTrash(root, descriptor, trash)


def root_above(real: str) -> Path | None:
    """The nearest folder above this one that has a trash."""
    return next((each for each in Path(real).parents if os.path.lexists(each / TRASH)), None)


def _owner(root: str, folder: int, trash: os.stat_result) -> int:
    """The user whose trash is trusted. For root, that is the user who cleans here, as the root's locks show."""
    user = os.geteuid()
    if trash.st_uid == user or not stat.S_ISDIR(trash.st_mode):
        return user
    if user != 0:
        if owner_of_new_files(folder) == trash.st_uid:
            return trash.st_uid
        raise TrashError(f"the trash of {root} belongs to user {trash.st_uid}; run this as that user, or as root")
    with os.scandir(root) as entries:
        cleaners = {each.stat(follow_symlinks=False).st_uid for each in entries if LOCK_NAME.fullmatch(each.name)}
    return trash.st_uid if cleaners == {trash.st_uid} else next(iter(cleaners - {trash.st_uid}), user)


def entries_of(shard: Shard) -> Iterator[Entry]:
    for found in filter(None, map(NAME.fullmatch, shard.names())):
        if found["part"] in (None, RESTORED):
            continue
        name = found[0]
        note = shard.note(found["key"])
        if (status := shard.look(name)) is None:
            continue
        if note is not None and found["part"] != PURGING and name != thing_name(found["key"], note):
            note = None
        trashed_ms = status.st_ctime_ns // 1_000_000 if note is None else note.trashed_ms
        if stat.S_ISDIR(status.st_mode):
            yield Entry(name, note, trashed_ms, None, shard.is_spoiled(found["key"]), size_of(status))
        else:
            yield Entry(name, note, trashed_ms, status.st_size, gain=size_of(status))


def _create_folder(above: int, name: bytes, unfinished: bytes, mode: int, user: int, group: int) -> None:
    """The folder gets its name last, so that a crash leaves none with the wrong owner."""
    with contextlib.suppress(FileNotFoundError):
        os.rmdir(unfinished, dir_fd=above)
    os.mkdir(unfinished, stat.S_IRWXU, dir_fd=above)
    with closing(open_directory(above, unfinished, to_list=True)) as folder:
        if os.listdir(folder):  # noqa: PTH208 - by descriptor
            raise TrashError(f"the new folder {name.decode()!r} was replaced by another one; repeat this")
        for owners in ((-1, group), (user, -1)):
            with contextlib.suppress(PermissionError):  # only root may give a folder away
                os.fchown(folder, *owners)
        os.fchmod(folder, stat.S_IMODE(mode) | stat.S_IRWXU)
    try:
        rename_no_replace(above, unfinished, name)
    except FileExistsError:
        os.rmdir(unfinished, dir_fd=above)


@contextlib.contextmanager
def _explained(subject: str = "") -> Iterator[None]:
    try:
        yield
    except FileExistsError as error:
        raise TrashError("something else is at its path; move that away, and repeat this") from error
    except OSError as error:
        remedy = "; free some space, and repeat this" if error.errno in NO_ROOM else ""
        if error.errno == errno.EACCES and is_root():
            remedy = "; NFS may give root no rights, so run this as the nodes' user, as with `sudo -u garbagetruck`"
        raise TrashError(f"{subject}{error.strerror or error}{remedy}") from error
    except (ForbiddenError, FenceBusyError) as error:
        raise TrashError(f"{subject}{error}") from error
