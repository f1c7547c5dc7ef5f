"""What `install` asks before it replaces a node's files."""

import subprocess
import sys

import pytest

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.members.identity import DataFolder
from garbagetruck.cluster.node import preflight
from tests.support.configuration import MINIMAL

POSTGRES = '[storage]\nkind = "postgres"\ndsn = "postgresql://truck@127.0.0.1:PORT/truck"\n'


@pytest.fixture
def config(tmp_path, closed_port):
    def write(text):
        (tmp_path / "node.toml").write_text(MINIMAL + text.replace("PORT", str(closed_port)))
        return tmp_path / "node.toml"

    return write


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('[raft]\nheartbeat = "soon"', "raft.heartbeat"),
        ("[raft]\nheartbeet = 1", "raft.heartbeet"),
        ('[handlers.file]\nroots = ["/late"]\ntrash = "soon"', "handlers.file.trash"),
        ('[handlers.sql]\ndsn = { env = "UNSET" }', "handlers.sql.dsn"),
        ('[access]\nmode = "enforce"\ngrants = "node.toml"', "access.grants"),
        (f'{POSTGRES}password_file = "lost"', "storage.password_file"),
    ],
)
def test_bad_file_is_a_problem(config, text, key):
    (problem,) = preflight.find_startup_problems(config(text), {})
    assert problem.startswith(key)


def test_late_root_and_silent_database_are_no_problem(config, tmp_path):
    path = config(f'{POSTGRES}[handlers.file]\nroots = ["{tmp_path}/late"]')
    assert len(preflight.check_configuration(path, {}, {}, warn=lambda _: None)) == 2
    assert preflight.find_startup_problems(path, {}) == []


def test_check_reports_an_open_api_that_would_close(config):
    path = config("")
    folder = DataFolder(load_settings(path, {}).settings.node.data_dir)
    folder.path.mkdir()
    folder.record_api_exposure(loopback_only=False)
    (problem,) = preflight.check_configuration(path, {}, {}, warn=lambda _: None)
    assert problem.key == "node.api"
    assert "enforce grants or set access.insecure" in problem.problem


@pytest.mark.long
@pytest.mark.parametrize(("text", "code"), [("", 0), ("wrong = 1", 1)])
def test_module_exits_with_its_verdict(config, text, code):
    command = [sys.executable, "-I", "-m", preflight.__name__, config(text)]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert (done.returncode, done.stderr[:6]) == (code, "Error:" * code)
