"""A root remembers how far its cluster had come: older disks, a second incarnation, and what is neither (I14, I18).

What becomes of a conflict when roots change or fail is in tests/unit/cleanup/test_root_watch.py.
"""

import asyncio
import json
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.cluster.handlers.file.progress import ProgressFile
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.lone import Lone
from tests.cluster_fixtures.pages import Reader, blocks
from tests.cluster_fixtures.ports import free_base_port
from tests.programs import program
from tests.support.applications import running
from tests.support.sizes import long_except
from tests.support.waiting import until

SLOW_ROOTS = """
import sys, time
if "garbagetruck.cluster.node" in sys.orig_argv:
    from garbagetruck.cluster.handlers.file.progress import ProgressFile
    ProgressFile.read = lambda self, read=ProgressFile.read: time.sleep(7) or read(self)
"""


def lose_a_keep(node, image):
    """Put the node back to an image in which a worker's thing is due, although it was kept afterwards."""
    with node.running("--bootstrap"):
        node.line("lease release", node.line.name("lease acquire due --ttl 1h --cleanup worker:path=due"))
        until(lambda: node.line.json("cleanup get due")["state"] == "due")
    shutil.copytree(node.plan.data_dir, image)
    with node.running():
        node.line("lease release --keep-resource", node.line.name("lease acquire due --ttl 1h --existing"))
        index = node.applied()
        until(lambda: node.progress()["index"] >= index)
    shutil.rmtree(node.plan.data_dir)
    image.rename(node.plan.data_dir)


@pytest.mark.parametrize("case", long_except(["plain", "restored", "late_mount"], "plain"))
def test_i14_node_from_an_older_image_deletes_nothing(tmp_path, case):
    node, image = Lone(tmp_path / "node"), tmp_path / "image"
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
def test_i14_no_handler_begins_before_the_roots_are_read(tmp_path, monkeypatch):
    node, cleaned = Lone(tmp_path / "node"), tmp_path / "cleaned"
    lose_a_keep(node, tmp_path / "image")
    (tmp_path / "sitecustomize.py").write_text(SLOW_ROOTS)
    remembered = node.progress()
    worker = Path(sys.executable).with_name("garbagetruck"), "worker", "worker", "--endpoints", str(node.plan.api)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with node.running(), running(*worker, "--", "touch", cleaned):
        until(lambda: cleaned.exists() or "is ahead" in node.why_disabled("worker"))
    assert (cleaned.exists(), node.progress()) == (False, remembered)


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
        for turn, number in enumerate([signal.SIGSTOP, signal.SIGKILL]):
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
