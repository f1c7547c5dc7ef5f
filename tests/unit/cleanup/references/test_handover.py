"""The files of dropped rows become orphans, and an entry goes only when it has done its job (I19)."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.cleanup.ledger import NotProposedError
from garbagetruck.cluster.cleanup.references import dropped_files, handover
from garbagetruck.cluster.handlers.interface import ABSENT, NotYet, ObservationError
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.machine.cleaning.obstacles import list_dead_letter_advice
from garbagetruck.cluster.machine.records import ResourceState
from garbagetruck.cluster.machine.records.operations import PauseCleanups, SetNamespace
from garbagetruck.cluster.notices import held_back_notices
from tests.unit.cleanup.references.stage import (
    Bucket,
    MemoryRows,
    RowsHandler,
    declare,
    register,
    register_files,
    staged,
)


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
    monkeypatch.setattr(handover, "ROUND_MAX", 1)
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
    assert "permission denied" in stage.references.list_places()[0].handover_problem
    rows.before = {}
    await stage.references.catch_up()
    assert not stage.references.list_places()[0].handover_problem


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


@pytest.mark.parametrize("directories", [True, False])
@pytest.mark.parametrize("value", ["photos/2028", "photos/2029", "photos/2028/a/b"])
async def test_value_that_names_no_file_stops_no_upload(tmp_path, rows, photos, value, directories):
    (photos / "2028").mkdir(parents=True)
    (photos / "2028" / "a").touch()
    rows.due = [value]
    with capture_logs() as logs:
        files = register_files(tmp_path, directories=directories)
        async with staged(files, register("app", RowsHandler(rows))) as stage:
            assert (rows.due, stage.machine.usage("default").resources) == ([], 0)
    assert [each["value"] for each in logs if each["event"] == "dropped_value_names_no_file"] == [value]


class FaultyBucket(Bucket):
    """Answers each inspection as `answers` says for its key."""

    def __init__(self, **answers):
        super().__init__()
        self.answers = answers

    async def observe(self, parameters):
        answer = self.answers[parameters["key"].removeprefix("photos/")]
        if answer is None:
            await asyncio.Event().wait()
        if isinstance(answer, Exception):
            raise answer
        return answer


async def test_only_an_object_that_may_exist_becomes_an_orphan_and_no_doubt_ends_an_entry(monkeypatch):
    monkeypatch.setattr(dropped_files, "INSPECTION_S_MAX", 0.05)
    denied, down = ObservationError("denied", of_target=True), ObservationError("down")
    bucket = FaultyBucket(there="1", absent=ABSENT, denied=denied, down=down, throttled=NotYet("slow"), hangs=None)
    rows = MemoryRows(declare("s3://media/photos"))
    rows.due = [f"photos/{each}" for each in bucket.answers]
    rows.remove = AsyncMock(wraps=rows.remove)
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        assert [each for each in bucket.answers if stage.find(f"s3://media/photos/{each}")] == ["there", "denied"]
    assert [each.value for each in rows.remove.call_args.args[0] if each.has_no_file] == ["photos/absent"]
    assert sorted(rows.due) == sorted(rows.deferred) == ["photos/down", "photos/hangs", "photos/throttled"]


async def test_store_that_is_down_is_shown_until_it_answers():
    bucket, rows = FaultyBucket(secret=ObservationError("secret is down")), MemoryRows(declare("s3://media/photos"))
    rows.due = ["photos/secret"]
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        problem = stage.references.list_places()[0].handover_problem
        assert "the handler 's3' cannot tell" in problem
        assert "secret" not in problem
        bucket.answers["secret"] = "1"
        await stage.references.catch_up()
        assert (rows.due, stage.references.list_places()[0].handover_problem) == ([], "")


async def test_entry_waits_while_another_spelling_holds_its_file(stage, rows, drop):
    file = drop("my pic")
    rows.rows.add("photos/my+pic")
    await stage.references.catch_up()
    await stage.clean()
    assert rows.due == [*rows.deferred] == ["photos/my pic"]
    rows.rows.clear()
    rows.deferred.clear()
    await stage.references.catch_up()
    await stage.clean()
    assert not file.exists()


async def test_orphan_waits_if_another_spelling_comes_after_the_handover(stage, rows, drop):
    file = drop("my pic")
    await stage.references.catch_up()
    rows.rows.add("photos/my+pic")
    await stage.clean()
    assert "another spelling" in stage.why_it_waits(str(file))
    rows.rows.clear()
    await stage.clean(60_000)
    assert not file.exists()


async def test_folder_that_takes_the_place_of_an_orphan_is_to_be_discarded(stage, drop):
    file = drop("a")
    await stage.references.catch_up()
    file.unlink()
    file.mkdir()
    await stage.clean()
    assert list_dead_letter_advice(stage.find(str(file))) == ("cleanup discard",)
    (notice,) = (
        each
        for each in held_back_notices(stage.machine, stage.machine.clock_ms, {}, ())
        if each.kind is Wait.DEAD_LETTER
    )
    assert "cleanup retry" not in notice.go_on
    assert "`cleanup discard`" in notice.description


@pytest.mark.parametrize("key", ["photos/100% #1 (ü).jpg", "photos/" + "x" * 1_017])
async def test_any_key_is_deleted_as_it_is_written(key):
    bucket, rows = Bucket(), MemoryRows(declare("s3://media/photos"))
    rows.due = [key]
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        await stage.clean()
    assert bucket.deleted == [{"bucket": "media", "key": key}]


async def test_uploads_in_their_grace_leave_room_for_dropped_files(stage, rows, drop, photos, monkeypatch):
    monkeypatch.setattr(handover, "ORPHANS_MAX", 1)
    drop("a")
    stage.orphan(photos / "upload")
    for stage.leads in (False, True):
        await stage.references.catch_up()
    assert rows.due == []


@pytest.mark.parametrize("has_hold", [False, True])
async def test_orphan_that_a_guest_protects_leaves_room(stage, rows, drop, monkeypatch, has_hold):
    monkeypatch.setattr(handover, "ORPHANS_MAX", 1)
    first = drop("a")
    await stage.references.catch_up()
    stage.visit(stage.find(str(first)).cleanup, has_hold=has_hold)
    drop("b")
    await stage.references.catch_up()
    assert rows.due == []


async def report_handover(stage):
    await stage.references.catch_up()
    return stage.references.list_places()[0].handover_problem


async def test_full_quota_is_reported_while_a_file_waits_for_it(stage, rows, drop, tmp_path):
    def set_quota(most):
        now = stage.machine.namespace("default")
        settings = (replace(now.limits, resources_max=most), now.cleanup, now.brake)
        stage.ledger.apply(SetNamespace(stage.machine.clock_ms, "default", stage.draw_id(), "operator", *settings))

    stage.orphan(tmp_path / "other")
    set_quota(1)
    assert await report_handover(stage) == ""
    drop("a")
    assert "namespace set default --resources-max" in await report_handover(stage)
    set_quota(2)
    assert (await report_handover(stage), rows.due) == ("", [])


async def test_orphans_that_make_no_room_are_reported_after_a_while(stage, drop, monkeypatch):
    monkeypatch.setattr(handover, "ORPHANS_MAX", 1)
    drop("a")
    drop("b")
    assert await report_handover(stage) == ""
    await stage.executor.stop()  # or it would clean the first orphan, and make room
    stage.ledger.advance(30_000)
    assert "cleanup preview -n default" in await report_handover(stage)
    stage.executor.started_leading(2)
    await stage.clean()
    assert await report_handover(stage) == ""
