"""A namespace's minimum grace counts as it is now, and an operator can end a grace."""

import pytest

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import Bounds, CleanupSettings, EventType, ReportResult
from garbagetruck.cluster.machine.records.operations import OperatorVerdict, ReleaseLeases
from garbagetruck.cluster.machine.records.outcomes import Reason, ResourceChanged
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused
from tests.unit.machine.fleets import Fleet


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    integrity.check(log.machine)


def retain(log, days):
    log.settings(cleanup=CleanupSettings(grace_ms_min=days * DAY_MS))


def orphan(log, name="r", days=0):
    log.release(log.lease(name, cleanup=file(name), grace_ms=days * DAY_MS).id)


def is_due_after(log, span_ms):
    log.advance(span_ms)
    early = log.machine.has_ready_cleanups()
    log.advance(1)
    return log.machine.has_ready_cleanups() and not early


@pytest.mark.parametrize("orphaned", [False, True])
@pytest.mark.parametrize(
    ("asked", "old", "new", "days"), [(0, 7, 30, 30), (0, 0, 30, 30), (0, 30, 7, 7), (9, 30, 7, 9)]
)
def test_changed_minimum_applies_to_existing_resource(log, orphaned, asked, old, new, days):
    retain(log, old)
    lease = log.lease(cleanup=file("r"), grace_ms=asked * DAY_MS)
    if orphaned:
        log.release(lease.id)
        log.advance(DAY_MS)
    retain(log, new)
    log.release(lease.id)
    assert log.machine.grace_ms(log.resource()) == days * DAY_MS
    assert is_due_after(log, (days - orphaned) * DAY_MS)


def test_a_resource_from_level_6_keeps_its_grace():
    log = MachineDriver().begin(level=6)
    retain(log, 30)
    orphan(log)
    log.upgrade()
    retain(log, 1)
    assert is_due_after(log, 30 * DAY_MS)


def test_claims_wait_while_raised_minimum_is_applied(log):
    log.bounds(Bounds(expirations_per_batch_max=2))
    for name in "abcdefghr":
        orphan(log, name)
    retain(log, 30)
    log.machine = integrity.restored(log.machine)
    assert not log.machine.has_ready_cleanups()
    refused(log.one(log.claiming()), Reason.SWEEP_BEHIND)
    assert log.machine.next_deadline_ms() == log.at_ms
    log.settle()
    assert log.machine.usage("default").orphaned == 9


def test_raised_minimum_spares_started_cleanup(log):
    orphan(log)
    log.one(log.reporting(log.claim().token, ReportResult.GOES_ON))
    retain(log, 30)
    log.claim()


def test_ended_grace_survives_raise_not_new_lease(log):
    orphan(log, days=7)
    log.one(log.settling(OperatorVerdict.NOW))
    retain(log, 30)
    assert log.machine.has_ready_cleanups()
    story = log.machine.build_story("default", "r", log.at_ms)
    assert (EventType.GRACE_ENDED, "seen to") in [(each.type, each.detail) for each in story.events]
    orphan(log)
    retain(log, 40)
    assert is_due_after(log, 40 * DAY_MS)


def test_ending_grace_needs_orphan_that_is_not_kept(log):
    log.lease("used", cleanup=file("used"))
    refused(log.one(log.settling(OperatorVerdict.NOW, "used")), Reason.RESOURCE_IN_USE)
    lease = log.lease(cleanup=file("r"))
    log.many(log.holding(), log.releasing(lease.id, keep=True))
    refused(log.one(log.settling(OperatorVerdict.NOW)), Reason.NOT_IN_GRACE)


def test_ending_grace_keeps_holds_and_pauses(log):
    orphan(log, days=7)
    log.many(log.holding(), log.pausing(), log.settling(OperatorVerdict.NOW))
    log.settle()
    refused(log.one(log.claiming()), Reason.HOLD_CONFLICT)
    log.one(log.unholding())
    refused(log.one(log.claiming()), Reason.CLEANUPS_PAUSED)
    log.one(log.resuming())
    log.claim()


@pytest.mark.parametrize(
    "shorten", [lambda log: log.one(log.settling(OperatorVerdict.NOW)), lambda log: retain(log, 0)]
)
def test_shorter_grace_waits_for_revoked_lease(log, shorten):
    retain(log, 30)
    log.one(
        ReleaseLeases(
            log.at_ms, "default", (log.lease(cleanup=file("r")).id,), on_behalf=True, actor="ann", reason="stuck"
        )
    )
    assert log.events(EventType.LEASE_RELEASED)[0].detail == "released by ann: stuck"
    shorten(log)
    assert is_due_after(log, 10_000)


def test_brakes_are_checked_after_mass_grace_end():
    fleet = Fleet(8, grace_ms=30 * DAY_MS)
    log, names = fleet.log, [f"o{number}" for number in range(1_000)]
    session = log.session("crashed", 100)
    log.many(*(log.acquiring(name, "", session=session.id, cleanup=file(name)) for name in names))
    log.outlast(100)
    log.settle()
    log.advance(7_000)  # the other services are silent by now, but have lost nothing
    assert not fleet.seen().engaged

    for outcome in log.many(*(log.settling(OperatorVerdict.NOW, name) for name in names)):
        accepted(outcome, ResourceChanged)
    assert not fleet.ready()
    log.settle()

    assert (fleet.seen().engaged, fleet.ready(), log.machine.summary().due) == (True, set(), 1_000)


def test_upgrade_applies_minimum_raised_at_level_6():
    log = MachineDriver().begin(level=6)
    orphan(log, days=1)
    retain(log, 30)
    log.upgrade()
    assert log.machine.grace_ms(log.resource()) == 30 * DAY_MS
    assert is_due_after(log, 30 * DAY_MS)
