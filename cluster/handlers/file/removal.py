"""One attempt at removing one thing: what is done, in which order, under which lock.

It removes exactly the thing that the claim's identity names, or nothing (I1, I5).

Under the root's lock (fence.py), and with every name taken relative to the folder's descriptor (walk.py):

1. The token is admitted; a higher one of the same target refuses the attempt. It is admitted even where nothing is
   left to remove: whoever creates the thing anew after this claim is safe from earlier ones.
2. A tombstone that an earlier attempt at this generation left behind is finished, if its fingerprint is the one that
   was noted before it was made. If it is not, something else was caught in the window of step 4: it is put back.
3. The thing at the name is compared with the identity that the claim committed, and with the token that a writer may
   have stamped on it (`STAMP`).
4. It is renamed to the tombstone, which must not exist, and compared again; what is not the same is put back. So
   whoever replaces the file between comparison and rename, without any lease, does not lose the new one either.
   On NFS a rename can arrive minutes late, so the thing is also put back if its folder has moved meanwhile.
5. The tombstone is removed. A directory is emptied outside the lock, and removed under it. Emptying stops
   after `TURN_S_MAX` with *goes on*, and the next turn or attempt continues at step 2.
6. Where the operator asks for it, the folders that are empty now are removed, up to the root. Within a kept
   folder none is: the keep covers them, and no cleanup has named them.

With a trash (trash.py), step 4 moves the thing there, and step 5 is left to the purge. Step 2 always looks there, too,
whatever the option says now: what an earlier attempt moved is still in the trash, and what was restored is kept.
A restored cluster repeats cleanups under the same key, so an entry that is not about the present thing is set aside.

Deleting needs no room. With a floor of free space, a thing for which the trash has no room takes steps 4 and 5. If the
tombstone's name has no room, the thing is removed under its own name, and only under the lock. Only a writer without a
lease can then lose a file, by replacing it between two system calls.

The tombstone's name is made of the idempotency key: the same for all attempts at one generation, and for nothing else.
The blocks of a removed file are freed after the lock is given back, so that a huge one holds nobody up.
An attempt that has removed a file leaves the lock to the next one of its batch (batch.py). Any other releases it.

`may_proceed` is asked before the rename and before each removal. All of this blocks, and runs wherever blocking calls
may run. Must not know: the event loop, what a claim is.
"""

import contextlib
import errno
import hashlib
import os
import shlex
import stat
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from garbagetruck.base.nfs import is_nfs, refresh_name
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.xattrs import getxattr, listxattr
from garbagetruck.cluster.handlers import RESERVED_PREFIX, STOPPED, AttemptError, changed
from garbagetruck.cluster.handlers.file.batch import Batch
from garbagetruck.cluster.handlers.file.fence import (
    Fence,
    FenceBusyError,
    FenceTable,
    FenceUnusableError,
    OvertakenError,
)
from garbagetruck.cluster.handlers.file.links import OwnChanges
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.permissions import with_advice
from garbagetruck.cluster.handlers.file.purging import BYPASSED, Purger, wall_ms
from garbagetruck.cluster.handlers.file.roots import mount_of, mount_within
from garbagetruck.cluster.handlers.file.sizes import bytes_of, bytes_within
from garbagetruck.cluster.handlers.file.trash import (
    PURGING,
    RESTORED,
    Note,
    Shard,
    UntrustedTrashError,
    has_note,
    move,
    opened_trash,
    thing_name,
    thing_path,
)
from garbagetruck.cluster.handlers.file.walk import (
    FINGERPRINT_BYTES,
    NO_ROOM,
    Folders,
    ForbiddenError,
    StoppedError,
    check_removable,
    empty_tree,
    fingerprint,
    has_moved,
    identity,
    is_of_file,
    is_same_after_rename,
    look,
    mount_refusal,
    path_of,
    rename_no_replace,
    subvolume_within,
)
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult, Keep, SizedIdentity

STAMP = "user.garbagetruck.fencing_token"
"""Extended attribute in which a writer may stamp its lease's token, in decimal digits."""

TURN_S_MAX = 0.5
"""How long a directory is emptied before other removals get the thread; at most a quarter of the attempt's time."""
IN_PLACE_MAX = 100
"""So many things of a directory are removed under one hold of the lock, while it cannot be renamed."""
NOT_TRASHED = "the trash had no room"
REPLACED = "it was replaced while it was being removed"
_OF_TARGET = frozenset(
    {
        errno.EACCES,
        errno.EPERM,
        errno.EBUSY,
        errno.ETXTBSY,
        errno.ENOTEMPTY,
        errno.EEXIST,
        errno.ENOENT,
        errno.ENAMETOOLONG,
        errno.EXDEV,
    }
)
_REFUSALS = frozenset({errno.EACCES, errno.EPERM, errno.EBUSY, errno.EROFS, errno.EXDEV})
"""After any other error, a rename on a network file system may have happened."""
_NOT_RENAMED = (
    "; the file system cannot rename it: give it the project quota of its folder and of the trash, or make its project "
    "a root of its own; for a folder in a lower layer of overlayfs, mount with redirect_dir=on; or remove it yourself"
)
_FREE_SOME = "; the root's lock needs room there, so free 2 MiB on its disk or under its quota"
_REMEDIES = {errno.EXDEV: _NOT_RENAMED} | dict.fromkeys(NO_ROOM, _FREE_SOME)
_NO_STAMP = frozenset({errno.ENODATA, errno.EOPNOTSUPP})
_TOKEN_COUNTER_BITS = 40
"""The bits of a token above these count the cluster's restores (I5)."""


def observe(place: Place, folders: Folders, device: int, *, directories: bool) -> str:
    """The identity of the thing at a place, `ABSENT` when there is none. `device` is its root's.

    Raises `ForbiddenError`, `RootChangedError`, `OSError`.
    """
    parent = folders.opened(place.parents)
    if parent is None or (status := look(parent, place.name)) is None:
        if folders.fresh:
            return ABSENT
        folders.forget()
        return observe(place, folders, device, directories=directories)
    check_removable(status, parent, place.name, device, directories=directories)
    if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:  # of several names, only the last one has the size
        return SizedIdentity(identity(status), status.st_size)
    return identity(status)


def is_of_target(error: OSError, place: Place) -> bool:
    """Whether an error concerns this one thing, and not its whole root or disk. Blocks."""
    if error.errno not in _OF_TARGET or isinstance(error, FenceUnusableError | UntrustedTrashError):
        return False
    return os.access(place.root.real, os.W_OK | os.X_OK)


class Removal:
    """One attempt. `remove` may be called again after it raised `FenceBusyError` or answered *goes on*."""

    def __init__(
        self,
        place: Place,
        device: int,
        fence: Fence,
        call: CleanupCall,
        purger: Purger,
        *,
        directories: bool,
        remove_empty_folders: bool,
        own_changes: OwnChanges | None = None,
    ) -> None:
        """`device` is that of the place's root."""
        self._remove_empty_folders = remove_empty_folders and not call.within_kept
        self.place = place
        self._device = device
        self._is_nfs = is_nfs(device)
        self._fence = fence
        self.call = call
        self._directories = directories
        self._tombstone = f"{RESERVED_PREFIX}{call.idempotency_key}".encode()
        self._path = f"{place.root.real}/{place.path}"
        self._own_changes = own_changes or OwnChanges()
        self._purger = purger
        self._owner = purger.owner
        self._trash_ms = 0 if call.erase else purger.period_ms
        self._until_ms = 0
        """Until when the thing is in the trash, if it is there."""
        self._deleted_bytes = 0
        self._trashed_bytes: int | None = None
        """Only a success reports them: after a failure, the next attempt finds the thing in the trash."""
        self._trashed_folder = ""
        self._to_erase = ""
        """Its name in the trash, if it must not stay there."""
        self._bypasses_trash = False
        self._identity = call.identity
        """The thing's, after this attempt's own changes."""
        self._is_file = False
        self._removed = False
        self._renamed = False
        self._has_tombstone = False
        self._untouched = True
        """Whether this attempt has renamed nothing, and has found no tombstone."""
        self._progressed = False
        """Whether this attempt has removed a part of a directory."""
        self._turn_ends_s: float | None = None
        """The attempt's remaining time at which this turn ends. Set by its first removal: each turn makes progress."""

    @property
    def untouched(self) -> bool:
        return self._untouched

    def is_short(self) -> bool:
        """Whether the next turn is expected to take a few calls, and not to empty a directory."""
        call = self.call
        expects_no_directory = is_of_file(call.identity) or (call.identity == ABSENT and call.attempt == 1)
        return not self._directories or (expects_no_directory and not self._progressed)

    def remove(self, batch: Batch) -> CleanupResult:
        """Take one turn. Raises `FenceBusyError`, `RootChangedError` and `Keep`; everything else is in the result."""
        self._turn_ends_s = None
        try:
            self._take_turn(batch)
        except AttemptError as error:
            return self._with_bytes(error.result(untouched=self._untouched))
        except StoppedError:
            return self.interrupted(STOPPED)
        except ForbiddenError as error:
            return self._failed(str(error), retryable=False, of_target=True)
        except PermissionError as error:
            return self._denied(error)
        except OSError as error:
            problem = f"{self.place.target}: {error.strerror or error}{_REMEDIES.get(error.errno or 0, '')}"
            return self._failed(problem, of_target=is_of_target(error, self.place))
        return self._succeeded() if self._removed else self._with_bytes(CleanupResult.already_gone())

    def _denied(self, error: PermissionError) -> CleanupResult:
        path = Path(self.place.path)
        if self._has_tombstone:
            path = path.with_name(self._tombstone.decode())
        problem = self._with_remains(f"{self.place.target}: {error.strerror or error}")
        problem = with_advice(problem, self.place.root.real, str(path))
        of_target = is_of_target(error, self.place)
        return self._with_bytes(CleanupResult.failed(problem, of_target=of_target, untouched=self._untouched))

    def _succeeded(self) -> CleanupResult:
        if self._until_ms:
            return CleanupResult.trashed(self._until_ms / 1_000, removed_bytes=self._trashed_bytes)
        if self._bypasses_trash:
            self._purger.lost.append((BYPASSED, self.place.path))
        return CleanupResult.done(removed_bytes=self._deleted_bytes, because=NOT_TRASHED * self._bypasses_trash)

    def _with_bytes(self, result: CleanupResult) -> CleanupResult:
        return result if self._untouched else replace(result, removed_bytes=self._deleted_bytes)

    def interrupted(self, reason: str) -> CleanupResult:
        """The result of an attempt that cannot continue now: a failure only if it has removed nothing."""
        if self._removed and self._renamed and not self._has_tombstone:
            return self._succeeded()
        if self._progressed:
            return self._with_bytes(CleanupResult.goes_on(self._with_remains("a part of the directory is removed")))
        return self._failed(reason)

    def _failed(self, problem: str, *, retryable: bool = True, of_target: bool = False) -> CleanupResult:
        problem = self._with_remains(problem)
        result = CleanupResult.failed(problem, retryable=retryable, of_target=of_target, untouched=self._untouched)
        return self._with_bytes(result)

    def _with_remains(self, text: str) -> str:
        """Add the path of the remains. It comes first, since long errors are cut."""
        if not self._has_tombstone:
            return text
        tombstone = Path(self._path).with_name(self._tombstone.decode())
        return f"what is left is at {tombstone}; {text}"

    def _take_turn(self, batch: Batch) -> None:
        try:
            if self.call.identity == ABSENT:
                batch.forget()  # only a fresh folder can tell that nothing is there
            self._remove(batch)
            if not self._removed and not batch.folders.fresh:
                batch.forget()
                self._remove(batch)
        finally:
            if self._remove_empty_folders or not (self._removed and self._is_file):
                # NFS, whose devices have the major number 0, keeps an open file in its folder as `.nfs…`.
                batch.release(free_now=self._remove_empty_folders and os.major(self._device) == 0)
        # An earlier attempt may have been interrupted between the thing and its folders.
        if self._remove_empty_folders and (self._removed or self.call.attempt > 1):
            self._remove_parents(batch.folders)
        if self._trashed_folder:
            self._start_turn()
            self._trashed_bytes = bytes_within(self._trashed_folder, self._has_turn)

    def _remove(self, batch: Batch) -> None:
        parent = batch.opened(self.place.parents)
        if parent is None:
            table = batch.lock(self._fence)
            table.admit(self.place.target, self.call.fencing_token)
            self._is_in_trash(batch, None, table)
        else:
            # If a file was observed, a directory in its place fails the comparison.
            if self._directories and not is_of_file(self.call.identity):
                batch.release()
                self._check_mounts(parent)
            while (inode := self._step(batch, parent)) is not None:
                batch.release()
                root = self.place.root.real
                empty_tree(parent, self._tombstone, inode, self._device, self._has_turn, self._note_progress, root)
        if self._to_erase:
            batch.release()
            self._erase(batch.folders.root())
            if self.call.erase and self.call.identity != ABSENT:  # the path has been written again
                self._remove(batch)

    def _has_turn(self) -> bool:
        return self.call.may_proceed() and (self._turn_ends_s is None or self.call.remaining_s() > self._turn_ends_s)

    def _start_turn(self) -> None:
        remaining_s = self.call.remaining_s()
        self._turn_ends_s = remaining_s - min(TURN_S_MAX, remaining_s / 4)

    def _note_progress(self, removed: os.stat_result) -> None:
        self._deleted_bytes += bytes_of(removed)
        if self._turn_ends_s is None:
            self._start_turn()
            self._progressed = True

    def _check_mounts(self, parent: int) -> None:
        """Refuse a directory that holds a mount point or a subvolume before anything of it is gone.

        The search for subvolumes gets half of the attempt's time, so that a directory of any size is removed.
        """
        status = look(parent, self.place.name)
        if status is None or not stat.S_ISDIR(status.st_mode):
            return
        point = mount_within(self._path)
        until_s = self.call.remaining_s() / 2
        if not point and os.major(self._device) == 0 and mount_of(self._path, self._device)[1] == "btrfs":
            point = subvolume_within(self._path, self._device, lambda: self.call.remaining_s() > until_s)
        if point:
            raise ForbiddenError(mount_refusal(os.fsencode(point)))

    def _remove_parents(self, folders: Folders) -> None:
        """Remove the empty folders above the target. Stop without an error at the first that cannot be removed.

        No resource owns one of them during this claim, since targets do not overlap. The lock and the token keep an
        overtaken attempt from removing a folder that was leased since.
        """
        parents = self.place.parents
        with contextlib.suppress(OSError, ForbiddenError, OvertakenError), self._fence as table:
            table.admit(self.place.target, self.call.fencing_token)
            table.store()
            for depth in reversed(range(len(parents))):
                above = folders.opened(parents[:depth])
                if above is not None and self.call.may_proceed():
                    with contextlib.suppress(FileNotFoundError):
                        os.rmdir(parents[depth], dir_fd=above)

    def _step(self, batch: Batch, parent: int) -> int | None:
        """Do the steps that need the lock. Return the inode of the directory to empty next, or None when finished.

        A folder that is not `fresh` may have moved. A file in it is then left alone: it may be in use at its new path.
        """
        table = batch.lock(self._fence)
        noted = table.admit(self.place.target, self.call.fencing_token)
        if (left := look(parent, self._tombstone)) is not None:
            self._untouched = False
            table.store()
            if (inode := self._finish(parent, left, table, noted)) is not None:
                return inode
        if self._renamed or self._is_in_trash(batch, parent, table):
            return None
        if self._is_nfs:
            refresh_name(self.place.name, parent)
        try:
            descriptor = os.open(self.place.name, O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
        except FileNotFoundError:
            return None
        batch.close_later(descriptor)
        if not batch.folders.fresh and (path_of(descriptor) != self._path or self._has_moved(parent)):
            return None
        status = os.fstat(descriptor)
        inode = self._take(batch, parent, descriptor, status, table, noted)
        if self._is_file and status.st_nlink > 1:
            with contextlib.suppress(OSError):
                self._own_changes.record(status, os.fstat(descriptor))
        return inode

    def _has_moved(self, parent: int) -> bool:
        return self._is_nfs and has_moved(parent, Path(self._path).parent)

    def _take(
        self, batch: Batch, parent: int, descriptor: int, status: os.stat_result, table: FenceTable, noted: bytes | None
    ) -> int | None:
        """Compare, rename, compare, and remove what the descriptor was opened on."""
        call = self.call
        name = self.place.name
        check_removable(status, parent, name, self._device, directories=self._directories)
        if identity(status) != self._identity and not self._own_changes.explain(call.identity, status):
            raise changed(call.identity, identity(status))
        _check_stamp(descriptor, call.fencing_token)
        if not call.may_proceed():
            raise StoppedError
        self._is_file = not stat.S_ISDIR(status.st_mode)
        is_partial = not self._is_file and noted in (self._partial_mark(), self._partial_mark(status))
        if is_partial:  # the trash must not take it for whole
            self._untouched = False
        elif self._trash_ms:
            table.store()
            if self._move_to_trash(batch, parent, status):
                return None
        self._bypasses_trash = self._trash_ms > 0 and self._purger.floor is not None
        table.note(self.place.target, self._partial_mark(status) if is_partial else fingerprint(status))
        try:
            rename_no_replace(parent, name, self._tombstone)
        except OSError as error:
            if error.errno in NO_ROOM:
                self._remove_in_place(parent, descriptor, status, table)
                return None
            self._untouched &= error.errno in _REFUSALS
            raise
        self._renamed = True
        self._untouched = False
        moved = look(parent, self._tombstone)
        if moved is None:
            self._removed = True  # it was there, and this attempt took its name
            self._deleted_bytes += bytes_of(status)
            return None
        if not is_same_after_rename(status, moved) or self._has_moved(parent):
            self._put_back(parent, REPLACED)
        if self._is_nfs and self._is_file and status.st_nlink == 1:
            batch.close_last()  # an open file would stay as `.nfs…`, and for ever if this machine died
        return self._dispose(parent, moved)

    def _remove_in_place(self, parent: int, descriptor: int, status: os.stat_result, table: FenceTable) -> None:
        """Remove the thing under its own name. After `IN_PLACE_MAX` things, the next turn tries the rename again."""
        name = self.place.name
        left = IN_PLACE_MAX

        def note_progress(removed: os.stat_result) -> None:
            nonlocal left
            left -= 1
            self._note_progress(removed)

        found = look(parent, name)
        if found is None or not is_same_after_rename(status, found) or self._has_moved(parent):
            raise AttemptError(REPLACED, of_target=True)
        if not self.call.may_proceed():
            raise StoppedError
        self._untouched = False
        if self._is_file:
            os.unlink(name, dir_fd=parent)
            self._deleted_bytes += bytes_of(status)
        else:
            table.note(self.place.target, self._partial_mark())
            try:
                goes_on, root = lambda: left > 0 and self._has_turn(), self.place.root.real
                empty_tree(parent, name, status.st_ino, self._device, goes_on, note_progress, root)
            finally:
                self._identity = identity(os.fstat(descriptor))
            if not self.call.may_proceed():
                raise StoppedError
            os.rmdir(name, dir_fd=parent)
            table.note(self.place.target, fingerprint(status))  # a restored cluster may repeat this for a new folder
        self._removed = self._renamed = True

    def _partial_mark(self, status: os.stat_result | None = None) -> bytes:
        """Is noted in place of the fingerprint once this cleanup may have deleted a part of a directory.

        Only the mark for a rename has a `status`. The other also fits a copy, whose inodes differ: the root may move.
        """
        noted = self._tombstone + (b"" if status is None else fingerprint(status))
        return hashlib.blake2b(noted, digest_size=FINGERPRINT_BYTES).digest()

    def _finish(self, parent: int, left: os.stat_result, table: FenceTable, noted: bytes | None) -> int | None:
        """Finish what an earlier attempt has renamed."""
        if noted not in (fingerprint(left), fingerprint(left, left.st_dev), self._partial_mark(left)):
            if stat.S_ISDIR(left.st_mode) and look(parent, self.place.name) is None:
                table.note(self.place.target, self._partial_mark())  # it may be a copy of the remains
            self._put_back(parent, "an interrupted attempt had renamed something else")
        self._bypasses_trash = self._trash_ms > 0 and self._purger.floor is not None
        return self._dispose(parent, left)

    def _dispose(self, parent: int, status: os.stat_result) -> int | None:
        self._has_tombstone = True
        if not self.call.may_proceed():
            raise StoppedError
        if not stat.S_ISDIR(status.st_mode):
            os.unlink(self._tombstone, dir_fd=parent)
            self._deleted_bytes += bytes_of(status)
            self._removed = True
            self._has_tombstone = False
            return None
        try:
            os.rmdir(self._tombstone, dir_fd=parent)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            return status.st_ino
        self._removed = True
        self._has_tombstone = False
        return None

    def _put_back(self, parent: int, reason: str) -> None:
        """Undo the rename of something that must not be removed. Always raises."""
        try:
            rename_no_replace(parent, self._tombstone, self.place.name)
        except FileExistsError:
            message = f"{reason}; its name is taken again, so it was left as {self._tombstone.decode()} beside it"
            raise AttemptError(message, retryable=False, of_target=True) from None
        raise AttemptError(f"{reason}; it was put back", of_target=True)

    # -- the trash --------------------------------------------------------------------------------------------

    def _move_to_trash(self, batch: Batch, parent: int, status: os.stat_result) -> bool:
        """Move the thing, and compare again. False if the trash has no room, and a floor lets it give way.

        The refusal counts as being below the floor: the disk's figures show no quota, and may be better a moment later.
        """
        key = self.call.idempotency_key
        note = None
        try:
            trash = batch.trash(self._owner)
            with trash.shard(key, create=True) as shard, shard.locked():
                if not self.call.may_proceed():
                    raise StoppedError
                note = self._note(parent, status, self._purger.clock.now_ms(trash))
                moved = shard.put(key, note, parent, self.place.name)
                self._renamed = True
                self._untouched = False
                if moved is not None and (not is_same_after_rename(status, moved) or self._has_moved(parent)):
                    self._take_back(shard, note, parent, REPLACED)
        except OSError as error:
            self._untouched &= note is None or error.errno in _REFUSALS | NO_ROOM
            if self._renamed or isinstance(error, UntrustedTrashError):
                raise
            if error.errno == errno.ENOENT and note is None:
                raise FenceBusyError("an empty folder of the trash has just been removed") from error
            if error.errno not in NO_ROOM:
                raise OSError(error.errno, f"it cannot be moved to the trash: {error.strerror}") from error
            if self._purger.floor is None:
                raise AttemptError(f"it cannot be moved to the trash: {error.strerror}; {self._advice()}") from error
            return False
        self._note_trashed(note, status)
        return True

    def _advice(self) -> str:
        """For a trash without room and without a floor."""
        purge = f"garbagetruck trash purge --root {shlex.quote(self.place.root.real)} --until 1d"
        free = f"run `{purge}` (or a shorter time)" if self._purger.space.trash_entries else "free some space"
        floor = 'set `free_space_min = "5%"` (for a worker, `--free-space-min 5%`)'
        return f"{floor}, so that things are deleted for good while there is no room; or {free}"

    def _note_trashed(self, note: Note, status: os.stat_result) -> None:
        self._removed, self._until_ms = True, note.until_ms
        if stat.S_ISDIR(status.st_mode):  # it is measured after the lock is released
            self._trashed_folder = thing_path(self.place.root.real, thing_name(self.call.idempotency_key, note))
        else:
            self._trashed_bytes = bytes_of(status)

    def _note(self, parent: int, status: os.stat_result, running_ms: int) -> Note:
        call = self.call
        now_ms = wall_ms()
        above = [os.stat("../" * up + ".", dir_fd=parent) for up in reversed(range(len(self.place.parents)))]
        return Note(
            path=self.place.path,
            namespace=call.namespace,
            resource=call.resource,
            token=call.fencing_token,
            trashed_ms=now_ms,
            until_ms=now_ms + self._trash_ms,
            due_ms=running_ms + self._trash_ms,
            fingerprint=fingerprint(status),
            parents=tuple((stat.S_IMODE(each.st_mode), each.st_uid, each.st_gid) for each in above),
        )

    def _is_in_trash(self, batch: Batch, parent: int | None, table: FenceTable) -> bool:
        """Whether an earlier attempt moved the thing to the trash. Raises `Keep` if it has been restored since."""
        key = self.call.idempotency_key
        folders = batch.folders
        if not batch.has_trash() or not has_note(folders.root(), key, self._owner):
            return False
        if not folders.fresh:
            return True  # `remove` comes again with a fresh folder, into which a wrong thing can be put back
        table.store()
        with opened_trash(folders.root(), owner=self._owner) as trash, trash.shard(key) as shard, shard.locked():
            note = shard.note(key)
            if note is not None and self._is_of_earlier_life(shard, note, parent):
                shard.set_aside(key, note)
                return False
            if note is not None and (found := shard.look(thing_name(key, note))) is not None:
                self._untouched = False
                if parent is not None and fingerprint(found) != note.fingerprint:
                    self._take_back(shard, note, parent, "an interrupted attempt had moved something else")
                if self.call.erase:
                    self._to_erase = thing_name(key, note)
                else:
                    self._note_trashed(note, found)
            elif shard.look(f"{key}.{PURGING}") is not None:
                self._untouched, self._to_erase = False, f"{key}.{PURGING}"
            elif shard.look(f"{key}.{RESTORED}") is not None:
                raise Keep("it was restored from the trash")
            else:
                return False
        return True

    def _is_of_earlier_life(self, shard: Shard, note: Note, parent: int | None) -> bool:
        """Whether a note with this cleanup's key is from before a restore of the cluster, and about another thing."""
        call = self.call
        if note.path != self.place.path:
            return True
        if call.attempt > 1 and note.token >> _TOKEN_COUNTER_BITS == call.fencing_token >> _TOKEN_COUNTER_BITS:
            return False
        present = None if parent is None else look(parent, self.place.name)
        was_restored = shard.look(f"{call.idempotency_key}.{RESTORED}") is not None
        if present is None:
            return was_restored and shard.look(thing_name(call.idempotency_key, note)) is None
        return not was_restored or fingerprint(present) != note.fingerprint

    def _erase(self, root: int) -> None:
        name = self._to_erase
        self._to_erase = ""
        if not self.call.may_proceed():
            raise StoppedError
        with opened_trash(root, owner=self._owner) as trash, trash.shard(name) as shard:
            if not shard.purge(name, self._has_turn, self._note_progress):
                raise AttemptError("it has just been restored from the trash, or purged", of_target=True)
        self._removed = True

    def _take_back(self, shard: Shard, note: Note, parent: int, reason: str) -> NoReturn:
        """Undo the move of something that must not be removed."""
        key = self.call.idempotency_key
        try:
            move(shard.descriptor, thing_name(key, note).encode(), parent, self.place.name, by_link=True)
        except FileExistsError:
            message = f"{reason}; its name is taken again, so it was left in the trash: restore it before it is purged"
            raise AttemptError(message, retryable=False, of_target=True) from None
        shard.drop_note(key)
        raise AttemptError(f"{reason}; it was put back", of_target=True)


def _check_stamp(descriptor: int, token: int) -> None:
    """Refuse a thing that a writer stamped with a token that is not lower than the claim's."""
    # A descriptor opened with O_PATH takes no fgetxattr; its name under /proc leads to the same thing.
    path = f"/proc/self/fd/{descriptor}"
    try:
        stamp = getxattr(path, STAMP)
    except PermissionError as error:
        if STAMP not in _attributes(path):
            return
        message = f"its attribute {STAMP} cannot be read; give the node's user permission to read it"
        raise AttemptError(message, of_target=True) from error
    except OSError as error:
        if error.errno in _NO_STAMP:
            return
        raise
    if not stamp.isdigit():
        message = f"its attribute {STAMP} holds no token; correct or remove it, then retry"
        raise AttemptError(message, retryable=False, of_target=True)
    if int(stamp) >= token:
        raise AttemptError(f"it bears token {int(stamp)}, which is not lower than the claim's {token}", of_target=True)


def _attributes(path: str) -> list[str]:
    """The names of its extended attributes. Unlike their values, they need no permission to read the thing."""
    try:
        return listxattr(path)
    except OSError as error:
        if error.errno in _NO_STAMP:
            return []
        raise
