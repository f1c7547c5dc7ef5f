"""A root remembers how far its cluster had come: older disks, a second incarnation, and what is neither (I14, I18)."""

import asyncio
import json
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.cluster.cleanup.registry import LOOK_S_MAX
from garbagetruck.cluster.cleanup.root_watch import LOOK_EVERY_S
from garbagetruck.cluster.handlers.file.progress import ProgressFile
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.lone import Lone
from tests.cluster_fixtures.pages import Reader, blocks
from tests.cluster_fixtures.ports import free_base_port
from tests.programs import program
from tests.support.applications import running
from tests.support.waiting import until

CASES = ("restored", "late_mount", "level_10")
SLOW_ROOTS = """
import sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.progress import ProgressFile
    ProgressFile.read = lambda self, read=ProgressFile.read: time.sleep(7) or read(self)
"""
HANDLERS_NEVER_START = """
import sys
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.handler import FileHandler
    FileHandler._examine_all_roots = lambda self: open("/no/such/root")
"""
LATE_START = """
import pathlib, sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.handler import FileHandler
    from garbagetruck.cluster.handlers.file.progress import ProgressFile
    folder = pathlib.Path("{folder}")

    def resolve_all(self, resolve_all=FileHandler._resolve_root_paths):
        while not (folder / "start").exists():
            time.sleep(0.1)
        return resolve_all(self)

    def read(self, read=ProgressFile.read):
        if self.root == str(folder / "disk"):
            time.sleep(5)
            (folder / "answered").touch()
        return read(self)

    FileHandler._resolve_root_paths, ProgressFile.read = resolve_all, read
"""
SLOW_ROOT = """
import pathlib, sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.progress import ProgressFile

    def read(self, read=ProgressFile.read):
        if self.root == "{root}":
            time.sleep(5)
            pathlib.Path("{answered}").touch()
        return read(self)

    ProgressFile.read = read
"""
HANGING_ROOT = """
import os, pathlib, sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    def hanging_open(path, *args, real=os.open, **more):
        if path == "{root}":
            pathlib.Path("{hung}").touch()
            time.sleep(99)
        return real(path, *args, **more)

    os.open = hanging_open
"""
OVERLAPPING_LOOKS = """
import sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.progress import ProgressFile
    begun = []

    def read(self, read=ProgressFile.read):
        if self.root in {roots}:
            begun.append(self.root)
            while begun[-1] == self.root:
                time.sleep(0.01)
        return read(self)

    ProgressFile.read = read
"""
SLOW_WITHOUT_ID = """
import os, sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.progress import ProgressFile

    def read(self, read=ProgressFile.read):
        time.sleep(0 if os.path.exists(self.root + "/.garbagetruck-fence-id") else 3)
        return read(self)

    ProgressFile.read = read
"""


def lose_a_keep(node, image, *, using=None):
    """Put the node back to an image in which a worker's thing is due, although it was kept afterwards."""
    with node.running("--bootstrap"):
        if using:
            node.line(f"lease acquire used --ttl 1h --cleanup {using}")
            until(lambda: "stores_recorded" in node.plan.log.read_text())
        node.line("lease release", node.line.name("lease acquire due --ttl 1h --cleanup worker:path=due"))
        until(lambda: node.line.json("cleanup get due")["state"] == "due")
    shutil.copytree(node.plan.data_dir, image)
    with node.running():
        node.line("lease release --keep-resource", node.line.name("lease acquire due --ttl 1h --existing"))
        index = node.applied()
        until(lambda: node.progress()["index"] >= index)
    shutil.rmtree(node.plan.data_dir)
    image.rename(node.plan.data_dir)


@pytest.mark.parametrize("case", ["plain", *(pytest.param(each, marks=pytest.mark.long) for each in CASES)])
def test_i14_node_from_an_older_image_deletes_nothing(tmp_path, monkeypatch, case):
    node, image = Lone(tmp_path / "node"), tmp_path / "image"
    if case == "level_10":
        monkeypatch.setenv("GARBAGETRUCK_NODE_FEATURE_LEVEL", "10")
    with node.running("--bootstrap"):
        lease = node.lease("kept")
    shutil.copytree(node.plan.data_dir, image)
    with node.running():
        node.line("lease release --keep-resource", lease)
        index = node.applied()
        until(lambda: node.file.exists() and node.progress()["index"] >= index)
    shutil.rmtree(node.plan.data_dir)
    image.rename(node.plan.data_dir)
    remembered = node.progress()

    away = node.root.rename(tmp_path / "away") if case == "late_mount" else None
    with node.running():
        node.line("lease release", lease)
        if not away:
            node.holds_back("kept", "is ahead of this cluster")
            assert "is ahead" in node.why_disabled("worker")  # it has no root, but may have lost keeps, too
        while node.applied() <= remembered["index"]:
            node.line("lease acquire filler --ttl 1h")
    if away:
        away.rename(node.root)
    with node.running():  # its log has overtaken the root by now
        node.holds_back("kept", "is ahead of this cluster")
    assert node.progress() == remembered

    if case == "restored":
        node.restore(node.plan.data_dir.rename(image))
        with node.running():
            Reader(tmp_path, str(node.plan.api)).run(node.line("status")[0].partition("keep all: ")[2].splitlines()[0])
            node.let_go()
            node.cleans("new")
        assert (node.root / "kept").exists()
        assert "cleanup_handler_disabled" not in node.plan.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("fault", [SLOW_ROOTS, HANDLERS_NEVER_START], ids=["slow_roots", "handlers_never_start"])
def test_i14_no_handler_begins_before_the_roots_are_read(tmp_path, monkeypatch, fault):
    """A file handler does not start while one of its roots is missing."""
    node, cleaned = Lone(tmp_path / "node"), tmp_path / "cleaned"
    lose_a_keep(node, tmp_path / "image")
    (tmp_path / "sitecustomize.py").write_text(fault)
    remembered = node.progress()
    worker = Path(sys.executable).with_name("garbagetruck"), "worker", "worker", "--endpoints", str(node.plan.api)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with node.running(), running(*worker, "--", "touch", cleaned):
        until(lambda: cleaned.exists() or "is ahead" in node.why_disabled("worker"))
    assert (cleaned.exists(), node.progress()) == (False, remembered)


@pytest.mark.long
@pytest.mark.parametrize("shares_a_root", [False, True])
def test_i14_root_is_written_although_another_root_is_missing(tmp_path, shares_a_root):
    """The handler `pair` cannot start, because of its second root."""
    first, second = tmp_path / ("root" if shares_a_root else "first"), tmp_path / "second"
    first.mkdir()
    second.mkdir()
    node = Lone(tmp_path / "node", f'[handlers.pair]\nkind = "file"\nroots = ["{first}", "{second}"]\n')
    node.file = first / node.file.name
    with node.running("--bootstrap"):
        until(node.file.exists)
    shutil.rmtree(second)
    with node.running():
        node.cleans("new")
        index = node.applied()
        until(lambda: node.progress()["index"] >= index)
        assert str(second) in node.why_disabled("pair")


def with_pair(tmp_path):
    """A node whose handler `pair` has two roots. Without the second, it cannot start."""
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    node = Lone(tmp_path / "node", f'[handlers.pair]\nkind = "file"\nroots = ["{first}", "{second}"]\n')
    node.file = first / node.file.name
    return node, first, second


@pytest.mark.long
@pytest.mark.parametrize("change", ["copied", "copied_at_level_10", "respelled", "id_removed"])
def test_i14_cleanups_stay_stopped_while_the_roots_change(tmp_path, monkeypatch, change):
    """Only the root `first` shows that the keep of a worker's thing is lost."""
    if change == "copied_at_level_10":
        monkeypatch.setenv("GARBAGETRUCK_NODE_FEATURE_LEVEL", "10")
    node, first, second = with_pair(tmp_path)
    cleaned, link = tmp_path / "cleaned", tmp_path / "link"
    lose_a_keep(node, tmp_path / "image")
    shutil.rmtree(second)
    for root in (node.root, tmp_path / "node/files"):
        (root / node.file.name).unlink()
    handlers = tmp_path / "node/copy-of-node.toml"
    if change.startswith("copied"):
        shutil.copytree(first, tmp_path / "copy", ignore=shutil.ignore_patterns(node.file.name))
        handlers.write_text(handlers.read_text().replace(f'"{second}"', f'"{tmp_path}/copy", "{second}"'))
    (tmp_path / "sitecustomize.py").write_text(SLOW_WITHOUT_ID)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    worker = Path(sys.executable).with_name("garbagetruck"), "worker", "worker", "--endpoints", str(node.plan.api)

    def is_ahead(root):
        return cleaned.exists() or f"{root} is ahead" in node.why_disabled("worker")

    with node.running(), running(*worker, "--", "touch", cleaned):
        until(lambda: is_ahead(first))
        if change == "respelled":
            link.symlink_to(first)
            handlers.write_text(handlers.read_text().replace(f'"{first}"', f'"{link}"'))
            until(lambda: "handlers_taken" in node.plan.log.read_text())
        elif change == "id_removed":
            (first / ".garbagetruck-fence-id").unlink()
        watched_until_s = time.monotonic() + 2 * LOOK_EVERY_S + 5  # the slow look, and more than two others
        until(lambda: cleaned.exists() or time.monotonic() > watched_until_s)
        until(lambda: is_ahead(""))
    assert not cleaned.exists()

    if change == "copied":  # the copy answers first, and must not end the conflict that the log has by now
        (tmp_path / "sitecustomize.py").write_text(SLOW_ROOT.format(root=first, answered=tmp_path / "answered"))
        with node.running():
            until(lambda: is_ahead(""))
            until(lambda: (tmp_path / "answered").exists() or not is_ahead(""))
            assert "cleanup_handler_enabled" not in node.plan.log.read_text()
            assert is_ahead("")


@pytest.mark.long
@pytest.mark.parametrize("has_copy", [False, True], ids=["alone", "beside_a_copy"])
@pytest.mark.parametrize("fault", ["damaged_file", "damaged_id", "missing", "unmounted", "hanging"])
def test_i14_recorded_conflict_outlasts_a_root_that_cannot_be_read(tmp_path, monkeypatch, fault, has_copy):
    node, cleaned, copy = Lone(tmp_path / "node"), tmp_path / "cleaned", tmp_path / "copy"
    lose_a_keep(node, tmp_path / "image", using="shared:path=used")
    (tmp_path / "node/files" / node.file.name).unlink()  # or the node's own root would show the conflict
    with node.running():
        until(lambda: "is ahead" in node.why_disabled("worker"))
    if has_copy:
        shutil.copytree(node.root, copy, ignore=shutil.ignore_patterns(node.file.name))
        with (tmp_path / "node/copy-of-node.toml").open("a") as handlers:
            handlers.write(f'[handlers.copy]\nkind = "file"\nroots = ["{copy}"]\n')
    if fault == "missing":
        shutil.rmtree(node.root)
    elif fault == "unmounted":
        shutil.rmtree(node.root)
        node.root.mkdir()
    elif fault == "hanging":
        (tmp_path / "sitecustomize.py").write_text(HANGING_ROOT.format(root=node.root, hung=tmp_path / "hung"))
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    else:
        (node.file if fault == "damaged_file" else node.root / ".garbagetruck-fence-id").write_text("?")
    worker = Path(sys.executable).with_name("garbagetruck"), "worker", "worker", "--endpoints", str(node.plan.api)
    with node.running(), running(*worker, "--", "touch", cleaned):
        watched_until_s = time.monotonic() + LOOK_S_MAX * (fault == "hanging") + 6 * LOOK_EVERY_S
        until(lambda: cleaned.exists() or time.monotonic() > watched_until_s)
        assert "is ahead" in node.why_disabled("worker")
    assert not cleaned.exists()
    assert (tmp_path / "hung").exists() == (fault == "hanging")


@pytest.mark.long
@pytest.mark.parametrize(
    "roots",
    [
        pytest.param('a = "{0}/moved", b = "{0}/second"', id="moved"),
        pytest.param('c = "{0}/first", b = "{0}/second"', id="renamed"),
        pytest.param('c = "{0}/moved", b = "{0}/second"', id="moved_and_renamed"),
        pytest.param('b = "{0}/first", a = "{0}/second"', id="names_swapped"),
        pytest.param('b = "{0}/first"', id="name_of_a_dropped_root"),
    ],
)
def test_i14_recorded_conflict_follows_a_missing_root_through_a_change(tmp_path, roots):
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    before = f'a = "{first}", b = "{second}"'
    node = Lone(tmp_path / "node", f'[handlers.named]\nkind = "file"\nroots = {{ {before} }}\n')
    node.file, handlers = first / node.file.name, tmp_path / "node/copy-of-node.toml"
    lose_a_keep(node, tmp_path / "image", using=f"named:path={first}/used")
    for root in (node.root, second, tmp_path / "node/files"):
        (root / node.file.name).unlink()
    with node.running():
        until(lambda: "is ahead" in node.why_disabled("worker"))
    shutil.rmtree(first)
    handlers.write_text(handlers.read_text().replace(before, roots.format(tmp_path)))
    with node.running():
        until(lambda: "is ahead" in node.why_disabled("worker"))
        node.stays_stopped()


@pytest.mark.long
@pytest.mark.parametrize("fault", ["missing", "unmounted", "damaged_file"])
def test_i14_root_that_once_lacked_the_file_counts_only_while_it_can_be_read(tmp_path, fault):
    node, copy = Lone(tmp_path / "node"), tmp_path / "copy"
    lose_a_keep(node, tmp_path / "image", using="shared:path=used")
    (tmp_path / "node/files" / node.file.name).unlink()
    shutil.copytree(node.root, copy)
    with (tmp_path / "node/copy-of-node.toml").open("a") as handlers:
        handlers.write(f'[handlers.copy]\nkind = "file"\nroots = ["{copy}"]\n')
    with node.running():
        until(lambda: "is ahead" in node.why_disabled("worker"))
        node.file.unlink()
        node.stays_stopped()
        if fault == "damaged_file":
            node.file.write_text("?")
        else:
            node.root.rename(tmp_path / "away")
        if fault == "unmounted":
            node.root.mkdir()
        node.stays_stopped()
        (copy / node.file.name).unlink()
        node.stays_stopped()
        if fault == "damaged_file":
            node.file.unlink()
        else:
            (tmp_path / "away").replace(node.root)
        until(lambda: not node.why_disabled("worker"))


@pytest.mark.long
def test_conflict_ends_although_the_looks_at_two_copies_always_overlap(tmp_path, monkeypatch):
    node, copy = Lone(tmp_path / "node"), tmp_path / "copy"
    lose_a_keep(node, tmp_path / "image")
    (tmp_path / "node/files" / node.file.name).unlink()
    with node.running():
        until(lambda: "is ahead" in node.why_disabled("worker"))
    node.file.unlink()
    shutil.copytree(node.root, copy)
    with (tmp_path / "node/copy-of-node.toml").open("a") as handlers:
        handlers.write(f'[handlers.copy]\nkind = "file"\nroots = ["{copy}"]\n')
    (tmp_path / "sitecustomize.py").write_text(OVERLAPPING_LOOKS.format(roots=(str(node.root), str(copy))))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with node.running():
        until(node.file.exists)


@pytest.mark.long
def test_i14_recorded_root_gets_a_file_although_another_root_is_missing(tmp_path):
    node, _, second = with_pair(tmp_path)
    with node.running("--bootstrap"):
        node.line("lease acquire used --ttl 1h --cleanup", f"pair:path={tmp_path}/first/used")
        until(lambda: "stores_recorded" in node.plan.log.read_text())
    shutil.rmtree(second)
    node.file.unlink(missing_ok=True)
    with node.running():
        until(node.file.exists)
        assert str(second) in node.why_disabled("pair")


@pytest.mark.long
def test_i14_conflict_outside_the_log_outlasts_the_start_of_its_handler(tmp_path, monkeypatch):
    """The root is behind a link, so its path changes when the handler starts. From then on it is slow to answer."""
    monkeypatch.setenv("GARBAGETRUCK_NODE_FEATURE_LEVEL", "10")
    (tmp_path / "disk").mkdir()
    (tmp_path / "root").symlink_to(tmp_path / "disk")
    node, image, answered = Lone(tmp_path / "node"), tmp_path / "image", tmp_path / "answered"
    with node.running("--bootstrap"):
        until(node.file.exists)
    shutil.copytree(node.plan.data_dir, image)
    with node.running():
        node.lease("lost")
        index = node.applied()
        until(lambda: node.progress()["index"] >= index)
    shutil.rmtree(node.plan.data_dir)
    image.rename(node.plan.data_dir)
    (tmp_path / "node/files" / node.file.name).unlink()  # or the node's own root would show the conflict
    (tmp_path / "sitecustomize.py").write_text(LATE_START.format(folder=tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with node.running():
        until(lambda: "is ahead" in node.why_disabled("worker"))
        assert str(node.root) in node.why_disabled("worker")
        (tmp_path / "start").touch()
        until(lambda: answered.exists() or "is ahead" not in node.why_disabled("worker"))
        assert answered.exists(), "the conflict was forgotten"


@pytest.mark.long
def test_i1_second_incarnation_leaves_the_root_to_the_first(tmp_path):
    first, second = Lone(tmp_path / "first"), Lone(tmp_path / "second")
    with first.running("--bootstrap"):
        lease = first.lease("used")
        first.line(f"snapshot save {tmp_path}/backup")
        second.restore(tmp_path / "backup")
        with second.running():
            second.let_go()
            second.line("lease release", lease)
            second.holds_back("used", "another incarnation of this cluster, 1,")
            first.cleans("garbage")
            assert "held back" not in first.line.healthy()
    with second.running():
        second.holds_back("used", f"remove {second.file}")
        assert second.progress()["incarnation"] == 1
        second.file.unlink()
        until(lambda: not (second.root / "used").exists())
    with first.running():
        first.line("lease release", first.lease("late"))
        first.holds_back("late", "has passed to incarnation 2")
        (unknown := first.root / "gt0ym2qjbta43qgy").touch()  # the later incarnation may have leased it
        with (
            garbagetruck.connect_sync(str(first.plan.api), timeout=2) as truck,
            pytest.raises(garbagetruck.Unavailable, match="belongs to incarnation 2"),
            truck.use(unknown),
        ):
            pass
        for lease in [first.lease("result")] * 2:
            assert "cannot protect" in first.line("lease release --keep-resource", lease, exits=1)[1]


@pytest.mark.long
def test_i14_scan_keeps_all_that_the_references_need(tmp_path):
    node = Lone(tmp_path / "node")
    needed = {"-odd 'name'", "empty", "on-the-way", "link", "album"}
    for name in (needed - {"link"}) | {"garbage"}:
        (node.root / name).mkdir()
    for name in ("blob", "-odd 'name'/part"):
        (node.root / name).touch()
    for link, to in {"cover": "on-the-way/link", "on-the-way/link": "../blob", "link": "blob"}.items():
        (node.root / link).symlink_to(to)
    (node.root / "album/photo.jpg").symlink_to("../blob")
    (tmp_path / "used").write_text("-odd 'name'/part\nempty\ncover\nlink\nhttps://cdn/album/photo.jpg\n")
    with node.running("--bootstrap"):
        for name in (*needed, "garbage"):
            node.line("lease acquire --ttl 1h --cleanup", f"shared:path={name}", "--", name)
    node.restore(node.plan.data_dir.rename(tmp_path / "old"))
    scan = f"scan --folder {node.root} --cleanup shared:path={{path}} --references {tmp_path}/used --format lines"
    with node.running():
        commands = {each["resource"]: each["command"] for each in node.line.json(scan)["on_trial"]}
        assert commands.keys() == needed
        (reader := Reader(tmp_path, str(node.plan.api))).run(commands["-odd 'name'"], commands["link"])
        reader.run(*re.findall("run `(.*)`", node.line(scan)[1]))
        assert node.line.name("resource list --state in_doubt") == "garbage"
        assert node.line.json("status")["keeps"]["count"] == len(needed)


@pytest.mark.long
def test_refusal_for_a_thing_in_doubt_names_the_restore(tmp_path):
    node = Lone(tmp_path / "node")
    with node.running("--bootstrap"):
        node.lease("album")
    node.restore(node.plan.data_dir.rename(tmp_path / "old"))
    with node.running(), garbagetruck.connect_sync(str(node.plan.api), timeout=30) as truck:
        with truck.temp_file(node.root) as new, pytest.raises(garbagetruck.TargetInUse, match="a restore has lost"):
            new.keep_as(node.root / "album")
        (node.root / "album").unlink()
        (node.root / "album").mkdir()
        with (
            pytest.raises(garbagetruck.TargetOverlaps, match="a restore has lost"),
            truck.temp_file(node.root / "album"),
        ):
            pass


@pytest.mark.long
def test_elections_and_restarts_raise_no_alarm(tmp_path):
    with LocalCluster(tmp_path / "cluster") as cluster:
        line, file = Line(cluster), ProgressFile(str(cluster.files), "", "tests").path
        until(file.exists)
        for turn, number in enumerate([signal.SIGSTOP, signal.SIGKILL] * 4):
            cluster.signal(leader := asyncio.run(cluster.leader()), number)
            writer = json.loads(file.read_text())["writer"]
            until(lambda writer=writer: json.loads(file.read_text())["writer"] != writer)
            cluster.serve(leader) if number is signal.SIGKILL else cluster.signal(leader, signal.SIGCONT)
            (garbage := cluster.files / f"{turn}").touch()
            line(f"lease acquire {turn} --ttl 1s --cleanup file:path={turn}")
            until(lambda garbage=garbage: not garbage.exists())
            line.healthy()
        assert all("cleanup_handler_disabled" not in each.log.read_text() for each in cluster.nodes.values())


@pytest.mark.long
def test_rehearsal_of_the_manual_touches_nothing(tmp_path):
    program("jq")
    node, port = Lone(tmp_path / "node"), free_base_port(1)
    ports = {f":9{kind}01": f":{port + 100 * (kind - 1) + 1}" for kind in (1, 2, 3, 5)}
    steps = [each for each in blocks("docs/operations/disaster-recovery.md") if each.heading == "Rehearse a restore"]
    with node.running("--bootstrap"):
        node.lease("used")
        *_, shown = [Reader(tmp_path, str(node.plan.api), ports).run(*each.commands) for each in steps]
        assert "1 thing in doubt" in shown
        node.cleans("garbage")
        assert "held back" not in node.line.healthy()
