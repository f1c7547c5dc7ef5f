"""A scenario in which a very large number of leases expire at the same moment."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import grpc.aio

from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import RECOVERY_S_MAX, Stage
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.v1 import lease_pb2, namespace_pb2

LEASES = 100_000
"""The default number of leases. A million leases need three nodes with 1.5 GiB each, and take ten minutes."""
BATCH = 1_000
CONCURRENT_BATCHES = 2
"""The number of concurrent batch requests."""
NAMESPACE = "mass"
"""A separate namespace for these leases, so that the run's final check does not read them one by one."""
LONG_MS = 3_600_000
SHORT_MS_MIN = 10_000
RENEWING_SHARE = 0.5
"""The time allowed for renewing all leases, as a fraction of the time that acquiring them took.

The renewals are meant to give all leases the same deadline. A lease that is renewed after the allowed time misses that
deadline, and expires later.
"""
CALL_S = 20.0
TAKE_S = 120.0
TRIES_MAX = 20
RETRY_S = 0.1
POLL_S = 0.02
ENDED_S_MAX = 120.0
"""The base timeout for the leases to expire. One second is added for every `LEASES_PER_S_MIN` leases."""
LEASES_PER_S_MIN = 2_500
"""The lowest expected number of leases that a node expires or replays per second.

An idle machine does 10 times more.
"""
LOAD_S = 1.0


@scenario("mass-expiry-leader-dies", covers=(20,), size=LEASES)
async def mass_expiry_leader_dies(stage: Stage) -> None:
    """100,000 leases (--size) expire together while the leader is killed: all of them expire, and none too early."""
    mass = _Mass(stage)
    size = stage.plan.size
    await mass.acquire_all()
    end_s = await mass.renew_to_common_deadline()
    leases = await mass.count_remaining_leases()
    if _now_s() < end_s:
        stage.check(f"I7: all leases still exist before their deadline; found {leases}", holds=leases == size)
    else:
        stage.mark_undecided("the check for early expiries (which finished after the leases' deadline)")
    left = await mass.wait_for_lease_count(lambda left: left < size)
    if left:
        stage.check(f"the leader dies while {left} leases are left", holds=True)
    else:
        stage.mark_undecided("killing the leader (after all leases had already expired)")
    async with stage.with_fault(Kill([await stage.leader()]), recovery_s_max=RECOVERY_S_MAX + size / LEASES_PER_S_MIN):
        await stage.wait_for_progress()
        await mass.wait_for_lease_count(lambda left: left == 0)
    await stage.run_workload(LOAD_S)


@dataclass(slots=True)
class _Mass:
    """Acquires, renews and counts the scenario's leases. These calls are not recorded in the run's history."""

    stage: Stage
    _ids: list[str] = field(default_factory=list)
    _term: int = 0
    _took_s: float = 0.0
    _end_s: float = 0.0

    async def acquire_all(self) -> None:
        """Acquire all leases with a long TTL."""
        request = namespace_pb2.NamespaceServiceSetRequest(
            namespace=NAMESPACE, request_id="mass", brake=namespace_pb2.Brake(enabled=False)
        )
        await self._call_with_retries(lambda stubs: stubs.namespace.Set(request, timeout=CALL_S))
        self._term = await self.stage.term()
        began_s = _now_s()
        await self._for_each_batch(self._acquire_batch)
        self._took_s = _now_s() - began_s

    async def _acquire_batch(self, first: int) -> None:
        items = [
            lease_pb2.AcquireItem(resource=f"mass/{number}", holder="mass", ttl_ms=LONG_MS)
            for number in range(first, min(first + BATCH, self.stage.plan.size))
        ]
        # The batch request has no id, so it cannot be retried. The cluster remembers only a million request ids, and
        # the other clients need some of them.
        request = lease_pb2.BatchAcquireRequest(namespace=NAMESPACE, items=items)
        try:
            answer = await self._random_node().lease.BatchAcquire(request, timeout=TAKE_S)
        except grpc.aio.AioRpcError as error:
            self.stage.context.history.grows = True  # The run ends while the nodes' usage is still growing.
            if await self.stage.term() > self._term:
                self.stage.abort_as_undecided(
                    "killing the leader (skipped, because an election left the number of leases unknown)"
                )
            self.stage.fail(f"acquiring a batch of leases must succeed: {error}")
        refused = next((result.error for result in answer.results if result.HasField("error")), None)
        if refused is not None:
            self.stage.fail(f"every lease in a batch must be granted: {refused.message}")
        self._ids.extend(result.lease.id for result in answer.results)

    async def renew_to_common_deadline(self) -> float:
        """Renew all leases so that they expire together, and return that deadline in event loop time."""
        self._end_s = _now_s() + SHORT_MS_MIN / 1_000 + RENEWING_SHARE * self._took_s
        await self._for_each_batch(self._renew_batch)
        return self._end_s

    async def _renew_batch(self, first: int) -> None:
        ttl_ms = max(SHORT_MS_MIN, round((self._end_s - _now_s()) * 1_000))
        request = lease_pb2.BatchRenewRequest(
            namespace=NAMESPACE, lease_ids=self._ids[first : first + BATCH], ttl_ms=ttl_ms
        )
        answer = await self._call_with_retries(lambda stubs: stubs.lease.BatchRenew(request, timeout=CALL_S))
        if answer.errors:
            self.stage.check(f"I7: lease {first + answer.errors[0].index} is renewed", holds=False)

    async def count_remaining_leases(self) -> int:
        """Return the number of leases that have not ended, from a linearizable read."""
        request = namespace_pb2.NamespaceServiceGetRequest(namespace=NAMESPACE)
        answer = await self._call_with_retries(lambda stubs: stubs.namespace.Get(request, timeout=CALL_S))
        return int(answer.namespace.usage.leases)

    async def wait_for_lease_count(self, holds: Callable[[int], bool]) -> int:
        """Wait until the number of remaining leases satisfies `holds`, and return that number."""
        async with self.stage.time_limit("the leases expire", ENDED_S_MAX + self.stage.plan.size / LEASES_PER_S_MIN):
            while not holds(left := await self.count_remaining_leases()):  # noqa: ASYNC110 - the count is in another process
                await asyncio.sleep(POLL_S)
            return left

    async def _for_each_batch(self, action: Callable[[int], Awaitable[None]]) -> None:
        """Call `action` with the first index of each batch of leases.

        At most `CONCURRENT_BATCHES` calls run at a time.
        """
        semaphore = asyncio.Semaphore(CONCURRENT_BATCHES)

        async def run_batch_with_concurrency_limit(first: int) -> None:
            async with semaphore:
                await action(first)

        async with asyncio.TaskGroup() as parts:
            for first in range(0, self.stage.plan.size, BATCH):
                parts.create_task(run_batch_with_concurrency_limit(first))

    def _random_node(self) -> Stubs:
        return self.stage.random.choice(list(self.stage.cluster.apis.values()))

    async def _call_with_retries[AnswerT](self, call: Callable[[Stubs], Awaitable[AnswerT]]) -> AnswerT:
        """Retry a call at random members until it succeeds. Fail the run after `TRIES_MAX` attempts."""
        failure: grpc.aio.AioRpcError | None = None
        for _ in range(TRIES_MAX):
            try:
                return await call(self._random_node())
            except grpc.aio.AioRpcError as error:
                failure = error
            await asyncio.sleep(RETRY_S)
        return self.stage.fail(f"a call must succeed within {TRIES_MAX} tries: {failure}")


def _now_s() -> float:
    return asyncio.get_running_loop().time()
