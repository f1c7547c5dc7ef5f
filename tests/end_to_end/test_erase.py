"""`garbagetruck erase` and the Python clients, against a real node with a trash."""

import re
import shlex
import shutil
import subprocess
import sys

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.command_line import AT_A_TERMINAL, GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import until

HANDLERS = '[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\ntrash = "7d"\n'


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("uploads").resolve()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory, root):
    folder = tmp_path_factory.mktemp("erase")
    (folder / "handlers.toml").write_text(HANDLERS.format(root=root))
    with LocalCluster(folder / "cluster", nodes=1, handlers=folder / "handlers.toml") as running:
        yield running


@pytest.fixture(scope="module")
def truck(nodes):
    with garbagetruck.connect_sync(nodes.endpoints, timeout=30) as connected:
        connected.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        yield connected


@pytest.fixture
def run(nodes, truck):
    return Line(nodes)


def lease(truck, root, name, path):
    (root / path).write_text(f"secret {path}")
    return truck.acquire(name, ttl="7d", cleanup=f"uploads:path={path}")


def copies(root, path):
    return [each for each in root.rglob("*") if each.is_file() and each.read_bytes() == f"secret {path}".encode()]


def test_i20_one_command_erases_a_kept_file_and_its_copy_in_the_trash(run, truck, root):
    truck.release(lease(truck, root, "old", "avatar"))
    until(lambda: truck.resources.explain("old").resource.state == "cleaned")
    truck.release(lease(truck, root, "new", "avatar"), keep_resource=True)
    assert f"  {root}/avatar (kept, 1 copy in the trash)\n" in run(f"erase {root}/avatar --dry-run")[0]
    assert len(copies(root, "avatar")) == 2
    printed, complaint = run(f"erase {root}/avatr {root}/avatar --reason request --yes", exits=4)
    assert (printed, copies(root, "avatar")) == (f"{root}/avatar is erased.\n", [])
    assert "no trace of" in complaint
    assert run.json(f"erase {root}/avatar --reason again --yes")["erasures"][0]["state"] == "erased"


def test_the_advised_commands_show_an_erasure_and_cancel_it(run, truck, root):
    name = "-held 'one'"
    ticket = lease(truck, root, name, "held")
    hold_id = truck.resources.hold(name, reason="audit")
    said = run("erase --reason request --yes --timeout 2s --", name, exits=5)[1]
    assert re.search(r"hold: .*audit", said)
    look, cancel = (shlex.split(each) for each in re.findall(r"To [a-z ]+: +garbagetruck (.*)", said))
    assert "being erased" in run("", *look)[0]
    run("", *cancel)
    assert truck.get_lease(ticket.id).record.state == "active"
    truck.resources.unhold(name, hold_id)
    assert "being erased" not in run("", *look)[0]
    assert copies(root, "held")


def test_i1_a_copy_of_the_root_does_not_stand_for_the_root(run, truck, root, tmp_path):
    (root / "original").touch()
    backup = shutil.copytree(root, tmp_path / "backup")
    for flags in ("--dry-run", "--reason request --yes"):
        assert "only a copy" in run(f"erase {backup}/original {flags}", exits=1)[1]
    with pytest.raises(garbagetruck.InvalidArgument, match="only a copy"):
        truck.erase(backup / "original", reason="request")
    assert (root / "original").exists()


@pytest.mark.long
def test_a_prompt_at_a_terminal_shows_a_relative_path_s_file(nodes, truck, root):
    (root / "relative").touch()
    command = [sys.executable, "-c", AT_A_TERMINAL, *GARBAGETRUCK, "erase", "./relative", "--reason", "request"]
    ran = subprocess.run(command, cwd=root, env=environment(nodes), input=b"y\n", capture_output=True, check=True)
    assert re.search(rf"{root}/relative.*Go on\?.*is erased", ran.stdout.decode(), re.DOTALL)
    assert not (root / "relative").exists()
