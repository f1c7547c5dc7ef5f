"""The client, the fixture and the command line, where Linux's names are missing. The manual promises this."""

import shutil
import subprocess
import sys

import pytest

from tests.architecture.checkout import ROOT
from tests.support.platforms import PLATFORMS, as_on

LONG = pytest.mark.long
EACH_PLATFORM = pytest.mark.parametrize("platform", PLATFORMS)
SUITE = """
import os, pkgutil, importlib, threading, time
import pytest, garbagetruck

pytest_plugins = ["garbagetruck.testing"]

def test_names_are_gone():
    assert not hasattr(os, "O_PATH") and not hasattr(time, "CLOCK_BOOTTIME")

def test_every_module_of_the_client_imports():
    for each in pkgutil.walk_packages(importlib.import_module("garbagetruck.client").__path__, "garbagetruck.client."):
        importlib.import_module(each.name)

def test_files(garbagetruck_cluster, tmp_path):
    root = tmp_path / "root"
    for path in ("root/a", "root/folder/b", "root/stays", "outside/c"):
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).touch()
    (root / "link").symlink_to(tmp_path / "outside")
    garbagetruck_cluster.handle("file", kind="file", roots=[root], directories=True)
    with garbagetruck.connect_sync() as truck, truck.session() as session:
        for path in ("a", str(root / "folder"), "never-made", "link/c"):
            with session.lease(path, cleanup=garbagetruck.Cleanup("file", path=path)):
                pass
        session.acquire("stays", cleanup="file:path=stays")
        for path in ("../outside/c", tmp_path / "outside/c", root):
            with pytest.raises(garbagetruck.InvalidArgument):
                session.acquire("c", cleanup=garbagetruck.Cleanup("file", path=str(path)))
        garbagetruck_cluster.advance("1h")
        assert garbagetruck_cluster.cleaned == ["a", str(root / "folder"), "never-made"]
        assert sorted(each.name for each in root.glob("[!.]*")) == ["link", "stays"] and (tmp_path / "outside/c").exists()

@pytest.mark.parametrize("is_configured", [False, True])
def test_temporary_things(garbagetruck_cluster, tmp_path, is_configured):
    if is_configured:
        garbagetruck_cluster.handle("file", kind="file", roots=[tmp_path], directories=True, default_root=True)
    with garbagetruck.temp_dir() as work, garbagetruck.temp_file(tmp_path) as draft, garbagetruck.use(work):
        (work.path / "a").touch()
        draft.hand_over("1m")
    garbagetruck_cluster.advance("1h")
    assert not work.path.exists() and not draft.path.exists()

def test_outage_and_snapshot(garbagetruck_cluster):
    with garbagetruck.connect_sync() as truck:
        with garbagetruck_cluster.unavailable(), pytest.raises(garbagetruck.Unavailable):
            truck.status()
        assert all(b"".join(truck.snapshots.save()) for _ in range(4))

def test_host_id(tmp_path):
    from garbagetruck.base.hosts import ensure_host_id, fingerprint_root_folder
    assert ensure_host_id(tmp_path) == garbagetruck.host_id(tmp_path) and fingerprint_root_folder(tmp_path)
"""


def run(platform, folder, *arguments, **variables):
    environ = as_on(platform, folder) | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=100, check=False)


def command(platform, folder, line):
    return run(platform, folder, "-c", "from garbagetruck.cli.main import main; main()", *line.split())


@pytest.mark.long
@EACH_PLATFORM
def test_fixture_works(platform, tmp_path):
    (tmp_path / "test_it.py").write_text(SUITE)
    (tmp_path / "tmp").mkdir()
    ran = run(platform, tmp_path, "-m", "pytest", "-q", "-W", "error", TMPDIR=str(tmp_path / "tmp"))
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert not list(tmp_path.glob("tmp/garbagetruck-test-*"))


@LONG
def test_example_tests_pass_on_windows(tmp_path):
    ran = run("windows", shutil.copytree(ROOT / "examples/fastapi_uploads", tmp_path / "copy"), "-m", "pytest", "-q")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "skipped" not in ran.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("platform", "line"),
    [
        ("macos", "up"),
        ("macos", "worker w --root ."),
        *(("windows", each) for each in ("up", "serve --config n.toml", "trash list .", "bench", "chaos list")),
    ],
)
def test_linux_command_says_so_in_one_line(platform, line, tmp_path):
    ran = command(platform, tmp_path, line)
    (said,) = ran.stderr.splitlines()
    assert "needs Linux; run it in a container" in said
    assert ran.returncode == 1
    assert [each.name for each in tmp_path.iterdir()] == [f"site-{platform}"]


@LONG
@pytest.mark.parametrize("line", ["lease exec a --ttl 1m -- true", "worker w -- true"])
def test_windows_runs_no_guarded_command(line, tmp_path):
    (said,) = command("windows", tmp_path, line).stderr.splitlines()
    assert "needs Linux" in said


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        "status",
        *(
            pytest.param(each, marks=LONG)
            for each in (
                "lease acquire a --ttl 1m",
                "lease list",
                "session list",
                "resource list",
                "cleanup list",
                "handler list",
                "namespace list",
                "member list",
                "access who",
                "docs install",
                "up --help",
            )
        ),
    ],
)
@pytest.mark.usefixtures("cluster")
def test_client_command_works_on_windows(line, tmp_path):
    ran = command("windows", tmp_path, line)
    assert ran.returncode == 0, ran.stderr


@LONG
def test_what_python_prints_at_its_start_is_no_message(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text("print('hello', end='', flush=True)")
    program = "from garbagetruck.testing import Cluster\nwith Cluster() as cluster: cluster.advance('1s')"
    ran = run("macos", tmp_path, "-c", program, PYTHONPATH=f"{tmp_path}/site:{ROOT}")
    assert ran.returncode == 0, ran.stderr
