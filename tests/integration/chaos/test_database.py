"""The PostgreSQL server of a chaos run fails on order, and never outlives the run."""

import asyncio
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.database import Database, is_alive
from garbagetruck.chaos.processes.database_process import PREFIX
from garbagetruck.storage.errors import StorageFailed
from tests.programs import postgres

GONE_TIMEOUT_S = 60.0
HOLDS = """
import asyncio, sys
from pathlib import Path
from garbagetruck.chaos.processes.database import Database

async def hold():
    async with Database(Path(sys.argv[1]), "tests") as database:
        disk = database.small_disk()
        if not disk.unavailable_reason():
            disk.mount()
        await database.stop()
        print(database.folder, *database.list_server_pids(), flush=True)
        await asyncio.sleep(600)

asyncio.run(hold())
"""


@pytest.fixture(autouse=True)
def _installed():
    postgres()


@pytest.mark.long
async def test_server_keeps_address_across_faults(tmp_path: Path) -> None:
    async with Database(tmp_path, "tests") as database:
        folder, address, dsn = database.folder, database.wire.address, database.dsn
        before = database.list_server_pids()
        assert before[0] in await database.kill()
        assert not any(is_alive(pid) for pid in before)
        assert database.list_server_pids() == []
        with pytest.raises(StorageFailed):
            await database.execute_sql("SELECT 1")
        await database.start()
        assert (database.dsn, database.wire.address) == (dsn, address)
        assert not set(before) & set(database.list_server_pids())
        stopped = await database.stop()
        assert {proc.state_of(pid) for pid in stopped if is_alive(pid)} == {proc.STOPPED}
        database.resume_processes()
        await database.execute_sql("SELECT 1")
        assert database.password_file.read_text().strip() not in str(database.settings)
    assert not folder.exists()
    assert not any(is_alive(pid) for pid in stopped)
    assert "database system is ready" in (tmp_path / "postgres.log").read_text()


@pytest.mark.long
def test_killed_run_leaves_no_frozen_server(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", HOLDS, str(tmp_path)], stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        folder, *pids = run.stdout.readline().split()
        assert Path(folder).name.startswith(f"{PREFIX}{run.pid}-")
        assert pids
        run.send_signal(signal.SIGKILL)
    deadline_s = time.monotonic() + GONE_TIMEOUT_S
    while Path(folder).exists() or any(psutil.pid_exists(int(pid)) and is_alive(int(pid)) for pid in pids):
        assert time.monotonic() < deadline_s, f"{folder} or {pids} are left"
        time.sleep(0.05)


@pytest.mark.long
async def test_small_disk_fills_frees_and_unmounts(tmp_path: Path) -> None:
    async with Database(tmp_path, "tests") as database:
        disk = database.small_disk()
        if unavailable_reason := disk.unavailable_reason():
            pytest.skip(unavailable_reason)
        disk.mount()
        await asyncio.to_thread(disk.fill_free_space)
        assert shutil.disk_usage(disk.path).free == 0
        disk.delete_ballast_file()
        assert shutil.disk_usage(disk.path).free > 1 << 20
        disk.unmount()
        assert not disk.mounted
