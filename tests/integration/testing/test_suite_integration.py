"""The cluster among what else a test suite does: other tests, other processes, and frozen clocks."""

import os
import subprocess
import sys

import freezegun
import psutil
import pytest

import garbagetruck
from garbagetruck.testing import Cluster, ClusterError
from garbagetruck.testing.fixtures import SHARED
from tests.support.waiting import until


def test_shared_cluster_resets_but_session_survives():
    with SHARED as cluster:
        truck = garbagetruck.connect_sync().open()
        session = truck.session().open()
        cluster.handle("blobs", lambda task: task.failed("no"))
        truck.namespaces.set("other")
        truck.release(truck.acquire("a", ttl=5, cleanup="blobs:path=a"), keep_resource=True)
    with SHARED as cluster:
        with session.lease("a", cleanup="blobs:path=a"):
            cluster.advance("1h")
        cluster.advance("2s")
        assert (cluster.cleaned, [each.name for each in truck.namespaces.list()]) == (["a"], ["default"])
        truck.close()
    with pytest.raises(ClusterError, match="is not running"):
        cluster.advance("1s")


def test_variables_of_another_cluster_are_set_aside(monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", "127.0.0.1:1")
    monkeypatch.setenv("GARBAGETRUCK_TLS_AUTHORITY", "/no/such/file")
    monkeypatch.setenv("GARBAGETRUCK_CLEANUP_SLOTS", "none")
    before = dict(os.environ)
    with SHARED as cluster, garbagetruck.connect_sync() as truck:
        cluster.handle("blobs", print)
        assert truck.acquire("a", ttl=5).resource == "a"
    assert dict(os.environ) == before


@pytest.mark.parametrize("moment", ["2012-01-14", "2099-01-01"])
def test_advance_works_under_freezegun(cluster, moment):
    with freezegun.freeze_time(moment) as frozen, garbagetruck.connect_sync() as truck, truck.session() as session:
        held = session.acquire("held", cleanup="blobs:path=held")
        truck.acquire("a", ttl="1h", cleanup="blobs:path=a")
        frozen.tick(86_400)
        assert cluster.cleaned == []
        cluster.advance("2h")
        assert (cluster.cleaned, held.lost.is_set()) == (["a"], False)


@pytest.mark.long
def test_heartbeats_continue_under_freezegun(cluster):
    with freezegun.freeze_time("2012-01-14"), garbagetruck.connect_sync() as truck, truck.session(ttl="3s") as session:
        deadline = session.wrapped._state.deadline
        first_ns = deadline.until_ns
        while deadline.until_ns == first_ns:
            truck.status()
            assert not session.lost.is_set()


@pytest.mark.long
def test_dead_node_is_reported_and_replaced():
    others = set(psutil.Process().children())
    cluster = Cluster(stays=True)
    with cluster:
        (node,) = set(psutil.Process().children()) - others
        node.terminate()
        with pytest.raises(ClusterError, match="has ended"):
            cluster.advance("1s")
    with cluster:
        cluster.advance("1s")
    cluster.close()
    assert set(psutil.Process().children()) == others


@pytest.mark.long
def test_node_ends_with_a_killed_test_run(tmp_path):
    program = "from garbagetruck.testing import Cluster; c = Cluster().__enter__(); print(flush=True); input()"
    environ = {**os.environ, "TMPDIR": str(tmp_path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], env=environ, **pipes) as run:
        assert run.stdout.readline()
        (node,) = psutil.Process(run.pid).children()
        assert list(tmp_path.iterdir())
        run.kill()
    until(lambda: not node.is_running() or node.status() == psutil.STATUS_ZOMBIE)
    assert list(tmp_path.iterdir()) == []


SUITE = """
import multiprocessing

import freezegun, pytest, garbagetruck


def job():
    with garbagetruck.connect_sync() as truck:
        truck.acquire("a", ttl="1h", cleanup="blobs:path=a")


@pytest.mark.parametrize("number", range(4))
@freezegun.freeze_time("2012-01-14")
def test_job(garbagetruck_cluster, number):
    if number % 2:
        job()
    else:
        (child := multiprocessing.get_context("fork").Process(target=job)).start()
        child.join()
    garbagetruck_cluster.advance("2h")
    assert garbagetruck_cluster.cleaned == ["a"]
"""


GLOBAL_SESSION = """
import pytest, garbagetruck

session = garbagetruck.connect_sync().open().session().open()


@pytest.mark.parametrize("name", "ab")
def test_block(garbagetruck_cluster, name):
    with session.lease(name, cleanup="blobs:path=a"):
        garbagetruck_cluster.advance("1h")
        assert garbagetruck_cluster.cleaned == []
    garbagetruck_cluster.advance("2s")
    assert garbagetruck_cluster.cleaned == [name]
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("suite", "flags", "passed"), [(SUITE, ["-n2"], 4), (GLOBAL_SESSION, [], 2)], ids=["xdist", "import"]
)
def test_pytest_plug_in_runs_suite(tmp_path, monkeypatch, suite, flags, passed):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", "127.0.0.1:1")
    conftest = 'from garbagetruck.testing import Cluster\npytest_plugins = ["garbagetruck.testing"]\n'
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_jobs.py").write_text(suite)
    plug_ins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
    command = [sys.executable, "-m", "pytest", *flags, "-Werror::pytest.PytestWarning"]
    ran = subprocess.run(command, cwd=tmp_path, env=os.environ | plug_ins, capture_output=True, text=True, check=False)
    assert f" {passed} passed" in ran.stdout, ran.stdout + ran.stderr
