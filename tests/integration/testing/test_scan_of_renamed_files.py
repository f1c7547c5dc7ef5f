"""If rows name no file because the files were renamed, every kind of scan counts them, and writes no import file."""

import asyncio
import json
import os
import time
import uuid
from contextlib import closing, nullcontext
from types import SimpleNamespace

import botocore.session
import pytest

from garbagetruck.cli.exits import Exit
from garbagetruck.testing import Cluster
from tests.integration.cleanup.s3_server import MinioServer
from tests.support.aws import use_test_account
from tests.support.references import Site
from tests.unit.cli.running import as_printed

WAYS = ["place", "place and database", "place and list", "database", "list"]
CREDENTIALS = {key: {"env": f"AWS_{key.upper()}"} for key in ("access_key_id", "secret_access_key")}


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with MinioServer(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def folder(cluster, tmp_path):
    site = Site(tmp_path)
    cluster.handle("file", **site.handlers()["file"])
    flags = f"--folder {site.media} --cleanup file:path=media/{{path}}"
    return SimpleNamespace(cluster=cluster, site=site, place=str(site.media), start="", flags=flags, write=site.write)


@pytest.fixture
def bucket(minio, tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    monkeypatch.setenv("AWS_ENDPOINT_URL", minio.url)
    name = uuid.uuid4().hex
    with closing(botocore.session.get_session().create_client("s3")) as s3, Cluster() as cluster:
        s3.create_bucket(Bucket=name)
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
        options = {"endpoint_url": minio.url, "credentials": CREDENTIALS, "fence": "none"}
        cluster.handle("blobs", kind="s3", buckets={name: ["up/"]}, **options)
        yield SimpleNamespace(
            cluster=cluster,
            site=Site(tmp_path),
            place=f"s3://{name}/up/",
            start="up/",
            flags=f"--bucket s3://{name}/up/ --cleanup blobs:key={{key}}",
            write=lambda key: s3.put_object(Bucket=name, Key=f"up/{key}", Body=b"photo"),
        )


@pytest.fixture(params=["folder", pytest.param("bucket", marks=pytest.mark.long)])
def store(request, monkeypatch):
    monkeypatch.setattr("garbagetruck.cli.commands.scan.treat_termination_as_interrupt", nullcontext)
    # A store's times have whole seconds, so the scan must begin later for the files to be old.
    monkeypatch.setattr("garbagetruck.cli.commands.scan.time", SimpleNamespace(time=lambda: time.time() + 60))
    return request.getfixturevalue(request.param)


def add_rows(store, table, *, named, renamed):
    keys = [f"{uuid.uuid4().hex}.jpg" for _ in range(named + renamed)]
    for number, key in enumerate(keys):
        store.site.run(f"INSERT INTO {table} VALUES (NULL, ?)", key)
        store.write(key if number < named else f"{uuid.uuid4().hex}.jpg")
    return keys


def scan(store, way, keys, exits, **declared):
    """Return the report, and the lines of the import file if that was written."""
    site = store.site
    found = site.root.with_name("found.jsonl")
    line = f"garbagetruck scan {store.flags} --older-than 0s --import-file {found} -o json"
    if "place" in way:
        store.cluster.handle("app", **site.handlers(place=store.place, **declared)["app"])
        store.cluster.advance(0)
    if "database" in way:
        line += f" --database sqlite:{site.database} --allow unverified"  # a prefix may hide originals
    if "list" in way:
        listed = site.root.with_name("used.txt")
        listed.write_text("".join(f"{store.start}{each}\n" for each in keys))
        os.utime(listed, (time.time() + 60,) * 2)
        line += f" --references {listed}"
    ran = asyncio.run(as_printed(f"{line} --endpoints {store.cluster.endpoints}", exits))
    return json.loads(ran.stdout), found.read_text().splitlines() if found.exists() else None


@pytest.mark.parametrize("way", WAYS)
def test_i17_renamed_files_are_not_offered_for_import(store, way):
    keys = add_rows(store, "photos", named=30, renamed=10)
    report, lines = scan(store, way, keys, Exit.PRECONDITION)
    assert (report["missing"]["count"], report["unexplained"]["count"], lines) == (10, 10, None)
    assert report["doubts"].keys() - {"unverified"} == {"unmatched"}
    assert "(10 of 40" in report["doubts"]["unmatched"]


@pytest.mark.parametrize("way", WAYS)
def test_a_tenth_may_be_missing(store, way):
    keys = add_rows(store, "photos", named=36, renamed=4)
    report, lines = scan(store, way, keys, 0)
    assert (report["missing"]["count"], len(lines)) == (4, 4)


@pytest.mark.parametrize("way", [each for each in WAYS if "place" in each])
def test_i17_declared_column_whose_files_are_all_missing_is_named(store, way):
    keys = add_rows(store, "photos", named=40, renamed=0)
    add_rows(store, "posts", named=0, renamed=2)
    report, lines = scan(store, way, keys, Exit.PRECONDITION, columns=["photos.key", "posts.body"])
    assert "posts.body has values that match no file (2 of 2)" in report["doubts"]["unmatched"]
    assert report["missing"]["count"] == 2
    assert lines is None
