"""Kept stays kept (I14): the memory of keeps, taking them back, and handlers that keep."""

import random
import tracemalloc

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.keeping import budget
from garbagetruck.cluster.machine.records import (
    KEPT,
    CleanupOutcome,
    EventType,
    ReportResult,
    ResourceState,
    Succession,
)
from garbagetruck.cluster.machine.records.operations import DeleteNamespace, OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, CleanupReported, Reason, ResourceChanged
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.state.tables import keep_table
from tests.support.integrity import check, restored, state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused
from tests.unit.machine.lives import abandon, acquire, acquiring, clean, keep, keep_many, row

DELETED, ALREADY_GONE = CleanupOutcome.DELETED, CleanupOutcome.ALREADY_GONE


@pytest.fixture
def log():
    log = MachineDriver().begin()
    log.settings("team")
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def obstacles(log, name="r"):
    return [each.kind for each in log.machine.build_story(log.namespace, name, log.at_ms).obstacles]


def ending(log):
    last = log.events()[-1]
    return last.type, last.outcomes


# -- A kept target -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("namespace", "name"), [("default", "r"), ("default", "other"), ("team", "r")])
def test_i14_retried_job_does_not_clean_kept_target(log, namespace, name):
    keep(log, "r", file("a"))
    log.namespace = namespace
    assert abandon(log, name, file("a")).kept
    assert obstacles(log, name) == ["kept"]
    refused(log.one(log.claiming(name)), Reason.CLEANUP_NOT_DUE)
    accepted(log.one(log.keeping(name)), CleanupReported)
    assert ending(log) == (EventType.RESOURCE_FORGOTTEN, (KEPT,))
    assert log.machine.resource(namespace, name) is None
    assert not log.machine.deletions(bool, 0, 10).items
    assert (log.machine.summary().kept, log.machine.summary().deleted) == (1, 0)


def test_a_kept_name_with_another_target_is_cleaned(log):
    keep(log, "r", file("a"))
    assert not abandon(log, "r", file("b")).kept
    refused(log.one(log.keeping()), Reason.CLEANUP_NOT_DUE)
    assert clean(log).state is ResourceState.CLEANED


@pytest.mark.parametrize("with_reader", [False, True])
def test_i14_duplicate_row_is_cleaned_but_blob_kept(log, with_reader):
    first = acquire(log, "r", row(1), file("blob"))
    readers = [acquire(log, "r").lease.id] if with_reader else []
    log.release(first.lease.id, keep=True)
    assert abandon(log, "r", row(2), file("blob")).kept
    for each in readers:
        log.release(each)
    assert log.resource().cleanup == row(2)
    clean(log)
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    log.one(log.keeping())
    assert ending(log) == (EventType.RESOURCE_FORGOTTEN, (DELETED, KEPT))
    assert [each.cleanup for each in log.machine.deletions(bool, 0, 10).items] == [row(2)]
    assert log.machine.is_kept(row(1).target)


def test_partly_kept_resource_is_not_called_cleaned(log):
    keep(log, "first", row(1))
    abandon(log, "r", row(1), file("blob"))
    log.one(log.keeping())
    clean(log)
    assert ending(log) == (EventType.RESOURCE_FORGOTTEN, (KEPT, DELETED))
    assert not log.events(EventType.CLEANUP_DONE)
    assert log.events()[-1].detail.endswith("not cleaned: sql:/rows/1")


def test_a_retry_joins_the_readers_of_a_kept_resource(log):
    writer, reader = acquire(log, "r", file("a")), acquire(log, "r")
    log.release(writer.lease.id, keep=True)
    assert abandon(log, "r", file("a")).kept
    refused(log.one(acquiring(log, "r", file("b"))), Reason.CLEANUP_CONFLICT)
    log.release(reader.lease.id)
    assert ending(log) == (EventType.RESOURCE_FORGOTTEN, (KEPT,))


def test_i6_repeated_acquire_reports_kept_again(log):
    keep(log, "r", file("a"))
    assert acquire(log, "r", file("a"), request_id="q") == acquire(log, "r", file("a"), request_id="q")


def test_a_repeated_keep_takes_no_more_room(log):
    keep(log, "r", row(1), file("a"))
    before = log.machine.get_keep_statistics()
    keep(log, "r", row(1), file("a"))
    assert log.machine.get_keep_statistics() == before
    assert before.count == 2


def test_i14_retarget_onto_kept_target_cleans_nothing(log):
    keep(log, "kept", file("new/a"))
    abandon(log, "r", file("old/a"))
    log.one(log.reporting(log.claim().token, ReportResult.FAILED_FOR_GOOD, untouched=True))
    refused(log.one(log.retargeting("file:/new")), Reason.CLEANUP_CONFLICT)
    accepted(log.one(log.retargeting("file:/new/a")), ResourceChanged)
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)


def test_a_target_within_a_kept_folder_is_cleaned(log):
    keep(log, "folder", file("d"))
    assert not abandon(log, "r", file("d/a")).kept
    assert clean(log).state is ResourceState.CLEANED


def test_ending_grace_of_kept_target_is_refused(log):
    keep(log, "r", file("a"))
    abandon(log, "r", file("a"), grace_ms=60_000)
    assert "--unkeep" in refused(log.one(log.settling(OperatorVerdict.NOW)), Reason.NOT_IN_GRACE).message


# -- Readers -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cleanups", [(), (file("a"),)])
def test_a_reader_may_lease_a_kept_name(log, cleanups):
    keep(log, "r", *cleanups)
    assert acquire(log, "r", existing=True).kept
    log.namespace = "team"
    refused(log.one(acquiring(log, "r", existing=True)), Reason.RESOURCE_NOT_FOUND)


def test_missing_name_refusal_says_if_cleaned(log):
    abandon(log, "r", file("a"))
    clean(log)
    for name, state in ("r", "cleaned"), ("other", "unknown"):
        refusal = refused(log.one(acquiring(log, name, existing=True)), Reason.RESOURCE_NOT_FOUND)
        assert dict(refusal.metadata) == {"state": state}


# -- Folders around keeps ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("namespace", ["default", "team"])
def test_i14_keep_inside_target_blocks_all_steps(log, namespace):
    keep(log, "inner", file("d/e/a"))
    log.namespace = namespace
    granted = abandon(log, "r", row(1), file("d"))
    assert (granted.kept, granted.contains_kept) == (False, True)
    log.advance(1_000)
    for machine in log.machine, restored(log.machine):
        assert not machine.has_ready_cleanups()
        assert not machine.has_sweep_backlog()
        assert machine.summary().contains_kept == machine.usage(namespace).contains_kept == 1
    assert obstacles(log) == ["contains_kept"]
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    accepted(log.one(log.forgetting()), ResourceChanged)
    assert log.machine.summary().contains_kept == 0
    assert log.machine.is_kept("file:/d/e/a")


def test_reader_does_not_clear_contains_kept(log):
    keep(log, "inner", file("d/a"))
    abandon(log, "r", file("d"))
    abandon(log, "r")
    assert obstacles(log) == ["contains_kept"]


def test_shared_name_prefix_is_no_obstacle(log):
    keep(log, "inner", file("data/a"))
    assert not abandon(log, "r", file("dat")).contains_kept
    assert clean(log).state is ResourceState.CLEANED


# -- Taking back -------------------------------------------------------------------------------------------------------


def test_unkeep_all_applies_to_all_names_of_target(log):
    keep(log, "r", file("a"))
    keep(log, "alias", file("a"))
    assert not abandon(log, "r", file("a"), unkeep=True, unkeep_all=True).kept
    assert clean(log).state is ResourceState.CLEANED
    refused(log.one(acquiring(log, "alias", existing=True)), Reason.RESOURCE_NOT_FOUND)
    assert log.machine.get_keep_statistics().bytes == 0


def test_i1_unkeep_waits_for_the_readers(log):
    writer, reader = acquire(log, "r", file("a")), acquire(log, "r")
    log.release(writer.lease.id, keep=True)
    assert not abandon(log, "r", file("a"), unkeep=True).kept
    assert log.resource().state is ResourceState.LIVE
    log.release(reader.lease.id)
    assert clean(log).state is ResourceState.CLEANED


@pytest.mark.parametrize("target", ["d/e/a", "d"])
def test_i1_reader_blocks_unkeep_under_other_name(log, target):
    keep(log, "r", row(1), file("d/e/a"))
    keep(log, "unread", file("other"))
    reader = acquire(log, "r", existing=True)
    log.machine = restored(log.machine)
    refused(log.one(acquiring(log, "album", file(target), unkeep=True)), Reason.TARGET_IN_USE)
    acquire(log, "unread", file("other"), unkeep=True)
    log.release(reader.lease.id)
    abandon(log, "album", file(target), unkeep=True, unkeep_all=True)
    assert clean(log, "album").state is ResourceState.CLEANED


def test_i1_reader_stays_protected_after_duplicate(log):
    writer, _ = acquire(log, "r", row(1), file("blob")), acquire(log, "r")
    log.release(writer.lease.id, keep=True)
    acquire(log, "r", row(2), file("blob"))
    refused(log.one(acquiring(log, "other", row(1), unkeep=True)), Reason.TARGET_IN_USE)


def test_unkeep_under_same_name_waits_for_reader(log):
    keep(log, "r", file("a"))
    acquire(log, "r", existing=True)
    abandon(log, "r", file("a"), unkeep=True)
    assert log.resource().state is ResourceState.LIVE


def test_i1_reader_is_refused_during_folder_unkeep(log):
    keep_many(log, ["other", *(f"d/{number}" for number in range(900))])
    unkeep = acquiring(log, "album", file("d"), unkeep=True)
    _, within, beside = log.many(unkeep, *(acquiring(log, name, existing=True) for name in ("d/899", "other")))
    assert log.machine.is_kept("file:/d/899")
    refused(within, Reason.RESOURCE_NOT_FOUND)
    assert beside.kept


def test_unkeep_leaves_unnamed_targets_kept(log):
    keep(log, "r", row(1), file("a"))
    abandon(log, "r", file("a"), unkeep=True)
    assert log.machine.is_kept(row(1).target)


@pytest.mark.parametrize("target", ["d/a", "d"])
def test_i14_only_keeping_namespace_can_unkeep(log, target):
    keep(log, "r", file("d/a"))
    log.namespace = "team"
    digest = state_of(log.machine).digest.value
    assert refused(log.one(acquiring(log, "r", file(target), unkeep=True)), Reason.CLEANUP_CONFLICT).field == "unkeep"
    assert state_of(log.machine).digest.value == digest


def test_i14_shared_keep_needs_both_to_unkeep(log):
    keep(log, "r", file("a"))
    log.namespace = "team"
    keep(log, "r", file("a"))
    assert abandon(log, "r", file("a"), unkeep=True).kept
    log.one(log.keeping())
    log.namespace = "default"
    assert not abandon(log, "r", file("a"), unkeep=True).kept


def test_unkeep_of_a_large_folder_is_spread_over_batches(log):
    keep_many(log, [f"{folder}/{number % 7}/{number}" for number in range(700) for folder in ("d", "other")])
    abandon(log, "r", file("d"))
    granted = abandon(log, "r", file("d"), unkeep=True)
    assert not granted.contains_kept
    assert obstacles(log) == ["sweep"]
    assert not log.machine.has_ready_cleanups()
    follower, seen = restored(log.machine), len(log.payloads)
    assert log.settle() > 1
    for payload in log.payloads[seen:]:
        follower.apply(payload)
    assert follower.digest() == log.machine.digest()
    assert clean(log).state is ResourceState.CLEANED
    assert log.machine.get_keep_statistics().count == 700
    assert all(log.machine.is_kept(f"file:/other/{number % 7}/{number}") for number in range(700))


def test_i14_keep_ends_running_unkeep(log):
    keep_many(log, [f"d/{number}" for number in range(900)])
    log.release(acquire(log, "r", file("d"), unkeep=True).lease.id, keep=True)
    log.settle()
    assert log.machine.is_kept("file:/d")


@pytest.mark.parametrize("options", [{"cleanup": None}, {"generation": 1}])
def test_unkeep_needs_a_cleanup_and_no_generation(log, options):
    asked = replace(acquiring(log, "r", file("a"), unkeep=True), **options)
    assert refused(log.one(asked), Reason.INVALID_ARGUMENT).field == "unkeep"


def test_a_namespace_with_keeps_is_not_empty(log):
    log.namespace = "team"
    keep(log, "r", file("a"))
    refused(log.one(DeleteNamespace(log.at_ms, "team", "", "")), Reason.NAMESPACE_NOT_EMPTY)
    abandon(log, "r", file("a"), unkeep=True)
    clean(log)
    accepted(log.one(DeleteNamespace(log.at_ms, "team", "", "")), Acknowledged)


# -- Handlers that keep ------------------------------------------------------------------------------------------------


def say_keep(log, claimed):
    if claimed:
        return log.one(log.reporting(log.claim().token, ReportResult.KEEP, error="confirmed"))
    return log.one(log.keeping(whole=True, because="confirmed"))


@pytest.mark.parametrize("claimed", [False, True])
def test_i14_handler_keep_is_remembered(log, claimed):
    abandon(log, "r", row(1), file("blob"))
    say_keep(log, claimed)
    assert ending(log) == (EventType.RESOURCE_FORGOTTEN, (KEPT, KEPT))
    assert "confirmed" in log.events()[-1].detail
    assert abandon(log, "retry", file("blob")).kept
    assert acquire(log, "r", existing=True).kept


@pytest.mark.parametrize("claimed", [False, True])
@pytest.mark.parametrize("before", [ReportResult.DONE, ReportResult.GOES_ON])
def test_i13_a_keep_after_a_deletion_is_a_dead_letter(log, claimed, before):
    abandon(log, "r", row(1), file("blob"))
    clean(log, result=before)
    assert say_keep(log, claimed).state is ResourceState.DEAD_LETTER
    assert "a part is deleted already" in log.resource().last_error
    assert not log.machine.get_keep_statistics().count
    refused(log.one(log.acquiring()), Reason.RESOURCE_BEING_CLEANED)


def test_a_keep_counts_after_a_step_that_found_nothing(log):
    abandon(log, "r", row(1), file("blob"))
    clean(log, result=ReportResult.ALREADY_GONE)
    say_keep(log, claimed=False)
    assert ending(log) == (EventType.RESOURCE_FORGOTTEN, (ALREADY_GONE, KEPT))


def test_stale_keep_is_refused(log):
    abandon(log, "r", file("a"))
    outdated = log.keeping(whole=True)
    acquire(log, "r")
    refused(log.one(outdated), Reason.CLEANUP_NOT_DUE)


# -- The budget --------------------------------------------------------------------------------------------------------


def test_full_table_evicts_from_largest_namespace(log, monkeypatch):
    monkeypatch.setattr(keep_table, "KEEP_WEIGHT", 1_024)
    log.budget_keeps(1)
    log.namespace = "team"
    keep_many(log, ["small"])
    log.namespace = "default"
    keep_many(log, [f"old/{number}" for number in range(256)])
    log.advance(60_000)
    keep_many(log, [f"new/{number}" for number in range(900)])
    facts = log.machine.get_keep_statistics()
    assert (facts.count, facts.forgotten, facts.since_ms) == (901, 256, 2_000)
    assert facts.bytes <= facts.bytes_max
    assert log.machine.is_kept("file:/small")
    assert all(log.machine.is_kept(f"file:/new/{number}") for number in range(900))
    assert not abandon(log, "r", file("old")).contains_kept
    monkeypatch.setattr(budget, "BLOCKS_EVICTED_PER_BATCH_MAX", 1)
    log.budget_keeps(0)
    assert log.settle() > 1
    assert log.machine.get_keep_statistics().count == 0


def test_a_budget_of_zero_remembers_nothing(log):
    keep(log, "before", file("a"))
    log.budget_keeps(0)
    keep(log, "after", file("b"))
    assert not abandon(log, "before", file("a")).kept
    assert not abandon(log, "after", file("b")).kept


@pytest.mark.parametrize("level", [6, 7])
def test_upgraded_cluster_needs_budget_for_keeps(level):
    log = MachineDriver().begin(level=level)
    log.upgrade()
    assert not log.machine.get_keep_statistics().budget_is_set
    writer, reader = acquire(log, "r", file("a")), acquire(log, "r")
    log.release(writer.lease.id, keep=True)
    refused(log.one(acquiring(log, "r", file("a"))), Reason.CLEANUP_CONFLICT)
    log.release(reader.lease.id)
    refused(log.one(acquiring(log, "r", existing=True)), Reason.RESOURCE_NOT_FOUND)
    abandon(log, "r", file("a"))
    assert clean(log).state is ResourceState.CLEANED
    log.advance(5_000)
    log.budget_keeps(64)
    keep(log, "r", file("a"))
    assert log.machine.is_kept("file:/a")
    assert log.machine.get_keep_statistics().since_ms == log.at_ms


def test_a_new_cluster_remembers_every_keep(log):
    facts = log.machine.get_keep_statistics()
    assert (facts.remembered, facts.bytes_max, facts.since_ms) == (True, 64 << 20, 0)


def test_i14_keeps_survive_a_snapshot_and_a_restore(log):
    keep_many(log, [f"d/{number}" for number in range(600)])
    machine = restored(log.machine)
    begin_incarnation(state_of(machine), Succession(2, (MEMBER,), "a test"))
    assert all(machine.is_kept(f"file:/d/{number}") for number in range(600))
    assert not machine.is_kept("file:/d/600")


def test_keep_size_estimate_matches_memory_use():
    table, rng = state_of(MachineDriver().begin().machine).keeps, random.Random(1)
    folders = [rng.randbytes(8) for _ in range(4)]
    tracemalloc.start()
    for _ in range(5_000):
        table.add("default", keep_table.Keep(rng.randbytes(8), rng.randbytes(8), folders[0], 1), folders)
    table.flush_pending()
    traced_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    buckets_bytes = 8 * 65_536 + 33 * sum(map(bool, table._index._buckets))  # 2.7 MB at most
    assert 0.8 * table.size_bytes < traced_bytes - buckets_bytes < table.size_bytes < 5_000 * 56


def test_i14_the_table_agrees_with_a_plain_set(log, seed, monkeypatch):
    monkeypatch.setattr(keep_table, "KEEPS_PER_BLOCK_MAX", 5)
    rng, kept = random.Random(seed), set()
    paths = ["/".join(rng.choices("abc", k=rng.randint(1, 4))) for _ in range(60)]
    for _ in range(400):
        path, log.namespace = rng.choice(paths), rng.choice(("default", "team"))
        within = {each for each in kept if f"{each[1]}/".startswith(f"{path}/")}
        own = {each for each in within if each[0] == log.namespace}
        unkeep = rng.random() < 0.2
        outcome = log.one(acquiring(log, name := f"r{rng.randrange(9)}", file(path), unkeep=unkeep, unkeep_all=unkeep))
        if unkeep and within and not own:
            refused(outcome, Reason.CLEANUP_CONFLICT)
            continue
        if unkeep:
            kept, within = kept - own, within - own
        assert outcome.kept == any(each == path for _, each in within)
        assert outcome.contains_kept == any(each != path for _, each in within)
        log.settle()
        if unkeep:
            log.one(log.forgetting(name, force=True))
        else:
            log.release(outcome.lease.id, keep=True)
            kept.add((log.namespace, path))
    assert {each for each in paths if log.machine.is_kept(f"file:/{each}")} == {each for _, each in kept}
