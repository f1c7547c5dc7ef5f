"""Releases the leases that a session may have although its program never got them.

- They are released on behalf of their holder, so a cleanup waits one TTL: the program may be about to try again.
- An acquire of unknown outcome is released by its request id, which never creates a lease.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from garbagetruck.base.batching import batched
from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls
from garbagetruck.client.connection import item_errors
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.errors import (
    FeatureNotEnabled,
    InvalidArgument,
    LeaseEnded,
    LeaseNotFound,
    Refused,
    Unavailable,
)
from garbagetruck.client.logs import logger_of

REQUEST_AGE_MS_MAX = 60_000
"""`ClusterBounds.request_age_ms_max`: for so long, in cluster time, a delayed acquire can still make a lease."""
RELEASES_REMEMBERED_MAX = 4_096
"""How many of its latest releases of each sort a session repeats after a restore."""

logger = logger_of("strays")


class LeakedLeases:
    """The leaked leases of one session id. They end with it. Use it on the loop of its connection."""

    def __init__(self, caller: Caller, session_id: str) -> None:
        self._calls = LeaseCalls(caller)
        self._session_id = session_id
        self.lease_ids: list[str] = []
        self._acquires: dict[str, int | None] = {}
        """By request id: the cluster time until which it can still make a lease. None: not asked for yet."""
        self._released: deque[tuple[str, bool]] = deque(maxlen=RELEASES_REMEMBERED_MAX)
        """Each id, and whether it is that of a request."""

    def __bool__(self) -> bool:
        return bool(self.lease_ids or self._acquires)

    @contextmanager
    def acquiring(self, *request_ids: str) -> Iterator[None]:
        """Wrap acquires that are sent with `unique_request_id`. An unknown outcome counts as a leak."""
        try:
            yield
        except (Refused, Unavailable):
            raise
        except BaseException:
            self.add_acquires(*request_ids)
            raise

    def add_acquires(self, *request_ids: str) -> None:
        self._acquires.update(dict.fromkeys(filter(None, request_ids)))

    def note_restore(self) -> None:
        """The restored cluster may have the leases again, so they are released again."""
        self.lease_ids += [each for each, is_request in self._released if not is_request]
        self.add_acquires(*(each for each, is_request in self._released if is_request))
        self._released.clear()

    async def release(self, within_s: float) -> None:
        """Try to release all, `within_s` seconds for each batch. Repeat it, one call at a time, until none is left."""
        for ids in batched(self.lease_ids, BATCH_ITEMS_MAX):
            refused = item_errors(await self._calls.release_many(ids, within_s, on_behalf=True, is_own=True))
            over = {each for position, each in enumerate(ids) if is_over(refused.get(position))}
            self.lease_ids = [each for each in self.lease_ids if each not in over]
            self._released += ((each, False) for each in ids if each in over)
        for ids in batched(list(self._acquires), BATCH_ITEMS_MAX):
            await self._release_acquires(ids, within_s)

    async def _release_acquires(self, request_ids: list[str], within_s: float) -> None:
        try:
            answer = await self._calls.release_acquires(self._session_id, request_ids, within_s)
        except (InvalidArgument, FeatureNotEnabled):
            logger.warning(
                "session %s: an acquire of unknown outcome may have left a lease until the session ends; "
                "only a cluster of version 0.3 can release it",
                self._session_id,
            )
            for each in request_ids:
                del self._acquires[each]
            return
        refused = item_errors(answer)
        clock_ms = answer.message.header.clock_ms
        for position, request_id in enumerate(request_ids):
            error = refused.get(position)
            until_ms = self._acquires[request_id] or clock_ms + REQUEST_AGE_MS_MAX
            if isinstance(error, LeaseNotFound) and clock_ms <= until_ms:
                self._acquires[request_id] = until_ms
            elif is_over(error):
                del self._acquires[request_id]
                self._released.append((request_id, True))


def is_over(error: Exception | None) -> bool:
    """Whether a release that ended like this need not be repeated."""
    return isinstance(error, LeaseEnded | LeaseNotFound | None)
