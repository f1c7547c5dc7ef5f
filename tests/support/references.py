"""Applications whose rows hold files: one on SQLite and a folder, and databases on a real PostgreSQL.

    def test_file_goes(cluster, tmp_path):  # `garbagetruck_cluster`
        site = Site(tmp_path).declare(cluster)  # further keywords are options of the declaration
        photo = site.upload()
        cluster.advance("1h")
        site.drop(photo)
        cluster.advance("8d")
        assert not photo.exists()

    with postgres_server() as server:  # or postgres_server(FOLDER_OF_PROGRAMS); share it between tests
        async with application_database(server) as database:  # `photos` and `avatars`, which CLEANER may read
            await database.application.execute("INSERT INTO photos (key) VALUES ('photos/1.jpg')")
            options = database.handler_options()  # for `make_sql_handler_factory`
            text = database.handler_toml(tmp_path)  # for a node's configuration, or `up --handlers`

A test without an event loop uses `database = asyncio.run(create_database(server))`, and `database.run(sql)`.
"""

import asyncio
import os
import secrets
import shutil
import sqlite3
import tempfile
import uuid
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path

import asyncpg
import tomlkit

from garbagetruck.cluster.handlers.sql.declarations import read_declarations
from garbagetruck.storage.embedded.server import HOST, USER, EmbeddedPostgres, beside_python
from tests import programs

OWNER, APPLICATION, CLEANER = "owner", "application", "cleaner"
PASSWORD = "only-for-tests"
HANDLER = "app"
TABLES = """
CREATE TABLE users (id bigint PRIMARY KEY);
CREATE TABLE photos (
    id bigserial PRIMARY KEY,
    owner bigint REFERENCES users ON DELETE CASCADE,
    key varchar(200),
    state text NOT NULL DEFAULT 'saved'
);
CREATE TABLE avatars (id bigserial PRIMARY KEY, key text);
"""
PHOTOS = {"place": "s3://media/photos/", "columns": ["photos.key", "avatars.key"]}
SITE_TABLES = """
CREATE TABLE photos (id INTEGER PRIMARY KEY, key TEXT);
CREATE TABLE posts (id INTEGER PRIMARY KEY, body TEXT);
"""


class Site:
    """An application in `folder`. `photos.key` names the files in `media`, and `posts.body` can mention them."""

    def __init__(self, folder, tables=SITE_TABLES):
        self.root = Path(folder).resolve() / "files"
        self.media = self.root / "media"
        self.media.mkdir(parents=True)
        self.database = self.root.with_name("app.db")
        self.dsn_file = self.root.with_name("app.dsn")
        self.dsn_file.write_text(f"sqlite:{self.database}")
        self.dsn_file.chmod(0o600)
        with closing(sqlite3.connect(self.database)) as connection:
            connection.executescript(tables)

    def handlers(self, **options):
        """The tables of a real `file` handler with a trash, and of the `sql` handler, with options for its place."""
        declaration = {"place": str(self.media), "columns": ["photos.key"]} | options
        return {
            "file": {"kind": "file", "roots": [str(self.root)], "trash": "7d"},
            HANDLER: {"kind": "sql", "dsn": {"file": str(self.dsn_file)}, "references": {"media": declaration}},
        }

    def declare(self, cluster, **options):
        """Give `handlers` to a cluster that skips time."""
        for name, table in self.handlers(**options).items():
            cluster.handle(name, **table)
        return self

    def run(self, sql, *arguments):
        with closing(sqlite3.connect(self.database, autocommit=True)) as connection:
            return connection.execute(sql, arguments).fetchall()

    def write(self, name=None, content=b"photo"):
        """Create a file without a row. Its default name cannot occur by chance."""
        file = self.media / (name or f"{uuid.uuid4().hex}.jpg")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        return file

    def upload(self, name=None, content=b"photo"):
        file = self.write(name, content)
        self.save(file)
        return file

    def key_of(self, file):
        return file.relative_to(self.media).as_posix()

    def save(self, file):
        self.run("INSERT INTO photos (key) VALUES (?)", self.key_of(file))

    def drop(self, file):
        self.run("DELETE FROM photos WHERE key = ?", self.key_of(file))

    def mention(self, file):
        self.run("INSERT INTO posts (body) VALUES (?)", f'<img src="/media/{self.key_of(file)}">')


@contextmanager
def postgres_server(folder_of_programs=None, *, durable=False, options=None):
    """A running server. The default programs are those in TEST_POSTGRES_PROGRAMS, the pinned ones, or the machine's."""
    folders = [folder_of_programs, os.environ.get("TEST_POSTGRES_PROGRAMS"), *beside_python()]
    named = next(filter(None, folders), None)
    binaries = programs.postgres(Path(named).resolve() if named else None)
    # Not in pytest's own folder, which is closed to the account that the server has when tests run as root.
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-postgres-"))
    folder.chmod(0o711)
    server = EmbeddedPostgres(folder / "server", binaries, durable=durable, options=options)
    server.programs = binaries.folder
    try:
        server.start()
        yield server
    finally:
        server.stop()
        shutil.rmtree(folder)


class ApplicationDatabase:
    """One database. Within `application_database`, `owner`, `application` and `cleaner` are open connections."""

    def __init__(self, server, name, references):
        self.server = server
        self.name = name
        self.references = references
        self.owner = self.application = self.cleaner = None

    @property
    def declarations(self):
        return read_declarations(HANDLER, self.references)

    def dsn(self, role=CLEANER, port=None):
        """The address with its password. `port` is that of a proxy."""
        password = self.server.password_file.read_text() if role == USER else PASSWORD
        return f"postgresql://{role}:{password}@{HOST}:{port or self.server.port}/{self.name}?sslmode=disable"

    @asynccontextmanager
    async def connect(self, role=APPLICATION):
        """A further connection. The role `USER` is the superuser."""
        connection = await asyncpg.connect(self.dsn(role), statement_cache_size=0)
        try:
            yield connection
        finally:
            await connection.close()

    def run(self, sql, *arguments, role=APPLICATION):
        """Run one statement on a connection of its own, and return its rows. This needs a thread without a loop."""

        async def fetch():
            async with self.connect(role) as connection:
                return [tuple(row) for row in await connection.fetch(sql, *arguments)]

        return asyncio.run(fetch())

    def handler_options(self, port=None):
        return {"dsn": self.dsn(CLEANER, port), "references": self.references}

    def handler_toml(self, folder, port=None):
        """The table `[handlers.app]`. Its address is written to a file in `folder`."""
        secret = Path(folder) / f"{self.name}.dsn"
        secret.write_text(self.dsn(CLEANER, port))
        secret.chmod(0o600)
        table = {"kind": "sql", "dsn": {"file": str(secret)}, "references": self.references}
        return tomlkit.dumps({"handlers": {HANDLER: table}})


@asynccontextmanager
async def _as_superuser(server):
    connection = await asyncpg.connect(server.dsn, password=server.password_file.read_text())
    try:
        yield connection
    finally:
        await connection.close()


async def create_database(server, references=None, *, tables=TABLES):
    """Create a database that lasts as long as its server. `references` has each declaration's options, by name."""
    database = ApplicationDatabase(server, f"app_{secrets.token_hex(6)}", references or {"photos": PHOTOS})
    async with _as_superuser(server) as admin:
        if not await admin.fetchval("SELECT to_regrole($1) IS NOT NULL", OWNER):
            # Fewer rounds make each connection cheaper. Before PostgreSQL 16 there is no such setting.
            await admin.execute("SELECT set_config(name, '1', false) FROM pg_settings WHERE name = 'scram_iterations'")
            for role in (OWNER, APPLICATION, CLEANER):
                await admin.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'")
        await admin.execute(f"CREATE DATABASE {database.name} OWNER {OWNER}")
    async with database.connect(OWNER) as owner:
        await owner.execute(
            f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO {APPLICATION};"
            f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {CLEANER};"
            f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON SEQUENCES TO {APPLICATION}; {tables}"
        )
    return database


@asynccontextmanager
async def application_database(server, references=None, *, tables=TABLES):
    """Like `create_database`, with a connection for each role. The database is dropped afterwards."""
    database = await create_database(server, references, tables=tables)
    try:
        async with (
            database.connect(OWNER) as database.owner,
            database.connect(APPLICATION) as database.application,
            database.connect(CLEANER) as database.cleaner,
        ):
            yield database
    finally:
        async with _as_superuser(server) as admin:
            await admin.execute(f"DROP DATABASE {database.name} WITH (FORCE)")
