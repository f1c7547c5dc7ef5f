"""An ordinary day needs no operator, and a bad day still calls one. Time is skipped; promtool runs the alerts."""

import pytest

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.cluster.machine.records import ReportResult
from tests.support import integrity
from tests.support.machine_driver import file
from tests.unit.observe.week import Site

pytestmark = pytest.mark.long


def deploy(site):
    """Kill the pods and start new ones: one by one, in thirds, or all at once."""
    old = list(site.pods)
    step = site.random.choice([1, 3, len(old)])
    for first in range(0, len(old), step):
        site.kill(old[first : first + step])
        site.scale_out(len(old))
        site.run(1)


def lose_a_pod(site, how):
    size = len(site.pods)
    how([site.random.choice(site.pods)])
    site.run(1)
    site.scale_out(size)


def ordinary_day(site):
    site.run_until(1)
    site.scale_out(10)
    site.run_until(3)
    deploy(site)
    events = [
        lambda: deploy(site),
        lambda: lose_a_pod(site, site.kill),
        lambda: lose_a_pod(site, site.cut),
        lambda: site.kill(site.random.sample(site.pods, 8)),
    ]
    site.random.shuffle(events)
    for hour, event in zip((5, 7, 9, 11), events, strict=True):
        site.run_until(hour)
        event()
    site.run_until(13)


def test_i1_i4_ordinary_day_needs_no_operator(tmp_path):
    site = Site(seed=1)
    site.scale_out(2)
    ordinary_day(site)
    site.restart_nodes()
    assert not site.complaints
    assert site.information >= {"silent", "brake", "no_worker", "not_yet", "overdue"}, "the day was too easy"

    site.has_work = False
    site.run(26 * 60, is_eventful=False)
    in_use = {each.job.resource for each in site.pods if each.job}
    assert {name for _, name in integrity.state_of(site.machine).resources} == in_use
    assert site.discarded > 0
    assert not site.complaints
    integrity.check(site.machine)
    site.scrapes.assert_raised(tmp_path)


def outage(how, busy):
    """Eight of ten pods are cut off, or the only proxy stops. They have blocks, tickets and timers."""
    site = Site(seed=1)
    site.has_work = False
    site.scale_out(10)
    site.run(15)
    for ttl_ms in 5 * MINUTE_MS, 2 * HOUR_MS:
        site.begin_job(site.pods[0])
        site.hand_over(site.pods[0].job.resource, ttl_ms)
        site.end_job(site.pods[0])
        site.log.lease(f"timer-{ttl_ms}", "uploader", ttl_ms, cleanup=file(f"timer-{ttl_ms}"))
    for pod in site.pods[:busy]:
        site.begin_job(pod)
    if how == "cut":
        site.cut(site.pods[:8])
    else:
        site.kill(site.pods)  # the nodes see every stream close
    site.run(1)
    return site


@pytest.mark.parametrize(("how", "busy"), [("cut", 3), ("cut", 0), ("proxy", 3)])
def test_i18_outage_raises_the_alarm_and_things_stay_for_a_day(tmp_path, how, busy):
    site = outage(how, busy)
    assert site.complaints
    site.run(7)
    alerts = {"critical": ["FleetNotHeard"]} if how == "cut" else {"warning": ["BrakeEngaged"]}
    site.scrapes.assert_raised(tmp_path, **alerts)

    site.nodes.clear()  # nothing more is scraped
    site.run(27 * 60, is_eventful=False)
    assert len(site.deleted_ms) == busy + 4
    assert sum(each > DAY_MS for each in site.deleted_ms.values()) >= busy


def test_i4_root_that_cannot_be_cleaned_raises_the_alarm_after_a_scale_in(tmp_path):
    site = Site(seed=1)
    site.scale_out(10)
    site.run(30)
    site.kill(site.pods[2:])
    site.result = ReportResult.FAILED
    site.run(90, is_eventful=False)
    assert "brake" in site.information
    assert "overdue" in site.complaints
    site.scrapes.assert_raised(tmp_path, warning=["OrphansNotReclaimed"])
