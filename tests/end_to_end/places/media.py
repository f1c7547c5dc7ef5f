"""The store of a place, as its application reaches it: a folder in a root with a trash, or a bucket with versions."""

import re
import secrets
from contextlib import closing, contextmanager

import botocore.session

from garbagetruck.survey.places.interface import is_internal_file
from tests.integration.cleanup.s3_server import MinioServer


class Folder:
    def __init__(self, root):
        self.folder = root / "photos"
        self.folder.mkdir(parents=True)
        self.place = f"{self.folder}/"
        self.handler = {"kind": "file", "roots": [str(root)], "trash": "1d"}

    def write(self, name, content):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_bytes(content)

    def exists(self, name):
        return (self.folder / name).exists()

    def list_contents(self):
        """Return the contents of all photos in the root and its trash, in which the files have other names."""
        contents = (each.read_bytes() for each in self.folder.parent.rglob("*") if each.is_file())
        return {each.decode() for each in contents if re.fullmatch(rb"[\w/]+\.jpg", each)}

    def read(self, name):
        return (self.folder / name).read_bytes()

    def delete(self, name):
        (self.folder / name).unlink()

    def list_names(self):
        return {each.name for each in self.folder.iterdir() if not is_internal_file(each.name)}

    def format_cleanup(self, name):
        return f"media:path=photos/{name}"


class Bucket:
    def __init__(self, url, s3):
        self._s3 = s3
        self._name = f"media-{secrets.token_hex(4)}"
        s3.create_bucket(Bucket=self._name)
        s3.put_bucket_versioning(Bucket=self._name, VersioningConfiguration={"Status": "Enabled"})
        self.place = f"s3://{self._name}/photos/"
        self.handler = {
            "kind": "s3",
            "endpoint_url": url,
            "fence": "none",
            "buckets": {self._name: ["photos/"]},
            "credentials": {
                "access_key_id": {"env": "AWS_ACCESS_KEY_ID"},
                "secret_access_key": {"env": "AWS_SECRET_ACCESS_KEY"},
            },
        }

    def write(self, name, content):
        self._s3.put_object(Bucket=self._name, Key=f"photos/{name}", Body=content)

    def exists(self, name):
        return "Contents" in self._s3.list_objects_v2(Bucket=self._name, Prefix=f"photos/{name}")

    def list_contents(self):
        """Return the names of all objects that have a version or a delete marker."""
        pages = self._s3.get_paginator("list_object_versions").paginate(Bucket=self._name)
        keys = {each["Key"] for page in pages for kind in ("Versions", "DeleteMarkers") for each in page.get(kind, ())}
        return {each.removeprefix("photos/") for each in keys if each.endswith(".jpg")}

    def format_cleanup(self, name):
        return f"media,bucket={self._name}:key=photos/{name}"

    def read(self, name):
        with closing(self._s3.get_object(Bucket=self._name, Key=f"photos/{name}")["Body"]) as body:
            return body.read()

    def delete(self, name):
        self._s3.delete_object(Bucket=self._name, Key=f"photos/{name}")

    def list_names(self):
        listed = self._s3.list_objects_v2(Bucket=self._name).get("Contents", ())
        return {each["Key"].removeprefix("photos/") for each in listed if not is_internal_file(each["Key"])}


@contextmanager
def open_bucket(folder):
    """The environment must have the test account."""
    with (
        MinioServer(folder) as server,
        closing(botocore.session.get_session().create_client("s3", endpoint_url=server.url)) as s3,
    ):
        yield Bucket(server.url, s3)
