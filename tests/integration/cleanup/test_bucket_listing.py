"""`scan` lists a bucket whole, or fails: on SeaweedFS, MinIO, and a server that answers as no store should."""

import asyncio
import sys
import time

import pytest
import typer
from aiohttp import web

from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.scan.bucket import open_bucket
from garbagetruck.cli.scan.objects import Objects
from garbagetruck.cluster.handlers.s3.options import Place
from garbagetruck.survey.places import bucket as listing
from tests.integration.cleanup.crooked_store import LISTED, crooked_store
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, MinioServer
from tests.integration.cleanup.stores import bucket_of
from tests.integration.ports import reserved_port
from tests.support.aws import use_test_account

ODD = ["up/a b+c", "up/100%25", "up/ü,{x}:=&?#", "up/deep/er/1", "up/job-4/1", "up/job-4.txt", "up/a.garbagetruck-x"]
BROKEN_OFF = LISTED.replace("<KeyCount>", "<IsTruncated>true</IsTruncated><KeyCount>")


@pytest.fixture(autouse=True)
def account(monkeypatch, tmp_path):
    use_test_account(monkeypatch, tmp_path)


@pytest.fixture(params=["minio_server", pytest.param("s3_server", marks=pytest.mark.long)])
def server(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
async def store(server):
    async with bucket_of(server, versioned=isinstance(server, MinioServer)) as bucket:
        yield bucket


@pytest.fixture
async def plain(minio_server):
    async with bucket_of(minio_server, versioned=False) as bucket:
        yield bucket


def rows(address, url=""):
    with open_bucket(address, endpoint_url=url) as bucket:
        return list(Objects(bucket).rows())


async def failure(capsys, address, url):
    with pytest.raises(typer.Exit) as ended:
        await asyncio.to_thread(rows, address, url)
    return ended.value.exit_code, " ".join(capsys.readouterr().err.split())


async def test_broken_botocore_is_named(capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "botocore.config", None)
    code, said = await failure(capsys, "s3://bucket/tmp/", "")
    assert (code, "botocore cannot be imported" in said) == (1, True)


@pytest.mark.long
async def test_lists_current_objects_over_pages(store, monkeypatch, capsys):
    monkeypatch.setattr(listing, "PAGE_KEYS_MAX", 2)
    for key in (*ODD, ODD[0], "up/gone", "up-old/1", "other", "up/.garbagetruck-probe-1"):
        await store.write(key, key.encode())
    for key in ("up/folder/", "up/spark_$folder$", "up/empty"):
        await store.write(key, b"")
    await store.client.delete_object(Bucket=store.name, Key="up/gone")
    upload_id = await store.begin_upload("up/unfinished")

    with open_bucket(f"s3://{store.name}/up", endpoint_url=store.url) as bucket:
        found = list(Objects(bucket).rows())
        assert all(each.etag for each in bucket.list_objects())
        assert list(bucket.list_files()) == list(bucket.list_files())
        there = [*ODD, "up/job-4", "up/deep", "up/deep/", "other"]
        asked = [*there, "up/gone", "up/job", "up/unfinished", "up/a b", "up/empty/"]
        assert [key for key in asked if bucket.find_object(key)] == there
        assert bucket.find_object(ODD[0])[:3] in [row[1:4] for row in found]
    # MinIO would list this upload in the buckets of other tests.
    await store.client.abort_multipart_upload(Bucket=store.name, Key="up/unfinished", UploadId=upload_id)

    assert sorted((row.name, row.size) for row in found) == sorted(
        [("up/empty", 0), *((k, len(k.encode())) for k in ODD)]
    )
    assert all(abs(row.modified_s - time.time()) < 120 and row.fields == {"bucket": store.name} for row in found)
    assert not capsys.readouterr().err


@pytest.mark.long
async def test_warns_where_the_store_ends_listings_early(versioned, monkeypatch, capsys):
    monkeypatch.setattr(listing, "PAGE_KEYS_MAX", 5)
    for number in range(25):
        await versioned.write(f"up/{number:02}")
    for number in range(2, 14):
        await versioned.client.delete_object(Bucket=versioned.name, Key=f"up/{number:02}")

    assert len(rows(f"s3://{versioned.name}/up", versioned.url)) < 13, "SeaweedFS is mended: remove the warning"
    assert capsys.readouterr().err.count("counts may be too low") == 1


@pytest.mark.long
async def test_follows_the_aws_profile(plain, monkeypatch, tmp_path):
    await plain.write("a")
    profile = f"aws_access_key_id={ACCESS_KEY_ID}\naws_secret_access_key={SECRET_ACCESS_KEY}\n"
    (tmp_path / "aws-config").write_text(f"[profile scans]\n{profile}")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_PROFILE", "scans")
    monkeypatch.setenv("AWS_ENDPOINT_URL", plain.url)

    assert [row.name for row in rows(f"s3://{plain.name}")] == ["a"]


def test_a_target_names_one_key_of_one_bucket():
    with open_bucket("s3://media/up/") as bucket:
        assert all(Objects(bucket).is_target_of(key, Place("media", key).target("blobs")) for key in ODD)
        for target in (
            "s3:/blobs/other/up/1",
            "s3:/blobs/media/up/up/1",
            "s3:/blobs/media/up",
            "file:/x/media/up/1",
            "",
        ):
            assert not Objects(bucket).is_target_of("up/1", target)


@pytest.mark.parametrize("address", ["media/up", "s3://", "s3:///up", "gs://media", "s3://a b/", "s3://media/\udcff"])
def test_malformed_address_is_refused(address):
    with pytest.raises(UsageError, match="s3://media/uploads/"):
        rows(address)


async def test_each_failure_has_its_code_and_remedy(plain, capsys, monkeypatch):
    async def check(code, text, name=plain.name, url=plain.url):
        ended, said = await failure(capsys, f"s3://{name}/", url)
        assert (ended, text in said, SECRET_ACCESS_KEY in said) == (code, True, False), said

    await check(Exit.NOT_FOUND, "the bucket's name", name="no-such-bucket")
    await check(Exit.UNREACHABLE, "--endpoint-url", url=f"http://127.0.0.1:{reserved_port()}")
    await check(Exit.USAGE, "--endpoint-url", url=plain.url.removeprefix("http://"))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    await check(Exit.PERMISSION, "s3:ListBucket")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    await check(Exit.PERMISSION, "AWS_PROFILE")
    monkeypatch.setenv("AWS_PROFILE", "typo")
    await check(Exit.USAGE, "typo")


@pytest.mark.parametrize(
    ("status", "text", "problem"),
    [
        (200, "", "not a bucket listing"),
        (200, "<html><body>Sign in</body></html>", "not a bucket listing"),
        (200, LISTED[:-30], "cannot list"),
        (200, LISTED.replace("tmp/42", "other/42"), "do not begin with"),
        (200, BROKEN_OFF, "breaks off"),
        (200, BROKEN_OFF.replace("<KeyC", "<NextContinuationToken>t</NextContinuationToken><KeyC"), "breaks off"),
        (502, "<html>Bad gateway", "try again"),
        (403, "<html><body>Blocked</body></html>", "s3:ListBucket"),
    ],
    ids=["empty", "page", "cut", "prefix", "truncated", "loop", "gateway", "blocked"],
)
async def test_malformed_response_fails_listing(capsys, status, text, problem):
    async def answer(_request):
        return web.Response(status=status, text=text)

    async with crooked_store(answer, listed=None) as (url, _):
        code, said = await failure(capsys, "s3://bucket/tmp/", url)

    assert code != Exit.DONE
    assert problem in said


@pytest.mark.parametrize("written", ["2030-01-01T00:00:00", "yesterday", ""])
async def test_unclear_time_is_unknown(written):
    async with crooked_store(None, listed=LISTED.replace("2030-01-01T00:00:00.000Z", written)) as (url, _):
        (row,) = await asyncio.to_thread(rows, "s3://bucket/tmp/", url)

    assert row.modified_s is None
