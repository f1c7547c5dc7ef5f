"""A worker runs as root in a root that ordinary users can write to. Nothing outside that root may change."""

import fcntl
import os
import shutil
import stat

import pytest
import structlog

from garbagetruck.base.hosts import HOST_FILE, HostError, ensure_host_id, host_id
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cli.processes.worker_files import start_file_cleaner
from garbagetruck.cli.processes.worker_running import open_root
from garbagetruck.client import Task
from garbagetruck.cluster.handlers.file import rehearsal, trash, walk
from garbagetruck.cluster.handlers.file.entries import TrashError, open_root_trash
from garbagetruck.cluster.handlers.file.fence import Fence
from garbagetruck.cluster.handlers.file.markers import MARKER_PREFIX, find_root_markers_below
from garbagetruck.cluster.handlers.file.purging import RunningClock
from garbagetruck.cluster.handlers.file.selection import Selection, select_entries
from garbagetruck.cluster.handlers.file.sizes import walk_sizes
from tests.support.users import ANN, BOB, needs_root, state_of

pytestmark = needs_root

ID = "other-0123456789abcdef"
KEY = "f" * 32


@pytest.fixture
def outside(tmp_path):
    folder = tmp_path / "outside"
    (folder / "deep").mkdir(parents=True)
    for name, text in {"empty": "", "id": f"{ID}\n", "deep/secret": "password"}.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o600)
    before = state_of(folder)
    yield folder
    assert state_of(folder) == before


@pytest.fixture
def root(tmp_path, monkeypatch):
    """Its parent belongs to a user, who can therefore replace it."""
    monkeypatch.setattr(structlog, "configure", lambda **_: None)
    folder = tmp_path / "home/root"
    folder.mkdir(parents=True)
    folder.chmod(0o1777)
    os.chown(folder.parent, ANN, ANN)
    return folder


def serving(folder):
    root = open_root(str(folder), "host")
    root.bind_to_handler()
    return root


async def clean(files, path):
    """The reason of the failure; empty after a success."""
    task = Task(path=path, fencing_token=100, idempotency_key=KEY, attempt=1, cluster_id="c", clock=lambda: 60)
    task.identity = await files.observe(task)
    if task.answer is None:
        await files.clean(task)
    return task.answer.reason if task.answer else ""


def swap(folder, target):
    folder.rename(folder.with_name("aside"))
    folder.symlink_to(target)


def after_first(monkeypatch, owner, name, act):
    """Call `act` with the arguments of the first call of a function, once that has returned."""
    function, calls = getattr(owner, name), []

    def wrapper(*arguments, **options):
        result = function(*arguments, **options)
        if not calls:
            calls.append(arguments)
            act(*arguments)
        return result

    monkeypatch.setattr(owner, name, wrapper)
    return calls


def plant(path, kind, outside):
    if kind == "pipe":
        os.mkfifo(path)
    elif kind == "foreign":
        path.write_text({HOST_FILE: ID, HANDLER_FILE: "host"}.get(path.name, ""))
        os.chown(path, BOB, BOB)
    else:
        how, target = kind.split()
        (path.symlink_to if how == "link" else path.hardlink_to)(outside / target)


PLANTS = ["link empty", "link new", "link id", "link deep/secret", "hard empty", "hard id", "pipe", "foreign"]


@pytest.mark.parametrize("kind", PLANTS)
@pytest.mark.parametrize("name", [HOST_FILE, HANDLER_FILE])
def test_planted_marker_is_refused(root, outside, name, kind):
    plant(root / name, kind, outside)
    with pytest.raises(HostError, match=name) as refused:
        serving(root)
    assert "password" not in str(refused.value)


@pytest.mark.parametrize("kind", PLANTS)
async def test_planted_lock_is_refused(root, outside, kind):
    Fence(str(root), "c").prepare()
    (lock,) = root.iterdir()
    lock.unlink()
    plant(lock, kind, outside)
    (root / "a").touch()
    async with start_file_cleaner(serving(root), "host") as files:
        assert lock.name in await clean(files, "a")


def test_hard_link_that_is_removed_after_opening_is_refused(root, outside, monkeypatch):
    opened = open_root(str(root), "host")
    plant(root / HANDLER_FILE, "hard empty", outside)
    fstat = os.fstat
    monkeypatch.setattr(os, "fstat", lambda file: (root / HANDLER_FILE).unlink(missing_ok=True) or fstat(file))
    with pytest.raises(HostError, match="another hard link"):
        opened.bind_to_handler()


@pytest.mark.parametrize("kind", ["link new", "hard empty", "pipe"])
def test_planted_clock_is_not_written(root, outside, kind):
    (root / trash.TRASH).mkdir()
    plant(root / trash.TRASH / "clock", kind, outside)
    with walk.closing(os.open(root, O_PATH)) as folder, trash.open_trash(folder) as opened:
        assert RunningClock().synchronize(opened) > 0


def test_new_id_that_is_swapped_for_a_link_changes_no_mode(root, outside, monkeypatch):
    after_first(monkeypatch, os, "fsync", lambda _: swap(next(root.iterdir()), outside / "id"))
    with pytest.raises(HostError, match=HOST_FILE):
        ensure_host_id(root)


def test_probe_that_is_swapped_names_no_other_owner(root, monkeypatch):
    with walk.closing(os.open(root, O_PATH)) as folder:
        calls = after_first(monkeypatch, os, "open", lambda name, *_: swap(root / name, root.parent))
        assert (rehearsal.owner_of_new_files(folder), len(calls)) == (0, 1)


def test_users_can_neither_hold_up_nor_prevent_a_restart(root):
    host = serving(root).host
    (root / f"{MARKER_PREFIX}0").touch()
    with (root / HANDLER_FILE).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert serving(root).host == host


async def test_trash_is_made_before_a_user_can_take_its_name(root):
    async with start_file_cleaner(serving(root), "host", 60_000):
        assert (root / trash.TRASH).is_dir()


async def test_link_in_place_of_the_trash_is_not_followed(root, tmp_path):
    (tmp_path / KEY[:2] / KEY).mkdir(parents=True)
    (root / trash.TRASH).symlink_to(tmp_path)
    (root / "a").touch()
    async with start_file_cleaner(serving(root), "host") as files:
        assert (await clean(files, "a"), (root / "a").exists()) == ("", False)


@pytest.mark.parametrize("owner", [0, ANN])
async def test_root_of_an_earlier_version_is_taken_over(root, owner):
    """Under the umask of its unit, that version hid its handler's name from other users."""
    Fence(str(root), "c").prepare()
    for name, text, mode in [(HOST_FILE, ID, 0o644), (HANDLER_FILE, "host", 0o600), ("a", "", 0o600)]:
        (root / name).write_text(f"{text}\n")
        (root / name).chmod(mode)
    for each in (root, *root.iterdir()):
        os.chown(each, owner, owner)
    async with start_file_cleaner(serving(root), "host") as files:
        assert (await clean(files, "a"), host_id(root)) == ("", ID)
    marker = (root / HANDLER_FILE).stat()
    assert (marker.st_uid, stat.S_IMODE(marker.st_mode)) == (0, 0o644)


# -- The root itself is swapped ----------------------------------------------------------------------------------------


def test_only_links_of_root_lead_to_a_root(root, outside, tmp_path):
    (tmp_path / "trusted").symlink_to(root)
    assert serving(tmp_path / "trusted").real == str(root)
    swap(root, outside)
    for path in (root, root / "deep", tmp_path / "trusted"):
        with pytest.raises(HostError, match=f"{root} is a link"):
            serving(path)


async def test_root_that_is_swapped_during_the_start_is_not_followed(root, outside):
    opened = open_root(str(root), "host")
    swap(root, outside)
    for step in (opened.bind_to_handler, lambda: ensure_host_id(opened.real)):
        with pytest.raises(HostError, match="link"):
            step()
    with pytest.raises(OSError, match="link"):
        Fence(opened.real, "c").prepare()
    with pytest.raises(HostError):
        async with start_file_cleaner(opened, "host"):
            pass


async def test_link_to_a_folder_with_a_copied_id_is_not_followed(root, tmp_path):
    (tmp_path / "public").mkdir()
    (tmp_path / "public/a").touch()
    async with start_file_cleaner(serving(root), "host") as files:
        shutil.copy(root / HOST_FILE, tmp_path / "public")
        before = state_of(tmp_path / "public")
        swap(root, tmp_path / "public")
        assert "another folder" in await clean(files, "a")
    assert state_of(tmp_path / "public") == before


# -- Folders are swapped or moved while they are walked ----------------------------------------------------------------


@pytest.mark.parametrize("moved", ["a", "a/.garbagetruck-[0-9a-f]*", "a/*/b"], ids=["parent", "target", "subfolder"])
async def test_folder_that_leaves_the_root_is_emptied_no_further(root, tmp_path, monkeypatch, moved):
    (root / "a/target/b").mkdir(parents=True)
    for number in range(5):
        (root / f"a/target/b/{number}").touch()
    async with start_file_cleaner(serving(root), "host") as files:
        after_first(monkeypatch, os, "unlink", lambda _: next(root.glob(moved)).rename(tmp_path / "away"))
        await clean(files, "a/target")
    assert len(list((tmp_path / "away").rglob("[0-9]"))) == 4


def test_sizes_are_not_read_through_a_swapped_folder(root, outside):
    (root / "a").mkdir()
    sizes = walk_sizes(str(root))
    next(sizes)
    swap(root / "a", outside)
    with pytest.raises(OSError, match="link"):
        list(sizes)


def test_marks_are_not_searched_through_a_swapped_folder(root, tmp_path):
    for folder in (root / "a", root / "b", tmp_path / "other"):
        folder.mkdir()
        (folder / HOST_FILE).touch()
    marks = find_root_markers_below(str(root), ())
    first = next(marks).parent
    swap(root / ({"a", "b"} - {first.name}).pop(), tmp_path / "other")
    assert list(marks) == []


# -- The trash's commands ----------------------------------------------------------------------------------------------


@pytest.fixture
async def trashed(root, outside):
    """The folder a/b is in the trash, and holds a link out of the root."""
    (root / "a/b").mkdir(parents=True)
    (root / "a/b/link").symlink_to(outside)
    os.chown(root / "a", ANN, ANN)
    async with start_file_cleaner(serving(root), "host", 60_000) as files:
        await clean(files, "a/b")
    (root / "a").rmdir()
    with open_root_trash(str(root)) as opened:
        yield opened


def test_restore_and_purge_follow_no_link(root, outside, trashed):
    (root / "a").symlink_to(outside)
    (entry,) = trashed.entries()
    with pytest.raises(TrashError, match="symbolic link"):
        trashed.restore(entry)
    trashed.purge(entry)
    assert list(trashed.entries()) == []


@pytest.mark.parametrize("chosen", [Selection(["a/b/link/id"]), Selection(prefix="a/b/link/i")])
def test_path_behind_a_link_is_not_said_to_be_in_the_trash(trashed, chosen):
    assert select_entries(trashed, chosen).enclosed == []


def test_restore_gives_away_no_folder_that_was_swapped_in(root, trashed, monkeypatch):
    (root / "private/file").mkdir(parents=True)
    after_first(monkeypatch, os, "mkdir", lambda name, _: (root / "private").rename(root / name.decode()))
    with pytest.raises(TrashError, match="replaced"):
        trashed.restore(*trashed.entries())
    assert [each.parent.stat().st_uid for each in root.glob("*/file")] == [0]
