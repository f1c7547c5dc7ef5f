"""Write a record of what a release stores, and read its states.

A record is written once, by the release's own code, and never again. Unpack a `git archive` of the release, put `buf`
on the PATH, and run the release's copy of this file there: `PYTHONPATH=$PWD python -m tests.released.records FOLDER`.
Name FOLDER after the commit, put it beside this file, and add the release to `tests/cluster_fixtures/releases.py`.
`clusters.py`, `tickets.py`, `init_folders.py`, `test_features.py` and `test_surface.py` write the rest. Only the last
release keeps `api.binpb`, `plug_in.py.txt` and `surface.json`, so delete those of the release before it.

Targets in a record name files in the temporary folder of that run. No test needs those files.
"""

import asyncio
import gzip
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import tomlkit

import garbagetruck
from garbagetruck.cluster.backup.recovery.sources import read_source
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.replication.machine_snapshots import decode_state
from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.storage import PostgresStorage
from tests import programs
from tests.integration.storage.storing import until_archived
from tests.support.one_node import prepared, running, until_cleaned

CLUSTER = "tests"
DAY_S = 86_400.0


def state_of(machine):
    return {"digest": f"{machine.digest():016x}", "leases": machine.summary().leases, "clock_ms": machine.clock_ms}


def machine_of_node(folder):
    with read_source(folder, cluster_id=CLUSTER, skips={}, level=LEVEL_NEWEST) as source:
        return Machine(source.state)


async def states_of_copy(section):
    """Of its newest snapshot, of that with the archive after it, and of the archive alone."""
    async with _opened(section) as storage:
        header = (await storage.snapshots.list_complete())[0].header
        chunks = [chunk async for chunk in storage.snapshots.read(header.snapshot_id)]
        continued, replayed = Machine(decode_state(chunks, LEVEL_NEWEST)), Machine()
        snapshot = state_of(continued)
        async for entry in storage.archive.read(1, 1):
            if entry.payload:
                replayed.apply(entry.payload)
                if entry.index > header.index:
                    continued.apply(entry.payload)
    return {"snapshot": snapshot, "snapshot_and_archive": state_of(continued), "archive": state_of(replayed)}


@asynccontextmanager
async def _opened(section):
    with ThreadPoolExecutor(1) as executor:
        if section["kind"] == "postgres":
            settings = PostgresSettings(dsn=section["dsn"], password_file=Path(section["password_file"]))
            storage = PostgresStorage(settings, CLUSTER)
        else:
            storage = DirectoryStorage(Path(section["folder"]), CLUSTER, executor)
        async with storage:
            yield storage


@contextmanager
def database():
    """The `storage` section for a new PostgreSQL server."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as folder:
        Path(folder).chmod(0o711)
        with EmbeddedPostgres(Path(folder) / "server", programs.postgres(), durable=False) as server:
            yield {"kind": "postgres", "dsn": server.dsn, "password_file": str(server.password_file)}


def node_with(folder, section):
    place = prepared(folder)
    config = tomlkit.parse((folder / "n1.toml").read_text())
    config["storage"] = section
    (folder / "n1.toml").write_text(tomlkit.dumps(config))
    return place


async def _fill(place):
    """Do the same work before a snapshot and after it. Gives the tokens of leases that are left, by their ids."""
    tokens = {}
    async with running(place, bootstrap=True) as node, garbagetruck.connect(place.api) as truck:
        await node.become_ready()

        async def acquire(name, holder="writer", ttl=DAY_S, **more):
            (place.files / name).touch()
            cleanup = garbagetruck.Cleanup("file", path=name)
            return await truck.acquire(name, holder=holder, ttl=ttl, cleanup=cleanup, labels={"team": "a"}, **more)

        for part in ("before", "after"):
            for holder in ("writer", "reader"):
                lease = await acquire(f"{part}-shared", holder)
                await truck.renew(lease.id)
                tokens[lease.id] = lease.fencing_token
            await truck.sessions.open(holder=part, ttl=DAY_S)
            await truck.release((await acquire(f"{part}-kept")).id, keep_resource=True)
            await truck.release((await acquire(f"{part}-orphan", grace=DAY_S)).id)
            held = await acquire(f"{part}-held")
            await truck.resources.hold(f"{part}-held", reason="audit")
            await truck.release(held.id)
            await truck.release((await acquire(f"{part}-absent")).id)
            (place.files / f"{part}-absent").unlink()
            await acquire(f"{part}-expired", ttl=1.0)
            await until_cleaned(truck, f"{part}-expired")
            if part == "before":
                await node.storage.create_snapshot()
        await until_archived(node)
    return tokens


def _pack(folder, path):
    with tarfile.open(path, "w:gz") as packed:
        packed.add(folder, folder.name)


def _dump(section):
    """Plain statements that any version takes: without comments, settings and commands for psql."""
    program = programs.postgres().postgres.resolve().with_name("pg_dump")
    command = [program, "--inserts", "--no-owner", "--no-acl", section["dsn"]]
    environment = os.environ | {"PGPASSWORD": Path(section["password_file"]).read_text()}
    lines = subprocess.run(command, env=environment, check=True, capture_output=True).stdout.splitlines()
    return b"\n".join(line for line in lines if line and not line.startswith((b"--", b"SET ", b"\\")))


def write(record):
    record.mkdir()
    expected = {}
    with tempfile.TemporaryDirectory() as scratch, database() as postgres:
        work = Path(scratch)
        for section in ({"kind": "directory", "folder": str(work / "copies")}, postgres):
            tokens = asyncio.run(_fill(node_with(work / section["kind"], section)))
            states = asyncio.run(states_of_copy(section))
            assert states["snapshot"]["leases"] < len(tokens), "a scheduled snapshot came in between; run this again"
            expected[section["kind"]] = {"tokens": tokens, "states": states}
        state = state_of(machine_of_node(work / "directory/n1"))
        expected["node"] = {"tokens": expected["directory"]["tokens"], "state": state}
        _pack(work / "directory/n1", record / "node.tgz")
        _pack(work / "copies", record / "copies.tgz")
        (record / "postgres.sql.gz").write_bytes(gzip.compress(_dump(postgres)))
    (record / "expected.json").write_text(json.dumps(expected, indent=2) + "\n")
    subprocess.run(["buf", "build", "proto", "--exclude-source-info", "--output", record / "api.binpb"], check=True)
    shutil.copy("docs/examples/handlers/sqlite_rows/__init__.py", record / "plug_in.py.txt")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
