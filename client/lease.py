"""A lease on the holder's side: its deadline by the local clock, and the signal that it is lost.

A deadline counts from when the acknowledged call was *sent*, on a clock that includes suspend. So it passes here no
later than on the cluster. A loss is final. This module makes no calls.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Generator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.client.connection.caller import hiding
from garbagetruck.client.errors import LeaseLost
from garbagetruck.client.records import CleanupArgument, LeaseState, LeaseSummary
from garbagetruck.client.records.translate import record_of
from garbagetruck.v1 import lease_pb2

CLOCK_CHECK_S_MAX = 1.0
"""The loop's timers do not count suspend, so a wait for a deadline reads the clock at least this often."""

NOT_RENEWED = "its TTL ran out before a renewal was acknowledged"
NO_HEARTBEAT = (
    f"{NOT_RENEWED}: the cluster was out of reach, this process was paused, or a native call kept Python's GIL "
    "(use resume=True, make such a call in another process, or choose a TTL of twice its duration)"
)


class Deadline:
    """When a lease or session expires by the local clock. A session shares it with its leases."""

    __slots__ = ("_boottime_ns", "_moved_ns", "is_final", "is_frozen", "until_ns")

    def __init__(self, boottime_ns: Callable[[], int], until_ns: int, *, is_final: bool = True) -> None:
        self._boottime_ns = boottime_ns
        self.is_final = is_final
        """Whether passing it is a loss. Otherwise it is doubt, which a later renewal ends."""
        self.is_frozen = False
        self._moved_ns = 0
        """When the TTL last changed. A renewal sent earlier may have been applied before or after that change."""
        self.until_ns = until_ns
        """On the clock `boottime_ns`."""

    @property
    def remaining_ns(self) -> int:
        """What is left, in nanoseconds, never below 0."""
        return max(0, self.until_ns - self._boottime_ns())

    @property
    def remaining_s(self) -> float:
        """What is left, in seconds, never below 0."""
        return self.remaining_ns / NS_PER_S

    def extend(self, sent_ns: int, remaining_ms: int) -> None:
        """Record an acknowledged renewal. A late answer neither shortens the deadline nor restores an earlier TTL."""
        if sent_ns >= self._moved_ns and not self.is_frozen:
            self.until_ns = max(self.until_ns, sent_ns + remaining_ms * NS_PER_MS)

    def freeze(self) -> None:
        """Let no renewal extend it any more: its session is lost, although heartbeats may go on."""
        self.is_frozen = True

    def move(self, sent_ns: int, remaining_ms: int) -> None:
        """Record an acknowledged renewal with another TTL, which may be shorter."""
        until_ns = sent_ns + remaining_ms * NS_PER_MS
        self.until_ns = until_ns if sent_ns >= self._moved_ns else min(self.until_ns, until_ns)
        self._moved_ns = self._boottime_ns()

    def doubt(self, sent_ns: int, ttl_ms: int) -> None:
        """Record a renewal with another TTL whose outcome is unknown."""
        self.until_ns = min(self.until_ns, sent_ns + ttl_ms * NS_PER_MS)
        self._moved_ns = self._boottime_ns()


@hiding("set", "give_back", "is_in_doubt")
class Lost:
    """An awaitable flag that is set when a lease or session ends without its holder having ended it.

    It is set once and never cleared, and any thread or loop may use it. `overdue` is the reason to give when the
    deadline passes.
    """

    __slots__ = ("_deadline", "_given_back", "_overdue", "_reasons", "_waiters")

    def __init__(self, deadline: Deadline, overdue: str = NOT_RENEWED) -> None:
        self._deadline = deadline
        self._overdue = overdue
        self._given_back = False
        self._reasons: list[str] = []
        """Two threads may append at once; the first counts. A lock might be held for ever in a forked child."""
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    @override
    def __repr__(self) -> str:
        """Avoids `is_set`: printing must not turn a late renewal into a loss."""
        if self._reasons:
            return f"lost: {self.reason}"
        if self._given_back:
            return "released"
        return "in doubt" if self.is_in_doubt else f"{self._deadline.remaining_s:.1f} s left"

    @property
    def reason(self) -> str:
        """Why, in a sentence. Empty while not lost."""
        return self._reasons[0] if self._reasons else ""

    @property
    def is_given_back(self) -> bool:
        """Whether the holder ended it by itself."""
        return self._given_back

    @property
    def is_in_doubt(self) -> bool:
        """Whether a deadline that is not final has passed, and it is neither lost nor released."""
        return not (self._deadline.is_final or self._deadline.remaining_ns or self._reasons or self._given_back)

    def is_set(self) -> bool:
        """Whether it is lost. A deadline that has passed counts as a loss, except with `resume`."""
        if self._deadline.is_final and self._deadline.remaining_ns == 0:
            self.set(self._overdue)
        return bool(self._reasons)

    def set(self, reason: str) -> None:
        """Mark it lost, unless the holder has released it. The first reason is kept."""
        if self._given_back or self._reasons:
            return
        self._reasons.append(reason)
        for event, loop in self._waiters.copy().items():
            with suppress(RuntimeError):  # that loop was closed
                loop.call_soon_threadsafe(event.set)

    def give_back(self) -> None:
        """Record that the holder ended it. It cannot be lost from now on, and waiters are never woken."""
        self._given_back = True

    async def wait(self) -> None:
        """Return when it is lost."""
        event = asyncio.Event()
        self._waiters[event] = asyncio.get_running_loop()
        try:
            while not self.is_set():
                within_s = CLOCK_CHECK_S_MAX
                if self._deadline.is_final and not self._given_back:
                    within_s = min(within_s, self._deadline.remaining_s)
                with suppress(TimeoutError):
                    async with asyncio.timeout(within_s):
                        await event.wait()
        finally:
            del self._waiters[event]

    def __await__(self) -> Generator[object, None, None]:
        return self.wait().__await__()


class Described:
    """A mutable cell for a lease's record, which is replaced when its session registers it anew.

    A message is converted on first use, since that is a large part of a coalesced call's cost.
    """

    __slots__ = ("_decoded", "_encoded", "_replaced", "cleanup", "id", "is_active")

    def __init__(self, record: LeaseSummary | lease_pb2.Lease) -> None:
        self.id = record.id
        self.cleanup: CleanupArgument = None
        """What its acquire asked for, if that had no session. A repetition of its keep needs it."""
        self._decoded: LeaseSummary | None
        if isinstance(record, LeaseSummary):
            self.is_active = record.state is LeaseState.ACTIVE
            self._decoded = record
            self._encoded = b""
        else:
            self.is_active = record.state == lease_pb2.LEASE_STATE_ACTIVE
            self._decoded = None
            self._encoded = record.SerializeToString()
        self._replaced: LeaseSummary | None = None  # kept apart, so that a thread that is decoding cannot undo it

    @property
    def record(self) -> LeaseSummary:
        if self._decoded is None:
            self._decoded = record_of(LeaseSummary, lease_pb2.Lease.FromString(self._encoded))
        return self._replaced or self._decoded

    @record.setter
    def record(self, record: LeaseSummary) -> None:
        self._replaced, self.id, self.is_active = record, record.id, record.state is LeaseState.ACTIVE


@hiding("described", "deadline", "loss", "wrapped")
@dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class HeldLease:
    """The properties that `Lease` and `SyncLease` share.

    Renewals update a lease that was acquired here. A lease that was only read counts `remaining` down from the
    cluster's answer. A read never prolongs an acquired lease.
    """

    described: Described
    deadline: Deadline
    """Until when it holds, by this machine's clock."""

    @property
    def record(self) -> LeaseSummary:
        """As the cluster last described it."""
        return self.described.record

    @property
    def id(self) -> str:
        """Unguessable. It changes when the session registers the lease anew (`Session.registered_anew`)."""
        return self.described.id

    @property
    def namespace(self) -> str:
        return self.record.namespace

    @property
    def resource(self) -> str:
        return self.record.resource

    @property
    def holder(self) -> str:
        return self.record.holder

    @property
    def fencing_token(self) -> int:
        """Higher than that of every earlier lease, and below 2^53. Stamp what you create with it.

        It rises when the session registers the lease anew.
        """
        return self.record.fencing_token

    @property
    def ttl(self) -> float:
        """How long it lives after a renewal, in seconds, as of when it was acquired or read."""
        return self.record.ttl_ms / 1_000

    @property
    def remaining(self) -> float:
        """What is left, in seconds; 0 when over."""
        return self.deadline.remaining_s if self.described.is_active else 0.0

    @property
    def kind(self) -> str:
        """As it was when the lease was acquired or read: "heartbeat", "timer" or "ticket"."""
        return self.record.kind

    @property
    def session_id(self) -> str:
        """The session that renews it; empty if it has none."""
        return self.record.session_id

    @property
    def state(self) -> LeaseState:
        """As of when it was acquired or read."""
        return LeaseState.ACTIVE if self.described.is_active else self.record.state

    @property
    def labels(self) -> Mapping[str, str]:
        return self.record.labels

    @property
    def similar_resource(self) -> str:
        """If acquiring it created its resource: another one of nearly the same name, which it does not protect."""
        return self.record.similar_resource

    @property
    def kept(self) -> bool:
        """Whether the resource or one of its targets was kept before. That will not be cleaned, but may not exist."""
        return self.record.kept

    @property
    def contains_kept(self) -> bool:
        """Whether a target contains something that was kept, so that the resource will not be cleaned."""
        return self.record.contains_kept

    @property
    def generation(self) -> int:
        """Which life of its resource it was acquired in; 0 if it was only read, or the cluster does not say."""
        return self.record.generation


@dataclass(frozen=True, slots=True, eq=False)
class Lease(HeldLease):
    """A holder's right to use a resource, with the signal that it is lost."""

    lost: Lost
    """Set when it is over without having been released here. `await lease.lost` waits for it."""

    @property
    def in_doubt(self) -> bool:
        """Whether its deadline has passed, and its session with `resume` waits for the cluster's word."""
        return self.lost.is_in_doubt

    @override
    def __repr__(self) -> str:
        state = self.lost if self.state is LeaseState.ACTIVE else self.state
        return f"<Lease {self.id} on {self.resource!r} of {self.holder!r}, fencing token {self.fencing_token}, {state}>"

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Cancel the body as soon as the lease is lost, and raise `LeaseLost` in its place."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                watcher = asyncio.create_task(_expire_when_lost(scope, self.lost))
                try:
                    yield
                finally:
                    watcher.cancel()
                    if not isinstance(sys.exception(), GeneratorExit):  # a coroutine that is being closed cannot wait
                        await asyncio.wait([watcher])
        except TimeoutError as expired:
            if not scope.expired():
                raise
            raise self.loss() from expired

    def loss(self) -> LeaseLost:
        """Build the exception for the loss of this lease."""
        text = f"the lease on {self.resource!r} is lost: {self.lost.reason}"
        return LeaseLost(text, metadata={"lease_id": self.id, "resource": self.resource})


async def _expire_when_lost(scope: asyncio.Timeout, lost: Lost) -> None:
    await lost.wait()
    scope.reschedule(asyncio.get_running_loop().time())
