"""No cleanup in or around a place runs against its rows, and no other cleanup waits for their database (I19)."""

import asyncio
from collections import Counter

import pytest

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.cleanup import scheduling
from garbagetruck.cluster.cleanup.references import gate
from garbagetruck.cluster.handlers.interface import CleanupResult, Keep
from garbagetruck.cluster.machine.records import Resource, ResourceState
from garbagetruck.cluster.machine.records.operations import EndPlace, OperatorVerdict, RecordPlace, SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import Refused
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import ProbeHandler
from tests.unit.cleanup.references.stage import (
    GRACE_MS,
    Bucket,
    MemoryRows,
    RowsHandler,
    declare,
    doing,
    failing,
    register,
    register_files,
    staged,
)


async def test_i19_file_of_a_row_stays_and_is_forgotten(stage, rows, photos):
    rows.rows.add("photos/held")
    held, free = stage.orphan(photos / "held"), stage.orphan(photos / "free")
    await stage.clean()
    assert (held.exists(), free.exists()) == (True, False)
    assert not isinstance(stage.find("held"), Resource)
    assert not stage.machine.is_kept(f"file:{held}")
    assert rows.tombstones == {"photos/free"}
    assert stage.references.list_places()[0].files_held == 1


async def test_i19_row_that_comes_after_the_first_question_holds_its_file(stage, rows, photos):
    rows.before["decide"] = doing(lambda: rows.rows.add("photos/late"))
    late = stage.orphan(photos / "late")
    await stage.clean()
    assert late.exists()
    assert not isinstance(stage.find("late"), Resource)
    assert stage.references.list_places()[0].files_held == 1


async def test_i4_cleared_file_does_not_wait_for_a_second_round(stage, photos, monkeypatch):
    monkeypatch.setattr(scheduling, "PROMPT_ROUNDS_MAX", 1)
    monkeypatch.setattr(scheduling, "ROUND_NS", 3_600 * 10**9)
    files = [stage.orphan(photos / "asked-about"), stage.orphan(photos.parent / "uses-up-the-round")]
    stage.ledger.advance(GRACE_MS)
    await eventually(lambda: not any(each.exists() for each in files))


async def test_cleanup_now_does_not_overrule_a_row(stage, rows, photos):
    rows.rows.add("photos/held")
    held = stage.orphan(photos / "held")
    now = SettleCleanup(stage.machine.clock_ms, "default", "r1", "operator", "held", OperatorVerdict.NOW, "test")
    assert not isinstance(stage.driver.one(now), Refused), stage.driver.one(now)
    await stage.clean(1)
    assert held.exists()
    assert rows.count("ask") == 1


@pytest.mark.parametrize("moment", ["ask", "decide"])
async def test_open_transaction_postpones_without_a_failure(stage, rows, photos, moment):
    rows.before[moment] = doing(lambda: rows.locked.add("photos/busy"))
    busy = stage.orphan(photos / "busy")
    await stage.clean()
    waiting = stage.find("busy")
    assert (busy.exists(), waiting.failures, waiting.is_intact) == (True, 0, True)
    assert "transaction" in stage.why_it_waits("busy")
    rows.before, rows.locked = {}, set()
    await stage.clean(2_000)
    assert not busy.exists()


async def test_decision_that_may_have_committed_ends_the_time_for_new_leases(stage, rows, photos):
    rows.before["decide"] = failing(may_have_committed=True)
    file = stage.orphan(photos / "file")
    await stage.clean()
    assert (file.exists(), stage.find("file").is_intact, stage.find("file").failures) == (True, False, 0)


async def test_failure_after_the_tombstone_is_not_untouched():
    bucket, rows = Bucket(), MemoryRows(declare("s3://media/photos"))

    async def refuse(call):
        return CleanupResult.failed("refused", untouched=True)

    bucket.clean = refuse
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        stage.use(("s3", {"key": "photos/a"}))
        await stage.clean()
        assert (stage.find().failures, stage.find().is_intact) == (1, False)


async def test_keys_are_not_encoded_and_uploads_get_no_tombstone():
    bucket, rows = Bucket(), MemoryRows(declare("s3://media/my photos", prefix=""))
    rows.rows |= {"100% #1 (ü).jpg", "upload"}
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        stage.use(("s3", {"key": "my photos/100% #1 (ü).jpg"}), resource="held")
        stage.use(("s3", {"key": "my photos/upload", "upload_id": "1"}), resource="held upload")
        stage.use(("s3", {"key": "my photos/free", "upload_id": "2"}), resource="free upload")
        stage.use(("s3", {"key": "my photos/a%20b"}), resource="free")
        await stage.clean()
    assert sorted(each["key"] for each in bucket.deleted) == ["my photos/a%20b", "my photos/free"]
    assert rows.tombstones == {"a%20b"}


async def test_row_protects_through_any_handler_and_ends_every_cleanup(tmp_path, rows, photos):
    first = ProbeHandler()
    handlers = register_files(tmp_path), register_files(tmp_path, "other"), register("probe", first)
    rows.rows.add("photos/held")
    async with staged(*handlers, register("app", RowsHandler(rows))) as stage:
        stage.use(("probe", {"name": "index"}), ("other", {"path": "media//photos/./held"}))
        await stage.clean()
        assert not isinstance(stage.find(), Resource)
    assert first.calls == []


async def test_no_tombstone_is_written_while_an_earlier_step_may_keep(tmp_path, rows, photos):
    first = ProbeHandler()
    first.may_keep = lambda _: True

    async def keep(call):
        raise Keep("confirmed")

    first.on_clean = keep
    async with staged(register_files(tmp_path), register("probe", first), register("app", RowsHandler(rows))) as stage:
        stage.use(("probe", {"name": "row"}), ("file", {"path": str(photos / "a")}))
        await stage.clean()
    assert (len(first.calls), rows.tombstones) == (1, set())


@pytest.mark.parametrize("folder", ["media", "media/photos", "media/photos/2027"])
async def test_folder_in_or_around_a_place_becomes_a_dead_letter(stage, tmp_path, photos, folder):
    (photos / "2027").mkdir(parents=True)
    stage.orphan(tmp_path / folder, name="folder")
    await stage.clean()
    assert (photos / "2027").exists()
    assert stage.find("folder").state is ResourceState.DEAD_LETTER
    assert "no folder or prefix" in stage.find("folder").last_error


@pytest.mark.parametrize("prefix", ["a/", "a/photos/", "a/photos/2027/"])
async def test_prefix_in_or_around_a_place_becomes_a_dead_letter(prefix):
    bucket, rows = Bucket(), MemoryRows(declare("s3://media/a/photos"))
    async with staged(register("s3", bucket), register("app", RowsHandler(rows))) as stage:
        stage.use(("s3", {"prefix": prefix}))
        await stage.clean()
        assert stage.find().state is ResourceState.DEAD_LETTER
    assert bucket.deleted == []


async def test_only_empty_folders_next_to_a_place_are_removed(stage, rows, tmp_path, photos):
    stage.orphan(tmp_path / "media/photos-old/2026/a")
    await stage.clean()
    assert [*(tmp_path / "media").iterdir()] == []
    assert rows.calls == []
    stage.orphan(photos / "2027/b")
    await stage.clean()
    assert [*(photos / "2027").iterdir()] == []


async def test_nothing_is_cleaned_until_the_place_is_recorded(tmp_path, rows, photos):
    async with staged(register_files(tmp_path), register("app", RowsHandler(rows)), record=False) as stage:
        file = stage.orphan(photos / "a")
        await stage.clean()
        assert "not recorded" in stage.why_it_waits("a")
        await stage.references.catch_up()
        await stage.clean()
    assert not file.exists()


async def test_i16_place_outlives_its_declaration_until_it_is_ended(stage, photos):
    await stage.replace_handler("app", RowsHandler())
    file = stage.orphan(photos / "a")
    await stage.clean()
    assert file.exists()
    assert "lacks the declaration" in stage.why_it_waits("a")
    stage.ledger.apply(EndPlace(stage.machine.clock_ms, "r1", "operator", f"file:{photos}"))
    later = stage.orphan(photos / "b")
    await stage.clean()
    assert (file.exists(), later.exists()) == (True, False)


async def test_i16_changed_place_stops_cleanups_in_both(stage, tmp_path, photos):
    await stage.replace_handler("app", RowsHandler(MemoryRows(declare(tmp_path / "photos"))))
    await stage.references.catch_up()
    files = stage.orphan(photos / "old"), stage.orphan(tmp_path / "photos/new")
    await stage.clean()
    assert all(each.exists() and "handler accept app" in stage.why_it_waits(each.name) for each in files)


async def test_place_that_one_node_had_for_a_moment_is_ended_without_a_leak(stage, photos):
    stage.ledger.apply(RecordPlace(f"file:{photos.parent}", "app", "photos", f"{photos.parent}/"))
    file = stage.orphan(photos / "a")
    await stage.clean()
    assert f"also recorded for {photos.parent}/; once every node has" in stage.why_it_waits("a")
    stage.ledger.apply(EndPlace(stage.machine.clock_ms, "r1", "operator", f"file:{photos.parent}"))
    await stage.clean()
    assert not file.exists()


async def test_place_behind_a_changed_link_is_named_by_its_real_path(stage, photos):
    stage.ledger.apply(RecordPlace("file:/earlier/photos", "app", "photos", f"{photos}/"))
    declared, earlier = stage.references.list_places()
    assert "also recorded for /earlier/photos/;" in declared.problem
    assert f"this node has the declaration for {photos}/, and no longer for /earlier/photos/;" in earlier.problem


async def test_renamed_declaration_waits_for_its_acceptance(stage, photos):
    await stage.replace_handler("app", RowsHandler(MemoryRows(declare(photos, name="pics"))))
    file = stage.orphan(photos / "a")
    await stage.clean()
    assert all("renamed" in each.problem and "accept app" in each.problem for each in stage.references.list_places())
    assert file.exists()
    assert stage.references.find_place_of(f"file:{file}").is_recorded, "so new files can still be leased"


async def test_declaration_that_arrives_during_an_attempt_protects():
    bucket, rows = Bucket(), MemoryRows(declare("s3://media/photos"))
    async with staged(register("s3", bucket), register("app", RowsHandler())) as stage:

        async def observe(parameters):
            await stage.replace_handler("app", RowsHandler(rows))
            return "seen"

        bucket.observe = observe
        stage.use(("s3", {"key": "photos/a"}))
        await stage.clean()
        assert (bucket.deleted, stage.find().claims) == ([], 1)


@pytest.mark.parametrize("change", ["reload", "leader"])
async def test_i8_decision_is_not_committed_after_a_change(stage, rows, photos, change):
    async def interfere():
        if change == "leader":
            stage.leads = False
        else:
            await stage.replace_handler("app", RowsHandler())

    rows.before["decide"] = interfere
    file = stage.orphan(photos / "a")
    await stage.clean()
    assert (file.exists(), rows.count("decide"), rows.tombstones) == (True, 1, set())


async def test_nothing_is_deleted_for_the_undo_window_after_a_rebuild(stage, rows, photos):
    rows.tables = "second"
    rows.rows.add("photos/held")
    file = stage.orphan(photos / "a")
    await stage.clean()
    await stage.references.catch_up()
    stage.orphan(photos / "held")
    await stage.clean(6 * DAY_MS)
    assert "created again" in stage.why_it_waits("a")
    assert not isinstance(stage.find("held"), Resource)
    assert 0 < stage.references.list_places()[0].rebuilt_wait_ms <= DAY_MS
    await stage.clean(DAY_MS)
    assert not file.exists()


async def test_rows_that_name_no_file_stop_all_deletions_at_once(stage, rows, photos):
    rows.rows |= {f"photos/photos/{number}" for number in range(19)}
    first = stage.orphan(photos / "first")
    await stage.clean()
    rows.rows.add("photos/photos/19")
    second = stage.orphan(photos / "second")
    await stage.clean()
    assert (first.exists(), second.exists()) == (False, True)
    assert "declared wrongly" in stage.references.list_places()[0].problem

    (photos / "photos").mkdir()
    (photos / "photos/7").touch()
    await stage.references.catch_up()
    samples = rows.count("sample")
    await stage.clean()
    assert (second.exists(), rows.count("sample")) == (False, samples)


async def test_questions_are_asked_in_batches(stage, rows, photos):
    for number in range(60):
        stage.orphan(photos / str(number))
    await stage.clean()
    assert len(rows.tombstones) == 60
    assert rows.count("ask") == 1
    assert rows.count("decide") <= 10


@pytest.mark.parametrize("moment", ["ask", "decide"])
async def test_hanging_database_delays_no_other_cleanup(tmp_path, rows, photos, monkeypatch, moment):
    monkeypatch.setattr(gate, "LANE_MAX", 4)
    monkeypatch.setattr(gate, "SLOW_S", 0.01)
    monkeypatch.setattr(gate, "PATIENCE_S", 0.01)
    is_back = asyncio.Event()
    async with staged(register_files(tmp_path), register("app", RowsHandler(rows)), slots=2) as stage:
        rows.before[moment] = is_back.wait
        inside = [stage.orphan(photos / str(number)) for number in range(20)]
        outside = stage.orphan(tmp_path / "outside")
        stage.ledger.advance(GRACE_MS)
        await eventually(lambda: not outside.exists())
        assert all(each.exists() for each in inside)
        is_back.set()
        await stage.clean()
        await stage.clean()
        assert not any(each.exists() for each in inside)


async def test_one_slow_answer_postpones_no_backlog(stage, rows, photos, monkeypatch):
    monkeypatch.setattr(gate, "LANE_MAX", 4)
    monkeypatch.setattr(gate, "SLOW_S", 0.001)
    monkeypatch.setattr(gate, "PATIENCE_S", 60)

    async def answer_slowly_once():
        del rows.before["ask"]
        await asyncio.sleep(0.05)

    rows.before["ask"] = answer_slowly_once
    files = [stage.orphan(photos / str(number)) for number in range(20)]
    await stage.clean()
    assert not any(each.exists() for each in files)


async def test_dead_database_is_asked_once_and_its_files_return_at_a_bounded_rate(stage, rows, photos, monkeypatch):
    monkeypatch.setattr(gate, "WAITS_PER_S_MAX", 10)
    rows.before["*"] = failing()
    files = [stage.orphan(photos / str(number)) for number in range(30)]
    await stage.clean()
    await stage.clean(600_000)
    waiting = [stage.find(each.name) for each in files]
    assert [*Counter(round(each.due_ms, -2) for each in waiting).values()] == [10, 10, 10]
    assert {(each.claims, each.failures) for each in waiting} == {(0, 0)}
    assert (len(rows.calls), stage.machine.breakers()) == (1, ())
    assert stage.references.list_places()[0].problem == "the database is down"
    rows.before = {}
    await stage.references.catch_up()
    await stage.clean(65_000)
    assert not any(each.exists() for each in files)


async def test_next_term_asks_about_what_the_last_one_had_taken(stage, rows, photos):
    rows.before["ask"] = asyncio.Event().wait
    file = stage.orphan(photos / "a")
    stage.ledger.advance(GRACE_MS)
    await eventually(lambda: rows.count("ask"))
    await stage.executor.stop()
    rows.before = {}
    stage.executor.started_leading(2)
    await stage.clean()
    assert not file.exists()
