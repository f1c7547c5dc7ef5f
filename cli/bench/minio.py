"""Runs a temporary MinIO server on loopback, with one versioned bucket, for the benchmarks of S3 cleanups.

All methods block.
"""

import base64
import contextlib
import hashlib
import http.client
import json
import os
import re
import secrets
import shutil
import subprocess
import time
from collections import Counter
from http import HTTPStatus
from itertools import batched
from pathlib import Path

lazy from botocore import auth, awsrequest, credentials  # botocore is optional: it is in the extra `s3`

from garbagetruck.chaos.processes.lifetime import wrap_command_to_die_with_parent
from garbagetruck.cli.bench.load import BenchError
from garbagetruck.cluster.local.ports import free_base_port

HANDLER = "blobs"
BUCKET = "bench"
USER = "bench"
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
TIMEOUT_S = 60.0
POLL_S = 0.05
_REQUESTS = re.compile(r'^minio_api_requests_total\{name="(\w+)".* (\S+)$', re.MULTILINE)


class Minio:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._bucket = folder / "data" / BUCKET
        self._address = f"127.0.0.1:{free_base_port(1) + 1}"
        self._password = secrets.token_hex(16)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, "MinIO must be started first"
        return self._process.pid

    @property
    def handler_toml(self) -> str:
        """The TOML configuration of an `s3` handler for the bucket. It sets only the required options."""
        user, password = (json.dumps(str(self._folder / name), ensure_ascii=False) for name in ("user", "password"))
        return (
            f'[handlers.{HANDLER}]\nkind = "s3"\nendpoint_url = "http://{self._address}"\nfence = "version"\n'
            f'buckets = {{ {BUCKET} = ["*"] }}\n'
            f"credentials = {{ access_key_id = {{ file = {user} }}, secret_access_key = {{ file = {password} }} }}\n"
        )

    def start(self) -> None:
        """Start MinIO, and create the versioned bucket. Raise `BenchError` if that fails."""
        self._folder.mkdir(mode=0o700)
        (self._folder / "user").write_text(USER, encoding="ascii")
        (self._folder / "password").write_text(self._password, encoding="ascii")
        variables = {
            "HOME": self._folder,
            "MINIO_ROOT_USER_FILE": self._folder / "user",
            "MINIO_ROOT_PASSWORD_FILE": self._folder / "password",
            "MINIO_UPDATE": "off",
            "MINIO_CALLHOME_ENABLE": "off",
            "MINIO_BROWSER": "off",
            "MINIO_PROMETHEUS_AUTH_TYPE": "public",
        }
        command = [shutil.which("minio") or "minio", "server", f"--address={self._address}", str(self._bucket.parent)]
        with (self._folder / "log").open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603  # the program on the user's PATH
                wrap_command_to_die_with_parent(command, variables), stdout=log, stderr=log, start_new_session=True
            )
        deadline_s = time.monotonic() + TIMEOUT_S
        while not self._is_ready():
            if self._process.poll() is not None or time.monotonic() > deadline_s:
                raise BenchError(f"MinIO did not start: {(self._folder / 'log').read_text(errors='replace').strip()}")
            time.sleep(POLL_S)
        self._request("PUT", f"/{BUCKET}")
        self._request("PUT", f"/{BUCKET}?versioning=", VERSIONING)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def create_objects(self, prefix: str, count: int) -> None:
        """Create `count` small objects under the prefix.

        Only the first is uploaded. The others are copies of MinIO's file on disk, because uploading each would take
        minutes.
        """
        self._request("PUT", f"/{BUCKET}/{prefix}0", b"garbage\n")
        stored = (self._bucket / prefix / "0" / "xl.meta").read_bytes()
        for number in range(1, count):
            folder = self._bucket / f"{prefix}{number}"
            folder.mkdir()
            (folder / "xl.meta").write_bytes(stored)

    def delete_objects(self, prefix: str, count: int) -> None:
        """Delete the objects that `create_objects` created, directly with `DeleteObjects` requests of the maximum size.

        The objects are copies of one file, so they all have the same version id.
        """
        version = re.findall("<VersionId>.*?</VersionId>", self._request("GET", f"/{BUCKET}?versions=").decode())[0]
        for numbers in batched(range(count), 1_000):
            objects = "".join(f"<Object><Key>{prefix}{number}</Key>{version}</Object>" for number in numbers)
            self._request("POST", f"/{BUCKET}?delete=", f"<Delete>{objects}</Delete>".encode())

    def request_counts(self) -> Counter[str]:
        """Return how many requests MinIO has served, by its name for each S3 operation."""
        metrics = self._request("GET", "/minio/metrics/v3/api/requests").decode()
        return Counter({name: int(float(count)) for name, count in _REQUESTS.findall(metrics)})

    def is_empty(self) -> bool:
        """Return True if the bucket has no object versions, neither in its listing nor on disk."""
        listed = self._request("GET", f"/{BUCKET}?versions=")
        return b"<Key>" not in listed and not any(files for _, _, files in os.walk(self._bucket))

    def _is_ready(self) -> bool:
        with contextlib.suppress(BenchError):
            return bool(self._request("GET", "/"))
        return False

    def _request(self, method: str, path: str, body: bytes = b"") -> bytes:
        """Send a signed HTTP request to MinIO, and return the response body.

        botocore is used only for signing, because its client would also read the user's own AWS settings.
        """
        digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        request = awsrequest.AWSRequest(method, f"http://{self._address}{path}", {"Content-MD5": digest}, body)
        auth.S3SigV4Auth(credentials.Credentials(USER, self._password), "s3", "us-east-1").add_auth(request)
        try:
            with contextlib.closing(http.client.HTTPConnection(self._address, timeout=TIMEOUT_S)) as connection:
                connection.request(method, path, body, dict(request.headers))
                answer = connection.getresponse()
                content = answer.read()
        except (OSError, http.client.HTTPException) as error:
            raise BenchError(f"MinIO does not answer {method} {path}: {error}") from error
        if answer.status != HTTPStatus.OK:
            raise BenchError(f"MinIO answers {method} {path} with {answer.status}: {content.decode(errors='replace')}")
        return content
