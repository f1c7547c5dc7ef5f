"""When a leader warns that its archive lags."""

from types import SimpleNamespace

import pytest

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.backup.archiving.archiver import Archiver
from garbagetruck.cluster.backup.archiving.service import StorageService


@pytest.mark.parametrize(("leading_s", "failure", "warns"), [(1, "", False), (1, "it is down", True), (5, "", True)])
def test_a_new_leader_does_not_warn_of_the_lag_that_it_saw_as_a_follower(leading_s, failure, warns):
    clock = SimpleNamespace(ns=6 * NS_PER_S)
    unused = dict.fromkeys(("storage", "keeper", "cursor", "copier", "backlog_bytes_max", "wall_ms"))
    archiver = Archiver(interval_s=1, monotonic_ns=lambda: clock.ns, **unused)
    service = StorageService(
        archiver, "", recorder=None, snapshot_interval_s=60, random=None, monotonic_ns=lambda: clock.ns
    )
    archiver.progress.record_applied(7, now_ns=0)
    archiver.progress.failure = failure
    archiver.started_leading(1)
    clock.ns += leading_s * NS_PER_S
    assert bool(service.format_lag_warning()) == warns
