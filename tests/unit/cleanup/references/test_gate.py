"""No cleanup in or around a place runs before a survey has ruled, and no other cleanup waits for one (I19)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.cleaning.obstacles import list_dead_letter_advice
from garbagetruck.cluster.machine.records import ResourceState
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    EndPlace,
    NoteCopy,
    OperatorVerdict,
    RecordPlace,
    SettleCleanup,
)
from garbagetruck.cluster.machine.records.outcomes import Refused
from tests.unit.cleanup.fakes import ProbeHandler
from tests.unit.cleanup.references.stage import (
    Bucket,
    RowsHandler,
    declare,
    declaring,
    register,
    register_files,
    staged,
    upload,
)


def clean_now(stage, name):
    asked = SettleCleanup(stage.machine.clock_ms, "default", "", "operator", str(name), OperatorVerdict.NOW, "test")
    assert not isinstance(stage.apply(asked), Refused)


async def test_i19_leased_file_of_a_row_stays_and_is_forgotten(stage, rows, photos):
    rows.keys.append("held")
    held = stage.orphan(photos / "held")
    await stage.clean()
    assert "waits for the next survey" in stage.why_it_waits("held")
    await stage.survey()
    await stage.clean()
    assert (held.exists(), stage.is_tracked("held"), stage.machine.is_kept(f"file:{held}")) == (True, False, False)
    assert stage.references.list_places()[0].files_held == 1


async def test_leased_file_without_a_row_goes_after_the_window_once_a_row_names_a_newer_one(stage, rows, photos):
    free = stage.orphan(photos / "free")
    await stage.settle()
    assert "until a row names a newer one" in stage.why_it_waits("free")
    await upload(stage, rows, photos)
    await stage.settle()
    assert not free.exists()


async def test_cleanups_of_an_absent_file_run_after_one_survey(tmp_path, photos):
    first = ProbeHandler()
    async with staged(register_files(tmp_path), register("probe", first), declaring(photos)) as stage:
        stage.use(("probe", {"name": "row"}), ("file", {"path": str(photos / "a")}))
        await stage.clean()
        assert first.calls == []
        await stage.survey()
        await stage.clean()
        assert (len(first.calls), stage.is_tracked("r")) == (1, False)


async def test_new_lease_ends_what_the_last_survey_has_allowed(stage, dropped):
    await stage.pass_window()
    stage.orphan(dropped, name=str(dropped))
    await stage.clean()
    await stage.survey()
    await stage.clean()
    assert "undo window is not over" in stage.why_it_waits(dropped)


async def test_cleanup_now_overrules_neither_the_survey_nor_the_trash(stage, rows, photos, dropped):
    early = stage.orphan(photos / "early")
    clean_now(stage, "early")
    await stage.pass_window()
    clean_now(stage, dropped)
    await stage.survey()
    await stage.clean(1)
    assert (early.exists(), dropped.exists(), stage.is_tracked(dropped)) == (True, False, False)
    rows.keys.append(dropped.name)
    await stage.survey()
    assert dropped.exists()


async def test_i19_source_of_a_copy_keeps_its_undo_in_a_place(stage, rows, photos):
    source = stage.orphan(photos / "upload-9f86d081884c7d659a2f.jpg")
    lease = stage.driver.lease(source.name)
    stage.apply(NoteCopy(stage.machine.clock_ms, "default", lease.id))
    stage.driver.release(lease.id)
    assert stage.find(source.name).is_copied
    await stage.settle()
    await upload(stage, rows, photos)
    await stage.settle()
    assert not source.exists()
    rows.keys.append(source.name)
    await stage.survey()
    assert source.exists()


@pytest.mark.parametrize("irreversible", [False, True])
async def test_store_without_an_undo_deletes_only_if_that_is_allowed(tmp_path, rows, photos, irreversible):
    async with staged(
        register_files(tmp_path, trash="0s"), declaring(photos, rows, irreversible=irreversible)
    ) as stage:
        (file,) = await upload(stage, rows, photos)
        rows.keys.clear()
        await stage.settle()
        assert (file.exists(), "irreversible" in stage.problem) == (not irreversible, not irreversible)


async def test_i1_cleanup_waits_while_a_reader_of_another_name_has_its_file(stage, dropped):
    await stage.pass_window()
    asked = AcquireLease(stage.machine.clock_ms, "default", "", "lease", "guest", "reader", DAY_MS)
    stage.driver.one(replace(asked, cleanup=stage.find(str(dropped)).cleanup, only_protects=True))
    await stage.clean()
    assert "being read" in stage.why_it_waits(dropped)
    stage.driver.release("lease")
    await stage.settle()
    assert not dropped.exists()


async def test_row_protects_through_any_handler_and_ends_every_cleanup(tmp_path, rows, photos):
    first = ProbeHandler()
    handlers = register_files(tmp_path), register_files(tmp_path, "other"), register("probe", first)
    rows.keys.append("held")
    async with staged(*handlers, declaring(photos, rows)) as stage:
        stage.use(("probe", {"name": "index"}), ("other", {"path": "media//photos/./held"}))
        await stage.settle()
        assert not stage.is_tracked("r")
    assert first.calls == []


async def test_keys_are_not_encoded_and_an_unfinished_upload_needs_no_survey(rows):
    bucket = Bucket()
    bucket.objects.write("100% #1 (ü).jpg")
    rows.keys.append("100% #1 (ü).jpg")
    async with staged(register("s3", bucket), declaring("s3://media/my photos", rows)) as stage:
        stage.use(("s3", {"key": "my photos/100% #1 (ü).jpg"}), resource="held")
        stage.use(("s3", {"key": "my photos/free", "upload_id": "2"}), resource="upload")
        await stage.clean()
        assert [each["key"] for each in bucket.deleted] == ["my photos/free"]
        await stage.settle()
        assert (len(bucket.deleted), stage.is_tracked("held")) == (1, False)


async def test_handler_that_cannot_tell_the_version_deletes_nothing(rows):
    bucket = Bucket()
    bucket.objects.write("a")
    rows.keys.append("a")
    async with staged(register("s3", bucket), declaring("s3://media/photos", rows)) as stage:
        await stage.survey()
        rows.keys.clear()
        await stage.settle()
        assert "its handler cannot tell" in stage.why_it_waits("s3://media/photos/a")
    assert bucket.deleted == []


@pytest.mark.parametrize("folder", ["media", "media/photos", "media/photos/2027"])
async def test_folder_in_or_around_a_place_becomes_a_dead_letter(stage, tmp_path, photos, folder):
    (photos / "2027").mkdir()
    stage.orphan(tmp_path / folder, name="folder")
    await stage.settle()
    assert (photos / "2027").exists()
    assert stage.find("folder").state is ResourceState.DEAD_LETTER
    assert "no folder or prefix" in stage.find("folder").last_error
    assert list_dead_letter_advice(stage.find("folder")) == ("cleanup discard",)


@pytest.mark.parametrize("prefix", ["a/", "a/photos/", "a/photos/2027/"])
async def test_prefix_in_or_around_a_place_becomes_a_dead_letter(prefix):
    bucket = Bucket()
    async with staged(register("s3", bucket), declaring("s3://media/a/photos")) as stage:
        stage.use(("s3", {"prefix": prefix}))
        await stage.clean()
        assert stage.find().state is ResourceState.DEAD_LETTER
    assert bucket.deleted == []


async def test_empty_folders_go_inside_a_place_and_next_to_it(stage, rows, tmp_path, photos):
    stage.orphan(tmp_path / "media/photos-old/2026/a")
    await stage.clean()
    assert [*(tmp_path / "media").iterdir()] == [photos]
    await upload(stage, rows, photos, "2027/b")
    rows.keys.clear()
    await stage.settle()
    assert (photos.exists(), (photos / "2027").exists()) == (True, False)


async def test_dead_database_delays_no_other_cleanup_and_counts_as_no_failure(stage, rows, tmp_path, photos):
    rows.is_down = True
    files = stage.orphan(photos / "inside"), stage.orphan(tmp_path / "outside")
    await stage.survey()
    await stage.clean()
    assert [each.exists() for each in files] == [True, False]
    assert "the database is down" in stage.why_it_waits("inside")
    assert (stage.find("inside").claims, stage.find("inside").failures, rows.connections) == (0, 0, 1)


async def test_nothing_is_cleaned_until_the_place_is_recorded(tmp_path, photos):
    async with staged(register_files(tmp_path), declaring(photos), record=False) as stage:
        stage.orphan(photos / "a")
        await stage.settle()
        assert "not recorded" in stage.why_it_waits("a")


async def test_i16_place_outlives_its_declaration_until_it_is_ended(stage, photos):
    await stage.replace_handler("app", RowsHandler())
    file = stage.orphan(photos / "a")
    await stage.clean()
    assert "lacks the declaration" in stage.why_it_waits("a")
    stage.apply(EndPlace(stage.machine.clock_ms, "r1", "operator", f"file:{photos}"))
    later = stage.orphan(photos / "b")
    await stage.clean()
    assert (file.exists(), later.exists()) == (True, False)


async def test_i16_changed_place_stops_cleanups_in_both(stage, tmp_path, photos):
    await stage.replace_handler("app", RowsHandler(declare(tmp_path / "photos")))
    await stage.record()
    files = stage.orphan(photos / "old"), stage.orphan(tmp_path / "photos/new")
    await stage.settle()
    assert all(each.exists() and "handler accept app" in stage.why_it_waits(each.name) for each in files)


async def test_place_that_one_node_had_for_a_moment_is_ended_without_a_leak(stage, photos, dropped):
    stage.apply(RecordPlace(f"file:{photos.parent}", "app", "photos", f"{photos.parent}/"))
    await stage.settle()
    assert dropped.exists()
    assert f"also recorded for {photos.parent}/; once every node has" in stage.problem
    stage.apply(EndPlace(stage.machine.clock_ms, "r1", "operator", f"file:{photos.parent}"))
    await stage.settle()
    assert not dropped.exists()


async def test_renamed_declaration_waits_until_the_old_one_is_ended(stage, rows, photos, dropped):
    await stage.replace_handler("app", RowsHandler(declare(photos, name="pics"), database=rows))
    await stage.record()
    await stage.settle()
    assert dropped.exists()
    assert all("accept app" in each.problem for each in stage.references.list_places())
    stage.apply(EndPlace(stage.machine.clock_ms, "r1", "operator", f"file:{photos}", "app", "photos"))
    await stage.settle()
    assert not dropped.exists()


async def test_declaration_that_arrives_during_an_attempt_protects():
    bucket = Bucket()
    async with staged(register("s3", bucket), register("app", RowsHandler())) as stage:

        async def observe(parameters):
            await stage.replace_handler("app", RowsHandler(declare("s3://media/photos")))
            return "seen"

        bucket.observe = observe
        stage.use(("s3", {"key": "photos/a"}))
        await stage.clean()
        assert (bucket.deleted, stage.find().claims) == ([], 1)
