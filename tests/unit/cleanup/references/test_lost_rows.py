"""A file whose row may have gone with a partition stays tracked until one undo window after its grace (I19)."""

import pytest

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.cleanup.references.questions import MAY_HAVE_LOST_ROW
from garbagetruck.cluster.machine.records.operations import OperatorVerdict, SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import ResourceChanged
from tests.support.machine_driver import accepted


@pytest.fixture(autouse=True)
def partitioned(rows):
    rows.is_partitioned = True


async def test_all_cleanups_wait_for_one_undo_window_and_are_not_late(stage, rows, photos, tmp_path):
    other = tmp_path / "other"
    other.touch()
    file = stage.orphan(photos / "a", ("file", {"path": str(other)}))
    await stage.clean()
    days = rows.declaration.undo_window_ms // DAY_MS
    for _ in range(2 * days - 1):
        await stage.clean(DAY_MS // 2)
        assert stage.why_it_waits("a") == MAY_HAVE_LOST_ROW
        assert stage.machine.due_since_ms({}) == stage.machine.stuck_since_ms({}, None) == {}
    assert (file.exists(), other.exists()) == (True, True)
    assert (rows.count("ask"), rows.count("decide")) == (days, 0)
    stage.ledger.advance(DAY_MS // 2)
    assert all(stage.machine.clock_ms - each < 1_000 for each in stage.machine.due_since_ms({}).values())
    await stage.clean(0)
    assert (file.exists(), other.exists()) == (False, False)


@pytest.mark.parametrize("has_row", [False, True])
async def test_cleanup_now_ends_the_wait_but_a_row_wins(stage, rows, photos, has_row):
    file = stage.orphan(photos / "a")
    await stage.clean()
    assert file.exists()
    if has_row:
        rows.rows.add("photos/a")
    now = SettleCleanup(stage.machine.clock_ms, "default", "r1", "operator", "a", OperatorVerdict.NOW, "test")
    accepted(stage.driver.one(now), ResourceChanged)
    await stage.clean(1)
    assert file.exists() == has_row


async def test_file_of_a_dropped_row_does_not_wait_again(stage, rows, photos):
    photos.mkdir(parents=True)
    (photos / "a").touch()
    rows.due = ["photos/a"]
    await stage.references.catch_up()
    await stage.clean()
    assert not (photos / "a").exists()


async def test_file_waits_if_its_row_is_lost_between_the_two_questions(stage, rows, photos):
    async def lose_partition():
        rows.is_partitioned = True

    rows.is_partitioned = False
    rows.before["decide"] = lose_partition
    file = stage.orphan(photos / "a")
    await stage.clean()
    await stage.clean(DAY_MS)
    assert file.exists()
    assert stage.why_it_waits("a") == MAY_HAVE_LOST_ROW
    assert stage.machine.due_since_ms({}) == {}
