"""The judge of the random histories and the machine agree on the moment at which a promise ends."""

import pytest

from garbagetruck.cluster.machine.operations import CloseSession, ReleaseHolder, ReleaseLeases
from garbagetruck.cluster.machine.outcomes import CleanupClaimed, Refused
from tests.support.machine_driver import MachineDriver, file
from tests.unit.machine.promises import Promises

TTL_MS = 10_000
REVOCATIONS = {
    "session": lambda at_ms, lease: CloseSession(at_ms, "default", lease.session_id, on_behalf=True),
    "lease": lambda at_ms, lease: ReleaseLeases(at_ms, "default", (lease.id,), on_behalf=True),
    "holder": lambda at_ms, lease: ReleaseHolder(at_ms, "default", lease.holder, limit=1, on_behalf=True),
}


@pytest.mark.parametrize("last_call", ["acquire", "heartbeat", "renewal"])
@pytest.mark.parametrize("revoked", REVOCATIONS)
def test_i1_revoked_lease_protects_for_one_ttl_after_its_holders_last_call(revoked, last_call):
    log, promises = MachineDriver().begin(), Promises()

    def judged(operation):
        outcome = log.one(operation)
        promises.note(log.machine, operation, outcome)
        return outcome

    session = log.session(ttl_ms=TTL_MS).id
    lease = judged(log.acquiring(session=session, cleanup=file("r"))).lease
    if last_call != "acquire":
        log.advance(1_000)
        judged(log.heartbeat(session) if last_call == "heartbeat" else log.renewing(lease.id))
    log.advance(TTL_MS - 1)
    assert judged(log.streaming(session)).remaining_ms == (TTL_MS,)
    judged(REVOCATIONS[revoked](log.at_ms, lease))
    log.settle()

    assert isinstance(judged(log.claiming()), Refused)
    with pytest.raises(AssertionError, match="revoked lease is unexpired"):
        promises.note(log.machine, log.claiming(), CleanupClaimed(lease.fencing_token + 1, 1, log.at_ms))
    promises.last_token = lease.fencing_token  # the machine never issued that claim's token
    log.advance(2)
    assert isinstance(judged(log.claiming()), CleanupClaimed)
