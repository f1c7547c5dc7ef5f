"""What remains in a real MinIO after a cleanup is told by the history, `explain` and the console (I13)."""

from urllib.parse import quote

import aiohttp
import pytest

from tests.end_to_end.rows.commands import run
from tests.end_to_end.rows.staging import cleaning
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, MinioServer
from tests.integration.cleanup.stores import bucket_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

HANDLER = """
[handlers.blobs]
kind = "s3"
endpoint_url = "{url}"
fence = "none"
buckets = {{ media = ["tmp/"] }}
credentials = {{ access_key_id = {{ file = "{folder}/id" }}, secret_access_key = {{ file = "{folder}/secret" }} }}
"""


@pytest.fixture
def minio(tmp_path):
    (tmp_path / "id").write_text(ACCESS_KEY_ID)
    (tmp_path / "secret").write_text(SECRET_ACCESS_KEY)
    with MinioServer(tmp_path / "minio") as server:
        yield server


async def assert_told(cluster, truck, name, outcome, note):
    async def rows():
        return (await truck.cleanups.history(resource=name)).rows

    (row,) = await eventually(rows)
    assert (row.outcome.value, note in row.reason) == (outcome, True)
    summary = (await truck.resources.explain(name)).summary
    assert (note in summary, "as is normal" in summary) == (True, False)
    for command in ("cleanup history", f"resource explain {name}"):
        assert note in await run(cluster, f"garbagetruck {command}", COLUMNS="400")
    for path in (f"r/default/{quote(name, safe='')}", "history?ns=default"):
        async with aiohttp.request("GET", f"http://{cluster.nodes['n1'].http}/{path}") as page:
            assert note in await page.text(), path


async def test_i13_versions_and_parts_that_remain_are_told(minio, tmp_path):
    handler = HANDLER.format(url=minio.url, folder=tmp_path)
    async with (
        bucket_of(minio, versioned=True, name="media") as bucket,
        cleaning(tmp_path, "", handler, nodes=1) as (cluster, truck),
    ):
        lease = await truck.acquire("photo", ttl=60, grace="1h", cleanup="blobs:key=tmp/photo")
        await bucket.write("tmp/photo")
        await truck.release(lease)
        assert "old versions remain" in await run(cluster, "garbagetruck cleanup now photo --reason 4711 --yes")
        await assert_told(cluster, truck, "photo", "deleted", "old versions remain")

        async with truck.temp_file("s3://media/tmp/") as dataset:
            await bucket.write(f"{dataset.key}/part-0.parquet")
            (name,) = [each.name async for each in truck.resources.list()]
        await assert_told(cluster, truck, name, "already_gone", "objects remain below the key")
        assert await bucket.keys() == {f"{dataset.key}/part-0.parquet"}


async def test_i13_versions_that_any_of_several_cleanups_leaves_are_told(minio, tmp_path):
    handler = HANDLER.format(url=minio.url, folder=tmp_path)
    async with (
        bucket_of(minio, versioned=True, name="media") as bucket,
        cleaning(tmp_path, "", handler, nodes=1) as (cluster, truck),
    ):
        told = []
        for order in (1, -1):
            await bucket.write(f"tmp/photo{order}")
            cleanups = [f"blobs:key=tmp/photo{order}", f"file:path=photo{order}"][::order]
            await truck.release(await truck.acquire(f"photo{order}", ttl=60, grace="1h", cleanup=cleanups))
            told.append(await run(cluster, f"garbagetruck cleanup now photo{order} --reason 4711 --yes"))
            told.append((await truck.resources.explain(f"photo{order}")).summary)
        assert ["old versions remain" in each for each in told] == [True] * 4, told


async def test_i20_erase_deletes_the_versions_that_a_cleanup_left(minio, tmp_path):
    handler = HANDLER.format(url=minio.url, folder=tmp_path)
    async with (
        bucket_of(minio, versioned=True, name="media") as bucket,
        cleaning(tmp_path, "", handler, nodes=1) as (cluster, truck),
    ):
        for key in ("tmp/photo", "tmp/photo", "tmp/photo2", "tmp/untracked", "tmp/untracked"):
            await bucket.write(key)
        await truck.release(await truck.acquire("photo", ttl=60, grace="1h", cleanup="blobs:key=tmp/photo"))
        assert "`erase`" in await run(cluster, "garbagetruck cleanup now photo --reason 4711 --yes")
        before = await bucket.versions()

        await run(cluster, "garbagetruck erase s3://media/tmp/photo --reason 4711 --dry-run")
        assert await bucket.versions() == before
        await run(cluster, "garbagetruck erase s3://media/tmp/photo --reason 4711 --yes")
        await truck.erase("s3://media/tmp/untracked", reason="4711")
        assert [key for key, _ in await bucket.versions()] == ["tmp/photo2"]
        await truck.acquire("again", ttl=60, cleanup="blobs:key=tmp/untracked")
