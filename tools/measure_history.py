"""Measures the history in a folder and in PostgreSQL: `python tools/measure_history.py [ROWS]`.

It starts its own server, and removes everything afterwards. The last line has the searches' times as JSON.
"""

import asyncio
import hashlib
import json
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.embedded.server import EmbeddedPostgres, find_binaries
from garbagetruck.storage.history import HistoryRow, Position, Search
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.storage import PostgresStorage
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import Incarnation

FIRST = Incarnation(1, "first")
START_MS = 1_773_446_400_000
PERIOD_MS = 30 * 86_400_000
APPEND_ROWS = 2_000


def row(number: int, count: int) -> HistoryRow:
    name = f"uploads/{hashlib.sha256(str(number).encode()).hexdigest()[:32]}.pdf"
    return HistoryRow(
        at_ms=START_MS + number * PERIOD_MS // count,
        namespace="default",
        resource=name,
        generation=number,
        step=0,
        handler="file",
        target=f"file:/srv/{name}",
        outcome="deleted",
        last_holder="web-1",
        labels={"user": str(number % 1_000)},
    )


async def fill(storage: Storage, count: int) -> None:
    await storage.incarnations.reserve(FIRST, by="n1")
    seen, spent_s = None, 0.0
    for first in range(0, count, APPEND_ROWS):
        rows = [row(number, count) for number in range(first, min(first + APPEND_ROWS, count))]
        start_s = time.monotonic()
        seen = (await storage.history.append(FIRST, seen, Position(1, first, rows[-1].at_ms), rows)).position
        spent_s += time.monotonic() - start_s
    print(f"  append: {count / spent_s:,.0f} rows a second")


async def search(storage: Storage, label: str, wanted: Search) -> float:
    """Return the milliseconds of all pages."""
    after, found, pages_s = None, 0, list[float]()
    while after is not None or not pages_s:
        start_s = time.monotonic()
        page = await storage.history.search(wanted, after)
        pages_s.append(time.monotonic() - start_s)
        after, found = page.next_after, found + len(page.found)
    print(f"  {label}: {found:,} rows in {sum(pages_s):.3f} s; the slowest page took {max(pages_s):.3f} s")
    return 1_000 * sum(pages_s)


async def measure(storage: Storage, count: int) -> dict[str, float]:
    """Return the milliseconds of each search."""
    async with storage:
        await fill(storage, count)
        one = row(count // 2, count)
        searches = {
            "name": Search(name=one.resource),
            "prefix": Search(name_prefix=one.resource[:10]),
            "target": Search(target=f"/srv/{one.resource}"),
            "one hour": Search(since_ms=one.at_ms, until_ms=one.at_ms + 3_600_000),
            "everything": Search(name_prefix="uploads/"),
        }
        took_ms = {label: await search(storage, label, wanted) for label, wanted in searches.items()}
        start_s = time.monotonic()
        while await storage.history.expire(FIRST, START_MS + PERIOD_MS // 10):
            pass
        print(f"  expire a tenth: {time.monotonic() - start_s:.3f} s")
    return took_ms


def bytes_in(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def main(count: int) -> None:
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(1) as executor:
        root = Path(name)
        root.chmod(0o711)  # under root, the server runs as another user
        print("folder")
        in_folder = asyncio.run(measure(DirectoryStorage(root / "folder", "c", executor), count))
        print(f"  {bytes_in(root / 'folder') / count / 0.9:.0f} bytes a row")
        server = EmbeddedPostgres(root / "postgres", find_binaries())
        server.start()
        try:
            print("PostgreSQL")
            tables = next(root.glob("postgres/*/base"))
            empty_bytes = bytes_in(tables)
            settings = PostgresSettings(dsn=server.dsn, password_file=server.password_file)
            in_postgres = asyncio.run(measure(PostgresStorage(settings, "c"), count))
            print(f"  {(bytes_in(tables) - empty_bytes) / count:.0f} bytes a row")
        finally:
            server.stop()
    print(json.dumps({"figures": [{"storage": "folder", **in_folder}, {"storage": "postgres", **in_postgres}]}))


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
