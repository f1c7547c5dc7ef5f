"""The blocks around temporary things.

- A new thing is leased before it is made, and is made only where it can be cleaned.
- A keep ends the block's own lease. A second lease would register the cleanup again after a restore (I14).
- A ticket ends only with a block that completed, and before that block's lease.

Each step is written once, as a coroutine. Under `with`, it blocks in place of waiting, and so never suspends.
"""

import asyncio
import base64
import os
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self, TypeVar, cast

from typing_extensions import override

from garbagetruck.base.roots import BUCKET_SCHEME, TICKET_PREFIX
from garbagetruck.client.connection.caller import seconds
from garbagetruck.client.connection.portal import CANNOT_WAIT
from garbagetruck.client.connection.process import is_forked, may_wait
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    GarbageTruckError,
    Gone,
    InvalidArgument,
    LeaseEnded,
    LeaseNotFound,
    PermissionDenied,
    ResourceBeingCleaned,
    ResourceNotFound,
    TargetOverlaps,
    invalid,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import Cleanup, Duration, LeaseRequest
from garbagetruck.client.records.translate import milliseconds
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.places import Location
from garbagetruck.v1.temporary_pb2 import FindFolderResponse, Place

T = TypeVar("T")

LOOK_UPS_MAX = 3
"""How often `use` looks for the owner, if that changes between the look and the acquire."""
MODE_MAX = 0o7777
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
TICKET = re.compile(rf"{TICKET_PREFIX}[\w-]{{40,}}")
USED_BEFORE = "was used before: either its message came twice, or each receiver needs its own hand_over"
NOT_THERE = "is gone, or was never written; between two blocks, only hand_over or keep protects a thing"
FORKED_IN_BLOCK = (
    "this process was forked within a block of temp_dir, temp_file, use or take_over, and cannot reach the cluster. "
    "The parent's block covers it, so write below that block's path. For blocks of its own, start it outside of any "
    'block, or with multiprocessing.get_context("spawn")'
)

logger = logger_of("temporary")


@dataclass(frozen=True, slots=True)
class Terms:
    """What a program asks of a block's lease."""

    grace: Duration | None
    ttl: Duration
    labels: Mapping[str, str]


class AsyncTemporary(Protocol):
    """How `async with` sees a `Temporary`: `keep` and `hand_over` are awaited."""

    path: Path
    bucket: str
    key: str
    lease: Lease | None

    def __fspath__(self) -> str: ...
    def __truediv__(self, name: str | os.PathLike[str]) -> Path: ...
    async def keep(self, *, timeout: float | None = None) -> None: ...
    async def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str: ...


class Temporary(ShortTracebacks, ABC):
    """A file, folder, object or prefix that is protected during one `with` or `async with` block.

    `str` gives its path or URL. A local one can be passed wherever a path is expected.
    """

    _leasing: Leasing
    _session: Session

    def __init__(self, borrow: Callable[["Temporary"], Leasing], terms: Terms) -> None:
        self._borrow = borrow
        self._terms = terms
        self._place: Place | None = None
        self._block: Block | None = None
        self._ticket = ""
        self._owed_tickets = 0
        self._is_part = self._ends_ticket = False
        self._is_async = self._is_open = self._is_kept = self._owes_keep = False

    @property
    def path(self) -> Path:
        """Where a local thing is."""
        place = self._entered_place()
        if places.is_in_bucket(place):
            raise TypeError(f"{self} is in a bucket, and has no path; use its `bucket` and `key`")
        return Path(place.root, place.path)

    @property
    def bucket(self) -> str:
        return self._bucket_place().root.removeprefix(BUCKET_SCHEME)

    @property
    def key(self) -> str:
        """The key of an object. That of a prefix ends with a slash."""
        return self._bucket_place().path

    @property
    def lease(self) -> Lease | None:
        """The block's lease, with `lost` and `fencing_token`. None for a permanent thing."""
        return self._block.lease if self._block else None

    def __fspath__(self) -> str:
        return str(self.path)

    def __truediv__(self, name: str | os.PathLike[str]) -> Path:
        return self.path / name

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(f"a Temporary has no {name!r}; it is no open file, so use its `path`", name=name)

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError("a Temporary ends with its block; pass on its hand_over(), or its path within the block")

    @override
    def __str__(self) -> str:
        return places.location_of(self._entered_place())

    @override
    def __repr__(self) -> str:
        return f"<Temporary {'that is not entered yet' if self._place is None else self}>"

    def _entered_place(self) -> Place:
        if self._place is None:
            raise RuntimeError("it has no name before its block begins; write `with garbagetruck.temp_dir() as work:`")
        return self._place

    def _bucket_place(self) -> Place:
        if not places.is_in_bucket(place := self._entered_place()):
            raise TypeError(f"{self} is in no bucket; use its `path`")
        return place

    # -- Keeping and handing over --------------------------------------------------------------------------------------

    def keep(self, *, timeout: float | None = None) -> None:
        """Make it permanent, whatever the block does afterwards. This waits through any outage, or for `timeout`.

        Raises `InvalidArgument` for a part of a leased folder, and `LeaseLost` if it may have been deleted.
        """
        self._require_open("keep")
        if self._is_part:
            raise invalid("keep", f"{self} is a part of a leased folder; keep that, or copy this into a temp_file")
        self._owes_keep = True
        return cast("None", self._call(partial(self._keep, timeout)))

    async def _keep(self, timeout: float | None) -> None:
        self._owes_keep = False
        if (lease := self.lease) is None or self._is_kept:
            return
        if not lease.lost.is_set():
            with suppress(LeaseEnded, LeaseNotFound):
                await self._session.release(lease, keep_resource=True, timeout=timeout)
                self._is_kept = True
                return
        raise lease.loss()

    def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str:
        """Return a new ticket, which protects it for `ttl`, up to 30 days, or until a `take_over` block completes.

        Pass the ticket on as you would a password. Raises `LeaseLost` if the thing may have been deleted.
        """
        self._require_open("hand_over")
        ttl_ms = milliseconds(ttl, "ttl")
        self._owed_tickets += 1
        return cast("str", self._call(partial(self._hand_over, ttl_ms, timeout)))

    async def _hand_over(self, ttl_ms: int, timeout: float | None) -> str:
        self._owed_tickets -= 1
        make = partial(self._leasing.hand_over, self._entered_place(), self._ticket, ttl_ms=ttl_ms, timeout=timeout)
        if (lease := self.lease) is None or self._is_kept:
            return await make(0)
        if not lease.lost.is_set():
            with suppress(Gone, ResourceNotFound, ResourceBeingCleaned):
                return await make(lease.generation)
            await self._session.beat_now(self._leasing.caller.within_s(timeout))  # a restore may have lost the lease
        if lease.lost.is_set():
            raise lease.loss()
        return await make(lease.generation)

    def _require_open(self, method: str) -> None:
        if not self._is_open:
            raise RuntimeError(f"{method}() works only within the `with` block, while the thing is protected")
        if is_forked():
            raise RuntimeError(FORKED_IN_BLOCK)

    def _call(self, work: Callable[[], Awaitable[T]]) -> T | Awaitable[T]:
        """Under `async with` the caller awaits it, unless it is on a thread without a loop."""
        connection = self._leasing.caller.connection

        async def call() -> T:
            return await connection.run(work())

        return call() if self._is_async and _has_loop() else connection.run_blocking(work())

    # -- The block -----------------------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if not may_wait():
            raise RuntimeError(f"{CANNOT_WAIT}, and so cannot begin a block")
        _finish(self._enter(is_async=False))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        _finish(self._exit(error))

    async def __aenter__(self) -> AsyncTemporary:
        await self._enter(is_async=True)
        return cast("AsyncTemporary", self)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._exit(error)

    async def _enter(self, *, is_async: bool) -> None:
        if hasattr(self, "_leasing"):
            raise RuntimeError("it serves one block; for another, make a new one, or write `garbagetruck.use(it)`")
        self._leasing, self._is_async = self._borrow(self), is_async
        try:
            self._place, self._is_open = await self._begin(), True
        except BaseException:
            if self._block is not None:
                self._block.abandon()
            self._leasing.blocks.discard(self)
            raise

    @abstractmethod
    async def _begin(self) -> Place:
        """Protect the thing, and return where it is."""

    async def _run(self, work: Awaitable[T]) -> T:
        """Do something on the client's thread."""
        connection = self._leasing.caller.connection
        return await connection.run(work) if self._is_async else connection.run_blocking(work)

    async def _acquire(self, resource: str, **fields: Any) -> None:
        def note(session: Session, block: Block) -> None:
            self._session, self._block = session, block

        asked = LeaseRequest(resource=resource, grace=self._terms.grace, labels=self._terms.labels, **fields)
        await self._run(self._leasing.acquire(asked, seconds(self._terms.ttl, "ttl"), note))

    async def _exit(self, error: BaseException | None) -> None:
        was_open, self._is_open = self._is_open, False
        connection = self._leasing.caller.connection
        if not (was_open and connection.is_open):
            self._leasing.blocks.discard(self)
            if was_open and self._block is not None:
                await self._block.__aexit__(None, error, None)  # it sends nothing, and reports the loss
        elif not self._is_async:
            connection.leave_blocking(self._leave, error)
        elif not await connection.sends_exit(self._leave, error):
            await connection.run(self._leave(error))

    async def _leave(self, error: BaseException | None) -> None:
        try:
            if self._owes_keep:  # the program called `keep`, and forgot to await it
                await self._keep(None)
            if self._owed_tickets and error is None:
                raise RuntimeError(f"hand_over() was not awaited, so nothing protects {self}; write `await` before it")
            if self._ends_ticket and error is None and not (self.lease and self.lease.lost.is_set()):
                await self._end_ticket()
        finally:
            try:
                if self._block is not None:
                    await self._block.__aexit__(None, error, None)
            finally:
                self._leasing.blocks.discard(self)

    async def _end_ticket(self) -> None:
        """The block has done its work, so a failure here is not its own."""
        end = partial(self._leasing.end_ticket, self._ticket)
        try:
            await end()
        except (GarbageTruckError, asyncio.CancelledError) as failure:
            if self._block is not None:  # the ticket of a permanent thing may just expire
                logger.warning("the ticket of %s is not ended yet, and may stay until it expires", self)
                self._session.owe(end)
            if isinstance(failure, asyncio.CancelledError):
                raise


class New(Temporary):
    """The block of `temp_dir` and `temp_file`."""

    def __init__(
        self,
        borrow: Callable[[Temporary], Leasing],
        terms: Terms,
        folder: Location | None,
        *,
        prefix: str,
        suffix: str,
        mode: int | None,
        is_folder: bool,
    ) -> None:
        super().__init__(borrow, terms)
        _check_arguments(prefix, suffix, mode)
        self._folder = (os.environ.get("GARBAGETRUCK_DIR") or None) if folder is None else folder
        self._affixes, self._mode, self._is_folder = (prefix, suffix), mode, is_folder

    @override
    async def _begin(self) -> Place:
        location = "" if self._folder is None else places.resolved(self._folder, "dir")
        if (known := self._leasing.folders.get((location, self._is_folder))) is not None:
            with suppress(InvalidArgument, PermissionDenied, TargetOverlaps):  # a new answer may differ, or say why
                return await self._make(known, places.sight_problem(known.place))
        self._leasing.folders.pop((location, self._is_folder), None)
        asked = places.place_of(location) if location else None
        found = await self._run(self._leasing.find_folder(asked, for_folders=self._is_folder))
        made = await self._make(found, places.sight_problem(found.place, asked))
        self._leasing.remember(location, found, for_folders=self._is_folder)
        return made

    async def _make(self, folder: FindFolderResponse, problem: str) -> Place:
        if problem := problem or places.cleaner_problem(folder, for_folders=self._is_folder):
            raise invalid("dir", f"{problem}; your roots are: {folder.choices}")
        drawn = base64.b32encode(self._leasing.caller.world.new_secret(10)).decode().lower()[:13]
        name = f"gt0{drawn}".join(self._affixes) + ("/" if folder.name_parameter == "prefix" else "")
        parameters = dict(folder.cleanup.parameters)
        parameters[folder.name_parameter] += name
        await self._acquire(folder.resource_prefix + name, cleanup=Cleanup(folder.cleanup.handler, **parameters))
        place = Place()
        place.CopyFrom(folder.place)
        place.path = f"{place.path}/{name}" if place.path else name
        if not places.is_in_bucket(place):
            places.create(Path(place.root, place.path), self._mode, is_folder=self._is_folder)
        return place


class Existing(Temporary):
    """The block of `use` and `take_over`. `named` is a location or a ticket."""

    def __init__(
        self, borrow: Callable[[Temporary], Leasing], terms: Terms, named: object, *, takes_over: bool
    ) -> None:
        super().__init__(borrow, terms)
        text = named.decode(errors="replace") if isinstance(named, bytes) else named  # as queues deliver it
        if isinstance(text, str) and (takes_over or TICKET.fullmatch(text.strip())):
            self._ticket = text.strip()
        if takes_over and not self._ticket:
            raise invalid("ticket", f"is {named!r}; give the text that hand_over returned")
        self._location, self._ends_ticket = str(named) if isinstance(named, Temporary) else named, takes_over

    @override
    async def _begin(self) -> Place:
        asked = None if self._ticket else places.place_of(places.resolved(self._location, "path"))
        for looks_left in reversed(range(LOOK_UPS_MAX)):
            was_missing = asked is not None and places.is_missing(asked)  # what appears later may have an owner
            found = await self._run(self._leasing.find_owner(asked, self._ticket))
            self._is_part, self._block, location = found.is_part, None, places.location_of(found.place)
            if problem := places.sight_problem(found.place, asked):
                raise invalid("ticket" if self._ticket else "path", problem)
            if (self._ticket or not found.resource) and (was_missing or places.is_missing(found.place)):
                raise Gone(f"{location} {'was removed' if self._ticket else NOT_THERE}", reason="GONE")
            with suppress(*(ResourceNotFound, ResourceBeingCleaned) if looks_left else ()):
                if found.resource:
                    await self._acquire(found.resource, existing=True, generation=found.generation, ticket=self._ticket)
                if found.ticket_was_used:
                    logger.warning("the ticket of %s %s", location, USED_BEFORE)
                return found.place
        raise AssertionError("the last look raises or returns")


def _check_arguments(prefix: object, suffix: object, mode: object) -> None:
    for field, text in (("prefix", prefix), ("suffix", suffix)):
        if not isinstance(text, str) or "/" in text or os.sep in text or CONTROL.search(text):
            raise invalid(field, f"is {text!r}; give a plain text without slashes, and name folders in `dir`")
    if mode is not None and not (isinstance(mode, int) and 0 <= mode <= MODE_MAX):
        raise invalid("mode", f"is {mode!r}; give permissions such as 0o640, and open the file yourself")


def _has_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _finish(steps: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    with suppress(StopIteration):
        steps.send(None)
        raise AssertionError("a step of a synchronous block has waited")
