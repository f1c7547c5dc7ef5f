"""Measure three real nodes whose files rows hold: measure_references.py [FILES [ROUNDS [REFERENCED]]].

In each round, FILES files (10,000) fall due at once, in each of four ways in turn. The time runs from the first
deletion to the last. So it leaves out the second or two in which the leader notices deleted rows, but includes making
orphans of their files. PostgreSQL runs on the same machine, and waits for its disk.

Then REFERENCED files (200,000) are leased, get a row, and are released. That fills the nodes' bounded records of what
has ended. As many files follow, and should add nothing to the nodes' memory and state. 0 leaves this part out.

The files are empty, and lie in TMPDIR. The last line has the figures as JSON.
"""

import asyncio
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import asyncpg
import tomlkit

import garbagetruck
from garbagetruck.base.units import MIB
from garbagetruck.cli.bench.subject import GARBAGETRUCK, Throwaway
from garbagetruck.client import CleanupSettings, Truck
from garbagetruck.cluster.handlers.sql.references.migration import format_migration
from garbagetruck.cluster.handlers.sql.references.options import read_declarations
from garbagetruck.storage.embedded.server import USER, EmbeddedPostgres, find_binaries

SIZES_DEFAULT = (10_000, 3, 200_000)
OUTSIDE, NO_ROW, PENDING_ROW, DELETED_ROW = WAYS = ("outside", "no row", "pending row", "deleted row")
FILES_PER_STEP = 10_000
POLL_S = 0.02
TIMEOUT_S = 600.0
CREATE_TABLE = "CREATE TABLE photos (id bigserial PRIMARY KEY, key text, state text)"
INSERT = "INSERT INTO photos (key, state) SELECT unnest($1::text[]), $2"

Row = dict[str, object]


class Bench:
    def __init__(self, root: Path, cluster: Throwaway, truck: Truck, connection: Any) -> None:
        self._root = root
        self._cluster = cluster
        self._truck = truck
        self._connection = connection
        self._numbers = itertools.count()

    async def prepare(self) -> None:
        """Wait for the place, and give its table rows that stay."""
        await self._truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        async with asyncio.timeout(TIMEOUT_S):
            while not await self._is_place_usable():  # noqa: ASYNC110 - nothing signals it
                await asyncio.sleep(POLL_S)
        await self._refer_to(100)

    async def measure_rates(self, files: int, rounds: int) -> list[Row]:
        rates: dict[str, list[float]] = {way: [] for way in WAYS}
        for number in range(rounds):
            for way in WAYS[:: -1 if number % 2 else 1]:
                rates[way].append(files / await self._clean(way, files))
        rows: list[Row] = []
        for way, own in rates.items():
            shares = [rate / outside for rate, outside in zip(own, rates[OUTSIDE], strict=True)]
            listed = ", ".join(f"{each:,.0f}" for each in own)
            print(f"{way:<12} {statistics.median(shares):4.0%} of outside; files a second: {listed}", flush=True)
            rows.append({"way": way, "rate_per_s": statistics.median(own), "share": statistics.median(shares)})
        return rows

    async def measure_memory(self, referenced: int) -> list[Row]:
        rows: list[Row] = []
        for total in (referenced, 2 * referenced):
            for done in range(0, referenced, FILES_PER_STEP):
                await self._refer_to(min(FILES_PER_STEP, referenced - done))
            resident_mib = self._cluster.resident_mib_max()
            state_mib = await self._measure_state_mib()
            print(f"{total:,} referenced files: {resident_mib:.0f} MiB resident, {state_mib:.1f} MiB saved", flush=True)
            rows.append({"referenced": total, "resident_mib": resident_mib, "state_mib": state_mib})
        return rows

    async def _clean(self, way: str, files: int) -> float:
        """Return the seconds in which the files went."""
        values = self._create_files("other" if way == OUTSIDE else "photos", files)
        await self._truck.cleanups.pause()
        if way == DELETED_ROW:
            await self._connection.execute(INSERT, values, "saved")
            await self._connection.execute("DELETE FROM photos WHERE key = ANY ($1)", values)
        else:
            await self._lease_and_release(values, "pending" if way == PENDING_ROW else "")
        folder = (self._root / values[0]).parent
        changed_ns = folder.stat().st_mtime_ns
        await self._truck.cleanups.resume()
        async with asyncio.timeout(TIMEOUT_S):
            while folder.stat().st_mtime_ns == changed_ns:  # noqa: ASYNC110 - nothing signals it
                await asyncio.sleep(POLL_S / 4)
            began_s = time.monotonic()
            for value in values:
                while (self._root / value).exists():  # noqa: ASYNC110 - as above
                    await asyncio.sleep(POLL_S)
        took_s = time.monotonic() - began_s
        await self._until_nothing_is_tracked()
        pending = await self._connection.fetchval("SELECT count(*) FROM photos WHERE state = 'pending'")
        assert not pending
        return took_s

    async def _refer_to(self, files: int) -> None:
        values = self._create_files("photos", files)
        await self._lease_and_release(values, "saved")
        await self._until_nothing_is_tracked()
        assert all((self._root / value).exists() for value in values)

    def _create_files(self, folder: str, files: int) -> list[str]:
        values = [f"{folder}/{next(self._numbers):032x}.jpg" for _ in range(files)]
        for value in values:
            (self._root / value).touch()
        return values

    async def _lease_and_release(self, values: Sequence[str], state_of_rows: str) -> None:
        requests = [garbagetruck.LeaseRequest(resource=each, ttl="1h", cleanup=f"media:path={each}") for each in values]
        leases = [each for each in await self._truck.acquire_many(requests) if isinstance(each, garbagetruck.Lease)]
        assert len(leases) == len(values)
        if state_of_rows:
            await self._connection.execute(INSERT, values, state_of_rows)
        failures = await self._truck.release(leases)
        assert not any(failures)

    async def _is_place_usable(self) -> bool:
        return any(not place.blocked_because for handler in await self._truck.handlers() for place in handler.places)

    async def _until_nothing_is_tracked(self) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while await anext(aiter(self._truck.cleanups.list(page_size=1)), None):  # noqa: ASYNC110 - as above
                await asyncio.sleep(10 * POLL_S)

    async def _measure_state_mib(self) -> float:
        file = self._root.with_name(f"{next(self._numbers)}.snapshot")
        flags = ["--endpoints", self._cluster.endpoints, "--timeout", "60s"]
        process = await asyncio.create_subprocess_exec(
            *GARBAGETRUCK, "snapshot", "save", file, *flags, stdout=asyncio.subprocess.DEVNULL
        )
        await process.wait()
        return file.stat().st_size / MIB


def declare(root: Path) -> dict[str, Any]:
    options = {"place": str(root / "photos"), "prefix": "photos/", "columns": ["photos.key"]}
    return {"photos": options | {"pending": {"photos": "state = 'pending'"}, "undo_window": "0s", "rows_max": 10**9}}


def format_handlers(root: Path, server: EmbeddedPostgres) -> str:
    secret = root.with_name("dsn")
    secret.write_text(server.dsn.replace("@", f":{server.password_file.read_text(encoding='utf-8')}@"))
    secret.chmod(0o600)
    app = {"kind": "sql", "dsn": {"file": str(secret)}, "references": declare(root)}
    return tomlkit.dumps({"handlers": {"media": {"kind": "file", "roots": [str(root)], "trash": "0s"}, "app": app}})


async def measure(root: Path, server: EmbeddedPostgres, files: int, rounds: int, referenced: int) -> list[Row]:
    connection = await asyncpg.connect(server.dsn, password=server.password_file.read_text(encoding="utf-8"))
    cluster = Throwaway(handlers=format_handlers(root, server))
    try:
        await connection.execute(CREATE_TABLE)
        await connection.execute(format_migration(read_declarations("app", declare(root)), USER))
        cluster.start()
        async with garbagetruck.connect(
            cluster.endpoints, timeout=60, namespace="default", token="", tls=False
        ) as truck:
            bench = Bench(root, cluster, truck, connection)
            await bench.prepare()
            rates = await bench.measure_rates(files, rounds) if rounds else []
            return rates + (await bench.measure_memory(referenced) if referenced else [])
    finally:
        cluster.stop()
        await connection.close()


def main() -> None:
    given = [int(each) for each in sys.argv[1:]]
    with tempfile.TemporaryDirectory(prefix="garbagetruck-references-") as folder:
        Path(folder).chmod(0o711)  # the server has an account of its own if this runs as root
        root = Path(folder, "media").resolve()
        for each in ("photos", "other"):
            (root / each).mkdir(parents=True)
        with EmbeddedPostgres(Path(folder, "server"), find_binaries()) as server:
            rows = asyncio.run(measure(root, server, *given, *SIZES_DEFAULT[len(given) :]))
    print(json.dumps({"figures": rows}))


if __name__ == "__main__":
    main()
