"""The judge of the random histories and the machine agree on the moment at which a promise ends."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.operations import CloseSession, ReleaseHolder, ReleaseLeases
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, Refused
from tests.support import integrity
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


@pytest.mark.parametrize("tells_too_much", [False, True])
def test_i1_answer_to_a_repeated_acquire_is_a_promise(tells_too_much):
    log, promises = MachineDriver().begin(), Promises()

    def judge(operation):
        promises.note(log.machine, operation, log.one(operation))

    session = log.session(ttl_ms=TTL_MS).id
    judge(first := log.acquiring(session=session, cleanup=file("r"), request_id="once"))
    log.advance(TTL_MS - 1)
    judge(log.streaming(session))
    answer = log.one(again := replace(first, lease_id="another"))
    if tells_too_much:  # as a read does, which includes the stream's renewal
        answer = replace(answer, lease=log.machine.lease(first.lease_id, log.at_ms))
    promises.note(log.machine, again, answer)
    judge(REVOCATIONS["session"](log.at_ms, answer.lease))
    log.advance(2)

    with pytest.raises(AssertionError, match="revoked lease is unexpired") if tells_too_much else nullcontext():
        judge(log.claiming())


@pytest.mark.parametrize("revoked", REVOCATIONS)
def test_i1_upgrade_keeps_what_an_overdue_holder_was_told(revoked):
    log = MachineDriver().begin(level=10)
    session = log.session(ttl_ms=TTL_MS).id
    log.one(first := log.acquiring(session=session, cleanup=file("r"), request_id="once"))
    log.advance(TTL_MS - 1)
    log.one(log.streaming(session))
    lease = log.one(replace(first, lease_id="another")).lease
    assert lease.remaining_ms == TTL_MS

    log.upgrade()
    log.machine = integrity.restored(log.machine)
    log.advance(TTL_MS - 1)
    assert log.one(log.streaming(session)).remaining_ms == (TTL_MS,)  # this renewal promises nothing
    log.one(REVOCATIONS[revoked](log.at_ms, lease))
    log.advance(1)
    assert isinstance(log.one(log.claiming()), Refused)
    log.advance(1)
    assert isinstance(log.one(log.claiming()), CleanupClaimed)


@pytest.mark.parametrize(("level", "told_ms"), [(10, TTL_MS), (11, 1)])
def test_i1_repeated_open_tells_only_what_a_revocation_honours(level, told_ms):
    log = MachineDriver().begin(level=level)
    session = log.one(first := log.opening(ttl_ms=TTL_MS, request_id="once")).session.id
    lease = log.one(log.acquiring(session=session, cleanup=file("r"))).lease
    log.advance(TTL_MS - 1)
    log.one(log.streaming(session))
    assert log.one(replace(first, session_id="another")).session.remaining_ms == told_ms

    log.one(REVOCATIONS["session"](log.at_ms, lease))
    log.advance(told_ms)
    assert isinstance(log.one(log.claiming()), Refused)
    log.advance(1)
    assert isinstance(log.one(log.claiming()), CleanupClaimed)


@pytest.mark.parametrize("level", [10, 11])
def test_repeat_tells_no_negative_time_while_the_sweep_is_behind(level):
    log = MachineDriver().begin(level=level)
    log.bounds(Bounds(expirations_per_batch_max=1))
    log.lease("expires-first", ttl_ms=TTL_MS)
    session = log.one(opening := log.opening(ttl_ms=TTL_MS, request_id="open")).session.id
    log.one(acquiring := log.acquiring(session=session, request_id="acquire"))
    log.advance(TTL_MS - 1)
    log.one(log.streaming(session))

    log.at_ms += 2 * TTL_MS
    opened, granted = log.many(replace(opening, session_id="another"), replace(acquiring, lease_id="another"))
    assert opened.session.active
    assert (opened.session.remaining_ms, granted.lease.remaining_ms) == (0, 0)
