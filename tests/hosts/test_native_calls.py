"""I15 with the default TTL and grace, while a native call holds the GIL. The cases run side by side."""

import signal

import pytest

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings
from tests.hosts.holders import DELETED, GRACE_S, TTL_S, Holder, finish, haproxy
from tests.hosts.side_by_side import side_by_side
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(400)

CALL_S = 120
ROUTES = ("direct", "tcp", "http")
PING_S = 30
CONTROL_TTL_S = {"SIGKILL": TTL_S + PING_S / 2, "SIGSTOP": TTL_S + 1.5 * PING_S}
"""The folder goes before a file with this TTL. Only a frozen program is waited for until a ping has timed out."""


def in_native_call(site, route, how):
    holder = Holder(site, site.cluster.endpoints if route == "direct" else haproxy(site, route), how)
    holder.until_waiting()
    return holder


def outlast_call(site, route, how):
    holder = in_native_call(site, route, how)
    site.outlast(CALL_S - GRACE_S)
    finish(holder)
    site.until_nothing_is_left()


def end_during_call(site, route, signal_name):
    holder = in_native_call(site, route, "at_once")
    site.outlast(TTL_S + 5)
    assert holder.folder.exists(), DELETED
    until(lambda: site.is_waited_at("gate"))
    holder.process.send_signal(signal.Signals[signal_name])
    site.outlast(CONTROL_TTL_S[signal_name])
    assert not holder.folder.exists()


@pytest.fixture(scope="module")
def outcome(request, unbraked, new_site):
    with garbagetruck.connect_sync(unbraked.endpoints, timeout=30) as operator:  # so only the stream protects
        operator.namespaces.set("hasty", cleanup=CleanupSettings(silence_wait_ms=0), brake=Brake(enabled=False))

    def run(**case):
        with new_site() as site:
            site.variables["GARBAGETRUCK_NAMESPACE"] = "hasty"
            return (outlast_call if "how" in case else end_during_call)(site, **case)

    with side_by_side(request, run) as outcome_of:
        yield outcome_of


@pytest.mark.parametrize("how", ["at_once", "idle_within_block", "idle_before_block"])
@pytest.mark.parametrize("route", ROUTES)
def test_i15_folder_outlasts_call_of_two_minutes(request, outcome, route, how):
    outcome(request)


# An HTTP/2 proxy answers the node's pings itself, and so keeps the stream of a frozen program for up to an hour.
@pytest.mark.parametrize(
    ("route", "signal_name"), [*((each, "SIGKILL") for each in ROUTES), ("direct", "SIGSTOP"), ("tcp", "SIGSTOP")]
)
def test_folder_goes_after_signal_during_call(request, outcome, route, signal_name):
    outcome(request)
