"""The stores in which erasures race: a root with a trash, and buckets with versions. Their methods block."""

import os
from contextlib import suppress
from pathlib import Path

from botocore.exceptions import ClientError

ROOT_HANDLER = """
[handlers.documents]
kind = "file"
roots = ["{root}"]
trash = "7d"
free_space_min = "1MiB"
"""
BUCKET_HANDLER = """
[handlers.{bucket}]
kind = "s3"
endpoint_url = "{url}"
store = "minio"
fence = "{fence}"
buckets = {{ {bucket} = ["races/"] }}
credentials = {{ access_key_id = {{ env = "AWS_ACCESS_KEY_ID" }}, secret_access_key = {{ env = "AWS_SECRET_ACCESS_KEY" }} }}
"""


class Root:
    name = "a root"

    def __init__(self, root):
        self._root = root
        self.folder = str(root / "races")
        self.handler_toml = ROOT_HANDLER.format(root=root)
        Path(self.folder).mkdir(parents=True)

    def cleanup_of(self, location):
        return "documents", {"path": location}

    def write(self, location, content):
        Path(location).write_text(content)

    def read(self, location):
        with suppress(FileNotFoundError):
            return Path(location).read_text()
        return None

    def find_contents(self, prefix=""):
        """Return where each content is. The trash renames its files, so this reads all of them."""
        paths = [f"{folder}/{name}" for folder, _, names in os.walk(self._root) for name in names]
        found = {}
        for path in paths:
            with suppress(FileNotFoundError):
                found[Path(path).read_text(errors="replace")] = path
        return found


class Bucket:
    def __init__(self, s3, url, fence):
        self.name = f"a bucket with the fence {fence}"
        self._s3 = s3
        self._bucket = f"fence-{fence}"
        self.folder = f"s3://{self._bucket}/races"
        self.handler_toml = BUCKET_HANDLER.format(bucket=self._bucket, url=url, fence=fence)
        s3.create_bucket(Bucket=self._bucket)
        s3.put_bucket_versioning(Bucket=self._bucket, VersioningConfiguration={"Status": "Enabled"})

    def cleanup_of(self, location):
        return self._bucket, {"key": self._key_of(location)}

    def write(self, location, content):
        self._s3.put_object(Bucket=self._bucket, Key=self._key_of(location), Body=content.encode())

    def read(self, location):
        return self._get(Key=self._key_of(location))

    def find_contents(self, prefix=""):
        """Return where each content is, among all versions of the objects whose names begin with the prefix."""
        pages = self._s3.get_paginator("list_object_versions").paginate(Bucket=self._bucket, Prefix=f"races/{prefix}")
        versions = [
            {"Key": each["Key"], "VersionId": each["VersionId"]} for page in pages for each in page.get("Versions", ())
        ]
        return {self._get(**each): str(each) for each in versions}

    def _key_of(self, location):
        return location.removeprefix(f"s3://{self._bucket}/")

    def _get(self, **version):
        try:
            return self._s3.get_object(Bucket=self._bucket, **version)["Body"].read().decode()
        except ClientError as error:
            if error.response["Error"]["Code"] not in ("NoSuchKey", "NoSuchVersion"):
                raise
            return None
