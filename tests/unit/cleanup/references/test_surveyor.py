"""A file goes only on the last survey, while that still tells the truth (I19)."""

import pytest

from garbagetruck.base.units import HOUR_MS, MINUTE_MS, NS_PER_MS
from garbagetruck.cluster.cleanup.ledger import NotProposedError
from garbagetruck.cluster.cleanup.references import handover, schedule
from garbagetruck.cluster.machine.records import NamespaceLimits, ResourceState
from garbagetruck.cluster.machine.records.operations import ApproveSurvey, OverruleRival
from garbagetruck.survey.places.interface import MARK
from tests.unit.cleanup.references.stage import (
    GRACE_MS,
    SURVEY_EVERY_MS,
    Database,
    RowsHandler,
    declare,
    declaring,
    register,
    register_files,
    staged,
    upload,
)


async def test_i19_file_goes_after_its_window_and_its_grace_and_comes_back_with_its_row(stage, rows, dropped):
    await stage.pass_window()
    assert (dropped.exists(), stage.find(str(dropped)).state) == (True, ResourceState.ORPHANED)
    await stage.clean()
    assert not dropped.exists()
    rows.keys.append(dropped.name)
    await stage.survey()
    assert dropped.exists()
    facts = stage.references.list_places()[0]
    assert (facts.files_handed_over, facts.files_brought_back) == (1, 1)


async def test_survey_that_finds_a_row_withdraws_the_orphan(stage, rows, dropped):
    await stage.pass_window()
    rows.keys.append(dropped.name)
    await stage.survey()
    assert (dropped.exists(), stage.is_tracked(dropped)) == (True, False)


async def test_orphan_that_has_waited_is_searched_for_again(stage, rows, dropped):
    await stage.pass_window()
    await stage.clean(SURVEY_EVERY_MS)
    rows["pages.body"].append(dropped.name)
    await stage.survey()
    await stage.clean()
    assert (dropped.exists(), stage.is_tracked(dropped)) == (True, False)


async def test_file_that_is_replaced_after_the_last_survey_stays(stage, dropped):
    await stage.pass_window()
    dropped.write_text("uploaded again")
    await stage.clean()
    assert "not one that the last survey has listed" in stage.why_it_waits(dropped)
    await stage.settle()
    assert (dropped.exists(), stage.is_tracked(dropped)) == (True, False)


@pytest.mark.parametrize("change", ["time", "sleep", "pause", "pause of the namespace", "leader", "failure"])
async def test_survey_comes_first_after_a_change(stage, rows, dropped, change):
    await stage.pass_window()
    after_ms = GRACE_MS
    if change == "time":
        after_ms = schedule.FRESH_MS_MAX + MINUTE_MS
    elif change == "sleep":
        stage.slept_ns += HOUR_MS * NS_PER_MS
    elif change.startswith("pause"):
        namespace = "" if change == "pause" else "default"
        stage.apply(stage.driver.pausing(namespace))
        stage.apply(stage.driver.resuming(namespace))
        assert [each.next_ms for each in stage.references.list_surveyors()] == [0]
    else:
        stage.leads = change != "leader"
        rows.is_down = True
        await stage.survey()
        stage.leads = True
        rows.is_down = False
    await stage.clean(after_ms)
    assert (dropped.exists(), stage.find(str(dropped)).claims) == (True, 0)
    await stage.survey()
    await stage.clean()
    assert not dropped.exists()


@pytest.mark.parametrize("fault", ["deposed", "not proposed"])
async def test_nothing_follows_from_a_survey_that_the_cluster_has_not_noted(stage, dropped, monkeypatch, fault):
    async def refuse(operations):
        raise NotProposedError

    await stage.survey()
    await stage.clean(2 * HOUR_MS)
    if fault == "deposed":
        stage.after_job = lambda: setattr(stage, "leads", False)
    else:
        monkeypatch.setattr(stage.ledger, "propose", refuse)
    before = stage.references.list_places()[0].summary
    await stage.survey()
    assert (stage.is_tracked(dropped), stage.references.list_places()[0].summary) == (False, before)


async def test_failed_survey_is_shown_and_tried_again_soon(stage, rows):
    rows.is_down = True
    await stage.survey()
    (surveyor,) = stage.references.list_surveyors()
    assert "the database is down" in stage.problem
    assert surveyor.next_ms == stage.machine.clock_ms + schedule.RETRY_MS_MIN
    rows.is_down = False
    await stage.survey()
    assert (stage.problem, surveyor.next_ms) == ("", stage.machine.clock_ms + SURVEY_EVERY_MS)


async def test_approval_is_followed_by_a_survey_at_once(stage):
    await stage.survey()
    (facts,) = stage.references.list_places()
    stage.apply(ApproveSurvey(stage.machine.clock_ms, "", "ann", facts.target, facts.summary.ended_ms, 0))
    assert [each.next_ms for each in stage.references.list_surveyors()] == [0]


async def test_place_of_another_cluster_is_left_alone_until_that_is_overruled(stage, photos, dropped):
    await stage.pass_window()
    (photos / MARK).write_text('{"founding": "0", "cluster_id": "production", "incarnation": 1}')
    await stage.survey()
    await stage.settle()
    (facts,) = stage.references.list_places()
    assert dropped.exists()
    assert "'production'" in facts.problem
    stage.apply(OverruleRival(stage.machine.clock_ms, "", "ann", facts.target, facts.rival))
    await stage.settle()
    assert not dropped.exists()


async def test_leased_file_blocks_no_other_and_a_kept_one_stays(stage, rows, photos):
    leased, kept, free = await upload(stage, rows, photos, "leased", "kept", "free")
    stage.driver.one(stage.acquiring(("file", {"path": str(leased)})))
    stage.driver.one(stage.driver.holding("r"))
    stage.use(("file", {"path": str(kept)}), resource="kept", keep=True)
    rows.keys.clear()
    await stage.settle()
    await stage.settle()
    assert [each.exists() for each in (leased, kept, free)] == [True, True, False]


async def test_no_orphan_is_made_during_a_pause(stage, dropped):
    stage.apply(stage.driver.pausing())
    await stage.pass_window()
    assert not stage.is_tracked(dropped)


async def test_few_orphans_wait_at_a_time(stage, rows, photos, monkeypatch):
    monkeypatch.setattr(handover, "ORPHANS_MAX", 3)
    files = await upload(stage, rows, photos, *"abcde")
    rows.keys.clear()
    await stage.pass_window()
    await stage.survey()
    assert sum(map(stage.is_tracked, files)) == 3
    await stage.clean()
    await stage.survey()
    await stage.clean()
    assert not any(each.exists() for each in files)


async def test_full_quota_is_shown_while_a_file_waits_for_it(stage, dropped, tmp_path):
    stage.driver.one(stage.acquiring(("file", {"path": str(tmp_path / "other")})))
    stage.driver.one(stage.driver.holding("r"))
    stage.driver.settings(limits=NamespaceLimits(resources_max=1))
    await stage.survey()
    assert stage.problem == ""
    await stage.settle()
    assert "namespace set default --resources-max" in stage.problem
    stage.driver.settings(limits=NamespaceLimits(resources_max=2))
    await stage.settle()
    assert (stage.problem, dropped.exists()) == ("", False)


@pytest.mark.parametrize("name", ["100% #1 (ü).jpg", "/".join(["x" * 200] * 5)], ids=["odd", "long"])
async def test_file_of_any_name_goes(stage, rows, photos, name):
    (file,) = await upload(stage, rows, photos, name)
    rows.keys.clear()
    await stage.settle()
    assert not file.exists()


async def test_file_stays_while_any_declaration_names_it(tmp_path, rows, photos):
    shop = Database()
    handlers = register_files(tmp_path), declaring(photos, rows), declaring(photos, shop, "shop")
    async with staged(*handlers) as stage:
        (file,) = await upload(stage, rows, photos)
        shop.keys.append(rows.keys.pop())
        await stage.settle()
        assert file.exists()
        shop.keys.clear()
        await stage.replace_handler("shop", RowsHandler())
        await stage.settle()
        assert file.exists()
        assert "handlers.shop.references.photos has a say in it" in stage.problem


async def test_place_that_one_handler_declares_twice_is_surveyed_once(tmp_path, photos):
    twice = RowsHandler(declare(photos), declare(photos, name="scans"))
    async with staged(register_files(tmp_path), register("app", twice)) as stage:
        assert len(stage.references.list_surveyors()) == 1


@pytest.mark.parametrize(
    ("undo_window_ms", "took_ms", "interval_ms"),
    [
        (168 * HOUR_MS, 6 * MINUTE_MS, HOUR_MS),
        (168 * HOUR_MS, 12 * MINUTE_MS, 2 * HOUR_MS),
        (HOUR_MS, 0, 15 * MINUTE_MS),
        (0, 0, schedule.INTERVAL_MS_MIN),
    ],
)
def test_surveys_come_hourly_or_four_times_in_a_window_unless_they_are_slow(undo_window_ms, took_ms, interval_ms):
    assert schedule.find_interval_ms(undo_window_ms, took_ms) == interval_ms
