"""Remembers which resources a client has recently kept (made permanent), and keeps them again after a restore.

A backup may contain the acquire that made a file temporary, but not the later keep request. A cluster that is restored
from that backup would delete the file. The restore may have lost the lease too, so the repeated request names the file
or object, and not the lease. The node knows which keeps its backup lacked, and ignores the others.

Every response includes the cluster's *incarnation* number, which increases with each restore. A busy client therefore
notices a restore anyway, and only an idle client has to poll the cluster.
"""

import asyncio
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass

from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.connection import CallBackoff, Reply
from garbagetruck.client.errors import (
    GarbageTruckError,
    MemoryLow,
    NamespaceNotFound,
    Refused,
    StorageLow,
    Unauthenticated,
)
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import CleanupArgument
from garbagetruck.client.records.translate import build_cleanup_message, parse_cleanup_argument
from garbagetruck.v1.access_pb2 import WhoAmIRequest
from garbagetruck.v1.lease_pb2 import GetLeaseRequest
from garbagetruck.v1.temporary_pb2 import KeepRequest, KeepResponse, Place

Key = tuple[str, str]
"""The dictionary key under which a keep is remembered: (namespace, resource name).

If a file or object was kept without a lease, its path or URL serves as the resource name.
"""

TOKEN_COUNTER_BITS = 40
"""The number of low bits in a fencing token that form its counter.

The higher bits hold the cluster's incarnation number.
"""
RESOURCE_BYTES_MAX = 1_024
KEEPS_REMEMBERED_MAX = 4_096
CONCURRENT_REPEATS_MAX = 16
POLL_INTERVAL_S = 5.0
"""The interval at which an idle client polls the cluster, to learn whether it was restored from a backup."""
POLLS_MAX = 720
"""The number of successful polls after which an idle client stops checking for a restore.

These polls take an hour. By then a backup contains the client's keeps, so a restore can no longer lose them.
"""
CLOSE_S_MAX = 2.0
"""How long a closing client waits for the keep requests that it is sending again after a restore."""
TEMPORARY_REFUSALS = (StorageLow, MemoryLow, Unauthenticated)
"""The errors that may go away by themselves. A background call, such as a repeated keep, is retried after them."""

logger = get_client_logger("keeps")


@dataclass(slots=True, eq=False)
class Kept:
    """The information that a client needs to send one keep request again, in case a restore from a backup loses it."""

    holder: str
    token: int
    """The fencing token of the keep, or of the lease that was released with `keep_resource`.

    It is 0 if the client knows only the lease's id. The client then fetches the lease immediately to get the token.
    """
    lease_id: str = ""
    cleanup: CleanupArgument = None
    ticket: str = ""
    place: Place | None = None
    incarnation: int = 0
    """The highest incarnation number at which the cluster is known to have this keep."""


class Keeps:
    """Remembers a client's recent keeps, and repeats them after a restore. Use it only on the client's thread."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.latest: OrderedDict[Key, Kept] = OrderedDict()
        """The remembered keeps, the oldest first.

        The process's shared client closes before each fork, and passes this dictionary on to its successor.
        """
        self._watching: asyncio.Task[None] | None = None
        self._is_due = asyncio.Event()
        self._is_done = asyncio.Event()
        self._polls_left = POLLS_MAX
        self.may_be_connecting = False
        """True if the last poll got no answer, so gRPC may still be connecting."""

    def remember(self, key: Key, kept: Kept, incarnation: int = 0) -> None:
        """Remember a keep that has just succeeded, so that it can be sent again after a restore.

        `incarnation` is the cluster's incarnation number as known before the keep was sent.
        """
        kept.incarnation = max(incarnation, kept.token >> TOKEN_COUNTER_BITS)
        self.latest.pop(key, None)
        self.latest[key] = kept
        if len(self.latest) > KEEPS_REMEMBERED_MAX:
            self.latest.popitem(last=False)
        self._polls_left = POLLS_MAX
        self._start_watching()
        if kept.incarnation < self._caller.connection.incarnation.number or not kept.token:
            self._wake_restore_watcher()

    def forget(self, key: Key) -> None:
        """Stop remembering a keep, for example because the program has undone it with `unkeep`. This is thread-safe."""
        self.latest.pop(key, None)

    def _start_watching(self) -> None:
        """Start the background task that watches for restores, if there are keeps and the task is not running."""
        connection = self._caller.connection
        if self.latest and self._watching is None and not connection.is_closing:
            # New `asyncio.Event` objects are needed, because the old ones may belong to an event loop that ended before
            # a fork.
            self._is_due = asyncio.Event()
            self._is_done = asyncio.Event()
            self._watching = asyncio.create_task(self._watch_for_restores(), name="keeps")
            connection.incarnation.on_change = self._wake_restore_watcher
            connection.closers.add(self._close)
            self._wake_restore_watcher()

    async def resume(self) -> None:
        """Start watching for restores when a client opens with keeps that were remembered earlier."""
        self._start_watching()

    def _wake_restore_watcher(self) -> None:
        """Wake the background task, so that it checks for keeps that must be repeated."""
        self._is_done.clear()
        self._is_due.set()

    async def _close(self) -> None:
        """Wait up to `CLOSE_S_MAX` for the keeps that are being sent again, and then stop the background task."""
        assert self._watching is not None, "the background task must have been started"
        self._caller.connection.closers.discard(self._close)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await self._is_done.wait()
        self._watching.cancel()
        await asyncio.wait([self._watching])
        self._watching = None

    async def _watch_for_restores(self) -> None:
        """Whenever woken, resend the keeps that a restore may have lost. Poll the cluster while the client is idle."""
        connection = self._caller.connection
        while True:
            answers = connection.answers
            poll_after_s = POLL_INTERVAL_S if self._polls_left else None
            with suppress(TimeoutError):
                async with asyncio.timeout(poll_after_s):
                    await self._is_due.wait()
            if self._is_due.is_set():
                await self._repeat_lost_keeps()
                if not connection.answers:
                    await self._poll_for_restore()
            elif connection.answers == answers:
                await self._poll_for_restore()

    async def _poll_for_restore(self) -> None:
        """Send a cheap request, so that the client learns from the response whether the cluster has been restored."""
        self.may_be_connecting = True
        with suppress(GarbageTruckError):
            with suppress(Refused):
                await self._caller.read(lambda stubs: stubs.access.WhoAmI, POLL_INTERVAL_S, WhoAmIRequest)
            self._polls_left -= 1
            self.may_be_connecting = False

    async def _repeat_lost_keeps(self) -> None:
        """Send every keep again that a restore from a backup may have lost, the newest first.

        A keep that fails is retried in the next round, so that it does not block the others.
        """
        backoff = CallBackoff(self._caller.world.random)
        while unchecked := self._find_keeps_to_repeat():
            for start in range(0, len(unchecked), CONCURRENT_REPEATS_MAX):
                batch = unchecked[start : start + CONCURRENT_REPEATS_MAX]
                finished = await asyncio.gather(*(self._repeat_keep(key, kept) for key, kept in batch))
                if not all(finished):
                    await asyncio.sleep(backoff.next_delay_s(None))
        self._is_due.clear()
        self._is_done.set()

    def _find_keeps_to_repeat(self) -> list[tuple[Key, Kept]]:
        """Return the keeps that predate the latest restore or whose fencing token is still unknown, newest first."""
        incarnation = self._caller.connection.incarnation.number
        return [
            (key, kept)
            for key, kept in reversed(self.latest.copy().items())
            if kept.incarnation < incarnation or not kept.token
        ]

    async def _repeat_keep(self, key: Key, kept: Kept) -> bool:
        """Send one keep again, or look up its missing token. Return False if this must be retried."""
        incarnation = self._caller.connection.incarnation.number
        try:
            if not kept.token:
                return await self._fetch_token_and_resource_name(key, kept)
            if self.latest.get(key) is kept:
                reply = await self._send_keep(*key, kept)
                if reply.message.token:
                    kept.token = reply.message.token
                    kept.lease_id = ""
        except GarbageTruckError as error:
            if isinstance(error, (*TEMPORARY_REFUSALS, NamespaceNotFound)) or not isinstance(error, Refused):
                return False
            logger.warning(
                "a restore of the cluster may have lost the keep of %r, and the keep cannot be repeated: %s",
                key[1],
                error.message,
            )
        kept.incarnation = incarnation
        return True

    async def _fetch_token_and_resource_name(self, key: Key, kept: Kept) -> bool:
        """For a keep that is known only by its lease id, fetch the lease's fencing token and resource name.

        The keep is then remembered under that name. If the lookup is refused, the keep is forgotten.
        """
        with suppress(Refused):
            answer = await self._caller_for_namespace(key[0]).read(
                lambda stubs: stubs.lease.GetLease, None, GetLeaseRequest, lease_id=kept.lease_id
            )
            kept.token = answer.message.lease.fencing_token
            self.remember((key[0], answer.message.lease.resource), kept, kept.incarnation)
        self.forget(key)
        return True

    def _caller_for_namespace(self, namespace: str) -> Caller:
        return Caller(self._caller.connection, namespace, self._caller.timeout_s)

    async def _send_keep(self, namespace: str, name: str, kept: Kept) -> Reply[KeepResponse]:
        return await self._caller_for_namespace(namespace).mutate(
            lambda stubs: stubs.temporary.Keep,
            None,
            KeepRequest,
            holder=kept.holder,
            earlier_token=kept.token,
            earlier_lease_id=kept.lease_id,
            resource=name if len(name.encode()) <= RESOURCE_BYTES_MAX else "",
            cleanups=[build_cleanup_message(each) for each in parse_cleanup_argument(kept.cleanup)],
            ticket=kept.ticket,
            place=kept.place,
        )
