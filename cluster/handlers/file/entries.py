"""Lists, restores and purges the entries of a root's trash, for the `trash` commands. No cluster is needed.

A restore never overwrites anything, follows no symbolic link, and stays below the root. All functions block.
"""

import contextlib
import errno
import os
import stat
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.base import pods
from garbagetruck.base.nfs import refresh_cached_path
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.privileged import is_root
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.fence import LOCK_NAME, FenceBusyError
from garbagetruck.cluster.handlers.file.paths import Root, locate
from garbagetruck.cluster.handlers.file.rehearsal import owner_of_new_files
from garbagetruck.cluster.handlers.file.sizes import Size, compute_freed_size
from garbagetruck.cluster.handlers.file.trash import (
    NAME,
    PURGING,
    RESTORED,
    TRASH,
    Note,
    Shard,
    Trash,
    move,
    open_trash,
    trash_entry_name,
    trash_entry_path,
)
from garbagetruck.cluster.handlers.file.walk import (
    NO_ROOM,
    ForbiddenError,
    closing,
    device_of,
    lstat_at,
    open_directory,
    open_subfolder,
    rename_no_replace,
)
from garbagetruck.cluster.handlers.interface import InvalidParametersError

LOCK_WAIT_S = 10.0

_ACL = "system.posix_acl_access"
_ACL_VERSION = struct.pack("<I", 2)
_ACL_ENTRY = struct.Struct("<HHI")
"""The kind of an entry, its rights, and the id of its user or group."""
_NO_ID = 0xFFFF_FFFF
_ACL_OWNER, _ACL_USER, _ACL_GROUP, _ACL_MASK, _ACL_OTHERS = 1, 2, 4, 16, 32

_RUN_IN_CLEANER = "run this through `kubectl exec` in a pod of the node or worker, which has the right `runAsUser`"


class TrashError(Exception):
    """Raised when an operation on the trash, or on one of its entries, fails. The message explains why."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A file or folder in the trash."""

    name: str
    """The entry's file name within its shard."""
    note: Note | None
    """The entry's metadata, such as its original path. None if the metadata is lost or damaged."""
    trashed_ms: int
    size: int | None
    """The file's size in bytes, or None for a folder."""
    is_partly_purged: bool = False
    """True for a folder whose purge began under its old name, because the disk was too full to rename it first."""
    gain: Size = field(default_factory=Size)
    """The space that purging this entry frees, not counting its metadata or a folder's contents."""

    @property
    def key(self) -> str:
        """The first part of the entry's name, which is normally the idempotency key of the cleanup that trashed it."""
        return self.name.partition(".")[0]

    @property
    def path(self) -> str:
        """The entry's original path relative to the root, or "" if its metadata is lost."""
        return "" if self.note is None else self.note.path

    @property
    def is_undo(self) -> bool:
        return self.note is not None and self.note.is_undo

    @property
    def is_purging(self) -> bool:
        """True if this is a folder whose purge has begun, so some of its contents may be gone."""
        return self.is_partly_purged or self.name.endswith(PURGING)

    def age_sort_key(self) -> tuple[int, int]:
        """Return a sort key that puts the oldest trash entry first."""
        token = self.note.token if self.note else 0
        return self.trashed_ms, token


class RootTrash:
    """The trash of one root. The trash folder need not exist yet. Methods raise `TrashError`."""

    def __init__(self, root: Root, descriptor: int, trash: Trash | None) -> None:
        self.root = root
        self.exists = trash is not None
        self._descriptor = descriptor
        self._trash = trash

    def to_relative_path(self, path: str) -> str:
        """Normalize an absolute or relative path to the root-relative form in which the trash records paths."""
        try:
            return locate({"path": path}, [self.root]).path
        except InvalidParametersError as error:
            problem = error.problem.replace("the handler's roots", f"the root {self.root.configured}")
            raise TrashError(f"{path!r} {problem}; {error.remedy}") from error

    def is_marked(self) -> bool:
        """Return True if the folder has been used as a root, as shown by an entry with a reserved name."""
        with _convert_to_trash_error(f"{self.root.configured}: "), os.scandir(self.root.real) as entries:
            return any(each.name.startswith(RESERVED_PREFIX) for each in entries)

    def path_in_trash(self, entry: Entry) -> str:
        """Return the absolute path at which an entry is stored inside the trash."""
        return trash_entry_path(self.root.real, entry.name)

    def get_path_inside_trashed_folder(self, folder: Entry, path: str) -> str:
        """Return the current absolute path of a file that is inside the trashed folder `folder`.

        `path` is the path that the file had before the folder was moved to the trash.
        """
        return f"{self.path_in_trash(folder)}{path.removeprefix(folder.path)}"

    def entries(self) -> Iterator[Entry]:
        """Yield all entries of the trash, in no particular order."""
        if self._trash is None:
            return
        with _convert_to_trash_error(f"the trash of {self.root.real} cannot be read: "):
            for name in self._trash.shards():
                with contextlib.suppress(FileNotFoundError), self._trash.shard(name) as shard:
                    yield from read_shard_entries(shard)

    def find_entry(self, name: str) -> Entry | None:
        if self._trash is None or not NAME.fullmatch(name):
            return None
        with _convert_to_trash_error(), contextlib.suppress(FileNotFoundError), self._trash.shard(name) as shard:
            return _read_entry(shard, name)
        return None

    def check_restorable(self, entry: Entry) -> None:
        """Raise `TrashError`, as `restore` would, if the entry is damaged or its path is taken. Changes nothing."""
        note, parents, name = self._resolve_destination(entry)
        with _convert_to_trash_error(), self._open_parent_folder(parents, note, None) as parent:
            if parent is not None and lstat_at(parent, name) is not None:
                raise FileExistsError

    def restore(self, entry: Entry) -> None:
        """Move an entry back to its original path, and create any missing parent folders."""
        if not self.restore_if(entry, lambda: True):
            raise TrashError("another process has just purged or restored this entry")

    def restore_if(self, entry: Entry, may_proceed: Callable[[], bool]) -> bool:
        """Restore an entry. Return False if it has left the trash, or if `may_proceed` says no under its lock."""
        assert self._trash is not None, "the trash must be open if it has an entry"
        note, parents, name = self._resolve_destination(entry)
        with _convert_to_trash_error(), self._trash.shard(entry.key) as shard, shard.locked():
            if shard.lstat(entry.name) is None or not may_proceed():
                return False
            if shard.is_partly_purged(entry.key):
                raise TrashError("it is partly purged")
            with self._open_parent_folder(parents, note, f"{RESERVED_PREFIX}new-{entry.key}".encode()) as parent:
                assert parent is not None, "the missing parent folders must have been created"
                if lstat_at(parent, name) is not None:
                    raise FileExistsError
                # Mark the entry as restored before moving it, so that a retried cleanup never deletes it again.
                with contextlib.suppress(FileNotFoundError):
                    rename_no_replace(shard.descriptor, entry.key.encode(), f"{entry.key}.{RESTORED}".encode())
                move(shard.descriptor, entry.name.encode(), parent, name, by_link=True)
        return True

    def purge(self, entry: Entry) -> None:
        """Delete an entry permanently."""
        assert self._trash is not None, "the trash must be open if it has an entry"
        with _convert_to_trash_error(), contextlib.suppress(FileNotFoundError), self._trash.shard(entry.key) as shard:
            was_purged = shard.purge(entry.name) or shard.purge(f"{entry.key}.{PURGING}")
            if not was_purged and shard.lstat(f"{entry.key}.{RESTORED}") is not None:
                raise TrashError("another process has just restored this entry")

    def _resolve_destination(self, entry: Entry) -> tuple[Note, list[bytes], bytes]:
        """Check that a trash entry can be restored, and return where it belongs.

        The result is the entry's metadata, the names of its original parent folders, and its original name.
        """
        if entry.note is None:
            raise TrashError("this entry's metadata is damaged, so its original path is unknown")
        if entry.is_purging:
            raise TrashError("it is partly purged")
        *parents, name = (each.encode() for each in self.to_relative_path(entry.path).split("/"))
        if len(parents) != len(entry.note.parents):
            raise TrashError("this entry's metadata is damaged")
        refresh_cached_path(Path(self.root.real, entry.path))
        return entry.note, parents, name

    @contextlib.contextmanager
    def _open_parent_folder(self, names: list[bytes], note: Note, temporary_name: bytes | None) -> Iterator[int | None]:
        """Open the folder that `names` lead to from the root, and yield its descriptor.

        Each missing folder is first created under the name `temporary_name`. If that is None, nothing is created, and a
        missing folder yields None.
        """
        device = device_of(os.fstat(self._descriptor))
        with contextlib.ExitStack() as opened:
            folder = self._descriptor
            for name, access in zip(names, note.parents, strict=True):
                if lstat_at(folder, name) is None:
                    if temporary_name is None:
                        yield None
                        return
                    _create_folder(folder, name, temporary_name, *access)
                if (below := open_subfolder(folder, name, device)) is None:
                    raise TrashError(f"its parent {name.decode()!r} is not a folder; move that away, and try again")
                folder = opened.enter_context(closing(below))
            yield folder


@contextlib.contextmanager
def open_root_trash(folder: str) -> Iterator[RootTrash]:
    """Open the trash of the root at the path `folder`. Raises `TrashError`."""
    root = Root("", os.path.abspath(folder), os.path.realpath(folder))  # noqa: PTH100 - links must stay unresolved
    refresh_cached_path(Path(root.real, TRASH))
    with contextlib.ExitStack() as opened:
        with _convert_to_trash_error(f"{folder}: "):
            descriptor = opened.enter_context(closing(os.open(root.real, O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)))
            trash = None
            if (found := lstat_at(descriptor, TRASH.encode())) is not None:
                owner = _find_trusted_owner(root.real, descriptor, found)
                trash = opened.enter_context(open_trash(descriptor, owner=owner, lock_wait_s=LOCK_WAIT_S))
        yield RootTrash(root, descriptor, trash)


def find_ancestor_with_trash(real: str) -> Path | None:
    """Return the nearest ancestor of the path `real` that contains a trash, or None."""
    return next((each for each in Path(real).parents if os.path.lexists(each / TRASH)), None)


def _find_trusted_owner(root: str, folder: int, trash: os.stat_result) -> int:
    """Return the user id that must own the trash folder. A trash with any other owner is not trusted.

    If this process runs as the superuser, the result is the owner of the root's lock files, which is the user who runs
    the cleanups in this root.
    """
    user = os.geteuid()
    if trash.st_uid == user or not stat.S_ISDIR(trash.st_mode):
        return user
    if user != 0:
        if owner_of_new_files(folder) == trash.st_uid:
            return trash.st_uid
        remedy = pods.choose_remedy("run this as that user, or as root", in_pod=_RUN_IN_CLEANER)
        raise TrashError(f"the trash of {root} belongs to user {trash.st_uid}; {remedy}")
    with os.scandir(root) as entries:
        cleaners = {each.stat(follow_symlinks=False).st_uid for each in entries if LOCK_NAME.fullmatch(each.name)}
    if cleaners == {trash.st_uid}:
        return trash.st_uid
    other_cleaners = cleaners - {trash.st_uid}
    return next(iter(other_cleaners), user)


def read_shard_entries(shard: Shard) -> Iterator[Entry]:
    """Yield an `Entry` for each trashed file and folder in a shard."""
    for name in shard.list_names():
        if entry := _read_entry(shard, name):
            yield entry


def _read_entry(shard: Shard, name: str) -> Entry | None:
    """Return the entry with this name, or None if the name is missing, or is not that of a trashed file or folder."""
    found = NAME.fullmatch(name)
    if found is None or found["part"] in (None, RESTORED):
        return None
    note = shard.read_note(found["key"])
    if (status := shard.lstat(name)) is None:
        return None
    if note is not None and found["part"] != PURGING and name != trash_entry_name(found["key"], note):
        note = None  # The stored metadata does not match this entry's name, so it cannot be trusted.
    trashed_ms = status.st_ctime_ns // 1_000_000 if note is None else note.trashed_ms
    if stat.S_ISDIR(status.st_mode):
        return Entry(name, note, trashed_ms, None, shard.is_partly_purged(found["key"]), compute_freed_size(status))
    return Entry(name, note, trashed_ms, status.st_size, gain=compute_freed_size(status))


def _create_folder(above: int, name: bytes, temporary_name: bytes, mode: int, user: int, group: int) -> None:
    """Create a folder with the given mode plus `u+rwx` and, as far as permitted, the given owner and group.

    The folder is set up under `temporary_name` and renamed last, so that a crash never leaves it with the wrong owner.
    """
    with contextlib.suppress(FileNotFoundError):
        os.rmdir(temporary_name, dir_fd=above)
    os.mkdir(temporary_name, stat.S_IRWXU, dir_fd=above)
    with closing(open_directory(above, temporary_name, to_list=True)) as folder:
        if os.listdir(folder):  # noqa: PTH208 - by descriptor
            raise TrashError(f"the new folder {name.decode()!r} was replaced by another one; try again")
        for owners in ((-1, group), (user, -1)):
            with contextlib.suppress(PermissionError):  # Only the superuser may change a folder's owner.
                os.fchown(folder, *owners)
        os.fchmod(folder, stat.S_IMODE(mode) | stat.S_IRWXU)
        if os.fstat(folder).st_uid != user:
            with contextlib.suppress(OSError):  # Some file systems have no ACLs.
                _admit_former_owner(folder, user, mode)
    try:
        rename_no_replace(above, temporary_name, name)
    except FileExistsError:
        os.rmdir(temporary_name, dir_fd=above)


def _admit_former_owner(folder: int, user: int, mode: int) -> None:
    """Give a user the rights of the folder's group by an ACL, since that user need not be a member of the group."""
    group = mode >> 3 & 0o7
    by_mode = {_ACL_OWNER: 0o7, _ACL_GROUP: group, _ACL_MASK: group, _ACL_OTHERS: mode & 0o7}
    rights = {(kind, _NO_ID): granted for kind, granted in by_mode.items()}
    if _ACL in os.listxattr(folder):  # It is inherited from the folder above.
        inherited = _ACL_ENTRY.iter_unpack(os.getxattr(folder, _ACL).removeprefix(_ACL_VERSION))
        rights |= {(kind, who): granted for kind, granted, who in inherited}
    rights[_ACL_USER, user] = 0o7
    entries = (_ACL_ENTRY.pack(kind, granted, who) for (kind, who), granted in sorted(rights.items()))
    os.setxattr(folder, _ACL, _ACL_VERSION + b"".join(entries))


@contextlib.contextmanager
def _convert_to_trash_error(subject: str = "") -> Iterator[None]:
    """Convert file system and lock errors in this block to a `TrashError` with advice. `subject` prefixes its text."""
    try:
        yield
    except FileExistsError as error:
        raise TrashError("something else is at its path; move that away, and repeat this") from error
    except OSError as error:
        remedy = "; free some space, and try again" if error.errno in NO_ROOM else ""
        if error.errno == errno.EACCES and is_root():
            as_nodes = "run this as the nodes' user, as with `sudo -u garbagetruck`"
            remedy = f"; NFS may deny root access, so {pods.choose_remedy(as_nodes, in_pod=_RUN_IN_CLEANER)}"
        raise TrashError(f"{subject}{error.strerror or error}{remedy}") from error
    except (ForbiddenError, FenceBusyError) as error:
        raise TrashError(f"{subject}{error}") from error
