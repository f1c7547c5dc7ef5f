"""The file of a partition's lost row stays for one undo window, and no longer."""

import asyncio

import garbagetruck
from tests.support.references import OWNER, PHOTOS, create_database, postgres_server

PARTITIONED = """
CREATE TABLE photos (key text, state text) PARTITION BY LIST (state);
CREATE TABLE p1 PARTITION OF photos DEFAULT;
CREATE TABLE avatars (key text);
"""


def test_file_in_its_grace_outlasts_its_partition_by_the_undo_window(cluster, monkeypatch):
    with postgres_server() as server:
        database = asyncio.run(create_database(server, tables=PARTITIONED))
        monkeypatch.setenv("APP_DSN", database.dsn())
        cluster.handle("app", kind="sql", dsn={"env": "APP_DSN"}, references={"photos": PHOTOS})
        with garbagetruck.temp_file("s3://media/photos/", grace="1d") as photo:
            database.run("INSERT INTO photos VALUES ($1, 'saved')", photo.key)
        database.run("TRUNCATE p1", role=OWNER)
        cluster.advance("2d")
        cluster.advance("143h")
        assert cluster.cleanups == []
        cluster.advance("1h")
        assert [each.parameters for each in cluster.cleanups] == [{"bucket": "media", "key": photo.key}]
