"""Roots that become other folders, or cannot be trusted: nothing is deleted in the wrong one or taken for gone."""

import shlex
import subprocess
from pathlib import Path
from random import Random

import pytest

from garbagetruck.cluster.cleanup.adapters import check_handlers
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.interface import Verdict, WrongStore
from garbagetruck.cluster.machine.records import ResourceState, Tombstone
from tests.integration.cleanup.calls import DELETED, call_of, clean, file_handler, names_in
from tests.integration.cleanup.machine_ledger import MachineLedger
from tests.integration.clock import loop_clock
from tests.support.file_roots import node, point, settings_of
from tests.support.machine_driver import MachineDriver
from tests.support.waiting import eventually

HERE = {"path": "42"}


def follow_the_advice(message):
    subprocess.run(shlex.split(message.split("`")[1]), check=True)


@pytest.fixture
def current(tmp_path):
    """A link to the first of two releases, each of which has a file `uploads/42`."""
    for release in ("old", "new"):
        (tmp_path / release / "uploads").mkdir(parents=True)
        (tmp_path / release / "uploads" / "42").write_text(release)
    (tmp_path / "current").symlink_to("old")
    return tmp_path / "current"


async def test_nodes_follow_swapped_root_symlink(tmp_path, current):
    root, target = current / "uploads", f"file:{tmp_path}/new/uploads/42"
    async with node(tmp_path / "n1", root) as leader, node(tmp_path / "n2", root) as follower:
        point(current, "new")
        await eventually(lambda: {each.canonical_target("file", HERE) for each in (leader, follower)} == {target})
        await leader.find("file").handler.identify_stores()
        assert await clean(leader.find("file").handler, "42") == DELETED
    assert names_in(tmp_path / "new" / "uploads") == set()
    assert names_in(tmp_path / "old" / "uploads") == {"42"}


@pytest.mark.parametrize("path", ["42", "only-in-new", "{}/old/uploads/42"])
@pytest.mark.parametrize("restarted", [False, True])
async def test_i1_target_in_former_root_fails_with_advice(tmp_path, current, path, restarted):
    parameters = {"path": path.format(tmp_path)}
    (tmp_path / "new" / "uploads" / "only-in-new").touch()
    async with node(tmp_path / "n1", current / "uploads") as registry:
        handler = registry.find("file").handler
        call = call_of(handler, parameters, identity=await handler.observe(parameters))
        point(current, "new")
        await handler.identify_stores()
        result = None if restarted else await handler.clean(call)
    async with node(tmp_path / "n1", current / "uploads") as registry:
        assert not registry.disabled
        result = result or await registry.find("file").handler.clean(call)
    assert (result.verdict, result.retryable, result.of_target) == (Verdict.FAILED, False, True)
    assert "the root is another folder now" in result.error
    assert f"{tmp_path}/old/uploads" in result.error
    if not parameters["path"].startswith("/"):
        assert f"{tmp_path}/new/uploads" in result.error
        assert "`cleanup retry --retarget`" in result.error
    assert names_in(tmp_path / "old" / "uploads") == {"42"}
    assert names_in(tmp_path / "new" / "uploads") == {"42", "only-in-new"}


async def test_retargeted_cleanup_runs_in_new_root(tmp_path, current):
    log, bugs = MachineDriver().begin(), []
    ledger = MachineLedger(log)
    async with node(tmp_path / "n1", current / "uploads") as registry:
        log.release(log.lease(cleanup=registry.resolve_cleanup("file", HERE)).id)
    point(current, "new")
    async with node(tmp_path / "n1", current / "uploads") as registry:
        executor = CleanupExecutor(
            node_id="n1",
            ledger=ledger,
            registry=registry,
            settings=ExecutorSettings(),
            monotonic_ns=loop_clock(),
            random=Random(1),
            on_fatal=bugs.append,
        )
        executor.started_leading(1)
        ledger.advance(1)
        await eventually(lambda: log.resource("r").state is ResourceState.DEAD_LETTER)
        assert "`cleanup retry --retarget`" in log.resource("r").last_error
        assert names_in(tmp_path / "new" / "uploads") == {"42"}
        ledger.apply(log.retargeting(registry.canonical_target("file", HERE)))
        ledger.advance(1)
        await eventually(lambda: isinstance(log.machine.resource("default", "r"), Tombstone))
        await executor.stop()
    assert not bugs
    assert names_in(tmp_path / "new" / "uploads") == set()
    assert names_in(tmp_path / "old" / "uploads") == {"42"}


async def test_i1_root_swapped_into_another_is_not_cleaned(tmp_path, current):
    async with node(tmp_path / "n1", current / "uploads", tmp_path / "new") as registry:
        handler = registry.find("file").handler
        point(current, "new")
        with pytest.raises(WrongStore, match="lies within"):
            await handler.observe(HERE)
        assert await handler.observe({"root": "new", "path": "uploads/42"})
        point(current, "old")
        assert await clean(handler, "42") == DELETED


async def test_root_moved_behind_symlink_is_followed(tmp_path, current):
    root = tmp_path / "old" / "uploads"
    async with file_handler(root) as handler:
        root.symlink_to(root.rename(tmp_path / "moved"))
        assert await clean(handler, "42") == DELETED
        assert handler.canonical_target(HERE) == f"file:{tmp_path}/moved/42"


async def test_i13_replaced_root_needs_operator_command(tmp_path, current):
    root = tmp_path / "old" / "uploads"
    async with node(tmp_path / "n1", root) as registry:
        handler = registry.find("file").handler
        root.rename(tmp_path / "aside")
        (tmp_path / "new" / "uploads").rename(root)
        with pytest.raises(WrongStore, match="the root is another folder now") as caught:
            await handler.observe(HERE)
        settings = settings_of(tmp_path / "n1", root)
        (problem,) = check_handlers(settings.handlers, data_dir=settings.node.data_dir)
        assert "the root is another folder now" in str(problem)
        follow_the_advice(str(caught.value))
        await handler.identify_stores()
        assert await clean(handler, "42") == DELETED
    assert names_in(tmp_path / "aside") == {"42"}


async def test_deleted_root_marker_is_recreated(tmp_path, current):
    async with node(tmp_path / "n1", current):
        (marker,) = current.glob(".garbagetruck-fence-root-*")
        marker.unlink()
        await eventually(marker.exists)


async def test_i13_joining_node_refuses_unmarked_empty_root(tmp_path):
    root = tmp_path / "volume"
    root.mkdir()
    async with node(tmp_path / "n4", root, joined=True) as registry:
        assert "is empty" in registry.disabled["file"]
    async with node(tmp_path / "n1", root) as founder, node(tmp_path / "n4", root, joined=True) as registry:
        assert not founder.disabled
        assert not registry.disabled


@pytest.mark.parametrize(
    ("kind", "options", "served"),
    [("nfs4", "", False), ("nfs", "", False), ("nfs4", ",lookupcache=pos", True), ("nfs", ",lookupcache=none", True)],
)
async def test_i13_nfs_with_negative_cache_is_refused(tmp_path, monkeypatch, kind, options, served):
    root = tmp_path / "my share" / "uploads"
    root.mkdir(parents=True)
    table = (
        "36 35 0:901 / / rw - ext4 /dev/sda1 rw\n"
        f"97 36 0:902 / {tmp_path}/my\\040share rw shared:7 - autofs systemd-1 rw,direct\n"
        f"98 97 0:903 / {tmp_path}/my\\040share rw shared:8 - {kind} filer:/export rw,hard{options},local_lock=none\n"
    )
    read = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path, **how: table if path.name == "mountinfo" else read(path, **how))
    problems = check_handlers(settings_of(tmp_path / "n1", root).handlers)
    async with node(tmp_path / "n1", root) as registry:
        told = [*map(str, problems), *registry.disabled.values()]
        assert registry.canonical_target("file", HERE) == f"file:{root}/42", "leases are taken either way"
    assert ["lookupcache=positive" in each for each in told] == ([] if served else [True, True])
