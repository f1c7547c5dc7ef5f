"""A restore excuses only what it can cause. Each job passes on the product, and fails on a planted bug."""

import asyncio

import pytest
from msgspec.structs import replace

from garbagetruck.chaos.simulator import plan, simulation
from garbagetruck.chaos.simulator.programs import episodes, program, temporary
from garbagetruck.chaos.simulator.programs.faults import ProgramFaults
from garbagetruck.chaos.simulator.programs.jobs import JOBS
from garbagetruck.chaos.simulator.programs.stores import BUCKET
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.cluster.api import repeated_keeps
from garbagetruck.cluster.api import temporary as api
from garbagetruck.cluster.machine.records.operations import KeepTarget

pytestmark = pytest.mark.long
with_and_without_bug = pytest.mark.parametrize("has_bug", [False, True])
PHOTO = "albums/1/photo"


@pytest.fixture
def result_of(monkeypatch):
    """Run one job against one node, which is restored meanwhile. The operator ends the wait."""

    def run(job):
        monkeypatch.setattr(plan, "SIZES", [plan.ONE])
        monkeypatch.setattr(simulation, "QUIT_S", 10)
        monkeypatch.setattr(simulation, "PROGRAMS", ("p1",))
        monkeypatch.setattr(simulation, "TICKET_TTLS_S", ())
        monkeypatch.setattr(program, "WORKERS", 1)
        monkeypatch.setattr(program, "TIMEOUTS_S", (5.0,))
        monkeypatch.setattr(episodes, "BETWEEN_S", (3.0, 3.0))
        monkeypatch.setattr(episodes, "LAG_S", (2.0, 2.0))
        monkeypatch.setattr(episodes, "DOWN_S", (0.2, 0.2))
        monkeypatch.setattr(ProgramFaults, "start", lambda self: None)
        monkeypatch.setitem(JOBS, "temp", job)
        return simulation.simulate(1, ("temp", "restore"))

    return run


async def until(condition):
    while not condition():  # noqa: ASYNC110 - the operator decides
        await asyncio.sleep(0.1)


async def backup_ends(running):
    await until(lambda: running.application.stores.network.apart)


async def restore_is_over(running, *_):
    await until(lambda: running.oracle.lost_tokens)
    await asyncio.sleep(2 * program.TTL_S)


async def handed_over(running):
    async with running.truck.temp_file(f"{BUCKET}/tmp/", ttl=program.TTL_S) as made:
        running.write(made.key, made.lease)
        await temporary._hand_over_with_ticket(running, made, made.key)
    return made.key


async def keep_photo(running):
    async with running.block(PHOTO, [PHOTO], keep=True) as lease:
        running.write(PHOTO, lease)


def spoil_repeats(monkeypatch, **wrong):
    def spoiled(*fields, **named):
        return replace(KeepTarget(*fields, **named), **wrong)

    for module in (api, repeated_keeps):
        monkeypatch.setattr(module, "KeepTarget", spoiled)


@with_and_without_bug
def test_i14_own_resource_does_not_excuse_a_refused_repeat(result_of, monkeypatch, has_bug):
    async def job(running):
        key = await handed_over(running)
        await backup_ends(running)
        async with running.truck.use(f"{BUCKET}/{key}", ttl=program.TTL_S) as held:
            with temporary._track_block(running, held, running.now_ns) as block:
                await temporary._keep_and_report(running, held, block, is_maker=False)
        if has_bug:
            spoil_repeats(monkeypatch, generation=0)
        await restore_is_over(running)

    assert ["confirmed as permanent, and then deleted" in each for each in result_of(job).violations] == [
        True
    ] * has_bug


def test_restored_folder_excuses_a_refused_repeat(result_of):
    async def job(running):
        async with running.block("albums/1", ["albums/1"]):
            await backup_ends(running)
        await asyncio.sleep(1.5)  # for its cleanup
        await keep_photo(running)
        await restore_is_over(running)

    result = result_of(job)
    assert any("cannot be repeated" in line for line in result.history)
    assert any(f"store delete {PHOTO}" in line for line in result.history)
    assert result.violations == ()


@with_and_without_bug
def test_i14_lost_keep_can_be_read_once_it_is_repeated(result_of, monkeypatch, has_bug):
    async def job(running):
        await backup_ends(running)
        await keep_photo(running)
        await restore_is_over(running)
        async with running.block(PHOTO, [PHOTO], existing=True):
            pass

    if has_bug:
        spoil_repeats(monkeypatch, name="another")
    assert ["cannot be read" in each for each in result_of(job).violations] == [True] * has_bug


@with_and_without_bug
def test_i4_block_that_works_through_a_restore_ends_its_ticket(result_of, monkeypatch, has_bug):
    async def job(running):
        await handed_over(running)
        with monkeypatch.context() as patch:
            patch.setattr(temporary, "_work_on_temporary_object", restore_is_over)
            if has_bug:
                patch.setattr(Leasing, "end_ticket", lambda *_: asyncio.sleep(0))
            await temporary.receive(running)

    assert ["should be gone" in each for each in result_of(job).violations] == [True] * has_bug
