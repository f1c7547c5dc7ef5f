"""Each cleanup ends once, and tells how. `replicas` checks the count in random histories."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import BYTES_MAX, Cause, CleanupSpec, Removed, ReportResult
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from tests.support.machine_driver import MachineDriver, file, unfenced

ALL = A, B, C = file("a"), CleanupSpec("sql", (("id", "b"),), "sql:/b"), file("c")
LABELS = (("tenant", "7"),)


def lease(log, first, *later):
    return log.one(replace(log.acquiring(cleanup=first, labels=LABELS), later=later)).lease.id


def told(applied):
    return [(each.target, each.outcome) for each in applied.endings]


def test_deletion_names_target_holder_and_labels():
    log = MachineDriver().begin()
    log.release(lease(log, A))
    generation = log.resource().generation
    applied = log.write(log.reporting(log.claim().token, trash_until_ms=5_000))
    expected = Ending(
        log.at_ms, "default", "r", generation, 0, A.handler, A.target, End.DELETED, "h", LABELS, "", 5_000
    )
    assert applied.endings == (replace(expected, cause=Cause.RELEASED),)
    assert log.write().endings == ()


@pytest.mark.parametrize("level", [6, 7, 8])
def test_keep_is_reported_at_every_level(level):
    log = MachineDriver().begin(level=level)
    (ending,) = log.write(log.releasing(lease(log, A), keep=True)).endings
    assert (ending.target, ending.outcome, ending.last_holder, ending.labels) == (A.target, End.KEPT, "h", LABELS)


def test_old_report_is_not_called_a_deletion():
    log = MachineDriver().begin(level=6)
    log.release(lease(log, A))
    assert told(log.write(log.reporting(log.claim().token))) == [(A.target, End.UNREPORTED)]


def test_abandon_ends_all_remaining_steps():
    log = MachineDriver().begin()
    log.release(lease(log, *ALL))
    assert told(log.write(log.reporting(log.claim().token, ReportResult.ALREADY_GONE))) == [(A.target, "already_gone")]
    applied = log.write(log.settling(OperatorVerdict.ABANDONED))
    assert told(applied) == [(B.target, End.ABANDONED), (C.target, End.ABANDONED)]
    assert all(each.actor for each in applied.endings)


def test_failure_or_missing_cleanup_has_no_ending():
    log = MachineDriver().begin()
    assert log.write(log.releasing(log.lease("bare").id, keep=True)).endings == ()
    log.release(lease(log, A))
    assert log.write(log.reporting(log.claim().token, ReportResult.FAILED_FOR_GOOD)).endings == ()
    assert told(log.write(log.discarding())) == [(A.target, End.ABANDONED)]


def test_kept_and_settled_steps_end_separately():
    log = MachineDriver().begin()
    log.release(lease(log, A), keep=True)
    log.release(lease(log, A, B))
    assert told(log.write(log.keeping())) == [(A.target, End.KEPT)]
    assert told(log.write(log.settling(OperatorVerdict.DONE))) == [(B.target, End.SETTLED)]


def test_forgotten_resource_in_use_names_its_holder():
    log = MachineDriver().begin()
    lease(log, A)
    (ending,) = log.write(log.forgetting(force=True)).endings
    assert (ending.outcome, ending.last_holder) == (End.ABANDONED, "h")


# -- Causes ------------------------------------------------------------------------------------------------------------


def why(applied):
    (ending,) = applied.endings
    return ending.cause, ending.actor, ending.reason


def clean(log, **details):
    return log.write(log.reporting(log.claim().token, **details))


def test_cause_is_the_end_of_the_last_lease():
    log = MachineDriver().begin()
    last = log.lease(cleanup=A, ttl_ms=60_000)
    log.lease(holder="other", ttl_ms=1_000)
    log.outlast(1_000)
    log.release(last.id)
    assert why(clean(log)) == (Cause.RELEASED, "", "")

    log.release(lease(log, A))
    log.lease(session=log.session(ttl_ms=1_000).id)
    log.outlast(1_000)
    assert why(clean(log)) == (Cause.EXPIRED, "", "")


def test_revocation_names_operator_and_reason():
    log = MachineDriver().begin()
    log.one(replace(log.revoking(lease(log, A)), reason="stuck"))
    log.outlast(10_000)
    assert why(clean(log)) == (Cause.REVOKED, "operator", "stuck")

    session = log.session().id
    log.lease(cleanup=A, session=session)
    log.one(replace(log.closing(session), on_behalf=True, actor="ops"))
    log.outlast(10_000)
    assert why(clean(log)) == (Cause.REVOKED, "ops", "")


def test_erasure_outlasts_a_reader_but_not_a_new_use():
    log = MachineDriver().begin()
    for cleanup, expected in (None, (Cause.ERASED, "operator", "seen to")), (A, (Cause.EXPIRED, "", "")):
        log.release(log.lease(cleanup=A, grace_ms=500).id)
        log.one(log.settling(OperatorVerdict.NOW))
        log.lease(cleanup=cleanup, ttl_ms=1_000)
        log.outlast(1_000)
        log.outlast(500)
        assert why(clean(log)) == expected
        assert not log.machine.build_story("default", "r", log.at_ms).events[-1].holder


def test_giving_up_names_operator_and_reason():
    log = MachineDriver().begin()
    lease(log, A)
    assert why(log.write(log.forgetting(force=True))) == (Cause.FORGOTTEN, "operator", "moved away")
    log.release(lease(log, A))
    assert why(log.write(log.settling(OperatorVerdict.DONE))) == (Cause.FINISHED, "operator", "seen to")
    log.release(lease(log, A))
    clean(log, result=ReportResult.FAILED_FOR_GOOD, untouched=True)
    assert why(log.write(log.discarding())) == (Cause.DISCARDED, "operator", "not ours")
    log.release(lease(log, A))
    assert why(log.write(log.keeping(whole=True, because="confirmed"))) == (Cause.KEPT, "", "confirmed")


def test_cause_from_before_the_upgrade_is_not_guessed():
    log = MachineDriver().begin(level=8)
    lease(log, A)
    log.outlast(10_000)
    log.upgrade()
    assert why(clean(log)) == (Cause.UNKNOWN, "", "")


# -- Bytes -------------------------------------------------------------------------------------------------------------

LOST = None
GOES_ON, FAILED, GONE, DONE = ReportResult.GOES_ON, ReportResult.FAILED, ReportResult.ALREADY_GONE, ReportResult.DONE


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [  # of each attempt: the size that its claim saw, its result, and the bytes that it reported
        ([(None, DONE, 7)], 7),
        ([(None, DONE, 0)], 0),
        ([(None, DONE, None)], None),
        ([(5, DONE, 7)], 7),
        ([(None, GOES_ON, 3), (None, FAILED, 1), (None, DONE, 3)], 7),
        ([(None, GOES_ON, 7), (None, GONE, None)], 7),
        ([(7, LOST, None), (None, GONE, None)], 7),
        ([(7, LOST, None), (2, DONE, 2)], 7),
        ([(None, GOES_ON, 3), (4, LOST, None), (None, GONE, None)], 7),
        ([(None, LOST, None), (None, DONE, 2)], None),
        ([(None, ReportResult.NOT_ATTEMPTED, None), (None, DONE, 7)], 7),
        ([(None, GOES_ON, BYTES_MAX), (BYTES_MAX, DONE, BYTES_MAX)], BYTES_MAX),
    ],
)
def test_i13_bytes_count_once_or_are_unknown(attempts, expected):
    log = MachineDriver().begin()
    log.release(lease(log, A))
    for seen, result, removed in attempts:
        claim = log.one(replace(log.claiming(identity="" if result is GONE else "inode"), size_bytes=seen))
        applied = result and log.write(log.reporting(claim.token, result, removed_bytes=removed))
        log.outlast(5_000)
        log.outlast(8_000)
    assert [(each.outcome, each.removed_bytes) for each in applied.endings] == [(End.DELETED, expected)]
    assert list(log.machine.removed_bytes_by_handler()) == [
        Removed("default", "file", expected or 0, 0, int(expected is None))
    ]


@pytest.mark.parametrize(("result", "expected"), [(FAILED, 7), (LOST, None)])
def test_i13_bytes_of_a_half_emptied_folder_that_is_out_of_sight(result, expected):
    log = MachineDriver().begin()
    log.release(lease(log, A))
    clean(log, result=GOES_ON, removed_bytes=3)
    claim = log.one(log.claiming(identity=""))
    if result:
        log.one(log.reporting(claim.token, result, removed_bytes=2))
    log.outlast(5_000)
    log.outlast(8_000)
    assert clean(log, removed_bytes=2).endings[0].removed_bytes == expected


def test_i13_trashed_bytes_are_not_freed_and_steps_count_apart():
    log = MachineDriver().begin()
    log.release(lease(log, *ALL))
    clean(log, removed_bytes=7, trash_until_ms=5_000)
    clean(log)
    clean(log, result=GONE)
    assert list(log.machine.removed_bytes_by_handler()) == [
        Removed("default", "file", 0, 7),
        Removed("default", "sql", 0, 0, 1),
    ]


def test_erasure_from_the_trash_counts_once():
    log = MachineDriver().begin()
    log.release(lease(log, A))
    claim = log.claim()
    log.one(log.settling(OperatorVerdict.NOW))
    log.one(log.reporting(claim.token, removed_bytes=7, trash_until_ms=5_000))
    clean(log, removed_bytes=7)
    assert list(log.machine.removed_bytes_by_handler()) == [Removed("default", "file", 7)]


def test_bytes_of_a_cleanup_begun_before_the_upgrade_are_unknown():
    log = MachineDriver().begin(level=8)
    log.release(lease(log, A))
    clean(log, result=GOES_ON)
    log.upgrade()
    assert clean(log, removed_bytes=2).endings[0].removed_bytes is None


@pytest.mark.parametrize("was_lost", [False, True])
def test_i1_success_lifts_only_its_own_embargo(was_lost):
    log = MachineDriver().begin()
    log.release(lease(log, A))
    if was_lost:
        log.one(unfenced(log.claiming(), 60_000))
        log.outlast(5_000)
        log.outlast(8_000)
    log.one(log.reporting(log.one(unfenced(log.claiming(), 60_000)).token, lifts_embargo=True))
    assert hasattr(log.one(log.acquiring(cleanup=A)), "lease") is not was_lost
