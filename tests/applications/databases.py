"""Creates an application's database on a real server, with a role that can only read it."""

from collections.abc import Callable
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import urlsplit

import psycopg

from tests.support.applications import postgres_url
from tests.support.mysql import PASSWORD, running_server


class SiteDatabase(NamedTuple):
    owner_url: str
    """The address with which the application writes."""
    reader_url: str
    """The address of a role that can only read."""
    fingerprint: Callable[[], object]
    """Returns something that differs once a table or a row has changed."""


@contextmanager
def create_in_postgres():
    with postgres_url() as owner, psycopg.connect(owner, autocommit=True) as connection:
        connection.execute(f"CREATE ROLE reader LOGIN PASSWORD '{PASSWORD}'")
        connection.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader")
        parts = urlsplit(owner)
        reader = parts._replace(netloc=f"reader:{PASSWORD}@{parts.hostname}:{parts.port}").geturl()
        dump = "SELECT schema_to_xml_and_xmlschema('public', true, false, '')::text"
        yield SiteDatabase(owner, reader, lambda: connection.execute(dump).fetchone())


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
            tables = ", ".join(name for (name,) in server.run("SHOW TABLES", database="site"))
            return server.run(f"CHECKSUM TABLE {tables}", database="site")

        yield SiteDatabase(server.dsn(owner, "site"), server.dsn(reader, "site"), fingerprint)
