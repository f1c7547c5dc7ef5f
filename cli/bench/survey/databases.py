"""Runs the PostgreSQL server of the scenario `survey`, and fills its databases."""

import contextlib
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import asyncpg
import psutil

from garbagetruck.cli.bench.postgres import OPTIONS
from garbagetruck.cli.bench.subject import run_program
from garbagetruck.cli.bench.survey import uploads
from garbagetruck.cli.bench.survey.content import Author
from garbagetruck.cli.exits import treat_termination_as_interrupt
from garbagetruck.storage.embedded.server import (
    DATABASE,
    HOST,
    USER,
    EmbeddedPostgres,
    EmbeddedPostgresError,
    find_binaries,
)

PROGRAM = "import sys; from garbagetruck.cli.bench.survey.databases import serve; serve(sys.argv[1])"
UPLOADS = """
CREATE TABLE uploads (
    id bigint PRIMARY KEY, file varchar(100) NOT NULL, title text NOT NULL, size integer, created_at timestamptz
)
"""
NARROW_TABLES = (
    """
    CREATE TABLE users AS SELECT md5('user' || n)::uuid AS id, 'user' || n || '@example.com' AS email,
        'pbkdf2_sha256$1000000$' || encode(sha256(n::text::bytea), 'base64') AS password,
        date '2012-01-01' + n % 5000 AS joined_on, n % 7 > 0 AS is_active
    FROM generate_series(1, $1::integer) AS n
    """,
    """
    CREATE TABLE events AS SELECT n::bigint AS id, md5('user' || n % $1::integer)::uuid AS user_id,
        (ARRAY['view', 'click', 'login', 'search', 'purchase'])[1 + n % 5] AS kind,
        '/products/' || n::bigint * 7919 % 100003 AS url, timestamptz '2024-01-01' + n * interval '7.3 s' AS created_at
    FROM generate_series(1, 10 * $1::integer) AS n
    """,
    """
    CREATE TABLE order_lines AS SELECT n AS id, n / 3 AS order_id, 1 + n % 4 AS quantity,
        (n % 9973 / 100.0)::numeric(10, 2) AS price, date '2012-01-01' + n % 5000 AS shipped_on
    FROM generate_series(1, 5 * $1::integer) AS n
    """,
)
WIDE_TABLE = """
CREATE TABLE {name} (
    id serial PRIMARY KEY, key uuid DEFAULT gen_random_uuid(), body {kind}, created_at timestamptz DEFAULT now()
)
"""
FILES_PER_PAGE = 5


@dataclass(frozen=True, slots=True)
class Server:
    """A running server."""

    pid: int
    port: int
    password: str

    def make_dsn(self, database: str) -> str:
        """Return a database's address, without the password."""
        return f"postgresql://{USER}@{HOST}:{self.port}/{database}?sslmode=disable"

    def read_cpu_time_s(self) -> float:
        """Return the processor time of all its processes, including those of connections that have ended."""
        server = psutil.Process(self.pid)
        while True:
            before_s = _add_cpu_times(server)
            children = server.children()
            with contextlib.suppress(psutil.NoSuchProcess):
                children_s = sum(map(_add_cpu_times, children))
                if _add_cpu_times(server) == before_s:  # otherwise a child may have ended, and count twice or never
                    return before_s + children_s


def _add_cpu_times(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system + times.children_user + times.children_system


@contextlib.contextmanager
def run_server(folder: Path) -> Iterator[Server]:
    """Run a server during the block. A child process owns it, and stops it even if this one is killed."""
    with run_program(sys.executable, PROGRAM, [folder / "server"], folder / "server.log") as (_, announced):
        pid, port = map(int, announced.split())
        yield Server(pid, port, (folder / "server" / "password").read_text(encoding="ascii"))


def serve(folder: str) -> None:
    """Run a server until SIGTERM. Print `ready`, its pid and its port once it accepts connections."""
    try:
        server = EmbeddedPostgres(Path(folder), find_binaries(), durable=False, options=OPTIONS)
        with treat_termination_as_interrupt(), contextlib.ExitStack() as stack:
            stack.callback(server.stop)
            server.start()
            print("ready", server.pid, server.port, flush=True)  # noqa: T201
            signal.pause()
    except EmbeddedPostgresError as error:
        sys.exit(str(error))


async def read_version(server: Server) -> str:
    async with _connect(server, DATABASE) as connection:
        return str(await connection.fetchval("SHOW server_version"))


async def create_uploads(server: Server, database: str, files: int) -> None:
    """Create a database that has only the table of uploads."""
    async with _create_database(server, database) as connection:
        await _fill_uploads(connection, files)


async def create_site(server: Server, database: str, files: int) -> int:
    """Create the database of a whole site that has this many files, and return its size in bytes."""
    author = Author(files)
    pages = max(1, files // FILES_PER_PAGE)
    async with _create_database(server, database) as connection:
        await _fill_uploads(connection, files)
        for statement in NARROW_TABLES:
            await connection.execute(statement, files)
        for name, kind, bodies in (
            ("comments", "text", author.write_comments(2 * files)),
            ("pages", "text", author.write_pages(pages)),
            ("revisions", "jsonb", author.write_revisions(pages)),
        ):
            await connection.execute(WIDE_TABLE.format(name=name, kind=kind))
            await connection.copy_records_to_table(name, records=zip(bodies), columns=["body"])
        return int(await connection.fetchval("SELECT pg_database_size(current_database())"))


async def _fill_uploads(connection: asyncpg.Connection, files: int) -> None:
    def make_row(number: int) -> tuple[object, ...]:
        title = f"{uploads.WORDS[number % len(uploads.WORDS)].title()} no. {number}"
        return number, uploads.make_path(number), title, 0, uploads.find_upload_time(number)

    await connection.execute(UPLOADS)
    await connection.copy_records_to_table("uploads", records=map(make_row, filter(uploads.has_row, range(files))))


@contextlib.asynccontextmanager
async def _create_database(server: Server, database: str) -> AsyncIterator[asyncpg.Connection]:
    """Yield a connection to a new database. Afterwards do the server's housekeeping, so that no reader pays for it."""
    async with _connect(server, DATABASE) as connection:
        await connection.execute(f"CREATE DATABASE {database}")
    async with _connect(server, database) as connection:
        yield connection
        await connection.execute("VACUUM (FREEZE, ANALYZE)")
        await connection.execute("CHECKPOINT")


@contextlib.asynccontextmanager
async def _connect(server: Server, database: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(server.make_dsn(database), password=server.password)
    try:
        yield connection
    finally:
        await connection.close()
