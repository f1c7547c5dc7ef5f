"""Reads an `s3` handler's options and a client's parameters, without I/O.

The parameters `bucket`, `key`, `prefix` and `upload_id` name a place, whose canonical target is
`s3:/store/bucket/segment/segment`.

Invariants:

- A place lies strictly below a prefix that the operator named. A client's prefix is not empty, and ends with a slash.
- No segment is empty, `.` or `..`, so no server, proxy or gateway can mistake one key for another.
- The operator has to choose a fence.
- No error and no `repr` contains a credential.

Must not know: requests.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal
from urllib.parse import quote

import msgspec
from typing_extensions import override

from garbagetruck.base.addresses import is_loopback
from garbagetruck.cluster.handlers import CONTROL, PLAIN_NAME, RESERVED_PREFIX, check_keys, check_plain_name
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.services import place_of_url, split_url
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    read_duration_ms,
    read_options,
    refuse_empty_secret,
    store_options,
)

# -- The operator's options --------------------------------------------------------------------------------------------

BUCKETS_MAX = 100
PREFIXES_MAX = 100
OBJECTS_MAX = 10_000
CREDENTIAL_BYTES_MAX = 4_096

EVERY_KEY = "*"
"""As a prefix, this allows the whole bucket."""

_BUCKET = re.compile(r"[a-z0-9][a-z0-9._-]{1,61}[a-z0-9]", re.ASCII)
_AWS = re.compile(r"s3(?:-fips)?(?:\.dualstack)?(?:[.-][a-z]{2}(?:-[a-z]+)+-[0-9]+)?\.amazonaws\.com(?:\.cn)?")
_CREDENTIAL = re.compile(r"[\x21-\x7e]+")

Fence = Literal["version", "gcs", "etag", "none"]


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
    """By bucket, the prefixes below which objects may be removed. Each ends with a slash, or is `*`."""
    fence: Fence
    """What a deletion is bound to: the version's id, Google's generation, the object's ETag, or nothing."""
    credentials: CredentialOptions | None = None
    """Required unless `ambient_credentials` is set."""
    ambient_credentials: bool = False
    """Whether to use the host's credentials, found as AWS's own tools find them."""
    endpoint_url: str = ""
    """`https://HOST[:PORT]`, or `http://`; without it, AWS's for the region."""
    region: str = "us-east-1"
    path_style: bool = True
    """Whether the bucket is part of the path, rather than of the host name."""
    tls_authority: str = ""
    """PEM file of the authorities that sign the endpoint's certificate; by default the system's."""
    insecure_plaintext: bool = False
    """Whether `http://` may lead to another machine."""
    store: str = ""
    """What the store is called in targets; by default as the handler. Handlers of one store share a name."""
    uploads: bool = True
    """Whether to look for unfinished uploads, too. Turn it off for stores that cannot list them."""
    probe_object: bool = False
    """Whether an empty object may be written and deleted, to learn whether the store heeds `If-Match`."""
    objects_max: int = 1_000
    """Objects, and as many uploads, that one attempt removes below a prefix; the next attempt goes on."""
    connect_timeout: str = "5s"
    answer_timeout: str = "10s"


def read_s3_options(handler: str, options: Mapping[str, object]) -> S3Options:
    """Read and check the options. Performs no I/O. Raises `HandlerSettingsError`."""
    read = read_options(handler, options, S3Options)
    refuse_empty_secret(handler, options, "tls_authority")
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


def stores_of(handler: str, options: S3Options) -> tuple[Store, ...]:
    """One for each bucket. All of AWS's endpoints for a region lead to the same buckets."""
    server = place_of_url(options.endpoint_url) if options.endpoint_url else ""
    if not server or _AWS.fullmatch(server):
        server = f"s3.{options.region}.amazonaws.com"
    rest = store_options(fence=options.fence, region=options.region)
    return tuple(
        Store(bucket, f"{server}/{bucket}", f"{SCHEME}:/{options.store or handler}/{bucket}", rest)
        for bucket in sorted(options.buckets)
    )


def _check_endpoint(handler: str, options: S3Options) -> None:
    remedy = "write https://HOST[:PORT], and credentials in their own table"
    if not options.endpoint_url:
        if options.fence == "gcs":
            problem = 'is missing, and fence = "gcs" does not work at AWS'
            raise HandlerSettingsError(handler, "endpoint_url", problem, "write https://storage.googleapis.com")
        return
    parts = split_url(handler, "endpoint_url", options.endpoint_url, remedy)
    if parts.username is not None or parts.path not in ("", "/") or parts.query or parts.fragment:
        raise HandlerSettingsError(handler, "endpoint_url", "holds more than a host and a port", remedy)
    if parts.scheme == "http" and not options.insecure_plaintext and not is_loopback(parts.hostname or ""):
        problem = "connects to another machine without TLS"
        raise HandlerSettingsError(handler, "endpoint_url", problem, "write https://, or insecure_plaintext = true")


def _check_buckets(handler: str, buckets: Mapping[str, list[str]]) -> None:
    if not 1 <= len(buckets) <= BUCKETS_MAX:
        raise HandlerSettingsError(handler, "buckets", f"has {len(buckets)} entries", f"name 1 to {BUCKETS_MAX}")
    for bucket, prefixes in buckets.items():
        option = f"buckets.{bucket}"
        if not _BUCKET.fullmatch(bucket) or ".." in bucket:
            raise HandlerSettingsError(
                handler, option, "is not the name of a bucket", "use 3 to 63 of a-z, 0-9, ., _ and -"
            )
        if not 1 <= len(prefixes) <= PREFIXES_MAX:
            remedy = f'name 1 to {PREFIXES_MAX} prefixes, as in ["tmp/"], or ["*"] for all of the bucket'
            raise HandlerSettingsError(handler, option, f"has {len(prefixes)} prefixes", remedy)
        for prefix in prefixes:
            if prefix == EVERY_KEY:
                continue
            if not prefix.endswith("/") or any(part in ("", ".", "..") for part in prefix[:-1].split("/")):
                remedy = "write it in full with a slash at its end, as in tmp/"
                raise HandlerSettingsError(handler, option, f"{prefix!r} is not a plain prefix", remedy)


def _check_credentials(handler: str, options: S3Options) -> None:
    if (options.credentials is None) is not options.ambient_credentials:
        remedy = "give access_key_id and secret_access_key there, or ambient_credentials = true"
        raise HandlerSettingsError(handler, "credentials", "are missing, or given twice", remedy)
    if options.credentials is None:
        return
    for option in ("access_key_id", "secret_access_key", "session_token"):
        value = getattr(options.credentials, option)
        if not value and option == "session_token":
            continue
        if len(value) > CREDENTIAL_BYTES_MAX or not _CREDENTIAL.fullmatch(value):
            remedy = f"use 1 to {CREDENTIAL_BYTES_MAX} printable ASCII characters"
            raise HandlerSettingsError(handler, f"credentials.{option}", "cannot be a credential", remedy)


# -- A client's parameters ---------------------------------------------------------------------------------------------

SCHEME = "s3"
KEY_BYTES_MAX = 1_024
UPLOAD_ID_BYTES_MAX = 512

_UPLOADS = "%2Fupload"
"""A segment of targets that no key can have, since a slash is never part of a segment."""


@dataclass(frozen=True, slots=True)
class Place:
    """An object, everything below a prefix, or one unfinished upload."""

    bucket: str
    key: str
    """Of the object or the upload; for a prefix, the prefix with its slash."""
    upload_id: str = ""

    @property
    def is_prefix(self) -> bool:
        return self.key.endswith("/")

    @property
    def parent(self) -> str:
        """The prefix one segment above. It is one of the operator's prefixes, or lies below one."""
        return self.key[: self.key.rfind("/", 0, -1) + 1]

    def holds(self, key: str) -> bool:
        """Whether this is the key, or lies below the prefix."""
        return key.startswith(self.key) if self.is_prefix else key == self.key

    def target(self, store: str) -> str:
        """The canonical target. An object and what lies below its name as if it were a folder overlap."""
        segments = [quote(each, safe="") for each in self.key.rstrip("/").split("/")]
        if self.upload_id:
            segments += [_UPLOADS, quote(self.upload_id, safe="").replace(".", "%2E")]
        return f"{SCHEME}:/{store}/{self.bucket}/{'/'.join(segments)}"


def locate(parameters: Mapping[str, str], buckets: Mapping[str, Sequence[str]]) -> Place:
    """Find the place that the parameters name. `buckets` is not empty. Raises `InvalidParametersError`."""
    check_keys(parameters, ("bucket", "key", "prefix", "upload_id"), "give `bucket`, and `key` or `prefix`")
    bucket = _bucket(parameters, buckets)
    if ("key" in parameters) == ("prefix" in parameters):
        raise InvalidParametersError("", "must name exactly one object or prefix", "give either `key` or `prefix`")
    name = "key" if "key" in parameters else "prefix"
    given = parameters[name]
    plain = _checked(name, given)
    place = Place(bucket, f"{plain}/" if name == "prefix" else plain, _upload_id(parameters, name))
    if not any(_lies_below(place.key, prefix) for prefix in buckets[bucket]):
        known = ", ".join(buckets[bucket])
        raise InvalidParametersError(name, "lies outside the handler's prefixes", f"name something below {known}")
    return place


def _bucket(parameters: Mapping[str, str], buckets: Mapping[str, Sequence[str]]) -> str:
    if "bucket" not in parameters and len(buckets) == 1:
        return next(iter(buckets))
    bucket = parameters.get("bucket", "")
    if bucket not in buckets:
        problem = "is not a bucket of this handler" if "bucket" in parameters else "is missing"
        raise InvalidParametersError("bucket", problem, f"name one of {', '.join(buckets)}")
    return bucket


def _checked(name: str, given: str) -> str:
    """The key, or the prefix without the slash at its end."""
    plain = given
    if name == "prefix":
        if not given.endswith("/"):
            # `job-4` would be `job-42`, too.
            raise InvalidParametersError(name, "does not end with a slash", "write it as in tmp/job-42/")
        plain = given[:-1]
    if not plain:
        raise InvalidParametersError(name, "is empty", "name what shall be removed, as in tmp/42")
    if CONTROL.search(plain):
        raise InvalidParametersError(name, "contains a control character", "use printable text")
    if "\\" in plain:
        raise InvalidParametersError(name, r"contains `\`, which some stores take for a slash", "use keys without it")
    if len(given.encode()) > KEY_BYTES_MAX:
        raise InvalidParametersError(name, "is too long", f"use at most {KEY_BYTES_MAX} bytes")
    for segment in plain.split("/"):
        if segment in ("", ".", ".."):
            raise InvalidParametersError(name, "contains an empty segment, `.` or `..`", "use keys without them")
        if segment.startswith(RESERVED_PREFIX):
            problem = f"contains a name that begins with {RESERVED_PREFIX}"
            raise InvalidParametersError(name, problem, "use another name")
    return plain


def _upload_id(parameters: Mapping[str, str], name: str) -> str:
    upload_id = parameters.get("upload_id")
    if upload_id is None:
        return ""
    if name != "key":
        raise InvalidParametersError("upload_id", "can only be used with `key`", "give the key that is being uploaded")
    if not 1 <= len(upload_id.encode("utf-8", "surrogatepass")) <= UPLOAD_ID_BYTES_MAX or CONTROL.search(upload_id):
        raise InvalidParametersError("upload_id", "cannot be an upload's id", "give what the store answered")
    return upload_id


def _lies_below(key: str, prefix: str) -> bool:
    return prefix == EVERY_KEY or (key.startswith(prefix) and key != prefix)
