"""The blocks around temporary things.

- A new thing is leased before it is made, and is made only where it can be cleaned.
- A local thing is also locked, so that no fault of the client or the cluster deletes it under its block (I18).
- A keep ends the block's own lease. A second lease would register the cleanup again after a restore (I14).
- A ticket ends only with a block whose work completed, or at the program's word, and before that block's lease.

Each step is written once, as a coroutine. Under `with`, it blocks in place of waiting, and so never suspends.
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
from garbagetruck.base.roots import BUCKET_SCHEME, TICKET_PREFIX
from garbagetruck.client.connection.caller import build_message, seconds
from garbagetruck.client.connection.outage import BriefWait, NoAnswerInTime
from garbagetruck.client.connection.portal import CANNOT_WAIT
from garbagetruck.client.connection.process import is_forked, may_wait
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
from garbagetruck.client.records.translate import milliseconds
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX, Block
from garbagetruck.client.temporary import buffers, places, results, scratch
from garbagetruck.client.temporary.calls import Call, Calls, Stage, has_loop
from garbagetruck.client.temporary.keep_as import KeepAs
from garbagetruck.client.temporary.leasing import Folder, Leasing, logger
from garbagetruck.client.temporary.places import Location
from garbagetruck.client.temporary.scratch import Scratch
from garbagetruck.v1.temporary_pb2 import Place

T = TypeVar("T")

LOOK_UPS_MAX = 3
"""How often `use` looks for the owner, if that changes between the look and the acquire."""
DESCRIPTORS_AT_ONCE = 50
"""The search for open files pauses after so many. On a thread it would wait for the GIL after each one."""
MODE_MAX = 0o7777
TAKE_BACK_S = 1.0
"""How long the end of a block waits to take back a ticket that nobody got. Heartbeats go on trying."""
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
TICKET = re.compile(rf"{TICKET_PREFIX}[\w-]{{40,}}")
USED_BEFORE = (
    "was used before. Either its message came twice, or an operator ended it, or two receivers share it; call hand_over"
    " once for each receiver"
)
STAYS_OPEN = "stays open, because a call of its block has failed; if the job is done anyway, call end_ticket"
STILL_OPEN = (
    "is still open for writing, so a receiver may get only a part; close it before hand_over. Otherwise the client"
    " has to search all Python objects to flush it, which takes about 0.1 s for each million"
)
AVOID_LINK = "replace the link by a copy, or make it relative if it points within the folder"
NOT_THERE = "is gone, or was never written; a thing is deleted after its block, unless you call hand_over or keep"
FORKED_IN_BLOCK = (
    "this process was forked within a block of temp_dir, temp_file, use or take_over, and cannot reach the cluster. "
    'Start it with multiprocessing.get_context("spawn"). Do so for a pool, too, which may fork at its first job or '
    "while another thread is in a block. A forked child may only write into the folder of its parent's open block"
)


@dataclass(frozen=True, slots=True)
class Terms:
    """What a program asks of a block's lease."""

    grace: Duration | None
    ttl: Duration
    labels: Mapping[str, str]


@dataclass(slots=True)
class Held:
    """A place that a block protects. A permanent one has neither a lease nor a lock."""

    place: Place
    is_part: bool = False
    is_kept_part: bool = False
    block: Block | None = None
    lock: Lock | None = None
    scratch: Scratch | None = None
    """The private scratch that the place is, or lies in."""


class AsyncTemporary(Protocol):
    """How `async with` sees a `Temporary`: its methods are awaited."""

    @property
    def path(self) -> Path: ...
    @property
    def bucket(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def lease(self) -> Lease | None: ...
    def __fspath__(self) -> str: ...
    def __truediv__(self, name: str | os.PathLike[str]) -> Path: ...
    async def keep(self, *, timeout: float | None = None) -> None: ...
    async def keep_as(self, path: Location, *, mode: int | None = None, timeout: float | None = None) -> None: ...
    async def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str: ...
    async def end_ticket(self) -> None: ...


class Temporary(ShortTracebacks, ABC):
    """A file, folder, object or prefix that is protected during one `with` or `async with` block.

    `str` gives its path or URL. A local one can be passed wherever a path is expected.
    """

    _leasing: Leasing
    _session: Session
    _takes_over = _is_kept_as = False
    _brief_wait: BriefWait | None = None
    """Set while private scratch is being leased."""

    def __init__(self, borrow: Callable[["Temporary"], Leasing], terms: Terms) -> None:
        self._borrow = borrow
        self._terms = terms
        self._ticket = ""
        self._held: list[Held] = []
        """The thing is last. Before it are the folders with a link that leads to it."""
        self._scratches: list[Scratch] = []
        """Those that count this block as a user."""
        self._calls = Calls()
        self._is_async = self._is_open = False

    @property
    def path(self) -> Path:
        """Where a local thing is."""
        place = self._entered_place()
        if places.is_in_bucket(place):
            raise TypeError(f"{self} is in a bucket, and has no path; use its `bucket` and `key`")
        return places.path_of(place)

    @property
    def bucket(self) -> str:
        return self._bucket_place().root.removeprefix(BUCKET_SCHEME)

    @property
    def key(self) -> str:
        """The key of an object. That of a prefix ends with a slash."""
        return self._bucket_place().path

    @property
    def lease(self) -> Lease | None:
        """The block's lease, with `lost` and `fencing_token`. None for a permanent thing, and after a fallback."""
        return blocks[-1].lease if (blocks := self._blocks()) else None

    def _blocks(self) -> list[Block]:
        return [each.block for each in self._held if each.block]

    def __fspath__(self) -> str:
        return str(self.path)

    def __truediv__(self, name: str | os.PathLike[str]) -> Path:
        return self.path / name

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(f"a Temporary has no {name!r}; it is no open file, so use its `path`", name=name)

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Temporary cannot be passed on; pass its path while the block is open, or a hand_over() ticket"
        )

    @override
    def __str__(self) -> str:
        return places.location_of(self._entered_place())

    @override
    def __repr__(self) -> str:
        return f"<Temporary {self if self._held else 'that is not entered yet'}>"

    def _entered_place(self) -> Place:
        if not self._held:
            raise RuntimeError("it has no name before its block begins; write `with garbagetruck.temp_dir() as work:`")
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
        if not isinstance(self, New):
            return False
        if own := self._held[-1].scratch:
            return not own.is_shared
        return not any(each.method in {"keep", "hand_over"} for each in self._calls)

    def _bucket_place(self) -> Place:
        if not places.is_in_bucket(place := self._entered_place()):
            raise TypeError(f"{self} is in no bucket; use its `path`")
        return place

    # -- Keeping -------------------------------------------------------------------------------------------------------

    def keep(self, *, timeout: float | None = None) -> None:
        """Make it permanent, whatever the block does afterwards. This waits through any outage, or for `timeout`.

        Raises `InvalidArgument` for a part of a leased folder, and `LeaseLost` if it may have been deleted. Where no
        keep can be recorded, it raises if a lease may own the thing, and else warns.
        """
        self._require_thing("keep")
        with self._calls.add("keep") as call:
            if self._held[-1].scratch:
                raise scratch.refusal("keep", "it cannot be kept where it is", "call keep_as for a file")
            if self._held[-1].is_part and not self._is_kept:
                remedy = "copy it to a key outside it" if places.is_in_bucket(self._entered_place()) else "use keep_as"
                raise invalid("keep", f"{self} is a part of a leased folder; keep that, or {remedy}")
        return cast("None", self._call(call, partial(self._keep_and_look, timeout)))

    async def _keep_and_look(self, timeout: float | None) -> None:
        await self._run(self._keep(timeout))
        place = self._entered_place()
        if self._block is None and places.is_missing(place):  # nothing protected it until now
            raise Gone(f"{self} was removed before it was kept")
        with suppress(OSError, RuntimeError):  # it is kept, so no failure of this look counts
            may_have_links = not places.is_in_bucket(place) and (self.path.is_dir() or self.path.is_symlink())
            if may_have_links and (problem := await self._link_problem(timeout, stays=True)):
                logger.warning("%s", problem)

    async def _link_problem(self, timeout: float | None, *, stays: bool) -> str:
        look = partial(results.drawn_behind_links, self.path, stays)
        for name, link in (await self._on_disk(look, pool=ThreadPoolExecutor(1))).items():  # the loop's may be full
            with suppress(GarbageTruckError):
                if (await self._run(self._leasing.find_owner(places.place_of(str(name)), "", "", timeout))).is_kept:
                    continue
            return f"{link} is a link to or through the temporary {name}; {AVOID_LINK}"
        return ""

    async def _keep(self, timeout: float | None) -> None:
        if self._is_kept:
            return
        place = self._entered_place()
        if self._block is not None:
            self._block.note_place(place)
            await self._keep_by_lease(self._block.lease, timeout)
        elif place.root or place.mount:
            await self._leasing.keep_if_possible(place, self._ticket, timeout)

    async def _keep_by_lease(self, lease: Lease, timeout: float | None) -> None:
        if lease.lost.is_set():
            raise lease.loss()
        try:
            await self._session.release(lease, keep_resource=True, timeout=timeout)
        except (LeaseEnded, LeaseNotFound):
            raise lease.loss() from None

    def keep_as(self, path: Location, *, mode: int | None = None, timeout: float | None = None) -> None:
        """Make it permanent under this name, and replace the file there atomically and durably.

        It is renamed if this block has made it on that mount, and alone holds it. Otherwise a file is copied, and a
        folder is refused. Without `mode` the result has the replaced file's mode, or the umask's. This waits through
        any outage, or for `timeout`.

        Raises `TargetInUse`, `TargetOverlaps` or `ResourceBeingCleaned` if a cleanup would delete `path`,
        `InvalidArgument` for a bucket, or another mount outside a root, `FileExistsError` if the name of a folder is
        taken, and `LeaseLost` if the thing may have been deleted.
        """
        self._require_open("keep_as")
        with self._calls.add("keep_as", str(path)) as call:
            typed = self._destination(path, mode)
        return cast("None", self._call(call, partial(self._keep_as, call, typed, mode, timeout)))

    def _destination(self, path: Location, mode: int | None) -> Path:
        _check_mode(mode)
        typed = places.as_typed(path, "path")
        if places.is_in_bucket(self._entered_place()) or typed.startswith(BUCKET_SCHEME):
            remedy = "copy it to its key with your own client, or keep() it where it is"
            raise invalid("path", f"keep_as works only between paths, because a bucket cannot rename; {remedy}")
        if os.fsdecode(path).endswith(("/", os.sep)) and not (self.path.is_dir() or self._calls.renamed_to):
            raise invalid("path", f"{typed}/ names a folder; give the name of the file, too")
        return Path(typed)

    async def _keep_as(self, call: Call, typed: Path, mode: int | None, timeout: float | None) -> None:
        destination = places.place_of_name(typed)
        scratch.check_destination(destination)
        if self._held[-1].scratch:
            scratch.check_keep_as(self.path, destination)
        destination = await self._in_known_root(destination)
        if self._calls.renamed_to == places.path_of(destination) and places.is_missing(self._entered_place()):
            return
        self._require_thing("keep_as")
        self._require_lease("keep_as")
        if places.is_missing(self._entered_place()):  # a cleanup may have deleted it
            await self._run(self._confirm_lease(timeout))
        named = places.spelled_like(destination, typed)
        if self._entered_place().root and not destination.root:  # then it is on the same mount, which hides no root
            named.mount_point = ""

        def note_rename() -> None:
            call.renamed_to, self._is_kept_as = places.path_of(destination), bool(destination.root)

        await KeepAs(
            source=self._entered_place(),
            destination=destination,
            mode=mode,
            record_keep=lambda: self._run(
                self._leasing.keep(named, "", timeout, is_destination=True, labels=self._labels)
            ),
            is_alone=partial(self._is_alone, timeout),
            open_files=self._open_files,
            link_problem=partial(self._link_problem, timeout, stays=False),
            require_lease=partial(self._require_lease, "keep_as"),
            temp_file=partial(self._temp_file, timeout=timeout),
            on_disk=self._on_disk,
            note_rename=note_rename,
        ).run()

    async def _is_alone(self, timeout: float | None) -> bool:
        self._require_lease("keep_as")
        if self._block is None or not self._may_rename:
            return False
        is_alone = await self._run(
            self._leasing.is_alone(self._entered_place(), self._session, self._block.lease, timeout)
        )
        self._require_lease("keep_as")
        return is_alone and self._may_rename  # another task may have handed it over meanwhile

    @asynccontextmanager
    async def _temp_file(self, folder: str | None, timeout: float | None) -> AsyncIterator[Path]:
        terms = Terms(None, self._terms.ttl, self._terms.labels)
        while True:
            file = New(lambda _: self._leasing, terms, folder, prefix=".", suffix="", mode=None, is_folder=False)
            file._is_kept_as, file._ticket = True, self._ticket  # noqa: SLF001 - which admits it past alarms and quotas
            try:
                await file._enter(is_async=self._is_awaited())  # noqa: SLF001 - it blocks or waits as this block does
                break
            except GarbageTruckError as error:
                if not self._leasing.waits_after(error, timeout):
                    raise
            await self._run(asyncio.sleep(KEEP_RETRY_S_MAX))
        try:
            yield file.path
        finally:
            with suppress(OSError):  # a copy that has failed may have filled the disk
                file.path.unlink()
            with suppress(GarbageTruckError):  # a file that got its name does not depend on that lease any more
                await file._exit(None)  # noqa: SLF001

    # -- Tickets -------------------------------------------------------------------------------------------------------

    def hand_over(self, ttl: Duration, *, timeout: float | None = None) -> str:
        """Return a new ticket, which protects it for `ttl`, up to 30 days, or until the ticket is ended.

        Pass the ticket on as you would a password. Raises `LeaseLost` if the thing may have been deleted. If it raises
        or is cancelled, the ticket that it may have made is ended, so just call it again.
        """
        self._require_thing("hand_over")
        with self._calls.add("hand_over") as call:
            if self._held[-1].scratch:
                raise scratch.refusal("hand_over", "it cannot be passed on", "copy it into another temp_file")
            ttl_ms = milliseconds(ttl, "ttl")
        return cast("str", self._call(call, partial(self._hand_over, ttl_ms, timeout)))

    async def _hand_over(self, ttl_ms: int, timeout: float | None) -> str:
        lease = None if self._block is None or self._is_kept else self._block.lease
        asked = self._leasing.ticket_request(
            self._entered_place(), self._ticket, lease.generation if lease else 0, ttl_ms
        )
        try:
            ticket = await self._run(self._make_ticket(lease, asked, timeout))
            if not places.is_in_bucket(self._entered_place()) and (writing := await self._open_files()):
                self._leasing.warn_once(STILL_OPEN, f"{min(writing.values())} {STILL_OPEN}")
                buffers.flush(writing)  # not on a thread, because a text file is not thread-safe
        except (Refused, Unavailable, LeaseLost):
            raise
        except BaseException:
            if self._block is not None:  # the ticket of a permanent thing may just expire
                self._session.owe(partial(self._leasing.take_back, asked))
            raise
        return ticket

    async def _open_files(self) -> dict[int, str]:
        found = []
        for count, each in enumerate(results.descriptors_writing(self.path), 1):
            found.append(each)
            if count % DESCRIPTORS_AT_ONCE == 0 and self._is_awaited():
                await asyncio.sleep(0)
        return dict(filter(None, found))

    async def _make_ticket(self, lease: Lease | None, asked: dict[str, Any], timeout: float | None) -> str:
        if lease is not None:
            if not lease.lost.is_set():
                with suppress(Gone, ResourceNotFound, ResourceBeingCleaned):
                    return await self._leasing.hand_over(asked, timeout)
                # A restore may have lost the lease.
                await self._session.beat_now(self._leasing.caller.within_s(timeout))
            if lease.lost.is_set():
                raise lease.loss()
            asked["generation"] = lease.generation
        return await self._leasing.hand_over(asked, timeout)

    def end_ticket(self) -> None:
        """End the ticket by which this block was entered. The block protects the thing until it ends.

        Call it once the work is recorded. If the cluster does not answer, the ticket is ended later, or expires.
        Raises `LeaseLost` if the thing may have been deleted.
        """
        self._require_open("end_ticket")
        if not self._ticket:
            raise invalid("end_ticket", f"{self} was not entered by a ticket; write `with garbagetruck.use(ticket)`")
        return cast("None", self._call(self._calls.add("end_ticket"), self._end_ticket_now))

    async def _end_ticket_now(self) -> None:
        if self._is_awaited():
            await asyncio.sleep(0)  # the other tasks of one `gather` begin
            await self._calls.wait_for("keep")
        if not self._is_open:  # the end of the block has decided
            return
        self._require_lease("end_ticket")
        if problem := self._not_awaited():
            raise RuntimeError(problem)
        if method := self._calls.unsettled():
            raise RuntimeError(
                f"the ticket stays open, because {method}() is under way or has failed; wait for it first"
            )
        if self._calls.find(Stage.CALLED, "keep"):
            await self._keep_and_look(None)
        await self._run(self._end_ticket())

    async def _end_ticket(self) -> None:
        """The block has done its work, so no failure but the loss of its lease is its own."""
        outage = self._leasing.caller.connection.outage
        if outage.is_down:
            if self._block is not None and self._block.lease.lost.is_set():
                raise self._block.lease.loss()
            self._end_ticket_later()
            return
        if not await self._confirm_lease(None):  # the ticket may be all that protects the thing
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
        if self._block is not None:  # the ticket of a permanent thing may just expire
            logger.warning("the ticket of %s is not ended yet, and may stay until it expires", self)
        if connection.outage.fail_fast and not connection.observer.outage:  # a test's clock drives only heartbeats
            connection.postponed.add(self._end_postponed_ticket, ticket=self._ticket)
        else:
            self._leave_ticket_to_heartbeat()

    async def _end_postponed_ticket(self) -> None:
        needs_lease = self._block is not None and (self._is_open or self._session.is_keeping)
        if needs_lease and not await self._confirm_lease(None):
            raise Unavailable("the ticket may still be all that protects its thing")
        try:
            await self._leasing.end_ticket(self._ticket)
        except Refused:
            self._leave_ticket_to_heartbeat()

    def _leave_ticket_to_heartbeat(self) -> None:
        if self._block is not None:
            self._session.owe(partial(self._leasing.end_ticket, self._ticket))

    # -- What the methods share ----------------------------------------------------------------------------------------

    def _require_open(self, method: str) -> None:
        if not self._is_open:
            raise RuntimeError(f"{method}() works only within the `with` block, while the thing is protected")
        if is_forked():
            raise RuntimeError(FORKED_IN_BLOCK)

    def _require_thing(self, method: str) -> None:
        self._require_open(method)
        if renamed_to := self._calls.renamed_to:  # what is written there now may be only a part
            remedy = f"make a new one, or write `with garbagetruck.use({str(renamed_to)!r})`"
            raise invalid(method, f"keep_as has renamed {self}, and it never expires; {remedy}")

    def _require_lease(self, method: str) -> None:
        self._require_open(method)
        if self._block is not None and self._block.lease.lost.is_set():
            raise self._block.lease.loss()
        for each in self._scratches:
            each.require_lease()

    async def _confirm_lease(self, timeout: float | None) -> bool:
        """Ask the cluster about a lease in doubt, and return whether that doubt is over. Raises if it is lost."""
        lease = self._block and self._block.lease
        if lease and lease.in_doubt:
            with suppress(GarbageTruckError):
                await self._session.beat_now(self._leasing.caller.within_s(timeout))
        if lease and lease.lost.is_set():
            raise lease.loss()
        return not (lease and lease.in_doubt)

    def _not_awaited(self) -> str:
        method = self._calls.find(Stage.CALLED, "hand_over", "keep_as")
        return method and f"{method}() was not awaited, so nothing protects {self}; write `await` before it"

    def _is_awaited(self) -> bool:
        """Under `async with` the methods are awaited, except on a thread without a loop."""
        return self._is_async and has_loop()

    def _call(self, call: Call, steps: Callable[[], Coroutine[Any, Any, T]]) -> T | Awaitable[T]:
        async def run() -> T:
            with call:
                call.stage = Stage.RUNNING
                result = await steps()
                call.stage = Stage.DONE
                return result

        return run() if self._is_awaited() else _finish(run())

    async def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Do something on the client's thread."""
        connection = self._leasing.caller.connection
        if self._brief_wait:
            work = self._brief_wait.run(work)
        return await connection.run(work) if self._is_awaited() else connection.run_blocking(work)

    async def _in_known_root(self, place: Place) -> Place:
        return await places.in_known_root(place, lambda each: self._run(self._leasing.find_owner(each, "")))

    async def _on_disk(self, work: Callable[..., T], *arguments: object, pool: ThreadPoolExecutor | None = None) -> T:
        """Do something that may take long, without stopping the program's loop."""
        if not self._is_awaited():
            return work(*arguments)
        return await asyncio.get_running_loop().run_in_executor(pool, work, *arguments)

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
        try:
            if self._calls and isinstance(error, Exception | None):
                await self._calls.wait_for("hand_over")  # its ticket has to exist before the lease ends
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
            self._abandon(self._held, error)
            self._held.clear()
            self._leasing.blocks.discard(self)
            for each in self._leave_scratches():
                each.end()
            raise

    def _abandon(self, unused: list[Held], error: BaseException) -> None:
        _unlock(unused, error)
        for each in unused:
            if each.block:
                each.block.abandon()

    async def _lease_briefly(self, lease: Callable[[], Awaitable[None]], *, falls_back: bool) -> bool:
        """Give the cluster a second to lease private scratch, and return whether it did."""
        held_before = len(self._held)
        self._brief_wait = self._leasing.caller.connection.brief_wait(falls_back=falls_back)
        try:
            await lease()
        except NoAnswerInTime as error:
            self._abandon(self._held[held_before:], error)
            del self._held[held_before:]
            return False
        finally:
            self._brief_wait = None
        if self._block:
            self._block.note_scratch()
        return True

    def _lies_in_open_block(self, location: str) -> bool:
        """Whether another block of this client relies on a lease of this thing, or of a folder above it."""
        leased = (each for each in self._leasing.blocks.copy() if each._is_open and each._block and not each._is_kept)  # noqa: SLF001
        return any(f"{location}/".startswith(f"{str(each).removesuffix('/')}/") for each in leased)

    @abstractmethod
    async def _begin(self) -> None:
        """Protect the thing, and note that in `_held`."""

    async def _acquire(self, held: Held, resource: str, **fields: Any) -> None:
        def note(session: Session, block: Block) -> None:
            self._session = session
            held.block = block

        asked = LeaseRequest(resource=resource, grace=self._terms.grace, labels=self._labels, **fields)
        await self._run(self._leasing.acquire(asked, seconds(self._terms.ttl, "ttl"), note))
        held.lock = places.lock(held.place, is_part=held.is_part)

    async def _exit(self, error: BaseException | None) -> None:
        if not self._scratches:
            await self._end_leases(error)
            return
        used = self._scratches
        unused = self._leave_scratches()
        try:
            await self._end_leases(error)
            if error is None and not (self._calls.renamed_to or is_forked()):
                for each in used:
                    each.require_lease()
        finally:
            await scratch.end_all(unused, on_thread=self._is_awaited())

    def _leave_scratches(self) -> list[Scratch]:
        """Stop counting as their user, and return those that this block has to end."""
        left = self._scratches
        self._scratches = []
        return [each for each in left if each.leave()]

    async def _end_leases(self, error: BaseException | None) -> None:
        was_open = self._is_open
        self._is_open = False
        _unlock(self._held, error)
        connection = self._leasing.caller.connection
        if not (was_open and connection.is_open):
            self._leasing.blocks.discard(self)
            if was_open:
                await _leave_all(self._blocks(), error)  # it sends nothing, and reports the loss
            return
        thing = self._held[-1]
        may_look = not thing.is_part and may_wait()  # a disk that hangs must not stop the heartbeats
        if may_look and thing.block and places.is_name_gone(thing.place):
            thing.block.note_moved_away(kept_as=self._is_kept_as)
        # The calls are judged now, because one in another task goes on while the block is left.
        leave = partial(self._leave, self._ending(error) if self._calls or self._takes_over else None)
        if not self._is_async:
            connection.leave_blocking(leave, error)
        elif not await connection.sends_exit(leave, error):
            await connection.run(leave(error))

    def _ending(self, error: BaseException | None) -> Callable[[], Awaitable[None]]:
        """What the calls leave to do before the leases end."""
        find = self._calls.find
        problem = self._not_awaited()
        if not problem and find(Stage.RUNNING, "keep_as"):
            problem = f"keep_as() has not finished, so nothing protects {self}; await it in the block"
        is_due = error is None and self._takes_over and not find(Stage.DONE, "end_ticket")
        if is_due and find(Stage.FAILED):
            logger.warning("the ticket of %s %s", self, STAYS_OPEN)
        is_due = (is_due and not find(Stage.FAILED)) or bool(error is None and find(Stage.OPEN, "end_ticket"))
        keeps = find(Stage.OPEN, "keep")
        ends_ticket = is_due and not self._calls.unsettled()

        async def end() -> None:
            if keeps:
                await self._keep(None)
            if problem and error is None:
                raise RuntimeError(problem)
            if ends_ticket:
                with suppress(LeaseLost):  # the end of the lease reports that
                    await self._end_ticket()
            if self._block and find(Stage.FAILED | Stage.REPEATED, "hand_over"):
                with suppress(GarbageTruckError):  # the program may end before a heartbeat takes that ticket back
                    await self._leasing.caller.connection.postponed.send(partial(self._session.beat_now, TAKE_BACK_S))

        return end

    async def _leave(self, ending: Callable[[], Awaitable[None]] | None, error: BaseException | None) -> None:
        try:
            if ending:
                await ending()
        finally:
            try:
                await _leave_all(self._blocks(), error)
            except LeaseLost:
                if not self._calls.renamed_to:
                    raise
            finally:
                self._leasing.blocks.discard(self)


def _unlock(held: list[Held], error: BaseException | None) -> None:
    """Call it before the release, so that the cleanup does not meet the lock."""
    for each in held:
        if each.lock:
            each.lock.release(is_exit=isinstance(error, SystemExit))


async def _leave_all(blocks: list[Block], error: BaseException | None) -> None:
    if blocks:
        try:
            await blocks[-1].__aexit__(None, error, None)
        finally:
            await _leave_all(blocks[:-1], error)


class New(Temporary):
    """The block of `temp_dir` and `temp_file`."""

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
        _check_flag("fallback", fallback)
        self._fallback = fallback
        self._folder = (os.environ.get("GARBAGETRUCK_DIR") or None) if folder is None else folder
        self._affixes = (_affix("prefix", prefix), _affix("suffix", suffix))
        self._mode = mode
        self._is_folder = is_folder

    @override
    async def _begin(self) -> None:
        location = "" if self._folder is None else places.resolved(self._folder, "dir")
        if self._fallback:
            await self._begin_scratch(location)
            return
        if not self._is_kept_as:  # the copy of a `keep_as` saves finished work, so it waits
            self._leasing.caller.connection.outage.admit()
        await self._make_in_root(location)

    async def _begin_scratch(self, location: str) -> None:
        scratch.check_folder(location)
        if await self._lease_briefly(partial(self._make_in_root, location), falls_back=True):
            held = self._held[-1]
            assert held.block is not None
            made = Scratch.leased(self.path, self._leasing.caller.connection, held.block, held.lock)
        else:
            made = Scratch.local(self._draw_name(), self._mode, is_folder=self._is_folder)
        self._scratches.append(made)
        if not made.is_leased:
            self._held.append(Held(build_message("", Place, path=made.path)))
        self._held[-1].scratch = made

    @override
    def _leave_scratches(self) -> list[Scratch]:
        unused = super()._leave_scratches()
        if not self._blocks():
            return unused
        if not unused:  # a `use` in another task or thread goes on, and ends the lease after that
            self._held[-1] = replace(self._held[-1], block=None, lock=None)
        return []

    def _draw_name(self) -> str:
        drawn = base64.b32encode(self._leasing.caller.world.new_secret(10)).decode().lower()[:13]
        return f"gt0{drawn}".join(self._affixes)

    async def _make_in_root(self, location: str) -> None:
        key = (location, self._is_folder, hasattr(os, "geteuid") and os.geteuid())
        if (known := self._leasing.folders.get(key)) is not None and not places.sight_problem(known.found.place):
            with suppress(InvalidArgument, PermissionDenied, TargetOverlaps):  # a new answer may differ, or say why
                await self._make(known)
                return
        self._leasing.folders.pop(key, None)
        asked = await self._in_known_root(places.place_of(location)) if location else None
        closed = partial(
            places.access_problem, for_folders=self._is_folder, access=self._leasing.caller.connection.access
        )
        try:
            found = await self._run(self._leasing.find_folder(asked, for_folders=self._is_folder))
        except InvalidArgument as error:
            if problem := closed(location, str(error)):
                raise invalid("dir", problem) from error
            raise
        if problem := places.sight_problem(found.place, asked):
            raise invalid(
                "dir", closed(found.place.root, found.choices) or f"{problem}; your roots are: {found.choices}"
            )
        if problem := places.cluster_problem(found.place, found.header.cluster_id):
            raise invalid("dir", problem)
        await self._make(folder := Folder(found, places.owner_of_new_files(found)))
        self._leasing.remember(key, folder)

    async def _make(self, folder: Folder) -> None:
        found = folder.found
        access = self._leasing.caller.connection.access
        if problem := places.cleaner_problem(found, for_folders=self._is_folder, owner=folder.owner, access=access):
            raise invalid("dir", problem)
        if self._fallback:
            scratch.check_folder(found.place.root)
        name = self._draw_name() + ("/" if found.name_parameter == "prefix" else "")
        parameters = dict(found.cleanup.parameters)
        place = Place()
        place.CopyFrom(found.place)
        place.path = parameters[found.name_parameter] = parameters[found.name_parameter] + name
        cleanup = Cleanup(found.cleanup.handler, **parameters)
        self._held[:] = [held := Held(place)]
        fields = {"cleanup": cleanup, "root": places.seen_root(place), "ticket": self._ticket}
        await self._acquire(held, found.resource_prefix + name, drawn=True, **fields)
        if not places.is_in_bucket(place):
            places.create(places.path_of(places.refreshed(place)), self._mode, is_folder=self._is_folder)


class Existing(Temporary):
    """The block of `use` and `take_over`. `named` is a location or a ticket."""

    def __init__(
        self, borrow: Callable[[Temporary], Leasing], terms: Terms, named: object, *, takes_over: bool
    ) -> None:
        super().__init__(borrow, terms)
        self._location = str(named) if isinstance(named, Temporary) else named
        self._takes_over = takes_over
        text = named.decode(errors="replace") if isinstance(named, bytes) else named  # as queues deliver it
        text = str(text) if isinstance(text, Path) and not takes_over else text
        if isinstance(text, str) and (takes_over or is_ticket(text)):
            self._ticket = text.strip()
        if takes_over and not self._ticket:
            raise invalid("ticket", f"is {named!r}; give the text that hand_over returned")

    @override
    async def _begin(self) -> None:
        if self._ticket:
            self._leasing.caller.connection.outage.admit()
            await self._lease_owner(None)
            return
        for passed in places.places_on_the_way(places.as_typed(self._location, "path")):
            await self._protect(places.location_of(passed), passed)
        location = places.resolved(self._location, "path")
        await self._protect(location, places.place_of(location))

    async def _protect(self, location: str, asked: Place) -> None:
        connection = self._leasing.caller.connection
        around = scratch.find(location, asked)
        if around is not None and around.join(connection):
            await self._use_scratch(around, asked, is_part=location != around.path)
        else:
            connection.outage.admit()
            await self._lease_owner(asked)
        self._held[-1].scratch = around

    async def _use_scratch(self, joined: Scratch, asked: Place, *, is_part: bool) -> None:
        """Take a lease only if that is quick. The scratch outlasts this block anyway."""
        self._scratches.append(joined)
        is_leased = joined.is_leased and await self._lease_briefly(partial(self._lease_owner, asked), falls_back=False)
        if not is_leased:
            joined.require_lease()
            self._held.append(Held(asked, is_part))

    async def _lease_owner(self, asked: Place | None) -> None:
        """Lease the owner of a place, or of the ticket's thing, if it has one."""
        passed = len(self._held)
        asked = asked and await self._in_known_root(asked)
        for looks_left in reversed(range(LOOK_UPS_MAX)):
            was_missing = asked is not None and places.is_missing(asked)  # what appears later may have an owner
            found = await self._run(self._leasing.find_owner(asked, self._ticket))
            self._held[passed:] = [held := Held(found.place, found.is_part, found.is_kept and found.is_part)]
            location = places.location_of(found.place)
            if problem := places.sight_problem(found.place, asked):
                raise invalid("ticket" if self._ticket else "path", problem)
            if (self._ticket or not found.resource) and (was_missing or places.is_missing(found.place)):
                raise Gone(f"{location} {'was removed' if self._ticket else NOT_THERE}")
            if not (found.resource or found.is_kept) and (
                problem := places.cluster_problem(found.place, found.header.cluster_id)
            ):
                raise invalid("path", problem)
            if not (found.resource or found.is_kept or found.doubt) and self._lies_in_open_block(location):
                raise LeaseLost(f"the lease on {location} is lost, so a cleanup may have deleted a part of it")
            with suppress(*(ResourceNotFound, ResourceBeingCleaned) if looks_left else ()):
                if found.resource:
                    fields = {"generation": found.generation, "ticket": self._ticket}
                    is_own = found.is_part and self._lies_in_open_block(location)  # that shares the folder with nobody
                    await self._acquire(held, found.resource, existing=True, drawn=is_own, **fields)
                if found.ticket_was_used:
                    logger.warning("the ticket of %s %s", location, USED_BEFORE)
                if found.doubt:
                    self._leasing.warn_once(found.doubt, f"`use` protects nothing at {location}: {found.doubt}")
                return


def held_by(block: Temporary) -> Held:
    """Return what an entered block protects. It is for the command line, and so is no method."""
    return block._held[-1]  # noqa: SLF001


def is_ticket(text: str) -> bool:
    """Whether `use` takes this for a ticket. One that is cut short or quoted counts, and the node refuses it."""
    is_name = TICKET_PREFIX in text and "/" not in text and os.sep not in text
    is_in_message = text.startswith(("{", "[", "(")) and TICKET.search(text)
    return bool(((is_name or is_in_message) and not os.path.lexists(text)) or TICKET.fullmatch(text.strip()))


def _affix(field: str, text: object) -> str:
    if text is None:  # as in `tempfile`
        return ""
    if not isinstance(text, str) or "/" in text or os.sep in text or CONTROL.search(text):
        raise invalid(field, f"is {text!r}; give a plain text without slashes, and name folders in `dir`")
    return text


def _check_flag(field: str, flag: object) -> None:
    if not isinstance(flag, bool):
        raise invalid(field, f"is {flag!r}; write True or False")


def _check_mode(mode: object) -> None:
    if mode is None:
        return
    if not (isinstance(mode, int) and 0 <= mode <= MODE_MAX):
        raise invalid("mode", f"is {mode!r}; give permissions such as 0o640, and open the file yourself")
    if mode > results.PERMISSIONS and mode & 0o600 != 0o600 and re.fullmatch(r"[0-7]+", str(mode)):  # noqa: PLR2004
        raise invalid("mode", f"is {mode}, which means {mode:#o}; write 0o{mode}")


def _finish(steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends."""
    try:
        steps.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise AssertionError("a step of a synchronous block has waited")
