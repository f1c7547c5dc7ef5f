"""Each resource goes at its announced end, and a hold for a time puts that end off."""

import random

import pytest
from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.cleaning.obstacles import Obstacle
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import TICKET_HOLDER, BrakeSettings, EventType, ReportResult, Resource
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.machine_driver import AT_ONCE, MachineDriver, file, refused
from tests.support.sizes import long_except

DAY_MS = 86_400_000


def end(log, name="r", of_node=None):
    found = log.machine.expected_end(log.resource(name), of_node)
    return found.kind, found.until_ms and found.until_ms - log.at_ms


def hold(log, duration_ms, name="r", hold_id="hold"):
    return log.one(replace(log.holding(name, hold_id), duration_ms=duration_ms))


def orphan(log, grace_ms=500):
    log.release(log.lease(cleanup=file("r"), grace_ms=grace_ms).id)


def is_ready(log):
    return bool(log.machine.ready(1))


def reload(log):
    log.machine = Machine(restoring.read(list(log.machine.capture(1))))


def touch(log, rng, name):
    """Do one of the things that people and programs do to a resource."""
    span_ms = rng.choice((100, 700, 2_500))
    asked = {"resource": name, "ttl_ms": span_ms, "cleanup": file(name), "grace_ms": rng.choice((0, 50, 900))}
    known = log.machine.resource(log.namespace, name)
    match rng.choice(("lease", "lease", "session", "ticket", "release", "revoke", "hold", "hold", "now", "fail")):
        case "session":
            log.one(log.acquiring(**asked, session=log.session(ttl_ms=span_ms).id))
        case "ticket":
            log.one(log.acquiring(**asked, holder=TICKET_HOLDER))
        case "release" if known and known.leases:
            log.release(known.leases[0])
        case "revoke" if known and known.leases:
            log.one(log.revoking(known.leases[-1]))
        case "hold":
            hold(log, span_ms, name, rng.choice("ab"))
        case "now":
            log.one(log.settling(OperatorVerdict.NOW, name))
        case "fail" if known in log.machine.ready(1_000) and not known.failures:
            log.one(log.reporting(log.claim(name).token, ReportResult.FAILED, name))
        case _:
            log.one(log.acquiring(**asked, renewed=rng.random() < 0.3))


@pytest.mark.parametrize("round_", long_except(range(6), 0, 1))
def test_i4_generated_mix_goes_at_its_announced_end(seed, round_):
    rng, log = random.Random(f"{seed}/{round_}"), MachineDriver().begin()
    for _ in range(250):
        touch(log, rng, f"r{rng.randrange(60)}")
        log.advance(rng.choice((0, 0, 20)))
        if rng.random() < 0.01:
            log.settings(cleanup=replace(AT_ONCE, grace_ms_min=rng.choice((0, 300))))
    log.settle()
    if round_ % 2:
        reload(log)
    names = (log.machine.resource(log.namespace, f"r{number}") for number in range(60))
    ends = {each.name: log.machine.expected_end(each) for each in names if isinstance(each, Resource)}
    assert {"timer", "hold", "lease"} <= {each.kind for each in ends.values()}
    announced, went = {name: max(each.until_ms, log.at_ms) for name, each in ends.items()}, {}
    while len(went) < len(announced) and log.at_ms <= max(announced.values()):
        for each in log.machine.ready(1_000):
            went[each.name] = log.at_ms
            log.one(log.reporting(log.claim(each.name).token, name=each.name))
        log.advance(1)
    assert went == announced


def test_kind_is_that_of_the_lease_that_ends_last():
    log = MachineDriver().begin()
    log.lease(cleanup=file("r"), session=log.session(ttl_ms=1_000).id, grace_ms=500)
    assert end(log) == ("lease", 1_502)
    timer = log.lease(ttl_ms=2_000)
    assert end(log) == ("timer", 2_502)  # although its holder renews something else
    log.advance(1)
    log.renew(timer.id)
    assert end(log) == ("lease", 2_502)
    log.lease(ttl_ms=3_000, renewed=True)
    assert end(log) == ("lease", 3_502)
    log.lease(holder=TICKET_HOLDER, ttl_ms=4_000)
    assert end(log) == ("ticket", 4_502)
    log.renew(timer.id, ttl_ms=DAY_MS)
    assert end(log) == ("timer", DAY_MS + 502)


def test_lasting_obstacle_has_no_time():
    log = MachineDriver().begin()
    log.lease("bare")
    assert end(log, "bare") == ("no_cleanup", 0)
    log.lease(cleanup=file("r"))
    log.one(log.pausing())
    assert end(log) == ("paused", 0)
    log.one(log.resuming())
    hold(log, 0)
    assert end(log) == ("hold", 0)
    log.release(log.lease().id, keep=True)
    assert end(log) == ("kept", 0)


def test_missing_worker_counts_only_once_it_is_due():
    log, missing = MachineDriver().begin(), Obstacle(Wait.NO_WORKER, "none is there")
    orphan(log)
    assert end(log, of_node=missing) == ("grace", 501)
    log.outlast(500)
    assert end(log, of_node=missing) == ("no_worker", 0)
    log.one(log.postponing(again_in_ms=2_000))
    assert end(log) == ("not_yet", 0)


def test_engaged_brake_puts_off_what_will_expire():
    log = MachineDriver().begin(brake=BrakeSettings())
    log.lease(cleanup=file("r"), ttl_ms=5_000)
    log.release(log.lease().id)
    for holder in "abc":
        log.lease(holder, holder, 100, renewed=True)
    log.outlast(100)
    assert end(log) == ("brake", DAY_MS)


@pytest.mark.parametrize("waited_ms", [0, 600])
def test_i1_grace_follows_the_hold(waited_ms):
    log = MachineDriver().begin()
    orphan(log)
    log.advance(waited_ms)
    hold(log, 60 * DAY_MS)
    assert end(log) == ("hold", 60 * DAY_MS + 502)
    log.advance(60 * DAY_MS)
    assert log.resource().holds
    log.advance(1)
    assert log.machine.build_story("default", "r", log.at_ms).events[-1].type is EventType.HOLD_REMOVED
    log.settings(cleanup=replace(AT_ONCE, grace_ms_min=100))  # the grace is counted again
    log.advance(500)
    assert (end(log), is_ready(log)) == (("grace", 1), False)
    log.advance(1)
    assert is_ready(log)


def test_i1_same_hold_again_only_lasts_longer():
    log = MachineDriver().begin()
    orphan(log, 0)
    for duration_ms, expected_ms in (2_000, 2_001), (1_000, 2_001), (3_000, 3_001), (0, 0), (1_000, 0):
        hold(log, duration_ms)
        assert end(log) == ("hold", expected_ms)
    log.advance(DAY_MS)
    assert not is_ready(log)


def test_i1_removed_hold_does_not_end_its_successor():
    log = MachineDriver().begin()
    orphan(log, 0)
    hold(log, 1_000)
    log.one(log.unholding())
    hold(log, 0)
    log.advance(DAY_MS)
    assert not is_ready(log)


def test_kept_resource_is_forgotten_with_its_hold():
    log = MachineDriver().begin()
    lease = log.lease(cleanup=file("r"))
    hold(log, 1_000)
    log.release(lease.id, keep=True)
    log.outlast(1_000)
    assert log.machine.resource("default", "r") is None
    assert log.machine.is_kept(file("r").target)


def test_hold_for_a_time_needs_level_9_and_a_bound():
    log = MachineDriver().begin(level=8)
    orphan(log)
    refused(hold(log, 1_000), Reason.FEATURE_NOT_ENABLED)
    log.upgrade()
    for duration_ms in -1, 4_000 * DAY_MS:
        assert refused(hold(log, duration_ms), Reason.INVALID_ARGUMENT).field == "duration_ms"
    assert not log.resource().holds
