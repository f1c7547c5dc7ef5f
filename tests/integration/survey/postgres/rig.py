"""A database on a real server, with an administrator who changes it and a role that can only read."""

import asyncio
import secrets
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import asyncpg

from garbagetruck.storage.embedded.server import HOST, USER
from garbagetruck.survey.databases.definitions import is_definitions
from garbagetruck.survey.databases.opening import open_database

PASSWORD = "s3cret-of-a-reader"


class Session:
    """A connection of the administrator."""

    def __init__(self, server, database="postgres"):
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        password = server.password_file.read_text()
        self._connection = self._runner.run(
            asyncpg.connect(host=HOST, port=server.port, user=USER, password=password, database=database, ssl=False)
        )

    def run(self, sql):
        self._runner.run(self._connection.execute(sql))

    def ask(self, sql):
        return self._runner.run(self._connection.fetchval(sql))

    @contextmanager
    def running(self, sql):
        """Run a statement during the block, and wait for it at the end."""
        with ThreadPoolExecutor(1) as executor:
            done = executor.submit(self.run, f"SET statement_timeout = '60s'; {sql}")
            yield
            done.result()

    def close(self):
        self._runner.run(self._connection.close())
        self._runner.close()


class Rig(ExitStack):
    """The role may read every table that `run` creates in the schema `public`."""

    def __init__(self, server, encoding="UTF8"):
        super().__init__()
        self.server = server
        self.name = f"app_{secrets.token_hex(4)}"
        with closing(Session(server)) as session:
            session.run(f"CREATE DATABASE {self.name} ENCODING '{encoding}' TEMPLATE template0")
            session.run(f"CREATE ROLE {self.name} LOGIN PASSWORD '{PASSWORD}'")
        self.callback(self._drop)
        admin = self.open_session()
        self.run, self.ask = admin.run, admin.ask
        self.run(f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {self.name}")

    def open_session(self, server=None):
        return self.enter_context(closing(Session(server or self.server, self.name)))

    def get_dsn(self, port=None):
        return f"postgresql://{self.name}:{PASSWORD}@{HOST}:{port or self.server.port}/{self.name}"

    def open(self, dsn=None):
        return self.enter_context(closing(open_database(dsn or self.get_dsn())))

    def read(self):
        return read_all(self.open())

    def count_readers(self, condition="true"):
        return self.ask(f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{self.name}' AND {condition}")

    def _drop(self):
        with closing(Session(self.server)) as session:
            session.run(f"DROP DATABASE {self.name} WITH (FORCE)")


def read_all(database):
    return collect(database.read(database.list_columns()))


def collect(texts):
    """The sorted values of each table's column, by its label."""
    values = defaultdict(list)
    for text in texts:
        if not is_definitions(text.column):
            values[text.column.label] += filter(None, text.values.split(b"\0"))
    return {label: sorted(each) for label, each in values.items()}
