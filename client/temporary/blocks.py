"""The context managers that `temp_dir`, `temp_file` and `use` return, as users see them.

Each method only leads to the module that has its rule. The package's first page lists these modules.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self, cast, override

from garbagetruck.client.connection.portal import CANNOT_WAIT
from garbagetruck.client.connection.process import may_block_this_thread
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.lease import Lease
from garbagetruck.client.records.leases import Duration
from garbagetruck.client.temporary import end_ticket, ending, entering, hand_over, keep, keep_as, places, using
from garbagetruck.client.temporary.calls import Call, Stage, run_without_loop
from garbagetruck.client.temporary.creating import Creation
from garbagetruck.client.temporary.entering import Borrow
from garbagetruck.client.temporary.places import Location
from garbagetruck.client.temporary.state import BlockState, Held, Terms
from garbagetruck.v1.temporary_pb2 import Place


class AsyncTemporary(Protocol):
    """The type of the value that `async with` gives you for `temp_file`, `temp_dir` and `use`.

    At run time the value is a `Temporary`. This protocol tells type checkers and editors that its methods must be
    awaited.
    """

    @property
    def path(self) -> Path:
        """The absolute path of the file or folder.

        Raises:
            TypeError: The object is in a bucket. Use `bucket` and `key` instead.
            RuntimeError: The block has not been entered yet.
        """

    @property
    def bucket(self) -> str:
        """The name of the bucket, or of the container. For a local file or folder, this raises `TypeError`."""

    @property
    def key(self) -> str:
        """The name of the object or blob, which ends with a slash if it is a prefix.

        For a local file or folder, this raises `TypeError`.
        """

    @property
    def lease(self) -> Lease | None:
        """The block's lease, which has `lost` and `fencing_token`.

        It is None if the file was already permanent. With `fallback=True` it is the lease of the folder above, or None
        in the system's temporary folder.
        """

    def __fspath__(self) -> str: ...
    def __truediv__(self, name: str | os.PathLike[str]) -> Path: ...
    async def keep(self, *, timeout: float | None = None) -> None:
        """Make the file or folder permanent under its current name, whatever the block does afterwards.

        What you have written so far is first synced to the disk, so it survives a power failure.

        Args:
            timeout: The time limit in seconds. By default the call waits through any outage of the cluster.

        Raises:
            InvalidArgument: The file is inside a temporary folder, or the block has `fallback=True`. Use `keep_as`
                instead. Or the folder has a symbolic link to something temporary.
            OSError: The disk has failed, so nothing is kept.
            LeaseLost: The file may already have been deleted.
            Gone: The file had no lease, and was removed before the keep was recorded.
            Refused: The file is being erased, or the cluster cannot record the keep, as when your grant forbids it.
            OutcomeUnknown: `timeout` has passed. The keep may still take effect. `Unavailable` is possible, too.
            RuntimeError: The block is not open.

        Example:
            async with garbagetruck.temp_file(suffix=".txt") as report:
                report.path.write_text("done")
                await report.keep()
        """

    async def keep_as(self, path: Location, *, mode: int | None = None, timeout: float | None = None) -> None:
        """Make the file or folder permanent under a new name, and atomically replace any file that has that name.

        After a crash, `path` has either the old or the new content. If this block created the file on the same mount,
        is its only holder, and has called neither `keep` nor `hand_over`, the file is renamed, and its temporary path
        no longer exists. Otherwise the file is copied. A folder is never copied. Close the file before this call.

        Args:
            path: The destination, which must be in a root or on the same mount. Missing folders are created.
            mode: The result's permissions, such as 0o640. The default is those of the replaced file, or else set by the
                umask.
            timeout: The time limit in seconds for each request to the cluster. By default the call waits through any
                outage.

        Raises:
            TargetInUse: A lease's cleanup would delete `path`. `TargetOverlaps` and `ResourceBeingCleaned` also mean
                this. The latter is raised, too, if the source or `path` is being erased.
            InvalidArgument: The source or `path` is in a bucket, `path` is on another mount and outside all roots, a
                file is still open for writing, or a folder would have to be copied.
            FileExistsError: The source is a folder, and `path` already exists.
            LeaseLost: The source may already have been deleted.
            Unavailable: `timeout` has passed. `OutcomeUnknown` is possible, too.
            RuntimeError: The block is not open.

        Example:
            async with garbagetruck.temp_file() as avatar:
                avatar.path.write_bytes(b"picture")
                await avatar.keep_as(avatar.path.parent / "avatars/7.jpg")
        """

    async def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str:
        """Create a ticket: a string that protects the file or folder after this block, for another program to use.

        The receiver passes the ticket to `use`. Treat the ticket like a password. Close the file before
        this call, and make one call for each receiver. If the call raises or is cancelled, the client ends any ticket
        that it has created for a temporary file, so you can simply call it again.

        Args:
            ttl: How long the ticket lasts unless the receiver ends it, in seconds or as a string such as "7d". The
                maximum is 30 days.
            timeout: The time limit in seconds. By default the call waits through any outage of the cluster. With
                `fail_fast`, the default is the client's timeout.

        Returns:
            The new ticket.

        Raises:
            InvalidArgument: `ttl` is not valid, the block has `fallback=True`, or the folder has a symbolic link to
                something temporary.
            OSError: The file cannot be synced to the disk, which happens before the ticket is made.
            ResourceBeingCleaned: The file is being erased.
            LeaseLost: The file may already have been deleted.
            Unavailable: The time limit has passed. Retry within the block. `OutcomeUnknown` is possible, too.
            RuntimeError: The block is not open.

        Example:
            async with garbagetruck.temp_file(suffix=".jpg") as upload:
                upload.path.write_bytes(b"picture")
                ticket = await upload.hand_over("7d")
        """

    async def end_ticket(self) -> None:
        """End the ticket that was passed to `use`, so that the file can be deleted after this block.

        Call it last, once the result of your work is saved. The block itself protects the file until it ends. The
        request waits up to 50 ms for that end. If the cluster does not respond, the client ends the ticket later, or
        the ticket expires.

        Raises:
            InvalidArgument: The block was not entered with a ticket.
            LeaseLost: The file may already have been deleted.
            RuntimeError: The block is not open, or another of its calls is unfinished or has failed in another task.

        Example:
            async with garbagetruck.use(ticket) as upload:
                await upload.keep_as(upload.path.parent / "picture.jpg")
                await upload.end_ticket()
        """


class Temporary(ShortTracebacks, ABC):
    """A file, folder, object or prefix that is protected from deletion during one `with` block.

    `temp_file`, `temp_dir` and `use` return this context manager. You can enter it only once. Under `async with`,
    await its methods. `str()` returns the path or URL. For a local file or folder, you can pass the object wherever a
    path is expected, as in `open(file)` or `folder / "name"`.
    """

    def __init__(self, borrow: Borrow, terms: Terms) -> None:
        self._borrow = borrow
        self._state = BlockState(terms)

    @property
    def path(self) -> Path:
        """The absolute path of the file or folder.

        Raises:
            TypeError: The object is in a bucket. Use `bucket` and `key` instead.
            RuntimeError: The block has not been entered yet.
        """
        return self._state.path

    @property
    def bucket(self) -> str:
        """The name of the bucket, or of the container. For a local file or folder, this raises `TypeError`."""
        return self._require_bucket_location().root.partition("://")[2]

    @property
    def key(self) -> str:
        """The name of the object or blob, which ends with a slash if it is a prefix.

        For a local file or folder, this raises `TypeError`.
        """
        return self._require_bucket_location().path

    @property
    def lease(self) -> Lease | None:
        """The block's lease, which has `lost` and `fencing_token`.

        It is None if the file was already permanent. With `fallback=True` it is the lease of the folder above, or None
        in the system's temporary folder.
        """
        folder = self._state.scratch_folder
        lease_blocks = [folder.lease_block] if folder else self._state.list_lease_blocks()
        return lease_blocks[-1].lease if lease_blocks else None

    def __fspath__(self) -> str:
        return str(self.path)

    def __truediv__(self, name: str | os.PathLike[str]) -> Path:
        return self.path / name

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(f"a Temporary has no {name!r}; it is not an open file, so use its `path`", name=name)

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Temporary cannot be passed on; pass its path while the block is open, or a hand_over() ticket"
        )

    @override
    def __str__(self) -> str:
        return str(self._state)

    @override
    def __repr__(self) -> str:
        return f"<Temporary {self if self._state.held else 'that is not entered yet'}>"

    def _require_bucket_location(self) -> Place:
        place = self._state.place
        if not places.is_in_bucket(place):
            raise TypeError(f"{self} is not in a bucket; use its `path`")
        return place

    # -- The program's calls -------------------------------------------------------------------------------------------

    def keep(self, *, timeout: float | None = None) -> None:
        """Make the file or folder permanent under its current name, whatever the block does afterwards.

        What you have written so far is first synced to the disk, so it survives a power failure.

        Args:
            timeout: The time limit in seconds. By default the call waits through any outage of the cluster.

        Raises:
            InvalidArgument: The file is inside a temporary folder, or the block has `fallback=True`. Use `keep_as`
                instead. Or the folder has a symbolic link to something temporary.
            OSError: The disk has failed, so nothing is kept.
            LeaseLost: The file may already have been deleted.
            Gone: The file had no lease, and was removed before the keep was recorded.
            Refused: The file is being erased, or the cluster cannot record the keep, as when your grant forbids it.
            OutcomeUnknown: `timeout` has passed. The keep may still take effect. `Unavailable` is possible, too.
            RuntimeError: The block is not open.

        Example:
            with garbagetruck.temp_file(suffix=".txt") as report:
                report.path.write_text("done")
                report.keep()
        """
        block = self._state
        block.require_open_and_not_renamed("keep")
        with block.calls.add("keep") as call:
            keep.validate(block)
        return cast("None", self._run_or_return_coroutine(call, partial(keep.run, block, timeout)))

    def keep_as(self, path: Location, *, mode: int | None = None, timeout: float | None = None) -> None:
        """Make the file or folder permanent under a new name, and atomically replace any file that has that name.

        After a crash, `path` has either the old or the new content. If this block created the file on the same mount,
        is its only holder, and has called neither `keep` nor `hand_over`, the file is renamed, and its temporary path
        no longer exists. Otherwise the file is copied. A folder is never copied. Close the file before this call.

        Args:
            path: The destination, which must be in a root or on the same mount. Missing folders are created.
            mode: The result's permissions, such as 0o640. The default is those of the replaced file, or else set by the
                umask.
            timeout: The time limit in seconds for each request to the cluster. By default the call waits through any
                outage.

        Raises:
            TargetInUse: A lease's cleanup would delete `path`. `TargetOverlaps` and `ResourceBeingCleaned` also mean
                this. The latter is raised, too, if the source or `path` is being erased.
            InvalidArgument: The source or `path` is in a bucket, `path` is on another mount and outside all roots, a
                file is still open for writing, or a folder would have to be copied.
            FileExistsError: The source is a folder, and `path` already exists.
            LeaseLost: The source may already have been deleted.
            Unavailable: `timeout` has passed. `OutcomeUnknown` is possible, too.
            RuntimeError: The block is not open.

        Example:
            with garbagetruck.temp_file() as avatar:
                avatar.path.write_bytes(b"picture")
                avatar.keep_as(avatar.path.parent / "avatars/7.jpg")
        """
        block = self._state
        block.require_open("keep_as")
        with block.calls.add("keep_as", str(path)) as call:
            typed = keep_as.validate(block, path, mode)
        steps = partial(keep_as.run, block, call, typed, mode, timeout)
        return cast("None", self._run_or_return_coroutine(call, steps))

    def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str:
        """Create a ticket: a string that protects the file or folder after this block, for another program to use.

        The receiver passes the ticket to `use`. Treat the ticket like a password. Close the file before
        this call, and make one call for each receiver. If the call raises or is cancelled, the client ends any ticket
        that it has created for a temporary file, so you can simply call it again.

        Args:
            ttl: How long the ticket lasts unless the receiver ends it, in seconds or as a string such as "7d". The
                maximum is 30 days.
            timeout: The time limit in seconds. By default the call waits through any outage of the cluster. With
                `fail_fast`, the default is the client's timeout.

        Returns:
            The new ticket.

        Raises:
            InvalidArgument: `ttl` is not valid, the block has `fallback=True`, or the folder has a symbolic link to
                something temporary.
            OSError: The file cannot be synced to the disk, which happens before the ticket is made.
            ResourceBeingCleaned: The file is being erased.
            LeaseLost: The file may already have been deleted.
            Unavailable: The time limit has passed. Retry within the block. `OutcomeUnknown` is possible, too.
            RuntimeError: The block is not open.

        Example:
            with garbagetruck.temp_file(suffix=".jpg") as upload:
                upload.path.write_bytes(b"picture")
                ticket = upload.hand_over("7d")
        """
        block = self._state
        block.require_open_and_not_renamed("hand_over")
        with block.calls.add("hand_over") as call:
            ttl_ms = hand_over.validate(block, ttl)
        return cast("str", self._run_or_return_coroutine(call, partial(hand_over.run, block, ttl_ms, timeout)))

    def end_ticket(self) -> None:
        """End the ticket that was passed to `use`, so that the file can be deleted after this block.

        Call it last, once the result of your work is saved. The block itself protects the file until it ends. The
        request waits up to 50 ms for that end. If the cluster does not respond, the client ends the ticket later, or
        the ticket expires.

        Raises:
            InvalidArgument: The block was not entered with a ticket.
            LeaseLost: The file may already have been deleted.
            RuntimeError: The block is not open, or another of its calls is unfinished or has failed in another task.

        Example:
            with garbagetruck.use(ticket) as upload:
                upload.keep_as(upload.path.parent / "picture.jpg")
                upload.end_ticket()
        """
        block = self._state
        block.require_open("end_ticket")
        end_ticket.validate(block)
        steps = partial(end_ticket.run, block)
        return cast("None", self._run_or_return_coroutine(block.calls.add("end_ticket"), steps))

    def _run_or_return_coroutine[T](self, call: Call, steps: Callable[[], Coroutine[Any, Any, T]]) -> T | Awaitable[T]:
        """Run `steps` and track its progress in `call`. If the caller will await, return the coroutine instead."""

        async def run() -> T:
            with call:
                call.stage = Stage.RUNNING
                result = await steps()
                call.stage = Stage.DONE
                return result

        return run() if self._state.runner.may_suspend() else run_without_loop(run())

    # -- The block -----------------------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if not may_block_this_thread():
            raise RuntimeError(f"{CANNOT_WAIT}, and so cannot begin a block")
        run_without_loop(entering.enter_block(self._state, self._borrow, self._begin, is_async=False))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        run_without_loop(ending.end_block(self._state, error))

    async def __aenter__(self) -> AsyncTemporary:
        await entering.enter_block(self._state, self._borrow, self._begin, is_async=True)
        return cast("AsyncTemporary", self)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._state.calls and isinstance(error, Exception | None):
                await self._state.calls.wait_for("hand_over")  # the ticket has to exist before the lease ends
        finally:
            await ending.end_block(self._state, error)

    @abstractmethod
    def _begin(self) -> Awaitable[None]:
        """Take the leases and file locks that protect the thing, and record them in the block's state."""


class New(Temporary):
    """The context manager of `temp_dir` and `temp_file`.

    It leases a random path, and then creates the folder or file.
    """

    def __init__(
        self,
        borrow: Borrow,
        terms: Terms,
        folder: Location | None,
        *,
        prefix: str | None,
        suffix: str | None,
        mode: int | None,
        is_folder: bool,
        fallback: bool = False,
    ) -> None:
        super().__init__(borrow, terms)
        self._state.is_maker = True
        self._creation = Creation(
            self._state, folder, prefix=prefix, suffix=suffix, mode=mode, is_folder=is_folder, has_fallback=fallback
        )

    @override
    def _begin(self) -> Awaitable[None]:
        return self._creation.begin()


class Existing(Temporary):
    """The context manager of `use`. `named` is a path, a URL, a ticket or another `Temporary`."""

    def __init__(self, borrow: Borrow, terms: Terms, named: object) -> None:
        super().__init__(borrow, terms)
        self._location = str(named) if isinstance(named, Temporary) else named
        self._state.ticket = using.parse_ticket(named)

    @override
    def _begin(self) -> Awaitable[None]:
        return using.begin(self._state, self._location)


def protected_location(block: Temporary) -> Held:
    """Return the location, lease and lock of an entered block.

    Only the command line needs this. It is a function, so that it does not become a public method of `Temporary`.
    """
    return block._state.held[-1]  # noqa: SLF001
