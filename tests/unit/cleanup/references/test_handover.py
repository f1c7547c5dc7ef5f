"""The files of dropped rows become orphans, and an entry goes only when it has done its job (I19)."""

import pytest

from garbagetruck.cluster.cleanup.ledger import NotProposedError
from garbagetruck.cluster.cleanup.references import handover
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.machine.model import ResourceState
from garbagetruck.cluster.machine.operations import PauseCleanups
from tests.unit.cleanup.references.stage import Bucket, MemoryRows, RowsHandler, declare, register, staged


@pytest.fixture
def drop(rows, photos):
    photos.mkdir(parents=True)

    def drop(name):
        (photos / name).touch()
        rows.due.append(f"photos/{name}")
        return photos / name

    return drop


async def test_file_of_a_dropped_row_goes_after_the_grace(stage, rows, drop):
    file = drop("a")
    await stage.references.catch_up()
    assert (stage.find(str(file)).state, rows.due) == (ResourceState.ORPHANED, [])
    await stage.clean()
    assert not file.exists()


async def test_row_that_returns_after_the_handover_holds_its_file(stage, rows, drop):
    file = drop("a")
    await stage.references.catch_up()
    rows.rows.add("photos/a")
    await stage.clean()
    assert file.exists()


async def test_leased_file_blocks_no_other_and_a_kept_one_stays(stage, rows, drop, monkeypatch):
    monkeypatch.setattr(handover, "BATCH_MAX", 1)
    leased, kept, free = drop("leased"), drop("kept"), drop("free")
    stage.driver.one(stage.acquiring(("file", {"path": str(leased)})))
    stage.use(("file", {"path": str(kept)}), resource="kept", keep=True)
    await stage.references.catch_up()
    await stage.clean()
    assert [each.exists() for each in (leased, kept, free)] == [True, True, False]
    assert rows.due == [*rows.deferred] == ["photos/leased"]
    assert stage.references.list_places()[0].files_handed_over == 1


async def test_entry_outlasts_a_failed_proposal(stage, rows, drop, monkeypatch):
    async def refuse(operations):
        raise NotProposedError

    drop("a")
    monkeypatch.setattr(stage.ledger, "propose", refuse)
    await stage.references.catch_up()
    assert (rows.count("take_due"), rows.due) == (1, ["photos/a"])


async def test_failure_of_the_handover_is_shown_until_it_ends(stage, rows, drop):
    async def fail():
        raise RowsUnknownError("permission denied")

    drop("a")
    rows.before["remove"] = fail
    await stage.references.catch_up()
    assert "permission denied" in stage.references.list_places()[0].problem
    rows.before = {}
    await stage.references.catch_up()
    assert not stage.references.list_places()[0].problem


@pytest.mark.parametrize("reason", ["paused", "rebuilt", "deposed"])
async def test_entries_go_on_holding_while_cleanups_wait(stage, rows, drop, reason):
    drop("a")
    if reason == "paused":
        stage.ledger.apply(PauseCleanups(stage.machine.clock_ms, "", "r1", "operator", "maintenance"))
    rows.tables = "second" if reason == "rebuilt" else rows.tables
    stage.leads = reason != "deposed"
    await stage.references.catch_up()
    assert rows.count("take_due") == 0


async def test_few_orphans_wait_at_a_time_whoever_leads(stage, rows, drop, monkeypatch):
    monkeypatch.setattr(handover, "ORPHANS_MAX", 3)
    for number in range(5):
        drop(str(number))
    for stage.leads in (True, False, True):
        await stage.references.catch_up()
    assert len(rows.due) == 2
    await stage.clean()
    await stage.references.catch_up()
    assert rows.due == []


@pytest.mark.parametrize("value", ["photos/./a", "photos//a", "photos/../a", "photos/", "photos/.", "other/a"])
async def test_no_other_spelling_leads_to_a_file(stage, rows, drop, value):
    drop("a")
    rows.due = [value]
    await stage.references.catch_up()
    assert (rows.due, stage.machine.usage("default").resources) == ([], 0)


async def test_value_that_names_a_folder_becomes_a_dead_letter(stage, rows, photos):
    (photos / "2027").mkdir(parents=True)
    rows.due = ["photos/2027"]
    await stage.references.catch_up()
    await stage.clean()
    assert stage.find(str(photos / "2027")).state is ResourceState.DEAD_LETTER


@pytest.mark.parametrize("key", ["photos/100% #1 (ü).jpg", "photos/" + "x" * 1_017])
async def test_any_key_is_deleted_as_it_is_written(key):
    bucket, rows = Bucket(), MemoryRows(declare("s3://media/photos"))
    rows.due = [key]
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        await stage.clean()
    assert bucket.deleted == [{"bucket": "media", "key": key}]
