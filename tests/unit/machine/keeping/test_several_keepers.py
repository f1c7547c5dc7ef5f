"""One name does not end the keep of another by accident (I14)."""

import pytest

from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.integrity import check, restored, state_of
from tests.support.machine_driver import MachineDriver, file, refused
from tests.unit.machine.lives import abandon, acquiring, keep, row


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def is_told_kept(log, name):
    return log.machine.build_story(log.namespace, name, log.at_ms).kept_ms is not None


@pytest.mark.parametrize(("own", "erased"), [("d/a", "d/a"), ("elsewhere", "d/a"), ("d", "d")])
def test_i14_unkeep_does_not_end_another_names_keep(log, own, erased):
    keep(log, "other", file("d/a"))
    keep(log, "r", file(own))
    digest = state_of(log.machine).digest.value
    assert (
        "--unkeep-all"
        in refused(log.one(acquiring(log, "r", file(erased), unkeep=True)), Reason.KEPT_BY_OTHERS).message
    )
    assert state_of(log.machine).digest.value == digest
    assert is_told_kept(log, "other")
    abandon(log, "r", file(erased), unkeep=True, unkeep_all=True)
    assert not log.machine.is_kept("file:/d/a")
    assert not is_told_kept(log, "other")


def test_unkeep_of_a_folder_that_is_not_kept_means_all_within(log):
    keep(log, "other", file("d/a"))
    assert not abandon(log, "r", file("d"), unkeep=True).contains_kept


def test_i14_partly_erased_name_is_not_kept_but_its_rest_is(log):
    keep(log, "other", row(1), file("a"), file("b"))
    for target in "ab":
        abandon(log, target, file(target), unkeep=True, unkeep_all=True)
        assert not is_told_kept(log, "other")
        assert log.machine.is_kept(row(1).target)
    refused(log.one(acquiring(log, "r", row(1), unkeep=True)), Reason.KEPT_BY_OTHERS)
    abandon(log, "other", row(1), unkeep=True)
    assert log.machine.get_keep_statistics().bytes == 0


def test_i14_unkeep_all_leaves_other_namespaces_keeps(log):
    log.settings("team")
    for log.namespace in "team", "default":
        keep(log, "other", file("a"))
    assert abandon(log, "r", file("a"), unkeep=True, unkeep_all=True).kept


def test_i14_keeps_of_an_older_level_count():
    log = MachineDriver().begin(level=8)
    for name in "other", "r":
        keep(log, name, file("a"))
    log.upgrade()
    refused(log.one(acquiring(log, "r", file("a"), unkeep=True)), Reason.KEPT_BY_OTHERS)
