"""I12: what a holder loses because it was kept from renewing gets a hold, and is not cleaned."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.holders.lockouts import AUTHORITY_MISSING, TIMERS_MS_MAX
from garbagetruck.cluster.machine.records import REFUSED_HOLD, Bounds, LockoutCause
from garbagetruck.cluster.machine.records.operations import Caller, NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, ResourceChanged
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused

TTL_MS = 10_000
NOON_MS = 1_800_000_000_000


@pytest.fixture
def log():
    log = MachineDriver(wall_ms=NOON_MS).begin()
    yield log
    integrity.check(log.machine)


@pytest.fixture(params=["alone", "in a session"])
def lease(log, request):
    return log.lease(cleanup=file("r"), session="" if request.param == "alone" else log.session().id)


@pytest.fixture(params=["lease", "session", "holder", "prefix", "resource"])
def refusal(log, lease, request):
    by_name = {"holder": {"holder": "h"}, "prefix": {"prefixes": ("h",)}, "resource": {"resources": (("r", "h"),)}}
    named = by_name.get(request.param, {"lease_ids": (lease.id,)})
    if request.param == "session" and lease.session_id:
        named = {"session_ids": (lease.session_id,)}
    return lambda: NoteRefusal(log.at_ms, "default", "resizer", **named)


def held_for(log):
    return [each.actor for each in log.resource().holds if each.id == REFUSED_HOLD]


def refuse(log, *leases):
    accepted(log.one(NoteRefusal(log.at_ms, "default", "", tuple(each.id for each in leases))), Acknowledged)


@pytest.mark.parametrize("named", ["session", "holder"])
def test_i12_stream_clears_no_refusal(log, named):
    session = log.session().id
    log.lease(cleanup=file("r"), session=session)
    log.advance(1)
    log.one(
        NoteRefusal(log.at_ms, "default", "g", **{"session_ids": (session,)} if named == "session" else {"holder": "h"})
    )
    for _ in range(3):
        log.advance(TTL_MS // 2)
        log.one(log.streaming(session))
    assert log.resource().leases
    log.outlast(TTL_MS)
    assert held_for(log) == ["h"]


def test_refused_renewal_turns_expiry_into_hold(log, refusal):
    assert log.machine.refusal_changes_state(refusal())
    log.one(refusal())
    assert not log.machine.refusal_changes_state(refusal())
    log.machine = integrity.restored(log.machine)

    log.outlast(TTL_MS)

    assert "its holder was refused: grant resizer" in refused(log.one(log.claiming()), Reason.HOLD_CONFLICT).message
    assert [each.kind for each in notices.held_back_notices(log.machine, log.at_ms, {}, {})] == ["holder_refused"]
    assert log.machine.expected_end(log.resource()).kind == "holder_refused"
    log.one(log.unholding(hold_id=REFUSED_HOLD))
    log.claim()


def test_an_accepted_renewal_clears_the_refusal(log, lease, refusal):
    log.one(refusal())
    log.advance(1)
    log.renew(lease.id)
    log.outlast(TTL_MS)
    log.claim()


def test_released_lease_is_cleaned_despite_refusal(log, lease, refusal):
    log.one(refusal())
    log.release(lease.id)
    log.one(replace(refusal(), resources=()))  # an acquire would have adopted the orphan
    log.claim()


@pytest.mark.parametrize("late_ms", [0, 60_000, 60_001])
@pytest.mark.parametrize("proven", [False, True])
def test_name_only_refusal_counts_for_one_minute(log, refusal, late_ms, proven):
    by_name_alone = (refusal().holder or refusal().prefixes) and not proven
    held = [] if by_name_alone and late_ms > 60_000 else ["h"]
    log.outlast(TTL_MS)
    log.advance(late_ms)
    late = replace(refusal(), proven=proven)
    assert log.machine.refusal_changes_state(late) == bool(held)
    log.many(late, late)
    assert held_for(log) == held


def test_late_refusal_spares_claim_and_next_generation(log, refusal):
    log.outlast(TTL_MS)
    claim = log.claim()
    assert not log.machine.refusal_changes_state(refusal())
    log.one(log.reporting(claim.token))
    log.lease(holder="other", cleanup=file("r"))
    assert not log.machine.refusal_changes_state(refusal())


def test_refusal_covers_swept_and_unswept_leases(log):
    log.bounds(Bounds(expirations_per_batch_max=2))
    session = log.session()
    for name in "abcdefgh":
        log.lease(name, session=session.id, cleanup=file(name))
    log.outlast(TTL_MS)
    log.one(NoteRefusal(log.at_ms, "default", "", session_ids=(session.id,)))
    assert 0 < log.machine.summary().held_refused < 8
    log.settle()
    assert log.machine.summary().held_refused == 8


def test_a_refusal_in_another_namespace_marks_nothing(log, refusal):
    log.settings("team")
    log.one(replace(refusal(), namespace="team"))
    log.outlast(TTL_MS)
    log.one(replace(refusal(), namespace="team"))
    log.claim()


@pytest.mark.parametrize("after_ms", [5_000, TTL_MS + 1])
def test_other_process_of_same_holder_leaves_hold(log, refusal, after_ms):
    log.one(refusal())
    log.advance(after_ms)
    other = log.lease()
    log.outlast(5_000)
    log.release(other.id)
    assert held_for(log) == ["h"]


@pytest.mark.parametrize("late", [False, True])
def test_refused_keep_gets_separate_hold(log, lease, late):
    if late:
        log.outlast(TTL_MS)
    refuse(log, lease)
    keep = NoteRefusal(log.at_ms, "default", "", (lease.id,), keep=True)
    assert log.machine.refusal_changes_state(keep)
    assert not log.machine.refusal_changes_state(replace(keep, namespace="team"))
    log.one(keep)
    assert not log.machine.refusal_changes_state(keep)
    log.outlast(TTL_MS)
    accepted(log.one(log.unholding(hold_id=REFUSED_HOLD)), ResourceChanged)
    refused(log.one(by_client(log.unholding(hold_id="keep-refused"), "h")), Reason.PERMISSION_DENIED)
    refused(log.one(log.claiming()), Reason.HOLD_CONFLICT)
    assert log.machine.summary().held_refused == 1


def test_refusal_hold_is_shared_and_ignores_limit(log):
    log.bounds(Bounds(holds_per_resource_max=1))
    refuse(log, *(log.lease(holder=f"h{number}", cleanup=file("r")) for number in range(3)))
    log.one(log.holding())
    log.outlast(TTL_MS)
    assert len(held_for(log)) == 1
    log.one(log.unholding())
    accepted(log.one(log.holding()), ResourceChanged)


def test_a_resource_without_a_cleanup_needs_no_hold(log):
    refuse(log, log.lease())
    log.outlast(TTL_MS)
    assert log.machine.resource("default", "r") is None


@pytest.mark.parametrize("call", ["acquire", "renew", "acquire in a session", "heartbeat"])
@pytest.mark.parametrize(
    ("valid_ms", "outage_ms", "held"), [(5_000, 0, ["h"]), (60_000, 0, []), (60_000, 3_600_000, ["h"])]
)
def test_lease_outliving_certificate_gets_hold(log, call, valid_ms, outage_ms, held):
    caller = Caller("resizer", expires_unix_ms=NOON_MS + valid_ms)
    session = "" if call in ("acquire", "renew") else log.session().id
    first = caller if call.startswith("acquire") else replace(caller, expires_unix_ms=NOON_MS + 1)
    lease = log.one(replace(log.acquiring(cleanup=file("r"), session=session), caller=first)).lease
    if first is not caller:
        log.one(replace(log.heartbeat(session) if session else log.renewing(lease.id), caller=caller))
    log.wall_ms += outage_ms
    log.pass_time(TTL_MS + 1)
    assert held_for(log) == held


def test_retry_matches_after_certificate_change(log):
    for asked in (log.acquiring(request_id="a"), log.opening(request_id="b"), log.holding(request_id="c")):
        assert log.one(asked) == log.one(replace(asked, caller=Caller("resizer", expires_unix_ms=NOON_MS)))


def by_client(operation, grant):
    return replace(operation, actor=grant, caller=Caller(grant))


def test_hold_quota_leaves_room_for_others(log):
    log.lease()
    for grant in "abcd":
        outcomes = log.many(*(by_client(log.holding(hold_id=f"{grant}{number}"), grant) for number in range(16)))
        refused(outcomes[-1], Reason.QUOTA_EXCEEDED)
    assert "".join(each.actor for each in log.resource().holds) == "aaaabbbbcccc"
    accepted(log.one(log.holding()), ResourceChanged)


def test_client_cannot_touch_foreign_hold(log):
    refuse(log, log.lease(cleanup=file("r")))
    log.one(by_client(log.holding(), "ann"))
    log.outlast(TTL_MS)
    refused(log.one(by_client(log.holding(), "bob")), Reason.HOLD_CONFLICT)
    refused(log.one(by_client(log.unholding(), "bob")), Reason.PERMISSION_DENIED)
    refused(log.one(by_client(log.unholding(hold_id=REFUSED_HOLD), "h")), Reason.PERMISSION_DENIED)
    refused(log.one(log.holding(hold_id=REFUSED_HOLD)), Reason.INVALID_ARGUMENT)
    accepted(log.one(by_client(log.unholding(), "ann")), ResourceChanged)


@pytest.mark.parametrize("named", [{"prefixes": ("h-",)}, {"resources": (("r", "other"), ("absent", "h"))}])
def test_a_refusal_marks_no_other_holder(log, lease, named):
    log.lease("another", holder="h-1")
    log.one(NoteRefusal(log.at_ms, "default", "", **named))
    log.outlast(TTL_MS)
    log.one(NoteRefusal(log.at_ms, "default", "", **named))
    log.claim()


def cannot_connect(log, cause):
    accepted(log.one(NoteRefusal(log.at_ms, "default", "", cause=cause)), Acknowledged)


@pytest.mark.parametrize("came_back", [False, True])
def test_invalid_api_certificate_holds_unrenewed_lease(log, lease, came_back):
    cannot_connect(log, LockoutCause.API_CERTIFICATE)
    log.machine = integrity.restored(log.machine)
    log.advance(1)
    if came_back:
        log.renew(lease.id)
    log.outlast(TTL_MS)
    assert ["API's certificate" in each.reason for each in log.resource().holds] == ([] if came_back else [True])


@pytest.mark.parametrize(("renewed", "held"), [(False, []), (True, ["h"])])
def test_invalid_api_certificate_spares_long_timer(log, renewed, held):
    log.one(replace(log.acquiring(cleanup=file("r")), ttl_ms=2 * TIMERS_MS_MAX, renewed=renewed))
    cannot_connect(log, LockoutCause.API_CERTIFICATE)
    log.outlast(2 * TIMERS_MS_MAX)
    assert held_for(log) == held


@pytest.mark.parametrize(
    ("before_ms", "after_ms", "held"),
    [(0, None, False), (2 * NOON_MS, None, True), (2 * NOON_MS, 2 * NOON_MS, False), (0, AUTHORITY_MISSING, True)],
)
def test_removed_ca_holds_certificate_renewed_lease(log, lease, before_ms, after_ms, held):
    log.one(replace(log.renewing(lease.id), caller=Caller("resizer", before_ms)))
    cannot_connect(log, LockoutCause.AUTHORITY_REMOVED)
    log.advance(1)
    if after_ms:
        log.one(replace(log.renewing(lease.id), caller=Caller("resizer", after_ms)))
    log.outlast(TTL_MS)
    assert ["authority" in each.reason for each in log.resource().holds] == [True] * held
