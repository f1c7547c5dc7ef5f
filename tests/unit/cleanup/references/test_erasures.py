"""Rows delay the erasure of their file, and never end it (I19, I20)."""

import pytest

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.cleanup.references.questions import is_wait_for_place
from garbagetruck.cluster.machine.records import Resource, ResourceState
from garbagetruck.cluster.machine.records.operations import EndPlace
from garbagetruck.cluster.machine.records.outcomes import Refused
from tests.unit.cleanup.references.stage import RowsHandler, doing, failing

AGAIN_MS_MAX = 31_000


def erase(stage, file):
    """Mark the resource that is named after the file, or else the untracked file."""
    is_tracked = isinstance(stage.find(file.name), Resource)
    cleanups = () if is_tracked else (stage.registry.resolve_cleanup("file", {"path": str(file)}),)
    stage.driver.erase(file.name, *cleanups, is_by_path=True)


def cancel(stage, file):
    outcome = stage.driver.one(stage.driver.cancelling(file.name))
    assert not isinstance(outcome, Refused), outcome


@pytest.fixture
def file(photos):
    photos.mkdir(parents=True)
    (photos / "a").touch()
    return photos / "a"


@pytest.mark.parametrize("moment", ["ask", "decide"])
async def test_i20_erasure_waits_for_a_row_and_asks_again_soon(stage, rows, file, moment):
    rows.before[moment] = doing(lambda: rows.rows.add("photos/a"))
    erase(stage, file)
    await stage.clean(1)
    waiting = stage.find("a")
    assert (file.exists(), waiting.failures, waiting.is_intact) == (True, 0, True)
    assert "in photos.key; the erasure goes on once you delete that row" in stage.why_it_waits("a")
    assert is_wait_for_place(stage.why_it_waits("a"))
    await stage.clean(DAY_MS)
    rows.before, rows.rows = {}, set()
    await stage.clean(AGAIN_MS_MAX)
    assert (file.exists(), rows.tombstones) == (False, {"photos/a"})
    assert stage.references.list_places()[0].files_held == 0


@pytest.mark.parametrize("moment", ["ask", "decide"])
async def test_i20_answer_from_before_the_mark_does_not_forget_the_resource(stage, rows, file, moment):
    def save_and_erase():
        rows.before = {}
        rows.rows.add("photos/a")
        erase(stage, file)

    rows.before[moment] = doing(save_and_erase)
    stage.orphan(file)
    await stage.clean()
    assert (file.exists(), bool(stage.find("a").erasure_id)) == (True, True)
    rows.rows.clear()
    await stage.clean(AGAIN_MS_MAX)
    assert not file.exists()


async def test_erasure_waits_for_a_dead_database_and_asks_again_soon(stage, rows, file):
    rows.before["ask"] = failing()
    erase(stage, file)
    await stage.clean(DAY_MS)
    assert file.exists()
    assert "the database is down" in stage.why_it_waits("a")
    assert stage.find("a").due_ms <= stage.machine.clock_ms + AGAIN_MS_MAX


async def test_erasure_ends_the_wait_for_a_lost_partition(stage, rows, file):
    rows.is_partitioned = True
    stage.orphan(file)
    await stage.clean()
    assert "partition" in stage.why_it_waits("a")
    erase(stage, file)
    await stage.clean(1)
    assert not file.exists()


async def test_absent_file_gets_a_tombstone(stage, rows, file):
    file.unlink()
    erase(stage, file)
    await stage.clean(1)
    assert rows.tombstones == {"photos/a"}
    assert stage.find("a").erasure_id
    assert not isinstance(stage.find("a"), Resource)


async def test_handover_of_a_marked_file_waits_and_goes_on_after_a_cancellation(stage, rows, file):
    rows.due.append("photos/a")
    rows.locked.add("photos/a")
    erase(stage, file)
    await stage.references.catch_up()
    assert rows.due == [*rows.deferred] == ["photos/a"]
    cancel(stage, file)
    rows.deferred.clear()
    await stage.references.catch_up()
    assert (stage.find(str(file)).state, rows.due) == (ResourceState.ORPHANED, [])


async def test_leased_folder_is_not_erased_and_the_advice_is_possible(stage, photos):
    (photos / "album").mkdir(parents=True)
    erase(stage, stage.orphan(photos / "album"))
    await stage.clean(1)
    assert (photos / "album").exists()
    assert "`erase --cancel`" in stage.find("album").last_error
    cancel(stage, photos / "album")


@pytest.mark.parametrize("is_tracked", [False, True])
async def test_i19_file_of_a_row_stays_if_its_place_ends_under_the_mark(stage, rows, file, is_tracked):
    rows.rows.add("photos/a")
    erase(stage, stage.orphan(file) if is_tracked else file)
    await stage.clean(1)
    await stage.replace_handler("app", RowsHandler())
    stage.driver.one(EndPlace(stage.machine.clock_ms, "end", "operator", f"file:{file.parent}"))
    await stage.clean(DAY_MS)
    assert (file.exists(), bool(stage.find("a").erasure_id)) == (True, True)
    cancel(stage, file)
    await stage.clean(DAY_MS)
    assert file.exists()
