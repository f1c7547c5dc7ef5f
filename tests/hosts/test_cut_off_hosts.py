"""Ten hosts that are cut off together lose nothing, however their streams end.

Each case has a cluster with the default brakes, TTL and grace, and without a silence wait. The cases run side by side.
"""

from contextlib import ExitStack

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import STEADY, LocalCluster
from tests.hosts.holders import GRACE_S, TTL_S, Holder, finish, haproxy
from tests.hosts.relay import Relay
from tests.hosts.side_by_side import side_by_side
from tests.hosts.site import Site
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(400)

BRAKE_WINDOW_S = 60
CUT_S = TTL_S + BRAKE_WINDOW_S + 5 * GRACE_S
"""A brake that took the streams for returning holders would have let go by then."""
CUTS = {
    "all_reset": 10 * ["reset"],
    "all_dropped": 10 * ["dropped"],
    "four_reset_six_dropped": 4 * ["reset"] + 6 * ["dropped"],
    "six_behind_proxy": 2 * ["reset"] + 2 * ["dropped"] + 6 * ["behind_proxy"],
}
"""What happens to each host's connection. Behind an HTTP/2 proxy it is dropped, and the proxy keeps the stream."""


def outlast_cut(cluster, operator):
    """Wait for the cleanup of a released file, which no brake holds. It shows that the cluster could have deleted."""
    path = cluster.files / "released"
    lease = operator.acquire("released", ttl="1m", cleanup="file:path=released", grace=CUT_S)  # no brake counts a timer
    path.touch()
    operator.release(lease)
    until(lambda: not path.exists(), 2 * CUT_S, period_s=0.5)


def hosts_with_sessions(operator):
    return {each.holder.rpartition("@")[2] for each in operator.sessions.list() if each.state == "active"}


def cut_off(cluster, folder, fates):
    with ExitStack() as stack:
        operator = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=30))
        operator.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=0))
        proxy = haproxy(stack.enter_context(Site(cluster, folder / "proxy")), "http")
        relays, holders = {}, []
        for name, fate in fates.items():
            relays[name] = stack.enter_context(Relay(proxy if fate == "behind_proxy" else cluster.endpoints))
            site = stack.enter_context(Site(cluster, folder / name))
            holders.append(Holder(site, relays[name].address, "with_heartbeats", name))
            holders[-1].until_waiting()
        assert hosts_with_sessions(operator) == set(fates)
        for name, fate in fates.items():
            relays[name].state = "reset" if fate == "reset" else "dropped"
        outlast_cut(cluster, operator)
        assert [each.site.folder.name for each in holders if not each.folder.exists()] == []
        assert hosts_with_sessions(operator) == {name for name, fate in fates.items() if fate == "behind_proxy"}
        for relay in relays.values():
            relay.state = "open"
        until(lambda: hosts_with_sessions(operator) == set(fates), period_s=0.5)
        finish(*holders)


@pytest.fixture(scope="module")
def outcome(request, tmp_path_factory):
    folders = {cut: tmp_path_factory.mktemp(cut) for cut in CUTS}

    def run(cut):
        with LocalCluster(folders[cut] / "cluster", nodes=1, environ=STEADY) as cluster:
            cut_off(cluster, folders[cut], {f"host{number}": fate for number, fate in enumerate(CUTS[cut])})

    with side_by_side(request, run) as outcome_of:
        yield outcome_of


@pytest.mark.parametrize("cut", CUTS)
def test_hosts_cut_off_together_lose_nothing(request, outcome, cut):
    outcome(request)
