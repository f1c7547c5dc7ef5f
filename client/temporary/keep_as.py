"""The steps of `keep_as`. A program that is killed between any two leaves the old or the new content at the name.

1. The destination is checked, and its keep is recorded. From then on no cleanup deletes it. From another mount, the
   keep waits for the copy, which may find no room or no folder there.
2. A thing that this block has made on that mount, and alone claims, is renamed. Any other file is copied into a
   `temp_file`, which is renamed. A grace or a `keep_if` may promise the thing of `use` to somebody who has no lease.

Whatever has not got its name yet has a lease, so nothing else is left.
"""

import os
import stat
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from garbagetruck.base.roots import BUCKET_SCHEME
from garbagetruck.client.errors import InvalidArgument, PermissionDenied, TargetOverlaps, Unavailable, invalid
from garbagetruck.client.temporary import places, results
from garbagetruck.v1.temporary_pb2 import KeepResponse, Place

UNUSABLE = (InvalidArgument, PermissionDenied, TargetOverlaps, PermissionError)
"""What a folder raises in which this program may make no `temp_file`. The default may fail in other ways, too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepAs:
    """One call. The functions are its block's, and block or wait as that does."""

    source: Place
    destination: Place
    mode: int | None
    record_keep: Callable[[], Awaitable[KeepResponse]]
    is_alone: Callable[[], Awaitable[bool]]
    """Whether the block's lease is the only claim on the source. Raises if that lease is lost."""
    open_files: Callable[[], Awaitable[dict[int, str]]]
    link_problem: Callable[[], Awaitable[str]]
    require_lease: Callable[[], None]
    temp_file: Callable[[str | None], AbstractAsyncContextManager[Path]]
    on_disk: Callable[..., Awaitable[Any]]
    """Calls a function that may take long."""
    note_rename: Callable[[], None]

    async def run(self) -> None:
        source = places.path_of(self.source)
        destination = places.path_of(self.destination)
        is_folder = stat.S_ISDIR(kind := source.stat().st_mode)
        if not (is_folder or stat.S_ISREG(kind)):
            raise invalid("keep_as", f"{source} is neither a file nor a folder; write its content into a temp_file")
        is_near = results.is_on_same_mount(source, destination)
        root = self.destination.root
        if not is_near and (is_folder or not (root and _is_near(root, destination))):
            raise results.other_mount(source, destination)
        results.check_destination(destination, is_folder=is_folder)
        is_alone = await self.is_alone() and not source.is_symlink()
        if is_folder and not is_alone:
            raise _shared_folder(source)
        for file in (await self.open_files()).values():
            raise invalid("keep_as", f"{file} is still open for writing; close it first")
        if is_folder and (problem := await self.link_problem()):
            raise invalid("keep_as", problem)
        if not is_near:
            return await self._copy(source, root)
        await self._record()
        if is_alone:
            await self.on_disk(results.prepare, source, source, destination, self.mode)
        if is_alone and await self.is_alone():  # the disk may take long, so the cluster is asked again
            return await self._rename(source, self.note_rename)
        if is_folder:
            raise _shared_folder(source)
        return await self._copy(source, None)

    async def _record(self) -> None:
        kept = await self.record_keep()
        foreign = places.cluster_problem(kept.place, kept.header.cluster_id)
        if problem := foreign or places.sight_problem(kept.place, self.destination):
            raise invalid("path", problem)

    async def _rename(self, result: Path, note: Callable[[], None] = lambda: None) -> None:
        self.require_lease()
        folders = results.rename(result, places.path_of(self.destination), is_in_root=bool(self.destination.root))
        note()
        await self.on_disk(results.sync, *folders)

    async def _copy(self, source: Path, far_root: str | None) -> None:
        """Into the first folder on the destination's mount in which this program may make a `temp_file`.

        The default is first, or the `far_root` of another mount. The copy's resource outlasts its rename, so in the
        destination's own folder it would block an erasure of that.
        """
        destination = places.path_of(self.destination)
        problems = []
        in_roots = (self.destination.root and destination.parent, self.source.root and source.parent, self.source.root)
        for folder in dict.fromkeys((far_root, *(str(each) for each in in_roots if each))):
            if (known := folder or os.environ.get("GARBAGETRUCK_DIR")) and not _is_near(known, destination):
                continue
            async with AsyncExitStack() as stack:
                try:
                    copy = await stack.enter_async_context(self.temp_file(folder))
                except (InvalidArgument, PermissionDenied, TargetOverlaps, Unavailable, OSError) as error:
                    if folder and not isinstance(error, UNUSABLE):
                        raise
                    problems.append(str(error))
                    continue
                if results.is_on_same_mount(copy, destination):
                    await self.on_disk(results.copy, source, copy.open("r+b"))
                    await self.on_disk(results.prepare, copy, source, destination, self.mode)
                    if far_root:
                        await self._record()
                    return await self._rename(copy)
        problem = f"{source} has to be copied, and no temp_file can be made on the mount of {destination}"
        raise invalid("keep_as", ": ".join((problem, *problems[-1:])))


def _is_near(folder: str, destination: Path) -> bool:
    return not folder.startswith(BUCKET_SCHEME) and results.is_on_same_mount(Path(folder, "_"), destination)


def _shared_folder(source: Path) -> InvalidArgument:
    problem = f"{source} is a folder that another block has made, or that has a ticket or another holder"
    return invalid("keep_as", f"{problem}; keep() it where it is, or copy it into a temp_dir and keep_as that")
