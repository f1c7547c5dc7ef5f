"""Attempts of hours, with the elections and deaths that they meet."""

from types import SimpleNamespace

import pytest

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.api.rights import EVERYTHING
from garbagetruck.cluster.cleanup.workers.calls import NodeWorkerCalls
from garbagetruck.cluster.config.tables import parse_handler
from garbagetruck.cluster.machine.records import CleanupOutcome, ResourceState
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.v1 import worker_pb2
from tests.support.machine_driver import refused
from tests.unit.cleanup.workplace import workplace

MINUTE_S, HOUR_S = 60, 3_600


@pytest.fixture
async def place():
    timeout_ms = parse_handler("carts", {"attempt_timeout": "2h"}).attempt_timeout_ms
    async with workplace(attempt_timeout_ms=timeout_ms) as built:
        built.orphan()
        yield built


async def begun(place):
    worker = await place.join()
    task = await worker.observe()
    assert 2 * HOUR_S - 10 < worker.begin(task) / 1_000 < 2 * HOUR_S - 7
    return worker, task


async def elect(place):
    place.executor.stopped_leading(1)
    await place.turns()
    place.driver.enter_epoch("n2")
    place.executor.started_leading(2)


async def answer(place, worker, task_id, outcome, grant=EVERYTHING, **more):
    """As a node takes it."""
    gateway = SimpleNamespace(call_at_leader=lambda ask, timeout_s: ask("n1", timeout_s))
    parts = {"machine": place.machine, "executor": place.executor, "gateway": gateway, "mesh": None}
    calls = NodeWorkerCalls(node_id="n1", leadership=SimpleNamespace(leading=True), **parts)
    said = worker_pb2.TaskAnswer(task_id=task_id, outcome=f"TASK_OUTCOME_{outcome}", **more)
    await calls.call(worker_pb2.AnswerRequest(worker_id=worker.id, answers=[said]), grant, timeout_s=5)
    await place.turns()


async def test_teardown_of_35_minutes_finishes(place):
    worker, task = await begun(place)
    await place.pass_s(35 * MINUTE_S, MINUTE_S)
    await answer(place, worker, task.id, "DONE")
    assert (place.find("p").outcome, place.find("p").attempts) == (CleanupOutcome.DELETED, 1)


async def test_i1_silent_worker_keeps_its_claim_until_the_deadline(place):
    await begun(place)
    await place.pass_s(119 * MINUTE_S, MINUTE_S)
    assert place.find("p").state is ResourceState.CLAIMED
    await place.pass_s(2 * MINUTE_S, MINUTE_S)
    assert (place.find("p").state, place.find("p").failures) == (ResourceState.DUE, 1)


async def test_new_leader_takes_the_answer_once(place):
    worker, task = await begun(place)
    await elect(place)
    await place.pass_s(35 * MINUTE_S, MINUTE_S)
    for _ in range(2):
        await answer(place, worker, task.id, "DONE", removed_bytes=7)
    assert (place.find("p").outcome, place.find("p").attempts) == (CleanupOutcome.DELETED, 1)
    assert [each.deleted_bytes for each in place.machine.removed_bytes_by_handler()] == [7]


@pytest.mark.parametrize(("outcome", "failures"), [("FAILED", 1), ("NOT_STARTED", 0)])
async def test_new_leader_retries_an_attempt_that_has_ended(place, outcome, failures):
    worker, task = await begun(place)
    await elect(place)
    await answer(place, worker, task.id, outcome)
    assert (place.find("p").state, place.find("p").failures) == (ResourceState.DUE, failures)


async def test_i13_no_other_answer_ends_a_claim(place):
    worker, task = await begun(place)
    await answer(place, await place.join(), task.id, "DONE")  # this leader knows whose task it is
    await elect(place)
    generation, token, key = task.id.split(".")
    await answer(place, worker, f"{generation}.{int(token, 16) - 1:x}.{key}", "DONE")
    await answer(place, worker, f"{generation}.{token}.{'0' * 32}", "DONE")
    await answer(place, worker, f"0.{token}.{key}", "DONE")
    await answer(place, worker, task.id, "DONE", Grant("w", "worker", ("*",), cleanups=("worker:/other/",)))
    assert place.find("p").state is ResourceState.CLAIMED


async def test_worker_with_an_earlier_leaders_task_is_not_missing(place):
    worker, _ = await begun(place)
    await elect(place)
    place.orphan("next")
    worker.stay()
    await place.pass_s(5)
    assert (place.facts().waiting, place.facts().waiting_for_worker) == (1, 0)
    await place.pass_s(2 * HOUR_S, 10 * MINUTE_S)
    assert place.facts().waiting_for_worker > 0


@pytest.mark.parametrize(("outcomes", "minutes"), [(["DONE"], 20), (["FAILED", "DONE"], 139)])
async def test_i1_embargo_counts_from_a_success_only(place, outcomes, minutes):
    worker = await place.join()
    for outcome in outcomes:
        await worker.clean(outcome)
        await place.turns()
        if outcome == "FAILED":
            place.ledger.advance(MINUTE_S * 1_000)
    refusal = refused(place.driver.one(place.driver.acquiring("p")), Reason.RESOURCE_BEING_CLEANED)
    assert refusal.retry_after_ms // 60_000 == minutes
