"""I18 with the default settings, in both clients: silence deletes nothing, and a kill is still an exit.

The cases mostly wait, and run side by side.
"""

import os
import signal
import sys
from contextlib import ExitStack

import pytest

import garbagetruck
from garbagetruck.client import Brake
from tests.cluster_fixtures.local import LocalCluster
from tests.hosts.holders import GRACE_S, haproxy
from tests.hosts.relay import Relay
from tests.hosts.side_by_side import side_by_side
from tests.hosts.site import PATIENCE_S, Site
from tests.programs import program
from tests.support.sizes import pairwise
from tests.support.waiting import until

pytestmark = pytest.mark.long

SILENT_S = 50
"""By then a node has given up on its ping, and the TTL has passed once more."""
LANGUAGES, ROUTES = ["python", "node"], ["direct", "tcp", "http"]
PYTHON = """
import garbagetruck, os, pathlib, sys, time
named, ttl = pathlib.Path(os.environ["GARBAGETRUCK_DIR"], "named"), int(sys.argv[1])
name = f"{named.parent.name}/named"
with garbagetruck.temp_dir(ttl=ttl), garbagetruck.connect_sync() as truck:
    with truck.session(ttl=ttl, resume=True) as session, session.lease(name, cleanup=f"file:path={name}"):
        named.touch()
        while not os.path.exists("enough"):
            time.sleep(0.2)
"""
NODE = """
const fs = require("fs"), { connect, tempDir } = require(process.argv[1]), ttlMs = 1000 * process.argv[2];
const named = `${process.env.GARBAGETRUCK_DIR}/named`, name = named.split("/").slice(-2).join("/");
tempDir({ ttlMs }, async () => {
  const truck = await connect();
  const session = await truck.session({ ttlMs, resume: true });
  await session.withLease(name, { cleanup: { handler: "file", path: name } }, async () => {
    fs.writeFileSync(named, "");
    while (!fs.existsSync("enough")) await new Promise((wake) => setTimeout(wake, 200));
  });
  await truck.close();
});
"""


def holding(site, command, endpoints):
    site.variables["GARBAGETRUCK_ENDPOINTS"] = endpoints
    process = site.start(*command)
    until(lambda: "named" in site.left(), 3 * PATIENCE_S)
    return process


def leases_at(site):
    with garbagetruck.connect_sync(site.cluster.endpoints, timeout=30) as truck:
        return {(each.id, each.fencing_token) for each in truck.list_leases() if site.things.name in each.resource}


def stay_silent(site, command, endpoints, fault):
    with Relay(endpoints) as network:
        process = holding(site, command, network.address if fault == "dropped" else endpoints)
        things, leases = site.left(), leases_at(site)
        network.state = "dropped"
        if fault == "stopped":
            process.send_signal(signal.SIGSTOP)
        site.outlast(SILENT_S)
        assert (site.left(), leases_at(site), len(leases)) == (things, leases, 2)
        network.state = "open"
        process.send_signal(signal.SIGCONT)
        site.outlast(12)
        assert leases_at(site) == leases
        (site.folder / "enough").touch()
        assert process.wait(PATIENCE_S) == 0
        site.until_nothing_is_left()


def be_killed(site, command, endpoints, ttl_s):
    process = holding(site, command, endpoints)
    site.outlast(min(ttl_s / 3, 12))  # so the last heartbeat is not fresh
    os.killpg(process.pid, signal.SIGKILL)
    site.outlast(ttl_s + GRACE_S)
    assert not site.left()


@pytest.fixture(scope="module")
def outcome(request, tmp_path_factory, node_project):
    folder = tmp_path_factory.mktemp("silent")
    commands = {
        "python": [sys.executable, "-c", PYTHON],
        "node": [program("node"), "-e", NODE, str(node_project / "node_modules/garbagetruck-cluster")],
    }
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(folder / "cluster", nodes=1))
        with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as operator:  # a brake would hide an expiry
            operator.namespaces.set(brake=Brake(enabled=False))
            operator.cleanups.set_fleet_brake(enabled=False)
        routes = {mode: haproxy(stack.enter_context(Site(cluster, folder / mode)), mode) for mode in ("tcp", "http")}
        routes["direct"] = cluster.nodes["n1"].api

        def run(language, route, fault="", ttl_s=10):
            with Site(cluster, folder / f"{language}-{route}-{fault}{ttl_s}") as site:
                play = stay_silent if fault else be_killed
                play(site, [*commands[language], str(ttl_s)], routes[route], fault or ttl_s)

        yield stack.enter_context(side_by_side(request, run))


@pytest.mark.parametrize(("language", "route", "fault"), pairwise(LANGUAGES, ROUTES, ["stopped", "dropped"]))
def test_i18_silence_loses_nothing(request, outcome, language, route, fault):
    outcome(request)


@pytest.mark.parametrize(("language", "route", "ttl_s"), pairwise(LANGUAGES, ROUTES, [30, 10]))
def test_i4_things_of_a_killed_program_go_after_their_ttl(request, outcome, language, route, ttl_s):
    outcome(request)
