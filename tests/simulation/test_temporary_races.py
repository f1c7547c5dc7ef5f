"""What can happen between the steps of `use`. One program runs one job against one node."""

import asyncio
from functools import partial

import pytest

from garbagetruck.chaos.simulator import plan, simulation
from garbagetruck.chaos.simulator.programs import episodes, operator, program
from garbagetruck.chaos.simulator.programs.faults import ProgramFaults
from garbagetruck.chaos.simulator.programs.jobs import JOBS
from garbagetruck.chaos.simulator.programs.stores import BUCKET, PlacedHandler
from garbagetruck.chaos.simulator.simulation import Simulation, simulate
from garbagetruck.client import GarbageTruckError, Unavailable
from garbagetruck.client.session.stream import Stream
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.handlers.interface import NotYet, ObservationError
from garbagetruck.cluster.machine.records import Bounds


@pytest.fixture
def outcome_of(monkeypatch):
    """Run a job, and return what it returns or raises."""

    def run(job, fault="crash", timeout_s=5.0):
        outcomes = []

        async def once(running):
            try:
                outcomes.append(await job(running))
            except GarbageTruckError as error:
                outcomes.append(error)
            await asyncio.Event().wait()

        monkeypatch.setattr(plan, "SIZES", [plan.ONE])
        monkeypatch.setattr(simulation, "QUIT_S", 3)
        monkeypatch.setattr(simulation, "PROGRAMS", ("p3",))
        monkeypatch.setattr(program, "WORKERS", 1)
        monkeypatch.setattr(program, "TIMEOUTS_S", (timeout_s,))
        monkeypatch.setattr(ProgramFaults, "start", lambda self: None)
        monkeypatch.setattr(Simulation, "_finish_run", lambda self: self._ending.wait(lambda: outcomes))
        monkeypatch.setitem(JOBS, "temp", once)
        assert simulate(1, ("temp", fault)).violations == ()
        return outcomes[0]

    return run


def test_i15_use_leases_what_is_made_while_the_bucket_is_asked(outcome_of, monkeypatch):
    async def observe(self, parameters):
        await asyncio.sleep(0.5)
        return self._store.identity(parameters["path"])

    async def job(running):
        async def read():
            async with running.truck.use(f"{BUCKET}/previews/1") as held:
                return held.lease and held.lease.resource

        reading = asyncio.create_task(read())
        await asyncio.sleep(0.2)
        async with running.block("previews/1", ["previews/1"]) as lease:
            running.write("previews/1", lease)
            return await reading

    monkeypatch.setattr(PlacedHandler, "observe", observe)
    assert outcome_of(job) == "previews/1"


@pytest.mark.parametrize("is_confined", [False, True])
def test_a_block_hands_over_after_its_ticket_is_forgotten(outcome_of, monkeypatch, is_confined):
    async def job(running):
        truck = running.truck
        sender = running.create_operator_client()
        async with sender, sender.temp_file(BUCKET) as made:
            ticket = await made.hand_over("1s")
        async with truck.use(ticket) as held:
            await asyncio.sleep(3)
            for name in "abc":
                await truck.release(await truck.acquire(f"cache/{name}", ttl=1))
            onward = await held.hand_over("1h")
            await held.end_ticket()
        async with truck.use(onward) as last:
            await last.end_ticket()
            return last.key == made.key

    monkeypatch.setattr(operator, "CONFINED", ("p3",) if is_confined else ())
    monkeypatch.setattr(simulation, "Bounds", partial(Bounds, ended_leases_max=1))
    assert outcome_of(job) is True


def test_i15_use_waits_for_a_maker_that_a_restore_has_lost(outcome_of, monkeypatch):
    async def job(running):
        while not running.application.stores.network.apart:  # noqa: ASYNC110 - the storage is lost first
            await asyncio.sleep(0.1)
        async with running.truck.temp_file(BUCKET, ttl="1m") as made:
            running.write(made.key, made.lease)
            while not running.oracle.lost_tokens:  # noqa: ASYNC110 - the operator decides
                await asyncio.sleep(0.1)
            with pytest.raises(Unavailable, match="was restored"):
                await running.truck.use(made).__aenter__()
            await asyncio.sleep(20)  # for the maker's next heartbeat
            async with running.truck.use(made) as held:
                return held.lease.resource == made.lease.resource

    monkeypatch.setattr(Stream, "_may_open", lambda self: False)  # its end would hurry the next heartbeat
    monkeypatch.setattr(episodes, "BETWEEN_S", (0.1, 0.1))
    monkeypatch.setattr(episodes, "LAG_S", (1.0, 1.0))
    monkeypatch.setattr(episodes, "DOWN_S", (0.2, 0.2))
    monkeypatch.setattr(episodes, "RETURN_S", 10.0)
    assert outcome_of(job, "restore", timeout_s=2.0) is True


@pytest.mark.parametrize("key", ["gt0aaaaaaaaaaaaa", "previews/1"])
def test_i15_a_disabled_handler_does_not_make_a_thing_permanent(outcome_of, monkeypatch, key):
    async def job(running):
        monkeypatch.setattr(HandlerRegistry, "disabled", {"store": "its store has moved"})
        async with running.truck.use(f"{BUCKET}/{key}"):
            return "granted"

    assert outcome_of(job).reason == "OWNER_UNKNOWN"


@pytest.mark.parametrize("failure", [ObservationError, NotYet, None], ids=["fails", "throttles", "hangs"])
def test_i15_without_its_bucket_only_a_kept_object_is_permanent(outcome_of, monkeypatch, failure):
    async def observe(self, parameters):
        if failure:
            raise failure("no answer")
        await asyncio.Event().wait()

    async def job(running):
        async with running.block("uploads/1", ["uploads/1"], keep=True) as lease:
            running.write("uploads/1", lease)
        monkeypatch.setattr(PlacedHandler, "observe", observe)
        async with running.truck.use(f"{BUCKET}/uploads/1"):
            try:
                async with running.truck.use(f"{BUCKET}/previews/1"):
                    return "granted"
            except Unavailable:
                return "refused"

    assert outcome_of(job) == "refused"
