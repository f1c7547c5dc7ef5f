"""Each sentence of the manual's guarantees, with the tests that try it together with another feature."""

import re
import shutil
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import tomlkit
from msgspec.structs import replace

import garbagetruck
from garbagetruck.cluster.machine.records import (
    REFUSED_HOLD,
    NamespaceLimits,
    Resource,
    StoreRecord,
    Succession,
)
from garbagetruck.cluster.machine.records.operations import NoteRefusal, OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.store_comparison import build_updated_record, compare_with_record
from garbagetruck.v1 import lease_pb2
from tests.support.integrity import check, restored, state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused
from tests.support.one_node import prepared, running
from tests.support.waiting import eventually
from tests.unit.api.stand import stand
from tests.unit.machine.lives import abandon, acquire, acquiring, clean, keep, row

TESTS = Path(__file__).parents[1]
PAGE = TESTS.parent / "docs/manual/when-things-go.md"
RULES = TESTS.parent / "docs/guides/client.md"
TTL_MS = 10_000

TRIED_BY = {
    ("The promises in this", "They also hold when", "They even hold if"): (
        "i1_i2_i3_i4_i5_i6_i7_i8_i11_i14_i15_all_hold i7_wall_clock_jump_expires_no_lease"
        " i2_acknowledged_data_survives_any_power_loss i2_wiped_node_rejoins_with_new_disk_id"
        " i1_i7_frozen_leader_spares_renewed_leases i1_i2_i4_drain_under_load_loses_nothing"
        " i1_late_answer_counts_from_its_send_time i9_leases_and_sessions_get_full_ttl_again"
    ),
    ("Its folder stays, because", "A program that only"): (
        "i9_refused_return_holds_the_other_name i9_return_forgets_all_earlier_owners"
        " i18_silent_holder_keeps_its_lease_for_an_hour i18_silence_loses_nothing"
        " i18_cut_off_command_keeps_its_file exit_and_session_without_a_stream_expire_at_their_ttl"
        " i7_i8_cluster_time_stops_in_an_outage i15_files_survive_certificate_expiry"
    ),
    ("If the program reconnects",): "i12_holder_takes_its_resource_back i12_comeback_keeps_all_steps_after_restore",
    ("On a local Linux", "A locked file is"): (
        "i18_run_locks_its_folder i18_lock_of_another_user_in_a_container_counts i18_lock_outlasts_the_lease"
    ),
    ("Nothing is deleted, and",): (
        "i15_files_survive_outage_of_two_ttls i15_open_block_resumes_after_long_restore"
        " i21_default_session_keeps_the_result_after_an_outage i21_long_outage_spares_the_command_and_its_result"
        " i7_i8_cluster_time_stops_in_an_outage"
    ),
    ("The call returns a", "The program that receives"): (
        "workflow_survives_kills_and_duplicates tickets_pass_between_languages_and_grants"
        " i12_ticket_of_a_refused_receiver_leaves_a_hold"
    ),
    ("The report stays, because", "It stays until somebody"): (
        "i14_keeps_survive_restarts_and_restore i14_returning_holder_ends_no_keep"
        " i14_unkeep_does_not_end_another_names_keep i14_keeps_of_an_older_level_count"
    ),
    ("No other lease can",): (
        "i14_keep_inside_target_blocks_all_steps i14_only_keeping_namespace_can_unkeep"
        " i14_starting_node_knows_of_the_move i14_moved_root_keeps_its_keeps_through_a_rollback"
    ),
    ("`keep()` and `hand_over` return",): "i21_file_survives_a_power_cut i21_tree_survives_a_power_cut",
    ("A file stays as long", "It then goes only"): (
        "i19_file_goes_after_the_undo_window_of_its_last_row i19_every_row_has_its_file"
        " mention_at_the_end_spares_and_a_whole_window_follows_it i19_example_prints_what_its_page_shows"
    ),
    ("A file that no row",): (
        "i19_file_that_was_never_named_goes_only_in_a_folder_of_unnamed"
        " lease_says_nothing_of_a_file_that_was_written_after_it"
    ),
    ("If the cluster cannot list",): (
        "old_grants_get_a_remedy_and_are_enough_for_an_erasure i19_nothing_goes_while_a_column_is_gone"
    ),
    ("If many files lose",): "too_many_files_wait_whatever_the_time_and_a_later_limit",
    ("A second cluster that",): "other_founding_changes_nothing_until_it_has_overruled",
    ("As long as the",): (
        "i12_removed_authority_protects_clients_files i12_lockouts_hold_outlasts_the_comeback"
        " i12_refused_renewal_protects_file"
    ),
    ("The node deletes nothing",): (
        "i16_node_without_its_volume_is_named i16_standby_behind_pooler_is_not_asked"
        " i16_other_database_is_left_alone i14_moved_folder_keeps_its_keeps_and_owners"
    ),
    ("A reader without a", "Every program that reads"): (
        "i1_use_holds_the_folder_above paused_receiver_takes_its_lease_back_by_the_ticket"
    ),
    ("A program that is silent", "It then gets an", "If a firewall resets"): (
        "i4_things_of_killed_pods_go_once_they_are_replaced i1_holders_that_were_there_before_replace_nobody"
        " i15_holder_learns_that_it_is_too_late"
    ),
    ("`keep()` does not protect", "Any other program can"): (
        "a_kept_name_with_another_target_is_cleaned i14_duplicate_row_is_cleaned_but_blob_kept"
        " i21_link_into_a_temporary_thing_is_not_kept"
    ),
    ("If you make a folder",): "i14_kept_folder_keeps_its_empty_folders",
    ("When its memory of",): (
        "full_table_evicts_from_largest_namespace keep_size_estimate_matches_memory_use"
        " status_warns_as_keep_budget_fills"
    ),
    ("The cluster cannot see", "Some values and databases"): (
        "i19_mention_spares_a_file_unless_its_table_is_ignored file_stays_while_any_database_needs_it"
    ),
    ("An operator can cause",): (
        "i15_operator_close_is_final_despite_resume ending_grace_keeps_holds_and_pauses"
        " tickets_and_long_timers_stay_on_record_but_delay_nothing i14_keep_under_another_name_ends_only_by_path"
    ),
    ("A backup may lack",): (
        "i14_a_restore_may_undo_a_later_keep_but_no_commit i9_restore_warns_of_lost_holds_and_keeps"
    ),
    ("A restored cluster therefore",): "i14_no_end_of_a_lease_ends_the_doubt i14_no_kept_file_is_deleted",
    ("Not every deletion can", "There is no trash"): (
        "i21_a_root_has_a_trash_with_a_floor_by_default i1_retry_after_a_failover_spares_a_restored_file"
    ),
    ("A block with `fallback=True` deletes",): "block_makes_no_call_and_deletes_its_thing",
    ("Once `keep_as` has",): "i20_only_the_source_of_a_saved_copy_skips_the_trash",
    ("The cluster empties the",): (
        "i13_what_a_running_attempt_trashed_is_erased i13_file_written_after_restore_is_removed"
    ),
    ("Objects and rows come",): "i21_no_page_or_example_recommends_the_fence_that_destroys_versions",
    ("Take the lease first", "If you create the file first"): "i4_the_grace_outlasts_a_slow_presigned_upload",
    ("If you create the file after", "In both cases, the file"): "i1_file_created_after_observe_stays",
    ("Make every program that",): "i1_reader_blocks_unkeep_under_other_name i1_reader_is_refused_during_folder_unkeep",
    ("A lease is not",): "a_retry_joins_the_readers_of_a_kept_resource",
    ("Treat a file as",): "i14_close_reports_undelivered_keep i12_keep_is_the_first_call_after_the_expiry",
    ("If a database commit",): "i14_exactly_confirmed_uploads_remain",
    ("Check whether a delayed", "The answer depends on", "Some handlers are safe", "Others need you to"): (
        "i5_file_stamped_with_later_token_stays i5_late_writer_cannot_lower_row_token"
        " i1_frozen_worker_is_unsafe_without_embargo i5_earlier_attempt_keeps_its_own_embargo"
    ),
}
"""How the sentences of one promise begin -> its tests, without `test_`."""


def sentences():
    text = re.search(r"(?s)## What is not deleted.*(?=^Next)", PAGE.read_text(), re.MULTILINE)[0]
    text += re.search(r"(?s)## What your application must do.*?(?=\n## )", RULES.read_text())[0]
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", text).replace("**", "")
    text = re.sub(r"^#.*$", "", text, flags=re.MULTILINE)
    parts = re.split(r"\n\n|(?<=\.)\s", re.sub(r"^(-|\d\.) ", "", text, flags=re.MULTILINE))
    return [" ".join(each.split()) for each in parts if each.strip()]


def test_each_sentence_has_an_entry():
    found = [each for each in sentences() if not each.startswith("Suppose ")]  # a case promises nothing
    starts = tuple(start for promise in TRIED_BY for start in promise)
    assert [each for each in found if not each.startswith(starts)] == []
    assert [start for start in starts if sum(each.startswith(start) for each in found) != 1] == []


def test_each_entry_names_existing_tests():
    existing = {name for path in TESTS.rglob("test_*.py") for name in re.findall(r"def test_(\w+)", path.read_text())}
    assert all(TRIED_BY.values())
    assert {name for names in TRIED_BY.values() for name in names.split()} - existing == set()


# -- Restores, comebacks, holds and keeps ------------------------------------------------------------------------------


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def restore(log):
    """Returns a generation that began after the backup."""
    state = state_of(log.machine)
    lost = (state.incarnation << 40) + state.token_counter + 1
    begin_incarnation(state, Succession(2, (replace(MEMBER, feature_level=9),), "a backup"))
    return lost


def resume(log):
    log.one(log.resuming())
    log.outlast(log.machine.wait_left_ms("default") or 0)


def come_back(log, name="r"):
    return log.one(acquiring(log, name, existing=True, generation=log.resource(name).generation))


@pytest.mark.parametrize("namespace", ["default", "team"])
@pytest.mark.parametrize("released", [False, True])
@pytest.mark.parametrize("other", ["d/e", "d", "d/e/f"])
def test_i9_refused_return_holds_the_other_name(log, other, released, namespace):
    log.settings("team")
    lost = restore(log)
    log.namespace = namespace
    lease = acquire(log, "other", file(other)).lease
    abandon(log, "beside", file("elsewhere/d/e/f"))
    if released:
        log.release(lease.id)
    returning = replace(acquiring(log, "r", row(1), file("d/e"), lost_generation=lost), namespace="default")
    assert log.one(returning).reason in (Reason.TARGET_IN_USE, Reason.TARGET_OVERLAPS)
    log.release(lease.id)
    resume(log)
    refused(log.one(log.claiming("other")), Reason.HOLD_CONFLICT)
    assert state_of(log.machine).refused_holds[namespace] == 1, "which `status` reports"
    clean(log, "beside")
    log.one(log.unholding("other", REFUSED_HOLD))
    clean(log, "other")


@pytest.mark.parametrize("earlier", [["d/e"], ["d"], ["d/e/f", "d/e/g/h"]])
def test_i9_return_forgets_all_earlier_owners(log, earlier):
    for each in (*earlier, "elsewhere/d/e/f"):
        abandon(log, each, file(each))
    acquire(log, "r", file("d/e"), lost_generation=restore(log))
    assert [each.name for each in state_of(log.machine).resources.values()] == ["elsewhere/d/e/f", "r"]


def test_i9_only_a_return_in_quarantine_places_a_hold(log):
    log.session()  # its TTL is the length of the quarantine
    lost = restore(log)
    abandon(log, "other", file("a"))
    refused(log.one(acquiring(log, "r", file("a"))), Reason.TARGET_IN_USE)
    acquire(log, "other", file("a"), lost_generation=lost)
    resume(log)
    refused(log.one(acquiring(log, "r", file("a"), lost_generation=lost)), Reason.TARGET_IN_USE)
    assert log.resource("other").holds == ()


def test_i9_full_quota_delays_the_return(log):
    abandon(log, "r", file("a"))
    log.settings(limits=NamespaceLimits(leases_max=0))
    lost = restore(log)
    refused(log.one(acquiring(log, "r", file("a"), lost_generation=lost)), Reason.QUOTA_EXCEEDED)
    assert not isinstance(log.machine.resource("default", "r"), Resource), "its earlier life cannot delete the thing"
    log.settings()
    acquire(log, "r", file("a"), lost_generation=lost)


@pytest.mark.parametrize("level", [8, 9])
def test_i12_comeback_keeps_all_steps_after_restore(level):
    log = MachineDriver().begin(level=level)
    acquire(log, "r", row(1), file("a"), grace_ms=10 * TTL_MS)
    log.upgrade()
    log.outlast(TTL_MS)
    log.settings(limits=NamespaceLimits(leases_max=0))
    restore(log)
    log.release(accepted(come_back(log), LeaseGranted).lease.id, keep=True)
    resume(log)
    assert all(log.machine.is_kept(each.target) for each in (row(1), file("a")))


def test_i14_returning_holder_ends_no_keep(log):
    for name in "other", "r":
        keep(log, name, file("a"))
    acquire(log, "r", file("a"))
    granted = acquire(log, "r", file("a"), lost_generation=restore(log))
    log.release(granted.lease.id)
    resume(log)
    assert granted.kept
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    refused(log.one(acquiring(log, "r", file("a"), unkeep=True)), Reason.KEPT_BY_OTHERS)


def test_i14_readers_keep_covers_the_maker_that_returns_later(log):
    lost = restore(log)
    log.release(acquire(log, "r", lost_generation=lost).lease.id, keep=True)
    assert abandon(log, "r", file("a"), lost_generation=lost).kept
    assert log.machine.is_kept(file("a").target)


def test_name_kept_without_a_cleanup_protects_no_target(log):
    keep(log, "r")
    assert not abandon(log, "r", file("a")).kept
    clean(log)


def test_i1_hold_outlasts_restore_and_erasure(log):
    for name in "held", "r":
        abandon(log, name, row(name), file(name))
        clean(log, name)
    log.one(log.holding("held"))
    restore(log)
    for name in "held", "r":
        log.one(log.settling(OperatorVerdict.NOW, name))
    refused(log.one(log.claiming()), Reason.CLEANUPS_PAUSED)
    resume(log)
    refused(log.one(log.claiming("held")), Reason.HOLD_CONFLICT)
    log.claim()


def test_i12_lockouts_hold_outlasts_the_comeback(log):
    lease = acquire(log, "r", file("a")).lease
    log.one(NoteRefusal(log.at_ms, log.namespace, "a grant", (lease.id,)))
    log.outlast(TTL_MS)
    log.release(accepted(come_back(log), LeaseGranted).lease.id)
    refused(log.one(log.claiming()), Reason.HOLD_CONFLICT)


# -- Stores that have moved --------------------------------------------------------------------------------------------


def test_i14_moved_root_keeps_its_keeps_through_a_rollback():
    records = {}
    for folder, store_id, is_accepted in (("a", "1", False), ("b", "1", True), ("c", "2", False), ("b", "1", False)):
        sights = {"h": (StoreRecord("files", "/link", f"file:/{folder}", "", store_id, f"file:/{folder}"),)}
        found = compare_with_record("h", sights, records)
        assert bool(found.problem) == is_accepted
        records = {"h": build_updated_record("h", records, found.stores, only=is_accepted)}
    assert compare_with_record("h", sights, records).to_stored_target("file:/b/kept") == "file:/a/kept"


@pytest.mark.parametrize("is_batch", [False, True])
async def test_i14_starting_node_knows_of_the_move(is_batch):
    """Its state has the namespace, and gets the record of stores only by catching up."""
    async with stand() as api:
        derive = api.backend.cleanups.resolve_cleanup
        api.backend.has_caught_up = lambda: False
        api.backend.cleanups.resolve_cleanup = lambda *asked: file("old/a") if api.gateway.reads else derive(*asked)
        asked = {"resource": "r", "holder": "h", "ttl_ms": TTL_MS}
        asked["cleanup"] = {"handler": "file", "parameters": {"path": "new/a"}}
        if is_batch:
            await api.leases.BatchAcquire(lease_pb2.BatchAcquireRequest(items=[asked]))
        else:
            await api.leases.Acquire(lease_pb2.AcquireRequest(**asked))
        assert api.gateway.machine.resource("default", "r").cleanup.target == "file:/old/a"


@asynccontextmanager
async def node_with(place, *, bootstrap=False, **roots):
    config = tomlkit.parse((path := place.folder / "n1.toml").read_text())
    config["handlers"]["file"]["roots"] = {name: str(each) for name, each in roots.items()}
    path.write_text(tomlkit.dumps(config))
    async with running(place, bootstrap=bootstrap) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        yield node.core.machine, truck
    assert place.died == []


@pytest.mark.long
async def test_i4_new_root_at_the_former_path_is_cleaned(tmp_path):
    place, old, new = prepared(tmp_path / "cluster"), tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with node_with(place, bootstrap=True, first=old) as (machine, truck):
        await truck.acquire("used", ttl=300.0, cleanup="file:path=used")
        await eventually(lambda: machine.stores()["file"].stores)
    old.rename(new)
    old.mkdir()
    shutil.rmtree(place.folder / "n1/roots")  # as on a new machine
    async with node_with(place, first=new, second=old) as (_, truck):
        await truck.cleanups.accept_stores("file")
        for name, root, path in (("first", new, "a"), ("second", old, "b")):
            lease = await truck.acquire(name, ttl=300.0, cleanup=garbagetruck.Cleanup("file", root=name, path=path))
            for each in old, new:
                (each / path).write_text("content")
            await truck.release(lease)
            await eventually(lambda gone=root / path: not gone.exists())
    assert ((old / "a").exists(), (new / "b").exists()) == (True, True)
