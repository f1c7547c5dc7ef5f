"""How a process that cannot serve ends: with one line, and an exit code that says what kind of end it is."""

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.node import lifecycle, running
from garbagetruck.cluster.raft.errors import FoundedTwice
from tests.unit.replication.rig import turns


def test_invalid_settings_exit_with_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As when another member's record does not go with them: no traceback tells an operator what to do."""

    def compose(*_: object) -> None:
        raise ValueError("raft members share an address")

    options = UpOptions(data_dir=tmp_path, nodes=1, base_port=7_100)
    cluster = plan_cluster(options, new_cluster_id="c1")
    write_node_configs(cluster, options)
    loaded = load_settings(cluster.nodes[0].config, {})
    monkeypatch.setattr(lifecycle, "ServerNode", compose)
    assert lifecycle.serve(loaded, bootstrap=True, environ={}) == lifecycle.EXIT_REFUSED
    told = capsys.readouterr()
    (last,) = (told.out + told.err).strip().splitlines()
    assert "Traceback" not in last
    assert "raft members share an address" in last


def test_refounded_node_exits_with_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def end(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", end)
    with capture_logs() as lines, pytest.raises(SystemExit) as ended:
        lifecycle.die(FoundedTwice("c1", "n3", "n1"))
    assert ended.value.code == lifecycle.EXIT_REFUSED
    (last,) = lines
    assert last["event"] == "refused"
    assert "garbagetruck member remove n3" in last["reason"]
    assert "exc_info" not in last


@pytest.mark.long
def test_node_refuses_to_start_without_assertions(tmp_path: Path) -> None:
    """A failed one is how a bug ends a node, before it does harm."""
    options = UpOptions(data_dir=tmp_path, nodes=1, base_port=7_100)
    cluster = plan_cluster(options, new_cluster_id="c1")
    write_node_configs(cluster, options)
    command = [
        sys.executable,
        "-O",
        "-m",
        "garbagetruck.cluster.node",
        "--bootstrap",
        "--config",
        cluster.nodes[0].config,
    ]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == lifecycle.EXIT_REFUSED
    assert "PYTHONOPTIMIZE" in ended.stderr
    assert not (cluster.nodes[0].data_dir / "node.json").exists()


DIES = """
from garbagetruck.cluster.node import lifecycle
lifecycle.configure_logs(level="info", log_format="json", node_id="n1")
lifecycle.EXIT_FLUSH_S_MAX = 0.1
lifecycle.die(AssertionError("a bug"))
"""


@pytest.mark.long
def test_fatal_exit_works_with_full_log_pipe() -> None:
    """The pipe is full and its reader stopped. A node that waited would keep serving with a broken part."""
    reading, writing = os.pipe()
    try:
        os.set_blocking(writing, False)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(writing, bytes(4_096))
        os.set_blocking(writing, True)
        ended = subprocess.run([sys.executable, "-c", DIES], stderr=writing, timeout=30, check=False)
    finally:
        os.close(reading)
        os.close(writing)
    assert ended.returncode == lifecycle.EXIT_BUG


@pytest.mark.long
def test_fatal_exit_works_with_closed_output() -> None:
    command = ["sh", "-c", 'exec "$0" -c "$1" 1>&- 2>&-', sys.executable, DIES]
    ended = subprocess.run(command, capture_output=True, timeout=30, check=False)
    assert ended.returncode == lifecycle.EXIT_BUG


@pytest.mark.parametrize("by", ["its record is gone", "a signal"])
async def test_removed_node_waits_for_record_or_signal(by: str) -> None:
    """The leader may not have stored the removal yet, and may need this node's vote again."""
    stop, gone = asyncio.Event(), asyncio.Event()
    leaving = asyncio.create_task(running.wait_until_vote_unneeded(stop, gone))
    await turns()
    assert not leaving.done()
    (stop if by == "a signal" else gone).set()
    await leaving


async def test_removed_node_wait_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(running, "REMOVAL_WAIT_S_MAX", 0.01)
    await running.wait_until_vote_unneeded(asyncio.Event(), asyncio.Event())
