"""What a release wrote opens whole, with the digests that the release computed. The last one's plug-in works."""

import asyncio
import gzip
import json
import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import asyncpg
import pytest
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from tests.cluster_fixtures.releases import RELEASES
from tests.released.records import database, machine_of_node, node_with, state_of, states_of_copy
from tests.support.one_node import prepared, running, until_cleaned
from tests.support.sizes import long_except

LEVELS_USED = {commit: each.level for commit, each in RELEASES.items()} | {"28842f1": 5}
"""The highest feature level in each record's log. Level 6 adds only restores, which no record has."""
RECORDS = sorted(path.parent for path in Path(__file__).parent.glob("*/node.tgz"))
assert {record.name for record in RECORDS} == RELEASES.keys()
OLDEST, *_, NEWEST = (Path(__file__).with_name(each) for each in RELEASES)
each_record = pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.name)
oldest_and_newest = pytest.mark.parametrize("record", long_except(RECORDS, OLDEST, NEWEST), ids=lambda path: path.name)


def expected(record, part):
    return json.loads((record / "expected.json").read_text())[part]


def unpack(packed, folder):
    subprocess.run(["tar", "--no-same-owner", "-xzf", packed, "-C", folder], check=True)


@pytest.fixture(params=["directory", "postgres"])
async def copy(request, record, tmp_path):
    """The `storage` section of a storage that holds the record's copy."""
    if request.param == "directory":
        unpack(record / "copies.tgz", tmp_path)
        yield {"kind": "directory", "folder": str(tmp_path / "copies")}
        return
    with database() as section:
        connection = await asyncpg.connect(section["dsn"], password=Path(section["password_file"]).read_text)
        await connection.execute(gzip.decompress((record / "postgres.sql.gz").read_bytes()).decode())
        await connection.close()
        yield section


async def serves(place, tokens):
    async with running(place, bootstrap=False) as node:
        await node.become_ready()
        machine = node.core.machine
        leases = {each: machine.lease(each, machine.clock_ms) for each in tokens}
        assert {each: lease.fencing_token for each, lease in leases.items() if lease.state == "active"} == tokens
    assert place.died == []


@oldest_and_newest
async def test_released_storage_restores_with_same_states(record, copy, tmp_path):
    then = expected(record, copy["kind"])
    assert await states_of_copy(copy) == then["states"]
    place = node_with(tmp_path / "cluster", copy)
    line = ["snapshot", "restore", "--from", copy.get("dsn") or copy["folder"], "--yes", "--old-cluster-is-dead"]
    restored = await asyncio.to_thread(CliRunner().invoke, app, [*line, "--config", str(place.folder / "n1.toml")])
    assert restored.exit_code == 0, restored.output
    await serves(place, then["tokens"])


@each_record
def test_released_copy_verifies(record, tmp_path):
    unpack(record / "copies.tgz", tmp_path)
    verified = CliRunner().invoke(app, ["snapshot", "verify", "--from", str(tmp_path / "copies")])
    assert verified.exit_code == 0, verified.output


@each_record
async def test_released_data_folder_serves_same_state(record, tmp_path):
    then, place = expected(record, "node"), prepared(tmp_path)
    unpack(record / "node.tgz", tmp_path)
    machine = machine_of_node(tmp_path / "n1")
    assert state_of(machine) == then["state"]
    assert machine.level_used == LEVELS_USED[record.name]
    await serves(place, then["tokens"])


async def test_a_plug_in_written_for_the_last_release_still_cleans(tmp_path, monkeypatch):
    installed = tmp_path / "plug_in-1.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Name: plug-in\nVersion: 1\n")
    (installed / "entry_points.txt").write_text("[garbagetruck.handlers]\nrows = released_plug_in:make\n")
    shutil.copy(NEWEST / "plug_in.py.txt", tmp_path / "released_plug_in.py")
    monkeypatch.syspath_prepend(tmp_path)
    handlers = tmp_path / "handlers.toml"
    handlers.write_text(
        f'[handlers.rows]\ndatabase = "{tmp_path}/db"\ntable = "uploads"\nkey_column = "id"\ntoken_column = "token"\n'
    )
    place = prepared(tmp_path / "cluster", handlers=handlers)
    with closing(sqlite3.connect(tmp_path / "db")) as rows:
        rows.executescript("CREATE TABLE uploads (id, token); INSERT INTO uploads VALUES ('42', 1), ('43', 1)")
        async with running(place, bootstrap=True) as node, garbagetruck.connect(place.api, timeout=60) as truck:
            await node.become_ready()
            lease = await truck.acquire("row", holder="tests", ttl=60.0, cleanup=garbagetruck.Cleanup("rows", id="42"))
            await truck.release(lease.id)
            await until_cleaned(truck, "row")
        assert rows.execute("SELECT id FROM uploads").fetchall() == [("43",)]
