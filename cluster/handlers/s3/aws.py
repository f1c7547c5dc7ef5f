"""What the `s3` handler takes from botocore: a bucket's address, the machine's credentials, and AWS's signature.

botocore sends no request to the store, so it cannot repeat or redirect one.
"""

import ssl
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import NoCredentialsError
from botocore.httpsession import get_cert_path
from botocore.session import get_session
from yarl import URL

from garbagetruck.base.reading import pem_path
from garbagetruck.cluster.handlers.s3 import google
from garbagetruck.cluster.handlers.s3.options import S3Options


@dataclass(frozen=True, slots=True)
class Address:
    """Where a bucket's requests go, and the region and service for which they are signed."""

    url: URL
    region: str
    service: str


class Account:
    """The buckets of one store, and the credentials for them. Making it reads files, and connects to nothing."""

    def __init__(self, options: S3Options) -> None:
        self._options = options
        self.addresses = _find_addresses(options)
        self.tls = _tls_context(options.tls_authority)
        given = options.credentials
        self._keys: Any = given and Credentials(given.access_key_id, given.secret_access_key, given.session_token)
        self._source: Any = None
        self.is_stale = True
        """Whether to search for credentials, as after the store has refused them."""

    def read_keys(self) -> None:
        """Bring the machine's keys up to date. Blocks, and raises what their source raises.

        botocore renews keys that expire, but by itself it searches for their source only once.
        """
        if self.is_stale:
            session = get_session()  # a session reads its files once
            session.set_config_variable("region", self._options.region)
            self._source, self.is_stale = session.get_credentials() or self._source, False
        if self._source is None:
            raise NoCredentialsError
        self._keys = self._source.get_frozen_credentials()

    def sign(self, bucket: str, method: str, url: URL, headers: Mapping[str, str], body: bytes) -> Mapping[str, str]:
        """Return `headers` with those of the signature. They include `Host`."""
        if self._options.fence == "gcs":
            return google.sign(self._keys.access_key, self._keys.secret_key, method, url, headers, body)
        request, address = AWSRequest(method, str(url), headers, body), self.addresses[bucket]
        S3SigV4Auth(self._keys, address.service, address.region).add_auth(request)
        return dict(request.headers.items())


def _find_addresses(options: S3Options) -> dict[str, Address]:
    """A presigned URL shows what botocore's rules make of partitions, FIPS, dual stack and the bucket's name."""
    config = Config(
        signature_version="s3v4",
        s3={"addressing_style": "path" if options.path_style else "virtual"},
        ignore_configured_endpoint_urls=True,
    )
    unused: dict[str, Any] = {"aws_access_key_id": "none", "aws_secret_access_key": "none"}
    endpoint_url, addresses = options.endpoint_url or None, {}
    client = get_session().create_client("s3", options.region, endpoint_url=endpoint_url, config=config, **unused)
    with closing(client):
        for bucket in options.buckets:
            url = URL(client.generate_presigned_url("head_bucket", {"Bucket": bucket}))
            _key, _day, region, service, _ = url.query["X-Amz-Credential"].split("/")
            addresses[bucket] = Address(url.with_query(None), region, service)
    return addresses


def _tls_context(authority: str) -> ssl.SSLContext:
    """Not `create_default_context`: since Python 3.13 it rejects private authorities that AWS's own tools accept."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pem_path(authority or get_cert_path(verify=True)) as path:
        context.load_verify_locations(path)
    if not authority:
        context.load_default_certs()
    return context
