"""The client's view of a lease: its deadline by the local clock, and the signal that the lease is lost.

A deadline counts from when the acknowledged request was *sent*, on a clock that keeps running during suspend. So the
deadline passes on the client no later than on the cluster. A lost lease stays lost. This module sends no requests.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Generator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import override

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.client.connection.caller import hide_attributes
from garbagetruck.client.errors import LeaseLost
from garbagetruck.client.records.leases import CleanupArgument, LeaseState, LeaseSummary
from garbagetruck.client.records.translate import record_from_message
from garbagetruck.v1 import lease_pb2

CLOCK_CHECK_S_MAX = 1.0
"""The longest interval between two clock checks in `Lost.wait`. The event loop's timers stop during suspend."""

NOT_RENEWED = "its TTL ran out before a renewal was acknowledged"
NO_HEARTBEAT = (
    f"{NOT_RENEWED}: the cluster was out of reach, this process was paused, or a native call kept Python's GIL "
    "(leave out resume=False, make such a call in another process, or choose a TTL twice as long as that call)"
)


class Deadline:
    """The time at which a lease or session expires, by the local clock. A session shares one with its leases."""

    __slots__ = ("_boottime_ns", "_ttl_changed_ns", "is_final", "is_frozen", "until_ns")

    def __init__(self, boottime_ns: Callable[[], int], until_ns: int, *, is_final: bool = True) -> None:
        self._boottime_ns = boottime_ns
        self.is_final = is_final
        """True if the lease is lost once the deadline passes. If False, a later renewal can still confirm the lease."""
        self.is_frozen = False
        self._ttl_changed_ns = 0
        """The time of the latest change of the TTL.

        If a renewal was sent before this time, it is unknown whether the cluster applied it before or after the change.
        """
        self.until_ns = until_ns
        """The expiry time, on the clock `boottime_ns`."""

    @property
    def remaining_ns(self) -> int:
        """The nanoseconds until the deadline, or 0 if it has passed."""
        return max(0, self.until_ns - self._boottime_ns())

    @property
    def remaining_s(self) -> float:
        """The seconds until the deadline, or 0 if it has passed."""
        return self.remaining_ns / NS_PER_S

    def extend(self, sent_ns: int, remaining_ms: int) -> None:
        """Extend the deadline after an acknowledged renewal that was sent at `sent_ns`.

        A response that arrives late neither shortens the deadline nor restores an earlier TTL.
        """
        if sent_ns >= self._ttl_changed_ns and not self.is_frozen:
            self.until_ns = max(self.until_ns, sent_ns + remaining_ms * NS_PER_MS)

    def freeze(self) -> None:
        """Ignore all further renewals. This is for a session that is lost, but whose heartbeats may continue."""
        self.is_frozen = True

    def move(self, sent_ns: int, remaining_ms: int) -> None:
        """Set the deadline after an acknowledged renewal that changed the TTL. The deadline may become earlier."""
        until_ns = sent_ns + remaining_ms * NS_PER_MS
        self.until_ns = until_ns if sent_ns >= self._ttl_changed_ns else min(self.until_ns, until_ns)
        self._ttl_changed_ns = self._boottime_ns()

    def cap_after_unknown_renewal(self, sent_ns: int, ttl_ms: int) -> None:
        """Shorten the deadline if needed, after a renewal that may or may not have changed the TTL to `ttl_ms`."""
        self.until_ns = min(self.until_ns, sent_ns + ttl_ms * NS_PER_MS)
        self._ttl_changed_ns = self._boottime_ns()


@hide_attributes("set", "give_back", "is_in_doubt")
class Lost:
    """A flag that is set when a lease or session ends although its holder has not released it.

    Check the flag with `is_set`, or `await` it. It is never cleared, and any thread or event loop may use it.
    """

    __slots__ = ("_deadline", "_given_back", "_overdue", "_reasons", "_waiters")

    def __init__(self, deadline: Deadline, overdue: str = NOT_RENEWED) -> None:
        self._deadline = deadline
        self._overdue = overdue
        """The reason to report if the deadline passes."""
        self._given_back = False
        self._reasons: list[str] = []
        """The reasons for the loss, of which only the first counts.

        Two threads may append concurrently. There is no lock, because a forked child could inherit it in the locked
        state.
        """
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    @override
    def __repr__(self) -> str:
        """Describe the state without calling `is_set`.

        That call would mark the lease as lost if its deadline has just passed, and printing must not have such an
        effect.
        """
        if self._reasons:
            return f"lost: {self.reason}"
        if self._given_back:
            return "released"
        return "in doubt" if self.is_in_doubt else f"{self._deadline.remaining_s:.1f} s left"

    @property
    def reason(self) -> str:
        """A sentence that explains why the lease or session was lost. Empty if it is not lost."""
        return self._reasons[0] if self._reasons else ""

    @property
    def is_given_back(self) -> bool:
        """True if the holder itself has released the lease or closed the session."""
        return self._given_back

    @property
    def is_in_doubt(self) -> bool:
        """True if a session with `resume` is past its deadline, and has been neither lost nor released."""
        return not (self._deadline.is_final or self._deadline.remaining_ns or self._reasons or self._given_back)

    def is_set(self) -> bool:
        """Return True if the lease or session is lost.

        In a session, a deadline that has passed counts as a loss only with `resume=False`.
        """
        if self._deadline.is_final and self._deadline.remaining_ns == 0:
            self.set(self._overdue)
        return bool(self._reasons)

    def set(self, reason: str) -> None:
        """Mark the lease or session as lost, and wake the waiters. Only the client library calls this method.

        It does nothing if the lease or session has been released by its holder, or is already lost.
        """
        if self._given_back or self._reasons:
            return
        self._reasons.append(reason)
        for event, loop in self._waiters.copy().items():
            with suppress(RuntimeError):  # the waiter's event loop is closed
                loop.call_soon_threadsafe(event.set)

    def give_back(self) -> None:
        """Record that the holder has released the lease or session, so that it can no longer become lost.

        Waiters are not woken. Only the client itself calls this.
        """
        self._given_back = True

    async def wait(self) -> None:
        """Wait until the lease or session is lost. If the holder releases it instead, this never returns."""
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

    def __await__(self) -> Generator[object]:
        return self.wait().__await__()


class Described:
    """A mutable cell that holds a lease's record. The record is replaced when a session acquires the lease again.

    A protobuf message is converted to a record only at first use, because that conversion is a large part of the cost
    of a batched call.
    """

    __slots__ = ("_decoded", "_encoded", "_replaced", "cleanup", "id", "is_active", "is_shared")

    def __init__(self, record: LeaseSummary | lease_pb2.Lease) -> None:
        self.id = record.id
        self.is_shared = False
        """True for the lease of a scratch folder, which only the client may release."""
        self.cleanup: CleanupArgument = None
        """The cleanup that was passed to `acquire`, for a lease without a session.

        A restore from a backup can lose the fact that the resource was made permanent. The client then needs this
        cleanup to send the keep again.
        """
        self._decoded: LeaseSummary | None
        if isinstance(record, LeaseSummary):
            self.is_active = record.state is LeaseState.ACTIVE
            self._decoded = record
            self._encoded = b""
        else:
            self.is_active = record.state == lease_pb2.LEASE_STATE_ACTIVE
            self._decoded = None
            self._encoded = record.SerializeToString()
        # The raw message is stored apart from `_decoded`, so that a thread that is still decoding an old message cannot
        # overwrite a newer record.
        self._replaced: LeaseSummary | None = None

    @property
    def record(self) -> LeaseSummary:
        if self._decoded is None:
            self._decoded = record_from_message(LeaseSummary, lease_pb2.Lease.FromString(self._encoded))
        return self._replaced or self._decoded

    @record.setter
    def record(self, record: LeaseSummary) -> None:
        self._replaced = record
        self.id = record.id
        self.is_active = record.state is LeaseState.ACTIVE


@hide_attributes("described", "deadline", "loss", "wrapped")
@dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class HeldLease:
    """The base class of `Lease` and `SyncLease`, with the properties that they share.

    If this client acquired the lease, each renewal updates `remaining`. If the client only looked the lease up,
    `remaining` counts down from the value that the cluster reported. A lookup never extends the deadline of a lease
    that this client acquired.
    """

    described: Described
    deadline: Deadline
    """When the lease expires, by this machine's clock."""

    @property
    def record(self) -> LeaseSummary:
        """The full record of the lease, as the cluster last reported it."""
        return self.described.record

    @property
    def id(self) -> str:
        """The lease's unguessable id.

        It changes if the session acquires the lease again (`Session.registered_anew`).
        """
        return self.described.id

    @property
    def namespace(self) -> str:
        """The namespace that the lease belongs to."""
        return self.record.namespace

    @property
    def resource(self) -> str:
        """The name of the resource that the lease protects."""
        return self.record.resource

    @property
    def holder(self) -> str:
        """The name of the program that holds the lease."""
        return self.record.holder

    @property
    def fencing_token(self) -> int:
        """A number that is higher than the token of every earlier lease, and below 2^53.

        Store it with whatever you create, so that a delayed deletion can recognize and spare newer data. The token
        rises if the session acquires the lease again.
        """
        return self.record.fencing_token

    @property
    def ttl(self) -> float:
        """How many seconds the lease lasts after each renewal, as of when it was acquired or read."""
        return self.record.ttl_ms / 1_000

    @property
    def remaining(self) -> float:
        """The seconds until the lease expires unless it is renewed, or 0 if that time has passed."""
        return self.deadline.remaining_s if self.described.is_active else 0.0

    @property
    def kind(self) -> str:
        """The kind of lease when it was acquired or read: "heartbeat", "timer" or "ticket"."""
        return self.record.kind

    @property
    def session_id(self) -> str:
        """The id of the session that renews the lease, or "" if the lease has no session."""
        return self.record.session_id

    @property
    def state(self) -> LeaseState:
        """The state of the lease when it was acquired or read. To find out whether it has ended since, use `lost`."""
        return LeaseState.ACTIVE if self.described.is_active else self.record.state

    @property
    def labels(self) -> Mapping[str, str]:
        """The key-value labels that were attached when the lease was acquired."""
        return self.record.labels

    @property
    def similar_resource(self) -> str:
        """The name of another resource whose name is almost the same as that of the leased one, which suggests a typo.

        It is empty unless acquiring this lease created a new resource. The lease does not protect the similar resource.
        """
        return self.record.similar_resource

    @property
    def kept(self) -> bool:
        """True if the resource, or one of its targets, was made permanent earlier.

        What is permanent will not be deleted. This does not tell you whether the file or object exists.
        """
        return self.record.kept

    @property
    def contains_kept(self) -> bool:
        """True if something inside a target, such as a file in a leased folder, was made permanent.

        The cluster then deletes no part of the resource.
        """
        return self.record.contains_kept

    @property
    def generation(self) -> int:
        """The number that distinguishes this resource from earlier and later resources with the same name.

        A name that is cleaned and then leased again gets a new generation. The value is 0 if the lease was only read,
        or if the cluster does not report it.
        """
        return self.record.generation


@dataclass(frozen=True, slots=True, eq=False)
class Lease(HeldLease):
    """A holder's statement that it is using a resource. The cluster does not delete the resource while the lease lasts.

    Get one from `Session.lease`, `Session.acquire` or `Truck.acquire`. Use `lost` or `guard` to notice if it ends
    early.
    """

    lost: Lost
    """A flag that is set if the lease ends without your releasing it. `await lease.lost` waits for that."""

    @property
    def in_doubt(self) -> bool:
        """True if the lease is past its deadline, and the cluster has not yet reported whether it is still valid.

        This happens only in the `with` blocks of `temp_file` and related functions, and in a session that does not have
        `resume=False`.
        """
        return self.lost.is_in_doubt

    @override
    def __repr__(self) -> str:
        state = self.lost if self.state is LeaseState.ACTIVE else self.state
        return f"<Lease {self.id} on {self.resource!r} of {self.holder!r}, fencing token {self.fencing_token}, {state}>"

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Return a context manager that cancels its body as soon as the lease is lost.

        Raises:
            LeaseLost: The lease was lost, and the body has been cancelled.

        Example:
            async with session.lease("uploads/42") as lease, lease.guard():
                await asyncio.sleep(1)  # work that must not outlast the lease
        """
        scope = asyncio.timeout(None)
        try:
            async with scope:
                watcher = asyncio.create_task(_cancel_scope_when_lost(scope, self.lost))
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
        """Return the `LeaseLost` exception that describes the loss of this lease, without raising it."""
        text = f"the lease on {self.resource!r} is lost: {self.lost.reason}"
        return LeaseLost(text, metadata={"lease_id": self.id, "resource": self.resource})


async def _cancel_scope_when_lost(scope: asyncio.Timeout, lost: Lost) -> None:
    await lost.wait()
    scope.reschedule(asyncio.get_running_loop().time())
