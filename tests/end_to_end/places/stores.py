"""A folder or a real bucket for a place, with the words that commands need for it."""

from contextlib import closing
from types import SimpleNamespace

import botocore.session

from tests.integration.cleanup.s3_server import MinioServer

BLOBS = """
[handlers.blobs]
kind = "s3"
endpoint_url = "{url}"
fence = "none"
buckets = {{ media = ["photos/"] }}
credentials = {{ access_key_id = {{ env = "AWS_ACCESS_KEY_ID" }}, secret_access_key = {{ env = "AWS_SECRET_ACCESS_KEY" }} }}
"""


def folder_store(root):
    def write(key):
        (root / key).parent.mkdir(parents=True, exist_ok=True)
        (root / key).touch()

    scanning = ["--folder", str(root), "--prefix", "photos/", "--cleanup", "shared:path={path}"]
    return SimpleNamespace(top=f"{root}/", write=write, handlers="", cleanup="shared:path=", scanning=scanning)


def bucket_store(stack, folder):
    server = stack.enter_context(MinioServer(folder / "minio"))
    s3 = stack.enter_context(closing(botocore.session.get_session().create_client("s3", endpoint_url=server.url)))
    s3.create_bucket(Bucket="media")
    return SimpleNamespace(
        top="s3://media/",
        write=lambda key: s3.put_object(Bucket="media", Key=key, Body=b"x"),
        handlers=BLOBS.format(url=server.url),
        cleanup="blobs:key=",
        scanning=["--bucket", "s3://media/photos/", "--endpoint-url", server.url, "--cleanup", "blobs:key={key}"],
    )
