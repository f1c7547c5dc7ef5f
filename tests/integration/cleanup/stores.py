"""A bucket for one test, seen past the handler, and `s3` handlers over it."""

import asyncio
import json
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from typing import Any

from botocore.config import Config
from botocore.session import get_session

from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.cluster.handlers.s3 import create_handler
from garbagetruck.cluster.handlers.s3.handler import S3Handler
from garbagetruck.cluster.handlers.s3.store import Store
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, S3Server

CREDENTIALS = {"access_key_id": ACCESS_KEY_ID, "secret_access_key": SECRET_ACCESS_KEY}
HERE = {"key": "tmp/42"}
BELOW = {"prefix": "tmp/job/"}


async def attempt(handler: S3Handler, parameters: Mapping[str, str] = HERE, *, token: int = 100) -> CleanupResult:
    """Observe and clean, as one attempt does. The result is without its size, which test_s3_sizes.py is about."""
    identity = await handler.observe(parameters)
    result = await handler.clean(call_of(handler, parameters, token=token, identity=identity))
    return replace(result, removed_bytes=None)


def note_single_deletions(monkeypatch) -> list[str]:
    """The keys that get a request of their own from now on."""
    keys, delete = [], Store.delete

    async def noting(store, bucket, found):
        keys.append(found.key)
        return await delete(store, bucket, found)

    monkeypatch.setattr(Store, "delete", noting)
    return keys


def count_requests(handler):
    """The handler's requests from now on, by their operations."""
    sent, send = Counter(), handler._connection.request

    async def counting(operation, *arguments, **named):
        sent.update([operation.title().replace("_", "")])
        return await send(operation, *arguments, **named)

    handler._connection.request = counting
    return sent


class AwaitedClient:
    """botocore's own client, whose calls run in threads."""

    def __init__(self, blocking):
        self.blocking = blocking

    def __getattr__(self, name):
        return partial(asyncio.to_thread, getattr(self.blocking, name))


class Bucket:
    """One bucket."""

    def __init__(self, client: Any, url: str, name: str) -> None:
        self.client = client
        self.url = url
        self.name = name

    async def write(self, key: str, content: bytes = b"an image") -> None:
        await self.client.put_object(Bucket=self.name, Key=key, Body=content)

    async def keep_versions(self, status: str) -> None:
        """`Enabled` or `Suspended`."""
        await self.client.put_bucket_versioning(Bucket=self.name, VersioningConfiguration={"Status": status})

    async def read(self, key: str) -> bytes:
        answer = await self.client.get_object(Bucket=self.name, Key=key)
        return await asyncio.to_thread(answer["Body"].read)

    async def begin_upload(self, key: str) -> str:
        """Begin one, with a part; answers its id."""
        upload_id = str((await self.client.create_multipart_upload(Bucket=self.name, Key=key))["UploadId"])
        await self.client.upload_part(Bucket=self.name, Key=key, UploadId=upload_id, PartNumber=1, Body=b"x" * 100)
        return upload_id

    async def keys(self) -> set[str]:
        listed = await self.client.list_objects_v2(Bucket=self.name)
        return {each["Key"] for each in listed.get("Contents", ())}

    async def versions(self) -> list[tuple[str, str]]:
        """All of them, deletion markers included: (key, version id)."""
        listed = await self.client.list_object_versions(Bucket=self.name)
        found = [*listed.get("Versions", ()), *listed.get("DeleteMarkers", ())]
        return [(each["Key"], each["VersionId"]) for each in found]

    async def uploads(self) -> set[tuple[str, str]]:
        listed = await self.client.list_multipart_uploads(Bucket=self.name)
        return {(each["Key"], each["UploadId"]) for each in listed.get("Uploads", ())}

    def made_handler(self, fence: str, **options: object) -> S3Handler:
        given: dict[str, object] = {"buckets": {self.name: ["*"]}, "credentials": CREDENTIALS, "endpoint_url": self.url}
        return create_handler({**given, "fence": fence, **options}, "blobs")

    @asynccontextmanager
    async def handler(self, fence: str, **options: object) -> AsyncIterator[S3Handler]:
        """A started handler; each stands for a process of its own."""
        handler = self.made_handler(fence, **options)
        await handler.start()
        try:
            yield handler
        finally:
            await handler.stop()


@asynccontextmanager
async def bucket_of(server: S3Server, *, versioned: bool, name: str = "") -> AsyncIterator[Bucket]:
    """A new bucket of a server. It is left behind: the server's folder goes as a whole."""
    # A server that has just started answers before it can store anything.
    config = Config(s3={"addressing_style": "path"}, proxies={}, retries={"total_max_attempts": 7})
    keys = {"aws_access_key_id": ACCESS_KEY_ID, "aws_secret_access_key": SECRET_ACCESS_KEY}
    with closing(get_session().create_client("s3", "us-east-1", endpoint_url=server.url, config=config, **keys)) as s3:
        client = AwaitedClient(s3)
        name = name or f"b-{secrets.token_hex(6)}"
        await client.create_bucket(Bucket=name)
        bucket = Bucket(client, server.url, name)
        if versioned:
            await bucket.keep_versions("Enabled")
        yield bucket


async def lockable_bucket(other):
    bucket = Bucket(other.client, other.url, f"{other.name}-locked")
    await bucket.client.create_bucket(Bucket=bucket.name, ObjectLockEnabledForBucket=True)
    return bucket


def account_without(bucket, *actions):
    """Credentials for the test's MinIO that allow everything else."""
    everywhere = ["arn:aws:s3:::*"]
    rules = [
        {"Effect": "Allow", "Action": ["s3:*"], "Resource": everywhere},
        {"Effect": "Deny", "Action": actions, "Resource": everywhere},
    ]
    return account_with(bucket, {"Version": "2012-10-17", "Statement": rules})


def account_with(bucket, document):
    """Credentials for the test's MinIO that allow only what this policy does."""
    policy = json.dumps(document)
    keys = {f"aws_{name}": value for name, value in CREDENTIALS.items()}
    sts = get_session().create_client("sts", "us-east-1", endpoint_url=bucket.url, config=Config(proxies={}), **keys)
    with closing(sts):
        role = sts.assume_role(RoleArn="arn:aws:iam::123456789012:role/cleaner", RoleSessionName="tests", Policy=policy)
    names = {"access_key_id": "AccessKeyId", "secret_access_key": "SecretAccessKey", "session_token": "SessionToken"}
    return {ours: role["Credentials"][theirs] for ours, theirs in names.items()}
