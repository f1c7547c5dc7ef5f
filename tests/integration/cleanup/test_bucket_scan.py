"""`scan --bucket` classifies a planted bucket exactly while uploads and keeps go on: a real node, MinIO and command."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import botocore.session
import pytest

from garbagetruck import Cleanup, LeaseRequest, connect_sync
from garbagetruck.testing import Cluster
from tests.integration.cleanup.s3_server import MinioServer
from tests.support.aws import use_test_account
from tests.support.waiting import until

CLASSES = ("tracked", "kept", "referenced", "young", "unexplained")
ODD = ("a b+c", "100%25", "ü,{x}:key=&?#")
CREDENTIALS = {key: {"env": f"AWS_{key.upper()}"} for key in ("access_key_id", "secret_access_key")}
UP = ["--bucket", "s3://media/up", "--cleanup", "blobs:key={key}"]


@pytest.fixture
def world(tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    with MinioServer(tmp_path / "minio") as server, Cluster() as cluster, connect_sync(cluster.endpoints) as truck:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", cluster.endpoints)
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "5")
        with closing(botocore.session.get_session().create_client("s3")) as s3:
            s3.create_bucket(Bucket="media")
            s3.put_bucket_versioning(Bucket="media", VersioningConfiguration={"Status": "Enabled"})
            options = {"endpoint_url": server.url, "credentials": CREDENTIALS, "fence": "version"}
            cluster.handle("blobs", kind="s3", buckets={"media": ["up/", "up-old/"]}, **options)

            def write(key, content=None):
                s3.put_object(Bucket="media", Key=key, Body=key.encode() if content is None else content)

            def keys():
                pages = s3.get_paginator("list_objects_v2").paginate(Bucket="media")
                return {each["Key"] for page in pages for each in page.get("Contents", ())}

            yield SimpleNamespace(cluster=cluster, truck=truck, s3=s3, write=write, keys=keys, folder=tmp_path)


def command(*arguments):
    argv = [Path(sys.executable).with_name("garbagetruck"), *map(str, arguments)]
    return subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)


def lease(truck, key):
    cleanup = Cleanup("blobs", **{"prefix" if key.endswith("/") else "key": key})
    return truck.acquire(key, holder="app", ttl="20d", cleanup=cleanup)


def plant(world):
    """The keys of each class. Their folder is named as the class."""
    truck = world.truck
    planted = {name: [f"up/{name}/{each}" for each in (*ODD, *range(10))] for name in CLASSES if name != "young"}
    truck.namespaces.set("team")
    for name, owner in ("tracked", truck.in_namespace("team")), ("kept", truck):
        requests = [
            LeaseRequest(resource=k, holder="app", ttl="20d", cleanup=Cleanup("blobs", key=k)) for k in planted[name]
        ]
        leases = [*owner.acquire_many(requests), lease(owner, f"up/{name}/job/")]
        if name == "kept":
            assert not any(owner.release(leases, keep_resource=True))
        planted[name].append(f"up/{name}/job/deep/1")
    planted["referenced"].append("up/referenced/album/1")
    planted["unexplained"].append("up/unexplained/back\N{NO-BREAK SPACE}up")
    others = ["up-old/1", "up/.garbagetruck-probe-1", "up/odd/a\\b", "up/unexplained/deleted"]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(world.write, [*others, *(key for keys in planted.values() for key in keys)]))
    world.write("up/unexplained/folder/", b"")
    world.s3.delete_object(Bucket="media", Key="up/unexplained/deleted")
    return planted


class Application:
    """Uploads and keeps without a pause. It also changes the bucket between the scan's listing and its references."""

    def __init__(self, world, references):
        self.world, self.references = world, references
        self.asked, self.stopped, self.uploads = world.folder / "asked", threading.Event(), 0
        self.answer = world.folder / "answer"

    @property
    def argv(self):
        return ["sh", "-c", 'touch "$0"; until [ -e "$1" ]; do sleep 0.02; done; cat "$1"', self.asked, self.answer]

    def run(self):
        world = self.world
        for self.uploads in count():
            held = lease(world.truck, key := f"up/live/{self.uploads}")
            world.write(key)
            world.truck.release(held, keep_resource=True)
            if self.asked.exists() and not self.answer.exists():
                self._answer()
            if self.stopped.is_set():
                return

    def _answer(self):
        self.world.write("up/late/new")
        self.world.write("up/young/rewritten")
        self.world.s3.delete_object(Bucket="media", Key="up/late/removed")
        (written := self.answer.with_suffix(".new")).write_text("\n".join([*self.references, "up/late/new", ""]))
        written.rename(self.answer)


@pytest.mark.long
def test_planted_bucket_is_classified_exactly(world):
    planted = plant(world) | {"young": ["up/young/rewritten"]}
    for key in "up/young/rewritten", "up/late/removed":
        world.write(key)
    references = [*planted["referenced"][:-1], "up/referenced/album/", planted["kept"][0], "up/lost", "up-old/1"]
    application, file = Application(world, references), world.folder / "garbage.jsonl"

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(application.run)
        try:
            until(lambda: application.uploads or running.done())
            before = application.uploads
            scan = command("scan", *UP, "--older-than=0s", "--import-file", file, "-ojson", "--", *application.argv)
        finally:
            application.stopped.set()
        running.result()

    assert scan.returncode == 0, scan.stderr
    assert application.uploads > before + 1
    report = json.loads(scan.stdout)
    found = {(x["prefix"], name): (x[name]["count"], x[name]["bytes"]) for x in report["prefixes"] for name in CLASSES}
    live = {name for name in CLASSES if found.pop(("up/live/", name))[0]}
    assert {"kept"} <= live <= {"tracked", "kept"}
    assert {place: amount for place, amount in found.items() if amount[0]} == {
        (f"up/{name}/", name): (len(keys), len("".join(keys).encode())) for name, keys in planted.items()
    }
    assert (report["missing"]["samples"], report["skipped"]["count"]) == (["up/lost"], 1)
    assert {json.loads(line)["resource"] for line in file.read_text().splitlines()} == set(planted["unexplained"])


@pytest.mark.long
def test_import_of_a_scan_deletes_only_the_unexplained(world):
    planted, file, used = plant(world), world.folder / "garbage.jsonl", world.folder / "used.txt"
    before = world.keys()
    used.write_text("\n".join(planted["referenced"]))

    assert json.loads(command("scan", *UP, "--references", used, "-ojson").stdout)["unexplained"]["count"] == 0
    scan = command("scan", *UP, "--older-than=0s", "--import-file", file, "--", "cat", used)
    assert scan.returncode == 0, scan.stderr
    world.cluster.advance("2d")
    assert world.keys() == before

    imported = command("resource", "import", file)
    assert imported.returncode == 0, imported.stderr
    world.cluster.advance("3d")
    assert before - world.keys() == set(planted["unexplained"])


@pytest.mark.long
def test_template_for_other_objects_is_refused(world):
    world.write("up/1")
    for template in "blobs:key=up/{key}", "blobs:key={key}.bak", "blobs:key=up-old/{key}":
        scan = command("scan", "--bucket", "s3://media/up", "--cleanup", template)
        assert scan.returncode != 0
        assert "not the scanned thing" in scan.stderr
