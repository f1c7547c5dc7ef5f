"""Uses botocore to resolve bucket URLs, load credentials and sign requests for the `s3` handler.

botocore sends no request to the store itself. `connection.py` does that.
"""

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
from garbagetruck.base.reading import FileError, check_pem_file
from garbagetruck.cluster.handlers.blocking import run_in_daemon_thread
from garbagetruck.cluster.handlers.s3 import google
from garbagetruck.cluster.handlers.s3.environment import Bundle
from garbagetruck.cluster.handlers.s3.errors import StoreError, to_single_line
from garbagetruck.cluster.handlers.s3.options import S3Options

CREDENTIALS_PAUSE_S = 1.0
"""The minimum interval between two loads of the host's AWS credentials."""
CREDENTIALS_WAIT_S = 10.0
"""How long loading the host's AWS credentials may take before a second try is started.

The slow try is not cancelled, and still occupies its thread. The timeout doubles each time, so that few threads are
left hanging.
"""


class Account:
    """The bucket URLs, credentials and TLS settings for one S3 store.

    The constructor reads files, but opens no connection.
    """

    def __init__(self, options: S3Options, bundle: Bundle | None = None) -> None:
        self._options = options
        self._configured_keys = None
        if (given := options.credentials) is not None:
            self._configured_keys = Credentials(given.access_key_id, given.secret_access_key, given.session_token)
        self._source: Any = None
        self._keys: Any = None
        self._problem = ""
        self._next_load_s = 0.0
        self._load_timeouts = Backoff(CREDENTIALS_WAIT_S, math.inf)
        self.is_stale = False
        """True if the store has rejected the credentials, so that the next load must search for new ones.

        botocore refreshes the credentials that it has found, but never searches for others.
        """
        presigned = _presign_bucket_urls(options)
        self.urls = {bucket: url.with_query(None) for bucket, url in presigned.items()}
        self.scopes = {bucket: url.query["X-Amz-Credential"].split("/")[2:4] for bucket, url in presigned.items()}
        """The signing region and service name of each bucket."""
        # Python's default TLS context is not used, because it rejects certificates that AWS's tools accept.
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(check_pem_file(options.tls_authority or get_cert_path(verify=True)))
        if not options.tls_authority:
            self.tls.load_default_certs()
        self.bundle_problem = "" if bundle is None else _trust_bundle(self.tls, bundle)
        """A warning if the bundle of AWS's tools cannot be used, and otherwise ""."""

    async def sign(self, bucket: str, method: str, url: URL, headers: Mapping[str, str], body: bytes) -> dict[str, str]:
        """Return `headers` with the request's signature added. `headers` must include `Host`.

        Raise `StoreError` if no credentials are available.
        """
        keys: Any = self._configured_keys or await self._get_host_credentials()
        if self._options.fence == "gcs":
            return google.sign(keys.access_key, keys.secret_key, method, url, headers, body)
        request = AWSRequest(method, str(url), headers, body)
        region, service = self.scopes[bucket]
        S3SigV4Auth(keys, service, region).add_auth(request)
        return dict(request.headers.items())

    async def _get_host_credentials(self) -> Any:
        """Return the AWS credentials of this host, and start reloading them in the background if a reload is due.

        Concurrent requests share one load. They wait for it only if the cached credentials are missing or were
        rejected.
        """
        if time.monotonic() >= self._next_load_s:
            self._next_load_s = time.monotonic() + self._load_timeouts.next_s()
            self._reading = run_in_daemon_thread(self._load_host_credentials)
        if self._keys is None or self.is_stale:
            await asyncio.shield(self._reading)
        if self._keys is None:
            raise StoreError(to_single_line(f"the machine's credentials cannot be read: {self._problem}"))
        return self._keys

    def _load_host_credentials(self) -> None:
        """Load the host's credentials through botocore, and record them or the reason for the failure. Blocks."""
        source = self._source
        self._source = None  # if this load hangs or fails, the next one searches for a credentials provider
        try:
            if source is None or self.is_stale:
                session = get_session()  # a new session is needed, because botocore caches the files it has read
                session.set_config_variable("region", self._options.region)
                source = session.get_credentials() or source
            self._keys = source and source.get_frozen_credentials()
            self._source = source
            self._problem = "no credentials were found"
            if self._options.fence == "gcs":
                self._problem += ' among those for AWS; for Google\'s own, set ambient_credentials = "google"'
        except Exception as error:  # noqa: BLE001 - credentials may come from any program or service
            # This kind of error quotes the output of the credentials provider, which may contain a secret.
            may_contain_secret = isinstance(error, CredentialRetrievalError)
            problem = "the credential provider failed; run it by hand to see why" if may_contain_secret else str(error)
            self._keys = None
            self._problem = problem
        self._load_timeouts.reset()
        self.is_stale = False
        self._next_load_s = time.monotonic() + CREDENTIALS_PAUSE_S


def _trust_bundle(tls: ssl.SSLContext, bundle: Bundle) -> str:
    """Add a bundle's authorities to the trusted ones. Return a warning if that fails, and otherwise "".

    AWS's tools trust nothing else. But the bundle may be meant for another store, so it must not break this one.
    """
    try:
        tls.load_verify_locations(check_pem_file(bundle.path))
    except (OSError, ValueError) as error:
        problem = error.what if isinstance(error, FileError) else f"{bundle.path} holds no certificates"
        return f"{bundle.origin} is ignored: {problem}; name a PEM file of authorities there, or remove the setting"
    return ""


def _presign_bucket_urls(options: S3Options) -> dict[str, URL]:
    """Return a presigned URL for each configured bucket.

    The URL reveals the endpoint and signing region that botocore derives from the AWS partition, the FIPS and
    dual-stack settings, and the bucket's name.
    """
    style = {"addressing_style": "path" if options.path_style else "virtual"}
    config = Config(signature_version="s3v4", s3=style, ignore_configured_endpoint_urls=True)
    given = {"endpoint_url": options.endpoint_url or None, "aws_access_key_id": "-", "aws_secret_access_key": "-"}
    session = get_session()
    if session.get_config_variable("defaults_mode").lower() == "auto":
        # This mode asks the instance's metadata service for its region, only to choose timeouts.
        session.set_config_variable("defaults_mode", "standard")
    with closing(session.create_client("s3", options.region, config=config, **given)) as client:
        return {each: URL(client.generate_presigned_url("head_bucket", {"Bucket": each})) for each in options.buckets}
