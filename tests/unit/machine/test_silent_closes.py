"""A close on condition of silence only ends the wait: it spares whoever was heard, and overrules no witness (I18)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.operations import CloseSession, NoteRefusal
from garbagetruck.cluster.machine.outcomes import Reason, SessionClosed
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, file, refused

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
