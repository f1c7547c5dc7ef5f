"""A close on condition of silence only ends the wait: it spares whoever was heard, and overrules no witness (I18)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Bounds, NamespaceLimits
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import CloseSession, NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason, SessionClosed
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused

DRAWN = "tmp/gt0abcdefghijklm"
TTL_MS = 9_000


def silent(level=LEVEL_NEWEST):
    log = MachineDriver().begin(level=level)
    session = log.session("app", TTL_MS).id
    log.lease(DRAWN, "app", session=session, cleanup=file(DRAWN))
    log.one(replace(log.heartbeat(session), stream_id="first"))
    log.advance(2 * TTL_MS)
    return log, session


def closing(log, session):
    heard_ms = log.machine.last_session_renewal_ms(session)
    return CloseSession(log.at_ms, "default", session, on_behalf=True, actor="ann", if_silent_since_ms=heard_ms)


@pytest.mark.parametrize(("change", "quiet_ms"), [({}, TTL_MS), ({"if_silent_since_ms": None}, None)])
def test_i18_only_a_plain_close_overrules_lock_and_writer(change, quiet_ms):
    log, session = silent()
    assert log.one(replace(closing(log, session), **change)) == SessionClosed(1)
    log.machine = integrity.restored(log.machine)
    log.advance(2)
    assert (log.resource(DRAWN).leases, log.machine.required_unchanged_ms(log.resource(DRAWN))) == ((), quiet_ms)


def end_reasons(log, session, lease_id):
    """What the holder is told when it renews its session, and when it releases its lease."""
    ((_, of_session),) = log.one(log.heartbeat(session)).refusals
    ((_, of_lease),) = log.release(lease_id).refusals
    return dict(of_session.metadata).get("end_reason"), dict(of_lease.metadata).get("end_reason")


@pytest.mark.parametrize("level", [12, LEVEL_NEWEST])
@pytest.mark.parametrize(
    ("change", "told"),
    [({}, ("expired", "session_expired")), ({"if_silent_since_ms": None}, ("released", "session_closed"))],
)
def test_i15_holder_is_told_of_an_expiry_unless_the_close_was_plain(level, change, told):
    log, session = silent(level)
    (lease_id,) = log.resource(DRAWN).leases
    log.one(replace(closing(log, session), **change))
    assert end_reasons(log, session, lease_id) == told
    assert log.machine.session(session, log.at_ms).end_reason == "released"
    assert log.machine.lease(lease_id, log.at_ms).end_reason == "session_closed"


def test_i15_retried_acquire_is_told_of_an_expiry():
    log, session = silent()
    acquiring = log.acquiring("other", "app", session=session, request_id="once")
    log.one(acquiring)
    log.advance(2 * TTL_MS)
    log.one(closing(log, session))
    assert log.one(acquiring).lease.end_reason == "session_expired"


def test_i15_holder_is_told_of_an_expiry_when_its_session_is_forgotten():
    log, session = silent()
    (lease_id,) = log.resource(DRAWN).leases
    log.bounds(Bounds(ended_sessions_max=1))
    log.one(closing(log, session))
    log.one(log.closing(log.session("other").id))
    assert end_reasons(log, session, lease_id) == (None, "session_expired")


def comeback(log, session, *, is_swept):
    """Close the session, and return the outcomes of the holder's new session and lease, for which there is no room."""
    generation = log.resource(DRAWN).generation
    log.lease("other", "other", session=log.session("other", 100 * TTL_MS).id)
    log.one(log.setting(limits=NamespaceLimits(leases_max=1, sessions_max=1)))
    opening = replace(log.opening("app"), resumes=True)
    acquiring = replace(log.acquiring(DRAWN, "app", session=opening.session_id, existing=True), generation=generation)
    if is_swept:
        log.one(closing(log, session))
        return log.many(opening, acquiring)
    return log.many(closing(log, session), opening, acquiring)[1:]


@pytest.mark.parametrize("is_swept", [True, False])
def test_i12_holder_comes_back_despite_quotas(is_swept):
    log, session = silent()
    _, granted = comeback(log, session, is_swept=is_swept)
    log.advance(1)
    assert log.machine.is_only_protection(log.resource(DRAWN), accepted(granted, LeaseGranted).lease.id)


def test_i1_holder_within_its_ttl_is_spared():
    log, session = silent()
    log.one(log.heartbeat(session))
    log.advance(TTL_MS)
    assert ("because", "heard") in refused(log.one(closing(log, session)), Reason.SESSION_NOT_SILENT).metadata


def test_i12_refused_holder_is_spared():
    log, session = silent()
    log.one(NoteRefusal(log.at_ms, "default", "app", session_ids=(session,)))
    assert ("because", "refused") in refused(log.one(closing(log, session)), Reason.SESSION_NOT_SILENT).metadata


def test_older_level_refuses_it():
    log, session = silent(level=11)
    refused(log.machine.check_feature_level([closing(log, session)]), Reason.FEATURE_NOT_ENABLED)
