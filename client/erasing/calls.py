"""Marks things for erasure, waits for the end of an erasure, and cancels one.

Invariants:
- `erase` returns only if the cluster has said that the thing is erased (I20).
- Once a mark is acknowledged, it is never sent again, because the name may belong to a newer thing by then.
- After that, no error suggests that nothing was changed, or that the thing does not exist, unless a worker found that.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from garbagetruck.base.units import MS_PER_S, NS_PER_S
from garbagetruck.client.connection.caller import Caller, to_seconds
from garbagetruck.client.connection.connection import LAST_ATTEMPT_S_MIN, RETRY_DELAY_S_MIN, CallBackoff
from garbagetruck.client.erasing.things import parse_thing, require_nodes_root
from garbagetruck.client.errors import (
    GarbageTruckError,
    NotErased,
    NotFound,
    OutcomeUnknown,
    ResourceNotFound,
    invalid,
)
from garbagetruck.client.records.erasure import Erasure, ErasureState
from garbagetruck.client.records.leases import Duration
from garbagetruck.client.records.translate import record_from_message
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.calls import run_without_loop
from garbagetruck.client.world import World, user_at_host
from garbagetruck.v1.erasure_pb2 import (
    CancelErasureRequest,
    EraseRequest,
    GetErasureRequest,
    ListPrefixRequest,
    ListPrefixResponse,
    Thing,
)
from garbagetruck.v1.temporary_pb2 import FindOwnerRequest, FindOwnerResponse, Place

Run = Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]
"""Runs a call on the client's thread, and either awaits its result or blocks for it."""

TIMEOUT_S_DEFAULT = 30.0
TIMEOUT_S_MAX = 365 * 86_400.0
SEARCH_SHARE = 0.25
"""The share of a call's time that each attempt gets in addition, which leaves time for other nodes.

Before a node marks a thing, it may search the store and its trash, and read the rows of a place.
"""
POLL_S_MAX = 2.0
"""How long one request asks a node to wait for the end of an erasure."""
ANSWER_S_MAX = 2.0
"""How much longer the client waits for that node's answer, before it turns to another node."""
LAST_ANSWER_S = 0.25
"""The time that the last request leaves for its answer, so that a timeout can say what the erasure waits for."""
CHECKED_ROOTS_MAX = 1_024
UNANSWERED = "unanswered"
"""The key in the metadata of `NotErased` that says why the last request for the state has failed."""
ITS_TURN = "its turn, or for its deletion to finish"
NEW_CALL = "a new call with the name erases whatever has the name then"
TO_WAIT = f"To wait longer, call erase(error.erasure); {NEW_CALL}"


@dataclass(frozen=True, slots=True)
class Deadline:
    """The end of the time for several calls. Any thread may read it."""

    world: World
    until_ns: int

    @classmethod
    def after(cls, world: World, seconds: float) -> Deadline:
        return cls(world, world.boottime_ns() + round(seconds * NS_PER_S))

    @property
    def left_s(self) -> float:
        return max(0.0, (self.until_ns - self.world.boottime_ns()) / NS_PER_S)


def _run_here[T](work: Coroutine[Any, Any, T]) -> Awaitable[T]:
    return work


class Erasing:
    """The calls for the erasures of one namespace. Programs use only `erase`; the others serve the command line."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._checked_roots: set[tuple[str, str]] = set()
        """The path and id of each local folder that is known to be the nodes' root, and not a copy of it."""

    def start_deadline(self, seconds: float) -> Deadline:
        return Deadline.after(self._caller.world, seconds)

    # -- The public call -----------------------------------------------------------------------------------------------

    async def erase(self, thing: object, reason: str, timeout: Duration | None) -> Erasure:
        """Do what `Truck.erase` describes."""
        connection = self._caller.connection
        deadline = self.start_deadline(_parse_timeout_s(timeout))
        erasure = await self._locate_and_mark(thing, reason, deadline, connection.run)
        if (run_cleanups := connection.observer.run_cleanups) is not None:
            await asyncio.to_thread(run_cleanups, asyncio.get_running_loop())
        return await connection.run(self.wait(erasure, deadline, asks_once=run_cleanups is not None))

    def erase_blocking(self, thing: object, reason: str, timeout: Duration | None) -> Erasure:
        """Do what `Truck.erase` describes, on the calling thread."""
        connection = self._caller.connection

        async def block_for[T](work: Coroutine[Any, Any, T]) -> T:
            return connection.run_blocking(work)

        deadline = self.start_deadline(_parse_timeout_s(timeout))
        erasure = run_without_loop(self._locate_and_mark(thing, reason, deadline, block_for))
        if (run_cleanups := connection.observer.run_cleanups) is not None:
            run_cleanups(None)
        return connection.run_blocking(self.wait(erasure, deadline, asks_once=run_cleanups is not None))

    async def _locate_and_mark(self, given: object, reason: object, deadline: Deadline, run: Run) -> Erasure:
        if isinstance(given, Erasure):  # It is only waited for.
            return given
        if not isinstance(reason, str) or not reason.strip():
            raise invalid("reason", f"is {reason!r}; say why the thing is erased, for the history")
        thing = await self.locate(given, deadline, run)
        await self.check_root(thing, reason, deadline, run)
        erasure: Erasure = await run(self.mark(thing, reason, deadline))
        return erasure

    # -- Its steps -----------------------------------------------------------------------------------------------------

    async def locate(self, given: object, deadline: Deadline, run: Run = _run_here) -> Thing:
        """Return what the caller may mean by `given`. This reads the disk, so call it on the program's thread."""

        async def find_owner(place: Place) -> FindOwnerResponse:
            asking = self._caller.read(
                lambda stubs: stubs.temporary.FindOwner, deadline.left_s, FindOwnerRequest, place=place
            )
            found: FindOwnerResponse = (await run(asking)).message
            return found

        thing = parse_thing(given)
        if thing.HasField("place"):
            thing.place.CopyFrom(await places.rebase_on_outermost_root(thing.place, find_owner))
        return thing

    async def check_root(self, thing: Thing, reason: str, deadline: Deadline, run: Run = _run_here) -> None:
        """Raise `InvalidArgument` if the thing is in a copy of a root. This reads the disk, like `locate`."""
        root = (thing.place.root, thing.place.root_id)
        if thing.place.root_id and root not in self._checked_roots:
            planned = await run(self.mark(thing, reason, deadline, dry_run=True))
            locations = [each.location for each in planned.targets]
            if require_nodes_root(thing.place, locations) and len(self._checked_roots) < CHECKED_ROOTS_MAX:
                self._checked_roots.add(root)

    async def list_prefix(self, prefix: Thing, deadline: Deadline, *, only_marked: bool = False) -> ListPrefixResponse:
        """Return what lies below a prefix that `locate` has returned. This reads the disk, like `locate`."""
        request = self._caller.build_request(ListPrefixRequest, prefix=prefix, only_marked=only_marked)
        reply = await self._caller.connection.call(
            lambda stubs: stubs.erasure.ListPrefix,
            request,
            timeout_s=deadline.left_s,
            mutates=False,
            extra_s=deadline.left_s * SEARCH_SHARE,
        )
        listed: ListPrefixResponse = reply.message
        if prefix.place.root_id:
            require_nodes_root(prefix.place, [listed.location])
        return listed

    async def mark(
        self, thing: Thing, reason: str, deadline: Deadline, *, dry_run: bool = False, request_id: str = ""
    ) -> Erasure:
        """Mark the thing, and return its erasure without waiting for the end."""
        request = self._caller.build_request(
            EraseRequest, thing=thing, reason=reason, actor=user_at_host(), dry_run=dry_run
        )
        search_s = deadline.left_s * SEARCH_SHARE
        return await self._send(lambda stubs: stubs.erasure.Erase, request, request_id, deadline, search_s)

    async def cancel(
        self, thing: Thing, reason: str, deadline: Deadline, *, dry_run: bool = False, request_id: str = ""
    ) -> Erasure:
        """Remove the thing's mark. While an attempt to delete it is running, this is refused with a retry delay."""
        request = self._caller.build_request(
            CancelErasureRequest, thing=thing, reason=reason, actor=user_at_host(), dry_run=dry_run
        )
        return await self._send(lambda stubs: stubs.erasure.CancelErasure, request, request_id, deadline)

    async def _send(
        self,
        select: Any,
        request: EraseRequest | CancelErasureRequest,
        request_id: str,
        deadline: Deadline,
        extra_s: float = 0.0,
    ) -> Erasure:
        request.request_id = request_id or self._caller.world.new_request_id()
        reply: Any = await self._caller.connection.call(
            select, request, timeout_s=deadline.left_s, mutates=not request.dry_run, extra_s=extra_s
        )
        return record_from_message(Erasure, reply.message.erasure)

    async def wait(self, erasure: Erasure, deadline: Deadline, *, asks_once: bool = False) -> Erasure:
        """Return the erasure once the thing is erased. Otherwise raise what `Truck.erase` lists.

        With `asks_once`, the first answer counts.
        """
        backoff = CallBackoff(self._caller.world.random)
        failure: GarbageTruckError | None = None
        while erasure.state is ErasureState.WAITING and deadline.left_s >= LAST_ATTEMPT_S_MIN:
            wait_s = 0.0 if asks_once else min(POLL_S_MAX, max(0.0, deadline.left_s - LAST_ANSWER_S))
            try:
                erasure = await self._poll(erasure, wait_s, min(wait_s + ANSWER_S_MAX, deadline.left_s))
            except NotFound as error:
                raise _build_lost_error(erasure) from error
            except GarbageTruckError as error:  # Another node may answer, also after a refusal.
                failure = error
                await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), deadline.left_s))
                continue
            failure = None
            if asks_once:
                break
            if erasure.state is ErasureState.WAITING:
                await asyncio.sleep(min(RETRY_DELAY_S_MIN, deadline.left_s))  # A node may answer at once.
        return require_erased(erasure, failure)

    async def _poll(self, erasure: Erasure, wait_s: float, within_s: float) -> Erasure:
        request = GetErasureRequest(
            namespace=erasure.namespace, resource=erasure.resource, id=erasure.id, wait_ms=round(wait_s * MS_PER_S)
        )
        answer = await self._caller.connection.poll(lambda stubs: stubs.erasure.GetErasure, request, within_s=within_s)
        mentions = {each.target: each.mention for each in erasure.targets}  # Only the answer of `Erase` has them.
        for each in answer.erasure.targets:
            each.mention = mentions.get(each.target, "")
        return record_from_message(Erasure, answer.erasure)


def _parse_timeout_s(timeout: Duration | None) -> float:
    seconds = TIMEOUT_S_DEFAULT if timeout is None else to_seconds(timeout, "timeout")
    if not seconds > 0:
        raise invalid("timeout", f"is {timeout!r}, which leaves no time to mark the thing; give a second or more")
    return min(seconds, TIMEOUT_S_MAX)


# -- Outcomes ----------------------------------------------------------------------------------------------------------


def name_erased_thing(erasure: Erasure) -> str:
    """Return the path or URL of the erasure's only target, or else the name of its resource."""
    only_location = erasure.targets[0].location if len(erasure.targets) == 1 else ""
    return only_location or erasure.resource


def require_erased(erasure: Erasure, failure: GarbageTruckError | None = None) -> Erasure:
    """Return the erasure if the thing is erased, and else raise the error that says why it is not.

    `failure` is the error of the last request for its state, if that got no answer.
    """
    name = name_erased_thing(erasure)
    match erasure.state:
        case ErasureState.ERASED:
            return erasure
        case ErasureState.NOT_FOUND:
            raise ResourceNotFound(f"the worker has found no trace of {name}, so nothing was erased; check the path")
        case ErasureState.CANCELLED:
            loss = ", but a part of it may be deleted" if erasure.has_begun else ""
            raise NotErased(f"{name} is not erased, because its erasure was cancelled{loss}", erasure=erasure)
        case ErasureState.WAITING:
            reasons = "; ".join(each.description.removesuffix(".") for each in erasure.obstacles)
            waits = f"It waits: {reasons}" if reasons else f"It waits for {ITS_TURN}"
            silence = (
                f" That may be out of date, because the last request failed: {failure.message}." if failure else ""
            )
            message = f"{name} is not erased yet, but its erasure stands. {waits}.{silence} {TO_WAIT}"
            raise NotErased(message, erasure=erasure, metadata={UNANSWERED: failure.message} if failure else {})
        case _:
            raise OutcomeUnknown(f"the erasure of {name} has a state that this client does not know; upgrade it")


def _build_lost_error(erasure: Erasure) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"it is not known whether {name_erased_thing(erasure)} is erased: the cluster no longer knows the erasure, as"
        f" after a restore from an earlier backup. If the thing is still there, erase it again; {NEW_CALL}"
    )
