"""The tests' driver writes what a real leader writes, so that they test the machine that clusters run."""

import pytest

from garbagetruck.cluster.machine.records import FleetSettings
from garbagetruck.cluster.machine.records.features import required_batch_format
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_OLDEST
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from tests.support.machine_driver import STORIES_MS, MachineDriver


def test_begins_at_newest_level_with_defaults():
    machine = MachineDriver().begin().machine
    assert machine.level_used == machine.feature_level == LEVEL_NEWEST
    assert machine.features.chronicles
    assert machine.stories_ms_max == STORIES_MS
    assert machine.fleet_brake.settings == FleetSettings()


@pytest.mark.parametrize("level", range(LEVEL_OLDEST, LEVEL_NEWEST))
def test_old_level_gets_only_readable_operations(level):
    log = MachineDriver().begin(level=level)
    assert log.machine.feature_level == level
    assert log.machine.check_feature_level((log.reporting(1), log.retrying(), log.discarding())) is None


def test_the_newest_level_gets_the_newest_forms():
    log = MachineDriver().begin()
    assert required_batch_format([log.reporting(1)]) > LEVEL_OLDEST
    assert (log.retrying().verdict, log.discarding().verdict) == (OperatorVerdict.RETRY, OperatorVerdict.DISCARD)
