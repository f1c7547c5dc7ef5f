"""How one node's process ends when it cannot serve: one clear last line, an exit code, and no stack trace."""

import json
import os
import resource
import secrets
import shutil
import socket
import subprocess
import sys
import tomllib
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from garbagetruck.cluster.members.identity import DataFolder
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.support.sizes import long_except

DESCRIPTORS = 600
"""Of a node that can have no more."""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """The configuration of the only member of a new cluster."""
    return lay_out_one_node(tmp_path).config


def serve(config: Path, *arguments: str) -> tuple[int, str]:
    """Exit code and standard error of a node that ends by itself."""
    ended = subprocess.run(
        [sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(config), *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "Traceback" not in ended.stderr
    return ended.returncode, ended.stderr


@pytest.fixture(scope="module")
def used_folder(tmp_path_factory) -> Path:
    """The data folder of a node that was bootstrapped and stopped."""
    config = lay_out_one_node(tmp_path_factory.mktemp("used")).config
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(config), "--bootstrap"]
    with ready_node(command, config.with_suffix(".log")) as node:
        node.terminate()
        assert node.wait(30) == 0
    return config.parent / "n1"


@pytest.fixture
def served(used_folder: Path, config: Path) -> Path:
    """As `config`, with a copy of the used folder."""
    shutil.copytree(used_folder, config.parent / "n1")
    return config


def test_an_empty_folder_is_refused_without_bootstrap(config: Path) -> None:
    code, told = serve(config)
    assert code == 1
    assert "start each of its members once with --bootstrap" in told


@pytest.mark.long
def test_node_notifies_systemd(config):
    command = [Path(sys.executable).with_name("garbagetruck"), "serve", "--config", str(config)]
    identities = set()
    for _ in range(2):
        subprocess.run([*command, "--bootstrap", "--init-only"], check=True, timeout=60)
        identities.add((config.parent / "n1" / "node.json").read_text())
    assert len(identities) == 1
    name = secrets.token_hex()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(60)
        heard = iter(lambda: manager.recv(100), None)
        with subprocess.Popen(
            command, env=os.environ | {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "60000000"}
        ) as node:
            try:
                assert next(heard).startswith(b"EXTEND_TIMEOUT_USEC=")
                assert b"READY=1" in heard
                assert b"WATCHDOG=1" in heard
            finally:
                node.terminate()
            assert b"STOPPING=1" in heard
    assert node.returncode == 0


def test_i12_switch_to_loopback_only_is_refused(served):
    DataFolder(served.parent / "n1").record_api_exposure(loopback_only=False)
    code, told = serve(served)
    assert code == 1
    assert "other machines could reach it before" in told


@pytest.mark.long
def test_join_requires_another_member(config: Path) -> None:
    code, told = serve(config, "--join")
    assert code == 1
    assert "cluster.members names nobody but this node" in told
    assert not (config.parent / "n1").exists(), "nothing was made"


@pytest.mark.long
@pytest.mark.parametrize("part", ["api", "http", "raft", "peer"])
def test_error_names_port_in_use(config: Path, part: str) -> None:
    (member,) = tomllib.loads(config.read_text())["cluster"]["members"]
    host, _, port = member[part].rpartition(":")
    with socket.socket() as taken:
        taken.bind((host, int(port)))
        taken.listen()
        code, told = serve(config, "--bootstrap")
    assert code == 1
    own_lines = [line for line in told.splitlines() if line.startswith("{")]  # gRPC writes there, too
    assert port in json.loads(own_lines[-1])["reason"]


@pytest.mark.long
def test_a_damaged_journal_is_refused_by_name(served: Path) -> None:
    folder = served.parent / "n1" / "raft"
    damaged = max(folder.rglob("*.seg"))
    damaged.write_bytes(b"\x00garbage" * 40)
    code, told = serve(served)
    assert code == 65
    assert str(damaged) in told


def test_i2_clients_cannot_exhaust_descriptors(config: Path) -> None:
    """Too many of them would end a node after the other: each goes on to the next one."""
    settings = tomllib.loads(config.read_text())
    (own,) = settings["cluster"]["members"]
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(config), "--bootstrap"]
    limited = ["prlimit", f"--nofile={DESCRIPTORS // 2}:{DESCRIPTORS}", *command]
    with ready_node(limited, config.with_suffix(".log")) as node, ExitStack() as clients:
        assert resource.prlimit(node.pid, resource.RLIMIT_NOFILE) == (DESCRIPTORS, DESCRIPTORS)
        host, _, port = own["api"].rpartition(":")
        for _ in range(DESCRIPTORS):
            clients.enter_context(socket.create_connection((host, int(port))))
        with urllib.request.urlopen(f"http://{own['http']}/livez", timeout=60) as answer:
            assert answer.status == 200, "it had a descriptor for this connection"


ENDINGS = {
    "RuntimeError('the journal is gone')": (70, "node_died", "the journal is gone"),
    "EntryNotApplied(7, b'x', AssertionError('no'))": (70, "node_died", 'node.skip_entries = ["7:8cdc1683"]'),
    "EntryTooNew(7, FormatTooNew('batch', 99, 2))": (65, "too_new", "start the version that wrote it, or a newer one"),
    "SnapshotTooNew(Path('7.snap'), 'of format 9')": (65, "storage_refused", "7.snap is too new: of format 9."),
    "StateDiverged(node_id='n3', index=7, own=1, right=2, agreeing=('n1', 'n2'))": (
        70,
        "state_diverged",
        "bring the node back with an empty one while the others are up",
    ),
}


@pytest.mark.parametrize("error", long_except(ENDINGS, next(iter(ENDINGS))))
def test_fatal_error_gives_exit_code_and_one_line(error: str) -> None:
    program = (
        "from pathlib import Path\n"
        "from garbagetruck.cluster.machine.records.codec import FormatTooNew\n"
        "from garbagetruck.cluster.fatal import EntryNotApplied, EntryTooNew, StateDiverged\n"
        "from garbagetruck.cluster.node.lifecycle import die\n"
        "from garbagetruck.cluster.node.logs import configure_logs\n"
        "from garbagetruck.cluster.raft.errors import SnapshotTooNew\n"
        "configure_logs(level='critical', log_format='json', node_id='n1')\n"
        f"die({error})"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    code, event, told = ENDINGS[error]
    assert ended.returncode == code
    (line,) = ended.stderr.splitlines()
    assert json.loads(line)["event"] == event
    assert told in json.loads(line)["reason"]
