"""Carries out one attempt at removing one file or directory: the steps, their order, and the locking.

An attempt removes exactly the file or directory whose identity the claim committed, or nothing (I1, I5).

A *tombstone* is a reserved name to which the target is renamed, in the same folder, just before it is deleted. The
name is derived from the idempotency key, so all attempts at one generation use the same name, and nothing else does.
A *turn* is one uninterrupted period of work in a thread.

These steps run under the root's lock (fence.py), with every name relative to the folder's descriptor (walk.py):

1. Record the fencing token, or refuse the attempt if a higher token is recorded for the same target. The token is
   recorded even if nothing is left to remove, so that a file created after this claim is safe from earlier claims.
2. If an earlier attempt at this generation left a tombstone, finish deleting it, provided that its fingerprint was
   recorded before the rename. Otherwise step 4 renamed the wrong file, so rename that file back.
3. Compare the target with the identity that the claim committed, and check the fencing token that a writer may have
   stored in its extended attribute `STAMP`.
4. Rename the target to the tombstone, which must not exist, and compare it again. If it differs, rename it back. So
   even a program without a lease loses nothing if it replaces the file between the comparison and the rename.
   On NFS a rename can arrive minutes late, so the target is also renamed back if its folder has moved meanwhile.
5. Remove the tombstone. A directory is emptied outside the lock, and then removed under it. Emptying stops after
   `TURN_S_MAX` with the verdict `GOES_ON`, and the next turn or attempt continues at step 2. A tombstone that is not
   removed at once gets a label (remnants.py), by which an erasure finds it if this cleanup is given up.
6. If the operator has enabled it, remove the parent folders that are now empty, up to the root. This step is skipped
   inside a kept folder, because the keep covers its subfolders, and no cleanup has named them.

With a trash (trash.py), step 4 moves the target to the trash, and a later purge does step 5. Step 2 always checks the
trash too, even if the option has been turned off: a file that an earlier attempt moved is still in the trash, and a
file that was restored from it must be kept. A cluster that was restored from a backup repeats cleanups under the same
key, so a trash entry that describes a different file is moved to another key.

Deleting needs no free space. If a minimum free space is configured and the trash has no room, steps 4 and 5 run as
without a trash. If there is no room even for the tombstone's name, the target is removed under its original name, and
only under the lock. Only a writer without a lease can then lose a file, by replacing it between two system calls.

A file that rows held (`PlaceCall.needs_undo`) leaves its path only for the trash. Where that cannot be, it waits.

Except on NFS, the disk blocks of a removed file are freed after the lock is released, so that a huge file delays
nobody. An attempt that has removed a file passes the lock on to the next attempt of its hop (hops.py), unless step 6
applies. Any other attempt releases it.

`may_proceed` is checked before the rename and before each removal. All functions block, so they must run where blocking
is allowed.
This module does not deal with the event loop, or with how the cluster claims a cleanup.
"""

import contextlib
import errno
import hashlib
import os
import stat
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from garbagetruck.base.commands import PROGRAM, format_inline
from garbagetruck.base.mounts import find_mount_of
from garbagetruck.base.nfs import is_nfs, refresh_cached_name
from garbagetruck.base.platforms import O_PATH
from garbagetruck.cluster.handlers import RESERVED_PREFIX, STOPPED, AttemptError, build_identity_changed_error
from garbagetruck.cluster.handlers.file.empty_folders import remove_if_empty
from garbagetruck.cluster.handlers.file.fence import (
    Fence,
    FenceBusyError,
    FenceTable,
    FenceUnusableError,
    OvertakenError,
)
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.links import OwnChanges
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.permissions import add_permission_advice
from garbagetruck.cluster.handlers.file.purging import BYPASSED, Purger, wall_ms
from garbagetruck.cluster.handlers.file.remnants import Label
from garbagetruck.cluster.handlers.file.retention import Retention
from garbagetruck.cluster.handlers.file.roots import find_mount_within
from garbagetruck.cluster.handlers.file.sizes import compute_freed_file_bytes, measure_folder_bytes
from garbagetruck.cluster.handlers.file.trash import (
    PURGING,
    RESTORED,
    Note,
    Shard,
    UntrustedTrashError,
    has_note,
    move,
    open_trash,
    trash_entry_name,
    trash_entry_path,
)
from garbagetruck.cluster.handlers.file.undo import find_undo_problem
from garbagetruck.cluster.handlers.file.walk import (
    FINGERPRINT_BYTES,
    NO_ROOM,
    Descent,
    Folders,
    ForbiddenError,
    StoppedError,
    check_removable,
    empty_tree,
    find_subvolume,
    fingerprint,
    format_mount_error,
    has_moved,
    identity,
    is_file_identity,
    is_same_after_rename,
    lstat_at,
    read_descriptor_path,
    rename_no_replace,
)
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult, Keep
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.cluster.handlers.references import PlaceCall

STAMP = "user.garbagetruck.fencing_token"
"""The extended attribute in which a writer may store its lease's fencing token, in decimal digits."""

TURN_S_MAX = 0.5
"""How long a removal may occupy a thread while it empties a directory, before it lets other removals use the thread.

If a quarter of the attempt's remaining time is shorter, that is the limit instead. A deep directory may take up to
that quarter (see `Descent`).
"""
IN_PLACE_MAX = 100
"""The most entries that are removed from a directory under its original name before the lock is released.

A directory is normally renamed before it is emptied. This limit applies when a full disk prevents the rename.
"""
NOT_TRASHED = "the trash had no room"
NO_ROOM_FOR_UNDO = "the trash has no room for the file; free some space on its disk, or under its quota"
REPLACED = "the target was replaced while it was being removed"
_TARGET_SPECIFIC_ERRNOS = frozenset(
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
"""The error numbers that may indicate a problem with one target, and not with its whole root or disk."""
_REFUSALS = frozenset({errno.EACCES, errno.EPERM, errno.EBUSY, errno.EROFS, errno.EXDEV})
"""The error numbers that prove that a rename did not happen.

After any other error, a rename on a network file system may have happened nevertheless.
"""
_NOT_RENAMED = (
    "; the file system cannot rename the target. With project quotas, put the target, its folder and the trash in one"
    " project, or make the target's project a separate root. For a folder in a lower layer of overlayfs, mount with"
    " redirect_dir=on. Otherwise remove the target yourself"
)
_FREE_SOME = "; the root's lock needs room there, so free 2 MiB on its disk or under its quota"
_REMEDIES = {errno.EXDEV: _NOT_RENAMED} | dict.fromkeys(NO_ROOM, _FREE_SOME)
_NO_STAMP = frozenset({errno.ENODATA, errno.EOPNOTSUPP})
_TOKEN_COUNTER_BITS = 40
"""The number of low bits in a fencing token that form its counter.

The higher bits count the cluster's restores (I5).
"""


def observe(place: Place, folders: Folders, device: int, *, directories: bool) -> Observation:
    """Observe the file or directory at `place`. Its identity is `ABSENT` if there is none.

    `device` is the root's device number. Raises `ForbiddenError`, `RootChangedError` or `OSError`.
    """
    parent = folders.open_folder(place.parents)
    if parent is None or (status := lstat_at(parent, place.name)) is None:
        if folders.fresh:
            return Observation(ABSENT)
        folders.clear_cache()
        return observe(place, folders, device, directories=directories)
    check_removable(status, parent, place.name, device, directories=directories)
    if not stat.S_ISREG(status.st_mode):
        return Observation(identity(status))
    size_bytes = status.st_size if status.st_nlink == 1 else None  # Only removing the last hard link frees the space.
    return Observation(identity(status), size_bytes, sighted=(status.st_size, hash(status.st_mtime_ns)))


def is_target_specific(error: OSError, place: Place) -> bool:
    """Return True if an error affects only this target, and not its whole root or disk. Blocks."""
    if error.errno not in _TARGET_SPECIFIC_ERRNOS or isinstance(error, FenceUnusableError | UntrustedTrashError):
        return False
    return os.access(place.root.real, os.W_OK | os.X_OK)


class _NoUndoError(Exception):
    """Raised before any change if a deletion that needs an undo would have none. The message has the remedy."""


class Removal:
    """One attempt at removing one file or directory.

    `remove` may be called again if it has raised `FenceBusyError`, or has reported that a part is left (`GOES_ON`).
    """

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
        """Prepare the attempt without touching the target. `device` is the device number of the place's root."""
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
        self._needs_undo = isinstance(call, PlaceCall) and call.needs_undo and not call.is_final
        self._trash_ms = 0 if call.is_final or (call.erase and not self._needs_undo) else purger.period_ms
        self._until_ms = 0
        """When the target will be purged from the trash, or 0 if it is not in the trash."""
        self._deleted_bytes = 0
        self._trashed_bytes: int | None = None
        """The number of bytes moved to the trash.

        The number is reported only if the attempt succeeds. After a failure, the next attempt finds the target in the
        trash and reports its size.
        """
        self._trashed_folder = ""
        self._to_erase = ""
        """The name of the target's trash entry if this attempt must delete that entry permanently, and otherwise ""."""
        self._bypasses_trash = False
        self._identity = call.identity
        """The identity that the target should have, updated after this attempt's own changes to it."""
        self._is_file = False
        self._removed = False
        self._renamed = False
        self._has_tombstone = False
        self._may_have_label = call.attempt > 1 and call.identity == ABSENT
        self._untouched = True
        """True as long as this attempt has changed nothing, and has found no trace of an earlier attempt's changes."""
        self._progressed = False
        """True once this attempt has removed a part of a directory."""
        self._descent: Descent | None = None
        self._long_turn_ends_s = 0.0
        self._turn_ends_s: float | None = None
        """When the current call of `remove` must stop emptying a directory, in seconds before the attempt's deadline.

        It is None until the call has removed its first entry, so that every call makes progress.
        """

    @property
    def untouched(self) -> bool:
        return self._untouched

    def expects_quick_removal(self) -> bool:
        """Return True if the next `remove` call is expected to be quick, because it need not empty a directory."""
        call = self.call
        expects_no_directory = is_file_identity(call.identity) or (call.identity == ABSENT and call.attempt == 1)
        return not self._directories or (expects_no_directory and not self._progressed)

    def remove(self, hop: HopState) -> CleanupResult:
        """Remove the target, or as much of a directory as fits into one time slice, and return the result.

        Raises `FenceBusyError`, `RootChangedError` and `Keep`. All other errors are returned as a failed result.
        """
        self._turn_ends_s = None
        self._descent = None
        try:
            self._run_time_slice(hop)
        except AttemptError as error:
            return self._add_removed_bytes_to_result(error.result(untouched=self._untouched))
        except _NoUndoError as error:
            return CleanupResult.accepted(str(error), put_off=True, untouched=self._untouched)
        except StoppedError:
            return self.build_interrupted_result(STOPPED)
        except ForbiddenError as error:
            return self._build_failure_result(str(error), retryable=False, of_target=True)
        except PermissionError as error:
            return self._build_permission_denied_result(error)
        except OSError as error:
            remedy = _REMEDIES.get(error.errno or 0, "")
            problem = f"{self.place.target}: {error.strerror or error}{remedy}"
            return self._build_failure_result(problem, of_target=is_target_specific(error, self.place))
        if self._removed:
            return self._build_success_result()
        return self._add_removed_bytes_to_result(CleanupResult.already_gone())

    def _build_permission_denied_result(self, error: PermissionError) -> CleanupResult:
        path = Path(self.place.path)
        if self._has_tombstone:
            path = path.with_name(self._tombstone.decode())
        problem = self._prefix_with_leftover_path(f"{self.place.target}: {error.strerror or error}")
        problem = add_permission_advice(problem, self.place.root.real, str(path))
        of_target = is_target_specific(error, self.place)
        return self._add_removed_bytes_to_result(
            CleanupResult.failed(problem, of_target=of_target, untouched=self._untouched)
        )

    def _build_success_result(self) -> CleanupResult:
        if self._until_ms:
            return CleanupResult.trashed(self._until_ms / 1_000, removed_bytes=self._trashed_bytes)
        if self._bypasses_trash:
            self._purger.lost.append((BYPASSED, self.place.path))
            return CleanupResult.done(removed_bytes=self._deleted_bytes, because=NOT_TRASHED)
        return CleanupResult.done(removed_bytes=self._deleted_bytes)

    def _add_removed_bytes_to_result(self, result: CleanupResult) -> CleanupResult:
        return result if self._untouched else replace(result, removed_bytes=self._deleted_bytes)

    def build_interrupted_result(self, reason: str) -> CleanupResult:
        """Return the result for an attempt that has to stop early.

        If the attempt has already renamed and removed the target, the result is a success. If it has removed a part of
        a directory, the result is `GOES_ON` (more work remains). Otherwise the result is a failure.
        """
        if self._removed and self._renamed and not self._has_tombstone:
            return self._build_success_result()
        if self._progressed:
            return self._add_removed_bytes_to_result(
                CleanupResult.goes_on(
                    self._prefix_with_leftover_path("a part of the directory is removed, and the cleanup will continue")
                )
            )
        return self._build_failure_result(reason)

    def _build_failure_result(self, problem: str, *, retryable: bool = True, of_target: bool = False) -> CleanupResult:
        problem = self._prefix_with_leftover_path(problem)
        result = CleanupResult.failed(problem, retryable=retryable, of_target=of_target, untouched=self._untouched)
        return self._add_removed_bytes_to_result(result)

    def _prefix_with_leftover_path(self, text: str) -> str:
        """If the target was renamed and only partly deleted, put its new path in front of the error message `text`.

        The path comes first so that it survives when a long message is truncated.
        """
        if not self._has_tombstone:
            return text
        tombstone = Path(self._path).with_name(self._tombstone.decode())
        return f"what is left is at {tombstone}; {text}"

    def _run_time_slice(self, hop: HopState) -> None:
        """Remove the target and then its empty parent folders, and measure a directory that was moved to the trash."""
        try:
            if self.call.identity == ABSENT:
                hop.reset()  # The cached parent folder may have moved, so reopen it to look for the target.
            self._remove_target(hop)
            if not self._removed and not hop.folders.fresh:
                hop.reset()
                self._remove_target(hop)
        finally:
            if self._remove_empty_folders or not (self._removed and self._is_file):
                # If the root may be on NFS (major device number 0), close the deleted file now. While it is open, NFS
                # keeps it under a name such as `.nfs0001`, which would prevent the removal of its folder.
                hop.unlock(free_now=self._remove_empty_folders and os.major(self._device) == 0)
        # An earlier attempt may have been interrupted after removing the target, but before removing its parents.
        if self._remove_empty_folders and (self._removed or self.call.attempt > 1):
            self._remove_empty_parent_folders(hop.folders)
        if self._trashed_folder:
            self._start_time_slice()
            self._trashed_bytes = measure_folder_bytes(self._trashed_folder, self._may_continue)

    def _remove_target(self, hop: HopState) -> None:
        parent = hop.open_folder(self.place.parents)
        if parent is None:
            table = hop.lock(self._fence)
            table.admit_token(self.place.target, self.call.fencing_token)
            self._is_in_trash(hop, None, table)
        else:
            # Only a claimed directory is checked for mounts. If a file was claimed and a directory has replaced it,
            # the identity check rejects that directory.
            if self._directories and not is_file_identity(self.call.identity):
                hop.unlock()
                self._reject_nested_mounts(parent)
            self._remove_from_folder(hop, parent)
        if self._to_erase:
            hop.unlock()
            self._erase_from_trash(hop.folders.root())
            if self.call.erase and self.call.identity != ABSENT:  # A new file may be at the path by now.
                self._remove_target(hop)

    def _remove_from_folder(self, hop: HopState, parent: int) -> None:
        try:
            while (inode := self._run_locked_steps(hop, parent)) is not None:
                self._unlock_and_update_label(hop, parent)
                root = self.place.root.real
                empty_tree(
                    parent,
                    self._tombstone,
                    inode,
                    self._device,
                    self._may_continue,
                    on_removed=self._record_progress,
                    within=root,
                )
        except AttemptError, StoppedError, OSError:
            if not self._untouched:
                self._unlock_and_update_label(hop, parent)
            raise
        if self._may_have_label:
            self._unlock_and_update_label(hop, parent)

    def _unlock_and_update_label(self, hop: HopState, parent: int) -> None:
        hop.unlock(free_now=True)
        self._may_have_label = True
        Label.build(self.place.name, self.call.idempotency_key, self.call.namespace).update(parent)

    def _may_continue(self) -> bool:
        """Return True if the attempt may proceed and its current time slice has not ended."""
        if not self.call.may_proceed():
            return False
        if self._turn_ends_s is None:
            self._descent = self._descent or Descent()
            self._descent.record_step()
            return True
        is_deep = self._descent is not None and not self._descent.is_repaid()
        return self.call.remaining_s() > (self._long_turn_ends_s if is_deep else self._turn_ends_s)

    def _start_time_slice(self) -> None:
        remaining_s = self.call.remaining_s()
        self._turn_ends_s = remaining_s - min(TURN_S_MAX, remaining_s / 4)
        self._long_turn_ends_s = remaining_s - remaining_s / 4

    def _record_progress(self, removed: os.stat_result) -> None:
        self._deleted_bytes += compute_freed_file_bytes(removed)
        if self._descent is not None:
            self._descent.record_removal()
        if self._turn_ends_s is None:
            self._start_time_slice()
            self._progressed = True

    def _reject_nested_mounts(self, parent: int) -> None:
        """Raise `ForbiddenError` if the target directory contains a mount point or a subvolume.

        This runs before anything in the directory is deleted. The search for subvolumes is limited to half of the
        attempt's time, so that even a huge directory gets removed.
        """
        status = lstat_at(parent, self.place.name)
        if status is None or not stat.S_ISDIR(status.st_mode):
            return
        point = find_mount_within(self._path)
        until_s = self.call.remaining_s() / 2
        if not point and _is_on_btrfs(self._path, self._device):
            point = find_subvolume(self._path, self._device, lambda: self.call.remaining_s() > until_s)
        if point:
            raise ForbiddenError(format_mount_error(os.fsencode(point)))

    def _remove_empty_parent_folders(self, folders: Folders) -> None:
        """Remove the empty folders above the target. Stop without an error at the first one that cannot be removed.

        Removing them is safe. During this claim they cannot be the targets of other resources, because targets never
        overlap. If a client leases such a folder later, the root's lock and the fencing token keep an outdated attempt
        from removing it.
        """
        parents = self.place.parents
        removable = self.call.folders_removable if isinstance(self.call, PlaceCall) else len(parents)
        with contextlib.suppress(OSError, ForbiddenError, OvertakenError), self._fence as table:
            table.admit_token(self.place.target, self.call.fencing_token)
            table.flush()
            for depth in range(len(parents))[::-1][:removable]:
                above = folders.open_folder(parents[:depth])
                if above is not None and self.call.may_proceed():
                    with contextlib.suppress(FileNotFoundError):
                        os.rmdir(parents[depth], dir_fd=above)

    def _run_locked_steps(self, hop: HopState, parent: int) -> int | None:
        """Run the steps of the removal that need the root's lock.

        Returns the inode of a directory that must be emptied next, or None when finished. If the cached parent folder
        has been moved, the file in it is left alone, because that file may be in use at its new path.
        """
        table = hop.lock(self._fence)
        noted = table.admit_token(self.place.target, self.call.fencing_token)
        if (left := lstat_at(parent, self._tombstone)) is not None:
            self._untouched = False
            self._may_have_label = True
            table.flush()
            if (inode := self._finish_earlier_attempt(parent, left, table, noted)) is not None:
                return inode
        if self._renamed or self._is_in_trash(hop, parent, table):
            return None
        if self._is_nfs:
            refresh_cached_name(self.place.name, parent)
        try:
            descriptor = os.open(self.place.name, O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
        except FileNotFoundError:
            return None
        hop.close_after_unlock(descriptor)
        if not hop.folders.fresh and (
            read_descriptor_path(descriptor) != self._path or self._has_folder_moved_on_nfs(parent)
        ):
            return None  # The cached folder has moved. The caller retries with a reopened folder.
        status = os.fstat(descriptor)
        inode = self._verify_and_remove(hop, parent, descriptor, status, table, noted)
        if self._is_file and status.st_nlink > 1:
            with contextlib.suppress(OSError):
                self._own_changes.record(status, os.fstat(descriptor))
        return inode

    def _has_folder_moved_on_nfs(self, parent: int) -> bool:
        return self._is_nfs and has_moved(parent, Path(self._path).parent)

    def _verify_and_remove(
        self,
        hop: HopState,
        parent: int,
        descriptor: int,
        status: os.stat_result,
        table: FenceTable,
        noted: bytes | None,
    ) -> int | None:
        """Check that the open target is the file that was claimed, and then remove it.

        The target is either moved to the trash, or renamed to a reserved name (its tombstone), checked again and
        deleted. Returns the inode of a directory that has to be emptied first, and otherwise None.
        """
        name = self.place.name
        self._require_claimed_target(parent, descriptor, status)
        self._is_file = not stat.S_ISDIR(status.st_mode)
        if self.call.only_if_empty and not self._is_file:
            remove_if_empty(parent, name, self.call.may_proceed)  # If it fails, it has deleted no file.
            self._removed = True
            self._renamed = True
            self._untouched = False
            return None
        if self._needs_undo:
            self._move_to_trash_or_wait(hop, parent, status, table)
            return None
        is_partial = not self._is_file and noted in (
            self._build_partial_deletion_mark(),
            self._build_partial_deletion_mark(status),
        )
        if is_partial:  # A partly deleted directory must not go to the trash, where it would appear complete.
            self._untouched = False
        elif self._trash_ms:
            table.flush()
            if self._move_to_trash(hop, parent, status):
                return None
        self._bypasses_trash = self._trash_ms > 0 and self._purger.floor is not None
        mark = self._build_partial_deletion_mark(status) if is_partial else fingerprint(status)
        table.record_fingerprint(self.place.target, mark)
        try:
            rename_no_replace(parent, name, self._tombstone)
        except OSError as error:
            if error.errno in NO_ROOM:
                self._remove_in_place(parent, descriptor, status, table)
                return None
            if error.errno not in _REFUSALS:
                self._untouched = False
            raise
        self._renamed = True
        self._untouched = False
        moved = lstat_at(parent, self._tombstone)
        if moved is None:
            self._removed = True  # This attempt renamed the target, so it counts as this attempt's removal.
            self._deleted_bytes += compute_freed_file_bytes(status)
            return None
        if not is_same_after_rename(status, moved) or self._has_folder_moved_on_nfs(parent):
            self._undo_rename(parent, REPLACED)
        if self._is_nfs and self._is_file and status.st_nlink == 1:
            # Close the file before deleting it. NFS keeps a deleted file under a name such as `.nfs0001` while it is
            # open, and that file would stay forever if this machine crashed.
            hop.close_last_deferred_descriptor()
        return self._delete_renamed_target(parent, moved)

    def _require_claimed_target(self, parent: int, descriptor: int, status: os.stat_result) -> None:
        call = self.call
        check_removable(status, parent, self.place.name, self._device, directories=self._directories)
        if identity(status) != self._identity and not self._own_changes.are_only_changes_since(call.identity, status):
            raise build_identity_changed_error(call.identity, identity(status))
        _reject_file_with_newer_token(descriptor, call.fencing_token)
        if not call.may_proceed():
            raise StoppedError

    def _remove_in_place(self, parent: int, descriptor: int, status: os.stat_result, table: FenceTable) -> None:
        """Remove the target without renaming it first, because the disk has no room for the rename.

        For a directory, this stops after `IN_PLACE_MAX` entries, and the next call of `remove` tries the rename again.
        """
        name = self.place.name
        left = IN_PLACE_MAX

        def record_progress(removed: os.stat_result) -> None:
            nonlocal left
            left -= 1
            self._record_progress(removed)

        def should_continue() -> bool:
            return left > 0 and self._may_continue()

        found = lstat_at(parent, name)
        if found is None or not is_same_after_rename(status, found) or self._has_folder_moved_on_nfs(parent):
            raise AttemptError(REPLACED, of_target=True)
        if not self.call.may_proceed():
            raise StoppedError
        self._untouched = False
        if self._is_file:
            os.unlink(name, dir_fd=parent)
            self._deleted_bytes += compute_freed_file_bytes(status)
        else:
            table.record_fingerprint(self.place.target, self._build_partial_deletion_mark())
            try:
                root = self.place.root.real
                empty_tree(
                    parent, name, status.st_ino, self._device, should_continue, on_removed=record_progress, within=root
                )
            finally:
                self._identity = identity(os.fstat(descriptor))
            if not self.call.may_proceed():
                raise StoppedError
            os.rmdir(name, dir_fd=parent)
            # Overwrite the record that the directory is partly deleted. A cluster that is restored from a backup may
            # repeat this cleanup for a new directory, to which that record must not apply.
            table.record_fingerprint(self.place.target, fingerprint(status))
        self._removed = True
        self._renamed = True

    def _build_partial_deletion_mark(self, status: os.stat_result | None = None) -> bytes:
        """Return a mark which records that this cleanup may have deleted a part of the target directory.

        The mark is stored in the lock file, where it replaces the hash that identifies the directory.

        The caller passes `status` only before it renames the directory. The mark then matches only that very directory.
        Without `status`, the mark also matches a copy of the directory, for example after the root was moved to another
        disk.
        """
        suffix = b"" if status is None else fingerprint(status)
        return hashlib.blake2b(self._tombstone + suffix, digest_size=FINGERPRINT_BYTES).digest()

    def _finish_earlier_attempt(
        self, parent: int, left: os.stat_result, table: FenceTable, noted: bytes | None
    ) -> int | None:
        """Finish the work of an earlier attempt that had renamed the target to a reserved name, but had not deleted it.

        If the renamed file is not the recorded target, it is renamed back instead. Returns the inode of a directory
        that has to be emptied first, and otherwise None.
        """
        if self._needs_undo and not stat.S_ISDIR(left.st_mode):
            self._undo_rename(parent, "an interrupted attempt had begun to delete the file without the trash")
        if noted not in (fingerprint(left), fingerprint(left, left.st_dev), self._build_partial_deletion_mark(left)):
            if stat.S_ISDIR(left.st_mode) and lstat_at(parent, self.place.name) is None:
                # This directory may be a copy of the partly deleted target, so record it as partly deleted.
                table.record_fingerprint(self.place.target, self._build_partial_deletion_mark())
            self._undo_rename(parent, "an interrupted attempt had renamed something other than the target")
        self._bypasses_trash = self._trash_ms > 0 and self._purger.floor is not None
        return self._delete_renamed_target(parent, left)

    def _delete_renamed_target(self, parent: int, status: os.stat_result) -> int | None:
        """Delete the renamed target.

        If it is a non-empty directory, return its inode so that the caller can empty it.
        """
        self._has_tombstone = True
        if not self.call.may_proceed():
            raise StoppedError
        if not stat.S_ISDIR(status.st_mode):
            os.unlink(self._tombstone, dir_fd=parent)
            self._deleted_bytes += compute_freed_file_bytes(status)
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

    def _undo_rename(self, parent: int, reason: str) -> None:
        """Give a file that was renamed for deletion its original name back, because it must not be deleted after all.

        Always raises: `AttemptError`, or `OSError` if the file system fails.
        """
        try:
            rename_no_replace(parent, self._tombstone, self.place.name)
        except FileExistsError:
            message = (
                f"{reason}; its original name is in use again, "
                f"so it was left as {self._tombstone.decode()} in the same folder"
            )
            raise AttemptError(message, retryable=False, of_target=True) from None
        raise AttemptError(f"{reason}; it was put back", of_target=True)

    # -- the trash --------------------------------------------------------------------------------------------

    def _move_to_trash_or_wait(self, hop: HopState, parent: int, status: os.stat_result, table: FenceTable) -> None:
        if problem := find_undo_problem(self.place.root.real, parent, Retention(self._trash_ms, self._purger.floor)):
            raise _NoUndoError(problem)
        table.flush()
        if not self._move_to_trash(hop, parent, status):
            raise _NoUndoError(NO_ROOM_FOR_UNDO)

    def _move_to_trash(self, hop: HopState, parent: int, status: os.stat_result) -> bool:
        """Move the target to the trash, verify that the right file was moved, and return True.

        If the trash has no room, return False if a minimum free space is configured, or if the target needs an undo.

        A move that fails for lack of room is taken as proof that the disk is below that minimum. The disk's statistics
        cannot overrule the failure, because they ignore quotas and may have changed since.
        """
        key = self.call.idempotency_key
        note = None
        try:
            trash = hop.open_trash(self._owner)
            with trash.shard(key, create=True) as shard, shard.locked():
                if not self.call.may_proceed():
                    raise StoppedError
                note = self._build_trash_note(parent, status, self._purger.clock.now_ms(trash))
                moved = shard.put(key, note, parent, self.place.name)
                self._renamed = True
                self._untouched = False
                if moved is not None and (
                    not is_same_after_rename(status, moved) or self._has_folder_moved_on_nfs(parent)
                ):
                    self._undo_move_to_trash(shard, note, parent, REPLACED)
        except OSError as error:
            may_have_moved = note is not None and error.errno not in _REFUSALS | NO_ROOM
            if may_have_moved:
                self._untouched = False
            if self._renamed or isinstance(error, UntrustedTrashError):
                raise
            if error.errno == errno.ENOENT and note is None:
                raise FenceBusyError("an empty folder of the trash has just been removed") from error
            if error.errno not in NO_ROOM:
                raise OSError(error.errno, f"the target cannot be moved to the trash: {error.strerror}") from error
            if self._purger.floor is None and not self._needs_undo:
                raise AttemptError(
                    f"the target cannot be moved to the trash: {error.strerror}; {self._format_full_trash_advice()}"
                ) from error
            return False
        self._record_trashed(note, status)
        return True

    def _format_full_trash_advice(self) -> str:
        """Return the advice for a trash that has no room while no minimum free space is configured."""
        purge = format_inline(PROGRAM, "trash", "purge", "--root", self.place.root.real, "--until", "1d")
        free = f"run {purge} (or a shorter time)" if self._purger.space.trash_entries else "free some space"
        floor = 'set `free_space_min = "5%"` (for a worker, `--free-space-min 5%`)'
        return f"{floor}, so that files bypass the trash while there is no room; or {free}"

    def _record_trashed(self, note: Note, status: os.stat_result) -> None:
        self._removed = True
        self._until_ms = note.until_ms
        if stat.S_ISDIR(status.st_mode):  # A directory is measured later, after the lock is released.
            self._trashed_folder = trash_entry_path(
                self.place.root.real, trash_entry_name(self.call.idempotency_key, note)
            )
        else:
            self._trashed_bytes = compute_freed_file_bytes(status)

    def _build_trash_note(self, parent: int, status: os.stat_result, running_ms: int) -> Note:
        """Build the metadata to store with the trashed target.

        `running_ms` is the current reading of the trash's own clock, which is separate from the wall clock.
        """
        call = self.call
        now_ms = wall_ms()
        levels_up = reversed(range(len(self.place.parents)))
        above = [os.stat("../" * up + ".", dir_fd=parent) for up in levels_up]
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
            is_undo=self._needs_undo,
        )

    def _is_in_trash(self, hop: HopState, parent: int | None, table: FenceTable) -> bool:
        """Return True if an earlier attempt moved the target to the trash.

        If the target is in the trash, also prepare this attempt to report or to erase the trash entry. Raises `Keep` if
        the target has since been restored from the trash. For a final call the result is always False, because it
        spares no restored file, and erasure.py purges the trash afterwards.

        If the parent folder was opened from the cache, a result of True is not final, and the caller has to check
        again.
        """
        key = self.call.idempotency_key
        folders = hop.folders
        if not hop.has_trash() or self.call.is_final or not has_note(folders.root(), key, self._owner):
            return False
        if not folders.fresh:
            # Return early, so that the caller reopens the parent folder and retries. The code below may move a wrongly
            # trashed file back, and the cached parent folder may no longer be at the right path.
            return True
        table.flush()
        with open_trash(folders.root(), owner=self._owner) as trash, trash.shard(key) as shard, shard.locked():
            note = shard.read_note(key)
            if note is not None and self._is_trash_entry_for_other_file(shard, note, parent):
                shard.move_to_random_key(key, note)
                return False
            if note is not None and (found := shard.lstat(trash_entry_name(key, note))) is not None:
                self._untouched = False
                if parent is not None and fingerprint(found) != note.fingerprint:
                    self._undo_move_to_trash(
                        shard, note, parent, "an interrupted attempt had moved something other than the target"
                    )
                if self.call.erase and not (note.is_undo or self._needs_undo):
                    self._to_erase = trash_entry_name(key, note)
                else:
                    self._record_trashed(note, found)
            elif shard.lstat(f"{key}.{PURGING}") is not None:
                self._untouched = False
                self._to_erase = f"{key}.{PURGING}"
            elif shard.lstat(f"{key}.{RESTORED}") is not None:
                raise Keep("it was restored from the trash")
            else:
                return False
        return True

    def _is_trash_entry_for_other_file(self, shard: Shard, note: Note, parent: int | None) -> bool:
        """Return True if the trash entry under this cleanup's idempotency key is another file than the target.

        This happens when a cluster is restored from a backup, and then uses an idempotency key a second time.
        """
        call = self.call
        if note.path != self.place.path:
            return True
        is_same_incarnation = note.token >> _TOKEN_COUNTER_BITS == call.fencing_token >> _TOKEN_COUNTER_BITS
        if call.attempt > 1 and is_same_incarnation:
            return False
        present = None if parent is None else lstat_at(parent, self.place.name)
        was_restored = shard.lstat(f"{call.idempotency_key}.{RESTORED}") is not None
        if present is None:
            return was_restored and shard.lstat(trash_entry_name(call.idempotency_key, note)) is None
        return not was_restored or fingerprint(present) != note.fingerprint

    def _erase_from_trash(self, root: int) -> None:
        name = self._to_erase
        self._to_erase = ""
        if not self.call.may_proceed():
            raise StoppedError
        with open_trash(root, owner=self._owner) as trash, trash.shard(name) as shard:
            if not shard.purge(name, self._may_continue, self._record_progress):
                raise AttemptError("the target has just been restored from the trash, or purged", of_target=True)
        self._removed = True

    def _undo_move_to_trash(self, shard: Shard, note: Note, parent: int, reason: str) -> NoReturn:
        """Move a wrongly trashed file back to its path. Raises `AttemptError`, or `OSError` if the disk fails."""
        key = self.call.idempotency_key
        try:
            move(shard.descriptor, trash_entry_name(key, note).encode(), parent, self.place.name, by_link=True)
        except FileExistsError:
            message = (
                f"{reason}; its original name is in use again, "
                "so it was left in the trash: restore it before it is purged"
            )
            raise AttemptError(message, retryable=False, of_target=True) from None
        shard.remove_unused_metadata(key)
        raise AttemptError(f"{reason}; it was put back", of_target=True)


def _is_on_btrfs(path: str, device: int) -> bool:
    mount = find_mount_of(path, device) if os.major(device) == 0 else None
    return mount is not None and mount.kind == "btrfs"


def _reject_file_with_newer_token(descriptor: int, token: int) -> None:
    """Raise `AttemptError` if the file was written under a lease that is newer than this claim.

    A writer may store its fencing token in the extended attribute `STAMP`. The error is raised if that token is at
    least `token`, and also if the attribute is unreadable or malformed.
    """
    # `fgetxattr` does not accept an O_PATH descriptor, but the descriptor's path under /proc reaches the same file.
    path = f"/proc/self/fd/{descriptor}"
    try:
        stamp = os.getxattr(path, STAMP)
    except PermissionError as error:
        if STAMP not in _list_attributes(path):
            return
        message = f"the target's attribute {STAMP} cannot be read; give the node's user permission to read it"
        raise AttemptError(message, of_target=True) from error
    except OSError as error:
        if error.errno in _NO_STAMP:
            return
        raise
    if not stamp.isdigit():
        message = f"the target's attribute {STAMP} is not a fencing token; correct or remove it, then retry"
        raise AttemptError(message, retryable=False, of_target=True)
    if int(stamp) >= token:
        raise AttemptError(
            f"the target has fencing token {int(stamp)}, which is not lower than the claim's {token}", of_target=True
        )


def _list_attributes(path: str) -> list[str]:
    """Return the names of a file's extended attributes. Unlike reading their values, this needs no read permission."""
    try:
        return os.listxattr(path)
    except OSError as error:
        if error.errno in _NO_STAMP:
            return []
        raise
