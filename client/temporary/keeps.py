"""Remembers a client's latest keeps of temporary things, and repeats by target those that a restore has lost.

Their leases may be lost, too, while the backup has what made them temporary. The node knows which keeps its backup
lacked, and repeats no other.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from copy import copy

from garbagetruck.client.errors import (
    FeatureNotBuilt,
    GarbageTruckError,
    MemoryLow,
    Refused,
    StorageLow,
    Unauthenticated,
)
from garbagetruck.client.logs import logger_of
from garbagetruck.client.session.leaked_leases import RELEASES_REMEMBERED_MAX
from garbagetruck.client.session.recovery import TOKEN_COUNTER_BITS
from garbagetruck.v1.temporary_pb2 import KeepRequest, KeepResponse, Place

Send = Callable[[KeepRequest, float], Awaitable[KeepResponse]]

REPEATS_AT_ONCE_MAX = 16
PASSING = (StorageLow, MemoryLow, Unauthenticated)
"""Refusals after which an owed call is repeated."""

logger = logger_of("temporary")


class Keeps:
    """It may outlast its client, as the shared one closes before each fork. Use it on the client's thread."""

    def __init__(self) -> None:
        self._latest: deque[KeepRequest] = deque(maxlen=RELEASES_REMEMBERED_MAX)
        self._incarnation = 0
        self.unchecked: dict[int, KeepRequest] = {}
        """Those that the latest restore may have lost, by their `id`. The latest is last."""

    def note(self, place: Place, ticket: str, token: int, lease_id: str = "") -> None:
        """`token`: the keep's own, or that of the lease whose release it was."""
        self._latest.append(KeepRequest(place=place, ticket=ticket, earlier_token=token, earlier_lease_id=lease_id))

    def note_incarnation(self, number: int) -> None:
        if number > self._incarnation:
            self._incarnation = number
            earlier = (each for each in self._latest if each.earlier_token >> TOKEN_COUNTER_BITS < number)
            self.unchecked = {id(each): each for each in earlier}

    async def repeat(self, send: Send, timeout: float) -> None:
        """Go back from the latest. One that fails lets the others go first. Call it again after an error."""
        while batch := list(self.unchecked.values())[-REPEATS_AT_ONCE_MAX:]:
            failures = await asyncio.gather(*(self._check(each, send, timeout) for each in batch))
            for failure in filter(None, failures):
                raise failure

    async def _check(self, kept: KeepRequest, send: Send, timeout: float) -> GarbageTruckError | None:
        try:
            await _repeat(kept, send, timeout)
        except GarbageTruckError as error:
            self.unchecked.pop(id(kept), None)
            self.unchecked = {id(kept): kept} | self.unchecked
            return error
        self.unchecked.pop(id(kept), None)
        return None


async def _repeat(kept: KeepRequest, send: Send, timeout: float) -> None:
    """If the ticket is lost, too, the thing is named by its place."""
    problem = ""
    for dropped in ("place", "ticket") if kept.ticket else ("ticket",):
        (request := copy(kept)).ClearField(dropped)
        try:
            answer = await send(request, timeout)
        except FeatureNotBuilt:
            return
        except PASSING:
            raise
        except Refused as error:
            problem = error.message
        else:
            if answer.token:
                kept.earlier_token, kept.earlier_lease_id = answer.token, ""
            return
    logger.warning("a restore may have lost a keep, which cannot be repeated: %s", problem)
