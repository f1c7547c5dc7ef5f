"""One of two proxies stops. That looks like a scale-in, but nobody behind the proxy loses a file (I1)."""

from contextlib import ExitStack, suppress

import pytest

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings, GarbageTruckError
from tests.cluster_fixtures.local import STEADY, LocalCluster
from tests.hosts.relay import Relay
from tests.support.waiting import until

pytestmark = pytest.mark.long

SHORT_TTL_S = 3
LONG_TTL_S = 15
WINDOW_MS = 4_000
"""The short lease's expiry is forgotten before the long ones expire."""
GRACE_S = 25
"""The short lease's grace ends only after the brake has engaged."""


def lease_a_file(stack, cluster, endpoints, name, ttl_s):
    truck = stack.enter_context(garbagetruck.connect_sync(endpoints, timeout=10))
    stack.enter_context(suppress(GarbageTruckError))  # the session may have ended by then
    session = stack.enter_context(truck.session(holder=name, ttl=ttl_s, resume=True))
    session.acquire(name, cleanup=f"file:path={name}", grace=GRACE_S)
    (cluster.files / name).touch()


def test_i1_holder_with_the_shortest_ttl_keeps_its_file(tmp_path):
    ttls_s = {"short": SHORT_TTL_S, "long-1": LONG_TTL_S, "long-2": LONG_TTL_S, "long-3": LONG_TTL_S}
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(tmp_path / "cluster", nodes=1, environ=STEADY))
        proxy = stack.enter_context(Relay(cluster.endpoints))
        operator = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=30))
        operator.namespaces.set(brake=Brake(window_ms=WINDOW_MS), cleanup=CleanupSettings(grace_ms_min=0))
        lease_a_file(stack, cluster, cluster.endpoints, "elsewhere", LONG_TTL_S)
        for name, ttl_s in ttls_s.items():
            lease_a_file(stack, cluster, proxy.address, name, ttl_s)
        until(lambda: all(has_renewed(operator, name) for name in ttls_s))

        proxy.state = "reset"
        stack.callback(setattr, proxy, "state", "open")
        until(lambda: "scale-in" in str(operator.status().cleanup.held_back), 60, period_s=0.5)
        timer = cluster.files / "timer"
        timer.touch()
        operator.acquire("timer", holder="planner", ttl=GRACE_S + 1, cleanup="file:path=timer")
        until(lambda: not timer.exists(), 90, period_s=0.5)

        assert [name for name in ttls_s if not (cluster.files / name).exists()] == []
        assert {operator.cleanups.get(name).blocked_by for name in ttls_s} == {"brake"}


def has_renewed(operator, name):
    """A session opens its stream with its first heartbeat."""
    [lease] = operator.resources.get(name).leases
    return lease.renewed_ms > lease.created_ms
