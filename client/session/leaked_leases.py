"""Releases *leaked* leases: leases that the cluster may have granted to a session, but that the program never received.

- A leaked lease is released on behalf of its holder, which makes the cleanup wait for one TTL. That wait matters
  because the program may be about to acquire the resource again.
- An acquire with an unknown outcome is released by its request id. Unlike retrying the acquire, that can never create a
  lease.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import batched

from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.connection import parse_batch_item_errors
from garbagetruck.client.errors import LeaseEnded, LeaseNotFound, Refused, Unavailable

REQUEST_AGE_MS_MAX = 60_000
"""How long after it was sent a delayed acquire can still create a lease, in cluster time.

See `ClusterBounds.request_age_ms_max`.
"""
RELEASES_REMEMBERED_MAX = 4_096
"""The number of recent releases that a session remembers, so that it can send them again after a restore.

The limit applies separately to ordinary releases, and to releases of leases that the program never received.
"""


class LeakedLeases:
    """Tracks the leases that the cluster may have granted in one session, but that the program never received.

    These leases end with the session at the latest. Use this class only on the connection's event loop.
    """

    def __init__(self, caller: Caller, session_id: str) -> None:
        self._calls = LeaseCalls(caller)
        self._session_id = session_id
        self.lease_ids: list[str] = []
        self._acquires: dict[str, int | None] = {}
        """The acquires with an unknown outcome, by request id.

        Each value is the cluster time until which the acquire can still create a lease, or None before the first
        attempt to release it.
        """
        self._released: deque[tuple[str, bool]] = deque(maxlen=RELEASES_REMEMBERED_MAX)
        """The recent releases, as (id, True if that is a request id rather than a lease id)."""

    def __bool__(self) -> bool:
        return bool(self.lease_ids or self._acquires)

    @property
    def has_unsent_releases(self) -> bool:
        """True if the cluster has not yet answered a first attempt to release each of these leases."""
        return bool(self.lease_ids) or None in self._acquires.copy().values()

    @contextmanager
    def recording_unknown_acquires(self, *request_ids: str) -> Iterator[None]:
        """Return a context manager for acquire calls, which records their request ids if their outcome is unknown.

        Any leases that those calls have created are released later. The calls must be sent with `unique_request_id`.
        """
        try:
            yield
        except Refused, Unavailable:
            raise
        except BaseException:
            self.record_unknown_acquires(*request_ids)
            raise

    def record_unknown_acquires(self, *request_ids: str) -> None:
        """Record acquires whose outcome is unknown. Empty request ids are ignored."""
        self._acquires.update(dict.fromkeys(filter(None, request_ids)))

    def requeue_releases_after_restore(self) -> None:
        """Queue the recent releases again, because a restored cluster may have lost them."""
        self.lease_ids += [each for each, is_request in self._released if not is_request]
        self.record_unknown_acquires(*(each for each, is_request in self._released if is_request))
        self._released.clear()

    async def release(self, within_s: float) -> None:
        """Try once to release all leases that the program never received, with a timeout of `within_s` for each batch.

        Call this again until no such lease is left, but never concurrently.
        """
        for ids in batched(self.lease_ids, BATCH_ITEMS_MAX):
            refused = parse_batch_item_errors(
                await self._calls.release_many(ids, within_s, on_behalf=True, is_own=True)
            )
            released_ids = {each for position, each in enumerate(ids) if is_release_final(refused.get(position))}
            self.lease_ids = [each for each in self.lease_ids if each not in released_ids]
            self._released += ((each, False) for each in ids if each in released_ids)
        for ids in batched(list(self._acquires), BATCH_ITEMS_MAX):
            await self._release_by_request_ids(ids, within_s)

    async def _release_by_request_ids(self, request_ids: Sequence[str], within_s: float) -> None:
        """Release any leases that the acquires with these request ids have created.

        If an acquire may still be on its way to the cluster, its request id stays queued for another release.
        """
        answer = await self._calls.release_by_request_ids(self._session_id, request_ids, within_s)
        refused = parse_batch_item_errors(answer)
        clock_ms = answer.message.header.clock_ms
        for position, request_id in enumerate(request_ids):
            error = refused.get(position)
            until_ms = self._acquires[request_id] or clock_ms + REQUEST_AGE_MS_MAX
            if isinstance(error, LeaseNotFound) and clock_ms <= until_ms:
                self._acquires[request_id] = until_ms
            elif is_release_final(error):
                del self._acquires[request_id]
                self._released.append((request_id, True))


def is_release_final(error: Exception | None) -> bool:
    """Return True if a release with this result need not be retried: it succeeded, or the lease is already gone."""
    return isinstance(error, LeaseEnded | LeaseNotFound | None)
