"""`garbagetruck scan --database` with real servers: PostgreSQL, MinIO and Azurite."""

import json
import tempfile
from contextlib import closing
from pathlib import Path

import botocore.session
import psycopg
import pytest
from azure.storage.blob import BlobServiceClient

from garbagetruck.cli.exits import Exit
from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from garbagetruck.storage.embedded.server import HOST, EmbeddedPostgres
from garbagetruck.survey.places.folder import FolderPlace
from tests import programs
from tests.integration.cleanup.azure_server import AzuriteServer
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.scan.applications import PHOTOS, insert, read_classes
from tests.support.aws import use_test_account
from tests.support.azure import forget_account

PASSWORD = "of-a-reader"
SCHEMA = f"""
    CREATE ROLE reader LOGIN PASSWORD '{PASSWORD}';
    CREATE TABLE photos AS SELECT unnest(ARRAY{PHOTOS}) AS key;
    CREATE TABLE revisions AS SELECT '{{"body": "see photos/draft.jpg"}}'::jsonb AS content;
    GRANT SELECT ON photos TO reader;
"""
NAMED_KEYS = sorted(f"up/{each}" for each in [*PHOTOS, "photos/a b+ü.jpg"])
LOST_KEY = "up/photos/100%25 lost.jpg"
KEYS = [*NAMED_KEYS, LOST_KEY, "up-old/other.jpg"]
CREDENTIALS = {key: {"env": f"AWS_{key.upper()}"} for key in ("access_key_id", "secret_access_key")}


@pytest.fixture
def postgres():
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as name:
        Path(name).chmod(0o711)
        with (
            EmbeddedPostgres(Path(name, "server"), programs.postgres(), durable=False) as server,
            psycopg.connect(server.dsn, password=server.password_file.read_text(), autocommit=True) as owner,
        ):
            owner.execute(SCHEMA)
            yield owner, f"postgresql://reader:{PASSWORD}@{HOST}:{server.port}/postgres"


def test_postgres_is_checked_before_the_listing_and_its_password_shows_nowhere(site, postgres, monkeypatch):
    owner, dsn = postgres
    site.plant(*PHOTOS, "photos/draft.jpg", "photos/lost.jpg")
    with monkeypatch.context() as patch:
        patch.setattr(FolderPlace, "list_files", lambda _: pytest.fail("the listing began"))
        forbidden = site.run(f"scan --folder root --database {dsn}", Exit.PERMISSION)
    assert "revisions" in forbidden.stderr
    wrong = site.run(f"scan --folder root --database {dsn.replace(PASSWORD, PASSWORD * 2)}", Exit.PERMISSION)
    owner.execute("GRANT SELECT ON revisions TO reader")
    ran = site.run(f"scan --folder root --database {dsn} --declare handlers.toml -o json")
    assert read_classes(ran.stdout) == {
        "referenced": sorted(PHOTOS),
        "mentioned": ["photos/draft.jpg"],
        "unexplained": ["photos/lost.jpg"],
    }
    assert PASSWORD not in forbidden.output + wrong.output + ran.output + Path("handlers.toml").read_text()


def scan_and_import(site, bucket, cleanup):
    """Take a first look at the bucket, and then let the cluster delete what it finds."""
    insert("photos.key", *(f"https://cdn.example/{each}" for each in NAMED_KEYS))
    looked = site.run(f"scan --bucket {bucket} --database sqlite:app.db --declare handlers.toml -o json")
    assert read_classes(looked.stdout) == {"referenced": NAMED_KEYS, "unexplained": [LOST_KEY]}
    assert [each["prefix"] for each in json.loads(looked.stdout)["prefixes"]] == ["up/photos/"]
    assert f'place = "{bucket}/"' in Path("handlers.toml").read_text()
    site.scan(
        "--database sqlite:app.db --import-file garbage --allow unverified", store=f"--bucket {bucket}", cleanup=cleanup
    )
    site.run("resource import garbage")
    site.cluster.advance("2d")


def test_only_the_unexplained_object_of_s3_is_deleted(site, tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    with MinioServer(tmp_path / "minio") as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        with closing(botocore.session.get_session().create_client("s3")) as s3:
            s3.create_bucket(Bucket="media")
            for key in KEYS:
                s3.put_object(Bucket="media", Key=key, Body=b"x")
            options = {"endpoint_url": server.url, "credentials": CREDENTIALS, "fence": "none"}
            site.cluster.handle("blobs", kind="s3", buckets={"media": ["up/"]}, **options)
            scan_and_import(site, "s3://media/up", "blobs,bucket=media:key={key}")
            left = {each["Key"] for each in s3.list_objects_v2(Bucket="media")["Contents"]}
    assert set(KEYS) - left == {LOST_KEY}


@pytest.mark.long
def test_only_the_unexplained_blob_of_azure_is_deleted(site, tmp_path, monkeypatch):
    forget_account(monkeypatch)
    with AzuriteServer(tmp_path / "azurite") as server:
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", server.connection_string)
        with BlobServiceClient.from_connection_string(server.connection_string, api_version=API_VERSION) as account:
            media = account.create_container("media")
            for key in KEYS:
                media.upload_blob(key, b"x")
            secret = {"env": "AZURE_STORAGE_CONNECTION_STRING"}
            site.cluster.handle("blobs", kind="azure", containers={"media": ["up/"]}, connection_string=secret)
            scan_and_import(site, "az://media/up", "blobs,container=media:key={key}")
            left = set(media.list_blob_names(response_format="xml"))
    assert set(KEYS) - left == {LOST_KEY}
