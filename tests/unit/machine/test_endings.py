"""Each cleanup ends once, and tells how. `replicas` checks the count in random histories."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.endings import End, Ending
from garbagetruck.cluster.machine.model import CleanupSpec, ReportResult
from garbagetruck.cluster.machine.operations import OperatorVerdict
from tests.support.machine_driver import MachineDriver, file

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
    assert applied.endings == (expected,)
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
