"""Remembers a client's latest keeps, and repeats by target those that a restore has lost.

Their leases may be lost, too, while the backup has what made them temporary. The node knows which keeps its backup
lacked, and repeats no other. Every answer names its incarnation, so a client asks for that only while it is idle.
"""

import asyncio
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass

from garbagetruck.client.connection import CallBackoff, Reply
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.errors import (
    FeatureNotBuilt,
    GarbageTruckError,
    MemoryLow,
    NamespaceNotFound,
    Refused,
    StorageLow,
    Unauthenticated,
)
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import CleanupArgument
from garbagetruck.client.records.translate import cleanup_message, cleanups_of
from garbagetruck.v1.access_pb2 import WhoAmIRequest
from garbagetruck.v1.lease_pb2 import GetLeaseRequest
from garbagetruck.v1.temporary_pb2 import KeepRequest, KeepResponse, Place

Key = tuple[str, str]
"""A namespace, and the name of a resource. A keep without a lease is named after its place."""

TOKEN_COUNTER_BITS = 40
"""The bits of a fencing token below its incarnation."""
RESOURCE_BYTES_MAX = 1_024
KEEPS_REMEMBERED_MAX = 4_096
REPEATS_AT_ONCE_MAX = 16
ASK_EVERY_S = 5.0
ASKS_MAX = 720
"""An idle client stops asking after so many answers, which take an hour. By then a backup has its keeps."""
CLOSE_S_MAX = 2.0
"""How long a client that is closed goes on with its repetitions."""
PASSING = (StorageLow, MemoryLow, Unauthenticated)
"""Refusals after which an owed call is repeated."""

logger = logger_of("keeps")


@dataclass(slots=True, eq=False)
class Kept:
    """What a client knows of a keep. `token`: the keep's own, or that of the lease whose release it was.

    A lease that the client knows only by its id has no token yet. It is looked up at once.
    """

    holder: str
    token: int
    lease_id: str = ""
    cleanup: CleanupArgument = None
    ticket: str = ""
    place: Place | None = None
    incarnation: int = 0
    """The latest that is known to have it."""


class Keeps:
    """Use it on the client's thread."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.latest: OrderedDict[Key, Kept] = OrderedDict()
        """It may outlast its client, as the shared one closes before each fork."""
        self._watching: asyncio.Task[None] | None = None
        self._is_due = asyncio.Event()
        self._is_done = asyncio.Event()
        self._asks_left = ASKS_MAX
        self.may_be_connecting = False
        """Its latest question got no answer."""

    def note(self, key: Key, kept: Kept, incarnation: int = 0) -> None:
        """`incarnation`: the latest that had answered before the keep was sent."""
        kept.incarnation = max(incarnation, kept.token >> TOKEN_COUNTER_BITS)
        self.latest.pop(key, None)
        self.latest[key] = kept
        if len(self.latest) > KEEPS_REMEMBERED_MAX:
            self.latest.popitem(last=False)
        self._asks_left = ASKS_MAX
        self.watch()
        if kept.incarnation < self._caller.connection.incarnation.number or not kept.token:
            self._wake()

    def forget(self, key: Key) -> None:
        """The program has taken its keep back. Any thread may call it."""
        self.latest.pop(key, None)

    def watch(self) -> None:
        connection = self._caller.connection
        if self.latest and self._watching is None and not connection.is_closing:
            self._is_due, self._is_done = asyncio.Event(), asyncio.Event()  # a fork ends the earlier loop
            self._watching = asyncio.create_task(self._watch(), name="keeps")
            connection.incarnation.on_change = self._wake
            connection.closers.add(self._close)
            self._wake()

    async def resume(self) -> None:
        """For a client that opens with keeps from before."""
        self.watch()

    def _wake(self) -> None:
        self._is_done.clear()
        self._is_due.set()

    async def _close(self) -> None:
        assert self._watching is not None, "only a watching one is closed"
        self._caller.connection.closers.discard(self._close)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await self._is_done.wait()
        self._watching.cancel()
        await asyncio.wait([self._watching])
        self._watching = None

    async def _watch(self) -> None:
        connection = self._caller.connection
        while True:
            answers = connection.answers
            with suppress(TimeoutError):
                async with asyncio.timeout(ASK_EVERY_S if self._asks_left else None):
                    await self._is_due.wait()
            if self._is_due.is_set():
                await self._repeat_all()
                if not connection.answers:
                    await self._ask()
            elif connection.answers == answers:
                await self._ask()

    async def _ask(self) -> None:
        self.may_be_connecting = True
        with suppress(GarbageTruckError):
            with suppress(Refused):
                await self._caller.read(lambda stubs: stubs.access.WhoAmI, ASK_EVERY_S, WhoAmIRequest)
            self._asks_left -= 1
            self.may_be_connecting = False

    async def _repeat_all(self) -> None:
        """Go back from the latest. One that fails lets the others go first."""
        backoff = CallBackoff(self._caller.world.random)
        while unchecked := self._unchecked():
            for start in range(0, len(unchecked), REPEATS_AT_ONCE_MAX):
                batch = unchecked[start : start + REPEATS_AT_ONCE_MAX]
                if not all(await asyncio.gather(*(self._repeat(*each) for each in batch))):
                    await asyncio.sleep(backoff.next_delay_s(None))
        self._is_due.clear()
        self._is_done.set()

    def _unchecked(self) -> list[tuple[Key, Kept]]:
        incarnation = self._caller.connection.incarnation.number
        return [
            each
            for each in reversed(self.latest.copy().items())
            if each[1].incarnation < incarnation or not each[1].token
        ]

    async def _repeat(self, key: Key, kept: Kept) -> bool:
        """Returns whether it is settled."""
        incarnation = self._caller.connection.incarnation.number
        try:
            if not kept.token:
                return await self._look_up(key, kept)
            if self.latest.get(key) is kept and (token := (await self._send(*key, kept)).message.token):
                kept.token = token
                kept.lease_id = ""
        except FeatureNotBuilt:
            pass
        except GarbageTruckError as error:
            if isinstance(error, (*PASSING, NamespaceNotFound)) or not isinstance(error, Refused):
                return False
            logger.warning(
                "a restore may have lost the keep of %r, which cannot be repeated: %s", key[1], error.message
            )
        kept.incarnation = incarnation
        return True

    async def _look_up(self, key: Key, kept: Kept) -> bool:
        with suppress(Refused):
            answer = await self._caller_in(key[0]).read(
                lambda stubs: stubs.lease.GetLease, None, GetLeaseRequest, lease_id=kept.lease_id
            )
            kept.token = answer.message.lease.fencing_token
            self.note((key[0], answer.message.lease.resource), kept, kept.incarnation)
        self.forget(key)
        return True

    def _caller_in(self, namespace: str) -> Caller:
        return Caller(self._caller.connection, namespace, self._caller.timeout_s)

    async def _send(self, namespace: str, name: str, kept: Kept) -> Reply[KeepResponse]:
        return await self._caller_in(namespace).mutate(
            lambda stubs: stubs.temporary.Keep,
            None,
            KeepRequest,
            holder=kept.holder,
            earlier_token=kept.token,
            earlier_lease_id=kept.lease_id,
            resource=name if len(name.encode()) <= RESOURCE_BYTES_MAX else "",
            cleanups=[cleanup_message(each) for each in cleanups_of(kept.cleanup)],
            ticket=kept.ticket,
            place=kept.place,
        )
