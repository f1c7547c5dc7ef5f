"""The last step of deploy/systemd/install, with stand-ins for the node and systemd."""

import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "deploy/systemd/install"
STAND_INS = """set -eu
mode=--bootstrap program=garbagetruck config=. folder=.
as_node() { echo 'a log line' >&2; return "$code"; }
systemctl() { echo started; }
fail() { echo "$*" >&2; exit 1; }
"""


@pytest.mark.parametrize("code", [0, 1])
def test_log_of_the_founding_is_shown_only_if_it_fails(tmp_path, code):
    script = SCRIPT.read_text()
    last_step = script[script.rindex('if [ -n "$mode" ]') :]
    command = ["sh", "-c", f"code={code}\n{STAND_INS}{last_step}"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ran.returncode, "a log line" in ran.stderr, "started" in ran.stdout) == (code, bool(code), not code)
