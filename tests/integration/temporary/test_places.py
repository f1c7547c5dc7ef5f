"""A place is what the kernel and the cluster say: links, bind mounts, other users, and roots that were copied."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
from contextlib import contextmanager
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck import Cleanup, InvalidArgument, temp_dir, temp_file, use
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.client import CleanupSettings
from garbagetruck.client.shared import SHARED
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.integration.temporary.support import contents, goes, holders, standing
from tests.programs import program
from tests.support.waiting import until
from tests.unit.api.callers import token

OWN_MOUNTS = ("unshare", "--mount", "--propagation", "private")
NODES_USER, APPS_USER, SHARED_GROUP = 61_001, 61_002, 61_000
PROGRAM = """
import json, logging, os, pathlib
import garbagetruck
from garbagetruck import temp_dir, temp_file, use
logging.basicConfig()

def outcome(block, then=lambda thing: None):
    try:
        with block as thing:
            then(thing)
            return thing.lease.resource if thing.lease else "no lease"
    except (garbagetruck.GarbageTruckError, OSError) as error:
        return f"{type(error).__name__}: {error}"

def say(*outcomes):
    print(json.dumps(outcomes))
"""


@pytest.fixture
def _may_mount():
    if subprocess.run([*OWN_MOUNTS, "true"], check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")


def run(source, mounts=""):
    """What a program says, and its log. `mounts` is a shell script that runs first, in mounts of its own."""
    command = [sys.executable, "-c", PROGRAM + textwrap.dedent(source)]
    before = [*OWN_MOUNTS, "sh", "-ec", f'{mounts}; exec "$@"', "-"] if mounts else []
    ran = subprocess.run([*before, *command], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout), ran.stderr


def bind(source, point, *, hiding=None):
    """As a container has it: without `hiding`, the source is still in sight."""
    point.mkdir(exist_ok=True)
    return f"mount --bind {source} {point}" + (f"; mount -t tmpfs none {hiding}" if hiding else "")


# -- Links -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["input", "folder/outside", "../../../../../../../../../../../../{outside}"])
def test_i1_use_holds_the_folder_that_its_path_passes(admin, tmp_path, way):
    (outside := tmp_path / "outside").touch()
    with temp_dir() as work:
        (work / "input").symlink_to(outside)
        (work / "folder").symlink_to(tmp_path)
        with use(work / way.format(outside=outside)) as file:
            assert (file.path, len(holders(admin, str(work)))) == (outside, 2)
            file.keep()
    goes(work)


def test_i1_use_holds_both_ends_of_a_link(admin):
    with temp_dir() as work, temp_file() as file:
        (work / "input").symlink_to(file)
        with use(work / "input") as used:
            assert [len(holders(admin, str(each))) for each in (work, file)] == [2, 2]
            used.keep()
    goes(work)
    assert standing(admin, file) == "kept"


def test_default_folder_that_is_a_link_is_refused(node, tmp_path):
    (node.files / "in").symlink_to(tmp_path)
    with node.client("sender") as sender, pytest.raises(InvalidArgument, match="through a link"), sender.temp_file():
        pytest.fail("the block ran")


# -- Bind mounts -------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_may_mount")
def test_i17_mounted_temp_dir_is_leased_or_refused(node, tmp_path):
    source = f"say(outcome(use('{tmp_path}/job/a')), outcome(use('{tmp_path}/job')))"
    with temp_dir() as work:
        (work / "a").touch()
        assert run(source, bind(work, tmp_path / "job"))[0] == [str(work)] * 2
        for said in run(source, bind(work, tmp_path / "job", hiding=node.files))[0]:
            assert said.startswith("InvalidArgument")
            assert work.path.name in said


@pytest.mark.usefixtures("_may_mount")
def test_i17_part_of_a_root_warns_once_and_keeps_nothing(node, admin, tmp_path):
    (path := node.files / "data/report").parent.mkdir()
    path.touch()
    source = f"say(*(outcome(use('{tmp_path}/data/report'), then) for then in (id, id, lambda file: file.keep())))"
    said, log = run(source, bind(path.parent, tmp_path / "data", hiding=node.files))
    assert (said[:2], log.count("protects nothing")) == (["no lease"] * 2, 1)
    assert said[2].startswith("InvalidArgument")
    assert run(source, bind(path.parent, tmp_path / "data")) == (["no lease"] * 3, "")
    assert standing(admin, path) == "kept"


@pytest.mark.usefixtures("_may_mount")
def test_volume_with_a_root_in_it_lies_in_none(node, tmp_path):
    volume, top = node.files.parent, node.files.parents[1]
    source = f"""
        keep_as = lambda file: file.keep_as("{volume}/picture")
        say(outcome(temp_file(), keep_as), outcome(use("{volume}/picture"), lambda file: file.keep()))
    """
    moved = f"{bind(volume, tmp_path / 'v', hiding=top)}; mkdir {volume}; mount --move {tmp_path}/v {volume}"
    said, log = run(source, moved)
    assert (Path(said[0]).parent, said[1], log) == (node.files, "no lease", "")


@pytest.mark.usefixtures("_may_mount")
def test_mount_of_a_folder_onto_itself_hides_nothing(node, tmp_path):
    """That is how systemd makes a service's folders writable."""
    (tmp_path / "a").touch()
    source = f"say(outcome(use('{tmp_path}/a'), lambda file: file.keep()), outcome(temp_file('{node.files}/own')))"
    said, log = run(source, f"{bind(tmp_path, tmp_path)}; {bind(node.files / 'own', node.files / 'own')}")
    assert (said[0], Path(said[1]).parent, log) == ("no lease", node.files / "own", "")


@pytest.mark.usefixtures("_may_mount")
def test_i16_other_folder_within_a_root_is_refused(node, admin, tmp_path):
    source = f"""
        say(outcome(temp_file('{node.files}/other')), outcome(temp_file(), lambda file: file.keep_as('{tmp_path}/a')))
    """
    said, _ = run(source, f"{bind(tmp_path, node.files / 'other')}; {bind(tmp_path, tmp_path)}")
    assert ["another folder is mounted" in said[0], "another mount" in said[1], contents(tmp_path)] == [True, True, []]


# -- Ordinary users ----------------------------------------------------------------------------------------------------


@pytest.fixture
def open_folder():
    """Only its owner can enter pytest's own."""
    if os.geteuid():
        pytest.skip("it changes its user")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield Path(folder).resolve()


@contextmanager
def node_of(folder, monkeypatch, handlers="", *, user=None, is_new=True):
    """A node without grants. As another user, it may still read this Python, wherever that is installed."""
    if is_new:
        (folder / "handlers.toml").write_text(handlers)
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", lay_out_one_node(folder / "up", folder / "handlers.toml").api)
        monkeypatch.delenv("GARBAGETRUCK_TOKEN")
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", folder / "up/n1.toml"]
    if user:
        subprocess.run(["chown", "-R", f"{user}:{SHARED_GROUP}", folder / "up"], check=True)
        reading = [f"--{each}-caps=+dac_read_search" for each in ("inh", "ambient")]
        command = [
            program("setpriv"),
            f"--reuid={user}",
            f"--regid={SHARED_GROUP}",
            "--clear-groups",
            *reading,
            *command,
        ]
    with (
        ready_node([*command, *["--bootstrap"] * is_new], folder / "log"),
        garbagetruck.connect_sync(timeout=30) as truck,
    ):
        truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
        yield truck


def as_app(source, mounts=""):
    """It imports what it needs before it becomes the application's user."""
    become = f"outcome(use('/')); os.setgroups([{SHARED_GROUP}]); os.setgid({APPS_USER}); os.setuid({APPS_USER})\n"
    return run(become + textwrap.dedent(source), mounts)[0]


@pytest.mark.long
def test_two_users_share_a_root(open_folder, monkeypatch):
    root = open_folder / "up/files"
    with node_of(open_folder, monkeypatch, user=NODES_USER) as truck:
        for folder in (root.parent, root):
            folder.chmod(0o2770)
        (root / "closed").mkdir(0o700)
        (root / "closed/a").touch()
        with temp_file(mode=0o640) as theirs:
            theirs.path.write_text("theirs")
            truck.release(truck.acquire(str(theirs), ttl=1, existing=True, grace="1h"))
        said = as_app(f"""
            say(
                outcome(temp_file()),
                outcome(temp_file(), lambda file: file.keep_as("{root}/avatars/own")),
                outcome(use("{theirs}"), lambda file: file.keep_as("{root}/avatars/copied")),
                outcome(temp_dir()),
                outcome(use("{root}/closed/a")),
                outcome(temp_file(), lambda file: file.keep_as("{root}/closed/b")),
            )
        """)
        goes(said[0])
        assert f"folders of user {APPS_USER}" in said[3]
        assert [each.partition(":")[0] for each in said[4:]] == ["PermissionError"] * 2
        assert standing(truck, root / "closed/b") == "untracked"
        assert (root / "avatars/copied").read_text() == theirs.path.read_text()
        for name in ("own", "copied"):
            path = root / "avatars" / name
            assert (path.stat().st_uid, path.stat().st_gid) == (APPS_USER, SHARED_GROUP)
            truck.release(truck.acquire(str(path), ttl=60, cleanup=Cleanup("file", path=path), unkeep=True))
            goes(path)


@pytest.mark.long
def test_storage_that_assigns_the_owner_takes_folders(open_folder, monkeypatch):
    (source := open_folder / "source").mkdir()
    (root := open_folder / "root").mkdir()
    subprocess.run([program("bindfs"), "--force-user=61003", "--perms=a+rwX", "--chmod-deny", source, root], check=True)
    try:
        handlers = f'[handlers.efs]\nkind = "file"\nroots = ["{root}"]\ndirectories = true\n'
        with node_of(open_folder, monkeypatch, handlers, user=NODES_USER):
            made, _ = as_app(f"""
                say(
                    outcome(temp_dir("{root}"), lambda work: (work / "a").touch()),
                    outcome(temp_file("{root}"), lambda file: file.keep_as("{root}/kept")),
                )
            """)
            assert (root / "kept").exists()
            assert Path(made).parent == root
            goes(made)
    finally:
        subprocess.run([program("umount"), "--lazy", root], check=True)


# -- Roots that were copied --------------------------------------------------------------------------------------------


def test_i16_new_things_follow_a_root_that_was_copied(tmp_path, monkeypatch):
    (old := tmp_path / "old/root").mkdir(parents=True)
    new, handlers = tmp_path / "new/root", f'[handlers.work]\nkind = "file"\nroots = ["{old}"]\ndefault_root = true\n'
    with node_of(tmp_path, monkeypatch, handlers) as truck:
        for folder in (None, old):
            with temp_file(folder) as file:
                assert file.path.parent == old
            goes(file)
        until(lambda: not truck.cleanups.accept_stores("work")[0].changed)
    shutil.copytree(old, new)
    for each in tmp_path.rglob("*.toml"):
        each.write_text(each.read_text().replace(str(old), str(new)))
    with node_of(tmp_path, monkeypatch, is_new=False) as truck:
        with temp_file() as early:
            truck.cleanups.accept_stores("work")
        with temp_file() as file:
            assert early.path.parent == file.path.parent == new
        with pytest.raises(InvalidArgument, match="only a copy"), temp_file(old):
            pytest.fail("the block ran")
        until(lambda: not contents(new))
        SHARED.close_idle()
    assert not contents(old)


def test_i16_copy_of_a_workers_root_is_refused(node, admin, tmp_path):
    (root := tmp_path / "scratch").mkdir()
    variables = os.environ | {"GARBAGETRUCK_TOKEN": token("admin")}
    with subprocess.Popen([*GARBAGETRUCK, "worker", "host", "--root", root], env=variables) as worker:
        try:
            until(lambda: (root / HANDLER_FILE).exists() and any(each.workers for each in admin.handlers()))
            copy = shutil.copytree(root, tmp_path / "copy")
            with temp_dir(root) as work, pytest.raises(InvalidArgument, match="only a copy"), temp_dir(copy):
                pytest.fail("the block ran")
            goes(work)
        finally:
            worker.terminate()
    assert not contents(copy)
