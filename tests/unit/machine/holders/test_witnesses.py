"""When a handler has to ask its store whether a thing is in use (I18)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, file

DRAWN = "tmp/gt0abcdefghijklm"
MINUTE_MS = 60_000


def orphaned(name=DRAWN, ttl_ms=30_000, *, level=11, renewed=True):
    log = MachineDriver().begin(level=level)
    log.lease(name, ttl_ms=ttl_ms, cleanup=file(name), renewed=renewed)
    log.advance(ttl_ms + 2)
    return log


def asked(log, name=DRAWN):
    return log.machine.required_unchanged_ms(log.resource(name))


@pytest.mark.parametrize(("ttl_ms", "quiet_ms"), [(3_000, 3_000), (30_000, 10_000)])
def test_i18_thing_of_a_dead_holder_must_be_quiet(ttl_ms, quiet_ms):
    assert asked(orphaned(ttl_ms=ttl_ms)) == quiet_ms


def test_only_the_lock_counts_for_other_things():
    assert asked(orphaned("named"), "named") == asked(orphaned(renewed=False)) == asked(orphaned(level=10)) == 0
    log = MachineDriver().begin()
    log.release(log.lease(DRAWN, cleanup=file(DRAWN), renewed=True).id)
    assert asked(log) == 0


def released(name=DRAWN):
    log = MachineDriver().begin()
    lease = log.lease(name, ttl_ms=30_000, cleanup=file(name), renewed=True)
    log.advance(5_000)
    log.release(lease.id)
    log.advance(2_000)
    return log


def looks_back_ms(log, name=DRAWN):
    return log.machine.orphaned_for_ms(log.resource(name))


def test_i18_temporary_thing_is_searched_back_to_its_release():
    assert looks_back_ms(released()) == 2_000
    assert looks_back_ms(released("named"), "named") == 0


def test_i4_late_writer_is_waited_for_only_during_the_silence_wait():
    log = released()
    log.one(log.postponing(DRAWN, again_in_ms=1_000))
    log.advance(59 * MINUTE_MS)
    assert looks_back_ms(log) > 0
    log.advance(2 * MINUTE_MS)
    assert looks_back_ms(log) == 0


def test_i4_cleanup_does_not_wait_for_its_own_changes():
    log = released()
    log.claim(DRAWN)
    assert looks_back_ms(log) == 0


def test_i18_brief_reader_does_not_end_the_wait_for_quiet():
    log = orphaned()
    log.release(log.lease(DRAWN, "reader", renewed=True).id)
    assert asked(log) == 10_000


def test_i18_lock_still_counts_after_a_cleanup_has_begun():
    log = orphaned()
    log.claim(DRAWN)
    log.advance(MINUTE_MS)
    assert (log.resource(DRAWN).is_intact, asked(log)) == (False, 0)


def test_wait_for_quiet_ends_with_the_silence_wait():
    log = orphaned()
    log.one(log.postponing(DRAWN, again_in_ms=1_000))
    log.advance(59 * MINUTE_MS)
    log.one(log.postponing(DRAWN, again_in_ms=1_000))
    assert asked(log) == 10_000
    log.advance(2 * MINUTE_MS)
    assert asked(log) == 0


def test_i18_wait_for_quiet_begins_with_the_first_look():
    log = orphaned()
    log.advance(120 * MINUTE_MS)  # as under a pause
    assert asked(log) == 10_000


def test_i18_lock_does_not_use_up_the_wait_for_quiet():
    log = orphaned()
    log.one(replace(log.postponing(DRAWN, again_in_ms=1_000), is_locked=True))
    log.advance(120 * MINUTE_MS)
    assert asked(log) == 10_000
    log.one(log.postponing(DRAWN, again_in_ms=1_000))
    log.advance(59 * MINUTE_MS)
    assert asked(log) == 10_000
    log.advance(2 * MINUTE_MS)
    assert asked(log) == 0
    integrity.check(log.machine)


def test_i18_operator_overrules_the_witnesses():
    log = orphaned()
    log.one(log.settling(OperatorVerdict.NOW, DRAWN))
    log.one(log.revoking(log.lease("other", cleanup=file("other")).id))
    assert asked(log) is asked(log, "other") is None


def test_i18_operators_release_says_nothing_of_a_holder_whose_lease_expired():
    log = orphaned()
    log.one(log.revoking(log.lease(DRAWN, "reader").id))
    assert asked(log) == 10_000


def test_i18_status_names_a_lock_after_ten_minutes():
    def commands(*, may_name=True):
        found = notices.held_back_notices(log.machine, log.at_ms, {}, (), may_name=lambda _: may_name)
        return [(DRAWN in each.description, each.go_on) for each in found if "still locked" in each.description]

    log = orphaned()
    log.one(replace(log.postponing(DRAWN), is_locked=True))
    log.advance(9 * MINUTE_MS)
    assert commands() == []
    log.advance(2 * MINUTE_MS)
    log.machine = integrity.restored(log.machine)
    assert commands() == [(True, f"garbagetruck cleanup now -n default --reason 'not in use' {DRAWN}")]
    assert commands(may_name=False) == [(False, "")]
    log.lease(DRAWN)
    assert commands() == []
    integrity.check(log.machine)


def test_many_locks_are_asked_less_often():
    log, names = MachineDriver().begin(), [f"r{number}" for number in range(300)]
    for name in names:
        log.release(log.lease(name, cleanup=file(name)).id)
    log.advance(2)
    for name in names:
        log.one(replace(log.postponing(name, again_in_ms=1_000), is_locked=True))
    assert [log.resource(each).due_ms - log.at_ms for each in ("r0", "r299")] == pytest.approx([1_000, 1_200], abs=2)


def test_i18_brief_use_does_not_end_the_wait_for_a_writer():
    log = released()
    log.one(log.postponing(DRAWN, "still written"))
    log.release(log.lease(DRAWN, "reader").id)
    assert asked(log) == 10_000
