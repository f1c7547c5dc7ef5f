"""Runs the commands of docs/operations/undo.md for objects and rows, on real stores."""

import asyncio
import os
import tomllib
from datetime import UTC, datetime

import asyncpg
import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from tests.cluster_fixtures import pages
from tests.integration.cleanup import databases
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, MinioServer
from tests.integration.cleanup.stores import attempt, bucket_of
from tests.programs import program
from tests.support.waiting import eventually

PAGE = ROOT / "docs/operations/undo.md"
MISTAKE_AT = "2026-12-23T01:00"
PREPARE_BUCKET, UNDO_OBJECTS = (each.commands for each in pages.blocks(PAGE) if each.heading == "Objects")
(ERASE_VERSIONS,) = (
    each.commands for each in pages.blocks("docs/reference/handlers/s3.md") if each.heading == "Versions"
)
PREPARE_TABLE, PURGE_ROWS, UNDO_ROWS = blocks(PAGE, "sql")
ODD_KEYS = ("tmp/a b", 'tmp/it\'s "$HOME"', "tmp/größe+1%20&<")


def now():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S")


async def next_second():
    """A time that is later than all that has happened."""
    before = now()
    await eventually(lambda: now() > before)
    return now()


async def run_aws(bucket, folder, commands, since=MISTAKE_AT):
    """`aws` knows only this bucket's server, and the test's keys."""
    variables = {
        "PATH": os.pathsep.join([str(program("aws").parent), str(program("jq").parent), os.environ["PATH"]]),
        "AWS_ACCESS_KEY_ID": ACCESS_KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET_ACCESS_KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    assert all(each.count("aws ") == each.count("aws s3api ") for each in commands)
    replace = {"aws s3api": f"aws --endpoint-url {bucket.url} s3api", "uploads": bucket.name, MISTAKE_AT: since}
    return await asyncio.to_thread(pages.Reader(folder, "", replace, **variables).run, *commands)


@pytest.fixture(params=["none on MinIO", "etag on SeaweedFS"])
def store(request, tmp_path):
    """SeaweedFS stands in for AWS, because MinIO ignores If-Match."""
    if "MinIO" in request.param:
        with MinioServer(tmp_path / "minio") as server:
            yield server, "none"
    else:
        yield request.getfixturevalue("s3_server"), "etag"


@pytest.fixture
async def prepared(store, tmp_path):
    """A bucket that was prepared as the page says, and its handler."""
    server, fence = store
    async with bucket_of(server, versioned=False) as bucket:
        await run_aws(bucket, tmp_path, PREPARE_BUCKET)
        async with bucket.handler(fence, answer_timeout="20s") as handler:
            yield bucket, handler


async def clean(handler, **parameters):
    while (result := await attempt(handler, parameters)).verdict is Verdict.GOES_ON:
        pass
    assert result.verdict is Verdict.DONE


@pytest.mark.long
async def test_undo_restores_objects_without_overwriting(prepared, tmp_path):
    bucket, handler = prepared
    for key in (*ODD_KEYS, "tmp/earlier", "tmp/again", "tmp/twice", "other/1"):
        await bucket.write(key, key.encode())
    await clean(handler, key="tmp/earlier")
    since = await next_second()
    for key in (*ODD_KEYS, "tmp/again", "tmp/twice", "other/1"):
        await clean(handler, key=key)
    await bucket.client.delete_object(Bucket=bucket.name, Key="tmp/twice")  # as a late deletion does
    assert await bucket.keys() == set()
    await bucket.write("tmp/again", b"new")

    for _ in range(2):
        assert "Errors" not in await run_aws(bucket, tmp_path, UNDO_OBJECTS, since)

    for key in (*ODD_KEYS, "tmp/twice"):
        assert await bucket.read(key) == key.encode()
    assert await bucket.read("tmp/again") == b"new"
    for key in ("tmp/earlier", "other/1"):
        with pytest.raises(bucket.client.blocking.exceptions.NoSuchKey):
            await bucket.read(key)


@pytest.mark.long
@pytest.mark.parametrize("store", ["none on MinIO"], indirect=True)
async def test_undo_restores_over_1000_objects(prepared, tmp_path):
    bucket, handler = prepared
    keys = [f"tmp/job/{number}" for number in range(1_010)]
    for key in keys:
        await bucket.write(key, key.encode())
    since = now()
    await clean(handler, prefix="tmp/job/")
    assert await bucket.keys() == set()
    await run_aws(bucket, tmp_path, UNDO_OBJECTS, since)
    assert [(await bucket.read(key)).decode() for key in keys] == keys


@pytest.mark.long
@pytest.mark.parametrize("store", ["none on MinIO"], indirect=True)
async def test_erasure_removes_only_hidden_versions(prepared, tmp_path):
    bucket, handler = prepared

    async def stored():
        listed = await bucket.client.list_object_versions(Bucket=bucket.name)
        return sorted(each["Key"] for each in listed["Versions"])

    keys = ["tmp/users/17/leased", "tmp/users/17/photo", "tmp/users/17/photo", "tmp/users/170/photo"]
    for key in keys:
        await bucket.write(key)
    for key in keys[2:]:
        await clean(handler, key=key)
    assert await stored() == keys
    await run_aws(bucket, tmp_path, ERASE_VERSIONS)
    assert await stored() == [keys[0], keys[-1]]
    assert await bucket.keys() == {keys[0]}


@pytest.fixture
async def orders(database):
    """The page's handler, over a table with columns of several types."""
    await database.execute(
        "ALTER TABLE uploads ALTER id ADD GENERATED ALWAYS AS IDENTITY, ADD content bytea DEFAULT '\\x00ff',"
        " ADD price numeric DEFAULT 1.10, ADD tags text[] DEFAULT '{a,NULL}', ADD made timestamptz DEFAULT now()"
    )
    await database.execute(PREPARE_TABLE)
    await database.execute("INSERT INTO uploads (fencing_token, owner) VALUES (1, 'it''s'), (1, 'größe'), (1, '')")
    statement = tomllib.loads(blocks(PAGE, "toml")[0])["handlers"]["orders"]["statements"]["upload"]
    options = {"dsn": f"{database.dsn()}&search_path={database.schema}"}
    assert await databases.problems_of(database, statement, **options) == []
    async with database.handler(statement, **options) as handler:
        yield handler


async def test_undo_restores_identical_rows(database, orders):
    before = await database.execute("SELECT uploads::text FROM uploads ORDER BY id")
    for number in "123":
        assert (await databases.attempt(orders, {"id": number})).verdict is Verdict.DONE
    assert (await databases.attempt(orders, {"id": "1"})).verdict is Verdict.ALREADY_GONE
    await database.execute("UPDATE deleted_uploads SET deleted_at = now() - interval '1 day' WHERE data->>'id' = '3'")
    since = (await database.execute("SELECT (now() - interval '1 hour')::text"))[0][0]
    for _ in range(2):
        await database.execute(UNDO_ROWS.replace(f"{MISTAKE_AT}Z", since))
    assert await database.execute("SELECT uploads::text FROM uploads ORDER BY id") == before[:2]


async def test_saved_rows_survive_id_conflict_until_purge(database, orders):
    for number in "12":
        await databases.attempt(orders, {"id": number})
    await database.execute("INSERT INTO uploads OVERRIDING SYSTEM VALUE VALUES (1, 7)")
    with pytest.raises(asyncpg.UniqueViolationError):
        await database.execute(UNDO_ROWS.replace(f"{MISTAKE_AT}Z", "epoch"))
    assert await database.rows() == {1: 7, 3: 1}
    await database.execute("UPDATE deleted_uploads SET deleted_at = now() - interval '8 days' WHERE data->>'id' = '1'")
    await database.execute(PURGE_ROWS)
    assert await database.execute("SELECT data->>'id' FROM deleted_uploads") == [("2",)]
