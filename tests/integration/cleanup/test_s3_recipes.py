"""The recipes of docs/reference/handlers/s3.md for uploads that outlast their lease, against real stores."""

import json
import re

import aiohttp
import pytest
from botocore.exceptions import ClientError
from yarl import URL

from garbagetruck.base.durations import parse_duration_ms
from garbagetruck.cluster.cleanup.meter import AttemptEnd
from garbagetruck.cluster.machine.records import ResourceState
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.one_leader import leader_with
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import bucket_of
from tests.support.waiting import eventually

PAGE = ROOT / "docs/reference/handlers/s3.md"
KEY = "tmp/42"
BLOB = ("blobs", {"key": KEY})
SLOWEST_MS = 3_600_000


@pytest.mark.parametrize("follows_recipe", [True, False])
async def test_i4_the_grace_outlasts_a_slow_presigned_upload(versioned, follows_recipe):
    text = PAGE.read_text()
    expires_s = int(re.search(r"ExpiresIn=(\d+)", text)[1])
    grace_ms = parse_duration_ms(re.search(r'grace="(\w+)"', text)[1]) if follows_recipe else expires_s * 1_000
    place = {"Bucket": versioned.name, "Key": KEY}
    url = await versioned.client.generate_presigned_url("put_object", Params=place, ExpiresIn=expires_s)
    async with leader_with(blobs=versioned.made_handler("version")) as leader, aiohttp.ClientSession() as browser:

        async def slowly():
            yield b"first half"
            leader.use(BLOB, grace_ms=grace_ms)
            leader.ledger.advance(expires_s * 1_000 + SLOWEST_MS)
            if leader.find().state is not ResourceState.ORPHANED:
                await leader.until_over()
            yield b"other half"

        async with browser.put(
            URL(url, encoded=True), data=slowly(), headers={"Content-Length": "20"}, skip_auto_headers=["Content-Type"]
        ) as answer:
            assert answer.status == 200
        leader.ledger.advance(grace_ms)
        await leader.until_over()
    expected = ([AttemptEnd.DONE], set()) if follows_recipe else ([AttemptEnd.ALREADY_GONE], {KEY})
    assert (leader.meter.ends, await versioned.keys()) == expected


def documented_rule():
    (rule,) = blocks(PAGE, "json")
    return json.loads(rule)


async def test_store_accepts_documented_lifecycle_rule(plain):
    await plain.client.put_bucket_lifecycle_configuration(Bucket=plain.name, LifecycleConfiguration=documented_rule())
    (stored,) = (await plain.client.get_bucket_lifecycle_configuration(Bucket=plain.name))["Rules"]
    assert stored["AbortIncompleteMultipartUpload"] == {"DaysAfterInitiation": 1}


@pytest.mark.long
async def test_i14_minio_upload_expiry_spares_kept_object(tmp_path):
    (variable,) = re.findall(r"MINIO_\w+", PAGE.read_text())
    with MinioServer(tmp_path / "minio", **{variable: "5s"}, MINIO_API_STALE_UPLOADS_CLEANUP_INTERVAL="1s") as server:
        async with bucket_of(server, versioned=True) as bucket:
            with pytest.raises(ClientError):
                await bucket.client.put_bucket_lifecycle_configuration(
                    Bucket=bucket.name, LifecycleConfiguration=documented_rule()
                )

            async def unfinished():
                return (await bucket.client.list_multipart_uploads(Bucket=bucket.name, Prefix=KEY)).get("Uploads")

            async def is_aborted():
                return not await unfinished()

            async with leader_with(blobs=bucket.made_handler("version")) as leader:
                await bucket.write(KEY)
                await bucket.begin_upload(KEY)
                leader.use(BLOB, keep=True)
                leader.use(BLOB)
                await leader.until_over()
            assert await unfinished()
            await eventually(is_aborted, period_s=0.2)
            assert await bucket.read(KEY) == b"an image"
