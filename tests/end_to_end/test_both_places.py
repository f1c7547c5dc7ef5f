"""For both clients, a place is what the kernel and the cluster say: links, bind mounts, users, and copied roots."""

import os
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from garbagetruck import Cleanup, temp_dir, temp_file
from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.roots import CLUSTER_FILE, HANDLER_FILE, ID_FILE
from garbagetruck.client import ResourceState
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.end_to_end.apps import refuses
from tests.integration.temporary.support import contents, goes, holders, mode_of, node_of, standing
from tests.programs import program
from tests.support.copying import copy_live_root
from tests.support.waiting import until
from tests.unit.api.callers import token

OWN_MOUNTS = ("unshare", "--mount", "--propagation", "private")
NODES_USER, APPS_USER, SHARED_GROUP = 61_001, 61_002, 61_000

# -- Links -------------------------------------------------------------------------------------------------------------


def test_link_to_a_root_leads_there(app, node, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(node.files)
    monkeypatch.chdir(tmp_path)
    with app.temp_file("link") as file, app.use(f"link/{file.path.name}") as same:
        assert same.path == file.path == node.files / file.path.name
    goes(file)


def test_i1_i17_use_holds_the_folder_that_its_path_passes(app, admin, tmp_path):
    (outside := tmp_path / "outside").touch()
    with temp_dir() as work:
        (work / "input").symlink_to(outside)
        (work / "folder").symlink_to(tmp_path)
        (tmp_path / "link").symlink_to(work / "input")
        for way in (work / "input", work / "folder/outside", tmp_path / "link", f"{work}{'/..' * 12}{outside}"):
            with app.use(way) as file:
                assert (file.path, file.lease.resource, len(holders(admin, work))) == (outside, str(work), 2)
                file.keep()
    goes(work)


def test_i17_default_folder_that_is_a_link_is_refused(app, node, tmp_path, monkeypatch, request):
    (link := node.files / "in").symlink_to(tmp_path)
    request.addfinalizer(link.unlink)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("sender"))
    refuses(
        f"{link} leads through a link, and cleanups never follow symbolic links; your roots are: {link}", app.temp_file
    )


# -- Bind mounts -------------------------------------------------------------------------------------------------------


@pytest.fixture
def mounted(new_app, variables):
    """Starts a program with mounts of its own. Each argument is a command of the shell that runs there first."""
    if subprocess.run([*OWN_MOUNTS, "true"], check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")
    return lambda *commands: new_app(*OWN_MOUNTS, "sh", "-ec", "; ".join((*commands, 'exec "$@"')), "-")


def bind(source, point):
    for each in (source, point):
        Path(each).mkdir(parents=True, exist_ok=True)
    return f"mount --bind '{source}' '{point}'"


def hide(folder):
    """As a container does."""
    return f"mount -t tmpfs none {folder}"


def test_i16_i17_bind_mounts_are_followed(mounted, admin, folder, tmp_path):
    """A folder that is mounted onto itself is how systemd makes it writable for a service."""
    job, data, other, own = tmp_path / "my job", tmp_path / "data", tmp_path / "other", folder / "own"
    with temp_dir() as work:
        for each in (work / "a", folder / "untracked", tmp_path / "outside"):
            each.touch()
        mounts = bind(tmp_path, tmp_path), bind(own, own), bind(work, job), bind(folder, data)
        with mounted(*mounts, bind(other, folder / "in")) as app:
            assert [app.use(each, ttl=1).lease.resource for each in (job, job / "a")] == [str(work)] * 2
            for path in (data / "untracked", tmp_path / "outside"):
                with app.use(path) as file:
                    assert file.lease is None
                    file.keep()
            refuses("another folder is mounted at", app.temp_file, folder / "in")
            with app.temp_file(data) as file, app.temp_file(own) as within:
                assert (file.path.parent, within.path.parent) == (folder, own)
                for path in (folder / "in/result", tmp_path / "result"):
                    refuses("is on another mount than", file.keep_as, path)
                file.keep_as(data / "result")
    assert [standing(admin, folder / each) for each in ("untracked", "result")] == ["kept"] * 2
    assert (app.warnings, contents(other), (tmp_path / "result").exists()) == ([], [], False)


def test_i14_file_is_copied_from_another_mount_into_a_root(mounted, node, admin, folder, tmp_path, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(node.flat))
    (folder / "result").write_text("old")
    (outside := tmp_path / "untracked").write_text("outside")
    with mounted(bind(node.flat, node.flat)) as app:
        with app.temp_file() as file, app.use(outside) as used:
            file.path.write_text("new")
            file.keep_as(folder / "result")
            assert (file.path.read_text(), contents(node.flat)) == ("new", [file.path])
            with app.temp_dir(folder) as work:
                refuses("^INVALID_ARGUMENT .*copies only files", work.keep_as, node.flat / "site")
                used.keep_as(node.flat / "copy")
        goes(file.path, work.path)
        until(lambda: not [each for each in admin.resources.list() if "/.gt0" in each.name])
        listed = [Path(each.resource).name for each in admin.cleanups.list(states=[ResourceState.CLEANED])]
        assert (file.path.name in listed, any(each.startswith(".gt0") for each in listed)) == (True, False)
    assert [each.read_text() for each in (folder / "result", node.flat / "copy")] == ["new", "outside"]
    assert (standing(admin, folder / "result"), contents(node.flat)) == ("kept", [node.flat / "copy"])
    (node.flat / "copy").unlink()


def test_i11_copy_that_finds_no_room_or_no_folder_leaves_nothing(mounted, node, admin, folder, tmp_path):
    """A limit on the size of files stands in for the full disk. A root is also seen at a path that the nodes lack."""
    (large := tmp_path / "large").write_bytes(bytes(2_000_000))
    limit = "trap '' XFSZ; ulimit -f 1000"
    with mounted(bind(node.flat, node.flat), bind(node.flat, tmp_path / "view"), limit) as app, app.use(large) as file:
        refuses("^EFBIG", file.keep_as, node.flat / "result")
        assert contents(node.flat) == []
        large.write_text("small")
        refuses("^INVALID_ARGUMENT .*no temp.?[fF]ile can be made", file.keep_as, tmp_path / "view/result")
    found = admin.inspect_targets([Cleanup("flat", path=node.flat / "result")])[0]
    assert (found.standing.value, contents(node.flat)) == ("untracked", [])


def test_i17_container_that_sees_no_root_is_told(mounted, node, folder, tmp_path):
    (folder / "report").touch()
    with temp_dir() as work:
        (work / "a").touch()
        with mounted(bind(work, tmp_path / "job"), bind(folder, tmp_path / "data"), hide(node.files)) as app:
            for path in ("job", "job/a"):
                drawn = refuses(
                    "^INVALID_ARGUMENT .*is temporary, or is in a temporary folder", app.use, tmp_path / path
                )
                assert work.path.name in drawn
            refuses("^NOT_PROTECTED .*mount the whole root", app.use, tmp_path / "data/report")


def test_file_on_another_volume_may_have_the_name_of_a_kept_one(mounted, node, folder, tmp_path):
    name = f"{folder.name}.png"
    with temp_file() as logo:
        logo.path.touch()
        logo.keep_as(node.files / name)
    (assets := tmp_path / "other/assets").mkdir(parents=True)
    (assets / name).touch()
    with mounted(bind(assets, tmp_path / "data"), hide(assets.parent), hide(node.files)) as app:
        app.use(tmp_path / "data" / name).leave()
    (node.files / name).unlink()


def test_volume_with_a_root_in_it_lies_in_none(mounted, node, tmp_path):
    volume, aside = node.files.parent, tmp_path / "aside"
    with mounted(bind(volume, aside), hide(node.folder), f"mkdir {volume}", f"mount --move {aside} {volume}") as app:
        with app.temp_file() as file:
            file.keep_as(volume / "picture")
        with app.use(volume / "picture") as picture:
            picture.keep()
    assert (file.path.parent, picture.lease, app.warnings) == (node.files, None, [])


@pytest.mark.parametrize("fields", [{"handler": "file"}, {"handler": "host", "host": "h-" + "0" * 16}], ids=str)
def test_i21_file_on_a_volume_is_used_unless_it_may_be_leased(mounted, admin, tmp_path, fields):
    name = tmp_path.name
    mount = bind(tmp_path / "host/volume", tmp_path)
    (tmp_path / "host/volume" / name).touch()
    with mounted(mount) as app:
        with app.use(tmp_path / name) as file:
            refuses("^INVALID_ARGUMENT .*cannot be kept", file.keep)
        admin.acquire(name, ttl=600, cleanup=fields | {"path": f"volume/{name}"})
        refuses("^NOT_PROTECTED", app.use, tmp_path / name)


# -- Ordinary users ----------------------------------------------------------------------------------------------------


@pytest.fixture
def open_folder(variables):
    """Only its owner can enter pytest's own."""
    if os.geteuid():
        pytest.skip("it changes its user")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield Path(folder).resolve()


@contextmanager
def ordinary(new_app):
    """It loads what it needs before it becomes the application's user."""
    with new_app() as app:
        app.use("/").leave()
        app.become(APPS_USER, SHARED_GROUP)
        yield app


def test_i17_what_cannot_be_read_is_not_missing(new_app, open_folder):
    for name, mode in (("closed", 0o700), ("marked", 0o755)):
        (open_folder / name).mkdir(mode)
        (open_folder / name / "file").touch()
    (open_folder / "marked" / ID_FILE).touch(0o600)
    (open_folder / "loop").symlink_to("loop")
    with ordinary(new_app) as app:
        refuses("^EACCES", app.use, open_folder / "closed/file")
        refuses("^ELOOP", app.use, open_folder / "loop")
        refuses("shows whether its folder is a root, but cannot be read", app.use, open_folder / "marked/file")


def test_another_user_than_the_cleaner_is_refused(app, open_folder):
    """The owner of a worker's mark is its cleaner."""
    (shared := open_folder / "shared").mkdir()
    (closed := open_folder / "closed").mkdir(0o750)
    (open_folder / HOST_FILE).write_text(f"web-{open_folder.stat().st_ino:016x}")
    (open_folder / HANDLER_FILE).write_text("host")
    for each in (open_folder / HANDLER_FILE, shared):
        os.chown(each, NODES_USER, SHARED_GROUP)
    shared.chmod(0o2770)
    refuses("could not delete the private folders of user 0", app.temp_dir, closed)
    refuses(f"could not delete files in {closed}", app.temp_file, closed)
    app.temp_file(new := shared / "new").leave()
    assert (new.stat().st_gid, mode_of(new), contents(closed)) == (SHARED_GROUP, 0o2770, [])


@pytest.mark.long
def test_two_users_share_a_root(new_app, open_folder, monkeypatch):
    root = open_folder / "up/files"
    with node_of(open_folder, monkeypatch, user=(NODES_USER, SHARED_GROUP)) as truck, ordinary(new_app) as app:
        for folder in (root.parent, root):
            folder.chmod(0o2770)
        (root / "closed").mkdir(0o700)
        (root / "closed/a").touch()
        with temp_file(mode=0o640, grace="1h") as theirs:
            theirs.path.write_text("theirs")
        refuses(f"folders of user {APPS_USER}", app.temp_dir)
        refuses("^EACCES", app.use, root / "closed/a")
        with app.temp_file() as unkept, app.temp_file() as own, app.use(theirs) as used:
            refuses("^EACCES", unkept.keep_as, root / "closed/b")
            own.keep_as(root / "avatars/own")
            used.keep_as(root / "avatars/copied")
        assert (standing(truck, root / "closed/b"), (root / "avatars/copied").read_text()) == ("untracked", "theirs")
        for path in (root / "avatars/own", root / "avatars/copied"):
            assert (path.stat().st_uid, path.stat().st_gid) == (APPS_USER, SHARED_GROUP)
            truck.release(truck.acquire(str(path), ttl=60, cleanup=Cleanup("file", path=path), unkeep=True))
            goes(path, unkept)


@pytest.mark.long
def test_storage_that_assigns_the_owner_takes_folders(new_app, open_folder, monkeypatch, request):
    (source := open_folder / "source").mkdir()
    (root := open_folder / "root").mkdir()
    subprocess.run([program("bindfs"), "--force-user=61003", "--perms=a+rwX", "--chmod-deny", source, root], check=True)
    request.addfinalizer(lambda: subprocess.run([program("umount"), "--lazy", root], check=True))
    handlers = f'[handlers.efs]\nkind = "file"\nroots = ["{root}"]\ndirectories = true\ntrash = "0s"\n'
    with node_of(open_folder, monkeypatch, handlers, user=(NODES_USER, SHARED_GROUP)), ordinary(new_app) as app:
        with app.temp_dir(root) as work, app.temp_file(root) as file:
            (work / "a").touch()
            file.keep_as(root / "kept")
        assert (work.path.parent, (root / "kept").exists()) == (root, True)
        goes(work)


# -- Roots that were copied --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("whose", ["own", "other", "worker"])
def test_i1_only_a_root_that_the_cluster_knows_counts(app, node, whose, request):
    own = {ID_FILE: (node.files / ID_FILE).read_text()}
    markers = {"own": own, "other": {ID_FILE: "0" * 32}, "worker": {HOST_FILE: "h-" + "0" * 16, HANDLER_FILE: "host"}}
    with temp_dir() as work:
        (copy := work / "unpacked").mkdir()
        for name, text in (markers[whose] | {"a": ""}).items():
            (copy / name).write_text(text)
            (node.files.parent / name).write_text(text)  # as any user can in /tmp
            request.addfinalizer((node.files.parent / name).unlink)
        refuses("^TARGET_OVERLAPS", app.temp_file, copy)
        with app.use(copy / "a") as part, app.temp_file(node.files) as file:
            assert part.lease.resource == work.lease.resource
            refuses("^INVALID_ARGUMENT", part.keep)
            refuses("^TARGET_OVERLAPS", file.keep_as, copy / "b")


@contextmanager
def worker_at(root, admin):
    command = [*GARBAGETRUCK, "worker", "host", "--root", root]
    with subprocess.Popen(command, env=os.environ | {"GARBAGETRUCK_TOKEN": token("admin")}) as worker:
        try:
            until(lambda: (root / HANDLER_FILE).exists() and any(each.workers for each in admin.handlers()))
            yield
        finally:
            worker.terminate()


@pytest.mark.parametrize("moves", [False, pytest.param(True, marks=pytest.mark.long)])
def test_i16_i17_copy_of_a_workers_root_is_refused(app, admin, tmp_path, monkeypatch, moves):
    (root := tmp_path / "scratch").mkdir()
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(root))
    with worker_at(root, admin):
        copy = copy_live_root(root, tmp_path / "copy")
        with app.temp_dir() as work, app.use(work):
            assert (work.path.parent, work.path.exists()) == (root, True)
            refuses("^INVALID_ARGUMENT .*only a copy", app.temp_dir, copy)
        goes(work)
    assert not contents(copy)
    if moves:
        (copy / HANDLER_FILE).unlink()
        with worker_at(copy, admin), temp_file(copy):
            refuses("is only a copy of the root", app.temp_dir)


@pytest.mark.long
def test_i14_root_of_another_clusters_worker_is_refused(app, new_app, admin, tmp_path):
    with worker_at(tmp_path, admin):
        (thing := tmp_path / "thing").touch()
    with app.use(thing), app.temp_file(tmp_path), app.temp_file() as file:
        file.keep_as(tmp_path / "kept")
    (tmp_path / CLUSTER_FILE).write_text("other\n")
    with new_app() as later, later.temp_file() as file:
        for call, path in ((later.use, thing), (later.temp_file, tmp_path), (file.keep_as, thing)):
            refuses("a root of another cluster", call, path)
