"""A load scenario waits for its leases as long as they keep coming, however slow the host is."""

import asyncio
from contextlib import nullcontext

import pytest

from garbagetruck.chaos.faults.loads import BATCH, Batches
from garbagetruck.chaos.history import History
from garbagetruck.chaos.scenarios import loads
from garbagetruck.chaos.stage import Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext


@pytest.mark.parametrize("coming", [3, 2], ids=["slow", "stuck"])
async def test_wait_ends_with_the_last_batch_or_without_progress(monkeypatch, coming):
    monkeypatch.setattr(loads, "EFFECT_S_MAX", 0.2)
    loop, load = asyncio.get_running_loop(), Batches(1, total=3 * BATCH)
    context = RunContext(nodes={}, history=History(), now_ns=lambda: round(loop.time() * 1e9))
    plan = Plan(seed=1, duration_s=0, outage_s=0, times=1, nodes=3, clients=1, size=0)
    stage = Stage(cluster=None, context=context, object_folder=None, plan=plan, say=print)
    stage.with_fault = lambda *_, **__: nullcontext()
    for number in range(1, coming + 1):
        loop.call_later(0.9 * loads.EFFECT_S_MAX * number, setattr, load, "granted", number * BATCH)

    await loads.run_load_until_done_or_stuck(stage, load)

    assert load.granted == coming * BATCH
    assert bool(load.describe_effect()) == (coming == 3)
