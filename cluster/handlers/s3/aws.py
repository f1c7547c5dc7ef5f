"""What the `s3` handler takes from botocore, which sends nothing to the store: addresses, credentials, signatures."""

import asyncio
import math
import ssl
import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import CredentialRetrievalError
from botocore.httpsession import get_cert_path
from botocore.session import get_session
from yarl import URL

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.reading import pem_path
from garbagetruck.cluster.handlers.blocking import run_in_daemon_thread
from garbagetruck.cluster.handlers.s3 import google
from garbagetruck.cluster.handlers.s3.errors import StoreError, one_line
from garbagetruck.cluster.handlers.s3.options import S3Options

CREDENTIALS_PAUSE_S = 1.0
"""The least time between two readings of the machine's credentials."""
CREDENTIALS_WAIT_S = 10.0
"""A reading that takes longer is left to itself, and another begins. This doubles, so that few threads hang."""


class Account:
    """The buckets of one store, and the credentials for them. Making it reads files, and connects to nothing."""

    def __init__(self, options: S3Options) -> None:
        self._options = options
        given = options.credentials
        self._given = given and Credentials(given.access_key_id, given.secret_access_key, given.session_token)
        self._source: Any = None
        self._keys: Any = None
        self._problem = ""
        self._read_at_s = 0.0
        self._patience = Backoff(CREDENTIALS_WAIT_S, math.inf)
        self.is_stale = False
        """Whether the store has refused the keys. botocore renews them, but would never search for others."""
        presigned = _presign(options)
        self.urls = {bucket: url.with_query(None) for bucket, url in presigned.items()}
        self.scopes = {bucket: url.query["X-Amz-Credential"].split("/")[2:4] for bucket, url in presigned.items()}
        """The region and the service for which a bucket's requests are signed."""
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # the default of Python 3.13 is stricter than AWS's tools
        with pem_path(options.tls_authority or get_cert_path(verify=True)) as path:
            self.tls.load_verify_locations(path)
        if not options.tls_authority:
            self.tls.load_default_certs()

    async def sign(self, bucket: str, method: str, url: URL, headers: Mapping[str, str], body: bytes) -> dict[str, str]:
        """Add the signature to `headers`, which include `Host`. Raises `StoreError` without credentials."""
        keys: Any = self._given or await self._machines_keys()
        if self._options.fence == "gcs":
            return google.sign(keys.access_key, keys.secret_key, method, url, headers, body)
        request, (region, service) = AWSRequest(method, str(url), headers, body), self.scopes[bucket]
        S3SigV4Auth(keys, service, region).add_auth(request)
        return dict(request.headers.items())

    async def _machines_keys(self) -> Any:
        """All requests share one reading. They wait for it only if the last keys are missing or were refused."""
        if time.monotonic() >= self._read_at_s:
            self._read_at_s = time.monotonic() + self._patience.next_s()
            self._reading = run_in_daemon_thread(self._read_keys)
        if self._keys is None or self.is_stale:
            await asyncio.shield(self._reading)
        if self._keys is None:
            raise StoreError(one_line(f"the machine's credentials cannot be read: {self._problem}"))
        return self._keys

    def _read_keys(self) -> None:
        source, self._source = self._source, None  # if it hangs or fails, the next reading searches anew
        try:
            if source is None or self.is_stale:
                session = get_session()  # a session reads its files once
                session.set_config_variable("region", self._options.region)
                source = session.get_credentials() or source
            self._keys = source and source.get_frozen_credentials()
            self._source = source
            self._problem = "none were found"
        except Exception as error:  # noqa: BLE001 - a source may be any program or service
            is_quoted = isinstance(error, CredentialRetrievalError)  # with the source's output, which may hold a secret
            self._keys, self._problem = None, "their source failed; try it by hand" if is_quoted else str(error)
        self._patience.reset()
        self.is_stale, self._read_at_s = False, time.monotonic() + CREDENTIALS_PAUSE_S


def _presign(options: S3Options) -> dict[str, URL]:
    """A presigned URL shows what botocore's rules make of partitions, FIPS, dual stack and a bucket's name."""
    style = {"addressing_style": "path" if options.path_style else "virtual"}
    config = Config(signature_version="s3v4", s3=style, ignore_configured_endpoint_urls=True)
    given = {"endpoint_url": options.endpoint_url or None, "aws_access_key_id": "-", "aws_secret_access_key": "-"}
    with closing(get_session().create_client("s3", options.region, config=config, **given)) as client:
        return {each: URL(client.generate_presigned_url("head_bucket", {"Bucket": each})) for each in options.buckets}
