"""Finished scratch has a grace of its own. Whatever somebody may come back for keeps the long one (I1, I18)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.kinds import TICKET_HOLDER
from garbagetruck.cluster.api.translate import build_explain_response
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.records import CleanupSettings, ResourceState, Succession
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, LeaseGranted, Reason
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support.integrity import check, restored, state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused

LONG_MS, SHORT_MS = 900_000, 10_000


def setting(log, *, grace_ms=None, scratch_ms=None):
    given = () if grace_ms is None else ("cleanup.grace_ms_min",)
    asked = log.setting(cleanup=CleanupSettings(grace_ms_min=grace_ms or 0), given=given)
    return log.one(replace(asked, scratch_grace_ms=scratch_ms))


def lease(log, holder="h", *, is_drawn=True, is_ticket=False, **more):
    asked = log.acquiring(holder=holder, cleanup=file("r"), renewed=not is_ticket, **more)
    return accepted(log.one(replace(asked, is_drawn=is_drawn, is_ticket=is_ticket)), LeaseGranted).lease.id


def grace_ms(log):
    """By the orphan's timer, which has to agree with what is told of it."""
    orphan = log.resource()
    assert orphan.due_ms - orphan.orphaned_ms - 1 == log.machine.grace_ms(orphan)
    return log.machine.grace_ms(orphan)


@pytest.fixture
def log():
    log = MachineDriver().begin()
    accepted(setting(log, grace_ms=LONG_MS, scratch_ms=SHORT_MS), Acknowledged)
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def test_finished_scratch_is_due_after_the_scratch_grace(log):
    made = lease(log)
    assert log.machine.grace_ms(log.resource()) == LONG_MS, "it may still crash"
    log.release(made)
    log.advance(SHORT_MS - 1)
    assert log.resource().state is ResourceState.ORPHANED
    log.advance(2)
    assert (log.resource().state, log.resource().grace_ended) == (ResourceState.DUE, False), "the trash still applies"


def test_a_longer_grace_of_the_program_counts(log):
    log.release(lease(log, grace_ms=60_000))
    assert grace_ms(log) == 60_000


def test_its_makers_further_lease_shares_it_with_nobody(log):
    log.release(lease(log), lease(log, existing=True))
    assert grace_ms(log) == SHORT_MS


def crash(log):
    lease(log)
    log.advance(10_002)


def come_back(log):
    crash(log)
    log.release(lease(log))


def adopt(log):
    log.release(lease(log))
    log.release(lease(log, is_drawn=False))


@pytest.mark.parametrize(
    "life",
    [
        crash,
        come_back,
        adopt,
        lambda log: log.release(lease(log, is_drawn=False)),
        lambda log: log.release(lease(log), lease(log, is_drawn=False)),
        lambda log: log.release(*reversed((lease(log), lease(log, "reader", is_drawn=False)))),
        lambda log: log.release(lease(log), lease(log, TICKET_HOLDER, is_drawn=False, is_ticket=True)),
        lambda log: log.release(lease(log), lease(log, is_drawn=False), lease(log)),
    ],
)
def test_i1_crashes_tickets_and_shared_things_keep_the_long_grace(log, life):
    life(log)
    assert grace_ms(log) == LONG_MS


def test_i1_release_by_somebody_else_is_no_finish(log):
    log.one(log.revoking(lease(log)))
    assert log.resource().due_ms > log.machine.clock_ms + LONG_MS


def test_i9_restore_may_have_lost_another_lease(log):
    made = lease(log)
    begin_incarnation(state_of(log.machine), Succession(2, (MEMBER,), "a test"))
    log.enter_epoch()
    log.release(made)
    assert grace_ms(log) == LONG_MS


def test_i1_thing_from_before_the_upgrade_may_have_been_shared():
    log = MachineDriver().begin(level=10)
    made = lease(log)
    refused(setting(log, scratch_ms=SHORT_MS), Reason.FEATURE_NOT_ENABLED)
    log.upgrade()
    setting(log, grace_ms=LONG_MS, scratch_ms=SHORT_MS)
    log.release(made)
    assert grace_ms(log) == LONG_MS


def test_raising_the_grace_unsets_it_also_for_what_is_due(log):
    log.release(lease(log))
    for unchanged_or_lower_ms in (LONG_MS, LONG_MS - 1):
        setting(log, grace_ms=unchanged_or_lower_ms)
        assert grace_ms(log) == SHORT_MS
    log.advance(SHORT_MS + 1)
    setting(log, grace_ms=LONG_MS)
    assert log.machine.namespace("default").scratch_grace_ms is None
    assert (log.resource().state, grace_ms(log)) == (ResourceState.ORPHANED, LONG_MS)
    setting(log, scratch_ms=60_000)
    assert grace_ms(log) == 60_000


def test_it_never_lengthens_the_grace_so_a_raise_never_shortens_one(log):
    log.release(lease(log))
    setting(log, grace_ms=1_000)
    assert grace_ms(log) == 1_000
    setting(log, grace_ms=2_000)
    assert grace_ms(log) == 2_000


def test_it_is_unset_by_default_and_has_bounds(log):
    log.settings("other")
    assert log.machine.namespace("other").scratch_grace_ms is None
    refused(setting(log, scratch_ms=-1), Reason.INVALID_ARGUMENT)


def test_explain_names_both_graces_until_the_lease_has_ended(log):
    def told():
        return build_explain_response(
            log.machine.build_story("default", "r", log.at_ms), ReadView(log.machine, log.at_ms, 0, 0), None
        )

    made = lease(log)
    assert told().summary.endswith("; it is cleaned 10s after a release (15m after expiry)")
    assert told().resource.expected_end.description.endswith("then 15m of grace; after a release the grace is 10s")
    log.release(made)
    assert (told().resource.grace_ms, "left alone for 10s" in told().summary) == (SHORT_MS, True)
    lease(log, "other", is_drawn=False)
    assert told().summary.endswith("; it is cleaned 15m after the last lease ends")
