"""A real node waits while a real MinIO retains an object, and then deletes it (I4, I13)."""

import asyncio
import sys
from datetime import UTC, datetime, timedelta

import pytest

import garbagetruck
from garbagetruck.client import ResourceState
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, MinioServer
from tests.integration.cleanup.stores import bucket_of

PATIENCE_S = 60.0
UNTIL = "2090-01-01T00:00:00Z"


@pytest.fixture
async def bucket(tmp_path):
    with MinioServer(tmp_path / "minio") as server:
        async with bucket_of(server, versioned=False) as made:
            made.name = "locked"
            await made.client.create_bucket(Bucket=made.name, ObjectLockEnabledForBucket=True)
            yield made


@pytest.fixture
def node(tmp_path, bucket):
    (tmp_path / "secret").write_text(SECRET_ACCESS_KEY)
    (tmp_path / "handlers.toml").write_text(f"""
[handlers.blobs]
kind = "s3"
endpoint_url = "{bucket.url}"
fence = "version"
buckets = {{ {bucket.name} = ["*"] }}
credentials = {{ access_key_id = "{ACCESS_KEY_ID}", secret_access_key = {{ file = "{tmp_path / "secret"}" }} }}
""")
    made = lay_out_one_node(tmp_path / "cluster", tmp_path / "handlers.toml")
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--bootstrap", "--config", made.config]
    with ready_node(command, tmp_path / "node.log"):
        yield made


async def wait_for(truck, holds):
    async with asyncio.timeout(PATIENCE_S):
        while not holds(resource := await truck.resources.get("evidence")):
            assert not resource.last_error, "no attempt fails"
            await asyncio.sleep(0.1)


@pytest.mark.long
async def test_retained_object_stays_leasable_and_then_goes(bucket, node):
    named = {"Bucket": bucket.name, "Key": "42"}
    await bucket.client.put_object(**named, Body=b"x", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=UNTIL)
    cleanup = garbagetruck.Cleanup("blobs", key="42")
    async with garbagetruck.connect(node.api, timeout=PATIENCE_S) as truck:
        for _ in range(2):
            lease = await truck.acquire("evidence", holder="tests", ttl=600, cleanup=cleanup)
            await truck.release(lease.id)
            await wait_for(truck, lambda each: each.outcome == "not_yet")
            assert UNTIL in str(await truck.resources.explain("evidence"))
        shortened = {"Mode": "GOVERNANCE", "RetainUntilDate": datetime.now(UTC) + timedelta(seconds=8)}
        await bucket.client.put_object_retention(**named, Retention=shortened, BypassGovernanceRetention=True)
        await wait_for(truck, lambda each: each.state is ResourceState.CLEANED)
        assert (await truck.resources.get("evidence")).outcome == "deleted"
    assert await bucket.versions() == []
