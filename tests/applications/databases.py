"""Creates an application's database on a real server, with a role that can only read it."""

import subprocess
from collections.abc import Callable
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import urlsplit

import psycopg

from tests import programs
from tests.support.applications import postgres_url
from tests.support.mysql import PASSWORD, running_server


class SiteDatabase(NamedTuple):
    owner_url: str
    """The address with which the application writes."""
    reader_url: str
    """The address of a role that can only read."""
    fingerprint: Callable[[], object]
    """Returns something that differs once a row or the schema has changed."""


@contextmanager
def create_in_postgres():
    with postgres_url() as owner, psycopg.connect(owner, autocommit=True) as connection:
        connection.execute(f"CREATE ROLE reader LOGIN PASSWORD '{PASSWORD}'")
        connection.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader")
        connection.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON SEQUENCES TO reader")  # for pg_dump
        parts = urlsplit(owner)
        reader = parts._replace(netloc=f"reader:{PASSWORD}@{parts.hostname}:{parts.port}").geturl()
        dump = [programs.postgres().folder / "pg_dump", "--restrict-key=same", reader]
        yield SiteDatabase(owner, reader, lambda: subprocess.check_output(dump))


@contextmanager
def create_in_mariadb():
    with running_server() as server:
        owner, reader = server.create_user(), server.create_user()
        server.run(
            "CREATE DATABASE site CHARACTER SET utf8mb4",
            f"GRANT ALL ON site.* TO {owner}",
            f"GRANT SELECT ON site.* TO {reader}",
        )

        def fingerprint():
            tables = [name for (name,) in server.run("SHOW TABLES", database="site")]
            questions = [f"SHOW CREATE TABLE {each}" for each in tables]
            questions += ["SHOW TRIGGERS", f"CHECKSUM TABLE {', '.join(tables)}"]
            return [server.run(each, database="site") for each in questions]

        yield SiteDatabase(server.dsn(owner, "site"), server.dsn(reader, "site"), fingerprint)
