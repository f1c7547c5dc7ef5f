"""The site of docs/manual/outages.md, on gunicorn and on Express, while its cluster fails for a minute.

This is also the benchmark of docs/reference/measurements.md. `--capture=no` shows its figures.
"""

import asyncio
import itertools
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest

import garbagetruck
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.ports import free_base_port
from tests.deploy.npm import EXPRESS, shell
from tests.hosts.relay import Relay
from tests.programs import program
from tests.support.waiting import eventually

PAGE = (ROOT / "docs/manual/outages.md").read_text()
WSGI = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from views import preview, upload

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [path("upload", upload), path("preview", preview), path("unrelated", lambda _: HttpResponse("fine"))]
application = get_wsgi_application()
"""
VIEWS = ("upload", "preview", "unrelated")
USUAL_S = 20
OUTAGE_S = 60
NOTICED_AFTER_S = 10
RECOVERY_S_MAX = 3
REQUEST_S_MAX = 10
SLOWER_MS_MAX = 50


class Request(NamedTuple):
    view: str
    sent_s: float
    ended_s: float
    status: int
    text: str


class Site:
    def __init__(self, name):
        self.name = name
        self.port = free_base_port(1) + 1
        self.requests = []

    async def ask(self, view):
        sent_s = time.monotonic()
        status = 0
        text = ""
        limit = aiohttp.ClientTimeout(total=REQUEST_S_MAX)
        with suppress(aiohttp.ClientError, TimeoutError):
            async with aiohttp.request("POST", f"http://127.0.0.1:{self.port}/{view}", data=b"a", timeout=limit) as got:
                status = got.status
                text = await got.text()
        self.requests.append(Request(view, sent_s, time.monotonic(), status, text))
        return status == 200

    def sent(self, view, from_s, until_s=math.inf):
        return [each for each in self.requests if each.view == view and from_s <= each.sent_s < until_s]


def p99_ms(requests):
    durations = sorted(each.ended_s - each.sent_s for each in requests)
    return round(1_000 * durations[math.ceil(0.99 * len(durations)) - 1])


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    shell("npm init --yes", f"npm pack '{ROOT}/client/node'", f"npm install ./*.tgz {EXPRESS}", cwd=folder)
    shutil.copy(Path(__file__).with_name("outage_server.js"), folder)
    (folder / "views.py").write_text(re.search(r"# views\.py\n(.*?)```", PAGE, re.DOTALL)[1])
    (folder / "wsgi.py").write_text(WSGI)
    return folder


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "tmp").mkdir()
    with LocalCluster(tmp_path / "cluster") as local:
        yield local


@contextmanager
def running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield
        finally:
            process.terminate()


@asynccontextmanager
async def serving(project, endpoints, system_folder):
    sites = django, express = Site("gunicorn"), Site("Express")
    variable, *gunicorn = re.search(r"\$ (.*gunicorn.*)", PAGE)[1].split()
    variables = os.environ | {
        "GARBAGETRUCK_ENDPOINTS": endpoints,
        "TMPDIR": str(system_folder),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    with ExitStack() as stack:
        for command in (
            [*gunicorn, f"--bind=127.0.0.1:{django.port}", "--no-control-socket"],
            [program("node"), "outage_server.js", str(express.port)],
        ):
            stack.enter_context(running(["env", variable, *command], cwd=project, env=variables))
        for site in sites:
            await eventually(lambda site=site: site.ask("unrelated"), period_s=0.2)
        for site in sites:  # each worker loads gRPC with its first block
            await asyncio.gather(*(site.ask("upload") for _ in range(20)))
        yield sites


@asynccontextmanager
async def traffic(sites, per_s=1):
    """Each view gets its requests at a steady rate, whether or not the earlier ones were answered."""

    async def send():
        began_s = time.monotonic()
        pause_s = 1 / (per_s * len(sites) * len(VIEWS))
        for number, (view, site) in enumerate(itertools.cycle(itertools.product(VIEWS, sites))):
            await asyncio.sleep(began_s + number * pause_s - time.monotonic())
            group.create_task(site.ask(view))

    async with asyncio.TaskGroup() as group:
        sending = group.create_task(send())
        yield
        sending.cancel()


async def first_answer_s(cluster):
    """When the cluster is back. Each try has new connections, so that none waits to reconnect."""
    while True:
        with suppress(garbagetruck.GarbageTruckError):
            async with garbagetruck.connect(cluster.endpoints) as truck:
                await truck.members(timeout=0.1)
                return time.monotonic()
        await asyncio.sleep(0.02)


async def fail(cluster, relays, fault):
    """Returns when the cluster is back."""
    killed = {"refused connections": ["n1", "n2", "n3"], "lost majority": ["n1", "n2"]}.get(fault, [])
    for node_id in killed:
        cluster.signal(node_id, signal.SIGKILL)
    for relay in relays:
        relay.state = "dropped"
    await asyncio.sleep(OUTAGE_S)
    for relay in relays:
        relay.state = "open"
    for node_id in killed:
        cluster.serve(node_id)


def left_over(sites, *folders):
    kept = {each.text for site in sites for each in site.sent("upload", 0) if each.status == 200}
    names = {name for folder in folders for _, *entries in os.walk(folder) for name in itertools.chain(*entries)}
    assert kept <= names
    return {name for name in names - kept if not name.startswith(".garbagetruck")}


@pytest.mark.parametrize("fault", ["refused connections", "dropped packets", "lost majority"])
async def test_site_outlasts(fault, project, cluster, tmp_path):
    with ExitStack() as stack:
        relays = [stack.enter_context(Relay(each.api)) for each in cluster.nodes.values() if fault == "dropped packets"]
        endpoints = ",".join(each.address for each in relays) or cluster.endpoints
        async with serving(project, endpoints, tmp_path / "tmp") as sites:
            began_s = time.monotonic()
            async with traffic(sites):
                await asyncio.sleep(USUAL_S + 0.7)  # no upload is under way then, whose keep might outlast its error
                down_s = time.monotonic()
                await fail(cluster, relays, fault)
                back_s = await first_answer_s(cluster)
                await asyncio.sleep(2 * RECOVERY_S_MAX)
            await eventually(lambda: len(left_over(sites, cluster.files, tmp_path / "tmp")) == 1)  # gunicorn's TMPDIR
        await eventually(lambda: not left_over(sites, cluster.files, tmp_path / "tmp"))

    for site in sites:
        during = {view: site.sent(view, down_s + NOTICED_AFTER_S, down_s + OUTAGE_S) for view in VIEWS}
        figures = {view: (p99_ms(site.sent(view, began_s, down_s)), p99_ms(during[view])) for view in VIEWS}
        recovery_s = min(each.ended_s for each in site.sent("upload", down_s) if each.status == 200) - back_s
        print(f"\n{site.name}, {fault}: p99 in ms before and during {figures}; uploads after {recovery_s:.1f} s")

        assert {each.status for each in during["upload"]} == {503}, "the fault did not bite"
        assert {each.text for each in site.sent("preview", began_s)} == {"A"}
        assert {each.text for each in site.sent("unrelated", began_s)} == {"fine"}
        assert all(during_ms <= usual_ms + SLOWER_MS_MAX for usual_ms, during_ms in figures.values())
        assert recovery_s <= RECOVERY_S_MAX
        assert {each.status for each in site.sent("upload", back_s + RECOVERY_S_MAX)} == {200}


async def test_killed_leader_and_rolling_restart_fail_no_request(project, cluster, tmp_path):
    async with serving(project, cluster.endpoints, tmp_path / "tmp") as sites:
        began_s = time.monotonic()
        async with traffic(sites, per_s=5):
            for _ in range(3):
                leader = await cluster.leader()
                cluster.signal(leader, signal.SIGKILL)
                await cluster.leader(not_=leader)
                cluster.serve(leader)
                await cluster.until_all_serve()
            for node_id in cluster.nodes:
                await cluster.drain(node_id)
                cluster.serve(node_id)
                await cluster.until_all_serve()
    for site in sites:
        requests = [each for view in VIEWS for each in site.sent(view, began_s)]
        print(f"\n{site.name}: {len(requests)} requests, p99 {p99_ms(requests)} ms")
        assert [each for each in requests if each.status != 200] == []
    await eventually(lambda: not left_over(sites, cluster.files, tmp_path / "tmp"))
