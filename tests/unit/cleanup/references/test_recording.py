"""Until a place can be recorded, holds protect it from a leader that knows no rows (I19)."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.cleanup.references.recording import Holds
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.records.operations import PauseCleanups, RemoveHold, ResumeCleanups, SetNamespace
from tests.support.machine_driver import MachineDriver
from tests.unit.cleanup.references.stage import RowsHandler, register, register_files, staged

KEY = ("app", "photos")


async def test_holds_cover_the_place_until_it_is_recorded(tmp_path, rows, photos):
    driver = MachineDriver().begin(level=Features.references.level - 1)
    async with staged(register_files(tmp_path), register("app", RowsHandler(rows)), driver=driver) as stage:
        holds = Holds(KEY, places=stage.places, machine=stage.machine, gateway=stage, draw_id=stage.draw_id)

        async def list_held():
            await holds.settle(stage.places.find_declared(KEY))
            return [name for name in ("before", "after", "outside") if stage.find(name).holds]

        def lease(name, folder):
            driver.one(stage.acquiring(("file", {"path": str(folder / name)}), resource=name))

        lease("before", photos)
        await holds.settle(stage.places.find_declared(KEY))
        lease("after", photos)
        lease("outside", tmp_path)
        assert await list_held() == ["before", "after"]

        driver.one(RemoveHold(driver.at_ms, "default", "r1", "operator", "after", stage.find("after").holds[0].id))
        assert await list_held() == ["before", "after"]

        driver.upgrade()
        await stage.references.catch_up()
        assert await list_held() == []


# -- A grace that is too short for the holds ---------------------------------------------------------------------------


class Mixed:
    """A cluster that cannot record the place yet."""

    def __init__(self, stage):
        self.stage = stage

    @property
    def namespace(self):
        return self.stage.machine.namespace("default")

    def apply(self, operation, *arguments, **fields):
        stage = self.stage
        stage.driver.one(operation(stage.driver.at_ms, "default", stage.draw_id(), "operator", *arguments, **fields))

    def set_graces(self, grace_ms, scratch_ms):
        now = self.namespace
        cleanup = replace(now.cleanup, grace_ms_min=grace_ms)
        self.apply(SetNamespace, now.limits, cleanup, now.brake, scratch_grace_ms=scratch_ms)

    def start_node(self, gateway=None):
        """Return a function with which a further node that has the declaration does its work once."""
        stage = self.stage
        holds = Holds(KEY, places=stage.places, machine=stage.machine, gateway=gateway or stage, draw_id=stage.draw_id)
        return lambda: holds.settle(stage.places.find_declared(KEY))

    async def start_slow_node(self):
        """Let a node decide now. Return its function, and the operations that it has sent, which have not arrived."""
        sent = []

        async def submit(operations, *, timeout_s):
            sent.extend(operations)
            return [None] * len(operations)

        gateway = SimpleNamespace(submit=submit, entered_ms=self.stage.entered_ms)
        settle = self.start_node(gateway)
        await settle()
        gateway.submit = self.stage.submit
        assert sent
        return settle, sent

    async def finish_upgrade(self):
        self.stage.driver.upgrade()
        await self.stage.references.catch_up()


@pytest.fixture
async def mixed(tmp_path, rows):
    driver = MachineDriver().begin(level=Features.references.level - 1)
    async with staged(register_files(tmp_path), register("app", RowsHandler(rows)), driver=driver) as stage:
        mixed = Mixed(stage)
        mixed.set_graces(0, None)
        yield mixed


@pytest.mark.parametrize(
    ("grace_ms", "scratch_ms", "is_paused"), [(0, None, True), (60_000, 0, True), (2_000, None, False)]
)
async def test_i19_short_grace_is_paused_until_the_place_is_recorded(mixed, grace_ms, scratch_ms, is_paused):
    mixed.set_graces(grace_ms, scratch_ms)
    await mixed.start_node()()
    assert mixed.namespace.paused == is_paused
    await mixed.finish_upgrade()
    assert not mixed.namespace.paused


async def test_pause_of_two_nodes_ends_by_itself(mixed):
    _, sent = await mixed.start_slow_node()
    await mixed.start_node()()
    mixed.stage.driver.advance(100)
    mixed.stage.ledger.apply(*(replace(each, entered_ms=mixed.stage.driver.at_ms) for each in sent))
    await mixed.finish_upgrade()
    assert not mixed.namespace.paused


async def test_pause_that_arrives_after_the_record_ends_by_itself(mixed):
    settle, sent = await mixed.start_slow_node()
    await mixed.finish_upgrade()
    mixed.stage.ledger.apply(*sent)
    assert mixed.namespace.paused
    await settle()
    assert not mixed.namespace.paused


@pytest.mark.parametrize("position", [0, 1])
async def test_pause_of_an_operator_outlasts_the_upgrade(mixed, position):
    settle, sent = await mixed.start_slow_node()
    sent.insert(position, PauseCleanups(mixed.stage.driver.at_ms, "default", "r1", "operator", "incident"))
    mixed.stage.ledger.apply(*sent)
    await mixed.finish_upgrade()
    await settle()
    assert mixed.namespace.paused


async def test_no_node_undoes_the_resume_of_an_operator(mixed):
    settle = mixed.start_node()
    await settle()
    mixed.apply(ResumeCleanups, "nothing here is in the place")
    await settle()
    await mixed.start_node()()
    assert not mixed.namespace.paused
