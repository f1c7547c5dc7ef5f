"""Until a place can be recorded, holds protect it from a leader that knows no rows (I19)."""

from garbagetruck.cluster.cleanup.references.recording import Holds
from garbagetruck.cluster.machine.features import Features
from garbagetruck.cluster.machine.operations import RemoveHold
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
