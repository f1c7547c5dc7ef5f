"""A scenario of very many leases that end at one moment."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TypeVar

import grpc.aio

from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import RECOVERY_S_MAX, Stage
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.v1 import lease_pb2, namespace_pb2

LEASES = 100_000
"""The default. A million leases need three nodes of 1.5 GiB each, and ten minutes."""
BATCH = 1_000
AT_ONCE = 2
"""Batches under way at the same time."""
NAMESPACE = "mass"
"""A separate namespace, because the final survey does not read these leases one by one."""
LONG_MS = 3_600_000
SHORT_MS_MIN = 10_000
RENEWING_SHARE = 0.5
"""The time for renewing all leases, as a share of the time for acquiring them. A later renewal ends later."""
CALL_S = 20.0
TAKE_S = 120.0
TRIES_MAX = 20
AGAIN_S = 0.1
LOOK_S = 0.02
ENDED_S_MAX = 120.0
"""Plus one second for each `PER_S` leases."""
PER_S = 2_500
"""The least rate at which a node expires or replays leases. An idle machine is ten times as fast."""
LOAD_S = 1.0

AnswerT = TypeVar("AnswerT")


@scenario("mass-expiry-leader-dies", covers=(20,), size=LEASES)
async def mass_expiry_leader_dies(stage: Stage) -> None:
    """100,000 leases (--size) end at one moment while the leader is killed: none ends early, and all end."""
    mass = _Mass(stage)
    size = stage.plan.size
    await mass.take()
    end_s = await mass.renew_to_one_moment()
    leases = await mass.left()
    if _now_s() < end_s:
        stage.check(f"I7: before their time is over there are {leases}", holds=leases == size)
    else:
        stage.doubt("the look for early ends came after the end, and")
    left = await mass.until(lambda left: left < size)
    if left:
        stage.check(f"the leader dies while {left} are left", holds=True)
    else:
        stage.doubt("the death of the leader came when none was left, and")
    async with stage.under(Kill([await stage.leader()]), recovery_s_max=RECOVERY_S_MAX + size / PER_S):
        await stage.progress()
        await mass.until(lambda left: left == 0)
    await stage.load(LOAD_S)


@dataclass(slots=True)
class _Mass:
    """The leases, which nobody but this scenario knows."""

    stage: Stage
    _ids: list[str] = field(default_factory=list)
    _term: int = 0
    _took_s: float = 0.0
    _end_s: float = 0.0

    async def take(self) -> None:
        """Acquire all leases with a long TTL."""
        request = namespace_pb2.NamespaceServiceSetRequest(
            namespace=NAMESPACE, request_id="mass", brake=namespace_pb2.Brake(enabled=False)
        )
        await self._asked(lambda stubs: stubs.namespace.Set(request, timeout=CALL_S))
        self._term, began_s = await self.stage.term(), _now_s()
        await self._in_parts(self._take_part)
        self._took_s = _now_s() - began_s

    async def _take_part(self, first: int) -> None:
        items = [
            lease_pb2.AcquireItem(resource=f"mass/{number}", holder="mass", ttl_ms=LONG_MS)
            for number in range(first, min(first + BATCH, self.stage.plan.size))
        ]
        # No request id, and so no retry: the cluster remembers a million ids, and other clients need some.
        request = lease_pb2.BatchAcquireRequest(namespace=NAMESPACE, items=items)
        try:
            answer = await self._any_node().lease.BatchAcquire(request, timeout=TAKE_S)
        except grpc.aio.AioRpcError as error:
            self.stage.context.history.grows = True  # the run ends while it fills the nodes
            if await self.stage.term() > self._term:
                self.stage.cannot_tell("an election left the number of leases unknown, so the death of the leader")
            self.stage.fail(f"a batch of the mass is taken: {error}")
        refused = next((result.error for result in answer.results if result.HasField("error")), None)
        if refused is not None:
            self.stage.fail(f"a lease of the mass is taken: {refused.message}")
        self._ids.extend(result.lease.id for result in answer.results)

    async def renew_to_one_moment(self) -> float:
        """Renew all leases to one deadline, and return it in the loop's time."""
        self._end_s = _now_s() + SHORT_MS_MIN / 1_000 + RENEWING_SHARE * self._took_s
        await self._in_parts(self._renew_part)
        return self._end_s

    async def _renew_part(self, first: int) -> None:
        ttl_ms = max(SHORT_MS_MIN, round((self._end_s - _now_s()) * 1_000))
        request = lease_pb2.BatchRenewRequest(
            namespace=NAMESPACE, lease_ids=self._ids[first : first + BATCH], ttl_ms=ttl_ms
        )
        answer = await self._asked(lambda stubs: stubs.lease.BatchRenew(request, timeout=CALL_S))
        if answer.errors:
            self.stage.check(f"I7: lease {first + answer.errors[0].index} of the mass is renewed", holds=False)

    async def left(self) -> int:
        """How many have not ended. Linearizable."""
        request = namespace_pb2.NamespaceServiceGetRequest(namespace=NAMESPACE)
        answer = await self._asked(lambda stubs: stubs.namespace.Get(request, timeout=CALL_S))
        return int(answer.namespace.usage.leases)

    async def until(self, holds: Callable[[int], bool]) -> int:
        """Wait until the number of remaining leases meets a condition, and return it."""
        async with self.stage.in_time("the mass ends", ENDED_S_MAX + self.stage.plan.size / PER_S):
            while not holds(left := await self.left()):  # noqa: ASYNC110 - another process counts
                await asyncio.sleep(LOOK_S)
            return left

    async def _in_parts(self, do: Callable[[int], Awaitable[None]]) -> None:
        gate = asyncio.Semaphore(AT_ONCE)

        async def gated(first: int) -> None:
            async with gate:
                await do(first)

        async with asyncio.TaskGroup() as parts:
            for first in range(0, self.stage.plan.size, BATCH):
                parts.create_task(gated(first))

    def _any_node(self) -> Stubs:
        return self.stage.random.choice(list(self.stage.cluster.apis.values()))

    async def _asked(self, call: Callable[[Stubs], Awaitable[AnswerT]]) -> AnswerT:
        """Repeat a call until a member answers it."""
        failure: grpc.aio.AioRpcError | None = None
        for _ in range(TRIES_MAX):
            try:
                return await call(self._any_node())
            except grpc.aio.AioRpcError as error:
                failure = error
            await asyncio.sleep(AGAIN_S)
        return self.stage.fail(f"a call for the mass succeeds: {failure}")


def _now_s() -> float:
    return asyncio.get_running_loop().time()
