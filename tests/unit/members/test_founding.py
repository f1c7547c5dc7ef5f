"""`cluster.initial_grace_min` counts at the founding, and never again."""

import pytest

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CleanupSettings
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.members.membership import Enrolment
from garbagetruck.cluster.replication.level_gate import LevelGate
from tests.support.machine_driver import MachineDriver


@pytest.fixture
def opening(tmp_path):
    """What a founder with this grace proposes when it leads before it has replayed its log."""
    options = UpOptions(data_dir=tmp_path, nodes=1)
    cluster = plan_cluster(options, new_cluster_id="c1")
    write_node_configs(cluster, options)
    identity = NodeIdentity(cluster_id="c1", node_id="n1", disk_id="disk", incarnation=1, has_journal=True)

    def of(grace):
        settings = load_settings(cluster.nodes[0].config, {"GARBAGETRUCK_CLUSTER_INITIAL_GRACE_MIN": grace}).settings
        machine = Machine()
        gate = LevelGate(machine=machine, has_caught_up=bool, has_refused_old_member=bool)
        return Enrolment(
            settings=settings, identity=identity, machine=machine, gate=gate, version="1"
        ).build_first_batch_operations()

    return of


def founded(operations):
    log = MachineDriver()
    log.enter_epoch()
    log.many(*operations)
    log.upgrade()
    return log


def cleanup_of(log):
    return log.machine.namespace("default").cleanup


def test_new_cluster_gets_initial_cleanup_settings(opening):
    assert cleanup_of(founded(opening("15m"))) == CleanupSettings(grace_ms_min=900_000, attempts_max=100)


def test_a_restart_does_not_lower_a_raised_grace(opening):
    log = founded(opening("15m"))
    log.settings(cleanup=CleanupSettings(grace_ms_min=86_400_000))
    log.many(*opening("15m"))
    assert cleanup_of(log).grace_ms_min == 86_400_000


@pytest.mark.parametrize("age_ms", [1, 60_000])
def test_existing_cluster_keeps_its_grace(opening, age_ms):
    log = founded(opening("2s"))
    log.outlast(age_ms)
    log.many(*opening("15m"))
    assert cleanup_of(log).grace_ms_min == 2_000
