"""Days in the life of a cluster, scraped from its own metrics and replayed through the alert rules with promtool.

The machine and the metrics are real, and time is skipped. The test plays Raft, the executor and the disk.
"""

from itertools import count

import pytest
from msgspec.structs import replace

from garbagetruck.base.space import Space
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.cluster.machine.records import BrakeSettings, CleanupSettings, ReportResult
from garbagetruck.cluster.machine.records.operations import NoteStreamClosed
from garbagetruck.cluster.machine.snapshots import capturing, loading
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.cluster.status import NodeRole
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file, founder
from tests.unit.observe.node import a_node
from tests.unit.observe.scrapes import Scrapes

pytestmark = pytest.mark.long

TTL_MS, BEATS_A_MINUTE = 60_000, 3
HOUR, DAY = 60, 24 * 60
"""In minutes, of which each has one scrape."""
SIZES = {"web": 10, "jobs": 6, "legacy": 4}
"""The pods of each service, which has its own namespace. Those of `legacy` have no streams."""
ROOT_BYTES, ROOT_INODES = 1 << 40, 1_000


class Site:
    """Pods with one thing each, a root that holds those things, and the nodes that Prometheus scrapes."""

    def __init__(self, nodes=3):
        self.log = log = MachineDriver().begin(members=tuple(founder(each + 1) for each in range(nodes)))
        log.budget_keeps(64)
        self.pods = {name: [] for name in SIZES}
        self.names, self.thing_bytes = count(), 1 << 30
        self.scrapes = Scrapes()
        self.nodes = {f"n{each + 1}": None for each in range(nodes)}
        self.leader, self.cleans, self.result = "n1", True, ReportResult.DONE
        for node in self.nodes:
            self.start_node(node)
        for name, size in SIZES.items():
            log.settings(name, cleanup=CleanupSettings(attempts_max=1_000), brake=BrakeSettings())
            self.scale_out(name, size)
        self.run(15)

    # -- pods -----------------------------------------------------------------------------------------------------

    def scale_out(self, service, size):
        log = self.log
        log.namespace = service
        while len(self.pods[service]) < size:
            name = f"{service}-{next(self.names)}"
            session = log.session(name, TTL_MS).id
            log.lease(name, name, session=session, cleanup=file(name))
            if service != "legacy":
                log.one(replace(log.heartbeat(session), stream_id="stream"))
            self.pods[service].append(session)

    def scale_in(self, service, size, how):
        """The oldest pods get a "sigterm" or a "sigkill", or they are "cut" off and no close reaches a node."""
        log = self.log
        log.namespace = service
        while len(self.pods[service]) > size:
            session = self.pods[service].pop(0)
            if how == "sigterm":
                log.one(log.closing(session))
            elif how == "sigkill" and service != "legacy":
                log.one(
                    NoteStreamClosed(
                        log.at_ms, service, session, "stream", log.machine.last_session_renewal_ms(session)
                    )
                )

    def deploy(self, service, how, at_once):
        size = len(self.pods[service])
        for _ in range(0, size, at_once):
            self.scale_out(service, size + at_once)
            self.run(1)
            self.scale_in(service, size, how)

    # -- nodes ----------------------------------------------------------------------------------------------------

    def start_node(self, node):
        self.nodes[node] = NodeMetrics(lambda: self.status(node), self.log.machine)

    def restart_nodes(self):
        """Each is down for two scrapes, and starts from a snapshot."""
        for node in self.nodes:
            self.nodes[node] = None
            self.leader = next((each for each, metrics in self.nodes.items() if metrics), "")
            self.run(2)
            self.log.machine.restore(loading.read(list(capturing.write(state_of(self.log.machine), 1, 1)))[1])
            self.start_node(node)
            self.run(1)
            self.leader = self.leader or node
            self.log.enter_epoch(self.leader)
            self.run(1)

    def status(self, node):
        things = self.log.machine.count_totals().resources
        free = {"free_bytes": max(0, ROOT_BYTES - things * self.thing_bytes), "free_inodes": ROOT_INODES - things}
        return a_node(
            node_id=node,
            role=NodeRole.LEADER if node == self.leader else NodeRole.FOLLOWER,
            leader_id=self.leader,
            not_ready=() if self.leader else ("no leader is known",),
            clock_ms=self.log.at_ms,
            spaces=(Space("file", "uploads", total_bytes=ROOT_BYTES, total_inodes=ROOT_INODES, **free),),
        )

    # -- time -----------------------------------------------------------------------------------------------------

    def run(self, minutes):
        log = self.log
        for _ in range(minutes):
            for _ in range(BEATS_A_MINUTE if self.leader else 0):
                log.at_ms += MINUTE_MS // BEATS_A_MINUTE
                log.many(*(replace(log.heartbeat(*some), namespace=name) for name, some in self.pods.items() if some))
                for each in log.machine.ready(100) if self.cleans else ():
                    log.namespace = each.namespace
                    log.one(log.reporting(log.claim(each.name).token, self.result, each.name))
            log.payloads.clear()
            self.scrapes.add(self.nodes)

    def run_until(self, hour):
        self.run((hour * HOUR - self.scrapes.minute) % DAY)


def ordinary_day(site, how, size_at_night):
    for hour, (name, at_once) in enumerate([("web", 1), ("web", 5), ("jobs", 6), ("legacy", 1), ("legacy", 4)], 1):
        site.run_until(hour)
        site.deploy(name, how, at_once)
    site.run_until(6)
    site.scale_in("web", 0, "sigkill")
    site.run(8)  # an image is pulled
    site.scale_out("web", SIZES["web"])
    site.run_until(7)
    site.restart_nodes()
    site.run_until(8)
    site.scale_in("web", size_at_night, how)
    site.scale_in("legacy", 1, how)
    site.restart_nodes()
    site.run_until(11)
    site.scale_in("jobs", 0, how)
    site.run_until(13)


@pytest.mark.parametrize(
    ("nodes", "how", "size_at_night", "warnings"),
    [(3, "sigkill", 0, ["BrakeEngaged", "OrphansNotReclaimed"]), (1, "sigterm", 1, ["BrakeEngaged"])],
)
def test_deployments_and_scale_ins_raise_no_critical_alert(tmp_path, nodes, how, size_at_night, warnings):
    site = Site(nodes)
    ordinary_day(site, how, size_at_night)
    assert site.log.machine.summary().deleted > 40
    site.scrapes.assert_raised(tmp_path, warning=warnings)  # Killed pods had no replacement.


def test_graceful_changes_raise_no_alert_at_all(tmp_path):
    site = Site()
    for name in SIZES:
        site.deploy(name, "sigterm", 2)
        site.restart_nodes()
        site.scale_in(name, 0, "sigterm")
    site.run(2 * HOUR)
    site.scrapes.assert_raised(tmp_path)


def test_killing_every_pod_is_not_critical(tmp_path):
    site = Site()
    for name in SIZES:
        site.scale_in(name, 0, "sigterm" if name == "legacy" else "sigkill")
    site.run(30)
    site.scrapes.assert_raised(tmp_path, warning=["BrakeEngaged"])


@pytest.mark.parametrize(
    ("services", "is_replaced"), [(SIZES, False), (["jobs"], False), (["web"], True), (["legacy"], False)]
)
def test_a_network_cut_is_critical(tmp_path, services, is_replaced):
    site = Site()
    for name, size in SIZES.items():
        if name in services or "legacy" in services:  # without streams, it shows only if nobody else is left
            site.scale_in(name, 0, "cut" if name in services else "sigterm")
        if is_replaced:
            site.scale_out(name, size)
    site.run(10)
    if "legacy" not in services:  # the silence wait comes before the brake
        site.scrapes.assert_raised(tmp_path, critical=["FleetNotHeard"])
        site.run(HOUR)
    site.scrapes.assert_raised(tmp_path, critical=["FleetNotHeard"], warning=["BrakeEngaged"])


@pytest.mark.parametrize(("thing_bytes", "things"), [(2 << 30, 500), (0, 950)], ids=["blocks", "inodes"])
def test_a_filling_root_is_critical(tmp_path, thing_bytes, things):
    site = Site()
    site.thing_bytes = thing_bytes
    for number in range(things):
        site.log.lease(f"upload-{number}", ttl_ms=DAY * MINUTE_MS, cleanup=file(f"upload-{number}"))
        site.run(number % 50 == 0)
    site.run(6)
    site.scrapes.assert_raised(tmp_path, critical=["StoreAlmostFull"])


def pause(site):
    site.log.one(site.log.pausing())


def stall(site):
    site.cleans = False


def fail(site):
    site.result = ReportResult.FAILED


def accept(site):
    site.result = ReportResult.ACCEPTED


@pytest.mark.parametrize("cause", [stall, pause, fail, accept])
def test_an_hour_without_cleanups_raises_an_alert(tmp_path, cause):
    site = Site(nodes=1)
    cause(site)
    site.scale_in("web", 9, "sigterm")
    site.run(70)
    site.scrapes.assert_raised(tmp_path, warning=["OrphansNotReclaimed"])


def test_a_legal_hold_raises_no_alert(tmp_path):
    site = Site(nodes=1)
    site.log.namespace = "web"
    site.log.one(site.log.holding("web-0"))
    site.scale_in("web", 9, "sigterm")
    site.run(2 * HOUR)
    assert any(("reason", "hold") in labels for _, labels in site.scrapes.samples)
    site.scrapes.assert_raised(tmp_path)
