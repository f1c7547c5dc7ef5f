"""However many callers bring long work, one turn of the loop does one budget of it."""

import asyncio
from collections import Counter

import pytest

from garbagetruck.cluster.turns import QUIET_STEPS, REST_STEP_S, REST_STEPS_MAX, TURN_NS, TurnBudget
from garbagetruck.v1 import lease_pb2, resource_pb2


@pytest.fixture
async def turns():
    """A list whose length counts the turns of the loop."""
    passed = []

    async def count():
        while True:
            passed.append(None)
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    yield passed
    counting.cancel()


async def test_callers_share_turn_budget_in_fifo_order(turns):
    slices = []
    shared = TurnBudget(lambda: len(slices) * TURN_NS // 4)

    async def work(caller):
        await shared.wait()
        slices.append((caller, len(turns)))

    await asyncio.gather(*map(work, range(200)))

    assert [caller for caller, _ in slices] == list(range(200))
    assert set(Counter(turn for _, turn in slices).values()) == {4}


async def test_long_work_yields_to_calls_without_starving():
    slices = []
    shared = TurnBudget(lambda: len(slices) * TURN_NS)

    async def work():
        await shared.wait()
        slices.append(asyncio.get_running_loop().time())

    both = asyncio.gather(work(), work())
    while not both.done():
        shared.record_call_arrival()
        await asyncio.sleep(0)

    assert slices[1] - slices[0] >= (REST_STEPS_MAX - 1) * REST_STEP_S


@pytest.mark.parametrize(("calls_arrive", "steps"), [(False, QUIET_STEPS), (True, REST_STEPS_MAX)])
async def test_pause_for_incoming_calls_is_bounded(calls_arrive, steps):
    shared, rested, now_s = TurnBudget(), asyncio.Event(), asyncio.get_running_loop().time
    began_s = now_s()

    shared.call_after_pause(rested.set)
    while not rested.is_set():
        if calls_arrive:
            shared.record_call_arrival()
        await asyncio.sleep(0)

    assert (now_s() - began_s) / REST_STEP_S == pytest.approx(steps, abs=1)


async def test_a_batch_does_not_wait_behind_every_watcher():
    slices = []
    shared = TurnBudget(lambda: len(slices) * TURN_NS)

    async def work(line):
        await shared.wait(line)
        slices.append(line)

    await asyncio.gather(*map(work, ["watches"] * 20 + ["batches"]))

    assert "batches" in slices[:3]


async def test_cancelled_waiters_block_no_caller():
    ticks = iter(range(0, 10_000 * TURN_NS, TURN_NS))
    shared = TurnBudget(lambda: next(ticks))
    *impatient, last = (asyncio.create_task(shared.wait()) for _ in range(200))
    await asyncio.sleep(0)

    for each in impatient:
        each.cancel()

    await last
    assert impatient[-1].cancelled()


async def test_renewal_overtakes_queued_batches_and_lists(api, monkeypatch):
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    items = [lease_pb2.AcquireItem(resource="b", holder="h", ttl_ms=1_000)]
    arrived, go_on = asyncio.Barrier(3), asyncio.Event()

    async def wait(line=""):
        if not go_on.is_set():
            await arrived.wait()
            await go_on.wait()

    monkeypatch.setattr(api.backend.budget, "wait", wait)
    batch = api.leases.BatchAcquire(lease_pb2.BatchAcquireRequest(items=items))
    listed = api.resources.ListResources(resource_pb2.ListResourcesRequest())
    await arrived.wait()

    assert (await api.leases.Renew(lease_pb2.RenewRequest(lease_id=lease.id))).remaining_ms == 1_000

    go_on.set()
    assert (await batch).results[0].lease.id
    assert (await listed).resources
