"""The leader's side of an erasure that a worker carries out, against a real machine."""

import pytest

from garbagetruck.cluster.machine.records import ErasureEnd
from garbagetruck.v1 import worker_pb2
from tests.unit.cleanup.workplace import HOST_A, workplace


@pytest.fixture
async def place():
    async with workplace() as built:
        yield built


def erase(place, host=""):
    place.orphan("p", host)
    return place.driver.erase("p")


@pytest.mark.parametrize(
    ("host", "offer"),
    [(HOST_A, {"knows_erasures": True}), (HOST_A, {"observes_nothing": True}), ("", {})],
    ids=["new", "old-function-on-a-host", "old-without-a-root"],
)
async def test_tasks_say_that_they_are_final(place, host, offer):
    worker = await place.join(host, **offer)
    erasure_id = erase(place, host)
    task = await worker.clean()
    await place.turns()
    assert (task.erase, task.is_final) == (True, True)
    assert place.machine.ended_erasure(erasure_id).end is ErasureEnd.ERASED


async def test_i20_an_erasure_waits_for_the_upgrade_of_a_worker_with_a_root(place):
    old = await place.join(HOST_A, fences=True)
    erasure_id = erase(place, HOST_A)
    await place.turns()
    assert await old.poll(0) == []
    assert "worker w: it is too old to erase" in place.machine.handler_answer(place.find("p")).because
    assert (place.find("p").claims, place.machine.ended_erasure(erasure_id)) == (0, None)

    place.orphan("ordinary", HOST_A)
    assert not (await old.clean()).is_final
    await old.poll(0, concurrency=0)
    await place.pass_s(31)
    new = await place.join(HOST_A, fences=True, knows_erasures=True)
    await new.clean()
    await place.turns()
    assert place.machine.ended_erasure(erasure_id).end is ErasureEnd.ERASED


async def test_i20_a_target_in_a_workers_trash_is_not_erased(place):
    worker = await place.join()
    erasure_id = erase(place)
    await worker.clean("DONE", trash_until_wall_ms=2_000_000_000_000)
    await place.turns()
    assert place.machine.ended_erasure(erasure_id) is None


async def test_a_worker_knows_of_the_erasure_when_it_observes(place):
    worker = await place.join()
    erase(place)
    task = await worker.take()
    assert (task.kind, task.is_final) == (worker_pb2.TASK_KIND_OBSERVE, True)
