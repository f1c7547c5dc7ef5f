"""The steps of `Temporary.keep_as`, which gives a temporary file or folder a permanent name.

1. The destination is checked, and the cluster records it as kept, so that no cleanup will delete it. If the source is
   on another mount, it is copied before the keep is recorded, because the copy may fail for lack of space or of a
   usable folder.
2. The source is renamed if this block created it on the destination's mount, and nobody else uses it. Any other file is
   copied into a `temp_file`, which is then renamed. A file that the program opened with `use` is always copied, because
   somebody without a lease may still rely on it, through a grace or a `keep_if` check.
3. Before a copy gets its name, the cluster records that the source needs no trash, where it would outlive an erasure
   of the copy.

A source that is being erased is refused in step 1, because it would outlive its erasure under the new name (I20).

If the program is killed at any point, the destination has either its old or its new content. Every intermediate file
has a lease, so nothing is left behind.
"""

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.base.files import path_is_folder, path_is_link
from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.variables import read_variable
from garbagetruck.client.durability import syncing
from garbagetruck.client.errors import (
    GarbageTruckError,
    InvalidArgument,
    PermissionDenied,
    ResourceBeingCleaned,
    TargetOverlaps,
    Unavailable,
    invalid,
)
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX
from garbagetruck.client.temporary import ending, entering, fallback_things, links, open_files, places, results
from garbagetruck.client.temporary.calls import Call
from garbagetruck.client.temporary.creating import Creation, check_mode
from garbagetruck.client.temporary.leasing import logger
from garbagetruck.client.temporary.places import Location
from garbagetruck.client.temporary.state import BlockState, Terms
from garbagetruck.v1.temporary_pb2 import Place

UNUSABLE = (InvalidArgument, PermissionDenied, TargetOverlaps, PermissionError)
"""The errors that mean that `keep_as` may not create its temporary copy in a folder, and should try another folder.

For the default folder, `Unavailable` and any `OSError` also make `keep_as` try another folder.
"""


def validate(block: BlockState, path: Location, mode: int | None) -> Path:
    """Check the arguments, and return the destination as an absolute path with its links unresolved."""
    check_mode(mode)
    typed = places.parse_location(path, "path")
    if places.is_in_bucket(block.place) or is_object_url(typed):
        remedy = "copy it to its key with your own client, or keep() it where it is"
        raise invalid("path", f"keep_as works only between paths, because a bucket cannot rename; {remedy}")
    ends_with_slash = os.fsdecode(path).endswith(("/", os.sep))
    if ends_with_slash and not (path_is_folder(block.path) or block.calls.renamed_to):
        raise invalid("path", f"{typed}/ names a folder; give the name of the file, too")
    return Path(typed)


async def run(block: BlockState, call: Call, typed: Path, mode: int | None, timeout: float | None) -> None:
    """Find the root of the destination `typed`, and save the block's thing there, unless an earlier call has."""
    destination = places.place_of_destination(typed)
    fallback_things.check_destination(destination)
    if block.held[-1].fallback_thing:
        fallback_things.check_keep_as(block.path, destination)
    destination = await places.rebase_on_outermost_root(
        destination, lambda each: block.runner.run(block.leasing.find_owner_through_outage(each, timeout))
    )
    if block.calls.renamed_to == places.to_local_path(destination) and places.is_missing(block.place):
        return  # an earlier `keep_as` has already renamed the source to this destination
    block.require_open_and_not_renamed("keep_as")
    block.require_lease("keep_as")
    if places.is_missing(block.place):  # a cleanup may have deleted the source
        await block.runner.run(block.confirm_lease(timeout))
    named = places.use_callers_root_spelling(destination, typed)
    if block.place.root and not destination.root:
        # The destination must be on the same mount as the source, where the source's root is visible. So that mount
        # cannot be hiding the marker files by which a root is recognized.
        named.mount_point = ""
    try:
        await KeepAs(
            block=block, call=call, source=block.place, destination=destination, named=named, mode=mode, timeout=timeout
        ).run()
    except ResourceBeingCleaned:
        if folder := block.scratch_folder:  # If that is being erased, later blocks must not lose their results, too.
            folder.retire()
        raise


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepAs:
    """Carries out one call of `Temporary.keep_as`, once the destination's root is known."""

    block: BlockState
    call: Call
    source: Place
    destination: Place
    named: Place
    """The destination as the cluster is told it, with the root as the caller has spelled it."""
    mode: int | None
    timeout: float | None

    async def run(self) -> None:
        """Check the source and the destination, record the keep, and then rename or copy the source."""
        block = self.block
        source = places.to_local_path(self.source)
        destination = places.to_local_path(self.destination)
        kind = source.stat().st_mode
        is_folder = stat.S_ISDIR(kind)
        if not (is_folder or stat.S_ISREG(kind)):
            raise invalid("keep_as", f"{source} is neither a file nor a folder; write its content into a temp_file")
        is_same_mount = results.is_on_same_mount(source, destination)
        root = self.destination.root
        # Only a file can be copied to another mount, and only if a root on that mount can hold the temporary copy.
        if not is_same_mount and (is_folder or not (root and _is_on_mount_of(root, destination))):
            raise results.build_other_mount_error(source, destination)
        results.check_destination(destination, is_folder=is_folder)
        is_alone = await self._is_sole_user() and not path_is_link(source)
        if is_folder and not is_alone:
            raise _build_shared_folder_error(source)
        if self.source.root and not is_alone:
            await block.runner.run(block.leasing.refuse_if_being_erased(block.place, block.ticket, self.timeout))
        opened = await open_files.find(block)
        if writing := open_files.name_one_being_written(opened):
            raise invalid("keep_as", f"{writing} is still open for writing; close it first")
        if is_folder:
            await links.refuse_link_to_temporary(block, "keep_as", self.timeout)
        if not is_same_mount:
            return await self._copy_and_rename_to_destination(source, root)
        await self._record_and_verify_keep()
        if is_alone:
            on_disk = block.runner.run_on_disk
            await on_disk(results.set_permissions_and_sync, source, source, destination, self.mode, opened)
        if is_alone and await self._is_sole_user():  # syncing can be slow, so another user may have appeared
            return await self._rename_and_fsync(source, self._record_rename)
        if is_folder:
            raise _build_shared_folder_error(source)
        return await self._copy_and_rename_to_destination(source, None)

    async def _is_sole_user(self) -> bool:
        """Return True if the block created the source, and the cluster confirms that nobody else uses it.

        Raises `LeaseLost` if the block's lease is lost.
        """
        block = self.block
        block.require_lease("keep_as")
        holder = block.lease_holder
        if holder.lease_block is None or not _may_rename(block):
            return False
        is_alone = await block.runner.run(
            block.leasing.is_alone(block.place, holder.session, holder.lease_block.lease, self.timeout)
        )
        block.require_lease("keep_as")
        return is_alone and _may_rename(block)  # another task may have called `hand_over` during the request

    async def _record_and_verify_keep(self) -> None:
        """Have the cluster record the destination as permanent.

        Raises `InvalidArgument` if this process and the cluster see different folders at the path of the destination's
        root.
        """
        block = self.block
        kept = await block.runner.run(
            block.leasing.keep(self.named, "", self.timeout, is_destination=True, labels=block.labels)
        )
        foreign = places.describe_cluster_mismatch(kept.place, kept.header.cluster_id)
        problem = foreign or places.describe_root_mismatch(kept.place, self.destination)
        if problem:
            raise invalid("path", problem)

    async def _rename_and_fsync(self, result: Path, note: Callable[[], None] = lambda: None) -> None:
        self.block.require_lease("keep_as")
        destination = places.to_local_path(self.destination)
        results.rename_to_destination(result, destination, is_in_root=bool(self.destination.root))
        note()
        await self.block.runner.run_on_disk(syncing.sync_parents, destination)

    def _record_rename(self) -> None:
        self.call.renamed_to = places.to_local_path(self.destination)
        self.block.is_kept_as = bool(self.destination.root)

    async def _note_copy(self, block: BlockState) -> None:
        """Have the block's file skip the trash. A failure is only logged, because the job's result matters more."""
        lease_block = block.lease_holder.lease_block
        if lease_block is None or not self.destination.root:
            return
        try:
            await block.runner.run(block.leasing.note_copy(lease_block.lease, self.timeout))
        except GarbageTruckError as error:
            logger.warning("%s may go to the trash, where an erasure of its copy misses it: %s", block, error)

    async def _copy_and_rename_to_destination(self, source: Path, far_root: str | None) -> None:
        """Copy the source into a `temp_file` on the destination's mount, and rename that copy to the destination.

        Several folders are tried for the copy. If the source is on another mount, the first choice is the destination's
        root, `far_root`. Otherwise the first choice is the default folder.

        The destination's own folder is tried only later, because it has a drawback. The cluster still tracks the copy
        for a while after the rename, and during that time an operator could not have that folder deleted.
        """
        destination = places.to_local_path(self.destination)
        on_disk = self.block.runner.run_on_disk
        problems = []
        in_roots = (self.destination.root and destination.parent, self.source.root and source.parent, self.source.root)
        other_folders = [str(each) for each in in_roots if each]
        for folder in dict.fromkeys((far_root, *other_folders)):
            known = folder or read_variable("GARBAGETRUCK_DIR")
            if known and not _is_on_mount_of(known, destination):
                continue
            async with AsyncExitStack() as stack:
                try:
                    made = await stack.enter_async_context(_temp_file_for_copy(self.block, folder, self.timeout))
                except (InvalidArgument, PermissionDenied, TargetOverlaps, Unavailable, OSError) as error:
                    if folder and not isinstance(error, UNUSABLE):
                        raise
                    problems.append(str(error))
                    continue
                copy = made.path
                if results.is_on_same_mount(copy, destination):
                    await self._note_copy(made)  # it is left behind if this program is killed
                    await on_disk(results.copy_into_open_file, source, copy.open("r+b"))
                    await on_disk(results.set_permissions_and_sync, copy, source, destination, self.mode)
                    if far_root:
                        await self._record_and_verify_keep()
                    await self._note_copy(self.block)  # only now, so that a failed copy costs the source no undo
                    return await self._rename_and_fsync(copy)
        problem = f"{source} has to be copied, and no temp_file can be made on the mount of {destination}"
        raise invalid("keep_as", ": ".join((problem, *problems[-1:])))


def _may_rename(block: BlockState) -> bool:
    """Return True if the block's thing may be renamed instead of copied.

    The block must have created it. If it is a fallback thing, no other block may be using it. Otherwise, the block must
    have called neither `hand_over` nor `keep`.
    """
    if not block.is_maker:
        return False
    if own := block.held[-1].fallback_thing:
        return not own.is_shared
    return not any(each.method in {"keep", "hand_over"} for each in block.calls)


@asynccontextmanager
async def _temp_file_for_copy(
    block: BlockState, folder: str | None, timeout: float | None
) -> AsyncIterator[BlockState]:
    """Yield the block of a new, leased file in `folder`, into which the source can be copied. Remove it afterwards.

    Without a `timeout`, taking the lease is retried through any outage.
    """
    terms = Terms(None, block.terms.ttl, block.terms.labels)
    while True:
        copy = BlockState(terms)
        creation = Creation(copy, folder, prefix=".", suffix="", mode=None, is_folder=False)
        copy.is_maker = True
        copy.is_kept_as = True
        copy.ticket = block.ticket  # the ticket exempts the lease from alarms and quotas
        try:
            await entering.enter_block(
                copy, lambda _: block.leasing, creation.begin, is_async=block.runner.may_suspend()
            )
            break
        except GarbageTruckError as error:
            if not block.leasing.should_retry(error, timeout):
                raise
        await block.runner.run(asyncio.sleep(KEEP_RETRY_S_MAX))
    try:
        yield copy
    finally:
        with suppress(OSError):  # a failed copy is removed right away, because it may have filled the disk
            copy.path.unlink()
        with suppress(GarbageTruckError):  # once the copy is renamed, losing its lease does no harm
            await ending.end_block(copy, None)


def _is_on_mount_of(folder: str, destination: Path) -> bool:
    return not is_object_url(folder) and results.is_on_same_mount(Path(folder, "_"), destination)


def _build_shared_folder_error(source: Path) -> InvalidArgument:
    problem = (
        f"{source} cannot be renamed, because others may still use the folder: it was made by a different `with`"
        " block, or a ticket was issued for it, or another program holds it"
    )
    return invalid("keep_as", f"{problem}; keep() it where it is, or copy it into a temp_dir and keep_as that")
