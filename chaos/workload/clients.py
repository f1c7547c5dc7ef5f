"""Simulated services that run randomly chosen usage patterns against a real cluster until they are stopped.

The choices depend on the run's seed. A client writes an object only while it holds a valid lease on it. If the outcome
of an acquire, or of opening a session, is unknown, the client retries it with the same request id.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.history import Attempt, Outcome
from garbagetruck.chaos.workload.batch_renewals import Renewed, open_stream, renew_batch
from garbagetruck.chaos.workload.caller import RecordingCaller, RunContext
from garbagetruck.chaos.workload.object_folder import ObjectFolder
from garbagetruck.v1 import cleanup_spec_pb2

TTLS_MS = (1_500, 2_000, 3_000)
LONG_TTL_MS = 600_000
"""The TTL of leases that must outlast every fault without a renewal."""
LONG_LIVED_MAX = 20
"""The number of long-lived leases above which a client releases its oldest one.

This keeps a long run from holding more leases than a short run.
"""
SHARED_KEYS = tuple(f"shared-{number}" for number in range(8))
TRIES_MAX = 20
PAUSE_S = (0.02, 0.3)
"""The range of the random delay between two attempts of one call."""
WRITE_MARGIN_NS = 200 * NS_PER_MS
"""The minimum time that a lease must have left for its holder to write the object."""

SendAttempt = Callable[[str], Awaitable[Attempt]]
"""A function that sends one attempt with the given request id."""


@dataclass(slots=True)
class Held:
    """A lease that a client holds, with its expiry time by the client's own clock."""

    id: str
    key: str
    token: int
    ttl_ms: int
    session_id: str
    until_ns: int


def file_cleanup(key: str) -> cleanup_spec_pb2.CleanupSpec:
    return cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": key})


class Client:
    """A holder that runs random usage patterns. Call `run` once. After `stop`, it cuts the current pattern short."""

    def __init__(
        self,
        name: str,
        seed: int,
        context: RunContext,
        object_folder: ObjectFolder,
        *,
        namespace: str = "",
        prefix: str = "",
        cleanup_of: Callable[[str], cleanup_spec_pb2.CleanupSpec] = file_cleanup,
    ) -> None:
        """The client's keys start with the namespace if one is given, and otherwise with `prefix`.

        `cleanup_of` must return a cleanup that deletes the key's file from `object_folder`.
        """
        self.name = name
        self.long_lived: list[Held] = []
        """The client's leases that last for minutes without renewal."""
        self._context = context
        self._random = random.Random(f"{seed}/{name}")
        self._call = RecordingCaller(name, context, self._random, namespace)
        self._prefix = f"{namespace}-" if namespace else prefix
        self._cleanup_of = cleanup_of
        self._object_folder = object_folder
        self._stopping = asyncio.Event()
        self._serial = 0

    def stop(self) -> None:
        self._stopping.set()

    async def run(self) -> None:
        patterns = (
            self._hold_one_lease,
            self._hold_leases_in_session,
            self._hold_several_leases,
            self._hold_long_lived_lease,
            self._upload_and_keep,
        )
        while not self._stopping.is_set():
            (pattern,) = self._random.choices(patterns, weights=(5, 3, 3, 2, 1))
            await pattern()
            await self._sleep_unless_stopped(self._random.uniform(0.0, 0.3))

    async def release_long_leases(self) -> None:
        """Release the long-lived leases, so that their files are cleaned before the run ends."""
        for held in self.long_lived:
            for _ in range(TRIES_MAX):
                if (await self._call.release(held.id)).outcome in {Outcome.OK, Outcome.REFUSED}:
                    break
                await asyncio.sleep(self._random.uniform(*PAUSE_S))

    # -- usage patterns -----------------------------------------------------------------------------------------

    async def _hold_one_lease(self) -> None:
        """Acquire one lease, write its file, renew it a few times, and then release or abandon it."""
        key = self._random_shared_key() if self._happens_with_probability(0.6) else self._new_private_key()
        held = await self._acquire(key, ttl_ms=self._random.choice(TTLS_MS), renewed=True)
        if held is None:
            return
        self._write_object(held)
        await self._call.read_resource(self._random_shared_key())
        for _ in range(self._random.randrange(6)):
            await self._sleep_unless_stopped(held.ttl_ms / 1_000 * self._random.uniform(0.2, 0.5))
            if self._stopping.is_set() or not await self._renew(held):
                return
            if self._happens_with_probability(0.3):
                await self._call.read(held.id)
            if self._happens_with_probability(0.3):
                await self._call.read_resource(key)
        if self._happens_with_probability(0.5):  # Otherwise the lease is abandoned, as if its holder had crashed.
            await self._call.release(held.id)

    async def _hold_leases_in_session(self) -> None:
        """Hold a few leases in a session, renew the session a few times, and then close or abandon it."""
        ttl_ms = self._random.choice(TTLS_MS)
        opened = await self._retry(lambda request_id: self._call.open_session(request_id, ttl_ms=ttl_ms))
        if opened is None:
            return
        held = []
        for _ in range(self._random.randint(1, 4)):
            lease = await self._acquire(self._new_private_key(), ttl_ms=ttl_ms, session_id=opened.session_id)
            if lease is not None:
                self._write_object(lease)
                held.append(lease)
        for _ in range(self._random.randrange(8)):
            await self._sleep_unless_stopped(ttl_ms / 1_000 * self._random.uniform(0.2, 0.5))
            renewed = await self._call.renew_session(opened.session_id, ttl_ms=ttl_ms)
            if self._stopping.is_set() or renewed.outcome is Outcome.REFUSED:
                return
            if held and self._happens_with_probability(0.3):
                await self._call.read(self._random.choice(held).id)
        if self._happens_with_probability(0.4):
            await self._call.close_session(opened.session_id)

    async def _hold_several_leases(self) -> None:
        """Hold several leases without a session, and renew them in one batch or stream message."""
        ttl_ms = self._random.choice(TTLS_MS)
        keys = [self._new_private_key() for _ in range(self._random.randint(2, 4))]
        held = [each for key in keys if (each := await self._acquire(key, ttl_ms=ttl_ms, renewed=True)) is not None]
        for each in held:
            self._write_object(each)
        if not held:
            return
        if self._happens_with_probability(0.5):
            await self._renew_leases_together(held, lambda leases: renew_batch(self._call, leases))
        else:
            async with open_stream(self._call) as opened:
                await self._renew_leases_together(held, opened.renew)
        if self._happens_with_probability(0.5):
            for each in held:
                await self._call.release(each.id)

    async def _renew_leases_together(
        self, held: list[Held], renew: Callable[[list[Renewed]], Awaitable[list[Attempt]]]
    ) -> None:
        """Renew the leases together a random number of times. Stop as soon as any renewal fails."""
        for _ in range(self._random.randrange(1, 6)):
            await self._sleep_unless_stopped(held[0].ttl_ms / 1_000 * self._random.uniform(0.2, 0.5))
            renewed = await renew([Renewed(each.id, each.ttl_ms) for each in held])
            if self._stopping.is_set() or not all(each.ok for each in renewed):
                return

    async def _hold_long_lived_lease(self) -> None:
        """Acquire a long-lived lease and write its file.

        If the client holds too many such leases, release the oldest.
        """
        held = await self._acquire(self._new_private_key(), ttl_ms=LONG_TTL_MS)
        if held is not None:
            self._write_object(held)
            self.long_lived.append(held)
        if len(self.long_lived) > LONG_LIVED_MAX:
            released = await self._call.release(self.long_lived[0].id)
            if released.outcome in {Outcome.OK, Outcome.REFUSED}:
                del self.long_lived[0]

    async def _upload_and_keep(self) -> None:
        """Write a file under a lease, and then make it permanent by releasing the lease with a keep."""
        held = await self._acquire(self._new_private_key(), ttl_ms=max(TTLS_MS))
        if held is not None and self._write_object(held):
            await self._call.release(held.id, keep=True)

    # -- calls --------------------------------------------------------------------------------------------------

    def _new_private_key(self) -> str:
        self._serial += 1
        return f"{self._prefix}{self.name}-{self._serial}"

    def _random_shared_key(self) -> str:
        return self._prefix + self._random.choice(SHARED_KEYS)

    async def _acquire(self, key: str, *, ttl_ms: int, session_id: str = "", renewed: bool = False) -> Held | None:
        cleanup = self._cleanup_of(key)

        async def send_attempt(request_id: str) -> Attempt:
            return await self._call.acquire(
                key, request_id, ttl_ms=ttl_ms, session_id=session_id, cleanup=cleanup, renewed=renewed
            )

        granted = await self._retry(send_attempt)
        if granted is None:
            return None
        # Sometimes repeat a request that has already succeeded, as networks and client libraries do.
        if self._happens_with_probability(0.1):
            await send_attempt(granted.request_id)
        until_ns = granted.sent_ns + granted.remaining_ms * NS_PER_MS
        return Held(granted.lease_id, key, granted.token, ttl_ms, session_id, until_ns)

    async def _retry(self, send_attempt: SendAttempt) -> Attempt | None:
        """Retry a request with one request id until it succeeds, and return the successful attempt.

        Return None if the request is refused, the client is stopping, or `TRIES_MAX` attempts have failed.
        """
        request_id = self._call.fresh_request_id()
        for _ in range(TRIES_MAX):
            attempt = await send_attempt(request_id)
            if attempt.ok:
                return attempt
            if attempt.outcome is Outcome.REFUSED or self._stopping.is_set():
                return None
            await self._sleep_unless_stopped(self._random.uniform(*PAUSE_S))
        return None

    async def _renew(self, held: Held) -> bool:
        """Retry a renewal until it succeeds. Return False if it is refused, or if the lease expires first."""
        while self._context.now_ns() < held.until_ns:
            attempt = await self._call.renew(held.id, ttl_ms=held.ttl_ms, session_id=held.session_id)
            if attempt.ok:
                held.until_ns = attempt.sent_ns + attempt.remaining_ms * NS_PER_MS
                return True
            if attempt.outcome is Outcome.REFUSED:
                return False
            await self._sleep_unless_stopped(self._random.uniform(*PAUSE_S))
        return False

    def _write_object(self, held: Held) -> bool:
        """Create the leased object, unless it exists or the lease is about to expire. Return True if it was created."""
        if self._context.now_ns() > held.until_ns - WRITE_MARGIN_NS:
            return False
        object_id = self._object_folder.put(
            held.key, client=self.name, lease_id=held.id, token=held.token, until_ns=held.until_ns
        )
        return bool(object_id)

    def _happens_with_probability(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self._random.random() < probability

    async def _sleep_unless_stopped(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the client is stopped."""
        try:
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        except TimeoutError:
            pass
