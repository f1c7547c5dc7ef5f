"""Measure what surveys cost three real nodes and the database: measure_references.py [FILES [ROUNDS [IDLE_S]]].

Rows name the FILES files of a place (a million). One client acquires one lease after another, in turns while the
cluster is idle for IDLE_S seconds (20), and while the leader surveys the place. There are ROUNDS such pairs (3). Then
another cluster has ten small places, and PostgreSQL counts its commits and connections for 3 * IDLE_S seconds.

PostgreSQL runs on the same machine. The files are empty, and lie in TMPDIR. The last line has the figures as JSON.
"""

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import batched
from pathlib import Path
from typing import Any

import asyncpg
import psutil
import tomlkit

import garbagetruck
from garbagetruck.cli.bench.load import Probe, Span, run_in_background
from garbagetruck.cli.bench.subject import Subject, Throwaway, connect
from garbagetruck.client import Truck
from garbagetruck.storage.embedded.server import EmbeddedPostgres, find_binaries

SIZES_DEFAULT = (1_000_000, 3, 20)
IDLE_PLACES = 10
FILES_PER_FOLDER = 1_000
POLL_S = 0.1
TIMEOUT_S = 900.0
DATABASE = "app"
COUNT = "SELECT xact_commit, sessions, numbackends FROM pg_stat_database WHERE datname = $1"

Row = dict[str, object]


class Site:
    """The application's root, and its database. The table of a place has the place's name."""

    def __init__(self, root: Path, server: EmbeddedPostgres) -> None:
        self._root = root
        password = server.password_file.read_text(encoding="utf-8")
        self.server_dsn = server.dsn.replace("@", f":{password}@")
        self._dsn = self.server_dsn.replace("/postgres?", f"/{DATABASE}?")

    async def upload(self, place: str, numbers: range) -> None:
        connection = await asyncpg.connect(self._dsn)
        await connection.execute(f"CREATE TABLE IF NOT EXISTS {place} (id bigserial PRIMARY KEY, key text)")
        for some in batched(numbers, FILES_PER_FOLDER):
            keys = [f"{each // FILES_PER_FOLDER:04}/{each:032x}.jpg" for each in some]
            (self._root / place / keys[0]).parent.mkdir(parents=True, exist_ok=True)
            for key in keys:
                (self._root / place / key).touch()
            await connection.copy_records_to_table(place, records=zip(keys), columns=["key"])
        await connection.close()

    @asynccontextmanager
    async def run_cluster(self, places: Sequence[str]) -> AsyncIterator[tuple[Throwaway, Truck]]:
        secret = self._root.with_name("dsn")
        secret.write_text(self._dsn)
        secret.chmod(0o600)
        references = {each: {"place": str(self._root / each), "columns": [f"{each}.key"]} for each in places}
        app = {"kind": "sql", "dsn": {"file": str(secret)}, "references": references}
        media = {"kind": "file", "roots": [str(self._root)], "trash": "7d"}
        cluster = Throwaway(handlers=tomlkit.dumps({"handlers": {"media": media, "app": app}}))
        try:
            cluster.start()
            async with garbagetruck.connect(
                cluster.endpoints, timeout=60, namespace="default", token="", tls=False
            ) as truck:
                yield cluster, truck
        finally:
            cluster.stop()


async def until_held(truck: Truck, files: int) -> None:
    """Wait until the last surveys have found so many files with rows."""

    async def count() -> int:
        places = [place for handler in await truck.handlers() for place in handler.places]
        return sum(each.survey.held.files for each in places if each.survey)

    async with asyncio.timeout(TIMEOUT_S):
        while await count() != files:  # noqa: ASYNC110 - nothing signals it
            await asyncio.sleep(POLL_S)


async def read_term(subject: Subject) -> int:
    return max(each.term for each in (await subject.status()).nodes)


async def measure_acquires(site: Site, files: int, rounds: int, idle_s: int) -> list[Row]:
    await site.upload("photos", range(files))
    rows: list[Row] = []
    async with site.run_cluster(["photos"]) as (cluster, truck):
        await until_held(truck, files)
        async with connect(cluster.endpoints.split(","), cluster) as subject:
            first_term = await read_term(subject)
            for number in range(files, files + rounds):
                await until_no_survey_runs(cluster)
                await site.upload("photos", range(number, number + 1))  # so that the survey writes its record
                probe = Probe()
                async with run_in_background(probe.run(subject.acquire)):
                    idle, survey = await take_turns(truck, number + 1, idle_s)
                assert not probe.failures, probe.failures
                row: Row = {
                    "round": len(rows),
                    "idle_p99_ms": probe.samples([idle]).percentile_ms(0.99),
                    "survey_p99_ms": probe.samples([survey]).percentile_ms(0.99),
                    "survey_ms": (survey[1] - survey[0]) / 1e6,
                }
                print(row, flush=True)
                rows.append(row)
            return [*rows, {"elections": await read_term(subject) - first_term}]


async def until_no_survey_runs(cluster: Throwaway) -> None:
    """A pause and its end may each have caused one."""
    nodes = [psutil.Process(each.pid) for each in cluster.nodes.values()]
    await asyncio.sleep(1)
    while any(each.children() for each in nodes):  # noqa: ASYNC110 - nothing signals it
        await asyncio.sleep(POLL_S)


async def take_turns(truck: Truck, files: int, idle_s: int) -> tuple[Span, Span]:
    """Return when the cluster was idle, and when it surveyed. After a pause, a survey comes at once."""
    began_ns = time.perf_counter_ns()
    await asyncio.sleep(idle_s)
    paused_ns = time.perf_counter_ns()
    await truck.cleanups.pause()
    await truck.cleanups.resume()
    await until_held(truck, files)
    return (began_ns, paused_ns), (paused_ns, time.perf_counter_ns())


async def measure_idle_places(site: Site, admin: Any, idle_s: int) -> Row:
    places = [f"place{number}" for number in range(IDLE_PLACES)]
    for each in places:
        await site.upload(each, range(1))
    async with site.run_cluster(places) as (_, truck):
        await until_held(truck, IDLE_PLACES)
        await asyncio.sleep(2)  # the server counts a session when that has ended
        commits, sessions, _ = await admin.fetchrow(COUNT, DATABASE)
        await asyncio.sleep(idle_s)
        later_commits, later_sessions, still_open = await admin.fetchrow(COUNT, DATABASE)
    assert commits, "the server has not counted the surveys"
    return {"commits": later_commits - commits, "connections": later_sessions - sessions + still_open}


async def measure(folder: Path, server: EmbeddedPostgres, files: int, rounds: int, idle_s: int) -> list[Row]:
    """Each cluster has a root of its own."""
    site = Site(folder / "small", server)
    admin = await asyncpg.connect(site.server_dsn)
    try:
        await admin.execute(f"CREATE DATABASE {DATABASE}")
        idle = await measure_idle_places(site, admin, 3 * idle_s)
        return [idle, *await measure_acquires(Site(folder / "large", server), files, rounds, idle_s)]
    finally:
        await admin.close()


def main() -> None:
    given = [int(each) for each in sys.argv[1:]]
    with tempfile.TemporaryDirectory(prefix="garbagetruck-references-") as folder:
        Path(folder).chmod(0o711)  # the server has an account of its own if this runs as root
        options = {"autovacuum": "off"}  # its commits would count as ours
        with EmbeddedPostgres(Path(folder, "server"), find_binaries(), options=options) as server:
            rows = asyncio.run(measure(Path(folder).resolve(), server, *given, *SIZES_DEFAULT[len(given) :]))
    print(json.dumps({"figures": rows}))


if __name__ == "__main__":
    main()
