"""`scan --bucket az://…` and the import of its result: a real node, Azurite, MinIO and the command."""

import json
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import quote

import botocore.session
import pytest
from azure.storage.blob import BlobServiceClient

from garbagetruck import Cleanup, connect_sync
from garbagetruck.cli.exits import Exit
from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from garbagetruck.testing import Cluster
from tests.integration.cleanup.azure_server import ACCOUNT, ACCOUNT_KEY, AzuriteServer
from tests.integration.cleanup.s3_server import MinioServer
from tests.support.aws import use_test_account
from tests.support.azure import forget_account

pytestmark = pytest.mark.long

ODD = ("a b+c.jpg", "100%25.jpg", "ü,{x}:key=&?#.jpg")
ALLOW_ALL = [f"--allow={each}" for each in ("empty", "unmatched", "lookalike", "majority", "unverified")]
AWS_CREDENTIALS = {key: {"env": f"AWS_{key.upper()}"} for key in ("access_key_id", "secret_access_key")}


class World:
    """The handler `blobs` has the containers `media` and `other`. `staging` has `media` of another account."""

    def __init__(self, folder, monkeypatch, stack):
        self.stack, self.folder, self.file = stack, folder, folder / "garbage.jsonl"
        accounts = f"{ACCOUNT}:{ACCOUNT_KEY};staging:{ACCOUNT_KEY}"
        server = stack.enter_context(AzuriteServer(folder / "azurite", AZURITE_ACCOUNTS=accounts))
        own = server.connection_string
        staging = own.replace(f"={ACCOUNT};", "=staging;").replace(f"/{ACCOUNT}", "/staging")
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", own)
        monkeypatch.setenv("STAGING", staging)
        self.media, self.other = self._create(own, "media"), self._create(own, "other")
        self._create(staging, "media")
        self.cluster = stack.enter_context(Cluster())
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", self.cluster.endpoints)
        both, secret = {"media": ["up/"], "other": ["up/"]}, {"env": "AZURE_STORAGE_CONNECTION_STRING"}
        self.cluster.handle("blobs", kind="azure", containers=both, connection_string=secret)
        self.cluster.handle("staging", kind="azure", containers={"media": ["*"]}, connection_string={"env": "STAGING"})
        self.truck = stack.enter_context(connect_sync(self.cluster.endpoints))

    def _create(self, connection_string, name):
        account = self.stack.enter_context(
            BlobServiceClient.from_connection_string(connection_string, api_version=API_VERSION)
        )
        return account.create_container(name)

    def write(self, *keys):
        for key in keys:
            self.media.upload_blob(key, b"content")
            self.other.upload_blob(key, b"content")

    def scan(self, references, cleanup="blobs,container=media:key={key}", *flags, store=("--bucket", "az://media/up")):
        (used := self.folder / "used.txt").write_text("\n".join([*references, ""]))
        flags = [*store, "--cleanup", cleanup, "--older-than=0s", "--import-file", self.file, "-ojson", *flags]
        return command("scan", *flags, "--", "cat", used)

    def import_and_list_deleted(self):
        before, other = (
            set(self.media.list_blob_names(response_format="xml")),
            set(self.other.list_blob_names(response_format="xml")),
        )
        imported = command("resource", "import", self.file)
        assert imported.returncode == 0, imported.stderr
        self.cluster.advance("3d")
        assert set(self.other.list_blob_names(response_format="xml")) == other
        return before - set(self.media.list_blob_names(response_format="xml"))


@pytest.fixture
def world(tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    forget_account(monkeypatch)
    with ExitStack() as stack:
        yield World(tmp_path, monkeypatch, stack)


def command(*arguments):
    argv = [Path(sys.executable).with_name("garbagetruck"), *map(str, arguments)]
    return subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)


def lease(truck, key, container="media"):
    cleanup = Cleanup("blobs", container=container, **{"prefix" if key.endswith("/") else "key": key})
    return truck.acquire(f"az://{container}/{key}", holder="app", ttl="20d", cleanup=cleanup)


def test_i1_import_of_a_scan_deletes_only_the_unexplained(world):
    planted = {name: [f"up/{name}/{name}{x}" for x in ODD] for name in ("tracked", "kept", "referenced", "unexplained")}
    leases = {
        name: [lease(world.truck, key) for key in (*planted[name], f"up/{name}/job/")] for name in ("tracked", "kept")
    }
    assert not any(world.truck.release(leases["kept"], keep_resource=True))
    lease(world.truck, planted["unexplained"][0], "other")
    references = [*planted["referenced"], "up/referenced/job/"]
    for name in ("tracked", "kept", "referenced"):
        planted[name].append(f"up/{name}/job/deep/1")
    world.write("up-old/1", *(key for keys in planted.values() for key in keys))
    world.media.upload_blob("up/referenced", b"", metadata={"hdi_isfolder": "true"})
    world.media.upload_blob("up/folder/", b"")

    scan = world.scan(references, "blobs,container={container}:key={key}", "--name=az://{container}/{key}")

    assert scan.returncode == 0, scan.stderr
    report = json.loads(scan.stdout)
    assert {name: report[name]["count"] for name in planted} == {name: len(keys) for name, keys in planted.items()}
    assert world.import_and_list_deleted() == set(planted["unexplained"])


SPELLINGS = [
    lambda key: f"az://media/{key}",
    lambda key: f"az://media/{quote(key)}",
    lambda key: f"https://{ACCOUNT}.blob.core.windows.net/media/{quote(key)}?sv=2025-01-05&sig=a%2Fb",
    lambda key: f"https://{ACCOUNT}.blob.core.windows.net/media/{quote(key, safe='')}",
    lambda key: f"abfss://media@{ACCOUNT}.dfs.core.windows.net/{key}",
    lambda key: f"media/{key}",
    quote,
]


def test_i1_blob_that_a_url_names_is_never_imported(world):
    # Each spelling has names of its own, so that no other one protects its blobs.
    used = {
        key: spell(key)
        for number, spell in enumerate(SPELLINGS)
        for key in (*(f"up/{number}{each}" for each in (*ODD, "17")), f"up/deep/{number}é.png")
    }
    world.write(*used, "up/lost.png")

    refused = world.scan(used.values(), "blobs,container=media:key={key}", "--format=lines")
    assert (refused.returncode, world.file.exists()) == (Exit.PRECONDITION, False), refused.stderr

    forced = world.scan(used.values(), "blobs,container=media:key={key}", "--format=lines", *ALLOW_ALL)
    assert forced.returncode == 0, forced.stderr
    assert world.import_and_list_deleted() == {"up/lost.png"}


def test_i1_cleanup_for_another_container_account_or_store_is_refused(world, monkeypatch):
    world.write("up/1")
    minio = world.stack.enter_context(MinioServer(world.folder / "minio"))
    monkeypatch.setenv("AWS_ENDPOINT_URL", minio.url)
    with closing(botocore.session.get_session().create_client("s3")) as s3:
        s3.create_bucket(Bucket="media")
        s3.put_object(Bucket="media", Key="up/1", Body=b"content")
    options = {"endpoint_url": minio.url, "credentials": AWS_CREDENTIALS, "fence": "none"}
    world.cluster.handle(ACCOUNT, kind="s3", buckets={"media": ["up/"]}, **options)  # its targets differ only by scheme

    for address, cleanup, remedy in (
        ("az://media/up", "blobs,container=other:key={key}", "az://media/up names the container 'media'"),
        ("az://media/up", "blobs,container=media:key={key}.bak", "whole keys"),
        ("az://media/up", "staging:key={key}", f"lists the account '{ACCOUNT}'"),
        ("az://media/up", "staging,container={bucket}:key={key}", f"lists the account '{ACCOUNT}'"),
        ("az://media/up", f"{ACCOUNT},bucket={{bucket}}:key={{key}}", "the kind `azure`"),
        ("s3://media/up", "blobs,container={bucket}:key={key}", "the kind `s3`"),
    ):
        scan = world.scan(["up/2"], cleanup, *ALLOW_ALL, store=("--bucket", address))
        assert (scan.returncode, remedy in scan.stderr, world.file.exists()) == (1, True, False), scan.stderr


def test_i1_listing_of_another_container_is_refused(world):
    (listing := world.folder / "listing.csv").write_text("container,name,modified\nother,up/1,2020-01-01\n")

    for cleanup in ("blobs,container=media:key={key}", "staging:key={key}"):
        scan = world.scan(["up/2"], cleanup, *ALLOW_ALL, store=("--listing", listing))
        assert (scan.returncode, "container={container}" in scan.stderr) == (1, True), scan.stderr
    imported = command("resource", "import", listing, "--cleanup", "blobs,container=media:key={key}")
    assert (imported.returncode, "names the container 'other'" in imported.stderr) == (1, True), imported.stderr


def test_i1_blob_that_is_used_after_the_import_stays(world):
    world.write("up/late.jpg", "up/lost.jpg")
    assert world.scan([], "blobs,container=media:key={key}", *ALLOW_ALL).returncode == 0
    assert command("resource", "import", world.file).returncode == 0

    with world.truck.use("az://media/up/late.jpg") as blob:
        blob.keep()

    world.cluster.advance("3d")
    assert list(world.media.list_blob_names(response_format="xml")) == ["up/late.jpg"]
