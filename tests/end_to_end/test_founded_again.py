"""A cluster that is founded again on its old root cleans its own temporary files, and nothing else (I4, I14)."""

import json
import shutil
import subprocess
from contextlib import closing

import pytest
import tomlkit

import garbagetruck
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.handlers.file.fence import BUCKETS, ENTRIES_PER_BUCKET, Fence
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.lone import Lone
from tests.support.applications import running
from tests.support.sizes import long_except
from tests.support.waiting import until

LOST = "keeps are lost"


def keep_a_report_and_lose_the_disk(node):
    with node.running("--bootstrap"):
        node.line("lease release --keep-resource", node.lease("report"))
        until_progress_is_written(node)
    shutil.rmtree(node.plan.data_dir)
    (node.plan.config.parent / "files" / node.file.name).unlink(missing_ok=True)  # only one root shall be old


@pytest.fixture
def node(tmp_path):
    """Its root has a report that an earlier cluster has kept."""
    node = Lone(tmp_path / "node")
    keep_a_report_and_lose_the_disk(node)
    return node


def until_progress_is_written(node):
    index = node.applied()
    until(lambda: node.file.exists() and node.progress()["index"] >= index)


def connect(node):
    return garbagetruck.connect_sync(str(node.plan.api), timeout=30)


def cleans_a_temporary_file(node):
    with connect(node) as truck, truck.temp_file(node.root) as file:
        pass
    until(lambda: not file.path.exists())


def assert_report_waits(node):
    cleans_a_temporary_file(node)  # it has fallen due later than the report
    assert node.line.json("cleanup get report")["blocked_by"] == "handler_disabled"
    assert (node.root / "report").exists()


def fill_the_fence(root):
    """Leave high tokens in every bucket, as a cluster does that has cleaned for months."""
    with closing(Fence(str(root), "tests")) as fence, fence as tokens:
        for number in range(3 * BUCKETS * ENTRIES_PER_BUCKET):
            tokens.admit_token(f"file:/{number}", 2**41 + number)


@pytest.mark.parametrize("earlier", long_except(["today", "without its founding", "restored"], "today"))
def test_i14_only_its_own_temporary_files_go_until_the_operator_decides(node, earlier):
    if earlier == "without its founding":  # as early releases wrote it
        progress = node.progress()
        del progress["founded_ms"]
        node.file.write_text(json.dumps(progress))
    if earlier == "restored":
        node.file.write_text(json.dumps(node.progress() | {"incarnation": 2, "founded_ms": 0}))
    fill_the_fence(node.root)

    with node.running("--bootstrap"):
        node.line("lease release", node.lease("report"))
        assert_report_waits(node)
        assert LOST in node.plan.log.read_text()
        assert LOST in " ".join(node.line("resource explain report")[0].split())
        assert f"remove {node.file}" in node.line("status --strict", exits=1)[1]

        node.file.unlink()
        until(lambda: not (node.root / "report").exists())
        node.line("status --strict")


@pytest.mark.long
def test_preparing_the_folder_tells_of_the_old_root(node):
    command = [*GARBAGETRUCK, "serve", "--bootstrap", "--init-only", "--config", node.plan.config]
    assert f"remove {node.file}" in subprocess.run(command, capture_output=True, text=True, check=True).stderr


@pytest.mark.long
def test_i14_wait_outlasts_a_restart_and_follows_the_root(node, tmp_path):
    handlers = tmp_path / "node/copy-of-node.toml"
    with node.running("--bootstrap"):
        node.line("lease release", node.lease("report"))
        assert_report_waits(node)
    with node.running():
        assert_report_waits(node)

    configured = handlers.read_text()
    handlers.write_text("")
    with node.running(), connect(node) as truck:
        until(lambda: LOST not in str(truck.status().warnings))
    handlers.write_text(configured)
    with node.running():
        assert_report_waits(node)


@pytest.mark.long
def test_i14_older_image_of_the_new_cluster_deletes_nothing(node, tmp_path):
    with node.running("--bootstrap"), connect(node) as truck:
        cleans_a_temporary_file(node)
        with truck.temp_file(node.root) as file:
            ticket = file.hand_over("1h")
    shutil.copytree(node.plan.data_dir, tmp_path / "image")
    with node.running(), connect(node) as truck:
        with truck.use(ticket) as received:
            received.keep()
        until_progress_is_written(node)
    shutil.rmtree(node.plan.data_dir)
    (tmp_path / "image").rename(node.plan.data_dir)
    (tmp_path / "node/files" / node.file.name).unlink()
    node.file.write_text(json.dumps(node.progress() | {"written_ms": 1}))  # even if the clock was set back

    with node.running(), connect(node) as truck:
        with truck.use(ticket) as received:
            received.end_ticket()
        node.holds_back(str(file.path), "is ahead of this cluster")


@pytest.mark.long
def test_i14_progress_from_after_the_founding_stops_everything(node):
    written = node.progress() | {"written_ms": 2**50}
    node.file.write_text(json.dumps(written))
    with node.running("--bootstrap"), connect(node) as truck:
        with truck.temp_file(node.root) as file:
            pass
        node.holds_back(str(file.path), "is ahead of this cluster")
    assert node.progress() == written


@pytest.mark.long
def test_i4_old_tokens_overtake_nothing_in_a_node_or_a_worker(node, tmp_path):
    """The operator removes the progress file before the founding, and a worker's root never had one."""
    disk = tmp_path / "disk"
    disk.mkdir()
    for root in (node.root, disk):
        fill_the_fence(root)
    node.file.unlink()
    worker = [*GARBAGETRUCK, "worker", "host", "--root", disk, "--endpoints", str(node.plan.api)]
    with node.running("--bootstrap"), running(*worker), connect(node) as truck:
        cleans_a_temporary_file(node)
        until((disk / HANDLER_FILE).exists)
        with truck.temp_file(disk) as file:
            pass
        until(lambda: not file.path.exists())


@pytest.mark.long
def test_i14_folder_that_may_have_been_kept_stays_when_it_is_left_empty(tmp_path):
    node = Lone(tmp_path / "node", "remove_empty_folders = true")
    keep_a_report_and_lose_the_disk(node)
    (node.root / "inbox").mkdir()
    with node.running("--bootstrap"), connect(node) as truck:
        cleans_a_temporary_file(node)
        with truck.temp_file(node.root / "inbox"):
            pass
        until(lambda: truck.status().cleanup.deleted == 2)
    assert (node.root / "inbox").exists()


@pytest.mark.long
def test_i14_earlier_cluster_with_a_higher_incarnation_deletes_nothing_on_its_return(tmp_path):
    node = Lone(tmp_path / "node")
    with node.running("--bootstrap"):
        until_progress_is_written(node)
    node.restore(node.plan.data_dir.rename(tmp_path / "first"))
    with node.running():
        node.line("cleanup resume -A --yes")
        node.cleans("garbage")
    earlier = node.plan.data_dir.rename(tmp_path / "second")
    with node.running("--bootstrap"):
        cleans_a_temporary_file(node)
        node.line("lease release --keep-resource", node.lease("report"))
    shutil.rmtree(node.plan.data_dir)
    earlier.rename(node.plan.data_dir)
    with node.running():
        node.line("lease release", node.lease("report"))
        node.holds_back("report", "is ahead of this cluster")

    node.restore(node.plan.data_dir.rename(tmp_path / "third"))
    with node.running():
        node.line("cleanup resume -A --yes")
        cleans_a_temporary_file(node)
        assert not node.progress()["is_reused"]


@pytest.mark.long
def test_i14_wait_outlasts_a_restore_onto_a_moved_root(node, tmp_path):
    with node.running("--bootstrap"):
        cleans_a_temporary_file(node)
    handlers = tmp_path / "node/copy-of-node.toml"
    (tmp_path / "moved").mkdir()
    moved = node.root.rename(tmp_path / "moved/root")
    handlers.write_text(handlers.read_text().replace(str(node.root), str(moved)))
    node.file = moved / node.file.name
    node.restore(node.plan.data_dir.rename(tmp_path / "old"))
    with node.running(), connect(node) as truck:
        until(lambda: node.progress()["incarnation"] == 2)
        assert f"remove {node.file}" in str(truck.status().warnings)


@pytest.mark.parametrize("progress", long_except(["later", "later with an id"], "later"))
def test_i14_founding_is_no_restore_of_the_cluster_that_wrote_the_root(node, tmp_path, progress):
    """The new cluster cannot prove that it came later, and no number or id of its own makes up for that."""
    config = tomlkit.parse(node.plan.config.read_text())
    config["cluster"]["incarnation"] = 1 if progress == "later with an id" else 2
    node.file.write_text(json.dumps(node.progress() | {"written_ms": 2**50, "incarnation_id": "other"}))
    if progress == "later with an id":
        config["storage"] = {"kind": "directory", "folder": str(tmp_path / "copies")}
        away = node.file.rename(tmp_path / "away")
    node.plan.config.write_text(tomlkit.dumps(config))
    flags = ["--bootstrap"]
    if progress == "later with an id":  # the cluster gets its id while the file is away
        with node.running(flags.pop()):
            until(lambda: node.file.exists() and node.progress()["incarnation_id"])
        away.rename(node.file)
    with node.running(*flags):
        node.line("lease release", node.lease("report"))
        until(lambda: "is ahead" in node.why_disabled("shared"))
        node.holds_back("report", "is ahead of this cluster")
