"""The leader waits for a resource that protects a file without owning it (I1, I19)."""

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.cleanup.references import gate
from garbagetruck.cluster.machine.operations import AcquireLease


async def test_i1_cleanup_is_postponed_while_a_reader_of_another_tenant_has_its_file(stage, rows, photos):
    path = stage.orphan(photos / "read")
    asked = AcquireLease(stage.machine.clock_ms, "default", "", "lease", "guest", "reader", DAY_MS, only_protects=True)
    stage.driver.one(replace(asked, cleanup=stage.find("read").cleanup))
    await stage.clean()
    assert (path.exists(), rows.tombstones) == (True, set())
    assert stage.find("read").due_ms > stage.machine.clock_ms
    stage.driver.release("lease")
    stage.driver.advance(gate.WAIT_MS_MAX)
    await stage.clean()
    assert not path.exists()
