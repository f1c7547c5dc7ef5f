"""Clients whose things must outlast their leases: by a list's order, a grace, a "not yet", a denial, or a keep."""

import asyncio
from typing import Any

from msgspec.structs import replace
from typing_extensions import override

from garbagetruck.chaos.simulator.clients import Client
from garbagetruck.chaos.simulator.nodes import SimulatedNode
from garbagetruck.chaos.simulator.rpc import RpcReply
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.cluster.machine.model import REFUSED_HOLD, CleanupSpec
from garbagetruck.cluster.machine.operations import (
    AcquireLease,
    NoteRefusal,
    OperatorVerdict,
    ReleaseLeases,
    RemoveHold,
    SettleCleanup,
)
from garbagetruck.cluster.machine.outcomes import LeaseGranted, LeaseView, Reason, Refused

TTL_MS = 1_000
LONG_GRACE_MS = 3_600_000
"""Longer than a run, so only `cleanup now` ends it."""
WAIT_S = (0.5, 2.5)
IN_GRACE, NOT_YET = "its grace lasted", "its store said not yet"


class ListClient(Client):
    """Leases resources with two to four cleanups. Some have a long grace, and some a step that is put off."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._lists: dict[str, tuple[list[str], int]] = {}
        """The later keys and the grace, by the first key."""

    @override
    async def _work_loop(self) -> None:
        while not self._stopping:
            keys = [f"list/{len(self._lists)}/{step}" for step in range(self._random.randint(2, 4))]
            grace_ms = self._random.choice((0, LONG_GRACE_MS))
            self._lists[keys[0]] = (keys[1:], grace_ms)
            lease = await self._acquire(keys[0], ttl_ms=TTL_MS)
            if lease is not None:
                await self._use(lease, keys, in_grace=bool(grace_ms))
            while grace_ms and not await self._end_grace(f"thing:{keys[0]}"):  # noqa: ASYNC110 - the cluster decides
                await asyncio.sleep(0.5)
            await asyncio.sleep(self._random.uniform(*WAIT_S))

    async def _use(self, lease: LeaseView, keys: list[str], *, in_grace: bool) -> None:
        self._oracle.order.register(keys)
        for key in keys:
            self._store.write(key, lease.fencing_token)
        if self._random.happens(0.3):
            await self._end_grace(lease.resource)  # it is in use, so this must not clean it
            return
        key, why = (keys[0], IN_GRACE) if in_grace else (self._random.choice(keys), NOT_YET)
        if not in_grace:
            self._store.not_yet.add(key)
        self._oracle.spare(key, why)
        await self._release(lease, keep=False)
        await asyncio.sleep(self._random.uniform(*WAIT_S))
        self._oracle.spare_no_more(key, why)
        self._store.not_yet.discard(key)

    async def _end_grace(self, resource: str) -> bool:
        """Say `cleanup now`. Return False if the resource is in use."""
        request_id = self._request_id()
        outcome = await self._ask(
            lambda now_ms: SettleCleanup(
                now_ms, self._namespace, request_id, self.name, resource, OperatorVerdict.NOW, "erase"
            ),
            None,
        )
        return not (isinstance(outcome, Refused) and outcome.reason is Reason.RESOURCE_IN_USE)

    @override
    def _build_acquire(
        self, node: SimulatedNode, request_id: str, key: str, ttl_ms: int, session_id: str
    ) -> AcquireLease:
        keys, grace_ms = self._lists[key]
        later = tuple(CleanupSpec(STORE, (("path", each),), node.target_of({"path": each})) for each in keys)
        return replace(
            super()._build_acquire(node, request_id, key, ttl_ms, session_id), grace_ms=grace_ms, later=later
        )


class KeepingClient(Client):
    """Lets a lease expire and takes its resource back, keeps it, leases it again, and sometimes erases it."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._next: dict[str, Any] = {}
        """The extra fields of the next new acquire."""
        self._fields: dict[str, dict[str, Any]] = {}
        """The same by request id, for repetitions."""
        self._generation = 0
        """Of the latest grant; 0 while the cluster is below the feature level of keeps."""

    @override
    async def _work_loop(self) -> None:
        while not self._stopping:
            key = f"kept/{self._request_id()}"
            lease = await self._acquire_with(key)
            if lease is not None and self._generation and self._write(lease):
                lease = await self._take_back(key) if self._random.happens(0.5) else lease
                if lease is not None:
                    await self._release(lease, keep=True)
            if key in self._oracle.kept:
                await self._lease_again(key)
            await asyncio.sleep(self._random.uniform(0.0, 0.2))

    async def _take_back(self, key: str) -> LeaseView | None:
        await asyncio.sleep(TTL_MS / 1_000 + self._random.uniform(0.0, 0.7))
        lease = await self._acquire_with(key, generation=self._generation)
        if lease is not None and key not in self._store.objects:
            self._world.fail(f"I15: {key} was taken back after it was removed")
        return lease

    async def _lease_again(self, key: str) -> None:
        if (lease := await self._acquire_with(key)) is not None:
            await self._release(lease, keep=False)
        if self._random.happens(0.5):
            await asyncio.sleep(self._random.uniform(0.0, 0.7))
            self._oracle.kept.remove(key)
            self._oracle.maybe_kept.add(key)
            if await self._acquire_with(key, unkeep=True) is not None:
                self._oracle.maybe_kept.remove(key)

    async def _acquire_with(self, key: str, **fields: Any) -> LeaseView | None:
        self._next = fields
        return await self._acquire(key, ttl_ms=TTL_MS)

    @override
    def _request_id(self) -> str:
        request_id = super()._request_id()
        self._fields[request_id] = self._next
        return request_id

    @override
    def _build_acquire(
        self, node: SimulatedNode, request_id: str, key: str, ttl_ms: int, session_id: str
    ) -> AcquireLease:
        return replace(super()._build_acquire(node, request_id, key, ttl_ms, session_id), **self._fields[request_id])

    @override
    def _granted(
        self, reply: RpcReply, request_id: str, key: str, first_sent_ns: int, session_id: str
    ) -> LeaseView | None:
        (outcome,) = reply.outcomes
        self._generation = outcome.generation if isinstance(outcome, LeaseGranted) else 0
        return super()._granted(reply, request_id, key, first_sent_ns, session_id)


class DeniedClient(Client):
    """A holder whose renewals are denied. Well after the lease has expired, an operator removes the hold."""

    @override
    async def _work_loop(self) -> None:
        while not self._stopping:
            session_id, _ = await self._open_session(TTL_MS) if self._random.happens(0.5) else ("", 0)
            key = f"denied/{self._request_id()}"
            lease = await self._acquire(key, ttl_ms=0 if session_id else TTL_MS, session_id=session_id)
            if lease is not None and self._write(lease):
                await self._be_denied(lease, key)
            await asyncio.sleep(self._random.uniform(0.0, 0.2))

    async def _be_denied(self, lease: LeaseView, key: str) -> None:
        by_session = lease.session_id and self._random.happens(0.5)
        lease_ids, session_ids = ((), (lease.session_id,)) if by_session else ((lease.id,), ())
        outcome = await self._ask(lambda now_ms: NoteRefusal(now_ms, self._namespace, "", lease_ids, session_ids), 1)
        if outcome is None or isinstance(outcome, Refused):
            self._oracle.maybe_kept.add(key)  # the denial may still arrive, after the hold was removed
        else:
            self._oracle.denied(lease.id)
        await asyncio.sleep(TTL_MS / 1_000 + self._random.uniform(*WAIT_S))
        self._oracle.releasing(lease.id)
        # Cluster time may have stood still, and then the lease has not expired yet.
        await self._ask(lambda now_ms: ReleaseLeases(now_ms, self._namespace, (lease.id,)), None)
        await self._ask(
            lambda now_ms: RemoveHold(now_ms, self._namespace, "", "operator", lease.resource, REFUSED_HOLD), None
        )
