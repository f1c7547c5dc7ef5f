"""Claims, the leader's choice and `explain` agree on whether a resource may be cleaned now."""

import pytest

from garbagetruck.cluster.machine.records.operations import ReleaseLeases
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.machine_driver import MachineDriver, file, refused


def obstacles(log):
    return [each.kind for each in log.machine.build_story("default", "r", log.at_ms).obstacles]


@pytest.mark.parametrize("left_ms", [0, 1, 500])
def test_i1_revoked_lease_blocks_claim_until_deadline(left_ms):
    log = MachineDriver().begin()
    lease = log.lease("r", cleanup=file("r"))
    log.advance(lease.ttl_ms - left_ms)
    log.one(ReleaseLeases(log.at_ms, "default", (lease.id,), on_behalf=True))
    log.advance(left_ms)

    assert "released" in obstacles(log)
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    assert not log.machine.ready(1)

    log.advance(1)
    assert not obstacles(log)
    assert log.machine.ready(1)
    log.claim()
