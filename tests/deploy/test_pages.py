"""The deployment pages work as written, and no holder notices a restart, a new node or a replacement."""

import itertools
import json
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
import yaml

import garbagetruck
from tests.deploy.files import DEPLOY, unit
from tests.deploy.stand_ins import IMAGE, Compose, Kubernetes, Systemd
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SESSIONS = 10
SESSION_TTL_S = 10
TIMER_TTL_S = 3


def grace_ms(site, namespace="default"):
    return json.loads(site.type(f"garbagetruck namespace get {namespace} -o json"))["cleanup"]["grace_ms_min"]


@contextmanager
def changed_grace(site):
    """The founding has set the grace, and nothing sets it again after an operator has changed it."""
    assert grace_ms(site) == 900_000
    site.type("garbagetruck namespace set default --grace-min 1s")
    yield
    assert grace_ms(site) == 1_000


@contextmanager
def load(site):
    """Sessions gather leases, and other leases run out. No call may fail, and no file may go before its lease."""
    held, timers, done = [], {}, threading.Event()

    def work():
        for number in itertools.count():
            kept, timed = site.uploads / f"held-{number}", site.uploads / f"timer-{number}"
            kept.touch()
            timed.touch()
            held.append((kept, sessions[number % SESSIONS].acquire(kept.name, cleanup=f"file:path={kept.name}")))
            timers[timed] = time.monotonic() + TIMER_TTL_S
            truck.acquire(timed.name, holder="app", ttl=TIMER_TTL_S, grace=0, cleanup=f"file:path={timed.name}")
            assert [path for path, end_s in timers.items() if not path.exists() and time.monotonic() < end_s] == []
            if done.wait(0.1):
                return

    tls = garbagetruck.Tls(authority=site.desk / "tls/api-ca.pem")
    with ExitStack() as stack:
        enter = stack.enter_context
        truck = enter(garbagetruck.connect_sync(site.endpoints, token=site.desk / "app.token", tls=tls, timeout=30))
        sessions = [enter(truck.session(holder=f"app-{each}", ttl=SESSION_TTL_S)) for each in range(SESSIONS)]
        working = enter(ThreadPoolExecutor(1)).submit(work)
        try:
            until(lambda: len(held) >= SESSIONS or working.done())
            yield
        finally:
            done.set()
        working.result()
        until(lambda: not any(path.exists() for path in timers))
        assert all(path.exists() and not lease.lost.is_set() for path, lease in held)
        assert {lease.id for _, lease in held} <= {lease.id for lease in truck.list_leases()}
        print(f"{len(held)} leases were kept, and {len(timers)} ran out on time")


def voters(site):
    """The disk id of each voter."""
    members = json.loads(site.type("garbagetruck member list -o json"))["members"]
    return {each["id"]: each["disk_id"] for each in members if each["role"] == "voter"}


@contextmanager
def replacing(site, node, among):
    before = voters(site)
    yield
    after = voters(site)
    assert len(before) == len(after) == among
    assert [each for each in before if before[each] != after[each]] == [node]


def test_machines_are_founded_restarted_grown_and_replaced(tmp_path):
    with closing(Systemd(tmp_path)) as site:
        site.prepare(*site.founders)
        site.follow("Make certificates, tokens and the configuration")
        site.follow("Found the cluster, once")
        site.follow("The grace")
        assert grace_ms(site, "billing") == 900_000
        with changed_grace(site), load(site):
            for node in site.founders:
                site.follow("Restart", on=node)
            site.follow("Back up")
            site.prepare("n4", "n5")
            site.follow("Grow from three to five")
            with replacing(site, "n3", among=5):
                site.kill("n3")
                site.prepare("n3")
                site.follow("Replace a machine")
        assert (site.stopped, site.unread) == (["n1", "n2", "n3"], set())
        site.type("garbagetruck member remove n5")
        assert str(site.processes["n5"].wait(60)) in unit()["RestartPreventExitStatus"].split()


def test_compose_is_founded_restarted_and_replaced(tmp_path):
    with closing(Compose(tmp_path)) as site:
        site.follow("Found the cluster, once")
        with changed_grace(site), load(site):
            site.follow("Restart or upgrade")
            with replacing(site, "n3", among=3):
                site.follow("Replace a node")
        assert (site.stopped, site.unread) == (["n1", "n2", "n3", "n3"], set())


@contextmanager
def side_container(site):
    """The example's side container holds one lease throughout, and releases it when its pod stops."""

    def leases():
        return site.type("garbagetruck lease list --holder app-render -o name 2>/dev/null").split()

    pod = yaml.safe_load((DEPLOY / "sidecar/pod.yaml").read_text())["spec"]
    (container,) = pod["initContainers"]
    files = (site.desk / "app.token", site.desk / "tls/api-ca.pem")
    site.volumes["secret", "app"] = {path.name: path.read_text() for path in files}
    site.processes["render"] = site.container("render", pod, container)
    probe = [site.local(word, "render") for word in container["startupProbe"]["exec"]["command"]]
    until(lambda: subprocess.call(probe) == 0)
    (lease,) = leases()
    yield
    assert leases() == [lease]
    site.stop("render", IMAGE["STOPSIGNAL"], pod["terminationGracePeriodSeconds"], code=128 + signal.SIGTERM)
    assert leases() == []


@pytest.mark.deploy
def test_the_chart_is_founded_restarted_grown_and_replaced(tmp_path):
    with closing(Kubernetes(tmp_path)) as site:
        site.follow("Found the cluster, once")
        site.stopped.clear()
        with changed_grace(site), load(site), side_container(site):
            site.follow("Restart or upgrade")
            site.follow("Grow from three to five")
            with replacing(site, "truck-2", among=5):
                site.kill("truck-2")
                site.follow("Replace a node")
        assert (site.stopped, site.unread) == (["truck-2", "truck-1", "truck-0", "render"], set())
