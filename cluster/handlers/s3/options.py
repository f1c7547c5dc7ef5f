"""Parses and validates an `s3` handler's options and a cleanup's parameters, without I/O.

The parameters `bucket`, `key`, `prefix` and `upload_id` identify a *place*: an object, a prefix or an unfinished
upload. The canonical target of a place is `s3:/store/bucket/segment/segment`.

Invariants:

- A place follows the rules for keys in `handlers/buckets.py`.
- The `fence` option has no default, so the operator has to choose one.
- No error and no `repr` contains a credential.

This module does not deal with requests to the S3 store.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, override
from urllib.parse import quote

import msgspec

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.object_stores import S3
from garbagetruck.cluster.handlers import CONTROL, PLAIN_NAME, check_plain_name, reject_unknown_parameters
from garbagetruck.cluster.handlers.buckets import (
    Location,
    check_bucket_count,
    check_prefixes,
    choose_bucket,
    read_key,
    require_allowed_key,
)
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.services import require_tls_off_loopback, split_url, store_address_from_url
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    read_duration_ms,
    read_options,
    reject_empty_secret,
    serialize_store_options,
)

# -- The operator's options --------------------------------------------------------------------------------------------

OBJECTS_MAX = 10_000
CREDENTIAL_BYTES_MAX = 4_096
GOOGLE_ENDPOINT = "https://storage.googleapis.com"

_BUCKET = re.compile(r"[a-z0-9][a-z0-9._-]{1,61}[a-z0-9]", re.ASCII)
_AWS = re.compile(r"s3(?:-fips)?(?:\.dualstack)?(?:[.-][a-z]{2}(?:-[a-z]+)+-[0-9]+)?\.amazonaws\.com(?:\.cn)?")
_AWS_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn", ".api.aws")
_CREDENTIAL = re.compile(r"[\x21-\x7e]+")

Fence = Literal["version", "gcs", "etag", "none"]
FENCE_ADVICE = '"etag" for AWS, "gcs" for Google Cloud Storage, or "none" for MinIO and others'
"""The fences that messages suggest. They all leave an object's old versions alone."""


class CredentialOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The credentials that sign requests."""

    access_key_id: str
    secret_access_key: str
    session_token: str = ""

    @override
    def __repr__(self) -> str:
        return "CredentialOptions([hidden])"


class S3Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of an `s3` handler."""

    buckets: dict[str, list[str]]
    """For each bucket, the key prefixes under which objects may be deleted.

    Each prefix ends with a slash, or is `*`.
    """
    fence: Fence
    """The condition that is sent with a delete request, so that a delayed request cannot remove a newer object.

    It is the object's version id, its generation number in Google Cloud Storage, its ETag, or no condition at all.
    A deletion by version id erases every version of the key, and cannot be undone.
    """
    credentials: CredentialOptions | None = None
    """The access keys that sign requests. Required unless `ambient_credentials` is set."""
    ambient_credentials: bool | Literal["google"] = False
    """Whether to use the host's credentials, found through AWS's default credential chain.

    With `google`, they are Google's application default credentials.
    """
    endpoint_url: str = ""
    """The store's URL, as `https://HOST[:PORT]` or `http://HOST[:PORT]`.

    The default is the AWS endpoint for `region`, or Google's endpoint for Google's credentials.
    """
    region: str = "us-east-1"
    path_style: bool = True
    """Whether requests put the bucket name in the URL's path instead of in the host name."""
    tls_authority: str = ""
    """A PEM file with the CA certificates that verify the endpoint.

    The default is botocore's CAs, the system's, and the bundle of AWS's tools.
    """
    insecure_plaintext: bool = False
    """Whether an `http://` endpoint on another machine is allowed."""
    store: str = ""
    """The store's name in cleanup targets. The default is the handler's name.

    Handlers that use the same store must use the same name.
    """
    uploads: bool = True
    """Whether cleanups also abort unfinished multipart uploads. Turn this off for stores that cannot list them."""
    probe_object: bool = False
    """Whether the handler may write and delete an empty object, to test whether the store enforces `If-Match`."""
    soft_delete: bool = True
    """Whether Google's buckets may have soft delete. It matters only with an HMAC key, to which Google does not say."""
    objects_max: int = 1_000
    """The maximum number of objects, and of uploads, that one attempt removes under a prefix.

    The next attempt continues with the rest.
    """
    connect_timeout: str = "5s"
    answer_timeout: str = "10s"

    @property
    def is_for_google(self) -> bool:
        """True if the options can work only at Google Cloud Storage."""
        return self.fence == "gcs" or self.ambient_credentials == "google"


def read_s3_options(handler: str, options: Mapping[str, object]) -> S3Options:
    """Parse and validate an `s3` handler's options, without I/O. Raise `HandlerSettingsError` if they are invalid."""
    if options.get("ambient_credentials", False) not in (False, True, "google"):
        # The value is not quoted, because somebody may have put the credentials themselves there.
        remedy = 'write true for those of AWS, or "google", without a file or a key'
        raise HandlerSettingsError(handler, "ambient_credentials", "names no kind of credentials", remedy)
    if options.get("fence") is None:
        raise HandlerSettingsError(handler, "fence", "is missing", f"write {FENCE_ADVICE}")
    read = read_options(handler, options, S3Options)
    reject_empty_secret(handler, options, "tls_authority")
    if read.ambient_credentials == "google":
        read = msgspec.structs.replace(read, endpoint_url=read.endpoint_url or GOOGLE_ENDPOINT)
        _check_google_options(handler, read)
    _check_endpoint(handler, read)
    _check_buckets(handler, read.buckets)
    _check_credentials(handler, read)
    if read.store:
        check_plain_name(handler, "store", read.store)
    if not PLAIN_NAME.fullmatch(read.region):
        raise HandlerSettingsError(handler, "region", "is not the name of a region", "write it as in eu-central-1")
    if not 1 <= read.objects_max <= OBJECTS_MAX:
        raise HandlerSettingsError(handler, "objects_max", "is out of bounds", f"write 1 to {OBJECTS_MAX}")
    for option in ("connect_timeout", "answer_timeout"):
        read_duration_ms(handler, option, getattr(read, option))
    return read


def describe_stores(handler: str, options: S3Options) -> tuple[Store, ...]:
    """Return one `Store` description for each configured bucket.

    All AWS endpoints of a region serve the same buckets, so they are normalized to one host name.
    """
    server = store_address_from_url(options.endpoint_url) if options.endpoint_url else ""
    if not server or _AWS.fullmatch(server):
        server = f"s3.{options.region}.amazonaws.com"
    rest = serialize_store_options(fence=options.fence, region=options.region)
    return tuple(
        Store(bucket, f"{server}/{bucket}", S3.spell_target(options.store or handler, bucket), rest)
        for bucket in sorted(options.buckets)
    )


def _check_endpoint(handler: str, options: S3Options) -> None:
    remedy = "write https://HOST[:PORT], and put credentials in the table `credentials`"
    if not options.endpoint_url:
        if options.fence == "gcs":
            problem = 'is missing, and fence = "gcs" does not work at AWS'
            raise HandlerSettingsError(handler, "endpoint_url", problem, f"write {GOOGLE_ENDPOINT}")
        return
    parts = split_url(handler, "endpoint_url", options.endpoint_url, remedy)
    if parts.username is not None or parts.path not in ("", "/") or parts.query or parts.fragment:
        raise HandlerSettingsError(handler, "endpoint_url", "contains more than a host and a port", remedy)
    require_tls_off_loopback(handler, "endpoint_url", options.endpoint_url, is_waived=options.insecure_plaintext)


def _check_google_options(handler: str, options: S3Options) -> None:
    """Refuse what cannot work at Google, or would give its token away. Whoever reads a token can use it."""
    if options.fence not in ("gcs", "none"):
        raise HandlerSettingsError(handler, "fence", "does not work at Google Cloud Storage", 'write fence = "gcs"')
    remedy = f"leave it out, which means {GOOGLE_ENDPOINT}"
    parts = split_url(handler, "endpoint_url", options.endpoint_url, remedy)
    host = parts.hostname or ""
    if host.rstrip(".").endswith(_AWS_DOMAINS):
        raise HandlerSettingsError(handler, "endpoint_url", "would send Google's token to AWS", remedy)
    if parts.scheme == "http" and not is_loopback(host):
        problem = "would send Google's token to another machine without TLS"
        raise HandlerSettingsError(handler, "endpoint_url", problem, remedy)


def _check_buckets(handler: str, buckets: Mapping[str, list[str]]) -> None:
    check_bucket_count(handler, "buckets", buckets)
    for bucket, prefixes in buckets.items():
        option = f"buckets.{bucket}"
        if not _BUCKET.fullmatch(bucket) or ".." in bucket:
            raise HandlerSettingsError(
                handler, option, "is not the name of a bucket", "use 3 to 63 characters from a-z, 0-9, ., _ and -"
            )
        check_prefixes(S3, handler, option, prefixes)


def _check_credentials(handler: str, options: S3Options) -> None:
    has_explicit_credentials = options.credentials is not None
    if has_explicit_credentials == bool(options.ambient_credentials):  # exactly one of the two must be set
        remedy = "give access_key_id and secret_access_key in `credentials`, or set ambient_credentials = true"
        remedy += ' (or "google" for Google Cloud Storage)'
        raise HandlerSettingsError(
            handler, "credentials", "are missing, or given together with ambient_credentials", remedy
        )
    if options.credentials is None:
        return
    for option in ("access_key_id", "secret_access_key", "session_token"):
        value = getattr(options.credentials, option)
        if not value and option == "session_token":
            continue
        if len(value) > CREDENTIAL_BYTES_MAX or not _CREDENTIAL.fullmatch(value):
            remedy = f"use 1 to {CREDENTIAL_BYTES_MAX} printable ASCII characters"
            raise HandlerSettingsError(handler, f"credentials.{option}", "cannot be used as a credential", remedy)


# -- A client's parameters ---------------------------------------------------------------------------------------------

SCHEME = S3.scheme
UPLOAD_ID_BYTES_MAX = 512

UPLOADS_SEGMENT = "%2Fupload"
"""The path segment in a target that separates an unfinished upload's id from its key.

No key can produce this segment: it starts with an encoded slash, but keys are split at their slashes before they are
encoded.
"""


@dataclass(frozen=True, slots=True)
class Place(Location):
    """The S3 location that a cleanup deletes: one object, everything under a prefix, or one unfinished upload."""

    upload_id: str = ""

    @property
    def parent(self) -> str:
        """The prefix one path segment above this key. It equals a configured prefix, or lies under one."""
        return self.key[: self.key.rfind("/", 0, -1) + 1]

    def target(self, store: str) -> str:
        """Return the canonical target string, `s3:/store/bucket/key`."""
        target = S3.spell_target(store, self.bucket, self.key)
        if not self.upload_id:
            return target
        upload_id = quote(self.upload_id, safe="").replace(".", "%2E")
        return f"{target}/{UPLOADS_SEGMENT}/{upload_id}"


def parse_location(parameters: Mapping[str, str], buckets: Mapping[str, Sequence[str]]) -> Place:
    """Validate a cleanup's parameters, and return the object, prefix or upload that they identify.

    `buckets` must not be empty. Raise `InvalidParametersError` if the parameters are invalid.
    """
    reject_unknown_parameters(
        parameters, ("bucket", "key", "prefix", "upload_id"), "give `bucket`, and `key` or `prefix`"
    )
    bucket = choose_bucket(S3, parameters, buckets)
    place = Place(bucket, read_key(parameters), _validate_upload_id(parameters))
    require_allowed_key(place.key, buckets[bucket])
    return place


def _validate_upload_id(parameters: Mapping[str, str]) -> str:
    upload_id = parameters.get("upload_id")
    if upload_id is None:
        return ""
    if "key" not in parameters:
        raise InvalidParametersError("upload_id", "can only be used with `key`", "give the key that is being uploaded")
    if not 1 <= len(upload_id.encode("utf-8", "surrogatepass")) <= UPLOAD_ID_BYTES_MAX or CONTROL.search(upload_id):
        raise InvalidParametersError(
            "upload_id", "cannot be used as an upload id", "give the id that the store returned"
        )
    return upload_id
