"""The leader waits for a resource that protects a file without owning it (I1, I19)."""

from garbagetruck.cluster.cleanup.references import gate


async def test_i1_cleanup_is_postponed_while_a_reader_of_another_tenant_has_its_file(stage, rows, photos):
    path = stage.orphan(photos / "read")
    stage.visit(stage.find("read").cleanup)
    await stage.clean()
    assert (path.exists(), rows.tombstones) == (True, set())
    assert stage.find("read").due_ms > stage.machine.clock_ms
    stage.driver.release("lease")
    stage.driver.advance(gate.WAIT_MS_MAX)
    await stage.clean()
    assert not path.exists()
