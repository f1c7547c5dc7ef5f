"""An ordinary week needs no operator, and a bad day still calls one: on real processes, with a real Prometheus.

`week/scale.py` says how the waits are shortened. The week takes about eight minutes, and each bad day two or three.
"""

from contextlib import contextmanager
from pathlib import Path
from signal import SIGKILL, SIGTERM

import pytest

from tests.deploy.files import run
from tests.end_to_end.drill.services import repeating
from tests.end_to_end.week.scale import shortened, shortened_s
from tests.end_to_end.week.site import running_site
from tests.support.waiting import until

pytestmark = pytest.mark.long

DAY_S = shortened_s("1d")
NATIVE_CALL_S = 18
"""Longer than the TTL of 10 s."""
STATUS_EVERY_S = 2


@pytest.fixture
def site(tmp_path):
    with running_site(tmp_path) as site:
        yield site


def within_a_day(condition):
    until(condition, DAY_S, period_s=1)


def in_use(pods):
    return [folder for pod in pods for folder in pod.in_use]


def things_in(root):
    return {each for each in root.iterdir() if not each.name.startswith(".garbagetruck")}


def set_state(network, state):
    for relay in network:
        relay.state = state


# -- The week ----------------------------------------------------------------------------------------------------------


def deploy(site, old, stop_signal):
    """Start new pods, and then stop all the old ones at once."""
    new = site.start_pods(len(old))
    for pod in old:
        pod.stop(stop_signal)
    for pod in old:
        pod.wait()
    return new


def kill(site, pods):
    """Return when their leases have expired."""
    folders = in_use(pods)
    for pod in pods:
        pod.stop(SIGKILL)
    within_a_day(lambda: "live" not in site.states(folders))


def lose_spot_host(site):
    """A host vanishes with a finished job and a running one on its disk. No connection is closed."""
    network = site.network()
    (pod,) = site.start_pods(1, network)
    disk, worker = site.start_worker(pod.host, network)
    pod.do("run", disk)
    pod.begin(disk)
    set_state(network, "dropped")
    pod.stop(SIGKILL)
    worker.kill()
    return disk


@contextmanager
def native_calls(site, pods):
    for pod in pods:
        pod.order("hold_gil", NATIVE_CALL_S)
    yield
    assert {pod.answer() for pod in pods} == {"0"}
    assert site.states(in_use(pods)) == {"live"}


def test_i1_i4_ordinary_week_needs_no_operator(site):
    with repeating(STATUS_EVERY_S, site.check_status):
        pods = deploy(site, site.start_pods(10), SIGTERM)
        lost_disk = lose_spot_host(site)
        with native_calls(site, pods[:6]):
            kill(site, [pods.pop()])  # as the OOM killer does
        assert "live" in site.states(things_in(lost_disk)), "the spot host has shown an exit"
        pods += site.start_pods(1)
        within_a_day(lambda: site.states(things_in(lost_disk)) == {"due"})

        killed_folders = in_use(pods)
        pods = deploy(site, pods, SIGKILL)
        survivor = pods[0]
        disk, _ = site.start_worker(survivor.host)
        survivor.begin(disk)
        survivor.do("time_out", shortened_s("45m"))
        within_a_day(lambda: site.states(killed_folders) == {None})

        site.restart_nodes(meanwhile=lambda: survivor.do("run", disk))
        with native_calls(site, pods[:2]):
            pods[-1].do("run", site.root)

        scaled_in = in_use(pods[2:])
        kill(site, pods[2:])
        pods = pods[:2]
        unclaimed = [Path(survivor.do(job, shortened("1m"))) for job in ("upload", "set_timer")]
        until(lambda: site.states(unclaimed) == {None}, 2 * DAY_S, period_s=1)
        is_brake_narrow = site.states(scaled_in) == {"due"}
        pods += site.start_pods(2)
        until(lambda: site.resources().keys() == {each.name for each in in_use(pods)}, 2 * DAY_S, period_s=1)

    found = {
        "alerts": site.prometheus.fired(),
        "failures of status --strict": site.strict_failures,
        "the scale-in did not hold back exactly its own things": not is_brake_narrow,
        "writer lost its folder": survivor.do("join_writer") != "0",
        "garbage": (things_in(site.root) | things_in(disk)) - set(in_use(pods)),
    }
    assert {name: each for name, each in found.items() if each} == {}
    for pod in pods:
        pod.assert_nothing_lost()
    assert site.prometheus.is_watching()
    assert site.prometheus.query("max_over_time(garbagetruck_handler_absent_hosts[1h]) == 1")
    assert len(things_in(lost_disk)) == 2


# -- The bad days ------------------------------------------------------------------------------------------------------


def assert_alarm(site, *alerts):
    """One of these alerts fires, and `status --strict` fails."""
    within_a_day(lambda: site.prometheus.fired().keys() & alerts)
    status = site.strict_status()
    print(site.prometheus.fired(), status.stdout)
    assert status.returncode == 1


def assert_braked(site, things):
    """A block's lock alone would keep its folder here, so the cluster has to give the brake as its reason."""
    within_a_day(lambda: site.states(things) <= {None, "due"})
    assert [each for each in things if not each.exists()] == []
    resources = site.resources()
    reasons = {site.truck.cleanups.get(resources[each.name].name).blocked_by for each in things}
    assert reasons <= {"brake", "fleet_brake"}


def ticket_and_timer(pod):
    return [Path(pod.do(job, shortened("2h"))) for job in ("upload", "set_timer")]


@pytest.mark.parametrize(("busy", "idle"), [(7, 0), (3, 4), (0, 7)])
def test_i18_cut_of_most_of_the_fleet_raises_the_alarm(site, busy, idle):
    network = site.network()
    site.start_pods(3, busy=not idle)
    pods = site.start_pods(busy, network) + site.start_pods(idle, network, busy=False)
    things = in_use(pods) + ticket_and_timer(pods[0])
    assert site.strict_status().returncode == 0
    set_state(network, "dropped")
    assert_alarm(site, "FleetNotHeard")
    if busy:  # only a lost lease engages a brake
        assert_braked(site, things)


def test_i18_stop_of_the_only_proxy_raises_the_alarm(site):
    proxy = site.network()
    pods = site.start_pods(10, proxy)
    things = in_use(pods) + ticket_and_timer(pods[0])
    assert site.strict_status().returncode == 0
    set_state(proxy, "reset")
    assert_alarm(site, "BrakeEngaged", "FleetNotHeard")
    assert_braked(site, things)


def test_i4_root_that_cannot_be_cleaned_raises_the_alarm(site):
    """The wait for a vanished host, which is only information, must not hide it."""
    lose_spot_host(site)
    site.start_pods(2, busy=False)
    assert site.strict_status().returncode == 0
    run("mount", "-o", "remount,bind,ro", site.root)
    assert_alarm(site, "OrphansNotReclaimed")
    assert things_in(site.root)
