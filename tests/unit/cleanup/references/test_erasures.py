"""Rows delay the erasure of their file, and never end it (I19, I20)."""

import asyncio

import pytest

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.cleanup.references import gate
from garbagetruck.cluster.machine.records.operations import EndPlace
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.survey.places.interface import MARK
from tests.support.waiting import eventually
from tests.unit.cleanup.references.stage import RowsHandler, create, declare

AGAIN_MS_MAX = 31_000


def erase(stage, file):
    """Mark the resource that is named after the file, or else the untracked file."""
    cleanups = () if stage.is_tracked(file.name) else (stage.registry.resolve_cleanup("file", {"path": str(file)}),)
    stage.driver.erase(file.name, *cleanups, is_by_path=True)


def cancel(stage, file):
    outcome = stage.driver.one(stage.driver.cancelling(file.name))
    assert not isinstance(outcome, Refused), outcome


@pytest.fixture
def file(photos):
    return create(photos / "a")


async def test_i20_erasure_waits_for_a_row_and_asks_again_soon(stage, rows, file):
    rows.keys.append("a")
    erase(stage, file)
    await stage.clean(1)
    await stage.settle()
    waiting = stage.find("a")
    assert (file.exists(), waiting.failures, waiting.is_intact) == (True, 0, True)
    assert "in photos.key; the erasure goes on once you delete that row" in stage.why_it_waits("a")
    await stage.clean(DAY_MS)
    rows.keys.clear()
    await stage.clean(AGAIN_MS_MAX)
    assert not file.exists()


async def test_erasure_waits_for_no_survey_no_mention_and_no_old_trigger(stage, rows, file):
    rows["pages.body"].append(str(file))
    rows.dropped = []
    await stage.survey()
    assert "triggers" in stage.problem
    erase(stage, file)
    await stage.clean(1)
    assert not file.exists()


async def test_erasure_waits_for_a_dead_database_and_asks_again_soon(stage, rows, file):
    rows.is_down = True
    erase(stage, file)
    await stage.clean(DAY_MS)
    assert file.exists()
    assert "the database is down" in stage.why_it_waits("a")
    assert stage.find("a").due_ms <= stage.machine.clock_ms + AGAIN_MS_MAX


async def test_erasure_waits_while_except_covers_its_file(stage, photos, file):
    await stage.replace_handler("app", RowsHandler(declare(photos, exceptions=("a",))))
    erase(stage, file)
    await stage.clean(1)
    assert "`except`" in stage.why_it_waits("a")


@pytest.mark.parametrize("folder", ["..", ".", "inner"])
async def test_erasure_leaves_the_place_of_another_cluster_alone_before_any_survey(stage, photos, folder):
    file = create(photos / "inner" / "a")
    (photos / folder / MARK).write_text('{"founding": "0", "cluster_id": "production", "incarnation": 1}')
    erase(stage, file)
    await stage.clean(1)
    assert "'production'" in stage.why_it_waits("a")


@pytest.mark.parametrize("folder", ["absent", "a"])
async def test_erasure_of_a_file_without_a_folder_ends(stage, file, folder):
    erase(stage, file.parent / folder / "b")
    await stage.clean(1)
    assert not stage.is_tracked("b")


async def test_one_reading_serves_many_erasures(stage, rows, photos):
    files = [create(photos / str(number)) for number in range(30)]
    for each in files:
        erase(stage, each)
    await stage.clean(1)
    assert not any(each.exists() for each in files)
    assert rows.connections == 1


@pytest.mark.parametrize("moment", ["after the erasure", "during the erasure"])
async def test_i20_erased_file_does_not_come_back_from_the_trash(stage, rows, dropped, moment):
    await stage.settle()
    erase(stage, dropped)
    if moment == "after the erasure":
        await stage.clean(1)
    rows.keys.append(dropped.name)
    await stage.settle()
    assert not dropped.exists()


async def test_leased_folder_is_not_erased_and_the_advice_is_possible(stage, photos):
    (photos / "album").mkdir()
    erase(stage, stage.orphan(photos / "album"))
    await stage.clean(1)
    assert (photos / "album").exists()
    assert "`erase --cancel`" in stage.find("album").last_error
    cancel(stage, photos / "album")


@pytest.mark.parametrize("is_tracked", [False, True])
async def test_i19_file_of_a_row_stays_if_its_place_ends_under_the_mark(stage, rows, file, is_tracked):
    rows.keys.append("a")
    erase(stage, stage.orphan(file) if is_tracked else file)
    await stage.clean(1)
    await stage.replace_handler("app", RowsHandler())
    stage.driver.one(EndPlace(stage.machine.clock_ms, "end", "operator", f"file:{file.parent}"))
    await stage.clean(DAY_MS)
    assert (file.exists(), bool(stage.find("a").erasure_id)) == (True, True)
    cancel(stage, file)
    await stage.clean(DAY_MS)
    assert file.exists()


async def test_next_term_asks_about_what_the_last_one_had_taken(stage, file, monkeypatch):
    asked = []

    async def hang(targets):
        asked.extend(targets)
        await asyncio.Event().wait()

    monkeypatch.setattr(stage.references.surveyors, "ask_rows", hang)
    erase(stage, file)
    stage.ledger.advance(1)
    await eventually(lambda: asked)
    await stage.executor.stop()
    monkeypatch.undo()
    stage.executor.started_leading(2)
    await stage.clean()
    assert not file.exists()


@pytest.mark.long
async def test_erasures_that_keep_arriving_share_one_reading_of_the_rows(stage, photos, monkeypatch):
    files = [create(photos / str(number)) for number in range(6)]
    readings = []

    async def read_slowly(targets):
        readings.append(len(targets))
        await asyncio.sleep(gate.GATHER_PAUSE_S * 0.6)
        return {}

    monkeypatch.setattr(stage.references.surveyors, "ask_rows", read_slowly)
    for each in files:
        erase(stage, each)
        stage.ledger.advance(1)
        await asyncio.sleep(gate.GATHER_PAUSE_S * 0.4)
    await eventually(lambda: sum(readings) >= len(files))
    assert len(readings) <= 2
