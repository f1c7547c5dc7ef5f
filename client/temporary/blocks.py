"""The context managers that `temp_dir`, `temp_file`, `use` and `take_over` return.

A *block* is one such `with` statement, and its *thing* is the file, folder, object or prefix that it protects.

- A new thing is leased before it is created, and is created only where the cluster can delete it. The exception is a
  block with `fallback=True` that gets no response from the cluster (see `fallback_things`).
- A leased local thing is also locked where possible, so that no fault of the client or the cluster deletes it during
  its block (I18).
- `keep` releases the block's own lease. A second lease would register the cleanup again after a restore (I14).
- A block ends its ticket only if it is a `take_over` that completes, or if the program calls `end_ticket`. The ticket
  ends before the block's lease does, unless that request fails and has to be sent again later.

Each operation is written once, as a coroutine. Under a plain `with`, the coroutine makes blocking calls instead of
awaiting, so it never suspends and needs no event loop.
"""

import asyncio
import base64
import os
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self, TypeVar, cast

from typing_extensions import override

from garbagetruck.base.in_use import Lock
from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.roots import TICKET_PREFIX
from garbagetruck.base.variables import read_variable
from garbagetruck.client.connection.caller import build_message, to_seconds
from garbagetruck.client.connection.outage import BriefWait, NoAnswerInTime
from garbagetruck.client.connection.portal import CANNOT_WAIT
from garbagetruck.client.connection.process import is_forked, may_block_this_thread
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    GarbageTruckError,
    Gone,
    InvalidArgument,
    LeaseEnded,
    LeaseLost,
    LeaseNotFound,
    PermissionDenied,
    Refused,
    ResourceBeingCleaned,
    ResourceNotFound,
    TargetOverlaps,
    Unavailable,
    invalid,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.records import Cleanup, Duration, LeaseRequest
from garbagetruck.client.records.translate import to_milliseconds
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX, Block
from garbagetruck.client.temporary import buffers, fallback_things, places, results
from garbagetruck.client.temporary.calls import Call, Calls, Stage, has_running_loop, run_without_loop
from garbagetruck.client.temporary.fallback_things import FallbackThing
from garbagetruck.client.temporary.keep_as import KeepAs
from garbagetruck.client.temporary.leasing import Folder, Leasing, logger
from garbagetruck.client.temporary.places import Location
from garbagetruck.v1.temporary_pb2 import Place

T = TypeVar("T")

OWNER_LOOKUPS_MAX = 3
"""How many times `use` looks up a path's resource, if the resource changes between the lookup and the acquire."""
DESCRIPTORS_PER_YIELD = 50
"""How many file descriptors the search for this process's open files checks before it yields to the event loop.

The search runs on the event loop, because on a separate thread it would have to wait for the GIL after each descriptor.
"""
MODE_MAX = 0o7777
END_UNDELIVERED_TICKET_S = 1.0
"""After a failed `hand_over`, how long the block's exit waits for the cluster to end the undelivered ticket.

If the ticket has not ended by then, later heartbeats keep trying.
"""
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
TICKET = re.compile(rf"{TICKET_PREFIX}[\w-]{{40,}}")
USED_BEFORE = (
    "was used before. Either the message with the ticket was delivered twice, or an operator ended the ticket, or "
    "two receivers share it; call hand_over once for each receiver"
)
STAYS_OPEN = "stays open, because a call in its `with` block has failed; if the job is done anyway, call end_ticket"
STILL_OPEN = (
    "is still open for writing, so a receiver may get only a part; close it before hand_over. Otherwise the client"
    " has to search all Python objects to flush it, which takes about 0.1 s per million objects"
)
AVOID_LINK = "replace the link by a copy, or make it relative if it points within the folder"
NOT_THERE = (
    "is gone, or was never written; a temporary file or folder is deleted after its block, unless you call hand_over "
    "or keep"
)
FORKED_IN_BLOCK = (
    "this process was forked within a block of temp_dir, temp_file, use or take_over, and cannot reach the cluster. "
    'Start it with multiprocessing.get_context("spawn"). Do so for a pool, too, which may fork at its first job or '
    "while another thread is in a block. A forked child may only write into the folder of its parent's open block"
)


@dataclass(frozen=True, slots=True)
class Terms:
    """The options that the program has passed for a block's lease."""

    grace: Duration | None
    ttl: Duration
    labels: Mapping[str, str]


@dataclass(slots=True)
class Held:
    """A path or URL that a `with` block protects, with its lease and its file lock.

    A permanent file has no lease and no lock.
    """

    place: Place
    is_part: bool = False
    """True if the location lies inside a leased folder or prefix, instead of having its own resource."""
    is_kept_part: bool = False
    """True if the location lies inside a folder or prefix, and is already permanent."""
    block: Block | None = None
    lock: Lock | None = None
    fallback_thing: FallbackThing | None = None
    """The temporary file or folder that is at this location or contains it, if it was created with `fallback=True`."""


class AsyncTemporary(Protocol):
    """The type of the value that `async with` gives you for `temp_file`, `temp_dir`, `use` and `take_over`.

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

        It is None if the file was already permanent, or if `fallback=True` has put it into the system's temporary
        folder.
        """

    def __fspath__(self) -> str: ...
    def __truediv__(self, name: str | os.PathLike[str]) -> Path: ...
    async def keep(self, *, timeout: float | None = None) -> None:
        """Make the file or folder permanent under its current name, whatever the block does afterwards.

        If the file has no lease, and the cluster refuses to record the keep, this only logs a warning, unless another
        lease may delete the file.

        Args:
            timeout: The time limit in seconds. By default the call waits through any outage of the cluster.

        Raises:
            InvalidArgument: The file is inside a temporary folder, or the block has `fallback=True`. Use `keep_as`
                instead.
            LeaseLost: The file may already have been deleted.
            Gone: The file had no lease, and was removed before the keep was recorded.
            Refused: The file is being erased. Or the keep cannot be recorded, and another lease may delete the file.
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

        The receiver passes the ticket to `use` or `take_over`. Treat the ticket like a password. Close the file before
        this call, and make one call for each receiver. If the call raises or is cancelled, the client ends any ticket
        that it has created for a temporary file, so you can simply call it again.

        Args:
            ttl: How long the ticket lasts unless the receiver ends it, in seconds or as a string such as "7d". The
                maximum is 30 days.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The new ticket.

        Raises:
            InvalidArgument: `ttl` is not valid, or the block has `fallback=True`.
            ResourceBeingCleaned: The file is being erased.
            LeaseLost: The file may already have been deleted.
            Unavailable: The cluster cannot be reached. Retry within the block. `OutcomeUnknown` is possible, too.
            RuntimeError: The block is not open.

        Example:
            async with garbagetruck.temp_file(suffix=".jpg") as upload:
                upload.path.write_bytes(b"picture")
                ticket = await upload.hand_over("7d")
        """

    async def end_ticket(self) -> None:
        """End the ticket that was passed to `use` or `take_over`, so that the file can be deleted after this block.

        Call it last, once the result of your work is saved. The block itself protects the file until it ends. If the
        cluster does not respond, the client ends the ticket later, or the ticket expires.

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

    `temp_file`, `temp_dir`, `use` and `take_over` return this context manager. You can enter it only once. Under `async
    with`, await its methods. `str()` returns the path or URL. For a local file or folder, you can pass the object
    wherever a path is expected, as in `open(file)` or `folder / "name"`.
    """

    _leasing: Leasing
    _session: Session
    _takes_over = False
    _is_kept_as = False
    """True if `keep_as` has renamed this file or folder to a path in a root, or if this is the copy that `keep_as`
    makes.
    """
    _brief_wait: BriefWait | None = None
    """The short time limit on requests while a file or folder with `fallback=True` is being leased. Otherwise None."""

    def __init__(self, borrow: Callable[["Temporary"], Leasing], terms: Terms) -> None:
        self._borrow = borrow
        self._terms = terms
        self._ticket = ""
        self._held: list[Held] = []
        """The locations that this block protects.

        The block's own file or folder is last. Before it come any temporary folders that its path leads through.
        """
        self._fallback_things: list[FallbackThing] = []
        """The temporary files and folders that this block uses, and that were created with `fallback=True`.

        They are not deleted while this block uses them.
        """
        self._calls = Calls()
        self._is_async = False
        self._is_open = False

    @property
    def path(self) -> Path:
        """The absolute path of the file or folder.

        Raises:
            TypeError: The object is in a bucket. Use `bucket` and `key` instead.
            RuntimeError: The block has not been entered yet.
        """
        place = self._require_place()
        if places.is_in_bucket(place):
            raise TypeError(f"{self} is in a bucket, and has no path; use its `bucket` and `key`")
        return places.to_local_path(place)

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

        It is None if the file was already permanent, or if `fallback=True` has put it into the system's temporary
        folder.
        """
        blocks = self._lease_context_managers()
        return blocks[-1].lease if blocks else None

    def _lease_context_managers(self) -> list[Block]:
        """Return the context manager (a `Block` of the session) for each lease that this object holds."""
        return [each.block for each in self._held if each.block]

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
        return places.format_path_or_url(self._require_place())

    @override
    def __repr__(self) -> str:
        return f"<Temporary {self if self._held else 'that is not entered yet'}>"

    def _require_place(self) -> Place:
        """Return the location of the protected file, folder or object. Raise `RuntimeError` before the block is
        entered.
        """
        if not self._held:
            raise RuntimeError(
                "a Temporary has no path before its block begins; write `with garbagetruck.temp_dir() as work:`"
            )
        return self._held[-1].place

    @property
    def _block(self) -> Block | None:
        return self._held[-1].block

    @property
    def _is_kept(self) -> bool:
        return self._held[-1].is_kept_part or bool(self._calls.find(Stage.DONE, "keep"))

    @property
    def _labels(self) -> Mapping[str, str]:
        return self._terms.labels or self._leasing.caller.world.labels

    @property
    def _may_rename(self) -> bool:
        """True if `keep_as` may rename the file or folder instead of copying it.

        This block must have created it. If it was created with `fallback=True`, no other block may be using it.
        Otherwise, the block must have called neither `hand_over` nor `keep`.
        """
        if not isinstance(self, New):
            return False
        if own := self._held[-1].fallback_thing:
            return not own.is_shared
        return not any(each.method in {"keep", "hand_over"} for each in self._calls)

    def _require_bucket_location(self) -> Place:
        place = self._require_place()
        if not places.is_in_bucket(place):
            raise TypeError(f"{self} is not in a bucket; use its `path`")
        return place

    # -- Keeping -------------------------------------------------------------------------------------------------------

    def keep(self, *, timeout: float | None = None) -> None:
        """Make the file or folder permanent under its current name, whatever the block does afterwards.

        If the file has no lease, and the cluster refuses to record the keep, this only logs a warning, unless another
        lease may delete the file.

        Args:
            timeout: The time limit in seconds. By default the call waits through any outage of the cluster.

        Raises:
            InvalidArgument: The file is inside a temporary folder, or the block has `fallback=True`. Use `keep_as`
                instead.
            LeaseLost: The file may already have been deleted.
            Gone: The file had no lease, and was removed before the keep was recorded.
            Refused: The file is being erased. Or the keep cannot be recorded, and another lease may delete the file.
            OutcomeUnknown: `timeout` has passed. The keep may still take effect. `Unavailable` is possible, too.
            RuntimeError: The block is not open.

        Example:
            with garbagetruck.temp_file(suffix=".txt") as report:
                report.path.write_text("done")
                report.keep()
        """
        self._require_open_and_not_renamed("keep")
        with self._calls.add("keep") as call:
            if self._held[-1].fallback_thing:
                raise fallback_things.build_fallback_forbids_error(
                    "keep", "it cannot be kept where it is", "call keep_as for a file"
                )
            if self._held[-1].is_part and not self._is_kept:
                remedy = (
                    "copy it to a key outside the folder"
                    if places.is_in_bucket(self._require_place())
                    else "use keep_as"
                )
                raise invalid("keep", f"{self} is part of a leased folder; keep the folder, or {remedy}")
        return cast("None", self._run_or_return_coroutine(call, partial(self._keep_and_check, timeout)))

    async def _keep_and_check(self, timeout: float | None) -> None:
        """Make the file, folder or object permanent, and then check the result.

        Raises `Gone` if it had no lease and has vanished. Logs a warning if it has a symbolic link to something
        temporary.
        """
        await self._run(self._keep(timeout))
        place = self._require_place()
        if self._block is None and places.is_missing(place):  # no lease protected the file before the keep
            raise Gone(f"{self} was removed before it was kept")
        with suppress(OSError, RuntimeError):  # the keep has succeeded, so a failed check must not raise
            may_have_links = not places.is_in_bucket(place) and (self.path.is_dir() or self.path.is_symlink())
            if may_have_links:
                problem = await self._describe_link_to_temporary(timeout, stays=True)
                if problem:
                    logger.warning("%s", problem)

    async def _describe_link_to_temporary(self, timeout: float | None, *, stays: bool) -> str:
        """Describe a symbolic link in this file or folder that depends on another temporary path. Return "" if there is
        none.

        `stays` is True if this file or folder keeps its name, and False if it is about to be renamed.
        """
        find_links = partial(results.find_links_to_temporary, self.path, stays)
        # The search gets its own thread, because the event loop's default thread pool may be full.
        links = await self._run_blocking_io(find_links, pool=ThreadPoolExecutor(1))
        for name, link in links.items():
            with suppress(GarbageTruckError):
                owner = await self._run(
                    self._leasing.find_owner(places.split_into_root_and_path(str(name)), "", "", timeout)
                )
                if owner.is_kept:
                    continue
            return f"{link} is a link to or through the temporary {name}; {AVOID_LINK}"
        return ""

    async def _keep(self, timeout: float | None) -> None:
        if self._is_kept:
            return
        place = self._require_place()
        if self._block is not None:
            self._block.record_file_location(place)
            await self._release_lease_and_keep(self._block.lease, timeout)
        elif place.root or place.mount:
            await self._leasing.keep_if_possible(place, self._ticket, timeout)

    async def _release_lease_and_keep(self, lease: Lease, timeout: float | None) -> None:
        if lease.lost.is_set():
            raise lease.loss()
        try:
            await self._session.release(lease, keep_resource=True, timeout=timeout)
        except (LeaseEnded, LeaseNotFound):
            raise lease.loss() from None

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
        self._require_open("keep_as")
        with self._calls.add("keep_as", str(path)) as call:
            typed = self._validate_destination(path, mode)
        return cast("None", self._run_or_return_coroutine(call, partial(self._keep_as, call, typed, mode, timeout)))

    def _validate_destination(self, path: Location, mode: int | None) -> Path:
        """Check the arguments of `keep_as`, and return the destination as an absolute path with its links
        unresolved.
        """
        _check_mode(mode)
        typed = places.parse_location(path, "path")
        if places.is_in_bucket(self._require_place()) or is_object_url(typed):
            remedy = "copy it to its key with your own client, or keep() it where it is"
            raise invalid("path", f"keep_as works only between paths, because a bucket cannot rename; {remedy}")
        ends_with_slash = os.fsdecode(path).endswith(("/", os.sep))
        if ends_with_slash and not (self.path.is_dir() or self._calls.renamed_to):
            raise invalid("path", f"{typed}/ names a folder; give the name of the file, too")
        return Path(typed)

    async def _keep_as(self, call: Call, typed: Path, mode: int | None, timeout: float | None) -> None:
        destination = places.place_of_destination(typed)
        fallback_things.check_destination(destination)
        if self._held[-1].fallback_thing:
            fallback_things.check_keep_as(self.path, destination)
        destination = await self._rebase_on_outermost_root(destination)
        if self._calls.renamed_to == places.to_local_path(destination) and places.is_missing(self._require_place()):
            return  # an earlier `keep_as` has already renamed the source to this destination
        self._require_open_and_not_renamed("keep_as")
        self._require_lease("keep_as")
        if places.is_missing(self._require_place()):  # a cleanup may have deleted the source
            await self._run(self._confirm_lease(timeout))
        named = places.use_callers_root_spelling(destination, typed)
        if self._require_place().root and not destination.root:
            # The destination must be on the same mount as the source, where the source's root is visible. So that mount
            # cannot be hiding the marker files by which a root is recognized.
            named.mount_point = ""

        def record_rename() -> None:
            call.renamed_to = places.to_local_path(destination)
            self._is_kept_as = bool(destination.root)

        await KeepAs(
            source=self._require_place(),
            destination=destination,
            mode=mode,
            record_keep=lambda: self._run(
                self._leasing.keep(named, "", timeout, is_destination=True, labels=self._labels)
            ),
            is_alone=partial(self._is_sole_user, timeout),
            refuse_if_being_erased=lambda: self._run(
                self._leasing.refuse_if_being_erased(self._require_place(), self._ticket, timeout)
            ),
            open_files=self._find_files_open_for_writing,
            link_problem=partial(self._describe_link_to_temporary, timeout, stays=False),
            require_lease=partial(self._require_lease, "keep_as"),
            temp_file=partial(self._temp_file_for_copy, timeout=timeout),
            on_disk=self._run_blocking_io,
            record_rename=record_rename,
        ).run()

    async def _is_sole_user(self, timeout: float | None) -> bool:
        """Return True if this block created the file or folder, and the cluster confirms that nobody else uses it."""
        self._require_lease("keep_as")
        if self._block is None or not self._may_rename:
            return False
        is_alone = await self._run(
            self._leasing.is_alone(self._require_place(), self._session, self._block.lease, timeout)
        )
        self._require_lease("keep_as")
        return is_alone and self._may_rename  # another task may have called `hand_over` during the request

    @asynccontextmanager
    async def _temp_file_for_copy(self, folder: str | None, timeout: float | None) -> AsyncIterator[Path]:
        """Yield the path of a new, leased file in `folder`, into which `keep_as` can copy. Remove it afterwards.

        Without a `timeout`, taking the lease is retried through any outage.
        """
        terms = Terms(None, self._terms.ttl, self._terms.labels)
        while True:
            file = New(lambda _: self._leasing, terms, folder, prefix=".", suffix="", mode=None, is_folder=False)
            file._is_kept_as = True  # noqa: SLF001
            file._ticket = self._ticket  # noqa: SLF001 - the ticket exempts the lease from alarms and quotas
            try:
                await file._enter(is_async=self._should_return_coroutines())  # noqa: SLF001 - as in this block
                break
            except GarbageTruckError as error:
                if not self._leasing.should_retry(error, timeout):
                    raise
            await self._run(asyncio.sleep(KEEP_RETRY_S_MAX))
        try:
            yield file.path
        finally:
            with suppress(OSError):  # a failed copy is removed right away, because it may have filled the disk
                file.path.unlink()
            with suppress(GarbageTruckError):  # once the copy is renamed, losing its lease does no harm
                await file._exit(None)  # noqa: SLF001

    # -- Tickets -------------------------------------------------------------------------------------------------------

    def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str:
        """Create a ticket: a string that protects the file or folder after this block, for another program to use.

        The receiver passes the ticket to `use` or `take_over`. Treat the ticket like a password. Close the file before
        this call, and make one call for each receiver. If the call raises or is cancelled, the client ends any ticket
        that it has created for a temporary file, so you can simply call it again.

        Args:
            ttl: How long the ticket lasts unless the receiver ends it, in seconds or as a string such as "7d". The
                maximum is 30 days.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The new ticket.

        Raises:
            InvalidArgument: `ttl` is not valid, or the block has `fallback=True`.
            ResourceBeingCleaned: The file is being erased.
            LeaseLost: The file may already have been deleted.
            Unavailable: The cluster cannot be reached. Retry within the block. `OutcomeUnknown` is possible, too.
            RuntimeError: The block is not open.

        Example:
            with garbagetruck.temp_file(suffix=".jpg") as upload:
                upload.path.write_bytes(b"picture")
                ticket = upload.hand_over("7d")
        """
        self._require_open_and_not_renamed("hand_over")
        with self._calls.add("hand_over") as call:
            if self._held[-1].fallback_thing:
                raise fallback_things.build_fallback_forbids_error(
                    "hand_over", "it cannot be passed on", "copy it into another temp_file"
                )
            ttl_ms = to_milliseconds(ttl, "ttl")
        return cast("str", self._run_or_return_coroutine(call, partial(self._hand_over, ttl_ms, timeout)))

    async def _hand_over(self, ttl_ms: int, timeout: float | None) -> str:
        lease = None if self._block is None or self._is_kept else self._block.lease
        generation = lease.generation if lease else 0
        asked = self._leasing.build_hand_over_fields(self._require_place(), self._ticket, generation, ttl_ms)
        try:
            ticket = await self._run(self._make_ticket(lease, asked, timeout))
            is_local = not places.is_in_bucket(self._require_place())
            writing = await self._find_files_open_for_writing() if is_local else {}
            if writing:
                self._leasing.warn_once(STILL_OPEN, f"{min(writing.values())} {STILL_OPEN}")
                buffers.flush(writing)  # this stays on the caller's thread, because text files are not thread-safe
        except (Refused, Unavailable, LeaseLost):
            raise
        except BaseException:
            if self._block is not None:  # a ticket for a permanent file delays no deletion, so it may simply expire
                self._session.owe(partial(self._leasing.end_undelivered_ticket, asked))
            raise
        return ticket

    async def _find_files_open_for_writing(self) -> dict[int, str]:
        """Return the files at or below this block's path that this process has open for writing, by file descriptor."""
        found = []
        for count, each in enumerate(results.scan_open_descriptors(self.path), 1):
            found.append(each)
            if count % DESCRIPTORS_PER_YIELD == 0 and self._should_return_coroutines():
                await asyncio.sleep(0)
        return dict(filter(None, found))

    async def _make_ticket(self, lease: Lease | None, asked: dict[str, Any], timeout: float | None) -> str:
        """Request a ticket. If the cluster does not know the resource, send a heartbeat, and try once more."""
        if lease is not None:
            if not lease.lost.is_set():
                with suppress(Gone, ResourceNotFound, ResourceBeingCleaned):
                    return await self._leasing.hand_over(asked, timeout)
                # A restore from backup may have lost the lease. A heartbeat then acquires it again.
                await self._session.beat_now(self._leasing.caller.resolve_timeout_s(timeout))
            if lease.lost.is_set():
                raise lease.loss()
            asked["generation"] = lease.generation
        return await self._leasing.hand_over(asked, timeout)

    def end_ticket(self) -> None:
        """End the ticket that was passed to `use` or `take_over`, so that the file can be deleted after this block.

        Call it last, once the result of your work is saved. The block itself protects the file until it ends. If the
        cluster does not respond, the client ends the ticket later, or the ticket expires.

        Raises:
            InvalidArgument: The block was not entered with a ticket.
            LeaseLost: The file may already have been deleted.
            RuntimeError: The block is not open, or another of its calls is unfinished or has failed in another task.

        Example:
            with garbagetruck.use(ticket) as upload:
                upload.keep_as(upload.path.parent / "picture.jpg")
                upload.end_ticket()
        """
        self._require_open("end_ticket")
        if not self._ticket:
            raise invalid("end_ticket", f"{self} was not opened with a ticket; write `with garbagetruck.use(ticket)`")
        return cast("None", self._run_or_return_coroutine(self._calls.add("end_ticket"), self._end_ticket_after_checks))

    async def _end_ticket_after_checks(self) -> None:
        """Carry out `end_ticket`: finish a pending `keep`, raise if another call is unfinished, and end the ticket."""
        if self._should_return_coroutines():
            await asyncio.sleep(0)  # this lets other calls in the same `asyncio.gather` start first
            await self._calls.wait_for("keep")
        if not self._is_open:  # the block was left meanwhile, and its exit has dealt with the ticket
            return
        self._require_lease("end_ticket")
        if problem := self._describe_missing_await():
            raise RuntimeError(problem)
        if method := self._calls.find_call_blocking_ticket_end():
            raise RuntimeError(
                f"the ticket stays open, because {method}() is under way or has failed; wait for it first"
            )
        if self._calls.find(Stage.CALLED, "keep"):
            await self._keep_and_check(None)
        await self._run(self._end_ticket())

    async def _end_ticket(self) -> None:
        """End the ticket, or arrange to end it later if the cluster does not respond.

        Errors from the cluster are not raised, except for `LeaseLost`, because the block's work is already done.
        """
        outage = self._leasing.caller.connection.outage
        if outage.is_down:
            if self._block is not None and self._block.lease.lost.is_set():
                raise self._block.lease.loss()
            self._end_ticket_later()
            return
        if not await self._confirm_lease(None):  # while the lease is unconfirmed, only the ticket may protect the file
            self._end_ticket_later()
            return
        try:
            await self._leasing.end_ticket(self._ticket)
        except GarbageTruckError:
            self._end_ticket_later()
        except asyncio.CancelledError:
            self._end_ticket_later()
            raise

    def _end_ticket_later(self) -> None:
        connection = self._leasing.caller.connection
        if self._block is not None:  # a ticket for a permanent file delays no deletion, so it may simply expire
            logger.warning("the ticket of %s could not be ended yet, and may stay open until it expires", self)
        # If a test is simulating the outage, leave it to the next heartbeat to end the ticket. The test's fake clock
        # triggers only heartbeats, and not postponed calls.
        if connection.outage.fail_fast and not connection.observer.outage:
            connection.postponed.add(self._end_postponed_ticket, ticket=self._ticket)
        else:
            self._end_ticket_with_next_heartbeat()

    async def _end_postponed_ticket(self) -> None:
        needs_lease = self._block is not None and (self._is_open or self._session.is_keeping)
        if needs_lease and not await self._confirm_lease(None):
            raise Unavailable("the ticket cannot be ended yet, because it may be the resource's only lease")
        try:
            await self._leasing.end_ticket(self._ticket)
        except Refused:
            self._end_ticket_with_next_heartbeat()

    def _end_ticket_with_next_heartbeat(self) -> None:
        if self._block is not None:
            self._session.owe(partial(self._leasing.end_ticket, self._ticket))

    # -- Helpers of the public methods ---------------------------------------------------------------------------------

    def _require_open(self, method: str) -> None:
        if not self._is_open:
            raise RuntimeError(f"{method}() works only within the `with` block, while the file or folder is protected")
        if is_forked():
            raise RuntimeError(FORKED_IN_BLOCK)

    def _require_open_and_not_renamed(self, method: str) -> None:
        self._require_open(method)
        if renamed_to := self._calls.renamed_to:  # the old path may now have another, incomplete file
            remedy = f"make a new temp_file or temp_dir, or write `with garbagetruck.use({str(renamed_to)!r})`"
            raise invalid(method, f"keep_as has renamed {self}, so it is no longer temporary; {remedy}")

    def _require_lease(self, method: str) -> None:
        """Raise `RuntimeError` if the block is not open, and `LeaseLost` if a lease that it relies on is lost."""
        self._require_open(method)
        if self._block is not None and self._block.lease.lost.is_set():
            raise self._block.lease.loss()
        for each in self._fallback_things:
            each.require_lease()

    async def _confirm_lease(self, timeout: float | None) -> bool:
        """If the lease is past its deadline, send a heartbeat to confirm it. Return False if it is still unconfirmed.

        Raises `LeaseLost` if the lease is lost.
        """
        lease = self._block and self._block.lease
        if lease and lease.in_doubt:
            with suppress(GarbageTruckError):
                await self._session.beat_now(self._leasing.caller.resolve_timeout_s(timeout))
        if lease and lease.lost.is_set():
            raise lease.loss()
        return not (lease and lease.in_doubt)

    def _describe_missing_await(self) -> str:
        """Return an error message if `hand_over` or `keep_as` was called without `await`, and else ""."""
        method = self._calls.find(Stage.CALLED, "hand_over", "keep_as")
        if not method:
            return ""
        return f"{method}() was not awaited, so nothing protects {self}; write `await` before it"

    def _should_return_coroutines(self) -> bool:
        """Return True if methods should return coroutines: under `async with`, on a thread that has an event loop."""
        return self._is_async and has_running_loop()

    def _run_or_return_coroutine(self, call: Call, steps: Callable[[], Coroutine[Any, Any, T]]) -> T | Awaitable[T]:
        """Run `steps` and track its progress in `call`. If the caller will await, return the coroutine instead."""

        async def run() -> T:
            with call:
                call.stage = Stage.RUNNING
                result = await steps()
                call.stage = Stage.DONE
                return result

        return run() if self._should_return_coroutines() else run_without_loop(run())

    async def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the client's background thread. Await its result, or block for it under a plain `with`."""
        connection = self._leasing.caller.connection
        if self._brief_wait:
            work = self._brief_wait.run(work)
        return await connection.run(work) if self._should_return_coroutines() else connection.run_blocking(work)

    async def _rebase_on_outermost_root(self, place: Place) -> Place:
        return await places.rebase_on_outermost_root(place, lambda each: self._run(self._leasing.find_owner(each, "")))

    async def _run_blocking_io(
        self, work: Callable[..., T], *arguments: object, pool: ThreadPoolExecutor | None = None
    ) -> T:
        """Call a slow file system function. Under `async with`, use a thread, so that the event loop keeps running."""
        if not self._should_return_coroutines():
            return work(*arguments)
        return await asyncio.get_running_loop().run_in_executor(pool, work, *arguments)

    # -- The block -----------------------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if not may_block_this_thread():
            raise RuntimeError(f"{CANNOT_WAIT}, and so cannot begin a block")
        run_without_loop(self._enter(is_async=False))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        run_without_loop(self._exit(error))

    async def __aenter__(self) -> AsyncTemporary:
        await self._enter(is_async=True)
        return cast("AsyncTemporary", self)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._calls and isinstance(error, Exception | None):
                await self._calls.wait_for("hand_over")  # the ticket has to exist before the lease ends
        finally:
            await self._exit(error)

    async def _enter(self, *, is_async: bool) -> None:
        if hasattr(self, "_leasing"):
            raise RuntimeError("a Temporary can be entered only once; make a new one, or write `garbagetruck.use(it)`")
        self._leasing = self._borrow(self)
        self._is_async = is_async
        self._leasing.blocks.add(self)
        try:
            await self._begin()
            self._is_open = True
        except BaseException as error:
            self._unlock_and_abandon_leases(self._held, error)
            self._held.clear()
            self._leasing.blocks.discard(self)
            for each in self._stop_using_fallback_files():
                each.end()
            raise

    def _unlock_and_abandon_leases(self, unused: list[Held], error: BaseException) -> None:
        """Release the file locks of `unused`, and give up their leases without waiting.

        This is for a block that could not be entered, or that goes on without these leases after a timeout.
        """
        _release_file_locks(unused, error)
        for each in unused:
            if each.block:
                each.block.abandon()

    async def _try_lease_quickly(self, lease: Callable[[], Awaitable[None]], *, falls_back: bool) -> bool:
        """Call `lease` with a time limit of about a second, and return False if the cluster did not respond in time."""
        held_before = len(self._held)
        self._brief_wait = self._leasing.caller.connection.create_fallback_time_limit(falls_back=falls_back)
        try:
            await lease()
        except NoAnswerInTime as error:
            self._unlock_and_abandon_leases(self._held[held_before:], error)
            del self._held[held_before:]
            return False
        finally:
            self._brief_wait = None
        if self._block:
            self._block.mark_as_fallback_block()
        return True

    def _is_leased_by_open_block(self, location: str) -> bool:
        """Return True if another open `with` block of this client has leased `location`, or a folder above it.

        Such a block counts even if its lease has since been lost. It does not count if its file or folder has been
        kept.
        """
        for other in self._leasing.blocks.copy():
            is_leased = other._is_open and other._block and not other._is_kept  # noqa: SLF001
            if is_leased and f"{location}/".startswith(f"{str(other).removesuffix('/')}/"):
                return True
        return False

    @abstractmethod
    async def _begin(self) -> None:
        """Take the leases and file locks that protect the file, folder or object, and record them in `_held`."""

    async def _acquire(self, held: Held, resource: str, **fields: Any) -> None:
        """Lease `resource` and lock its local file, and store the lease and the lock in `held`."""

        def record_lease(session: Session, block: Block) -> None:
            self._session = session
            held.block = block

        asked = LeaseRequest(resource=resource, grace=self._terms.grace, labels=self._labels, **fields)
        await self._run(self._leasing.acquire(asked, to_seconds(self._terms.ttl, "ttl"), record_lease))
        held.lock = places.lock_against_deletion(held.place, is_part=held.is_part)

    async def _exit(self, error: BaseException | None) -> None:
        if not self._fallback_things:
            await self._end_leases(error)
            return
        used = self._fallback_things
        unused = self._stop_using_fallback_files()
        try:
            await self._end_leases(error)
            if error is None and not (self._calls.renamed_to or is_forked()):
                for each in used:
                    each.require_lease()
        finally:
            await fallback_things.delete_or_release_all(unused, on_thread=self._should_return_coroutines())

    def _stop_using_fallback_files(self) -> list[FallbackThing]:
        """Stop counting this block as a user of the files and folders that were created with `fallback=True`.

        Return those that have no users left.
        """
        left = self._fallback_things
        self._fallback_things = []
        return [each for each in left if each.leave()]

    async def _end_leases(self, error: BaseException | None) -> None:
        """Unlock the block's files, finish its pending calls, and release its leases."""
        was_open = self._is_open
        self._is_open = False
        _release_file_locks(self._held, error)
        connection = self._leasing.caller.connection
        if not (was_open and connection.is_open):
            self._leasing.blocks.discard(self)
            if was_open:
                # The client is closed, so this only reports the loss.
                await _release_leases_in_reverse(self._lease_context_managers(), error)
            return
        thing = self._held[-1]
        # The disk is never accessed on the client's thread, where a hanging disk would stop the heartbeats.
        may_check_disk = not thing.is_part and may_block_this_thread()
        if may_check_disk and thing.block and places.is_local_path_absent(thing.place):
            thing.block.record_file_moved_or_removed(kept_as=self._is_kept_as)
        # The final steps are chosen now, because a call such as `keep` in another task can progress during the exit.
        ending = self._plan_final_steps(error) if self._calls or self._takes_over else None
        leave = partial(self._run_final_steps_and_release, ending)
        if not self._is_async:
            connection.run_exit_blocking(leave, error)
        elif not await connection.try_exit_in_background(leave, error):
            await connection.run(leave(error))

    def _plan_final_steps(self, error: BaseException | None) -> Callable[[], Awaitable[None]]:
        """Return a coroutine function for the steps that must run before the block's leases are released.

        The returned function:

        - completes a pending `keep`,
        - raises if the program forgot to await a method,
        - ends the ticket with which the block was opened, if that is due, and
        - tries to end any ticket that a failed `hand_over` has created.
        """
        find = self._calls.find
        problem = self._describe_missing_await()
        if not problem and find(Stage.RUNNING, "keep_as"):
            problem = f"keep_as() has not finished, so nothing protects {self}; await it in the block"
        completed_take_over = error is None and self._takes_over and not find(Stage.DONE, "end_ticket")
        if completed_take_over and find(Stage.FAILED):
            logger.warning("the ticket of %s %s", self, STAYS_OPEN)
        ends_by_take_over = completed_take_over and not find(Stage.FAILED)
        should_end_ticket = ends_by_take_over or bool(error is None and find(Stage.OPEN, "end_ticket"))
        keeps = find(Stage.OPEN, "keep")
        ends_ticket = should_end_ticket and not self._calls.find_call_blocking_ticket_end()

        async def run_final_steps() -> None:
            if keeps:
                await self._keep(None)
            if problem and error is None:
                raise RuntimeError(problem)
            if ends_ticket:
                with suppress(LeaseLost):  # releasing the lease reports the loss afterwards
                    await self._end_ticket()
            if self._block and find(Stage.FAILED | Stage.REPEATED, "hand_over"):
                # An extra heartbeat ends the ticket of a failed `hand_over` now, because the program may exit before
                # the next regular heartbeat.
                with suppress(GarbageTruckError):
                    await self._leasing.caller.connection.postponed.send(
                        partial(self._session.beat_now, END_UNDELIVERED_TICKET_S)
                    )

        return run_final_steps

    async def _run_final_steps_and_release(
        self, ending: Callable[[], Awaitable[None]] | None, error: BaseException | None
    ) -> None:
        """Run the block's final steps (`ending`), and then release all its leases.

        A lost lease is not an error if `keep_as` has already renamed the file or folder.
        """
        try:
            if ending:
                await ending()
        finally:
            try:
                await _release_leases_in_reverse(self._lease_context_managers(), error)
            except LeaseLost:
                if not self._calls.renamed_to:
                    raise
            finally:
                self._leasing.blocks.discard(self)


def _release_file_locks(held: list[Held], error: BaseException | None) -> None:
    """Release the file locks. Call this before releasing the leases, so that the cleanup does not find a lock."""
    for each in held:
        if each.lock:
            each.lock.release(is_exit=isinstance(error, SystemExit))


async def _release_leases_in_reverse(blocks: list[Block], error: BaseException | None) -> None:
    """Release the leases in reverse order, and continue even if a release raises."""
    if blocks:
        try:
            await blocks[-1].__aexit__(None, error, None)
        finally:
            await _release_leases_in_reverse(blocks[:-1], error)


class New(Temporary):
    """The context manager of `temp_dir` and `temp_file`.

    It leases a random path, and then creates the folder or file.
    """

    def __init__(
        self,
        borrow: Callable[[Temporary], Leasing],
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
        _check_mode(mode)
        _require_bool_argument("fallback", fallback)
        self._fallback = fallback
        if folder is None:
            folder = read_variable("GARBAGETRUCK_DIR") or None
        self._folder = folder
        self._affixes = (_validate_prefix_or_suffix("prefix", prefix), _validate_prefix_or_suffix("suffix", suffix))
        self._mode = mode
        self._is_folder = is_folder

    @override
    async def _begin(self) -> None:
        location = "" if self._folder is None else places.resolve_location(self._folder, "dir")
        if self._fallback:
            await self._create_with_fallback(location)
            return
        if not self._is_kept_as:  # `keep_as` saves finished work, so its copy is tried even during an outage
            self._leasing.caller.connection.outage.raise_if_down()
        await self._create_in_root(location)

    async def _create_with_fallback(self, location: str) -> None:
        """Create the file or folder in a root if the cluster responds quickly, and else in the system's temporary
        folder.
        """
        fallback_things.reject_bucket_location(location)
        if await self._try_lease_quickly(partial(self._create_in_root, location), falls_back=True):
            held = self._held[-1]
            assert held.block is not None
            made = FallbackThing.register_leased(self.path, self._leasing.caller.connection, held.block, held.lock)
        elif location in self._leasing.folders_of_rows:
            raise fallback_things.build_rows_error()
        else:
            made = FallbackThing.create_local(self._random_name(), self._mode, is_folder=self._is_folder)
        self._fallback_things.append(made)
        if not made.is_leased:
            self._held.append(Held(build_message("", Place, path=made.path)))
        self._held[-1].fallback_thing = made

    @override
    def _stop_using_fallback_files(self) -> list[FallbackThing]:
        unused = super()._stop_using_fallback_files()
        if not self._lease_context_managers():
            return unused
        if not unused:  # a `use` block in another task or thread is still open, and will release the lease
            self._held[-1] = replace(self._held[-1], block=None, lock=None)
        return []

    def _random_name(self) -> str:
        random_part = base64.b32encode(self._leasing.caller.world.new_secret(10)).decode().lower()[:13]
        return f"gt0{random_part}".join(self._affixes)

    async def _create_in_root(self, location: str) -> None:
        """Ask the cluster which cleanup applies in the folder `location`, and lease and create the new file or folder
        there.

        The response is cached. An empty `location` means the cluster's default root.
        """
        key = (location, self._is_folder, hasattr(os, "geteuid") and os.geteuid())
        known = self._leasing.folders.get(key)
        if known is not None and not places.describe_root_mismatch(known.found.place):
            # The cached response may be outdated. A new request then either succeeds, or gives a better error.
            with suppress(InvalidArgument, PermissionDenied, TargetOverlaps):
                await self._lease_and_create(known)
                return
        self._leasing.folders.pop(key, None)
        asked = await self._rebase_on_outermost_root(places.split_into_root_and_path(location)) if location else None
        describe_inaccessible = partial(
            places.describe_inaccessible_folder,
            for_folders=self._is_folder,
            access=self._leasing.caller.connection.access_summary,
        )
        try:
            found = await self._run(self._leasing.find_folder(asked, for_folders=self._is_folder))
        except InvalidArgument as error:
            if problem := describe_inaccessible(location, str(error)):
                raise invalid("dir", problem) from error
            raise
        self._leasing.note_rows(location, found)
        if problem := places.describe_root_mismatch(found.place, asked):
            inaccessible = describe_inaccessible(found.place.root, found.choices)
            raise invalid("dir", inaccessible or f"{problem}; your roots are: {found.choices}")
        if problem := places.describe_cluster_mismatch(found.place, found.header.cluster_id):
            raise invalid("dir", problem)
        folder = Folder(found, places.owner_of_new_files(found))
        await self._lease_and_create(folder)
        self._leasing.cache_folder(key, folder)

    async def _lease_and_create(self, folder: Folder) -> None:
        found = folder.found
        access = self._leasing.caller.connection.access_summary
        if problem := places.describe_why_folder_cannot_be_cleaned(
            found, for_folders=self._is_folder, owner=folder.owner, access=access
        ):
            raise invalid("dir", problem)
        if self._fallback:
            fallback_things.reject_bucket_location(found.place.root)
            if found.is_held_by_rows:
                raise fallback_things.build_rows_error()
        name = self._random_name() + ("/" if found.name_parameter == "prefix" else "")
        parameters = dict(found.cleanup.parameters)
        place = Place()
        place.CopyFrom(found.place)
        place.path = parameters[found.name_parameter] = parameters[found.name_parameter] + name
        cleanup = Cleanup(found.cleanup.handler, **parameters)
        held = Held(place)
        self._held[:] = [held]
        fields = {"cleanup": cleanup, "root": places.read_root_identity(place), "ticket": self._ticket}
        await self._acquire(held, found.resource_prefix + name, drawn=True, **fields)
        if not places.is_in_bucket(place):
            places.create_file_or_folder(
                places.to_local_path(places.refresh_nfs_cache(place)), self._mode, is_folder=self._is_folder
            )


class Existing(Temporary):
    """The context manager of `use` and `take_over`. `named` is a path, a URL, a ticket or another `Temporary`."""

    def __init__(
        self, borrow: Callable[[Temporary], Leasing], terms: Terms, named: object, *, takes_over: bool
    ) -> None:
        super().__init__(borrow, terms)
        self._location = str(named) if isinstance(named, Temporary) else named
        self._takes_over = takes_over
        text = named.decode(errors="replace") if isinstance(named, bytes) else named  # queues often deliver bytes
        if isinstance(text, Path) and not takes_over:
            text = str(text)
        if isinstance(text, str) and (takes_over or is_ticket(text)):
            self._ticket = text.strip()
        if takes_over and not self._ticket:
            raise invalid("ticket", f"is {named!r}; give the text that hand_over returned")

    @override
    async def _begin(self) -> None:
        if self._ticket:
            self._leasing.caller.connection.outage.raise_if_down()
            await self._lease_owning_resource(None)
            return
        for passed in places.iter_traversed_places(places.parse_location(self._location, "path")):
            await self._protect_location(places.format_path_or_url(passed), passed)
        location = places.resolve_location(self._location, "path")
        await self._protect_location(location, places.split_into_root_and_path(location))

    async def _protect_location(self, location: str, asked: Place) -> None:
        """Protect one location from deletion, normally by leasing the resource whose cleanup would delete it.

        If the location belongs to an open block with `fallback=True`, this block is counted as a user of that block's
        file or folder instead.
        """
        connection = self._leasing.caller.connection
        around = fallback_things.find_containing_thing(location, asked)
        if around is not None and around.join(connection):
            await self._protect_path_in_fallback_block(around, asked, is_part=location != around.path)
        else:
            connection.outage.raise_if_down()
            await self._lease_owning_resource(asked)
        self._held[-1].fallback_thing = around

    async def _protect_path_in_fallback_block(self, joined: FallbackThing, asked: Place, *, is_part: bool) -> None:
        """Protect a path that belongs to a file or folder which another block created with `fallback=True`.

        A lease is taken only if the cluster grants it quickly. The lease is optional, because this process does not
        release that file or folder until this block has ended.
        """
        self._fallback_things.append(joined)
        is_leased = joined.is_leased and await self._try_lease_quickly(
            partial(self._lease_owning_resource, asked), falls_back=False
        )
        if not is_leased:
            joined.require_lease()
            self._held.append(Held(asked, is_part))

    async def _lease_owning_resource(self, asked: Place | None) -> None:
        """Find the resource whose cleanup would delete the file at `asked`, and lease that resource.

        If `asked` is None, use the file that the ticket protects. If there is no such resource, the file is permanent
        and gets no lease. Raises `Gone` if the file does not exist.
        """
        held_before = len(self._held)
        asked = asked and await self._rebase_on_outermost_root(asked)
        for retries_left in reversed(range(OWNER_LOOKUPS_MAX)):
            # The file's existence is checked before the request. A file that appears after the request may have a lease
            # that the response does not show.
            was_missing = asked is not None and places.is_missing(asked)
            found = await self._run(self._leasing.find_owner(asked, self._ticket))
            held = Held(found.place, found.is_part, found.is_kept and found.is_part)
            self._held[held_before:] = [held]
            location = places.format_path_or_url(found.place)
            if problem := places.describe_root_mismatch(found.place, asked):
                raise invalid("ticket" if self._ticket else "path", problem)
            if (self._ticket or not found.resource) and (was_missing or places.is_missing(found.place)):
                raise Gone(f"{location} {'was removed' if self._ticket else NOT_THERE}")
            is_untracked = not (found.resource or found.is_kept)
            if is_untracked and (problem := places.describe_cluster_mismatch(found.place, found.header.cluster_id)):
                raise invalid("path", problem)
            if is_untracked and not found.doubt and self._is_leased_by_open_block(location):
                raise LeaseLost(f"the lease on {location} is lost, so a cleanup may have deleted a part of it")
            retried_errors = (ResourceNotFound, ResourceBeingCleaned) if retries_left else ()
            with suppress(*retried_errors):
                if found.resource:
                    fields = {"generation": found.generation, "ticket": self._ticket}
                    # The folder does not count as shared if this program's own open `with` block has leased it.
                    is_own = found.is_part and self._is_leased_by_open_block(location)
                    await self._acquire(held, found.resource, existing=True, drawn=is_own, **fields)
                if found.ticket_was_used:
                    logger.warning("the ticket of %s %s", location, USED_BEFORE)
                if found.doubt:
                    self._leasing.warn_once(found.doubt, f"`use` protects nothing at {location}: {found.doubt}")
                return


def protected_location(block: Temporary) -> Held:
    """Return the location, lease and lock of an entered block.

    Only the command line needs this. It is a function, so that it does not become a public method of `Temporary`.
    """
    return block._held[-1]  # noqa: SLF001


def is_ticket(text: str) -> bool:
    """Return True if `use` should treat `text` as a ticket instead of a path.

    A truncated or quoted ticket also counts, so that the node can reject it with a clear error.
    """
    is_name = TICKET_PREFIX in text and "/" not in text and os.sep not in text
    is_in_message = text.startswith(("{", "[", "(")) and TICKET.search(text)
    if (is_name or is_in_message) and not os.path.lexists(text):
        return True
    return bool(TICKET.fullmatch(text.strip()))


def _validate_prefix_or_suffix(field: str, text: object) -> str:
    """Return the `prefix` or `suffix` argument as a string. Raise `InvalidArgument` if it cannot be part of a name."""
    if text is None:  # `tempfile` accepts None, too
        return ""
    if not isinstance(text, str) or "/" in text or os.sep in text or CONTROL.search(text):
        raise invalid(field, f"is {text!r}; give a name without slashes, and pass any folder as `dir`")
    return text


def _require_bool_argument(field: str, flag: object) -> None:
    if not isinstance(flag, bool):
        raise invalid(field, f"is {flag!r}; write True or False")


def _check_mode(mode: object) -> None:
    """Raise `InvalidArgument` if `mode` is not a valid file mode, or looks like an octal number without its `0o`."""
    if mode is None:
        return
    if not (isinstance(mode, int) and 0 <= mode <= MODE_MAX):
        raise invalid("mode", f"is {mode!r}; give permissions such as 0o640, and open the file yourself")
    if mode > results.PERMISSIONS and mode & 0o600 != 0o600 and re.fullmatch(r"[0-7]+", str(mode)):  # noqa: PLR2004
        raise invalid("mode", f"is {mode}, which means {mode:#o}; write 0o{mode}")
