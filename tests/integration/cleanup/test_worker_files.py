"""What a worker without a command takes from the `file` handler: sizes, and a floor of free space."""

import pytest
import structlog
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.processes.worker_files import start_file_cleaner
from garbagetruck.client import Task
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from tests.support.trash import write


@pytest.mark.parametrize("trash_ms", [0, 60_000])
async def test_a_worker_tells_the_size(tmp_path, monkeypatch, trash_ms):
    monkeypatch.setattr(structlog, "configure", lambda **_settings: None)
    (host := HostRoot(str(tmp_path), "scratch")).open()
    write(tmp_path, "42", "12345")
    task = Task(path="42", idempotency_key="0" * 32, clock=lambda: 30.0)
    async with start_file_cleaner(host, "scratch", trash_ms) as cleaner:
        task.identity = await cleaner.observe(task)
        await cleaner.clean(task)
    assert (task.identity.size_bytes, task.sizes) == (5, [5])


@pytest.mark.parametrize("flags", [["--free-space-min", "5%"], ["--free-space-min", "5", "--trash", "7d"]])
def test_a_floor_needs_a_unit_and_a_trash(tmp_path, flags):
    ran = CliRunner().invoke(app, ["worker", "scratch", "--root", str(tmp_path), *flags])
    assert (ran.exit_code, "--free-space-min" in ran.stderr, list(tmp_path.iterdir())) == (2, True, [])
