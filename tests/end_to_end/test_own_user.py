"""A real node, and Bob, who is another ordinary user of its machine."""

import os
import socket
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.base.addresses import split_address
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.integration.temporary.support import NODE
from tests.programs import program
from tests.support.users import ANN, BOB, as_user, needs_root
from tests.support.waiting import until
from tests.unit.api.callers import BY_ROLE

pytestmark = [pytest.mark.long, needs_root]

APPLICATION = """
import garbagetruck, sys
with garbagetruck.temp_file(ttl=2) as file:
    print(file.path, flush=True)
    sys.stdin.read()
"""
BLOCK = "import garbagetruck\nwith garbagetruck.temp_file(): pass"
NODE_BLOCK = 'require("garbagetruck-cluster").tempFile(() => {})'


def test_i21_i12_node_that_closes_to_another_user_keeps_that_users_file(node_project):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        node = lay_out_one_node(folder / "up")
        subprocess.run(["chown", "-R", f"{ANN}:{ANN}", folder], check=True)
        for each, mode in (folder, 0o755), (folder / "up", 0o755), (folder / "up/files", 0o777):
            each.chmod(mode)
        options = {"env": os.environ | {"GARBAGETRUCK_ENDPOINTS": node.api}, "cwd": "/", "text": True}

        def run(user, *command, shown=()):
            return subprocess.run(as_user(user, command, shown), capture_output=True, check=False, **options)

        serve = as_user(ANN, [*NODE, node.config])
        with ready_node([*serve, "--bootstrap"], folder / "log", os.environ | {"GARBAGETRUCK_ACCESS_INSECURE": "true"}):
            with garbagetruck.connect_sync(node.api, timeout=30) as root:
                root.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0, silence_wait_ms=0))
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            application = subprocess.Popen(as_user(BOB, [sys.executable, "-c", APPLICATION]), **pipes, **options)
            path = Path(application.stdout.readline().strip())
        with application, ready_node(serve, folder / "log"), garbagetruck.connect_sync(node.api, timeout=30) as root:
            until(lambda: [each for each in root.resources.list() if each.holds], 60)
            application.kill()
            assert path.is_file()
            assert run(ANN, *GARBAGETRUCK, "resource", "list").returncode == 0
            # A client that retried until this timeout would hang the test.
            command = run(BOB, *GARBAGETRUCK, "status", "--timeout=1h")
            assert (command.returncode, "access.insecure" in command.stderr) == (6, True), command.stderr
            assert "PermissionDenied: this node enforces no grants" in run(BOB, sys.executable, "-c", BLOCK).stderr
            modules = node_project / "node_modules"
            script = run(BOB, "env", f"NODE_PATH={modules}", program("node"), "-e", NODE_BLOCK, shown=[(modules,) * 2])
            assert "this node enforces no grants" in script.stderr


def test_i21_grants_do_not_open_the_ports_between_nodes(tmp_path):
    node = lay_out_one_node(tmp_path / "up")
    (tmp_path / "grants.toml").write_text(BY_ROLE)
    enforced = {"GARBAGETRUCK_ACCESS_MODE": "enforce", "GARBAGETRUCK_ACCESS_GRANTS": str(tmp_path / "grants.toml")}
    (member,) = tomllib.loads(node.config.read_text())["cluster"]["members"]
    with ready_node([*NODE, node.config, "--bootstrap"], tmp_path / "log", os.environ | enforced):
        for port in "raft", "peer":
            with socket.socket() as bobs:
                os.fchown(bobs.fileno(), BOB, BOB)
                bobs.connect(split_address(member[port]))
                assert bobs.recv(1) == b""
        until(lambda: (tmp_path / "log").read_text().count('"cause": "another user"') == 2)
