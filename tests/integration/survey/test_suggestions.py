"""The suggested queries run on real servers, and all suggestions together lose no file of a well-known application."""

import json
from contextlib import closing

import psycopg
import pytest

from garbagetruck.survey.databases.opening import open_database
from tests.integration.survey.layouts.databases import hold_in_memory
from tests.integration.survey.layouts.scene import draw_scene
from tests.integration.survey.layouts.well_known import WELL_KNOWN
from tests.support.applications import postgres_url
from tests.unit.survey.scanned import Scanned, open_sqlite_with
from tests.unit.survey.thumbnails import GONE, PATTERNS, USED, derive

IN_DRAFT = "photos/2026/02/café.jpg"
VALUES = {
    "photos": [*USED, "", None],
    "revisions": ["no JSON", json.dumps([{"fields": {"image": IN_DRAFT, "size": 3, "note": "a.b"}}])],
}


def check_queries(address):
    with closing(open_database(address)) as database:
        for pattern in [*PATTERNS, "cache/small/{month}/{name}"]:
            used = [*USED, IN_DRAFT]
            garbage = {*GONE, *derive(pattern, GONE)}
            scanned = Scanned(sorted([*used, *derive(pattern, used), *garbage]), database)
            assert scanned.list_going() == garbage, pattern
            assert scanned.query.keeps.files >= len(USED), pattern


def fill(connection, column):
    with connection.cursor() as cursor:
        for table, values in VALUES.items():
            cursor.execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, {column})")
            cursor.executemany(f"INSERT INTO {table} VALUES (%s, %s)", list(enumerate(values)))


def test_queries_run_on_postgres():
    with postgres_url() as url, psycopg.connect(url, autocommit=True) as connection:
        fill(connection, '"it\'s ""x"" order" varchar(200)')
        check_queries(url)


def test_queries_run_on_mysql(mysql):
    with closing(mysql.server.connect(mysql.name)) as connection:
        fill(connection, "`it's ``%`` order` varchar(200) CHARACTER SET latin1")
    check_queries(mysql.dsn)


@pytest.mark.parametrize("name", WELL_KNOWN)
def test_suggestions_lose_nothing_and_free_what_they_say(name, seed, tmp_path):
    scene = draw_scene(WELL_KNOWN[name], seed)
    values = {column.label: own for column, own in hold_in_memory(scene, scene.rows_after, "").values.items()}
    with closing(open_sqlite_with(tmp_path / "app.db", values)) as database:
        scanned = Scanned(scene.paths, database)
        going = scanned.list_going()
    assert going.isdisjoint(scene.in_use)
    assert len(going) == (scanned.unnamed.frees.files if scanned.unnamed else 0)
