"""`lease exec --keep-resource` as a real process, in a root whose power can be cut (I21)."""

import asyncio
import subprocess

import pytest

import garbagetruck
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.support.one_node import prepared, running
from tests.support.power import disk

__all__ = ["disk"]


@pytest.fixture
async def truck(tmp_path, disk, monkeypatch):
    handlers = tmp_path / "handlers.toml"
    handlers.write_text(f'[handlers.disk]\nkind = "file"\nroots = ["{disk.path}"]\ntrash = "0s"\n')
    place = prepared(tmp_path / "node", handlers=handlers)
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", str(place.api))
    monkeypatch.setenv("GARBAGETRUCK_TIMEOUT", "30s")
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(timeout=30) as connected:
            yield connected


async def keep_after(script, *words):
    line = ("lease", "exec", *words, "--keep-resource", "--", "sh", "-c", script)
    process = await asyncio.create_subprocess_exec(*GARBAGETRUCK, *line, stdin=subprocess.DEVNULL)
    return await process.wait()


async def test_i21_result_survives_a_loss_of_power(truck, disk):
    file = disk.path / "result"
    assert await keep_after(f"printf done > {file}", "result", "--ttl=1m", "--cleanup=disk:path=result") == 0
    assert (await truck.resources.explain("result")).kept
    (disk.path / "unkept").write_text("lost")
    assert disk.read_after_power_cut(file) == b"done"
    assert not disk.read_after_power_cut(disk.path / "unkept")


async def test_i21_file_of_a_ticket_survives_a_loss_of_power(truck, disk):
    async with truck.temp_file(disk.path) as file:
        ticket = await file.hand_over("1h")
    assert await keep_after('printf done > "$GARBAGETRUCK_PATH"', ticket) == 0
    assert disk.read_after_power_cut(file.path) == b"done"


@pytest.mark.parametrize("was_there", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_i21_failure_spares_only_what_was_there_before(truck, disk, was_there):
    file = disk.path / "invoice"
    if was_there:
        file.write_text("old")
    script = f"test -e {file} || touch {file}; exit 3"
    assert await keep_after(script, "invoice", "--ttl=1m", "--cleanup=disk:path=invoice") == 3
    assert (await truck.resources.explain("invoice")).kept is was_there
