"""MinIO and a node with TLS and enforced grants. Each service may lease and clean only below its own prefix."""

import json
import os
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import botocore.config
import botocore.session
import tomlkit

import garbagetruck
from garbagetruck.client import CleanupSettings, SyncTruck, Tls
from garbagetruck.cluster.access.grants import new_token, token_proof
from tests.cluster_fixtures.ports import free_base_port
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import CREDENTIALS
from tests.support.waiting import until

BUCKET = "media"
PREFIXES = {"upload": "uploads/", "processing": "thumbnails/", "index": "index/"}
TICKET_HOLDER = "garbagetruck/ticket"
ALARMS = (
    "brake_engaged",
    "fleet_brake_engaged",
    "breaker_opened",
    "cleanup_failed",
    "cleanup_dead_letter",
    "hold_placed",
)
MINUTE_S = 60


@dataclass
class Deployment:
    folder: Path
    store: str
    s3: object
    endpoints: str
    admin: SyncTruck | None = None

    def variables(self, grant):
        return {
            "GARBAGETRUCK_ENDPOINTS": self.endpoints,
            "GARBAGETRUCK_TLS_AUTHORITY": str(self.folder / "cluster/tls/api-ca.pem"),
            "GARBAGETRUCK_TOKEN_FILE": str(self.folder / f"{grant}.token"),
        }

    def connect(self, grant):
        tls = Tls(authority=self.folder / "cluster/tls/api-ca.pem")
        return garbagetruck.connect_sync(self.endpoints, token=self.folder / f"{grant}.token", tls=tls, timeout=30)

    def write(self, key, content=b"a picture"):
        self.s3.put_object(Bucket=BUCKET, Key=key, Body=content)

    def objects(self):
        """All that the bucket holds. An older version, a deletion marker or an unfinished upload fails the test."""
        listed = self.s3.list_object_versions(Bucket=BUCKET)
        versions = listed.get("Versions", ())
        assert all(each["IsLatest"] for each in versions)
        assert not listed.get("DeleteMarkers")
        assert not self.s3.list_multipart_uploads(Bucket=BUCKET).get("Uploads")
        return {each["Key"]: self.s3.get_object(Bucket=BUCKET, Key=each["Key"])["Body"].read() for each in versions}

    def empty(self):
        for each in self.s3.list_object_versions(Bucket=BUCKET).get("Versions", ()):
            self.s3.delete_object(Bucket=BUCKET, Key=each["Key"], VersionId=each["VersionId"])

    def settle(self):
        """Wait until all is deleted that no long ticket protects. Return the resources that are still tracked."""

        def is_settled():
            assert not list(self.admin.list_events(types=ALARMS, all_namespaces=True))
            leases = list(self.admin.list_leases())
            if any(each.holder != TICKET_HOLDER or each.remaining < MINUTE_S for each in leases):
                return False
            return {each.name for each in self.admin.resources.list()} == {each.resource for each in leases}

        until(is_settled, period_s=0.2)
        return [each.name for each in self.admin.resources.list()]


@contextmanager
def deployed(folder):
    with MinioServer(folder / "minio") as minio, closing(_bucket(minio.url)) as s3:
        command = [sys.executable, "-c", "from garbagetruck.cli.main import main; main()", "up", "--tls"]
        command += ["--data-dir", folder / "cluster", "--nodes", "1", "--base-port", str(free_base_port(1))]
        command += ["--grants", _grants(folder), "--handlers", _handlers(folder, minio.url)]
        secrets = {name.upper(): value for name, value in CREDENTIALS.items()}
        with subprocess.Popen(command, env=os.environ | secrets, stdout=subprocess.PIPE, text=True) as up:
            try:
                assert up.stdout.readline().startswith("ready")
                nodes = json.loads((folder / "cluster/cluster.json").read_text())["nodes"]
                deployment = Deployment(folder, minio.url, s3, ",".join(each["api_tls"] for each in nodes))
                with deployment.connect("admin") as deployment.admin:
                    deployment.admin.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
                    yield deployment
            finally:
                up.terminate()


def _bucket(url):
    """Anybody may read and write its objects, so that the services need no library to sign requests."""
    keys = {f"aws_{name}": value for name, value in CREDENTIALS.items()}
    config = botocore.config.Config(s3={"addressing_style": "path"}, proxies={}, retries={"total_max_attempts": 7})
    s3 = botocore.session.get_session().create_client("s3", "us-east-1", endpoint_url=url, config=config, **keys)
    s3.create_bucket(Bucket=BUCKET)
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    actions = ["s3:GetObject", "s3:PutObject"]
    rule = {"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": f"arn:aws:s3:::{BUCKET}/*"}
    s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps({"Version": "2012-10-17", "Statement": [rule]}))
    return s3


def _grants(folder):
    grants = {"admin": {"role": "admin", "namespaces": ["*"]}}
    for name, prefix in PREFIXES.items():
        rights = {"resources": [prefix], "cleanups": [f"s3:/blobs/{BUCKET}/{prefix}"]}
        grants[name] = {"role": "client", "namespaces": ["default"], **rights}
    for name, grant in grants.items():
        (folder / f"{name}.token").write_text(token := new_token())
        grant["proofs"] = [token_proof(token)]
    (folder / "grants.toml").write_text(tomlkit.dumps(grants))
    return folder / "grants.toml"


def _handlers(folder, url):
    blobs = {"kind": "s3", "endpoint_url": url, "fence": "version", "buckets": {BUCKET: list(PREFIXES.values())}}
    blobs["credentials"] = {name: {"env": name.upper()} for name in CREDENTIALS}
    (folder / "handlers.toml").write_text(tomlkit.dumps({"handlers": {"blobs": blobs}}))
    return folder / "handlers.toml"
